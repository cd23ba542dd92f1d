"""Reads CSV and Parquet files as Dask DataFrames, for all functions that accept raw tables."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial, reduce
from operator import add
from typing import Any, NamedTuple

import fsspec
import pandas as pd
from dask.dataframe.utils import clear_known_categories
from dask.delayed import Delayed, delayed

from dask_dml._data.columns.parse_text import (
    MISSING_MARKS,
    NumberFormat,
    TextSummary,
    summarize_text,
)
from dask_dml._data.compute import compute_sum, compute_tasks, key_about
from dask_dml._data.io import csv as csv_files
from dask_dml._data.io.file_schema import (
    COMPRESSIONS,
    SUFFIXES,
    ColumnType,
    CsvOptions,
    File,
    Format,
    arrow,
    blank_missing,
    choose_types,
    convert_column,
    describe_files,
    keep_verbatim,
    list_files,
    plain_suffix,
    shorten_list,
)
from dask_dml._data.io.notation import ATTRIBUTE, Notation, as_attrs
from dask_dml._data.io.parquet import ParquetPart, split_file
from dask_dml._data.io.partition_size import check_parts_fit
from dask_dml._data.parse_warnings import warn_of_data
from dask_dml._supervision.scope import using_cluster
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import IngestError, StoreExistsError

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


def are_table_files(source: Any) -> bool:
    """Return whether a source refers to CSV or Parquet files (as paths, a glob or a directory).

    A Zarr dataset does not count.
    """
    if isinstance(source, list | tuple):
        return bool(source) and all(map(are_table_files, source))
    if not isinstance(source, str | os.PathLike):
        return False
    url = os.fspath(source)
    suffix = plain_suffix(url)
    if suffix in (*_TABLES, ".zarr"):
        return suffix != ".zarr"
    filesystem, path = fsspec.core.url_to_fs(url)
    if any(c in path for c in "*?["):
        return True
    is_folder = filesystem.isdir(path) and not filesystem.exists(f"{path}/zarr.json")
    known = (*_TABLES, *COMPRESSIONS)
    return is_folder and any(p.lower().endswith(known) for p in filesystem.find(path))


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
        named ``year=2024`` adds a column ``year``.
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
    kind, files = list_files(source, None, storage_options)
    options = CsvOptions(sep, decimal, thousands, encoding, na_values)
    return open_tables(kind, files, options, dtype).frame


def open_for_model(model: Any, source: Any) -> OpenedTable:
    """Open files for a fitted model, parsing them in the same way as its training data."""
    return open_tables(*list_files(source, None), get_csv_options(model))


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
    kind: Format, files: Sequence[File], options: CsvOptions, dtype: Any = None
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
    names: list[str] = []
    for file, own in zip(files, columns, strict=True):
        actual = list(dict.fromkeys([*own, *file.folders]))
        names = names or actual
        missing = [name for name in names if name not in actual]
        extra = [name for name in actual if name not in names]
        if missing or extra:
            parts = [f"lacks {', '.join(missing)}"] if missing else []
            parts += [f"has {', '.join(extra)} besides"] if extra else []
            raise IngestError(
                f"columns differ: {file.url} {' and '.join(parts)}, compared with {files[0].url}"
            )
    return names


def _summarize_folder(file: File, name: str, missing: frozenset[str]) -> TextSummary:
    return summarize_text(blank_missing(arrow().array([file.folders[name]]), missing))


def _open_csv(files: Sequence[File], options: CsvOptions, dtype: Any) -> OpenedTable:
    import dask.dataframe as dd

    heads = [csv_files.read_head(file, options) for file in files]
    if note := next((head.note for head in heads if head.note), ""):
        warn_of_data(f"{describe_files(files)}: lines before the names are left out: {note!r}")
    names = _common_columns(files, [head.columns for head in heads])
    given = dict(dtype) if isinstance(dtype, Mapping) else dict.fromkeys(names, dtype)
    unknown = [name for name in given if name not in names]
    if unknown:
        raise IngestError(f"dtype: there is no column {unknown[0]!r}, but {shorten_list(names)}")
    given |= {name: str for name in options.as_text if name in names}
    given = {name: wanted for name, wanted in given.items() if wanted is not None}
    text = ColumnType("str", options.missing)
    form = NumberFormat(options.decimals[0])
    marks = options.missing | MISSING_MARKS
    is_plain = form.decimal == "."
    notation = Notation("" if is_plain else form.decimal)
    types = {
        name: text
        if ColumnType(wanted).kind == "O"
        else ColumnType(wanted, marks, form, is_plain=is_plain, notation=notation)
        for name, wanted in given.items()
    }
    if len(types) < len(names):
        parts, inferred = _scan_csv(heads, [name for name in names if name not in types], options)
        types |= inferred
    else:
        parts = [part for head in heads for part in csv_files.split_file(head)]
    meta = pd.DataFrame({name: pd.Series(dtype=types[name].dtype) for name in names})
    meta.attrs.update(as_attrs({name: each.notation for name, each in types.items()}))
    read = csv_files.read_part
    frame = dd.from_map(read, parts, columns=names, types=types, attrs=meta.attrs, meta=meta)
    others = {
        name: wanted
        for name, wanted in given.items()
        if types[name] is text and wanted not in (str, "str", object, "object")
    }
    verbatim = partial(read, types={name: keep_verbatim(types[name]) for name in names}, attrs={})
    return OpenedTable(frame.astype(others) if others else frame, parts, verbatim)


@dataclass(frozen=True)
class _CsvScan:
    """The parts of some CSV files, and a summary of each column. ``a + b`` covers both."""

    parts: list[csv_files.CsvPart]
    summaries: dict[str, TextSummary]

    def __add__(self, other: _CsvScan) -> _CsvScan:
        summaries = {name: each + other.summaries[name] for name, each in self.summaries.items()}
        return _CsvScan(self.parts + other.parts, summaries)


def _scan_csv_file(whole: csv_files.CsvPart, names: list[str], options: CsvOptions) -> _CsvScan:
    parts, summaries = csv_files.scan_file(whole, options, names)
    for name in names - summaries.keys():
        summaries[name] = _summarize_folder(whole.file, name, options.missing)
    return _CsvScan(parts, {name: summaries[name] for name in names})


def _scan_csv(
    heads: Sequence[csv_files.CsvPart], names: list[str], options: CsvOptions
) -> tuple[list[csv_files.CsvPart], dict[str, ColumnType]]:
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

    types: Any
    with_nulls: frozenset[str]
    index: Any
    attrs: Mapping[str, str]

    @property
    def columns(self) -> list[str]:
        """Names of the columns, without the index."""
        return [name for name in self.types.names if name != self.index]


def _open_parquet(files: Sequence[File]) -> OpenedTable:
    import dask.dataframe as dd

    pa = arrow()
    scans = scan_files(scan_parquet, files)
    schemas = [schema for _, schema in scans]
    names = _common_columns(files, [schema.columns for schema in schemas])
    try:
        types = pa.unify_schemas([each.types for each in schemas], promote_options="permissive")
    except (pa.ArrowTypeError, pa.ArrowInvalid) as error:
        raise IngestError(
            f"a column of {describe_files(files)} has types that do not go together: {error}. "
            "Write it with the same type in all files"
        ) from error
    with_nulls = frozenset().union(*(each.with_nulls for each in schemas))
    schema = _ParquetSchema(types, with_nulls, schemas[0].index, schemas[0].attrs)
    options = CsvOptions(decimal=".")
    in_folders = {
        name: reduce(add, (_summarize_folder(file, name, options.missing) for file in files))
        for name in names
        if name not in schema.columns
    }
    of_folders, _ = choose_types(in_folders, options, are_commas_separators=False)
    parts = [part for file_parts, _ in scans for part in file_parts]
    verbatim = partial(_read_parquet_verbatim, schema=schema, of_folders=of_folders)
    is_decimal = arrow("types").is_decimal
    fields = [each.with_type(pa.float64()) if is_decimal(each.type) else each for each in types]
    schema = replace(schema, types=pa.schema(fields))
    no_rows = replace(parts[0], row_groups=range(0))
    meta = clear_known_categories(_read_parquet(no_rows, names, schema, of_folders))
    frame = dd.from_map(
        _read_parquet, parts, columns=names, schema=schema, of_folders=of_folders, meta=meta
    )
    return OpenedTable(frame, parts, verbatim)


def scan_parquet(file: File) -> tuple[list[ParquetPart], _ParquetSchema]:
    """Read a Parquet file's footer, and return a list of partitions and the file's schema."""
    with file.open() as stream:
        reader = arrow("parquet").ParquetFile(stream)
        schema = reader.schema_arrow
        metadata = reader.metadata
    groups = [metadata.row_group(i) for i in range(metadata.num_row_groups)]
    with_nulls = {
        column.path_in_schema.partition(".")[0]
        for group in groups
        if group.num_rows
        for column in map(group.column, range(group.num_columns))
        if column.statistics is None or column.statistics.null_count != 0
    }
    of_pandas = json.loads((schema.metadata or {}).get(b"pandas", "{}"))
    index = of_pandas.get("index_columns", ())
    attrs = {
        name: text for name, text in of_pandas.get("attributes", {}).items() if name == ATTRIBUTE
    }
    return split_file(file, metadata, schema), _ParquetSchema(
        schema.remove_metadata(),
        frozenset(with_nulls),
        index[0] if len(index) == 1 else None,
        attrs,
    )


def _read_parquet(
    part: ParquetPart,
    columns: Sequence[str],
    schema: _ParquetSchema,
    of_folders: Mapping[str, ColumnType],
) -> pd.DataFrame:
    """Read the given columns of a part, and restore the index that pandas stored.

    ``of_folders`` has the types of the columns that come from Hive partition directories.
    """
    pa = arrow()
    types = arrow("types")
    index = schema.index
    names = [name for name in columns if name not in of_folders]
    names += [index] if isinstance(index, str) else []
    file = part.file
    with file.open() as stream:
        reader = arrow("parquet").ParquetFile(stream)
        table = reader.read_row_groups(part.row_groups, columns=names, use_threads=False)
    # All parts must get the same dtypes, whether or not this particular part contains nulls.
    fields = []
    categorical = {}
    nullable = []
    for field in map(schema.types.field, names):
        dtype = field.type
        needs_mask = types.is_integer(dtype) or types.is_boolean(dtype)
        if types.is_dictionary(dtype):
            dtype = dtype.value_type
            categorical[field.name] = "category"
        elif needs_mask and field.name in schema.with_nulls:
            nullable.append(field.name)
        fields.append(field.with_type(dtype))
    plain = table.select(names).cast(pa.schema(fields))
    others = plain.drop_columns(nullable).to_pandas(integer_object_nulls=True).astype(categorical)
    masked = plain.select(nullable).to_pandas(types_mapper=_get_nullable_dtype)
    frame: pd.DataFrame = pd.concat([others, masked], axis=1)
    for name in of_folders.keys() & columns:
        text = pa.repeat(file.folders[name], table.num_rows)
        frame[name] = convert_column(text, of_folders[name], f"column {name!r}")
    if isinstance(index, str):
        frame = frame.set_index(index)
    elif index is not None:
        first = index["start"] + part.first_row * index["step"]
        stop = first + len(frame) * index["step"]
        frame.index = pd.RangeIndex(first, stop, index["step"], name=index["name"])
    frame.attrs.update(schema.attrs)
    return frame[list(columns)]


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

    Each column gets the same dtype in all partitions.
    """
    kept = {name: keep_verbatim(chosen) for name, chosen in of_folders.items()}
    frame = _read_parquet(part, columns, schema, kept)
    for name in {*columns} - kept.keys():
        if isinstance(frame[name].dtype, pd.CategoricalDtype):
            frame[name] = frame[name].astype(
                pd.ArrowDtype(schema.types.field(name).type.value_type)
            )
        elif frame[name].dtype == object:  # such as decimals, dates and bytes
            frame[name] = frame[name].astype(pd.ArrowDtype(schema.types.field(name).type))
    return frame


def scan_files(scan: Callable[[File], Any], files: Iterable[File]) -> list[Any]:
    """Return ``scan(file)`` for each file, computed in one task each."""
    return compute_tasks([_plan_scan(file, partial(scan, file)) for file in files], is_local=False)


def _plan_scan(file: File, scan: Callable[[], object]) -> Delayed:
    key = key_about("scan", f"file {without_secrets(file.url)}")
    task: Delayed = delayed(scan, pure=False)(dask_key_name=key)
    return task


def check_frame_free(folder: str | os.PathLike[str], overwrite: bool) -> None:
    """Raise StoreExistsError if a folder exists and must be kept, as one with a store always is."""
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.overwrite import check_no_store

    check_no_store(folder)
    filesystem, path = fsspec.core.url_to_fs(os.fspath(folder))
    if filesystem.exists(path) and not overwrite:
        raise StoreExistsError(f"{folder} exists: choose another name, or overwrite it")


def write_frame(frame: Any, folder: str | os.PathLike[str], overwrite: bool) -> None:
    """Write a Dask DataFrame as Parquet files, one per partition; see `check_frame_free`."""
    check_frame_free(folder, overwrite)
    with using_cluster():
        frame.to_parquet(folder, write_index=False, overwrite=overwrite)
