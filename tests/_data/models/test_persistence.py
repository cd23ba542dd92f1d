from __future__ import annotations

import json
import pickletools

import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
import zarr
from sklearn.exceptions import NotFittedError
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml import linear_model
from dask_dml._data.models.persistence import Storable
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._math.blas import blas_name
from dask_dml.errors import (
    CorruptChunkError,
    IncompatibleError,
    StoreExistsError,
    StoreFormatError,
)
from dask_dml.linear_model import HuberRegressor, LinearRegression, LogisticRegression, Ridge

LOCAL = dml.Runtime(client="local")
RNG = np.random.default_rng(0)
X = RNG.normal(size=(90, 3))
CODES = RNG.permutation(np.arange(90) % 3)

MODELS = {
    "binary": lambda: LogisticRegression(runtime=LOCAL).fit(X, CODES > 0),
    "strings": lambda: LogisticRegression(runtime=LOCAL).fit(X, np.array(["a", "bé", "c"])[CODES]),
    "objects": lambda: LogisticRegression(runtime=LOCAL).fit(
        X, np.array(["a", "bb", "c"], dtype=object)[CODES]
    ),
    "integers": lambda: LogisticRegression(runtime=LOCAL).fit(X, CODES.astype(np.int16) * 1000),
    "floats": lambda: LogisticRegression(runtime=LOCAL).fit(X, (CODES - 1).astype(np.float32)),
    "no penalty": lambda: LogisticRegression(np.inf, fit_intercept=False, runtime=LOCAL).fit(
        X, CODES
    ),
    "weights of integers": lambda: LogisticRegression(
        class_weight={0: 2.0, 1: np.float32(0.1), np.int64(2): 1}, C=np.float64(0.3), runtime=LOCAL
    ).fit(X, CODES),
    "weights of strings": lambda: LogisticRegression(
        class_weight={"a": 2.5}, max_iter=7, tol=1e-3, runtime=LOCAL
    ).fit(X, np.array(["a", "b"])[CODES % 2]),
    "balanced": lambda: LogisticRegression(class_weight="balanced", runtime=LOCAL).fit(X, CODES),
    "names": lambda: LogisticRegression(runtime=LOCAL).fit(
        pd.DataFrame(X, columns=["dep delay", "météo", "x"]), CODES
    ),
    "uncertified": lambda: LogisticRegression(solver="lbfgs", runtime=LOCAL).fit(
        RNG.normal(size=(90, 2001)), CODES > 0
    ),
    "linear": lambda: LinearRegression(runtime=LOCAL).fit(X, X[:, 0] + RNG.normal(size=90)),
    "ridge": lambda: Ridge(0.1, solver="lbfgs", runtime=LOCAL).fit(X, RNG.normal(size=90)),
    "three targets": lambda: LinearRegression(runtime=LOCAL).fit(X, RNG.normal(size=(90, 3))),
    "huber": lambda: HuberRegressor(runtime=LOCAL).fit(X, RNG.normal(size=90)),
}


