"""Solves an estimator's optimization problem, optionally starting with a random subsample.

The subsample is copied to this process during the first pass over the data. Its optimum only
approximates the optimum of the full data, so there is no point in solving it more precisely than
its sampling error. Hessians computed on the subsample then speed up the fit on all rows; see
`dask_dml.linear_model._solvers.subsampled`.

References
----------
Erdogdu & Montanari 2015; Bollapragada, Byrd & Nocedal 2019.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import pairwise
from typing import Any

import numpy as np

from dask_dml._data.block_source import ArraySource
from dask_dml._engine.data_summary import EncodeTarget
from dask_dml._engine.executor import PrecomputedSums, RoundResult
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.loop import RunSpec
from dask_dml._engine.malformed import check_sampled_rows
from dask_dml._linear_sums.request import Request
from dask_dml._linear_sums.summary import LinearDataSummary
from dask_dml._matrix.operations import stack_rows
from dask_dml._optimize.newton import Newton
from dask_dml._optimize.protocol import EvaluationSpec, Optimizer, subsample_tolerance
from dask_dml._utils.typing import Array
from dask_dml.core._run import Run
from dask_dml.linear_model._objective.problem import SMALL_HESSIAN_COORDINATES, Problem
from dask_dml.linear_model._solvers.auto import (
    choose_for_grid,
    choose_optimizer,
    choose_preconditioned,
    has_short_rows,
    needs_preconditioner,
)
from dask_dml.linear_model._solvers.builders import build_goal
from dask_dml.linear_model._solvers.executor_wrappers import (
    LocalSample,
    PreconditionedSums,
    SampledSums,
)
from dask_dml.linear_model._solvers.minimize import Solution, minimize
from dask_dml.linear_model._solvers.post_fit import (
    certify_perfect_fit,
    recheck_certificate,
    with_likelihood,
)
from dask_dml.linear_model._solvers.two_level import build_preconditioner

# Default fraction of the rows in the subsample, and its maximum size in bytes.
_SAMPLE_FRACTION = 1 / 32
_MAX_SAMPLE_BYTES = 128_000_000
# The subsample needs this many rows per coefficient. With fewer rows, the classes tend to be
# separable, which puts the subsample's optimum far from the full data's optimum.
_MIN_ROWS_PER_TERM = 25
# Subsampling does not pay off if it needs more than this fraction of the rows, or if X has fewer
# than `_MIN_VALUES` entries.
_MAX_SAMPLE_FRACTION = 1 / 7
_MIN_VALUES = 4_000_000
# The subsample is too slow to fit in this process if its Hessian takes more multiplications than
# this.
_MAX_HESSIAN_COST = 6e10
_N_BLOCKS = 4
_MAX_ITER = 20
_REQUESTED = "requested by Runtime"


def choose_sample_fraction(n_rows: int, n_columns: int, row_nbytes: float) -> float:
    """Choose the fraction of rows to subsample, or return 0 if subsampling would not pay off."""
    drawn = math.floor(min(_SAMPLE_FRACTION * n_rows, _MAX_SAMPLE_BYTES / max(row_nbytes, 1.0)))
    drawn = max(drawn, _MIN_ROWS_PER_TERM * (n_columns + 1))
    worth_it = (
        drawn <= _MAX_SAMPLE_FRACTION * n_rows
        and drawn * row_nbytes <= _MAX_SAMPLE_BYTES
        and n_rows * n_columns >= _MIN_VALUES
        and n_columns <= SMALL_HESSIAN_COORDINATES  # a subsample is solved with Hessians
    )
    return drawn / n_rows if worth_it else 0.0


def is_worth_solving(problem: Problem, fraction: float) -> bool:
    """Whether it saves time to start by fitting a subsample with this fraction of the rows.

    This is always False for the squared loss, whose optimum is known after a single round.
    """
    n_rows = fraction * problem.summary.n_rows
    is_curved = problem.loss.self_concordance > 0.0 and problem.penalty.is_smooth
    return (
        is_curved
        and round(n_rows) >= _MIN_ROWS_PER_TERM * problem.n_terms
        and (
            n_rows * problem.n_terms * problem.n_coordinates <= _MAX_HESSIAN_COST
            or has_short_rows(problem)
        )
    )


@contextmanager
def open_sample(encoder: EncodeTarget, summary: LinearDataSummary) -> Iterator[LocalSample | None]:
    """Yield a `LocalSample`, which runs queries on the subsample drawn during the first pass.

    Yields None if every row of the subsample has zero weight.
    """
    drawn = summary.sample
    for rows in drawn:
        check_sampled_rows(rows.X)
    X = stack_rows([rows.X for rows in drawn])
    y = np.concatenate([rows.y for rows in drawn])
    weight: Array = np.concatenate([np.ones(len(y)) if w is None else w for _, y, w in drawn])
    if not weight.any():
        yield None
        return
    fraction = len(y) / summary.n_rows
    weight /= fraction
    row_chunks = np.diff(np.linspace(0, len(y), _N_BLOCKS + 1).astype(int)).tolist()
    source = ArraySource(X, y, weight, ("",) * X.shape[1], tuple(row_chunks))
    executor = LocalExecutor(source)
    try:
        executor.derive(encoder)
        yield LocalSample(fraction, executor)
    finally:
        executor.close()


def solve_sample(
    problem: Problem, encoder: EncodeTarget, summary: RoundResult[LinearDataSummary]
) -> tuple[Array, float]:
    """Solve the problem on the subsample drawn during the first pass, to within its sampling error.

    Returns the subsample's optimum, in the coordinates of the full-data ``problem``, and the number
    of passes over the full data used so far.
    """
    start = problem.start()
    with open_sample(encoder, summary.total) as sample:
        if sample is None:
            return start, 1.0
        n_rows = summary.total.n_rows
        tol = subsample_tolerance(problem.n_coordinates, sample.fraction * n_rows)
        solver = Newton(build_goal(problem, tol, _MAX_ITER))
        run = RunSpec("sample", solver.name, "", n_rows, 0, _N_BLOCKS, _MAX_ITER, tol)
        outcome = minimize(problem, solver, start, sample.executor, run, summary, (), 0.0)
    return outcome.state.point, 1.0 + outcome.passes * sample.fraction


def solve(
    problem: Problem,
    encoder: EncodeTarget,
    start: Array,
    method: Optimizer[Any] | str,
    run: Run,
    summary: RoundResult[LinearDataSummary],
    sample_fraction: float,
    passes: float,
) -> Solution:
    """Solve the problem for one column of y.

    - ``start``: the initial point in the problem's coordinates, shape (d,).
    - ``method``: a solver, or one of the names in `_base.OWN_SOLVERS`.
    - ``sample_fraction``: the fraction of the rows in ``summary``'s subsample, or 0 if it has none.
    - ``passes``: the number of passes over the data so far.
    """
    executor = run.executor
    plan = run.plan
    columns = run.source.columns
    goal = (problem, run.tol, run.max_iter)
    has_whole_rows = columns.n_parts == 1
    executor.derive(encoder)
    sample_context: AbstractContextManager[LocalSample | None] = nullcontext()
    if sample_fraction and isinstance(method, str) and is_worth_solving(problem, sample_fraction):
        sample_context = open_sample(encoder, summary.total)
    with sample_context as sample:
        wrapped = executor
        if (moments := summary.total.moments) is not None:
            known = moments.statistics(problem.request(EvaluationSpec(start, order=2)))
            wrapped = PrecomputedSums(wrapped, Request, known, summary)
        if sample is not None:
            wrapped = SampledSums(wrapped, sample)
        if not has_whole_rows:
            wrapped = PreconditionedSums(wrapped)
        kept_fraction = 0.0 if sample is None else sample.fraction
        loss = type(problem.loss).__name__
        if not plan.is_synchronous:
            from dask_dml.linear_model._asynchronous.minimize import minimize_asynchronously

            problem.check_hessian_fits(problem.n_coordinates)
            spec = run.describe(plan.name, loss, _REQUESTED)
            outcome = minimize_asynchronously(
                plan, problem, start, wrapped, spec, summary, run.callbacks, passes, kept_fraction
            )
            return recheck_certificate(executor, outcome, run.tol)
        solver: Optimizer[Any]
        if not isinstance(method, str):
            solver = method
            why = "the only one for this model"
        elif has_whole_rows:
            solver, why = choose_optimizer(method, *goal, kept_fraction)
            predecessors = summary.total.predecessors
            if predecessors is not None and needs_preconditioner(method, problem):
                passes += 1.0
                if preconditioner := build_preconditioner(executor, problem, predecessors):
                    solver, why = choose_preconditioned(*goal, preconditioner)
        else:
            widths = [stop - start for start, stop in pairwise(columns.edges)]
            solver, why = choose_for_grid(method, *goal, widths)
        outcome = minimize(
            problem,
            solver,
            start,
            wrapped,
            run.describe(solver.name, loss, why),
            summary,
            run.callbacks,
            passes,
            run.checkpoints,
        )
    if not problem.has_affordable_hessian:
        outcome = certify_perfect_fit(executor, outcome, run.tol)
    if has_whole_rows:
        outcome = recheck_certificate(executor, outcome, run.tol)
        outcome = with_likelihood(executor, outcome)
    return outcome
