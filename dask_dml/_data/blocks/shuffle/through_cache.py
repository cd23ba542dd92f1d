"""Shuffles data that may be larger than memory, by way of the disk cache.

The task that loads a block collects one *piece* from each group of chunks. If a piece is not in
the cache, it reads the group, and leaves the pieces of other blocks in the cache. No block's task
depends on another block's, so a lost worker or a damaged file costs only one more pass over the
data. The price is that each machine reads all of the data once.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from uuid import uuid4

from dask.task_spec import Task, TaskRef
from dask.typing import Key
from dask.utils import format_bytes

from dask_dml._data.blocks.block_source import (
    DaskSource,
    GraphLoader,
    RawBlock,
    Source,
    make_graph_loaders,
)
from dask_dml._data.blocks.cache.fit_cache import GetStore
from dask_dml._data.blocks.cache.store import DISK_REMEDY, BlockStore
from dask_dml._data.blocks.shared_tasks import select_shared_tasks
from dask_dml._data.blocks.shuffle.by_tasks import make_shuffled_source
from dask_dml._data.blocks.shuffle.plan import (
    ChunkGroup,
    ShufflePlan,
    stack_blocks,
    take_block_rows,
)
from dask_dml._data.collections.dask_frames import unchanged
from dask_dml.errors import IncompatibleError

# With a full disk, a group is read no more often than this. It would be once for each block.
_MAX_READS = 3
_TARGET_AND_WEIGHT_BYTES = 16


def count_piece_bytes(source: Source) -> int:
    """Estimate how much of the cache a shuffle takes, on all machines together."""
    return int(sum(source.block_nbytes)) + _TARGET_AND_WEIGHT_BYTES * sum(source.row_chunks)


def shuffle_through_cache(
    source: DaskSource, plan: ShufflePlan, get_store: GetStore, n_machines: int
) -> DaskSource:
    """Return the shuffled source, whose chunks can be computed one by one.

    ``source`` must not depend on data that is persisted on a cluster.
    """
    loaders = make_graph_loaders(source.loaded_chunks(is_local=True))
    # What every chunk needs, such as a fitted encoder, is computed once and passed to `load`.
    shared = select_shared_tasks(loaders)
    reader = _ShuffleReader(
        plan=plan,
        groups=plan.group_chunks(source.parts[0].chunks[0]),
        loaders=[loader.without(shared) for loader in loaders],
        blocks_per_machine=math.ceil(plan.n_blocks / n_machines),
        needed_bytes=math.ceil(count_piece_bytes(source) / n_machines),
    )
    token = uuid4().hex
    reader_key = f"shuffle-reader-{token}"
    # The reader is a task of its own, so that the graph holds it once and not once per block.
    tasks: dict[Key, Any] = {**shared.graph, reader_key: Task(reader_key, unchanged, reader)}
    block_keys = [(f"shuffle-read-{token}", block) for block in range(plan.n_blocks)]
    for block, key in enumerate(block_keys):
        shared_results = map(TaskRef, shared.keys)
        tasks[key] = Task(
            key, _ShuffleReader.load, TaskRef(reader_key), block, get_store, *shared_results
        )
    return make_shuffled_source(source, plan, tasks, block_keys)


@dataclass(frozen=True, eq=False)
class _ShuffleReader:
    plan: ShufflePlan
    groups: Sequence[ChunkGroup]
    loaders: Sequence[GraphLoader]  # one for each chunk
    # Neighboring blocks are placed together, so a machine keeps the pieces of a range of blocks.
    blocks_per_machine: int
    needed_bytes: int  # of each machine's disk
    n_reads: Counter[int] = field(default_factory=Counter)  # of each group, with a full disk

    def load(self, block: int, get_store: GetStore, *inputs: object) -> RawBlock:
        """Return a shuffled block, given the results of the tasks that all chunks share.

        The block has one *piece* from each group of chunks. A group is read only if its piece is
        not in the cache.
        """
        store = get_store()
        n_groups = len(self.groups)
        # Workers that share a disk start at different groups, and so share the reading.
        first_group = block * n_groups // self.plan.n_blocks
        reading_order = [*range(first_group, n_groups), *range(first_group)]
        pieces = {group: self._get_piece(group, block, store, inputs) for group in reading_order}
        rows = stack_blocks([pieces.pop(group) for group in range(n_groups)])
        shuffled = take_block_rows(rows, self.plan.permute(block))
        # We release the pieces last, since a duplicate of this task on a neighbor may use them too.
        for group in range(n_groups):
            store.release(_name_piece(group, block))
        return shuffled

    def _get_piece(
        self, group: int, block: int, store: BlockStore, inputs: Sequence[object]
    ) -> RawBlock:
        """Return the rows of a group that go to ``block``, from the cache if they are there."""
        with store.manager.gate.holding(store.get_lock(f"group-{group}")):
            cached = store.peek(_name_piece(group, block))
            if cached is not None:
                return RawBlock(*cached)
            if store.problem:
                self.n_reads[group] += 1
            if self.n_reads[group] > _MAX_READS:
                raise IncompatibleError(
                    f"shuffling needs about {format_bytes(self.needed_bytes)} of each machine's "
                    f"disk, or it reads all of X for each block, but {store.obstacle}. "
                    f"{DISK_REMEDY}, or store the rows in random order and pass shuffle=False"
                )
            return self._cut_group(group, block, store, inputs)

    def _cut_group(
        self, group_index: int, block: int, store: BlockStore, inputs: Sequence[object]
    ) -> RawBlock:
        """Read a group of chunks, and return its *piece* for ``block``: the rows that go there.

        The pieces of neighboring blocks, which are expected on the same machine, are cached, so
        that they need not read the group again.
        """
        group = self.groups[group_index]
        loaders = [replace(self.loaders[chunk], inputs=inputs) for chunk in group.numbers]
        dealt = self.plan.deal(group, *(loader.run_tasks() for loader in loaders))
        first_neighbor = block - block % self.blocks_per_machine
        stop = min(first_neighbor + self.blocks_per_machine, self.plan.n_blocks)
        for neighbor in range(first_neighbor, stop):
            if neighbor != block:
                store.hold(
                    _name_piece(group_index, neighbor),
                    dealt.select(range(neighbor, neighbor + 1)).rows,
                )
        return dealt.select(range(block, block + 1)).rows


def _name_piece(group: int, block: int) -> str:
    return f"piece-{group}-{block}"
