"""The `dask dml attach` command."""

from __future__ import annotations

import sys
from concurrent.futures import CancelledError
from contextlib import redirect_stdout

import click
from distributed import Client
from sklearn.base import BaseEstimator

from dask_dml._call.jobs.estimators import get_saved_part
from dask_dml._call.jobs.handle import Job
from dask_dml._call.jobs.lookup import attach, jobs
from dask_dml._call.jobs.messages import summarize_error
from dask_dml._data.models.persistence import save
from dask_dml._data.zarr.archive import check_model_free
from dask_dml._tools.cli.common import (
    output_options,
    overwrite_option,
    print_result,
    scheduler_option,
    use_scheduler,
)
from dask_dml._tools.cli.fitting import summarize_fit
from dask_dml._utils.paths import as_local_path, without_secrets
from dask_dml.errors import DaskDMLError, FitError, StoreError


@click.command("attach")
@click.argument("name")
@click.option(
    "--model",
    metavar="STORE",
    help="Output path for the fitted model; not needed if the job writes the model itself.",
)
@scheduler_option
@overwrite_option
@output_options
def attach_command(name: str, model: str | None, scheduler: str, overwrite: bool) -> None:
    """Wait for a job, such as one of `dask dml fit --detach`, and save its model.

    The job stays on the cluster, so the command can be repeated. Ctrl-C does not stop the job.
    """
    client = use_scheduler(scheduler)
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
