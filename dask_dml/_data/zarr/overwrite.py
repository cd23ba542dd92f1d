"""Decide whether a writer may use a location, and what it may delete there.

A store is replaced only if it is recognizably ours, is of the same kind as the new one, and holds
no arrays or stores that someone else has added. Nothing is written inside another store.

Our stores must stay replaceable when they are damaged or half written, so no checksum is verified
here. A store is recognized by what is left of its manifest, or else by its files.
"""

from __future__ import annotations

import json
import os
import re
import zipfile
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import compress
from pathlib import PurePosixPath
from typing import Any

from zarr.buffer import default_buffer_prototype

from dask_dml._data.zarr.dimensions import name_dimensions
from dask_dml._data.zarr.locations import (
    METADATA_FILE,
    METADATA_FILES,
    StoreLocation,
    get_enclosing_store,
    is_file,
    is_version,
    iter_keys,
    list_names,
    resolve_location,
)
from dask_dml._utils.compat.zarr import sync
from dask_dml._utils.paths import check_folder
from dask_dml._utils.storage_requests import map_requests, open_filesystem
from dask_dml.errors import StoreError, StoreExistsError

# Matches the start of a manifest or one of its entries, even if the JSON around it is broken.
_MANIFEST = re.compile(rb'"dask_dml":\s*\{\s*("(format|kind)"|["\w]*$)|"written_by":\s*"dask_dml ')
_KIND = re.compile(rb'"kind":\s*"(dataset|model|checkpoint)"')
_CHECKPOINT_ARRAYS = re.compile(rb'"arrays":\s*\{\s*"record":\s*\d+\s*\}')
# Matches the keys that we write: metadata, chunks, and zarr's temporary files for either.
_OWN_KEY = re.compile(r"(.+/)?zarr\.json|.+/c(/\d+)*|.+\.[0-9a-f]{32}\.partial")
# Matches the files that file managers and NFS leave in folders.
SYSTEM_FILE = re.compile(r"(.+/)?(\.DS_Store|\._[^/]+|\.nfs\w+|Thumbs\.db|desktop\.ini)")
# Matches the files of a manifest that is being committed; see `replace_file`.
_COMMIT_FILE = re.compile(r"(.+/)?\.zarr\.json\.(lock|[0-9a-f]{32}\.partial)/.+")
_DATASET_NAMES = frozenset({"X", "y", "sample_weight", "ids", "sample", "columns"})
CHECKPOINT_NAMES = frozenset({"record"})


def check_free(
    location: StoreLocation, overwrite: bool, kind: str, ignored: Collection[str] = ()
) -> None:
    """Raise StoreExistsError unless a store of the given ``kind`` may be written to this location.

    Files and folders named in ``ignored``, such as an unfinished copy of the new store, do not
    count as occupying the location.
    """
    check_replaceable(location, kind)
    check_outside_stores(location)
    if not overwrite and set(list_names(location)).difference(ignored):
        raise StoreExistsError(f"{location.url} exists: pass overwrite=True or choose another name")


def check_replaceable(location: StoreLocation, kind: str) -> None:
    """Raise StoreExistsError unless a location is empty or holds our own store of this ``kind``."""
    if obstacle := _describe_obstacle(location, kind):
        raise _refusal(location, obstacle)


def check_outside_stores(location: StoreLocation) -> None:
    """Raise StoreExistsError if a location is inside a Zarr store, ours or not."""
    if store := get_enclosing_store(location):
        raise StoreExistsError(
            f"{location.url} is inside the Zarr store {store}: choose a path outside of it"
        )


def check_checkpoint_folder(location: StoreLocation) -> None:
    """Raise StoreExistsError if a folder for checkpoints is a Zarr store, or is inside one."""
    if any(map(_is_metadata, list_names(location))):
        raise StoreExistsError(
            f"checkpoint={location.url!r} is a Zarr store itself, but checkpoints are stores in a "
            "folder: give them a folder of their own"
        )
    check_outside_stores(location)


def check_no_store(path: str | os.PathLike[str]) -> None:
    """Raise StoreExistsError if a file or folder is a Zarr store, contains one or is inside one."""
    location = resolve_location(os.fspath(path))
    url = os.fspath(location.folder or path)
    if _is_zipped_store(url):
        raise _refusal(location, "is a Zarr store")
    for key in iter_keys(location):
        if _is_metadata(key) or _is_zipped_store(f"{url.rstrip('/')}/{key}"):
            raise _refusal(location, f"holds a Zarr store (it has the file {key})")
    check_outside_stores(location)


def check_output_file(path: str | os.PathLike[str]) -> None:
    """Raise an error if writing a single file would touch a store, or if its folder is absent."""
    check_folder(path)
    try:
        check_no_store(path)
    except StoreExistsError:
        raise
    except StoreError:
        # Credentials may allow an upload but no listing. An upload cannot delete other objects.
        return


