"""Reads CSV and Parquet files as Dask DataFrames, for all functions that accept raw tables.

CSV files are parsed once before any pass. Dask needs the dtypes and the divisions at once, and the
last row may turn a column of numbers into text, so only a guess could do without that scan.
Parquet's dictionaries are kept only in columns that were written as categorical, because the same
partitions serve the user's own code, which expects strings.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, compress
from typing import Any, NamedTuple, TypeVar

import pandas as pd
import pyarrow as pa
from dask.dataframe.utils import clear_known_categories
from dask.delayed import delayed
from dask.utils import parse_bytes

from dask_dml._data.collections.compute import compute, compute_sum, key_about
from dask_dml._data.collections.file_parts import CsvPart, File, FilePartition, map_files
from dask_dml._data.memory.task_gate import declaring_memory
from dask_dml._data.readers import csv as csv_files
from dask_dml._data.readers import parquet
from dask_dml._data.readers.csv_stream import open_csv
from dask_dml._data.readers.decoded_parts import DecodedParts
from dask_dml._data.readers.dialect import Sniffer
from dask_dml._data.readers.file_schema import (
    VERBATIM,
    ColumnType,
    CsvOptions,
    choose_types,
    convert_column,
    keep_verbatim,
    summarize_column,
)
from dask_dml._data.readers.listing import (
    COMPRESSIONS,
    HIVE_NAME,
    SUFFIXES,
    TEXT_SUFFIX,
    Format,
    describe_files,
    is_glob,
    list_files,
    plain_suffix,
)
from dask_dml._data.readers.plan import MERGED_BYTES, plan_partitions
from dask_dml._data.readers.stored_table import open_if_dataset, read_table
from dask_dml._data.values.filters import ALL_ROWS, Filters, RowFilter, parse_filters
from dask_dml._data.values.notation import Notation, as_attrs
from dask_dml._data.values.parse_text import (
    MISSING_MARKS,
    NumberFormat,
    TextSummary,
)
from dask_dml._data.values.parse_warnings import summarize_columns, warn_of_data
from dask_dml._faults.scope import using_cluster
from dask_dml._utils.batches import group_neighbors
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.objects import (
    group_by,
    list_few,
    shorten_list,
    shorten_reprs,
    shorten_text,
    without_keys,
    without_none,
)
from dask_dml._utils.storage_requests import open_filesystem
from dask_dml.errors import IngestError

Scan = TypeVar("Scan")

_TABLES = tuple(suffix for suffix, kind in SUFFIXES.items() if kind != "svmlight")
# One task scans as many files at once as hold this many bytes.
_SCAN_BYTES = 2**24
# A smaller partition_size was probably meant as megabytes.
_MIN_PARTITION_BYTES = 1000


class OpenedTable(NamedTuple):
    """Files opened as a Dask DataFrame, plus a way to read their values without conversion.

    - ``partitions``: for each partition of ``frame``, the parts of files that it is read from.
    - ``read_verbatim``: a function of ``(partitions[i], columns)`` that reads those columns of
      partition i, in dtypes that preserve the values exactly as they were written.
    """

    frame: Any
    partitions: Sequence[FilePartition[Any]]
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
    if suffix in (*_TABLES, TEXT_SUFFIX):
        return True
    filesystem, path = open_filesystem(url)
    if is_glob(path):
        return True
    filesystem.invalidate_cache()
    is_folder = filesystem.isdir(path) and not filesystem.exists(f"{path}/zarr.json")
    suffixes = (*_TABLES, TEXT_SUFFIX, *COMPRESSIONS)
    names = filesystem.find(path) if is_folder else []
    return any(name.lower().endswith(suffixes) or HIVE_NAME.search(name) for name in names)


@ordering_catchers
def read_frame(
    source: Any,
    *,
    filters: Filters | None = None,
    version: int | None = None,
    partition_size: int | str | None = None,
    dtype: Any = None,
    sep: str | None = None,
    decimal: str | None = None,
    thousands: str | None = None,
    encoding: str | None = None,
    na_values: Sequence[str] = (),
    header: bool | None = None,
    names: Sequence[str] | None = None,
    skiprows: int | None = None,
    quotechar: str | None = None,
    storage_options: Mapping[str, Any] | None = None,
) -> Any:
    r"""Read CSV files, Parquet files, a Delta table or a dataset as a Dask DataFrame.

    The files are listed now, large ones are split, and tiny neighbors are merged into partitions of
    up to 4 MB. A column that some files lack is missing in their rows, with a warning. As in
    pandas, a second CSV column named ``a`` becomes ``a.1``.

    A named index that Parquet files store is kept. Otherwise the rows get unique, increasing
    labels, with known divisions. These may have gaps, and a call with other files or arguments may
    label a row differently.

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
        directory of a Delta table is read in the order of its appends, and needs the extra
        ``delta``. The store of a dataset gives `Dataset.to_frame`, and takes ``filters`` and
        ``dtype``.
    filters : list of tuple, or list of such lists, optional
        The rows to read, as in `pandas.read_parquet`: those that meet every ``(column, operator,
        value)`` of the list, or of any one of several lists. The operators are ``==``, ``!=``,
        ``<``, ``<=``, ``>``, ``>=``, ``in`` and ``not in``. Text such as ``"2027-01-01"`` is read
        as the column's type. Folders, files and row groups that cannot match are not fetched.
    version : int, optional
        The version of a Delta table. The default is the current one.
    partition_size : int or str, optional
        The memory that a partition should take at most, in bytes or as in ``"64 MB"``. It is
        estimated from samples. Up to 64 small files are merged to reach it.
    dtype : type or dict of str to type, optional
        Types of some or all columns, as in `pandas.read_csv`. If every column has a type,
        uncompressed CSV files are not scanned, so a row of totals is not noticed.
    sep, decimal, thousands, encoding : str, optional
        The column separator, decimal mark, thousands separator and encoding of CSV files. By
        default, ``sep`` and ``encoding`` are detected per file, and ``decimal`` and ``thousands``
        per column. Text that is not UTF-8 and has no byte order mark gets a guessed code page, with
        a warning.
    na_values : sequence of str or numbers
        Additional values to treat as missing, in all columns.
    header : bool, optional
        Whether the table in a CSV file begins with the names of its columns. By default it must,
        unless ``names`` is given, and a first row that does not look so raises an error.
    names : sequence of str, optional
        The names of all columns of CSV files. Without a header, the default is "0", "1" and so on.
    skiprows : int, optional
        How many lines come before the table. By default they are detected, with a warning.
    quotechar : {'"', "'", ""}, optional
        The mark that encloses values, or "" if the file quotes nothing. By default it is detected.
    storage_options : dict, optional
        Filesystem options for URLs, such as ``{"key": ..., "secret": ...}``.

    Returns
    -------
    dask DataFrame
        A lazy DataFrame with the matching rows of all files.

    Raises
    ------
    IngestError
        If files are missing or malformed, their columns conflict, or values cannot be converted to
        ``dtype``. If a CSV file's dialect or header is ambiguous. If a directory has rows that
        would be left out. For Iceberg and Hudi tables, and Delta tables with column mapping.
        If a filter has an unknown column or a value of the wrong type, or selects only files that
        leave the decimal mark open. If ``version`` does not exist or was vacuumed. When the rows
        are computed, if a file has changed or vanished since this call.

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
    row_filter = parse_filters(filters)
    partition_bytes = None if partition_size is None else _parse_size(partition_size)
    options = CsvOptions(
        sep=sep,
        decimal=decimal,
        thousands=thousands,
        encoding=encoding,
        na_values=na_values,
        header=header,
        names=names,
        skiprows=skiprows,
        quotechar=quotechar,
        partition_bytes=partition_bytes,
    )
    dataset = open_if_dataset(source, storage_options)
    if dataset is None:
        kind, files = list_files(source, None, storage_options, version, row_filter)
        return open_tables(kind, files, options, dtype, row_filter).frame
    options.require_defaults("a dataset")
    if version is not None or partition_size is not None:
        raise IngestError(
            f"version and partition_size are for files, and {dataset.url} is a dataset: leave "
            "them out, and change its blocks with Dataset.repartition"
        )
    frame = read_table(dataset, row_filter)
    return frame if dtype is None else frame.astype(dtype)


