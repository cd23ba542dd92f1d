"""Training and test rows of any container.

`train_test_split` splits the partitions of a dask frame one by one, when they are computed. So only
a column of times or groups is read in advance, or the row counts for ``shuffle=False``. For other
data, and for sizes given as numbers of rows, scikit-learn splits the row indices.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from numbers import Integral
from typing import Any

import dask.array as da
import numpy as np
import pandas as pd
import sklearn.model_selection
from dask.base import is_dask_collection
from dask.delayed import delayed
from numpy.typing import NDArray
from sklearn.utils import check_consistent_length, check_random_state

from dask_dml._data.compute import run
from dask_dml._data.dask_collections import (
    compute_columns,
    count_rows,
    find_chunk_sizes,
    is_dask_frame,
    known_lengths,
    lazy_arrays,
    settle_frames,
    unwrap_array,
    warn_of_order,
)
from dask_dml._data.dtypes import SortKey, factorise, find_sort_key, level_name
from dask_dml._data.indexing import take_partitions
from dask_dml._data.inputs import open_rows
from dask_dml._utils.param_validation import accepts_former
from dask_dml.errors import DataError, IncompatibleError


def compute_n_splits(cv: Any, X: Any, y: Any = None, groups: Any = None) -> int:
    """Return a splitter's number of splits. Lazy rows are only read if it depends on them."""
    return int(cv.get_n_splits(X, y, groups))


@accepts_former
def train_test_split(
    *arrays: Any,
    test_size: float | None = None,
    train_size: float | None = None,
    random_state: Any = None,
    shuffle: bool = True,
    stratify: Any = None,
    groups: Any = None,
    time: Any = None,
) -> list[Any]:
    """Split rows into those to train on and those to test on.

    Parameters
    ----------
    *arrays : dask or pandas DataFrame, dask or NumPy array, Dataset, path or others
        Data with the same rows. CSV and Parquet files become dask frames.
    test_size, train_size : float or int, optional
        Fraction or number of the rows, by default 0.25 to test on and all others to train on.
    random_state : int, RandomState or None
        Equal numbers give equal splits.
    shuffle : bool
        Whether to draw the test set at random and shuffle both sets; lazy data is shuffled within
        each partition or chunk. If False, the last rows are the test set, and the order is kept.
    stratify : str or array-like of shape (n,), optional
        Column, or its name in the first of `arrays`, whose values have the same shares among test
        rows.
    groups : str or array-like of shape (n,), optional
        Column whose equal values stay together, such as a customer's number. The share of test
        rows is approximate then.
    time : str or array-like of shape (n,), optional
        Column by whose order the last rows are the test rows: numbers, times, ordered categories,
        or text such as "31.12.2024" or "2024-W52". Rows keep their order then.

    Returns
    -------
    list
        Training and test rows of each of `arrays`, as lazy as these are.

    Raises
    ------
    DataError
        If the data have different numbers of rows, or no column of that name, or if the order of a
        value in `time` is not certain.
    IncompatibleError
        If arguments exclude each other.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.model_selection import train_test_split
    >>> orders = pd.DataFrame({"amount": range(8), "returned": [0, 1] * 4})
    >>> train, test = train_test_split(orders, test_size=0.5, stratify="returned", random_state=0)
    >>> test["returned"].sum()
    np.int64(2)
    """
    if not arrays:
        raise ValueError("train_test_split needs data to split")
    rules = {"stratify": stratify, "groups": groups, "time": time}
    given = [f"{name}=..." for name, value in rules.items() if value is not None]
    if not shuffle:
        given.insert(0, "shuffle=False")
    if len(given) > 1:
        raise IncompatibleError(f"train_test_split: {' and '.join(given)} exclude each other")
    opened = [_open(data) for data in arrays]
    keys = {name: _find_column(opened[0], value, name) for name, value in rules.items()}
    default = ("random" if shuffle else "position", None)
    rule, key = next(((n, k) for n, k in keys.items() if k is not None), default)
    has_fractions = not any(isinstance(size, Integral) for size in (test_size, train_size))
    if has_fractions and _are_partitioned_alike([*opened, *([] if key is None else [key])]):
        seed = int(check_random_state(random_state).randint(np.iinfo(np.int32).max))
        return _split_frames(opened, rule, key, _fill_in_shares(test_size, train_size), seed)
    warn_of_order(*opened, key)
    sizes = {"test_size": test_size, "train_size": train_size}
    if any(isinstance(array, da.Array) for array in opened):  # predictions will be arrays too
        opened = [_as_array(array) for array in opened]
    known = iter(find_chunk_sizes(*(array for array in opened if isinstance(array, da.Array))))
    opened = [next(known) if isinstance(array, da.Array) else array for array in opened]
    lengths = [_count_chunks(array) for array in opened]
    sized = [a if n is None else range(sum(n)) for a, n in zip(opened, lengths, strict=True)]
    check_consistent_length(*sized)
    n_rows = sized[0].shape[0] if hasattr(sized[0], "shape") else len(sized[0])
    key = None if key is None else _read_column(key, rule, n_rows)
    parts = _split_numbers(n_rows, rule, key, sizes, random_state)
    # Lazy rows stay in their chunks, and everything else follows their order.
    ends = np.cumsum(next((own for own in lengths if own is not None), [n_rows]))
    chunked = [_group_by_chunk(part, ends) for part in parts]
    # Frames of several sources may differ in their divisions, and Dask would align them by these.
    return [
        take_partitions(array, own or (), rows, row_chunks).clear_divisions()
        if is_dask_frame(array)
        else _take(given, array, rows)
        for given, array, own in zip(arrays, opened, lengths, strict=True)
        for rows, row_chunks in chunked
    ]


