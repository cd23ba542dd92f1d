"""The model-independent training engine: queries, solvers, the loop and the local executor."""
