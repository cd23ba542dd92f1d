"""The fault monitor, a scheduler plugin that watches the workers while a supervised scope is open.

The monitor passes Dask's heartbeats and the results of probes to `FailureDetector`, and executes
the detector's decisions. Events are published on two topics: `TOPIC` for users and `FEED` for fits.
After 30 s without a fit, the monitor removes itself and its helper plugins from the cluster.
An error in a background task of the monitor or a helper is published as a "monitor-failed" event.

Dask fails a task once more than ``distributed.scheduler.allowed-failures`` workers have died while
it was assigned to them, whether or not the task was to blame. Fits manage their own retries (see
`retries`), so the monitor raises Dask's failure count for each of a fit's tasks when it starts. As
a result, Dask retries an original task once, and never retries a task that is itself a retry.
Workers that the monitor removes from the cluster do not count as deaths. The tasks of plain Dask
graphs are looked after by `GraphRecovery`.

A worker is *shared* while it has a task of a client that has no fit. The monitor never ends such a
worker, and moves our own work away from it instead.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import Any, NamedTuple

import dask
from dask.typing import Key
from distributed import Scheduler, SchedulerPlugin, Status
from distributed.active_memory_manager import (
    ActiveMemoryManagerPolicy,
    ReduceReplicas,
    Suggestion,
    SuggestionGenerator,
)

from dask_dml._compat.distributed import (
    WorkerState,
    dumps,
    get_worker_python,
    heartbeat_interval,
    loads,
)
from dask_dml._compat.scheduler import (
    disconnecting_worker,
    replace_reduce_replicas,
    restore_reduce_replicas,
    set_death_count,
    set_worker_status,
)
from dask_dml._faults.detection.connections import ConnectionWatch
from dask_dml._faults.detection.failure_detector import (
    PROBE_S,
    TICK_S,
    Action,
    Drain,
    Evict,
    FailureDetector,
    Inquire,
    MemoryGauge,
    Recover,
    Suspect,
    Vacate,
    packaged_predictor,
)
from dask_dml._faults.fault_events import (
    FEED,
    STEPS_TOPIC,
    TOPIC,
    log_fault,
    make_fault_event,
)
from dask_dml._faults.policy import FaultPolicy, Restriction
from dask_dml._faults.python_versions import PYTHON, SET_ASIDE
from dask_dml._faults.recovery.graphs import GraphRecovery, can_recompute_data
from dask_dml._faults.shortage import detect_shortage
from dask_dml._faults.task_keys import attempt_of, is_dml_key, is_supervised, task_kind_of
from dask_dml._faults.worker_plugins import FAILURES_TOPIC, Helpers, run_in_background
from dask_dml._transport.message import decode_message, encode_message
from dask_dml._transport.rendezvous import Rendezvous
from dask_dml._utils.objects import without_none
from dask_dml._utils.party_names import FEDERATIONS_KEY, party_worker_addresses
from dask_dml._utils.version import __version__
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.errors import ClusterError

logger = logging.getLogger(__name__)

NAME = "dml-fault-monitor"
# Seconds for which the monitor stays installed after the last fit has ended.
LINGER_S = 30.0
# Timeout for a nanny to report the state of its worker's process, in seconds.
_INSPECT_TIMEOUT_S = 2.0
# Timeout for a nanny to restart its worker. The request is retried because the nanny may be
# temporarily unreachable.
_RESTART_S = 60.0
_RESTART_TIMES = 20
_RETRY_S = 3.0
# The statuses in which a worker starts no tasks, and their descriptions.
_HALTED = {Status.paused: "paused", Status.closing_gracefully: "retiring"}
# The Dask event topic on which a nanny reports that it kills its worker for using too much memory.
_MEMORY_KILL_TOPIC = "worker-restart-memory"
# Nobody reports a kill by the operating system. We assume one if a lost worker's last heartbeat
# showed this fraction of its memory limit in use.
_FULL_FRACTION = 0.9
# A worker that relays a probe gives up sooner than the scheduler, so that its reply is in time.
_RELAYED_PROBE_S = 0.8 * PROBE_S


@dataclass(slots=True)
class _WatchedRun:
    client: str
    policy: FaultPolicy
    restriction: Restriction
    enclosing_runs: Collection[str] = ()  # the runs whose policies this one overrides
    # Maps the number of each asynchronous or peer-to-peer training phase to the `Rendezvous` that
    # keeps track of the peers taking part in it.
    rendezvous_by_phase: dict[int, Rendezvous] = field(default_factory=dict)


@dataclass(slots=True)
class _WatchedWorker:
    """The fault monitor's record of a worker that at least one running fit may use."""

    state: WorkerState
    # The last times, by the monotonic clock, at which the worker accepted tasks, and at which it
    # either accepted tasks or was executing one.
    last_running_s: float = field(default_factory=time.monotonic)
    last_active_s: float = field(default_factory=time.monotonic)
    is_condemned: bool = False  # whether the monitor is removing it because it is failing
    gauge: MemoryGauge = field(default_factory=MemoryGauge)
    heard_s: float = 0.0  # time of the last heartbeat by the scheduler's clock
    memory_fraction: float = 0.0  # how much of its memory limit was in use at that time
    # The kinds of task (`task_kind_of`) that this worker has completed. It has already imported
    # the code for these.
    known_kinds: set[str] = field(default_factory=set)
    # Whether it has finished a task that no worker had finished before, and not just lost work.
    has_progressed: bool = False
    has_served_others: bool = False  # whether it has finished a task that is not ours
    has_notice: bool = False  # whether the cloud has announced that the machine will be preempted
    # Whether the monitor has paused the worker. This is False if the worker has paused itself
    # because its memory is full.
    is_paused_by_us: bool = False
    is_closing: bool = False  # whether the worker has told the scheduler that it is closing
    # If the worker is removed deliberately, a `FaultEvent` is published with these two values as
    # its `kind` and `evidence`.
    reason: tuple[str, str] = ("worker-left", "retired on request")
    # The "monitor-failed" events from our plugins on this worker and its nanny. They are kept so
    # that fits which start later are told about them too.
    failures: list[dict[str, Any]] = field(default_factory=list)

    def mark_running(self, now_s: float) -> None:
        self.last_running_s = now_s
        self.last_active_s = now_s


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
        self._scheduler = scheduler
        self._runs: dict[str, _WatchedRun] = {}
        self._workers: dict[str, _WatchedWorker] = {}
        # The workers with another Python, and the status that each has last reported.
        self._set_aside: dict[str, str] = {}
        # For each worker being removed: whether the removal was expected, and the worker's tasks.
        # Dask logs these details just before it calls `remove_worker`.
        self._removals: dict[str, tuple[bool, Iterable[Key]]] = {}
        # This includes lost workers, since a nanny may report the cause after the loss.
        self._memory_limits_bytes: dict[str, int] = {}
        self._leaking: set[str] = set()  # the workers that are being restarted for a leak
        # Hashes of the tasks that have finished since the first such restart; None before it.
        self._finished: set[int] | None = None
        self._policy = FaultPolicy()
        self._graphs = GraphRecovery(scheduler, self.publish, self._list_callers)
        self._detector = FailureDetector(
            self._policy,
            is_starting=self._is_starting,
            is_replaceable=self._is_replaceable,
            is_shared=self._graphs.is_shared,
        )
        self._helpers = Helpers(scheduler, self._report_task_failure)
        self._connections = ConnectionWatch(scheduler, self._helpers)
        self._probe_loop = self._helpers.spawn(self._connections.run())
        self._replicas = KeepReplicas(scheduler)
        self._handlers = {
            name: getattr(self, name) for name in dir(self) if name.startswith("dml_")
        }
        scheduler.handlers.update(self._handlers)
        self._watch_loop = run_in_background(self._watch(), self._suspend_detection)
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
        self._watch_loop.cancel()
        self._probe_loop.cancel()
        scheduler = self._scheduler
        if scheduler.plugins.get(self.name) is self:
            scheduler.remove_plugin(self.name)
        for name, handler in self._handlers.items():
            if scheduler.handlers.get(name) == handler:
                del scheduler.handlers[name]
        for worker in self._workers:
            self._resume(worker)
        for worker in self._set_aside.keys() & scheduler.workers.keys():
            set_worker_status(scheduler, scheduler.workers[worker], self._set_aside.pop(worker))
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

        is_first = not self._runs
        if is_first:
            # Workers may have resumed and paused again while nobody was watching.
            for watched in self._workers.values():
                watched.mark_running(time.monotonic())
        self._runs[run] = _WatchedRun(client, *loads(demands))
        self._uninstall_timer.cancel()
        if self._watch_loop.done():  # It has crashed.
            self._watch_loop = run_in_background(self._watch(), self._suspend_detection)
        for worker in self._scheduler.workers:
            if worker not in self._workers and worker not in self._set_aside:
                self._watch_worker(worker)
        if is_first:
            self._guard_interrupts(self._scheduler.workers.keys())

        # The client is subscribed here, before we reply, so that it cannot miss any later event.
        self._scheduler.subscribe_topic(FEED, client)
        self._update_thresholds()
        for suspect in self._detector.suspects:  # `_drop` resumes them when the last fit ends.
            self._pause(suspect)
        failures = [event for watched in self._workers.values() for event in watched.failures]
        return self._unavailable, bool(self._scheduler.running), failures

    def dml_shortage(self, run: str) -> tuple[str | float, ...]:
        """Return the fields of the `Shortage` that holds up a run's tasks, or an empty tuple."""
        scheduler = self._scheduler
        client = self._get_run(run).client
        if shortage := self._connections.detect_stall(client):
            return tuple(shortage)
        # There is no shortage yet: a suspect is either busy with a long task, or will be evicted.
        if self._detector.suspects:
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
        """Stop watching the workers for the fit with the ID ``run``."""
        self._get_run(run)  # raises an error if the run is unknown
        self._drop([run])
        return True

    def dml_recipe(self, run: str, keys: Sequence[Key]) -> bytes:
        """Return a pickled dict that maps each key to a task graph that recomputes it.

        Keys that depend on scattered data cannot be recomputed, and are omitted.
        """
        self._get_run(run)  # raises an error if the run is unknown
        graphs = {key: self._collect_ancestors(key) for key in keys}
        recipes = without_none(graphs)
        return bytes(dumps(recipes))

    def dml_keep(self, run: str, keys: Sequence[Key], n_replicas: int) -> bool:
        """Maintain ``n_replicas`` copies of each key until the fit with the ID ``run`` ends."""
        self._replicas.keep(run, keys, n_replicas, self._get_run(run).restriction.allows)
        return True

    def dml_rendezvous(self, run: str, phase: int, message: bytes) -> bytes | None:
        """Pass a peer's message to the `Rendezvous` that tracks the peers, and return the reply.

        This serves asynchronous and peer-to-peer training. A slow peer may send a message after
        the fit has ended, in which case the reply is None.
        """
        if run not in self._runs:
            return None
        rendezvous = self._runs[run].rendezvous_by_phase.setdefault(phase, Rendezvous())
        request = decode_message(message)
        if request.kind == "heartbeat":
            progress = {name: request.values[name] for name in ("worker", "steps")}
            self._scheduler.log_event(STEPS_TOPIC, {"run": run, **progress})
        return encode_message(rendezvous.handle(request))

    def _get_run(self, run: str) -> _WatchedRun:
        if run not in self._runs:
            watched = ", ".join(sorted(self._runs)) or "none"
            raise ClusterError(
                f"run {run} is not watched (any more) by this scheduler, which watches: {watched}"
            )
        return self._runs[run]

    def _collect_ancestors(self, key: Key) -> dict[Key, object] | None:
        """Return a task and all its ancestors, or None if any of them is scattered data."""
        graph: dict[Key, object] = {}
        pending = [key]
        while pending:
            key = pending.pop()
            if key in graph:
                continue
            task = self._scheduler.tasks.get(key)
            if task is None or task.run_spec is None:
                return None
            graph[key] = task.run_spec
            pending += [dependency.key for dependency in task.dependencies]
        return graph

    @property
    def _unavailable(self) -> list[str]:
        """The workers that fits must not use."""
        return sorted(self._detector.suspects | self._detector.draining)

    def _list_callers(self) -> set[str]:
        """Return the clients that have a run."""
        return {run.client for run in self._runs.values()}

    @property
    def _is_detecting(self) -> bool:
        """Whether a fit is running, and the monitoring loop has not crashed."""
        return bool(self._runs) and not self._watch_loop.done()

    def _drop(self, run_ids: Collection[str]) -> None:
        """Stop watching the workers for the fits with the given run IDs."""
        affected_clients = set()
        for run_id in run_ids:
            run = self._runs.pop(run_id)
            affected_clients.add(run.client)
            self._replicas.drop(run_id)
        clients_without_runs = affected_clients - self._list_callers()
        for client in clients_without_runs:
            self._scheduler.unsubscribe_topic(FEED, client)
        if self._runs:
            self._update_thresholds()
        elif run_ids:  # The last fit has just ended.
            for worker in self._workers:
                self._resume(worker)
            self._graphs.release_all()
            self._guard_interrupts(self._scheduler.workers.keys())
            self._finished = None
            self._schedule_uninstall()

    def _guard_interrupts(self, workers: Set[str]) -> None:
        """Make workers ignore Ctrl-C if a fit is running, and heed it otherwise."""
        self._helpers.guard_interrupts(workers - self._set_aside.keys(), is_on=bool(self._runs))

    def _update_thresholds(self) -> None:
        """Update the failure detector with the most lenient thresholds of all running fits.

        The expected heartbeat interval is updated too, since it grows with the number of workers.
        """
        if self._runs:
            # If one run is nested in another, only the inner one's policy counts.
            overridden = {name for run in self._runs.values() for name in run.enclosing_runs}
            policies = (run.policy for name, run in self._runs.items() if name not in overridden)
            policy = reduce(FaultPolicy.most_patient, policies)
            predictor = policy.predictor or packaged_predictor()
            is_limit_enforced = dask.config.get("distributed.worker.memory.terminate")
            self._policy = replace(policy, predictor=predictor if is_limit_enforced else None)
        self._graphs.quarantine.adapt(self._policy)
        self._detector.adapt(self._policy, heartbeat_interval(len(self._scheduler.workers)))

    # -- hooks of the scheduler -------------------------------------------------------------

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Watch a new worker."""
        self._watch_worker(worker)
        self._update_thresholds()
        if self._runs:
            self._guard_interrupts({worker})
        if worker in self._workers:
            self.publish(
                "worker-joined", worker, "registered with the scheduler", "watched from now on"
            )

    def _watch_worker(self, worker: str) -> None:
        """Start watching a worker if at least one running fit may use it."""
        worker_state = self._scheduler.workers[worker]
        python = get_worker_python(worker_state)
        if self._runs and python != PYTHON:
            self._keep_aside(worker_state)
            evidence = f"it has Python {python}, but the scheduler and the client have {PYTHON}"
            self.publish("python-differs", worker, evidence, "given no tasks, which could crash it")
        elif any(run.restriction.allows(worker_state) for run in self._runs.values()):
            self._workers[worker] = _WatchedWorker(worker_state)
            self._memory_limits_bytes[worker] = worker_state.memory_limit
            self._detector.add_worker(worker, time.monotonic())
            self._helpers.install(worker, worker_state.nanny)

    def _keep_aside(self, worker: WorkerState) -> None:
        """Keep all tasks from a worker until the monitor is uninstalled."""
        if worker.status.name != SET_ASIDE:
            self._set_aside[worker.address] = worker.status.name
            set_worker_status(self._scheduler, worker, SET_ASIDE)

    def remove_worker(
        self, scheduler: Scheduler, worker: str, *, stimulus_id: str, **kwargs: Any
    ) -> None:
        """Publish that a worker has left, and why. Dask has already rescheduled its tasks."""
        is_expected, processing = self._removals.pop(worker, (False, ()))
        self._set_aside.pop(worker, None)
        watched = self._workers.pop(worker, None)
        if watched is None:
            return
        self._helpers.equipped.discard(worker)
        self._detector.remove_worker(worker)
        for run in self._runs.values():
            for rendezvous in run.rendezvous_by_phase.values():
                rendezvous.remove_worker(worker)
        self._update_thresholds()
        self._publish_departure(watched, processing, stimulus_id, is_expected=is_expected)

    def _publish_departure(
        self,
        watched: _WatchedWorker,
        processing: Iterable[Key],
        stimulus_id: str,
        *,
        is_expected: bool,
    ) -> None:
        """Publish whether a worker was lost, closed by itself or was removed on purpose.

        ``processing`` holds the keys of its tasks. ``is_expected`` says whether Dask was asked to
        remove it.
        """
        worker = watched.state.address
        if is_expected:
            kind, evidence = watched.reason
        elif watched.is_closing:
            kind = "worker-left"
            evidence = "it reported that it was closing"
        else:
            after_notice = ", after a preemption notice" if watched.has_notice else ""
            kind = "worker-lost"
            evidence = _explain_loss(stimulus_id) + after_notice

        is_unexplained = kind == "worker-lost" and not watched.has_notice
        if is_unexplained and watched.memory_fraction >= _FULL_FRACTION:
            self._report_out_of_memory(worker, "it was last seen close to")
        self.publish(
            kind,
            worker,
            evidence,
            action="its tasks go to other workers",
            # Workers run tasks in the order of their priority.
            processing=tuple(sorted(filter(is_dml_key, processing), key=self._get_priority)),
            blamed=is_unexplained,
            threads=watched.state.nthreads,
        )

    def _get_priority(self, key: Key) -> tuple[float, ...]:
        task = self._scheduler.tasks.get(key)
        if task is None or task.priority is None:
            return ()
        return task.priority

    def _report_out_of_memory(self, worker: str, observation: str) -> None:
        """Publish once that a watched worker has died at its memory limit.

        ``observation`` begins the evidence, as in "its nanny killed it at".
        """
        # Removing the limit is what prevents a second report.
        if limit_bytes := self._memory_limits_bytes.pop(worker, 0):
            self._graphs.out_of_memory[worker] = limit_bytes
            self.publish(
                "worker-out-of-memory",
                worker,
                evidence=f"{observation} its memory limit of {limit_bytes / 1e6:.0f} MB",
                action="treated as lost",
                memory_limit_bytes=limit_bytes,
            )

    def remove_client(self, scheduler: Scheduler, client: str) -> None:
        """Unregister all fits of a client that has disconnected."""
        self._drop([name for name, run in self._runs.items() if run.client == client])

    def transition(
        self, key: Key, start: str, finish: str, *args: Any, stimulus_id: str, **kwargs: Any
    ) -> None:
        """Limit Dask's retries of a fit's tasks, and record which kinds each worker has finished.

        Fits manage their own retries. Dask may therefore retry an original task only once, and may
        not retry a task that is itself a retry or a speculative copy.

        Any task that has ended, even outside a fit, is no longer suspected of killing workers.
        """
        if finish in ("memory", "erred", "forgotten"):
            self._graphs.forget(key)
        if not self._runs:
            return
        has_succeeded = start == "processing" and finish == "memory"
        if finish == "processing":
            self._limit_retries(key)
        elif has_succeeded and kwargs["worker"] in self._workers:
            self._record_success(key, self._workers[kwargs["worker"]])

    def _record_success(self, key: Key, watched: _WatchedWorker) -> None:
        if not is_supervised(self._scheduler.tasks[key]):
            watched.has_served_others = True
        if is_dml_key(key):
            watched.known_kinds.add(task_kind_of(key))
            if attempt_of(key) is None:
                return  # Loading a block is no progress, since every new worker does it again.
        if self._finished is None or hash(key) not in self._finished:
            watched.has_progressed = True
        if self._finished is not None:
            self._finished.add(hash(key))

    def _limit_retries(self, key: Key) -> None:
        """Let Dask retry the task of a shard's first attempt once, and later attempts never.

        Dask has no limit for a single task, so we raise the number of deaths that it has counted
        against the task.
        """
        attempt = attempt_of(key)
        if attempt is None:
            return
        _, attempt_number = attempt
        n_retries = 1 if attempt_number == 0 else 0
        task = self._scheduler.tasks[key]
        set_death_count(task, max(task.suspicious, self._scheduler.allowed_failures - n_retries))

    def log_event(self, topic: str, msg: Any) -> None:
        """Record why a worker is leaving, and publish failures of our worker and nanny plugins.

        We take the reason from Dask's event log, because Dask does not pass it to `remove_worker`.
        A removal is also counted against the worker's tasks here, before Dask reschedules them.
        """
        if not isinstance(msg, dict):
            return
        action = msg.get("action")
        if action == "remove-worker" and topic == "all":
            self._removals[msg["worker"]] = msg["expected"], frozenset(msg["processing-tasks"])
            self._blame_tasks(msg["worker"], msg["processing-tasks"], is_expected=msg["expected"])
        elif action == "worker-status-change" and topic in self._set_aside:
            # Dask logs a new status before it acts on it, so no task slips through.
            self._keep_aside(self._scheduler.workers[topic])
        elif action == "worker-status-change" and topic in self._workers:
            if msg["status"] == "closing":  # The topic of this event is the worker's address.
                self._workers[topic].is_closing = True
        elif topic == _MEMORY_KILL_TOPIC:
            self._report_out_of_memory(msg["worker"], "its nanny killed it at")
        elif topic == FAILURES_TOPIC and msg["worker"] in self._workers:
            event = make_fault_event(
                "monitor-failed", msg["worker"], msg["evidence"], msg["effect"]
            )
            self._workers[event.worker].failures.append(event.as_message())
            self.publish(event.kind, event.worker, event.evidence, event.action)

    def _blame_tasks(self, worker: str, keys: Collection[Key], is_expected: bool) -> None:
        """Count a worker's removal against its tasks outside of rounds, unless it was planned."""
        watched = self._workers.get(worker)
        if watched is None or not self._is_detecting:
            return
        tasks = self._graphs.take_over_retries(keys)
        # A worker that closes by itself counts too, since a task can make it do so.
        if not self.is_departure_planned(worker, is_expected=is_expected):
            self._graphs.record_death(watched.state, tasks)

    def is_departure_planned(self, worker: str, *, is_expected: bool) -> bool:
        """Correct Dask's view of a removal: a preemption is planned, and an eviction is not."""
        if (watched := self._workers.get(worker)) is None:
            return is_expected
        if watched.has_notice or (is_expected and worker in self._leaking):
            return True
        if watched.is_condemned:  # It was failing, even if Dask expected our removal of it.
            return False
        return is_expected

    # -- watching ---------------------------------------------------------------------------

    async def _watch(self) -> None:
        """Run the failure detector at every tick while any fit is active."""
        while True:
            await asyncio.sleep(TICK_S)
            if self._runs:
                self._read_heartbeats()
                self._execute(self._detector.tick(time.monotonic()))
                self._relieve_paused()
                self._graphs.run_stranded()
                self._graphs.judge_held()

    def _suspend_detection(self, evidence: str) -> None:
        """Tell the fits that the monitoring loop has crashed. The next fit will restart it."""
        # Workers that were suspected of failure are treated as healthy again. Without the loop,
        # nothing would notice their recovery, and they would stay paused forever.
        suspects = self._detector.suspects
        for worker in suspects:
            self._clear_verdicts(worker)
        effect = "a hung or unreachable worker now stalls the fit until Dask's worker-ttl expires"
        self.publish("monitor-failed", worker="", evidence=evidence, action=effect)
        for worker in suspects:
            self._resume(worker)
        self._graphs.release_all()

    def _clear_verdicts(self, worker: str) -> None:
        """Make the detector treat a worker as new, and so as neither suspect nor draining."""
        self._detector.add_worker(worker, time.monotonic())

    def _report_task_failure(self, evidence: str) -> None:
        effect = "a worker may not have been probed, drained, evicted or restarted"
        self.publish("monitor-failed", worker="", evidence=evidence, action=effect)

    def _read_heartbeats(self) -> None:
        """Pass the heartbeats that the scheduler received since the last tick to the detector."""
        # Dask timestamps heartbeats with the wall clock, but the detector uses a monotonic clock.
        offset_s = time.monotonic() - time.time()
        for worker, watched in self._workers.items():
            worker_state = self._scheduler.workers.get(worker)
            if (
                worker_state is None
                or worker_state.last_seen == watched.heard_s
                or not worker_state.metrics
            ):
                continue
            watched.heard_s = worker_state.last_seen
            monotonic_s = worker_state.last_seen + offset_s
            telemetry = watched.gauge.read(
                monotonic_s, worker_state.metrics["memory"], worker_state.memory_limit
            )
            watched.memory_fraction, _ = telemetry
            self._execute(self._detector.record_heartbeat(worker, monotonic_s, telemetry))

    def _relieve_paused(self) -> None:
        """Move the queued tasks of workers that have been paused or retiring for a while.

        A paused worker that holds up a shuffle for too long is evicted, and one that has leaked its
        memory is restarted.
        """
        now_s = time.monotonic()
        for worker, watched in self._workers.items():
            worker_state = self._scheduler.workers.get(worker)
            # Only halted workers are relieved, and no suspects: nobody knows which tasks they
            # began.
            if (
                worker_state is None
                or worker_state.status not in _HALTED
                or worker in self._detector.suspects
            ):
                watched.mark_running(now_s)
                continue
            if worker_state.executing:
                watched.last_active_s = now_s
            self._relieve(
                worker_state,
                halted_s=now_s - watched.last_running_s,
                idle_s=now_s - watched.last_active_s,
            )

    def _relieve(self, worker_state: WorkerState, halted_s: float, idle_s: float) -> None:
        """Relieve a worker that has taken no task for ``halted_s``, and run none for ``idle_s``."""
        evidence = f"it has been {_HALTED[worker_state.status]} for {halted_s:.1f} s"
        if halted_s >= self._policy.confirm_s:
            self._graphs.move_queued(worker_state, evidence)

        # What fills its memory may belong to someone else.
        address = worker_state.address
        if self._workers[address].has_served_others or self._graphs.is_shared(address):
            return
        if idle_s >= self._policy.confirm_s and self._may_restart_for_leak(worker_state):
            self._leaking.add(worker_state.address)
            self._helpers.spawn(self._restart_for_leak(worker_state, evidence))
            return
        if not self._scheduler.running:
            return  # If all workers are paused, they are too small, and so would new ones be.
        is_stuck = worker_state.status == Status.paused and idle_s >= self._policy.unreachable_s
        if is_stuck and self._graphs.is_blocking_shuffle(worker_state):
            eviction = Evict(worker_state.address, f"{evidence}, and a shuffle is waiting for it")
            self._execute([eviction])

    def _may_restart_for_leak(self, worker: WorkerState) -> bool:
        """Whether a paused worker is full of memory that Dask cannot spill, and can be replaced."""
        budget = MemoryBudget(worker.memory_limit or math.inf)
        has_leaked = (
            worker.status == Status.paused and worker.memory.unmanaged > budget.resident_bytes
        )
        can_restart = self._policy.restart and worker.nanny
        if not (has_leaked and can_restart and self._workers[worker.address].has_progressed):
            return False
        if self._scheduler.running:
            return worker.address not in self._leaking
        # No worker can take its data. One gives its data up, and can then take that of the others.
        return not self._leaking

    async def _restart_for_leak(self, worker: WorkerState, evidence: str) -> None:
        evidence += f", with {worker.memory.unmanaged / 1e6:.0f} MB that Dask cannot spill"
        self._finished = self._finished or set()
        try:
            if self._scheduler.running or can_recompute_data(worker.has_what, worker):
                await self._drain(worker.address, evidence, left_s=math.inf)
        finally:
            self._leaking.discard(worker.address)

    def _is_starting(self, worker: str) -> bool:
        """Whether a worker may be busy importing modules.

        We assume so if the worker has not yet finished any task of a fit, or if it is assigned a
        kind of task that it has not finished before.
        """
        known_kinds = self._workers[worker].known_kinds
        tasks = self._scheduler.workers[worker].processing
        if not known_kinds:
            return True
        assigned_kinds = {task_kind_of(task.key) for task in tasks if is_dml_key(task.key)}
        return not assigned_kinds.issubset(known_kinds)

    def _is_replaceable(self, worker: str, others: Set[str]) -> bool:
        """Whether each run and each party that may use a worker has a running one in ``others``."""
        scheduler = self._scheduler
        states = scheduler.workers.values()
        groups = [
            [state.address for state in states if run.restriction.allows(state)]
            for run in self._runs.values()
        ]
        for parties in scheduler.get_metadata([FEDERATIONS_KEY], default={}).values():
            identities = {state.address: state.identity() for state in states}
            groups += [party_worker_addresses(party, identities) for party in parties]
        substitutes = others & {state.address for state in scheduler.running}
        return not any(worker in group and substitutes.isdisjoint(group) for group in groups)

    def dml_notice(self, worker: str, deadline_s: float, source: str, detail: str) -> bool:
        """Handle a worker's report that it will be preempted at the Unix time ``deadline_s``.

        Returns False if no fit currently uses the worker. The worker then repeats its report.
        """
        if not self._runs or worker not in self._workers:
            return False
        self._workers[worker].has_notice = True
        left_s = max(deadline_s - time.time(), 0.0)
        self._execute(self._detector.record_notice(worker, left_s, f"{source} ({detail})"))
        return True

    def dml_publish(self, kind: str, evidence: str, action: str) -> None:
        """Publish what the owner of the cluster has done about its machines."""
        self.publish(kind, worker="", evidence=evidence, action=action)

    def dml_stopped(self, worker: str, stopped_s: float) -> None:
        """Handle a nanny's report that its worker has been stopped for ``stopped_s`` seconds."""
        self._tell_detector(self._detector.record_stop, worker, stopped_s)

    async def _probe(self, worker: str, through: str | None) -> None:
        """Ping a worker, directly or through another one."""
        if through is None:
            reply = await self._helpers.call(worker, "ping", PROBE_S)
            is_answered = reply == b"pong"
        elif through in self._helpers.equipped:
            reply = await self._helpers.call(
                through, "dml_probe", PROBE_S, address=worker, timeout_s=_RELAYED_PROBE_S
            )
            is_answered = reply is True  # The reply may also be an exception.
        else:
            return  # `through` lacks our plugin, so a failed probe would be meaningless.
        self._tell_detector(self._detector.record_probe, worker, through, is_answered)

    async def _inspect(self, worker: str) -> None:
        """Ask a worker's nanny for the state of the process."""
        worker_state = self._scheduler.workers.get(worker)
        if worker_state is None or worker_state.nanny is None:
            return
        if worker_state.nanny in self._helpers.equipped:
            reply = await self._helpers.call(
                worker_state.nanny, "dml_inspect", _INSPECT_TIMEOUT_S, worker=worker
            )
            state = reply if isinstance(reply, str) else "unknown"
        elif await self._helpers.is_importing(worker_state.nanny, _INSPECT_TIMEOUT_S):
            state = "running"
        else:
            state = ""
        self._tell_detector(self._detector.record_process, worker, state)

    def _tell_detector(self, record: Callable[..., list[Action]], *report: object) -> None:
        """Call the detector method ``record``, and execute the actions that it returns.

        This does nothing if no fit is running, or if the monitoring loop has crashed.
        """
        if self._is_detecting:
            self._execute(record(*report, time.monotonic()))

    # -- executing the failure detector's decisions -----------------------------------------

    def _execute(self, actions: Iterable[Action]) -> None:
        spawn = self._helpers.spawn
        for action in actions:
            worker = action.worker
            match action:
                case Inquire(through=through):
                    spawn(self._inspect(worker))
                    spawn(self._probe(worker, through=None))
                    for other in through:
                        spawn(self._probe(worker, through=other))
                case Suspect(evidence=evidence):
                    self._pause(worker)
                    consequence = "given no new tasks; others take over its work"
                    self.publish("worker-suspected", worker, evidence, consequence)
                case Recover(evidence=evidence):
                    spawn(self._recover(worker))
                    self.publish("worker-recovered", worker, evidence, "given work again")
                case Evict(evidence=evidence):
                    spawn(self._evict(worker, evidence))
                case Vacate(evidence=evidence):
                    self._graphs.vacate(self._scheduler.workers[worker], evidence)
                case Drain(evidence=evidence, left_s=left_s):
                    spawn(self._drain(worker, evidence, left_s))

    def _pause(self, worker: str) -> None:
        """Stop Dask from assigning tasks to a worker. The worker itself is not notified."""
        worker_state = self._scheduler.workers.get(worker)
        if worker_state is not None and worker_state.status == Status.running:
            self._workers[worker].is_paused_by_us = True
            set_worker_status(self._scheduler, worker_state, "paused")

    def _resume(self, worker: str, status: str = "running") -> None:
        """Undo `_pause`. ``status`` is the worker's actual status, "running" or "paused"."""
        worker_state = self._scheduler.workers.get(worker)
        if (
            self._workers[worker].is_paused_by_us
            and worker_state is not None
            and worker_state.status == Status.paused
        ):
            set_worker_status(self._scheduler, worker_state, status)
        self._workers[worker].is_paused_by_us = False

    async def _recover(self, worker: str) -> None:
        """Resume a former suspect, unless it has left or become suspect again meanwhile."""
        status = "running"
        if worker in self._helpers.equipped:
            # The worker may have paused itself in the meantime because its memory is full.
            status = await self._helpers.call(worker, "dml_state", PROBE_S)
        if worker in self._workers and worker not in self._detector.suspects:
            self._resume(worker, "paused" if status == "paused" else "running")

    async def _evict(self, worker: str, evidence: str) -> None:
        """Remove a dead worker from the cluster, and have its nanny start a new one."""
        scheduler = self._scheduler
        worker_state = scheduler.workers.get(worker)
        watched = self._workers.get(worker)
        if worker_state is None or watched is None:
            return
        watched.reason = ("worker-evicted", evidence)
        watched.is_condemned = True
        # `expected=True` keeps Dask from counting this as a failure of the worker's tasks. But a
        # death at the memory limit is one, even if we learn of it before the connection closes.
        is_expected = worker not in self._graphs.out_of_memory
        with disconnecting_worker(scheduler, worker):
            await scheduler.remove_worker(
                worker, stimulus_id=f"dml-evict-{time.time()}", expected=is_expected, close=False
            )
        await self._restart(worker, worker_state.nanny)

    async def _drain(self, worker: str, evidence: str, left_s: float) -> None:
        """Copy a worker's data to other workers and retire it.

        Unless the machine is being preempted, the nanny then starts a new worker on it.
        """
        scheduler = self._scheduler
        worker_state = scheduler.workers.get(worker)
        watched = self._workers.get(worker)
        if worker_state is None or watched is None:
            return
        if worker_state in self._graphs.trial_workers and not watched.has_notice:
            # It runs a task that is suspected of exceeding the memory limit. Draining it now would
            # leave that question open.
            self._clear_verdicts(worker)
            return

        watched.is_condemned = True
        drops_data = worker in self._leaking and not scheduler.running
        fate = "computed again" if drops_data else "copied to other workers"
        consequence = f"its data is {fate}, and it is retired"
        if left_s < math.inf:
            consequence += f"; {left_s:.0f} s are left"
        self.publish("worker-draining", worker, evidence, consequence)
        previous_reason = watched.reason
        watched.reason = ("worker-left", f"drained: {evidence}")
        has_notice = watched.has_notice
        if self._graphs.is_shared(worker):  # Their tasks may end before the machine does.
            await scheduler.retire_workers(workers=[worker], remove=False)
            await asyncio.sleep(self._policy.pause_s)  # A heartbeat tells which tasks have begun.
            while self._graphs.is_shared(worker) and worker_state.executing:
                await asyncio.sleep(TICK_S)
        # Dask itself closes a worker that has a notice.
        with nullcontext() if has_notice else disconnecting_worker(scheduler, worker):
            if drops_data:
                await scheduler.remove_worker(
                    worker, stimulus_id="dml-leak", expected=True, close=False
                )
            is_retired = drops_data or worker in await scheduler.retire_workers(
                workers=[worker], close_workers=has_notice, remove=True
            )
            if is_retired and not has_notice:
                # This comes first, since a worker that loses its connection shuts down its nanny.
                await self._restart(worker, worker_state.nanny)

        if not is_retired and worker in self._workers:  # Draining failed, so it stays.
            watched.reason = previous_reason
            watched.is_condemned = False
            self._clear_verdicts(worker)
            evidence = "it could not be drained: no other worker can take its data"
            self.publish("worker-recovered", worker, evidence, "kept")

    async def _restart(self, worker: str, nanny: str | None) -> None:
        """Ask the nanny of a removed worker to start a new one."""
        if not (self._policy.restart and nanny):
            return
        started_s = time.monotonic()
        for _ in range(_RESTART_TIMES):
            reply = await self._helpers.call(nanny, "dml_restart", _RESTART_S, worker=worker)
            if isinstance(reply, str):  # the new worker's address, rather than an error
                self.publish(
                    "worker-restarted",
                    worker,
                    evidence=f"its nanny at {nanny} answered",
                    action=f"restarted as {reply}",
                    cost_s=time.monotonic() - started_s,
                )
                return
            await asyncio.sleep(_RETRY_S)
        logger.warning("nanny %s did not restart worker %s: %r", nanny, worker, reply)

    def publish(
        self,
        kind: str,
        worker: str,
        evidence: str,
        action: str,
        cost_s: float = 0.0,
        **extra: object,
    ) -> None:
        """Log a `FaultEvent` and publish it on both topics, if any fit is active.

        ``extra`` holds additional `FaultReport` fields, which are meant for fits rather than users.
        """
        if self._runs:
            event = replace(make_fault_event(kind, worker, evidence, action), cost_s=cost_s)
            log_fault(event)
            state = {"unavailable": self._unavailable, "has_workers": bool(self._scheduler.running)}
            message = event.as_message() | extra | state
            self._scheduler.log_event([TOPIC, FEED], message)


