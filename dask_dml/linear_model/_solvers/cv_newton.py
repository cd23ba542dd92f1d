"""Newton's method for all penalties and folds of a cross-validation at once.

There is one model per penalty and training set. A round evaluates the loss and its derivatives on
each fold at a few *shared points*. Any model can take a Newton step from such a point, by adding up
the sums of its training folds and its own penalty. With an L1 penalty, this is a proximal Newton
step. Further points are evaluated only for models whose estimated gap is still too large. A final
round scores the models on their validation folds.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cache, cached_property
from typing import Any, NamedTuple, cast

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._engine.query import Query, Step
from dask_dml._engine.solver import MAX_ITER, Solver, State, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.block_sums import Statistics
from dask_dml.linear_model._objective.folds import (
    FoldEncoder,
    FoldRequest,
    FoldSums,
    LeaveOneOutRequest,
    Metric,
    ValidationRequest,
)
from dask_dml.linear_model._objective.problem import Evaluation, Problem
from dask_dml.linear_model._objective.request import Request
from dask_dml.linear_model._solvers.executor_wrappers import NotFiniteError
from dask_dml.linear_model._solvers.gap import newton_direction, relative_gap
from dask_dml.linear_model._solvers.protocol import is_negligible
from dask_dml.linear_model._solvers.proximal import minimise_model

_LARGEST_ANSWER_BYTES = 64_000_000  # limit on the size of the sums that one round returns
_TINY = float(np.finfo(np.float64).tiny)


class TrainingSet(NamedTuple):
    """The folds of one training split, and the problems to solve on them."""

    folds: tuple[int, ...]
    problems: Sequence[Problem]  # one per penalty, all with the same loss and centring
    # Set if the features were standardised on this training split alone, shape (q,). The penalty
    # then applies to ``theta * scale``, where `theta` holds the coefficients of centred features.
    scale: Array | None = None


class _Step(NamedTuple):
    """The next step of one model; `JointState` describes the fields."""

    direction: Array
    step: float
    value: float
    decrease: float
    left: float
    is_settled: bool


@dataclass(frozen=True)
class JointState:
    """The state of m models. Every array except `gram` has a first axis of length m."""

    theta: Array  # best evaluated points, as coefficients of centred features, shape (m, K, q)
    direction: Array  # Newton directions from `theta`
    step: Array  # step sizes along these directions
    value: Array  # objective values at `theta`; inf before the first round
    decrease: Array  # predicted decreases of the next steps
    left: Array  # estimated relative gaps after these steps; nan if a step is too long to tell
    is_settled: NDArray[np.bool_]  # whether the model has converged up to rounding
    # Whether the shared points did not improve the model, so its own `trial` must be evaluated.
    is_alone: NDArray[np.bool_]
    # Hessian of the total loss at a nearby point, shape (K * q, K * q). Distances between points
    # are measured in its norm.
    gram: Array
    n_iter: NDArray[np.intp]

    def update_model(self, number: int, theta: Array, step: _Step) -> None:
        """Move one model to a point, in place, and record its next step from there."""
        self.theta[number], self.is_alone[number] = theta, False
        for name, value in step._asdict().items():
            getattr(self, name)[number] = value
        self.n_iter[number] += 1

    @property
    def trial(self) -> Array:
        """Each model's point after its next step, shape (m, K, q); final for a solved model."""
        return np.asarray(self.theta + self.step[:, None, None] * self.direction)

    def get_unsolved_mask(self, tol: float, max_iter: float = np.inf) -> NDArray[np.bool_]:
        """Return a mask of the models that need another round, given `tol` and `max_iter`."""
        models = zip(self.left, self.n_iter, self.is_settled, strict=True)
        # `n_iter` counts the starting point as a step, so subtract 1.
        reasons = [
            check_convergence(left, tol, n_iter - 1, max_iter, is_exact=is_settled)
            for left, n_iter, is_settled in models
        ]
        return np.array([not reason for reason in reasons])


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
    all other training sets, so they are good points for the other models to step from.

    ``n_folds=1`` means leave-one-out cross-validation of the models fitted on all rows. Only least
    squares supports it.

    The history records the objective on all rows for the penalty in the middle of `problems`. The
    last round records the objective for the best penalty instead.
    """

    problems: Sequence[Problem]  # one per penalty, all with the same loss, rows and centring
    n_folds: int
    encoder: FoldEncoder
    first: Array  # initial coefficients, shape (K, q)
    metric: Metric
    tol: float  # tolerance on the relative gap of the scored models
    max_iter: int  # maximum number of steps per model
    own_sets: Sequence[TrainingSet] = ()

    @cached_property
    def training_sets(self) -> Sequence[TrainingSet]:
        """The training sets, of which the last contains all rows."""
        every = tuple(range(self.n_folds))
        held_out = every if self.n_folds > 1 else ()
        others = [tuple(fold for fold in every if fold != k) for k in held_out]
        return self.own_sets or [TrainingSet(folds, self.problems) for folds in (*others, every)]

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
        return self.models[:, : max(self.models.shape[1] - 1, 1)].T

    def best_point(self, state: GridState) -> Array:
        """Return the current solution on all rows for the best penalty, in solver coordinates."""
        theta = state.joint.trial[self.whole[state.best]]
        return np.asarray((theta * self.problems[state.best].scale).ravel())

    def start(self) -> GridState:
        m, theta = self.models.size, self.first
        joint = JointState(
            theta=np.repeat(theta[None], m, axis=0),
            direction=np.zeros((m, *theta.shape)),
            step=np.ones(m),
            value=np.full(m, np.inf),
            decrease=np.zeros(m),
            left=np.full(m, np.nan),
            is_settled=np.zeros(m, dtype=bool),
            is_alone=np.zeros(m, dtype=bool),
            gram=np.zeros((theta.size, theta.size)),
            n_iter=np.zeros(m, dtype=np.intp),
        )
        return GridState(joint=joint, scores=np.empty((0, 0)))

    def steps(self, state: GridState) -> Sequence[Step]:
        return (self.encoder,)

    def ask(self, state: GridState) -> Query[Any]:
        """Ask for the sums at a few shared points, or for the scores once all models are done."""
        joint, scored = state.joint, np.sort(self.scored.ravel())
        unsolved = scored[joint.get_unsolved_mask(self.tol, self.max_iter)[scored]]
        first = self.problems[0]
        if not len(unsolved):
            if self.n_folds == 1:
                return self.leave_one_out(joint)
            return ValidationRequest(self.metric, joint.trial[self.scored], first.center)
        points, fraction = self._plan(joint, unsolved)
        asked = (Request(first.loss, at, first.center, 2, gram_fraction=fraction) for at in points)
        return FoldRequest(tuple(asked), self.n_folds)

    def tell(self, state: GridState, query: Query[Any], answer: Any) -> GridState:
        if isinstance(query, FoldRequest):
            joint = self._move_models(state.joint, query, answer)
            if not np.all(np.isfinite(joint.value[self.scored])):
                raise NotFiniteError(
                    "the objective is not finite at the starting point: rescale X, y or "
                    "sample_weight, because their sums overflow"
                )
            value = float(joint.value[self.whole[len(self.whole) // 2]])
            return replace(state, joint=joint, value=value, n_iter=int(joint.n_iter.max()))
        joint, state = state.joint, replace(state, scores=self.metric.value(answer))
        best = self.whole[state.best]
        is_solved = not joint.get_unsolved_mask(self.tol)[self.scored].any()
        reason = check_convergence(is_exact=is_solved, obstacle=MAX_ITER)
        return replace(state, value=float(joint.value[best] - joint.decrease[best]), reason=reason)

    def _move_models(
        self, state: JointState, request: FoldRequest, fold_sums: FoldSums
    ) -> JointState:
        """Move every unsolved model to the best evaluated point, and compute its next step."""
        points = np.stack([asked.theta for asked in request.requests])
        fraction = request.requests[0].gram_fraction
        trial, new = state.trial, deepcopy(state)

        @cache
        def training(point: int, rows: int) -> Statistics:
            """Return the sums of one training set at one of the points."""
            return fold_sums.answers[point].add_folds(self.training_sets[rows].folds)

        n_sets = self.models.shape[1]
        for number in np.flatnonzero(state.get_unsolved_mask(self.tol)).tolist():
            penalty, rows = divmod(number, n_sets)
            _, problems, scale = self.training_sets[rows]
            problem = problems[penalty]
            own = problem.remove_shifts(points)
            losses = np.array([training(at, rows).loss for at in range(len(points))])
            coef = own if scale is None else own * scale
            coef = coef[..., :-1] if problem.fit_intercept else coef
            penalties = np.array([problem.penalty.value(each) for each in coef])
            values = problem.multiplier * losses + penalties
            best = int(np.argmin(np.where(np.isfinite(values), values, np.inf)))
            step = None
            if np.isfinite(values[best]):
                sums = training(best, rows)
                step = self._step(problem, own[best], trial[number], sums, fraction, scale)
            # Accept the point if its objective is lower, or if the Newton step from it leaves a
            # smaller estimated gap. Near the optimum, that gap matters more than the objective.
            is_lower = step is not None and step.value < state.value[number]
            if step is not None and (is_lower or step.left < state.left[number]):
                new.update_model(number, own[best], step)
            elif not (points == trial[number]).all(axis=(1, 2)).any():
                new.is_alone[number] = True
            elif np.isfinite(state.left[number]):
                new.is_settled[number] = True
            else:
                new.step[number] *= 0.3
                new.is_settled[number] = new.step[number] < 1e-6
        return replace(new, gram=np.asarray(training(0, n_sets - 1).gram))

    def leave_one_out(self, state: JointState) -> LeaveOneOutRequest:
        """Build the request for closed-form leave-one-out scores from each penalty's solution."""
        first, theta, gram = self.problems[0], state.trial[:, 0], state.gram
        center, least, intercepts = first.center, 0.0, np.zeros(len(theta))
        coef = theta
        if first.fit_intercept:
            # The intercept decouples from the coefficients only if the feature means are exactly
            # zero, so subtract the mean that remains after the first centring.
            total = gram[-1, -1]
            shift = gram[:-1, -1] / total
            gram = gram[:-1, :-1] - total * np.outer(shift, shift)
            coef = theta[:, :-1]
            center, least, intercepts = center + shift, 1.0 / total, theta[:, -1] + coef @ shift
        eigenvalues, basis = scipy.linalg.eigh(gram)
        strengths = np.array([each.penalty.strength / each.multiplier for each in self.problems])
        inverse = 1.0 / (np.maximum(eigenvalues, 0.0) + strengths[:, None])
        return LeaveOneOutRequest(
            self.metric, center, basis, inverse, coef @ basis, intercepts, least
        )

    def _step(
        self,
        problem: Problem,
        theta: Array,
        near: Array,
        sums: Statistics,
        fraction: float,
        scale: Array | None,
    ) -> _Step:
        """Compute a model's Newton step from a point, and estimate the gap after it.

        `near` is an initial guess of the point after the step. See `TrainingSet` for `scale`.
        """
        own = sums
        if scale is not None:
            theta, near, each = theta * scale, near * scale, np.tile(scale, len(theta))
            gram = cast("Array", sums.gram) / np.outer(each, each)
            own = replace(sums, gradient=sums.gradient / scale, gram=gram)
        evaluation = problem.evaluation((theta * problem.scale).ravel(), own)
        value = evaluation.value
        direction, decrease, length2, rounding = _move_to_minimum(problem, theta, near, evaluation)
        direction = direction if scale is None else direction / scale
        is_rounding = is_negligible(value, decrease)
        if decrease > value:
            # The objective is never negative, so a step that predicts a negative value is too long.
            return _Step(direction, value / decrease, value, 0.0, np.nan, is_rounding)
        in_loss, sampling = length2 / problem.multiplier, 0.0
        change2 = float(self._score_change2(in_loss, cast("Array", sums.gram)))
        if fraction < 1.0:
            sampling = 0.5 * in_loss * _sampling_error2(theta.size, fraction * sums.n_rows)
        remaining_gap = (
            problem.multiplier * float(_gap_after(change2, in_loss) + sampling) + rounding
        )
        remaining_gap = relative_gap(value, decrease, remaining_gap if change2 <= 1.0 else np.inf)
        return _Step(direction, 1.0, value, decrease, remaining_gap, is_rounding)

    @cached_property
    def _mean_squares(self) -> Array:
        """Weighted mean squares of the centred features and the intercept column, shape (q,)."""
        first = self.problems[0]
        summary = first.summary
        squares = summary.feature_moments.sum_of_squares(first.center)
        squares = np.append(squares, summary.weight) if first.fit_intercept else squares
        return np.asarray(squares / summary.weight)

    def _score_change2(self, decrement2: Any, gram: Array) -> Any:
        """Estimate the squared change in scores for a step with this squared Newton decrement.

        The loss's third derivative is at most its second derivative times the self-concordance
        constant. So the error of a step, in the Hessian norm, is at most
        ``sqrt(sum_i h_i delta_i^4) / 2``, where h_i is the second derivative of row i and delta_i
        the change in its score. If these changes have kurtosis k, this equals
        ``sqrt(k) lambda^2 / sqrt(sum_i h_i) / 2``, where lambda is the decrement.
        """
        # Normally distributed changes have a kurtosis of 3. Use more, to allow for outliers.
        kurtosis = 10.0
        concordance = self.problems[0].loss.self_concordance
        outputs = np.diagonal(gram).reshape(-1, len(self._mean_squares))
        present = self._mean_squares > 0.0
        curvature = (outputs[:, present] / self._mean_squares[present]).mean(axis=1).min()
        return concordance**2 * kurtosis * decrement2 / max(float(curvature), _TINY)

    def _plan(self, state: JointState, models: NDArray[np.intp]) -> tuple[list[Array], float]:
        """Choose the points to evaluate next for the unsolved `models`.

        Points are picked greedily among the models' trial points, until each model is covered or
        the answer would be too large. A point covers a model in any of these cases:

        - it is the model's own trial point;
        - one Newton step from it is likely to solve the model;
        - its distance from the model's trial point is within the error of that trial point.

        Returns the points and the fraction of the rows to use for the Hessian. The fraction keeps
        the sampling error below the gap that the steps leave anyway.
        """
        trial = state.trial
        n_rows, d = self.problems[0].summary.n_rows, trial[0].size
        # A full Hessian solves a quadratic problem in one step.
        is_quadratic = self.problems[0].loss.self_concordance == 0.0
        least = 1.0 if is_quadratic else 500 * d / n_rows
        if not np.all(np.isfinite(state.value[models])):
            return [trial[models[0]]], _round_up_fraction(least)
        penalties = models // self.models.shape[1]
        multiplier = np.array([self.problems[penalty].multiplier for penalty in penalties])
        # Allow for gap estimates that are too low by a factor of four.
        allowed = 0.25 * self.tol * np.abs(state.value[models]) / multiplier
        own = self._distance2(state, state.step[models, None, None] * state.direction[models])
        reach = 0.25 * np.minimum(self._score_change2(own, state.gram), 1.0) * own
        # The solution on all rows lies in the middle of the per-fold solutions, so it is a good
        # candidate.
        candidates = np.unique([*models, *self.whole[penalties]])
        covers = np.empty((len(candidates), len(models)), dtype=bool)
        distance2 = np.empty(covers.shape)
        is_shared = ~state.is_alone[models]
        for row, candidate in enumerate(candidates):
            away = self._distance2(state, trial[models] - trial[candidate])
            is_enough = _gap_after(self._score_change2(away, state.gram), away) <= allowed
            distance2[row] = away
            covers[row] = ((is_enough | (away <= reach)) & is_shared) | (models == candidate)
        nbytes = 8 * state.gram.size * self.n_folds
        chosen: list[int] = []
        while covers.any() and (not chosen or (len(chosen) + 1) * nbytes <= _LARGEST_ANSWER_BYTES):
            best = int(covers.sum(axis=1).argmax())
            chosen.append(best)
            covers[:, covers[best]] = False
        remaining2 = distance2[chosen].min(axis=0) + reach
        tolerable = np.maximum(
            allowed, _gap_after(self._score_change2(remaining2, state.gram), remaining2)
        )
        fraction = 0.5 * remaining2 * _sampling_error2(d, n_rows) / np.maximum(tolerable, _TINY)
        points = [trial[candidates[row]] for row in chosen]
        return points, _round_up_fraction(max(float(fraction.max()), least))

    def _distance2(self, state: JointState, away: Array) -> Array:
        """Return the squared lengths of (m, K, q) steps in the norm of the loss's Hessian."""
        flat = away.reshape(len(away), -1)
        return np.asarray(np.einsum("ij,ij->i", flat @ state.gram, flat))