def has_pickle(content: bytes) -> bool:
    """Whether a file is a pickle, or names the module."""
    if b"pickle" in content or b"\x80\x04\x95" in content:
        return True
    try:
        return sum(1 for _ in pickletools.genops(content)) > 1
    except ValueError:
        return False


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize("name", MODELS)
def test_a_saved_model_is_loaded_identically_and_without_pickle(name, tmp_path):
    model = MODELS[name]()
    model.save(tmp_path / "m.zarr")
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert len(files) >= 3
    assert [path for path in files if has_pickle(path.read_bytes())] == []
    loaded = dml.load_model(tmp_path / "m.zarr")
    assert type(loaded) is type(model)
    for attribute in ("coef_", "intercept_", "scale_", "classes_", "feature_names_in_"):
        assert hasattr(loaded, attribute) == hasattr(model, attribute)
        if hasattr(model, attribute):
            mine, theirs = (np.asarray(getattr(m, attribute)) for m in (model, loaded))
            assert theirs.dtype == mine.dtype
            assert theirs.shape == mine.shape
            np.testing.assert_array_equal(theirs, mine)
    assert loaded.coef_.tobytes() == model.coef_.tobytes()
    assert type(loaded.intercept_) is type(model.intercept_)
    np.testing.assert_equal(
        (loaded.gap_, loaded.n_iter_, loaded.n_passes_, loaded.n_features_in_),
        (model.gap_, model.n_iter_, model.n_passes_, model.n_features_in_),
    )
    mine = model.get_params()
    theirs = loaded.get_params()
    assert theirs.pop("runtime") is None
    mine.pop("runtime")
    assert theirs == mine
    new = RNG.normal(size=(50, model.n_features_in_))
    if name == "names":
        new = pd.DataFrame(new, columns=model.feature_names_in_)
    for method in ("predict", "predict_proba"):
        if hasattr(model, method):
            np.testing.assert_array_equal(getattr(loaded, method)(new), getattr(model, method)(new))
            assert getattr(loaded, method)(new).dtype == getattr(model, method)(new).dtype


def test_a_loaded_model_can_be_saved_and_fitted_again(tmp_path):
    MODELS["strings"]().save(tmp_path / "a.zarr")
    loaded = dml.load_model(str(tmp_path / "a.zarr"))
    loaded.save(tmp_path / "b.zarr")
    again = dml.load_model(tmp_path / "b.zarr")
    assert again.coef_.tobytes() == loaded.coef_.tobytes()
    again.set_params(runtime=LOCAL, warm_start=True).fit(X, np.array(["a", "b", "c"])[CODES])
    assert len(again.history_) <= 2


def test_a_loaded_model_keeps_the_environment_of_its_fit(tmp_path):
    model = MODELS["ridge"]()
    here = model.history_.attrs["environment"]
    assert model.environment_ == here
    assert (here["numpy"], here["blas"]) == (np.__version__, blas_name())
    model.environment_ = elsewhere = here | {"blas": "openblas Sandybridge"}
    model.save(tmp_path / "a.zarr")
    dml.load_model(tmp_path / "a.zarr").save(tmp_path / "b.zarr")
    loaded = dml.load_model(tmp_path / "b.zarr")
    assert loaded.environment_ == elsewhere
    assert loaded.set_params(runtime=LOCAL).fit(X, CODES).environment_ == here


def test_other_languages_read_a_model_with_zarr_and_json(tmp_path):
    model = MODELS["names"]()
    model.save(tmp_path / "m.zarr")
    root = json.loads((tmp_path / "m.zarr" / "zarr.json").read_text(encoding="utf-8"))
    manifest = root["attributes"]["dask_dml"]
    assert manifest["kind"] == "model"
    said = manifest["attributes"]
    assert said["estimator"] == "LogisticRegression"
    assert said["feature_names"] == ["dep delay", "météo", "x"]
    assert said["classes"]["values"] == [0, 1, 2]
    assert said["n_features"] == 3
    assert said["parameters"]["alpha"] == 1.0
    group = zarr.open_group(tmp_path / "m.zarr", mode="r")
    coef = np.asarray(group["coef"])
    intercept = np.asarray(group["intercept"])
    scores = X @ coef.T + intercept
    labels = np.array(said["classes"]["values"])[scores.argmax(axis=1)]
    frame = pd.DataFrame(X, columns=said["feature_names"])
    np.testing.assert_array_equal(labels, model.predict(frame))


def test_an_existing_store_is_kept_unless_overwrite(tmp_path):
    first = MODELS["binary"]()
    second = MODELS["ridge"]()
    first.save(tmp_path / "m.zarr")
    with pytest.raises(StoreExistsError, match="overwrite=True"):
        second.save(tmp_path / "m.zarr")
    assert dml.load_model(tmp_path / "m.zarr").coef_.tobytes() == first.coef_.tobytes()
    second.save(tmp_path / "m.zarr", overwrite=True)
    assert isinstance(dml.load_model(tmp_path / "m.zarr"), Ridge)
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(StoreExistsError):
        first.save(tmp_path / "notes.txt", overwrite=True)
    assert (tmp_path / "notes.txt").read_text() == "mine"


