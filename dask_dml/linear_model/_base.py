"""Base classes for the linear estimators. Each subclass defines its own optimization problem."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, NamedTuple, Self

import numpy as np
from dask.utils import format_bytes
from numpy.typing import DTypeLike
from sklearn.base import ClassifierMixin, RegressorMixin
from sklearn.exceptions import ConvergenceWarning

from dask_dml._call.runtime.runtime import Arrange, ColumnRequest
from dask_dml._data.blocks.block_source import Source, has_csr_blocks
from dask_dml._data.collections.raw_columns import is_blank_feature
from dask_dml._data.inputs.encoded_features import list_averaged_columns
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.memory.buffer_manager import reclaim_memory
from dask_dml._data.values.targets import TargetKind
from dask_dml._distributed.topologies.topology import TrainingPlan
from dask_dml._engine.data_summary import DataSummary, EncodeTarget
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.solver import BIASED, CONVERGED, NO_OPTIMUM, STALLED, VANISHED
from dask_dml._engine.solvers.linear_sums.summary import LinearDataSummary, LinearDataSummaryQuery
from dask_dml._engine.solvers.protocol import Optimizer, OptimizerState
from dask_dml._engine.working_set import RenumberColumns
from dask_dml._math.matrix.keyed import pack_keys, spread
from dask_dml._utils.arrays import squeeze_outputs
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import shorten_reprs
from dask_dml._utils.param_validation import Count, PositiveOrInf, with_parameters
from dask_dml._utils.typing import Array
from dask_dml.core._estimator import RunParameters, WeightedClasses
from dask_dml.core._run import Run
from dask_dml.errors import DataWarning, IncompatibleError
from dask_dml.linear_model._block_predictions import Finish, predict_labels
from dask_dml.linear_model._fit import choose_sample_fraction, solve
from dask_dml.linear_model._leakage import LeakageQuery
from dask_dml.linear_model._minimization.auto import PRECONDITIONED_FEATURES
from dask_dml.linear_model._minimization.executor_wrappers import WorkingSetSums
from dask_dml.linear_model._minimization.minimize import Solution
from dask_dml.linear_model._minimization.post_fit import bound_rounding
from dask_dml.linear_model._objective.problem import SMALL_HESSIAN_COORDINATES, Problem
from dask_dml.linear_model._predict import FittedLinearModel

OWN_SOLVERS = ("auto", "newton", "block-newton", "lbfgs", "gd")
# Solver names from scikit-learn and dask-ml are accepted and mapped to one of our solvers.
_OTHER_SOLVERS = {
    "admm": "auto",
    "gradient_descent": "gd",
    "proximal_grad": "auto",
    "newton-cd": "auto",
    "newton-cd-gram": "auto",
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

# The computed bound on the relative optimality gap has rounding errors of about this size. A gap
# below this value therefore never triggers a convergence warning, even if it exceeds `tol`.
_ROUNDING = 1e-12
# If the objective falls below this fraction of its initial value, the fit is suspiciously good and
# is checked for target leakage.
_LEAKAGE_THRESHOLD = 0.1
# A process holds about this many arrays of the model's size. Most of the driver's are the history
# of L-BFGS, while a worker has the query, partial sums and their messages.
_EXACT_SOLVER_COPIES = 50
_WORKER_COPIES = 8
_SMALL_MODEL_BYTES = 2**27  # Such a model is not worth asking the cluster for its limits.
_ADVICE = {
    VANISHED: "Every sample is fitted exactly, so the coefficients may not be unique: add a "
    "penalty for a unique solution",
    BIASED: "Peers with differently distributed data converge to the optimum only with "
    "Runtime(rule='tracking')",
}


class NewtonRequirement(NamedTuple):
    """Why an estimator works only with Newton's method, in the words of its error message."""

    parameter: str  # the name of the parameter that is responsible
    shortcoming: str  # what any other solver lacks, to follow "this solver"


