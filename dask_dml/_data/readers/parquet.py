"""Reads Parquet files through Arrow, with the same dtypes in all partitions."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.fs
import pyarrow.parquet as pq
from fsspec.implementations.local import LocalFileSystem
from numpy.typing import NDArray

from dask_dml._data.collections.file_parts import (
    File,
    FilePartition,
    ParquetPart,
    estimate_decoded_bytes,
    map_files,
    sample_text,
    split_file,
)
from dask_dml._data.memory.task_gate import declaring_memory
from dask_dml._data.readers.decoded_parts import DecodedParts, name_part
from dask_dml._data.readers.file_schema import ColumnType, convert_column, unique_names
from dask_dml._data.values.factorized import factorize_dictionaries
from dask_dml._data.values.filters import RowFilter
from dask_dml._data.values.notation import ATTRIBUTE
from dask_dml._utils.objects import group_by
from dask_dml._utils.resources import release_arrow_memory
from dask_dml.errors import IngestError

# In nanoseconds, Spark's timestamps would wrap around after the year 2262. Without the extensions,
# UUIDs would be bytes.
_OPTIONS = {"coerce_int96_timestamp_unit": "us", "arrow_extensions_enabled": True}
_FORMAT = ds.ParquetFileFormat(**_OPTIONS)
FOOTER_BYTES = 2**16  # as much as Arrow reads for a footer
# A task that reads a part, and then works on its rows, takes this many times its decoded size.
_MEMORY_FACTOR = 4
# A large row group is fetched and decoded in batches of these sizes.
_STREAMED_BYTES = 2**22
_BATCH_ROWS = 2**16
_MAX_BAND_COLUMNS = 16  # that are decoded together, each with a buffer of its own
_UNNAMED_INDEX = re.compile(r"__index_level_\d+__|__null_dask_index__")
# Arrow does not unify these types with the others for the same values.
_PLAIN_TYPES = {pa.string_view(): pa.large_string(), pa.binary_view(): pa.large_binary()}
_UTC_ALIASES = ("+00:00", "+0000", "-00:00", "Z", "utc", "Etc/UTC", "GMT", "Etc/GMT")


@contextmanager
def _open_fragment(file: File) -> Iterator[ds.ParquetFileFragment]:
    with file.open() as stream:
        if isinstance(file.filesystem, LocalFileSystem):  # Arrow can do without Python's GIL.
            yield _FORMAT.make_fragment(file.path, pyarrow.fs.LocalFileSystem())
        else:
            yield _FORMAT.make_fragment(stream)


# -- the schema -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Footer:
    """What the end of a Parquet file says about it.

    - ``types``: the type of each column, including the index.
    - ``n_nulls``: by column, as far as the statistics tell.
    - ``within_int64``: the columns of decimals whose values are known to fit that type.
    - ``index``: the column that was the index in pandas, if there is exactly one and it has a name.
    - ``attrs``: the decimal marks and date formats of the CSV files that the data came from.
    """

    file: File
    parts: list[ParquetPart]
    n_rows: int
    types: pa.Schema
    n_nulls: Mapping[str, int]
    within_int64: Collection[str]
    index: str | None
    attrs: Mapping[str, str]

    @property
    def columns(self) -> list[str]:
        """The names of the columns, without an index that had no name."""
        return [name for name in self.types.names if not _UNNAMED_INDEX.fullmatch(name)]

    @property
    def text_columns(self) -> set[str]:
        """The names of the columns of strings."""
        text_types = (pa.string(), pa.large_string())
        return {field.name for field in self.types if _as_plain(field.type) in text_types}


def read_footers(
    files: Sequence[File], row_filter: RowFilter, part_bytes: int | None
) -> list[Footer]:
    """Describe files, and make parts of the row groups that may have matching rows.

    The strings of the largest file are sampled, and stand for those of all.
    """
    largest = max(files, key=lambda file: file.size_bytes)
    row_bytes = {} if largest.is_schema_only else sample_text(largest)
    read = partial(_read_footer, row_filter=row_filter, row_bytes=row_bytes, part_bytes=part_bytes)
    return map_files(read, files)


def _read_footer(
    file: File, row_filter: RowFilter, row_bytes: Mapping[str, float], part_bytes: int | None
) -> Footer:
    if file.table_schema is not None and file.is_schema_only:
        n_nulls = dict.fromkeys(file.table_schema.names, 0)
        return Footer(
            file=file,
            parts=[],
            n_rows=0,
            types=file.table_schema,
            n_nulls=n_nulls,
            within_int64=(),
            index=None,
            attrs={},
        )
    with _open_fragment(file) as fragment:
        metadata = fragment.metadata
        stored = _with_enums_as_text(fragment.physical_schema, metadata)
        unique_names(stored.names, file.url)
        statistics = _collect_statistics(metadata)
        n_nulls = {
            name: sum(group.null_count for group in filter(None, groups))
            for name, groups in statistics.items()
            if name not in file.logged
            and all(group is not None and group.has_null_count for group in groups)
        }
        within_int64 = [
            field.name
            for field in stored
            if pa.types.is_decimal(field.type) and _fits_int64(field.type, statistics[field.name])
        ]
        # Dictionaries count as if they were decoded.
        plain_types = {field.name: _as_plain(field.type) for field in stored}
        sizes_bytes = estimate_decoded_bytes(metadata, plain_types, row_bytes)
        row_groups = _select_row_groups(fragment, plain_types, row_filter.without(file.logged))
        parts = split_file(file, metadata, row_groups, sizes_bytes, part_bytes)

    types = stored if file.table_schema is None else file.table_schema
    pandas_metadata = types.pandas_metadata or {}
    levels = [level for level in pandas_metadata.get("index_columns", ()) if level in types.names]
    index = levels[0] if len(levels) == 1 and not _UNNAMED_INDEX.fullmatch(levels[0]) else None
    numbering = _get_range_index(types, metadata.num_rows)
    if numbering is not None:
        index = str(numbering.name)
        types = types.append(pa.field(index, pa.int64()))
        n_nulls[index] = 0
    attrs = pandas_metadata.get("attributes", {})
    return Footer(
        file=file,
        parts=parts,
        n_rows=metadata.num_rows,
        types=types.remove_metadata(),
        n_nulls={name: 0 for name, value in file.folders.items() if value} | n_nulls,
        within_int64=within_int64,
        index=index,
        attrs={ATTRIBUTE: attrs[ATTRIBUTE]} if ATTRIBUTE in attrs else {},
    )


def _with_enums_as_text(schema: pa.Schema, metadata: pq.FileMetaData) -> pa.Schema:
    """Arrow reads the type ENUM as bytes, although the format defines it as text."""
    enums = {column.path for column in metadata.schema if column.logical_type.type == "ENUM"}
    fields = [field.with_type(pa.string()) if field.name in enums else field for field in schema]
    return pa.schema(fields, schema.metadata)


def _select_row_groups(
    fragment: ds.ParquetFileFragment, types: Mapping[str, pa.DataType], row_filter: RowFilter
) -> Sequence[int]:
    if row_filter.columns:
        schema = pa.schema(types)
        bounded = row_filter.for_statistics(schema)
        if not bounded.keeps_all:
            with suppress(pa.ArrowNotImplementedError):  # Some types have no usable statistics.
                subset = fragment.subset(bounded.as_expression(), schema)
                return [group.id for group in subset.row_groups]
    return range(fragment.metadata.num_row_groups)


def _collect_statistics(metadata: pq.FileMetaData) -> dict[str, list[pq.Statistics | None]]:
    """Return each column's statistics for the row groups that have rows."""
    groups = [metadata.row_group(number) for number in range(metadata.num_row_groups)]
    return {
        column.path: [group.column(j).statistics for group in groups if group.num_rows]
        for j, column in enumerate(metadata.schema)
    }


