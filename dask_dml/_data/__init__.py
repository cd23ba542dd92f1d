"""Data on its way to a fit, from files and containers to blocks.

Each of these uses only those below it:

- `inputs`: the way in for data in any container, and the way out for results.
- `readers` open the files of raw tables, and `encoding` turns their columns into features.
- Data at rest: saved `models`, datasets of several `parties`, and our `zarr` format.
- `blocks`: horizontal, vertical or hybrid partitions, whatever their source.
- `collections`: Dask's arrays and frames, from which blocks are cut.
- `values` says what the entries of a block mean, and `memory` keeps a process within its limit.
"""
