"""Queries for linear models: data summaries, per-block gradients and sums for standard errors.

The first pass over the data (the data summary) can also draw a random subsample of the rows, and
compute the moments (means and scatter matrix) of the features and target. From the moments, the
squared loss, its gradient and its Hessian follow for any coefficients, without another pass.

Per-block gradients reveal blocks that disagree with the rest. A coordinate-wise trimmed mean (Yin
et al. 2018) discards the blocks with the lowest and highest values, so a few blocks with arbitrary
values have only a limited effect on the result.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self, cast

import numpy as np
from numpy.typing import NDArray
from scipy.special import gammaln, xlogy

from dask_dml._data.block_source import RawBlock
from dask_dml._engine.data_summary import (
    DataSummary,
    DataSummaryQuery,
    EncodedBlock,
    EncodedQuery,
    aligned_weight,
)
from dask_dml._engine.query import Block, ShardResult, SumRecord, values_of
from dask_dml._loss.losses import (
    DevianceLoss,
    Loss,
    LossTerms,
    SquaredLoss,
)
from dask_dml._matrix.column_groups import compute_predecessors
from dask_dml._matrix.operations import BlockMatrix, matrix_nbytes
from dask_dml._matrix.sampling import sample_rows
from dask_dml._matrix.statistics import Moments
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._objective.block_sums import Statistics, block_statistics
from dask_dml.linear_model._objective.request import Request

# `block_moments` centres a block on the mean of its first `_PILOT_ROWS` rows. Using the exact mean
# would take an extra pass over the block.
_PILOT_ROWS = 256
_SAMPLE_SEED = 20091
# The trimmed mean discards the lowest values and the highest values, this fraction of each.
# Each block counts in proportion to its number of rows.
_TRIM_FRACTION = 0.25
# Each block's gradient lies at some distance from the trimmed mean of all blocks. A block is
# flagged if its distance exceeds this multiple of the median distance. In simulations with four or
# more equal blocks, false alarms occurred in at most 3 of 2,000 fits with two coefficients, and in
# none with five coefficients.
_DISAGREEMENT_FACTOR = 10.0
_MIN_BLOCKS = 4
# Samples with zero weight can have arbitrarily large raw predictions. Clipping at this value keeps
# the squares of their predicted means from overflowing.
_MAX_INFERENCE_RAW_PREDICTION = 150.0


# -- data summary ---------------------------------------------------------------------------------


@dataclass(frozen=True)
class JointMoments(Moments):
    """The moments of p features followed by T targets, with a full scatter matrix.

    The scatter is ``sum_i s_i (x_i - mean) (x_i - mean)^T``, of shape (p + T, p + T). Entries that
    pair two different targets are meaningless.
    """

    n_rows: int = 0
    n_targets: int = 1

    def __add__(self, other: Self) -> Self:
        return replace(super().__add__(other), n_rows=self.n_rows + other.n_rows)

    @staticmethod
    def _square(deviation: Any, weight: Any) -> Any:
        return weight * np.outer(deviation, deviation)

    def select_target(self, number: int) -> Self:
        """Return the moments of all features and a single target."""
        n_columns = len(self.mean) - self.n_targets
        kept = np.append(np.arange(n_columns), n_columns + number)
        scatter = self.scatter[np.ix_(kept, kept)]
        return replace(self, mean=self.mean[kept], scatter=scatter, n_targets=1)

    def statistics(self, request: Request) -> Statistics:
        """Compute the squared loss and its derivatives from the moments, without reading any data.

        The moments must have a single target. The absolute error of the loss is about 1e-16 times
        the sum of squares of the target and the predictions. Precision is therefore lost when the
        residuals are much smaller than the target and the predictions.
        """
        n_columns, n_terms = len(request.center), request.theta.shape[1]
        coef, constant = request.theta[0, :n_columns], request.theta[0, n_columns:].sum()
        delta = self.mean[:-1] - request.center
        mean_residual = float(coef @ delta + constant - self.mean[-1])
        along = self.scatter[:, :-1] @ coef - self.scatter[:, -1]
        square = float(along[:-1] @ coef - along[-1])
        # The intercept acts as a column of ones, which has mean one and no scatter.
        mean = np.append(delta, np.ones(n_terms - n_columns))
        gradient = (self.weight * mean_residual) * mean
        gradient[:n_columns] += along[:-1]
        gram = None
        if request.order == 2:
            gram = self.weight * (mean[:, None] * mean)
            gram[:n_columns, :n_columns] += self.scatter[:-1, :-1]
        loss = 0.5 * (square + self.weight * mean_residual**2)
        return Statistics(self.n_rows, loss, gradient[None], gram)


def block_moments(
    X: BlockMatrix, target: NDArray[np.generic], weight: Array | None
) -> JointMoments:
    """Compute the means and the scatter matrix of one block's features and targets.

    The target has shape (n,) or (n, T).
    """
    n_columns = X.shape[1]
    values: Array = np.require(target, np.float64, ["C", "A"])
    targets = np.ascontiguousarray(values.T) if values.ndim == 2 else values[None]
    n_targets = len(targets)
    size = n_columns + n_targets
    first = np.arange(min(len(values), _PILOT_ROWS))
    if weight is not None:
        first = np.flatnonzero(weight > 0.0)[:_PILOT_ROWS]
    if not len(first):
        return JointMoments(0.0, np.zeros(size), np.zeros((size, size)), len(values), n_targets)
    # Reuse the squared-loss kernel to sum the columns. With zero coefficients and a target of -1,
    # every residual is 1, so the gradient equals the column sums.
    ones = Request(SquaredLoss(), np.zeros((1, n_columns)), np.zeros(n_columns), 1)
    center = block_statistics(ones, X[first], -np.ones(len(first)), None).gradient[0] / len(first)
    shifts = np.array([math.fsum(each[first]) / len(first) for each in targets])
    products, column_sums = np.zeros((size, size)), np.zeros(size)
    total = 0.0
    for number, (each, shift) in enumerate(zip(targets, shifts, strict=True), start=n_columns):
        # With `shift` as the intercept, the residual is ``shift - y``, which centres the target
        # without copying it.
        theta = np.append(np.zeros(n_columns), shift)[None]
        request = Request(SquaredLoss(), theta, center, 2 if number == n_columns else 1)
        sums = block_statistics(request, X, each, weight)
        if sums.gram is not None:
            total = float(sums.gram[-1, -1])
            products[:n_columns, :n_columns] = sums.gram[:-1, :-1]
            column_sums[:n_columns] = sums.gram[-1, :-1]
        products[number, :n_columns] = products[:n_columns, number] = -sums.gradient[0, :-1]
        products[number, number], column_sums[number] = 2.0 * sums.loss, -sums.gradient[0, -1]
    mean = column_sums / total
    scatter = products - total * (mean[:, None] * mean)
    return JointMoments(total, mean + np.append(center, shifts), scatter, len(values), n_targets)


@dataclass(frozen=True)
class LinearDataSummary(DataSummary):
    """A `DataSummary` that can also hold a random subsample and the data's second moments."""

    sample: tuple[RawBlock, ...] = ()  # rows drawn from each block, in block order
    moments: JointMoments | None = None  # moments of the features and target, for least squares
    # Reveals the one-hot groups of sparse or categorical data; see `compute_predecessors`.
    predecessors: NDArray[np.intp] | None = None

    def __add__(self, other: Self) -> Self:
        moments = None
        if self.moments is not None and other.moments is not None:
            moments = self.moments + other.moments
        predecessors = None
        if self.predecessors is not None and other.predecessors is not None:
            predecessors = np.maximum(self.predecessors, other.predecessors)
        return replace(
            super().__add__(other),
            sample=self.sample + other.sample,
            moments=moments,
            predecessors=predecessors,
        )

    def split_targets(self) -> list[Self]:
        summaries = super().split_targets()
        if self.moments is None or not self.targets:
            return summaries
        return [
            replace(each, moments=self.moments.select_target(number))
            for number, each in enumerate(summaries)
        ]

    @property
    def nbytes(self) -> int:
        sampled = sum(rows.y.nbytes + matrix_nbytes(rows.X) for rows in self.sample)
        optional = (self.moments, self.predecessors)
        return super().nbytes + sampled + sum(part.nbytes for part in optional if part is not None)


