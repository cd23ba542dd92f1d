"""Linear models fitted by stochastic gradient descent, with support for incremental learning."""

from __future__ import annotations

import math
import time
from dataclasses import field, replace
from functools import partial
from importlib import import_module
from numbers import Integral, Real
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np
from numpy.typing import ArrayLike
from scipy.special import expit
from sklearn.base import is_classifier
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils.metaestimators import available_if

from dask_dml._data.blocks.block_source import Source, has_csr_blocks
from dask_dml._data.blocks.shuffle.plan import ShufflePlan
from dask_dml._data.inputs.rows import open_rows
from dask_dml._distributed.topologies.topology import TrainingPlan
from dask_dml._engine.data_summary import DataSummary, EncodeTarget
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.sgd.local_sgd import DescentProgress, LocalSGD
from dask_dml._engine.sgd.schedule import BlockSchedule
from dask_dml._engine.sgd.shortfall import ObjectiveCheck, measure_change, measure_outcome
from dask_dml._engine.solver import MAX_ITER, NotFiniteError
from dask_dml._faults.fault_events import TOO_FAR, FaultEvent
from dask_dml._math import kernels
from dask_dml._math.matrix.keyed import KeyedValues, Keys, spread
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import (
    Interval,
    check_partial_fit_first_call,
    validate_params_like,
)
from dask_dml._utils.param_validation import no_effect, with_parameters
from dask_dml._utils.typing import Array
from dask_dml.core._divergence import has_diverged
from dask_dml.core._estimator import Estimator, draw_seed
from dask_dml.core._run import Run
from dask_dml.core._sgd import adapt_to_blocks, explain_schedule, plan_shuffle
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model._base import LinearClassifier, LinearEstimator, LinearRegressor
from dask_dml.linear_model._objective.local_steps import (
    LinearObjective,
    LinearSteps,
)
from dask_dml.linear_model._objective.sparse_steps import SparseSteps, prepare_blocks
from dask_dml.linear_model._objective.step_rule import HESSIANS, LOSSES, SCHEDULES, StepRule

_OUR_CONSTRAINTS = {
    "batch_size": [Interval(Integral, 1, None, closed="left")],
    "momentum": [Interval(Real, 0, 1, closed="left")],
    "local_steps": [Interval(Integral, 1, None, closed="left"), None],
}
_SHORTER_STEPS = (
    "Scale the features, as with StandardScaler. If they are scaled, use learning_rate='adaptive' "
    "with a smaller eta0"
)
_PASSIVE_AGGRESSIVE = ("pa1", "pa2")
_DRIVER_COPIES = 10  # The driver holds about this many arrays of the state's size.
# Sparse blocks have gains, and raise their rate only to this fraction of the stable one. More
# would make frequent features noisy, and a squared loss diverge on long rows.
_SPARSE_RAISE = 0.05
# The hinge's gradient stays large near the minimum, so the same raise would leave more noise.
_SPARSE_HINGE_RAISE = _SPARSE_RAISE / 8
# Every row moves the intercept, so a rate that suits rare features would leave it noisy. On sparse
# blocks it averages over at least this many rows. scikit-learn always divides its rate by as much.
_INTERCEPT_ROWS = 100
# A fit has diverged if its loss has grown by these factors. Some fits are noisy by design: a
# passive-aggressive step fits the last row, and on small data a classifier's default rate inflates
# the scores while their signs are good, unless the features are unscaled. One epoch on a small
# batch is noisier still.
_MAX_GROWTH = 2.0
_MAX_NOISY_GROWTH = 1e3
_MAX_UNSCALED_GROWTH = 10.0
_MAX_BATCH_GROWTH = 1e2
_MAX_NOISY_BATCH_GROWTH = 1e4
_MAX_SCALED_SIZE = 30.0  # the root mean square of a feature
_FEW_ROWS = 32  # The loss of fewer rows often doubles by chance.


class _Descent(NamedTuple):
    """A run of SGD. Its queries only hold the parameters, step number and rule before and after."""

    summary: DataSummary
    encoder: EncodeTarget
    initial: LinearSteps
    final: LinearSteps
    progress: DescentProgress


def _list_terms(columns: Keys | None, n_features: int) -> Keys:
    """Return some columns, or all for None, followed by the intercept."""
    return np.arange(n_features + 1) if columns is None else np.append(columns, n_features)


