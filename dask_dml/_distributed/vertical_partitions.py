"""Training on vertically partitioned data, where different workers hold different columns.

A *column part* is a range of columns. A *column block* is one column part of one block of rows. A
shard, which is a group of blocks, is evaluated by three kinds of tasks:

1. `evaluate_scores`, on each worker, computes its columns' contribution to the scores (the raw
   predictions).
2. `evaluate_targets`, on the worker that holds the targets, sums the scores and evaluates the loss.
3. `evaluate_sums`, on each worker, computes the gradient or Hessian for its columns.

`join_sums` then assembles the sums of all parts. One task covers all of a shard's column blocks on
a worker, so scores and residuals pass between any two workers only once. Large arrays that a part
needs in every round, such as the Cholesky factor of a preconditioner, remain on the workers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from distributed import Future, get_worker

from dask_dml._data.blocks.parties.region_key import RegionKey, draw_region_keys
from dask_dml._distributed.block_table import RECOMPUTE_S, BlockTable
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.dispatcher import Dispatcher, SubmitTask
from dask_dml._distributed.load_balancer import split_blocks
from dask_dml._distributed.tasks import TaskRecord
from dask_dml._distributed.threads import map_on_threads, stop_if_abandoned
from dask_dml._engine.flatten import has_nan, is_finite
from dask_dml._engine.held_chunks import BlockRequest, get_store, stream_blocks
from dask_dml._engine.phases import Phases, TargetResult
from dask_dml._engine.query import Block, Query
from dask_dml._engine.sums import Node, Summable, TreeSum, count_bytes
from dask_dml._faults.client import wait_for_futures
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError, PreconditionerLostError

S = TypeVar("S", bound=Summable)

# Identifies a piece of X by the number of its block of rows and the number of its range of columns.
ColumnBlock = tuple[int, int]
# Sums are keyed by the number of their column part. Sums that belong to no columns, such as the
# loss, use this key instead.
_TARGET = -1
# These numbers tell the tasks of one attempt apart in their keys.
_SCORES_TASK = 0
_TARGETS_TASK = 1
_SUMS_TASK = 2
_DROP_TASK = 3


class VerticalDispatcher(Dispatcher):
    """A `Dispatcher` for vertically partitioned data."""

    has_column_parts = True

    def __init__(self, context: ClusterContext, table: BlockTable) -> None:
        super().__init__(context, table)
        self._tasks = context.tasks
        blocks = range(self.layout.n_blocks)
        self._region_keys = draw_region_keys(list(map(self.layout.get_target_party, blocks)))
        # `reduce_parts` stores its result for each column part in `_part_values`, and the name that
        # it was given in `_values_name`.
        self._part_values: dict[int, Future[Any]] = {}
        self._values_name = ""
        # The workers that Dask would need to compute those results again. It may keep the only copy
        # of a result on any worker that has used it, so the loss of another one can call for that.
        self._value_workers: set[str] = set()
        # Futures of the sums that stay on the workers until `reduce_parts` is called.
        # `_submitted_sums` maps task keys to futures for all attempts, including retries and
        # duplicates. `_accepted_sums` lists, for each column part, only the futures of the attempts
        # that were accepted.
        self._submitted_sums: dict[Hashable, Future[PhaseResult]] = {}
        self._accepted_sums: dict[int, list[Future[PhaseResult]]] = {}
        self._accepted_workers: set[str] = set()  # those that took part in `_accepted_sums`

    def submit(
        self,
        numbers: Sequence[int],
        query: Query[Any],
        payload: Query[Any] | Future[Query[Any]],
        submit: SubmitTask,
    ) -> list[Future[Any]]:
        """Submit the three phases of a query, and return the future of each worker's sums.

        ``payload`` is not used, since each task is sent only its own phases.
        """
        phases: Phases[Any] = query.phases(self._columns.edges)
        by_worker = self._group_by_worker(numbers)

        # 1. Every worker computes its columns' part of the scores.
        scored = []
        if phases.has_scores:
            for index, (worker, column_blocks) in enumerate(by_worker.items()):
                task, options = self._prepare(worker, column_blocks, phases.scores_phase)
                scored.append(submit(evaluate_scores, task, name=(_SCORES_TASK, index), **options))

        # 2. The worker with the targets evaluates the loss.
        target_phase: Any = phases.target_phase()
        get_target = self.layout.get_target_column_block
        reads = query.reads - {"X"}
        target_worker = self.placement.placed[get_target(numbers[0])]
        targets = [
            {block: self._request(get_target(block), reads, n_earlier_steps=0) for block in share}
            for share in self._share_out(numbers, self.placement.count_task_threads(target_worker))
        ]
        key = self._region_keys[numbers[0]]
        target_result = submit(
            evaluate_targets,
            TargetTask(targets, reads, target_phase, self._columns.n_parts, self._n_blocks, key),
            scored,
            name=(_TARGETS_TASK, 0),
            worker=target_worker,
            is_owned=self._columns.is_owned,
            nbytes=target_phase.nbytes,
        )

        # 3. Every worker computes its columns' sums.
        return self._submit_sums(by_worker, phases, target_result, submit, query.keeps_parts)

    def _submit_sums(
        self,
        by_worker: Mapping[str, Sequence[ColumnBlock]],
        phases: Phases[Any],
        target_result: Future[PhaseResult],
        submit: SubmitTask,
        keeps_parts: bool,
    ) -> list[Future[Any]]:
        """Return the future of each worker's sums."""
        futures = []
        for index, (worker, column_blocks) in enumerate(by_worker.items()):
            task, options = self._prepare(worker, column_blocks, phases.sums_phase)
            with_target = index == 0  # Just one task passes on the loss.
            name = (_SUMS_TASK, index)
            sums = submit(evaluate_sums, task, target_result, with_target, name=name, **options)
            if keeps_parts:  # The columns' sums stay on the worker, for `reduce_parts`.
                self._submitted_sums[sums.key] = sums
                self._tasks.keep([sums])
                options["nbytes"] = 0  # This task is sent no phases.
                sums = submit(drop_part_sums, sums, sums.key, name=(_DROP_TASK, index), **options)
            futures.append(sums)
        return futures

    def _group_by_worker(self, blocks: Sequence[int]) -> dict[str, list[ColumnBlock]]:
        by_worker: dict[str, list[ColumnBlock]] = {}
        for block in blocks:
            for part, number in enumerate(self._columns.in_block(block)):
                by_worker.setdefault(self.placement.placed[number], []).append((block, part))
        return by_worker

    def _prepare(
        self, worker: str, column_blocks: Sequence[ColumnBlock], phase_of: Callable[[int], Any]
    ) -> tuple[ColumnTask, dict[str, Any]]:
        """Build the task for one worker's column blocks, and the options for submitting it."""
        parts = sorted({part for _, part in column_blocks})
        phases = {part: phase_of(part) for part in parts}
        nbytes = sum(phase.nbytes for phase in phases.values())
        filled_phases = {part: self._fill_in_value(part, phase) for part, phase in phases.items()}
        numbers = [self._columns.in_block(block)[part] for block, part in column_blocks]
        n_threads = self.placement.count_task_threads(worker)
        shares = split_blocks(numbers, self.layout.column_block_nbytes, n_threads)
        task = ColumnTask(
            column_blocks=tuple(column_blocks),
            by_thread=[
                {number: self.table.request_rows(number, {"X"}) for number in share}
                for share in shares
            ],
            phases=filled_phases,
            n_parts=self._columns.n_parts,
            n_blocks=self._n_blocks,
            key=self._region_keys[self._columns.block(numbers[0])],
        )
        return task, {"worker": worker, "is_owned": self._columns.is_owned, "nbytes": nbytes}

    def _fill_in_value(self, part: int, phase: Any) -> Any:
        """Give a phase the value that `reduce_parts` left on the worker of its column part.

        A future of that value, such as a Cholesky factor, goes into the field whose name is
        ``phase.own_field``. A phase that names no field is returned unchanged.
        """
        if not phase.own_field:
            return phase
        if self._is_value_lost:
            raise PreconditionerLostError(
                "the values computed from a party's columns were lost with its worker"
            )
        return replace(phase, **{phase.own_field: self._part_values[part]})

    def read_results(
        self, numbers: Sequence[int], query: Query[Any], results: Sequence[Any]
    ) -> tuple[Sequence[tuple[Node, Any]], Sequence[TaskRecord], int]:
        """Join the workers' sums, and return them with the tasks' records and the bytes sent.

        Sums that stay on the workers are noted for `reduce_parts`.
        """
        for result in results:
            for part, key in result.kept.items():
                self._accepted_sums.setdefault(part, []).append(self._submitted_sums[key])
        nodes = join_sums(self._n_blocks, query.phases(self._columns.edges), results)
        records = [record for result in results for record in result.records]
        if query.keeps_parts:
            self._accepted_workers.update(record.worker for record in records)
        return nodes, records, sum(result.nbytes + result.moved_nbytes for result in results)

    def reduce_parts(self, name: str, functions: Sequence[Callable[[Any], Any]]) -> None:
        """Total the sums kept for each column part, and apply that part's function to the total.

        The result, such as a Cholesky factor, stays on the worker. Later queries receive it in the
        field named by `Phase.own_field`. Use `has_values` to check that it still exists.
        """
        self._part_values = {}
        for part, kept in sorted(self._accepted_sums.items()):
            first_column_block = self._columns.in_block(0)[part]
            worker = self.placement.placed[first_column_block]
            self._part_values[part] = self._tasks.submit_kept(
                reduce_part,
                part,
                self._n_blocks,
                kept,
                functions[part],
                name="value",
                number=part,
                worker=worker,
                is_owned=self._columns.is_owned,
            )
            self._accepted_workers.add(worker)
        is_bound = self._columns.is_owned or self._tasks.is_restricted
        self._value_workers = self._accepted_workers if is_bound else set()
        self._values_name = name
        self._submitted_sums = {}
        self._accepted_sums = {}
        self._accepted_workers = set()
        wait_for_futures(self._context.client, list(self._part_values.values()), RECOMPUTE_S)

    def has_values(self, name: str) -> bool:
        """Whether the workers still hold all results of the `reduce_parts` call with this name."""
        are_finished = all(value.status == "finished" for value in self._part_values.values())
        return self._values_name == name and are_finished and not self._is_value_lost

    def list_required_workers(self, blocks: Collection[int]) -> set[str]:
        """Add the workers behind the results of `reduce_parts`, which the tasks may need."""
        # If those are lost already, `submit` refuses the queries that need them.
        value_workers = set() if self._is_value_lost else self._value_workers
        return super().list_required_workers(blocks) | value_workers

    @property
    def _is_value_lost(self) -> bool:
        """Whether Dask might wait forever for a result of `reduce_parts`."""
        return not self._value_workers.issubset(self._context.workers.workers_of(party=""))


