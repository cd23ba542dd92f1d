"""Proximal Newton and proximal L-BFGS methods for objectives with an L1 penalty.

Most coefficients are zero at the optimum. So with many features, the Hessian is computed only for
an active set: the coefficients that are nonzero or likely to become so. The gradient is computed
for all coefficients, and shows which ones should join the set.

`MeanProducts` solves least squares along a whole regularization path.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple, Self, cast

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._engine.solver import check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.block_sums import Statistics
from dask_dml.linear_model._objective.problem import Evaluation
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.first_order import PATIENCE, QuasiNewtonState
from dask_dml.linear_model._solvers.gap import (
    bound_decrease,
    bound_score_change,
    newton_direction,
    relative_gap,
    self_concordant_gaps,
)
from dask_dml.linear_model._solvers.protocol import (
    Goal,
    LineState,
    Optimizer,
    backtrack,
    full_step,
    is_negligible,
)

_GRADIENT_RTOL = 1e-13  # rounding error of a gradient, relative to its largest summand
# A gradient entry that should equal its L1 weight can exceed it by this fraction, because of
# rounding errors in sums over many rows.
_TIGHT = 1e-12
# If the largest alpha of a path is below this value, scikit-learn uses this value for all alphas.
_LEAST_ALPHA = float(np.finfo(np.float64).resolution)


@dataclass(frozen=True, kw_only=True)
class ProximalNewtonState(LineState):
    """State of `ProximalNewton`."""

    # The active set: the sorted indices of the coefficients for which the Hessian is computed.
    terms: NDArray[np.intp]
    known: Array | None = None  # cached Hessian, if the objective is quadratic
    # Extra L1 weight that is applied while solving a subsample, to offset the sampling noise.
    margin: float = 0.0


@dataclass(frozen=True)
class ProximalNewton(Optimizer[ProximalNewtonState]):
    """Proximal Newton method with backtracking, and an active set if there are many features."""

    goal: Goal
    # The L1 penalty's weight for each coordinate, shape (d,). In an `Evaluation`, the value
    # includes this penalty, but the gradient and the Hessian do not.
    l1_weights: Array
    curvature: Array  # global upper bounds on the diagonal of the loss's Hessian, shape (d,)
    n_rows: int  # number of rows in the training data
    # The solver runs in stages on growing subsamples. These are their fractions of the rows; the
    # last one is 1.
    fractions: tuple[float, ...] = (1.0,)
    # Whether the Hessian is restricted to an active set. This requires a loss with one output.
    is_screened: bool = False
    # L1 weights that apply to negative values, if they differ from `l1_weights`, shape (d,). An
    # infinite weight constrains its coordinate to be non-negative.
    negative_weights: Array | None = None
    name: str = "proximal-newton"

    @property
    def _n_terms(self) -> int:
        return len(self.goal.row_extent)

    def start(self, point: Array) -> ProximalNewtonState:
        terms = np.arange(self._n_terms)
        point = np.where(np.isinf(self._negative_weights), np.maximum(point, 0.0), point)
        if self.is_screened:
            terms = np.flatnonzero((point != 0.0) | (self._negative_weights == 0.0))
        zero = np.zeros_like(point)
        fraction = self.fractions[0]
        return ProximalNewtonState(point, direction=zero, share=fraction, terms=terms)

    def ask(self, state: ProximalNewtonState) -> Ask:
        """Ask for the gradient at the next trial point, and for the Hessian unless it is cached."""
        if state.known is not None:
            return Ask(state.trial, 1, state.share)
        terms = None if len(state.terms) == self._n_terms else state.terms
        return Ask(state.trial, 2, state.share, terms=terms)

    def tell(self, state: ProximalNewtonState, evaluation: Evaluation) -> ProximalNewtonState:
        """Accept the trial point and compute the next search direction, or backtrack."""
        if state.known is not None:
            evaluation = replace(evaluation, hessian=state.known)
        point = state.trial
        is_last = state.share == 1.0
        if self.is_screened and not is_last and not np.isfinite(state.value):
            # Sampling noise gives irrelevant features a gradient of about `margin`. Adding `margin`
            # to the L1 weights keeps most of these features out of the active set.
            margin = float(np.sqrt(2.0 * abs(evaluation.value) / self._n_sampled(state)))
            state = replace(state, margin=margin)
        value = evaluation.value + float((self._weights(state) - self.l1_weights) @ np.abs(point))
        if (shorter := backtrack(state, value)) is not None:
            return shorter
        state = state.accept(point, value)
        uncertified = np.zeros(len(point), dtype=bool)
        if is_last:
            gap, uncertified = self._bound_gap(point, evaluation, self._coordinates(state.terms))
            gap = np.nan if uncertified.any() else relative_gap(value, gap, gap)
            state = replace(state, gap=gap, reason=check_convergence(gap, self.goal.tol))
        return state if state.reason else self._choose_direction(state, evaluation, uncertified)

    def _choose_direction(
        self, state: ProximalNewtonState, evaluation: Evaluation, uncertified: NDArray[np.bool_]
    ) -> ProximalNewtonState:
        """Compute the proximal Newton step at an accepted point, and choose the next active set.

        `uncertified` marks the coordinates whose optimality conditions `_bound_gap` could not
        verify.
        """
        point = state.point
        l1_weights = self._weights(state)
        is_last = state.share == 1.0
        hessian = cast("Array", evaluation.hessian)
        gradient = evaluation.gradient
        active = self._coordinates(state.terms)
        negative_weights = self._negative_weights + (l1_weights - self.l1_weights)
        linear = gradient[active] - hessian @ point[active]
        minimizer = point.copy()
        minimizer[active] = minimize_model(
            hessian, linear, l1_weights[active], point[active], negative_weights[active]
        )
        direction = minimizer - point
        change = float(l1_weights @ (np.abs(minimizer) - np.abs(point)))
        slope = float(gradient @ direction) + change
        # If a coordinate's gradient equals its L1 weight, its optimality can only be proven very
        # close to the optimum. So take one more step even if the objective has stopped changing.
        needs_step = bool(uncertified[active].any()) and not is_negligible(
            state.value, -state.slope
        )
        state = state.with_direction(direction, slope)
        is_quadratic = self.goal.self_concordance == 0.0
        if is_quadratic and is_last and len(active) == len(point):
            return self._finish(state, evaluation, minimizer)
        is_stationary = is_negligible(state.value, -slope)
        excess = excess_over_weights(gradient, l1_weights, negative_weights)
        # A coordinate is a candidate for the active set if its gradient exceeds its L1 weight. Once
        # the point is optimal on the active set, coordinates not yet proven optimal qualify too.
        candidates = (excess > self._rounding(l1_weights, state.value)) | (
            uncertified & is_stationary
        )
        candidates[active] = False
        is_missing = self.is_screened and bool(candidates.any())
        if is_quadratic and not is_missing:
            state = replace(state, known=hessian)
        elif self.is_screened:
            # Keep coordinates whose gradient is close to their L1 weight, because the next step may
            # make them nonzero.
            near = is_last & (excess > -0.25 * l1_weights)
            terms = self._choose_terms(minimizer, excess, near | candidates)
            state = replace(state, terms=terms, known=None)
        state = self.goal.check(
            state, is_exact=is_stationary and is_last and not (is_missing or needs_step)
        )
        # A subsample only approximates the full data. Move on to more rows once the predicted
        # decrease is below a tenth of the error due to sampling.
        n_support = max(int(np.count_nonzero(minimizer)), 1)
        enough = 0.1 * n_support / self._n_sampled(state) * abs(state.value)
        if state.reason or is_last or is_missing or -slope > enough:
            return state
        fraction = min(s for s in self.fractions if s > state.share)
        return replace(self.start(minimizer), n_iter=state.n_iter + 1, share=fraction)

    def _n_sampled(self, state: ProximalNewtonState) -> float:
        return max(state.share * self.n_rows, 1.0)

    @property
    def _negative_weights(self) -> Array:
        return self.l1_weights if self.negative_weights is None else self.negative_weights

    def _rounding(self, l1_weights: Array, value: float) -> Array:
        """Return how far the gradient may exceed the L1 weights through rounding error alone."""
        if self.negative_weights is None:
            return _GRADIENT_RTOL * l1_weights
        # With a non-negativity constraint, the L1 weights may be zero. Add a term based on the
        # objective, so that the tolerance stays positive.
        return _GRADIENT_RTOL * (l1_weights + float(np.sqrt(2.0 * abs(value))))

    def _weights(self, state: ProximalNewtonState) -> Array:
        """Return the L1 weights, with `state.margin` added for the penalized coordinates."""
        return self.l1_weights + np.where(self._negative_weights > 0.0, state.margin, 0.0)

    def _coordinates(self, terms: NDArray[np.intp]) -> NDArray[np.intp]:
        """Return where the coefficients `terms` lie in the point, for each output in turn."""
        starts = np.arange(0, len(self.l1_weights), self._n_terms)
        return (starts[:, None] + terms).ravel()

    def _finish(
        self, state: ProximalNewtonState, evaluation: Evaluation, minimizer: Array
    ) -> ProximalNewtonState:
        """Stop at the minimizer of a quadratic objective, or refine it once if it is inaccurate."""
        hessian = cast("Array", evaluation.hessian)
        curved = hessian @ state.direction
        value = evaluation.value + state.slope + 0.5 * float(state.direction @ curved)
        there = Evaluation(value, evaluation.gradient + curved, hessian)
        gap, _ = self._bound_gap(minimizer, there, self._coordinates(state.terms))
        gap = relative_gap(value, gap, gap)
        if not gap <= self.goal.tol and state.n_iter == 0:
            # Evaluate again at the minimizer, where residuals are smaller and so is the rounding
            # error of their sums.
            return replace(state, known=hessian)
        n_iter = state.n_iter + 1
        reason = check_convergence(gap, self.goal.tol, is_exact=True)
        return replace(state, point=minimizer, value=value, gap=gap, n_iter=n_iter, reason=reason)

    def _bound_gap(
        self, point: Array, evaluation: Evaluation, active: NDArray[np.intp]
    ) -> tuple[float, NDArray[np.bool_]]:
        """Return the duality gap, and a mask of coordinates where dual feasibility is unproven.

        `active` lists the coordinates that the Hessian covers.
        """
        negative_weights = self._negative_weights
        least = least_subgradient(point, evaluation.gradient, self.l1_weights, negative_weights)
        is_needed = (
            (point[active] != 0.0) | (least[active] != 0.0) | (negative_weights[active] == 0.0)
        )
        part = np.flatnonzero(is_needed)
        gap = 0.0
        decrement2 = 0.0
        moved = evaluation.gradient.copy()
        if len(part):
            rows = cast("Array", evaluation.hessian)[part]
            subgradient = Evaluation(evaluation.value, least[active[part]], rows[:, part])
            direction, rounding = newton_direction(subgradient, self.goal.self_concordance == 0.0)
            decrement2 = max(float(-(subgradient.gradient @ direction)), 0.0)
            extent = np.tile(self.goal.row_extent, len(least) // self._n_terms)[active[part]]
            change = self.goal.self_concordance * bound_score_change(direction, extent)
            if change < 1e-6:  # the closed form suffers from cancellation here
                factor = 0.5 * (1.0 + change)
            else:
                factor = self_concordant_gaps(change)[0] / change**2
            gap = decrement2 * factor + rounding
            moved[active] += direction @ rows
        # Rounding errors may make the dual point slightly infeasible. Scaling it back into the
        # feasible set would increase the duality gap, so add an allowance for that.
        gap += _GRADIENT_RTOL * abs(evaluation.value)
        excess = excess_over_weights(moved, self.l1_weights, negative_weights)
        slack = self._rounding(self.l1_weights, evaluation.value) - excess
        uncertified = slack < np.sqrt(self.curvature * decrement2)
        uncertified[active] = slack[active] < 0.0
        # The one-hot columns of a categorical feature sum to one, so one column's gradient follows
        # from the others and may equal its L1 weight exactly. Accept an active coordinate whose
        # gradient exceeds the weight only by rounding error, and add that error to the duality gap.
        is_tight = uncertified & (excess <= _TIGHT * self.l1_weights)
        if is_tight[active].any():
            uncertified[active] &= ~is_tight[active]
            gap += _TIGHT * abs(evaluation.value)
        uncertified[active[part]] = False
        return gap, uncertified

    def _choose_terms(
        self, minimizer: Array, excess: Array, joining: NDArray[np.bool_]
    ) -> NDArray[np.intp]:
        """Return the next active set: the nonzero and unpenalized coefficients, plus new ones.

        `joining` marks the candidates for the set. `excess` is the amount by which each gradient
        entry exceeds its L1 weight. Candidates with the largest excess are added first.
        """
        kept = (minimizer != 0.0) | (self._negative_weights == 0.0)
        new = np.flatnonzero(joining & ~kept)
        max_new = max(100, 2 * int(np.count_nonzero(kept)))
        kept[new[np.argsort(-excess[new], kind="stable")[:max_new]]] = True
        return np.flatnonzero(kept)


# -- proximal L-BFGS ------------------------------------------------------------------------------


@dataclass(frozen=True)
class ProximalLBFGS(Optimizer[QuasiNewtonState]):
    """Proximal L-BFGS with backtracking.

    The Hessian is approximated by a diagonal matrix plus a low-rank one. Each step's L1-penalized
    quadratic subproblem can therefore be solved in this process, and needs only a few vectors of
    memory. See `docs/solvers.md`.
    """

    goal: Goal
    # The L1 penalty's weight for each coordinate, shape (d,). In an `Evaluation`, the value
    # includes this penalty, but the gradient does not.
    l1_weights: Array
    name: str = "proximal-lbfgs"

    def start(self, point: Array) -> QuasiNewtonState:
        return QuasiNewtonState.at(point)

    def ask(self, state: QuasiNewtonState) -> Ask:
        return Ask(state.trial, 1)

    def tell(self, state: QuasiNewtonState, evaluation: Evaluation) -> QuasiNewtonState:
        """Accept the trial point and compute the next search direction, or backtrack."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            # If the expected decrease is below rounding error, a failed line search means
            # convergence and not a bad direction.
            is_exact = bool(shorter.reason) and is_negligible(state.value, -state.slope)
            return self.goal.check(shorter, is_exact=is_exact, obstacle=shorter.reason)
        return self._choose_direction(state.accept_pair(evaluation, state.trial - state.point))

    def _choose_direction(self, state: QuasiNewtonState) -> QuasiNewtonState:
        """Compute the proximal quasi-Newton step at an accepted point, and check convergence."""
        point = state.point
        gradient = state.gradient
        value = state.value
        bound = self._bound_gap(state)
        has_free = bool(self._free.any())
        minimizer = minimize_compact_model(self._model(state), gradient, self.l1_weights, point)
        direction = minimizer - point
        slope = float(gradient @ direction)
        slope += float(self.l1_weights @ (np.abs(minimizer) - np.abs(point)))
        state = replace(state, gap=state.gap if has_free else bound)
        state = state.with_direction(direction, slope, full_step(value, slope))
        state = state.count_idle_steps(bound, is_negligible(value, -slope))
        # `bound` ignores the unpenalized coordinates. If there are any, `GapCertificate` later adds
        # their contribution to the bound, so aim for only half of the tolerance here.
        size = 0.5 if has_free else 1.0
        is_exact = state.n_idle > PATIENCE or slope >= 0.0
        return self.goal.check(state, bound, size, is_exact=is_exact)

    @property
    def _free(self) -> NDArray[np.bool_]:
        """Mask of the coordinates that have neither an L1 nor an L2 penalty."""
        return np.asarray((self.l1_weights == 0.0) & (self.goal.convexity == 0.0))

    def _bound_gap(self, state: QuasiNewtonState) -> float:
        """Bound the relative optimality gap, assuming that unpenalized coordinates are optimal."""
        value = state.value
        point = state.point
        gradient = np.where(self._free, 0.0, state.gradient)
        # Optimizing the unpenalized coordinates would change each other entry of the gradient by
        # up to about `slopes`. To be safe, assume that every such change makes the bound worse.
        slopes = float(np.abs(state.gradient - gradient).sum())
        gradient += slopes * np.sign(least_subgradient(point, gradient, self.l1_weights))
        gap = bound_decrease(point, gradient, self.l1_weights, self.goal.convexity, value)
        return relative_gap(value, gap, gap)

    def _model(self, state: QuasiNewtonState) -> CompactHessian:
        """Build the compact L-BFGS matrix from an initial diagonal and the curvature pairs."""
        point = state.point
        steps = state.steps
        changes = state.changes
        diagonal = np.ones_like(point)
        products = np.einsum("ij,ij->i", steps, changes)
        if len(steps):
            active = (point != 0.0) | (self.l1_weights == 0.0)
            change = changes[-1]
            curvature = float(steps[-1] @ changes[-1])
            diagonal[:] = float(change @ change) / curvature
            if np.any(change[active] != 0.0):
                diagonal[active] = float(change[active] @ change[active]) / curvature
        # Normalize each L-BFGS pair (step s, gradient change y) to s^T y = 1. Otherwise, pairs of
        # very different lengths would make the matrix `middle` ill-conditioned.
        S = steps / np.sqrt(products)[:, None]
        Y = changes / np.sqrt(products)[:, None]
        lower = np.tril(S @ Y.T, -1)
        scaled = S * diagonal
        middle = np.block([[scaled @ S.T, lower], [lower.T, -np.eye(len(S))]])
        return CompactHessian(diagonal, np.vstack([scaled, Y]).T, middle)


