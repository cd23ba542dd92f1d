"""The internals of xarray that this package uses."""

from __future__ import annotations

from typing import Any


def is_unread(array: Any) -> bool:
    """Whether a DataArray is lazily file-backed without Dask, so that ``.data`` would load it."""
    return array.chunks is None and not array._in_memory
