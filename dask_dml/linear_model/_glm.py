"""Generalized linear models, robust and quantile regression, and linear SVMs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

import numpy as np
from numpy.typing import DTypeLike
from sklearn.utils import Tags

from dask_dml import metrics
from dask_dml._call.runtime.study import get_site
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.solver import NO_OPTIMUM
from dask_dml._engine.solvers.lbfgs import LBFGS
from dask_dml._engine.solvers.protocol import Optimizer
from dask_dml._math.loss import losses
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.param_validation import (
    AtLeastOne,
    Finite,
    Fraction,
    NotNegative,
    OpenFraction,
    Positive,
    PositiveOrInf,
    no_effect,
    with_parameters,
)
from dask_dml.core._run import Run
from dask_dml.errors import DataWarning, IncompatibleError
from dask_dml.linear_model._base import (
    LinearClassifier,
    LinearEstimator,
    LinearRegressor,
    NewtonRequirement,
    SolverParameters,
)
from dask_dml.linear_model._block_predictions import Finish
from dask_dml.linear_model._minimization.builders import build_goal
from dask_dml.linear_model._minimization.huber import NO_SCALE, PerspectiveNewton
from dask_dml.linear_model._minimization.minimize import Solution
from dask_dml.linear_model._minimization.quantile import SmoothingNewton
from dask_dml.linear_model._objective.penalties import ElasticNetPenalty, L2Penalty, mix_penalties
from dask_dml.linear_model._objective.problem import Problem, WidthProblem

if TYPE_CHECKING:
    from dask_dml._data.collections.dask_arrays import RowValues

# For a non-convex objective, the optimality gap has no upper bound, so L-BFGS stops based on an
# estimate of the gap. The tolerance is multiplied by this factor as a safety margin.
_UNBOUNDED_FACTOR = 1e-3
_CONVEX_SOLVERS = ("newton", "block-newton", "gd")
# A constant target has no variance, so its scale is this fraction of its absolute value.
_MIN_RELATIVE_STD = 1e-6
_MIN_INTERCEPT_SCALING = 1e-150  # keeps ``intercept_scaling ** -2`` from overflowing


@with_parameters
class _GeneralizedLinear(SolverParameters, LinearRegressor):
    """Base class for GLMs, which minimize half the mean unit deviance plus a penalty.

    Parameters
    ----------
    alpha : float
        Strength of the penalty. Must be non-negative.
    l1_ratio : float
        The elastic-net mixing parameter. The penalty is ``l1_ratio * |coef|_1 + (1 - l1_ratio) / 2
        * |coef|^2``, so the default of 0 gives an L2 penalty. Other values need the full Hessian,
        so memory use grows with the square of the number of features.
    """

    alpha: NotNegative = 1.0
    l1_ratio: Fraction = 0.0
    verbose: Any = no_effect(0)

    # Only `TweedieRegressor` exposes these as parameters.
    power = 1.0
    link = "auto"

    _starts_from_sample = True
    _advice: ClassVar[dict[str, str]] = {
        NO_OPTIMUM: "A hyperplane separates some samples with a target of 0 from the rest: set "
        "alpha > 0, or drop those samples"
    }

    @property
    def _is_log(self) -> bool:
        """Whether the link function is the logarithm rather than the identity."""
        return self.link == "log" or (self.link == "auto" and self.power > 0.0)

    def _deviance(self) -> Any:
        """Return the loss, half the unit deviance."""
        power = float(self.power)
        if power == 0.0 and not self._is_log:
            return losses.SquaredLoss()
        is_convex = self._is_log and 1.0 <= power <= 2.0
        if not is_convex:
            return losses.GeneralTweedieLoss(power, self._is_log)
        return losses.make_tweedie_loss(power)

    def _has_gap_bound(self) -> bool:
        return bool(self._deviance().self_concordance < np.inf)

    def _strength(self, summary: DataSummary) -> float:
        return float(self.alpha)

    @property
    def _newton_requirement(self) -> NewtonRequirement | None:
        if not self.l1_ratio:
            return None
        return NewtonRequirement("l1_ratio", "lacks the proximal step that an L1 penalty needs")

    def _formulate(self, summary: DataSummary) -> Problem:
        loss = self._deviance()
        penalty = mix_penalties(self._strength(summary), float(self.l1_ratio))
        if not loss.is_quadratic:
            summary.check_mean_target(type(self).__name__, self.power)
        return Problem(
            loss,
            penalty,
            multiplier=1.0 / summary.weight,
            summary=summary,
            fit_intercept=self.fit_intercept,
        )

    def _required_solver(self, problem: Problem) -> Optimizer[Any] | None:
        if self._has_gap_bound():
            return None
        # The gap can only be estimated, so tighten the tolerance for safety.
        goal = build_goal(problem, _UNBOUNDED_FACTOR * self.tol, self._max_iter)
        # The loss may be non-convex, so the penalty's convexity must not be used to bound the gap.
        return LBFGS(replace(goal, convexity=np.zeros_like(goal.convexity)))

    def __sklearn_tags__(self) -> Tags:
        tags = super().__sklearn_tags__()
        tags.target_tags.positive_only = self.power > 0.0
        return tags

    def _prediction(self) -> tuple[Finish, DTypeLike]:
        return self._deviance().inverse_link, np.float64

    def _score(self, X: object, y: RowValues, weight: RowValues | None) -> float:
        # Imported here because scikit-learn's metrics are slow to import.
        from sklearn.metrics import d2_tweedie_score

        from dask_dml.metrics._reductions import ModelD2
        from dask_dml.metrics._scorer import accept_lazy_inputs

        d2_score = accept_lazy_inputs(ModelD2(d2_tweedie_score))
        return float(d2_score(y, self.predict(X), sample_weight=weight, power=self.power))

    def get_deviance(self, X: Any, y: Any) -> float:
        """Compute the sum of the unit deviances, as dask-ml's PoissonRegression does.

        Parameters
        ----------
        X : see `fit`
        y : array-like, dask array or Series of shape (n_samples,)
        """
        X, y, _ = self._rows_to_score(X, y, sample_weight=None)
        return len(y) * float(metrics.mean_tweedie_deviance(y, self.predict(X), power=self.power))


@with_parameters
class PoissonRegressor(_GeneralizedLinear):
    r"""Poisson regression with a log link and an L2, L1 or elastic-net penalty.

    Minimizes ``sum_i s_i * (exp(z_i) - y_i z_i + y_i log(y_i) - y_i) / sum_i s_i + alpha *
    penalty``, where ``s_i`` is the sample weight and ``z_i = x_i coef + intercept`` is the raw
    prediction. The intercept is not penalized.

    Examples
    --------
    >>> from dask_dml.linear_model import PoissonRegressor
    >>> X, y = [[0.0], [0.0], [1.0], [1.0]], [1.0, 3.0, 3.0, 5.0]
    >>> model = PoissonRegressor(alpha=0.0).fit(X, y)
    >>> model.predict([[0.0], [1.0]]).round(2).tolist()
    [2.0, 4.0]
    """


@init_accepts_dask_ml_arguments
@with_parameters
class PoissonRegression(PoissonRegressor):
    """A `PoissonRegressor` whose penalty is set by ``C``, as in dask-ml.

    The equivalent penalty strength is ``alpha = 1 / (C * sum_i s_i)``, where ``s_i`` is the sample
    weight.

    Parameters
    ----------
    C : float
        Inverse of the regularization strength. Must be positive. Give either `C` or `alpha`.

    Examples
    --------
    >>> from dask_dml.linear_model import PoissonRegression
    >>> model = PoissonRegression(C=1e6).fit([[0.0], [1.0]], [1.0, 2.0])
    >>> model.predict([[0.0], [1.0]]).round(2).tolist()
    [1.0, 2.0]
    """

    alpha: NotNegative | None = None  # type: ignore[assignment]
    C: PositiveOrInf = 1.0

    def _check_arguments(self) -> None:
        super()._check_arguments()
        if self.alpha is not None and self.C != 1.0:
            raise IncompatibleError(
                f"{type(self).__name__}(C={self.C!r}, alpha={self.alpha!r}): both set the strength "
                "of the penalty; give only one of them"
            )

    def _strength(self, summary: DataSummary) -> float:
        return 1.0 / (self.C * summary.weight) if self.alpha is None else float(self.alpha)


@with_parameters
class GammaRegressor(_GeneralizedLinear):
    r"""Gamma regression with a log link and an L2, L1 or elastic-net penalty.

    Minimizes ``sum_i s_i * (z_i + y_i exp(-z_i) - log(y_i) - 1) / sum_i s_i + alpha *
    penalty``, where ``s_i`` is the sample weight and ``z_i = x_i coef + intercept`` is the raw
    prediction. The intercept is not penalized.

    Examples
    --------
    >>> from dask_dml.linear_model import GammaRegressor
    >>> X, y = [[0.0], [0.0], [1.0], [1.0]], [1.0, 3.0, 3.0, 5.0]
    >>> model = GammaRegressor(alpha=0.0).fit(X, y)
    >>> model.predict([[0.0], [1.0]]).round(2).tolist()
    [2.0, 4.0]
    """

    power = 2.0


@with_parameters
class TweedieRegressor(_GeneralizedLinear):
    r"""Generalized linear model with a Tweedie distribution and an L2, L1 or elastic-net penalty.

    Minimizes half the mean unit deviance plus ``alpha * penalty``; the intercept is not penalized.

    Parameters
    ----------
    power : float
        The variance is proportional to ``mean ** power``: 0 is the normal distribution, 1 Poisson,
        between 1 and 2 compound Poisson-gamma, 2 gamma, 3 inverse Gaussian. No distribution has a
        power between 0 and 1.
    link : {"auto", "identity", "log"}
        The link function. "auto" uses the identity for ``power <= 0`` and the logarithm otherwise.
        The objective may be non-convex if you choose a different link than "auto" would, or a power
        below 0 or above 2. L-BFGS then finds a local optimum near the intercept-only model, and
        `gap_` is NaN.

    Examples
    --------
    >>> from dask_dml.linear_model import TweedieRegressor
    >>> X, y = [[0.0], [0.0], [1.0], [1.0]], [1.0, 3.0, 3.0, 5.0]
    >>> model = TweedieRegressor(power=1.5, alpha=0.0).fit(X, y)
    >>> model.predict([[0.0], [1.0]]).round(2).tolist()
    [2.0, 4.0]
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
        if not self._has_gap_bound() and self.l1_ratio:
            raise IncompatibleError(
                f"TweedieRegressor(power={self.power!r}, link={self.link!r}, "
                f"l1_ratio={self.l1_ratio!r}): this objective may be non-convex, but an L1 penalty "
                "requires convexity; use l1_ratio=0, or link='auto' and a power of 0 or from 1 to 2"
            )
        if not self._has_gap_bound() and self.solver in _CONVEX_SOLVERS:
            raise IncompatibleError(
                f"TweedieRegressor(power={self.power!r}, link={self.link!r}, "
                f"solver={self.solver!r}): this objective may be non-convex, but the solver "
                "requires convexity; use solver='auto' or 'lbfgs'"
            )


