"""Training on vertically partitioned data, where different workers hold different columns.

A *column part* is a range of columns. A *column block* is one column part of one block of rows. A
shard, which is a group of blocks, is evaluated by three kinds of tasks:

1. `score_columns`, on each worker, computes its columns' contribution to each row's score (the raw
   prediction).
2. `evaluate_targets`, on the worker that holds the targets, sums the scores and evaluates the loss.
3. `sum_columns`, on each worker, computes the gradient or Hessian for its columns.

`join_sums` then assembles the sums of all parts. One task covers all of a shard's column blocks on
a worker, so scores and residuals pass between any two workers only once. Large arrays that a part
needs in every round, such as the Cholesky factor of a preconditioner, remain on the workers.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, TypeVar

from distributed import Future, get_worker

from dask_dml._data.block_source import make_raw_block, read_ahead
from dask_dml._data.cache.fit_cache import get_problem
from dask_dml._distributed.block_manager import RECOMPUTE_S, BlockManager, SubmitTask, TaskRecord
from dask_dml._distributed.streaming import StreamContext
from dask_dml._engine.query import (
    Node,
    Phases,
    Query,
    Stopwatch,
    Summable,
    TreeSum,
    count_bytes,
    cut_block,
    values_of,
)
from dask_dml._supervision.client import wait_for_futures
from dask_dml._utils.typing import Array
from dask_dml.errors import PreconditionerLostError

if TYPE_CHECKING:
    from dask_dml._distributed.executor import ClusterExecutor

S = TypeVar("S", bound=Summable)

# Identifies a piece of X by the number of its block of rows and the number of its range of columns.
ColumnBlock = tuple[int, int]
# Sums are keyed by the number of their column part. Sums that belong to no columns, such as the
# loss, use this key instead.
_TARGET = -1


class VerticalBlockManager(BlockManager):
    """Manages the blocks of vertically partitioned data; see `BlockManager`."""

    has_column_parts = True

    def __init__(self, executor: ClusterExecutor) -> None:
        super().__init__(executor)
        # `reduce_parts` stores its result for each column part in `_values`, and the worker that
        # holds the result in `_value_workers`. `_name` is the name passed to `reduce_parts`.
        self._values: dict[int, Future[Any]] = {}
        self._value_workers: dict[int, str] = {}
        self._name = ""
        # Futures of the sums that stay on the workers until `reduce_parts` is called. `_submitted`
        # maps task keys to futures for all attempts, including retries and duplicates. `_sums`
        # lists, for each column part, only the futures of the attempts that were accepted.
        self._submitted: dict[Hashable, Future[PhaseResult]] = {}
        self._sums: dict[int, list[Future[PhaseResult]]] = {}

    def submit(
        self, numbers: Sequence[int], query: Query[Any], payload: Any, submit: SubmitTask
    ) -> list[Future[Any]]:
        phases: Phases[Any] = query.phases(self._columns.edges)
        by_worker: dict[str, list[ColumnBlock]] = {}
        for block in numbers:
            for part, number in enumerate(self._columns.in_block(block)):
                by_worker.setdefault(self.placed[number], []).append((block, part))
        scored = []
        for number, assignment in enumerate(by_worker.items() if phases.has_scores else ()):
            task, options = self._prepare(*assignment, phases.scores_phase)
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
            worker=self.placed[self._get_target_column_block(numbers[0])],
            is_owned=bool(self._columns.parties[self._columns.target_part]),
            nbytes=target_phase.nbytes,
        )
        futures = []
        for number, assignment in enumerate(by_worker.items()):
            task, options = self._prepare(*assignment, phases.sums_phase)
            sums = submit(sum_columns, task, result, number == 0, name=(2, number), **options)
            if query.keeps_parts:
                self._submitted[sums.key] = sums
                self._run_futures.add(sums)
                options["nbytes"] = 0
                sums = submit(drop_part_sums, sums, sums.key, name=(3, number), **options)
            futures.append(sums)
        return futures

    def _prepare(
        self, worker: str, column_blocks: Sequence[ColumnBlock], phase_of: Callable[[int], Any]
    ) -> tuple[ColumnTask, dict[str, Any]]:
        """Build the task for one worker's column blocks, and the options for submitting it."""
        phases = {part: phase_of(part) for part in sorted({part for _, part in column_blocks})}
        nbytes = sum(phase.nbytes for phase in phases.values())
        for part, phase in phases.items():
            if phase.own_field:
                if self._is_value_lost:
                    raise PreconditionerLostError(
                        "the values computed from a party's columns were lost with its worker"
                    )
                phases[part] = replace(phase, **{phase.own_field: self._values[part]})
        X = []
        for block, part in column_blocks:
            number = self._columns.in_block(block)[part]
            held = self._data[number].X
            X.append(self._choose_reader(number, may_miss=False) if callable(held) else held)
        n_parts, parties = self._columns.n_parts, self._columns.parties
        task = ColumnTask(
            tuple(column_blocks), X, phases, n_parts, self._n_blocks, self._describe_stream(worker)
        )
        is_owned = any(parties[part] for part in phases)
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
        """Total the sums kept for each column part, and apply that part's function to the total.

        The result, such as a Cholesky factor, stays on the worker. Later queries receive it in the
        field named by `Phase.own_field`. Use `has_values` to check that it still exists.
        """
        self._values = {}
        for part, kept in sorted(self._sums.items()):
            column_block = self._columns.in_block(0)[part]
            arguments = part, self._n_blocks, kept, functions[part]
            self._values[part] = self._tasks.submit(
                reduce_part,
                *arguments,
                key=self._tasks.key("value", part, next(self._serial)),
                worker=self.placed[column_block],
                is_owned=self._columns.is_owned,
            )
            self._run_futures.add(self._values[part])
            self._value_workers[part] = self.placed[column_block]
        self._name = name
        self._submitted, self._sums = {}, {}
        wait_for_futures(self._client, list(self._values.values()), RECOMPUTE_S)

    def has_values(self, name: str) -> bool:
        """Whether the workers still hold all results of the `reduce_parts` call with this name."""
        are_finished = all(value.status == "finished" for value in self._values.values())
        return self._name == name and are_finished and not self._is_value_lost

    @property
    def _is_value_lost(self) -> bool:
        """Whether a worker that held a party's `reduce_parts` result has left."""
        return any(
            (party := self._columns.parties[part]) and worker not in self._workers_of(party)
            for part, worker in self._value_workers.items()
        )


