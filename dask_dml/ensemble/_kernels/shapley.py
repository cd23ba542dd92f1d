"""Computes the Shapley values of the columns of binned rows."""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled_late, inlined, read_only
from dask_dml._matrix.kernels.simd import LANES, load, spread, store, total
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.bins import get_bin


@compiled_late(
    read_only(2, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1),
    changed(1, types.int64),
    changed(1),
    changed(1, types.int64),
)
def follow_columns(
    trees: NDArray[np.int64],
    columns: NDArray[np.int64],
    children: NDArray[np.int64],
    weights: Array,
    above: NDArray[np.int64],
    shares: Array,
    counts: NDArray[np.int64],
) -> None:
    """Follow the column that leads to each node up to the root; see `Trees` for the arrays.

    ``above`` gets the last node before it to which the same column leads, or the root. ``shares``
    gets the product of the shares of rows that this column has sent the same way, and ``counts``
    the number of different columns on the way.
    """
    parents = np.empty(len(columns), np.int64)
    for t in range(len(trees)):
        root = trees[t, 0]
        above[root], shares[root], counts[root], parents[root] = root, 1.0, 0, root
        for node in range(root, trees[t + 1, 0] if t + 1 < len(trees) else len(columns)):
            if children[node] == node:
                continue
            last = node
            while last != root and columns[parents[last]] != columns[node]:
                last = parents[last]
            for child in range(children[node], children[node] + 2):
                parents[child], above[child] = node, last
                shares[child] = shares[last] * weights[child] / weights[node]
                counts[child] = counts[node] + (1 if last == root else 0)


@inlined
def _fill_factors(
    first: int,
    end: int,
    children: NDArray[np.int64],
    values: Array,
    above: NDArray[np.int64],
    shares: Array,
    points: Array,
    factors: Array,
) -> None:
    """Compute the factors of the nodes of a tree, shape (nodes, 3, 2, points).

    A row may have left the path to a node at an earlier split of the same column, it may leave the
    path at this one, or stay on it. Each case has a factor of the product over columns, and one by
    which the sum of the leaves below becomes the part of this column.
    """
    for node in range(first, end):
        share, before = shares[node], shares[above[node]]
        value = values[node] if children[node] == node else 1.0
        for q in range(LANES):
            at, weight, own = points[0, q], points[1, q], factors[node - first]
            stayed = before + at * (1.0 - before)
            stays, known = share + at * (1.0 - share), (1.0 - before) / stayed
            own[0, 0, q], own[0, 1, q] = value * share / before, 0.0
            own[1, 0, q] = value * share * (1.0 - at) / stayed
            own[1, 1, q] = weight * (-1.0 / (1.0 - at) - known)
            own[2, 0, q] = value * stays / stayed
            own[2, 1, q] = weight * ((1.0 - share) / stays - known)


@compiled_late(
    read_only(2, np.uint8),
    types.int64,
    read_only(2, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.uint64),
    read_only(1),
    read_only(1, np.int64),
    read_only(1),
    read_only(2),
    changed(3),
)
def add_shapley_values(
    bins: NDArray[np.uint8],
    n_narrow: int,
    trees: NDArray[np.int64],
    columns: NDArray[np.int64],
    rules: NDArray[np.int64],
    children: NDArray[np.int64],
    words: NDArray[np.uint64],
    values: Array,
    above: NDArray[np.int64],
    shares: Array,
    points: Array,
    found: Array,
) -> None:
    """Add the Shapley values of all columns for some rows, shape (n, p, K).

    The part of a leaf in the value of a column is an integral from 0 to 1 of a product, which has a
    factor for each column on the path. The integrand is a polynomial, for which a quadrature of
    enough points is exact. This adds eight ``points``, given their places and weights, shape
    (2, 8). All factors are positive, so columns can be divided out. See `follow_columns` for
    ``above`` and ``shares``.
    """
    longest = 0
    for t in range(len(trees)):
        end = trees[t + 1, 0] if t + 1 < len(trees) else len(columns)
        longest = max(longest, end - trees[t, 0])
    factors = np.empty((longest, 3, 2, LANES))
    # Product over the columns on the way to each node, and then the sum of the leaves below it.
    sums = np.ones((longest, LANES))
    cases = np.full(longest, 2)
    # Place, left child, column, and last node on the way here that the same column led to.
    splits = np.empty((longest, 4), np.int64)
    parts, is_used = np.zeros((found.shape[1], LANES)), np.empty(found.shape[1], np.bool_)
    for t in range(len(trees)):
        root, output, n_splits = trees[t, 0], trees[t, 1], 0
        end = trees[t + 1, 0] if t + 1 < len(trees) else len(columns)
        _fill_factors(root, end, children, values, above, shares, points, factors)
        is_used[:] = False
        for node in range(root, end):
            left = children[node]
            if left != node:
                splits[n_splits, 0], splits[n_splits, 1] = node - root, left - root
                splits[n_splits, 2], splits[n_splits, 3] = columns[node], above[left] - root
                is_used[columns[node]] = True
                n_splits += 1
        used = np.flatnonzero(is_used)
        for i in range(len(found)):
            store(sums, 0, spread(1.0))
            for s in range(n_splits):
                node, left, column = splits[s, 0], splits[s, 1], splits[s, 2]
                b = get_bin(bins, i, column, n_narrow)
                word = words[rules[root + node] + (b >> 6)]
                goes_left = np.int64(word >> np.uint64(b & 63)) & 1
                stayed = cases[splits[s, 3]] >> 1
                one, other = stayed * (1 + goes_left), stayed * (2 - goes_left)
                cases[left], cases[left + 1] = one, other
                before, at = load(sums, node * LANES), (6 * left + 2 * one) * LANES
                store(sums, left * LANES, before * load(factors, at))
                at = (6 * (left + 1) + 2 * other) * LANES
                store(sums, (left + 1) * LANES, before * load(factors, at))
            for s in range(n_splits - 1, -1, -1):
                node, left, column = splits[s, 0], splits[s, 1], splits[s, 2]
                one, other = load(sums, left * LANES), load(sums, (left + 1) * LANES)
                store(sums, node * LANES, one + other)
                one *= load(factors, (6 * left + 2 * cases[left] + 1) * LANES)
                other *= load(factors, (6 * (left + 1) + 2 * cases[left + 1] + 1) * LANES)
                store(parts, column * LANES, load(parts, column * LANES) + (one + other))
            for column in used:
                found[i, column, output] += total(load(parts, column * LANES))
                store(parts, column * LANES, spread(0.0))
