"""The parts of files that become partitions. Parquet is split by its decoded size."""

from __future__ import annotations

import lzma
import math
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from io import BytesIO
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import IO, Any, Generic, NamedTuple, TypeVar
from zipfile import BadZipFile

import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from fsspec.compression import compr
from fsspec.implementations.local import LocalFileSystem
from fsspec.spec import AbstractBufferedFile
from fsspec.utils import infer_compression
from numpy.typing import NDArray

from dask_dml._utils.batches import batch_slices, group_neighbors
from dask_dml._utils.remote_access import RetryingAccess
from dask_dml._utils.storage_requests import map_requests
from dask_dml.errors import IngestError

T = TypeVar("T")

# By default, row groups are combined into parts of at most this many decoded bytes.
PART_BYTES = 64 * 2**20
# A row group is split only if it is this many times as large as a part.
_MAX_EXCESS = 1.5
_OFFSET_BYTES = 8
# Strings are measured on at most this many batches of rows, or about this much of a file.
_MAX_SAMPLED_BATCHES = 256
_SAMPLED_BYTES = 2**20
_BATCH_ROWS = 1024
# A Parquet file ends with its footer, and a trailer that gives the footer's length.
_MAX_FOOTER_BYTES = 2**22
_TRAILER_BYTES = 8
_USUAL_COMPRESSION = 10
# Arrow parses less than 2 GB of text at once.
_MAX_CSV_ROWS = 2**31
_DAMAGE = OSError, EOFError, ValueError, zlib.error, lzma.LZMAError, BadZipFile
_ETAG_KEYS = ("ETag", "etag")
_PHYSICAL_BYTES = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4}


@dataclass(frozen=True)
class File:
    """A file on an fsspec filesystem, as it was when it was listed.

    - ``url``: its name in messages, without secrets.
    - ``size_bytes``: 0 if it is unknown, as on some web servers.
    - ``version``: text that changes when the file is written.
    - ``folders``: the values of its partition. A parent directory named ``year=2024`` gives
      ``{"year": "2024"}``, and "" stands for a missing value.
    - ``table_schema``: the columns of the Delta table that it belongs to, if any.
    - ``deleted_rows``: its deletion vector in that table, if any; see `pack_mask`.
    - ``is_schema_only``: whether this is no file, but stands for a Delta table that has none.
    - ``source_hash``: that of the URL that the user gave, which may also name an archive.
    """

    filesystem: fsspec.AbstractFileSystem
    path: str
    url: str
    size_bytes: int = 0
    version: str = ""
    folders: Mapping[str, str] = field(default_factory=dict)
    table_schema: pa.Schema | None = None
    deleted_rows: bytes = field(default=b"", repr=False)
    is_schema_only: bool = False
    source_hash: str = field(default="", compare=False, repr=False)
    access: RetryingAccess | None = field(default=None, compare=False, repr=False)

    def request(self, function: Callable[[], T]) -> T:
        """Call a function that asks the filesystem, and wait if a remote one is throttled."""
        return function() if self.access is None else self.access.call(function)

    @property
    def logged(self) -> list[str]:
        """The columns for which a Delta log gives the value, whatever the file stores."""
        return [] if self.table_schema is None else list(self.folders)

    @property
    def is_compressed(self) -> bool:
        return infer_compression(self.path) is not None

    @property
    def text_bytes(self) -> float:
        """The likely size after decompression, or infinity if the file's size is unknown."""
        return self.size_bytes * (_USUAL_COMPRESSION if self.is_compressed else 1) or math.inf

    def mask_kept_rows(self, n_rows: int) -> NDArray[np.bool_]:
        """Tell for each stored row whether the deletion vector, if any, spares it."""
        if not self.deleted_rows:
            return np.ones(n_rows, bool)
        bits = np.frombuffer(zlib.decompress(self.deleted_rows), np.uint8)
        return ~np.unpackbits(bits, count=n_rows).view(bool)

    def with_status(self, listed: Mapping[str, Any]) -> File:
        """Fill in the size and version, from an entry of a listing if that has an ETag.

        Times of modification are looked up, since listings round them or give those of links.
        """
        filesystem = self.filesystem
        if isinstance(filesystem, LocalFileSystem):
            status = Path(self.path).stat()
            return replace(self, size_bytes=status.st_size, version=str(status.st_mtime_ns))
        if listed.keys().isdisjoint(_ETAG_KEYS):
            filesystem.invalidate_cache()
            listed = self.request(partial(filesystem.info, self.path))
        version = next(filter(None, map(listed.get, (*_ETAG_KEYS, "mtime", "created"))), "")
        return replace(self, size_bytes=listed["size"] or 0, version=str(version).strip('"'))

    def check_unchanged(self) -> None:
        """Raise IngestError if the file is not as listed. Call this after reading rows."""
        try:
            if self.with_status({}) == self:
                return
            problem = "has changed since the table was opened"
        except FileNotFoundError:
            problem = "has vanished since the table was opened, or is not on shared storage"
        except OSError as error:
            problem = f"cannot be reached any more ({type(error).__name__})"
        raise IngestError(
            f"{self.url} {problem}: open the table again with read_frame, and "
            "leave its files alone while it is in use"
        )

    @contextmanager
    def open(self, read_ahead_bytes: int = 1, content: bytes = b"") -> Iterator[IO[bytes]]:
        """Open the file, or its downloaded ``content``. Errors become an IngestError naming it."""
        with (
            self.explain_errors(),
            BytesIO(content) if content else self._open_stream(read_ahead_bytes) as stream,
        ):
            yield stream

    def download(self) -> bytes:
        """Return the whole content."""
        with self.open() as stream:
            return stream.read()

    @contextmanager
    def explain_errors(self) -> Iterator[None]:
        """Turn errors in reading or parsing the file into an IngestError that names it."""
        try:
            yield
        except (pa.ArrowException, *_DAMAGE) as error:
            if self.version:
                self.check_unchanged()
            if isinstance(error, IngestError | MemoryError):
                raise
            if isinstance(error, UnicodeDecodeError) or "invalid UTF8" in str(error):
                raise IngestError(
                    f"{self.url} cannot be read as text: name the "
                    "encoding of its text, such as encoding='latin-1' for files of older programs"
                ) from error
            raise IngestError(
                f"{self.url} cannot be read, it may be cut off or malformed: "
                f"{str(error).rstrip('.')}. Write it again, or leave it out"
            ) from error

    def _open_stream(self, read_ahead_bytes: int) -> Any:
        if not is_object_store(self.filesystem):
            return self.request(partial(self.filesystem.open, self.path))
        return _StoredObject(self, read_ahead_bytes)

    def decompress(self, stream: IO[bytes]) -> IO[bytes]:
        """Return the content of the open file from its start, decompressed as its suffix says."""
        stream.seek(0)
        content: IO[bytes] = compr[infer_compression(self.path)](stream, mode="rb")
        return content


