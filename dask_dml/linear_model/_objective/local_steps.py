"""The queries of linear SGD: a block's steps, and its true loss at the end."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import issparse

from dask_dml._engine.data_summary import TARGET, DataSummary, EncodedBlock, EncodedQuery
from dask_dml._engine.query import Block, Query
from dask_dml._engine.sgd.local_sgd import LocalSteps, StepSums
from dask_dml._engine.sgd.shortfall import MAX_WHITENED, whiten
from dask_dml._engine.working_set import get_working_set, select_used_columns
from dask_dml._math import kernels
from dask_dml._math.matrix.csr_rows import CsrRows
from dask_dml._math.matrix.keyed import KeyedValues, Keys
from dask_dml._math.matrix.operations import BlockMatrix, as_csr, as_dense
from dask_dml._utils.batches import count_batch_rows, iter_batches
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.step_rule import StepRule

_SAMPLED_ROWS = 2_000


class Visits(NamedTuple):
    """The rows of a block that SGD visits."""

    order: NDArray[np.int64]  # indices of the rows
    target: Array  # `target[i]` is the target of row `order[i]`
    weight: Array  # of all rows of the block; empty if they are not weighted


class StepTotals(NamedTuple):
    """What some steps add up."""

    losses: Array  # of each output
    weighted_losses: Array
    rates: Array  # the sum of the scheduled learning rates, and that of the raised ones


class Walk(NamedTuple):
    """Where a block's steps of one round have led."""

    state: Array
    losses: Array  # the mean of each output
    length: float  # the sum of the learning rates
    sequential_length: float  # that sum if the steps of all blocks were taken one after another


@dataclass(frozen=True, kw_only=True, eq=False)
class LinearSteps(LocalSteps):
    """Takes SGD steps for K linear models of p features.

    `state` has the shape (S, K, p + 1). ``state[0]`` holds the parameters, with the intercept last.
    Up to three more arrays follow, each only if needed:

    - the running sum of the parameters, for averaged SGD;
    - the cumulative L1 penalty that each coefficient is due;
    - the previous step, for momentum.

    ``state[0]`` does not include the L1 penalty, which is applied after the blocks are averaged.
    Otherwise a coefficient would be zero only if it were in every block. See Yuan, Zaheer & Reddi
    2021, "Federated composite optimization".
    """

    rule: StepRule
    # The class weights of K binary problems, shape (K, 2). Each row holds the weight of the
    # negative class and the weight of the positive class.
    class_weight: Array

    what = "one step per sample"
    reads = frozenset({"X", "kept"})
    is_aggregate = True

    @property
    def has_validation(self) -> bool:
        return self.schedule.validation_fraction > 0.0

    @property
    def theta(self) -> Array:
        """The model if training ends before this query, shape (K, p + 1)."""
        return self.rule.average(self.state, self.stop)

    def penalty(self, state: Array) -> Array:
        return self.rule.penalty(self.rule.compute_parameters(state))

    def __call__(self, block: Block) -> StepSums:
        """Take this block's steps. Return its new state and mean losses, times its row count."""
        encoded = EncodedBlock(block.X, *block.kept[TARGET])
        n_rows = len(encoded.target)
        walk = self.walk(encoded, self.schedule.select_rows(block.number, n_rows, self.part))
        return StepSums(n_rows, n_rows * walk.state, n_rows * walk.losses)

    def walk(self, encoded: EncodedBlock, order: NDArray[np.int64]) -> Walk:
        """Take steps on the rows in ``order``.

        The losses are those of the validation rows if rows are set aside, and otherwise those seen
        during the steps.
        """
        n_rows = len(encoded.target)
        state = self.state.copy()
        rate_factor = self.schedule.compute_rate_factor(n_rows, self.part)
        rule = self.rule._replace(eta=self.eta, eta_factor=rate_factor)
        n_batches = max(math.ceil(len(order) / rule.batch_size), 1)
        # Every block advances the global step count from `start` to `stop`.
        pace = (self.stop - self.start) / n_batches
        totals = _run_kernel(
            rule, encoded, self.class_weight, order=order, state=state, clock=self.start, pace=pace
        )
        scheduled_sum, raised_sum = totals.rates.tolist()
        n_measured = len(order)
        if self.has_validation:
            held_out = np.flatnonzero(self.schedule.mark_validation_rows(n_rows))
            n_measured = len(held_out)
            theta = rule.compute_parameters(state)
            totals = _run_kernel(
                rule.for_loss_only(), encoded, self.class_weight, order=held_out, state=theta[None]
            )
        # As in scikit-learn, the stopping rule ignores the weights.
        mean_losses = totals.losses / max(n_measured, 1)
        return Walk(state, mean_losses, length=raised_sum, sequential_length=pace * scheduled_sum)


