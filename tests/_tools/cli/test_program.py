"""`dask dml` as a program: its commands, exit status and errors."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules

import click
import dask
import pytest
from support.commands import MODEL_LIBRARIES, assert_one_line, call, call_json, trace_imports
from support.tiers import soak

import dask_dml as dml
from dask_dml._tools import cli
from dask_dml._tools.cli import main

COMMANDS = (
    "demo", "split", "ingest", "info", "repartition", "profile", "compare", "fit", "predict",
    "evaluate", "doctor", "chaos", "faults", "attach", "export", "report", "jobs", "logs", "cancel",
)  # fmt: skip
STUDY_COMMANDS = ("keygen", "run", "rehearse")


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
    assert set(main.list_commands(click.Context(main))) == {*COMMANDS, "study"}
    for command in (*COMMANDS, *(f"study {name}" for name in STUDY_COMMANDS)):
        text = call(*command.split(), "-h").stdout
        assert text.startswith("Usage:")
        assert "--json" in text


def test_the_help_lists_every_command_with_the_first_sentence_of_its_docstring():
    modules = [
        import_module(f"dask_dml._tools.cli.{info.name}") for info in iter_modules(cli.__path__)
    ]
    summaries = {
        member.name: member.get_short_help_str(limit=1_000)
        for module in modules
        for member in vars(module).values()
        if isinstance(member, click.Command) and member.name not in STUDY_COMMANDS
    }
    assert {name: command.help for name, command in main.commands.items()} == summaries


@pytest.mark.parametrize(
    ("line", "status"), [("--help", 0), ("", 2), ("--hlep", 2), ("jbos --json", 2)]
)
@pytest.mark.slow(quick_cases=1, ci_cases=3)
def test_the_help_and_typos_import_no_command_and_no_large_library(line, status):
    _, modules = trace_imports(*line.split(), status=status)
    assert not modules & {command.module for command in main.commands.values()}
    assert not modules & {"dask.array", "pandas", "zarr", *MODEL_LIBRARIES}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["jobs", "faults", "doctor", soak("logs"), soak("cancel")])
def test_a_usage_error_of_a_light_command_imports_no_models_and_no_other_command(name):
    _, modules = trace_imports(name, "--hlep", status=2)
    command_modules = {command.module for command in main.commands.values()}
    assert modules & command_modules == {main.commands[name].module}
    assert not modules & MODEL_LIBRARIES


@pytest.mark.slow
def test_a_whole_path_on_two_workers(stores, tmp_path):
    """A command that starts a cluster finds the same bits as without."""
    model = tmp_path / "m.zarr"
    result = call_json("fit", stores / "two.zarr", "--model", model, "--C", "1", "--workers", "2")
    assert result["stopped"] == "converged"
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
    with dask.config.set({"distributed.comm.timeouts.connect": "100ms"}):
        done = call("fit", stores / "two.zarr", *arguments, status=1)
    assert done.stderr.splitlines()[-1].startswith("Error: ")
    assert "tcp://127.0.0.1:9" in done.stderr


def test_an_interrupt_is_status_1(monkeypatch, tmp_path):
    def interrupt(store):
        raise KeyboardInterrupt

    monkeypatch.setattr("dask_dml._tools.cli.dataset_commands.open_single_dataset", interrupt)
    result = call("info", tmp_path, status=1)
    assert "Aborted!" in result.stderr


def test_a_class_that_is_no_estimator_is_a_usage_error(stores, tmp_path):
    arguments = stores / "two.zarr", "--model", tmp_path / "model.zarr", "--estimator", "summary"
    message = call("fit", *arguments, status=2).stderr
    assert "LogisticRegression" in message
    assert "Summary" not in message
