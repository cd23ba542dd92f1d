"""Proximal L-BFGS, which handles an L1 penalty with gradients alone."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from dask_dml._optimize.gap import (
    bound_decrease,
    relative_gap,
)
from dask_dml._optimize.l1_quadratic import least_subgradient
from dask_dml._optimize.line_search import backtrack, full_step
from dask_dml._optimize.protocol import Evaluation, EvaluationSpec, Goal, Optimizer, is_negligible
from dask_dml._optimize.quasi_newton import PATIENCE, QuasiNewtonState
from dask_dml._utils.typing import Array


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

    def ask(self, state: QuasiNewtonState) -> EvaluationSpec:
        return EvaluationSpec(state.trial, 1)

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
        minimum = minimize_compact_model(self._model(state), gradient, self.l1_weights, point)
        direction = minimum - point
        slope = float(gradient @ direction)
        slope += float(self.l1_weights @ (np.abs(minimum) - np.abs(point)))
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
