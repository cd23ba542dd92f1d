"""How much of a process's memory our data may take, and the advice for too small workers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal, Self

import dask
from dask.utils import format_bytes

from dask_dml._utils.resources import free_memory_bytes

# With frames, libraries and the reading of one partition can fill half of a worker of this size.
MIN_WORKER_BYTES = 1_000_000_000
# They can fill such a worker, so it is too small even if it finishes some blocks.
TINY_WORKER_BYTES = MIN_WORKER_BYTES // 2
# Blocks may take this fraction of the memory, or less if Dask's thresholds have been lowered.
RESIDENT_FRACTION = 0.5

Threshold = Literal["target", "spill", "pause", "terminate"]
# The defaults of ``distributed.worker.memory``, in the order in which a worker reaches them.
DEFAULT_THRESHOLDS: dict[Threshold, float] = {
    "target": 0.6,
    "spill": 0.7,
    "pause": 0.8,
    "terminate": 0.95,
}


def read_threshold(name: Threshold) -> float:
    """Return the fraction of a worker's memory at which Dask takes a measure, or a harsher one.

    A threshold that is switched off counts with its default, since the memory is no larger.
    """
    return min(
        float(dask.config.get(f"distributed.worker.memory.{other}", None) or default)
        for other, default in DEFAULT_THRESHOLDS.items()
        if default >= DEFAULT_THRESHOLDS[name]
    )


@dataclass(frozen=True)
class MemoryBudget:
    """The memory of a process, for plans that must be made before anything can be measured."""

    limit_bytes: float  # inf for a worker without a limit

    @classmethod
    def of_this_process(cls) -> Self:
        """Return the free memory, from which all that this process keeps is already missing."""
        return cls(free_memory_bytes())

    def get_room_below(self, threshold: Threshold) -> float:
        """Return the bytes that may be in use before Dask takes a measure."""
        return read_threshold(threshold) * self.limit_bytes

    @property
    def resident_bytes(self) -> float:
        """How much data may stay in memory for a whole call."""
        lowering = min(read_threshold("target") / DEFAULT_THRESHOLDS["target"], 1.0)
        return lowering * RESIDENT_FRACTION * self.limit_bytes

    @property
    def copyable_bytes(self) -> float:
        """How much data may be in memory if a copy has to fit beside it."""
        return self.resident_bytes / 2


def explain_small_workers(limits_bytes: Collection[int]) -> str:
    """Say that the workers are too small, given the memory limit of each that died at it."""
    limit_bytes = max(limits_bytes)
    # A dead worker cannot tell how much more it needed.
    advised_bytes = max(2 * limit_bytes, MIN_WORKER_BYTES)
    return (
        f"the workers are too small: {len(limits_bytes)} of them died at their memory limit of "
        f"{format_bytes(limit_bytes)}. Start workers with "
        f"memory_limit='{advised_bytes / 1e6:.0f} MB' or more each"
    )
