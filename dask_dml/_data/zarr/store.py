"""Zarr stores: their manifests, their arrays, and the chunks of these.

A store is a Zarr group. Its manifest is the attribute ``dask_dml`` of the root and is written last,
so that a store opens only when it is complete. The manifest's entry ``version`` names the member
group that holds the arrays; without it they are in the root. See `drafts` for how stores are
written.

Checksums cover all that is read: the manifest has its own and those of the arrays' metadata, and
every chunk ends with one, and is written even if it is all zeros. Since a store may come from a
stranger, who can compute checksums too, its arrays may only name codecs that this package writes,
and nothing outside of it is read.
"""

from __future__ import annotations

import json
import math
import mmap
import os
import re
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from shutil import rmtree
from typing import Any, TypeVar

import google_crc32c
import numpy as np
import zarr
from numcodecs import VLenUTF8, blosc
from numpy.typing import NDArray
from zarr.abc.store import Store
from zarr.codecs import BloscCodec, Crc32cCodec
from zarr.core.buffer import default_buffer_prototype
from zarr.core.sync import sync
from zarr.storage import LocalStore, StorePath

from dask_dml._data.chunking import MAX_CHUNK_BYTES, chunk_region
from dask_dml._data.zarr.locations import METADATA_FILES, Place, is_version, list_names
from dask_dml._utils.version import __version__
from dask_dml.errors import (
    ODD_CONTENT,
    CorruptChunkError,
    DataError,
    StoreError,
    StoreExistsError,
    StoreFormatError,
    StoreVersionError,
)

Group = zarr.Group
ZarrArray = zarr.Array[Any]
T = TypeVar("T")

FORMAT = 2
_KEY = "dask_dml"
# Entries of a manifest that `seal` and drafts write.
SEALED = (
    "format", "kind", "state", "uid", "written_by", "writer", "job", "version", "arrays",
    "checksum",
)  # fmt: skip
# The codecs of an array that are accepted, in their order.
_CODECS = re.compile("(bytes|vlen-utf8) (blosc )?crc32c")
# It would take minutes to plan the reading of more chunks.
_MOST_CHUNKS = 10_000_000
# Smaller files are copied into memory faster than they are mapped.
_MAPPED_BYTES = 100_000
_HALF_WRITTEN = "is half written: its writer was stopped, or is still at work. Write it again"
_WRITE_AGAIN = "Write a dataset from its arrays: dask_dml.write_dataset(store, X, y)"


def read_store(
    place: Place, kind: str, read: Callable[[dict[str, ZarrArray], dict[str, Any]], T]
) -> T:
    """Open a complete store of a ``kind``, "dataset" or "model", and read from it.

    ``read`` gets the arrays by name, and the manifest. It is called again with the new ones if the
    store is replaced while it reads. StoreFormatError says that nothing is there, or that it is
    foreign, damaged, half written, of another format or of another kind.
    """
    while True:
        manifest = _open_manifest(place, kind)
        try:
            return read(_open_arrays(place, manifest), manifest)
        except StoreError:
            if read_manifest(place).get("uid") == manifest.get("uid"):
                raise
        except ODD_CONTENT as error:
            raise StoreFormatError(f"the manifest of {place.url} is damaged: {error!r}") from error


def _open_manifest(place: Place, kind: str) -> dict[str, Any]:
    try:
        manifest = _parse_manifest(read_file(place.store, METADATA_FILES[0]), place.url)
    except FileNotFoundError as error:
        raise StoreFormatError(_explain_absence(place)) from error
    if manifest.get("state") != "complete":
        raise StoreFormatError(f"{place.url} {_HALF_WRITTEN}")
    found = manifest.get("kind")
    if found != kind:
        opener = "load_model" if found == "model" else "open_dataset"
        raise StoreFormatError(
            f"{place.url} holds a {found}, not a {kind}: use dask_dml.{opener}(store)"
        )
    return manifest


