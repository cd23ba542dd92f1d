"""Folds of cross-validation, whose training sets and scores take one pass each.

Every row is held out in one fold, and a training set is all other folds. So one pass that sums each
fold by itself gives the sums of every training set. The penalty is added afterwards: the same pass
serves all its strengths. Another pass scores the held-out rows by many models.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from importlib import import_module
from numbers import Integral
from operator import add
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.block_source import ArraySource, Source
from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.data_summary import (
    TARGET,
    EncodedBlock,
    EncodedQuery,
    EncodedTarget,
    HeldOut,
    Survey,
    TargetEncoder,
    aligned_weight,
)
from dask_dml._engine.query import Block, Step, SumRecord
from dask_dml._loss.losses import LogisticLoss, LossTerms, MultinomialLoss
from dask_dml._matrix.operations import BlockMatrix, design_blocks, multiply_rows, score_blocks
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model._objective.block_sums import Statistics, take_rows_of
from dask_dml.linear_model._objective.request import Request

DEFAULT_FOLDS = 5

# scikit-learn clips probabilities at the machine epsilon.
_LARGEST_LOG_LOSS = -float(np.log(np.finfo(np.float64).eps))
# A target whose variance is below this share of its mean square is constant up to rounding.
_CONSTANT_SHARE = 1e-13
_SCORING = "scores of the rows held out"  # for ``history_``


def check_folds(name: str, cv: Any) -> None:
    """Refuse an argument `cv` that no data could have, before any is read."""
    if isinstance(cv, Integral) and not isinstance(cv, bool):
        if cv < 2:
            raise ValueError(f"{name}(cv={cv!r}): there must be at least 2 folds")
        return
    is_list = isinstance(cv, list | tuple | np.ndarray) and len(cv) > 0
    has_pairs = is_list and all(hasattr(split, "__len__") and len(split) == 2 for split in cv)
    is_splitter = hasattr(cv, "split") and not isinstance(cv, str | bytes)
    if not (cv is None or is_splitter or isinstance(cv, Iterator) or has_pairs):
        raise ValueError(
            f"{name}(cv=...) must be a number of folds, a scikit-learn splitter, pairs of training "
            f"and test rows, or None for {DEFAULT_FOLDS} folds; got {cv!r}"
        )


class RunningFolds(NamedTuple):
    """Folds of a block that follow from a row's number among all rows, or among its class."""

    # Row numbers at which folds begin, for each class, shape (c, n_folds + 1). A single row of
    # numbers is for all classes.
    edges: NDArray[Any]
    before: NDArray[np.intp]  # numbers of rows in earlier blocks, shape (c,)

    def assign(self, target: NDArray[np.generic]) -> NDArray[np.intp]:
        """Return the fold number of each row, given the encoded targets of shape (n,)."""
        folds = np.empty(len(target), dtype=np.intp)
        for label, (edges, before) in enumerate(zip(self.edges, self.before, strict=True)):
            own = np.flatnonzero((target == label) | (len(self.edges) == 1))
            folds[own] = np.searchsorted(edges, before + np.arange(len(own)), side="right") - 1
        return folds


# Rules for the rows of a block, or the fold numbers that the user gave, shape (n,).
BlockFolds = RunningFolds | NDArray[np.intp]


def make_folds(
    name: str, cv: Any, source: Source, survey: Survey
) -> tuple[int, Sequence[BlockFolds]]:
    """Return the number of folds, and the folds of each block's rows.

    As in scikit-learn, a number means `StratifiedKFold` for a classifier and `KFold` for a
    regressor, neither shuffled; None is 5 folds. The test rows of the folds must divide the data.
    Splits that are listed row by row need data in this process.
    """
    # Imported here, because that takes longer than the import of all linear models.
    from sklearn.model_selection import BaseCrossValidator, KFold, StratifiedKFold, check_cv

    is_stratified = len(survey.classes) > 0
    plain = StratifiedKFold if is_stratified else KFold
    if cv is None or isinstance(cv, Integral):
        cv = plain(DEFAULT_FOLDS if cv is None else int(cv))
    if type(cv) is KFold and not cv.shuffle:
        return cv.n_splits, consecutive_folds(source.row_chunks, cv.n_splits)
    if is_stratified and type(cv) is StratifiedKFold and not cv.shuffle:
        folds = stratified_folds(survey, len(source.row_chunks), cv.n_splits)
        if (least := survey.class_rows.min()) < cv.n_splits:
            warnings.warn(
                f"The least populated class in y has only {least:.0f} members, which is less than "
                f"n_splits={cv.n_splits}.",
                UserWarning,
                stacklevel=2,
            )
        return cv.n_splits, folds
    if not isinstance(source, ArraySource):
        made = type(cv).__name__ if isinstance(cv, BaseCrossValidator) else "an iterable"
        raise IncompatibleError(
            f"{name}(cv={made}) lists splits row by row, and the data is not in this process: use "
            "a number of folds, KFold or StratifiedKFold without shuffling, or NumPy arrays"
        )
    return _read_splits(name, check_cv(cv, source.y, classifier=is_stratified), source)


