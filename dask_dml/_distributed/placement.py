"""Decides which worker holds which block, and which blocks share a task. It moves no data."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

from dask_dml._data.blocks.block_source import DaskSource, Source
from dask_dml._distributed.load_balancer import (
    WorkerSpeeds,
    assign_blocks,
    count_loads,
    cut_shards,
    limit_capacity,
)
from dask_dml._distributed.tasks import Shard, TaskRecord
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._utils.objects import group_by, without_keys
from dask_dml._utils.worker_memory import MemoryBudget

# Maps the index of each column block (see `block_table`) to the workers that hold its data.
Holders = Mapping[int, Sequence[str]]

# Limits the number of tasks when the data is partitioned vertically. Each task sends a gradient of
# n_columns values, and this traffic should stay small compared with the n_rows raw predictions.
# Each worker therefore gets at most n_rows / (_GRADIENT_ROWS * n_columns) tasks per round.
_GRADIENT_ROWS = 5
# A training state on disk is not sent. Another worker replays the training so far, at roughly this
# many bytes of the block per second.
_REBUILD_BANDWIDTH = 5e6


class BlockLayout:
    """The sizes and parties of a source's blocks. An empty block counts as one byte."""

    def __init__(self, source: Source) -> None:
        self.columns = source.columns
        self.block_nbytes = [max(nbytes, 1.0) for nbytes in source.block_nbytes]
        self.column_block_nbytes = [max(nbytes, 1.0) for nbytes in source.column_block_nbytes]
        self.is_on_cluster = isinstance(source, DaskSource) and source.is_on_cluster
        self.n_blocks = len(self.block_nbytes)
        self.n_rows = sum(source.row_chunks)
        self.has_column_parts = self.columns.n_parts > 1
        # The column blocks of each party. Those without a party are listed under "".
        self.blocks_by_party = group_by(range(len(self.column_block_nbytes)), self.columns.party)

    def get_target_column_block(self, block: int) -> int:
        """Return the column block that holds the target of a block of rows."""
        return self.columns.in_block(block)[self.columns.target_part]

    def get_target_party(self, block: int) -> str:
        """Return the party that holds the target of a block of rows, or ""."""
        return self.columns.party(self.get_target_column_block(block))


