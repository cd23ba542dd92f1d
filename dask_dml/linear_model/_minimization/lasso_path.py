"""Solves least squares along a whole regularization path, from the second moments of the data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.solvers.l1_quadratic import minimize_model
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics
from dask_dml._utils.typing import Array

# If the largest alpha of a path is below this value, scikit-learn uses this value for all alphas.
_LEAST_ALPHA = float(np.finfo(np.float64).resolution)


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
        n_features = len(sums.gram) if intercept is None else len(sums.gram) - 1
        products = sums.gram[:n_features, :n_features] / weight
        # The gradient sums each feature times ``intercept - y``. Centering removes the intercept.
        with_target = -sums.gradient[0, :n_features] / weight
        mean = np.zeros(n_features)
        target_mean = 0.0
        uncentered_squares = np.diagonal(products).copy()
        if intercept is not None:
            mean = sums.gram[n_features, :n_features] / weight
            mean_residual = -float(sums.gradient[0, n_features]) / weight
            products -= np.multiply.outer(mean, mean)
            with_target -= mean * mean_residual
            target_mean = intercept + mean_residual
        # A variance this small is just the rounding error of a constant feature.
        is_constant = np.diagonal(products) <= 1e-13 * uncentered_squares
        products[is_constant] = 0.0
        products[:, is_constant] = 0.0
        with_target[is_constant] = 0.0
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
        n_features = len(self.with_target)
        coef = np.zeros(n_features)
        # An infinite L1 weight on negative values forbids them.
        negative_weights = np.full(n_features, np.inf) if is_positive else None
        diagonal = np.arange(n_features)
        for alpha in alphas:
            hessian = self.products
            if l1_ratio < 1.0:
                hessian = hessian.copy()
                hessian[diagonal, diagonal] += alpha * (1.0 - l1_ratio)
            l1_weights = np.full(n_features, alpha * l1_ratio)
            coef = minimize_model(
                hessian,
                linear=-self.with_target,
                l1_weights=l1_weights,
                start=coef,
                negative_weights=negative_weights,
            )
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
