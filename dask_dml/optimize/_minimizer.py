"""`Minimizer`, which minimizes a user's loss function over all rows of the data."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import field, replace
from typing import Any, Literal, NamedTuple, Self

import numpy as np
from sklearn.exceptions import ConvergenceWarning

from dask_dml._distributed.topologies.topology import TrainingPlan
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.sgd.local_sgd import DescentProgress, LocalSGD
from dask_dml._engine.sgd.schedule import BlockSchedule
from dask_dml._engine.sgd.shortfall import ObjectiveCheck, falls_without_end, measure_outcome
from dask_dml._engine.solver import CONVERGED, MAX_ITER, NotFiniteError
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.param_validation import (
    Count,
    NotNegative,
    Positive,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.typing import Array
from dask_dml.core._custom import open_samples
from dask_dml.core._divergence import SMALL_LOSS, has_diverged
from dask_dml.core._estimator import Estimator, RunParameters, draw_seed
from dask_dml.core._run import Run
from dask_dml.core._sgd import adapt_to_blocks, explain_schedule, plan_shuffle
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.optimize._lbfgs import LBFGSSolver
from dask_dml.optimize._objective import (
    CheckLoss,
    Curvature,
    CustomObjective,
    GradientScales,
    MiniBatchSteps,
    WholeObjective,
    check_penalty,
)

_DEFAULT_TOL = {"lbfgs": 1e-8, "sgd": 1e-5}
# SGD reduces its step size after this many epochs without progress, and stops once the step size
# has fallen to this fraction of the first.
_PATIENCE = 2
_FINAL_FRACTION = 0.01
# The default step size is half of 1 / curvature. It is capped, since a loss may have no curvature.
_MAX_LEARNING_RATE = 0.5
# The curvature is measured over a short and a long step. If the first result is this many times the
# second, the short step has crossed a kink.
_SHORT_STEP = 1e-4
_LONG_STEP = 0.1
_KINK_RATIO = 10.0
_SGD_EXTRA_PASSES = 3.0  # for the data summary, and to measure the loss at the end
_SUSPICIOUS_LOSS = -1e3  # A loss below this is tested for a lower bound even if it has converged.
# If the magnitudes of the features differ by more than this factor, theta is rescaled. Features far
# from zero remain nearly collinear, and can make L-BFGS stop early, so its tolerance is cut too.
_MAX_MAGNITUDE_RATIO = 50.0
_BADLY_SCALED_TOL = 1e-4


class _Minimum(NamedTuple):
    theta: Array
    value: float
    n_iter: int
    passes: float
    warning: str  # the message of a `ConvergenceWarning`, or "" if none is due


@with_parameters
class Minimizer(RunParameters, Estimator):
    """Minimizes a custom loss that is a sum over rows, given its value and its gradient.

    Parameters
    ----------
    loss : callable
        ``loss(theta, X, y)`` returns the sum of the losses of some rows, and its gradient, which
        has the shape of `start`. X is a read-only float array, or a CSR matrix if the data is
        sparse or one-hot encoded. y is None if there is no target. If the rows have weights, the
        function also gets the keyword ``sample_weight``, and returns the weighted sums.
    start : array-like of any shape
        The initial parameters.
    penalty : callable, optional
        ``penalty(theta)`` returns a number and its gradient. It is added once to the sum of the
        losses of all rows.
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
    shuffle : bool
        Whether SGD first shuffles the rows into equal blocks. Turn this off to save the time if
        they are stored in random order. Federated data is never shuffled.
    check_loss : bool
        Whether to check on a few rows that the loss adds up over rows, and that the gradients agree
        with finite differences. Turn this off for a loss or penalty with kinks.
    random_state : int, RandomState or None
        Seed for SGD's shuffling. Synchronous fits are reproducible even if this is None.

    Attributes
    ----------
    theta_ : ndarray of float64, with the shape of `start`
    loss_ : float
        The sum of the losses and the penalty at `theta_`, divided by the total weight of the rows.

    Notes
    -----
    Both solvers converge much faster on standardized features. See Nocedal & Wright 2006,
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

    loss: Callable[..., Any] = field(kw_only=False)
    start: Any = field(kw_only=False)
    penalty: Callable[[Any], Any] | None = None
    solver: Literal["lbfgs", "sgd"] = "lbfgs"
    tol: NotNegative | None = None
    max_iter: Count = 500
    learning_rate: Positive | None = None
    batch_size: Count = 64
    local_steps: Count = 32
    shuffle: bool = True
    check_loss: bool = True
    random_state: Any = None

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Find the parameters with the lowest loss.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Samples of shape (n, p), or (n, ...).
        y : array-like, dask array, Series or DataFrame of shape (n,) or (n, T), optional
            Numbers that the loss needs for each row.
        sample_weight : array-like, dask array or Series of shape (n,), optional
            Weights that are passed on to the loss. A dataset's own weights are used by default.

        Warns
        -----
        ConvergenceWarning
            If `max_iter` is reached, or SGD is found short of the minimum. Also if it ends a little
            above `start`, which is then the result.

        Raises
        ------
        IncompatibleError
            If the loss or penalty fails a check, is not finite at `start`, or has no lower bound.
        FitError
            If SGD diverges.
        """
        self._check_arguments()
        start = np.array(self.start, np.float64)
        rows, block_format = open_samples(self, X, y, sample_weight)
        has_stored_weights = getattr(rows.origin, "sample_weight", None) is not None
        if sample_weight is not None or has_stored_weights:
            self._check_loss_takes_weights()
        seed = draw_seed(self.random_state)
        is_shuffled = self.solver == "sgd" and self.shuffle
        with self._open_run(
            rows,
            plan_shuffle=lambda source: plan_shuffle(source, seed) if is_shuffled else None,
            inputs={"the form of X": block_format},
        ) as run:
            summary = run.summarize(DataSummaryQuery(self._target_kind, run.source.feature_names))
            objective = CustomObjective(
                loss=self.loss,
                penalty=self.penalty,
                shape=start.shape,
                form=block_format,
                n_rows=summary.total.n_rows,
                total_weight=summary.total.weight,
            )
            flat_start = start.ravel()
            inspected_block = _choose_inspected_block(run)
            check_penalty(objective, flat_start, self.check_loss)
            run.run_query(CheckLoss(objective, flat_start, inspected_block, self.check_loss))

            tol = self._tol
            if self.learning_rate is None and _is_badly_scaled(summary.total):
                # The solver works on theta / scales, whose entries have more similar effects.
                scales = run.run_query(GradientScales(objective, flat_start, inspected_block))
                objective = replace(objective, scales=scales)
                flat_start = flat_start / scales
                tol *= _BADLY_SCALED_TOL
            if self.solver == "lbfgs":
                minimum = self._run_lbfgs(run, summary, objective, start=flat_start, tol=tol)
            else:
                minimum = self._run_sgd(run, summary, objective, start=flat_start, seed=seed)

            # If the loss has no lower bound, the first line search may fail without taking a step.
            may_be_unbounded = (
                bool(minimum.warning) or minimum.n_iter == 0 or minimum.value < _SUSPICIOUS_LOSS
            )
            if may_be_unbounded:
                _check_lower_bound(
                    WholeObjective(run.run_query, objective, inspected_block),
                    flat_start,
                    minimum.theta,
                )
        self.theta_ = (minimum.theta * objective.scales).reshape(start.shape)
        self.loss_ = minimum.value
        self.n_iter_ = minimum.n_iter
        self.n_passes_ = minimum.passes
        if minimum.warning:
            warn_at_call_site(minimum.warning, ConvergenceWarning)
        return self

    @property
    def _tol(self) -> float:
        return _DEFAULT_TOL[self.solver] if self.tol is None else self.tol

    def _run_lbfgs(
        self,
        run: Run,
        summary: RoundResult[DataSummary],
        objective: CustomObjective,
        start: Array,
        tol: float,
    ) -> _Minimum:
        solver = LBFGSSolver(objective, start, tol, self.max_iter)
        state, passes = run.train(solver, run.describe("lbfgs", "custom"), summary)
        return _Minimum(
            theta=state.search.point,
            value=float(state.value),
            n_iter=state.n_iter,
            passes=passes,
            warning=_describe_early_stop(state.reason),
        )

    def _run_sgd(
        self,
        run: Run,
        summary: RoundResult[DataSummary],
        objective: CustomObjective,
        start: Array,
        seed: int,
    ) -> _Minimum:
        row_chunks = summary.total.row_chunks
        schedule = BlockSchedule(row_chunks, min(int(self.batch_size), max(row_chunks)), seed)
        schedule = adapt_to_blocks(run, summary.total, schedule, self.local_steps)
        eta = self.learning_rate or self._choose_eta(run, objective, start, schedule.batch_size)
        progress = DescentProgress(
            tol=0.0,
            relative_tol=self._tol,
            max_iter=self.max_iter,
            n_iter_no_change=_PATIENCE,
            is_adaptive=True,
            eta=eta,
            min_eta=_FINAL_FRACTION * eta,
        )
        parameters = start[None, None]  # the layout of `LocalSteps.state`, for one output
        query = MiniBatchSteps(schedule=schedule, state=parameters, objective=objective)

        why = explain_schedule(run, schedule)
        spec = run.describe("stochastic gradient descent", "custom", why)
        remedy = (
            f"Pass a learning_rate below {eta:.3g}, standardize the features, or use "
            "solver='lbfgs'. Look for rows that give log(0), and make sure that the loss has a "
            "lower bound"
        )
        try:
            state = run.descend(LocalSGD(query=query, progress=progress), spec, summary)
        except NotFiniteError:
            raise FitError(f"Minimizer's loss became NaN or enormous in SGD. {remedy}") from None

        theta = state.parameters.ravel()
        outcome = measure_outcome(
            WholeObjective(run.run_query, objective, _choose_inspected_block(run)),
            start=start,
            end=theta,
            n_rows=schedule.n_rows,
            tol=0.0,
        )
        if has_diverged(outcome.value, outcome.start_value, floor=SMALL_LOSS):
            raise FitError(f"Minimizer has diverged: {outcome.compare_with_start()}. {remedy}")
        return _Minimum(
            theta=start if outcome.is_worse_than_start else theta,
            value=outcome.start_value if outcome.is_worse_than_start else outcome.value,
            n_iter=state.n_iter,
            passes=_SGD_EXTRA_PASSES + state.n_iter,
            warning=_describe_sgd_problem(outcome, state.reason, eta),
        )

    def _choose_eta(
        self, run: Run, objective: CustomObjective, start: Array, batch_size: int
    ) -> float:
        """Return the default learning rate: half of 1 / curvature at the start, up to a limit.

        The curvature is measured over a short step, or over a long one if a kink may inflate it.
        """
        block = _choose_inspected_block(run)
        over_short = run.run_query(Curvature(objective, start, block, batch_size, step=_SHORT_STEP))
        over_long = run.run_query(Curvature(objective, start, block, batch_size, step=_LONG_STEP))
        # Users turn `check_loss` off for a loss with kinks, which would fail the gradient check.
        may_have_kinks = over_short > _KINK_RATIO * over_long or not self.check_loss
        curvature = over_long if may_have_kinks else over_short
        eta = 0.5 / curvature if curvature != 0.0 else 0.5
        return float(np.fmin(eta, _MAX_LEARNING_RATE))  # NaN gives the limit too.

    def _check_loss_takes_weights(self) -> None:
        try:
            signature = inspect.signature(self.loss)
        except ValueError:  # A compiled function may have none.
            return
        try:
            signature.bind(None, None, None, sample_weight=None)
        except TypeError:
            raise IncompatibleError(
                f"the rows have a sample_weight, but Minimizer's loss takes only {signature}: "
                "define it as loss(theta, X, y, sample_weight), and return the weighted sums"
            ) from None

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if not callable(self.loss):
            raise wrong_argument(self, "loss", "a function of (theta, X, y)", TypeError)
        if not (self.penalty is None or callable(self.penalty)):
            raise wrong_argument(self, "penalty", "a function of theta, or None", TypeError)
        start = np.asarray(self.start)
        has_numbers = start.dtype.kind in "biuf" and start.size > 0
        if not (has_numbers and np.isfinite(start).all()):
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


def _choose_inspected_block(run: Run) -> int:
    """Return the largest block, on whose rows the loss function is examined."""
    return int(np.argmax(run.source.row_chunks))


def _describe_early_stop(reason: str) -> str:
    if reason == CONVERGED:
        return ""
    advice = "raise max_iter" if reason == MAX_ITER else "check the gradient"
    return (
        f"Minimizer stopped before it converged ({reason}): standardize the features, or {advice}"
    )


def _describe_sgd_problem(outcome: ObjectiveCheck, reason: str, eta: float) -> str:
    """Return the warning that the end of SGD calls for, or an empty string."""
    if outcome.is_worse_than_start:
        return (
            "Minimizer keeps its start, which SGD did not improve on: "
            f"{outcome.compare_with_start()}. Pass a learning_rate below {eta:.3g}, or use "
            "solver='lbfgs'"
        )
    if outcome.is_short_of_minimum and reason == CONVERGED:
        return (
            f"Minimizer's SGD has stopped making progress, but its loss of {outcome.value:.4g} "
            "is clearly above the minimum. Fit again with start=theta_, "
            f"try another learning_rate than {eta:.3g}, or use solver='lbfgs'"
        )
    return _describe_early_stop(reason)


def _check_lower_bound(objective: WholeObjective, start: Array, end: Array) -> None:
    """Raise an `IncompatibleError` if the objective falls without end in the fit's direction."""
    if np.any(end != start):
        direction = end - start
    else:
        # A line search that finds no minimum leaves the parameters where they were.
        _, gradient = objective.differentiate(start)
        direction = -gradient
    if falls_without_end(objective.evaluate, start, direction):
        raise IncompatibleError(
            "Minimizer's loss has no lower bound: it keeps falling in the direction that the fit "
            "took. Check its sign, since a likelihood must be negated, or add a penalty"
        )


def _is_badly_scaled(summary: DataSummary) -> bool:
    # The 1 stands for any parameter that multiplies no feature, such as an intercept.
    magnitudes = np.append(np.maximum(summary.upper, -summary.lower), 1.0)
    return bool(magnitudes.max() > _MAX_MAGNITUDE_RATIO * magnitudes[magnitudes > 0.0].min())