@with_parameters
class LinearEstimator(RunParameters, FittedLinearModel):
    """Base class for the linear estimators.

    Subclasses must set `_target_kind` and implement `_formulate`.

    Parameters
    ----------
    fit_intercept : bool
        Whether to fit an intercept.
    tol : float
        Tolerance on the relative optimality gap, (objective - optimum) / objective.
    max_iter : int
        Maximum number of iterations. If ``solver="auto"`` chooses L-BFGS for a large penalized
        model, the default value of 100 is raised to 1,000.

    Attributes
    ----------
    owner_columns_ : dict of str to (int, int)
        If the columns are split between parties (federated learning), the (start, stop) range of
        each party's columns.
    gap_ : float
        Upper bound on (objective - optimum) / objective, or NaN if no bound is available.
    """

    fit_intercept: bool = True
    tol: PositiveOrInf = 1e-8
    max_iter: Count | None = 100

    # Whether a y of shape (n, 1) gives `coef_` the shape (1, p) rather than (p,).
    _keeps_column: ClassVar[bool] = False
    # Whether to initialize the solver by first fitting a random subsample.
    _starts_from_sample: ClassVar[bool] = True
    # Whether the estimator always needs all the columns of a row on the same worker.
    _needs_whole_rows: ClassVar[bool] = False
    # Maps the solver's stopping reason to the advice given in the convergence warning.
    _advice: ClassVar[dict[str, str]] = {}

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Fit the model.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Training data of shape (n_samples, n_features), or a dataset that includes its own
            target and sample weights.
        y : array-like, dask array or Series of shape (n_samples,), optional
            Target values. Omit this if X is a dataset. Some regressors also accept multiple
            targets, with shape (n_samples, n_targets).
        sample_weight : array-like, dask array or Series of shape (n_samples,), optional
            Sample weights, which must be finite and non-negative.

        Returns
        -------
        self

        Raises
        ------
        DataError
            If the data is invalid. The message names the block and the column.
        IncompatibleError
            If the parameters are incompatible, or if the checkpoint belongs to a different fit. The
            parameters are checked before any data is read.
        ClusterError
            If the cluster cannot run a fit.
        FitError
            If the fit started but could not finish.
        StoreError
            If a checkpoint cannot be written, or has a different version.
        """
        self._check_arguments()
        is_auto = self._method == "auto"
        rows = open_rows(X, y, sample_weight)
        # Only an automatic solver may copy a small dataset to this process to fit it faster.
        with self._open_run(rows, self._request_columns(), may_fetch=lambda _: is_auto) as run:
            solutions = self._minimize(run)
            leaky = self._detect_leakage(run)

        self._set_solutions(solutions)
        if (used := solutions[0].problem.summary.columns) is not None:
            self.coef_ = spread(self.coef_, used, self.n_features_in_)
        source = run.source
        states_with_advice = [
            bound_rounding(solution, source.feature_names) for solution in solutions
        ]
        worst_state, advice = max(states_with_advice, key=_uncertainty)
        self.gap_ = float(worst_state.gap)
        self.n_passes_ = float(solutions[-1].passes)  # This includes the earlier targets' passes.
        keeps_name = self.solver != "auto" and self._method in ("auto", run.history.solver)
        self.solver_ = self.solver if keeps_name else run.history.solver
        self._likelihood = solutions[0].likelihood if len(solutions) == 1 else None
        if self._likelihood is not None:
            self._averaged_columns = list_averaged_columns(rows.feature_origins)
        self._ownership = rows.container.record_ownership(run.run_id)
        self._slice_owner = None  # A fit yields the coefficients of all parties.

        better_solver = "newton" if source.columns.has_whole_rows else "block-newton"
        self._warn_unless_converged(worst_state, advice, better_solver)
        if leaky:
            warn_at_call_site(
                f"{shorten_reprs(leaky)} alone can separate the classes perfectly in "
                "thousands of rows, which suggests target leakage. Drop features that are not "
                "available at prediction time",
                DataWarning,
            )
        return self

    def _set_solutions(self, solutions: Sequence[Solution]) -> None:
        """Set the fitted attributes, given one solution per column of y."""
        coefs_and_intercepts = [
            solution.problem.coefficients(solution.state.point) for solution in solutions
        ]
        coefs = np.concatenate([coef for coef, _ in coefs_and_intercepts])
        intercepts = np.concatenate([intercept for _, intercept in coefs_and_intercepts])
        is_y_2d = bool(solutions[0].problem.summary.targets)
        if is_y_2d:
            keeps_2d = len(coefs) > 1 or self._keeps_column
            self.coef_ = coefs if keeps_2d else coefs[0]
            self.intercept_ = intercepts if self.fit_intercept else 0.0
        else:
            self.coef_ = coefs[0]
            self.intercept_ = intercepts[0]
        n_iter = [max(int(solution.state.n_iter), 1) for solution in solutions]
        self.n_iter_: Any = n_iter[0] if len(n_iter) == 1 else np.array(n_iter)

    def _detect_leakage(self, run: Run) -> list[str]:
        """If a classifier is suspiciously good, return the features that leak the target."""
        columns = run.source.columns
        may_inspect_rows = columns.has_whole_rows and not columns.is_owned
        if self._target_kind is not TargetKind.CLASSES or not may_inspect_rows:
            return []
        objectives = np.array([row["objective"] for row in run.history.rows], np.float64)
        if objectives[-1] > _LEAKAGE_THRESHOLD * np.fmax.reduce(objectives):
            return []
        return list(run.run_query(LeakageQuery(run.source.feature_names)))

    def _warn_unless_converged(
        self, state: OptimizerState, rounding_advice: str, better_solver: str
    ) -> None:
        """Warn if the solver did not converge, or converged without proving a gap below `tol`.

        `rounding_advice` is the remedy if rounding errors are to blame. `better_solver` is
        suggested in place of a first-order method.
        """
        name = f"{type(self).__name__}(solver={self.solver!r})"
        is_certified = state.gap <= max(self.tol, _ROUNDING)  # False for NaN
        if state.reason != CONVERGED:
            advice = self._choose_advice(state.reason, rounding_advice, better_solver)
            message = (
                f"{self.solver_} failed to converge: {name} stopped before a relative gap of "
                f"{self.tol:g} ({state.reason}, {format_count(state.n_iter, 'iteration')}, "
                f"gap {state.gap:.1e}). {advice}"
            )
        elif self._has_gap_bound() and np.isfinite(state.value) and not is_certified:
            gap_text = "its relative gap is unknown"
            if np.isfinite(state.gap):
                gap_text = f"its relative gap is only known to be below {state.gap:.1e}"
            message = (
                f"{name} stopped because rounding errors prevent further progress; {gap_text}, not "
                f"below tol={self.tol:g}: {rounding_advice}"
            )
        else:
            return
        warn_at_call_site(message, ConvergenceWarning)

    def _choose_advice(self, reason: str, rounding_advice: str, better_solver: str) -> str:
        """Return the remedy for a solver that stopped for `reason` before it converged."""
        advice_by_reason = self._advice | _ADVICE | {STALLED: rounding_advice}
        blanks = list(filter(is_blank_feature, getattr(self, "feature_names_in_", ())))
        if reason == NO_OPTIMUM and blanks:
            return (
                f"Set alpha > 0. If the blanks of {shorten_reprs(blanks, 30)} all have one "
                "outcome, drop them or use SimpleImputer(strategy='most_frequent')"
            )
        if reason in advice_by_reason:
            return advice_by_reason[reason]
        advice = "Increase the number of iterations: raise max_iter"
        if self._method in ("lbfgs", "gd"):
            advice += f", or use solver={better_solver!r}"
        return advice

    # -- solving ----------------------------------------------------------------------------

    def _minimize(self, run: Run) -> list[Solution]:
        """Summarize the data, then solve the optimization problem for each column of y."""
        source = run.source
        # Initialize from a fit to a subsample, unless a warm start provides a better initial point.
        is_sampled = (
            source.columns.has_whole_rows and self._method == "auto" and not self._is_warm()
        )
        sample_fraction = self._choose_sample_fraction(source) if is_sampled else 0.0
        summary_round = self._summarize_for_solver(run, sample_fraction)
        if (used := summary_round.total.columns) is not None:
            run.executor.derive(RenumberColumns(pack_keys(used)))
            run = replace(run, executor=WorkingSetSums(run.executor, summary_round.total))

        passes = 1.0  # that of the data summary
        solutions: list[Solution] = []
        for target_summary in summary_round.total.split_targets():
            weighted_summary, encoder = self._encode_target(target_summary)
            problem = self._formulate(weighted_summary)
            n_outputs = max(problem.loss.n_outputs, len(target_summary.targets))
            self._check_model_fits(run, n_outputs, problem.n_coordinates, _EXACT_SOLVER_COPIES)
            # Ask the cluster for its memory limits only if the Hessian might exceed them.
            if problem.n_coordinates > SMALL_HESSIAN_COORDINATES:
                problem = replace(problem, memory_bytes=self._runtime()._fetch_memory_bytes())
            solution = solve(
                problem,
                encoder,
                start=self._initial_point(problem),
                method=self._required_solver(problem) or self._method,
                run=run,
                summary=replace(summary_round, total=target_summary),
                sample_fraction=sample_fraction,
                passes=passes,
            )
            solutions.append(solution)
            passes = solution.passes
        return solutions

    def _summarize_for_solver(
        self, run: Run, sample_fraction: float
    ) -> RoundResult[LinearDataSummary]:
        """Make the first pass, with the optional statistics that the solver can use."""
        if not run.source.columns.has_whole_rows:
            return self._summarize_data(run, sample_fraction)
        n_features = len(run.source.feature_names)
        suits_moments = n_features <= self._max_moment_features()
        may_precondition = n_features > PRECONDITIONED_FEATURES and not self._newton_requirement
        # Narrower data is cheap anyway, and may get a subsample, moments and standard errors.
        is_narrowed = has_csr_blocks(run.source) and n_features > SMALL_HESSIAN_COORDINATES
        return self._summarize_data(
            run,
            sample_fraction,
            with_moments=suits_moments and run.plan.is_synchronous,
            with_predecessors=may_precondition,
            is_narrowed=is_narrowed,
        )

    def _summarize_data(
        self,
        run: Run,
        fraction: float = 0.0,
        with_moments: bool = False,
        with_predecessors: bool = False,
        is_narrowed: bool = False,
    ) -> RoundResult[LinearDataSummary]:
        """Make the first pass, drawing a subsample of `fraction` of the rows.

        `with_moments` adds the second moments of X and y, for least squares. `with_predecessors`
        adds what the preconditioner needs to recognize groups of one-hot columns. `is_narrowed`
        leaves out the empty columns of sparse data.
        """
        n_summarized = 0 if is_narrowed else int(np.diff(run.source.columns.edges).max())
        self._check_model_fits(run, n_outputs=1, n_trained=n_summarized)
        query = LinearDataSummaryQuery(
            self._target_kind,
            run.source.feature_names,
            sample_fraction=fraction,
            with_moments=with_moments,
            with_predecessors=with_predecessors,
            is_narrowed=is_narrowed,
        )
        return run.summarize(query)

    def _check_model_fits(
        self, run: Run, n_outputs: int, n_trained: int = 0, n_driver_copies: int = 0
    ) -> None:
        """Refuse a model that is too large, of which ``n_trained`` values take part in training."""
        n_features = len(run.source.feature_names)
        itemsize = np.dtype(np.float64).itemsize
        driver_bytes = itemsize * (n_outputs * n_features + n_driver_copies * n_trained)
        worker_bytes = itemsize * _WORKER_COPIES * n_trained
        if max(driver_bytes, worker_bytes) < _SMALL_MODEL_BYTES:
            return
        needs = {
            "the driver": (driver_bytes, reclaim_memory(driver_bytes)),
            "each worker": (worker_bytes, self._runtime()._fetch_memory_bytes()),
        }
        for process, (nbytes, limit_bytes) in needs.items():
            if nbytes > limit_bytes:
                raise IncompatibleError(
                    f"{type(self).__name__} with {n_outputs:,} x {n_features:,} coefficients needs "
                    f"{format_bytes(nbytes)} of memory in {process}, which has "
                    f"{format_bytes(int(limit_bytes))}: use fewer features or classes, or more "
                    "memory"
                )

    def _choose_sample_fraction(self, source: Source) -> float:
        """Return the fraction of rows to subsample for an initial fit in this process.

        Returns 0 if there should be no initial fit. That is the case for federated data, whose rows
        must stay with their parties, and for proximal solvers, which draw their own subsamples.
        """
        if not self._starts_from_sample or self._newton_requirement or source.columns.is_owned:
            return 0.0
        n_rows = sum(source.row_chunks)
        row_nbytes = sum(source.block_nbytes) / n_rows
        return choose_sample_fraction(n_rows, len(source.feature_names), row_nbytes)

    def _expected_rounds(self, source: Source) -> int:
        is_solved_from_moments = len(source.feature_names) <= self._max_moment_features()
        return 1 if is_solved_from_moments else super()._expected_rounds(source)

    def _is_warm(self) -> bool:
        # Check `intercept_` rather than `coef_`: one party's part of a federated model can have
        # coefficients but no intercept.
        return self.warm_start and hasattr(self, "intercept_")

    def _initial_point(self, problem: Problem) -> Array:
        """Return the previous solution if warm-starting, otherwise the intercept-only model.

        A previous solution of another shape is ignored.
        """
        if not self._is_warm():
            return problem.start()
        coef = np.atleast_2d(self.coef_)
        intercept = np.atleast_1d(self.intercept_)
        n_targets = len(problem.summary.targets)
        if n_targets and n_targets == len(coef):  # This problem is for one column of y.
            column = problem.summary.target
            coef = coef[[column]]
            intercept = np.broadcast_to(intercept, n_targets)[[column]]
        used = problem.summary.columns
        if used is not None and coef.shape[1] > used[-1]:
            coef = coef[:, used]  # The best coefficient of an empty column is 0.
        has_same_shape = coef.shape == (problem.loss.n_outputs, len(problem.center))
        return problem.point(coef, intercept) if has_same_shape else problem.start()

    # -- the objective, which subclasses define ---------------------------------------------

    def _formulate(self, summary: DataSummary) -> Problem:
        """Build the optimization problem from the statistics gathered in the first pass."""
        raise NotImplementedError

    def _encode_target(self, summary: DataSummary) -> tuple[DataSummary, EncodeTarget]:
        """Return ``summary`` with any class weights applied, and an encoder for the target."""
        return summary, EncodeTarget(column=summary.target)

    def _required_solver(self, problem: Problem) -> Optimizer[Any] | None:
        """Return the solver that this problem requires, or None to use the `solver` parameter."""
        return None

    def _max_moment_features(self) -> int:
        """Return the most features for which the first pass should also compute `JointMoments`.

        These are the means and cross-products of X and y. Least squares can be solved from them
        without another pass over the data.
        """
        return 0

    def _has_gap_bound(self) -> bool:
        """Whether the solvers can bound the optimality gap of this objective."""
        return True

    @property
    def _newton_requirement(self) -> NewtonRequirement | None:
        """Why this estimator needs Newton's method, or None if any solver works."""
        return None

    def _request_columns(self) -> ColumnRequest:
        """Return what the solver needs of data that is chunked by columns."""
        if reason := self._whole_rows_reason():
            return ColumnRequest(Arrange.WHOLE_ROWS, reason)
        plan = self._runtime().plan
        if not plan.is_synchronous:
            return ColumnRequest(Arrange.WHOLE_ROWS, f"a {plan.name} fit")
        if self._method == "auto":
            return ColumnRequest(Arrange.FASTEST)
        return ColumnRequest(Arrange.AS_STORED, f"solver={self.solver!r}")

    def _whole_rows_reason(self) -> str:
        """Return the estimator or setting that needs all columns of a row on one worker.

        The text, such as "Ridge(positive=True)", is used in messages. It is empty if the columns
        may stay split.
        """
        if self._needs_whole_rows:
            return type(self).__name__
        return f"{type(self).__name__}(solver='newton')" if self._method == "newton" else ""

    # -- arguments --------------------------------------------------------------------------

    @property
    def _method(self) -> str:
        """The name in `OWN_SOLVERS` that the `solver` parameter maps to."""
        return _OTHER_SOLVERS.get(self.solver, self.solver)

    def _check_arguments(self) -> None:
        name = type(self).__name__
        solver = self.solver
        if isinstance(solver, str) and solver == "sgd":
            raise IncompatibleError(
                f"{name}(solver='sgd') is not a solver: for stochastic gradient descent, use "
                "SGDClassifier or SGDRegressor"
            )
        if not (isinstance(solver, str) and solver in {*OWN_SOLVERS, *_OTHER_SOLVERS}):
            raise IncompatibleError(
                f"{name}(solver={solver!r}) is not a solver: use one of "
                f"{', '.join(OWN_SOLVERS)}, or a solver name from scikit-learn or dask-ml"
            )
        super()._check_arguments()
        if self._newton_requirement and self._method not in ("auto", "newton"):
            argument, shortcoming = self._newton_requirement
            raise IncompatibleError(
                f"{name}({argument}={getattr(self, argument)!r}, solver={solver!r}): this solver "
                f"{shortcoming}; use solver='auto'"
            )

    def _check_plan(self, plan: TrainingPlan, reason: str = "") -> None:
        """Refuse a lossy plan, and an asynchronous one if the parameters rule it out."""
        name = type(self).__name__
        if plan.transport == "udp" or plan.compression is not None:
            lossy = "transport='udp'" if plan.transport == "udp" else "compression='int8'"
            raise IncompatibleError(
                f"{name} needs exact gradients, and {lossy} is lossy: remove that option, or "
                "use SGDClassifier or SGDRegressor"
            )
        # The base class refuses any plan that is not synchronous, for the given reason.
        if self.checkpoint is not None:
            super()._check_plan(plan, f"{name}(checkpoint=...)")
        elif self._method != "auto":
            super()._check_plan(plan, f"{name}(solver={self.solver!r})")
        elif self._newton_requirement or not self._has_gap_bound():
            super()._check_plan(plan, f"the objective of this {name}")


