"""A tqdm bar that an interrupt cannot leave locked."""

from __future__ import annotations

import threading
from typing import Any

from tqdm import tqdm

from dask_dml._utils.forks import freed_after_fork


class Bar(tqdm):  # type: ignore[type-arg]
    """tqdm's `refresh` keeps the lock of all bars if it is interrupted, and others then hang."""

    _lock = freed_after_fork(threading.RLock())
    monitor_interval = 0  # tqdm's own thread would never end.

    def refresh(self, nolock: bool = False, lock_args: Any = None) -> None:
        with self._lock:
            super().refresh(nolock=True)
