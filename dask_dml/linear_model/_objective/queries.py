"""Queries of linear models besides `Request`, and the losses of requests for inference.

The survey may bring a sample of the rows, and moments: means and scatter of columns and target.
From moments follow the squared loss, its gradient and its Hessian at any coefficients, without
another pass. They are taken about the means, so that columns far from zero keep their digits, and
added as in Chan, Golub & LeVeque (1983).

Sums of separate blocks show which blocks disagree with the others. A trimmed mean (Yin et al. 2018)
leaves out the blocks with the lowest and the highest values of each number, so that a few blocks
with arbitrary values can move it only a little.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
from numpy.typing import NDArray
from scipy.special import gammaln, xlogy

from dask_dml._data.block_source import RawBlock
from dask_dml._engine.data_summary import (
    EncodedBlock,
    EncodedQuery,
    Survey,
    SurveyQuery,
    aligned_weight,
)
from dask_dml._engine.query import Block, ShardResult, SumRecord, values_of
from dask_dml._loss.losses import (
    GammaLoss,
    Loss,
    LossTerms,
    PoissonLoss,
    SquaredLoss,
    TweedieLoss,
)
from dask_dml._matrix.operations import BlockMatrix, matrix_nbytes
from dask_dml._matrix.sampling import sample_rows
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._objective.block_sums import Statistics, block_statistics
from dask_dml.linear_model._objective.request import Request

# A block is centred on the mean of its first rows, so that one pass suffices.
_PILOT_ROWS = 256
_SAMPLE_SEED = 20091
# Share of the rows that a trimmed mean leaves out at each end.
_TRIMMED_SHARE = 0.25
# A block disagrees if its gradient is this many times as far from the trimmed mean as usual. Among
# four or more equal blocks, chance alone led to this in at most 3 of 2,000 simulated fits with two
# coefficients, and in none with five.
_FAR = 10.0
_LEAST_BLOCKS = 4
# Rows of weight 0 may have any score. Clipped, squares of their means do not overflow.
_LARGEST_SCORE = 150.0


# -- the survey -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Moments(SumRecord):
    """Weighted moments of p columns, followed by T targets."""

    n_rows: int
    weight: float  # sum of the weights
    mean: Array  # shape (p + T,)
    # ``sum_i s_i (x_i - mean) (x_i - mean)^T``; entries between two targets are meaningless. Shape
    # (p + T, p + T).
    scatter: Array
    n_targets: int = 1

    def __add__(self, other: Self) -> Self:
        weight = self.weight + other.weight
        share = other.weight / weight if weight > 0.0 else 0.0
        apart = other.mean - self.mean
        between = (self.weight * share) * (apart[:, None] * apart)
        return replace(
            self,
            n_rows=self.n_rows + other.n_rows,
            weight=weight,
            mean=self.mean + share * apart,
            scatter=(self.scatter + other.scatter) + between,
        )

    def select_target(self, number: int) -> Self:
        """Keep the columns and one of the targets."""
        n_columns = len(self.mean) - self.n_targets
        kept = np.append(np.arange(n_columns), n_columns + number)
        scatter = self.scatter[np.ix_(kept, kept)]
        return replace(self, mean=self.mean[kept], scatter=scatter, n_targets=1)

    def statistics(self, request: Request) -> Statistics:
        """Answer a request for the squared loss and all rows, as the blocks together would.

        There must be one target. The loss has an error of about 1e-16 times the sum of squares of
        target and predictions: digits are lost where residuals are much smaller than both.
        """
        n_columns, n_terms = len(request.center), request.theta.shape[1]
        coef, constant = request.theta[0, :n_columns], request.theta[0, n_columns:].sum()
        apart = self.mean[:-1] - request.center
        mean_residual = float(coef @ apart + constant - self.mean[-1])
        along = self.scatter[:, :-1] @ coef - self.scatter[:, -1]
        square = float(along[:-1] @ coef - along[-1])
        # A column of ones has no scatter, and a mean of one.
        mean = np.append(apart, np.ones(n_terms - n_columns))
        gradient = (self.weight * mean_residual) * mean
        gradient[:n_columns] += along[:-1]
        gram = None
        if request.order == 2:
            gram = self.weight * (mean[:, None] * mean)
            gram[:n_columns, :n_columns] += self.scatter[:-1, :-1]
        loss = 0.5 * (square + self.weight * mean_residual**2)
        return Statistics(self.n_rows, loss, gradient[None], gram)


def block_moments(X: BlockMatrix, target: NDArray[np.generic], weight: Array | None) -> Moments:
    """Compute the moments of one block.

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
        return Moments(len(values), 0.0, np.zeros(size), np.zeros((size, size)), n_targets)
    # With coefficients of 0 and targets of -1, the gradient is the sum of the columns.
    ones = Request(SquaredLoss(), np.zeros((1, n_columns)), np.zeros(n_columns), 1)
    center = block_statistics(ones, X[first], -np.ones(len(first)), None).gradient[0] / len(first)
    shifts = np.array([math.fsum(each[first]) / len(first) for each in targets])
    products, of_ones = np.zeros((size, size)), np.zeros(size)
    total = 0.0
    for number, (each, shift) in enumerate(zip(targets, shifts, strict=True), start=n_columns):
        # The intercept centres the target without a copy of it.
        theta = np.append(np.zeros(n_columns), shift)[None]
        request = Request(SquaredLoss(), theta, center, 2 if number == n_columns else 1)
        sums = block_statistics(request, X, each, weight)
        if sums.gram is not None:
            total = float(sums.gram[-1, -1])
            products[:n_columns, :n_columns] = sums.gram[:-1, :-1]
            of_ones[:n_columns] = sums.gram[-1, :-1]
        products[number, :n_columns] = products[:n_columns, number] = -sums.gradient[0, :-1]
        products[number, number], of_ones[number] = 2.0 * sums.loss, -sums.gradient[0, -1]
    mean = of_ones / total
    scatter = products - total * (mean[:, None] * mean)
    return Moments(len(values), total, mean + np.append(center, shifts), scatter, n_targets)


