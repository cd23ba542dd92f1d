"""Solves an estimator's optimization problem, optionally starting with a random subsample.

The subsample is copied to this process during the first pass over the data. Its optimum only
approximates the optimum of the full data, so there is no point in solving it more precisely than
its sampling error. Hessians computed on the subsample then speed up the fit on all rows; see
`dask_dml.linear_model._minimization.subsampled`.

References
----------
Erdogdu & Montanari 2015; Bollapragada, Byrd & Nocedal 2019.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from itertools import pairwise
from typing import Any

import numpy as np

from dask_dml._data.blocks.block_source import ArraySource
from dask_dml._engine.data_summary import EncodeTarget
from dask_dml._engine.executor import Executor, PrecomputedSums, RoundResult
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.loop import RunSpec
from dask_dml._engine.miscalculation import check_sampled_rows
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.solvers.linear_sums.summary import LinearDataSummary
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.solvers.protocol import EvaluationSpec, Optimizer, subsample_tolerance
from dask_dml._math.matrix.operations import stack_rows
from dask_dml._utils.arrays import weights_or_ones
from dask_dml._utils.batches import even_edges
from dask_dml._utils.typing import Array
from dask_dml.core._run import Run
from dask_dml.linear_model._minimization.auto import (
    Choice,
    choose_for_grid,
    choose_optimizer,
    choose_preconditioned,
    has_short_rows,
    needs_preconditioner,
)
from dask_dml.linear_model._minimization.builders import build_goal
from dask_dml.linear_model._minimization.executor_wrappers import (
    LocalSample,
    PreconditionedSums,
    SampledSums,
)
from dask_dml.linear_model._minimization.minimize import Solution, minimize
from dask_dml.linear_model._minimization.post_fit import (
    certify_perfect_fit,
    recheck_certificate,
    with_likelihood,
)
from dask_dml.linear_model._minimization.two_level import build_preconditioner
from dask_dml.linear_model._objective.problem import SMALL_HESSIAN_COORDINATES, Problem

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
_N_BLOCKS = 4  # the subsample is split into this many blocks
_MAX_ITER = 20  # Newton steps on the subsample
_REQUESTED = "requested by Runtime"


def choose_sample_fraction(n_rows: int, n_columns: int, row_nbytes: float) -> float:
    """Choose the fraction of rows to subsample, or return 0 if subsampling would not pay off."""
    n_drawn = math.floor(min(_SAMPLE_FRACTION * n_rows, _MAX_SAMPLE_BYTES / max(row_nbytes, 1.0)))
    n_drawn = max(n_drawn, _MIN_ROWS_PER_TERM * (n_columns + 1))
    pays_off = (
        n_drawn <= _MAX_SAMPLE_FRACTION * n_rows
        and n_drawn * row_nbytes <= _MAX_SAMPLE_BYTES
        and n_rows * n_columns >= _MIN_VALUES
        and n_columns <= SMALL_HESSIAN_COORDINATES  # a subsample is solved with Hessians
    )
    return n_drawn / n_rows if pays_off else 0.0


def is_worth_solving(problem: Problem, fraction: float) -> bool:
    """Whether it saves time to start by fitting a subsample with this fraction of the rows.

    This is always False for the squared loss, whose optimum is known after a single round, and for
    a penalty that is not smooth, whose proximal solver draws its own subsample.
    """
    if problem.loss.is_quadratic or not problem.penalty.is_smooth:
        return False
    n_drawn = fraction * problem.summary.n_rows
    if round(n_drawn) < _MIN_ROWS_PER_TERM * problem.n_terms:
        return False
    dense_hessian_cost = n_drawn * problem.n_terms * problem.n_coordinates
    return dense_hessian_cost <= _MAX_HESSIAN_COST or has_short_rows(problem)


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
    weight: Array = np.concatenate(
        [weights_or_ones(rows.sample_weight, len(rows.y)) for rows in drawn]
    )
    if not weight.any():
        yield None
        return
    fraction = len(y) / summary.n_rows
    weight /= fraction  # Sums over the subsample then estimate sums over all rows.
    row_chunks = np.diff(even_edges(len(y), _N_BLOCKS)).tolist()
    source = ArraySource(
        X, y, weight, feature_names=("",) * X.shape[1], row_chunks=tuple(row_chunks)
    )
    with closing(LocalExecutor(source)) as executor:
        executor.derive(encoder)
        yield LocalSample(fraction, executor)


def solve_sample(
    problem: Problem, encoder: EncodeTarget, summary: RoundResult[LinearDataSummary]
) -> tuple[Array, float]:
    """Solve the problem on the subsample drawn during the first pass, to within its sampling error.

    Returns the subsample's optimum, in the coordinates of the full-data ``problem``, and the number
    of passes over the full data used so far, including the data summary's one.

    If the subsample has no weight, the problem's usual starting point is returned instead.
    """
    start = problem.start()
    with open_sample(encoder, summary.total) as sample:
        if sample is None:
            return start, 1.0
        n_rows = summary.total.n_rows
        tol = subsample_tolerance(problem.n_coordinates, sample.fraction * n_rows)
        newton = Newton(build_goal(problem, tol, _MAX_ITER))
        # No callback follows this run, so the loss's name and `n_columns` are placeholders.
        spec = RunSpec(
            run_id="sample",
            solver=newton.name,
            loss="",
            n_rows=n_rows,
            n_columns=0,
            n_blocks=_N_BLOCKS,
            max_iter=_MAX_ITER,
            tol=tol,
        )
        solution = minimize(
            problem,
            newton,
            first=start,
            executor=sample.executor,
            spec=spec,
            summary=summary,
            listeners=(),
            passes=0.0,
        )
    return solution.state.point, 1.0 + solution.passes * sample.fraction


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
    - ``method``: an optimizer, or one of the names in `_base.OWN_SOLVERS`.
    - ``sample_fraction``: the fraction of the rows in ``summary``'s subsample, or 0 if it has none.
    - ``passes``: the number of passes over the data so far.
    """
    executor = run.executor
    plan = run.plan
    executor.derive(encoder)
    sample_context: AbstractContextManager[LocalSample | None] = nullcontext()
    if isinstance(method, str) and is_worth_solving(problem, sample_fraction):
        sample_context = open_sample(encoder, summary.total)

    with sample_context as sample:
        wrapped_executor = _wrap_executor(run, problem, start, summary=summary, sample=sample)
        local_fraction = 0.0 if sample is None else sample.fraction
        loss_name = type(problem.loss).__name__
        if not plan.is_synchronous:
            from dask_dml.linear_model._asynchronous.minimize import minimize_asynchronously

            problem.check_hessian_fits(problem.n_coordinates)
            spec = run.describe(plan.name, loss_name, _REQUESTED)
            solution = minimize_asynchronously(
                plan,
                problem,
                start,
                executor=wrapped_executor,
                run=spec,
                summary=summary,
                listeners=run.callbacks,
                passes=passes,
                local_fraction=local_fraction,
            )
            return recheck_certificate(executor, solution, run.tol)
        choice, setup_passes = _choose(
            method, problem, run, summary=summary.total, local_fraction=local_fraction
        )
        solution = minimize(
            problem,
            choice.optimizer,
            first=start,
            executor=wrapped_executor,
            spec=run.describe(choice.optimizer.name, loss_name, choice.why),
            summary=summary,
            listeners=run.callbacks,
            passes=passes + setup_passes,
            keeper=run.checkpoints,
        )

    if not problem.has_affordable_hessian:
        solution = certify_perfect_fit(executor, solution, run.tol)
    if run.source.columns.has_whole_rows:
        solution = recheck_certificate(executor, solution, run.tol)
    # Empty columns are left out only of data that has more features than `summary()` allows.
    if run.source.columns.has_whole_rows and problem.summary.columns is None:
        solution = with_likelihood(executor, solution)
    return solution


