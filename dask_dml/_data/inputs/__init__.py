"""The way in for data in any container, and the way out for results.

Results are ordinary collections, because other libraries choose what to do by the exact class:
exactly `dask.array.Array`, or exactly `dask.dataframe.DataFrame`. These are all the exceptions and
additions:

- `CodedArray` is `X` of a dataset with categories. Its blocks keep their codes when it is
  rechunked, while computing it, selecting columns and arithmetic give dense arrays.
- `EncodedRows` are arrays made from a frame or from files. X and y of one frame are read in one
  task, so a source that reorders its rows cannot pair them wrongly. After a change in place, they
  are only `LazyRows`, for which `len` and `y - predictions` work in spite of unknown lengths.
- `PredictedSeries` exists because Dask cannot compute `y - series` for an array y.
- `PartyArray`, `TransformedRows` and `PartyColumn` keep Dask from joining or slicing the chunks of
  one party on another's worker.
- `_SparseRows` is `X` of a sparse dataset, since Dask cannot reduce CSR blocks.
- The attributes `columns` and `datasets` (`with_origin`) give a model the names and the target,
  since a pipeline hands on only the array. A change in place may reorder the rows, and drops the
  target.
- The expression `Features` does the same for a transformer's frame, and has the lengths of its
  partitions. Any change makes a new expression, so it cannot go stale.
"""