@dataclass(frozen=True)
class LinearSurvey(Survey):
    """A survey with what was asked for besides."""

    sample: tuple[RawBlock, ...] = ()  # rows drawn from each block, in block order
    moments: Moments | None = None  # means and scatter of columns and target, for least squares

    def __add__(self, other: Self) -> Self:
        moments = None
        if self.moments is not None and other.moments is not None:
            moments = self.moments + other.moments
        return replace(super().__add__(other), sample=self.sample + other.sample, moments=moments)

    def split_targets(self) -> list[Self]:
        surveys = super().split_targets()
        if self.moments is None or not self.targets:
            return surveys
        return [
            replace(each, moments=self.moments.select_target(number))
            for number, each in enumerate(surveys)
        ]

    @property
    def nbytes(self) -> int:
        sampled = sum(rows.y.nbytes + matrix_nbytes(rows.X) for rows in self.sample)
        return super().nbytes + sampled + (0 if self.moments is None else self.moments.nbytes)


@dataclass(frozen=True)
class LinearSurveyQuery(SurveyQuery):
    """Surveys all rows, and draws a share of them at random."""

    sample_share: float = 0.0
    with_moments: bool = False

    is_bulky = True  # the sample

    @property
    def is_aggregate(self) -> bool:  # type: ignore[override]
        return self.sample_share == 0.0

    def __call__(self, block: Block) -> LinearSurvey:
        survey, weight = self.finish(super().__call__(block)), aligned_weight(block.sample_weight)
        if self.sample_share > 0.0:
            seed = _SAMPLE_SEED, block.number
            drawn = sample_rows(block.X.shape[0], self.sample_share, seed)
            some = None if weight is None else weight[drawn]
            survey = replace(survey, sample=(RawBlock(block.X[drawn], block.y[drawn], some),))
        if self.with_moments:
            survey = replace(survey, moments=block_moments(block.X, block.y, weight))
        return survey

    def finish(self, total: Survey) -> LinearSurvey:
        """Return the survey as a `LinearSurvey`, which that of columns in several places is not."""
        return LinearSurvey(*values_of(total))


