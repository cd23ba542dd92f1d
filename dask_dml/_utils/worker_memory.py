"""The advice for workers that die at their memory limit."""

from __future__ import annotations

from collections.abc import Collection

# Libraries and compiled kernels alone fill about half of a worker of this size.
MIN_WORKER_BYTES = 1_000_000_000
# Libraries alone can fill such a worker, so it is too small even if it finishes some blocks.
TINY_WORKER_BYTES = MIN_WORKER_BYTES // 2


def explain_small_workers(limits_bytes: Collection[int]) -> str:
    """Say that the workers are too small, given the memory limit of each that died at it."""
    limit_bytes = max(limits_bytes)
    # A dead worker cannot tell how much more it needed.
    advised_bytes = max(2 * limit_bytes, MIN_WORKER_BYTES)
    return (
        f"the workers are too small: {len(limits_bytes)} of them died at their memory limit of "
        f"{limit_bytes / 1e6:.0f} MB. Start workers with "
        f"memory_limit='{advised_bytes / 1e6:.0f} MB' or more each"
    )
