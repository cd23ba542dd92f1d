"""Keeps replicas of the data that a fit cannot recompute, as a part of the fault monitor."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from dask.typing import Key
from distributed import Scheduler
from distributed.active_memory_manager import (
    ActiveMemoryManagerPolicy,
    ReduceReplicas,
    Suggestion,
    SuggestionGenerator,
)

from dask_dml._utils.compat.distributed import WorkerState
from dask_dml._utils.compat.scheduler import replace_reduce_replicas, restore_reduce_replicas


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
