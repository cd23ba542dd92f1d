"""The data summary, a first pass that validates the data and collects statistics.

This module also encodes targets for the loss functions.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import add
from typing import Any, NamedTuple, NoReturn, Self, TypeVar

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import naming_party
from dask_dml._data.values.targets import TargetKind, advise_on_text, read_weights
from dask_dml._engine.identity import ContentHash
from dask_dml._engine.phases import Phase, TargetResult
from dask_dml._engine.query import Block, Query, Step
from dask_dml._engine.sums import Summable
from dask_dml._engine.working_set import select_used_columns
from dask_dml._math import kernels
from dask_dml._math.matrix.categorical import CategoricalBlock, expand_codes
from dask_dml._math.matrix.keyed import Keys, drop_empty_columns, merge_keys
from dask_dml._math.matrix.operations import BlockMatrix, check_structure, longest_row
from dask_dml._math.matrix.statistics import ColumnStatistics, Moments, compute_moments
from dask_dml._utils.arrays import aligned_floats
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

TARGET = "target"  # key of the encoded target in `Block.kept`
# `_count_labels` collects the distinct labels of this many leading rows. If there are at most
# `_MAX_CANDIDATES`, it counts them by comparing y with each one, which is faster than sorting y.
_FIRST_ROWS = 1024
_MAX_CANDIDATES = 32
# Labels are compared in batches of this many rows. Larger temporary arrays would need fresh memory
# pages from the operating system, which takes longer than the comparison itself.
_BATCH_ROWS = 8192

# The statistics of a range of columns, and its hash if one is wanted.
ColumnSummary = tuple[ColumnStatistics, tuple[ContentHash, ...]]


class FoldAssignment(NamedTuple):
    """For each sample, the fold in which it is held out and its weight in the validation score.

    Both arrays have shape (n,). If ``weight`` is None, all weights are 1.
    """

    fold: NDArray[np.intp]
    weight: Array | None


class EncodedTarget(NamedTuple):
    """Targets and sample weights in the form that a loss expects, both of shape (n,)."""

    target: NDArray[np.generic]  # int32 class indices, or float64 regression targets
    weight: Array | None
    held_out: FoldAssignment | None = None  # each sample's fold; None outside cross-validation


class EncodedBlock(NamedTuple):
    """A block of rows with encoded targets."""

    X: BlockMatrix
    target: NDArray[np.generic]
    weight: Array | None
    held_out: FoldAssignment | None = None

    def get_held_out(self) -> FoldAssignment:
        """Return each sample's cross-validation fold. Only a `FoldEncoder` assigns folds."""
        assert self.held_out is not None
        return self.held_out


A = TypeVar("A", bound=Summable)


