"""Zarr stores: reading, writing and replacing them."""
