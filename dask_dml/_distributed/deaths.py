"""The record of worker deaths in one round, from which `RoundRecovery` infers their cause."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import pairwise

# Worker deaths within this many seconds count as one when we decide whether a block is killing
# workers, because Dask may have moved the block's task to a worker that was already dead.
_SIMULTANEOUS_S = 0.25


@dataclass(frozen=True, slots=True)
class Death:
    """The death of a worker, with the blocks that it may have been loading or evaluating."""

    worker: str
    time_s: float
    blocks: frozenset[int]


class DeathLog:
    """Which workers have died during a round, and when their replacements joined."""

    def __init__(self) -> None:
        self.last_death_s = -math.inf
        # The time since which no worker has died or joined. Joins count because we cannot see
        # the deaths of workers that are still starting.
        self.calm_since_s = -math.inf
        self._deaths: dict[str, Death] = {}
        self._joined_s: dict[str, float] = {}

    def record_workers(self, workers: Iterable[str], now_s: float) -> None:
        """Record the join time of those current workers that have not been seen before."""
        for worker in workers:
            if worker not in self._joined_s:
                self._joined_s[worker] = now_s
                self.calm_since_s = now_s

    def record_death(self, worker: str, blocks: frozenset[int], now_s: float) -> None:
        """Record a death. If it was reported before, merge the blocks and keep the later time."""
        # Removing and inserting it again keeps the deaths in order of time.
        if (reported := self._deaths.pop(worker, None)) is not None:
            blocks |= reported.blocks
        self._deaths[worker] = Death(worker, now_s, blocks)
        self.last_death_s = now_s
        self.calm_since_s = now_s

    def list_on(self, block: int) -> list[Death]:
        """Return the deaths that a block may have caused, in order."""
        return [death for death in self._deaths.values() if block in death.blocks]

    def list_of(self, workers: Collection[str]) -> list[Death]:
        """Return the deaths of the given workers, in order."""
        return [death for death in self._deaths.values() if death.worker in workers]

    def has_outlived(self, worker: str, death: Death) -> bool:
        """Whether a worker was there at the time of a death, and is still alive."""
        return worker not in self._deaths and self._joined_s[worker] <= death.time_s

    def count_successive(self, block: int) -> int:
        """Count the deaths that a block may have caused. Simultaneous ones count once."""
        # The first death always counts, since an infinite gap precedes it.
        times_s = [-math.inf, *(death.time_s for death in self.list_on(block))]
        gaps_s = [later - earlier for earlier, later in pairwise(times_s)]
        return sum(1 for gap_s in gaps_s if gap_s > _SIMULTANEOUS_S)

    def is_only_suspect(self, block: int, since_s: float) -> bool:
        """Whether every worker that has died since the given time was working on the block."""
        recent = (death for death in self._deaths.values() if death.time_s >= since_s)
        return all(block in death.blocks for death in recent)
