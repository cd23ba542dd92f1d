"""Data at rest: our `zarr` format, datasets of several `parties`, and saved `models`."""
