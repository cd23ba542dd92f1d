"""Keeps plain Dask graphs moving, as a part of the fault monitor on the scheduler.

Readers, transformers, metrics and users' own computations are plain graphs. Dask redoes the tasks
of a worker that the monitor has evicted. This module handles the cases in which Dask would wait
forever, or would blame the wrong task.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from typing import NamedTuple

from dask.typing import Key
from dask.utils import key_split
from distributed import KilledWorker, Scheduler

from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.recovery.quarantine import Quarantine
from dask_dml._faults.shortage import Shortage
from dask_dml._faults.task_keys import attempt_of, is_fit_task, is_supervised
from dask_dml._faults.worker_demand import UNAVAILABLE_RESOURCE
from dask_dml._utils.compat.distributed import TaskState, WorkerState, monotonic
from dask_dml._utils.compat.scheduler import (
    abandoning_results,
    fail_task,
    is_shuffling,
    reschedule_tasks,
    schedule_on,
    schedule_tasks,
    set_death_count,
    set_resources,
)
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.worker_memory import explain_small_workers
from dask_dml.errors import ClusterError

# Dask puts this annotation on the tasks that a shuffle has bound to a worker.
_SHUFFLE_ANNOTATION = "shuffle_original_restrictions"
# A fit or a shuffle replaces the tasks that are bound to a lost worker within this many seconds.
_SETTLE_S = 2.0


class PoisonTaskError(ClusterError, KilledWorker):
    """A task kills every worker that runs it. Code that expects Dask's own error catches it too."""

    def __init__(self, task: Key, last_worker: WorkerState, n_retries: int, message: str) -> None:
        self.args = (task, last_worker, n_retries, message)

    def __str__(self) -> str:
        return str(self.args[-1])


class _Held(NamedTuple):
    """The restrictions that a task had before it was held, and the worker that it last ran on."""

    resources: dict[str, float] | None
    is_loose: bool
    last_worker: WorkerState


