"""The fault monitor, a plugin on the scheduler that watches the workers while fits run.

It passes Dask's heartbeats and the workers' answers to `Membership`, which decides, and carries out
the decisions. Events are published on two topics, `TOPIC` for people and `FEED` for fits. When no
fit has needed it for 30 s, the monitor removes itself and its helper plugins from the cluster.

Dask gives up on a task when more than ``distributed.scheduler.allowed-failures`` workers died while
they had it, whether or not the task was to blame. A fit counts for itself (see `_distributed`),
so the monitor sets Dask's count when a task of a fit begins: Dask repeats a first attempt once, and
later ones never. Evicted and drained workers do not count.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import Any

from dask.typing import Key
from distributed import Scheduler, Status
from distributed.active_memory_manager import (
    ActiveMemoryManagerPolicy,
    ReduceReplicas,
    Suggestion,
    SuggestionGenerator,
)
from distributed.diagnostics.plugin import SchedulerPlugin
from distributed.protocol.pickle import dumps, loads
from distributed.scheduler import WorkerState, heartbeat_interval

from dask_dml._asynchronous.membership import Directory
from dask_dml._asynchronous.transport.message import decode, encode
from dask_dml._distributed.faults.detector import (
    PROBE_S,
    TICK_S,
    Action,
    Drain,
    Evict,
    Gauge,
    Inquire,
    Membership,
    Recover,
    Suspect,
    packaged_predictor,
)
from dask_dml._distributed.faults.policy import FaultPolicy, Restriction
from dask_dml._distributed.faults.worker_plugins import Helpers
from dask_dml._distributed.rpc import Answer, RoundCall, forward_call
from dask_dml._distributed.tasks import attempt_of, is_ours, kind_of
from dask_dml._engine.fault_events import GRAVE, STEPS, TOPIC, FaultEvent
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError

logger = logging.getLogger(__name__)

NAME = "dml-fault-monitor"
# Fits have a topic of their own, since a client can have only one handler for each topic.
FEED = "dml-faults-feed"
# Seconds that the monitor stays after the last fit.
LINGER_S = 30.0
# Seconds that a nanny has to tell the state of its worker's process.
_ANSWER_S = 2.0
# Seconds that a nanny has to start another worker, tried 20 times since it may be unreachable.
_RESTART_S = 60.0
_RESTART_TIMES = 20
_RETRY_S = 3.0


@dataclass(slots=True)
class _Run:
    client: str
    policy: FaultPolicy
    restriction: Restriction
    # The members of each phase that trains out of step.
    directories: dict[int, Directory] = field(default_factory=dict)


@dataclass(slots=True)
class _Watched:
    """A worker that some run may use."""

    n_threads: int
    gauge: Gauge = field(default_factory=Gauge)
    heard_s: float = 0.0  # time of the last heartbeat by the scheduler's clock
    # Kinds of tasks that the worker has finished, whose code it has imported and compiled.
    known_kinds: set[str] = field(default_factory=set)
    has_notice: bool = False  # its machine will be preempted
    is_paused: bool = False  # by `_pause`, and not by itself
    is_closing: bool = False  # it told the scheduler that it closes
    # Kind and evidence of the event to publish when the worker is removed on request.
    reason: tuple[str, str] = ("worker-left", "retired on request")


def log_fault(event: FaultEvent) -> None:
    """Log an event, as a warning if it is grave."""
    level = logging.WARNING if event.kind in GRAVE else logging.INFO
    subject = f"{event.kind} {event.worker}".strip()
    logger.log(level, "%s: %s; %s", subject, event.evidence, event.action)


class FaultMonitor(SchedulerPlugin):
    """Watches the workers of a cluster for all fits on it, and ``linger_s`` after the last one.

    Its methods ``dml_...`` are handlers of the scheduler. Fits never get None from them, since that
    is Dask's answer if there is no such handler.
    """

    name = NAME
    idempotent = True

    def __init__(self, linger_s: float = LINGER_S) -> None:
        self.linger_s = linger_s

    # -- start and end ----------------------------------------------------------------------

    async def start(self, scheduler: Scheduler) -> None:
        """Start the monitor. This never yields, so two fits that begin together start only one."""
        self._scheduler = scheduler
        self._runs: dict[str, _Run] = {}
        self._workers: dict[str, _Watched] = {}
        # Dask logs how a worker was removed before it calls `remove_worker`: whether that was
        # expected, and the tasks that the worker had.
        self._removals: dict[str, tuple[bool, Iterable[Hashable]]] = {}
        self._policy = FaultPolicy()
        self._membership = Membership(self._policy, is_starting=self._is_starting)
        self._helpers = Helpers(scheduler)
        self._replicas = KeepReplicas(scheduler)
        self._handlers = {n: getattr(self, n) for n in dir(self) if n.startswith("dml_")}
        scheduler.handlers.update(self._handlers)
        self._watching = self._helpers.spawn(self._watch())
        self._linger()

    async def before_close(self) -> None:
        """Stop, because the scheduler closes."""
        self._leave()
        self._helpers.stop()

    def _linger(self) -> None:
        self._leave_at = asyncio.get_running_loop().call_later(self.linger_s, self._leave)

    def _leave(self) -> None:
        """Remove everything from the cluster."""
        self._leave_at.cancel()
        self._watching.cancel()
        scheduler = self._scheduler
        if scheduler.plugins.get(self.name) is self:
            scheduler.remove_plugin(self.name)
        for name, handler in self._handlers.items():
            if scheduler.handlers.get(name) == handler:
                del scheduler.handlers[name]
        for worker in self._workers:
            self._resume(worker)
        self._helpers.remove_all()

    # -- requests of fits -------------------------------------------------------------------

    def dml_watch(self, run: str, client: str, version: str, demands: bytes) -> list[str]:
        """Watch the workers for a run, until `dml_unwatch` or until its client is gone.

        ``demands`` has its pickled `FaultPolicy` and `Restriction`. Returns the workers that the
        fit must not use.
        """
        if version != __version__:
            raise ClusterError(
                f"the scheduler has dask_dml {__version__} and run {run} comes from {version}: "
                "have the same version on both"
            )
        if client not in self._scheduler.clients:
            raise ClusterError(f"run {run} comes from {client}, which has left this scheduler")
        self._runs[run] = _Run(client, *loads(demands))
        self._leave_at.cancel()
        for worker in self._scheduler.workers:
            if worker not in self._workers:
                self._watch_worker(worker)
        # Subscribing here and not from the client loses no event after this answer.
        self._scheduler.subscribe_topic(FEED, client)
        self._adapt()
        for suspect in self._membership.suspects:
            self._pause(suspect)
        return self._unavailable

    def dml_unwatch(self, run: str) -> bool:
        """End the watch for a run."""
        self._find_run(run)
        self._drop([run])
        return True

    def dml_recipe(self, run: str, keys: Sequence[Any]) -> bytes:
        """Return the tasks that make each key again; keys made from scattered data are left out."""
        self._find_run(run)
        recipes = {key: tasks for key in keys if (tasks := self._find_ancestors(key)) is not None}
        return bytes(dumps(recipes))

    def dml_keep(self, run: str, keys: Sequence[Any], n_replicas: int) -> bool:
        """Keep several replicas of keys for as long as the run is watched."""
        self._replicas.keep(run, keys, n_replicas, self._find_run(run).restriction.allows)
        return True

    async def dml_call(self, run: str, call: tuple[Any, ...]) -> list[Answer]:
        """Forward a `RoundCall` to its workers; see `_distributed.rpc`."""
        received = RoundCall(*call)
        below = {w: shards for w, shards in received.below.items() if w in self._helpers.equipped}
        return await forward_call(self._scheduler.rpc, received._replace(below=below))

    def dml_directory(self, run: str, phase: int, message: bytes) -> bytes:
        """Answer a member of a fit that is not in step; see `Directory`."""
        directory = self._find_run(run).directories.setdefault(phase, Directory())
        request = decode(message)
        if "steps" in request.values:
            self._scheduler.log_event(STEPS, {"run": run, **request.values})
        return encode(directory.handle(request))

    def _find_run(self, run: str) -> _Run:
        if run not in self._runs:
            watched = ", ".join(sorted(self._runs)) or "none"
            raise ClusterError(
                f"run {run} is not watched (any more) by this scheduler, which watches: {watched}"
            )
        return self._runs[run]

    def _find_ancestors(self, key: Any) -> dict[Any, Any] | None:
        """Collect a task with all its ancestors; None if one of them is scattered data."""
        found: dict[Any, Any] = {}
        pending = [key]
        while pending:
            key = pending.pop()
            if key in found:
                continue
            task = self._scheduler.tasks.get(key)
            if task is None or task.run_spec is None:
                return None
            found[key] = task.run_spec
            pending += [dependency.key for dependency in task.dependencies]
        return found

    @property
    def _unavailable(self) -> list[str]:
        """The workers that fits must not use."""
        return sorted(self._membership.suspects | self._membership.draining)

    def _drop(self, runs: Collection[str]) -> None:
        """End the watch for some runs."""
        clients = set()
        for name in runs:
            run = self._runs.pop(name)
            clients.add(run.client)
            self._replicas.drop(name)
        for client in clients - {run.client for run in self._runs.values()}:
            self._scheduler.unsubscribe_topic(FEED, client)
        if self._runs:
            self._adapt()
        elif clients:
            for worker in self._workers:
                self._resume(worker)
            self._linger()

    def _adapt(self) -> None:
        """Take the most patient thresholds of all runs, and the interval of Dask's heartbeats."""
        if self._runs:
            policy = reduce(FaultPolicy.most_patient, (run.policy for run in self._runs.values()))
            self._policy = replace(policy, predictor=policy.predictor or packaged_predictor())
        self._membership.adapt(self._policy, heartbeat_interval(len(self._scheduler.workers)))

    # -- hooks of the scheduler -------------------------------------------------------------

    def add_worker(self, scheduler: Scheduler, worker: str) -> None:
        """Watch a new worker."""
        self._watch_worker(worker)
        self._adapt()
        if worker in self._workers:
            self.publish("worker-joined", worker, "new with the scheduler", "watched from now on")

    def _watch_worker(self, worker: str) -> None:
        """Watch a worker, if some run may use it."""
        ws = self._scheduler.workers[worker]
        if any(run.restriction.allows(ws) for run in self._runs.values()):
            self._workers[worker] = _Watched(ws.nthreads)
            self._membership.add_worker(worker, time.monotonic())
            self._helpers.install(worker, ws.nanny)

    def remove_worker(
        self, scheduler: Scheduler, worker: str, *, stimulus_id: str, **kwargs: Any
    ) -> None:
        """Publish that a worker is gone, and why; Dask has dealt with its tasks."""
        is_expected, processing = self._removals.pop(worker, (False, ()))
        watched = self._workers.pop(worker, None)
        if watched is None:
            return
        self._helpers.equipped.discard(worker)
        self._membership.remove_worker(worker)
        for run in self._runs.values():
            for directory in run.directories.values():
                directory.remove_worker(worker)
        self._adapt()
        is_lost = not (is_expected or watched.is_closing)
        if is_lost:
            after_notice = ", after a notice of preemption" if watched.has_notice else ""
            kind, evidence = "worker-lost", _explain_loss(stimulus_id) + after_notice
        elif not is_expected:
            kind, evidence = "worker-left", "it said that it was closing"
        else:
            kind, evidence = watched.reason
        tasks = scheduler.tasks
        # Workers run tasks in the order of their priority.
        ours = sorted(
            filter(is_ours, processing),
            key=lambda key: (tasks[key].priority or ()) if key in tasks else (),
        )
        self.publish(
            kind, worker, evidence, "its tasks are done by others", processing=tuple(ours),
            blamed=is_lost and not watched.has_notice, threads=watched.n_threads,
        )  # fmt: skip

    def remove_client(self, scheduler: Scheduler, client: str) -> None:
        """End the watch for the runs of a client that is gone."""
        self._drop([name for name, run in self._runs.items() if run.client == client])

    def transition(
        self, key: Any, start: str, finish: str, *args: Any, stimulus_id: str, **kwargs: Any
    ) -> None:
        """Set Dask's count of deaths for tasks of fits, and note the kinds of tasks that ended."""
        if not ("processing" in (start, finish) and self._runs and is_ours(key)):
            return
        if start == "processing" and finish == "memory":
            if (watched := self._workers.get(kwargs["worker"])) is not None:
                watched.known_kinds.add(kind_of(key))
        elif finish == "processing" and (attempt := attempt_of(key)) is not None:
            task, (_, number) = self._scheduler.tasks[key], attempt
            allowed = int(self._scheduler.allowed_failures)
            task.suspicious = max(task.suspicious, allowed if number else allowed - 1)

    def log_event(self, topic: str, msg: Any) -> None:
        """Read in Dask's own events how a worker leaves; the hook `remove_worker` does not say."""
        if not isinstance(msg, dict):
            return
        action = msg.get("action")
        if action == "remove-worker" and topic == "all":
            self._removals[msg["worker"]] = msg["expected"], frozenset(msg["processing-tasks"])
        elif action == "worker-status-change" and topic in self._workers:
            self._workers[topic].is_closing |= msg["status"] == "closing"

    # -- watching ---------------------------------------------------------------------------

    async def _watch(self) -> None:
        """Have the workers judged at every tick, while there are fits."""
        while True:
            await asyncio.sleep(TICK_S)
            if self._runs:
                self._read_heartbeats()
                self._act(self._membership.tick(time.monotonic()))
                self._run_stranded()

    def _read_heartbeats(self) -> None:
        """Report the heartbeats that Dask's scheduler has received since the last tick."""
        # Dask notes the time of a heartbeat by the clock of the day.
        offset_s = time.monotonic() - time.time()
        for worker, watched in self._workers.items():
            ws = self._scheduler.workers.get(worker)
            if ws is None or ws.last_seen == watched.heard_s or not ws.metrics:
                continue
            watched.heard_s = ws.last_seen
            heard_s = ws.last_seen + offset_s
            telemetry = watched.gauge.read(heard_s, ws.metrics["memory"], ws.memory_limit)
            self._act(self._membership.record_heartbeat(worker, heard_s, telemetry))

    def _run_stranded(self) -> None:
        """Run tasks that lost their preferred worker while no other was running.

        Dask leaves them waiting when others come: it forgets that these may have the tasks too.
        Some make the data of a fit, so all are looked at, and not only those of fits.
        """
        scheduler = self._scheduler
        stranded = [task.key for task in scheduler.unrunnable if task.loose_restrictions]
        if stranded and scheduler.running:
            scheduler.transitions(dict.fromkeys(stranded, "processing"), "dml-stranded")

    def _is_starting(self, worker: str) -> bool:
        """Whether a worker does something for the first time, so that it imports and compiles."""
        known = self._workers[worker].known_kinds
        tasks = self._scheduler.workers[worker].processing
        return not (known and {kind_of(t.key) for t in tasks if is_ours(t.key)} <= known)

    def dml_notice(self, worker: str, deadline_s: float, source: str, detail: str) -> bool:
        """Take a worker's report that its machine will be preempted at `deadline_s` of the epoch.

        Returns False if no run depends on the worker now; the worker then repeats its report.
        """
        if not self._runs or worker not in self._workers:
            return False
        self._workers[worker].has_notice = True
        left_s = max(deadline_s - time.time(), 0.0)
        self._act(self._membership.record_notice(worker, left_s, f"{source} ({detail})"))
        return True

    def dml_stopped(self, worker: str, stopped_s: float) -> None:
        """Take a nanny's report that its worker's process has been stopped for some seconds."""
        self._report(self._membership.record_stop, worker, stopped_s)

    async def _probe(self, worker: str, through: str | None) -> None:
        """Ping a worker, directly or through another one."""
        if through is None:
            is_answered = await self._helpers.ask(worker, "ping", PROBE_S) == b"pong"
        elif through in self._helpers.equipped:
            is_answered = True is await self._helpers.ask(
                through, "dml_probe", PROBE_S, address=worker, timeout_s=0.8 * PROBE_S
            )
        else:
            return  # The other one's silence would say nothing about the worker.
        self._report(self._membership.record_probe, worker, through, is_answered)

    async def _inspect(self, worker: str) -> None:
        """Ask a worker's nanny for the state of the process."""
        ws = self._scheduler.workers.get(worker)
        if ws is not None and ws.nanny in self._helpers.equipped:
            answer = await self._helpers.ask(ws.nanny, "dml_inspect", _ANSWER_S, worker=worker)
            state = answer if isinstance(answer, str) else "unknown"
            self._report(self._membership.record_process, worker, state)

    def _report(self, record: Callable[..., list[Action]], *report: Any) -> None:
        """Report a finding to `Membership`, and carry out its verdicts, while there are fits."""
        if self._runs:
            self._act(record(*report, time.monotonic()))

    # -- carrying out verdicts --------------------------------------------------------------

    def _act(self, actions: Iterable[Action]) -> None:
        spawn = self._helpers.spawn
        for action in actions:
            worker = action.worker
            match action:
                case Inquire(through=through):
                    spawn(self._inspect(worker))
                    for other in (None, *through):
                        spawn(self._probe(worker, other))
                case Suspect(evidence=evidence):
                    self._pause(worker)
                    consequence = "given nothing more; others do its work"
                    self.publish("worker-suspected", worker, evidence, consequence)
                case Recover(evidence=evidence):
                    spawn(self._recover(worker))
                    self.publish("worker-recovered", worker, evidence, "given work again")
                case Evict(evidence=evidence):
                    spawn(self._evict(worker, evidence))
                case Drain(evidence=evidence, left_s=left_s):
                    spawn(self._drain(worker, evidence, left_s))

    def _pause(self, worker: str) -> None:
        """Let Dask assign no tasks to a worker; the worker itself does not learn of this."""
        ws = self._scheduler.workers.get(worker)
        if ws is not None and ws.status == Status.running:
            self._workers[worker].is_paused = True
            self._set_status(ws, "paused")

    def _resume(self, worker: str, status: str = "running") -> None:
        """Undo `_pause`, and set the status that the worker has by its own account."""
        ws = self._scheduler.workers.get(worker)
        if self._workers[worker].is_paused and ws is not None and ws.status == Status.paused:
            self._set_status(ws, status)
        self._workers[worker].is_paused = False

    def _set_status(self, ws: WorkerState, status: str) -> None:
        self._scheduler.handle_worker_status_change(status, ws, f"dml-{status}-{time.time()}")

    async def _recover(self, worker: str) -> None:
        status = "running"
        if worker in self._helpers.equipped:
            # The worker may have paused itself meanwhile, because its memory is full.
            status = await self._helpers.ask(worker, "dml_state", PROBE_S)
        if worker in self._workers and worker not in self._membership.suspects:
            self._resume(worker, "paused" if status == "paused" else "running")

    async def _evict(self, worker: str, evidence: str) -> None:
        """Remove a dead worker from the cluster, and have its nanny start a new one."""
        scheduler = self._scheduler
        ws, watched = scheduler.workers.get(worker), self._workers.get(worker)
        if ws is None or watched is None:
            return
        watched.reason = ("worker-evicted", evidence)
        stream = scheduler.stream_comms.get(worker)
        # `expected` says that the worker's tasks are not to blame.
        await scheduler.remove_worker(
            worker, stimulus_id=f"dml-evict-{time.time()}", expected=True, close=False
        )
        if stream is not None:
            # If this connection closed later by itself, Dask would remove the worker that has the
            # same address by then.
            stream.abort()
        await self._restart(worker, ws.nanny)

    async def _drain(self, worker: str, evidence: str, left_s: float) -> None:
        """Copy a worker's data to others and retire the worker.

        Without a notice of preemption its machine stays, so that the nanny starts a new worker.
        """
        scheduler = self._scheduler
        ws, watched = scheduler.workers.get(worker), self._workers.get(worker)
        if ws is None or watched is None:
            return
        consequence = f"its data is copied away, then it is retired; {left_s:.0f} s are left"
        self.publish("worker-draining", worker, evidence, consequence)
        stream = scheduler.stream_comms.get(worker)
        usual, watched.reason = watched.reason, ("worker-left", f"drained: {evidence}")
        has_notice = watched.has_notice
        retired = await scheduler.retire_workers(
            workers=[worker], close_workers=has_notice, remove=True
        )
        if worker in retired and not has_notice:
            # Restart before the connection is cut: a worker that finds itself cut off closes its
            # nanny as well.
            await self._restart(worker, ws.nanny)
            if stream is not None:
                stream.abort()
        elif worker not in retired and worker in self._workers:
            watched.reason = usual
            self._membership.add_worker(worker, time.monotonic())
            evidence = "it could not be drained: no other worker can take its data"
            self.publish("worker-recovered", worker, evidence, "kept")

    async def _restart(self, worker: str, nanny: str | None) -> None:
        """Have the nanny of a worker that was removed start a new one."""
        if not (self._policy.restart and nanny):
            return
        started_s = time.monotonic()
        for _ in range(_RESTART_TIMES):
            answer = await self._helpers.ask(nanny, "dml_restart", _RESTART_S, worker=worker)
            if isinstance(answer, str):
                self.publish(
                    "worker-restarted", worker, f"its nanny at {nanny} answered",
                    f"started again as {answer}", cost_s=time.monotonic() - started_s,
                )  # fmt: skip
                return
            await asyncio.sleep(_RETRY_S)
        logger.warning("nanny %s started no other worker for %s: %r", nanny, worker, answer)

    def publish(
        self, kind: str, worker: str, evidence: str, action: str, cost_s: float = 0.0, **more: Any
    ) -> None:
        """Log a `FaultEvent` and publish it on both topics, while there are fits.

        Only fits read the entries ``more``; see `monitor.FaultReport`.
        """
        if self._runs:
            event = FaultEvent(time.time(), kind, worker, evidence, action, cost_s)
            log_fault(event)
            message = event.as_message() | more | {"unavailable": self._unavailable}
            self._scheduler.log_event([TOPIC, FEED], message)


