"""Changes to the scheduler's state for which Dask has no public interface."""

from __future__ import annotations

from collections.abc import Callable

from distributed import Scheduler

from dask_dml._compat.distributed import monotonic


def raise_adaptive_target(scheduler: Scheduler, get_minimum: Callable[[Scheduler], int]) -> None:
    """Make adaptive clusters ask for a minimum of workers, until `restore_adaptive_target`."""

    def adaptive_target(target_duration: float | None = None) -> int:
        dask_target: int = type(scheduler).adaptive_target(scheduler, target_duration)
        return max(dask_target, get_minimum(scheduler))

    # Most clusters call the handler, but dask-gateway calls the method.
    vars(scheduler)["adaptive_target"] = adaptive_target
    scheduler.handlers["adaptive_target"] = adaptive_target


def restore_adaptive_target(scheduler: Scheduler) -> None:
    """Undo `raise_adaptive_target`."""
    del vars(scheduler)["adaptive_target"]
    scheduler.handlers["adaptive_target"] = scheduler.adaptive_target


def renew_unrunnable(scheduler: Scheduler, resource: str) -> None:
    """Make the tasks that wait for a resource look new, so that no-workers-timeout spares them."""
    if not scheduler.no_workers_timeout:
        return
    for task in list(scheduler.unrunnable):
        if resource in (task.resource_restrictions or ()):
            del scheduler.unrunnable[task]  # Dask expects the oldest task first.
            scheduler.unrunnable[task] = monotonic()
