"""Newton's method for all penalties and folds of a cross-validation at once.

There is one model per penalty and training set. A round evaluates the loss and its derivatives on
each fold, at a few coefficient vectors that all models share (the *shared points*). Any model can
take a Newton step from a shared point: it adds up the derivatives of its training folds, and adds
those of its own penalty. With an L1 penalty, this is a proximal Newton step. Further points are
evaluated only for models whose estimated optimality gap is still too large. A final round scores
the models on their validation folds.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cache, cached_property
from typing import Any, NamedTuple, TypeVar, cast

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._engine.query import Query, Step
from dask_dml._engine.solver import MAX_ITER, Solver, State, check_convergence
from dask_dml._engine.solvers.gap import newton_direction, relative_gap
from dask_dml._engine.solvers.l1_quadratic import l1_change, minimize_model
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.solvers.protocol import Evaluation, is_negligible
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError
from dask_dml.linear_model._objective.folds import (
    FoldEncoder,
    FoldMetric,
    FoldRequest,
    FoldSums,
    LeaveOneOutRequest,
    ValidationRequest,
)
from dask_dml.linear_model._objective.problem import Problem

_LARGEST_ANSWER_BYTES = 64_000_000  # limit on the size of the sums that one round returns
_TINY = float(np.finfo(np.float64).tiny)
_HESSIAN_ROWS_PER_COORDINATE = 500  # a subsampled Hessian uses at least this many
# A rejected step is multiplied by this factor, until it is too short to be worth trying.
_BACKTRACKING_FACTOR = 0.3
_MIN_STEP = 1e-6

_Values = TypeVar("_Values", float, Array)  # a number for one model, or an array for several


class TrainingSet(NamedTuple):
    """The folds of one training split, and the problems to solve on them."""

    folds: tuple[int, ...]
    # One objective per penalty. All must have the same loss and center the features alike.
    problems: Sequence[Problem]
    # If the features are to be standardized on this training set alone, these are their standard
    # deviations in it, shape (q,). The penalty then applies to the coefficients times `scale`.
    scale: Array | None = None


class _ModelStep(NamedTuple):
    """The next step of one model; `JointState` describes the fields."""

    direction: Array
    step: float
    value: float
    decrease: float
    gap: float
    is_settled: bool


class _QuadraticMinimum(NamedTuple):
    """The minimum of the local quadratic approximation of a model's objective."""

    direction: Array  # the step that leads there, shape (K, q)
    decrease: float  # predicted decrease of the objective
    length2: float  # the step's squared length in the Hessian norm
    rounding_gap: float  # the optimality gap that may remain because of rounding errors


