"""The command-line interface, `dask dml ...`.

Every `dask` command imports this module, so it must import quickly. A subcommand's module is
imported only when that subcommand is run, so commands that need no models must not share a module
with commands that do.
"""

from __future__ import annotations

import traceback
from importlib import import_module
from typing import Any

import click

from dask_dml._tools.cli.error_text import format_for_command, list_user_errors, print_error
from dask_dml._tools.cli.terminal import escape_output
from dask_dml._utils.compat.stdlib import showing_warnings


class LazyCommand(click.Command):
    """Stands in for ``<name>_command`` of a module, in the help and in shell completion.

    ``summary`` is the first sentence of that command's docstring, which a test checks.
    """

    def __init__(self, name: str, module: str, summary: str) -> None:
        super().__init__(name, help=summary)
        self.module = f"{__name__}.{module}"

    def load(self) -> click.Command:
        """Import the real command."""
        command: click.Command = getattr(import_module(self.module), f"{self.name}_command")
        return command


_COMMANDS = (
    LazyCommand("fit", "fit_command", "Fit a model on a dataset or on files, and save it."),
    LazyCommand(
        "predict",
        "predict_command",
        "Write a prediction for each row of a dataset or of files, in input order.",
    ),
    LazyCommand(
        "split", "split_command", "Split files or a dataset into a training set and a test set."
    ),
    LazyCommand(
        "demo",
        "demo_command",
        "Train on the New York flights of 2013, and kill a worker during the fit.",
    ),
    LazyCommand(
        "evaluate",
        "evaluate_command",
        "Evaluate a model on a dataset or on files with a known target.",
    ),
    LazyCommand("jobs", "job_commands", "List the jobs of all users of a cluster, oldest first."),
    LazyCommand(
        "logs", "job_commands", "Print a job's log so far, with the traceback if it has failed."
    ),
    LazyCommand("cancel", "job_commands", "Stop a job, and print its status."),
    LazyCommand(
        "attach",
        "attach_command",
        "Wait for a job, such as one of `dask dml fit --detach`, and save its model.",
    ),
    LazyCommand(
        "export",
        "deploy_commands",
        "Write a saved MODEL, from raw columns to predictions, as ONNX or as an SQL query.",
    ),
    LazyCommand(
        "report",
        "deploy_commands",
        "Write a report on a saved MODEL, with its metrics, important columns and errors.",
    ),
    LazyCommand(
        "ingest", "dataset_commands", "Convert CSV, Parquet or svmlight files to a dataset."
    ),
    LazyCommand("info", "dataset_commands", "Describe a dataset or a model."),
    LazyCommand(
        "repartition",
        "dataset_commands",
        "Copy the dataset at STORE to TARGET with a different layout or block size.",
    ),
    LazyCommand(
        "profile",
        "dataset_commands",
        "Summarize the columns and blocks of a dataset, or of CSV or Parquet files.",
    ),
    LazyCommand("compare", "dataset_commands", "Measure how NEW data has drifted from OLD data."),
    LazyCommand(
        "doctor",
        "doctor_command",
        "Check whether a cluster, and optionally a DATASET, are ready for training.",
    ),
    LazyCommand(
        "chaos",
        "chaos_command",
        "Fit a model while workers are killed, stopped, slowed down or corrupted.",
    ),
    LazyCommand(
        "faults",
        "faults_command",
        "Print the worker fault events that a cluster recorded during fits.",
    ),
    LazyCommand(
        "study",
        "study_command",
        "Train across organizations that share only masked sums (experimental).",
    ),
)


class Commands(click.Group):
    """A click group that imports its commands lazily, and prints their errors as a single line."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)  # Click would sort them.

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, command, remaining = super().resolve_command(ctx, args)
        return name, _load(command), remaining

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command, and print its warnings and the errors that a user can fix as one line."""

        def reword(message: object) -> str:
            """Return one line, in which Python arguments are spelled as the command's options."""
            command = self.get_command(ctx, ctx.invoked_subcommand or "")
            return format_for_command(message, _load(command))

        def show_warning(message: object) -> None:
            click.echo(f"Warning: {reword(message)}", err=True)

        ctx.color = True  # Click would drop some escape codes from a name, which we show as text.
        as_json = "--json" in ctx.args  # A usage error can occur before the option is parsed.
        with escape_output(), showing_warnings(show_warning):
            try:
                return super().invoke(ctx)
            except (BrokenPipeError, click.Abort, click.exceptions.Exit):
                raise  # Click exits quietly, also if a reader such as `head` has left.
            except click.UsageError as error:
                if as_json:
                    print_error(error, error.format_message())
                error.show()
                ctx.exit(error.exit_code)
            except list_user_errors() as error:
                if as_json:
                    print_error(error, reword(error))
                click.echo(f"Error: {reword(error)}", err=True)
                ctx.exit(1)
            except Exception:  # noqa: BLE001 - Python would print it without escapes
                click.echo(traceback.format_exc(), err=True, nl=False)
                ctx.exit(1)


def _load(command: click.Command | None) -> click.Command | None:
    return command.load() if isinstance(command, LazyCommand) else command


_SETTINGS = {"help_option_names": ["-h", "--help"], "show_default": True}


@click.group(name="dml", cls=Commands, commands=_COMMANDS, context_settings=_SETTINGS)
def main() -> None:
    """Train machine learning models on Zarr data of any size.

    A store is a path or an fsspec URL, such as s3://bucket/flights.zarr. Results go to stdout and
    progress to stderr. The exit status is 0 on success, 1 on failure (with a one-line error
    message) and 2 on a usage error. With --json, an error is also printed to stdout as JSON.
    """
