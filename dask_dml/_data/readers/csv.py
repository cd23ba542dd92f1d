"""Reads CSV files as parts of one table, with the same column types in all files.

The dialect and the encoding are detected separately for each file.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby, pairwise
from types import MappingProxyType
from typing import IO, Any, NamedTuple

import pandas as pd
import pyarrow as pa
import pyarrow.csv

from dask_dml._data.collections.file_parts import CsvPart, File, FilePartition
from dask_dml._data.memory.task_gate import declaring_memory
from dask_dml._data.readers import csv_stream
from dask_dml._data.readers.csv_text import check_quotes, standardize
from dask_dml._data.readers.decoded_parts import DecodedParts, name_part
from dask_dml._data.readers.dialect import Sniffer, guess_code_page
from dask_dml._data.readers.file_schema import (
    ARROW_TYPES,
    VERBATIM,
    ColumnType,
    CsvOptions,
    convert_column,
)
from dask_dml._data.readers.totals import ends_in_totals
from dask_dml._data.values.filters import ALL_ROWS, RowFilter
from dask_dml._data.values.parse_text import FALSE, TRUE
from dask_dml._utils.objects import shorten_text
from dask_dml._utils.resources import release_arrow_memory
from dask_dml._utils.spelling import match_spellings
from dask_dml.errors import IngestError

# By default, a part has about this many bytes.
PART_BYTES = 24 * 2**20
# A task that parses a part, and then works on its rows, takes this many times its size.
MEMORY_FACTOR = 8
# Arrow parses text faster in blocks of this size, which stay in the CPU cache.
_BLOCK_BYTES = 2**21
# In memory, a value takes at most this much more than its text.
_VALUE_BYTES = 8
_EXCERPT_CHARS = 60


def read_head(file: File, raw: IO[bytes], sniffer: Sniffer, options: CsvOptions) -> CsvPart:
    """Detect a file's encoding, dialect and header; return a `CsvPart` for the whole file."""
    part, head, is_whole = csv_stream.read_head(file, raw, options.encoding)
    if options.encoding is None:
        part = _settle_encoding(part, head)
    encoding = "utf-8" if part.is_wide else part.encoding
    layout = sniffer.detect_layout(head, is_whole, encoding, file.url)
    spellings = match_spellings(layout.names, options.known_names)
    part_bytes = None
    if options.partition_bytes:
        line_bytes = len(head) / max(head.count(b"\n"), 1)
        max_row_bytes = line_bytes + _VALUE_BYTES * (len(layout.names) + 1)  # with the index
        part_bytes = math.ceil(options.partition_bytes * line_bytes / max_row_bytes)
    return replace(
        part,
        dialect=layout.dialect,
        names=tuple(spellings.get(name, name) for name in layout.names),
        start=layout.start,
        note=layout.note,
        part_bytes=part_bytes,
    )


def _settle_encoding(part: CsvPart, content: bytes) -> CsvPart:
    """Guess the code page of a file whose first text beyond ASCII is not UTF-8."""
    try:
        content.decode()
    except UnicodeDecodeError:
        return replace(part, encoding=guess_code_page(content))
    return part


def split_file(whole: CsvPart) -> list[CsvPart]:
    """Split a seekable file into byte ranges of about the size of a part, without reading it."""
    n_bytes = whole.file.size_bytes
    part_bytes = whole.part_bytes or PART_BYTES
    if n_bytes <= part_bytes:
        return [whole]
    edges = [*range(whole.start, n_bytes, part_bytes), n_bytes]
    return [replace(whole, start=start, end=end) for start, end in pairwise(edges)]


def scan_file(
    whole: CsvPart, raw: IO[bytes], options: CsvOptions, cache: DecodedParts | None = None
) -> Iterator[tuple[CsvPart, pa.Table]]:
    """Split a file into parts at row boundaries, and yield each with the text of its columns."""
    # Once there has been UTF-8 beyond ASCII, other bytes mean that the file is corrupt.
    is_encoding_open = options.encoding is None and whole.encoding == "utf-8"
    encoding = whole.encoding
    pieces = csv_stream.cut_at_rows(whole, raw, whole.part_bytes or PART_BYTES)
    for byte_range, content, is_last in pieces:
        part = replace(byte_range, encoding=encoding)
        if is_encoding_open and not content.isascii():
            part = _settle_encoding(part, content)
            encoding = part.encoding
            is_encoding_open = False
        table = _parse_as_text(_standardize(content, part), part)
        may_have_totals = is_last and options.max_sniffed_rows is None
        if may_have_totals and ends_in_totals(table, _reread_before(part, whole, raw)):
            totals = ", ".join(column[-1].as_py() for column in table.columns)
            part = replace(part, totals=shorten_text(totals, _EXCERPT_CHARS))
            table = table[:-1]
        part = replace(part, n_rows=table.num_rows)
        if cache is not None:
            cache.put(name_part(part.file, part.start), table)
        yield part, table


