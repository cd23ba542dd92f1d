"""Decides which answers get a receipt, and when the receipts are audited.

Nobody knows in advance which round is the last. Each worker therefore writes a receipt in every
round, for one of its blocks and each kind of query, and most are simply replaced by the next. The
audit at the end of the fit then covers the last answers of every worker, even of one that has left.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from dask_dml._engine.audit.receipts import ReceiptRequest
from dask_dml._engine.audit.rerun import Computation
from dask_dml._engine.query import Receipt

# Up to this fraction, audits are also held to that fraction of the fit's time and traffic. Reading
# a block can take a hundred times as long as answering a query, and its copy is larger than
# thousands of answers.
_SMALL_FRACTION = 0.05
# The expected duration of an audit in seconds, apart from reading, until one has been timed.
_OVERHEAD_S = 0.05
# That estimate may include imports, so the first audit waits for no more rounds than this.
_MAX_FIRST_ROUND = 100
# The kind under which the last answer of a departed worker waits, whatever its query was.
_LAST_ANSWER = "last answer"


class Entry(NamedTuple):
    """An answer that has gone into the model, and is waiting for its audit."""

    receipt: Receipt
    computation: Computation
    round: int  # -1 outside the training loop


class AuditSchedule:
    """Has about ``fraction`` of the answers audited.

    For each query, call `request_receipts` and `add`, and then `take_entries` if `is_due`.
    ``count_copied_bytes`` returns how much data an audit of a block has to send to the auditor.
    """

    def __init__(
        self, fraction: float, rng: random.Random, count_copied_bytes: Callable[[int], float]
    ) -> None:
        self.is_due = False
        self._fraction = fraction
        self._rng = rng
        self._count_copied_bytes = count_copied_bytes
        self._entries: dict[tuple[str, str], list[Entry]] = {}  # by worker and kind, oldest first
        self._last_entry: dict[str, Entry] = {}  # of each worker, whether requested or not
        # A worker's receipts are for the same block until it is audited, so that one read will do.
        self._next_block: dict[str, int] = {}
        self._weightless_blocks: set[int] = set()
        self._round = -1
        self._kinds_in_round: set[str] = set()
        # For each kind of query so far, the workers whose latest answers were not finite.
        self._not_finite_workers: dict[str, set[str]] = {}
        self._credit_blocks = 0.0  # how many of each worker's answers may be audited by now
        self._credit_s = 0.0
        self._credit_bytes = 0.0
        self._expected_audit_s = math.inf  # how long the next audit is expected to take
        self._blocks_per_worker = 1.0
        self._has_audited = False

    def request_receipts(
        self, kind: str, round: int, blocks_of: Mapping[str, Sequence[int]]
    ) -> ReceiptRequest:
        """Choose the blocks that get a receipt in the coming query, and set `is_due`.

        ``blocks_of`` maps each worker to the blocks that it is about to evaluate.
        """
        is_outside_training_loop = round < 0
        starts_round = round != self._round or is_outside_training_loop
        if starts_round:
            self._round = round
            self._kinds_in_round.clear()
        self._blocks_per_worker = sum(map(len, blocks_of.values())) / max(len(blocks_of), 1)
        n_to_audit = self._spend_credit(starts_round, blocks_of)
        self.is_due = n_to_audit > 0
        # Even if no audit is due, the first query of its kind in a round gets a receipt.
        n_receipts = n_to_audit if kind in self._kinds_in_round else max(n_to_audit, 1)
        self._kinds_in_round.add(kind)
        chosen: list[int] = []
        for worker, blocks in blocks_of.items():
            chosen.extend(self._choose(worker, blocks, n_receipts))
        is_known_kind = kind in self._not_finite_workers
        was_finite = is_known_kind and not self._not_finite_workers[kind]
        return ReceiptRequest(tuple(chosen), expects_finite=was_finite)

    def _spend_credit(self, starts_round: bool, blocks_of: Mapping[str, Sequence[int]]) -> float:
        """Return how many of each worker's answers to the coming query to audit; inf means all.

        Each query earns credit for a fraction of its blocks, which is spent here in whole blocks.
        With a small fraction, one block at most is audited, and only if time and traffic allow it.
        """
        if self._fraction == 1.0:
            return math.inf
        self._credit_blocks += self._fraction * self._blocks_per_worker
        n_blocks = math.floor(self._credit_blocks)
        if n_blocks and self._fraction <= _SMALL_FRACTION:
            is_affordable = self._has_time(starts_round) and self._reserve_traffic(blocks_of)
            n_blocks = 1 if is_affordable else 0
        self._credit_blocks -= n_blocks
        return n_blocks

    def _has_time(self, starts_round: bool) -> bool:
        """Whether enough time has been saved up for an audit, or the first one is overdue."""
        # An audit within a round verifies no state, so it is worth waiting for the next round.
        needed_s = self._expected_audit_s if starts_round else 2 * self._expected_audit_s
        is_overdue = self._round >= _MAX_FIRST_ROUND and not self._has_audited
        return self._credit_s >= needed_s or is_overdue

    def _reserve_traffic(self, blocks_of: Mapping[str, Sequence[int]]) -> bool:
        """Spend the credit for copying one block of each worker; return False if it is too low."""
        # The blocks are not chosen yet, so each worker's first one serves as an estimate.
        needed_bytes = sum(self._count_copied_bytes(blocks[0]) for blocks in blocks_of.values())
        if needed_bytes > self._credit_bytes:
            return False
        self._credit_bytes -= needed_bytes
        return True

    def _choose(self, worker: str, blocks: Sequence[int], n_chosen: float) -> Sequence[int]:
        """Draw ``n_chosen`` of a worker's blocks, preferring those that have weight."""
        if n_chosen >= len(blocks):
            return blocks
        if self._weightless_blocks:
            weighted = [block for block in blocks if block not in self._weightless_blocks]
            if weighted:
                blocks = weighted
        if n_chosen != 1:
            return self._rng.sample(blocks, min(int(n_chosen), len(blocks)))
        # A single block is chosen again until its audit, so that the auditor reads only that one.
        if self._next_block.get(worker) not in blocks:
            self._next_block[worker] = self._rng.choice(blocks)
        return [self._next_block[worker]]

    def add(
        self,
        kind: str,
        request: ReceiptRequest,
        entries: Iterable[Entry],
        query_s: float,
        query_bytes: int,
    ) -> None:
        """Keep the receipts of a query in place of older ones, and note its time and traffic."""
        by_worker: dict[str, list[Entry]] = {}
        for entry in entries:
            by_worker.setdefault(entry.receipt.worker, []).append(entry)
            if entry.receipt.is_weightless:
                self._weightless_blocks.add(entry.receipt.block)
        requested = set(request.blocks)
        not_finite_workers = set()
        for worker, worker_entries in by_worker.items():
            self._entries.pop((worker, kind), None)  # so that the new entries come last
            self._entries[worker, kind] = _select_entries(worker_entries, requested)
            self._last_entry[worker] = worker_entries[-1]
            if not all(entry.receipt.is_finite for entry in worker_entries):
                not_finite_workers.add(worker)
        self._note_not_finite(kind, not_finite_workers)
        self._earn_credit(query_s, query_bytes)

    def _note_not_finite(self, kind: str, workers: set[str]) -> None:
        """Record whose answers are not finite. In training, any new case triggers an audit."""
        # The passes before training often return NaN or inf on purpose, as for missing values.
        is_training = self._round >= 0
        newly_not_finite = workers - self._not_finite_workers.get(kind, set())
        if is_training and newly_not_finite:
            self.is_due = True
        self._not_finite_workers[kind] = workers

    def _earn_credit(self, query_s: float, query_bytes: int) -> None:
        """Let audits spend their fraction of a query's time and traffic."""
        self._credit_s += self._fraction * query_s
        self._credit_bytes += self._fraction * query_bytes
        if math.isinf(self._expected_audit_s):
            # This is the first query. It has read the blocks, so it tells how long one read takes.
            self._expected_audit_s = _OVERHEAD_S + query_s / max(self._blocks_per_worker, 1.0)

    def note_departures(self, present: Collection[str]) -> set[str]:
        """Adjust the waiting answers to the loss of all workers that are not ``present``.

        Returns the workers whose answers can no longer be audited, since their inputs are gone.
        """
        # A fault that begins in mid-round shows when its worker audits another. A departed worker
        # audits nobody, so its last answer is audited instead.
        for worker in self._last_entry.keys() - present:
            self._entries[worker, _LAST_ANSWER] = [self._last_entry.pop(worker)]
        orphaned = [
            key
            for key, entries in self._entries.items()
            if not all(entry.computation.input_holders.issubset(present) for entry in entries)
        ]
        for key in orphaned:
            del self._entries[key]
        return {worker for worker, _ in orphaned}

    def take_entries(self) -> list[Entry]:
        """Remove and return all answers that are waiting for their audit, oldest first."""
        entries = [entry for kept in self._entries.values() for entry in kept]
        self._entries.clear()
        self._next_block.clear()
        self.is_due = False
        return entries

    def record_audit(self, audit_s: float) -> None:
        """Charge the seconds that an audit has taken."""
        self._credit_s -= audit_s
        self._expected_audit_s = audit_s
        self._has_audited = True


def _select_entries(entries: Sequence[Entry], requested: set[int]) -> list[Entry]:
    """Choose which of a worker's answers to keep for an audit: the requested ones, if any.

    If those lack an answer for a block with nonzero weights, or one that is not finite, the first
    such answer is added. At least one is always kept.
    """
    kept = [entry for entry in entries if entry.receipt.block in requested]
    weighted = [entry for entry in entries if not entry.receipt.is_weightless]
    if weighted and all(entry.receipt.is_weightless for entry in kept):
        kept.append(weighted[0])
    not_finite = [entry for entry in entries if not entry.receipt.is_finite]
    if not_finite and all(entry.receipt.is_finite for entry in kept):
        kept.append(not_finite[0])
    return kept or [entries[0]]
