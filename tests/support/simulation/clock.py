"""The virtual clock of a simulated cluster, and the delays and pauses of its machines."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import Any


class VirtualClock:
    """Calls functions in the order of their virtual times."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._n_made = 0
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []

    def after(self, delay_s: float, call: Callable[..., object], *arguments: Any) -> None:
        """Call a function after a delay."""
        self._n_made += 1
        heappush(self._heap, (self.now_s + delay_s, self._n_made, call, arguments))

    def step(self) -> None:
        """Call the next function."""
        self.now_s, _, call, arguments = heappop(self._heap)
        call(*arguments)

    def play(self, until_s: float, is_enough: Callable[[], bool] = lambda: False) -> None:
        """Call what is due until a time, or until a condition holds."""
        while not is_enough():
            if self._heap[0][0] > until_s:
                self.now_s = until_s
                return
            self.step()

    def skip(self, seconds: float) -> None:
        """Advance the clock and postpone all calls by the same time."""
        self.now_s += seconds
        self._heap = [(at_s + seconds, *rest) for at_s, *rest in self._heap]  # type: ignore[misc]


@dataclass(frozen=True)
class Noise:
    """Delays and pauses of a cluster without faults.

    Parameters
    ----------
    heartbeat_sigma_s : float
        Standard deviation of a heartbeat's delay, which is normal and not negative.
    latency_s : float
        Mean of a message's latency, which is exponential.
    holds_per_h : float
        Rate at which a worker's process holds its GIL. It computes meanwhile, but neither sends
        heartbeats nor answers.
    hold_s, hold_shape, longest_hold_s : float
        Durations of these holds follow a Pareto distribution that begins at `hold_s`, up to a
        limit.
    freezes_per_h : float
        Rate at which a whole machine, with its nanny, stands still, as in a live migration.
    freeze_s, freeze_sigma : float
        Median and sigma of the log-normal duration.
    work_sigma : float
        Sigma of the log-normal duration of a task.
    warm_up_s : float
        Time that a new process spends on imports in its first task.
    """

    heartbeat_sigma_s: float = 0.05
    latency_s: float = 0.0005
    holds_per_h: float = 60.0
    hold_s: float = 0.2
    hold_shape: float = 1.2
    longest_hold_s: float = 60.0
    freezes_per_h: float = 2.0
    freeze_s: float = 0.2
    freeze_sigma: float = 1.0
    work_sigma: float = 0.1
    warm_up_s: float = 0.0

    def hold_share(self, least_s: float, most_s: float) -> float:
        """Share of the holds that last between two limits."""

        def over(limit_s: float) -> float:
            is_never = limit_s > self.longest_hold_s
            return 0.0 if is_never else min((self.hold_s / limit_s) ** self.hold_shape, 1.0)

        return over(least_s) - over(most_s)

    def freeze_share(self, least_s: float, most_s: float) -> float:
        """Share of the standstills that last between two limits."""

        def over(limit_s: float) -> float:
            if limit_s == math.inf:
                return 0.0
            deviations = math.log(limit_s / self.freeze_s) / self.freeze_sigma
            return 0.5 * math.erfc(deviations / math.sqrt(2.0))

        return over(least_s) - over(most_s)

    def draw_hold_s(self, rng: random.Random) -> float:
        return min(self.hold_s * rng.paretovariate(self.hold_shape), self.longest_hold_s)

    def draw_freeze_s(self, rng: random.Random) -> float:
        return rng.lognormvariate(math.log(self.freeze_s), self.freeze_sigma)
