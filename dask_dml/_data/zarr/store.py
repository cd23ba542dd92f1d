"""Read and write the manifests of Zarr stores, and open the arrays that they list.

A store is a Zarr group. Its *manifest* is the root attribute ``dask_dml``, a dict that describes
the contents. The manifest is written last, so that only complete stores can be opened. Its entry
``version`` names the subgroup that holds the arrays; without that entry, the arrays are in the
root group. Its entry ``appended`` lists subgroups with further rows, each of which has a manifest
of its own. See `atomic_write` for how stores are written.

Everything we read is covered by a checksum. The manifest holds its own checksum and those of the
array metadata. See `chunks` for those of the values.

Checksums do not protect against a malicious store, whose author can compute valid ones. We
therefore accept only the codecs that this package writes, and never read files outside the store.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Collection, Sequence
from itertools import islice
from typing import Any, TypeVar

import google_crc32c
import zarr
from zarr.abc.store import Store
from zarr.buffer import default_buffer_prototype
from zarr.storage import StorePath

from dask_dml._data.zarr.chunks import Group, ZarrArray, has_compressor, read_file
from dask_dml._data.zarr.locations import (
    METADATA_FILE,
    METADATA_FILES,
    StoreLocation,
    is_version,
    list_names,
    name_version,
)
from dask_dml._data.zarr.overwrite import is_our_store, iter_array_paths
from dask_dml._utils.compat.zarr import sync
from dask_dml._utils.objects import join_reprs, without_keys
from dask_dml._utils.storage_requests import map_requests
from dask_dml._utils.version import __version__
from dask_dml.errors import (
    MALFORMED_CONTENT_ERRORS,
    StoreError,
    StoreFormatError,
    StoreVersionError,
)

T = TypeVar("T")

FORMAT = 2
# A store with this group gets the next format, since older versions would overlook its columns.
# So does one whose codes are split into blocks of columns, which they would misread.
COLUMNS_GROUP = "columns"
_FORMAT_WITH_COLUMNS = 3
# Older versions would overlook appended rows, and fail on the dtype of a column's categories.
_FORMAT_WITH_APPENDS = 4
_KEY = "dask_dml"
_WRITER = f"dask_dml {__version__}"
# Entries of a store's metadata that are set automatically, by `mark_complete` and `staged_write`.
MANAGED_KEYS = (
    "format", "kind", "state", "uid", "written_by", "writer", "job", "version", "arrays",
    "appended", "checksum",
)  # fmt: skip
# Matches the codec pipelines that an array may use, written as space-separated codec names.
_CODECS = re.compile("(bytes|vlen-utf8) (blosc )?crc32c")
# Arrays with more chunks than this are rejected, since merely planning the reads would take
# minutes.
_MAX_CHUNKS = 10_000_000
_MAX_CLAIMED_BYTES = 2**31  # of one chunk, which Blosc could not have compressed
_HALF_WRITTEN = "is half written: its writer was interrupted or is still running. Write it again"
_MAX_LISTED_ARRAYS = 50


def read_store(
    location: StoreLocation, kind: str, read: Callable[[dict[str, ZarrArray], dict[str, Any]], T]
) -> T:
    """Open a complete store of the given ``kind`` ("dataset" or "model"), and read from it.

    Returns ``read(arrays, manifest)``, where ``arrays`` maps names to Zarr arrays and ``manifest``
    is the store's metadata. If ``read`` fails because the store has just been overwritten, it is
    called again on the new store. Raises StoreFormatError if the store is missing, damaged,
    incomplete, not written by dask_dml, or of another format version or kind.
    """
    while True:
        manifest = _open_manifest(location, kind)
        try:
            (arrays,) = _open_arrays(location, [manifest])
            return read(arrays, manifest)
        except StoreError:
            was_overwritten = read_manifest(location).get("uid") != manifest.get("uid")
            if not was_overwritten:
                raise
        except MALFORMED_CONTENT_ERRORS as error:
            raise StoreFormatError(
                f"the manifest of {location.url} is damaged: {error!r}"
            ) from error


def _open_manifest(location: StoreLocation, kind: str) -> dict[str, Any]:
    """Return the manifest of a complete store of this ``kind``, or raise a StoreError."""
    try:
        manifest = _parse_manifest(read_file(location.store, METADATA_FILE), location.url)
    except FileNotFoundError as error:
        raise StoreFormatError(_explain_absence(location)) from error
    if not manifest:
        raise StoreFormatError(_explain_foreign_store(location))
    if manifest.get("state") != "complete":
        raise StoreFormatError(f"{location.url} {_HALF_WRITTEN}")
    actual_kind = manifest.get("kind")
    if actual_kind != kind:
        opener = "load_model" if actual_kind == "model" else "open_dataset"
        raise StoreFormatError(
            f"{location.url} holds a {actual_kind}, not a {kind}: use dask_dml.{opener}(store)"
        )
    return manifest


def open_appended(
    location: StoreLocation, manifest: dict[str, Any]
) -> list[tuple[dict[str, ZarrArray], dict[str, Any]]]:
    """Open the arrays and the manifest of each subgroup that was appended to a dataset."""
    names = manifest.get("appended", [])
    if not all(map(is_version, names)) or len(set(names)) < len(names):
        raise StoreFormatError(f"{location.url} is damaged: it lists appended rows wrongly")

    def open_manifest(name: str) -> dict[str, Any]:
        damaged = f"{location.url} is damaged: the appended rows in {name}"
        try:
            own = _parse_manifest(
                read_file(location.store, f"{name}/{METADATA_FILE}"), location.url
            )
        except FileNotFoundError as error:
            raise StoreFormatError(f"{damaged} are missing. Restore them from a copy") from error
        if own.get("state") != "complete" or name_version(own["uid"]) != name:
            raise StoreFormatError(f"{damaged} are not those that were written")
        return own | {"version": name}

    manifests = map_requests(open_manifest, names)
    return list(zip(_open_arrays(location, manifests), manifests, strict=True))


def list_versions(manifest: dict[str, Any]) -> list[str]:
    """Return the subgroups that hold a store's arrays."""
    first = [manifest["version"]] if "version" in manifest else []
    return [*first, *manifest.get("appended", [])]


