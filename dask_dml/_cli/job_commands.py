"""The `dask dml` commands for jobs: jobs, logs, cancel and attach."""

from __future__ import annotations

import sys
from concurrent.futures import CancelledError
from contextlib import redirect_stdout

import click
import pandas as pd
from distributed import Client
from sklearn.base import BaseEstimator

from dask_dml._base.persistence import save
from dask_dml._cli.common import json_option, open_cluster, overwrite_option, print_result
from dask_dml._cli.fit_command import summarize_fit
from dask_dml._data.zarr.archive import check_model_free
from dask_dml._jobs.api import attach, jobs
from dask_dml._jobs.estimators import get_saved_part
from dask_dml._jobs.handle import Job
from dask_dml._jobs.messages import summarize_error
from dask_dml._utils.paths import as_local_path, without_secrets
from dask_dml.errors import DaskDMLError, FitError, StoreError

_scheduler_option = click.option(
    "--scheduler", metavar="ADDRESS", required=True, help="Scheduler of the cluster."
)


def _connect(scheduler: str) -> Client:
    """Return a client that stays open until the command ends."""
    return click.get_current_context().with_resource(open_cluster(scheduler, None))


@click.command("jobs")
@_scheduler_option
@json_option
def jobs_command(scheduler: str) -> None:
    """List the jobs of all users of a cluster, oldest first.

    A job is queued, running, finished, failed or cancelled. The times of its start and of its last
    progress are in UTC.
    """
    table = jobs(_connect(scheduler))
    for column in ("started", "progressed"):
        table[column] = table[column].dt.strftime("%Y-%m-%dT%H:%M:%SZ")
    text = "no jobs" if table.empty else _format_table(table.fillna("-"))
    print_result({"jobs": table.to_dict("records")}, text)


def _format_table(table: pd.DataFrame) -> str:
    """Align columns of text on the left, which pandas does not offer."""
    rows = [tuple(table.columns), *table.itertuples(index=False)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


@click.command("logs")
@click.argument("name")
@_scheduler_option
@json_option
def logs_command(name: str, scheduler: str) -> None:
    """Print a job's log so far, with the traceback if it has failed."""
    log = attach(name, _connect(scheduler)).logs()
    print_result({"job": name, "log": log}, log.removesuffix("\n"))


@click.command("cancel")
@click.argument("name")
@_scheduler_option
@json_option
def cancel_command(name: str, scheduler: str) -> None:
    """Stop a job, and print its status. A job that has already ended is left alone."""
    job = attach(name, _connect(scheduler))
    job.cancel()
    print_result({"job": name, "status": job.status})


@click.command("attach")
@click.argument("name")
@click.option(
    "--model",
    metavar="STORE",
    help="Output path for the fitted model; not needed if the job writes the model itself.",
)
@_scheduler_option
@overwrite_option
@json_option
def attach_command(name: str, model: str | None, scheduler: str, overwrite: bool) -> None:
    """Wait for a job, such as one of `dask dml fit --detach`, and save its model.

    The job stays on the cluster, so the command can be repeated. Ctrl-C does not stop the job.
    """
    client = _connect(scheduler)
    job = attach(name, client)
    destination = model or job.output
    if destination is None:
        raise click.UsageError(f"job {name!r} does not write its model: give a path with --model")
    is_saved_by_job = _is_output(destination, job)
    if is_saved_by_job:
        fitted = _wait_for_model(job)
        _check_written(job, client)
    else:
        check_model_free(destination, overwrite)
        fitted = _wait_for_model(job)
        is_refitted_search = hasattr(fitted, "best_estimator_")
        save(
            get_saved_part(fitted) if is_refitted_search else fitted,
            destination,
            overwrite=overwrite,
        )
    print_result({"model": without_secrets(destination), **summarize_fit(fitted)})


def _is_output(location: str, job: Job) -> bool:
    """Whether the job itself writes its model to this location."""
    return job.output is not None and _normalize(location) == _normalize(job.output)


def _normalize(location: str) -> str:
    """Spell a path or URL in a form that can be compared with others."""
    path = as_local_path(location)
    return without_secrets(location).rstrip("/") if path is None else str(path.resolve())


def _wait_for_model(job: Job) -> BaseEstimator:
    try:
        with redirect_stdout(sys.stderr):  # What the job has printed would spoil the JSON.
            return job.result()
    except (DaskDMLError, CancelledError, KeyboardInterrupt):
        raise
    except BaseException as error:  # A job runs its owner's code, which may even call sys.exit.
        raise FitError(
            f"job {job.name!r} raised {summarize_error(error)}; see `dask dml logs`"
        ) from error


def _check_written(job: Job, client: Client) -> None:
    """Raise StoreError if a finished job has failed to write its model."""
    errors = jobs(client).set_index("name")["error"]
    if errors.get(job.name):  # `Job.result` has already warned of the cause.
        raise StoreError(
            f"job {job.name!r} could not write to {job.output}, so its model is only on the "
            "cluster: attach again with another path as --model"
        )
