"""Wide Gram matrices are summed by BLAS, whose kernels may differ from worker to worker."""

from __future__ import annotations

import os
import subprocess
import sys

import dask.array as da
import numpy as np
import pytest

from dask_dml._math.blas import blas_environment, blas_name
from dask_dml.linear_model import LogisticRegression


def wide(p, n=700):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(n, p)).astype(np.float32)
    y = (X[:, 0] + rng.normal(size=n) > 0.0).astype(int)
    return da.from_array(X, chunks=(n // 4, p)), da.from_array(y, chunks=n // 4)


@pytest.fixture
def two_kinds_of_blas(client):
    """Two workers that say that their BLAS is of one kind and of another."""

    def pretend(name):
        from dask_dml._engine import query

        query.blas_name = lambda: name

    def stop():
        from dask_dml._engine import query
        from dask_dml._math.blas import blas_name

        query.blas_name = blas_name

    for worker, kernels in zip(client.nthreads(), ["Haswell", "Nehalem"], strict=True):
        client.run(pretend, f"openblas {kernels}", workers=[worker])
    yield
    client.run(stop)


@pytest.mark.slow
@pytest.mark.usefixtures("two_kinds_of_blas")
@pytest.mark.parametrize(("p", "n_reported"), [(300, 1), (20, 0)])
def test_different_blas_on_workers_is_reported_once(client, p, n_reported):
    fitted = LogisticRegression(solver="newton").fit(*wide(p))
    reported = fitted.faults_[fitted.faults_["kind"] == "blas-differs"]
    assert len(reported) == n_reported
    for event in reported.itertuples():
        assert "openblas Haswell on tcp://" in event.evidence
        assert "openblas Nehalem on tcp://" in event.evidence
        assert "OPENBLAS_CORETYPE" in event.action


@pytest.mark.slow
def test_equal_blas_on_workers_is_not_reported(client):
    fitted = LogisticRegression(solver="newton").fit(*wide(300))
    assert "blas-differs" not in set(fitted.faults_["kind"])


@pytest.mark.slow
def test_processes_can_be_made_to_compute_as_this_one():
    code = "from dask_dml._math.blas import blas_name; print(blas_name())"

    def name_in(environment):
        command = [sys.executable, "-c", code]
        clean = {k: v for k, v in os.environ.items() if k != "OPENBLAS_CORETYPE"}
        found = subprocess.run(
            command, env=clean | environment, capture_output=True, text=True, check=True
        )
        return found.stdout.strip()

    like_this_one = name_in(blas_environment())
    assert like_this_one == blas_name()
    if blas_environment():
        assert name_in({"OPENBLAS_CORETYPE": "Nehalem"}) != like_this_one
