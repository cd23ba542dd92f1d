"""Kernels that compute the SHAP values of tree ensembles on binned data."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty, zeros
from dask_dml._numerics.matrix.kernels.jit import (
    inlined,
    lazy_jit,
    read_only,
    record,
    writable,
)
from dask_dml._numerics.matrix.kernels.simd import LANES, load, splat, store, total
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.bins import get_bin
from dask_dml.ensemble._kernels.predictions import TREE_ARRAYS, TreeArrays

# Indices into the `factors` array, which `_fill_factors` explains. The first three are for axis 1,
# and say where a sample departs from the path to a node, if at all. The others are for axis 2.
_DEPARTED, _DEPARTS, _STAYS = range(3)
_PRODUCT, _CONTRIBUTION = range(2)
# A record for one split: the `node` that is split, its `left` child, and the feature `column`.
# `above` is the child that the path took at the previous split on the same feature, or the root if
# there is no such split. Node indices are relative to the root.
_SPLIT = np.dtype([(name, np.int64) for name in ("node", "left", "column", "above")], align=True)


class FeaturePaths(NamedTuple):
    """Per-node arrays that describe the path from the root to each node."""

    # The nearest ancestor that was created by a split on the same feature as this node, or the root
    # if there is none.
    above: NDArray[np.int64]
    # Consider the splits on the path that use the same feature as the node's parent. At each, some
    # fraction of the training samples follows the path. This is the product of those fractions.
    fractions: Array
    counts: NDArray[np.int64]  # number of distinct features on the path


_FEATURE_PATHS = record(
    FeaturePaths,
    above=writable(1, types.int64),
    fractions=writable(1),
    counts=writable(1, types.int64),
)


@lazy_jit(TREE_ARRAYS, read_only(1), _FEATURE_PATHS)
def trace_feature_paths(trees: TreeArrays, weights: Array, paths: FeaturePaths) -> None:
    """Fill ``paths`` for all nodes. ``weights`` is the number of training samples per node.

    For the feature that a node's parent splits on, ``above`` is the previous node on the path that
    a split on it created, or the root. ``fractions`` is the share of samples that all those splits
    let through. ``counts`` is the number of distinct features on the path.
    """
    columns = trees.columns
    children = trees.children
    above = paths.above
    fractions = paths.fractions
    counts = paths.counts
    parents = empty(len(columns), np.int64)
    for t, root in enumerate(trees.roots):
        above[root] = root
        fractions[root] = 1.0
        counts[root] = 0
        parents[root] = root
        for node in range(root, trees.ends[t]):
            if children[node] == node:  # a leaf
                continue
            # Walk up to the nearest node that was created by a split on this node's feature.
            ancestor = node
            while ancestor != root and columns[parents[ancestor]] != columns[node]:
                ancestor = parents[ancestor]
            for child in range(children[node], children[node] + 2):
                parents[child] = node
                above[child] = ancestor
                fractions[child] = fractions[ancestor] * weights[child] / weights[node]
                is_new_feature = ancestor == root
                counts[child] = counts[node] + (1 if is_new_feature else 0)


@inlined
def _fill_factors(
    first: int, end: int, trees: TreeArrays, paths: FeaturePaths, points: Array, factors: Array
) -> None:
    """Fill ``factors`` (nodes, 3, 2, points) for the tree that has the nodes ``first:end``.

    Each node has one entry per quadrature point. Axis 1 says whether a sample follows the path from
    the root to the node, considering only splits on the feature that the node's parent uses:

    - `_DEPARTED`: the sample already departed from the path at an earlier such split;
    - `_DEPARTS`: it departs from the path at the node's parent;
    - `_STAYS`: it follows the path at all such splits.

    Axis 2 selects one of two multipliers:

    - `_PRODUCT` is applied on the way down, to the running product over the features on the path;
    - `_CONTRIBUTION` is applied on the way up, to the sum over the leaves below the node. The
      result is added to the feature's SHAP value.

    At the point t, a feature whose splits let a fraction f of the training samples through has the
    factor ``f + t (1 - f)`` if the sample stays on the path, and ``f (1 - t)`` if not. `_PRODUCT`
    is that factor, in a leaf times its value. `_CONTRIBUTION` is the derivative of the factor's
    logarithm with respect to t, times the weight of the point. Both also cancel what the previous
    split on the same feature has applied.
    """
    children = trees.children
    values = trees.values
    above = paths.above
    fractions = paths.fractions
    abscissas, weights = points
    for node in range(first, end):
        fraction = fractions[node]
        previous_fraction = fractions[above[node]]
        value = values[node, 0] if children[node] == node else 1.0
        for q in range(LANES):
            t = abscissas[q]
            weight = weights[q]
            out = factors[node - first]
            previous_factor = previous_fraction + t * (1.0 - previous_fraction)
            factor = fraction + t * (1.0 - fraction)
            previous_term = (1.0 - previous_fraction) / previous_factor
            out[_DEPARTED, _PRODUCT, q] = value * fraction / previous_fraction
            out[_DEPARTED, _CONTRIBUTION, q] = 0.0
            out[_DEPARTS, _PRODUCT, q] = value * fraction * (1.0 - t) / previous_factor
            out[_DEPARTS, _CONTRIBUTION, q] = weight * (-1.0 / (1.0 - t) - previous_term)
            out[_STAYS, _PRODUCT, q] = value * factor / previous_factor
            out[_STAYS, _CONTRIBUTION, q] = weight * ((1.0 - fraction) / factor - previous_term)


@lazy_jit(
    read_only(2, np.uint8), types.int64, TREE_ARRAYS, _FEATURE_PATHS, read_only(2), writable(3)
)
def add_shap_values(
    bins: NDArray[np.uint8],
    n_narrow: int,
    trees: TreeArrays,
    paths: FeaturePaths,
    points: Array,
    shap_values: Array,
) -> None:
    """Add the part of the SHAP values that comes from eight quadrature points to ``shap_values``.

    A leaf's contribution to a feature's SHAP value is an integral from 0 to 1. The integrand is a
    product with one factor per feature on the leaf's path. It is a polynomial, so quadrature with
    enough points is exact. All factors are positive, so a feature can be removed from the product
    by division.

    ``points`` has shape (2, 8) and holds the abscissas and weights of the eight points.
    ``shap_values`` has shape (n, p, K).
    """
    columns = trees.columns
    children = trees.children
    above = paths.above
    bitset_starts = trees.bitset_starts
    bitsets = trees.bitsets
    max_nodes = 0
    for t, root in enumerate(trees.roots):
        max_nodes = max(max_nodes, trees.ends[t] - root)
    factors = empty((max_nodes, 3, 2, LANES), np.float64)
    # In the downward pass, `sums[node]` is the product over the features on the path to the node.
    # The upward pass replaces that product with the sum over the leaves below the node.
    sums = np.ones((max_nodes, LANES))
    cases = np.full(max_nodes, _STAYS)
    splits = empty(max_nodes, _SPLIT)
    by_point = zeros((shap_values.shape[1], LANES), np.float64)
    is_used = empty(shap_values.shape[1], np.bool_)
    for t, root in enumerate(trees.roots):
        end = trees.ends[t]
        output = trees.outputs[t]
        n_splits = 0
        _fill_factors(root, end, trees=trees, paths=paths, points=points, factors=factors)
        # List the tree's splits and their features. A leaf is its own child.
        is_used[:] = False
        for node in range(root, end):
            left = children[node]
            if left != node:
                split = splits[n_splits]
                split.node = node - root
                split.left = left - root
                split.column = columns[node]
                split.above = above[left] - root
                is_used[columns[node]] = True
                n_splits += 1
        used = np.flatnonzero(is_used)
        for i in range(len(shap_values)):
            # The downward pass.
            store(sums, 0, splat(1.0))
            for s in range(n_splits):
                node = splits[s].node
                left = splits[s].left
                column = splits[s].column
                b = get_bin(bins, i, column, n_narrow)
                word = bitsets[bitset_starts[root + node] + (b >> 6)]
                goes_left = np.int64(word >> np.uint64(b & 63)) & 1
                # Branch-free: if the sample has stayed on the path so far, the child that it takes
                # gets `_STAYS` (2) and the other `_DEPARTS` (1). If not, both get `_DEPARTED`.
                has_stayed = cases[splits[s].above] >> 1
                left_case = has_stayed * (1 + goes_left)
                right_case = has_stayed * (2 - goes_left)
                right = left + 1
                cases[left] = left_case
                cases[right] = right_case
                product = load(sums, node * LANES)
                left_factor = load(factors, _locate_factor(left, left_case, _PRODUCT))
                right_factor = load(factors, _locate_factor(right, right_case, _PRODUCT))
                store(sums, left * LANES, product * left_factor)
                store(sums, right * LANES, product * right_factor)

            # The upward pass.
            for s in range(n_splits - 1, -1, -1):
                node = splits[s].node
                left = splits[s].left
                column = splits[s].column
                right = left + 1
                left_sum = load(sums, left * LANES)
                right_sum = load(sums, right * LANES)
                store(sums, node * LANES, left_sum + right_sum)
                left_factor = load(factors, _locate_factor(left, cases[left], _CONTRIBUTION))
                right_factor = load(factors, _locate_factor(right, cases[right], _CONTRIBUTION))
                contribution = left_sum * left_factor + right_sum * right_factor
                store(by_point, column * LANES, load(by_point, column * LANES) + contribution)

            # Sum over the quadrature points.
            for column in used:
                shap_values[i, column, output] += total(load(by_point, column * LANES))
                store(by_point, column * LANES, splat(0.0))


@inlined
def _locate_factor(node: int, case: int, multiplier: int) -> int:
    """Return the flat index of ``factors[node, case, multiplier, 0]``; see `_fill_factors`."""
    return ((3 * node + case) * 2 + multiplier) * LANES