@pytest.mark.parametrize("where", ["{}", "memory://{}"])
def test_models_and_datasets_do_not_overwrite_each_other(where, tmp_path):
    rows, model = (where.format(tmp_path / name) for name in ("rows.zarr", "model.zarr"))
    fitted = Ridge(runtime=LOCAL).fit(dml.write_dataset(rows, X, CODES))
    fitted.save(model)
    with pytest.raises(StoreExistsError, match="holds a dataset"):
        fitted.save(rows, overwrite=True)
    with pytest.raises(StoreExistsError, match="holds a model"):
        dml.write_dataset(model, X, CODES, overwrite=True)
    assert dml.open_dataset(rows).n_rows == len(X)
    assert dml.load_model(model).coef_.tobytes() == fitted.coef_.tobytes()


def test_a_model_that_is_not_fitted_is_not_saved(tmp_path):
    for make in (LogisticRegression, LinearRegression, Ridge):
        with pytest.raises(NotFittedError):
            make().save(tmp_path / "m.zarr")
    assert list(tmp_path.iterdir()) == []


def test_a_step_of_another_package_is_refused_with_a_remedy(tmp_path):
    X = np.arange(20.0).reshape(-1, 1)
    y = np.arange(20.0)
    for scaler, remedy in [
        (sklearn.preprocessing.StandardScaler(), r"use dask_dml\.preprocessing\.StandardScaler"),
        (sklearn.preprocessing.Normalizer(), r"sklearn's Normalizer .*joblib\.dump"),
    ]:
        model = make_pipeline(scaler, LinearRegression()).fit(X, y)
        with pytest.raises(IncompatibleError, match=remedy):
            dml.save(model, tmp_path / "model.zarr")


def test_a_store_without_a_model_is_refused(tmp_path):
    with pytest.raises(StoreFormatError, match="nothing at"):
        dml.load_model(tmp_path / "none.zarr")
    dml.write_dataset(tmp_path / "data.zarr", X, CODES)
    with pytest.raises(StoreFormatError, match=r"holds a dataset, not a model.*open_dataset"):
        dml.load_model(tmp_path / "data.zarr")
    zarr.create_group(tmp_path / "foreign.zarr")
    with pytest.raises(StoreFormatError, match="did not write"):
        dml.load_model(tmp_path / "foreign.zarr")
    save_arrays(tmp_path / "other.zarr", {"a": np.zeros(2)}, {"kind": "scaler"})
    with pytest.raises(StoreFormatError, match="found kind 'scaler'"):
        dml.load_model(tmp_path / "other.zarr")
    MODELS["binary"]().save(tmp_path / "m.zarr")
    with pytest.raises(StoreFormatError, match=r"holds a model, not a dataset.*load_model"):
        dml.open_dataset(tmp_path / "m.zarr")


@pytest.mark.parametrize("name", ["binary", "ridge", "huber"])
def test_a_loaded_model_says_what_was_not_saved(tmp_path, name):
    model = MODELS[name]()
    model.save(tmp_path / "m.zarr")
    loaded = dml.load_model(tmp_path / "m.zarr")
    with pytest.raises(IncompatibleError, match=r"history .* not kept in a saved model"):
        loaded.diagnose()
    with pytest.raises(IncompatibleError, match="loaded has no summary"):
        loaded.summary()
    loaded.report(tmp_path / "fit.html")
    for missing in ("history_", "faults_", "solver_"):
        assert hasattr(model, missing)
        assert not hasattr(loaded, missing)
        with pytest.raises(AttributeError, match=f"{missing} is not kept in a saved model"):
            getattr(loaded, missing)
    with pytest.raises(AttributeError, match="after a fit of the columns of several parties"):
        loaded.owner_columns_  # noqa: B018
    with pytest.raises(AttributeError, match="object has no attribute 'history_'"):
        type(loaded)().history_  # noqa: B018


