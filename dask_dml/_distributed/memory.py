"""The sizes of a fit's blocks, and how many of them the workers can keep in memory."""

from __future__ import annotations

import math

from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._engine.block_stream import BATCH_BYTES
from dask_dml._engine.residency import check_state_fits
from dask_dml._faults.scope import get_memory_budgets
from dask_dml._partitions.block_source import READ_AHEAD, ArraySource, DaskSource, Source
from dask_dml._utils.objects import group_by
from dask_dml._utils.worker_memory import COPIES_READ, PROCESS_BYTES, MemoryBudget
from dask_dml.errors import ClusterError


class BlockLayout:
    """The sizes and parties of a source's blocks. An empty block counts as one byte."""

    def __init__(self, source: Source) -> None:
        self.columns = source.columns
        self.block_nbytes = [max(nbytes, 1.0) for nbytes in source.block_nbytes]
        self.column_block_nbytes = [max(nbytes, 1.0) for nbytes in source.column_block_nbytes]
        self.n_blocks = len(self.block_nbytes)
        self.n_rows = sum(source.row_chunks)
        self.has_column_parts = self.columns.n_parts > 1
        # The column blocks of each party. Those without a party are listed under "".
        self.blocks_by_party = group_by(range(len(self.column_block_nbytes)), self.columns.party)

    def get_target_column_block(self, block: int) -> int:
        """Return the column block that holds the target of a block of rows."""
        return self.columns.in_block(block)[self.columns.target_part]


class BlockMemory:
    """The workers' memory for blocks. ``is_resident`` says whether all blocks fit into it.

    Raises `ClusterError` if they do not fit, and cannot be read in parts either.
    """

    def __init__(self, source: Source, layout: BlockLayout, workers: WorkerRegistry) -> None:
        self._source = source
        self._layout = layout
        self._workers = workers
        self._is_on_cluster = isinstance(source, DaskSource) and source.is_on_cluster
        self.is_resident = self._fits_in_memory()

    @property
    def _budgets(self) -> dict[str, MemoryBudget]:
        return get_memory_budgets(self._workers.memory_limits())

    @property
    def has_streamed_state(self) -> bool:
        """Whether the model keeps a state for each row of blocks that are not all in memory."""
        return self._source.state_row_bytes > 0 and not self.is_resident

    def compute_resident_room(self) -> dict[str, float]:
        """Return how many bytes of blocks each worker may keep, if all blocks stay in memory.

        The value is always at least 1, and is inf for a worker without a memory limit.
        """
        # Reserve memory for reading a partition of a table, which is larger before it is encoded.
        read_nbytes = 0.0 if self._is_on_cluster else self._source.read_nbytes
        threads = self._workers.threads
        # With few blocks, not every thread reads one.
        busy_fraction = min(self._layout.n_blocks / max(sum(threads.values()), 1), 1.0)
        room_bytes = {}
        for worker, budget in self._budgets.items():
            n_reads = math.ceil(busy_fraction * threads[worker])
            reading_bytes = PROCESS_BYTES + n_reads * COPIES_READ * read_nbytes
            left_bytes = budget.limit_bytes - reading_bytes if read_nbytes else math.inf
            room_bytes[worker] = max(min(budget.resident_bytes, left_bytes), 1.0)
        return room_bytes

    def count_readers(self, worker: str, read_nbytes: float, n_threads: int) -> int:
        """Return how many of a worker's threads have the memory to stream blocks."""
        budget = self._budgets.get(worker)
        # A query may hold a whole batch of small blocks.
        read_nbytes = max(read_nbytes, BATCH_BYTES / COPIES_READ)
        return 1 if budget is None else budget.count_readers(read_nbytes, n_threads)

    def compute_streaming_room(self, read_nbytes: float) -> dict[str, float]:
        """Return how many bytes of blocks each worker may keep, if not all blocks fit in memory.

        Memory is reserved for the remaining blocks, which are read again in every round.
        ``read_nbytes`` is the size of the largest single read.
        """
        # The factor 2 is there because a prefetched block exists in both raw and encoded form, and
        # freed memory is not returned to the system immediately.
        bytes_per_thread = 2 * (READ_AHEAD + 1) * read_nbytes
        room_bytes = {}
        for worker, budget in self._budgets.items():
            if n_threads := self._workers.threads.get(worker):
                room_bytes[worker] = max(budget.streaming_bytes - n_threads * bytes_per_thread, 0.0)
        return room_bytes

    def _fits_in_memory(self) -> bool:
        """Whether each party's blocks fit on its workers.

        Raises an error if they do not, and cannot be streamed either.
        """
        if self._is_on_cluster:
            return True
        room_bytes = self.compute_resident_room()
        for party, blocks in self._layout.blocks_by_party.items():
            nbytes = sum(self._layout.column_block_nbytes[block] for block in blocks)
            workers = self._workers.workers_of(party)
            available_bytes = sum(room_bytes.get(worker, 0.0) for worker in workers)
            if nbytes <= available_bytes:
                continue
            self._check_can_stream(nbytes, available_bytes)
            return False
        return True

    def _check_can_stream(self, nbytes: float, available_bytes: float) -> None:
        """Raise an error if the data is a local array, or if even the model's state cannot fit."""
        if isinstance(self._source, ArraySource):
            raise ClusterError(
                f"X has {nbytes / 1e9:.3g} GB in this process, but only "
                f"{available_bytes / 1e9:.3g} GB of the workers' memory is available for blocks: "
                "write it with dask_dml.write_dataset and fit on the dataset, which is read in "
                "parts, or fit locally with Runtime(client='local')"
            )
        total_bytes = sum(budget.resident_bytes for budget in self._budgets.values())
        check_state_fits(self._source, total_bytes)
