"""Decides which blocks to move or recompute when workers leave, join or stop responding.

When a worker leaves, Dask recomputes its chunks where it can. When a worker stops responding, the
fit does not wait for it: other workers load its chunks again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from dask_dml._distributed.block_table import BlockTable, fetch_holders
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.placement import Holders


class BlockRecovery:
    """Compares a `BlockTable` with the workers that hold its blocks now, and repairs it."""

    def __init__(self, context: ClusterContext, table: BlockTable) -> None:
        self._table = table
        self._loaders = table.loaders
        self._columns = table.source.columns
        self._client = context.client
        self._workers_of = context.workers.workers_of
        self._is_restricted = context.tasks.is_restricted

    def choose_worker(self, column_block: int, worker: str, avoided: Collection[str]) -> str:
        """Choose a worker for a column block, preferring ``worker``.

        If the block belongs to a party and ``worker`` is not one of that party's workers, return
        the party's worker with the fewest blocks instead. A party's workers that are in ``avoided``
        are only used if it has no others.
        """
        party = self._columns.party(column_block)
        if not party:
            return worker
        party_workers = self._workers_of(party)
        if not party_workers:
            return worker
        preferred = [other for other in party_workers if other not in avoided]
        candidates = preferred or party_workers
        if worker in candidates:
            return worker
        n_blocks = Counter(self._table.placed.values())
        return min(candidates, key=lambda candidate: n_blocks[candidate])

    def list_required_workers(self, blocks: Collection[int]) -> set[str]:
        """Return the workers without which tasks that are submitted now would wait forever."""
        bound = list(filter(self._is_bound, self._columns.in_blocks(blocks)))
        awaited = {self._table.data[number].awaited_worker for number in bound} - {""}
        return awaited.union(self._table.placed[number] for number in bound)

    def rebalance(self, avoided: Collection[str]) -> int:
        """Reassign column blocks to workers, and return how many were moved or recomputed.

        No data is fetched from the ``avoided`` workers if it can be recomputed instead.
        """
        missing, holders = self._list_missing(self._table.placed, avoided)
        self._table.placement.reassign(holders)
        # A block that is still being loaded cannot move, and its task may never end.
        loading = self._fetch_loading_workers(holders)
        misplaced = [
            number for number, worker in loading.items() if worker != self._table.placed[number]
        ]
        recomputed = self._reload(sorted({*missing, *misplaced}))
        holders_of_intact = {
            number: holders[number] for number in holders if number not in recomputed
        }
        return len(recomputed) + self._move(holders_of_intact)

    def recompute(
        self, blocks: Collection[int], worker: str, avoided: Collection[str]
    ) -> set[int] | None:
        """Recompute on ``worker`` those blocks that are only available on ``avoided`` workers.

        Returns the recomputed column blocks, or None if a block cannot be recomputed without the
        avoided workers.
        """
        requested = set(self._columns.in_blocks(blocks))
        parties = {self._columns.party(number) for number in requested} - {""}
        for party in parties:
            if all(party_worker in avoided for party_worker in self._workers_of(party)):
                return None

        # Also recompute any other lost blocks from the same chunks, so each chunk is loaded once.
        chunks = set(map(self._loaders.chunk_of, requested))
        in_same_chunks = [
            number for number, (chunk, _) in enumerate(self._loaders.slices) if chunk in chunks
        ]
        missing, _ = self._list_missing(in_same_chunks, avoided)
        lost_chunks = {self._loaders.chunk_of(number) for number in missing if number in requested}
        # Parties can always read their stores again.
        can_reload = bool(parties) or self._loaders.get_loaders(lost_chunks).keys() == lost_chunks
        if not can_reload:
            return None
        for column_block in missing:
            self._table.placed[column_block] = self.choose_worker(column_block, worker, avoided)
        return self._reload(missing)

    def remeasure(self, blocks: Iterable[int]) -> None:
        """Load lazy blocks anew, since Dask counts those that it has copied as being in memory."""
        if self._loaders.is_lazy:
            self._reload(self._columns.in_blocks(blocks))

    def get_blocking_worker(self, blocks: Collection[int], avoided: Collection[str]) -> str:
        """Return a worker in ``avoided`` that holds the only copy of a block, or "" if none."""
        missing, holders = self._list_missing(self._columns.in_blocks(blocks), avoided)
        if not missing:
            return ""
        locations = self._locate(missing, holders)
        sole_holders = {worker for number in missing for worker in locations[number]}
        return min(sole_holders.intersection(avoided), default="")

    def _is_bound(self, column_block: int) -> bool:
        """Whether an owner or a restriction keeps Dask from recomputing a block elsewhere."""
        return bool(self._columns.party(column_block)) or self._is_restricted

    def _is_stranded(self, column_block: int) -> bool:
        """Whether a column block's worker is gone, and Dask may not move the block elsewhere."""
        workers = self._workers_of(self._columns.party(column_block))
        return self._is_bound(column_block) and self._table.placed[column_block] not in workers

    def _is_stuck_in_transit(self, column_block: int) -> bool:
        """Whether a block waits for a former holder that is gone, and that Dask may not replace."""
        awaited = self._table.data[column_block].awaited_worker
        is_gone = bool(awaited) and awaited not in self._workers_of(party="")
        return is_gone and self._is_bound(column_block)

    def _locate(self, column_blocks: Iterable[int], holders: Holders) -> Holders:
        """Return each column block's holders, or else the worker that loads it or is to do so."""
        loading = self._fetch_loading_workers(holders)
        return {
            number: holders.get(number) or (loading.get(number, self._table.placed[number]),)
            for number in column_blocks
        }

    def _fetch_loading_workers(self, holders: Holders) -> dict[int, str]:
        """For blocks that nobody holds yet, ask who has their tasks. Dask may have moved them."""
        keys = {
            number: self._table.data[number].held.key for number in holders if not holders[number]
        }
        if not keys:
            return {}
        processing = self._client.processing()
        workers = {key: worker for worker in processing for key in processing[worker]}
        return {number: workers[key] for number, key in keys.items() if key in workers}

    def _list_missing(
        self, column_blocks: Collection[int], avoided: Collection[str]
    ) -> tuple[list[int], Holders]:
        """Return the column blocks that must be recomputed, and the workers holding each block.

        A column block must be recomputed if its task failed, if only workers in ``avoided`` hold
        it, or if it has lost its worker and Dask may not relocate it (see `_is_stranded`).
        """
        stranded = set(filter(self._is_stranded, column_blocks))
        stranded.update(filter(self._is_stuck_in_transit, column_blocks))
        unstranded = [number for number in column_blocks if number not in stranded]
        holders = self._find_block_holders(unstranded, avoided)
        locations = self._locate(unstranded, holders)

        def is_missing(column_block: int) -> bool:
            futures = self._table.data[column_block].futures
            if column_block in stranded or any(future.status == "error" for future in futures):
                return True
            return all(worker in avoided for worker in locations[column_block])

        return list(filter(is_missing, column_blocks)), holders

    def _find_block_holders(
        self, column_blocks: Iterable[int], avoided: Collection[str]
    ) -> Holders:
        """Return the workers that hold each column block; see `fetch_holders` for ``avoided``."""
        if self._columns.is_owned:
            # Sealed data cannot be copied, so only its assigned worker can hold it.
            return {number: (self._table.placed[number],) for number in column_blocks}
        X_by_block = {number: self._table.data[number].features for number in column_blocks}
        return fetch_holders(self._client, X_by_block, avoided)

    def _reload(self, column_blocks: Sequence[int]) -> set[int]:
        """Recompute column blocks where possible, and return the ones that were recomputed."""
        loadable = [number for number in column_blocks if not self._is_stranded(number)]
        return self._table.reload(loadable)

    def _move(self, holders: Holders) -> int:
        """Copy column blocks to their assigned workers if needed, and return how many moved.

        A column block that has no holders is skipped, since there is nothing to copy yet.
        """
        misplaced = [
            number
            for number, workers in holders.items()
            if workers and self._table.placed[number] not in workers
        ]
        if self._columns.is_owned:  # Sealed data cannot be copied, so it is read again.
            return len(self._reload(misplaced))
        for column_block in misplaced:
            self._table.copy(column_block, holders[column_block][0])
        return len(misplaced)
