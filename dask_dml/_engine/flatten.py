"""The numbers in an answer, which may be any object that a query returns."""

from __future__ import annotations

import pickle
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.identity import ContentHash
from dask_dml._engine.sums import values_of


def is_finite(answer: object) -> bool:
    """Whether an answer holds neither NaN nor infinity."""
    return all(np.isfinite(array).all() for array in flatten(answer) if array.dtype.kind in "fc")


def has_nan(answer: object) -> bool:
    """Whether an answer holds NaN."""
    return any(np.isnan(array).any() for array in flatten(answer) if array.dtype.kind in "fc")


def flatten(answer: object) -> list[NDArray[Any]]:
    """Return the content of an answer as arrays, in an order that is the same in all processes.

    A pickle would not do, since it also depends on memory layout and on which objects are shared.
    """
    return list(_iter_arrays(answer, ancestors=()))


def _iter_arrays(value: Any, ancestors: tuple[int, ...]) -> Iterator[NDArray[Any]]:
    """Yield the arrays in a value. ``ancestors`` has the IDs of its containers, to end cycles."""
    # A hash is left out, since lazy data may round differently on another CPU.
    if value is None or id(value) in ancestors or isinstance(value, ContentHash):
        return
    if isinstance(value, np.ndarray | np.generic | float | int | complex | str | bytes):
        array = np.asarray(np.ma.filled(value, 0) if np.ma.isMaskedArray(value) else value)
        has_parts = array.dtype.hasobject or array.dtype.names
        if not has_parts:
            yield array
            return
    for part in _list_parts(value):
        yield from _iter_arrays(part, (*ancestors, id(value)))


def _list_parts(value: Any) -> Sequence[object]:
    """Return what a container or object consists of, in an order that never varies.

    Code, and objects that cannot be pickled, have no parts.
    """
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, type | FunctionType | BuiltinFunctionType | ModuleType):
        return ()
    if is_dataclass(value):
        return values_of(value)
    if isinstance(value, Mapping):
        return sorted(value.items(), key=lambda item: repr(item[0]))
    if isinstance(value, set | frozenset):
        return sorted(value, key=repr)
    if isinstance(value, int):  # too large for NumPy
        return [hex(value)]
    if hasattr(value, "tocsr"):
        matrix = value.tocsr()
        return [matrix.data, matrix.indices.astype(np.int64), matrix.indptr.astype(np.int64)]
    if isinstance(value, np.ndarray | np.generic):
        array: NDArray[Any] = np.asarray(value)
        if array.dtype.names:  # The padding between the fields of a record holds arbitrary bytes.
            return [array[name] for name in array.dtype.names]
        return list(array.ravel().tolist())
    if hasattr(value, "__array__"):  # a frame or a tensor
        return [np.asarray(value.detach().double() if hasattr(value, "detach") else value)]
    try:  # Any other object consists of what pickle would store, apart from its constructor.
        _, *content = value.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
    except TypeError:
        return ()
    return [list(part) if isinstance(part, Iterator) else part for part in content]