def _open(data: Any) -> Any:
    """Open rows; a dask frame stays one even if a transformer has made it."""
    return data if is_dask_frame(data) else open_rows(data, argument="arrays", reads_files=True).X


def _are_partitioned_alike(given: Sequence[Any]) -> bool:
    if not all(map(is_dask_frame, given)):
        return False
    from dask_dml._data.partitions import share_source

    return share_source(given)


def _as_array(values: Any) -> Any:
    """Return a dask Series as a dask array, and other values as they are."""
    return lazy_arrays(y=values)["y"] if is_dask_frame(values) and values.ndim == 1 else values


def _count_chunks(array: Any) -> tuple[int, ...] | None:
    """Return the rows in each chunk or partition of lazy data; None for rows in memory."""
    if is_dask_frame(array):
        return count_rows(array)
    return array.grid.row_chunks if hasattr(array, "grid") else known_lengths(array)


def _split_numbers(
    n_rows: int, rule: str, key: Any, sizes: dict[str, Any], random_state: Any
) -> list[NDArray[np.intp]]:
    """Return the numbers of the training rows and of the test rows, in their new order."""
    numbers, split = np.arange(n_rows), partial(sklearn.model_selection.train_test_split, **sizes)
    if rule == "groups":
        random = check_random_state(random_state)
        splitter = sklearn.model_selection.GroupShuffleSplit(1, random_state=random, **sizes)
        return [random.permutation(part) for part in next(splitter.split(numbers, groups=key))]
    if rule in ("random", "stratify"):
        return [*split(numbers, stratify=key, random_state=random_state)]
    if rule == "time":  # rows without a time are training rows
        numbers = pd.Series(key).sort_values(kind="stable", na_position="first").index.to_numpy()
    return [np.sort(part) for part in split(numbers, shuffle=False)]


def _group_by_chunk(rows: NDArray[np.intp], ends: NDArray[Any]) -> tuple[Any, list[int]]:
    """Sort row indices stably by chunk, and count those in each chunk."""
    chunk = np.searchsorted(ends, rows, side="right")
    return rows[np.argsort(chunk, kind="stable")], np.bincount(chunk, minlength=len(ends)).tolist()