@dataclass(frozen=True, slots=True)
class ColumnTask:
    """The column blocks that one task processes, and the functions that it applies to them."""

    column_blocks: tuple[ColumnBlock, ...]
    X: Sequence[Any]  # for each column block, its matrix or a function that loads it
    phases: Mapping[int, Any]  # maps each column part to the function that is applied to it
    # Total numbers of column parts and of blocks in the dataset.
    n_parts: int
    n_blocks: int
    context: StreamContext

    def read(self) -> Iterator[tuple[int, int, Any, Any]]:
        """Yield (block, part, function, values) for each column block, loading it if needed."""
        raw = (x if callable(x) else make_raw_block([x]) for x in self.X)
        blocks: Iterator[Any] = read_ahead(raw, self.context.n_ahead)
        for block, part in self.column_blocks:
            # Binding the values to a variable would keep them in memory during the next read.
            yield block, part, self.phases[part], next(blocks)[0]


@dataclass(frozen=True, slots=True)
class PhaseResult:
    """The result of a `score_columns`, `evaluate_targets` or `sum_columns` task."""

    # Partial sums, as `TreeSum` nodes. Raw predictions are summed over column parts, and their key
    # is the block number. Everything else is summed over blocks, and its key is the number of the
    # column part, or `_TARGET` for sums such as the loss.
    nodes: Mapping[int, list[tuple[Node, Any]]]
    records: list[TaskRecord]
    moved_nbytes: int = 0  # bytes received from other workers
    # For each block, the per-row values that `sum_columns` needs, such as residuals.
    row_values: Mapping[int, Array | None] = field(default_factory=dict)
    # For each column part whose sums were left on the worker, the Dask key under which they are
    # stored.
    kept: Mapping[int, Hashable] = field(default_factory=dict)

    @property
    def nbytes(self) -> int:
        """Total size of all arrays in bytes."""
        return count_bytes(values_of(self))

    def __sizeof__(self) -> int:
        """Report the size to Dask's memory accounting."""
        return self.nbytes