@dataclass(frozen=True, slots=True)
class ColumnTask:
    """The column blocks that one task processes, and the functions that it applies to them."""

    column_blocks: tuple[ColumnBlock, ...]
    by_thread: Sequence[Mapping[int, BlockRequest]]  # column blocks by their numbers
    phases: Mapping[int, Any]  # maps each column part to the function that is applied to it
    # Total numbers of column parts and of blocks in the dataset.
    n_parts: int
    n_blocks: int
    key: RegionKey

    def run_on_threads(self, handle: Callable[[int, int, Block], None]) -> float:
        """Call ``handle(block, part, data)`` for each column block; return the threads' seconds."""

        def run(share: Mapping[int, BlockRequest]) -> float:
            watch = Stopwatch()
            with stream_blocks(share, {"X"}, "columns", stop_if_abandoned) as column_blocks:
                for data in column_blocks:
                    block, part = divmod(data.number, self.n_parts)
                    handle(block, part, data)
                    del data  # free the memory before the next read
            return watch.seconds

        return sum(map_on_threads(run, self.by_thread))


@dataclass(frozen=True, slots=True)
class TargetTask:
    """The blocks whose targets one task evaluates, and the function that it applies to them."""

    by_thread: Sequence[Mapping[int, BlockRequest]]
    reads: Collection[str]  # the fields that the function needs, which never include X
    phase: Callable[[Block, Array | None], TargetResult]
    n_parts: int
    n_blocks: int
    key: RegionKey


