"""Gradient descent."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from dask_dml._engine.solvers.gap import gradient_gap
from dask_dml._engine.solvers.line_search import LineState, backtrack
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    Optimizer,
    S,
    is_negligible,
)
from dask_dml._utils.typing import Array

_N_RECENT = 10  # a trial point must improve on the worst of this many accepted points


def _check_descent(goal: Goal, state: S, gradient: Array, step: float) -> S:
    """Update the bound on the optimality gap, and stop if another step would gain too little."""
    # Coordinates are scaled so that the curvature is at most about 1.
    expected_decrease = 0.5 * max(step, 1.0) * float(gradient @ gradient)
    is_exact = is_negligible(state.size, expected_decrease)
    state = replace(state, gap=gradient_gap(state.value, gradient, goal))
    return goal.check(state, expected_decrease, state.size, is_exact=is_exact)


def _barzilai_borwein_step(moved: Array, gradient_change: Array, default: float) -> float:
    """Return 1 / curvature along the last step, or `default` if the curvature is not positive."""
    curvature = float(moved @ gradient_change)
    return float(moved @ moved) / curvature if curvature > 0.0 else default


@dataclass(frozen=True, kw_only=True)
class GradientDescentState(LineState):
    """State of `GradientDescent`, whose direction is the negative gradient."""

    recent: Array  # objective values at the last `_N_RECENT` accepted points


@dataclass(frozen=True)
class GradientDescent(Optimizer[GradientDescentState]):
    """Gradient descent with Barzilai-Borwein steps and non-monotone backtracking (Raydan 1997)."""

    goal: Goal
    name: str = "gd"

    def start(self, point: Array) -> GradientDescentState:
        return GradientDescentState(point, direction=np.zeros_like(point), recent=np.empty(0))

    def ask(self, state: GradientDescentState) -> EvaluationSpec:
        return EvaluationSpec(state.trial, order=1)

    def tell(self, state: GradientDescentState, evaluation: Evaluation) -> GradientDescentState:
        """Accept the trial point and choose the next step size, or backtrack."""
        # The search is non-monotone: a step need only improve on the worst recent objective.
        ceiling = float(state.recent.max(initial=-np.inf))
        if (shorter := backtrack(state, evaluation.value, ceiling)) is not None:
            return shorter
        gradient = evaluation.gradient
        next_step = 1.0
        if state.is_evaluated:
            moved = state.step * state.direction
            # `direction` is minus the previous gradient.
            gradient_change = gradient + state.direction
            next_step = _barzilai_borwein_step(moved, gradient_change, default=2.0 * state.step)
        recent = np.append(state.recent, evaluation.value)[-_N_RECENT:]
        accepted = state.accept(state.trial, evaluation.value, recent=recent)
        accepted = accepted.with_direction(
            -gradient, slope=-float(gradient @ gradient), step=next_step
        )
        return _check_descent(self.goal, accepted, gradient, next_step)
