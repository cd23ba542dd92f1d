"""`supervise`, the public form of the scope in which this package's own calls run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import ParamSpec, TypeVar
from weakref import finalize

import pandas as pd
from distributed import Client

from dask_dml._call.monitoring.history import describe_fault, tabulate_faults
from dask_dml._call.runtime.runtime import get_runtime
from dask_dml._data.collections.coordinates import check_same_rows
from dask_dml._data.memory.task_gate import gating_local_tasks
from dask_dml._faults.client import cluster_client
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.scope import RecordedFault, Scope, current_owner
from dask_dml._utils.compat.distributed import is_connected, using_client
from dask_dml._utils.pipelines import list_running_steps
from dask_dml.errors import ClusterError

P = ParamSpec("P")
T = TypeVar("T")

# The faults of an estimator's latest fit, by its `id`, since it need not be hashable. As an
# attribute, they would be saved and hashed, so that a lost worker would change the fitted step.
_faults_by_step: dict[int, list[RecordedFault]] = {}


class Supervision(Scope):
    """The scope that `supervise` yields."""

    @property
    def faults(self) -> pd.DataFrame:
        """One row for each fault event in the scope, with the columns of a model's ``faults_``."""
        return tabulate_faults(
            [describe_fault(fault.event, fault.round) for fault in self.list_faults()]
        )

    def give_up(self, message: str) -> None:
        """Do nothing, since a user who catches the error may add workers and try again."""


@contextmanager
def supervise(
    client: Client | None = None, faults: FaultPolicy | None = None
) -> Iterator[Supervision]:
    """Make the Dask computations in a ``with`` block survive lost, frozen and paused workers.

    The calls of this package are always supervised. This gives the same protection to your own
    computations, such as writing lazy predictions. It also sets the fault policy of all calls in
    the block, except those of estimators that have a `Runtime`.

    If memory is short, fewer tasks run at once, with or without a cluster.

    Parameters
    ----------
    client : distributed.Client, optional
        The client whose cluster is watched. It is the current client inside the block. By default,
        the current client is used; without one, there is nothing to watch.
    faults : FaultPolicy, optional
        How to handle workers that fail. The default is the policy of an enclosing `supervise`, or
        else ``FaultPolicy()``. It applies to the thread that enters the block.

    Yields
    ------
    scope
        ``scope.faults`` is a DataFrame with one row for each fault event, like a model's
        ``faults_``. It can be read during and after the block.

    Raises
    ------
    NoWorkersError
        If a computation has had no usable worker for ``faults.wait_for_workers_s`` seconds.
    ClusterError
        If a task kills every worker that runs it, if the scheduler stops answering, or if the
        client is closed or asynchronous.
    TypeError
        If an argument has the wrong type.

    Examples
    --------
    >>> import dask.array as da
    >>> import dask_dml as dml
    >>> from distributed import Client
    >>> policy = dml.FaultPolicy(wait_for_workers_s=60)
    >>> with Client(processes=False, dashboard_address=None), dml.supervise(faults=policy) as scope:
    ...     total = da.ones(1_000, chunks=100).sum().compute()
    >>> float(total), scope.faults.columns[:4].tolist()
    (1000.0, ['when', 'round', 'kind', 'worker'])
    """
    if not isinstance(client, Client | None):
        raise TypeError(
            f"supervise(client=...) must be a distributed.Client or None, got "
            f"{type(client).__name__}; a policy is passed as faults=..."
        )
    if not isinstance(faults, FaultPolicy | None):
        raise TypeError(
            f"supervise(faults=...) must be a dask_dml.FaultPolicy or None, got "
            f"{type(faults).__name__}"
        )
    with ExitStack() as opened:
        if client is not None:
            opened.enter_context(using_client(client))
        scope = opened.enter_context(Supervision(faults))
        opened.enter_context(gating_local_tasks())
        if client is None:
            client = cluster_client()
        if client is not None:
            if not is_connected(client):
                raise ClusterError(
                    f"supervise needs a connected client, but this one is {client.status}: create "
                    "a new distributed.Client"
                )
            scope.watch(client)
        yield scope


def open_scope(estimator: object) -> Scope:
    """Return the scope for a call on an estimator, with the policy of its `Runtime`, if any."""
    runtime = get_runtime(estimator)
    return Scope(None if runtime is None else runtime.faults, owner=estimator)


def keep_faults(step: object, scope: Scope) -> None:
    """Keep the faults of a fit for `list_earlier_faults`, as a transformer has no ``faults_``."""
    _faults_by_step.pop(id(step), None)
    if faults := scope.list_faults():
        _faults_by_step[id(step)] = faults
        finalize(step, _faults_by_step.pop, id(step), None)


def list_earlier_faults() -> list[RecordedFault]:
    """If the last step of a pipeline is being fitted, return the faults of the other steps."""
    steps = list_running_steps()
    if not steps or steps.pop() is not current_owner():
        return []
    return [fault for step in steps for fault in _faults_by_step.get(id(step), ())]


def supervised(function: Callable[P, T]) -> Callable[P, T]:
    """Run a method, or a function whose first argument is an estimator, in `open_scope`.

    A function must call that argument ``model``, so that it is also found as a keyword.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        estimator = args[0] if args else kwargs.get("model")
        with open_scope(estimator):
            check_same_rows(*args, *kwargs.values())
            return function(*args, **kwargs)

    return call