def _list_nodes(totals: Mapping[int, TreeSum[Any]]) -> dict[int, list[tuple[Node, Any]]]:
    return {key: totals[key].nodes for key in sorted(totals)}


@dataclass(frozen=True, slots=True)
class PhaseResult:
    """The result of an `evaluate_scores`, `evaluate_targets` or `evaluate_sums` task."""

    # Partial sums, as `TreeSum` nodes. Raw predictions are summed over column parts, and their key
    # is the block number. Everything else is summed over blocks, and its key is the number of the
    # column part, or `_TARGET` for sums such as the loss.
    nodes: Mapping[int, list[tuple[Node, Any]]]
    records: list[TaskRecord]
    moved_nbytes: int = 0  # bytes received from other workers
    # For each block, the per-row values that `evaluate_sums` needs, such as residuals.
    row_values: Mapping[int, Array | None] = field(default_factory=dict)
    # For each column part whose sums were left on the worker, the Dask key under which they are
    # stored.
    kept: Mapping[int, Hashable] = field(default_factory=dict)
    has_scores: bool = False  # whether `row_values` were computed from raw predictions

    @property
    def worker(self) -> str:
        """The worker that computed this result. Its record precedes those of earlier phases."""
        return self.records[0].worker

    @property
    def nbytes(self) -> int:
        """Total size of all arrays in bytes."""
        return count_bytes([self.nodes, self.records, self.row_values, self.kept])

    def __sizeof__(self) -> int:
        """Report the size to Dask's memory accounting."""
        return self.nbytes


