"""Training and test sets of lazy rows, for which the driver holds no row indices."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.utils import check_random_state

from dask_dml._data.collections.indexing import open_column
from dask_dml._data.collections.selection import Cells, ChunkedColumn, Selection
from dask_dml._utils.compat.sklearn import apportion, resolve_split_sizes
from dask_dml.core._estimator import draw_seed
from dask_dml.errors import DataError
from dask_dml.model_selection._thresholds import (
    LowestHashes,
    hash_groups,
    infer_time_key,
    select_ranks,
)

Sizes = Mapping[str, float | None]  # the arguments "test_size" and "train_size"


def select_train_and_test(
    row_chunks: tuple[int, ...], rule: str, key: object, *, sizes: Sizes, random_state: object
) -> list[Selection]:
    """Select a training set and a test set of the sizes that scikit-learn would give them.

    ``key`` is the column of labels, groups or times, if the ``rule`` needs one.
    """
    random = check_random_state(random_state)
    n_rows = sum(row_chunks)
    n_train, n_test = resolve_split_sizes(n_rows, sizes)
    edges = [0, n_train, n_train + n_test, n_rows]
    if rule == "position":
        return select_ranges(row_chunks, edges)[:2]
    if rule == "random":
        return _select_at_random(Cells.of_rows(row_chunks), n_train, n_test, random)
    column = open_column(key, row_chunks, rule)
    if rule == "time":
        return _select_by_time(column, getattr(key, "name", None), edges)
    if rule == "groups":
        return _select_by_groups(column, sizes, draw_seed(random))
    return _select_at_random(Cells.of_labels(column), n_train, n_test, random)


def select_ranges(row_chunks: Sequence[int], edges: Sequence[int]) -> list[Selection]:
    """Select the rows between each edge and the next. The edges must cover all rows."""
    single_runs = [[run] for run in range(len(edges) - 1)]
    return Cells.of_rows(row_chunks).select_runs([edges], single_runs)


def _select_at_random(
    cells: Cells, n_train: int, n_test: int, random: np.random.RandomState
) -> list[Selection]:
    class_sizes = cells.class_sizes
    if class_sizes.min() < 2:
        raise DataError(
            "train_test_split(stratify=...): the least populated classes have only 1 member, such "
            f"as {cells.classes[class_sizes < 2][:5].tolist()}, and need 2: merge or drop them"
        )
    if min(n_train, n_test) < len(class_sizes):
        raise DataError(
            f"train_test_split(stratify=...): train_size={n_train} and test_size={n_test} should "
            f"be greater or equal to the number of classes, {len(class_sizes)}"
        )
    in_train = apportion(class_sizes, n_train, random)
    in_test = apportion(class_sizes - in_train, n_test, random)
    seed = draw_seed(random)
    shares = cells.draw([in_train, in_test], seed)
    return [cells.select(shares, [part], seed) for part in (0, 1)]


def _select_by_time(times: ChunkedColumn, name: object, edges: Sequence[int]) -> list[Selection]:
    """Cut the rows at ``edges`` as if they had been sorted stably, with missing times first."""
    values = times.map(infer_time_key(times, f"train_test_split(time={name!r})"))
    _, *ranks, n_rows = edges
    limits, _ = select_ranks(values, lambda n_present: np.subtract(ranks, n_rows - n_present))
    cells = Cells.of_labels(values.map(partial(_number_periods, limits)))
    n_earlier = (cells.classes < cells.classes[:, None]) @ cells.class_sizes
    return cells.select_runs(edges - n_earlier[:, None], choices=[[0], [1]])


def _number_periods(limits: NDArray[Any], times: NDArray[Any]) -> NDArray[np.intp]:
    """Number the periods before, at, between and after the limits. Missing times get -1."""
    periods = limits.searchsorted(times, "left") + limits.searchsorted(times, "right")
    return np.where(pd.isna(times), -1, periods)


def _select_by_groups(groups: ChunkedColumn, sizes: Sizes, seed: int) -> list[Selection]:
    """Test on the groups with the lowest hashes. As in `GroupShuffleSplit`, sizes count groups."""
    hashes = groups.map(partial(hash_groups, seed=seed))
    lowest = LowestHashes.of_column(hashes)
    n_train, n_test = resolve_split_sizes(lowest.n_groups, sizes, default_test_size=0.2)
    limits = np.array([lowest.get_limit(n_test), lowest.get_limit(n_test + n_train)])
    cells = Cells.of_labels(hashes.map(partial(np.searchsorted, limits)))
    return [cells.select_classes(cells.classes == part, seed) for part in (1, 0)]
