"""Decides which answers get a receipt, and when the receipts are audited.

Three kinds of answers are audited:

- A random sample, of the share that the user has chosen.
- Unless that share is 0, one of each worker's last answers to each kind of query. Nobody knows in
  advance which are the last, so every query gets receipts, and most are replaced by the next.
- Those that are unexpectedly not finite, and an earlier one of the same worker. If its blocks have
  been spoiled in memory, and auditors get copies of them, only the earlier answer will differ. So
  the first query of a run always gets receipts.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Sequence
from typing import NamedTuple

from dask_dml._engine.audit.receipts import Receipt, ReceiptRequest
from dask_dml._engine.audit.rerun import Computation
from dask_dml._utils.objects import group_by


class Entry(NamedTuple):
    """An answer that is waiting for its audit."""

    receipt: Receipt
    computation: Computation
    round: int  # -1 outside the training loop


class AuditSchedule:
    """Has ``share`` of the answers audited.

    For each query, call `request_receipts` and `select_due`. At the end, call `take_waiting`.
    """

    def __init__(self, share: float, rng: random.Random) -> None:
        self._share = share
        self._rng = rng
        self._n_owed = 0.0  # how many answers the sample still lacks
        self._latest: dict[tuple[str, str], list[Entry]] = {}  # by worker and kind of query
        # For each kind of query so far, the workers whose latest answers were not finite.
        self._not_finite_workers: dict[str, Collection[str]] = {}

    def request_receipts(self, kind: str, blocks: Sequence[int], n_workers: int) -> ReceiptRequest:
        """Choose which of the coming query's ``blocks`` are in the sample."""
        self._n_owed += self._share * len(blocks)
        # The sample is saved up until it can keep all workers busy.
        is_due = self._n_owed >= min(n_workers, len(blocks))
        n_sampled = min(int(self._n_owed), len(blocks)) if is_due else 0
        self._n_owed -= n_sampled
        is_first_query = not self._not_finite_workers
        is_known_kind = kind in self._not_finite_workers
        return ReceiptRequest(
            sampled=frozenset(self._rng.sample(blocks, n_sampled)),
            covers_each_shard=self._share > 0.0 or is_first_query,
            expects_finite=is_known_kind and not self._not_finite_workers[kind],
        )

    def select_due(
        self, kind: str, request: ReceiptRequest, entries: Sequence[Entry], is_total_plausible: bool
    ) -> list[Entry]:
        """Return the answers to audit after a query, and keep others of its ``entries`` for later.

        If the query's total is plausible, answers that are not finite raise no suspicion.
        """
        newly_not_finite = self._note_not_finite(kind, entries)
        suspicious = {} if is_total_plausible else newly_not_finite
        due: list[Entry] = []
        for worker, own in group_by(entries, lambda entry: entry.receipt.worker).items():
            waiting: list[Entry] = []
            for entry in own:
                is_due = entry.receipt.block in request.sampled or entry is suspicious.get(worker)
                (due if is_due else waiting).append(entry)
            if request.covers_each_shard:
                self._latest[worker, kind] = waiting
        return due + self.take_latest(suspicious)

    def _note_not_finite(self, kind: str, entries: Sequence[Entry]) -> dict[str, Entry]:
        """Return an answer of each worker that has just begun to return NaN or infinity."""
        not_finite = {
            entry.receipt.worker: entry for entry in entries if not entry.receipt.is_finite
        }
        known = self._not_finite_workers.get(kind, ())
        self._not_finite_workers[kind] = set(not_finite)
        return {worker: entry for worker, entry in not_finite.items() if worker not in known}

    def take_waiting(self, present: Collection[str]) -> list[Entry]:
        """Remove the waiting answers of all workers, and return those that are worth an audit.

        A fault that begins between two shards shows when its worker audits another. A worker that
        is no longer ``present`` audits nobody, so an answer from each of its shards is needed.
        """
        latest = self.take_latest(present)
        of_departed = [entry for entries in self._latest.values() for entry in entries]
        self._latest.clear()
        return of_departed + latest

    def take_latest(self, workers: Collection[str]) -> list[Entry]:
        """Remove the waiting answers of some workers, and return one for each kind of query."""
        keys = [(worker, kind) for worker, kind in self._latest if worker in workers]
        return [min(entries, key=_rank) for key in keys if (entries := self._latest.pop(key))]


def _rank(entry: Entry) -> tuple[bool, bool, int]:
    """Put telling answers first. Preferring low blocks lets the kinds of query share one read."""
    return entry.receipt.is_finite, entry.receipt.is_trivial, entry.receipt.block
