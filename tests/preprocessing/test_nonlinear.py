"""Polynomials, splines and quantiles of dask data are those of scikit-learn."""

from __future__ import annotations

import pickle

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from scipy.sparse import issparse
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from sklearn.utils.estimator_checks import parametrize_with_checks
from support.tables import count_reads, make_visits

import dask_dml as dml
from dask_dml import preprocessing
from dask_dml.compose import make_column_transformer
from dask_dml.linear_model import LinearRegression
from dask_dml.preprocessing import (
    BlockTransformer,
    MinMaxScaler,
    OneHotEncoder,
    PolynomialFeatures,
    QuantileTransformer,
    SplineTransformer,
    StandardScaler,
)

NUMBERS = make_visits()[["amount", "items", "shop"]]


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("PolynomialFeatures", {"degree": (2, 3), "interaction_only": True}),
        ("SplineTransformer", {"extrapolation": "linear", "include_bias": False}),
        ("SplineTransformer", {"knots": "quantile", "degree": 2, "sparse_output": True}),
        ("QuantileTransformer", {}),
        ("QuantileTransformer", {"output_distribution": "normal", "n_quantiles": 50}),
    ],
)
def test_frames_and_arrays_are_transformed_as_by_scikit_learn(name, arguments, tmp_path):
    theirs = getattr(sklearn.preprocessing, name)(**arguments)
    expected = theirs.fit_transform(NUMBERS)
    expected = expected.toarray() if hasattr(expected, "toarray") else expected
    mine = getattr(preprocessing, name)(**arguments)
    frame, reads = count_reads(NUMBERS)
    found = mine.fit_transform(frame)
    assert len(reads) == (0 if name == "PolynomialFeatures" else 4)
    found = found.compute()
    found = found.toarray() if hasattr(found, "toarray") else found
    np.testing.assert_allclose(found, expected, atol=1e-9)
    assert mine.get_feature_names_out().tolist() == theirs.get_feature_names_out().tolist()
    dml.save(mine, tmp_path / "model.zarr")
    again = dml.load_model(tmp_path / "model.zarr").transform(NUMBERS)
    again = again.toarray() if hasattr(again, "toarray") else again
    np.testing.assert_allclose(again, expected, atol=1e-9)


def test_sparse_splines_reach_models_as_they_are():
    lazy = dd.from_pandas(NUMBERS, npartitions=3)
    y = make_visits()["amount"]
    model = make_pipeline(SplineTransformer(9, sparse_output=True), LinearRegression())
    dense = make_pipeline(SplineTransformer(9), LinearRegression()).fit(lazy, y)
    assert model.fit(lazy, y).score(NUMBERS, y) == pytest.approx(dense.score(NUMBERS, y))
    assert issparse(model[0].transform(lazy).blocks[0].compute())


def test_a_function_is_applied_block_by_block():
    made = BlockTransformer(np.clip, validate=True, a_min=0.0, a_max=None)
    made = clone(made).set_params(a_min=7.0)
    assert made.transform(NUMBERS).min().min() == 7.0
    frame = made.transform(dd.from_pandas(NUMBERS, npartitions=3))
    pd.testing.assert_frame_equal(frame.compute(), made.transform(NUMBERS))
    array = make_pipeline(made).fit_transform(da.from_array(NUMBERS.to_numpy(), chunks=(999, 2)))
    np.testing.assert_array_equal(array.compute(), made.transform(NUMBERS))
    with pytest.raises(ValueError, match="NaN"):
        made.transform(da.full((4, 2), np.nan)).compute()


def test_the_next_step_is_fitted_on_the_transformed_data():
    frame, reads = count_reads(NUMBERS)
    found = make_pipeline(PolynomialFeatures(), MinMaxScaler()).fit_transform(frame)
    assert len(reads) == 4
    theirs = make_pipeline(
        sklearn.preprocessing.PolynomialFeatures(), sklearn.preprocessing.MinMaxScaler()
    )
    np.testing.assert_allclose(found.compute(), theirs.fit_transform(NUMBERS), atol=1e-9)


