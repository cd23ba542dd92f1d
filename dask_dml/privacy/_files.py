"""Reads table files so that no row affects how another is read.

`read_frame` infers encodings, column types and the types of Hive partitions from all rows, so it is
not used. Here, CSV fields and folder names stay text, and each Parquet file keeps its own types.
We assume that CSV files are well-formed: a stray quotation mark can join several lines into a row.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pandas as pd
from dask.delayed import Delayed, delayed

from dask_dml._data.blocks.cache.store import CacheSettings
from dask_dml._data.collections.file_parts import CsvPart, File, FilePartition, ParquetPart
from dask_dml._data.readers import csv
from dask_dml._data.readers.csv_stream import open_csv
from dask_dml._data.readers.decoded_parts import DecodedParts
from dask_dml._data.readers.dialect import Sniffer
from dask_dml._data.readers.file_schema import VERBATIM, CsvOptions
from dask_dml._data.readers.listing import list_files
from dask_dml._data.readers.parquet import read_stored
from dask_dml._data.readers.read_frame import read_footers, scan_files
from dask_dml._utils.paths import as_local_path
from dask_dml.errors import IngestError


def open_partitions(paths: Sequence[str], names: Sequence[str]) -> list[Delayed]:
    """Return a Delayed frame for each part of the files, with the columns ``names`` if present."""
    kind, listed = list_files(paths, None)
    if kind == "svmlight":
        raise IngestError(f"{listed[0].url} has no named columns: pass CSV or Parquet files")
    if all(file.is_schema_only for file in listed):
        raise IngestError(f"the Delta table {listed[0].url} has no files: write or restore some")
    # The rows of a file that two patterns match would otherwise count twice.
    files = {_resolve_location(file): file for file in listed}.values()
    parts: list[CsvPart] | list[ParquetPart]
    if kind == "csv":
        parts = scan_files(_split_csv, files)
    else:
        parts = [part for footer in read_footers(files) for part in footer.parts]
    read = _read_csv if kind == "csv" else _read_parquet
    # Private rows are not copied to the disk.
    cache = DecodedParts(CacheSettings.from_config(is_shared=False)._replace(limit_bytes=0))
    return [delayed(read, pure=False)(part, names, cache) for part in parts]


def identify_version(paths: Sequence[str]) -> str | None:
    """Return a name that changes if a file is added, removed or written, or None if we cannot tell.

    Sizes and checksums are not used. Whether a fit is resumed would then depend on the rows.
    """
    _, files = list_files(paths, None)
    try:
        versions = sorted((file.path, _read_version(file)) for file in files)
    except (NotImplementedError, OSError):
        return None
    return f"files-{hashlib.sha256(repr(versions).encode()).hexdigest()[:16]}"


def _read_version(file: File) -> str:
    """Return text that changes whenever the file is written, or Delta deletes rows of it."""
    return _read_time_of_writing(file) + file.deleted_rows.hex()


def _read_time_of_writing(file: File) -> str:
    path = as_local_path(file.url)
    if path is None:
        return str(file.filesystem.modified(file.path))
    status = path.stat()
    # Copying and unpacking can preserve the time of modification, but not that of the last change.
    return f"{status.st_ino} {status.st_mtime_ns} {status.st_ctime_ns}"


def _resolve_location(file: File) -> str | Path:
    path = as_local_path(file.url)
    return file.filesystem.unstrip_protocol(file.path) if path is None else path.resolve()


def _split_csv(files: Sequence[File]) -> list[CsvPart]:
    """Split CSV files into parts at row boundaries, without inferring any column's type."""
    # Only the first line has a say in the dialect.
    options = CsvOptions(encoding="utf-8", header=True, quotechar='"', max_sniffed_rows=1)
    parts = []
    with closing(Sniffer(options)) as sniffer:
        for file in files:
            with open_csv(file) as raw:
                whole = csv.read_head(file, raw, sniffer, options)
                parts += [part for part, _ in csv.scan_file(whole, raw, options)]
    return parts


def _read_csv(part: CsvPart, names: Sequence[str], cache: DecodedParts) -> pd.DataFrame:
    present = [name for name in names if name in part.names or name in part.file.folders]
    types = dict.fromkeys(present, VERBATIM)
    return csv.read_csv(FilePartition((part,)), present, types, attrs={}, cache=cache)


def _read_parquet(part: ParquetPart, names: Sequence[str], cache: DecodedParts) -> pd.DataFrame:
    file = part.file
    rows = read_stored(part, names, cache)
    columns = {name: pd.arrays.ArrowExtensionArray(values) for name, values in rows.columns.items()}
    frame = pd.DataFrame(columns, pd.RangeIndex(len(rows.labels)))
    # Folder names such as "year=2024" give constant columns.
    for name in file.folders.keys() - columns:
        frame[name] = file.folders[name]
    return frame
