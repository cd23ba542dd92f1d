"""Losses with their derivatives with respect to the raw predictions.

A loss takes raw predictions of shape (n, K) and targets of shape (n,), for n samples and K outputs.
It does not depend on features, sample weights or penalties. The hessian for one sample is the K x K
matrix ``diag(d) - u u^T``, where ``u`` is absent for losses with a single output. See the package's
docstring for how to add a loss.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit, log_expit, log_softmax, logit, softmax, xlogy

from dask_dml._math.kernels import MAX_RAW_PREDICTION
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError

# A class with no samples is treated as having this frequency, so that its raw prediction is finite.
_MIN_CLASS_FREQUENCY = float(np.exp(-30.0))
_CALL = "loss(y, raw_prediction)"  # how messages refer to a user's loss

# A link function maps predictions to raw predictions; see `Loss.inverse_link`.
LinkFunction = Literal["identity", "log", "logit", "vote"]


class LossTerms(NamedTuple):
    """The pointwise loss and its derivatives with respect to the raw predictions."""

    loss: Array  # shape (n,)
    gradient: Array  # first derivative, shape (n, K)
    # The diagonal part ``d`` of each sample's hessian ``diag(d) - u u^T``, shape (n, K). None
    # unless second derivatives were requested.
    hessian: Array | None
    # The vector ``u`` in each sample's hessian ``diag(d) - u u^T``, shape (n, K). None if the
    # hessian is diagonal.
    coupling: Array | None
    # The scaled residuals ``(y - z) / width``, shape (n,), for a loss that has a width (scale)
    # parameter, such as `HuberLoss`; otherwise None. Solvers treat this as an extra feature to get
    # the derivatives with respect to the width.
    width_column: Array | None = None

    def apply_weight(self, weight: Array) -> Self:
        """Multiply each sample's terms by its weight; `weight` has shape (n,)."""
        w = weight[:, None]
        return self._replace(
            loss=self.loss * weight,
            gradient=self.gradient * w,
            hessian=None if self.hessian is None else self.hessian * w,
            # The coupling enters the hessian as `u u^T`, hence the square root.
            coupling=None if self.coupling is None else self.coupling * np.sqrt(w),
        )

    def take(self, rows: NDArray[np.intp]) -> Self:
        """Select samples by index."""
        return type(self)._make(None if part is None else part[rows] for part in self)


class Loss:
    """Base class for losses.

    - ``n_outputs``: the number K of raw predictions per sample.
    - ``link``: the name of the link function, which `inverse_link` inverts.
    - ``hessian_bound``: an upper bound on the eigenvalues of the pointwise hessian; inf if they are
      unbounded.
    - ``self_concordance``: the smallest M with ``|D3 f[u, u, v]| <= M |v|_2 D2 f[u, u]``
      (generalized self-concordance, Bach 2010; Sun & Tran-Dinh 2019). It is 0 for quadratic losses,
      and inf if no such M exists.
    - ``shift_invariant``: whether the loss is unchanged when the same constant is added to all raw
      predictions of a sample.
    - ``is_coupled``: whether a sample's hessian has off-diagonal entries; see `LossTerms.coupling`.
    - ``has_value``: whether the loss itself is known, and not only its derivatives.
    - ``has_relative_hessian``: whether the size of the hessians depends on the unit of the target,
      so that limits on them should be relative to their mean.
    - ``has_width``: whether the loss has a width (scale) parameter; see `LossTerms.width_column`.
    - ``family``: the distribution whose likelihood the loss maximizes, or None if standard errors
      are not available.
    - ``has_dispersion``: whether that distribution has a dispersion that must be estimated.
    """

    __slots__ = ()

    n_outputs = 1
    hessian_bound = np.inf
    self_concordance = np.inf
    shift_invariant = False
    is_coupled = False
    has_value = True
    has_relative_hessian = False
    has_width = False
    has_dispersion = False
    link: ClassVar[LinkFunction] = "identity"
    family: ClassVar[str | None] = None

    @property
    def is_quadratic(self) -> bool:
        """Whether the hessian is constant."""
        return self.self_concordance == 0.0

    @property
    def quantile(self) -> float | None:
        """The quantile of the target that minimizes a pinball loss; None for other losses.

        A pinball loss has no curvature for a Newton step, so trees set each leaf's value to this
        quantile of the leaf's residuals.
        """
        return None

    def inverse_link(self, raw_prediction: Array) -> Array:
        """Convert raw predictions (n, K) to predicted targets (n,) or to class probabilities."""
        return raw_prediction[:, 0]

    def best_constant(self, mean: Array) -> Array:
        """Return the raw predictions of the best intercept-only model, shape (K,).

        The result is approximate for some losses. `mean` is the weighted mean of the target, or the
        class frequencies for a classifier.
        """
        return mean

    def typical_hessian(self, mean: Array) -> float:
        """Return a typical size for the second derivative of the loss.

        This is `hessian_bound` if that is finite. Otherwise it is the mean second derivative for
        the best intercept-only model.
        """
        return self.hessian_bound

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        """Compute the loss and gradient at raw predictions (n, K), and the hessian if `order` is 2.

        Only losses that have no compiled function in `_math.loss.compiled` need to implement
        this.
        """
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class LogisticLoss(Loss):
    """Binary log loss for targets 0 and 1: ``log(1 + exp(z)) - y z``."""

    hessian_bound = 0.25
    self_concordance = 1.0
    link = "logit"
    family = "binomial"

    def best_constant(self, mean: Array) -> Array:
        """Return the log-odds of the second class, given both class frequencies as ``mean``."""
        frequency = np.clip(mean[1:], _MIN_CLASS_FREQUENCY, 1.0 - _MIN_CLASS_FREQUENCY)
        return np.asarray(logit(frequency), dtype=np.float64)

    def inverse_link(self, raw_prediction: Array) -> Array:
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
    # The third derivative satisfies |D3[u, u, v]| <= (max v - min v) D2[u, u]. Since
    # max v - min v <= sqrt(2) |v|_2, the self-concordance constant is sqrt(2).
    self_concordance = 2.0**0.5
    shift_invariant = True
    is_coupled = True
    link = "logit"
    family = "multinomial"

    def best_constant(self, mean: Array) -> Array:
        """Return the centered logarithms of the class frequencies ``mean``."""
        log_frequency = np.log(np.maximum(mean, _MIN_CLASS_FREQUENCY))
        return np.asarray(log_frequency - log_frequency.mean(), dtype=np.float64)

    def inverse_link(self, raw_prediction: Array) -> Array:
        """Class probabilities of shape (n, K)."""
        return np.asarray(softmax(raw_prediction, axis=1))

    def log_probabilities(self, raw_prediction: Array) -> Array:
        """Log-probabilities of the classes, which stay finite for extreme raw predictions."""
        return np.asarray(log_softmax(raw_prediction, axis=1))