@with_parameters
class _StochasticDescent(LinearEstimator):
    """Base class for the estimators fitted by stochastic gradient descent.

    Parameters
    ----------
    penalty : {"l2", "l1", "elasticnet"} or None
    alpha : float
        Strength of the penalty. The "optimal" learning rate also depends on it.
    l1_ratio : float
        The elastic-net mixing parameter. Only used if ``penalty="elasticnet"``.
    max_iter : int
        Maximum number of epochs (passes over the training data).
    tol : float or None
        Training stops when the objective has not improved on its best value by at least `tol` for
        `n_iter_no_change` consecutive epochs. If None, it runs for `max_iter` epochs. Unlike in
        scikit-learn, all classes stop together.
    shuffle : bool
        Whether to shuffle the samples into equal blocks before `fit`, and within each block in
        every epoch. `partial_fit` and federated data are shuffled only within blocks.
    epsilon : float
        Threshold of the "huber", "epsilon_insensitive" and "squared_epsilon_insensitive" losses.
    random_state : int, RandomState or None
        Seed for shuffling. Results are reproducible even if this is None.
    learning_rate : {"optimal", "constant", "invscaling", "adaptive", "pa1", "pa2"}
        The learning rate schedule. "optimal" is ``1 / (alpha * (t + t0))``, "constant" is `eta0`,
        and "invscaling" is ``eta0 / t**power_t``. "adaptive" starts at `eta0` and divides it by 5
        whenever the objective stops improving. "pa1" and "pa2" use passive-aggressive updates.
        Unlike in scikit-learn, if there are several blocks, t0 is large enough for stable steps,
        and "adaptive" counts a fall of ``tol / n_iter_no_change`` in an epoch as an improvement.
    eta0 : float
        The initial learning rate. Blocks that are averaged take larger steps, so that a small rate
        gets as far as in scikit-learn. They do not if the rate is nearly unstable, late in the fit,
        or if the blocks differ. An epoch then makes less progress, with less noise.
    power_t : float
    early_stopping : bool
        Whether to set aside `validation_fraction` of the samples, and stop based on the validation
        loss instead of the objective. Unlike in scikit-learn, the loss is used rather than the
        score, and the split is not stratified.
    validation_fraction : float
    n_iter_no_change : int
    warm_start : bool
        Whether to start from the coefficients of the previous fit.
    average : bool or int
        If True, the fitted parameters are averaged over all steps. If an integer, averaging starts
        at that step.
    batch_size : int
        Number of samples whose gradients are averaged in each step.
    momentum : float
        Fraction of the previous step that is added to the next one. Must be below 1. Momentum
        updates every coefficient at every step, so use larger batches with sparse data.
    local_steps : int, optional
        Number of steps that each block takes before the blocks' parameters are averaged. The
        default is a whole epoch, or 20 if the blocks differ and are not shuffled.
    checkpoint : Checkpoint, path, URL or None
        See `LogisticRegression`. SGD among peers cannot write checkpoints.

    Attributes
    ----------
    n_iter_ : int
        Number of epochs run by the last call to `fit` or `partial_fit`.
    t_ : float
        Number of steps so far, plus 1.
    gap_ : float
        Always NaN.
    """

    penalty: str | None = "l2"
    alpha: float = 0.0001
    l1_ratio: float | None = 0.15
    max_iter: int = 1000
    tol: float | None = 1e-3  # type: ignore[assignment]
    shuffle: bool = True
    verbose: Any = no_effect(0)
    epsilon: float = 0.1
    random_state: Any = None
    eta0: float = 0.01
    early_stopping: bool = False
    validation_fraction: float = 0.1
    n_iter_no_change: int = 5
    warm_start: bool = False
    average: bool | int = False
    batch_size: int = 1
    momentum: float = 0.0
    local_steps: int | None = None

    loss: str
    learning_rate: str
    power_t: float
    solver: ClassVar[str] = "auto"  # type: ignore[misc]
    _fitted = ("coef", "intercept", "t")
    _margin_loss: ClassVar[str]  # the only loss that supports the "pa1" and "pa2" schedules

    def fit(  # type: ignore[override]
        self,
        X: Any,
        y: Any = None,
        coef_init: Any = None,
        intercept_init: Any = None,
        sample_weight: Any = None,
    ) -> Self:
        """Fit the model with stochastic gradient descent.

        Parameters
        ----------
        X, y, sample_weight
            Training data. See `LogisticRegression.fit`, which also lists the exceptions.
        coef_init : array-like of shape (n_outputs, n_features), optional
            Initial coefficients.
        intercept_init : array-like of shape (n_outputs,), optional
            Initial intercepts.

        Raises
        ------
        DataError
            If the fit diverges, as it does on features that are far from standardized.

        Warns
        -----
        ConvergenceWarning
            If noise leaves the objective somewhat above the start. Unless `tol` is None, also
            if `max_iter` is reached, or if the objective is found to be 2 % above its minimum.
        DataWarning
            If the blocks differ, and their rows are not shuffled.
        """
        self._check_arguments()
        inputs = {"coef_init": coef_init, "intercept_init": intercept_init}
        if self._is_warm():
            coef_init = self.coef_ if coef_init is None else coef_init
            intercept_init = self.intercept_ if intercept_init is None else intercept_init
        rows = open_rows(X, y, sample_weight)
        seed = draw_seed(self.random_state)

        def plan_shuffle_if_wanted(source: Source) -> ShufflePlan | None:
            return plan_shuffle(source, seed) if self.shuffle else None

        with self._open_run(rows, plan_shuffle=plan_shuffle_if_wanted, inputs=inputs) as run:
            descent = self._descend(run, seed, coef=coef_init, intercept=intercept_init)
            outcome, check_passes = self._measure_outcome(
                run, descent.summary, descent.initial, descent.final
            )
            if outcome is not None and outcome.is_worse_than_start:
                self._refuse_divergence(run, descent, self._choose_max_growth(descent.summary))
                check_passes += 1
        self._set_result(descent)
        self.n_passes_ += check_passes
        if message := self._compose_warning(outcome, descent.progress.reason):
            warn_at_call_site(message, ConvergenceWarning)
        return self

    def _partial_fit(self, X: object, y: object, sample_weight: object) -> Self:
        """Run one epoch on new data, continuing from the current state."""
        is_new = not hasattr(self, "coef_")
        if is_new:
            rows = open_rows(X, y, sample_weight)
            coef = None
            intercept = None
        else:
            rows = self._open_rows(X, y, sample_weight)  # also checks the features
            coef = self.coef_
            intercept = self.intercept_
        seed = draw_seed(self.random_state)
        with self._open_run(rows, inputs={"coef_ before partial_fit": [coef]}) as run:
            if not is_new:
                self._feature_schema.check_width(len(run.source.feature_names))
            descent = self._descend(run, seed, coef=coef, intercept=intercept, is_partial=True)
            is_noisy = self._is_noisy or descent.summary.n_rows < _FEW_ROWS
            growth = _MAX_NOISY_BATCH_GROWTH if is_noisy else _MAX_BATCH_GROWTH
            # The loss that the steps have seen is known already, and spares most calls a pass.
            is_suspect = descent.progress.objectives[-1] > growth
            needs_check = is_suspect and self.loss != "perceptron"
            if needs_check:
                self._refuse_divergence(run, descent, growth, floor=1.0)
        self._set_result(descent)
        self.n_passes_ += int(needs_check)
        return self

    @property
    def _is_noisy(self) -> bool:
        return is_classifier(self) or self.learning_rate in _PASSIVE_AGGRESSIVE

    def _choose_max_growth(self, summary: DataSummary) -> float:
        if not self._is_noisy:
            return _MAX_GROWTH
        are_unscaled = np.any(summary.mean**2 + summary.variance > _MAX_SCALED_SIZE**2)
        return _MAX_UNSCALED_GROWTH if are_unscaled else _MAX_NOISY_GROWTH

    def _refuse_divergence(
        self, run: Run, descent: _Descent, growth: float, floor: float = 0.0
    ) -> None:
        """Raise if the loss has doubled, and is ``growth`` times that of a constant model.

        The start alone does not tell, since a warm one may have almost no loss, or a huge one.
        This takes a pass. See `has_diverged` for ``floor``.
        """
        summary = descent.summary
        final = descent.final
        constant = np.zeros_like(final.theta)
        if self.fit_intercept and not is_classifier(self) and summary.target_moments.scatter:
            constant[:, -1] = summary.target_moments.mean
        rule = final.rule.for_loss_only()
        objective = LinearObjective(run.run_query, summary, rule, final.class_weight)
        with np.errstate(all="ignore"):
            losses = objective.evaluate([descent.initial.theta, constant, final.theta])
        start_loss, constant_loss, loss = losses.tolist()
        start_growth = growth if summary.n_rows < _FEW_ROWS else _MAX_GROWTH
        has_grown = has_diverged(loss, start_loss, start_growth, floor)
        if has_grown and has_diverged(loss, constant_loss, growth, floor):
            raise DataError(
                f"{type(self).__name__} has diverged: its loss is {loss:.4g}, and was "
                f"{start_loss:.4g} at the start. {_SHORTER_STEPS}"
            )

    def _descend(
        self,
        run: Run,
        seed: int,
        coef: ArrayLike | None,
        intercept: ArrayLike | None,
        is_partial: bool = False,
    ) -> _Descent:
        """Run the epochs, starting from `coef` and `intercept`, or from zeros if they are None.

        For `partial_fit`, this runs one epoch, and continues from the last call's step and state.
        """
        is_sparse = has_csr_blocks(run.source)
        summary_round = self._summarize_data(run, is_narrowed=is_sparse)
        summary: DataSummary = summary_round.total
        class_weight, encoder = self._encode(summary, is_partial)
        n_outputs = len(class_weight)
        n_features = len(run.source.feature_names)
        n_arrays = 1 + sum(map(bool, [self.average, self._effective_l1_ratio, self.momentum]))
        n_trained = n_arrays * n_outputs * len(summary.mean)
        self._check_model_fits(run, n_outputs, n_trained, _DRIVER_COPIES)
        theta = self._initial_parameters((n_outputs, n_features), coef, intercept)
        last_state = self._recall_state(theta) if is_partial else None

        run.executor.derive(encoder)
        min_share = 0.0
        if is_sparse:
            nonzero_terms = (theta if last_state is None else last_state).keys
            summary, min_share = prepare_blocks(
                run, summary, nonzero_terms[nonzero_terms < n_features]
            )
        schedule = self._make_schedule(run, summary, seed, min_share)
        rule = self._step_rule(summary, schedule, class_weight)
        terms = _list_terms(summary.columns, n_features)
        step_number = self.t_ if is_partial and hasattr(self, "t_") else 1.0
        state = rule.initial_state(theta.take(terms), step_number)
        if last_state is not None and len(last_state.values) == len(state):
            state = last_state.take(terms)
            if rule.absolute:  # New columns are due as much as if they had been there, but empty.
                is_new = ~np.isin(terms, last_state.keys, assume_unique=True)
                l1_due = state[rule.l1_index]
                l1_due[:, is_new] = l1_due[:, -1:]
        # Each round's query starts at the step where the previous one stopped, hence `stop`.
        initial = LinearSteps(
            schedule=schedule, state=state, stop=step_number, rule=rule, class_weight=class_weight
        )
        query = SparseSteps.from_dense(initial) if is_sparse else initial
        final, progress = self._run_epochs(
            run, query, summary_round, 1 if is_partial else self.max_iter
        )
        return _Descent(summary, encoder, initial, final, progress)

    def _run_epochs(
        self, run: Run, query: LinearSteps, summary: RoundResult[DataSummary], max_iter: int
    ) -> tuple[LinearSteps, DescentProgress]:
        is_adaptive = self.learning_rate == "adaptive"
        is_parallel = np.count_nonzero(query.schedule.row_chunks) > 1
        # An average of blocks recovers slowly from long steps, and a lower rate would end that. So
        # the rate stays while the objective falls by `tol` in `n_iter_no_change` epochs together.
        n_epochs_per_tol = self.n_iter_no_change if is_adaptive and is_parallel else 1
        progress = DescentProgress(
            tol=run.tol / n_epochs_per_tol,
            max_iter=max_iter,
            n_iter_no_change=self.n_iter_no_change,
            is_adaptive=is_adaptive,
            forgets_first_epoch=len(query.schedule.divide_epoch(0, query.stop)) > 1,
            eta=float(self.eta0),
        )
        why = explain_schedule(run, query.schedule)
        spec = run.describe("stochastic gradient descent", self.loss, why)
        try:
            result = run.descend(LocalSGD(query=query, progress=progress), spec, summary)
        except NotFiniteError as error:
            raise DataError(str(error)) from None
        final = replace(query, state=result.parameters, stop=result.step)
        return final.to_dense() if isinstance(final, SparseSteps) else final, result.progress

    def _initial_parameters(
        self, shape: tuple[int, int], coef: ArrayLike | None, intercept: ArrayLike | None
    ) -> KeyedValues:
        """Return the initial coefficients, followed by the intercepts; both default to 0."""
        n_outputs, n_features = shape
        given_coef = np.zeros((n_outputs, 0))
        given_intercept = np.zeros(n_outputs)
        if coef is not None:
            given_coef = self._reshape_initial("coef_init", coef, shape)
        if intercept is not None:
            given_intercept = self._reshape_initial("intercept_init", intercept, (n_outputs,))
        nonzero = KeyedValues.of(given_coef)
        values = np.column_stack([nonzero.values, given_intercept])
        return KeyedValues(_list_terms(nonzero.keys, n_features), values)

    def _recall_state(self, theta: KeyedValues) -> KeyedValues | None:
        """Return the last call's state, with its momentum and averages, if it still applies."""
        last: LinearSteps | None = getattr(self, "_last_steps", None)
        if last is None or last.rule.average_from != float(self.average):
            return None
        terms = _list_terms(self._last_columns, self.n_features_in_)
        has_other_terms = not np.isin(theta.keys, terms, assume_unique=True).all()
        if has_other_terms or not np.array_equal(theta.take(terms), last.theta):
            return None  # The user has changed `coef_` or `intercept_`.
        return KeyedValues(terms, last.state)

    def _make_schedule(
        self, run: Run, summary: DataSummary, seed: int, min_share: float
    ) -> BlockSchedule:
        validation_fraction = self.validation_fraction if self.early_stopping else 0.0
        if validation_fraction * summary.n_rows > summary.n_rows - 1:
            raise DataError(
                f"{type(self).__name__}(validation_fraction={validation_fraction}) leaves none of "
                f"{summary.n_rows} rows to train on: lower it, or pass more rows"
            )
        schedule = BlockSchedule(
            row_chunks=summary.row_chunks,
            batch_size=min(int(self.batch_size), summary.n_rows),
            seed=seed,
            visits_randomly=self.shuffle,
            validation_fraction=validation_fraction,
        )
        steps_per_block = schedule.n_steps / np.count_nonzero(summary.row_chunks)
        schedule = replace(schedule, min_local_steps=math.ceil(min_share * steps_per_block))
        return adapt_to_blocks(run, summary, schedule, self.local_steps)

    def _set_result(self, descent: _Descent) -> None:
        theta = descent.final.theta
        used = descent.summary.columns
        coef = theta[:, :-1]
        self.coef_ = coef.copy() if used is None else spread(coef, used, self.n_features_in_)
        self.intercept_ = theta[:, -1].copy()
        if descent.encoder.classes is None:
            self.coef_ = self.coef_[0]
        else:
            self.classes_ = np.asarray(descent.encoder.classes)
        self._last_steps = descent.final  # `partial_fit` continues from this state
        self._last_columns = used
        self.t_ = descent.final.stop
        self.gap_ = np.nan
        self.n_iter_ = len(descent.progress.objectives)
        n_first_passes = 1.0 if used is None else 2.0  # the data summary, and `prepare_blocks`
        self.n_passes_ = n_first_passes + self.n_iter_

    @property
    def _seeks_minimum(self) -> bool:
        """Whether the fit is meant to end near the minimum of its objective."""
        is_passive = self.learning_rate in _PASSIVE_AGGRESSIVE
        return self.tol is not None and not self.early_stopping and not is_passive

    def _measure_outcome(
        self, run: Run, summary: DataSummary, initial: LinearSteps, final: LinearSteps
    ) -> tuple[ObjectiveCheck | None, int]:
        """Compare the objective on all rows before and after training; None for the perceptron.

        Also returns the number of passes over the data that this took.

        If the objective has risen, the steps were too long, which is recorded as a fault.
        """
        if self.loss == "perceptron":  # Its minimum is at zero, and only the signs matter.
            return None, 0
        objective = LinearObjective(run.run_query, summary, final.rule, final.class_weight)
        # A regressor's `tol` has the unit of its loss, so it cannot tell what is negligible.
        tol = (self.tol or 0.0) if len(summary.classes) else 0.0
        target = summary.target_moments
        varying_share = target.scatter / target.sum_of_squares() if target.scatter else 1.0
        if self._seeks_minimum:
            outcome = measure_outcome(
                objective,
                initial.theta,
                final.theta,
                n_rows=summary.n_rows,
                tol=tol,
                varying_share=varying_share,
            )
            n_passes = 2
        else:
            outcome = measure_change(objective, initial.theta, final.theta, tol)
            n_passes = 1
        if outcome.is_worse_than_start:
            event = FaultEvent(
                time_s=time.time(),
                kind=TOO_FAR,
                worker="",
                evidence=outcome.compare_with_start(),
                action="none",
                run=run.run_id,
            )
            run.executor.publish(event)
            run.history.add_faults((event,), len(run.history.rows) - 1)
        return outcome, n_passes

    def _compose_warning(self, outcome: ObjectiveCheck | None, reason: str) -> str:
        """Return the message of a `ConvergenceWarning`, or "" if none is due."""
        name = type(self).__name__
        if outcome is not None and outcome.is_worse_than_start:
            change = outcome.compare_with_start()
            return f"{name} took steps that are too long: {change}. {_SHORTER_STEPS}"
        if self.tol is None:
            return ""
        if reason == MAX_ITER:
            return (
                f"{name}(max_iter={self.max_iter}): Maximum number of iteration reached before "
                "convergence. Consider increasing max_iter to improve the fit."
            )
        if outcome is not None and outcome.is_short_of_minimum:
            return (
                f"{name} has stopped making progress, but its objective of {outcome.value:.4g} is "
                "clearly above the minimum. Standardize the features, use "
                "learning_rate='adaptive' or a smaller tol, or use an exact model such as "
                "LogisticRegression, LinearSVC or Ridge"
            )
        return ""

    @property
    def _effective_l1_ratio(self) -> float:
        if self.penalty == "elasticnet":
            return self.l1_ratio or 0.0
        return 1.0 if self.penalty == "l1" else 0.0

    def _step_rule(
        self, summary: DataSummary, schedule: BlockSchedule, class_weight: Array
    ) -> StepRule:
        l1_ratio = self._effective_l1_ratio
        penalty_alpha = 0.0 if self.penalty is None else float(self.alpha)
        loss_code, width = LOSSES[self.loss]
        variance = summary.feature_moments.variance
        mean_norm = 1.0 + float(np.sum(summary.mean**2))  # squared, and with the intercept
        weight = float(class_weight.max()) * summary.weight / summary.n_rows
        curved_share = self._estimate_curved_share(summary)
        hessian = curved_share * HESSIANS.get(loss_code, 1.0) * weight / (1.0 - self.momentum)

        def compute_stable_eta(n_rows: int) -> float:
            """Return the rate above which a step on the mean of this many rows overshoots."""
            return 1.0 / (hessian * (mean_norm + float(variance.sum()) / n_rows))

        # The kernel may raise the learning rate up to `safe_eta` to speed up parallel blocks.
        # That would make blocks that differ drift apart.
        safe_eta = compute_stable_eta(1) if schedule.are_blocks_alike else 0.0
        max_intercept_eta = math.inf
        is_parallel = np.count_nonzero(summary.row_chunks) > 1
        if is_parallel and summary.columns is not None:
            # An L1 penalty needs a longer way, and the log loss can bear the larger steps.
            needs_full_raise = l1_ratio > 0.0 and loss_code == kernels.SGD_LOG
            if not needs_full_raise:
                safe_eta *= _SPARSE_HINGE_RAISE if loss_code == kernels.SGD_HINGE else _SPARSE_RAISE
            max_intercept_eta = schedule.batch_size / (hessian * _INTERCEPT_ROWS)
        return StepRule(
            loss=loss_code,
            width=float(self.epsilon) if width is None else width,
            is_classifier=isinstance(self, LinearClassifier),
            alpha=float(self.alpha),
            strength=penalty_alpha * (1.0 - l1_ratio),
            absolute=penalty_alpha * l1_ratio,
            schedule=SCHEDULES[self.learning_rate],
            eta=float(self.eta0),
            safe_eta=safe_eta,
            max_intercept_eta=max_intercept_eta,
            # Steps that overshoot inflate the coefficients, and blocks that are averaged take many
            # times as long as sequential SGD to shrink them again.
            max_eta=compute_stable_eta(schedule.batch_size) if is_parallel else math.inf,
            # This is a rough estimate of the objective's curvature. The estimate is lower for
            # features with a non-zero mean, because they are correlated with the intercept.
            curvature=penalty_alpha + 0.1 * curved_share * float(variance.mean()) / mean_norm,
            power=float(self.power_t),
            momentum=float(self.momentum),
            has_intercept=bool(self.fit_intercept),
            average_from=float(self.average),  # True is step 1, and False is 0 for no averaging.
            batch_size=schedule.batch_size,
        )

    def _estimate_curved_share(self, summary: DataSummary) -> float:
        """Return the rough fraction of rows where the Huber loss is quadratic; 1 for others."""
        target_std = math.sqrt(summary.target_moments.scatter / summary.weight)
        is_mostly_linear = self.loss == "huber" and 0.0 < self.epsilon < target_std
        return float(self.epsilon) / target_std if is_mostly_linear else 1.0

    def _reshape_initial(self, name: str, given: ArrayLike, shape: tuple[int, ...]) -> Array:
        if np.size(given) != np.prod(shape):
            raise DataError(
                f"Provided {name} does not match dataset: it has shape {np.shape(given)}, and "
                f"{type(self).__name__} needs {shape}"
            )
        return np.reshape(given, shape)

    def _check_arguments(self, is_partial: bool = False) -> None:
        name = type(self).__name__
        # This import is deferred because it is slow.
        sklearn_class = getattr(import_module("sklearn.linear_model"), self._sklearn_name)
        validate_params_like(self, sklearn_class, _OUR_CONSTRAINTS)
        Estimator._check_arguments(self)
        rate = self.learning_rate
        message = ""
        if is_partial and self.early_stopping:
            message = "early_stopping should be False with partial_fit, which runs one epoch"
        elif rate == "optimal" and self.alpha == 0:
            message = "alpha must be > 0 since learning_rate is 'optimal'"
        elif rate in _PASSIVE_AGGRESSIVE and self.loss != self._margin_loss:
            message = f"Learning rate {rate!r} only works with loss {self._margin_loss!r}"
        elif self.penalty == "elasticnet" and self.l1_ratio is None:
            message = "l1_ratio must be set when penalty is 'elasticnet'"
        if message:
            raise IncompatibleError(f"{name}: {message}")

    def _check_plan(self, plan: TrainingPlan, reason: str = "") -> None:
        plan.check_sgd(type(self).__name__, has_checkpoint=self.checkpoint is not None)

    def _encode(self, summary: DataSummary, is_partial: bool) -> tuple[Array, EncodeTarget]:
        """Return the class weights (see `LinearSteps.class_weight`) and the target encoder."""
        return np.ones((1, 2)), EncodeTarget()


