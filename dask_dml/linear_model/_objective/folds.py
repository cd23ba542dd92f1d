"""Cross-validation folds, with queries that train or score all folds in a single pass.

Every row belongs to exactly one fold, and each training set consists of all the other folds. One
pass sums the loss and its derivatives over each fold separately. Adding up folds then gives these
sums for every training set. The penalty is added afterwards, so the same pass serves the whole
regularization path. A second pass scores many models on their validation folds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from numbers import Integral
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml import metrics
from dask_dml._data.blocks.block_source import ArraySource, Source
from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._data.collections.chunking import split_evenly
from dask_dml._engine.data_summary import (
    TARGET,
    DataSummary,
    EncodedBlock,
    EncodedQuery,
    EncodedTarget,
    EncodeTarget,
    FoldAssignment,
    aligned_weight,
)
from dask_dml._engine.query import Block, Query, Step
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics, take_encoded_rows
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.sums import Collected, SumRecord, add_all
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.loss.compiled import make_loss_evaluator
from dask_dml._math.loss.losses import LossTerms, make_log_loss
from dask_dml._math.matrix.moments import column_moments
from dask_dml._math.matrix.operations import (
    BlockMatrix,
    design_blocks,
    multiply_rows,
    score_blocks,
)
from dask_dml._math.matrix.statistics import compute_moments
from dask_dml._utils.arrays import aligned_floats, weights_or_ones
from dask_dml._utils.batches import chunk_edges, split_by_lengths
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.metrics._plan import Plan
from dask_dml.metrics._r2 import SquaredErrors
from dask_dml.metrics._ranking import ScoreGrid, Tables, compute_areas, tabulate_scores

DEFAULT_FOLDS = 5

# scikit-learn clips probabilities at machine epsilon, which caps a sample's log loss at this value.
_MAX_LOG_LOSS = -float(np.log(np.finfo(np.float64).eps))
_SCORING = "validation scores"  # description shown in ``history_``


def check_folds(name: str, cv: Any) -> None:
    """Validate the `cv` parameter as far as possible without reading any data."""
    if isinstance(cv, Integral) and not isinstance(cv, bool):
        if cv < 2:
            raise ValueError(f"{name}(cv={cv!r}): there must be at least 2 folds")
        return
    if isinstance(cv, str) and cv == "parties":
        raise IncompatibleError(
            f"{name} does not take cv='parties': pass it to dask_dml.model_selection.GridSearchCV "
            f"over a {name.removesuffix('CV')}, or give a number of folds"
        )
    is_splitter = hasattr(cv, "split") and not isinstance(cv, str | bytes)
    if cv is None or is_splitter or isinstance(cv, Iterator):
        return
    is_list = isinstance(cv, list | tuple | np.ndarray) and len(cv) > 0
    has_pairs = is_list and all(hasattr(split, "__len__") and len(split) == 2 for split in cv)
    if not has_pairs:
        raise ValueError(
            f"{name}(cv=...) must be a number of folds, a scikit-learn splitter, pairs of training "
            f"and test rows, or None for {DEFAULT_FOLDS} folds; got {cv!r}"
        )


class RunningFolds(NamedTuple):
    """Assigns a block's rows to folds by their position in the dataset or within their class."""

    # The fold boundaries for each of c classes, shape (c, n_folds + 1). Among the rows of class i,
    # fold k starts at position ``edges[i, k]``. Unstratified folds treat all rows as one class.
    edges: NDArray[Any]
    before: NDArray[np.intp]  # number of rows of each class in earlier blocks, shape (c,)
    min_rows: int = 1  # The block's largest fold takes over the rows of any that has fewer here.
    numbers: NDArray[np.intp] | None = None  # new numbers for the folds, which may merge some

    def assign(self, target: NDArray[np.generic]) -> NDArray[np.intp]:
        """Return the fold number of each row, given the encoded targets of shape (n,)."""
        is_stratified = len(self.edges) > 1
        folds = np.empty(len(target), dtype=np.intp)
        # Each class's rows are numbered across all blocks, and cut into folds at its edges.
        for label, (class_edges, n_before) in enumerate(zip(self.edges, self.before, strict=True)):
            rows = np.flatnonzero(target == label) if is_stratified else np.arange(len(target))
            positions = n_before + np.arange(len(rows))
            folds[rows] = np.searchsorted(class_edges, positions, side="right") - 1
        if self.numbers is not None:
            folds = self.numbers[folds]
        sizes = np.bincount(folds, minlength=1)
        return np.where(sizes[folds] < self.min_rows, sizes.argmax(), folds)


