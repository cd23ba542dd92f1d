"""Lists the files of a Delta table, in the order of its appends. `deltalake` evaluates the log."""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import unquote

import numpy as np
import pyarrow as pa
from dask.utils import natural_sort_key

from dask_dml._data.collections.file_parts import File, map_files, pack_mask
from dask_dml._data.readers.table_formats import DELTA_LOG, EXPORT_ADVICE
from dask_dml._data.values.filters import Condition, RowFilter
from dask_dml._utils.objects import group_by
from dask_dml.errors import IngestError

if TYPE_CHECKING:
    from deltalake import DeltaTable

# The reader features under which the files mean what they say, apart from their deletion vectors.
_FEATURES = {
    "deletionVectors",
    "timestampNtz",
    "v2Checkpoint",
    "vacuumProtocolCheck",
    "variantType",
    "variantType-preview",
}
_COMMIT = re.compile(r"\d{20}\.json")
_VERSIONED = re.compile(r"\d{20}\.(json|checkpoint[\w.-]*\.(json|parquet))")
_SIDECAR = re.compile(r"_sidecars/[\w.-]+\.parquet")
# A checkpoint of several numbered files may be incomplete.
_WHOLE_CHECKPOINT = re.compile(r"\d{20}\.checkpoint(\.[\w-]{36})?\.(json|parquet)")
_DELETION_VECTORS = re.compile(r"([\w=-]+/)*deletion_vector_[\w-]+\.bin")
# Each commit costs a request, and a stream writes thousands a day.
_MAX_ORDERED_COMMITS = 2_000


class _DataFile(NamedTuple):
    name: str  # its path within the table
    written_ms: int
    folders: dict[str, str]
    has_deletions: bool


def is_delta_table(folder: File) -> bool:
    """Whether a folder has a Delta log."""
    return bool(folder.filesystem.exists(f"{folder.path}/{DELTA_LOG}"))


def list_delta_files(folder: File, version: int | None, row_filter: RowFilter) -> list[File]:
    """Return the files of a version that may have matching rows; see also `File.is_schema_only`."""
    if find_spec("deltalake") is None:
        raise IngestError(
            f"{folder.url} is a Delta table, which needs the package deltalake: pip install "
            "deltalake"
        )
    from deltalake import DeltaTable

    label = f"the Delta table {folder.url}"
    if version is not None:
        label = f"version {version} of {label}"
    log = _join(folder, DELTA_LOG)
    log_names = _list_log(log, version, label)
    # deltalake has storage clients and credentials of its own. Given a copy, it needs neither.
    with TemporaryDirectory(prefix="dml-delta-") as temporary:
        copy = Path(temporary).resolve()
        _download(log, _select_from_checkpoint(log, log_names), copy / DELTA_LOG)
        with _explain_errors(label, EXPORT_ADVICE):
            table = DeltaTable(copy, version=version)
            schema = pa.schema(table.schema().to_arrow())
            _check_features(table, schema)
            entries = _select_data_files(table, copy, schema, row_filter)
        # A file is written before its commit, so this listing must follow that of the log.
        listing = folder.filesystem.find(folder.path, detail=True)
        statuses = {path.removeprefix(f"{folder.path}/"): listing[path] for path in listing}
        if missing := [entry.name for entry in entries if entry.name not in statuses]:
            raise IngestError(
                f"{missing[0]} belongs to {label}, but is not in its folder. If it was vacuumed, "
                "read a later version. If the table is a shallow clone, make a deep one"
            )
        deleted: Mapping[str, bytes] = {}
        if any(entry.has_deletions for entry in entries):
            _download(folder, list(filter(_DELETION_VECTORS.fullmatch, statuses)), copy)
            with _explain_errors(label, "if a deletion vector was vacuumed, read a later version"):
                deleted = dict(_read_deletions(table, copy))
        entries = _sort_by_append(entries, log, log_names, copy / DELTA_LOG)

    files = [
        replace(
            _join(folder, entry.name).with_status(statuses[entry.name]),
            folders=entry.folders,
            table_schema=schema,
            deleted_rows=deleted[entry.name] if entry.has_deletions else b"",
        )
        for entry in entries
    ]
    return files or [replace(folder, table_schema=schema, is_schema_only=True)]


