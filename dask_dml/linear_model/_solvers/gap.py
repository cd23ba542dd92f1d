r"""Newton steps, and upper bounds of the gap: how far the objective is above its optimum.

The relative gap that a fit reports is proven, not estimated. Four facts bound it:

* The Hessian of a self-concordant loss changes slowly, so one Newton step bounds the gap
  (`newton_step`).
* A penalty makes the objective strongly convex, so the gradient bounds the gap (`gradient_gap`,
  `penalised_gap`). A few more points complete this bound if intercepts are not penalised
  (`GapCertificate`).
* The Hessian of some rows is below that of all rows (`lower_bound_gap`).
* A dual point bounds the gap with an L1 penalty, from gradients alone (`bound_decrease`).

See Bach 2010, and Sun & Tran-Dinh 2019 for generalised self-concordant functions.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple, cast

import numpy as np
import scipy.linalg
import scipy.optimize
from numpy.typing import NDArray

from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.protocol import ROUNDING, Goal, Minimiser, SolverState

_EPS = float(np.finfo(np.float64).eps)
_NOISE = 16.0 * _EPS  # relative rounding error of a Hessian's entries, which are sums over rows
# Collinear columns have a curvature below this share of the largest one. The rounding errors of
# equal values add up: with a million rows they reach 1e-11.
_COLLINEAR = 1e-10
# Collinear columns never have a larger squared slope along a flat direction, relative to the
# objective.
_STEEP = 1e-10


class NewtonStep(NamedTuple):
    """A Newton step and the gaps that it proves."""

    direction: Array  # shape (d,)
    decrement2: float  # squared Newton decrement, ``g^T H^-1 g``
    gap: float  # upper bound of (value - optimum) before the step; inf if there is none
    gap_after: float  # the bound after the whole step


def newton_step(evaluation: Evaluation, goal: Goal, point: Array | None = None) -> NewtonStep:
    """Compute the Newton step and bound the gap before and after it.

    The evaluation has a Hessian. For `point`, see `newton_direction`.
    """
    assert evaluation.hessian is not None
    hessian, concordance = evaluation.hessian, goal.self_concordance
    direction, rounding = newton_direction(evaluation, concordance == 0.0, point, goal.norm_weights)
    decrement2 = max(float(-(evaluation.gradient @ direction)), 0.0)
    if concordance == 0.0:
        return NewtonStep(direction, decrement2, 0.5 * decrement2 + rounding, rounding)
    if not np.isfinite(concordance):
        # The loss has kinks in its slope, so only the penalty bounds the gap.
        bound = _strong_gap(evaluation.gradient, goal.convexity)
        return NewtonStep(direction, decrement2, bound, np.inf)
    by_penalty = penalised_gap(evaluation, goal)
    extent = np.tile(goal.row_extent, len(hessian) // len(goal.row_extent))
    # A larger bound is still a bound, and it keeps the scaled eigenvalues above rounding.
    extent = np.maximum(extent, 1e-4 * (extent.max() or 1.0))
    square = bound_row_square(goal)
    needed = concordance**2 * square * decrement2
    change = concordance * bound_score_change(
        direction, goal.row_extent, goal.n_stored, goal.implied_extent
    )
    if square < len(goal.row_extent):
        # `contracted_gap` needs less after a short step. With dense rows steps are rarely short.
        needed *= min(change, 1.0) ** 2
    least = 0.0
    # The diagonal shows where the least eigenvalue cannot be large enough for a bound.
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
    """Compute the Newton step from a point, and bound the relative gap before and after it.

    A gap is nan if there is no bound.
    """
    value = evaluation.value
    if goal.self_concordance > 0.0:
        step = newton_step(evaluation, goal)
        gap, gap_after = (relative_gap(value, step.gap, bound) for bound in step[2:])
    else:
        step = newton_step(evaluation, goal, point)
        left = value - 0.5 * step.decrement2
        gap, gap_after = (quadratic_gap(point, evaluation, left, own, goal) for own in step[2:])
    return step._replace(gap=gap, gap_after=gap_after)


def newton_direction(
    evaluation: Evaluation,
    is_quadratic: bool,
    point: Array | None = None,
    norm_weights: Array | float = 1.0,
) -> tuple[Array, float]:
    """Solve for the Newton direction, and bound the gap that rounding leaves after the step.

    The Hessian is scaled to a unit diagonal, so that the units of the columns do not matter. The
    gap is inf if the gradient does not vanish along the null space of the Hessian. For a quadratic
    function with several minima, the step from `point` (zero by default) leads to the one that
    `norm_weights` describe; see `Goal`.
    """
    hessian = cast("Array", evaluation.hessian)
    scaled, root = _with_unit_diagonal(hessian)
    gradient = evaluation.gradient / root
    norm = float(np.abs(scaled).sum(axis=0).max())
    found = _solve_by_cholesky(scaled, norm, gradient)
    if found is not None:
        solution, least = found
        return -solution / root, _rounding_gap(norm, solution, least)
    values, vectors = scipy.linalg.eigh(scaled)
    # Eigenvalues below this share of the largest one are rounding errors, or tell columns apart by
    # their last digits alone.
    tolerance = len(values) * _EPS * 16.0
    steep = values > tolerance * values[-1]
    flat, basis = vectors[:, ~steep], vectors[:, steep]
    solution = basis @ ((basis.T @ gradient) / values[steep])
    slope = flat.T @ gradient
    noise = 4.0 * _NOISE * norm
    noise *= np.linalg.norm(solution) + np.sqrt(2.0 * abs(evaluation.value))
    if np.linalg.norm(slope) > noise:
        if not is_quadratic and slope @ slope > _STEEP * abs(evaluation.value):
            # The point is so far out that misclassified rows have no curvature. Polyak's step uses
            # that the objective is nowhere below zero. A smaller slope comes from columns that are
            # collinear but for their last digits, which are not worth large coefficients.
            solution = solution + flat @ slope * (evaluation.value / float(slope @ slope))
        return -solution / root, np.inf
    null = np.where(np.abs(flat) > tolerance, flat, 0.0) / root[:, None]
    direction = _minimise_norm(-solution / root, null, point, norm_weights)
    gap = _rounding_gap(norm, solution, float(values[steep].min(initial=np.inf)))
    if is_quadratic:
        # A slope within the noise may be real, along columns that are not quite collinear. Their
        # curvature is at least 1e-15.
        gap += noise**2 / (2.0 * 1e-15)
    return direction, gap


def _minimise_norm(
    direction: Array, null: Array, point: Array | None, norm_weights: Array | float
) -> Array:
    """Remove the part in the null space, shape (d, m), that adds to the norm of the solution."""
    weights = np.broadcast_to(norm_weights, direction.shape)[:, None]
    lengths = np.linalg.norm(weights * null, axis=0)
    null = null[:, lengths > 0.0] / lengths[lengths > 0.0]
    start = 0.0 if point is None else point
    # The second pass removes the rounding of the first, which is large for very different weights.
    for _ in range(2):
        end = weights[:, 0] * (start + direction)
        direction = direction - null @ scipy.linalg.lstsq(weights * null, end)[0]
    return direction


def _rounding_gap(norm: float, solution: Array, least_eigenvalue: float) -> float:
    """Bound the gap that the rounding of a matrix of this norm leaves after the solution."""
    return (_NOISE * norm * float(np.linalg.norm(solution))) ** 2 / (2.0 * least_eigenvalue)


def _solve_by_cholesky(matrix: Array, norm: float, vector: Array) -> tuple[Array, float] | None:
    """Return the solution and about the least eigenvalue, or None for a singular matrix."""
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
    """Bound the relative gap of least squares after a step.

    The evaluation, with a Hessian, is that at `point`, before the step. `value` is the objective
    after the step by the model, and `gap` the absolute bound there. The result is nan if the step
    leaves so little of the objective that it is lost in rounding. An evaluation after the step then
    gives the bound.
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
    """Whether an objective after a step is lost in the rounding of the objective before it."""
    return value <= ROUNDING * before


