"""Describes which sums a block is to compute."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from dask.base import tokenize
from numpy.typing import NDArray

from dask_dml._engine.solvers.protocol import GramDtype
from dask_dml._math.loss.losses import Loss
from dask_dml._utils.typing import Array


@dataclass(frozen=True)
class Preconditioner:
    """The values that define a block-diagonal preconditioner.

    There is one diagonal block for each output and column block. A diagonal block is the Hessian of
    the objective with respect to that output's coefficients for those columns.
    """

    # The coefficients at which the Hessian is evaluated, laid out as in `SumSpec.theta`.
    theta: Array
    multiplier: float  # factor applied to the summed loss
    strength: Array  # second derivatives of the penalty, shape (q,)

    @property
    def digest(self) -> str:
        """A hash of the fields, which identifies this preconditioner across processes."""
        return str(tokenize(self.theta, self.multiplier, self.strength))


@dataclass(frozen=True, slots=True)
class SumSpec:
    """Which loss and derivatives to sum, at which parameters, and over which rows."""

    loss: Loss
    # The parameters, with one row per output, shape (K, q). A row holds the coefficients of the
    # centered features, then the intercept if there is one. If the loss fits a scale parameter
    # (`loss.has_width`), the row ends with a 0 as a placeholder for that parameter.
    theta: Array
    center: Array  # subtracted from the features, shape (p,)
    # See `EvaluationSpec` for `order`, `share` (its `fraction`) and `gram_fraction`. Sums over a
    # subsample are scaled up to estimate the sums over all rows. Multiplying such an estimate of
    # the Gram matrix by `_math.matrix.sampling.lower_bound_factor` gives a lower bound on the
    # exact Gram matrix.
    order: int
    share: float = 1.0
    gram_fraction: float = 1.0
    # Sorted indices of the features to include in the Gram matrix, or None for all. The intercept
    # is always included. The coefficients of all other features must be zero.
    columns: NDArray[np.intp] | None = None
    gram_dtype: GramDtype = np.float64
    # If given, also return the preconditioned gradient.
    preconditioner: Preconditioner | None = None
