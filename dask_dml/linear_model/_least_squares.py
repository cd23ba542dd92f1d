"""Least-squares models: ordinary least squares, ridge regression, lasso and elastic net."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from numbers import Integral
from typing import Any

import numpy as np
import scipy.sparse
from dask.utils import format_bytes

from dask_dml._data.blocks.block_source import Source
from dask_dml._engine.data_summary import DataSummary, EncodeTarget
from dask_dml._engine.query import Query, Step
from dask_dml._engine.solver import SequentialSolver, Solver, State, check_convergence
from dask_dml._engine.solvers.gap import is_unresolved
from dask_dml._engine.solvers.protocol import EvaluationSpec, OptimizerState
from dask_dml._engine.solvers.proximal_newton import ProximalNewton, ProximalNewtonState
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.loss.losses import SquaredLoss
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.param_validation import (
    Fraction,
    NotNegative,
    OpenFraction,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.typing import Array
from dask_dml.core._run import Run
from dask_dml.errors import DataError, FitError, IncompatibleError
from dask_dml.linear_model._base import LinearRegressor, NewtonRequirement, SolverParameters
from dask_dml.linear_model._cross_validation import (
    CrossValidated,
    JointlySolved,
    PenaltyGrid,
    look_up_scoring,
    penalty_values,
    read_penalties,
)
from dask_dml.linear_model._minimization.builders import NARROW_TERMS, build_proximal_newton
from dask_dml.linear_model._minimization.cv_newton import GridState, JointNewton
from dask_dml.linear_model._minimization.lasso_path import MeanProducts, squared_loss_after
from dask_dml.linear_model._minimization.minimize import KnownMinimum, Minimization, Solution
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.penalties import ElasticNetPenalty, mix_penalties
from dask_dml.linear_model._objective.problem import Problem

# With up to this many features, the first pass over the data also computes the features' second
# moments. For more features, that matrix would be slow to send through the client. It is then
# computed in a training round, where the workers add up their matrices among themselves.
_MAX_MOMENT_FEATURES = 700
# Cross-validation keeps one Gram matrix per fold in this process. This limits their total size.
_MAX_GRAM_BYTES = 1_000_000_000


@with_parameters
class _LeastSquares(SolverParameters, LinearRegressor):
    """Base class for least-squares estimators with a fixed penalty.

    Parameters
    ----------
    solver : {"auto", "newton", "block-newton", "lbfgs", "gd"}
        "auto" solves the normal equations, which takes one pass over the data for up to 700
        features and two passes for more. It uses L-BFGS if there are very many coefficients, and
        usually "block-newton" if the columns are split between parties.
    positive : bool
        Whether to constrain the coefficients to be non-negative.
    """

    positive: bool = False
    copy_X: bool = no_effect(True)

    _is_multi_output = True

    def _max_moment_features(self) -> int:
        if self._is_warm():
            # Do not solve from precomputed second moments: their rounding errors would exceed the
            # remaining improvement, because a warm start is already close to the optimum.
            return 0
        if self._newton_requirement:  # an L1 penalty, or positive coefficients
            # Beyond this, the proximal Newton method uses the Hessian of only some features.
            return NARROW_TERMS - 1 if self.fit_intercept else NARROW_TERMS
        return _MAX_MOMENT_FEATURES if self._method in ("auto", "newton") else 0

    def _strength(self, summary: DataSummary) -> float:
        """Return the strength of the L2 penalty for the target that `summary` describes."""
        return 0.0

    def _formulate(self, summary: DataSummary) -> Problem:
        penalty = ElasticNetPenalty(
            strength=self._strength(summary), absolute=0.0, is_positive=self.positive
        )
        # Without a penalty, the solution may not be unique. Solvers work on rescaled features and
        # return the minimum-norm solution for those. With `isotropic`, all features are rescaled by
        # the same factor, so the original coefficients have minimum norm too.
        is_unpenalized = penalty.strength == 0.0 and penalty.is_smooth
        is_isotropic = is_unpenalized and self._method in ("auto", "newton")
        return Problem(
            SquaredLoss(),
            penalty,
            multiplier=2.0,  # The loss is half the squared error.
            summary=summary,
            fit_intercept=self.fit_intercept,
            isotropic=is_isotropic,
        )


@init_accepts_dask_ml_arguments
@with_parameters
class LinearRegression(_LeastSquares):
    """Ordinary least squares.

    Minimizes ``sum_i s_i * (y_i - x_i coef - intercept)^2``, where ``s_i`` is the sample weight. If
    the solution is not unique, the minimum-norm solution is returned. If y has shape (n_samples,
    n_targets), each target is fitted separately and `gap_` is the largest of their gaps.

    Examples
    --------
    >>> from dask_dml.linear_model import LinearRegression
    >>> LinearRegression().fit([[0.0], [1.0], [2.0]], [1.0, 3.0, 5.0]).predict([[3.0]])
    array([7.])
    """

    n_jobs: int | None = no_effect(None)

    _keeps_column = True


@with_parameters
class Ridge(_LeastSquares):
    """Least squares with an L2 penalty.

    Minimizes ``sum_i s_i * (y_i - x_i coef - intercept)^2 + alpha * |coef|^2``, where ``s_i`` is
    the sample weight. The intercept is not penalized.

    Parameters
    ----------
    alpha : float or array-like of shape (n_targets,)
        Strength of the L2 penalty. Must be non-negative. An array gives one value per target.

    Attributes
    ----------
    solver_ : str
        Solver that was used. If `solver` is scikit-learn's name for a method, that name is kept.

    Examples
    --------
    >>> from dask_dml.linear_model import Ridge
    >>> Ridge(alpha=2.0).fit([[-1.0], [1.0]], [-1.0, 1.0]).coef_
    array([0.5])
    """

    alpha: Any = field(default=1.0, kw_only=False)
    random_state: Any = no_effect(None)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        alphas = np.asarray(self.alpha)
        is_plain = alphas.ndim <= 1 and alphas.dtype.kind in "iuf"
        if not (is_plain and np.all(np.isfinite(alphas) & (alphas >= 0.0))):
            expected = "a finite number >= 0, or one for each column of y"
            raise wrong_argument(self, "alpha", expected)

    def _strength(self, summary: DataSummary) -> float:
        alphas = np.ravel(self.alpha)
        n_targets = max(len(summary.targets), 1)
        if len(alphas) not in (1, n_targets):
            raise IncompatibleError(
                f"Ridge(alpha=...): Number of targets and number of penalties do not correspond: "
                f"{len(alphas)} != {n_targets}; give one alpha, or one for each column of y"
            )
        alpha = alphas[summary.target] if len(alphas) > 1 else alphas[0]
        return 2.0 * float(alpha)  # The penalty is strength / 2 * |coef|^2.


@with_parameters
class Lasso(_LeastSquares):
    """Least squares with an L1 penalty.

    Minimizes ``sum_i s_i * (y_i - x_i coef - intercept)^2 / (2 sum_i s_i) + alpha * |coef|_1``,
    where ``s_i`` is the sample weight. The intercept is not penalized.

    Parameters
    ----------
    alpha : float
        Strength of the penalty. Must be non-negative.
    solver : {"auto", "newton"}
        Both use the proximal Newton method, which takes one pass over the data for up to 150
        features, and three or four passes for more.

    Attributes
    ----------
    dual_gap_ : float or ndarray of shape (n_targets,)
        Upper bound on the difference between the objective and its optimum.
    sparse_coef_ : CSR matrix of shape (1, n_features) or (n_targets, n_features)

    Examples
    --------
    >>> from dask_dml.linear_model import Lasso
    >>> Lasso(alpha=0.5).fit([[-1.0, 1.0], [1.0, 1.0]], [-1.0, 1.0]).coef_.round(6)
    array([0.5, 0. ])
    """

    alpha: NotNegative = field(default=1.0, kw_only=False)
    precompute: Any = no_effect(False)
    random_state: Any = no_effect(None)
    selection: str = no_effect("cyclic")

    l1_ratio = 1.0  # `ElasticNet` exposes this as a parameter
    _newton_requirement = NewtonRequirement(
        "alpha", "lacks the proximal step that an L1 penalty needs"
    )

    @property
    def sparse_coef_(self) -> scipy.sparse.csr_matrix:
        """The coefficients as a sparse matrix, with one row per target."""
        return scipy.sparse.csr_matrix(self.coef_)

    def _set_solutions(self, solutions: Sequence[Solution]) -> None:
        super()._set_solutions(solutions)
        absolute_gaps = [float(solution.state.gap * solution.state.value) for solution in solutions]
        self.dual_gap_ = absolute_gaps[0] if len(absolute_gaps) == 1 else np.array(absolute_gaps)

    def _formulate(self, summary: DataSummary) -> Problem:
        penalty = mix_penalties(float(self.alpha), float(self.l1_ratio), self.positive)
        return Problem(
            SquaredLoss(),
            penalty,
            multiplier=1.0 / summary.weight,
            summary=summary,
            fit_intercept=self.fit_intercept,
        )


@with_parameters
class ElasticNet(Lasso):
    """Least squares with combined L1 and L2 penalties.

    Minimizes ``sum_i s_i * (y_i - x_i coef - intercept)^2 / (2 sum_i s_i) + alpha * (l1_ratio *
    |coef|_1 + (1 - l1_ratio) / 2 * |coef|^2)``, where ``s_i`` is the sample weight. The intercept
    is not penalized.

    Parameters
    ----------
    l1_ratio : float
        The elastic-net mixing parameter, from 0 (pure L2 penalty) to 1 (pure L1 penalty).

    Examples
    --------
    >>> from dask_dml.linear_model import ElasticNet
    >>> ElasticNet(alpha=0.5).fit([[-1.0, 1.0], [1.0, 1.0]], [-1.0, 1.0]).coef_.round(6)
    array([0.6, 0. ])
    """

    l1_ratio: Fraction = 0.5


@with_parameters
class RidgeCV(JointlySolved, LinearRegressor):
    """Ridge regression whose `alpha` is chosen by cross-validation.

    The fit takes three passes over the data, regardless of the number of alphas and folds. The
    first summarizes the features, the second computes the Gram matrix of each fold, and the third
    computes the validation scores.

    Parameters
    ----------
    alphas : float or list of float
        Penalty strengths to try. They must be non-negative, and positive if `cv` is None.
    scoring : {"r2", "neg_mean_squared_error"} or None
        The alpha with the highest mean score over the folds is selected. None means R2, or the
        negative mean squared error if `cv` is None.
    cv : int, splitter, iterable or None
        None uses leave-one-out cross-validation, computed in closed form. An integer gives the
        number of unshuffled folds; see `LogisticRegressionCV` for the other options. The scores are
        weighted by the sample weights.
    store_cv_results : bool
        Whether to store each sample's leave-one-out result in `cv_results_`. This reads the data
        once more, in this process. Requires ``cv=None``.
    alpha_per_target : bool
        Whether to choose a separate alpha for each target. Requires ``cv=None``.

    Attributes
    ----------
    alpha_ : float or ndarray of shape (n_targets,)
    best_score_ : float or ndarray of shape (n_targets,)
        Score of the best alpha, averaged over the folds.
    cv_results_ : ndarray of shape (n_samples, n_alphas) or (n_samples, n_targets, n_alphas)
        The weighted leave-one-out squared error of each sample for each alpha, or the leave-one-out
        prediction if `scoring` is given. Only available with ``store_cv_results=True``.

    Examples
    --------
    >>> import numpy as np
    >>> from dask_dml.linear_model import RidgeCV
    >>> x = np.arange(6.0)[:, None]
    >>> RidgeCV(alphas=[0.1, 10.0]).fit(x, 2.0 * x[:, 0]).alpha_
    0.1
    """

    alphas: Any = field(default=(0.1, 1.0, 10.0), kw_only=False)
    scoring: str | None = None
    cv: Any = None
    store_cv_results: bool = False
    alpha_per_target: bool = False
    gcv_mode: str | None = no_effect(None)

    _is_multi_output = True

    def _check_arguments(self) -> None:
        super()._check_arguments()
        self._read_alphas()  # This and the look-up below only validate the arguments.
        if self.scoring is not None:
            look_up_scoring(
                "RidgeCV", self.scoring, dict.fromkeys(("r2", "neg_mean_squared_error"))
            )
        for argument in ("store_cv_results", "alpha_per_target"):
            if self.cv is not None and getattr(self, argument):
                raise IncompatibleError(
                    f"RidgeCV: cv!=None and {argument}=True are incompatible; use cv=None for "
                    "leave-one-out cross-validation"
                )

    def _read_alphas(self) -> Array:
        alphas = np.atleast_1d(np.asarray(self.alphas))
        return penalty_values("RidgeCV", "alphas", alphas, allow_zero=self.cv is not None)

    def _formulate_grid(self, summary: DataSummary) -> PenaltyGrid:
        alphas = self._read_alphas()
        # With alpha = 0, finding the minimum-norm solution requires that all features are rescaled
        # by the same factor (`Problem.isotropic`). All alphas must share one scaling, so this is
        # switched on for all of them if any alpha is 0.
        is_isotropic = bool(np.any(alphas == 0.0))
        # The loss and the penalty are both half squares, hence the factors of 2.
        problems = [
            Problem(
                SquaredLoss(),
                ElasticNetPenalty(strength=2.0 * alpha, absolute=0.0),
                multiplier=2.0,
                summary=summary,
                fit_intercept=self.fit_intercept,
                isotropic=is_isotropic,
            )
            for alpha in alphas
        ]
        return PenaltyGrid(problems, self._choose_metric(summary), self.tol)

    def _choose_metric(self, summary: DataSummary) -> folds.FoldMetric:
        if self.scoring == "neg_mean_squared_error":
            return folds.NegativeSquaredError()
        if self.scoring is None and self.cv is None:
            # The default leave-one-out score divides by the number of rows, not by their weight.
            return folds.NegativeSquaredError(summary.n_rows)
        return folds.R2Score()

    def _make_folds(
        self, source: Source, summary: DataSummary
    ) -> tuple[int, Sequence[folds.BlockFolds]]:
        if self.store_cv_results and source.columns.is_owned:
            raise IncompatibleError(
                "RidgeCV(store_cv_results=True) keeps a value for each row, and these rows must "
                "stay with their parties: use store_cv_results=False"
            )
        if self.cv is None:  # Leave-one-out scores come from a single fold of all rows.
            return 1, folds.consecutive_folds(source.row_chunks, 1)
        return super()._make_folds(source, summary)

    def _refit(self, solver: JointNewton, state: GridState) -> Solver[Any]:
        # The objective is quadratic, so cross-validation has already produced the solution for all
        # rows. A refit is needed only if that solution's optimality gap is above `tol`, or cannot
        # be bounded because the residuals are as small as rounding errors.
        joint = state.joint
        model_index = solver.whole[state.best]
        value_before_step = float(joint.value[model_index])
        gap = float(joint.gap[model_index])
        value = value_before_step - float(joint.decrease[model_index])
        reason = check_convergence(gap, self.tol)
        misses_tol = not reason
        if misses_tol or is_unresolved(value, value_before_step):
            return super()._refit(solver, state)
        n_iter = int(joint.n_iter[model_index])
        return KnownMinimum(
            OptimizerState(
                solver.best_point(state), value=value, gap=gap, n_iter=n_iter, reason=reason
            )
        )

    def _set_scores(
        self, run: Run, solvers: Sequence[JointNewton], states: Sequence[GridState]
    ) -> None:
        alphas = np.array([self._read_alphas()[state.best] for state in states])
        scores = np.array([state.scores.mean(axis=0)[state.best] for state in states])
        has_one_alpha = len(states) == 1 or not self.alpha_per_target
        self.alpha_ = float(alphas[0]) if has_one_alpha else alphas
        self.best_score_ = float(scores[0]) if has_one_alpha else scores
        self.__dict__.pop("cv_results_", None)  # from an earlier fit
        if self.store_cv_results:
            results = self._compute_cv_results(run, solvers, states)
            is_y_2d = bool(solvers[0].problems[0].summary.targets)
            self.cv_results_ = results if is_y_2d else results[:, 0]

    def _compute_cv_results(
        self, run: Run, solvers: Sequence[JointNewton], states: Sequence[GridState]
    ) -> Array:
        """Compute `cv_results_` block by block, shape (n_samples, n_targets, n_alphas)."""
        with single_threaded_blas():
            queries = [
                solver.leave_one_out(state.joint)
                for solver, state in zip(solvers, states, strict=True)
            ]
        query = folds.LeaveOneOutQuery(queries, len(self._read_alphas()), self.scoring is None)
        blocks = run.run_query(query)
        return np.concatenate([blocks[number] for number in sorted(blocks)])


@with_parameters
class LassoCV(CrossValidated, LinearRegressor):
    """Lasso whose penalty is chosen by cross-validation.

    A single pass over the data computes the Gram matrix of each fold. The regularization paths of
    all folds are solved from these matrices. The model is then refitted on all samples, using the
    penalty with the lowest mean squared error over the folds. See `Lasso` for the objective.

    Parameters
    ----------
    eps : float
        Ratio of the smallest penalty to the largest. Only used if `alphas` is an integer.
    alphas : int or array-like of shape (n_alphas,)
        Penalty strengths to try, which must be non-negative. An integer gives that many values on a
        logarithmic scale, starting from the smallest penalty that makes all coefficients zero.
    cv : int, splitter, iterable or None
        The number of folds, or a `KFold`, both unshuffled. None means 5. For data in this process,
        you can pass any splitter or list of splits whose test sets partition the samples.
    positive : bool
        Whether to constrain the coefficients to be non-negative.

    Attributes
    ----------
    coef_ : ndarray of shape (n_features,)
    intercept_ : float
    alpha_ : float
        The selected penalty strength.
    alphas_ : ndarray of shape (n_alphas,)
        The penalty strengths that were tried, in decreasing order.
    mse_path_ : ndarray of shape (n_alphas, n_folds)
        Mean squared error on each validation fold, weighted by the sample weights.
    dual_gap_ : float
        Upper bound on the difference between the objective and its optimum.

    Examples
    --------
    >>> from dask_dml.linear_model import LassoCV
    >>> X = [[-1.0, 1.0], [1.0, 1.0], [-1.0, -1.0], [1.0, -1.0]]
    >>> LassoCV(cv=2, alphas=[0.5, 0.1]).fit(X, [-1.0, 1.0, -1.0, 1.0]).alpha_
    0.1
    """

    eps: OpenFraction = 1e-3
    alphas: Any = 100
    cv: Any = None
    positive: bool = False
    precompute: Any = no_effect("auto")
    copy_X: bool = no_effect(True)
    verbose: Any = no_effect(False)
    n_jobs: int | None = no_effect(None)
    random_state: Any = no_effect(None)
    selection: str = no_effect("cyclic")

    l1_ratio = 1.0  # `ElasticNetCV` exposes this as a parameter

    def _check_arguments(self) -> None:
        super()._check_arguments()
        read_penalties(type(self).__name__, "alphas", self.alphas, allow_zero=True)

    def _minimize(self, run: Run) -> list[Solution]:
        summary = self._summarize_data(run)
        n_folds, block_folds = self._make_folds(run.source, summary.total)
        self._check_gram_size(len(run.source.feature_names), n_folds)
        # `PathSolver` applies each penalty in turn to the sums of this unpenalized problem.
        no_penalty = ElasticNetPenalty(strength=0.0, absolute=0.0, is_positive=self.positive)
        problem = Problem(
            SquaredLoss(),
            no_penalty,
            multiplier=1.0 / summary.total.weight,
            summary=summary.total,
            fit_intercept=self.fit_intercept,
        )
        path_solver = PathSolver(
            problem=problem,
            encoder=folds.FoldEncoder(EncodeTarget(), block_folds),
            n_folds=n_folds,
            ratios=np.atleast_1d(np.asarray(self.l1_ratio, dtype=np.float64)),
            alphas=self.alphas,
            eps=float(self.eps),
            tol=self.tol,
            max_iter=self._max_iter,
        )
        search = SequentialSolver(path_solver, path_solver.follow)
        (path_state, refit_state), passes = self._search(
            run, "path", problem, search, summary=summary
        )

        self._set_path(path_state)
        self.dual_gap_ = float(refit_state.optimizer.gap * refit_state.optimizer.value)
        best_problem, _ = path_solver.make_best_problem(path_state)
        return [Solution(best_problem, refit_state.optimizer, passes)]

    def _check_gram_size(self, n_columns: int, n_folds: int) -> None:
        name = type(self).__name__
        nbytes = np.dtype(np.float64).itemsize * n_folds * (n_columns + 1) ** 2
        if nbytes > _MAX_GRAM_BYTES:
            raise IncompatibleError(
                f"{name} stores a Gram matrix per fold, and {n_columns} columns and {n_folds} "
                f"folds need {format_bytes(nbytes)}, more than {format_bytes(_MAX_GRAM_BYTES)}: "
                f"use scikit-learn's GridSearchCV on {name.removesuffix('CV')}, which forms the "
                "Gram matrix for only a few columns"
            )

    def _set_path(self, path: PathState) -> None:
        has_one_ratio = len(path.alphas) == 1
        # If `alphas` is a count, each l1_ratio gets its own grid. Given values are shared.
        has_one_grid = has_one_ratio or not isinstance(self.alphas, Integral)
        self.alphas_: Any = path.alphas[0] if has_one_grid else path.alphas
        self.mse_path_: Any = path.errors[0] if has_one_ratio else path.errors
        self.alpha_ = path.alpha
        self.l1_ratio_ = path.l1_ratio


@with_parameters
class ElasticNetCV(LassoCV):
    """Elastic net whose `alpha` and `l1_ratio` are chosen by cross-validation.

    A single pass over the data computes the Gram matrix of each fold. All candidate models are
    solved from these matrices. The model is then refitted on all samples, using the `alpha` and
    `l1_ratio` with the lowest mean squared error over the folds. See `ElasticNet` for the
    objective.

    Parameters
    ----------
    l1_ratio : float or array-like of shape (n_l1_ratios,)
        Elastic-net mixing parameters to try, from 0 (pure L2 penalty) to 1 (pure L1 penalty). They
        must be positive if `alphas` is an integer.

    Attributes
    ----------
    alpha_, l1_ratio_ : float
        The selected values.
    alphas_ : ndarray of shape (n_alphas,), or (n_l1_ratios, n_alphas) if `alphas` is an integer
        The penalty strengths that were tried, in decreasing order.
    mse_path_ : ndarray of shape (n_alphas, n_folds) or (n_l1_ratios, n_alphas, n_folds)
        Mean squared error on each validation fold, weighted by the sample weights.

    Examples
    --------
    >>> from dask_dml.linear_model import ElasticNetCV
    >>> X = [[-1.0, 1.0], [1.0, 1.0], [-1.0, -1.0], [1.0, -1.0]]
    >>> model = ElasticNetCV(cv=2, alphas=[0.5, 0.1], l1_ratio=[0.5, 0.9])
    >>> model.fit(X, [-1.0, 1.0, -1.0, 1.0]).l1_ratio_
    0.5
    """

    l1_ratio: Any = 0.5

    def _check_arguments(self) -> None:
        super()._check_arguments()
        ratios = np.atleast_1d(np.asarray(self.l1_ratio))
        is_list = ratios.ndim == 1 and len(ratios) > 0 and ratios.dtype.kind in "iuf"
        if not (is_list and np.all((ratios >= 0.0) & (ratios <= 1.0))):
            raise wrong_argument(self, "l1_ratio", "one or more numbers from 0 to 1")
        if isinstance(self.alphas, Integral) and not np.all(ratios > 0.0):
            raise ValueError(
                "ElasticNetCV(l1_ratio=0, alphas=...): a pure L2 penalty never makes all "
                "coefficients zero, so the penalties must be listed: alphas=[...]"
            )


@dataclass(frozen=True, kw_only=True)
class PathState(State):
    """State of `PathSolver`: the penalties in decreasing order and their validation errors."""

    # The m values of alpha that are tried with each of the r values of l1_ratio, shape (r, m).
    alphas: Array
    errors: Array  # mean squared error on each validation fold, shape (r, m, n_folds)
    # Hyperparameters of the best model.
    alpha: float = 0.0
    l1_ratio: float = 0.0
    # The state of the solver that refits the best model, after it has received the gradient and
    # Hessian of all rows at its starting point.
    told: ProximalNewtonState


@dataclass(frozen=True, eq=False)
class PathSolver(Solver[PathState]):
    """Computes the regularization paths of all folds from a single pass over the data."""

    problem: Problem  # the least-squares objective, without any penalty
    encoder: folds.FoldEncoder
    n_folds: int
    ratios: Array  # values of `l1_ratio`, shape (r,)
    alphas: Any  # a list of alphas to try, or the number of alphas to generate
    eps: float  # ratio of the smallest to the largest penalty in a generated grid
    tol: float
    max_iter: int

    def start(self) -> PathState:
        """Return a state of placeholders, which `tell` replaces after the only round."""
        empty = np.empty((0, 0))
        initial_point = self.problem.start()
        optimizer = build_proximal_newton(self.problem, tol=0.0, max_iter=1)
        return PathState(alphas=empty, errors=empty, told=optimizer.start(initial_point))

    def steps(self, state: PathState) -> Sequence[Step]:
        return (self.encoder,)

    def ask(self, state: PathState) -> Query[Any]:
        request = self.problem.request(EvaluationSpec(self.problem.start(), order=2))
        return folds.FoldRequest((request,), self.n_folds)

    def tell(self, state: PathState, query: Query[Any], answer: folds.FoldSums) -> PathState:
        """Select the penalty with the lowest validation error, and begin its refit on all rows."""
        (sums_by_fold,) = answer
        if not np.isfinite(sums_by_fold.total.gradient).all():
            raise FitError(
                "the sums are not finite because of overflow: rescale X, y or sample_weight"
            )
        alphas, errors = self._solve_all(sums_by_fold)
        mean_errors = errors.mean(axis=2)
        ratio_index, alpha_index = np.unravel_index(mean_errors.argmin(), mean_errors.shape)
        alpha = float(alphas[ratio_index, alpha_index])
        l1_ratio = float(self.ratios[ratio_index])
        state = replace(state, alphas=alphas, errors=errors, alpha=alpha, l1_ratio=l1_ratio)

        refit_state = self._begin_refit(state, sums_by_fold)
        reason = check_convergence(is_exact=True)  # a single pass provides all the sums
        return replace(
            state,
            value=refit_state.value,
            gap=refit_state.gap,
            n_iter=refit_state.n_iter,
            reason=reason,
            told=refit_state,  # `follow` continues the refit from here.
        )

    def _begin_refit(
        self, state: PathState, sums_by_fold: folds.FoldStatistics
    ) -> ProximalNewtonState:
        """Give the best model's optimizer the sums over all folds as its first evaluation."""
        problem, optimizer = self.make_best_problem(state)
        initial_point = problem.start()
        refit_state = optimizer.start(initial_point)
        evaluation = problem.evaluation(initial_point, sums_by_fold.total)
        return optimizer.tell(refit_state, evaluation)

    def _solve_all(self, sums: folds.FoldStatistics) -> tuple[Array, Array]:
        """Return the penalty grid and the validation error of every penalty on every fold.

        `sums` were taken at the problem's starting point. The loss is quadratic, so they determine
        it everywhere.
        """
        initial_theta = self.problem.to_theta(self.problem.start())[0]
        initial_intercept = float(initial_theta[-1]) if self.problem.fit_intercept else None
        fold_weights = sums.weight
        if not np.all(fold_weights > 0.0):
            weightless_fold = int(np.argmin(fold_weights))
            raise DataError(
                f"sample_weight is zero in every row of fold {weightless_fold}: use fewer "
                "folds, or different ones"
            )

        alphas = self._make_alphas(sums, initial_intercept)
        errors = np.empty((*alphas.shape, len(fold_weights)))
        for fold, validation_sums in enumerate(sums.folds):
            if validation_sums is None:
                raise DataError(f"fold {fold} has no rows: use fewer folds")
            products = MeanProducts.from_sums(
                sums.training(fold), initial_intercept, sums.training_weight(fold)
            )
            for ratio_index, ratio in enumerate(self.ratios):
                path = self._iter_path(products, alphas[ratio_index], float(ratio))
                for alpha_index, theta in enumerate(path):
                    half_squares = squared_loss_after(validation_sums, theta - initial_theta)
                    errors[ratio_index, alpha_index, fold] = 2.0 * half_squares / fold_weights[fold]
        return alphas, errors

    def _iter_path(self, products: MeanProducts, alphas: Array, l1_ratio: float) -> Iterator[Array]:
        """Yield the coefficients for each alpha, followed by the intercept if there is one."""
        for coef in products.coefficients(alphas, l1_ratio, self.problem.penalty.is_positive):
            yield np.append(coef, products.intercept(coef)) if self.problem.fit_intercept else coef

    def _make_alphas(self, sums: folds.FoldStatistics, intercept: float | None) -> Array:
        """Return the alphas to try in decreasing order, with one row for each `l1_ratio`.

        `intercept` is the one at which `sums` were taken, or None if the model has none.
        """
        if not isinstance(self.alphas, Integral):
            given = np.sort(np.asarray(self.alphas, dtype=np.float64))[::-1]
            return np.tile(given, (len(self.ratios), 1))
        n_alphas = int(self.alphas)
        positive = self.problem.penalty.is_positive
        products = MeanProducts.from_sums(sums.total, intercept, float(sums.weight.sum()))
        grids = [products.grid(n_alphas, self.eps, ratio, positive) for ratio in self.ratios]
        return np.stack(grids)

    def make_best_problem(self, state: PathState) -> tuple[Problem, ProximalNewton]:
        """Return the problem for the best alpha and l1_ratio, and an optimizer for it."""
        is_positive = self.problem.penalty.is_positive
        penalty = mix_penalties(state.alpha, state.l1_ratio, is_positive)
        problem = replace(self.problem, penalty=penalty)
        # The gradient and Hessian are already known for all rows and features, so the optimizer
        # needs neither subsampling nor feature screening.
        optimizer = build_proximal_newton(problem, self.tol, self.max_iter)
        return problem, replace(optimizer, fractions=(1.0,), is_screened=False)

    def follow(self, state: PathState) -> Solver[Any]:
        """Return the solver that refits the best model on all rows.

        If that model has already converged, the returned solver makes no further passes.
        """
        refit_state = state.told  # It has already received the derivatives on all rows.
        if refit_state.reason:
            return KnownMinimum(refit_state)
        problem, optimizer = self.make_best_problem(state)
        return Minimization(problem, optimizer, refit_state.trial)
