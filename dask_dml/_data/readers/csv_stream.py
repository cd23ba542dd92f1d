"""Reads the bytes of a CSV file, of which no more than a part is ever in memory."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from io import BufferedReader, RawIOBase
from itertools import count
from typing import IO, Any
from zipfile import ZipFile

import pyarrow as pa

from dask_dml._data.collections.file_parts import CsvPart, Dialect, File
from dask_dml._data.readers.csv_text import locate_row_ends, notice_backslashes
from dask_dml._data.readers.decoded_parts import DecodedParts, name_part
from dask_dml._data.readers.dialect import declared_encoding
from dask_dml.errors import IngestError

MAX_ROW_BYTES = 32 * 2**20
# Beyond its first bytes, a compressed file may expand only so much.
MAX_EXPANSION = 500
_UNLIMITED_BYTES = 2**26
# The head of a file has at least this many bytes and lines.
_HEAD_BYTES = 2**17
_HEAD_LINES = 3
# The end of a line is looked for in blocks of this size.
_LINE_BYTES = 2**16
# A file that is not seekable is fetched and kept in blocks of this size.
_BLOCK_BYTES = 2**23
_BARE_RETURN = re.compile(rb"[^\r\n]*\r(?!\n)")


def open_csv(file: File, content: bytes = b"") -> AbstractContextManager[IO[bytes]]:
    """Open a CSV file's raw bytes. A compressed one is read from end to end, in small steps."""
    return file.open(_BLOCK_BYTES if file.is_compressed else _HEAD_BYTES, content)


def read_head(file: File, raw: IO[bytes], encoding: str | None) -> tuple[CsvPart, bytes, bool]:
    """Return how a file must be read, its first lines, and whether those are all.

    The part still lacks the file's layout.
    """
    if file.path.lower().endswith(".zip"):
        _check_archive(file, raw)
    start = file.decompress(raw).read(_HEAD_BYTES)
    encoding = codecs.lookup(encoding or declared_encoding(start)).name.removesuffix("-sig")
    first_text = start.decode(encoding, errors="ignore").encode()
    part = CsvPart(
        file,
        Dialect(""),
        encoding,
        names=(),
        start=0,
        has_bare_returns=_BARE_RETURN.match(first_text) is not None,
    )
    stream = _open_text(part, raw)
    head = stream.read(_HEAD_BYTES)
    for _ in range(_HEAD_LINES):
        head += _read_line(stream, file)
    return part, head, not stream.read(1)


def _check_archive(file: File, raw: IO[bytes]) -> None:
    """Reject a zip archive with several files, because only the first one would be read."""
    with ZipFile(raw) as archive:
        names = [name for name in archive.namelist() if not name.startswith("__MACOSX")]
    if len(names) != 1:
        raise IngestError(f"{file.url} has {len(names)} files, such as {names[:2]}: unpack them")


class _Text(RawIOBase):
    """The content of a file, with the bytes of ASCII, and with newlines at the ends of its lines.

    Closing it leaves the file open.
    """

    def __init__(self, part: CsvPart, raw: IO[bytes]) -> None:
        stream = part.file.decompress(raw)
        self._stream = (
            codecs.EncodedFile(stream, "utf-8", part.encoding) if part.is_wide else stream
        )
        self._has_bare_returns = part.has_bare_returns
        self._pending = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        pending = self._pending or self._stream.read(len(buffer))
        if self._has_bare_returns:
            pending = pending.replace(b"\r", b"\n")
        n_bytes = min(len(buffer), len(pending))
        buffer[:n_bytes] = pending[:n_bytes]
        self._pending = pending[n_bytes:]
        return n_bytes


def _open_text(part: CsvPart, raw: IO[bytes], offset: int = 0) -> BufferedReader[_Text]:
    """Return the bytes that the offsets of a file's parts refer to, from some offset on."""
    stream = BufferedReader(_Text(part, raw), _LINE_BYTES)
    if part.is_seekable:
        raw.seek(offset)
    else:
        stream.read(offset)
    return stream


