"""The fit's side of the fault monitor: it starts the monitor, and collects its events."""

from __future__ import annotations

import logging
import threading
import time
import warnings
import weakref
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from typing import Any, Self

from distributed import Client
from distributed.protocol.pickle import dumps, loads

from dask_dml._distributed.client import (
    REFUSALS,
    import_on_scheduler,
    in_loop,
    require_connection,
)
from dask_dml._distributed.faults.policy import FaultPolicy, Restriction
from dask_dml._distributed.faults.scheduler_plugin import FEED, NAME, FaultMonitor, log_fault
from dask_dml._engine.fault_events import TOPIC, FaultEvent
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError

logger = logging.getLogger(__name__)

_LOSSES = ("worker-lost", "worker-left", "worker-evicted")
# Events that make a round longer.
_COSTLY = (*_LOSSES, "worker-suspected", "work-duplicated")

# The open monitors of each client, which can have only one handler for each topic.
_monitors: weakref.WeakKeyDictionary[Client, set[MonitorClient]] = weakref.WeakKeyDictionary()
_monitors_lock = threading.Lock()


class FaultMonitorWarning(RuntimeWarning):
    """The scheduler cannot watch the workers, so the fit has only Dask's own recovery."""


@dataclass(frozen=True, slots=True)
class FaultReport:
    """An event from the scheduler. The other attributes describe a worker that is gone."""

    event: FaultEvent
    # Tasks of fits that the worker had, in the order in which it runs them.
    processing: tuple[Any, ...] = ()
    # Whether one of these tasks may have caused the loss, since no other cause is known.
    blamed: bool = False
    threads: int = 1  # number of these tasks that may have been running at once


class MonitorClient:
    """Has the scheduler watch the workers while a fit runs.

    If the scheduler refuses, a `FaultMonitorWarning` is issued and the fit goes on without. Workers
    that the fit may not use by its ``restriction`` are not watched.
    """

    def __init__(
        self,
        client: Client,
        policy: FaultPolicy,
        run_id: str,
        restriction: Restriction | None = None,
    ) -> None:
        self._client = client
        self._run_id = run_id
        self._restriction = restriction or Restriction()
        self._reports: deque[FaultReport] = deque()
        # Workers that get no tasks, because they are suspect or being drained.
        self.unavailable: frozenset[str] = frozenset()
        self.is_watching = False
        if policy.monitor:
            self._open(policy)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def take_reports(self) -> list[FaultReport]:
        """Take the reports received since the last call, in order."""
        reports = []
        while self._reports:
            reports.append(self._reports.popleft())
        return reports

    def recipe(self, keys: Iterable[Hashable]) -> dict[Any, Mapping[Any, Any]]:
        """Ask the scheduler for the tasks that make keys again.

        Returns a graph for each key, with its task and all its ancestors. Keys that depend on
        scattered data are missing, and so are all keys if the scheduler does not watch.
        """
        if not self.is_watching:
            return {}
        recipes: dict[Any, Mapping[Any, Any]] = loads(self.ask("dml_recipe", keys=list(keys)))
        return recipes

    def keep(self, keys: Iterable[Hashable], n_replicas: int) -> None:
        """Keep several replicas of keys until this is closed, if the scheduler watches."""
        if self.is_watching:
            self.ask("dml_keep", keys=list(keys), n_replicas=n_replicas)

    def publish(self, event: FaultEvent) -> None:
        """Log an event of this fit, and publish it on `TOPIC`."""
        log_fault(event)
        try:
            self._client.log_event(TOPIC, event.as_message())
        except REFUSALS as error:
            logger.info("event %s of run %s not published: %r", event.kind, self._run_id, error)

    def receive(self, message: Mapping[str, Any]) -> None:
        """Take an event of the scheduler; called in the client's thread."""
        # Store the event before `unavailable`, so that whoever sees a suspect finds its event.
        names = {each.name for each in fields(FaultReport)} & message.keys()
        loss = {name: message[name] for name in names}
        self._reports.append(FaultReport(FaultEvent.from_message(message), **loss))
        self.unavailable = frozenset(message["unavailable"])

    def close(self) -> None:
        """End the watch for this fit; may be called again."""
        if not self.is_watching:
            return
        self.is_watching = False
        _monitors_of(self._client).discard(self)
        if self._client.status != "running":
            return  # The scheduler drops the runs of a client that is gone.
        try:
            self.ask("dml_unwatch")
        except (ClusterError, *REFUSALS) as error:
            logger.info("run %s could not be signed off: %r", self._run_id, error)

    def ask(self, request: str, limit_s: float | None = None, **message: Any) -> Any:
        """Ask the scheduler's fault monitor for something on behalf of this run.

        ClusterError says that it refuses or is gone, and TimeoutError that it takes too long.
        """
        require_connection(self._client)
        handler = getattr(self._client.scheduler, request)
        asking = in_loop(self._client, handler(run=self._run_id, **message))
        try:
            answer = asking.result(limit_s)
        finally:
            # Ctrl-C comes this way, too.
            asking.cancel()
        if answer is None:
            raise ClusterError(
                f"run {self._run_id} asked the scheduler's fault monitor for {request}, and there "
                "is none (any more): it leaves when no fit has needed it for a while"
            )
        return answer

    def _open(self, policy: FaultPolicy) -> None:
        monitors = _monitors_of(self._client)
        monitors.add(self)
        try:
            try:
                self._start(policy)
            except ClusterError:
                # The plugin of an earlier fit may have left when this one relied on it.
                self._start(policy)
        except (ClusterError, *REFUSALS) as error:
            monitors.discard(self)
            self._warn(error)
        else:
            self.is_watching = True

    def _start(self, policy: FaultPolicy) -> None:
        # This does nothing if the scheduler has a plugin of this name.
        self._client.register_plugin(FaultMonitor(), name=NAME)
        demands = dumps((policy, self._restriction))
        self.unavailable = frozenset(
            self.ask("dml_watch", client=self._client.id, version=__version__, demands=demands)
        )

    def _warn(self, error: Exception) -> None:
        where = self._client.scheduler.address if self._client.scheduler else "its address"
        reason = f"{type(error).__name__}: {error}"
        evidence = f"the scheduler at {where} does not watch the workers ({reason})"
        event = FaultEvent(
            time.time(), "monitor-refused", "", evidence, "Dask's own recovery alone",
            run=self._run_id,
        )  # fmt: skip
        self._reports.append(FaultReport(event))
        warnings.warn(
            f"{evidence}. The fit goes on with Dask's own recovery: a worker that hangs or cannot "
            "be reached holds it up until distributed.scheduler.worker-ttl (5 minutes), none is "
            "drained before it is lost, and blocks that live in the cluster's memory alone are "
            "not made again elsewhere. Have the scheduler run dask_dml "
            f"{__version__} and take plugins, or say FaultPolicy(monitor=False).",
            FaultMonitorWarning,
            stacklevel=4,
        )


