"""Stochastic gradient descent on the rows of one block, from parameters that all blocks share."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import EncodedBlock, EncodedQuery
from dask_dml._engine.query import SumRecord
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import as_csr
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.step_rule import CONSTANT, StepRule


@dataclass(frozen=True, slots=True)
class StepSums(SumRecord):
    """Results of the steps on one block, times its rows, or the sums over several blocks."""

    n_rows: int
    state: Array  # shape (S, K, p + 1)
    # Mean loss of the rows, each before its step; that of the held out rows if there are any.
    losses: Array  # shape (K,)


@dataclass(frozen=True, slots=True, eq=False)
class StepRequest(EncodedQuery[StepSums]):
    """Asks every block to take steps on some of its rows."""

    rule: StepRule
    # Weights of the rows outside and inside the class of each output. Shape (K, 2).
    class_weight: Array
    seed: int
    is_shuffled: bool
    held_out_share: float  # share of the rows whose losses are watched, and that take no steps
    # The first table has the parameters: a row for each output, and the intercepts last. Others
    # follow if the rule needs them: sums of parameters over the averaged steps, the L1 penalty that
    # was applied, and the last step (momentum). Shape (S, K, p + 1).
    state: Array
    # Numbers of the first step and of the one after the last, counted over all blocks. The size of
    # a step depends on its number.
    start: float = 1.0
    stop: float = 1.0
    epoch: int = 0
    # Each block takes steps on its rows ``first::stride``.
    first: int = 0
    stride: int = 1

    what = "a step for each row"
    is_aggregate = True

    @property
    def share(self) -> float:
        return 1.0 / self.stride

    def evaluate(self, block: EncodedBlock) -> StepSums:
        """Take the steps of one block."""
        n_rows = len(block.target)
        order, held_out = self._order(n_rows)
        state = self.state.copy()
        losses = self._run(self.rule, block, order, state)
        if self.held_out_share:
            at_rest = self.rule._replace(
                schedule=CONSTANT, eta=0.0, absolute=0.0, momentum=0.0, average_from=0.0
            )
            losses = self._run(at_rest, block, held_out, state[:1])
        return StepSums(n_rows, n_rows * state, n_rows * losses)

    def _order(self, n_rows: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return the rows to train on, in their order, and those that are held out."""
        rows = np.arange(self.first, n_rows, self.stride)
        held_out = rows[:0]
        if self.held_out_share:
            draws = np.random.default_rng(self.seed).permutation(n_rows)
            is_held_out = draws < self.held_out_share * n_rows
            held_out, rows = np.flatnonzero(is_held_out), rows[~is_held_out[rows]]
        if self.is_shuffled:
            rows = np.random.default_rng((self.seed, self.epoch, self.first)).permutation(rows)
        return rows, held_out

    def _run(
        self, rule: StepRule, block: EncodedBlock, order: NDArray[np.int64], state: Array
    ) -> Array:
        """Change `state` by a step for each row, and return their mean losses."""
        from dask_dml.linear_model._kernels.steps import stepper

        data, indices, indptr = _plain_rows(block.X)
        target = block.target[order].astype(np.float64)
        weight = np.empty(0) if block.weight is None else block.weight
        clock = (
            self.start,
            (self.stop - self.start) / max(math.ceil(len(order) / rule.batch_size), 1),
        )
        losses = np.zeros(state.shape[1])
        take_steps = stepper(data.dtype, indices.dtype)
        rows = data, indices, indptr, target, weight, order
        take_steps(rule, *rows, self.class_weight, *clock, state, losses)
        return losses / max(len(order), 1)


def _plain_rows(X: Any) -> tuple[NDArray[Any], NDArray[Any], NDArray[Any]]:
    """Return values, columns and row pointers; the last two are empty for dense rows."""
    if isinstance(X, np.ndarray):
        values = np.ascontiguousarray(X, np.float32 if X.dtype == np.float32 else np.float64)
        return values.reshape(-1), np.empty(0, np.int32), np.empty(0, np.int32)
    rows = as_csr(X.to_csr() if isinstance(X, CategoricalBlock) else X)
    return rows.data, rows.indices, rows.indptr