def score_columns(task: ColumnTask) -> PhaseResult:
    """Compute the contribution of this worker's columns to each row's raw prediction."""
    watch = Stopwatch()
    added: dict[int, TreeSum[Array]] = {}
    for block, part, phase, columns in task.read():
        added.setdefault(block, TreeSum(task.n_parts)).add((0, part), phase(columns))
        del columns  # free the memory before the next column block is read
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
    """Add up the column parts' contributions to the raw predictions, and evaluate the loss.

    - ``phase``: the function that evaluates the loss on one block.
    - ``blocks``: the numbers of the blocks to evaluate.
    - ``targets``: for each block, the arguments for `cut_block`, with None in place of X.
    - ``scored``: the results of the `score_columns` tasks, or empty if ``phase`` needs no scores.
    - ``n_parts``, ``n_blocks``: the numbers of column parts and of blocks in the whole dataset.

    Returns the sums over the rows, and the per-row values that `sum_columns` needs.
    """
    watch, address = Stopwatch(), get_worker().address
    total: TreeSum[Summable] = TreeSum(n_blocks)
    row_values: dict[int, Array | None] = {}
    for block, parts in zip(blocks, targets, strict=True):
        added: TreeSum[Array] = TreeSum(n_parts)
        for partial_scores in scored:
            added.update(partial_scores.nodes.get(block, ()))
        scores = added.value if added.nodes else None
        sums, row_values[block] = phase(cut_block(block, *parts), scores)
        total.add((0, block), sums)
    records = [TaskRecord(address, (), watch.seconds, "")]
    moved_nbytes = 0
    for partial_scores in scored:
        records += partial_scores.records
        moved_nbytes += 0 if partial_scores.records[0].worker == address else partial_scores.nbytes
    return PhaseResult({_TARGET: total.nodes}, records, moved_nbytes, row_values)


def sum_columns(task: ColumnTask, result: PhaseResult, with_target: bool) -> PhaseResult:
    """Compute sums over rows, such as the gradient, for the column blocks on this worker.

    ``result`` comes from `evaluate_targets`. If ``with_target`` is true, the sums in ``result``
    (such as the loss) are included in the return value. It is true for only one task per shard, so
    that those sums are counted once.
    """
    watch, address = Stopwatch(), get_worker().address
    totals: dict[int, TreeSum[Summable]] = {}
    for block, part, phase, columns in task.read():
        total = totals.setdefault(part, TreeSum(task.n_blocks))
        total.add((0, block), phase(block, columns, result.row_values[block]))
        del columns  # free the memory before the next column block is read
    nodes = {part: total.nodes for part, total in totals.items()}
    numbers = tuple(block * task.n_parts + part for block, part in task.column_blocks)
    records = [TaskRecord(address, numbers, watch.seconds, "", get_problem(task.context.get_store))]
    moved_nbytes = 0
    if result.records[0].worker != address:
        blocks = {block for block, _ in task.column_blocks}
        moved_nbytes = count_bytes([result.row_values[block] for block in blocks])
    if with_target:
        nodes |= result.nodes
        records += result.records
        moved_nbytes += result.moved_nbytes
    return PhaseResult(nodes, records, moved_nbytes)


def drop_part_sums(sums: PhaseResult, key: Hashable) -> PhaseResult:
    """Return a small copy of ``sums`` for the driver, without the sums of the column parts.

    The full result stays on the worker under the Dask key ``key``, which the copy records.
    """
    of_target = {part: nodes for part, nodes in sums.nodes.items() if part == _TARGET}
    kept = dict.fromkeys(sums.nodes.keys() - of_target.keys(), key)
    return replace(sums, nodes=of_target, kept=kept)


def reduce_part(
    part: int, n_blocks: int, kept: Sequence[PhaseResult], function: Callable[[Any], Any]
) -> Any:
    """Add up the stored sums of one column part, and apply a function to the total."""
    total: TreeSum[Any] = TreeSum(n_blocks)
    for sums in kept:
        total.update(sums.nodes[part])
    return function(total.value)


def join_sums(
    n_blocks: int, phases: Phases[S], results: Sequence[PhaseResult]
) -> list[tuple[Node, S]]:
    """Combine the sums of all column parts into results for all columns, as `TreeSum` nodes."""
    totals: dict[int, TreeSum[Any]] = {}
    for result in results:
        for part, nodes in result.nodes.items():
            totals.setdefault(part, TreeSum(n_blocks)).update(nodes)
    of_target = totals.pop(_TARGET).nodes
    parts = [dict(totals[part].nodes) for part in sorted(totals)]
    return [(node, phases.merge(sums, [part[node] for part in parts])) for node, sums in of_target]
