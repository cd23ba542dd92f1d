"""What surrounds a call on any estimator: `Runtime`, scopes, rollbacks, saving and loading."""