class EncodedQuery(Query[A]):
    """Base class for queries that run on blocks whose target has already been encoded."""

    __slots__ = ()

    reads = frozenset({"X", "kept"})

    def __call__(self, block: Block) -> A:
        return self.evaluate(EncodedBlock(select_used_columns(block), *block.kept[TARGET]))

    def evaluate(self, block: EncodedBlock) -> A:
        """Compute the result for one block."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class EncodeTarget(Step):
    """Encodes labels as class indices and multiplies the sample weights by the class weights."""

    # The sorted class labels, shape (c,), or None for regression.
    classes: NDArray[np.generic] | None = None
    class_weight: Array | None = None  # multiplier of the sample weights for each class, shape (c,)
    column: int = 0  # which column to use if y is 2-D

    name = TARGET
    reads = frozenset({"y", "sample_weight"})

    def __call__(self, block: Block) -> EncodedTarget:
        return self.encode(block.y, block.sample_weight)

    def encode(
        self, y: NDArray[np.generic], sample_weight: NDArray[np.generic] | None
    ) -> EncodedTarget:
        """Encode the given targets and sample weights."""
        weight = aligned_weight(sample_weight)
        if y.ndim == 2:
            y = y[:, self.column]
        if self.classes is None:
            return EncodedTarget(aligned_floats(y), weight)
        if len(self.classes) == 2:
            codes = (y == self.classes[1]).astype(np.int32)
        else:
            # Leaving out the last class keeps every code in bounds, even for a label that a faulty
            # worker has failed to report. The kernels would refuse any other.
            codes = np.searchsorted(self.classes[:-1], y).astype(np.int32)
        if self.class_weight is not None:
            factors = self.class_weight[codes]
            weight = factors if weight is None else weight * factors
        return EncodedTarget(codes, weight)


def aligned_weight(sample_weight: NDArray[np.generic] | None) -> Array | None:
    """Convert sample weights to aligned float64, since deserialized arrays may be unaligned."""
    return None if sample_weight is None else aligned_floats(sample_weight)


# -- the summary ----------------------------------------------------------------------------------


class BlockClasses(NamedTuple):
    """The c classes that occur in one block.

    For each class, ``rows`` is its number of rows and ``order`` is its rank in the order of
    appearance. The index of its first row would reveal the label of that row.
    """

    block: int
    classes: NDArray[np.generic]
    rows: Array
    order: NDArray[np.intp]


@dataclass(frozen=True, slots=True)
class DataSummary:
    """Summary statistics of the training data, computed in one pass before the solver starts.

    `train` passes the summary of the whole dataset to ``make_solver``. The summaries of separate
    blocks are merged with ``+``.

    Examples
    --------
    >>> from dask_dml.core import CONVERGED, Estimator, RunParameters, Solver, State
    >>> from dask_dml.core import train, with_parameters
    >>> class Finished(Solver):
    ...     def start(self):
    ...         return State(reason=CONVERGED)
    >>> @with_parameters
    ... class Model(RunParameters, Estimator):
    ...     pass
    >>> def make_solver(summary):
    ...     print(summary.n_rows, summary.mean.tolist(), summary.variance.tolist())
    ...     return Finished()
    >>> state = train(Model(), make_solver, [[1.0, 10.0], [3.0, 30.0]])
    2 [2.0, 20.0] [1.0, 100.0]
    """

    n_rows: int
    # The total sample weight, and each feature's mean and sum of squared deviations, shape (p,).
    feature_moments: Moments
    # Minimum and maximum of each feature, shape (p,); inf and -inf if there are no samples.
    lower: Array
    upper: Array
    classes: NDArray[np.generic]  # sorted class labels, shape (c,); empty for regression
    # Number of samples and total sample weight of each class, shape (c,).
    class_rows: Array
    class_weight: Array
    target_moments: Moments = field(default_factory=Moments)  # empty for classification
    # The smallest value of y and where it occurs, as (value, block, row within the block). For
    # classification, the value is inf.
    lowest_target: tuple[float, int, int] = (math.inf, -1, -1)
    # Class counts of each non-empty block, in block order; empty for regression.
    class_runs: tuple[BlockClasses, ...] = ()
    targets: tuple[Moments, ...] = ()  # the moments of each column of y; empty if y is 1-D
    target: int = 0  # if y is 2-D, the column that `target_moments` describes
    # The largest number of stored values in a row of sparse or categorical data; 0 for dense data.
    longest_row: int = 0
    row_chunks: tuple[int, ...] = ()  # number of rows in each block
    # If the fit saves its state: the hashes of y, of the weights, and of each range of columns.
    hashes: tuple[ContentHash, ...] = ()
    # If the empty columns of sparse data are left out: those that the arrays above describe.
    columns: Keys | None = None

    def _add_features(self, other: Self) -> Self:
        """Return a copy whose statistics of the features cover the other's rows too."""
        if self.columns is not None and other.columns is not None:
            columns, own_positions, other_positions = merge_keys(self.columns, other.columns)
            return self._pool_features(columns, [(self, own_positions), (other, other_positions)])
        return replace(
            self,
            feature_moments=self.feature_moments + other.feature_moments,
            lower=np.minimum(self.lower, other.lower),
            upper=np.maximum(self.upper, other.upper),
        )

    def _pool_features(self, columns: Keys, parts: Sequence[tuple[Self, Keys]]) -> Self:
        """Describe ``columns`` from summaries, each with the positions of its own among them."""
        total = np.zeros((4, len(columns)))
        weight = 0.0
        n_rows = 0
        for part, positions in parts:
            if part.n_rows:
                arrays = part.mean, part.feature_moments.scatter, part.lower, part.upper
                kernels.add_statistics(positions, *arrays, part.weight, weight, n_rows > 0, total)
            weight += part.weight
            n_rows += part.n_rows
        mean, scatter, lower, upper = total
        moments = Moments(weight, mean, scatter)
        return replace(self, feature_moments=moments, lower=lower, upper=upper, columns=columns)

    def _including(self, columns: Keys) -> Self:
        """Describe these columns too, even if they are empty."""
        assert self.columns is not None
        union, positions, _ = merge_keys(self.columns, columns)
        return self._pool_features(union, [(self, positions)])

    def __add__(self, other: Self) -> Self:
        classes = np.union1d(self.classes, other.classes)

        def add_by_class(mine: Array, theirs: Array) -> Array:
            total = np.zeros(len(classes))
            total[np.searchsorted(classes, self.classes)] += mine
            total[np.searchsorted(classes, other.classes)] += theirs
            return total

        return replace(
            self._add_features(other),
            n_rows=self.n_rows + other.n_rows,
            target_moments=self.target_moments + other.target_moments,
            class_runs=self.class_runs + other.class_runs,
            row_chunks=self.row_chunks + other.row_chunks,
            classes=classes,
            class_rows=add_by_class(self.class_rows, other.class_rows),
            class_weight=add_by_class(self.class_weight, other.class_weight),
            lowest_target=min(self.lowest_target, other.lowest_target),
            targets=tuple(map(add, self.targets, other.targets)),
            hashes=tuple(map(add, self.hashes, other.hashes)),
            longest_row=max(self.longest_row, other.longest_row),
        )

    def check_mean_target(self, name: str, power: float) -> None:
        """Raise a `DataError` if y is invalid for a Tweedie distribution with this power.

        The mean of y must always be positive. From the power 1 on, no value may be negative, and
        from 2 on, none may be 0. ``name`` identifies the model in the error message.
        """
        lowest, block, row = self.lowest_target
        must_be_positive = power >= 2.0
        is_too_low = lowest <= 0.0 if must_be_positive else lowest < 0.0
        if power >= 1.0 and is_too_low:
            raise DataError(
                f"Some value(s) of y are out of the valid range of {name}: "
                f"y is {lowest:g} in block {block}, row {row} of the block, and must be "
                f"{'positive' if must_be_positive else 'at least 0'}"
            )
        mean = self.target_moments.mean
        if mean <= 0.0:
            raise DataError(
                f"the weighted mean of y is {mean:g}, and {name} needs a positive "
                "one: there is nothing to fit"
            )

    def split_targets(self) -> list[Self]:
        """Return one summary per column of y, or just this summary if y is 1-D."""
        if not self.targets:
            return [self]
        return [
            replace(self, target_moments=moments, target=number)
            for number, moments in enumerate(self.targets)
        ]

    def with_columns(self, blocks: Sequence[ColumnStatistics]) -> Self:
        """Return a copy whose feature statistics are those in ``blocks``, concatenated.

        Each item of ``blocks`` describes a range of columns, from left to right.
        """
        mean = np.concatenate([block.mean for block in blocks])
        scatter = np.concatenate([block.scatter for block in blocks])
        lower = np.concatenate([block.minimum for block in blocks])
        upper = np.concatenate([block.maximum for block in blocks])
        moments = Moments(self.weight, mean, scatter)
        return replace(self, feature_moments=moments, lower=lower, upper=upper)

    def with_weight(self, weight: float) -> Self:
        """Return a copy with another total sample weight, but the same means and variances."""
        return replace(
            self,
            feature_moments=self.feature_moments.with_weight(weight),
            target_moments=self.target_moments.with_weight(weight),
        )

    @property
    def nbytes(self) -> int:
        """The approximate size: four arrays by feature, and three by class."""
        return self.lower.nbytes * 4 + self.classes.nbytes * 3

    @property
    def is_sparse(self) -> bool:
        """Whether the rows are sparse or coded, and store any value."""
        return self.longest_row > 0

    @property
    def weight(self) -> float:
        """Sum of the sample weights."""
        return float(self.feature_moments.weight)

    @property
    def mean(self) -> Array:
        """Weighted mean of each feature, shape (p,)."""
        return np.asarray(self.feature_moments.mean)

    @property
    def variance(self) -> Array:
        """Weighted variance of each feature, shape (p,); 0 for constant features.

        A feature that varies only in samples of zero weight gets the variance of a uniform
        distribution over its range, so that solvers still have a scale for it.
        """
        if self.weight <= 0:
            return np.zeros_like(self.mean)
        variance = self.feature_moments.variance
        return np.where(variance > 0.0, variance, (self.upper - self.lower) ** 2 / 12.0)


