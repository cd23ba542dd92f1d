"""The losses and sums of a block in plain NumPy, as a reference for the compiled ones."""

from __future__ import annotations

from functools import partial

import numpy as np
from scipy.special import xlogy

from dask_dml._engine.data_summary import EncodedBlock
from dask_dml._engine.solvers.linear_sums.block_sums import sum_by_blas
from dask_dml._math.kernels import MAX_RAW_PREDICTION
from dask_dml._math.loss.compiled import make_loss_evaluator
from dask_dml._math.loss.losses import (
    GammaLoss,
    HuberLoss,
    LogisticLoss,
    LossTerms,
    MultinomialLoss,
    PoissonLoss,
    SquaredEpsilonInsensitiveLoss,
    SquaredHingeLoss,
    SquaredLoss,
    TweedieLoss,
)


def evaluate(loss, scores, target, order):
    """Return the terms of a loss as fits compute them."""
    return make_loss_evaluator(loss)(scores, target, order)


def reference_statistics(request, X, target, weight):
    """Compute the sums of a block with NumPy alone."""
    evaluate = partial(_REFERENCES[type(request.loss)], request.loss)
    return sum_by_blas(evaluate, request, EncodedBlock(X, target, weight))


def _logistic(loss, scores, target, order):
    # Written with the margin, nothing cancels for confident and correct scores.
    sign = 1.0 - 2.0 * target.astype(np.float64, copy=False)[:, None]
    wrong = sign * scores
    tail = np.abs(wrong)
    np.negative(tail, out=tail)
    np.exp(tail, out=tail)
    near = 1.0 / (1.0 + tail)
    far = tail * near
    residual = np.where(wrong >= 0.0, near, far)
    residual *= sign
    np.log1p(tail, out=tail)
    tail += np.maximum(wrong, 0.0, out=wrong)
    curvature = np.multiply(near, far, out=far) if order == 2 else None
    return LossTerms(tail[:, 0], residual, curvature, None)


def _multinomial(parameters, scores, target, order):
    rows = np.arange(len(scores))
    y = target.astype(np.intp, copy=False)
    top = scores.argmax(axis=1)
    shifted = scores - scores[rows, top, None]
    own = shifted[rows, y]
    np.exp(shifted, out=shifted)
    # The largest exponential is 1. It is left out of sums, as is the row's own class, so that
    # rows predicted correctly and confidently keep their digits.
    shifted[rows, top] = 0.0
    rest = shifted.sum(axis=1)
    loss = np.log1p(rest) - own
    shifted[rows, top] = 1.0
    shifted /= (1.0 + rest)[:, None]
    residual = shifted.copy() if order == 2 else shifted
    residual[rows, y] = 0.0
    residual[rows, y] = -residual.sum(axis=1)
    if order == 2:
        return LossTerms(loss, residual, shifted, shifted)
    return LossTerms(loss, residual, None, None)


def _squared(parameters, scores, target, order):
    residual = scores - target.astype(np.float64, copy=False)[:, None]
    loss = 0.5 * residual[:, 0] ** 2
    curvature = np.ones_like(residual) if order == 2 else None
    return LossTerms(loss, residual, curvature, None)


def _poisson(parameters, scores, target, order):
    z = np.clip(scores, -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION)
    y = target.astype(np.float64, copy=False)
    mean = np.exp(z)
    loss = mean[:, 0] - y * z[:, 0] + (xlogy(y, y) - y)
    return LossTerms(loss, mean - y[:, None], mean if order == 2 else None, None)


def _gamma(parameters, scores, target, order):
    z = np.clip(scores, -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION)
    y = target.astype(np.float64, copy=False)
    ratio = y[:, None] * np.exp(-z)
    loss = ratio[:, 0] - 1.0 + (z[:, 0] - np.log(y))
    return LossTerms(loss, 1.0 - ratio, ratio if order == 2 else None, None)


def _tweedie(parameters, scores, target, order):
    p = parameters.power
    z = np.clip(scores, -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION)
    y = target.astype(np.float64, copy=False)
    up = np.exp((2.0 - p) * z)
    down = y[:, None] * np.exp((1.0 - p) * z)
    best = y ** (2.0 - p) / ((p - 1.0) * (2.0 - p))
    loss = up[:, 0] / (2.0 - p) + down[:, 0] / (p - 1.0) - best
    curvature = (2.0 - p) * up + (p - 1.0) * down if order == 2 else None
    return LossTerms(loss, up - down, curvature, None)


def _squared_hinge(loss, scores, target, order):
    y = target.astype(np.intp, copy=False)
    own = y[:, None] == np.arange(scores.shape[1]) if scores.shape[1] > 1 else y[:, None] == 1
    sign = np.where(own, 1.0, -1.0)
    short = np.maximum(1.0 - sign * scores, 0.0)
    curvature = np.where(short > 0.0, 2.0, 0.0) if order == 2 else None
    return LossTerms((short * short).sum(axis=1), -2.0 * sign * short, curvature, None)


def _squared_epsilon_insensitive(loss, scores, target, order):
    away = scores - target.astype(np.float64, copy=False)[:, None]
    beyond = np.maximum(np.abs(away) - loss.epsilon, 0.0)
    curvature = np.where(beyond > 0.0, 2.0, 0.0) if order == 2 else None
    return LossTerms(beyond[:, 0] ** 2, 2.0 * np.sign(away) * beyond, curvature, None)


def _huber(parameters, scores, target, order):
    away = scores - target.astype(np.float64, copy=False)[:, None]
    away /= parameters.width
    slope = np.clip(away, parameters.lower, parameters.upper)
    loss = parameters.width * (slope * away - 0.5 * slope**2)
    curvature = np.where(slope == away, 1.0 / parameters.width, 0.0) if order == 2 else None
    return LossTerms(loss[:, 0], slope, curvature, None, -away[:, 0])


_REFERENCES = {
    LogisticLoss: _logistic,
    MultinomialLoss: _multinomial,
    SquaredLoss: _squared,
    PoissonLoss: _poisson,
    GammaLoss: _gamma,
    TweedieLoss: _tweedie,
    SquaredHingeLoss: _squared_hinge,
    SquaredEpsilonInsensitiveLoss: _squared_epsilon_insensitive,
    HuberLoss: _huber,
}
