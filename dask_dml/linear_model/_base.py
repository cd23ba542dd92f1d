"""The bases of the linear estimators, whose subclasses formulate the optimisation problem."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Self

import numpy as np
from dask.base import is_dask_collection
from numpy.typing import NDArray
from sklearn.base import ClassifierMixin, RegressorMixin
from sklearn.exceptions import ConvergenceWarning

from dask_dml._asynchronous.topology import TrainingPlan
from dask_dml._base.estimator import Run, RunParameters, WeightedClasses
from dask_dml._base.persistence import Ownership
from dask_dml._data.block_source import Source
from dask_dml._data.inputs import open_rows
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._engine.data_summary import Survey, TargetEncoder, TargetKind
from dask_dml._engine.fault_events import DISAGREE, DISAGREE_ADVICE
from dask_dml._engine.query import RoundResult
from dask_dml._engine.solver import BIASED, CONVERGED, DISAGREEING, INEXACT, STALLED, VANISHED
from dask_dml._utils.param_validation import Count, PositiveOrInf, with_parameters
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._fit import sample_share, solve
from dask_dml.linear_model._leakage import find_telling_columns
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._objective.queries import (
    LinearSurvey,
    LinearSurveyQuery,
    check_blocks,
)
from dask_dml.linear_model._predict import Finish, FittedLinearModel, mean_of_rows, plain_scores
from dask_dml.linear_model._solvers.minimize import Outcome, bound_rounding
from dask_dml.linear_model._solvers.protocol import Minimiser, SolverState

OWN_SOLVERS = ("auto", "newton", "block-newton", "lbfgs", "gd", "sgd")
# Solvers of scikit-learn and dask-ml are accepted; each selects one of ours.
_OTHER_SOLVERS = {
    "admm": "auto",
    "gradient_descent": "gd",
    "proximal_grad": "auto",
    "newton-cg": "newton",
    "newton-cholesky": "newton",
    "cholesky": "auto",
    "highs": "auto",
    "highs-ds": "auto",
    "highs-ipm": "auto",
    "interior-point": "auto",
    "liblinear": "auto",
    "lsqr": "auto",
    "revised simplex": "auto",
    "sag": "auto",
    "saga": "auto",
    "sparse_cg": "auto",
    "svd": "auto",
}

# Bounds of relative gaps include rounding errors of this size, which alone cause no warning.
_ROUNDING = 1e-12
# A model whose objective is below this share of that at the start may have seen the target.
_TOO_GOOD = 0.1
_ADVICE = {
    VANISHED: "Every row is fitted exactly, and other coefficients may do so too: add a penalty "
    "for a unique solution",
    INEXACT: "Trimmed means need rows in random order, and blocks with many more rows than "
    "columns: give X in larger chunks, or use the default aggregation",
    BIASED: "Peers with unlike rows agree on the optimum only with Runtime(rule='tracking')",
}


@with_parameters
class LinearEstimator(RunParameters, FittedLinearModel):
    """Base of the linear estimators.

    A subclass has a `_target_kind`, and implements `_formulate`.

    Parameters
    ----------
    fit_intercept : bool
    tol : float
        Relative gap to reach: (objective - optimum) / objective.
    max_iter : int
        Maximum number of iterations. If ``solver="auto"`` chooses L-BFGS for a large penalised
        model, the value 100 (the default) is raised to 1,000.

    Attributes
    ----------
    owner_columns_ : dict of str to (int, int)
        First column of each owner, and the one after its last, if the columns have owners.
    gap_ : float
        Upper bound of (objective - optimum) / objective; nan if there is none.
    """

    fit_intercept: bool = True
    tol: PositiveOrInf = 1e-8
    max_iter: Count | None = 100

    # Whether coefficients for a y of shape (n, 1) have shape (1, p), and not (p,).
    _keeps_column: ClassVar[bool] = False
    # Whether the optimum of a sample is the first point.
    _starts_from_sample: ClassVar[bool] = True
    # Whether each worker needs whole rows, whatever the arguments.
    _needs_whole_rows: ClassVar[bool] = False
    # Advice for the warning, by the solver's reason for stopping.
    _advice: ClassVar[dict[str, str]] = {}

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Fit the model.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Features of shape (n, p), or a dataset, which brings its own y and weights.
        y : array-like, dask array or Series of shape (n,), optional
            Target; left out with a dataset. Some regressors take several, shape (n, T).
        sample_weight : array-like, dask array or Series of shape (n,), optional
            Weights, finite and not negative.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the data cannot be fitted; the message names the block and the column.
        IncompatibleError
            If arguments do not go together, which is checked before any data is read, or if the
            checkpoint belongs to another fit.
        ClusterError
            If the cluster cannot run a fit.
        FitError
            If the fit started and could not finish.
        StoreError
            If a checkpoint cannot be written, or is of another version.
        """
        self._check_arguments()
        plan, is_auto = self._runtime().plan, self._method == "auto"
        needs_rows = self._whole_rows_reason() or ("" if plan.is_default else f"a {plan.name} fit")
        stays_for = "" if needs_rows or is_auto else f"solver={self.solver!r}"
        rows = open_rows(X, y, sample_weight)
        with self._open_run(rows, needs_rows, stays_for, may_fetch=is_auto) as run:
            outcomes = self._minimise(run)
        self._set_solutions(outcomes)
        source = run.source
        certain = [bound_rounding(outcome, source.feature_names) for outcome in outcomes]
        state, advice = max(certain, key=_uncertainty)
        self.gap_ = float(state.gap)
        self.n_passes_ = float(outcomes[-1].passes)
        self.solver_ = run.history.solver if self.solver == "auto" else self.solver
        self._likelihood = outcomes[0].likelihood if len(outcomes) == 1 else None
        self._ownership, self._slice_owner = None, None
        if isinstance(X, OwnedDataset):
            columns = {owner.name: owner.columns for owner in X.owners}
            self._ownership = Ownership(run.run_id, columns, X.of_target.name)
        is_whole = source.columns.n_parts == 1
        self._warn_unless_certain(state, advice, "newton" if is_whole else "block-newton")
        if self._target_kind is TargetKind.CLASSES and not source.columns.is_owned and is_whole:
            self._warn_of_telling_columns(source)
        return self

    def _set_solutions(self, outcomes: Sequence[Outcome]) -> None:
        """Set the fitted attributes from the fits of all columns of y."""
        solutions = [outcome.problem.coefficients(outcome.state.point) for outcome in outcomes]
        coef, intercept = (np.concatenate(parts) for parts in zip(*solutions, strict=True))
        if outcomes[0].problem.survey.targets:
            self.coef_ = coef if len(coef) > 1 or self._keeps_column else coef[0]
            self.intercept_ = intercept if self.fit_intercept else 0.0
        else:
            self.coef_, self.intercept_ = coef[0], intercept[0]
        n_iter = [max(int(outcome.state.n_iter), 1) for outcome in outcomes]
        self.n_iter_: Any = n_iter[0] if len(n_iter) == 1 else np.array(n_iter)

    def _warn_of_telling_columns(self, source: Source) -> None:
        """Name columns that give the target away, if a fit was so good that there may be some."""
        objective = self.history_["objective"]
        if objective.iloc[-1] > _TOO_GOOD * objective.max():
            return
        block = source.loaders()[0]()
        if found := find_telling_columns(block.X, block.y, source.feature_names):
            warnings.warn(
                f"{', '.join(map(repr, found))} alone can tell the classes apart, without an "
                "exception in thousands of rows. Leave out what is not known yet when you predict",
                UserWarning,
                stacklevel=3,
            )

    def _warn_unless_certain(self, state: SolverState, advice: str, better: str) -> None:
        name = f"{type(self).__name__}(solver={self.solver!r})"
        if state.reason != CONVERGED:
            more = "Increase the number of iterations: raise max_iter"
            if self._method in ("lbfgs", "gd", "sgd"):
                more += f", or use solver={better!r}"
            evidence = self.faults_.loc[self.faults_["kind"] == DISAGREE, "evidence"]
            found = {STALLED: advice, DISAGREEING: f"{'; '.join(evidence)}: {DISAGREE_ADVICE}"}
            message = (
                f"{self.solver_} failed to converge: {name} stopped before a relative gap of "
                f"{self.tol:g} ({state.reason}, {state.n_iter} iterations, gap {state.gap:.1e}). "
                f"{(self._advice | _ADVICE | found).get(state.reason, more)}"
            )
        elif (
            self._has_gap_bound()
            and not self._runtime().plan.is_trimmed
            and np.isfinite(state.value)
            and not state.gap <= max(self.tol, _ROUNDING)
        ):
            known = "nothing bounds its relative gap"
            if np.isfinite(state.gap):
                known = f"its relative gap is only known to be below {state.gap:.1e}"
            message = (
                f"{name} stopped where rounding errors hide further progress, and {known}, not "
                f"below tol={self.tol:g}: {advice}"
            )
        else:
            return
        warnings.warn(message, ConvergenceWarning, stacklevel=3)

    # -- solving ----------------------------------------------------------------------------

    def _minimise(self, run: Run) -> list[Outcome]:
        """Survey the rows, then solve the optimisation problem of each column of y."""
        source, plan = run.source, run.plan
        if plan.is_trimmed:
            check_blocks(len(source.row_chunks))
        is_whole = source.columns.n_parts == 1
        # The optimum of a sample is the first point, unless a warm start gives a better one.
        is_sampled = is_whole and self._method == "auto" and not self._is_warm()
        share = self._sample_share(source) if is_sampled and not plan.is_trimmed else 0.0
        has_moments = len(source.feature_names) <= self._most_moments()
        with_moments = is_whole and plan.is_default and has_moments
        survey = self._survey(run, share, with_moments)
        outcomes: list[Outcome] = []
        for total in survey.total.split_targets():
            weighted, encoder = self._encode_target(total)
            problem = self._formulate(weighted)
            start, solver = self._first_point(problem), self._only_solver(problem)
            passes = outcomes[-1].passes if outcomes else 1.0
            surveyed = replace(survey, total=total)
            outcomes.append(
                solve(problem, encoder, start, solver or self._method, run, surveyed, share, passes)
            )
        return outcomes

    def _survey(
        self, run: Run, share: float = 0.0, with_moments: bool = False
    ) -> RoundResult[LinearSurvey]:
        kind, names = self._target_kind, run.source.feature_names
        return run.survey(LinearSurveyQuery(kind, names, share, with_moments))

    def _sample_share(self, source: Source) -> float:
        """Choose the share of the rows that are solved first, in this process.

        Rows that have owners do not come here, and proximal methods draw samples of their own.
        """
        if not self._starts_from_sample or self._needs_newton or source.columns.is_owned:
            return 0.0
        n_rows = sum(source.row_chunks)
        row_nbytes = sum(source.block_nbytes) / n_rows
        return sample_share(n_rows, len(source.feature_names), row_nbytes)

    def _expected_rounds(self, source: Source) -> int:
        is_known = len(source.feature_names) <= self._most_moments()
        return 1 if is_known else super()._expected_rounds(source)

    def _is_warm(self) -> bool:
        return self.warm_start and hasattr(self, "intercept_")  # one owner's slice may lack it

    def _first_point(self, problem: Problem) -> Array:
        """Return the last solution with ``warm_start``, otherwise the constant model."""
        if self._is_warm():
            coef, intercept = np.atleast_2d(self.coef_), np.atleast_1d(self.intercept_)
            n_targets, target = len(problem.survey.targets), problem.survey.target
            if n_targets and n_targets == len(coef):
                coef = coef[[target]]
                intercept = np.broadcast_to(intercept, n_targets)[[target]]
            if coef.shape == (problem.loss.n_outputs, len(problem.center)):
                return problem.point(coef, intercept)
        return problem.start()

    # -- the objective, which subclasses define ---------------------------------------------

    def _formulate(self, survey: Survey) -> Problem:
        """Return the optimisation problem for surveyed rows."""
        raise NotImplementedError

    def _encode_target(self, survey: Survey) -> tuple[Survey, TargetEncoder]:
        """Return the survey as the objective weights the rows, and the encoder of the target."""
        return survey, TargetEncoder(column=survey.target)

    def _only_solver(self, problem: Problem) -> Minimiser[Any] | None:
        """Return the only solver that suits the problem; None leaves the choice to `solver`."""
        return None

    def _most_moments(self) -> int:
        """Return the number of columns up to which second moments suffice for a solution."""
        return 0

    def _has_gap_bound(self) -> bool:
        """Whether solvers can bound the gap of this objective."""
        return True

    @property
    def _needs_newton(self) -> tuple[str, str] | None:
        """The argument by which only Newton's method suits, and what other solvers lack for it."""
        return None

    def _whole_rows_reason(self) -> str:
        """Name the argument or estimator that needs whole rows on one worker; "" if none does."""
        if self._needs_whole_rows:
            return type(self).__name__
        return f"{type(self).__name__}(solver='newton')" if self._method == "newton" else ""

    # -- arguments --------------------------------------------------------------------------

    @property
    def _method(self) -> str:
        """Our name of the solver that the argument selects."""
        return _OTHER_SOLVERS.get(self.solver, self.solver)

    def _check_arguments(self) -> None:
        name, solver = type(self).__name__, self.solver
        if not (isinstance(solver, str) and solver in {*OWN_SOLVERS, *_OTHER_SOLVERS}):
            raise IncompatibleError(
                f"{name}(solver={solver!r}) is not a solver: use one of "
                f"{', '.join(OWN_SOLVERS)}, or a name of scikit-learn's or dask-ml's"
            )
        super()._check_arguments()
        if self._needs_newton and self._method not in ("auto", "newton"):
            argument, lack = self._needs_newton
            raise IncompatibleError(
                f"{name}({argument}={getattr(self, argument)!r}, solver={solver!r}): this solver "
                f"{lack}; use solver='auto'"
            )

    def _check_plan(self, plan: TrainingPlan, reason: str = "") -> None:
        name = type(self).__name__
        if plan.transport == "udp" or plan.compression is not None:
            lossy = "transport='udp'" if plan.transport == "udp" else "compression='int8'"
            raise IncompatibleError(
                f"{name} needs exact gradients, and {lossy} loses some of them: leave it out, or "
                "use SGDClassifier or SGDRegressor"
            )
        reasons = {
            f"{name}(checkpoint=...)": self.checkpoint is not None,
            f"{name}(solver={self.solver!r})": self._method != "auto",
            f"the objective of this {name}": self._needs_newton or not self._has_gap_bound(),
        }
        if reason := next((reason for reason, holds in reasons.items() if holds), ""):
            super()._check_plan(plan, reason)


