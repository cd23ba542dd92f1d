"""The groups of rows that one column defines: its categories, or ranges of its numbers."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np
import pandas as pd
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._data.values.category_names import category_name
from dask_dml._data.values.factorized import factorize
from dask_dml._data.values.parse_warnings import MIN_NAMED_ROWS
from dask_dml._utils.typing import Array

MISSING = "missing"
# Up to this many numbers are treated like ordered categories.
MAX_NUMERIC_VALUES = 20
_MAX_BINS = 100
# An edge may lie anywhere among this many rows, so that it tells nothing about one of them.
_MIN_BIN_ROWS = 10


def code_categories(column: pd.Series[Any]) -> tuple[NDArray[np.intp], list[str]]:
    """Return each row's code, and the name of each code. Missing values have the first."""
    codes, categories = factorize(column)
    return codes + 1, [MISSING, *map(category_name, categories)]


@dataclass(frozen=True)
class Grouping:
    """Each row is in a bin, and group i consists of the bins from ``starts[i]`` to ``stops[i]``.

    A bin is one of the ``categories``, or else lies between two ``edges`` of the ``numbers``.
    """

    column: str
    bins: NDArray[np.int16]
    starts: NDArray[np.intp]
    stops: NDArray[np.intp]  # exclusive
    n_tests: NDArray[np.intp]  # for each group, the number of chances that one like it stands out
    categories: tuple[str, ...] = ()
    numbers: Array | None = None
    edges: tuple[float, ...] = ()
    margin: int = 0  # the number of bins by which the end of a range may be off

    @classmethod
    def of(cls, column: pd.Series[Any]) -> Grouping:
        """Group a column of floats by ranges, and any other by categories."""
        if column.dtype == np.float64:
            return cls._of_numbers(str(column.name), column.to_numpy())
        codes, names = code_categories(column)
        merged_codes, categories = pd.factorize(np.array(names, object))  # Names can be equal.
        starts = np.arange(len(categories))
        return cls(
            str(column.name),
            bins=merged_codes[codes].astype(np.int16),
            starts=starts,
            stops=starts + 1,
            # A model has an estimate for each category, and so one more chance to be off.
            n_tests=np.full(len(starts), len(starts) ** 2),
            categories=tuple(categories),
        )

    @classmethod
    def _of_numbers(cls, column: str, numbers: Array) -> Grouping:
        ordered = np.sort(numbers[np.isfinite(numbers)])
        values, counts = np.unique(ordered, return_counts=True)
        has_few_values = len(values) <= MAX_NUMERIC_VALUES
        if has_few_values:
            marks = values[counts >= _MIN_BIN_ROWS]
        else:
            step = max(len(ordered) // _MAX_BINS, _MIN_BIN_ROWS)
            marks = np.unique(ordered[step // 2 :: step])
        edges = [_choose_roundest(low, high) for low, high in pairwise(marks.tolist())]
        n_bins = len(edges) + 1
        # Missing values get a bin after the others, which is a group of its own.
        bins = np.where(np.isnan(numbers), n_bins, np.searchsorted(edges, numbers, side="right"))
        starts, stops = np.triu_indices(n_bins + 1, 1)
        is_open = (starts == 0) | (stops == n_bins)
        # A few numbers may be codes, so there a single one is the simpler explanation.
        is_simple = stops == starts + 1 if has_few_values else is_open
        n_tests = np.where(is_simple, n_bins, n_bins**2)
        return cls(
            column,
            bins=bins.astype(np.int16),
            starts=np.append(starts, n_bins),
            stops=np.append(stops, n_bins + 1),
            n_tests=np.append(n_tests, 1),
            numbers=numbers,
            edges=tuple(edges),
            margin=0 if has_few_values else 1,
        )

    @property
    def _n_bins(self) -> int:
        return len(self.categories) or len(self.edges) + 2

    def sum(self, terms: Array) -> Array:
        """Sum terms of shape (n_rows, n_terms) by group, to shape (n_terms, n_groups)."""
        n_rows = len(self.bins)
        members = scipy.sparse.csc_array(
            (np.ones(n_rows), self.bins + 1, np.arange(n_rows + 1)), (self._n_bins + 1, n_rows)
        )
        totals = np.asarray(members @ terms).cumsum(axis=0).T
        return np.asarray(totals[:, self.stops] - totals[:, self.starts])

    def select(self, group: int, *, with_margin: bool = False) -> NDArray[np.bool_]:
        """Return the mask of a group's rows."""
        start = self.starts[group]
        stop = self.stops[group]
        if with_margin and stop < self._n_bins:
            start -= self.margin
            stop = min(stop + self.margin, self._n_bins - 1)
        return np.asarray((start <= self.bins) & (self.bins < stop))

    def without(self, group: int) -> Grouping:
        """Leave out a group, and those that overlap with it."""
        kept = (self.stops <= self.starts[group]) | (self.starts >= self.stops[group])
        return replace(
            self, starts=self.starts[kept], stops=self.stops[kept], n_tests=self.n_tests[kept]
        )

    def describe(self, group: int) -> str:
        """Return a name such as "plan = basic" or "1920 ≤ year < 1950"."""
        start = self.starts[group]
        stop = self.stops[group]
        if self.numbers is None:
            return f"{self.column} = {self.categories[start]}"
        if stop == self._n_bins:
            return f"{self.column} = {MISSING}"
        values = self.numbers[self.select(group)]
        if len(values) >= MIN_NAMED_ROWS and values.min() == values.max():
            return f"{self.column} = {category_name(values[0])}"
        low, *_, high = [None, *map(_format_edge, self.edges), None][start : stop + 1]
        if low and high:
            return f"{low} ≤ {self.column} < {high}"
        if low or high:
            return f"{self.column} ≥ {low}" if low else f"{self.column} < {high}"
        return f"{self.column} ≠ {MISSING}"


def _choose_roundest(low: float, high: float) -> float:
    """Return a number with few digits that is above ``low`` and at most ``high``."""
    middle = low / 2 + high / 2
    n_decimals = -math.floor(math.log10(max(abs(low), abs(high)))) - 2
    while True:
        for edge in (round(middle, n_decimals), round(high, n_decimals)):
            if low < edge <= high:
                return edge + 0.0  # and not -0.0
        n_decimals += 1


def _format_edge(edge: float) -> str:
    """Show all digits. Numbers of four digits get no comma, since they may be years."""
    return f"{edge:,.15g}" if abs(edge) >= 10_000 else f"{edge:.15g}"