@dataclass(frozen=True)
class LinearDataSummaryQuery(DataSummaryQuery):
    """Query that summarises all rows, and optionally draws a subsample and computes moments."""

    sample_fraction: float = 0.0
    with_moments: bool = False
    with_predecessors: bool = False

    is_bulky = True  # the subsample can be large

    @property
    def is_aggregate(self) -> bool:  # type: ignore[override]
        return self.sample_fraction == 0.0

    def __call__(self, block: Block) -> LinearDataSummary:
        summary, weight = self.finish(super().__call__(block)), aligned_weight(block.sample_weight)
        if self.sample_fraction > 0.0:
            seed = _SAMPLE_SEED, block.number
            drawn = sample_rows(block.X.shape[0], self.sample_fraction, seed)
            drawn_weight = None if weight is None else weight[drawn]
            summary = replace(
                summary, sample=(RawBlock(block.X[drawn], block.y[drawn], drawn_weight),)
            )
        if self.with_moments:
            summary = replace(summary, moments=block_moments(block.X, block.y, weight))
        if self.with_predecessors and not isinstance(block.X, np.ndarray):
            summary = replace(summary, predecessors=compute_predecessors(block.X))
        return summary

    def finish(self, total: DataSummary) -> LinearDataSummary:
        """Convert `total` to a `LinearDataSummary`.

        This is needed because data that is split by columns produces only the base `DataSummary`.
        """
        return LinearDataSummary(*values_of(total))