def _move_to_minimum(
    problem: Problem, theta: Array, near: Array, evaluation: Evaluation
) -> tuple[Array, float, float, float]:
    """Minimise the quadratic model of an objective, warm-started from the guess `near`.

    Returns the step to the minimiser (in coefficients of centred features), the predicted decrease,
    the step's squared length in the Hessian norm, and the gap that rounding errors may leave.
    """
    point, gradient = (theta * problem.scale).ravel(), evaluation.gradient
    if not problem.penalty.absolute:
        is_quadratic = problem.loss.self_concordance == 0.0
        there = point if is_quadratic else None
        flat, rounding = newton_direction(evaluation, is_quadratic, there, problem.norm_weights)
        decrement2 = max(float(-(gradient @ flat)), 0.0)
        return flat.reshape(theta.shape) / problem.scale, 0.5 * decrement2, decrement2, rounding
    hessian, weights = cast("Array", evaluation.hessian), problem.absolute_weights
    start = (near * problem.scale).ravel()
    better = minimise_model(hessian, gradient - hessian @ point, weights, start)
    flat = better - point
    length2 = max(float(flat @ hessian @ flat), 0.0)
    slope = float(gradient @ flat + weights @ (np.abs(better) - np.abs(point)))
    # This order of operations ensures that coefficients that become zero are exactly zero.
    direction = better.reshape(theta.shape) / problem.scale - theta
    return direction, max(-slope - 0.5 * length2, 0.0), length2, 0.0


def _sampling_error2(n_coordinates: int, n_rows: float) -> float:
    """Estimate the squared relative error of a Newton step that uses a subsampled Hessian."""
    return 4.0 * n_coordinates / n_rows


def _round_up_fraction(fraction: float) -> float:
    """Round a fraction of at least half up to 1, because it costs nearly as much as all rows."""
    return fraction if fraction < 0.5 else 1.0


def _gap_after(change2: Any, decrement2: Any) -> Any:
    """Estimate the gap after a Newton step as half its squared error in the Hessian norm.

    `change2` is the squared change in scores, and `decrement2` the squared Newton decrement. The
    squared error is ``change2 * decrement2 / 4``.
    """
    return change2 * decrement2 / 8.0
