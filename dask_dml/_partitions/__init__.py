"""Data in horizontal, vertical or hybrid partitions, whatever its source.

`blocks` are cut from `collections`, and both build on `values` and `memory`.
"""
