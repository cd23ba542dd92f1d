"""Keeps a cluster at the size that its user asked for, while a call needs it.

This runs beside the cluster object, since only that can start workers. Dask closes a lost worker
that is named after its key in the cluster, as on Slurm, and we start it again. The VMs of
dask-cloudprovider name their own workers, so Dask never notices their loss, and we close them too.
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import dask
from dask.utils import parse_timedelta
from distributed import Client, Scheduler, SpecCluster, Status
from distributed.comm import get_address_host_port
from tornado.ioloop import PeriodicCallback

from dask_dml._compat.distributed import (
    list_self_named_machines,
    run_on_cluster_scheduler,
    start_missing_workers,
)
from dask_dml._faults.fault_events import MACHINE_LOST, REPLACEMENT_FAILED
from dask_dml._utils.config import read_setting

logger = logging.getLogger(__name__)

_CHECK_S = 1.0
_CONNECT_S = 3.0
_REQUEST_S = 15.0
# After a failure, the next try waits this long, and twice as long after each further one.
_FIRST_PAUSE_S = 5.0
_MAX_TRIES = 6
# A cloud forgets a VM some time after its end, and then cannot terminate it.
_NOT_FOUND = re.compile("not ?found", re.IGNORECASE)


@contextmanager
def keep_planned_workers(client: Client) -> Iterator[None]:
    """While in this context, replace the workers that the client's cluster has lost."""
    cluster: Any = client.cluster
    # A client that connected by address has no cluster object, so it cannot start workers.
    if not isinstance(client.cluster, SpecCluster):
        yield
        return
    # It stays with the cluster, to know later which machines once had a worker.
    upkeep = vars(cluster).setdefault("_dml_upkeep", _Upkeep(cluster))
    cluster.loop.add_callback(upkeep.acquire)
    try:
        yield
    finally:
        cluster.loop.add_callback(upkeep.release)


@dataclass
class _Backoff:
    """Spaces out the tries of something that keeps failing."""

    n_failures: int = 0
    not_before_s: float = -math.inf

    @property
    def is_exhausted(self) -> bool:
        return self.n_failures >= _MAX_TRIES

    @property
    def is_due(self) -> bool:
        return not self.is_exhausted and time.monotonic() >= self.not_before_s

    def record_failure(self) -> float:
        """Count a failure, and return the seconds until the next try."""
        pause_s = _FIRST_PAUSE_S * 2.0**self.n_failures
        self.n_failures += 1
        self.not_before_s = time.monotonic() + pause_s
        return pause_s


@dataclass
class _Sighting:
    """What is known of a machine that names its own workers."""

    absent_since_s: float = field(default_factory=time.monotonic)
    has_joined: bool = False
    nannies: set[str] = field(default_factory=set)
    terminations: _Backoff = field(default_factory=_Backoff)


