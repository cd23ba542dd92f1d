"""Reads CSV files as parts of one table, with the same column types in all files.

The separator and the encoding are detected separately for each file.
"""

from __future__ import annotations

import codecs
import csv
import math
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from io import SEEK_END, StringIO
from itertools import count, groupby, islice, pairwise
from types import MappingProxyType
from typing import IO, Any, NamedTuple
from zipfile import ZipFile

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.csv
from numpy.typing import NDArray

from dask_dml._partitions.collections.file_parts import CsvPart, File, FilePartition
from dask_dml._partitions.values.filters import ALL_ROWS, RowFilter
from dask_dml._partitions.values.parse_text import FALSE, TRUE
from dask_dml._tables.readers.file_schema import (
    VERBATIM,
    ColumnType,
    CsvOptions,
    convert_column,
)
from dask_dml._utils.resources import release_arrow_memory
from dask_dml.errors import IngestError

# Text that is not valid UTF-8 is assumed to be in the western European Windows encoding, which
# covers nearly all of latin-1.
FALLBACK_ENCODING = "cp1252"
# By default, a part has about this many bytes. Parsing one takes five times as much.
PART_BYTES = 24 * 2**20
# The column names and separator are detected from at most this many leading bytes and rows.
_HEAD_BYTES = 2**20
_HEAD_ROWS = 100
# The end of a line is looked for in steps of this size.
_LINE_BYTES = 2**16
# Arrow parses text faster in blocks of this size, which stay in the CPU cache.
_BLOCK_BYTES = 2**21
# In memory, a value takes at most this much more than its text.
_VALUE_BYTES = 8
_SEPARATORS = (",", ";", "\t", "|")
# Patterns for the first bytes of a file, which identify encodings that are not ASCII-compatible.
# The utf-16-le and utf-16-be patterns are for files without a byte order mark. They assume that the
# first character is a Latin letter.
_ENCODING_SIGNATURES = {
    re.compile(rb"\xff\xfe\0\0"): "utf-32",
    re.compile(rb"\xff\xfe|\xfe\xff"): "utf-16",
    re.compile(rb"[^\0]\0"): "utf-16-le",
    re.compile(rb"\0[^\0]"): "utf-16-be",
}
# Excel lets a file declare its separator in a first line such as "sep=;".
_SEP_LINE = re.compile("sep=(.)[\r\n]+")
# A field is probably not a column name if it is a number other than a year, or if it starts with
# whitespace, as happens when a sentence is split at its commas.
_NO_NAME = re.compile(r"(?!(19|20)\d\d$)[-+]?[\d.,]*\d|\s.*")


def open_csv(file: File, content: bytes = b"") -> AbstractContextManager[IO[bytes]]:
    """Open a CSV file's raw bytes. A compressed one is read from end to end, in small steps."""
    return file.open(PART_BYTES if file.is_compressed else _LINE_BYTES, content)


def read_head(file: File, raw: IO[bytes], options: CsvOptions) -> CsvPart:
    """Detect a file's encoding, separator and header; return a `CsvPart` for the whole file."""
    if file.path.lower().endswith(".zip"):
        _check_archive(file, raw)
    content = file.decompress(raw).read(_HEAD_BYTES)
    encoding, text = _decode_head(content, options.encoding)
    has_wide_characters = encoding.startswith(("utf-16", "utf-32"))
    # A seekable file can be split into parts at the line breaks in its raw bytes.
    is_seekable = not has_wide_characters and not file.is_compressed and b"\n" in content

    # Skip a byte order mark, blank lines and Excel's "sep=" line. `start` is the position in the
    # bytes `head` at which the remaining `text` begins.
    # If the file is not seekable, positions refer to its text after conversion to UTF-8.
    head = content if is_seekable else _plain_lines(text)
    start = len(head) - len(head.lstrip(codecs.BOM_UTF8 + b"\r\n"))
    text = text.lstrip("\ufeff\r\n")
    if not text:
        raise IngestError(f"{file.url} cannot be read: it is empty. Leave it out of the source")
    separators = list(_SEPARATORS)
    if sep_line := _SEP_LINE.match(text):
        start += sep_line.end()
        text = text[sep_line.end() :]
        separators = [sep_line[1]]
    if options.sep:
        separators = [options.sep]

    is_cut = len(content) == _HEAD_BYTES
    candidates = {sep: _first_rows(text, sep, is_cut) for sep in separators}
    sep = max(candidates, key=lambda candidate: _score_separator(*candidates[candidate]))
    n_preamble_rows, rows = candidates[sep]
    names = _name_columns(rows, sep, file.url)

    row_ends = start + _locate_row_ends(head[start:], sep)
    header_end = int(row_ends[n_preamble_rows]) if n_preamble_rows < len(row_ends) else len(head)
    part_bytes = None
    if options.partition_bytes:
        line_bytes = len(head) / max(len(row_ends), 1)
        max_row_bytes = line_bytes + _VALUE_BYTES * (len(names) + 1)  # with the index
        part_bytes = math.ceil(options.partition_bytes * line_bytes / max_row_bytes)
    return CsvPart(
        file,
        sep=sep,
        encoding=encoding,
        names=tuple(names),
        start=header_end,
        is_seekable=is_seekable,
        note=text.splitlines()[0] if n_preamble_rows else "",
        part_bytes=part_bytes,
    )


