"""Least squares, plain or with penalties: linear and ridge regression, lasso and elastic net."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from numbers import Integral
from typing import Any

import numpy as np
import scipy.sparse

from dask_dml._base.estimator import Run
from dask_dml._data.block_source import Source
from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.data_summary import Survey, TargetEncoder
from dask_dml._engine.query import Query, Step
from dask_dml._engine.solver import InTurn, Solver, State, check_convergence
from dask_dml._loss.losses import ElasticNetPenalty, SquaredLoss
from dask_dml._utils.param_validation import (
    InnerShare,
    NotNegative,
    Share,
    no_effect,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model._base import LinearRegressor, SolverParameters
from dask_dml.linear_model._cross_validation import (
    CrossValidated,
    JointlySolved,
    metric_of,
    penalty_values,
    read_penalties,
)
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.cv_newton import GridState, JointNewton
from dask_dml.linear_model._solvers.executor_wrappers import NotFiniteError
from dask_dml.linear_model._solvers.gap import is_unresolved
from dask_dml.linear_model._solvers.minimize import KnownMinimum, Minimisation, Outcome
from dask_dml.linear_model._solvers.protocol import SolverState
from dask_dml.linear_model._solvers.proximal import (
    NARROW_TERMS,
    MeanProducts,
    ProximalNewton,
    ProximalNewtonState,
    squared_loss_after,
)

# Up to this many columns the survey computes second moments. More would be slow to send through the
# client; the rounds add such large sums from worker to worker.
_MOMENT_COLUMNS = 700
# Every fold has a Gram matrix of its own, and all of them are in this process.
_MOST_GRAM_BYTES = 1_000_000_000


@with_parameters
class _LeastSquares(SolverParameters, LinearRegressor):
    """Base of the estimators whose penalty is given.

    Parameters
    ----------
    solver : {"auto", "newton", "block-newton", "lbfgs", "gd", "sgd"}
        "auto" solves the normal equations, which takes one pass over the data for up to 700
        columns and two beyond. It is L-BFGS for many coefficients, and mostly "block-newton" for
        columns of several owners.
    positive : bool
        Rule out negative coefficients.
    """

    positive: bool = False
    copy_X: bool = no_effect(True)

    _takes_columns = True

    def _most_moments(self) -> int:
        if self._is_warm():
            return 0  # moments have rounding errors larger than the last improvements
        if self._needs_newton:
            return NARROW_TERMS - int(self.fit_intercept)
        return _MOMENT_COLUMNS if self._method in ("auto", "newton") else 0

    def _strength(self, survey: Survey) -> float:
        """Return the strength of the penalty of squares, for one column of y."""
        return 0.0

    def _formulate(self, survey: Survey) -> Problem:
        penalty = ElasticNetPenalty(self._strength(survey), 0.0, self.positive)
        # Without a penalty there may be many solutions. Solvers find the one of least norm in their
        # coordinates, which must therefore have the same scale for all columns.
        is_free = penalty.strength == 0.0 and penalty.is_smooth
        alike = is_free and self._method in ("auto", "newton")
        return Problem(SquaredLoss(), penalty, 2.0, survey, self.fit_intercept, isotropic=alike)


@with_parameters
class LinearRegression(_LeastSquares):
    """Ordinary least squares.

    Minimises ``sum_i s_i * (y_i - x_i coef - intercept)^2``. If there are many solutions, it
    returns the one of least norm. With several targets, y of shape (n, T), each has a fit of its
    own; `gap_` is the largest of their gaps.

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
    """Least squares penalised by the squared norm.

    Minimises ``sum_i s_i * (y_i - x_i coef - intercept)^2 + alpha * |coef|^2``; the intercept is
    not penalised.

    Parameters
    ----------
    alpha : float or array-like of shape (T,)
        Strength of the penalty, not negative. An array has a value for each column of y.

    Attributes
    ----------
    solver_ : str
        Solver that was used.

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
            words = "a finite number >= 0, or one for each column of y"
            raise wrong_argument(self, "alpha", words)

    def _strength(self, survey: Survey) -> float:
        alphas, n_targets = np.ravel(self.alpha), max(len(survey.targets), 1)
        if len(alphas) not in (1, n_targets):
            raise IncompatibleError(
                f"Ridge(alpha=...): Number of targets and number of penalties do not correspond: "
                f"{len(alphas)} != {n_targets}; give one alpha, or one for each column of y"
            )
        return 2.0 * float(alphas[survey.target if len(alphas) > 1 else 0])


@with_parameters
class Lasso(_LeastSquares):
    """Least squares penalised by the sum of absolute values.

    Minimises ``sum_i s_i * (y_i - x_i coef - intercept)^2 / (2 sum_i s_i) + alpha * |coef|_1``; the
    intercept is not penalised.

    Parameters
    ----------
    alpha : float
        Strength of the penalty, not negative.
    solver : {"auto", "newton"}
        Both are the proximal Newton method, which takes one pass over the data for up to 150
        columns, and three or four beyond.

    Attributes
    ----------
    dual_gap_ : float, or ndarray of shape (T,)
        Upper bound of objective - optimum.
    sparse_coef_ : CSR matrix of shape (1, p) or (T, p)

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

    l1_ratio = 1.0  # a parameter of `ElasticNet`
    _needs_newton = "alpha", "lacks the proximal step that an L1 penalty needs"

    @property
    def sparse_coef_(self) -> scipy.sparse.csr_matrix:
        """Coefficients as a sparse matrix of shape (1, p), or (T, p) for T targets."""
        return scipy.sparse.csr_matrix(self.coef_)

    def _set_solutions(self, outcomes: Sequence[Outcome]) -> None:
        super()._set_solutions(outcomes)
        gaps = [float(outcome.state.gap * outcome.state.value) for outcome in outcomes]
        self.dual_gap_ = gaps[0] if len(gaps) == 1 else np.array(gaps)

    def _formulate(self, survey: Survey) -> Problem:
        penalty = _elastic_net(float(self.alpha), float(self.l1_ratio), self.positive)
        return Problem(SquaredLoss(), penalty, 1.0 / survey.weight, survey, self.fit_intercept)


