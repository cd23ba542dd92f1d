"""Reads CSV and Parquet files as Dask DataFrames, for all functions that accept raw tables."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial, reduce
from operator import add
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import fsspec
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
from dask.dataframe.utils import clear_known_categories
from dask.delayed import Delayed, delayed

from dask_dml._faults.scope import using_cluster
from dask_dml._partitions.compute import compute_sum, compute_tasks, key_about
from dask_dml._partitions.file_parts import CsvPart, File, ParquetPart, split_file
from dask_dml._partitions.partition_size import check_parts_fit
from dask_dml._partitions.values.notation import ATTRIBUTE, Notation, as_attrs
from dask_dml._partitions.values.parse_text import (
    MISSING_MARKS,
    NumberFormat,
    TextSummary,
    summarize_text,
)
from dask_dml._partitions.values.parse_warnings import warn_of_data
from dask_dml._tables.readers import csv as csv_files
from dask_dml._tables.readers.file_schema import (
    ColumnType,
    CsvOptions,
    blank_missing,
    choose_types,
    convert_column,
    keep_verbatim,
)
from dask_dml._tables.readers.listing import (
    COMPRESSIONS,
    SUFFIXES,
    Format,
    describe_files,
    is_glob,
    list_files,
    plain_suffix,
    shorten_list,
)
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import IngestError, StoreExistsError

if TYPE_CHECKING:
    import dask.dataframe as dd

Scan = TypeVar("Scan")

_TABLES = tuple(suffix for suffix, kind in SUFFIXES.items() if kind != "svmlight")


class OpenedTable(NamedTuple):
    """Files opened as a Dask DataFrame, plus a way to read their values without conversion.

    - ``parts``: for each partition of ``frame``, the file and the range that it is read from.
    - ``read_verbatim``: a function of ``(parts[i], columns)`` that reads those columns of partition
      i, in dtypes that preserve the values exactly as they were written.
    """

    frame: Any
    parts: Sequence[Any]
    read_verbatim: Callable[..., pd.DataFrame]


def are_table_files(source: object) -> bool:
    """Return whether a source refers to CSV or Parquet files (as paths, a glob or a directory).

    A Zarr dataset does not count.
    """
    if isinstance(source, list | tuple):
        return bool(source) and all(map(are_table_files, source))
    if not isinstance(source, str | os.PathLike):
        return False
    url = os.fspath(source)
    suffix = plain_suffix(url)
    if suffix == ".zarr":
        return False
    if suffix in _TABLES:
        return True
    filesystem, path = fsspec.core.url_to_fs(url)
    if is_glob(path):
        return True
    is_folder = filesystem.isdir(path) and not filesystem.exists(f"{path}/zarr.json")
    suffixes = (*_TABLES, *COMPRESSIONS)
    return is_folder and any(name.lower().endswith(suffixes) for name in filesystem.find(path))


def read_frame(
    source: Any,
    *,
    dtype: Any = None,
    sep: str | None = None,
    decimal: str | None = None,
    thousands: str | None = None,
    encoding: str | None = None,
    na_values: Sequence[str] = (),
    storage_options: Mapping[str, Any] | None = None,
) -> Any:
    r"""Read CSV or Parquet files as a Dask DataFrame, splitting large files into partitions.

    CSV files are scanned once to infer column types that hold for all files. A column is numeric if
    all its values are numbers or missing-value markers such as ``NA``, ``?`` and ``-``. Otherwise
    it is kept as text, and so are codes such as 01067. Booleans and dates are inferred in the same
    way, and timestamps with an offset are converted to UTC. A warning lists the columns that are
    mostly, but not entirely, numbers or dates. Decimal marks and date formats are recorded in the
    DataFrame's ``attrs``, so that a `TableVectorizer` fitted on it parses new files the same way.

    Parameters
    ----------
    source : str, Path or list of them
        CSV or Parquet files, as paths, globs, directories or fsspec URLs. A Hive-style directory
        named ``year=2024`` adds a column ``year``. The files of a glob or directory are sorted as
        by `dask.dataframe.read_parquet`, with ``part.2`` before ``part.10``. A list keeps its
        order.
    dtype : type or dict of str to type, optional
        Types of some or all columns, as in `pandas.read_csv`. If every column has a type, CSV files
        are not scanned.
    sep, decimal, thousands, encoding : str, optional
        The column separator, decimal mark, thousands separator and encoding of CSV files. By
        default, ``sep`` and ``encoding`` are detected per file, and ``decimal`` and ``thousands``
        per column.
    na_values : sequence of str or numbers
        Additional values to treat as missing, in all columns.
    storage_options : dict, optional
        Filesystem options for URLs, such as ``{"key": ..., "secret": ...}``.

    Returns
    -------
    dask DataFrame
        A lazy DataFrame with the rows of all files.

    Raises
    ------
    IngestError
        If files are missing or malformed, their columns differ, or values cannot be converted to
        ``dtype``, or if a compressed CSV file is too large for the workers.

    Examples
    --------
    >>> import tempfile
    >>> from pathlib import Path
    >>> import dask_dml as dml
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     path = Path(directory, "prices.csv")
    ...     _ = path.write_text("city;price\nBonn;1,5\nLyon;2,25\n")
    ...     frame = dml.read_frame(path).compute()
    >>> frame["price"].tolist()
    [1.5, 2.25]
    """
    kind, files = list_files(source, given=None, storage_options=storage_options)
    options = CsvOptions(
        sep=sep, decimal=decimal, thousands=thousands, encoding=encoding, na_values=na_values
    )
    return open_tables(kind, files, options, dtype).frame


def open_for_model(model: object, source: object) -> OpenedTable:
    """Open files for a fitted model, parsing them in the same way as its training data."""
    file_format, files = list_files(source, given=None)
    return open_tables(file_format, files, get_csv_options(model))


def get_csv_options(model: Any) -> CsvOptions:
    """Return the CSV options that the first step of a fitted model recorded during training."""
    # Imported here because reading a table does not need scikit-learn, which is slow to import.
    from dask_dml._utils.pipelines import get_wrapped

    if wrapped := get_wrapped(model):
        return get_csv_options(wrapped[0])
    if hasattr(model, "best_estimator_"):
        return get_csv_options(model.best_estimator_)
    if hasattr(model, "steps"):
        steps = (step for _, step in model.steps if step not in (None, "passthrough"))
        return get_csv_options(next(steps, None))
    options: CsvOptions = model._csv_options() if hasattr(model, "_csv_options") else CsvOptions()
    return options


def open_tables(
    kind: Format, files: Sequence[File], options: CsvOptions, dtype: object = None
) -> OpenedTable:
    """Open CSV or Parquet files; `read_frame` explains the arguments."""
    if kind == "svmlight":
        raise IngestError(f"{files[0].url} has no named columns: give svmlight files to ingest")
    if kind == "csv":
        return _open_csv(files, options, dtype)
    options.require_defaults(kind)
    opened = _open_parquet(files)
    return opened if dtype is None else opened._replace(frame=opened.frame.astype(dtype))


def _common_columns(files: Sequence[File], columns: Sequence[list[str]]) -> list[str]:
    """Return the columns of the first file, and raise an error if another file's columns differ.

    Columns that come from Hive partition directories are included.
    """
    expected: list[str] = []
    for file, stored in zip(files, columns, strict=True):
        actual = list(dict.fromkeys([*stored, *file.folders]))
        if not expected:
            expected = actual
        differences = []
        if missing := [name for name in expected if name not in actual]:
            differences.append(f"lacks {', '.join(missing)}")
        if extra := [name for name in actual if name not in expected]:
            differences.append(f"has {', '.join(extra)} besides")
        if differences:
            raise IngestError(
                f"columns differ: {file.url} {' and '.join(differences)}, compared with "
                f"{files[0].url}"
            )
    return expected


def _summarize_folder(file: File, name: str, missing: frozenset[str]) -> TextSummary:
    """Summarize the value that a file's Hive partition directory gives to a column."""
    return summarize_text(blank_missing(pa.array([file.folders[name]]), missing))