# -- the query ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DataSummaryQuery(Query[DataSummary]):
    """Validates each block and computes its `DataSummary`."""

    kind: TargetKind
    feature_names: Sequence[str]
    with_hashes: bool = field(default=False, kw_only=True)
    # Whether to leave out the empty columns of sparse data.
    is_narrowed: bool = field(default=False, kw_only=True)
    block_parties: Sequence[str] = field(default=(), kw_only=True)  # for errors, if rows are owned

    reads = frozenset({"X", "y", "sample_weight"})
    is_aggregate = True

    def __call__(self, block: Block) -> DataSummary:
        with naming_party(self.block_parties[block.number] if self.block_parties else ""):
            return self._summarize(block)

    def _summarize(self, block: Block) -> DataSummary:
        columns = None
        if self.is_narrowed:
            columns, block = _narrow_block(block, len(self.feature_names))
        summary = compute_block_summary(
            self.kind,
            self.feature_names,
            block=block.number,
            X=block.X,
            y=block.y,
            sample_weight=block.sample_weight,
            with_hashes=self.with_hashes,
            columns=columns,
        )
        return self._extend(summary, block)

    def _extend(self, summary: DataSummary, block: Block) -> DataSummary:
        """Add the statistics of a subclass. The block has only the columns of ``summary``."""
        return summary

    @property
    def label(self) -> str:
        return "summary"

    def phases(self, edges: tuple[int, ...]) -> DataSummaryPhases:
        return DataSummaryPhases(self.kind, self.feature_names, edges, self.with_hashes)


