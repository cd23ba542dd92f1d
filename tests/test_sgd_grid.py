"""With default settings, SGD gives a good model however the rows are ordered and chunked."""

from __future__ import annotations

import pytest
from support.networks import require_torch
from support.sgd_grid import (
    CHUNKS,
    CONVEX,
    NETWORKS,
    ORDERS,
    PLANS,
    measure_convex,
    measure_network,
)

pytestmark = [pytest.mark.parametrize("order", ORDERS), pytest.mark.parametrize("chunks", CHUNKS)]


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=3, ci_cases=14)
@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("model", CONVEX)
def test_a_convex_objective_ends_within_two_percent_of_its_minimum(model, order, chunks, plan):
    cell = measure_convex(model, order, chunks, plan)
    # Few blocks leave as much noise in the last steps as scikit-learn's algorithm does.
    may_miss = model == "SGDClassifier" and chunks in ("one", "unequal")
    assert cell.shortfall <= 0.02 or (may_miss and "above the minimum" in cell.warned)
    assert cell.shortfall > 0.018 or not cell.warned


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize("model", NETWORKS)
def test_a_network_is_as_good_as_with_plain_pytorch(model, order, chunks):
    require_torch()
    cell = measure_network(model, order, chunks)
    assert cell.shortfall <= (0.02 if model == "TorchClassifier" else 0.03)
    assert not cell.warned