@dataclass(frozen=True)
class CompactHessian:
    """Compact L-BFGS matrix ``diag(diagonal) - columns @ inv(middle) @ columns.T``.

    The matrix is positive definite. See Byrd, Nocedal & Schnabel 1994.
    """

    diagonal: Array
    columns: Array
    middle: Array

    def multiply(self, vector: Array) -> Array:
        """Multiply a vector of shape (d,) by the matrix."""
        inner = np.linalg.solve(self.middle, self.columns.T @ vector)
        return self.diagonal * vector - self.columns @ inner

    def solve_submatrix(self, part: NDArray[np.intp], vector: Array) -> Array:
        """Solve ``H[part][:, part] @ x = vector`` by the Sherman-Morrison-Woodbury formula."""
        diagonal = self.diagonal[part]
        columns = self.columns[part]
        divided = columns / diagonal[:, None]
        inner = self.middle - columns.T @ divided
        return vector / diagonal + divided @ np.linalg.solve(inner, divided.T @ vector)

    @property
    def largest_eigenvalue(self) -> float:
        """An upper bound on the eigenvalues."""
        added = -np.linalg.solve(self.middle, self.columns.T @ self.columns)
        return float(self.diagonal.max() + np.linalg.eigvals(added).real.max(initial=0.0))


