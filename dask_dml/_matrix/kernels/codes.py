"""Sums over rows of numbers and category codes, without indicator columns in between.

A code stands for an indicator column that is 1 in this row. So a row with m numbers and k codes
costs about ``(m + k)**2 / 2`` products for a Gram matrix, however many categories there are.

The Gram matrix is summed in one flat array, the *table*, which holds only entries that can be other
than zero, and holds those of a row close together. It begins with the products of numbers, where a
one follows the numbers. Then comes a strip for each category, with the categories of the largest
group first. A strip holds the products with numbers and one, then with the categories of all
smaller groups, the smallest group first. So each category has one place in all strips that have it.

Every sum has a fixed order:

- a row's score is the sum of its numbers' and its categories' parts, in their order, then the
  intercept;
- gradients and Gram matrices are summed in row order.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled, inlined, read_only
from dask_dml._matrix.kernels.moments import column_moments
from dask_dml._matrix.kernels.products import add_tile, complete_gram
from dask_dml._matrix.kernels.simd import LANES, first_of, load, spread, store, totals
from dask_dml._utils.typing import Array

# Rows whose numbers are copied together for a Gram matrix, so that they stay in cache.
_PANEL_ROWS = 64
# Nearly always these first rows show that the categories of a group differ.
_FEW_ROWS = 64
# An indicator column with this share of the weight is 1 in all rows, up to rounding.
_ALWAYS = 1.0 - 1e-13


class _Layout(NamedTuple):
    """Columns of the groups of categories, and their places in the table of a Gram matrix."""

    offsets: NDArray[np.int64]  # column of each group's first category, shape (c,)
    # The other arrays have an entry for each group too, but the largest group comes first.
    order: NDArray[np.int64]  # number of the group
    start: NDArray[np.int64]  # place of the first strip of the group
    width: NDArray[np.int64]  # length of its strips, and place of its first category in others
    n_padded: int  # length of the part for numbers and one, a multiple of eight
    size: int  # length of the table


@functools.cache
def _lay_out(n_numbers: int, sizes: tuple[int, ...]) -> _Layout:
    n_padded = -(-(n_numbers + 1) // LANES) * LANES
    lengths = np.array(sizes, dtype=np.int64)
    order = np.argsort(-lengths, kind="stable")
    own = lengths[order]
    width = n_padded + np.cumsum(own[::-1])[::-1] - own
    edges = n_padded**2 + np.append(0, np.cumsum(own * width))
    offsets = n_numbers + np.cumsum(lengths) - lengths
    return _Layout(offsets, order, edges[:-1], width, n_padded, int(edges[-1]))


@dataclass(frozen=True, slots=True)
class CodedRows:
    """Rows of numbers and codes; see `ImplicitRows` for the methods."""

    numbers: NDArray[Any]  # shape (n, m), float32 or float64
    codes: NDArray[np.int32]  # shape (n, c); negative: no category
    sizes: tuple[int, ...]  # number of categories in each group

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.codes), self.numbers.shape[1] + sum(self.sizes)

    def __getitem__(self, rows: slice) -> Self:
        return type(self)(self.numbers[rows], self.codes[rows], self.sizes)

    def find_full_columns(self) -> NDArray[np.bool_]:
        is_full: NDArray[np.bool_] = np.arange(self.shape[1]) < self.numbers.shape[1]
        for offset, codes in zip(self._layout.offsets, self.codes.T, strict=True):
            if len(codes) and codes[0] >= 0 and np.all(codes[:_FEW_ROWS] == codes[0]):
                is_full[offset + codes[0]] = np.all(codes == codes[0])
        return is_full

    def put_scores(self, shift: Array, coef: Array, constant: Array, scores: Array) -> None:
        m = self.numbers.shape[1]
        if len(shift):
            coef = coef * np.append(np.ones(m), 1.0 - shift[m:])[:, None]
        self._run(_put_scores, self._pad(shift), coef, constant, scores)

    def add_gradient(self, shift: Array, residuals: Array, gradient: Array) -> None:
        value = 1.0 - shift if len(shift) else np.ones(len(gradient) - 1)
        self._run(_add_gradient, self._pad(shift), value, residuals, gradient)

    def start_gram(self) -> Array:
        """Return an empty table."""
        return np.zeros(self._layout.size)

    def add_gram(self, shift: Array, curvatures: Array, sums: Array) -> None:
        places = self._layout.order, self._layout.start, self._layout.width
        self._run(_add_gram, *places, self._pad(shift), curvatures, sums)

    def finish_gram(self, sums: Array, shift: Array, center: Array) -> Array:
        whole = center + shift if len(shift) else center
        return build_gram(sums, self.numbers.shape[1], self.sizes, whole)

    def add_moments(self, weight: Array, moments: Array, count: NDArray[np.int64]) -> None:
        n_rows, m = self.numbers.shape
        if m:
            own = column_moments(self.numbers, weight if len(weight) else None)
            moments[:2, :m] += own[:2]
            np.minimum(moments[2, :m], own[2], out=moments[2, :m])
            np.maximum(moments[3, :m], own[3], out=moments[3, :m])
            count[:m] += n_rows
        self._run(_count_codes, weight, moments[0], count)
        moments[1, m:] = moments[0, m:]
        moments[2:, m:] = np.where(count[m:] > 0, 1.0, moments[2:, m:])

    @property
    def _layout(self) -> _Layout:
        return _lay_out(self.numbers.shape[1], self.sizes)

    def _pad(self, shift: Array) -> Array:
        """Return the shift of the numbers, with zeros behind it."""
        padded, m = np.zeros(self._layout.n_padded), self.numbers.shape[1]
        padded[:m] = shift[:m] if len(shift) else 0.0
        return padded

    def _run(self, function: Callable[..., None], *arguments: NDArray[Any]) -> None:
        kernel = _kernel(function, self.numbers.dtype)
        kernel(self.numbers, self.codes, self._layout.offsets, *arguments)


def build_gram(table: Array, n_numbers: int, sizes: tuple[int, ...], center: Array) -> Array:
    """Build the Gram matrix of centred columns and a column of ones from its table.

    The numbers in the table are centred already.
    """
    upper = _expand_gram(table, n_numbers, sizes)
    implied = np.where(np.arange(len(center)) < n_numbers, 0.0, center)
    is_constant = (implied >= _ALWAYS) & (upper[:-1, -1] >= _ALWAYS * upper[-1, -1])
    gram = complete_gram(upper, implied)
    # The centred values of such a column are zero, and its products here are rounding errors.
    constant = np.flatnonzero(is_constant)
    gram[constant], gram[:, constant] = 0.0, 0.0
    return gram


def _expand_gram(table: Array, n_numbers: int, sizes: tuple[int, ...]) -> Array:
    """Return the upper triangle of a Gram matrix, shape (p + 1, p + 1)."""
    layout, ones = _lay_out(n_numbers, sizes), n_numbers + sum(sizes)
    upper = np.zeros((ones + 1, ones + 1))
    numbers = table[: layout.n_padded**2].reshape(layout.n_padded, -1)
    upper[:n_numbers, :n_numbers] = np.triu(numbers[:n_numbers, :n_numbers])
    upper[:n_numbers, ones] = numbers[:n_numbers, n_numbers]
    upper[ones, ones] = numbers[n_numbers, n_numbers]
    edges = [*layout.offsets, ones]
    columns = [slice(*edges[group : group + 2]) for group in layout.order]
    for rank, (own, start, width) in enumerate(
        zip(columns, layout.start, layout.width, strict=True)
    ):
        n_own = own.stop - own.start
        strips = table[start : start + n_own * width].reshape(n_own, width)
        upper[:n_numbers, own] = strips[:, :n_numbers].T
        upper[own, ones] = strips[:, n_numbers]
        every = np.arange(own.start, own.stop)
        upper[every, every] = strips[:, n_numbers]
        for other, place in zip(columns[rank + 1 :], layout.width[rank + 1 :], strict=True):
            products = strips[:, place : place + other.stop - other.start]
            if own.start < other.start:
                upper[own, other] = products
            else:
                upper[other, own] = products.T
    return upper


@functools.cache
def _kernel(function: Callable[..., None], dtype: Any) -> Any:
    rows = read_only(2, dtype), read_only(2, np.int32), read_only(1, np.int64)
    return compiled(function, types.void(*rows, *_ARGUMENTS[function]))


def _put_scores(
    numbers: Any,
    codes: Any,
    offsets: Any,
    shift: Array,
    coef: Array,
    constant: Array,
    scores: Array,
) -> None:
    n_rows, n_numbers = numbers.shape
    panels, parts = _make_panels(len(shift), n_numbers), np.zeros(_PANEL_ROWS)
    weights = np.zeros((len(constant), len(shift)))
    weights[:, :n_numbers] = coef[:n_numbers].T
    weights[:, n_numbers] = constant
    for first in range(0, n_rows, _PANEL_ROWS):
        m = min(_PANEL_ROWS, n_rows - first)
        _fill(numbers, first, m, shift, panels)
        for k in range(len(constant)):
            for i in range(0, m, LANES):
                s0 = s1 = s2 = s3 = s4 = s5 = s6 = s7 = spread(0.0)
                for j in range(0, len(shift), LANES):
                    weight = load(weights, k * len(shift) + j)
                    at = j * _PANEL_ROWS + i * LANES
                    s0 += load(panels, at) * weight
                    s1 += load(panels, at + LANES) * weight
                    s2 += load(panels, at + 2 * LANES) * weight
                    s3 += load(panels, at + 3 * LANES) * weight
                    s4 += load(panels, at + 4 * LANES) * weight
                    s5 += load(panels, at + 5 * LANES) * weight
                    s6 += load(panels, at + 6 * LANES) * weight
                    s7 += load(panels, at + 7 * LANES) * weight
                store(parts, i, totals(s0, s1, s2, s3, s4, s5, s6, s7))
            for i in range(m):
                score = 0.0
                for group in range(len(offsets)):
                    code = codes[first + i, group]
                    if code >= 0:
                        score += coef[np.uint64(offsets[group] + code), k]
                scores[first + i, k] = parts[i] + score


def _add_gradient(
    numbers: Any,
    codes: Any,
    offsets: Any,
    shift: Array,
    value: Array,
    residuals: Array,
    gradient: Array,
) -> None:
    n_rows, n_numbers = numbers.shape
    n_outputs = residuals.shape[1]
    panels = _make_panels(len(shift), n_numbers)
    sums = np.zeros((n_outputs, len(shift)))
    for first in range(0, n_rows, _PANEL_ROWS):
        m = min(_PANEL_ROWS, n_rows - first)
        _fill(numbers, first, m, shift, panels)
        for k in range(n_outputs):
            for j in range(0, len(shift), LANES):
                s0 = s1 = s2 = s3 = spread(0.0)
                n_bundled, start = m // 4 * 4, j * _PANEL_ROWS
                for i in range(0, n_bundled, 4):
                    at = start + i * LANES
                    s0 += spread(residuals[first + i, k]) * load(panels, at)
                    s1 += spread(residuals[first + i + 1, k]) * load(panels, at + LANES)
                    s2 += spread(residuals[first + i + 2, k]) * load(panels, at + 2 * LANES)
                    s3 += spread(residuals[first + i + 3, k]) * load(panels, at + 3 * LANES)
                for i in range(n_bundled, m):
                    s0 += spread(residuals[first + i, k]) * load(panels, start + i * LANES)
                to = k * len(shift) + j
                store(sums, to, load(sums, to) + ((s0 + s1) + (s2 + s3)))
            for i in range(m):
                residual = residuals[first + i, k]
                for group in range(len(offsets)):
                    code = codes[first + i, group]
                    if code >= 0:
                        column = np.uint64(offsets[group] + code)
                        gradient[column, k] += residual * value[column]
    gradient[:n_numbers] += sums[:, :n_numbers].T
    gradient[-1] += sums[:, n_numbers]


def _add_gram(
    numbers: Any,
    codes: Any,
    offsets: Any,
    order: Any,
    start: Any,
    width: Any,
    shift: Array,
    curvatures: Array,
    table: Array,
) -> None:
    n_rows, n_numbers = numbers.shape
    n_panels = len(shift) // LANES
    panels, scaled = _make_panels(len(shift), n_numbers), _make_panels(len(shift), n_numbers)
    # Unsigned numbers are never tested for being negative, which would take long here.
    none, one = np.uint64(0), np.uint64(1)
    strips, places = np.zeros(len(order), np.uint64), np.zeros(len(order), np.uint64)
    size = _PANEL_ROWS * LANES
    for first in range(0, n_rows, _PANEL_ROWS):
        m = min(_PANEL_ROWS, n_rows - first)
        _fill(numbers, first, m, shift, panels)
        for panel in range(0, n_panels * size, size):
            for i in range(m):
                at = panel + i * LANES
                store(scaled, at, spread(curvatures[first + i]) * load(panels, at))
        for g in range(n_panels):
            for a in range(g + 1):
                to = (a * LANES * n_panels + g) * LANES
                add_tile(scaled, a * size, 1, LANES, panels, g * size, m, table, to, n_panels)
        for i in range(m):
            n_known = none
            for rank in range(len(order)):
                code = codes[first + i, order[rank]]
                if code >= 0:
                    strips[n_known] = np.uint64(start[rank] + code * width[rank])
                    places[n_known] = np.uint64(width[rank] + code)
                    n_known += one
            for g in range(n_panels):
                part = load(scaled, g * size + i * LANES)
                for k in range(n_known):
                    place = np.int64(strips[k]) + g * LANES
                    store(table, place, load(table, place) + part)
            curvature = curvatures[first + i]
            for k in range(n_known):
                for other in range(k + one, n_known):
                    table[strips[k] + places[other]] += curvature


@inlined
def _make_panels(n_padded: int, n_numbers: int) -> Array:
    """Allocate panels: eight columns of some rows, then the next eight; a one follows numbers."""
    panels = np.zeros((n_padded // LANES, _PANEL_ROWS, LANES))
    panels[n_numbers // LANES, :, n_numbers % LANES] = 1.0
    return panels


@inlined
def _fill(numbers: Any, first: int, m: int, shift: Array, panels: Array) -> None:
    """Copy rows of numbers, less the shift, into the panels."""
    n_numbers = numbers.shape[1]
    for j in range(0, n_numbers, LANES):
        off, start = load(shift, j), j * _PANEL_ROWS
        # Eight numbers are read at a time, also beyond the end of a row, but not of the array.
        n_safe = min(m, (numbers.size - LANES - j) // n_numbers + 1 - first)
        for i in range(n_safe):
            row = load(numbers, (first + i) * n_numbers + j) - off
            at = start + i * LANES
            store(panels, at, first_of(row, load(panels, at), n_numbers - j))
        for i in range(max(n_safe, 0), m):
            for k in range(j, min(j + LANES, n_numbers)):
                panels[j // LANES, i, k - j] = np.float64(numbers[first + i, k]) - shift[k]


def _count_codes(
    numbers: Any,
    codes: Any,
    offsets: Any,
    weight: Array,
    total: Array,
    count: NDArray[np.int64],
) -> None:
    """Add the weights of the rows of each category, and count them."""
    is_weighted = len(weight) > 0
    for i in range(len(codes)):
        w = weight[i] if is_weighted else 1.0
        for group in range(codes.shape[1]):
            if codes[i, group] >= 0:
                column = np.uint64(offsets[group] + codes[i, group])
                total[column] += w
                count[column] += 1


# Types of the arguments after numbers, codes and offsets.
_ARGUMENTS: dict[Callable[..., None], tuple[Any, ...]] = {
    _put_scores: (read_only(1), read_only(2), read_only(1), changed(2)),
    _add_gradient: (read_only(1), read_only(1), read_only(2), changed(2)),
    _add_gram: (*[read_only(1, np.int64)] * 3, read_only(1), read_only(1), changed(1)),
    _count_codes: (read_only(1), changed(1), changed(1, types.int64)),
}