def pack_mask(mask: NDArray[np.bool_]) -> bytes:
    """Compress a mask of rows, which may end after its last True, for the tasks that need it."""
    return zlib.compress(np.packbits(mask).tobytes())


class _StoredObject(AbstractBufferedFile):
    """An open object. The store's own class would ask for its size, and read up to 50 MB ahead."""

    def __init__(self, file: File, read_ahead_bytes: int) -> None:
        super().__init__(
            file.filesystem, file.path, block_size=read_ahead_bytes, size=file.size_bytes or None
        )
        self._file = file

    def _fetch_range(self, start: int, end: int) -> bytes:
        is_footer = (
            start > max(self.size - _MAX_FOOTER_BYTES, 0) and end >= self.size - _TRAILER_BYTES
        )
        fetch = partial(super()._fetch_range, start, end)
        if is_footer and self._file.version:
            fetch = partial(_fetch_footer, self.fs, self.path, self._file.version, start, end)
        return bytes(self._file.request(fetch))


@lru_cache(maxsize=8)  # Each partition of a Parquet file needs its footer.
def _fetch_footer(
    filesystem: fsspec.AbstractFileSystem, path: str, version: str, start: int, end: int
) -> bytes:
    return bytes(filesystem.cat_file(path, start=start, end=end))


def map_files(request: Callable[[File], T], files: Sequence[File]) -> list[T]:
    """Call a function on files, at once if their filesystems are made for that, unlike archives."""
    if all(file.filesystem.async_impl for file in files):
        return map_requests(request, files)
    return list(map(request, files))


def is_object_store(filesystem: fsspec.AbstractFileSystem) -> bool:
    """Whether a filesystem is like S3, which lists whole trees and serves any range of bytes."""
    return bool(filesystem.async_impl) and "http" not in filesystem.protocol


