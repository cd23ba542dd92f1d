"""Kernels that draw the bootstrap samples of a forest, and build the histograms of its nodes.

Most nodes of a forest's trees have far fewer samples than a histogram has bins, so its histograms
are *sparse*: they list only the occupied *cells*, and only for the features that the node has
drawn. A cell is a bin, or for classification a pair of a bin and a class.

A cell is a row of integers, whose sums do not depend on the order of addition. It holds its key
together with its number of samples, then their weight and, for regression, their weighted target.
The key is the index of the bin among those of all features, followed by the bits of the class. A
node's cells are sorted by key.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import array_at, empty, zeros
from dask_dml._numerics.matrix.kernels.elementary import exp
from dask_dml._numerics.matrix.kernels.jit import (
    borrowing,
    lazy_jit,
    lazy_jit_variants,
    read_only,
    record,
    writable,
)
from dask_dml._numerics.matrix.kernels.simd import lowest_set_bit
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.nodes import ALL_BITS, flip_bit, mix_bits
from dask_dml.ensemble._kernels.partition import (
    BLOCK_ADDRESSES,
    IN_BAG,
    UNBOUNDED,
    BlockAddresses,
    zero_bins_type,
)

KEY_AND_COUNT, WEIGHT, TARGET = range(3)  # the columns of the cells
_COUNT = KEY_AND_COUNT  # While cells are accumulated, they have no key yet.
# The columns of a request for histograms: the node's index and tree, `Node.path`, and how many
# features it draws.
NODE_INDEX, NODE_TREE, NODE_PATH, NODE_FEATURES = range(4)
# Above this mean, a Poisson distribution is approximated by a normal one.
_MAX_EXACT_RATE = 64.0
_MAX_DRAWS = 2.0**31 - 1.0
_ONE = np.uint64(1)
_SIX = np.uint64(6)
_LOW_BITS = np.uint64(63)


class CellFormat(NamedTuple):
    """How many bits a cell's class and its number of samples take."""

    class_bits: int  # 0 for regression
    count_bits: int


class _NodeSamples(NamedTuple):
    """A node's in-bag samples, copied together block after block since every feature reads them."""

    rows: NDArray[np.int64]  # each sample's index in its block
    weights: NDArray[np.int64]
    targets: NDArray[np.int64]  # classes or weighted targets
    # Where each sample of the sparse blocks is in these arrays. It is never cleared, so an entry is
    # valid only if `rows` points back to it.
    positions: NDArray[np.int64]


class _FeatureCells(NamedTuple):
    """All cells of one feature while they are accumulated, indexed by bin and class."""

    sums: NDArray[np.int64]  # shape (cells, 3)
    is_occupied: NDArray[np.uint64]  # a bitset over the cells
    class_bits: int


@lazy_jit(read_only(1), types.int64, types.uint64, writable(2, types.int32))
def draw_bootstrap(rates: Array, first: int, seed: int, draws: NDArray[np.int32]) -> None:
    """Fill ``draws`` (trees, n) with how many times each sample is drawn for each tree.

    In a large bootstrap sample, these numbers are Poisson distributed, and ``rates`` gives their
    means. They depend only on ``seed`` plus the tree's index, and on each sample's index in the
    whole dataset. ``first`` is that index for the first sample.
    """
    for i in range(len(rates)):
        rate = rates[i]
        row_hash = mix_bits(np.uint64(first + i))
        probability_of_zero = exp(-min(rate, _MAX_EXACT_RATE))
        for t in range(len(draws)):
            bits = mix_bits(row_hash + seed + np.uint64(t))
            if rate > _MAX_EXACT_RATE:
                # For a large rate, use the normal approximation. The hash gives four uniform
                # numbers, whose sum is nearly normal, with mean 2 and variance 1/3.
                total = 0.0
                for shift in range(0, 64, 16):
                    total += np.int64((bits >> np.uint64(shift)) & np.uint64(0xFFFF)) / 65535.0
                normal = (total - 2.0) * np.sqrt(3.0)
                draws[t, i] = min(rate + np.sqrt(rate) * normal + 0.5, _MAX_DRAWS)
                continue
            # Invert the distribution function: subtract P(0), P(1), ... from a uniform number.
            remainder = np.int64(bits >> np.uint64(24)) * 2.0**-40  # from the upper 40 bits
            probability = probability_of_zero
            n = 0
            # The test for 0 ends the loop if the probabilities underflow.
            while remainder >= probability > 0.0 and rate > 0.0:
                remainder -= probability
                n += 1
                probability *= rate / n
            draws[t, i] = n


