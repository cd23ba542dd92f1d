"""Gives a table's rows the groups for cross fitting that they had when it was summarized.

The groups go into the column `GROUP_COLUMN`. There are two ways to choose them:

- By the row's values. This does not depend on partitions, but puts identical rows into one group.
- At random within each partition. This is for tables that have little else than the categories,
  where the first way would leave no rows of a category in the other folds.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import dask.array as da
import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._partitions.conversion import lazy_arrays
from dask_dml._partitions.dask_arrays import align_row_chunks
from dask_dml._partitions.dask_frames import freeze_frames, is_dask_frame, map_partitions
from dask_dml._tables.encoding.encoders import GROUP_COLUMN
from dask_dml._tables.encoding.frame_reader import FrameReader
from dask_dml._tables.encoding.summaries import SummaryOptions, TableSummary
from dask_dml._tables.encoding.summarize import PartialSummary, sum_partitions, summarize_partition
from dask_dml._tables.encoding.target_sums import group_by_values, group_rows
from dask_dml.errors import DataError


def with_value_groups(frame: Any, summary: TableSummary) -> Any:
    """Add the groups of `group_by_values` to the pandas or Dask DataFrame that was summarized."""
    add_groups = partial(_add_value_groups, frame.columns, sorted(summary.checksums))
    return map_partitions(add_groups, frame) if is_dask_frame(frame) else add_groups(frame)


def _add_value_groups(
    columns: pd.Index[Any], checksums: Sequence[tuple[int, int]], part: pd.DataFrame
) -> pd.DataFrame:
    """Append a column with each row's cross-fitting group, which is a hash of its values.

    ``checksums`` has a pair for each partition as it was first read: of its categories, and of all
    its values. Raises DataError if only the first of a pair still matches.
    """
    frame = part[columns]  # The summary has not seen any further columns that a partition may have.
    hashes = FrameReader(frame).hash_rows()
    # The partition may hold other rows than it did, as after random sampling, which does no harm.
    # But if the same rows have other values now, they would land in other folds.
    category_checksum, value_checksum = hashes.checksum()
    earlier_value_checksums = [
        of_values for of_categories, of_values in checksums if of_categories == category_checksum
    ]
    if earlier_value_checksums and value_checksum not in earlier_value_checksums:
        raise DataError(
            "a partition of X has the same categories as when it was first read, but other numbers "
            "or times, so its target means would leak the target: seed any random columns, or "
            "persist X or write it to files before fitting"
        )
    return _append_groups(frame, group_by_values(hashes.of_values))


def summarize_by_random_groups(frame: Any, options: SummaryOptions, y: Any) -> TableSummary:
    """Like `summarize_table`, but sum the target by the groups of `with_random_groups`."""
    summarize = partial(_summarize_partition, options, frame.columns)
    if not is_dask_frame(frame):
        return summarize(frame, 0, y).finish()
    summary: TableSummary = sum_partitions(summarize, frame, y)
    return summary


def _summarize_partition(
    options: SummaryOptions, columns: pd.Index[Any], part: pd.DataFrame, number: int, y: Any
) -> PartialSummary:
    groups = group_rows(part, y, number)
    return summarize_partition(part, number, options=options, columns=columns, y=y, groups=groups)


def with_random_groups(frame: Any, y: Any, lengths: tuple[int, ...]) -> Any:
    """Append a column with each row's random group for cross fitting, stratified by y.

    ``lengths`` has the number of rows in each partition of a Dask DataFrame.
    """
    if not is_dask_frame(frame):
        return _add_random_groups(frame, y, 0)  # It counts as partition 0.
    import dask.dataframe as dd

    from dask_dml._compat.dask import per_partition, share_source

    # The groups depend on the partitions, so these are fixed, and y gets the same ones.
    if is_dask_frame(y) and share_source([frame, y]):
        frame, y = freeze_frames(frame, y)
    else:
        (frame,) = freeze_frames(frame)
        chunk_template = da.empty(sum(lengths), chunks=(lengths,))
        y = dd.from_dask_array(align_row_chunks(chunk_template, **lazy_arrays(y=y))["y"])
    partition_numbers = per_partition(range(len(lengths)))  # They seed the random choice.
    meta = _append_groups(frame._meta, 0)
    return frame.map_partitions(
        _add_random_groups, y, partition_numbers, meta=meta, enforce_metadata=False
    )


def _add_random_groups(part: pd.DataFrame, y: Any, number: int) -> pd.DataFrame:
    return _append_groups(part, group_rows(part, y, number))


def _append_groups(part: pd.DataFrame, groups: NDArray[np.int64] | int) -> pd.DataFrame:
    # `assign` would warn that a frame with many columns is fragmented.
    return pd.concat([part, pd.Series(groups, part.index, name=GROUP_COLUMN)], axis=1)
