"""Stores for records, which are the encoded states of fits and the scores of searches."""

from __future__ import annotations

import logging
from pathlib import Path

import numpy as np

from dask_dml._data.zarr.locations import StoreLocation, list_names, remove, resolve_location
from dask_dml._data.zarr.overwrite import check_checkpoint_folder
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._engine.checkpoint import Checkpoint, as_checkpoint
from dask_dml._utils.config import resolve_path
from dask_dml._utils.storage_requests import map_requests
from dask_dml._utils.version import __version__
from dask_dml.errors import CorruptChunkError, StoreFormatError

logger = logging.getLogger(__name__)

_ATTRIBUTES = {"kind": "result", "version": __version__}


class ZarrRecords:
    """A folder or URL with one Zarr store for each record. A record is replaced atomically."""

    def __init__(self, location: StoreLocation) -> None:
        self._location = location

    def get(self, key: str) -> bytes | None:
        try:
            arrays, attributes = load_arrays(self._location.at(key))
        except (StoreFormatError, CorruptChunkError):
            return None
        # Other attributes mean that it is not a record, or is from another version.
        return arrays["record"].tobytes() if attributes == _ATTRIBUTES else None

    def put(self, key: str, record: bytes) -> None:
        arrays = {"record": np.frombuffer(record, np.uint8)}
        save_arrays(self._location.at(key), arrays, _ATTRIBUTES, overwrite=True)

    def remove(self, key: str) -> None:
        remove(self._location.at(key))

    def read_all(self) -> dict[str, bytes]:
        """Return all valid records, by their keys, and log a warning for each of the others."""
        records = {}
        # Hidden folders are the staging copies of writes that have not finished.
        keys = [key for key in list_names(self._location) if not key.startswith(".")]
        for key, record in zip(keys, map_requests(self.get, keys), strict=True):
            if record is None:
                logger.warning("%s is damaged, so its work is repeated", self._location.at(key).url)
            else:
                records[key] = record
        return records


def open_records(checkpoint: Checkpoint | str | Path) -> ZarrRecords:
    """Return the store that a search's ``checkpoint`` names."""
    settings = as_checkpoint(checkpoint)
    location = resolve_location(resolve_path(settings.store), settings.storage_options)
    check_checkpoint_folder(location)
    return ZarrRecords(location)
