"""Asynchronous fits, in which workers train on their own blocks and exchange messages.

The workers either share a parameter server (`incremental_newton`) or are peers (`peers`). Their
result is used as a warm start for a few synchronous rounds, which bound the optimality gap.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np

from dask_dml._distributed.topologies.fit import fit_asynchronously
from dask_dml._distributed.topologies.membership import PAUSED, Trainer
from dask_dml._distributed.topologies.rounds import Rounds
from dask_dml._distributed.topologies.topology import TrainingPlan
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.loop import Callback, FitEnded, FitStarted, RunSpec, combine_callbacks
from dask_dml._engine.solver import BIASED, check_convergence
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.solvers.protocol import EvaluationSpec, Optimizer
from dask_dml._math.blas import single_threaded_blas
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._asynchronous.block_gradients import StartingGradientsQuery
from dask_dml.linear_model._asynchronous.incremental_newton import (
    AsynchronousFit,
    choose_ridge,
)
from dask_dml.linear_model._asynchronous.peers import PeerFit
from dask_dml.linear_model._minimization.auto import choose_around_async
from dask_dml.linear_model._minimization.builders import build_goal
from dask_dml.linear_model._minimization.minimize import Solution, minimize
from dask_dml.linear_model._minimization.subsampled import GRAM_COST, growing_fractions
from dask_dml.linear_model._objective.problem import Problem

# Maximum number of coefficients in an asynchronous fit, which stores a dense d x d Hessian.
_MAX_COORDINATES = 4000
# Time budget for the initial Hessian estimate, relative to computing one gradient on all rows.
_HESSIAN_PASSES = 0.5
# Peers stop when the predicted decrease of the objective falls to this fraction of the tolerance.
# The margin is needed because the optimality gap is checked afterwards with an upper bound, which
# is a few times the true gap.
_PEER_TOL_FACTOR = 0.1


def minimize_asynchronously(
    plan: TrainingPlan,
    problem: Problem,
    start: Array,
    executor: Executor,
    run: RunSpec,
    summary: RoundResult[DataSummary],
    listeners: Sequence[Callback],
    passes: float,
    local_fraction: float,
) -> Solution:
    """Train asynchronously on the workers, then bound the optimality gap in synchronous rounds.

    See `minimize` for the parameters, and `choose_optimizer` for ``local_fraction``. Raises
    `IncompatibleError` if the problem has too many coefficients.
    """
    d = problem.n_coordinates
    if d > _MAX_COORDINATES:
        raise IncompatibleError(
            f"Runtime(topology={plan.topology!r}, consistency={plan.consistency!r}) stores a dense "
            f"Hessian, but the model has {d:,} coefficients: use the default runtime for more "
            f"than {_MAX_COORDINATES:,}"
        )
    emit = combine_callbacks(listeners)
    emit(FitStarted(run, summary))
    rounds = Rounds(run, emit, passes)

    def run_synchronously(optimizer: Optimizer[Any], point: Array) -> Solution:
        return minimize(
            problem,
            optimizer,
            point,
            executor,
            spec=run,
            summary=summary,
            listeners=(rounds.forward,),
            passes=rounds.passes,
        )

    initial_optimizer, final_optimizer = choose_around_async(
        problem, run.tol, run.max_iter, local_fraction
    )
    # Start from a fit to a subsample. Skip this if the caller has supplied a warm start, which is
    # a better starting point.
    if initial_optimizer is not None and np.array_equal(start, problem.start()):
        start = run_synchronously(initial_optimizer, start).state.point
    while (trainer := _make_trainer(plan, problem, start, executor, rounds)) is not None:
        result = fit_asynchronously(trainer, executor, plan.transport, rounds)
        start = result.point
        if result.reason != PAUSED:
            break
    if plan.rule == "tracking":
        solution = run_synchronously(final_optimizer, start)
    else:
        # The rule "plain" stops short of the optimum. Keep its result as it is, and run zero
        # Newton iterations just to bound its optimality gap.
        gap_only = Newton(build_goal(problem, tol=0.0, max_iter=0))
        solution = run_synchronously(gap_only, start)
        reason = check_convergence(solution.state.gap, run.tol, obstacle=BIASED)
        solution = replace(solution, state=replace(solution.state, reason=reason))
    emit(FitEnded(run, solution.state.reason, solution.state.gap))
    return solution


def _make_trainer(
    plan: TrainingPlan,
    problem: Problem,
    point: Array,
    executor: Executor,
    rounds: Rounds,
) -> Trainer | None:
    """Build the configuration that the workers need to train asynchronously from `point`.

    If the Hessian at `point` is not finite although the gradients are, this returns None, which
    leaves the fit to the synchronous solver that runs next.
    """
    fraction = _choose_hessian_fraction(problem)
    sums = rounds.run_query(
        executor, problem.request(EvaluationSpec(point, order=2, fraction=fraction))
    )
    with single_threaded_blas():
        evaluation = problem.evaluation(point, sums)
    hessian = cast("Array", evaluation.hessian)
    gradients_query = StartingGradientsQuery(problem.request(EvaluationSpec(point, order=1)))
    if not np.isfinite(hessian).all():
        # Unlike the sum, this query can name the worker whose values are not finite.
        rounds.run_query(executor, gradients_query)
        return None

    if not plan.has_server:
        return PeerFit(
            problem=problem,
            point=point,
            hessian=hessian + choose_ridge(hessian) * np.eye(len(point)),
            n_blocks=len(executor.source.row_chunks),
            tol=_PEER_TOL_FACTOR * rounds.run.tol * abs(evaluation.value),
            rule=plan.rule,
            mixing=plan.mixing,
            groups=plan.grouping,
        )

    per_block = rounds.run_query(executor, gradients_query)
    block_evaluations = [problem.losses(block_sums) for block_sums in per_block]
    penalty = 0.5 * float(problem.convexity @ point**2)
    return AsynchronousFit(
        problem=problem,
        point=point,
        value=sum(each.value for each in block_evaluations) + penalty,
        gradients=np.stack([each.gradient for each in block_evaluations]),
        hessian=hessian,
        sample_fraction=fraction,
        tol=rounds.run.tol,
        staleness=plan.staleness,
    )


def _choose_hessian_fraction(problem: Problem) -> float:
    """Return the fraction of the rows on which to estimate the initial Hessian."""
    passes_per_full_hessian = GRAM_COST * problem.n_coordinates
    affordable = _HESSIAN_PASSES / passes_per_full_hessian
    smallest_useful = growing_fractions(problem.summary.n_rows, problem.n_terms)[0]
    return min(max(affordable, smallest_useful), 1.0)
