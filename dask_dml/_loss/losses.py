"""Losses with their derivatives by the scores, and penalties on the coefficients.

A loss sees scores of shape (n, K) and targets of shape (n,). It knows nothing of features, weights
or penalties. Its second derivative at one row is a K x K matrix ``diag(d) - u u^T``; losses with
one output have no ``u``. Penalties never apply to the intercept.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit, log_expit, log_softmax, logit, softmax, xlogy

from dask_dml._utils.typing import Array

# Larger scores are clipped: their exponentials would overflow. The objective is so high there that
# solvers refuse the point anyway.
LARGEST_SCORE = 700.0
# A class without rows gets a finite score, as if it had this share of them.
_LEAST_SHARE = float(np.exp(-30.0))


class LossTerms(NamedTuple):
    """A loss and its derivatives by the scores, row by row."""

    loss: Array  # shape (n,)
    residual: Array  # first derivative, shape (n, K)
    # Diagonal part ``d`` of the second derivative; None unless order 2 was asked for. Shape (n, K).
    curvature: Array | None
    # The vector ``u`` of the part ``-u u^T``; None where outputs do not couple. Shape (n, K).
    coupling: Array | None
    # Column ``-(z - y) / width`` of a loss ``width * h((z - y) / width)``. Appended to the
    # features, it gives the derivatives by the width. None for losses without a width. Shape (n,).
    width_column: Array | None = None

    def weigh(self, weight: Array) -> Self:
        """Multiply the terms of each row by its weight, shape (n,)."""
        w = weight[:, None]
        return self._replace(
            loss=self.loss * weight,
            residual=self.residual * w,
            curvature=None if self.curvature is None else self.curvature * w,
            coupling=None if self.coupling is None else self.coupling * np.sqrt(w),
        )

    def take(self, rows: NDArray[np.intp]) -> Self:
        """Select rows by number."""
        return type(self)._make(None if part is None else part[rows] for part in self)

    def iterate_pairs(self) -> Iterator[tuple[int, int, Array]]:
        """Yield pairs of outputs and the rows' weights in their Gram matrix; see `add_pair`."""
        curvature, coupling = self.curvature, self.coupling
        if curvature is None:
            return
        for k, j in output_pairs(curvature.shape[1], coupling is not None):
            own = curvature[:, k] if coupling is None else coupling[:, k] * coupling[:, j]
            yield k, j, own


def output_pairs(n_outputs: int, is_coupled: bool) -> list[tuple[int, int]]:
    """List the pairs of outputs that have a Gram matrix of their own.

    Without coupling, each output is paired with itself. See `add_pair` for coupled outputs.
    """
    if not is_coupled:
        return [(k, k) for k in range(n_outputs)]
    return [(k, j) for k in range(n_outputs) for j in range(k)]


def add_pair(gram: NDArray[Any], k: int, j: int, square: NDArray[Any]) -> None:
    """Add the Gram matrix of a pair of outputs to that of all, shape (K, q, K, q).

    Coupled outputs have second derivatives ``diag(d) - u u^T`` with d = u * sum(u). That is the sum
    of ``u_k u_j (e_k - e_j)(e_k - e_j)^T`` over pairs. Summed like this nothing cancels, however
    confident the predictions are, and the matrix is exactly 0 along equal shifts of all outputs.
    """
    gram[k, :, k] += square
    if k != j:
        gram[j, :, j] += square
        gram[k, :, j] -= square
        gram[j, :, k] -= square


def join_outputs(whole: Mapping[tuple[int, int], Array], n_outputs: int, n_terms: int) -> Array:
    """Join the Gram matrices of pairs of outputs, outputs outermost."""
    if n_outputs == 1:
        # A large matrix is not copied once more.
        return np.ascontiguousarray(whole[0, 0][:n_terms, :n_terms])
    gram = np.zeros((n_outputs, n_terms, n_outputs, n_terms))
    for (k, j), square in whole.items():
        add_pair(gram, k, j, square[:n_terms, :n_terms])
    return gram.reshape(n_outputs * n_terms, -1)


