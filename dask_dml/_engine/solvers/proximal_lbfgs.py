"""Proximal L-BFGS, which handles an L1 penalty with gradients alone."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.solvers.gap import (
    bound_decrease,
    relative_gap,
)
from dask_dml._engine.solvers.l1_quadratic import l1_change, least_subgradient, soft_threshold
from dask_dml._engine.solvers.line_search import backtrack, full_step
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    Optimizer,
    is_negligible,
)
from dask_dml._engine.solvers.quasi_newton import PATIENCE, QuasiNewtonState
from dask_dml._utils.typing import Array

# The limits of `minimize_compact_model`, and of the backtracking along each of its Newton steps.
_MAX_INNER_ITER = 100
_INNER_RTOL = 1e-9
_DECREASE_RTOL = 1e-14
_MAX_TRIALS = 6
_BACKTRACKING_FACTOR = 0.3


@dataclass(frozen=True)
class ProximalLBFGS(Optimizer[QuasiNewtonState]):
    """Proximal L-BFGS with backtracking.

    The Hessian is approximated by a diagonal matrix plus a low-rank one. Each step's L1-penalized
    quadratic subproblem can therefore be solved in this process, and needs only a few vectors of
    memory. The diagonal has one curvature for the coefficients that are zero and another for the
    rest, so once the signs stop changing, this is ordinary L-BFGS on the rest.

    See Lee, Sun & Saunders 2014; Scheinberg & Tang 2016 for the line search and limited memory;
    Andrew & Gao 2007 for the projection on orthants; Byrd, Nocedal & Schnabel 1994.
    """

    goal: Goal
    # The L1 penalty's weight for each coordinate, shape (d,). In an `Evaluation`, the value
    # includes this penalty, but the gradient does not.
    l1_weights: Array
    name: str = "proximal-lbfgs"

    def start(self, point: Array) -> QuasiNewtonState:
        return QuasiNewtonState.at(point)

    def ask(self, state: QuasiNewtonState) -> EvaluationSpec:
        return EvaluationSpec(state.trial, order=1)

    def tell(self, state: QuasiNewtonState, evaluation: Evaluation) -> QuasiNewtonState:
        """Accept the trial point and compute the next search direction, or backtrack."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            # If the expected decrease is below rounding error, a failed line search means
            # convergence and not a bad direction.
            has_stalled = bool(shorter.reason)
            is_exact = has_stalled and is_negligible(state.value, -state.slope)
            return self.goal.check(shorter, is_exact=is_exact, obstacle=shorter.reason)
        return self._choose_direction(state.accept_pair(evaluation, state.trial - state.point))

    def _choose_direction(self, state: QuasiNewtonState) -> QuasiNewtonState:
        """Compute the proximal quasi-Newton step at an accepted point, and check convergence."""
        point = state.point
        gradient = state.gradient
        value = state.value
        bound = self._bound_gap(state)
        has_unpenalized = bool(self._is_unpenalized.any())
        if not has_unpenalized:
            state = replace(state, gap=bound)

        step_end = minimize_compact_model(
            self._build_hessian(state), gradient, self.l1_weights, point
        )
        direction = step_end - point
        slope = float(gradient @ direction) + l1_change(self.l1_weights, point, step_end)
        state = state.with_direction(direction, slope, full_step(value, slope))
        state = state.count_idle_steps(bound, is_negligible(value, -slope))

        # `bound` ignores the unpenalized coordinates. If there are any, `GapCertificate` later adds
        # their contribution to the bound, so aim for only half of the tolerance here.
        tol_factor = 0.5 if has_unpenalized else 1.0
        cannot_improve = state.n_idle > PATIENCE or slope >= 0.0
        return self.goal.check(state, remaining=bound, size=tol_factor, is_exact=cannot_improve)

    @property
    def _is_unpenalized(self) -> NDArray[np.bool_]:
        """Mask of the coordinates that have neither an L1 nor an L2 penalty."""
        return np.asarray((self.l1_weights == 0.0) & (self.goal.convexity == 0.0))

    def _bound_gap(self, state: QuasiNewtonState) -> float:
        """Bound the relative optimality gap, assuming that unpenalized coordinates are optimal."""
        value = state.value
        point = state.point
        gradient = np.where(self._is_unpenalized, 0.0, state.gradient)
        # Optimizing the unpenalized coordinates would change each other entry of the gradient by
        # up to about `free_slope`. To be safe, assume that every such change makes the bound worse.
        free_slope = float(np.abs(state.gradient - gradient).sum())
        gradient += free_slope * np.sign(least_subgradient(point, gradient, self.l1_weights))
        gap = bound_decrease(
            point, gradient, self.l1_weights, convexity=self.goal.convexity, ceiling=value
        )
        return relative_gap(value, gap, gap)

    def _build_hessian(self, state: QuasiNewtonState) -> CompactHessian:
        """Build the compact L-BFGS matrix from an initial diagonal and the curvature pairs."""
        diagonal = self._estimate_diagonal(state)
        # Normalize each L-BFGS pair (step s, gradient change y) to s^T y = 1. Otherwise, pairs of
        # very different lengths would make the matrix `middle` ill-conditioned.
        curvatures = np.einsum("ij,ij->i", state.steps, state.changes)
        S = state.steps / np.sqrt(curvatures)[:, None]
        Y = state.changes / np.sqrt(curvatures)[:, None]
        lower = np.tril(S @ Y.T, -1)
        predicted_changes = S * diagonal  # what Y would be if the diagonal were the Hessian
        middle = np.block([[predicted_changes @ S.T, lower], [lower.T, -np.eye(len(S))]])
        return CompactHessian(diagonal, columns=np.vstack([predicted_changes, Y]).T, middle=middle)

    def _estimate_diagonal(self, state: QuasiNewtonState) -> Array:
        """Return the initial Hessian ``y^T y / s^T y``, for the last step s and gradient change y.

        The nonzero coordinates and those without an L1 weight use only their own part of ``y^T y``.
        """
        if not len(state.steps):
            return np.ones_like(state.point)
        change = state.changes[-1]
        curvature = float(state.steps[-1] @ change)
        diagonal = np.full_like(state.point, float(change @ change) / curvature)

        is_active = (state.point != 0.0) | (self.l1_weights == 0.0)
        active_change = change[is_active]
        if np.any(active_change != 0.0):
            diagonal[is_active] = float(active_change @ active_change) / curvature
        return diagonal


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
        # This small matrix has the same nonzero eigenvalues as the low-rank term.
        low_rank = -np.linalg.solve(self.middle, self.columns.T @ self.columns)
        return float(self.diagonal.max() + np.linalg.eigvals(low_rank).real.max(initial=0.0))


