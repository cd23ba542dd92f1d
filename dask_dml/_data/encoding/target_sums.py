"""Target statistics per category: the target encoding of `TargetEncoder` and `TableVectorizer`.

For cross fitting, each row is assigned to one of `N_GROUPS` groups, and the statistics
are kept for each group. A fold is a union of groups, so one pass gives the encodings of all folds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal, NamedTuple, Self

import numpy as np
import pandas as pd
import scipy.sparse
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.encoding.folds import N_FOLDS
from dask_dml._data.encoding.frame_reader import FrameReader
from dask_dml._data.values.category_keys import Keys
from dask_dml._data.values.plain_values import plain_values
from dask_dml._math import kernels
from dask_dml._math.matrix.operations import Csr
from dask_dml._math.matrix.statistics import Moments
from dask_dml._utils.arrays import shrink
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

N_GROUPS = 10
# A numeric target with more distinct values than this, or with non-integer values, is continuous.
MAX_TARGET_CLASSES = 100
# A continuous target is summed in its powers 0, 1 and 2.
_N_POWERS = 3
_INDEX_BYTES = 4
_ALL_GROUPS = np.ones(N_GROUPS, bool)


class Lines(NamedTuple):
    """The rows of a CSR matrix or the columns of a CSC matrix, as the kernels take them."""

    data: NDArray[Any]
    indices: NDArray[np.int32]
    indptr: NDArray[np.int32]

    @classmethod
    def of(cls, matrix: Any, dtype: DTypeLike | None = None) -> Self:
        """Return the arrays of a matrix whose indices are sorted."""
        data = np.asarray(matrix.data, dtype)
        return cls(data, np.asarray(matrix.indices, np.int32), np.asarray(matrix.indptr, np.int32))

    @classmethod
    def allocate(cls, n_entries: int, n_rows: int, dtype: DTypeLike) -> Self:
        """Return room for a kernel's result."""
        indices = np.empty(n_entries, np.int32)
        return cls(np.empty(n_entries, dtype), indices, np.empty(n_rows + 1, np.int32))

    def to_matrix(self, n_rows: int, n_columns: int) -> Csr:
        """Return the rows that a kernel has written, and free the unused room."""
        n_entries = self.indptr[n_rows]
        data, indices = (shrink(array, n_entries) for array in (self.data, self.indices))
        indptr = shrink(self.indptr, n_rows + 1)
        return scipy.sparse.csr_array((data, indices, indptr), (n_rows, n_columns))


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
    def of_rows(
        cls, y: NDArray[Any], groups: NDArray[np.int64], max_classes: int, weight: Array | None
    ) -> TargetSums:
        """Return separate sums for each row. They are zero if its target is missing or infinite."""
        is_known = np.isfinite(y) if y.dtype.kind == "f" else pd.notna(y)
        y = y[is_known]
        groups = groups[is_known]
        # Without weights, classes are counted in integers, which take half the memory.
        amounts = np.ones(len(y), np.uint32) if weight is None else weight[is_known]
        # The CSR row pointers for one entry in each row whose target is known.
        indptr = np.append(0, np.cumsum(is_known))
        if _are_classes(pd.unique(y), max_classes):
            codes, labels = pd.factorize(y, sort=True)
            matrix = _make_matrix(amounts, codes * N_GROUPS + groups, indptr, len(labels))
            return cls(matrix, labels, max_classes)
        # The target is continuous. Centering it keeps the sums of squares accurate.
        shift = float(y.mean(dtype=np.float64))
        powers = amounts[:, None] * _powers(y, shift)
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
        pooled = Lines.allocate(self.matrix.nnz, n_sets, self.matrix.dtype)
        kernels.pool_sets(self.by_column, destinations.astype(np.int32, copy=False), pooled)
        return self.with_rows(pooled, n_sets)

    @cached_property
    def by_column(self) -> Lines:
        """The matrix in the CSC format."""
        return Lines.of(self.matrix.tocsc())

    def with_rows(self, rows: Lines, n_sets: int) -> TargetSums:
        """Return the sums of the same statistics that a kernel has written."""
        return replace(self, matrix=rows.to_matrix(n_sets, self.matrix.shape[1]))

    def clear(self, n_sets: int) -> TargetSums:
        """Return the sums of the same statistics for some empty sets."""
        shape = n_sets, self.matrix.shape[1]
        return replace(self, matrix=scipy.sparse.csr_array(shape, dtype=self.matrix.dtype))

    def take(self, sets: NDArray[np.intp]) -> TargetSums:
        """Select some of the sets."""
        return replace(self, matrix=self.matrix[sets])

    def align(self, other: TargetSums) -> tuple[TargetSums, TargetSums]:
        """Give both the same labels, or make both continuous with the same shift."""
        if self.labels is None or other.labels is None:
            shift = self.shift if self.labels is None else other.shift
            return self._as_continuous(shift), other._as_continuous(shift)
        if self.labels.dtype == other.labels.dtype and np.array_equal(self.labels, other.labels):
            return self, other
        _, labels = pd.factorize(join_targets([self.labels, other.labels]), sort=True)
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
        matrix.sort_indices()
        return replace(self, matrix=matrix, labels=None, shift=shift)

    def count_labels(self) -> Array:
        """Return the number of rows of each label, or their total weight."""
        by_group = np.bincount(self.matrix.indices, self.matrix.data, self.matrix.shape[1])
        return np.asarray(by_group.reshape(-1, N_GROUPS).sum(axis=1))

    def compute_weights(self) -> Array:
        """Return the number of rows of each set, or their total weight."""
        counting = self.matrix[:, :N_GROUPS] if self.labels is None else self.matrix
        return np.asarray(counting.sum(axis=1), np.float64)

    def compute_moments(self, label: object, groups: NDArray[np.bool_] = _ALL_GROUPS) -> Moments:
        """Return each set's moments of ``y == label``, or of y itself if ``label`` is None.

        ``groups`` is a mask of the groups whose rows count.
        """
        weight, mean, scatter = self._compute_moments(label, np.where(groups, 0, -1), 1)[:, 0]
        return Moments(weight, mean, scatter)

    def compute_fold_moments(self, label: object) -> Moments:
        """Return the moments within each fold, in the shape (`N_FOLDS`, n_sets)."""
        return Moments(*self._compute_moments(label, np.arange(N_GROUPS) % N_FOLDS, N_FOLDS))

    def _compute_moments(self, label: object, folds: NDArray[np.int64], n_folds: int) -> Array:
        """``folds`` has the fold of each group, or -1 if the group is left out."""
        if self.labels is None:
            shift = self.shift
            powers = np.eye(_N_POWERS)
        elif label is None:
            shift = float(self.labels.mean())
            powers = _powers(self.labels, shift)
        else:
            shift = 0.0
            powers = _powers(self.labels == label, shift)
        moments = np.empty((_N_POWERS, n_folds, self.matrix.shape[0]))
        sums = Lines.of(self.matrix, np.uint32 if self.matrix.dtype == np.uint32 else np.float64)
        kernels.compute_set_moments(
            sums, powers.repeat(N_GROUPS, axis=0), np.tile(folds, len(powers)), shift, moments
        )
        return moments