def _read_line(stream: IO[bytes], file: File) -> bytes:
    line = stream.readline(MAX_ROW_BYTES)
    _check_row_bytes(len(line), file)
    return line


def _check_row_bytes(n_bytes: int, file: File) -> None:
    if n_bytes >= MAX_ROW_BYTES:
        raise IngestError(
            f"{file.url} has a header or a row of over {MAX_ROW_BYTES >> 20} MB, or a quotation "
            "mark that nothing closes: correct that, or store such values in Parquet"
        )


def cut_at_rows(
    whole: CsvPart, raw: IO[bytes], part_bytes: int
) -> Iterator[tuple[CsvPart, bytes, bool]]:
    """Split a file at row boundaries. Yield each part, its bytes, and whether it is the last."""
    file = whole.file
    stream = _open_text(whole, raw, whole.start)
    start = whole.start
    quote = whole.dialect.quote.encode()
    unfinished = b""
    while True:
        n_wanted = max(part_bytes - 1, len(unfinished), 1)
        content = b"".join([unfinished, stream.read(n_wanted), _read_line(stream, file)])
        whole = replace(whole, dialect=notice_backslashes(content, whole.dialect))
        if not stream.peek():
            yield replace(whole, start=start, end=start + len(content)), content, True
            return
        if file.is_compressed and start > max(_UNLIMITED_BYTES, MAX_EXPANSION * raw.tell()):
            raise IngestError(
                f"{file.url} expands to more than {MAX_EXPANSION} times its size: if it is really "
                "a table, unpack it first"
            )
        n_bytes = len(content)
        if quote and quote in content:  # The last line break may be inside a field.
            n_bytes = int(locate_row_ends(content, whole.dialect).max(initial=0))
        unfinished = content[n_bytes:]
        _check_row_bytes(len(unfinished), file)
        if n_bytes:
            yield replace(whole, start=start, end=start + n_bytes), content[:n_bytes], False
            start += n_bytes


def read_bytes(part: CsvPart, cache: DecodedParts | None) -> bytes:
    """Return the bytes of a part."""
    if not part.is_seekable:
        return _unpack(part, cache)
    with open_csv(part.file) as raw:
        start = part.start
        end = part.end
        if part.n_rows is None:  # Without a scan, the offsets may lie amid lines.
            start = _locate_line(part, raw, start)
            end = end and _locate_line(part, raw, end)
        raw.seek(start)
        return bytes(raw.read(-1 if end is None else end - start))


def _locate_line(part: CsvPart, raw: IO[bytes], offset: int) -> int:
    """Return the position of the first line that starts at or after ``offset``."""
    if not offset:
        return 0
    # If the byte before it is a line break, the line starts right at `offset`.
    return offset - 1 + len(_read_line(_open_text(part, raw, offset - 1), part.file))


def _unpack(part: CsvPart, cache: DecodedParts | None) -> bytes:
    """Return a part of a file that must be read from its start, and keep the rest for others."""
    assert part.end is not None
    name = name_part(part.file, "text")
    wanted = range(part.start // _BLOCK_BYTES, (part.end - 1) // _BLOCK_BYTES + 1)
    with nullcontext() if cache is None else cache.decoding(name):
        kept = [] if cache is None else [cache.get(f"{name}-{number}") for number in wanted]
        blocks = [table["text"][0].as_py() for table in kept if table is not None]
        if len(blocks) < len(wanted):
            blocks = []
            with open_csv(part.file) as raw:
                stream = _open_text(part, raw)
                for number in count():
                    block = stream.read(_BLOCK_BYTES)
                    is_kept = cache and cache.put(f"{name}-{number}", pa.table({"text": [block]}))
                    if number in wanted:
                        blocks.append(block)
                    if not block or (number >= wanted[-1] and not is_kept):
                        break
    offset = wanted[0] * _BLOCK_BYTES
    return b"".join(blocks)[part.start - offset : part.end - offset]
