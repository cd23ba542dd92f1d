"""Blocks whose rows are split by columns into parts, on different workers.

Three kinds of tasks evaluate a shard:

1. `score_columns`, on each worker: the scores of rows by the columns that the worker has.
2. `evaluate_targets`, on the worker with the targets: adds up the scores and evaluates the loss.
3. `sum_columns`, on each worker: the gradient or the Hessian of its columns.

`join_sums` then joins the sums of all parts. Each task has all column blocks of its worker, so that
scores and residuals travel between two workers only once. Large arrays that parts need in every
round, such as the factor of a preconditioner, stay on the workers.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, TypeVar

from distributed import Future, get_worker

from dask_dml._data.block_source import RawBlock, read_ahead
from dask_dml._distributed.block_manager import REMAKE_S, Blocks, SubmitTask, TaskRecord
from dask_dml._distributed.client import settle
from dask_dml._engine.query import (
    Node,
    Phases,
    Query,
    Stopwatch,
    Summed,
    TreeSum,
    count_bytes,
    cut_block,
    values_of,
)
from dask_dml._utils.typing import Array
from dask_dml.errors import PreconditionerLostError

if TYPE_CHECKING:
    from dask_dml._distributed.executor import ClusterExecutor

S = TypeVar("S", bound=Summed)

# Numbers of a block and of a part of its columns.
ColumnBlock = tuple[int, int]
# Stands for the targets among the numbers of parts.
_TARGET = -1


class ColumnPartBlocks(Blocks):
    """Blocks whose rows are split by columns; see `Blocks`."""

    has_column_parts = True

    def __init__(self, executor: ClusterExecutor) -> None:
        super().__init__(executor)
        # The value that each part has computed from its sums and keeps, the worker that was to
        # compute it, and the name of these values.
        self._values: dict[int, Future[Any]] = {}
        self._value_workers: dict[int, str] = {}
        self._name = ""
        # Sums that parts keep, by the key of their task; and for each part those that count.
        self._submitted: dict[Hashable, Future[PhaseResult]] = {}
        self._sums: dict[int, list[Future[PhaseResult]]] = {}

    def submit(
        self, numbers: Sequence[int], query: Query[Any], sent: Any, submit: SubmitTask
    ) -> list[Future[Any]]:
        phases: Phases[Any] = query.phases(self._columns.edges)
        by_worker: dict[str, list[ColumnBlock]] = {}
        for block in numbers:
            for part, number in enumerate(self._columns.in_block(block)):
                by_worker.setdefault(self.placed[number], []).append((block, part))
        scored = []
        for number, own in enumerate(by_worker.items() if phases.has_scores else ()):
            task, options = self._prepare(*own, phases.scores_phase)
            scored.append(submit(score_columns, task, name=(0, number), **options))
        target_phase, reads = phases.target_phase(), query.reads - {"X"}
        result = submit(
            evaluate_targets,
            tuple(numbers),
            target_phase,
            [self._select_parts(number, reads) for number in numbers],
            scored,
            self._columns.n_parts,
            self._n_blocks,
            name=(1, 0),
            worker=self.placed[self._find_target(numbers[0])],
            is_owned=bool(self._columns.owners[self._columns.of_target]),
            nbytes=target_phase.nbytes,
        )
        futures = []
        for number, own in enumerate(by_worker.items()):
            task, options = self._prepare(*own, phases.sums_phase)
            sums = submit(sum_columns, task, result, number == 0, name=(2, number), **options)
            if query.keeps_parts:
                self._submitted[sums.key] = sums
                self._own.add(sums)
                options["nbytes"] = 0
                sums = submit(drop_part_sums, sums, sums.key, name=(3, number), **options)
            futures.append(sums)
        return futures

    def _prepare(
        self, worker: str, column_blocks: Sequence[ColumnBlock], phase_of: Callable[[int], Any]
    ) -> tuple[ColumnTask, dict[str, Any]]:
        """Prepare a task on the column blocks of a worker, and the options to submit it with."""
        phases = {part: phase_of(part) for part in sorted({part for _, part in column_blocks})}
        nbytes = sum(phase.nbytes for phase in phases.values())
        for part, phase in phases.items():
            if phase.own_field:
                if self._is_value_lost:
                    raise PreconditionerLostError(
                        "what the columns of an owner had computed is gone with its worker"
                    )
                phases[part] = replace(phase, **{phase.own_field: self._values[part]})
        X = [self._data[self._columns.in_block(block)[part]].X for block, part in column_blocks]
        n_parts, owners = self._columns.n_parts, self._columns.owners
        task = ColumnTask(tuple(column_blocks), X, phases, n_parts, self._n_blocks, self._n_ahead)
        is_owned = any(owners[part] for part in phases)
        return task, {"worker": worker, "is_owned": is_owned, "nbytes": nbytes}

    def read_results(
        self, numbers: Sequence[int], query: Query[Any], results: Sequence[Any]
    ) -> tuple[Sequence[tuple[Node, Any]], Sequence[TaskRecord], int]:
        for result in results:
            for part, key in result.kept.items():
                self._sums.setdefault(part, []).append(self._submitted[key])
        nodes = join_sums(self._n_blocks, query.phases(self._columns.edges), results)
        records = [record for result in results for record in result.records]
        return nodes, records, sum(result.nbytes + result.moved_nbytes for result in results)

    def reduce_parts(self, name: str, functions: Sequence[Callable[[Any], Any]]) -> None:
        """Have each part apply a function to the sum that it has kept, and keep the result.

        Phases of later queries get the result in their `Phase.own_field`; see `has_values`.
        """
        self._values = {}
        for part, kept in sorted(self._sums.items()):
            column_block = self._columns.in_block(0)[part]
            arguments = part, self._n_blocks, kept, functions[part]
            self._values[part] = self._keep(
                reduce_part, *arguments, name="value", column_block=column_block
            )
            self._value_workers[part] = self.placed[column_block]
        self._name = name
        self._submitted, self._sums = {}, {}
        settle(self._client, list(self._values.values()), REMAKE_S)

    def has_values(self, name: str) -> bool:
        """Whether all parts have the values of this name."""
        is_there = all(value.status == "finished" for value in self._values.values())
        return self._name == name and is_there and not self._is_value_lost

    @property
    def _is_value_lost(self) -> bool:
        """Whether the worker that had an owner's value has left."""
        return any(
            (owner := self._columns.owners[part]) and worker not in self._workers_of(owner)
            for part, worker in self._value_workers.items()
        )


