"""Choice of the solver: `choose_solver` for whole rows, `choose_for_grid` for columns in parts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np

from dask_dml._engine.solver import CONVERGED, ILL_CONDITIONED, MAX_ITER
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation, Problem
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.first_order import (
    LBFGS,
    BlockNewton,
    GradientDescent,
    StochasticGradientDescent,
)
from dask_dml.linear_model._solvers.gap import GapCertificate
from dask_dml.linear_model._solvers.newton import Newton, SampleNewton
from dask_dml.linear_model._solvers.protocol import Goal, Minimiser, SolverState
from dask_dml.linear_model._solvers.proximal import ProximalLBFGS, ProximalNewton
from dask_dml.linear_model._solvers.subsampled import SubsampledNewton, growing_shares

A = TypeVar("A", bound=SolverState)
B = TypeVar("B", bound=SolverState)


@dataclass(frozen=True, kw_only=True)
class SolverChainState(SolverState, Generic[A, B]):
    """States of both solvers."""

    first: A
    second: B
    is_second: bool = False  # whether the second one runs


@dataclass(frozen=True)
class SolverChain(Generic[A, B]):
    """Runs `first`, then `second` from its result, unless that is certified already.

    For example, one Hessian at the result of a gradient method certifies it, and the Newton step
    that comes with it improves the result.
    """

    first: Minimiser[A]
    second: Minimiser[B]
    tol: float  # relative gap that needs no second solver
    # Reasons of the first solver after which the second one starts. For a second solver that
    # only bounds the gap, callers add `MAX_ITER`.
    after: frozenset[str] = frozenset({CONVERGED})
    label: str = ""  # name of the chain; by default that of the first solver

    @property
    def name(self) -> str:
        return self.label or self.first.name

    def start(self, point: Array) -> SolverChainState[A, B]:
        first, second = self.first.start(point), self.second.start(point)
        return SolverChainState(point, first=first, second=second)

    def ask(self, state: SolverChainState[A, B]) -> Ask:
        if state.is_second:
            return self.second.ask(state.second)
        return self.first.ask(state.first)

    def tell(self, state: SolverChainState[A, B], evaluation: Evaluation) -> SolverChainState[A, B]:
        """Pass the evaluation to the running solver, and start the second after the first."""
        first, second, is_second = state.first, state.second, state.is_second
        current: SolverState
        if is_second:
            current = second = self.second.tell(second, evaluation)
            is_cut_short = first.reason == MAX_ITER and not second.gap <= self.tol
            reason = MAX_ITER if second.reason and is_cut_short else second.reason
        else:
            current = first = self.first.tell(first, evaluation)
            is_second = first.reason in self.after and not first.gap <= self.tol
            reason = "" if is_second else first.reason
            if is_second:
                second = self.second.start(first.point)
        return SolverChainState(
            current.point,
            current.value,
            current.gap,
            first.n_iter + second.n_iter,
            reason,
            first=first,
            second=second,
            is_second=is_second,
        )


# Up to this many coordinates, Newton's method is faster than L-BFGS. The cost of a Hessian grows
# with the number of columns, and with that of the classes.
_NEWTON_COORDINATES = 1200
_NEWTON_COORDINATES_CLASSES = 300
WIDE = 150  # from this many coordinates on, a Hessian of all rows costs more than several gradients
# Up to this many coordinates, Hessians of a sample are formed. They need so many rows for each.
_HESSIAN_COORDINATES = 2000
_ROWS_A_COORDINATE = 20
# A sample's Hessian is wrong for columns that are nonzero in fewer of its rows than this. That
# matters if the loss has so many times the curvature of the penalty, and if there are more such
# columns than quasi-Newton pairs can correct.
_ROWS_TO_SEE = 3.0
_STEEP = 30.0
_FEW_UNSEEN = 10
# With such columns, Newton's method is faster than L-BFGS up to this many coordinates.
_RARE_COORDINATES = 3000
# A Hessian of sparse rows or categories costs as much as several gradients if rows have up to this
# many values. Then it is formed of all rows, in each round.
_FEW_VALUES = 60
# A sample is solved first if the products for a Hessian of all rows are so many times the cube of
# the coordinates: else factorising its Hessians would take longer than the rounds that it saves.
_PRODUCTS_A_FACTOR = 0.25
# Largest change of a score by the step of one coefficient. A probability can go from 2 % to 50 %.
_REACH = 4.0
# Data with fewer values are not sampled: a pass over all rows takes less time than a round.
_LARGE = 4_000_000
# Parts of up to so many columns gain nothing from a Hessian of their own. Hessians with
# more entries than this cost more than the rounds they save.
_HANDFUL = 4
_BLOCK_ENTRIES = 4_000_000
# Up to this condition number, L-BFGS needs about as many passes as with a sample's Hessian.
_WELL_CONDITIONED = 4.0
# Columns that are nonzero in a smaller share of the rows are often levels of categories. Together
# they are nearly collinear, which no sample shows.
_DENSE_SHARE = 0.01
# Passes that certify a result by gradients, and one more for each free intercept.
_CERTIFYING_PASSES = 5
# Time for the Hessians of d coordinates, their factors and eigenvalues, relative to one pass over
# as many rows. The benchmarks `wide-independent` and `multinomial-independent` set these values.
_EIGENVALUE_COST = 2.0
# Without a Hessian to certify the result, a gradient method continues until the penalty proves the
# gap, or until its own estimate is smaller than the tolerance by a factor between these two.
_CLOSER, _CLOSEST = 1e-3, 1e-7
# The default of `max_iter` suits Newton's method. L-BFGS needs more iterations, which are cheaper.
_DEFAULT_ITERATIONS, _LBFGS_ITERATIONS = 100, 1000
_CAUTION = 0.1  # safety factor on that estimate


class Choice(NamedTuple):
    """A solver, and the reason for its choice."""

    solver: Minimiser[Any]
    why: str


def choose_solver(
    name: str, problem: Problem, tol: float, max_iter: int, kept_share: float
) -> Choice:
    """Choose the solver for whole rows.

    - ``name``, one of "auto", "newton", "block-newton", "lbfgs", "gd", "sgd".
    - ``tol``, ``max_iter``: see `Goal`.
    - ``kept_share``: share of the rows that the survey kept in this process as a sample; 0 for
      none.
    """
    goal = Goal.from_problem(problem, tol, max_iter)
    if not problem.penalty.is_smooth:
        solver = ProximalNewton.from_problem(problem, tol, max_iter)
        if problem.penalty.is_positive:
            return Choice(solver, "positive coefficients need a proximal step")
        return Choice(solver, "an L1 penalty needs a proximal step")
    if name == "auto":
        return _automatic(problem, goal, kept_share)
    why = f"asked for by solver={name!r}"
    if name == "block-newton":
        why = f"{why}; all columns are one block"
    if name in ("newton", "block-newton"):
        return Choice(Newton(goal), why)
    return Choice(_by_gradients(name, problem, goal), why)


def choose_for_grid(
    name: str, problem: Problem, tol: float, max_iter: int, part_terms: Sequence[int]
) -> Choice:
    """Choose the solver for columns on different workers, where no Hessian of all columns exists.

    ``part_terms`` has the number of columns of each part. See `choose_solver` for the others.
    """
    goal = Goal.from_problem(problem, tol, max_iter)
    widest, n_parts = max(part_terms), len(part_terms)
    what = f"{problem.survey.n_rows:,} rows, {problem.n_coordinates:,} coefficients"
    blocks = f"{n_parts:,} blocks of up to {widest:,} columns"
    if problem.penalty.absolute > 0.0:
        weights = problem.absolute_weights
        why = f"{what}: an L1 penalty needs a proximal step, by gradients alone across {blocks}"
        return Choice(_with_certificate(ProximalLBFGS(goal, weights), problem, goal), why)
    why = f"asked for by solver={name!r}"
    if name == "auto":
        name, entries = "lbfgs", problem.loss.n_outputs * widest**2
        if problem.n_terms > problem.survey.n_rows:
            why = f"{what}: with fewer rows than coefficients, {blocks} are nearly collinear"
        elif widest <= _HANDFUL:
            why = f"{what}: {blocks} are too small for Hessians of their own"
        elif entries > _BLOCK_ENTRIES:
            why = f"{what}: Hessians of {blocks} cost more than they save"
        else:
            name, why = "block-newton", f"{what}: Hessians of {blocks} save more than they cost"
    solver = LBFGS(goal) if name == "lbfgs" else _make_descent(name, problem, goal)
    return Choice(_certified_by_gradients(solver, problem), why)


def choose_around_training(
    problem: Problem, tol: float, max_iter: int, kept_share: float
) -> tuple[Minimiser[Any] | None, Minimiser[Any]]:
    """Choose the solvers before and after a training out of step.

    The first one finds a point to start from on a sample; there is none for few rows. The other one
    certifies the gap of a point near the optimum. See `choose_solver` for the parameters.
    """
    goal = Goal.from_problem(problem, tol, max_iter)
    n_rows, n_terms = problem.survey.n_rows, problem.n_terms
    share = kept_share or growing_shares(n_rows, n_terms)[0]
    if share == 1.0 or n_rows * n_terms < _LARGE:
        return None, Newton(goal)
    after = SolverChain(SubsampledNewton(goal, n_rows, n_terms, (1.0,)), Newton(goal), tol)
    return _on_sample(problem, goal, share), after


def _automatic(problem: Problem, goal: Goal, kept_share: float) -> Choice:
    n_rows, d = problem.survey.n_rows, problem.n_coordinates
    what = f"{n_rows:,} rows and {d:,} coefficients"
    if problem.loss.self_concordance == 0.0 and d <= _NEWTON_COORDINATES:
        return Choice(Newton(goal), f"a squared loss of {d:,} coefficients needs one Hessian")
    if has_short_rows(problem):
        return _on_short_rows(problem, goal, kept_share)
    shares = growing_shares(n_rows, problem.n_terms)
    has_rows = WIDE <= d <= min(_HESSIAN_COORDINATES, n_rows / _ROWS_A_COORDINATE)
    if kept_share:
        shares = (kept_share, 1.0)
        why = f"{what}: {100.0 * kept_share:.3g} % of them are solved first, in this process"
    else:
        stages = ", ".join(f"{100.0 * share:.3g} %" for share in shares)
        why = f"{what}: solved on {stages} of the rows one after the other"
    sampled = SubsampledNewton(goal, n_rows, problem.n_terms, shares)
    n_unseen = _n_unseen(problem, sampled.first_rows) if d <= _RARE_COORDINATES else 0
    if n_unseen > _FEW_UNSEEN:
        why = f"{what}: {n_unseen:,} columns are too rare for Hessians of some rows"
        return Choice(Newton(goal), why)
    if kept_share or has_rows:
        by_hessians = SolverChain(sampled, Newton(goal), goal.tol)
        # Both certify the result: Hessians by their eigenvalues, gradients by some more passes.
        n_passes = _CERTIFYING_PASSES + len(problem.free_directions)
        is_slow = _EIGENVALUE_COST * d**2 > n_passes * n_rows
        is_dense = bool(np.all(_present_shares(problem) > _DENSE_SHARE))
        if not (is_slow and is_dense and _is_certified_by_penalty(problem, goal)):
            return Choice(by_hessians, why)
        lbfgs = LBFGS(_stopping_early(goal), shares, n_rows, _WELL_CONDITIONED)
        by_gradients = _certified_by_gradients(lbfgs, problem)
        after = frozenset({CONVERGED, ILL_CONDITIONED})
        label = f"{by_gradients.name} or {by_hessians.name}"
        why = f"{why}; gradients suffice if their condition number is below {_WELL_CONDITIONED:g}"
        return Choice(SolverChain(by_gradients, by_hessians, goal.tol, after, label), why)
    several = problem.loss.n_outputs > 1
    if d <= (_NEWTON_COORDINATES_CLASSES if several else _NEWTON_COORDINATES):
        return Choice(Newton(goal), f"{what}: Hessians of all rows cost little more than gradients")
    if goal.max_iter == _DEFAULT_ITERATIONS and _is_bounded(problem, goal):
        goal = replace(goal, max_iter=_LBFGS_ITERATIONS)
    return Choice(_by_gradients("lbfgs", problem, goal), f"{what}: too many for Hessians")


def has_short_rows(problem: Problem) -> bool:
    """Whether rows store so few values that a Hessian of all of them costs a few gradients."""
    d = problem.n_coordinates
    is_few = problem.values_a_row * problem.loss.n_outputs <= _FEW_VALUES
    has_rows = d <= min(_RARE_COORDINATES, problem.survey.n_rows / _ROWS_A_COORDINATE)
    return problem.survey.longest_row > 0 and is_few and has_rows


def _on_short_rows(problem: Problem, goal: Goal, kept_share: float) -> Choice:
    """Solve by Newton's method with the Hessian of all rows, perhaps on a sample of them first."""
    n_rows, d, values = problem.survey.n_rows, problem.n_coordinates, problem.values_a_row
    is_large = n_rows * values >= _LARGE
    newton = Newton(goal, stops_early=is_large, reach=_REACH)
    why = f"{n_rows:,} rows with up to {values} values: a Hessian of them costs a few gradients"
    if not is_large or n_rows * values**2 < _PRODUCTS_A_FACTOR * d**3:
        return Choice(newton, why)
    share = kept_share or growing_shares(n_rows, problem.n_terms)[0]
    why = f"{why}; {100.0 * share:.3g} % of them are solved first"
    return Choice(SolverChain(_on_sample(problem, goal, share), newton, goal.tol), why)


