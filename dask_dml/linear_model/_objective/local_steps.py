"""Local SGD: each block starts from the shared parameters and takes steps on its own rows."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import EncodedBlock, EncodedQuery
from dask_dml._engine.local_sgd import StepSums
from dask_dml._matrix.operations import as_csr
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.step_rule import CONSTANT, StepRule


@dataclass(frozen=True, slots=True, eq=False)
class StepRequest(EncodedQuery[StepSums]):
    """Query that makes every block take SGD steps on some of its rows; see `LocalSteps`."""

    rule: StepRule
    # The class weights of K binary problems, shape (K, 2). Each row holds the weight of the
    # negative class and the weight of the positive class.
    class_weight: Array
    seed: int
    is_shuffled: bool
    # Fraction of the rows that are set aside to compute the validation loss.
    validation_fraction: float
    # The SGD state for K outputs and p features, shape (S, K, p + 1). `state[0]` holds the
    # parameters, with the intercept last. Up to three more arrays follow, each only if needed:
    # - the running sum of the parameters, for averaged SGD;
    # - the cumulative L1 penalty applied so far;
    # - the previous step, for momentum.
    state: Array
    max_full_steps: float = math.inf  # see `find_max_full_steps`
    # This request covers the step numbers from `start` up to but excluding `stop`, counted over all
    # blocks. The learning rate depends on the step number.
    start: float = 1.0
    stop: float = 1.0
    epoch: int = 0
    # Each block takes steps on its rows ``first::stride``.
    first: int = 0
    stride: int = 1

    what = "one step per sample"
    is_aggregate = True

    @property
    def share(self) -> float:
        return 1.0 / self.stride

    @property
    def batch_size(self) -> int:
        return self.rule.batch_size

    @property
    def has_validation(self) -> bool:
        return self.validation_fraction > 0.0

    def with_eta(self, eta: float) -> Self:
        return replace(self, rule=self.rule._replace(eta=eta))

    def penalty(self, parameters: Array) -> Array:
        return self.rule.penalty(parameters)

    def evaluate(self, block: EncodedBlock) -> StepSums:
        """Run SGD on one block."""
        n_rows = len(block.target)
        order, validation = self._order(n_rows)
        state = self.state.copy()
        n_steps = max(math.ceil(n_rows / self.batch_size), 1)
        rule = self.rule._replace(eta_factor=min(self.max_full_steps / n_steps, 1.0))
        losses = self._run(rule, block, order, state)
        if self.validation_fraction:
            no_update_rule = self.rule._replace(
                schedule=CONSTANT, eta=0.0, absolute=0.0, momentum=0.0, average_from=0.0
            )
            losses = self._run(no_update_rule, block, validation, state[:1])
        return StepSums(n_rows, n_rows * state, n_rows * losses)

    def _order(self, n_rows: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return the indices of the training and validation rows, in the order SGD visits them."""
        rows = np.arange(self.first, n_rows, self.stride)
        validation = rows[:0]
        if self.validation_fraction:
            draws = np.random.default_rng(self.seed).permutation(n_rows)
            is_validation = draws < self.validation_fraction * n_rows
            validation, rows = np.flatnonzero(is_validation), rows[~is_validation[rows]]
        if self.is_shuffled:
            rows = np.random.default_rng((self.seed, self.epoch, self.first)).permutation(rows)
        return rows, validation

    def _run(
        self, rule: StepRule, block: EncodedBlock, order: NDArray[np.int64], state: Array
    ) -> Array:
        """Run SGD over the rows in `order`, updating `state` in place; return the mean losses."""
        from dask_dml.linear_model._kernels.steps import StepRows, stepper

        data, indices, indptr = _to_kernel_arrays(block.X)
        target = block.target[order].astype(np.float64)
        weight = np.empty(0) if block.weight is None else block.weight
        clock = (
            self.start,
            (self.stop - self.start) / max(math.ceil(len(order) / rule.batch_size), 1),
        )
        losses = np.zeros(state.shape[1])
        take_steps = stepper(data.dtype, indices.dtype)
        rows = StepRows(data, indices, indptr, weight, order, target)
        take_steps(rule, rows, self.class_weight, *clock, state, losses)
        return losses / max(len(order), 1)


def _to_kernel_arrays(X: Any) -> tuple[NDArray[Any], NDArray[Any], NDArray[Any]]:
    """Return the CSR arrays (data, indices, indptr); the last two are empty for dense input."""
    if isinstance(X, np.ndarray):
        values = np.ascontiguousarray(X, np.float32 if X.dtype == np.float32 else np.float64)
        return values.reshape(-1), np.empty(0, np.int32), np.empty(0, np.int32)
    rows = as_csr(X)
    return rows.data, rows.indices, rows.indptr