def compute_block_summary(
    kind: TargetKind,
    feature_names: Sequence[str],
    block: int,
    X: BlockMatrix,
    y: NDArray[np.generic],
    sample_weight: NDArray[np.generic] | None,
    with_hashes: bool = False,
    columns: Keys | None = None,
) -> DataSummary:
    """Validate and summarize one block. ``block`` is its index, for use in error messages.

    If X has been through `_narrow_block`, ``columns`` are those that it has kept.
    """
    n_columns = len(feature_names)
    if columns is None:
        _check_width(X, n_columns, block)
    # Data that is split by columns runs these two phases apart. Here, both get the whole block.
    phases = DataSummaryPhases(kind, feature_names, (0, n_columns), with_hashes)
    summarize_target = phases.target_phase()
    summarize_features = replace(phases.sums_phase(0), columns=columns)
    target_summary, weight = summarize_target(Block(block, X, y, sample_weight), None)
    summary = phases.merge(target_summary, [summarize_features(block, X, weight)])
    return replace(summary, longest_row=longest_row(X), columns=columns)


def _narrow_block(block: Block, n_columns: int) -> tuple[Keys, Block]:
    """Validate a sparse block's indices. Return its non-empty columns, and the block of those."""
    _check_width(block.X, n_columns, block.number)
    check_structure(block.X, f"X of block {block.number}")
    columns, X = drop_empty_columns(block.X)
    return columns, block._replace(X=X)