@with_parameters
class ElasticNet(Lasso):
    """Least squares penalised by absolute values and squares.

    Minimises ``sum_i s_i * (y_i - x_i coef - intercept)^2 / (2 sum_i s_i) + alpha * (l1_ratio *
    |coef|_1 + (1 - l1_ratio) / 2 * |coef|^2)``; the intercept is not penalised.

    Parameters
    ----------
    l1_ratio : float
        Share of the L1 norm in the penalty, from 0 to 1.

    Examples
    --------
    >>> from dask_dml.linear_model import ElasticNet
    >>> ElasticNet(alpha=0.5).fit([[-1.0, 1.0], [1.0, 1.0]], [-1.0, 1.0]).coef_.round(6)
    array([0.6, 0. ])
    """

    l1_ratio: Share = 0.5


def _elastic_net(alpha: float, l1_ratio: float, is_positive: bool) -> ElasticNetPenalty:
    return ElasticNetPenalty(alpha * (1.0 - l1_ratio), alpha * l1_ratio, is_positive)


@with_parameters
class RidgeCV(JointlySolved, LinearRegressor):
    """Ridge regression whose `alpha` is chosen by cross-validation.

    Three passes over the data suffice, whatever the number of alphas and folds: a survey, the sums
    of each fold, and the scores.

    Parameters
    ----------
    alphas : float or list of float
        Values to try, not negative; positive if `cv` is None.
    scoring : {"r2", "neg_mean_squared_error"} or None
        The best alpha has the highest score, averaged over the folds. None is R2, or the negative
        mean squared error if `cv` is None.
    cv : int, splitter, iterable or None
        None leaves each row out in turn, in closed form. A number means so many folds of
        consecutive rows; see `LogisticRegressionCV` for the other kinds. Sample weights count in
        the scores.
    store_cv_results : bool
        Keep the result of each left-out row in `cv_results_`. This reads the rows once more, in
        this process. Only if `cv` is None.
    alpha_per_target : bool
        Choose an alpha for each column of y. Only if `cv` is None.

    Attributes
    ----------
    alpha_ : float, or ndarray of shape (T,)
    best_score_ : float, or ndarray of shape (T,)
        Score of the best alpha, averaged over the folds.
    cv_results_ : ndarray of shape (n, m) or (n, T, m)
        Weighted squared error of each left-out row for each alpha, or its prediction if there is a
        `scoring`. Only with `store_cv_results`.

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

    _takes_columns = True

    def _check_arguments(self) -> None:
        super()._check_arguments()
        self._values()
        if self.scoring is not None:
            metric_of("RidgeCV", self.scoring, dict.fromkeys(("r2", "neg_mean_squared_error")))
        for argument in ("store_cv_results", "alpha_per_target"):
            if self.cv is not None and getattr(self, argument):
                raise IncompatibleError(
                    f"RidgeCV: cv!=None and {argument}=True are incompatible; leave cv out to have "
                    "each row left out"
                )

    def _values(self) -> Array:
        alphas = np.atleast_1d(np.asarray(self.alphas))
        return penalty_values("RidgeCV", "alphas", alphas, has_zero=self.cv is not None)

    def _pose(self, survey: Survey) -> tuple[list[Problem], folds.Metric, float]:
        metric: folds.Metric = folds.NegativeSquaredError()
        if self.scoring is None and self.cv is None:
            metric = folds.NegativeSquaredError(survey.n_rows)
        elif self.scoring != "neg_mean_squared_error":
            metric = folds.Determination(survey.target_moment1 / survey.weight)
        alphas = self._values()
        # For a solution of least norm, as in `_LeastSquares`. All problems must share one scaling.
        alike = bool(np.any(alphas == 0.0))
        penalties = [ElasticNetPenalty(2.0 * alpha, 0.0) for alpha in alphas]
        of_survey = 2.0, survey, self.fit_intercept, alike
        return [Problem(SquaredLoss(), each, *of_survey) for each in penalties], metric, self.tol

    def _make_folds(self, source: Source, survey: Survey) -> tuple[int, Sequence[folds.BlockFolds]]:
        if self.store_cv_results and source.columns.is_owned:
            raise IncompatibleError(
                "RidgeCV(store_cv_results=True) keeps a value for each row, and these rows must "
                "stay with their owners: leave store_cv_results out"
            )
        if self.cv is None:
            return 1, folds.consecutive_folds(source.row_chunks, 1)
        return super()._make_folds(source, survey)

    def _refit(self, solver: JointNewton, state: GridState) -> Solver[Any]:
        # The objective is quadratic, so the sums of the folds also gave the solution for all rows.
        # Only if residuals are so small that rounding hides the gap does it take another pass.
        joint, number = state.joint, solver.whole[state.best]
        before, gap = float(joint.value[number]), float(joint.left[number])
        value = before - float(joint.decrease[number])
        reason = check_convergence(gap, self.tol)
        if not reason or is_unresolved(value, before):
            return super()._refit(solver, state)
        n_iter = int(joint.n_iter[number])
        return KnownMinimum(SolverState(solver.best_point(state), value, gap, n_iter, reason))

    def _set_scores(
        self, source: Source, solvers: Sequence[JointNewton], states: Sequence[GridState]
    ) -> None:
        alphas = np.array([self._values()[state.best] for state in states])
        scores = np.array([state.scores.mean(axis=0)[state.best] for state in states])
        is_common = len(states) == 1 or not self.alpha_per_target
        self.alpha_ = float(alphas[0]) if is_common else alphas
        self.best_score_ = float(scores[0]) if is_common else scores
        self.__dict__.pop("cv_results_", None)
        if self.store_cv_results:
            results = self._results_of_rows(source, solvers, states)
            has_columns = bool(solvers[0].problems[0].survey.targets)
            self.cv_results_ = results if has_columns else results[:, 0]

    def _results_of_rows(
        self, source: Source, solvers: Sequence[JointNewton], states: Sequence[GridState]
    ) -> Array:
        """Compute the results of each left-out row, shape (n, T, m), block by block."""
        blocks, queries = [], []
        with single_threaded_blas():
            for solver, state in zip(solvers, states, strict=True):
                queries.append(solver.leave_one_out(state.joint))
        for loader in source.loaders():
            X, y, sample_weight = loader()
            values = np.empty((X.shape[0], len(queries), len(self._values())))
            for column, query in enumerate(queries):
                encoded = TargetEncoder(column=column).encode(y, sample_weight)
                target = encoded.target.astype(np.float64, copy=False)
                weight = np.ones(len(target)) if encoded.weight is None else encoded.weight
                for rows, predicted in query.predict_left_out(X, target, weight):
                    errors = weight[rows, None] * (target[rows, None] - predicted) ** 2
                    values[rows, column] = errors if self.scoring is None else predicted
            blocks.append(values)
        return np.concatenate(blocks)


@with_parameters
class LassoCV(CrossValidated, LinearRegressor):
    """Lasso whose penalty is chosen by cross-validation.

    One pass over the data computes the sums of each fold, from which the models of all penalties
    and folds are solved. The penalty with the lowest mean squared error, averaged over the folds,
    is used to fit all rows. See `Lasso` for the objective.

    Parameters
    ----------
    eps : float
        Smallest penalty over the largest, if `alphas` is a number.
    alphas : int or array-like of shape (m,)
        Penalties to try, not negative. A number m means m penalties on a logarithmic scale; the
        largest is the smallest one that makes all coefficients zero.
    cv : int, splitter, iterable or None
        Number of folds of consecutive rows, or a `KFold`; None is 5 folds. Data in this process
        may have any splitter or list of splits whose test sets divide the rows.
    positive : bool
        Rule out negative coefficients.

    Attributes
    ----------
    coef_ : ndarray of shape (p,)
    intercept_ : float
    alpha_ : float
        Best penalty.
    alphas_ : ndarray of shape (m,)
        Penalties in falling order.
    mse_path_ : ndarray of shape (m, n_folds)
        Mean squared errors on the held-out rows, with their sample weights.
    dual_gap_ : float
        Upper bound of objective - optimum.

    Examples
    --------
    >>> from dask_dml.linear_model import LassoCV
    >>> X = [[-1.0, 1.0], [1.0, 1.0], [-1.0, -1.0], [1.0, -1.0]]
    >>> LassoCV(cv=2, alphas=[0.5, 0.1]).fit(X, [-1.0, 1.0, -1.0, 1.0]).alpha_
    0.1
    """

    eps: InnerShare = 1e-3
    alphas: Any = 100
    cv: Any = None
    positive: bool = False
    precompute: Any = no_effect("auto")
    copy_X: bool = no_effect(True)
    verbose: Any = no_effect(False)
    n_jobs: int | None = no_effect(None)
    random_state: Any = no_effect(None)
    selection: str = no_effect("cyclic")

    l1_ratio = 1.0  # a parameter of `ElasticNetCV`

    def _check_arguments(self) -> None:
        super()._check_arguments()
        read_penalties(type(self).__name__, "alphas", self.alphas, has_zero=True)

    def _minimise(self, run: Run) -> list[Outcome]:
        survey = self._survey(run)
        n_folds, held_out = self._make_folds(run.source, survey.total)
        name, n_columns = type(self).__name__, len(run.source.feature_names)
        nbytes = 8 * n_folds * (n_columns + 1) ** 2
        if nbytes > _MOST_GRAM_BYTES:
            raise IncompatibleError(
                f"{name} takes a Gram matrix of every fold, and those of {n_columns} columns and "
                f"{n_folds} folds have {nbytes / 1e9:.3g} GB, more than "
                f"{_MOST_GRAM_BYTES / 1e9:.3g}: use scikit-learn's GridSearchCV around "
                f"{name.removesuffix('CV')}, which forms them of few columns"
            )
        free, factor = ElasticNetPenalty(0.0, 0.0, self.positive), 1.0 / survey.total.weight
        problem = Problem(SquaredLoss(), free, factor, survey.total, self.fit_intercept)
        first = PathSolver(
            problem,
            folds.FoldEncoder(TargetEncoder(), held_out),
            n_folds,
            np.atleast_1d(np.asarray(self.l1_ratio, dtype=np.float64)),
            self.alphas,
            float(self.eps),
            self.tol,
            self._max_iter,
        )
        search = InTurn(first, first.follow)
        (path, last), passes = self._search(run, "path", problem, search, survey)
        is_single = len(path.alphas) == 1
        is_same = is_single or not isinstance(self.alphas, Integral)
        self.alphas_: Any = path.alphas[0] if is_same else path.alphas
        self.mse_path_: Any = path.errors[0] if is_single else path.errors
        self.alpha_, self.l1_ratio_, final = path.alpha, path.l1_ratio, last.solver
        self.dual_gap_ = float(final.gap * final.value)
        best, _ = first.find_best(path)
        return [Outcome(best, final, passes)]


@with_parameters
class ElasticNetCV(LassoCV):
    """Elastic net whose `alpha` and `l1_ratio` are chosen by cross-validation.

    One pass over the data computes the sums of each fold, from which all models are solved. The
    pair with the lowest mean squared error, averaged over the folds, is used to fit all rows. See
    `ElasticNet` for the objective.

    Parameters
    ----------
    l1_ratio : float or array-like of shape (r,)
        Shares of the L1 norm in the penalty, from 0 to 1; above 0 if `alphas` is a number.

    Attributes
    ----------
    alpha_, l1_ratio_ : float
        Best values.
    alphas_ : ndarray of shape (m,), or (r, m) if `alphas` is a number
        Penalties in falling order.
    mse_path_ : ndarray of shape (m, n_folds), or (r, m, n_folds)
        Mean squared errors on the held-out rows, with their sample weights.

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
        is_list = ratios.ndim == 1 and len(ratios) and ratios.dtype.kind in "iuf"
        if not (is_list and np.all((ratios >= 0.0) & (ratios <= 1.0))):
            raise wrong_argument(self, "l1_ratio", "one or more numbers from 0 to 1")
        if isinstance(self.alphas, Integral) and not np.all(ratios > 0.0):
            raise ValueError(
                "ElasticNetCV(l1_ratio=0, alphas=...): no penalty of squares makes all "
                "coefficients zero, so the penalties must be listed: alphas=[...]"
            )


