"""Matrices that leave out their empty columns. The numbers of the others are their *keys*."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.operations import BlockMatrix, Csr, as_csr
from dask_dml._utils.typing import Array

Keys: TypeAlias = NDArray[np.int64]  # ascending, without repeats
PackedKeys: TypeAlias = NDArray[np.unsignedinteger]


@dataclass(frozen=True, eq=False)
class KeyedValues:
    """An array that is zero except at the indices ``keys`` of its last axis."""

    keys: Keys  # shape (m,)
    values: Array  # shape (..., m)

    @classmethod
    def of(cls, array: Array) -> KeyedValues:
        """Leave out the columns of an array that are all zero."""
        keys = np.flatnonzero(array.any(axis=tuple(range(array.ndim - 1))))
        return cls(keys, array.take(keys, axis=-1))

    def __add__(self, other: KeyedValues) -> KeyedValues:
        keys, own_positions, other_positions = merge_keys(self.keys, other.keys)
        total = spread(self.values, own_positions, len(keys))
        add_at(total, other_positions, other.values)
        return KeyedValues(keys, total)

    def take(self, keys: Keys) -> Array:
        """Return the values at any keys."""
        if not len(self.keys):
            return np.zeros((*self.values.shape[:-1], len(keys)))
        positions = np.searchsorted(self.keys, keys)
        values = self.values.take(positions, axis=-1, mode="clip")
        return np.where(self.keys.take(positions, mode="clip") == keys, values, 0.0)

    def to_array(self, width: int) -> Array:
        """Return the whole array, with its zeros."""
        return spread(self.values, self.keys, width)

    @property
    def nbytes(self) -> int:
        """The size in a message."""
        return pack_keys(self.keys).nbytes + self.values.nbytes

    def __reduce__(self) -> tuple[Callable[..., KeyedValues], tuple[PackedKeys, Array]]:
        return _unpickle, (pack_keys(self.keys), self.values)


def _unpickle(packed: PackedKeys, values: Array) -> KeyedValues:
    return KeyedValues(unpack_keys(packed), values)


def pack_keys(keys: Keys) -> PackedKeys:
    """Return the gaps between keys, which usually take one or two bytes each."""
    gaps = np.ediff1d(keys, to_begin=keys[:1])
    return gaps.astype(np.min_scalar_type(gaps.max(initial=0)))


def unpack_keys(packed: PackedKeys) -> Keys:
    """Undo `pack_keys`."""
    keys = packed.astype(np.int64)
    return np.cumsum(keys, out=keys)


def spread(values: Array, keys: Keys, width: int) -> Array:
    """Return an array of shape (..., width) with ``values`` at ``keys``, and zeros elsewhere."""
    result = np.zeros((*values.shape[:-1], width))
    for row in np.ndindex(values.shape[:-1]):  # NumPy indexes vectors several times as fast.
        result[row][keys] = values[row]
    return result


def add_at(total: Array, keys: Keys, values: Array) -> None:
    """Add ``values`` to ``total[..., keys]`` in place."""
    for row in np.ndindex(values.shape[:-1]):
        np.add.at(total[row], keys, values[row])


def merge_keys(left: Keys, right: Keys) -> tuple[Keys, Keys, Keys]:
    """Return the union of two sets of keys, and the positions that each set has in it."""
    left_positions = np.empty_like(left)
    right_positions = np.empty_like(right)
    n_keys = kernels.locate_in_union(left, right, left_positions, right_positions)
    union = np.empty(n_keys, np.int64)
    union[left_positions] = left
    union[right_positions] = right
    return union, left_positions, right_positions


def drop_empty_columns(X: BlockMatrix) -> tuple[Keys, Csr]:
    """Return the columns in which a sparse block stores values, and the block of only those.

    The result shares its values with X, if that is canonical.
    """
    rows = as_csr(X)
    n_columns = rows.shape[1]
    indices = np.ascontiguousarray(rows.indices[: rows.nnz])
    columns = np.empty(min(len(indices), n_columns), np.int64)
    positions = np.empty_like(indices)
    n_used = kernels.rank_columns(indices, n_columns, columns, positions)
    return columns[:n_used].copy(), _replace_indices(rows, positions, n_used)


def spread_columns(X: Csr, keys: Keys, width: int) -> Csr:
    """Like `spread`, for a canonical CSR matrix."""
    return _replace_indices(X, keys.astype(X.indices.dtype)[X.indices], width)


def _replace_indices(X: Csr, indices: NDArray[np.integer], width: int) -> Csr:
    # The constructor would copy values that are a small view of a large array.
    result: Csr = scipy.sparse.csr_array((X.shape[0], width), dtype=X.dtype)
    result.data = X.data[: len(indices)]
    result.indices = indices
    result.indptr = X.indptr
    result.has_canonical_format = True
    return result
