"""The objective that a solver minimizes, in centered and scaled coordinates.

The same model is represented in three coordinate systems:

- users see the coefficients and intercept of the original features;
- blocks use `theta`, the coefficients of the centered features;
- solvers use a flat vector called the *point*. It is `theta` scaled so that the diagonal of the
  Hessian is close to one, regardless of the units of the features.

Shapes use p for the number of features, K for the number of outputs, q for the number of *terms*
per output (coefficients plus intercept), and d = K * q for the length of a point.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np
from dask.utils import format_bytes
from numpy.typing import NDArray
from scipy.linalg import helmert

from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.solvers.linear_sums.spec import Preconditioner
from dask_dml._engine.solvers.protocol import Evaluation, EvaluationSpec
from dask_dml._math.loss.losses import HuberLoss, Loss
from dask_dml._utils.arrays import positive_or_one
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._objective.penalties import ElasticNetPenalty

# A Hessian of up to this many coefficients (72 MB) fits in the smallest worker that we support.
SMALL_HESSIAN_COORDINATES = 3000
# Above this many coefficients (1 GB), factorizing a Hessian takes too long even if it fits.
_MAX_OPTIONAL_COORDINATES = 11_000
# Summing, sending, scaling and factorizing a Hessian holds about this many matrices of its size.
_HESSIAN_COPIES = 8
# A class without weight has an infinite intercept, so a classifier starts within this limit.
_MAX_START_LOGIT = 30.0


def count_hessian_bytes(n_coordinates: int) -> int:
    """Estimate the memory that a Newton step needs."""
    return _HESSIAN_COPIES * np.dtype(np.float64).itemsize * n_coordinates**2


@dataclass(frozen=True)
class Problem:
    """The objective ``multiplier * sum_i s_i loss(z_i, y_i) + penalty(w)``.

    The sum runs over all samples, with sample weights s_i and raw predictions z_i.
    """

    loss: Loss
    penalty: ElasticNetPenalty
    multiplier: float  # factor applied to the summed loss, such as C in logistic regression
    summary: DataSummary  # statistics of the training data, such as feature means and variances
    fit_intercept: bool  # without an intercept, the features are not centered
    # If True, all features are rescaled by the same factor. The minimum-norm solution for the
    # rescaled features then also has minimum norm for the original ones.
    # A common factor is also used if the penalty is smooth and there are fewer samples than
    # features. The gradients then stay in the row space of X, where the Hessian is much better
    # conditioned.
    isotropic: bool = False
    # Adds ``intercept_strength / 2 * intercept^2`` to the penalty. If this is non-zero, the
    # features are not centered.
    intercept_strength: float = 0.0
    # The memory of the smallest process that would hold a Hessian.
    memory_bytes: float = np.inf
    center: Array = field(init=False, repr=False)
    scale: Array = field(init=False, repr=False)

    def __post_init__(self) -> None:
        mean = self.summary.mean
        object.__setattr__(self, "center", mean if self._needs_centering else np.zeros(len(mean)))
        object.__setattr__(self, "scale", self._compute_scale())

    @property
    def _is_wide(self) -> bool:
        return self.summary.n_rows < len(self.summary.mean)

    @property
    def _needs_centering(self) -> bool:
        """Whether accuracy or a minimum-norm solution calls for centering, which costs time.

        The decision must not depend on `penalty`, because cross-validation reuses the same gradient
        and Hessian of the loss for several penalties.
        """
        if not self.fit_intercept or self.intercept_strength != 0.0:
            return False
        if self.isotropic or self._is_wide:
            return True
        return bool(np.any(self.summary.mean**2 > self.summary.variance))

    def _compute_scale(self) -> Array:
        """Return the square root of a typical Hessian's diagonal, shape (q,).

        Entries that would be zero are 1. All features share one scale if the problem is
        `isotropic`, or if it has a smooth penalty and fewer rows than features.
        """
        summary = self.summary
        if self.fit_intercept:
            squares = summary.variance * summary.weight
        else:
            squares = summary.feature_moments.sum_of_squares()
        if self.isotropic or (self._is_wide and self.penalty.is_smooth):
            squares[:] = squares.mean()
        curvature = self.typical_curvature
        diagonal = curvature * squares + self.penalty.strength
        if self.fit_intercept:
            diagonal = np.append(diagonal, curvature * summary.weight + self.intercept_strength)
        return np.sqrt(positive_or_one(diagonal))

    @property
    def may_lack_optimum(self) -> bool:
        """Whether the objective can fall forever, as a log loss does on separable classes."""
        return self.penalty.is_zero and 0.0 < self.loss.self_concordance < np.inf

    @property
    def n_terms(self) -> int:
        """The number q of coefficients per output, including the intercept."""
        return len(self.scale)

    @property
    def n_coordinates(self) -> int:
        """The total number d of parameters: K outputs times q coefficients per output."""
        return self.loss.n_outputs * self.n_terms

    @property
    def has_affordable_hessian(self) -> bool:
        """Whether the full Hessian is small enough for a solver that could do without it."""
        nbytes = count_hessian_bytes(self.n_coordinates)
        return self.n_coordinates <= _MAX_OPTIONAL_COORDINATES and nbytes <= self.memory_bytes

    def check_hessian_fits(self, n_coordinates: int) -> None:
        """Raise IncompatibleError if a Hessian of this many coefficients exceeds the memory."""
        nbytes = count_hessian_bytes(n_coordinates)
        if nbytes > self.memory_bytes:
            raise IncompatibleError(
                f"this fit needs a Hessian of {n_coordinates:,} x {n_coordinates:,} coefficients, "
                f"which takes {format_bytes(nbytes)} with its working copies, but a process has "
                f"{format_bytes(int(self.memory_bytes))}: reduce the features with PCA, or use a "
                "model that needs only gradients, such as Ridge, LinearSVR or LogisticRegression "
                "with their defaults, or SGDRegressor"
            )

    @property
    def max_values_per_row(self) -> int:
        """The maximum number of stored values in a row, counting one for the intercept."""
        return self.summary.longest_row + 1 if self.summary.is_sparse else self.n_terms

    @property
    def _target_mean(self) -> Array:
        """The weighted frequency of each class, or the mean of a numeric target."""
        summary = self.summary
        if len(summary.classes):
            return summary.class_weight / summary.weight
        return np.array([summary.target_moments.mean])

    @property
    def typical_hessian(self) -> float:
        """A typical second derivative of one sample's loss; see `Loss.typical_hessian`."""
        return self.loss.typical_hessian(self._target_mean)

    @property
    def typical_curvature(self) -> float:
        """`typical_hessian` in the units of the objective."""
        return self.multiplier * self.typical_hessian

    @property
    def term_squares(self) -> Array:
        """The weighted sum of squares of each centered feature, and of the intercept's ones."""
        squares: Array = self.summary.feature_moments.sum_of_squares(self.center)
        return np.append(squares, self.summary.weight) if self.fit_intercept else squares

    def to_theta(self, point: Array) -> Array:
        """Convert a point to the coefficients of the centered features, shape (K, q)."""
        return point.reshape(self.loss.n_outputs, self.n_terms) / self.scale

    def to_point(self, theta: Array) -> Array:
        """Return the scaled, flat coordinates of ``theta``. This is the inverse of `to_theta`."""
        return (theta * self.scale).ravel()

    def _weigh_coefficients(self, weight: float) -> Array:
        """Express a weight on every coefficient, but on no intercept, in scaled coordinates."""
        weights = weight / self.scale
        if self.fit_intercept:
            weights[-1] = 0.0
        return np.tile(weights, self.loss.n_outputs)

    def _without_intercepts(self, theta: Array) -> Array:
        """Return a view of `theta` without the intercepts."""
        return theta[:, :-1] if self.fit_intercept else theta

    def start(self) -> Array:
        """Return the solver's starting point, which is the best intercept-only model."""
        theta = np.zeros((self.loss.n_outputs, self.n_terms))
        if self.fit_intercept:
            with np.errstate(divide="ignore"):
                constant = self.loss.best_constant(self._target_mean)
            if len(self.summary.classes):
                constant = np.clip(constant, -_MAX_START_LOGIT, _MAX_START_LOGIT)
            theta[:, -1] = constant
        return self.to_point(theta)

    def point(self, coef: Array, intercept: Array) -> Array:
        """Convert coefficients (K, p) and intercepts (K,) to the solver's flat, scaled vector."""
        theta = coef.copy()
        if self.fit_intercept:
            theta = np.column_stack([coef, intercept + (coef * self.center).sum(axis=1)])
        return self.to_point(self.remove_shifts(theta))

    def remove_shifts(self, theta: Array) -> Array:
        """Subtract the mean over the K outputs from `theta`, shape (..., K, q).

        This is done only for losses, such as the multinomial, that do not change when the same
        amount is added to all outputs. Subtracting the mean then minimizes the L2 penalty without
        changing the loss. Coefficients with an L1 penalty are left as they are.
        """
        if not self.loss.shift_invariant:
            return theta
        theta = theta.copy()
        shiftable_view = theta[..., self._n_unshifted :]
        shiftable_view -= shiftable_view.mean(axis=-2, keepdims=True)
        return theta

    def coefficients(self, point: Array) -> tuple[Array, Array]:
        """Convert the solver's vector to the original coefficients (K, p) and intercepts (K,)."""
        theta = self.to_theta(point)
        coef = self._without_intercepts(theta).copy()
        if not self.fit_intercept:
            return coef, np.zeros(len(coef))
        return coef, theta[:, -1] - (coef * self.center).sum(axis=1)

    def request(self, spec: EvaluationSpec) -> Request:
        """Build the query that computes the evaluation an optimizer asked for."""
        if spec.order == 2:
            n_terms = self.n_terms if spec.terms is None else len(spec.terms)
            self.check_hessian_fits(self.loss.n_outputs * n_terms)
        columns = None
        if spec.terms is not None:
            is_feature = spec.terms < len(self.center)
            columns = spec.terms[is_feature]
        preconditioner = None
        if spec.preconditioner_point is not None:
            preconditioner = Preconditioner(
                self.to_theta(spec.preconditioner_point), self.multiplier, self.strengths
            )
        return Request(
            loss=self.loss,
            theta=self.to_theta(spec.point),
            center=self.center,
            order=spec.order,
            share=spec.fraction,
            gram_fraction=spec.gram_fraction,
            columns=columns,
            gram_dtype=spec.gram_dtype,
            preconditioner=preconditioner,
            what=spec.description,
        )

    @property
    def strengths(self) -> Array:
        """Second derivatives of the penalty, shape (q,)."""
        strengths = np.full(self.n_terms, self.penalty.strength)
        if self.fit_intercept:
            strengths[-1] = self.intercept_strength
        return strengths

    def losses(self, statistics: Statistics) -> Evaluation:
        """Evaluate the loss term only, without the penalty, from the sums over some blocks."""
        gradient = (self.multiplier * statistics.gradient / self.scale).ravel()
        hessian = None
        if statistics.gram is not None:
            scale = np.tile(self.scale, self.loss.n_outputs)
            hessian = self.multiplier * statistics.gram / np.outer(scale, scale)
        return Evaluation(self.multiplier * statistics.loss, gradient, hessian)

    def evaluation(
        self, point: Array, statistics: Statistics, terms: NDArray[np.intp] | None = None
    ) -> Evaluation:
        """Compute the objective and its derivatives at `point`.

        `statistics` is the result of the query built by `request`, summed over all blocks.

        If its Gram matrix covers only some coefficients, `terms` lists them.
        """
        theta = self.to_theta(point)
        coef = self._without_intercepts(theta)
        value = self.multiplier * statistics.loss + self.penalty.value(coef)
        gradient = self.multiplier * statistics.gradient
        self._without_intercepts(gradient)[...] += self.penalty.gradient(coef)
        if self.intercept_strength:
            value += 0.5 * self.intercept_strength * float(theta[:, -1] @ theta[:, -1])
            gradient[:, -1] += self.intercept_strength * theta[:, -1]
        gradient /= self.scale
        hessian = None
        if statistics.gram is not None:
            hessian = self._hessian(statistics.gram, terms)
        preconditioned = None
        if statistics.preconditioned is not None:
            # Preconditioning each output separately can add the same offset to all outputs.
            # `remove_shifts` removes that offset if it has no effect on the loss.
            preconditioned = self.to_point(self.remove_shifts(statistics.preconditioned))
        return Evaluation(value, gradient.ravel(), hessian, preconditioned)

    def _hessian(self, gram: Array, terms: NDArray[np.intp] | None) -> Array:
        """Add the L2 penalty to the loss's Hessian `gram`, and scale it as points are scaled."""
        scale = self.scale if terms is None else self.scale[terms]
        n_outputs = self.loss.n_outputs
        n_terms = len(scale)
        hessian = (self.multiplier * gram).reshape(n_outputs, n_terms, n_outputs, n_terms)
        l2_strengths = self.strengths if terms is None else self.strengths[terms]
        indices = np.arange(n_terms)
        for output in range(n_outputs):
            hessian[output, indices, output, indices] += l2_strengths
        hessian /= scale[:, None, None]  # the rows
        hessian /= scale  # the columns
        if self.loss.shift_invariant:
            # Adding the same amount to all outputs does not change the loss, so the Hessian can be
            # singular in that direction. Adding a curvature of 1 there is harmless: gradients have
            # no component in that direction, so Newton steps have none either. Coefficients with an
            # L1 penalty are excluded, because their optimum need not sum to zero over the outputs.
            shiftable = indices[self._n_unshifted :]
            hessian[:, shiftable, :, shiftable] += 1.0 / n_outputs
        return hessian.reshape(n_outputs * n_terms, n_outputs * n_terms)

    @property
    def _n_unshifted(self) -> int:
        """How many coefficients per output `remove_shifts` leaves unchanged.

        With an L1 penalty these are the coefficients of all features. Otherwise there are none.
        """
        return len(self.center) if self.penalty.absolute else 0

    @property
    def hessian_diagonal_bound(self) -> Array:
        """Upper bounds on the diagonal of the loss term's Hessian, shape (d,)."""
        curvature = self.multiplier * self.loss.hessian_bound * self.summary.weight
        return np.tile(curvature * self.row_extent**2, self.loss.n_outputs)

    @property
    def absolute_weights(self) -> Array:
        """The weight of each coordinate in the L1 penalty, shape (d,)."""
        return self._weigh_coefficients(self.penalty.absolute)

    @property
    def weights_below_zero(self) -> Array:
        """The weight of each coordinate in the L1 penalty if its value is negative, shape (d,).

        The weight is inf for coefficients that are constrained to be non-negative.
        """
        weights = self.absolute_weights  # a new array
        if self.penalty.is_positive:
            n_features = len(self.center)
            weights.reshape(-1, self.n_terms)[:, :n_features] = np.inf
        return weights

    @property
    def row_extent(self) -> Array:
        """The largest absolute value that each feature can take after centering and scaling.

        The shape is (q,), which includes an entry for the intercept's column of ones, if any.
        """
        bound = np.maximum(self.summary.upper - self.center, self.center - self.summary.lower)
        if self.fit_intercept:
            bound = np.append(bound, 1.0)
        return bound / self.scale

    @property
    def implied_extent(self) -> Array:
        """The absolute value that a zero in sparse data takes after centering and scaling.

        This is ``abs(center) / scale`` for each feature, and 0 for the intercept and for dense
        data. The shape is (q,).
        """
        implied = np.zeros(self.n_terms)
        if self.summary.is_sparse:
            implied[: len(self.center)] = np.abs(self.center)
        return implied / self.scale

    @property
    def offsets(self) -> Array | None:
        """The feature means in solver coordinates, ``mean * scale[-1] / scale[:-1]``, shape (p,).

        None if the features are already centered, or if there is no unpenalized intercept to absorb
        the means.
        """
        if not self.fit_intercept or self.intercept_strength or self.center.any():
            return None
        return np.asarray(self.summary.mean * self.scale[-1] / self.scale[:-1])

    @property
    def smoothness(self) -> float:
        """An upper bound on the Hessian's eigenvalues, derived from its trace.

        The bound is inf if the second derivative of the loss is unbounded.
        """
        if not np.isfinite(self.loss.hessian_bound):
            return np.inf
        summary = self.summary
        scale = self.scale
        # The margin keeps this an upper bound despite rounding errors.
        sums_of_squares = (1.0 + 1e-10) * summary.feature_moments.sum_of_squares(self.center)
        if self.fit_intercept:
            sums_of_squares = np.append(sums_of_squares, summary.weight)
        trace = float(np.sum(sums_of_squares / scale**2))
        return self.multiplier * self.loss.hessian_bound * trace + float(self.convexity.max())

    @property
    def convexity(self) -> Array:
        """The L2 penalty's curvature in each coordinate, shape (d,).

        ``diag(convexity)`` is a lower bound on the objective's Hessian.
        """
        return np.tile(self.strengths / self.scale**2, self.loss.n_outputs)

    @property
    def norm_weights(self) -> Array:
        """Factors that convert the solver's scaled parameters to coefficients, shape (d,).

        The factor is 0 for intercepts, so that they do not count towards the norm of a solution.
        """
        return self._weigh_coefficients(1.0)

    @property
    def free_directions(self) -> Array:
        """An orthonormal basis of the directions that change only unpenalized intercepts.

        The result has one row of length d per direction. Some losses, such as the multinomial, do
        not change if the same amount is added to all intercepts. That direction is then omitted.
        """
        n_outputs = self.loss.n_outputs
        n_terms = self.n_terms
        if not self.fit_intercept or self.intercept_strength > 0.0:
            return np.empty((0, n_outputs * n_terms))
        # The rows of a Helmert matrix are orthonormal, and each sums to zero.
        intercept_basis = helmert(n_outputs) if self.loss.shift_invariant else np.eye(n_outputs)
        directions = np.zeros((len(intercept_basis), n_outputs, n_terms))
        directions[:, :, -1] = intercept_basis
        return directions.reshape(len(intercept_basis), -1)