def lower_bound_gap(evaluation: Evaluation, share: float, goal: Goal) -> float:
    """Bound the relative gap with a Hessian that was scaled up from some rows; nan without a bound.

    No row has negative curvature. So the Hessian of some rows, not scaled up, is below that of all
    rows, and its bounds hold. `share` is the factor that takes the Hessian there.
    """
    assert evaluation.hessian is not None
    # `penalised_gap` needs the exact Hessian. Without convexity it gives no bound.
    goal = replace(goal, convexity=np.zeros_like(evaluation.gradient))
    step = newton_step(replace(evaluation, hessian=share * evaluation.hessian), goal)
    return relative_gap(evaluation.value, step.gap, step.gap)


def relative_gap(value: float, gap: float, gap_after: float) -> float:
    """Convert absolute bounds before and after a step to the relative gap after it.

    The objective after the step is only known to be above ``value - gap``. The result includes the
    rounding of the sums. It is at most about 1, as no objective is negative.
    """
    if not np.isfinite(gap_after):
        return np.nan
    size = max(abs(value) - gap, ROUNDING * abs(value))
    return min(gap_after / size, 1.0) + 2.0 * ROUNDING if size > 0.0 else 2.0 * ROUNDING


def _strong_gap(gradient: Array, convexity: Array) -> float:
    """Bound (value - optimum) by strong convexity; inf if some coordinate has none."""
    if np.any(convexity <= 0.0):
        return np.inf
    return 0.5 * float(np.sum(gradient**2 / convexity))


