"""Feature importances and SHAP values of fitted trees."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array
from dask_dml.ensemble._predictor import Ensemble


class FeaturePaths(NamedTuple):
    """Per-node arrays that describe the path from the root to each node."""

    # The nearest ancestor that was created by a split on the same feature as this node, or the root
    # if there is none.
    above: NDArray[np.int64]
    # Consider the splits on the path that use the same feature as the node's parent. At each, some
    # fraction of the training samples follows the path. This is the product of those fractions.
    fractions: Array
    counts: NDArray[np.int64]  # number of distinct features on the path


def compute_feature_importances(ensemble: Ensemble) -> Array:
    """Return each feature's fraction of the total gain of all splits, shape (p,)."""
    trees = ensemble.trees
    binner = ensemble.binner
    feature_of_node = binner.columns[trees.columns]
    gains = np.bincount(feature_of_node, weights=trees.gains, minlength=binner.n_features)
    total = gains.sum()
    return gains / (total if total > 0.0 else 1.0)


def compute_expected_value(ensemble: Ensemble) -> Array:
    """Return the mean raw prediction over the samples the trees were grown on, shape (K,)."""
    trees = ensemble.trees
    roots, outputs = trees.roots.T
    values = trees.kernel_arrays.values
    # On a very small dataset, a tree's bootstrap sample may be empty.
    n_samples = np.maximum(trees.weights, 1.0)
    n_in_tree = n_samples[roots][trees.tree_of_node]
    leaf_fractions = np.where(trees.is_split, 0.0, n_samples / n_in_tree)
    tree_means = np.add.reduceat(leaf_fractions[:, None] * values, roots)
    expected = ensemble.baseline.copy()
    # Tree t adds to consecutive outputs, starting at `outputs[t]`.
    np.add.at(expected, outputs[:, None] + np.arange(values.shape[1]), tree_means)
    return expected


def compute_shap_values(ensemble: Ensemble, X: BlockMatrix, outputs: range) -> Array:
    """Return each feature's contribution to K consecutive raw predictions, shape (n, p, K).

    These are the TreeSHAP values of Lundberg et al., computed here by Gauss-Legendre quadrature.

    References
    ----------
    Lundberg et al. 2020, "From local explanations to global understanding with explainable AI for
    trees".
    """
    trees = ensemble.trees
    binner = ensemble.binner
    n_nodes = len(ensemble.trees.columns)
    paths = FeaturePaths(
        above=np.empty(n_nodes, np.int64),
        fractions=np.empty(n_nodes),
        counts=np.empty(n_nodes, np.int64),
    )
    kernels.trace_feature_paths(trees.kernel_arrays, trees.weights, paths)
    # Quadrature with n points is exact for polynomials up to degree 2 n - 1. Our integrand's degree
    # is less than the number of distinct features on a path from the root to a leaf.
    max_features = int(paths.counts.max(initial=0))
    n_needed = max(max_features / 2, 1)
    n_points = math.ceil(n_needed / kernels.LANES) * kernels.LANES  # whole SIMD vectors
    points = _make_quadrature(n_points)

    shap_values = np.zeros((X.shape[0], len(binner.columns), len(outputs)))
    bins = binner.layout.densify(binner(X))
    arrays = trees.kernel_arrays
    # The kernel takes one output and eight points at a time.
    for k, values in enumerate(arrays.values.T):
        positions = arrays.outputs + (k - outputs.start)
        is_wanted = (positions >= 0) & (positions < len(outputs))
        if not is_wanted.any():
            continue
        one_output = arrays._replace(
            roots=arrays.roots[is_wanted],
            ends=arrays.ends[is_wanted],
            outputs=positions[is_wanted],
            values=values[:, None].copy(),
        )
        for span in batch_slices(n_points, kernels.LANES):
            batch = np.ascontiguousarray(points[:, span])
            kernels.add_shap_values(
                bins,
                layout=binner.layout,
                trees=one_output,
                paths=paths,
                points=batch,
                shap_values=shap_values,
            )

    # The binner reorders the features, and drops those that cannot be split.
    by_column = np.zeros((X.shape[0], binner.n_features, len(outputs)))
    by_column[:, binner.columns] = shap_values
    return by_column


def _make_quadrature(n_points: int) -> Array:
    """Return the abscissas and weights of Gauss-Legendre quadrature on [0, 1], shape (2, n)."""
    abscissas, point_weights = np.polynomial.legendre.leggauss(n_points)
    return np.stack([0.5 + 0.5 * abscissas, 0.5 * point_weights])  # moved from [-1, 1] to [0, 1]
