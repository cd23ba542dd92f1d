"""Decides who is wrong when two workers have different answers for a block."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from enum import Enum, auto
from typing import NamedTuple

from dask_dml._engine.audit.answers import are_close, reduce_to_totals
from dask_dml._engine.audit.rerun import Rerun
from dask_dml._engine.query import Receipt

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

    ``kernels`` are those of all workers that may have read the block or run its steps.
    """
    repeatable = [each for each in reruns if each.is_repeatable]
    if not repeatable:
        return NoVerdict.NOT_DETERMINISTIC if len(reruns) > 1 else NoVerdict.TIED

    def count_support(one: Rerun) -> int:
        return sum(_agree(one, other) for other in repeatable)

    def list_identical(one: Rerun) -> list[Rerun]:
        return [other for other in repeatable if other.receipt.checksum == one.receipt.checksum]

    best = max(repeatable, key=lambda each: (count_support(each), len(list_identical(each))))
    right = [each for each in repeatable if all(_agree(each, b) for b in list_identical(best))]
    right_workers = [each.receipt.worker for each in right]
    others = [
        each
        for each in reruns
        if each.receipt.worker not in right_workers and not _varies_within_rounding(each, right)
    ]
    n_reruns = {each.receipt.worker: len(each.receipts) for each in reruns}
    faulty = {
        receipt.worker: Errors(
            0, n_reruns.get(receipt.worker, 0), _is_wrongly_not_finite(receipt, right)
        )
        for receipt in disputed
        if _is_refuted(receipt, right, kernels)
    }
    faulty |= {each.receipt.worker: _count_errors(each, right) for each in others}
    if not faulty:
        return Verdict(right_workers, {})
    is_supported = len(right) >= 2 and len(right) >= len(others)
    if not is_supported:
        return NoVerdict.NOT_DETERMINISTIC if len(reruns) >= QUORUM else NoVerdict.TIED
    are_others_united = all(each.is_repeatable and _agree(each, others[0]) for each in others)
    if len(others) == len(right) and are_others_united:
        return NoVerdict.TIED
    return Verdict([worker for worker in right_workers if worker not in faulty], faulty)


def _agree(one: Rerun, other: Rerun) -> bool:
    if one.receipt.checksum == other.receipt.checksum:
        return True
    if one.receipt.rounds_like(other.receipt):
        return False
    # Both tolerances must hold, since a faulty worker may also get its tolerance wrong.
    return are_close(one.arrays, other.arrays, one.tolerances) and are_close(
        other.arrays, one.arrays, other.tolerances
    )


def _varies_within_rounding(rerun: Rerun, right: Sequence[Rerun]) -> bool:
    """Whether a worker's own kernels can explain its answers, as they can if threads add sums."""
    has_own_kernels = not any(rerun.receipt.rounds_like(each.receipt) for each in right)
    return (
        has_own_kernels
        and all(_agree(rerun, each) for each in right)
        and not any(_is_refuted(receipt, right, kernels=set()) for receipt in rerun.receipts)
    )


def _is_refuted(receipt: Receipt, right: Sequence[Rerun], kernels: Set[int]) -> bool:
    """Whether an answer of which only the receipt is left was wrong."""
    if any(receipt.checksum == each.receipt.checksum for each in right):
        return False
    # Another worker may have prepared the block, so the checksum is proof only if the answer is
    # identical under all kernels.
    expected = {each.receipt.checksum for each in right if receipt.rounds_like(each.receipt)}
    agreeing_kernels = {each.receipt.kernels for each in right if each.receipt.checksum in expected}
    if expected and kernels <= agreeing_kernels:
        return True
    return not any(_has_similar_magnitude(receipt, each) for each in right)


def _has_similar_magnitude(receipt: Receipt, rerun: Rerun) -> bool:
    _, tolerances = reduce_to_totals(rerun.arrays, rerun.tolerances)
    is_near = abs(receipt.magnitude - rerun.receipt.magnitude) <= sum(tolerances)
    return is_near and receipt.is_finite == rerun.receipt.is_finite


def _count_errors(rerun: Rerun, right: Sequence[Rerun]) -> Errors:
    n_reruns = len(rerun.receipts)
    is_not_finite = _is_wrongly_not_finite(rerun.receipt, right)
    if rerun.is_repeatable:
        return Errors(n_reruns, n_reruns, is_not_finite)
    n_wrong = sum(_is_refuted(each, right, kernels=set()) for each in rerun.receipts)
    return Errors(max(n_wrong, 1), n_reruns, is_not_finite)


def _is_wrongly_not_finite(receipt: Receipt, right: Sequence[Rerun]) -> bool:
    return not receipt.is_finite and all(each.receipt.is_finite for each in right)
