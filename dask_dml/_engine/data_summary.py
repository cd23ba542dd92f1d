"""The first pass over the data, which checks it and collects facts, and the encoding of targets."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum
from operator import add
from typing import Any, NamedTuple, Self, TypeVar

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._engine.query import Block, Phase, Query, Step, Summed, TargetResult
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import (
    BlockMatrix,
    ColumnMoments,
    compute_moments,
    find_defect,
    longest_row,
)
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

TARGET = "target"  # name of the step that encodes it
# Labels are first compared with those of the first rows, if these are few.
_FIRST_ROWS = 1024
_MAX_CANDIDATES = 32
# Labels are compared in pieces. For larger temporary arrays the process would get new memory pages,
# which takes longer than the comparison.
_PIECE_ROWS = 8192
# Advice for text in a target that has to be numeric.
TEXT_ADVICE = "to predict classes, use a classifier such as LogisticRegression"
# Fields of a survey that are added up.
_SUMMED = (
    "n_rows", "weight", "moment1", "moment2", "target_moment1", "target_moment2", "class_runs",
    "squared_means", "row_chunks",
)  # fmt: skip


class HeldOut(NamedTuple):
    """The fold in which each row is held out, and its weight in scores (None: 1), shape (n,)."""

    fold: NDArray[np.intp]
    weight: Array | None


class EncodedTarget(NamedTuple):
    """Targets and weights of rows as a loss takes them, shape (n,)."""

    target: NDArray[np.generic]  # int32 class numbers, or float64 values
    weight: Array | None
    held_out: HeldOut | None = None  # only in cross-validation


class EncodedBlock(NamedTuple):
    """A block of rows with encoded targets."""

    X: Any
    target: NDArray[np.generic]
    weight: Array | None
    held_out: HeldOut | None = None

    def get_held_out(self) -> HeldOut:
        """Return the folds of the rows, which only a `FoldEncoder` assigns."""
        assert self.held_out is not None
        return self.held_out


A = TypeVar("A", bound=Summed)


class EncodedQuery(Query[A]):
    """A query of blocks whose target was encoded."""

    __slots__ = ()

    reads = frozenset({"X", "kept"})

    def __call__(self, block: Block) -> A:
        return self.evaluate(EncodedBlock(block.X, *block.kept[TARGET]))

    def evaluate(self, block: EncodedBlock) -> A:
        """Answer for one block."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class TargetEncoder(Step):
    """Turns labels into class numbers, and multiplies sample weights by class weights."""

    # Sorted labels; None for a target of numbers. Shape (c,).
    classes: NDArray[np.generic] | None = None
    class_weight: Array | None = None  # factor on the weights of each class's rows, shape (c,)
    column: int = 0  # the column of y to use, where y has several

    name = TARGET
    reads = frozenset({"y", "sample_weight"})

    def __call__(self, block: Block) -> EncodedTarget:
        return self.encode(block.y, block.sample_weight)

    def encode(
        self, y: NDArray[np.generic], sample_weight: NDArray[np.generic] | None
    ) -> EncodedTarget:
        """Encode the target and the weights of some rows."""
        weight = aligned_weight(sample_weight)
        if y.ndim == 2:
            y = y[:, self.column]
        if self.classes is None:
            return EncodedTarget(np.require(y, np.float64, ["C", "A"]), weight)
        if len(self.classes) == 2:
            codes = (y == self.classes[1]).astype(np.int32)
        else:
            codes = np.searchsorted(self.classes, y).astype(np.int32)
        if self.class_weight is not None:
            factors = self.class_weight[codes]
            weight = factors if weight is None else weight * factors
        return EncodedTarget(codes, weight)


def aligned_weight(sample_weight: NDArray[np.generic] | None) -> Array | None:
    """Sample weights as aligned float64; arrays that came over the network may not be aligned."""
    return None if sample_weight is None else np.require(sample_weight, np.float64, ["C", "A"])


# -- the facts ------------------------------------------------------------------------------------


class TargetKind(Enum):
    """Whether the target has class labels or numbers, or there is none."""

    CLASSES = "classes"
    NUMBERS = "numbers"
    NONE = "none"


