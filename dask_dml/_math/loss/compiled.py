"""Evaluates losses with the functions in `_math/kernels/loss/losses.cpp`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import astuple
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.loss.losses import (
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
from dask_dml._utils.typing import Array

_KINDS: dict[type[Loss], int] = {
    SquaredLoss: kernels.SQUARED_LOSS,
    LogisticLoss: kernels.LOGISTIC_LOSS,
    MultinomialLoss: kernels.MULTINOMIAL_LOSS,
    PoissonLoss: kernels.POISSON_LOSS,
    GammaLoss: kernels.GAMMA_LOSS,
    TweedieLoss: kernels.TWEEDIE_LOSS,
    SquaredHingeLoss: kernels.SQUARED_HINGE_LOSS,
    SquaredEpsilonInsensitiveLoss: kernels.SQUARED_EPSILON_INSENSITIVE_LOSS,
    HuberLoss: kernels.HUBER_LOSS,
}


class TermArrays(NamedTuple):
    """Output arrays of a compiled loss, for n samples."""

    losses: Array  # shape (n,)
    gradients: Array  # first derivatives, shape (K, n)
    # Second derivatives, shape (K, n). For the multinomial loss, this holds the class probabilities
    # u instead, which define each sample's hessian as ``diag(u) - u u^T``.
    hessians: Array


class CompiledLoss(NamedTuple):
    """A loss in a form that can be passed to compiled kernels."""

    kind: int  # such as `_math.kernels.SQUARED_LOSS`
    parameters: Array  # fields of the loss, such as the power of Tweedie's deviance, shape (r,)
    # True if a sample's hessian is ``diag(u) - u u^T`` (multinomial loss); False if it is diagonal.
    is_coupled: bool
    # Whether the loss has a width (scale) parameter. If so, `evaluate_loss` overwrites each raw
    # prediction z with ``(y - z) / width``.
    has_width: bool


def compiled_loss(loss: Loss) -> CompiledLoss | None:
    """Return the compiled version of a loss, or None if it has none."""
    kind = _KINDS.get(type(loss))
    if kind is None:
        return None
    parameters = np.array(astuple(cast(Any, loss)), dtype=np.float64)
    return CompiledLoss(kind, parameters, loss.is_coupled, loss.has_width)


def make_loss_evaluator(loss: Loss) -> Callable[[Array, NDArray[np.generic], int], LossTerms]:
    """Return a function equivalent to `Loss.evaluate`, using the compiled loss if there is one.

    The function reuses its output buffers, so each call may overwrite the previous result.
    """
    kernel = compiled_loss(loss)
    return loss.evaluate if kernel is None else _LossEvaluator(kernel)


class _LossEvaluator:
    """Evaluates a compiled loss, reusing the same buffers for every call.

    Dask workers return freed memory to the operating system immediately, so allocating new buffers
    for each call would take as long as computing the loss.
    """

    def __init__(self, loss: CompiledLoss) -> None:
        self._loss = loss
        self._row_buffers = np.empty((2, 0))
        self._output_buffers = np.empty((3, 0))

    def __call__(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        """Like `Loss.evaluate`, but the result views buffers that the next call overwrites."""
        loss = self._loss
        n_rows, n_outputs = raw_prediction.shape
        n_values = n_rows * n_outputs
        if self._output_buffers.shape[1] < n_values or self._row_buffers.shape[1] < n_rows:
            self._row_buffers = np.empty((2, n_rows))
            self._output_buffers = np.empty((3, n_values))
        losses, float_target = self._row_buffers[:, :n_rows]
        by_output, gradients, hessians = (
            buffer[:n_values].reshape(n_outputs, n_rows) for buffer in self._output_buffers
        )

        # The kernel takes shape (K, n). A loss with a width overwrites it with scaled residuals.
        by_output[...] = raw_prediction.T
        float_target[...] = target
        terms = TermArrays(losses, gradients, hessians)
        kernels.evaluate_loss(loss, by_output, float_target, terms)
        width_column = by_output[0] if loss.has_width else None
        hessian = hessians.T if order == 2 else None
        # A coupled kernel stores the probabilities p, and its Hessian is diag(p) - outer(p, p).
        coupling = hessian if loss.is_coupled else None
        return LossTerms(
            losses, gradients.T, hessian=hessian, coupling=coupling, width_column=width_column
        )