def _decode_head(content: bytes, given_encoding: str | None) -> tuple[str, str]:
    """Return the encoding and the text of a file's first bytes, which may end mid-character."""
    detected = (name for pattern, name in _ENCODING_SIGNATURES.items() if pattern.match(content))
    encoding = codecs.lookup(given_encoding or next(detected, "utf-8")).name
    try:
        return encoding, codecs.getincrementaldecoder(encoding)().decode(content)
    except UnicodeDecodeError:
        if given_encoding:
            raise
        return FALLBACK_ENCODING, content.decode(FALLBACK_ENCODING)


def _name_columns(rows: list[list[str]], sep: str, url: str) -> list[str]:
    """Return the column names, given the header and the first rows after it.

    If the rows end in a separator, the unnamed field after it gets the name "".
    """
    header, *body = rows
    names = [name.strip() for name in header]
    has_trailing_separator = bool(body) and not any(row[-1] for row in body)
    has_extra_field = {len(row) for row in body} == {len(names) + 1}
    if has_extra_field:
        if not has_trailing_separator:
            raise IngestError(
                f"{url} has {len(names)} names of columns, and {len(names) + 1} values in its "
                f"rows, such as {body[0][0]!r} to {body[0][-1]!r}: write a name for each "
                f"column, or pass another sep=... than {sep!r}"
            )
        names.append("")  # the rows have a trailing separator, but the header does not
    n_columns = len(names) - 1 if has_trailing_separator else len(names)
    for j in range(n_columns):
        if not names[j]:
            names[j] = f"Unnamed: {j}"  # as in pandas
    return _number_repeats(names)


def _number_repeats(names: Sequence[str]) -> list[str]:
    """Rename further columns named "a" to "a.1", "a.2" and so on, as pandas does."""
    given = set(names)
    unique: dict[str, None] = {}
    for name in names:
        if name in unique:
            numbered = (f"{name}.{number}" for number in count(1))
            name = next(each for each in numbered if each not in given and each not in unique)
        unique[name] = None
    return list(unique)


def _check_archive(file: File, raw: IO[bytes]) -> None:
    """Reject a zip archive with several files, because only the first one would be read."""
    with ZipFile(raw) as archive:
        names = [name for name in archive.namelist() if not name.startswith("__MACOSX")]
    if len(names) != 1:
        raise IngestError(f"{file.url} has {len(names)} files, such as {names[:2]}: unpack them")


def _plain_lines(text: str) -> bytes:
    """Encode text as UTF-8, converting classic Mac OS line endings to newlines."""
    return (text if "\n" in text else text.replace("\r", "\n")).encode()


def _first_rows(text: str, sep: str, is_cut: bool) -> tuple[int, list[list[str]]]:
    """Parse the start of a CSV file, and skip any preamble before the header.

    Returns the number of skipped rows, and a list of the header and the rows that follow it.
    ``is_cut`` is True if ``text`` is only the start of the file, so its last row may be incomplete.
    """
    rows: list[list[str]] = []
    with suppress(csv.Error):  # a field may exceed the csv module's size limit
        rows += islice(csv.reader(StringIO(text, newline=""), delimiter=sep), _HEAD_ROWS)
    may_end_mid_row = is_cut and len(rows) < _HEAD_ROWS
    if may_end_mid_row and len(rows) > 2:  # A header and one row are kept in any case.
        rows.pop()
    n_skipped = _count_preamble_rows(rows)
    return n_skipped, [row for row in rows[n_skipped:] if row]


