"""Finds how a CSV file is written: chardetng guesses its code page, and DuckDB its dialect.

DuckDB always has an answer, even for a damaged file, so we check that it gives a table.
"""

from __future__ import annotations

import codecs
import csv
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from io import StringIO
from itertools import count, pairwise, takewhile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import chardetng_py

from dask_dml._data.collections.file_parts import Dialect
from dask_dml._data.readers.csv_text import (
    check_quotes,
    locate_row_ends,
    notice_backslashes,
    standardize,
)
from dask_dml._data.readers.file_schema import CsvOptions
from dask_dml._data.values.parse_text import MISSING_MARKS
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import shorten_text, without_none
from dask_dml.errors import IngestError

_SEPARATORS = ",;\t|"
_SAMPLE_ROWS = 1_000
_MAX_NUL_FRACTION = 0.002  # Half of that of random bytes. Databases let a few through.
_MIN_ROWS = 6  # that show a column to have numbers
_MAX_TITLE_ROWS = 20  # that a spreadsheet has filled up with separators
_MAX_SKIPPED_ROWS = 100
_GUESSED_BYTES = 2**16
# The longer marks come first, since that of UTF-32 begins like that of UTF-16.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
# The web's names, which chardetng uses, stand for Microsoft's extensions of these code pages.
_CODECS = {"Shift_JIS": "cp932", "EUC-KR": "cp949", "Big5": "cp950", "windows-874": "cp874"}
# Excel lets a file declare its separator in a first line such as "sep=;".
_SEP_LINE = re.compile(rb"sep=(.)\r?\n")
_ONE_CELL = re.compile(rb'("[^"]*"|[^,;\t|]+)[,;\t|]*\s*')
_FRACTION = re.compile(r"[-+]?\d*[.,]\d+")
_NUMBER = re.compile(r"[-+]?[.,]?\d.*")
_FOREIGN_WORD = re.compile(rb"[\x80-\xff][A-Za-z\x80-\xff]|[A-Za-z][\x80-\xff]")
_BLANKS = MISSING_MARKS | {"\\N"}  # as databases write them
_YEAR = re.compile(r"(19|20)\d\d")


class Layout(NamedTuple):
    """What the start of a file says about its table."""

    dialect: Dialect
    names: list[str]  # The last is "" if the rows end in a separator.
    start: int  # the offset of the first row of values
    note: str  # the first line above the header, if there is one


def declared_encoding(start: bytes) -> str:
    """Return the encoding that a file's first bytes declare, or else UTF-8."""
    return next(
        (name for mark, name in _BYTE_ORDER_MARKS.items() if start.startswith(mark)), "utf-8"
    )


def guess_code_page(content: bytes) -> str:
    """Return the likeliest encoding of text that is not UTF-8. A lone "£" tells nothing."""
    foreign = (line for line in content.splitlines(keepends=True) if not line.isascii())
    telling = b"".join(filter(_FOREIGN_WORD.search, foreign))
    if not telling:
        return "cp1252"
    name = chardetng_py.detect(telling[:_GUESSED_BYTES].rpartition(b"\n")[0] or telling)
    return codecs.lookup(_CODECS.get(name, name)).name


