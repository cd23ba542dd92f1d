"""Jobs on real Slurm, dask-gateway and Kubernetes, which `make test-deployments` installs."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
from sklearn.base import clone
from support import pacing
from support.daemons import marking_processes

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingRegressor


class Boosting:
    """A fit, and the predictions that it gives when nothing disturbs it."""

    def __init__(self) -> None:
        self._X = da.random.default_rng(0).normal(size=(2_000, 3), chunks=(1_000, 3))
        self._y = self._X[:, 0] * self._X[:, 1]
        self._estimator = HistGradientBoostingRegressor(
            max_iter=350, max_depth=2, early_stopping=False, random_state=0
        )
        self._rows = self._X.compute()
        self._expected = clone(self._estimator).fit(self._X, self._y).predict(self._rows)

    def submit(self, output, faults=None) -> dml.Job:
        runtime = dml.Runtime(faults=faults or dml.FaultPolicy())
        estimator = clone(self._estimator).set_params(runtime=runtime)
        return dml.submit(estimator, self._X, self._y, name="nightly", output=output)

    def assert_undisturbed(self, model) -> None:
        np.testing.assert_array_equal(model.predict(self._rows), self._expected)


@pytest.fixture(scope="session")
def boosting():
    return Boosting()


@pytest.fixture(scope="session", autouse=True)
def patient_clusters():
    """Override the fixture of the other tests: Dask gives up on workers as it does for users."""


@pytest.fixture(autouse=True)
def no_process_left():
    with marking_processes():
        yield


@pytest.fixture(autouse=True)
def pacer(tmp_path, monkeypatch):
    monkeypatch.setenv(pacing.FOLDER_VARIABLE, str(tmp_path))
    return pacing.Pacer(tmp_path)