@dataclass(frozen=True, eq=False)
class SumLosses(EncodedQuery[Array]):
    """Returns the weighted loss at each of some points, summed over rows and outputs."""

    rule: StepRule
    class_weight: Array
    points: Sequence[Array]

    what = "true loss"
    is_aggregate = True

    def __call__(self, block: Block) -> Array:
        """Return the block's total weighted loss at each of `points`."""
        # The SGD kernel computes the losses, with a rule that takes no steps.
        rule = self.rule.for_loss_only()
        encoded, terms = open_block(block)
        order = np.arange(len(encoded.target))
        loss_sums = []
        for point in self.points:
            state = point[None].take(terms, axis=2).astype(np.float64, copy=False)
            totals = _run_kernel(rule, encoded, self.class_weight, order=order, state=state)
            loss_sums.append(totals.weighted_losses.sum())
        return np.array(loss_sums)


@dataclass(frozen=True, eq=False)
class SumGradients(EncodedQuery[Any]):
    """Returns the weighted loss and its gradient, summed over rows."""

    rule: StepRule
    class_weight: Array
    point: Array

    what = "true loss and gradient"
    is_aggregate = True

    def __call__(self, block: Block) -> tuple[float, Array | KeyedValues]:
        encoded, terms = open_block(block)
        point = self.point.take(terms, axis=1)
        gradient_sum = np.zeros_like(point)
        loss_sum = 0.0
        for rows in iter_batches(np.arange(len(encoded.target)), count_batch_rows(len(point))):
            # The SGD kernel subtracts `eta` times a batch's mean gradient. If `eta` is the number
            # of rows, that is the sum of their gradients.
            rule = self.rule.for_loss_only()._replace(eta=float(len(rows)), batch_size=len(rows))
            state = point[None].copy()
            totals = _run_kernel(rule, encoded, self.class_weight, order=rows, state=state)
            gradient_sum += point - state[0]  # The kernel has moved `state` in place.
            loss_sum += float(totals.weighted_losses.sum())
        if get_working_set(block) is None:
            return loss_sum, gradient_sum
        return loss_sum, KeyedValues(terms, gradient_sum)


@dataclass(frozen=True, eq=False)
class SampleGram(Query[Array]):
    """Returns the Gram matrix of some rows of one block, with a last column for the intercept."""

    block: int
    has_intercept: bool

    what = "correlations of the features"
    reads = frozenset({"X", "kept"})
    is_aggregate = True

    def needed_blocks(self) -> list[int]:
        return [self.block]

    def __call__(self, block: Block) -> Array:
        """Return the Gram matrix of evenly spaced rows of the block, with the intercept last."""
        X = select_used_columns(block)
        n_rows = X.shape[0]
        rows = np.arange(0, n_rows, math.ceil(n_rows / _SAMPLED_ROWS))
        X = as_csr(X) if issparse(X) else X
        features = np.asarray(as_dense(X[rows]), np.float64)
        intercept_column = np.full(len(rows), 1.0 if self.has_intercept else 0.0)
        design = np.column_stack([features, intercept_column])
        # Unlike a matrix product, this does not depend on the BLAS library.
        return np.asarray(np.einsum("ij,ik->jk", design, design))