def join_targets(targets: Sequence[NDArray[Any]]) -> NDArray[Any]:
    """Concatenate targets, without the empty ones, which may have any dtype."""
    non_empty = [target for target in targets if len(target)]
    return np.concatenate(non_empty or targets[:1])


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
    overall = pool_all(moments)
    n_rows = moments.weight
    with np.errstate(invalid="ignore", divide="ignore"):
        prior_weight = moments.variance / overall.variance if smooth == "auto" else smooth
        own_share = n_rows / (n_rows + prior_weight)
        shrunk = own_share * moments.mean + (1.0 - own_share) * overall.mean
    # NaN comes from 0 / 0, as for a constant target, or an empty category without smoothing.
    return np.where(np.isnan(shrunk), overall.mean, shrunk), overall.mean


def pool_all(moments: Moments) -> Moments:
    """Merge the moments of all categories into those of the whole column."""
    n_rows = moments.weight.sum()
    mean = float((moments.weight * moments.mean).sum() / (n_rows or 1.0))
    return Moments(n_rows, mean, moments.sum_of_squares(mean).sum())


# -- folds ----------------------------------------------------------------------------------------


def select_training_groups(fold: int | None, n_folds: int) -> NDArray[np.bool_]:
    """Return a mask of the groups outside ``fold``, or of all groups if it is None."""
    return np.asarray(np.arange(N_GROUPS) % n_folds != fold)


def group_rows(part: pd.DataFrame, y: Any, number: int) -> NDArray[np.int64]:
    """Hash the rows of partition ``number``, and `group_hashed_rows`."""
    return group_hashed_rows(FrameReader(part).hash_rows().of_values, y, number)


def group_hashed_rows(row_hashes: Keys, y: Any, number: int) -> NDArray[np.int64]:
    """Assign each row of partition ``number`` at random to one of `N_GROUPS` groups.

    The groups are stratified by the target. The assignment ignores the index, which may be
    correlated with the categories. It also ignores the row order, which after a shuffle may differ
    each time the partition is computed.
    """
    labels, _ = pd.factorize(plain_values(y, "y").ravel(), sort=True)
    check_length(len(row_hashes), labels, "y", number)
    # Sorting by target and hash makes the shuffle below independent of the order of the rows.
    # Only identical rows tie, so ties do not matter.
    order = np.lexsort((row_hashes, labels))
    # Shuffle the rows of each label, and deal them out to the groups in turn.
    random = np.random.default_rng(number)
    random.shuffle(order)
    order = order[np.argsort(labels[order], kind="stable")]
    groups = np.empty(len(order), np.int64)
    first_group = random.integers(N_GROUPS)
    groups[order] = (np.arange(len(order)) + first_group) % N_GROUPS
    return groups


def check_length(n_rows: int, values: NDArray[Any], argument: str, number: int) -> None:
    """Raise DataError unless there is a value for each row of partition ``number``."""
    if len(values) != n_rows:
        raise DataError(
            f"partition {number} has inconsistent numbers of samples: X has {n_rows}, {argument} "
            f"has {len(values)}; take both from one frame, or partition them alike"
        )