@with_parameters
class HuberRegressor(SolverParameters, LinearRegressor):
    r"""Robust linear regression with the Huber loss, which also estimates the error scale.

    Minimizes ``sum_i s_i * (scale + H((y_i - z_i) / scale) * scale) + alpha * |coef|^2`` over the
    coefficients, intercept and scale. Here ``s_i`` is the sample weight, ``z_i`` is the prediction,
    and ``H(u)`` is ``u^2`` for ``|u| <= epsilon`` and ``2 * epsilon * |u| - epsilon^2`` otherwise.
    The intercept is not penalized. This is the same objective as in scikit-learn.

    Parameters
    ----------
    epsilon : float
        Residuals larger than ``epsilon * scale`` are penalized linearly. Must be at least 1.
    alpha : float
        Strength of the L2 penalty. Must be non-negative.
    solver : {"auto", "newton"}

    Attributes
    ----------
    scale_ : float
        Estimated scale of the errors.
    outliers_ : ndarray or dask array of shape (n_samples,)
        True for samples whose absolute residual exceeds ``epsilon * scale_``. This is lazy for dask
        input and datasets, and is not stored by `save`.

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
    _newton_requirement = NewtonRequirement("epsilon", "cannot estimate the scale of the errors")
    _advice: ClassVar[dict[str, str]] = {NO_SCALE: "use a larger epsilon, or QuantileRegressor"}

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Fit the model; see `LinearRegression.fit`."""
        super().fit(X, y, sample_weight)
        X, y, _ = self._rows_to_score(X, y, sample_weight=None)
        outliers = abs(y - self.predict(X)) > self.epsilon * self.scale_
        self.outliers_ = self._pin_to_parties(outliers, X)
        return self

    def _formulate(self, summary: DataSummary) -> WidthProblem:
        epsilon = float(self.epsilon)
        is_warm = self._is_warm() and self.coef_.shape == summary.mean.shape
        initial_scale = self.scale_ if is_warm else _target_std(summary)
        loss = losses.HuberLoss(-epsilon, epsilon, initial_scale)
        penalty = L2Penalty(2.0 * float(self.alpha))
        # `HuberLoss` is half of scikit-learn's, hence the multiplier. The objective's other term,
        # ``sum_i s_i * scale``, acts as a penalty on the loss's width.
        return WidthProblem(
            loss,
            penalty,
            multiplier=2.0,
            summary=summary,
            fit_intercept=self.fit_intercept,
            width_penalty=summary.weight,
        )

    def _required_solver(self, problem: Problem) -> Optimizer[Any]:
        goal = build_goal(problem, self.tol, self._max_iter)
        return PerspectiveNewton(goal, float(self.epsilon))

    def _set_solutions(self, solutions: Sequence[Solution]) -> None:
        super()._set_solutions(solutions)
        self.scale_ = solutions[0].state.point[-1]  # `WidthProblem` has it after the intercept.


