"""Selection of the optimizer for a linear model.

`choose_optimizer` handles data that is split by rows only. `choose_for_grid` handles data that is
split by columns too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from dask_dml._engine.solver import CONVERGED, ILL_CONDITIONED, MAX_ITER
from dask_dml._engine.solvers.chain import OptimizerChain
from dask_dml._engine.solvers.gap_certificate import GapCertificate
from dask_dml._engine.solvers.gradient_descent import GradientDescent
from dask_dml._engine.solvers.lbfgs import LBFGS, BlockNewton
from dask_dml._engine.solvers.newton import Newton, SampleNewton
from dask_dml._engine.solvers.protocol import Goal, Optimizer, subsample_tolerance
from dask_dml._engine.solvers.proximal_lbfgs import ProximalLBFGS
from dask_dml._utils.typing import Array
from dask_dml.linear_model._minimization.builders import build_goal, build_proximal_newton
from dask_dml.linear_model._minimization.subsampled import SubsampledNewton, growing_fractions
from dask_dml.linear_model._minimization.two_level import (
    MIN_CURVATURE_RATIO,
    TwoLevelPreconditioner,
    compute_curvature_ratios,
)
from dask_dml.linear_model._objective.problem import Problem

# Newton's method is faster than L-BFGS for up to this many coefficients. The limit is lower for
# multiclass problems, as the cost of a Hessian grows with both features and classes.
_NEWTON_COORDINATES = 1200
_NEWTON_COORDINATES_CLASSES = 300
WIDE = 150  # with at least this many coefficients, a full Hessian costs more than several gradients
# Subsampled Hessians are used for up to this many coefficients, provided that the data have at
# least `_ROWS_PER_COORDINATE` rows per coefficient.
_HESSIAN_COORDINATES = 2000
_ROWS_PER_COORDINATE = 20
# A subsampled Hessian is inaccurate for a *rare* feature, which meets two conditions:
# - it is nonzero in fewer than `_MIN_NONZERO_ROWS` rows of the subsample;
# - along it, the loss has over `_LOSS_TO_PENALTY_RATIO` times the curvature of the penalty.
# Quasi-Newton updates can make up for at most `_MAX_RARE_FEATURES` rare features.
_MIN_NONZERO_ROWS = 3.0
_LOSS_TO_PENALTY_RATIO = 30.0
_MAX_RARE_FEATURES = 10
# If there are too many rare features for subsampled Hessians, Newton's method with full Hessians is
# used for up to this many coefficients. Below this limit it is faster than L-BFGS.
_RARE_COORDINATES = 3000
# If sparse or categorical rows store at most this many values, a full Hessian costs only a few
# gradients. The Hessian is then computed on all rows in every round.
_FEW_VALUES = 60
# Newton's method can be warm-started by first fitting a subsample. With d coefficients, this is
# done only if a full Hessian takes at least ``_HESSIAN_TO_CHOLESKY_RATIO * d**3`` multiplications.
# Otherwise, factorizing the subsample's Hessians would take more time than the warm start saves.
_HESSIAN_TO_CHOLESKY_RATIO = 0.25
# In one Newton step, the update of a single coefficient may change a raw prediction by at most this
# much. A change of 4 in the log-odds takes a probability from 2 % to 50 %.
_MAX_SCORE_CHANGE = 4.0
# Data with fewer values than this are not subsampled, because a full pass over them takes less time
# than the overhead of a round.
_LARGE = 4_000_000
# A block-diagonal preconditioner is not used in two cases:
# - every column block has at most `_NARROW_BLOCK` columns, so preconditioning gains nothing;
# - a block's Hessian has more than `_BLOCK_ENTRIES` entries, so it costs more time than it saves.
_NARROW_BLOCK = 4
_BLOCK_ENTRIES = 4_000_000
# Up to this condition number, plain L-BFGS needs about as many passes as it does with a subsampled
# Hessian as preconditioner.
_WELL_CONDITIONED = 4.0
# Features that are nonzero in less than this fraction of the rows are often one-hot encoded
# categories. Such features are nearly collinear as a group, which a subsample does not reveal.
_DENSE_FRACTION = 0.01
# Bounding the optimality gap without a Hessian takes this many gradient passes over the data, plus
# one per unpenalized intercept.
_CERTIFYING_PASSES = 5
# With d coefficients, forming the Hessians, factorizing them and computing their eigenvalues takes
# about as long as a pass over ``_EIGENVALUE_COST * d**2`` rows. The cost estimates were calibrated
# on the benchmarks `wide-independent` and `multinomial-independent`.
_EIGENVALUE_COST = 2.0
# Without a Hessian, the bound on the optimality gap is loose. For that bound to fall below `tol`, a
# first-order method must run with a tighter tolerance: `tol` times a factor in this range.
_MAX_TOL_FACTOR = 1e-3
_MIN_TOL_FACTOR = 1e-7
# The default `max_iter` suits Newton's method. L-BFGS needs more iterations, but each is cheaper.
_DEFAULT_ITERATIONS = 100
_LBFGS_ITERATIONS = 1000
# A first-order method may underestimate its optimality gap, so its tolerance is also multiplied by
# this factor.
_SAFETY_FACTOR = 0.1
# Sparse or categorical data with more features than this may get a `TwoLevelPreconditioner`.
PRECONDITIONED_FEATURES = _NEWTON_COORDINATES
# With fewer rows than features, unpreconditioned steps stay in the row space of X. That is worth
# more, unless the loss has on average at most this many times the curvature of the penalty.
_MAX_UNDERDETERMINED_RATIO = 3.0
# If one row has over this many times the curvature of the penalty, the penalty bounds the gap so
# loosely that a full Hessian takes fewer passes.
_MAX_ROW_RATIO = 1000.0

_FirstOrder = LBFGS | BlockNewton | GradientDescent


class Choice(NamedTuple):
    """An optimizer, and a sentence that explains why it was chosen."""

    optimizer: Optimizer[Any]
    why: str


def choose_optimizer(
    name: str, problem: Problem, tol: float, max_iter: int, local_fraction: float
) -> Choice:
    """Choose the optimizer for data that are partitioned by rows only.

    - ``name``: one of "auto", "newton", "block-newton", "lbfgs", "gd".
    - ``tol``, ``max_iter``: see `Goal`.
    - ``local_fraction``: the fraction of the rows that were copied to this process as a subsample
      during the first pass over the data, or 0 if there is no such subsample.
    """
    goal = build_goal(problem, tol, max_iter)
    if not problem.penalty.is_smooth:
        optimizer = build_proximal_newton(problem, tol, max_iter)
        if problem.penalty.is_positive:
            return Choice(optimizer, "non-negative coefficients need a proximal step")
        return Choice(optimizer, "an L1 penalty needs a proximal step")
    if name == "auto":
        return _choose_automatically(problem, goal, local_fraction)
    why = f"requested with solver={name!r}"
    if name == "block-newton":
        why = f"{why}; all columns form a single block"
    if name in ("newton", "block-newton"):
        return Choice(Newton(goal), why)
    return Choice(_by_gradients(name, problem, goal), why)


def needs_preconditioner(name: str, problem: Problem) -> bool:
    """Whether `choose_preconditioned` should solve this problem, whose data are wide and sparse."""
    penalty = problem.penalty
    allows_lbfgs = name == "lbfgs" or (name == "auto" and not has_short_rows(problem))
    has_only_l2 = penalty.is_smooth and penalty.strength > 0.0
    is_wide = len(problem.center) > PRECONDITIONED_FEATURES
    if not (is_wide and allows_lbfgs and has_only_l2):
        return False
    # Along each feature, this is the curvature of the loss divided by that of the penalty.
    ratios = compute_curvature_ratios(problem)
    if not ratios.max() > MIN_CURVATURE_RATIO:
        return False
    is_used = ratios > 0.0
    if problem.summary.n_rows < np.count_nonzero(is_used):
        # Plain steps stay in the row space of X, which is worth more unless the penalty is strong.
        return bool(ratios[is_used].mean() <= _MAX_UNDERDETERMINED_RATIO)
    # A weak penalty bounds the gap so loosely that a full Hessian takes fewer passes.
    n_nonzero = problem.summary.n_rows * _nonzero_fractions(problem)
    is_weakly_penalized = np.median(ratios[is_used] / n_nonzero[is_used]) > _MAX_ROW_RATIO
    prefers_full_hessian = is_weakly_penalized and problem.has_affordable_hessian
    return not prefers_full_hessian


def choose_preconditioned(
    problem: Problem, tol: float, max_iter: int, preconditioner: TwoLevelPreconditioner
) -> Choice:
    """Choose preconditioned L-BFGS, which runs until the penalty bounds its optimality gap."""
    if max_iter == _DEFAULT_ITERATIONS:
        max_iter = _LBFGS_ITERATIONS
    goal = build_goal(problem, tol, max_iter)
    # With ``tol=0``, a small predicted decrease is not enough to stop L-BFGS.
    lbfgs_goal = replace(
        _stopping_early(goal), tol=0.0, intercept_coupling=_estimate_intercept_coupling(problem)
    )
    lbfgs = LBFGS(lbfgs_goal, preconditioner=preconditioner)
    why = (
        f"{problem.summary.n_rows:,} rows and {problem.n_coordinates:,} coefficients: too many for "
        "Hessians, so that of the frequent features serves as preconditioner"
    )
    optimizer = _with_certificate(lbfgs, problem, goal)
    if problem.has_affordable_hessian and not _is_certified_by_penalty(problem, goal):
        # Newton's method runs only if rounding errors in the gradient keep that bound above `tol`.
        optimizer = OptimizerChain(optimizer, Newton(goal), tol)
    return Choice(optimizer, why)


def _estimate_intercept_coupling(problem: Problem) -> float:
    """Estimate how much the gap bound grows per unit of the intercepts' squared gradient.

    A feature's gradient changes with the intercept's by the feature's mean, weighted by the
    curvature of each row. That is taken to be within a standard deviation of the plain mean.
    """
    summary = problem.summary
    mean_square = np.sum((summary.mean - problem.center) ** 2) + summary.variance.max()
    # The bound is half the squared gradient over the penalty's strength. ``scale[-1]`` converts the
    # intercept's gradient from the solver's coordinates.
    return float(0.5 * mean_square * problem.scale[-1] ** 2 / problem.penalty.strength)


def choose_for_grid(
    name: str, problem: Problem, tol: float, max_iter: int, part_terms: Sequence[int]
) -> Choice:
    """Choose the optimizer when columns are split across workers, so no full Hessian is available.

    ``part_terms`` holds the number of columns in each column block. See `choose_optimizer` for the
    other parameters.
    """
    goal = build_goal(problem, tol, max_iter)
    shape = f"{problem.summary.n_rows:,} rows, {problem.n_coordinates:,} coefficients"
    if problem.penalty.absolute > 0.0:
        why = (
            f"{shape}: an L1 penalty needs a proximal step, using only "
            f"gradients across {_describe_column_blocks(part_terms)}"
        )
        proximal = ProximalLBFGS(goal, problem.absolute_weights)
        return Choice(_with_certificate(proximal, problem, goal), why)
    why = f"requested with solver={name!r}"
    if name == "auto":
        name, reason = _choose_name_for_grid(problem, part_terms)
        why = f"{shape}: {reason}"
    # `_make_first_order` would start L-BFGS on subsamples. Here it uses all rows throughout.
    optimizer = LBFGS(goal) if name == "lbfgs" else _make_first_order(name, problem, goal)
    return Choice(_certified_by_gradients(optimizer, problem), why)


def _choose_name_for_grid(problem: Problem, part_terms: Sequence[int]) -> tuple[str, str]:
    """Return "block-newton" if Hessians of the column blocks pay off, or "lbfgs", and why."""
    widest = max(part_terms)
    blocks = _describe_column_blocks(part_terms)
    if problem.n_terms > problem.summary.n_rows:
        return "lbfgs", f"with fewer rows than coefficients, {blocks} are nearly collinear"
    if widest <= _NARROW_BLOCK:
        return "lbfgs", f"{blocks} are too narrow to gain from per-block Hessians"
    if problem.loss.n_outputs * widest**2 > _BLOCK_ENTRIES:
        return "lbfgs", f"Hessians of {blocks} cost more than they save"
    return "block-newton", f"Hessians of {blocks} save more than they cost"


def _describe_column_blocks(part_terms: Sequence[int]) -> str:
    return f"{len(part_terms):,} blocks of up to {max(part_terms):,} columns"


def choose_around_async(
    problem: Problem, tol: float, max_iter: int, local_fraction: float
) -> tuple[Optimizer[Any] | None, Optimizer[Any]]:
    """Choose the synchronous optimizers that run before and after asynchronous training.

    Returns two optimizers:

    - one that computes a warm start on a subsample, or None for small data;
    - one that refines the result of asynchronous training and bounds its optimality gap.

    See `choose_optimizer` for the parameters.
    """
    goal = build_goal(problem, tol, max_iter)
    n_rows = problem.summary.n_rows
    n_terms = problem.n_terms
    fraction = local_fraction or growing_fractions(n_rows, n_terms)[0]
    if fraction == 1.0 or n_rows * n_terms < _LARGE:
        return None, Newton(goal)
    on_all_rows = SubsampledNewton(goal, n_rows, n_terms, fractions=(1.0,))
    refinement = OptimizerChain(on_all_rows, Newton(goal), tol)
    return _make_sample_newton(problem, goal, fraction), refinement


def _choose_automatically(problem: Problem, goal: Goal, local_fraction: float) -> Choice:
    """Choose the optimizer of a smooth objective. The first rule that applies decides."""
    n_rows = problem.summary.n_rows
    d = problem.n_coordinates
    shape_text = f"{n_rows:,} rows and {d:,} coefficients"
    if goal.is_quadratic and d <= _NEWTON_COORDINATES:
        return Choice(Newton(goal), f"a squared loss of {d:,} coefficients needs one Hessian")
    if has_short_rows(problem):
        return _choose_for_short_rows(problem, goal, local_fraction)

    fractions, stages_text = _plan_stages(problem, local_fraction)
    subsampled = SubsampledNewton(goal, n_rows, problem.n_terms, fractions)
    if d <= _RARE_COORDINATES:
        n_rare = _count_rare_features(problem, subsampled.first_rows)
        if n_rare > _MAX_RARE_FEATURES:
            why = f"{shape_text}: {n_rare:,} features are too rare for subsampled Hessians"
            return Choice(Newton(goal), why)
    suits_subsampled_hessians = (
        WIDE <= d <= min(_HESSIAN_COORDINATES, n_rows / _ROWS_PER_COORDINATE)
    )
    if local_fraction or suits_subsampled_hessians:
        return _choose_staged(problem, subsampled, why=f"{shape_text}: {stages_text}")

    is_multiclass = problem.loss.n_outputs > 1
    newton_limit = _NEWTON_COORDINATES_CLASSES if is_multiclass else _NEWTON_COORDINATES
    if d <= newton_limit:
        return Choice(Newton(goal), f"{shape_text}: full Hessians cost little more than gradients")

    relies_on_gradients = _is_fully_penalized(problem, goal) or not problem.has_affordable_hessian
    # L-BFGS takes many cheap steps, so raise the limit unless the user has changed it.
    if goal.max_iter == _DEFAULT_ITERATIONS and relies_on_gradients:
        goal = replace(goal, max_iter=_LBFGS_ITERATIONS)
    return Choice(_by_gradients("lbfgs", problem, goal), f"{shape_text}: too many for Hessians")


def _plan_stages(problem: Problem, local_fraction: float) -> tuple[tuple[float, ...], str]:
    """Return the fraction of the rows in each stage, and a description of the stages."""
    if local_fraction:
        text = f"{100.0 * local_fraction:.3g} % of the rows are solved first, in this process"
        return (local_fraction, 1.0), text
    fractions = growing_fractions(problem.summary.n_rows, problem.n_terms)
    percentages = ", ".join(f"{100.0 * fraction:.3g} %" for fraction in fractions)
    return fractions, f"solved on {percentages} of the rows in turn"


def _choose_staged(problem: Problem, subsampled: SubsampledNewton, why: str) -> Choice:
    """Choose `subsampled`, but try L-BFGS first if gradients can bound the gap faster."""
    goal = subsampled.goal
    by_hessians = OptimizerChain(subsampled, Newton(goal), goal.tol)
    if not _gradients_certify_faster(problem, subsampled):
        return Choice(by_hessians, why)

    lbfgs = LBFGS(
        _stopping_early(goal),
        subsampled.fractions,
        subsampled.n_rows,
        max_condition=_WELL_CONDITIONED,
    )
    by_gradients = _certified_by_gradients(lbfgs, problem)
    chain = OptimizerChain(
        first=by_gradients,
        second=by_hessians,
        tol=goal.tol,
        after=frozenset({CONVERGED, ILL_CONDITIONED}),
        label=f"{by_gradients.name} or {by_hessians.name}",
    )
    why = f"{why}; gradients suffice if the condition number is below {_WELL_CONDITIONED:g}"
    return Choice(chain, why)


def _gradients_certify_faster(problem: Problem, subsampled: SubsampledNewton) -> bool:
    # Compare the costs of the two ways to bound the gap, in units of rows read.
    eigenvalue_cost = _EIGENVALUE_COST * problem.n_coordinates**2
    gradient_cost = (_CERTIFYING_PASSES + len(problem.free_directions)) * subsampled.n_rows
    is_dense = bool(np.all(_nonzero_fractions(problem) > _DENSE_FRACTION))
    return (
        gradient_cost < eigenvalue_cost
        and is_dense
        and _is_certified_by_penalty(problem, subsampled.goal)
    )


def has_short_rows(problem: Problem) -> bool:
    """Whether the rows are so sparse that a full Hessian costs only as much as a few gradients."""
    has_few_values = problem.max_values_per_row * problem.loss.n_outputs <= _FEW_VALUES
    max_coordinates = min(_RARE_COORDINATES, problem.summary.n_rows / _ROWS_PER_COORDINATE)
    return problem.summary.is_sparse and has_few_values and problem.n_coordinates <= max_coordinates


def _choose_for_short_rows(problem: Problem, goal: Goal, local_fraction: float) -> Choice:
    """Choose Newton's method with full Hessians, warm-started on a subsample if that pays off."""
    n_rows = problem.summary.n_rows
    d = problem.n_coordinates
    n_values = problem.max_values_per_row
    is_large = n_rows * n_values >= _LARGE
    newton = Newton(goal, stops_early=is_large, reach=_MAX_SCORE_CHANGE)
    why = f"{n_rows:,} rows with up to {n_values} values: a full Hessian costs a few gradients"
    is_factorizing_slow = n_rows * n_values**2 < _HESSIAN_TO_CHOLESKY_RATIO * d**3
    if not is_large or is_factorizing_slow:
        return Choice(newton, why)
    fraction = local_fraction or growing_fractions(n_rows, problem.n_terms)[0]
    why = f"{why}; {100.0 * fraction:.3g} % of the rows are solved first"
    return Choice(
        OptimizerChain(_make_sample_newton(problem, goal, fraction), newton, goal.tol), why
    )