@dataclass(frozen=True)
class JointState:
    """The state of m models. Every array except `gram` has a first axis of length m."""

    # Each model's best evaluated coefficients so far, for the centered features, shape (m, K, q).
    theta: Array
    direction: Array  # each model's Newton direction from `theta`
    step: Array  # each model's step size along `direction`
    value: Array  # each model's objective at `theta`; inf before the first round
    decrease: Array  # how much each model's next step is predicted to lower its objective
    # Each model's estimated relative optimality gap after its next step. It is nan if the step is
    # too long for a reliable estimate.
    gap: Array
    is_settled: NDArray[np.bool_]  # whether the model has converged up to rounding
    # True for a model that did not improve at any of the points evaluated for other models. The
    # next round must then evaluate this model's own `trial` point.
    is_alone: NDArray[np.bool_]
    # The Hessian of the loss over all rows, at one of the latest evaluated points. It defines the
    # norm in which distances between coefficient vectors are measured. Shape (K * q, K * q).
    gram: Array
    n_iter: NDArray[np.intp]

    def update_model(self, number: int, theta: Array, step: _ModelStep) -> None:
        """Set the coefficients of model `number` to `theta`, in place, and store its next step."""
        self.theta[number] = theta
        self.is_alone[number] = False
        for name, value in step._asdict().items():
            getattr(self, name)[number] = value
        self.n_iter[number] += 1

    def reject_step(self, number: int) -> None:
        """Record, in place, that model `number` is no better at its own trial point.

        Its step is shortened, unless no further progress is possible; the model is then settled.
        """
        was_reliable = np.isfinite(self.gap[number])  # Only short steps have an estimated gap.
        if was_reliable:
            # So short a step can fail only through rounding errors.
            self.is_settled[number] = True
        else:
            self.step[number] *= _BACKTRACKING_FACTOR
            self.is_settled[number] = self.step[number] < _MIN_STEP

    @property
    def trial(self) -> Array:
        """Each model's coefficients after its next step, shape (m, K, q).

        For a model that has converged, these are its final coefficients.
        """
        return np.asarray(self.theta + self.step[:, None, None] * self.direction)

    def get_unsolved_mask(self, tol: float, max_iter: float = np.inf) -> NDArray[np.bool_]:
        """Return a mask of the models that need another round, given `tol` and `max_iter`."""
        models = zip(self.gap, self.n_iter, self.is_settled, strict=True)
        # `n_iter` counts the starting point as a step, so subtract 1.
        reasons_to_stop = [
            check_convergence(gap, tol, n_iter - 1, max_iter, is_exact=is_settled)
            for gap, n_iter, is_settled in models
        ]
        return np.array([not reason for reason in reasons_to_stop])


@dataclass(frozen=True, kw_only=True)
class GridState(State):
    """State of `JointNewton`."""

    joint: JointState
    scores: Array  # validation scores, shape (n_folds, n_penalties); empty until the last round

    @property
    def best(self) -> int:
        """Index of the penalty with the highest mean validation score; the first one wins a tie."""
        return int(np.argmax(self.scores.sum(axis=0)))