def _on_sample(problem: Problem, goal: Goal, share: float) -> SampleNewton:
    """Make a solver for this share of the rows, which is about as exact as they determine."""
    steepness = problem.multiplier * problem.typical_curvature
    # The penalty of each coordinate is worth at least one row.
    least = np.tile(steepness * problem.row_extent**2, problem.loss.n_outputs)
    ridge = np.where(goal.convexity > 0.0, np.maximum(goal.convexity, least), 0.0)
    tol = max(0.1 * problem.n_coordinates / (share * problem.survey.n_rows), goal.tol)
    near = replace(goal, tol=tol, convexity=ridge)
    return SampleNewton(near, share=share, penalty=goal.convexity)


def _n_unseen(problem: Problem, n_drawn: float) -> int:
    """Count the columns that are zero in nearly all rows of a sample and only weakly penalised.

    Along them, the sample's Hessian is much too flat.
    """
    curvature = problem.multiplier * problem.typical_curvature * problem.survey.moment2
    is_steep = curvature > _STEEP * problem.penalty.strength
    return int(np.count_nonzero((_present_shares(problem) * n_drawn < _ROWS_TO_SEE) & is_steep))


def _present_shares(problem: Problem) -> Array:
    """Return a lower bound of the share of rows where each column is not zero."""
    survey = problem.survey
    largest2 = np.maximum(survey.lower**2, survey.upper**2)
    return np.divide(
        survey.moment2, survey.weight * largest2, out=np.ones(len(largest2)), where=largest2 > 0.0
    )