def _count_preamble_rows(rows: list[list[str]]) -> int:
    """Count the rows before the header, such as a title or a blank line.

    Such rows fill at most their first cell. They count only if the next row looks like a header: it
    fills every cell and has no numbers other than years.
    """
    width_counts = Counter(len(row) for row in rows if row)
    usual_width = max(width_counts, key=lambda width: (width_counts[width], width), default=0)
    for n_before, row in enumerate(rows):
        is_full = len(row) == usual_width and all(row)
        if is_full:
            holds_data = any(map(_NO_NAME.fullmatch, row))
            return 0 if holds_data else n_before
        if len(row) > usual_width or any(row[1:]):
            return 0
    return 0


def _score_separator(n_skipped: int, rows: list[list[str]]) -> tuple[bool, bool, bool, int]:
    """Score a candidate separator by the ``rows`` that it produces; higher is better.

    The criteria, in order of priority, are: more than one column, the same number of fields in
    every row, no skipped rows before the header (``n_skipped``), and as many columns as possible.
    """
    n_names = len(rows[0]) if rows else 0
    widths = {len(row) for row in rows[1:]}
    # A trailing separator gives every row one more field than the header.
    is_regular = widths in (set(), {n_names}, {n_names + 1})
    return n_names > 1, is_regular, n_skipped == 0, n_names


def split_file(whole: CsvPart) -> list[CsvPart]:
    """Split a file into byte ranges of about the size of a part, without reading it."""
    n_bytes = whole.file.size_bytes
    part_bytes = whole.part_bytes or PART_BYTES
    if n_bytes <= part_bytes or not whole.is_seekable:
        return [whole]
    edges = [*range(whole.start, n_bytes, part_bytes), n_bytes]
    return [replace(whole, start=start, end=end) for start, end in pairwise(edges)]


def scan_file(
    whole: CsvPart, raw: IO[bytes], options: CsvOptions, columns: Collection[str]
) -> Iterator[tuple[CsvPart, pa.Table]]:
    """Split a file into parts at row boundaries, and yield each with the text of some columns."""
    as_text = {name: VERBATIM for name in whole.columns if name in columns}
    encoding = whole.encoding
    # We switch to the fallback encoding only if all earlier text was ASCII. Otherwise the file
    # really is UTF-8, and an error means that it is corrupt.
    can_fall_back = options.encoding is None and encoding == "utf-8"
    for byte_range, content in _cut(whole, whole.file.decompress(raw)):
        part = replace(byte_range, encoding=encoding)
        try:
            text = _as_utf8(content, part)
        except UnicodeDecodeError as error:
            if not (can_fall_back and content[: error.start].isascii()):
                raise
            encoding = FALLBACK_ENCODING
            part = replace(byte_range, encoding=encoding)
            text = _as_utf8(content, part)
        can_fall_back = can_fall_back and content.isascii()
        table = _parse(text, part, as_text)
        scanned = replace(part, n_rows=table.num_rows, scanned_bytes=len(text))
        yield scanned, table.select(list(as_text))


def _cut(whole: CsvPart, stream: IO[bytes]) -> Iterator[tuple[CsvPart, bytes]]:
    """Split a file at row boundaries, and yield each part with its bytes (at least one part)."""
    if not whole.is_seekable:
        yield whole, _read_content(whole, stream)
        return
    start = whole.start
    part_bytes = whole.part_bytes or PART_BYTES
    wanted_bytes = part_bytes
    file_bytes = stream.seek(0, SEEK_END)
    while True:
        # Find the end of the part's last line first, so that a single read suffices. Appending the
        # rest of that line afterwards would copy the whole buffer, which is slower than parsing it.
        end = min(_next_line_start(stream, start + wanted_bytes), file_bytes)
        stream.seek(start)
        content = stream.read(end - start)
        if end == file_bytes:
            yield replace(whole, start=start, end=start + len(content)), content
            return
        if b'"' in content:  # The last line break may be inside a quoted field.
            row_ends = _locate_row_ends(content, whole.sep)
            if len(row_ends) == 0:
                wanted_bytes *= 2
                continue
            content = content[: row_ends[-1]]
        yield replace(whole, start=start, end=start + len(content)), content
        start += len(content)
        wanted_bytes = part_bytes