@with_parameters
class SolverParameters:
    """Solver parameters shared by the estimators that fit a single model.

    Parameters
    ----------
    solver : {"auto", "newton", "block-newton", "lbfgs", "gd"}
        "auto" uses Newton's method, or L-BFGS if there are many coefficients. If the columns are
        split between parties, it usually chooses "block-newton", and otherwise plain L-BFGS.
        "block-newton" is L-BFGS preconditioned with the Hessian of each party's columns. Solver
        names from scikit-learn and dask-ml are also accepted, and are mapped to one of these. The
        solver never changes the objective, so "liblinear" adds no penalty on the intercept.
    warm_start : bool
        Whether to start from the coefficients of the previous fit. A checkpoint takes precedence.
    """

    solver: str = "auto"
    warm_start: bool = False


class LinearClassifier(ClassifierMixin, WeightedClasses, LinearEstimator):
    """Base class for the linear classifiers.

    Attributes
    ----------
    coef_ : ndarray of shape (1, n_features) or (n_classes, n_features)
        Coefficients of the features. There is a single row for binary targets.
    intercept_ : ndarray of shape (1,) or (n_classes,)
    classes_ : ndarray of shape (n_classes,)
    """

    def decision_function(self, X: Any) -> Any:
        """Compute the confidence scores ``X @ coef_.T + intercept_``.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Samples of shape (n_samples, n_features).

        Returns
        -------
        ndarray or dask array of shape (n_samples,) or (n_samples, n_classes)
            The class with the highest score is predicted. For binary targets there is one score per
            sample, and a positive score predicts ``classes_[1]``.
        """
        return self._map_raw_predictions(X, squeeze_outputs, np.float64)

    def _prediction(self) -> tuple[Finish, DTypeLike]:
        return partial(predict_labels, self.classes_), self.classes_.dtype

    score = LinearEstimator.score

    def _set_solutions(self, solutions: Sequence[Solution]) -> None:
        super()._set_solutions(solutions)
        # The base class keeps only the first output, but a classifier needs a row for each.
        (solution,) = solutions
        self.coef_, self.intercept_ = solution.problem.coefficients(solution.state.point)
        self.classes_ = np.asarray(solution.problem.summary.classes)