def minimize_compact_model(
    hessian: CompactHessian, gradient: Array, l1_weights: Array, start: Array
) -> Array:
    """Approximately minimize ``(x - x0)^T H (x - x0) / 2 + g^T (x - x0) + l1_weights^T |x|``.

    Here x0 is `start` and g is `gradient`; the result is never worse than x0. Each iteration takes
    a Newton step on the active coordinates. Any coordinate that ends up with the wrong sign is set
    to zero; the right signs come from the current point and the minimum-norm subgradient. If this
    does not decrease the function, a proximal gradient step is taken instead.
    """
    point = start
    slopes = gradient
    total_decrease = 0.0
    ceiling = hessian.largest_eigenvalue
    least = least_subgradient(point, slopes, l1_weights)
    enough = 1e-9 * float(np.linalg.norm(least))

    def propose_points() -> Iterator[Array]:
        active = np.flatnonzero((point != 0.0) | (least != 0.0) | (l1_weights == 0.0))
        here = point[active]
        orthant = np.where(here != 0.0, np.sign(here), -np.sign(least[active]))
        orthant[l1_weights[active] == 0.0] = 0.0
        newton = hessian.solve_submatrix(active, least[active])
        for k in range(6):
            there = here - 0.3**k * newton
            whole = np.zeros_like(point)
            there[orthant * there < 0.0] = 0.0
            whole[active] = there
            yield whole
        # The last resort is a proximal gradient step, which always gives a decrease up to rounding.
        aim = point - slopes / ceiling
        yield np.sign(aim) * np.maximum(np.abs(aim) - l1_weights / ceiling, 0.0)

    for _ in range(100):
        if float(np.linalg.norm(least)) <= enough:
            break
        for there in propose_points():
            step = there - point
            curved = hessian.multiply(step)
            change = float(slopes @ step) + 0.5 * float(step @ curved)
            change += float(l1_weights @ (np.abs(there) - np.abs(point)))
            if change < 0.0:
                break
        # A decrease this small, relative to the total decrease so far, is rounding error.
        if not change < -1e-14 * total_decrease:
            break
        point = there
        slopes = slopes + curved
        total_decrease = total_decrease - change
        least = least_subgradient(point, slopes, l1_weights)
    return point


