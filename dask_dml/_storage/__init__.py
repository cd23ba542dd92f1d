"""Data at rest: our `zarr` format, and datasets that span the stores of several `parties`."""
