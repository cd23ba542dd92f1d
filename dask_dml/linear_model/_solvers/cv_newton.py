"""Newton's method for all penalties and folds of a cross-validation at once.

The sums over rows at one point serve every problem. Each problem adds up the sums of its training
folds and its own penalty, so all problems step from a few shared points. The gap after a step is
estimated, and only problems with a large gap get further points. With an L1 penalty the steps are
those of the proximal Newton method. A last round scores the models on rows that they have not seen.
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
    HeldOutRequest,
    LeaveOneOutRequest,
    Metric,
)
from dask_dml.linear_model._objective.problem import Evaluation, Problem
from dask_dml.linear_model._objective.request import Request
from dask_dml.linear_model._solvers.executor_wrappers import NotFiniteError
from dask_dml.linear_model._solvers.gap import newton_direction, relative_gap
from dask_dml.linear_model._solvers.protocol import is_negligible
from dask_dml.linear_model._solvers.proximal import minimise_model

_LARGEST_ANSWER_BYTES = 64_000_000  # limit of the sums that one round returns, in bytes
_TINY = float(np.finfo(np.float64).tiny)


class TrainingSet(NamedTuple):
    """Folds that models are trained on, and their problems."""

    folds: tuple[int, ...]
    problems: Sequence[Problem]  # one for each penalty, with the same loss and centre
    # Factors from coefficients of centred columns to those that are penalised, for columns that
    # were scaled by these training rows alone; shape (q,). None is 1.
    scale: Array | None = None


class _Step(NamedTuple):
    """The next step of one member; see `JointState`."""

    direction: Array
    step: float
    value: float
    decrease: float
    left: float
    is_settled: bool


@dataclass(frozen=True)
class JointState:
    """The state of m members, in arrays whose first axis has length m."""

    theta: Array  # the best evaluated points, (m, K, q), in coefficients of centred columns
    direction: Array  # Newton directions from there
    step: Array  # lengths of the next steps, in units of the directions
    value: Array  # objectives at `theta`; inf before the first round
    decrease: Array  # decreases after the next steps, by the model
    left: Array  # estimated relative gaps after these steps; nan if they are too long
    is_settled: NDArray[np.bool_]  # whether only rounding is left
    is_alone: NDArray[np.bool_]  # whether the last shared points did not help
    gram: Array  # Hessian of the sum of losses nearby, (K * q, K * q), which measures distances
    n_iter: NDArray[np.intp]

    def update_member(self, number: int, theta: Array, step: _Step) -> None:
        """Move a member to a point, in place, with the next step from there."""
        self.theta[number], self.is_alone[number] = theta, False
        for name, value in step._asdict().items():
            getattr(self, name)[number] = value
        self.n_iter[number] += 1

    @property
    def trial(self) -> Array:
        """The point after each member's step, shape (m, K, q); the result of a solved member."""
        return np.asarray(self.theta + self.step[:, None, None] * self.direction)

    def find_unsolved(self, tol: float, max_iter: float = np.inf) -> NDArray[np.bool_]:
        """Find the members that need a further round, for this gap and this number of steps."""
        members = zip(self.left, self.n_iter, self.is_settled, strict=True)
        # The first point counts as a step here.
        reasons = [
            check_convergence(left, tol, n_iter - 1, max_iter, is_exact=is_settled)
            for left, n_iter, is_settled in members
        ]
        return np.array([not reason for reason in reasons])


@dataclass(frozen=True, kw_only=True)
class GridState(State):
    """State of `JointNewton`."""

    joint: JointState
    scores: Array  # of the held-out rows, shape (n_folds, n_penalties); empty until the last round

    @property
    def best(self) -> int:
        """The first penalty with the highest mean score over the folds."""
        return int(np.argmax(self.scores.sum(axis=0)))


