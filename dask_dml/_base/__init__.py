"""Code shared by all estimators: the base class, the runtime, persistence and `set_output`."""