def _has_probabilities(model: SGDClassifier) -> bool:
    """Return True, or raise the AttributeError with which `available_if` hides a method."""
    if model.loss not in ("log_loss", "modified_huber"):
        raise AttributeError(f"probability estimates are not available for loss={model.loss!r}")
    return True


@with_parameters
class SGDClassifier(_StochasticDescent, LinearClassifier):
    """Linear one-vs-rest classifier fitted by stochastic gradient descent.

    Minimizes the mean loss plus ``alpha`` times the penalty, like scikit-learn's `SGDClassifier`.
    Whereas `LogisticRegression` and `LinearSVC` solve to optimality, this estimator takes one step
    per sample. That suits incremental learning, and problems where an approximate solution is
    enough.

    Parameters
    ----------
    loss : str
        "hinge", "log_loss", "modified_huber", "squared_hinge", "perceptron", "squared_error",
        "huber", "epsilon_insensitive" or "squared_epsilon_insensitive".

    Notes
    -----
    All blocks take their steps in parallel across the workers. With a single block, the algorithm
    is the same as in scikit-learn, except that the intercept has the same learning rate for sparse
    data as for dense data.

    Examples
    --------
    >>> from dask_dml.linear_model import SGDClassifier
    >>> model = SGDClassifier().fit([[-2.0], [-1.0], [1.0], [2.0]], [0, 0, 1, 1])
    >>> model.predict([[-1.5], [1.5]])
    array([0, 1])
    """

    _margin_loss = "hinge"
    _sklearn_name = "SGDClassifier"

    loss: str = field(default="hinge", kw_only=False)
    learning_rate: str = "optimal"
    power_t: float = 0.5
    class_weight: Any = None
    n_jobs: int | None = no_effect(None)

    def partial_fit(
        self, X: Any, y: Any = None, classes: Any = None, sample_weight: Any = None
    ) -> Self:
        """Run one epoch on a new batch of samples.

        Parameters
        ----------
        X, y, sample_weight : see `fit`
        classes : array-like of shape (n_classes,), optional
            All the classes that can appear in any call. Required in the first call only.

        Returns
        -------
        self
        """
        self._check_arguments(is_partial=True)
        if isinstance(self.class_weight, str):
            raise IncompatibleError(
                "SGDClassifier: class_weight 'balanced' is not supported for partial_fit, which "
                "cannot know the class frequencies in advance: pass a dict of weights, for example "
                "from sklearn.utils.class_weight.compute_class_weight on a subsample"
            )
        check_partial_fit_first_call(self, classes)
        return self._partial_fit(X, y, sample_weight)

    def _encode(self, summary: DataSummary, is_partial: bool) -> tuple[Array, EncodeTarget]:
        """Return each output's class weights, and a target encoder that does not apply them."""
        # As in scikit-learn, "balanced" uses the class counts and ignores the sample weights.
        classes = summary.classes
        class_counts = summary.class_rows
        if is_partial:
            self._refuse_unknown_labels(summary)
            classes = self.classes_
            class_counts = np.ones(len(self.classes_))  # placeholders, as "balanced" is refused
        summary_by_counts = replace(summary, classes=classes, class_weight=class_counts)
        _, weighting = self._encode_target(summary_by_counts)
        factors = (
            np.ones(len(classes)) if weighting.class_weight is None else weighting.class_weight
        )
        # Each output has a weight for its negative samples, and one for its positive samples. With
        # more than two classes, the negative ones are all other classes, and have a weight of 1.
        if len(classes) == 2:
            return factors[None], EncodeTarget(classes)
        return np.column_stack([np.ones(len(classes)), factors]), EncodeTarget(classes)

    def _refuse_unknown_labels(self, summary: DataSummary) -> None:
        classes = self.classes_
        unknown = [label for label in summary.classes.tolist() if label not in classes]
        if unknown:
            raise DataError(
                f"y has the labels {unknown[:10]}, which are not among the `classes` passed in "
                f"the first call to partial_fit: {classes.tolist()[:10]}"
            )

    @available_if(_has_probabilities)
    def predict_proba(self, X: Any) -> Any:
        """Predict class probabilities, shape (n_samples, n_classes), ordered as in `classes_`.

        This is only available for the "log_loss" and "modified_huber" losses.
        """
        return self._map_raw_predictions(X, partial(_probabilities, self.loss), np.float64)

    @available_if(_has_probabilities)
    def predict_log_proba(self, X: Any) -> Any:
        """Predict class log-probabilities, shape (n_samples, n_classes)."""
        return np.log(self.predict_proba(X))


