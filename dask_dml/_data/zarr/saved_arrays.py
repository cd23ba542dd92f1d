"""Stores of named arrays and JSON attributes, which hold models and checkpoints."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import google_crc32c
import numpy as np
from numpy.typing import NDArray

from dask_dml._data.zarr.archive import is_archive, new_archive, open_model
from dask_dml._data.zarr.atomic_write import Destination, explaining_write_errors, staged_write
from dask_dml._data.zarr.chunks import ZarrArray, read_arrays, write_arrays
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._data.zarr.overwrite import CHECKPOINT_NAMES, check_free
from dask_dml._data.zarr.store import mark_complete, read_store
from dask_dml._utils.serialization import build_array, check_shape
from dask_dml.errors import CorruptChunkError, DataError, StoreExistsError, StoreFormatError


def save_arrays(
    store: object,
    arrays: dict[str, NDArray[Any]],
    attributes: dict[str, Any],
    overwrite: bool = False,
    storage_options: Mapping[str, Any] | None = None,
) -> None:
    """Write named arrays and JSON attributes to a Zarr group; see `write_dataset` for ``store``.

    The arrays may have any shape. Raises DataError unless they hold numbers, booleans or strings.
    """
    if is_archive(store):
        with new_archive(store, overwrite, storage_options) as folder:
            save_arrays(folder, arrays, attributes)
        return
    location = resolve_location(store, storage_options)
    plain = {name: _as_storable(name, np.asarray(values)) for name, values in arrays.items()}
    kind = "checkpoint" if arrays.keys() == CHECKPOINT_NAMES else "model"
    try:
        with explaining_write_errors(location, "save again"):
            _write(Destination.open(location, kind, overwrite), arrays, plain, attributes)
    except StoreExistsError:
        if kind != "checkpoint":
            raise
        # Fits that share checkpoints do the same work, so that of the winner of a race will do.
        check_free(location, overwrite, kind)


def _write(
    destination: Destination,
    arrays: dict[str, NDArray[Any]],
    plain: dict[str, NDArray[Any]],
    attributes: dict[str, Any],
) -> None:
    with staged_write(destination) as group:
        write_arrays(group, plain, is_dataset=False)
        dtypes = {name: np.asarray(values).dtype.str for name, values in arrays.items()}
        checksums = {name: _checksum(values) for name, values in plain.items()}
        # A finished checkpoint is marked as a model too, which is what `load_arrays` opens.
        mark_complete(
            group, "model", plain, {"dtypes": dtypes, "sums": checksums, "attributes": attributes}
        )


def load_arrays(store: object) -> tuple[dict[str, NDArray[Any]], dict[str, Any]]:
    """Read the arrays and attributes that `save_arrays` wrote, with identical dtypes and values.

    Raises StoreFormatError if the store does not exist or is incomplete.
    """
    location = open_model(store, storage_options=None)

    def read(
        arrays: dict[str, ZarrArray], manifest: dict[str, Any]
    ) -> tuple[dict[str, NDArray[Any]], dict[str, Any]]:
        for name, array in arrays.items():
            if len(array.compressors) > 1:  # Zarr counts the checksum as a compressor.
                raise StoreFormatError(
                    f"array {name!r} of {location.url} is compressed, unlike those that dask_dml "
                    "writes, and is not read: save the model again"
                )
        stored = read_arrays(arrays)
        loaded = {}
        for name, dtype in manifest["dtypes"].items():
            values = stored.pop(name)
            # Per-chunk checksums cannot detect chunks that were swapped between arrays.
            if _checksum(values) != manifest["sums"][name]:
                raise CorruptChunkError(
                    f"{location.url}: array {name!r} has other values than when it was written, "
                    "such as those of another array. Restore it from a copy, or write it again"
                )
            loaded[name] = _restore_dtype(values, np.dtype(dtype))
        return loaded, manifest["attributes"]

    return read_store(location, "model", read)


def _as_storable(name: str, values: NDArray[Any]) -> NDArray[Any]:
    """Return text as an object array, and numbers in native byte order, or raise DataError."""
    kind = values.dtype.kind
    is_text = kind in "UT" or (kind == "O" and all(isinstance(item, str) for item in values.flat))
    if is_text:
        return values.astype(object)
    if kind in "biufc":
        return values.astype(values.dtype.newbyteorder("="), copy=False)
    raise DataError(f"array {name!r} holds {values.dtype} values: numbers or strings are needed")


def _restore_dtype(values: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Convert stored strings or numbers back to the ``dtype`` that they had when saved."""
    if values.dtype.kind == "O":
        return build_array(dtype, values.shape, values.ravel().tolist())
    check_shape(values.shape)  # A forged file may declare a vast empty array.
    return values.astype(dtype, casting="equiv", copy=False)


def _checksum(values: NDArray[Any]) -> int:
    is_text = values.dtype.kind == "O"
    content = "\0".join(values.ravel()).encode() if is_text else values.ravel().view(np.uint8)
    return int(google_crc32c.value(content))
