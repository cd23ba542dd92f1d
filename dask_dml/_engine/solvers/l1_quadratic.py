"""Minimizes a quadratic function plus an L1 penalty, the subproblem of a proximal Newton step."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._utils.arrays import locate_largest
from dask_dml._utils.typing import Array

GRADIENT_RTOL = 1e-13  # rounding error of a gradient, relative to its largest summand
_MIN_JOINING = 20  # the working set may always grow by this many coordinates at once
_MAX_SOLVES = 200  # on one working set
# Between two linear solves, coordinate descent stops after this many sweeps or at this tolerance.
_MAX_SWEEPS = 10
_SWEEP_RTOL = 1e-4


def soft_threshold(values: Array, thresholds: Array) -> Array:
    """Move each value towards zero by its threshold, but not past zero."""
    return np.asarray(np.sign(values) * np.maximum(np.abs(values) - thresholds, 0.0))


def l1_change(l1_weights: Array, start: Array, end: Array) -> float:
    """Return how much the L1 penalty grows from `start` to `end`."""
    return float(l1_weights @ (np.abs(end) - np.abs(start)))


def select_worst(candidates: NDArray[np.intp], excess: Array, count: int) -> NDArray[np.intp]:
    """Return the `count` candidate coordinates whose `excess_over_weights` is largest."""
    return candidates[locate_largest(excess[candidates], count)]


class _L1Quadratic(NamedTuple):
    """The function that `minimize_model` minimizes."""

    hessian: Array
    linear: Array
    l1_weights: Array
    negative_weights: Array

    def restrict(self, coordinates: NDArray[np.intp]) -> _L1Quadratic:
        """Return the function of some coordinates, with all others at zero."""
        return _L1Quadratic(
            self.hessian[np.ix_(coordinates, coordinates)],
            self.linear[coordinates],
            self.l1_weights[coordinates],
            self.negative_weights[coordinates],
        )

    def gradient(self, point: Array) -> Array:
        """Return the gradient of the smooth part."""
        return self.hessian @ point + self.linear

    def gradient_rounding(self, point: Array) -> Array:
        """Bound the rounding error of a subgradient, using ``|H_ij| <= sqrt(H_ii * H_jj)``."""
        root = np.sqrt(np.maximum(np.diagonal(self.hessian), 0.0))
        magnitude: Array = (
            np.abs(self.linear) + self.l1_weights + root * float(root @ np.abs(point))
        )
        return GRADIENT_RTOL * magnitude


def excess_over_weights(gradient: Array, l1_weights: Array, negative_weights: Array) -> Array:
    """Return by how much each entry of the gradient exceeds its L1 weight in magnitude.

    A positive gradient pushes its coordinate below zero, so it is compared with `negative_weights`,
    the L1 weights of negative values. A coordinate with a positive excess should not stay at zero.
    """
    return np.asarray(np.maximum(-gradient - l1_weights, gradient - negative_weights))


def least_subgradient(
    point: Array, gradient: Array, l1_weights: Array, negative_weights: Array | None = None
) -> Array:
    """Return the minimum-norm subgradient, shape (d,), of a smooth function plus an L1 penalty.

    `gradient` is the gradient of the smooth function. `negative_weights` holds the L1 weights for
    negative values, if they differ from `l1_weights`.
    """
    if negative_weights is None:
        negative_weights = l1_weights
    # At zero, the penalty cancels as much of the gradient as its weights allow.
    at_zero = gradient - np.clip(gradient, -l1_weights, negative_weights)
    return np.where(point != 0.0, gradient + l1_weights * np.sign(point), at_zero)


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

    Coordinates without curvature are set to zero.
    """
    if negative_weights is None:
        negative_weights = l1_weights
    model = _L1Quadratic(hessian, linear, l1_weights, negative_weights)
    has_curvature = np.diagonal(hessian) > 0.0
    point = np.where(has_curvature, start, 0.0)
    # A zero in `l1_weights` is not enough, since that coordinate may be constrained to be >= 0.
    is_unpenalized = negative_weights == 0.0
    is_working = has_curvature & ((point != 0.0) | is_unpenalized)
    gradient = model.gradient(point)
    while True:
        working = np.flatnonzero(is_working)
        if len(working):
            point[working] = _minimize_working_set(model.restrict(working), point[working])
            # This is the full gradient, since `point` is zero outside the working set.
            gradient = point[working] @ hessian[working] + linear

        excess = excess_over_weights(gradient, l1_weights, negative_weights)
        is_violated = excess > model.gradient_rounding(point)
        candidates = np.flatnonzero(is_violated & has_curvature & ~is_working)
        if not len(candidates):
            return point
        max_joining = max(_MIN_JOINING, 2 * len(working))
        is_working[select_worst(candidates, excess, max_joining)] = True


