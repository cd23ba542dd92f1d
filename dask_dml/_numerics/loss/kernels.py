"""Compiled losses, which evaluate the loss, gradient and hessian of many samples at once.

To compile a loss, write a function like the ones below and register it in `_COMPILED`. The function
takes raw predictions of shape (K, n), the targets, and the fields of the loss as `parameters`. It
writes its results into `TermArrays`. If the loss has a width (scale) parameter, as `HuberLoss`
does, the function also overwrites each raw prediction z with ``(y - z) / width``.

Use only basic arithmetic, which rounds identically on every CPU, and the functions in
`_numerics.matrix.kernels.elementary`. Math libraries give different results on different CPUs.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import astuple
from typing import Any, NamedTuple, cast

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.loss.losses import (
    MAX_RAW_PREDICTION,
    GammaLoss,
    HuberLoss,
    LogisticLoss,
    Loss,
    LossTerms,
    MultinomialLoss,
    PoissonLoss,
    SquaredEpsilonInsensitiveLoss,
    SquaredHingeLoss,
    SquaredLoss,
    TweedieLoss,
)
from dask_dml._numerics.matrix.kernels.arrays import empty, zeros
from dask_dml._numerics.matrix.kernels.elementary import (
    clip,
    exp,
    log,
    log1p,
    positive,
    twice_artanh,
)
from dask_dml._numerics.matrix.kernels.jit import (
    AnyKernel,
    Callback,
    lazy_jit,
    read_only,
    writable,
)
from dask_dml._utils.typing import Array


class TermArrays(NamedTuple):
    """Output arrays of a compiled loss, for n samples."""

    losses: Array  # shape (n,)
    gradients: Array  # first derivatives, shape (K, n)
    # Second derivatives, shape (K, n). For the multinomial loss, this holds the class probabilities
    # u instead, which define each sample's hessian as ``diag(u) - u u^T``.
    hessians: Array


_TERMS = types.NamedTuple((writable(1), writable(2), writable(2)), TermArrays)
# The signature of a compiled loss. Its arguments are the raw predictions, the target, the loss's
# parameters and the output arrays.
SIGNATURE = types.void(writable(2), read_only(1), writable(1), _TERMS)


class CompiledLoss(NamedTuple):
    """A loss in a form that can be passed to compiled kernels."""

    evaluate: Any  # compiled function that fills `TermArrays`
    parameters: Array  # fields of the loss, such as the power of Tweedie's deviance, shape (r,)
    # True if a sample's hessian is ``diag(u) - u u^T`` (multinomial loss); False if it is diagonal.
    is_coupled: bool
    # Whether the loss has a width (scale) parameter. If so, `evaluate` overwrites each raw
    # prediction z with ``(y - z) / width``.
    has_width: bool


def compiled_loss(loss: Loss) -> CompiledLoss | None:
    """Return the compiled version of a loss, or None if it has none. Compiles on first use."""
    kind = type(loss)
    if kind not in _COMPILED:
        return None
    parameters = np.array(astuple(cast(Any, loss)), dtype=np.float64)
    evaluate = _COMPILED[kind].load()
    return CompiledLoss(evaluate, parameters, loss.is_coupled, loss.has_width)


def make_loss_evaluator(
    loss: Loss, allocate: Callable[..., Array] = np.empty
) -> Callable[[Array, NDArray[np.generic], int], LossTerms]:
    """Return a function equivalent to `Loss.evaluate`, using the compiled loss if there is one.

    The function reuses its output buffers, so each call may overwrite the previous result.
    ``allocate(shape, dtype)`` is called to create these buffers.
    """
    kernel = compiled_loss(loss)
    return loss.evaluate if kernel is None else _LossEvaluator(kernel, allocate)


class _LossEvaluator:
    """Evaluates a compiled loss, reusing the same buffers for every call.

    Dask workers return freed memory to the operating system immediately, so allocating new buffers
    for each call would take as long as computing the loss.
    """

    def __init__(self, loss: CompiledLoss, allocate: Callable[..., Array]) -> None:
        self._loss = loss
        self._allocate = allocate
        self._row_buffers = np.empty((2, 0))
        self._output_buffers = np.empty((3, 0))

    def __call__(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        """Like `Loss.evaluate`, but the result views buffers that the next call overwrites."""
        loss = self._loss
        n_rows, n_outputs = raw_prediction.shape
        n_values = n_rows * n_outputs
        if self._output_buffers.shape[1] < n_values or self._row_buffers.shape[1] < n_rows:
            self._row_buffers = self._allocate((2, n_rows), np.float64)
            self._output_buffers = self._allocate((3, n_values), np.float64)
        losses, float_target = self._row_buffers[:, :n_rows]
        by_output, gradients, hessians = (
            buffer[:n_values].reshape(n_outputs, n_rows) for buffer in self._output_buffers
        )

        # The kernel takes shape (K, n). A loss with a width overwrites it with scaled residuals.
        by_output[...] = raw_prediction.T
        float_target[...] = target
        terms = TermArrays(losses, gradients, hessians)
        _call(loss.evaluate, by_output, float_target, loss.parameters, terms)
        width_column = by_output[0] if loss.has_width else None
        if order == 1:
            return LossTerms(
                losses, gradients.T, hessian=None, coupling=None, width_column=width_column
            )
        # A coupled kernel stores the probabilities p, and its Hessian is diag(p) - outer(p, p).
        coupling = hessians.T if loss.is_coupled else None
        return LossTerms(
            losses, gradients.T, hessian=hessians.T, coupling=coupling, width_column=width_column
        )


@lazy_jit(types.FunctionType(SIGNATURE), *SIGNATURE.args)
def _call(
    evaluate: Any, raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays
) -> None:
    """Let Python call any compiled loss."""
    evaluate(raw_prediction, target, parameters, terms)


def _loss_kernel(function: Callable[..., None]) -> AnyKernel:
    return Callback(function, SIGNATURE.args)


@_loss_kernel
def _squared(raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, gradients, hessians = terms
    for i in range(len(target)):
        residual = raw_prediction[0, i] - target[i]
        losses[i] = 0.5 * (residual * residual)
        gradients[0, i] = residual
        hessians[0, i] = 1.0


@_loss_kernel
def _logistic(raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    """Evaluate the loss ``log(1 + tail) + max(-margin, 0)``, with tail = exp(-|margin|)."""
    losses, gradients, hessians = terms
    # Writing the loss in terms of the margin avoids cancellation for samples that are classified
    # correctly with high confidence.
    for i in range(len(target)):
        losses[i] = exp(-abs(raw_prediction[0, i]))  # Kept here until the next loop.
    for i in range(len(target)):
        sign = 1.0 - 2.0 * target[i]  # +1 for class 0, and -1 for class 1
        neg_margin = sign * raw_prediction[0, i]
        tail = losses[i]
        # Division is slow, so one reciprocal provides both 1 / (1 + tail) and 1 / (2 + tail). The
        # second is needed for log(1 + tail) = 2 artanh(tail / (2 + tail)).
        one_plus_tail = 1.0 + tail
        two_plus_tail = 2.0 + tail
        inverse = 1.0 / (one_plus_tail * two_plus_tail)
        p_likely = two_plus_tail * inverse
        p_unlikely = tail * p_likely
        gradients[0, i] = sign * (p_likely if neg_margin >= 0.0 else p_unlikely)
        hessians[0, i] = p_likely * p_unlikely
        losses[i] = twice_artanh(tail * (one_plus_tail * inverse)) + positive(neg_margin)


@_loss_kernel
def _multinomial(
    raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays
) -> None:
    """Evaluate the softmax loss, relative to the highest raw prediction of each sample.

    The inner loops run over the samples and have no branches, so that they are vectorized.

    ``hessians`` first holds the exponentials, and ends up with the class probabilities.
    """
    losses, gradients, hessians = terms
    n_outputs = len(raw_prediction)
    n_rows = len(target)
    top = empty(n_rows, np.float64)
    for i in range(n_rows):
        top[i] = raw_prediction[0, i]
    top_class = zeros(n_rows, np.float64)
    shifted_at_target = zeros(n_rows, np.float64)
    for k in range(1, n_outputs):
        for i in range(n_rows):
            value = raw_prediction[k, i]
            is_higher = value > top[i]
            top[i] = value if is_higher else top[i]
            top_class[i] = float(k) if is_higher else top_class[i]
    # Confident, correct predictions would lose precision through cancellation. We prevent this in
    # two ways:
    # - `rest` sums all exponentials except the largest, which is 1, so the loss can use log1p.
    # - The true class's gradient is computed as minus the sum of the other probabilities, rather
    #   than as p - 1.
    rest = zeros(n_rows, np.float64)
    for k in range(n_outputs):
        for i in range(n_rows):
            shifted = raw_prediction[k, i] - top[i]
            exponential = exp(shifted)
            hessians[k, i] = exponential
            rest[i] += 0.0 if top_class[i] == float(k) else exponential
            shifted_at_target[i] = shifted if target[i] == float(k) else shifted_at_target[i]

    # Both arrays are reused, to save two allocations.
    inverse_sum = rest
    p_other_classes = shifted_at_target
    for i in range(n_rows):
        losses[i] = log1p(rest[i]) - shifted_at_target[i]
        inverse_sum[i] = 1.0 / (1.0 + rest[i])
        p_other_classes[i] = 0.0
    for k in range(n_outputs):
        for i in range(n_rows):
            probability = hessians[k, i] * inverse_sum[i]
            hessians[k, i] = probability
            gradients[k, i] = 0.0 if target[i] == float(k) else probability
            p_other_classes[i] += gradients[k, i]
    for i in range(n_rows):
        gradients[int(target[i]), i] = -p_other_classes[i]


@_loss_kernel
def _poisson(raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    """Evaluate half the Poisson deviance with a log link, taking ``0 log 0`` as 0."""
    losses, gradients, hessians = terms
    for i in range(len(target)):
        z = clip(raw_prediction[0, i], -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION)
        y = target[i]
        mean = exp(z)
        losses[i] = mean - y * z + (y * log(y if y > 0.0 else 1.0) - y)
        gradients[0, i] = mean - y
        hessians[0, i] = mean


@_loss_kernel
def _gamma(raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, gradients, hessians = terms
    for i in range(len(target)):
        z = clip(raw_prediction[0, i], -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION)
        y = target[i]
        ratio = y * exp(-z)
        losses[i] = ratio - 1.0 + (z - log(y))
        gradients[0, i] = 1.0 - ratio
        hessians[0, i] = ratio


@_loss_kernel
def _tweedie(raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    """Evaluate half the Tweedie deviance, for the log of the predicted mean, z.

    One term rises with z and one falls. Subtracting their minimum gives an exact prediction the
    loss 0.
    """
    losses, gradients, hessians = terms
    (power,) = parameters
    two_minus_p = 2.0 - power
    p_minus_one = power - 1.0
    for i in range(len(target)):
        z = clip(raw_prediction[0, i], -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION)
        y = target[i]
        rising = exp(two_minus_p * z)
        falling = y * exp(-p_minus_one * z)
        minimum = exp(two_minus_p * log(y)) / (p_minus_one * two_minus_p) if y > 0.0 else 0.0
        losses[i] = rising / two_minus_p + falling / p_minus_one - minimum
        gradients[0, i] = rising - falling
        hessians[0, i] = two_minus_p * rising + p_minus_one * falling


@_loss_kernel
def _squared_hinge(
    raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays
) -> None:
    """Evaluate the squared hinge loss one-vs-rest. A single output stands for class 1."""
    losses, gradients, hessians = terms
    n_outputs = len(raw_prediction)
    n_rows = len(target)
    losses[:] = 0.0
    for k in range(n_outputs):
        positive_class = 1.0 if n_outputs == 1 else float(k)
        for i in range(n_rows):
            sign = 1.0 if target[i] == positive_class else -1.0
            slack = positive(1.0 - sign * raw_prediction[k, i])
            losses[i] += slack * slack
            gradients[k, i] = -2.0 * sign * slack
            hessians[k, i] = 2.0 if slack > 0.0 else 0.0


@_loss_kernel
def _squared_epsilon_insensitive(
    raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays
) -> None:
    losses, gradients, hessians = terms
    (epsilon,) = parameters
    for i in range(len(target)):
        error = raw_prediction[0, i] - target[i]
        excess = positive(abs(error) - epsilon)
        losses[i] = excess * excess
        gradients[0, i] = -2.0 * excess if error < 0.0 else 2.0 * excess
        hessians[0, i] = 2.0 if excess > 0.0 else 0.0


@_loss_kernel
def _huber(raw_prediction: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    """Evaluate `HuberLoss`, whose slope is the scaled error, clipped to [lower, upper]."""
    losses, gradients, hessians = terms
    lower, upper, width = parameters
    inverse_width = 1.0 / width
    for i in range(len(target)):
        error = (raw_prediction[0, i] - target[i]) / width
        slope = clip(error, lower, upper)
        losses[i] = width * (slope * error - 0.5 * (slope * slope))
        gradients[0, i] = slope
        is_quadratic = slope == error
        hessians[0, i] = inverse_width if is_quadratic else 0.0
        raw_prediction[0, i] = -error  # This becomes `LossTerms.width_column`.


_COMPILED: dict[type, AnyKernel] = {
    SquaredLoss: _squared,
    LogisticLoss: _logistic,
    MultinomialLoss: _multinomial,
    PoissonLoss: _poisson,
    GammaLoss: _gamma,
    TweedieLoss: _tweedie,
    SquaredHingeLoss: _squared_hinge,
    SquaredEpsilonInsensitiveLoss: _squared_epsilon_insensitive,
    HuberLoss: _huber,
}
