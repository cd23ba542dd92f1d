"""Points that a solver asks for, and the request that goes to every block."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from dask.base import tokenize
from numpy.typing import NDArray

from dask_dml._engine.data_summary import EncodedBlock, EncodedQuery
from dask_dml._engine.query import count_bytes
from dask_dml._loss.losses import Loss
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.block_sums import Statistics, sum_block
from dask_dml.linear_model._objective.column_blocks import StatisticsPhases

GramDtype = type[np.float64] | type[np.float32]


class Ask(NamedTuple):
    """The next evaluation that a solver needs."""

    point: Array  # shape (d,)
    order: int  # 1 for value and gradient, 2 for the Hessian too
    share: float = 1.0  # share of the rows to evaluate, drawn at random
    gram_share: float = 1.0  # share of those rows that the Hessian is estimated from
    # Terms that the Hessian is restricted to, in order; None for all. The point is zero in all
    # other terms.
    terms: NDArray[np.intp] | None = None
    # Precision of the Hessian's products. float32 suffices for a preconditioner.
    gram_dtype: GramDtype = np.float64
    # Point whose Hessian's diagonal blocks precondition the gradient; None for no preconditioner.
    # Shape (d,).
    preconditioner_point: Array | None = None
    draw: int = 0  # Number of the random draw. Equal numbers draw equal rows.

    @property
    def is_whole_hessian(self) -> bool:
        """Whether this asks for the exact Hessian of all rows and terms."""
        is_exact = self.share * self.gram_share == 1.0 and self.gram_dtype == np.float64
        return self.order == 2 and is_exact and self.terms is None

    @property
    def description(self) -> str:
        """Text for `history_`, such as "gradient, and Hessian of 10 % of the rows"."""
        rows = "" if self.share == 1.0 else f" of {100.0 * self.share:.3g} % of the rows"
        if self.preconditioner_point is not None:
            return f"gradient{rows}, and that times the inverse of the Hessian's diagonal blocks"
        if self.order == 1:
            return f"gradient{rows}"
        hessian = "Hessian" if self.terms is None else f"Hessian of {len(self.terms)} terms"
        if self.gram_share == 1.0:
            return f"gradient and {hessian}{rows}"
        share = 100.0 * self.share * self.gram_share
        return f"gradient{rows}, and {hessian} of {share:.3g} % of the rows"


@dataclass(frozen=True)
class Preconditioner:
    """The point and the factors that define a block-diagonal preconditioner.

    It has a block for each output and column block: the Hessian of the objective by these
    coefficients alone.
    """

    theta: Array  # coefficients at which the Hessian is taken, as in `Request`, shape (K, q)
    multiplier: float  # factor on the sum of losses
    strength: Array  # second derivatives of the penalty, shape (q,)

    @property
    def digest(self) -> str:
        """Hash of the values, by which processes recognise a preconditioner."""
        return str(tokenize(self.theta, self.multiplier, self.strength))


@dataclass(frozen=True, slots=True)
class Request(EncodedQuery[Statistics]):
    """Asks every block for the loss and its derivatives at one point, summed over the rows."""

    loss: Loss
    # Coefficients of centred columns, then the intercept if there is one, then a 0 if the loss has
    # a width, shape (K, q).
    theta: Array
    center: Array  # subtracted from the columns, shape (p,)
    # See `Ask`. Sums are scaled up to all rows; `lower_bound_factor` makes a Gram matrix of some
    # rows a lower bound.
    order: int
    share: float = 1.0
    gram_share: float = 1.0
    # Sorted columns of the Gram matrix, besides the intercept; None for all. The coefficients of
    # all other columns are zero.
    columns: NDArray[np.intp] | None = None
    gram_dtype: GramDtype = np.float64
    preconditioner: Preconditioner | None = None  # asks for the preconditioned gradient too
    draw: int = 0
    what: str = ""  # for ``history_``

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
    def answer_nbytes(self) -> int:
        n_keys = self.theta.size
        return 8 * n_keys * (n_keys if self.order == 2 else 1)