class GraphRecovery:
    """Moves, holds and fails tasks on the scheduler.

    ``publish`` receives the kind, worker, evidence and action of each `FaultEvent`.
    ``list_callers`` returns the clients that have one of our calls open.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        publish: Callable[[str, str, str, str], None],
        list_callers: Callable[[], Iterable[str]],
    ) -> None:
        self._scheduler = scheduler
        self._list_callers = list_callers
        self._publish = publish
        self._held: dict[Key, _Held] = {}
        self.quarantine = Quarantine(FaultPolicy())
        # The memory limit of each worker that has died at it, in bytes.
        self.out_of_memory: dict[str, int] = {}

    # -- tasks that cannot start ------------------------------------------------------------

    def run_stranded(self) -> None:
        """Schedule waiting tasks that are allowed to run on any worker.

        If a task's preferred worker leaves while no other worker is running, Dask marks the task as
        unrunnable. Dask does not reschedule it when new workers join, even if it was submitted with
        ``allow_other_workers=True``.
        """
        scheduler = self._scheduler
        stranded = [task.key for task in scheduler.unrunnable if task.loose_restrictions]
        if stranded and scheduler.running:
            schedule_tasks(scheduler, stranded)

    def move_queued(self, worker: WorkerState, evidence: str) -> None:
        """Give our tasks that a paused or retiring worker has not started to other workers."""
        not_started = worker.processing - worker.executing.keys() - worker.long_running
        self._move(self._select_movable(not_started), worker, evidence)

    def vacate(self, worker: WorkerState, evidence: str) -> None:
        """Have other workers compute our tasks and results, in place of one that is silent."""
        scheduler = self._scheduler
        movable = self._select_movable(worker.processing)
        staying = worker.processing - movable
        wanted = _list_wanted(scheduler, self._list_callers())
        needed = set(wanted).union(*(task.dependencies for task in list_unfinished(wanted)))
        results = [
            task
            for task in needed & worker.has_what
            # A fit replaces its own blocks.
            if staying.isdisjoint(task.dependents) and not is_fit_task(task.key)
        ]
        # A shuffle cannot repeat a part while all its workers remain.
        if is_shuffling(scheduler) or not can_recompute_data(results, worker):
            results = []
        with abandoning_results(scheduler, worker, results) as lost:
            self._move(movable | lost, worker, evidence)

    def _select_movable(self, tasks: Set[TaskState]) -> set[TaskState]:
        own = tasks - _select_others(self._scheduler, tasks, self._list_callers())
        # Tasks of a fit's round stay, since the round starts copies of them by itself.
        return {
            task for task in own if attempt_of(task.key) is None and self._list_candidates(task)
        }

    def _move(self, tasks: Collection[TaskState], worker: WorkerState, evidence: str) -> None:
        if tasks:
            reschedule_tasks(self._scheduler, [task.key for task in tasks])
            action = f"{format_count(len(tasks), 'task')} given to other workers"
            self._publish("work-duplicated", worker.address, evidence, action)

    def is_blocking_shuffle(self, worker: WorkerState) -> bool:
        """Whether a shuffle of ours has tasks that only this worker may run.

        Dask restarts such a shuffle only when the worker is removed.
        """
        bound = {
            task
            for task in (*worker.processing, *self._scheduler.unrunnable)
            if task.worker_restrictions == {worker.address}
            and _SHUFFLE_ANNOTATION in (task.annotations or ())
        }
        return bound != _select_others(self._scheduler, bound, self._list_callers())

    def detect_stall(self, client: str) -> Shortage | None:
        """Return a `Shortage` if a client's work is held up by tasks that no worker may run."""
        blocked = self._list_blocked()
        if not blocked:
            return None
        needed = list_unfinished(_list_wanted(self._scheduler, [client]))
        needed_but_blocked = needed & blocked
        can_others_progress = any(
            task.state in ("processing", "queued") for task in needed - blocked
        )
        if can_others_progress or not needed_but_blocked:
            return None
        task = min(needed_but_blocked, key=lambda task: str(task.key))
        reason = f"{describe_task(task)} needs {_describe_needs(task)}, and none is running"
        return Shortage("workers-awaited", reason, "start such a worker")

    def _list_blocked(self) -> set[TaskState]:
        """Return the tasks that no running worker may run, except those that we hold on purpose."""
        scheduler = self._scheduler
        # We skip tasks that have only just become unrunnable, since they may yet be replaced.
        cutoff_s = monotonic() - _SETTLE_S
        waiting = [
            task
            for task, since_s in scheduler.unrunnable.items()
            if since_s <= cutoff_s
            and UNAVAILABLE_RESOURCE not in (task.resource_restrictions or ())
        ]
        # Tasks also wait in the queue of a paused or retiring worker that executes nothing.
        for worker in scheduler.workers.values():
            if worker not in scheduler.running and not worker.executing:
                waiting += worker.processing
        return {task for task in waiting if not self._list_candidates(task)}

    def _list_candidates(self, task: TaskState) -> set[WorkerState]:
        """Return the running workers that may run a task."""
        valid = self._scheduler.valid_workers(task)  # None if the task has no restrictions
        return self._scheduler.running if valid is None or task.loose_restrictions else valid

    # -- tasks that may be killing workers --------------------------------------------------

    def take_over_retries(self, keys: Collection[Key]) -> list[TaskState]:
        """Keep Dask from giving up on a lost worker's tasks ``keys``, so that we can judge them.

        This applies to the tasks that the callers need outside the rounds of a fit, since rounds
        manage their own retries. Returns those tasks, and forgets the others.
        """
        if not keys:
            return []
        wanted = _list_wanted(self._scheduler, self._list_callers())
        round_tasks = [task for task in wanted if attempt_of(task.key) is not None]
        plain_tasks = list_unfinished(wanted) - list_unfinished(round_tasks)
        taken_over = []
        for key in keys:
            task = self._scheduler.tasks.get(key)
            if task is not None and task in plain_tasks:
                set_death_count(task, 0)
                taken_over.append(task)
            else:
                self.forget(key)
        return taken_over

    def record_death(self, worker: WorkerState, tasks: Collection[TaskState]) -> None:
        """Count a death against tasks, and hold back those that are now suspect.

        Call this before Dask gives them to other workers.
        """
        keys = {task.key for task in tasks}
        self.quarantine.record_death(worker.address, keys, monotonic())
        for key in keys.intersection(self.quarantine.suspects):
            task = self._scheduler.tasks[key]
            self._held[key] = _Held(
                task.resource_restrictions, task.loose_restrictions, worker.clean()
            )
            # No worker has this resource, so Dask cannot start the task.
            set_resources(task, {UNAVAILABLE_RESOURCE: 1}, is_loose=False)

    def forget(self, key: Key) -> None:
        """Clear a task that has finished or failed, or that is no longer needed."""
        self.quarantine.forget(key)
        if key in self._held:
            self._restore(key)

    def release_all(self) -> None:
        """Leave all held tasks to Dask again."""
        for key in list(self._held):
            self.forget(key)
            if self._has_inputs(key):
                schedule_tasks(self._scheduler, [key])

    @property
    def trial_workers(self) -> set[WorkerState]:
        """The workers that run a task which is suspected of killing workers."""
        return set(self._locate_trials().values())

    def _locate_trials(self) -> dict[Key, WorkerState]:
        tasks = filter(None, map(self._scheduler.tasks.get, self.quarantine.suspects))
        return {task.key: task.processing_on for task in tasks if task.processing_on is not None}

    def judge_held(self) -> None:
        """Fail the held tasks that have proved to be poison, and start trials of the others."""
        now_s = monotonic()
        self.quarantine.judge.record_workers(self._scheduler.workers, now_s)
        for key in self.quarantine.order_trials(self._held):
            # Failing one task makes Dask release the others of its graph, which we then forget.
            if key not in self._held or not self._has_inputs(key):
                continue
            task = self._scheduler.tasks[key]
            on_trial = self._locate_trials()
            if self.quarantine.should_fail(key, now_s):
                self._fail(task)
            elif self.quarantine.start_trial(key, on_trial, now_s):
                self._start_trial(task)

    def _has_inputs(self, key: Key) -> bool:
        """Whether a held task has its inputs, which may have been lost with its worker.

        Dask lists a task as unrunnable only while it lacks nothing but a worker.
        """
        return self._scheduler.tasks.get(key) in self._scheduler.unrunnable

    def _restore(self, key: Key) -> None:
        """Stop holding a task back, by giving it its own restrictions again."""
        held = self._held.pop(key)
        if (task := self._scheduler.tasks.get(key)) is not None:
            set_resources(task, held.resources, is_loose=held.is_loose)

    def _start_trial(self, task: TaskState) -> None:
        """Run a held task, if possible on the least busy worker that has no other trial.

        The task stays held while every running worker has a trial.
        """
        free = self._scheduler.running - self.trial_workers
        if not free:
            return
        self._restore(task.key)
        candidates = self._list_candidates(task)
        if not candidates:
            return  # Dask starts the task when a worker joins that may run it.
        free_candidates = [worker for worker in candidates if worker in free]
        worker = min(free_candidates or candidates, key=lambda worker: worker.occupancy)
        schedule_on(self._scheduler, task, worker)
        evidence = f"several workers died while they had {describe_task(task)}"
        self._publish("work-resubmitted", worker.address, evidence, "tried again on this worker")

    def _fail(self, task: TaskState) -> None:
        """Fail a poison task and its dependents with a `PoisonTaskError`."""
        victims = self.quarantine.judge.list_victims(task.key)
        message = _explain_poison(describe_task(task), victims, self.out_of_memory)
        self._publish("poison-block", victims[-1], message, "the computation was stopped")
        last_worker = self._held[task.key].last_worker
        n_retries = len(victims) - 1
        error = PoisonTaskError(task.key, last_worker, n_retries, message)
        fail_task(self._scheduler, task.key, error)