def _make_sample_newton(problem: Problem, goal: Goal, fraction: float) -> SampleNewton:
    """Build a Newton optimizer that fits a subsample of the rows.

    Its tolerance is a tenth of the subsample's statistical error, but no less than `goal.tol`.
    """
    # Strengthen the L2 penalty where needed, so that it gives each penalized coefficient at least
    # as much curvature as the loss of a single row can.
    row_curvature = np.tile(
        problem.typical_curvature * problem.row_extent**2, problem.loss.n_outputs
    )
    ridge = np.where(goal.convexity > 0.0, np.maximum(goal.convexity, row_curvature), 0.0)
    n_drawn = fraction * problem.summary.n_rows
    tol = max(subsample_tolerance(problem.n_coordinates, n_drawn), goal.tol)
    sample_goal = replace(goal, tol=tol, convexity=ridge)
    return SampleNewton(sample_goal, fraction=fraction, penalty=goal.convexity)


def _count_rare_features(problem: Problem, n_drawn: float) -> int:
    """Count the features that are weakly penalized and zero in nearly all rows of a subsample.

    A subsampled Hessian severely underestimates the curvature along these features.
    """
    squares = problem.summary.feature_moments.sum_of_squares()
    curvature = problem.typical_curvature * squares
    is_weakly_penalized = curvature > _LOSS_TO_PENALTY_RATIO * problem.penalty.strength
    is_mostly_zero = _nonzero_fractions(problem) * n_drawn < _MIN_NONZERO_ROWS
    return int(np.count_nonzero(is_mostly_zero & is_weakly_penalized))


