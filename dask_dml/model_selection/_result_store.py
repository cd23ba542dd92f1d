"""Keeps the scores of a search's finished fits, so that the search can resume."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dask_dml._data.inputs.fingerprint import hash_data
from dask_dml._engine.checkpoint import RecordStore
from dask_dml._engine.identity import FitIdentity
from dask_dml._utils.hashing import hash_value
from dask_dml._utils.serialization import from_bytes, to_bytes
from dask_dml._utils.version import __version__


class ResultStore:
    """Saves and loads the result of each fit under a hash of its identity and of the ``data``."""

    def __init__(self, records: RecordStore, *data: object) -> None:
        self._records = records
        self._data_hash = hash_data(*data)

    def make_key(self, identity: FitIdentity) -> str:
        """Return the key of a fit's result."""
        return f"fit-{hash_value([__version__, self._data_hash, identity])}"

    def read(self, key: str) -> dict[str, Any] | None:
        """Return the stored result of a fit, or None if there is no valid one."""
        record = self._records.get(key)
        return None if record is None else from_bytes(record)

    def write(self, key: str, result: Mapping[str, Any]) -> None:
        """Store the result of a fit."""
        self._records.put(key, to_bytes(result))