def _reread_before(last: CsvPart, whole: CsvPart, raw: IO[bytes]) -> Iterator[pa.Table]:
    """Yield the text of a file's parts before the last one."""
    if last.start > whole.start:
        pieces = csv_stream.cut_at_rows(whole, raw, whole.part_bytes or PART_BYTES)
        for byte_range, content, is_last in pieces:
            if not is_last:
                part = replace(byte_range, encoding=last.encoding)
                yield _parse_as_text(_standardize(content, part), part)


def read_csv(
    partition: FilePartition[CsvPart],
    columns: Sequence[str],
    types: Mapping[str, ColumnType],
    attrs: Mapping[Any, str],
    row_filter: RowFilter = ALL_ROWS,
    filter_types: Mapping[str, ColumnType] = MappingProxyType({}),
    cache: DecodedParts | None = None,
) -> pd.DataFrame:
    """Read some columns of the rows that match a filter, which has types of its own."""
    with declaring_memory(MEMORY_FACTOR * partition.decoded_bytes):
        texts = partition.fetch(partial(_fetch_text, cache))
        if cache is not None:
            texts = list(map(partial(_keep_parsed, cache), partition.parts, texts))
        frame = _build_frame(partition.parts, texts, {name: types[name] for name in columns})
        if not row_filter.keeps_all:
            tested = _build_frame(partition.parts, texts, filter_types)
            arrays = {name: pa.array(tested[name]) for name in filter_types}
            frame = frame.loc[row_filter.match(arrays, len(frame))]
    frame.attrs.update(attrs)
    del texts
    release_arrow_memory()
    return frame


def _fetch_text(cache: DecodedParts | None, part: CsvPart) -> bytes | pa.Table:
    """Return a part's columns of text if they are cached, and else its standardized bytes."""
    text = None if cache is None else cache.get(name_part(part.file, part.start))
    if text is None:
        with part.file.explain_errors():
            text = _standardize(csv_stream.read_bytes(part, cache), part)
    part.file.check_unchanged()
    return text


def _keep_parsed(cache: DecodedParts, part: CsvPart, text: bytes | pa.Table) -> pa.Table:
    if not isinstance(text, bytes):
        return text
    with part.file.explain_errors():
        table = _parse_as_text(text, part)
    cache.put(name_part(part.file, part.start), table)
    return table


class _ParsedPart(NamedTuple):
    url: str
    table: pa.Table
    labels: pd.RangeIndex


def _build_frame(
    parts: Sequence[CsvPart], texts: Sequence[bytes | pa.Table], types: Mapping[str, ColumnType]
) -> pd.DataFrame:
    if not parts:
        return pd.DataFrame({name: pd.Series(dtype=types[name].dtype) for name in types})
    parsed = (_parse_part(part, text, types) for part, text in zip(parts, texts, strict=True))
    # Most of the cost of converting a short column is fixed, so files that are alike share it.
    runs = groupby(parsed, key=lambda piece: piece.table.schema)
    return pd.concat([_convert_parts(list(pieces), types) for _, pieces in runs])


def _parse_part(
    part: CsvPart, text: bytes | pa.Table, types: Mapping[str, ColumnType]
) -> _ParsedPart:
    """Parse the columns in ``types``, and add those that come from Hive partition directories."""
    stored_types = {name: types[name] for name in types if name in part.names}
    if isinstance(text, bytes):
        with part.file.explain_errors():
            table = _parse_typed(text, part, stored_types)
    else:
        table = text.select(list(stored_types))
    for name in types.keys() - stored_types:
        value = pa.scalar(part.file.folders.get(name, ""), pa.string())
        table = table.append_column(name, pa.repeat(value, table.num_rows))
    labels = pd.RangeIndex(part.first_label, part.first_label + table.num_rows)
    return _ParsedPart(part.file.url, table.combine_chunks(), labels)


