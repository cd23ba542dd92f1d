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
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any

import dask
from dask.utils import parse_timedelta
from distributed import Client, Scheduler, SpecCluster, Status
from distributed.comm import get_address_host_port
from tornado.ioloop import PeriodicCallback

from dask_dml._faults.fault_events import MACHINE_LOST, REPLACEMENT_FAILED
from dask_dml._utils.compat.distributed import (
    drop_failed_workers,
    keep_dropping_failed_workers,
    list_self_named_machines,
    refresh_cluster_workers,
    run_on_cluster_scheduler,
    start_missing_workers,
)
from dask_dml._utils.config import read_setting
from dask_dml.errors import ClusterError, NoWorkersError

logger = logging.getLogger(__name__)

_CHECK_S = 1.0
_CONNECT_S = 3.0
_REQUEST_S = 15.0
# After a failure, the next try waits this long, and twice as long after each further one.
_FIRST_PAUSE_S = 5.0
_LONGEST_PAUSE_S = 300.0
_MIN_TRIES = 6
# A replacement whose worker is gone within this time counts as a failed launch.
_TRIAL_S = 60.0
# A cloud forgets a VM some time after its end, and then cannot terminate it.
_NOT_FOUND = re.compile("not ?found", re.IGNORECASE)


@contextmanager
def keep_planned_workers(client: Client, patience_s: float = 0.0) -> Iterator[None]:
    """While in this context, replace the workers that the client's cluster has lost.

    Launches that fail are tried several times, and for at least ``patience_s``.
    """
    cluster: Any = client.cluster
    # A client that connected by address has no cluster object, so it cannot start workers.
    if not isinstance(client.cluster, SpecCluster):
        yield
        return
    # It stays with the cluster, to know later which machines once had a worker.
    upkeep = vars(cluster).setdefault("_dml_upkeep", _Upkeep(cluster))
    keep_dropping_failed_workers(cluster)
    # It gets an empty context, because the caller's would keep its data alive.
    Context().run(cluster.loop.add_callback, upkeep.acquire, patience_s)
    try:
        yield
    except NoWorkersError as error:
        # If a job has lost all its workers, it has no driver left to hear of this.
        if upkeep.launch_failure:
            add_likely_cause(error, upkeep.launch_failure)
        raise
    finally:
        cluster.loop.add_callback(upkeep.release, patience_s)


def add_likely_cause(error: ClusterError, cause: str) -> None:
    """Extend an error's message, which need not be its only argument."""
    message = str(error)
    if cause not in message:
        extended = f"{message}. A likely cause: {cause}"
        error.args = tuple(extended if each == message else each for each in error.args)


