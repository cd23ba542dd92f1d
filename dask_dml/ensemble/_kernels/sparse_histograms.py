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
from numba import carray, types  # type: ignore[attr-defined]
from numpy.typing import NDArray

from dask_dml._matrix.kernels.elementary import exp
from dask_dml._matrix.kernels.jit import (
    as_pointer,
    borrowing,
    lazy_jit,
    read_only,
    record,
    writable,
)
from dask_dml._matrix.kernels.simd import lowest_set_bit
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.nodes import ALL_BITS, flip_bit, mix_bits
from dask_dml.ensemble._kernels.partition import BLOCK_ADDRESSES, IN_BAG, UNBOUNDED

KEY_AND_COUNT, WEIGHT, TARGET = range(3)  # the columns of the cells
# The columns of a request for histograms: the node's index and tree, `Node.path`, and how many
# features it draws.
NODE_INDEX, NODE_TREE, NODE_PATH, NODE_FEATURES = range(4)
# Above this mean, a Poisson distribution is approximated by a normal one.
_MAX_EXACT_RATE = 64.0
_MAX_DRAWS = 2.0**31 - 1.0
_ONE, _SIX, _LOW_BITS = map(np.uint64, (1, 6, 63))


class CellFormat(NamedTuple):
    """How many bits a cell's class and its number of samples take."""

    class_bits: int  # 0 for regression
    count_bits: int


@lazy_jit(read_only(1), types.int64, types.uint64, writable(2, types.int32))
def draw_bootstrap(rates: Array, first: int, seed: int, draws: NDArray[np.int32]) -> None:
    """Fill ``draws`` (trees, n) with how many times each sample is drawn for each tree.

    In a large bootstrap sample, these numbers are Poisson distributed, and ``rates`` gives their
    means. They depend only on ``seed`` plus the tree's index, and on each sample's index in the
    whole dataset. ``first`` is that index for the first sample.
    """
    for i in range(len(rates)):
        rate = rates[i]
        row = mix_bits(np.uint64(first + i))
        never = exp(-min(rate, _MAX_EXACT_RATE))
        for t in range(len(draws)):
            bits = mix_bits(row + seed + np.uint64(t))
            if rate > _MAX_EXACT_RATE:
                total = 0.0
                for shift in range(0, 64, 16):
                    total += np.int64((bits >> np.uint64(shift)) & np.uint64(0xFFFF)) / 65535.0
                normal = (total - 2.0) * np.sqrt(3.0)
                draws[t, i] = min(rate + np.sqrt(rate) * normal + 0.5, _MAX_DRAWS)
                continue
            left = np.int64(bits >> np.uint64(24)) * 2.0**-40
            probability = never
            n = 0
            while left >= probability > 0.0 and rate > 0.0:
                left = left - probability
                n = n + 1
                probability *= rate / n
            draws[t, i] = n