def _describe_obstacle(location: StoreLocation, kind: str) -> str | None:
    """Say why a store of this ``kind`` must not replace a location, or return None if it may."""
    if is_file(location):
        return "exists and is not a Zarr store in a folder"
    names = list_names(location)
    if not names:
        return None
    if not is_our_store(location):
        if any(map(_is_metadata, names)):
            return "is a Zarr store that dask_dml did not write, or is damaged beyond recognition"
        return "exists and is not a Zarr store"
    keys = list(_iter_content(location))
    existing_kind = _infer_kind(location, keys) or kind
    if existing_kind != kind:
        return f"holds a {existing_kind} and not a {kind}"
    if added := next(_iter_added_keys(location, keys, kind), None):
        return f"holds {added}, which is not a part of its {kind}"
    return None


def is_our_store(location: StoreLocation) -> bool:
    """Whether a folder is recognizably a store that we wrote, even if damaged or half written.

    Intact root metadata decides by its attributes. Otherwise we look for remains of a manifest in
    its text, and last at the other files.
    """
    content = _read(location, METADATA_FILE)
    root = _parse(content)
    is_root_intact = "node_type" in root
    attributes = root.get("attributes")
    if is_root_intact and isinstance(attributes, dict):
        return any(_is_manifest(name, value) for name, value in attributes.items())
    if _MANIFEST.search(content):
        return True
    return not is_root_intact and _has_our_files(location)


def _has_our_files(location: StoreLocation) -> bool:
    """Whether a folder that has lost its manifest holds files like those that we write.

    That is a version's subgroup, or nothing but Zarr files with at least one array in our format.
    Of a checkpoint, the chunk alone is enough.
    """
    if any(map(is_version, list_names(location))):
        return True
    keys = []
    for key in _iter_content(location):
        if not _OWN_KEY.fullmatch(key):
            return False
        keys.append(key)
    metadata = {key: _parse(_read(location, key)) for key in filter(_is_metadata, keys)}
    is_checkpoint = _collect_array_names(keys) == CHECKPOINT_NAMES
    has_intact_metadata = any(metadata.values())
    if is_checkpoint and not has_intact_metadata:
        return True  # An interrupted removal can leave nothing but the chunk.
    return any(_is_own_array(key, node) for key, node in metadata.items())


def list_unrelated_names(location: StoreLocation) -> set[str]:
    """List the files and folders, such as notes, that a user has put beside a store's arrays."""
    keys = list(_iter_content(location))
    return {_get_top_name(key) for key in keys} - _collect_store_names(keys)


def list_root_arrays(location: StoreLocation) -> list[str]:
    """List the arrays, groups and links in a store's root, but not its versions or notes."""
    stored = _collect_store_names(list(_iter_content(location)))

    def is_link(name: str) -> bool:
        return location.folder is not None and (location.folder / name).is_symlink()

    names = [name for name in list_names(location) if name in stored or is_link(name)]
    return [name for name in names if name != METADATA_FILE and not is_version(name)]


def _is_manifest(name: str, value: object) -> bool:
    """Whether a Zarr attribute is our manifest, by its name or, if that is damaged, its entries."""
    if not isinstance(value, dict):
        return False
    has_our_name = name == "dask_dml" and not value.keys().isdisjoint(["format", "state"])
    has_our_entries = "uid" in value and str(value.get("written_by")).startswith("dask_dml ")
    return has_our_name or has_our_entries


def _refusal(location: StoreLocation, obstacle: str) -> StoreExistsError:
    return StoreExistsError(f"{location.url} {obstacle}, so it is left alone: choose another name")


def _infer_kind(location: StoreLocation, keys: Collection[str]) -> str | None:
    """Tell whether our store with the files ``keys`` is a "checkpoint", "model" or "dataset".

    The store may be damaged, so its manifests are searched as text, and the names of its arrays are
    the fallback. Returns None if too little is left to tell.
    """
    names = _collect_array_names(keys)
    if names == CHECKPOINT_NAMES:  # The manifest of a complete checkpoint calls it a model.
        return "checkpoint"
    manifests = (_read(location, key) for key in keys if _without_version(key) == METADATA_FILE)
    for manifest in manifests:
        if _CHECKPOINT_ARRAYS.search(manifest):
            return "checkpoint"
        if match := _KIND.search(manifest):
            return match[1].decode()
    if not names:
        return None
    return "dataset" if names & _DATASET_NAMES else "model"


def _iter_added_keys(location: StoreLocation, keys: Collection[str], kind: str) -> Iterator[str]:
    """Yield the keys in one of our stores that others wrote, and that replacing would lose."""
    manifest = _read(location, METADATA_FILE)
    zarr_children = _collect_store_names(keys)
    # Files outside of the Zarr children are kept when the store is replaced.
    at_risk = [key for key in keys if _get_top_name(key) in zarr_children]
    is_foreign = partial(_is_foreign_file, location, kind=kind, manifest=manifest)
    yield from (key for key in at_risk if not _is_metadata(key) and is_foreign(key))
    to_read = list(filter(_is_metadata, at_risk))
    yield from compress(to_read, map_requests(is_foreign, to_read))


