"""Queries whose sums come with receipts for some of their blocks' answers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np

from dask_dml._engine.audit.answers import compute_digest
from dask_dml._engine.flatten import flatten, is_finite
from dask_dml._engine.query import A, Block, Query, QueryWrapper, ShardResult, of_inner
from dask_dml._engine.sums import Payload, TreeSum, add_all, get_zero
from dask_dml._math.environment import identify_kernels
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.errors import FitError

# Wrong numbers can cause these errors, so they are audited like answers.
NUMERICAL_ERRORS = (ArithmeticError, FitError, LookupError, ValueError)
# The attribute in which such an error carries its receipt to the driver.
_RECEIPT = "dml_receipt"


class Receipt(NamedTuple):
    """The evidence of what a worker has answered for one block."""

    worker: str
    block: int
    # The fields of the answer's `Digest`.
    checksum: int
    magnitude: float
    is_finite: bool  # and not malformed
    # What may change the last bits of an answer; see `identify_kernels`.
    kernels: int
    memory_order: str  # of X: "C", "F", or "" if it is a strided view
    # If the answer or all weights are 0, even a faulty worker is likely to get it right.
    is_trivial: bool = False

    def rounds_like(self, other: Receipt) -> bool:
        """Whether the two answers would be identical if both were right."""
        return self.kernels == other.kernels and self.memory_order == other.memory_order


class ReceiptRequest(NamedTuple):
    """The answers for which the driver wants receipts. One that is not finite gets one too."""

    sampled: Collection[int]  # block numbers
    covers_each_shard: bool  # whether every shard needs a receipt that is not trivial
    # Whether the answers are likely to be finite, so that it is enough to look at their sums.
    expects_finite: bool


@dataclass(frozen=True, slots=True)
class SumWithReceipts(Payload):
    """The sum of some blocks' answers, and the receipts that have come with them."""

    answer: Any
    receipts: tuple[Receipt, ...] = ()

    def __add__(self, other: SumWithReceipts) -> SumWithReceipts:
        return SumWithReceipts(add_all(self.answer, other.answer), self.receipts + other.receipts)

    @property
    def zero(self) -> SumWithReceipts | None:
        """The neutral element, if the answer has one; see `TreeSum`."""
        zero = get_zero(self.answer)
        return None if zero is None else SumWithReceipts(zero)


@dataclass(frozen=True)
class ReceiptQuery(QueryWrapper[SumWithReceipts]):
    """Adds receipts to the sums of a query, whose `finish` is left to the caller."""

    request: ReceiptRequest

    is_aggregate = of_inner("is_aggregate")

    @property
    def takes_open_states(self) -> bool:
        return self.inner.takes_open_states and self._wants_only_sums

    @property
    def _wants_only_sums(self) -> bool:
        request = self.request
        return request.expects_finite and not request.sampled and not request.covers_each_shard

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[SumWithReceipts]:
        """Evaluate a shard, and again if that is needed to find the block of an error or a NaN."""
        if not self.request.expects_finite:
            return _attach(*self._evaluate(n_blocks, blocks, worker, one_by_one=True))
        try:
            result, receipts = self._evaluate(n_blocks, blocks, worker, one_by_one=False)
        except NUMERICAL_ERRORS as error:
            if get_receipt(error) is None:  # This raises it again, with the receipt of its block.
                self._evaluate(n_blocks, blocks, worker, one_by_one=True)
            raise
        is_culprit_known = not _are_finite(receipts)
        if is_culprit_known or _has_sound_sums(result):
            return _attach(result, receipts)

        again, receipts_again = self._evaluate(n_blocks, blocks, worker, one_by_one=True)
        if not _has_sound_sums(again):
            return _attach(again, receipts_again)
        # Now the sums are finite, so this worker has contradicted itself. Its first try is audited.
        return _attach(result, [*receipts, _write_receipt_for_sum(result, blocks, worker)])

    def _evaluate(
        self, n_blocks: int, blocks: Iterable[Block], worker: str, one_by_one: bool
    ) -> tuple[ShardResult[Any], list[Receipt]]:
        """Evaluate blocks alone if they may need a receipt, and others together, for speed."""
        if self._wants_only_sums and not one_by_one:
            return compute_sums(self.inner, n_blocks, blocks, worker), []
        watch = Stopwatch()
        total: TreeSum[Any] = TreeSum(n_blocks)
        receipts: list[Receipt] = []
        blas = ""

        def is_requested(block: Block) -> bool:
            if block.number in self.request.sampled:
                return True
            return self.request.covers_each_shard and all(each.is_trivial for each in receipts)

        def evaluate_alone(block: Block) -> ShardResult[Any]:
            try:
                result = compute_sums(self.inner, n_blocks, [block], worker)
            except NUMERICAL_ERRORS as error:
                setattr(error, _RECEIPT, write_receipt(describe_error(error), block, worker))
                raise
            answer = _get_answer(result)
            # Of the answers that are not finite, the first is enough.
            if is_requested(block) or (_are_finite(receipts) and not _is_sound(answer)):
                receipts.append(write_receipt(answer, block, worker))
            return result

        for is_alone, group in groupby(blocks, lambda block: one_by_one or is_requested(block)):
            results: Iterable[ShardResult[Any]]
            if is_alone:
                results = map(evaluate_alone, group)
            else:
                results = [compute_sums(self.inner, n_blocks, group, worker)]
            for result in results:
                total.update(result.nodes)
                blas = blas or result.blas
        return ShardResult(total.nodes, watch.seconds, worker, blas), receipts