@dataclass(frozen=True, slots=True)
class BrierLoss(Loss):
    """Half the squared error against one-hot encoded labels, the loss behind the Gini impurity.

    A raw prediction is the fraction of the votes for one class. With two classes, there is a single
    output, for the second class.
    """

    n_outputs: int
    hessian_bound = 1.0
    self_concordance = 0.0
    link = "vote"

    def inverse_link(self, raw_prediction: Array) -> Array:
        """Class probabilities of shape (n, 2) or (n, K)."""
        fractions = np.clip(raw_prediction, 0.0, 1.0)
        if self.n_outputs == 1:
            return np.hstack([1.0 - fractions, fractions])
        return np.asarray(fractions / np.maximum(fractions.sum(axis=1, keepdims=True), 1e-300))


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
        # These are the rates of the two exponentials in the loss; see `TweedieLoss`.
        return max(2.0 - self.power, self.power - 1.0)

    @property
    def link(self) -> LinkFunction:  # type: ignore[override]
        return "log" if self.is_log else "identity"

    def inverse_link(self, raw_prediction: Array) -> Array:
        return np.asarray(np.exp(raw_prediction[:, 0])) if self.is_log else raw_prediction[:, 0]

    def best_constant(self, mean: Array) -> Array:
        return np.log(mean) if self.is_log else mean

    def typical_hessian(self, mean: Array) -> float:
        exponent = 2.0 - self.power if self.is_log else -self.power
        return float(mean[0] ** exponent)

    def half_deviance(self, target: Any, mean: Any) -> Any:
        """Compute the pointwise loss from predicted means, given as NumPy or dask arrays."""
        p = self.power
        if p == 0.0:  # normal
            return 0.5 * (target - mean) ** 2
        if p == 1.0:  # Poisson
            return mean - target + xlogy(target, target) - target * np.log(mean)
        if p == 2.0:  # gamma
            ratio = target / mean
            return ratio - 1.0 - np.log(ratio)
        if p < 0.0:
            # Adding `constant` makes the minimum loss 0. It is itself 0 for negative targets.
            constant = (target * (target > 0.0)) ** (2.0 - p) / ((1.0 - p) * (2.0 - p))
            return constant - target * mean ** (1.0 - p) / (1.0 - p) + mean ** (2.0 - p) / (2.0 - p)
        constant = target ** (2.0 - p) / ((p - 1.0) * (2.0 - p))
        return mean ** (2.0 - p) / (2.0 - p) + target * mean ** (1.0 - p) / (p - 1.0) - constant