def gradient_gap(value: float, gradient: Array, goal: Goal) -> float:
    """Bound the relative gap by the gradient alone; nan if something is not penalised."""
    gap = _strong_gap(gradient, goal.convexity)
    return relative_gap(value, gap, gap)


def is_certain(value: float, gradient: Array, expected: float, goal: Goal) -> bool:
    """Whether the penalty proves a gap of `goal.tol_by_penalty` along the penalised coordinates.

    A gap certificate bounds the rest, along the free intercepts. It is small if the decrease that
    the solver still expects is.
    """
    held = goal.convexity > 0.0
    gap = _strong_gap(gradient[held], goal.convexity[held])
    return gap + 10.0 * expected <= goal.tol_by_penalty * value


@np.errstate(over="ignore")  # an infinite bound is one too
def penalised_gap(evaluation: Evaluation, goal: Goal) -> float:
    """Bound (value - optimum) by the penalty, if only the intercepts are not penalised.

    The evaluation has the Hessian of all rows, and the self-concordance is finite. The bound is inf
    if more than the intercepts is not penalised, or if they are far from their optimum.
    """
    hessian, gradient = cast("Array", evaluation.hessian), evaluation.gradient
    convexity = np.broadcast_to(goal.convexity, gradient.shape)
    is_free = convexity == 0.0
    held = ~is_free
    if not is_free.any():
        return _strong_gap(gradient, convexity)
    n_terms = len(goal.row_extent)
    if not np.array_equal(np.flatnonzero(is_free), np.arange(n_terms - 1, len(gradient), n_terms)):
        return np.inf
    own, across = hessian[np.ix_(is_free, is_free)], hessian[np.ix_(held, is_free)]
    values, vectors = scipy.linalg.eigh(own)
    # The intercept of a class without weight goes to infinity. The curvature that is left bounds
    # the decrease that is left.
    is_far = values <= 1e-11 * values[-1]
    slopes = np.abs(vectors[:, is_far].T @ gradient[is_free])
    extent = float(goal.row_extent[-1])
    beyond = float(np.sum(slopes / extent + 2.0 * values[is_far] / extent**2))
    values, vectors = values[~is_far], vectors[:, ~is_far]
    if not len(values):
        return np.inf
    root = vectors / np.sqrt(values)
    slope = root.T @ gradient[is_free]
    M = goal.self_concordance * extent / float(np.sqrt(values[0]))
    a = M * float(np.linalg.norm(slope))
    if not a < 1.0:
        return np.inf
    weight = np.sqrt(convexity[held])
    whitened = (across @ root) / weight[:, None]
    row = float(np.linalg.norm(goal.row_extent[:-1] / weight[: n_terms - 1]))
    r = -float(np.log1p(-a))
    # For small r the closed form cancels. The last factor covers the rest of the series.
    curved = 0.5 * r**2 * (1.0 + r) if r < 1e-2 else float(np.expm1(r)) - r
    bent = float(np.linalg.norm(whitened)) / M + goal.self_concordance * row / M**2
    left = float(np.linalg.norm(gradient[held] / weight - whitened @ slope)) + bent * curved
    return self_concordant_gaps(a)[0] / M**2 + 0.5 * left**2 + beyond