def _fits_int64(dtype: pa.DataType, groups: Sequence[pq.Statistics | None]) -> bool:
    """Whether decimals fit in int64. Warehouses declare 38 digits even for small integers."""
    limit = np.iinfo(np.int64).max

    def fits(group: pq.Statistics | None) -> bool:
        if group is None:
            return False
        return bool(
            max(-group.min, group.max) <= limit if group.has_min_max else not group.num_values
        )

    return dtype.scale == 0 and (10**dtype.precision <= limit or all(map(fits, groups)))


def _get_range_index(schema: pa.Schema, n_rows: int) -> pd.RangeIndex | None:
    """Return the named RangeIndex of a file, of which pandas stores only the bounds."""
    match (schema.pandas_metadata or {}).get("index_columns"):
        case [{"start": start, "stop": stop, "step": step, "name": name}]:
            if name is None or name in schema.names:
                return None
            index = pd.RangeIndex(start, stop, step, name=name)
            # Each partition of a table that Arrow has split claims the whole range.
            return index if len(index) == n_rows else None
    return None


@dataclass(frozen=True)
class TableSchema:
    """How to read any file of a table.

    - ``types``: for each column, one that can hold the values of all files.
    - ``nullable``: the columns that may have missing values.
    - ``categorical``: the columns that were written as dictionaries.
    - ``of_folders``: the types of the columns that are only in the names of directories.
    - ``index``, ``attrs``: see `Footer`.
    """

    types: pa.Schema
    nullable: tuple[str, ...]
    categorical: tuple[str, ...]
    of_folders: Mapping[str, ColumnType]
    index: str | None
    attrs: Mapping[str, str]


