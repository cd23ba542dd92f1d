"""The client side of the fault monitor: starts the scheduler plugin and collects its events."""

from __future__ import annotations

import logging
import math
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from typing import Any, Self

from dask.typing import Key
from distributed import Client

from dask_dml._faults.client import (
    SCHEDULER_ERRORS,
    SilentSchedulerError,
    import_on_scheduler,
    require_connection,
    wait_for_reply,
)
from dask_dml._faults.fault_events import FEED, TOPIC, FaultEvent, log_fault, make_fault_event
from dask_dml._faults.policy import FaultPolicy, Restriction
from dask_dml._faults.scheduler_plugin import FaultMonitor
from dask_dml._faults.shortage import Shortage, fetch_shortage
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.distributed import (
    address_of,
    call_scheduler,
    disconnect_from,
    dumps,
    in_loop,
    is_connected,
    loads,
    runs_its_scheduler,
)
from dask_dml._utils.compat.stdlib import wait
from dask_dml._utils.forks import freed_after_fork
from dask_dml._utils.version import __version__
from dask_dml._utils.worker_memory import TINY_WORKER_BYTES, explain_small_workers
from dask_dml.errors import ClusterError, FaultWarning

logger = logging.getLogger(__name__)

_CLOSE_S = 5.0
_DEPARTURES = ("worker-lost", "worker-left", "worker-evicted")
# Kinds of events that delay a round.
_COSTLY = (*_DEPARTURES, "worker-suspected", "work-duplicated")

# The open `MonitorClient` objects of each Dask client. They share a single event handler, because a
# Dask client allows only one handler per topic.
_monitors: weakref.WeakKeyDictionary[Client, set[MonitorClient]] = weakref.WeakKeyDictionary()
_monitors_lock = freed_after_fork(threading.Lock())


@dataclass(frozen=True, slots=True)
class FaultReport:
    """An event from the scheduler, with extra details if it reports a lost worker."""

    event: FaultEvent
    # Keys of this package's tasks that were assigned to the lost worker, in execution order.
    processing: tuple[Key, ...] = ()
    # Whether a task in `processing` may have killed the worker, since no other cause is known.
    blamed: bool = False
    threads: int = 1  # how many tasks in `processing` may have been running concurrently


