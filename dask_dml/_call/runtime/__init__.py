"""Where and how a call runs: `Runtime`, supervised scopes, restarts, and the sites of studies."""
