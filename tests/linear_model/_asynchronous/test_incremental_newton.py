"""Asynchronous fits reach the optimum with slow, lost and stopped peers."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

import dask.array as da
import numpy as np
import pytest
from support.simulation.training import SimulatedTraining, SortedRows
from support.tiers import soak

import dask_dml as dml
from dask_dml._engine.solvers.protocol import EvaluationSpec
from dask_dml._math.loss.losses import LogisticLoss, PoissonLoss
from dask_dml.linear_model import LogisticRegression
from dask_dml.linear_model._asynchronous.block_gradients import BlockEvaluation
from dask_dml.linear_model._asynchronous.incremental_newton import (
    AsynchronousFit,
    AsynchronousState,
    BlockModel,
    ObjectiveModel,
)

N_BLOCKS = 12


class Rows(SortedRows):
    """Rows of 12 blocks, and a fit that starts near."""

    def __init__(self, loss):
        super().__init__(loss, N_BLOCKS)
        self.fit = self.start_at(self.near)

    def start_at(self, point):
        near = self.case.sums(point, 2)
        problem = self.case.problem
        evaluate = BlockEvaluation(problem, EvaluationSpec(point, 1))
        gradients = np.stack([evaluate(block).gradient for block in self.blocks.values()])
        return AsynchronousFit(problem, point, near.value, gradients, near.hessian, 1.0, 1e-8)

    def play(self, fit=None, n_members=4, *, strikes=0, seed=0, **options):
        assigned = np.array_split(range(N_BLOCKS), n_members)
        fit = self.fit if fit is None else fit
        assigned = [own.tolist() for own in assigned]
        run = SimulatedTraining(fit, self.blocks, assigned, seed=seed, latency_s=1e-3, **options)
        run.strike(seed, strikes, 2.0)
        return run, run.play()


@pytest.fixture(scope="module")
def rows():
    return Rows(LogisticLoss())


def play_with_a_straggler(rows, fit):
    """Return the run, its result, and the block of each gradient in the order of arrival."""
    blocks_by_host = defaultdict(list)
    apply = AsynchronousState._apply

    def record_and_apply(state, message):
        blocks_by_host[state].append(message.values["block"])
        apply(state, message)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AsynchronousState, "_apply", record_and_apply)
        run, result = rows.play(fit, block_s=[0.02, 0.02, 0.02, 0.2])
    # The replica starts from a snapshot, so only the primary has applied every gradient.
    return run, result, np.array(max(blocks_by_host.values(), key=len))


@pytest.mark.slow
def test_nobody_waits_for_a_slow_peer(rows):
    _, result = rows.play()
    slow, late, arrivals = play_with_a_straggler(rows, rows.fit)
    assert max(rows.gap(result), rows.gap(late)) < 1e-9
    assert slow.network.clock.now_s < 5 * 3 * 0.2  # five gradients of each of its three blocks
    n_reports = np.bincount(arrivals)
    assert n_reports[:9].min() > 2 * n_reports[9:].max()


def test_staleness_bounds_how_far_blocks_are_apart(rows):
    _, result, arrivals = play_with_a_straggler(rows, replace(rows.fit, staleness=2))
    assert rows.gap(result) < 1e-9
    reports = arrivals[:, np.newaxis] == np.arange(N_BLOCKS)
    done = reports.cumsum(axis=0)
    assert np.ptp(done, axis=1).max() == 2


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("n_schedules", [40, soak(10_040)])
def test_peers_that_are_killed_or_stopped_do_not_change_the_optimum(rows, n_schedules):
    for seed in range(n_schedules):
        _, result = rows.play(strikes=seed % 6, seed=seed)
        assert rows.gap(result) < 1e-8, seed


@pytest.mark.slow
@pytest.mark.parametrize("loss", [LogisticLoss(), PoissonLoss()])
def test_steps_that_overshoot_are_rolled_back(loss):
    """Where the curvature is almost 0, steps are so long that the next losses overflow."""
    rows = Rows(loss)
    far = rows.optimum.copy()
    far[-1] -= 10.0 * len(rows.case.X) ** 0.5  # the intercept
    _, result = rows.play(rows.start_at(far))
    assert result.values["n_back"] > 0
    assert rows.gap(result) < 1e-8


@pytest.mark.slow
def test_a_peer_goes_on_if_its_duplicate_dies(rows):
    assigned = [[*range(6)], [*range(6, N_BLOCKS)]]
    for seed in range(40):
        run = SimulatedTraining(rows.fit, rows.blocks, assigned, seed=seed, latency_s=0.01)
        first = next(iter(run.network.processes))
        run.network.processes[first].stop(0.1 + 0.01 * (seed % 7))
        run.duplicate(first)
        duplicate = list(run.network.processes)[-1]
        run.network.clock.after(0.05 + 0.01 * (seed % 11), run.replace, duplicate)
        assert rows.gap(run.play()) < 1e-8, seed


def test_blocks_that_run_far_ahead_of_stalled_ones_keep_their_curvature():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(8, 50, 4))
    y = rng.normal(size=(8, 50))
    hessians = X.transpose(0, 2, 1) @ X
    start = np.ones(4)

    def gradient(block, point):
        return X[block].T @ (X[block] @ point - y[block])

    gradients = np.array([gradient(block, start) for block in range(8)])
    models = [BlockModel(hessians[block].copy(), start, gradients[block]) for block in range(4)]
    total = ObjectiveModel(hessians.sum(axis=0), np.zeros(4), -gradients)
    for block in list(range(4)) * 100:
        point = start + total.minimum()
        total.add(block, models[block].update(point, gradient(block, point)))
    np.testing.assert_allclose(total.hessian, hessians.sum(axis=0), rtol=1e-4)


def test_a_fit_may_start_at_its_optimum():
    X = np.repeat([[1.0], [-1.0], [1.0], [-1.0]], 5, axis=0)
    y = np.repeat([0, 1], 10)
    runtime = dml.Runtime(client="local", consistency="async")
    model = LogisticRegression(C=0.7, runtime=runtime)
    model.fit(da.from_array(X, chunks=(5, 1)), da.from_array(y, chunks=5))
    np.testing.assert_allclose(model.coef_, 0.0, atol=1e-12)