class Sniffer:
    """Finds the layouts of files. Close it afterwards."""

    def __init__(self, options: CsvOptions) -> None:
        import duckdb  # Workers that read only Parquet do without its 30 MB.

        self._options = options
        self._database = duckdb.connect(config={"threads": 1})
        self._folder = TemporaryDirectory(prefix="dml-sniff-")

    def close(self) -> None:
        self._database.close()
        self._folder.cleanup()

    def detect_layout(self, head: bytes, is_whole: bool, encoding: str, url: str) -> Layout:
        """Return the layout of a file, given its first lines or, if ``is_whole``, all of them."""
        options = self._options
        if head.count(0) > 1 + _MAX_NUL_FRACTION * len(head):
            raise IngestError(
                f"{url} has NUL bytes, so it is binary, or text with two bytes for each letter: "
                "save it as CSV, or pass encoding='utf-16-le'"
            )
        start = len(codecs.BOM_UTF8) if head.startswith(codecs.BOM_UTF8) else 0
        sep = options.sep
        if sep_line := _SEP_LINE.match(head, start):
            start = sep_line.end()
            sep = sep or sep_line[1].decode(encoding)
        start += sum(map(len, head[start:].splitlines(keepends=True)[: options.skiprows or 0]))

        sample = _take_sample(head[start:], is_whole, sep, options)
        if not sample:
            raise IngestError(f"{url} cannot be read: it is empty. Leave it out of the source")
        text = sample.decode(encoding)
        sniffed = self._sniff(text, sep or _detect_european_separator(text))
        if sniffed is None:
            raise _explain_irregular_rows(text, sep or _SEPARATORS, url)
        dialect = _make_dialect(sniffed, text, options)
        rows = _split_rows(standardize(text.encode(), dialect).decode(), dialect)
        above = rows[: sniffed.n_skipped]
        table = rows[sniffed.n_skipped :]
        if not table:
            raise IngestError(
                f"{url} begins with a field of over {csv.field_size_limit():,} characters, which "
                "is too long for a name in the header: write short names in the first line"
            )
        if sep is None:
            _check_separator(text, table, dialect.sep, url)
        if above:
            _check_lines_above(above, table, sniffed.has_header, url)
        has_header = options.header
        if has_header is None:
            has_header = options.names is None
            _check_header(table, sniffed.has_header, has_header, url)
            _check_second_header(table, url)
        n_top_bytes = _skip_rows(head[start:], dialect, n_rows=len(above) + has_header)
        check_quotes(standardize(head[start:][:n_top_bytes], dialect), dialect, 1, url)
        names = _name_columns(table, has_header, options.names, url)
        return Layout(
            dialect, names, start + n_top_bytes, note=text.splitlines()[0] if above else ""
        )

    def _sniff(self, text: str, sep: str | None) -> _Sniffed | None:
        """Return DuckDB's answer, or None if no dialect gives all rows the same length."""
        import duckdb

        options = self._options
        path = Path(self._folder.name, "sample.csv")
        if not (options.quotechar or _has_single_quotes(text)):
            text = text.replace("'", "_")  # One title such as 'Salem' would make them quotes.
        n_bytes = path.write_bytes(re.sub(r"\r\n?", "\n", text).encode())
        given = {"delim": sep, "quote": options.quotechar, "skip": options.skiprows and 0}
        if options.quotechar == '"':
            plain = Dialect(sep or _SEPARATORS)
            given["escape"] = (
                "\\" if notice_backslashes(text.encode(), plain).has_backslashes else '"'
            )
        settings: dict[str, Any] = without_none(given) | {
            "comment": "",  # It would take a row that begins with "#1" for a comment.
            "auto_type_candidates": ["DOUBLE", "TIMESTAMP", "DATE", "VARCHAR"],
            "strict_mode": not options.quotechar,
            "max_line_size": n_bytes + 2,
            "hive_partitioning": False,
        }
        arguments = "".join(f", {name}=${name}" for name in settings)
        fields = "Delimiter, Quote, Escape, SkipRows, HasHeader"
        query = f"SELECT {fields} FROM sniff_csv($path{arguments})"
        try:
            (row,) = self._database.execute(query, {"path": str(path), **settings}).fetchall()
        except duckdb.InvalidInputException:
            return None
        return _Sniffed._make("" if value == "(empty)" else value for value in row)


class _Sniffed(NamedTuple):
    sep: str
    quote: str
    escape: str
    n_skipped: int
    has_header: bool


def _has_single_quotes(text: str) -> bool:
    """Whether most lines have a value in apostrophes, and none has one in quotation marks."""
    n_quoted = len(re.findall(r"(?m)^(.*[,;\t|] *)?'.*'", text))
    return 2 * n_quoted >= text.count("\n") and not re.search(r'(?m)(^|[,;\t|])"', text)


