"""Solves the optimisation problem of an estimator, on all rows or on a random sample of them first.

The sample comes with the survey and stays in this process. It is solved only as exactly as its
optimum agrees with that of all rows. Later its Hessians help to solve all rows; see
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

from dask_dml._base.estimator import Run
from dask_dml._data.block_source import ArraySource
from dask_dml._engine.data_summary import TargetEncoder
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.loop import RunSpec
from dask_dml._engine.query import KnownSums, RoundResult
from dask_dml._matrix.operations import stack_rows
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._objective.queries import LinearSurvey
from dask_dml.linear_model._objective.request import Ask, Request
from dask_dml.linear_model._solvers.auto import choose_for_grid, choose_solver, has_short_rows
from dask_dml.linear_model._solvers.executor_wrappers import (
    KeptSample,
    PreconditionedSums,
    SampledSums,
    TrimmedMean,
    WorkerComparison,
)
from dask_dml.linear_model._solvers.minimize import (
    Outcome,
    minimise,
    recheck_certificate,
    with_likelihood,
)
from dask_dml.linear_model._solvers.newton import Newton, ResidualNewton
from dask_dml.linear_model._solvers.protocol import Goal, Minimiser

# Share of the rows in a sample, and its largest size.
_SHARE = 1 / 32
_SAMPLE_BYTES = 128_000_000
# Least rows for each coefficient. With fewer, classes separate, and the optimum is far away.
_ROWS_A_TERM = 25
# A sample is not worth it if it has more than this share of the rows, or if there are fewer values.
_LARGEST_SHARE = 1 / 7
_LEAST_VALUES = 4_000_000
# Multiplications for the largest Hessian that this process forms in reasonable time.
_LARGEST_HESSIAN = 6e10
_N_BLOCKS = 4
_MAX_ITER = 20
_ASKED_FOR = "asked for by Runtime"


def sample_share(n_rows: int, n_columns: int, row_nbytes: float) -> float:
    """Choose the share of the rows to draw, given their size; 0 if a sample is not worth it."""
    drawn = math.floor(min(_SHARE * n_rows, _SAMPLE_BYTES / max(row_nbytes, 1.0)))
    drawn = max(drawn, _ROWS_A_TERM * (n_columns + 1))
    worth_it = (
        drawn <= _LARGEST_SHARE * n_rows
        and drawn * row_nbytes <= _SAMPLE_BYTES
        and n_rows * n_columns >= _LEAST_VALUES
    )
    return drawn / n_rows if worth_it else 0.0


def is_worth_solving(problem: Problem, share: float) -> bool:
    """Whether solving a sample saves time, given its share of the rows.

    A squared loss does not need it: its optimum is known after one round.
    """
    n_rows = share * problem.survey.n_rows
    is_curved = problem.loss.self_concordance > 0.0 and problem.penalty.is_smooth
    return (
        is_curved
        and round(n_rows) >= _ROWS_A_TERM * problem.n_terms
        and (
            n_rows * problem.n_terms * problem.n_coordinates <= _LARGEST_HESSIAN
            or has_short_rows(problem)
        )
    )


@contextmanager
def open_sample(encoder: TargetEncoder, survey: LinearSurvey) -> Iterator[KeptSample | None]:
    """Open the sample of a survey for this process; None if all of its rows have weight zero."""
    drawn = survey.sample
    X, y = stack_rows([rows.X for rows in drawn]), np.concatenate([rows.y for rows in drawn])
    weight: Array = np.concatenate([np.ones(len(y)) if w is None else w for _, y, w in drawn])
    if not weight.any():
        yield None
        return
    share = len(y) / survey.n_rows
    weight /= share
    row_chunks = np.diff(np.linspace(0, len(y), _N_BLOCKS + 1).astype(int)).tolist()
    source = ArraySource(X, y, weight, ("",) * X.shape[1], tuple(row_chunks))
    executor = LocalExecutor(source)
    try:
        executor.derive(encoder)
        yield KeptSample(share, executor)
    finally:
        executor.close()


def solve_sample(
    problem: Problem, encoder: TargetEncoder, survey: RoundResult[LinearSurvey]
) -> tuple[Array, float]:
    """Solve the sample of a survey to within its statistical error.

    Returns its optimum in the coordinates of ``problem``, which is that of all rows, and the passes
    over the full data so far.
    """
    start = problem.start()
    with open_sample(encoder, survey.total) as sample:
        if sample is None:
            return start, 1.0
        n_rows = survey.total.n_rows
        tol = 0.1 * problem.n_coordinates / (sample.share * n_rows)
        solver = Newton(Goal.from_problem(problem, tol, _MAX_ITER))
        run = RunSpec("sample", solver.name, "", n_rows, 0, _N_BLOCKS, _MAX_ITER, tol)
        outcome = minimise(problem, solver, start, sample.executor, run, survey, (), 0.0)
    return outcome.state.point, 1.0 + outcome.passes * sample.share


def solve(
    problem: Problem,
    encoder: TargetEncoder,
    start: Array,
    method: Minimiser[Any] | str,
    run: Run,
    survey: RoundResult[LinearSurvey],
    sample_share: float,
    passes: float,
) -> Outcome:
    """Solve the problem of one column of y, after ``passes`` passes over the data.

    The first point is in the problem's coordinates, shape (d,). The method is a solver, or the name
    by which one is chosen here, of `base.OWN_SOLVERS`. The survey has a sample with this share of
    the rows, or none if the share is 0.
    """
    executor, plan, columns = run.executor, run.plan, run.source.columns
    goal, is_whole = (problem, run.tol, run.max_iter), columns.n_parts == 1
    executor.derive(encoder)
    kept: AbstractContextManager[KeptSample | None] = nullcontext()
    if sample_share and isinstance(method, str) and is_worth_solving(problem, sample_share):
        kept = open_sample(encoder, survey.total)
    with kept as sample:
        answering = executor
        if (moments := survey.total.moments) is not None:
            known = moments.statistics(problem.request(Ask(start, 2)))
            answering = KnownSums(answering, Request, known, survey)
        if sample is not None:
            answering = SampledSums(answering, sample)
        if plan.is_trimmed:
            answering = TrimmedMean(answering, problem, run.run_id)
        elif is_whole:
            answering = WorkerComparison(answering, problem, run.run_id)
        else:
            answering = PreconditionedSums(answering)
        kept_share = 0.0 if sample is None else sample.share
        loss = type(problem.loss).__name__
        if not plan.is_in_step:
            from dask_dml.linear_model._asynchronous.peers import minimise_out_of_step

            spec = run.describe(plan.name, loss, _ASKED_FOR)
            outcome = minimise_out_of_step(
                plan, problem, start, answering, spec, survey, run.listeners, passes, kept_share
            )
            return recheck_certificate(executor, outcome, run.tol)
        solver: Minimiser[Any]
        if plan.is_trimmed:
            solver, why = ResidualNewton(Goal.from_problem(*goal)), _ASKED_FOR
        elif not isinstance(method, str):
            solver, why = method, "the only one for this model"
        elif is_whole:
            solver, why = choose_solver(method, *goal, kept_share)
        else:
            widths = [stop - start for start, stop in pairwise(columns.edges)]
            solver, why = choose_for_grid(method, *goal, widths)
        is_exact = is_whole and not plan.is_trimmed
        outcome = minimise(
            problem,
            solver,
            start,
            answering,
            run.describe(solver.name, loss, why),
            survey,
            run.listeners,
            passes,
            run.keeper,
            compares_workers=is_exact,
        )
    if is_exact:
        outcome = recheck_certificate(executor, outcome, run.tol)
        outcome = with_likelihood(executor, outcome)
    return outcome
