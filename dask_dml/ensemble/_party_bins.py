"""Finds the bins of the joined table from counts, if parties hold different columns.

The subsample from which thresholds are learned must stay where it is, and several regions may each
hold a part of a column. So the parties count their values in ranges, and the driver bins the ranges
as if they were values. It then divides those that touch a threshold, until each of them is a single
value. The other ranges lie inside a bin, so their content makes no difference.

A range is a set of *keys* with the same first bits. A key is an integer that sorts like its float.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn, Self

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._engine.executor import Executor
from dask_dml._engine.phases import Phase, TargetResult
from dask_dml._engine.query import Block, Query
from dask_dml._math.matrix.operations import BlockMatrix, Csr, take_rows
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import SampleRows, check_sparse, scale_to_sample
from dask_dml.ensemble._thresholds import BinSettings, Distribution, count_distinct, list_columns

Keys = NDArray[np.uint64]

_KEY_BITS = 64
_KEY_OF_ZERO = np.uint64(1 << (_KEY_BITS - 1))
# Each round divides a range by the next bits of its keys. More would disclose finer counts.
_DIGIT_BITS = 8
_N_DIGITS = 1 << _DIGIT_BITS
# The roles of a row. Categories are collected from all rows with a weight, as in `SampleRows`.
_WEIGHTED = 1
_DRAWN = 2


def _to_keys(values: Array) -> Keys:
    bits = (values + 0.0).view(np.uint64)  # The addition turns -0.0 into 0.0.
    return np.where(values < 0.0, ~bits, bits | _KEY_OF_ZERO)


def _to_values(keys: Keys) -> Array:
    return np.where(keys < _KEY_OF_ZERO, ~keys, keys ^ _KEY_OF_ZERO).view(np.float64)


class _Question(NamedTuple):
    """Asks how many values of a party's column have each next digit, in some sorted ranges."""

    position: int  # of the column among those of its party
    role: int  # of the rows that count
    starts: Keys
    shifts: Keys  # how many bits of a key follow the digit

    def answer(self, values: Array, n_rows: int) -> Csr:
        """Return the counts, with a row for each range. ``values`` may omit zeros."""
        distinct, counts = count_distinct(values, n_rows)
        keys = _to_keys(distinct)
        ranges = np.maximum(np.searchsorted(self.starts, keys, side="right") - 1, 0)
        digits = (keys - self.starts[ranges]) >> self.shifts[ranges]
        is_inside = (keys >= self.starts[ranges]) & (digits < _N_DIGITS)
        entries = counts[is_inside], (ranges[is_inside], digits[is_inside].astype(np.intp))
        return scipy.sparse.csr_array(entries, shape=(len(self.starts), _N_DIGITS))


class _Ranges(NamedTuple):
    """The sorted ranges in which a column has values, and those to be divided next."""

    starts: Keys
    n_free_bits: Keys  # 0 for a single value
    counts: NDArray[np.intp]
    chosen: NDArray[np.intp]

    @classmethod
    def of_all_keys(cls) -> Self:
        first = np.zeros(1, np.intp)
        return cls(np.zeros(1, np.uint64), np.full(1, _KEY_BITS, np.uint64), first, first)

    def ask(self, position: int, role: int) -> _Question:
        shifts = self.n_free_bits[self.chosen] - _DIGIT_BITS
        return _Question(position, role, self.starts[self.chosen], shifts)

    def divide(self, answer: Csr) -> _Ranges:
        """Replace the chosen ranges with their parts."""
        counted = answer.tocoo()
        parents = self.chosen[counted.row]
        shifts = self.n_free_bits[parents] - _DIGIT_BITS
        new_starts = self.starts[parents] + (counted.col.astype(np.uint64) << shifts)
        starts = np.append(np.delete(self.starts, self.chosen), new_starts)
        n_free_bits = np.append(np.delete(self.n_free_bits, self.chosen), shifts)
        counts = np.append(np.delete(self.counts, self.chosen), counted.data)
        order = np.argsort(starts)
        return _Ranges(starts[order], n_free_bits[order], counts[order], self.chosen[:0])

    def choose(self, needed: NDArray[np.intp]) -> _Ranges:
        """Choose those of the ``needed`` ranges that are not single values yet."""
        return self._replace(chosen=np.unique(needed[self.n_free_bits[needed] > 0]))


