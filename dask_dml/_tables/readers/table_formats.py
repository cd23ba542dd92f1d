"""Recognizes tables whose folders also hold old versions, which only their logs tell apart."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress

from dask_dml._partitions.collections.file_parts import File
from dask_dml.errors import IngestError

DELTA_LOG = "_delta_log"
EXPORT_ADVICE = "export its current rows to plain Parquet files, with Spark for example"
# For each format, a pattern for the paths of its metadata, and what to do.
_FORMATS = {
    "Delta": (rf"/{DELTA_LOG}(/|$)", "pass the table's own folder, and filter its rows"),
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


def _list_metadata_above(file: File) -> list[str]:
    filesystem = file.filesystem
    root = re.sub(r"(/[^/]+=[^/]*)+$", "", posixpath.dirname(file.path))  # without the partitions
    paths: list[str] = []
    with suppress(OSError):  # Credentials are often limited to one prefix of a bucket.
        paths += filter(filesystem.exists, [f"{root}/{DELTA_LOG}", f"{root}/.hoodie"])
        if root.endswith("/data"):
            paths += filesystem.ls(f"{posixpath.dirname(root)}/metadata", detail=False)
    return paths