@dataclass(frozen=True, slots=True)
class SquaredLoss(DevianceLoss):
    """Half the squared error: ``(z - y)^2 / 2``."""

    power = 0.0
    is_log = False
    hessian_bound = 1.0
    self_concordance = 0.0
    family = "gaussian"
    has_dispersion = True


@dataclass(frozen=True, slots=True)
class PoissonLoss(DevianceLoss):
    """Half the unit deviance of the Poisson distribution, ``exp(z) - y z + y log(y) - y``."""

    power = 1.0
    family = "poisson"


@dataclass(frozen=True, slots=True)
class GammaLoss(DevianceLoss):
    """Half the unit deviance of the gamma distribution, ``z + y exp(-z) - log(y) - 1``."""

    power = 2.0
    family = "gamma"
    has_dispersion = True


@dataclass(frozen=True, slots=True)
class TweedieLoss(DevianceLoss):
    """Half the unit deviance of a Tweedie distribution with power p between 1 and 2.

    The loss is convex, because both of its exponentials have positive coefficients::

        exp((2 - p) z) / (2 - p) + y exp((1 - p) z) / (p - 1) - y^(2 - p) / ((p - 1) (2 - p))
    """

    power: float
    has_dispersion = True

    @property
    def family(self) -> str:  # type: ignore[override]
        return f"tweedie of power {self.power:g}"


@dataclass(frozen=True, slots=True)
class GeneralTweedieLoss(DevianceLoss):
    """Half the unit deviance of a Tweedie distribution with any power and either link.

    This covers the powers and link functions that have no dedicated class. It may be non-convex.
    """

    power: float  # at most 0, or at least 1
    is_log: bool
    self_concordance = np.inf

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        p = self.power
        y = target.astype(np.float64, copy=False)[:, None]
        mean = raw_prediction
        if self.is_log:
            mean = np.exp(np.clip(raw_prediction, -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION))
        with np.errstate(all="ignore"):
            loss = self.half_deviance(y, mean)[:, 0]
            slope = (mean - y) * mean**-p
            hessian = (1.0 - p) * mean**-p + p * y * mean ** (-p - 1.0)
        if self.is_log:
            # The chain rule turns derivatives by the mean into derivatives by its logarithm.
            hessian = (hessian * mean + slope) * mean
            slope = slope * mean
        # The loss is infinite unless the mean is positive, or the distribution is normal (p = 0).
        is_valid = np.isfinite(loss) & ((mean[:, 0] > 0.0) | (p == 0.0))
        loss = np.where(is_valid, loss, np.inf)
        return LossTerms(loss, slope, hessian=hessian if order == 2 else None, coupling=None)