def _join(folder: File, name: str) -> File:
    url = f"{folder.url.rstrip('/')}/{name}"
    return replace(folder, path=f"{folder.path}/{name}", url=url)


@contextmanager
def _explain_errors(label: str, remedy: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # deltalake's errors have no other base class in common.
        reason = re.split(r"\n|\. ", re.sub(r"\S*dml-delta-\w+/?", "", str(error)))[0]
        raise IngestError(f"{label} cannot be read ({reason}): {remedy}") from error
    except BaseException as error:  # A panic of Rust would end a pool's process, and hang the pool.
        if "Forked process detected" not in str(error):
            raise
        raise IngestError(
            f"{label} cannot be opened in a process that was forked after deltalake was used: "
            "open it before the fork, or use the start method 'spawn'"
        ) from None


# -- the copy of the log --------------------------------------------------------------------------


def _parse_version(name: str) -> int:
    return int(name.partition(".")[0])


def _list_log(log: File, version: int | None, label: str) -> list[str]:
    """Return the names of the commits and checkpoints up to a version, and of all sidecars."""
    names = sorted(path.removeprefix(f"{log.path}/") for path in log.filesystem.find(log.path))
    versions = {name: _parse_version(name) for name in filter(_VERSIONED.fullmatch, names)}
    if version is not None and versions:
        starts = (number for name, number in versions.items() if not number or "checkpoint" in name)
        oldest = min(starts, default=0)
        newest = max(versions.values())
        if not oldest <= version <= newest:
            raise IngestError(f"{label} is not in its log: choose one from {oldest} to {newest}")
        versions = {name: number for name, number in versions.items() if number <= version}
    return [*versions, *filter(_SIDECAR.fullmatch, names)]


def _select_from_checkpoint(log: File, names: Sequence[str]) -> list[str]:
    """Leave out the part of a log that its last checkpoint makes unnecessary."""
    starts = [_parse_version(name) for name in names if _WHOLE_CHECKPOINT.fullmatch(name)]
    with suppress(FileNotFoundError, ValueError):  # The protocol makes this file a mere hint.
        hint = json.loads(log.filesystem.cat_file(f"{log.path}/_last_checkpoint"))["version"]
        if any(name.startswith(f"{hint:020}.checkpoint") for name in names):
            starts.append(hint)
    first_name = f"{max(starts, default=0):020}"
    return [name for name in names if name >= first_name]  # "_sidecars" sorts after all digits.


def _download(folder: File, names: Collection[str], destination: Path) -> None:
    def download(file: File) -> None:
        path = destination / file.path.removeprefix(f"{folder.path}/")
        path.parent.mkdir(parents=True, exist_ok=True)
        file.filesystem.get_file(file.path, str(path))

    map_files(download, [_join(folder, name) for name in names])


# -- what deltalake makes of it -------------------------------------------------------------------


def _check_features(table: DeltaTable, schema: pa.Schema) -> None:
    metadata = table.metadata()
    # Column mapping changes nothing until a mode is set.
    features = set(table.protocol().reader_features or ()) - {"columnMapping"}
    if metadata.configuration.get("delta.columnMapping.mode", "none") != "none":
        features.add("columnMapping")
    if unknown := features - _FEATURES:
        raise IngestError(f"it uses {' and '.join(sorted(unknown))}")
    for name in metadata.partition_columns:
        if pa.types.is_binary(schema.field(name).type):  # deltalake does not decode their values.
            raise IngestError(f"it is partitioned by the bytes in {name!r}")


def _select_data_files(
    table: DeltaTable, root: Path, schema: pa.Schema, row_filter: RowFilter
) -> list[_DataFile]:
    """Return the files of the table, without those that the log's statistics rule out."""
    actions = pa.table(table.get_add_actions(flatten=True))
    if not len(actions):
        return []
    partitions = {
        name: actions[f"partition.{name}"].cast(pa.string()).fill_null("").to_pylist()
        for name in table.metadata().partition_columns
    }
    fields = {"path", "modification_time", "deletion_vector.cardinality"}
    entries = [
        _DataFile(
            name=unquote(action["path"]),
            written_ms=action["modification_time"],
            folders={name: values[row] for name, values in partitions.items()},
            has_deletions=bool(action.get("deletion_vector.cardinality")),
        )
        for row, action in enumerate(actions.select(fields & {*actions.column_names}).to_pylist())
    ]
    bounded = row_filter.for_statistics(schema, lambda each: _is_exact_in_log(each, schema))
    if bounded.keeps_all:
        return entries
    predicate = [
        [(each.column, each.operator.replace("==", "="), each.operand) for each in conditions]
        for conditions in bounded.alternatives
    ]
    ruled_out = set(table.file_uris()) - set(table.file_uris(file_pruning_predicate=predicate))
    paths = set(map(Path, ruled_out))
    return [entry for entry in entries if root / entry.name not in paths]


def _is_exact_in_log(condition: Condition, schema: pa.Schema) -> bool:
    """Whether deltalake can test a condition. It takes "" for null, and JSON has only doubles."""
    dtype = schema.field(condition.column).type
    exact_types = (
        pa.types.is_integer,
        pa.types.is_float64,
        pa.types.is_string,
        pa.types.is_temporal,
    )
    values = condition.values.to_pylist()
    return any(is_type(dtype) for is_type in exact_types) and bool(values) and "" not in values


def _read_deletions(table: DeltaTable, root: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the `File.deleted_rows` of each file that has a deletion vector."""
    for batch in pa.RecordBatchReader.from_stream(table.deletion_vectors()):
        for uri, is_kept in zip(batch["filepath"], batch["selection_vector"], strict=True):
            _, _, name = unquote(uri.as_py()).partition(f"/{root.name}/")
            yield name, pack_mask(~np.asarray(is_kept.values))


# -- the order of the files -----------------------------------------------------------------------


def _sort_by_append(
    entries: list[_DataFile], log: File, names: Sequence[str], copy: Path
) -> list[_DataFile]:
    """Sort files by their commits. Those from before the commits that we read go by their age."""
    if len(entries) <= 1:
        return entries
    commits = list(filter(_COMMIT.fullmatch, names))[-_MAX_ORDERED_COMMITS:]
    ranks: dict[str, int] = {}
    for added in map_files(partial(_read_commit, copy), [_join(log, name) for name in commits]):
        for name, original in added.items():
            ranks.setdefault(name, len(ranks) if original is None else ranks.get(original, -1))
    return sorted(
        entries,
        key=lambda entry: (
            ranks.get(entry.name, -1),
            entry.written_ms,
            natural_sort_key(entry.name),
        ),
    )


def _read_commit(copy: Path, file: File) -> dict[str, str | None]:
    """Map the files that a commit adds to the one whose rows they keep, if that is certain."""
    actions = []
    with suppress(FileNotFoundError):  # A writer may have cleaned up old commits meanwhile.
        copied = copy / posixpath.basename(file.path)
        content = copied.read_bytes() if copied.exists() else file.filesystem.cat_file(file.path)
        actions = [json.loads(line) for line in content.splitlines() if line.strip()]

    def collect(kind: str, field: str) -> set[str]:
        return {action[kind].get(field, "") for action in actions if action.get(kind)}

    removed = set(map(unquote, collect("remove", "path")))
    removed_by_folder = group_by(removed, posixpath.dirname)
    adds_no_rows = not collect("commitInfo", "operation").isdisjoint({"DELETE", "UPDATE"})

    def get_original(name: str) -> str | None:
        if name in removed:  # It has a new deletion vector.
            return name
        candidates = removed_by_folder.get(posixpath.dirname(name), [])
        return candidates[0] if adds_no_rows and len(candidates) == 1 else None

    added = sorted(map(unquote, collect("add", "path")), key=natural_sort_key)
    return {name: get_original(name) for name in added}