# The assignment of a block's rows to folds. A `RunningFolds` derives it from the row positions. An
# array holds one fold index per row, taken from the user's splits.
BlockFolds = RunningFolds | NDArray[np.intp]


def make_folds(
    name: str, cv: Any, source: Source, summary: DataSummary
) -> tuple[int, Sequence[BlockFolds]]:
    """Return the number of folds and the fold assignment of each block.

    As in scikit-learn, an integer means unshuffled `StratifiedKFold` for a classifier and
    unshuffled `KFold` for a regressor, and None means 5 folds. The test sets must partition the
    data. Splitters that list row indices explicitly require the data to be in this process.
    """
    # This import is deferred because it takes longer than importing all the linear models.
    from sklearn.model_selection import BaseCrossValidator, KFold, StratifiedKFold, check_cv

    is_stratified = len(summary.classes) > 0
    default_splitter = StratifiedKFold if is_stratified else KFold
    if cv is None or isinstance(cv, Integral):
        cv = default_splitter(DEFAULT_FOLDS if cv is None else int(cv))
    if type(cv) is KFold and not cv.shuffle:
        block_folds = consecutive_folds(source.row_chunks, cv.n_splits)
        return cv.n_splits, _hide_single_rows(name, block_folds, source)
    if is_stratified and type(cv) is StratifiedKFold and not cv.shuffle:
        block_folds = stratified_folds(summary, len(source.row_chunks), cv.n_splits)
        warn_of_rare_class(summary.class_rows, cv.n_splits)
        return cv.n_splits, _hide_single_rows(name, block_folds, source)
    if not isinstance(source, ArraySource):
        cv_name = type(cv).__name__ if isinstance(cv, BaseCrossValidator) else "an iterable"
        raise IncompatibleError(
            f"{name}(cv={cv_name}) lists splits row by row, and the data is not in this process: "
            "use a number of folds, KFold or StratifiedKFold without shuffling, or NumPy arrays"
        )
    return _read_splits(name, check_cv(cv, source.y, classifier=is_stratified), source)


def warn_of_rare_class(class_sizes: NDArray[Any], n_folds: int) -> None:
    """Warn, as `StratifiedKFold` does, if a class cannot be in every fold."""
    if class_sizes.min() < n_folds:
        warn_at_call_site(
            f"The least populated class in y has only {class_sizes.min():.0f} members, which is "
            f"less than n_splits={n_folds}.",
            DataWarning,
        )


def _hide_single_rows(name: str, folds: list[RunningFolds], source: Source) -> list[RunningFolds]:
    """Keep the edge of a fold from cutting so few rows off a party's block that sums show them."""
    if not source.columns.is_owned:
        return folds
    # A run of rows can lose a few at each of its ends, and no fold may become empty.
    n_needed = 2 * MIN_GROUP_ROWS - 1
    if np.diff(folds[0].edges).max(axis=0).min() < n_needed:
        raise IncompatibleError(
            f"{name}(cv=...) makes folds so small that their sums would reveal the parties' rows: "
            f"use fewer folds, so that each has {n_needed} rows (of one class, for a classifier)"
        )
    return [block._replace(min_rows=MIN_GROUP_ROWS) for block in folds]


