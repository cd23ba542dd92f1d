"""The blocks of a fit on the workers of a cluster.

Blocks stay in the workers' memory if they fit. Otherwise as many as fit stay, and the others are
read again in every round. If a worker leaves, Dask itself makes its blocks again where it can. If a
worker is silent, nobody waits for it: other workers make its blocks again, from the files or the
task graphs that they came from.

Rows may be split by columns into parts, for example by their owners. The columns of one part in one
block of rows are a column block; see `column_blocks`. Blocks of whole rows have one column block
each.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakSet, proxy

from dask.delayed import Delayed
from distributed import Future, futures_of, get_worker

from dask_dml._data.block_source import (
    READ_AHEAD,
    WHOLE,
    BlockLoader,
    Cut,
    DaskSource,
    GraphLoader,
    RawBlock,
    RowRange,
    find_continuations,
    find_dependencies,
    make_raw_block,
    merge_graphs,
    read_ahead,
    slice_rows,
)
from dask_dml._distributed.client import settle
from dask_dml._distributed.load_balancer import choose_resident, group_reads
from dask_dml._distributed.rpc import BlockKeys
from dask_dml._distributed.tasks import keep_value
from dask_dml._distributed.worker_registry import address_of
from dask_dml._engine.query import Node, Query, ShardResult, Step, cut_block, open_block
from dask_dml.errors import ClusterError

if TYPE_CHECKING:
    from dask_dml._distributed.executor import ClusterExecutor

# Workers that hold each column block.
Holders = Mapping[int, Sequence[str]]
# Submits one task of an attempt: a function and its arguments, by default to the worker of the
# attempt. `name` distinguishes the tasks of an attempt. A task that `is_owned` only runs on its
# `worker`. `nbytes` counts the bytes that are sent along.
SubmitTask = Callable[..., Future[Any]]

# Seconds that the next round waits for lost blocks to be made again.
REMAKE_S = 10.0


class TaskRecord(NamedTuple):
    """The column blocks that a task evaluated, and how; `blas` is empty if no BLAS was used."""

    worker: str
    column_blocks: tuple[int, ...]
    busy_s: float
    blas: str


class _Data(NamedTuple):
    """Location of one column block: the futures of a chunk or None, and its rows in the chunk.

    X is a loader if there is no room for it to stay. Whole rows are then read with y and weights,
    and repeat all steps. Only one column block of a row has y, and the results of the steps.
    """

    X: Any
    y: Any = None
    sample_weight: Any = None
    kept: Any = None  # results of the steps so far, as one dict
    rows: RowRange = WHOLE

    @property
    def futures(self) -> tuple[Future[Any], ...]:
        return tuple(part for part in self[:4] if isinstance(part, Future))

    @property
    def keys(self) -> tuple[Hashable | None, ...]:
        return tuple(part.key if isinstance(part, Future) else None for part in self[:4])


class Blocks:
    """The blocks of the source of an executor, on its cluster.

    Attributes: ``placed`` has the worker of each column block. ``read_with_previous`` has the
    blocks that are read together with the block before them, in every round.
    """

    has_column_parts = False  # whether rows are split by columns into several parts

    def __init__(self, executor: ClusterExecutor) -> None:
        source = executor.source
        # A cycle would keep the user's data on the cluster until the garbage collector runs.
        self._executor: ClusterExecutor = proxy(executor)
        self._tasks = executor.tasks
        self._client = executor.client
        self._workers_of = executor.workers.workers_of
        self._source = source
        self._columns = source.columns
        self._n_blocks = len(source.row_chunks)
        # Whether whole rows have owners, so that a task may only run on their workers.
        self.has_owned_rows = bool(source.columns.block_owners)
        # Loaders of column blocks that are read again, if there is no room for all.
        self._readers: list[BlockLoader] = []
        self._cuts = [Cut(block, WHOLE) for block in range(self._n_blocks)]
        if isinstance(source, DaskSource):
            self._cuts = source.cuts
            if not executor.is_resident:
                load = source.chunk_loaders if self.has_column_parts else source.loaders
                self._readers = load()
        # Whether some whole rows are read again in every round.
        self._reads_rows = bool(self._readers) and not self.has_column_parts
        self.read_with_previous = find_continuations(self._readers)
        self._n_ahead = READ_AHEAD
        self.placed: dict[int, str] = {}
        self._data: list[_Data] = []
        self._steps: list[Step] = []
        # Futures that this run has created and that are still in use.
        self._own: WeakSet[Future[Any]] = WeakSet()
        self._serial = itertools.count()
        # Data that was on the cluster before, by key.
        self._inputs: dict[Hashable, Future[Any]] = {}
        # Functions that load a chunk again after its worker died.
        self._loaders: dict[int, BlockLoader] = {}

    def _find_column_blocks(self, blocks: Iterable[int]) -> list[int]:
        return [column_block for block in blocks for column_block in self._columns.in_block(block)]

    def _find_target(self, block: int) -> int:
        return self._columns.in_block(block)[self._columns.of_target]

    def choose_worker(self, number: int, worker: str, avoided: Collection[str]) -> str:
        """Choose a worker for a column block: the given one if the block's owner allows it."""
        if not (owner := self._columns.owner(number)):
            return worker
        theirs = self._workers_of(owner)
        theirs = [other for other in theirs if other not in avoided] or theirs
        busy = list(self.placed.values())
        return worker if worker in theirs else min(theirs, key=busy.count, default=worker)

    def is_stranded(self, blocks: Collection[int]) -> bool:
        """Whether some blocks were with workers that left, and Dask must not move them itself.

        Dask makes lost data again on any worker. An owner's data may only go to the owner's
        workers, and the data of a restricted fit only to the workers that it may use.
        """
        return any(map(self._is_stranded, self._find_column_blocks(blocks)))

    def _is_stranded(self, column_block: int) -> bool:
        owner = self._columns.owner(column_block)
        is_bound = bool(owner) or self._tasks.is_restricted
        return is_bound and self.placed[column_block] not in self._workers_of(owner)

    def load(self) -> None:
        """Load all blocks, each on the worker that has its data or will keep it."""
        if isinstance(self._source, DaskSource):
            self._load_chunks(self._source)
            return
        self.placed = self._executor.choose_workers({})
        self._data = [
            self._send(block, loader()) for block, loader in enumerate(self._source.loaders())
        ]

    def _load_chunks(self, source: DaskSource) -> None:
        chunks, cuts = source.chunks(), self._cuts
        self._take_inputs(source)
        graph = merge_graphs([chunk[:1] for chunk in chunks])
        origins = [find_origin(graph, chunk[0].key, self._inputs) for chunk in chunks]
        at_origin = {b: o for b, cut in enumerate(cuts) if (o := origins[cut.chunk])}
        self._choose_places(self._find_holders(at_origin))
        home = self._choose_chunk_workers(self.placed)
        not_kept = {cuts[b].chunk for b in self._choose_read(source)}
        is_owned = {cut.chunk: bool(self._columns.owner(b)) for b, cut in enumerate(cuts)}
        missing: dict[tuple[str, bool], list[Delayed]] = {}
        for chunk, worker in home.items():
            wanted = chunks[chunk]
            if chunk in not_kept:
                # Targets stay where each part of the columns is read by itself.
                wanted = wanted[1:] if self.has_column_parts else ()
            absent = [part for part in wanted if part.key not in self._inputs]
            if absent:
                missing.setdefault((worker, is_owned[chunk]), []).extend(absent)
        futures = dict(self._inputs)
        for where, absent in missing.items():
            made = self._tasks.persist(absent, *where)
            self._own.update(made)
            futures |= {future.key: future for future in made}
        for column_block, cut in enumerate(cuts):
            X, y, weight = make_raw_block([futures.get(part.key) for part in chunks[cut.chunk]])
            X = self._readers[column_block] if X is None else X
            self._data.append(_Data(X, y, weight, rows=cut.rows))
        found = {
            column_block: held.X
            for column_block, held in enumerate(self._data)
            if isinstance(held.X, Future) and held.X.key in self._inputs
        }
        made_at = {column_block: (home[cut.chunk],) for column_block, cut in enumerate(cuts)}
        self._move(made_at | self._find_holders(found))

    def _choose_places(self, holders: Holders) -> None:
        self.placed = self._executor.choose_workers(holders)
        for block in sorted(self.read_with_previous):
            self.placed[block] = self.placed[block - 1]

    def _choose_read(self, source: DaskSource) -> set[int]:
        """Choose the column blocks that are read again in every round, for lack of memory."""
        if not self._readers:
            return set()
        nbytes, together = source.column_block_nbytes, self.read_with_previous
        reads = group_reads(range(len(nbytes)), together)
        largest = max(sum(nbytes[block] for block in read) for read in reads)
        memory_bytes = self._executor.memory_for_blocks(max(largest, source.read_nbytes))
        # Without room for one block that stays, there is none for several that are read ahead.
        self._n_ahead = READ_AHEAD if min(memory_bytes.values(), default=0.0) > 0.0 else 0
        resident = choose_resident(nbytes, self.placed, memory_bytes, together)
        return set(range(len(nbytes))) - resident

    def _choose_chunk_workers(self, column_blocks: Iterable[int]) -> dict[int, str]:
        """Choose a worker to load each chunk: the one that gets most of its column blocks."""
        placed: dict[int, list[str]] = {}
        for column_block in column_blocks:
            placed.setdefault(self._cuts[column_block].chunk, []).append(self.placed[column_block])
        return {chunk: statistics.mode(workers) for chunk, workers in placed.items()}

    def _take_inputs(self, source: DaskSource) -> None:
        """Note which data is on the cluster, and replicate what cannot be made again if wanted."""
        self._inputs = {future.key: future for future in futures_of(source.arrays)}
        here = address_of(self._client)
        elsewhere = {address_of(future.client) for future in self._inputs.values()} - {here}
        if elsewhere:
            raise ClusterError(
                f"the data is held by the cluster at {', '.join(sorted(elsewhere))} and the fit "
                f"runs at {here}: give Runtime(client=...) the client that the data was persisted "
                "with"
            )
        n_replicas, monitor = self._executor.policy.replicas, self._executor.monitor
        if n_replicas == 1 or not self._inputs:
            return
        recipes = monitor.recipe(self._inputs)
        scattered = {key: future for key, future in self._inputs.items() if key not in recipes}
        if scattered:
            # In this order: Dask drops replicas unless the monitor has asked for them.
            monitor.keep(scattered, n_replicas)
            workers = list(self._workers_of(""))
            self._client.replicate(list(scattered.values()), n=n_replicas, workers=workers)

    def _send(self, block: int, raw: RawBlock) -> _Data:
        """Send a block of this process as an argument of a task, which Dask can run again."""
        send = partial(self._keep, keep_value, name="send", column_block=block)
        X, y, weight = (None if value is None else send(value) for value in raw)
        return _Data(X, y, weight)

    def _keep(
        self,
        function: Callable[..., Any],
        *arguments: Any,
        name: str,
        column_block: int,
        worker: str = "",
    ) -> Future[Any]:
        """Compute a value on a worker, by default the column block's, and keep it there."""
        future: Future[Any] = self._tasks.submit(
            function,
            *arguments,
            key=self._tasks.key(name, self._columns.block(column_block), next(self._serial)),
            worker=worker or self.placed[column_block],
            is_owned=bool(self._columns.owner(column_block)),
        )
        self._own.add(future)
        return future

    def derive(self, step: Step) -> None:
        """Have every block compute a value and keep it."""
        self._steps.append(step)
        for block in range(self._n_blocks):
            self._do_steps(block, [step])

    def _do_steps(self, block: int, steps: Sequence[Step]) -> None:
        """Have a block do further steps, unless it is read again and repeats all steps then."""
        column_block = self._find_target(block)
        for step in steps if self._data[column_block].futures else ():
            parts = self._select_parts(block, step.reads | {"kept"})
            arguments = step.for_block(block), block, *parts
            kept = self._keep(_do_step, *arguments, name=step.name, column_block=column_block)
            self._data[column_block] = self._data[column_block]._replace(kept=kept)

    def _select_parts(self, block: int, reads: Collection[str]) -> tuple[Any, ...]:
        """Return the arguments of `cut_block`: futures of the parts that are read."""
        held = self._data[self._find_target(block)]
        names = held._fields[:4]
        X, y, weight, kept = (getattr(held, name) if name in reads else None for name in names)
        return X, y, weight, held.rows, kept

    # -- moving and making again ------------------------------------------------------------

    def place(self, avoided: Collection[str]) -> int:
        """Move column blocks to their workers; return how many were moved or made again."""
        if self._reads_rows:
            kept = {b: (self.placed[b],) for b, held in enumerate(self._data) if held.futures}
            self._choose_places(kept)
            return len(self._make_again([b for b, at in kept.items() if self.placed[b] not in at]))
        missing, holders = self._find_missing(self.placed, avoided)
        self.placed = self._executor.choose_workers(holders)
        made = self._make_again(missing)
        moved = self._move({b: where for b, where in holders.items() if b not in made})
        return len(made) + moved

    def remake(
        self, blocks: Collection[int], worker: str, avoided: Collection[str]
    ) -> set[int] | None:
        """Make blocks again on a worker if only avoided workers have them; return what was made.

        Returns None if some cannot be made without the avoided workers.
        """
        column_blocks = self._find_column_blocks(blocks)
        owners = set(filter(None, map(self._columns.owner, column_blocks)))
        if not all(set(self._workers_of(owner)) - set(avoided) for owner in owners):
            return None
        # Also make the missing neighbours from the same chunks: these are loaded only once then.
        chunks = {self._cuts[column_block].chunk for column_block in column_blocks}
        related = [b for b, cut in enumerate(self._cuts) if cut.chunk in chunks]
        missing, _ = self._find_missing(related, avoided)
        lost = {self._cuts[b].chunk for b in missing if b in column_blocks}
        if len(self._find_loaders(lost)) < len(lost):
            return None
        for column_block in missing:
            self.placed[column_block] = self.choose_worker(column_block, worker, avoided)
        return self._make_again(missing)

    def find_blocker(self, blocks: Collection[int], avoided: Collection[str]) -> str:
        """Find an avoided worker that alone has some of these blocks; empty for none."""
        missing, holders = self._find_missing(self._find_column_blocks(blocks), avoided)
        keepers = {
            worker
            for column_block in missing
            for worker in holders.get(column_block) or (self.placed[column_block],)
        }
        return min(keepers & set(avoided), default="")

    def _find_missing(
        self, column_blocks: Collection[int], avoided: Collection[str]
    ) -> tuple[list[int], Holders]:
        """Find column blocks that have to be made again, and the workers that hold each one.

        These have failed, are stranded, or are on avoided workers only.
        """
        stranded = set(filter(self._is_stranded, column_blocks))
        kept = {
            column_block: X
            for column_block in column_blocks
            if column_block not in stranded and isinstance(X := self._data[column_block].X, Future)
        }
        holders = self._find_holders(kept, avoided)

        def is_missing(column_block: int) -> bool:
            futures = self._data[column_block].futures
            if column_block in stranded or any(future.status == "error" for future in futures):
                return True
            if self._reads_rows and not futures:
                return False  # any worker can read it
            return set(holders.get(column_block) or (self.placed[column_block],)) <= set(avoided)

        return list(filter(is_missing, column_blocks)), holders

    def _make_again(self, column_blocks: Sequence[int]) -> set[int]:
        """Make column blocks again if that is possible; return those that were made."""
        if self._reads_rows:
            # Other workers have no room for them, so they are read again in every round.
            again = {b for b in column_blocks if self._data[b].futures}
            for block in again:
                self._data[block] = _Data(self._readers[block])
            return again
        home = self._choose_chunk_workers(column_blocks)
        loaders = self._find_loaders(home)
        made: dict[int, _Data] = {}
        again = {
            b for b in column_blocks if self._cuts[b].chunk in loaders and not self._is_stranded(b)
        }
        for column_block in sorted(again):
            chunk, rows = self._cuts[column_block]
            if chunk not in made:
                made[chunk] = self._load_again(loaders[chunk], column_block, home[chunk])
            self._data[column_block] = made[chunk]._replace(rows=rows)
            if self.placed[column_block] != home[chunk]:
                self._copy(column_block, home[chunk])
            block = self._columns.block(column_block)
            if column_block == self._find_target(block):
                self._do_steps(block, self._steps)
        return again

    def _find_loaders(self, chunks: Collection[int]) -> dict[int, BlockLoader]:
        """Find the loader of each chunk; chunks that cannot be made again have none."""
        source = self._source
        unknown = [chunk for chunk in chunks if chunk not in self._loaders]
        if not unknown:
            pass
        elif not isinstance(source, DaskSource):
            self._loaders = dict(enumerate(source.loaders()))
        elif not source.is_on_cluster:
            self._loaders = dict(enumerate(source.chunk_loaders()))
        else:
            parts, recipes = source.chunks(), self._executor.monitor.recipe(self._inputs)
            graph = merge_graphs(parts)
            for chunk in unknown:
                keys = tuple(part.key for part in parts[chunk])
                if (own := join_graphs(graph, keys, recipes)) is not None:
                    self._loaders[chunk] = GraphLoader(own, keys)
        return {chunk: self._loaders[chunk] for chunk in chunks if chunk in self._loaders}

    def _load_again(self, loader: BlockLoader, column_block: int, worker: str) -> _Data:
        """Load the chunk of a column block again."""
        if not isinstance(self._source, DaskSource):
            return self._send(column_block, loader())
        held = self._data[column_block]
        if not held.futures:
            return held
        raw = self._keep(loader, name="load", column_block=column_block, worker=worker)
        made = partial(self._keep, name="made", column_block=column_block, worker=worker)
        X, y, weight = (
            made(itemgetter(i), raw) if isinstance(part, Future) else part
            for i, part in enumerate(held[:3])
        )
        return _Data(X, y, weight)

    def _find_holders(
        self, column_blocks: Mapping[int, Future[Any]], avoided: Collection[str] = ()
    ) -> dict[int, Sequence[str]]:
        """Find the workers that hold each column block."""
        if not column_blocks:
            return {}
        futures = list(column_blocks.values())
        if not avoided:
            # Blocks that are still being made get some time. If they are lost for good, the next
            # round fails, with an error that names them.
            settle(self._client, futures, REMAKE_S)
        who_has = self._client.who_has(futures)
        return {b: who_has.get(future.key, ()) for b, future in column_blocks.items()}

    def _move(self, holders: Holders) -> int:
        """Copy column blocks to their workers if needed; return how many were copied."""
        moved = 0
        for column_block, where in holders.items():
            if where and self.placed[column_block] not in where:
                moved += 1
                self._copy(column_block, where[0])
        return moved

    def _copy(self, column_block: int, worker: str) -> None:
        """Copy the rows of a column block to its worker, from another one that has the chunk."""
        held = self._data[column_block]
        if not isinstance(held.X, Future):
            return
        X, y, weight, kept, rows = held
        if rows != WHOLE:
            cut = partial(self._keep, name="cut", column_block=column_block, worker=worker)
            X, y, weight = (
                None if part is None else cut(slice_rows, part, rows) for part in held[:3]
            )
        move = partial(self._keep, keep_value, name="move", column_block=column_block)
        self._data[column_block] = _Data(move(X), y, weight, None if kept is None else move(kept))

    # -- rounds -----------------------------------------------------------------------------

    def submit(
        self, numbers: Sequence[int], query: Query[Any], sent: Any, submit: SubmitTask
    ) -> list[Future[Any]]:
        """Submit the tasks that ask some blocks; `read_results` takes their results.

        ``sent`` is the query, or its future if many tasks share it.
        """
        held: list[Any] = []
        steps: list[list[Step]] = []
        for number in numbers:
            is_read = not self._data[number].futures
            held.append(
                self._data[number].X if is_read else self._select_parts(number, query.reads)
            )
            steps.append([step.for_block(number) for step in self._steps] if is_read else [])
        arguments = sent, self._n_blocks, tuple(numbers), held, steps, self._n_ahead
        return [submit(_ask, *arguments, is_owned=self.has_owned_rows)]

    def read_results(
        self, numbers: Sequence[int], query: Query[Any], results: Sequence[Any]
    ) -> tuple[Sequence[tuple[Node, Any]], Sequence[TaskRecord], int]:
        """Put together the results of the tasks that were submitted for some blocks.

        Returns nodes of the tree that adds up all blocks, what was evaluated, and the bytes sent.
        """
        (result,) = results
        record = TaskRecord(result.worker, tuple(numbers), result.busy_s, result.blas)
        return result.nodes, [record], result.nbytes

    def keys(self) -> Sequence[BlockKeys]:
        """Return the keys under which workers keep each block of whole rows."""
        return [BlockKeys(number, held.keys, held.rows) for number, held in enumerate(self._data)]

    def find_blocks(self, keys: Collection[Hashable]) -> set[int]:
        """Find the blocks to which keys on the cluster belong."""
        placed, keys = enumerate(self._data), set(keys)
        return {self._columns.block(b) for b, held in placed if not keys.isdisjoint(held.keys)}

    def release(self) -> None:
        """Release all futures of this run; data that others hold stays."""
        # Explicitly, since a traceback that is kept would keep them.
        for future in self._own:
            future.release()
        self._inputs, self._data = {}, []


