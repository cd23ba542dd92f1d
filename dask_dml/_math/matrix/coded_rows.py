"""Sums over numeric and categorical features, with category codes instead of one-hot columns.

A code identifies the one-hot column that is 1 in its row. A row with m numeric values and k codes
therefore contributes about ``(m + k)**2 / 2`` products to a Gram matrix, regardless of the number
of categories. A *group* is the set of one-hot columns of one categorical feature.

The Gram matrix is accumulated in one flat array, the *table*. It stores only the entries that can
be nonzero, and keeps the entries that one row updates close together. The table starts with the
products among the numeric columns and a trailing column of ones. After that comes one *strip* per
category, starting with the categories of the largest group. A category's strip holds:

1. its products with the numeric columns and the column of ones;
2. its products with the categories of all smaller groups, smallest group first.

With this order, the product with a given category is at the same offset in every strip that has it.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.kernels import MAXIMUM, MINIMUM, SUM, SUM_SQUARES
from dask_dml._math.matrix.moments import column_moments
from dask_dml._math.matrix.padding import pad_length
from dask_dml._math.matrix.products import complete_gram
from dask_dml._utils.typing import Array

# Checking this many leading rows almost always shows that a categorical feature is not constant.
_PROBE_ROWS = 64
# A one-hot column is treated as constant if its ones carry at least this fraction of the total
# sample weight.
_CONSTANT_FRACTION = 1.0 - 1e-13


class TableLayout(NamedTuple):
    """Where each categorical feature is located in X and in the flat array of Gram matrix sums.

    The flat array has one contiguous *strip* of sums per category; see the module's docstring.
    """

    edges: NDArray[np.int64]  # each feature's first one-hot column, and then the number of columns
    # `order`, `start` and `width` have one entry per categorical feature, starting with the feature
    # that has the most categories.
    order: NDArray[np.int64]  # the feature's index among the categorical features of X
    start: NDArray[np.int64]  # where the sums for the feature's first category start
    # The number of sums stored for each of the feature's categories. The same number is also an
    # offset: in the strips of features earlier in `order`, the products with this feature start
    # there.
    width: NDArray[np.int64]
    n_padded: int  # number of numeric columns plus one, rounded up to a multiple of eight
    size: int  # length of the flat array of sums


@functools.cache
def _lay_out(n_numbers: int, sizes: tuple[int, ...]) -> TableLayout:
    """Decide where each entry of a categorical block's Gram matrix lies in a flat array.

    ``sizes`` has the number of categories of each group, that is, categorical feature. The products
    among the numeric columns come first. Each category then has a strip, with its products with the
    numeric columns and with the categories of all smaller groups.
    """
    n_padded = pad_length(n_numbers + 1)
    n_categories = np.array(sizes, dtype=np.int64)
    order = np.argsort(-n_categories, kind="stable")
    sorted_sizes = n_categories[order]
    n_in_later_groups = sorted_sizes.sum() - np.cumsum(sorted_sizes)
    strip_widths = n_padded + n_in_later_groups
    group_edges = n_padded**2 + np.append(0, np.cumsum(sorted_sizes * strip_widths))
    return TableLayout(
        edges=np.cumsum([n_numbers, *sizes], dtype=np.int64),
        order=order,
        start=group_edges[:-1],
        width=strip_widths,
        n_padded=n_padded,
        size=int(group_edges[-1]),
    )


@dataclass(frozen=True, slots=True)
class CodedRows:
    """Rows of numeric values and category codes. The methods are documented in `ImplicitRows`."""

    numbers: NDArray[Any]  # shape (n, m), float32 or float64
    codes: NDArray[np.int32]  # shape (n, c); `NO_CATEGORY` if the category is missing
    sizes: tuple[int, ...]  # number of categories of each categorical feature

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.codes), self.numbers.shape[1] + sum(self.sizes)

    @property
    def edges(self) -> NDArray[np.int64]:
        """The first one-hot column of each group, and then the number of columns."""
        return self._layout.edges

    def __getitem__(self, rows: slice) -> Self:
        return type(self)(self.numbers[rows], self.codes[rows], self.sizes)

    def detect_full_columns(self) -> NDArray[np.bool_]:
        """Mark the columns that store a value in every row, as all numeric columns do."""
        is_full: NDArray[np.bool_] = np.arange(self.shape[1]) < self.numbers.shape[1]
        for offset, size, codes in zip(self.edges[:-1], self.sizes, self.codes.T, strict=True):
            # Only the category of the first row can be in every row. Probing a few rows usually
            # rules it out without a full scan.
            starts_with_category = len(codes) > 0 and 0 <= codes[0] < size
            if starts_with_category and np.all(codes[:_PROBE_ROWS] == codes[0]):
                is_full[offset + codes[0]] = np.all(codes == codes[0])
        return is_full

    def put_scores(self, shift: Array, coef: Array, constant: Array, scores: Array) -> None:
        """Write ``X @ coef + constant`` into ``scores``.

        ``shift`` is first subtracted from the stored values, unless it is empty.
        """
        n_numbers = self.numbers.shape[1]
        if len(shift):
            # The stored value of a one-hot column is 1, so shifting it scales its coefficient.
            factors = np.append(np.ones(n_numbers), 1.0 - shift[n_numbers:])
            coef = coef * factors[:, None]
        kernels.put_coded_scores(self, self._pad(shift), coef, constant, scores)

    def add_gradient(self, shift: Array, residuals: Array, gradient: Array) -> None:
        """Add ``X.T @ residuals`` to ``gradient``. An empty ``shift`` means no shift."""
        shifted_ones = 1.0 - shift if len(shift) else np.ones(len(gradient) - 1)
        kernels.add_coded_gradient(self, self._pad(shift), shifted_ones, residuals, gradient)

    def start_gram(self) -> Array:
        """Return a flat array of zeros in which `add_gram` accumulates the Gram matrix."""
        return np.zeros(self._layout.size)

    def add_gram(self, shift: Array, hessians: Array, sums: Array) -> None:
        kernels.add_coded_gram(self, self._layout, self._pad(shift), hessians, sums)

    def finish_gram(self, sums: Array, shift: Array, center: Array) -> Array:
        # `add_gram` has shifted only the numeric columns, so the one-hot ones need both terms.
        total_center = center + shift if len(shift) else center
        return build_gram(sums, self.numbers.shape[1], self.sizes, total_center)

    def add_moments(self, weight: Array, moments: Array, count: NDArray[np.int64]) -> None:
        """Update each column's ``moments`` and ``count``. An empty ``weight`` means all ones."""
        n_rows, n_numbers = self.numbers.shape
        if n_numbers:
            added = column_moments(self.numbers, weight if len(weight) else None)
            numeric = moments[:, :n_numbers]  # a view
            numeric[SUM] += added[SUM]
            numeric[SUM_SQUARES] += added[SUM_SQUARES]
            np.minimum(numeric[MINIMUM], added[MINIMUM], out=numeric[MINIMUM])
            np.maximum(numeric[MAXIMUM], added[MAXIMUM], out=numeric[MAXIMUM])
            count[:n_numbers] += n_rows

        kernels.count_codes(self, weight, total=moments[SUM], count=count)
        # All stored values of the one-hot columns are 1.
        one_hot = moments[:, n_numbers:]
        is_present = count[n_numbers:] > 0
        one_hot[SUM_SQUARES] = one_hot[SUM]
        one_hot[MINIMUM, is_present] = 1.0
        one_hot[MAXIMUM, is_present] = 1.0

    @property
    def _layout(self) -> TableLayout:
        return _lay_out(self.numbers.shape[1], self.sizes)

    def _pad(self, shift: Array) -> Array:
        """Return the numeric columns' entries of `shift`, zero-padded to whole SIMD vectors.

        An empty `shift` gives all zeros.
        """
        padded = np.zeros(self._layout.n_padded)
        n_numbers = self.numbers.shape[1]
        if len(shift):
            padded[:n_numbers] = shift[:n_numbers]
        return padded


