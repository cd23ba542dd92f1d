"""Reads CSV and Parquet files as Dask DataFrames, for all functions that accept raw tables."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial, reduce
from itertools import chain
from operator import add
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import pandas as pd
import pyarrow as pa
from dask.dataframe.utils import clear_known_categories
from dask.delayed import delayed

from dask_dml._faults.scope import using_cluster
from dask_dml._partitions.compute import compute_sum, key_about
from dask_dml._partitions.file_parts import CsvPart, File, map_files
from dask_dml._partitions.partition_size import check_parts_fit
from dask_dml._partitions.shuffle.plan import group_neighbors
from dask_dml._partitions.values.notation import Notation, as_attrs
from dask_dml._partitions.values.parse_text import (
    MISSING_MARKS,
    NumberFormat,
    TextSummary,
    summarize_text,
)
from dask_dml._partitions.values.parse_warnings import warn_of_data
from dask_dml._tables.readers import csv as csv_files
from dask_dml._tables.readers import parquet
from dask_dml._tables.readers.file_schema import (
    VERBATIM,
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
)
from dask_dml._utils.objects import shorten_list, without_none
from dask_dml._utils.storage_requests import open_filesystem
from dask_dml.errors import IngestError, StoreExistsError

if TYPE_CHECKING:
    import dask.dataframe as dd

Scan = TypeVar("Scan")

_TABLES = tuple(suffix for suffix, kind in SUFFIXES.items() if kind != "svmlight")
# One task scans as many files at once as hold this many bytes.
_SCAN_BYTES = 2**24
_MIN_SCANNED_BYTES = 2**16  # as much as Arrow reads for a footer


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
    filesystem, path = open_filesystem(url)
    if is_glob(path):
        return True
    filesystem.invalidate_cache()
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
    r"""Read CSV files, Parquet files or a Delta table as a Dask DataFrame.

    The files are listed now, and large ones are split into partitions. A column that some files
    lack is missing in their rows, with a warning.

    Parquet's decimals become the nearest floats, or stay exact if their scale is 0. Dates become
    ``datetime64[us]``. Lists, structs and bytes keep their Arrow types.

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
        order. Files and directories whose names begin with ``.`` or ``_`` are skipped. The
        directory of a Delta table gives its current version, and needs the extra ``delta``.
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
        If files are missing or malformed, their columns conflict, or values cannot be converted to
        ``dtype``, or if a compressed CSV file is too large for the workers. For Iceberg and Hudi
        tables, and Delta tables with deletion vectors or column mapping. When the rows are
        computed, if a file has changed or vanished since this call.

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


def _unite_columns(files: Sequence[File], stored: Sequence[list[str]]) -> list[str]:
    """Return the columns of all files and their directories, and warn of those that some lack."""
    by_file = [
        dict.fromkeys([*names, *file.folders]) for file, names in zip(files, stored, strict=True)
    ]
    n_files = Counter(chain.from_iterable(by_file))
    gaps = []
    for name, count in n_files.items():
        if count < len(files):
            lacking = [
                file for file, names in zip(files, by_file, strict=True) if name not in names
            ]
            gaps.append(f"{name!r} in {describe_files(lacking)}")
    if gaps:
        warn_of_data(
            f"some files lack columns that others have, so these values are missing: "
            f"{shorten_list(gaps)}. If the files are not one table, read them separately"
        )
    return list(n_files)


def _check_headers(heads: Sequence[CsvPart]) -> None:
    """Raise IngestError unless one CSV file has all columns. Another may have lost its header."""
    widest = max(heads, key=lambda head: len(head.columns))
    for head in heads:
        if extra := set(head.columns).difference(widest.columns):
            missing = set(widest.columns).difference(head.columns)
            raise IngestError(
                f"columns differ: {head.file.url} lacks {shorten_list(sorted(missing))} and has "
                f"{shorten_list(sorted(extra))} besides, compared with {widest.file.url}"
            )


def _summarize_folders(files: Iterable[File], name: str, missing: frozenset[str]) -> TextSummary:
    """Summarize a column that files do not store. Their directories give its value, or none."""
    values = pa.array([file.folders.get(name, "") for file in files])
    return summarize_text(blank_missing(values, missing))