class BlockClasses(NamedTuple):
    """Labels of one block, the number of rows of each, and the first row of each; shape (c,)."""

    block: int
    classes: NDArray[np.generic]
    rows: Array
    first: NDArray[np.intp]


@dataclass(frozen=True, slots=True)
class Survey:
    """Sums and bounds over the rows of one block, or of several."""

    n_rows: int
    weight: float  # sum of the sample weights
    # Weighted sums of the columns and of their squares, shape (p,).
    moment1: Array
    moment2: Array
    # Least and largest values; inf and -inf without rows. Shape (p,).
    lower: Array
    upper: Array
    classes: NDArray[np.generic]  # Sorted labels; empty for a target of numbers. Shape (c,).
    # Rows and weight of each label, shape (c,).
    class_rows: Array
    class_weight: Array
    # Weighted sums of the target and of its squares; 0 for labels.
    target_moment1: float
    target_moment2: float
    # Least target, its block, and its row in that block; inf for labels.
    lowest_target: tuple[float, int, int] = (math.inf, -1, -1)
    # One for each block with rows, in block order; empty for a target of numbers.
    class_runs: tuple[BlockClasses, ...] = ()
    # Weighted sums of each column of a y of shape (n, T), and of its squares; empty for shape (n,).
    targets: tuple[Array, ...] = ()
    target: int = 0  # the column of y that the other attributes describe
    # Sum over the blocks of ``target_moment1**2 / weight``, which tells how unlike their means are.
    squared_means: float = 0.0
    longest_row: int = 0  # most values that a row stores, numbers and codes; 0 for dense rows
    row_chunks: tuple[int, ...] = ()  # rows of each block

    def __add__(self, other: Self) -> Self:
        classes = np.union1d(self.classes, other.classes)

        def add_by_class(mine: Array, theirs: Array) -> Array:
            total = np.zeros(len(classes))
            total[np.searchsorted(classes, self.classes)] += mine
            total[np.searchsorted(classes, other.classes)] += theirs
            return total

        summed = {name: getattr(self, name) + getattr(other, name) for name in _SUMMED}
        return replace(
            self,
            **summed,
            lower=np.minimum(self.lower, other.lower),
            upper=np.maximum(self.upper, other.upper),
            classes=classes,
            class_rows=add_by_class(self.class_rows, other.class_rows),
            class_weight=add_by_class(self.class_weight, other.class_weight),
            lowest_target=min(self.lowest_target, other.lowest_target),
            targets=tuple(map(add, self.targets, other.targets)),
            longest_row=max(self.longest_row, other.longest_row),
        )

    @property
    def heterogeneity(self) -> float:
        """Measure how unlike the targets of different blocks are, from 0 to 1.

        That is the share of the target's variance between blocks, or the largest difference between
        the share of a class in a block and in all rows. Small blocks, which differ by chance, count
        less.
        """
        if not len(self.classes):
            mean_square = self.target_moment1**2 / self.weight
            variance = self.target_moment2 - mean_square
            return (self.squared_means - mean_square) / variance if variance > 0.0 else 0.0
        most, usual_rows = 0.0, self.n_rows / max(len(self.class_runs), 1)
        for block in self.class_runs:
            rows = np.zeros(len(self.classes))
            rows[np.searchsorted(self.classes, block.classes)] = block.rows
            shares = rows / rows.sum() - self.class_rows / self.n_rows
            most = max(most, float(np.abs(shares).max()) * min(rows.sum() / usual_rows, 1.0))
        return most

    def check_mean_target(self, name: str, power: float) -> None:
        """Refuse a target that no Tweedie distribution of this power can have, for a model."""
        lowest, block, row = self.lowest_target
        is_strict = power >= 2.0
        if power >= 1.0 and (lowest < 0.0 or (is_strict and lowest == 0.0)):
            raise DataError(
                f"Some value(s) of y are out of the valid range of {name}: "
                f"y is {lowest:g} in block {block}, row {row} of the block, and must be "
                f"{'positive' if is_strict else 'at least 0'}"
            )
        if self.target_moment1 <= 0.0:
            mean = self.target_moment1 / self.weight
            raise DataError(
                f"the weighted mean of y is {mean:g}, and {name} needs a positive "
                "one: there is nothing to fit"
            )

    def split_targets(self) -> list[Self]:
        """Make a survey for each column of y; a y of shape (n,) has one."""
        return [
            replace(self, target_moment1=moment1, target_moment2=moment2, target=number)
            for number, (moment1, moment2) in enumerate(map(np.ndarray.tolist, self.targets))
        ] or [self]

    def with_columns(self, blocks: Sequence[ColumnMoments]) -> Self:
        """Insert the moments of column blocks, from left to right."""
        names = ("moment1", "moment2", "lower", "upper")
        moments: dict[str, Any] = {
            name: np.concatenate([getattr(each, name) for each in blocks]) for name in names
        }
        return replace(self, **moments)

    @property
    def nbytes(self) -> int:
        return self.moment1.nbytes * 4 + self.classes.nbytes * 3

    @property
    def mean(self) -> Array:
        """Weighted means of the columns, shape (p,)."""
        return self.moment1 / self.weight if self.weight > 0 else self.moment1

    @property
    def variance(self) -> Array:
        """Weighted variances of the columns, shape (p,), and 0 for constant columns.

        A column very far from zero relative to its spread gets the variance of a uniform
        distribution over its range.
        """
        if self.weight <= 0:
            return np.zeros_like(self.moment2)
        square = self.moment2 / self.weight
        variance = square - self.mean**2
        spread = self.upper - self.lower
        # A variance this small is rounding error of the subtraction. The range is still accurate.
        return np.where((spread > 0.0) & (variance > 1e-12 * square), variance, spread**2 / 12.0)


