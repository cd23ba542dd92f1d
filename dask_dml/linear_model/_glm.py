"""Estimators with other losses: generalised linear, robust, and support vector machines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field, replace
from typing import Any, ClassVar, Literal, Self

import dask.array as da
import numpy as np

from dask_dml._engine.data_summary import Survey
from dask_dml._engine.solver import NO_OPTIMUM
from dask_dml._loss import losses
from dask_dml._loss.losses import ElasticNetPenalty, L2Penalty
from dask_dml._utils.param_validation import (
    AtLeastOne,
    Finite,
    InnerShare,
    NotNegative,
    Positive,
    PositiveOrInf,
    no_effect,
    with_parameters,
)
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._base import (
    LinearClassifier,
    LinearEstimator,
    LinearRegressor,
    SolverParameters,
)
from dask_dml.linear_model._objective.problem import Problem, WidthProblem
from dask_dml.linear_model._predict import Finish, mean_of_rows, plain_scores
from dask_dml.linear_model._solvers.first_order import LBFGS
from dask_dml.linear_model._solvers.minimize import Outcome
from dask_dml.linear_model._solvers.newton import NO_SCALE, PerspectiveNewton, SmoothingNewton
from dask_dml.linear_model._solvers.protocol import Goal, Minimiser

# Without a bound of the gap, L-BFGS stops by its estimate, so its tolerance is multiplied by this.
_UNBOUNDED_FACTOR = 1e-3
_CONVEX_SOLVERS = ("newton", "block-newton", "gd", "sgd")


@with_parameters
class _GeneralisedLinear(SolverParameters, LinearRegressor):
    """Base of the regressors that minimise half the mean unit deviance plus a squared norm.

    Parameters
    ----------
    alpha : float
        Strength of the penalty, not negative.
    """

    alpha: NotNegative = 1.0
    verbose: Any = no_effect(0)

    # Parameters of `TweedieRegressor`.
    power = 1.0
    link = "auto"

    _starts_from_sample = True
    _advice: ClassVar[dict[str, str]] = {
        NO_OPTIMUM: "Rows that a plane separates from the others all have a target of 0, for which "
        "no finite coefficients are best; set alpha > 0, or drop those rows"
    }

    @property
    def _is_log(self) -> bool:
        """Whether scores are the logarithms of expected values."""
        return self.link == "log" or (self.link == "auto" and self.power > 0.0)

    def _deviance(self) -> Any:
        """Return the loss, half the unit deviance."""
        power = float(self.power)
        if power == 0.0 and not self._is_log:
            return losses.SquaredLoss()
        if not (self._is_log and 1.0 <= power <= 2.0):
            return losses.GeneralTweedieLoss(power, self._is_log)
        if power == 1.0:
            return losses.PoissonLoss()
        return losses.GammaLoss() if power == 2.0 else losses.TweedieLoss(power)

    def _has_gap_bound(self) -> bool:
        return not isinstance(self._deviance(), losses.GeneralTweedieLoss)

    def _strength(self, survey: Survey) -> float:
        return float(self.alpha)

    def _formulate(self, survey: Survey) -> Problem:
        loss, penalty = self._deviance(), L2Penalty(self._strength(survey))
        if not isinstance(loss, losses.SquaredLoss):
            survey.check_mean_target(type(self).__name__, self.power)
        return Problem(loss, penalty, 1.0 / survey.weight, survey, self.fit_intercept)

    def _only_solver(self, problem: Problem) -> Minimiser[Any] | None:
        if self._has_gap_bound():
            return None
        goal = Goal.from_problem(problem, _UNBOUNDED_FACTOR * self.tol, self._max_iter)
        # The objective need not be convex, so nothing bounds its gap.
        return LBFGS(replace(goal, convexity=np.zeros_like(goal.convexity)))

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.target_tags.positive_only = self.power > 0.0
        return tags

    def _prediction(self) -> tuple[Finish, Any]:
        return (_exponentials if self._is_log else plain_scores), np.float64

    def _score(self, X: Any, y: Any, weight: Any) -> float:
        return self._explained_share(X, y, weight, self._deviance().half_deviance)

    def get_deviance(self, X: Any, y: Any) -> float:
        """Compute the sum of the unit deviances, as dask-ml's PoissonRegression does.

        Parameters
        ----------
        X : see `fit`
        y : array-like, dask array or Series of shape (n,)
        """
        X, y, _ = self._rows_to_score(X, y, None)
        halves = da.asarray(self._deviance().half_deviance(y, self.predict(X)))
        mean = mean_of_rows(halves, None, self._keep_with_owners(X))
        return 2.0 * len(halves) * self._compute_score(X, mean)


def _exponentials(scores: Array) -> Array:
    return np.asarray(np.exp(scores[:, 0]))


@with_parameters
class PoissonRegressor(_GeneralisedLinear):
    r"""Poisson regression with a logarithmic link, penalised by the squared norm.

    Minimises ``sum_i s_i * (exp(z_i) - y_i z_i + y_i log(y_i) - y_i) / sum_i s_i + alpha / 2 *
    |coef|^2`` with scores ``z_i = x_i coef + intercept``; the intercept is not penalised.

    Examples
    --------
    >>> from dask_dml.linear_model import PoissonRegressor
    >>> model = PoissonRegressor(alpha=0.0).fit([[0.0], [1.0]], [1.0, 2.0])
    >>> model.predict([[0.0], [1.0]]).round(6)
    array([1., 2.])
    """


@with_parameters
class PoissonRegression(PoissonRegressor):
    """`PoissonRegressor` with the penalty that it has in dask-ml, ``alpha = 1 / (C * sum_i s_i)``.

    Parameters
    ----------
    C : float
        Inverse strength of the penalty, positive; without effect if there is an ``alpha``.
    """

    alpha: NotNegative | None = None  # type: ignore[assignment]
    C: PositiveOrInf = 1.0

    def _strength(self, survey: Survey) -> float:
        return 1.0 / (self.C * survey.weight) if self.alpha is None else float(self.alpha)


@with_parameters
class GammaRegressor(_GeneralisedLinear):
    r"""Gamma regression with a logarithmic link, penalised by the squared norm.

    Minimises ``sum_i s_i * (z_i + y_i exp(-z_i) - log(y_i) - 1) / sum_i s_i + alpha / 2 *
    |coef|^2`` with scores ``z_i = x_i coef + intercept``; the intercept is not penalised.

    Examples
    --------
    >>> from dask_dml.linear_model import GammaRegressor
    >>> model = GammaRegressor(alpha=0.0).fit([[0.0], [1.0]], [1.0, 2.0])
    >>> model.predict([[0.0], [1.0]]).round(6)
    array([1., 2.])
    """

    power = 2.0


@with_parameters
class TweedieRegressor(_GeneralisedLinear):
    r"""Regression of a Tweedie distribution, penalised by the squared norm.

    Minimises half the mean unit deviance plus ``alpha / 2 * |coef|^2``; the intercept is not
    penalised.

    Parameters
    ----------
    power : float
        The variance is proportional to ``mean ** power``: 0 is the normal distribution, 1 Poisson,
        between 1 and 2 compound Poisson-gamma, 2 gamma, 3 inverse Gaussian. No distribution has a
        power between 0 and 1.
    link : {"auto", "identity", "log"}
        "auto" is the identity for powers up to 0, and the logarithm otherwise. With the other link,
        or a power below 0 or above 2, the objective need not be convex: L-BFGS then finds a local
        optimum near the constant model, and `gap_` is nan.

    Examples
    --------
    >>> from dask_dml.linear_model import TweedieRegressor
    >>> model = TweedieRegressor(power=1.5, alpha=0.0).fit([[0.0], [1.0]], [1.0, 2.0])
    >>> model.predict([[0.0], [1.0]]).round(6)
    array([1., 2.])
    """

    power: Finite = 0.0
    link: Literal["auto", "identity", "log"] = "auto"

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if 0.0 < self.power < 1.0:
            raise IncompatibleError(
                f"TweedieRegressor(power={self.power!r}): there is no such distribution; use a "
                "power of at most 0, or at least 1"
            )
        if not self._has_gap_bound() and self.solver in _CONVEX_SOLVERS:
            raise IncompatibleError(
                f"TweedieRegressor(power={self.power!r}, link={self.link!r}, "
                f"solver={self.solver!r}): this objective need not be convex, as the solver "
                "expects; use solver='auto' or 'lbfgs'"
            )


@with_parameters
class HuberRegressor(SolverParameters, LinearRegressor):
    r"""Linear regression with Huber's loss, and the scale of the errors estimated with it.

    Minimises ``sum_i s_i * (scale + H((y_i - z_i) / scale) * scale) + alpha * |coef|^2`` over
    coefficients, intercept and scale, where ``H(u) = u^2`` for ``|u| <= epsilon`` and
    ``2 * epsilon * |u| - epsilon^2`` beyond; the intercept is not penalised. This is
    scikit-learn's objective.

    Parameters
    ----------
    epsilon : float
        Errors beyond this many scales count linearly; at least 1.
    alpha : float
        Strength of the penalty, not negative.
    solver : {"auto", "newton"}

    Attributes
    ----------
    scale_ : float
        Estimated scale of the errors.
    outliers_ : ndarray or dask array of shape (n,)
        Whether the error of a row is beyond ``epsilon * scale_``. It is lazy for dask input and
        datasets. `save` leaves it out.

    References
    ----------
    Huber & Ronchetti 2009, *Robust Statistics*, section 7.7.

    Examples
    --------
    >>> from dask_dml.linear_model import HuberRegressor
    >>> X = [[0.0], [1.0], [2.0], [3.0], [4.0], [5.0], [6.0], [7.0]]
    >>> y = [0.1, 0.9, 2.2, 2.9, 4.1, 4.9, 6.2, 70.0]
    >>> model = HuberRegressor(alpha=0.0, epsilon=2.0).fit(X, y)
    >>> model.outliers_
    array([False, False, False, False, False, False, False,  True])
    >>> model.coef_.round(1)
    array([1.1])
    """

    epsilon: AtLeastOne = 1.35
    alpha: NotNegative = 0.0001

    _fitted = ("coef", "intercept", "scale")
    _needs_whole_rows = True
    _needs_newton = "epsilon", "cannot estimate the scale of the errors"
    _advice: ClassVar[dict[str, str]] = {NO_SCALE: "use a larger epsilon, or QuantileRegressor"}

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Fit the model; see `LinearRegression.fit`."""
        super().fit(X, y, sample_weight)
        X, y, _ = self._rows_to_score(X, y, None)
        outliers = abs(y - self.predict(X)) > self.epsilon * self.scale_
        keep = self._keep_with_owners(X)
        self.outliers_ = outliers if keep is None else keep(outliers)
        return self

    def _formulate(self, survey: Survey) -> WidthProblem:
        epsilon = float(self.epsilon)
        is_warm = self._is_warm() and self.coef_.shape == survey.moment1.shape
        width = self.scale_ if is_warm else _spread_of_target(survey)
        loss = losses.HuberLoss(-epsilon, epsilon, width)
        penalty = L2Penalty(2.0 * float(self.alpha))
        return WidthProblem(loss, penalty, 2.0, survey, self.fit_intercept, price=survey.weight)

    def _only_solver(self, problem: Problem) -> Minimiser[Any]:
        goal = Goal.from_problem(problem, self.tol, self._max_iter)
        return PerspectiveNewton(goal, float(self.epsilon))

    def _set_solutions(self, outcomes: Sequence[Outcome]) -> None:
        super()._set_solutions(outcomes)
        self.scale_ = outcomes[0].state.point[-1]


