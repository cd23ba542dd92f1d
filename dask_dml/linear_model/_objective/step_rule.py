"""Losses, penalties and step sizes of stochastic gradient descent, for compiled code too."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from dask_dml._utils.typing import Array

LOG, HINGE, SQUARED_HINGE, HUBER, INSENSITIVE, SQUARED_INSENSITIVE = range(6)
# Kind and width of each loss by scikit-learn's name; the width None is its argument `epsilon`.
LOSSES: dict[str, tuple[int, float | None]] = {
    "log_loss": (LOG, 0.0),
    "hinge": (HINGE, 1.0),
    "perceptron": (HINGE, 0.0),
    "squared_hinge": (SQUARED_HINGE, math.inf),
    "modified_huber": (SQUARED_HINGE, 2.0),
    "squared_error": (HUBER, math.inf),
    "huber": (HUBER, None),
    "epsilon_insensitive": (INSENSITIVE, None),
    "squared_epsilon_insensitive": (SQUARED_INSENSITIVE, None),
}

CONSTANT, OPTIMAL, INVERSE, PASSIVE, PASSIVE_SQUARED = range(5)
# scikit-learn's names of the schedules of the step size.
SCHEDULES = {
    "constant": CONSTANT,
    "adaptive": CONSTANT,
    "optimal": OPTIMAL,
    "invscaling": INVERSE,
    "pa1": PASSIVE,
    "pa2": PASSIVE_SQUARED,
}


class StepRule(NamedTuple):
    """Loss, penalty and size of the steps, as compiled code takes them."""

    loss: int  # one of `LOSSES`
    width: float  # score or residual at which the loss changes its form
    is_classifier: bool  # whether targets are class numbers
    alpha: float
    strength: float  # of the L2 penalty, as in `ElasticNetPenalty`
    absolute: float  # strength of the L1 penalty
    schedule: int  # one of `SCHEDULES`
    eta: float  # first step size
    safe_eta: float  # longest step that blocks may take to make up for working in parallel
    curvature: float  # estimated curvature of the objective
    power: float  # exponent of "invscaling"
    momentum: float
    has_intercept: bool
    average_from: float  # number of the first step that is averaged; 0 for none
    batch_size: int

    def first_state(self, theta: Array, clock: float) -> Array:
        """Return the state of a descent whose earlier steps all led to `theta`."""
        sums = theta * max(clock - self.average_from, 0.0)
        n_zero = (self.absolute > 0.0) + (self.momentum > 0.0)
        return np.stack([theta, *[sums] * (self.average_from > 0.0), *[0.0 * theta] * n_zero])

    def average(self, state: Array, clock: float) -> Array:
        """Return the parameters, or their mean over the steps that are averaged."""
        n_averaged = clock - self.average_from
        is_averaged = self.average_from > 0.0 and n_averaged > 0.0
        return np.asarray(state[1] / n_averaged if is_averaged else state[0])

    def loss_without_model(self, size: float) -> float:
        """Compute the loss of a score of 0 if the target has this absolute value."""
        beyond = max(size - self.width, 0.0)
        losses = {
            LOG: math.log(2.0),
            HINGE: self.width,
            SQUARED_HINGE: 1.0,
            HUBER: 0.5 * (size**2 - beyond**2),
            INSENSITIVE: beyond,
            SQUARED_INSENSITIVE: beyond**2,
        }
        return losses[self.loss]

    def penalty(self, theta: Array) -> Array:
        """Compute the penalty of each output, shape (K,)."""
        coef = theta[:, :-1]
        squares = 0.5 * self.strength * np.square(coef).sum(axis=1)
        return np.asarray(squares + self.absolute * np.abs(coef).sum(axis=1))
