"""SGD among simulated peers ends near the optimum, on any graph and through failures."""

from __future__ import annotations

import numpy as np
import pytest
from support.custom import make_survival, weibull
from support.simulation.training import SimulatedTraining
from support.tiers import soak

from dask_dml._distributed.topologies.peers.sgd import PeerDescent
from dask_dml._engine.sgd.local_sgd import DescentProgress, LocalSGD
from dask_dml._engine.sgd.schedule import BlockSchedule
from dask_dml.core import Block
from dask_dml.core._custom import BlockFormat
from dask_dml.optimize import Minimizer
from dask_dml.optimize._objective import CustomObjective, MiniBatchSteps


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize(
    ("strikes", "seed"), [(0, 0), (3, 0), (3, 1), *(soak(3, seed) for seed in range(2, 6))]
)
@pytest.mark.parametrize("mixing", [None, "metropolis"])
def test_peers_with_heterogeneous_rows_get_close_to_the_optimum(mixing, strikes, seed):
    X, y = make_survival(2_000)
    order = np.argsort(X[:, 1])
    parts = np.split(order, [100, 300, 400, 900, 1_200, 1_700])
    blocks = {number: Block(number, X[rows], y[rows]) for number, rows in enumerate(parts)}
    objective = CustomObjective(
        loss=weibull, shape=(5,), form=BlockFormat((), True), n_rows=len(X), total_weight=len(X)
    )
    schedule = BlockSchedule(tuple(map(len, parts)), batch_size=100, seed=seed, max_local_steps=1)
    query = MiniBatchSteps(schedule=schedule, state=np.zeros((1, 1, 5)), objective=objective)
    progress = DescentProgress(
        tol=0.0,
        relative_tol=1e-4,
        max_iter=100,
        n_iter_no_change=2,
        is_adaptive=True,
        eta=0.1,
        min_eta=0.002,
    )
    fit = PeerDescent(LocalSGD(query=query, progress=progress), mixing)
    run = SimulatedTraining(fit, blocks, [[number] for number in blocks], 0.01, seed=seed)
    run.strike(seed, strikes, 1.0)
    found = weibull(run.play().arrays["point"][0, 0], X, y)[0] / len(X)
    assert found == pytest.approx(Minimizer(weibull, np.zeros(5)).fit(X, y).loss_, rel=5e-3)