# -- per-block sums -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PerBlockSums(SumRecord):
    """The loss and its derivatives for each block separately, in block order.

    ``workers[i]`` is the worker that computed ``blocks[i]``.
    """

    blocks: tuple[Statistics, ...]
    workers: tuple[str, ...]

    def __add__(self, other: Self) -> Self:
        return type(self)(self.blocks + other.blocks, self.workers + other.workers)

    @property
    def non_finite_workers(self) -> list[str]:
        """The workers that returned NaN or infinite values."""
        pairs = zip(self.workers, self.blocks, strict=True)
        return sorted({worker for worker, block in pairs if not _is_finite(block)})


@dataclass(frozen=True, slots=True)
class PerBlockQuery(EncodedQuery[PerBlockSums]):
    """Query for the loss and derivatives of each block separately, and the worker of each block."""

    request: Request

    what = "per-block gradients"
    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> PerBlockSums:
        return PerBlockSums((self.request.evaluate(block).with_gram(),), ("",))

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[PerBlockSums]:
        result = EncodedQuery.evaluate_shard(self, n_blocks, blocks, worker)
        nodes = [
            (node, replace(sums, workers=(worker,) * len(sums.blocks)))
            for node, sums in result.nodes
        ]
        return replace(result, nodes=nodes)


def _is_finite(sums: Statistics) -> bool:
    parts = (sums.loss, sums.gradient, 0.0 if sums.gram is None else sums.gram)
    return all(bool(np.isfinite(part).all()) for part in parts)


def check_blocks(n_blocks: int) -> None:
    """Raise an error if there are too few blocks for a trimmed mean."""
    if n_blocks < _MIN_BLOCKS:
        raise IncompatibleError(
            "Runtime(aggregation='trimmed-mean') compares blocks of rows and needs at least "
            f"{_MIN_BLOCKS}, found {n_blocks}: give a dask array or a dataset with smaller chunks"
        )


def trimmed_mean(values: Array, weight: Array) -> Array:
    """Compute the weighted trimmed mean of each column of `values`, which has shape (n, m)."""
    order = np.argsort(values, axis=0, kind="stable")
    fractions = weight[order] / weight.sum()
    end = np.cumsum(fractions, axis=0)
    kept = np.minimum(end, 1.0 - _TRIM_FRACTION) - np.maximum(end - fractions, _TRIM_FRACTION)
    kept = np.maximum(kept, 0.0) / (1.0 - 2.0 * _TRIM_FRACTION)
    return np.asarray((kept * np.take_along_axis(values, order, axis=0)).sum(axis=0))


def detect_disagreeing_blocks(sums: PerBlockSums, scale: Array) -> NDArray[np.intp]:
    """Return the indices of blocks whose gradients are unusually far from the trimmed mean.

    Gradients are divided by ``scale`` to make their entries comparable.
    """
    indices = np.flatnonzero([block.n_rows for block in sums.blocks])  # empty blocks have no mean
    blocks = [sums.blocks[index] for index in indices]
    rows = np.array([block.n_rows for block in blocks], dtype=np.float64)
    means = np.stack([(block.gradient / scale).ravel() for block in blocks]) / rows[:, None]
    is_finite = np.array([_is_finite(block) for block in blocks])
    if not is_finite.any():
        return indices
    center = trimmed_mean(means[is_finite], rows[is_finite])
    distance = np.full(len(rows), np.inf)
    # The mean of a small block is noisier, so distances are scaled by sqrt(n_rows).
    norms = np.linalg.norm(means[is_finite] - center, axis=1)
    distance[is_finite] = norms * np.sqrt(rows[is_finite])
    median = np.median(distance) if len(rows) >= _MIN_BLOCKS else np.inf
    return np.asarray(indices[~is_finite | (distance > _DISAGREEMENT_FACTOR * median)])


