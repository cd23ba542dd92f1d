"""`dask dml chaos` and `dask dml faults`: output, errors and exit status."""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import dask
import pytest
from click.testing import CliRunner
from support.commands import MODEL_LIBRARIES, trace_imports

import dask_dml as dml
from dask_dml._faults.fault_events import FAULTY, TOPIC, FaultEvent
from dask_dml._tools.cli import main

DEADLINE_S = 60.0


def call(*arguments, status=0):
    """Run a command in this process."""
    result = CliRunner().invoke(main, [str(argument) for argument in arguments])
    assert result.exit_code == status, result.output
    return result


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--kinds", "kill,murder"], "murder: choose from kill, stop, slow, corrupt"),
        (["--corrupt-rate", "0"], "--corrupt-rate"),
        (["--audit", "2"], "--audit"),
        (["--seeds", "many"], "not a number or a range such as 0-19"),
        (["--seeds", "5-3"], "ends before it begins"),
        (["--workers", "0"], "--workers"),
        (["--seconds", "0"], "--seconds"),
    ],
)
def test_bad_usage_of_chaos(arguments, message):
    assert message in call("chaos", *arguments, status=2).stderr


@pytest.fixture
def store(problem, tmp_path):
    return dml.write_dataset(tmp_path / "rows.zarr", problem.X, problem.two, chunks=(128, 6)).url


@pytest.mark.slow
def test_chaos_prints_a_row_for_each_schedule(client, store):
    # The faults of this seed are a stop, a slow worker and a kill, in this order.
    result = call(
        "chaos", "--scheduler", client.scheduler.address, "--store", store,
        "--seeds", "6", "--seconds", "4",
    )  # fmt: skip
    head, row = result.stdout.splitlines()
    assert head.split() == ["seed", "faults", "seconds", "fits", "same"]
    assert row.startswith("6     1 stop, 1 slow, 1 kill ")
    assert row.endswith(" yes")


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--corrupt-rate", "0.3"]], ids=str)
def test_chaos_corrupts_a_worker_which_the_fits_catch(client, store, until, options):
    started_s = time.time()
    result = call(
        "chaos", "--scheduler", client.scheduler.address, "--store", store,
        "--seeds", "0", "--seconds", "0.01", "--kinds", "corrupt", "--json", *options,
    )  # fmt: skip
    trial = json.loads(result.stdout)
    (fault,) = trial["faults"]
    assert trial["is_same"]

    def list_accused():
        events = [message for at_s, message in client.get_events(TOPIC) if at_s >= started_s]
        return {event["worker"] for event in events if event["kind"] == FAULTY}

    until(list_accused, "the scheduler has heard of the faulty worker")
    assert list_accused() == {fault["worker"]}


@pytest.mark.slow
def test_chaos_ends_with_status_1_if_models_differ(client, store, monkeypatch):
    numbers = itertools.count()
    monkeypatch.setattr("dask_dml._tools.cli.chaos_command._fit", lambda *arguments: next(numbers))
    result = call(
        "chaos", "--scheduler", client.scheduler.address, "--store", store,
        "--seeds", "1", "--seconds", "0.5", "--kinds", "slow", "--json", status=1,
    )  # fmt: skip
    (trial,) = map(json.loads, result.stdout.splitlines())
    assert trial["is_same"] is False


@pytest.fixture
def event(client):
    """An event on the cluster's topic, different from all others."""
    seen = f"seen {time.time_ns()}"
    event = FaultEvent(time.time(), "worker-lost", "tcp://192.0.2.7:1", seen, "told", 1.5, 4)
    client.log_event(TOPIC, event.as_message())
    return event


def test_faults_prints_a_table(client, event):
    head, *rows = call("faults", "--scheduler", client.scheduler.address).stdout.splitlines()
    assert head.split() == ["when", "kind", "worker", "cost", "s", "blocks", "what"]
    (row,) = (row for row in rows if event.evidence in row)
    assert row.split()[1:5] == ["worker-lost", "tcp://192.0.2.7:1", "1.5", "4"]
    assert row.endswith("; told")


@pytest.mark.slow
def test_faults_imports_no_models(client, event):
    output, modules = trace_imports("faults", "--scheduler", client.scheduler.address)
    assert event.evidence in output
    assert not modules & MODEL_LIBRARIES


@pytest.mark.slow
def test_faults_follows_events_until_control_c(client, event):
    """Prints each event once, whether it came before the command or after."""
    program = Path(sys.executable).with_name("dask")
    command = [program, "dml", "faults", "--scheduler", client.scheduler.address]
    with subprocess.Popen(
        [*command, "--follow", "--json"], stdout=subprocess.PIPE, text=True
    ) as process:
        lines = map(json.loads, process.stdout)
        found = next(line for line in lines if line["evidence"] == event.evidence)
        assert FaultEvent.from_message(found) == event
        later = {**event.as_message(), "evidence": "seen later"}
        client.log_event(TOPIC, later)
        assert next(line for line in lines if line["evidence"] == "seen later") == later
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 0


def test_faults_without_a_scheduler_ends_with_status_1():
    with dask.config.set({"distributed.comm.timeouts.connect": "1s"}):
        failed = call("faults", "--scheduler", "tcp://127.0.0.1:9", status=1)
    assert failed.stderr.splitlines()[-1].startswith("Error: ")
