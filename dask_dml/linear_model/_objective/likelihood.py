"""The sums from which standard errors are computed, and the losses that produce them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import numpy as np
from numpy.typing import NDArray
from scipy.special import gammaln, xlogy

from dask_dml._math.loss.compiled import make_loss_evaluator
from dask_dml._math.loss.losses import DevianceLoss, Loss, LossTerms
from dask_dml._utils.arrays import positive_or_one
from dask_dml._utils.typing import Array

# Samples with zero weight can have arbitrarily large raw predictions. Clipping at this value keeps
# the squares of their predicted means from overflowing.
_MAX_INFERENCE_RAW_PREDICTION = 150.0


@dataclass(frozen=True, slots=True)
class Likelihood:
    """Sums over all rows, from which an unpenalized model's standard errors are computed."""

    loss: Loss
    weight: float  # sum of the sample weights, used as the number of observations
    # Coefficients of the centered features, then the intercept if there is one, shape (K, q).
    theta: Array
    center: Array  # shape (p,)
    # The Fisher information, which is the expected Hessian of the summed loss. Its entries are
    # grouped by output, and its shape is (K * q, K * q).
    information: Array
    # Summed loss of this model and of the null model, which has no features.
    loss_sum: float
    null_loss_sum: float
    # Pearson statistic: the sum of squared residuals, each divided by its variance. It is NaN for
    # losses whose dispersion is fixed.
    pearson: float
    # The term of the log-likelihood that does not depend on the model, or NaN if it has no closed
    # form.
    constant: float


@dataclass(frozen=True, slots=True)
class ExpectedHessian(Loss):
    """Wraps a loss and replaces its hessian with the expected hessian, as in Fisher scoring.

    Standard errors do not need the gradient, so that field is reused. For the gamma and Tweedie
    losses, `LossTerms.gradient` holds the squared Pearson residuals, from which the dispersion is
    estimated.
    """

    loss: Loss

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        """Evaluate the loss, with the expected Hessian in place of the observed one.

        For a loss with a dispersion, each row's gradient is replaced by its squared Pearson
        residual, so that the intercept's gradient gives their sum.
        """
        terms = make_loss_evaluator(self.loss)(raw_prediction, target, order)
        if not self.loss.has_dispersion:
            return terms
        power = cast("DevianceLoss", self.loss).power
        mean = np.exp(
            np.clip(raw_prediction, -_MAX_INFERENCE_RAW_PREDICTION, _MAX_INFERENCE_RAW_PREDICTION)
        )
        y = target.astype(np.float64, copy=False)[:, None]
        pearson = (mean - y) ** 2 * mean**-power
        hessian = mean ** (2.0 - power) if order == 2 else None
        return terms._replace(gradient=pearson, hessian=hessian)


@dataclass(frozen=True, slots=True)
class LikelihoodConstant(Loss):
    """Wraps a loss to sum the part of the log-likelihood that does not depend on the model.

    Each row's contribution to that part is returned in `LossTerms.gradient`.
    """

    loss: Loss

    def evaluate(self, raw_prediction: Array, target: NDArray[np.generic], order: int) -> LossTerms:
        """Evaluate the loss, but replace each row's gradient by its log-likelihood constant.

        That is the term that depends only on y. The intercept's gradient then gives its sum.
        """
        terms = make_loss_evaluator(self.loss)(raw_prediction, target, order)
        y = target.astype(np.float64, copy=False)[:, None]
        if self.loss.family == "poisson":
            constant = xlogy(y, y) - y - gammaln(y + 1.0)
        else:  # This is the gamma family's constant. The result is unused for other families.
            constant = -np.log(positive_or_one(y))
        return terms._replace(gradient=constant)
