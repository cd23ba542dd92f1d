"""Proximal Newton methods for L1 penalties, with Hessians or by gradients alone.

`MeanProducts` solves least squares for a whole path of penalties.

Most coordinates are zero at the optimum. So with many columns the Hessian is formed for a few terms
only: those that are nonzero, or may become so. The gradient of all columns shows which are missing.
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
from dask_dml.linear_model._objective.problem import Evaluation, Problem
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
    Minimiser,
    backtrack,
    full_step,
    is_negligible,
)

NARROW_TERMS = 150  # number of terms up to which a full Hessian costs little more than a gradient
ROUNDING = 1e-13  # rounding error of a gradient, relative to the largest term in its sum
# Excess of a slope over its L1 weight, relative to the weight, that long sums of rows can cause.
_TIGHT = 1e-12
# If the largest penalty is below this value, scikit-learn uses the value for all of them.
_LEAST_ALPHA = float(np.finfo(np.float64).resolution)


@dataclass(frozen=True, kw_only=True)
class ProximalNewtonState(LineState):
    """State of `ProximalNewton`."""

    terms: NDArray[np.intp]  # terms of the Hessian, in order
    known: Array | None = None  # the Hessian of a quadratic function, once it is known
    margin: float = 0.0  # added to all L1 weights in this stage


@dataclass(frozen=True)
class ProximalNewton(Minimiser[ProximalNewtonState]):
    """Proximal Newton method with backtracking; with many columns, Hessians have few terms."""

    goal: Goal
    # L1 weights of the coordinates. Evaluated values include the L1 penalty; gradients and Hessians
    # do not. Shape (d,).
    absolute: Array
    curvature: Array  # upper bounds of the diagonal of the loss's Hessian everywhere, shape (d,)
    n_rows: int  # number of rows of the data
    # Shares of the rows that are solved one after the other. The last one is 1.
    shares: tuple[float, ...] = (1.0,)
    # Whether Hessians are restricted to some terms. This needs a loss with one output.
    is_screened: bool = False
    # L1 weights of negative coordinates, if they differ from `absolute`. Infinite weights exclude
    # negative coordinates. Shape (d,).
    below: Array | None = None
    name: str = "proximal-newton"

    @classmethod
    def from_problem(cls, problem: Problem, tol: float, max_iter: int) -> Self:
        """Choose screening for many columns, and a first sample for many rows."""
        goal, n_rows = Goal.from_problem(problem, tol, max_iter), problem.survey.n_rows
        is_screened = problem.n_terms > NARROW_TERMS and problem.loss.n_outputs == 1
        share = max(0.02, 20_000 / n_rows)
        # One full Hessian determines a quadratic function, so a sample would only add a round.
        is_one_pass = goal.self_concordance == 0.0 and not is_screened
        shares = (1.0,) if share > 0.3 or is_one_pass else (share, 1.0)
        weights, bounds = problem.absolute_weights, problem.curvature
        below = problem.weights_below_zero if problem.penalty.is_positive else None
        return cls(goal, weights, bounds, n_rows, shares, is_screened, below)

    @property
    def _n_terms(self) -> int:
        return len(self.goal.row_extent)

    def start(self, point: Array) -> ProximalNewtonState:
        terms = np.arange(self._n_terms)
        point = np.where(np.isinf(self._below), np.maximum(point, 0.0), point)
        if self.is_screened:
            terms = np.flatnonzero((point != 0.0) | (self._below == 0.0))
        zero, share = np.zeros_like(point), self.shares[0]
        return ProximalNewtonState(point, direction=zero, share=share, terms=terms)

    def ask(self, state: ProximalNewtonState) -> Ask:
        """Ask for the gradient at the next trial point, and for the Hessian unless it is known."""
        if state.known is not None:
            return Ask(state.trial, 1, state.share)
        terms = None if len(state.terms) == self._n_terms else state.terms
        return Ask(state.trial, 2, state.share, terms=terms)

    def tell(self, state: ProximalNewtonState, evaluation: Evaluation) -> ProximalNewtonState:
        """Accept the trial and minimise the next model, or shorten the step."""
        if state.known is not None:
            evaluation = replace(evaluation, hessian=state.known)
        point, is_last = state.trial, state.share == 1.0
        if self.is_screened and not is_last and not np.isfinite(state.value):
            # In a sample, columns without effect have gradients of this size. Lower weights would
            # admit many of them.
            margin = float(np.sqrt(2.0 * abs(evaluation.value) / self._n_sampled(state)))
            state = replace(state, margin=margin)
        value = evaluation.value + float((self._weights(state) - self.absolute) @ np.abs(point))
        if (shorter := backtrack(state, value)) is not None:
            return shorter
        state, unsure = state.accept(point, value), np.zeros(len(point), dtype=bool)
        if is_last:
            gap, unsure = self._bound_gap(point, evaluation, self._coordinates(state.terms))
            gap = np.nan if unsure.any() else relative_gap(value, gap, gap)
            state = replace(state, gap=gap, reason=check_convergence(gap, self.goal.tol))
        return state if state.reason else self._turn(state, evaluation, unsure)

    def _turn(
        self, state: ProximalNewtonState, evaluation: Evaluation, unsure: NDArray[np.bool_]
    ) -> ProximalNewtonState:
        """Minimise the model at an accepted point, and choose the terms of the next Hessian.

        `unsure` marks the coordinates that the bound of the gap does not cover.
        """
        point, absolute, is_last = state.point, self._weights(state), state.share == 1.0
        hessian, gradient = cast("Array", evaluation.hessian), evaluation.gradient
        own, below = self._coordinates(state.terms), self._below + (absolute - self.absolute)
        linear, better = gradient[own] - hessian @ point[own], point.copy()
        better[own] = minimise_model(hessian, linear, absolute[own], point[own], below[own])
        direction = better - point
        change = float(absolute @ (np.abs(better) - np.abs(point)))
        slope = float(gradient @ direction) + change
        state = state.aim(direction, slope)
        is_quadratic = self.goal.self_concordance == 0.0
        if is_quadratic and is_last and len(own) == len(point):
            return self._finish(state, evaluation, better)
        is_still = is_negligible(state.value, -slope)
        excess = excess_over_weights(gradient, absolute, below)
        # If the point is optimal for these terms, the bound of the gap needs more of them.
        sought = (excess > self._rounding(absolute, state.value)) | (unsure & is_still)
        sought[own] = False
        is_missing = self.is_screened and bool(sought.any())
        if is_quadratic and not is_missing:
            state = replace(state, known=hessian)
        elif self.is_screened:
            # Coordinates near their weight stay, because the next step may make them nonzero.
            near = is_last & (excess > -0.25 * absolute)
            terms = self._choose_terms(better, excess, near | sought)
            state = replace(state, terms=terms, known=None)
        state = self.goal.check(state, is_exact=is_still and is_last and not is_missing)
        # A sample is solved up to a tenth of its statistical error.
        n_support = max(int(np.count_nonzero(better)), 1)
        enough = 0.1 * n_support / self._n_sampled(state) * abs(state.value)
        if state.reason or is_last or is_missing or -slope > enough:
            return state
        share = min(s for s in self.shares if s > state.share)
        return replace(self.start(better), n_iter=state.n_iter + 1, share=share)

    def _n_sampled(self, state: ProximalNewtonState) -> float:
        return max(state.share * self.n_rows, 1.0)

    @property
    def _below(self) -> Array:
        return self.absolute if self.below is None else self.below

    def _rounding(self, absolute: Array, value: float) -> Array:
        """Return the rounding error of the gradient's excess over the weights."""
        if self.below is None:
            return ROUNDING * absolute
        # Weights may be zero here, so the size of the objective is added.
        return ROUNDING * (absolute + float(np.sqrt(2.0 * abs(value))))

    def _weights(self, state: ProximalNewtonState) -> Array:
        """Return the L1 weights in this stage."""
        return self.absolute + np.where(self._below > 0.0, state.margin, 0.0)

    def _coordinates(self, terms: NDArray[np.intp]) -> NDArray[np.intp]:
        """Return the coordinates of terms for all outputs, one output after the other."""
        starts = np.arange(0, len(self.absolute), self._n_terms)
        return (starts[:, None] + terms).ravel()

    def _finish(
        self, state: ProximalNewtonState, evaluation: Evaluation, better: Array
    ) -> ProximalNewtonState:
        """Stop at the minimum of a quadratic function, unless rounding calls for another round."""
        hessian = cast("Array", evaluation.hessian)
        curved = hessian @ state.direction
        value = evaluation.value + state.slope + 0.5 * float(state.direction @ curved)
        there = Evaluation(value, evaluation.gradient + curved, hessian)
        gap, _ = self._bound_gap(better, there, self._coordinates(state.terms))
        gap = relative_gap(value, gap, gap)
        if not gap <= self.goal.tol and state.n_iter == 0:
            # At the minimum residuals are smaller, and so is the rounding of their sums.
            return replace(state, known=hessian)
        n_iter = state.n_iter + 1
        reason = check_convergence(gap, self.goal.tol, is_exact=True)
        return replace(state, point=better, value=value, gap=gap, n_iter=n_iter, reason=reason)

    def _bound_gap(
        self, point: Array, evaluation: Evaluation, own: NDArray[np.intp]
    ) -> tuple[float, NDArray[np.bool_]]:
        """Return the absolute gap, and mark the coordinates whose conditions it does not cover.

        `own` lists the coordinates of the Hessian.
        """
        below = self._below
        least = least_subgradient(point, evaluation.gradient, self.absolute, below)
        is_needed = (point[own] != 0.0) | (least[own] != 0.0) | (below[own] == 0.0)
        part = np.flatnonzero(is_needed)
        gap, decrement2, moved = 0.0, 0.0, evaluation.gradient.copy()
        if len(part):
            rows = cast("Array", evaluation.hessian)[part]
            subgradient = Evaluation(evaluation.value, least[own[part]], rows[:, part])
            direction, rounding = newton_direction(subgradient, self.goal.self_concordance == 0.0)
            decrement2 = max(float(-(subgradient.gradient @ direction)), 0.0)
            extent = np.tile(self.goal.row_extent, len(least) // self._n_terms)[own[part]]
            change = self.goal.self_concordance * bound_score_change(direction, extent)
            if change < 1e-6:  # where the closed form cancels
                factor = 0.5 * (1.0 + change)
            else:
                factor = self_concordant_gaps(change)[0] / change**2
            gap = decrement2 * factor + rounding
            moved[own] += direction @ rows
        # Rounding may make the dual point infeasible. Scaling it back costs this much.
        gap += ROUNDING * abs(evaluation.value)
        excess = excess_over_weights(moved, self.absolute, below)
        slack = self._rounding(self.absolute, evaluation.value) - excess
        unsure = slack < np.sqrt(self.curvature * decrement2)
        unsure[own] = slack[own] < 0.0
        # The indicators of all levels of a category add up to one. So the condition of the last one
        # may follow from the others, and it holds exactly, but for the rounding of all their sums.
        is_tight = unsure & (excess <= _TIGHT * self.absolute)
        if is_tight[own].any():
            unsure[own] &= ~is_tight[own]
            gap += _TIGHT * abs(evaluation.value)
        unsure[own[part]] = False
        return gap, unsure

    def _choose_terms(
        self, better: Array, excess: Array, joining: NDArray[np.bool_]
    ) -> NDArray[np.intp]:
        """Return the nonzero terms, and of the joining ones those with the largest excess."""
        kept = (better != 0.0) | (self._below == 0.0)
        new = np.flatnonzero(joining & ~kept)
        most = max(100, 2 * int(np.count_nonzero(kept)))
        kept[new[np.argsort(-excess[new], kind="stable")[:most]]] = True
        return np.flatnonzero(kept)


# -- by gradients alone ---------------------------------------------------------------------------


@dataclass(frozen=True)
class ProximalLBFGS(Minimiser[QuasiNewtonState]):
    """Proximal L-BFGS with backtracking.

    A quasi-Newton matrix, a diagonal and a few columns, replaces the Hessian. So the model plus the
    L1 penalty is minimised here in the time and memory of a few vectors. See `docs/solvers.md`.
    """

    goal: Goal
    # L1 weights of the coordinates. Evaluated values include the L1 penalty; gradients do not.
    # Shape (d,).
    absolute: Array
    name: str = "proximal-lbfgs"

    def start(self, point: Array) -> QuasiNewtonState:
        return QuasiNewtonState.at(point)

    def ask(self, state: QuasiNewtonState) -> Ask:
        return Ask(state.trial, 1)

    def tell(self, state: QuasiNewtonState, evaluation: Evaluation) -> QuasiNewtonState:
        """Accept the trial and minimise the next model, or shorten the step."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            # If rounding hides the decrease, a failed trial does not mean that the step is wrong.
            is_exact = bool(shorter.reason) and is_negligible(state.value, -state.slope)
            return self.goal.check(shorter, is_exact=is_exact, obstacle=shorter.reason)
        return self._turn(state.accept_pair(evaluation, state.trial - state.point))

    def _turn(self, state: QuasiNewtonState) -> QuasiNewtonState:
        """Minimise the model at an accepted point, or stop."""
        point, gradient, value = state.point, state.gradient, state.value
        bound, has_free = self._bound_gap(state), bool(self._free.any())
        better = minimise_compact_model(self._model(state), gradient, self.absolute, point)
        direction = better - point
        slope = float(gradient @ direction)
        slope += float(self.absolute @ (np.abs(better) - np.abs(point)))
        state = replace(state, gap=state.gap if has_free else bound)
        state = state.aim(direction, slope, full_step(value, slope))
        state = state.count_idle_steps(bound, is_negligible(value, -slope))
        # With free coordinates, `GapCertificate` adds to the bound.
        size, is_exact = 0.5 if has_free else 1.0, state.n_idle > PATIENCE or slope >= 0.0
        return self.goal.check(state, bound, size, is_exact=is_exact)

    @property
    def _free(self) -> NDArray[np.bool_]:
        """Coordinates that no penalty holds."""
        return np.asarray((self.absolute == 0.0) & (self.goal.convexity == 0.0))

    def _bound_gap(self, state: QuasiNewtonState) -> float:
        """Bound the relative gap, as if the slopes of free coordinates were zero."""
        value, point = state.value, state.point
        gradient = np.where(self._free, 0.0, state.gradient)
        # A step that makes these slopes zero changes other gradients by about as much.
        slopes = float(np.abs(state.gradient - gradient).sum())
        gradient += slopes * np.sign(least_subgradient(point, gradient, self.absolute))
        gap = bound_decrease(point, gradient, self.absolute, self.goal.convexity, value)
        return relative_gap(value, gap, gap)

    def _model(self, state: QuasiNewtonState) -> CompactHessian:
        """Correct a diagonal matrix by the pairs."""
        point, steps, changes = state.point, state.steps, state.changes
        diagonal = np.ones_like(point)
        products = np.einsum("ij,ij->i", steps, changes)
        if len(steps):
            own = (point != 0.0) | (self.absolute == 0.0)
            change, curvature = changes[-1], float(steps[-1] @ changes[-1])
            diagonal[:] = float(change @ change) / curvature
            if np.any(change[own] != 0.0):
                diagonal[own] = float(change[own] @ change[own]) / curvature
        # Scaled to a product of one, pairs of very different lengths do not spoil the condition.
        S, Y = steps / np.sqrt(products)[:, None], changes / np.sqrt(products)[:, None]
        lower, scaled = np.tril(S @ Y.T, -1), S * diagonal
        middle = np.block([[scaled @ S.T, lower], [lower.T, -np.eye(len(S))]])
        return CompactHessian(diagonal, np.vstack([scaled, Y]).T, middle)


@dataclass(frozen=True)
class CompactHessian:
    r"""``diag(diagonal) - columns @ inv(middle) @ columns.T``, positive definite.

    See Byrd, Nocedal & Schnabel 1994.
    """

    diagonal: Array
    columns: Array
    middle: Array

    def multiply(self, vector: Array) -> Array:
        """Multiply a vector of shape (d,) by the matrix."""
        inner = np.linalg.solve(self.middle, self.columns.T @ vector)
        return self.diagonal * vector - self.columns @ inner

    def solve_submatrix(self, part: NDArray[np.intp], vector: Array) -> Array:
        """Solve with the rows and columns `part`, by the Sherman-Morrison-Woodbury formula."""
        diagonal, columns = self.diagonal[part], self.columns[part]
        divided = columns / diagonal[:, None]
        inner = self.middle - columns.T @ divided
        return vector / diagonal + divided @ np.linalg.solve(inner, divided.T @ vector)

    @property
    def largest_eigenvalue(self) -> float:
        """Upper bound of the eigenvalues."""
        added = -np.linalg.solve(self.middle, self.columns.T @ self.columns)
        return float(self.diagonal.max() + np.linalg.eigvals(added).real.max(initial=0.0))


def minimise_compact_model(
    hessian: CompactHessian, gradient: Array, absolute: Array, start: Array
) -> Array:
    """Minimise ``(x - x0)^T H (x - x0) / 2 + gradient^T (x - x0) + absolute^T |x|``, nearly.

    `start` is the point x0; the result has no larger value. Each step is a Newton step on the free
    coordinates, projected on the orthant that the least subgradient points into. If it does not
    lead down, a proximal gradient step replaces it.
    """
    point, slopes, fallen = start, gradient, 0.0
    ceiling = hessian.largest_eigenvalue
    least = least_subgradient(point, slopes, absolute)
    enough = 1e-9 * float(np.linalg.norm(least))

    def propose_points() -> Iterator[Array]:
        own = np.flatnonzero((point != 0.0) | (least != 0.0) | (absolute == 0.0))
        here = point[own]
        orthant = np.where(here != 0.0, np.sign(here), -np.sign(least[own]))
        orthant[absolute[own] == 0.0] = 0.0
        newton = hessian.solve_submatrix(own, least[own])
        for k in range(6):
            there, whole = here - 0.3**k * newton, np.zeros_like(point)
            there[orthant * there < 0.0] = 0.0
            whole[own] = there
            yield whole
        # This always leads down, except for rounding.
        aim = point - slopes / ceiling
        yield np.sign(aim) * np.maximum(np.abs(aim) - absolute / ceiling, 0.0)

    for _ in range(100):
        if float(np.linalg.norm(least)) <= enough:
            break
        for there in propose_points():
            step = there - point
            curved = hessian.multiply(step)
            change = float(slopes @ step) + 0.5 * float(step @ curved)
            change += float(absolute @ (np.abs(there) - np.abs(point)))
            if change < 0.0:
                break
        # A decrease this small, relative to the total so far, is rounding.
        if not change < -1e-14 * fallen:
            break
        point, slopes, fallen = there, slopes + curved, fallen - change
        least = least_subgradient(point, slopes, absolute)
    return point


# -- a quadratic function plus an L1 penalty ------------------------------------------------------


def excess_over_weights(gradient: Array, absolute: Array, below: Array) -> Array:
    """Return by how much gradients exceed the L1 weights. If positive, zero is not optimal."""
    return np.asarray(np.maximum(-gradient - absolute, gradient - below))


def least_subgradient(
    point: Array, gradient: Array, absolute: Array, below: Array | None = None
) -> Array:
    """Return the subgradient of least norm, shape (d,), of a smooth function plus an L1 penalty.

    The gradient is that of the smooth part; `absolute` and `below` hold the L1 weights, as in
    `minimise_model`.
    """
    inside = gradient - np.clip(gradient, -absolute, absolute if below is None else below)
    return np.where(point != 0.0, gradient + absolute * np.sign(point), inside)


def minimise_model(
    hessian: Array, linear: Array, absolute: Array, start: Array, below: Array | None = None
) -> Array:
    """Minimise ``x^T H x / 2 + linear^T x + absolute^T |x|`` for a positive semidefinite H.

    The working set starts with the nonzero coordinates, and grows by those that violate their
    optimality condition the most. `below` has the L1 weights of negative coordinates, if they
    differ from `absolute`; infinite weights exclude negative coordinates.
    """
    below = absolute if below is None else below
    root = np.sqrt(np.maximum(np.diagonal(hessian), 0.0))
    usable = root > 0.0
    point = np.where(usable, start, 0.0)
    working = usable & ((point != 0.0) | (below == 0.0))
    gradient = hessian @ point + linear
    while True:
        own = np.flatnonzero(working)
        if len(own):
            part = np.ix_(own, own)
            weights = absolute[own], below[own]
            point[own] = _minimise_working_set(hessian[part], linear[own], *weights, point[own])
            gradient = point[own] @ hessian[own] + linear
        excess = excess_over_weights(gradient, absolute, below)
        excess = np.where(working | ~usable, -np.inf, excess)
        size = np.abs(linear) + absolute + root * float(root @ np.abs(point))
        joining = np.flatnonzero(excess > ROUNDING * size)
        if not len(joining):
            return point
        most = max(20, 2 * len(own))
        working[joining[np.argsort(-excess[joining], kind="stable")[:most]]] = True


def _minimise_working_set(
    hessian: Array, linear: Array, absolute: Array, below: Array, start: Array
) -> Array:
    """Find the signs by coordinate descent, and the values by a linear solve."""
    point = start.copy()
    root = np.sqrt(np.diagonal(hessian))
    size = np.abs(linear) + absolute
    exact, signs = point, np.full(len(point), np.nan)
    for _ in range(200):
        gradient = hessian @ point + linear
        for _ in range(10):
            change = _sweep(hessian, absolute, below, point, gradient)
            if change <= 1e-4 * float(np.max(root * np.abs(point))):
                break
        if np.array_equal(signs, np.sign(point)):
            return exact
        point = _solve_with_signs(hessian, linear, absolute, below, point)
        wrong = np.abs(least_subgradient(point, hessian @ point + linear, absolute, below))
        if np.all(wrong <= ROUNDING * (size + root * float(root @ np.abs(point)))):
            return point
        exact, signs = point.copy(), np.sign(point)
    return point


def _sweep(hessian: Array, absolute: Array, below: Array, point: Array, gradient: Array) -> float:
    """Minimise along each coordinate in turn, in place; return the largest scaled change."""
    largest = 0.0
    diagonal = np.diagonal(hessian).tolist()
    # Python's numbers are three times as fast as NumPy's scalars here.
    weights = zip(diagonal, absolute.tolist(), below.tolist(), strict=True)
    for j, (curvature, weight, weight_below) in enumerate(weights):
        old = point.item(j)
        wanted = curvature * old - gradient.item(j)
        if wanted > weight:
            new = (wanted - weight) / curvature
        elif wanted < -weight_below:
            new = (wanted + weight_below) / curvature
        else:
            new = 0.0
        if new != old:
            gradient += (new - old) * hessian[j]
            point[j] = new
            largest = max(largest, (new - old) ** 2 * curvature)
    return float(np.sqrt(largest))


def _solve_with_signs(
    hessian: Array, linear: Array, absolute: Array, below: Array, point: Array
) -> Array:
    """Minimise over the nonzero coordinates without a change of sign.

    A coordinate that would change its sign becomes zero, and the others go on without it.
    """
    point = point.copy()
    while len(support := np.flatnonzero(point)):
        here, weight = point[support], absolute[support]
        wanted = _solve(hessian[np.ix_(support, support)], linear[support], weight * np.sign(here))
        crosses = (below[support] > 0.0) & (np.sign(wanted) != np.sign(here))
        if not crosses.any():
            point[support] = wanted
            return point
        # The objective falls along the line to the solution, up to the first change of sign.
        share = here[crosses] / (here[crosses] - wanted[crosses])
        first = float(share.min())
        point[support] = here + first * (wanted - here)
        point[support[np.flatnonzero(crosses)[share <= first]]] = 0.0
    return point


def _solve(matrix: Array, linear: Array, slope: Array) -> Array:
    """Solve ``matrix x = -(linear + slope)``, with a larger diagonal if the matrix is singular."""
    shift = 0.0
    while True:
        try:
            factor = scipy.linalg.cho_factor(matrix + shift * np.eye(len(matrix)))
            return -np.asarray(scipy.linalg.cho_solve(factor, linear + slope))
        except scipy.linalg.LinAlgError:
            shift = max(10.0 * shift, 1e-13 * float(np.diagonal(matrix).mean()))


class MeanProducts(NamedTuple):
    """Weighted mean products of columns and target, centred if there is an intercept."""

    products: Array  # shape (p, p)
    with_target: Array  # shape (p,)
    mean: Array  # Means of the columns; zero without an intercept. Shape (p,).
    target_mean: float  # mean of the target; zero without an intercept

    @classmethod
    def from_sums(cls, sums: Statistics, intercept: float | None, weight: float) -> Self:
        """Convert the sums of a squared loss, taken at coefficients of zero and this intercept.

        `weight` is the total weight of the rows. Without an intercept it is None.
        """
        assert sums.gram is not None
        p = len(sums.gram) - (intercept is not None)
        products, with_target = sums.gram[:p, :p] / weight, -sums.gradient[0, :p] / weight
        mean, target_mean = np.zeros(p), 0.0
        squares = np.diagonal(products).copy()
        if intercept is not None:
            mean = sums.gram[p, :p] / weight
            above = -float(sums.gradient[0, p]) / weight
            products -= np.multiply.outer(mean, mean)
            with_target -= mean * above
            target_mean = intercept + above
        # Rounding leaves this much variance of a constant column.
        constant = np.diagonal(products) <= 1e-13 * squares
        products[constant], products[:, constant], with_target[constant] = 0.0, 0.0, 0.0
        return cls(products, with_target, mean, target_mean)

    def coefficients(
        self, alphas: NDArray[np.float64], l1_ratio: float, is_positive: bool = False
    ) -> Iterator[Array]:
        """Yield the coefficients (p,) for each penalty, each solved from the last.

        They minimise ``w^T products w / 2 - with_target^T w + alpha * (l1_ratio * |w|_1 + (1 -
        l1_ratio) / 2 * |w|^2)``. With `is_positive`, none is negative. Penalties that fall are
        fastest.
        """
        p = len(self.with_target)
        coef = np.zeros(p)
        below = np.full(p, np.inf) if is_positive else None
        diagonal = np.arange(p)
        for alpha in alphas:
            hessian = self.products
            if l1_ratio < 1.0:
                hessian = hessian.copy()
                hessian[diagonal, diagonal] += alpha * (1.0 - l1_ratio)
            absolute = np.full(p, alpha * l1_ratio)
            coef = minimise_model(hessian, -self.with_target, absolute, coef, below)
            yield coef

    def intercept(self, coef: Array) -> float:
        """Return the best intercept for these coefficients."""
        return self.target_mean - float(self.mean @ coef)

    def grid(
        self, n_alphas: int, eps: float, l1_ratio: float, is_positive: bool = False
    ) -> NDArray[np.float64]:
        """Return scikit-learn's penalties, evenly spaced on a logarithmic scale.

        The largest one makes all coefficients zero, and the smallest is `eps` times the largest.
        """
        slopes = self.with_target if is_positive else np.abs(self.with_target)
        largest = float(slopes.max(initial=0.0)) / l1_ratio
        if largest <= _LEAST_ALPHA:
            return np.full(n_alphas, _LEAST_ALPHA)
        return np.geomspace(largest, largest * eps, num=n_alphas)


def squared_loss_after(sums: Statistics, move: Array) -> float:
    """Return half the sum of squared residuals after a move, shape (q,), from the sums' point."""
    assert sums.gram is not None
    slope = float(sums.gradient[0] @ move)
    return sums.loss + slope + 0.5 * float(move @ sums.gram @ move)