def _describe_needs(task: TaskState) -> str:
    addresses = task.worker_restrictions or set()
    hosts = task.host_restrictions or set()
    workers = sorted(addresses | hosts)
    needs = f"one of the workers {workers}" if workers else "a worker"
    if task.resource_restrictions:
        needs += f" with the resources {task.resource_restrictions}"
    return needs


def _explain_poison(task_name: str, victims: list[str], out_of_memory: Mapping[str, int]) -> str:
    """Explain why a task is given up. ``out_of_memory`` has the limits at which workers died."""
    # The cause of the very last death may not have been reported yet.
    if any(worker in out_of_memory for worker in victims[-2:]):
        limits_bytes = [out_of_memory[worker] for worker in victims if worker in out_of_memory]
        return (
            f"{task_name} cannot be computed, since {explain_small_workers(limits_bytes)}, or use "
            "smaller partitions, as with read_frame(..., partition_size='16 MB')"
        )
    return (
        f"{task_name} is poison: {len(victims)} workers died or froze while computing it "
        f"({', '.join(victims)}). Check its rows, the code that produces them, and how much memory "
        "they need. If the workers were lost for other reasons, raise "
        "FaultPolicy(poison_deaths=...)"
    )


def _walk_back(
    tasks: Iterable[TaskState], is_included: Callable[[TaskState], bool] = lambda task: True
) -> set[TaskState]:
    """Return tasks with their ancestors. The walk does not go past one that is not included."""
    included: set[TaskState] = set()
    pending = list(tasks)
    while pending:
        task = pending.pop()
        if task not in included and is_included(task):
            included.add(task)
            pending += task.dependencies
    return included


