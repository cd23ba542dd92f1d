"""Executors are told the number that a round has in the history, so that errors can name it."""

from __future__ import annotations

import numpy as np
import pytest

import dask_dml as dml
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml.linear_model import LogisticRegression, LogisticRegressionCV, Ridge

X = np.random.default_rng(0).normal(size=(60, 2))


@pytest.mark.parametrize(
    ("model", "y"),
    [
        (LogisticRegression(solver="lbfgs"), X[:, 0] > 0.0),
        (LogisticRegressionCV(cv=2, Cs=2), X[:, 0] > 0.0),
        (Ridge(), X[:, 0]),
    ],
    ids=["rounds", "folds", "first round from the data summary"],
)
def test_an_executor_knows_the_number_of_each_round(model, y, monkeypatch):
    numbers = []

    class Noting(LocalExecutor):
        def run_round(self, query, round=-1):
            numbers.append(round)
            return super().run_round(query, round)

    monkeypatch.setattr("dask_dml._call.runtime.runtime.LocalExecutor", Noting)
    model.set_params(runtime=dml.Runtime(client="local")).fit(X, y)
    history = model.history_
    expected = history["round"][~history["what"].str.contains("from the data summary")]
    assert [number for number in numbers if number >= 0] == list(expected)