# -- the pass -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SurveyQuery(Query[Survey]):
    """Surveys all rows."""

    kind: TargetKind
    feature_names: tuple[str, ...]

    reads = frozenset({"X", "y", "sample_weight"})
    is_aggregate = True

    def __call__(self, block: Block) -> Survey:
        return survey_block(self.kind, self.feature_names, *block[:4])

    @property
    def label(self) -> str:
        return "survey"

    def phases(self, edges: tuple[int, ...]) -> SurveyPhases:
        return SurveyPhases(self.kind, self.feature_names, edges)


def survey_block(
    kind: TargetKind,
    feature_names: tuple[str, ...],
    block: int,
    X: BlockMatrix,
    y: NDArray[np.generic],
    sample_weight: NDArray[np.generic] | None,
) -> Survey:
    """Survey one block, whose number messages name."""
    n_columns = X.shape[1]
    if n_columns != len(feature_names):
        raise DataError(
            f"X has {n_columns} columns in block {block}, expected {len(feature_names)} as in "
            "the other blocks: give all blocks the same columns"
        )
    of_target, weight = TargetSurvey(kind)(Block(block, X, y, sample_weight), None)
    moments = ColumnSurvey(feature_names, 0)(block, X, weight)
    survey: Survey = of_target.with_columns([moments])
    return replace(survey, longest_row=longest_row(X))


@dataclass(frozen=True)
class SurveyPhases:
    """Surveys rows whose columns are split into blocks.

    Column blocks are sent the weights of the rows, and nothing about the target.
    """

    kind: TargetKind
    feature_names: tuple[str, ...]
    edges: tuple[int, ...]

    has_scores = False

    def scores_phase(self, column_block: int) -> Any:
        raise TypeError("a survey has no scores")

    def target_phase(self) -> TargetSurvey:
        return TargetSurvey(self.kind)

    def sums_phase(self, column_block: int) -> ColumnSurvey:
        first, stop = self.edges[column_block : column_block + 2]
        return ColumnSurvey(self.feature_names[first:stop], first)

    def merge(self, target_sums: Survey, column_sums: Sequence[ColumnMoments]) -> Survey:
        return target_sums.with_columns(column_sums)


