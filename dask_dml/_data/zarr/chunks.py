"""Create the arrays of a store, and read and write their chunks.

Every chunk ends with a checksum, and is written even if it is all zeros.
"""

from __future__ import annotations

import math
import mmap
import os
import sys
from collections.abc import Mapping
from itertools import starmap
from pathlib import Path
from shutil import rmtree
from typing import Any, NamedTuple

import google_crc32c
import numpy as np
import zarr
from numcodecs import VLenUTF8, blosc
from numpy.typing import NDArray
from zarr.abc.buffer import Buffer
from zarr.abc.store import Store
from zarr.buffer import default_buffer_prototype
from zarr.codecs import BloscCodec, Crc32cCodec
from zarr.storage import LocalStore, MemoryStore, StorePath

from dask_dml._data.collections.chunking import MAX_CHUNK_BYTES, chunk_region, region_shape
from dask_dml._data.zarr.dimensions import name_dimensions
from dask_dml._data.zarr.locations import (
    METADATA_FILE,
    StoreLocation,
    collect_listing,
    is_version,
)
from dask_dml._data.zarr.owned_store import OwnedStore
from dask_dml._utils.compat.zarr import sync
from dask_dml._utils.storage_requests import map_requests
from dask_dml.errors import (
    CorruptChunkError,
    DataError,
    StoreError,
    StoreFormatError,
)

Group = zarr.Group
ZarrArray = zarr.Array[Any]
# For files below this size, a plain read is faster than memory mapping.
_MAPPED_BYTES = 100_000
# The size of a chunk's checksum, and of the lengths in the formats of Blosc and of strings.
_UINT32_BYTES = 4
# `write_arrays` makes chunks of at most this size, well below the limit of Blosc.
_WHOLE_CHUNK_BYTES = MAX_CHUNK_BYTES // 8


def lock_array(array: ZarrArray, party: str) -> ZarrArray:
    """Return the same array in an `OwnedStore`, so that only ``party`` can read its chunks."""
    path = StorePath(OwnedStore(array.store, party), array.path)
    return zarr.Array.from_dict(path, array.metadata.to_dict())


def read_arrays(arrays: Mapping[str, ZarrArray]) -> dict[str, NDArray[Any]]:
    """Read all values of several arrays at once."""
    return dict(zip(arrays, map_requests(_read_whole, arrays.values()), strict=True))


def _read_whole(array: ZarrArray) -> NDArray[Any]:
    """Read all chunks of an array; see `read_chunk`."""
    # The shape may be forged, so nothing of its size is allocated until all chunks have been read.
    chunks = {}
    for number in range(math.prod(array.cdata_shape)):
        block_id = tuple(map(int, np.unravel_index(number, array.cdata_shape)))
        chunks[block_id] = read_chunk(array, block_id)
    out = np.empty(array.shape, dtype=object if array.dtype.kind == "T" else array.dtype)
    while chunks:  # Popping frees each chunk once it has been copied.
        block_id, values = chunks.popitem()
        region = chunk_region(array.shape, array.chunks, block_id)
        out[tuple(starmap(slice, region))] = values
    return out


def read_chunk(
    array: ZarrArray, block_id: tuple[int, ...], n_first: int | None = None
) -> NDArray[Any]:
    """Read one chunk of an array, verify its checksum and decode it.

    The result may be read-only. Strings are returned as Python objects, which is slow, so a caller
    may ask for only the ``n_first`` of a 1-D chunk. Raises
    CorruptChunkError if the chunk is missing or has changed since it was written, and
    IncompatibleError if it belongs to a party and the caller may not read it.
    """
    key = array.metadata.encode_chunk_key(block_id)
    store = array.store.unlock() if isinstance(array.store, OwnedStore) else array.store

    def explain(problem: str) -> CorruptChunkError:
        top_group, _, inner = array.path.partition("/")
        name = inner if is_version(top_group) else array.path
        return CorruptChunkError(
            f"{StoreLocation(store).url}: chunk {key} of array {name!r} {problem}"
        )

    try:
        values = _decode(array, read_file(store, f"{array.path}/{key}"), n_first)
    except FileNotFoundError as error:
        raise explain(
            "is missing. Open the store again if it was overwritten since it was opened. "
            "Otherwise restore it from a copy, or write the store again"
        ) from error
    except (LookupError, ValueError, TypeError, RuntimeError, MemoryError) as error:
        raise explain(
            f"is corrupt ({error}). Restore it from a copy, or write the store again"
        ) from error
    # Zarr pads edge chunks to the full chunk shape, so we trim the padding.
    region = chunk_region(array.shape, array.chunks, block_id)
    return values[tuple(map(slice, region_shape(region)))]


