"""Dask's arrays and frames: how they are cut, aligned, converted, selected and computed."""
