"""Target statistics per category: the target encoding of `TargetEncoder` and `TableVectorizer`.

For cross fitting, each row is assigned to one of `N_GROUPS` groups, and the statistics
are kept for each group. A fold is a union of groups, so one pass gives the encodings of all folds.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np
import pandas as pd
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._numerics.matrix.operations import Csr
from dask_dml._numerics.matrix.statistics import Moments
from dask_dml._partitions.values.category_keys import Keys
from dask_dml._partitions.values.dtypes import plain_values
from dask_dml._tables.encoding.frame_reader import FrameReader
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

N_GROUPS = 10
# A numeric target with more distinct values than this, or with non-integer values, is continuous.
MAX_TARGET_CLASSES = 100
# A continuous target is summed in its powers 0, 1 and 2.
_N_POWERS = 3
_INDEX_BYTES = 4
_ALL_GROUPS = np.ones(N_GROUPS, bool)
# The limits of `estimate_smoothing`, and the value for which it weights the categories, in rows.
_MIN_SMOOTHING = 0.01
_MAX_SMOOTHING = 1_000.0
_TYPICAL_SMOOTHING = 20.0
# A correlation is significant if it is this many standard errors above zero.
_SIGNIFICANT_ERRORS = 3.0


@dataclass(frozen=True, eq=False)
class TargetSums:
    """Sums of a target over several sets of rows, such as the categories of a column.

    ``matrix[i, s * N_GROUPS + g]`` is statistic s of those rows of set i that are in group g.
    For class labels, statistic s counts the rows of ``labels[s]``. For a continuous target,
    ``labels`` is None and statistic s is the sum of ``(y - shift) ** s``, for s = 0, 1 and 2.
    Numeric labels become a continuous target once there are more than ``max_classes``.
    """

    matrix: Csr
    labels: NDArray[Any] | None
    max_classes: int
    shift: float = 0.0

    @classmethod
    def of_rows(cls, y: NDArray[Any], groups: NDArray[np.int64], max_classes: int) -> TargetSums:
        """Return separate sums for each row. They are zero if its target is missing or infinite."""
        is_known = np.isfinite(y) if y.dtype.kind == "f" else pd.notna(y)
        y = y[is_known]
        groups = groups[is_known]
        # The CSR row pointers for one entry in each row whose target is known.
        indptr = np.append(0, np.cumsum(is_known))
        if _are_classes(pd.unique(y), max_classes):
            codes, labels = pd.factorize(y, sort=True)
            ones = np.ones(len(y), np.uint32)
            matrix = _make_matrix(ones, codes * N_GROUPS + groups, indptr, len(labels))
            return cls(matrix, labels, max_classes)
        # The target is continuous. Centering it keeps the sums of squares accurate.
        shift = float(y.mean(dtype=np.float64))
        powers = _powers(y, shift)
        columns = groups[:, None] + N_GROUPS * np.arange(_N_POWERS)
        matrix = _make_matrix(powers.ravel(), columns.ravel(), _N_POWERS * indptr, _N_POWERS)
        return cls(matrix, labels=None, max_classes=max_classes, shift=shift)

    @property
    def nbytes(self) -> int:
        return int(self.matrix.nnz * self._sum_nbytes + self.matrix.shape[0] * _INDEX_BYTES)

    @property
    def set_nbytes(self) -> NDArray[np.int64]:
        """The part of `nbytes` that each set takes."""
        return np.asarray(np.diff(self.matrix.indptr), np.int64) * self._sum_nbytes + _INDEX_BYTES

    @property
    def _sum_nbytes(self) -> int:
        return int(self.matrix.dtype.itemsize) + _INDEX_BYTES

    def pool(self, destinations: NDArray[np.integer[Any]], n_sets: int) -> TargetSums:
        """Add up sets of rows, such as categories, into ``n_sets`` new ones.

        Set i, which is row i of the matrix, goes into ``destinations[i]``.
        """
        # In CSC format, `indices` holds each entry's row, so renumbering them moves the entries.
        csc = self._by_column
        new_rows = destinations.astype(np.int32, copy=False).take(csc.indices)
        moved = scipy.sparse.csc_array((csc.data, new_rows, csc.indptr), (n_sets, csc.shape[1]))
        matrix = moved.tocsr()  # a counting sort, after which equal cells are adjacent
        matrix.has_sorted_indices = True
        matrix.sum_duplicates()
        return replace(self, matrix=matrix.copy())  # The copy frees the room of the duplicates.

    @cached_property
    def _by_column(self) -> scipy.sparse.csc_array:
        return scipy.sparse.csc_array(self.matrix)

    def spread(self, positions: NDArray[np.intp], n_sets: int) -> TargetSums:
        """Insert empty rows into the matrix, so that row i becomes row ``positions[i]``.

        ``positions`` must be increasing. The result has ``n_sets`` rows.
        """
        n_entries_by_row = np.zeros(n_sets, np.int32)
        n_entries_by_row[positions] = np.diff(self.matrix.indptr)
        indptr = np.zeros(n_sets + 1, np.int32)
        np.cumsum(n_entries_by_row, dtype=np.int32, out=indptr[1:])
        shape = (n_sets, self.matrix.shape[1])
        matrix = scipy.sparse.csr_array((self.matrix.data, self.matrix.indices, indptr), shape)
        return replace(self, matrix=matrix)

    def take(self, sets: NDArray[np.intp]) -> TargetSums:
        """Select some of the sets."""
        return replace(self, matrix=self.matrix[sets])

    def __add__(self, other: TargetSums) -> TargetSums:
        """Add the sums set by set. The two may have seen different labels."""
        first, second = self._align(other)
        # SciPy leaves room for the entries of both terms, which the copy gives back.
        return replace(first, matrix=(first.matrix + second.matrix).copy())

    def _align(self, other: TargetSums) -> tuple[TargetSums, TargetSums]:
        """Give both the same labels, or make both continuous with the same shift."""
        if self.labels is None or other.labels is None:
            shift = self.shift if self.labels is None else other.shift
            return self._as_continuous(shift), other._as_continuous(shift)
        # An empty array may have any dtype, which must not affect that of the labels.
        non_empty = [labels for labels in (self.labels, other.labels) if len(labels)]
        _, labels = pd.factorize(np.concatenate(non_empty or [self.labels]), sort=True)
        if _are_classes(labels, self.max_classes):
            return self._with_labels(labels), other._with_labels(labels)
        # Together they have too many distinct numbers for classes.
        shift = float(labels.mean())
        return self._as_continuous(shift), other._as_continuous(shift)

    def _with_labels(self, all_labels: NDArray[Any]) -> TargetSums:
        """Renumber the statistics for ``all_labels``, a sorted superset of the present labels."""
        assert self.labels is not None
        if len(all_labels) == len(self.labels):
            return self
        # A column of the matrix has the index `label_code * N_GROUPS + group`.
        new_codes = pd.Index(all_labels).get_indexer(pd.Index(self.labels))
        old_codes, groups = np.divmod(self.matrix.indices, N_GROUPS)
        columns = new_codes[old_codes] * N_GROUPS + groups
        matrix = _make_matrix(self.matrix.data, columns, self.matrix.indptr, len(all_labels))
        return replace(self, matrix=matrix, labels=all_labels)

    def _as_continuous(self, shift: float) -> TargetSums:
        """Convert the statistics to the sums of the powers of ``y - shift``.

        ``conversion[s, p]`` is what statistic s adds to power p. The Kronecker product applies it
        to each group.
        """
        step = self.shift - shift
        if self.labels is not None:
            conversion = _powers(self.labels, shift)
        elif step == 0.0:
            return self
        else:  # the binomial expansion of (y - self.shift + step) ** p
            conversion = np.array([[1.0, step, step * step], [0.0, 1.0, 2 * step], [0.0, 0.0, 1.0]])
        matrix = self.matrix @ scipy.sparse.csr_array(np.kron(conversion, np.eye(N_GROUPS)))
        return replace(self, matrix=matrix, labels=None, shift=shift)

    def count_labels(self) -> NDArray[np.int64]:
        """Return the number of rows of each label."""
        by_group = np.bincount(self.matrix.indices, self.matrix.data, self.matrix.shape[1])
        return np.asarray(by_group.reshape(-1, N_GROUPS).sum(axis=1), np.int64)

    def measure_clumping(self) -> float:
        """Return the chance that two rows of a category are in the same group.

        The result is the mean over the categories that have at least two rows.
        """
        # Mark the statistics that count rows: the sum of y ** 0, or the count of every label.
        is_count = np.array([1.0, 0.0, 0.0]) if self.labels is None else np.ones(len(self.labels))
        # Add them up within each group, which gives the shape (n_categories, N_GROUPS).
        group_sizes = self.matrix @ np.kron(is_count[:, None], np.eye(N_GROUPS))
        n_rows = group_sizes.sum(axis=1)
        n_pairs = n_rows * (n_rows - 1)
        n_together = (group_sizes * (group_sizes - 1)).sum(axis=1)
        chances = n_together / np.maximum(n_pairs, 1)
        return float(chances.sum() / max(np.count_nonzero(n_pairs), 1))

    def compute_moments(self, label: object, groups: NDArray[np.bool_] = _ALL_GROUPS) -> Moments:
        """Return each set's moments of ``y == label``, or of y itself if ``label`` is None.

        ``groups`` is a mask of the groups whose rows count.
        """
        if self.labels is None:
            shift = self.shift
            conversion = np.eye(_N_POWERS)
        elif label is None:
            shift = float(self.labels.mean())
            conversion = _powers(self.labels, shift)
        else:
            shift = 0.0
            conversion = _powers(self.labels == label, shift)
        # `conversion[s, p]` is what statistic s adds to the sum of (value - shift) ** p. The
        # Kronecker product applies it to the selected groups, and adds them up.
        n_rows, sums, squares = (self.matrix @ np.kron(conversion, groups[:, None])).T
        means = sums / np.maximum(n_rows, 1.0)
        scatter = np.maximum(squares - sums * means, 0.0)
        return Moments(n_rows, means + shift, scatter)


def _are_classes(values: NDArray[Any], max_classes: int) -> bool:
    is_numeric = values.dtype.kind in "biuf"
    if not is_numeric:
        return True
    if len(values) > max_classes:
        return False
    has_fractions = np.any(values % 1.0)
    return not has_fractions


def _powers(values: NDArray[Any], shift: float) -> Array:
    """Return a row (1, d, d**2) for each value, where d is the value minus ``shift``."""
    with np.errstate(over="ignore"):
        return np.vander(values.astype(np.float64) - shift, _N_POWERS, increasing=True)


def _make_matrix(
    values: NDArray[Any], columns: NDArray[Any], starts: NDArray[Any], n_statistics: int
) -> Csr:
    """Build the matrix of a `TargetSums` from its CSR arrays; ``starts`` is the indptr."""
    shape = len(starts) - 1, n_statistics * N_GROUPS
    return scipy.sparse.csr_array(
        (values, columns.astype(np.int32), starts.astype(np.int32)), shape
    )


# -- encodings ------------------------------------------------------------------------------------


def shrink_means(moments: Moments, smooth: float | Literal["auto"]) -> tuple[Array, float]:
    """Shrink each category's mean to the overall mean (Micci-Barreca, 2001), and return both.

    ``smooth`` is the weight of the overall mean, in rows, or "auto" as in scikit-learn.
    """
    overall = _pool_all(moments)
    n_rows = moments.weight
    with np.errstate(invalid="ignore", divide="ignore"):
        prior_weight = moments.variance / overall.variance if smooth == "auto" else smooth
        own_share = n_rows / (n_rows + prior_weight)
        shrunk = own_share * moments.mean + (1.0 - own_share) * overall.mean
    # NaN comes from 0 / 0, as for a constant target, or an empty category without smoothing.
    return np.where(np.isnan(shrunk), overall.mean, shrunk), overall.mean


def estimate_smoothing(moments: Moments) -> float:
    """Estimate the best ``smooth``: the variance within categories over that between them.

    This is the credibility constant of Bühlmann (1967). scikit-learn's "auto" does not suit ids,
    since it trusts a category completely if its few rows happen to agree.
    """
    correlation, _ = _estimate_correlation(moments, _TYPICAL_SMOOTHING)
    if correlation <= 0.0:
        return _MAX_SMOOTHING
    # The correlation is between / (between + within).
    within_over_between = 1.0 / correlation - 1.0
    return float(np.clip(within_over_between, _MIN_SMOOTHING, _MAX_SMOOTHING))


def differ_significantly(moments: Moments) -> bool:
    """Whether the categories' target means differ by more than chance."""
    # The first weighting of the categories detects large differences best, the second small ones.
    for smooth in (_TYPICAL_SMOOTHING, _MAX_SMOOTHING):
        correlation, error = _estimate_correlation(moments, smooth)
        if correlation > _SIGNIFICANT_ERRORS * error:
            return True
    return False


