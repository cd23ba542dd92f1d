"""The workers of a cluster that a job may use, and the job's claim on the cluster."""

from __future__ import annotations

import functools
import logging
import math
import statistics
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent import futures
from contextlib import contextmanager
from typing import Any

import dask
from dask.utils import parse_bytes, parse_timedelta
from distributed import Client, SpecCluster, Status
from distributed.comm.addressing import get_address_host
from distributed.protocol.pickle import dumps
from tornado.ioloop import PeriodicCallback

from dask_dml._data.compute import (
    PATIENCE_S,
    PRESENCE,
    Shortage,
    fetch_workers,
    find_shortage,
    require_synchronous,
    submit_presence,
    wait_for_workers,
)
from dask_dml._data.parties.federated_dataset import owned_workers
from dask_dml._distributed.client import REFUSALS, in_loop
from dask_dml._distributed.faults.policy import Restriction
from dask_dml._distributed.faults.worker_plugins import importer
from dask_dml._utils.version import __version__
from dask_dml.errors import NoWorkersError, WorkerPackageError

logger = logging.getLogger(__name__)

# Status of workers that may be given work. Workers that are paused for memory will go on.
_ABLE = ("init", "running", "paused")
_LOOPBACK = ("127.0.0.1", "::1")
# Seconds that workers have to report their version. Slower ones are admitted later.
_ANSWER_S = 3.0
# Seconds between two looks at a cluster's workers.
_CHECK_S = 1.0


