"""The ask/tell interface of the optimizers, and their shared state.

An optimizer never evaluates the objective itself. `Optimizer.ask` returns the next point, the
caller evaluates the objective there, and `Optimizer.tell` receives the result. Each trial point of
a line search therefore takes one round. The state is plain data, so a fit can be checkpointed
between any two rounds.

The *gap* is the suboptimality, objective minus optimum; the *relative gap* is that divided by the
objective. A *term* is a feature or the intercept. In shapes, q is the number of terms, K the number
of outputs, and d = K * q the number of coordinates.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol, Self, TypeVar

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.solver import State, check_convergence
from dask_dml._utils.typing import Array

# Relative rounding error of the objective, which is a sum over all rows.
ROUNDING = 8.0 * float(np.finfo(np.float64).eps)
GramDtype = type[np.float64] | type[np.float32]


class EvaluationSpec(NamedTuple):
    """The next evaluation that an optimizer needs."""

    point: Array  # all parameters as one flat, scaled vector, shape (d,); see `Problem`
    order: int  # 1 for the value and gradient, 2 to include the Hessian
    fraction: float = 1.0  # fraction of the rows to evaluate, drawn at random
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
        is_exact = self.fraction * self.gram_fraction == 1.0 and self.gram_dtype == np.float64
        return self.order == 2 and is_exact and self.terms is None

    @property
    def description(self) -> str:
        """Text for `history_`, such as "gradient, and Hessian of 10 % of the rows"."""
        rows = "" if self.fraction == 1.0 else f" of {100.0 * self.fraction:.3g} % of the rows"
        if self.preconditioner_point is not None:
            return f"gradient{rows}, preconditioned with the Hessian's diagonal blocks"
        if self.order == 1:
            return f"gradient{rows}"
        hessian = "Hessian" if self.terms is None else f"Hessian of {len(self.terms)} terms"
        if self.gram_fraction == 1.0:
            return f"gradient and {hessian}{rows}"
        percent = 100.0 * self.fraction * self.gram_fraction
        return f"gradient{rows}, and {hessian} of {percent:.3g} % of the rows"


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The value and derivatives of the objective at one point."""

    value: float
    gradient: Array  # shape (d,)
    # The Hessian has shape (d, d). It is smaller if `EvaluationSpec.terms` selected only some
    # coefficients.
    hessian: Array | None
    # The gradient multiplied by the inverse of the preconditioner, if requested, shape (d,).
    preconditioned: Array | None = None


