"""The evaluation that a solver asks for (`Ask`), and the query sent to blocks (`Request`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from dask.base import tokenize
from numpy.typing import NDArray

from dask_dml._engine.data_summary import EncodedBlock, EncodedQuery
from dask_dml._engine.sums import count_bytes
from dask_dml._loss.losses import Loss
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.block_sums import Statistics, sum_block
from dask_dml.linear_model._objective.column_blocks import StatisticsPhases

GramDtype = type[np.float64] | type[np.float32]


class Ask(NamedTuple):
    """The next evaluation that a solver needs."""

    point: Array  # all parameters as one flat, scaled vector, shape (d,); see `Problem`
    order: int  # 1 for the value and gradient, 2 to include the Hessian
    share: float = 1.0  # fraction of the rows to evaluate, drawn at random
    gram_fraction: float = 1.0  # fraction of the evaluated rows used to estimate the Hessian
    # Sorted indices of the coefficients to compute the Hessian for, or None for all of them. All
    # other coefficients must be zero in `point`.
    terms: NDArray[np.intp] | None = None
    # Precision used to compute the Hessian. float32 is enough for a preconditioner.
    gram_dtype: GramDtype = np.float64
    # If given, the evaluation also includes the preconditioned gradient. The block-diagonal
    # `Preconditioner` is built from the Hessian at this point, which has shape (d,).
    preconditioner_point: Array | None = None

    @property
    def is_whole_hessian(self) -> bool:
        """Whether this asks for the exact Hessian, over all rows and for all coefficients."""
        is_exact = self.share * self.gram_fraction == 1.0 and self.gram_dtype == np.float64
        return self.order == 2 and is_exact and self.terms is None

    @property
    def description(self) -> str:
        """Text for `history_`, such as "gradient, and Hessian of 10 % of the rows"."""
        rows = "" if self.share == 1.0 else f" of {100.0 * self.share:.3g} % of the rows"
        if self.preconditioner_point is not None:
            return f"gradient{rows}, preconditioned with the Hessian's diagonal blocks"
        if self.order == 1:
            return f"gradient{rows}"
        hessian = "Hessian" if self.terms is None else f"Hessian of {len(self.terms)} terms"
        if self.gram_fraction == 1.0:
            return f"gradient and {hessian}{rows}"
        share = 100.0 * self.share * self.gram_fraction
        return f"gradient{rows}, and {hessian} of {share:.3g} % of the rows"


@dataclass(frozen=True)
class Preconditioner:
    """The values that define a block-diagonal preconditioner.

    There is one diagonal block for each output and column block. A diagonal block is the Hessian of
    the objective with respect to that output's coefficients for those columns.
    """

    # The coefficients at which the Hessian is evaluated, laid out as in `Request.theta`.
    theta: Array
    multiplier: float  # factor applied to the summed loss
    strength: Array  # second derivatives of the penalty, shape (q,)

    @property
    def digest(self) -> str:
        """A hash of the fields, which identifies this preconditioner across processes."""
        return str(tokenize(self.theta, self.multiplier, self.strength))


@dataclass(frozen=True, slots=True)
class Request(EncodedQuery[Statistics]):
    """Query for the loss and its derivatives at one point, summed over each block's rows."""

    loss: Loss
    # The parameters, with one row per output, shape (K, q). A row holds the coefficients of the
    # centered features, then the intercept if there is one. If the loss fits a scale parameter
    # (`loss.has_width`), the row ends with a 0 as a placeholder for that parameter.
    theta: Array
    center: Array  # subtracted from the features, shape (p,)
    # See `Ask` for `order`, `share` and `gram_fraction`. Sums over a subsample are scaled up to
    # estimate the sums over all rows. Multiplying such an estimate of the Gram matrix by
    # `_matrix.sampling.lower_bound_factor` gives a lower bound on the exact Gram matrix.
    order: int
    share: float = 1.0
    gram_fraction: float = 1.0
    # Sorted indices of the features to include in the Gram matrix, or None for all. The intercept
    # is always included. The coefficients of all other features must be zero.
    columns: NDArray[np.intp] | None = None
    gram_dtype: GramDtype = np.float64
    # If given, also return the preconditioned gradient.
    preconditioner: Preconditioner | None = None
    what: str = ""  # description shown in ``history_``

    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> Statistics:
        return sum_block(self, block)

    def finish(self, total: Statistics) -> Statistics:
        return total.with_gram()

    def phases(self, edges: tuple[int, ...]) -> StatisticsPhases:
        return StatisticsPhases(self, edges)

    @property
    def label(self) -> str:
        return "hessian" if self.order == 2 else "gradient"

    @property
    def nbytes(self) -> int:
        return count_bytes((self.theta, self.center, self.columns))

    @property
    def result_nbytes(self) -> int:
        n_keys = self.theta.size
        return 8 * n_keys * (n_keys if self.order == 2 else 1)
