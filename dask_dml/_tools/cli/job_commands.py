"""The `dask dml` commands for jobs that need no models: jobs, logs and cancel."""

from __future__ import annotations

import click
import pandas as pd

from dask_dml._call.jobs.lookup import attach, jobs
from dask_dml._escapes import escape_cell
from dask_dml._tools.cli.common import output_options, print_result, scheduler_option, use_scheduler


@click.command("jobs")
@scheduler_option
@output_options
def jobs_command(scheduler: str) -> None:
    """List the jobs of all users of a cluster, oldest first.

    A job is queued, running, finished, failed or cancelled. The times of its start and of its last
    progress are in UTC.
    """
    table = jobs(use_scheduler(scheduler))
    for column in ("started", "progressed"):
        table[column] = table[column].dt.strftime("%Y-%m-%dT%H:%M:%SZ")
    text = "no jobs" if table.empty else _format_table(table.fillna("-"))
    print_result({"jobs": table.to_dict("records")}, text)


def _format_table(table: pd.DataFrame) -> str:
    """Align columns of text on the left, which pandas does not offer."""
    rows = [tuple(table.columns), *table.map(escape_cell).itertuples(index=False)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


@click.command("logs")
@click.argument("name")
@scheduler_option
@output_options
def logs_command(name: str, scheduler: str) -> None:
    """Print a job's log so far, with the traceback if it has failed."""
    log = attach(name, use_scheduler(scheduler)).logs()
    print_result({"job": name, "log": log}, log.removesuffix("\n"))


@click.command("cancel")
@click.argument("name")
@scheduler_option
@output_options
def cancel_command(name: str, scheduler: str) -> None:
    """Stop a job, and print its status. A job that has already ended is left alone."""
    job = attach(name, use_scheduler(scheduler))
    job.cancel()
    print_result({"job": name, "status": job.status})