@with_parameters
class SolverParameters:
    """Parameters of the estimators that fit one model.

    Parameters
    ----------
    solver : {"auto", "newton", "block-newton", "lbfgs", "gd", "sgd"}
        "auto" is Newton's method, or L-BFGS for many coefficients. For columns of several owners it
        is L-BFGS, mostly preconditioned with the Hessian of each owner's columns, "block-newton".
        The names of scikit-learn's and dask-ml's solvers are accepted, and select one of these.
    warm_start : bool
        Start from the coefficients of the last fit, unless there is a checkpoint.
    """

    solver: str = "auto"
    warm_start: bool = False


class LinearClassifier(ClassifierMixin, WeightedClasses, LinearEstimator):
    """Base of the linear classifiers.

    Attributes
    ----------
    coef_ : ndarray of shape (1, p), or (K, p) for K > 2 classes
    intercept_ : ndarray of shape (1,) or (K,)
    classes_ : ndarray of shape (K,)
    """

    _target_kind = TargetKind.CLASSES

    def decision_function(self, X: Any) -> Any:
        """Compute ``X @ coef_.T + intercept_``; the largest score decides the label.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Shape (n, p).

        Returns
        -------
        ndarray or dask array of shape (n,), or (n, K) for K > 2 classes
        """
        return self._map_scores(X, plain_scores, np.float64)

    def _prediction(self) -> tuple[Finish, Any]:
        return partial(_find_labels, self.classes_), self.classes_.dtype

    score = LinearEstimator.score

    def _score(self, X: Any, y: Any, weight: Any) -> float:
        if is_dask_collection(y):
            keep = self._keep_with_owners(X)
            return self._compute_score(X, mean_of_rows(self.predict(X) == y, weight, keep))
        return float(ClassifierMixin.score(self, X, y, weight))

    def _set_solutions(self, outcomes: Sequence[Outcome]) -> None:
        super()._set_solutions(outcomes)
        (outcome,) = outcomes
        self.coef_, self.intercept_ = outcome.problem.coefficients(outcome.state.point)
        self.classes_ = np.asarray(outcome.problem.survey.classes)