def _explain_loss(stimulus_id: str) -> str:
    """Translate Dask's stimulus ID into the reason why it removed a worker."""
    # Our own eviction counts as a loss only if the worker had died at its memory limit.
    if stimulus_id.startswith(("nanny-close", "dml-evict")):
        return "its nanny reports that the process has ended"
    if stimulus_id.startswith("check-worker-ttl"):
        return "Dask received no heartbeat for distributed.scheduler.worker-ttl"
    if stimulus_id.startswith(("handle-worker-cleanup", "worker-send-comm", "send-all-comm")):
        return "its connection to the scheduler was closed"
    return f"removed by the scheduler ({stimulus_id})"


class _ReplicaRequest(NamedTuple):
    keys: Collection[Key]
    n_replicas: int
    is_allowed: Callable[[WorkerState], bool]  # whether a worker may hold a replica


class KeepReplicas(ActiveMemoryManagerPolicy):
    """Keeps several replicas of data that cannot be recomputed, for fits that request them.

    Dask's `ReduceReplicas` policy drops all but one replica every two seconds. While any fit needs
    replicas, this policy takes its place, and applies `ReduceReplicas` only to the other keys.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._requests: dict[str, _ReplicaRequest] = {}  # by run ID
        self._replaced_policies: list[ReduceReplicas] = []

    def keep(
        self,
        run: str,
        keys: Collection[Key],
        n_replicas: int,
        is_allowed: Callable[[WorkerState], bool],
    ) -> None:
        """Maintain ``n_replicas`` copies of each key on permitted workers, until `drop`."""
        if not self._requests:  # With the first request, this policy replaces `ReduceReplicas`.
            self._replaced_policies = replace_reduce_replicas(self._scheduler, self)
        self._requests[run] = _ReplicaRequest(keys, n_replicas, is_allowed)

    def drop(self, run: str) -> None:
        """Stop maintaining the replicas that the fit ``run`` requested, if there are any."""
        if run not in self._requests:
            return
        del self._requests[run]
        if not self._requests:  # `ReduceReplicas` takes over again.
            restore_reduce_replicas(self, self._replaced_policies)

    def run(self) -> SuggestionGenerator:
        """Suggest to the active memory manager what to replicate and what to drop."""
        kept: set[Key] = set()
        for request in self._requests.values():
            kept.update(request.keys)
            yield from self._suggest_missing_replicas(request)
        # Dask's own policies may still drop the replicas of all other keys.
        for policy in self._replaced_policies:
            for suggestion in policy.run():
                if suggestion.ts.key not in kept:
                    yield suggestion

    def _suggest_missing_replicas(self, request: _ReplicaRequest) -> SuggestionGenerator:
        allowed = {worker for worker in self._scheduler.running if request.is_allowed(worker)}
        for key in request.keys:
            task = self._scheduler.tasks.get(key)
            if task is None or not task.who_has:
                continue  # There is nothing to copy.
            for _ in range(request.n_replicas - len(task.who_has)):
                yield Suggestion("replicate", task, allowed)