class LinearRegressor(RegressorMixin, LinearEstimator):
    """Base class for the linear regressors.

    Attributes
    ----------
    coef_ : ndarray of shape (n_features,), or (n_targets, n_features) if y is 2D
    intercept_ : float or ndarray of shape (n_targets,)
    """

    _starts_from_sample = False

    positive: bool = False  # some subclasses expose this as a parameter

    @property
    def _method(self) -> str:
        # scikit-learn's Ridge uses solver="lbfgs" for positive=True, so accept that combination.
        return "auto" if self.positive and self.solver == "lbfgs" else super()._method

    @property
    def _newton_requirement(self) -> NewtonRequirement | None:
        if not self.positive:
            return None
        return NewtonRequirement(
            "positive", "lacks the proximal step that positive coefficients need"
        )

    def _whole_rows_reason(self) -> str:
        if self.positive:
            return f"{type(self).__name__}(positive=True)"
        return super()._whole_rows_reason()

    score = LinearEstimator.score


def _uncertainty(fit: tuple[OptimizerState, str]) -> tuple[bool, bool, float]:
    """Sort key that puts the worst fit last.

    An unconverged fit is worst, followed by one whose optimality gap is unknown. The remaining fits
    are ordered by their gap.
    """
    state, _ = fit
    return state.reason != CONVERGED, bool(np.isnan(state.gap)), state.gap
