"""Sparse rows on a cluster: they stay sparse, and give the result that this process gives."""

from __future__ import annotations

import dask
import dask.array as da
import numpy as np
import pandas as pd
import pytest
import scipy.sparse

import dask_dml as dml
from dask_dml.linear_model import LogisticRegression

pytestmark = pytest.mark.usefixtures("quiet", "small_blocks")


@pytest.fixture(scope="module")
def sparse(problem):
    return scipy.sparse.csr_array(np.where(np.abs(problem.X) < 1.0, 0.0, problem.X))


@pytest.mark.slow
@pytest.mark.parametrize("target", ["two", "three"])
def test_in_memory_rows_are_fitted_on_the_cluster(
    client, problem, local, same_bits, sparse, target
):
    y = getattr(problem, target)
    fitted = LogisticRegression().fit(sparse, y, problem.weight)
    same_bits(fitted, LogisticRegression(runtime=local).fit(sparse, y, problem.weight))


@pytest.mark.slow
def test_workers_sum_the_same_preconditioner(client, problem, local, same_bits, sparse):
    one_hot = scipy.sparse.eye(1300, format="csr")[np.arange(sparse.shape[0]) % 200]
    wide = scipy.sparse.hstack([sparse, one_hot], format="csr")
    fitted = LogisticRegression().fit(wide, problem.three, problem.weight)
    assert "preconditioner" in fitted.history_.attrs["why"]
    same_bits(fitted, LogisticRegression(runtime=local).fit(wide, problem.three, problem.weight))


@pytest.mark.slow
@pytest.mark.parametrize("persisted", [False, True], ids=["lazy", "persisted"])
def test_dask_arrays_of_sparse_blocks(client, problem, local, same_bits, sparse, persisted):
    data = da.from_array(sparse, chunks=(128, -1), asarray=False), problem.lazy(problem.two)
    if persisted:
        data = dask.persist(*data)
    fitted = LogisticRegression().fit(*data)
    same_bits(fitted, LogisticRegression(runtime=local).fit(sparse, problem.two))
    predicted = fitted.predict(data[0])
    np.testing.assert_array_equal(predicted.compute(), fitted.predict(sparse))


@pytest.mark.slow
@pytest.mark.parametrize("room_bytes", [10**9, 0], ids=["held", "streamed"])
def test_a_store(client, problem, local, same_bits, sparse, tmp_path, fill_memory, room_bytes):
    fill_memory(room_bytes)
    rows = da.from_array(sparse, chunks=(100, -1), asarray=False)
    dataset = dml.write_dataset(tmp_path / "a.zarr", rows, problem.three, chunks=(128, -1))
    fitted = LogisticRegression().fit(dataset)
    same_bits(fitted, LogisticRegression(runtime=local).fit(sparse, problem.three))
    np.testing.assert_array_equal(fitted.predict(dataset).compute(), fitted.predict(sparse))


@pytest.mark.slow
@pytest.mark.parametrize("room_bytes", [10**9, 0], ids=["held", "streamed"])
def test_a_store_of_categories(
    client, problem, local, same_bits, tmp_path, fill_memory, room_bytes
):
    fill_memory(room_bytes)
    frame = pd.DataFrame(problem.X[:, :2], columns=["a", "b"])
    frame["group"] = np.arange(len(frame)) * 7 % 11
    frame["y"] = problem.two
    store = tmp_path / "a.zarr"
    dataset = dml.ingest(frame, store, "y", categorical=["group"], chunks=(128, -1))
    fitted = LogisticRegression().fit(dataset)
    same_bits(fitted, LogisticRegression(runtime=local).fit(dataset))
    assert fitted.predict(dataset).compute().shape == (len(frame),)