# -- a quadratic function plus an L1 penalty ------------------------------------------------------


def excess_over_weights(gradient: Array, l1_weights: Array, negative_weights: Array) -> Array:
    """Return by how much each entry of the gradient exceeds its L1 weight in magnitude.

    A coordinate should stay at zero only if its result is zero or negative.
    """
    return np.asarray(np.maximum(-gradient - l1_weights, gradient - negative_weights))


def least_subgradient(
    point: Array, gradient: Array, l1_weights: Array, negative_weights: Array | None = None
) -> Array:
    """Return the minimum-norm subgradient, shape (d,), of a smooth function plus an L1 penalty.

    `gradient` is the gradient of the smooth function. `negative_weights` holds the L1 weights for
    negative values, if they differ from `l1_weights`.
    """
    inside = gradient - np.clip(
        gradient, -l1_weights, l1_weights if negative_weights is None else negative_weights
    )
    return np.where(point != 0.0, gradient + l1_weights * np.sign(point), inside)


def minimize_model(
    hessian: Array,
    linear: Array,
    l1_weights: Array,
    start: Array,
    negative_weights: Array | None = None,
) -> Array:
    """Minimize ``x^T H x / 2 + linear^T x + l1_weights^T |x|`` for a positive semidefinite H.

    The working set starts with the nonzero coordinates, and grows by those that violate their
    optimality conditions the most. `negative_weights` holds the L1 weights for negative values, if
    they differ from `l1_weights`; an infinite weight constrains its coordinate to be non-negative.
    """
    negative_weights = l1_weights if negative_weights is None else negative_weights
    root = np.sqrt(np.maximum(np.diagonal(hessian), 0.0))
    usable = root > 0.0
    point = np.where(usable, start, 0.0)
    working = usable & ((point != 0.0) | (negative_weights == 0.0))
    gradient = hessian @ point + linear
    while True:
        active = np.flatnonzero(working)
        if len(active):
            part = np.ix_(active, active)
            weights = l1_weights[active], negative_weights[active]
            point[active] = _minimize_working_set(
                hessian[part], linear[active], *weights, point[active]
            )
            gradient = point[active] @ hessian[active] + linear
        excess = excess_over_weights(gradient, l1_weights, negative_weights)
        excess = np.where(working | ~usable, -np.inf, excess)
        size = np.abs(linear) + l1_weights + root * float(root @ np.abs(point))
        joining = np.flatnonzero(excess > _GRADIENT_RTOL * size)
        if not len(joining):
            return point
        max_new = max(20, 2 * len(active))
        working[joining[np.argsort(-excess[joining], kind="stable")[:max_new]]] = True