def _check_width(X: BlockMatrix, n_columns: int, block: int) -> None:
    if X.shape[1] != n_columns:
        raise DataError(
            f"X has {X.shape[1]} columns in block {block}, expected {n_columns} as in "
            "the other blocks: give all blocks the same columns"
        )


@dataclass(frozen=True)
class DataSummaryPhases:
    """Computes the data summary when different workers hold different columns; see `Phases`.

    The workers that hold features receive the sample weights, but nothing about the target.
    """

    kind: TargetKind
    feature_names: Sequence[str]
    edges: tuple[int, ...]
    with_hashes: bool = False

    has_scores = False

    def scores_phase(self, column_block: int) -> NoReturn:
        raise TypeError("a data summary has no scores")

    def target_phase(self) -> TargetSummaryPhase:
        return TargetSummaryPhase(self.kind, self.with_hashes)

    def sums_phase(self, column_block: int) -> FeatureSummaryPhase:
        first, stop = self.edges[column_block : column_block + 2]
        return FeatureSummaryPhase(self.feature_names[first:stop], first, self.with_hashes)

    def merge(self, target_sums: DataSummary, column_sums: Sequence[ColumnSummary]) -> DataSummary:
        statistics, hashes = zip(*column_sums, strict=True)
        return replace(target_sums.with_columns(statistics), hashes=sum(hashes, target_sums.hashes))


# -- columns --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FeatureSummaryPhase(Phase):
    """Validates and summarizes a range of columns of one block, starting at column ``first``."""

    feature_names: Sequence[str]
    first: int
    with_hashes: bool = False
    columns: Keys | None = None  # see `compute_block_summary`

    def _describe_column(self, position: int) -> str:
        column = position if self.columns is None else int(self.columns[position])
        return f"column {self.first + column} ({self.feature_names[column]!r})"

    def __call__(self, block: int, X: BlockMatrix, weight: Array | None, /) -> ColumnSummary:
        check_structure(X, f"X of block {block}")
        moments = compute_moments(X, weight)
        is_bad_column = ~np.isfinite(moments.scatter)
        if not is_bad_column.any():
            content = X if self.columns is None else [self.columns, X]
            hashes = (ContentHash.of(content),) if self.with_hashes else ()
            return moments, hashes
        # Either X holds NaN or infinity, or its squares have overflowed.
        if not np.all(np.isfinite(_get_stored_values(X))):
            raise DataError(self._locate_not_finite(X, block))
        column = int(is_bad_column.argmax())
        largest = max(abs(moments.minimum[column]), abs(moments.maximum[column]))
        raise DataError(
            f"X is too large to be squared in {self._describe_column(column)} "
            f"of block {block}: its largest absolute value is "
            f"{largest:.3g}; rescale the column"
        )

    def _locate_not_finite(self, X: BlockMatrix, block: int) -> str:
        """Return a message that names the first NaN or infinity in the leftmost such column."""
        matrix: Any = expand_codes(X)
        if not scipy.sparse.issparse(matrix):
            # Zero out the finite values, so that the COO matrix below stays small.
            matrix = np.where(np.isfinite(matrix), 0.0, matrix.astype(np.float64, copy=False))
        entries = scipy.sparse.coo_array(matrix)
        is_bad = ~np.isfinite(entries.data)
        values = entries.data[is_bad]
        rows = entries.row[is_bad]
        columns = entries.col[is_bad]
        leftmost = np.lexsort((rows, columns))[0]
        column = int(columns[leftmost])
        n_others = len(np.unique(columns)) - 1
        kind = "NaN" if np.isnan(values[leftmost]) else "infinity"
        others = f", {n_others} more such columns" if n_others else ""
        return (
            f"Input X contains {kind} in block {block}, {self._describe_column(column)}, "
            f"first at row {rows[leftmost]} of the block"
            f"{others}: fill in or drop such values before fit (NaN and inf cannot be fitted)"
        )