def _next_line_start(stream: IO[bytes], offset: int) -> int:
    """Return the position of the first line that starts at or after ``offset``."""
    stream.seek(offset - 1)  # If this byte is a line break, the line starts right at `offset`.
    stream.readline()
    return int(stream.tell())


def _locate_row_ends(content: bytes, sep: str) -> NDArray[np.intp]:
    """Return the offset of the end of each row, ignoring line breaks inside quoted fields.

    ``content`` must start at the beginning of a row.
    """
    line_ends = np.flatnonzero(np.frombuffer(content, np.uint8) == ord("\n")) + 1
    n_quotes_before = np.searchsorted(_locate_quotes(content, sep), line_ends)
    return np.asarray(line_ends[n_quotes_before % 2 == 0])


def _locate_quotes(content: bytes, sep: str) -> NDArray[np.intp]:
    """Return the positions of the quotes that open and close fields.

    Quotes in an unquoted field, as in 12" x 8", are ignored. ``content`` must start with a row.
    """
    if b'"' not in content:
        return np.empty(0, np.intp)
    characters = np.frombuffer(content, np.uint8)
    quotes = np.flatnonzero(characters == ord('"'))
    # This table tells for each byte whether an opening quote may follow it.
    is_border = np.isin(np.arange(256), list(f'{sep}\r\n"'.encode()))

    def may_begin(positions: NDArray[np.intp]) -> NDArray[np.bool_]:
        is_after_border: NDArray[np.bool_] = is_border[characters[positions - 1]] | (positions == 0)
        return is_after_border

    # Usually, the quotes simply open and close fields in turn.
    if may_begin(quotes[::2]).all():
        return quotes
    return _drop_literal_quotes(content, quotes, is_after_border=may_begin(quotes))


def _drop_literal_quotes(
    content: bytes, quotes: NDArray[np.intp], is_after_border: NDArray[np.bool_]
) -> NDArray[np.intp]:
    """Go through the positions of all quotes, and keep those that open or close a field.

    ``is_after_border`` marks the quotes that start a line, or follow a separator or another quote.
    """
    delimiting: list[int] = []
    for position, may_open in zip(quotes.tolist(), is_after_border.tolist(), strict=True):
        is_inside = len(delimiting) % 2 == 1
        # In an escaped quote, as in "say ""hi""", we treat the first quote as closing the field and
        # the second as reopening it. A quote that follows a literal quote does not open a field.
        follows_delimiting = bool(delimiting) and delimiting[-1] == position - 1
        follows_quote = position > 0 and content[position - 1] == ord('"')
        follows_literal = follows_quote and not follows_delimiting
        if is_inside or (may_open and not follows_literal):
            delimiting.append(position)
    return np.array(delimiting, np.intp)


def read_csv(
    partition: FilePartition[CsvPart],
    columns: Sequence[str],
    types: Mapping[str, ColumnType],
    attrs: Mapping[Any, str],
    row_filter: RowFilter = ALL_ROWS,
    filter_types: Mapping[str, ColumnType] = MappingProxyType({}),
) -> pd.DataFrame:
    """Read some columns of the rows that match a filter, which has types of its own."""
    texts = partition.fetch(_fetch_text)
    frame = _build_frame(partition.parts, texts, {name: types[name] for name in columns})
    if not row_filter.keeps_all:
        tested = _build_frame(partition.parts, texts, filter_types)
        arrays = {name: pa.array(tested[name]) for name in filter_types}
        frame = frame.loc[row_filter.match(arrays, len(frame))]
    frame.attrs.update(attrs)
    release_arrow_memory()
    return frame


def _fetch_text(part: CsvPart) -> bytes:
    with open_csv(part.file) as raw:
        text = _as_utf8(_read_content(part, part.file.decompress(raw)), part)
    part.file.check_unchanged()
    return text


class _ParsedPart(NamedTuple):
    url: str
    table: pa.Table
    labels: pd.RangeIndex


def _build_frame(
    parts: Sequence[CsvPart], texts: Sequence[bytes], types: Mapping[str, ColumnType]
) -> pd.DataFrame:
    if not parts:
        return pd.DataFrame({name: pd.Series(dtype=types[name].dtype) for name in types})
    parsed = (_parse_part(part, text, types) for part, text in zip(parts, texts, strict=True))
    # Most of the cost of converting a short column is fixed, so files that are alike share it.
    runs = groupby(parsed, key=lambda piece: piece.table.schema)
    return pd.concat([_convert_parts(list(pieces), types) for _, pieces in runs])


