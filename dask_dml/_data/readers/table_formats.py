"""Recognizes tables whose folders also hold old versions, which only their logs tell apart."""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from urllib.parse import unquote

from dask_dml._data.collections.file_parts import File, map_files
from dask_dml.errors import IngestError

DELTA_LOG = "_delta_log"
_SPARK_LOG = "_spark_metadata"
EXPORT_ADVICE = "export its current rows to plain Parquet files, with Spark for example"
# For each format, a pattern for the paths of its metadata, and what to do.
_FORMATS = {
    "Delta": (rf"/{DELTA_LOG}(/|$)", "pass the table's own folder, and filter its rows"),
    "Spark stream": (rf"/{_SPARK_LOG}(/|$)", "pass the stream's own folder, and filter its rows"),
    "Hudi": (r"/\.hoodie", EXPORT_ADVICE),
    "Iceberg": (r"/metadata/[^/]+\.metadata\.json(\.gz)?$", EXPORT_ADVICE),
}


def refuse_versioned_tables(source: File, files: Sequence[File], listed: Iterable[str]) -> None:
    """Raise IngestError if files belong to such a table. ``listed`` are the paths around them."""
    paths = list(listed)
    if files and files[0].path.endswith(".parquet"):
        paths += _list_metadata_above(files[0])
    for name, (pattern, remedy) in _FORMATS.items():
        matches = filter(None, map(re.compile(pattern).search, paths))
        for table in {match.string[: match.start()] for match in matches}:
            if any(file.path.startswith(f"{table}/") for file in files):
                raise IngestError(
                    f"{source.url} has files of the table {table} in the {name} format, which may "
                    f"hold deleted rows and old versions: {remedy}"
                )


def select_committed(
    folder: File, files: Sequence[File], listed: Iterable[str]
) -> list[File] | None:
    """Return the files that a Spark stream has committed to a folder, or None if it is no stream's.

    The log has a file for each batch. One with the suffix ".compact" repeats all earlier ones.
    """
    is_batch = re.compile(rf"{re.escape(folder.path.rstrip('/'))}/{_SPARK_LOG}/(\d+)(\.compact)?")
    batches = sorted(filter(None, map(is_batch.fullmatch, listed)), key=lambda batch: int(batch[1]))
    if not batches:
        return None
    first = max((number for number, batch in enumerate(batches) if batch[2]), default=0)
    first_number = int(batches[first][1]) if batches[first][2] else 0
    if int(batches[-1][1]) - first_number != len(batches[first:]) - 1:
        raise IngestError(
            f"the log of the Spark stream {folder.url} lacks some batches: restore them, or delete "
            f"{_SPARK_LOG} to read all files that are there"
        )
    logs = [
        replace(folder, path=batch[0], url=f"{folder.url}/{_SPARK_LOG}")
        for batch in batches[first:]
    ]
    names = set[str]()
    # The log has whole paths, of which only the partitions and the name stay if a folder is moved.
    n_names = 1 + max((len(file.folders) for file in files), default=0)
    for log, content in zip(logs, map_files(File.download, logs), strict=True):
        with log.explain_errors():
            _version, *lines = content.splitlines()
            paths = (unquote(json.loads(line)["path"]) for line in lines)
            names.update(map(partial(_keep_last_names, n_names), paths))
    committed = [file for file in files if _keep_last_names(n_names, file.path) in names]
    if missing := names.difference(_keep_last_names(n_names, file.path) for file in committed):
        raise IngestError(
            f"{min(missing)} is in the log of the Spark stream {folder.url}, but not in its "
            f"folder: restore it, or delete {_SPARK_LOG} to read all files that are there"
        )
    return committed


def _keep_last_names(n_names: int, path: str) -> str:
    return "/".join(path.split("/")[-n_names:])


def _list_metadata_above(file: File) -> list[str]:
    filesystem = file.filesystem
    root = re.sub(r"(/[^/]+=[^/]*)+$", "", posixpath.dirname(file.path))  # without the partitions
    paths: list[str] = []
    with suppress(OSError):  # Credentials are often limited to one prefix of a bucket.
        paths += filter(
            filesystem.exists, [f"{root}/{log}" for log in (DELTA_LOG, _SPARK_LOG, ".hoodie")]
        )
        if root.endswith("/data"):
            paths += filesystem.ls(f"{posixpath.dirname(root)}/metadata", detail=False)
    return paths
