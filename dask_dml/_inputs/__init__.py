"""The one entry point for data, which takes tables, stores and arrays alike."""
