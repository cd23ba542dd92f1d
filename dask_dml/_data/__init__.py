"""Input handling and datasets, which are Zarr stores on disk and dask arrays in memory."""
