"""Turns a table of interactions into sparse matrices, which do not depend on its partitioning."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple, Self, cast

import numpy as np
import pandas as pd
import pyarrow as pa
from dask.delayed import delayed
from numpy.typing import NDArray
from pandas.api.types import is_integer_dtype, is_numeric_dtype
from scipy.sparse import csr_array

from dask_dml._data.inputs.containers import Table, container_of, open_container
from dask_dml._data.values.distinct_values import Values, concatenate_values, pack_values
from dask_dml._utils.batches import split_by_lengths
from dask_dml._utils.packing import in_one_layer
from dask_dml._utils.sizes import SizedByAttributes
from dask_dml.errors import DataError

# Looking up one id by itself takes about as long as converting this many to another dtype.
_IDS_PER_LOOKUP = 10


class Entries(NamedTuple):
    """The entries of a sparse matrix, in any order, and possibly with duplicates."""

    rows: NDArray[Any]
    columns: NDArray[Any]
    values: NDArray[Any]


def open_interactions(table: object, columns: Sequence[str], argument: str = "X") -> Table:
    """Return some columns of a DataFrame or of table files."""
    opened = open_container(table, argument, reads_files=True).table
    if opened is None:
        raise DataError(
            f"{argument} is a {type(table).__name__}: pass a DataFrame with the columns {columns}"
        )
    frame = opened.values
    missing = [name for name in columns if name not in frame.columns]
    if missing:
        raise DataError(
            f"{argument} has no column {missing[0]!r}, only {list(frame.columns)[:20]}: rename "
            "one, or pass its name as user=, item= or value="
        )
    return cast("Table", container_of(frame[list(columns)]))


def as_delayed(value: object) -> Any:
    """Put a large value into a task graph once, without hashing it."""
    return delayed(value, traverse=False, pure=False)


def find_positions(ids: pd.Index, column: pd.Series[Any]) -> NDArray[np.intp]:
    """Return the position in ``ids`` of each value of a Series, or -1 if it is unknown.

    Raises DataError if nothing matches and only one side is numeric, which suggests a wrong dtype.
    """
    given = pd.Index(np.asarray(column) if column.dtype == "category" else column)
    positions = _look_up(ids, given)
    is_any_known = (positions >= 0).any()
    if is_any_known or ids.dtype == object or given.isna().all():
        return positions
    # No id matched, which may be because numbers are compared with text.
    if is_numeric_dtype(ids) != is_numeric_dtype(given.infer_objects()):
        raise DataError(
            f"the ids in {column.name!r} are {given.dtype}, but the model knows ids of type "
            f"{ids.dtype}: convert them with astype"
        )
    return positions


def _look_up(ids: pd.Index, given: pd.Index) -> NDArray[np.intp]:
    """Return ``ids.get_indexer(given)``, but look a few ids up one by one if that is faster."""
    # For another dtype, even int32 for int64, `get_indexer` converts and hashes all ids anew.
    has_other_dtype = given.dtype != ids.dtype
    are_few = len(given) * _IDS_PER_LOOKUP < len(ids)
    # Among dates, `get_loc` would also match a text such as "2026-01".
    matches_exactly = is_integer_dtype(ids) or isinstance(ids.dtype, pd.StringDtype)
    if not (has_other_dtype and are_few and matches_exactly):
        return ids.get_indexer(given)
    codes, distinct = given.factorize()
    positions = [ids.get_loc(value) if value in ids else -1 for value in distinct]
    return np.array([*positions, -1], np.intp).take(codes)  # A missing value has the code -1.


def filter_by_ids(frame: pd.DataFrame, column: str, ids: pd.Index) -> pd.DataFrame:
    """Return the rows that have one of ``ids`` in a column."""
    if frame[column].dtype == ids.dtype:  # `isin` is faster: it need not convert strings.
        return frame[frame[column].isin(ids)]
    return frame[find_positions(ids, frame[column]) >= 0]


@dataclass(frozen=True)
class Ids(SizedByAttributes):
    """The distinct users and items of a table, and its number of rows."""

    users: Values
    items: Values
    n_rows: int

    def __add__(self, other: Self) -> Ids:
        if not (self.n_rows and other.n_rows):  # An empty partition may have other dtypes.
            return self if self.n_rows else other
        users = _unite(self.users, other.users)
        items = _unite(self.items, other.items)
        return Ids(users, items, self.n_rows + other.n_rows)


def _read_ids(column: pd.Series[Any]) -> Values:
    """Return the distinct ids of a column, with Python objects packed by `pack_values`."""
    ids = np.asarray(column.drop_duplicates())
    return pack_values(ids) if ids.dtype == object else ids


def _unite(first: Values, second: Values) -> Values:
    ids = concatenate_values([first, second])
    return ids.unique() if isinstance(ids, pa.Array) else pd.unique(ids)


@dataclass(frozen=True)
class Schema:
    """Names the columns of a table of interactions, and says what its values mean."""

    user: str
    item: str
    value: str | None
    is_implicit: bool

    @property
    def columns(self) -> list[str]:
        """The names of the columns."""
        return [name for name in (self.user, self.item, self.value) if name is not None]

    def find_ids(self, table: Table) -> Ids:
        """Check a table, and return its ids in sorted order."""
        ids = table.sum(self._check)
        return Ids(_sort(np.asarray(ids.users)), _sort(np.asarray(ids.items)), ids.n_rows)

    def _check(self, part: pd.DataFrame) -> Ids:
        """Validate a partition, and return its distinct users and items."""
        for name in self.columns:
            if n_missing := int(part[name].isna().sum()):
                raise DataError(
                    f"column {name!r} is missing in {n_missing:,} of {len(part):,} rows: drop them "
                    f"with dropna(subset=[{name!r}])"
                )
        values = self._read_values(part)
        if not np.isfinite(values).all():
            raise DataError(f"column {self.value!r} has infinite values: drop these rows")
        if self.is_implicit and (values < 0.0).any():
            raise DataError(
                f"column {self.value!r} has the value {values.min():g}, but implicit feedback is a "
                "count or another amount >= 0: drop such rows, or use implicit=False for ratings"
            )
        return Ids(_read_ids(part[self.user]), _read_ids(part[self.item]), len(part))

    def _read_values(self, part: pd.DataFrame) -> NDArray[np.float64]:
        """Return each row's count or rating, which is 1 if there is no value column."""
        if self.value is None:
            return np.ones(len(part))
        column = part[self.value]
        if not is_numeric_dtype(column):
            raise DataError(f"column {self.value!r} is {column.dtype}: convert it to numbers")
        return column.to_numpy(np.float64)

    def encode(self, part: pd.DataFrame, users: pd.Index, items: pd.Index) -> Entries:
        """Return the interactions in ``part`` as entries of a user-item matrix.

        Those with an unknown id are left out and, for implicit feedback, those with a count of 0.
        """
        rows = find_positions(users, part[self.user])
        columns = find_positions(items, part[self.item])
        values = self._read_values(part)
        is_kept = (rows >= 0) & (columns >= 0)
        if self.is_implicit:
            is_kept &= values > 0.0
        return Entries(rows[is_kept], columns[is_kept], values[is_kept])

    def to_matrix(self, pieces: Sequence[Entries], shape: tuple[int, int]) -> csr_array:
        """Join entries. The counts of a repeated pair are added, and its ratings are averaged."""
        rows, columns, values = map(np.concatenate, zip(*pieces, strict=True))
        # Multiples of 0.5 add up exactly. Other values are sorted, so that the rounding of their
        # sums does not depend on the order of the rows.
        are_sums_exact = np.array_equal(values, np.round(2.0 * values) / 2.0)
        if not are_sums_exact:
            order = np.lexsort((values, columns, rows))
            rows = rows[order]
            columns = columns[order]
            values = values[order]
        matrix = csr_array((values, (rows, columns)), shape)
        has_repeats = matrix.nnz < len(values)
        if has_repeats and not self.is_implicit:
            counts = csr_array((np.ones(len(values)), (rows, columns)), shape)
            matrix.data /= counts.data
        return matrix

    def shuffle(
        self,
        table: Table,
        encode: Callable[[pd.DataFrame], Entries],
        edges: Sequence[int],
        width: int,
    ) -> list[Any]:
        """Return a Delayed matrix for each range of rows between two ``edges``.

        ``encode`` converts a partition of the table to entries of the whole matrix.
        """
        split = delayed(_split, nout=len(edges) - 1, pure=False)
        shared_encode = as_delayed(encode)
        pieces_by_partition = [
            split(shared_encode, part, tuple(edges)) for part in table.list_partitions()
        ]
        join = delayed(self.to_matrix, pure=False)
        return [
            join(
                in_one_layer([pieces[number] for pieces in pieces_by_partition]),
                (stop - start, width),
            )
            for number, (start, stop) in enumerate(pairwise(edges))
        ]


def _split(
    encode: Callable[[pd.DataFrame], Entries], part: pd.DataFrame, edges: Sequence[int]
) -> list[Entries]:
    """Encode a partition, and return its entries for each range of rows between two ``edges``.

    In the result, rows are numbered from the start of their range.
    """
    rows, columns, values = encode(part)
    # For 16-bit integers, NumPy's stable sort is a fast radix sort.
    range_of_entry = np.searchsorted(edges[1:], rows, "right").astype(np.uint16)
    order = np.argsort(range_of_entry, kind="stable")
    counts = np.bincount(range_of_entry, minlength=len(edges) - 1)
    indices_by_range = split_by_lengths(order, counts)
    return [
        Entries(rows[selected] - start, columns[selected], values[selected])
        for start, selected in zip(edges[:-1], indices_by_range, strict=True)
    ]


def _sort(ids: NDArray[Any]) -> NDArray[Any]:
    try:
        return np.asarray(pd.Index(ids, tupleize_cols=False).sort_values())
    except TypeError:  # the ids have several types
        return ids[np.argsort([repr(value) for value in ids])]