def _open_csv(files: Sequence[File], options: CsvOptions, dtype: object) -> OpenedTable:
    """Open CSV files. They are scanned first, unless the dtypes of all columns are given."""
    import dask.dataframe as dd

    scan = _scan_csv(files, options, dtype)
    heads = scan.heads
    parts = scan.parts
    notes = [head.note for head in heads if head.note]
    if notes:
        warn_of_data(f"{describe_files(files)}: lines before the names are left out: {notes[0]!r}")
    _check_headers(heads)
    names = _unite_columns(files, [head.columns for head in heads])

    given_dtypes = _collect_given_dtypes(dtype, names, options)
    unknown = [name for name in given_dtypes if name not in names]
    if unknown:
        raise IngestError(f"dtype: there is no column {unknown[0]!r}, but {shorten_list(names)}")
    column_types = {
        name: _make_column_type(wanted, options) for name, wanted in given_dtypes.items()
    }
    untyped = [name for name in names if name not in column_types]
    column_types |= _infer_csv_types(scan, untyped, options)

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
    given |= {name: str for name in options.as_text if name in names}
    return without_none(given)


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
    """Some CSV files, their parts, and a summary of each column. ``a + b`` covers both."""

    heads: list[CsvPart]
    parts: list[CsvPart]
    summaries: dict[str, TextSummary]

    def __add__(self, other: _CsvScan) -> _CsvScan:
        summaries = self.summaries | other.summaries
        for name in self.summaries.keys() & other.summaries:
            summaries[name] = self.summaries[name] + other.summaries[name]
        return _CsvScan(self.heads + other.heads, self.parts + other.parts, summaries)


def _scan_csv(files: Sequence[File], options: CsvOptions, dtype: object) -> _CsvScan:
    """Split CSV files into byte ranges, and summarize the columns that have no given type."""
    compressed = [file for file in files if file.is_compressed]
    largest = max(compressed or files, key=lambda file: file.size_bytes)
    with csv_files.open_csv(largest) as raw:
        head = csv_files.read_head(largest, raw, options)
    with using_cluster():
        if untyped := set(head.columns).difference(
            _collect_given_dtypes(dtype, head.columns, options)
        ):
            check_parts_fit([head], untyped)
        return scan_files(partial(_scan_csv_files, options, dtype), files)


def _scan_csv_files(options: CsvOptions, dtype: object, files: Sequence[File]) -> _CsvScan:
    """Download small files at once, but parse them in turn, since a task has one thread's CPU."""
    contents = map_files(_download, files) if len(files) > 1 else [b""]
    return reduce(add, map(partial(_scan_csv_file, options, dtype), files, contents))


def _download(file: File) -> bytes:
    with file.open() as stream:
        return stream.read()


def _scan_csv_file(options: CsvOptions, dtype: object, file: File, content: bytes) -> _CsvScan:
    with csv_files.open_csv(file, content) as raw:
        head = csv_files.read_head(file, raw, options)
        given = _collect_given_dtypes(dtype, head.columns, options)
        if untyped := set(head.columns).difference(given):
            return _CsvScan([head], *csv_files.scan_file(head, raw, options, untyped))
    return _CsvScan([head], csv_files.split_file(head), summaries={})


def _infer_csv_types(
    scan: _CsvScan, names: list[str], options: CsvOptions
) -> dict[str, ColumnType]:
    """Infer the columns' types, and warn of text that looks like numbers or dates."""
    files = [head.file for head in scan.heads]
    stored = [(head.file, set(head.names)) for head in scan.heads]
    summaries = {}
    for name in names:
        summaries[name] = scan.summaries.get(name, TextSummary())
        if lacking := [file for file, columns in stored if name not in columns]:
            summaries[name] += _summarize_folders(lacking, name, options.missing)
    are_commas_separators = all(head.sep == "," for head in scan.heads)
    types, doubts = choose_types(summaries, options, are_commas_separators)
    if doubts and options.warns:
        reasons = "\n".join(f"- {name!r}: {reason}" for name, reason in doubts.items())
        warn_of_data(
            f"{describe_files(files)}: some columns stay text. Where that is right, "
            f"read_frame(..., dtype={{{next(iter(doubts))!r}: str}}) does not warn.\n{reasons}"
        )
    return types