def unify_footers(footers: Sequence[Footer], of_folders: Mapping[str, ColumnType]) -> TableSchema:
    """Return a schema for the exact values of all files. The index stays one if they all agree."""
    indices = {footer.index for footer in footers}
    index = indices.pop() if len(indices) == 1 else None
    # For each column and each of its types, a file to name. Writers choose any type for a column
    # without values, so those count only if there are no others.
    with_values: dict[str, dict[pa.DataType, File]] = {}
    declared: dict[str, pa.DataType] = {}
    for footer in footers:
        for name, dtype in zip(footer.types.names, footer.types.types, strict=True):
            declared.setdefault(name, dtype)
            if footer.n_nulls.get(name) != footer.n_rows:
                with_values.setdefault(name, {}).setdefault(dtype, footer.file)
    types = {
        name: _unify_types(name, with_values[name]) if name in with_values else _as_plain(dtype)
        for name, dtype in declared.items()
        if not _UNNAMED_INDEX.fullmatch(name)
    }
    return TableSchema(
        types=pa.schema(types),
        nullable=tuple(
            name for name in types if any(footer.n_nulls.get(name) != 0 for footer in footers)
        ),
        categorical=tuple(
            name for name in types if any(map(pa.types.is_dictionary, with_values.get(name, ())))
        ),
        of_folders=of_folders,
        index=index,
        attrs=footers[0].attrs,
    )


def _as_plain(dtype: pa.DataType) -> pa.DataType:
    if pa.types.is_dictionary(dtype):  # Dictionaries differ from one row group to the next.
        return _as_plain(dtype.value_type)
    if getattr(dtype, "tz", None) in _UTC_ALIASES:
        return pa.timestamp(dtype.unit, "UTC")
    return _PLAIN_TYPES.get(dtype, dtype)


def _unify_types(name: str, files: Mapping[pa.DataType, File]) -> pa.DataType:
    """Return the type that Arrow promotes a column's types to, or raise an error with the files."""
    schemas = [pa.schema({name: _as_plain(dtype)}) for dtype in files]
    if any(map(pa.types.is_decimal, files)) and any(map(pa.types.is_floating, files)):
        schemas.append(pa.schema({name: pa.float64()}))  # Arrow would settle for float32.
    try:
        return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
    except pa.ArrowException as error:
        types = " and ".join(f"{dtype} in {file.url}" for dtype, file in files.items())
        raise IngestError(
            f"column {name!r} has types that do not go together: {types}. Write it with the same "
            "type in all files, or read them separately"
        ) from error