def _read_splits(name: str, cv: Any, source: ArraySource) -> tuple[int, Sequence[BlockFolds]]:
    rows = np.arange(len(source.y))
    folds, n_folds = np.full(len(rows), -1, dtype=np.intp), 0
    for training, test in cv.split(source.X, source.y):
        others = np.setdiff1d(rows, rows[test])
        if np.any(folds[test] >= 0) or not np.array_equal(np.sort(rows[training]), others):
            raise DataError(
                f"{name}(cv=...): split {n_folds} tests rows that another one tests too, or does "
                "not train on all other rows; sums are shared among folds whose test rows divide "
                "the data, as those of KFold and GroupKFold do"
            )
        folds[test] = n_folds
        n_folds += 1
    if np.any(folds < 0):
        raise DataError(
            f"{name}(cv=...): {np.count_nonzero(folds < 0)} of {len(rows)} rows are in no test "
            f"set, the first is row {np.flatnonzero(folds < 0)[0]}; every row must be tested once"
        )
    return n_folds, np.split(folds, np.cumsum(source.row_chunks)[:-1])


def consecutive_folds(row_chunks: Sequence[int], n_folds: int) -> list[BlockFolds]:
    """Make folds of consecutive rows, as scikit-learn's ``KFold(n_folds)``, for each block.

    `row_chunks` has the number of rows of each block.
    """
    n_rows = sum(row_chunks)
    if n_folds > n_rows:
        raise DataError(
            f"cv={n_folds} cannot be greater than the number of samples, n_samples={n_rows}: "
            "use fewer folds"
        )
    number = np.arange(n_folds + 1)
    # The first folds have a row more than the others, if they cannot be equal.
    edges = (number * (n_rows // n_folds) + np.minimum(number, n_rows % n_folds))[None]
    before = np.cumsum(row_chunks) - row_chunks
    return [RunningFolds(edges, before[[block]]) for block in range(len(row_chunks))]


def stratified_folds(survey: Survey, n_blocks: int, n_folds: int) -> list[BlockFolds]:
    """Make folds with equal shares of the classes, as scikit-learn's ``StratifiedKFold(n_folds)``.

    The survey is that of all blocks.
    """
    classes = survey.classes
    rows = np.zeros((n_blocks, len(classes)), dtype=np.intp)
    first = np.full(len(classes), np.iinfo(np.intp).max)
    n_before = 0
    for run in survey.class_runs:
        at = np.searchsorted(classes, run.classes)
        rows[run.block, at] = run.rows
        first[at] = np.minimum(first[at], n_before + run.first)
        n_before += int(run.rows.sum())
    counts = rows.sum(axis=0)
    if np.all(n_folds > counts):
        raise DataError(
            f"cv={n_folds} cannot be greater than the number of members in each class: the classes "
            f"have {counts[:10].tolist()} rows; use fewer folds"
        )
    # Rows are sorted by class, classes by their first row, and dealt out to the folds in turn.
    order = np.argsort(first, kind="stable")
    ends = np.append(0, np.cumsum(counts[order]))
    n_dealt = np.diff(-((np.arange(n_folds) - ends[:, None]) // n_folds), axis=0)
    edges = np.zeros((len(classes), n_folds + 1), dtype=np.intp)
    edges[order, 1:] = np.cumsum(n_dealt, axis=1)
    before = np.cumsum(rows, axis=0) - rows
    return [RunningFolds(edges, at) for at in before]


@dataclass(frozen=True, slots=True)
class FoldEncoder(Step):
    """Encodes targets like `TargetEncoder`, and assigns rows to folds.

    There is an entry in `folds` for each block; see `make_folds`. Scores of held-out rows use the
    sample weights, not the class weights.
    """

    target: TargetEncoder
    folds: Sequence[BlockFolds]

    name = TARGET
    reads = frozenset({"y", "sample_weight"})

    def __call__(self, block: Block) -> EncodedTarget:
        target, weight, _ = self.target.encode(block.y, block.sample_weight)
        folds = self.folds[0 if len(self.folds) == 1 else block.number]
        fold = folds.assign(target) if isinstance(folds, RunningFolds) else folds
        return EncodedTarget(target, weight, HeldOut(fold, aligned_weight(block.sample_weight)))

    def for_block(self, number: int) -> FoldEncoder:
        return replace(self, folds=self.folds[number : number + 1] or self.folds)


def fold_rows(fold: NDArray[np.intp]) -> Iterator[tuple[int, slice | NDArray[np.intp]]]:
    """Yield each fold that has rows, and these rows, as a slice if they are consecutive."""
    for k in np.flatnonzero(np.bincount(fold)):
        rows = np.flatnonzero(fold == k)
        first, last = int(rows[0]), int(rows[-1])
        is_run = last - first + 1 == len(rows)
        yield int(k), slice(first, last + 1) if is_run else rows


@dataclass(frozen=True, slots=True)
class FoldStatistics(SumRecord):
    """Sums over the rows of each fold; None for a fold without rows.

    `weight`, shape (n_folds,), has the sums of the training weights.
    """

    folds: tuple[Statistics | None, ...]
    weight: Array

    def __add__(self, other: Self) -> Self:
        pairs = zip(self.folds, other.folds, strict=True)
        folds = (b if a is None else a if b is None else a + b for a, b in pairs)
        return type(self)(tuple(folds), self.weight + other.weight)

    @property
    def total(self) -> Statistics:
        """Sums over all rows."""
        return self.training(len(self.folds))

    def training(self, held_out: int) -> Statistics:
        """Sum all folds but one. Subtracting it from the total would lose digits."""
        return self.add_folds([k for k in range(len(self.folds)) if k != held_out])

    def add_folds(self, numbers: Iterable[int]) -> Statistics:
        """Sum the folds with these numbers."""
        present = [fold for fold in (self.folds[k] for k in numbers) if fold is not None]
        if not present:
            raise DataError(
                f"all rows are held out in one of {len(self.folds)} folds, and none is left to "
                "train on: give cv folds that divide the rows"
            )
        return reduce(add, present)

    def training_weight(self, held_out: int) -> float:
        """Sum the training weights of all folds but one."""
        return float(np.delete(self.weight, held_out).sum())


@dataclass(frozen=True, slots=True)
class FoldSums(SumRecord):
    """Answers to a `FoldRequest`, one for each of its requests."""

    answers: tuple[FoldStatistics, ...]


@dataclass(frozen=True, slots=True)
class FoldRequest(EncodedQuery[FoldSums]):
    """Asks every block for the sums of several requests, fold by fold."""

    requests: tuple[Request, ...]
    n_folds: int

    label = "folds"
    what = "gradients and Hessians of all folds"
    order = 2
    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> FoldSums:
        answers: list[list[Statistics | None]] = [[None] * self.n_folds for _ in self.requests]
        fold_weight = np.zeros(self.n_folds)
        for k, rows in fold_rows(block.get_held_out().fold):
            part = take_rows_of(block, rows)
            fold_weight[k] = len(part.target) if part.weight is None else part.weight.sum()
            for answer, request in zip(answers, self.requests, strict=True):
                answer[k] = request.evaluate(part).with_gram()
        return FoldSums(tuple(FoldStatistics(tuple(answer), fold_weight) for answer in answers))


# -- scores ---------------------------------------------------------------------------------------


class Metric:
    """A score that is a function of weighted sums over rows; greater is better.

    By default, it is the weighted mean of a single value of each row. The sums are compiled, as
    those of fits are, so that the chosen model does not depend on the type of the CPU.
    """

    __slots__ = ()
    n_sums: ClassVar[int] = 2  # the last one is that of the weights

    def values(self, scores: Array, target: NDArray[np.generic]) -> tuple[Array, ...]:
        """Return what is summed, for scores (n, m, K) of m models: shape (n, m), or (n, 1)."""
        raise NotImplementedError

    def sums(self, scores: Array, target: NDArray[np.generic], weight: Array) -> Array:
        """Compute the sums for each model, shape (m, n_sums)."""
        from dask_dml._matrix.kernels.moments import column_moments

        weight = np.require(weight, np.float64, ["C"])
        values = (*self.values(scores, target), np.ones((len(weight), 1)))
        sums = [column_moments(each, weight)[0] for each in values]
        return np.stack(np.broadcast_arrays(*sums), axis=-1)

    def value(self, sums: Any) -> Array:
        """Compute the score, shape (...), from sums of shape (..., n_sums)."""
        return np.asarray(sums[..., 0] / sums[..., -1])


@dataclass(frozen=True, slots=True)
class Accuracy(Metric):
    """Share of rows whose class is predicted correctly."""

    def values(self, scores: Array, target: NDArray[np.generic]) -> tuple[Array, ...]:
        is_binary = scores.shape[2] == 1
        predicted = scores[..., 0] > 0.0 if is_binary else scores.argmax(axis=2)
        return ((predicted == target[:, None]).astype(np.float64),)


@dataclass(frozen=True, slots=True)
class NegativeLogLoss(Metric):
    """Minus the mean log loss."""

    def values(self, scores: Array, target: NDArray[np.generic]) -> tuple[Array, ...]:
        losses = np.minimum(_evaluate_log_loss(scores, target).loss, _LARGEST_LOG_LOSS)
        return (-losses.reshape(scores.shape[:2]),)


@dataclass(frozen=True, slots=True)
class NegativeBrierScore(Metric):
    """Minus the mean squared error of the class probabilities, summed over the classes.

    With two classes, only the probability of the second one counts.
    """

    def values(self, scores: Array, target: NDArray[np.generic]) -> tuple[Array, ...]:
        miss = (_evaluate_log_loss(scores, target).residual ** 2).sum(axis=1)
        return (-miss.reshape(scores.shape[:2]),)


def _evaluate_log_loss(scores: Array, target: NDArray[np.generic]) -> LossTerms:
    """Evaluate the log loss of each row and model; models vary fastest."""
    from dask_dml._loss.kernels import row_terms

    n_models, n_outputs = scores.shape[1:]
    loss = LogisticLoss() if n_outputs == 1 else MultinomialLoss(n_outputs)
    return row_terms(loss)(scores.reshape(-1, n_outputs), np.repeat(target, n_models), 1)


@dataclass(frozen=True, slots=True)
class F1(Metric):
    """Harmonic mean of precision and recall of the second of two classes."""

    n_sums = 4

    def values(self, scores: Array, target: NDArray[np.generic]) -> tuple[Array, ...]:
        predicted, positive = scores[..., 0] > 0.0, target[:, None] == 1
        values = predicted & positive, predicted, positive
        return tuple(each.astype(np.float64) for each in values)

    def value(self, sums: Any) -> Array:
        hits, predicted, positive, _ = np.moveaxis(sums, -1, 0)
        both = predicted + positive
        return np.asarray(np.divide(2.0 * hits, both, out=np.zeros_like(hits), where=both > 0.0))


@dataclass(frozen=True, slots=True)
class NegativeSquaredError(Metric):
    """Minus the weighted sum of squared errors, over the sum of the weights or ``n_rows``."""

    n_rows: int | None = None

    def values(self, scores: Array, target: NDArray[np.generic]) -> tuple[Array, ...]:
        return (-((scores[..., 0] - target.astype(np.float64)[:, None]) ** 2),)

    def value(self, sums: Any) -> Array:
        return np.asarray(sums[..., 0] / (self.n_rows or sums[..., 1]))


@dataclass(frozen=True, slots=True)
class Determination(Metric):
    """Coefficient of determination, R2.

    `center` is a number near the target's mean, so that the target's variance keeps its digits.
    """

    center: float
    n_sums = 4

    def values(self, scores: Array, target: NDArray[np.generic]) -> tuple[Array, ...]:
        y = target.astype(np.float64)[:, None]
        away = y - self.center
        return (scores[..., 0] - y) ** 2, away, away * away

    def value(self, sums: Any) -> Array:
        # For a constant target, scikit-learn returns 1 if all errors are 0, and otherwise 0.
        residual, first, second, weight = np.moveaxis(sums, -1, 0)
        total = second - first**2 / weight
        total = np.where(total > _CONSTANT_SHARE * second, total, 0.0)
        with np.errstate(divide="ignore", invalid="ignore"):
            ratio = 1.0 - residual / total
        return np.where(total > 0.0, ratio, np.where(residual > 0.0, 0.0, 1.0))


@dataclass(frozen=True, slots=True)
class ScoredRows(SumRecord):
    """Scores of held-out rows, in the order of the blocks."""

    # Fold, encoded target, weight, and the outputs of each of the fold's models, shape
    # (n, 3 + n_models * K).
    table: Array

    def __add__(self, other: Self) -> Self:
        return type(self)(np.concatenate([self.table, other.table]))


@dataclass(frozen=True, slots=True)
class Area(Metric):
    """The area under a curve. It has no sums, as it depends on the order of all rows' scores."""

    name: str  # the function of `sklearn.metrics`

    def value(self, sums: Any) -> Array:
        """Compute the areas from `ScoredRows`, shape (n_folds, n_models)."""
        # Late, since it takes as long to import as all linear models.
        area, table = getattr(import_module("sklearn.metrics"), self.name), sums.table
        areas = []
        for k in np.unique(table[:, 0]):
            _, is_positive, weight, *scores = table[table[:, 0] == k].T
            areas.append([area(is_positive > 0.0, each, sample_weight=weight) for each in scores])
        return np.array(areas)


@dataclass(frozen=True, slots=True)
class HeldOutRequest(EncodedQuery[Any]):
    """Asks every block for a metric's sums over held-out rows, by the models of their fold.

    Sums have shape (n_folds, n_models, n_sums). An `Area` needs the `ScoredRows` themselves. So
    does None, for any other metric. Folds beyond those of ``theta`` are left out.
    """

    metric: Metric | None
    # Coefficients of centred columns, and the intercept last if there is one, shape (n_folds,
    # n_models, K, q).
    theta: Array
    center: Array  # shape (p,)

    what = _SCORING

    @property
    def is_bulky(self) -> bool:  # type: ignore[override]
        return self.metric is None or isinstance(self.metric, Area)

    @property
    def is_aggregate(self) -> bool:  # type: ignore[override]
        return not self.is_bulky

    def evaluate(self, block: EncodedBlock) -> Any:
        fold, weight = block.get_held_out()
        weight = np.ones(len(fold)) if weight is None else weight
        n_folds, n_models, n_outputs, n_terms = self.theta.shape
        sums = np.zeros((n_folds, n_models, 0 if self.metric is None else self.metric.n_sums))
        tables = [np.empty((0, 3 + n_models * n_outputs))]
        with single_threaded_blas():
            for k, rows in fold_rows(fold):
                if k >= n_folds:
                    continue
                numbers, models = np.arange(len(fold))[rows], self.theta[k].reshape(-1, n_terms)
                for own, found in score_blocks(block.X[rows], models, self.center):
                    scores = found.reshape(-1, n_models, n_outputs)
                    target, weight_k = block.target[numbers[own]], weight[numbers[own]]
                    if self.metric is None or isinstance(self.metric, Area):
                        known = np.full(len(target), k), target, weight_k
                        tables.append(np.column_stack([*known, scores.reshape(len(target), -1)]))
                    else:
                        sums[k] += self.metric.sums(scores, target, weight_k)
        return ScoredRows(np.concatenate(tables)) if self.is_bulky else sums


@dataclass(frozen=True, slots=True)
class LeaveOneOutRequest(EncodedQuery[Array]):
    r"""Asks every block for a metric's sums in leave-one-out cross-validation of ridge regression.

    This needs no further fits. If row i is left out, its residual r becomes :math:`r / (1 - h)`,
    with the leverage :math:`h = s x^T (X^T S X + \alpha I)^{-1} x` (the PRESS statistic of Allen
    1974; Golub, Heath & Wahba 1979). The eigenvectors of the matrix serve all :math:`\alpha`.
    Sums have shape (1, n_models, n_sums).
    """

    metric: Metric
    center: Array  # means of the columns, or zeros without an intercept, shape (p,)
    basis: Array  # eigenvectors of the centred columns' Gram matrix, shape (p, p)
    inverse: Array  # eigenvalues of the inverse matrix, for each penalty, shape (n_models, p)
    coefficients: Array  # coefficients in the basis, shape (n_models, p)
    intercepts: Array  # intercepts of centred columns, shape (n_models,)
    # Share of the intercept in the leverage of a row of weight 1; 0 without an intercept.
    least_leverage: float

    what = _SCORING
    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> Array:
        y = block.target.astype(np.float64, copy=False)
        w = np.ones(len(y)) if block.weight is None else block.weight
        values = np.zeros((1, len(self.intercepts), self.metric.n_sums))
        for rows, predicted in self.predict_left_out(block.X, y, w):
            values[0] += self.metric.sums(predicted[..., None], y[rows], w[rows])
        return values

    def predict_left_out(
        self, X: BlockMatrix, target: Array, weight: Array
    ) -> Iterator[tuple[slice, Array]]:
        """Yield rows, and their predictions (m, n_models) by models fitted without them."""
        start = 0
        with single_threaded_blas(), np.errstate(divide="ignore", over="ignore"):
            for design in design_blocks(X, X.shape[1], self.center):
                part = slice(start, start + len(design))
                rotated = multiply_rows(design, self.basis)
                predicted = multiply_rows(rotated, self.coefficients.T) + self.intercepts
                residual = target[part, None] - predicted
                rotated *= rotated
                leverages = multiply_rows(rotated, self.inverse.T) + self.least_leverage
                leverage = weight[part, None] * leverages
                yield part, target[part, None] - residual / (1.0 - leverage)
                start = part.stop
