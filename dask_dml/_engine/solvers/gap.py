"""Newton steps, and upper bounds on the optimality gap (objective minus optimum).

The relative gap that a fit reports is a proven bound, not an estimate. It rests on four facts:

* The Hessian of a self-concordant loss changes slowly, so the Newton decrement bounds the gap
  (`newton_step`).
* An L2 penalty makes the objective strongly convex, so the gradient bounds the gap (`gradient_gap`,
  `penalized_gap`). If the intercepts are unpenalized, a few more evaluations complete this bound
  (`GapCertificate`).
* The Hessian of a subset of the rows is a lower bound on the full Hessian (`lower_bound_gap`).
* With an L1 penalty, the gradient alone yields a dual point and so a duality gap
  (`bound_decrease`).

See Bach 2010, and Sun & Tran-Dinh 2019 for generalized self-concordant functions.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple, cast

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._engine.solvers.l1_quadratic import GRADIENT_RTOL, soft_threshold
from dask_dml._engine.solvers.protocol import ROUNDING, Evaluation, Goal
from dask_dml._utils.arrays import positive_or_one
from dask_dml._utils.typing import Array

_EPS = float(np.finfo(np.float64).eps)
_NOISE = 16.0 * _EPS  # relative rounding error of a Hessian's entries, which are sums over rows
# Hessian eigenvalues below this fraction of the largest one are treated as zero, which indicates
# collinear features. The threshold must exceed the Hessian's rounding errors. Those can reach 1e-11
# when a million equal values are summed.
_COLLINEAR = 1e-10
# Collinear features create directions without curvature. Along such a direction, the squared slope
# of the objective is at most this fraction of its value. A steeper slope must have another cause.
_MAX_COLLINEAR_SLOPE2 = 1e-10
_MIN_RECIPROCAL_CONDITION = 1e-13  # below this, a Cholesky factor is too inaccurate to use
_MIN_CURVATURE = 1e-15  # assumed along the directions of almost collinear features
_SERIES_LIMIT = 1e-2  # below this, a series replaces a closed form that suffers from cancellation


class NewtonStep(NamedTuple):
    """A Newton step, with bounds on the gap before and after it."""

    direction: Array  # shape (d,)
    decrement2: float  # squared Newton decrement, ``g^T H^-1 g``
    gap: float  # upper bound on (value - optimum) before the step; inf if none is known
    gap_after: float  # the same bound after the full step

    @property
    def decrease(self) -> float:
        """How much the step lowers the quadratic approximation of the objective."""
        return 0.5 * self.decrement2


def newton_step(evaluation: Evaluation, goal: Goal, point: Array | None = None) -> NewtonStep:
    """Compute the Newton step, and bound the absolute optimality gap before and after it.

    `evaluation` must include the Hessian. If there are several minimizers, the step from `point`
    (zero by default) leads to the one with the smallest weighted norm.
    """
    assert evaluation.hessian is not None
    direction, rounding_gap = newton_direction(
        evaluation, goal.is_quadratic, point, goal.norm_weights
    )
    decrement2 = max(float(-(evaluation.gradient @ direction)), 0.0)
    if goal.is_quadratic:
        gap = 0.5 * decrement2 + rounding_gap
        gap_after = rounding_gap
    elif np.isfinite(goal.self_concordance):
        gap, gap_after = _bound_by_concordance(evaluation.hessian, direction, decrement2, goal)
        gap = min(gap + rounding_gap, penalized_gap(evaluation, goal))
        gap_after += rounding_gap
    else:
        # The loss has no continuous second derivative, so only the penalty can bound the gap.
        gap = _convexity_gap(evaluation.gradient, goal.convexity)
        gap_after = np.inf
    return NewtonStep(direction, decrement2, gap, gap_after)


def _bound_by_concordance(
    hessian: Array, direction: Array, decrement2: float, goal: Goal
) -> tuple[float, float]:
    """Bound the gap before and after a Newton step by self-concordance; inf if that fails.

    The objective's self-concordance constant is ``M = c * sqrt(row_square / least_eigenvalue)``,
    where c is that of the loss. The bounds need ``M * decrement < 1``.
    """
    concordance = goal.self_concordance
    # Eigenvalues are those of `hessian / outer(extent, extent)`. Raising tiny extents keeps them
    # above rounding error, and a raised extent is still an upper bound on its feature.
    extent = goal.tile_extent(len(hessian))
    extent = np.maximum(extent, 1e-4 * (extent.max() or 1.0))
    row_square = bound_row_square(goal)
    # Along the step, the Hessian changes by a factor of at most exp(hessian_change).
    hessian_change = concordance * bound_score_change(
        direction, goal.row_extent, goal.n_stored, goal.implied_extent
    )

    scaled_diagonal = np.diagonal(hessian) / extent**2
    if not _is_eigenvalue_worth_computing(scaled_diagonal, decrement2, hessian_change, goal):
        return np.inf, np.inf
    least_eigenvalue = bound_least_eigenvalue(hessian, extent, goal.null)
    if least_eigenvalue <= 0.0:
        return np.inf, np.inf

    M = concordance * np.sqrt(row_square / least_eigenvalue)
    decrement = np.sqrt(decrement2)
    scaled_gap, scaled_gap_after = self_concordant_gaps(M * decrement)
    gap = scaled_gap / M**2
    gap_after = min(scaled_gap_after / M**2, contracted_gap(M, decrement, hessian_change))
    return gap, gap_after


def _is_eigenvalue_worth_computing(
    diagonal: Array, decrement2: float, hessian_change: float, goal: Goal
) -> bool:
    """Whether a Hessian's smallest eigenvalue may be large enough for `_bound_by_concordance`.

    This only saves time, and is no part of the proof. The eigenvalue is costly to compute, and is
    at most the smallest entry of the ``diagonal``.
    """
    if goal.null is not None:
        return True  # Outside a null space, the eigenvalues may exceed a diagonal entry.
    row_square = bound_row_square(goal)
    # This is `M * decrement < 1`, solved for the smallest eigenvalue.
    needed_eigenvalue = goal.self_concordance**2 * row_square * decrement2
    has_sparse_rows = row_square < len(goal.row_extent)
    if has_sparse_rows:
        # `contracted_gap` needs only about `M * decrement * hessian_change < 1`. That helps after a
        # short step, and steps on dense rows are rarely short enough.
        needed_eigenvalue *= min(hessian_change, 1.0) ** 2
    return bool(diagonal.min() > needed_eigenvalue)


def certify_newton_step(point: Array, evaluation: Evaluation, goal: Goal) -> NewtonStep:
    """Return the result of `newton_step`, with its absolute gaps converted to relative ones.

    Either gap is nan if it cannot be bounded.
    """
    if goal.is_quadratic:
        step = newton_step(evaluation, goal, point)
        predicted = evaluation.value - step.decrease
        gap = quadratic_gap(point, evaluation, predicted, step.gap, goal)
        gap_after = quadratic_gap(point, evaluation, predicted, step.gap_after, goal)
    else:
        step = newton_step(evaluation, goal)
        gap = relative_gap(evaluation.value, step.gap, step.gap)
        gap_after = relative_gap(evaluation.value, step.gap, step.gap_after)
    return step._replace(gap=gap, gap_after=gap_after)


def newton_direction(
    evaluation: Evaluation,
    is_quadratic: bool,
    point: Array | None = None,
    norm_weights: Array | float = 1.0,
) -> tuple[Array, float]:
    """Return the Newton direction, and a bound on the optimality gap that rounding errors leave.

    The Hessian is scaled to a unit diagonal, so the units of the features do not matter. The gap is
    inf if the gradient has a component in the null space of the Hessian. If a quadratic has several
    minimizers, the step from `point` (zero by default) leads to the one of minimum weighted norm;
    see `Goal.norm_weights`.
    """
    hessian = cast("Array", evaluation.hessian)
    scaled_hessian, diagonal_root = _with_unit_diagonal(hessian)
    gradient = evaluation.gradient / diagonal_root
    hessian_norm = float(np.abs(scaled_hessian).sum(axis=0).max())
    solved = _solve_by_cholesky(scaled_hessian, hessian_norm, gradient)
    if solved is not None:
        solution, least_eigenvalue = solved
        return -solution / diagonal_root, _rounding_gap(hessian_norm, solution, least_eigenvalue)

    # The Hessian is singular, so solve only in the directions that have curvature.
    eigenvalues, eigenvectors = scipy.linalg.eigh(scaled_hessian)
    # Eigenvalues below this fraction of the largest one are rounding errors, or come from features
    # that differ only in their last digits.
    tolerance = len(eigenvalues) * _EPS * 16.0
    is_curved = eigenvalues > tolerance * eigenvalues[-1]
    flat_basis = eigenvectors[:, ~is_curved]
    curved_basis = eigenvectors[:, is_curved]
    solution = curved_basis @ ((curved_basis.T @ gradient) / eigenvalues[is_curved])

    flat_slope = flat_basis.T @ gradient
    noise = _bound_slope_noise(hessian_norm, solution, evaluation.value)
    if np.linalg.norm(flat_slope) > noise:
        if not is_quadratic:
            solution = _add_polyak_step(solution, flat_basis, flat_slope, evaluation.value)
        return -solution / diagonal_root, np.inf

    # The objective is constant in the flat directions, so it has many minimizers.
    null = _unscale_basis(flat_basis, diagonal_root, rounding_error=tolerance)
    direction = _minimize_norm(-solution / diagonal_root, null, point, norm_weights)
    least_curvature = float(eigenvalues[is_curved].min(initial=np.inf))
    gap = _rounding_gap(hessian_norm, solution, least_curvature)
    if is_quadratic:
        # A slope below the rounding noise may still be real, if features are almost but not exactly
        # collinear. Add the decrease that it could give.
        gap += noise**2 / (2.0 * _MIN_CURVATURE)
    return direction, gap


def _bound_slope_noise(hessian_norm: float, solution: Array, value: float) -> float:
    """Return the slope that rounding errors alone can give the directions without curvature.

    The Hessian's errors contribute in proportion to the step ``solution``. The gradient's errors
    contribute in proportion to the residuals, whose norm follows from the objective ``value``.
    """
    residual_norm = np.sqrt(2.0 * abs(value))
    safety_factor = 4.0
    return float(safety_factor * _NOISE * hessian_norm * (np.linalg.norm(solution) + residual_norm))


def _unscale_basis(basis: Array, diagonal_root: Array, rounding_error: float) -> Array:
    """Convert eigenvectors of the Hessian with a unit diagonal to the original coordinates.

    Entries up to ``rounding_error`` become zero first, since a tiny diagonal would magnify them.
    """
    significant = np.where(np.abs(basis) > rounding_error, basis, 0.0)
    return np.asarray(significant / diagonal_root[:, None])


def _add_polyak_step(solution: Array, flat_basis: Array, flat_slope: Array, value: float) -> Array:
    """Extend a negated Newton step along the directions that have a slope but no curvature.

    They occur far from the optimum, where the loss of a badly misclassified row is almost linear.
    The Polyak step goes to where the objective `value` would reach its lower bound, zero.
    """
    slope2 = float(flat_slope @ flat_slope)
    if slope2 > _MAX_COLLINEAR_SLOPE2 * abs(value):
        return np.asarray(solution + flat_basis @ flat_slope * (value / slope2))
    # A tiny slope comes from nearly collinear features, and would give huge coefficients.
    return solution


def _minimize_norm(
    direction: Array, null: Array, point: Array | None, norm_weights: Array | float
) -> Array:
    """Adjust `direction` so that ``point + direction`` has the smallest possible weighted norm.

    Only vectors in the Hessian's null space are added. `null` is a basis of it, shape (d, m).
    """
    weights = np.broadcast_to(norm_weights, direction.shape)[:, None]
    lengths = np.linalg.norm(weights * null, axis=0)
    null = null[:, lengths > 0.0] / lengths[lengths > 0.0]
    start = 0.0 if point is None else point
    # The second iteration removes the rounding error of the first, which is large if the weights
    # differ by orders of magnitude.
    for _ in range(2):
        weighted_end = weights[:, 0] * (start + direction)
        removable = scipy.linalg.lstsq(weights * null, weighted_end)[0]
        direction = direction - null @ removable
    return direction


def _rounding_gap(norm: float, solution: Array, least_eigenvalue: float) -> float:
    """Bound the optimality gap that a Newton step leaves due to rounding errors in the Hessian.

    `norm` and `least_eigenvalue` are the Hessian's norm and its smallest eigenvalue.
    """
    return (_NOISE * norm * float(np.linalg.norm(solution))) ** 2 / (2.0 * least_eigenvalue)


def _solve_by_cholesky(matrix: Array, norm: float, vector: Array) -> tuple[Array, float] | None:
    """Solve ``matrix @ x = vector``, and return x with an estimate of the smallest eigenvalue.

    `norm` is the 1-norm of the matrix. Returns None if the matrix is singular or nearly so.
    """
    try:
        factor = scipy.linalg.cholesky(matrix, lower=True)
    except scipy.linalg.LinAlgError:
        return None
    reciprocal_condition, _ = scipy.linalg.lapack.dpocon(factor, norm, uplo="L")
    if reciprocal_condition < _MIN_RECIPROCAL_CONDITION:
        return None
    solution = np.asarray(scipy.linalg.cho_solve((factor, True), vector))
    return solution, float(reciprocal_condition) * norm


def quadratic_gap(
    point: Array, evaluation: Evaluation, value_after: float, gap: float, goal: Goal
) -> float:
    """Bound the relative gap of a least-squares problem after a step.

    - ``evaluation``: taken at `point`, before the step; must include the Hessian.
    - ``value_after``: the predicted objective after the step.
    - ``gap``: the absolute bound on the gap after the step.

    A perfect fit gets the smallest possible bound, which is the rounding error of the sums.
    Otherwise, the result is nan if `gap` is not finite, or if `value_after` is below the rounding
    error of `evaluation.value`. In the latter case, another evaluation provides the bound.
    """
    prediction_square = 0.5 * float(np.diagonal(cast("Array", evaluation.hessian)) @ point**2)
    # In a perfect fit, the residuals are only the rounding errors of targets and predictions.
    squared_relative_error = len(point) * (4.0 * _EPS) ** 2
    perfect_fit_loss = squared_relative_error * (goal.target_square + prediction_square)
    if evaluation.value <= perfect_fit_loss:
        return 2.0 * ROUNDING
    if not np.isfinite(gap) or is_unresolved(value_after, evaluation.value):
        return np.nan
    least_value_after = value_after - ROUNDING * evaluation.value
    return min(gap / least_value_after, 1.0) + 2.0 * ROUNDING


def is_unresolved(value: float, before: float) -> bool:
    """Whether the objective after a step is below the rounding error of the one before it."""
    return value <= ROUNDING * before


def lower_bound_gap(evaluation: Evaluation, fraction: float, goal: Goal) -> float:
    """Bound the relative optimality gap using a subsampled Hessian; return nan if that fails.

    Every row contributes a positive semidefinite term. So the plain sum over a subset of the rows
    is a lower bound on the full Hessian, and bounds derived from it remain valid. The Hessian in
    `evaluation` has been scaled up to all rows; multiplying it by `fraction` undoes that.
    """
    assert evaluation.hessian is not None
    # `penalized_gap` needs the exact Hessian, so disable it by setting the convexity to zero.
    goal = replace(goal, convexity=np.zeros_like(evaluation.gradient))
    step = newton_step(replace(evaluation, hessian=fraction * evaluation.hessian), goal)
    return relative_gap(evaluation.value, step.gap, step.gap)


def relative_gap(value: float, gap: float, gap_after: float) -> float:
    """Return a bound on the optimality gap after a step, relative to the objective.

    `value` is the objective before the step. `gap` and `gap_after` are absolute bounds on the gap
    before and after the step; without a step, pass the same bound twice. The result is nan if
    `gap_after` is not finite.

    The objective after the step is only known to be at least ``value - gap``. The result includes
    the rounding error of the sums, and is capped at about 1 because the objective is never
    negative.
    """
    if not np.isfinite(gap_after):
        return np.nan
    least_value_after = max(abs(value) - gap, ROUNDING * abs(value))
    relative = min(gap_after / least_value_after, 1.0) if least_value_after > 0.0 else 0.0
    return relative + 2.0 * ROUNDING


def _convexity_gap(gradient: Array, convexity: Array) -> float:
    """Bound (value - optimum) by strong convexity; inf if any coordinate is unpenalized."""
    if np.any(convexity <= 0.0):
        return np.inf
    return 0.5 * float(np.sum(gradient**2 / convexity))


def gradient_gap(value: float, gradient: Array, goal: Goal) -> float:
    """Bound the relative gap from the gradient alone; nan if any coordinate is unpenalized."""
    gap = _convexity_gap(gradient, goal.convexity)
    return relative_gap(value, gap, gap)


def is_gap_certified(value: float, gradient: Array, expected: float, goal: Goal) -> bool:
    """Whether the L2 penalty proves that the relative gap is at most `goal.tol_by_penalty`.

    The proof uses strong convexity, so it covers only the penalized coefficients. `GapCertificate`
    later bounds the contribution of the unpenalized intercepts. That contribution is small if the
    optimizer predicts only a small further decrease (`expected`).
    """
    is_penalized = goal.convexity > 0.0
    gap = _convexity_gap(gradient[is_penalized], goal.convexity[is_penalized])
    gap += goal.intercept_coupling * float(np.sum(gradient[~is_penalized] ** 2))
    intercept_allowance = 10.0 * expected
    return gap + intercept_allowance <= goal.tol_by_penalty * value


@np.errstate(over="ignore")  # an overflow gives inf, which is still a valid bound
def penalized_gap(evaluation: Evaluation, goal: Goal) -> float:
    """Bound (value - optimum) by strong convexity when only the intercepts are unpenalized.

    `evaluation` must include the Hessian of all rows, and the self-concordance constant must be
    finite. The bound is inf if other coordinates are unpenalized too, or if the intercepts are far
    from their optimum.

    It has three terms: what the intercepts can gain without curvature and with it, and what the
    other coefficients can gain after that. `docs/background/solvers.md` derives the last under
    "With free intercepts", in the symbols used here.
    """
    hessian = cast("Array", evaluation.hessian)
    gradient = evaluation.gradient
    convexity = np.broadcast_to(goal.convexity, gradient.shape)
    is_unpenalized = convexity == 0.0
    is_penalized = ~is_unpenalized
    if is_penalized.all():
        return _convexity_gap(gradient, convexity)
    n_terms = len(goal.row_extent)
    intercepts = np.arange(n_terms - 1, len(gradient), n_terms)
    if not np.array_equal(np.flatnonzero(is_unpenalized), intercepts):
        return np.inf

    # 1. The intercept of a class with zero weight diverges, in a direction almost without
    # curvature. The loss decays exponentially there, so its slope and its curvature, in units of
    # the raw prediction, each equal what is left to gain. We add both, with a margin.
    eigenvalues, eigenvectors = scipy.linalg.eigh(hessian[np.ix_(is_unpenalized, is_unpenalized)])
    is_flat = eigenvalues <= 1e-11 * eigenvalues[-1]
    if is_flat.all():
        return np.inf
    intercept_extent = float(goal.row_extent[-1])
    flat_slopes = np.abs(eigenvectors[:, is_flat].T @ gradient[is_unpenalized])
    flat_gap = float(
        np.sum(flat_slopes / intercept_extent + 2.0 * eigenvalues[is_flat] / intercept_extent**2)
    )

    # 2. In the other directions of the intercepts, the Newton decrement bounds the gain.
    curvatures = eigenvalues[~is_flat]
    whitening = eigenvectors[:, ~is_flat] / np.sqrt(curvatures)
    intercept_slope = whitening.T @ gradient[is_unpenalized]
    M = goal.self_concordance
    M_b = M * intercept_extent / float(np.sqrt(curvatures[0]))  # M for the intercepts alone
    scaled_decrement = M_b * float(np.linalg.norm(intercept_slope))
    if not scaled_decrement < 1.0:
        return np.inf
    intercept_gap = self_concordant_gaps(scaled_decrement)[0] / M_b**2

    # 3. Strong convexity bounds the rest by the coefficients' gradient at the best intercepts. We
    # predict that gradient linearly, with an error of at most (C / M_b + M R / M_b^2)(e^r - 1 - r).
    penalty_root = np.sqrt(convexity[is_penalized])
    coupling = (hessian[np.ix_(is_penalized, is_unpenalized)] @ whitening) / penalty_root[:, None]
    predicted_gradient = gradient[is_penalized] / penalty_root - coupling @ intercept_slope
    C = float(np.linalg.norm(coupling))
    R = float(np.linalg.norm(goal.row_extent[:-1] / penalty_root[: n_terms - 1]))  # the longest row
    r = -float(np.log1p(-scaled_decrement))  # M_b times the distance to the best intercepts
    prediction_error = (C / M_b + M * R / M_b**2) * _bound_exp_remainder(r)
    gradient_norm = float(np.linalg.norm(predicted_gradient)) + prediction_error
    return intercept_gap + 0.5 * gradient_norm**2 + flat_gap


def _bound_exp_remainder(r: float) -> float:
    """Return ``exp(r) - 1 - r``, or a close upper bound where that suffers from cancellation."""
    if r < _SERIES_LIMIT:
        return 0.5 * r**2 * (1.0 + r)
    return float(np.expm1(r)) - r


def self_concordant_gaps(a: float) -> tuple[float, float]:
    """Bound the gap before and after a Newton step, in units of ``1 / M^2``; see `newton_step`.

    M is the self-concordance constant of the whole objective, and `a` is M times the Newton
    decrement. Both bounds are inf unless ``a < 1``.
    """
    if not a < 1.0:
        return np.inf, np.inf
    if a < _SERIES_LIMIT:
        # For small a the closed forms suffer from cancellation, so use their series. The factor
        # 1.02 bounds the truncated terms.
        gap = a**2 / 2 + a**3 / 6 + a**4 / 12 * 1.02
        gap_after = a**3 / 3 + a**4 / 8 * 1.02
        return gap, gap_after
    gap = a + (1.0 - a) * float(np.log1p(-a))
    gap_after = float(np.expm1(a)) - a - a**2 + gap
    return gap, gap_after


def bound_row_square(goal: Goal) -> float:
    """Bound the squared norm of any row, after scaling each feature to the range [-1, 1].

    Each stored value adds at most 1. The zeros of a sparse row count too, because centering gives
    them the magnitude `goal.implied_extent`.
    """
    n_terms = len(goal.row_extent)
    extent = np.where(goal.row_extent > 0.0, goal.row_extent, np.inf)
    n_stored = n_terms if goal.n_stored is None else goal.n_stored
    square_of_zeros = np.sum((goal.implied_extent / extent) ** 2)
    return float(min(n_stored + square_of_zeros, n_terms))


def bound_score_change(
    direction: Array,
    row_extent: Array,
    n_stored: int | None = None,
    implied_extent: Array | float = 0.0,
) -> float:
    """Bound how much the step `direction`, shape (K * q,), can change a row's raw predictions.

    The change is measured by the Euclidean norm over the K outputs. `row_extent` bounds the
    absolute values in each column. A sparse row stores at most `n_stored` values, and centering
    gives its zeros the magnitudes `implied_extent`.
    """
    moves = np.abs(direction).reshape(-1, len(row_extent))
    if n_stored is None or n_stored >= len(row_extent):
        return float(np.linalg.norm(moves @ row_extent))
    # At worst, a sparse row stores the features whose coefficients have the largest effect.
    by_stored = np.sort(moves * row_extent, axis=1)[:, -n_stored:].sum(axis=1)
    by_zeros = (moves * implied_extent).sum(axis=1)
    return float(np.linalg.norm(by_stored + by_zeros))


def contracted_gap(M: float, decrement: float, change: float) -> float:
    """Bound the optimality gap after a Newton step, given how much the Hessian changes along it.

    `M` is the self-concordance constant of the whole objective, and `decrement` is the Newton
    decrement. `change` is the self-concordance constant of the loss, multiplied by the largest
    change in any row's raw prediction.
    """
    if not change < 10.0:
        return np.inf
    # The step multiplies the gradient's norm by at most `contraction`.
    if change < _SERIES_LIMIT:
        # The closed form suffers from cancellation, so use its series. Dividing the last term by 11
        # instead of 12 covers the omitted terms.
        contraction = 0.5 * change * (1.0 + change / 3.0 + change**2 / 11.0)
    else:
        contraction = (float(np.expm1(change)) - change) / change
    # Measured with the Hessian after the step, M and that norm each grow by at most this factor.
    growth = float(np.exp(0.5 * change))
    M_after = M * growth
    gap, _ = self_concordant_gaps(M_after * growth * contraction * decrement)
    return gap / M_after**2


def bound_decrease(
    point: Array, gradient: Array, l1_weights: Array, convexity: Array, ceiling: float
) -> float:
    """Bound how much a convex, L1-penalized objective can still decrease from a point.

    - ``gradient``: the gradient of the objective without the L1 penalty.
    - ``l1_weights``: the L1 weight of each coordinate.
    - ``convexity``: a global diagonal lower bound on the Hessian.
    - ``ceiling``: an upper bound on the L1 penalty at the optimum. Losses and penalties are
      non-negative, so any value of the objective will do.

    The result is inf if a coordinate has a nonzero gradient but neither an L1 nor an L2 penalty.
    """
    has_l2 = convexity > 0.0
    has_l1 = l1_weights > 0.0
    bounds = []
    # Either bound applies to a coordinate that has both penalties, so try both ways.
    for uses_l2 in (has_l2, has_l2 & ~has_l1):
        rest = ~uses_l2
        by_convexity = _bound_by_convexity(
            point[uses_l2], gradient[uses_l2], l1_weights[uses_l2], convexity[uses_l2]
        )
        by_scaling = _bound_by_scaling(point[rest], gradient[rest], l1_weights[rest], ceiling)
        bounds.append(by_convexity + by_scaling)
    return max(min(bounds), 0.0)


def _bound_by_convexity(
    point: Array, gradient: Array, l1_weights: Array, convexity: Array
) -> float:
    """Return how far the objective could fall if its Hessian were only ``diag(convexity)``."""
    minimizer = soft_threshold(point - gradient / convexity, l1_weights / convexity)
    step = minimizer - point
    smooth_change = gradient * step + 0.5 * convexity * step**2
    penalty_change = l1_weights * (np.abs(minimizer) - np.abs(point))
    return -float(np.sum(smooth_change + penalty_change))


def _bound_by_scaling(point: Array, gradient: Array, l1_weights: Array, ceiling: float) -> float:
    """Return the duality gap of the gradient, scaled down until it is within the L1 weights.

    It is inf if a coordinate without an L1 weight has a nonzero gradient, since no scaling helps
    then. `ceiling` is an upper bound on the L1 penalty at the optimum.
    """
    if not len(point):
        return 0.0
    has_l1 = l1_weights > 0.0
    if np.any(gradient[~has_l1] != 0.0):
        return np.inf
    relative_excess = np.max(np.abs(gradient[has_l1]) / l1_weights[has_l1] - 1.0, initial=0.0)
    gap_if_within_weights = float(np.sum(l1_weights * np.abs(point) + gradient * point))
    cost_of_scaling = (float(relative_excess) + GRADIENT_RTOL) * ceiling
    return gap_if_within_weights + cost_of_scaling


def null_directions(hessian: Array) -> Array:
    """Return a basis of the directions in which the coefficients change no prediction.

    The basis has shape (d, m). `hessian` must be evaluated at a model that predicts a constant, so
    that all rows have the same curvature.
    """
    flat_basis, diagonal_root = _compute_flat_basis(hessian)
    return flat_basis / diagonal_root[:, None]


def nearly_collinear(evaluation: Evaluation) -> NDArray[np.intp]:
    """Return the indices of the coefficients whose features are nearly collinear with others.

    These are the largest entries of the gradient after it is projected onto the Hessian's null
    space. Their features are linear combinations of other features, up to the last few digits.
    """
    flat_basis, diagonal_root = _compute_flat_basis(cast("Array", evaluation.hessian))
    scaled_gradient = evaluation.gradient / diagonal_root
    slope = np.abs(flat_basis @ (flat_basis.T @ scaled_gradient))
    residual_norm = np.sqrt(2.0 * abs(evaluation.value))
    rounding_slope = 2e-14 * residual_norm
    return np.flatnonzero(slope > max(0.2 * slope.max(), rounding_slope))


def _compute_flat_basis(hessian: Array) -> tuple[Array, Array]:
    """Return the null space of the Hessian scaled to a unit diagonal, and the scales."""
    scaled, diagonal_root = _with_unit_diagonal(hessian)
    eigenvalues, eigenvectors = scipy.linalg.eigh(scaled)
    return eigenvectors[:, eigenvalues <= _COLLINEAR * eigenvalues[-1]], diagonal_root


def _with_unit_diagonal(hessian: Array) -> tuple[Array, Array]:
    """Scale a Hessian to a unit diagonal; also return the square roots of the original diagonal.

    Where the diagonal is not positive, its root is reported as 1 and its scaled entry as 0.
    """
    diagonal = np.diagonal(hessian)
    root = np.sqrt(positive_or_one(diagonal))
    scaled = hessian / root[:, None] / root
    scaled[np.diag_indices_from(scaled)] = np.where(diagonal > 0.0, 1.0, 0.0)
    return scaled, root


def bound_least_eigenvalue(hessian: Array, extent: Array, null: Array | None = None) -> float:
    """Return a lower bound on the smallest eigenvalue of ``hessian / outer(extent, extent)``.

    `extent` has shape (d,). The known null space `null`, of shape (d, m), is excluded.
    """
    # Rescaling by a power of two keeps the squares in range and introduces no rounding error.
    largest_diagonal = float(np.abs(np.diagonal(hessian) / extent**2).max())
    unit = 2.0 ** np.round(0.5 * np.log2(largest_diagonal or 1.0))
    extent = extent * unit
    scaled = hessian / extent[:, None] / extent
    rounding = _NOISE * float(np.linalg.norm(scaled))
    if null is not None:
        # Give the null space a large eigenvalue, so that it cannot have the smallest.
        null_basis = scipy.linalg.orth(null * extent[:, None])
        scaled += (float(np.diagonal(scaled).max()) or 1.0) * (null_basis @ null_basis.T)
    return float((_underestimate_least_eigenvalue(scaled) - rounding) * unit**2)


def _underestimate_least_eigenvalue(matrix: Array) -> float:
    """Return the smallest eigenvalue of a symmetric matrix, or a value slightly below it."""
    # Estimating the eigenvalue and verifying it with a second Cholesky factorization takes a third
    # of the time of `eigvalsh`.
    try:
        factor = scipy.linalg.cholesky(matrix, lower=True)
        guess = 0.9 * estimate_least_eigenvalue(factor, np.ones(len(matrix)))
        # This raises unless `guess` is below all eigenvalues.
        scipy.linalg.cholesky(matrix - guess * np.eye(len(matrix)), lower=True)
    except scipy.linalg.LinAlgError:
        return float(scipy.linalg.eigvalsh(matrix, subset_by_index=[0, 0])[0])
    return guess


def estimate_least_eigenvalue(factor: Array, extent: Array) -> float:
    """Estimate the smallest eigenvalue of a matrix by eight steps of inverse iteration.

    `factor` is the lower Cholesky factor of a matrix H, and `extent` has shape (d,). The estimate
    is for the scaled matrix ``H / outer(extent, extent)``. It is 0 if the iteration overflows.
    """
    vector = np.ones(len(factor))
    norm = 1.0
    for _ in range(8):
        vector = extent * scipy.linalg.cho_solve((factor, True), extent * (vector / norm))
        norm = float(np.linalg.norm(vector))
        if not np.isfinite(norm):
            return 0.0
    return 1.0 / norm if norm > 0.0 else np.inf
