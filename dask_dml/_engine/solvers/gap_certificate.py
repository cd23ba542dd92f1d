"""Bounds the optimality gap without a Hessian, although the intercepts are unpenalized."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import scipy.linalg
import scipy.optimize

from dask_dml._engine.solvers.gap import bound_decrease, relative_gap
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    Optimizer,
    OptimizerState,
)
from dask_dml._utils.typing import Array


@dataclass(frozen=True, kw_only=True)
class GapCertificateState(OptimizerState):
    """State of `GapCertificate`.

    `values`, `gradients` and `offsets` have one row per evaluated point.
    """

    values: Array
    gradients: Array
    # Each evaluated point's displacement from `point`, in the basis of the unpenalized directions
    # (`GapCertificate.free`).
    offsets: Array
    # The weighted mean of the evaluated gradients, projected onto the unpenalized directions.
    slopes: Array
    offset: Array  # displacement from `point` at which the next gradient is evaluated
    radius: float = 0.0  # distance of the next point from the weighted mean of the earlier points


@dataclass(frozen=True, eq=False)
class GapCertificate(Optimizer[GapCertificateState]):
    """Bounds the optimality gap of a first-order method's result, without changing the result.

    By convexity, the value and gradient at any point define a function that never exceeds the
    objective. This optimizer evaluates more points along the unpenalized ("free") directions, until
    a weighted average of these functions has zero slope along every free direction. The minimum of
    that average is a lower bound on the optimal objective. See `docs/background/solvers.md`.
    """

    goal: Goal
    # The weight of each coordinate in the L1 penalty, shape (d,). The objective values passed to
    # `tell` include this penalty, but the gradients do not.
    l1_weights: Array
    # Orthonormal basis of the unpenalized directions, shape (f, d); see `Problem.free_directions`.
    free: Array
    name: str = "gap-certificate"

    def start(self, point: Array) -> GapCertificateState:
        n_coordinates = len(point)
        n_free = len(self.free)
        return GapCertificateState(
            point,
            values=np.empty(0),
            gradients=np.empty((0, n_coordinates)),
            offsets=np.empty((0, n_free)),
            slopes=np.zeros(n_free),
            offset=np.zeros(n_free),
        )

    def ask(self, state: GapCertificateState) -> EvaluationSpec:
        """Ask for the gradient at `state.point` first, and then at points with other intercepts."""
        return EvaluationSpec(state.point + state.offset @ self.free, order=1)

    def tell(self, state: GapCertificateState, evaluation: Evaluation) -> GapCertificateState:
        """Bound the gap if the points so far suffice; otherwise choose another point."""
        if not np.isfinite(evaluation.value):
            # The objective has overflowed, so go most of the way back to the last point.
            nearer = state.offset - 0.7 * (state.offset - state.offsets[-1])
            return replace(state, offset=nearer, radius=0.3 * state.radius)
        new_slopes = self.free @ evaluation.gradient  # along each unpenalized direction
        if not state.is_evaluated:
            # In solver coordinates the curvature is at most about 1, so the minimum along the free
            # directions is at least about ``norm(new_slopes)`` away. Going too far costs nothing,
            # since the tangents are interpolated, whereas stopping short costs a pass.
            radius = 16.0 * float(np.linalg.norm(new_slopes))
            state = replace(state, value=evaluation.value, radius=radius)
        # If the objective still slopes the same way as the mean of the earlier points does, the
        # minimum lies further out.
        is_short_of_minimum = float(new_slopes @ state.slopes) > 0.0
        state = replace(
            state,
            values=np.append(state.values, evaluation.value),
            gradients=np.vstack([state.gradients, evaluation.gradient]),
            offsets=np.vstack([state.offsets, state.offset]),
            radius=2.0 * state.radius if is_short_of_minimum else state.radius,
        )
        return self._certify(state)

    def _certify(self, state: GapCertificateState) -> GapCertificateState:
        """Bound the optimality gap if possible, and otherwise choose the next point to evaluate.

        A bound is possible once some weighted average of the evaluated gradients is zero along all
        unpenalized directions.

        If that takes too many points, the optimizer reports convergence without a bound.
        """
        # The rows of `free` are the unpenalized directions.
        slopes_by_point = state.gradients @ self.free.T
        weights = _minimize_mean(slopes_by_point)
        mean_slope = weights @ slopes_by_point
        norm = float(np.linalg.norm(mean_slope))
        is_flat = norm <= 1e-12 * float(np.linalg.norm(slopes_by_point, axis=1).max())
        if is_flat:
            gap = self._bound_gap(state, slopes_by_point, weights)
            return self.goal.check(replace(state, gap=gap), is_exact=True)
        max_points = 20 + 10 * len(self.free)
        if len(slopes_by_point) >= max_points:
            return self.goal.check(state, is_exact=True)
        # Look downhill of the weighted mean point for a gradient that cancels the mean slope.
        mean_offset = weights @ state.offsets
        next_offset = mean_offset - state.radius * mean_slope / norm
        return replace(state, slopes=mean_slope, offset=next_offset)

    def _bound_gap(self, state: GapCertificateState, slopes: Array, weights: Array) -> float:
        """Bound the relative gap by the weighted mean of the tangents at the evaluated points.

        `slopes` and `weights` have an entry for each evaluated point. The gap is the distance from
        the objective down to the mean tangent, plus what the penalized coordinates can still gain.
        """
        tangents_at_point = state.values - np.einsum("ij,ij->i", slopes, state.offsets)
        gap = max(state.value - float(weights @ tangents_at_point), 0.0)
        is_unpenalized = self.free.any(axis=0)
        gap += bound_decrease(
            state.point,
            gradient=np.where(is_unpenalized, 0.0, weights @ state.gradients),
            l1_weights=self.l1_weights,
            convexity=self.goal.convexity,
            ceiling=state.value,
        )
        return relative_gap(state.value, gap, gap)


def _minimize_mean(vectors: Array) -> Array:
    """Return the weights that minimize the norm of the weighted mean of m vectors.

    `vectors` has shape (m, f). The m weights are non-negative and sum to 1.
    """
    largest = float(np.abs(vectors).max())
    if largest == 0.0 or len(vectors) == 1:
        return np.full(len(vectors), 1.0 / len(vectors))
    # The last equation makes the weights sum to 1. The least-squares solution satisfies it only up
    # to a factor, so the weights are normalized afterwards.
    conditions = np.vstack([vectors.T / largest, np.ones(len(vectors))])
    weights, _ = scipy.optimize.nnls(conditions, np.append(np.zeros(vectors.shape[1]), 1.0))
    return np.asarray(weights / weights.sum())