@lazy_jit_variants(
    lambda has_sparse: (
        read_only(1, BLOCK_ADDRESSES),
        read_only(1, np.int64),
        types.int64,
        read_only(1, np.int64),
        zero_bins_type(has_sparse),
        record(CellFormat),
        read_only(2, np.int64),
        writable(2, types.int64),
        writable(1, types.int64),
        writable(2, types.int64),
    ),
    (False, True),
)
def build_sparse_histograms(
    blocks: NDArray[Any],
    samples: NDArray[np.int64],
    n_narrow: int,
    offsets: NDArray[np.int64],
    zero_bins: NDArray[np.int64] | None,
    cell_format: CellFormat,
    nodes: NDArray[np.int64],
    cells: NDArray[np.int64],
    starts: NDArray[np.int64],
    scratch: NDArray[np.int64],
) -> None:
    """Build the sparse histograms of some nodes from their in-bag samples.

    A *cell* has the sums of one bin, or for a classifier, of one bin and class. Only the occupied
    cells are written.

    - ``blocks``: the `BlockAddresses` of each block, whose contributions are numbers of draws.
    - ``samples``: for each block, the address of an int64 array of shape (n, 2). It has the weight
      of one draw of each sample, and its class or its weighted target.
    - ``zero_bins``: each feature's zero bin, or None if all blocks are dense.
    - ``nodes``: each node's index, tree, hash, and number of features to draw.
    - ``cells``, ``starts``: the output. Node i gets ``cells[starts[i] : starts[i + 1]]``.
    - ``scratch``: room for four integers for each sample of all blocks, shape (4, n).
    """
    class_bits, count_bits = cell_format
    n_columns = len(offsets) - 1
    max_bins = 0
    for column in range(n_columns):
        max_bins = max(max_bins, offsets[column + 1] - offsets[column])
    # All cells of the current feature, padded to fill the 64-bit words of `is_occupied`.
    sums = zeros(((max_bins << class_bits) + 64, 3), np.int64)
    is_occupied = zeros(len(sums) >> 6, np.uint64)
    feature_cells = _FeatureCells(sums, is_occupied, class_bits)
    feature_bitset = zeros((n_columns >> 6) + 1, np.uint64)
    features = empty(n_columns, np.int64)
    node_samples = _NodeSamples(scratch[0], scratch[1], scratch[2], scratch[3])
    # `rows` has the index in its block of each of the node's samples. For sparse blocks,
    # `positions` is the inverse: where each sample of a block is in `rows`.
    rows, weights, targets, positions = node_samples
    starts_in_rows = zeros(len(blocks) + 1, np.int64)  # where each block starts in `rows`
    starts_in_positions = zeros(len(blocks) + 1, np.int64)  # and in `positions`
    for number, block in enumerate(blocks):
        starts_in_positions[number + 1] = starts_in_positions[number] + block.n_samples
    sparse_totals = zeros((1 << class_bits, 3), np.int64)  # sums of the sparse blocks, by class

    starts[0] = 0
    for s in range(len(nodes)):
        # 1. Copy the node's samples together.
        node = nodes[s, NODE_INDEX]
        tree = nodes[s, NODE_TREE]
        n_rows = 0
        if zero_bins is not None:
            sparse_totals[:] = 0
        has_sparse = False
        for number, block in enumerate(blocks):
            sample_indices = array_at(block.sample_indices, UNBOUNDED, np.int32)
            spans = array_at(block.spans, (node + 1, 2, 2), np.int64)
            draws = array_at(block.contributions, (tree + 1, block.n_samples), np.int32)
            per_draw = array_at(samples[number], (block.n_samples, 2), np.int64)
            is_sparse = block.row_starts != 0
            for k in range(spans[node, IN_BAG, 0], spans[node, IN_BAG, 1]):
                i = sample_indices[k]
                rows[n_rows] = i
                weights[n_rows] = draws[tree, i] * per_draw[i, 0]
                targets[n_rows] = per_draw[i, 1] if class_bits else draws[tree, i] * per_draw[i, 1]
                if zero_bins is not None and is_sparse:
                    positions[starts_in_positions[number] + i] = n_rows
                    has_sparse = True
                    label = targets[n_rows] if class_bits else 0
                    _add(
                        sparse_totals,
                        np.uint64(label),
                        count=1,
                        weight=weights[n_rows],
                        target=targets[n_rows],
                    )
                n_rows += 1
            starts_in_rows[number + 1] = n_rows

        # 2. Draw its features, and build the cells of one after the other.
        n_features = nodes[s, NODE_FEATURES] if n_rows > 0 else 0
        _draw_features(np.uint64(nodes[s, NODE_PATH]), n_features, feature_bitset, features)
        n_cells = starts[s]
        for d in range(n_features):
            column = features[d]
            n_bins = offsets[column + 1] - offsets[column]
            n_words = ((n_bins << class_bits) + 63) >> 6
            # Sparse blocks always mark the occupied cells. Dense ones do so only if there are fewer
            # than half as many samples as cells, since it is otherwise faster to look at all cells.
            is_marking = has_sparse or n_rows < 32 * n_words
            if zero_bins is not None and has_sparse:
                # All samples of sparse blocks start in the zero bin.
                zero_cell = zero_bins[column] << class_bits
                for label in range(len(sparse_totals)):
                    if sparse_totals[label, _COUNT] > 0:
                        totals = sparse_totals[label]
                        cell = np.uint64(zero_cell + label)
                        _add(
                            sums,
                            cell,
                            count=totals[_COUNT],
                            weight=totals[WEIGHT],
                            target=totals[TARGET],
                        )
                        flip_bit(is_occupied, zero_cell + label)
            for number, block in enumerate(blocks):
                bins = array_at(block.column_bins, UNBOUNDED, np.uint8)
                span = (starts_in_rows[number], starts_in_rows[number + 1])
                is_sparse = block.row_starts != 0
                if zero_bins is not None and is_sparse:
                    column_starts = array_at(block.column_starts, UNBOUNDED, np.int64)
                    column_rows = array_at(block.column_rows, UNBOUNDED, np.int32)
                    stored = slice(column_starts[column], column_starts[column + 1])
                    _move_stored_values(
                        feature_cells,
                        node_samples,
                        span=span,
                        bins=bins[stored],
                        column_rows=column_rows[stored],
                        block_start=starts_in_positions[number],
                        zero_cell=zero_bins[column] << class_bits,
                    )
                else:
                    _add_dense_column(
                        feature_cells,
                        node_samples,
                        span=span,
                        block=block,
                        bins=bins,
                        column=column,
                        n_narrow=n_narrow,
                        is_marking=is_marking,
                    )
            n_cells = _flush_cells(
                feature_cells,
                n_words=n_words,
                is_marking=is_marking,
                first_key=offsets[column] << class_bits,
                count_bits=count_bits,
                cells=cells,
                n_cells=n_cells,
            )
        starts[s + 1] = n_cells


