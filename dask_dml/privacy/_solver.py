"""The solver of the private models, which sees nothing but noisy sums.

It spends its budget in a fixed number of rounds:

1. Histograms locate the values within the schema's ranges, and determine the features.
2. The second moments of the features give a matrix that whitens them.
3. Accelerated gradient descent runs on clipped gradients, and its iterates are averaged.
4. A classifier's intercept is corrected, so that it predicts as many cases as there are.

The constants were chosen on 22 public tables, and on simulated rare outcomes. A fault here can cost
accuracy, but not privacy.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
from scipy.special import logit

from dask_dml._engine.query import Query, Step
from dask_dml._engine.solver import ALL_ROUNDS, Solver, State
from dask_dml._utils.typing import Array
from dask_dml.privacy._features import (
    MAX_FEATURES,
    MAX_PIECES,
    NoisyHistogram,
    PrivateFeatures,
    choose_features,
)
from dask_dml.privacy._queries import (
    NORM_EDGES,
    SENSITIVITY,
    BoundedQuery,
    ColumnHistograms,
    Gradient,
    GradientNorms,
    Iterate,
    Residuals,
    SecondMoments,
    Sums,
    Whiten,
)
from dask_dml.privacy._schema import CategoryList, Column, Range

# Raise this with any change that gives the answers in existing ledgers another meaning.
VERSION = 2
RARE_RATE = 0.1  # Below this, the size of the rarer class matters more than that of the table.

# A plan lists the stage of each round, and its weight when the budget is divided.
_SETUP = [("count", 2.0), ("locate", 3.0), ("locate", 3.0), ("describe", 7.0), ("whiten", 10.0)]
_STEP = [("descend", 2.5)]
_CLIP = [("clip", 0.5)]
_LOGISTIC_PLAN = _SETUP + _STEP * 30 + [("calibrate", 4.0)]
# The residuals of a regression have no natural size, so it measures them as they shrink.
_REGRESSION_PLAN = _SETUP + (_CLIP + _STEP * 5) * 3 + _STEP * 15
_N_AVERAGED = 20
_MOMENTUM = 0.7
# The next three set the steps of a classifier; see `_estimate_logistic_hessian`.
_NOISE_DAMPING = 2.5
_MAX_LOGIT_STEP = 0.35
_CHANGE_DECAY = 0.8
_INTERCEPT_ERROR = 0.2  # the typical error of the log-odds before the calibration
_SIGNAL_PER_PIECE = 4.0
_SIGNAL_PER_BIN = 5.0
_MIN_BINS = 4
_MAX_BINS = 48
_MIN_PEOPLE = 10.0  # We divide by the noisy count, which may even be negative.
# The largest magnitudes of a standardized feature; see `PrivateFeatures.limit`.
_SHORT_REACH = 8
_LONG_REACH = 1000


@dataclass(frozen=True, kw_only=True)
class PrivateState(State):
    """What the rounds so far have revealed. `n_iter` is the number of those rounds."""

    value: float = math.nan  # The objective is never released.
    n_people: float = 0.0
    y_mean: float = 0.0
    y_std: float = 1.0
    edges: Sequence[Array] = ()  # of the next histogram of each column, including the target
    features: Any = None
    mean_squared_norm: float = 1.0  # of the standardized rows
    whiten: Any = None
    # The following refer to the whitened features, whose rows have a mean squared norm of 1.
    moments: Any = None  # their second moments
    median_norm: float = 1.0  # of the rows' gradients, in a regression
    penalty: Any = None  # the matrix of an L2 penalty towards the intercept-only model
    n_effective: float = 1.0  # the number of directions that the data fills
    gradient: Array | float = 0.0  # of the last step
    gradient_changes: Array | float = 0.0  # a decaying sum of their outer products
    clip_norm: float = 0.9
    iterates: Sequence[Array] = ()  # the coefficients after each step
    intercept_shift: float = 0.0

    @property
    def minority_rate(self) -> float:
        """The fraction of people in the rarer class of a classifier."""
        return min(self.y_mean, 1.0 - self.y_mean)


class PrivateSolver(Solver[PrivateState]):
    """Fits a logistic regression if ``target`` has two categories, and otherwise least squares."""

    def __init__(
        self, columns: Sequence[Column], target: Column, rho: float, is_piecewise: bool
    ) -> None:
        self._columns = [*columns, target]
        self._is_piecewise = is_piecewise
        self._is_logistic = isinstance(target, CategoryList)
        self._plan = _LOGISTIC_PLAN if self._is_logistic else _REGRESSION_PLAN
        # The "locate" rounds refine the bins of numeric columns, so categories do not need them.
        if not any(isinstance(column, Range) for column in self._columns):
            self._plan = [(stage, weight) for stage, weight in self._plan if stage != "locate"]
        self.n_rounds = len(self._plan)
        self._rho = rho * (1.0 - 1e-9)  # The margin is for OpenDP, which rounds costs upwards.

    def start(self) -> PrivateState:
        return PrivateState(edges=self._make_edges(n_bins=1))

    def steps(self, state: PrivateState) -> Sequence[Step]:
        return [] if state.whiten is None else [state.whiten]

    def ask(self, state: PrivateState) -> BoundedQuery:
        total_weight = sum(weight for _, weight in self._plan)
        stage, weight = self._plan[state.n_iter]
        # This round's share of the privacy budget.
        rho = self._rho * weight / total_weight
        if stage == "whiten":
            squared_radius = state.mean_squared_norm * (2.0 if self._is_logistic else 1.0)
            return SecondMoments(rho, state.features, math.sqrt(squared_radius))
        if stage == "clip":
            return GradientNorms(rho, self._look_ahead(state))
        if stage == "descend":
            return Gradient(rho, self._look_ahead(state), state.clip_norm)
        if stage == "calibrate":
            return Residuals(rho, self._average(state))
        column_indices = self._list_histogram_columns(stage)
        inner_edges = [state.edges[j][1:-1] for j in column_indices]
        return ColumnHistograms(rho, column_indices, inner_edges)

    def _list_histogram_columns(self, stage: str) -> list[int]:
        """Return the columns whose histograms the stage "count", "locate" or "describe" needs."""
        if stage == "count":
            return [len(self._columns) - 1]  # the target
        if stage == "locate":
            return [j for j, column in enumerate(self._columns) if isinstance(column, Range)]
        return list(range(len(self._columns)))

    def tell(self, state: PrivateState, query: Query[Any], answer: Sums) -> PrivateState:
        updates: dict[str, Callable[..., PrivateState]] = {
            "count": self._count,
            "locate": self._locate,
            "describe": self._describe,
            "whiten": self._whiten,
            "clip": self._clip,
            "descend": self._descend,
            "calibrate": self._calibrate,
        }
        stage, _ = self._plan[state.n_iter]
        n_iter = state.n_iter + 1
        state = updates[stage](state, query, answer)
        return replace(state, n_iter=n_iter, reason=ALL_ROUNDS if n_iter == self.n_rounds else "")

    def compute_model(self, state: PrivateState) -> tuple[PrivateFeatures, Array, float]:
        """Return the features, their coefficients in their own units, and the intercept."""
        iterate = self._average(state)
        features = state.features
        # In a skewed table, a few extreme rows decide the squared error. Extrapolating to them pays
        # only if the predictions vary far more than the residuals, so we otherwise clip the
        # features. The median norm of the rows' gradients stands in for the size of the residuals.
        # A classifier's features are already clipped at least this much.
        prediction_variance = iterate.coef @ state.moments @ iterate.coef
        if prediction_variance < 10.0 * state.median_norm**2:
            features = features.limit(_SHORT_REACH)
        # Undo the whitening, and then the standardization. The first weight is the constant's.
        weights = state.whiten.matrix @ iterate.coef
        coef = iterate.y_scale * weights[1:] / features.scale
        prediction_at_mean = iterate.y_center + iterate.y_scale * weights[0] + state.intercept_shift
        return features, coef, float(prediction_at_mean - coef @ features.mean)

    def _make_edges(self, n_bins: int) -> list[Array]:
        """Return each column's bin edges: ``n_bins`` equal bins, or one bin for each category."""
        return [
            np.linspace(column.low, column.high, n_bins + 1)
            if isinstance(column, Range)
            else np.arange(-0.5, len(column.values), dtype=np.float64)
            for column in self._columns
        ]

    def _denoise(
        self, state: PrivateState, query: ColumnHistograms, answer: Sums
    ) -> list[NoisyHistogram]:
        """Convert the noisy counts of each queried column to a histogram of fractions."""
        std = query.noise_std / query.scale / state.n_people
        return [
            NoisyHistogram.denoise(self._columns[j], state.edges[j], counts / state.n_people, std)
            for j, counts in zip(query.columns, query.read(answer), strict=True)
        ]

    def _look_ahead(self, state: PrivateState) -> Iterate:
        """Return the point at which Nesterov's method takes the next gradient."""
        coef = state.iterates[-1] + _MOMENTUM * (state.iterates[-1] - state.iterates[-2])
        return self._make_iterate(state, coef)

    def _average(self, state: PrivateState) -> Iterate:
        return self._make_iterate(state, np.mean(state.iterates[-_N_AVERAGED:], axis=0))

    def _make_iterate(self, state: PrivateState, coef: Array) -> Iterate:
        if self._is_logistic:
            return Iterate(coef, is_logistic=True, y_center=0.0, y_scale=1.0)
        return Iterate(coef, is_logistic=False, y_center=state.y_mean, y_scale=state.y_std)

    # -- what each stage adds to the state ----------------------------------------------------

    def _count(self, state: PrivateState, query: ColumnHistograms, answer: Sums) -> PrivateState:
        """Estimate the number of people and the rate of the second class, and choose the bins."""
        (histogram,) = query.read(answer)
        counts = histogram[:-1]  # without the bin of missing values
        n_people = max(float(counts.sum()), _MIN_PEOPLE)
        # More people, or more budget per column, keep more bins above the noise.
        signal = n_people * math.sqrt(self._rho / len(self._columns))
        n_bins = np.clip(signal / _SIGNAL_PER_BIN, _MIN_BINS, _MAX_BINS)
        # A rate below the noise cannot be told from zero. A regression replaces the rate later.
        min_rate = min(query.noise_std / query.scale / n_people, 0.5)
        rate = float(np.clip(counts[-1] / n_people, min_rate, 1.0 - min_rate))
        return replace(
            state,
            n_people=n_people,
            y_mean=rate,
            y_std=math.sqrt(rate * (1.0 - rate)),
            edges=self._make_edges(int(n_bins)),
        )

    def _locate(self, state: PrivateState, query: ColumnHistograms, answer: Sums) -> PrivateState:
        """Move the bin edges of the numeric columns to where their values are."""
        edges = list(state.edges)
        for j, histogram in zip(query.columns, self._denoise(state, query, answer), strict=True):
            edges[j] = histogram.refine()
        return replace(state, edges=edges)

    def _describe(self, state: PrivateState, query: ColumnHistograms, answer: Sums) -> PrivateState:
        """Choose the features from the histograms of all columns.

        A numeric column is cut into linear pieces: the less noise there is, the more pieces.
        """
        *histograms, y_histogram = self._denoise(state, query, answer)
        if not self._is_logistic:
            y_mean, y_std = y_histogram.compute_moments(y_histogram.edges[0], y_histogram.edges[-1])
            state = replace(state, y_mean=y_mean, y_std=y_std)
        n_pieces, reach = self._choose_pieces_and_reach(state, n_columns=len(histograms))
        features, mean_squared_norm = choose_features(
            self._columns[:-1], histograms, n_pieces if self._is_piecewise else 1
        )
        return replace(state, features=features.limit(reach), mean_squared_norm=mean_squared_norm)

    def _choose_pieces_and_reach(self, state: PrivateState, n_columns: int) -> tuple[int, int]:
        """Return the pieces per numeric column, and where standardized features are clipped."""
        signal = state.n_people * math.sqrt(self._rho * self._information(state)) / n_columns
        max_pieces = min(MAX_PIECES, MAX_FEATURES // n_columns)
        n_affordable = min(int(0.7 * math.sqrt(signal)), max_pieces)
        n_pieces = max(n_affordable, 1)
        if not self._is_logistic:
            return n_pieces, _LONG_REACH

        # More noise calls for a shorter reach, just as it calls for fewer pieces.
        reach = min(max(n_pieces, 2), _SHORT_REACH)
        if state.minority_rate < RARE_RATE:
            # The noise does not shrink with the rate, so each piece needs enough rare cases.
            rare_signal = signal * state.y_std
            max_rare_pieces = max(int(rare_signal / _SIGNAL_PER_PIECE), 1)
            return min(n_pieces, max_rare_pieces), reach
        return n_pieces, reach

    def _information(self, state: PrivateState) -> float:
        """Return a rough Fisher information of one row, which is small if a class is rare."""
        return state.y_std**2 if self._is_logistic else 0.25

    def _whiten(self, state: PrivateState, query: SecondMoments, answer: Sums) -> PrivateState:
        """Prepare the descent: choose the whitening, the L2 penalty and the first iterate.

        All matrices share the eigenvectors of the features' second moments, so we only have to
        choose their eigenvalues.
        """
        n_people = state.n_people
        noisy_eigenvalues, eigenvectors = np.linalg.eigh(query.read(answer) / n_people)
        entry_noise_std = query.noise_std / query.scale / n_people
        # The eigenvalues of a d x d matrix of noise are about sqrt(d) times its entries.
        noise_level = entry_noise_std * math.sqrt(len(noisy_eigenvalues))
        eigenvalues = _denoise_eigenvalues(
            noisy_eigenvalues, noise_level, trace=state.mean_squared_norm
        )
        upper_bounds = eigenvalues + 3.0 * noise_level + 1e-3
        # Count the directions that the data fills: about 1 far above the noise, and 0 far below.
        n_effective = (eigenvalues / upper_bounds).sum()
        # Whitening multiplies the eigenvalues by these factors, after which they add up to 1.
        factors = 1.0 / (upper_bounds * n_effective)

        # The penalty grows in the directions in which the gradients' noise drowns their signal.
        signal_to_noise = self._rho * n_people * self._information(state) * eigenvalues * factors
        penalty = (0.25 + 0.5 / signal_to_noise) * state.mean_squared_norm * factors
        from_eigenvalues = partial(_compose_matrix, eigenvectors)
        # Start from the intercept-only model, in whitened coordinates. Feature 0 is the constant.
        intercept = math.log(state.y_mean / (1.0 - state.y_mean)) if self._is_logistic else 0.0
        inverse_whitening = from_eigenvalues(1.0 / np.sqrt(factors))
        intercept_only = inverse_whitening[0] * intercept
        return replace(
            state,
            whiten=Whiten(state.features, query.radius, from_eigenvalues(np.sqrt(factors))),
            moments=from_eigenvalues(eigenvalues * factors),
            penalty=from_eigenvalues(penalty),
            n_effective=float(n_effective),
            iterates=[intercept_only, intercept_only],  # Momentum needs two.
        )

    def _clip(self, state: PrivateState, query: GradientNorms, answer: Sums) -> PrivateState:
        """Choose the clip norm from a histogram of gradient norms, unless it is all noise."""
        # Only bins that have an upper edge in `NORM_EDGES`, and stand out from the noise, count.
        occupied = np.flatnonzero(answer[: len(NORM_EDGES)] > 4.0 * query.noise_std)
        if not len(occupied):
            return state
        cumulative = np.cumsum(answer[occupied])
        median_bin = occupied[np.searchsorted(cumulative, cumulative[-1] / 2.0)]
        median_norm, largest_norm = NORM_EDGES[[median_bin, occupied[-1]]].tolist()
        # Neighboring edges differ by a factor of sqrt(2), so this leaves a margin of one bin.
        return replace(state, clip_norm=math.sqrt(2.0) * largest_norm, median_norm=median_norm)

    def _descend(self, state: PrivateState, query: Gradient, answer: Sums) -> PrivateState:
        """Take a step from the look-ahead point, scaled by an estimate of the Hessian."""
        look_ahead = query.iterate.coef
        # The penalty pulls towards the first iterate. The answer is the loss's negative gradient.
        gradient = state.penalty @ (look_ahead - state.iterates[0]) - query.read(answer)
        if self._is_logistic:
            change = gradient - state.gradient
            changes = _CHANGE_DECAY * state.gradient_changes + np.outer(change, change)
            state = replace(state, gradient=gradient, gradient_changes=changes)
            hessian = _estimate_logistic_hessian(state, query)
        else:
            # Whitening has made the Hessian of least squares roughly a multiple of the identity.
            hessian = state.n_people / state.n_effective * np.eye(len(look_ahead))
        step = np.linalg.solve(hessian + state.penalty, gradient)
        return replace(state, iterates=[*state.iterates, look_ahead - step])

    def _calibrate(self, state: PrivateState, query: Residuals, answer: Sums) -> PrivateState:
        """Move the predicted rate to the observed one, as far as the noise lets us trust it.

        Noise in the log-odds raises a small probability more than it lowers it. Each iterate makes
        up for that with a lower intercept, so their average predicts too few cases.
        """
        missed_rate = query.read(answer) / state.n_people
        predicted_rate = np.clip(state.y_mean - missed_rate, 0.0, 1.0)
        shift = np.clip(logit(state.y_mean) - logit(predicted_rate), -1.0, 1.0)
        # Dividing by y_std**2 = p * (1 - p) converts the noise of a rate p to that of its log-odds.
        shift_std = query.noise_std / SENSITIVITY / (state.n_people * state.y_std**2)
        reliability = _INTERCEPT_ERROR**2 / (_INTERCEPT_ERROR**2 + shift_std**2)
        return replace(state, intercept_shift=float(reliability * shift))


def _denoise_eigenvalues(noisy: Array, noise_level: float, trace: float) -> Array:
    """Estimate the eigenvalues that a symmetric matrix had before noise was added to it.

    Noise alone gives eigenvalues of up to twice ``noise_level``. It moves a larger eigenvalue t to
    t + noise_level^2 / t (the spiked Wigner model), which we solve for t. The other eigenvalues
    share what is left of the ``trace``.
    """
    is_significant = noisy > 2.0 * noise_level
    root = np.sqrt(np.maximum(noisy**2 - 4.0 * noise_level**2, 0.0))
    values = np.where(is_significant, (noisy + root) / 2.0, 0.0)
    unexplained = (trace - values.sum()) / max((~is_significant).sum(), 1)
    values[~is_significant] = np.clip(unexplained, noise_level / 10.0, noise_level)
    return values


def _estimate_logistic_hessian(state: PrivateState, query: Gradient) -> Array:
    """Return a generous estimate of the Hessian, from the gradients that were already paid for.

    If a class is rare, the curvature is tiny in most directions, but far larger in those where its
    cases gather. Steps that are too long there make the gradient oscillate. We damp the directions
    in which it changes, much as full-matrix AdaGrad does (Duchi, Hazan & Singer 2011).
    """
    n_per_direction = state.n_people / state.n_effective
    curvature_at_mean_rate = n_per_direction * state.y_std**2
    noise_std = query.noise_std * query.clip_norm / SENSITIVITY
    squared_changes, directions = np.linalg.eigh(np.asarray(state.gradient_changes))
    damping = np.sqrt(np.maximum(squared_changes, 0.0) / state.n_effective) / _MAX_LOGIT_STEP
    curvatures = curvature_at_mean_rate + _NOISE_DAMPING * noise_std + damping
    # The second derivative of the log loss is at most 1 / 4, so 1 / 3 is always enough.
    return _compose_matrix(directions, np.minimum(curvatures, n_per_direction / 3.0))


def _compose_matrix(eigenvectors: Array, eigenvalues: Array) -> Array:
    # Unlike the eigenvectors, this matrix is almost the same under another LAPACK, so the recorded
    # answers keep their meaning when a fit is resumed on another machine.
    matrix: Array = (eigenvectors * eigenvalues) @ eigenvectors.T
    return matrix