def _read_splits(name: str, cv: Any, source: ArraySource) -> tuple[int, Sequence[BlockFolds]]:
    """Put each row in the fold that tests it, and check that the splits partition the rows.

    Returns the number of folds, and for each block the fold of each of its rows.
    """
    rows = np.arange(len(source.y))
    fold_of_row = np.full(len(rows), -1, dtype=np.intp)
    n_folds = 0
    for training, test in cv.split(source.X, source.y):
        remaining_rows = np.setdiff1d(rows, rows[test])
        is_tested_twice = np.any(fold_of_row[test] >= 0)
        if is_tested_twice or not np.array_equal(np.sort(rows[training]), remaining_rows):
            raise DataError(
                f"{name}(cv=...): split {n_folds} shares test rows with another split, or does not "
                "train on all remaining rows; the folds share their sums, so the test sets must "
                "partition the data, as they do for KFold and GroupKFold"
            )
        fold_of_row[test] = n_folds
        n_folds += 1
    untested = np.flatnonzero(fold_of_row < 0)
    if len(untested):
        raise DataError(
            f"{name}(cv=...): {len(untested)} of {len(rows)} rows are in no test "
            f"set, the first is row {untested[0]}; every row must be tested once"
        )
    return n_folds, split_by_lengths(fold_of_row, source.row_chunks)


def consecutive_folds(row_chunks: Sequence[int], n_folds: int) -> list[RunningFolds]:
    """Assign each block's rows to contiguous folds, like scikit-learn's ``KFold(n_folds)``.

    `row_chunks` holds the number of rows in each block.
    """
    n_rows = sum(row_chunks)
    if n_folds > n_rows:
        raise DataError(
            f"cv={n_folds} cannot be greater than the number of samples, n_samples={n_rows}: "
            "use fewer folds"
        )
    return cut_at_edges(row_chunks, np.array([chunk_edges(split_evenly(n_rows, n_folds))]))


def cut_at_edges(row_chunks: Sequence[int], edges: NDArray[Any]) -> list[RunningFolds]:
    """Assign each block's rows to contiguous folds. ``edges`` has shape (1, n_folds + 1)."""
    block_starts = np.cumsum(row_chunks) - row_chunks
    return [RunningFolds(edges, block_starts[[block]]) for block in range(len(row_chunks))]


def stratified_folds(summary: DataSummary, n_blocks: int, n_folds: int) -> list[RunningFolds]:
    """Assign each block's rows to folds, like scikit-learn's ``StratifiedKFold(n_folds)``.

    `summary` must cover all blocks.
    """
    block_counts, first_appearance = _locate_classes(summary, n_blocks)
    class_sizes = block_counts.sum(axis=0)
    order_of_appearance = np.argsort(first_appearance, kind="stable")
    fold_edges = deal_to_folds(class_sizes, order_of_appearance, n_folds)
    counts_before_block = np.cumsum(block_counts, axis=0) - block_counts
    return [RunningFolds(fold_edges, counts) for counts in counts_before_block]


def _locate_classes(summary: DataSummary, n_blocks: int) -> tuple[NDArray[np.intp], NDArray[Any]]:
    """Return the row counts, shape (n_blocks, n_classes), and when each class first appears."""
    classes = summary.classes
    block_counts = np.zeros((n_blocks, len(classes)), dtype=np.intp)
    first_appearance = np.full(len(classes), np.iinfo(np.intp).max)
    block_start = 0
    for in_block in summary.class_runs:
        class_indices = np.searchsorted(classes, in_block.classes)
        block_counts[in_block.block, class_indices] = in_block.rows
        first_appearance[class_indices] = np.minimum(
            first_appearance[class_indices], block_start + in_block.order
        )
        block_start += int(in_block.rows.sum())
    return block_counts, first_appearance


