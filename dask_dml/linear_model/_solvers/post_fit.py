"""The steps after a minimization: checks of its accuracy, and the sums for standard errors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np
import scipy.linalg
from scipy.special import xlogy

from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.executor import Executor
from dask_dml._engine.solver import (
    CONVERGED,
    NO_OPTIMUM,
    VANISHED,
    check_convergence,
)
from dask_dml._linear_sums.block_sums import Statistics
from dask_dml._optimize.gap import certify_newton_step, nearly_collinear, null_directions
from dask_dml._optimize.protocol import Evaluation, EvaluationSpec, OptimizerState
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.likelihood import (
    ExpectedHessian,
    Likelihood,
    LikelihoodConstant,
)
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._solvers.builders import build_goal
from dask_dml.linear_model._solvers.minimize import Solution

_EPS = float(np.finfo(np.float64).eps)
_MIN_SQUARE = float(np.finfo(np.float64).tiny)  # smaller squares are subnormal and lose precision
# A fit counts as exact if its objective is below this fraction of the variation in the target that
# the model explains.
_EXACT = 1e-12
# If rounding errors in the raw predictions add more than this to the relative optimality gap,
# `bound_rounding` advises the user to center the data. That happens once the raw predictions are
# about 1e8 times as large as the residuals.
_NOTABLE = 1e-14
# To test whether the coefficients diverge, `recheck_certificate` takes one long step and checks
# whether the objective rises. The step is up to this many times as long as the solution vector.
_FAR = 100.0
# Standard errors are computed for at most this many coefficients. At this size, the Fisher
# information matrix takes 32 MB.
_MAX_COORDINATES = 2000


def recheck_certificate(executor: Executor, outcome: Solution, tol: float) -> Solution:
    """Find out why an unpenalized fit could not bound its optimality gap, and try to bound it.

    There are two possible causes:

    - No optimum exists, because the objective decreases forever. This happens if a hyperplane
      separates the classes, completely or in part, or if the target counts are all zero in some
      group of rows. The stopping reason then becomes `NO_OPTIMUM`.
    - Features are collinear, as in a one-hot encoding that drops no category. The coefficients are
      then not unique. The gap can still be bounded by excluding the directions in which the
      coefficients do not affect any prediction.

    This takes at most three passes, and none if there is a penalty or the gap is below ``tol``.
    """
    problem = outcome.problem
    state = outcome.state
    passes = outcome.passes
    concordance = problem.loss.self_concordance
    penalty = problem.penalty
    is_unpenalized = penalty.strength == 0.0 and penalty.absolute == 0.0
    if state.gap <= tol or not (is_unpenalized and 0.0 < concordance < np.inf):
        return outcome
    here = outcome.evaluation
    goal = build_goal(problem, tol, 1)
    if here is None and not problem.has_affordable_hessian:
        if state.value <= goal.vanishing:
            state = replace(state, reason=check_convergence(obstacle=VANISHED))
        return replace(outcome, state=state)
    if here is None or outcome.evaluated is None or (outcome.evaluated != state.point).any():
        here = _evaluate(executor, problem, state.point, 2)
        passes = passes + 1.0
    direction = _compute_flat_direction(state, cast("Array", here.hessian))
    if direction is not None:
        far = _evaluate(executor, problem, state.point + direction, 1).value
        passes += 1.0
        # Allow for rounding errors in the direction and in the sums, which may raise the objective.
        if not far <= here.value + 1e-7 * abs(here.value) + 10.0 * goal.vanishing:
            direction = None
    first = _evaluate(executor, problem, problem.start(), 2)
    passes = passes + 1.0
    hessian = cast("Array", first.hessian)
    obstacle = VANISHED if here.value <= goal.vanishing else ""
    if direction is not None:
        rounding = 1e-9 * float(np.diagonal(hessian).max()) * float(direction @ direction)
        if direction @ hessian @ direction > rounding:  # the direction changes the predictions
            obstacle = NO_OPTIMUM
    if obstacle:
        final = replace(state, gap=np.nan, reason=check_convergence(obstacle=obstacle))
        return replace(outcome, state=final, passes=passes)
    with single_threaded_blas():
        goal = replace(goal, null=null_directions(hessian))
        step = certify_newton_step(state.point, here, goal)
    if reason := check_convergence(step.gap_after, tol):
        point = state.point + step.direction
        value = here.value - 0.5 * step.decrement2
        state = replace(state, point=point, value=value, gap=step.gap_after, reason=reason)
    return replace(outcome, state=state, passes=passes)


def certify_perfect_fit(executor: Executor, outcome: Solution, tol: float) -> Solution:
    """Bound the unknown gap of least squares without a Hessian, if no residuals are left.

    That is the usual result if there are fewer samples than features. The check takes one pass.
    """
    problem = outcome.problem
    state = outcome.state
    if not (problem.loss.is_quadratic and np.isnan(state.gap)):
        return outcome
    value = _evaluate(executor, problem, state.point, 1).value
    # The optimum is at least 0. As in `bound_rounding`, the gap of an exact fit is relative to a
    # tiny fraction of the target's variation.
    size = _EXACT * 0.5 * problem.multiplier * float(problem.summary.target_moments.scatter)
    if value <= tol * size:
        gap = value / size if value else 0.0
        state = replace(state, value=value, gap=gap, reason=check_convergence(is_exact=True))
    return replace(outcome, state=state, passes=outcome.passes + 1.0)


def _evaluate(executor: Executor, problem: Problem, point: Array, order: int) -> Evaluation:
    """Evaluate the objective in one pass over all rows."""
    total = executor.run_round(problem.request(EvaluationSpec(point, order))).total
    with single_threaded_blas():
        return problem.evaluation(point, total)


def _compute_flat_direction(state: OptimizerState, hessian: Array) -> Array | None:
    """Return a long step in the direction in which the coefficients may be diverging.

    The step is `_FAR` times the solution's component along the directions with almost no
    curvature. If there is no such component, the result is None for a converged fit. An
    unconverged fit may be diverging in any direction, so `_FAR` times its solution is returned.

    `hessian` is evaluated at the solution. It is scaled so that the curvature was about 1 at the
    start of the fit.
    """
    point = state.point
    with single_threaded_blas():
        values, vectors = scipy.linalg.eigh(hessian)
        flat = vectors[:, values <= 1e-7 * max(float(values[-1]), 1.0)]
        direction = np.asarray(flat @ (flat.T @ point))
    # Collinear features also create flat directions, but a minimum-norm solution has no component
    # along them.
    if np.linalg.norm(direction) > 1e-2 * np.linalg.norm(point):
        return _FAR * direction
    return None if state.reason == CONVERGED else _FAR * point


def bound_rounding(outcome: Solution, names: Sequence[str]) -> tuple[OptimizerState, str]:
    """Add the effect of rounding the coefficients and intercept to a fit's optimality gap.

    Returns the updated solver state and a message. The message tells the user what to do if the gap
    is too large. If particular columns are responsible, it names them, using `names`.
    """
    problem = outcome.problem
    state = outcome.state
    summary = problem.summary
    penalty = problem.penalty
    is_unpenalized = penalty.strength == 0.0 and penalty.absolute == 0.0
    is_small = (summary.upper > summary.lower) & (summary.variance < _MIN_SQUARE)
    if is_unpenalized and is_small.any():
        column = names[int(np.argmax(is_small))]
        advice = f"column {column!r} is too small to be squared: multiply it by a large number"
        return replace(state, gap=np.nan), advice
    coef, intercept = problem.coefficients(state.point)
    # A raw prediction includes the intercept, and each coefficient times its feature's mean. If a
    # feature or the target has a large mean, these terms are large and nearly cancel each other,
    # which loses precision.
    parts = np.abs(np.column_stack([coef * summary.mean, intercept]))
    error = 2.0 * _EPS * float(np.linalg.norm(parts.sum(axis=1)))
    steepness = 0.5 * problem.multiplier * problem.typical_hessian * summary.weight
    value = max(state.value, _EXACT * steepness * float(np.sum(coef**2 * summary.variance)))
    rounding_gap = steepness * error**2 / value if value > 0.0 else 0.0
    state = replace(state, gap=state.gap + rounding_gap)
    evaluation = outcome.evaluation
    collinear = []
    if np.isnan(state.gap) and evaluation is not None and evaluation.hessian is not None:
        columns = np.unique(nearly_collinear(evaluation) % problem.n_terms)
        collinear = [repr(names[column]) for column in columns if column < len(names)]
    if collinear:
        return state, f"columns {', '.join(collinear)} are nearly collinear: drop one of them"
    if evaluation is None and not problem.has_affordable_hessian:
        return state, (
            f"a better bound needs a Hessian, and {problem.n_coordinates:,} coefficients are too "
            "many for one. Use a stronger L2 penalty, as in Ridge, or fewer features"
        )
    if rounding_gap > _NOTABLE:
        number = int(np.argmax(parts.max(axis=0)[:-1]))
        return state, f"column {names[number]!r} or the target is far from zero: subtract its mean"
    return state, (
        "rescale the columns to similar magnitudes, drop nearly collinear columns, or increase tol"
    )


def with_likelihood(executor: Executor, outcome: Solution) -> Solution:
    """Add the sums needed for standard errors to the outcome of a converged, unpenalized fit.

    This takes one more pass over the data for log losses, two for GLM deviances, and usually none
    for least squares.
    """
    problem = outcome.problem
    state = outcome.state
    penalty = problem.penalty
    loss = problem.loss
    is_unpenalized = penalty.strength == 0.0 and penalty.is_smooth
    if (
        not is_unpenalized
        or state.reason != CONVERGED
        or loss.family is None
        or problem.n_coordinates > _MAX_COORDINATES
    ):
        return outcome
    sums: tuple[Any, ...]
    if loss.is_quadratic:
        passes, sums = _sum_squares(executor, outcome)
    else:
        here = _sum_terms(executor, problem, state.point, ExpectedHessian(loss), 2)
        n_outputs = loss.n_outputs
        n_terms = problem.n_terms
        width = here.gradient.shape[1]
        tiles = cast("Array", here.gram).reshape(n_outputs, width, n_outputs, width)
        information = tiles[:, :n_terms, :, :n_terms].reshape((n_outputs * n_terms,) * 2)
        if loss.link == "logit":
            class_fractions = problem.summary.class_weight / problem.summary.weight
            entropy = (
                -xlogy(class_fractions, class_fractions).sum()
                if problem.fit_intercept
                else np.log(len(class_fractions))
            )
            null = problem.summary.weight * float(entropy)
            passes = 1.0
            sums = (information, here.loss, null, np.nan, 0.0)
        else:
            first = _sum_terms(executor, problem, problem.start(), LikelihoodConstant(loss), 1)
            has_closed_form = loss.family in ("poisson", "gamma")
            constant = float(first.gradient[0, -1]) if has_closed_form else np.nan
            pearson = float(here.gradient[0, -1])
            passes = 2.0
            sums = (information, here.loss, first.loss, pearson, constant)
    theta = problem.request(EvaluationSpec(state.point, order=1)).theta
    likelihood = Likelihood(loss, problem.summary.weight, theta, problem.center, *sums)
    return replace(outcome, passes=outcome.passes + passes, likelihood=likelihood)


def _sum_terms(
    executor: Executor,
    problem: Problem,
    point: Array,
    loss: ExpectedHessian | LikelihoodConstant,
    order: int,
) -> Statistics:
    """Sum `loss` and its derivatives over all rows, always including an intercept column.

    The gradient entry for this column of ones is the plain sum of `LossTerms.gradient` over the
    rows. Callers need that sum even if the model has no intercept.
    """
    request = problem.request(EvaluationSpec(point, order))
    theta = request.theta
    if not problem.fit_intercept:
        theta = np.column_stack([theta, np.zeros(len(theta))])
    return executor.run_round(replace(request, theta=theta, loss=loss)).total


def _sum_squares(executor: Executor, outcome: Solution) -> tuple[float, tuple[Any, ...]]:
    """Derive the sums for least-squares standard errors from the last evaluated Hessian.

    The objective is quadratic, so one evaluation with a Hessian gives its value at any point.

    Returns the number of extra passes that were needed, and the sums for a `Likelihood`.
    """
    problem = outcome.problem
    point = outcome.state.point
    passes = 0.0
    evaluated = outcome.evaluated
    evaluation = outcome.evaluation
    summary = problem.summary
    if evaluated is None or evaluation is None or evaluation.hessian is None:
        evaluated = point
        passes = 1.0
        evaluation = _evaluate(executor, problem, point, 2)
    step = point - evaluated
    hessian = cast("Array", evaluation.hessian)
    with single_threaded_blas():
        change = evaluation.gradient @ step + 0.5 * step @ hessian @ step
    factor = problem.multiplier
    loss_sum = max(evaluation.value + float(change), 0.0) / factor
    target = summary.target_moments
    null = float(target.scatter if problem.fit_intercept else target.sum_of_squares())
    information = hessian * problem.scale[:, None] * problem.scale / factor
    return passes, (information, loss_sum, 0.5 * null, 2.0 * loss_sum, 0.0)