@dataclass(frozen=True, eq=False)
class JointNewton(Solver[GridState]):
    """Solves the models of all penalties and folds together, and then scores them in one round.

    There is a member for each penalty and training set. The models of training set k are scored on
    fold k. The last set, which has all rows, is not scored: its solutions are near all others. By
    default, each fold is held out once. With one fold, which only least squares may have, the
    models of all rows are scored, leaving each row out in turn.

    The history shows the objective of the penalty in the middle, and at last that of the best one.
    """

    problems: Sequence[Problem]  # one for each penalty, with the same loss, rows and centre
    n_folds: int
    encoder: FoldEncoder
    first: Array  # coefficients to start from, shape (K, q)
    metric: Metric
    tol: float  # relative gap of the models that are scored
    max_iter: int  # maximum number of steps of a member
    own_sets: Sequence[TrainingSet] = ()

    @cached_property
    def training_sets(self) -> Sequence[TrainingSet]:
        """The training sets; the last one has all rows."""
        every = tuple(range(self.n_folds))
        held_out = every if self.n_folds > 1 else ()
        others = [tuple(fold for fold in every if fold != k) for k in held_out]
        return self.own_sets or [TrainingSet(folds, self.problems) for folds in (*others, every)]

    @cached_property
    def members(self) -> NDArray[np.intp]:
        """The number of each member, by penalty and by training set."""
        shape = len(self.problems), len(self.training_sets)
        return np.arange(shape[0] * shape[1]).reshape(shape)

    @property
    def whole(self) -> NDArray[np.intp]:
        """Numbers of the members that train on all rows, shape (n_penalties,)."""
        return self.members[:, -1]

    @property
    def scored(self) -> NDArray[np.intp]:
        """Numbers of the members that are scored, shape (n_scored, n_penalties)."""
        return self.members[:, : max(self.members.shape[1] - 1, 1)].T

    def best_point(self, state: GridState) -> Array:
        """Return the solution of the best penalty for all rows, as far as it is known."""
        theta = state.joint.trial[self.whole[state.best]]
        return np.asarray((theta * self.problems[state.best].scale).ravel())

    def start(self) -> GridState:
        m, theta = self.members.size, self.first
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
        """Ask for the sums at a few points that are likely to solve members, or for the scores."""
        joint, scored = state.joint, np.sort(self.scored.ravel())
        unsolved = scored[joint.find_unsolved(self.tol, self.max_iter)[scored]]
        first = self.problems[0]
        if not len(unsolved):
            if self.n_folds == 1:
                return self.leave_one_out(joint)
            return HeldOutRequest(self.metric, joint.trial[self.scored], first.center)
        points, share = self._plan(joint, unsolved)
        asked = (Request(first.loss, at, first.center, 2, gram_share=share) for at in points)
        return FoldRequest(tuple(asked), self.n_folds)

    def tell(self, state: GridState, query: Query[Any], answer: Any) -> GridState:
        if isinstance(query, FoldRequest):
            joint = self._move_members(state.joint, query, answer)
            if not np.all(np.isfinite(joint.value[self.scored])):
                raise NotFiniteError(
                    "the objective is not finite at the first point: rescale X, y or "
                    "sample_weight, whose sums overflow"
                )
            value = float(joint.value[self.whole[len(self.whole) // 2]])
            return replace(state, joint=joint, value=value, n_iter=int(joint.n_iter.max()))
        joint, state = state.joint, replace(state, scores=self.metric.value(answer))
        best = self.whole[state.best]
        is_solved = not joint.find_unsolved(self.tol)[self.scored].any()
        reason = check_convergence(is_exact=is_solved, obstacle=MAX_ITER)
        return replace(state, value=float(joint.value[best] - joint.decrease[best]), reason=reason)

    def _move_members(self, state: JointState, request: FoldRequest, found: FoldSums) -> JointState:
        """Move every unsolved member to the best of the points, and compute its next step."""
        points = np.stack([asked.theta for asked in request.requests])
        share = request.requests[0].gram_share
        trial, new = state.trial, deepcopy(state)

        @cache
        def training(point: int, rows: int) -> Statistics:
            """Add up the sums of a training set at a point, once."""
            return found.answers[point].add_folds(self.training_sets[rows].folds)

        n_sets = self.members.shape[1]
        for number in np.flatnonzero(state.find_unsolved(self.tol)).tolist():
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
                step = self._step(problem, own[best], trial[number], sums, share, scale)
            # Near the optimum any point leads there. The one with the smallest gap is best, even if
            # its objective is not the lowest.
            is_lower = step is not None and step.value < state.value[number]
            if step is not None and (is_lower or step.left < state.left[number]):
                new.update_member(number, own[best], step)
            elif not (points == trial[number]).all(axis=(1, 2)).any():
                new.is_alone[number] = True
            elif np.isfinite(state.left[number]):
                new.is_settled[number] = True
            else:
                new.step[number] *= 0.3
                new.is_settled[number] = new.step[number] < 1e-6
        return replace(new, gram=np.asarray(training(0, n_sets - 1).gram))

    def leave_one_out(self, state: JointState) -> LeaveOneOutRequest:
        """Build the request for scores in closed form, from the solution for each penalty."""
        first, theta, gram = self.problems[0], state.trial[:, 0], state.gram
        center, least, intercepts = first.center, 0.0, np.zeros(len(theta))
        coef = theta
        if first.fit_intercept:
            # Centre once more: means that are zero to the last bit separate columns and intercept.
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
        share: float,
        scale: Array | None,
    ) -> _Step:
        """Compute a member's Newton step from a point, and estimate the gap after it.

        `near` is a first guess of the point after the step. `TrainingSet` explains `scale`.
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
            # The objective is never negative. A step to a negative model value is too long.
            return _Step(direction, value / decrease, value, 0.0, np.nan, is_rounding)
        in_loss, sampling = length2 / problem.multiplier, 0.0
        change2 = float(self._score_change2(in_loss, cast("Array", sums.gram)))
        if share < 1.0:
            sampling = 0.5 * in_loss * _sampling_error2(theta.size, share * sums.n_rows)
        left = problem.multiplier * float(_gap_after(change2, in_loss) + sampling) + rounding
        left = relative_gap(value, decrease, left if change2 <= 1.0 else np.inf)
        return _Step(direction, 1.0, value, decrease, left, is_rounding)

    @cached_property
    def _mean_squares(self) -> Array:
        """Weighted mean squares of centred columns, and of the intercept's: shape (q,)."""
        first = self.problems[0]
        survey, center = first.survey, first.center
        squares = survey.moment2 - 2.0 * center * survey.moment1 + center**2 * survey.weight
        squares = np.append(squares, survey.weight) if first.fit_intercept else squares
        return np.asarray(squares / survey.weight)

    def _score_change2(self, decrement2: Any, gram: Array) -> Any:
        """Estimate the squared change of scores along a step with this decrement in the loss.

        The error of a step, in the norm of the Hessian, is at most half the root of the sum of
        curvatures times fourth powers of the changes of scores, because the third derivative is at
        most the second (times the self-concordance). With a kurtosis k of these changes that is
        ``sqrt(k) lambda^2 / sqrt(curvature) / 2``, with the sum of curvatures over the rows.
        """
        # The kurtosis of normal changes is 3. Rows with outliers have more.
        kurtosis = 10.0
        concordance = self.problems[0].loss.self_concordance
        outputs = np.diagonal(gram).reshape(-1, len(self._mean_squares))
        present = self._mean_squares > 0.0
        curvature = (outputs[:, present] / self._mean_squares[present]).mean(axis=1).min()
        return concordance**2 * kurtosis * decrement2 / max(float(curvature), _TINY)

    def _plan(self, state: JointState, members: NDArray[np.intp]) -> tuple[list[Array], float]:
        """Choose a few points such that a step from one of them is likely to solve each member.

        If no step will solve a member yet, another member's point also serves if it is nearer than
        the distance that the member's own step would leave. Returns the points, and the share of
        the rows for the Hessian, whose sampling error is below the gap that the steps leave anyway.
        """
        trial = state.trial
        n_rows, d = self.problems[0].survey.n_rows, trial[0].size
        # A Hessian of all rows solves a quadratic problem in one step.
        is_quadratic = self.problems[0].loss.self_concordance == 0.0
        least = 1.0 if is_quadratic else 500 * d / n_rows
        if not np.all(np.isfinite(state.value[members])):
            return [trial[members[0]]], _round_up_share(least)
        penalties = members // self.members.shape[1]
        multiplier = np.array([self.problems[penalty].multiplier for penalty in penalties])
        # The estimates may be too low by a factor of four.
        allowed = 0.25 * self.tol * np.abs(state.value[members]) / multiplier
        own = self._distance2(state, state.step[members, None, None] * state.direction[members])
        reach = 0.25 * np.minimum(self._score_change2(own, state.gram), 1.0) * own
        # The solution for all rows lies amid those of its folds.
        candidates = np.unique([*members, *self.whole[penalties]])
        covers = np.empty((len(candidates), len(members)), dtype=bool)
        distance2 = np.empty(covers.shape)
        is_shared = ~state.is_alone[members]
        for row, candidate in enumerate(candidates):
            away = self._distance2(state, trial[members] - trial[candidate])
            is_enough = _gap_after(self._score_change2(away, state.gram), away) <= allowed
            distance2[row] = away
            covers[row] = ((is_enough | (away <= reach)) & is_shared) | (members == candidate)
        nbytes = 8 * state.gram.size * self.n_folds
        chosen: list[int] = []
        while covers.any() and (not chosen or (len(chosen) + 1) * nbytes <= _LARGEST_ANSWER_BYTES):
            best = int(covers.sum(axis=1).argmax())
            chosen.append(best)
            covers[:, covers[best]] = False
        to_go = distance2[chosen].min(axis=0) + reach
        bearable = np.maximum(allowed, _gap_after(self._score_change2(to_go, state.gram), to_go))
        share = 0.5 * to_go * _sampling_error2(d, n_rows) / np.maximum(bearable, _TINY)
        points = [trial[candidates[row]] for row in chosen]
        return points, _round_up_share(max(float(share.max()), least))

    def _distance2(self, state: JointState, away: Array) -> Array:
        """Return squared lengths of steps, shape (m, K, q), in the norm of the loss's Hessian."""
        flat = away.reshape(len(away), -1)
        return np.asarray(np.einsum("ij,ij->i", flat @ state.gram, flat))


def _move_to_minimum(
    problem: Problem, theta: Array, near: Array, evaluation: Evaluation
) -> tuple[Array, float, float, float]:
    """Minimise the quadratic model of an objective, from a first guess of the minimum.

    Returns the way there, in coefficients of centred columns, the decrease of the model, the
    squared length in the norm of the Hessian, and the gap that rounding may leave.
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
    # In this order of operations, coefficients that become zero are exactly zero.
    direction = better.reshape(theta.shape) / problem.scale - theta
    return direction, max(-slope - 0.5 * length2, 0.0), length2, 0.0


def _sampling_error2(n_coordinates: int, n_rows: float) -> float:
    """Estimate the squared relative error of a step with a Hessian of randomly drawn rows."""
    return 4.0 * n_coordinates / n_rows


def _round_up_share(share: float) -> float:
    """Return 1 for more than half of the rows, which cost nearly as much as all."""
    return share if share < 0.5 else 1.0


def _gap_after(change2: Any, decrement2: Any) -> Any:
    """Estimate the gap after a step: half the squared error, which is half of change times step."""
    return change2 * decrement2 / 8.0
