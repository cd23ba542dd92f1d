"""Computing a block's answer again, from its source, in another process."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from dask_dml._data.blocks.block_source import BlockLoader, RawBlock, read_ahead
from dask_dml._engine.audit.answers import (
    Arrays,
    estimate_tolerances,
    jitter,
    reduce_to_totals,
)
from dask_dml._engine.audit.receipts import (
    NUMERICAL_ERRORS,
    Receipt,
    compute_answer,
    describe_error,
    write_receipt,
)
from dask_dml._engine.flatten import flatten
from dask_dml._engine.query import Block, Query, Step
from dask_dml._utils.stopwatch import Stopwatch

# After this many seconds, a worker repeats a computation no more than `_MIN_REPEATS` times.
_REPEATING_S = 2.0
_MIN_REPEATS = 3

# A copy of each block, or the function that reads it.
Sources = Mapping[int, RawBlock | BlockLoader]


class Computation(NamedTuple):
    """All that determines an answer, apart from the block's data."""

    query: Query[Any]
    block: int
    steps: Sequence[Step]  # those that had run before the query
    shows_only_totals: bool = False  # whether the answer's arrays must stay on the worker


@dataclass(frozen=True)
class Rerun:
    """What a worker got when it did a computation again."""

    receipts: Sequence[Receipt]  # one for each time
    # Only `rerun_in_detail` returns the flattened answer, and its `estimate_tolerances`.
    arrays: Arrays = ()
    tolerances: Sequence[float] = ()

    @property
    def receipt(self) -> Receipt:
        """The receipt of the first time, to which ``arrays`` belong."""
        return self.receipts[0]

    @property
    def has_failed(self) -> bool:
        """Whether the answer has no finite number, as after an error."""
        return not self.receipt.is_finite and self.receipt.magnitude == 0.0

    @property
    def is_repeatable(self) -> bool:
        """Whether the worker got the same answer each time."""
        return len({receipt.checksum for receipt in self.receipts}) == 1


def rerun(
    computations: Sequence[Computation], sources: Sources, n_blocks: int, worker: str
) -> list[Rerun]:
    """Do each computation once, on a block that is read afresh.

    The computations of a block must be adjacent and oldest first, since they share one read.
    """
    groups = [list(group) for _, group in groupby(computations, attrgetter("block"))]
    block_numbers = [group[0].block for group in groups]
    reruns = []
    raw_blocks = read_ahead((sources[number] for number in block_numbers), n_ahead=0)
    for number, group in zip(block_numbers, groups, strict=True):
        block = _FreshBlock(number, next(raw_blocks), n_blocks, worker)
        for computation in group:
            receipt = block.write_receipt(block.evaluate(computation))
            reruns.append(Rerun([receipt]))
        del block  # free the memory before the next read
    return reruns


def rerun_in_detail(
    computations: Sequence[Computation],
    sources: Sources,
    n_blocks: int,
    worker: str,
    *,
    max_repeats: int,
) -> list[Rerun]:
    """Do each computation up to ``max_repeats`` times, and return its answer too."""
    return [
        _repeat(computation, sources[computation.block], n_blocks, worker, max_repeats=max_repeats)
        for computation in computations
    ]


def _repeat(
    computation: Computation,
    source: RawBlock | BlockLoader,
    n_blocks: int,
    worker: str,
    max_repeats: int,
) -> Rerun:
    """Compute an answer, estimate how much rounding may change it, and see whether it recurs."""

    def open_block(raw: RawBlock) -> _FreshBlock:
        return _FreshBlock(computation.block, raw, n_blocks, worker)

    watch = Stopwatch()
    # 1. Compute the answer.
    raw = source if isinstance(source, RawBlock) else source()
    block = open_block(raw)
    answer = block.evaluate(computation)
    receipts = [block.write_receipt(answer)]
    arrays = deepcopy(flatten(answer))

    # 2. Compute it from slightly changed inputs, to see how sensitive it is to rounding.
    with np.errstate(all="ignore"):
        # The target is left alone, since it may hold labels.
        block = open_block(raw._replace(X=jitter(deepcopy(raw.X))))
        jittered_answer = block.evaluate(computation._replace(query=jitter(computation.query)))
    tolerances = estimate_tolerances(arrays, flatten(jittered_answer))
    if computation.shows_only_totals:
        arrays, tolerances = reduce_to_totals(arrays, tolerances)
    del raw, block  # free the memory before the next read

    # 3. Repeat the original computation, as often as time permits.
    while len(receipts) < max_repeats:
        if len(receipts) >= _MIN_REPEATS and watch.seconds > _REPEATING_S:
            break
        (repeated,) = rerun([computation], {computation.block: source}, n_blocks, worker)
        receipts.append(repeated.receipt)
    return Rerun(receipts, arrays, tolerances)


class _FreshBlock:
    """A block that has just been read, and catches up with the steps as it is asked."""

    def __init__(self, number: int, raw: RawBlock, n_blocks: int, worker: str) -> None:
        self._block = Block(number, *raw)
        self._n_blocks = n_blocks
        self._worker = worker
        self._n_steps = 0

    def evaluate(self, computation: Computation) -> object:
        """Run the steps that the block still lacks, and return its answer to the query.

        A numerical error is returned as an answer; see `describe_error`.
        """
        try:
            self._block = self._block.after(computation.steps[self._n_steps :])
            self._n_steps = max(len(computation.steps), self._n_steps)
            return compute_answer(computation.query, self._n_blocks, self._block, self._worker)
        except NUMERICAL_ERRORS as error:
            return describe_error(error)

    def write_receipt(self, answer: object) -> Receipt:
        return write_receipt(answer, self._block, self._worker)