class Dialect(NamedTuple):
    """How the fields of a CSV file are separated and quoted."""

    sep: str
    quote: str = '"'  # "" if nothing is quoted
    is_quote_given: bool = False  # The user has then confirmed even unlikely quoted fields.
    has_backslashes: bool = False  # whether those escape quotes, which otherwise are doubled
    has_padding: bool = False  # whether spaces may come before an opening quote


@dataclass(frozen=True)
class CsvPart:
    """A byte range of a CSV file, along with the file's format and its column names in order.

    - ``names``: the column names. The last is empty if the rows have a trailing separator.
    - ``start``, ``end``: the part contains the lines that start between these byte offsets. An
      ``end`` of None means the end of the file. The offsets count decompressed and recoded bytes.
    - ``has_bare_returns``: whether lines end in carriage returns, as on old Macs.
    - ``note``: the file's first line if it comes before the header, as a title does; otherwise "".
    - ``totals``: the row of totals after this part, which is left out; otherwise "".
    - ``n_rows``: the number of rows, after a scan.
    - ``first_label``: the first row's label in the table; see `plan_partitions`.
    - ``part_bytes``: how much of the file's text a partition should have, if the user has chosen.
    """

    file: File
    dialect: Dialect
    encoding: str
    names: tuple[str, ...]
    start: int
    end: int | None = None
    has_bare_returns: bool = False
    note: str = ""
    totals: str = ""
    n_rows: int | None = None
    first_label: int = 0
    part_bytes: int | None = None

    @property
    def is_wide(self) -> bool:
        """Whether the file has to be turned into UTF-8 before its rows can be found."""
        return self.encoding.startswith(("utf-16", "utf-32"))

    @property
    def is_seekable(self) -> bool:
        """Whether the offsets are those of the stored file."""
        return not (self.is_wide or self.has_bare_returns or self.file.is_compressed)

    @property
    def max_rows(self) -> int:
        """The number of rows, or without a scan a number that they cannot exceed."""
        if self.n_rows is not None:
            return self.n_rows
        end = self.end or self.file.size_bytes
        return end - self.start if end else _MAX_CSV_ROWS

    @property
    def decoded_bytes(self) -> float:
        """The size of the text, or infinity if that is unknown."""
        return (self.end or self.file.size_bytes or math.inf) - self.start

    @property
    def columns(self) -> list[str]:
        """The column names, without the empty one that a trailing separator produces."""
        return [name for name in self.names if name]


@dataclass(frozen=True)
class ParquetPart:
    """Row groups of a file that are read together, or a piece of one large row group.

    - ``max_rows``: their number of rows, before deletions and filters.
    - ``piece``, ``piece_rows``: the piece's number and the usual length of a piece, or else 0.
    - ``first_label``: the first row's label in the table; see `plan_partitions`.
    """

    file: File
    row_groups: tuple[int, ...]
    max_rows: int
    decoded_bytes: int
    piece: int = 0
    piece_rows: int = 0
    first_label: int = 0


Part = TypeVar("Part", CsvPart, ParquetPart)


@dataclass(frozen=True)
class FilePartition(Generic[Part]):
    """What one task reads: a part of a large file, or any number of small files."""

    parts: tuple[Part, ...]

    @property
    def decoded_bytes(self) -> float:
        """The size of all parts. Of a file of unknown size, an ordinary part is assumed."""
        sizes_bytes = (part.decoded_bytes for part in self.parts)
        return sum(PART_BYTES if math.isinf(each) else each for each in sizes_bytes)

    def fetch(self, request: Callable[[Part], T]) -> list[T]:
        """Call a function on all parts, at once if `map_files` would."""
        part_by_url = {part.file.url: part for part in self.parts}
        files = [part.file for part in self.parts]
        return map_files(lambda file: request(part_by_url[file.url]), files)


def split_file(
    file: File,
    metadata: pq.FileMetaData,
    row_groups: Sequence[int],
    group_bytes: NDArray[np.int64],
    part_bytes: int | None,
) -> list[ParquetPart]:
    """Make at least one part of some row groups, given the decoded size of every group."""
    max_bytes = part_bytes or PART_BYTES
    sizes_bytes = group_bytes[list(row_groups)].tolist()
    parts = []
    for span in group_neighbors(sizes_bytes, max_size=max_bytes):
        n_rows = sum(metadata.row_group(group).num_rows for group in row_groups[span])
        whole = ParquetPart(file, tuple(row_groups[span]), n_rows, sum(sizes_bytes[span]))
        is_large = n_rows > 1 and whole.decoded_bytes > _MAX_EXCESS * max_bytes
        parts += _split_row_group(whole, max_bytes) if is_large else [whole]
    return parts