class MonitorClient:
    """Registers a run, which is a fit or a `Scope`, with the fault monitor, and gets its events.

    Raises `ClusterError` if the scheduler cannot run the monitor.

    A `FaultWarning` is issued if a part of the monitor fails. Workers excluded by ``restriction``
    are not watched. The run's policy overrides those of ``enclosing_runs``. ``on_event`` is called
    with every event, possibly in another thread.
    """

    def __init__(
        self,
        client: Client,
        policy: FaultPolicy,
        run_id: str,
        restriction: Restriction | None = None,
        enclosing_runs: Sequence[str] = (),
        on_event: Callable[[FaultEvent], None] = lambda event: None,
    ) -> None:
        self.client = client
        self.run_id = run_id
        self.restriction = restriction or Restriction()
        self._policy = policy
        self._enclosing_runs = tuple(enclosing_runs)
        self._on_event = on_event
        self._reports: deque[FaultReport] = deque()
        # Workers that must not be given tasks, because they are unresponsive or about to be lost.
        self.unavailable: frozenset[str] = frozenset()
        # Maps each worker that has died at its memory limit to that limit, in bytes. A worker may
        # appear here shortly before or after its loss is reported.
        self.out_of_memory: Mapping[str, int] = {}
        self._last_out_of_memory_s = -math.inf  # when the last of them was reported
        self.has_workers = False  # whether some worker was running at the monitor's last message
        self.is_watching = False
        # The consequences of monitor failures that the user has already been warned about. Many
        # workers may fail in the same way, and one warning is enough.
        self._warned_effects: set[str] = set()
        if policy.monitor:
            self._open()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def take_reports(self) -> list[FaultReport]:
        """Remove and return the reports received since the last call, in order."""
        reports = []
        while self._reports:
            reports.append(self._reports.popleft())
        # Warnings are issued here, in the thread that runs the fit, so that the fit stops if the
        # user has turned warnings into errors.
        for report in reports:
            self._warn_if_failure(report.event)
        return reports

    def warn_of_failures(self) -> None:
        """Warn if a part of the monitor has failed, and leave the reports for `take_reports`."""
        for report in self._reports.copy():
            self._warn_if_failure(report.event)

    def check_worker_size(self, since_s: float) -> None:
        """Raise ClusterError if tiny workers keep dying at their memory limit, whatever they run.

        At least one of them must have died after the monotonic time ``since_s``.
        """
        tiny_limits_bytes = [
            limit for limit in self.out_of_memory.values() if limit <= TINY_WORKER_BYTES
        ]
        keep_dying = len(tiny_limits_bytes) >= self._policy.poison_deaths
        if keep_dying and self._last_out_of_memory_s > since_s:
            reason = explain_small_workers(tiny_limits_bytes)
            action = "the computation was stopped"
            self.publish(
                make_fault_event("workers-too-small", worker="", evidence=reason, action=action)
            )
            raise ClusterError(reason)

    def fetch_shortage(self) -> Shortage | None:
        """Return the reason why no worker can make progress on this client's tasks, if any."""
        if not self.is_watching:
            return fetch_shortage(self.client)
        try:
            reply = self.call("dml_shortage")
        except SilentSchedulerError:
            raise
        except ClusterError:
            self._open()  # The monitor has dropped the run while the client was disconnected.
            return None
        return Shortage(*reply) if reply else None

    def recipe(self, keys: Iterable[Hashable]) -> dict[Key, Mapping[Key, object]]:
        """Fetch from the scheduler the task graphs that recompute the given keys.

        Each graph contains the key's task and all its ancestors. Keys that depend on scattered data
        are omitted. The result is empty if the fault monitor is not running.
        """
        if not self.is_watching:
            return {}
        recipes: dict[Key, Mapping[Key, object]] = loads(self.call("dml_recipe", keys=list(keys)))
        return recipes

    def keep(self, keys: Iterable[Hashable], n_replicas: int) -> None:
        """Ask the scheduler to keep ``n_replicas`` copies of each key until `close` is called.

        This does nothing if the fault monitor is not running.
        """
        if self.is_watching:
            self.call("dml_keep", keys=list(keys), n_replicas=n_replicas)

    def publish(self, event: FaultEvent) -> None:
        """Log a fault event of this fit, and publish it as a Dask event that users can follow."""
        log_fault(event)
        self._on_event(event)
        try:
            self.client.log_event(TOPIC, event.as_message())
        except SCHEDULER_ERRORS as error:
            logger.info("event %s of run %s not published: %r", event.kind, self.run_id, error)

    def receive(self, message: Mapping[str, Any]) -> None:
        """Handle an event from the scheduler. This runs in the client's event loop thread."""
        details = {
            field.name: message[field.name]
            for field in fields(FaultReport)
            if field.name in message
        }
        event = FaultEvent.from_message(message)
        self._on_event(event)
        # The report is stored before `unavailable` changes, so that the fit's thread never sees an
        # unavailable worker without the event that explains it.
        self._reports.append(FaultReport(event, **details))
        self.has_workers = message["has_workers"]
        if event.kind in _DEPARTURES:
            disconnect_from(self.client, event.worker)
        self.unavailable = frozenset(message["unavailable"])
        if limit_bytes := message.get("memory_limit_bytes"):
            self.out_of_memory = {**self.out_of_memory, message["worker"]: limit_bytes}
            self._last_out_of_memory_s = time.monotonic()

    def close(self, limit_s: float = _CLOSE_S) -> None:
        """Unregister this run, waiting at most ``limit_s`` for it. This may be called again."""
        if not self.is_watching:
            return
        self.is_watching = False
        _monitors_of(self.client).discard(self)
        # The scheduler unregisters the runs of a disconnected client by itself.
        if is_connected(self.client):
            wait([in_loop(self.client, self._unregister())], limit_s)

    async def _unregister(self) -> None:
        try:
            await call_scheduler(self.client, "dml_unwatch", run=self.run_id)
        except (ClusterError, *SCHEDULER_ERRORS) as error:
            logger.info("run %s could not be unregistered: %r", self.run_id, error)

    def call(self, request: str, silence_s: float | None = None, **message: Any) -> Any:
        """Call a handler of the scheduler's fault monitor on behalf of this run.

        Raises `ClusterError` if the monitor rejects the request or is no longer installed, or if
        the scheduler is silent for ``silence_s`` seconds, by default as long as the policy allows.
        """
        require_connection(self.client)
        coroutine = call_scheduler(self.client, request, run=self.run_id, **message)
        future = in_loop(self.client, coroutine)
        try:
            wait_for_reply(self.client, future, silence_s or self._policy.scheduler_silence_s)
            reply = future.result()
        finally:
            # This cancels the request after a timeout, and also after Ctrl-C.
            future.cancel()
        if reply is None:
            raise ClusterError(
                f"run {self.run_id} asked the scheduler's fault monitor for {request}, but the "
                "monitor is not running: it shuts down when no fit has needed it for a while"
            )
        return reply

    def _open(self) -> None:
        """Register the run, or raise an error that says why the scheduler cannot watch it."""
        _monitors_of(self.client).add(self)
        self.is_watching = True
        try:
            self._start_with_retry()
        except (KeyboardInterrupt, SilentSchedulerError):
            self.close(limit_s=0.0)  # The scheduler may have registered the run.
            raise
        except SCHEDULER_ERRORS as error:
            _monitors_of(self.client).discard(self)
            self.is_watching = False
            if not is_connected(self.client):
                return  # The call's next request reports the lost connection.
            raise ClusterError(
                f"the scheduler at {address_of(self.client)} cannot watch the workers "
                f"({type(error).__name__}: {error}): check that it still runs, "
                f"install dask_dml {__version__} on it, and allow plugins there"
            ) from error

    def _start_with_retry(self) -> None:
        try:
            self._start()
        except SilentSchedulerError:
            raise
        except (ClusterError, OSError):
            # An earlier fit's plugin may have just removed itself, or a connection was stale.
            self._start()

    def _start(self) -> None:
        """Install the monitor, register the run, and adopt what the monitor already knows."""
        # This is a no-op if the scheduler already has a plugin of this name.
        self.client.register_plugin(FaultMonitor())
        demands = dumps((self._policy, self.restriction, self._enclosing_runs))
        unavailable, self.has_workers, failures = self.call(
            "dml_watch", client=self.client.id, version=__version__, demands=demands
        )
        self._reports.extend(FaultReport(FaultEvent.from_message(failure)) for failure in failures)
        self.unavailable = frozenset(unavailable)

    def _warn_if_failure(self, event: FaultEvent) -> None:
        """Warn of a "monitor-failed" event, once for each effect, which is its ``action``."""
        if event.kind != "monitor-failed" or event.action in self._warned_effects:
            return
        self._warned_effects.add(event.action)
        where = f"worker {event.worker}" if event.worker else "the scheduler"
        warn_at_call_site(
            f"the fault monitor failed on {where}: {event.evidence}. The fit continues, but "
            f"{event.action}. See the cluster's logs, run `dask dml doctor`, and please report it.",
            FaultWarning,
        )