@dataclass(frozen=True)
class _DrawRows(Phase):
    """Gives each row its role, which only the party with the weights can tell."""

    sample: SampleRows
    max_rows: int

    def __call__(self, block: Block, scores: None) -> TargetResult:
        has_weight, is_drawn = self.sample.draw(block, len(block.y), self.max_rows)
        roles = np.where(is_drawn, _DRAWN, has_weight * _WEIGHTED).astype(np.uint8)
        return TargetResult((np.count_nonzero(has_weight), np.count_nonzero(is_drawn)), roles)


@dataclass(frozen=True)
class _Count(Phase):
    """Answers the questions about a party's columns."""

    questions: Mapping[int, _Question]  # by column of the joined table

    def __call__(self, block: int, X: BlockMatrix, roles: NDArray[np.uint8]) -> dict[int, Csr]:
        answers = {}
        for role in {question.role for question in self.questions.values()}:
            asked = {column: each for column, each in self.questions.items() if each.role == role}
            columns = check_sparse(X)[:, [question.position for question in asked.values()]]
            rows = take_rows(columns, np.flatnonzero(roles >= role))
            for column, values in zip(asked, list_columns(rows), strict=True):
                answers[column] = asked[column].answer(values, rows.shape[0])
        return answers


@dataclass(frozen=True)
class CountInRanges(Query[Any]):
    """Returns the numbers of weighted and of drawn rows, and the answer for each column."""

    draw: _DrawRows
    by_party: Sequence[_Count]

    reads = frozenset({"X", "y", "sample_weight"})
    is_aggregate = True
    is_bulky = True
    has_scores = False

    def phases(self, edges: tuple[int, ...]) -> Self:
        return self

    def scores_phase(self, column_block: int) -> NoReturn:
        raise TypeError("counts have no scores")

    def target_phase(self) -> _DrawRows:
        return self.draw

    def sums_phase(self, column_block: int) -> _Count:
        return self.by_party[column_block]

    def merge(self, target_sums: tuple[int, int], column_sums: Sequence[dict[int, Csr]]) -> Any:
        return *target_sums, {column: each for own in column_sums for column, each in own.items()}


def count_thresholds(
    executor: Executor,
    party_columns: Sequence[NDArray[np.intp]],
    sample: SampleRows,
    max_rows: int,
    max_bins: int,
    min_samples_leaf: int,
) -> dict[int, Array]:
    """Return the thresholds or categories that `Binner.learn` would find in the joined table.

    ``party_columns`` has the positions of each party's columns in that table.
    """
    categories: Collection[int] = set(sample.categories)
    n_columns = sum(map(len, party_columns))
    unfinished = dict.fromkeys(range(n_columns), _Ranges.of_all_keys())
    thresholds = {}

    def ask(columns: NDArray[np.intp]) -> _Count:
        questions = {
            column: unfinished[column].ask(position, _WEIGHTED if column in categories else _DRAWN)
            for position, column in enumerate(columns.tolist())
            if column in unfinished
        }
        return _Count(questions)

    while unfinished:
        query = CountInRanges(_DrawRows(sample, max_rows), list(map(ask, party_columns)))
        n_rows, n_drawn, answers = executor.run_round(query).total
        min_samples = scale_to_sample(min_samples_leaf, n_drawn, n_rows)
        for column, answer in answers.items():
            ranges = unfinished.pop(column).divide(answer)
            if column in categories:
                needed = np.arange(len(ranges.counts))
                edges: Array | None = _to_values(ranges.starts)
            else:
                needed, edges = _bin_ranges(ranges, BinSettings(n_drawn, max_bins, min_samples))
            ranges = ranges.choose(needed)
            if len(ranges.chosen):
                unfinished[column] = ranges
            elif edges is not None:
                thresholds[column] = edges
    return thresholds


def _bin_ranges(ranges: _Ranges, settings: BinSettings) -> tuple[NDArray[np.intp], Array | None]:
    """Return the ranges on which the thresholds depend, and these if all of those are values."""
    fullest = np.argsort(ranges.counts)[-1:]
    # The lowest range may begin at the key of a NaN, as long as it is wide.
    bins = Distribution(_to_values(ranges.starts), ranges.counts).divide(settings)
    if bins is None:  # That may change once the fullest range is divided.
        return fullest, None
    ends, thresholds = bins
    return (np.append(ends, ends + 1) if len(ends) else fullest), thresholds