def _nonzero_fractions(problem: Problem) -> Array:
    """Return, for each feature, a lower bound on the fraction of rows in which it is nonzero.

    The bound is the mean square over the largest square. A feature that is always zero gets 1, so
    that it does not count as rare.
    """
    summary = problem.summary
    largest_square = np.maximum(summary.lower**2, summary.upper**2)
    sum_of_squares = summary.feature_moments.sum_of_squares()
    fractions = np.ones(len(largest_square))
    np.divide(
        sum_of_squares, summary.weight * largest_square, out=fractions, where=largest_square > 0.0
    )
    return fractions


def _make_first_order(name: str, problem: Problem, goal: Goal) -> _FirstOrder:
    """Build the first-order method with the given name."""
    n_rows = problem.summary.n_rows
    if name == "gd":
        return GradientDescent(goal)
    if name == "block-newton":
        return BlockNewton(goal)
    # On large data, L-BFGS is warm-started on subsamples of increasing size.
    is_large = n_rows * problem.n_terms >= _LARGE
    fractions = growing_fractions(n_rows, problem.n_terms) if is_large else (1.0,)
    return LBFGS(goal, fractions, n_rows)


def _by_gradients(name: str, problem: Problem, goal: Goal) -> Optimizer[Any]:
    """Build a first-order method, followed by a second stage that bounds its optimality gap.

    The second stage is normally Newton's method. It uses only gradients if Hessians are expensive
    and the penalty is strong enough to bound the gap without them, or if they are too large.
    """
    prefers_newton = problem.n_coordinates <= WIDE or not _is_certified_by_penalty(problem, goal)
    if prefers_newton and problem.has_affordable_hessian:
        return OptimizerChain(_make_first_order(name, problem, goal), Newton(goal), goal.tol)
    return _certified_by_gradients(_make_first_order(name, problem, _stopping_early(goal)), problem)


