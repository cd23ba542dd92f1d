"""A dataset's features, also once transformed, as a Dask array whose blocks hold codes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import dask.array as da
import numpy as np
from dask.array.core import finalize
from dask.array.dispatch import concatenate_lookup
from scipy.sparse import hstack, issparse

from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import (
    as_csr,
    as_dense,
    matrix_nbytes,
    stack_columns,
    stack_rows,
)
from dask_dml._utils.compat.dask_arrays import recast

_SPARSE_RATIO = 4  # A matrix with more columns for each stored value is better kept sparse.


class CodedArray(da.Array):
    """Acts like a dense array of one-hot features, but some of its blocks are `CategoricalBlock`s.

    These survive rechunking and the selection of rows. Computing the array expands them.
    """

    group_sizes: tuple[int, ...]  # the ``sizes`` of a block of whole rows

    @classmethod
    def wrap(cls, X: da.Array, group_sizes: tuple[int, ...]) -> da.Array:
        """Return X as an instance of this class, unless it has no groups of one-hot features."""
        if not group_sizes:
            return X
        coded = recast(X, cls)
        vars(coded).update(vars(X), group_sizes=group_sizes)
        return coded

    def __reduce__(self) -> tuple[Any, ...]:
        return self.wrap, (self.copy(), self.group_sizes)

    def __dask_postpersist__(self) -> tuple[Callable[..., da.Array], tuple[object, ...]]:
        rebuild, arguments = super().__dask_postpersist__()

        def restore(*given: object, **options: object) -> da.Array:
            return self.wrap(rebuild(*given, **options), self.group_sizes)

        return restore, arguments

    def __dask_postcompute__(self) -> tuple[Callable[..., object], tuple[()]]:
        return _finalize, ()

    def __getitem__(self, key: Any) -> Any:
        selected = super().__getitem__(key)
        if isinstance(key, slice):
            return self.wrap(selected, self.group_sizes)
        return selected.map_blocks(as_dense, meta=selected._meta)

    def rechunk(self, *args: Any, **options: Any) -> da.Array:
        """Change the chunks, and keep the codes."""
        if super().rechunk(*args, **options).name == self.name:
            return self
        pieces = self.map_blocks(_Piece, meta=self._meta)
        # Dask's other method, P2P, needs NumPy arrays.
        rechunked = pieces.rechunk(*args, **options | {"method": "tasks"})
        return self.wrap(rechunked.map_blocks(_unwrap, meta=self._meta), self.group_sizes)


def get_group_sizes(X: object) -> tuple[int, ...]:
    """Return the ``group_sizes`` of a `CodedArray`, and nothing for any other value."""
    return X.group_sizes if isinstance(X, CodedArray) else ()


def _finalize(blocks: list[Any]) -> object:
    return as_dense(finalize(blocks))


class _Piece:
    """A block that Dask cuts and joins by the rules here, instead of expanding its codes."""

    ndim = 2

    def __init__(self, block: Any) -> None:
        self.block = block

    def __sizeof__(self) -> int:
        return matrix_nbytes(self.block)

    def __getitem__(self, key: tuple[slice, slice]) -> _Piece:
        rows, columns = key
        return _Piece(slice_columns(self.block[rows], columns))


def slice_columns(block: Any, columns: slice) -> object:
    """Select adjacent columns, and leave out the categorical features that have none of them."""
    if not isinstance(block, CategoricalBlock):
        return block[:, columns]
    indices = np.arange(block.shape[1])[columns]
    if len(indices) == block.shape[1]:
        return block
    taken = block.take_columns(indices)
    groups = np.flatnonzero(taken.sizes)
    if not len(groups):
        return taken.numbers
    sizes = tuple(filter(None, taken.sizes))
    return CategoricalBlock(taken.numbers, taken.codes.take(groups, axis=1), sizes)


def _unwrap(piece: _Piece) -> object:
    block = piece.block
    return np.ascontiguousarray(block) if isinstance(block, np.ndarray) else block


@concatenate_lookup.register(_Piece)
def _concatenate(pieces: Sequence[_Piece], axis: int = 0) -> _Piece:
    blocks = [piece.block for piece in pieces]
    return _Piece(stack_rows(blocks) if axis == 0 else _join_columns(blocks))


def _join_columns(blocks: Sequence[Any]) -> object:
    """Keep the codes if no numbers follow them, as they may among parties, or else save memory."""
    is_coded = [isinstance(block, CategoricalBlock) for block in blocks]
    n_numbers = [getattr(block, "numbers", block).shape[1] for block in blocks]
    is_sparse = any(map(issparse, blocks))
    if not (is_sparse or (any(is_coded) and any(n_numbers[is_coded.index(True) + 1 :]))):
        return stack_columns(blocks)
    n_stored = sum(n_numbers) + sum(len(getattr(block, "sizes", ())) for block in blocks)
    if is_sparse or sum(block.shape[1] for block in blocks) > _SPARSE_RATIO * n_stored:
        return hstack(list(map(as_csr, blocks)), format="csr")
    return np.hstack(list(map(as_dense, blocks)))
