"""Random data with scikit-learn's parameters has the same rows for any chunks."""

from __future__ import annotations

import pickle
from datetime import date

import dask
import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression

from dask_dml.datasets import (
    make_blobs,
    make_classification,
    make_classification_df,
    make_counts,
    make_regression,
)

FUNCTIONS = [make_blobs, make_classification, make_counts, make_regression]


@pytest.mark.parametrize("make", FUNCTIONS)
def test_rows_do_not_depend_on_chunks(make):
    given = {"n_samples": 7_001, "n_features": 30, "random_state": 3}
    whole = dask.compute(*make(**given, chunks=-1))
    parts = dask.compute(*make(**given, chunks=(1_500, 30)))
    other = dask.compute(*make(**given | {"random_state": 4}))
    for a, b, c in zip(whole, parts, other, strict=True):
        np.testing.assert_array_equal(a, b)
        assert not np.array_equal(a, c)
    assert whole[0].shape == (7_001, 30)


@pytest.mark.parametrize("make", FUNCTIONS)
def test_the_graph_holds_no_data(make):
    X, y = make(n_samples=10**9, n_features=1_000, chunks=10**6)
    assert X.numblocks == (1_000, 1)
    assert y.numblocks == (1_000,)
    assert sum(len(layer) for layer in X.dask.layers.values()) == 2_000
    assert len(pickle.dumps(X)) < 200_000


def test_blobs_lie_around_their_centers():
    X, y, centers = make_blobs(
        3_000, 4, centers=5, cluster_std=0.5, random_state=1, return_centers=True
    )
    X, y = dask.compute(X, y)
    assert np.bincount(y).tolist() == [600] * 5
    np.testing.assert_allclose([X[y == k].mean(0) for k in range(5)], centers, atol=0.1)
    assert (X - centers[y]).std() == pytest.approx(0.5, rel=0.05)


def test_blobs_have_the_sizes_that_are_asked_for():
    _, y = make_blobs([5, 20, 1], chunks=7, random_state=0)
    assert np.bincount(y.compute()).tolist() == [5, 20, 1]
    _, y = make_blobs([5, 20, 1], shuffle=False)
    assert (np.diff(y.compute()) >= 0).all()


def test_classes_have_their_proportions_and_can_be_told_apart():
    X, y = make_classification(
        9_000, 12, n_informative=4, n_redundant=3, n_repeated=2, n_classes=3,
        n_clusters_per_class=1, weights=[0.5, 0.3], flip_y=0.0, class_sep=3.0, random_state=0,
    )  # fmt: skip
    X, y = dask.compute(X, y)
    assert np.bincount(y).tolist() == [4_500, 2_700, 1_800]
    assert np.linalg.matrix_rank(X) == 12 - 3 - 2
    assert LogisticRegression().fit(X, y).score(X, y) > 0.9


def test_a_linear_model_can_learn_the_default_classes_with_any_seed():
    for seed in range(30):
        X, y = dask.compute(*make_classification(500, 4, random_state=seed))
        assert LogisticRegression().fit(X, y).score(X, y) > 0.75, seed


def test_columns_keep_their_order_without_shuffling():
    X, _ = make_classification(
        500, 6, n_informative=2, n_redundant=0, n_repeated=1, shuffle=False, random_state=0
    )
    X = X.compute()
    assert any((X[:, 2] == X[:, j]).all() for j in (0, 1))


def test_targets_are_linear():
    X, y, coef = make_regression(
        4_000, 8, n_informative=3, n_targets=2, bias=5.0, noise=0.1, coef=True, random_state=0
    )
    assert coef.shape == (8, 2)
    assert (coef.any(axis=1)).sum() == 3
    left = (y - X @ coef).compute()
    assert left.mean() == pytest.approx(5.0, abs=0.01)
    assert left.std() == pytest.approx(0.1, rel=0.05)


def test_counts_follow_the_informative_columns():
    X, y = dask.compute(*make_counts(5_000, 4, n_informative=1, scale=1.0, random_state=0))
    linked = [abs(np.corrcoef(column, y)[0, 1]) > 0.1 for column in X.T]
    assert sum(linked) == 1


@pytest.mark.parametrize(
    ("make", "options", "message"),
    [
        (make_regression, {"chunks": (100, 40)}, "partitioned along the first axis"),
        (make_classification, {"n_classes": 9}, "n_classes"),
        (make_classification, {"n_informative": 20}, "n_features"),
        (make_blobs, {"n_samples": [1, 2], "centers": [[0.0, 1.0]]}, "n_samples"),
        (make_counts, {"n_informative": 101}, "larger sample"),
    ],
)
def test_wrong_arguments_are_refused_at_once(make, options, message):
    with pytest.raises(ValueError, match=message):
        make(**options)


def test_a_frame_has_two_classes_and_dates():
    days = date(2014, 1, 1), date(2015, 1, 1)
    X, y = make_classification_df(2_000, 0.3, 1.0, 0, 500, days, n_features=5)
    assert [*X.columns] == [*(f"var{j}" for j in range(5)), "date"]
    assert y.compute().mean() == 0.3
    found = X["date"].compute()
    assert found.min() == pd.Timestamp(days[0])
    assert found.max() == pd.Timestamp(days[1]) - pd.Timedelta("1D")
