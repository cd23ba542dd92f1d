"""Jobs on a cluster that is killed as a whole, and on one that runs many of them."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import threading
from collections import deque

import dask.array as da
import numpy as np
import pandas as pd
import psutil
import pytest
from sklearn.ensemble import RandomForestRegressor
from sklearn.neural_network import MLPRegressor
from support.clicks import write_clicks
from support.clusters import wait_until
from support.jobs import check_nothing_stays
from support.tiers import seeds, soak

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError, StoreFormatError
from dask_dml.linear_model import Ridge, SGDRegressor

pytestmark = pytest.mark.exhaustive

# This starts a cluster and runs a job on it. It kills its whole process group after the n-th round,
# or when a worker opens or renames the n-th file whose path contains a given text.
PROGRAM = """
import itertools, os, signal, sys
import dask.dataframe as dd, distributed, dask_dml as dml
from sklearn.pipeline import make_pipeline
from support.clusters import cheap_workers

table, output, trigger, number = sys.argv[1:]

def arm():
    counter = itertools.count()
    def count_file(event, arguments):
        is_write = event == "os.rename" or (event == "open" and "w" in str(arguments[1]))
        if is_write and trigger in str(arguments[0]) and next(counter) == int(number):
            os.killpg(0, signal.SIGKILL)
    sys.addaudithook(count_file)

def count_round(event):
    if trigger == "a round" and getattr(event, "round", -1) == int(number):
        os.killpg(0, signal.SIGKILL)

options = {"threads_per_worker": 1, "memory_limit": "1GB", "dashboard_address": ":0"}
with (
    cheap_workers(),
    distributed.Client(n_workers=2, local_directory=f"{output}-workers", **options) as client,
):
    client.run(arm)
    trees = dml.ensemble.HistGradientBoostingClassifier(
        max_iter=120, max_leaf_nodes=3, early_stopping=False,
        runtime=dml.Runtime(), callbacks=[count_round]
    )
    model = make_pipeline(dml.preprocessing.TableVectorizer(for_trees=True), trees)
    frame = dd.read_parquet(table)
    dml.submit(model, frame.drop(columns="label"), frame["label"], output=output).result()
"""
# The triggers, each with the number of moments among which a seed chooses.
TRIGGERS = [
    ("a round", 120),
    ("/.model.", 12),
    ("/state/.state-", 12),
    ("/job.", 6),
    ("/.model.", 24),
]


def run_job(table, output, trigger="no file", number=0):
    command = [sys.executable, "-c", PROGRAM, table, output, trigger, str(number)]
    return subprocess.run(command, start_new_session=True, check=False, timeout=600).returncode


def predict(table, output):
    return dml.load_model(output).predict_proba(pd.read_parquet(table).drop(columns="label"))


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clicks")
    write_clicks(folder, n_rows=20_000, n_files=4)
    return folder


@pytest.fixture(scope="module")
def undisturbed(table, tmp_path_factory):
    output = tmp_path_factory.mktemp("undisturbed") / "nightly"
    assert run_job(table, output) == 0
    return predict(table, output)


@pytest.mark.parametrize("seed", seeds(2, in_soak=10))
def test_a_job_survives_the_death_of_its_whole_cluster(table, undisturbed, tmp_path, seed):
    output = tmp_path / "nightly"
    trigger, n_moments = TRIGGERS[seed % len(TRIGGERS)]
    moment = np.random.default_rng(seed).integers(n_moments)
    assert run_job(table, output, trigger, moment) == -signal.SIGKILL
    with pytest.raises(StoreFormatError):
        dml.load_model(output)
    has_state = any(output.glob("state/state-*"))
    assert run_job(table, output) == 0
    np.testing.assert_array_equal(predict(table, output), undisturbed)
    starts = re.findall(r"from round (\d+)", (output / "log.txt").read_text())
    assert (starts[-1] != "0") == has_state
    assert sorted(path.name for path in output.iterdir()) == ["job.json", "log.txt", "model"]


CANCELLED = 3
FAILING = 7


def make_fit(number):
    """Seed the global generator, and return the estimator and the data of the n-th job."""
    np.random.seed(number)  # noqa: NPY002
    X = np.random.default_rng(number).normal(size=(20_000, 20))
    y = X[:, 0] * X[:, 1]
    if number % 20 == CANCELLED:
        return MLPRegressor(max_iter=10**9, n_iter_no_change=10**9), X, y
    if number % 10 == CANCELLED:
        return SGDRegressor(max_iter=10**9, tol=None), da.from_array(X, (5_000, -1)), y
    if number % 10 == FAILING:
        return Ridge(), X * np.nan, y
    if number % 2:
        return HistGradientBoostingRegressor(max_iter=3), da.from_array(X, (5_000, -1)), y
    return RandomForestRegressor(3, max_samples=500), X, y


def check_job(number, job):
    if number % 10 == CANCELLED:
        wait_until(lambda: job.status == "running", "the job runs")
        with pytest.raises(TimeoutError):
            job.result(timeout=0.5)
        job.cancel()
        assert job.status == "cancelled"
    elif number % 10 == FAILING:
        with pytest.raises(DataError):
            job.result()
    else:
        model, X, y = make_fit(number)
        rows = np.asarray(X[:100])
        np.testing.assert_array_equal(job.result().predict(rows), model.fit(X, y).predict(rows))


@pytest.mark.parametrize("n_jobs", [20, soak(100)])
def test_many_jobs_leave_nothing_behind(own_client, n_jobs):
    def measure():
        process = psutil.Process()
        # Pools start their threads on demand, and keep them.
        names = [thread.name for thread in threading.enumerate()]
        unpooled = [name for name in names if not name.startswith(("asyncio_", "Dask-"))]
        return process.memory_info().rss, sorted(unpooled), len(process.children())

    def run(numbers):
        running = deque()
        for number in numbers:
            running.append((number, dml.submit(*make_fit(number))))
            if len(running) == 4:
                check_job(*running.popleft())
        for number, job in running:
            check_job(number, job)
        check_nothing_stays(own_client)
        # A worker stops measuring its memory when the lease of a cancelled fit runs out.
        wait_until(
            lambda: all(
                "dml-memory" not in names for _, names, _ in own_client.run(measure).values()
            ),
            "the workers have closed their stores",
        )
        return own_client.run(measure)

    before = run(range(10))
    after = run(range(10, n_jobs))
    assert after.keys() == before.keys()
    for worker, (rss_bytes, *rest) in before.items():
        print(f"{worker} has grown by {(after[worker][0] - rss_bytes) / 1e6:.0f} MB")
        assert after[worker][0] - rss_bytes <= 50e6
        assert [*after[worker][1:]] == rest
