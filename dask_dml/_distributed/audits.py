"""The audits of a fit on a cluster; see `dask_dml._engine.audit`."""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence
from typing import Any

from dask_dml._distributed.audit_tasks import AuditTasks
from dask_dml._distributed.block_manager import BlockManager
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.tasks import Shard
from dask_dml._engine.audit.auditor import AuditError, Auditor, NotDeterministicError
from dask_dml._engine.audit.receipts import ReceiptRequest
from dask_dml._engine.audit.schedule import AuditSchedule, Entry
from dask_dml._engine.query import Query, Receipt
from dask_dml._faults.fault_events import NOT_DETERMINISTIC
from dask_dml._utils.stopwatch import Stopwatch


class ClusterAudits:
    """Connects an executor's rounds to an `AuditSchedule` and an `Auditor`."""

    def __init__(self, context: ClusterContext, blocks: BlockManager, fraction: float) -> None:
        self._context = context
        self._blocks = blocks
        self._row_chunks = blocks.source.row_chunks
        self._tasks = AuditTasks(context, blocks)
        self._schedule = AuditSchedule(
            fraction, random.Random(context.run_id), self._tasks.count_copied_bytes
        )
        self._auditor = Auditor(
            self._tasks,
            blocks.source.column_block_nbytes,
            sees_every_answer=fraction == 1.0,
            has_excluded_workers=bool(context.workers.faulty),
        )
        self._skips_empty_blocks = fraction < 1.0
        self._shards: Sequence[Shard] = ()  # the latest ones, from which `_candidates` was made
        self._candidates: dict[str, list[int]] = {}
        self._n_answers = 0
        # Why there are no audits, in the words of `describe`. It is empty while there are.
        self._why_disabled = "" if fraction else "none, since FaultPolicy(audit=0)"
        self._is_asynchronous = False
        self._failure: AuditError | None = None

    def request_receipts(
        self, query: Query[Any], round: int, shards: Sequence[Shard]
    ) -> ReceiptRequest | None:
        """Return the receipts to ask for along with a query, or None if it is not audited.

        This also counts the round's answers, for `describe`.
        """
        self._raise_earlier_failure()
        self._is_asynchronous |= query.is_collective
        if self._why_disabled or query.is_collective:
            return None
        if shards is not self._shards:  # The same list is passed until the shards change.
            self._shards = shards
            self._candidates = self._list_candidates(shards)
        n_column_blocks = sum(map(len, self._candidates.values()))
        self._n_answers += self._blocks.count_answers(query, n_column_blocks)
        return self._schedule.request_receipts(_get_kind(query), round, self._candidates)

    def _list_candidates(self, shards: Sequence[Shard]) -> dict[str, list[int]]:
        """Return each worker's column blocks, from which audits draw their sample.

        Empty blocks are left out, unless every answer is audited.
        """
        columns = self._blocks.source.columns
        placed = self._blocks.placed
        candidates: dict[str, list[int]] = {}
        row_blocks = [block for _, shard_blocks in shards for block in shard_blocks]
        if self._skips_empty_blocks:
            row_blocks = [block for block in row_blocks if self._row_chunks[block] > 0]
        for block in row_blocks:
            for column_block in columns.in_block(block):
                candidates.setdefault(placed[column_block], []).append(column_block)
        return candidates

    def add(
        self,
        query: Query[Any],
        round: int,
        request: ReceiptRequest | None,
        receipts: Sequence[Receipt],
        query_s: float,
        query_bytes: int,
    ) -> None:
        """Keep the receipts of a query for the next audit."""
        if request is None:
            return
        answers = self._blocks.match_receipts(query, receipts)
        entries = [Entry(receipt, computation, round) for receipt, computation in answers]
        self._schedule.add(_get_kind(query), request, entries, query_s, query_bytes)

    def audit_if_due(self) -> bool:
        """Run `audit` if it is due, and return whether the latest answers are now verified."""
        self._note_departures(present=self._context.workers.threads)
        if not self._schedule.is_due:
            return False
        self.audit()
        return not self._why_disabled  # The audit may just have disabled all audits.

    def audit(self) -> None:
        """Audit the latest answers of all workers, and raise `AuditError` if one is wrong."""
        self._raise_earlier_failure()
        if self._why_disabled:
            return
        watch = Stopwatch()
        self._note_departures(present=self._tasks.refresh())
        try:
            self._auditor.audit(self._schedule.take_entries())
        except NotDeterministicError as error:
            self._why_disabled = "stopped, since the data or a function is not deterministic"
            self._context.log.report(
                NOT_DETERMINISTIC,
                worker="",
                evidence=f"{error}, so the source of the data or one of your functions is not "
                "deterministic",
                action="no more audits in this fit; seed all random numbers, or persist the data",
            )
        except AuditError as error:
            error.run = self._context.run_id
            self._check_remaining_workers(error)
            self._failure = error
            raise
        self._schedule.record_audit(watch.seconds)

    def _note_departures(self, present: Collection[str]) -> None:
        """Record whose answers can no longer be audited, with only these workers left."""
        self._auditor.unaudited |= self._schedule.note_departures(present)

    def _raise_earlier_failure(self) -> None:
        """Raise a failed audit's error again, in case the model has caught it and carried on."""
        if self._failure is not None:
            raise self._failure

    def _check_remaining_workers(self, error: AuditError) -> None:
        """Make the error fatal if no sound worker is left that could repeat the fit."""
        workers = self._context.workers
        party = self._blocks.source.columns.party(error.blocks[0])
        sound_workers = set(workers.workers_of(party)).difference(error.faulty)
        if error.faulty and not sound_workers:
            addresses = ", ".join(sorted({*workers.faulty, *error.faulty}))
            of_party = f" of {party!r}" if party else ""
            error.make_fatal(
                f"All workers{of_party} have been found faulty ({addresses}): replace them"
            )

    def describe(self) -> str:
        """Say how much has been audited, for ``history_``."""
        auditor = self._auditor
        if self._why_disabled:
            return self._why_disabled
        if self._is_asynchronous:
            return "none of the updates, since the fit is asynchronous"
        if not auditor.n_audited and len(self._context.workers.threads) == 1:
            return "none, since there is only one worker"
        text = f"{auditor.n_audited:,} of {self._n_answers:,} answers"
        if unreadable := self._tasks.unreadable:
            text += f"; {len(unreadable):,} blocks were copied, since no auditor could read them"
        if auditor.unaudited:
            text += f"; no other worker could audit {', '.join(sorted(auditor.unaudited))}"
        return text


def _get_kind(query: Query[Any]) -> str:
    return f"{query.class_name} {query.label}"
