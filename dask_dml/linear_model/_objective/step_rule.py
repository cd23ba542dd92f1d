"""Losses, penalties and learning rates for SGD, in a form that compiled kernels can use."""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from dask_dml._engine.solvers.l1_quadratic import soft_threshold
from dask_dml._math import kernels
from dask_dml._utils.typing import Array

# Maps scikit-learn's loss names to the values of `StepRule.loss` and `StepRule.width`. A width of
# None stands for the estimator's `epsilon` parameter.
LOSSES: dict[str, tuple[int, float | None]] = {
    "log_loss": (kernels.SGD_LOG, 0.0),
    "hinge": (kernels.SGD_HINGE, 1.0),
    "perceptron": (kernels.SGD_HINGE, 0.0),
    "squared_hinge": (kernels.SGD_SQUARED_HINGE, math.inf),
    "modified_huber": (kernels.SGD_SQUARED_HINGE, 2.0),
    "squared_error": (kernels.SGD_HUBER, math.inf),
    "huber": (kernels.SGD_HUBER, None),
    "epsilon_insensitive": (kernels.SGD_INSENSITIVE, None),
    "squared_epsilon_insensitive": (kernels.SGD_SQUARED_INSENSITIVE, None),
}
# The second derivative of each loss, which limits the steps. That of the log loss peaks at 0.25,
# but is far lower for most rows. With half of the peak, steps are just stable even there. Over many
# rows, the hinge acts like the log loss. The epsilon-insensitive loss has no such scale.
HESSIANS = {
    kernels.SGD_HINGE: 0.125,
    kernels.SGD_LOG: 0.125,
    kernels.SGD_HUBER: 1.0,
    kernels.SGD_SQUARED_HINGE: 2.0,
    kernels.SGD_SQUARED_INSENSITIVE: 2.0,
}

# Maps scikit-learn's names for learning rate schedules to the codes used by the kernels.
SCHEDULES = {
    "constant": kernels.CONSTANT_RATE,
    "adaptive": kernels.CONSTANT_RATE,
    "optimal": kernels.OPTIMAL_RATE,
    "invscaling": kernels.INVERSE_RATE,
    "pa1": kernels.PASSIVE_RATE,
    "pa2": kernels.PASSIVE_SQUARED_RATE,
}


class StepRule(NamedTuple):
    """The loss, penalty and learning rate settings that are passed to the SGD kernel."""

    loss: int  # integer code of the loss; see `LOSSES`
    # The threshold at which a piecewise loss changes form, such as the margin of the hinge loss or
    # the epsilon of the Huber loss.
    width: float
    is_classifier: bool  # whether the targets are class indices
    alpha: float
    strength: float  # strength of the L2 penalty, as in `ElasticNetPenalty`
    absolute: float  # strength of the L1 penalty
    schedule: int  # integer code of the learning rate schedule; see `SCHEDULES`
    eta: float  # initial learning rate
    # When blocks train in parallel, the kernel raises the learning rate so that they make as much
    # progress as sequential SGD. It never raises the rate above this value.
    safe_eta: float
    curvature: float  # estimated curvature of the objective
    power: float  # exponent of the "invscaling" schedule
    momentum: float
    has_intercept: bool
    average_from: float  # step number at which averaging starts; 0 disables averaging
    batch_size: int
    eta_factor: float = 1.0  # multiplies the rate; see `BlockSchedule.compute_rate_factor`
    max_eta: float = math.inf  # the "optimal" schedule starts where it has decayed to this
    max_intercept_eta: float = math.inf

    @property
    def is_averaged(self) -> bool:
        """Whether the model is the mean of the parameters since step `average_from`."""
        return self.average_from > 0.0

    @property
    def fourth_root_of_alpha(self) -> float:
        """The inverse of the first rate of the "optimal" schedule, unless `max_eta` limits it."""
        return math.pow(self.alpha, 0.25)

    @property
    def l1_index(self) -> int:
        """Which array of the state holds the L1 penalty, if there is one."""
        return 2 if self.is_averaged else 1

    def initial_state(self, theta: Array, clock: float) -> Array:
        """Build the SGD state at step `clock`, as if the parameters had always been `theta`.

        `LinearSteps` describes the layout.
        """
        arrays = [theta]
        if self.is_averaged:
            n_averaged = max(clock - self.average_from, 0.0)
            arrays.append(theta * n_averaged)
        if self.absolute > 0.0:
            arrays.append(np.zeros_like(theta))  # the L1 penalty due so far
        if self.momentum > 0.0:
            arrays.append(np.zeros_like(theta))  # the previous step
        return np.stack(arrays)

    def compute_parameters(self, state: Array) -> Array:
        """Return the current parameters, with the L1 penalty that they are due."""
        theta: Array = state[0]
        if not self.absolute:
            return theta
        coef = soft_threshold(theta[:, :-1], state[self.l1_index, :, :-1])
        return np.column_stack([coef, theta[:, -1]])

    def average(self, state: Array, clock: float) -> Array:
        """Return the averaged parameters if averaging has started, otherwise the current ones."""
        n_averaged = clock - self.average_from
        if self.is_averaged and n_averaged > 0.0:
            theta_sum = state[1]
            return np.asarray(theta_sum / n_averaged)
        return self.compute_parameters(state)

    def penalty(self, theta: Array, factors: Array | float = 1.0) -> Array:
        """Compute the penalty of each output, shape (K,). Each feature may have a factor."""
        coef = theta[:, :-1]
        penalty = 0.5 * self.strength * (factors * np.square(coef)).sum(axis=1)
        if self.absolute:
            penalty += self.absolute * (factors * np.abs(coef)).sum(axis=1)
        return np.asarray(penalty)

    def differentiate_penalty(self, theta: Array) -> Array:
        """Compute a subgradient of each output's penalty, with the shape of `theta`."""
        gradient = self.strength * theta + self.absolute * np.sign(theta)
        gradient[:, -1] = 0.0  # The intercepts are not penalized.
        return np.asarray(gradient)

    def for_loss_only(self) -> StepRule:
        """Return a rule that takes no steps."""
        return self._replace(
            schedule=kernels.CONSTANT_RATE,
            eta=0.0,
            safe_eta=0.0,
            max_intercept_eta=math.inf,
            strength=0.0,
            absolute=0.0,
            momentum=0.0,
            average_from=0.0,
        )
