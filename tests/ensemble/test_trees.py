"""Predictions of trees, beside a plain walk from node to node."""

from __future__ import annotations

import numpy as np
import pytest

from dask_dml.ensemble import HistGradientBoostingRegressor

N_LEVELS = 600  # bins of such a column take two bytes


def draw_rows(n_rows, seed):
    """Return a number, one with missing values, and columns of 12 and of many categories."""
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n_rows, 4))
    X[rng.random(n_rows) < 0.2, 1] = np.nan
    X[:, 2], X[:, 3] = rng.integers(12, size=n_rows), rng.integers(N_LEVELS, size=n_rows)
    effects = np.sin(np.arange(N_LEVELS) ** 2)
    y = (X[:, 0] + 2) * (1 + effects[X[:, 2].astype(int)]) + np.nan_to_num(X[:, 1], nan=2.0)
    return X, y + 2 * effects[X[:, 3].astype(int)]


@pytest.fixture(scope="module", params=[31, 400])
def ensemble(request):
    """Trees of two sizes; the larger one has more leaves than a byte can tell apart."""
    model = HistGradientBoostingRegressor(
        max_iter=3, max_leaf_nodes=request.param, min_samples_leaf=5, categorical_features=[2, 3]
    )
    return model.fit(*draw_rows(12_000, 0))._ensemble


def map_to_bins(binner, row):
    """Return the bins of a row, one column after the other."""
    for c, column in enumerate(binner.columns):
        edges = binner.edges[binner.starts[c] : binner.starts[c + 1]]
        edges = edges[~np.isnan(edges)]
        if binner.is_category[c]:
            yield int(np.flatnonzero(edges == row[column])[0]) + 1 if row[column] in edges else 0
        else:
            yield 0 if np.isnan(row[column]) else 1 + int(np.sum(edges < row[column]))


def walk(ensemble, row):
    """Send a row down each tree."""
    trees = ensemble.trees
    (score,) = ensemble.baseline
    bins = list(map_to_bins(ensemble.binner, row))
    for node, _ in trees.roots:
        while trees.children[node] != node:
            b = bins[trees.columns[node]]
            goes_left = int(trees.words[trees.rules[node] + b // 64]) >> (b % 64) & 1
            node = trees.children[node] + 1 - goes_left
        score += trees.values[node]
    return score


@pytest.mark.slow
def test_predictions_are_those_of_a_walk_from_node_to_node(ensemble):
    X, _ = draw_rows(1_100, 1)
    X[:3, 2:] = [[-1.0, np.nan], [3.5, 1e9], [np.inf, -np.inf]]  # unknown categories
    X[3:5, 0] = np.inf, -np.inf
    trees = ensemble.trees
    used = trees.columns[trees.children != np.arange(len(trees.children))]
    assert set(used) == {0, 1, 2, 3}
    np.testing.assert_array_equal(ensemble.raw_predict(X)[:, 0], [walk(ensemble, row) for row in X])


def test_predictions_do_not_depend_on_the_other_rows_of_a_batch(ensemble):
    X, _ = draw_rows(9_000, 2)
    parts = np.split(X, [1, 3, 40, 1_064, 3_000])
    alone = np.concatenate([ensemble.raw_predict(part) for part in parts])
    np.testing.assert_array_equal(ensemble.raw_predict(X), alone)
    single = X.astype(np.float32)
    np.testing.assert_array_equal(
        ensemble.raw_predict(single), ensemble.raw_predict(single.astype(np.float64))
    )