@lazy_jit(
    read_only(1, BLOCK_ADDRESSES),
    read_only(1, np.int64),
    types.int64,
    read_only(1, np.int64),
    read_only(1, np.int64),
    record(CellFormat),
    read_only(2, np.int64),
    writable(2, types.int64),
    writable(1, types.int64),
    writable(2, types.int64),
)
def build_sparse_histograms(
    blocks: NDArray[Any],
    samples: NDArray[np.int64],
    n_narrow: int,
    offsets: NDArray[np.int64],
    zero_bins: NDArray[np.int64],
    cell_format: CellFormat,
    nodes: NDArray[np.int64],
    cells: NDArray[np.int64],
    starts: NDArray[np.int64],
    scratch: NDArray[np.int64],
) -> None:
    """Build the sparse histograms of some nodes from their in-bag samples.

    - ``blocks``: the `BlockAddresses` of each block, whose contributions are numbers of draws.
    - ``samples``: for each block, the address of an int64 array of shape (n, 2). It has the weight
      of one draw of each sample, and its class or its weighted target.
    - ``nodes``: one row per node; see `NODE_INDEX`.
    - ``cells``, ``starts``: the output. Node i gets ``cells[starts[i] : starts[i + 1]]``.
    - ``scratch``: room for four integers for each sample of all blocks, shape (4, n).
    """
    class_bits, count_bits = cell_format
    n_columns = len(offsets) - 1
    max_bins = 0
    n_cells = 0
    for c in range(n_columns):
        max_bins = max(max_bins, offsets[c + 1] - offsets[c])
    # One feature's cells are accumulated in `sums`, and `is_occupied` is a bitset over them.
    sums = np.zeros(((max_bins << class_bits) + 64, 3), np.int64)
    is_occupied = np.zeros(len(sums) >> 6, np.uint64)
    is_drawn = np.zeros((n_columns >> 6) + 1, np.uint64)
    drawn = np.empty(n_columns, np.int64)
    # A node's samples are copied together, block after block, since every feature reads them.
    rows = scratch[0]
    weights = scratch[1]
    targets = scratch[2]
    positions = scratch[3]
    bounds = np.zeros(len(blocks) + 1, np.int64)
    firsts = np.zeros(len(blocks) + 1, np.int64)
    for number, block in enumerate(blocks):
        firsts[number + 1] = firsts[number] + block.n_samples
    sparse_totals = np.zeros((1 << class_bits, 3), np.int64)
    for s in range(len(nodes)):
        node = nodes[s, NODE_INDEX]
        tree = nodes[s, NODE_TREE]
        n_rows = 0
        starts[s] = n_cells
        sparse_totals[:] = 0
        has_sparse = False
        for number, block in enumerate(blocks):
            sample_indices = carray(as_pointer(block.sample_indices), UNBOUNDED, np.int32)
            spans = carray(as_pointer(block.spans), (node + 1, 2, 2), np.int64)
            draws = carray(as_pointer(block.contributions), (tree + 1, block.n_samples), np.int32)
            own = carray(as_pointer(samples[number]), (block.n_samples, 2), np.int64)
            for k in range(spans[node, IN_BAG, 0], spans[node, IN_BAG, 1]):
                i = sample_indices[k]
                rows[n_rows], weights[n_rows] = i, draws[tree, i] * own[i, 0]
                targets[n_rows] = own[i, 1] if class_bits else draws[tree, i] * own[i, 1]
                if block.row_starts:
                    positions[firsts[number] + i] = n_rows
                    has_sparse = True
                    label = targets[n_rows] if class_bits else 0
                    _add(sparse_totals, np.uint64(label), 1, weights[n_rows], targets[n_rows])
                n_rows += 1
            bounds[number + 1] = n_rows
        n_drawn = nodes[s, NODE_FEATURES] if n_rows > 0 else 0
        _draw_features(np.uint64(nodes[s, NODE_PATH]), n_drawn, is_drawn, drawn)
        for d in range(n_drawn):
            c = drawn[d]
            n_words = (((offsets[c + 1] - offsets[c]) << class_bits) + 63) >> 6
            # With many samples, it is faster to look at all cells than to mark the occupied ones.
            is_marking = has_sparse or n_rows < 32 * n_words
            zero_cell = zero_bins[c] << class_bits
            for label in range(len(sparse_totals) if has_sparse else 0):
                if sparse_totals[label, 0] > 0:
                    totals = sparse_totals[label]
                    _add(sums, np.uint64(zero_cell + label), totals[0], totals[1], totals[2])
                    flip_bit(is_occupied, zero_cell + label)
            for number, block in enumerate(blocks):
                bins = carray(as_pointer(block.column_bins), UNBOUNDED, np.uint8)
                first = bounds[number]
                stop = bounds[number + 1]
                if block.row_starts:
                    column_starts = carray(as_pointer(block.column_starts), UNBOUNDED, np.int64)
                    column_rows = carray(as_pointer(block.column_rows), UNBOUNDED, np.int32)
                    for k in range(column_starts[c], column_starts[c + 1] if stop > first else 0):
                        # `positions` is never cleared, so an entry is valid only if it points back.
                        j = positions[firsts[number] + column_rows[k]]
                        if first <= j < stop and rows[j] == column_rows[k]:
                            label = targets[j] if class_bits else 0
                            cell = np.uint64((np.int64(bins[k]) << class_bits) + label)
                            _add(sums, cell, 1, weights[j], targets[j])
                            _add(sums, np.uint64(zero_cell + label), -1, -weights[j], -targets[j])
                            is_occupied[cell >> _SIX] |= _ONE << (cell & _LOW_BITS)
                    continue
                is_wide = c >= n_narrow
                base = np.uint64((2 * c - n_narrow if is_wide else c) * block.column_stride)
                row_bytes = np.uint64(block.row_stride)
                high_offset = np.uint64(block.column_stride)
                for position in range(np.uint64(first), np.uint64(stop)):
                    at = base + np.uint64(rows[position]) * row_bytes
                    cell = np.uint64(bins[at])
                    if is_wide:
                        cell += np.uint64(bins[at + high_offset]) << np.uint64(8)
                    if class_bits:
                        cell = (cell << np.uint64(class_bits)) + np.uint64(targets[position])
                    _add(sums, cell, 1, weights[position], targets[position])
                    if is_marking:
                        is_occupied[cell >> _SIX] |= _ONE << (cell & _LOW_BITS)
            first_key = offsets[c] << class_bits
            for w in range(n_words):
                word = is_occupied[w] if is_marking else ALL_BITS
                is_occupied[w] = 0
                while word:
                    index = 64 * w + lowest_set_bit(word)
                    word = word & (word - _ONE)
                    cell = np.uint64(index)
                    out = np.uint64(n_cells)
                    cells[out, KEY_AND_COUNT] = ((first_key + index) << count_bits) + sums[cell, 0]
                    cells[out, WEIGHT] = sums[cell, 1]
                    if not class_bits:
                        cells[out, TARGET] = sums[cell, 2]
                    n_cells += sums[cell, 0] > 0
                    sums[cell, 0] = sums[cell, 1] = sums[cell, 2] = 0
    starts[len(nodes)] = n_cells