def _split_row_group(whole: ParquetPart, max_bytes: int) -> list[ParquetPart]:
    piece_rows = math.ceil(whole.max_rows / math.ceil(whole.decoded_bytes / max_bytes))
    return [
        replace(
            whole,
            max_rows=rows.stop - rows.start,
            decoded_bytes=whole.decoded_bytes * piece_rows // whole.max_rows,
            piece=number,
            piece_rows=piece_rows,
        )
        for number, rows in enumerate(batch_slices(whole.max_rows, piece_rows))
    ]


def sample_text(file: File) -> dict[str, float]:
    """Measure how many bytes of strings a row of a Parquet file has, by their path.

    A column is measured in the row group in which it takes the most room.
    """
    row_bytes = {}
    with file.open() as stream:
        reader = pq.ParquetFile(stream, buffer_size=_SAMPLED_BYTES, pre_buffer=False)
        groups = list(map(reader.metadata.row_group, range(reader.num_row_groups)))
        for j, column in enumerate(reader.schema):
            if not groups or column.physical_type != "BYTE_ARRAY":
                continue
            stored_bytes = [group.column(j).total_uncompressed_size for group in groups]
            number = int(np.argmax(stored_bytes))
            n_rows = groups[number].num_rows
            if not n_rows:
                continue
            n_affordable = math.ceil(_SAMPLED_BYTES / stored_bytes[number] * n_rows / _BATCH_ROWS)
            batches = reader.iter_batches(_BATCH_ROWS, [number], [column.path], use_threads=False)
            sampled = islice(batches, min(n_affordable, _MAX_SAMPLED_BATCHES))
            row_bytes[column.path] = fmean(map(_measure_row_bytes, sampled))
    return row_bytes


def _measure_row_bytes(batch: pa.RecordBatch) -> float:
    values = batch.column(0)
    if pa.types.is_dictionary(values.type):
        values = values.dictionary_decode()
    return float(values.get_total_buffer_size() / len(values))


def estimate_decoded_bytes(
    metadata: pq.FileMetaData, types: Mapping[str, pa.DataType], row_bytes: Mapping[str, float]
) -> NDArray[np.int64]:
    """Estimate for each row group how much memory the columns in ``types`` take.

    Parquet's own "uncompressed size" will not do: it counts a few bits for a repeated value.
    ``row_bytes`` comes from `sample_text`.
    """
    sizes_bytes = np.zeros(metadata.num_row_groups, np.int64)
    for number in range(metadata.num_row_groups):
        group = metadata.row_group(number)
        for chunk in map(group.column, range(group.num_columns)):
            path = chunk.path_in_schema
            # A nested column has a chunk for each of its leaves, with paths like "address.city".
            name = path if path in types else path.partition(".")[0]
            if name in types:
                sampled_bytes = int(group.num_rows * row_bytes.get(path, 0.0))
                sizes_bytes[number] += _estimate_chunk_bytes(chunk, types[name], sampled_bytes)
    return sizes_bytes


def _estimate_chunk_bytes(
    chunk: pq.ColumnChunkMetaData, dtype: pa.DataType, sampled_bytes: int
) -> int:
    """Estimate the decoded size of one column in one row group.

    Values of a fixed width are counted. For strings, we take the largest of their stored size, an
    estimate from their length, and that from a sample, since each can be far too low.
    """
    from pyarrow import types

    n_values: int = chunk.num_values
    if types.is_primitive(dtype) or types.is_dictionary(dtype):
        value_bytes = 0 if types.is_null(dtype) else max(int(dtype.bit_width) // 8, 1)
        return n_values * value_bytes
    if not chunk.physical_type.endswith("BYTE_ARRAY"):  # such as the numbers in a list
        return n_values * _PHYSICAL_BYTES.get(chunk.physical_type, 8)
    text_bytes: int = chunk.total_uncompressed_size
    statistics = chunk.statistics
    if statistics is not None and statistics.has_min_max:
        # The first and the last string in sort order are the only ones that the footer shows.
        length_bytes = min(len(statistics.min_raw), len(statistics.max_raw))
        text_bytes = max(text_bytes, statistics.num_values * length_bytes)
    return max(text_bytes + n_values * _OFFSET_BYTES, sampled_bytes)