def _find_column(first: Any, column: Any, argument: str) -> Any:
    """Return a column that is given by its name, or as it is."""
    if not isinstance(column, str):
        return None if column is None else unwrap_array(column, argument)
    if column in getattr(first, "columns", ()):
        return first[column]
    known = getattr(first, "columns", [getattr(first, "target", None)])
    if [*known] == [column]:  # the name of a dataset's target
        return first.y
    raise DataError(
        f"train_test_split({argument}={column!r}): there is no such column in the first data; it "
        f"has {', '.join(map(repr, list(known)[:30]))}"
    )


def _read_column(column: Any, argument: str, n_rows: int) -> NDArray[Any]:
    """Compute a column; labels of all types become numbers, and times keep their order."""
    if is_dask_collection(column):
        column = compute_columns(**{argument: column})[argument]
    values = pd.Series(column)
    if len(values) != n_rows:
        raise DataError(f"{argument} has {len(values):,} values, and the data {n_rows:,} rows")
    if argument == "time":
        return _sort_values(values)[1]
    return pd.factorize(values, sort=True, use_na_sentinel=False)[0]


def _sort_values(column: pd.Series[Any]) -> tuple[SortKey, NDArray[Any]]:
    """Find how to sort the rows by a column, and return its values for that."""
    known = column.dropna()
    if known.empty:
        raise DataError(f"train_test_split(time={column.name!r}): all values are missing")
    key = find_sort_key(column)
    values = None if key is None else key(column)
    unread = known if values is None else column[pd.isna(values) & column.notna().to_numpy()]
    if key is None or values is None or len(unread):
        raise DataError(
            f"train_test_split(time={column.name!r}): the order of text such as "
            f"{unread.iloc[0]!r} is not certain; make times of it with pandas.to_datetime("
            "..., format=...), or dask.dataframe.to_datetime for dask frames"
        )
    return key, values


def _take(given: Any, array: Any, rows: NDArray[np.intp]) -> Any:
    """Take rows of an opened array, or of the data as they were given if these are a table."""
    library = type(given).__module__.partition(".")[0]
    if library in ("polars", "pyarrow"):
        return given[rows] if library == "polars" else given.take(rows)
    if hasattr(array, "tocsr"):
        return array.tocsr()[rows]
    if hasattr(array, "iloc"):
        return array.iloc[rows]
    return [array[row] for row in rows] if isinstance(array, list | tuple) else array[rows]


def _fill_in_shares(test: float | None, train: float | None) -> tuple[float, float]:
    """Return the fractions of test and training rows."""
    for name, size in {"test_size": test, "train_size": train}.items():
        if size is not None and not 0.0 < size < 1.0:
            raise ValueError(
                f"train_test_split({name}={size!r}): give a fraction between 0 and 1, or a whole "
                "number of rows"
            )
    if test is None:
        test = 0.25 if train is None else 1.0 - train
    train = 1.0 - test if train is None else train
    if test + train > 1.0 + 1e-6:  # shares may be in single precision
        raise ValueError(f"test_size={test} and train_size={train} are more than all rows")
    return test, train


def _split_frames(
    frames: Sequence[Any], rule: str, key: Any, shares: tuple[float, float], seed: int
) -> list[Any]:
    """Split each partition by a value of its rows: training rows are up to one edge.

    That is a position, a time, a hash of the group or a random number. Test rows are above another
    edge.
    """
    from dask_dml._data.partitions import count_partitions, have_same_rows, per_partition

    given = [*frames, *([] if key is None else [key])]
    is_aligned, given = have_same_rows(given), settle_frames(*given)
    test, train = shares
    place: Any = None
    edges: Any = 1.0 - train, test
    starts: Any = range(count_partitions(given[0]))
    if rule == "position":
        *starts, n_rows = accumulate(count_rows(given[-1]), initial=0)
        n_test = math.ceil(round(test * n_rows, 6))
        n_train = n_rows - n_test if test + train > 1.0 - 1e-6 else math.floor(train * n_rows)
        edges = n_train, n_train + n_test
    elif rule == "time":
        place, values = _sort_values(pd.concat(run(given[-1].to_delayed(), is_local=False)))
        edges = _find_edges(values, shares, f"time={key.name!r}")
    elif rule == "groups":
        place = partial(_hash_groups, seed=seed)
        hashes = run([delayed(place)(part) for part in given[-1].to_delayed()], is_local=False)
        edges = _find_edges(np.concatenate(hashes), shares, f"groups={key.name!r}")
    # Unless they are sure to be aligned, each task gets the partitions of all frames and compares
    # them. The key comes last.
    beside = given[len(frames) :] if is_aligned else given
    split = _PartitionSplit(rule, place, edges, seed)
    return [
        frame.map_partitions(
            split.select,
            per_partition(starts),
            *beside,
            is_test=is_test,
            meta=frame._meta,
        )
        for frame in given[: len(frames)]
        for is_test in (False, True)
    ]


