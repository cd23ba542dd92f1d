"""Datasets: Zarr on disk, dask arrays in memory."""
