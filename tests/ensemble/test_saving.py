"""Ensembles that were saved without pickle."""

from __future__ import annotations

from operator import attrgetter

import numpy as np
import pytest
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.errors import StoreFormatError
from dask_dml.preprocessing import StandardScaler


@pytest.fixture
def rows():
    X = np.random.default_rng(0).normal(size=(1_000, 4))
    X[::7, 1] = np.nan
    X[:, 3] = np.arange(1_000) % 300
    return X, X[:, 0] + (X[:, 3] % 2)


@pytest.mark.slow
def test_a_loaded_model_predicts_and_explains_as_before(tmp_path, rows):
    X, y = rows
    y = np.array(["low", "middle", "high"])[np.digitize(y, [0, 1])]
    settings = {"max_iter": 5, "categorical_features": [3], "interaction_cst": [{0, 3}, {1, 2}]}
    model = HistGradientBoostingClassifier(**settings).fit(X, y)
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    assert loaded.get_params() == model.get_params()
    np.testing.assert_array_equal(loaded.predict(X), model.predict(X))
    for name in ("predict_proba", "shap_values"):
        np.testing.assert_array_equal(getattr(loaded, name)(X), getattr(model, name)(X))
    for name in ("feature_importances_", "train_score_", "n_iter_", "expected_value_"):
        np.testing.assert_array_equal(getattr(loaded, name), getattr(model, name))
    with pytest.raises(AttributeError, match="not kept in a saved model"):
        loaded.history_  # noqa: B018


def test_a_pipeline_is_saved_with_its_trees(tmp_path, rows):
    X, y = rows
    model = make_pipeline(StandardScaler(), HistGradientBoostingRegressor(max_iter=5)).fit(X, y)
    dml.save(model, tmp_path / "model.zarr")
    found = dml.load_model(tmp_path / "model.zarr").predict(X)
    np.testing.assert_array_equal(found, model.predict(X))


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(
    "name",
    [
        *(f"trees.{name}" for name in ("roots", "columns", "children", "rules")),
        *(f"binner.{name}" for name in ("columns", "sizes", "starts")),
    ],
)
def test_forged_indices_are_refused_on_loading(tmp_path, rows, name):
    model = HistGradientBoostingRegressor(max_iter=2).fit(*rows)
    array = attrgetter(name)(model._ensemble).reshape(-1)
    for forged in (2**30, array[2] + 1, 0):
        if name != "trees.columns" or forged == 2**30:  # Another feature would be a valid one.
            array[2] = forged
            model.save(tmp_path / "model.zarr", overwrite=True)
            with pytest.raises(StoreFormatError):
                dml.load_model(tmp_path / "model.zarr")