def _detect_european_separator(text: str) -> str | None:
    """Return the separator of numbers with decimal commas, which DuckDB would split at those."""
    first, _, rest = text.partition("\n")
    has_only_numbers = "," not in first and re.fullmatch(r"[-+\d,;\t\seE]*", rest) is not None
    return next((sep for sep in ";\t" if has_only_numbers and sep in first), None)


def _take_sample(head: bytes, is_whole: bool, sep: str | None, options: CsvOptions) -> bytes:
    """Return the first rows, without the separators with which a spreadsheet fills empty cells."""
    separators = sep or _SEPARATORS
    any_dialect = Dialect(separators, quote='"' if options.quotechar is None else options.quotechar)
    head = standardize(head, any_dialect)
    row_ends = locate_row_ends(head, any_dialect).tolist()
    if is_whole or not row_ends:
        row_ends.append(len(head))
    rows = [head[start:stop] for start, stop in pairwise([0, *row_ends[:_SAMPLE_ROWS]])]

    # Lines above the table have one cell, or an empty row below them.
    fillers = f"{separators}\r\n".encode()
    padded = list(takewhile(lambda row: row.rstrip(b"\r\n")[-1:] in fillers, rows))
    first_full = next(filter(bytes.strip, rows[len(padded) :]), b"")
    cells = re.split(f"[{re.escape(separators)}]", first_full.decode("latin-1").strip())
    has_values = any(_NUMBER.fullmatch(cell) and not _YEAR.match(cell) for cell in cells)
    may_be_header = bool(first_full) and not has_values and len(padded) <= _MAX_TITLE_ROWS
    is_followed_by_gap = False
    for number in reversed(range(len(padded) if first_full else 0)):
        is_followed_by_gap |= may_be_header and not rows[number].strip()
        if is_followed_by_gap or _ONE_CELL.fullmatch(rows[number]):
            rows[number] = rows[number].rstrip(fillers) + b"\n"
    filled = [row for row in rows if row.strip()]
    return b"".join(filled[: options.max_sniffed_rows])


def _make_dialect(sniffed: _Sniffed, text: str, options: CsvOptions) -> Dialect:
    quote = options.quotechar
    if quote is None:
        # Later rows may have quotes although these have none. Only tabs often go without quoting.
        has_literal_quotes = sniffed.sep == "\t" and re.search('(?m)(^|\t)"', text) is not None
        quote = sniffed.quote or ("" if has_literal_quotes else '"')
    is_spaced = f"{sniffed.sep} " in re.sub(r'"[^"]*"', "", text.partition("\n")[0])
    has_spaced_quotes = (
        re.search(f"{re.escape(sniffed.sep)} +{quote}[^{quote}\r\n]", text) if quote else None
    )
    return Dialect(
        sniffed.sep,
        quote,
        is_quote_given=options.quotechar is not None,
        has_backslashes=sniffed.escape == "\\",
        has_padding=bool(quote) and (is_spaced or has_spaced_quotes is not None),
    )


def _split_rows(text: str, dialect: Dialect) -> list[list[str]]:
    """Parse a sample. Unlike Arrow, this takes rows of different lengths."""
    reader = csv.reader(
        StringIO(text, newline=""),
        delimiter=dialect.sep,
        quotechar=dialect.quote or None,
        quoting=csv.QUOTE_MINIMAL if dialect.quote else csv.QUOTE_NONE,
        escapechar="\\" if dialect.has_backslashes else None,
    )
    rows: list[list[str]] = []
    with suppress(csv.Error):  # A field may exceed the module's limit, which is global.
        rows.extend([field.strip() for field in row] for row in reader if row)
    return rows


def _skip_rows(head: bytes, dialect: Dialect, n_rows: int) -> int:
    """Return the offset after so many rows, not counting those that look empty."""
    fillers = f"{dialect.sep} \t\r\n".encode()
    edges = [0, *locate_row_ends(head, dialect).tolist(), len(head)]
    ends = [stop for start, stop in pairwise(edges) if head[start:stop].strip(fillers)]
    return [0, *ends][min(n_rows, len(ends))]


