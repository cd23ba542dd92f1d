"""L-BFGS on subsamples of increasing size, preconditioned by a subsampled Hessian.

The optimum of a random subsample differs from the full optimum by a sampling error. So each
subsample is solved only to that accuracy, starting from the previous solution. The final stage
computes gradients on all rows. It usually computes Hessians on the first subsample, and only rarely
on all rows.

To *certify* a point is to prove that its objective is within the tolerance of the optimum.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import scipy.linalg

from dask_dml._engine.solver import STALLED, check_convergence
from dask_dml._engine.solvers.gap import (
    certify_newton_step,
    estimate_least_eigenvalue,
    gradient_gap,
    lower_bound_gap,
)
from dask_dml._engine.solvers.line_search import backtrack, full_step
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    GramDtype,
    Optimizer,
    is_negligible,
)
from dask_dml._engine.solvers.quasi_newton import QuasiNewtonState
from dask_dml._math.matrix.sampling import lower_bound_factor
from dask_dml._utils.typing import Array

# Costs are measured in gradient passes over all rows. For a model with one output and q
# coefficients, a Hessian on all rows costs ``GRAM_COST * q`` passes.
GRAM_COST = 1 / 22
# Each round of communication has a fixed overhead, which takes as long as processing this many
# entries of X.
_ROUND_ENTRIES = 2e7
# A subsampled Hessian needs at least this many rows per coefficient to prove convergence.
_CERTIFYING_ROWS_PER_TERM = 8
# If a subsampled Hessian fails to prove convergence, the next one uses this many times the rows.
_MORE_ROWS = 2.0
_MAX_TRIALS = 30  # a stage ends after this many rejected trial points in a row
# These define the stages; see `growing_fractions`.
_MIN_ROWS_PER_TERM = 25
_MIN_FRACTION = 1 / 64
_MAX_FRACTION = 0.7
_STAGE_GROWTH = 10.0


def growing_fractions(n_rows: int, n_terms: int) -> tuple[float, ...]:
    """Return the fraction of the rows to use in each stage.

    The first subsample has at least 25 rows per coefficient. With fewer, the classes are often
    linearly separable, and the subsample's optimum is far from the full one. Each stage is ten
    times as large as the previous one, and the last uses all rows.
    """
    fraction = max(_MIN_FRACTION, _MIN_ROWS_PER_TERM * n_terms / n_rows)
    fractions = []
    while fraction <= _MAX_FRACTION:
        fractions.append(fraction)
        fraction *= _STAGE_GROWTH
    return (*fractions, 1.0)


@dataclass(frozen=True, kw_only=True)
class SubsampledState(QuasiNewtonState):
    """State of `SubsampledNewton`.

    The L-BFGS history (the curvature pairs) is cleared whenever the preconditioner is updated.
    """

    # The fraction of the current subsample on which to compute the next Hessian. 0 means that the
    # next round computes no Hessian.
    gram_fraction: float
    # If nonzero, the next round takes no step and only computes a Hessian at `point`. The value is
    # the fraction of the first subsample to use for that Hessian.
    sample_gram_fraction: float = 0.0
    preconditioner_fraction: float = 0.0  # fraction of all rows used for the preconditioner
    # The fraction of all rows that the last attempt to prove convergence used for its Hessian.
    certified_fraction: float = 0.0
    # The smallest eigenvalue of the preconditioner, after its rows and columns are divided by
    # `Goal.row_extent`. It is inf while the optimizer is still working on subsamples.
    least_eigenvalue: float = np.inf
    # The value that `relative_decrease` had just after the last update of the preconditioner.
    first_decrease: float = np.inf
    # The decrease predicted for the next step, as a fraction of the objective.
    relative_decrease: float = np.inf
    factor: Array  # lower Cholesky factor of the preconditioner; initially empty


@dataclass(frozen=True, eq=False)
class SubsampledNewton(Optimizer[SubsampledState]):
    """Subsampled quasi-Newton method that computes each Hessian on as few rows as possible.

    The optimizer stops when it can bound the gap (objective minus optimum) by the tolerance. A
    Hessian summed over a fraction f of the rows is a lower bound on the full Hessian. It therefore
    still gives a valid bound on the gap, but one that is 1 / f times as large. One more step makes
    up for that, because each step divides the gap by more than 1 / f.

    The bound uses the Hessian of the first subsample, if that subsample is large enough. Otherwise,
    a Hessian on more rows is computed along with a full gradient. A point closer to the optimum
    needs fewer rows, so the optimizer takes more steps first if that saves time overall. If even
    the full Hessian gives no bound on the gap, the optimizer stops without one.

    See Erdogdu & Montanari 2015; Bollapragada, Byrd & Nocedal 2019.
    """

    goal: Goal
    n_rows: int  # number of rows in the training data
    n_terms: int  # number of coordinates per output
    fractions: tuple[float, ...]  # fraction of the rows in each stage, ending with 1
    name: str = "subsampled-newton"

    def start(self, point: Array) -> SubsampledState:
        n_subsample_rows = self.fractions[0] * self.n_rows
        gram_fraction = self.first_rows / n_subsample_rows  # for the first Hessian
        empty = np.empty((0, 0))
        return SubsampledState.at(
            point, fraction=self.fractions[0], gram_fraction=gram_fraction, factor=empty
        )

    @property
    def first_rows(self) -> float:
        """The number of rows on which the first Hessian is computed."""
        n_sampled = self.fractions[0] * self.n_rows
        n_coordinates = len(self.goal.convexity)
        # 6 rows per coefficient are enough, because the L-BFGS updates correct the Hessian. Use
        # more if they cost at most 2.5e8 multiplications, since that takes no longer than a few
        # subsampled gradients.
        n_affordable = max(6 * self.n_terms, 2.5e8 / (self.n_terms * n_coordinates))
        return n_sampled if n_affordable > 0.5 * n_sampled else n_affordable

    def ask(self, state: SubsampledState) -> EvaluationSpec:
        """Ask for the gradient at the next trial point, and for a Hessian if one is due.

        If a Hessian of the first subsample is due, ask for that instead, at the current point.
        """
        if state.sample_gram_fraction:
            # A new stage has not evaluated its point yet, and wants only a preconditioner.
            begins_stage = not state.is_evaluated
            return EvaluationSpec(
                state.point,
                order=2,
                fraction=self.fractions[0],
                gram_fraction=state.sample_gram_fraction,
                gram_dtype=self._choose_gram_dtype(may_prove_convergence=not begins_stage),
            )
        if not state.gram_fraction:
            return EvaluationSpec(state.trial, order=1, fraction=state.fraction)
        is_last_stage = state.fraction == 1.0
        return EvaluationSpec(
            state.trial,
            order=2,
            fraction=state.fraction,
            gram_fraction=state.gram_fraction,
            gram_dtype=self._choose_gram_dtype(may_prove_convergence=is_last_stage),
        )

    def _choose_gram_dtype(self, *, may_prove_convergence: bool) -> GramDtype:
        """Choose float32 for a mere preconditioner, unless squares of X over- or underflow it."""
        if may_prove_convergence:
            return np.float64
        extent = self.goal.row_extent[self.goal.row_extent > 0.0]
        is_usual = bool(np.all((extent > 1e-12) & (extent < 1.0 / 1e-12)))
        return np.float32 if is_usual else np.float64

    def tell(self, state: SubsampledState, evaluation: Evaluation) -> SubsampledState:
        """Accept the trial point and choose the next direction, or backtrack."""
        if state.sample_gram_fraction:  # This round took no step, and only computed a Hessian.
            return self._use_sample_hessian(state, evaluation)
        if (shorter := backtrack(state, evaluation.value)) is not None:
            if state.n_trials >= _MAX_TRIALS:
                return self._end_stage(state)
            # Retry without a Hessian. `_MAX_TRIALS`, not `backtrack`, decides when to give up.
            return replace(shorter, reason="", n_trials=state.n_trials + 1, gram_fraction=0.0)
        if state.n_trials and is_negligible(state.size, state.value - evaluation.value):
            # The line search made no measurable progress. If this loss allows a bound on the
            # optimality gap, report convergence: `Newton` then runs next and computes that bound.
            return self._end_stage(state, is_exact=self._is_certifiable)
        # Update the L-BFGS history. `accept_pair` skips the update if the curvature condition
        # fails, which a backtracking line search does not rule out.
        state = state.accept_pair(evaluation, state.step * state.direction)
        # A new Hessian is more up to date than the preconditioner. So it becomes the preconditioner
        # if it used more than 90 % as many rows.
        hessian_fraction = state.gram_fraction * state.fraction  # of all rows; 0 without one
        if hessian_fraction > 0.9 * state.preconditioner_fraction:
            state = self._update_preconditioner(state, hessian_fraction, evaluation)
        return self._choose_direction(state, evaluation)

    def _end_stage(self, state: SubsampledState, is_exact: bool = False) -> SubsampledState:
        """Continue with more rows, or stop if this was the last stage."""
        if state.fraction < 1.0:
            return self._start_next_stage(state)
        return self.goal.check(state, is_exact=is_exact, obstacle=STALLED)

    def _update_preconditioner(
        self, state: SubsampledState, hessian_fraction: float, evaluation: Evaluation
    ) -> SubsampledState:
        """Factorize a Hessian of `hessian_fraction` of all rows, and clear the L-BFGS history."""
        assert evaluation.hessian is not None
        factor = _factorize(evaluation.hessian)
        least_eigenvalue = np.inf
        if state.fraction == 1.0 and self._is_certifiable:
            extent = self.goal.tile_extent(len(factor))
            least_eigenvalue = estimate_least_eigenvalue(factor, extent)
        return replace(
            state,
            preconditioner_fraction=hessian_fraction,
            least_eigenvalue=least_eigenvalue,
            factor=factor,
            steps=state.steps[:0],
            changes=state.changes[:0],
        )

    def _choose_direction(self, state: SubsampledState, evaluation: Evaluation) -> SubsampledState:
        """Choose the next search direction, or move on to more rows if the subsample is solved."""
        direction = _compute_preconditioned_direction(state)
        slope = float(state.gradient @ direction)
        relative_decrease = -0.5 * slope / state.size
        is_rounding = is_negligible(state.size, -0.5 * slope)
        # With a new preconditioner, the rate of convergence is measured from here.
        if not len(state.steps):
            state = replace(state, first_decrease=relative_decrease)
        state = replace(state, n_trials=0, relative_decrease=relative_decrease)
        state = state.with_direction(direction, slope, full_step(state.value, slope))
        if state.fraction == 1.0:
            state = self._certify(state, evaluation, is_rounding)
            return state if state.reason else self._plan_hessian(state)

        state = self.goal.check(state)  # Only `max_iter` stops the fit on a subsample.
        if state.reason:
            return state
        is_stage_solved = relative_decrease <= self._stage_tolerance(state) or is_rounding
        return self._start_next_stage(state) if is_stage_solved else self._plan_hessian(state)

    def _plan_hessian(self, state: SubsampledState) -> SubsampledState:
        """Decide whether the next round computes a Hessian, and on which rows.

        The options, in order, are a Hessian of the first subsample that proves convergence, one of
        more rows that does so, and a new preconditioner. The first with a nonzero fraction is used.
        """
        contraction = self._contraction(state)
        state = replace(state, sample_gram_fraction=0.0, gram_fraction=0.0)
        if state.fraction == 1.0 and self._is_certifiable:
            if fraction := self._choose_sample_fraction(state, contraction):
                return replace(state, sample_gram_fraction=fraction)
            if fraction := self._choose_certifying_fraction(state, contraction):
                return replace(state, gram_fraction=fraction)
        return replace(
            state, gram_fraction=self._choose_preconditioner_fraction(state, contraction)
        )

    def _use_sample_hessian(
        self, state: SubsampledState, evaluation: Evaluation
    ) -> SubsampledState:
        """Use a Hessian of the first subsample as the preconditioner, or to prove convergence."""
        hessian_fraction = self.fractions[0] * state.sample_gram_fraction
        # Multiplied by this factor, the sampled Hessian is a lower bound on the full one.
        bound_factor = self.fractions[0] * lower_bound_factor(state.sample_gram_fraction)
        state = replace(state, sample_gram_fraction=0.0)
        if not state.is_evaluated:  # A new stage is about to begin.
            return self._update_preconditioner(state, hessian_fraction, evaluation)
        state = replace(state, certified_fraction=max(hessian_fraction, state.certified_fraction))
        # Combine the subsample's Hessian with the value and gradient of all rows.
        combined = replace(evaluation, value=state.value, gradient=state.gradient)
        gap = float(np.fmin(state.gap, lower_bound_gap(combined, bound_factor, self.goal)))
        state = replace(state, gap=gap, reason=check_convergence(gap, self.goal.tol))
        if state.reason:
            return self._take_last_step(state, combined)
        return self._plan_hessian(state)  # A Hessian on more rows gives a tighter bound.

    def _certify(
        self, state: SubsampledState, evaluation: Evaluation, is_rounding: bool
    ) -> SubsampledState:
        """Bound the optimality gap; stop if it meets `tol` or no further progress is possible.

        `is_rounding` says that the next step's predicted decrease is below rounding error.
        """
        state = replace(state, gap=gradient_gap(evaluation.value, evaluation.gradient, self.goal))
        if not self._is_certifiable:
            return self.goal.check(state, state.gap, is_exact=is_rounding)
        if state.gram_fraction == 0.0:
            # A later Hessian may prove convergence, so a negligible step is no reason to stop.
            return self.goal.check(state, state.gap, is_exact=False)

        # Multiplied by this factor, the sampled Hessian is a lower bound on the full one.
        bound_factor = lower_bound_factor(state.gram_fraction)
        # `lower_bound_gap` is expensive, because it factorizes the Hessian. Its result is roughly
        # ``state.relative_decrease / bound_factor``, so call it only if that estimate meets `tol`.
        is_worth_factorizing = state.relative_decrease <= self.goal.tol * bound_factor
        if not is_worth_factorizing:
            return self.goal.check(state, state.gap, is_exact=is_rounding)

        tighter_gap = np.fmin(state.gap, lower_bound_gap(evaluation, bound_factor, self.goal))
        state = replace(state, gap=float(tighter_gap), certified_fraction=state.gram_fraction)
        if state.gap <= self.goal.tol:
            state = self._take_last_step(state, evaluation)
        # With all rows, stop even if the bound is still too loose. Newton's method then takes over.
        has_used_all_rows = bound_factor == 1.0
        return self.goal.check(state, state.gap, is_exact=is_rounding or has_used_all_rows)

    def _take_last_step(self, state: SubsampledState, evaluation: Evaluation) -> SubsampledState:
        """Take a last step without evaluating it, if the result provably stays within tolerance."""
        direction = state.direction
        if state.gram_fraction == 1.0:
            # The Hessian of all rows gives an exact Newton step, which must not loosen the bound.
            newton = certify_newton_step(state.point, evaluation, self.goal)
            direction = newton.direction
            gap = newton.gap_after
            max_gap = state.gap
        else:
            # Keep the quasi-Newton step, and assume the largest possible curvature along it.
            max_rise = state.slope + 0.5 * self.goal.smoothness * float(direction @ direction)
            gap = state.gap + max(max_rise, 0.0) / state.size
            max_gap = self.goal.tol
        return replace(state, point=state.point + direction, gap=gap) if gap <= max_gap else state

    def _start_next_stage(self, state: SubsampledState) -> SubsampledState:
        """Continue from the same point on more rows, with an empty L-BFGS history."""
        return replace(
            state,
            fraction=state.next_fraction(self.fractions),
            gram_fraction=0.0,
            # The first stage's preconditioner was computed at the starting point, which may be far
            # from here, so recompute it.
            sample_gram_fraction=1.0 if state.fraction == self.fractions[0] else 0.0,
            value=np.inf,  # The point has not been evaluated on these rows yet.
            direction=np.zeros_like(state.point),
            n_trials=0,
            steps=state.steps[:0],
            changes=state.changes[:0],
        )

    @property
    def _is_certifiable(self) -> bool:
        """Whether a Hessian can bound the gap, which needs a self-concordant loss."""
        return bool(np.isfinite(self.goal.self_concordance))

    @property
    def _round_cost(self) -> float:
        """The fixed overhead of a round, in gradient passes."""
        return _ROUND_ENTRIES / (self.n_rows * self.n_terms)

    @property
    def _step_cost(self) -> float:
        """The cost of one more step on all rows, in gradient passes."""
        return 1.0 + self._round_cost

    @property
    def _gram_cost(self) -> float:
        """Cost of a full Hessian, in gradient passes."""
        # K outputs count K - 1 times, and a single output once.
        return GRAM_COST * max(self.n_terms, len(self.goal.convexity) - self.n_terms)

    def _stage_tolerance(self, state: SubsampledState) -> float:
        """Return the tolerance: `tol` on all rows, or a tenth of a subsample's sampling error."""
        if state.fraction == 1.0:
            return self.goal.tol
        sampling_error = len(state.point) / (state.fraction * self.n_rows)
        return max(self.goal.tol, 0.1 * sampling_error)

    def _contraction(self, state: SubsampledState) -> float:
        """Estimate the convergence rate: the ratio of successive predicted decreases."""
        if n_steps := len(state.steps):
            over_all_steps = state.relative_decrease / state.first_decrease
            return float(min(over_all_steps ** (1.0 / n_steps), 0.99))
        # Before the first step, only the sampling error of the preconditioner is known.
        return min(2.0 * self.n_terms / (state.preconditioner_fraction * self.n_rows), 0.5)

    def _choose_sample_fraction(self, state: SubsampledState, contraction: float) -> float:
        """Choose the fraction of the first subsample to use for a Hessian that proves convergence.

        `contraction` is the factor by which each step is expected to shrink the predicted decrease.
        Returns 0 if the subsample is too small, or if it is cheaper to take one more step first.
        """
        subsample_size = self.fractions[0]  # relative to all rows
        if subsample_size == 1.0:
            return 0.0
        enough_rows = _CERTIFYING_ROWS_PER_TERM * self.n_terms / (subsample_size * self.n_rows)
        as_cheap_as_gradient = 1.0 / self._gram_cost
        more_than_last_time = _MORE_ROWS * state.certified_fraction / subsample_size
        min_useful = min(max(enough_rows, as_cheap_as_gradient), 1.0)
        # This may exceed 1 after a failed attempt, which rules out the subsample.
        min_fraction = max(min_useful, more_than_last_time)

        def fraction_for(relative_decrease: float) -> float:
            needed = self._needed_fraction(state, relative_decrease) / subsample_size
            doubled = max(2.0 * needed, min_fraction)
            # If only part of the subsample is used, the convergence bound counts just half of those
            # rows (see `lower_bound_factor`), so `doubled` is twice the needed fraction. If that is
            # over 0.5, use the whole subsample, whose rows count in full.
            return doubled if doubled <= 0.5 else max(needed, min_fraction, 1.0)

        fraction_now = fraction_for(state.relative_decrease)
        fraction_after_step = fraction_for(state.relative_decrease * contraction)
        saved_by_waiting = self._gram_cost * subsample_size * (fraction_now - fraction_after_step)
        is_due = fraction_now <= 1.0 and saved_by_waiting <= self._step_cost
        return fraction_now if is_due else 0.0

    def _needed_fraction(self, state: SubsampledState, relative_decrease: float) -> float:
        """Estimate the fraction of all rows that a Hessian needs to prove convergence to `tol`.

        `relative_decrease` is the decrease predicted for the next step, as a fraction of the
        objective. A result above 1 means that even all rows are too few.
        """
        goal = self.goal
        squared_decrement = 2.0 * relative_decrease * abs(state.value)
        # This bounds the square of how much the Newton step changes any raw prediction.
        max_squared_change = len(goal.row_extent) * squared_decrement / state.least_eigenvalue
        scaled_decrement = goal.self_concordance * float(np.sqrt(max(max_squared_change, 0.0)))
        # The bound on the optimality gap holds only if the scaled Newton decrement is below 1. Aim
        # for 0.7, where the bound is 1.5 times the predicted decrease.
        return max(1.5 * relative_decrease / goal.tol, scaled_decrement / 0.7)

    def _choose_preconditioner_fraction(self, state: SubsampledState, contraction: float) -> float:
        """Choose the fraction of the current subsample to use for a new preconditioner.

        `contraction` is the factor by which each step is expected to shrink the predicted decrease.
        Returns 0 to keep the old preconditioner.
        """
        tol = self._stage_tolerance(state)
        # It takes three steps to judge the quality of the preconditioner.
        if len(state.steps) < 3 or state.relative_decrease <= tol:
            return 0.0
        # Enlarge the preconditioner's subsample by 25 % only if halving the remaining iterations
        # would pay for it.
        stage_fraction = state.fraction
        n_steps_left = np.log(tol / state.relative_decrease) / np.log(contraction)
        enlarged = min(1.25 * state.preconditioner_fraction, stage_fraction)
        saving = 0.5 * n_steps_left * (stage_fraction + self._round_cost)
        cost = self._gram_cost * enlarged
        return enlarged / stage_fraction if saving > cost else 0.0

    def _choose_certifying_fraction(self, state: SubsampledState, contraction: float) -> float:
        """Choose the fraction of all rows for a Hessian that proves convergence after one step.

        `contraction` is the factor by which each step is expected to shrink the predicted decrease.
        Returns 0 if the first subsample suffices, or if it is cheaper to take one more step first.
        """
        # Allow for a remaining decrease that is twice as large as predicted.
        next_decrease = 2.0 * state.relative_decrease * contraction
        needed = self._needed_fraction(state, next_decrease)
        subsample_size = self.fractions[0]  # relative to all rows
        has_subsample = subsample_size != 1.0
        has_untried_rows = state.certified_fraction < subsample_size
        if has_subsample and has_untried_rows and needed <= subsample_size:
            return 0.0

        enough_rows = _CERTIFYING_ROWS_PER_TERM * self.n_terms / self.n_rows
        more_than_last_time = _MORE_ROWS * state.certified_fraction
        min_fraction = min(max(enough_rows, more_than_last_time), 1.0)
        now = max(needed, min_fraction)
        if is_negligible(state.value, state.relative_decrease * abs(state.value)):
            return min(now, 1.0)  # Further steps gain nothing, so there is no point in waiting.
        later = max(self._needed_fraction(state, next_decrease * contraction), min_fraction)
        saved_by_waiting = self._gram_cost * (now - later)
        if now > 1.0 or saved_by_waiting > self._step_cost:
            return 0.0
        # A Hessian of all rows also gives an exact Newton step, which improves the result. Use all
        # rows if the extra ones cost no more than the overhead of a round.
        return 1.0 if self._gram_cost * (1.0 - now) <= self._round_cost else now


