"""What earlier rounds say about the next round of the same kind."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field

# A typical time is the median of this many rounds.
_TYPICAL_ROUNDS = 3
# The longest time is looked for among this many rounds.
_RECENT_ROUNDS = 32
# No round is expected to take longer, since the first of a kind includes loading and imports.
_MAX_USUAL_S = 2.0


@dataclass
class RoundTimings:
    """Measurements of the rounds whose queries have the same `Query.label`."""

    undisturbed_s: list[float] = field(default_factory=list)  # durations of rounds without faults
    busy_s: list[float] = field(default_factory=list)  # compute times of the busiest worker
    result_nbytes: int = 0  # the size of the latest result

    def estimate_busy_s(self) -> float:
        """Return how long the busiest worker will probably compute."""
        return statistics.median_low(self.busy_s[-_TYPICAL_ROUNDS:])

    def estimate_duration_s(self, is_bulky: bool) -> float:
        """Return the usual duration of a round, on which the timeout of an RPC is based."""
        if is_bulky:
            # The rounds that grow a decision tree differ widely, so we take the slowest recent one.
            usual_s = max(self.undisturbed_s[-_RECENT_ROUNDS:])
        else:
            usual_s = statistics.median_low(self.undisturbed_s[-_TYPICAL_ROUNDS:])
        return min(usual_s, _MAX_USUAL_S)
