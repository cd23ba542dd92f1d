"""The search for the prediction that boosting starts from, if the loss has no formula for it."""

from __future__ import annotations

import math

import numpy as np

from dask_dml._utils.typing import Array
from dask_dml.ensemble._quantization import GradientStats

# The search for a baseline ends when the gradients cancel to this fraction of their total size.
_BASELINE_TOL = 1e-6
_MAX_BASELINE_STEPS = 80
_TINY = 1e-200


class BaselineSearch:
    """Finds the constant that minimizes a loss with one output, from its gradients alone.

    This is Newton's method, made safe by bisection and by a limit on the step that doubles.
    """

    def __init__(self, max_step: float) -> None:
        self._max_step = max_step
        self._lower = -math.inf
        self._upper = math.inf
        self._n_steps = 0

    def improve(self, baseline: float, stats: GradientStats) -> float:
        """Return a better baseline, or the same one if the search has ended.

        This takes a Newton step of limited length. If that leaves the interval known to contain the
        optimum, it bisects the interval instead.
        """
        slope = stats.signed_gradient
        self._n_steps += 1
        has_converged = abs(slope) <= _BASELINE_TOL * stats.total_gradient
        if has_converged or self._n_steps > _MAX_BASELINE_STEPS:
            return baseline
        if slope > 0:
            self._upper = baseline
        else:
            self._lower = baseline
        step = min(abs(slope) / max(stats.total_hessian, _TINY), self._max_step)
        better = baseline - math.copysign(step, slope)
        self._max_step *= 2.0
        if not self._lower <= better <= self._upper:
            better = 0.5 * (self._lower + self._upper)
        return float(round_mantissa(better))


def round_mantissa(values: Array | float) -> Array:
    """Round to 32 significant bits, to make the values reproducible.

    The lower bits hold rounding errors that vary with the block sizes and the CPU.
    """
    fractions, exponents = np.frexp(values)
    return np.asarray(np.ldexp(np.rint(fractions * 2.0**32), exponents - 32))