@borrowing
def _move_stored_values(
    feature_cells: _FeatureCells,
    node_samples: _NodeSamples,
    span: tuple[int, int],
    bins: NDArray[np.uint8],
    column_rows: NDArray[np.int32],
    block_start: int,
    zero_cell: int,
) -> None:
    """Move the samples that store a value in a sparse column from the zero bin to their own bin.

    ``span`` is the range of ``node_samples`` that belongs to one block. ``bins`` and
    ``column_rows`` are the column's stored values in that block, and their rows. The block's
    entries in ``node_samples.positions`` begin at ``block_start``.
    """
    sums, is_occupied, class_bits = feature_cells
    rows, weights, targets, positions = node_samples
    first, stop = span
    if first == stop:
        return
    for k in range(len(column_rows)):
        j = positions[block_start + column_rows[k]]
        # `positions` is never cleared, so it holds garbage for samples outside this node.
        is_in_node = first <= j < stop and rows[j] == column_rows[k]
        if is_in_node:
            label = targets[j] if class_bits else 0
            cell = np.uint64((np.int64(bins[k]) << class_bits) + label)
            _add(sums, cell, count=1, weight=weights[j], target=targets[j])
            _add(
                sums, np.uint64(zero_cell + label), count=-1, weight=-weights[j], target=-targets[j]
            )
            is_occupied[cell >> _SIX] |= _ONE << (cell & _LOW_BITS)  # Set bit number `cell`.


@borrowing
def _add_dense_column(
    feature_cells: _FeatureCells,
    node_samples: _NodeSamples,
    span: tuple[int, int],
    block: BlockAddresses,
    bins: NDArray[np.uint8],
    column: int,
    n_narrow: int,
    is_marking: bool,
) -> None:
    """Add the samples in a ``span`` of ``node_samples``, all of one dense block, to their cells.

    If ``is_marking``, those cells are also marked in the bitset ``feature_cells.is_occupied``.
    """
    sums, is_occupied, class_bits = feature_cells
    rows, weights, targets, _ = node_samples
    first, stop = span
    is_wide = column >= n_narrow  # The bins of a wide feature take two bytes.
    byte_index = 2 * column - n_narrow if is_wide else column
    column_start = np.uint64(byte_index * block.column_stride)
    row_bytes = np.uint64(block.row_stride)
    high_offset = np.uint64(block.column_stride)
    for position in range(np.uint64(first), np.uint64(stop)):
        at = column_start + np.uint64(rows[position]) * row_bytes
        cell = np.uint64(bins[at])
        if is_wide:
            cell += np.uint64(bins[at + high_offset]) << np.uint64(8)
        if class_bits:  # A classifier has a cell for each bin and class.
            cell = (cell << np.uint64(class_bits)) + np.uint64(targets[position])
        _add(sums, cell, count=1, weight=weights[position], target=targets[position])
        if is_marking:
            is_occupied[cell >> _SIX] |= _ONE << (cell & _LOW_BITS)  # Set bit number `cell`.


