"""Tracks which workers a job may use."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent import futures
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import dask
from dask.utils import parse_bytes
from distributed import Client, Worker

from dask_dml._faults.client import require_synchronous
from dask_dml._faults.policy import Restriction
from dask_dml._faults.python_versions import check_cluster_python
from dask_dml._faults.scope import current_policy, list_faulty_workers
from dask_dml._faults.shortage import (
    USABLE_STATUSES,
    WORKER_WAIT_S,
    Shortage,
    detect_shortage,
    wait_for_workers,
)
from dask_dml._faults.worker_plugins import importer
from dask_dml._utils.compat.distributed import address_of, fetch_workers, in_loop, run_via_scheduler
from dask_dml._utils.objects import without_keys
from dask_dml._utils.party_names import FEDERATIONS_KEY, party_worker_addresses
from dask_dml._utils.version import __version__
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.errors import NoWorkersError, WorkerPackageError

# Seconds to wait for new workers to report their version of this package. Workers that take longer
# join the job later, once they have replied.
_ANSWER_S = 3.0


class WorkerRegistry:
    """The workers of a cluster that a job may use.

    - ``patience_s``: how many seconds the constructor waits for the first worker to start.
    - ``parties``: the names of the federated parties, each of which needs a worker. If the cluster
      has no workers yet, the constructor waits until every party has one.
    - ``data_bytes``: the size of the data. It is only used to suggest a worker memory size in
      messages.
    - ``prepare``: a function that each worker calls once it has imported the package.

    Workers that the enclosing call has found faulty are left out.

    Raises `ClusterError` if the client is asynchronous, and `WorkerPackageError` if workers lack
    this version of Python or of the package. Raises `NoWorkersError` if no worker starts in time,
    if the caller's annotations exclude all workers, or if a party has no worker.
    """

    def __init__(
        self,
        client: Client,
        patience_s: float = WORKER_WAIT_S,
        parties: Sequence[str] = (),
        data_bytes: float = 0.0,
        prepare: Callable[[Worker], None] | None = None,
    ) -> None:
        require_synchronous(client)
        self.faulty = list_faulty_workers()
        self._client = client
        self._data_bytes = data_bytes
        self._prepare = prepare
        self.restriction = Restriction.current()  # from the caller's `dask.annotate`
        # The scheduler's information on all workers, and on the subset that may be given work.
        self._workers: dict[str, dict[str, Any]] = {}
        self._usable: dict[str, dict[str, Any]] = {}
        self._rejected: set[str] = set()
        self._refreshed_s = -math.inf
        # Futures of the package versions of new workers, which get no work until they have replied.
        self.newcomers: dict[str, futures.Future[str]] = {}
        self.contributors: set[str] = set()  # the workers that have answered a query
        self.modules: set[str] = set()  # those of the job's queries so far
        # The number of threads of each worker that the job currently uses.
        self.threads: dict[str, int] = self.refresh()
        if why := self._explain_exclusion():
            raise NoWorkersError(why)
        # `shortage` waits for `_parties`. A cluster without workers is still starting, so we wait
        # for every party. On a running cluster, a missing party is an error at once.
        self._parties = () if self._workers else tuple(parties)
        wait_for_workers(client, self.shortage, patience_s)
        self._parties = tuple(parties)
        self._require_all_parties()
        if parties:  # The fault monitor then leaves each party a worker, also in later calls.
            client.set_metadata([FEDERATIONS_KEY, str(self._parties)], self._parties)
        self.threads = self.refresh()
        self._require_same_version()

    def _require_all_parties(self) -> None:
        absent = self.absent_parties
        if not absent:
            return
        descriptions = []
        for worker in self._workers.values():
            resources = ", ".join(worker.get("resources") or ["no resources"])
            descriptions.append(f"{worker.get('name')} ({resources})")
        party = absent[0]
        raise NoWorkersError(
            f"party {party!r} has no worker, and nobody else may hold its data: there are "
            f"{'; '.join(descriptions)}. Start one with dask worker --name {party}-0, or with "
            f"--resources {party}=1"
        )

    def _require_same_version(self) -> None:
        incompatible = self._reject_incompatible(self.threads)
        self.newcomers = {}  # The first workers are used even if they have not replied yet.
        if incompatible:
            listed = "; ".join(
                f"{worker}: {version}" for worker, version in sorted(incompatible.items())
            )
            raise WorkerPackageError(
                f"the workers need dask_dml {__version__}, as here, and have: {listed}. Install it "
                "where they run, from the same clone or wheel, or upload a wheel for their "
                "platform to a URL for client.register_plugin(distributed.PipInstall([...]))"
            )

    def refresh(self, max_age_s: float = 0.0) -> dict[str, int]:
        """Fetch the list of workers from the scheduler, unless ours is newer than ``max_age_s``.

        Returns the thread count of each worker, sorted by address. New workers are omitted until
        they have reported their version, so that the fit does not wait for them.
        """
        now_s = time.monotonic()
        if now_s - self._refreshed_s >= max_age_s:
            self._refreshed_s = now_s
            workers = fetch_workers(self._client)
            if workers.keys() - self._workers.keys():
                check_cluster_python(self._client)
            self._workers = workers
            self._usable = self._select_usable()
            # A version check fails if the worker is starting or leaving. Dropping the failed check
            # here causes it to be repeated.
            self.newcomers = {
                worker: check
                for worker, check in self.newcomers.items()
                if worker in self._usable and not _has_failed(check)
            }
        unchecked = {
            worker for worker, check in self.newcomers.items() if not _reported_version(check)
        }
        left_out = self._rejected | unchecked
        return {
            address: max(self.restriction.threads(address, info), 1)
            for address, info in self._usable.items()
            if address not in left_out
        }

    def _select_usable(self) -> dict[str, dict[str, Any]]:
        """Return the workers that may be given work.

        If `dask.annotate` names any of them, even as a mere preference, the others are left out.
        """
        allowed = {}
        named = {}
        for address, info in sorted(self._workers.items()):
            if address in self.faulty or self.restriction.threads(address, info) == 0:
                continue
            allowed[address] = info
            if self.restriction.is_named(address, info):
                named[address] = info
        chosen = named or allowed
        return {
            address: info for address, info in chosen.items() if info["status"] in USABLE_STATUSES
        }

    @property
    def paused(self) -> frozenset[str]:
        """Workers that are paused because they are short of memory or suspected of being dead."""
        return frozenset(
            address for address, worker in self._usable.items() if worker["status"] == "paused"
        )

    def workers_of(self, party: str) -> list[str]:
        """Return the addresses of a party's workers, or of all workers if ``party`` is empty."""
        if not party:
            return [worker for worker in self._usable if worker not in self._rejected]
        return party_worker_addresses(party, self._usable)

    @property
    def bandwidth(self) -> float:
        """The median bandwidth between workers as measured by Dask, in bytes per second."""
        default = float(parse_bytes(dask.config.get("distributed.scheduler.bandwidth")))
        bandwidths = []
        for worker in self._usable.values():
            measured = worker.get("metrics", {}).get("bandwidth")
            bandwidths.append(default if measured is None else float(measured["total"]))
        return statistics.median(bandwidths) if bandwidths else default

    def warm_up(self, workers: Collection[str], max_wait_s: float) -> None:
        """Have the new ones among ``workers`` import what the job needs, and report their version.

        So that they do not hold up a round, they are left out until they have. Those that the job
        needs at once are left to `admit`.
        """
        new = set(workers).difference(self.threads, self.newcomers)
        # A user's own module may exist only in the client.
        modules = [name for name in sorted(self.modules) if name.startswith("dask_dml.")]
        checks = {
            worker: in_loop(self._client, self._fetch_version(worker, modules))
            for worker in new
            if not self._is_needed(worker)
        }
        self.newcomers |= checks
        futures.wait(checks.values(), min(max_wait_s, _ANSWER_S))

    def _is_needed(self, newcomer: str) -> bool:
        """Whether a new worker has stood in for a lost one, or no other could do its work."""
        if newcomer in self.contributors:
            return True
        running = self.threads.keys() - self.paused
        groups = [self.workers_of(party) for party in ("", *self._parties)]
        return any(newcomer in group and running.isdisjoint(group) for group in groups)

    def admit(self, current: Mapping[str, int]) -> dict[str, str]:
        """Let the job use the ``current`` workers, except those with another package version.

        A new worker that does not report its version in time is added by a later call. Returns the
        package version of each rejected worker.
        """
        new = [worker for worker in current if worker not in self.threads]
        incompatible = self._reject_incompatible(new)
        left_out = self._rejected | self.newcomers.keys()
        self.threads = without_keys(current, left_out)
        return incompatible

    def close(self) -> None:
        """Let the calls to new workers end. Closing the cluster during one would log an error."""
        futures.wait(self.newcomers.values(), timeout=_ANSWER_S)

    def memory_limits(self) -> dict[str, float]:
        """Return each worker's memory limit in bytes, or inf if it has no limit."""
        return {
            address: worker["memory_limit"] or math.inf
            for address, worker in self._workers.items()
            if address in self.threads
        }

    def count_spare_bytes(self) -> float:
        """Return by how much the workers can grow, as last measured, before they need disks."""
        spare_bytes = 0.0
        for address, limit_bytes in self.memory_limits().items():
            room_bytes = MemoryBudget(limit_bytes).get_room_below("target")
            spare_bytes += max(room_bytes - self._workers[address]["metrics"]["memory"], 0.0)
        return spare_bytes

    @property
    def absent_parties(self) -> list[str]:
        """Parties that currently have no worker."""
        return [party for party in self._parties if not self.workers_of(party)]

    def shortage(self) -> Shortage | None:
        """Explain why the job has to wait for workers, or return None if it does not have to."""
        self.refresh()
        usable = {address: self._workers[address] for address in self.workers_of(party="")}
        shortage = detect_shortage(usable, address_of(self._client), self._data_bytes)
        if shortage is not None:
            faulty = sorted(self._workers.keys() & self.faulty)
            if faulty and not usable:
                reason = f"all remaining workers have been found faulty ({', '.join(faulty)})"
            else:
                reason = self._explain_exclusion() or shortage.reason
            return shortage._replace(reason=reason)
        if absent := self.absent_parties:
            return Shortage(
                "owner-awaited",
                f"{' and '.join(map(repr, absent))} has no workers, and no other worker may hold "
                "its data",
                "start workers with that name, or with a resource of that name",
            )
        return None

    def _explain_exclusion(self) -> str:
        """Return an error message if the caller's annotations exclude all workers, or else ""."""
        workers = self._workers.items()
        is_any_allowed = any(self.restriction.threads(address, info) for address, info in workers)
        if is_any_allowed or not workers:
            return ""
        description = "; ".join(
            f"{address} ({worker.get('name')}, resources {worker.get('resources') or 'none'})"
            for address, worker in workers
        )
        return (
            f"no worker of the cluster at {address_of(self._client)} satisfies "
            f"{self.restriction}. The workers are: {description}"
        )

    def _reject_incompatible(self, workers: Collection[str]) -> dict[str, str]:
        """Check the package version of workers, and reject those with a different version.

        Returns the version of each rejected worker. Workers that have not replied yet remain in
        `newcomers`.
        """
        unasked = [worker for worker in workers if worker not in self.newcomers]
        for worker in unasked:
            self.newcomers[worker] = in_loop(self._client, self._fetch_version(worker))
        # A new worker can take minutes to import the package. We therefore wait briefly when a
        # check starts, and do not wait for the same check again.
        checks = [self.newcomers[worker] for worker in workers]
        futures.wait(checks, timeout=_ANSWER_S if unasked else 0.0)
        incompatible = {}
        for worker in workers:
            if version := _reported_version(self.newcomers[worker]):
                del self.newcomers[worker]
                if version != __version__:
                    incompatible[worker] = version
        self._rejected |= incompatible.keys()
        return incompatible

    async def _fetch_version(self, worker: str, modules: Sequence[str] = ()) -> str:
        """Return a worker's package version, or "" if the worker is starting or leaving.

        If the package or its ``modules`` cannot be imported there, the version is "missing",
        followed by the error.
        """
        reply = await run_via_scheduler(self._client, worker, importer(self._prepare, modules))
        if isinstance(reply, ImportError):
            return f"missing ({reply})"
        return reply if isinstance(reply, str) else ""


def _reported_version(check: futures.Future[str]) -> str:
    """Return the version that a worker reported, or "" if it has not replied yet."""
    return check.result() if check.done() else ""


def _has_failed(check: futures.Future[str]) -> bool:
    return check.done() and not check.result()


def avoiding_faulty_workers(client: Client) -> AbstractContextManager[None]:
    """Keep the graphs that are submitted in this context off the workers found faulty, if any."""
    if not list_faulty_workers():
        return nullcontext()
    sound = WorkerRegistry(client, current_policy().wait_for_workers_s)
    return dask.annotate(workers=list(sound.threads), allow_other_workers=False)