class BlockPlacement:
    """Applies `load_balancer` to a fit, given its parties and its workers' speed and memory.

    Blocks are only reassigned if moving them pays off within ``expected_rounds`` rounds.
    """

    def __init__(
        self,
        layout: BlockLayout,
        workers: WorkerRegistry,
        expected_rounds: int,
    ) -> None:
        self.layout = layout
        self.has_paged_states = False  # whether a worker keeps training states on its disk
        self.placed: dict[int, str] = {}  # the worker of each column block
        self.unusable = workers.paused  # workers that get no blocks as long as there are others
        self._workers = workers
        self._expected_rounds = expected_rounds
        self._speeds = WorkerSpeeds(layout.column_block_nbytes, expected_rounds)
        self._n_rounds_so_far = 0
        self._evaluated_by: dict[int, str] = {}  # the latest worker of each column block
        # The latest shards, and the placement and numbers of shards from which they were cut.
        self._shards: list[Shard] = []
        self._cut_from: tuple[dict[int, str], dict[str, int]] = ({}, {})

    @property
    def takeover_bandwidth(self) -> float:
        """The bytes per second at which a worker can take over the blocks of another."""
        return _REBUILD_BANDWIDTH if self.has_paged_states else self._workers.bandwidth

    @property
    def assigned_holders(self) -> Holders:
        """The holders of all column blocks, supposing that each is on its assigned worker."""
        return {block: (worker,) for block, worker in self.placed.items()}

    def get_usable_threads(self) -> dict[str, int]:
        """Return the thread count of each usable worker. If there is none, use all workers."""
        threads = self._workers.threads
        usable = without_keys(threads, self.unusable)
        return usable or threads

    def count_blocks(self, worker: str) -> int:
        """Count the blocks of rows that are assigned to a worker, wholly or in part."""
        column_blocks = [number for number, holder in self.placed.items() if holder == worker]
        return len({self.layout.columns.block(number) for number in column_blocks})

    # -- workers ----------------------------------------------------------------------------

    def reassign(self, holders: Holders) -> None:
        """Adopt the choice of `choose_workers`."""
        self.placed = self.choose_workers(holders)

    def is_balanced(self) -> bool:
        """Whether the load is balanced well enough that moving blocks would not pay off."""
        is_by_speed = not self.has_paged_states
        if is_by_speed and not self._speeds.is_uneven(self.get_usable_threads(), self.placed):
            return True
        best_placement = self.choose_workers(self.assigned_holders)
        return best_placement == self.placed

    def choose_workers(self, holders: Holders) -> dict[int, str]:
        """Choose a worker for each column block, preferring the ``holders`` that have it."""
        capacity, worth = self._estimate_capacity()
        placed: dict[int, str] = {}
        for party, blocks in self.layout.blocks_by_party.items():
            if party_capacity := self._select_party(capacity, party):
                placed |= self._assign(blocks, party_capacity, holders, worth)
            else:
                # The party has no workers at the moment, and no one else may hold its blocks.
                placed |= {block: self.placed[block] for block in blocks}
        return placed

    def _estimate_capacity(self) -> tuple[dict[str, float], float]:
        """Return each worker's relative capacity for blocks, and what a better balance is worth.

        The latter is how many bytes may be transferred to take one byte off the busiest worker.
        """
        threads = self.get_usable_threads()
        if self.has_paged_states:
            # Memory alone decides, since speeds would move states that are costly to rebuild. A
            # worker without a limit counts as the largest.
            limits_bytes = self._workers.memory_limits()
            largest_bytes = max(filter(math.isfinite, limits_bytes.values()), default=1.0)
            capacity = {
                worker: min(limits_bytes.get(worker, math.inf), largest_bytes) for worker in threads
            }
            return capacity, math.inf
        capacity = self._speeds.capacity(threads, self.placed)
        return capacity, self._speeds.worth(self._n_rounds_so_far, self._workers.bandwidth)

    def _select_party(self, capacity: dict[str, float], party: str) -> dict[str, float]:
        """Return the part of ``capacity`` that concerns a party's workers.

        If it lists none of them, as when all are paused, they all get a capacity of 1. Data without
        a party may use every worker.
        """
        if not party:
            return capacity
        workers = self._workers.workers_of(party)
        usable = {worker: capacity[worker] for worker in workers if worker in capacity}
        return usable or dict.fromkeys(workers, 1.0)

    def _assign(
        self, blocks: Sequence[int], capacity: Mapping[str, float], holders: Holders, worth: float
    ) -> dict[int, str]:
        """Assign one party's column blocks by speed, as far as the workers' memory allows.

        ``capacity`` is each worker's speed. ``worth`` is how many bytes are worth transferring to
        take one byte of load off the busiest worker.
        """
        # `assign_blocks` knows the blocks by their index in `blocks`.
        nbytes = [self.layout.column_block_nbytes[block] for block in blocks]
        holders_by_index = {i: holders[block] for i, block in enumerate(blocks) if block in holders}
        assignment = assign_blocks(nbytes, capacity, holders_by_index, worth)

        # If that overfills a worker although all blocks could be in memory, we assign again.
        limits_bytes = self._workers.memory_limits()
        room_bytes = {
            worker: MemoryBudget(limits_bytes.get(worker, math.inf)).resident_bytes
            for worker in capacity
        }
        loads = count_loads(assignment, nbytes)
        is_overfilled = any(load > room_bytes[worker] for worker, load in loads.items())
        if is_overfilled and (self.layout.is_on_cluster or sum(nbytes) <= sum(room_bytes.values())):
            limited = limit_capacity(capacity, room_bytes, sum(nbytes))
            assignment = assign_blocks(nbytes, limited, holders_by_index)
        return {blocks[i]: worker for i, worker in assignment.items()}

    # -- shards -----------------------------------------------------------------------------

    def count_task_threads(self, worker: str) -> int:
        """Return how many threads a task may use. The resources that it holds are for one only."""
        return 1 if self._workers.restriction.resources else self._workers.threads.get(worker, 1)

    def get_shards(self, max_shards: int = 1, is_collective: bool = False) -> list[Shard]:
        """Divide each worker's blocks into shards, which are groups evaluated by one task each.

        With vertical partitioning, a block of rows is spread over several workers. It then counts
        as belonging to the worker that holds its target values.
        """
        shard_counts = self._count_shards(max_shards, is_collective)
        is_outdated = (self.placed, shard_counts) != self._cut_from
        if is_outdated:
            self._shards = self._make_shards(shard_counts)
            self._cut_from = (dict(self.placed), shard_counts)
        return self._shards

    def _make_shards(self, shard_counts: Mapping[str, int]) -> list[Shard]:
        layout = self.layout
        # Blocks of different parties or regions never share a shard, even on the same worker. If
        # that worker died, there might be no other that may hold the data of both.
        groups = group_by(range(layout.n_blocks), layout.get_target_party).values()
        shards: list[Shard] = []
        for blocks in groups:
            target_workers = {
                block: self.placed[layout.get_target_column_block(block)] for block in blocks
            }
            shards += cut_shards(target_workers, layout.block_nbytes, shard_counts)
        return shards

    def _count_shards(self, max_shards: int, is_collective: bool) -> dict[str, int]:
        """Return how many shards each worker gets."""
        # Dask brings all of a task's persisted inputs into memory at once.
        limits = self._workers.memory_limits() if self.layout.is_on_cluster else {}
        threads = self._workers.threads
        counts = self._speeds.shards(threads, self.placed, max_shards, limits)
        if is_collective or self._workers.restriction.resources:  # Each task has a single thread.
            counts = {worker: max(n, threads.get(worker, 1)) for worker, n in counts.items()}
        if not self.layout.has_column_parts:
            return counts
        # Each shard sends a gradient of `n_columns` values. This traffic should stay small compared
        # with the `n_rows` raw predictions, which are sent in any case.
        n_columns = self.layout.columns.edges[-1]
        max_shards = max(self.layout.n_rows // (_GRADIENT_ROWS * n_columns), 1)
        return {worker: min(n_shards, max_shards) for worker, n_shards in counts.items()}

    # -- speeds -----------------------------------------------------------------------------

    def note_round(self) -> None:
        """Count a round. The longer a fit has run, the longer it is expected to go on."""
        self._n_rounds_so_far += 1

    def note_move(self) -> None:
        """Record that blocks were moved, so that the load balance is checked again shortly."""
        self._speeds.note_move()

    def update_speeds(
        self, records: Sequence[TaskRecord], overtaken: Sequence[tuple[str, float]]
    ) -> dict[str, float]:
        """Learn from a round's tasks, and return each worker's compute seconds per thread.

        ``overtaken`` lists the workers whose tasks lost to a copy; see `WorkerSpeeds.learn`.
        """
        busy_s = defaultdict[str, float](float)
        for record in records:
            busy_s[record.worker] += record.busy_s

        threads = self._workers.threads
        thread_s = {worker: seconds / threads.get(worker, 1) for worker, seconds in busy_s.items()}
        busiest_s = max(thread_s.values(), default=0.0)
        self._speeds.learn(self._measure_speeds(records), overtaken, threads, busiest_s)
        return thread_s

    def level_speeds(self, records: Sequence[TaskRecord]) -> None:
        """After an asynchronous training, count all workers as equally fast.

        They are all busy until it ends, so their times only tell what a better balance is worth.
        """
        nbytes = self.layout.column_block_nbytes
        speed = sum(nbytes) / max(sum(record.busy_s for record in records), 1e-9)
        workers = self._workers.threads
        self._speeds = WorkerSpeeds(nbytes, self._expected_rounds)
        self._speeds.learn(dict.fromkeys(workers, speed), overtaken=(), workers=workers)

    def _measure_speeds(self, records: Sequence[TaskRecord]) -> dict[str, float]:
        """Return the bytes of features that each worker has evaluated per second."""
        block_nbytes = self.layout.column_block_nbytes
        timed_s = defaultdict[str, float](float)
        timed_bytes = defaultdict[str, float](float)
        for record in records:
            worker = record.worker
            blocks = record.column_blocks
            # A task that takes over blocks may have to read them first. Timing it would make each
            # worker that receives blocks look slow, so that they would never stop moving.
            is_takeover = any(self._evaluated_by.get(block, worker) != worker for block in blocks)
            self._evaluated_by |= dict.fromkeys(blocks, worker)
            if not is_takeover:
                timed_s[worker] += record.busy_s
                timed_bytes[worker] += sum(map(block_nbytes.__getitem__, blocks))
        # A worker that has processed only target values has no speed.
        return {
            worker: nbytes / max(timed_s[worker], 1e-9)
            for worker, nbytes in timed_bytes.items()
            if nbytes
        }
