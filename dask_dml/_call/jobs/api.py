"""The public function that starts a job."""

from __future__ import annotations

from collections.abc import Mapping
from inspect import signature
from pathlib import Path
from typing import Any

from distributed import Client
from sklearn.base import BaseEstimator

from dask_dml._call.jobs.call import Call
from dask_dml._call.jobs.estimators import check_takes_input, collect_functions
from dask_dml._call.jobs.handle import Job
from dask_dml._call.jobs.output import Output
from dask_dml._call.jobs.placement import refuse_parties
from dask_dml._call.jobs.submission import read_expiry_s, start_job
from dask_dml._call.runtime.runtime import Runtime, get_runtime
from dask_dml._call.runtime.supervision import open_scope
from dask_dml._faults.client import require_client
from dask_dml._faults.python_versions import check_cluster_python
from dask_dml._faults.worker_demand import claim_cluster
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.distributed import fetch_idle_timeout_s
from dask_dml._utils.paths import check_options
from dask_dml.errors import FaultWarning, IncompatibleError


def submit(
    estimator: Any,
    X: Any,
    y: Any = None,
    *,
    name: str | None = None,
    output: str | Path | None = None,
    storage_options: Mapping[str, Any] | None = None,
    **fit_params: Any,
) -> Job:
    """Start fitting an estimator on the cluster, and return without waiting for it.

    The fit runs on a worker. It continues if this client disconnects, and moves to another worker
    if its own is lost. Any client of the cluster can collect the model with `attach`. A worker
    process drives one job at a time, and further jobs are queued.

    Parameters
    ----------
    estimator : estimator, pipeline or search
        It is left unchanged; the job fits a copy. Its `Runtime`, if it has one, names the cluster.
        Otherwise the current client's cluster is used.
    X, y : see the estimator's `fit`
        Persisted data stays on the cluster until the job has ended.
    name : str, optional
        The name by which `attach` finds the job. By default, a unique name is generated. The name
        of a job that has ended can be used again.
    output : str or Path, optional
        A folder or URL of this job's own, to which the workers write its status, its log, its state
        and at last its model, for `load_model`. Of a search, that is the ``best_estimator_``. If
        the cluster is lost, the same call continues the job on any other. If a worker is free,
        `submit` waits for it to check the output, for at most 20 seconds; otherwise `Job.result`
        raises what is wrong with it.
    storage_options : dict, optional
        Filesystem options for an `output` that is a URL, such as credentials. They are sent to the
        workers, and never written.
    **fit_params
        Further arguments for the estimator's `fit`.

    Returns
    -------
    Job

    Raises
    ------
    ClusterError
        If there is no client, if a queued or running job has the name or the output, if the
        estimator cannot be pickled, or if the checkpoint or output exists only on this machine.
    IncompatibleError
        If the data belongs to several parties, if the runtime keeps the driver in the client, if
        there is an `output` and `save` cannot store the estimator, or if X is lazy and the
        estimator is a ``CalibratedClassifierCV``.
    StoreError
        If `output` cannot be written, holds anything but this job on this data, or is still being
        written from another cluster.

    Warns
    -----
    FaultWarning
        If there is no `output`, and the cluster's idle timeout would end the result before it
        expires.

    Examples
    --------
    >>> import dask.array as da
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import Ridge
    >>> from distributed import Client
    >>> X = da.random.default_rng(0).normal(size=(1_000, 2), chunks=(250, 2))
    >>> with Client(processes=False, dashboard_address=None):
    ...     job = dml.submit(Ridge(alpha=1e-6), X, 3 * X[:, 0], name="nightly")
    ...     model = job.result()
    >>> job.status, round(float(model.coef_[0]), 3)
    ('finished', 3.0)
    """
    if not callable(getattr(estimator, "fit", None)) or isinstance(estimator, type):
        raise TypeError(f"submit(estimator=...) must be an estimator, got {estimator!r}")
    is_valid_name = isinstance(name, str) and name != ""
    if name is not None and not is_valid_name:
        raise TypeError(f"submit(name=...) must be a non-empty string or None, got {name!r}")
    runtime = get_runtime(estimator) or Runtime()
    if runtime.stays_in_client:
        raise IncompatibleError(
            f"submit runs the fit on a worker, but the estimator has {runtime}: remove that "
            "runtime, or call fit instead"
        )
    refuse_parties([X], "submit")
    check_takes_input(estimator, X)
    client = require_client(runtime.client, "submit")
    check_options(storage_options, output, "output")
    storage = None if output is None else Output.prepare(output, storage_options, estimator)

    with open_scope(estimator), claim_cluster(client) as claim:
        check_cluster_python(client)
        call = Call(_fit, (estimator, X, y), fit_params)
        if storage is None:
            _warn_of_idle_timeout(client)
        job = start_job(client, call, claim.key, name=name, output=storage)
        if storage is not None:
            job._raise_if_output_refused()
            job._functions = collect_functions(estimator)
        job._keep_workers()
    return job


def _fit(
    estimator: BaseEstimator, X: object, y: object, **fit_params: object
) -> tuple[BaseEstimator, None]:
    """Fit the estimator. Return it for any client, and None as the caller's private result."""
    takes_only_labels = list(signature(estimator.fit).parameters) == ["y"]  # such as LabelEncoder
    if takes_only_labels and y is None:
        estimator.fit(X, **fit_params)
    else:
        estimator.fit(X, y, **fit_params)
    return estimator, None


def _warn_of_idle_timeout(client: Client) -> None:
    try:
        idle_timeout_s = fetch_idle_timeout_s(client)
    except ValueError:
        return  # The scheduler runs no code of its clients, so it will refuse the job too.
    expiry_s = read_expiry_s()
    if idle_timeout_s < expiry_s:
        warn_at_call_site(
            f"this cluster has an idle timeout of {idle_timeout_s:g} s, and the job's "
            f"result is lost when it shuts down, instead of being kept for {expiry_s / 3600:.3g} h "
            "(dml.job-expiry): pass output=... to have the model written to storage",
            FaultWarning,
        )
