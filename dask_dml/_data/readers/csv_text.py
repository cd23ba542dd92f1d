"""Works on the bytes of a CSV file: finds its rows, and rewrites them as Arrow expects them.

The encoding must have the bytes of ASCII, and every text must begin at the start of a row.
"""

from __future__ import annotations

import re

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.collections.file_parts import Dialect
from dask_dml.errors import IngestError

_NEWLINE = ord("\n")
_EXCERPT_BYTES = 30


def locate_row_ends(content: bytes, dialect: Dialect) -> NDArray[np.intp]:
    """Return the offset of the end of each row, ignoring line breaks inside quoted fields."""
    line_ends = np.flatnonzero(np.frombuffer(content, np.uint8) == _NEWLINE) + 1
    quotes = _locate_quotes(_move_padding(content, dialect), dialect)
    return np.asarray(line_ends[np.searchsorted(quotes, line_ends) % 2 == 0])


def notice_backslashes(content: bytes, dialect: Dialect) -> Dialect:
    """Return the dialect for rows that may be the first to escape a quote, as Spark does."""
    if dialect.has_backslashes or dialect.quote != '"' or b"\\" not in content:
        return dialect
    # If this quote closed the field, a separator or another quote would follow.
    escape = rb'(?<![^%(sep)b\n])"[^"]*+(?<=\\)"[^%(sep)b"\r\n]'
    is_escaped = re.search(escape % {b"sep": re.escape(dialect.sep.encode())}, content)
    return dialect._replace(has_backslashes=is_escaped is not None)


def standardize(text: bytes, dialect: Dialect) -> bytes:
    """Return text without spaces before quotes, and without rows that look empty."""
    text = _move_padding(text, dialect)
    if dialect.has_backslashes:  # Arrow would also drop those that escape nothing, as in "C:\temp".
        symbols = re.escape(f"\\\r\n{dialect.sep}{dialect.quote}".encode())
        text = re.sub(rb"\\([%b])?" % symbols, lambda match: b"\\" + (match[1] or b"\\"), text)
    fillers = f"{dialect.sep} \t".encode()
    characters = np.frombuffer(text, np.uint8)
    starts = np.append(0, np.flatnonzero(characters[:-1] == _NEWLINE) + 1)
    is_filler = _mark_bytes(fillers)
    may_be_empty = starts[is_filler[characters[starts]]] if text else starts[:0]
    if not len(may_be_empty):
        return text
    is_row_start = np.searchsorted(_locate_quotes(text, dialect), may_be_empty) % 2 == 0
    match_empty = re.compile(rb"[%b]+\r?$" % re.escape(fillers), re.MULTILINE).match
    kept = []
    position = 0
    for start in may_be_empty[is_row_start].tolist():
        if empty_row := match_empty(text, start):
            kept.append(text[position:start])
            position = empty_row.end()
    return b"".join([*kept, text[position:]])


def check_quotes(text: bytes, dialect: Dialect, n_columns: int, url: str) -> None:
    """Raise IngestError if a quotation mark in standardized text would swallow other rows."""
    quotes = _locate_quotes(text, dialect)
    if not len(quotes):
        return

    def refuse(position: int, problem: str, remedy: str = "") -> IngestError:
        excerpt = text[position : position + _EXCERPT_BYTES].decode(errors="replace")
        return IngestError(
            f"{url} has a quotation mark {problem}, in {excerpt!r}: correct it, or pass "
            f"quotechar='' if the file quotes nothing{remedy}"
        )

    if len(quotes) % 2 == 1:
        remedy = ". If it is closed in a later line, leave out dtype=..., so that rows are found"
        raise refuse(quotes[-1], "that nothing closes", remedy)
    if dialect.is_quote_given:
        return
    characters = np.frombuffer(text, np.uint8)
    line_ends = np.flatnonzero(characters == _NEWLINE)
    openings = quotes[::2]
    closings = quotes[1::2]
    n_quotes_before = np.searchsorted(quotes, line_ends)
    n_breaks = np.bincount(n_quotes_before[n_quotes_before % 2 == 1] // 2, minlength=1)
    confirmation = f", or quotechar={dialect.quote!r} if it is right"

    may_follow = f"{dialect.sep}{dialect.quote}\r\n{' ' * dialect.has_padding}".encode()
    is_proper_end = _mark_bytes(may_follow)[characters.take(closings + 1, mode="clip")]
    for number in np.flatnonzero(~is_proper_end).tolist():
        rest = text[closings[number] + 1 : closings[number] + _EXCERPT_BYTES].lstrip(b" ")
        if rest and rest[:1] not in f"{dialect.sep}\r\n".encode():
            raise refuse(openings[number], "that is closed amid a value", confirmation)

    # Text with line breaks would hardly have as many separators in each line as a row has.
    n_lines = len(line_ends) + (characters[-1] != _NEWLINE)
    if n_columns > 1 and n_breaks.max() > (dialect.quote == '"'):
        n_separators = text.count(dialect.sep.encode())
        if n_separators == n_lines * (n_columns - 1):
            raise refuse(openings[n_breaks.argmax()], "that joins whole rows", confirmation)


def _mark_bytes(members: bytes) -> NDArray[np.bool_]:
    """Return a table that tells for each byte whether it is a member."""
    is_member = np.zeros(256, np.bool_)
    is_member[list(members)] = True
    return is_member


def _move_padding(content: bytes, dialect: Dialect) -> bytes:
    """Move the spaces before each quoted field behind it, which changes the length of no row."""
    if not dialect.has_padding:
        return content
    symbols = {b"sep": re.escape(dialect.sep.encode()), b"quote": dialect.quote.encode()}
    field = rb"(?<![^%(sep)b\n])( *+)((?:%(quote)b[^%(quote)b]*+(?:%(quote)b|\Z))++)" % symbols
    return re.sub(field, rb"\2\1", content)


def _locate_quotes(content: bytes, dialect: Dialect) -> NDArray[np.intp]:
    """Return the positions of the quotes that open and close fields.

    Quotes in an unquoted field, as in 12" x 8", are ignored.
    """
    quote = dialect.quote.encode()
    if not quote or quote not in content:
        return np.empty(0, np.intp)
    if dialect.has_backslashes:
        content = content.replace(b"\\\\", b"..").replace(b"\\" + quote, b"..")
    characters = np.frombuffer(content, np.uint8)
    quotes = np.flatnonzero(characters == quote[0])
    is_border = _mark_bytes(f"{dialect.sep}\r\n".encode() + quote)
    is_after_border = is_border[characters[quotes - 1]] | (quotes == 0)
    # Usually, the quotes simply open and close fields in turn.
    if is_after_border[::2].all():
        return quotes
    return _drop_literal_quotes(quotes, is_after_border)


def _drop_literal_quotes(
    quotes: NDArray[np.intp], is_after_border: NDArray[np.bool_]
) -> NDArray[np.intp]:
    """Go through the positions of all quotes, and keep those that open or close a field.

    ``is_after_border`` marks the quotes that start a line, or follow a separator or another quote.
    """
    delimiting: list[int] = []
    last_literal = -2
    for position, may_open in zip(quotes.tolist(), is_after_border.tolist(), strict=True):
        is_inside = len(delimiting) % 2 == 1
        # In an escaped quote, as in "say ""hi""", we treat the first quote as closing the field and
        # the second as reopening it. A quote that follows a literal quote does not open a field.
        if is_inside or (may_open and position != last_literal + 1):
            delimiting.append(position)
        else:
            last_literal = position
    return np.array(delimiting, np.intp)