def _explain_loss(stimulus_id: str) -> str:
    """Say why Dask removed a worker."""
    if stimulus_id.startswith("nanny-close"):
        return "its nanny says that the process has ended"
    if stimulus_id.startswith("check-worker-ttl"):
        return "Dask heard nothing of it for distributed.scheduler.worker-ttl"
    if stimulus_id.startswith(("handle-worker-cleanup", "worker-send-comm", "send-all-comm")):
        return "its connection to the scheduler was closed"
    return f"removed by the scheduler ({stimulus_id})"


class KeepReplicas(ActiveMemoryManagerPolicy):
    """Keeps several replicas of data that cannot be made again, for runs that ask for it.

    Dask's own policy `ReduceReplicas` drops all replicas but one, every two seconds. While a run
    keeps keys, this policy takes its place, and lets it decide about all other keys.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        # The keys of each run, the number of replicas, and which workers may have them.
        self._kept: dict[str, tuple[Collection[Key], int, Callable[[WorkerState], bool]]] = {}
        self._reducers: list[ReduceReplicas] = []

    def keep(
        self,
        run: str,
        keys: Collection[Key],
        n_replicas: int,
        is_allowed: Callable[[WorkerState], bool],
    ) -> None:
        """Keep `n_replicas` of each key on allowed workers, until the run drops them."""
        if not self._kept:
            manager = self._scheduler.extensions["amm"]
            self._reducers = [p for p in manager.policies if isinstance(p, ReduceReplicas)]
            manager.policies.difference_update(self._reducers)
            manager.add_policy(self)
        self._kept[run] = keys, n_replicas, is_allowed

    def drop(self, run: str) -> None:
        """Leave a run's keys to Dask again; a run without keys is ignored."""
        if self._kept.pop(run, None) is not None and not self._kept:
            self.manager.policies.discard(self)
            self.manager.policies.update(self._reducers)

    def run(self) -> SuggestionGenerator:
        """Suggest to the active memory manager what to replicate and what to drop."""
        kept: set[Key] = set()
        for keys, n_replicas, is_allowed in self._kept.values():
            kept.update(keys)
            allowed = {ws for ws in self._scheduler.running if is_allowed(ws)}
            for task in filter(None, map(self._scheduler.tasks.get, keys)):
                n_missing = n_replicas - len(task.who_has) if task.who_has else 0
                for _ in range(n_missing):
                    yield Suggestion("replicate", task, allowed)
        for policy in self._reducers:
            for suggestion in policy.run():
                if suggestion.ts.key not in kept:
                    yield suggestion