def deal_to_folds(
    class_sizes: NDArray[np.intp], class_order: NDArray[np.intp], n_folds: int
) -> NDArray[np.intp]:
    """Return `RunningFolds.edges`, with the fold sizes that scikit-learn chooses.

    It sorts the rows by class, in `class_order`, and then deals them to the folds round-robin.
    """
    if np.all(n_folds > class_sizes):
        raise DataError(
            f"cv={n_folds} cannot be greater than the number of members in each class: the classes "
            f"have {class_sizes[:10].tolist()} rows; use fewer folds"
        )
    class_edges = np.append(0, np.cumsum(class_sizes[class_order]))
    # Of the first e sorted rows, fold k gets ceil((e - k) / n_folds).
    n_dealt = (class_edges[:, None] - np.arange(n_folds) + n_folds - 1) // n_folds
    fold_sizes = np.diff(n_dealt, axis=0)
    fold_edges = np.zeros((len(class_sizes), n_folds + 1), dtype=np.intp)
    fold_edges[class_order, 1:] = np.cumsum(fold_sizes, axis=1)
    return fold_edges


@dataclass(frozen=True, slots=True)
class FoldEncoder(Step):
    """Encodes targets like `EncodeTarget`, and assigns rows to folds.

    `folds` has one entry per block; see `make_folds`. Validation scores use the sample weights but
    not the class weights.
    """

    target: EncodeTarget
    folds: Sequence[BlockFolds]

    name = TARGET
    reads = frozenset({"y", "sample_weight"})

    def __call__(self, block: Block) -> EncodedTarget:
        """Encode a block's target, and attach each row's fold and weight for scoring.

        Unlike the weights for training, those for scoring do not include the class weights.
        """
        target, training_weight, _ = self.target.encode(block.y, block.sample_weight)
        # After `for_block`, only this block's entry is left.
        block_folds = self.folds[0 if len(self.folds) == 1 else block.number]
        fold_of_row = (
            block_folds.assign(target) if isinstance(block_folds, RunningFolds) else block_folds
        )
        return EncodedTarget(
            target,
            training_weight,
            FoldAssignment(fold_of_row, aligned_weight(block.sample_weight)),
        )

    def for_block(self, number: int) -> FoldEncoder:
        """Return an encoder with only this block's folds, or `self` if it is already cut down."""
        # A cut-down encoder has a single entry, whatever the number of its block.
        if number >= len(self.folds):
            return self
        return replace(self, folds=self.folds[number : number + 1])


def fold_rows(fold_of_row: NDArray[np.intp]) -> Iterator[tuple[int, slice | NDArray[np.intp]]]:
    """Yield each non-empty fold and its row indices, as a slice if they are contiguous."""
    for fold in np.flatnonzero(np.bincount(fold_of_row)):
        rows = np.flatnonzero(fold_of_row == fold)
        first = int(rows[0])
        last = int(rows[-1])
        is_contiguous = last - first + 1 == len(rows)
        yield int(fold), slice(first, last + 1) if is_contiguous else rows


@dataclass(frozen=True, slots=True)
class FoldStatistics(SumRecord):
    """The loss and its derivatives, summed separately over the rows of each fold.

    `folds` has one entry per fold, which is None if the fold is empty. `weight`, shape (n_folds,),
    holds the total training weight of each fold.
    """

    folds: tuple[Statistics | None, ...]
    weight: Array

    def __add__(self, other: Self) -> Self:
        folds = map(add_all, self.folds, other.folds)
        return type(self)(tuple(folds), self.weight + other.weight)

    @property
    def total(self) -> Statistics:
        """Sums over all rows."""
        return self.add_folds(range(len(self.folds)))

    def training(self, held_out: int) -> Statistics:
        """Return the sums over all folds except `held_out`.

        The folds are added up, because subtracting one fold from the total would be less precise.
        """
        return self.add_folds([k for k in range(len(self.folds)) if k != held_out])

    def add_folds(self, numbers: Iterable[int]) -> Statistics:
        """Sum the folds with the given indices."""
        total: Statistics | None = add_all(*(self.folds[k] for k in numbers))
        if total is None:
            raise DataError(
                f"all rows are in the same one of {len(self.folds)} folds, so none is left to "
                "train on: use a cv that spreads the rows over the folds"
            )
        return total

    def training_weight(self, held_out: int) -> float:
        """Sum the training weights of all folds but one."""
        return float(np.delete(self.weight, held_out).sum())