class Loss:
    """Base of the losses.

    - ``n_outputs``: number of scores a row, K.
    - ``curvature_bound``: upper bound of the second derivative's eigenvalues; inf if there is none.
    - ``self_concordance``: smallest M with ``|D3 f[u, u, v]| <= M |v|_2 D2 f[u, u]`` (generalised
      self-concordance, Bach 2010; Sun & Tran-Dinh 2019); 0 for quadratic losses, inf if there is
      none.
    - ``shift_invariant``: whether adding one number to all scores of a row leaves the loss as it
      is.
    """

    __slots__ = ()

    n_outputs = 1
    curvature_bound = np.inf
    self_concordance = np.inf
    shift_invariant = False

    def best_constant(self, mean: Array) -> Array:
        """Scores of shape (K,) of the best model without features, exactly or nearly.

        `mean` is the weighted mean of the target, or the shares of the classes.
        """
        return mean

    def typical_curvature(self, mean: Array) -> float:
        """Bound of the second derivative, or without a bound its mean at the best constant."""
        return self.curvature_bound

    def evaluate(self, scores: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        """Loss and derivatives at scores (n, K), with second derivatives when `order` is 2.

        Only losses without a compiled function need this method; see `kernels.losses`.
        """
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class LogisticLoss(Loss):
    """Binary log loss of targets 0 and 1: ``log(1 + exp(z)) - y z``."""

    curvature_bound = 0.25
    self_concordance = 1.0

    def best_constant(self, mean: Array) -> Array:
        share = np.clip(mean[1:], _LEAST_SHARE, 1.0 - _LEAST_SHARE)
        return np.asarray(logit(share), dtype=np.float64)

    def probabilities(self, scores: Array) -> Array:
        """Class probabilities of shape (n, 2)."""
        return np.stack([expit(-scores[:, 0]), expit(scores[:, 0])], axis=1)

    def log_probabilities(self, scores: Array) -> Array:
        """Logarithms of the class probabilities, finite for scores of any size."""
        return np.stack([log_expit(-scores[:, 0]), log_expit(scores[:, 0])], axis=1)


@dataclass(frozen=True, slots=True)
class MultinomialLoss(Loss):
    """Log loss of K classes, targets 0 .. K-1: ``log(sum_k exp(z_k)) - z_y``."""

    n_outputs: int
    curvature_bound = 0.5
    # |D3[u, u, v]| <= (max v - min v) D2[u, u], and max v - min v <= sqrt(2) |v|_2.
    self_concordance = 2.0**0.5
    shift_invariant = True

    def best_constant(self, mean: Array) -> Array:
        log_share = np.log(np.maximum(mean, _LEAST_SHARE))
        return np.asarray(log_share - log_share.mean(), dtype=np.float64)

    def probabilities(self, scores: Array) -> Array:
        """Class probabilities of shape (n, K)."""
        return np.asarray(softmax(scores, axis=1))

    def log_probabilities(self, scores: Array) -> Array:
        """Logarithms of the class probabilities, finite for scores of any size."""
        return np.asarray(log_softmax(scores, axis=1))


class DevianceLoss(Loss):
    """Base of the losses that are half the unit deviance of a Tweedie distribution.

    Its variance grows as ``mean ** power``. Scores are logarithms of means, or with `is_log` False
    the means themselves.
    """

    __slots__ = ()

    power: float
    is_log = True

    @property
    def self_concordance(self) -> float:  # type: ignore[override]
        return max(2.0 - self.power, self.power - 1.0)

    def best_constant(self, mean: Array) -> Array:
        return np.log(mean) if self.is_log else mean

    def typical_curvature(self, mean: Array) -> float:
        return float(mean[0] ** ((2.0 if self.is_log else 0.0) - self.power))

    def half_deviance(self, target: Any, mean: Any) -> Any:
        """Loss of predicted means, as NumPy or dask arrays."""
        p = self.power
        if p == 0.0:
            return 0.5 * (target - mean) ** 2
        if p == 1.0:
            return mean - target + xlogy(target, target) - target * np.log(mean)
        if p == 2.0:
            ratio = target / mean
            return ratio - 1.0 - np.log(ratio)
        if p < 0.0:
            # The term without the mean makes the least value 0; negative targets have none.
            best = (target * (target > 0.0)) ** (2.0 - p) / ((1.0 - p) * (2.0 - p))
            return best - target * mean ** (1.0 - p) / (1.0 - p) + mean ** (2.0 - p) / (2.0 - p)
        best = target ** (2.0 - p) / ((p - 1.0) * (2.0 - p))
        return mean ** (2.0 - p) / (2.0 - p) + target * mean ** (1.0 - p) / (p - 1.0) - best


@dataclass(frozen=True, slots=True)
class SquaredLoss(DevianceLoss):
    """Half the squared difference: ``(z - y)^2 / 2``."""

    power = 0.0
    is_log = False
    curvature_bound = 1.0
    self_concordance = 0.0


@dataclass(frozen=True, slots=True)
class PoissonLoss(DevianceLoss):
    """Half the unit deviance of the Poisson distribution, ``exp(z) - y z + y log(y) - y``."""

    power = 1.0


@dataclass(frozen=True, slots=True)
class GammaLoss(DevianceLoss):
    """Half the unit deviance of the gamma distribution, ``z + y exp(-z) - log(y) - 1``."""

    power = 2.0


@dataclass(frozen=True, slots=True)
class TweedieLoss(DevianceLoss):
    """Half the unit deviance of a Tweedie distribution with power p between 1 and 2.

    ``exp((2 - p) z) / (2 - p) + y exp((1 - p) z) / (p - 1) - y^(2 - p) / ((p - 1) (2 - p))``. It is
    convex, since both exponentials have positive factors.
    """

    power: float


@dataclass(frozen=True, slots=True)
class GeneralTweedieLoss(DevianceLoss):
    """Half the unit deviance of a Tweedie distribution with any power and either link.

    It serves the powers and links without a class of their own, and need not be convex.
    """

    power: float  # at most 0, or at least 1
    is_log: bool
    self_concordance = np.inf

    def evaluate(self, scores: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        # The loss is infinite for means that the distribution cannot have.
        p, y = self.power, target.astype(np.float64, copy=False)[:, None]
        mean = scores
        if self.is_log:
            mean = np.exp(np.clip(scores, -LARGEST_SCORE, LARGEST_SCORE))
        with np.errstate(all="ignore"):
            loss = self.half_deviance(y, mean)[:, 0]
            slope = (mean - y) * mean**-p
            curvature = (1.0 - p) * mean**-p + p * y * mean ** (-p - 1.0)
        if self.is_log:
            slope, curvature = slope * mean, (curvature * mean + slope) * mean
        is_known = np.isfinite(loss) & ((mean[:, 0] > 0.0) | (p == 0.0))
        loss = np.where(is_known, loss, np.inf)
        return LossTerms(loss, slope, curvature if order == 2 else None, None)


@dataclass(frozen=True, slots=True)
class SquaredHingeLoss(Loss):
    """``max(0, 1 - y z)^2`` with y = 1 or -1; the one-vs-rest losses of K > 2 classes are added."""

    n_outputs: int = 1
    curvature_bound = 2.0

    def best_constant(self, mean: Array) -> Array:
        share = mean[1:] if self.n_outputs == 1 else mean
        return np.asarray(2.0 * share - 1.0)


@dataclass(frozen=True, slots=True)
class SquaredEpsilonInsensitiveLoss(Loss):
    """``max(0, |z - y| - epsilon)^2``."""

    epsilon: float
    curvature_bound = 2.0


@dataclass(frozen=True, slots=True)
class HuberLoss(Loss):
    """``width * h((z - y) / width)``, quadratic near the target and linear beyond.

    ``h(u)`` is ``u^2 / 2`` from `lower` to `upper`, and outside goes on with these slopes. The loss
    is convex in score and width together. Huber's loss has ``lower = -upper``. With ``-q`` and
    ``1 - q`` it is a smoothed pinball loss for quantile q, lower than the pinball loss by at most
    ``width * max(q, 1 - q)^2 / 2``.
    """

    # Slopes below and above the target.
    lower: float
    upper: float
    width: float = 1.0  # Positive. Requests have a last coefficient of 0 for it.

    @property
    def curvature_bound(self) -> float:  # type: ignore[override]
        return 1.0 / self.width


@dataclass(frozen=True, slots=True)
class PinballLoss(Loss):
    """``lower (z - y)`` below the target and ``upper (z - y)`` above it, for a quantile.

    The second derivative is 0, and given as 1 for methods that divide by it.
    """

    lower: float  # negative
    upper: float

    @property
    def level(self) -> float:
        """Level of the quantile that has the least loss, from 0 to 1."""
        return self.lower / (self.lower - self.upper)

    def evaluate(self, scores: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        away = scores - target.astype(np.float64, copy=False)[:, None]
        slope = self.lower * (away < 0.0) + self.upper * (away > 0.0)
        return LossTerms((slope * away)[:, 0], slope, np.ones_like(slope), None)


@dataclass(frozen=True, slots=True)
class ElasticNetPenalty:
    """``strength / 2 * sum(w^2) + absolute * sum(|w|)``."""

    strength: float
    absolute: float
    is_positive: bool = False  # whether negative coefficients are forbidden

    def __post_init__(self) -> None:
        for name in ("strength", "absolute"):
            value = getattr(self, name)
            if not (np.isfinite(value) and value >= 0.0):
                raise ValueError(
                    f"{type(self).__name__}({name}=...) must be a finite number >= 0, got {value!r}"
                )

    @property
    def is_smooth(self) -> bool:
        """Whether the penalty has a gradient everywhere."""
        return self.absolute == 0.0 and not self.is_positive

    def value(self, coefficients: Array) -> float:
        """Value at coefficients of any shape."""
        flat = coefficients.ravel()
        square = float(flat @ flat) if self.strength else 0.0  # which may overflow
        return 0.5 * self.strength * square + self.absolute * float(np.abs(flat).sum())

    def gradient(self, coefficients: Array) -> Array:
        """Gradient of the smooth part, in the shape of the coefficients."""
        return self.strength * coefficients


@dataclass(frozen=True, slots=True)
class L2Penalty(ElasticNetPenalty):
    """``strength / 2 * sum(w^2)``, the penalty of ridge regression; 0 for none."""

    absolute: float = 0.0
