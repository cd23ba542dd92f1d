"""Tells a fit that has diverged from one that ends a little above its start.

The second is ordinary: stochastic steps leave some noise, which shows if there is nothing to learn,
or if the fit has started at the optimum.
"""

from __future__ import annotations

# A loss that users write may be near zero at the start, by chance or after a warm start. A rise up
# to this is small for a log-likelihood, and for the squared error of a standardized target.
SMALL_LOSS = 0.5


def has_diverged(loss: float, start: float, factor: float = 2.0, floor: float = 0.0) -> bool:
    """Whether a loss is NaN, or has grown by more than ``factor`` since the start.

    A start that is closer to zero than ``floor`` may rise as far as one of that size.
    """
    max_rise = (factor - 1.0) * max(abs(start), floor)
    return not loss <= start + max_rise
