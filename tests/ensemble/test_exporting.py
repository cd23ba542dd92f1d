"""Exported ensembles, read by onnxruntime, which has its own code for trees."""

from __future__ import annotations

import json

import numpy as np
import onnxruntime
import pandas as pd
import pytest

from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.ensemble._onnx import write_onnx


def predict_by_onnx(model, path, X):
    model.to_onnx(path)
    return onnxruntime.InferenceSession(path).run(None, {"X": X})


@pytest.fixture(scope="module")
def rows():
    """Rows with a column of 300 categories, some odd values, and a score."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(6_000, 4))
    X[:, 1] = 0.5 * rng.integers(300, size=6_000)
    effect = rng.normal(size=300)[(2 * X[:, 1]).astype(int)]
    X[::5, 1:3] = np.nan
    X[:50, 0], X[50:100, 0] = np.inf, -np.inf
    return X, np.where(np.isnan(X[:, 2]), 1.0, np.sin(X[:, 2])) + np.clip(X[:, 0], -3, 3) + effect


def odd_rows(X, model):
    """Rows as in the fit, and others at the edges of bins and with new categories."""
    edges = model._ensemble.binner.edges
    others = X[:1000].copy()
    others[:, 0] = np.resize(edges[np.isfinite(edges)], 1000)
    others[:, 1] = np.arange(1000) - 250.25
    return np.concatenate([X, others])


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["squared_error", "poisson"])
@pytest.mark.parametrize("categories", [None, [1]])
def test_onnx_gives_the_same_predictions(tmp_path, rows, loss, categories):
    X, score = rows
    y = np.exp(score) if loss == "poisson" else score
    model = HistGradientBoostingRegressor(loss=loss, max_iter=20, categorical_features=categories)
    model.fit(X, y)
    X = odd_rows(X, model)
    (found,) = predict_by_onnx(model, tmp_path / "model.onnx", X)
    np.testing.assert_allclose(found, model.predict(X), rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("classes", [[False, True], ["a", "b", "c"]])
def test_onnx_gives_the_same_classes(tmp_path, rows, classes):
    X, score = rows
    y = np.array(classes)[np.digitize(score, [0, 1][: len(classes) - 1])]
    model = HistGradientBoostingClassifier(max_iter=10, categorical_features=[1]).fit(X, y)
    X = odd_rows(X, model)
    labels, probabilities = predict_by_onnx(model, tmp_path / "model.onnx", X)
    np.testing.assert_array_equal(labels, model.predict(X))
    np.testing.assert_allclose(probabilities, model.predict_proba(X), atol=1e-6)


def test_onnx_takes_categories_alone(tmp_path, rows):
    X, y = rows[0][:, [1]], rows[1]
    model = HistGradientBoostingRegressor(max_iter=5, categorical_features=[0]).fit(X, y)
    (found,) = predict_by_onnx(model, tmp_path / "model.onnx", X)
    np.testing.assert_allclose(found, model.predict(X), rtol=1e-5, atol=1e-6)


def test_other_programs_find_the_numbers_of_levels_in_the_file(tmp_path, rows):
    X = pd.DataFrame({"size": rows[0][:500, 3], "kind": np.resize(["b", "a", "c", None], 500)})
    model = HistGradientBoostingRegressor(max_iter=5).fit(
        X.astype({"kind": "category"}), X["size"] + (X["kind"] == "b")
    )
    model.to_onnx(tmp_path / "model.onnx")
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    levels = json.loads(session.get_modelmeta().custom_metadata_map["categories"])
    numbers = X.assign(kind=X["kind"].map({name: i for i, name in enumerate(levels["kind"])}))
    (found,) = session.run(None, {"X": numbers.to_numpy(np.float64)})
    np.testing.assert_allclose(found, model.predict(X), rtol=1e-5, atol=1e-6)


def test_onnx_takes_scores_that_are_shares_of_votes(tmp_path, rows):
    X, score = rows
    model = HistGradientBoostingRegressor(max_iter=5).fit(X, score > 0.5)
    classes = np.array(["no", "yes"])
    write_onnx(tmp_path / "model.onnx", model._ensemble, "share", classes, "abcd", {})
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    labels, probabilities = session.run(None, {"X": X})
    share = np.clip(model.predict(X), 0, 1)
    np.testing.assert_array_equal(labels, classes[(share > 0.5).astype(int)])
    np.testing.assert_allclose(probabilities, np.stack([1 - share, share], axis=1), atol=1e-6)
