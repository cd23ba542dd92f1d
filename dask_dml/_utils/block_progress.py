"""Lets a pass over blocks say how far it is, without knowing who shows that."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

# Is called with the fraction of the work that is done.
OnProgress = Callable[[float], None]
# Is called with the name of a stage, the number of blocks that are done, and their total.
block_observer: ContextVar[Callable[[str, int, int], None] | None] = ContextVar(
    "block_observer", default=None
)


def follow_blocks(stage: str, n_blocks: int) -> OnProgress | None:
    """Return the function that reports a stage's progress, or None if nobody observes it."""
    observer = block_observer.get()
    if observer is None:
        return None
    observer(stage, 0, n_blocks)
    return lambda fraction: observer(stage, int(fraction * n_blocks), n_blocks)
