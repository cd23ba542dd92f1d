"""Keeps a fit with its data in this process, or moves it to a worker if the client is far."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeGuard

from dask.sizeof import sizeof
from distributed import Client

from dask_dml._call.jobs.call import Call, ResultParts, names_files
from dask_dml._call.jobs.messages import CannotDriveError
from dask_dml._call.runtime.runtime import Runtime, get_runtime
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.rows import get_parties
from dask_dml._distributed.link import measure_link
from dask_dml._distributed.locality import is_worth_sending, read_small_bytes
from dask_dml._engine.job_context import current_driver
from dask_dml._faults.client import cluster_client, current_client, is_in_task, require_client
from dask_dml._faults.policy import Restriction
from dask_dml._faults.scope import Scope, current_policy
from dask_dml._faults.shortage import fetch_shortage, wait_for_workers
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.distributed import is_connected, runs_its_workers
from dask_dml._utils.compat.xarray import is_unread
from dask_dml._utils.objects import get_library
from dask_dml.errors import IncompatibleError, PerformanceWarning

# If all workers drive other jobs for this many seconds, a call is driven from the client instead.
_MAX_QUEUE_S = 5.0


def keep_with_data(scope: Scope, model: object, data: Sequence[object]) -> None:
    """Have a call do without the cluster if its data is in memory, and is not worth sending.

    That is left to a `Runtime`, an annotation, or an enclosing search or job, if there is one.
    """
    if get_runtime(model) is not None or not _are_in_memory(data):
        scope.is_local = False
    elif not (scope.has_driver or current_driver() is not None or is_in_task()):
        client = current_client()
        scope.is_local = (
            _is_usable(client)
            and Restriction.current() == Restriction()
            and not is_worth_sending(sum(map(_measure_bytes, data)), client)
        )


def _are_in_memory(data: Sequence[object]) -> bool:
    """Whether the arguments of a call, of which X is the first, are all in this process."""
    if not data or any(map(names_files, data)) or any(map(_is_lazy, data)):
        return False
    return hasattr(data[0], "shape") or isinstance(data[0], Sequence | dict)  # unlike a store


def _measure_bytes(value: object) -> int:
    measure = getattr(type(value), "estimated_size", sizeof)  # Dask cannot measure Polars' tables.
    return int(measure(value))


def _is_usable(client: object) -> TypeGuard[Client]:
    return isinstance(client, Client) and not client.asynchronous and is_connected(client)


def try_as_job(
    scope: Scope,
    function: Callable[..., ResultParts],
    args: tuple[object, ...],
    kwargs: Mapping[str, object],
) -> ResultParts | None:
    """Return the result of the call as a job, or None if it should run in this process.

    ``args[0]`` is the estimator. A call inside another wrapped call or a job always runs here.
    """
    if not args or scope.has_driver or current_driver() is not None:
        return None
    scope.has_driver = True
    estimator, *data = args
    runtime = get_runtime(estimator)
    data += kwargs.values()
    if scope.is_local or (client := _choose_cluster(runtime, estimator, data)) is None:
        return None
    # Imported lazily: jobs need Zarr and the dashboard, and most fits run in this process.
    from dask_dml._call.jobs.submission import run_as_job

    must_move = runtime is not None and runtime.driver == "worker"
    max_queue_s = math.inf if must_move else _MAX_QUEUE_S
    try:
        return run_as_job(client, Call(function, args, kwargs), max_queue_s)
    except CannotDriveError as error:
        if must_move:
            raise
        warn_at_call_site(
            f"the fit is driven from this process, which is slow because "
            f"{measure_link(client)}. It cannot move to a worker, since {error}. "
            "Runtime(driver='client') silences this warning",
            PerformanceWarning,
        )
        return None


def _choose_cluster(
    runtime: Runtime | None, estimator: object, data: Sequence[object]
) -> Client | None:
    """Return the client whose cluster should host the driver, or None to keep it here."""
    if (runtime is not None and runtime.stays_in_client) or is_in_task():
        return None
    if runtime is not None and runtime.driver == "worker":
        refuse_parties(data, "Runtime(driver='worker')")
        return require_client(runtime.client, "Runtime(driver='worker')")
    return _choose_distant_cluster(runtime, estimator, data)


def _choose_distant_cluster(
    runtime: Runtime | None, estimator: object, data: Sequence[object]
) -> Client | None:
    """Return the call's client if it needs a cluster that is far away, and otherwise None."""
    given_client = None if runtime is None else runtime.client
    client = given_client or current_client()
    if not _is_usable(client) or runs_its_workers(client) or any(map(get_parties, data)):
        return None
    # Transformers and functions compute wherever Dask's configuration says.
    follows_dask_config = runtime is None and not hasattr(estimator, "runtime")
    if follows_dask_config and cluster_client() is None:
        return None
    if not _needs_cluster(runtime, estimator, data):
        return None
    wait_for_workers(client, partial(fetch_shortage, client), current_policy().wait_for_workers_s)
    return None if measure_link(client).is_near else client


def _needs_cluster(runtime: Runtime | None, estimator: object, data: Sequence[object]) -> bool:
    """Whether a call would use the cluster at all, rather than compute in this process."""
    if runtime is not None or any(map(_is_lazy, data)):
        return True
    # A vectorizer with ``input="filename"`` opens the files in this process.
    if data and names_files(data[0]) and getattr(estimator, "input", "") != "filename":
        return True
    # Transformers fit in-memory data in this process. Models do so only if the data is small.
    is_dict_of_models = isinstance(estimator, Mapping)
    is_model = is_dict_of_models or hasattr(estimator, "runtime") or hasattr(estimator, "predict")
    return is_model and sum(map(_measure_bytes, data)) > read_small_bytes()


def _is_lazy(value: object) -> bool:
    if container_of(value).is_lazy:
        return True
    if get_library(value) == "xarray":
        return hasattr(value, "variable") and is_unread(value)
    return hasattr(value, "chunks") and hasattr(value, "dtype")  # such as arrays of Zarr and HDF5


def refuse_parties(data: Sequence[object], what: str) -> None:
    """Raise IncompatibleError if any of the data belongs to parties."""
    if any(map(get_parties, data)):
        raise IncompatibleError(
            f"{what} puts the driver on a worker, where it would see the sums of all parties: "
            "call fit with the default driver, which stays in the client for such data"
        )