def _open_csv(files: Sequence[File], options: CsvOptions, dtype: object) -> OpenedTable:
    """Open CSV files. They are scanned first, unless the dtypes of all columns are given."""
    import dask.dataframe as dd

    heads = [csv_files.read_head(file, options) for file in files]
    notes = [head.note for head in heads if head.note]
    if notes:
        warn_of_data(f"{describe_files(files)}: lines before the names are left out: {notes[0]!r}")
    names = _common_columns(files, [head.columns for head in heads])

    given_dtypes = _collect_given_dtypes(dtype, names, options)
    column_types = {
        name: _make_column_type(wanted, options) for name, wanted in given_dtypes.items()
    }
    untyped = [name for name in names if name not in column_types]
    if untyped:
        parts, inferred = _scan_csv(heads, untyped, options)
        column_types |= inferred
    else:
        parts = [part for head in heads for part in csv_files.split_file(head)]

    meta = pd.DataFrame({name: pd.Series(dtype=column_types[name].dtype) for name in names})
    meta.attrs.update(
        as_attrs({name: column_type.notation for name, column_type in column_types.items()})
    )
    frame = dd.from_map(
        csv_files.read_part, parts, columns=names, types=column_types, attrs=meta.attrs, meta=meta
    )
    # Dtypes such as "category" are read as text, and converted afterwards.
    conversions = {
        name: wanted
        for name, wanted in given_dtypes.items()
        if column_types[name].kind == "O" and wanted not in (str, "str", object, "object")
    }
    if conversions:
        frame = frame.astype(conversions)
    verbatim_types = {name: keep_verbatim(column_types[name]) for name in names}
    return OpenedTable(frame, parts, partial(csv_files.read_part, types=verbatim_types, attrs={}))