# -- columns --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ColumnSurvey(Phase):
    """Surveys a column block, whose first column has the number `first` among all columns."""

    feature_names: tuple[str, ...]
    first: int

    def __call__(self, block: int, X: BlockMatrix, weight: Array | None, /) -> ColumnMoments:
        values: Any = X
        if not isinstance(X, np.ndarray):
            if defect := find_defect(X):
                form = "matrix of categories" if isinstance(X, CategoricalBlock) else "CSR matrix"
                raise DataError(
                    f"X of block {block} is not a valid {form}: it has {defect}. Build it anew, "
                    "for example from its source"
                )
            values = X.numbers if isinstance(X, CategoricalBlock) else X.data
        moments = compute_moments(X, weight)
        # A sum of finite values may overflow; then the sum of their squares does so too.
        is_bad = ~np.isfinite(moments.moment2)
        if not is_bad.any():
            return moments
        if not np.all(np.isfinite(values)):
            raise DataError(self._locate_not_finite(X, block))
        column = int(is_bad.argmax())
        largest = max(abs(moments.lower[column]), abs(moments.upper[column]))
        raise DataError(
            f"X is too large to be squared in column {self.first + column} "
            f"({self.feature_names[column]!r}) of block {block}: its largest absolute value is "
            f"{largest:.3g}; rescale the column"
        )

    def _locate_not_finite(self, X: BlockMatrix, block: int) -> str:
        given: Any = X.to_csr() if isinstance(X, CategoricalBlock) else X
        if not scipy.sparse.issparse(given):
            # The triplets of all values would take much memory.
            given = np.where(np.isfinite(given), 0.0, given)
        found = scipy.sparse.coo_array(given)
        is_bad = ~np.isfinite(found.data)
        values = found.data[is_bad]
        rows, columns = (numbers[is_bad] for numbers in found.coords)
        first = np.lexsort((rows, columns))[0]
        column, n_others = int(columns[first]), len(np.unique(columns)) - 1
        kind = "NaN" if np.isnan(values[first]) else "infinity"
        others = f", {n_others} more such columns" if n_others else ""
        return (
            f"Input X contains {kind} in block {block}, column {self.first + column} "
            f"({self.feature_names[column]!r}), first at row {rows[first]} of the block"
            f"{others}: fill in or drop such values before fit (NaN and inf cannot be fitted)"
        )


# -- target and weights ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TargetSurvey(Phase):
    """Surveys target and weights, and returns the weights as the row values."""

    kind: TargetKind

    def __call__(self, rows: Block, scores: None, /) -> TargetResult:
        block, X, y, sample_weight, _ = rows
        n_rows = len(y) if X is None else X.shape[0]
        for name, values in (("y", y), ("sample_weight", sample_weight)):
            if values is not None and len(values) != n_rows:
                raise DataError(
                    f"{name} has {len(values)} rows where X has {n_rows} in block {block}: "
                    f"give X and {name} the same rows in the same blocks"
                )
        weight, total_weight = aligned_weight(sample_weight), float(n_rows)
        if weight is not None:
            total_weight = float(weight.sum())
            bad = np.flatnonzero(~(np.isfinite(weight) & (weight >= 0.0)))
            if len(bad):
                raise DataError(
                    f"sample_weight[{bad[0]}] of block {block} is {weight[bad[0]]}: "
                    "weights must be finite and not negative"
                )
        none = np.empty(0)
        no_sums = (none, none, none, none, none, none, none, 0.0, 0.0)
        survey = Survey(n_rows, total_weight, *no_sums, row_chunks=(n_rows,))
        if self.kind is TargetKind.CLASSES:
            survey = _add_classes(survey, y, weight, block)
        else:
            survey = _add_numbers(survey, y, weight, block)
        return TargetResult(survey, weight)


def _add_numbers(
    survey: Survey, y: NDArray[np.generic], weight: Array | None, block: int
) -> Survey:
    columns = y.T if y.ndim == 2 else [y]
    targets = tuple(_sum_target(column, weight, block) for column in columns)
    moment1, moment2 = targets[0].tolist()
    row = int(np.argmin(columns[0])) if survey.n_rows else -1
    return replace(
        survey,
        target_moment1=moment1,
        target_moment2=moment2,
        lowest_target=(float(columns[0][row]) if survey.n_rows else math.inf, block, row),
        targets=targets if y.ndim == 2 else (),
        squared_means=moment1 * (moment1 / survey.weight) if survey.weight > 0.0 else 0.0,
    )


