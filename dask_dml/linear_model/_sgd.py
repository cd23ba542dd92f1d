"""Linear models fitted by stochastic gradient descent, also on data that keeps coming."""

from __future__ import annotations

import math
import time
import warnings
from dataclasses import field, replace
from functools import partial
from importlib import import_module
from numbers import Integral, Real
from typing import Any, ClassVar, Self

import numpy as np
from scipy.special import expit
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils import check_random_state
from sklearn.utils._param_validation import Interval, validate_parameter_constraints
from sklearn.utils.metaestimators import available_if
from sklearn.utils.multiclass import _check_partial_fit_first_call

from dask_dml._asynchronous.topology import TrainingPlan
from dask_dml._base.estimator import Estimator, Run
from dask_dml._data.inputs import Rows, open_rows
from dask_dml._engine.data_summary import Survey, TargetEncoder
from dask_dml._engine.fault_events import TOO_FAR, FaultEvent
from dask_dml._engine.solver import MAX_ITER
from dask_dml._utils.param_validation import no_effect, with_parameters
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model._base import LinearClassifier, LinearEstimator, LinearRegressor
from dask_dml.linear_model._objective.local_steps import StepRequest
from dask_dml.linear_model._objective.step_rule import LOSSES, SCHEDULES, StepRule
from dask_dml.linear_model._solvers.executor_wrappers import blaming_workers
from dask_dml.linear_model._solvers.local_sgd import DescentProgress, LocalDescent

# If the targets of blocks differ by more than this (see `Survey.heterogeneity`), blocks take few
# steps before their parameters are averaged. After many, the mean would be worse than each result.
_HETEROGENEOUS = 0.2
_FEW_STEPS = 20
# Steps are too long if the objective is this many times larger than without any coefficients.
_MUCH_WORSE = 2.0
# The same for rows that are held out, whose loss overfitting raises too.
_MUCH_WORSE_HELD_OUT = 100.0
_OUR_CONSTRAINTS = {
    "batch_size": [Interval(Integral, 1, None, closed="left")],
    "momentum": [Interval(Real, 0, 1, closed="left")],
    "local_steps": [Interval(Integral, 1, None, closed="left"), None],
}