def _open_arrays(place: Place, manifest: dict[str, Any]) -> dict[str, ZarrArray]:
    """Open the arrays of a manifest, none of which is read before all are checked."""
    version, arrays = manifest.get("version"), {}
    for name, checksum in manifest["arrays"].items():
        is_inside = {"", ".", ".."}.isdisjoint(name.split("/"))
        if not is_inside or not (version is None or is_version(version)):
            raise StoreFormatError(f"{place.url} names an array outside of itself, {name!r}")
        path = name if version is None else f"{version}/{name}"
        what = f"{place.url} is damaged: array {name!r}"
        try:
            content, found = _read_metadata(place.store, path)
        except FileNotFoundError as error:
            raise StoreFormatError(f"{what} is missing") from error
        if found != checksum:
            raise StoreFormatError(f"{what} has other metadata than when it was written")
        metadata = json.loads(bytes(content))
        codecs = " ".join(codec["name"] for codec in metadata["codecs"])
        is_big_endian = "big" in str(metadata["codecs"][0])
        if metadata["zarr_format"] != 3 or not _CODECS.fullmatch(codecs) or is_big_endian:
            raise StoreFormatError(
                f"array {name!r} of {place.url} was not written by dask_dml, and is not read: its "
                f"codecs are {codecs}, in version {metadata['zarr_format']} of Zarr"
            )
        arrays[name] = zarr.Array.from_dict(StorePath(place.store, path), metadata)
        if (n_chunks := math.prod(arrays[name].cdata_shape)) > _MOST_CHUNKS:
            raise StoreFormatError(f"{what} has {n_chunks:,} chunks")
    return arrays


def check_free(place: Place, overwrite: bool, kind: str, ignored: Collection[str] = ()) -> None:
    """Refuse to write a store of a ``kind`` over something else.

    Raises StoreExistsError if something is there and ``overwrite`` is False, or if it is no Zarr
    store or one of another kind. Members in ``ignored``, such as the draft of the new store, do not
    count.
    """
    is_file = place.folder is not None and place.folder.is_file()
    names = [] if is_file else [name for name in list_names(place) if name not in ignored]
    if not names and not is_file:
        return
    if not _is_store(place, names):
        raise StoreExistsError(
            f"{place.url} exists and is not a Zarr store, so it is not overwritten: choose "
            "another name"
        )
    if not overwrite:
        raise StoreExistsError(f"{place.url} exists: pass overwrite=True or choose another name")
    found = read_manifest(place).get("kind", kind)
    if found != kind:
        raise StoreExistsError(
            f"{place.url} holds a {found}, and a {kind} does not overwrite it: choose another name"
        )


def _is_store(place: Place, names: Collection[str]) -> bool:
    """Whether a folder with these members is a store, or what is left of one."""
    if any(name in METADATA_FILES or is_version(name) for name in names):
        return True
    return "X" in names and bool(sync(place.store.exists("X/zarr.json")))


def _explain_absence(place: Place) -> str:
    """Explain why there is no Zarr group."""
    if place.folder is not None and place.folder.is_file():
        return (
            f"{place.url} is a file, and is not a Zarr store: make a dataset of CSV, Parquet or "
            "svmlight files with ingest"
        )
    names = list_names(place)
    if not {*names}.isdisjoint(METADATA_FILES):
        return f"{place.url} is in version 2 of Zarr, and dask_dml reads version 3. {_WRITE_AGAIN}"
    if _is_store(place, names):
        return f"{place.url} {_HALF_WRITTEN}"
    return f"{place.url} is not a Zarr store" if names else f"there is nothing at {place.url}"


def read_manifest(place: Place) -> dict[str, Any]:
    """Read the manifest of a store or a draft; empty if there is none, or a damaged one."""
    try:
        return _parse_manifest(read_file(place.store, METADATA_FILES[0]), place.url)
    except (FileNotFoundError, StoreFormatError):
        return {}


def _parse_manifest(content: memoryview, url: str) -> dict[str, Any]:
    """Return the manifest in the metadata of a root, or raise StoreFormatError."""
    try:
        metadata = json.loads(bytes(content))
        manifest = metadata.get("attributes", {}).get(_KEY)
    except (ValueError, AttributeError, RecursionError) as error:
        raise StoreFormatError(f"the metadata of {url} cannot be read: {error}") from error
    if not isinstance(manifest, dict):
        raise StoreFormatError(f"{url} is a Zarr store that dask_dml did not write. {_WRITE_AGAIN}")
    is_intact = manifest.get("checksum") == _checksum(manifest)
    if manifest.get("format") != FORMAT and (is_intact or "checksum" not in manifest):
        raise StoreVersionError(
            f"{url} has format {manifest.get('format')}, and this dask_dml reads {FORMAT}: open it "
            f"with the version that wrote it, {manifest.get('written_by')}, or write it again"
        )
    if not is_intact:
        raise StoreFormatError(
            f"{url} is damaged: its manifest has changed since it was written. Restore it from a "
            "copy, or write it again"
        )
    return manifest


def write_manifest(store: Store, manifest: dict[str, Any]) -> None:
    """Replace the metadata of a store's root in one step."""
    # The reader computes the checksum from JSON, which has no tuples, and text for all keys.
    plain = json.loads(json.dumps(manifest))
    attributes = {_KEY: plain | {"checksum": _checksum(plain)}}
    metadata = {"attributes": attributes, "zarr_format": 3, "node_type": "group"}
    content = default_buffer_prototype().buffer.from_bytes(json.dumps(metadata, indent=2).encode())
    sync(store.set(METADATA_FILES[0], content))