def test_a_branch_scales_products_with_one_more_reading():
    frame, reads = count_reads(NUMBERS)
    branch = make_pipeline(PolynomialFeatures(include_bias=False), StandardScaler())
    columns = make_column_transformer((branch, ["amount", "items"]), (OneHotEncoder(), ["shop"]))
    found = columns.fit_transform(frame)
    assert len(reads) == 4 + 4
    products = sklearn.preprocessing.PolynomialFeatures(include_bias=False)
    products = products.fit_transform(NUMBERS[["amount", "items"]])
    expected = sklearn.preprocessing.StandardScaler().fit_transform(products)
    np.testing.assert_allclose(np.asarray(found)[:, :5], expected, atol=1e-9)


def test_quantiles_of_large_data_are_right_to_half_a_percent():
    rows = pd.DataFrame({"x": np.random.default_rng(0).lognormal(size=200_000)})
    transformer = QuantileTransformer().fit(dd.from_pandas(rows, npartitions=3))
    found = transformer.transform(rows)["x"]
    np.testing.assert_allclose(found, rows["x"].rank(pct=True), atol=0.005)
    assert transformer.quantiles_[[0, -1], 0].tolist() == [rows["x"].min(), rows["x"].max()]


def test_odd_input_is_refused():
    lazy = da.from_array(np.array([[1.0], [np.inf], [2.0]]), chunks=(2, 1))
    with pytest.raises(ValueError, match="infinity"):
        QuantileTransformer().fit(lazy)
    with pytest.raises(ValueError, match="contains NaN"):
        SplineTransformer().fit(da.from_array(np.array([[1.0], [np.nan], [2.0]])))
    constant = da.ones((6, 2), chunks=(3, 2))
    assert SplineTransformer().fit_transform(constant).compute().shape == (6, 14)


def test_splines_work_at_any_offset_in_a_message_of_dask():
    X = np.linspace(0.0, 1.0, 20)[:, None]
    fitted = SplineTransformer().fit(X)
    buffers = []
    pickled = pickle.dumps(fitted, protocol=5, buffer_callback=buffers.append)
    unaligned = [memoryview(b"x" + bytes(buffer))[1:] for buffer in buffers]
    received = pickle.loads(pickled, buffers=unaligned)  # noqa: S301
    np.testing.assert_array_equal(received.transform(X), fitted.transform(X))


@pytest.mark.slow(quick_cases=39)
@pytest.mark.filterwarnings("ignore:Can't check dok")
@parametrize_with_checks([PolynomialFeatures(), SplineTransformer()])
def test_a_transformer_passes_scikit_learns_checks(estimator, check):
    check(estimator)


@pytest.mark.slow
@parametrize_with_checks([QuantileTransformer(n_quantiles=10)])
def test_the_remaining_transformers_pass_scikit_learns_checks(estimator, check):
    check(estimator)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:n_quantiles")
@pytest.mark.parametrize("name", ["TargetEncoder", "QuantileTransformer", "SplineTransformer"])
def test_empty_partitions_and_constant_columns_are_fine(name):
    rows = pd.DataFrame({"x": [0.0, 1.0, 2.0, 2.0, 2.0, 2.0], "y": [0, 1] * 3})
    frame = dd.from_pandas(rows, npartitions=3)
    few = frame[frame["x"] > 0]
    constant = frame[frame["x"] > 1]
    for given in few, constant[constant["y"] > 0]:
        found = getattr(preprocessing, name)().fit_transform(given[["x"]], given["y"]).compute()
        assert len(found) == len(given)
        assert np.isfinite(found.to_numpy()).all()


def test_sparse_splines_can_be_scaled():
    X = np.random.default_rng(0).normal(size=(40, 2))
    splines = preprocessing.SplineTransformer(sparse_output=True)
    scaler = preprocessing.StandardScaler(with_mean=False)
    found = scaler.fit_transform(splines.fit_transform(da.from_array(X, chunks=(10, 2))))
    expected = scaler.fit_transform(splines.fit_transform(X)).toarray()
    np.testing.assert_allclose(found.compute(), expected)
