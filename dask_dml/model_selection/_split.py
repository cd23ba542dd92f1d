"""Train/test splits for every supported data container.

`train_test_split` works in one of three ways:

- Dask DataFrames are split lazily, one partition at a time. Only what the split needs is read in
  advance: the time column, the group column, or the partition lengths if ``shuffle=False``.
- Other lazy data, and frames if a size is a number of rows, get exact sizes; see `_lazy_splits`.
- For data in memory and for parties' data, scikit-learn splits the row indices.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from numbers import Integral
from operator import itemgetter
from typing import Any

import numpy as np
import pandas as pd
import sklearn.model_selection
from numpy.typing import NDArray
from sklearn.utils import check_consistent_length, check_random_state

from dask_dml._call.runtime.study import require_seed
from dask_dml._data.collections.conversion import (
    compute_columns,
    unwrap_array,
)
from dask_dml._data.collections.coordinates import check_same_rows, read_coordinates
from dask_dml._data.collections.dask_frames import count_rows, freeze_frames
from dask_dml._data.collections.indexing import (
    are_from_several_sources,
    are_partitioned_alike,
    count_samples,
    freeze_together,
    map_frames,
    measure_row_chunks,
    open_column,
    open_partitions,
    prepare_for_indexing,
    take,
)
from dask_dml._data.collections.row_order import check_row_order
from dask_dml._data.collections.selection import RowSet, order_by_code
from dask_dml._data.inputs.containers import container_of, open_container
from dask_dml._data.inputs.rows import get_column, get_parties
from dask_dml._data.parties.federated_dataset import PartyColumn
from dask_dml._data.values.sort_keys import SortKey
from dask_dml._faults.scope import Scope
from dask_dml._utils.compat.sklearn import resolve_split_sizes
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.dask_ml_names import accepts_dask_ml_arguments
from dask_dml._utils.objects import get_library, without_none
from dask_dml.core._estimator import draw_seed
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.model_selection._lazy_splits import select_train_and_test
from dask_dml.model_selection._party_splits import stratify_at_parties
from dask_dml.model_selection._thresholds import compute_thresholds, hash_groups, infer_time_key


def compute_n_splits(cv: Any, X: Any, y: Any = None, groups: Any = None) -> int:
    """Return the number of splits that a splitter makes.

    Lazy data is read only if the number depends on it.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.model_selection import KFold, compute_n_splits
    >>> compute_n_splits(KFold(n_splits=3), da.zeros((12, 2), chunks=4))
    3
    """
    with Scope():
        return int(cv.get_n_splits(X, y, groups))


@accepts_dask_ml_arguments
@ordering_catchers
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
    """Split data into a training set and a test set.

    Parameters
    ----------
    *arrays : dask or pandas DataFrame, dask or NumPy array, Dataset, path or others
        Inputs with the same number of rows. CSV and Parquet files are read as dask DataFrames.
    test_size, train_size : float or int, optional
        Fraction or number of rows in each set. By default, the test set gets 25 % of the rows and
        the training set gets the rest.
    random_state : int, RandomState or None
        Pass an integer for a reproducible split.
    shuffle : bool
        Whether to draw the test set at random and shuffle both sets; lazy data is shuffled within
        each partition or chunk. If False, the last rows are the test set, and the order is kept.
    stratify : str or array-like of shape (n,), optional
        Labels to stratify by, or the name of their column in the first of `arrays`. Each label has
        the same proportion in both sets.
    groups : str or array-like of shape (n,), optional
        Group labels, such as customer ids, or the name of their column. All rows of a group go to
        the same set, so the size of the test set is only approximate.
    time : str or array-like of shape (n,), optional
        Time of each row, or the name of that column. The latest rows become the test set, and the
        order of the rows is kept. The values can be numbers, datetimes, ordered categories, or
        strings such as "31.12.2024" or "2024-W52".

    Returns
    -------
    list
        The training set and the test set of each of `arrays`. Lazy inputs give lazy outputs.

    Raises
    ------
    DataError
        If the inputs have different numbers of rows, if a named column does not exist, if the
        values in `time` cannot be ordered unambiguously, or if a party has amounts in `stratify`.
    IncompatibleError
        If mutually exclusive arguments are given, or if a set would have only one or two rows of a
        party.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.model_selection import train_test_split
    >>> orders = pd.DataFrame({"amount": range(8), "returned": [0, 1] * 4})
    >>> train, test = train_test_split(orders, test_size=0.5, stratify="returned", random_state=0)
    >>> int(test["returned"].sum())
    2
    """
    if not arrays:
        raise ValueError("train_test_split needs data to split")
    columns_by_rule = {"stratify": stratify, "groups": groups, "time": time}
    requested = without_none(columns_by_rule)
    _check_one_rule(requested, shuffle)
    check_same_rows(*arrays, *requested.values())
    opened = [open_container(data, "arrays", reads_files=True).values for data in arrays]

    # The rule says how rows are assigned to the sets, and the key is the column that it needs.
    rule = "random" if shuffle else "position"
    key = None
    if requested:
        rule, column = requested.popitem()
        key = (
            get_column(opened[0], column, f"train_test_split({rule}={column!r})")
            if isinstance(column, str)
            else unwrap_array(column, rule)
        )

    # Fractions of dask frames from one source can be taken partition by partition.
    are_sizes_fractions = not any(isinstance(size, Integral) for size in (test_size, train_size))
    if are_sizes_fractions and are_partitioned_alike(_with_key(opened, key)):
        seed = draw_seed(check_random_state(random_state))
        fractions = _resolve_fractions(test_size, train_size)
        return _split_frames(opened, rule, key, fractions=fractions, seed=seed)

    check_row_order(*opened, key)
    opened = prepare_for_indexing(opened)
    (key,) = freeze_together([key])
    sizes = {"test_size": test_size, "train_size": train_size}
    return _split_exactly(arrays, opened, rule, key, sizes=sizes, random_state=random_state)


def _split_exactly(
    originals: Sequence[Any],
    opened: list[Any],
    rule: str,
    key: Any,
    *,
    sizes: dict[str, float | None],
    random_state: object,
) -> list[Any]:
    """Choose the rows of both sets; return the training and the test rows of each input.

    ``originals`` are the inputs as the user passed them, and ``opened`` their indexable forms.
    ``key`` is the column to stratify, group or order by, if the ``rule`` needs one.
    """
    chunks_by_input = list(map(measure_row_chunks, opened))
    n_rows = _count_common_rows(opened, chunks_by_input)
    joined = next(filter(get_parties, opened), None)
    if joined is not None:
        if rule != "position":
            require_seed("train_test_split", random_state)
        opened = [PartyColumn.wrap(array, joined) for array in opened]

    sets: Sequence[RowSet]
    n_empty = [0, 0]
    if any(chunks_by_input) and not any(container_of(data).is_joined for data in (*opened, key)):
        row_chunks = _get_widest_chunks(opened, chunks_by_input)
        sets = select_train_and_test(row_chunks, rule, key, sizes=sizes, random_state=random_state)
        if rule in ("position", "time"):
            n_empty = [int(np.flatnonzero(rows.positions.lengths)[0]) for rows in sets]
    elif joined is not None and rule == "stratify" and container_of(key).is_lazy:
        n_train, n_test = resolve_split_sizes(n_rows, sizes)
        set_sizes = [n_train, n_test, n_rows - n_train - n_test]
        set_of_row = stratify_at_parties(joined, key, set_sizes, random_state)
        sets = [np.flatnonzero(set_of_row == 0), np.flatnonzero(set_of_row == 1)]
    else:
        key = None if key is None else _read_column(key, rule, n_rows)
        indices = _split_indices(n_rows, rule, key, sizes=sizes, random_state=random_state)
        row_chunks = next(filter(None, chunks_by_input), (n_rows,))
        sets = [_group_by_chunk(rows, row_chunks) for rows in indices]
    inputs = zip(originals, opened, strict=True)
    parts = [_take(original, array, rows) for original, array in inputs for rows in sets]
    if are_from_several_sources(opened):
        # Dask would align them by their divisions, which may differ between sources.
        parts = map_frames(lambda frames: [frame.clear_divisions() for frame in frames], parts)
    return _skip_empty_partitions(parts, n_empty)


def _get_widest_chunks(
    arrays: Sequence[Any], chunks_by_input: Sequence[tuple[int, ...] | None]
) -> tuple[int, ...]:
    """Return the chunks of the widest lazy input. In those of another, it might not fit."""
    lazy = [
        (math.prod(array.shape[1:]), chunks)
        for array, chunks in zip(arrays, chunks_by_input, strict=True)
        if chunks
    ]
    _, row_chunks = max(lazy, key=itemgetter(0))
    return row_chunks


def _check_one_rule(names: Iterable[str], shuffle: bool) -> None:
    """Allow only one of shuffle=False and the arguments in ``names``, such as "stratify"."""
    given = [f"{name}=..." for name in names]
    if not shuffle:
        given.insert(0, "shuffle=False")
    if len(given) > 1:
        raise IncompatibleError(f"train_test_split: {' and '.join(given)} are mutually exclusive")


def _count_common_rows(arrays: list[Any], chunk_lengths: list[tuple[int, ...] | None]) -> int:
    """Return the number of rows, after checking that it is the same for all arrays."""
    # A range stands in for a lazy input, which `len` might compute again.
    sized = [
        array if lengths is None else range(sum(lengths))
        for array, lengths in zip(arrays, chunk_lengths, strict=True)
    ]
    check_consistent_length(*sized)
    return count_samples(sized[0])


def _with_key(arrays: Sequence[Any], key: Any) -> list[Any]:
    return list(arrays) if key is None else [*arrays, key]


def _split_indices(
    n_rows: int, rule: str, key: Any, sizes: dict[str, Any], random_state: object
) -> list[NDArray[np.intp]]:
    """Return the row indices of the training set and of the test set, in output order.

    ``key`` holds each row's label, group or time. It is None for the rules "random" and "position".
    """
    indices = np.arange(n_rows)
    split = partial(sklearn.model_selection.train_test_split, **sizes)
    if rule == "groups":
        random = check_random_state(random_state)
        splitter = sklearn.model_selection.GroupShuffleSplit(
            n_splits=1, random_state=random, **sizes
        )
        return [random.permutation(part) for part in next(splitter.split(indices, groups=key))]
    if rule in ("random", "stratify"):
        return list(split(indices, stratify=key, random_state=random_state))
    # Rows with a missing time sort first, which puts them in the training set.
    if rule == "time":
        indices = pd.Series(key).sort_values(kind="stable", na_position="first").index.to_numpy()
    return [np.sort(part) for part in split(indices, shuffle=False)]


def _group_by_chunk(rows: NDArray[np.intp], row_chunks: Sequence[int]) -> NDArray[np.intp]:
    """Return ``rows`` stably sorted by chunk."""
    chunk = np.searchsorted(np.cumsum(row_chunks), rows, side="right")
    return rows[np.argsort(chunk, kind="stable")]


def _read_column(column: Any, argument: str, n_rows: int) -> NDArray[Any]:
    """Load a column into memory, as integer codes for labels or as sortable values for times."""
    if container_of(column).is_lazy:
        column = compute_columns(**{argument: column})[argument]
    values = pd.Series(column)
    chunked = open_column(values, (n_rows,), argument)
    if argument == "time":
        return infer_time_key(chunked, f"train_test_split(time={values.name!r})")(values)
    return pd.factorize(values, sort=True, use_na_sentinel=False)[0]


def _take(given: Any, array: Any, rows: RowSet) -> Any:
    """Select ``rows`` from one input of `train_test_split`.

    ``given`` is the input as the user passed it, and ``array`` is its converted form. A Polars or
    Arrow table is indexed through ``given``, so that the result keeps its type. So is a
    DataArray that has column coordinates, which models compare.
    """
    if read_coordinates(given):
        has_row_labels = any(given.dims[0] in labels.dims for labels in given.coords.values())
        template = given[np.asarray(rows)] if has_row_labels else given[: len(rows)]
        return template.copy(deep=False, data=take(array, rows))
    if measure_row_chunks(array):
        return take(array, rows)
    rows = np.asarray(rows)
    library = get_library(given)
    if library == "polars":
        return given[rows]
    if library == "pyarrow":
        return given.take(rows)
    if hasattr(array, "tocsr"):
        return array.tocsr()[rows]
    if hasattr(array, "iloc"):
        return array.iloc[rows]
    return [array[row] for row in rows] if isinstance(array, list | tuple) else array[rows]


def _resolve_fractions(test: float | None, train: float | None) -> tuple[float, float]:
    """Validate the test and training fractions, fill in the defaults, and return both."""
    for name, size in {"test_size": test, "train_size": train}.items():
        if size is not None and not 0.0 < size < 1.0:
            raise ValueError(
                f"train_test_split({name}={size!r}): give a fraction between 0 and 1, or a whole "
                "number of rows"
            )
    if test is None:
        test = 0.25 if train is None else 1.0 - train
    train = 1.0 - test if train is None else train
    if test + train > 1.0 + 1e-6:  # the tolerance allows for float32 fractions
        raise ValueError(f"test_size={test} and train_size={train} sum to more than 1")
    return test, train


def _split_frames(
    frames: Sequence[Any], rule: str, key: Any, fractions: tuple[float, float], seed: int
) -> list[Any]:
    """Split dask DataFrames lazily, one partition at a time.

    Each row is assigned a value: its position, its time, a hash of its group or a random number.
    One threshold on that value selects the training rows, and a second one the test rows.

    ``key`` is the column of labels, groups or times, if the ``rule`` needs one.
    """
    from dask_dml._utils.compat.dask import count_partitions, have_same_rows, per_partition

    frames_and_key = _with_key(frames, key)
    is_aligned = have_same_rows(frames_and_key)
    frames_and_key = freeze_frames(*frames_and_key)
    key_or_last_frame = frames_and_key[-1]
    # Only a split by position needs real starts. The others take the partition's number as a seed.
    starts: Any = range(count_partitions(frames_and_key[0]))
    n_empty = [0, 0]
    if rule == "position":
        *starts, n_rows = accumulate(count_rows(key_or_last_frame), initial=0)
        split = _plan_by_position(n_rows, fractions, seed)
        n_empty = [bisect_right(starts, first) - 1 for first in (0, split.thresholds[0])]
    elif rule == "time":
        split, n_empty = _plan_by_time(key_or_last_frame, key.name, fractions, seed)
    elif rule == "groups":
        split = _plan_by_groups(key_or_last_frame, key.name, fractions, seed)
    else:
        # Each row draws a number in [0, 1). The highest are for training, the lowest for testing.
        test_fraction, train_fraction = fractions
        thresholds = 1.0 - train_fraction, test_fraction
        split = _PartitionSplit(rule, to_values=None, thresholds=thresholds, seed=seed)

    # Each task receives one partition of the frame to split, and the matching partitions of
    # `companions`. The last companion is the stratify, group or time column, if there is one. If
    # the frames may be misaligned, they are all companions, so that tasks can compare lengths.
    companions = frames_and_key[len(frames) :] if is_aligned else frames_and_key
    parts = [
        frame.map_partitions(
            split.select,
            per_partition(starts),
            *companions,
            is_test=is_test,
            meta=frame._meta,
        )
        for frame in frames_and_key[: len(frames)]
        for is_test in (False, True)
    ]
    return _skip_empty_partitions(parts, n_empty)


def _skip_empty_partitions(parts: Sequence[Any], n_empty: Sequence[int]) -> list[Any]:
    """Start each dask frame at its first row, since `head` reads only the first partition.

    ``parts`` alternates between the training and the test set, and ``n_empty`` has the number of
    leading partitions without rows in each of the two.
    """
    from dask_dml._utils.compat.dask import guard_assignments, skip_partitions

    results = list(parts)
    for side, n_skipped in enumerate(n_empty):
        results[side::2] = map_frames(partial(skip_partitions, n_skipped=n_skipped), parts[side::2])
    return map_frames(partial(map, guard_assignments), results)


def _plan_by_position(n_rows: int, fractions: tuple[float, float], seed: int) -> _PartitionSplit:
    """Plan to train on the first rows, and to test on those that follow."""
    test_fraction, train_fraction = fractions
    n_test = math.ceil(round(test_fraction * n_rows, 6))  # 0.07 * 100 is slightly above 7.
    uses_all_rows = test_fraction + train_fraction > 1.0 - 1e-6
    n_train = n_rows - n_test if uses_all_rows else math.floor(train_fraction * n_rows)
    thresholds = n_train, n_train + n_test
    return _PartitionSplit("position", to_values=None, thresholds=thresholds, seed=seed)


def _plan_by_time(
    times: Any, name: object, fractions: tuple[float, float], seed: int
) -> tuple[_PartitionSplit, list[int]]:
    """Plan to test on the latest rows. Also count the partitions before each set's first row."""
    column = open_partitions(times)
    to_values = infer_time_key(column, f"train_test_split(time={name!r})")
    limits, bins = compute_thresholds(column.map(to_values), fractions, f"time={name!r}")
    train_limit, test_limit = limits
    in_train = np.append(bins.chunk[bins.lowest <= train_limit], np.flatnonzero(bins.n_missing))
    in_test = bins.chunk[bins.highest > test_limit]
    n_empty = [int(in_train.min()), int(in_test.min())]
    return _PartitionSplit("time", to_values, limits, seed), n_empty


