"""`Minimizer`, which minimises a user's loss function over all rows of the data."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import field, replace
from typing import Any, Literal, Self

import numpy as np
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils import check_random_state

from dask_dml._asynchronous.topology import TrainingPlan
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery
from dask_dml._engine.local_sgd import (
    DescentProgress,
    DescentState,
    LocalDescent,
    find_max_full_steps,
)
from dask_dml._engine.query import RoundResult
from dask_dml._engine.solver import CONVERGED, MAX_ITER, NotFiniteError
from dask_dml._utils.param_validation import (
    Count,
    NotNegative,
    Positive,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.typing import Array
from dask_dml.core._custom import open_samples
from dask_dml.core._estimator import Estimator, Run, RunParameters
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.optimize._lbfgs import LBFGS
from dask_dml.optimize._objective import (
    CheckLoss,
    Curvature,
    GradientScales,
    MiniBatchSteps,
    Objective,
)

_DEFAULT_TOL = {"lbfgs": 1e-8, "sgd": 1e-5}
# SGD reduces its step size after this many epochs without progress, and stops once the step size
# has fallen to this fraction of the first.
_PATIENCE, _FINAL_FRACTION = 2, 0.01
# The default step size is half of 1 / curvature. It is capped, since a loss may have no curvature.
_MAX_LEARNING_RATE = 0.5
# SGD has diverged if the loss has grown by this factor. It is large because the loss at the start
# is known only for a few rows.
_DIVERGENCE_FACTOR = 1e12
# If the magnitudes of the features differ by more than this factor, theta is rescaled. Features far
# from zero remain nearly collinear, and can make L-BFGS stop early, so its tolerance is cut too.
_MAX_MAGNITUDE_RATIO, _BADLY_SCALED_TOL = 50.0, 1e-4


@with_parameters
class Minimizer(RunParameters, Estimator):
    """Minimises a custom loss that is a sum over rows, given its value and its gradient.

    Parameters
    ----------
    loss : callable
        ``loss(theta, X, y)`` returns the sum of the losses of some rows, and its gradient, which
        has the shape of `start`. X is a read-only float array, or a CSR matrix if the data is
        sparse or one-hot encoded. y is None if there is no target.
    start : array-like of any shape
        The initial parameters.
    solver : {"lbfgs", "sgd"}
        L-BFGS finds the exact minimum, in one round for each trial point. Stochastic gradient
        descent gets close to it, and also runs on a parameter server or among peers; see `Runtime`.
    tol : float, optional
        The relative decrease of the loss that counts as negligible. The default is 1e-8 for L-BFGS
        and 1e-5 for SGD.
    max_iter : int
        The maximum number of L-BFGS steps, or of SGD epochs.
    learning_rate : float, optional
        SGD's initial step size for the mean gradient of a mini-batch. By default it is estimated
        from the curvature at `start`. It is divided by 5 whenever the loss stops falling.
    batch_size : int
        The number of rows in each SGD step.
    local_steps : int
        The maximum number of SGD steps that a block takes before the parameters are averaged.
    check_loss : bool
        Whether to check on a few rows that the loss adds up over rows, and that the gradient agrees
        with finite differences. Turn this off for a loss with kinks.
    random_state : int, RandomState or None
        Seed for SGD's mini-batches. Synchronous fits are reproducible even if this is None.

    Attributes
    ----------
    theta_ : ndarray of float64, with the shape of `start`
    loss_ : float
        The mean loss per row: at `theta_` for L-BFGS, and during the last epoch for SGD.

    Notes
    -----
    Both solvers converge much faster on standardised features. See Nocedal & Wright 2006,
    algorithm 7.5, and Stich 2019, "Local SGD converges fast and communicates little".

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.optimize import Minimizer
    >>> def squared_error(theta, X, y):
    ...     errors = X @ theta - y
    ...     return errors @ errors / 2, X.T @ errors
    >>> X = np.random.default_rng(0).normal(size=(100, 2))
    >>> Minimizer(squared_error, start=np.zeros(2)).fit(X, X @ [2.0, -1.0]).theta_.round(3)
    array([ 2., -1.])
    """

    loss: Callable[[Any, Any, Any], Any] = field(kw_only=False)
    start: Any = field(kw_only=False)
    solver: Literal["lbfgs", "sgd"] = "lbfgs"
    tol: NotNegative | None = None
    max_iter: Count = 500
    learning_rate: Positive | None = None
    batch_size: Count = 64
    local_steps: Count = 32
    check_loss: bool = True
    random_state: Any = None

    def fit(self, X: Any, y: Any = None) -> Self:
        """Find the parameters with the lowest loss.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Samples of shape (n, p), or (n, ...).
        y : array-like, dask array, Series or DataFrame of shape (n,) or (n, T), optional
            Numbers that the loss needs for each row.

        Raises
        ------
        IncompatibleError
            If the loss function fails a check, or is not finite at `start`.
        FitError
            If SGD diverges.
        """
        self._check_arguments()
        start = np.array(self.start, np.float64)
        rows, form = open_samples(self, X, y)
        objective, theta = Objective(self.loss, start.shape, form), start.ravel()
        with self._open_run(rows) as run:
            summary = run.summarise(DataSummaryQuery(self._target_kind, run.source.feature_names))
            block, tol = int(np.argmax(run.source.row_chunks)), self._tol
            check = CheckLoss(objective, theta, block, self.check_loss)
            start_loss = run.executor.ask(check, 0).total
            if self.learning_rate is None and _is_badly_scaled(summary.total):
                scales = run.executor.ask(GradientScales(objective, theta, block), 0).total
                objective, theta = replace(objective, scales=scales), theta / scales
                tol *= _BADLY_SCALED_TOL
            if self.solver == "lbfgs":
                solver = LBFGS(objective, theta, summary.total.n_rows, tol, self.max_iter)
                state, passes = run.train(solver, run.describe("lbfgs", "custom"), summary)
                theta = state.search.point
            else:
                state = self._descend(run, summary, objective, theta, block, start_loss)
                theta, passes = state.tables.ravel(), 1.0 + state.n_iter
        self.theta_, self.loss_ = (
            (theta * objective.scales).reshape(start.shape),
            float(state.value),
        )
        self.n_iter_, self.n_passes_ = state.n_iter, passes
        if state.reason != CONVERGED:
            advice = "raise max_iter" if state.reason == MAX_ITER else "check the gradient"
            warnings.warn(
                f"Minimizer stopped before it converged ({state.reason}): standardise the "
                f"features, or {advice}",
                ConvergenceWarning,
                stacklevel=3,
            )
        return self

    @property
    def _tol(self) -> float:
        return _DEFAULT_TOL[self.solver] if self.tol is None else self.tol

    def _descend(
        self,
        run: Run,
        summary: RoundResult[Any],
        objective: Objective,
        theta: Array,
        block: int,
        start_loss: float,
    ) -> DescentState:
        n_rows, n_blocks = summary.total.n_rows, len(run.source.row_chunks)
        seed = int(check_random_state(self.random_state or 0).randint(2**31 - 1))
        batch_size = min(int(self.batch_size), max(run.source.row_chunks))
        if (eta := self.learning_rate) is None:
            # A short step across a kink would suggest an enormous curvature.
            query = Curvature(objective, theta, block, batch_size, 1e-4 if self.check_loss else 0.1)
            curvature = run.executor.ask(query, 0).total
            eta = float(np.fmin(0.5 / (curvature or 1.0), _MAX_LEARNING_RATE))
        # A short batch takes a shorter step, so the limit is in rows and not in batches.
        max_full_rows = find_max_full_steps(run.source.row_chunks, batch_size=1)
        request = MiniBatchSteps(objective, seed, batch_size, max_full_rows, theta[None, None])
        progress = DescentProgress(
            0.0, self.max_iter, _PATIENCE, True, eta, _FINAL_FRACTION * eta, self._tol
        )
        descent = LocalDescent(request, progress, self.local_steps, None, n_rows, n_blocks)
        spec = run.describe("stochastic gradient descent", "custom")
        with suppress(NotFiniteError):
            state = run.descend(descent, spec, summary)
            if state.value < _DIVERGENCE_FACTOR * max(abs(start_loss), 1.0):
                return state
        raise FitError(
            f"Minimizer's loss became NaN or enormous during SGD with learning_rate={eta:.3g}: "
            "pass a smaller one, standardise the features, or look for rows that give log(0)"
        )

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if not callable(self.loss):
            raise wrong_argument(self, "loss", "a function of (theta, X, y)", TypeError)
        start = np.asarray(self.start)
        if start.dtype.kind not in "biuf" or not start.size or not np.isfinite(start).all():
            raise wrong_argument(self, "start", "an array of finite numbers")
        if self.solver == "lbfgs" and self.learning_rate is not None:
            raise IncompatibleError(
                "Minimizer(learning_rate=...) has no effect on L-BFGS: remove it, or use "
                "solver='sgd'"
            )

    def _check_plan(self, plan: TrainingPlan, reason: str = "") -> None:
        if self.solver == "sgd":
            plan.check_sgd(type(self).__name__, self.checkpoint is not None)
        elif not plan.is_synchronous:
            raise IncompatibleError(
                f"Minimizer(solver='lbfgs') needs synchronous sums, but the runtime asks for "
                f"{plan.name}: use solver='sgd', or the default runtime"
            )


def _is_badly_scaled(summary: DataSummary) -> bool:
    # The 1 stands for any parameter that multiplies no feature, such as an intercept.
    magnitudes = np.append(np.maximum(summary.upper, -summary.lower), 1.0)
    return bool(magnitudes.max() > _MAX_MAGNITUDE_RATIO * magnitudes[magnitudes > 0.0].min())