def _wrap_executor(
    run: Run,
    problem: Problem,
    start: Array,
    *,
    summary: RoundResult[LinearDataSummary],
    sample: LocalSample | None,
) -> Executor:
    """Wrap the run's executor in up to three layers, as the fit requires.

    The first saves a pass by deriving the sums at `start` from the data summary. The second runs
    queries for the subsample in this process. The third preconditions the gradients if the columns
    are split across workers.
    """
    executor = run.executor
    moments = summary.total.moments
    if moments is not None:
        first_sums = moments.statistics(problem.request(EvaluationSpec(start, order=2)))
        executor = PrecomputedSums(executor, Request, first_sums, summary)
    if sample is not None:
        executor = SampledSums(executor, sample)
    if not run.source.columns.has_whole_rows:
        executor = PreconditionedSums(executor)
    return executor


def _choose(
    method: Optimizer[Any] | str,
    problem: Problem,
    run: Run,
    *,
    summary: LinearDataSummary,
    local_fraction: float,
) -> tuple[Choice, float]:
    """Return the optimizer for `method`, and the passes that were spent on its preconditioner."""
    if not isinstance(method, str):
        return Choice(method, "the only one for this model"), 0.0
    if not run.source.columns.has_whole_rows:
        widths = [stop - start for start, stop in pairwise(run.source.columns.edges)]
        return choose_for_grid(method, problem, run.tol, run.max_iter, part_terms=widths), 0.0

    choice = choose_optimizer(method, problem, run.tol, run.max_iter, local_fraction=local_fraction)
    # The preconditioner finds one-hot groups from `predecessors`, which is collected only for wide
    # data that is sparse or categorical.
    if summary.predecessors is None or not needs_preconditioner(method, problem):
        return choice, 0.0
    preconditioner = build_preconditioner(run.executor, problem, summary.predecessors)
    if preconditioner is not None:
        choice = choose_preconditioned(problem, run.tol, run.max_iter, preconditioner)
    return choice, 1.0  # The pass was spent even if it gave no preconditioner.
