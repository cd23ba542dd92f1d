"""64-bit hashes of category names, called *keys*, by which categories are merged and looked up.

pyarrow has no kernel that returns hashes, and its lookups build their hash table anew in each call.
A sorted array of keys needs no such table, and has the same size however long the names are. Two of
a million names share a key with a probability of 3e-8. Saved models contain keys, so the hash
function must never change.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values.texts import StringBuffers, get_buffers
from dask_dml._math import kernels

if TYPE_CHECKING:
    import pyarrow as pa

Keys: TypeAlias = NDArray[np.uint64]

ABSENT = -1


def hash_name(name: str) -> int:
    """Return the key of one name."""
    data = np.frombuffer(name.encode(errors="replace"), np.uint8)
    return int(_hash(StringBuffers(data, np.array([0, len(data)], np.int64)))[0])


def hash_names(names: pa.LargeStringArray) -> Keys:
    """Return the key of each name; see `_math/kernels/tables/texts.h`."""
    return _hash(get_buffers(names))


def _hash(names: StringBuffers) -> Keys:
    keys = np.empty(len(names.offsets) - 1, np.uint64)
    kernels.hash_texts(names, keys)
    return keys


def cut_by_bytes(offsets: NDArray[np.int64], size_bytes: int) -> list[tuple[int, int]]:
    """Return the start and stop of consecutive runs of strings, each of about this size."""
    cuts = np.searchsorted(offsets, np.arange(size_bytes, offsets[-1], size_bytes))
    return list(pairwise(sorted({0, *cuts.tolist(), len(offsets) - 1})))


def locate_keys(sorted_keys: NDArray[Any], keys: NDArray[Any]) -> NDArray[np.intp]:
    """Return the index of each key in ``sorted_keys``, or `ABSENT`."""
    if not len(sorted_keys):
        return np.full(len(keys), ABSENT)
    positions = sorted_keys.searchsorted(keys)
    return np.where(sorted_keys.take(positions, mode="clip") == keys, positions, ABSENT)
