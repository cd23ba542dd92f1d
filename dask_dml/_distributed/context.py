"""A fit's connection to its cluster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from distributed import Client

from dask_dml._distributed.link import ClientLink, measure_link
from dask_dml._distributed.tasks import TaskSubmitter
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._engine.job_context import current_driver
from dask_dml._faults.monitor_client import FaultLog, MonitorClient
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.scope import Scope
from dask_dml._utils.compat.distributed import shorten_batch_interval


@dataclass(frozen=True, eq=False)
class ClusterContext:
    """What the parts of a fit need in order to use the cluster.

    It refers to none of those parts. A reference cycle would keep the user's data on the cluster
    until the garbage collector runs.
    """

    client: Client
    run_id: str
    policy: FaultPolicy
    workers: WorkerRegistry
    monitor: MonitorClient
    tasks: TaskSubmitter
    log: FaultLog
    link: ClientLink
    host: str  # see `get_driver_host`


def get_driver_host() -> str:
    """Return the worker on which the driver runs, or "" if it runs in the client."""
    driver = current_driver()
    return "" if driver is None else driver.address


@contextmanager
def open_context(
    client: Client, run_id: str, scope: Scope, workers: WorkerRegistry, parties: Sequence[str]
) -> Iterator[ClusterContext]:
    """Register a run with the fault monitor, and yield its context."""
    restriction = workers.restriction
    with shorten_batch_interval(client), scope.open_monitor(client, run_id, restriction) as monitor:
        link = ClientLink(round_trip_s=0.0)
        if current_driver() is None:  # The client may be inside the firewall of just one party.
            link = max(measure_link(client, party) for party in parties)
        yield ClusterContext(
            client=client,
            run_id=run_id,
            policy=scope.policy,
            workers=workers,
            monitor=monitor,
            tasks=TaskSubmitter(client, restriction, run_id, avoids_workers=bool(workers.faulty)),
            log=FaultLog(monitor, run_id),
            link=link,
            host=get_driver_host(),
        )