def _convert_parts(pieces: Sequence[_ParsedPart], types: Mapping[str, ColumnType]) -> pd.DataFrame:
    first, *others = pieces
    table = pa.concat_tables(piece.table for piece in pieces)
    try:
        converted = {
            name: convert_column(table[name], wanted, f"column {name!r} of {first.url}").array
            for name, wanted in types.items()
        }
    except IngestError:
        if not others:
            raise
    else:
        labels = first.labels.append([piece.labels for piece in others])
        return pd.DataFrame(converted, labels, copy=False)
    # One at a time, the error names the right file.
    return pd.concat([_convert_parts([piece], types) for piece in pieces])


def _standardize(content: bytes, part: CsvPart) -> bytes:
    """Convert a part's bytes to UTF-8 that Arrow can parse, and check its quotes."""
    is_utf8 = part.is_wide or content.isascii()
    text = standardize(content if is_utf8 else content.decode(part.encoding).encode(), part.dialect)
    check_quotes(text, part.dialect, len(part.names), part.file.url)
    return text


def _parse_as_text(text: bytes, part: CsvPart) -> pa.Table:
    return _parse(text, part, dict.fromkeys(part.columns, VERBATIM)).select(part.columns)


def _parse_typed(text: bytes, part: CsvPart, types: Mapping[str, ColumnType]) -> pa.Table:
    if not part.totals:
        try:
            return _parse(text, part, types)
        except pa.ArrowInvalid as error:
            if "conversion error" not in str(error):
                raise
    # Arrow cannot parse numbers such as "+5", so read them as strings and convert later.
    return _parse(text, part, dict.fromkeys(types, VERBATIM))


def _parse(text: bytes, part: CsvPart, types: Mapping[str, ColumnType]) -> pa.Table:
    """Parse the columns in ``types`` into an Arrow table, without the row of totals.

    Arrow converts the columns whose type has ``is_plain`` set. The others are read as strings.
    """
    parsed_as = {
        name: ARROW_TYPES[wanted.kind] if wanted.is_plain else pa.string()
        for name, wanted in types.items()
    }
    if "" in part.names:
        parsed_as[""] = pa.null()  # makes any value after the trailing separator an error
    if not text.lstrip(b"\r\n"):  # Arrow refuses text without rows.
        return pa.table({name: pa.array([], dtype) for name, dtype in parsed_as.items()})
    dialect = part.dialect
    try:
        table = pyarrow.csv.read_csv(
            pa.BufferReader(text),
            pyarrow.csv.ReadOptions(
                use_threads=False,
                block_size=_choose_block_bytes(text, dialect.quote),
                column_names=part.names,
            ),
            pyarrow.csv.ParseOptions(
                delimiter=dialect.sep,
                quote_char=dialect.quote or False,
                escape_char=dialect.has_backslashes and "\\",
                newlines_in_values=True,
            ),
            pyarrow.csv.ConvertOptions(
                include_columns=list(parsed_as),
                column_types=parsed_as,
                null_values=["", *{mark for wanted in types.values() for mark in wanted.marks}],
                true_values=TRUE,
                false_values=FALSE,
            ),
        )
    except pa.ArrowInvalid as error:
        if "conversion error to null" in str(error):
            raise IngestError(
                f"{part.file.url} has a value in a last column without a name: name that column, "
                "or pass header=True with names=[...] for all columns"
            ) from None
        _, is_irregular, details = str(error).partition("Expected ")
        if not is_irregular:
            raise
        raise IngestError(
            f"{part.file.url} is cut off, or has a row of another length. Expected {details:.150}"
            ": complete short rows and remove notes below the table, or pass another sep=... or "
            "quotechar=..."
        ) from None
    return table[:-1] if part.totals else table


def _choose_block_bytes(text: bytes, quote: str) -> int:
    """Return the size of Arrow's blocks. It fails on longer rows, and may alter quoted breaks."""
    starts = range(0, len(text) - _BLOCK_BYTES, _BLOCK_BYTES)
    has_short_lines = all(text.find(b"\n", start, start + _BLOCK_BYTES) >= 0 for start in starts)
    has_quotes = bool(quote) and quote.encode() in text
    return _BLOCK_BYTES if has_short_lines and not has_quotes else len(text) + 1
