"""Importances and Shapley values of columns, and the functions of scikit-learn."""

from __future__ import annotations

from itertools import combinations
from math import comb

import dask.array as da
import numpy as np
import pandas as pd
import pytest
from sklearn.inspection import PartialDependenceDisplay, partial_dependence, permutation_importance

from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor


def draw_rows(n_rows=8_000, n_columns=5):
    """Draw numbers, some of them missing, and 300 categories in the first column."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(n_rows, n_columns))
    X[:, 0] = rng.integers(300, size=n_rows)
    X[rng.random(n_rows) < 0.2, 2] = np.nan
    return X, 2 * (X[:, 0] % 3 == 0) + X[:, 1] * np.where(np.isnan(X[:, 2]), 1.0, X[:, 2]) + X[:, 3]


@pytest.fixture(scope="module")
def fitted():
    X, y = draw_rows()
    return HistGradientBoostingRegressor(max_iter=8, categorical_features=[0]).fit(X, y), X, y


def expect_score(trees, known, bins, node):
    """Mean prediction below a node, given some columns of a row, by the rows in each node."""
    left = trees.children[node]
    column = trees.columns[node]
    if left == node:
        return trees.values[node]
    if column in known:
        word = trees.words[trees.rules[node] + bins[column] // 64]
        goes_left = int(word >> np.uint64(bins[column] % 64)) % 2
        return expect_score(trees, known, bins, left + 1 - goes_left)
    return sum(
        trees.weights[child] / trees.weights[node] * expect_score(trees, known, bins, child)
        for child in (left, left + 1)
    )


def test_shap_values_follow_their_definition(fitted):
    model, X, _ = fitted
    trees = model._ensemble.trees
    binner = model._ensemble.binner
    n_columns = X.shape[1]
    # An error in the order of the columns, or with many categories, would show.
    assert binner.columns.tolist() == [1, 2, 3, 4, 0]
    assert 4 in trees.columns
    for row, values in zip(binner(X[:3]).astype(int), model.shap_values(X[:3]), strict=True):
        bins = [*row[:4], row[4] + 256 * row[5]]
        scores = {
            frozenset(known): sum(
                expect_score(trees, known, bins, root) for root in trees.roots[:, 0]
            )
            for size in range(n_columns + 1)
            for known in combinations(range(n_columns), size)
        }
        for place, column in enumerate(binner.columns):
            expected = sum(
                (scores[known | {place}] - score) / (n_columns * comb(n_columns - 1, len(known)))
                for known, score in scores.items()
                if place not in known
            )
            assert values[column] == pytest.approx(expected, abs=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("n_classes", [2, 3])
def test_shap_values_and_the_expected_value_add_up_to_the_score(n_classes):
    # Paths through many columns need more points than a CPU computes at once.
    X = np.random.default_rng(0).normal(size=(2_000, 30))
    y = np.digitize(X.sum(axis=1), [0, 4][: n_classes - 1])
    model = HistGradientBoostingClassifier(max_iter=2, min_samples_leaf=1, max_leaf_nodes=300)
    model.fit(X, y)
    values = model.shap_values(X)
    scores = model.decision_function(X)
    assert values.shape == ((2_000, 30) if n_classes == 2 else (2_000, 30, 3))
    np.testing.assert_allclose(values.sum(axis=1) + model.expected_value_, scores, atol=1e-12)
    lazy = model.shap_values(da.from_array(X, chunks=(700, 10)))
    assert isinstance(lazy, da.Array)
    assert lazy.shape == values.shape
    np.testing.assert_array_equal(lazy.compute(), values)


def test_importances_name_the_columns_that_matter(fitted):
    model, _, _ = fitted
    found = model.feature_importances_
    assert found.sum() == pytest.approx(1.0)
    assert found[4] < 0.02 < found[:4].min()


@pytest.mark.slow
@pytest.mark.parametrize("form", [np.asarray, pd.DataFrame])
def test_scikit_learn_explains_the_model(fitted, form):
    model, X, y = fitted
    X = form(X)
    if form is pd.DataFrame:
        X.columns = [*"abcde"]
        model = HistGradientBoostingRegressor(max_iter=8, categorical_features=["a"]).fit(X, y)
    found = permutation_importance(model, X, y, n_repeats=2, random_state=0).importances_mean
    assert found[4] < 0.02 < found[:4].min()
    curve = partial_dependence(model, X, [3], grid_resolution=5)
    assert np.all(np.diff(curve["average"][0]) > 0.0)
    drawn = PartialDependenceDisplay.from_estimator(model, X[:200], [1, (1, 3)], grid_resolution=5)
    assert drawn.axes_.size == 2