def _minimize_working_set(model: _L1Quadratic, start: Array) -> Array:
    """Identify the signs by coordinate descent, then get the exact values from a linear solve.

    The two alternate until the solution is optimal, or coordinate descent leaves its signs alone.
    """
    point = start.copy()
    last_solution = None
    for _ in range(_MAX_SOLVES):
        _descend_in_place(model, point)
        if last_solution is not None and np.array_equal(np.sign(last_solution), np.sign(point)):
            return last_solution

        point = _solve_with_signs(model, point)
        subgradient = least_subgradient(
            point, model.gradient(point), model.l1_weights, model.negative_weights
        )
        if np.all(np.abs(subgradient) <= model.gradient_rounding(point)):
            return point
        last_solution = point.copy()
    return point


def _descend_in_place(model: _L1Quadratic, point: Array) -> None:
    """Improve `point` by a few sweeps of coordinate descent."""
    diagonal_root = np.sqrt(np.diagonal(model.hessian))
    gradient = model.gradient(point)
    for _ in range(_MAX_SWEEPS):
        largest_change = _sweep(model, point, gradient)  # updates both arrays in place
        if largest_change <= _SWEEP_RTOL * float(np.max(diagonal_root * np.abs(point))):
            break


def _sweep(model: _L1Quadratic, point: Array, gradient: Array) -> float:
    """Do one sweep of coordinate descent, updating `point` and `gradient` in place.

    Returns the largest change in a coordinate, measured as ``|change| * sqrt(hessian[j, j])``.
    """
    hessian, _, l1_weights, negative_weights = model
    largest_square = 0.0
    diagonal = np.diagonal(hessian).tolist()
    # Python floats are three times as fast as NumPy scalars in this loop.
    per_coordinate = zip(diagonal, l1_weights.tolist(), negative_weights.tolist(), strict=True)
    for j, (curvature, weight, negative_weight) in enumerate(per_coordinate):
        old = point.item(j)
        pull = curvature * old - gradient.item(j)  # minus the gradient if point[j] were zero
        if pull > weight:
            new = (pull - weight) / curvature
        elif pull < -negative_weight:
            new = (pull + negative_weight) / curvature
        else:
            new = 0.0
        if new != old:
            gradient += (new - old) * hessian[j]
            point[j] = new
            largest_square = max(largest_square, (new - old) ** 2 * curvature)
    return float(np.sqrt(largest_square))


def _solve_with_signs(model: _L1Quadratic, point: Array) -> Array:
    """Minimize over the nonzero coordinates while keeping their signs fixed.

    A coordinate that would change sign is set to zero, and the solve is repeated without it.
    """
    point = point.copy()
    while point.any():
        support = np.flatnonzero(point)
        current = point[support]
        restricted = model.restrict(support)
        solution = _solve(
            restricted.hessian, restricted.linear, restricted.l1_weights * np.sign(current)
        )
        is_penalized = restricted.negative_weights > 0.0  # The others may have either sign.
        changes_sign = is_penalized & (np.sign(solution) != np.sign(current))
        if not changes_sign.any():
            point[support] = solution
            return point
        # Move towards `solution` only until the first coordinate reaches zero. The objective
        # decreases along that segment, because no sign changes on it.
        steps_to_zero = current[changes_sign] / (current[changes_sign] - solution[changes_sign])
        step = float(steps_to_zero.min())
        point[support] = current + step * (solution - current)
        crossing = support[changes_sign]
        point[crossing[steps_to_zero <= step]] = 0.0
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
