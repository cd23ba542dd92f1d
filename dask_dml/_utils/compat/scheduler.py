"""Changes to the scheduler's state for which Dask has no public interface."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from dask.typing import Key
from distributed import Scheduler
from distributed.active_memory_manager import ActiveMemoryManagerPolicy, ReduceReplicas

from dask_dml._utils.compat.distributed import TaskState, WorkerState, monotonic, refresh_handlers
from dask_dml._utils.compat.versions import internals_of, require_attributes

with internals_of("distributed"):
    require_attributes(
        Scheduler,
        "adaptive_target",
        "client_desires_keys",
        "handle_worker_status_change",
        "remove_client",
        "remove_replica",
        "stimulus_retry",
        "transition",
        "transitions",
        "unrunnable",
        "valid_workers",
    )
    require_attributes(
        TaskState,
        "loose_restrictions",
        "resource_restrictions",
        "suspicious",
        "worker_restrictions",
    )


_STIMULUS = "dml-monitor"


def raise_adaptive_target(scheduler: Scheduler, get_minimum: Callable[[Scheduler], int]) -> None:
    """Make adaptive clusters ask for a minimum of workers, until `restore_adaptive_target`."""

    def adaptive_target(target_duration: float | None = None) -> int:
        dask_target: int = type(scheduler).adaptive_target(scheduler, target_duration)
        return max(dask_target, get_minimum(scheduler))

    # Most clusters call the handler, but dask-gateway calls the method.
    vars(scheduler)["adaptive_target"] = adaptive_target
    scheduler.handlers["adaptive_target"] = adaptive_target
    refresh_handlers(scheduler)


def restore_adaptive_target(scheduler: Scheduler) -> None:
    """Undo `raise_adaptive_target`."""
    del vars(scheduler)["adaptive_target"]
    scheduler.handlers["adaptive_target"] = scheduler.adaptive_target
    refresh_handlers(scheduler)


def renew_unrunnable(scheduler: Scheduler, resource: str) -> None:
    """Make the tasks that wait for a resource look new, so that no-workers-timeout spares them."""
    if not scheduler.no_workers_timeout:
        return
    for task in list(scheduler.unrunnable):
        if resource in (task.resource_restrictions or ()):
            del scheduler.unrunnable[task]  # Dask expects the oldest task first.
            scheduler.unrunnable[task] = monotonic()


def schedule_tasks(scheduler: Scheduler, keys: Iterable[Key]) -> None:
    """Give tasks that lack only a worker to one that may run them."""
    scheduler.transitions(dict.fromkeys(keys, "processing"), _STIMULUS)


def schedule_on(scheduler: Scheduler, task: TaskState, worker: WorkerState) -> None:
    """Give a task to a certain worker, without binding it to that worker."""
    own_restrictions = task.worker_restrictions
    task.worker_restrictions = {worker.address}
    schedule_tasks(scheduler, [task.key])
    task.worker_restrictions = own_restrictions


def reschedule_tasks(scheduler: Scheduler, keys: Iterable[Key]) -> None:
    """Take tasks or their results away from their workers, so that Dask assigns them anew."""
    scheduler.transitions(dict.fromkeys(keys, "released"), _STIMULUS)


@contextmanager
def abandoning_results(
    scheduler: Scheduler, worker: WorkerState, tasks: Sequence[TaskState]
) -> Iterator[set[TaskState]]:
    """Do for some results of a worker what Dask does for all when it removes one.

    This yields those that have no other copy. Reschedule them, and the worker's tasks that use any.
    """
    for task in tasks:
        scheduler.remove_replica(task, worker)
    yield {task for task in tasks if not task.who_has}
    keys = [task.key for task in tasks]
    scheduler.worker_send(
        worker.address, {"op": "free-keys", "keys": keys, "stimulus_id": _STIMULUS}
    )
    # Whoever is waiting for its data gives up, and asks the scheduler again.
    scheduler.rpc.remove(worker.address)
    message = {"op": "remove-worker", "worker": worker.address, "stimulus_id": _STIMULUS}
    for other in scheduler.workers.keys() - {worker.address}:
        scheduler.worker_send(other, message)


def is_shuffling(scheduler: Scheduler) -> bool:
    """Whether a peer-to-peer shuffle is under way."""
    return bool(getattr(scheduler.plugins.get("shuffle"), "active_shuffles", None))


def fail_task(scheduler: Scheduler, key: Key, error: Exception) -> None:
    """Fail a task and its dependents."""
    follow_up_transitions = scheduler.transition(
        key, "erred", exception=pickle.dumps(error), cause=key, stimulus_id=_STIMULUS
    )
    scheduler.transitions(follow_up_transitions, _STIMULUS)


def set_resources(task: TaskState, resources: dict[str, float] | None, *, is_loose: bool) -> None:
    """Set the resources that a task needs, and whether its restrictions are mere preferences."""
    task.resource_restrictions = resources
    task.loose_restrictions = is_loose


def set_death_count(task: TaskState, n_deaths: int) -> None:
    """Set the number that Dask compares with ``distributed.scheduler.allowed-failures``."""
    task.suspicious = n_deaths


def set_worker_status(scheduler: Scheduler, worker: WorkerState, status: str) -> None:
    """Change the scheduler's view of a worker, without telling the worker."""
    scheduler.handle_worker_status_change(status, worker, _STIMULUS)


def allow_worker(task: TaskState, worker: str) -> None:
    """Let one more worker run a task, if it is restricted to certain workers."""
    if task.worker_restrictions:
        task.worker_restrictions.add(worker)


@contextmanager
def disconnecting_worker(scheduler: Scheduler, worker: str) -> Iterator[None]:
    """Close a worker's connection at the end, if it has been removed from the cluster by then.

    Dask removes a worker by address when its connection closes, and a new worker may have taken
    over that address later on.
    """
    stream = scheduler.stream_comms.get(worker)
    yield
    if stream is not None and scheduler.stream_comms.get(worker) is not stream:
        stream.abort()


def disconnect_client(scheduler: Scheduler, client: str) -> None:
    """Close a client's connection, if it has one. Dask then releases its tasks."""
    if (stream := scheduler.client_comms.get(client)) is not None:
        stream.abort()


def replace_reduce_replicas(
    scheduler: Scheduler, policy: ActiveMemoryManagerPolicy
) -> list[ReduceReplicas]:
    """Run a policy in place of those with which Dask drops replicas, and return those."""
    manager = scheduler.extensions["amm"]
    replaced = [other for other in manager.policies if isinstance(other, ReduceReplicas)]
    manager.policies.difference_update(replaced)
    manager.add_policy(policy)
    return replaced


def restore_reduce_replicas(
    policy: ActiveMemoryManagerPolicy, replaced: Iterable[ReduceReplicas]
) -> None:
    """Undo `replace_reduce_replicas`."""
    policy.manager.policies.discard(policy)
    policy.manager.policies.update(replaced)


def add_to_menus(scheduler: Scheduler, bokeh: Any, page: str, plot_path: str) -> list[str]:
    """Add a page to the dashboard's navigation bar, and a plot to JupyterLab's list.

    Returns the names of all pages in the navigation bar.
    """
    from bokeh.application import Application
    from bokeh.server.contexts import ApplicationContext

    with internals_of("distributed"):
        from distributed.dashboard.scheduler import template_variables

    # The JupyterLab extension only lists Bokeh applications, so register an empty one at our path.
    bokeh._applications.setdefault(plot_path, ApplicationContext(Application(), url=plot_path))
    pages: list[str] = template_variables(scheduler)["pages"]
    if page not in pages:
        pages.append(page)
    return pages