def _plan_by_groups(
    groups: Any, name: object, fractions: tuple[float, float], seed: int
) -> _PartitionSplit:
    """Read a lazy column of groups, and plan to test on those with the highest hashes."""
    to_hashes = partial(hash_groups, seed=seed)
    hashes = open_partitions(groups).map(to_hashes)
    thresholds, _ = compute_thresholds(hashes, fractions, f"groups={name!r}")
    return _PartitionSplit("groups", to_hashes, thresholds, seed)


@dataclass(frozen=True)
class _PartitionSplit:
    """The rule for splitting each partition.

    Each row gets a value, which is compared with ``thresholds``, one for the training set and one
    for the test set. The value is the row's position, or the result of ``to_values`` for its time
    or group, or else a random number in [0, 1), of which the test set takes the lowest.
    """

    rule: str
    to_values: SortKey | None
    thresholds: Any
    seed: int

    def select(self, part: Any, start: int, *companions: Any, is_test: bool) -> Any:
        """Return the test rows of the partition ``part`` if ``is_test``, else its training rows.

        For a split by position, ``start`` is the index of the partition's first row in the whole
        frame. Otherwise it is the partition number, and only seeds the random generator.

        ``companions`` are the matching partitions of other inputs. The last is the column of
        labels, groups or times, if the rule needs one.
        """
        if any(len(other) != len(part) for other in companions):
            raise DataError(
                "train_test_split: partitions have inconsistent numbers of samples, "
                f"{[len(other) for other in companions]}: apply the same filter to all inputs, or "
                "split one DataFrame and select its columns afterwards"
            )
        generator = np.random.default_rng((self.seed, start))
        train_limit, test_limit = self.thresholds
        if self.rule == "position":
            positions = start + np.arange(len(part))
            is_in_train: Any = positions < train_limit
            is_in_test: Any = (train_limit <= positions) & (positions < test_limit)
        elif self.to_values is not None:  # by time or by groups
            values = self.to_values(companions[-1])
            is_in_train = ~(values > train_limit)  # Unlike <=, this includes missing times.
            is_in_test = values > test_limit
        else:
            # A plain random split is a stratified one with a single label.
            labels = np.zeros(len(part), int)
            if self.rule == "stratify":
                labels = pd.factorize(companions[-1], use_na_sentinel=False)[0]
            draws = _spread(labels, generator)
            is_in_train = draws >= train_limit
            is_in_test = draws < test_limit
        rows = np.flatnonzero(is_in_test if is_test else is_in_train)
        keeps_order = self.rule in ("position", "time")
        return part.iloc[rows if keeps_order else generator.permutation(rows)]


def _spread(labels: NDArray[np.intp], generator: np.random.Generator) -> NDArray[np.float64]:
    """Assign the rows of each label evenly spaced values in [0, 1), in random order."""
    counts = np.bincount(labels)
    shuffled = np.argsort(generator.random(len(labels)))  # Equal draws are too rare to matter.
    order = shuffled[order_by_code(labels[shuffled], len(counts))]
    label_starts = np.cumsum(counts) - counts
    values = np.empty(len(labels))
    # A random offset gives small partitions the right number of test rows on average.
    offsets = generator.random(len(counts))
    sorted_labels = labels[order]
    ranks = np.arange(len(labels)) - label_starts[sorted_labels]  # among the rows of the same label
    values[order] = (ranks + offsets[sorted_labels]) / counts[sorted_labels]
    return values
