"""Quasi-Newton on growing samples: the Hessian of a sample is the preconditioner, pairs correct it.

The optimum of a random sample is within statistical error of the optimum of all rows. So samples of
growing size are solved up to that error, each from the result of the last. Later rounds ask for a
gradient of all rows. Hessians come from the first sample again, and rarely from all rows.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import scipy.linalg

from dask_dml._engine.solver import STALLED, check_convergence
from dask_dml._matrix.sampling import lower_bound_factor
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation
from dask_dml.linear_model._objective.request import Ask, GramDtype
from dask_dml.linear_model._solvers.first_order import QuasiNewtonState
from dask_dml.linear_model._solvers.gap import (
    certify_newton_step,
    estimate_least_eigenvalue,
    gradient_gap,
    lower_bound_gap,
)
from dask_dml.linear_model._solvers.protocol import (
    Goal,
    Minimiser,
    backtrack,
    full_step,
    is_negligible,
)

# Costs are in passes for a gradient of all rows. A Hessian costs this much for each coordinate of
# an output. A round costs as much as passing over this many entries, beyond its rows.
GRAM_COST = 1 / 22
_ROUND_ENTRIES = 2e7
# Rows for each coordinate of an output that a Hessian needs to certify a point.
_CERTAIN_ROWS_A_TERM = 8
# After a Hessian of some rows did not certify the point, the next one has twice as many.
_MORE_ROWS = 2.0


def growing_shares(n_rows: int, n_terms: int) -> tuple[float, ...]:
    """Return the shares of the rows that are solved one after the other.

    The first sample has at least 25 rows for each of the `n_terms` coordinates of an output. With
    fewer, a plane often separates the classes, and the sample's optimum is far away. Each next
    sample is ten times as large, and the last is all rows.
    """
    share = max(1 / 64, 25 * n_terms / n_rows)
    shares = []
    while share <= 0.7:
        shares.append(share)
        share *= 10.0
    return (*shares, 1.0)


@dataclass(frozen=True, kw_only=True)
class SubsampledState(QuasiNewtonState):
    """State of `SubsampledNewton`. The metric is the Hessian that preconditions the steps.

    Pairs are those of the steps since the metric was formed.
    """

    gram_share: float  # share of the stage's rows in the next round's Hessian; 0 for none
    # Share of the first sample's rows for a Hessian at `point`, where value and gradient are known
    # already; 0 for an ordinary round.
    look: float = 0.0
    metric_share: float = 0.0  # share of all rows that formed the metric
    certified_share: float = 0.0  # share of all rows in the last Hessian that certified nothing
    # Least eigenvalue of the metric, relative to the rows' extent; inf before the last stage.
    least_eigenvalue: float = np.inf
    expected: float = np.inf  # relative decrease that the model predicted with a new metric
    relative: float = np.inf  # relative decrease that it predicts at `point`
    factor: Array  # lower Cholesky factor of the metric; empty before the first one


@dataclass(frozen=True, eq=False)
class SubsampledNewton(Minimiser[SubsampledState]):
    """Sub-sampled quasi-Newton method, which forms Hessians of no more rows than it needs.

    If even the Hessian of all rows does not bound the gap, the solver stops without a bound.

    The Hessian of some rows, not scaled up, is below that of all rows. So the bounds of
    `newton_step` hold with it, larger by the inverse of the share. One more step makes up for that,
    because each lowers the gap by more. The first sample certifies the point if it is large enough.
    Otherwise a Hessian of more rows comes with a gradient of all rows, as soon as that costs less
    than one more gradient.

    See Erdogdu & Montanari 2015; Bollapragada, Byrd & Nocedal 2019.
    """

    goal: Goal
    n_rows: int  # number of rows of the data
    n_terms: int  # number of coordinates of an output
    shares: tuple[float, ...]  # Shares of the rows in each stage. The last one is 1.
    name: str = "subsampled-newton"

    def start(self, point: Array) -> SubsampledState:
        gram_share = self.first_rows / (self.shares[0] * self.n_rows)
        none = np.empty((0, 0))
        return SubsampledState.at(point, share=self.shares[0], gram_share=gram_share, factor=none)

    @property
    def first_rows(self) -> float:
        """The number of rows in the first Hessian."""
        n_rows, n_coordinates = self.shares[0] * self.n_rows, len(self.goal.convexity)
        # Pairs correct a Hessian of 6 rows for each coordinate. More rows cost nothing up to 2.5e8
        # multiplications, which take no longer than a few gradients of a sample.
        most = max(6 * self.n_terms, 2.5e8 / (self.n_terms * n_coordinates))
        return n_rows if most > 0.5 * n_rows else most

    def ask(self, state: SubsampledState) -> Ask:
        """Ask for the gradient at the next trial point, and for a Hessian if one is due."""
        if state.look:
            dtype = np.float64 if np.isfinite(state.value) else self._metric_dtype
            return Ask(state.point, 2, self.shares[0], state.look, gram_dtype=dtype)
        if not state.gram_share:
            return Ask(state.trial, 1, state.share)
        dtype = np.float64 if state.share == 1.0 else self._metric_dtype
        return Ask(state.trial, 2, state.share, state.gram_share, gram_dtype=dtype)

    @property
    def _metric_dtype(self) -> GramDtype:
        """float32, unless squares of the rows' entries would overflow or underflow."""
        extent = self.goal.row_extent[self.goal.row_extent > 0.0]
        is_usual = bool(np.all((extent > 1e-12) & (extent < 1.0 / 1e-12)))
        return np.float32 if is_usual else np.float64

    def tell(self, state: SubsampledState, evaluation: Evaluation) -> SubsampledState:
        """Accept the trial and choose the next direction, or shorten the step."""
        if state.look:
            return self._use_look(state, evaluation)
        if (shorter := backtrack(state, evaluation.value)) is not None:
            if state.n_trials >= 30:
                return self._end_stage(state)
            return replace(shorter, reason="", n_trials=state.n_trials + 1, gram_share=0.0)
        if state.n_trials and is_negligible(state.size, state.value - evaluation.value):
            # Newton's method can still find a missing bound.
            return self._end_stage(state, is_exact=self._is_certifiable)
        # Backtracking does not ensure positive curvature along the step.
        state = state.accept_pair(evaluation, state.step * state.direction)
        # A Hessian of about as many rows as the metric is better, because it is newer.
        share = state.gram_share * state.share
        if share > 0.9 * state.metric_share:
            state = self._renew_metric(state, share, evaluation)
        return self._turn(state, evaluation)

    def _end_stage(self, state: SubsampledState, is_exact: bool = False) -> SubsampledState:
        """Go on with more rows, or stop after the last stage."""
        if state.share < 1.0:
            return self._start_next_stage(state)
        return self.goal.check(state, is_exact=is_exact, obstacle=STALLED)

    def _renew_metric(
        self, state: SubsampledState, share: float, evaluation: Evaluation
    ) -> SubsampledState:
        assert evaluation.hessian is not None
        factor, least = _factorise(evaluation.hessian), np.inf
        if state.share == 1.0 and self._is_certifiable:
            extent = np.tile(self.goal.row_extent, len(factor) // len(self.goal.row_extent))
            least = estimate_least_eigenvalue(factor, extent)
        return replace(
            state,
            metric_share=share,
            least_eigenvalue=least,
            factor=factor,
            steps=state.steps[:0],
            changes=state.changes[:0],
        )

    def _turn(self, state: SubsampledState, evaluation: Evaluation) -> SubsampledState:
        """Choose the next direction at an accepted point, or end the stage."""

        def precondition(alpha: Array, vector: Array) -> Array:
            vector = np.asarray(scipy.linalg.cho_solve((state.factor, True), vector))
            if len(alpha):
                # At the optimum of a sample with separated classes, the Hessian is too small. The
                # first pair corrects its size.
                first, change = state.steps[0], state.changes[0]
                solved = scipy.linalg.cho_solve((state.factor, True), change)
                vector *= float(first @ change) / float(change @ solved)
            return vector

        direction = state.find_direction(precondition)
        slope = float(state.gradient @ direction)
        relative = -0.5 * slope / state.size
        is_rounding = is_negligible(state.size, -0.5 * slope)
        expected = state.expected if len(state.steps) else relative
        state = replace(state, n_trials=0, expected=expected, relative=relative)
        state = state.aim(direction, slope, full_step(state.value, slope))
        if state.share == 1.0:
            state = self._certify(state, evaluation, is_rounding)
        else:
            state = self.goal.check(state)
            if not state.reason and (relative <= self._enough(state) or is_rounding):
                return self._start_next_stage(state)
        return state if state.reason else self._plan_hessian(state)

    def _plan_hessian(self, state: SubsampledState) -> SubsampledState:
        """Choose the rows that the next round forms a Hessian of."""
        ratio = self._contraction(state)
        look = share = 0.0
        if state.share == 1.0 and self._is_certifiable:
            look = self._choose_look(state, ratio)
            share = 0.0 if look else self._choose_certifying_share(state, ratio)
        if not (look or share):
            share = self._choose_gram_share(state, ratio)
        return replace(state, look=look, gram_share=share)

    def _use_look(self, state: SubsampledState, evaluation: Evaluation) -> SubsampledState:
        """Use a Hessian of the first sample as the metric, or to certify the point."""
        share, certain = (self.shares[0] * s for s in (state.look, lower_bound_factor(state.look)))
        state = replace(state, look=0.0)
        if not np.isfinite(state.value):
            return self._renew_metric(state, share, evaluation)
        state = replace(state, certified_share=max(share, state.certified_share))
        here = replace(evaluation, value=state.value, gradient=state.gradient)
        gap = float(np.fmin(state.gap, lower_bound_gap(here, certain, self.goal)))
        state = replace(state, gap=gap, reason=check_convergence(gap, self.goal.tol))
        # If this is not enough, more rows of the sample may still certify the point.
        return self._improve(state, here) if state.reason else self._plan_hessian(state)

    def _certify(
        self, state: SubsampledState, evaluation: Evaluation, is_rounding: bool
    ) -> SubsampledState:
        """Bound the gap at the point, and stop if it is small enough or no metric leads closer."""
        tol, certain = self.goal.tol, lower_bound_factor(state.gram_share)
        gap = gradient_gap(evaluation.value, evaluation.gradient, self.goal)
        state = replace(state, gap=gap)
        is_exact = is_rounding and bool(state.gram_share or not self._is_certifiable)
        # The bound is about the expected decrease, divided by the share.
        if self._is_certifiable and state.gram_share and state.relative <= tol * certain:
            gap = float(np.fmin(gap, lower_bound_gap(evaluation, certain, self.goal)))
            state = replace(state, gap=gap, certified_share=state.gram_share)
            if gap <= tol:
                state = self._improve(state, evaluation)
            # Newton's method can still find a missing bound.
            is_exact |= certain == 1.0
        return self.goal.check(state, state.gap, is_exact=is_exact)

    def _improve(self, state: SubsampledState, evaluation: Evaluation) -> SubsampledState:
        """Take one more step without an evaluation, if the bound after it is still small enough."""
        direction = state.direction
        if state.gram_share == 1.0:
            newton = certify_newton_step(state.point, evaluation, self.goal)
            direction, gap, enough = newton.direction, newton.gap_after, state.gap
        else:
            rise = state.slope + 0.5 * self.goal.smoothness * float(direction @ direction)
            gap, enough = state.gap + max(rise, 0.0) / state.size, self.goal.tol
        return replace(state, point=state.point + direction, gap=gap) if gap <= enough else state

    def _start_next_stage(self, state: SubsampledState) -> SubsampledState:
        return replace(
            state,
            share=min(s for s in self.shares if s > state.share),
            gram_share=0.0,
            # The first stage's metric is that of the start, which may be far from here.
            look=1.0 if state.share == self.shares[0] else 0.0,
            value=np.inf,
            direction=np.zeros_like(state.point),
            n_trials=0,
            steps=state.steps[:0],
            changes=state.changes[:0],
        )

    @property
    def _is_certifiable(self) -> bool:
        return bool(np.isfinite(self.goal.self_concordance))

    @property
    def _round_cost(self) -> float:
        return _ROUND_ENTRIES / (self.n_rows * self.n_terms)

    @property
    def _gram_cost(self) -> float:
        """Cost of a Hessian of all rows."""
        return GRAM_COST * max(self.n_terms, len(self.goal.convexity) - self.n_terms)

    def _enough(self, state: SubsampledState) -> float:
        """Return the relative decrease that ends the stage: a tenth of its statistical error."""
        if state.share == 1.0:
            return self.goal.tol
        error = len(state.point) / (state.share * self.n_rows)
        return max(self.goal.tol, 0.1 * error)

    def _contraction(self, state: SubsampledState) -> float:
        """Estimate the factor by which a step lowers the expected decrease."""
        if n_steps := len(state.steps):
            return float(min((state.relative / state.expected) ** (1.0 / n_steps), 0.99))
        return min(2.0 * self.n_terms / (state.metric_share * self.n_rows), 0.5)

    def _choose_look(self, state: SubsampledState, ratio: float) -> float:
        """Choose the share of the first sample whose Hessian certifies the point.

        Returns 0 if the sample is too small, or if it is cheaper to take one more step first.
        """
        sample = self.shares[0]
        if sample == 1.0:
            return 0.0
        least = _CERTAIN_ROWS_A_TERM * self.n_terms / (sample * self.n_rows)
        least = min(max(least, 1.0 / self._gram_cost), 1.0)
        least = max(least, _MORE_ROWS * state.certified_share / sample)

        def share(relative: float) -> float:
            needed = self._needed_share(state, relative) / sample
            some = max(2.0 * needed, least)
            # The whole sample counts twice as much as a part of it, see `lower_bound_factor`.
            return some if some <= 0.5 else max(needed, least, 1.0)

        now, later = share(state.relative), share(state.relative * ratio)
        saved = self._gram_cost * sample * (now - later)
        return now if now <= 1.0 and saved <= 1.0 + self._round_cost else 0.0

    def _needed_share(self, state: SubsampledState, relative: float) -> float:
        """Estimate the share of the rows whose Hessian bounds the gap within the tolerance."""
        goal, decrement2 = self.goal, 2.0 * relative * abs(state.value)
        size = len(goal.row_extent) * decrement2 / state.least_eigenvalue
        decrement = goal.self_concordance * float(np.sqrt(max(size, 0.0)))
        # There is no bound for a scaled decrement of 1. At 0.7 the bound is 1.5 times the expected
        # decrease.
        return max(1.5 * relative / goal.tol, decrement / 0.7)

    def _choose_gram_share(self, state: SubsampledState, ratio: float) -> float:
        """Choose the share of the stage's rows for a Hessian in the next round; 0 for none."""
        enough = self._enough(state)
        # Three steps show how good the metric is.
        if len(state.steps) < 3 or state.relative <= enough:
            return 0.0
        # A metric of a quarter more rows has to save more than it costs, with half the steps.
        share = state.share
        n_left = np.log(enough / state.relative) / np.log(ratio)
        more = min(1.25 * state.metric_share, share)
        is_worth_it = 0.5 * n_left * (share + self._round_cost) > self._gram_cost * more
        return more / share if is_worth_it else 0.0

    def _choose_certifying_share(self, state: SubsampledState, ratio: float) -> float:
        """Choose the share of the rows whose Hessian ends the fit at the next point.

        Returns 0 if the first sample suffices, or if it is cheaper to take one more step first.
        """
        # The decrease may turn out twice as large as predicted.
        predicted = 2.0 * state.relative * ratio
        sample = 0.0 if self.shares[0] == 1.0 else self.shares[0]
        least = _CERTAIN_ROWS_A_TERM * self.n_terms / self.n_rows
        least = min(max(least, _MORE_ROWS * state.certified_share), 1.0)
        needed = self._needed_share(state, predicted)
        if needed <= sample and state.certified_share < sample:
            return 0.0
        now = max(needed, least)
        if is_negligible(state.value, state.relative * abs(state.value)):
            return min(now, 1.0)
        later = max(self._needed_share(state, predicted * ratio), least)
        if now > 1.0 or self._gram_cost * (now - later) > 1.0 + self._round_cost:
            return 0.0
        # The Hessian of all rows also improves the result, which is worth the cost of a round.
        return 1.0 if self._gram_cost * (1.0 - now) <= self._round_cost else now


def _factorise(hessian: Array) -> Array:
    """Return the lower Cholesky factor, with a larger diagonal if the matrix is singular."""
    diagonal = np.diagonal(hessian)
    mean = float(diagonal.mean())
    for relative in (0.0, 1e-12, 1e-9, 1e-6, 1e-3):
        try:
            shifted = hessian + np.diag(relative * np.where(diagonal > 0.0, diagonal, mean))
            return np.asarray(scipy.linalg.cholesky(shifted, lower=True))
        except scipy.linalg.LinAlgError:
            continue
    return np.eye(len(hessian)) * float(np.sqrt(max(mean, 1e-300)))
