"""What all estimators share: the base class, the runtime, persistence and output containers."""