def _hash_groups(column: pd.Series[Any], seed: int) -> NDArray[Any]:
    """Hash each group to a number, which is the same in all partitions."""
    codes, levels = factorise(column)
    names = pd.Series([*map(level_name, levels.tolist()), None], dtype=object)
    # Missing values have the code -1, which selects the last name.
    numbers = pd.util.hash_pandas_object(names, index=False, hash_key=f"{seed:016}")
    return numbers.to_numpy()[codes]


def _find_edges(values: NDArray[Any], shares: tuple[float, float], argument: str) -> NDArray[Any]:
    """Return the last value of the training rows, and that before the test rows.

    Rows with equal values stay together. Both parts have some.
    """
    distinct, counts = np.unique(values[~pd.isna(values)], return_counts=True)
    if len(distinct) < 2:
        raise DataError(
            f"train_test_split({argument}): the column has only one value, and rows with equal "
            "values stay together; name a column with more values"
        )
    ends = np.cumsum(counts)
    test, train = shares
    at = np.round(np.array([min(train, 1.0), 1.0 - test]) * ends[-1], 6)
    found: NDArray[Any] = distinct[np.abs(ends[:-1, None] - at).argmin(axis=0)]
    return found


@dataclass(frozen=True)
class _PartitionSplit:
    """How partitions are split. ``place`` gives each row a value by its time or group."""

    rule: str
    place: Any
    edges: Any
    seed: int

    def select(self, part: Any, start: int, *beside: Any, is_test: bool) -> Any:
        """Select the training or the test rows of a partition.

        ``start`` is the offset of its first row when splitting by position, else the partition id.
        """
        if any(len(each) != len(part) for each in beside):
            raise DataError(
                "train_test_split: partitions have inconsistent numbers of samples, "
                f"{[len(each) for each in beside]}: filter all arguments alike, or split one frame "
                "and take its columns afterwards"
            )
        generator, (low, high) = np.random.default_rng((self.seed, start)), self.edges
        if self.rule == "position":
            values: Any = start + np.arange(len(part))
            is_taken = (low <= values) & (values < high) if is_test else values < low
        elif self.place is not None:
            values = self.place(beside[-1])
            # Rows without a time are training rows.
            is_taken = values > high if is_test else ~(values > low)
        else:
            labels = np.zeros(len(part), int)
            if self.rule == "stratify":
                labels = pd.factorize(beside[-1], use_na_sentinel=False)[0]
            values = _spread(labels, generator)
            is_taken = values < high if is_test else values >= low
        rows = np.flatnonzero(is_taken)
        return part.iloc[rows if self.rule in ("position", "time") else generator.permutation(rows)]


def _spread(labels: NDArray[np.intp], generator: np.random.Generator) -> NDArray[np.float64]:
    """Spread the rows of each label evenly over [0, 1), in random order."""
    order = np.lexsort((generator.random(len(labels)), labels))
    counts = np.bincount(labels)
    first = np.cumsum(counts) - counts
    place = np.empty(len(labels))
    # With a random start, small partitions have the right number of test rows on average.
    starts = generator.random(len(counts))
    ranks = np.arange(len(labels)) - first[labels[order]]
    place[order] = (ranks + starts[labels[order]]) / counts[labels[order]]
    return place