def with_appended(manifest: dict[str, Any], name: str) -> dict[str, Any]:
    """Return a dataset's manifest with one more subgroup of rows."""
    return manifest | {
        "format": _FORMAT_WITH_APPENDS,
        "written_by": _WRITER,
        "appended": [*manifest.get("appended", []), name],
    }


def _open_arrays(
    location: StoreLocation, manifests: Sequence[dict[str, Any]]
) -> list[dict[str, ZarrArray]]:
    """Open and validate all arrays that each manifest lists, without reading any of their data."""

    def open_array(entry: tuple[dict[str, Any], str]) -> ZarrArray:
        manifest, name = entry
        version = manifest.get("version")
        is_inside = {"", ".", ".."}.isdisjoint(name.split("/")) and "\\" not in name
        is_safe = is_inside and (version is None or is_version(version))
        if not is_safe:
            raise StoreFormatError(f"{location.url} names an array outside of itself, {name!r}")
        path = name if version is None else f"{version}/{name}"
        damaged = f"{location.url} is damaged: array {name!r}"
        try:
            content, actual_checksum = _read_metadata(location.store, path)
        except FileNotFoundError as error:
            raise StoreFormatError(f"{damaged} is missing") from error
        if actual_checksum != manifest["arrays"][name]:
            raise StoreFormatError(f"{damaged} has other metadata than when it was written")
        metadata = json.loads(bytes(content))
        _check_array_format(metadata, name, location.url)
        array = zarr.Array.from_dict(StorePath(location.store, path), metadata)
        n_chunks = math.prod(array.cdata_shape)
        if n_chunks > _MAX_CHUNKS:
            raise StoreFormatError(f"{damaged} has {n_chunks:,} chunks")
        value_bytes = 1 if array.dtype.hasobject else array.dtype.itemsize
        chunk_bytes = math.prod(array.chunks) * value_bytes
        if has_compressor(array) and chunk_bytes > _MAX_CLAIMED_BYTES:
            raise StoreFormatError(f"{damaged} has chunks of {chunk_bytes:,} bytes")
        return array

    entries = [(manifest, name) for manifest in manifests for name, _ in manifest["arrays"].items()]
    opened = iter(map_requests(open_array, entries))
    return [{name: next(opened) for name in manifest["arrays"]} for manifest in manifests]