def _is_foreign_file(location: StoreLocation, key: str, kind: str, manifest: bytes) -> bool:
    """Whether someone else has written the file ``key`` into our store of this ``kind``."""
    if not _OWN_KEY.fullmatch(key):
        return True
    node_path = _get_node_path(key)
    is_in_root_group = node_path == ""
    if is_in_root_group:
        return False
    if kind == "dataset" and _get_top_name(node_path) not in _DATASET_NAMES:
        return True
    if not _is_metadata(key):
        return False
    return _is_foreign_node(key, _parse(_read(location, key)), manifest)


def _is_foreign_node(key: str, metadata: dict[str, Any], manifest: bytes) -> bool:
    """Whether someone else has added an array or a group to the store with this manifest."""
    node_type = metadata.get("node_type")
    if node_type == "group":
        return bool(metadata.get("attributes"))  # Our subgroups have none.
    if node_type != "array" or _is_own_array(key, metadata):
        return False
    if _has_foreign_dimensions(key, metadata):
        return True
    # An array that the manifest lists with a checksum is ours, though its metadata is damaged.
    quoted_path = json.dumps(_get_node_path(key)).encode()
    manifest_entry = re.search(re.escape(quoted_path) + rb": \d+", manifest)
    return manifest_entry is None


def _get_node_path(key: str) -> str:
    """Return the folder of a file, relative to its version of the store."""
    return _without_version(key).rpartition("/")[0]


def _is_own_array(key: str, metadata: dict[str, Any]) -> bool:
    """Whether an array looks like ours. Other libraries do not add checksums by default."""
    if metadata.get("attributes") or _has_foreign_dimensions(key, metadata):
        return False
    match metadata.get("codecs"):
        case [{"name": "bytes" | "vlen-utf8"}, {"name": "crc32c"}]:
            return True
        case [_, {"name": "blosc", "configuration": {"cname": "lz4"}}, {"name": "crc32c"}]:
            # We compress only the arrays of datasets.
            return _get_top_name(_without_version(key)) in _DATASET_NAMES
        case _:
            return False


def _has_foreign_dimensions(key: str, metadata: dict[str, Any]) -> bool:
    """Whether an array's dimensions have names, as those of xarray do, that are not ours."""
    names = metadata.get("dimension_names")
    if not isinstance(names, list):
        return False
    return names != name_dimensions(_get_node_path(key), len(names))


def _is_zipped_store(url: str) -> bool:
    if url.lower().endswith(".zip"):
        filesystem, path = open_filesystem(url)
        with (
            suppress(FileNotFoundError, IsADirectoryError, zipfile.BadZipFile),
            filesystem.open(path) as file,
            zipfile.ZipFile(file) as archive,
        ):
            return any(map(_is_metadata, archive.namelist()))
    return False


def _iter_content(location: StoreLocation) -> Iterator[str]:
    keys = iter_keys(location)
    return (key for key in keys if not (SYSTEM_FILE.fullmatch(key) or _COMMIT_FILE.fullmatch(key)))


def _collect_store_names(keys: Collection[str]) -> set[str]:
    """Return the names of the direct children that hold Zarr metadata or chunks."""
    return {_get_top_name(key) for key in keys if _OWN_KEY.fullmatch(key) or _is_metadata(key)}


def _collect_array_names(keys: Collection[str]) -> set[str]:
    """Return the names of the outermost arrays and groups in all versions of a store."""
    return _collect_store_names([key for key in map(_without_version, keys) if "/" in key])


def _get_top_name(key: str) -> str:
    return key.partition("/")[0]


def _without_version(key: str) -> str:
    name, _, rest = key.partition("/")
    return rest if is_version(name) else key


def _is_metadata(key: str) -> bool:
    return PurePosixPath(key).name in METADATA_FILES


def _read(location: StoreLocation, key: str) -> bytes:
    """Return the content of a file, which is empty if there is no regular file."""
    if location.folder is not None and not (location.folder / key).is_file():
        return b""
    content = sync(location.store.get(key, default_buffer_prototype()))
    return b"" if content is None else bytes(content.to_bytes())


def _parse(content: bytes) -> dict[str, Any]:
    """Parse the metadata of an array or a group. Returns {} if it is damaged."""
    try:
        metadata = json.loads(content)
    except (ValueError, RecursionError):
        return {}
    return metadata if isinstance(metadata, dict) else {}


def iter_array_paths(location: StoreLocation) -> Iterator[str]:
    """Yield the paths of the arrays in any Zarr store. A store that is an array has the path ""."""
    metadata = _parse(_read(location, METADATA_FILE))
    if metadata.get("node_type") == "array" or _read(location, ".zarray"):
        yield ""
    elif metadata or _read(location, ".zgroup"):
        for name in list_names(location):
            for path in iter_array_paths(location.at(name)):
                yield f"{name}/{path}".rstrip("/")
