"""Binary and multinomial logistic regression."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field
from numbers import Integral
from typing import Any, ClassVar, Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dask_dml import metrics
from dask_dml._call.runtime.supervision import supervised
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.solver import NO_OPTIMUM, Solver
from dask_dml._engine.solvers.protocol import OptimizerState
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, make_log_loss
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.param_validation import (
    Fraction,
    NotNegative,
    PositiveOrInf,
    is_unset,
    no_effect,
    with_parameters,
)
from dask_dml._utils.typing import Array
from dask_dml.core._run import Run
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._base import LinearClassifier, NewtonRequirement, SolverParameters
from dask_dml.linear_model._cross_validation import (
    JointlySolved,
    PenaltyGrid,
    look_up_scoring,
    penalty_values,
    read_penalties,
)
from dask_dml.linear_model._minimization.cv_newton import GridState, JointNewton
from dask_dml.linear_model._minimization.minimize import KnownMinimum, Solution
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.penalties import ElasticNetPenalty
from dask_dml.linear_model._objective.problem import Problem

# The `l1_ratio` implied by each value of the deprecated `penalty` parameter.
_RATIOS: dict[str | None, float] = {"l1": 1.0, "l2": 0.0}
_DEFAULT_GRID_SIZE = 10


def _reciprocal(values: ArrayLike) -> Any:
    """Convert alpha to C or C to alpha; ``alpha=0`` and ``C=inf`` both mean no penalty."""
    with np.errstate(divide="ignore", over="ignore"):
        return 1.0 / np.abs(np.asarray(values, np.float64))  # `abs` turns -0.0 into 0.0.


class LogisticClassifier(LinearClassifier):
    """Base class for `LogisticRegression` and `LogisticRegressionCV`."""

    _has_log_odds = True

    def _problem(self, C: float, l1_ratio: float, summary: DataSummary) -> Problem:
        """Build the objective for one penalty. `summary` must already include the class weights."""
        if float(C) == np.inf:
            multiplier = 1.0
            penalty = ElasticNetPenalty(strength=0.0, absolute=0.0)
        else:
            multiplier = float(C)
            penalty = ElasticNetPenalty(strength=1.0 - l1_ratio, absolute=l1_ratio)
        loss = make_log_loss(len(summary.classes))
        return Problem(
            loss, penalty, multiplier=multiplier, summary=summary, fit_intercept=self.fit_intercept
        )

    def predict_proba(self, X: Any) -> Any:
        """Predict class probabilities, shape (n_samples, n_classes), ordered as in `classes_`."""
        return self._map_raw_predictions(X, self._loss().inverse_link, np.float64)

    def predict_log_proba(self, X: Any) -> Any:
        """Predict class log-probabilities, shape (n_samples, n_classes)."""
        return self._map_raw_predictions(X, self._loss().log_probabilities, np.float64)

    def _loss(self) -> LogisticLoss | MultinomialLoss:
        self._check_whole("predict alone")
        return make_log_loss(len(self.classes_))


@init_accepts_dask_ml_arguments
@with_parameters
class LogisticRegression(SolverParameters, LogisticClassifier):
    r"""Binary or multinomial logistic regression with an L2, L1 or elastic-net penalty.

    Minimizes ``C * sum_i s_i * log_loss_i + 0.5 * |coef|^2``, where ``s_i`` is the sample weight
    times the class weight. The intercept is not penalized. This is the same objective as in
    scikit-learn.

    Parameters
    ----------
    C : float
        Inverse of the regularization strength. Must be positive; ``inf`` means no penalty. Defaults
        to ``1 / alpha``. scikit-learn 1.10 deprecates `C` in favor of `alpha`; both work here.
    alpha : float
        Regularization strength, ``1 / C``. Must be non-negative; 0 means no penalty. Give either
        `alpha` or `C`.
    l1_ratio : float
        The elastic-net mixing parameter. The penalty is ``l1_ratio * |coef|_1 + (1 - l1_ratio) *
        0.5 * |coef|^2``.
    penalty : {"l1", "l2", "elasticnet"} or None
        Deprecated: use `l1_ratio`, and ``C=inf`` for no penalty.

    Attributes
    ----------
    n_iter_ : ndarray of shape (1,)

    References
    ----------
    Newton's method with the bounds of generalized self-concordant functions: Bach 2010,
    "Self-concordant analysis for logistic regression"; Sun & Tran-Dinh 2019.

    Examples
    --------
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1])
    >>> model.predict([[0.5], [2.5]])
    array([0, 1])
    """

    _advice: ClassVar[dict[str, str]] = {
        NO_OPTIMUM: "The classes are separable, at least in part: set C to a finite number, or "
        "alpha > 0"
    }

    C: PositiveOrInf | Literal["deprecated"] = field(default=1.0, kw_only=False)
    alpha: NotNegative = 1.0
    l1_ratio: Fraction | None = 0.0
    class_weight: Any = None
    penalty: Literal["l1", "l2", "elasticnet", "deprecated"] | None = "deprecated"
    dual: bool | Literal["deprecated"] = no_effect(False)
    intercept_scaling: float | Literal["deprecated"] = no_effect(1)
    random_state: Any = no_effect(None)
    verbose: Any = no_effect(0)
    n_jobs: int | None = no_effect(None)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if not self._has_default_C and self.alpha != 1.0:
            raise IncompatibleError(
                f"{type(self).__name__}(C={self.C!r}, alpha={self.alpha!r}): both set the strength "
                "of the penalty, as alpha = 1 / C; give only one of them"
            )
        ratio = self.l1_ratio
        message = ""
        if self.penalty is None and self._given_C not in (1.0, np.inf):
            message = "Setting penalty=None will ignore the C and l1_ratio parameters"
        elif ratio and self.penalty in _RATIOS and ratio != _RATIOS[self.penalty]:
            message = f"Inconsistent values: penalty={self.penalty} with l1_ratio={ratio}"
        if message:
            warn_at_call_site(f"{message}: use only l1_ratio and C or alpha", UserWarning)

    @property
    def _has_default_C(self) -> bool:  # noqa: N802
        return is_unset(self.C) or self.C == 1.0

    @property
    def _given_C(self) -> float:  # noqa: N802
        """The inverse regularization strength, whether it was given as `C` or as `alpha`."""
        return float(_reciprocal(self.alpha) if self._has_default_C else self.C)

    @property
    def _ratio(self) -> float:
        """The effective `l1_ratio`, which the deprecated `penalty` parameter may override."""
        return _RATIOS.get(self.penalty, float(self.l1_ratio or 0.0))

    @property
    def _newton_requirement(self) -> NewtonRequirement | None:
        if not self._ratio:
            return None
        return NewtonRequirement("l1_ratio", "lacks the proximal step that an L1 penalty needs")

    def _set_solutions(self, solutions: Sequence[Solution]) -> None:
        super()._set_solutions(solutions)
        self.n_iter_ = np.array([self.n_iter_], dtype=np.int32)

    def _formulate(self, summary: DataSummary) -> Problem:
        C = np.inf if self.penalty is None else self._given_C
        return self._problem(C, self._ratio, summary)


def _is_default_grid(penalties: object) -> bool:
    """Whether `Cs` or `alphas` has its default value, in this package or in scikit-learn 1.10."""
    return is_unset(penalties) or (
        isinstance(penalties, Integral) and int(penalties) == _DEFAULT_GRID_SIZE
    )


# The objective has a relative sampling error of about n_coefficients / n_samples. By default, the
# per-fold models are solved to this fraction of that error. An inaccuracy this small has little
# effect on which penalty is selected.
_PATH_TOL_FACTOR = 3e-3

# Values of `scoring` that mean accuracy; "warn" is scikit-learn's default.
_ACCURACY = (None, "warn", "accuracy")

_METRICS: dict[str, folds.FoldMetric] = {
    "accuracy": folds.FoldAccuracy(),
    "neg_log_loss": folds.NegativeLogLoss(),
    "neg_brier_score": folds.NegativeBrierScore(),
    "average_precision": folds.FoldAreaUnderCurve("average_precision"),
    "f1": folds.F1(),
    "roc_auc": folds.FoldAreaUnderCurve("roc_auc"),
}
# These metrics need a binary target, and treat the second class as positive.
_BINARY_METRICS = ("average_precision", "f1", "roc_auc")


@with_parameters
class LogisticRegressionCV(JointlySolved, LogisticClassifier):
    r"""Logistic regression whose penalty is chosen by cross-validation.

    Each pass over the data is shared by the models for all folds and penalties, as explained in
    `docs/background/how-training-works.md`. The model with the best penalty is then refitted on all
    samples. See `LogisticRegression` for the objective.

    Parameters
    ----------
    alphas : int or list of float
        Values of alpha to try, where 0 means no penalty. An integer gives that many values from 1e4
        to 1e-4 on a logarithmic scale.
    Cs : int or list of float
        Values of ``C = 1 / alpha`` to try instead, where ``inf`` means no penalty. An integer means
        the same as for `alphas`. Give either `alphas` or `Cs`.
    l1_ratios : sequence of float
        Values of `l1_ratio` to try with every C.
    cv : int, splitter, iterable or None
        The number of stratified, unshuffled folds. None means 5. For data in this process, you can
        pass any scikit-learn splitter or (train, test) index pairs whose test sets partition the
        samples.
    scoring : str or None
        "accuracy", "neg_log_loss" or "neg_brier_score", or for binary targets also "roc_auc",
        "average_precision" or "f1". None means accuracy. The model with the highest mean score over
        the folds is selected, with ties going to the first C. Scores use the sample weights but,
        unlike in scikit-learn 1.10, not the class weights. If the samples times the penalties
        exceed a million, "roc_auc" and "average_precision" are computed from predictions that are
        rounded to three digits or more.
    tol : float
        Tolerance on the relative optimality gap of the final model, which is fitted on all samples.
    path_tol : float or None
        Tolerance on the estimated relative gap of the per-fold models. The estimate is usually 10
        to 100 times the true gap. None means ``max(tol, 0.003 * n_coefficients / n_samples)``,
        which is well below the statistical error of the objective.
    max_iter : int
        Maximum number of Newton steps per model.
    class_weight : dict, "balanced" or None
        Class weights used in training. "balanced" uses the class frequencies of the whole dataset.
    refit : bool
        Whether to refit on all samples. If False, the coefficients, `l1_ratio_` and `C_` (or
        `alpha_`, if `alphas` is given) are averaged over the best model of each fold, and `gap_` is
        NaN.
    penalty : {"l1", "l2", "elasticnet"} or None
        Deprecated: use `l1_ratios`.
    use_legacy_attributes : bool
        Whether the fitted attributes use the types and shapes of scikit-learn 1.9 and earlier.
    solver : str
        Any solver of `LogisticRegression` is accepted, but has no effect.

    Attributes
    ----------
    alpha_, C_, l1_ratio_ : float
        The selected values.
    alphas_, Cs_, l1_ratios_ : ndarray
        The values that were tried.
    scores_ : ndarray of shape (n_folds, n_l1_ratios, n_cs)
    coefs_paths_ : ndarray of shape (n_folds, n_l1_ratios, n_cs, n_classes, n_features [+ 1])
        Coefficients of the per-fold models, followed by the intercept if there is one. For binary
        targets, the class axis has length 1.
    n_iter_ : ndarray of shape (n_folds, n_l1_ratios, n_cs)

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.linear_model import LogisticRegressionCV
    >>> x = np.arange(40.0)[:, None]
    >>> model = LogisticRegressionCV(Cs=[0.01, 1.0], scoring="neg_log_loss").fit(x, x[:, 0] > 20)
    >>> model.C_
    1.0
    """

    alphas: Any = _DEFAULT_GRID_SIZE
    Cs: Any = _DEFAULT_GRID_SIZE
    l1_ratios: Sequence[float] = (0.0,)
    cv: Any = None
    scoring: str | None = None
    path_tol: PositiveOrInf | None = None
    class_weight: Any = None
    refit: bool = True
    penalty: Literal["l1", "l2", "elasticnet", "deprecated"] | None = "deprecated"
    use_legacy_attributes: Literal[True, False, "warn", "deprecated"] = False
    solver: str = "auto"
    dual: bool | Literal["deprecated"] = no_effect(False)
    intercept_scaling: float | Literal["deprecated"] = no_effect(1.0)
    random_state: Any = no_effect(None)
    verbose: Any = no_effect(0)
    n_jobs: int | None = no_effect(None)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if not (_is_default_grid(self.Cs) or _is_default_grid(self.alphas)):
            raise IncompatibleError(
                f"LogisticRegressionCV(Cs={self.Cs!r}, alphas={self.alphas!r}): both list the "
                "penalties to try, as alpha = 1 / C; give only one of them"
            )
        # These raise an error for invalid values.
        self._read_strengths()
        self._read_ratios()
        self._read_metric()

    def _read_strengths(self) -> tuple[Array, Array]:
        """Return the values of alpha to try, and the corresponding values of C."""
        if self.penalty is None:
            return np.array([0.0]), np.array([np.inf])
        by_alpha = _is_default_grid(self.Cs)
        parameter = "alphas" if by_alpha else "Cs"
        given = getattr(self, parameter)
        grid = read_penalties("LogisticRegressionCV", parameter, given, allow_zero=by_alpha)
        if isinstance(grid, int):  # Only the number of values is given.
            return np.logspace(4, -4, grid), np.logspace(-4, 4, grid)
        if by_alpha:
            return grid, _reciprocal(grid)
        return _reciprocal(grid), grid

    def _read_ratios(self) -> Array:
        """Return the values of `l1_ratio` to try; ``penalty="l1"`` or ``"l2"`` overrides them."""
        name = "LogisticRegressionCV"
        is_default = isinstance(self.l1_ratios, str | None) and self.l1_ratios in (None, "warn")
        given = (0.0,) if is_default else self.l1_ratios
        if self.penalty in _RATIOS:
            given = (_RATIOS[self.penalty],)
        ratios = penalty_values(name, "l1_ratios", given, allow_zero=True)
        if np.any(ratios > 1.0):
            raise ValueError(
                f"{name}(l1_ratios=...): every value must be at most 1, found {ratios.max()}"
            )
        return ratios

    def _read_metric(self) -> folds.FoldMetric:
        # None and scikit-learn's placeholder "warn" also mean accuracy.
        is_accuracy = isinstance(self.scoring, str | None) and self.scoring in _ACCURACY
        scoring = "accuracy" if is_accuracy else self.scoring
        return look_up_scoring("LogisticRegressionCV", scoring, _METRICS)

    def _formulate_grid(self, summary: DataSummary) -> PenaltyGrid:
        if self.scoring in _BINARY_METRICS and len(summary.classes) > 2:
            raise IncompatibleError(
                f"LogisticRegressionCV(scoring={self.scoring!r}) is for two classes, and y has "
                f"{len(summary.classes)}: use 'accuracy' or 'neg_log_loss'"
            )
        _, Cs = self._read_strengths()
        ratios = self._read_ratios().tolist()
        problems = [self._problem(C, ratio, summary) for C in Cs for ratio in ratios]
        # To compare penalties, the models need not be much more accurate than the data allows.
        sampling_error = problems[0].n_coordinates / summary.n_rows
        tol = self.path_tol or max(self.tol, _PATH_TOL_FACTOR * sampling_error)
        return PenaltyGrid(problems, self._read_metric(), tol)

    def _set_scores(
        self, run: Run, solvers: Sequence[JointNewton], states: Sequence[GridState]
    ) -> None:
        (solver,) = solvers
        (state,) = states
        # Once the solver has stopped, `trial` holds each model's final coefficients.
        paths = state.joint.trial[solver.scored]
        if self.fit_intercept:  # convert the intercepts from centered to original features
            coef = paths[..., :-1]
            intercept = paths[..., -1]
            intercept = intercept - coef @ solver.problems[0].center
            paths = np.concatenate([coef, intercept[..., None]], axis=-1)
        self.alphas_, self.Cs_ = self._read_strengths()
        self.l1_ratios_ = self._read_ratios()
        self.scores_: Any = self._unflatten_grid(state.scores)
        self.coefs_paths_: Any = self._unflatten_grid(paths)
        self._set_best_penalty(state)
        self.n_iter_: Any = self._unflatten_grid(state.joint.n_iter[solver.scored])

    def _unflatten_grid(self, values: NDArray[np.generic]) -> NDArray[np.generic]:
        """Reshape from (n_folds, n_models, ...) to (n_folds, n_l1_ratios, n_cs, ...)."""
        # `_formulate_grid` orders the models by C first, then by l1_ratio.
        shape = (len(values), len(self.Cs_), len(self.l1_ratios_), *values.shape[2:])
        return values.reshape(shape).swapaxes(1, 2)

    def _set_best_penalty(self, state: GridState) -> None:
        if not self.refit:
            self._set_mean_penalty(best_of_each_fold=state.scores.argmax(axis=1))
            return
        C_index, ratio_index = divmod(state.best, len(self.l1_ratios_))
        self.alpha_: Any = float(self.alphas_[C_index])
        self.C_: Any = float(self.Cs_[C_index])
        self.l1_ratio_: Any = float(self.l1_ratios_[ratio_index])

    def _set_mean_penalty(self, best_of_each_fold: NDArray[np.intp]) -> None:
        """Average the folds' best penalties, as alphas or as values of C, like scikit-learn."""
        C_indices, ratio_indices = np.divmod(best_of_each_fold, len(self.l1_ratios_))
        # If both grids have their default size, the values of C are averaged.
        averages_alphas = is_unset(self.Cs) or not _is_default_grid(self.alphas)
        if averages_alphas:
            self.alpha_ = float(np.mean(self.alphas_[C_indices]))
            self.C_ = float(_reciprocal(self.alpha_))
        else:
            mean_C = float(np.mean(self.Cs_[C_indices]))
            self.alpha_ = float(_reciprocal(mean_C))
            self.C_ = mean_C
        self.l1_ratio_ = float(np.mean(self.l1_ratios_[ratio_indices]))

    def _set_solutions(self, solutions: Sequence[Solution]) -> None:
        """Set the coefficients, but keep the per-fold `n_iter_` that `_set_scores` has set."""
        fold_n_iter = self.n_iter_
        super()._set_solutions(solutions)
        self.n_iter_ = fold_n_iter
        if self.use_legacy_attributes and not is_unset(self.use_legacy_attributes):
            self._use_legacy_attributes()

    def _use_legacy_attributes(self) -> None:
        """Convert the fitted attributes to the types and shapes of scikit-learn 1.9 and earlier."""
        n_outputs = len(self.coef_)
        labels = self.classes_[-n_outputs:].tolist()  # of two classes, only the positive one
        scores = self.scores_.swapaxes(1, 2)
        paths = self.coefs_paths_.transpose(3, 0, 2, 1, 4)  # class, fold, C, l1_ratio, coefficient
        n_iter = self.n_iter_.swapaxes(1, 2)[None]
        if self.l1_ratios is None:
            # scikit-learn omits the l1_ratio axis when l1_ratios is None.
            scores = scores[..., 0]
            paths = paths[:, :, :, 0]
            n_iter = n_iter[..., 0]
        self.scores_ = dict.fromkeys(labels, scores)
        self.coefs_paths_ = dict(zip(labels, paths, strict=True))
        self.C_ = np.full(n_outputs, self.C_)
        self.l1_ratio_ = np.full(n_outputs, self.l1_ratio_)
        self.alpha_ = np.full(n_outputs, self.alpha_)
        self.n_iter_ = n_iter

    def _refit(self, solver: JointNewton, state: GridState) -> Solver[Any]:
        if self.refit:
            return super()._refit(solver, state)
        # Instead of a refit, average the parameters of each fold's best model.
        best_of_each_fold = solver.scored[np.arange(solver.n_folds), state.scores.argmax(axis=1)]
        theta = state.joint.trial[best_of_each_fold].mean(axis=0)
        point = solver.problems[state.best].to_point(theta)
        n_iter = int(state.joint.n_iter.max())
        return KnownMinimum(
            OptimizerState(point, value=np.nan, gap=np.nan, n_iter=n_iter, reason=state.reason)
        )

    @supervised
    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Score the predictions with the metric named by `scoring`.

        Parameters
        ----------
        X : see `fit`
        y : array-like, dask array or Series of shape (n_samples,)
            True labels. Omit this if X is a dataset.
        sample_weight : array-like, dask array or Series of shape (n_samples,), optional
        """
        if self.scoring in _ACCURACY:
            return super().score(X, y, sample_weight)
        X, y, weight = self._rows_to_score(X, y, sample_weight)
        return float(metrics.get_scorer(self.scoring)(self, X, y, sample_weight=weight))
