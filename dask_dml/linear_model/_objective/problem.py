"""The objective that a solver minimises, in centred and scaled coordinates.

Three kinds of coordinates describe the same model:

- people see coefficients and intercept of the columns as given;
- blocks use coefficients of centred columns, `theta`;
- solvers use a flat vector, the *point*: `theta` scaled so that the Hessian's diagonal is near one,
  whatever the units of the columns.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray
from scipy.linalg import helmert

from dask_dml._engine.data_summary import Survey
from dask_dml._loss.losses import ElasticNetPenalty, HuberLoss, Loss
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.block_sums import Statistics
from dask_dml.linear_model._objective.request import Ask, Preconditioner, Request


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The objective at one point."""

    value: float
    gradient: Array  # shape (d,)
    # For all coordinates, or for those of the terms that were asked for, shape (d, d).
    hessian: Array | None
    # Gradient times the inverse of the preconditioner, if that was asked for, shape (d,).
    preconditioned: Array | None = None


@dataclass(frozen=True)
class Problem:
    """The objective ``multiplier * sum_i s_i loss(z_i, y_i) + penalty(w)`` over all rows i."""

    loss: Loss
    penalty: ElasticNetPenalty
    multiplier: float  # factor on the sum of losses, such as C of a logistic regression
    survey: Survey  # survey of all blocks
    fit_intercept: bool  # Whether there is an intercept. Without one, columns are not centred.
    # Scale all columns alike, so that a point of least norm has coefficients of least norm. With
    # fewer rows than columns and a smooth penalty this is done anyway: gradients then stay in the
    # span of the rows, where the Hessian is much better conditioned.
    isotropic: bool = False
    # The penalty has a term ``intercept_strength / 2 * intercept^2``. If it is not 0, columns are
    # not centred.
    intercept_strength: float = 0.0
    center: Array = field(init=False, repr=False)
    scale: Array = field(init=False, repr=False)

    def __post_init__(self) -> None:
        n_columns = len(self.survey.moment1)
        is_wide = self.survey.n_rows < n_columns
        is_isotropic = self.isotropic or (is_wide and self.penalty.is_smooth)
        center = np.zeros(n_columns)
        spread = self.survey.moment2.copy()
        if self.fit_intercept:
            mean, variance = self.survey.mean, self.survey.variance
            # Centring takes time. It gains accuracy only if a mean is larger than the spread, and
            # least-norm solutions need it. It must not depend on the penalty: sums over rows are
            # used with several penalties.
            needed = self.isotropic or is_wide or bool(np.any(mean**2 > variance))
            needed = needed and self.intercept_strength == 0.0
            center = mean if needed else center
            spread = variance * self.survey.weight
        if is_isotropic:
            spread[:] = spread.mean()
        steepness = self.multiplier * self.typical_curvature
        diagonal = steepness * spread + self.penalty.strength
        if self.fit_intercept:
            diagonal = np.append(diagonal, steepness * self.survey.weight + self.intercept_strength)
        object.__setattr__(self, "center", center)
        object.__setattr__(self, "scale", np.sqrt(np.where(diagonal > 0.0, diagonal, 1.0)))

    @property
    def n_terms(self) -> int:
        """Number q of coefficients of each output, with the intercept."""
        return len(self.scale)

    @property
    def n_coordinates(self) -> int:
        """Length d of a point: K * q."""
        return self.loss.n_outputs * self.n_terms

    @property
    def values_a_row(self) -> int:
        """Largest number of values of a row that sums visit, with that of the intercept."""
        return self.survey.longest_row + 1 if self.survey.longest_row else self.n_terms

    @property
    def _target_mean(self) -> Array:
        survey = self.survey
        if len(survey.classes):
            return survey.class_weight / survey.weight
        return np.array([survey.target_moment1 / survey.weight])

    @property
    def typical_curvature(self) -> float:
        """See `Loss.typical_curvature`."""
        return self.loss.typical_curvature(self._target_mean)

    def _theta(self, point: Array) -> Array:
        return point.reshape(self.loss.n_outputs, self.n_terms) / self.scale

    def _penalised(self, theta: Array) -> Array:
        return theta[:, :-1] if self.fit_intercept else theta

    def start(self) -> Array:
        """Return the point of the best model without features."""
        theta = np.zeros((self.loss.n_outputs, self.n_terms))
        if self.fit_intercept:
            with np.errstate(divide="ignore"):
                constant = self.loss.best_constant(self._target_mean)
            theta[:, -1] = np.clip(constant, -30.0, 30.0) if len(self.survey.classes) else constant
        return (theta * self.scale).ravel()

    def point(self, coef: Array, intercept: Array) -> Array:
        """Convert coefficients (K, p) and intercepts (K,) to a point."""
        theta = coef.copy()
        if self.fit_intercept:
            theta = np.column_stack([coef, intercept + (coef * self.center).sum(axis=1)])
        return np.ascontiguousarray(self.remove_shifts(theta) * self.scale).ravel()

    def remove_shifts(self, theta: Array) -> Array:
        """Remove equal shifts of all outputs from coefficients (..., K, q).

        They do not change the value of a shift-invariant loss, but raise the penalty.
        """
        if not self.loss.shift_invariant:
            return theta
        theta = theta.copy()
        free = theta[..., self._n_fixed :]
        free -= free.mean(axis=-2, keepdims=True)
        return theta

    def coefficients(self, point: Array) -> tuple[Array, Array]:
        """Convert a point to coefficients (K, p) and intercepts (K,) of the columns as given."""
        theta = self._theta(point)
        coef = self._penalised(theta).copy()
        if not self.fit_intercept:
            return coef, np.zeros(len(coef))
        return coef, theta[:, -1] - (coef * self.center).sum(axis=1)

    def request(self, ask: Ask) -> Request:
        """Build the request to all blocks that answers a solver."""
        point, order, share, gram_share, terms, gram_dtype, there, draw = ask
        columns = None if terms is None else terms[terms < len(self.center)]
        preconditioner = None
        if there is not None:
            preconditioner = Preconditioner(self._theta(there), self.multiplier, self._strengths)
        rows = order, share, gram_share, columns, gram_dtype, preconditioner, draw
        return Request(self.loss, self._theta(point), self.center, *rows, ask.description)

    @property
    def _strengths(self) -> Array:
        """Second derivatives of the penalty, shape (q,)."""
        strengths = np.full(self.n_terms, self.penalty.strength)
        if self.fit_intercept:
            strengths[-1] = self.intercept_strength
        return strengths

    def losses(self, statistics: Statistics) -> Evaluation:
        """Compute the losses alone, without the penalty, from the sums over some blocks."""
        gradient = (self.multiplier * statistics.gradient / self.scale).ravel()
        hessian = None
        if statistics.gram is not None:
            scale = np.tile(self.scale, self.loss.n_outputs)
            hessian = self.multiplier * statistics.gram / np.outer(scale, scale)
        return Evaluation(self.multiplier * statistics.loss, gradient, hessian)

    def evaluation(
        self, point: Array, statistics: Statistics, terms: NDArray[np.intp] | None = None
    ) -> Evaluation:
        """Compute the objective at a point from the sums over all blocks; see `request`."""
        theta = self._theta(point)
        coef = self._penalised(theta)
        value = self.multiplier * statistics.loss + self.penalty.value(coef)
        gradient = self.multiplier * statistics.gradient
        self._penalised(gradient)[...] += self.penalty.gradient(coef)
        if self.intercept_strength:
            value += 0.5 * self.intercept_strength * float(theta[:, -1] @ theta[:, -1])
            gradient[:, -1] += self.intercept_strength * theta[:, -1]
        gradient /= self.scale
        hessian = None
        if statistics.gram is not None:
            hessian = self._hessian(statistics.gram, terms)
        preconditioned = None
        if statistics.preconditioned is not None:
            # Outputs were preconditioned one by one, which may have shifted them.
            preconditioned = (self.remove_shifts(statistics.preconditioned) * self.scale).ravel()
        return Evaluation(value, gradient.ravel(), hessian, preconditioned)

    def _hessian(self, gram: Array, terms: NDArray[np.intp] | None) -> Array:
        scale = self.scale if terms is None else self.scale[terms]
        n_outputs, n_terms = self.loss.n_outputs, len(scale)
        hessian = (self.multiplier * gram).reshape(n_outputs, n_terms, n_outputs, n_terms)
        diagonal = self._strengths if terms is None else self._strengths[terms]
        outputs, every = np.arange(n_outputs), np.arange(n_terms)
        hessian[outputs[:, None], every, outputs[:, None], every] += diagonal
        hessian /= scale[:, None, None]
        hessian /= scale
        if self.loss.shift_invariant:
            # Equal shifts of all outputs do not change the loss, and points and gradients have no
            # such part. A curvature of one along shifts keeps solutions free of them too. Absolute
            # values in the penalty are an exception: they do depend on shifts.
            free = every[self._n_fixed :]
            hessian[:, free, :, free] += 1.0 / n_outputs
        return hessian.reshape((n_outputs * n_terms,) * 2)

    @property
    def _n_fixed(self) -> int:
        """Number of leading coefficients whose shifts must be kept: those with absolute values."""
        return len(self.center) if self.penalty.absolute else 0

    @property
    def curvature(self) -> Array:
        """Upper bounds of the diagonal of the losses' Hessian, shape (d,)."""
        steepness = self.multiplier * self.loss.curvature_bound * self.survey.weight
        return np.tile(steepness * self.row_extent**2, self.loss.n_outputs)

    @property
    def absolute_weights(self) -> Array:
        """Weights of the coordinates' absolute values in the penalty, shape (d,)."""
        weights = self.penalty.absolute / self.scale
        if self.fit_intercept:
            weights[-1] = 0.0
        return np.tile(weights, self.loss.n_outputs)

    @property
    def weights_below_zero(self) -> Array:
        """Weights of the absolute values of negative coordinates, shape (d,); inf forbids them."""
        weights = self.absolute_weights
        if self.penalty.is_positive:
            weights.reshape(-1, self.n_terms)[:, : len(self.center)] = np.inf
        return weights

    @property
    def row_extent(self) -> Array:
        """Upper bounds of the absolute entries of a row, in the scale of points, shape (q,)."""
        bound = np.maximum(self.survey.upper - self.center, self.center - self.survey.lower)
        if self.fit_intercept:
            bound = np.append(bound, 1.0)
        return bound / self.scale

    @property
    def implied_extent(self) -> Array:
        """Absolute entries of a row that are not stored, in the scale of points, shape (q,)."""
        implied = np.zeros(self.n_terms)
        if self.survey.longest_row:
            implied[: len(self.center)] = np.abs(self.center)
        return implied / self.scale

    @property
    def offsets(self) -> Array | None:
        """Means of the columns in units of the intercept's coordinate, shape (p,).

        None if the columns are centred already, or if there is no free intercept to absorb them.
        """
        if not self.fit_intercept or self.intercept_strength or self.center.any():
            return None
        return np.asarray(self.survey.mean * self.scale[-1] / self.scale[:-1])

    @property
    def smoothness(self) -> float:
        """Upper bound of the Hessian's eigenvalues from its trace; inf if the loss has none."""
        if not np.isfinite(self.loss.curvature_bound):
            return np.inf
        survey, center, scale = self.survey, self.center, self.scale
        shifted = survey.weight * center**2
        square = survey.moment2 - 2.0 * center * survey.moment1 + shifted
        # The second term makes up for rounding errors of the subtraction.
        square = np.maximum(square, 0.0) + 1e-10 * (survey.moment2 + shifted)
        if self.fit_intercept:
            square = np.append(square, survey.weight)
        trace = float(np.sum(square / scale**2))
        return self.multiplier * self.loss.curvature_bound * trace + float(self.convexity.max())

    @property
    def convexity(self) -> Array:
        """Diagonal matrix that is a lower bound of the Hessian, shape (d,)."""
        return np.tile(self._strengths / self.scale**2, self.loss.n_outputs)

    @property
    def norm_weights(self) -> Array:
        """Factors from coordinates to coefficients, and 0 for intercepts, shape (d,)."""
        weights = 1.0 / self.scale
        if self.fit_intercept:
            weights[-1] = 0.0
        return np.tile(weights, self.loss.n_outputs)

    @property
    def free_directions(self) -> Array:
        """Orthonormal directions of unpenalised intercepts, shape (f, d).

        Directions along which the objective is constant are left out.
        """
        n_outputs, n_terms = self.loss.n_outputs, self.n_terms
        if not self.fit_intercept or self.intercept_strength > 0.0:
            return np.empty((0, n_outputs * n_terms))
        outputs = helmert(n_outputs) if self.loss.shift_invariant else np.eye(n_outputs)
        directions = np.zeros((len(outputs), n_outputs, n_terms))
        directions[:, :, -1] = outputs
        return directions.reshape(len(outputs), -1)