@borrowing
def _add(sums: NDArray[np.int64], cell: np.uint64, count: int, weight: int, target: int) -> None:
    sums[cell, 0] += count
    sums[cell, 1] += weight
    sums[cell, 2] += target


@borrowing
def _draw_features(
    path: np.uint64, n_drawn: int, is_drawn: NDArray[np.uint64], drawn: NDArray[np.int64]
) -> None:
    """Write a random subset of the features to the start of ``drawn``, in ascending order.

    This is Floyd's algorithm. ``is_drawn`` is an empty bitset, and is left empty.
    """
    seed = mix_bits(path ^ np.uint64(n_drawn << 32))
    n_listed = 0
    for last in range(len(drawn) - n_drawn, len(drawn)):
        random = mix_bits(seed + np.uint64(last)) >> np.uint64(32)
        c = np.int64((random * np.uint64(last + 1)) >> np.uint64(32))
        flip_bit(is_drawn, last if (is_drawn[c >> 6] >> np.uint64(c & 63)) & _ONE else c)
    for w in range(len(is_drawn)):
        word = is_drawn[w]
        is_drawn[w] = 0
        while word:
            drawn[n_listed] = 64 * w + lowest_set_bit(word)
            word = word & (word - _ONE)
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
    last_key = np.iinfo(np.int64).max
    for s in range(len(starts) - 1):
        i = one_starts[s]
        j = other_starts[s]
        starts[s] = n_cells
        while i < one_starts[s + 1] or j < other_starts[s + 1]:
            one_key = one[i, 0] >> count_bits if i < one_starts[s + 1] else last_key
            other_key = other[j, 0] >> count_bits if j < other_starts[s + 1] else last_key
            in_one = one_key <= other_key
            in_other = other_key <= one_key
            for k in range(cells.shape[1]):
                cells[n_cells, k] = (one[i, k] if in_one else 0) + (other[j, k] if in_other else 0)
            cells[n_cells, KEY_AND_COUNT] -= one_key << count_bits if in_one and in_other else 0
            i = i + in_one
            j = j + in_other
            n_cells = n_cells + 1
    starts[len(starts) - 1] = n_cells