def _monitors_of(client: Client) -> set[MonitorClient]:
    """Return the open monitors of a client, which receive the events of its scheduler."""
    with _monitors_lock:
        if (known := _monitors.get(client)) is not None:
            return known
        monitors = _monitors[client] = set()

        def receive(event: tuple[float, Any]) -> None:
            for monitor in tuple(monitors):
                monitor.receive(event[1])

        client.subscribe_topic(FEED, receive)
    # If this is refused, registering the plugin fails too and tells the reason.
    with suppress(*REFUSALS):
        import_on_scheduler(client, FaultMonitor.__module__)
    return monitors


class FaultLog:
    """Events of one run since its last round, in the order in which they were reported."""

    def __init__(self, monitor: MonitorClient, run_id: str) -> None:
        self._monitor = monitor
        self._run_id = run_id
        self._events: list[FaultEvent] = []
        # How many of these are earlier ones, of workers that are not admitted yet.
        self._n_early = 0

    @property
    def is_empty(self) -> bool:
        """Whether nothing was reported since the last round."""
        return len(self._events) == self._n_early

    def read_monitor(self) -> list[FaultReport]:
        """Add the events that the monitor has reported since the last call."""
        reports = self._monitor.take_reports()
        self._events.extend(report.event for report in reports)
        return reports

    def report(
        self, kind: str, worker: str, evidence: str, action: str, recomputed_blocks: int = 0
    ) -> None:
        """Add an event that the fit has noticed, and publish it on the cluster."""
        event = FaultEvent(
            time.time(), kind, worker, evidence, action, 0.0, recomputed_blocks, self._run_id
        )
        self._events.append(event)
        self._monitor.publish(event)

    def report_worker(
        self, kind: str, worker: str, evidence: str, action: str, recomputed_blocks: int
    ) -> None:
        """Complete the event that the monitor reported for this worker, or create one."""
        kinds = _LOSSES if kind in _LOSSES else (kind,)
        for i, event in enumerate(self._events):
            if event.worker == worker and event.kind in kinds:
                self._events[i] = replace(
                    event,
                    action=f"{event.action}; {action}",
                    recomputed_blocks=event.recomputed_blocks + recomputed_blocks,
                )
                return
        self.report(kind, worker, evidence, action, recomputed_blocks)

    def take_events(self, extra_s: float, newcomers: Collection[str]) -> tuple[FaultEvent, ...]:
        """Return the events and forget them.

        ``extra_s`` is the time that the round took longer than usual. The first loss of a worker
        gets it, or else the first event that makes a round longer. Events of ``newcomers`` are kept
        until these workers are admitted or refused.
        """
        events = [event for event in self._events if event.worker not in newcomers]
        self._events = [event for event in self._events if event.worker in newcomers]
        self._n_early = len(self._events)
        costly = [i for i, event in enumerate(events) if event.kind in _COSTLY]
        if costly:
            first = min(costly, key=lambda i: events[i].kind not in _LOSSES)
            events[first] = replace(events[first], cost_s=extra_s)
        return tuple(events)