def has_compressor(array: ZarrArray) -> bool:
    return len(array.compressors) > 1  # Zarr counts the checksum as a compressor.


def _decode(array: ZarrArray, encoded: memoryview, n_first: int | None) -> NDArray[Any]:
    """Verify and decompress one chunk. For numeric data, this is five times as fast as zarr."""
    content = _strip_checksum(encoded)
    is_compressed = has_compressor(array)
    decoded_bytes = _read_decompressed_size(content) if is_compressed else len(content)

    if array.dtype.kind == "T":
        texts = blosc.decompress(content) if is_compressed else content
        # The count comes first, and each string begins with four bytes for its length.
        n_texts = _read_uint32(texts, offset=0)
        if _UINT32_BYTES * n_texts > decoded_bytes:
            raise ValueError(f"it holds {decoded_bytes} bytes, too few for {n_texts} strings")
        if n_first is None:
            return np.reshape(VLenUTF8().decode(texts), array.chunks)
        count = min(n_first, n_texts).to_bytes(_UINT32_BYTES, "little")
        return np.asarray(VLenUTF8().decode(count + texts[_UINT32_BYTES:]))

    dtype = array.dtype.newbyteorder("<")
    expected_bytes = math.prod(array.chunks) * dtype.itemsize
    if decoded_bytes != expected_bytes:
        raise ValueError(f"it holds {decoded_bytes} bytes, not {expected_bytes}")
    if not is_compressed:
        return np.frombuffer(content, dtype).reshape(array.chunks)
    # We allocate the output ourselves, because NumPy requests huge memory pages for large arrays.
    # Blosc's own buffer uses small pages, whose page faults take longer than the decompression.
    values = np.empty(array.chunks, dtype)
    blosc.decompress(content, values)
    return values


def _strip_checksum(encoded: memoryview) -> memoryview:
    """Return a chunk without the checksum at its end. Raises ValueError if that is wrong."""
    content = encoded[:-_UINT32_BYTES]
    stored_crc = _read_uint32(encoded, offset=len(content))
    crc = google_crc32c.value(content)
    if crc != stored_crc:
        raise ValueError(f"its checksum is {crc:#010x}, and {stored_crc:#010x} was written")
    return content


def _read_decompressed_size(content: memoryview) -> int:
    """Return the size that a Blosc header declares. Raises ValueError if the header is wrong."""
    decompressed_bytes = _read_uint32(content, offset=4)
    compressed_bytes = _read_uint32(content, offset=12)
    if compressed_bytes != len(content):
        raise ValueError(f"it has {len(content)} bytes, and {compressed_bytes} were compressed")
    return decompressed_bytes


def _read_uint32(content: bytes | memoryview, offset: int) -> int:
    return int.from_bytes(content[offset : offset + _UINT32_BYTES], "little")


def read_file(store: Store, key: str) -> memoryview:
    """Read a chunk or a metadata file. Raises FileNotFoundError if it does not exist."""
    if not isinstance(store, LocalStore):
        value = sync(store.get(key, default_buffer_prototype()))
        if value is None:
            raise FileNotFoundError(key)
        return value.as_numpy_array().data
    path = store.root / key
    is_inside = os.path.realpath(path).startswith(os.path.realpath(store.root) + os.sep)
    if not is_inside:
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
    """Read a file, using a memory map where possible to save a copy.

    Only files whose device number suggests a local disk are mapped. Mapping a file on a network
    filesystem is unsafe: if the server fails, the process is killed instead of getting an error.
    """
    stat = path.stat()
    is_on_disk = sys.platform == "linux" and os.major(stat.st_dev) > 0
    if stat.st_size < _MAPPED_BYTES or not is_on_disk:
        return np.fromfile(path, np.uint8).data
    # We let garbage collection close the map. An explicit close can fail, because a Dask worker's
    # profiler may hold a reference to the buffer at any time.
    with path.open("rb") as file:
        encoded = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    encoded.madvise(mmap.MADV_SEQUENTIAL)
    return memoryview(encoded)