def _collect_given_dtypes(
    dtype: object, names: list[str], options: CsvOptions
) -> dict[str, object]:
    """Return the dtype of each column for which the caller has chosen one."""
    given = dict(dtype) if isinstance(dtype, Mapping) else dict.fromkeys(names, dtype)
    unknown = [name for name in given if name not in names]
    if unknown:
        raise IngestError(f"dtype: there is no column {unknown[0]!r}, but {shorten_list(names)}")
    given |= {name: str for name in options.as_text if name in names}
    return {name: wanted for name, wanted in given.items() if wanted is not None}


def _make_column_type(dtype: object, options: CsvOptions) -> ColumnType:
    """Return how to parse a column whose dtype is given, and whose values are not scanned."""
    if ColumnType(dtype).kind == "O":
        return ColumnType("str", marks=options.missing)
    decimal = options.decimals[0]  # the point, unless the options rule it out
    is_plain = decimal == "."  # Arrow can then parse the column directly.
    return ColumnType(
        dtype,
        marks=options.missing | MISSING_MARKS,
        number=NumberFormat(decimal),
        is_plain=is_plain,
        notation=Notation("" if is_plain else decimal),
    )


@dataclass(frozen=True)
class _CsvScan:
    """The parts of some CSV files, and a summary of each column. ``a + b`` covers both."""

    parts: list[CsvPart]
    summaries: dict[str, TextSummary]

    def __add__(self, other: _CsvScan) -> _CsvScan:
        summaries = {
            name: summary + other.summaries[name] for name, summary in self.summaries.items()
        }
        return _CsvScan(self.parts + other.parts, summaries)


def _scan_csv_file(whole: CsvPart, names: list[str], options: CsvOptions) -> _CsvScan:
    """Scan one file. Of the columns ``names``, those that it lacks come from its directories."""
    parts, summaries = csv_files.scan_file(whole, options, names)
    for name in names - summaries.keys():
        summaries[name] = _summarize_folder(whole.file, name, options.missing)
    return _CsvScan(parts, {name: summaries[name] for name in names})


def _scan_csv(
    heads: Sequence[CsvPart], names: list[str], options: CsvOptions
) -> tuple[list[CsvPart], dict[str, ColumnType]]:
    """Scan CSV files to split them into byte ranges and to infer the types of columns ``names``.

    Warns of columns that stay text although they look like numbers or dates.
    """
    files = [head.file for head in heads]
    scans = [_plan_scan(head.file, partial(_scan_csv_file, head, names, options)) for head in heads]
    with using_cluster():
        check_parts_fit(heads, names)
        scan = compute_sum(scans)
    are_commas_separators = all(part.sep == "," for part in scan.parts)
    types, doubts = choose_types(scan.summaries, options, are_commas_separators)
    if doubts and options.warns:
        reasons = "\n".join(f"- {name!r}: {reason}" for name, reason in doubts.items())
        warn_of_data(
            f"{describe_files(files)}: some columns stay text. Where that is right, "
            f"read_frame(..., dtype={{{next(iter(doubts))!r}: str}}) does not warn.\n{reasons}"
        )
    return scan.parts, types


@dataclass(frozen=True)
class _ParquetSchema:
    """The combined schema of a table that is stored in Parquet files.

    - ``types``: a pyarrow.Schema that can hold the values of all files.
    - ``with_nulls``: the names of the columns that may contain nulls.
    - ``index``: the name of the column that pandas stored as the index, a dict that describes a
      RangeIndex, or None.
    - ``attrs``: the decimal marks and date formats of the CSV files that the data came from.
    """

    types: pa.Schema
    with_nulls: frozenset[str]
    index: str | dict[str, Any] | None
    attrs: Mapping[str, str]

    @property
    def columns(self) -> list[str]:
        """Names of the columns, without the index."""
        return [name for name in self.types.names if name != self.index]


