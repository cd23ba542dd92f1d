"""Stochastic steps without waiting end near the optimum, with slow members, faults and losses."""

from __future__ import annotations

import math
import random

import numpy as np
import pytest
from support.queries import encoded_block
from support.simulation.training import SimulatedTraining
from support.tiers import soak

from dask_dml._distributed.topologies.parameter_server.ranges import ServerLayout
from dask_dml._distributed.topologies.parameter_server.sgd import AsynchronousDescent
from dask_dml._engine.sgd.local_sgd import DescentProgress, LocalSGD
from dask_dml._engine.sgd.schedule import BlockSchedule
from dask_dml._math import kernels
from dask_dml._transport.message import Message
from dask_dml.linear_model import LogisticRegression
from dask_dml.linear_model._objective.local_steps import LinearSteps
from dask_dml.linear_model._objective.step_rule import StepRule

N_ROWS = 16_000
N_BLOCKS = 16
ALPHA = 1e-2
RULE = StepRule(
    loss=kernels.SGD_LOG,
    width=0.0,
    is_classifier=True,
    alpha=ALPHA,
    strength=ALPHA,
    absolute=0.0,
    schedule=kernels.OPTIMAL_RATE,
    eta=0.01,
    safe_eta=0.1,
    curvature=0.1 + ALPHA,
    power=0.5,
    momentum=0.0,
    has_intercept=True,
    average_from=0.0,
    batch_size=1,
)


class Rows:
    """Rows sorted by a column, so that blocks are unlike."""

    def __init__(self):
        rng = np.random.default_rng(0)
        X = rng.normal(size=(N_ROWS, 5))
        self.X = X[np.argsort(X[:, 0] + rng.normal(size=N_ROWS))]
        scores = self.X @ [1.0, -0.5, 0.5, 0.0, 0.2] + 0.3
        self.y = (scores + rng.logistic(size=N_ROWS) > 0.0).astype(np.int32)
        model = LogisticRegression(C=1.0 / (ALPHA * N_ROWS)).fit(self.X, self.y)
        self.least = self.objective(np.append(model.coef_, model.intercept_))
        parts = zip(*(np.split(each, N_BLOCKS) for each in (self.X, self.y)), strict=True)
        self.blocks = {number: encoded_block(*part) for number, part in enumerate(parts)}

    def objective(self, theta):
        margins = (2 * self.y - 1) * (self.X @ theta[:-1] + theta[-1])
        return np.logaddexp(0.0, -margins).mean() + 0.5 * ALPHA * np.sum(theta[:-1] ** 2)

    def play(self, max_iter=10, seed=0, strikes=0, loss=0.0, latency_s=1e-3, block_s=0.02, **fit):
        """Return the relative gap at the end, and the seconds that it took."""
        state = RULE.initial_state(np.zeros((1, self.X.shape[1] + 1)), 1.0)
        schedule = BlockSchedule((N_ROWS // N_BLOCKS,) * N_BLOCKS, batch_size=1, seed=seed)
        query = LinearSteps(schedule=schedule, state=state, rule=RULE, class_weight=np.ones((1, 2)))
        progress = DescentProgress(tol=-math.inf, max_iter=max_iter, eta=RULE.eta)
        descent = LocalSGD(query=query, progress=progress)
        layout = ServerLayout.of(descent, fit.pop("n_ranges", 1), fit.pop("staleness", None))
        assigned = np.split(np.arange(N_BLOCKS), 4)
        run = SimulatedTraining(
            AsynchronousDescent(layout, **fit),
            self.blocks,
            [own.tolist() for own in assigned],
            block_s,
            seed=seed,
            latency_s=latency_s,
        )
        lose_datagrams(run.network, loss, seed)
        run.strike(seed, strikes, 1.0)
        run.play()
        snapshot = run.network.directory.handle(Message("snapshot", {"known_number": -1}))
        parameters, leading = layout.assemble(snapshot.arrays)
        self.n_passes = leading.clock / N_ROWS
        return self.objective(parameters[0, 0]) / self.least - 1.0, run.network.clock.now_s


def lose_datagrams(network, share, seed):
    """Lose datagrams, which only carry changes."""
    drawn = random.Random(seed)
    send = network.send

    def send_or_lose(to, message, answer):
        if message.kind != "change" or drawn.random() >= share:
            send(to, message, answer)

    network.send = send_or_lose


@pytest.fixture(scope="module")
def rows():
    return Rows()


def test_the_last_peer_to_join_does_not_train_alone(rows):
    rows.play(max_iter=1, n_ranges=2, block_s=1e-4, latency_s=1e-5)
    assert rows.n_passes < 1.5


@pytest.mark.slow
def test_nobody_waits_for_a_slow_peer_but_its_rows_keep_their_weight(rows):
    gap, even_s = rows.play()
    late_gap, late_s = rows.play(block_s=[0.02, 0.02, 0.02, 0.2])
    assert max(gap, late_gap) < 1e-3
    assert late_s < 3.0 * even_s
    bounded_gap, bounded_s = rows.play(block_s=[0.02, 0.02, 0.02, 0.2], staleness=1)
    assert bounded_gap < 1e-3
    assert bounded_s > 3.0 * late_s


@pytest.mark.slow
def test_stale_updates_of_a_very_slow_peer_do_no_harm(rows):
    assert rows.play(5, block_s=[0.02, 0.02, 0.02, 2.0])[0] < 1e-3


@pytest.mark.exhaustive
def test_lost_datagrams_cost_a_fifth_of_the_time_at_most(rows):
    """The mean gap of several seeds, since that of one is random, while it still falls fast."""
    options = {"has_datagrams": True, "latency_s": 0.0}
    whole = np.mean([rows.play(5, seed, **options) for seed in range(24)], axis=0)
    lossy = np.mean([rows.play(6, seed, loss=0.05, **options) for seed in range(24)], axis=0)
    assert np.all(lossy <= [whole[0], 1.2 * whole[1]])


@pytest.mark.slow
@pytest.mark.parametrize("has_datagrams", [False, True])
@pytest.mark.parametrize("n_schedules", [5, soak(20)])
def test_peers_that_are_killed_or_stopped_do_no_harm(rows, has_datagrams, n_schedules):
    for seed in range(n_schedules):
        faults = {"seed": seed, "strikes": 1 + seed % 5, "loss": 0.05}
        assert rows.play(**faults, has_datagrams=has_datagrams)[0] < 1e-3, seed


@pytest.mark.slow
def test_key_ranges_have_hosts_of_their_own_that_may_be_lost(rows):
    for seed in range(10):
        faults = {"seed": seed, "strikes": seed % 5, "is_quantized": seed % 2 == 1}
        assert rows.play(**faults, n_ranges=3)[0] < 1e-3, seed


@pytest.mark.slow
def test_quantized_updates_end_as_near_the_optimum(rows):
    for options in ({}, {"has_datagrams": True, "loss": 0.05}):
        gaps = [rows.play(seed=seed, is_quantized=True, **options)[0] for seed in range(4)]
        assert np.mean(gaps) < 1e-3
