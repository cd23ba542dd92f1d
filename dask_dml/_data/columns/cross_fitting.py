"""Gives the rows of a table the groups for cross fitting that they had in `fit`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import dask.array as da
import pandas as pd

from dask_dml._data.columns.encoders import GROUP_COLUMN
from dask_dml._data.columns.target_sums import group_rows
from dask_dml._data.conversion import lazy_arrays
from dask_dml._data.dask_arrays import align_row_chunks
from dask_dml._data.dask_frames import freeze_frames, is_dask_frame, unchanged

Selector = Callable[[pd.DataFrame], pd.DataFrame]


def with_groups(frame: Any, y: Any, lengths: tuple[int, ...], select: Selector = unchanged) -> Any:
    """Return a pandas or Dask DataFrame with each row's group in the column `GROUP_COLUMN`.

    A row's fold is its group modulo the number of folds. ``select`` must pick the columns from
    which the groups were computed during fitting, and ``lengths`` are those of the partitions.
    """
    add_groups = partial(_add_groups, select)
    if not is_dask_frame(frame):
        return add_groups(frame, y, 0)
    import dask.dataframe as dd

    from dask_dml._compat.dask import per_partition, share_source

    if is_dask_frame(y) and share_source([frame, y]):
        frame, y = freeze_frames(frame, y)
    else:
        (frame,) = freeze_frames(frame)
        rows = da.empty(sum(lengths), chunks=(lengths,))
        y = dd.from_dask_array(align_row_chunks(rows, **lazy_arrays(y=y))["y"])
    numbers = per_partition(range(len(lengths)))
    meta = _append_groups(frame._meta, 0)
    return frame.map_partitions(add_groups, y, numbers, meta=meta, enforce_metadata=False)


def _add_groups(select: Selector, part: pd.DataFrame, y: Any, number: int) -> pd.DataFrame:
    return _append_groups(part, group_rows(select(part), y, number))


def _append_groups(part: pd.DataFrame, groups: Any) -> pd.DataFrame:
    # `assign` would warn that a frame with many columns is fragmented.
    return pd.concat([part, pd.Series(groups, part.index, name=GROUP_COLUMN)], axis=1)