FoldSums = tuple[FoldStatistics, ...]  # the result of a `FoldRequest`, for each of its requests


@dataclass(frozen=True, slots=True)
class FoldRequest(EncodedQuery[FoldSums]):
    """Query that evaluates several requests separately on each fold."""

    requests: tuple[Request, ...]
    n_folds: int

    label = "folds"
    what = "gradients and Hessians of all folds"
    order = 2
    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> FoldSums:
        by_request: list[list[Statistics | None]] = [[None] * self.n_folds for _ in self.requests]
        fold_weight = np.zeros(self.n_folds)
        for fold, rows in fold_rows(block.get_held_out().fold):
            part = take_encoded_rows(block, rows)
            fold_weight[fold] = len(part.target) if part.weight is None else part.weight.sum()
            for by_fold, request in zip(by_request, self.requests, strict=True):
                by_fold[fold] = request.evaluate(part).with_gram()
        return tuple(FoldStatistics(tuple(by_fold), fold_weight) for by_fold in by_request)


# -- scores ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FoldMoments(EncodedQuery[FoldStatistics]):
    """Query for the feature moments and the number of rows in each fold."""

    n_folds: int

    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> FoldStatistics:
        """Compute the unweighted moments of the features in each fold of a block.

        `FoldStatistics` normally holds `Statistics`, but it adds up `Moments` just as well.
        """
        moments: list[Any] = [None] * self.n_folds
        n_rows = np.zeros(self.n_folds)
        for fold, rows in fold_rows(block.get_held_out().fold):
            part = take_encoded_rows(block, rows)
            moments[fold] = compute_moments(part.X, weight=None)
            n_rows[fold] = len(part.target)
        return FoldStatistics(tuple(moments), n_rows)


@dataclass(frozen=True, slots=True)
class FoldSizes(Query[Array]):
    """Query for the rows and the weight of each class, shape (n_folds, 2, n_classes or 1)."""

    n_folds: int
    n_classes: int

    reads = frozenset({"kept"})
    is_aggregate = True

    def __call__(self, block: Block) -> Array:
        target, _, (fold, weight) = block.kept[TARGET]
        cells = fold * self.n_classes + target if self.n_classes else fold
        n_cells = self.n_folds * max(self.n_classes, 1)
        sums = [np.bincount(cells, each, n_cells) for each in (None, weight)]
        return np.array(sums, np.float64).reshape(2, self.n_folds, -1).swapaxes(0, 1)


class FoldMetric:
    """A score computed from weighted sums over rows, where greater is better.

    By default, the score is the weighted mean of one value per row. Unlike the summaries of
    `dask_dml.metrics`, these sums cover many models at once, and avoid NumPy's exp and log, so that
    the selected model does not depend on the type of CPU.
    """

    __slots__ = ()

    def values(self, raw_prediction: Array, target: NDArray[np.generic]) -> Array:
        """Return the per-row values to sum, shape (n, m).

        `raw_prediction` has shape (n, m, K), for m models.
        """
        raise NotImplementedError

    def sums(self, raw_prediction: Array, target: NDArray[np.generic], weight: Array) -> Any:
        """Sum the weighted per-row values and the weights, for each model: shape (m, 2)."""
        weight = aligned_floats(weight)
        # The column of ones gives the total weight.
        summands = (self.values(raw_prediction, target), np.ones((len(weight), 1)))
        # The first row of the moments holds the weighted sum of each column.
        sums = [column_moments(columns, weight)[0] for columns in summands]
        return np.stack(np.broadcast_arrays(*sums), axis=-1)

    def condense(self, sums: Any) -> Any:
        """Return the form in which the sums of one fold leave their block."""
        return sums

    def value(self, sums: Any) -> Array:
        """Compute the scores, shape (n_folds, m), from a list with the sums of each fold."""
        total, weight = np.moveaxis(sums, -1, 0)
        return np.asarray(total / weight)