def _minimize_working_set(
    hessian: Array, linear: Array, l1_weights: Array, negative_weights: Array, start: Array
) -> Array:
    """Identify the signs by coordinate descent, then get the exact values from a linear solve."""
    point = start.copy()
    root = np.sqrt(np.diagonal(hessian))
    size = np.abs(linear) + l1_weights
    exact = point
    signs = np.full(len(point), np.nan)
    for _ in range(200):
        gradient = hessian @ point + linear
        for _ in range(10):
            change = _sweep(hessian, l1_weights, negative_weights, point, gradient)
            if change <= 1e-4 * float(np.max(root * np.abs(point))):
                break
        if np.array_equal(signs, np.sign(point)):
            return exact
        point = _solve_with_signs(hessian, linear, l1_weights, negative_weights, point)
        violation = np.abs(
            least_subgradient(point, hessian @ point + linear, l1_weights, negative_weights)
        )
        if np.all(violation <= _GRADIENT_RTOL * (size + root * float(root @ np.abs(point)))):
            return point
        exact = point.copy()
        signs = np.sign(point)
    return point


def _sweep(
    hessian: Array, l1_weights: Array, negative_weights: Array, point: Array, gradient: Array
) -> float:
    """Do one sweep of coordinate descent, updating `point` and `gradient` in place.

    Returns the largest change in a coordinate, measured as ``|change| * sqrt(hessian[j, j])``.
    """
    largest = 0.0
    diagonal = np.diagonal(hessian).tolist()
    # Python floats are three times as fast as NumPy scalars in this loop.
    weights = zip(diagonal, l1_weights.tolist(), negative_weights.tolist(), strict=True)
    for j, (curvature, weight, negative_weight) in enumerate(weights):
        old = point.item(j)
        wanted = curvature * old - gradient.item(j)
        if wanted > weight:
            new = (wanted - weight) / curvature
        elif wanted < -negative_weight:
            new = (wanted + negative_weight) / curvature
        else:
            new = 0.0
        if new != old:
            gradient += (new - old) * hessian[j]
            point[j] = new
            largest = max(largest, (new - old) ** 2 * curvature)
    return float(np.sqrt(largest))


