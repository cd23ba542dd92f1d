"""Fits in tasks, in threads, in other people's code, and in scripts that are interrupted."""

from __future__ import annotations

import signal
import subprocess
import sys
import textwrap
import threading

import pytest
from distributed import Client
from sklearn.base import clone
from support.clusters import workers_of
from support.tiers import soak

import dask_dml as dml
from dask_dml._engine.loop import FitStarted
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.linear_model import LogisticRegression, Ridge


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["numpy", "persisted"])
def test_a_fit_inside_a_task_runs_in_its_process(client, problem, local, same_bits, kind):
    X = problem.X
    y = problem.two
    if kind != "numpy":
        X = problem.lazy(X)
        y = problem.lazy(y)
    given = client.persist([X, y]) if kind == "persisted" else [X, y]

    def fit():
        fitted = LogisticRegression().fit(*given)
        return LogisticRegression().fit(*given), fitted

    # They occupy all threads of the cluster, so that none is free for tasks of the fits.
    fits = [client.submit(fit, pure=False) for _ in range(2)]
    expected = LogisticRegression(runtime=local).fit(X, y)
    for both in client.gather(fits):
        for fitted in both:
            same_bits(fitted, expected)
            assert list(fitted.history_["workers"].unique()) == [1]
    client.cancel(fits)
    if kind == "persisted":
        client.cancel(given)


def test_two_fits_at_once(client, problem, local, same_bits):
    data = problem.lazy(problem.X), problem.lazy(problem.two)
    both = threading.Barrier(2, timeout=60)
    fitted = {}

    def meet(event):
        if isinstance(event, FitStarted):
            both.wait()

    def fit(C):
        model = LogisticRegression(C=C, runtime=dml.Runtime(client), callbacks=[meet])
        fitted[C] = model.fit(*data)

    threads = [threading.Thread(target=fit, args=(C,)) for C in (0.1, 10.0)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(120)
    for C, model in fitted.items():
        same_bits(model, LogisticRegression(C=C, runtime=local).fit(*data))
    assert set(fitted) == {0.1, 10.0}


@pytest.mark.slow
def test_a_fit_uses_the_client_of_its_context(cluster, client, problem):
    data = problem.lazy(problem.X), problem.lazy(problem.number)
    used = []

    def note(event):
        if isinstance(event, FitStarted):
            used.extend(event.summary.busy_s)

    with Client(processes=False, n_workers=1, dashboard_address=":0", set_as_default=False) as one:
        with one.as_current():
            Ridge(callbacks=[note]).fit(*data)
        (worker,) = fetch_workers(one)
    assert used == [worker]
    used.clear()
    Ridge(callbacks=[note]).fit(*data)
    assert sorted(used) == workers_of(client)


@pytest.mark.slow
@pytest.mark.parametrize("solver", ["auto", "lbfgs"])
def test_a_fit_uses_its_runtimes_client_beside_a_newer_one(
    client, problem, local, same_bits, solver
):
    data = problem.lazy(problem.X), problem.lazy(problem.two)
    model = LogisticRegression(solver=solver)
    expected = clone(model).set_params(runtime=local).fit(*data)
    with Client(processes=False, n_workers=1, dashboard_address=":0"):
        same_bits(model.set_params(runtime=dml.Runtime(client)).fit(*data), expected)


SCRIPT = """
    import sys
    import dask.array as da
    import numpy as np
    from distributed import Client
    from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
    from dask_dml.linear_model import LogisticRegression

    with Client(sys.argv[1]):
        rng = np.random.default_rng(0)
        X = rng.normal(size=(1_000, 6))
        y = (X[:, 0] + rng.normal(size=1_000) > 0).astype(int)
        X, y = da.from_array(X, chunks=(100, 6)), da.from_array(y, chunks=100)
        say = lambda event: print(type(event).__name__, flush=True)
        try:
            while True:
                {model}.set_params(callbacks=[say]).fit(X, y)
        except KeyboardInterrupt as error:
            kept = error  # and with it the frames of the fit
        print("interrupted", flush=True)
        sys.stdin.readline()
        print({model}.fit(X, y).score(X, y) > 0.7, flush=True)
"""


@pytest.mark.parametrize(
    "model",
    [
        "LogisticRegression(solver='gd', tol=1e-15, max_iter=20)",
        "HistGradientBoostingClassifier(max_iter=20)",
        soak("RandomForestClassifier(20)"),
    ],
)
@pytest.mark.slow
def test_control_c_leaves_the_cluster_usable(client, scheduler_tasks, model):
    script = textwrap.dedent(SCRIPT).replace("{model}", model)
    command = [sys.executable, "-W", "ignore", "-c", script]
    with subprocess.Popen(
        [*command, client.scheduler.address],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        while process.stdout.readline() != "RoundEnded\n":
            assert process.poll() is None, process.stderr.read()
        process.send_signal(signal.SIGINT)
        while process.stdout.readline() != "interrupted\n":
            assert process.poll() is None, process.stderr.read()
        assert scheduler_tasks() == set()
        out, err = process.communicate("go on\n", timeout=120)
    assert out == "True\n", err


WAITING = """
    import sys, time
    import dask.array as da
    import numpy as np
    from distributed import Client, Event
    from dask_dml.linear_model import LogisticRegression

    def stuck(block):
        Event("begun").set()
        Event("never").wait(600)
        return block

    with Client(sys.argv[1]) as client:
        X = da.zeros((100, 2), chunks=(10, 2)).map_blocks(stuck, dtype=float, meta=np.empty((0, 0)))
        try:
            LogisticRegression().fit(X, da.zeros(100, chunks=10))
        except KeyboardInterrupt:
            print("interrupted", flush=True)
        Event("never").set()
"""


@pytest.mark.slow
def test_control_c_while_blocks_are_made(client, tmp_path, scheduler_tasks):
    from distributed import Event as ClusterEvent

    script = tmp_path / "script.py"
    script.write_text(textwrap.dedent(WAITING))
    begun = ClusterEvent("begun", client)
    command = [sys.executable, str(script), client.scheduler.address]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert begun.wait(60)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=120)
    assert out.strip() == "interrupted", err
    assert scheduler_tasks() == set()
