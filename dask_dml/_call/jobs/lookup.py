"""The public functions that look up and list jobs. They must not import scikit-learn."""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd
from distributed import Client, Scheduler

from dask_dml._call.jobs.handle import Job, unknown_job_error
from dask_dml._call.jobs.messages import JobSummary
from dask_dml._faults.client import require_client, require_connection, require_synchronous
from dask_dml._faults.python_versions import check_scheduler_python
from dask_dml._faults.scope import Scope


def attach(name: str, client: Client | None = None) -> Job:
    """Return a job that this client or another one has started on the cluster.

    Parameters
    ----------
    name : str
        The name that was given to `submit`, or that an error of `fit` mentions.
    client : distributed.Client, optional
        A client of the job's cluster. The default is the current client.

    Returns
    -------
    Job

    Raises
    ------
    ClusterError
        If there is no client, or the cluster has no such job. A job is removed when `Job.forget` is
        called, or 24 hours after it has ended (``dml.job-expiry`` in Dask's configuration).

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import Ridge
    >>> from distributed import Client
    >>> with Client(processes=False, dashboard_address=None):
    ...     job = dml.submit(Ridge(), [[0.0], [1.0]], [0.0, 1.0], name="nightly")
    ...     dml.attach("nightly").result()
    Ridge()
    """
    client = require_client(client, "attach")
    summaries = {summary["name"]: summary for summary in _fetch_summaries(client)}
    if name not in summaries:
        raise unknown_job_error(client, name, list(summaries))
    summary = summaries[name]
    job = Job(client, name, summary["token"], output=summary["output"] or None)
    job._status = summary["status"]
    job._keep_workers()
    return job


def jobs(client: Client | None = None) -> pd.DataFrame:
    """List the jobs of all users of a cluster, oldest first.

    Parameters
    ----------
    client : distributed.Client, optional
        The default is the current client.

    Returns
    -------
    DataFrame
        One row for the latest job of each name, and for each earlier one whose model could not be
        written to its output. These are the columns:

        - ``name``: what to pass to `attach`.
        - ``owner``: the user and the machine that have submitted it, as they call themselves.
        - ``status``: see `Job.status`.
        - ``started``, ``progressed``: when it first ran, and when it last began a stage or finished
          a round or a candidate. Both are in UTC, and NaT until the job has run.
        - ``error``: its error in one line, or "".

    Raises
    ------
    ClusterError
        If there is no client.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import Ridge
    >>> from distributed import Client
    >>> with Client(processes=False, dashboard_address=None):
    ...     model = dml.submit(Ridge(), [[0.0], [1.0]], [0.0, 1.0], name="nightly").result()
    ...     dml.jobs()[["name", "status"]]
          name    status
    0  nightly  finished
    """
    summaries = _fetch_summaries(require_client(client, "jobs"))
    table = pd.DataFrame(list(summaries), columns=list(JobSummary.__annotations__))
    for column in ("started", "progressed"):
        times = pd.to_datetime(table[f"{column}_s"].astype(float), unit="s", utc=True)
        table[column] = times.dt.as_unit("ms")
    return table[["name", "owner", "status", "started", "progressed", "error"]]


def _fetch_summaries(client: Client) -> Sequence[JobSummary]:
    require_synchronous(client)
    require_connection(client)
    check_scheduler_python(client)

    # Before the first job, a request to the board would put a traceback in Dask's log.
    def list_jobs(dask_scheduler: Scheduler) -> object:
        handler = dask_scheduler.handlers.get("dml_job_list")
        return () if handler is None else handler()

    with Scope():
        summaries: Sequence[JobSummary] = client.run_on_scheduler(list_jobs)
    return summaries