@dataclass(frozen=True, slots=True)
class ColumnTask:
    """The column blocks of one task, and what it computes."""

    column_blocks: tuple[ColumnBlock, ...]
    X: Sequence[Any]  # values of the column blocks, or their loaders
    phases: Mapping[int, Any]  # the function for each part
    # Numbers of parts and blocks of the whole source.
    n_parts: int
    n_blocks: int
    n_ahead: int  # column blocks to read ahead

    def read(self) -> Iterator[tuple[int, int, Any, Any]]:
        """Yield block, part, function and values of each column block; some have to be read."""
        raw = (x if callable(x) else RawBlock(x, None, None) for x in self.X)
        blocks: Iterator[Any] = read_ahead(raw, self.n_ahead)
        for block, part in self.column_blocks:
            # A variable here would keep the values while the next ones are read.
            yield block, part, self.phases[part], next(blocks)[0]


@dataclass(frozen=True, slots=True)
class PhaseResult:
    """Result of a task, which it sends to the next phase or to the client."""

    # Nodes of sums: over the parts for each block, or over the blocks for each part and `_TARGET`.
    nodes: Mapping[int, list[tuple[Node, Any]]]
    records: list[TaskRecord]
    moved_nbytes: int = 0  # bytes that came from other workers
    # For each block, the values of its rows that `sum_columns` needs, such as residuals.
    of_rows: Mapping[int, Array | None] = field(default_factory=dict)
    # Parts whose sums stay on the worker, with the key of their task.
    kept: Mapping[int, Hashable] = field(default_factory=dict)

    @property
    def nbytes(self) -> int:
        """Bytes of all arrays."""
        return count_bytes(values_of(self))

    def __sizeof__(self) -> int:
        """Tell Dask the size."""
        return self.nbytes