@dataclass(frozen=True, eq=False)
class JointNewton(Solver[GridState]):
    """Fits the models of all penalties and folds together, then scores them in one round.

    There is one model per penalty and training set. The models of training set k are scored on
    fold k. By default, training set k consists of all other folds.

    The last training set contains all rows and is not scored. Its solutions lie close to those of
    all other training sets, so they are good starting points for the other models' Newton steps.

    ``n_folds=1`` means leave-one-out cross-validation of the models fitted on all rows. Only least
    squares supports it.

    The training history records one objective value per round. This is the objective on all rows,
    for the middle entry of `problems`, or for the best penalty in the last round.
    """

    # One objective per penalty. All must have the same loss and rows, and center features alike.
    problems: Sequence[Problem]
    n_folds: int
    encoder: FoldEncoder
    first: Array  # initial coefficients, shape (K, q)
    metric: FoldMetric
    tol: float  # tolerance on the relative optimality gap of the models that are scored
    max_iter: int  # maximum number of steps per model
    own_sets: Sequence[TrainingSet] = ()

    @cached_property
    def training_sets(self) -> Sequence[TrainingSet]:
        """The training sets, of which the last contains all rows."""
        if self.own_sets:
            return self.own_sets
        all_folds = tuple(range(self.n_folds))
        sets = []
        if self.n_folds > 1:
            for held_out in all_folds:
                others = tuple(fold for fold in all_folds if fold != held_out)
                sets.append(TrainingSet(others, self.problems))
        sets.append(TrainingSet(all_folds, self.problems))
        return sets

    @cached_property
    def models(self) -> NDArray[np.intp]:
        """The index of each model, shape (n_penalties, n_training_sets)."""
        shape = len(self.problems), len(self.training_sets)
        return np.arange(shape[0] * shape[1]).reshape(shape)

    @property
    def whole(self) -> NDArray[np.intp]:
        """Indices of the models that are trained on all rows, shape (n_penalties,)."""
        return self.models[:, -1]

    @property
    def scored(self) -> NDArray[np.intp]:
        """Indices of the models that are scored, shape (n_scored, n_penalties)."""
        # The set of all rows is scored only if there is no other, in leave-one-out validation.
        n_scored = max(len(self.training_sets) - 1, 1)
        return self.models[:, :n_scored].T

    def best_point(self, state: GridState) -> Array:
        """Return the model fitted on all rows with the best penalty, as a flat, scaled vector."""
        theta = state.joint.trial[self.whole[state.best]]
        return self.problems[state.best].to_point(theta)

    def start(self) -> GridState:
        n_models = self.models.size
        theta = self.first
        joint = JointState(
            theta=np.repeat(theta[None], n_models, axis=0),
            direction=np.zeros((n_models, *theta.shape)),
            step=np.ones(n_models),
            value=np.full(n_models, np.inf),
            decrease=np.zeros(n_models),
            gap=np.full(n_models, np.nan),
            is_settled=np.zeros(n_models, dtype=bool),
            is_alone=np.zeros(n_models, dtype=bool),
            gram=np.zeros((theta.size, theta.size)),
            n_iter=np.zeros(n_models, dtype=np.intp),
        )
        return GridState(joint=joint, scores=np.empty((0, 0)))

    def steps(self, state: GridState) -> Sequence[Step]:
        return (self.encoder,)

    def ask(self, state: GridState) -> Query[Any]:
        """Ask for each fold's loss, gradient and Hessian at a few coefficient vectors.

        Once no model needs another step, ask for the validation scores instead.
        """
        joint = state.joint
        scored_models = np.sort(self.scored.ravel())
        is_unsolved = joint.get_unsolved_mask(self.tol, self.max_iter)
        unsolved_models = scored_models[is_unsolved[scored_models]]
        problem = self.problems[0]  # All have the same loss and center.
        if not len(unsolved_models):
            if self.n_folds == 1:
                return self.leave_one_out(joint)
            return ValidationRequest.create(
                self.metric,
                theta=joint.trial[self.scored],
                center=problem.center,
                n_rows=problem.summary.n_rows,
            )
        points, gram_fraction = self._plan(joint, unsolved_models)
        requests = (
            Request(problem.loss, theta, problem.center, order=2, gram_fraction=gram_fraction)
            for theta in points
        )
        return FoldRequest(tuple(requests), self.n_folds)

    def tell(self, state: GridState, query: Query[Any], answer: Any) -> GridState:
        """Move the models after a training round, or record the scores after the last round."""
        if isinstance(query, FoldRequest):
            return self._advance(state, query, answer)
        return self._record_scores(state, answer)

    def _advance(self, state: GridState, query: FoldRequest, answer: FoldSums) -> GridState:
        joint = self._move_models(state.joint, query, answer)
        if not np.all(np.isfinite(joint.value[self.scored])):
            raise FitError(
                "the objective is not finite at the starting point: rescale X, y or "
                "sample_weight, because their sums overflow"
            )
        # The history shows the objective of the middle penalty on all rows.
        middle_model = self.whole[len(self.whole) // 2]
        value = float(joint.value[middle_model])
        return replace(state, joint=joint, value=value, n_iter=int(joint.n_iter.max()))

    def _record_scores(self, state: GridState, answer: Any) -> GridState:
        joint = state.joint
        state = replace(state, scores=self.metric.value(answer))
        best_model = self.whole[state.best]
        is_solved = not joint.get_unsolved_mask(self.tol)[self.scored].any()
        # Any model that is still unsolved has run out of iterations.
        reason = check_convergence(is_exact=is_solved, obstacle=MAX_ITER)
        return replace(
            state, value=float(joint.value[best_model] - joint.decrease[best_model]), reason=reason
        )

    def _move_models(
        self, state: JointState, request: FoldRequest, fold_sums: FoldSums
    ) -> JointState:
        """Move every unsolved model to the best evaluated point, and compute its next step."""
        points = np.stack([at_point.theta for at_point in request.requests])
        gram_fraction = request.requests[0].gram_fraction
        trial = state.trial
        moved = deepcopy(state)

        @cache
        def training_sums(point_index: int, set_index: int) -> Statistics:
            """Return the loss and derivatives of training set `set_index` at one point."""
            return fold_sums[point_index].add_folds(self.training_sets[set_index].folds)

        n_sets = self.models.shape[1]

        def find_improvement(model: int) -> tuple[Array, _ModelStep] | None:
            """Return the model's best point and the step from it, or None if it is no better."""
            # There is one model for each pair of a penalty and a training set.
            penalty_index, set_index = divmod(model, n_sets)
            _, problems, scale = self.training_sets[set_index]
            problem = problems[penalty_index]
            thetas = problem.remove_shifts(points)
            losses = np.array(
                [training_sums(index, set_index).loss for index in range(len(points))]
            )
            values = problem.multiplier * losses + _compute_penalties(problem, thetas, scale)
            best_index = int(np.argmin(np.where(np.isfinite(values), values, np.inf)))
            if not np.isfinite(values[best_index]):
                return None
            step = self._step(
                problem,
                thetas[best_index],
                near=trial[model],
                sums=training_sums(best_index, set_index),
                fraction=gram_fraction,
                scale=scale,
            )
            # Near the optimum, the gap after a step is a better guide than the objective.
            is_better = step.value < state.value[model] or step.gap < state.gap[model]
            return (thetas[best_index], step) if is_better else None

        for model in np.flatnonzero(state.get_unsolved_mask(self.tol)).tolist():
            if improvement := find_improvement(model):
                theta, next_step = improvement
                moved.update_model(model, theta, next_step)
                continue
            was_trial_evaluated = (points == trial[model]).all(axis=(1, 2)).any()
            if was_trial_evaluated:
                moved.reject_step(model)
            else:
                moved.is_alone[model] = True  # Its trial point must be evaluated next.
        # The last training set has all rows. Its Hessian measures distances between points.
        return replace(moved, gram=np.asarray(training_sums(0, n_sets - 1).gram))

    def leave_one_out(self, state: JointState) -> LeaveOneOutRequest:
        """Build the query that computes every penalty's leave-one-out score in closed form."""
        first_problem = self.problems[0]
        # With a single training set, each model belongs to one penalty. It has a single output.
        theta = state.trial[:, 0]
        gram = state.gram
        center = first_problem.center
        intercept_leverage = 0.0
        intercepts = np.zeros(len(theta))
        coef = theta
        if first_problem.fit_intercept:
            # The closed form treats the intercept separately, which requires feature means of
            # exactly zero. So subtract any mean that remains after centering by `center`.
            total_weight = gram[-1, -1]
            remaining_mean = gram[:-1, -1] / total_weight
            gram = gram[:-1, :-1] - total_weight * np.outer(remaining_mean, remaining_mean)
            coef = theta[:, :-1]
            center = center + remaining_mean
            intercept_leverage = 1.0 / total_weight
            intercepts = theta[:, -1] + coef @ remaining_mean
        eigenvalues, basis = scipy.linalg.eigh(gram)
        alphas = np.array(
            [problem.penalty.strength / problem.multiplier for problem in self.problems]
        )
        inverse_eigenvalues = 1.0 / (np.maximum(eigenvalues, 0.0) + alphas[:, None])
        return LeaveOneOutRequest(
            metric=self.metric,
            center=center,
            basis=basis,
            inverse=inverse_eigenvalues,
            coefficients=coef @ basis,
            intercepts=intercepts,
            least_leverage=intercept_leverage,
        )

    def _step(
        self,
        problem: Problem,
        theta: Array,
        near: Array,
        sums: Statistics,
        fraction: float,
        scale: Array | None,
    ) -> _ModelStep:
        """Compute a model's Newton step from `theta`, and estimate the optimality gap after it.

        `near` is an initial guess of the point after the step. The Hessian in `sums` used
        `fraction` of the rows. `scale` standardizes the features on this training set, if given. It
        comes on top of `problem.scale`, which converts coefficients to the solver's coordinates.
        """
        scaled_sums = sums
        if scale is not None:
            theta = theta * scale
            near = near * scale
            scaled_sums = _standardize(sums, scale)
        evaluation = problem.evaluation(problem.to_point(theta), scaled_sums)
        value = evaluation.value
        minimum = _minimize_approximation(problem, theta, near, evaluation)
        full_step = _ModelStep(
            direction=minimum.direction if scale is None else minimum.direction / scale,
            step=1.0,
            value=value,
            decrease=minimum.decrease,
            gap=np.nan,
            is_settled=is_negligible(value, minimum.decrease),
        )
        if minimum.decrease > value:
            # The objective is never negative, so a step that predicts a negative value is too long.
            return full_step._replace(step=value / minimum.decrease, decrease=0.0)
        gap_after = self._estimate_gap(minimum, sums, problem.multiplier, fraction)
        return full_step._replace(
            gap=relative_gap(value, gap=minimum.decrease, gap_after=gap_after)
        )

    def _estimate_gap(
        self, minimum: _QuadraticMinimum, sums: Statistics, multiplier: float, fraction: float
    ) -> float:
        """Estimate the absolute gap at `minimum`, whose Hessian used `fraction` of the rows.

        The result is inf if the step is too long for a reliable estimate.
        """
        # Names that end in 2 are squares. Like `sums`, they do not include the loss's multiplier.
        decrement2 = minimum.length2 / multiplier
        score_change2 = float(self._score_change2(decrement2, cast("Array", sums.gram)))
        gap = _gap_after(score_change2, decrement2)
        if fraction < 1.0:
            sampling_error2 = _sampling_error2(minimum.direction.size, fraction * sums.n_rows)
            gap += 0.5 * decrement2 * sampling_error2
        is_reliable = score_change2 <= 1.0
        return multiplier * float(gap) + minimum.rounding_gap if is_reliable else np.inf

    @cached_property
    def _mean_squares(self) -> Array:
        """Weighted mean squares of the centered features and the intercept column, shape (q,)."""
        first = self.problems[0]
        return first.term_squares / first.summary.weight

    def _score_change2(self, decrement2: _Values, gram: Array) -> _Values:
        """Estimate the squared change in the raw predictions that a Newton step causes.

        `decrement2` is the step's squared Newton decrement, ``lambda^2``.

        The loss's third derivative is at most its second derivative times the self-concordance
        constant. So the error of a step, in the Hessian norm, is at most
        ``sqrt(sum_i h_i delta_i^4) / 2``. Here h_i is the second derivative of row i, and delta_i
        is the change in its raw prediction. If these changes have kurtosis k, the bound equals
        ``sqrt(k) lambda^2 / sqrt(sum_i h_i) / 2``. The result is therefore
        ``k lambda^2 / sum_i h_i``, times the square of the self-concordance constant.
        """
        # Normally distributed changes have a kurtosis of 3. Use more, to allow for outliers.
        kurtosis = 10.0
        concordance = self.problems[0].loss.self_concordance
        # A diagonal entry over its feature's mean square estimates sum_i h_i of its output.
        diagonals = np.diagonal(gram).reshape(-1, len(self._mean_squares))
        is_used = self._mean_squares > 0.0
        curvature_by_output = (diagonals[:, is_used] / self._mean_squares[is_used]).mean(axis=1)
        least_curvature = max(float(curvature_by_output.min()), _TINY)
        return concordance**2 * kurtosis * decrement2 / least_curvature

    def _plan(self, state: JointState, models: NDArray[np.intp]) -> tuple[list[Array], float]:
        """Choose the points to evaluate next for the unsolved `models`.

        A model's *trial point* is its coefficient vector after its next step. Trial points are
        picked greedily until every model is covered, or the result would be too large to send. A
        point covers a model in any of these cases:

        - it is the model's own trial point;
        - one Newton step from it is likely to make the model converge;
        - it is no further from the model's trial point than the estimated error of that point.

        Returns the points, and the fraction of the rows to use for the Hessian. That fraction is
        large enough for the sampling error to be smaller than the error of the steps themselves.
        """
        trial = state.trial
        n_rows = self.problems[0].summary.n_rows
        d = trial[0].size
        # One Newton step solves a quadratic problem exactly, so its Hessian is never subsampled.
        is_quadratic = self.problems[0].loss.is_quadratic
        min_fraction = 1.0 if is_quadratic else _HESSIAN_ROWS_PER_COORDINATE * d / n_rows
        if not np.all(np.isfinite(state.value[models])):
            # Before the first round, all models are at the same point.
            return [trial[models[0]]], _round_up_fraction(min_fraction)

        n_sets = self.models.shape[1]
        penalty_indices = models // n_sets
        multiplier = np.array([self.problems[penalty].multiplier for penalty in penalty_indices])
        # Allow for gap estimates that are too low by a factor of four.
        allowed_gap = 0.25 * self.tol * np.abs(state.value[models]) / multiplier
        # A name that ends in 2 is a square. Lengths are measured in the Hessian norm.
        step_length2 = self._squared_norms(
            state, state.step[models, None, None] * state.direction[models]
        )
        # `_gap_after` explains the error of a step. Here it is capped at half the step's length.
        capped_change2 = np.minimum(self._score_change2(step_length2, state.gram), 1.0)
        trial_error2 = 0.25 * capped_change2 * step_length2

        # The models trained on all rows are also candidates for evaluation, because their solutions
        # lie in the middle of the per-fold solutions.
        candidates = np.unique([*models, *self.whole[penalty_indices]])
        # These matrices have a row for each candidate, and a column for each model.
        covers = np.empty((len(candidates), len(models)), dtype=bool)
        distance2 = np.empty(covers.shape)
        # A model that did not improve at the others' points must have its own evaluated.
        may_share = ~state.is_alone[models]
        for row, candidate in enumerate(candidates):
            distance2[row] = self._squared_norms(state, trial[models] - trial[candidate])
            converges = self._predict_gaps(distance2[row], state.gram) <= allowed_gap
            is_close = converges | (distance2[row] <= trial_error2)
            covers[row] = (is_close & may_share) | (models == candidate)
        point_nbytes = state.gram.nbytes * self.n_folds
        chosen = _cover_greedily(covers, max_rows=max(_LARGEST_ANSWER_BYTES // point_nbytes, 1))
        points = [trial[candidates[row]] for row in chosen]

        # Each model's next step starts at about the nearest chosen point.
        next_length2 = distance2[chosen].min(axis=0) + trial_error2
        fraction = self._needed_gram_fraction(next_length2, allowed_gap, state.gram)
        return points, _round_up_fraction(max(fraction, min_fraction))

    def _predict_gaps(self, length2: Array, gram: Array) -> Array:
        """Estimate the gaps that remain after Newton steps of these squared lengths."""
        return _gap_after(self._score_change2(length2, gram), length2)

    def _needed_gram_fraction(self, length2: Array, allowed_gap: Array, gram: Array) -> float:
        """Return the fraction of rows that a Hessian needs for steps of these squared lengths.

        Sampling may add `allowed_gap` to a model's gap, or as much as an exact step would leave.
        """
        tolerable_gap = np.maximum(allowed_gap, self._predict_gaps(length2, gram))
        n_rows = self.problems[0].summary.n_rows
        sampling_gap = 0.5 * length2 * _sampling_error2(len(gram), n_rows)  # at a fraction of 1
        fractions = sampling_gap / np.maximum(tolerable_gap, _TINY)
        return float(fractions.max())

    def _squared_norms(self, state: JointState, steps: Array) -> Array:
        """Return the squared Hessian norm of each of the m steps in `steps`, shape (m, K, q)."""
        flat = steps.reshape(len(steps), -1)
        return np.asarray(np.einsum("ij,ij->i", flat @ state.gram, flat))


def _cover_greedily(covers: NDArray[np.bool_], max_rows: int) -> list[int]:
    """Pick up to `max_rows` rows, so that each column is True in one of them if possible.

    Each pick is the row that covers most of the columns that are still uncovered.
    """
    covers = covers.copy()
    chosen: list[int] = []
    while covers.any() and len(chosen) < max_rows:
        best = int(covers.sum(axis=1).argmax())
        chosen.append(best)
        covers[:, covers[best]] = False
    return chosen


def _compute_penalties(problem: Problem, thetas: Array, scale: Array | None) -> Array:
    """Return the penalty of each of `thetas`, which has shape (n, K, q).

    If the training set divides its features by `scale`, the penalty applies to the coefficients of
    those scaled features.
    """
    if scale is not None:
        thetas = thetas * scale
    coefs = thetas[..., :-1] if problem.fit_intercept else thetas
    return np.array([problem.penalty.value(coef) for coef in coefs])


def _standardize(sums: Statistics, scale: Array) -> Statistics:
    """Return the derivatives for features that are divided by `scale`, shape (q,)."""
    n_outputs = len(sums.gradient)
    tiled = np.tile(scale, n_outputs)
    gram = cast("Array", sums.gram) / np.outer(tiled, tiled)
    return replace(sums, gradient=sums.gradient / scale, gram=gram)


def _minimize_approximation(
    problem: Problem, theta: Array, near: Array, evaluation: Evaluation
) -> _QuadraticMinimum:
    """Minimize the objective's quadratic approximation at `theta`, given the guess `near`.

    Without an L1 penalty, this is one Newton step. With one, it is a search that starts at `near`.
    """
    point = problem.to_point(theta)
    gradient = evaluation.gradient
    if not problem.penalty.absolute:
        is_quadratic = problem.loss.is_quadratic
        # If a quadratic has several minimizers, `point` serves to find the one of minimum norm.
        scaled_step, rounding_gap = newton_direction(
            evaluation, is_quadratic, point if is_quadratic else None, problem.norm_weights
        )
        decrement2 = max(float(-(gradient @ scaled_step)), 0.0)
        direction = problem.to_theta(scaled_step)
        return _QuadraticMinimum(direction, 0.5 * decrement2, decrement2, rounding_gap)

    hessian = cast("Array", evaluation.hessian)
    l1_weights = problem.absolute_weights
    start = problem.to_point(near)
    minimum = minimize_model(hessian, gradient - hessian @ point, l1_weights, start)
    scaled_step = minimum - point
    length2 = max(float(scaled_step @ hessian @ scaled_step), 0.0)
    slope = float(gradient @ scaled_step) + l1_change(l1_weights, point, minimum)
    decrease = max(-slope - 0.5 * length2, 0.0)
    # This order of operations ensures that coefficients that become zero are exactly zero.
    direction = problem.to_theta(minimum) - theta
    return _QuadraticMinimum(direction, decrease, length2, rounding_gap=0.0)


def _sampling_error2(n_coordinates: int, n_rows: float) -> float:
    """Estimate the squared relative error of a Newton step that uses a subsampled Hessian."""
    return 4.0 * n_coordinates / n_rows


def _round_up_fraction(fraction: float) -> float:
    """Return 1 if `fraction` is at least 0.5, and `fraction` otherwise.

    A subsample of half the rows or more costs nearly as much as all rows.
    """
    return fraction if fraction < 0.5 else 1.0


def _gap_after(change2: _Values, decrement2: _Values) -> _Values:
    """Estimate the optimality gap that remains after a Newton step.

    `change2` is the squared change in the raw predictions, and `decrement2` is the squared Newton
    decrement. The step's squared error in the Hessian norm is ``change2 * decrement2 / 4``, and the
    gap is half of that.
    """
    return change2 * decrement2 / 8.0
