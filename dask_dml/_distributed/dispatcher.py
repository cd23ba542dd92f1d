"""Sends a round's queries to the blocks, with the steps and loaders that they still lack."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from distributed import Future

from dask_dml._distributed.block_recovery import BlockRecovery
from dask_dml._distributed.block_table import BlockTable
from dask_dml._distributed.confidential import call_in_envelope
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.load_balancer import split_blocks
from dask_dml._distributed.rpc import pack_inputs
from dask_dml._distributed.shards import ShardInputs, evaluate_as_task
from dask_dml._distributed.tasks import Shard, TaskRecord
from dask_dml._engine.held_chunks import BlockRequest
from dask_dml._engine.query import EVERYTHING, Query, Step
from dask_dml._engine.sums import Node
from dask_dml._engine.working_set import list_needed_fields

# A callback that submits a Dask task, given a function and its arguments. The task becomes part of
# an `Attempt`, which is one try at evaluating a group of blocks. The keyword arguments are:
# - `worker`: where to run the task, by default on the attempt's worker.
# - `is_owned`: whether the task uses a party's data, so that Dask must not move it.
# - `name`: integers appended to the task's key, to distinguish the tasks of one attempt.
# - `nbytes`: the size of the arguments, which is added to the round's count of bytes transferred.
SubmitTask = Callable[..., Future[Any]]


class Dispatcher:
    """Turns a query and some blocks into tasks or calls, and reads their results."""

    has_column_parts = False  # whether the data is partitioned vertically

    def __init__(self, context: ClusterContext, table: BlockTable) -> None:
        self.table = table
        self.recovery = BlockRecovery(context, table)
        self.placement = table.placement
        self.layout = table.placement.layout
        self._context = context
        self._columns = table.source.columns
        self._n_blocks = self.layout.n_blocks
        # If the rows are divided among parties, a task may only run on its party's workers, and
        # exchanges data only with the driver: the parties may be unable to reach each other.
        self.has_owned_rows = self._columns.has_owned_rows
        self._steps: list[Step] = []
        # The results of `pack_for_rpc` by `Query.reads`, until the shards or the table change.
        self._packed: dict[frozenset[str], Mapping[str, bytes]] = {}
        self._packed_shards: Sequence[Shard] = ()
        self._packed_version = table.version

    def derive(self, step: Step) -> None:
        """Have every block run a `Step`, such as encoding its target, before its next query."""
        self._steps.append(step)
        self._note_paged_states()
        self._packed.clear()

    def submit(
        self,
        numbers: Sequence[int],
        query: Query[Any],
        payload: Query[Any] | Future[Query[Any]],
        submit: SubmitTask,
    ) -> list[Future[Any]]:
        """Submit the tasks that evaluate a query on some blocks; see `read_results`.

        ``payload`` is the query itself, or a future of it if many tasks share it.
        """
        worker = self.placement.placed[numbers[0]]
        n_threads = 1 if query.is_collective else self.placement.count_task_threads(worker)
        inputs = self._collect_inputs(numbers, query, n_threads)
        evaluate: Callable[..., object] = evaluate_as_task
        if self.has_owned_rows:
            evaluate = partial(call_in_envelope, evaluate)
        return [submit(evaluate, payload, inputs, is_owned=self.has_owned_rows)]

    def pack_for_rpc(self, shards: Sequence[Shard], query: Query[Any]) -> Mapping[str, bytes]:
        """Return the pickled `ShardInputs` of each worker, with the driver's own worker first."""
        if shards is not self._packed_shards or self.table.version != self._packed_version:
            self._packed_shards = shards
            self._packed_version = self.table.version
            self._packed.clear()
        reads = frozenset(query.reads)
        if reads in self._packed:
            return self._packed[reads]
        by_worker: dict[str, list[int]] = {self._context.host: []}
        for worker, blocks in shards:
            by_worker.setdefault(worker, []).extend(blocks)
        threads = self._context.workers.threads
        self._packed[reads] = {
            worker: pack_inputs(self._collect_inputs(blocks, query, threads.get(worker, 1)))
            for worker, blocks in by_worker.items()
            if blocks
        }
        return self._packed[reads]

    def _collect_inputs(
        self, blocks: Sequence[int], query: Query[Any], n_threads: int
    ) -> ShardInputs:
        """Return what one worker needs for its blocks."""
        if query.is_collective:  # A peer cannot be repeated alone, so it gets all it may need.
            self.resend_steps(blocks)
            may_have_dropped_chunks = self.table.loaders.is_lazy and self.table.cache.reports
            if may_have_dropped_chunks:
                self.send_loaders(blocks)
        by_thread = [
            {n: self._request(n, query.reads, self.table.data[n].n_sent_steps) for n in share}
            for share in self._share_out(blocks, n_threads)
        ]
        return ShardInputs(self._n_blocks, by_thread)

    def _share_out(self, blocks: Sequence[int], n_threads: int) -> list[list[int]]:
        return split_blocks(blocks, self.layout.block_nbytes, n_threads)

    def _request(
        self, column_block: int, reads: Collection[str], n_earlier_steps: int
    ) -> BlockRequest:
        """Like `request_rows`, with the steps after those that the block is expected to know."""
        block = self._columns.block(column_block)
        steps = [step.for_block(block) for step in self._steps[n_earlier_steps:]]
        needed = EVERYTHING if steps else list_needed_fields(reads, self._steps)
        request = self.table.request_rows(column_block, needed)
        return request._replace(n_earlier_steps=n_earlier_steps, steps=steps)

    def resend_steps(self, blocks: Iterable[int]) -> None:
        """Let the next task for these blocks bring all steps, since they may be new to it."""
        for number in self._columns.in_blocks(blocks):
            self.table.set_data(number, self.table.data[number]._replace(n_sent_steps=0))

    def send_loaders(self, blocks: Iterable[int]) -> None:
        """Let the next task for these blocks bring the functions that read them from the source."""
        column_blocks = self._columns.in_blocks(blocks)
        if not self._columns.is_owned:  # One request to the scheduler serves all chunks.
            self.table.loaders.get_loaders(set(map(self.table.loaders.chunk_of, column_blocks)))
        for number in column_blocks:
            self.table.set_data(number, self.table.data[number]._replace(needs_loader=True))

    def read_results(
        self, numbers: Sequence[int], query: Query[Any], results: Sequence[Any]
    ) -> tuple[Sequence[tuple[Node, Any]], Sequence[TaskRecord], int]:
        """Unpack the results of the tasks that `submit` created for the blocks ``numbers``.

        Returns the partial sums to be added to a `TreeSum`, a `TaskRecord` for each task, and the
        number of bytes transferred.
        """
        (result,) = results
        record = TaskRecord(
            worker=result.worker,
            column_blocks=tuple(numbers),
            busy_s=result.busy_s,
            blas=result.blas,
            cache_report=result.cache_report,
        )
        return result.nodes, [record], result.nbytes

    def record_round(self, records: Iterable[TaskRecord]) -> None:
        """Note that blocks have received their steps and loaders, and what their stores report."""
        n_steps = len(self._steps)
        for record in records:
            self.table.cache.record(record.worker, record.cache_report)
            for number in record.column_blocks:
                data = self.table.data[number]
                if data.n_sent_steps < n_steps or data.needs_loader:
                    self.table.set_data(
                        number, data._replace(n_sent_steps=n_steps, needs_loader=False)
                    )
        self._note_paged_states()

    def _note_paged_states(self) -> None:
        has_row_states = any(step.is_stateful and step.reads for step in self._steps)
        has_evicted = any(report.evicted_bytes for report in self.table.cache.reports.values())
        self.placement.has_paged_states |= has_row_states and has_evicted

    def list_required_workers(self, blocks: Collection[int]) -> set[str]:
        """Return the workers without which tasks that are submitted now would wait forever."""
        return self.recovery.list_required_workers(blocks)