def _open_parquet(files: Sequence[File]) -> OpenedTable:
    """Open Parquet files with one common schema. Decimals become floats unless read verbatim."""
    import dask.dataframe as dd

    scans = scan_files(scan_parquet, files)
    parts = [part for file_parts, _ in scans for part in file_parts]
    schemas = [schema for _, schema in scans]
    names = _common_columns(files, [schema.columns for schema in schemas])
    exact_schema = _unify_schemas(schemas, files)
    folder_types = _infer_folder_types(
        files, [name for name in names if name not in exact_schema.columns]
    )
    read_verbatim = partial(_read_parquet_verbatim, schema=exact_schema, of_folders=folder_types)

    schema = _with_decimals_as_floats(exact_schema)
    no_rows = replace(parts[0], row_groups=range(0))
    meta = clear_known_categories(_read_parquet(no_rows, names, schema, folder_types))
    frame = dd.from_map(
        _read_parquet, parts, columns=names, schema=schema, of_folders=folder_types, meta=meta
    )
    return OpenedTable(frame, parts, read_verbatim)


def _unify_schemas(schemas: Sequence[_ParquetSchema], files: Sequence[File]) -> _ParquetSchema:
    """Return a schema for the values of all files, with the index and attrs of the first."""
    try:
        types = pa.unify_schemas([schema.types for schema in schemas], promote_options="permissive")
    except (pa.ArrowTypeError, pa.ArrowInvalid) as error:
        raise IngestError(
            f"a column of {describe_files(files)} has types that do not go together: {error}. "
            "Write it with the same type in all files"
        ) from error
    with_nulls = frozenset(name for schema in schemas for name in schema.with_nulls)
    return replace(schemas[0], types=types, with_nulls=with_nulls)


def _infer_folder_types(files: Sequence[File], names: Sequence[str]) -> dict[str, ColumnType]:
    """Infer the types of the columns that come from Hive partition directories."""
    options = CsvOptions(decimal=".")
    summaries = {
        name: reduce(add, (_summarize_folder(file, name, options.missing) for file in files))
        for name in names
    }
    types, _ = choose_types(summaries, options, are_commas_separators=False)
    return types


def _with_decimals_as_floats(schema: _ParquetSchema) -> _ParquetSchema:
    is_decimal = pa.types.is_decimal
    fields = [
        field.with_type(pa.float64()) if is_decimal(field.type) else field for field in schema.types
    ]
    return replace(schema, types=pa.schema(fields))


def scan_parquet(file: File) -> tuple[list[ParquetPart], _ParquetSchema]:
    """Read a Parquet file's footer, and return a list of partitions and the file's schema."""
    with file.open() as stream:
        reader = pq.ParquetFile(stream)
        schema = reader.schema_arrow
        metadata = reader.metadata

    with_nulls = _find_columns_with_nulls(metadata)
    pandas_metadata = json.loads((schema.metadata or {}).get(b"pandas", "{}"))
    index = pandas_metadata.get("index_columns", ())
    attrs = pandas_metadata.get("attributes", {})
    return split_file(file, metadata, schema), _ParquetSchema(
        types=schema.remove_metadata(),
        with_nulls=with_nulls,
        index=index[0] if len(index) == 1 else None,
        attrs={ATTRIBUTE: attrs[ATTRIBUTE]} if ATTRIBUTE in attrs else {},
    )


def _find_columns_with_nulls(metadata: pq.FileMetaData) -> frozenset[str]:
    """Return the columns in which the statistics of a file's footer do not rule out nulls."""
    with_nulls = set()
    for group in map(metadata.row_group, range(metadata.num_row_groups)):
        if group.num_rows == 0:
            continue
        for column in map(group.column, range(group.num_columns)):
            if column.statistics is None or column.statistics.null_count != 0:
                # "address.city" is a column of that name, or a field of the column "address".
                path = column.path_in_schema
                with_nulls.update([path, path.partition(".")[0]])
    return frozenset(with_nulls)