def _parse_size(size: int | str) -> int:
    with suppress(ValueError, TypeError, AttributeError):
        if (size_bytes := parse_bytes(size)) >= _MIN_PARTITION_BYTES:
            return size_bytes
    raise IngestError(f"partition_size must be at least 1 kB, such as '64 MB', found {size!r}")


def open_for_model(
    model: object, source: object, row_filter: RowFilter = ALL_ROWS, **given: Any
) -> OpenedTable:
    """Open files for a fitted model, parsing them in the same way as its training data.

    ``given`` are `CsvOptions` that the user has chosen.
    """
    file_format, files = list_files(source, given=None, row_filter=row_filter)
    options = get_csv_options(model) if file_format == "csv" else CsvOptions()
    # The model may not even use the columns whose values a warning would quote.
    options = replace(options, quotes_values=False, **given)
    return open_tables(file_format, files, options, row_filter=row_filter)


def get_csv_options(model: Any) -> CsvOptions:
    """Return the CSV options that the first step of a fitted model recorded during training."""
    # Imported here because reading a table does not need scikit-learn, which is slow to import.
    from dask_dml._utils.pipelines import iter_unwrapped_steps

    first = next(iter_unwrapped_steps(model))
    options: CsvOptions = first._csv_options() if hasattr(first, "_csv_options") else CsvOptions()
    if (stored := getattr(first, "_raw_columns", None)) is None:
        return replace(options, known_names=list(getattr(first, "feature_names_in_", ())))
    return CsvOptions(
        known_names=stored.names,
        na_values=stored.na_values,
        as_text=list(stored.encoded),
        known_decimals=stored.decimals,
        warns=False,  # The model warns instead, and only about the columns that it uses.
    )