def _make_descent(name: str, problem: Problem, goal: Goal) -> Any:
    """Make the gradient method of this name."""
    n_rows = problem.survey.n_rows
    if name == "gd":
        return GradientDescent(goal)
    if name == "sgd":
        return StochasticGradientDescent(goal, n_rows)
    if name == "block-newton":
        return BlockNewton(goal)
    # L-BFGS solves growing samples first if the data are large.
    is_large = n_rows * problem.n_terms >= _LARGE
    return LBFGS(goal, growing_shares(n_rows, problem.n_terms) if is_large else (1.0,), n_rows)


def _by_gradients(name: str, problem: Problem, goal: Goal) -> Minimiser[Any]:
    """Chain a gradient method with a Newton step that certifies its result, if that is cheap."""
    if problem.n_coordinates <= WIDE or not _is_certified_by_penalty(problem, goal):
        return SolverChain(_make_descent(name, problem, goal), Newton(goal), goal.tol)
    return _certified_by_gradients(_make_descent(name, problem, _stopping_early(goal)), problem)


def _certified_by_gradients(solver: Any, problem: Problem) -> Minimiser[Any]:
    """Let a gradient method go so close to the optimum that gradients alone certify its result."""
    goal = solver.goal
    closer_by = np.clip(_CAUTION * _share_of_penalty(problem, goal), _CLOSEST, _CLOSER)
    closer = replace(goal, tol=goal.tol * float(closer_by))
    return _with_certificate(replace(solver, goal=closer), problem, goal)


