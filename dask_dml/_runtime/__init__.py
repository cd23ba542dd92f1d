"""What surrounds a call on any estimator: `Runtime`, scopes, restarts, saving and loading."""