@with_parameters
class _StochasticDescent(LinearEstimator):
    """Base of the estimators that are fitted by stochastic gradient descent.

    Parameters
    ----------
    penalty : {"l2", "l1", "elasticnet"} or None
    alpha : float
        Strength of the penalty, which the "optimal" step size depends on too.
    l1_ratio : float
        Share of the L1 norm in the penalty "elasticnet".
    max_iter : int
        Most epochs. Each goes over all rows once.
    tol : float or None
        The fit ends when the objective was not better than the best one by `tol` in
        `n_iter_no_change` epochs. With None it runs `max_iter` epochs.
    shuffle : bool
        Take the rows of each block in random order.
    epsilon : float
        Width of the last three losses.
    random_state : int, RandomState or None
        Seed of the order. None gives equal results too.
    learning_rate : {"optimal", "constant", "invscaling", "adaptive", "pa1", "pa2"}
        Step size: ``1 / (alpha * (t + t0))``, `eta0`, ``eta0 / t**power_t``, `eta0` divided by 5
        whenever the objective stalls, or that of passive-aggressive learning.
    eta0, power_t : float
    early_stopping : bool
        Hold out `validation_fraction` of the rows, and watch their loss instead of the objective.
    validation_fraction : float
    n_iter_no_change : int
    warm_start : bool
        Start from the coefficients of the last fit.
    average : bool or int
        Return the mean of the parameters over all steps, or over those from this number on.
    batch_size : int
        Rows of a step, whose gradients are averaged.
    momentum : float
        Share of the last step that the next one repeats, below 1. It costs time for every
        coefficient in every step, also on sparse rows: use larger batches there.
    local_steps : int, optional
        Steps that each block of rows takes before their parameters are averaged. By default a
        whole epoch; 20 if the blocks have unlike targets, such as one class each. That takes
        longer, so it is better to shuffle such rows.
    checkpoint : Checkpoint, path, URL or None
        See `LogisticRegression`. Checkpoints need the default runtime.

    Attributes
    ----------
    n_iter_ : int
        Epochs of the last call.
    t_ : float
        Number of steps so far, plus 1.
    gap_ : float
        Always nan.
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
    _margin_loss: ClassVar[str]  # the loss for which "pa1" and "pa2" are defined

    def fit(  # type: ignore[override]
        self,
        X: Any,
        y: Any = None,
        coef_init: Any = None,
        intercept_init: Any = None,
        sample_weight: Any = None,
    ) -> Self:
        """Fit the model; see `LogisticRegression.fit` for the rows, and for exceptions.

        Parameters
        ----------
        X, y, sample_weight
            Rows.
        coef_init : array-like of shape (K, p), optional
            First coefficients.
        intercept_init : array-like of shape (K,), optional
            First intercepts.
        """
        self._check_arguments()
        if self._is_warm():
            coef_init = self.coef_ if coef_init is None else coef_init
            intercept_init = self.intercept_ if intercept_init is None else intercept_init
        reason = self._descend(open_rows(X, y, sample_weight), coef_init, intercept_init)
        wrong = [str(finding) for finding in self.diagnose() if finding.lost_s == math.inf]
        # Classes depend on the signs of scores only, which may be right even so.
        if wrong and not isinstance(self, LinearClassifier):
            warnings.warn(f"{type(self).__name__}: {wrong[0]}", ConvergenceWarning, stacklevel=2)
        elif reason == MAX_ITER and self.tol is not None:
            warnings.warn(
                f"{type(self).__name__}(max_iter={self.max_iter}): Maximum number of iteration "
                "reached before convergence. Consider increasing max_iter to improve the fit.",
                ConvergenceWarning,
                stacklevel=2,
            )
        return self

    def _go_on(self, X: Any, y: Any, sample_weight: Any) -> Self:
        """Run one epoch on new rows, from where the last one has ended."""
        is_new = not hasattr(self, "coef_")
        rows = (open_rows if is_new else self._open_rows)(X, y, sample_weight)
        coef, intercept = (None, None) if is_new else (self.coef_, self.intercept_)
        self._descend(rows, coef, intercept, is_partial=True)
        return self

    def _descend(
        self, rows: Rows, coef: Any = None, intercept: Any = None, is_partial: bool = False
    ) -> str:
        """Run epochs, set the fitted attributes, and return the reason for the end."""
        with self._open_run(rows) as run:
            n_columns = len(run.source.feature_names)
            if is_partial and coef is not None:
                self._check_width(n_columns)
            surveyed = self._survey(run)
            survey = surveyed.total
            class_weight, encoder = self._encode(survey, is_partial)
            theta = self._first_parameters((len(class_weight), n_columns), coef, intercept)
            most_steps, why = self.local_steps or math.inf, ""
            if self.local_steps is None and _is_unlike(survey):
                most_steps = _FEW_STEPS
                why = (
                    f"blocks have unlike targets, so they take {_FEW_STEPS} steps at a time; "
                    "shuffle the rows to be faster"
                )
            spec = run.describe("stochastic gradient descent", self.loss, why)
            progress = DescentProgress(
                run.tol,
                1 if is_partial else self.max_iter,
                self.n_iter_no_change,
                self.learning_rate == "adaptive",
                float(self.eta0),
            )
            descent = LocalDescent(
                self._request(survey, class_weight, theta, is_partial),
                progress,
                most_steps,
                encoder,
                survey.n_rows,
                len(run.source.row_chunks),
            )
            with blaming_workers(run.executor, n_columns, DataError):
                if run.plan.has_server:
                    # Late, since most fits do without a server.
                    from dask_dml.linear_model._asynchronous.async_sgd import descend_by_server

                    last, progress = descend_by_server(
                        run.plan, descent, run.executor, spec, surveyed, run.listeners
                    )
                else:
                    state, _ = run.train(descent, spec, surveyed)
                    last, progress = descent.finish(state), state.progress
            self._compare_with_no_model(run, survey, last.rule, progress.objectives)
        theta = last.rule.average(last.state, last.stop)
        self.coef_, self.intercept_ = theta[:, :-1].copy(), theta[:, -1].copy()
        if encoder.classes is None:
            self.coef_ = self.coef_[0]
        else:
            self.classes_ = np.asarray(encoder.classes)
        self._last, self.t_ = last, last.stop  # where `partial_fit` goes on
        n_iter = len(progress.objectives)
        self.gap_, self.n_iter_, self.n_passes_ = np.nan, n_iter, 1.0 + n_iter
        return progress.reason

    def _compare_with_no_model(
        self, run: Run, survey: Survey, rule: StepRule, objectives: Array
    ) -> None:
        """Report steps that were too long: the objective is worse than without coefficients."""
        is_class = len(survey.classes) > 0  # classes are -1 and 1
        size = 1.0 if is_class else math.sqrt(survey.target_moment2 / survey.weight)
        at_zero = rule.loss_without_model(size)
        much_worse = _MUCH_WORSE_HELD_OUT if self.early_stopping else _MUCH_WORSE
        if objectives[-1] > much_worse * at_zero > 0.0:
            evidence = (
                f"the objective is {objectives[-1]:.3g}, and would be {at_zero:.3g} without "
                "coefficients"
            )
            event = FaultEvent(time.time(), TOO_FAR, "", evidence, "none", run=run.run_id)
            run.executor.publish(event)
            run.history.add_faults((event,), len(objectives) - 1)

    def _request(
        self, survey: Survey, class_weight: Array, theta: Array, is_partial: bool
    ) -> StepRequest:
        """Return the request of the first epoch, before its first step."""
        rule = self._step_rule(survey)
        clock = self.t_ if is_partial and hasattr(self, "t_") else 1.0
        state = rule.first_state(theta, clock)
        last: StepRequest | None = getattr(self, "_last", None) if is_partial else None
        if last is not None and last.rule.average_from == rule.average_from:
            state = last.state if last.state.shape == state.shape else state
        held_out_share = self.validation_fraction if self.early_stopping else 0.0
        if held_out_share * survey.n_rows > survey.n_rows - 1:
            raise DataError(
                f"{type(self).__name__}(validation_fraction={held_out_share}) leaves none of "
                f"{survey.n_rows} rows to train on: hold out fewer, or give more rows"
            )
        return StepRequest(
            rule=rule,
            class_weight=class_weight,
            # Equal calls give equal bits, also without a seed.
            seed=int(check_random_state(self.random_state or 0).randint(np.iinfo(np.int32).max)),
            is_shuffled=self.shuffle,
            held_out_share=held_out_share,
            state=state,
            stop=clock,
        )

    def _step_rule(self, survey: Survey) -> StepRule:
        ratio = {"l1": 1.0, "elasticnet": self.l1_ratio}.get(str(self.penalty)) or 0.0
        strength = 0.0 if self.penalty is None else float(self.alpha)
        loss, width = LOSSES[self.loss]
        mean, square = survey.moment1 / survey.weight, survey.moment2 / survey.weight
        variance = square - mean**2
        return StepRule(
            loss=loss,
            width=float(self.epsilon) if width is None else width,
            is_classifier=isinstance(self, LinearClassifier),
            alpha=float(self.alpha),
            strength=strength * (1.0 - ratio),
            absolute=strength * ratio,
            schedule=SCHEDULES[self.learning_rate],
            eta=float(self.eta0),
            # Longer steps would drive unlike blocks apart.
            safe_eta=0.0 if _is_unlike(survey) else 1.0 / (1.0 + float(square.sum())),
            # Columns whose mean is not 0 depend on the intercept, which takes curvature away.
            curvature=strength + 0.1 * float(variance.mean() / (1.0 + np.sum(mean**2))),
            power=float(self.power_t),
            momentum=float(self.momentum),
            has_intercept=bool(self.fit_intercept),
            average_from=float(self.average),
            batch_size=min(int(self.batch_size), survey.n_rows),
        )

    def _first_parameters(self, shape: tuple[int, int], coef: Any, intercept: Any) -> Array:
        """Join coefficients and intercepts, which are 0 unless given."""
        theta = np.zeros((shape[0], shape[1] + 1))
        parts = {"coef_init": (coef, theta[:, :-1]), "intercept_init": (intercept, theta[:, -1])}
        for name, (given, part) in parts.items():
            if given is None:
                continue
            if np.size(given) != part.size:
                raise DataError(
                    f"Provided {name} does not match dataset: it has shape {np.shape(given)}, and "
                    f"{type(self).__name__} needs {part.shape}"
                )
            part[...] = np.reshape(given, part.shape)
        return theta

    def _check_arguments(self, is_partial: bool = False) -> None:
        name = type(self).__name__
        # Late, as it takes long to import.
        theirs = getattr(import_module("sklearn.linear_model"), self._sklearn_name)
        constraints = theirs._parameter_constraints | _OUR_CONSTRAINTS
        validate_parameter_constraints(constraints, self.get_params(deep=False), name)
        Estimator._check_arguments(self)
        rate, wrong = self.learning_rate, ""
        if is_partial and self.early_stopping:
            wrong = "early_stopping should be False with partial_fit, which runs one epoch"
        elif rate == "optimal" and self.alpha == 0:
            wrong = "alpha must be > 0 since learning_rate is 'optimal'"
        elif rate in ("pa1", "pa2") and self.loss != self._margin_loss:
            wrong = f"Learning rate {rate!r} only works with loss {self._margin_loss!r}"
        elif self.penalty == "elasticnet" and self.l1_ratio is None:
            wrong = "l1_ratio must be set when penalty is 'elasticnet'"
        if wrong:
            raise IncompatibleError(f"{name}: {wrong}")

    def _check_plan(self, plan: TrainingPlan, reason: str = "") -> None:
        if not (plan.is_default or plan.has_server) or plan.journal is not None:
            what = f"be fitted {plan.name}" if plan.journal is None else "follow a journal"
            raise IncompatibleError(
                f"{type(self).__name__} cannot {what}: use topology='master-worker', with any "
                "consistency, aggregation='sum' and journal=None"
            )

    def _encode(self, survey: Survey, is_partial: bool) -> tuple[Array, TargetEncoder]:
        """Return `StepRequest.class_weight` and the encoder of the targets."""
        return np.ones((1, 2)), TargetEncoder()


def _is_unlike(survey: Survey) -> bool:
    """Whether some blocks have other targets than the rest, such as one class each."""
    return survey.heterogeneity > _HETEROGENEOUS


def _has_probabilities(model: Any) -> bool:
    if model.loss not in ("log_loss", "modified_huber"):
        raise AttributeError(f"probability estimates are not available for loss={model.loss!r}")
    return True


@with_parameters
class SGDClassifier(_StochasticDescent, LinearClassifier):
    """Linear classification by stochastic gradient descent, one class against the rest.

    Minimises the mean loss plus ``alpha`` times the penalty, as scikit-learn's `SGDClassifier`.
    `LogisticRegression` and `LinearSVC` reach the optimum itself; this one takes a step for each
    row, which suits data that keeps coming, and objectives that need not be exact.

    Parameters
    ----------
    loss : str
        "hinge", "log_loss", "modified_huber", "squared_hinge", "perceptron", "squared_error",
        "huber", "epsilon_insensitive" or "squared_epsilon_insensitive".

    Notes
    -----
    Blocks of rows take their steps at the same time, on all workers. Data of a single block is
    fitted as by scikit-learn, except that intercepts of sparse data learn as fast as those of dense
    data.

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
        """Run one epoch on new rows.

        Parameters
        ----------
        X, y, sample_weight : see `fit`
        classes : array-like of shape (K,), optional
            All labels that will ever come; needed in the first call only.

        Returns
        -------
        self
        """
        self._check_arguments(is_partial=True)
        if isinstance(self.class_weight, str):
            raise IncompatibleError(
                "SGDClassifier: class_weight 'balanced' is not supported for partial_fit, which "
                "does not know the rows to come: give a dict of weights, such as those of "
                "sklearn.utils.class_weight.compute_class_weight for a sample"
            )
        _check_partial_fit_first_call(self, classes)
        return self._go_on(X, y, sample_weight)

    def _encode(self, survey: Survey, is_partial: bool) -> tuple[Array, TargetEncoder]:
        # scikit-learn balances the numbers of rows, not their weights.
        classes, rows = survey.classes, survey.class_rows
        if is_partial:
            classes, rows = self.classes_, np.ones(len(self.classes_))
            unknown = [label for label in survey.classes.tolist() if label not in classes]
            if unknown:
                raise DataError(
                    f"y has the labels {unknown[:10]}, which the `classes` of the first call of "
                    f"partial_fit did not have: {classes.tolist()[:10]}"
                )
        counted = replace(survey, classes=classes, class_weight=rows)
        _, encoder = self._encode_target(counted)
        factors = np.ones(len(classes)) if encoder.class_weight is None else encoder.class_weight
        if len(classes) == 2:
            return factors[None], TargetEncoder(classes)
        return np.column_stack([np.ones(len(classes)), factors]), TargetEncoder(classes)

    @available_if(_has_probabilities)
    def predict_proba(self, X: Any) -> Any:
        """Predict the probabilities of the classes, shape (n, K), in the order of `classes_`.

        Only for the losses "log_loss" and "modified_huber".
        """
        return self._map_scores(X, partial(_probabilities, self.loss), np.float64)

    @available_if(_has_probabilities)
    def predict_log_proba(self, X: Any) -> Any:
        """Predict the logarithms of the probabilities, shape (n, K)."""
        return np.log(self.predict_proba(X))


def _probabilities(loss: str, scores: Array) -> Array:
    """Convert scores to probabilities as scikit-learn does: normalised over several classes."""
    shares = expit(scores) if loss == "log_loss" else 0.5 * (np.clip(scores, -1.0, 1.0) + 1.0)
    if shares.shape[1] == 1:
        return np.column_stack([1.0 - shares[:, 0], shares[:, 0]])
    shares[shares.sum(axis=1) == 0.0] = 1.0
    return np.asarray(shares / shares.sum(axis=1, keepdims=True))


@with_parameters
class SGDRegressor(_StochasticDescent, LinearRegressor):
    """Linear regression by stochastic gradient descent.

    Minimises the mean loss plus ``alpha`` times the penalty, as scikit-learn's `SGDRegressor`.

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
        """Run one epoch on new rows; see `fit` for the parameters."""
        self._check_arguments(is_partial=True)
        return self._go_on(X, y, sample_weight)