def _certified_by_gradients(optimizer: _FirstOrder, problem: Problem) -> Optimizer[Any]:
    """Adapt a first-order method so that its optimality gap can be bounded without a Hessian.

    Such a bound is loose, so the method's tolerance is tightened to compensate.
    """
    goal = optimizer.goal
    tol_factor = np.clip(
        _SAFETY_FACTOR * _relative_penalty_curvature(problem, goal),
        _MIN_TOL_FACTOR,
        _MAX_TOL_FACTOR,
    )
    tighter = replace(goal, tol=goal.tol * float(tol_factor))
    return _with_certificate(replace(optimizer, goal=tighter), problem, goal)


def _stopping_early(goal: Goal) -> Goal:
    """Return a copy of `goal` that lets a first-order method stop early.

    The method stops once the strong convexity of the L2 penalty proves that its relative optimality
    gap is below half of `goal.tol`.
    """
    return replace(goal, tol_by_penalty=0.5 * goal.tol)


def _relative_penalty_curvature(problem: Problem, goal: Goal) -> float:
    """Return the smallest curvature of the penalty, as a fraction of the objective's curvature.

    The smaller this fraction, the looser the strong-convexity bound on the optimality gap.
    """
    fraction = goal.convexity[goal.convexity > 0.0].min(initial=1.0)
    # With fewer rows than coefficients, the loss has curvature in only `n_rows` directions. Each of
    # these is about ``n_terms / n_rows`` times as curved, so the penalty is weaker in comparison.
    return float(fraction * min(problem.summary.n_rows / problem.n_terms, 1.0))


