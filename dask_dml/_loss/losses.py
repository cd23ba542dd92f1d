"""Losses with their derivatives with respect to the raw predictions, and coefficient penalties.

A loss takes raw predictions of shape (n, K) and targets of shape (n,), for n samples and K outputs.
It does not depend on features, sample weights or penalties. The hessian for one sample is the K x K
matrix ``diag(d) - u u^T``, where ``u`` is absent for losses with a single output. Penalties never
apply to the intercept.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit, log_expit, log_softmax, logit, softmax, xlogy

from dask_dml._utils.typing import Array

# Raw predictions are clipped to this value because their exponentials would otherwise overflow. The
# objective is so large there that solvers reject such a point anyway.
MAX_RAW_PREDICTION = 700.0
# A class with no samples is treated as having this frequency, so that its raw prediction is finite.
_MIN_CLASS_FREQUENCY = float(np.exp(-30.0))


class LossTerms(NamedTuple):
    """The pointwise loss and its derivatives with respect to the raw predictions."""

    loss: Array  # shape (n,)
    gradient: Array  # first derivative, shape (n, K)
    # Diagonal part ``d`` of the hessian, shape (n, K). None unless order 2 was requested.
    hessian: Array | None
    # The vector ``u`` in the hessian's term ``-u u^T``, shape (n, K). None if the outputs are not
    # coupled.
    coupling: Array | None
    # For a loss ``width * h((z - y) / width)``, this is ``-(z - y) / width``, shape (n,). Treating
    # it as an extra feature yields the derivatives with respect to the width. None for losses that
    # have no width.
    width_column: Array | None = None

    def apply_weight(self, weight: Array) -> Self:
        """Multiply each sample's terms by its weight; `weight` has shape (n,)."""
        w = weight[:, None]
        return self._replace(
            loss=self.loss * weight,
            gradient=self.gradient * w,
            hessian=None if self.hessian is None else self.hessian * w,
            coupling=None if self.coupling is None else self.coupling * np.sqrt(w),
        )

    def take(self, rows: NDArray[np.intp]) -> Self:
        """Select samples by index."""
        return type(self)._make(None if part is None else part[rows] for part in self)

    def iterate_pairs(self) -> Iterator[tuple[int, int, Array]]:
        """Yield each pair of outputs and the sample weights of its Gram matrix; see `add_pair`."""
        hessian, coupling = self.hessian, self.coupling
        if hessian is None:
            return
        for k, j in output_pairs(hessian.shape[1], coupling is not None):
            pair_weight = hessian[:, k] if coupling is None else coupling[:, k] * coupling[:, j]
            yield k, j, pair_weight


def output_pairs(n_outputs: int, is_coupled: bool) -> list[tuple[int, int]]:
    """List the pairs of outputs that each need their own Gram matrix.

    If the outputs are not coupled, each is paired only with itself. See `add_pair` for coupled
    outputs.
    """
    if not is_coupled:
        return [(k, k) for k in range(n_outputs)]
    return [(k, j) for k in range(n_outputs) for j in range(k)]


def add_pair(gram: NDArray[Any], k: int, j: int, pair_gram: NDArray[Any]) -> None:
    """Add the Gram matrix of outputs k and j to the full Gram matrix, shape (K, q, K, q).

    The hessian of coupled outputs is ``diag(d) - u u^T`` with ``d = u * sum(u)``, which equals the
    sum of ``u_k u_j (e_k - e_j)(e_k - e_j)^T`` over all pairs. Summing by pairs avoids
    cancellation, however confident the predictions are. It also makes the matrix exactly 0 in the
    direction that shifts all outputs equally.
    """
    gram[k, :, k] += pair_gram
    if k != j:
        gram[j, :, j] += pair_gram
        gram[k, :, j] -= pair_gram
        gram[j, :, k] -= pair_gram


def join_outputs(
    pair_grams: Mapping[tuple[int, int], Array], n_outputs: int, n_terms: int
) -> Array:
    """Assemble the full Gram matrix from one matrix per pair of outputs, ordered by output."""
    if n_outputs == 1:
        # With a single output, avoid another copy of a potentially large matrix.
        return np.ascontiguousarray(pair_grams[0, 0][:n_terms, :n_terms])
    gram = np.zeros((n_outputs, n_terms, n_outputs, n_terms))
    for (k, j), pair_gram in pair_grams.items():
        add_pair(gram, k, j, pair_gram[:n_terms, :n_terms])
    return gram.reshape(n_outputs * n_terms, -1)


