"""Kernels that compute the SHAP values of tree ensembles on binned data."""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import inlined, lazy_jit, read_only, writable
from dask_dml._matrix.kernels.simd import LANES, load, splat, store, total
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.bins import get_bin


@lazy_jit(
    read_only(2, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1),
    writable(1, types.int64),
    writable(1),
    writable(1, types.int64),
)
def trace_feature_paths(
    trees: NDArray[np.int64],
    columns: NDArray[np.int64],
    children: NDArray[np.int64],
    weights: Array,
    above: NDArray[np.int64],
    fractions: Array,
    counts: NDArray[np.int64],
) -> None:
    """For each node, trace the feature its parent splits on along the path from the root.

    See `Trees` for the input arrays. There are three outputs, with one entry per node:

    - ``above``: the nearest ancestor that was also reached by a split on that feature, or else the
      root;
    - ``fractions``: the product, over the path's splits on that feature, of the fraction of
      training samples that followed the path;
    - ``counts``: the number of distinct features on the path.
    """
    parents = np.empty(len(columns), np.int64)
    for t in range(len(trees)):
        root = trees[t, 0]
        above[root], fractions[root], counts[root], parents[root] = root, 1.0, 0, root
        for node in range(root, trees[t + 1, 0] if t + 1 < len(trees) else len(columns)):
            if children[node] == node:
                continue
            last = node
            while last != root and columns[parents[last]] != columns[node]:
                last = parents[last]
            for child in range(children[node], children[node] + 2):
                parents[child], above[child] = node, last
                fractions[child] = fractions[last] * weights[child] / weights[node]
                counts[child] = counts[node] + (1 if last == root else 0)


@inlined
def _fill_factors(
    first: int,
    end: int,
    children: NDArray[np.int64],
    values: Array,
    above: NDArray[np.int64],
    fractions: Array,
    points: Array,
    factors: Array,
) -> None:
    """Precompute the quadrature factors of each node of a tree, shape (nodes, 3, 2, points).

    There are three cases for a sample and a node: the sample left the node's path at an earlier
    split on the same feature, it leaves the path at this split, or it stays on the path. Each case
    has two factors. The first updates the running product over features. The second converts the
    sum over the leaves below the node into the contribution of this feature.
    """
    for node in range(first, end):
        fraction, before = fractions[node], fractions[above[node]]
        value = values[node] if children[node] == node else 1.0
        for q in range(LANES):
            at, weight, out = points[0, q], points[1, q], factors[node - first]
            stayed = before + at * (1.0 - before)
            stays, known = fraction + at * (1.0 - fraction), (1.0 - before) / stayed
            out[0, 0, q], out[0, 1, q] = value * fraction / before, 0.0
            out[1, 0, q] = value * fraction * (1.0 - at) / stayed
            out[1, 1, q] = weight * (-1.0 / (1.0 - at) - known)
            out[2, 0, q] = value * stays / stayed
            out[2, 1, q] = weight * ((1.0 - fraction) / stays - known)


@lazy_jit(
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
    writable(3),
)
def add_shap_values(
    bins: NDArray[np.uint8],
    n_narrow: int,
    trees: NDArray[np.int64],
    columns: NDArray[np.int64],
    bitset_starts: NDArray[np.int64],
    children: NDArray[np.int64],
    bitsets: NDArray[np.uint64],
    values: Array,
    above: NDArray[np.int64],
    fractions: Array,
    points: Array,
    shap_values: Array,
) -> None:
    """Add the terms of eight quadrature points to ``shap_values``, shape (n, p, K).

    A leaf's contribution to the SHAP value of a feature is the integral from 0 to 1 of a product
    with one factor per feature on the leaf's path. The integrand is a polynomial, so quadrature
    with enough points is exact. ``points`` has shape (2, 8) and holds the abscissas and weights of
    the eight points. All factors are positive, so a feature can be removed from the product by
    division. See `trace_feature_paths` for ``above`` and ``fractions``.
    """
    max_nodes = 0
    for t in range(len(trees)):
        end = trees[t + 1, 0] if t + 1 < len(trees) else len(columns)
        max_nodes = max(max_nodes, end - trees[t, 0])
    factors = np.empty((max_nodes, 3, 2, LANES))
    # In the downward pass, this holds the product over the features on the path to each node. The
    # upward pass replaces it with the sum over the leaves below the node.
    sums = np.ones((max_nodes, LANES))
    cases = np.full(max_nodes, 2)
    # Each split has four fields: its node, its left child, its feature, and that child's entry in
    # `above`. Node indices are relative to the root.
    splits = np.empty((max_nodes, 4), np.int64)
    parts, is_used = (
        np.zeros((shap_values.shape[1], LANES)),
        np.empty(shap_values.shape[1], np.bool_),
    )
    for t in range(len(trees)):
        root, output, n_splits = trees[t, 0], trees[t, 1], 0
        end = trees[t + 1, 0] if t + 1 < len(trees) else len(columns)
        _fill_factors(root, end, children, values, above, fractions, points, factors)
        is_used[:] = False
        for node in range(root, end):
            left = children[node]
            if left != node:
                splits[n_splits, 0], splits[n_splits, 1] = node - root, left - root
                splits[n_splits, 2], splits[n_splits, 3] = columns[node], above[left] - root
                is_used[columns[node]] = True
                n_splits += 1
        used = np.flatnonzero(is_used)
        for i in range(len(shap_values)):
            store(sums, 0, splat(1.0))
            for s in range(n_splits):
                node, left, column = splits[s, 0], splits[s, 1], splits[s, 2]
                b = get_bin(bins, i, column, n_narrow)
                word = bitsets[bitset_starts[root + node] + (b >> 6)]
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
                shap_values[i, column, output] += total(load(parts, column * LANES))
                store(parts, column * LANES, splat(0.0))
