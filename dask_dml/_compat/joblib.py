"""The internals of joblib that this package uses."""

from __future__ import annotations

from typing import Any

from joblib.parallel import get_active_backend


def active_backend() -> Any:
    """Return the backend that a new `joblib.Parallel` would use."""
    return get_active_backend()[0]
