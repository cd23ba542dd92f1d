"""The executor that has another's answers audited."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from dask_dml._distributed.audit.tasks import AuditTasks
from dask_dml._distributed.executor import ClusterExecutor
from dask_dml._engine.audit.auditor import Auditor, NotDeterministicError
from dask_dml._engine.audit.receipts import (
    Receipt,
    ReceiptQuery,
    SumWithReceipts,
    get_receipt,
    is_marked_malformed,
)
from dask_dml._engine.audit.rerun import Computation
from dask_dml._engine.audit.schedule import AuditSchedule, Entry
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.flatten import has_nan
from dask_dml._engine.miscalculation import MiscalculationError
from dask_dml._engine.query import A, Query, Step, list_needed_blocks
from dask_dml._faults.fault_events import (
    FAULTY,
    NOT_DETERMINISTIC,
    NOT_FINITE,
    FaultEvent,
    make_fault_event,
)
from dask_dml.errors import ClusterError, DaskDMLError


class AuditedExecutor(Executor):
    """Has ``FaultPolicy.audit`` of the answers computed again, and those that look wrong.

    If a worker has miscalculated, it reports that worker and raises `MiscalculationError`.
    """

    inner: ClusterExecutor

    def __init__(self, inner: ClusterExecutor) -> None:
        super().__init__(inner)
        self.slow_link = inner.slow_link
        self._context = inner.context
        self._share = inner.policy.audit
        self._tasks = AuditTasks(inner.context, inner.blocks)
        self._schedule = AuditSchedule(self._share, random.Random(inner.context.run_id))
        self._auditor = Auditor(
            self._tasks,
            self.source.column_block_nbytes,
            sees_every_answer=self._share == 1.0,
            has_excluded_workers=bool(inner.context.workers.faulty),
        )
        self._steps: tuple[Step, ...] = ()
        self._n_answers = 0
        self._is_deterministic = True
        self._is_asynchronous = False
        self._nan_sources: set[str] = set()  # where the NaN in the latest totals first came from
        self._failure: MiscalculationError | None = None

    def run_round(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        self._raise_earlier_failure()
        if query.is_collective or not self._is_deterministic:
            return self.inner.run_round(query, round)
        workers = self._context.workers
        workers.modules.add(type(query).__module__)
        n_blocks = len(self.source.row_chunks)
        blocks = list_needed_blocks(query, n_blocks) or range(n_blocks)
        kind = f"{query.class_name} {query.label}"
        request = self._schedule.request_receipts(kind, blocks, len(workers.threads))
        try:
            result: RoundResult[Any] = self.inner.run_round(ReceiptQuery(query, request), round)
        except DaskDMLError as error:
            # The error may blame the data or the settings for what a faulty worker has done.
            if receipt := get_receipt(error):
                earlier = self._schedule.take_latest([receipt.worker])
                with suppress(ClusterError, OSError):
                    self._audit([*earlier, *self._make_entries(query, round, [receipt])])
            raise
        self._n_answers += len(blocks)
        entries = self._make_entries(query, round, result.total.receipts)
        is_plausible = _is_plausible(result.total, query, round)
        self._audit(self._schedule.select_due(kind, request, entries, is_plausible))
        if is_plausible:
            self._nan_sources = set()
        elif not self._nan_sources:
            not_finite = {entry.receipt.worker for entry in entries if not entry.receipt.is_finite}
            self._nan_sources = not_finite if not_finite < result.busy_s.keys() else set()
        return replace(result, total=query.finish(result.total.answer))

    def follow(self, query: Query[A], poll: Callable[[], None]) -> RoundResult[A]:
        self._is_asynchronous = True
        return self.inner.follow(query, poll)

    def derive(self, step: Step) -> None:
        self._steps = (*self._steps, step)
        self.inner.derive(step)

    def finish_run(self) -> tuple[str, tuple[FaultEvent, ...]]:
        self._raise_earlier_failure()
        if self._share and self._is_deterministic:
            self._audit(self._take_waiting())
        for worker in sorted(self._nan_sources & self._auditor.unaudited):
            self._context.log.report(
                NOT_FINITE,
                worker,
                evidence="its answers were NaN or infinite, unlike those of other workers",
                action="no other worker could check them: check its memory and its data",
            )
        _, faults = self.inner.finish_run()
        return self._describe(), faults

    def _take_waiting(self) -> list[Entry]:
        return self._schedule.take_waiting(present=self._tasks.refresh())

    def _make_entries(
        self, query: Query[Any], round: int, receipts: Sequence[Receipt]
    ) -> list[Entry]:
        """Pair the receipts of a query with what the workers have computed."""
        if not receipts:
            return []
        snapshot = query._snapshot()
        is_owned = self.source.columns.is_owned
        return [
            Entry(receipt, Computation(snapshot, receipt.block, self._steps, is_owned), round)
            for receipt in receipts
        ]

    def _audit(self, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        self._tasks.refresh()
        try:
            self._auditor.audit(entries, take_more=self._take_waiting)
        except NotDeterministicError as error:
            self._is_deterministic = False
            self._context.log.report(
                NOT_DETERMINISTIC,
                worker="",
                evidence=f"{error}, so the source of the data or one of your functions is not "
                "deterministic",
                action="no more audits in this fit; seed all random numbers, or persist the data",
            )
        except MiscalculationError as error:
            self._failure = error
            error.run = self._context.run_id
            error.is_contained = self._share == 1.0 and not self._auditor.unaudited
            self._check_remaining_workers(error)
            self._report(error)
            raise

    def _raise_earlier_failure(self) -> None:
        """Raise a failed audit's error again, in case the model has caught it and carried on."""
        if self._failure is not None:
            raise self._failure

    def _check_remaining_workers(self, error: MiscalculationError) -> None:
        """Make the error fatal if no sound worker is left that could repeat the fit."""
        workers = self._context.workers
        party = self.source.columns.party(error.blocks[0])
        sound_workers = set(workers.workers_of(party)).difference(error.faulty)
        if error.faulty and not sound_workers:
            addresses = ", ".join(sorted({*workers.faulty, *error.faulty}))
            of_party = f" of {party!r}" if party else ""
            error.make_fatal(
                f"All workers{of_party} have been found faulty ({addresses}): replace them"
            )

    def _report(self, error: MiscalculationError) -> None:
        """Publish an event for each faulty worker, which keeps the rest of the call off it."""
        for worker, evidence in error.faulty.items():
            action = (
                "it gets no more blocks, and the fit's work so far is discarded. Earlier steps of "
                "a pipeline are neither audited nor repeated"
            )
            if worker == self._context.host:
                action += f". {worker} also hosts the driver, whose own arithmetic is not audited"
            event = replace(make_fault_event(FAULTY, worker, evidence, action), run=error.run)
            self.publish(event)
            self.inner.scope.record_round((event,), error.round)

    def _describe(self) -> str:
        """Say how much has been audited, for ``history_``."""
        auditor = self._auditor
        if not self._is_deterministic:
            return "stopped, since the data or a function is not deterministic"
        if not (self._share or auditor.n_audited):
            return "none, since FaultPolicy(audit=0)"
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


def _is_plausible(total: SumWithReceipts, query: Query[Any], round: int) -> bool:
    """Whether a total shows no sign of a faulty worker."""
    if all(receipt.is_finite for receipt in total.receipts):
        return True
    if round >= 0 or is_marked_malformed(total.answer):
        return False
    # Outside the training, infinity is common, as the minimum of no rows.
    return query.returns_missing_values or not has_nan(total.answer)
