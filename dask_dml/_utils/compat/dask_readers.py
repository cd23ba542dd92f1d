"""Tells which files a Dask DataFrame reads, from the internals of Dask's readers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import dask.dataframe as dd
import pandas as pd
from dask.task_spec import Task
from fsspec import AbstractFileSystem
from fsspec.implementations.arrow import ArrowFSWrapper

from dask_dml._utils.compat.versions import internals_of

with internals_of("dask"):
    from dask.dataframe.dask_expr.io.io import FromMapProjectable
    from dask.dataframe.dask_expr.io.parquet import ReadParquetFSSpec, ReadParquetPyarrowFS


_POINTER_BYTES = 8


class ParquetRead(NamedTuple):
    """A `dask.dataframe.read_parquet`. A piece is a path and its row groups, or None for all."""

    filesystem: AbstractFileSystem
    pieces: tuple[tuple[str, tuple[int, ...] | None], ...]
    columns: frozenset[str]
    is_filtered: bool
    checksum: str


class CsvRead(NamedTuple):
    """A `dask.dataframe.read_csv`. ``block_bytes`` is None if each file is read whole."""

    filesystem: AbstractFileSystem
    paths: tuple[str, ...]
    compression: str | None
    block_bytes: int | None
    column_fraction: float
    row_bytes: int  # of the parsed columns, without the characters of text


def list_reads(frame: dd.DataFrame | dd.Series) -> Iterator[ParquetRead | CsvRead]:
    """Yield a description of each reader that a frame derives from.

    Selections of columns or partitions show in it only if the frame has been simplified.
    """
    for node in frame.expr.walk():
        if isinstance(node, ReadParquetFSSpec | ReadParquetPyarrowFS):
            read = _describe_parquet(node)
            if read.pieces:
                yield read
        elif isinstance(node, FromMapProjectable) and node.frame_meta.ndim == 2:
            first_arguments = node.iterables[0]
            parts = [first_arguments[index] for index in node._partitions]
            is_csv = node.operand("label") == "read-csv" and parts and isinstance(parts[0], Task)
            if is_csv:
                yield _describe_csv(node, parts)


def _describe_parquet(node: ReadParquetFSSpec | ReadParquetPyarrowFS) -> ParquetRead:
    if isinstance(node, ReadParquetFSSpec):
        filesystem = node._dataset_info["fs"]
        pieces = tuple(_list_pieces(node))
    else:
        filesystem = ArrowFSWrapper(node.fs)
        pieces = tuple((node.fragments[index].path, None) for index in node._partitions)
    return ParquetRead(
        filesystem=filesystem,
        pieces=pieces,
        columns=frozenset(node.columns),
        is_filtered=node.operand("filters") is not None,
        checksum=node.checksum,
    )


def _list_pieces(node: ReadParquetFSSpec) -> Iterator[tuple[str, tuple[int, ...] | None]]:
    """Yield the path and the row groups of each read. None stands for all row groups."""
    plan = node._plan
    if plan["empty"]:
        return
    for index in node._partitions:
        part = plan["parts"][index]
        reads = part if isinstance(part, list) else [part]
        for read in reads:
            source, row_groups, _ = read["piece"]
            path = getattr(source, "path", source)
            is_whole = row_groups is None or None in row_groups
            yield path, (None if is_whole else tuple(row_groups))


def _describe_csv(node: FromMapProjectable, blocks: Sequence[Task]) -> CsvRead:
    # The arguments of each task are a file, an offset, a length and the line delimiter.
    files, _, lengths_bytes, _ = zip(*(block.args for block in blocks), strict=True)
    dtypes = node.frame_meta.dtypes[node.columns]
    return CsvRead(
        filesystem=files[0].fs,
        paths=tuple(file.path for file in files),
        compression=files[0].compression,
        block_bytes=None if None in lengths_bytes else max(lengths_bytes),
        column_fraction=len(node.columns) / max(len(node.operand("user_meta").columns), 1),
        row_bytes=sum(map(_count_value_bytes, dtypes)),
    )


def _count_value_bytes(dtype: object) -> int:
    if isinstance(dtype, pd.CategoricalDtype):
        return 1  # the smallest code
    return getattr(dtype, "itemsize", _POINTER_BYTES)