@dataclass(frozen=True, eq=False)
class LinearObjective:
    """The mean loss plus the penalty, averaged over the outputs; see `TrueObjective`."""

    run_query: Callable[[Query[Any]], Any]
    summary: DataSummary
    rule: StepRule
    class_weight: Array

    def differentiate(self, point: Array) -> tuple[float, Array]:
        """Return the objective, which is a mean over the outputs, and its gradient."""
        n_outputs = len(point)
        loss_sum, gradient = self.run_query(SumGradients(self.rule, self.class_weight, point))
        if isinstance(gradient, KeyedValues):
            gradient = gradient.to_array(point.shape[1])
        gradient = gradient / self.summary.n_rows + self.rule.differentiate_penalty(point)
        return self._compute_objective(loss_sum, point), gradient / n_outputs

    def evaluate(self, points: Sequence[Array]) -> Array:
        # The points of a sparse model may be large, and are compared to a few digits only.
        dtype = np.float64 if self.summary.columns is None else np.float32
        sent: list[Any] = [point.astype(dtype, copy=False) for point in points]
        losses = self.run_query(SumLosses(self.rule, self.class_weight, sent))
        return np.array(list(map(self._compute_objective, losses, points)))

    def list_directions(self, point: Array, gradient: Array) -> list[Array]:
        """Return the gradient for standardized features and, if they are few, for whitened ones."""
        directions = [self._standardize(gradient)]
        if point.shape[1] <= MAX_WHITENED:
            largest_block = int(np.argmax(self.summary.row_chunks))
            query = SampleGram(largest_block, self.rule.has_intercept)
            directions.append(whiten(gradient, self.run_query(query)))
        return directions

    def _standardize(self, gradient: Array) -> Array:
        """Return the direction that the gradient would have if the features were standardized."""
        mean = self.summary.mean
        center = mean if self.rule.has_intercept else np.zeros_like(mean)
        curvatures = self.summary.variance + (mean - center) ** 2 + self.rule.strength
        intercept_gradient = gradient[:, -1]
        centered_gradient = gradient[:, :-1] - intercept_gradient[:, None] * center
        coef_step = centered_gradient / np.where(curvatures == 0.0, np.inf, curvatures)
        intercept_step = intercept_gradient - (coef_step * center).sum(axis=1)
        return np.column_stack([coef_step, intercept_step])

    def _compute_objective(self, loss_sum: float, point: Array) -> float:
        """Return the objective: the mean loss plus the penalty, averaged over the outputs."""
        return float(loss_sum / self.summary.n_rows + self.rule.penalty(point).sum()) / len(point)


def open_block(block: Block) -> tuple[EncodedBlock, Keys]:
    """Return a block's rows, and the model's terms for their columns and for the intercept."""
    own = get_working_set(block)
    if own is None:
        return EncodedBlock(block.X, *block.kept[TARGET]), np.arange(block.X.shape[1] + 1)
    return EncodedBlock(own.X, *block.kept[TARGET]), own.list_terms(own.n_used + 1)


def _run_kernel(
    rule: StepRule,
    block: EncodedBlock,
    class_weight: Array,
    *,
    order: NDArray[np.int64],
    state: Array,
    clock: float = 1.0,
    pace: float = 1.0,
) -> StepTotals:
    """Run SGD over the rows in `order`, updating `state` in place.

    The global step count starts at `clock`, and advances by `pace` with each mini-batch.
    """
    visits = Visits(
        order=order,
        target=block.target[order].astype(np.float64),
        weight=np.empty(0) if block.weight is None else block.weight,
    )
    n_outputs = state.shape[1]
    totals = StepTotals(np.zeros(n_outputs), np.zeros(n_outputs), rates=np.zeros(2))
    X = _to_kernel_rows(block.X)
    kernels.run_steps(X, visits, rule, class_weight, clock, pace, state, totals)
    return totals


def _to_kernel_rows(X: BlockMatrix) -> NDArray[np.floating] | CsrRows:
    if isinstance(X, np.ndarray):
        return np.ascontiguousarray(X, np.float32 if X.dtype == np.float32 else np.float64)
    return CsrRows.of(as_csr(X))
