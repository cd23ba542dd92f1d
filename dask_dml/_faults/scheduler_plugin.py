"""The fault monitor, a scheduler plugin that watches the workers while a supervised scope is open.

`FaultMonitor` receives the requests of fits and the hooks of Dask, and hands them to its parts:

- `WatchedRuns` and `WatchedWorkers` record the fits, and the workers that they may use.
- `WatchLoop` feeds the `FailureDetector`, and executes its decisions.
- `WorkerReplacement` evicts, drains and restarts workers. `HaltedWorkers` relieves paused ones.
- `Departures` tells why a worker has left. `GraphRecovery` looks after plain Dask graphs.
- `FaultFeed` publishes the events.

After 30 s without a fit, the monitor removes itself and its helper plugins from the cluster.
An error in a background task of the monitor or a helper is published as a "monitor-failed" event.

A worker is *shared* while it has a task of a client that has no fit. The monitor never ends such a
worker, and moves our own work away from it instead.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Sequence, Set
from typing import Any

from dask.typing import Key
from distributed import Scheduler, SchedulerPlugin

from dask_dml._faults.departures import Departures
from dask_dml._faults.detection.connections import ConnectionWatch
from dask_dml._faults.fault_events import FEED, STEPS_TOPIC, make_fault_event
from dask_dml._faults.fault_feed import FaultFeed
from dask_dml._faults.python_versions import PYTHON, SetAsideWorkers
from dask_dml._faults.recovery.graphs import GraphRecovery, collect_ancestors
from dask_dml._faults.recovery.halted_workers import HaltedWorkers
from dask_dml._faults.recovery.replacement import WorkerReplacement
from dask_dml._faults.recovery.replicas import KeepReplicas
from dask_dml._faults.shortage import detect_shortage
from dask_dml._faults.task_keys import is_dml_key, task_kind_of
from dask_dml._faults.watch_loop import WatchLoop
from dask_dml._faults.watched_runs import WatchedRun, WatchedRuns
from dask_dml._faults.watched_workers import WatchedWorkers
from dask_dml._faults.worker_plugins import FAILURES_TOPIC, Helpers, remove_handlers
from dask_dml._transport.message import decode_message, encode_message
from dask_dml._transport.rendezvous import Rendezvous
from dask_dml._utils.compat.distributed import (
    dumps,
    get_worker_python,
    heartbeat_interval,
    loads,
    refresh_handlers,
)
from dask_dml._utils.objects import without_none
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError

NAME = "dml-fault-monitor"
# Seconds for which the monitor stays installed after the last fit has ended.
LINGER_S = 30.0
# The Dask event topic on which a nanny reports that it kills its worker for using too much memory.
_MEMORY_KILL_TOPIC = "worker-restart-memory"


class FaultMonitor(SchedulerPlugin):
    """A scheduler plugin that watches a cluster's workers on behalf of all running fits.

    It removes itself ``linger_s`` seconds after the last fit has ended. Each fit is identified by
    its run ID, which the methods receive as ``run``.

    The ``dml_*`` methods are registered as scheduler handlers. The handlers that fits call never
    return None, because Dask replies with None when a handler does not exist.
    """

    name = NAME
    idempotent = True

    def __init__(self, linger_s: float = LINGER_S) -> None:
        self.linger_s = linger_s

    # -- start and end ----------------------------------------------------------------------

    async def start(self, scheduler: Scheduler) -> None:
        """Start the monitor. This never awaits, so concurrent fits cannot start two monitors."""
        runs = WatchedRuns()
        workers = WatchedWorkers(scheduler, runs)
        feed = FaultFeed(scheduler, runs, workers)
        graphs = GraphRecovery(scheduler, feed.publish, runs.list_callers)
        helpers = Helpers(scheduler, feed.report_task_failure)
        replacement = WorkerReplacement(scheduler, workers, helpers, graphs, feed)
        halted = HaltedWorkers(scheduler, workers, helpers, graphs, replacement)
        self._loop = WatchLoop(scheduler, runs, workers, helpers, graphs, feed, replacement, halted)
        self._scheduler = scheduler
        self._runs = runs
        self._workers = workers
        self._feed = feed
        self._graphs = graphs
        self._helpers = helpers
        self._halted = halted
        self._departures = Departures(scheduler, graphs, feed)
        self._set_aside = SetAsideWorkers(scheduler)
        self._replicas = KeepReplicas(scheduler)
        self._connections = ConnectionWatch(scheduler, helpers)
        # For each worker being removed: whether the removal was expected, and the worker's tasks.
        # Dask logs these details just before it calls `remove_worker`.
        self._removals: dict[str, tuple[bool, Iterable[Key]]] = {}

        self._handlers = {
            name: getattr(self, name) for name in dir(self) if name.startswith("dml_")
        }
        scheduler.handlers.update(self._handlers)
        refresh_handlers(scheduler)
        self._probe_loop = helpers.spawn(self._connections.run())
        self._loop.start()
        self._schedule_uninstall()

    async def before_close(self) -> None:
        """Stop the monitor when the scheduler closes."""
        self._uninstall()
        self._helpers.stop()

    def _schedule_uninstall(self) -> None:
        """Uninstall the monitor after a while, unless another fit begins."""
        self._uninstall_timer = asyncio.get_running_loop().call_later(
            self.linger_s, self._uninstall
        )

    def _uninstall(self) -> None:
        """Remove the monitor, its handlers and its helper plugins from the cluster."""
        self._uninstall_timer.cancel()
        self._loop.task.cancel()
        self._probe_loop.cancel()
        scheduler = self._scheduler
        if scheduler.plugins.get(self.name) is self:
            scheduler.remove_plugin(self.name)
        remove_handlers(scheduler, self._handlers)
        self._workers.resume_all()
        self._set_aside.release_all()
        self._helpers.remove_all()

    # -- requests of fits -------------------------------------------------------------------

    def dml_watch(
        self, run: str, client: str, version: str, demands: bytes
    ) -> tuple[list[str], bool, list[dict[str, Any]]]:
        """Watch the workers for a fit, until `dml_unwatch` is called or the client disconnects.

        ``demands`` is the fit's pickled `FaultPolicy`, `Restriction` and enclosing runs. Returns
        the workers that the fit must not use, whether any worker is running, and earlier failure
        events from our worker and nanny plugins.
        """
        if version != __version__:
            raise ClusterError(
                f"the scheduler has dask_dml {__version__} and run {run} comes from {version}: "
                "install the same version on both"
            )
        if client not in self._scheduler.clients:
            raise ClusterError(f"run {run} comes from {client}, which has left this scheduler")

        workers = self._workers
        is_first = not self._runs
        if is_first:
            # Workers may have resumed and paused again while nobody was watching.
            for watched in workers.by_address.values():
                watched.mark_running(time.monotonic())
        self._runs.by_id[run] = WatchedRun(client, *loads(demands))
        self._uninstall_timer.cancel()
        if self._loop.task.done():  # It has crashed.
            self._loop.start()
        for worker in self._scheduler.workers:
            if worker not in workers.by_address and worker not in self._set_aside.statuses:
                self._watch_worker(worker)
        if is_first:
            self._guard_interrupts(self._scheduler.workers.keys())

        # The client is subscribed here, before we reply, so that it cannot miss any later event.
        self._scheduler.subscribe_topic(FEED, client)
        self._update_thresholds()
        for suspect in workers.detector.suspects:  # `_drop` resumes them when the last fit ends.
            workers.pause(suspect)
        failures = [event for watched in workers.by_address.values() for event in watched.failures]
        return workers.unavailable, bool(self._scheduler.running), failures

    def dml_shortage(self, run: str) -> tuple[str | float, ...]:
        """Return the fields of the `Shortage` that holds up a run's tasks, or an empty tuple."""
        scheduler = self._scheduler
        client = self._runs.require(run).client
        if shortage := self._connections.detect_stall(client):
            return tuple(shortage)
        # There is no shortage yet: a suspect is either busy with a long task, or will be evicted.
        if self._workers.detector.suspects:
            return ()
        if scheduler.running:
            shortage = self._graphs.detect_stall(client)
        else:
            workers = {
                address: worker_state.identity()
                for address, worker_state in scheduler.workers.items()
            }
            shortage = detect_shortage(workers, scheduler.address)
        return () if shortage is None else tuple(shortage)

    def dml_unwatch(self, run: str) -> bool:
        """Stop watching the workers for the fit with the ID ``run``.

        The fit may have been interrupted before its registration arrived.
        """
        self._drop({run} & self._runs.by_id.keys())
        return True

    def dml_recipe(self, run: str, keys: Sequence[Key]) -> bytes:
        """Return a pickled dict that maps each key to a task graph that recomputes it.

        Keys that depend on scattered data cannot be recomputed, and are omitted.
        """
        self._runs.require(run)
        graphs = {key: collect_ancestors(self._scheduler, key) for key in keys}
        return bytes(dumps(without_none(graphs)))

    def dml_keep(self, run: str, keys: Sequence[Key], n_replicas: int) -> bool:
        """Maintain ``n_replicas`` copies of each key until the fit with the ID ``run`` ends."""
        self._replicas.keep(run, keys, n_replicas, self._runs.require(run).restriction.allows)
        return True

    def dml_rendezvous(self, run: str, phase: int, message: bytes) -> bytes | None:
        """Pass a peer's message to the `Rendezvous` that tracks the peers, and return the reply.

        This serves asynchronous and peer-to-peer training. A slow peer may send a message after
        the fit has ended, in which case the reply is None.
        """
        if run not in self._runs.by_id:
            return None
        rendezvous = self._runs.by_id[run].rendezvous_by_phase.setdefault(phase, Rendezvous())
        request = decode_message(message)
        if request.kind == "heartbeat":
            progress = {name: request.values[name] for name in ("worker", "steps")}
            self._scheduler.log_event(STEPS_TOPIC, {"run": run, **progress})
        return encode_message(rendezvous.handle(request))

    def _drop(self, run_ids: Collection[str]) -> None:
        """Stop watching the workers for the fits with the given run IDs."""
        earlier_callers = self._runs.list_callers()
        for run_id in run_ids:
            del self._runs.by_id[run_id]
            self._replicas.drop(run_id)
        for client in earlier_callers - self._runs.list_callers():
            self._scheduler.unsubscribe_topic(FEED, client)
        if self._runs:
            self._update_thresholds()
        elif run_ids:  # The last fit has just ended.
            self._workers.resume_all()
            self._graphs.release_all()
            self._guard_interrupts(self._scheduler.workers.keys())
            self._halted.forget_progress()
            self._schedule_uninstall()

    def _guard_interrupts(self, workers: Set[str]) -> None:
        """Make workers ignore Ctrl-C if a fit is running, and heed it otherwise."""
        with_our_python = workers - self._set_aside.statuses.keys()
        self._helpers.guard_interrupts(with_our_python, is_on=bool(self._runs))

    def _update_thresholds(self) -> None:
        """Update the failure detector with the most lenient thresholds of all running fits.

        The expected heartbeat interval is updated too, since it grows with the number of workers.
        """
        detector = self._workers.detector
        policy = self._runs.merge_policies() if self._runs else detector.policy
        self._graphs.quarantine.adapt(policy)
        detector.adapt(policy, heartbeat_interval(len(self._scheduler.workers)))

    # -- reports of workers, nannies and clusters -------------------------------------------

    def dml_notice(self, worker: str, deadline_s: float, source: str, detail: str) -> bool:
        """Handle a worker's report that it will be preempted at the Unix time ``deadline_s``.

        Returns False if no fit currently uses the worker. The worker then repeats its report.
        """
        if not self._runs or worker not in self._workers.by_address:
            return False
        self._workers.by_address[worker].has_notice = True
        left_s = max(deadline_s - time.time(), 0.0)
        self._loop.execute(
            self._workers.detector.record_notice(worker, left_s, f"{source} ({detail})")
        )
        return True

    def dml_stopped(self, worker: str, stopped_s: float) -> None:
        """Handle a nanny's report that its worker has been stopped for ``stopped_s`` seconds."""
        self._loop.tell_detector(self._workers.detector.record_stop, worker, stopped_s)

    def dml_publish(self, kind: str, evidence: str, action: str) -> None:
        """Publish what the owner of the cluster has done about its machines."""
        self._feed.publish(kind, worker="", evidence=evidence, action=action)

    # -- hooks of the scheduler -------------------------------------------------------------

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Watch a new worker."""
        self._watch_worker(worker)
        self._update_thresholds()
        if self._runs:
            self._guard_interrupts({worker})
        if worker in self._workers.by_address:
            self._feed.publish(
                "worker-joined", worker, "registered with the scheduler", "watched from now on"
            )

    def _watch_worker(self, worker: str) -> None:
        """Start watching a worker if at least one running fit may use it."""
        worker_state = self._scheduler.workers[worker]
        python = get_worker_python(worker_state)
        if self._runs and python != PYTHON:
            self._set_aside.add(worker_state)
            evidence = f"it has Python {python}, but the scheduler and the client have {PYTHON}"
            self._feed.publish(
                "python-differs", worker, evidence, "given no tasks, which could crash it"
            )
        elif any(run.restriction.allows(worker_state) for run in self._runs.by_id.values()):
            self._workers.add(worker)
            self._departures.memory_limits_bytes[worker] = worker_state.memory_limit
            self._helpers.install(worker, worker_state.nanny)

    def remove_worker(
        self, scheduler: Scheduler, worker: str, *, stimulus_id: str, **kwargs: Any
    ) -> None:
        """Publish that a worker has left, and why. Dask has already rescheduled its tasks."""
        is_expected, processing = self._removals.pop(worker, (False, ()))
        self._set_aside.statuses.pop(worker, None)
        watched = self._workers.remove(worker)
        if watched is None:
            return
        self._helpers.equipped.discard(worker)
        for run in self._runs.by_id.values():
            for rendezvous in run.rendezvous_by_phase.values():
                rendezvous.remove_worker(worker)
        self._update_thresholds()
        self._departures.publish(watched, processing, stimulus_id, is_expected=is_expected)

    def remove_client(self, scheduler: Scheduler, client: str) -> None:
        """Unregister all fits of a client that has disconnected."""
        self._drop([name for name, run in self._runs.by_id.items() if run.client == client])

    def transition(
        self, key: Key, start: str, finish: str, *args: Any, stimulus_id: str, **kwargs: Any
    ) -> None:
        """Limit Dask's retries of a fit's tasks, and record which kinds each worker has finished.

        Any task that has ended, even outside a fit, is no longer suspected of killing workers.
        """
        if finish in ("memory", "erred", "forgotten"):
            self._graphs.forget(key)
        if not self._runs:
            return
        has_succeeded = start == "processing" and finish == "memory"
        if finish == "processing":
            self._departures.limit_retries(key)
        elif has_succeeded and (watched := self._workers.by_address.get(kwargs["worker"])):
            self._halted.record_success(key, watched)
            if is_dml_key(key):
                watched.known_kinds.add(task_kind_of(key))

    def log_event(self, topic: str, msg: Any) -> None:
        """Record why a worker is leaving, and publish failures of our worker and nanny plugins.

        We take the reason from Dask's event log, because Dask does not pass it to `remove_worker`.
        A removal is also counted against the worker's tasks here, before Dask reschedules them.
        """
        if not isinstance(msg, dict):
            return
        watched = self._workers.by_address
        action = msg.get("action")
        if action == "remove-worker" and topic == "all":
            worker = msg["worker"]
            keys = msg["processing-tasks"]
            self._removals[worker] = msg["expected"], frozenset(keys)
            if worker in watched and self._loop.is_detecting:
                self._departures.blame_tasks(watched[worker], keys, is_expected=msg["expected"])
        elif action == "worker-status-change" and topic in self._set_aside.statuses:
            # Dask logs a new status before it acts on it, so no task slips through.
            self._set_aside.add(self._scheduler.workers[topic])
        elif action == "worker-status-change" and topic in watched:
            if msg["status"] == "closing":  # The topic of this event is the worker's address.
                watched[topic].is_closing = True
        elif topic == _MEMORY_KILL_TOPIC:
            self._departures.report_out_of_memory(msg["worker"], "its nanny killed it at")
        elif topic == FAILURES_TOPIC and msg["worker"] in watched:
            event = make_fault_event(
                "monitor-failed", msg["worker"], msg["evidence"], msg["effect"]
            )
            watched[event.worker].failures.append(event.as_message())
            self._feed.publish(event.kind, event.worker, event.evidence, event.action)

    def is_departure_planned(self, worker: str, *, is_expected: bool) -> bool:
        """Whether a worker leaves on purpose, given whether Dask was asked to remove it."""
        watched = self._workers.by_address.get(worker)
        return watched.is_departure_planned(is_expected=is_expected) if watched else is_expected
