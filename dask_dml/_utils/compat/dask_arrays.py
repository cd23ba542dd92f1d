"""The internals of Dask's arrays, for modules that must not import its DataFrames."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import TypeVar

import dask.array as da

from dask_dml._utils.compat.versions import internals_of

with internals_of("dask"):
    from dask.array.slicing import replace_ellipsis


__all__ = ["keep_when_persisting", "recast", "replace_ellipsis"]

ArrayT = TypeVar("ArrayT", bound=da.Array)


def recast(array: da.Array, cls: type[ArrayT]) -> ArrayT:
    """Return the same lazy values as a new instance of ``cls``, without further attributes."""
    return cls(array.dask, array.name, array.chunks, meta=array._meta)


@cache
def keep_when_persisting(*names: str) -> None:
    """Have ``persist``, whose result Dask builds anew, keep these attributes of an array.

    Arrays without them are not affected.
    """
    postpersist = da.Array.__dask_postpersist__

    def postpersist_keeping(self: da.Array) -> tuple[Callable[..., da.Array], object]:
        rebuild, arguments = postpersist(self)
        kept = {name: vars(self)[name] for name in names if name in vars(self)}

        def restore(*given: object, **options: object) -> da.Array:
            array: da.Array = rebuild(*given, **options)
            vars(array).update(kept)
            return array

        return restore if kept else rebuild, arguments

    da.Array.__dask_postpersist__ = postpersist_keeping  # type: ignore[method-assign]