def _checksum(manifest: dict[str, Any]) -> int:
    covered = {name: value for name, value in manifest.items() if name != "checksum"}
    return int(google_crc32c.value(json.dumps(covered).encode()))


def seal(group: Group, kind: str, names: Iterable[str], manifest: dict[str, Any]) -> None:
    """Complete a draft that has arrays of these names.

    Its manifest keeps the entries that it has, such as its writer, and gets those of ``manifest``.
    """
    draft: Any = group.attrs.asdict()[_KEY]
    complete = {
        "format": FORMAT,
        "kind": kind,
        "state": "complete",
        "written_by": f"dask_dml {__version__}",
        "arrays": {name: _read_metadata(group.store, name)[1] for name in names},
    }
    write_manifest(group.store, draft | complete | manifest)


def _read_metadata(store: Store, name: str) -> tuple[memoryview, int]:
    """Return the metadata of an array, and its checksum."""
    content = read_file(store, f"{name}/{METADATA_FILES[0]}")
    return content, int(google_crc32c.value(bytes(content)))


def read_whole(array: ZarrArray) -> NDArray[Any]:
    """Read all chunks of an array; see `read_chunk`."""
    out = np.empty(array.shape, dtype=object if array.dtype.kind == "T" else array.dtype)
    for block_id in np.ndindex(array.cdata_shape):
        region = chunk_region(array.shape, array.chunks, block_id)
        out[tuple(slice(*side) for side in region)] = read_chunk(array, block_id)
    return out


def read_chunk(array: ZarrArray, block_id: tuple[int, ...]) -> NDArray[Any]:
    """Read one chunk of an array, check its bytes and decode it.

    The result may be read-only; strings are Python objects. CorruptChunkError says that the chunk
    is missing, or that its bytes are not those that were written.
    """
    key = array.metadata.encode_chunk_key(block_id)
    try:
        values = _decode(array, read_file(array.store, f"{array.path}/{key}"))
    except FileNotFoundError as error:
        cause: Exception = error
        found = "is missing"
        remedy = "Open the store again if it was overwritten since it was opened. Otherwise restore"
    except (LookupError, ValueError, TypeError, RuntimeError, MemoryError) as error:
        cause, found, remedy = error, f"is corrupt ({error})", "Restore"
    else:
        # The chunks of an edge are stored as large as all others, filled up behind the array's end.
        region = chunk_region(array.shape, array.chunks, block_id)
        return values[tuple(slice(stop - start) for start, stop in region)]
    member, _, inner = array.path.partition("/")
    name = inner if is_version(member) else array.path
    raise CorruptChunkError(
        f"{Place(array.store).url}: chunk {key} of array {name!r} {found}. {remedy} it from a "
        "copy, or write the store again"
    ) from cause


def _decode(array: ZarrArray, encoded: memoryview) -> NDArray[Any]:
    """Check and decompress one chunk; numbers take a fifth of the time that zarr needs."""
    content, stored_crc = encoded[:-4], int.from_bytes(encoded[-4:], "little")
    # Before version 1.9 the function refuses a memoryview.
    crc = google_crc32c.value(np.frombuffer(content, np.uint8))
    if crc != stored_crc:
        raise ValueError(f"its checksum is {crc:#010x}, and {stored_crc:#010x} was written")
    is_compressed, nbytes = len(array.compressors) > 1, len(content)
    if is_compressed:
        # Blosc's header has the size of the values, and its own.
        nbytes, n_encoded = (int.from_bytes(content[i : i + 4], "little") for i in (4, 12))
        if n_encoded != len(content):
            raise ValueError(f"it has {len(content)} bytes, and {n_encoded} were compressed")
    if array.dtype.kind == "T":
        texts = VLenUTF8().decode(blosc.decompress(content) if is_compressed else content)
        return np.reshape(texts, array.chunks)
    # NumPy gets large pages for a large array. Blosc's own buffer has small ones, which take longer
    # to get than decompressing does.
    values = np.empty(array.chunks, array.dtype.newbyteorder("<"))
    if nbytes != values.nbytes:
        raise ValueError(f"it holds {nbytes} bytes, not {values.nbytes}")
    if not is_compressed:
        return np.frombuffer(content, values.dtype).reshape(array.chunks)
    blosc.decompress(content, values)
    return values