def _check_separator(text: str, table: Sequence[list[str]], sep: str, url: str) -> None:
    """Raise IngestError if the lines also have another separator, or only another one."""
    has_one_column = len(table[0]) == 1
    unquoted = re.sub(r'"[^"]*"', '""', text).splitlines()[-len(table) :]
    lines = [line for line in unquoted if not line.startswith("#")] or unquoted
    for other in _SEPARATORS.replace(sep, "") if has_one_column else ";\t" * (sep == ","):
        n_separated = sum(other in line for line in lines)
        if has_one_column and (other in lines[0] or n_separated > len(lines) / 2):
            raise _explain_irregular_rows(text, _SEPARATORS, url)
        if n_separated and len({line.count(other) for line in lines}) == 1:
            raise IngestError(
                f"{url} has both {sep!r} and {other!r} in every line, as in "
                f"{shorten_text(lines[0])!r}: pass sep={other!r} or sep={sep!r}"
            )


def _explain_irregular_rows(text: str, separators: str, url: str) -> IngestError:
    """Return the error for text that is no table, with its first line of an unusual length."""
    sep = max(separators, key=lambda each: sum(each in line for line in text.splitlines()))
    rows = _split_rows(text, Dialect(sep))
    ((n_usual, _),) = Counter(map(len, rows)).most_common(1)
    first_usual = next(number for number, row in enumerate(rows) if len(row) == n_usual)
    odd = next((row for row in rows[first_usual:] + rows if len(row) != n_usual), None)
    if odd is None:
        return IngestError(
            f"{url} has quotation marks that do not enclose whole values: pass its separator, as "
            f"in sep={sep!r} or sep=' ', with quotechar='\"', or quotechar='' if nothing is quoted"
        )
    return IngestError(
        f"{url} is cut off, or not a table: its rows have {n_usual} values between {sep!r}, but "
        f"{shorten_text(sep.join(odd))!r} has {len(odd)}. Complete short rows and remove notes "
        "below the table, or pass skiprows=... for lines above it, or another sep=... or "
        "quotechar=..."
    )


def _check_lines_above(
    above: Sequence[list[str]], table: Sequence[list[str]], is_header: bool, url: str
) -> None:
    """Raise IngestError if the lines that were skipped may be the table, its header, or a row."""
    last = above[-1]
    first = table[0]
    is_regular = len(last) > 1 and all(len(row) == len(last) for row in above)
    are_most_rows = len(above) >= len(table) and (is_regular or len(table) == 1)
    if are_most_rows or len(above) > _MAX_SKIPPED_ROWS:
        raise IngestError(
            f"{url} has {format_count(len(above), 'line')} that may be a table, and then a wider "
            f"one, {shorten_text(', '.join(first))!r}: remove what is below the table, or pass "
            "skiprows=... for lines above it, or another sep=..."
        )
    lacks_one_name = len(last) == len(first) - 1 and not is_header and not _are_labels([first])
    is_nearly_full = sum(map(bool, last)) >= max(len(first) - 1, 3) and not last[0].startswith("#")
    if lacks_one_name or is_nearly_full:
        raise IngestError(
            f"{url} has {len(last)} names of columns, and {len(first)} values in its rows, such as "
            f"{first[0]!r} to {first[-1]!r}: write a name for each column, or pass skiprows=... "
            "for the lines above the table, with names=[...] if it has no header, or another "
            "sep=... if it has one column"
        )