class Loss:
    """Base class for losses.

    - ``n_outputs``: the number K of raw predictions per sample.
    - ``hessian_bound``: an upper bound on the eigenvalues of the pointwise hessian; inf if they are
      unbounded.
    - ``self_concordance``: the smallest M with ``|D3 f[u, u, v]| <= M |v|_2 D2 f[u, u]``
      (generalised self-concordance, Bach 2010; Sun & Tran-Dinh 2019). It is 0 for quadratic losses,
      and inf if no such M exists.
    - ``shift_invariant``: whether the loss is unchanged when the same constant is added to all raw
      predictions of a sample.
    """

    __slots__ = ()

    n_outputs = 1
    hessian_bound = np.inf
    self_concordance = np.inf
    shift_invariant = False

    def best_constant(self, mean: Array) -> Array:
        """Return the raw predictions of the best intercept-only model, shape (K,).

        The result is approximate for some losses. `mean` is the weighted mean of the target, or the
        class frequencies for a classifier.
        """
        return mean

    def typical_hessian(self, mean: Array) -> float:
        """Return `hessian_bound` or, if it is infinite, the mean hessian at `best_constant`."""
        return self.hessian_bound

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        """Compute the loss and gradient at raw predictions (n, K), and the hessian if `order` is 2.

        Only losses that have no compiled function in `_loss.kernels` need to implement this.
        """
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class LogisticLoss(Loss):
    """Binary log loss for targets 0 and 1: ``log(1 + exp(z)) - y z``."""

    hessian_bound = 0.25
    self_concordance = 1.0

    def best_constant(self, mean: Array) -> Array:
        frequency = np.clip(mean[1:], _MIN_CLASS_FREQUENCY, 1.0 - _MIN_CLASS_FREQUENCY)
        return np.asarray(logit(frequency), dtype=np.float64)

    def probabilities(self, raw_prediction: Array) -> Array:
        """Class probabilities of shape (n, 2)."""
        return np.stack([expit(-raw_prediction[:, 0]), expit(raw_prediction[:, 0])], axis=1)

    def log_probabilities(self, raw_prediction: Array) -> Array:
        """Log-probabilities of the classes, which stay finite for extreme raw predictions."""
        return np.stack([log_expit(-raw_prediction[:, 0]), log_expit(raw_prediction[:, 0])], axis=1)


@dataclass(frozen=True, slots=True)
class MultinomialLoss(Loss):
    """Multinomial log loss for targets 0 .. K-1: ``log(sum_k exp(z_k)) - z_y``."""

    n_outputs: int
    hessian_bound = 0.5
    # The constant is sqrt(2) because |D3[u, u, v]| <= (max v - min v) D2[u, u], and max v - min v
    # <= sqrt(2) |v|_2.
    self_concordance = 2.0**0.5
    shift_invariant = True

    def best_constant(self, mean: Array) -> Array:
        log_frequency = np.log(np.maximum(mean, _MIN_CLASS_FREQUENCY))
        return np.asarray(log_frequency - log_frequency.mean(), dtype=np.float64)

    def probabilities(self, raw_prediction: Array) -> Array:
        """Class probabilities of shape (n, K)."""
        return np.asarray(softmax(raw_prediction, axis=1))

    def log_probabilities(self, raw_prediction: Array) -> Array:
        """Log-probabilities of the classes, which stay finite for extreme raw predictions."""
        return np.asarray(log_softmax(raw_prediction, axis=1))


class DevianceLoss(Loss):
    """Base class for losses that are half the unit deviance of a Tweedie distribution.

    The variance of the distribution is proportional to ``mean ** power``. The link function is the
    logarithm if `is_log` is True, and the identity otherwise.
    """

    __slots__ = ()

    power: float
    is_log = True

    @property
    def self_concordance(self) -> float:  # type: ignore[override]
        return max(2.0 - self.power, self.power - 1.0)

    def best_constant(self, mean: Array) -> Array:
        return np.log(mean) if self.is_log else mean

    def typical_hessian(self, mean: Array) -> float:
        return float(mean[0] ** ((2.0 if self.is_log else 0.0) - self.power))

    def half_deviance(self, target: Any, mean: Any) -> Any:
        """Compute the pointwise loss from predicted means, given as NumPy or dask arrays."""
        p = self.power
        if p == 0.0:
            return 0.5 * (target - mean) ** 2
        if p == 1.0:
            return mean - target + xlogy(target, target) - target * np.log(mean)
        if p == 2.0:
            ratio = target / mean
            return ratio - 1.0 - np.log(ratio)
        if p < 0.0:
            # `best` is a constant that makes the minimum loss 0. It vanishes for negative targets.
            best = (target * (target > 0.0)) ** (2.0 - p) / ((1.0 - p) * (2.0 - p))
            return best - target * mean ** (1.0 - p) / (1.0 - p) + mean ** (2.0 - p) / (2.0 - p)
        best = target ** (2.0 - p) / ((p - 1.0) * (2.0 - p))
        return mean ** (2.0 - p) / (2.0 - p) + target * mean ** (1.0 - p) / (p - 1.0) - best


