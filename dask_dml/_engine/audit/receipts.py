"""The evaluation of a shard on a worker, with receipts for some of its blocks' answers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import NamedTuple

import numpy as np

from dask_dml._engine.audit.answers import compute_digest, flatten, is_finite
from dask_dml._engine.environment import identify_kernels
from dask_dml._engine.query import A, Block, Query, Receipt, ShardResult
from dask_dml._engine.sums import TreeSum
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.errors import FitError

# Wrong numbers can cause these errors, so they are audited like answers.
NUMERICAL_ERRORS = (ArithmeticError, FitError, LookupError, ValueError)
# The attribute in which such an error carries its receipt to the driver.
_RECEIPT = "dml_receipt"


class ReceiptRequest(NamedTuple):
    """The blocks for which the driver wants receipts. An answer that is not finite gets one too."""

    blocks: Collection[int]
    # Whether the answers are likely to be finite, so that it is enough to look at their sums.
    expects_finite: bool

    def wants(self, block: Block, answer: object, earlier: Sequence[Receipt]) -> bool:
        """Whether an answer needs a receipt, given those that the same task has written so far."""
        if block.number in self.blocks:
            return True
        # A block whose weights are all 0 proves nothing. Its receipt tells the driver to avoid it,
        # and further blocks that are evaluated alone get receipts until one has weight.
        lacks_proof = bool(earlier) and all(receipt.is_weightless for receipt in earlier)
        if lacks_proof or _is_weightless(block):
            return True
        # Of the answers that are not finite, the first is enough.
        return _are_finite(earlier) and not is_finite(answer)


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
        is_finite=digest.is_finite,
        kernels=identify_kernels(),
        memory_order=_get_memory_order(block.X),
        is_weightless=_is_weightless(block),
    )


def _is_weightless(block: Block) -> bool:
    return isinstance(block.sample_weight, np.ndarray) and not block.sample_weight.any()


def _get_memory_order(X: object) -> str:
    """Return "C" or "F", or "" for a strided view. Whatever is not an array counts as "C"."""
    if not isinstance(X, np.ndarray) or X.flags.c_contiguous:
        return "C"
    return "F" if X.flags.f_contiguous else ""


def get_receipts(error: BaseException) -> list[Receipt]:
    """Return a list with the receipt of the block that caused an error, or an empty list."""
    return [getattr(error, _RECEIPT)] if hasattr(error, _RECEIPT) else []


def evaluate_with_receipts(
    query: Query[A],
    n_blocks: int,
    blocks: Iterable[Block],
    worker: str,
    request: ReceiptRequest | None,
) -> ShardResult[A]:
    """Evaluate a query on a shard, and add the receipts that ``request`` asks for, if any.

    The ``blocks`` may be iterated again, to find the one that caused an error, a NaN or an
    infinity.
    """
    if request is None:
        return compute_sums(query, n_blocks, blocks, worker)
    request = request._replace(blocks=set(request.blocks))
    evaluate = partial(_evaluate_in_groups, query, n_blocks, blocks, worker)
    if not request.expects_finite:
        return evaluate(request)

    # Most blocks are evaluated together. If that goes wrong, they are repeated one by one.
    one_by_one = request._replace(expects_finite=False)
    try:
        result = evaluate(request)
    except NUMERICAL_ERRORS as error:
        if not get_receipts(error):
            evaluate(one_by_one)  # This raises the error again, with the receipt of its block.
        raise
    is_culprit_known = not _are_finite(result.receipts)
    if _has_finite_sums(result) or is_culprit_known:
        return result

    # Evaluating the shard again tells which block's answer is not finite.
    again = evaluate(one_by_one)
    if not _has_finite_sums(again):
        return again
    # Now the sums are finite, so this worker has contradicted itself. Its first try is audited.
    receipt = _write_receipt_for_sum(result, blocks, worker)
    return replace(result, receipts=[*result.receipts, receipt])


def _write_receipt_for_sum(result: ShardResult[A], blocks: Iterable[Block], worker: str) -> Receipt:
    """Return a receipt for the first sum that is not finite, in the name of its first block."""
    node, value = next((node, value) for node, value in result.nodes if not is_finite(value))
    # A node of the `TreeSum` covers the index-th run of 2**level consecutive blocks.
    level, index = node
    blocks_of_node = (block for block in blocks if block.number // 2**level == index)
    return write_receipt(value, next(blocks_of_node), worker)


def _evaluate_in_groups(
    query: Query[A], n_blocks: int, blocks: Iterable[Block], worker: str, request: ReceiptRequest
) -> ShardResult[A]:
    """Evaluate blocks alone if they may need a receipt, and others together, which is faster."""
    watch = Stopwatch()
    total: TreeSum[A] = TreeSum(n_blocks)
    receipts: list[Receipt] = []
    blas = ""

    def evaluate_alone(block: Block) -> ShardResult[A]:
        try:
            result = compute_sums(query, n_blocks, [block], worker)
        except NUMERICAL_ERRORS as error:
            setattr(error, _RECEIPT, write_receipt(describe_error(error), block, worker))
            raise
        answer = _get_answer(result)
        if request.wants(block, answer, receipts):
            receipts.append(write_receipt(answer, block, worker))
        return result

    def may_need_receipt(block: Block) -> bool:
        return block.number in request.blocks or not request.expects_finite

    for is_one_by_one, group in groupby(blocks, may_need_receipt):
        results: Iterable[ShardResult[A]]
        if is_one_by_one:
            results = map(evaluate_alone, group)
        else:
            results = [compute_sums(query, n_blocks, group, worker)]
        for result in results:
            total.update(result.nodes)
            blas = blas or result.blas
    return ShardResult(total.nodes, watch.seconds, worker, blas, receipts=receipts)


def _get_answer(result: ShardResult[A]) -> object:
    """Return the answer of a shard of one block. Its other nodes stand for skipped blocks."""
    return next((value for _, value in result.nodes if value is not None), None)


def _has_finite_sums(result: ShardResult[A]) -> bool:
    return is_finite([value for _, value in result.nodes])


def _are_finite(receipts: Iterable[Receipt]) -> bool:
    return all(receipt.is_finite for receipt in receipts)
