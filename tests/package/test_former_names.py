"""What people bring along from dask-ml is accepted, or an error says what to use now."""

from __future__ import annotations

import inspect

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.base import clone

from dask_dml import privacy
from dask_dml.cluster import KMeans
from dask_dml.compose import ColumnTransformer
from dask_dml.core import with_parameters
from dask_dml.datasets import make_regression
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import (
    LinearRegression,
    LogisticRegression,
    PoissonRegression,
    PoissonRegressor,
    Ridge,
)
from dask_dml.metrics import mean_squared_error
from dask_dml.model_selection import ShuffleSplit, SuccessiveHalvingSearchCV, train_test_split
from dask_dml.preprocessing import OrdinalEncoder, StandardScaler

X = np.random.default_rng(0).normal(size=(200, 3))
y = np.random.default_rng(1).poisson(np.exp(X[:, 0]))


@pytest.mark.parametrize("solver", ["admm", "gradient_descent", "lbfgs", "newton", "proximal_grad"])
def test_solvers_of_dask_ml_find_the_same_optimum(solver):
    found = LogisticRegression(solver=solver, max_iter=1_000).fit(X, y > 0)
    np.testing.assert_allclose(found.coef_, LogisticRegression().fit(X, y > 0).coef_, atol=1e-3)


def test_arguments_without_a_meaning_here_are_accepted():
    model = LogisticRegression(multi_class="ovr", solver_kwargs=None, C=2.0)
    assert clone(model).get_params()["C"] == 2.0
    assert "multi_class" not in inspect.signature(LogisticRegression).parameters
    PoissonRegression(penalty="l2", dual=False)
    KMeans(3, oversampling_factor=2, n_jobs=-1)
    clone(
        ColumnTransformer([("codes", OrdinalEncoder(columns=None), [0])], preserve_dataframe=True)
    )
    parts = train_test_split(da.from_array(X, chunks=50), blockwise=True, random_state=0)
    assert [len(part) for part in parts] == [150, 50]


def test_an_array_is_split_with_a_column_of_a_frame():
    column = dd.from_pandas(pd.Series(X[:, 0]), npartitions=3)
    arrays = da.from_array(X, chunks=50), column
    train, test, y_train, y_test = train_test_split(*arrays, convert_mixed_types=True)
    assert len(train) == 150
    np.testing.assert_array_equal(train[:, 0], y_train)
    np.testing.assert_array_equal(test[:, 0], y_test)


@pytest.mark.parametrize(
    ("function", "options", "advice"),
    [
        (LinearRegression, {"C": 0.1}, r"LinearRegression\(C=0.1\).*Ridge\(alpha="),
        (LinearRegression, {"penalty": "l1"}, "Lasso"),
        (
            OrdinalEncoder,
            {"columns": np.array(["a", "b"])},
            r"OrdinalEncoder\(columns=.*ColumnTransformer",
        ),
        (LogisticRegression, {"solver_kwargs": {"rho": 2}}, "max_iter and tol"),
        (ShuffleSplit, {"blockwise": True}, r"ShuffleSplit\(blockwise=True.*train_test_split"),
        (SuccessiveHalvingSearchCV, {"parameters": {}}, "param_distributions"),
        (PoissonRegression, {"penalty": None}, "the penalty is 'l2'"),
        (make_regression, {"effective_rank": 2}, "sklearn.datasets"),
        (mean_squared_error, {"y_true": y, "y_pred": y, "squared": False}, "root_mean_squared"),
    ],
)
def test_an_argument_with_another_meaning_is_refused_with_advice(function, options, advice):
    with pytest.raises(IncompatibleError, match=advice):
        function(**options)


def test_unknown_arguments_stay_errors():
    with pytest.raises(TypeError, match="color"):
        LinearRegression(color=1)


@pytest.mark.parametrize(
    ("function", "keyword"),
    [
        (StandardScaler, "dual"),
        (OrdinalEncoder, "random_state"),
        (Ridge, "multi_class"),
        (KMeans, "cache_cv"),
        (LogisticRegression, "oversampling_factor"),
        (privacy.LinearRegression, "dual"),
        (train_test_split, "n_jobs"),
    ],
)
def test_an_argument_of_another_class_of_dask_ml_is_unknown(function, keyword):
    with pytest.raises(TypeError, match=keyword):
        function(**{keyword: 1})


def test_a_custom_model_takes_only_its_own_parameters():
    @with_parameters
    class Model:
        alpha: float = 1.0

    with pytest.raises(TypeError, match="random_state"):
        Model(random_state=0)


def test_names_that_are_left_out_say_what_to_use():
    with pytest.raises(ImportError, match="HashingVectorizer"):
        from dask_dml.feature_extraction.text import FeatureHasher  # noqa: F401
    with pytest.raises(ImportError, match="use KMeans"):
        from dask_dml.cluster import SpectralClustering  # noqa: F401
    with pytest.raises(ImportError, match="use RandomForestClassifier"):
        from dask_dml.ensemble import BlockwiseVotingClassifier  # noqa: F401
    with pytest.raises(ImportError, match="use HyperbandSearchCV"):
        from dask_dml.model_selection import IncrementalSearchCV  # noqa: F401


def test_poisson_regression_has_the_penalty_of_dask_ml():
    found = PoissonRegression(C=0.05).fit(X, y)
    np.testing.assert_array_equal(found.coef_, PoissonRegressor(alpha=0.1).fit(X, y).coef_)