@dataclass(frozen=True, slots=True)
class SquaredLoss(DevianceLoss):
    """Half the squared error: ``(z - y)^2 / 2``."""

    power = 0.0
    is_log = False
    hessian_bound = 1.0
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

    The loss is ``exp((2 - p) z) / (2 - p) + y exp((1 - p) z) / (p - 1) - y^(2 - p) / ((p - 1) (2 -
    p))``. It is convex because both exponentials have positive coefficients.
    """

    power: float


@dataclass(frozen=True, slots=True)
class GeneralTweedieLoss(DevianceLoss):
    """Half the unit deviance of a Tweedie distribution with any power and either link.

    This covers the powers and link functions that have no dedicated class. It may be non-convex.
    """

    power: float  # at most 0, or at least 1
    is_log: bool
    self_concordance = np.inf

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        # The loss is infinite where the predicted mean is outside the distribution's valid range.
        p, y = self.power, target.astype(np.float64, copy=False)[:, None]
        mean = raw_prediction
        if self.is_log:
            mean = np.exp(np.clip(raw_prediction, -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION))
        with np.errstate(all="ignore"):
            loss = self.half_deviance(y, mean)[:, 0]
            slope = (mean - y) * mean**-p
            hessian = (1.0 - p) * mean**-p + p * y * mean ** (-p - 1.0)
        if self.is_log:
            slope, hessian = slope * mean, (hessian * mean + slope) * mean
        is_valid = np.isfinite(loss) & ((mean[:, 0] > 0.0) | (p == 0.0))
        loss = np.where(is_valid, loss, np.inf)
        return LossTerms(loss, slope, hessian if order == 2 else None, None)


@dataclass(frozen=True, slots=True)
class SquaredHingeLoss(Loss):
    """Squared hinge loss ``max(0, 1 - y z)^2``, with y = 1 or -1.

    For K > 2 classes, this is the sum of the one-vs-rest losses.
    """

    n_outputs: int = 1
    hessian_bound = 2.0

    def best_constant(self, mean: Array) -> Array:
        frequency = mean[1:] if self.n_outputs == 1 else mean
        return np.asarray(2.0 * frequency - 1.0)


@dataclass(frozen=True, slots=True)
class SquaredEpsilonInsensitiveLoss(Loss):
    """Squared epsilon-insensitive loss: ``max(0, |z - y| - epsilon)^2``."""

    epsilon: float
    hessian_bound = 2.0


@dataclass(frozen=True, slots=True)
class HuberLoss(Loss):
    """The loss ``width * h((z - y) / width)``, quadratic near the target and linear further away.

    ``h(u)`` is ``u^2 / 2`` between `lower` and `upper`, and continues linearly with these slopes
    outside that interval. The loss is jointly convex in the raw prediction z and the width.

    The standard Huber loss has ``lower = -upper``. With ``lower = -q`` and ``upper = 1 - q``, this
    is a smoothed pinball loss for quantile q, which underestimates the pinball loss by at most
    ``width * max(q, 1 - q)^2 / 2``.
    """

    # Slopes of the linear parts, for predictions below and above the target.
    lower: float
    upper: float
    # The width must be positive. `Request.theta` ends with a placeholder coefficient of 0 for it.
    width: float = 1.0

    @property
    def hessian_bound(self) -> float:  # type: ignore[override]
        return 1.0 / self.width


@dataclass(frozen=True, slots=True)
class PinballLoss(Loss):
    """Pinball loss for quantiles: ``lower (z - y)`` below the target, ``upper (z - y)`` above.

    The true hessian is 0. It is reported as 1 because some methods divide by it.
    """

    lower: float  # negative
    upper: float

    @property
    def level(self) -> float:
        """The quantile that minimises this loss, between 0 and 1."""
        return self.lower / (self.lower - self.upper)

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        error = raw_prediction - target.astype(np.float64, copy=False)[:, None]
        slope = self.lower * (error < 0.0) + self.upper * (error > 0.0)
        return LossTerms((slope * error)[:, 0], slope, np.ones_like(slope), None)


@dataclass(frozen=True, slots=True)
class ElasticNetPenalty:
    """Elastic-net penalty: ``strength / 2 * sum(w^2) + absolute * sum(|w|)``."""

    strength: float
    absolute: float
    is_positive: bool = False  # whether coefficients are constrained to be non-negative

    def __post_init__(self) -> None:
        for name in ("strength", "absolute"):
            value = getattr(self, name)
            if not (np.isfinite(value) and value >= 0.0):
                raise ValueError(
                    f"{type(self).__name__}({name}=...) must be a finite number >= 0, got {value!r}"
                )

    @property
    def is_smooth(self) -> bool:
        """Whether the penalty is differentiable everywhere."""
        return self.absolute == 0.0 and not self.is_positive

    def value(self, coefficients: Array) -> float:
        """Compute the penalty for a coefficient array of any shape."""
        flat = coefficients.ravel()
        # The squared norm may overflow, so it is skipped when there is no L2 term.
        square = float(flat @ flat) if self.strength else 0.0
        return 0.5 * self.strength * square + self.absolute * float(np.abs(flat).sum())

    def gradient(self, coefficients: Array) -> Array:
        """Compute the gradient of the L2 term, with the same shape as the coefficients."""
        return self.strength * coefficients


@dataclass(frozen=True, slots=True)
class L2Penalty(ElasticNetPenalty):
    """Ridge penalty ``strength / 2 * sum(w^2)``. A strength of 0 means no penalty."""

    absolute: float = 0.0