def _attach(result: ShardResult[Any], receipts: Sequence[Receipt]) -> ShardResult[SumWithReceipts]:
    """Return a shard's result, with the receipts in the first of its sums."""
    (first_node, first), *others = result.nodes
    nodes = [(node, SumWithReceipts(answer)) for node, answer in others]
    return replace(result, nodes=[(first_node, SumWithReceipts(first, tuple(receipts))), *nodes])


def compute_sums(
    query: Query[A], n_blocks: int, blocks: Iterable[Block], worker: str
) -> ShardResult[A]:
    """Evaluate a query. Rounds and reruns all come here, which is where `Chaos` corrupts them."""
    return query.evaluate_shard(n_blocks, blocks, worker)


def compute_answer(query: Query[A], n_blocks: int, block: Block, worker: str) -> object:
    """Return the answer for one block, computed in the same way as in a round."""
    return _get_answer(compute_sums(query, n_blocks, [block], worker))


def describe_error(error: Exception) -> object:
    """Return the answer that stands for an error in an audit: the name of its type, and NaN.

    The NaN marks the answer as not finite. The message is left out, as it may depend on the worker.
    """
    return type(error).__name__, np.nan


def write_receipt(answer: object, block: Block, worker: str) -> Receipt:
    """Return the receipt for a block's answer."""
    digest = compute_digest(flatten(answer))
    return Receipt(
        worker=worker,
        block=block.number,
        checksum=digest.checksum,
        magnitude=digest.magnitude,
        is_finite=digest.is_finite and not is_marked_malformed(answer),
        kernels=identify_kernels(),
        memory_order=_get_memory_order(block.X),
        is_trivial=digest.magnitude == 0.0 or _is_weightless(block),
    )


def _is_weightless(block: Block) -> bool:
    return isinstance(block.sample_weight, np.ndarray) and not block.sample_weight.any()


def _get_memory_order(X: object) -> str:
    """Return "C" or "F", or "" for a strided view. Whatever is not an array counts as "C"."""
    if not isinstance(X, np.ndarray) or X.flags.c_contiguous:
        return "C"
    return "F" if X.flags.f_contiguous else ""


def get_receipt(error: BaseException) -> Receipt | None:
    """Return the receipt of the block that caused an error, which a round may have wrapped."""
    return getattr(error, _RECEIPT, None) or getattr(error.__cause__, _RECEIPT, None)


def _write_receipt_for_sum(result: ShardResult[A], blocks: Iterable[Block], worker: str) -> Receipt:
    """Return a receipt for the first sum that is not finite, in the name of its first block."""
    node, value = next((node, value) for node, value in result.nodes if not _is_sound(value))
    # A node of the `TreeSum` covers the index-th run of 2**level consecutive blocks.
    level, index = node
    blocks_of_node = (block for block in blocks if block.number // 2**level == index)
    return write_receipt(value, next(blocks_of_node), worker)


def _get_answer(result: ShardResult[A]) -> object:
    """Return the answer of a shard of one block. Its other nodes stand for skipped blocks."""
    return next((value for _, value in result.nodes if value is not None), None)


def is_marked_malformed(answer: object) -> bool:
    """Whether an answer says that it is malformed; see `dask_dml._engine.miscalculation`."""
    return getattr(answer, "is_malformed", False)


def _is_sound(answer: object) -> bool:
    return is_finite(answer) and not is_marked_malformed(answer)


def _has_sound_sums(result: ShardResult[A]) -> bool:
    return all(_is_sound(value) for _, value in result.nodes)


def _are_finite(receipts: Iterable[Receipt]) -> bool:
    return all(receipt.is_finite for receipt in receipts)