class ArraySpec(NamedTuple):
    """The layout of one Zarr array."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    chunks: tuple[int, ...]


def create_arrays(
    group: Group, specs: Mapping[str, ArraySpec], is_dataset: bool = True
) -> dict[str, ZarrArray]:
    """Create arrays in a store's root group. The chunks of an interrupted call are kept.

    Those of models are uncompressed, so that other languages can read them without Blosc.
    """
    # Zarr makes a dozen requests for each new array, so we let it write the metadata to memory.
    files: dict[str, Buffer] = {}
    compressors = [BloscCodec(cname="lz4", shuffle="shuffle")] if is_dataset else []
    arrays: dict[str, ZarrArray] = {}
    for name, spec in specs.items():
        draft = zarr.create_array(
            MemoryStore(files),
            name=name,
            shape=spec.shape,
            dtype="string" if spec.dtype.kind in "OUT" else spec.dtype,
            chunks=spec.chunks,
            filters=None,
            compressors=[*compressors, Crc32cCodec()],
            dimension_names=name_dimensions(name, len(spec.shape)) if is_dataset else None,
            zarr_format=3,
        )
        array = zarr.Array.from_dict(group.store_path / name, draft.metadata.to_dict())
        arrays[name] = array.with_config({"write_empty_chunks": True})
    files.pop(METADATA_FILE, None)  # The real one holds the manifest.
    map_requests(lambda key: sync(group.store.set(key, files[key])), files)
    return arrays


def write_arrays(group: Group, values: Mapping[str, NDArray[Any]], is_dataset: bool = True) -> None:
    """Create arrays, and write all of their values."""
    specs = {name: _specify_whole(array) for name, array in values.items()}
    arrays = create_arrays(group, specs, is_dataset)
    map_requests(lambda name: arrays[name].set_basic_selection(..., values[name]), arrays)


def _specify_whole(values: NDArray[Any]) -> ArraySpec:
    """Describe an array that has one chunk, unless that would be too large."""
    chunks = tuple(max(1, size) for size in values.shape)
    if values.ndim > 0:
        n_rows, *widths = chunks
        row_bytes = max(1, values.nbytes // n_rows)
        max_rows = max(1, _WHOLE_CHUNK_BYTES // row_bytes)
        chunks = (min(n_rows, max_rows), *widths)
    return ArraySpec(values.shape, values.dtype, chunks)


def write_chunk(
    array: ZarrArray,
    block_id: tuple[int, ...],
    values: NDArray[Any],
    rows: slice | NDArray[np.int64] = slice(0),
) -> NDArray[Any]:
    """Write one chunk, and return ``values[rows]``.

    ``rows`` selects the rows of this chunk that belong to the dataset's stored random sample.

    Raises DataError if ``values`` does not have the shape of the chunk, and StoreError if the
    unfinished store that contains the array has been deleted in the meantime.
    """
    region = chunk_region(array.shape, array.chunks, block_id)
    expected = region_shape(region)
    if values.shape != expected:
        raise DataError(
            f"block {block_id} of {array.basename} has shape {values.shape}, its dask chunks say "
            f"{expected}: its task graph produces other chunks than it declares"
        )
    array[tuple(starmap(slice, region))] = values
    if isinstance(array.store, LocalStore):
        folder = array.store.root
        if not (folder / METADATA_FILE).exists():
            # The unfinished store had already been deleted, and this write recreated its folder.
            rmtree(folder, ignore_errors=True)
            raise StoreError(f"{folder} was abandoned while a block was being written")
    sampled: NDArray[Any] = np.asarray(values)[rows]
    return sampled


def written_chunks(array: ZarrArray) -> set[tuple[int, ...]]:
    """Return the indices of the existing chunks. Writes are atomic, so each one is complete."""
    keys = set(collect_listing(array.store.list_prefix(f"{array.path}/c/")))
    encode = array.metadata.encode_chunk_key
    return {
        index for index in np.ndindex(array.cdata_shape) if f"{array.path}/{encode(index)}" in keys
    }


def check_all_chunks_arrived(arrays: dict[str, ZarrArray], location: StoreLocation) -> None:
    """Raise StoreError if workers wrote chunks into folders that this machine does not see."""
    if location.folder is None:
        return
    for name, array in arrays.items():
        missing = set(np.ndindex(array.cdata_shape)) - written_chunks(array)
        if missing:
            raise StoreError(
                f"block {min(missing)} of {name} was written and is not in "
                f"{location.folder.parent} on this machine: with workers on other machines, use a "
                "folder that all share or a URL such as s3://"
            )