def list_unfinished(tasks: Iterable[TaskState]) -> set[TaskState]:
    """Return the unfinished ``tasks``, and all unfinished tasks that they wait for."""
    return _walk_back(tasks, lambda task: task.state not in ("memory", "erred"))


def _list_wanted(scheduler: Scheduler, clients: Iterable[str]) -> list[TaskState]:
    """Return the tasks of which the clients hold futures."""
    states = filter(None, map(scheduler.clients.get, clients))
    return [task for state in states for task in state.wants_what]


def _select_others(
    scheduler: Scheduler, tasks: Set[TaskState], callers: Iterable[str]
) -> set[TaskState]:
    """Return the tasks of other clients.

    What the callers have begun before their calls is not among them, since a call may wait for it.
    """
    others = {task for task in tasks if not is_supervised(task)}
    return others and others - list_unfinished(_list_wanted(scheduler, callers))


def is_shared(scheduler: Scheduler, worker: WorkerState, callers: Iterable[str] = ()) -> bool:
    """Whether a worker has actors, or tasks of other clients than the ``callers``."""
    return bool(worker.actors or _select_others(scheduler, worker.processing, callers))


def can_recompute_data(results: Iterable[TaskState], worker: WorkerState) -> bool:
    """Whether no scattered data would be needed in vain if a worker lost some results."""
    lost = _walk_back(results, lambda task: {worker}.issuperset(task.who_has or ()))
    return all(map(_has_recipe, lost))


def _has_recipe(task: TaskState) -> bool:
    """Whether a task is no scattered data, and has no such input that Dask has since released."""
    return task.run_spec is not None and not task.has_lost_dependencies


def collect_ancestors(scheduler: Scheduler, key: Key) -> dict[Key, object] | None:
    """Return a task and all its ancestors, or None if any of them is scattered data."""
    if key not in scheduler.tasks:
        return None
    tasks = _walk_back([scheduler.tasks[key]])
    return {task.key: task.run_spec for task in tasks} if all(map(_has_recipe, tasks)) else None


def describe_task(task: TaskState) -> str:
    """Name the file or partition that a task works on, from its key or that of an input."""
    pending = deque([task])
    seen = {task}
    while pending:
        ancestor = pending.popleft()
        match ancestor.key:
            case (_, "about", str(subject)):  # see `key_about`
                return subject
            case (name, int(number), *_):
                return f"partition {number} of {key_split(name)!r} (task {task.key!r})"
        pending += sorted(ancestor.dependencies - seen, key=lambda dependency: str(dependency.key))
        seen |= ancestor.dependencies
    return f"task {task.key!r}"
