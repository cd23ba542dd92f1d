"""SGD among simulated peers ends near the optimum, on any graph and through failures."""

from __future__ import annotations

import numpy as np
import pytest
from support.custom import make_survival, weibull
from support.simulation.training import SimulatedTraining

from dask_dml._asynchronous.peer_sgd import PeerDescent
from dask_dml._engine.local_sgd import DescentProgress, LocalDescent, find_max_full_steps
from dask_dml.core import Block
from dask_dml.core._custom import BlockFormat
from dask_dml.optimize import Minimizer
from dask_dml.optimize._objective import MiniBatchSteps, Objective


@pytest.mark.sampled(1)
@pytest.mark.sampled_in_ci(4)
@pytest.mark.parametrize(("strikes", "seed"), [(0, 0), *((3, seed) for seed in range(6))])
@pytest.mark.parametrize("mixing", [None, "metropolis"])
def test_peers_with_unlike_rows_get_close_to_the_optimum(mixing, strikes, seed):
    X, y = make_survival(2_000)
    order = np.argsort(X[:, 1])
    parts = np.split(order, [100, 300, 400, 900, 1_200, 1_700])
    blocks = {number: Block(number, X[rows], y[rows]) for number, rows in enumerate(parts)}
    objective = Objective(weibull, (5,), BlockFormat((), True))
    max_full_rows = find_max_full_steps([len(rows) for rows in parts], batch_size=1)
    request = MiniBatchSteps(objective, seed, 100, max_full_rows, np.zeros((1, 1, 5)))
    progress = DescentProgress(0.0, 100, 2, True, 0.1, 0.002, 1e-4)
    fit = PeerDescent(LocalDescent(request, progress, 1, None, len(X), len(blocks)), mixing)
    run = SimulatedTraining(fit, blocks, [[number] for number in blocks], 0.01, seed=seed)
    run.strike(seed, strikes, 1.0)
    found = weibull(run.play().arrays["point"][0, 0], X, y)[0] / len(X)
    assert found == pytest.approx(Minimizer(weibull, np.zeros(5)).fit(X, y).loss_, rel=5e-3)
