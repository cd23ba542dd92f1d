"""Measures whether SGD has stopped close to a minimum, which its stopping rule cannot tell.

A stalled objective may only mean that the steps have become too short, or are still too long. So
we look for a point with a clearly lower objective: the start, and a step along each of two
directions. A fit is said to fall short only if such a point is found, which also suits losses with
kinks, whose gradient does not vanish at the minimum.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np

from dask_dml._utils.typing import Array

# A fit falls short if its objective can be lowered by this fraction.
MAX_EXCESS = 0.02
# Fitting d parameters to the noise in n rows lowers an objective by a fraction of about d / n, so
# up to a multiple of that is not worth having.
_NOISE_FACTOR = 5.0
# An objective below this fraction of that at the start is as good as zero.
_NEGLIGIBLE_FRACTION = 1e-4


class TrueObjective(Protocol):
    """An objective on all rows. Each method takes at most one pass over the data."""

    def differentiate(self, point: Array) -> tuple[float, Array]:
        """Return the objective and its gradient."""

    def evaluate(self, points: Sequence[Array]) -> Array:
        """Return the objective at each of the points."""

    def precondition(self, gradient: Array) -> Array:
        """Turn a gradient into a direction of ascent that suits the scales of the parameters."""


class Outcome(NamedTuple):
    """The true objective of a fit, and what is wrong with it."""

    value: float
    start_value: float
    is_worse_than_start: bool
    is_short_of_minimum: bool

    def compare_with_start(self) -> str:
        """Describe the objective before and after the fit, for a message."""
        return f"the objective is {self.value:.4g}, and was {self.start_value:.4g} at the start"


def measure_outcome(
    objective: TrueObjective, start: Array, end: Array, n_rows: int, tol: float
) -> Outcome:
    """Judge the parameters ``end``, in two passes. Differences up to ``tol`` do not count."""
    value, gradient = objective.differentiate(end)
    allowed = max(MAX_EXCESS * abs(value), tol)
    worthwhile = max(allowed, _NOISE_FACTOR * end.size / n_rows * abs(value))
    points = [start]
    with np.errstate(all="ignore"):  # The fit may have diverged.
        for direction in (objective.precondition(gradient), end - start):
            slope = float(np.sum(gradient * direction))
            if np.isfinite(slope) and slope != 0.0:
                # A parabola falls by `worthwhile` at this point, if it does so anywhere.
                points.append(end - 2.0 * worthwhile / slope * direction)
        start_value, *others = objective.evaluate(points).tolist()
    is_negligible = abs(value) < _NEGLIGIBLE_FRACTION * abs(start_value)
    has_lower = any(other < value - worthwhile for other in others)
    return Outcome(
        value=value,
        start_value=start_value,
        is_worse_than_start=not value <= start_value + allowed,
        is_short_of_minimum=has_lower and not is_negligible,
    )