@borrowing
def _flush_cells(
    feature_cells: _FeatureCells,
    n_words: int,
    is_marking: bool,
    first_key: int,
    count_bits: int,
    cells: NDArray[np.int64],
    n_cells: int,
) -> int:
    """Append a feature's occupied cells to ``cells[:n_cells]``, and return the new length.

    This also clears ``feature_cells``. ``is_marking`` says whether its bitset of ``n_words`` words
    has marked the occupied cells. If not, every cell is looked at.
    """
    sums, is_occupied, class_bits = feature_cells
    for w in range(n_words):
        word = is_occupied[w] if is_marking else ALL_BITS
        is_occupied[w] = 0
        while word:
            index = 64 * w + lowest_set_bit(word)
            word &= word - _ONE  # This clears the lowest set bit.
            cell = np.uint64(index)
            out = np.uint64(n_cells)
            cells[out, KEY_AND_COUNT] = ((first_key + index) << count_bits) + sums[cell, _COUNT]
            cells[out, WEIGHT] = sums[cell, WEIGHT]
            if not class_bits:
                cells[out, TARGET] = sums[cell, TARGET]
            n_cells += sums[cell, _COUNT] > 0  # Branch-free: an empty cell is overwritten next.
            sums[cell, _COUNT] = 0
            sums[cell, WEIGHT] = 0
            sums[cell, TARGET] = 0
    return n_cells


@borrowing
def _add(sums: NDArray[np.int64], cell: np.uint64, count: int, weight: int, target: int) -> None:
    sums[cell, _COUNT] += count
    sums[cell, WEIGHT] += weight
    sums[cell, TARGET] += target


@borrowing
def _draw_features(
    path: np.uint64, n_drawn: int, is_drawn: NDArray[np.uint64], drawn: NDArray[np.int64]
) -> None:
    """Write a random subset of the features to the start of ``drawn``, in ascending order.

    This is Floyd's algorithm, seeded with the node's hash ``path``. ``drawn`` has room for all
    features. ``is_drawn`` is an empty bitset, and is left empty.
    """
    seed = mix_bits(path ^ np.uint64(n_drawn << 32))
    n_listed = 0
    for last in range(len(drawn) - n_drawn, len(drawn)):
        # Scale 32 random bits to a feature from 0 to `last`.
        random = mix_bits(seed + np.uint64(last)) >> np.uint64(32)
        column = np.int64((random * np.uint64(last + 1)) >> np.uint64(32))
        is_taken = (is_drawn[column >> 6] >> np.uint64(column & 63)) & _ONE
        flip_bit(is_drawn, last if is_taken else column)
    for w in range(len(is_drawn)):
        word = is_drawn[w]
        is_drawn[w] = 0
        while word:
            drawn[n_listed] = 64 * w + lowest_set_bit(word)
            word &= word - _ONE  # This clears the lowest set bit.
            n_listed += 1


@lazy_jit(
    read_only(2, np.int64),
    read_only(1, np.int64),
    read_only(2, np.int64),
    read_only(1, np.int64),
    types.int64,
    writable(2, types.int64),
    writable(1, types.int64),
)
def add_sparse_histograms(
    one: NDArray[np.int64],
    one_starts: NDArray[np.int64],
    other: NDArray[np.int64],
    other_starts: NDArray[np.int64],
    count_bits: int,
    cells: NDArray[np.int64],
    starts: NDArray[np.int64],
) -> None:
    """Merge two sets of sparse histograms of the same nodes into ``cells`` and ``starts``."""
    n_cells = 0
    sentinel = np.iinfo(np.int64).max
    for s in range(len(starts) - 1):
        i = one_starts[s]
        j = other_starts[s]
        starts[s] = n_cells
        one_stop = one_starts[s + 1]
        other_stop = other_starts[s + 1]
        while i < one_stop or j < other_stop:
            one_key = one[i, KEY_AND_COUNT] >> count_bits if i < one_stop else sentinel
            other_key = other[j, KEY_AND_COUNT] >> count_bits if j < other_stop else sentinel
            # Branch-free: take the smaller key from each list that has it, and advance those lists.
            in_one = one_key <= other_key
            in_other = other_key <= one_key
            for k in range(cells.shape[1]):
                cells[n_cells, k] = (one[i, k] if in_one else 0) + (other[j, k] if in_other else 0)
            # The key shares an integer with the count, but only the counts should add up.
            key_added_twice = one_key << count_bits if in_one and in_other else 0
            cells[n_cells, KEY_AND_COUNT] -= key_added_twice
            i += in_one
            j += in_other
            n_cells += 1
    starts[len(starts) - 1] = n_cells
