"""The internals of Dask's arrays, for modules that must not import its DataFrames."""

from __future__ import annotations

from dask_dml._compat.versions import internals_of

with internals_of("dask"):
    from dask.array.slicing import replace_ellipsis


__all__ = ["replace_ellipsis"]
