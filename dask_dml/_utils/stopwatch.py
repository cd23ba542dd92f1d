"""Measuring how long something takes."""

from __future__ import annotations

import time


class Stopwatch:
    """Measures the wall time since it was created."""

    def __init__(self) -> None:
        self._started_s = time.perf_counter()

    @property
    def seconds(self) -> float:
        """Elapsed time."""
        return time.perf_counter() - self._started_s