def _read_parquet(
    part: ParquetPart,
    columns: Sequence[str],
    schema: _ParquetSchema,
    of_folders: Mapping[str, ColumnType],
) -> pd.DataFrame:
    """Read the given columns of a part, and restore the index that pandas stored.

    ``of_folders`` has the types of the columns that come from Hive partition directories.
    """
    index = schema.index
    stored_columns = [name for name in columns if name not in of_folders]
    if isinstance(index, str):
        stored_columns.append(index)
    file = part.file
    with file.open() as stream:
        reader = pq.ParquetFile(stream)
        table = reader.read_row_groups(part.row_groups, columns=stored_columns, use_threads=False)
    frame = _convert_table(table, stored_columns, schema)

    for name in of_folders.keys() & columns:
        text = pa.repeat(file.folders[name], table.num_rows)
        frame[name] = convert_column(text, of_folders[name], f"column {name!r}")
    if isinstance(index, str):
        frame = frame.set_index(index)
    elif index is not None:  # A RangeIndex is stored as a dict, without its values.
        first = index["start"] + part.first_row * index["step"]
        stop = first + len(frame) * index["step"]
        frame.index = pd.RangeIndex(first, stop, index["step"], name=index["name"])
    frame.attrs.update(schema.attrs)
    return frame[list(columns)]


def _convert_table(table: pa.Table, names: list[str], schema: _ParquetSchema) -> pd.DataFrame:
    """Convert columns to pandas, with the same dtypes whether or not this part contains nulls.

    Integers and booleans get nullable dtypes if any file may have nulls in them. Those columns come
    last in the result.
    """
    fields = []
    categorical = {}
    nullable = []
    for field in map(schema.types.field, names):
        dtype = field.type
        needs_mask = pa.types.is_integer(dtype) or pa.types.is_boolean(dtype)
        if pa.types.is_dictionary(dtype):
            dtype = dtype.value_type
            categorical[field.name] = "category"
        elif needs_mask and field.name in schema.with_nulls:
            nullable.append(field.name)
        fields.append(field.with_type(dtype))

    plain = table.select(names).cast(pa.schema(fields))
    others = plain.drop_columns(nullable).to_pandas(integer_object_nulls=True).astype(categorical)
    masked = plain.select(nullable).to_pandas(types_mapper=_get_nullable_dtype)
    frame: pd.DataFrame = pd.concat([others, masked], axis=1)
    return frame


def _get_nullable_dtype(arrow_type: object) -> object:
    """Return pandas' nullable dtype for one of Arrow's integer types, or for its boolean."""
    name = str(arrow_type).replace("uint", "UInt").replace("int", "Int").replace("bool", "boolean")
    return pd.api.types.pandas_dtype(name)


def _read_parquet_verbatim(
    part: ParquetPart,
    columns: Sequence[str],
    schema: _ParquetSchema,
    of_folders: Mapping[str, ColumnType],
) -> pd.DataFrame:
    """Read columns of a Parquet partition without losing precision, for example of decimals.

    Each column gets the same dtype in all partitions. ``of_folders`` has the types of the columns
    that come from Hive partition directories.
    """
    folder_types = {name: keep_verbatim(chosen) for name, chosen in of_folders.items()}
    frame = _read_parquet(part, columns, schema, folder_types)
    for name in set(columns) - folder_types.keys():
        arrow_type = schema.types.field(name).type
        if isinstance(frame[name].dtype, pd.CategoricalDtype):
            frame[name] = frame[name].astype(pd.ArrowDtype(arrow_type.value_type))
        elif frame[name].dtype == object:  # such as decimals, dates and bytes
            frame[name] = frame[name].astype(pd.ArrowDtype(arrow_type))
    return frame


def scan_files(scan: Callable[[File], Scan], files: Iterable[File]) -> list[Scan]:
    """Return ``scan(file)`` for each file, computed in one task each."""
    return compute_tasks([_plan_scan(file, partial(scan, file)) for file in files], is_local=False)


def _plan_scan(file: File, scan: Callable[[], object]) -> Delayed:
    """Return ``scan()`` as a task whose key names the file, in case it kills its workers."""
    key = key_about("scan", f"file {without_secrets(file.url)}")
    task: Delayed = delayed(scan, pure=False)(dask_key_name=key)
    return task


def check_frame_free(folder: str | os.PathLike[str], overwrite: bool) -> None:
    """Raise StoreExistsError if a folder holds a store, or exists and may not be overwritten."""
    # Imported here because zarr is slow to import.
    from dask_dml._storage.zarr.overwrite import check_no_store

    check_no_store(folder)
    filesystem, path = fsspec.core.url_to_fs(os.fspath(folder))
    if filesystem.exists(path) and not overwrite:
        raise StoreExistsError(f"{folder} exists: pass overwrite=True or choose another name")


def write_frame(frame: dd.DataFrame, folder: str | os.PathLike[str], overwrite: bool) -> None:
    """Write a Dask DataFrame as Parquet files, one per partition; see `check_frame_free`."""
    check_frame_free(folder, overwrite)
    with using_cluster():
        frame.to_parquet(folder, write_index=False, overwrite=overwrite)
