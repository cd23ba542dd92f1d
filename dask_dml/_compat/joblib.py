"""The internals of joblib that this package uses."""

from __future__ import annotations

from threading import Thread
from typing import Any

from joblib.parallel import get_active_backend


def active_backend() -> Any:
    """Return the backend that a new `joblib.Parallel` would use."""
    return get_active_backend()[0]


def get_parent_thread(thread: Thread) -> Thread | None:
    """Return the thread that has started one of joblib's threads, or None for any other thread."""
    return getattr(thread, "_parent", None)
