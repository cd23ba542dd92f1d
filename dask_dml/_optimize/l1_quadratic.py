"""Minimizes a quadratic function plus an L1 penalty, the subproblem of a proximal Newton step."""

from __future__ import annotations

import numpy as np
import scipy.linalg

from dask_dml._utils.typing import Array

GRADIENT_RTOL = 1e-13  # rounding error of a gradient, relative to its largest summand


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
        joining = np.flatnonzero(excess > GRADIENT_RTOL * size)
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
        if np.all(violation <= GRADIENT_RTOL * (size + root * float(root @ np.abs(point)))):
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