def _get_stored_values(X: BlockMatrix) -> NDArray[np.generic]:
    if isinstance(X, np.ndarray):
        return X
    return X.numbers if isinstance(X, CategoricalBlock) else X.data


# -- target and weights ---------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class TargetSummaryPhase(Phase):
    """Validates and summarizes y and the sample weights of one block.

    The result also includes the weights themselves, which are needed to summarize the features.
    """

    kind: TargetKind
    with_hashes: bool = False

    def __call__(self, block: Block, scores: None, /) -> TargetResult:
        block_number, X, y, sample_weight, _ = block
        n_rows = len(y) if X is None else X.shape[0]  # X is None if the data is split by columns.
        for name, values in (("y", y), ("sample_weight", sample_weight)):
            if values is not None and len(values) != n_rows:
                raise DataError(
                    f"{name} has {len(values)} rows where X has {n_rows} in block {block_number}: "
                    f"give X and {name} the same rows in the same blocks"
                )
        weight = aligned_weight(sample_weight)
        total_weight = float(n_rows)
        if weight is not None:
            total_weight = float(read_weights(weight, block_number).sum())
        empty = np.empty(0)  # a placeholder for the statistics that are filled in later
        summary = DataSummary(
            n_rows=n_rows,
            feature_moments=Moments(total_weight, empty, empty),
            lower=empty,
            upper=empty,
            classes=empty,
            class_rows=empty,
            class_weight=empty,
            row_chunks=(n_rows,),
            hashes=(ContentHash.of(y), ContentHash.of(weight)) if self.with_hashes else (),
        )
        if self.kind is TargetKind.CLASSES:
            summary = _with_classes(summary, y, weight, block_number)
        else:
            summary = _with_numeric_target(summary, y, weight, block_number)
        return TargetResult(summary, weight)


def _with_numeric_target(
    summary: DataSummary, y: NDArray[np.generic], weight: Array | None, block: int
) -> DataSummary:
    """Return the summary with the statistics of a regression target.

    If y has several columns, `target_moments` and `lowest_target` describe only the first.
    """
    columns = y.T if y.ndim == 2 else [y]
    column_moments = tuple(_summarize_target(column, weight, block) for column in columns)
    lowest = math.inf
    lowest_row = -1
    if summary.n_rows:
        lowest_row = int(np.argmin(columns[0]))
        lowest = float(columns[0][lowest_row])
    return replace(
        summary,
        target_moments=column_moments[0],
        lowest_target=(lowest, block, lowest_row),
        targets=column_moments if y.ndim == 2 else (),
    )


def _summarize_target(y: NDArray[np.generic], weight: Array | None, block: int) -> Moments:
    """Validate one column of y, and return its moments as scalars."""
    try:
        moments = compute_moments(y[:, None], weight)
    except (TypeError, ValueError) as error:
        raise DataError(
            f"Input y of block {block} holds {y.dtype} values, and numbers are needed: {error}; "
            + advise_on_text(y)
        ) from error
    # Even if all values are finite, their squares can overflow.
    if not np.isfinite(moments.scatter[0]):
        values = np.require(y, np.float64)
        _check_finite(values, block)
        raise DataError(
            f"The target y is too large to be squared in block {block}: its largest absolute value "
            f"is {np.abs(values).max():.3g}; rescale the target"
        )
    return Moments(moments.weight, moments.mean.item(), moments.scatter.item())


