"""Measures whether SGD has stopped close to a minimum, which its stopping rule cannot tell.

A stalled objective may only mean that the steps have become too short, or are still too long. So
we look for a point with a clearly lower objective: the start, a step along the gradient, and steps
further along the fit's own way. A fit is said to fall short only if such a point is found, which
also suits losses with kinks, whose gradient does not vanish at the minimum.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import numpy as np

from dask_dml._utils.typing import Array

# A fit falls short if its objective can be lowered by this fraction. We promise to notice 2 %, but
# a single step does not quite reach the minimum.
MAX_EXCESS = 0.018
# Fitting d parameters to the noise in n rows lowers an objective by a fraction of about d / n, so
# a multiple of that is not worth having, up to a limit.
_NOISE_FACTOR = 5.0
_MAX_NOISE = 0.25
# An objective below this fraction of that at the start is as good as zero.
_NEGLIGIBLE_FRACTION = 1e-4
_ROUNDING = 1e-6  # the relative error of a loss that is computed in float32
# With up to this many parameters, `whiten` finds the valleys that correlated features make.
MAX_WHITENED = 100
_DAMPING = 1e-4  # keeps the correlation matrix in `whiten` invertible
# A loss has no lower bound if it keeps falling at these multiples of the way that the fit went.
_FAR_MULTIPLES = (0.0, 1.0, 1e3, 1e6, 1e9)


class TrueObjective(Protocol):
    """An objective on all rows. Each method takes at most one pass over the data."""

    def differentiate(self, point: Array) -> tuple[float, Array]:
        """Return the objective and its gradient."""

    def evaluate(self, points: Sequence[Array]) -> Array:
        """Return the objective at each of the points."""

    def list_directions(self, point: Array, gradient: Array) -> list[Array]:
        """Return versions of the gradient that may point more directly away from the minimum."""


class ObjectiveCheck(NamedTuple):
    """The true objective of a fit, and what is wrong with it."""

    value: float
    start_value: float
    is_worse_than_start: bool
    is_short_of_minimum: bool

    def compare_with_start(self) -> str:
        """Describe the objective before and after the fit, for a message."""
        return f"the objective is {self.value:.4g}, and was {self.start_value:.4g} at the start"


def measure_change(
    objective: TrueObjective, start: Array, end: Array, tol: float
) -> ObjectiveCheck:
    """Check only whether ``end`` is worse than ``start``, which takes one pass.

    This replaces `measure_outcome` for a fit that does not aim for the minimum.
    """
    start_value, value = objective.evaluate([start, end]).tolist()
    is_worse = _is_worse(value, start_value, tol)
    return ObjectiveCheck(
        value, start_value, is_worse_than_start=is_worse, is_short_of_minimum=False
    )


def measure_outcome(
    objective: TrueObjective,
    start: Array,
    end: Array,
    n_rows: int,
    tol: float,
    varying_share: float = 1.0,
) -> ObjectiveCheck:
    """Check whether ``end`` is worse than ``start``, and whether it is short of the minimum.

    Differences up to ``tol`` do not count. This takes two passes.
    ``varying_share`` is the part of the first objective that is not due to the target's mean.
    """
    value, gradient = objective.differentiate(end)
    required_fall = _compute_required_fall(value, tol, n_parameters=end.shape[-1], n_rows=n_rows)
    with np.errstate(all="ignore"):  # The fit may have diverged.
        trials = _list_trial_points(objective, start, end, gradient, required_fall)
        values = objective.evaluate([start, extrapolate(start, end), *trials])
    start_value, further_value, *trial_values = values.tolist()
    has_lower_point = any(trial < value - required_fall for trial in trial_values)
    # `required_fall` is a fraction of the objective, which misleads in two cases: a large constant
    # in the loss hides any fall, and near zero any fall looks large.
    can_improve = has_lower_point or has_barely_begun(start_value, value, further_value, tol)
    is_as_good_as_zero = abs(value) < _NEGLIGIBLE_FRACTION * varying_share * abs(start_value)
    return ObjectiveCheck(
        value=value,
        start_value=start_value,
        is_worse_than_start=_is_worse(value, start_value, tol),
        is_short_of_minimum=can_improve and not is_as_good_as_zero,
    )


def _compute_required_fall(value: float, tol: float, n_parameters: int, n_rows: int) -> float:
    """Return the smallest fall of an objective that is more than fitting the noise."""
    noise_fraction = min(_NOISE_FACTOR * n_parameters / n_rows, _MAX_NOISE)
    return max(_compute_tolerance(value, tol), noise_fraction * abs(value))


def _list_trial_points(
    objective: TrueObjective, start: Array, end: Array, gradient: Array, required_fall: float
) -> list[Array]:
    """Step downhill from ``end``, along versions of the gradient and along the way of the fit."""
    points = []
    for direction in (*objective.list_directions(end, gradient), end - start):
        slope = float(np.sum(gradient * direction))
        if np.isfinite(slope) and slope != 0.0:
            # If a parabola with this slope falls by `required_fall` anywhere, it does so here.
            points.append(end - 2.0 * required_fall / slope * direction)
    return points


def _is_worse(value: float, start_value: float, tol: float) -> bool:
    """Whether the objective has clearly risen, or is NaN."""
    is_acceptable = value <= start_value + _compute_tolerance(value, tol)
    return not is_acceptable


def _compute_tolerance(value: float, tol: float) -> float:
    """Return the largest difference from an objective that does not count."""
    return max(MAX_EXCESS * abs(value), tol)


def whiten(gradient: Array, moments: Array) -> Array:
    """Return Newton's direction, given a matrix that is roughly proportional to the Hessian.

    If the matrix is not finite, the gradient is returned as it is.
    """
    # The system is scaled to a unit diagonal. A zero on the diagonal gets an infinite scale, so
    # that the direction is 0 there.
    scales = np.sqrt(np.diag(moments))
    scales = np.where(scales > 0.0, scales, np.inf)
    correlations = moments / np.outer(scales, scales) + _DAMPING * np.eye(len(scales))
    if not np.isfinite(correlations).all():
        return gradient
    scaled_gradient = gradient / scales
    scaled_direction = np.linalg.solve(correlations, scaled_gradient.T).T
    return np.asarray(scaled_direction / scales)


def extrapolate(start: Array, end: Array) -> Array:
    """Return the point that is three times as far from the start as the fit has got."""
    return start + 3.0 * (end - start)


def has_barely_begun(start_value: float, value: float, further_value: float, tol: float) -> bool:
    """Whether going on in the same direction would gain more than the whole fit has.

    The values are the objective at the start of the fit, at its end, and three times as far from
    the start (`extrapolate`). Only differences are compared, so a constant term in the loss cannot
    hide the gain.
    """
    gain = start_value - value
    further_gain = value - further_value
    return gain > 0.0 and further_gain > max(gain, tol, _ROUNDING * abs(value))


def falls_without_end(
    evaluate: Callable[[Sequence[Array]], Array], start: Array, direction: Array
) -> bool:
    """Whether an objective seems to have no lower bound along ``direction`` from ``start``.

    ``evaluate`` returns the objective at each of several points, which lie ever further out.
    """
    with np.errstate(all="ignore"):
        values = evaluate([start + multiple * direction for multiple in _FAR_MULTIPLES])
    decreases = -np.diff(values[np.isfinite(values)])
    keeps_falling = np.all(decreases > 0.0)
    ends_far_below_zero = values[-1] < -abs(values[0])
    if not (keeps_falling and ends_far_below_zero):
        return False
    if np.isneginf(values[-1]):
        return True
    # An objective that approaches a bound would fall less and less.
    return bool(decreases[-1] > decreases[-2] / 2.0)
