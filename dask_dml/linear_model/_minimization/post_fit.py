"""The steps after a minimization: checks of its accuracy, and the sums for standard errors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple, cast

import numpy as np
import scipy.linalg
from scipy.special import xlogy

from dask_dml._data.values.names import select_names
from dask_dml._engine.executor import Executor
from dask_dml._engine.solver import (
    CONVERGED,
    NO_OPTIMUM,
    VANISHED,
    check_convergence,
)
from dask_dml._engine.solvers.gap import certify_newton_step, nearly_collinear, null_directions
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics
from dask_dml._engine.solvers.protocol import Evaluation, EvaluationSpec, Goal, OptimizerState
from dask_dml._math.blas import single_threaded_blas
from dask_dml._utils.objects import list_few
from dask_dml._utils.typing import Array
from dask_dml.linear_model._minimization.builders import build_goal
from dask_dml.linear_model._minimization.minimize import Solution
from dask_dml.linear_model._objective.likelihood import (
    ExpectedHessian,
    Likelihood,
    LikelihoodConstant,
)
from dask_dml.linear_model._objective.problem import Problem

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
_FLAT_CURVATURE = 1e-7  # A flat direction has at most this fraction of the largest curvature.
_MIN_FLAT_FRACTION = 1e-2  # A smaller part of the solution along flat directions is ignored.
# Standard errors are computed for at most this many coefficients. At this size, the Fisher
# information matrix takes 32 MB.
_MAX_COORDINATES = 2000


def recheck_certificate(executor: Executor, solution: Solution, tol: float) -> Solution:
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
    problem = solution.problem
    state = solution.state
    if state.gap <= tol or not problem.may_lack_optimum:
        return solution
    goal = build_goal(problem, tol, max_iter=1)
    last = solution.last_hessian
    if last is None and not problem.has_affordable_hessian:
        if state.value <= goal.vanishing:
            state = replace(state, reason=check_convergence(obstacle=VANISHED))
        return replace(solution, state=state)

    passes = solution.passes
    if last is not None and np.array_equal(last.point, state.point):
        at_end = last.evaluation
    else:
        at_end = _evaluate(executor, problem, state.point, order=2)
        passes += 1.0
    # If the coefficients diverge, a long step further in their direction keeps the objective low.
    far_step = _choose_far_step(state, cast("Array", at_end.hessian))
    stays_low = False
    if far_step is not None:
        far_value = _evaluate(executor, problem, state.point + far_step, order=1).value
        passes += 1.0
        # Allow for rounding errors in the direction and in the sums, which may raise the objective.
        direction_error = _FLAT_CURVATURE * abs(at_end.value)
        summation_error = 10.0 * goal.vanishing
        stays_low = far_value <= at_end.value + direction_error + summation_error
    # Diverging coefficients also flatten the loss. At the start, only collinearity does.
    start_hessian = cast("Array", _evaluate(executor, problem, problem.start(), order=2).hessian)
    passes += 1.0

    if far_step is not None and stays_low and _changes_predictions(far_step, start_hessian):
        state = replace(state, gap=np.nan, reason=check_convergence(obstacle=NO_OPTIMUM))
    elif at_end.value <= goal.vanishing:
        state = replace(state, gap=np.nan, reason=check_convergence(obstacle=VANISHED))
    else:
        state = _certify_despite_collinearity(state, at_end, start_hessian, goal)
    return replace(solution, state=state, passes=passes)


def _changes_predictions(direction: Array, start_hessian: Array) -> bool:
    """Whether `direction` has curvature at the start of the fit, where every row adds some."""
    rounding = 1e-9 * float(np.diagonal(start_hessian).max()) * float(direction @ direction)
    return bool(direction @ start_hessian @ direction > rounding)


def _certify_despite_collinearity(
    state: OptimizerState, evaluation: Evaluation, start_hessian: Array, goal: Goal
) -> OptimizerState:
    """Take one more Newton step if that provably meets the tolerance.

    The proof ignores the null space of `start_hessian`, in which collinear features cancel out.
    """
    with single_threaded_blas():
        goal = replace(goal, null=null_directions(start_hessian))
        step = certify_newton_step(state.point, evaluation, goal)
    reason = check_convergence(step.gap_after, goal.tol)
    if not reason:
        return state
    return replace(
        state,
        point=state.point + step.direction,
        value=evaluation.value - step.decrease,
        gap=step.gap_after,
        reason=reason,
    )


def certify_perfect_fit(executor: Executor, solution: Solution, tol: float) -> Solution:
    """Bound the unknown gap of least squares without a Hessian, if no residuals are left.

    That is the usual result if there are fewer samples than features. The check takes one pass.
    """
    problem = solution.problem
    state = solution.state
    if not (problem.loss.is_quadratic and np.isnan(state.gap)):
        return solution
    value = _evaluate(executor, problem, state.point, order=1).value
    # The optimum is at least 0. As in `bound_rounding`, the gap of an exact fit is relative to a
    # tiny fraction of the target's variation.
    reference_value = (
        _EXACT * 0.5 * problem.multiplier * float(problem.summary.target_moments.scatter)
    )
    if value <= tol * reference_value:
        gap = value / reference_value if value else 0.0
        state = replace(state, value=value, gap=gap, reason=check_convergence(is_exact=True))
    return replace(solution, state=state, passes=solution.passes + 1.0)


def _evaluate(executor: Executor, problem: Problem, point: Array, order: int) -> Evaluation:
    """Evaluate the objective in one pass over all rows."""
    total = executor.run_round(problem.request(EvaluationSpec(point, order))).total
    with single_threaded_blas():
        return problem.evaluation(point, total)


def _choose_far_step(state: OptimizerState, hessian: Array) -> Array | None:
    """Return a long step in the direction in which the coefficients may be diverging.

    The step is `_FAR` times the solution's component along the directions with almost no
    curvature. If there is no such component, the result is None for a converged fit. An
    unconverged fit may be diverging in any direction, so `_FAR` times its solution is returned.

    `hessian` is evaluated at the solution. It is scaled so that the curvature was about 1 at the
    start of the fit.
    """
    point = state.point
    with single_threaded_blas():
        eigenvalues, eigenvectors = scipy.linalg.eigh(hessian)
        is_flat = eigenvalues <= _FLAT_CURVATURE * max(float(eigenvalues[-1]), 1.0)
        flat_basis = eigenvectors[:, is_flat]
        flat_component = np.asarray(flat_basis @ (flat_basis.T @ point))
    # Collinear features also create flat directions, but a minimum-norm solution has no component
    # along them.
    if np.linalg.norm(flat_component) > _MIN_FLAT_FRACTION * np.linalg.norm(point):
        return _FAR * flat_component
    return None if state.reason == CONVERGED else _FAR * point


def bound_rounding(solution: Solution, names: Sequence[str]) -> tuple[OptimizerState, str]:
    """Add the effect of rounding the coefficients and intercept to a fit's optimality gap.

    Returns the updated solver state and a message. The message tells the user what to do if the gap
    is too large. If particular columns are responsible, it names them, using `names`.
    """
    problem = solution.problem
    state = solution.state
    summary = problem.summary
    names = select_names(names, summary.columns)
    underflows = (summary.upper > summary.lower) & (summary.variance < _MIN_SQUARE)
    if problem.penalty.is_zero and underflows.any():
        column = names[int(np.argmax(underflows))]
        advice = f"column {column!r} is too small to be squared: multiply it by a large number"
        return replace(state, gap=np.nan), advice

    coef, intercept = problem.coefficients(state.point)
    rounding_gap = _estimate_rounding_gap(problem, coef, intercept, state.value)
    state = replace(state, gap=state.gap + rounding_gap)

    collinear = _name_collinear_columns(solution, names) if np.isnan(state.gap) else []
    if collinear:
        return state, f"columns {list_few(collinear)} are nearly collinear: drop one of them"
    if solution.last_hessian is None and not problem.has_affordable_hessian:
        return state, (
            f"a better bound needs a Hessian, and {problem.n_coordinates:,} coefficients are too "
            "many for one. Use a stronger L2 penalty, as in Ridge, or fewer features"
        )
    if rounding_gap > _NOTABLE:
        shift_by_feature = np.abs(coef * summary.mean).max(axis=0)
        column = names[int(np.argmax(shift_by_feature))]
        return state, f"column {column!r} or the target is far from zero: subtract its mean"
    return state, (
        "rescale the columns to similar magnitudes, drop nearly collinear columns, or increase tol"
    )


def _estimate_rounding_gap(
    problem: Problem, coef: Array, intercept: Array, objective: float
) -> float:
    """Estimate how much the rounding errors of the raw predictions add to the relative gap."""
    summary = problem.summary
    # A raw prediction includes the intercept, and each coefficient times its feature's mean. If a
    # feature or the target has a large mean, these terms are large and nearly cancel each other,
    # which loses precision.
    summands = np.abs(np.column_stack([coef * summary.mean, intercept]))
    prediction_error = 2.0 * _EPS * float(np.linalg.norm(summands.sum(axis=1)))
    loss_per_squared_error = 0.5 * problem.multiplier * problem.typical_hessian * summary.weight
    # An exact fit has an objective of zero, so its gap is relative to a tiny floor instead.
    explained_variance = float(np.sum(coef**2 * summary.variance))
    reference_value = max(objective, _EXACT * loss_per_squared_error * explained_variance)
    if reference_value > 0.0:
        return loss_per_squared_error * prediction_error**2 / reference_value
    return 0.0


def _name_collinear_columns(solution: Solution, names: Sequence[str]) -> list[str]:
    """Return the quoted names of the nearly collinear columns, if a Hessian is at hand."""
    if solution.last_hessian is None:
        return []
    coordinates = nearly_collinear(solution.last_hessian.evaluation)
    # Each output has `n_terms` coordinates: the features, then any intercept, which has no name.
    terms = np.unique(coordinates % solution.problem.n_terms)
    return [repr(names[term]) for term in terms if term < len(names)]


class _LikelihoodSums(NamedTuple):
    """The fields of a `Likelihood` that depend on its loss, and the passes that they took."""

    information: Array
    loss_sum: float
    null_loss_sum: float
    pearson: float
    constant: float
    passes: float


def with_likelihood(executor: Executor, solution: Solution) -> Solution:
    """Add the sums needed for standard errors to the solution of a converged, unpenalized fit.

    This takes one more pass over the data for log losses, two for GLM deviances, and usually none
    for least squares. Other solutions, and those with too many coefficients, are returned as is.
    """
    problem = solution.problem
    point = solution.state.point
    loss = problem.loss
    is_constrained = problem.penalty.is_positive  # Coefficients may not be negative.
    is_unpenalized = problem.penalty.is_zero and not is_constrained
    is_maximum_likelihood = (
        is_unpenalized and loss.family is not None and solution.state.reason == CONVERGED
    )
    if not is_maximum_likelihood or problem.n_coordinates > _MAX_COORDINATES:
        return solution

    if loss.is_quadratic:
        sums = _sum_squares(executor, solution)
    elif loss.link == "logit":
        sums = _sum_log_loss(executor, problem, point)
    else:
        sums = _sum_deviance(executor, problem, point)
    likelihood = Likelihood(
        loss=loss,
        weight=problem.summary.weight,
        theta=problem.to_theta(point),
        center=problem.center,
        information=sums.information,
        loss_sum=sums.loss_sum,
        null_loss_sum=sums.null_loss_sum,
        pearson=sums.pearson,
        constant=sums.constant,
    )
    return replace(solution, passes=solution.passes + sums.passes, likelihood=likelihood)


def _sum_log_loss(executor: Executor, problem: Problem, point: Array) -> _LikelihoodSums:
    fitted = _sum_with_intercept(executor, problem, point, ExpectedHessian(problem.loss), order=2)
    # The null model predicts the class frequencies, or equal probabilities if it has no intercept.
    frequencies = problem.summary.class_weight / problem.summary.weight
    if problem.fit_intercept:
        entropy = -xlogy(frequencies, frequencies).sum()
    else:
        entropy = np.log(len(frequencies))
    return _LikelihoodSums(
        information=_extract_information(fitted, problem),
        loss_sum=fitted.loss,
        null_loss_sum=problem.summary.weight * float(entropy),
        pearson=np.nan,
        constant=0.0,
        passes=1.0,
    )


def _sum_deviance(executor: Executor, problem: Problem, point: Array) -> _LikelihoodSums:
    """Sum over a GLM's rows, once for the fitted model and once for the null model.

    The wrapped losses use the intercept's gradient to return another sum: the Pearson statistic in
    the first pass, and the constant of the log-likelihood in the second.
    """
    loss = problem.loss
    fitted = _sum_with_intercept(executor, problem, point, ExpectedHessian(loss), order=2)
    null = _sum_with_intercept(
        executor, problem, problem.start(), LikelihoodConstant(loss), order=1
    )
    has_closed_form = loss.family in ("poisson", "gamma")
    return _LikelihoodSums(
        information=_extract_information(fitted, problem),
        loss_sum=fitted.loss,
        null_loss_sum=null.loss,
        pearson=float(fitted.gradient[0, -1]),
        constant=float(null.gradient[0, -1]) if has_closed_form else np.nan,
        passes=2.0,
    )


def _extract_information(sums: Statistics, problem: Problem) -> Array:
    """Return the Gram matrix of `sums`, dropping its intercept column if the model has none."""
    n_outputs, n_summed = sums.gradient.shape
    n_terms = problem.n_terms
    gram = cast("Array", sums.gram).reshape(n_outputs, n_summed, n_outputs, n_summed)
    return gram[:, :n_terms, :, :n_terms].reshape(n_outputs * n_terms, -1)


def _sum_with_intercept(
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


def _sum_squares(executor: Executor, solution: Solution) -> _LikelihoodSums:
    """Derive the sums for least-squares standard errors from the last evaluated Hessian.

    The objective is quadratic, so one evaluation with a Hessian gives its value at any point.

    If the fit has left no such evaluation, computing one takes a pass.
    """
    problem = solution.problem
    point = solution.state.point
    summary = problem.summary
    if solution.last_hessian is not None:
        evaluated_point, evaluation = solution.last_hessian
        passes = 0.0
    else:
        evaluated_point = point
        evaluation = _evaluate(executor, problem, point, order=2)
        passes = 1.0

    step = point - evaluated_point
    hessian = cast("Array", evaluation.hessian)
    with single_threaded_blas():
        value_change = evaluation.gradient @ step + 0.5 * step @ hessian @ step
    multiplier = problem.multiplier
    loss_sum = max(evaluation.value + float(value_change), 0.0) / multiplier
    target = summary.target_moments
    null_squares = float(target.scatter if problem.fit_intercept else target.sum_of_squares())
    # Undo the solver's scaling of the coordinates and of the loss.
    information = hessian * problem.scale[:, None] * problem.scale / multiplier
    return _LikelihoodSums(
        information=information,
        loss_sum=loss_sum,
        null_loss_sum=0.5 * null_squares,
        pearson=2.0 * loss_sum,
        constant=0.0,
        passes=passes,
    )