@dataclass(frozen=True)
class WidthProblem(Problem):
    """A problem whose last coordinate is the width of its loss.

    A loss ``width * h((z - y) / width)`` is convex in scores and width together. An extra column,
    which the loss computes (`LossTerms.width_column`), gives the derivatives by the width.
    """

    loss: HuberLoss  # its width is the starting value
    price: float = 0.0  # the objective has a term ``price * width``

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

    def request(self, ask: Ask) -> Request:
        request = super().request(ask._replace(point=ask.point[:-1]))
        theta = np.column_stack([request.theta, np.zeros(1)])
        return replace(request, theta=theta, loss=replace(self.loss, width=float(ask.point[-1])))

    def evaluation(
        self, point: Array, statistics: Statistics, terms: NDArray[np.intp] | None = None
    ) -> Evaluation:
        gram, factor, width = statistics.gram, self.multiplier, float(point[-1])
        rest = replace(
            statistics,
            gradient=statistics.gradient[:, :-1],
            gram=None if gram is None else gram[:-1, :-1],
        )
        inner = super().evaluation(point[:-1], rest, terms)
        # The derivative of width * h(u) by the width is h(u) - u h'(u).
        slope = factor * (statistics.loss / width + statistics.gradient[0, -1]) + self.price
        value = inner.value + self.price * width
        gradient = np.append(inner.gradient, slope)
        if gram is None or inner.hessian is None:
            return Evaluation(value, gradient, None)
        scale = self.scale if terms is None else self.scale[terms]
        hessian = np.empty((len(scale) + 1,) * 2)
        hessian[:-1, :-1] = inner.hessian
        hessian[-1, :-1] = hessian[:-1, -1] = factor * gram[-1, :-1] / scale
        hessian[-1, -1] = factor * gram[-1, -1]
        return Evaluation(value, gradient, hessian)
