"""Minimises the objective of a linear model, and finds out how certain the result is.

`Minimisation` is a `Solver` around the methods of `solvers`. If sums overflow, or no step lowers
the objective, a worker may send wrong numbers. Then the gradients of all blocks are compared.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import numpy as np
import scipy.linalg
from scipy.special import xlogy

from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.checkpoint import CheckpointKeeper
from dask_dml._engine.data_summary import Survey
from dask_dml._engine.fault_events import DISAGREE_ADVICE
from dask_dml._engine.loop import Listener, RunSpec, run
from dask_dml._engine.query import Executor, Query, RoundResult, Step
from dask_dml._engine.solver import (
    CONVERGED,
    DISAGREEING,
    MAX_ITER,
    NO_OPTIMUM,
    VANISHED,
    Solver,
    State,
    check_convergence,
)
from dask_dml._loss.losses import (
    GammaLoss,
    LogisticLoss,
    MultinomialLoss,
    PoissonLoss,
    SquaredLoss,
    TweedieLoss,
)
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError
from dask_dml.linear_model._objective.block_sums import Statistics
from dask_dml.linear_model._objective.problem import Evaluation, Problem
from dask_dml.linear_model._objective.queries import (
    ExpectedCurvature,
    Likelihood,
    LikelihoodConstant,
    SumsOfBlocks,
)
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.gap import (
    certify_newton_step,
    nearly_collinear,
    null_directions,
)
from dask_dml.linear_model._solvers.protocol import Goal, Minimiser, SolverState

# After so many points that the solver did not accept, or steps by second derivatives that did not
# suffice, gradients of blocks are compared.
_REFUSED = 10
_MANY_STEPS = 50
_NO_DESCENT = "no step lowers the objective"


@dataclass(frozen=True, slots=True)
class Comparison(SumsOfBlocks):
    """Asks which workers send gradients that disagree with the others; see `WorkerComparison`."""

    is_aggregate = True


@dataclass(frozen=True)
class Evaluated:
    """The last point that was evaluated, and the objective there."""

    point: Array = field(default_factory=lambda: np.empty(0))  # empty before the first round
    gradient: Array = field(default_factory=lambda: np.empty(0))
    value: float = np.nan
    # Size and number of the sample for that evaluation.
    share: float = 1.0
    draw: int = 0


@dataclass(frozen=True, kw_only=True)
class MinimisationState(State):
    """State of `Minimisation`."""

    solver: SolverState
    last: Evaluated = Evaluated()
    n_refused: int = 0  # points that the solver did not accept
    doubt: str = ""  # why gradients of blocks are compared next; empty if they are not


class Minimisation(Solver[MinimisationState]):
    """Minimises an objective by one of the methods of `solvers`, from a first point (d,).

    If it ``compares_workers``, the executor answers a `Comparison`. Blocks do the ``steps`` first.

    ``last_hessian`` has the last point at which the Hessian of all rows was computed, and the
    objective there, for checks after the fit. It is no part of the state, being large.
    """

    def __init__(
        self,
        problem: Problem,
        minimiser: Minimiser[Any],
        first: Array,
        compares_workers: bool = False,
        steps: Sequence[Step] = (),
    ) -> None:
        self.problem = problem
        self.minimiser = minimiser
        self.last_hessian: tuple[Array, Evaluation] | tuple[()] = ()
        self._first = first
        self._compares_workers = compares_workers
        self._steps = steps

    def start(self) -> MinimisationState:
        return MinimisationState(solver=self.minimiser.start(self._first))

    def steps(self, state: MinimisationState) -> Sequence[Step]:
        return self._steps

    def ask(self, state: MinimisationState) -> Query[Any]:
        ask = self.minimiser.ask(state.solver)
        if state.doubt:
            # Gradients are large at the first point, where wrong ones differ most from the others.
            return Comparison(self.problem.request(Ask(self._first, 1)))
        return self.problem.request(ask)

    def tell(self, state: MinimisationState, query: Query[Any], answer: Any) -> MinimisationState:
        if state.doubt:
            return self._go_on(state, answer)
        ask, before = self.minimiser.ask(state.solver), state.solver
        evaluation = self.problem.evaluation(ask.point, answer, ask.terms)
        if ask.is_whole_hessian:
            self.last_hessian = ask.point, evaluation
        overflow = _describe_overflow(evaluation, is_first=not len(state.last.point))
        if overflow and not self._compares_workers:
            raise FitError(overflow)
        after = before if overflow else self.minimiser.tell(before, evaluation)
        is_refused = after.n_iter == before.n_iter and not evaluation.value <= after.value
        # Values of some rows only may be higher than that of all.
        is_refused = is_refused and (ask.share == 1.0 or bool(np.isnan(evaluation.value)))
        n_refused = state.n_refused + is_refused
        is_lost = is_refused and n_refused == _REFUSED and not after.reason
        # Newton's method needs few steps, unless gradients are wrong.
        is_lost |= after.reason == MAX_ITER and ask.order == 2 and after.n_iter >= _MANY_STEPS
        is_doubtful = self._compares_workers and (bool(overflow) or is_lost)
        return MinimisationState(
            value=after.value if after.reason else evaluation.value,
            gap=after.gap,
            n_iter=after.n_iter,
            reason="" if is_doubtful else after.reason,
            is_between=is_doubtful,
            solver=after,
            last=Evaluated(ask.point, evaluation.gradient, evaluation.value, ask.share, ask.draw),
            n_refused=n_refused,
            doubt=(overflow or _NO_DESCENT) if is_doubtful else "",
        )

    def _go_on(self, state: MinimisationState, evidence: Sequence[str]) -> MinimisationState:
        """Stop if there is evidence against some workers, or if the sums overflow without any."""
        if state.doubt != _NO_DESCENT:
            blamed = f"{'; '.join(evidence)}: {DISAGREE_ADVICE}"
            raise FitError(blamed if evidence else state.doubt)
        obstacle = DISAGREEING if evidence else state.solver.reason
        solver = replace(state.solver, reason=check_convergence(obstacle=obstacle))
        value = solver.value if solver.reason else state.last.value
        return replace(
            state, value=value, reason=solver.reason, is_between=False, solver=solver, doubt=""
        )

    def recall(self, state: MinimisationState) -> Query[Any] | None:
        last = state.last
        return self.problem.request(Ask(last.point, 1, last.share, draw=last.draw))

    def find_difference(self, state: MinimisationState, answer: Any) -> str:
        there, here = state.last, self.problem.evaluation(state.last.point, answer)
        if here.value == there.value and np.array_equal(here.gradient, there.gradient):
            return ""
        apart = float(np.abs(here.gradient - there.gradient).max())
        return (
            f"the objective at its last point is {there.value!r} there and {here.value!r} here, "
            f"and gradients are up to {apart:.1e} apart"
        )


@dataclass(frozen=True, eq=False)
class KnownMinimum(Solver[MinimisationState]):
    """Has found the minimum already."""

    state: SolverState

    def start(self) -> MinimisationState:
        own = self.state
        return MinimisationState(
            value=own.value, gap=own.gap, n_iter=own.n_iter, reason=own.reason, solver=own
        )


@dataclass(frozen=True, slots=True)
class Outcome:
    """Result of a fit."""

    problem: Problem
    state: SolverState  # final state of the solver
    passes: float  # passes over the full data
    # Last point at which the Hessian of all rows was computed. Shape (d,).
    evaluated: Array | None = None
    evaluation: Evaluation | None = None  # objective and derivatives at that point
    likelihood: Likelihood | None = None  # sums for standard errors, if the model can have them


def minimise(
    problem: Problem,
    minimiser: Minimiser[Any],
    first: Array,
    executor: Executor,
    spec: RunSpec,
    survey: RoundResult[Survey],
    listeners: Sequence[Listener],
    passes: float = 1.0,
    keeper: CheckpointKeeper | None = None,
    compares_workers: bool = False,
) -> Outcome:
    """Minimise an objective from a first point; see `run` and `Minimisation`."""
    method = Minimisation(problem, minimiser, first, compares_workers)
    state, passes = run(method, executor, spec, survey, listeners, passes, keeper)
    return Outcome(problem, state.solver, passes, *method.last_hessian)


def _describe_overflow(evaluation: Evaluation, is_first: bool) -> str:
    """Explain why no solver can continue from an evaluation; return "" if one can."""
    if is_first and not np.isfinite(evaluation.value):
        return (
            f"the objective is {evaluation.value} at the first point: rescale X, y or "
            "sample_weight, whose sums overflow"
        )
    if np.isfinite(evaluation.value) and not np.isfinite(evaluation.gradient).all():
        return "the gradient is not finite: rescale X, y or sample_weight, whose sums overflow"
    return ""


# -- how certain the result is --------------------------------------------------------------------

_EPS = float(np.finfo(np.float64).eps)
_LEAST_SQUARE = float(np.finfo(np.float64).tiny)  # smaller squares have fewer digits
# A fit that leaves less than this share of what it explains is exact, up to rounding.
_EXACT = 1e-12
# Rounding of scores costs this share of the objective if they are 1e8 times as large as errors.
_NOTABLE = 1e-14
# Distance of the point at which the objective is tested, relative to the result of the fit.
_FAR = 100.0
_MOST_COORDINATES = 2000  # the information is a matrix over all coefficients: this many make 32 MB
_LOSSES = (LogisticLoss, MultinomialLoss, SquaredLoss, PoissonLoss, GammaLoss, TweedieLoss)


def recheck_certificate(executor: Executor, outcome: Outcome, tol: float) -> Outcome:
    """Find out why a fit without a penalty has no bound of its gap, and compute one if possible.

    If a plane separates the classes, or some rows of them, the loss of no row rises along its
    normal, and the objective falls for ever. The same happens if all counts of some kind of rows
    are zero. The reason is then `NO_OPTIMUM`. Or columns are collinear, such as the indicators of
    all levels of a category. The coefficients are then not unique, and the gap is bounded without
    the directions that change no scores.

    This takes at most three passes, and none if there is a penalty or the gap is below ``tol``.
    """
    problem, state, passes = outcome.problem, outcome.state, outcome.passes
    concordance, penalty = problem.loss.self_concordance, problem.penalty
    is_free = penalty.strength == 0.0 and penalty.absolute == 0.0
    if state.gap <= tol or not (is_free and 0.0 < concordance < np.inf):
        return outcome
    here, goal = outcome.evaluation, Goal.from_problem(problem, tol, 1)
    if here is None or outcome.evaluated is None or (outcome.evaluated != state.point).any():
        here, passes = _evaluate(executor, problem, state.point, 2), passes + 1.0
    direction = _find_flat_direction(state, cast("Array", here.hessian))
    if direction is not None:
        far = _evaluate(executor, problem, state.point + direction, 1).value
        passes += 1.0
        # The direction is rounded, which may raise the objective, and so are sums of losses.
        if not far <= here.value + 1e-7 * abs(here.value) + 10.0 * goal.vanishing:
            direction = None
    first, passes = _evaluate(executor, problem, problem.start(), 2), passes + 1.0
    hessian = cast("Array", first.hessian)
    obstacle = VANISHED if here.value <= goal.vanishing else ""
    if direction is not None:
        rounding = 1e-9 * float(np.diagonal(hessian).max()) * float(direction @ direction)
        if direction @ hessian @ direction > rounding:  # it changes scores
            obstacle = NO_OPTIMUM
    if obstacle:
        final = replace(state, gap=np.nan, reason=check_convergence(obstacle=obstacle))
        return replace(outcome, state=final, passes=passes)
    with single_threaded_blas():
        goal = replace(goal, null=null_directions(hessian))
        step = certify_newton_step(state.point, here, goal)
    if reason := check_convergence(step.gap_after, tol):
        point, value = state.point + step.direction, here.value - 0.5 * step.decrement2
        state = replace(state, point=point, value=value, gap=step.gap_after, reason=reason)
    return replace(outcome, state=state, passes=passes)


def _evaluate(executor: Executor, problem: Problem, point: Array, order: int) -> Evaluation:
    """Evaluate the objective in a pass over all rows."""
    total = executor.ask(problem.request(Ask(point, order))).total
    with single_threaded_blas():
        return problem.evaluation(point, total)


def _find_flat_direction(state: SolverState, hessian: Array) -> Array | None:
    """Return the part of a fit's result that lies in flat directions, a hundred times as long.

    The Hessian is that at the result, in coordinates whose curvatures are about 1 at the start of
    the fit. Returns None if the fit has moved in steep directions only. A fit that has not
    converged may diverge in any direction.
    """
    point = state.point
    with single_threaded_blas():
        values, vectors = scipy.linalg.eigh(hessian)
        flat = vectors[:, values <= 1e-7 * max(float(values[-1]), 1.0)]
        direction = np.asarray(flat @ (flat.T @ point))
    # Collinear columns make flat directions too, but a solution of least norm has no part in them.
    if np.linalg.norm(direction) > 1e-2 * np.linalg.norm(point):
        return _FAR * direction
    return None if state.reason == CONVERGED else _FAR * point


def bound_rounding(outcome: Outcome, names: Sequence[str]) -> tuple[SolverState, str]:
    """Add to the gap of a fit what the rounding of coefficients and intercept may cost.

    Also returns advice for a gap that stays uncertain, with the columns that are to blame.
    """
    problem, state = outcome.problem, outcome.state
    survey, penalty = problem.survey, problem.penalty
    is_free = penalty.strength == 0.0 and penalty.absolute == 0.0
    is_small = (survey.upper > survey.lower) & (survey.variance < _LEAST_SQUARE)
    if is_free and is_small.any():
        column = names[int(np.argmax(is_small))]
        advice = f"column {column!r} is too small to be squared: multiply it by a large number"
        return replace(state, gap=np.nan), advice
    coef, intercept = problem.coefficients(state.point)
    # Scores are small differences of these if a column or the target is far from zero.
    parts = np.abs(np.column_stack([coef * survey.mean, intercept]))
    error = 2.0 * _EPS * float(np.linalg.norm(parts.sum(axis=1)))
    steepness = 0.5 * problem.multiplier * problem.typical_curvature * survey.weight
    value = max(state.value, _EXACT * steepness * float(np.sum(coef**2 * survey.variance)))
    lost = steepness * error**2 / value if value > 0.0 else 0.0
    state = replace(state, gap=state.gap + lost)
    evaluation, found = outcome.evaluation, []
    if np.isnan(state.gap) and evaluation is not None and evaluation.hessian is not None:
        columns = np.unique(nearly_collinear(evaluation) % problem.n_terms)
        found = [repr(names[column]) for column in columns if column < len(names)]
    if found:
        return state, f"columns {', '.join(found)} are nearly sums of each other: drop one of them"
    if lost > _NOTABLE:
        number = int(np.argmax(parts.max(axis=0)[:-1]))
        return state, f"column {names[number]!r} or the target is far from zero: subtract its mean"
    return state, (
        "scale columns to similar sizes, drop columns that are nearly sums of others, or raise tol"
    )


def with_likelihood(executor: Executor, outcome: Outcome) -> Outcome:
    """Add the sums for standard errors to the outcome of a converged fit without a penalty.

    Log losses take one more pass over the data, deviances two, and least squares mostly none.
    """
    problem, state = outcome.problem, outcome.state
    penalty, loss = problem.penalty, problem.loss
    is_free = penalty.strength == 0.0 and penalty.is_smooth
    if (
        not is_free
        or state.reason != CONVERGED
        or not isinstance(loss, _LOSSES)
        or problem.n_coordinates > _MOST_COORDINATES
    ):
        return outcome
    sums: tuple[Any, ...]
    if isinstance(loss, SquaredLoss):
        passes, sums = _sum_squares(executor, outcome)
    else:
        here = _sum_terms(executor, problem, state.point, ExpectedCurvature(loss), 2)
        n_outputs, n_terms, width = loss.n_outputs, problem.n_terms, here.gradient.shape[1]
        tiles = cast("Array", here.gram).reshape(n_outputs, width, n_outputs, width)
        information = tiles[:, :n_terms, :, :n_terms].reshape((n_outputs * n_terms,) * 2)
        if isinstance(loss, LogisticLoss | MultinomialLoss):
            share = problem.survey.class_weight / problem.survey.weight
            entropy = -xlogy(share, share).sum() if problem.fit_intercept else np.log(len(share))
            null = problem.survey.weight * float(entropy)
            passes, sums = 1.0, (information, here.loss, null, np.nan, 0.0)
        else:
            first = _sum_terms(executor, problem, problem.start(), LikelihoodConstant(loss), 1)
            has_form = isinstance(loss, PoissonLoss | GammaLoss)
            constant = float(first.gradient[0, -1]) if has_form else np.nan
            pearson = float(here.gradient[0, -1])
            passes, sums = 2.0, (information, here.loss, first.loss, pearson, constant)
    theta = problem.request(Ask(state.point, 1)).theta
    likelihood = Likelihood(loss, problem.survey.weight, theta, problem.center, *sums)
    return replace(outcome, passes=outcome.passes + passes, likelihood=likelihood)


def _sum_terms(
    executor: Executor,
    problem: Problem,
    point: Array,
    loss: ExpectedCurvature | LikelihoodConstant,
    order: int,
) -> Statistics:
    """Sum with an intercept in any case: its column of ones adds up the derivatives."""
    request = problem.request(Ask(point, order))
    theta = request.theta
    if not problem.fit_intercept:
        theta = np.column_stack([theta, np.zeros(len(theta))])
    return executor.ask(replace(request, theta=theta, loss=loss)).total


def _sum_squares(executor: Executor, outcome: Outcome) -> tuple[float, tuple[Any, ...]]:
    """Take the sums from the last round, since one point determines a quadratic objective.

    Returns the passes that this took, and the sums of a `Likelihood`.
    """
    problem, point, passes = outcome.problem, outcome.state.point, 0.0
    evaluated, evaluation, survey = outcome.evaluated, outcome.evaluation, problem.survey
    if evaluated is None or evaluation is None or evaluation.hessian is None:
        evaluated, passes = point, 1.0
        evaluation = _evaluate(executor, problem, point, 2)
    step, hessian = point - evaluated, cast("Array", evaluation.hessian)
    with single_threaded_blas():
        change = evaluation.gradient @ step + 0.5 * step @ hessian @ step
    factor = problem.multiplier
    loss_sum = max(evaluation.value + float(change), 0.0) / factor
    null = survey.target_moment2
    if problem.fit_intercept:
        null -= survey.target_moment1 * (survey.target_moment1 / survey.weight)
    information = hessian * problem.scale[:, None] * problem.scale / factor
    return passes, (information, loss_sum, 0.5 * null, 2.0 * loss_sum, 0.0)