def add_trimmed(sums: PerBlockSums, disagreeing: NDArray[np.intp], scale: Array) -> Statistics:
    """Estimate the total loss and derivatives in a way that is robust to a few faulty blocks.

    Each block's sums are divided by its number of rows. The trimmed mean of these averages is then
    multiplied by the total number of rows.

    The blocks listed in `disagreeing` are excluded entirely; see `detect_disagreeing_blocks`.

    If the sums include a Hessian, the gradient is trimmed in the Hessian's eigenbasis. With
    collinear features, every block's gradient is zero along some eigenvectors, so the estimate is
    zero there too. Trimming feature by feature would introduce an error in those directions, where
    there is no curvature to limit the step.
    """
    blocks = [each for n, each in enumerate(sums.blocks) if each.n_rows and n not in disagreeing]
    rows = np.array([block.n_rows for block in blocks], dtype=np.float64)
    n_rows = sum(block.n_rows for block in sums.blocks)
    if not blocks:
        return replace(sums.blocks[0], n_rows=n_rows, loss=np.nan)

    def total(parts: Sequence[Array | float]) -> Array:
        per_row = np.stack([np.ravel(part) for part in parts]) / rows[:, None]
        return n_rows * trimmed_mean(per_row, rows)

    first = blocks[0]
    unit = np.broadcast_to(scale, first.gradient.shape).ravel()
    block_gradients, gram = [block.gradient.ravel() / unit for block in blocks], None
    if first.gram is None:
        gradient = total(block_gradients)
    else:
        units = np.outer(unit, unit)
        grams = [
            block.gram.reshape(units.shape) / units for block in blocks if block.gram is not None
        ]
        axes = np.linalg.eigh(np.sum(grams, axis=0))[1]
        curvature = total([np.einsum("ij,ij->j", axes, value @ axes) for value in grams])
        gram = (units * ((axes * curvature) @ axes.T)).reshape(first.gram.shape)
        gradient = axes @ total([axes.T @ value for value in block_gradients])
    return replace(
        first,
        n_rows=n_rows,
        loss=total([block.loss for block in blocks]).item(),
        gradient=(unit * gradient).reshape(first.gradient.shape),
        gram=gram,
    )


# -- inference ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Likelihood:
    """Sums over all rows, from which an unpenalised model's standard errors are computed."""

    loss: Loss
    weight: float  # sum of the sample weights, used as the number of observations
    # Coefficients of the centred features, followed by the intercept if there is one, shape (K, q).
    theta: Array
    center: Array  # shape (p,)
    # The Fisher information, which is the expected Hessian of the summed loss. Its entries are
    # grouped by output, and its shape is (K * q, K * q).
    information: Array
    # Summed loss of this model and of the null model, which has no features.
    loss_sum: float
    null_loss_sum: float
    # Pearson statistic: the sum of squared residuals, each divided by its variance. It is NaN for
    # losses whose dispersion is fixed.
    pearson: float
    # The term of the log-likelihood that does not depend on the model, or NaN if it has no closed
    # form.
    constant: float


@dataclass(frozen=True, slots=True)
class ExpectedHessian(Loss):
    """Wraps a loss and replaces its hessian with the expected hessian, as in Fisher scoring.

    Standard errors do not need the gradient, so that field is reused. For the gamma and Tweedie
    losses, `LossTerms.gradient` holds the squared Pearson residuals, from which the dispersion is
    estimated.
    """

    loss: Loss

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        terms = _terms(self.loss, raw_prediction, target, order)
        if not self.loss.has_dispersion:
            return terms
        power = cast("DevianceLoss", self.loss).power
        mean = np.exp(
            np.clip(raw_prediction, -_MAX_INFERENCE_RAW_PREDICTION, _MAX_INFERENCE_RAW_PREDICTION)
        )
        y = target.astype(np.float64, copy=False)[:, None]
        pearson = (mean - y) ** 2 * mean**-power
        hessian = mean ** (2.0 - power) if order == 2 else None
        return terms._replace(gradient=pearson, hessian=hessian)


@dataclass(frozen=True, slots=True)
class LikelihoodConstant(Loss):
    """Wraps a loss to sum the part of the log-likelihood that does not depend on the model.

    Each row's contribution to that part is returned in `LossTerms.gradient`.
    """

    loss: Loss

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        terms = _terms(self.loss, raw_prediction, target, order)
        y = target.astype(np.float64, copy=False)[:, None]
        if self.loss.family == "poisson":
            constant = xlogy(y, y) - y - gammaln(y + 1.0)
        else:
            constant = -np.log(np.where(y > 0.0, y, 1.0))
        return terms._replace(gradient=constant)


def _terms(loss: Loss, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
    from dask_dml._loss.kernels import make_loss_evaluator

    return make_loss_evaluator(loss)(raw_prediction, target, order)
