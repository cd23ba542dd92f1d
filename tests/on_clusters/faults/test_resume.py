"""The client or the scheduler dies during a fit: the same call on another cluster completes it."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import contextmanager

import dask
import pytest
from distributed import Client
from support.bits import same_bits

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier  # noqa: F401
from dask_dml.errors import FitError
from dask_dml.linear_model import LogisticRegressionCV, SGDClassifier  # noqa: F401

DEADLINE_S = 120.0

# Reports the end of a round on standard output, and then stands still.
STAND_STILL = """
import sys
import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import LogisticRegression, LogisticRegressionCV, SGDClassifier
from dask_dml.callbacks import RoundEnded
from distributed import Client

def stand_still(event):
    if isinstance(event, RoundEnded) and event.round == int(sys.argv[4]):
        print("standing", flush=True)
        sys.stdin.read()

with Client(processes=False, n_workers=2, threads_per_worker=1, dashboard_address=":0"):
    model = eval(sys.argv[3])
    model.set_params(
        checkpoint=dml.Checkpoint(sys.argv[2], every_rounds=1), callbacks=[stand_still]
    ).fit(sys.argv[1])
"""

# Kills itself while it writes a checkpoint, before the manifest.
DIE_WRITING = """
import os, signal, sys
import dask_dml as dml
from dask_dml._data.zarr import saved_arrays
from dask_dml.linear_model import LogisticRegression

mark_complete, calls = saved_arrays.mark_complete, []

def die(*arguments):
    calls.append(1)
    if len(calls) == 4:
        os.kill(os.getpid(), signal.SIGKILL)
    mark_complete(*arguments)

saved_arrays.mark_complete = die
LogisticRegression(
    solver="lbfgs",
    tol=1e-10,
    runtime=dml.Runtime(client="local"),
    checkpoint=dml.Checkpoint(sys.argv[2], every_rounds=1),
).fit(sys.argv[1])
"""


@pytest.fixture
def data(problem, tmp_path):
    store = tmp_path / "rows.zarr"
    dml.write_dataset(store, problem.X, problem.three, chunks=(128, 6))
    return store


@pytest.fixture
def place(tmp_path):
    return tmp_path / "fit"


@pytest.fixture
def undisturbed(descent, local, data):
    return descent(runtime=local).fit(data)


def kill_client(data, place, model, last):
    """Fit a model in a client of its own, which is killed when a round has ended."""
    command = [sys.executable, "-c", STAND_STILL, str(data), str(place), model, str(last)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as child:
        assert child.stdout.readline() == "standing\n"
        child.kill()


def learned(model):
    return getattr(model, "_ensemble", None) or (model.coef_, model.intercept_)


@pytest.mark.each_value
@pytest.mark.parametrize("last", [1, 3])
@pytest.mark.parametrize(
    "model",
    [
        "LogisticRegressionCV(Cs=3, cv=3)",
        "LogisticRegressionCV(Cs=3, cv=3, l1_ratios=(0.5,), solver='saga')",
        "SGDClassifier(max_iter=6, tol=None)",
        "HistGradientBoostingClassifier(max_iter=6)",
    ],
)
@pytest.mark.slow
def test_searches_trees_and_stochastic_fits_survive_their_client(client, data, place, model, last):
    expected = eval(model).fit(data)
    kill_client(data, place, model, last)
    found = eval(model).set_params(checkpoint=place).fit(data)
    assert same_bits(learned(found), learned(expected))
    assert "checkpoint-resumed" in set(found.faults_["kind"])
    assert list(found.history_["objective"]) == list(expected.history_["objective"])


@pytest.mark.slow
def test_the_client_is_killed_and_its_scheduler_with_it(
    client, data, place, descent, undisturbed, same_bits
):
    kill_client(data, place, "LogisticRegression(solver='lbfgs', tol=1e-10)", 4)
    assert sorted(path.name for path in place.iterdir()) == ["round-000003", "round-000004"]
    model = descent(checkpoint=dml.Checkpoint(place, every_rounds=1)).fit(data)
    same_bits(model, undisturbed)
    assert (model.gap_, model.n_iter_) == (undisturbed.gap_, undisturbed.n_iter_)
    resumed = model.faults_[model.faults_["kind"] == "checkpoint-resumed"]
    assert list(resumed["round"]) == [3]
    # The data is summarized and hashed once more.
    assert model.n_passes_ == undisturbed.n_passes_ + 1


@pytest.mark.slow
def test_the_client_is_killed_while_it_writes(data, place, descent, local, undisturbed, same_bits):
    command = [sys.executable, "-c", DIE_WRITING, str(data), str(place)]
    done = subprocess.run(command, check=False, timeout=DEADLINE_S)
    assert done.returncode == -signal.SIGKILL
    incomplete, *complete = sorted(path.name for path in place.iterdir())
    assert incomplete.startswith(".round-000004.")
    assert complete == ["round-000002", "round-000003"]
    model = descent(runtime=local, checkpoint=dml.Checkpoint(place, every_rounds=1)).fit(data)
    same_bits(model, undisturbed)
    assert list(model.faults_["round"]) == [2]
    assert not [path for path in place.iterdir() if path.name.startswith(".")]


@contextmanager
def separate_scheduler(folder):
    """A scheduler and a worker in processes of their own; yields the scheduler's process."""
    file = folder / "scheduler.json"
    common = ["--scheduler-file", str(file)]
    commands = (
        ["dask_scheduler", *common, "--port", "0", "--dashboard-address", ":0"],
        ["dask_worker", *common, "--nthreads", "1", "--no-nanny", "--no-dashboard",
         "--memory-limit", "1GiB", "--local-directory", str(folder)],
    )  # fmt: skip
    running = []
    try:
        for name, *arguments in commands:
            program = [sys.executable, "-m", f"distributed.cli.{name}", *arguments]
            running.append(subprocess.Popen(program, stderr=subprocess.DEVNULL))
        with Client(scheduler_file=str(file), timeout=DEADLINE_S) as client:
            client.wait_for_workers(1, timeout=DEADLINE_S)
            yield running[0]
    finally:
        for process in running:
            process.kill()
            process.wait()


@pytest.mark.slow
def test_the_scheduler_is_killed_under_a_living_client(
    client, data, place, descent, undisturbed, same_bits, on_round, tmp_path, until
):
    def kill():
        # Rounds by RPC need no scheduler, so they go on until the client has noticed.
        own = Client.current()
        scheduler.kill()
        until(lambda: own.status != "running", "the client has lost its scheduler")

    arguments = {"checkpoint": dml.Checkpoint(place, every_rounds=1)}
    with (
        dask.config.set({"distributed.comm.timeouts.connect": "2s"}),
        separate_scheduler(tmp_path) as scheduler,
        pytest.raises(FitError, match="the same call resumes from there") as raised,
    ):
        descent(**arguments, callbacks=[on_round(2, kill)]).fit(data)
    assert str(place / "round-000003") in str(raised.value)
    assert raised.match(r"the scheduler .* lost")
    model = descent(**arguments).fit(data)
    same_bits(model, undisturbed)
    assert "checkpoint-resumed" in set(model.faults_["kind"])
