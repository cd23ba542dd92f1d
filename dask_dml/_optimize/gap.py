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
import scipy.optimize
from numpy.typing import NDArray

from dask_dml._optimize.protocol import ROUNDING, Evaluation, Goal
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


class NewtonStep(NamedTuple):
    """A Newton step, with bounds on the gap before and after it."""

    direction: Array  # shape (d,)
    decrement2: float  # squared Newton decrement, ``g^T H^-1 g``
    gap: float  # upper bound on (value - optimum) before the step; inf if none is known
    gap_after: float  # the same bound after the full step


def newton_step(evaluation: Evaluation, goal: Goal, point: Array | None = None) -> NewtonStep:
    """Compute the Newton step, and bound the optimality gap before and after it.

    `evaluation` must include the Hessian. See `newton_direction` for `point`.
    """
    assert evaluation.hessian is not None
    hessian = evaluation.hessian
    concordance = goal.self_concordance
    direction, rounding = newton_direction(evaluation, concordance == 0.0, point, goal.norm_weights)
    decrement2 = max(float(-(evaluation.gradient @ direction)), 0.0)
    if concordance == 0.0:
        return NewtonStep(direction, decrement2, 0.5 * decrement2 + rounding, rounding)
    if not np.isfinite(concordance):
        # The loss has no continuous second derivative, so only the penalty can bound the gap.
        bound = _strong_gap(evaluation.gradient, goal.convexity)
        return NewtonStep(direction, decrement2, bound, np.inf)
    by_penalty = penalized_gap(evaluation, goal)
    extent = np.tile(goal.row_extent, len(hessian) // len(goal.row_extent))
    # `extent` bounds the absolute value of each feature, and the Hessian is divided by it below.
    # Raise its very small entries, so that the scaled Hessian's eigenvalues stay above rounding
    # error. The raised entries are still valid upper bounds.
    extent = np.maximum(extent, 1e-4 * (extent.max() or 1.0))
    square = bound_row_square(goal)
    needed = concordance**2 * square * decrement2
    change = concordance * bound_score_change(
        direction, goal.row_extent, goal.n_stored, goal.implied_extent
    )
    if square < len(goal.row_extent):
        # The Hessian's smallest eigenvalue must normally exceed `needed` to give a bound on the
        # gap. After a short step, `contracted_gap` can work with a smaller eigenvalue, so lower the
        # threshold. Only sparse rows get this, as steps on dense rows are rarely short enough.
        needed *= min(change, 1.0) ** 2
    least = 0.0
    # The smallest eigenvalue is at most the smallest diagonal entry. If that entry does not exceed
    # `needed`, the eigenvalue is too small to bound the gap, so computing it would be wasted.
    if (np.diagonal(hessian) / extent**2).min() > needed or goal.null is not None:
        least = bound_least_eigenvalue(hessian, extent, goal.null)
    if least <= 0.0:
        return NewtonStep(direction, decrement2, by_penalty, np.inf)
    M = concordance * np.sqrt(square / least)
    decrement = np.sqrt(decrement2)
    gap, gap_after = self_concordant_gaps(M * decrement)
    gap_after = min(gap_after / M**2, contracted_gap(M, decrement, change))
    gap = min(gap / M**2 + rounding, by_penalty)
    return NewtonStep(direction, decrement2, gap, gap_after + rounding)


def certify_newton_step(point: Array, evaluation: Evaluation, goal: Goal) -> NewtonStep:
    """Compute the Newton step, and bound the relative optimality gap before and after it.

    Either gap is nan if it cannot be bounded.
    """
    value = evaluation.value
    if goal.self_concordance > 0.0:
        step = newton_step(evaluation, goal)
        gap, gap_after = (relative_gap(value, step.gap, bound) for bound in step[2:])
    else:
        step = newton_step(evaluation, goal, point)
        predicted = value - 0.5 * step.decrement2
        gap, gap_after = (
            quadratic_gap(point, evaluation, predicted, absolute_gap, goal)
            for absolute_gap in step[2:]
        )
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
    scaled, root = _with_unit_diagonal(hessian)
    gradient = evaluation.gradient / root
    norm = float(np.abs(scaled).sum(axis=0).max())
    solved = _solve_by_cholesky(scaled, norm, gradient)
    if solved is not None:
        solution, least = solved
        return -solution / root, _rounding_gap(norm, solution, least)
    values, vectors = scipy.linalg.eigh(scaled)
    # Eigenvalues below this fraction of the largest one are rounding errors, or come from features
    # that differ only in their last digits.
    tolerance = len(values) * _EPS * 16.0
    steep = values > tolerance * values[-1]
    flat = vectors[:, ~steep]
    basis = vectors[:, steep]
    solution = basis @ ((basis.T @ gradient) / values[steep])
    slope = flat.T @ gradient
    noise = 4.0 * _NOISE * norm
    noise *= np.linalg.norm(solution) + np.sqrt(2.0 * abs(evaluation.value))
    if np.linalg.norm(slope) > noise:
        if not is_quadratic and slope @ slope > _MAX_COLLINEAR_SLOPE2 * abs(evaluation.value):
            # The objective slopes along a direction without curvature. This happens far from the
            # optimum, where the loss of a badly misclassified row is almost linear. Take a Polyak
            # step along that direction, with zero as the lower bound on the objective. The test
            # above excludes tiny slopes: they come from nearly collinear features, and the step
            # would give huge coefficients.
            solution = solution + flat @ slope * (evaluation.value / float(slope @ slope))
        return -solution / root, np.inf
    null = np.where(np.abs(flat) > tolerance, flat, 0.0) / root[:, None]
    direction = _minimize_norm(-solution / root, null, point, norm_weights)
    gap = _rounding_gap(norm, solution, float(values[steep].min(initial=np.inf)))
    if is_quadratic:
        # A slope below the rounding noise may still be real, if features are almost but not exactly
        # collinear. Add the decrease that it could give, assuming a curvature of at least 1e-15.
        gap += noise**2 / (2.0 * 1e-15)
    return direction, gap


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
        end = weights[:, 0] * (start + direction)
        direction = direction - null @ scipy.linalg.lstsq(weights * null, end)[0]
    return direction


def _rounding_gap(norm: float, solution: Array, least_eigenvalue: float) -> float:
    """Bound the optimality gap that a Newton step leaves due to rounding errors in the Hessian.

    `norm` and `least_eigenvalue` are the Hessian's norm and its smallest eigenvalue.
    """
    return (_NOISE * norm * float(np.linalg.norm(solution))) ** 2 / (2.0 * least_eigenvalue)


def _solve_by_cholesky(matrix: Array, norm: float, vector: Array) -> tuple[Array, float] | None:
    """Solve ``matrix @ x = vector``, and return x with an estimate of the smallest eigenvalue.

    Returns None if the matrix is singular or nearly so.
    """
    try:
        factor = scipy.linalg.cholesky(matrix, lower=True)
    except scipy.linalg.LinAlgError:
        return None
    reciprocal_condition, _ = scipy.linalg.lapack.dpocon(factor, norm, uplo="L")
    if reciprocal_condition < 1e-13:
        return None
    solution = np.asarray(scipy.linalg.cho_solve((factor, True), vector))
    return solution, float(reciprocal_condition) * norm


def quadratic_gap(
    point: Array, evaluation: Evaluation, value: float, gap: float, goal: Goal
) -> float:
    """Bound the relative gap of a least-squares problem after a step.

    - ``evaluation``: taken at `point`, before the step; must include the Hessian.
    - ``value``: the predicted objective after the step.
    - ``gap``: the absolute bound on the gap after the step.

    Returns nan if `gap` is not finite, or if `value` is below the rounding error of
    `evaluation.value`. In the latter case, another evaluation after the step provides the bound.
    """
    predictions = 0.5 * float(np.diagonal(cast("Array", evaluation.hessian)) @ point**2)
    errors = len(point) * (4.0 * _EPS) ** 2 * (goal.target_square + predictions)
    if evaluation.value <= errors:
        # In a perfect fit all residuals are rounding errors.
        return 2.0 * ROUNDING
    if not np.isfinite(gap) or is_unresolved(value, evaluation.value):
        return np.nan
    return min(gap / (value - ROUNDING * evaluation.value), 1.0) + 2.0 * ROUNDING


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
    before and after the step.

    The objective after the step is only known to be at least ``value - gap``. The result includes
    the rounding error of the sums, and is capped at about 1 because the objective is never
    negative.
    """
    if not np.isfinite(gap_after):
        return np.nan
    size = max(abs(value) - gap, ROUNDING * abs(value))
    return min(gap_after / size, 1.0) + 2.0 * ROUNDING if size > 0.0 else 2.0 * ROUNDING


def _strong_gap(gradient: Array, convexity: Array) -> float:
    """Bound (value - optimum) by strong convexity; inf if any coordinate is unpenalized."""
    if np.any(convexity <= 0.0):
        return np.inf
    return 0.5 * float(np.sum(gradient**2 / convexity))


def gradient_gap(value: float, gradient: Array, goal: Goal) -> float:
    """Bound the relative gap from the gradient alone; nan if any coordinate is unpenalized."""
    gap = _strong_gap(gradient, goal.convexity)
    return relative_gap(value, gap, gap)


def is_gap_certified(value: float, gradient: Array, expected: float, goal: Goal) -> bool:
    """Whether the L2 penalty proves that the relative gap is at most `goal.tol_by_penalty`.

    The proof uses strong convexity, so it covers only the penalized coefficients. `GapCertificate`
    later bounds the contribution of the unpenalized intercepts. That contribution is small if the
    optimizer predicts only a small further decrease (`expected`).
    """
    is_penalized = goal.convexity > 0.0
    gap = _strong_gap(gradient[is_penalized], goal.convexity[is_penalized])
    gap += goal.intercept_coupling * float(np.sum(gradient[~is_penalized] ** 2))
    return gap + 10.0 * expected <= goal.tol_by_penalty * value


@np.errstate(over="ignore")  # an overflow gives inf, which is still a valid bound
def penalized_gap(evaluation: Evaluation, goal: Goal) -> float:
    """Bound (value - optimum) by strong convexity when only the intercepts are unpenalized.

    `evaluation` must include the Hessian of all rows, and the self-concordance constant must be
    finite. The bound is inf if other coordinates are unpenalized too, or if the intercepts are far
    from their optimum.
    """
    hessian = cast("Array", evaluation.hessian)
    gradient = evaluation.gradient
    convexity = np.broadcast_to(goal.convexity, gradient.shape)
    is_free = convexity == 0.0
    is_penalized = ~is_free
    if not is_free.any():
        return _strong_gap(gradient, convexity)
    n_terms = len(goal.row_extent)
    if not np.array_equal(np.flatnonzero(is_free), np.arange(n_terms - 1, len(gradient), n_terms)):
        return np.inf
    intercept_hessian = hessian[np.ix_(is_free, is_free)]
    cross_terms = hessian[np.ix_(is_penalized, is_free)]
    values, vectors = scipy.linalg.eigh(intercept_hessian)
    # The intercept of a class with zero weight diverges, which leaves a direction with almost no
    # curvature. Such directions are handled separately. `beyond` bounds how much the objective can
    # decrease along them.
    is_far = values <= 1e-11 * values[-1]
    slopes = np.abs(vectors[:, is_far].T @ gradient[is_free])
    extent = float(goal.row_extent[-1])
    beyond = float(np.sum(slopes / extent + 2.0 * values[is_far] / extent**2))
    values = values[~is_far]
    vectors = vectors[:, ~is_far]
    if not len(values):
        return np.inf
    root = vectors / np.sqrt(values)
    slope = root.T @ gradient[is_free]
    M = goal.self_concordance * extent / float(np.sqrt(values[0]))
    a = M * float(np.linalg.norm(slope))
    if not a < 1.0:
        return np.inf
    weight = np.sqrt(convexity[is_penalized])
    whitened = (cross_terms @ root) / weight[:, None]
    row = float(np.linalg.norm(goal.row_extent[:-1] / weight[: n_terms - 1]))
    r = -float(np.log1p(-a))
    # For small r, ``expm1(r) - r`` suffers from cancellation, so use its series. The factor
    # ``1 + r`` covers the omitted terms.
    curved = 0.5 * r**2 * (1.0 + r) if r < 1e-2 else float(np.expm1(r)) - r
    bent = float(np.linalg.norm(whitened)) / M + goal.self_concordance * row / M**2
    gradient_norm = (
        float(np.linalg.norm(gradient[is_penalized] / weight - whitened @ slope)) + bent * curved
    )
    return self_concordant_gaps(a)[0] / M**2 + 0.5 * gradient_norm**2 + beyond


def self_concordant_gaps(a: float) -> tuple[float, float]:
    """Bound the gap before and after a Newton step, in units of ``1 / M^2``; see `newton_step`.

    M is the self-concordance constant of the whole objective, and `a` is M times the Newton
    decrement. Both bounds are inf unless ``a < 1``.
    """
    if not a < 1.0:
        return np.inf, np.inf
    if a < 1e-2:
        # For small a the closed forms suffer from cancellation, so use their series. The factor
        # 1.02 bounds the truncated terms.
        gap = a**2 / 2 + a**3 / 6 + a**4 / 12 * 1.02
        return gap, a**3 / 3 + a**4 / 8 * 1.02
    gap = a + (1.0 - a) * float(np.log1p(-a))
    return gap, float(np.expm1(a)) - a - a**2 + gap


def bound_row_square(goal: Goal) -> float:
    """Bound the squared norm of any row, after scaling each feature to the range [-1, 1]."""
    n_terms = len(goal.row_extent)
    extent = np.where(goal.row_extent > 0.0, goal.row_extent, np.inf)
    n_stored = n_terms if goal.n_stored is None else goal.n_stored
    return float(min(n_stored + np.sum((goal.implied_extent / extent) ** 2), n_terms))


def bound_score_change(
    direction: Array,
    row_extent: Array,
    n_stored: int | None = None,
    implied_extent: Array | float = 0.0,
) -> float:
    """Bound how much the step `direction`, shape (K * q,), can change a row's raw predictions.

    The change is measured by the Euclidean norm over the K outputs. See `Goal` for the other
    arguments.
    """
    size = np.abs(direction).reshape(-1, len(row_extent))
    if n_stored is None or n_stored >= len(row_extent):
        return float(np.linalg.norm(size @ row_extent))
    most = np.sort(size * row_extent, axis=1)[:, -n_stored:].sum(axis=1)
    return float(np.linalg.norm(most + (size * implied_extent).sum(axis=1)))


def contracted_gap(M: float, decrement: float, change: float) -> float:
    """Bound the optimality gap after a Newton step, given how much the Hessian changes along it.

    `M` is the self-concordance constant of the whole objective, and `decrement` is the Newton
    decrement. `change` is the self-concordance constant of the loss, multiplied by the largest
    change in any row's raw prediction.
    """
    if not change < 10.0:
        return np.inf
    half = float(np.exp(0.5 * change))
    # For a small `change`, ``expm1(change) - change`` suffers from cancellation, so use the series
    # `short`. Its last term divides by 11 instead of 12, which covers the omitted terms.
    short = 0.5 * change * (1.0 + change / 3.0 + change**2 / 11.0)
    factor = short if change < 1e-2 else (float(np.expm1(change)) - change) / change
    gap, _ = self_concordant_gaps(M * half * half * factor * decrement)
    return gap / (M * half) ** 2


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
    is_curved = convexity > 0.0
    is_weighted = l1_weights > 0.0
    bounds = [
        _bound_by_convexity(point, gradient, l1_weights, convexity, curved)
        + _bound_by_scaling(point, gradient, l1_weights, ceiling, ~curved)
        for curved in (is_curved, is_curved & ~is_weighted)
    ]
    return max(min(bounds), 0.0)


def _bound_by_convexity(
    point: Array, gradient: Array, l1_weights: Array, convexity: Array, part: NDArray[np.bool_]
) -> float:
    x = point[part]
    g = gradient[part]
    weight = l1_weights[part]
    P = convexity[part]
    aim = x - g / P
    lowest = np.sign(aim) * np.maximum(np.abs(aim) - weight / P, 0.0)
    step = lowest - x
    return -float(np.sum(g * step + 0.5 * P * step**2 + weight * (np.abs(lowest) - np.abs(x))))


def _bound_by_scaling(
    point: Array, gradient: Array, l1_weights: Array, ceiling: float, part: NDArray[np.bool_]
) -> float:
    x = point[part]
    g = gradient[part]
    weight = l1_weights[part]
    if not len(x):
        return 0.0
    is_weighted = weight > 0.0
    if np.any(g[~is_weighted] != 0.0):
        return np.inf
    excess = np.max(np.abs(g[is_weighted]) / weight[is_weighted] - 1.0, initial=0.0)
    slack = float(np.sum(weight * np.abs(x) + g * x))
    # The 1e-13 allows for the rounding error of the gradient, relative to the L1 weights.
    return slack + (float(excess) + 1e-13) * ceiling


def null_directions(hessian: Array) -> Array:
    """Return a basis of the directions in which the coefficients change no prediction.

    The basis has shape (d, m). `hessian` must be evaluated at a model that predicts a constant, so
    that all rows have the same curvature.
    """
    scaled, root = _with_unit_diagonal(hessian)
    values, vectors = scipy.linalg.eigh(scaled)
    return np.asarray(vectors[:, values <= _COLLINEAR * values[-1]] / root[:, None])


def nearly_collinear(evaluation: Evaluation) -> NDArray[np.intp]:
    """Return the indices of the coefficients whose features are nearly collinear with others.

    These are the largest entries of the gradient after it is projected onto the Hessian's null
    space. Their features are linear combinations of other features, up to the last few digits.
    """
    scaled, root = _with_unit_diagonal(cast("Array", evaluation.hessian))
    values, vectors = scipy.linalg.eigh(scaled)
    flat = vectors[:, values <= _COLLINEAR * values[-1]]
    slope = np.abs(flat @ (flat.T @ (evaluation.gradient / root)))
    noise = 2e-14 * np.sqrt(2.0 * abs(evaluation.value))
    return np.flatnonzero(slope > max(0.2 * slope.max(), noise))


def _with_unit_diagonal(hessian: Array) -> tuple[Array, Array]:
    """Scale a Hessian to a unit diagonal; also return the square roots of the original diagonal."""
    diagonal = np.diagonal(hessian)
    root = np.sqrt(np.where(diagonal > 0.0, diagonal, 1.0))
    scaled = hessian / root[:, None] / root
    scaled[np.diag_indices_from(scaled)] = np.where(diagonal > 0.0, 1.0, 0.0)
    return scaled, root


def bound_least_eigenvalue(hessian: Array, extent: Array, null: Array | None = None) -> float:
    """Return a lower bound on the smallest eigenvalue of ``hessian / outer(extent, extent)``.

    `extent` has shape (d,). The known null space `null`, of shape (d, m), is excluded.
    """
    # Rescaling by a power of two keeps the squares in range and introduces no rounding error.
    largest = float(np.abs(np.diagonal(hessian) / extent**2).max())
    unit = 2.0 ** np.round(0.5 * np.log2(largest or 1.0))
    extent = extent * unit
    scaled = hessian / extent[:, None] / extent
    rounding = _NOISE * float(np.linalg.norm(scaled))
    if null is not None:
        flat = scipy.linalg.orth(null * extent[:, None])
        scaled += (float(np.diagonal(scaled).max()) or 1.0) * (flat @ flat.T)
    # Estimating the eigenvalue and verifying it with a second Cholesky factorization takes a third
    # of the time of `eigvalsh`.
    try:
        factor = scipy.linalg.cholesky(scaled, lower=True)
        least = 0.9 * estimate_least_eigenvalue(factor, np.ones(len(scaled)))
        scipy.linalg.cholesky(scaled - least * np.eye(len(scaled)), lower=True)
    except scipy.linalg.LinAlgError:
        least = float(scipy.linalg.eigvalsh(scaled, subset_by_index=[0, 0])[0])
    return float((least - rounding) * unit**2)


def estimate_least_eigenvalue(factor: Array, extent: Array) -> float:
    """Estimate the smallest eigenvalue of a matrix by eight steps of inverse iteration.

    `factor` is the lower Cholesky factor of a matrix H, and `extent` has shape (d,). The estimate
    is for the scaled matrix ``H / outer(extent, extent)``.
    """
    vector = np.ones(len(factor))
    norm = 1.0
    for _ in range(8):
        vector = extent * scipy.linalg.cho_solve((factor, True), extent * (vector / norm))
        norm = float(np.linalg.norm(vector))
        if not np.isfinite(norm):
            return 0.0
    return 1.0 / norm if norm > 0.0 else np.inf
