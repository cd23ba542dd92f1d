"""Peers agree on the optimum, also with unlike rows and with members that are killed or stopped."""

from __future__ import annotations

import pytest
from support.simulation.training import SimulatedTraining, SortedRows
from support.tiers import soak

from dask_dml._math.loss.losses import LogisticLoss, PoissonLoss
from dask_dml.linear_model._asynchronous.peers import PeerFit


class Rows(SortedRows):
    """Rows for fits that start at the model without features."""

    def fit(self, **options):
        problem = self.case.problem
        start = problem.start()
        hessian = self.case.sums(start, 2).hessian
        return PeerFit(problem, start, hessian, len(self.blocks), 1e-9 * self.least, **options)

    def begin(self, fit, **options):
        """Start a peer for each block, on two hosts."""
        training = SimulatedTraining(fit, self.blocks, (), latency_s=1e-3, **options)
        for block in self.blocks:
            training.start([block], 0.02, f"host-{block % 2}")
        return training


@pytest.fixture(scope="module")
def few():
    return Rows(LogisticLoss(), 3, 300)


@pytest.fixture(scope="module")
def many():
    return Rows(LogisticLoss(), 16, 3_200)


@pytest.mark.slow
def test_sixteen_peers_with_heterogeneous_data_agree_on_the_optimum_within_40_rounds(many):
    counts = Rows(PoissonLoss(), 16, 3_200)
    for rows in (many, counts):
        result = rows.begin(rows.fit()).play()
        assert rows.gap(result) < 1e-8
        assert result.values["n_rounds"] <= 40


@pytest.mark.slow
def test_a_ring_takes_more_rounds_to_the_same_optimum(many):
    result = many.begin(many.fit(mixing="metropolis")).play()
    assert many.gap(result) < 1e-8
    assert result.values["n_rounds"] > 100


@pytest.mark.slow
def test_the_plain_rule_stops_near_the_optimum_on_heterogeneous_data(many):
    result = many.begin(many.fit(rule="plain")).play()
    assert 1e-5 < many.gap(result) < 1e-2


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("loss", [LogisticLoss(), PoissonLoss()])
def test_steps_become_shorter_if_the_curvature_was_underestimated(loss):
    rows = Rows(loss, 4, 400)
    fit = rows.fit()
    fit.hessian[:] /= 10.0
    result = rows.begin(fit).play()
    assert rows.gap(result) < 1e-8
    assert result.values["n_back"] > 0


@pytest.mark.parametrize("groups", ["hosts", [["host-0:0", "host-1:1"], ["host-0:2"]]])
def test_synchronous_groups_are_peers_of_one_another(few, groups):
    assert few.gap(few.begin(few.fit(groups=groups)).play()) < 1e-8


def test_a_new_peer_continues_where_the_others_are(few):
    undisturbed = few.begin(few.fit())
    n_rounds = undisturbed.play().values["n_rounds"]
    training = few.begin(few.fit())
    late_s = 0.9 * undisturbed.network.clock.now_s
    training.network.clock.after(late_s, training.replace, "host-1:1")
    result = training.play()
    assert few.gap(result) < 1e-8
    assert result.values["n_rounds"] < 0.7 * n_rounds  # since the new peer has joined


def test_the_blocks_of_a_stopped_peer_are_adopted(few):
    training = few.begin(few.fit())
    clock = training.network.clock
    clock.after(0.1, training.network.processes["host-1:1"].stop, 100.0)
    clock.after(0.5, training.start, [1], 0.02)
    clock.play(10.0, lambda: len(training.results) == 3)
    assert len(training.results) == 3
    # The stopped peer hears of the end later.
    assert few.gap(training.play()) < 1e-8


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("n_schedules", [60, soak(10_200)])
def test_peers_that_are_killed_or_stopped_do_not_change_the_optimum(few, n_schedules):
    """Fit with random kills and stops; in every other fit, messages are lost."""
    for seed in range(n_schedules):
        fit = few.fit(groups="hosts" if seed % 3 == 0 else None)
        training = few.begin(fit, seed=seed, loss=0.01 * (seed % 2))
        training.strike(seed, seed % 6, 0.8)
        assert few.gap(training.play()) < 1e-8, seed