def with_pandas_types(schema: TableSchema, footers: Sequence[Footer]) -> TableSchema:
    """Replace decimals, dates and UUIDs by types that pandas computes with, if no id can change."""

    def fits_int64(name: str, footer: Footer) -> bool:
        if footer.types.get_field_index(name) < 0 or name in footer.within_int64:
            return True
        return bool(pa.types.is_signed_integer(footer.types.field(name).type))

    def choose_type(field: pa.Field) -> pa.DataType:
        dtype = field.type
        if dtype == pa.uuid() or isinstance(dtype, pa.JsonType):
            return pa.large_string()
        if pa.types.is_date(dtype):
            return pa.timestamp("us")
        if pa.types.is_null(dtype) or (pa.types.is_decimal(dtype) and dtype.scale > 0):
            return pa.float64()
        if pa.types.is_decimal(dtype) and all(fits_int64(field.name, footer) for footer in footers):
            return pa.int64()
        return dtype

    types = pa.schema({field.name: choose_type(field) for field in schema.types})
    return replace(schema, types=types)


def make_filter_schema(
    schema: TableSchema, exact: TableSchema, names: Sequence[str]
) -> TableSchema:
    """Return how a filter reads its columns. Decimals stay exact, as they are in the statistics."""
    pairs = zip(exact.types, schema.types, strict=True)
    fields = [stored if pa.types.is_decimal(stored.type) else read for stored, read in pairs]
    types = pa.schema(field for field in fields if field.name in names)
    return replace(schema, types=types, categorical=())


# -- the rows -------------------------------------------------------------------------------------


class FileRows(NamedTuple):
    """Rows in the types of their file, and their labels in the table."""

    file: File
    columns: dict[str, pa.ChunkedArray]
    labels: pd.Index[int]


def _download_if_tiny(part: ParquetPart) -> bytes:
    """Return a merged part's whole file, unless that is local or mostly skipped by a filter."""
    file = part.file
    is_mostly_skipped = file.size_bytes > part.decoded_bytes + FOOTER_BYTES
    if is_mostly_skipped or isinstance(file.filesystem, LocalFileSystem):
        return b""
    content = file.download()
    file.check_unchanged()
    return content


def read_stored(
    part: ParquetPart, columns: Collection[str], cache: DecodedParts, content: bytes = b""
) -> FileRows:
    """Read those of the columns that a file or its ``content`` has, without deleted rows."""
    file = part.file
    is_local = isinstance(file.filesystem, LocalFileSystem)
    # For a small file, this is faster than a scan by `pyarrow.dataset`.
    with (
        file.open(content=content) as stream,
        pq.ParquetFile(
            file.path if is_local else stream,
            pre_buffer=not (is_local or content or part.piece_rows),
            buffer_size=_STREAMED_BYTES if part.piece_rows else 0,
            **_OPTIONS,
        ) as reader,
    ):
        metadata = reader.metadata
        stored = reader.schema_arrow
        names = [name for name in stored.names if name in columns and name not in file.logged]
        if part.piece_rows:
            bands = _cut_bands(stored, names, part.piece_rows)
            columns_by_name = _read_piece(reader, part, bands, cache)
            arrays = {name: columns_by_name[name] for name in names}
        else:
            table = reader.read_row_groups(part.row_groups, names, use_threads=False)
            arrays = dict(zip(table.column_names, table.columns, strict=True))
    if not content:
        file.check_unchanged()
    numbering = _get_range_index(stored, metadata.num_rows)
    if numbering is not None:
        numbers = numbering.start + numbering.step * _locate_rows(part, metadata)
        arrays[str(numbering.name)] = pa.chunked_array([numbers])
    labels = pd.RangeIndex(part.first_label, part.first_label + part.max_rows)
    if not file.deleted_rows:
        return FileRows(file, arrays, labels)
    is_kept = file.mask_kept_rows(metadata.num_rows)[_locate_rows(part, metadata)]
    kept = {name: values.filter(is_kept) for name, values in arrays.items()}
    return FileRows(file, kept, labels[is_kept])