def _check_array_format(metadata: dict[str, Any], name: str, url: str) -> None:
    """Raise StoreFormatError unless an array uses only features of Zarr that we write."""
    codecs = " ".join(codec["name"] for codec in metadata["codecs"])
    is_big_endian = "big" in str(metadata["codecs"][0])
    if metadata["zarr_format"] != 3 or not _CODECS.fullmatch(codecs) or is_big_endian:
        raise StoreFormatError(
            f"array {name!r} of {url} was not written by dask_dml, and is not read: "
            f"its codecs are {codecs}, in version {metadata['zarr_format']} of Zarr"
        )
    # A type with parameters could make Zarr allocate a fill value of any size. Another encoding of
    # the chunk keys could let several arrays share their chunks.
    has_plain_type = isinstance(metadata["data_type"], str)
    has_own_chunks = metadata["chunk_key_encoding"]["name"] == "default"
    if not (has_plain_type and has_own_chunks):
        raise StoreFormatError(
            f"{url} is damaged: array {name!r} has a type or chunk keys that dask_dml does not "
            "write"
        )


def _explain_absence(location: StoreLocation) -> str:
    """Return an error message for a location that has no Zarr group."""
    if location.folder is not None and location.folder.is_file():
        return (
            f"{location.url} is a file, and is not a Zarr store: create a dataset from CSV, "
            "Parquet or svmlight files with ingest"
        )
    names = list_names(location)
    if any(name in METADATA_FILES for name in names):
        return _explain_foreign_store(location)
    if is_our_store(location):
        return f"{location.url} {_HALF_WRITTEN}"
    return f"{location.url} is not a Zarr store" if names else f"there is nothing at {location.url}"


def _explain_foreign_store(location: StoreLocation) -> str:
    """Return an error message that lists the arrays of a store, and shows how to pass one."""
    paths = list(islice(iter_array_paths(location), _MAX_LISTED_ARRAYS + 1))
    call_start = f"X = zarr.open_array({location.url!r}"
    if not paths:
        advice = "No arrays were found in it"
    elif paths == [""]:
        advice = (
            f"It is a single array. Open it, and pass it as in fit(X, y): {call_start}, mode='r')"
        )
    else:
        listed = join_reprs(paths[:_MAX_LISTED_ARRAYS])
        if len(paths) > _MAX_LISTED_ARRAYS:
            listed += " and more"
        group, _, name = paths[0].rpartition("/")
        group_argument = f", group={group!r}" if group else ""
        advice = (
            f"Its arrays are {listed}. Open one, and pass it as in fit(X, y): {call_start}, "
            f"path={paths[0]!r}, mode='r'), or if xarray wrote it, "
            f"X = xarray.open_zarr({location.url!r}{group_argument})[{name!r}]"
        )
    return (
        f"{location.url} is a Zarr store that dask_dml did not write. {advice}. To copy arrays to "
        "a dataset, call dask_dml.write_dataset(store, X, y) with a new path as store"
    )


def read_manifest(location: StoreLocation) -> dict[str, Any]:
    """Read a store's ``dask_dml`` metadata. Returns {} if it is missing or damaged."""
    try:
        return _parse_manifest(read_file(location.store, METADATA_FILE), location.url)
    except (FileNotFoundError, StoreFormatError):
        return {}