def open_tables(
    kind: Format,
    files: Sequence[File],
    options: CsvOptions,
    dtype: object = None,
    row_filter: RowFilter = ALL_ROWS,
) -> OpenedTable:
    """Open CSV or Parquet files; `read_frame` explains the arguments."""
    if kind == "svmlight":
        raise IngestError(f"{files[0].url} has no named columns: give svmlight files to ingest")
    if kind == "csv":
        return _open_csv(files, options, dtype, row_filter)
    options.require_defaults(kind)
    opened = _open_parquet(files, row_filter, options.partition_bytes)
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
            gaps.append(f"{name!r} in {shorten_text(describe_files(lacking), 50)}")
    if gaps:
        warn_of_data(
            f"some files lack columns that others have, so these values are missing: "
            f"{shorten_list(gaps, 2)}. If the files are not one table, read them separately"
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
    values = pa.chunked_array([[file.folders.get(name, "") for file in files]])
    return summarize_column(values, missing)


def _select_files(
    files: Sequence[File], row_filter: RowFilter, types: Mapping[str, ColumnType]
) -> list[File]:
    """Return the files whose directories, read with these types, do not rule out a match."""

    def parse(name: str, alike: Sequence[File]) -> pa.Array:
        text = pa.array([file.folders[name] or None for file in alike], pa.string())
        if (schema := alike[0].table_schema) is not None:
            return text.cast(schema.field(name).type)
        return pa.array(convert_column(text, types[name], f"column {name!r}"))

    selected: set[str] = set()
    for names, alike in group_by(files, lambda file: tuple(file.folders)).items():
        tested = {name: parse(name, alike) for name in row_filter.columns if name in names}
        # Such a folder rules nothing out. Its files may store the column in a better type.
        tested = {name: each for name, each in tested.items() if row_filter.can_compare(name, each)}
        selected.update(file.url for file in compress(alike, row_filter.match(tested, len(alike))))
    return [file for file in files if file.url in selected]


def _list_coarse_folders(
    kind: Format,
    stored: Iterable[tuple[File, Sequence[str]]],
    options: CsvOptions,
    row_filter: RowFilter,
) -> list[str]:
    """Return the filter's columns of which files store other values than their directories name.

    A folder "time=2027-01-01" may hold the times of a whole day, and so cannot rule out a match.
    ``stored`` has the columns of each file. Of those that store such a column, the largest is read.
    """
    candidates = [
        (file, repeated)
        for file, columns in stored
        if file.table_schema is None
        and (repeated := sorted(set(row_filter.columns).intersection(file.folders, columns)))
    ]
    if not candidates:
        return []
    file, names = max(candidates, key=lambda candidate: candidate[0].size_bytes)
    frame = open_tables(kind, [file], replace(options, warns=False)).frame
    (rows,) = compute(
        frame.reset_index()[names].drop_duplicates(split_out=1).head(2, compute=False)
    )

    def is_exact(name: str) -> bool:
        as_folder = parse_filters([(name, "in", [file.folders[name] or None])])
        with suppress(IngestError):  # The folder's value may not even have the column's type.
            return len(rows) == 1 and bool(
                as_folder.match({name: pa.array(rows[name].astype(object))}, 1)[0]
            )
        return False

    return [name for name in names if not is_exact(name)]


def _refuse_guessed_decimals(types: Mapping[str, ColumnType], sep: str) -> None:
    """Raise IngestError for numbers such as 1,234, whose meaning the skipped files might settle."""
    guessed = [
        name
        for name, chosen in types.items()
        if chosen.notation.is_guess and not (chosen.is_plain and sep == ",")
    ]
    if guessed:
        raise IngestError(
            f"the files that the filter selects leave the decimal mark of {list_few(guessed)} "
            "open: give read_frame or ingest decimal='.' if 1,234 is a whole number and 1.234 a "
            "fraction, and otherwise decimal=','"
        )


def _warn_of_guesses(scan: _CsvScan, options: CsvOptions) -> None:
    """Warn of the lines that are left out, and of guessed code pages."""
    parts = [*scan.heads, *scan.parts]

    def describe(selected: Sequence[CsvPart]) -> str:
        return shorten_text(describe_files(list({p.file.url: p.file for p in selected}.values())))

    if titled := [part for part in scan.heads if part.note]:
        note = shorten_text(titled[0].note, 80)
        warn_of_data(
            f"{describe(titled)}: lines before the names are left out: {note!r}. Pass skiprows=... "
            "to confirm that, or sep=... if the first line is the header"
        )
    if summed := [part for part in parts if part.totals]:
        warn_of_data(f"{describe(summed)}: a last row of totals is left out: {summed[0].totals!r}")
    guessed = [part for part in parts if not (options.encoding or part.encoding.startswith("utf"))]
    for encoding, alike in group_by(guessed, lambda part: part.encoding).items():
        warn_of_data(
            f"{describe(alike)}: the text is not UTF-8, so its code page is guessed. Pass "
            f"encoding={encoding!r} to read_frame or ingest if that is right, or else another"
        )


def _open_csv(
    files: Sequence[File], options: CsvOptions, dtype: object, row_filter: RowFilter
) -> OpenedTable:
    """Open CSV files. They are scanned first, unless the dtypes of all columns are given."""
    import dask.dataframe as dd

    # A filter compares numbers and dates as such, even if a model wants their text.
    as_text = set(options.as_text).difference(row_filter.columns)
    filter_options = replace(options, as_text=as_text, categorical=(), warns=False)
    choose_filter_types = partial(
        _choose_csv_types, files, row_filter.columns, filter_options, dtype
    )
    folder_types = choose_filter_types(_CsvScan([], [], {}))
    selected = _select_files(files, row_filter, folder_types)
    is_large = sum(file.text_bytes for file in selected) > csv_files.PART_BYTES
    cache = DecodedParts() if is_large else None
    # If no file can match, one must still tell the columns.
    scan = _scan_csv(selected or files[-1:], filter_options, dtype, cache)
    if len(selected) < len(files):
        stored = ((head.file, head.names) for head in scan.heads)
        if coarse := _list_coarse_folders("csv", stored, filter_options, row_filter):
            selected = _select_files(files, row_filter.without(coarse), folder_types)
            scan = _scan_csv(selected or files[-1:], filter_options, dtype, cache)
    heads = scan.heads
    _warn_of_guesses(scan, options)
    _check_headers(heads)
    names = _unite_columns([head.file for head in heads], [head.columns for head in heads])
    row_filter.check_columns(names)

    given_dtypes = _collect_given_dtypes(dtype, names, options)
    unknown = [name for name in given_dtypes if name not in names]
    if unknown:
        raise IngestError(f"dtype: there is no column {unknown[0]!r}, but {shorten_list(names)}")
    column_types = _choose_csv_types(files, names, options, dtype, scan)
    if options.warns and 0 < len(selected) < len(files):
        _refuse_guessed_decimals(column_types, heads[0].dialect.sep)

    read = csv_files.read_csv
    arguments: dict[str, Any] = {
        "types": column_types,
        "attrs": as_attrs({name: chosen.notation for name, chosen in column_types.items()}),
        "row_filter": row_filter,
        "filter_types": choose_filter_types(scan),
        "cache": cache,
    }
    partitions, divisions = plan_partitions(scan.parts if selected else [], heads[0].part_bytes)
    meta = read(FilePartition(()), names, **arguments)
    frame = dd.from_map(
        read, partitions, columns=names, meta=meta, divisions=divisions, **arguments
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
    verbatim: dict[str, Any] = arguments | {"types": verbatim_types, "attrs": {}}
    return OpenedTable(frame, partitions, partial(read, **verbatim))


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


def _scan_csv(
    files: Sequence[File], options: CsvOptions, dtype: object, cache: DecodedParts | None
) -> _CsvScan:
    """Split CSV files into byte ranges, and summarize the columns that have no given type."""
    with using_cluster():
        return scan_files(partial(_scan_csv_files, options, dtype, cache), files)


def _scan_csv_files(
    options: CsvOptions, dtype: object, cache: DecodedParts | None, files: Sequence[File]
) -> _CsvScan:
    """Download small files at once, but parse them in turn, since a task has one thread's CPU."""
    scan = _CsvScan([], [], {})
    # Most of the cost of summarizing a short column is fixed, so small files share it.
    waiting: list[pa.Table] = []
    waiting_bytes = 0.0
    part_bytes = options.partition_bytes or csv_files.PART_BYTES
    text_bytes = min(sum(file.text_bytes for file in files), part_bytes)
    with (
        declaring_memory(csv_files.MEMORY_FACTOR * text_bytes),
        closing(Sniffer(options)) as sniffer,
    ):
        contents = map_files(File.download, files) if len(files) > 1 else [b""]
        for file, content in zip(files, contents, strict=True):
            with open_csv(file, content) as raw:
                head = csv_files.read_head(file, raw, sniffer, options)
                scan.heads.append(head)
                untyped = _list_untyped(head, options, dtype)
                if head.is_seekable and not untyped:
                    scan.parts.extend(csv_files.split_file(head))
                    continue
                for part, text in csv_files.scan_file(head, raw, options, cache):
                    scan.parts.append(part)
                    waiting.append(text.select(untyped))
                    waiting_bytes += part.decoded_bytes
                    if waiting_bytes >= MERGED_BYTES:
                        scan += _summarize_tables(waiting, options)
                        waiting = []
                        waiting_bytes = 0.0
        return scan + _summarize_tables(waiting, options)


def _list_untyped(head: CsvPart, options: CsvOptions, dtype: object) -> list[str]:
    typed = _collect_given_dtypes(dtype, head.columns, options)
    return [name for name in head.columns if name not in typed]


def _summarize_tables(tables: Sequence[pa.Table], options: CsvOptions) -> _CsvScan:
    # A column that a table lacks is null, and nulls are not counted.
    text = pa.concat_tables(tables or [pa.table({})], promote_options="default")
    summaries = {name: summarize_column(text[name], options.missing) for name in text.column_names}
    return _CsvScan([], [], summaries)


def _choose_csv_types(
    files: Sequence[File], names: list[str], options: CsvOptions, dtype: object, scan: _CsvScan
) -> dict[str, ColumnType]:
    """Infer the types that are not given, and warn of text that looks like numbers or dates.

    The directories of all ``files`` count, whether or not they were scanned.
    """
    given = _collect_given_dtypes(dtype, names, options)
    given_types = {name: _make_column_type(given[name], options) for name in given if name in names}
    stored = {head.file.url: set(head.names) for head in scan.heads}

    def lacks(file: File, name: str) -> bool:
        return name not in stored[file.url] if file.url in stored else name in file.folders

    summaries = {
        name: scan.summaries.get(name, TextSummary()) for name in names if name not in given
    }
    for name in summaries:
        if lacking := [file for file in files if lacks(file, name)]:
            summaries[name] += _summarize_folders(lacking, name, options.missing)
    are_commas_separators = all(head.dialect.sep == "," for head in scan.heads)
    types, doubts = choose_types(summaries, options, are_commas_separators)
    if not options.quotes_values:
        doubts = dict.fromkeys(doubts, "it resembles numbers or dates; read_frame tells why")
    if doubts and options.warns:
        title = (
            f"{shorten_text(describe_files(files))}: some columns stay text. Where that is right, "
            f"pass dtype={{{shorten_reprs(list(doubts)[:1])}: str}}."
        )
        warn_of_data(summarize_columns(doubts, title))
    return given_types | types


def _open_parquet(
    files: Sequence[File], row_filter: RowFilter, part_bytes: int | None
) -> OpenedTable:
    """Open Parquet files with one common schema."""
    import dask.dataframe as dd

    in_folders = dict.fromkeys(name for file in files for name in file.folders)
    folder_types = _infer_folder_types(files, list(in_folders))
    footers = _read_selected_footers(files, row_filter, folder_types, part_bytes)
    stored = [footer.columns for footer in footers]
    folder_types = without_keys(folder_types, set(chain.from_iterable(stored)))
    exact = parquet.unify_footers(footers, folder_types)
    names = _unite_columns([footer.file for footer in footers], stored)
    row_filter.check_columns(names)
    names = [name for name in names if name != exact.index]

    schema = parquet.with_pandas_types(exact, footers)
    read = parquet.read_parquet
    filtering: dict[str, Any] = {
        "row_filter": row_filter,
        "filter_schema": parquet.make_filter_schema(schema, exact, row_filter.columns),
        "cache": DecodedParts(),
    }
    parts = [part for footer in footers for part in footer.parts]
    partitions, divisions = plan_partitions(parts, part_bytes)
    frame = dd.from_map(
        read,
        partitions,
        columns=names,
        schema=schema,
        meta=clear_known_categories(read(FilePartition(()), names, schema, **filtering)),
        divisions=divisions if schema.index is None else None,
        **filtering,
    )
    as_written = {name: keep_verbatim(chosen) for name, chosen in folder_types.items()}
    verbatim = replace(exact, categorical=(), of_folders=as_written)
    return OpenedTable(frame, partitions, partial(read, schema=verbatim, **filtering))


def _read_selected_footers(
    files: Sequence[File],
    row_filter: RowFilter,
    folder_types: Mapping[str, ColumnType],
    part_bytes: int | None,
) -> list[parquet.Footer]:
    """Read the footers of the files that may match, or else of one that tells the columns."""
    selected = _select_files(files, row_filter, folder_types)
    footers = read_footers(selected or files[-1:], row_filter, part_bytes)
    # Some writers store a partition's column too, and "shop=7" may then turn out to be text.
    stored_as_text = footers[0].text_columns & folder_types.keys()
    corrected = {**folder_types, **dict.fromkeys(stored_as_text, VERBATIM)}
    if stored_as_text and _select_files(files, row_filter, corrected) != selected:
        return _read_selected_footers(files, row_filter, corrected, part_bytes)
    if len(selected) < len(files):
        stored = ((footer.file, footer.columns) for footer in footers)
        if coarse := _list_coarse_folders("parquet", stored, CsvOptions(), row_filter):
            selected = _select_files(files, row_filter.without(coarse), folder_types)
            footers = read_footers(selected or files[-1:], row_filter, part_bytes)
    return footers if selected else [replace(footers[0], parts=[])]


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


def read_footers(
    files: Iterable[File], row_filter: RowFilter = ALL_ROWS, part_bytes: int | None = None
) -> list[parquet.Footer]:
    """Read the footers of Parquet files, on the workers if there are any."""
    read = partial(parquet.read_footers, row_filter=row_filter, part_bytes=part_bytes)
    return scan_files(read, files, count_bytes=lambda file: 0)


def scan_files(
    scan: Callable[[Sequence[File]], Scan],
    files: Iterable[File],
    count_bytes: Callable[[File], float] = lambda file: file.text_bytes,
) -> Scan:
    """Sum ``scan(batch)`` over batches of files. ``count_bytes`` says how much it reads of one."""
    listed = list(files)
    sizes_bytes = [max(count_bytes(file), parquet.FOOTER_BYTES) for file in listed]
    tasks = []
    for span in group_neighbors(sizes_bytes, max_size=_SCAN_BYTES):
        batch = listed[span]
        # The key names the file, in case the task kills its workers.
        key = key_about("scan", f"file {describe_files(batch)}")
        tasks.append(delayed(partial(scan, batch), pure=False)(dask_key_name=key))
    total: Scan = compute_sum(tasks)
    return total