@dataclass(frozen=True)
class WidthProblem(Problem):
    """An objective that also fits the scale ("width") of the Huber loss, as its last parameter.

    A loss ``width * h((z - y) / width)`` is jointly convex in the raw prediction z and the width.
    The derivatives with respect to the width come from an extra feature column that the loss
    computes (`LossTerms.width_column`).
    """

    loss: HuberLoss  # `loss.width` is the initial value of the width
    width_penalty: float = 0.0  # adds ``width_penalty * width`` to the objective

    @property
    def n_coordinates(self) -> int:
        return self.n_terms + 1

    @property
    def offsets(self) -> None:
        return None  # the last coordinate is not an intercept

    def start(self) -> Array:
        return np.append(super().start(), self.loss.width)

    def point(self, coef: Array, intercept: Array) -> Array:
        return np.append(super().point(coef, intercept), self.loss.width)

    def coefficients(self, point: Array) -> tuple[Array, Array]:
        return super().coefficients(point[:-1])

    def request(self, spec: EvaluationSpec) -> Request:
        """Build the query for a point whose last coordinate is the width of the loss."""
        request = super().request(spec._replace(point=spec.point[:-1]))
        # The width travels in the loss. Its column of `theta` is only a placeholder.
        theta = np.column_stack([request.theta, np.zeros(1)])
        return replace(request, theta=theta, loss=replace(self.loss, width=float(spec.point[-1])))

    def evaluation(
        self, point: Array, statistics: Statistics, terms: NDArray[np.intp] | None = None
    ) -> Evaluation:
        """Evaluate the objective at a fixed width, then append the derivatives for the width."""
        gram = statistics.gram
        multiplier = self.multiplier
        width = float(point[-1])
        without_width = replace(
            statistics,
            gradient=statistics.gradient[:, :-1],
            gram=None if gram is None else gram[:-1, :-1],
        )
        at_fixed_width = super().evaluation(point[:-1], without_width, terms)
        # A row's loss is width * h(u), for u = residual / width. Its derivative with respect to the
        # width is h(u) - u h'(u), and the gradient's last entry sums the second term.
        width_slope = (
            multiplier * (statistics.loss / width + statistics.gradient[0, -1]) + self.width_penalty
        )
        value = at_fixed_width.value + self.width_penalty * width
        gradient = np.append(at_fixed_width.gradient, width_slope)
        if gram is None or at_fixed_width.hessian is None:
            return Evaluation(value, gradient, hessian=None)
        scale = self.scale if terms is None else self.scale[terms]
        cross_terms = multiplier * gram[-1, :-1] / scale
        width_curvature = multiplier * gram[-1, -1]
        hessian = np.block(
            [[at_fixed_width.hessian, cross_terms[:, None]], [cross_terms, width_curvature]]
        )
        return Evaluation(value, gradient, hessian)
