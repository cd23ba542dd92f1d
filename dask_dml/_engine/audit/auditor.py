"""Has answers computed a second time, and settles mismatches."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, zip_longest
from typing import NamedTuple, Protocol

from dask_dml._engine.audit.receipts import Receipt
from dask_dml._engine.audit.rerun import Computation, Rerun, Sources, rerun, rerun_in_detail
from dask_dml._engine.audit.schedule import Entry
from dask_dml._engine.audit.verdict import QUORUM, NoVerdict, Verdict, reach_verdict
from dask_dml._engine.miscalculation import MiscalculationError
from dask_dml._utils.batches import group_neighbors, iter_batches
from dask_dml._utils.objects import group_by

# The driver's own process takes part under this name.
DRIVER = "the driver"
# A worker is given blocks of at most this many bytes at a time, unless a single block has more.
_BATCH_BYTES = 2**25
# The most workers that vote on a mismatch, and how often each may rerun the computation.
_MAX_VOTERS = 7
_MAX_REPEATS = 16
# The answers of at most this many mismatches are in the driver's memory at once.
_MAX_COMPARISONS = 8
# An audit or a vote is tried this often if workers are lost meanwhile.
_MAX_TRIES = 3
# An audit needs two workers: the one that has answered, and another.
_WORKER_AND_AUDITOR = 2
_ALL_WORKERS = sys.maxsize

RerunFunction = Callable[[Sequence[Computation], Sources, int, str], list[Rerun]]


class RerunRequest(NamedTuple):
    """Computations to be done again by one of the ``workers``, preferably the first."""

    computations: Sequence[Computation]
    workers: Sequence[str]
    # Whether copies of the blocks will do if none of these workers can read them. Not so in a
    # dispute, where the copy of a suspect's outdated block would vote for that suspect.
    may_fall_back_to_copies: bool = False


class Workers(Protocol):
    """What an `Auditor` needs of a cluster."""

    def list_workers(self, block: int) -> Sequence[str]:
        """Return the responsive workers that may see a block, in a fixed order."""

    def await_workers(self, block: int, n_workers: int) -> None:
        """Wait a little until `list_workers` has this many, if it used to and they may return."""

    def run(
        self, function: RerunFunction, requests: Sequence[RerunRequest]
    ) -> Sequence[Sequence[Rerun]]:
        """Return the reruns of each request, which are empty if no worker could do them."""


class NotDeterministicError(Exception):
    """Audits are of no use, since the same computation has different results."""


class _Mismatch(NamedTuple):
    entry: Entry
    second: Receipt  # of the auditor's rerun

    @property
    def receipts(self) -> tuple[Receipt, Receipt]:
        return self.entry.receipt, self.second

    @property
    def workers(self) -> list[str]:
        return [receipt.worker for receipt in self.receipts]


class _Case(NamedTuple):
    """A disputed answer, and the verdict on it."""

    entry: Entry
    verdict: Verdict


class Auditor:
    """Audits the answers of one run.

    - ``sees_every_answer``: whether all answers are passed to `audit`, and not only a sample.
    - ``has_excluded_workers``: if so, the driver audits a worker that has been left alone.
    """

    def __init__(
        self,
        workers: Workers,
        block_nbytes: Sequence[float],
        *,
        sees_every_answer: bool,
        has_excluded_workers: bool,
    ) -> None:
        self.n_audited = 0
        self.unaudited: set[str] = set()  # workers for which no other one could do an audit
        self._workers = workers
        self._block_nbytes = block_nbytes
        self._sees_every_answer = sees_every_answer
        # The driver audits a worker that is alone because the others have been excluded.
        self._last_resort = [DRIVER] if has_excluded_workers else []
        self._n_audits = 0
        self._kernels: set[int] = set()  # the `identify_kernels` of all audited workers

    def audit(self, entries: Sequence[Entry], take_more: Callable[[], Sequence[Entry]]) -> None:
        """Raise `MiscalculationError` or `NotDeterministicError` unless the answers are right.

        After a mismatch, ``take_more`` is asked for answers of the other workers. These tell a
        worker's own fault from a corrupt block that it has inherited, or a source that has changed.
        """
        mismatches = self._find_mismatches(entries)
        if mismatches:
            mismatches += self._find_mismatches(take_more())
        # Departed workers are judged first, since others may have inherited their corrupt blocks.
        mismatches.sort(key=self._is_worker_present)
        self._settle(mismatches)
        self._n_audits += 1

    # -- comparing --------------------------------------------------------------------------

    def _find_mismatches(self, entries: Sequence[Entry]) -> list[_Mismatch]:
        self._kernels.update(entry.receipt.kernels for entry in entries)
        mismatches = [each for wave in self._cut_waves(entries) for each in self._compare(wave)]
        return list(self._drop_rounding_errors(mismatches))

    def _cut_waves(self, entries: Sequence[Entry]) -> Iterator[list[list[Entry]]]:
        """Divide the entries into waves, whose batches can be audited in parallel.

        A batch has one worker's entries for as many blocks as fit in `_BATCH_BYTES`. A wave has the
        next batch of each worker.
        """
        # Reruns can only add steps to a block, so its entries go from the fewest steps to the most.
        ordered = sorted(
            entries,
            key=lambda entry: (
                entry.receipt.worker,
                entry.receipt.block,
                len(entry.computation.steps),
            ),
        )
        queues = group_by(ordered, self._list_involved)
        for wave in zip_longest(*map(self._cut_batches, queues.values())):
            yield [batch for batch in wave if batch]

    def _list_involved(self, entry: Entry) -> tuple[str, ...]:
        # A worker may serve two parties, whose blocks need different auditors.
        return entry.receipt.worker, *self._workers.list_workers(entry.receipt.block)

    def _cut_batches(self, entries: Sequence[Entry]) -> Iterator[list[Entry]]:
        by_block = group_by(entries, lambda entry: entry.receipt.block)
        sizes_bytes = [self._block_nbytes[block] for block in by_block]
        groups = list(by_block.values())
        for batch in group_neighbors(sizes_bytes, _BATCH_BYTES):
            yield list(chain.from_iterable(groups[batch]))

    def _list_auditors(self, receipt: Receipt) -> list[str]:
        """Return the workers that could audit a receipt, in order of preference.

        Each worker's list starts with its successor in a ring, which evens out the load. The start
        moves on with every audit, so that the pairs vary.
        """
        ring = sorted({receipt.worker, *self._workers.list_workers(receipt.block)})
        position = ring.index(receipt.worker)
        others = ring[position + 1 :] + ring[:position]
        rotation = self._n_audits % max(len(others), 1)
        return others[rotation:] + others[:rotation]

    def _compare(self, wave: Sequence[Sequence[Entry]]) -> Iterator[_Mismatch]:
        """Have other workers rerun the batches, and yield the answers whose checksums differ."""
        for batch, reruns in zip(wave, self._rerun_elsewhere(wave), strict=True):
            if not reruns:
                self.unaudited.add(batch[0].receipt.worker)
                continue
            self.n_audited += len(batch)
            for entry, auditor_rerun in zip(batch, reruns, strict=True):
                if auditor_rerun.receipt.checksum != entry.receipt.checksum:
                    yield _Mismatch(entry, auditor_rerun.receipt)

    def _rerun_elsewhere(self, wave: Sequence[Sequence[Entry]]) -> list[Sequence[Rerun]]:
        """Have another worker rerun each batch, and return the reruns by batch.

        A batch that fails is tried again if the responsive workers have changed, even if only for a
        moment. If it never succeeds, its reruns are empty.
        """
        reruns_by_batch: list[Sequence[Rerun]] = [() for _ in wave]
        # For each batch, the workers that were responsive throughout its last try.
        failed_with: dict[int, Sequence[str]] = {}
        n_awaited = _WORKER_AND_AUDITOR
        for _ in range(_MAX_TRIES):
            requests = {}
            for batch_index, batch in enumerate(wave):
                if reruns_by_batch[batch_index]:
                    continue
                receipt = batch[0].receipt
                if self._sees_every_answer:
                    self._workers.await_workers(receipt.block, n_awaited)
                responsive = self._workers.list_workers(receipt.block)
                auditors = self._list_auditors(receipt) or self._last_resort
                if auditors and responsive != failed_with.get(batch_index):
                    failed_with[batch_index] = responsive
                    computations = [entry.computation for entry in batch]
                    requests[batch_index] = RerunRequest(
                        computations, auditors, may_fall_back_to_copies=True
                    )
            if not requests:
                break
            results = self._workers.run(rerun, list(requests.values()))
            for batch_index, result in zip(requests, results, strict=True):
                reruns_by_batch[batch_index] = result
                block = wave[batch_index][0].receipt.block
                if self._workers.list_workers(block) != failed_with[batch_index]:
                    del failed_with[batch_index]
            n_awaited = _ALL_WORKERS  # A silent one may have the only copy of a block.
        return reruns_by_batch

    def _drop_rounding_errors(self, mismatches: Sequence[_Mismatch]) -> Iterator[_Mismatch]:
        """Yield the mismatches that rounding does not explain.

        If the two workers round alike, different checksums are enough. Otherwise the answers
        themselves are compared.
        """
        unclear = []
        for mismatch in mismatches:
            if mismatch.second.rounds_like(mismatch.entry.receipt):
                yield mismatch
            else:
                unclear.append(mismatch)
        for batch in iter_batches(unclear, _MAX_COMPARISONS):
            yield from self._compare_in_detail(batch)

    def _compare_in_detail(self, mismatches: Sequence[_Mismatch]) -> Iterator[_Mismatch]:
        """Have both workers rerun each mismatch, and yield those that rounding does not explain."""
        requests = [
            RerunRequest([mismatch.entry.computation], [worker])
            for mismatch in mismatches
            for worker in mismatch.workers
        ]
        reruns = self._workers.run(partial(rerun_in_detail, max_repeats=1), requests)
        # Each mismatch has two requests in a row: for its worker, and for the auditor.
        pairs = zip(reruns[::2], reruns[1::2], strict=True)
        for mismatch, (by_worker, by_auditor) in zip(mismatches, pairs, strict=True):
            # Without kernels, the test is strictest. Only the vote in `_settle` allows for a block
            # that was prepared by a worker that rounds differently.
            verdict = reach_verdict(mismatch.receipts, [*by_worker, *by_auditor], kernels=set())
            if isinstance(verdict, NoVerdict) or verdict.faulty:
                yield mismatch

    # -- settling ---------------------------------------------------------------------------

    def _is_worker_present(self, mismatch: _Mismatch) -> bool:
        receipt = mismatch.entry.receipt
        return receipt.worker in self._workers.list_workers(receipt.block)

    def _collect_votes(self, computation: Computation, suspects: Sequence[str]) -> list[Rerun]:
        """Have the suspects and some other workers rerun a computation.

        Each rerun is a vote. If there are fewer than `QUORUM`, the driver votes too, and we wait
        for more workers. The result may still fall short.
        """
        rerun_repeatedly = partial(rerun_in_detail, max_repeats=_MAX_REPEATS)
        reruns_by_voter: dict[str, Sequence[Rerun]] = {}

        def has_quorum() -> bool:
            return sum(len(reruns) for reruns in reruns_by_voter.values()) >= QUORUM

        def ask(voters: Sequence[str]) -> None:
            requests = [RerunRequest([computation], [voter]) for voter in voters]
            reruns_by_voter.update(
                zip(voters, self._workers.run(rerun_repeatedly, requests), strict=True)
            )

        for _ in range(_MAX_TRIES):
            eligible = set(self._workers.list_workers(computation.block))
            not_yet_asked = eligible.difference(reruns_by_voter)
            suspects_first = sorted(
                not_yet_asked, key=lambda worker: (worker not in suspects, worker)
            )
            ask(suspects_first[:_MAX_VOTERS])
            if not has_quorum() and DRIVER not in reruns_by_voter:
                ask([DRIVER])
            if has_quorum():
                break
            # Forget those that left without voting, so that they are asked again if they return.
            present = {DRIVER, *self._workers.list_workers(computation.block)}
            reruns_by_voter = {
                worker: reruns
                for worker, reruns in reruns_by_voter.items()
                if reruns or worker in present
            }
            self._workers.await_workers(computation.block, QUORUM)
        return [vote for reruns in reruns_by_voter.values() for vote in reruns]

    def _settle(self, mismatches: Sequence[_Mismatch]) -> None:
        """Put the mismatches to the vote, and raise an error unless all are rounding errors.

        A worker whose reruns are right may only have inherited a corrupt block. It is accused only
        if no other worker is proven faulty. If most voters are such workers, the computation is
        taken to be random instead.
        """
        unproven: dict[str, _Case] = {}  # the workers that were wrong, but not in their reruns
        for mismatch in mismatches:
            entry = mismatch.entry
            if entry.receipt.worker in unproven:
                continue
            verdict = self._put_to_vote(mismatch)
            faulty = [worker for worker in verdict.faulty if worker != DRIVER]
            proven = [worker for worker in faulty if verdict.faulty[worker].is_proven]
            if proven:
                raise _accuse(dict.fromkeys(proven, _Case(entry, verdict)))
            unproven |= dict.fromkeys(faulty, _Case(entry, verdict))
            if self._are_most_voters(len(unproven), entry.receipt.block):
                raise NotDeterministicError(
                    f"most workers now give other answers than they did, as on {_describe(entry)}"
                )
        if unproven:
            raise _accuse(unproven)

    def _are_most_voters(self, n_workers: int, block: int) -> bool:
        """Whether ``n_workers`` are several, and more than half of those who vote on a block."""
        n_voters = min(len(self._workers.list_workers(block)), _MAX_VOTERS)
        return n_workers > 1 and n_workers > n_voters // 2

    def _put_to_vote(self, mismatch: _Mismatch) -> Verdict:
        """Return the verdict of a majority, or raise an error if there is none."""
        entry = mismatch.entry
        votes = self._collect_votes(entry.computation, mismatch.workers)
        verdict = reach_verdict(mismatch.receipts, votes, self._kernels)
        if verdict is NoVerdict.TIED:
            raise _report_tie(mismatch)
        if verdict is NoVerdict.NOT_DETERMINISTIC:
            voters = ", ".join(vote.receipt.worker for vote in votes)
            raise NotDeterministicError(f"{voters} do not agree on {_describe(entry)}")
        return verdict


def _accuse(cases: Mapping[str, _Case]) -> MiscalculationError:
    """Return the error that names the faulty workers, given the case against each."""
    evidence = {worker: _give_evidence(worker, case) for worker, case in cases.items()}
    first_worker = next(iter(cases))
    first_entry = cases[first_worker].entry
    error = MiscalculationError(
        "; ".join(f"{worker} is faulty: {text}" for worker, text in evidence.items()),
        round=first_entry.round,
        blocks=(first_entry.receipt.block,),
        worker=first_worker,
    )
    error.faulty = evidence
    return error


def _describe(entry: Entry) -> str:
    query = entry.computation.query
    when = f" in round {entry.round}" if entry.round >= 0 else ""
    return f"block {entry.receipt.block}{when} ({query.what})"


def _give_evidence(worker: str, case: _Case) -> str:
    entry, verdict = case
    n_wrong, n_reruns, is_not_finite = verdict.faulty[worker]
    flaw = "is an error, malformed, NaN or infinite, unlike" if is_not_finite else "differs from"
    others = "the others" if len(verdict.right) < 2 else f"{len(verdict.right)} others"
    again = f"it was wrong in {n_wrong} of {n_reruns} reruns" if n_reruns else "it did no rerun"
    return f"its answer for {_describe(entry)} {flaw} that of {others}, and {again}"


def _report_tie(mismatch: _Mismatch) -> MiscalculationError:
    entry = mismatch.entry
    first, second = mismatch.workers
    error = MiscalculationError(
        f"{first} and {second} have different answers for {_describe(entry)}, so one of them "
        "miscalculates or reads other data. Neither a majority of the workers that may read this "
        "block nor the driver could decide: add a worker, or check the memory, libraries and files "
        "of both",
        round=entry.round,
        blocks=(entry.receipt.block,),
    )
    error.is_fatal = True
    return error
