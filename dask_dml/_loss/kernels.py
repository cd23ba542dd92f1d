"""Compiled losses: value, first and second derivative of many rows at once.

To add a loss, write a function like those below and enter it in `_COMPILED`. It takes the scores as
an array (K, n) and writes what `Loss.evaluate` returns into arrays of the same layout. A width
column replaces the scores. Its parameters are the fields of the loss. Use only arithmetic, whose
rounding is the same on every CPU, and the functions of this module: mathematical libraries differ
between CPUs.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import astuple
from typing import Any, NamedTuple, cast

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._loss.losses import (
    LARGEST_SCORE,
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
from dask_dml._matrix.kernels.jit import callback, changed, compiled, inlined, read_only
from dask_dml._utils.typing import Array

_LOG2_E = 1.4426950408889634
# log(2) as a sum. Products of the first part with whole numbers of up to 11 bits are exact.
_LN2_HIGH = 6.93147180369123816490e-01
_LN2_LOW = 1.90821492927058770002e-10
# Adding it to a number below 2**51 rounds to a whole number, which stands in the last bits.
_ROUNDER = 6755399441055744.0
_BITS_OF_ROUNDER = 0x4338000000000000
_BITS_OF_ONE = 0x3FF0000000000000
_BITS_OF_SQRT_HALF = 0x3FE6A09E667F3BCD
_LEAST_NORMAL = 2.2250738585072014e-308


class TermArrays(NamedTuple):
    """Arrays that a compiled loss fills, for n rows."""

    losses: Array  # shape (n,)
    residuals: Array  # first derivatives, shape (K, n)
    curvatures: Array  # second derivatives, or the coupling if outputs couple, shape (K, n)


_TERMS = types.NamedTuple((changed(1), changed(2), changed(2)), TermArrays)
# scores, target, parameters, terms
SIGNATURE = types.void(changed(2), read_only(1), changed(1), _TERMS)


class CompiledLoss(NamedTuple):
    """A loss in the form that kernels take."""

    evaluate: Any  # fills `TermArrays`
    parameters: Array  # fields of the loss, such as the power of Tweedie's deviance, shape (r,)
    is_coupled: bool  # whether the second derivative is ``diag(u) - u u^T`` and not ``diag(d)``
    has_width: bool  # whether `evaluate` replaces the scores by the width column


def compiled_loss(loss: Loss) -> CompiledLoss | None:
    """Compile a loss at its first use; None if there is no compiled function for it."""
    kind = type(loss)
    if kind not in _COMPILED:
        return None
    parameters = np.array(astuple(cast(Any, loss)), dtype=np.float64)
    evaluate = _callback(_COMPILED[kind])
    return CompiledLoss(evaluate, parameters, kind is MultinomialLoss, kind is HuberLoss)


@functools.cache
def _callback(function: Callable[..., None]) -> Any:
    return callback(function, SIGNATURE)


def row_terms(
    loss: Loss, allocate: Callable[..., Array] = np.empty
) -> Callable[[Array, NDArray[np.generic], int], LossTerms]:
    """Return a function like `Loss.evaluate`, compiled if there is one for this loss.

    Each call may overwrite the terms that the last call returned. ``allocate`` makes their
    memory, given a shape and a dtype.
    """
    known = compiled_loss(loss)
    return loss.evaluate if known is None else _RowTerms(known, allocate)


class _RowTerms:
    """Evaluates a loss, always in the same memory.

    Dask's workers return freed memory to the system at once. Getting it back would take as long as
    computing the losses.
    """

    def __init__(self, loss: CompiledLoss, allocate: Callable[..., Array]) -> None:
        self._loss, self._allocate = loss, allocate
        self._rows, self._outputs = np.empty((2, 0)), np.empty((3, 0))

    def __call__(self, scores: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        loss, n_rows, n_outputs = self._loss, *scores.shape
        if self._outputs.shape[1] < n_rows * n_outputs or self._rows.shape[1] < n_rows:
            self._rows = self._allocate((2, n_rows), np.float64)
            self._outputs = self._allocate((3, n_rows * n_outputs), np.float64)
        losses, values = self._rows[:, :n_rows]
        by_output, residuals, curvatures = (
            numbers[: n_rows * n_outputs].reshape(n_outputs, n_rows) for numbers in self._outputs
        )
        by_output[...], values[...] = scores.T, target
        terms = TermArrays(losses, residuals, curvatures)
        _caller()(loss.evaluate, by_output, values, loss.parameters, terms)
        width_column = by_output[0] if loss.has_width else None
        if order == 1:
            return LossTerms(losses, residuals.T, None, None, width_column)
        coupling = curvatures.T if loss.is_coupled else None
        return LossTerms(losses, residuals.T, curvatures.T, coupling, width_column)


@functools.cache
def _caller() -> Any:
    return compiled(_call, types.void(types.FunctionType(SIGNATURE), *SIGNATURE.args))


def _call(
    evaluate: Any, scores: Array, target: Array, parameters: Array, terms: TermArrays
) -> None:
    evaluate(scores, target, parameters, terms)


@inlined
def _bits_of(x: float) -> Any:
    return np.float64(x).view(np.int64)


@inlined
def _number_of(bits: int) -> Any:
    return np.int64(bits).view(np.float64)


# These comparisons keep a NaN.


@inlined
def _between(x: float, least: float, most: float) -> float:
    x = least if x < least else x
    return most if x > most else x


@inlined
def _positive(x: float) -> float:
    return 0.0 if x < 0.0 else x


@inlined
def _exp(x: float) -> Any:
    """Exponential with an error of about one unit in the last place; clips x at -708 and 709."""
    x = _between(x, -708.0, 709.0)
    shifted = x * _LOG2_E + _ROUNDER
    power = _number_of((_bits_of(shifted) << 52) + _BITS_OF_ONE)
    whole = shifted - _ROUNDER
    r = (x - whole * _LN2_HIGH) - whole * _LN2_LOW
    # The series is evaluated in independent parts, which a CPU can compute at the same time.
    r2 = r * r
    r4 = r2 * r2
    a = (0.5 + r * (1.0 / 6.0)) + r2 * (1.0 / 24.0 + r * (1.0 / 120.0))
    b = (1.0 / 720.0 + r * (1.0 / 5040.0)) + r2 * (1.0 / 40320.0 + r * (1.0 / 362880.0))
    c = (1.0 / 3628800.0 + r * (1.0 / 39916800.0)) + r2 * (
        1.0 / 479001600.0 + r * (1.0 / 6227020800.0)
    )
    return (1.0 + (r + r2 * ((a + r4 * b) + (r4 * r4) * c))) * power


@inlined
def _twice_artanh(s: float) -> Any:
    """``log((1 + s) / (1 - s))`` for s up to 1/3."""
    u = s * s
    u2 = u * u
    u4 = u2 * u2
    u8 = u4 * u4
    a = (1.0 + u * (1.0 / 3.0)) + u2 * (1.0 / 5.0 + u * (1.0 / 7.0))
    b = (1.0 / 9.0 + u * (1.0 / 11.0)) + u2 * (1.0 / 13.0 + u * (1.0 / 15.0))
    c = (1.0 / 17.0 + u * (1.0 / 19.0)) + u2 * (1.0 / 21.0 + u * (1.0 / 23.0))
    d = (1.0 / 25.0 + u * (1.0 / 27.0)) + u2 * (1.0 / 29.0 + u * (1.0 / 31.0))
    return 2.0 * s * ((a + u4 * b) + u8 * ((c + u4 * d) + u8 * (1.0 / 33.0)))


@inlined
def _log(x: float) -> Any:
    """Logarithm of a positive number with an error of about one unit in the last place."""
    is_tiny = x < _LEAST_NORMAL
    bits = _bits_of(x * 18014398509481984.0 if is_tiny else x)
    exponent = (bits - _BITS_OF_SQRT_HALF) >> 52
    m = _number_of(bits - (exponent << 52))
    power = _number_of(exponent + _BITS_OF_ROUNDER) - _ROUNDER
    power = power - 54.0 if is_tiny else power
    series = _twice_artanh((m - 1.0) / (m + 1.0))
    return power * _LN2_HIGH + (series + power * _LN2_LOW)


@inlined
def _log1p(x: float) -> Any:
    """``log(1 + x)`` for x >= 0; small x keep their digits."""
    sum_ = 1.0 + x
    return _log(sum_) + (x - (sum_ - 1.0)) / sum_


def _squared(scores: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, residuals, curvatures = terms
    for i in range(len(target)):
        residual = scores[0, i] - target[i]
        losses[i] = 0.5 * (residual * residual)
        residuals[0, i] = residual
        curvatures[0, i] = 1.0


def _logistic(scores: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, residuals, curvatures = terms
    # Written with the margin, nothing cancels for confident and correct scores.
    for i in range(len(target)):
        losses[i] = _exp(-abs(scores[0, i]))
    for i in range(len(target)):
        sign = 1.0 - 2.0 * target[i]
        wrong = sign * scores[0, i]
        tail = losses[i]
        # One division serves for two, as divisions are slow. log(1 + t) = 2 artanh(t / (2 + t)).
        one, two = 1.0 + tail, 2.0 + tail
        inverse = 1.0 / (one * two)
        near = two * inverse
        far = tail * near
        residuals[0, i] = sign * (near if wrong >= 0.0 else far)
        curvatures[0, i] = near * far
        losses[i] = _twice_artanh(tail * (one * inverse)) + _positive(wrong)


def _multinomial(scores: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, residuals, curvatures = terms
    n_outputs, n_rows = len(scores), len(target)
    top, top_class, own = scores[0, :n_rows].copy(), np.zeros(n_rows), np.zeros(n_rows)
    for k in range(1, n_outputs):
        for i in range(n_rows):
            score = scores[k, i]
            is_higher = score > top[i]
            top[i] = score if is_higher else top[i]
            top_class[i] = float(k) if is_higher else top_class[i]
    # The largest exponential is 1. It is left out of sums, as is the row's own class, so that rows
    # predicted correctly and confidently keep their digits.
    rest = np.zeros(n_rows)
    for k in range(n_outputs):
        for i in range(n_rows):
            shifted = scores[k, i] - top[i]
            power = _exp(shifted)
            curvatures[k, i] = power
            rest[i] += 0.0 if top_class[i] == float(k) else power
            own[i] = shifted if target[i] == float(k) else own[i]
    for i in range(n_rows):
        losses[i] = _log1p(rest[i]) - own[i]
        rest[i] = 1.0 / (1.0 + rest[i])
        own[i] = 0.0
    for k in range(n_outputs):
        for i in range(n_rows):
            probability = curvatures[k, i] * rest[i]
            curvatures[k, i] = probability
            residuals[k, i] = 0.0 if target[i] == float(k) else probability
            own[i] += residuals[k, i]
    for i in range(n_rows):
        residuals[int(target[i]), i] = -own[i]


def _poisson(scores: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, residuals, curvatures = terms
    for i in range(len(target)):
        z = _between(scores[0, i], -LARGEST_SCORE, LARGEST_SCORE)
        y = target[i]
        mean = _exp(z)
        losses[i] = mean - y * z + (y * _log(y if y > 0.0 else 1.0) - y)
        residuals[0, i] = mean - y
        curvatures[0, i] = mean


def _gamma(scores: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, residuals, curvatures = terms
    for i in range(len(target)):
        z = _between(scores[0, i], -LARGEST_SCORE, LARGEST_SCORE)
        y = target[i]
        ratio = y * _exp(-z)
        losses[i] = ratio - 1.0 + (z - _log(y))
        residuals[0, i] = 1.0 - ratio
        curvatures[0, i] = ratio


def _tweedie(scores: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, residuals, curvatures = terms
    above, below = 2.0 - parameters[0], parameters[0] - 1.0
    for i in range(len(target)):
        z = _between(scores[0, i], -LARGEST_SCORE, LARGEST_SCORE)
        y = target[i]
        up = _exp(above * z)
        down = y * _exp(-below * z)
        best = _exp(above * _log(y)) / (below * above) if y > 0.0 else 0.0
        losses[i] = up / above + down / below - best
        residuals[0, i] = up - down
        curvatures[0, i] = above * up + below * down


def _squared_hinge(scores: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, residuals, curvatures = terms
    n_outputs, n_rows = len(scores), len(target)
    losses[:] = 0.0
    for k in range(n_outputs):
        own_class = 1.0 if n_outputs == 1 else float(k)
        for i in range(n_rows):
            sign = 1.0 if target[i] == own_class else -1.0
            short = _positive(1.0 - sign * scores[k, i])
            losses[i] += short * short
            residuals[k, i] = -2.0 * sign * short
            curvatures[k, i] = 2.0 if short > 0.0 else 0.0


def _squared_epsilon_insensitive(
    scores: Array, target: Array, parameters: Array, terms: TermArrays
) -> None:
    losses, residuals, curvatures = terms
    epsilon = parameters[0]
    for i in range(len(target)):
        away = scores[0, i] - target[i]
        beyond = _positive(abs(away) - epsilon)
        losses[i] = beyond * beyond
        residuals[0, i] = -2.0 * beyond if away < 0.0 else 2.0 * beyond
        curvatures[0, i] = 2.0 if beyond > 0.0 else 0.0


def _huber(scores: Array, target: Array, parameters: Array, terms: TermArrays) -> None:
    losses, residuals, curvatures = terms
    lower, upper, width = parameters[0], parameters[1], parameters[2]
    within = 1.0 / width
    for i in range(len(target)):
        away = (scores[0, i] - target[i]) / width
        slope = _between(away, lower, upper)
        losses[i] = width * (slope * away - 0.5 * (slope * slope))
        residuals[0, i] = slope
        curvatures[0, i] = within if slope == away else 0.0
        scores[0, i] = -away


_COMPILED: dict[type, Callable[..., None]] = {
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
