"""The ways to divide rows into folds for cross fitting.

A row is encoded with the targets of the other folds. So rows that share their noise, such as copies
or the events of one burst, must share a fold. Otherwise they reveal each other's target.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._partitions.values.category_keys import Keys
from dask_dml._partitions.values.dates import as_days
from dask_dml._partitions.values.dtypes import read_times
from dask_dml._partitions.values.parse_text import ISO
from dask_dml._tables.encoding.frame_reader import FrameReader

N_FOLDS = 5
WEEK_DAYS = 7.0


@dataclass(frozen=True)
class ByValues:
    """Rows share a fold if they are identical, apart from the ``dropped`` columns."""

    dropped: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "folds by the values of a row"

    def assign(self, reader: FrameReader, row_hashes: Keys) -> NDArray[np.int64]:
        """Return the fold of each row."""
        return _as_folds(reader.hash_rows(self.dropped).of_values if self.dropped else row_hashes)


@dataclass(frozen=True)
class ByGroup:
    """Rows with the same value in a column share a fold."""

    column: str

    def __str__(self) -> str:
        return f"folds by {self.column!r}"

    def assign(self, reader: FrameReader, row_hashes: Keys) -> NDArray[np.int64]:
        """Return the fold of each row. One without a group goes by its values."""
        groups = reader.read_categories(reader.names.index(self.column))
        has_group = groups.codes >= 0
        keys = row_hashes.copy()
        keys[has_group] = groups.keys[groups.codes[has_group]]
        return _as_folds(keys)


@dataclass(frozen=True)
class ByPeriod:
    """Consecutive periods of a date column are dealt out to the folds in turn."""

    column: str
    form: str = ISO
    period_days: float = WEEK_DAYS

    def __str__(self) -> str:
        return f"folds by periods of {self.period_days:.2g} days of {self.column!r}"

    def assign(self, reader: FrameReader, row_hashes: Keys) -> NDArray[np.int64]:
        """Return the fold of each row. One without a date goes by its values."""
        values = reader.read_series(reader.names.index(self.column))
        periods = np.floor(as_days(read_times(values, None, self.form)) / self.period_days)
        return _as_folds(np.where(np.isnan(periods), _as_folds(row_hashes), periods))


@dataclass(frozen=True)
class AtRandom:
    """All rows are independent. These folds depend on the partitions; see `group_rows`."""

    def __str__(self) -> str:
        return "random folds"


Folds: TypeAlias = ByValues | ByGroup | ByPeriod | AtRandom


def mark_independent_pairs(folds: Folds) -> NDArray[np.bool_]:
    """Return which pairs of folds share no noise, in the shape (`N_FOLDS`, `N_FOLDS`)."""
    steps = np.subtract.outer(np.arange(N_FOLDS), np.arange(N_FOLDS)) % N_FOLDS
    distance = np.minimum(steps, steps.T)
    # A burst can straddle the border between two periods.
    return np.asarray(distance > (1 if isinstance(folds, ByPeriod) else 0))


def _as_folds(numbers: NDArray[np.uint64 | np.float64]) -> NDArray[np.int64]:
    return np.asarray(numbers % N_FOLDS, np.int64)
