"""Explanations of finished trees: importances and Shapley values of the columns."""

from __future__ import annotations

from typing import Any

import numpy as np

from dask_dml._utils.typing import Array
from dask_dml.ensemble._predictor import Ensemble


def measure_importances(ensemble: Ensemble) -> Array:
    """Return the share of each column in the gains of all splits, shape (p,)."""
    trees, columns = ensemble.trees, ensemble.binner.columns
    gains = np.bincount(columns[trees.columns], trees.gains, len(columns))
    total = gains.sum()
    return gains / (total if total > 0.0 else 1.0)


def find_expected_scores(ensemble: Ensemble) -> Array:
    """Return the mean scores of the rows that the trees were grown on, shape (K,)."""
    trees = ensemble.trees
    roots, outputs = trees.roots.T
    is_leaf = trees.children == np.arange(len(trees.children))
    sums = np.add.reduceat(np.where(is_leaf, trees.weights * trees.values, 0.0), roots)
    means = sums / np.maximum(trees.weights[roots], 1.0)  # a small table may have no row drawn
    return ensemble.baseline + np.bincount(outputs, means, len(ensemble.baseline))


def find_shapley_values(ensemble: Ensemble, X: Any) -> Array:
    """Return by how much each column moves the scores of rows, shape (n, p, K).

    References
    ----------
    Lundberg et al. 2020, "From local explanations to global understanding with explainable AI for
    trees", whose values these are. They are computed by quadrature.
    """
    from dask_dml._matrix.kernels.simd import LANES
    from dask_dml.ensemble._kernels.shapley import add_shapley_values, follow_columns

    trees, binner, n_nodes = ensemble.trees, ensemble.binner, len(ensemble.trees.columns)
    above, shares = np.empty(n_nodes, np.int64), np.empty(n_nodes)
    counts = np.empty(n_nodes, np.int64)
    follow_columns(trees.roots, trees.columns, trees.children, trees.weights, above, shares, counts)
    # n points are exact for polynomials of degree 2 n - 1, and the degree is below the count.
    n_points = max(-(-int(counts.max(initial=0)) // (2 * LANES)), 1) * LANES
    places, weights = np.polynomial.legendre.leggauss(n_points)
    points = np.stack([0.5 + 0.5 * places, 0.5 * weights])
    found = np.zeros((X.shape[0], len(binner.columns), len(ensemble.baseline)))
    bins = binner(X)
    nodes = trees.roots, trees.columns, trees.rules, trees.children, trees.words, trees.values
    for first in range(0, n_points, LANES):
        own = np.ascontiguousarray(points[:, first : first + LANES])
        add_shapley_values(bins, binner.n_narrow, *nodes, above, shares, own, found)
    return found[:, np.argsort(binner.columns)]
