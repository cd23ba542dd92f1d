"""Runs fits in this process, which is the default without a cluster."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import copy_context
from itertools import chain
from typing import Any, TypeVar

from dask_dml._data.block_source import Source, find_continuations, read_ahead
from dask_dml._distributed.load_balancer import choose_resident, group_reads
from dask_dml._engine.fault_events import FaultEvent
from dask_dml._engine.query import (
    Block,
    Executor,
    PassedState,
    Query,
    RoundResult,
    ShardResult,
    Step,
    Stopwatch,
    Summed,
    TreeSum,
    check_aggregate,
    open_block,
)
from dask_dml._utils.resources import free_memory_bytes, n_cores

logger = logging.getLogger(__name__)

A = TypeVar("A", bound=Summed)
S = TypeVar("S")
T = TypeVar("T")
R = TypeVar("R")

_WORKER = "local"
_SHARDS_A_THREAD = 4


class LocalExecutor(Executor):
    """Asks blocks on threads of this process; see `Executor`.

    Blocks stay in memory if they fit. Otherwise as many stay as do, and the others are loaded again
    in every round, while earlier ones are in use.

    - ``n_threads``: default: the cores that this process may use.
    - ``memory_bytes``: memory for blocks. Default: half of the free memory.
    """

    def __init__(
        self, source: Source, n_threads: int | None = None, memory_bytes: int | None = None
    ) -> None:
        self.source = source
        self._n_blocks = len(source.row_chunks)
        self._n_threads = min(n_threads or n_cores(), self._n_blocks)
        self._pool = ThreadPoolExecutor(self._n_threads, thread_name_prefix="dml-block")
        self._loaders = source.loaders()
        placed = dict.fromkeys(range(self._n_blocks), _WORKER)
        self._read_with_previous = find_continuations(self._loaders)
        memory = {_WORKER: free_memory_bytes() // 2 if memory_bytes is None else memory_bytes}
        self._stay = sorted(
            choose_resident(source.block_nbytes, placed, memory, self._read_with_previous)
        )
        self.is_resident = len(self._stay) == self._n_blocks
        self._blocks: dict[int, Block] = {}  # those in memory
        self._steps: list[Step] = []

    def ask(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        check_aggregate(query, self.source)
        self._load()
        watch = Stopwatch()
        # Blocks that are read together go to one thread; those in memory may go to several.
        together = group_reads(range(self._n_blocks), self._read_with_previous - set(self._stay))
        shards_a_thread = 1 if query.is_joint or query.is_bulky else _SHARDS_A_THREAD
        n_shards = min(len(together), shards_a_thread * self._n_threads)
        edges = [shard * len(together) // n_shards for shard in range(n_shards + 1)]

        def answer(shard: int) -> ShardResult[A]:
            numbers = list(chain.from_iterable(together[edges[shard] : edges[shard + 1]]))
            return query.answer_shard(self._n_blocks, self._open(numbers), _WORKER)

        total: TreeSum[A] = TreeSum(self._n_blocks)
        busy_s = 0.0
        for result in self._map(answer, range(n_shards)):
            total.update(result.nodes)
            busy_s += result.busy_s
        whole, times_s = query.finish(total.value), {_WORKER: busy_s / self._n_threads}
        return RoundResult(whole, watch.seconds, times_s, 0, passes=query.share)

    def derive(self, step: Step) -> None:
        self._load()
        self._steps.append(step)
        done = self._map(lambda b: b.after([step.for_block(b.number)]), self._blocks.values())
        self._blocks = {block.number: block for block in done}

    def chain(self, function: Callable[[S, Block], S], state: S) -> S:
        # Blocks that are not in memory yet are read ahead, and not kept.
        passed = PassedState(function, state)
        check_aggregate(passed, self.source)
        last: S = passed.answer_shard(self._n_blocks, self._open(range(self._n_blocks)), _WORKER)
        return last

    def open_network(self, transport: str) -> Any:
        # Late, since fits in step do without wires.
        from dask_dml._asynchronous.runner import LocalNetwork

        return nullcontext(LocalNetwork())

    def publish(self, event: FaultEvent) -> None:
        logger.info("%s: %s; %s", event.kind, event.evidence, event.action)

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)
        self._blocks = {}

    def _load(self) -> None:
        """Load the blocks that stay, if this is the first call."""
        if not self._blocks:
            together = group_reads(self._stay, self._read_with_previous)
            loaded = self._map(lambda numbers: list(self._open(numbers)), together)
            self._blocks = {block.number: block for block in chain.from_iterable(loaded)}

    def _map(self, function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
        # In the caller's context, where user code may look for its client or worker.
        calls = [(copy_context(), item) for item in items]
        return self._pool.map(lambda call: call[0].run(function, call[1]), calls)

    def _open(self, numbers: Sequence[int]) -> Iterator[Block]:
        read = read_ahead(self._blocks.get(number, self._loaders[number]) for number in numbers)
        steps = ([step.for_block(number) for step in self._steps] for number in numbers)
        return map(open_block, numbers, read, steps)