@dataclass(frozen=True, kw_only=True)
class PathState(State):
    """State of `PathSolver`: penalties in falling order, and the errors of their models."""

    alphas: Array  # one row for each of the r values of l1_ratio, shape (r, m)
    errors: Array  # mean squared errors on the held-out rows, shape (r, m, n_folds)
    # Penalty of the best model, and the share of the L1 norm in it.
    alpha: float = 0.0
    l1_ratio: float = 0.0
    told: ProximalNewtonState  # of the method for the best model, after its first evaluation


@dataclass(frozen=True, eq=False)
class PathSolver(Solver[PathState]):
    """Solves the models of all penalties and folds from the sums of one round."""

    problem: Problem  # without a penalty
    encoder: folds.FoldEncoder
    n_folds: int
    ratios: Array  # values of `l1_ratio`, shape (r,)
    alphas: Any  # penalties, or their number
    eps: float  # the smallest over the largest, if they are not given
    tol: float
    max_iter: int

    def start(self) -> PathState:
        none, first = np.empty((0, 0)), self.problem.start()
        method = ProximalNewton.from_problem(self.problem, 0.0, 1)
        return PathState(alphas=none, errors=none, told=method.start(first))

    def steps(self, state: PathState) -> Sequence[Step]:
        return (self.encoder,)

    def ask(self, state: PathState) -> Query[Any]:
        request = self.problem.request(Ask(self.problem.start(), 2))
        return folds.FoldRequest((request,), self.n_folds)

    def tell(self, state: PathState, query: Query[Any], answer: Any) -> PathState:
        (sums,) = answer.answers
        if not np.isfinite(sums.total.gradient).all():
            raise NotFiniteError(
                "sums over the rows are not finite: rescale X, y or sample_weight, which overflow"
            )
        alphas, errors = self._solve_all(sums)
        ratio, best = divmod(int(np.argmin(errors.mean(axis=2))), alphas.shape[1])
        alpha, l1_ratio = float(alphas[ratio, best]), float(self.ratios[ratio])
        state = replace(state, alphas=alphas, errors=errors, alpha=alpha, l1_ratio=l1_ratio)
        problem, method = self.find_best(state)
        first = problem.start()
        told = method.tell(method.start(first), problem.evaluation(first, sums.total))
        reason = check_convergence(is_exact=True)  # one pass has all sums
        return replace(
            state, value=told.value, gap=told.gap, n_iter=told.n_iter, reason=reason, told=told
        )

    def _solve_all(self, sums: folds.FoldStatistics) -> tuple[Array, Array]:
        """Solve for all penalties and training sets, and score on the held-out rows."""
        theta = self.problem.request(Ask(self.problem.start(), 1)).theta[0]
        intercept = float(theta[-1]) if self.problem.fit_intercept else None
        weight, positive = sums.weight, self.problem.penalty.is_positive
        if not np.all(weight > 0.0):
            raise DataError(
                f"sample_weight is zero in every row of fold {int(np.argmin(weight))}: use fewer "
                "folds, or others"
            )
        if isinstance(self.alphas, Integral):
            whole = MeanProducts.from_sums(sums.total, intercept, float(weight.sum()))
            grids = [whole.grid(int(self.alphas), self.eps, r, positive) for r in self.ratios]
            alphas = np.stack(grids)
        else:
            given = np.sort(np.asarray(self.alphas, dtype=np.float64))[::-1]
            alphas = np.tile(given, (len(self.ratios), 1))
        errors = np.empty((*alphas.shape, len(weight)))
        for k, held_out in enumerate(sums.folds):
            if held_out is None:
                raise DataError(f"fold {k} has no rows: use fewer folds")
            products = MeanProducts.from_sums(sums.training(k), intercept, sums.training_weight(k))
            for r, ratio in enumerate(self.ratios):
                path = products.coefficients(alphas[r], float(ratio), positive)
                for a, coef in enumerate(path):
                    here = np.append(coef, products.intercept(coef))[: len(theta)]
                    errors[r, a, k] = 2.0 * squared_loss_after(held_out, here - theta) / weight[k]
        return alphas, errors

    def find_best(self, state: PathState) -> tuple[Problem, ProximalNewton]:
        """Return the problem of the best pair of penalties, and the method that solves it."""
        is_positive = self.problem.penalty.is_positive
        penalty = _elastic_net(state.alpha, state.l1_ratio, is_positive)
        problem = replace(self.problem, penalty=penalty)
        # The sums of all rows and columns are known: no samples, no selection of columns.
        method = ProximalNewton.from_problem(problem, self.tol, self.max_iter)
        return problem, replace(method, shares=(1.0,), is_screened=False)

    def follow(self, state: PathState) -> Solver[Any]:
        """Return the solver for all rows, if one evaluation has not solved the best model."""
        if state.told.reason:
            return KnownMinimum(state.told)
        return Minimisation(*self.find_best(state), state.told.trial)