def _probabilities(loss: str, raw_prediction: Array) -> Array:
    """Convert raw predictions to normalized one-vs-rest probabilities, as scikit-learn does."""
    if loss == "log_loss":
        proba = expit(raw_prediction)
    else:  # "modified_huber"
        proba = 0.5 * (np.clip(raw_prediction, -1.0, 1.0) + 1.0)
    if proba.shape[1] == 1:
        return np.column_stack([1.0 - proba[:, 0], proba[:, 0]])
    proba[proba.sum(axis=1) == 0.0] = 1.0  # If every class is ruled out, all are equally likely.
    return np.asarray(proba / proba.sum(axis=1, keepdims=True))


@with_parameters
class SGDRegressor(_StochasticDescent, LinearRegressor):
    """Linear regression by stochastic gradient descent.

    Minimizes the mean loss plus ``alpha`` times the penalty, like scikit-learn's `SGDRegressor`.

    Parameters
    ----------
    loss : {"squared_error", "huber", "epsilon_insensitive", "squared_epsilon_insensitive"}

    Attributes
    ----------
    intercept_ : ndarray of shape (1,)

    Examples
    --------
    >>> from dask_dml.linear_model import SGDRegressor
    >>> model = SGDRegressor(eta0=0.1, tol=1e-6).fit([[-1.0], [0.0], [1.0]], [-1.0, 1.0, 3.0])
    >>> model.predict([[2.0]]).round(1)
    array([5.])
    """

    _margin_loss = "epsilon_insensitive"
    _sklearn_name = "SGDRegressor"

    loss: str = field(default="squared_error", kw_only=False)
    learning_rate: str = "invscaling"
    power_t: float = 0.25

    def partial_fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Run one epoch on a new batch of samples; see `fit` for the parameters."""
        self._check_arguments(is_partial=True)
        return self._partial_fit(X, y, sample_weight)