@dataclass(frozen=True, slots=True)
class FoldAccuracy(FoldMetric):
    """Fraction of samples that are classified correctly."""

    def values(self, raw_prediction: Array, target: NDArray[np.generic]) -> Array:
        is_binary = raw_prediction.shape[2] == 1
        predicted = raw_prediction[..., 0] > 0.0 if is_binary else raw_prediction.argmax(axis=2)
        return np.asarray(predicted == target[:, None], np.float64)


@dataclass(frozen=True, slots=True)
class NegativeLogLoss(FoldMetric):
    """Negative mean log loss."""

    def values(self, raw_prediction: Array, target: NDArray[np.generic]) -> Array:
        losses = np.minimum(_evaluate_log_loss(raw_prediction, target).loss, _MAX_LOG_LOSS)
        return -losses.reshape(raw_prediction.shape[:2])


@dataclass(frozen=True, slots=True)
class NegativeBrierScore(FoldMetric):
    """Negative mean squared error of the class probabilities, summed over the classes.

    For binary targets, only the probability of the positive class is used.
    """

    def values(self, raw_prediction: Array, target: NDArray[np.generic]) -> Array:
        # The gradient of the log loss is the probability minus the one-hot encoded label.
        errors = _evaluate_log_loss(raw_prediction, target).gradient
        squared_error: Array = (errors**2).sum(axis=1)
        return -squared_error.reshape(raw_prediction.shape[:2])


def _evaluate_log_loss(raw_prediction: Array, target: NDArray[np.generic]) -> LossTerms:
    """Evaluate the log loss for each row and model.

    The results are flattened: all models for the first row, then all for the second, and so on.
    """
    n_models, n_outputs = raw_prediction.shape[1:]
    n_classes = max(n_outputs, 2)  # Two classes have a single output.
    evaluate = make_loss_evaluator(make_log_loss(n_classes))
    order = 1  # the loss and its gradient
    return evaluate(raw_prediction.reshape(-1, n_outputs), np.repeat(target, n_models), order)


@dataclass(frozen=True, slots=True)
class F1(FoldMetric):
    """Harmonic mean of precision and recall for the positive class of a binary target."""

    def sums(self, raw_prediction: Array, target: NDArray[np.generic], weight: Array) -> Array:
        """Return the flattened confusion matrix of each model."""
        cells = 2 * (target == 1) + (raw_prediction[..., 0].T > 0.0)
        return np.array([np.bincount(of_model, weight, minlength=4) for of_model in cells])

    def value(self, sums: list[Array]) -> Array:
        f1 = partial(metrics.f1_score, [0, 0, 1, 1], [0, 1, 0, 1], zero_division=0.0)
        return np.array([[f1(sample_weight=cells) for cells in fold] for fold in sums])


@dataclass(frozen=True, slots=True)
class NegativeSquaredError(FoldMetric):
    """Negative weighted sum of squared errors, divided by ``n_rows``.

    If ``n_rows`` is None, the sum is divided by the total sample weight instead.
    """

    n_rows: int | None = None

    def values(self, raw_prediction: Array, target: NDArray[np.generic]) -> Array:
        return -((raw_prediction[..., 0] - target.astype(np.float64)[:, None]) ** 2)

    def value(self, sums: Array) -> Array:
        total, weight = np.moveaxis(sums, -1, 0)
        return np.asarray(total / (self.n_rows or weight))