def _open_parquet(files: Sequence[File]) -> OpenedTable:
    """Open Parquet files with one common schema."""
    import dask.dataframe as dd

    footers = read_footers(files)
    stored = [footer.columns for footer in footers]
    stored_names = set(chain.from_iterable(stored))
    in_folders = dict.fromkeys(name for file in files for name in file.folders)
    folder_types = _infer_folder_types(
        files, [name for name in in_folders if name not in stored_names]
    )
    exact = parquet.unify_footers(footers, folder_types)
    names = [name for name in _unite_columns(files, stored) if name != exact.index]

    schema = parquet.with_pandas_types(exact, footers)
    no_rows = parquet.build_frame(pa.table({}), pd.RangeIndex(0), files[0], names, schema)
    parts = [part for footer in footers for part in footer.parts]
    frame = dd.from_map(
        parquet.read_parquet,
        parts,
        columns=names,
        schema=schema,
        meta=clear_known_categories(no_rows),
    )
    as_written = {name: keep_verbatim(chosen) for name, chosen in folder_types.items()}
    verbatim = replace(exact, categorical=(), of_folders=as_written)
    return OpenedTable(frame, parts, partial(parquet.read_parquet, schema=verbatim))


def _infer_folder_types(files: Sequence[File], names: Sequence[str]) -> dict[str, ColumnType]:
    """Infer the types of the columns that come from Hive partition directories."""
    options = CsvOptions(decimal=".")
    summaries = {name: _summarize_folders(files, name, options.missing) for name in names}
    types, _ = choose_types(summaries, options, are_commas_separators=False)
    for name, chosen in types.items():
        # Some writers spell a missing number like this. No other values may be lost or merged.
        texts = {file.folders.get(name, "") for file in files} - {"", "NULL", "nan"}
        values = convert_column(pa.array(texts, pa.string()), chosen, f"column {name!r}")
        if chosen.kind == "O" or values.nunique() < len(texts):
            types[name] = VERBATIM
    return types


def read_footers(files: Iterable[File]) -> list[parquet.Footer]:
    """Read the footers of Parquet files, on the workers if there are any."""
    return scan_files(partial(map_files, parquet.read_footer), files, count_bytes=lambda file: 0)


def _estimate_scanned_bytes(file: File) -> int:
    typical_ratio = 10 if file.is_compressed else 1
    return typical_ratio * file.size_bytes or _SCAN_BYTES  # An unknown size may be large.


def scan_files(
    scan: Callable[[Sequence[File]], Scan],
    files: Iterable[File],
    count_bytes: Callable[[File], int] = _estimate_scanned_bytes,
) -> Scan:
    """Sum ``scan(batch)`` over batches of files. ``count_bytes`` says how much it reads of one."""
    listed = list(files)
    sizes_bytes = [max(count_bytes(file), _MIN_SCANNED_BYTES) for file in listed]
    tasks = []
    for span in group_neighbors(sizes_bytes, max_size=_SCAN_BYTES):
        batch = listed[span]
        # The key names the file, in case the task kills its workers.
        key = key_about("scan", f"file {describe_files(batch)}")
        tasks.append(delayed(partial(scan, batch), pure=False)(dask_key_name=key))
    total: Scan = compute_sum(tasks)
    return total


def check_frame_free(folder: str | os.PathLike[str], overwrite: bool) -> None:
    """Raise StoreExistsError if a folder holds a store, or exists and may not be overwritten."""
    # Imported here because zarr is slow to import.
    from dask_dml._storage.zarr.overwrite import check_no_store

    check_no_store(folder)
    filesystem, path = open_filesystem(os.fspath(folder))
    if filesystem.exists(path) and not overwrite:
        raise StoreExistsError(f"{folder} exists: pass overwrite=True or choose another name")


def write_frame(frame: dd.DataFrame, folder: str | os.PathLike[str], overwrite: bool) -> None:
    """Write a Dask DataFrame as Parquet files, one per partition; see `check_frame_free`."""
    check_frame_free(folder, overwrite)
    # pandas could not read the files if their metadata named one of Arrow's nested dtypes.
    # Dask still takes the files' types from the original `meta`.
    if names := [name for name, dtype in frame.dtypes.items() if isinstance(dtype, pd.ArrowDtype)]:
        frame = frame.map_partitions(_with_objects, names, meta=frame._meta, enforce_metadata=False)
    with using_cluster():
        filesystem, path = open_filesystem(os.fspath(folder))
        frame.to_parquet(path, filesystem=filesystem, write_index=False, overwrite=overwrite)


def _with_objects(part: pd.DataFrame, names: Sequence[str]) -> pd.DataFrame:
    objects = {
        name: pd.Series(pa.array(part[name]).to_pylist(), part.index, object) for name in names
    }
    return part.assign(**objects)