def evaluate_scores(task: ColumnTask) -> PhaseResult:
    """Compute the contribution of this worker's columns to each row's raw prediction."""
    totals = {block: TreeSum[Any](task.n_parts) for block, _ in task.column_blocks}

    def add_scores(block: int, part: int, data: Block) -> None:
        scores = task.phases[part](data.X)
        _refuse_own_nan(scores, task.phases[part], block)
        totals[block].add((0, part), scores)

    busy_s = task.run_on_threads(add_scores)
    records = [TaskRecord(get_worker().address, column_blocks=(), busy_s=busy_s, blas="")]
    masked = {
        block: [(node, task.key.mask(scores)) for node, scores in nodes]
        for block, nodes in _list_nodes(totals).items()
    }
    return PhaseResult(masked, records)


def _refuse_own_nan(result: object, inputs: object, block: int) -> None:
    """Name this worker if it has made NaN of finite inputs. Later phases spread it to all."""
    if has_nan(result) and is_finite(inputs):
        worker = get_worker().address
        raise FitError(
            f"{worker} has computed NaN from finite inputs for its columns of block {block}: check "
            "its memory, its libraries and its copy of the data, or retire it and fit again",
            blocks=(block,),
            worker=worker,
        )


def evaluate_targets(task: TargetTask, scored: Sequence[PhaseResult]) -> PhaseResult:
    """Add up the results of `evaluate_scores`, if there are any, and evaluate the loss.

    Returns the sums over the rows, and the per-row values that `evaluate_sums` needs.
    """
    address = get_worker().address
    total = TreeSum[Any](task.n_blocks)
    row_values: dict[int, Array | None] = {}

    def add_scores(block: int) -> Array:
        scores: TreeSum[Array] = TreeSum(task.n_parts)
        for worker_scores in scored:
            for node, masked in worker_scores.nodes.get(block, ()):
                scores.add(node, task.key.unmask(masked))
        return scores.value

    def evaluate(share: Mapping[int, BlockRequest]) -> float:
        watch = Stopwatch()
        with stream_blocks(share, task.reads, "targets", stop_if_abandoned) as blocks:
            for block in blocks:
                scores = add_scores(block.number) if scored else None
                sums, values = task.phase(block._replace(X=None), scores)
                row_values[block.number] = task.key.mask(values)
                total.add((0, block.number), sums)
        return watch.seconds

    busy_s = sum(map_on_threads(evaluate, task.by_thread))

    # The driver never fetches the scores, so their records travel with this result.
    records = [TaskRecord(address, column_blocks=(), busy_s=busy_s, blas="")]
    moved_nbytes = 0
    for worker_scores in scored:
        records += worker_scores.records
        if worker_scores.worker != address:
            moved_nbytes += worker_scores.nbytes
    return PhaseResult(
        {_TARGET: total.nodes}, records, moved_nbytes, row_values, has_scores=bool(scored)
    )