# -- separate blocks ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SeparateSums(SumRecord):
    """Sums of several blocks, one by one in block order, and the workers that computed them."""

    blocks: tuple[Statistics, ...]
    workers: tuple[str, ...]

    def __add__(self, other: Self) -> Self:
        return type(self)(self.blocks + other.blocks, self.workers + other.workers)

    @property
    def spoilt_workers(self) -> list[str]:
        """The workers that computed numbers which are not finite."""
        pairs = zip(self.workers, self.blocks, strict=True)
        return sorted({worker for worker, block in pairs if not _is_finite(block)})


@dataclass(frozen=True, slots=True)
class SumsOfBlocks(EncodedQuery[SeparateSums]):
    """The sums of each block by itself, with the worker that computed them."""

    request: Request

    what = "gradients of separate blocks"
    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> SeparateSums:
        return SeparateSums((self.request.evaluate(block).with_gram(),), ("",))

    def answer_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[SeparateSums]:
        result = EncodedQuery.answer_shard(self, n_blocks, blocks, worker)
        nodes = [
            (node, replace(sums, workers=(worker,) * len(sums.blocks)))
            for node, sums in result.nodes
        ]
        return replace(result, nodes=nodes)


def _is_finite(sums: Statistics) -> bool:
    parts = (sums.loss, sums.gradient, 0.0 if sums.gram is None else sums.gram)
    return all(bool(np.isfinite(part).all()) for part in parts)


def check_blocks(n_blocks: int) -> None:
    """Refuse too few blocks of rows for a trimmed mean."""
    if n_blocks < _LEAST_BLOCKS:
        raise IncompatibleError(
            "Runtime(aggregation='trimmed-mean') compares blocks of rows, of which it needs at "
            f"least {_LEAST_BLOCKS}, found {n_blocks}: give a dask array or a dataset with smaller "
            "chunks"
        )


def trimmed_mean(values: Array, weight: Array) -> Array:
    """Compute the weighted mean of each column of (n, m) without its lowest and highest values."""
    order = np.argsort(values, axis=0, kind="stable")
    shares = weight[order] / weight.sum()
    end = np.cumsum(shares, axis=0)
    kept = np.minimum(end, 1.0 - _TRIMMED_SHARE) - np.maximum(end - shares, _TRIMMED_SHARE)
    kept = np.maximum(kept, 0.0) / (1.0 - 2.0 * _TRIMMED_SHARE)
    return np.asarray((kept * np.take_along_axis(values, order, axis=0)).sum(axis=0))


def find_disagreeing(sums: SeparateSums, scale: Array) -> NDArray[np.intp]:
    """Find blocks whose gradients are much farther from the trimmed mean than those of the others.

    ``scale`` divides the entries of a gradient, which makes them comparable.
    """
    numbers = np.flatnonzero([block.n_rows for block in sums.blocks])  # empty blocks have no mean
    blocks = [sums.blocks[number] for number in numbers]
    rows = np.array([block.n_rows for block in blocks], dtype=np.float64)
    means = np.stack([(block.gradient / scale).ravel() for block in blocks]) / rows[:, None]
    is_finite = np.array([_is_finite(block) for block in blocks])
    if not is_finite.any():
        return numbers
    center = trimmed_mean(means[is_finite], rows[is_finite])
    distance = np.full(len(rows), np.inf)
    # The mean of a block with few rows is farther away by chance.
    apart = np.linalg.norm(means[is_finite] - center, axis=1)
    distance[is_finite] = apart * np.sqrt(rows[is_finite])
    usual = np.median(distance) if len(rows) >= _LEAST_BLOCKS else np.inf
    return np.asarray(numbers[~is_finite | (distance > _FAR * usual)])


