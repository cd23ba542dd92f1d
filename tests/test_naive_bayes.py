"""Naive Bayes learns what scikit-learn's classes learn, in one pass over every kind of rows."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import joblib
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import sklearn.naive_bayes
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.naive_bayes import GaussianNB, MultinomialNB
from dask_dml.preprocessing import OneHotEncoder


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    y = rng.choice(["a", "b", "c"], 3_000, p=[0.6, 0.3, 0.1])
    X = rng.poisson(1 + 2 * (y == "b")[:, None] * [1, 0, 1, 0] + (y == "c")[:, None], (3_000, 4))
    return X.astype(float), y, rng.integers(0, 3, 3_000).astype(float)


def assert_alike(found, expected, X):
    """Compare all fitted arrays, and the predictions."""
    names = {name for name in vars(expected) if name.endswith("_")} - {"feature_names_in_"}
    for name in sorted(names):
        values = getattr(expected, name)
        if name == "classes_":
            np.testing.assert_array_equal(found.classes_, values)
        else:
            np.testing.assert_allclose(getattr(found, name), values, rtol=1e-7, err_msg=name)
    for method in ("predict_proba", "predict_joint_log_proba"):
        result = np.asarray(getattr(found, method)(X))
        np.testing.assert_allclose(result, getattr(expected, method)(X), rtol=1e-6, atol=1e-12)
    np.testing.assert_array_equal(found.predict(X), expected.predict(X))


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("GaussianNB", {}),
        ("GaussianNB", {"priors": [0.2, 0.3, 0.5], "var_smoothing": 0.1}),
        ("MultinomialNB", {}),
        ("MultinomialNB", {"alpha": [0.1, 1.0, 2.0, 3.0], "class_prior": [0.2, 0.3, 0.5]}),
        ("MultinomialNB", {"alpha": 0.5, "fit_prior": False}),
    ],
)
def test_the_model_is_that_of_scikit_learn(rows, name, arguments):
    X, y, _ = rows
    expected = getattr(sklearn.naive_bayes, name)(**arguments).fit(X, y)
    lazy = da.from_array(X, chunks=(700, 2)), da.from_array(y, chunks=700)
    found = getattr(dml.naive_bayes, name)(**arguments).fit(*lazy)
    assert_alike(found, expected, X)
    assert found.n_passes_ == 1
    assert found.score(*lazy) == pytest.approx(expected.score(X, y))
    labels = found.predict(lazy[0])
    assert (labels.chunks, labels.dtype) == (((700, 700, 700, 700, 200),), y.dtype)


@pytest.mark.parametrize("model", [GaussianNB(), MultinomialNB()])
def test_a_weight_counts_like_repeated_rows(rows, model):
    X, y, weight = rows
    repeated = np.repeat(np.arange(3_000), weight.astype(int))
    expected = getattr(sklearn.naive_bayes, type(model).__name__)().fit(X[repeated], y[repeated])
    assert_alike(model.fit(X, y, weight), expected, X)


@pytest.mark.slow
@pytest.mark.parametrize("model", [GaussianNB(), MultinomialNB()])
def test_all_kinds_of_rows_give_the_same_model(rows, tmp_path, model):
    X, y, _ = rows
    expected = getattr(sklearn.naive_bayes, type(model).__name__)().fit(X, y)
    frame = pd.DataFrame(X, columns=[*"abcd"]).assign(y=y, n=range(3_000))
    table = dd.from_pandas(frame, npartitions=5)
    table = table[(table["n"] < 600) | (table["n"] >= 1_200)]  # leaves a partition empty
    kept = np.r_[0:600, 1_200:3_000]
    partly = getattr(sklearn.naive_bayes, type(model).__name__)().fit(
        frame[[*"abcd"]].iloc[kept], y[kept]
    )
    assert_alike(model.fit(scipy.sparse.csr_array(X), y), expected, X)
    found = model.predict_proba(scipy.sparse.csr_array(X))
    np.testing.assert_allclose(found, expected.predict_proba(X), rtol=1e-6, atol=1e-12)
    assert_alike(model.fit(dml.write_dataset(tmp_path / "rows.zarr", X, y)), expected, X)
    assert_alike(model.fit(table[[*"abcd"]], table["y"]), partly, frame[[*"abcd"]])


@pytest.mark.slow
def test_categories_count_like_their_indicators(rows):
    X, y, _ = rows
    frame = pd.DataFrame(X[:, :2].astype(int).astype(str), columns=["left", "right"])
    for model in (GaussianNB(), MultinomialNB()):
        found = make_pipeline(OneHotEncoder(), model).fit(dd.from_pandas(frame, npartitions=3), y)
        indicators = pd.get_dummies(frame).to_numpy(float)
        expected = getattr(sklearn.naive_bayes, type(model).__name__)().fit(indicators, y)
        np.testing.assert_allclose(
            found.predict_proba(frame), expected.predict_proba(indicators), rtol=1e-5, atol=1e-12
        )


def test_the_variance_of_a_column_far_from_zero_is_exact():
    times = 1.7e9 + np.random.default_rng(0).normal(size=(2_000, 1)) / 100
    y = np.arange(2_000) % 2
    found = GaussianNB(var_smoothing=0.0).fit(da.from_array(times, chunks=(300, 1)), y)
    expected = [times[y == k].var() for k in (0, 1)]
    np.testing.assert_allclose(found.var_.ravel(), expected, rtol=1e-4)


def test_a_saved_model_predicts_the_same(rows, tmp_path):
    X, y, _ = rows
    for model in (GaussianNB(), MultinomialNB()):
        dml.save(model.fit(X, y), tmp_path / "model.zarr", overwrite=True)
        loaded = dml.load_model(tmp_path / "model.zarr")
        np.testing.assert_array_equal(loaded.predict_proba(X), model.predict_proba(X))


def test_a_fitted_model_learns_from_further_rows(rows):
    X, y, _ = rows
    for model in (GaussianNB(), MultinomialNB()):
        expected = getattr(sklearn.naive_bayes, type(model).__name__)().fit(X[:2_000], y[:2_000])
        expected.partial_fit(X[2_000:], y[2_000:])
        found = model.fit(X[:2_000], y[:2_000]).partial_fit(X[2_000:], y[2_000:])
        assert_alike(found, expected, X)


def test_bad_input_is_named(rows):
    X, y, _ = rows
    frame = pd.DataFrame(X, columns=[*"abcd"])
    with pytest.raises(DataError, match=r"Negative values .* column 'c' has -1"):
        MultinomialNB().fit(frame.assign(c=-1.0), y)
    with pytest.raises(DataError, match=r"column 1 \('b'\), first at row 0"):
        GaussianNB().fit(frame.assign(b=np.nan), y)
    with pytest.raises(ValueError, match=r"priors=...\) must be 3 probabilities"):
        GaussianNB(priors=[0.5, 0.5]).fit(X, y)
    with pytest.raises(DataError, match="sample_weight is zero in every row"):
        GaussianNB().fit(X, y, 0.0 * X[:, 0])
    with pytest.raises(DataError, match="NaN or infinity in 'd'"):
        GaussianNB().fit(frame, y).predict(frame.assign(d=np.inf))
    with pytest.raises(IncompatibleError, match=r"force_alpha=...\) must be True or False"):
        MultinomialNB(force_alpha="yes").fit(X, y)


def test_a_model_of_partial_fits_is_saved(tmp_path):
    X = np.arange(8.0)[:, None]
    y = np.arange(8) // 4
    dml.save(GaussianNB().partial_fit(X, y, classes=[0, 1]), tmp_path / "model.zarr")
    np.testing.assert_array_equal(dml.load_model(tmp_path / "model.zarr").predict(X), y)


@pytest.mark.parametrize("model", [GaussianNB, MultinomialNB])
def test_a_model_with_read_only_arrays_goes_on_learning(model, rows, tmp_path):
    X, y, _ = rows
    fitted = model().fit(X, y)
    joblib.dump(fitted, tmp_path / "model")
    mapped = joblib.load(tmp_path / "model", mmap_mode="r").partial_fit(X[:50], y[:50])
    expected = fitted.partial_fit(X[:50], y[:50]).predict_proba(X)
    np.testing.assert_array_equal(mapped.predict_proba(X), expected)


@pytest.mark.parametrize("alpha", [-1.0, np.nan, [1.0], [1.0, -1.0]], ids=str)
def test_an_invalid_alpha_is_refused(alpha):
    with pytest.raises(ValueError, match="alpha"):
        MultinomialNB(alpha=alpha).fit(np.eye(2), [0, 1])


def test_a_tiny_alpha_is_raised_unless_it_is_forced():
    with pytest.warns(UserWarning, match="force_alpha=True"):
        model = MultinomialNB(alpha=0.0, force_alpha=False).fit(np.eye(2), [0, 1])
    assert model.feature_log_prob_[0, 1] == pytest.approx(np.log(1e-10))