@with_parameters
class QuantileRegressor(SolverParameters, LinearRegressor):
    r"""Linear quantile regression with an L1 penalty.

    Minimizes ``sum_i s_i * pinball(y_i - z_i) / sum_i s_i + alpha * |coef|_1``. Here ``s_i`` is the
    sample weight, ``z_i`` is the prediction, and ``pinball(r)`` is ``quantile * r`` for positive
    residuals and ``(quantile - 1) * r`` otherwise. The intercept is not penalized. This is the same
    objective as in scikit-learn.

    Parameters
    ----------
    quantile : float
        Quantile to predict, between 0 and 1.
    alpha : float
        Strength of the L1 penalty. Must be non-negative.
    solver : {"auto", "newton"}
        Both use Newton's method on a smoothed loss. The smoothing is reduced until the solution is
        a vertex of the equivalent linear program.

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

    quantile: OpenFraction = 0.5
    alpha: NotNegative = 1.0
    solver_options: Any = no_effect(None)

    _needs_whole_rows = True
    _newton_requirement = NewtonRequirement(
        "quantile", "needs a gradient, which the pinball loss does not have at its kink"
    )

    def _minimize(self, run: Run) -> list[Solution]:
        if run.source.columns.is_owned:
            if (site := get_site()) is not None:
                site.require_histograms("QuantileRegressor, whose last sums describe single rows,")
            warn_at_call_site(
                "QuantileRegressor's last Hessians are sums over about as many rows as it has "
                "coefficients, so those rows of the parties can be inferred in this client; see "
                "'What the parties learn' in the guide to federated learning",
                DataWarning,
            )
        return super()._minimize(run)

    def _formulate(self, summary: DataSummary) -> WidthProblem:
        quantile = float(self.quantile)
        # This is the pinball loss with a rounded kink, whose width the optimizer shrinks to zero.
        loss = losses.HuberLoss(-quantile, 1.0 - quantile, _target_std(summary))
        penalty = ElasticNetPenalty(strength=0.0, absolute=float(self.alpha))
        return WidthProblem(
            loss,
            penalty,
            multiplier=1.0 / summary.weight,
            summary=summary,
            fit_intercept=self.fit_intercept,
        )

    def _required_solver(self, problem: Problem) -> Optimizer[Any]:
        problem.check_hessian_fits(problem.n_terms)  # The first state holds a matrix of that size.
        goal = build_goal(problem, self.tol, self._max_iter)
        mean_row = problem.summary.mean - problem.center
        if self.fit_intercept:
            mean_row = np.append(mean_row, 1.0)
        return SmoothingNewton(
            goal,
            l1_weights=problem.absolute_weights,
            quantile=float(self.quantile),
            n_rows=problem.summary.n_rows,
            mean_row=mean_row / problem.scale,
        )


def _target_std(summary: DataSummary) -> float:
    """Return the standard deviation of the target, raised if necessary so that it is positive.

    A constant target gives a tiny fraction of its absolute value, or 1 if that is zero.
    """
    target = summary.target_moments
    spread = float(max(np.sqrt(target.variance), _MIN_RELATIVE_STD * abs(target.mean)))
    return spread if spread > 0.0 else 1.0


@with_parameters
class _SupportVectors(SolverParameters, LinearEstimator):
    """Base class for `LinearSVC` and `LinearSVR`.

    Parameters
    ----------
    C : float
        Inverse of the regularization strength. Must be positive.
    intercept_scaling : float
        Larger values reduce the penalty on the intercept. Must be positive.
    """

    C: Positive = 1.0
    intercept_scaling: Positive = 1.0
    dual: Any = no_effect("auto")
    random_state: Any = no_effect(None)
    verbose: Any = no_effect(0)

    def _problem(self, loss: losses.Loss, summary: DataSummary) -> Problem:
        # As in liblinear, the intercept is penalized like the coefficient of a constant feature
        # whose value is `intercept_scaling`.
        intercept_strength = max(float(self.intercept_scaling), _MIN_INTERCEPT_SCALING) ** -2.0
        return Problem(
            loss,
            L2Penalty(1.0),
            multiplier=float(self.C),
            summary=summary,
            fit_intercept=self.fit_intercept,
            intercept_strength=intercept_strength if self.fit_intercept else 0.0,
        )


@with_parameters
class LinearSVC(_SupportVectors, LinearClassifier):
    """Linear support vector classification with the squared hinge loss, one-vs-rest.

    For each class, minimizes ``C * sum_i s_i * max(0, 1 - y_i z_i)^2 + 0.5 * |coef|^2 + 0.5 *
    (intercept / intercept_scaling)^2``, where ``s_i`` is the sample weight and ``z_i`` is the
    decision function. As in scikit-learn, the intercept is penalized.

    Parameters
    ----------
    penalty, loss, multi_class : str
        As in scikit-learn, but only the default values are supported.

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

    def _formulate(self, summary: DataSummary) -> Problem:
        n_classes = len(summary.classes)
        n_outputs = 1 if n_classes == 2 else n_classes
        return self._problem(losses.SquaredHingeLoss(n_outputs), summary)


@with_parameters
class LinearSVR(_SupportVectors, LinearRegressor):
    """Linear support vector regression with the squared epsilon-insensitive loss.

    Minimizes ``C * sum_i s_i * max(0, |y_i - z_i| - epsilon)^2 + 0.5 * |coef|^2 + 0.5 * (intercept
    / intercept_scaling)^2``, where ``s_i`` is the sample weight and ``z_i`` is the prediction. This
    matches scikit-learn's ``LinearSVR(loss="squared_epsilon_insensitive")``.

    Parameters
    ----------
    epsilon : float
        Residuals up to this size incur no loss. Must be non-negative.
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

    def _formulate(self, summary: DataSummary) -> Problem:
        return self._problem(losses.SquaredEpsilonInsensitiveLoss(float(self.epsilon)), summary)