def self_concordant_gaps(a: float) -> tuple[float, float]:
    """Bound the gap before and after a Newton step, in units of ``1 / M^2``; see `newton_step`.

    Both bounds are inf unless a, M times the Newton decrement, is below 1.
    """
    if not a < 1.0:
        return np.inf, np.inf
    if a < 1e-2:
        # For small a the closed forms cancel. The last factors cover the rest of the series.
        gap = a**2 / 2 + a**3 / 6 + a**4 / 12 * 1.02
        return gap, a**3 / 3 + a**4 / 8 * 1.02
    gap = a + (1.0 - a) * float(np.log1p(-a))
    return gap, float(np.expm1(a)) - a - a**2 + gap


def bound_row_square(goal: Goal) -> float:
    """Bound the sum of squares of a row's entries, each relative to the bound of its column."""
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
    """Bound the norm of the change that a direction, shape (K * q,), makes to any row's scores.

    See `Goal` for the other arguments.
    """
    size = np.abs(direction).reshape(-1, len(row_extent))
    if n_stored is None or n_stored >= len(row_extent):
        return float(np.linalg.norm(size @ row_extent))
    most = np.sort(size * row_extent, axis=1)[:, -n_stored:].sum(axis=1)
    return float(np.linalg.norm(most + (size * implied_extent).sum(axis=1)))


def contracted_gap(M: float, decrement: float, change: float) -> float:
    """Bound the gap after a Newton step by the change of the Hessian along it.

    For M and the decrement, see `newton_step`. `change` is the self-concordance of the loss times
    the largest change of a row's score.
    """
    if not change < 10.0:
        return np.inf
    half = float(np.exp(0.5 * change))
    # For a small change the closed form cancels. The last term covers the rest of the series.
    short = 0.5 * change * (1.0 + change / 3.0 + change**2 / 11.0)
    factor = short if change < 1e-2 else (float(np.expm1(change)) - change) / change
    gap, _ = self_concordant_gaps(M * half * half * factor * decrement)
    return gap / (M * half) ** 2


def bound_decrease(
    point: Array, gradient: Array, absolute: Array, convexity: Array, ceiling: float
) -> float:
    """Bound how far a convex objective with an L1 penalty can fall from a point.

    The gradient is that of the smooth part, and `convexity` a diagonal that is a lower bound of its
    Hessian everywhere. `absolute` has the L1 weights of the coordinates. `ceiling` is an upper
    bound of the L1 penalty at the optimum. Losses and penalties are not negative, so any value of
    the objective is one.

    The result is inf if a coordinate has a slope, but neither a weight nor convexity.
    """
    is_curved, is_weighted = convexity > 0.0, absolute > 0.0
    bounds = [
        _bound_by_convexity(point, gradient, absolute, convexity, curved)
        + _bound_by_scaling(point, gradient, absolute, ceiling, ~curved)
        for curved in (is_curved, is_curved & ~is_weighted)
    ]
    return max(min(bounds), 0.0)


def _bound_by_convexity(
    point: Array, gradient: Array, absolute: Array, convexity: Array, part: NDArray[np.bool_]
) -> float:
    x, g, weight, P = point[part], gradient[part], absolute[part], convexity[part]
    aim = x - g / P
    lowest = np.sign(aim) * np.maximum(np.abs(aim) - weight / P, 0.0)
    step = lowest - x
    return -float(np.sum(g * step + 0.5 * P * step**2 + weight * (np.abs(lowest) - np.abs(x))))