def _compute_preconditioned_direction(state: SubsampledState) -> Array:
    """Return the L-BFGS direction, with the preconditioner as the initial Hessian."""

    def precondition(alpha: Array, vector: Array) -> Array:
        vector = np.asarray(scipy.linalg.cho_solve((state.factor, True), vector))
        if len(state.steps):
            # The preconditioner may be too small if it came from a linearly separable
            # subsample. Rescale it to match the curvature observed along the first step.
            first_step = state.steps[0]
            gradient_change = state.changes[0]
            solved = scipy.linalg.cho_solve((state.factor, True), gradient_change)
            vector *= float(first_step @ gradient_change) / float(gradient_change @ solved)
        return vector

    return state.compute_direction(precondition)


def _factorize(hessian: Array) -> Array:
    """Return the lower Cholesky factor, adding to the diagonal if the matrix is singular.

    If even that fails, return the factor of a multiple of the identity with the same trace.
    """
    diagonal = np.diagonal(hessian)
    mean_diagonal = float(diagonal.mean())
    for jitter in (0.0, 1e-12, 1e-9, 1e-6, 1e-3):
        try:
            shifted = hessian + np.diag(jitter * np.where(diagonal > 0.0, diagonal, mean_diagonal))
            return np.asarray(scipy.linalg.cholesky(shifted, lower=True))
        except scipy.linalg.LinAlgError:
            continue
    return np.eye(len(hessian)) * float(np.sqrt(max(mean_diagonal, 1e-300)))
