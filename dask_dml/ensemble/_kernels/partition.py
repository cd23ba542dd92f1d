"""Kernels that keep track of which samples of a block are in which node."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.jit import (
    read_only,
    record_dtype,
)

# A node's samples form two groups: in-bag (drawn to train this tree) and out-of-bag (not drawn).
IN_BAG, OUT_OF_BAG = range(2)
# The length that we give to views of raw memory. Numba does not check bounds, so it has no effect.
UNBOUNDED = (2**40,)


class BlockAddresses(NamedTuple):
    """The memory addresses of a block's arrays, so that one kernel call can process many blocks."""

    n_samples: int
    # For each tree, the indices of the samples, ordered so that those of a node are adjacent.
    sample_indices: int
    # An array of shape (nodes, 2, 2). Its entry `[node, group]` is the (start, stop) of a node's
    # samples in the flattened `sample_indices`, where `group` is IN_BAG or OUT_OF_BAG.
    spans: int
    # For each tree, what each sample contributes: its gradient and hessian, or its number of draws.
    contributions: int
    # The binned data for reading by rows. If it is sparse, this is the index of the histogram bin
    # of each stored value, and `row_starts` is the CSR index pointer. Otherwise `row_starts` is 0.
    row_bins: int
    row_starts: int
    # The binned data for reading by columns. Dense data may be row-major or column-major, with the
    # given strides in bytes. For sparse data, the last two addresses complete a CSC matrix.
    column_bins: int
    row_stride: int
    column_stride: int
    column_starts: int
    column_rows: int


BLOCK_ADDRESSES = record_dtype(BlockAddresses)


def zero_bins_type(has_sparse: bool) -> Any:
    """Return the type of the argument ``zero_bins``, which is None if all blocks are dense."""
    return read_only(1, np.int64) if has_sparse else types.none


def has_sparse_blocks(blocks: NDArray[Any]) -> bool:
    """Whether any of these `BlockAddresses` is of a sparse block."""
    return bool(np.count_nonzero(blocks["row_starts"]))


def locate_blocks(blocks: Any) -> NDArray[Any]:
    """Return the `BlockAddresses` of some `BlockArrays`."""
    records = []
    for (indices, spans), contributions, dense, sparse in blocks:
        shared = indices.shape[1], *(each.ctypes.data for each in (indices, spans, contributions))
        if dense is None:
            row_starts, row_bins, starts, rows, bins = (each.ctypes.data for each in sparse)
            records.append((*shared, row_bins, row_starts, bins, 1, 0, starts, rows))
        else:
            columns = dense.by_rows if dense.by_columns is None else dense.by_columns.T
            bins = dense.by_rows.ctypes.data, 0, columns.ctypes.data
            records.append((*shared, *bins, *columns.strides, 0, 0))
    return np.array(records, BLOCK_ADDRESSES)