class WorkerRegistry:
    """The workers of a cluster that a job may use.

    Waits for workers that are starting: for the first one at most ``patience_s`` seconds, and also
    for those of ``owners`` if the cluster has none yet. Advice on the workers' memory depends on
    ``data_bytes``.

    ClusterError says that the client is asynchronous, NoWorkersError that there is no worker in
    time, none that the caller allows or none of an owner, and WorkerPackageError that workers lack
    this version of the package.
    """

    def __init__(
        self,
        client: Client,
        patience_s: float = PATIENCE_S,
        owners: Sequence[str] = (),
        data_bytes: float = 0.0,
    ) -> None:
        require_synchronous(client)
        self._client = client
        self._data_bytes = data_bytes
        self.restriction = Restriction.current()  # to the workers that the caller allows
        # The scheduler's entries for all workers, and for those that may be given work.
        self._workers: dict[str, dict[str, Any]] = {}
        self._able: dict[str, dict[str, Any]] = {}
        self._refused: set[str] = set()
        self._refreshed_s = -math.inf
        # Workers that were asked for their version of this package, and are not admitted yet.
        self.newcomers: dict[str, futures.Future[str]] = {}
        # Threads of each worker that has been admitted.
        self.threads: dict[str, int] = self.refresh()
        if why := self._explain_exclusion():
            raise NoWorkersError(why)
        # Workers of a cluster that is starting come one by one.
        self._owners = () if self._workers else tuple(owners)
        wait_for_workers(client, self.shortage, patience_s)
        self._owners = tuple(owners)
        if absent := self.absent_owners:
            there = "; ".join(
                f"{worker.get('name')} ({', '.join(worker.get('resources') or ['no resources'])})"
                for worker in self._workers.values()
            )
            raise NoWorkersError(
                f"owner {absent[0]!r} has no worker, and nobody else may have its data: there are "
                f"{there}. Start one with dask worker --name {absent[0]}-0, or with --resources "
                f"{absent[0]}=1"
            )
        self.threads = self.refresh()
        misfits = self._refuse_misfits(self.threads)
        self.newcomers = {}
        if misfits:
            listed = "; ".join(f"{worker}: {found}" for worker, found in sorted(misfits.items()))
            raise WorkerPackageError(
                f"the workers need dask_dml {__version__}, as here, and have: {listed}. Install it "
                f"where they run (pip install dask-dml=={__version__}, in their image or by "
                "client.register_plugin(distributed.PipInstall([...])))"
            )

    def refresh(self, max_age_s: float = 0.0) -> dict[str, int]:
        """Ask the scheduler for its workers, unless the last answer is recent enough.

        Returns the threads of each worker, in a fixed order. Newcomers that have not reported their
        version are left out, so that they cost nothing while they import this package.
        """
        now_s = time.monotonic()
        if now_s - self._refreshed_s >= max_age_s:
            self._refreshed_s = now_s
            self._workers = fetch_workers(self._client)
            workers = sorted(self._workers.items())
            allowed = {a: w for a, w in workers if self.restriction.threads(a, w)}
            preferred = {a: w for a, w in allowed.items() if self.restriction.is_named(a, w)}
            self._able = {a: w for a, w in (preferred or allowed).items() if w["status"] in _ABLE}
            # A newcomer whose answer was an error was starting or leaving, and is asked again.
            self.newcomers = {
                worker: asked
                for worker, asked in self.newcomers.items()
                if worker in self._able and (_answer(asked) or not asked.done())
            }
        left_out = self._refused | {w for w, asked in self.newcomers.items() if not _answer(asked)}
        return {
            address: max(self.restriction.threads(address, worker), 1)
            for address, worker in self._able.items()
            if address not in left_out
        }

    @property
    def paused(self) -> frozenset[str]:
        """Workers that are paused, by their memory limit or as suspects."""
        return frozenset(at for at, worker in self._able.items() if worker["status"] == "paused")

    def workers_of(self, owner: str) -> list[str]:
        """Workers of an owner, see `owned_workers`; all workers for an empty name."""
        if not owner:
            return [worker for worker in self._able if worker not in self._refused]
        return owned_workers(owner, self._able)

    @property
    def bandwidth(self) -> float:
        """Bytes per second between workers, as Dask has measured it."""
        usual = {"total": parse_bytes(dask.config.get("distributed.scheduler.bandwidth"))}
        workers = self._able.values()
        measured = [worker.get("metrics", {}).get("bandwidth", usual) for worker in workers]
        return statistics.median(float(each["total"]) for each in measured or [usual])

    @property
    def are_on_this_machine(self) -> bool:
        """Whether all workers run on this machine."""
        return all(get_address_host(worker) in _LOOPBACK for worker in self._able)

    def admit(self, now: Mapping[str, int]) -> dict[str, str]:
        """Admit the workers that there are now, except for newcomers that cannot be used.

        Newcomers that do not report their version in time are admitted by a later call. Returns the
        version of this package on each newcomer that is refused.
        """
        misfits = self._refuse_misfits([worker for worker in now if worker not in self.threads])
        left_out = self._refused | self.newcomers.keys()
        self.threads = {worker: n for worker, n in now.items() if worker not in left_out}
        return misfits

    def memory_limits(self) -> dict[str, int]:
        """Memory limit of each worker in bytes, 0 for none."""
        return {
            address: int(worker["memory_limit"] or 0)
            for address, worker in self._workers.items()
            if address in self.threads
        }

    @property
    def absent_owners(self) -> list[str]:
        """Owners that have no worker now."""
        return [owner for owner in self._owners if not self.workers_of(owner)]

    def shortage(self) -> Shortage | None:
        """Look which workers are missing for work to go on; None if there are enough."""
        self.refresh()
        usable = {address: self._workers[address] for address in self.workers_of("")}
        missing = find_shortage(usable, address_of(self._client), self._data_bytes)
        if missing is not None:
            return missing._replace(reason=self._explain_exclusion() or missing.reason)
        if absent := self.absent_owners:
            return Shortage(
                "owner-awaited",
                f"{' and '.join(map(repr, absent))} has no workers, and nobody else may have its "
                "data",
                "start workers with that name, or with a resource of that name",
            )
        return None

    def _explain_exclusion(self) -> str:
        """Say so if the caller allows none of the workers that there are; else return nothing."""
        workers = self._workers.items()
        if not workers or any(self.restriction.threads(*worker) for worker in workers):
            return ""
        there = "; ".join(
            f"{address} ({worker.get('name')}, resources {worker.get('resources') or 'none'})"
            for address, worker in workers
        )
        return (
            f"no worker of the cluster at {address_of(self._client)} is one that "
            f"{self.restriction} allows. There are: {there}"
        )

    def _refuse_misfits(self, workers: Collection[str]) -> dict[str, str]:
        """Ask workers for their version of this package, and refuse those with another one.

        Returns the versions of these. Workers that have not answered yet stay newcomers.
        """
        new = [worker for worker in workers if worker not in self.newcomers]
        for worker in new:
            self.newcomers[worker] = in_loop(self._client, self._ask_version(worker))
        # Importing can take a new worker minutes, for which a running fit does not wait each round.
        asked = [self.newcomers[worker] for worker in workers]
        futures.wait(asked, timeout=_ANSWER_S if new else 0.0)
        misfits = {}
        for worker in workers:
            if version := _answer(self.newcomers[worker]):
                del self.newcomers[worker]
                if version != __version__:
                    misfits[worker] = version
        self._refused |= misfits.keys()
        return misfits

    async def _ask_version(self, worker: str) -> str:
        """Ask a worker for its version; empty if it is starting or leaving."""
        answers = await self._client.run(importer(), workers=[worker], on_error="return")
        answer = answers.get(worker)
        if isinstance(answer, ImportError):
            return f"missing ({answer})"
        return answer if isinstance(answer, str) else ""


