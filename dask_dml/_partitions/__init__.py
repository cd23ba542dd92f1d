"""Data in horizontal, vertical or hybrid blocks, whatever its source.

This is where Dask collections are cut, aligned, computed, cached and shuffled.
"""
