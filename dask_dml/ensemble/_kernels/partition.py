"""Kernels that keep track of which samples of a block are in which node."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import array_at, view
from dask_dml._numerics.matrix.kernels.jit import (
    inlined,
    lazy_jit,
    lazy_jit_variants,
    read_only,
    record_dtype,
    writable,
)
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.nodes import SPLIT_CHILD, SPLIT_COLUMN, SPLIT_NODE

# A node's samples form two groups: in-bag (drawn to train this tree) and out-of-bag (not drawn).
IN_BAG, OUT_OF_BAG = range(2)
# Unsigned indices avoid numba's wraparound check for negative indices.
_ZERO = np.uint64(0)
_ONE = np.uint64(1)
_BINS = np.uint64(256)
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


@lazy_jit(read_only(2, np.bool_), writable(2, types.int32), writable(3, types.int64))
def init_sample_indices(
    is_drawn: NDArray[np.bool_], sample_indices: NDArray[np.int32], spans: NDArray[np.int64]
) -> None:
    """Put all samples into the root of each tree, with the in-bag samples first.

    ``is_drawn`` has one row for each tree, or a single row that applies to all of them. The root of
    tree t is node t, and its ``spans`` are (start, stop) pairs in the flattened ``sample_indices``.
    """
    n_trees, n_rows = sample_indices.shape
    for t in range(n_trees):
        drawn = is_drawn[t if len(is_drawn) > 1 else 0]
        rows = sample_indices[t]
        left = 0
        right = n_rows - 1
        for i in range(n_rows):
            # Branch-free: write the sample to both ends, and advance the end that keeps it.
            rows[np.uint64(left)] = i
            rows[np.uint64(right)] = i
            left += drawn[i]
            right -= 1 - drawn[i]
        start = t * n_rows
        spans[t, IN_BAG, 0] = start
        spans[t, IN_BAG, 1] = start + left
        spans[t, OUT_OF_BAG, 0] = start + left
        spans[t, OUT_OF_BAG, 1] = start + n_rows


def zero_bins_type(has_sparse: bool) -> Any:
    """Return the type of the argument ``zero_bins``, which is None if all blocks are dense."""
    return read_only(1, np.int64) if has_sparse else types.none


def has_sparse_blocks(blocks: NDArray[Any]) -> bool:
    """Whether any of these `BlockAddresses` is of a sparse block."""
    return bool(np.count_nonzero(blocks["row_starts"]))


@lazy_jit_variants(
    lambda has_sparse: (
        read_only(1, BLOCK_ADDRESSES),
        types.int64,
        zero_bins_type(has_sparse),
        read_only(1, np.int64),
        read_only(2, np.int32),
        read_only(2, np.uint64),
        writable(1, types.int32),
    ),
    (False, True),
)
def partition_samples(
    blocks: NDArray[Any],
    n_narrow: int,
    zero_bins: NDArray[np.int64] | None,
    n_done: NDArray[np.int64],
    splits: NDArray[np.int32],
    bitsets: NDArray[np.uint64],
    scratch: NDArray[np.int32],
) -> None:
    """Partition the samples of each block according to a sequence of splits.

    Within a node, the samples that go left are moved in front of those that go right, separately
    for the in-bag and the out-of-bag samples.

    - ``blocks``: the `BlockAddresses` of each block.
    - ``n_done``: for each block, how many of these splits it has already applied and will skip.
    - ``scratch``: room for two entries per sample of the largest block. `_partition` uses the
      first half, and the second holds an expanded sparse column.
    """
    for number, block in enumerate(blocks):
        sample_indices = array_at(block.sample_indices, UNBOUNDED, np.int32)
        spans = array_at(block.spans, (UNBOUNDED[0], 2, 2), np.int64)
        stored = array_at(block.column_bins, UNBOUNDED, np.uint8)
        row_bytes = np.uint64(block.row_stride)
        column_bytes = np.uint64(block.column_stride)
        for i in range(n_done[number], len(splits)):
            node = splits[i, SPLIT_NODE]
            child = splits[i, SPLIT_CHILD]
            column = splits[i, SPLIT_COLUMN]
            bitset = bitsets[i]
            is_wide = column >= n_narrow
            byte_index = 2 * column - n_narrow if is_wide else column
            bins = stored[byte_index * block.column_stride :]
            is_sparse = block.row_starts != 0
            if zero_bins is not None and is_sparse:
                # Expand the column, with the zero bin for the node's samples that store no value.
                column_starts = array_at(block.column_starts, UNBOUNDED, np.int64)
                column_rows = array_at(block.column_rows, UNBOUNDED, np.int32)
                bins = view(scratch[len(scratch) // 2 :], UNBOUNDED, np.uint8)
                for group in range(2):  # in-bag and out-of-bag
                    for k in range(spans[node, group, 0], spans[node, group, 1]):
                        bins[sample_indices[k]] = zero_bins[column]
                for k in range(column_starts[column], column_starts[column + 1]):
                    bins[column_rows[k]] = stored[k]
            for group in range(2):
                start = spans[node, group, 0]
                stop = spans[node, group, 1]
                rows = sample_indices[start:stop]
                # Passing the constant `_ZERO` for one-byte features lets the compiler remove the
                # check for a high byte from the inner loop of `_partition`.
                if is_wide:
                    n_left = _partition(
                        rows,
                        bins,
                        row_bytes,
                        high_offset=column_bytes,
                        bitset=bitset,
                        scratch=scratch,
                    )
                else:
                    n_left = _partition(
                        rows, bins, row_bytes, high_offset=_ZERO, bitset=bitset, scratch=scratch
                    )
                spans[child, group, 0] = start
                spans[child, group, 1] = start + n_left
                spans[child + 1, group, 0] = start + n_left
                spans[child + 1, group, 1] = stop


@inlined
def _partition(
    rows: NDArray[np.int32],
    bins: NDArray[np.uint8],
    row_bytes: np.uint64,
    high_offset: np.uint64,
    bitset: NDArray[np.uint64],
    scratch: NDArray[np.int32],
) -> np.int64:
    """Move the samples that go left in front of the others, and return how many go left.

    For a feature with two-byte bins, ``high_offset`` is the distance in bytes from the low byte of
    a bin to its high byte. For a feature with one-byte bins, it is 0.
    """
    n_left = _ZERO
    n_right = _ZERO
    for k in range(len(rows)):
        row = rows[k]
        at = np.uint64(row) * row_bytes
        b = np.uint64(bins[at])
        if high_offset:
            b += _BINS * np.uint64(bins[at + high_offset])
        goes_left = (bitset[b >> np.uint64(6)] >> (b & np.uint64(63))) & _ONE
        # We write the sample to both the left and the right list, and advance only the correct one.
        # This avoids a branch that the CPU would often mispredict.
        rows[n_left] = row
        scratch[n_right] = row
        n_left += goes_left
        n_right += _ONE - goes_left
    for k in range(n_right):  # In numba, this loop is several times faster than a slice assignment.
        rows[n_left + np.uint64(k)] = scratch[k]
    return np.int64(n_left)


@lazy_jit(
    read_only(1, np.int32),
    read_only(3, np.int64),
    read_only(1, np.int64),
    read_only(2),
    writable(2),
)
def add_leaf_values(
    sample_indices: NDArray[np.int32],
    spans: NDArray[np.int64],
    outputs: NDArray[np.int64],
    values: Array,
    raw_predictions: Array,
) -> None:
    """Add each leaf's values to the raw predictions (K, n) of the samples in that leaf.

    ``spans[leaf]`` lists ranges in ``sample_indices``. The values of a leaf belong to consecutive
    outputs, starting at ``outputs[leaf]``.
    """
    for leaf in range(len(spans)):
        for v in range(values.shape[1]):
            value = values[leaf, v]
            output = np.uint64(outputs[leaf] + v)
            if value == 0.0:
                continue
            for group in range(spans.shape[1]):
                for k in range(spans[leaf, group, 0], spans[leaf, group, 1]):
                    raw_predictions[output, np.uint64(sample_indices[np.uint64(k)])] += value
