"""Kernels for numeric and categorical features. They use category codes instead of one-hot columns.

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

Every sum has a fixed order, which depends on the shape of the block but not on the CPU.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._kernels import MAXIMUM, MINIMUM, SUM, SUM_SQUARES
from dask_dml._numerics.matrix.kernels.arrays import zeros
from dask_dml._numerics.matrix.kernels.jit import (
    FLOATS,
    KernelFamily,
    inlined,
    lazy_jit_variants,
    read_only,
    record,
    writable,
)
from dask_dml._numerics.matrix.kernels.products import add_tile
from dask_dml._numerics.matrix.kernels.simd import LANES, blend, load, splat, store, totals
from dask_dml._numerics.matrix.moments import column_moments
from dask_dml._numerics.matrix.products import complete_gram
from dask_dml._utils.typing import Array

# Numeric values are copied this many rows at a time, so that the copy stays in the CPU cache.
_PANEL_ROWS = 64
# Checking this many leading rows almost always shows that a categorical feature is not constant.
_PROBE_ROWS = 64
# A one-hot column is treated as constant if its ones carry at least this fraction of the total
# sample weight.
_CONSTANT_FRACTION = 1.0 - 1e-13


class _Layout(NamedTuple):
    """Where each categorical feature is located in X and in the flat array of Gram matrix sums.

    The flat array has one contiguous *strip* of sums per category; see the module's docstring.
    """

    offsets: NDArray[np.int64]  # index of each categorical feature's first one-hot column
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
def _lay_out(n_numbers: int, sizes: tuple[int, ...]) -> _Layout:
    """Decide where each entry of a categorical block's Gram matrix lies in a flat array.

    ``sizes`` has the number of categories of each group, that is, categorical feature. The products
    among the numeric columns come first. Each category then has a strip, with its products with the
    numeric columns and with the categories of all smaller groups.
    """
    n_padded = math.ceil((n_numbers + 1) / LANES) * LANES
    n_categories = np.array(sizes, dtype=np.int64)
    order = np.argsort(-n_categories, kind="stable")
    sorted_sizes = n_categories[order]
    n_in_later_groups = sorted_sizes.sum() - np.cumsum(sorted_sizes)
    strip_widths = n_padded + n_in_later_groups
    group_edges = n_padded**2 + np.append(0, np.cumsum(sorted_sizes * strip_widths))
    return _Layout(
        offsets=n_numbers + np.cumsum(n_categories) - n_categories,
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
    codes: NDArray[np.int32]  # shape (n, c); a negative code means no category
    sizes: tuple[int, ...]  # number of categories of each categorical feature

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.codes), self.numbers.shape[1] + sum(self.sizes)

    def __getitem__(self, rows: slice) -> Self:
        return type(self)(self.numbers[rows], self.codes[rows], self.sizes)

    def detect_full_columns(self) -> NDArray[np.bool_]:
        """Mark the columns that store a value in every row, as all numeric columns do."""
        is_full: NDArray[np.bool_] = np.arange(self.shape[1]) < self.numbers.shape[1]
        for offset, codes in zip(self._layout.offsets, self.codes.T, strict=True):
            # Only the category of the first row can be in every row. Probing a few rows usually
            # rules it out without a full scan.
            starts_with_category = len(codes) > 0 and codes[0] >= 0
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
        self._run(_put_scores, self._pad(shift), coef, constant, scores)

    def add_gradient(self, shift: Array, residuals: Array, gradient: Array) -> None:
        """Add ``X.T @ residuals`` to ``gradient``. An empty ``shift`` means no shift."""
        shifted_ones = 1.0 - shift if len(shift) else np.ones(len(gradient) - 1)
        self._run(_add_gradient, self._pad(shift), shifted_ones, residuals, gradient)

    def start_gram(self) -> Array:
        """Return a flat array of zeros in which `add_gram` accumulates the Gram matrix."""
        return np.zeros(self._layout.size)

    def add_gram(self, shift: Array, hessians: Array, sums: Array) -> None:
        self._run(_add_gram, self._layout, self._pad(shift), hessians, sums)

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

        self._run(count_codes, weight, moments[SUM], count)  # adds to the last two arguments
        # All stored values of the one-hot columns are 1.
        one_hot = moments[:, n_numbers:]
        is_present = count[n_numbers:] > 0
        one_hot[SUM_SQUARES] = one_hot[SUM]
        one_hot[MINIMUM, is_present] = 1.0
        one_hot[MAXIMUM, is_present] = 1.0

    @property
    def _layout(self) -> _Layout:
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

    def _run(self, family: KernelFamily[...], *arguments: Any) -> None:
        """Call a kernel with the arrays of these rows, and then ``arguments``."""
        kernel = family.variant(self.numbers.dtype)
        kernel(self.numbers, self.codes, self._layout.offsets, *arguments)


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

    edges = [*layout.offsets, intercept]
    spans = [slice(edges[group], edges[group + 1]) for group in layout.order]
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


_INDICES = read_only(1, np.int64)
_LAYOUT = record(_Layout, offsets=_INDICES, order=_INDICES, start=_INDICES, width=_INDICES)


def _coded_kernel(*other_types: Any) -> Callable[[Callable[..., None]], KernelFamily[...]]:
    """Declare a kernel whose first arguments are ``numbers``, ``codes`` and ``offsets``."""

    def get_types(dtype: np.dtype[np.floating]) -> tuple[Any, ...]:
        return read_only(2, dtype), read_only(2, np.int32), _INDICES, *other_types

    return lazy_jit_variants(get_types, FLOATS)


@_coded_kernel(read_only(1), read_only(2), read_only(1), writable(2))
def _put_scores(
    numbers: NDArray[np.floating],
    codes: NDArray[np.int32],
    offsets: NDArray[np.int64],
    shift: Array,
    coef: Array,
    constant: Array,
    scores: Array,
) -> None:
    """Write ``X @ coef + constant`` into ``scores``.

    The numeric columns are multiplied with SIMD, and each category adds its coefficient. ``shift``
    is subtracted from the numeric columns, and is padded to whole SIMD vectors. ``constant`` serves
    as the coefficient of a column of ones that follows them.
    """
    n_rows, n_numbers = numbers.shape
    n_padded = len(shift)
    panels = _make_panels(n_padded, n_numbers)
    numeric_scores = zeros(_PANEL_ROWS, np.float64)
    padded_coef = zeros((len(constant), n_padded), np.float64)
    for k in range(len(constant)):
        for j in range(n_numbers):
            padded_coef[k, j] = coef[j, k]
        padded_coef[k, n_numbers] = constant[k]
    for first in range(0, n_rows, _PANEL_ROWS):
        n_batch = min(_PANEL_ROWS, n_rows - first)
        _fill_panels(numbers, first, n_batch, shift=shift, panels=panels)
        for k in range(len(constant)):
            for i in range(0, n_batch, LANES):
                # Eight rows are scored at once, each with its own accumulator.
                s0 = splat(0.0)
                s1 = splat(0.0)
                s2 = splat(0.0)
                s3 = splat(0.0)
                s4 = splat(0.0)
                s5 = splat(0.0)
                s6 = splat(0.0)
                s7 = splat(0.0)
                for j in range(0, n_padded, LANES):
                    panel_coef = load(padded_coef, k * n_padded + j)
                    at = j * _PANEL_ROWS + i * LANES  # row i of the panel that starts at column j
                    s0 += load(panels, at) * panel_coef
                    s1 += load(panels, at + LANES) * panel_coef
                    s2 += load(panels, at + 2 * LANES) * panel_coef
                    s3 += load(panels, at + 3 * LANES) * panel_coef
                    s4 += load(panels, at + 4 * LANES) * panel_coef
                    s5 += load(panels, at + 5 * LANES) * panel_coef
                    s6 += load(panels, at + 6 * LANES) * panel_coef
                    s7 += load(panels, at + 7 * LANES) * panel_coef
                store(numeric_scores, i, totals(s0, s1, s2, s3, s4, s5, s6, s7))
            for i in range(n_batch):
                category_score = 0.0
                for group in range(len(offsets)):
                    code = codes[first + i, group]
                    if code >= 0:
                        category_score += coef[np.uint64(offsets[group] + code), k]
                scores[first + i, k] = numeric_scores[i] + category_score


@_coded_kernel(read_only(1), read_only(1), read_only(2), writable(2))
def _add_gradient(
    numbers: NDArray[np.floating],
    codes: NDArray[np.int32],
    offsets: NDArray[np.int64],
    shift: Array,
    shifted_ones: Array,
    residuals: Array,
    gradient: Array,
) -> None:
    """Add ``X.T @ residuals`` to ``gradient``, whose last row belongs to the intercept.

    The numeric columns are multiplied with SIMD. ``shifted_ones`` has the value that each one-hot
    column stores, which is 1 minus its shift.
    """
    n_rows, n_numbers = numbers.shape
    n_padded = len(shift)
    n_outputs = residuals.shape[1]
    panels = _make_panels(n_padded, n_numbers)
    numeric_sums = zeros((n_outputs, n_padded), np.float64)
    for first in range(0, n_rows, _PANEL_ROWS):
        n_batch = min(_PANEL_ROWS, n_rows - first)
        _fill_panels(numbers, first, n_batch, shift=shift, panels=panels)
        for k in range(n_outputs):
            for j in range(0, n_padded, LANES):
                # Four accumulators let the CPU overlap the additions of consecutive rows.
                s0 = splat(0.0)
                s1 = splat(0.0)
                s2 = splat(0.0)
                s3 = splat(0.0)
                n_bundled = n_batch // 4 * 4
                panel_start = j * _PANEL_ROWS
                for i in range(0, n_bundled, 4):
                    at = panel_start + i * LANES
                    s0 += splat(residuals[first + i, k]) * load(panels, at)
                    s1 += splat(residuals[first + i + 1, k]) * load(panels, at + LANES)
                    s2 += splat(residuals[first + i + 2, k]) * load(panels, at + 2 * LANES)
                    s3 += splat(residuals[first + i + 3, k]) * load(panels, at + 3 * LANES)
                for i in range(n_bundled, n_batch):
                    s0 += splat(residuals[first + i, k]) * load(panels, panel_start + i * LANES)
                sum_at = k * n_padded + j
                store(numeric_sums, sum_at, load(numeric_sums, sum_at) + ((s0 + s1) + (s2 + s3)))
            for i in range(n_batch):
                residual = residuals[first + i, k]
                for group in range(len(offsets)):
                    code = codes[first + i, group]
                    if code >= 0:
                        column = np.uint64(offsets[group] + code)
                        gradient[column, k] += residual * shifted_ones[column]
    for k in range(n_outputs):
        for j in range(n_numbers):
            gradient[j, k] += numeric_sums[k, j]
        gradient[-1, k] += numeric_sums[k, n_numbers]


@_coded_kernel(_LAYOUT, read_only(1), read_only(1), writable(1))
def _add_gram(
    numbers: NDArray[np.floating],
    codes: NDArray[np.int32],
    offsets: NDArray[np.int64],
    layout: _Layout,
    shift: Array,
    hessians: Array,
    table: Array,
) -> None:
    """Add the rows' outer products, weighted by ``hessians``, to the flat array ``table``.

    The products among the numeric columns come first. Each category then has a strip, with its
    products with the numeric columns and a slot for each category of the smaller features.
    ``shift`` is subtracted from the numeric columns, and is padded to whole SIMD vectors.
    """
    order = layout.order
    group_starts = layout.start
    strip_widths = layout.width
    n_rows, n_numbers = numbers.shape
    n_padded = len(shift)
    n_panels = n_padded // LANES
    panels = _make_panels(n_padded, n_numbers)
    weighted_panels = _make_panels(n_padded, n_numbers)
    # Unsigned indices avoid numba's check for negative indices, which would be slow in this loop.
    zero = np.uint64(0)
    one = np.uint64(1)
    strip_starts = zeros(len(order), np.uint64)
    slots = zeros(len(order), np.uint64)
    panel_size = _PANEL_ROWS * LANES
    for first in range(0, n_rows, _PANEL_ROWS):
        n_batch = min(_PANEL_ROWS, n_rows - first)
        _fill_panels(numbers, first, n_batch, shift=shift, panels=panels)
        for panel_start in range(0, n_panels * panel_size, panel_size):
            for i in range(n_batch):
                at = panel_start + i * LANES
                store(weighted_panels, at, splat(hessians[first + i]) * load(panels, at))

        # Numeric columns times numeric columns, for the tiles of the upper triangle.
        for panel in range(n_panels):
            for left_panel in range(panel + 1):
                tile_start = (left_panel * LANES * n_panels + panel) * LANES
                add_tile(
                    left=weighted_panels,
                    left_start=left_panel * panel_size,
                    row_stride=1,
                    column_stride=LANES,
                    right=panels,
                    right_start=panel * panel_size,
                    m=n_batch,
                    out=table,
                    out_start=tile_start,
                    n_panels=n_panels,
                )
        for i in range(n_batch):
            # Locate the strip of each of the row's categories, and its slot in other strips.
            # Smaller features come first there, so a feature's slots start at its own strip width.
            n_present = zero
            for rank in range(len(order)):
                code = codes[first + i, order[rank]]
                if code >= 0:
                    strip_starts[n_present] = np.uint64(
                        group_starts[rank] + code * strip_widths[rank]
                    )
                    slots[n_present] = np.uint64(strip_widths[rank] + code)
                    n_present += one
            # Categories times numeric columns.
            for panel in range(n_panels):
                weighted_row = load(weighted_panels, panel * panel_size + i * LANES)
                for k in range(n_present):
                    index = np.int64(strip_starts[k]) + panel * LANES
                    store(table, index, load(table, index) + weighted_row)
            # Categories times categories.
            hessian = hessians[first + i]
            for k in range(n_present):
                for other in range(k + one, n_present):
                    table[strip_starts[k] + slots[other]] += hessian


@inlined
def _make_panels(n_padded: int, n_numbers: int) -> Array:
    """Allocate a buffer for a batch of rows, split into panels of eight columns for SIMD loads.

    The column after the last numeric one is filled with ones, for the intercept.
    """
    panels: Array = zeros((n_padded // LANES, _PANEL_ROWS, LANES), np.float64)
    panels[n_numbers // LANES, :, n_numbers % LANES] = 1.0
    return panels


@inlined
def _fill_panels(
    numbers: NDArray[np.floating], first: int, n_batch: int, shift: Array, panels: Array
) -> None:
    """Copy `n_batch` rows, starting at row `first`, into `panels`, and subtract `shift`."""
    n_numbers = numbers.shape[1]
    for j in range(0, n_numbers, LANES):
        panel_shift = load(shift, j)
        panel_start = j * _PANEL_ROWS
        # A SIMD load reads eight values, so it may run past the end of a row. `n_safe` counts the
        # rows for which it stays inside the array. The other rows are copied value by value.
        n_safe = min(n_batch, (numbers.size - LANES - j) // n_numbers + 1 - first)
        for i in range(n_safe):
            row = load(numbers, (first + i) * n_numbers + j) - panel_shift
            at = panel_start + i * LANES
            # Lanes past the end of the row keep their contents: the column of ones, and zeros.
            store(panels, at, blend(row, load(panels, at), n_numbers - j))
        for i in range(max(n_safe, 0), n_batch):
            for k in range(j, min(j + LANES, n_numbers)):
                panels[j // LANES, i, k - j] = np.float64(numbers[first + i, k]) - shift[k]


@_coded_kernel(read_only(1), writable(1), writable(1, types.int64))
def count_codes(
    numbers: NDArray[np.floating],
    codes: NDArray[np.int32],
    offsets: NDArray[np.int64],
    weight: Array,
    total: Array,
    count: NDArray[np.int64],
) -> None:
    """Accumulate the total weight and the number of rows of each category.

    An empty ``weight`` means all ones. ``numbers`` is unused, but every kernel here receives it.
    """
    is_weighted = len(weight) > 0
    for i in range(len(codes)):
        w = weight[i] if is_weighted else 1.0
        for group in range(codes.shape[1]):
            if codes[i, group] >= 0:
                column = np.uint64(offsets[group] + codes[i, group])
                total[column] += w
                count[column] += 1