def _check_header(
    table: Sequence[list[str]], is_sniffed: bool, is_expected: bool, url: str
) -> None:
    """Raise IngestError unless the first row is a header, or values if that is not expected."""
    first, *body = table
    second = body[0] if body else []
    # DuckDB takes numbers with a decimal comma for text.
    has_fraction = any(
        _FRACTION.fullmatch(name) and _FRACTION.fullmatch(value)
        for name, value in zip(first, second, strict=False)
    )
    has_numbers = any(map(_NUMBER.fullmatch, first))
    is_like_others = not is_sniffed and (
        first == second or (has_numbers and not _are_labels(table))
    )
    holds_values = has_fraction or is_like_others or _is_shaped_like_values(table)
    excerpt = shorten_text(", ".join(first))
    if is_expected and holds_values:
        raise IngestError(
            f"{url} seems to have no header, since its first row is like the others: {excerpt}. "
            "Pass header=False, with names=[...] to name the columns, or header=True if these are "
            "their names"
        )
    if not is_expected and not has_numbers and any(map(_NUMBER.fullmatch, second)):
        raise IngestError(
            f"{url} seems to have a header, although names are given: {excerpt}. Pass header=True "
            "to replace it, or header=False if these are values"
        )


def _is_shaped_like_values(table: Sequence[list[str]]) -> bool:
    """Whether the first row looks like the others in all columns of numbers, dates or amounts.

    To DuckDB, a cell such as "NULL" makes it a header, and so do dates that it does not know.
    """
    verdicts = []
    for name, *values in zip(*table[:_MAX_TITLE_ROWS], strict=False):
        shapes = {_mask_cell(value) for value in values if value not in _BLANKS}
        has_numbers = shapes and all(re.match(r"\W*9", shape) for shape in shapes)
        if has_numbers and name not in _BLANKS:
            verdicts.append(_mask_cell(name) in shapes)
    return bool(verdicts) and all(verdicts) and not _are_labels(table)


def _mask_cell(cell: str) -> str:
    return re.sub(r"[^\W\d]+", "a", re.sub(r"-?\d[\d.,]*", "9", cell))


def _check_second_header(table: Sequence[list[str]], url: str) -> None:
    """Raise IngestError if the second row has only words, even above columns of numbers."""
    if len(table) < _MIN_ROWS or any(map(_NUMBER.fullmatch, table[1])):
        return
    _, second, *body = table
    columns = zip(second, zip(*body, strict=False), strict=False)
    above_numbers = {cell for cell, values in columns if all(map(_NUMBER.fullmatch, values))}
    if len(above_numbers) > 1 and not above_numbers <= MISSING_MARKS:
        raise IngestError(
            f"{url} seems to have a header of two rows, the second with names or units: "
            f"{shorten_text(', '.join(second))}. Pass skiprows=... to begin with the names, or to "
            "skip both rows and give names=[...], or header=True if these are values"
        )


def _are_labels(table: Sequence[list[str]]) -> bool:
    """Whether the numbers in the first row are years, or count the columns, unlike all others."""
    first = table[0]
    columns = [j for j, name in enumerate(first) if _NUMBER.fullmatch(name)]
    counts_columns = [first[j] for j in columns] == list(map(str, range(len(columns))))
    label = re.compile(r"\d+") if counts_columns and len(columns) > 1 else _YEAR
    has_labels = [all(label.fullmatch("".join(row[j : j + 1])) for j in columns) for row in table]
    return has_labels[0] and not any(has_labels[1:])


def _name_columns(
    table: Sequence[list[str]], has_header: bool, given: Sequence[str] | None, url: str
) -> list[str]:
    """Return the column names. If the rows end in a separator, one more has the name ""."""
    names = table[0] if has_header else [""] * len(table[0])
    body = table[has_header:]
    has_trailing_separator = bool(body) and not any(row[-1] for row in body)
    if has_trailing_separator and {len(row) for row in body} == {len(names) + 1}:
        names = [*names, ""]
    n_columns = len(names) - (has_trailing_separator and not names[-1])
    if given is not None:
        if len(given) not in (n_columns, len(names)):
            raise IngestError(f"names has {len(given)} names, and {url} has {n_columns} columns")
        return [*given, *[""] * (len(names) - len(given))]
    # These are the names of pandas.
    prefix = "Unnamed: " if has_header else ""
    filled = [name or f"{prefix}{j}" for j, name in enumerate(names[:n_columns])]
    return [*_number_repeats(filled), *names[n_columns:]]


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
