"""Translates a linear model's `Problem` into the constants that the optimizers need."""

from __future__ import annotations

import numpy as np

from dask_dml._optimize.protocol import (
    Goal,
)
from dask_dml._optimize.proximal_newton import ProximalNewton
from dask_dml.linear_model._objective.problem import Problem

# With up to this many coefficients per output, a full Hessian costs little more than a gradient.
NARROW_TERMS = 150


def build_goal(problem: Problem, tol: float, max_iter: int) -> Goal:
    """Build the goal for a problem, with the given tolerance and iteration limit."""
    penalty = problem.penalty
    concordance = problem.loss.self_concordance
    is_unpenalized = penalty.strength == 0.0 and penalty.absolute == 0.0
    size = problem.multiplier * problem.summary.weight
    # If the targets are counts near zero, the losses are small too, so reduce `size` to match.
    size *= min(4.0 * problem.typical_hessian, 1.0)
    return Goal(
        tol,
        max_iter,
        concordance,
        problem.row_extent,
        problem.convexity,
        problem.smoothness,
        # At such a small loss per row, the model predicts every row with certainty.
        1e-14 * size if is_unpenalized and 0.0 < concordance < np.inf else 0.0,
        problem.norm_weights,
        0.5 * problem.multiplier * problem.summary.target_moments.sum_of_squares(),
        n_stored=problem.max_values_per_row,
        implied_extent=problem.implied_extent,
        offsets=problem.offsets,
    )


def build_proximal_newton(problem: Problem, tol: float, max_iter: int) -> ProximalNewton:
    """Build the solver. It uses an active set if X is wide, and a subsample if X is tall."""
    goal = build_goal(problem, tol, max_iter)
    n_rows = problem.summary.n_rows
    is_screened = problem.n_terms > NARROW_TERMS and problem.loss.n_outputs == 1
    # An active set needs a loss with bounded curvature. Otherwise we cannot prove that the
    # coefficients outside the set are zero at the optimum.
    is_screened &= problem.loss.hessian_bound < np.inf
    fraction = max(0.02, 20_000 / n_rows)
    # One full Hessian determines a quadratic objective, so a subsample would only add a round.
    is_one_pass = goal.is_quadratic and not is_screened
    fractions = (1.0,) if fraction > 0.3 or is_one_pass else (fraction, 1.0)
    weights = problem.absolute_weights
    bounds = problem.hessian_diagonal_bound
    negative_weights = problem.weights_below_zero if problem.penalty.is_positive else None
    return ProximalNewton(goal, weights, bounds, n_rows, fractions, is_screened, negative_weights)