def _parse_part(part: CsvPart, text: bytes, types: Mapping[str, ColumnType]) -> _ParsedPart:
    """Parse the columns in ``types``, and add those that come from Hive partition directories."""
    stored_types = {name: types[name] for name in types if name in part.names}
    with part.file.explain_errors():
        try:
            table = _parse(text, part, stored_types)
        except pa.ArrowInvalid as error:
            if "conversion error" not in str(error):
                raise
            # Arrow cannot parse numbers such as "+5", so read them as strings and convert later.
            table = _parse(text, part, dict.fromkeys(stored_types, VERBATIM))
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


def _read_content(part: CsvPart, stream: IO[bytes]) -> bytes:
    """Read the bytes of a part, or of the whole file if it is not seekable."""
    if not part.is_seekable:
        return bytes(stream.read())
    start = _next_line_start(stream, part.start)
    n_bytes = -1 if part.end is None else _next_line_start(stream, part.end) - start
    stream.seek(start)
    return bytes(stream.read(n_bytes))


def _as_utf8(content: bytes, part: CsvPart) -> bytes:
    """Convert the raw bytes from `_read_content` to UTF-8, keeping only those of ``part``.

    Raises UnicodeDecodeError if the content is not in the part's encoding.
    """
    if part.is_seekable:
        return content if content.isascii() else content.decode(part.encoding).encode()
    # The whole file was read, and the offsets of the part refer to its converted text.
    return _plain_lines(content.decode(part.encoding))[part.start : part.end]


def _parse(text: bytes, part: CsvPart, types: Mapping[str, ColumnType]) -> pa.Table:
    """Parse the columns in ``types`` into an Arrow table.

    Arrow converts the columns whose type has ``is_plain`` set. The others are read as strings.
    """
    arrow_type_of_kind = {
        "b": pa.bool_(),
        "i": pa.int64(),
        "u": pa.uint64(),
        "f": pa.float64(),
        "M": pa.timestamp("us"),
    }
    parsed_as = {
        name: arrow_type_of_kind[wanted.kind] if wanted.is_plain else pa.string()
        for name, wanted in types.items()
    }
    if "" in part.names:
        parsed_as[""] = pa.null()  # makes any value after the trailing separator an error
    _check_quotes_close(text, part)
    if not text.lstrip(b"\r\n"):  # Arrow refuses text without rows.
        return pa.table({name: pa.array([], dtype) for name, dtype in parsed_as.items()})
    return pyarrow.csv.read_csv(
        pa.BufferReader(text),
        pyarrow.csv.ReadOptions(
            use_threads=False, block_size=_choose_block_bytes(text), column_names=part.names
        ),
        pyarrow.csv.ParseOptions(delimiter=part.sep, newlines_in_values=True),
        pyarrow.csv.ConvertOptions(
            include_columns=list(parsed_as),
            column_types=parsed_as,
            null_values=["", *{mark for wanted in types.values() for mark in wanted.marks}],
            true_values=TRUE,
            false_values=FALSE,
        ),
    )


def _choose_block_bytes(text: bytes) -> int:
    """Return the size of Arrow's blocks. It fails on longer rows, and may alter quoted breaks."""
    starts = range(0, len(text) - _BLOCK_BYTES, _BLOCK_BYTES)
    has_short_lines = all(text.find(b"\n", start, start + _BLOCK_BYTES) >= 0 for start in starts)
    return _BLOCK_BYTES if has_short_lines and b'"' not in text else len(text) + 1


def _check_quotes_close(text: bytes, part: CsvPart) -> None:
    """Raise IngestError if the text ends inside a quoted field."""
    # Searching is faster than counting, and that is much faster than locating.
    if b'"' not in text or text.count(b'"') % 2 == 0:
        return
    quotes = _locate_quotes(text, part.sep)
    if len(quotes) % 2 == 1:
        excerpt = text[quotes[-1] :][:30].decode(errors="replace")
        raise IngestError(
            f"{part.file.url} has a quotation mark that nothing closes, in {excerpt!r}: all rows "
            "after it would be one value. Remove it; or, if it is closed in a later line, leave "
            "out dtype=..., and the file is read once to find its rows"
        )