def add_trimmed(sums: SeparateSums, disagreeing: NDArray[np.intp], scale: Array) -> Statistics:
    """Estimate the sum over all blocks by trimmed means of the sums per row.

    Blocks that disagree are left out altogether; see `find_disagreeing`. The gradient is trimmed
    along the axes of the Hessian. If columns are collinear, every block's gradient is zero along
    some axes, and so is the estimate. Trimmed column by column, it would have an error there, which
    no curvature holds back.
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
    own_gradients, gram = [block.gradient.ravel() / unit for block in blocks], None
    if first.gram is None:
        gradient = total(own_gradients)
    else:
        units = np.outer(unit, unit)
        grams = [
            block.gram.reshape(units.shape) / units for block in blocks if block.gram is not None
        ]
        axes = np.linalg.eigh(np.sum(grams, axis=0))[1]
        curvature = total([np.einsum("ij,ij->j", axes, own @ axes) for own in grams])
        gram = (units * ((axes * curvature) @ axes.T)).reshape(first.gram.shape)
        gradient = axes @ total([axes.T @ own for own in own_gradients])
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
    """Sums over all rows at a model without a penalty."""

    loss: Loss
    weight: float  # sum of the weights, which counts as the number of rows
    # Coefficients of centred columns, and the intercept last if there is one, shape (K, q).
    theta: Array
    center: Array  # shape (p,)
    # Expected Hessian of the sum of losses, outputs outermost, shape (K * q, K * q).
    information: Array
    # Sum of losses of this model, and of the best constant model.
    loss_sum: float
    null_loss_sum: float
    # Sum of squared errors, each divided by its variance; nan for losses without a free scale.
    pearson: float
    # Part of the log-likelihood that does not depend on the model; nan without a closed form.
    constant: float


@dataclass(frozen=True, slots=True)
class ExpectedCurvature(Loss):
    """A loss with the expectation of its second derivative, as in Fisher scoring.

    Its first derivative would sum to zero at an optimum. For losses with a free scale, the squared
    error divided by its variance takes that place.
    """

    loss: Loss

    def evaluate(self, scores: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        terms = _terms(self.loss, scores, target, order)
        if not isinstance(self.loss, GammaLoss | TweedieLoss):
            return terms
        power = self.loss.power
        mean = np.exp(np.clip(scores, -_LARGEST_SCORE, _LARGEST_SCORE))
        y = target.astype(np.float64, copy=False)[:, None]
        pearson = (mean - y) ** 2 * mean**-power
        curvature = mean ** (2.0 - power) if order == 2 else None
        return terms._replace(residual=pearson, curvature=curvature)


@dataclass(frozen=True, slots=True)
class LikelihoodConstant(Loss):
    """A loss with the constant of its log-likelihood in place of the first derivative."""

    loss: Loss

    def evaluate(self, scores: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        terms = _terms(self.loss, scores, target, order)
        y = target.astype(np.float64, copy=False)[:, None]
        if isinstance(self.loss, PoissonLoss):
            constant = xlogy(y, y) - y - gammaln(y + 1.0)
        else:
            constant = -np.log(np.where(y > 0.0, y, 1.0))
        return terms._replace(residual=constant)


def _terms(loss: Loss, scores: Array, target: NDArray[np.generic], order: int) -> LossTerms:
    from dask_dml._loss.kernels import row_terms

    return row_terms(loss)(scores, target, order)


def has_free_scale(loss: Loss) -> bool:
    """Whether the variance of the errors has a factor that is estimated from the data."""
    return isinstance(loss, SquaredLoss | GammaLoss | TweedieLoss)
