"""Decides who is wrong when two workers have different answers for a block."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence, Set
from enum import Enum, auto
from typing import NamedTuple

from dask_dml._engine.audit.answers import are_close, reduce_to_totals
from dask_dml._engine.audit.receipts import Receipt
from dask_dml._engine.audit.rerun import Rerun

# It takes this many workers to settle a mismatch.
QUORUM = 3


class NoVerdict(Enum):
    """The reasons why reruns do not tell the right answer."""

    TIED = auto()
    NOT_DETERMINISTIC = auto()


class Errors(NamedTuple):
    """How often a faulty worker was wrong when it did the computation again."""

    n_wrong: int
    n_reruns: int
    is_not_finite: bool = False  # whether it had NaN, inf or an error where the others had none

    @property
    def is_proven(self) -> bool:
        """Whether it was wrong again in a rerun, or has left before it could do one."""
        return self.n_wrong > 0 or self.n_reruns == 0


class Verdict(NamedTuple):
    """The workers that agree on the right answer, and those that have given another."""

    right: Sequence[str]
    faulty: Mapping[str, Errors]


def reach_verdict(
    disputed: Sequence[Receipt], reruns: Sequence[Rerun], kernels: Set[int]
) -> Verdict | NoVerdict:
    """Judge the ``disputed`` receipts, and the workers that have rerun the computation in detail.

    A worker is trusted only if it agrees with itself each time. Otherwise, two workers could
    outvote a third by chance, if the computation has a few random outcomes.

    ``kernels`` has the `identify_kernels` of each worker that may have read or prepared the block.
    """
    repeatable = [rerun for rerun in reruns if rerun.is_repeatable]
    if not repeatable:
        return NoVerdict.NOT_DETERMINISTIC if len(reruns) > 1 else NoVerdict.TIED

    majority = _select_majority(repeatable)
    majority_workers = [rerun.receipt.worker for rerun in majority]
    dissenters = [
        rerun
        for rerun in reruns
        if rerun.receipt.worker not in majority_workers
        and not _varies_within_rounding(rerun, majority)
    ]

    # A worker is faulty if its disputed answer was wrong, or if its reruns are.
    faulty = _judge_disputed(disputed, reruns, majority, kernels)
    for rerun in dissenters:
        faulty[rerun.receipt.worker] = _count_errors(rerun, majority)
    if not faulty:
        return Verdict(majority_workers, {})

    # Only a clear majority may accuse them.
    is_supported = len(majority) >= 2 and len(majority) >= len(dissenters)
    if not is_supported:
        return NoVerdict.NOT_DETERMINISTIC if len(reruns) >= QUORUM else NoVerdict.TIED
    are_dissenters_united = all(
        rerun.is_repeatable and _agree(rerun, dissenters[0]) for rerun in dissenters
    )
    if len(dissenters) == len(majority) and are_dissenters_united:
        return NoVerdict.TIED
    return Verdict([worker for worker in majority_workers if worker not in faulty], faulty)


def _judge_disputed(
    disputed: Sequence[Receipt], reruns: Sequence[Rerun], right: Sequence[Rerun], kernels: Set[int]
) -> dict[str, Errors]:
    """Return the workers whose disputed answers were wrong. Their reruns are not judged here."""
    n_reruns = {rerun.receipt.worker: len(rerun.receipts) for rerun in reruns}
    return {
        receipt.worker: Errors(
            n_wrong=0,
            n_reruns=n_reruns.get(receipt.worker, 0),
            is_not_finite=_is_wrongly_not_finite(receipt, right),
        )
        for receipt in disputed
        if _is_refuted(receipt, right, kernels)
    }


def _select_majority(reruns: Sequence[Rerun]) -> list[Rerun]:
    """Return the reruns that agree with the answer that has the most support.

    Support is the number of reruns that agree up to rounding. Identical ones break a tie.
    """

    def list_identical(rerun: Rerun) -> list[Rerun]:
        return [other for other in reruns if other.receipt.checksum == rerun.receipt.checksum]

    def measure_support(rerun: Rerun) -> tuple[int, int]:
        n_agreeing = sum(_agree(rerun, other) for other in reruns)
        return n_agreeing, len(list_identical(rerun))

    winners = list_identical(max(reruns, key=measure_support))
    return [rerun for rerun in reruns if all(_agree(rerun, winner) for winner in winners)]


def _agree(one: Rerun, other: Rerun) -> bool:
    """Whether two answers are identical, or are close and from workers that round differently."""
    if one.receipt.checksum == other.receipt.checksum:
        return True
    if one.receipt.rounds_like(other.receipt):
        return False
    # Both tolerances must hold, since a faulty worker may also get its tolerance wrong.
    if not are_close(one.arrays, other.arrays, one.tolerances):
        return False
    return are_close(other.arrays, one.arrays, other.tolerances)


def _varies_within_rounding(rerun: Rerun, right: Sequence[Rerun]) -> bool:
    """Whether a worker is right although its answers vary, as multithreaded sums may."""
    if any(rerun.receipt.rounds_like(vote.receipt) for vote in right):
        return False  # Its answers would then have to be identical to that one's.
    if not all(_agree(rerun, vote) for vote in right):
        return False
    return not any(_is_refuted(receipt, right, kernels=set()) for receipt in rerun.receipts)


def _is_refuted(receipt: Receipt, right: Sequence[Rerun], kernels: Set[int]) -> bool:
    """Whether the ``right`` reruns show that the answer behind a receipt was wrong.

    A different checksum is proof if rounding cannot explain it. Otherwise, only the magnitudes can
    be compared. ``kernels`` identifies the ways of rounding of all workers that may have read or
    prepared the block. It is empty for the receipt of a rerun, whose worker did that itself.
    """
    if any(receipt.checksum == vote.receipt.checksum for vote in right):
        return False
    if _is_checksum_decisive(receipt, right, kernels):
        return True
    return not any(_has_similar_magnitude(receipt, vote) for vote in right)


def _is_checksum_decisive(receipt: Receipt, right: Sequence[Rerun], kernels: Set[int]) -> bool:
    """Whether the ``right`` reruns tell exactly which checksum a receipt should have.

    That takes a rerun that rounds like the receipt's worker. Another worker may have prepared the
    block, so reruns with all other ``kernels`` must have given an identical answer.
    """
    # In a perfect fit, each worker's rounding errors may cancel those in the block that it has
    # prepared itself. All reruns are then identical, unlike the answer for a block that was moved.
    if len(kernels) > 1 and any(map(_has_cancellation, right)):
        return False
    expected_checksums = {
        vote.receipt.checksum for vote in right if receipt.rounds_like(vote.receipt)
    }
    agreeing_kernels = {
        vote.receipt.kernels for vote in right if vote.receipt.checksum in expected_checksums
    }
    return bool(expected_checksums) and kernels <= agreeing_kernels


def _has_cancellation(rerun: Rerun) -> bool:
    """Whether some array of an answer is so close to zero that it is all rounding error."""
    totals, tolerances = reduce_to_totals(rerun.arrays, rerun.tolerances)
    pairs = zip(totals, tolerances, strict=True)
    return any(total < tolerance < math.inf for total, tolerance in pairs)


def _has_similar_magnitude(receipt: Receipt, rerun: Rerun) -> bool:
    """Whether the two answers' sums of absolute values agree up to rounding."""
    _, tolerances = reduce_to_totals(rerun.arrays, rerun.tolerances)
    is_near = abs(receipt.magnitude - rerun.receipt.magnitude) <= sum(tolerances)
    return is_near and receipt.is_finite == rerun.receipt.is_finite


def _count_errors(rerun: Rerun, right: Sequence[Rerun]) -> Errors:
    """Count the wrong answers of a worker that is known to disagree with the ``right`` ones."""
    n_reruns = len(rerun.receipts)
    is_not_finite = _is_wrongly_not_finite(rerun.receipt, right)
    # A worker that always gave the same answer was wrong every time.
    if rerun.is_repeatable:
        return Errors(n_wrong=n_reruns, n_reruns=n_reruns, is_not_finite=is_not_finite)
    n_wrong = sum(_is_refuted(receipt, right, kernels=set()) for receipt in rerun.receipts)
    # The worker disagrees, so one answer is wrong even if no receipt alone proves it.
    return Errors(max(n_wrong, 1), n_reruns, is_not_finite)


def _is_wrongly_not_finite(receipt: Receipt, right: Sequence[Rerun]) -> bool:
    return not receipt.is_finite and all(vote.receipt.is_finite for vote in right)