def minimize_compact_model(
    hessian: CompactHessian, gradient: Array, l1_weights: Array, start: Array
) -> Array:
    """Approximately minimize ``(x - x0)^T H (x - x0) / 2 + g^T (x - x0) + l1_weights^T |x|``.

    Here x0 is `start` and g is `gradient`; the result is never worse than x0. Each iteration takes
    a Newton step on the active coordinates. Any coordinate that ends up with the wrong sign is set
    to zero; the right signs come from the current point and the minimum-norm subgradient. If this
    does not decrease the function, a proximal gradient step is taken instead.
    """

    def measure_step(point: Array, trial: Array, gradient: Array) -> tuple[float, Array]:
        """Return the changes in the function and in its smooth part's gradient."""
        step = trial - point
        gradient_change = hessian.multiply(step)
        smooth_change = float(gradient @ step) + 0.5 * float(step @ gradient_change)
        return smooth_change + l1_change(l1_weights, point, trial), gradient_change

    point = start
    total_decrease = 0.0
    lipschitz = hessian.largest_eigenvalue
    subgradient = least_subgradient(point, gradient, l1_weights)
    tol = _INNER_RTOL * float(np.linalg.norm(subgradient))

    for _ in range(_MAX_INNER_ITER):
        if float(np.linalg.norm(subgradient)) <= tol:
            break
        for trial in _propose_newton_points(hessian, point, subgradient, l1_weights):
            value_change, gradient_change = measure_step(point, trial, gradient)
            if value_change < 0.0:
                break
        else:
            # A proximal gradient step always gives a decrease, up to rounding.
            trial = soft_threshold(point - gradient / lipschitz, l1_weights / lipschitz)
            value_change, gradient_change = measure_step(point, trial, gradient)

        exceeds_rounding = -value_change > _DECREASE_RTOL * total_decrease
        if not exceeds_rounding:
            break
        point = trial
        gradient = gradient + gradient_change
        total_decrease -= value_change
        subgradient = least_subgradient(point, gradient, l1_weights)
    return point


def _propose_newton_points(
    hessian: CompactHessian, point: Array, subgradient: Array, l1_weights: Array
) -> Iterator[Array]:
    """Yield the trial points of a backtracking search along the Newton direction.

    A penalized coordinate may not cross zero, and may leave zero only downhill. If it would do
    otherwise, it is set to zero.
    """
    active = np.flatnonzero((point != 0.0) | (subgradient != 0.0) | (l1_weights == 0.0))
    current = point[active]
    allowed_signs = np.where(current != 0.0, np.sign(current), -np.sign(subgradient[active]))
    allowed_signs[l1_weights[active] == 0.0] = 0.0  # Without a penalty, either sign is allowed.
    newton = hessian.solve_submatrix(active, subgradient[active])
    for n_rejected in range(_MAX_TRIALS):
        moved = current - _BACKTRACKING_FACTOR**n_rejected * newton
        moved[allowed_signs * moved < 0.0] = 0.0
        trial = np.zeros_like(point)
        trial[active] = moved
        yield trial