def _check_finite(y: NDArray[np.generic], block: int) -> None:
    bad = np.flatnonzero(~np.isfinite(y))
    if len(bad):
        raise DataError(
            f"Input y contains NaN or infinity in block {block}, in {len(bad):,} of its "
            f"{len(y):,} rows, first at row {bad[0]} of the block ({y[bad[0]]}): fill in or drop "
            "such rows before fit"
        )


def _with_classes(
    summary: DataSummary, y: NDArray[np.generic], weight: Array | None, block: int
) -> DataSummary:
    """Return the summary with the classes of y, and their counts and weights."""
    if y.dtype.kind == "f":
        _check_labels(y, block)
    try:
        classes, class_rows, class_weight, first_rows = _count_labels(y, weight)
    except TypeError as error:  # The labels cannot be sorted.
        missing = [row for row, label in enumerate(y.tolist()) if label is None]
        if missing:
            raise DataError(
                f"Input y has {format_count(len(missing), 'missing label')} in block {block}, "
                f"the first at row {missing[0]} of the block: drop those rows, as with "
                "table.dropna(subset=[...])"
            ) from None
        kinds = sorted({type(label).__name__ for label in y.tolist()})
        raise DataError(
            f"Input y of block {block} holds labels of different types, {' and '.join(kinds)}: "
            "make all of them strings or all of them numbers, and drop missing ones"
        ) from error
    order = np.argsort(np.argsort(first_rows))
    return replace(
        summary,
        classes=classes,
        class_rows=class_rows,
        class_weight=class_weight,
        class_runs=(BlockClasses(block, classes, class_rows, order),) if len(y) else (),
    )


def _check_labels(y: NDArray[np.generic], block: int) -> None:
    """Raise a `DataError` if floating-point class labels are not whole numbers."""
    _check_finite(y, block)
    bad = np.flatnonzero(y != np.trunc(y))
    if len(bad):
        raise DataError(
            f"Unknown label type: continuous. Input y is {y[bad[0]]} in block {block}, row "
            f"{bad[0]} of the block: class labels are whole numbers or strings; use a regressor "
            "for others"
        )


class _ClassTotals(NamedTuple):
    """Sorted labels, and for each its number of rows, its total weight and its first row."""

    classes: NDArray[np.generic]
    rows: Array
    weight: Array
    first: NDArray[np.intp]


def _count_labels(y: NDArray[np.generic], weight: Array | None) -> _ClassTotals:
    # The first rows nearly always contain every class, so we take their labels as candidates.
    # Comparing y with each candidate is faster than sorting y.
    candidates = np.unique(y[:_FIRST_ROWS])
    if len(candidates) <= _MAX_CANDIDATES:
        counts = _count_candidates(candidates, y, weight)
        if counts.rows.sum() == len(y):
            return counts
    # There are many classes, or the first rows lack some.
    classes, first, codes = np.unique(y, return_index=True, return_inverse=True)
    return _ClassTotals(
        classes=classes,
        rows=np.bincount(codes, minlength=len(classes)).astype(np.float64),
        weight=np.bincount(codes, weights=weight, minlength=len(classes)).astype(np.float64),
        first=first,
    )


def _count_candidates(
    candidates: NDArray[np.generic], y: NDArray[np.generic], weight: Array | None
) -> _ClassTotals:
    """Count the rows of each candidate label. Rows with any other label are left out."""
    class_rows = np.zeros(len(candidates))
    class_weight = np.zeros(len(candidates))
    first_rows = np.zeros(len(candidates), np.intp)
    for batch in batch_slices(len(y), _BATCH_ROWS):
        for k, label in enumerate(candidates):
            is_match = y[batch] == label
            n_matches = np.count_nonzero(is_match)
            if n_matches > 0 and class_rows[k] == 0:
                first_rows[k] = batch.start + is_match.argmax()
            class_rows[k] += n_matches
            class_weight[k] += n_matches if weight is None else weight[batch][is_match].sum()
    return _ClassTotals(candidates, class_rows, class_weight, first_rows)
