"""Encode a table, in memory or lazily, and check its rows on the way."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Any

import pandas as pd
from dask.delayed import delayed

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.compute import compute_tasks, snapshot_function
from dask_dml._data.collections.dask_frames import (
    EncodedRows,
    FrameEncoding,
    delayed_partitions,
    map_partitions,
)
from dask_dml._data.encoding.batch_check import BatchCheck, Inspected
from dask_dml._data.encoding.encoders import (
    FrameEncoder,
    TableEncoder,
)
from dask_dml._data.values.origins import attach_record
from dask_dml._data.values.parse_warnings import (
    PartitionFindings,
    warn_of_columns,
)
from dask_dml._math.matrix.categorical import coded_row_nbytes
from dask_dml._utils.resources import release_arrow_memory

if TYPE_CHECKING:
    import dask.dataframe as dd

_FIRST_ROWS = 1_000
# The key in `DataFrame.attrs` under which a partition stores (its index, the number of partitions).
_POSITION_KEY = "dml-partition"


def encode_rows(encoder: TableEncoder, table: pd.DataFrame, check: BatchCheck | None) -> Any:
    """Encode a table in memory. With a ``check``, warn or raise if it is unlike that of the fit."""
    if check is None:
        return encoder.encode(table, inspect=None)
    # `check.inspect` fills this while the columns are encoded.
    findings: dict[str, Any] = {}
    rows = encoder.encode(table, partial(check.inspect, findings))
    if findings or check.misread:
        warn_of_columns(check.judge([(len(rows), findings)]))
    return rows


def encode_partitions(
    encoder: TableEncoder,
    table: dd.DataFrame,
    check: BatchCheck | None,
    lengths: tuple[int, ...] | None,
    dataset: BaseDataset | None = None,
) -> Any:
    """Lazily encode a Dask DataFrame, whose partitions have these ``lengths`` if they are known.

    Unless the ``check`` only warns, it begins at once; see `check_partitions`. What remains of it
    runs while the partitions are encoded. The result remembers the ``dataset`` of the table.
    """
    from dask_dml._utils.compat.dask import map_with_position

    table = _select_used(encoder, table)
    if (
        check is not None
        and check.on_mismatch != "warn"
        and check_partitions(encoder, table, check)
    ):
        check = None
    encode = partial(_encode_partition, encoder)
    if check is not None:
        collected = PartitionFindings(replace(check, on_mismatch="warn").judge)
        encode = partial(_encode_partition, encoder, check=check, collected=collected)
        table = map_with_position(_tag_with_position, table)
    if isinstance(encoder, FrameEncoder):  # Its output is a DataFrame rather than an array.
        return map_partitions(encode, table, lengths, dataset)
    encoding = FrameEncoding(
        frame=table,
        converter=snapshot_function(encode),
        columns=encoder.names,
        dtype=encoder.dtype,
        row_nbytes=coded_row_nbytes(encoder.dtype, encoder.n_numbers, len(encoder.sizes)),
        lengths=lengths,
        group_sizes=encoder.sizes,
        dataset=dataset,
    )
    rows = EncodedRows.of_frame(encoding)
    attach_record(rows, encoder.origins)
    return rows


def _select_used(encoder: TableEncoder, table: dd.DataFrame) -> Any:
    encoder.check_columns(table.columns)
    if encoder.fold_columns:  # Folds depend on the unused columns too.
        return table
    used = {*encoder.columns, encoder.holdout and encoder.holdout.column}
    return table[[name for name in table.columns if str(name) in used]]


def check_partitions(encoder: TableEncoder, table: dd.DataFrame, check: BatchCheck) -> bool:
    """Warn or raise if a Dask DataFrame has an unusable column. Return whether all rows were read.

    One usable value clears a column, so the first and the last partition usually settle that. Only
    a strict check, or a column that they leave suspect, takes a pass over all partitions.
    """
    partitions = delayed_partitions(_select_used(encoder, table))

    def inspect(function: Callable[..., Inspected], parts: Sequence[Any]) -> list[Inspected]:
        # `snapshot` may be Delayed itself, so it is passed as an argument.
        snapshot = snapshot_function(partial(function, encoder, check))
        tasks = [delayed(call, pure=False)(snapshot, part) for part in parts]
        return compute_tasks(tasks, is_local=False)

    if check.on_mismatch != "raise":
        samples = inspect(_inspect_first_rows, [partitions[0], *partitions[1:][-1:]])
        replace(check, is_partial=True).judge(samples)
        if not check.is_suspect(samples):
            return False
    warn_of_columns(check.judge(inspect(_inspect_partition, partitions)))
    return True


def _tag_with_position(part: pd.DataFrame, number: int, n_partitions: int) -> pd.DataFrame:
    """Record in ``attrs`` which partition this is, for the later task that reports its problems."""
    part = part.copy(deep=False)
    part.attrs[_POSITION_KEY] = number, n_partitions
    return part


def _inspect_first_rows(encoder: TableEncoder, check: BatchCheck, part: pd.DataFrame) -> Inspected:
    """Inspect the first rows of a partition, or all of them if those leave a column suspect."""
    inspected = _inspect_partition(encoder, check, part.iloc[:_FIRST_ROWS])
    return _inspect_partition(encoder, check, part) if check.is_suspect([inspected]) else inspected


def _inspect_partition(encoder: TableEncoder, check: BatchCheck, part: pd.DataFrame) -> Inspected:
    """Encode a partition only to check it; return its length and its problems by column."""
    findings: dict[str, Any] = {}
    encoder.encode_block(part, partial(check.inspect, findings))
    return len(part), findings


def _encode_partition(
    encoder: TableEncoder,
    part: pd.DataFrame,
    check: BatchCheck | None = None,
    collected: PartitionFindings | None = None,
) -> Any:
    """Encode a partition. With a ``check``, also add its findings to ``collected``."""
    release_arrow_memory()
    position = part.attrs.get(_POSITION_KEY)  # Dask's empty example has none.
    if check is None or collected is None or position is None:
        rows = encoder.encode_partition(part, inspect=None)
    else:
        findings: dict[str, Any] = {}
        rows = encoder.encode_partition(part, partial(check.inspect, findings))
        # A change of units is an error in any partition.
        replace(check, is_partial=True).judge([(len(part), findings)])
        number, n_partitions = position
        collected.add(number, n_partitions, len(part), findings)
    return rows