@dataclass(frozen=True, slots=True)
class R2Score(FoldMetric):
    """Coefficient of determination, R2, with each model as one output."""

    def sums(
        self, raw_prediction: Array, target: NDArray[np.generic], weight: Array
    ) -> SquaredErrors:
        return SquaredErrors.of(target.astype(np.float64)[:, None], raw_prediction[..., 0], weight)

    def value(self, sums: list[SquaredErrors]) -> Array:
        return np.array([fold.r2 for fold in sums])


@dataclass(frozen=True, slots=True)
class FoldAreaUnderCurve(FoldMetric):
    """Area under the ROC or precision-recall curve, which depends on the ranking of all rows."""

    name: str  # a field of `Areas`
    grid: ScoreGrid | None = None

    def sums(
        self, raw_prediction: Array, target: NDArray[np.generic], weight: Array
    ) -> Collected[tuple[Array, NDArray[np.bool_], Array]]:
        # The next batch may overwrite the predictions.
        return Collected([(raw_prediction[..., 0].copy(), target == 1, weight)])

    def condense(self, sums: Any) -> Tables:
        """Return a table of scores for each model."""
        scores, is_positive, weight = map(np.concatenate, zip(*sums, strict=True))
        tables = dict(enumerate(tabulate_scores(own, is_positive, weight) for own in scores.T))
        return tables if self.grid is None else self.grid.coarsen_all(tables)

    def value(self, sums: list[Tables]) -> Array:
        by_fold = [compute_areas(Plan(), [tables]) for tables in sums if len(tables[0].values)]
        return np.array([[getattr(fold[n], self.name) for n in sorted(fold)] for fold in by_fold])


@dataclass(frozen=True, slots=True)
class ValidationRequest(EncodedQuery[Any]):
    """Query that scores each fold's models on that fold's validation rows.

    The result is a list with the metric's sums for each of the folds. Folds that have no models in
    ``theta`` are skipped.
    """

    metric: FoldMetric
    # Coefficients of the centered features, followed by the intercept if there is one, shape
    # (n_folds, n_models, K, q).
    theta: Array
    center: Array  # shape (p,)

    what = _SCORING

    @classmethod
    def create(cls, metric: FoldMetric, theta: Array, center: Array, n_rows: int) -> Self:
        """Return a request whose answer does not grow with the ``n_rows`` of all folds."""
        if isinstance(metric, FoldAreaUnderCurve):
            n_folds, n_models = theta.shape[:2]
            grid = ScoreGrid.for_size(n_rows / n_folds, n_tables=n_folds * n_models)
            metric = replace(metric, grid=grid)
            # The grid is finest at 0, and a ranking does not depend on the intercept.
            theta = theta[..., : len(center)]
        return cls(metric, theta, center)

    @property
    def is_bulky(self) -> bool:  # type: ignore[override]
        return isinstance(self.metric, FoldAreaUnderCurve)

    @property
    def is_aggregate(self) -> bool:  # type: ignore[override]
        return not self.is_bulky

    def evaluate(self, block: EncodedBlock) -> list[Any]:
        no_predictions = np.empty((0, *self.theta.shape[1:3]))
        with single_threaded_blas():
            zero = self.metric.sums(no_predictions, block.target[:0], np.empty(0))
            sums = [zero] * len(self.theta)
            for fold, of_batch in self._sum_batches(block):
                sums[fold] = sums[fold] + of_batch
        return list(map(self.metric.condense, sums))

    def _sum_batches(self, block: EncodedBlock) -> Iterator[tuple[int, Any]]:
        """Yield the fold and the sums of each batch, from the models not trained on that fold."""
        fold_of_row, weight = block.get_held_out()
        weight = weights_or_ones(weight, len(fold_of_row))
        n_folds, n_models, n_outputs, n_terms = self.theta.shape
        for fold, rows in fold_rows(fold_of_row):
            if fold >= n_folds:  # No models are scored on this fold.
                continue
            rows_in_block = np.arange(len(fold_of_row))[rows]  # `rows` may be a slice.
            stacked_theta = self.theta[fold].reshape(-1, n_terms)
            for batch, scores in score_blocks(block.X[rows], stacked_theta, self.center):
                raw_prediction = scores.reshape(-1, n_models, n_outputs)
                scored = rows_in_block[batch]
                yield fold, self.metric.sums(raw_prediction, block.target[scored], weight[scored])


