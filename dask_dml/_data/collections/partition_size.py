"""Refuses partitions of Dask's own readers that cannot fit in a worker, before one dies of them.

Only the largest partition of each source is measured, from a Parquet footer or the start of a
compressed file, so many files cost little more than one. The estimates are low on purpose. If a
partition passes and workers still run out of memory, the enclosing `Scope` names it in the error.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import dask
import pyarrow.parquet as pq
from dask.utils import format_bytes
from fsspec import AbstractFileSystem
from fsspec.compression import compr

from dask_dml._data.collections.file_parts import (
    File,
    estimate_decoded_bytes,
    sample_text,
)
from dask_dml._faults.client import cluster_client
from dask_dml._faults.scope import record_large_input
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import ClusterError, IngestError

if TYPE_CHECKING:
    import dask.dataframe as dd

    from dask_dml._utils.compat.dask_readers import CsvRead, ParquetRead

# A worker that has imported pandas and pyarrow takes at least this much.
_IDLE_WORKER_BYTES = 200_000_000
# If a worker cannot spare this much for a read, it is too small, and the file is not to blame.
_ORDINARY_READ_BYTES = 150_000_000
# The compression ratio of a file is estimated from this much of its text.
_SAMPLE_BYTES = 2**23
# The length of its rows is estimated from this many pieces of this size.
_N_PROBES = 4
_PROBE_BYTES = 2**16
# Arrow's table and the DataFrame that is made from it exist at the same time.
_PARQUET_COPIES = 2
# pandas parses text in pieces, and then joins them.
_PARSED_COPIES = 2
# The client may be unable to open what the workers can. A damaged file fails when it is read.
_UNMEASURABLE = (OSError, zlib.error, IngestError)
_USE_OUR_READER = "Open it with dask_dml.read_frame, which splits it"


class _ReadEstimate(NamedTuple):
    """A part of a file that is read at once, and the memory that reading it takes.

    ``is_filtered`` is True if rows are dropped during the read, which may then take far less.
    """

    peak_bytes: int
    name: str
    remedy: str
    is_filtered: bool = False

    def explain(self) -> str:
        return f"reading {self.name} takes about {format_bytes(self.peak_bytes)}. {self.remedy}"


def check_frames_fit(*frames: dd.DataFrame | dd.Series) -> None:
    """Raise IngestError if frames read a partition that is too large for every worker."""
    if not frames or not _has_cluster():
        return
    from dask_dml._utils.compat.dask import freeze_partitions

    for frame in frames:
        # Only the optimized frame tells which columns and files are really read. Optimizing is
        # slow, so we skip it if even the unoptimized reads are small.
        if _select_large(_measure_frame(frame)):
            (frozen,) = freeze_partitions(frame)
            _check(_measure_frame(frozen.simplify()))


def _has_cluster() -> bool:
    # Lazy calls are allowed in the event loop of an asynchronous client, where we cannot ask it.
    with suppress(ClusterError):
        return cluster_client() is not None
    return False


def _check(estimates: Iterator[_ReadEstimate]) -> None:
    """Raise IngestError for a read that no worker can hold, and record the other large ones.

    The record lets a later error name the file if workers run out of memory after all.
    """
    for estimate in _select_large(estimates):
        needed_bytes = _IDLE_WORKER_BYTES + estimate.peak_bytes
        limit_bytes = _fetch_enforced_limit_bytes()
        # A read that filters its rows may take far less than the estimate.
        if needed_bytes > limit_bytes and not estimate.is_filtered:
            raise IngestError(
                "a file is too large for workers with a memory limit of "
                f"{format_bytes(int(limit_bytes))}: {estimate.explain()}. Or start workers with "
                f"memory_limit='{format_bytes(int(2 * needed_bytes))}' or more each"
            )
        record_large_input(estimate.name, estimate.explain())


def _select_large(estimates: Iterator[_ReadEstimate]) -> list[_ReadEstimate]:
    """Return the unusually large reads, or none if a file cannot be measured.

    ``estimates`` is lazy, so the files are opened here.
    """
    large = []
    with suppress(*_UNMEASURABLE):
        large = [estimate for estimate in estimates if estimate.peak_bytes > _ORDINARY_READ_BYTES]
    return large


def _fetch_enforced_limit_bytes() -> float:
    """Return the memory limit of the largest worker, or infinity if that is not enforced."""
    client = cluster_client()
    if client is None or not dask.config.get("distributed.worker.memory.terminate"):
        return math.inf
    workers = fetch_workers(client).values()
    # It is the nanny that kills a worker which exceeds its limit.
    if not all(worker["memory_limit"] and worker["nanny"] for worker in workers):
        return math.inf
    return max((float(worker["memory_limit"]) for worker in workers), default=math.inf)


def _measure_frame(frame: dd.DataFrame | dd.Series) -> Iterator[_ReadEstimate]:
    """Yield a memory estimate for the largest partition of each set of files that a frame reads."""
    from dask_dml._utils.compat.dask_readers import ParquetRead, list_reads

    for read in list_reads(frame):
        if isinstance(read, ParquetRead):
            yield _measure_dask_parquet(read)
        else:
            yield _measure_dask_csv(read)


# A fit asks several times. The reads include Dask's checksum of the files, so no entry gets stale.
@lru_cache(maxsize=16)
def _measure_dask_parquet(read: ParquetRead) -> _ReadEstimate:
    """Estimate the memory that Dask takes to read the largest partition of the largest file."""
    path, _ = _select_largest_file(read.filesystem, [path for path, _ in read.pieces])
    file = File(read.filesystem, path, url=path)
    row_groups_by_partition = [
        row_groups for piece_path, row_groups in read.pieces if piece_path == path
    ]
    estimate = _measure_row_groups(file, *row_groups_by_partition, columns=read.columns)
    return estimate._replace(is_filtered=read.is_filtered)


# This is not cached, since Dask's name for the read misses a change at the end of a file.
def _measure_dask_csv(read: CsvRead) -> _ReadEstimate:
    """Estimate the memory for one block of the largest file: its text plus the parsed values."""
    path, file_bytes = _select_largest_file(read.filesystem, read.paths)
    text_bytes = _estimate_text_bytes(read.filesystem, path, read.compression, file_bytes)
    block_bytes = min(text_bytes, read.block_bytes or text_bytes)
    n_rows = block_bytes * _estimate_rows_per_byte(read, path, text_bytes)
    # Short values take far more room once they are parsed.
    parsed_bytes = max(block_bytes * read.column_fraction, _PARSED_COPIES * n_rows * read.row_bytes)
    return _ReadEstimate(
        peak_bytes=int(block_bytes + parsed_bytes),
        name=without_secrets(path),
        remedy=_USE_OUR_READER if read.compression else "Pass blocksize='24MB' to read_csv",
    )


def _estimate_rows_per_byte(read: CsvRead, path: str, text_bytes: int) -> float:
    """Probe a few places in a file, and return the fewest rows per byte, or 0 without probes."""
    if read.compression or text_bytes < _N_PROBES * _PROBE_BYTES:
        return 0.0  # The file cannot be probed, or is too small to matter.
    densities = []
    with File(read.filesystem, path, url=path).open() as stream:
        for probe in range(_N_PROBES):
            stream.seek(probe * text_bytes // _N_PROBES)
            text = stream.read(_PROBE_BYTES)
            # A line break inside quotes does not end a row. We can drop quoted text only at the
            # start of the file, because elsewhere we cannot tell opening from closing quotes.
            unquoted = b"".join(text.split(b'"')[::2]) if probe == 0 else text
            n_rows = sum(1 for line in unquoted.splitlines() if line)
            densities.append(n_rows / _PROBE_BYTES)
    return min(densities)


def _select_largest_file(filesystem: AbstractFileSystem, paths: Sequence[str]) -> tuple[str, int]:
    """Return the path and the size in bytes of the largest file."""
    distinct = sorted(set(paths))
    sizes_bytes = [size or 0 for size in filesystem.sizes(distinct)]
    return max(zip(distinct, sizes_bytes, strict=True), key=lambda pair: pair[1])


def _measure_row_groups(
    file: File, *pieces: Sequence[int] | None, columns: Collection[str]
) -> _ReadEstimate:
    """Estimate the memory for reading the largest of some pieces of a Parquet file.

    A piece lists the row groups that are read together, or is None for the whole file.
    """
    row_bytes = sample_text(file)
    with file.open() as stream:
        reader = pq.ParquetFile(stream)
        types = {field.name: field.type for field in reader.schema_arrow if field.name in columns}
        bytes_by_group = _PARQUET_COPIES * estimate_decoded_bytes(reader.metadata, types, row_bytes)
    all_groups = range(len(bytes_by_group))
    candidates = [list(piece or all_groups) for piece in pieces]
    largest_piece = max(candidates, key=lambda candidate: bytes_by_group[candidate].sum())

    name = without_secrets(file.url)
    if len(largest_piece) == 1:
        name = f"row group {largest_piece[0]} of {name}"
    peak_bytes = int(bytes_by_group[largest_piece].sum())
    return _ReadEstimate(peak_bytes, name, _USE_OUR_READER)


@lru_cache(maxsize=16)
def _estimate_text_bytes(
    filesystem: AbstractFileSystem, path: str, compression: str | None, file_bytes: int
) -> int:
    """Estimate the size of a file after decompression, from the compression ratio of its start."""
    if compression is None:
        return file_bytes
    with (
        File(filesystem, path, url=path).open(_SAMPLE_BYTES) as raw,
        compr[compression](raw, mode="rb") as text,
    ):
        sample_bytes = len(text.read(_SAMPLE_BYTES))
        if sample_bytes < _SAMPLE_BYTES:
            return sample_bytes  # This was the whole file.
        return int(file_bytes * sample_bytes / raw.tell())