def _sum_target(y: NDArray[np.generic], weight: Array | None, block: int) -> Array:
    """Return the weighted sums of a target and of its squares."""
    try:
        moments = compute_moments(y[:, None], weight)
    except (TypeError, ValueError) as error:
        raise DataError(
            f"Input y of block {block} holds {y.dtype} values, and numbers are needed: {error}; "
            + TEXT_ADVICE
        ) from error
    # The square of a finite value may be infinite.
    if not np.isfinite(moments.moment2[0]):
        values = np.require(y, np.float64)
        _check_finite(values, block)
        raise DataError(
            f"The target y is too large to be squared in block {block}: its largest absolute value "
            f"is {np.abs(values).max():.3g}; rescale the target"
        )
    return np.append(moments.moment1, moments.moment2)


def _check_finite(y: NDArray[np.generic], block: int) -> None:
    bad = np.flatnonzero(~np.isfinite(y))
    if len(bad):
        raise DataError(
            f"Input y contains NaN or infinity in block {block}, in {len(bad):,} of its "
            f"{len(y):,} rows, first at row {bad[0]} of the block ({y[bad[0]]}): fill in or drop "
            "such rows before fit"
        )


def _add_classes(
    survey: Survey, y: NDArray[np.generic], weight: Array | None, block: int
) -> Survey:
    if y.dtype.kind == "f":
        _check_labels(y, block)
    try:
        classes, class_rows, class_weight, first = _count_labels(y, weight)
    except TypeError as error:
        missing = [row for row, label in enumerate(y.tolist()) if label is None]
        if missing:
            raise DataError(
                f"Input y has {len(missing)} missing labels in block {block}, the first at row "
                f"{missing[0]} of the block: drop those rows"
            ) from None
        kinds = sorted({type(label).__name__ for label in y.tolist()})
        raise DataError(
            f"Input y of block {block} holds labels of different types, {' and '.join(kinds)}: "
            "make all of them strings or all of them numbers, and drop missing ones"
        ) from error
    return replace(
        survey,
        classes=classes,
        class_rows=class_rows,
        class_weight=class_weight,
        class_runs=(BlockClasses(block, classes, class_rows, first),) if len(y) else (),
    )


def _check_labels(y: NDArray[np.generic], block: int) -> None:
    """Refuse floating labels that are not whole numbers."""
    _check_finite(y, block)
    bad = np.flatnonzero(y != np.trunc(y))
    if len(bad):
        raise DataError(
            f"Unknown label type: continuous. Input y is {y[bad[0]]} in block {block}, row "
            f"{bad[0]} of the block: class labels are whole numbers or strings; use a regressor "
            "for others"
        )


def _count_labels(
    y: NDArray[np.generic], weight: Array | None
) -> tuple[NDArray[np.generic], Array, Array, NDArray[np.intp]]:
    # The first rows nearly always show all labels, and comparing is faster than sorting.
    candidates = np.unique(y[:_FIRST_ROWS])
    if len(candidates) <= _MAX_CANDIDATES:
        rows, weights = np.zeros(len(candidates)), np.zeros(len(candidates))
        first = np.zeros(len(candidates), np.intp)
        for start in range(0, len(y), _PIECE_ROWS):
            part = slice(start, start + _PIECE_ROWS)
            for k, label in enumerate(candidates):
                hit = y[part] == label
                n_hits = np.count_nonzero(hit)
                if n_hits and not rows[k]:
                    first[k] = start + hit.argmax()
                rows[k] += n_hits
                weights[k] += n_hits if weight is None else weight[part][hit].sum()
        if rows.sum() == len(y):
            return candidates, rows, weights, first
    classes, first, codes = np.unique(y, return_index=True, return_inverse=True)
    return (
        classes,
        np.bincount(codes, minlength=len(classes)).astype(np.float64),
        np.bincount(codes, weights=weight, minlength=len(classes)).astype(np.float64),
        first,
    )