class _Upkeep:
    """Follows a cluster's machines in its event loop, and acts while a call has acquired it."""

    def __init__(self, cluster: Any) -> None:
        self._cluster = cluster
        self._n_holders = 0
        self._active_until_s = -math.inf
        self._sightings: dict[str, _Sighting] = {}  # by the machine's name
        self._launches = _Backoff()
        self._workers: set[str] = set()

    def acquire(self) -> None:
        self._n_holders += 1
        callbacks = self._cluster.periodic_callbacks  # Dask stops them when the cluster closes.
        if "dml-upkeep" not in callbacks and self._cluster.status == Status.running:
            callbacks["dml-upkeep"] = PeriodicCallback(self._check, 1e3 * _CHECK_S)
            callbacks["dml-upkeep"].start()
            self._observe()

    def release(self) -> None:
        self._n_holders -= 1
        # A worker that was lost at the end of the call is given up only after a timeout.
        self._active_until_s = time.monotonic() + _read_lost_timeout_s() + 3 * _CHECK_S

    async def _check(self) -> None:
        self._observe()
        is_active = self._n_holders > 0 or time.monotonic() < self._active_until_s
        if not is_active or self._cluster.status != Status.running:
            return
        machines = list_self_named_machines(self._cluster)
        await asyncio.gather(*(self._close_if_lost(*item) for item in machines.items()))
        if not self._launches.is_due:
            return
        cause = await start_missing_workers(self._cluster)
        self._observe()
        if cause:
            await self._record_failed_launch(cause)

    def _observe(self) -> None:
        """Note which machines have a worker now."""
        workers = self._cluster.scheduler_info["workers"]
        if workers.keys() - self._workers:
            self._launches.n_failures = 0
        self._workers = set(workers)

        sightings = {}
        for machine in list_self_named_machines(self._cluster).values():
            if machine.name not in self._sightings:
                self._forgive_failed_closing(machine)
            sighting = sightings[machine.name] = self._sightings.get(machine.name, _Sighting())
            own = [each for each in workers.values() if str(each["name"]).startswith(machine.name)]
            if own:
                sighting.absent_since_s = time.monotonic()
                sighting.has_joined = True
                sighting.nannies |= {each["nanny"] for each in own if each["nanny"]}
        self._sightings = sightings

    def _forgive_failed_closing(self, machine: Any) -> None:
        """Have a machine report that it cannot be terminated, instead of raising.

        The cluster's `close` would stop at that error, and leave the scheduler's VM running.
        """
        close = machine.close

        async def close_or_report() -> None:
            try:
                await close()
            except Exception as error:  # noqa: BLE001 - each cloud has errors of its own
                if _NOT_FOUND.search(repr(error)):
                    machine.status = Status.closed
                    return
                machine.status = Status.closing
                await self._report(
                    REPLACEMENT_FAILED,
                    evidence=f"{machine.name} could not be terminated ({error!r})",
                    action="it may still cost money: terminate it in your cloud's console",
                )

        machine.close = close_or_report

    async def _close_if_lost(self, key: object, machine: Any) -> None:
        """Terminate a lost machine. Only if that succeeds is there room for another."""
        sighting = self._sightings[machine.name]
        if not sighting.terminations.is_due:
            return
        evidence = await self._explain_loss(machine.name, sighting)
        if not evidence:
            return
        await machine.close()
        if machine.status != Status.closed:
            sighting.terminations.record_failure()
            return
        if self._cluster.workers.get(key) is machine:  # The user may have scaled down meanwhile.
            del self._cluster.workers[key]
        if sighting.has_joined:
            await self._report(MACHINE_LOST, evidence, "terminated, to be replaced")
        else:
            await self._record_failed_launch(f"{evidence}, and was terminated")

    async def _explain_loss(self, name: str, sighting: _Sighting) -> str:
        """Return why a machine counts as lost, or "" if it works or may still come."""
        absent_s = time.monotonic() - sighting.absent_since_s
        is_overdue = absent_s > read_setting("dml.boot-wait", "15 minutes", parse_timedelta)
        is_missed = sighting.has_joined and absent_s > _read_lost_timeout_s()
        if not (is_overdue or is_missed):
            return ""
        awaited_nannies = () if is_overdue else tuple(sighting.nannies)
        if await self._shows_life(name, awaited_nannies):
            return ""
        if sighting.has_joined:
            return f"{name} has had no worker for {absent_s:.0f} s"
        return (
            f"{name} has started no worker in {absent_s:.0f} s (dml.boot-wait; check its image "
            "and its boot log)"
        )

    async def _shows_life(self, name: str, nannies: Collection[str]) -> bool:
        """Ask the scheduler whether a machine has a worker after all, or a nanny's port is open.

        The port of a nanny stays open while it restarts its worker, however busy the machine is.
        """
        ports = list(map(get_address_host_port, nannies))
        connect_s = _CONNECT_S

        # This is a local function, so that it is pickled by value.
        async def probe(dask_scheduler: Scheduler) -> bool:
            for port in ports:
                with suppress(OSError):
                    _, writer = await asyncio.wait_for(asyncio.open_connection(*port), connect_s)
                    writer.close()
                    return True
            return any(str(each.name).startswith(name) for each in dask_scheduler.workers.values())

        limit_s = _REQUEST_S + connect_s * len(ports)
        # If the scheduler does not answer, it may be this process that is cut off.
        return await run_on_cluster_scheduler(self._cluster, probe, limit_s) is not False

    async def _record_failed_launch(self, cause: str) -> None:
        """Report a failure. After too many, the cluster makes do with the workers that it has."""
        cluster = self._cluster
        action = f"trying again in {self._launches.record_failure():g} s"
        if self._launches.is_exhausted:
            n_planned = len(cluster.worker_spec)
            for key in cluster.worker_spec.keys() - cluster.workers.keys():
                del cluster.worker_spec[key]
            self._launches = _Backoff()
            action = f"given up after {_MAX_TRIES} tries: cluster.scale({n_planned}) tries again"
        await self._report(REPLACEMENT_FAILED, f"a new worker did not start: {cause}", action)

    async def _report(self, kind: str, evidence: str, action: str) -> None:
        """Log an event, and have the fault monitor pass it to the running fits."""
        logger.warning("%s; %s", evidence, action)

        def publish(dask_scheduler: Scheduler) -> None:
            if handler := dask_scheduler.handlers.get("dml_publish"):
                handler(kind, evidence, action)

        await run_on_cluster_scheduler(self._cluster, publish, _REQUEST_S)


def _read_lost_timeout_s() -> float:
    return float(parse_timedelta(dask.config.get("distributed.deploy.lost-worker-timeout")))
