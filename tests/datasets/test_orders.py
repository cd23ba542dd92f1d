from __future__ import annotations

import dask
import numpy as np
import pandas as pd
import pytest

from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml.datasets.orders import encoded_orders, orders
from dask_dml.linear_model import GammaRegressor, LogisticRegression, PoissonRegressor


@pytest.mark.slow
def test_rows_do_not_depend_on_the_chunks():
    whole, cut = (orders(25_000, chunk_rows=n).compute() for n in (25_000, 7_001))
    pd.testing.assert_frame_equal(whole.reset_index(drop=True), cut.reset_index(drop=True))


def test_the_table_is_as_its_card_says():
    frame = orders(30_000).compute()
    assert frame.shape == (30_000, 20)
    assert frame["ordered_at"].is_monotonic_increasing
    assert frame["order_id"].is_unique
    assert frame["merchant"].value_counts().min() == 1
    assert frame["amount"].skew() > 2.0
    late = set(frame["merchant"][-5_000:]) - set(frame["merchant"][:5_000])
    assert len(late) > 50
    missing = frame.isna().mean()
    expected = {"country": 0.02, "device": 0.06, "carrier": 0.1, "weight_kg": 0.1, "age": 0.22}
    for name, share in expected.items():
        assert missing[name] == pytest.approx(share, abs=0.01)
    assert missing["returned"] == missing["amount"] == 0.0


def test_the_encoded_table_has_numbers_and_codes():
    X, y = encoded_orders(30_000, chunk_rows=12_000)
    blocks, targets = (dask.compute(*part.to_delayed().ravel()) for part in (X, y))
    assert [len(block) for block in blocks] == [12_000, 12_000, 6_000]
    assert all(isinstance(block, CategoricalBlock) for block in blocks)
    assert X.shape == (30_000, 1_080)
    assert blocks[0].sizes == (1_000, 40, 12, 5, 5, 4)
    numbers = np.concatenate([block.numbers for block in blocks])
    assert numbers.shape == (30_000, 14)
    assert np.abs(numbers.mean(axis=0)).max() < 1.0
    assert np.all((numbers.std(axis=0) > 0.2) & (numbers.std(axis=0) < 2.0))
    assert all(block.describe_defect() == "" for block in blocks)
    np.testing.assert_array_equal(
        np.concatenate(targets), orders(30_000).compute()["returned"].to_numpy()
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "target"),
    [
        (LogisticRegression(), "returned"),
        (PoissonRegressor(alpha=1e-3), "calls"),
        (GammaRegressor(alpha=1e-3), "delivery_days"),
    ],
    ids=repr,
)
def test_models_take_the_encoded_table(model, target):
    X, y = encoded_orders(40_000, target, n_merchants=100, chunk_rows=20_000)
    model.fit(X, y)
    assert model.gap_ <= max(model.tol, 1e-8)
    assert model.score(X, y) > 0.02