@dataclass(frozen=True, slots=True)
class Goal:
    """The stopping criterion, and the constants needed to bound the gap (objective - optimum)."""

    tol: float  # target for the relative gap, (objective - optimum) / |objective|
    max_iter: int  # maximum number of accepted steps
    # Limits how fast the curvature of the loss can change; see `Loss.self_concordance`. It is 0 for
    # a quadratic loss, and inf if there is no limit.
    self_concordance: float
    # For each column of X, scaled as the optimizer sees it, an upper bound on the absolute values.
    # Shape (q,).
    row_extent: Array
    # Strong convexity: at every point, the Hessian is at least ``diag(convexity)``. Shape (d,).
    convexity: Array
    smoothness: float = np.inf  # global upper bound on the Hessian's eigenvalues
    # Without a penalty, an objective below this value counts as zero. Such a problem may have no
    # minimizer, for example if the classes are separable.
    vanishing: float = 0.0
    # If the minimizer is not unique, the optimizer returns the x with the smallest norm of
    # ``norm_weights * x``. Shape (d,).
    norm_weights: Array | float = 1.0
    target_square: float = 0.0  # value of a squared loss when all predictions are zero
    # With collinear features, the coefficients can move in some directions without changing any
    # prediction. This is a basis of those directions, shape (d, m).
    null: Array | None = None
    # A second tolerance, for first-order methods. They may also stop once the penalty's strong
    # convexity proves that the relative gap is this small; see `is_gap_certified`. 0 disables it.
    tol_by_penalty: float = 0.0
    # Moving the intercepts to their optimum changes the other gradients. This is about how much
    # that adds to the bound on the gap, per unit of the intercepts' squared gradient.
    intercept_coupling: float = 0.0
    # For sparse X, `n_stored` and `implied_extent` give tighter bounds on how much a step can
    # change a raw prediction.
    n_stored: int | None = None  # maximum number of stored entries in a row
    # For each column of sparse X, the absolute value that a zero has after centering and scaling.
    # Shape (q,).
    implied_extent: Array | float = 0.0
    # The scaled feature means, if the features are not centered; see `Problem.offsets`.
    offsets: Array | None = None

    def check(
        self,
        state: S,
        remaining: float = np.inf,
        size: float = 1.0,
        *,
        is_exact: bool = False,
        obstacle: str = "",
    ) -> S:
        """Return the state with its stopping reason set, if any; see `check_convergence`.

        `remaining` is the decrease that further steps could still achieve. The optimizer has
        converged once it is at most ``tol * size``.
        """
        reason = check_convergence(
            left=remaining,
            enough=self.tol * size,
            n_iter=state.n_iter,
            max_iter=self.max_iter,
            is_exact=is_exact,
            obstacle=obstacle,
        )
        return replace(state, reason=reason)

    @property
    def is_quadratic(self) -> bool:
        """Whether the objective, apart from any L1 penalty, has the same Hessian everywhere."""
        return self.self_concordance == 0.0

    def tile_extent(self, n_coordinates: int) -> Array:
        """Repeat `row_extent` for each output, so that it has an entry for every coordinate."""
        return np.tile(self.row_extent, n_coordinates // len(self.row_extent))


@dataclass(frozen=True)
class OptimizerState(State):
    """State common to all optimizers.

    `value` and `gap` refer to `point`, and `n_iter` counts accepted steps. If the last step was
    taken without evaluating the result, `value` is an estimate from the quadratic approximation.

    Checkpoints use the field names of this class and its subclasses as keys.
    """

    point: Array  # best point so far, and the result once the optimizer has stopped, shape (d,)
    initial: float = np.inf  # objective at the starting point, on all rows or on a subsample

    @property
    def size(self) -> float:
        """The magnitude against which a decrease of the objective is measured.

        This is normally the objective itself. In a perfect fit the objective falls to zero, so the
        rounding error of its initial value serves as a floor.
        """
        return max(abs(self.value), ROUNDING * abs(self.initial))

    @property
    def is_evaluated(self) -> bool:
        """Whether `value` is known. It is not before the first round of a fit or of a stage."""
        return bool(np.isfinite(self.value))

    def accept(self, point: Array, value: float, **changes: Any) -> Self:
        """Move to `point`, whose objective is `value`.

        This counts as an iteration, unless `point` is the starting point.
        """
        if not self.is_evaluated:
            return replace(self, point=point, value=value, initial=value, **changes)
        return replace(self, point=point, value=value, n_iter=self.n_iter + 1, **changes)


S = TypeVar("S", bound=OptimizerState)


class Optimizer(Protocol[S]):
    """A minimization method, independent of the objective and of where it is evaluated."""

    @property
    def name(self) -> str: ...

    def start(self, point: Array) -> S:
        """Return the state before the first round."""

    def ask(self, state: S) -> EvaluationSpec:
        """Return the evaluation that is needed next. Call only while `state.reason` is empty."""

    def tell(self, state: S, evaluation: Evaluation) -> S:
        """Return the new state, given the evaluation that `ask` requested."""


def is_negligible(value: float, expected_decrease: float) -> bool:
    """Whether an expected decrease is smaller than the rounding error of the objective."""
    return expected_decrease <= ROUNDING * abs(value)


def subsample_tolerance(n_coordinates: int, n_rows: float) -> float:
    """Return the relative gap to which a subsample of `n_rows` rows is worth solving.

    On all rows, the subsample's optimum has a relative gap of about ``n_coordinates / n_rows``.
    The tolerance is a tenth of this sampling error.
    """
    return 0.1 * n_coordinates / n_rows
