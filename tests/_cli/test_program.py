"""`dask dml` as a program: its commands, exit status and errors."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import click
import dask
import pytest
from support.commands import assert_one_line, call, call_json

import dask_dml as dml
from dask_dml._cli import main

COMMANDS = (
    "demo", "split", "ingest", "info", "repartition", "profile", "compare", "fit", "predict",
    "evaluate", "doctor", "chaos", "faults", "attach", "export", "report", "jobs", "logs", "cancel",
)  # fmt: skip


def run_dask(*arguments):
    """Run Dask's own program in a new process."""
    program = Path(sys.executable).with_name("dask")
    return subprocess.run(
        [program, "dml", *map(str, arguments)],
        capture_output=True,
        text=True,
        check=False,
    )


def test_every_command_has_help():
    assert set(main.list_commands(click.Context(main))) == set(COMMANDS)
    for command in COMMANDS:
        text = call(command, "-h").stdout
        assert text.startswith("Usage:")
        assert "--json" in text


@pytest.mark.slow
def test_a_whole_path_on_two_workers(stores, tmp_path):
    """A command that starts a cluster finds the same bits as without."""
    model = tmp_path / "m.zarr"
    found = call_json("fit", stores / "two.zarr", "--model", model, "--workers", "2")
    assert found["stopped"] == "converged"
    coef = dml.load_model(stores / "two-model.zarr").coef_
    assert dml.load_model(model).coef_.tobytes() == coef.tobytes()


@pytest.mark.slow
def test_a_failure_is_one_line_and_status_1(tmp_path):
    done = run_dask("info", tmp_path / "none.zarr")
    assert (done.returncode, done.stdout) == (1, "")
    assert_one_line(done.stderr)


def test_bad_usage_is_status_2():
    done = call("fit", status=2)
    assert done.stdout == ""
    assert "fit [OPTIONS]" in done.stderr


def test_a_scheduler_that_is_not_there(stores, tmp_path):
    arguments = ("--model", tmp_path / "m.zarr", "--scheduler", "tcp://127.0.0.1:9")
    with dask.config.set({"distributed.comm.timeouts.connect": "1s"}):
        done = call("fit", stores / "two.zarr", *arguments, status=1)
    assert done.stderr.splitlines()[-1].startswith("Error: ")
    assert "tcp://127.0.0.1:9" in done.stderr


def test_an_interrupt_is_status_1(monkeypatch, tmp_path):
    def interrupt(store):
        raise KeyboardInterrupt

    monkeypatch.setattr("dask_dml._cli.dataset_commands.open_single_dataset", interrupt)
    result = call("info", tmp_path, status=1)
    assert "Aborted!" in result.stderr
