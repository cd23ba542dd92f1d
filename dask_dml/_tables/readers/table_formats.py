"""Tables whose folders also hold old versions. We read Delta Lake, and refuse the others."""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.fs

from dask_dml._partitions.file_parts import File, map_files
from dask_dml.errors import IngestError

_DELTA_LOG = "_delta_log"
_EXPORT = "export its current rows to plain Parquet files, with Spark for example"
# For each format, a pattern for the paths of its metadata, and what to do.
_FORMATS = {
    "Delta": (rf"/{_DELTA_LOG}(/|$)", "pass the table's own folder, and filter its rows"),
    "Hudi": (r"/\.hoodie", _EXPORT),
    "Iceberg": (r"/metadata/[^/]+\.metadata\.json(\.gz)?$", _EXPORT),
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
        paths += filter(filesystem.exists, [f"{root}/{_DELTA_LOG}", f"{root}/.hoodie"])
        if root.endswith("/data"):
            paths += filesystem.ls(f"{posixpath.dirname(root)}/metadata", detail=False)
    return paths


def is_delta_table(folder: File) -> bool:
    """Whether a folder has a Delta log."""
    return bool(folder.filesystem.exists(f"{folder.path}/{_DELTA_LOG}"))


def list_delta_files(folder: File) -> list[File]:
    """Return the files of a Delta table's current version."""
    dataset, partition_columns = _open_delta_table(folder)
    schema = dataset.schema
    for name in partition_columns:
        if pa.types.is_binary(schema.field(name).type):  # deltalake does not decode their values.
            raise IngestError(
                f"the Delta table {folder.url} is partitioned by the bytes in {name!r}: {_EXPORT}"
            )
    # A file is written before its commit, so this listing must follow that of the log.
    listing = folder.filesystem.find(folder.path, detail=True)
    files = []
    for fragment in dataset.get_fragments():
        path = f"{folder.path}/{fragment.path}"
        url = f"{folder.url.rstrip('/')}/{fragment.path}"
        if path not in listing:
            raise IngestError(
                f"{url} belongs to a Delta table, but is not in its folder: restore the file, or "
                "if the table is a shallow clone, make a deep one"
            )
        keys = ds.get_partition_keys(fragment.partition_expression)
        folders = {
            name: pa.array([value], schema.field(name).type).cast(pa.string())[0].as_py() or ""
            for name, value in keys.items()
            if name in partition_columns  # The others come from the file's statistics.
        }
        file = File(folder.filesystem, path, url, folders=folders, table_schema=schema)
        files.append(file.with_status(listing[path]))
    if not files:
        raise IngestError(f"the Delta table {folder.url} has no rows: write some, or restore them")
    return files


def _open_delta_table(folder: File) -> tuple[ds.FileSystemDataset, list[str]]:
    """Return a dataset whose paths are relative to the folder, and its partition columns."""
    try:
        from deltalake import DeltaTable
    except ImportError as error:
        raise IngestError(
            f"{folder.url} is a Delta table, which needs the package deltalake: pip install "
            "deltalake"
        ) from error
    # deltalake has storage clients and credentials of its own. Given a copy, it needs neither.
    with TemporaryDirectory(prefix="dml-delta-") as copy:
        _copy_log(folder, Path(copy, _DELTA_LOG))
        try:
            table = DeltaTable(copy)
            dataset = table.to_pyarrow_dataset(filesystem=pyarrow.fs.LocalFileSystem())
            return dataset, table.metadata().partition_columns
        except Exception as error:  # deltalake's errors have no other base class in common.
            reason = re.split(r"\n|\. ", str(error).replace(copy, folder.url))[0]
            raise IngestError(
                f"the Delta table {folder.url} cannot be read ({reason}): {_EXPORT}"
            ) from error


def _copy_log(folder: File, destination: Path) -> None:
    """Copy a table's log from its last checkpoint on."""
    filesystem = folder.filesystem
    log = f"{folder.path}/{_DELTA_LOG}"
    first_version = 0
    with suppress(FileNotFoundError, ValueError):  # The protocol makes this file a mere hint.
        first_version = json.loads(filesystem.cat_file(f"{log}/_last_checkpoint"))["version"]
    names = (path.removeprefix(f"{log}/") for path in filesystem.find(log))
    # Commits and checkpoints begin with their version, and "_sidecars" sorts after all of them.
    needed = [
        name
        for name in names
        if re.fullmatch(r"(\d{20}|_sidecars/)[\w.-]*\.(json|parquet)", name)
        and name >= f"{first_version:020}"
    ]
    (destination / "_sidecars").mkdir(parents=True)
    map_files(
        lambda file: filesystem.get_file(file.path, file.path.replace(log, str(destination), 1)),
        [replace(folder, path=f"{log}/{name}") for name in needed],
    )