def _estimate_correlation(moments: Moments, smooth: float) -> tuple[float, float]:
    """Return the correlation of the target within categories, and its standard error.

    The error assumes that the true correlation is zero. The categories get the weights that would
    be best if ``smooth`` were right.
    """
    overall = _pool_all(moments)
    has_pairs = moments.weight > 1
    if not (has_pairs.any() and 0.0 < overall.variance < np.inf):
        return 0.0, np.inf
    n_rows = moments.weight[has_pairs]
    n_pairs = n_rows * (n_rows - 1)
    deviations = moments.mean[has_pairs] - overall.mean
    # The mean product of the deviations of two different rows of a category.
    covariances = deviations**2 - moments.scatter[has_pairs] / n_pairs
    weights = n_pairs / (n_rows + smooth) ** 2
    between = np.average(covariances, weights=weights)
    within = moments.scatter[has_pairs].sum() / (n_rows - 1).sum()
    correlation = between / (between + within) if between > 0.0 else 0.0
    # Without correlation, each of `covariances / within` has the variance 2 / n_pairs.
    error = np.sqrt(2.0 * np.sum(weights**2 / n_pairs)) / weights.sum()
    return float(correlation), float(error)


def _pool_all(moments: Moments) -> Moments:
    """Merge the moments of all categories into those of the whole column."""
    n_rows = moments.weight.sum()
    mean = float((moments.weight * moments.mean).sum() / max(n_rows, 1.0))
    return Moments(n_rows, mean, moments.sum_of_squares(mean).sum())