def _find_labels(classes: NDArray[Any], scores: Array) -> NDArray[Any]:
    is_binary = scores.shape[1] == 1
    return np.asarray(classes[(scores[:, 0] > 0.0) * 1 if is_binary else scores.argmax(axis=1)])


class LinearRegressor(RegressorMixin, LinearEstimator):
    """Base of the regressors with a loss of the residuals.

    Attributes
    ----------
    coef_ : ndarray of shape (p,), or (T, p) for a y of T columns
    intercept_ : float, or ndarray of shape (T,)
    """

    _target_kind = TargetKind.NUMBERS
    _starts_from_sample = False

    positive: bool = False  # a parameter of some subclasses

    @property
    def _method(self) -> str:
        # scikit-learn's Ridge calls its solver for positive coefficients "lbfgs".
        return "auto" if self.positive and self.solver == "lbfgs" else super()._method

    @property
    def _needs_newton(self) -> tuple[str, str] | None:
        lack = "positive", "lacks the proximal step that positive coefficients need"
        return lack if self.positive else None

    def _whole_rows_reason(self) -> str:
        if self.positive:
            return f"{type(self).__name__}(positive=True)"
        return super()._whole_rows_reason()

    score = LinearEstimator.score


def _uncertainty(fit: tuple[SolverState, str]) -> tuple[bool, bool, float]:
    """Sort key by which the least certain fit comes last."""
    state, _ = fit
    return state.reason != CONVERGED, bool(np.isnan(state.gap)), state.gap
