"""All uses of other projects' private names, and all patches of their objects."""