def build_gram(table: Array, n_numbers: int, sizes: tuple[int, ...], center: Array) -> Array:
    """Return the Gram matrix of the centered columns and a column of ones.

    ``table`` is the flat array of sums that `CodedRows.add_gram` accumulated. Its numeric columns
    are already centered, so only the one-hot columns are centered here.
    """
    upper = _expand_gram(table, n_numbers, sizes)
    one_hot_center = np.where(np.arange(len(center)) < n_numbers, 0.0, center)
    # A one-hot column is constant if its mean is 1, and its category has all the weight.
    column_weights = upper[:-1, -1]
    total_weight = upper[-1, -1]
    has_all_weight = column_weights >= _CONSTANT_FRACTION * total_weight
    is_constant = (one_hot_center >= _CONSTANT_FRACTION) & has_all_weight
    gram = complete_gram(upper, one_hot_center)
    # A constant column is zero after centering, so its computed products are only rounding errors.
    constant = np.flatnonzero(is_constant)
    gram[constant] = 0.0
    gram[:, constant] = 0.0
    return gram


def _expand_gram(table: Array, n_numbers: int, sizes: tuple[int, ...]) -> Array:
    """Unpack the flat array of sums into the upper triangle of a (p + 1, p + 1) Gram matrix.

    A group is the one-hot columns of one feature. Each category has a strip in ``table``: its
    products with the numeric columns, the intercept and the categories of the smaller groups.
    """
    layout = _lay_out(n_numbers, sizes)
    intercept = n_numbers + sum(sizes)
    upper = np.zeros((intercept + 1, intercept + 1))
    numeric = table[: layout.n_padded**2].reshape(layout.n_padded, -1)
    upper[:n_numbers, :n_numbers] = np.triu(numeric[:n_numbers, :n_numbers])
    upper[:n_numbers, intercept] = numeric[:n_numbers, n_numbers]
    upper[intercept, intercept] = numeric[n_numbers, n_numbers]

    spans = [slice(layout.edges[group], layout.edges[group + 1]) for group in layout.order]
    for rank, span in enumerate(spans):
        start = layout.start[rank]
        width = layout.width[rank]
        n_categories = span.stop - span.start
        strips = table[start : start + n_categories * width].reshape(n_categories, width)
        upper[:n_numbers, span] = strips[:, :n_numbers].T
        upper[span, intercept] = strips[:, n_numbers]
        # A one-hot column equals its square, so its product with itself is that with the ones.
        diagonal = np.arange(span.start, span.stop)
        upper[diagonal, diagonal] = strips[:, n_numbers]
        # The rest of each strip holds the products with the smaller groups, smallest first. A
        # group's offset in the strip therefore equals the width of its own strips.
        for other, offset in zip(spans[rank + 1 :], layout.width[rank + 1 :], strict=True):
            products = strips[:, offset : offset + other.stop - other.start]
            if span.start < other.start:
                upper[span, other] = products
            else:
                upper[other, span] = products.T
    return upper
