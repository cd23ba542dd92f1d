"""Logistic regression of two or more classes."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import field
from typing import Any, ClassVar, Literal

import numpy as np

from dask_dml._base.estimator import ask
from dask_dml._data.block_source import Source
from dask_dml._engine.data_summary import Survey, TargetEncoder
from dask_dml._engine.solver import NO_OPTIMUM, Solver
from dask_dml._loss.losses import ElasticNetPenalty, LogisticLoss, MultinomialLoss
from dask_dml._utils.param_validation import PositiveOrInf, Share, no_effect, with_parameters
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._base import LinearClassifier, SolverParameters
from dask_dml.linear_model._cross_validation import (
    JointlySolved,
    metric_of,
    penalty_values,
    read_penalties,
)
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._solvers.cv_newton import GridState, JointNewton
from dask_dml.linear_model._solvers.minimize import KnownMinimum, Outcome
from dask_dml.linear_model._solvers.protocol import SolverState

# `l1_ratio` for each name of a penalty that implies one.
_RATIOS: dict[str | None, float] = {"l1": 1.0, "l2": 0.0}


def _log_loss(n_classes: int) -> LogisticLoss | MultinomialLoss:
    return LogisticLoss() if n_classes == 2 else MultinomialLoss(n_classes)


class LogisticClassifier(LinearClassifier):
    """Base of both logistic regressions, with the probabilities of classes."""

    def _problem(self, C: float, l1_ratio: float, survey: Survey) -> Problem:
        """Return the optimisation problem of one penalty; the survey has the class weights."""
        loss, factor = _log_loss(len(survey.classes)), float(C)
        penalty = ElasticNetPenalty(1.0 - l1_ratio, l1_ratio)
        if factor == np.inf:
            factor, penalty = 1.0, ElasticNetPenalty(0.0, 0.0)
        return Problem(loss, penalty, factor, survey, self.fit_intercept)

    _has_log_odds = True

    def predict_proba(self, X: Any) -> Any:
        """Predict the probabilities of the classes, shape (n, K), in the order of `classes_`."""
        return self._map_scores(X, self._loss().probabilities, np.float64)

    def predict_log_proba(self, X: Any) -> Any:
        """Predict the logarithms of the probabilities, shape (n, K)."""
        return self._map_scores(X, self._loss().log_probabilities, np.float64)

    def _loss(self) -> LogisticLoss | MultinomialLoss:
        self._check_whole("predict alone")
        return _log_loss(len(self.classes_))


@with_parameters
class LogisticRegression(SolverParameters, LogisticClassifier):
    r"""Logistic regression of two or more classes, penalised by the squared norm or elastic net.

    Minimises ``C * sum_i s_i * log_loss_i + 0.5 * |coef|^2``, where s_i is the weight of the row
    times that of its class; the intercept is not penalised. This is scikit-learn's objective.

    Parameters
    ----------
    C : float
        Inverse strength of the penalty, positive; ``inf`` for none.
    l1_ratio : float
        Share of the L1 norm in the penalty, which then is ``l1_ratio * |coef|_1 + (1 - l1_ratio) *
        0.5 * |coef|^2``.
    penalty : {"l1", "l2", "elasticnet"} or None
        Deprecated: use `l1_ratio`, and ``C=inf`` for no penalty.

    Attributes
    ----------
    n_iter_ : ndarray of shape (1,)

    References
    ----------
    Newton's method with the bounds of generalised self-concordant functions: Bach 2010,
    "Self-concordant analysis for logistic regression"; Sun & Tran-Dinh 2019.

    Examples
    --------
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1])
    >>> model.predict([[0.5], [2.5]])
    array([0, 1])
    """

    _advice: ClassVar[dict[str, str]] = {
        NO_OPTIMUM: "The classes are separable, all of their rows or some, and without a penalty "
        "nothing keeps the coefficients finite; set C to a finite number"
    }

    C: PositiveOrInf = field(default=1.0, kw_only=False)
    l1_ratio: Share | None = 0.0
    class_weight: Any = None
    penalty: Literal["l1", "l2", "elasticnet", "deprecated"] | None = "deprecated"
    dual: bool = no_effect(False)
    intercept_scaling: float = no_effect(1)
    random_state: Any = no_effect(None)
    verbose: Any = no_effect(0)
    n_jobs: int | None = no_effect(None)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        ratio, message = self.l1_ratio, ""
        if self.penalty is None and self.C not in (1.0, np.inf):
            message = "Setting penalty=None will ignore the C and l1_ratio parameters"
        elif ratio and self.penalty in _RATIOS and ratio != _RATIOS[self.penalty]:
            message = f"Inconsistent values: penalty={self.penalty} with l1_ratio={ratio}"
        if message:
            warnings.warn(f"{message}: give l1_ratio and C alone", UserWarning, stacklevel=3)

    @property
    def _ratio(self) -> float:
        """Share of the L1 norm in the penalty, which the deprecated `penalty` may override."""
        return _RATIOS.get(self.penalty, float(self.l1_ratio or 0.0))

    @property
    def _needs_newton(self) -> tuple[str, str] | None:
        lack = "l1_ratio", "lacks the proximal step that an L1 penalty needs"
        return lack if self._ratio else None

    def _set_solutions(self, outcomes: Sequence[Outcome]) -> None:
        super()._set_solutions(outcomes)
        self.n_iter_ = np.array([self.n_iter_], dtype=np.int32)

    def _formulate(self, survey: Survey) -> Problem:
        return self._problem(np.inf if self.penalty is None else self.C, self._ratio, survey)


# Another draw of the rows would change the objective by about (coefficients / rows). The models of
# the folds are solved to this share of it, which hardly affects their ranking.
_STATISTICAL_SHARE = 3e-3

# Values of `scoring` that mean accuracy; "warn" is scikit-learn's default.
_ACCURACY = (None, "warn", "accuracy")

_METRICS: dict[str, folds.Metric] = {
    "accuracy": folds.Accuracy(),
    "neg_log_loss": folds.NegativeLogLoss(),
    "neg_brier_score": folds.NegativeBrierScore(),
    "average_precision": folds.Area("average_precision_score"),
    "f1": folds.F1(),
    "roc_auc": folds.Area("roc_auc_score"),
}
# These look for the second of two classes.
_OF_TWO_CLASSES = ("average_precision", "f1", "roc_auc")


@with_parameters
class LogisticRegressionCV(JointlySolved, LogisticClassifier):
    r"""Logistic regression whose penalty is chosen by cross-validation.

    Every pass over the data serves the models of all folds and penalties, as `docs/methods.md`
    explains. The model of the best penalty is then fitted to all rows. See `LogisticRegression` for
    the objective.

    Parameters
    ----------
    Cs : int or list of float
        Values of C to try; ``inf`` is no penalty. A number n means n values from 1e-4 to 1e4 on a
        logarithmic scale.
    l1_ratios : sequence of float
        Values of `l1_ratio` to try with every C.
    cv : int, splitter, iterable or None
        Number of stratified folds, not shuffled; None is 5. Data in this process may have any
        scikit-learn splitter, or pairs of training and test rows, whose test rows divide the data.
    scoring : str or None
        "accuracy", "neg_log_loss", "neg_brier_score", or for two classes "roc_auc",
        "average_precision" or "f1"; None is accuracy. The best model has the highest score,
        averaged over the folds; of equals, the first C. Held-out rows count with their sample
        weights, without class weights. The two areas need the scores of all rows in this process:
        8 bytes for each row and penalty.
    tol : float
        Relative gap of the model that is fitted to all rows.
    path_tol : float or None
        Estimated relative gap of the models of the folds, which mostly exceeds the true gap ten to
        a hundred times. None is ``0.003 * coefficients / rows``, but not less than `tol`: well
        below what another draw of the rows would change.
    max_iter : int
        Most Newton steps of a model.
    class_weight : dict, "balanced" or None
        Factor on the weights of each class in training; "balanced" counts the classes of all rows.
    refit : bool
        False fits no model to all rows. The coefficients, `C_` and `l1_ratio_` are then averages of
        the best model of each fold, and `gap_` is nan.
    penalty : {"l1", "l2", "elasticnet"} or None
        Deprecated: use `l1_ratios`.
    use_legacy_attributes : bool
        Give the attributes the types and shapes of scikit-learn up to 1.9.
    solver : str
        Any solver of `LogisticRegression` is accepted, and has no effect.

    Attributes
    ----------
    C_, l1_ratio_ : float
        Best values.
    Cs_, l1_ratios_ : ndarray
        Values that were tried.
    scores_ : ndarray of shape (n_folds, n_l1_ratios, n_cs)
    coefs_paths_ : ndarray of shape (n_folds, n_l1_ratios, n_cs, K, p or p + 1)
        Coefficients of the models of the folds, with the intercept last; K is 1 for two classes.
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

    Cs: Any = 10
    l1_ratios: Sequence[float] = (0.0,)
    cv: Any = None
    scoring: str | None = None
    path_tol: PositiveOrInf | None = None
    class_weight: Any = None
    refit: bool = True
    penalty: Literal["l1", "l2", "elasticnet", "deprecated"] | None = "deprecated"
    use_legacy_attributes: Literal[True, False, "warn"] = False
    solver: str = "auto"
    dual: bool = no_effect(False)
    intercept_scaling: float = no_effect(1.0)
    random_state: Any = no_effect(None)
    verbose: Any = no_effect(0)
    n_jobs: int | None = no_effect(None)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        self._values()
        self._ratios()
        self._scorer()

    def _values(self) -> Array:
        if self.penalty is None:
            return np.array([np.inf])
        found = read_penalties("LogisticRegressionCV", "Cs", self.Cs, has_zero=False)
        return np.logspace(-4, 4, found) if isinstance(found, int) else found

    def _ratios(self) -> Array:
        name = "LogisticRegressionCV"
        is_default = isinstance(self.l1_ratios, str | None) and self.l1_ratios in (None, "warn")
        given = (0.0,) if is_default else self.l1_ratios
        if self.penalty in _RATIOS:
            given = (_RATIOS[self.penalty],)
        ratios = penalty_values(name, "l1_ratios", given, has_zero=True)
        if np.any(ratios > 1.0):
            raise ValueError(
                f"{name}(l1_ratios=...): every value must be at most 1, found {ratios.max()}"
            )
        return ratios

    def _scorer(self) -> folds.Metric:
        is_usual = isinstance(self.scoring, str | None) and self.scoring in _ACCURACY
        scoring = "accuracy" if is_usual else self.scoring
        return metric_of("LogisticRegressionCV", scoring, _METRICS)

    def _pose(self, survey: Survey) -> tuple[list[Problem], folds.Metric, float]:
        if self.scoring in _OF_TWO_CLASSES and len(survey.classes) > 2:
            raise IncompatibleError(
                f"LogisticRegressionCV(scoring={self.scoring!r}) is for two classes, and y has "
                f"{len(survey.classes)}: use 'accuracy' or 'neg_log_loss'"
            )
        ratios = self._ratios().tolist()
        problems = [self._problem(C, ratio, survey) for C in self._values() for ratio in ratios]
        statistical = problems[0].n_coordinates / survey.n_rows
        tol = self.path_tol or max(self.tol, _STATISTICAL_SHARE * statistical)
        return problems, self._scorer(), tol

    def _set_scores(
        self, source: Source, solvers: Sequence[JointNewton], states: Sequence[GridState]
    ) -> None:
        (solver,), (state,) = solvers, states
        paths = state.joint.trial[solver.scored]
        if self.fit_intercept:  # from centred columns to those of the user
            coef, intercept = paths[..., :-1], paths[..., -1]
            intercept = intercept - coef @ solver.problems[0].center
            paths = np.concatenate([coef, intercept[..., None]], -1)
        self.Cs_, self.l1_ratios_ = self._values(), self._ratios()
        # Models are in the order of `_pose`: by C, then by l1_ratio.
        shape = (len(paths), len(self.Cs_), len(self.l1_ratios_))
        self.scores_: Any = state.scores.reshape(shape).swapaxes(1, 2)
        self.coefs_paths_: Any = paths.reshape(*shape, *paths.shape[2:]).swapaxes(1, 2)
        best = state.best if self.refit else state.scores.argmax(axis=1)
        of_C, of_ratio = np.divmod(best, shape[2])
        self.C_: Any = float(np.mean(self.Cs_[of_C]))
        self.l1_ratio_: Any = float(np.mean(self.l1_ratios_[of_ratio]))
        self.n_iter_: Any = state.joint.n_iter[solver.scored].reshape(shape).swapaxes(1, 2)

    def _set_solutions(self, outcomes: Sequence[Outcome]) -> None:
        of_folds = self.n_iter_
        super()._set_solutions(outcomes)
        self.n_iter_ = of_folds
        if self.use_legacy_attributes:
            self._use_legacy_attributes()

    def _use_legacy_attributes(self) -> None:
        """Give the attributes the types and shapes of scikit-learn up to 1.9."""
        n_outputs = len(self.coef_)
        labels = self.classes_[-n_outputs:].tolist()
        scores = self.scores_.swapaxes(1, 2)
        paths = np.moveaxis(self.coefs_paths_, (3, 0, 2, 1), (0, 1, 2, 3))
        n_iter = self.n_iter_.swapaxes(1, 2)[None]
        if self.l1_ratios is None:
            # Without l1_ratios, scikit-learn leaves out their axis.
            scores, paths, n_iter = scores[..., 0], paths[:, :, :, 0], n_iter[..., 0]
        self.scores_ = dict.fromkeys(labels, scores)
        self.coefs_paths_ = dict(zip(labels, paths, strict=True))
        self.C_, self.l1_ratio_ = np.full(n_outputs, self.C_), np.full(n_outputs, self.l1_ratio_)
        self.n_iter_ = n_iter

    def _refit(self, solver: JointNewton, state: GridState) -> Solver[Any]:
        if self.refit:
            return super()._refit(solver, state)
        best = solver.scored[np.arange(solver.n_folds), state.scores.argmax(axis=1)]
        theta = state.joint.trial[best].mean(axis=0)
        point = (theta * solver.problems[state.best].scale).ravel()
        n_iter = int(state.joint.n_iter.max())
        return KnownMinimum(SolverState(point, np.nan, np.nan, n_iter, state.reason))

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Compute the score that `scoring` names.

        Parameters
        ----------
        X : see `fit`
        y : array-like, dask array or Series of shape (n,); left out with a dataset
        sample_weight : array-like, dask array or Series of shape (n,), optional
        """
        if self.scoring in _ACCURACY:
            return super().score(X, y, sample_weight)
        self._check_whole("predict alone")
        coef, metric = np.column_stack([self.coef_, self.intercept_]), self._scorer()
        every = folds.RunningFolds(np.array([[0.0, np.inf]]), np.zeros(1, dtype=np.intp))
        encoder = folds.FoldEncoder(TargetEncoder(self.classes_), [every])
        request = folds.HeldOutRequest(metric, coef[None, None], np.zeros(len(coef[0]) - 1))
        answer = ask(self, request, X, y, sample_weight, (encoder,))
        return float(metric.value(answer)[0, 0])
