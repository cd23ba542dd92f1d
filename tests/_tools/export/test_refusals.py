"""An export predicts what Python predicts, or it is refused, or it predicts nothing."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from onnxruntime.capi.onnxruntime_pybind11_state import InvalidArgument
from sklearn.base import clone
from sklearn.calibration import CalibratedClassifierCV
from sklearn.model_selection import FixedThresholdClassifier
from sklearn.pipeline import make_pipeline
from support.databases import run_onnx

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
    RandomForestRegressor,
)
from dask_dml.errors import IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import (
    LinearRegression,
    LogisticRegression,
    PoissonRegressor,
    Ridge,
    SGDClassifier,
)
from dask_dml.preprocessing import StandardScaler

RNG = np.random.default_rng(0)
COUNTS = pd.DataFrame(RNG.integers(5, size=(600, 3)), columns=["a", "b", "c"], dtype=float)
WITH_TOTAL = COUNTS.assign(total=COUNTS.sum(axis=1))
Y = COUNTS["a"] * COUNTS["b"] + COUNTS["c"] + RNG.random(600)
WITH_BLANK = COUNTS.head(3).assign(b=[1.0, np.nan, 2.0])
TREES = HistGradientBoostingRegressor(max_iter=40)
pytestmark = pytest.mark.slow


def assert_same_predictions(model, table, folder):
    (predictions, *_) = run_onnx(model, table, folder)
    assert predictions.tolist() == pytest.approx(model.predict(table).tolist())


@pytest.mark.parametrize(
    "steps",
    [
        [PCA(), TREES],
        [PCA(), StandardScaler(), RandomForestRegressor(n_estimators=2)],
        [PCA(whiten=True), Ridge()],
        [PCA(), LinearRegression()],
    ],
)
def test_a_model_of_a_component_without_variance_is_refused(tmp_path, steps):
    model = clone(make_pipeline(*steps)).fit(WITH_TOTAL, Y)
    with pytest.raises(IncompatibleError, match=r"PCA cannot be exported.*lower n_components"):
        dml.export(model, tmp_path / "model.onnx")
    n_components = int((model[0].explained_variance_ratio_ > 1e-12).sum())
    model.set_params(pca__n_components=n_components).fit(WITH_TOTAL, Y)
    assert_same_predictions(model, WITH_TOTAL, tmp_path)


@pytest.mark.parametrize(
    ("table", "last"),
    [(WITH_TOTAL, Ridge()), ((COUNTS + RNG.random((600, 3))) * [1e6, 1.0, 1e-2], TREES)],
)
def test_small_components_that_rounding_does_not_decide_are_exported(tmp_path, table, last):
    assert_same_predictions(make_pipeline(PCA(), clone(last)).fit(table, Y), table, tmp_path)


@pytest.mark.parametrize(
    ("model", "labels"),
    [
        (LogisticRegression(), ["approve", "reject"]),
        (LogisticRegression(), [-1, 0, 1]),
        (SGDClassifier(loss="modified_huber"), [True, False]),
        (CalibratedClassifierCV(LogisticRegression(), method="isotonic", cv=2), [0, 1, 2]),
        (FixedThresholdClassifier(LogisticRegression(), threshold=0.3), [0, 1]),
        (make_pipeline(PCA(), HistGradientBoostingClassifier(max_iter=2)), [True, False]),
        (make_pipeline(PCA(), RandomForestClassifier(n_estimators=2)), ["a", "b", "c"]),
        (KMeans(2), [0, 1]),
    ],
)
def test_a_blank_that_python_refuses_gets_no_label(tmp_path, model, labels):
    y = np.array(labels)[pd.qcut(Y, len(labels), labels=False)]
    model = clone(model).fit(COUNTS, y)
    with pytest.raises(ValueError, match="NaN"):
        model.predict(WITH_BLANK)
    with pytest.raises(InvalidArgument, match="fill in or drop such rows"):
        run_onnx(model, WITH_BLANK, tmp_path)
    assert_same_predictions(model, WITH_BLANK.dropna(), tmp_path)
    imputing = make_pipeline(SimpleImputer(), clone(model)).fit(COUNTS, y)
    assert_same_predictions(imputing, WITH_BLANK, tmp_path)


@pytest.mark.parametrize(
    "model", [PoissonRegressor(), make_pipeline(PCA(), RandomForestRegressor(n_estimators=2))]
)
def test_a_blank_that_python_refuses_gets_no_number(tmp_path, model):
    (predictions,) = run_onnx(clone(model).fit(COUNTS, Y), WITH_BLANK, tmp_path)
    assert np.isnan(predictions).tolist() == [False, True, False]