def _bound_by_scaling(
    point: Array, gradient: Array, absolute: Array, ceiling: float, part: NDArray[np.bool_]
) -> float:
    x, g, weight = point[part], gradient[part], absolute[part]
    if not len(x):
        return 0.0
    is_weighted = weight > 0.0
    if np.any(g[~is_weighted] != 0.0):
        return np.inf
    excess = np.max(np.abs(g[is_weighted]) / weight[is_weighted] - 1.0, initial=0.0)
    slack = float(np.sum(weight * np.abs(x) + g * x))
    # 1e-13 covers the rounding of the gradient, relative to the weights.
    return slack + (float(excess) + 1e-13) * ceiling


# -- a certificate by gradients alone -------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class GapCertificateState(SolverState):
    """State of `GapCertificate`, with a row for each evaluated point."""

    values: Array
    gradients: Array
    offsets: Array  # positions relative to `point`, along the free directions
    slopes: Array  # slopes of the mean model along the free directions
    offset: Array  # position of the next point
    radius: float = 0.0  # distance of the next point from the mean of the earlier ones


@dataclass(frozen=True, eq=False)
class GapCertificate(Minimiser[GapCertificateState]):
    """Bounds the gap at a point that a gradient method has found, and keeps the point."""

    goal: Goal
    # L1 weights of the coordinates. Evaluated values include the L1 penalty; gradients do not.
    # Shape (d,).
    absolute: Array
    # Orthonormal directions that no penalty holds; see `Problem.free_directions`. Shape (f, d).
    free: Array
    name: str = "gap-certificate"

    def start(self, point: Array) -> GapCertificateState:
        d, f = len(point), len(self.free)
        return GapCertificateState(
            point,
            values=np.empty(0),
            gradients=np.empty((0, d)),
            offsets=np.empty((0, f)),
            slopes=np.zeros(f),
            offset=np.zeros(f),
        )

    def ask(self, state: GapCertificateState) -> Ask:
        """Ask for the gradient at the point, then at points along the free directions."""
        return Ask(state.point + state.offset @ self.free, 1)

    def tell(self, state: GapCertificateState, evaluation: Evaluation) -> GapCertificateState:
        """Bound the gap, or choose another point."""
        if not np.isfinite(evaluation.value):
            nearer = state.offset - 0.7 * (state.offset - state.offsets[-1])
            return replace(state, offset=nearer, radius=0.3 * state.radius)
        first = not np.isfinite(state.value)
        slopes = self.free @ evaluation.gradient
        # The curvature is at most about one, so this leads beyond the minimum, or nearly so.
        radius = 2.0 * float(np.linalg.norm(slopes)) if first else state.radius
        if float(slopes @ state.slopes) > 0.0:
            radius *= 2.0
        state = replace(
            state,
            value=evaluation.value if first else state.value,
            values=np.append(state.values, evaluation.value),
            gradients=np.vstack([state.gradients, evaluation.gradient]),
            offsets=np.vstack([state.offsets, state.offset]),
            radius=radius,
        )
        return self._certify(state)

    def _certify(self, state: GapCertificateState) -> GapCertificateState:
        """Bound the gap, if a mean of the models is flat along the free directions."""
        slopes = state.gradients @ self.free.T
        weights = _minimise_mean(slopes)
        mean = weights @ slopes
        size = float(np.linalg.norm(mean))
        is_flat = size <= 1e-12 * float(np.linalg.norm(slopes, axis=1).max())
        if is_flat:
            value, convexity = state.value, self.goal.convexity
            heights = state.values - np.einsum("ij,ij->i", slopes, state.offsets)
            gradient = np.where(self.free.any(axis=0), 0.0, weights @ state.gradients)
            gap = max(value - float(weights @ heights), 0.0)
            gap += bound_decrease(state.point, gradient, self.absolute, convexity, value)
            state = replace(state, gap=relative_gap(value, gap, gap))
        if is_flat or len(slopes) >= 20 + 10 * len(self.free):
            return self.goal.check(state, is_exact=True)
        offset = weights @ state.offsets - state.radius * mean / size
        return replace(state, slopes=mean, offset=offset)


