"""Estimators and scorers of other libraries get pandas, NumPy or SciPy objects from lazy data."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import sklearn
import sklearn.linear_model
import sklearn.model_selection
from sklearn.base import BaseEstimator, RegressorMixin
from sklearn.compose import make_column_transformer
from sklearn.metrics import make_scorer
from sklearn.pipeline import Pipeline, make_pipeline
from sklearn.preprocessing import OneHotEncoder

import dask_dml as dml
from dask_dml import compose, model_selection
from dask_dml._data.inputs.interop import takes_lazy_data, to_memory
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import GridSearchCV, GroupKFold, cross_val_predict, cross_validate
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import StandardScaler
from dask_dml.wrappers import ParallelPostFit

RNG = np.random.default_rng(0)
TABLE = pd.DataFrame(
    {
        "a": RNG.normal(size=60),
        "b": RNG.normal(size=60),
        "town": pd.Categorical(RNG.choice([*"xyz"], 60)),
        "w": RNG.lognormal(size=60),
    },
    RNG.permutation(60),
).assign(y=lambda table: table["a"] + RNG.normal(size=60))
FRAME = dd.from_pandas(TABLE, npartitions=3, sort=False)


class Strict(RegressorMixin, BaseEstimator):
    """Fails unless it gets rows of the table as pandas selects them."""

    def fit(self, X, y, sample_weight):
        pd.testing.assert_frame_equal(X, TABLE.loc[y.index, ["a", "town"]])
        pd.testing.assert_series_equal(sample_weight, TABLE.loc[y.index, "w"])
        self.first_ = y.iloc[0]
        return self

    def predict(self, X):
        return X["a"].to_numpy() + self.first_


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (make_pipeline(StandardScaler(), "passthrough", Ridge()), True),
        (make_pipeline(StandardScaler(), sklearn.linear_model.Ridge()), False),
        (make_pipeline(StandardScaler(), ParallelPostFit(sklearn.linear_model.Ridge())), True),
        (compose.make_column_transformer((OneHotEncoder(), ["town"])), False),
        ([{"last": [Ridge(), Strict()]}], False),
        ({"alpha": np.ones(3), "solver": ["auto", None]}, True),
    ],
)
def test_an_estimator_takes_lazy_data_only_if_all_its_parts_do(value, expected):
    assert takes_lazy_data(value) is expected


def test_blocks_and_partitions_are_joined_in_their_own_types():
    counts = scipy.sparse.csr_matrix(np.eye(6))
    images = np.arange(48).reshape(6, 2, 4)
    towns = dd.from_pandas(pd.Series([*"aabbcc"]), npartitions=3).astype("category")
    lazy = da.from_array(counts, ((2, 0, 4), 3), asarray=False), da.from_array(images, 2), towns
    matrix, array, series, other = to_memory(*lazy, "text")
    assert type(matrix) is scipy.sparse.csr_matrix
    np.testing.assert_array_equal(matrix.toarray(), np.eye(6))
    np.testing.assert_array_equal(array, images)
    assert ([*series.cat.categories], other) == ([*"abc"], "text")


def test_an_estimator_gets_names_categories_index_metadata_and_the_order_of_the_split():
    cv = sklearn.model_selection.ShuffleSplit(2, random_state=0)
    actual, expected = (
        module.GridSearchCV(Strict(), {}, cv=cv, error_score="raise").fit(
            rows[["a", "town"]], rows["y"], sample_weight=rows["w"]
        )
        for module, rows in ((model_selection, FRAME), (sklearn.model_selection, TABLE))
    )
    assert actual.best_score_ == expected.best_score_
    X = FRAME[["a", "town"]]
    np.testing.assert_array_equal(actual.predict(X).compute(), expected.predict(TABLE))
    assert actual.score(X, FRAME["y"]) == expected.score(TABLE, TABLE["y"])


def test_a_candidate_of_another_library_gets_data_in_memory():
    columns = make_column_transformer((OneHotEncoder(), ["town"]), (StandardScaler(), ["a"]))
    model = Pipeline([("columns", StandardScaler()), ("ridge", Ridge())])
    actual, expected = (
        module.GridSearchCV(model, {"columns": [columns]}, cv=2).fit(rows[["a", "town"]], rows["y"])
        for module, rows in ((model_selection, FRAME), (sklearn.model_selection, TABLE))
    )
    assert actual.best_score_ == pytest.approx(expected.best_score_)


@pytest.mark.slow
def test_custom_scorers_of_our_estimators_get_data_and_routed_metadata_in_memory():
    def metric(y_true, y_pred, cost):
        assert (type(y_true), type(y_pred), type(cost)) == (pd.Series, np.ndarray, pd.Series)
        return (cost * (y_true - y_pred)).loc[y_true.index[:5]].sum()

    def function(model, X, y):
        return model.score(X.iloc[:9], y.iloc[:9])

    with sklearn.config_context(enable_metadata_routing=True):
        scoring = {"metric": make_scorer(metric).set_score_request(cost=True), "function": function}
        actual, expected = (
            validate(
                Ridge(),
                rows[["a", "b"]],
                rows["y"],
                scoring=scoring,
                cv=2,
                params={"cost": rows["w"]},
            )
            for validate, rows in (
                (cross_validate, FRAME),
                (sklearn.model_selection.cross_validate, TABLE),
            )
        )
    for name in scoring:
        np.testing.assert_allclose(actual[f"test_{name}"], expected[f"test_{name}"])


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("kind", [Ridge, sklearn.linear_model.Ridge])
def test_a_dataset_supplies_its_names_target_and_weights(tmp_path, kind):
    X = TABLE[["a", "b"]]
    y = TABLE["y"]
    weights = TABLE["w"]
    dataset = dml.write_dataset(tmp_path / "rows.zarr", X, y, sample_weight=weights)
    options = {"param_grid": {"alpha": [0.1, 9.0]}, "cv": 2, "scoring": "neg_mean_absolute_error"}
    actual = GridSearchCV(kind(), **options).fit(dataset)
    expected = sklearn.model_selection.GridSearchCV(sklearn.linear_model.Ridge(), **options)
    expected.fit(X, y, sample_weight=weights)
    assert actual.best_score_ == pytest.approx(expected.best_score_, rel=1e-5)
    assert [*actual.feature_names_in_] == ["a", "b"]
    np.testing.assert_allclose(actual.predict(dataset).compute(), expected.predict(X), atol=1e-5)


def test_the_rows_of_parties_are_not_loaded_for_another_library(tmp_path):
    stores = [tmp_path / name for name in ("north.zarr", "south.zarr")]
    for store in stores:
        dml.write_dataset(store, TABLE[["a"]], TABLE["y"])
    owned = dml.open_dataset(stores, join="rows", owners=["north", "south"])
    with pytest.raises(IncompatibleError, match="stay with their parties"):
        cross_validate(sklearn.linear_model.Ridge(), owned)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*training fold:RuntimeWarning")
def test_probabilities_have_a_column_for_a_class_that_a_fold_lacks():
    region = np.repeat([0, 1, 2], 20)
    y = np.array([*"cabd"])[np.where(np.arange(60) % 2, region, 3)]
    options = {"cv": GroupKFold(3), "method": "predict_proba"}
    X = TABLE[["a", "b"]].to_numpy()
    expected = sklearn.model_selection.cross_val_predict(
        GaussianNB(), X, y, groups=region, **options
    )
    for rows, groups in ((X, region), (FRAME[["a", "b"]], da.from_array(region, 25))):
        actual = cross_val_predict(GaussianNB(), rows, y, groups=groups, **options)
        np.testing.assert_allclose(actual, expected, atol=1e-9)