def _read_piece(
    reader: pq.ParquetFile, part: ParquetPart, bands: Sequence[list[str]], cache: DecodedParts
) -> dict[str, pa.ChunkedArray]:
    """Read a piece of a large row group, one band of columns at a time.

    The task of each piece begins with another band, so that they share the decoding.
    """
    (group,) = part.row_groups
    first = part.piece * part.piece_rows * len(bands) // reader.metadata.row_group(group).num_rows
    columns: dict[str, pa.ChunkedArray] = {}
    for band in [*bands[first:], *bands[:first]]:
        key = name_part(part.file, group, band, part.piece_rows)
        with cache.decoding(key):
            own = cache.get(f"{key}-{part.piece}")
            if own is None:
                batches = reader.iter_batches(
                    min(_BATCH_ROWS, part.piece_rows), [group], band, use_threads=False
                )
                for number, piece in enumerate(_join_batches(batches, part.piece_rows)):
                    own = piece if number == part.piece else own
                    if not cache.put(f"{key}-{number}", piece) and own is not None:
                        break
        assert own is not None
        columns |= {name: own[name] for name in band}
    return columns


def _cut_bands(stored: pa.Schema, names: Sequence[str], piece_rows: int) -> list[list[str]]:
    """Group the columns that are cached together, lest a wide table's files be many and tiny.

    The cuts do not depend on ``names``, so reads of nearly the same columns share most bands.
    """
    width = min(max(_BATCH_ROWS // piece_rows, 1), _MAX_BAND_COLUMNS)
    return list(group_by(names, lambda name: stored.get_field_index(name) // width).values())


def _join_batches(batches: Iterable[pa.RecordBatch], n_rows: int) -> Iterator[pa.Table]:
    """Yield tables of so many rows, and one of the rest."""
    waiting: list[pa.RecordBatch] = []
    n_waiting = 0
    for batch in batches:
        waiting.append(batch)
        n_waiting += len(batch)
        while n_waiting >= n_rows:
            table = pa.Table.from_batches(waiting)
            yield table[:n_rows]
            waiting = table[n_rows:].to_batches()
            n_waiting -= n_rows
    if n_waiting:
        yield pa.Table.from_batches(waiting)


def _locate_rows(part: ParquetPart, metadata: pq.FileMetaData) -> NDArray[np.int64]:
    """Return the positions of a part's rows in their file."""
    lengths = (metadata.row_group(group).num_rows for group in range(metadata.num_row_groups))
    edges = np.cumsum([0, *lengths])
    ranges = (np.arange(edges[group], edges[group + 1]) for group in part.row_groups)
    first = part.piece * part.piece_rows
    return np.concatenate([np.arange(0), *ranges])[first : first + part.max_rows]


def read_parquet(
    partition: FilePartition[ParquetPart],
    columns: Sequence[str],
    schema: TableSchema,
    row_filter: RowFilter,
    filter_schema: TableSchema,
    cache: DecodedParts,
) -> pd.DataFrame:
    """Read some columns of the rows that match a filter, which has types of its own."""
    names = list(columns) if schema.index is None else [*columns, schema.index]
    with declaring_memory(_MEMORY_FACTOR * partition.decoded_bytes):
        # Only downloads overlap, since Arrow's allocator takes 8 MB for each thread that decodes.
        contents = partition.fetch(_download_if_tiny) if len(partition.parts) > 1 else [b""]
        pieces = [
            read_stored(part, {*names, *row_filter.columns}, cache, content)
            for part, content in zip(partition.parts, contents, strict=False)
        ]
        arrays = {name: _join_column(pieces, name, schema) for name in names}
        labels = pd.RangeIndex(0).append([piece.labels for piece in pieces])
        if not row_filter.keeps_all:
            tested = {
                name: _join_column(pieces, name, filter_schema) for name in row_filter.columns
            }
            for name in tested.keys() & filter_schema.of_folders:
                tested[name] = pa.array(_parse_folders(tested[name], name, filter_schema))
            matches = row_filter.match(tested, len(labels))
            arrays = {name: values.filter(matches) for name, values in arrays.items()}
            labels = labels[matches]
        release_arrow_memory()  # Outside our calls, nothing else does it.
        return _build_frame(arrays, labels, schema)[list(columns)]


def _join_column(pieces: Sequence[FileRows], name: str, schema: TableSchema) -> pa.ChunkedArray:
    """Concatenate a column in the table's type, or as text if only directories have it."""
    field = pa.field(name, pa.string()) if name in schema.of_folders else schema.types.field(name)
    if name in schema.categorical:
        field = field.with_type(pa.dictionary(pa.int32(), field.type))
    chunks: list[pa.Array] = []
    for file, columns, labels in pieces:
        values = columns.get(name)
        if values is None:
            values = pa.repeat(pa.scalar(file.folders.get(name) or None, pa.string()), len(labels))
        values = _cast_column(values, field, file)
        chunks += values.chunks if isinstance(values, pa.ChunkedArray) else [values]
    return pa.chunked_array(chunks or [pa.nulls(0, field.type)])


def _parse_folders(text: pa.ChunkedArray, name: str, schema: TableSchema) -> pd.Series[Any]:
    return convert_column(text.combine_chunks(), schema.of_folders[name], f"column {name!r}")


def _build_frame(
    columns: Mapping[str, pa.ChunkedArray], labels: pd.Index[int], schema: TableSchema
) -> pd.DataFrame:
    """Convert columns to pandas. A stored index replaces the labels."""
    arrays = {}
    # Arrow converts a whole table faster than its columns, but cannot give these their dtypes.
    special: dict[str, Any] = {}
    for name, values in columns.items():
        if name in schema.of_folders:
            special[name] = _parse_folders(values, name, schema)
        elif name in schema.categorical:
            codes, categories = factorize_dictionaries(values)
            distinct = pa.array(categories).to_pandas().astype("category")
            special[name] = distinct.array.take(codes, allow_fill=True)
        elif (dtype := _choose_extension_dtype(values.type, name in schema.nullable)) is not None:
            special[name] = dtype.__from_arrow__(values)
        else:
            arrays[name] = values

    frame: pd.DataFrame = pa.table(arrays).to_pandas(use_threads=False)
    if special or not arrays:
        others = pd.DataFrame(special, pd.RangeIndex(len(labels)), copy=False)
        frame = pd.concat([frame, others], axis=1)
    frame = frame.set_axis(labels) if schema.index is None else frame.set_index(schema.index)
    frame.attrs.update(schema.attrs)
    return frame


def _cast_column(values: pa.ChunkedArray, field: pa.Field, file: File) -> pa.ChunkedArray:
    if values.type == field.type:
        return values
    if values.null_count == len(values):
        return pa.nulls(len(values), field.type)
    if values.type == pa.uuid() and field.type == pa.large_string():
        return pa.array([value and str(value) for value in values.to_pylist()], field.type)
    # Arrow's direct cast would turn the decimal 19.99 into 19.990000000000002.
    exact = values.cast(pa.large_string()) if pa.types.is_decimal(values.type) else values
    try:
        if pa.types.is_dictionary(field.type) and not pa.types.is_dictionary(values.type):
            exact = exact.cast(field.type.value_type).dictionary_encode()
        return exact.cast(field.type)
    except pa.ArrowException as error:
        raise IngestError(
            f"column {field.name!r} of {file.url} is {values.type}, and does not fit the table's "
            f"{field.type} ({error}): write it with the same type in all files"
        ) from error


def _choose_extension_dtype(dtype: pa.DataType, is_nullable: bool) -> Any:
    """Return a pandas dtype if Arrow's default would make floats or objects of these values.

    Dask would turn objects into their printed text.
    """
    if pa.types.is_integer(dtype) or pa.types.is_boolean(dtype):
        name = str(dtype).replace("uint", "UInt").replace("int", "Int").replace("bool", "boolean")
        return pd.api.types.pandas_dtype(name) if is_nullable else None
    have_dtypes = (
        pa.types.is_floating,
        pa.types.is_timestamp,
        pa.types.is_duration,
        pa.types.is_string,
        pa.types.is_large_string,
    )
    is_from_pandas = isinstance(dtype, pa.ExtensionType)  # such as periods and intervals
    if is_from_pandas or any(is_type(dtype) for is_type in have_dtypes):
        return None
    return pd.ArrowDtype(dtype)