def _minimise_mean(vectors: Array) -> Array:
    """Return weights, shape (m,), that give vectors of shape (m, f) the mean of least norm."""
    largest = float(np.abs(vectors).max())
    if largest == 0.0 or len(vectors) == 1:
        return np.full(len(vectors), 1.0 / len(vectors))
    # The last row asks for weights that sum to 1. The solution meets it up to a factor.
    conditions = np.vstack([vectors.T / largest, np.ones(len(vectors))])
    weights, _ = scipy.optimize.nnls(conditions, np.append(np.zeros(vectors.shape[1]), 1.0))
    return np.asarray(weights / weights.sum())


def null_directions(hessian: Array) -> Array:
    """Return a basis of the directions that change no score, shape (d, m).

    The Hessian is that of a constant model, whose rows all have the same curvature.
    """
    scaled, root = _with_unit_diagonal(hessian)
    values, vectors = scipy.linalg.eigh(scaled)
    return np.asarray(vectors[:, values <= _COLLINEAR * values[-1]] / root[:, None])


def nearly_collinear(evaluation: Evaluation) -> NDArray[np.intp]:
    """Find the coordinates along which a gradient points most where the Hessian is singular.

    Their columns differ from sums of others in their last digits only.
    """
    scaled, root = _with_unit_diagonal(cast("Array", evaluation.hessian))
    values, vectors = scipy.linalg.eigh(scaled)
    flat = vectors[:, values <= _COLLINEAR * values[-1]]
    slope = np.abs(flat @ (flat.T @ (evaluation.gradient / root)))
    noise = 2e-14 * np.sqrt(2.0 * abs(evaluation.value))
    return np.flatnonzero(slope > max(0.2 * slope.max(), noise))


def _with_unit_diagonal(hessian: Array) -> tuple[Array, Array]:
    """Scale a Hessian to a unit diagonal, and return the roots of its own diagonal too."""
    diagonal = np.diagonal(hessian)
    root = np.sqrt(np.where(diagonal > 0.0, diagonal, 1.0))
    scaled = hessian / root[:, None] / root
    scaled[np.diag_indices_from(scaled)] = np.where(diagonal > 0.0, 1.0, 0.0)
    return scaled, root


def bound_least_eigenvalue(hessian: Array, extent: Array, null: Array | None = None) -> float:
    """Lower bound of a Hessian's least eigenvalue, in units of the extent, shape (d,).

    The known null space, of shape (d, m), is left out.
    """
    # A power of two keeps squares within range and the digits as they are.
    largest = float(np.abs(np.diagonal(hessian) / extent**2).max())
    unit = 2.0 ** np.round(0.5 * np.log2(largest or 1.0))
    extent = extent * unit
    scaled = hessian / extent[:, None] / extent
    rounding = _NOISE * float(np.linalg.norm(scaled))
    if null is not None:
        flat = scipy.linalg.orth(null * extent[:, None])
        scaled += (float(np.diagonal(scaled).max()) or 1.0) * (flat @ flat.T)
    # An estimate that a second factorisation confirms takes a third of the time of `eigvalsh`.
    try:
        factor = scipy.linalg.cholesky(scaled, lower=True)
        least = 0.9 * estimate_least_eigenvalue(factor, np.ones(len(scaled)))
        scipy.linalg.cholesky(scaled - least * np.eye(len(scaled)), lower=True)
    except scipy.linalg.LinAlgError:
        least = float(scipy.linalg.eigvalsh(scaled, subset_by_index=[0, 0])[0])
    return float((least - rounding) * unit**2)


def estimate_least_eigenvalue(factor: Array, extent: Array) -> float:
    """Estimate a matrix's least eigenvalue by eight inverse iterations.

    `factor` is the lower Cholesky factor of the matrix, and `extent`, shape (d,), the units.
    """
    vector = np.ones(len(factor))
    norm = 1.0
    for _ in range(8):
        vector = extent * scipy.linalg.cho_solve((factor, True), extent * (vector / norm))
        norm = float(np.linalg.norm(vector))
        if not np.isfinite(norm):
            return 0.0
    return 1.0 / norm if norm > 0.0 else np.inf