@with_parameters
class QuantileRegressor(SolverParameters, LinearRegressor):
    r"""Linear regression of a quantile, penalised by the sum of absolute coefficients.

    Minimises ``sum_i s_i * pinball(y_i - z_i) / sum_i s_i + alpha * |coef|_1``, with ``pinball(r) =
    quantile * r`` for positive errors and ``(quantile - 1) * r`` for others; the intercept is not
    penalised. This is scikit-learn's objective.

    Parameters
    ----------
    quantile : float
        Quantile to predict, between 0 and 1.
    alpha : float
        Strength of the penalty, not negative.
    solver : {"auto", "newton"}
        Both are Newton's method on a smoothed loss. The smoothing shrinks until the solution is a
        vertex of the linear programme.

    References
    ----------
    Koenker & Bassett 1978; Madsen & Nielsen 1993 for the method.

    Examples
    --------
    >>> from dask_dml.linear_model import QuantileRegressor
    >>> X = [[0.0], [1.0], [2.0], [3.0], [4.0]]
    >>> model = QuantileRegressor(alpha=0.0).fit(X, [1.0, 3.0, 5.0, 7.0, 90.0])
    >>> model.predict([[5.0]]).round(6)
    array([11.])
    """

    quantile: InnerShare = 0.5
    alpha: NotNegative = 1.0
    solver_options: Any = no_effect(None)

    _needs_whole_rows = True
    _needs_newton = "quantile", "needs a gradient, which the pinball loss does not have at its kink"

    def _formulate(self, survey: Survey) -> WidthProblem:
        quantile = float(self.quantile)
        loss = losses.HuberLoss(-quantile, 1.0 - quantile, _spread_of_target(survey))
        penalty = ElasticNetPenalty(0.0, float(self.alpha))
        return WidthProblem(loss, penalty, 1.0 / survey.weight, survey, self.fit_intercept)

    def _only_solver(self, problem: Problem) -> Minimiser[Any]:
        goal = Goal.from_problem(problem, self.tol, self._max_iter)
        weights, n_rows = problem.absolute_weights, problem.survey.n_rows
        mean = problem.survey.mean - problem.center
        mean = (np.append(mean, 1.0) if self.fit_intercept else mean) / problem.scale
        # The weights of the objective add up to 1, since it has the mean of the losses.
        return SmoothingNewton(goal, weights, float(self.quantile), 1.0, n_rows, mean)