def _monitors_of(client: Client) -> set[MonitorClient]:
    """Return a client's open `MonitorClient` objects. The first call subscribes to fault events."""
    with _monitors_lock:
        if client in _monitors:
            return _monitors[client]
        monitors: set[MonitorClient] = set()
        _monitors[client] = monitors
        does_scheduler_log_here = runs_its_scheduler(client)

        def receive(event: tuple[float, Any]) -> None:
            _, message = event
            # A scheduler in this process has already logged the fault.
            if monitors and not does_scheduler_log_here:
                log_fault(FaultEvent.from_message(message))
            for monitor in tuple(monitors):
                monitor.receive(message)

        client.subscribe_topic(FEED, receive)
    # Errors can be ignored here, because registering the plugin will fail too and report the cause.
    with suppress(*SCHEDULER_ERRORS):
        import_on_scheduler(client, FaultMonitor.__module__)
    return monitors


class FaultLog:
    """Collects the fault events of one fit between two rounds, in the order they were reported."""

    def __init__(self, monitor: MonitorClient, run_id: str) -> None:
        self._monitor = monitor
        self._run_id = run_id
        self._events: list[FaultEvent] = []
        # How many of `_events` are left over from earlier rounds. `take_events` holds back events
        # about a new worker until its package version has been checked.
        self._n_carried_over = 0

    @property
    def is_empty(self) -> bool:
        """Whether nothing was reported since the last round."""
        return len(self._events) == self._n_carried_over

    def read_monitor(self) -> list[FaultReport]:
        """Add the events that the monitor has reported since the last call."""
        reports = self._monitor.take_reports()
        self._events.extend(report.event for report in reports)
        return reports

    def report(
        self, kind: str, worker: str, evidence: str, action: str, recomputed_blocks: int = 0
    ) -> None:
        """Add an event detected by the fit itself, and publish it on the cluster."""
        event = make_fault_event(kind, worker, evidence, action)
        self.add(replace(event, recomputed_blocks=recomputed_blocks))

    def add(self, event: FaultEvent) -> None:
        """Add an event as one of this run, and publish it on the cluster."""
        event = replace(event, run=self._run_id)
        self._events.append(event)
        self._monitor.publish(event)

    def report_worker(
        self, kind: str, worker: str, evidence: str, action: str, recomputed_blocks: int
    ) -> None:
        """Report that a worker has joined or left, without duplicating the fault monitor's event.

        If the monitor has already reported the same change, add the details to that event instead.
        """
        equivalent_kinds = _DEPARTURES if kind in _DEPARTURES else (kind,)
        for i, event in enumerate(self._events):
            if event.worker == worker and event.kind in equivalent_kinds:
                self._events[i] = replace(
                    event,
                    action=f"{event.action}; {action}",
                    recomputed_blocks=event.recomputed_blocks + recomputed_blocks,
                )
                return
        self.report(kind, worker, evidence, action, recomputed_blocks=recomputed_blocks)

    def take_events(self, extra_s: float, newcomers: Collection[str]) -> tuple[FaultEvent, ...]:
        """Remove and return the collected events.

        ``extra_s`` is how much longer than usual the round took. It is stored in the ``cost_s`` of
        the first event that reports a lost worker. If no worker was lost, it is stored in the first
        event of any kind that delays a round.

        ``newcomers`` are new workers that are still importing modules. Events about them are held
        back until they have been admitted or rejected.
        """
        events = [event for event in self._events if event.worker not in newcomers]
        self._events = [event for event in self._events if event.worker in newcomers]
        self._n_carried_over = len(self._events)
        culprit = _find_cause_of_delay(events)
        if culprit is not None:
            events[culprit] = replace(events[culprit], cost_s=extra_s)
        return tuple(events)


def _find_cause_of_delay(events: Sequence[FaultEvent]) -> int | None:
    """Return the index of the first departure, or else of the first event that delays a round."""
    for kinds in (_DEPARTURES, _COSTLY):
        for index, event in enumerate(events):
            if event.kind in kinds:
                return index
    return None
