"""A forked child can do what its parent has done, although the parent's threads are gone."""

from __future__ import annotations

import multiprocessing
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import dask.array as da
import dask.base
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from distributed import Client
from support.clusters import DEADLINE_S
from threadpoolctl import threadpool_limits

import dask_dml as dml
from dask_dml.errors import IngestError
from dask_dml.linear_model import Ridge
from dask_dml.metrics import pairwise_distances_argmin_min
from dask_dml.wrappers import Gridded

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks safely"),
    pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"),
]

TABLE = pd.DataFrame({"x": np.arange(40.0), "y": np.arange(40.0) % 7})
X = da.from_array(TABLE[["x"]].to_numpy(), chunks=10)
Y = da.from_array(TABLE["y"].to_numpy(), chunks=10)


def call_in_child(function):
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    child = context.Process(target=lambda: sender.send(function()))
    child.start()
    sender.close()
    try:
        assert receiver.poll(DEADLINE_S), "the child hangs"
        return receiver.recv()
    finally:
        child.kill()
        child.join()


def assert_same_in_child(function):
    expected = function()
    np.testing.assert_array_equal(call_in_child(function), expected)
    np.testing.assert_array_equal(function(), expected)


def test_a_child_filters_a_dataset(tmp_path):
    dataset = dml.ingest(TABLE, tmp_path / "d", "y", chunks=10)
    assert_same_in_child(lambda: Ridge().fit(dataset.filter([("x", ">", 5)])).coef_)


def test_a_child_scores_a_cube():
    values = np.random.default_rng(0).random((6, 6, 2))
    cube = xr.DataArray(values, dims=["y", "x", "band"]).chunk(y=3)
    target = cube.sum("band")
    model = Gridded(Ridge(), feature_dims="band").fit(cube, target)
    assert_same_in_child(lambda: model.score(cube, target))


def test_a_child_of_another_thread_computes_a_lazy_result():
    predictions = Ridge().fit(X, Y).predict(X)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(assert_same_in_child, predictions.compute).result()


def test_a_child_does_not_wait_for_openmp(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    points = np.random.default_rng(0).random((2000, 4))
    with threadpool_limits(2, user_api="openmp"):
        assert_same_in_child(lambda: pairwise_distances_argmin_min(points, points[:9])[0])


def test_a_child_does_not_wait_for_a_lock_of_another_thread():
    is_inside = threading.Event()
    may_leave = threading.Event()

    class Slow:
        def __dask_tokenize__(self):
            is_inside.set()
            return may_leave.wait()

    expected = Ridge().fit(X, Y).score(X, Y)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(dask.base.tokenize, Slow())
        is_inside.wait()
        try:
            assert call_in_child(lambda: Ridge().fit(X, Y).score(X, Y)) == expected
        finally:
            may_leave.set()


@pytest.mark.slow
def test_a_child_reads_what_its_parent_has_opened_in_s3(s3):
    dataset = dml.ingest(TABLE, f"{s3}/d", "y")
    TABLE.to_parquet(f"{s3}/t.parquet")
    frame = dml.read_frame(f"{s3}/t.parquet")
    assert_same_in_child(lambda: Ridge().fit(dataset).coef_)
    assert_same_in_child(frame.compute)


@pytest.mark.slow
def test_a_child_does_without_its_parents_client_or_creates_its_own():
    def score():
        return Ridge().fit(X, Y).score(X, Y)

    def score_on_new_cluster():
        with Client(n_workers=1, threads_per_worker=1, processes=False, dashboard_address=":0"):
            return score()

    with Client(n_workers=1, threads_per_worker=1, processes=False, dashboard_address=":0"):
        assert_same_in_child(score)
        assert call_in_child(score_on_new_cluster) == score()


@pytest.mark.slow
def test_a_child_is_told_why_it_cannot_open_a_delta_table(tmp_path):
    pytest.importorskip("deltalake").write_deltalake(tmp_path, TABLE)

    def explain():
        with pytest.raises(IngestError) as caught:
            dml.read_frame(tmp_path)
        return str(caught.value)

    assert "spawn" in call_in_child(explain)


@pytest.mark.slow
def test_a_child_may_be_the_first_to_import_the_package():
    program = f"""
import os, signal, dask.array as da
X = da.arange(40.0, chunks=10)
X.compute()
if pid := os.fork():
    raise SystemExit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
signal.alarm({int(DEADLINE_S)})
from dask_dml.metrics import r2_score
assert r2_score(X, X) == 1 and X.sum().compute() == 780
"""
    subprocess.run([sys.executable, "-c", program], check=True)
