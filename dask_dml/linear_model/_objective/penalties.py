"""Penalties on the coefficients of a linear model. They never apply to the intercept."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from dask_dml._utils.typing import Array


@dataclass(frozen=True, slots=True)
class ElasticNetPenalty:
    """Elastic-net penalty: ``strength / 2 * sum(w^2) + absolute * sum(|w|)``."""

    strength: float
    absolute: float
    is_positive: bool = False  # whether coefficients are constrained to be non-negative

    def __post_init__(self) -> None:
        for name in ("strength", "absolute"):
            value = getattr(self, name)
            if not (np.isfinite(value) and value >= 0.0):
                raise ValueError(
                    f"{type(self).__name__}({name}=...) must be a finite number >= 0, got {value!r}"
                )

    @property
    def is_smooth(self) -> bool:
        """Whether the penalty is differentiable everywhere."""
        return self.absolute == 0.0 and not self.is_positive

    @property
    def is_zero(self) -> bool:
        """Whether there is neither an L1 nor an L2 term. There may still be a constraint."""
        return self.strength == 0.0 and self.absolute == 0.0

    def value(self, coefficients: Array) -> float:
        """Compute the penalty for a coefficient array of any shape."""
        flat = coefficients.ravel()
        # The squared norm may overflow, so it is skipped when there is no L2 term.
        square = float(flat @ flat) if self.strength else 0.0
        return 0.5 * self.strength * square + self.absolute * float(np.abs(flat).sum())

    def gradient(self, coefficients: Array) -> Array:
        """Compute the gradient of the L2 term, with the same shape as the coefficients."""
        return self.strength * coefficients


@dataclass(frozen=True, slots=True)
class L2Penalty(ElasticNetPenalty):
    """Ridge penalty ``strength / 2 * sum(w^2)``. A strength of 0 means no penalty."""

    absolute: float = 0.0


def mix_penalties(alpha: float, l1_ratio: float, is_positive: bool = False) -> ElasticNetPenalty:
    """Return the penalty that scikit-learn describes by ``alpha`` and ``l1_ratio``."""
    return ElasticNetPenalty(
        strength=alpha * (1.0 - l1_ratio), absolute=alpha * l1_ratio, is_positive=is_positive
    )
