"""Submits tasks to the workers that a fit may use."""

from __future__ import annotations

import itertools
import math
import uuid
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, TypeVar
from weakref import WeakSet

import dask
from dask.task_spec import GraphNode
from dask.typing import Key as DaskKey
from distributed import Client, Future

from dask_dml._data.blocks.cache.store import CacheReport
from dask_dml._data.blocks.parties.sealed import CALL_AND_REVEAL, CALL_AND_SEAL, Sealed
from dask_dml._faults.policy import Restriction
from dask_dml._faults.task_keys import KEY_PREFIX
from dask_dml._utils.batches import iter_batches
from dask_dml._utils.compat.distributed import allow_sending
from dask_dml._utils.packing import (
    CALL_PACKED,
    as_layered,
    count_packed_bytes,
    map_to_outputs,
    pack_call,
    pack_node,
    pack_tasks,
)

T = TypeVar("T")

Key = tuple[str | int, ...]
# A worker and the blocks that it evaluates in one task.
Shard = tuple[str, tuple[int, ...]]

# Results are summed along a tree of workers, in which each worker receives from this many others.
# With 8, four hops reach 1,000 workers. Large results use a narrower tree, so that no worker has to
# receive many of them.
FAN_OUT = 8
FAN_OUT_BULKY = 2


class TaskRecord(NamedTuple):
    """A record of one finished task: where it ran, which blocks it evaluated, and for how long.

    `blas` names the BLAS library that the task used, or is empty if it used none.
    """

    worker: str
    column_blocks: tuple[int, ...]
    busy_s: float
    blas: str
    cache_report: CacheReport | None = None


def new_run_id() -> str:
    """Return a new unique identifier for a run."""
    return uuid.uuid4().hex[:12]


def keep_value(value: T) -> T:
    """Return the argument unchanged. Submitted as a task, this stores a value on a worker."""
    return value


def split_branches(items: Sequence[T], fan_out: int) -> list[Sequence[T]]:
    """Split a sequence into at most ``fan_out`` consecutive parts of similar length."""
    length = max(math.ceil(len(items) / fan_out), 1)
    return list(iter_batches(items, length))


class TaskSubmitter:
    """Submits the tasks of one run."""

    def __init__(
        self, client: Client, restriction: Restriction, run_id: str, avoids_workers: bool = False
    ) -> None:
        # Whether only some workers may be used.
        self.is_restricted = restriction.is_strict or avoids_workers
        self._client = client
        self._run_id = run_id
        self._resources = dict(restriction.resources)
        self._serial = itertools.count()
        self._kept: WeakSet[Future[Any]] = WeakSet()

    def key(self, name: str, *numbers: int) -> Key:
        """Build the Dask key for a task of this run."""
        return (f"{KEY_PREFIX}{name}-{self._run_id}", *numbers)

    def new_key(self, name: str, number: int) -> Key:
        """Build a key that this run has not used before, for the block or part ``number``."""
        return self.key(name, number, next(self._serial))

    def keep(self, futures: Iterable[Future[Any]]) -> None:
        """Note futures that outlast a round, so that `release` can free them."""
        self._kept.update(futures)

    def release(self) -> None:
        """Release the kept futures explicitly, since a stored traceback would keep them alive."""
        for future in self._kept:
            future.release()

    def submit(
        self,
        function: Callable[..., T],
        *arguments: object,
        key: Hashable,
        worker: str,
        is_owned: bool = False,
    ) -> Future[T]:
        """Submit a task to a worker. Its arguments may contain futures.

        Dask may move the task to another worker, except in two cases: the fit is restricted to
        certain workers, or ``is_owned`` is true. Set ``is_owned`` if the task uses federated data,
        which must not leave the workers of its party. The task's result may leave them.
        """
        caller = CALL_AND_REVEAL if is_owned else CALL_PACKED
        packed_call = pack_call(function, arguments, Future, caller)
        _, _, pickled_call, _ = packed_call
        with self._restrict(worker, is_owned), allow_sending(len(pickled_call)):
            future: Future[T] = self._client.submit(*packed_call, key=key, pure=False)
        return future

    def submit_kept(
        self,
        function: Callable[..., T],
        *arguments: object,
        name: str,
        number: int,
        worker: str,
        is_owned: bool = False,
    ) -> Future[T]:
        """Submit a task with a `new_key`, and `keep` its future."""
        key = self.new_key(name, number)
        future = self.submit(function, *arguments, key=key, worker=worker, is_owned=is_owned)
        self.keep([future])
        return future

    def submit_sealed(
        self, function: Callable[..., object], *arguments: object, key: Hashable, worker: str
    ) -> Future[Sealed]:
        """Submit a task on federated data whose result must stay with the party too."""
        call = pack_call(function, arguments, Future, CALL_AND_SEAL)
        with self._restrict(worker, is_owned=True):
            future: Future[Sealed] = self._client.submit(*call, key=key, pure=False)
        return future

    def add_up(
        self, add: Callable[[Sequence[Any]], Any], results: Sequence[tuple[str, list[Future[Any]]]]
    ) -> Future[Any]:
        """Sum large results along a tree of workers, whose root is the first worker.

        ``results`` lists each worker with its futures. A worker runs one task, which adds its
        own results and then the sums of the workers below it, so the order of the list is kept.
        """
        (worker, local_results), *others = results
        branch_sums = []
        for branch in split_branches(others, FAN_OUT_BULKY):
            terms = [future for _, futures in branch for future in futures]
            branch_sums.append(terms[0] if len(terms) == 1 else self.add_up(add, branch))
        key = self.key("sum", next(self._serial))
        return self.submit(add, [*local_results, *branch_sums], key=key, worker=worker)

    def persist(
        self, graph: Mapping[DaskKey, GraphNode], outputs: Mapping[DaskKey, str]
    ) -> list[Future[Any]]:
        """Run a graph, given the worker of each output. What they share is uploaded once."""
        # Each task runs on the first worker that needs it.
        workers = {key: [outputs[user]] for key, user in map_to_outputs(graph, outputs).items()}
        tasks = pack_tasks(graph)
        with (
            self._restrict(worker="", is_owned=False),
            dask.annotate(workers=workers.get),
            allow_sending(count_packed_bytes(tasks)),
        ):
            return list(self._client.get(as_layered(tasks), list(outputs), sync=False))

    def persist_sealed(
        self, graph: Mapping[DaskKey, GraphNode], outputs: Mapping[DaskKey, int], worker: str
    ) -> list[Future[Any]]:
        """Run a graph on a party's worker, given the block of each output.

        All other results are sealed, and the outputs get them so. The tasks get new keys in every
        call, so they never depend on another worker.
        """
        renamed: dict[DaskKey, DaskKey] = {
            key: self.new_key("load", outputs[user])
            for key, user in map_to_outputs(graph, outputs).items()
        }
        tasks = {
            new: pack_node(
                graph[key], new, renamed, CALL_PACKED if key in outputs else CALL_AND_SEAL
            )
            for key, new in renamed.items()
        }
        with self._restrict(worker, is_owned=True), allow_sending(count_packed_bytes(tasks)):
            keys = [renamed[key] for key in outputs]
            return list(self._client.get(as_layered(tasks), keys, sync=False))

    def _restrict(self, worker: str, is_owned: bool) -> AbstractContextManager[None]:
        """Return Dask annotations that place a task on ``worker``, overriding the user's own."""
        return dask.annotate(
            workers=[worker],
            allow_other_workers=not (is_owned or self.is_restricted),
            resources=self._resources,
        )
