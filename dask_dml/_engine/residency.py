"""Chooses which blocks stay in memory between rounds, in this process or on a cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from dask_dml._partitions.block_source import Source
from dask_dml.errors import IncompatibleError


def choose_resident(
    block_nbytes: Sequence[float],
    placed: Mapping[int, str],
    memory_bytes: Mapping[str, float],
    read_with_previous: Collection[int] = (),
) -> set[int]:
    """Choose which blocks stay in memory when not all of them fit.

    Blocks that stay in memory ("resident") are spread evenly among those that are re-read in every
    round ("streamed"). A worker can then evaluate a resident block while it reads the next one.

    - ``placed``: the worker of each block.
    - ``memory_bytes``: each worker's memory budget for blocks. Unlisted workers have none.
    - ``read_with_previous``: blocks that are loaded by the same read as the block before them.
      Blocks that share a read are either all resident or all streamed.
    """
    chosen = set()
    for worker, budget_bytes in memory_bytes.items():
        blocks = [block for block, holder in placed.items() if holder == worker]
        groups = group_reads(blocks, read_with_previous)
        nbytes_by_group = [sum(block_nbytes[block] for block in group) for group in groups]
        for index in _choose_evenly(nbytes_by_group, budget_bytes):
            chosen.update(groups[index])
    return chosen


def _choose_evenly(item_nbytes: Sequence[float], budget_bytes: float) -> list[int]:
    """Return the indices of evenly spread items that together fit in the budget."""
    # Of the bytes up to any item, at most this fraction is chosen.
    fraction = min(budget_bytes / max(sum(item_nbytes), 1.0), 1.0)
    chosen = []
    seen_nbytes = 0.0
    chosen_nbytes = 0.0
    for index, nbytes in enumerate(item_nbytes):
        seen_nbytes += nbytes
        if chosen_nbytes + nbytes <= fraction * seen_nbytes:
            chosen_nbytes += nbytes
            chosen.append(index)
    return chosen


def check_state_fits(source: Source, available_bytes: float) -> None:
    """Raise IncompatibleError if the training state, which cannot be streamed, is too large."""
    state_bytes = source.state_row_bytes * sum(source.row_chunks)
    if state_bytes > available_bytes:
        raise IncompatibleError(
            f"the blocks take {sum(source.block_nbytes) / 1e9:.3g} GB in all. Their features can "
            f"go to disk, but the training state of {state_bytes / 1e9:.3g} GB must stay in "
            "memory, and is more than is available: add workers or memory, or fit on a sample of "
            "the rows"
        )


def group_reads(blocks: Iterable[int], read_with_previous: Collection[int]) -> list[list[int]]:
    """Sort blocks and group the ones that are read in a single operation.

    ``read_with_previous`` contains the blocks that are read together with the preceding block.
    """
    groups: list[list[int]] = []
    for block in sorted(blocks):
        follows_last_group = bool(groups) and groups[-1][-1] == block - 1
        if follows_last_group and block in read_with_previous:
            groups[-1].append(block)
        else:
            groups.append([block])
    return groups