def _is_certified_by_penalty(problem: Problem, goal: Goal) -> bool:
    """Whether the L2 penalty is strong enough to bound the optimality gap without a Hessian."""
    is_strong = _SAFETY_FACTOR * _relative_penalty_curvature(problem, goal) >= _MIN_TOL_FACTOR
    return is_strong and _is_fully_penalized(problem, goal)


def _is_fully_penalized(problem: Problem, goal: Goal) -> bool:
    """Whether every coordinate other than the intercepts is penalized."""
    is_penalized = (goal.convexity > 0.0) | (problem.absolute_weights > 0.0)
    return bool((is_penalized | problem.free_directions.any(axis=0)).all())


def _with_certificate(optimizer: Optimizer[Any], problem: Problem, goal: Goal) -> Optimizer[Any]:
    """Follow `optimizer` with a `GapCertificate`, which bounds the optimality gap from gradients.

    This is done only if the intercepts are unpenalized and all other coefficients are penalized.
    Otherwise `optimizer` is returned unchanged.
    """
    free = problem.free_directions
    if not len(free) or not _is_fully_penalized(problem, goal):
        return optimizer
    certificate = GapCertificate(goal, problem.absolute_weights, free)
    return OptimizerChain(optimizer, certificate, goal.tol, after=frozenset({CONVERGED, MAX_ITER}))