def _solve_with_signs(
    hessian: Array, linear: Array, l1_weights: Array, negative_weights: Array, point: Array
) -> Array:
    """Minimize over the nonzero coordinates while keeping their signs fixed.

    A coordinate that would change sign is set to zero, and the solve is repeated without it.
    """
    point = point.copy()
    while len(support := np.flatnonzero(point)):
        here = point[support]
        weight = l1_weights[support]
        wanted = _solve(hessian[np.ix_(support, support)], linear[support], weight * np.sign(here))
        crosses = (negative_weights[support] > 0.0) & (np.sign(wanted) != np.sign(here))
        if not crosses.any():
            point[support] = wanted
            return point
        # Move towards `wanted` only until the first coordinate reaches zero. The objective
        # decreases along that segment, because no sign changes on it.
        fraction = here[crosses] / (here[crosses] - wanted[crosses])
        first = float(fraction.min())
        point[support] = here + first * (wanted - here)
        point[support[np.flatnonzero(crosses)[fraction <= first]]] = 0.0
    return point


def _solve(matrix: Array, linear: Array, slope: Array) -> Array:
    """Solve ``matrix x = -(linear + slope)``, adding to the diagonal if the matrix is singular."""
    shift = 0.0
    while True:
        try:
            factor = scipy.linalg.cho_factor(matrix + shift * np.eye(len(matrix)))
            return -np.asarray(scipy.linalg.cho_solve(factor, linear + slope))
        except scipy.linalg.LinAlgError:
            shift = max(10.0 * shift, 1e-13 * float(np.diagonal(matrix).mean()))


