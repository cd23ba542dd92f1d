"""L-BFGS, plain or with a block-diagonal preconditioner.

If the columns belong to different parties, nobody can compute the Hessian entries that span two
parties. But each party can compute the Hessian of its own columns and apply the inverse to its
slice of the gradient. `BlockNewton` uses this as a block-diagonal preconditioner, and L-BFGS
updates make up for the off-diagonal blocks.

Any positive definite preconditioner leads to the same optimum, so a singular block just gets a
larger diagonal. Unless the loss is squared, the blocks are computed again if they have worked well,
or once the scores have changed by about 0.3. That takes no extra round, but clears the history of
steps. So blocks whose first step fell far short of its prediction are kept until that is full.

See Nocedal & Wright 2006, sections 7.2 and 5.1; Smith et al. 2018 (CoCoA) and Boyd et al. 2011,
section 7.3, for separate columns; Richtarik & Takac 2016 for blocks in parallel.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import cast

import numpy as np

from dask_dml._engine.solver import ILL_CONDITIONED
from dask_dml._engine.solvers.gap import gradient_gap, is_gap_certified
from dask_dml._engine.solvers.line_search import full_step
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    Optimizer,
    is_negligible,
    subsample_tolerance,
)
from dask_dml._engine.solvers.quasi_newton import (
    PATIENCE,
    W,
    WolfeState,
    append_latest,
    continue_line_search,
    is_curved,
    max_pairs,
    minimize_quadratic_on_line,
)
from dask_dml._utils.typing import Array

# Estimating the Hessian's condition number takes at least this many curvature pairs. `LBFGS`
# keeps working on a subsample until it has collected that many.
_MIN_PAIRS_FOR_CONDITION = 5
# The estimated condition number grows as more steps are taken. Once `LBFGS` has moved on from
# subsamples to all rows, it therefore lets the estimate exceed `max_condition` by this factor.
_CONDITION_SLACK = 3.0


def _check_stopping(goal: Goal, state: W, obstacle: str = "") -> W:
    """Update the bound on the optimality gap, and stop if the predicted decrease is small."""
    value = state.value
    gradient = state.gradient
    expected_decrease = state.predicted_decrease
    has_stopped_improving = state.n_idle > PATIENCE
    is_exact = has_stopped_improving or is_gap_certified(value, gradient, expected_decrease, goal)
    state = replace(state, gap=gradient_gap(value, gradient, goal))
    return goal.check(state, expected_decrease, state.size, is_exact=is_exact, obstacle=obstacle)


@dataclass(frozen=True)
class LBFGS(Optimizer[WolfeState]):
    """Limited-memory BFGS; stops when the predicted decrease is below ``tol * |value|``.

    Such a small decrease may be below the rounding error of the objective. The optimizer then
    judges progress by the gradient, and continues as long as the predicted decrease keeps
    shrinking. See Nocedal & Wright 2006, algorithm 7.5.
    """

    goal: Goal
    # The optimizer fits subsamples of increasing size, each warm-started from the previous one.
    # These are their sizes as fractions of all rows, ending with 1. The tolerance for a subsample
    # is a tenth of its statistical error.
    fractions: tuple[float, ...] = (1.0,)
    n_rows: int = 1  # number of rows in the training data; only needed for fitting subsamples
    # The optimizer gives up if it finds that the Hessian's condition number exceeds this.
    max_condition: float = np.inf
    # Multiplies a gradient by a fixed, positive definite approximation of the inverse Hessian.
    preconditioner: Callable[[Array], Array] | None = None
    name: str = "lbfgs"

    def start(self, point: Array) -> WolfeState:
        return WolfeState.at(point, fraction=self.fractions[0])

    def ask(self, state: WolfeState) -> EvaluationSpec:
        return EvaluationSpec(state.trial, order=1, fraction=state.fraction)

    def tell(self, state: WolfeState, evaluation: Evaluation) -> WolfeState:
        """Accept the trial point and choose the next direction, or continue the line search."""
        if self.goal.is_quadratic:
            state, evaluation = minimize_quadratic_on_line(state, evaluation)
        if (retry := continue_line_search(state, evaluation)) is not None:
            has_given_up = bool(retry.reason)
            is_on_subsample = state.fraction < 1.0
            if has_given_up and is_on_subsample:
                return self._start_next_stage(state)
            return retry
        return self._choose_direction(state.accept_pair(evaluation, state.step * state.direction))

    def _choose_direction(self, state: WolfeState) -> WolfeState:
        """Choose the next direction at an accepted point, or stop."""

        def apply_initial(alpha: Array, vector: Array) -> Array:
            """Apply the preconditioner, scaled to match the curvature along the last step."""
            vector = self._precondition(vector)
            if not len(state.steps):
                return vector
            gradient_change = state.changes[-1]
            squared_norm = float(gradient_change @ self._precondition(gradient_change))
            curvature = squared_norm / float(state.steps[-1] @ gradient_change)
            return vector / curvature

        state = state.start_line(state.compute_direction(apply_initial))
        obstacle = ILL_CONDITIONED if self._is_ill_conditioned(state) else ""
        has_all_rows = state.fraction == 1.0
        if has_all_rows:
            return _check_stopping(self.goal, state, obstacle)
        if not obstacle and self._is_subsample_solved(state):
            return self._start_next_stage(state)
        return self.goal.check(state, obstacle=obstacle)

    def _is_subsample_solved(self, state: WolfeState) -> bool:
        """Whether further steps on this subsample would gain less than its sampling noise."""
        if is_negligible(state.size, state.predicted_decrease):
            return True
        needs_condition_number = np.isfinite(self.max_condition)
        if needs_condition_number and len(state.steps) < _MIN_PAIRS_FOR_CONDITION:
            return False
        sampling_tol = subsample_tolerance(len(state.point), state.fraction * self.n_rows)
        return state.predicted_decrease <= max(self.goal.tol, sampling_tol) * state.size

    def _precondition(self, gradient: Array) -> Array:
        """Apply `preconditioner`, or else return the step that centered features would give.

        One-hot encoded features are not centered, so that they stay sparse. Their sum is then
        collinear with the intercept, and L-BFGS would need about twice as many iterations without
        this correction.
        """
        if self.preconditioner is not None:
            return self.preconditioner(gradient)
        offsets = self.goal.offsets
        if offsets is None:
            return gradient
        # Each output gets a row, with its intercept last. `offsets` are the scaled feature means.
        step = gradient.reshape(-1, len(offsets) + 1).copy()
        # Convert the gradient to that of centered features, and then the step's intercept back.
        step[:, :-1] -= step[:, -1:] * offsets
        step[:, -1] -= step[:, :-1] @ offsets
        return step.ravel()

    def _start_next_stage(self, state: WolfeState) -> WolfeState:
        """Continue from the same point with a larger fraction of the rows."""
        # Keep the L-BFGS history, because a larger sample has about the same Hessian.
        fraction = state.next_fraction(self.fractions)
        zero = np.zeros_like(state.point)
        # An infinite value and a zero direction make the next round evaluate this point again.
        return replace(state, fraction=fraction, value=np.inf, direction=zero, n_trials=0)

    def _is_ill_conditioned(self, state: WolfeState) -> bool:
        """Whether the L-BFGS history proves that the Hessian's condition number is too large.

        For any step s with gradient change y, ``s^T y / s^T s`` is an upper bound on the smallest
        eigenvalue, and ``y^T y / s^T y`` is a lower bound on the largest.
        """
        steps = state.steps
        changes = state.changes
        if np.isinf(self.max_condition) or not len(steps):
            return False
        products = np.einsum("ij,ij->i", steps, changes)
        least_eigenvalue_bounds = products / np.einsum("ij,ij->i", steps, steps)
        largest_eigenvalue_bounds = np.einsum("ij,ij->i", changes, changes) / products
        # The estimate grows with more steps, so the last stage, on all rows, gets some slack.
        allowance = _CONDITION_SLACK if state.fraction == 1.0 else 1.0
        condition = largest_eigenvalue_bounds.max() / least_eigenvalue_bounds.min()
        return bool(condition > allowance * self.max_condition)


@dataclass(frozen=True, kw_only=True)
class BlockNewtonState(WolfeState):
    """State of `BlockNewton`, whose preconditioner inverts the Hessian's diagonal blocks.

    The L-BFGS history is cleared whenever the preconditioner is recomputed.
    """

    # The change in the preconditioned gradient along each stored step, shape (m, d).
    preconditioned_changes: Array
    preconditioner_point: Array  # point at which the preconditioner was computed
    # The total length of the steps since the preconditioner was computed, in the Hessian norm.
    # Setting this to inf makes the optimizer recompute the preconditioner at the next trial point.
    traveled: float = np.inf
    # The objective's actual decrease divided by its predicted decrease, measured on the first step
    # after the preconditioner was last recomputed.
    quality: float = 1.0

    @property
    def renews_preconditioner(self) -> bool:
        """Whether the preconditioner is recomputed at the trial point."""
        return not np.isfinite(self.traveled)


@dataclass(frozen=True)
class BlockNewton(Optimizer[BlockNewtonState]):
    """L-BFGS with a block-diagonal Hessian as preconditioner; see `LBFGS` for when it stops."""

    goal: Goal
    name: str = "block-newton"

    def start(self, point: Array) -> BlockNewtonState:
        empty = np.empty((0, len(point)))
        return BlockNewtonState.at(point, preconditioned_changes=empty, preconditioner_point=point)

    def ask(self, state: BlockNewtonState) -> EvaluationSpec:
        """Ask for the preconditioned gradient at the next trial point."""
        return EvaluationSpec(
            state.trial, order=1, preconditioner_point=self._preconditioner_point(state)
        )

    def _preconditioner_point(self, state: BlockNewtonState) -> Array:
        return state.trial if state.renews_preconditioner else state.preconditioner_point

    def tell(self, state: BlockNewtonState, evaluation: Evaluation) -> BlockNewtonState:
        """Accept the trial point and choose the next direction, or continue the line search."""
        if self.goal.is_quadratic:
            state, evaluation = minimize_quadratic_on_line(state, evaluation)
        if (retry := continue_line_search(state, evaluation)) is not None:
            return retry
        accepted = state.accept(
            state.trial,
            evaluation.value,
            gradient=evaluation.gradient,
            preconditioned=evaluation.preconditioned,
            preconditioner_point=self._preconditioner_point(state),
        )
        expected_without_pairs = 0.0
        if state.is_evaluated and not len(state.steps):
            # With an empty L-BFGS history, the step came from the preconditioner alone, and so
            # shows its quality.
            expected_without_pairs = state.predicted_decrease
            # At step size t, a quadratic falls by t (2 - t) times as much as at the full step.
            expected_at_step = expected_without_pairs * state.step * (2.0 - state.step)
            accepted = replace(accepted, quality=(state.value - accepted.value) / expected_at_step)
        accepted = self._update_pairs(accepted, previous=state)
        return self._choose_direction(accepted, expected_without_pairs)

    def _update_pairs(
        self, state: BlockNewtonState, previous: BlockNewtonState
    ) -> BlockNewtonState:
        """Add the last step to the L-BFGS history, or clear it if the preconditioner is new.

        The step led from `previous` to `state`. It is skipped if it shows no positive curvature.
        """
        if previous.renews_preconditioner:
            empty = np.empty((0, len(state.point)))
            return replace(
                state, steps=empty, changes=empty, preconditioned_changes=empty, traveled=0.0
            )
        moved = state.point - previous.point
        gradient_change = state.gradient - previous.gradient
        if not is_curved(moved, gradient_change):
            return state
        preconditioned = cast("Array", state.preconditioned)
        preconditioned_change = preconditioned - cast("Array", previous.preconditioned)
        return replace(
            state,
            steps=append_latest(previous.steps, moved),
            changes=append_latest(previous.changes, gradient_change),
            preconditioned_changes=append_latest(
                previous.preconditioned_changes, preconditioned_change
            ),
            traveled=previous.traveled + float(np.sqrt(moved @ gradient_change)),
        )

    def _choose_direction(
        self, state: BlockNewtonState, expected_without_pairs: float
    ) -> BlockNewtonState:
        """Choose the next direction at an accepted point, or stop.

        If the last step was taken with a new preconditioner and an empty L-BFGS history, then
        `expected_without_pairs` is the decrease that was predicted for it. Otherwise it is 0.
        """

        def precondition(alpha: Array, vector: Array) -> Array:
            # Only the workers can apply the preconditioner. But it is linear, and `vector` is
            # `gradient - alpha @ changes`, so combine their results for those in the same way.
            combined: Array = (
                cast("Array", state.preconditioned) - alpha @ state.preconditioned_changes
            )
            if not len(state.steps):
                return combined
            gradient_change = state.changes[-1]
            squared_norm = float(gradient_change @ state.preconditioned_changes[-1])
            # Scale the result to match the curvature along the last step.
            return combined * (float(state.steps[-1] @ gradient_change) / squared_norm)

        state = state.start_line(state.compute_direction(precondition))
        if self._should_renew_preconditioner(state, expected_without_pairs):
            state = replace(state, traveled=np.inf)  # This makes `renews_preconditioner` true.
        return _check_stopping(self.goal, replace(state, step=full_step(state.value, state.slope)))

    def _should_renew_preconditioner(
        self, state: BlockNewtonState, expected_without_pairs: float
    ) -> bool:
        """Whether a new preconditioner is worth the loss of the L-BFGS history.

        It is if the old one is outdated. But if that one predicted its first step badly, the
        history is worth more, and is kept until it is full.

        It also is if a single step with the old one converged as fast as Newton's method does,
        which shows that the diagonal blocks are nearly the whole Hessian.

        `expected_without_pairs` is the decrease that was predicted for that single step, or 0 if
        the last step also used the history.
        """
        if self.goal.is_quadratic:
            return False
        expected_decrease = state.predicted_decrease
        # Lengths are in the Hessian norm, so their squares are comparable with the objective.
        # `traveled` and `quality` describe the steps since the preconditioner was computed.
        next_step_length = float(np.sqrt(max(2.0 * expected_decrease, 0.0)))
        is_outdated = (state.traveled + next_step_length) ** 2 > 0.1 * abs(state.value)
        has_predicted_well = state.quality >= 0.5
        is_history_full = len(state.steps) >= max_pairs(len(state.point))
        if is_outdated and (has_predicted_well or is_history_full):
            return True
        return expected_decrease < 0.1 * expected_without_pairs