def score_columns(task: ColumnTask) -> PhaseResult:
    """Score rows by some of their columns; `task.phases` has a `ScoresPhase` for each part."""
    watch = Stopwatch()
    added: dict[int, TreeSum[Array]] = {}
    for block, part, phase, columns in task.read():
        added.setdefault(block, TreeSum(task.n_parts)).add((0, part), phase(columns))
        del columns  # before the next ones are read
    nodes = {block: total.nodes for block, total in added.items()}
    return PhaseResult(nodes, [TaskRecord(get_worker().address, (), watch.seconds, "")])


def evaluate_targets(
    blocks: Sequence[int],
    phase: Any,
    targets: Sequence[tuple[Any, ...]],
    scored: Sequence[PhaseResult],
    n_parts: int,
    n_blocks: int,
) -> PhaseResult:
    """Add up the scores of rows, and evaluate the loss.

    ``targets`` has the arguments of `cut_block` for each block. ``scored`` is empty if the phase
    needs no scores. ``n_parts`` and ``n_blocks`` are those of the whole source.
    """
    watch, me = Stopwatch(), get_worker().address
    total: TreeSum[Summed] = TreeSum(n_blocks)
    of_rows: dict[int, Array | None] = {}
    for block, parts in zip(blocks, targets, strict=True):
        added: TreeSum[Array] = TreeSum(n_parts)
        for some in scored:
            added.update(some.nodes.get(block, ()))
        scores = added.value if added.nodes else None
        sums, of_rows[block] = phase(cut_block(block, *parts), scores)
        total.add((0, block), sums)
    records = [TaskRecord(me, (), watch.seconds, "")]
    moved_nbytes = 0
    for some in scored:
        records += some.records
        moved_nbytes += 0 if some.records[0].worker == me else some.nbytes
    return PhaseResult({_TARGET: total.nodes}, records, moved_nbytes, of_rows)


def sum_columns(task: ColumnTask, result: PhaseResult, with_target: bool) -> PhaseResult:
    """Sum over the rows of column blocks, by the `Phases.sums_phase` of each part.

    If `with_target` is true, the sums of the targets are returned as well.
    """
    watch, me = Stopwatch(), get_worker().address
    totals: dict[int, TreeSum[Summed]] = {}
    for block, part, phase, columns in task.read():
        total = totals.setdefault(part, TreeSum(task.n_blocks))
        total.add((0, block), phase(block, columns, result.of_rows[block]))
        del columns  # before the next ones are read
    nodes = {part: total.nodes for part, total in totals.items()}
    numbers = tuple(block * task.n_parts + part for block, part in task.column_blocks)
    records = [TaskRecord(me, numbers, watch.seconds, "")]
    moved_nbytes = 0
    if result.records[0].worker != me:
        blocks = {block for block, _ in task.column_blocks}
        moved_nbytes = count_bytes([result.of_rows[block] for block in blocks])
    if with_target:
        nodes |= result.nodes
        records += result.records
        moved_nbytes += result.moved_nbytes
    return PhaseResult(nodes, records, moved_nbytes)


def drop_part_sums(sums: PhaseResult, key: Hashable) -> PhaseResult:
    """Return sums without those of parts, which stay on the worker as the result of a task."""
    of_target = {part: nodes for part, nodes in sums.nodes.items() if part == _TARGET}
    kept = dict.fromkeys(sums.nodes.keys() - of_target.keys(), key)
    return replace(sums, nodes=of_target, kept=kept)


def reduce_part(
    part: int, n_blocks: int, kept: Sequence[PhaseResult], function: Callable[[Any], Any]
) -> Any:
    """Add up the sums that a part has kept, and apply a function to the total."""
    total: TreeSum[Any] = TreeSum(n_blocks)
    for sums in kept:
        total.update(sums.nodes[part])
    return function(total.value)


def join_sums(
    n_blocks: int, phases: Phases[S], results: Sequence[PhaseResult]
) -> list[tuple[Node, S]]:
    """Join the sums of all parts into those of whole rows, as nodes of the tree over blocks."""
    totals: dict[int, TreeSum[Any]] = {}
    for result in results:
        for part, nodes in result.nodes.items():
            totals.setdefault(part, TreeSum(n_blocks)).update(nodes)
    of_target = totals.pop(_TARGET).nodes
    parts = [dict(totals[part].nodes) for part in sorted(totals)]
    return [(node, phases.merge(sums, [part[node] for part in parts])) for node, sums in of_target]