@dataclass
class _Backoff:
    """Spaces out the tries of something that keeps failing."""

    n_failures: int = 0
    paused_s: float = 0.0  # in all
    not_before_s: float = -math.inf

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self.not_before_s

    def record_failure(self) -> float:
        """Count a failure, and return the seconds until the next try."""
        pause_s = min(self.paused_s + _FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        self.n_failures += 1
        self.paused_s += pause_s
        self.not_before_s = time.monotonic() + pause_s
        return pause_s


@dataclass
class _Sighting:
    """What is known of a machine that names its own workers."""

    absent_since_s: float = field(default_factory=time.monotonic)
    joined_s: float | None = None
    is_on_trial: bool = False  # whether it is a replacement that has yet to work for `_TRIAL_S`
    nannies: set[str] = field(default_factory=set)
    terminations: _Backoff = field(default_factory=_Backoff)

    @property
    def has_joined(self) -> bool:
        return self.joined_s is not None

    def record(self, nannies: set[str]) -> None:
        """Note that the machine has workers now, with these nannies."""
        now_s = time.monotonic()
        self.absent_since_s = now_s
        self.nannies |= nannies
        if self.joined_s is None:
            self.joined_s = now_s
        if now_s - self.joined_s > _TRIAL_S:
            self.is_on_trial = False


class _Upkeep:
    """Follows a cluster's machines in its event loop, and acts while a call has acquired it."""

    def __init__(self, cluster: Any) -> None:
        self._cluster = cluster
        self._patiences_s: list[float] = []  # of each call that has acquired it
        self._active_until_s = -math.inf
        self._sightings: dict[str, _Sighting] = {}  # by the machine's name
        self._replaced_keys: set[object] = set()
        self._launches = _Backoff()
        self.launch_failure = ""  # the latest, unless a launch has succeeded since

    def acquire(self, patience_s: float) -> None:
        self._patiences_s.append(patience_s)
        callbacks = self._cluster.periodic_callbacks  # Dask stops them when the cluster closes.
        if "dml-upkeep" not in callbacks and self._cluster.status == Status.running:
            callbacks["dml-upkeep"] = PeriodicCallback(self._check, 1e3 * _CHECK_S)
            callbacks["dml-upkeep"].start()
            self._observe()

    def release(self, patience_s: float) -> None:
        self._patiences_s.remove(patience_s)
        # A worker that was lost at the end of the call is given up only after a timeout.
        self._active_until_s = time.monotonic() + _read_lost_timeout_s() + 3 * _CHECK_S

    async def _check(self) -> None:
        await refresh_cluster_workers(self._cluster, _REQUEST_S)
        self._observe()
        is_active = bool(self._patiences_s) or time.monotonic() < self._active_until_s
        if not is_active or self._cluster.status != Status.running:
            return
        machines = list_self_named_machines(self._cluster)
        await asyncio.gather(*(self._close_if_lost(*item) for item in machines.items()))
        if self._launches.is_due:
            await self._launch_missing()

    async def _launch_missing(self) -> None:
        cause = await start_missing_workers(self._cluster)
        self._observe()
        if cause:
            await self._record_failed_launch(cause)
        elif not any(sighting.is_on_trial for sighting in self._sightings.values()):
            self.launch_failure = ""
            self._launches = _Backoff()

    def _observe(self) -> None:
        """Note which machines have a worker now."""
        drop_failed_workers(self._cluster)
        workers = self._cluster.scheduler_info["workers"].values()
        sightings = {}
        for key, machine in list_self_named_machines(self._cluster).items():
            if machine.name not in self._sightings:
                self._forgive_failed_closing(machine)
                self._sightings[machine.name] = _Sighting(is_on_trial=key in self._replaced_keys)
            sightings[machine.name] = self._sightings[machine.name]
            if own := [each for each in workers if str(each["name"]).startswith(machine.name)]:
                sightings[machine.name].record({each["nanny"] for each in own if each["nanny"]})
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
                if not _NOT_FOUND.search(repr(error)):
                    machine.status = Status.closing
                    await self._report(
                        REPLACEMENT_FAILED,
                        evidence=f"{machine.name} could not be terminated ({error!r})",
                        action="it may still cost money: terminate it in your cloud's console",
                    )
                    return
            machine.status = Status.closed  # Google's machines do not set this themselves.

        machine.close = close_or_report

    async def _close_if_lost(self, key: object, machine: Any) -> None:
        """Terminate a lost machine. Only if that succeeds is there room for another."""
        sighting = self._sightings[machine.name]
        if not sighting.terminations.is_due or sighting.terminations.n_failures >= _MIN_TRIES:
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
            self._replaced_keys.add(key)
        if sighting.has_joined and not sighting.is_on_trial:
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
        n_tries = self._launches.n_failures + 1
        has_waited_enough = self._launches.paused_s >= max(self._patiences_s, default=0.0)
        action = f"trying again in {self._launches.record_failure():g} s"
        if n_tries >= _MIN_TRIES and has_waited_enough:
            n_planned = len(cluster.worker_spec)
            for key in cluster.worker_spec.keys() - cluster.workers.keys():
                del cluster.worker_spec[key]
            self._launches = _Backoff()
            action = f"given up after {n_tries} tries: cluster.scale({n_planned}) tries again"
        self.launch_failure = f"a new worker has failed: {cause}"
        await self._report(REPLACEMENT_FAILED, self.launch_failure, action)

    async def _report(self, kind: str, evidence: str, action: str) -> None:
        """Log an event, and have the fault monitor pass it to the running fits."""
        logger.warning("%s; %s", evidence, action)

        def publish(dask_scheduler: Scheduler) -> None:
            if handler := dask_scheduler.handlers.get("dml_publish"):
                handler(kind, evidence, action)

        await run_on_cluster_scheduler(self._cluster, publish, _REQUEST_S)


def _read_lost_timeout_s() -> float:
    return float(parse_timedelta(dask.config.get("distributed.deploy.lost-worker-timeout")))
