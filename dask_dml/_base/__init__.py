"""Code shared by estimators and transformers: the runtime, persistence and `set_output`."""