@dataclass(frozen=True, slots=True)
class LeaveOneOutRequest(EncodedQuery[Any]):
    r"""Query that scores ridge regression models by leave-one-out cross-validation.

    No refitting is needed. Leaving out a row turns its residual r into :math:`r / (1 - h)`,
    where :math:`h = s x^T (X^T S X + \alpha I)^{-1} x` is its leverage (the PRESS statistic of
    Allen 1974; Golub, Heath & Wahba 1979). One eigendecomposition is reused for every
    :math:`\alpha`. The result lists the metric's sums, as if for one fold.
    """

    metric: FoldMetric
    center: Array  # feature means, or zeros if there is no intercept, shape (p,)
    basis: Array  # eigenvectors of the centered features' Gram matrix, shape (p, p)
    inverse: Array  # eigenvalues of the inverse penalized Gram matrix, shape (n_models, p)
    coefficients: Array  # coefficients in the eigenbasis, shape (n_models, p)
    intercepts: Array  # intercepts for the centered features, shape (n_models,)
    # The intercept adds this amount to the leverage of a row with weight 1. It is 0 if the model
    # has no intercept.
    least_leverage: float

    what = _SCORING
    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> list[Any]:
        y = block.target.astype(np.float64, copy=False)
        weight = weights_or_ones(block.weight, len(y))
        total = self.metric.sums(np.empty((0, len(self.inverse), 1)), y[:0], weight[:0])
        for rows, predicted in self.predict_left_out(block.X, y, weight):
            total = total + self.metric.sums(predicted[..., None], y[rows], weight[rows])
        return [total]

    def predict_left_out(
        self, X: BlockMatrix, target: Array, weight: Array
    ) -> Iterator[tuple[slice, Array]]:
        """Yield successive slices of rows, each with its leave-one-out predictions.

        For a slice of m rows, the predictions have shape (m, n_models).
        """
        with single_threaded_blas(), np.errstate(divide="ignore", over="ignore"):
            for rows, design in design_blocks(X, X.shape[1], self.center):
                rotated = multiply_rows(design, self.basis)
                predicted = multiply_rows(rotated, self.coefficients.T) + self.intercepts
                residual = target[rows, None] - predicted
                squares = np.multiply(rotated, rotated, out=rotated)  # in place, to save a copy
                unit_leverage = multiply_rows(squares, self.inverse.T) + self.least_leverage
                leverage = weight[rows, None] * unit_leverage
                yield rows, target[rows, None] - residual / (1.0 - leverage)


@dataclass(frozen=True)
class LeaveOneOutQuery(Query[Any]):
    """Predicts each row from all others. The answer has an array for each block's number."""

    targets: Sequence[LeaveOneOutRequest]
    n_alphas: int
    gives_errors: bool  # whether to return squared errors instead of predictions

    is_bulky = True

    def __call__(self, block: Block) -> dict[int, Array]:
        results = np.empty((block.X.shape[0], len(self.targets), self.n_alphas))
        for column, query in enumerate(self.targets):
            encoded = EncodeTarget(column=column).encode(block.y, block.sample_weight)
            target = encoded.target.astype(np.float64, copy=False)
            weight = weights_or_ones(encoded.weight, len(target))
            for rows, predicted in query.predict_left_out(block.X, target, weight):
                squared_errors = weight[rows, None] * (target[rows, None] - predicted) ** 2
                results[rows, column] = squared_errors if self.gives_errors else predicted
        return {block.number: results}