def _stopping_early(goal: Goal) -> Goal:
    """Let a gradient method stop as soon as the penalty proves the gap."""
    return replace(goal, tol_by_penalty=0.5 * goal.tol)


def _share_of_penalty(problem: Problem, goal: Goal) -> float:
    """Return the curvature of the penalty, which certifies a gap, relative to the objective's."""
    share = goal.convexity[goal.convexity > 0.0].min(initial=1.0)
    # With fewer rows than terms, the objective is curved in as few directions.
    return float(share * min(problem.survey.n_rows / problem.n_terms, 1.0))


def _is_certified_by_penalty(problem: Problem, goal: Goal) -> bool:
    """Whether gradients alone can certify a result."""
    is_near = _CAUTION * _share_of_penalty(problem, goal) >= _CLOSEST
    return is_near and _is_bounded(problem, goal)


def _is_bounded(problem: Problem, goal: Goal) -> bool:
    """Whether every coordinate is penalised or an intercept."""
    is_held = (goal.convexity > 0.0) | (problem.absolute_weights > 0.0)
    return bool((is_held | problem.free_directions.any(axis=0)).all())


def _with_certificate(solver: Minimiser[Any], problem: Problem, goal: Goal) -> Minimiser[Any]:
    """Chain a solver with a gap certificate, if only intercepts are not penalised."""
    free = problem.free_directions
    if not len(free) or not _is_bounded(problem, goal):
        return solver
    certificate = GapCertificate(goal, problem.absolute_weights, free)
    return SolverChain(solver, certificate, goal.tol, after=frozenset({CONVERGED, MAX_ITER}))
