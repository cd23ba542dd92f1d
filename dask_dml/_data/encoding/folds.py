"""The ways to divide rows into folds for cross fitting.

A row is encoded with the targets of the other folds. So rows that share their noise, such as copies
or the events of one burst, must share a fold. Otherwise they reveal each other's target.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.encoding.frame_reader import FrameReader
from dask_dml._data.values.category_keys import Keys
from dask_dml._data.values.dates import as_days
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.parse_text import ISO, NumberFormat
from dask_dml._data.values.times import read_times
from dask_dml._utils.typing import Array

if TYPE_CHECKING:
    import pandas as pd

N_FOLDS = 5
WEEK_DAYS = 7.0
# A holdout feature has this many values, of which the highest make up the last fold.
_N_LEVELS = 100


@dataclass(frozen=True)
class ByValues:
    """Rows share a fold if they are identical, apart from the ``dropped`` columns."""

    dropped: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "folds by the values of a row"

    def assign(self, reader: FrameReader, row_hashes: Keys) -> NDArray[np.int64]:
        """Return the fold of each row."""
        return _as_folds(reader.hash_rows(self.dropped).of_values if self.dropped else row_hashes)


class _ByKeys:
    """Rows with the same key share a fold."""

    def assign(self, reader: FrameReader, row_hashes: Keys) -> NDArray[np.int64]:
        """Return the fold of each row."""
        return _as_folds(self.read_keys(reader, row_hashes))

    def read_keys(self, reader: FrameReader, row_hashes: Keys) -> Keys | Array:
        """Return a whole number for each row."""
        raise NotImplementedError


@dataclass(frozen=True)
class ByGroup(_ByKeys):
    """Rows with the same value in a column share a fold."""

    column: str

    def __str__(self) -> str:
        return f"folds by {self.column!r}"

    def read_keys(self, reader: FrameReader, row_hashes: Keys) -> Keys:
        """Return a number for each row's group. A row without one goes by its values."""
        groups = reader.read_categories(reader.names.index(self.column))
        has_group = groups.codes >= 0
        keys = row_hashes.copy()
        keys[has_group] = groups.keys[groups.codes[has_group]]
        return keys


@dataclass(frozen=True)
class ByPeriod(_ByKeys):
    """Consecutive periods of a date column are dealt out to the folds in turn."""

    column: str
    form: str = ISO
    period_days: float = WEEK_DAYS

    def __str__(self) -> str:
        return f"folds by periods of {self.period_days:.2g} days of {self.column!r}"

    def read_keys(self, reader: FrameReader, row_hashes: Keys) -> Array:
        """Return the number of each row's period. A row without a date goes by its values."""
        values = reader.read_series(reader.names.index(self.column))
        periods = np.floor(as_days(read_times(values, None, self.form)) / self.period_days)
        return np.where(np.isnan(periods), _as_folds(row_hashes), periods)


@dataclass(frozen=True)
class ByTime:
    """Each fold is a stretch of time, and learns only from the earlier ones.

    With ``groups``, these are dealt to two sides, each with folds of its own that learn from the
    other side. ``edges`` are in days, or in the column's own unit if ``form`` is that of numbers.
    """

    column: str
    form: str | NumberFormat
    edges: tuple[float, ...]
    groups: ByGroup | ByPeriod | None = None

    def __str__(self) -> str:
        return f"folds that learn from earlier times of {self.column!r}"

    def assign(self, reader: FrameReader, row_hashes: Keys) -> NDArray[np.int64]:
        """Return the fold of each row. One without a time counts as early."""
        values = reader.read_series(reader.names.index(self.column))
        if isinstance(self.form, str):
            times = as_days(read_times(values, None, self.form))
        else:
            times = read_floats(values, self.form)
        periods = np.where(np.isnan(times), 0, np.searchsorted(self.edges, times))
        sides = 0 if self.groups is None else self.groups.read_keys(reader, row_hashes) % 2
        return np.asarray(periods + N_FOLDS * sides, np.int64)

    def mark_teachers(self, fold: int) -> NDArray[np.bool_]:
        """Return which of the folds of both sides a fold learns from."""
        sides, periods = np.divmod(np.arange(2 * N_FOLDS), N_FOLDS)
        is_other_side = sides != fold // N_FOLDS
        return np.asarray((periods < fold % N_FOLDS) & (is_other_side | (self.groups is None)))


@dataclass(frozen=True)
class AtRandom:
    """All rows are independent. These folds depend on the partitions; see `group_rows`."""

    def __str__(self) -> str:
        return "random folds"


Folds: TypeAlias = ByValues | ByGroup | ByPeriod | ByTime | AtRandom


def read_holdout_levels(groups: ByGroup | ByPeriod, column: pd.Series[Any]) -> NDArray[np.int64]:
    """Divide folds more finely, so that a validation set of any size keeps groups whole.

    A row without a group gets the lowest level, 0.
    """
    reader = FrameReader(column.to_frame(groups.column))
    keys = np.asarray(
        groups.read_keys(reader, np.zeros(len(column), np.uint64)) % _N_LEVELS, np.int64
    )
    return keys % N_FOLDS * (_N_LEVELS // N_FOLDS) + keys // N_FOLDS


def count_folds(folds: Folds) -> int:
    """Return how many different numbers ``assign`` can give."""
    return 2 * N_FOLDS if isinstance(folds, ByTime) and folds.groups else N_FOLDS


def mark_independent_pairs(folds: Folds) -> NDArray[np.bool_]:
    """Return which pairs of folds share no noise, in the shape (`N_FOLDS`, `N_FOLDS`)."""
    steps = np.subtract.outer(np.arange(N_FOLDS), np.arange(N_FOLDS)) % N_FOLDS
    distance = np.minimum(steps, steps.T)
    # A burst can straddle the border between two periods.
    return np.asarray(distance > (1 if isinstance(folds, ByPeriod) else 0))


def _as_folds(numbers: NDArray[np.uint64 | np.float64]) -> NDArray[np.int64]:
    return np.asarray(numbers % N_FOLDS, np.int64)