def read_file(store: Store, key: str) -> memoryview:
    """Read a chunk or the metadata of an array; FileNotFoundError says that there is none."""
    if not isinstance(store, LocalStore):
        value = sync(store.get(key, default_buffer_prototype()))
        if value is None:
            raise FileNotFoundError(key)
        return value.as_numpy_array().data
    path = store.root / key
    if not os.path.realpath(path).startswith(os.path.realpath(store.root) + os.sep):
        raise StoreFormatError(f"{path} is a link that leads out of its store, and is not followed")
    try:
        if not path.is_file() and path.exists():
            raise StoreFormatError(f"{path} is not a file")
        return _read_local(path)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise FileNotFoundError(key) from error
    except OSError as error:
        raise StoreError(f"{path} cannot be read: {error}") from error


def _read_local(path: Path) -> memoryview:
    """Read a file, or map it, which saves a copy.

    Only files on disks of this machine are mapped, as far as their devices tell: if a file server
    fails, a process that reads from a map is killed and gets no error.
    """
    facts = path.stat()
    is_on_disk = os.name == "posix" and os.major(facts.st_dev) > 0
    if facts.st_size < _MAPPED_BYTES or not is_on_disk:
        return np.fromfile(path, np.uint8).data
    # The map is closed when nobody refers to it any more, and not here: the profiler of a Dask
    # worker may hold a reference at any time, and then closing fails.
    with path.open("rb") as file:
        encoded = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    encoded.madvise(mmap.MADV_SEQUENTIAL)
    return memoryview(encoded)


def create_array(
    group: Group,
    name: str,
    shape: tuple[int, ...],
    dtype: np.dtype[Any],
    chunks: tuple[int, ...],
    compress: bool = True,
) -> ZarrArray:
    """Create an array, or open it if an earlier call that was stopped has created it."""
    if name in group:
        array = group[name]
        assert isinstance(array, zarr.Array)
        return array
    compressors = [BloscCodec(cname="lz4", shuffle="shuffle")] if compress else []
    return group.create_array(
        name,
        shape=shape,
        dtype="string" if dtype.kind in "OUT" else dtype,
        chunks=chunks,
        filters=None,
        compressors=[*compressors, Crc32cCodec()],
        config={"write_empty_chunks": True},
    )


def write_whole(group: Group, name: str, values: NDArray[Any], compress: bool = True) -> None:
    """Create an array and write all of it."""
    chunks = tuple(max(1, size) for size in values.shape)
    if chunks:
        row_bytes = max(1, values.nbytes // chunks[0])
        chunks = (min(max(1, MAX_CHUNK_BYTES // 8 // row_bytes), chunks[0]), *chunks[1:])
    create_array(group, name, values.shape, values.dtype, chunks, compress)[...] = values


def write_chunk(
    array: ZarrArray, block_id: tuple[int, ...], values: Any, rows: Any = slice(0)
) -> NDArray[Any]:
    """Write one chunk and return some of its ``rows``, for the dataset's sample.

    DataError refuses values of another shape than the chunk's. StoreError says that the draft that
    the array belongs to was removed meanwhile.
    """
    region = chunk_region(array.shape, array.chunks, block_id)
    expected = tuple(stop - start for start, stop in region)
    if values.shape != expected:
        raise DataError(
            f"block {block_id} of {array.basename} has shape {values.shape}, its dask chunks say "
            f"{expected}: the graph that makes it gives other chunks than it declares"
        )
    array[tuple(slice(*side) for side in region)] = values
    if isinstance(array.store, LocalStore):
        folder = array.store.root
        if not (folder / METADATA_FILES[0]).exists():
            # This task is late: writing has created the folder of a removed draft again.
            rmtree(folder, ignore_errors=True)
            raise StoreError(f"{folder} was given up while a block was written")
    sampled: NDArray[Any] = np.asarray(values)[rows]
    return sampled


def written_chunks(array: ZarrArray) -> set[tuple[int, ...]]:
    """Return the positions of the chunks that exist; each of them was written as a whole."""

    async def read() -> set[str]:
        return {key async for key in array.store.list_prefix(f"{array.path}/c/")}

    keys, encode = sync(read()), array.metadata.encode_chunk_key
    return {at for at in np.ndindex(array.cdata_shape) if f"{array.path}/{encode(at)}" in keys}


def check_all_chunks_arrived(arrays: dict[str, ZarrArray], place: Place) -> None:
    """Raise StoreError if workers wrote chunks into folders that this machine does not see."""
    if place.folder is None:
        return
    for name, array in arrays.items():
        missing = set(np.ndindex(array.cdata_shape)) - written_chunks(array)
        if missing:
            raise StoreError(
                f"block {min(missing)} of {name} was written and is not in {place.folder.parent} "
                "on this machine: with workers on other machines, use a folder that all share "
                "or a URL such as s3://"
            )