@dataclass(frozen=True, slots=True)
class SquaredHingeLoss(Loss):
    """Squared hinge loss ``max(0, 1 - y z)^2``, with y = 1 or -1.

    For K > 2 classes, this is the sum of the one-vs-rest losses.
    """

    n_outputs: int = 1
    hessian_bound = 2.0

    def best_constant(self, mean: Array) -> Array:
        """Return each output's mean label, coded as 1 or -1, given the class frequencies."""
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

    ``h(u)`` is ``u^2 / 2`` for ``lower <= u <= upper``. It continues linearly, with slope `lower`
    to the left and `upper` to the right. The loss is jointly convex in the raw prediction z and the
    width.

    The standard Huber loss has ``lower = -upper``. With ``lower = -q`` and ``upper = 1 - q``, this
    is a smoothed pinball loss for quantile q, which underestimates the pinball loss by at most
    ``width * max(q, 1 - q)^2 / 2``.
    """

    # Slopes of the linear parts, for predictions below and above the target.
    lower: float
    upper: float
    # The scale of the quadratic region; must be positive. The width is stored here and not among
    # the coefficients, where `Request.theta` only reserves a last entry of 0 for it.
    width: float = 1.0
    has_width = True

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
    def quantile(self) -> float:
        return self.lower / (self.lower - self.upper)

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        error = raw_prediction - target.astype(np.float64, copy=False)[:, None]
        # The masks select one of the slopes, or neither if the prediction is exact.
        slope = self.lower * (error < 0.0) + self.upper * (error > 0.0)
        return LossTerms((slope * error)[:, 0], slope, hessian=np.ones_like(slope), coupling=None)


def make_tweedie_loss(power: float) -> DevianceLoss:
    """Return the deviance with a log link, for a power from 1 to 2."""
    special_cases = {1.0: PoissonLoss(), 2.0: GammaLoss()}
    return special_cases.get(power, TweedieLoss(power))


def make_log_loss(n_classes: int) -> LogisticLoss | MultinomialLoss:
    """Return the log loss: one output for two classes, and otherwise one output per class."""
    return MultinomialLoss(n_classes) if n_classes > 2 else LogisticLoss()


@dataclass(frozen=True, slots=True)
class ReweightedHuberLoss(Loss):
    """The Huber loss: half the squared error up to an error of ``delta``, and linear beyond it.

    The true hessian is 0 in the linear parts, where a Newton step would be unbounded. We report
    ``delta / |error|`` there, as in iteratively reweighted least squares, so that a step never
    overshoots.
    """

    delta: float
    has_relative_hessian = True

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        error = raw_prediction - target.astype(np.float64, copy=False)[:, None]
        slope = np.clip(error, -self.delta, self.delta)
        hessian = self.delta / np.maximum(np.abs(error), self.delta)
        loss = slope * (error - 0.5 * slope)
        return LossTerms(loss[:, 0], slope, hessian=hessian, coupling=None)


@dataclass(frozen=True, slots=True)
class CustomLoss(Loss):
    """A user's ``function(y, raw_prediction)`` that returns each sample's gradient and hessian.

    A classifier's ``log_loss`` supplies the link function and the value that is reported. For a
    regressor it is None: the link is the identity, and the value is unknown.
    """

    function: Callable[[Any, Any], Any]
    log_loss: LogisticLoss | MultinomialLoss | None = None

    @property
    def n_outputs(self) -> int:  # type: ignore[override]
        return 1 if self.log_loss is None else self.log_loss.n_outputs

    @property
    def has_value(self) -> bool:  # type: ignore[override]
        return self.log_loss is not None

    @property
    def link(self) -> LinkFunction:  # type: ignore[override]
        return "identity" if self.log_loss is None else self.log_loss.link

    def inverse_link(self, raw_prediction: Array) -> Array:
        if self.log_loss is None:
            return raw_prediction[:, 0]
        return self.log_loss.inverse_link(raw_prediction)

    def best_constant(self, mean: Array) -> Array:
        return np.zeros(1) if self.log_loss is None else self.log_loss.best_constant(mean)

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        """Return the user's derivatives, with the log loss as the value; NaN for a regressor."""
        squeezed = raw_prediction[:, 0] if self.n_outputs == 1 else raw_prediction
        # The function gets copies, because it may well work in place.
        returned = self.function(target.copy(), squeezed.copy())
        gradient, hessian = _check_derivatives(returned, squeezed)
        loss = np.full(len(target), np.nan)
        if self.log_loss is not None:
            log_probabilities = self.log_loss.log_probabilities(raw_prediction)
            loss = -log_probabilities[np.arange(len(target)), target.astype(np.intp)]
        shape = raw_prediction.shape
        return LossTerms(
            loss, gradient.reshape(shape), hessian=hessian.reshape(shape), coupling=None
        )


def _check_derivatives(returned: object, raw_prediction: Array) -> list[Array]:
    """Return the result of a user's loss as two arrays, or raise an error that explains it."""
    shape = raw_prediction.shape
    if not (isinstance(returned, tuple | list) and len(returned) == 2):
        raise IncompatibleError(
            f"{_CALL} returned a {type(returned).__name__}, expected a pair: return the gradient "
            f"and the hessian, each of shape {shape}"
        )
    arrays = [np.asarray(part, np.float64) for part in returned]
    gradient, hessian = arrays
    _check_derivative("gradient", gradient, raw_prediction, is_signed=True)
    _check_derivative("hessian", hessian, raw_prediction, is_signed=False)
    return arrays


def _check_derivative(name: str, values: Array, raw_prediction: Array, is_signed: bool) -> None:
    if values.shape != raw_prediction.shape:
        raise IncompatibleError(
            f"{_CALL} returned a {name} of shape {values.shape}, expected "
            f"{raw_prediction.shape}: return one value for each entry of raw_prediction"
        )
    is_bad = ~np.isfinite(values)
    expected = "finite"
    if not is_signed:
        is_bad |= values < 0.0
        expected = "finite and not negative"
    if is_bad.any():
        raise IncompatibleError(
            f"{_CALL} returned a {name} of {values[is_bad][0]} for the raw prediction "
            f"{raw_prediction[is_bad][0]:g}, but it must be {expected}: clip it, for example"
        )


RegressionLossName = Literal[
    "squared_error", "absolute_error", "huber", "poisson", "gamma", "tweedie", "quantile"
]


def make_regression_loss(
    name: RegressionLossName, quantile: float, delta: float, power: float
) -> Loss:
    """Return the loss of this name. Each of the other arguments belongs to one loss."""
    losses: dict[RegressionLossName, Loss] = {
        "squared_error": SquaredLoss(),
        "absolute_error": PinballLoss(lower=-1.0, upper=1.0),
        "huber": ReweightedHuberLoss(delta),
        "poisson": PoissonLoss(),
        "gamma": GammaLoss(),
        "tweedie": make_tweedie_loss(power),
        "quantile": PinballLoss(lower=-quantile, upper=1.0 - quantile),
    }
    return losses[name]
