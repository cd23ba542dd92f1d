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
from uuid import uuid4

from dask_dml._data.blocks.block_source import (
    WHOLE,
    DaskSource,
    RawBlock,
    SliceLoader,
    Source,
    read_ahead,
)
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._engine.executor import ChainQuery, Executor, RoundResult, check_aggregate
from dask_dml._engine.held_chunks import (
    BlockRequest,
    ChunkSpec,
    HeldChunk,
    collect_open_states,
    stream_blocks,
)
from dask_dml._engine.query import Block, Query, Step, list_needed_blocks
from dask_dml._engine.sums import Summable, TreeSum
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._utils.batches import even_edges
from dask_dml._utils.objects import without_none
from dask_dml._utils.resources import n_cores
from dask_dml._utils.stopwatch import Stopwatch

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

    - ``n_threads``: the size of the pool. Defaults to the number of cores available to the process.
    - ``cache``: where blocks go if memory is short. Without it, they are read again.
    """

    def __init__(
        self, source: Source, n_threads: int | None = None, cache: FitCache | None = None
    ) -> None:
        self.source = source
        self._n_blocks = len(source.row_chunks)
        self._max_threads = n_threads or n_cores()
        self._n_threads = min(self._max_threads, self._n_blocks)
        self._pool = ThreadPoolExecutor(self._n_threads, thread_name_prefix="dml-block")
        self._own_cache = FitCache(client=None, is_shared=False, is_single_pass=True)
        self._cache = cache or self._own_cache
        self._requests: list[BlockRequest] = []  # for each block, once they are loaded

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

    def has_new_workers(self) -> bool:
        return False

    def _evaluate(
        self,
        query: Query[A],
        map_shards: Callable[[Callable[[int], float], range], Iterable[float]],
    ) -> RoundResult[A]:
        """Sum a query over all shards. ``map_shards`` works like `map`, on their indices."""
        check_aggregate(query, self.source)
        self._load()
        watch = Stopwatch()
        opened = None
        if query.takes_open_states:
            opened = collect_open_states(dict(enumerate(self._requests)), self._max_threads)
        shards = self._cut_shards(query) if opened is None else [opened.numbers]
        total: TreeSum[A] = TreeSum(self._n_blocks)
        # A lone block cannot wait for another, and its rounds may be too short to bear measuring.
        is_gated = self._n_blocks > 1 and not query.is_collective
        label = query.label if is_gated else None

        def run_shard(index: int) -> float:
            requests = {number: self._requests[number] for number in shards[index]}
            with stream_blocks(requests, query.reads, label, open_states=opened) as blocks:
                result = query.evaluate_shard(self._n_blocks, blocks, _WORKER)
                total.update(result.nodes)
            return result.busy_s

        busy_s = sum(map_shards(run_shard, range(len(shards))))
        self._cache.record(_WORKER, self._requests[0].chunk.store.report)
        return RoundResult(
            total=query.finish(total.value),
            seconds=watch.seconds,
            busy_s={_WORKER: busy_s / min(self._n_threads, len(shards))},
            nbytes=0,
            passes=query.share,
        )

    def _cut_shards(self, query: Query[A]) -> list[Sequence[int]]:
        """Divide the blocks that a query needs into shards."""
        blocks = list_needed_blocks(query, self._n_blocks) or range(self._n_blocks)
        # Collective shards must all run at once, and each bulky shard has a large result.
        shards_per_thread = 1 if query.is_collective or query.is_bulky else _SHARDS_PER_THREAD
        n_shards = min(len(blocks), shards_per_thread * self._n_threads)
        edges = even_edges(len(blocks), n_shards)
        return [blocks[start:stop] for start, stop in pairwise(edges)]

    def derive(self, step: Step) -> None:
        self._load()
        self._requests = [
            request._replace(steps=(*request.steps, step.for_block(number)))
            for number, request in enumerate(self._requests)
        ]

    def chain(self, function: Callable[[S, Block], S], state: S) -> S:
        query = ChainQuery(function, state)
        check_aggregate(query, self.source)
        # One thread visits each block once, so others read ahead, and nothing is kept.
        raw_blocks: Iterator[RawBlock] = read_ahead(self.source.loaders())
        blocks = (Block(number, *raw) for number, raw in enumerate(raw_blocks))
        last: S = query.evaluate_shard(self._n_blocks, blocks, _WORKER)
        return last

    def open_network(self, transport: str) -> AbstractContextManager[None]:
        return nullcontext()

    def publish(self, event: FaultEvent) -> None:
        logger.info("%s: %s; %s", event.kind, event.evidence, event.action)

    def finish_run(self) -> tuple[str, tuple[FaultEvent, ...]]:
        return "none, since the fit ran in one process", ()

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)
        self._requests = []
        self._own_cache.close()

    def _load(self) -> None:
        """Hand the chunks to the buffer manager, unless that is done."""
        if self._requests:
            return
        source = self.source
        spec = ChunkSpec(self._cache.open(), name="", fields=())
        if not isinstance(source, DaskSource):
            chunk = HeldChunk(spec, load=None)  # This holds only the values of steps.
            in_memory = [without_none(load()._asdict()) for load in source.loaders()]
            self._requests = [BlockRequest(chunk, given=fields) for fields in in_memory]
            return

        fields = ("X", "y") if source.sample_weight is None else RawBlock._fields
        requests = []
        fills = []
        for load in source.loaders():
            rows = load.chunk_slice.rows if isinstance(load, SliceLoader) else WHOLE
            if rows.start == 0:
                load_chunk = load.whole if isinstance(load, SliceLoader) else load
                name = f"chunk-{uuid4().hex}"
                chunk = HeldChunk(spec._replace(name=name, fields=fields), load_chunk)
                fills.append(partial(chunk.fill, load_chunk))
            requests.append(BlockRequest(chunk, rows))
        list(self._map(call, fills))
        self._requests = requests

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
