"""Translates a linear model's `Problem` into the constants that the optimizers need."""

from __future__ import annotations

import numpy as np

from dask_dml._engine.solvers.protocol import (
    Goal,
)
from dask_dml._engine.solvers.proximal_newton import ProximalNewton
from dask_dml.linear_model._objective.problem import Problem

# With up to this many coefficients per output, a full Hessian costs little more than a gradient.
NARROW_TERMS = 150
# `ProximalNewton` starts on a subsample that meets these limits, if there is one.
_MIN_SAMPLE_ROWS = 20_000
_MIN_SAMPLE_FRACTION = 0.02
_MAX_SAMPLE_FRACTION = 0.3
_VANISHING_LOSS = 1e-14  # at this loss per row, a model predicts every row with certainty


def build_goal(problem: Problem, tol: float, max_iter: int) -> Goal:
    """Build the goal for a problem, with the given tolerance and iteration limit."""
    return Goal(
        tol=tol,
        max_iter=max_iter,
        self_concordance=problem.loss.self_concordance,
        row_extent=problem.row_extent,
        convexity=problem.convexity,
        smoothness=problem.smoothness,
        vanishing=_compute_vanishing_objective(problem),
        norm_weights=problem.norm_weights,
        target_square=0.5 * problem.multiplier * problem.summary.target_moments.sum_of_squares(),
        n_stored=problem.max_values_per_row,
        implied_extent=problem.implied_extent,
        offsets=problem.offsets,
    )


def _compute_vanishing_objective(problem: Problem) -> float:
    """Return the value below which the objective counts as zero."""
    if not problem.may_lack_optimum:
        return 0.0
    # If the targets are counts near zero, the losses are small too. The factor of 4 compares the
    # hessian with the log loss's largest, 1/4.
    typical_loss = min(4.0 * problem.typical_hessian, 1.0)
    typical_objective = problem.multiplier * problem.summary.weight * typical_loss
    return _VANISHING_LOSS * typical_objective


def build_proximal_newton(problem: Problem, tol: float, max_iter: int) -> ProximalNewton:
    """Build the optimizer. It uses an active set if X is wide, and a subsample if X is tall."""
    goal = build_goal(problem, tol, max_iter)
    n_rows = problem.summary.n_rows
    uses_active_set = problem.n_terms > NARROW_TERMS and problem.loss.n_outputs == 1
    # An active set needs a loss with bounded curvature. Otherwise we cannot prove that the
    # coefficients outside the set are zero at the optimum.
    uses_active_set &= problem.loss.hessian_bound < np.inf
    fraction = max(_MIN_SAMPLE_FRACTION, _MIN_SAMPLE_ROWS / n_rows)
    # One full Hessian determines a quadratic objective, so a subsample would only add a round.
    is_one_pass = goal.is_quadratic and not uses_active_set
    uses_subsample = fraction <= _MAX_SAMPLE_FRACTION and not is_one_pass
    return ProximalNewton(
        goal,
        l1_weights=problem.absolute_weights,
        curvature=problem.hessian_diagonal_bound,
        n_rows=n_rows,
        fractions=(fraction, 1.0) if uses_subsample else (1.0,),
        is_screened=uses_active_set,
        negative_weights=problem.weights_below_zero if problem.penalty.is_positive else None,
    )
