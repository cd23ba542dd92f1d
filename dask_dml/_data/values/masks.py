"""Turn the masked values of NumPy's masked arrays into missing values."""

from __future__ import annotations

from functools import partial
from typing import Any

import dask.array as da
import numpy as np
from dask.base import tokenize

from dask_dml.errors import DataError

_FILLED_PREFIX = "fill-masked-"


def widen_and_fill(values: Any) -> Any:
    """Replace masked numbers with NaN, as float64, and other masked values with None.

    The dtype changes only if some value is masked. Anything but a masked array passes unchanged.
    """
    if not isinstance(values, np.ma.MaskedArray):
        return values
    dtype = np.dtype(np.float64 if values.dtype.kind in "biuf" else object)
    return fill_masked(values, dtype=dtype)


def fill_masked(block: Any, argument: str = "X", dtype: np.dtype[Any] | None = None) -> Any:
    """Replace masked values with NaN, or with None among objects. Other blocks pass unchanged.

    Raises DataError if ``dtype``, by default the block's own, cannot hold a missing value.
    """
    if not isinstance(block, np.ma.MaskedArray):
        return block
    if not np.ma.is_masked(block):
        return block.data
    dtype = block.dtype if dtype is None else dtype
    if dtype.kind not in "fO":
        wider = "float" if dtype.kind in "biu" else "object"
        raise DataError(
            f"{argument} has masked values, but its dtype {dtype} cannot hold NaN: pass "
            f"{argument}.astype({wider}), or leave out these rows"
        )
    filled = block.data.astype(dtype)
    filled[block.mask] = np.nan if dtype.kind == "f" else None
    return filled


def fill_masked_chunks(array: da.Array, argument: str) -> da.Array:
    """Lazily turn masked values into missing ones, even if the array's ``meta`` shows no mask.

    An array that declares masks is widened to a dtype that can hold missing values. Any other keeps
    its dtype, so a masked integer raises DataError when it is computed.
    """
    # Arrays that we have filled already, and those of our own stores and caches, have no masks.
    is_plain = array.name.startswith((_FILLED_PREFIX, "dml-"))
    if is_plain or not isinstance(array._meta, np.ndarray):
        return array
    if isinstance(array._meta, np.ma.MaskedArray):
        dtype = widen_and_fill(np.ma.masked_all(1, array.dtype)).dtype
        meta = np.empty((0,) * array.ndim, dtype)
        widened: da.Array = array.map_blocks(widen_and_fill, dtype=dtype, meta=meta)
        return widened
    axes = tuple(range(array.ndim))
    filled: da.Array = da.blockwise(
        partial(fill_masked, argument=argument, dtype=array.dtype),
        axes,
        array,
        axes,
        name=_FILLED_PREFIX + tokenize(array.name, argument),
        align_arrays=False,
        meta=array._meta,
    )
    return filled


def undo_filling(array: da.Array) -> da.Array:
    """Undo `fill_masked_chunks`; the caller must then call `fill_masked`.

    That saves a task for each chunk, and Dask would count the memory of persisted ones twice.
    Any other array is returned unchanged.
    """
    graph = array.dask
    # If the filled array was itself persisted, it keeps its name but has no dependencies.
    if not (array.name.startswith(_FILLED_PREFIX) and graph.dependencies[array.name]):
        return array
    (unfilled_name,) = graph.dependencies[array.name]
    return da.Array(
        graph.cull_layers([unfilled_name]), unfilled_name, array.chunks, meta=array._meta
    )
