"""The in-process executor, which is the default when there is no cluster."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from functools import partial
from itertools import chain, pairwise
from operator import call
from typing import TypeVar

from dask_dml._engine.block_stream import BlockStream
from dask_dml._engine.compile_ahead import BackgroundCompiler, ListKernels, list_no_kernels
from dask_dml._engine.executor import ChainQuery, Executor, RoundResult, check_aggregate
from dask_dml._engine.query import Block, Query, ShardResult, Step, list_needed_blocks
from dask_dml._engine.residency import check_state_fits, choose_resident, group_reads
from dask_dml._engine.sums import Summable, TreeSum
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._partitions.block_source import DaskSource, Source, list_continuations, read_ahead
from dask_dml._partitions.cache.fit_cache import FitCache, get_problem
from dask_dml._partitions.cache.loaders import cache_loaders
from dask_dml._utils.batches import even_edges
from dask_dml._utils.resources import n_cores
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml._utils.worker_memory import MemoryBudget

logger = logging.getLogger(__name__)

A = TypeVar("A", bound=Summable)
S = TypeVar("S")
T = TypeVar("T")
R = TypeVar("R")

_WORKER = "local"
_SHARDS_PER_THREAD = 4
_POLL_S = 0.05


class LocalExecutor(Executor):
    """Runs queries on a thread pool in this process; see `Executor`.

    Blocks are kept in memory up to a budget. The remaining blocks are reloaded in every round, and
    are prefetched while earlier blocks are being processed.

    - ``n_threads``: the size of the pool. Defaults to the number of cores available to the process.
    - ``memory_bytes``: the memory budget for blocks. Defaults to half of the free memory.
    - ``cache``: where the remaining blocks are reloaded from. Without it, that is the source.
    """

    def __init__(
        self,
        source: Source,
        n_threads: int | None = None,
        memory_bytes: int | None = None,
        cache: FitCache | None = None,
    ) -> None:
        self.source = source
        self._n_blocks = len(source.row_chunks)
        self._n_threads = min(n_threads or n_cores(), self._n_blocks)
        self._pool = ThreadPoolExecutor(self._n_threads, thread_name_prefix="dml-block")
        self._compiler = BackgroundCompiler()
        self._loaders = source.loaders()
        self._read_with_previous = list_continuations(self._loaders)
        if memory_bytes is None:
            memory_bytes = int(MemoryBudget.of_this_process().resident_bytes)
        self._resident = self._choose_resident(memory_bytes)
        self.is_resident = len(self._resident) == self._n_blocks
        self._cache = cache
        self._streaming_loaders = self._loaders  # for the blocks that are not in memory
        if cache is not None and isinstance(source, DaskSource) and not self.is_resident:
            self._streaming_loaders = cache_loaders(self._loaders, cache.open())
        self._states: dict[int, dict[int, object]] = {}  # see `BlockStream`
        # Blocks that are loaded by a single read must go to the same thread. Blocks that are
        # already in memory can be spread freely.
        self._read_groups = group_reads(
            range(self._n_blocks), self._read_with_previous - set(self._resident)
        )
        self._blocks: dict[int, Block] = {}  # the blocks that are in memory, by index
        self._steps: list[Step] = []

    def _choose_resident(self, memory_bytes: int) -> list[int]:
        """Return the blocks that stay in memory, leaving room for the state of the others."""
        block_nbytes = self.source.block_nbytes
        if sum(block_nbytes) > memory_bytes:
            check_state_fits(self.source, memory_bytes)
            memory_bytes -= self.source.state_row_bytes * sum(self.source.row_chunks)
        worker_of_block = dict.fromkeys(range(self._n_blocks), _WORKER)
        budgets = {_WORKER: memory_bytes}
        return sorted(
            choose_resident(block_nbytes, worker_of_block, budgets, self._read_with_previous)
        )

    def run_round(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        return self._evaluate(query, self._map)

    def follow(self, query: Query[A], poll: Callable[[], None]) -> RoundResult[A]:
        def map_and_poll(evaluate: Callable[[int], R], shards: range) -> list[R]:
            futures = [self._pool.submit(copy_context().run, evaluate, shard) for shard in shards]
            running = set(futures)
            while running:
                poll()
                done, running = wait(running, timeout=_POLL_S, return_when=FIRST_EXCEPTION)
                for future in done:
                    future.result()  # Raise at once, as other shards may be waiting for this one.
            return [future.result() for future in futures]

        return self._evaluate(query, map_and_poll)

    def _evaluate(
        self,
        query: Query[A],
        map_shards: Callable[[Callable[[int], ShardResult[A]], range], Iterable[ShardResult[A]]],
    ) -> RoundResult[A]:
        """Sum a query over all shards. ``map_shards`` works like `map`, on their indices."""
        check_aggregate(query, self.source)
        self._load()
        watch = Stopwatch()
        shards = self._cut_shards(query)

        def run_shard(index: int) -> ShardResult[A]:
            return query.evaluate_shard(self._n_blocks, self._open(shards[index]), _WORKER)

        total: TreeSum[A] = TreeSum(self._n_blocks)
        busy_s = 0.0
        for result in map_shards(run_shard, range(len(shards))):
            total.update(result.nodes)
            busy_s += result.busy_s
        if self._cache is not None:
            self._cache.warn_once(get_problem(self._cache.get_store))
        return RoundResult(
            total=query.finish(total.value),
            seconds=watch.seconds,
            busy_s={_WORKER: busy_s / self._n_threads},
            nbytes=0,
            passes=query.share,
        )

    def _cut_shards(self, query: Query[A]) -> list[list[int]]:
        """Divide the blocks that a query needs into shards, without splitting a single read."""
        groups = self._read_groups
        needed = list_needed_blocks(query, self._n_blocks)
        if needed is not None:
            needed_parts = [sorted(set(group).intersection(needed)) for group in groups]
            groups = [group for group in needed_parts if group]
        # Collective shards must all run at once, and each bulky shard has a large result.
        shards_per_thread = 1 if query.is_collective or query.is_bulky else _SHARDS_PER_THREAD
        n_shards = min(len(groups), shards_per_thread * self._n_threads)
        edges = even_edges(len(groups), n_shards)
        return [list(chain.from_iterable(groups[start:stop])) for start, stop in pairwise(edges)]

    def compile_ahead(
        self, for_blocks: ListKernels, for_driver: ListKernels = list_no_kernels
    ) -> None:
        # With data in memory, there is nothing to do meanwhile, and first use is soon enough.
        if isinstance(self.source, DaskSource):
            self._compiler.submit([*for_blocks(), *for_driver()])

    def derive(self, step: Step) -> None:
        self._load()
        self._steps.append(step)  # for the blocks that are reloaded in every round

        def run_step(block: Block) -> Block:
            return block.after([step.for_block(block.number)])

        done = self._map(run_step, self._blocks.values())
        self._blocks = {block.number: block for block in done}

    def chain(self, function: Callable[[S, Block], S], state: S) -> S:
        # Blocks that are not in memory yet are prefetched and discarded after use.
        query = ChainQuery(function, state)
        check_aggregate(query, self.source)
        last: S = query.evaluate_shard(self._n_blocks, self._open(range(self._n_blocks)), _WORKER)
        return last

    def open_network(self, transport: str) -> AbstractContextManager[None]:
        return nullcontext()

    def publish(self, event: FaultEvent) -> None:
        logger.info("%s: %s; %s", event.kind, event.evidence, event.action)

    def finish_run(self) -> tuple[str, tuple[FaultEvent, ...]]:
        return "none, since the fit ran in one process", ()

    def close(self) -> None:
        self._compiler.close()
        self._pool.shutdown(cancel_futures=True)
        self._blocks = {}
        self._states = {}

    def _load(self) -> None:
        """Load the blocks that are meant to stay in memory, unless they are already loaded."""
        if self._blocks:
            return
        read_groups = group_reads(self._resident, self._read_with_previous)
        loaded_groups = self._map(self._load_group, read_groups)
        self._blocks = {block.number: block for group in loaded_groups for block in group}

    def _load_group(self, numbers: Sequence[int]) -> list[Block]:
        loaded = read_ahead(self._loaders[number] for number in numbers)
        return [Block(number, *raw) for number, raw in zip(numbers, loaded, strict=True)]

    def _map(self, function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
        """Like `map`, but in parallel on the thread pool."""
        # Run in a copy of the caller's context, so that user code can find its client or worker.
        calls: list[Callable[[], R]] = [
            partial(copy_context().run, partial(function, item)) for item in items
        ]
        # `operator.call` calls each function without arguments.
        if not calls or len(calls) > self._n_threads:
            return self._pool.map(call, calls)
        # This thread takes one of the calls, since waking another can take as long as a short call.
        first, *others = calls
        other_results = self._pool.map(call, others) if others else ()
        return chain([first()], other_results)

    def _open(self, numbers: Sequence[int]) -> Iterable[Block]:
        """Return the given blocks. Those that are not in memory are read during the iteration."""
        if len(self._blocks) == self._n_blocks:
            return map(self._blocks.__getitem__, numbers)
        sources = {
            number: self._blocks.get(number, self._streaming_loaders[number]) for number in numbers
        }
        steps = {number: [step.for_block(number) for step in self._steps] for number in numbers}
        return BlockStream(sources, steps, self._states)
