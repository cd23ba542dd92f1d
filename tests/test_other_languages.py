"""The programs of the page on other languages read what `save` writes."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import playwright
import pytest
from sklearn.datasets import load_breast_cancer

from dask_dml.linear_model import LogisticRegression

PROGRAM = Path(__file__).resolve().parent.parent / "docs" / "examples" / "predict.mjs"
NODE = Path(playwright.__file__).parent / "driver" / "node"


def run(store: Path, row: dict[str, float]) -> subprocess.CompletedProcess[str]:
    command = [NODE, PROGRAM, store, json.dumps(row)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.fixture(scope="module")
def fitted():
    X, y = load_breast_cancer(return_X_y=True, as_frame=True)
    return LogisticRegression().fit(X, y.map({0: "malignant", 1: "benign"})), X


@pytest.mark.slow
@pytest.mark.parametrize("overwritten", [False, True])
def test_node_predicts_the_same_probabilities(tmp_path, fitted, overwritten):
    model, X = fitted
    store = tmp_path / "model.zarr"
    if overwritten:  # the arrays are then in a member group
        LogisticRegression().fit(X[["mean radius"]], X["mean area"] > 500).save(store)
    model.save(store, overwrite=overwritten)
    for i in (0, 19, 100):
        done = run(store, X.iloc[i].to_dict())
        assert done.returncode == 0, done.stderr
        expected = dict(zip(model.classes_, model.predict_proba(X.iloc[[i]])[0], strict=True))
        assert json.loads(done.stdout) == pytest.approx(expected, rel=1e-9)


def test_node_names_a_missing_column(tmp_path, fitted):
    model, X = fitted
    model.save(tmp_path / "model.zarr")
    done = run(tmp_path / "model.zarr", X.iloc[0].drop("mean area").to_dict())
    assert done.returncode == 1
    assert 'the row needs a number for "mean area"' in done.stderr