# -- folds ----------------------------------------------------------------------------------------


def select_training_groups(fold: int | None, n_folds: int) -> NDArray[np.bool_]:
    """Return a mask of the groups outside ``fold``, or of all groups if it is None."""
    return np.asarray(np.arange(N_GROUPS) % n_folds != fold)


def group_by_values(hashes: Keys) -> NDArray[np.int64]:
    """Assign each row to one of `N_GROUPS` groups by the hash of its values."""
    return (hashes % np.uint64(N_GROUPS)).astype(np.int64)


def group_rows(part: pd.DataFrame, y: Any, number: int) -> NDArray[np.int64]:
    """Assign each row of partition ``number`` at random to one of `N_GROUPS` groups.

    The groups are stratified by the target. The assignment ignores the index, which may be
    correlated with the categories. It also ignores the row order, which after a shuffle may differ
    each time the partition is computed.
    """
    labels, _ = pd.factorize(plain_values(y, "y").ravel(), sort=True)
    check_target_length(len(part), labels, number)
    # Sorting by target and hash makes the shuffle below independent of the order of the rows.
    # Only identical rows tie, so ties do not matter.
    order = np.lexsort((FrameReader(part).hash_rows().of_values, labels))
    # Shuffle the rows of each label, and deal them out to the groups in turn.
    random = np.random.default_rng(number)
    random.shuffle(order)
    order = order[np.argsort(labels[order], kind="stable")]
    groups = np.empty(len(order), np.int64)
    first_group = random.integers(N_GROUPS)
    groups[order] = (np.arange(len(order)) + first_group) % N_GROUPS
    return groups


def check_target_length(n_rows: int, y: NDArray[Any], number: int) -> None:
    """Raise DataError unless y has a value for each row of partition ``number``."""
    if len(y) != n_rows:
        raise DataError(
            f"partition {number} has inconsistent numbers of samples: X has {n_rows}, y has "
            f"{len(y)}; take both from one frame, or partition them alike"
        )