def _do_step(step: Step, number: int, *parts: Any) -> Mapping[str, Any]:
    return cut_block(number, *parts).after([step]).kept


def _ask(
    query: Query[Any],
    n_blocks: int,
    numbers: Sequence[int],
    held: Sequence[Any],
    steps: Sequence[Sequence[Step]],
    n_ahead: int,
) -> ShardResult[Any]:
    """Ask blocks that are in memory, or are read while earlier ones are in use.

    ``held`` has the loader of each block, or else the arguments of `cut_block`. A block that is
    read does its ``steps``.
    """
    blocks = (
        own if callable(own) else cut_block(number, *own)
        for number, own in zip(numbers, held, strict=True)
    )
    opened = map(open_block, numbers, read_ahead(blocks, n_ahead), steps)
    return query.answer_shard(n_blocks, opened, get_worker().address)


def find_origin(
    graph: Mapping[Any, Any], key: Any, futures: Mapping[Any, Future[Any]]
) -> Future[Any] | None:
    """Find data on the cluster from which a task's result is made, or the result itself."""
    pending = [key]
    # The nearest tasks are enough: data that is made from more was shuffled, and has no one place.
    for _ in range(64):
        if not pending:
            return None
        key = pending.pop()
        if key in futures:
            return futures[key]
        pending.extend(find_dependencies(graph, key))
    return None


def join_graphs(
    graph: Mapping[Any, Any],
    keys: Iterable[Hashable],
    recipes: Mapping[Hashable, Mapping[Hashable, Any]],
) -> dict[Hashable, Any] | None:
    """Join the tasks of this process with the scheduler's recipes; None if one is missing."""
    joined: dict[Hashable, Any] = {}
    pending = list(keys)
    while pending:
        key = pending.pop()
        if key in joined:
            continue
        if key in recipes:
            joined |= recipes[key]
        elif key in graph and not type(graph[key]).__module__.startswith("distributed"):
            joined[key] = graph[key]
            pending.extend(find_dependencies(graph, key))
        else:
            return None
    return joined