class MeanProducts(NamedTuple):
    """Weighted second moments of the features and the target, centered if there is an intercept."""

    products: Array  # mean product of each pair of features, shape (p, p)
    with_target: Array  # mean product of each feature with the target, shape (p,)
    mean: Array  # feature means, shape (p,); zero without an intercept
    target_mean: float  # mean of the target; zero without an intercept

    @classmethod
    def from_sums(cls, sums: Statistics, intercept: float | None, weight: float) -> Self:
        """Build the moments from the gradient and the Gram matrix of a squared loss.

        `sums` must have been computed with all coefficients at zero and with the given `intercept`,
        which is None if the model has no intercept. `weight` is the total sample weight.
        """
        assert sums.gram is not None
        p = len(sums.gram) - (intercept is not None)
        products = sums.gram[:p, :p] / weight
        with_target = -sums.gradient[0, :p] / weight
        mean = np.zeros(p)
        target_mean = 0.0
        squares = np.diagonal(products).copy()
        if intercept is not None:
            mean = sums.gram[p, :p] / weight
            above = -float(sums.gradient[0, p]) / weight
            products -= np.multiply.outer(mean, mean)
            with_target -= mean * above
            target_mean = intercept + above
        # A variance this small is just the rounding error of a constant feature.
        constant = np.diagonal(products) <= 1e-13 * squares
        products[constant] = 0.0
        products[:, constant] = 0.0
        with_target[constant] = 0.0
        return cls(products, with_target, mean, target_mean)

    def coefficients(
        self, alphas: NDArray[np.float64], l1_ratio: float, is_positive: bool = False
    ) -> Iterator[Array]:
        """Yield the coefficients, shape (p,), for each alpha, warm-starting from the previous one.

        The coefficients w minimize the following, subject to ``w >= 0`` if `is_positive` is set::

            w^T products w / 2 - with_target^T w
                + alpha * (l1_ratio * |w|_1 + (1 - l1_ratio) / 2 * |w|^2)

        The path is fastest if the alphas are in decreasing order.
        """
        p = len(self.with_target)
        coef = np.zeros(p)
        negative_weights = np.full(p, np.inf) if is_positive else None
        diagonal = np.arange(p)
        for alpha in alphas:
            hessian = self.products
            if l1_ratio < 1.0:
                hessian = hessian.copy()
                hessian[diagonal, diagonal] += alpha * (1.0 - l1_ratio)
            l1_weights = np.full(p, alpha * l1_ratio)
            coef = minimize_model(hessian, -self.with_target, l1_weights, coef, negative_weights)
            yield coef

    def intercept(self, coef: Array) -> float:
        """Return the optimal intercept for these coefficients."""
        return self.target_mean - float(self.mean @ coef)

    def grid(
        self, n_alphas: int, eps: float, l1_ratio: float, is_positive: bool = False
    ) -> NDArray[np.float64]:
        """Return the same log-spaced grid of alphas as scikit-learn.

        The largest alpha makes all coefficients zero, and the smallest is `eps` times the largest.
        """
        slopes = self.with_target if is_positive else np.abs(self.with_target)
        largest = float(slopes.max(initial=0.0)) / l1_ratio
        if largest <= _LEAST_ALPHA:
            return np.full(n_alphas, _LEAST_ALPHA)
        return np.geomspace(largest, largest * eps, num=n_alphas)


def squared_loss_after(sums: Statistics, move: Array) -> float:
    """Return half the residual sum of squares after adding `move` to the coefficients.

    `sums` holds the loss, gradient and Gram matrix before the move. `move` has shape (q,).
    """
    assert sums.gram is not None
    slope = float(sums.gradient[0] @ move)
    return sums.loss + slope + 0.5 * float(move @ sums.gram @ move)