def _parse_manifest(content: memoryview, url: str) -> dict[str, Any]:
    """Extract the manifest from the root group's metadata. Returns {} if there is none.

    Raises StoreVersionError for another version of our format, and StoreFormatError for damage.
    """
    try:
        metadata = json.loads(bytes(content))
        manifest = metadata.get("attributes", {}).get(_KEY)
    except (ValueError, AttributeError, RecursionError) as error:
        raise StoreFormatError(f"the metadata of {url} cannot be read: {error}") from error
    if not isinstance(manifest, dict) or manifest.keys().isdisjoint(["format", "checksum"]):
        return {}
    is_intact = manifest.get("checksum") == _checksum(manifest)
    is_format_credible = is_intact or "checksum" not in manifest  # Other formats may have none.
    if is_format_credible and manifest.get("format") not in range(FORMAT, _FORMAT_WITH_APPENDS + 1):
        raise StoreVersionError(
            f"{url} has format {manifest.get('format')}, and this dask_dml reads {FORMAT} to "
            f"{_FORMAT_WITH_APPENDS}: open it with the version that wrote it, "
            f"{manifest.get('written_by')}, or write it again"
        )
    if not is_intact:
        raise StoreFormatError(
            f"{url} is damaged: its manifest has changed since it was written. Restore it from a "
            "copy, or write it again"
        )
    return manifest


def write_manifest(store: Store, manifest: dict[str, Any]) -> None:
    """Replace the manifest of a staging copy, which has only one writer."""
    content = default_buffer_prototype().buffer.from_bytes(encode_manifest(manifest))
    sync(store.set(METADATA_FILE, content))


def encode_manifest(manifest: dict[str, Any]) -> bytes:
    """Return the metadata of a root group that has this manifest."""
    # The reader computes the checksum after parsing the JSON, which turns tuples into lists and
    # keys into strings. We apply the same conversion first, so that both checksums agree.
    plain = json.loads(json.dumps(manifest))
    attributes = {_KEY: plain | {"checksum": _checksum(plain)}}
    metadata = {"attributes": attributes, "zarr_format": 3, "node_type": "group"}
    return json.dumps(metadata, indent=2).encode()


def _checksum(manifest: dict[str, Any]) -> int:
    covered = without_keys(manifest, ["checksum"])
    return int(google_crc32c.value(json.dumps(covered).encode()))


def mark_complete(
    group: Group, kind: str, names: Collection[str], manifest: dict[str, Any]
) -> None:
    """Mark a newly written store as complete, so that it can be opened.

    The entries of ``manifest`` are added to the store's existing metadata, along with a checksum of
    the metadata of each array in ``names``.
    """
    existing: Any = group.attrs.asdict()[_KEY]
    checksums = map_requests(lambda name: _read_metadata(group.store, name)[1], names)
    complete = {
        "format": _choose_format(names, manifest) if kind == "dataset" else FORMAT,
        "kind": kind,
        "state": "complete",
        "written_by": _WRITER,
        "arrays": dict(zip(names, checksums, strict=True)),
    }
    write_manifest(group.store, existing | complete | manifest)


def _choose_format(names: Collection[str], manifest: dict[str, Any]) -> int:
    """Return the oldest format whose readers get a dataset with these arrays right."""
    dtypes = manifest.get("table", {}).get("dtypes", {}).values()
    if any(isinstance(dtype, dict) and "dtype" in dtype for dtype in dtypes):
        return _FORMAT_WITH_APPENDS
    has_columns = any(name.startswith(f"{COLUMNS_GROUP}/") for name in names)
    has_split_codes = "width" in manifest.get("features", {})
    return _FORMAT_WITH_COLUMNS if has_columns or has_split_codes else FORMAT


def _read_metadata(store: Store, name: str) -> tuple[memoryview, int]:
    """Return the metadata of an array, and its checksum."""
    content = read_file(store, f"{name}/{METADATA_FILE}")
    return content, int(google_crc32c.value(bytes(content)))