def _spread_of_target(survey: Survey) -> float:
    """Return the standard deviation of the target, or 1 if all targets are zero."""
    square = survey.target_moment2 / survey.weight
    mean = survey.target_moment1 / survey.weight
    # After cancellation, anything below this share is rounding.
    spread = float(np.sqrt(max(square - mean**2, 1e-12 * square)))
    return spread if spread > 0.0 else 1.0


@with_parameters
class _SupportVectors(SolverParameters, LinearEstimator):
    """Base of both support vector machines.

    Parameters
    ----------
    C : float
        Inverse strength of the penalty, positive.
    intercept_scaling : float
        Positive; the larger, the less the intercept is penalised.
    """

    C: Positive = 1.0
    intercept_scaling: Positive = 1.0
    dual: Any = no_effect("auto")
    random_state: Any = no_effect(None)
    verbose: Any = no_effect(0)

    def _problem(self, loss: losses.Loss, survey: Survey) -> Problem:
        # The square of a smaller number leaves the range of floats.
        strength = max(float(self.intercept_scaling), 1e-150) ** -2.0
        return Problem(
            loss,
            L2Penalty(1.0),
            float(self.C),
            survey,
            self.fit_intercept,
            intercept_strength=strength if self.fit_intercept else 0.0,
        )


@with_parameters
class LinearSVC(_SupportVectors, LinearClassifier):
    """Linear support vector classification with the squared hinge, one class against the rest.

    Minimises ``C * sum_i s_i * max(0, 1 - y_i z_i)^2 + 0.5 * |coef|^2 + 0.5 * (intercept /
    intercept_scaling)^2`` for each class: as in scikit-learn, the intercept is penalised.

    Parameters
    ----------
    penalty, loss, multi_class : str
        As in scikit-learn; only the defaults are available.

    Examples
    --------
    >>> from dask_dml.linear_model import LinearSVC
    >>> LinearSVC().fit([[0.0], [1.0], [2.0], [3.0]], [0, 0, 1, 1]).predict([[0.5], [2.5]])
    array([0, 1])
    """

    penalty: Literal["l2"] = field(default="l2", kw_only=False)
    loss: Literal["squared_hinge"] = field(default="squared_hinge", kw_only=False)
    class_weight: Any = None
    multi_class: Literal["ovr"] = "ovr"

    def _formulate(self, survey: Survey) -> Problem:
        n_classes = len(survey.classes)
        return self._problem(losses.SquaredHingeLoss(1 if n_classes == 2 else n_classes), survey)


@with_parameters
class LinearSVR(_SupportVectors, LinearRegressor):
    """Linear support vector regression with squared errors beyond a margin.

    Minimises ``C * sum_i s_i * max(0, |y_i - z_i| - epsilon)^2 + 0.5 * |coef|^2 + 0.5 * (intercept
    / intercept_scaling)^2``: scikit-learn's LinearSVR(loss="squared_epsilon_insensitive").

    Parameters
    ----------
    epsilon : float
        Errors up to this size have no loss; not negative.
    loss : str
        Only "squared_epsilon_insensitive" is available.

    Examples
    --------
    >>> from dask_dml.linear_model import LinearSVR
    >>> LinearSVR(C=1e6).fit([[0.0], [1.0], [2.0]], [1.0, 3.0, 5.0]).predict([[3.0]]).round(3)
    array([7.])
    """

    epsilon: NotNegative = 0.0
    loss: Literal["squared_epsilon_insensitive"] = "squared_epsilon_insensitive"

    _starts_from_sample = True

    def _formulate(self, survey: Survey) -> Problem:
        return self._problem(losses.SquaredEpsilonInsensitiveLoss(float(self.epsilon)), survey)