def test_an_unknown_estimator_is_refused_and_nothing_of_that_name_is_made(tmp_path):
    MODELS["ridge"]().save(tmp_path / "m.zarr")
    arrays, attributes = load_arrays(tmp_path / "m.zarr")
    save_arrays(tmp_path / "x.zarr", arrays, {**attributes, "estimator": "Popen"})
    with pytest.raises(StoreFormatError, match="estimator 'Popen'"):
        dml.load_model(tmp_path / "x.zarr")
    nested = {"alpha": {"object": ["Popen", {"args": "true"}]}}
    save_arrays(tmp_path / "y.zarr", arrays, {**attributes, "parameters": nested})
    with pytest.raises(StoreFormatError, match="estimator 'Popen'"):
        dml.load_model(tmp_path / "y.zarr")


def test_arrays_of_a_model_that_were_swapped_are_an_error(tmp_path):
    save_arrays(tmp_path / "n", {"a": np.zeros(3), "b": np.ones(3)}, {})
    chunks = [tmp_path / "n" / name / "c" / "0" for name in "ab"]
    first, second = (chunk.read_bytes() for chunk in chunks)
    chunks[0].write_bytes(second)
    chunks[1].write_bytes(first)
    with pytest.raises(CorruptChunkError, match="'a' has other values"):
        load_arrays(tmp_path / "n")


def test_a_flipped_byte_of_a_model_is_an_error(tmp_path):
    MODELS["ridge"]().save(tmp_path / "m.zarr")
    chunk = next(p for p in (tmp_path / "m.zarr" / "coef" / "c").rglob("*") if p.is_file())
    content = bytearray(chunk.read_bytes())
    content[len(content) // 2] ^= 1
    chunk.write_bytes(content)
    with pytest.raises(CorruptChunkError, match="'coef'"):
        dml.load_model(tmp_path / "m.zarr")


class Means(Storable):
    """A kind of model that is not linear."""

    _fitted = ("means",)
    _fitted_numbers = ("distance",)

    def __init__(self, n_means=2):
        self.n_means = n_means

    def fit(self, X, y=None):
        self.means_, self.distance_, self.n_features_in_ = X[: self.n_means], np.nan, X.shape[1]
        return self


def test_a_new_kind_of_model_names_its_fitted_arrays_to_be_saved(tmp_path, monkeypatch):
    monkeypatch.setattr(linear_model, "Means", Means, raising=False)
    monkeypatch.setattr(linear_model, "__all__", [*linear_model.__all__, "Means"])
    model = Means(3).fit(X)
    dml.save(model, tmp_path / "m.zarr")
    loaded = dml.load_model(tmp_path / "m.zarr")
    assert (type(loaded), loaded.n_means, loaded.n_features_in_) == (Means, 3, 3)
    assert np.isnan(loaded.distance_)
    np.testing.assert_array_equal(loaded.means_, model.means_)


@pytest.mark.parametrize(
    ("module", "estimator", "attribute"),
    [
        ("linear_model", "LogisticRegression", "coef_"),
        ("linear_model", "LogisticRegression", "intercept_"),
        ("cluster", "KMeans", "cluster_centers_"),
        ("decomposition", "PCA", "mean_"),
        ("naive_bayes", "GaussianNB", "var_"),
    ],
)
def test_arrays_of_a_forged_shape_are_refused(tmp_path, module, estimator, attribute):
    X = np.random.default_rng(0).normal(size=(30, 4))
    model = getattr(getattr(dml, module), estimator)().fit(X, np.arange(30) % 3)
    setattr(model, attribute, getattr(model, attribute)[..., :-1])
    model.save(tmp_path / "model.zarr")
    with pytest.raises(dml.errors.StoreFormatError, match="shape"):
        dml.load_model(tmp_path / "model.zarr")