def _answer(asked: futures.Future[str]) -> str:
    """Return the version that a worker has answered; empty if there is none yet."""
    return asked.result() if asked.done() else ""


def address_of(client: Client) -> str:
    """Address of a client's scheduler."""
    return str(client.scheduler.address if client.scheduler else "a client that is closed")


@contextmanager
def claim_cluster(client: Client) -> Iterator[None]:
    """Claim a cluster for a job, until the job or its client ends.

    The claim is a task that no worker can run, so that the cluster is not idle and an adaptive one
    wants a worker. While it waits, a scheduler plugin keeps adaptive clusters from closing workers.
    Workers that the client's own cluster has closed are started again, up to the size that the
    user's last ``scale()`` or ``adapt()`` asked for.

    ClusterError says that the client is asynchronous and this is called in its event loop.
    """
    task = submit_presence(client)
    scheduler: Any = client.scheduler
    register, name = scheduler.register_scheduler_plugin, task.key[0]
    try:
        client.sync(register, plugin=_keep_workers(), name=name, idempotent=True)
    except REFUSALS as error:
        logger.info("an adaptive cluster may close workers during the fit: %r", error)
    # Without a cluster of its own, the client knows only the scheduler.
    cluster: Any = client.cluster if isinstance(client.cluster, SpecCluster) else None
    upkeep = PeriodicCallback(lambda: restore(cluster), 1e3 * _CHECK_S)
    if cluster is not None:
        cluster.loop.add_callback(upkeep.start)
    try:
        yield
    finally:
        task.release()
        if cluster is not None:
            cluster.loop.add_callback(_end_upkeep, cluster, upkeep)


def _end_upkeep(cluster: Any, upkeep: PeriodicCallback) -> None:
    upkeep.stop()
    # Dask may still close a worker that was lost while the job ran.
    timeout = dask.config.get("distributed.deploy.lost-worker-timeout")
    cluster.loop.call_later(parse_timedelta(timeout) + _CHECK_S, restore, cluster)


@functools.cache
def _keep_workers() -> bytes:
    """Pickle a scheduler plugin with its code, since the scheduler may not have this package."""
    from distributed.diagnostics.plugin import SchedulerPlugin

    class KeepWorkers(SchedulerPlugin):
        """Keeps adaptive clusters from closing workers until the task of the same name ends."""

        async def start(self, scheduler: Any) -> None:
            self.scheduler = scheduler

        def valid_workers_downscaling(self, scheduler: Any, workers: list[Any]) -> list[Any]:
            return []

        def transition(self, key: Any, start: str, finish: str, *args: Any, **kwargs: Any) -> None:
            is_one = finish == "forgotten" and type(key) is tuple
            if is_one and str(key[0]).startswith(PRESENCE):
                self.scheduler.plugins.pop(key[0], None)

    return bytes(dumps(KeepWorkers()))


def restore(cluster: Any) -> None:
    """Have a cluster start the planned workers that it has closed, or that failed to start.

    One fails if the worker that it replaces comes back at the same moment, under the same name.
    """
    for name, worker in list(cluster.workers.items()):
        if getattr(worker, "status", None) == Status.failed:
            del cluster.workers[name]
    missing = cluster.plan - cluster.requested
    if missing and cluster.status == Status.running:
        logger.info("starting workers again that their cluster has closed: %s", missing)
        # The plan stays as it is: scaling to the same size makes the cluster start what is missing.
        # Subclasses may count jobs of several workers in their own `scale`.
        SpecCluster.scale(cluster, len(cluster.worker_spec))