def evaluate_sums(task: ColumnTask, target_result: PhaseResult, with_target: bool) -> PhaseResult:
    """Compute sums over rows, such as the gradient, for the column blocks on this worker.

    ``target_result`` comes from `evaluate_targets`. If ``with_target`` is true, its sums (such as
    the loss) are included in the return value. That holds for only one task per shard, so that
    those sums are counted once.
    """
    address = get_worker().address
    totals = {part: TreeSum[Any](task.n_blocks) for part in task.phases}

    def add_sums(block: int, part: int, data: Block) -> None:
        row_values = task.key.unmask(target_result.row_values[block])
        sums = task.phases[part](block, data.X, row_values)
        if target_result.has_scores:  # Otherwise, this may be the pass that validates the data.
            _refuse_own_nan(sums, (task.phases[part], row_values), block)
        totals[part].add((0, block), sums)

    busy_s = task.run_on_threads(add_sums)
    nodes = _list_nodes(totals)

    numbers = tuple(number for share in task.by_thread for number in share)
    record = TaskRecord(
        worker=address,
        column_blocks=numbers,
        busy_s=busy_s,
        blas="",
        cache_report=get_store(task.by_thread[0]).report,
    )
    records = [record]
    moved_nbytes = 0
    if target_result.worker != address:
        blocks = {block for block, _ in task.column_blocks}
        moved_nbytes = count_bytes([target_result.row_values[block] for block in blocks])
    if with_target:
        nodes |= target_result.nodes
        records += target_result.records
        moved_nbytes += target_result.moved_nbytes
    return PhaseResult(nodes, records, moved_nbytes)


def drop_part_sums(sums: PhaseResult, key: Hashable) -> PhaseResult:
    """Return a small copy of ``sums`` for the driver, without the sums of the column parts.

    The full result stays on the worker under the Dask key ``key``, which the copy records.
    """
    target_nodes = {part: nodes for part, nodes in sums.nodes.items() if part == _TARGET}
    kept = {part: key for part in sums.nodes if part != _TARGET}
    return replace(sums, nodes=target_nodes, kept=kept)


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
    target_nodes = totals.pop(_TARGET).nodes
    # All parts cover the same blocks, so their trees have the same nodes.
    nodes_by_part = [dict(totals[part].nodes) for part in sorted(totals)]
    joined = []
    for node, target_sums in target_nodes:
        part_sums = [part_nodes[node] for part_nodes in nodes_by_part]
        joined.append((node, phases.merge(target_sums, part_sums)))
    return joined
