"""Bounds the optimality gap without a Hessian, although the intercepts are unpenalized."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import scipy.linalg
import scipy.optimize

from dask_dml._optimize.gap import bound_decrease, relative_gap
from dask_dml._optimize.protocol import Evaluation, EvaluationSpec, Goal, Optimizer, OptimizerState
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
    that average is a lower bound on the optimal objective. See `docs/solvers.md`.
    """

    goal: Goal
    # The weight of each coordinate in the L1 penalty, shape (d,). The objective values passed to
    # `tell` include this penalty, but the gradients do not.
    l1_weights: Array
    # Orthonormal basis of the unpenalized directions, shape (f, d); see `Problem.free_directions`.
    free: Array
    name: str = "gap-certificate"

    def start(self, point: Array) -> GapCertificateState:
        d = len(point)
        f = len(self.free)
        return GapCertificateState(
            point,
            values=np.empty(0),
            gradients=np.empty((0, d)),
            offsets=np.empty((0, f)),
            slopes=np.zeros(f),
            offset=np.zeros(f),
        )

    def ask(self, state: GapCertificateState) -> EvaluationSpec:
        """Ask for the gradient at `state.point` first, and then at points with other intercepts."""
        return EvaluationSpec(state.point + state.offset @ self.free, 1)

    def tell(self, state: GapCertificateState, evaluation: Evaluation) -> GapCertificateState:
        """Bound the gap if the points so far suffice; otherwise choose another point."""
        if not np.isfinite(evaluation.value):
            nearer = state.offset - 0.7 * (state.offset - state.offsets[-1])
            return replace(state, offset=nearer, radius=0.3 * state.radius)
        first = not np.isfinite(state.value)
        slopes = self.free @ evaluation.gradient
        # In solver coordinates the curvature is at most about 1, so the minimum along the free
        # directions is at least about ``norm(slopes)`` away. Start at twice that distance.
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
        """Bound the optimality gap if possible, and otherwise choose the next point to evaluate.

        A bound is possible once some weighted average of the evaluated gradients is zero along all
        unpenalized directions.
        """
        slopes = state.gradients @ self.free.T
        weights = _minimize_mean(slopes)
        mean = weights @ slopes
        size = float(np.linalg.norm(mean))
        is_flat = size <= 1e-12 * float(np.linalg.norm(slopes, axis=1).max())
        if is_flat:
            value = state.value
            convexity = self.goal.convexity
            heights = state.values - np.einsum("ij,ij->i", slopes, state.offsets)
            gradient = np.where(self.free.any(axis=0), 0.0, weights @ state.gradients)
            gap = max(value - float(weights @ heights), 0.0)
            gap += bound_decrease(state.point, gradient, self.l1_weights, convexity, value)
            state = replace(state, gap=relative_gap(value, gap, gap))
        if is_flat or len(slopes) >= 20 + 10 * len(self.free):
            return self.goal.check(state, is_exact=True)
        offset = weights @ state.offsets - state.radius * mean / size
        return replace(state, slopes=mean, offset=offset)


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
