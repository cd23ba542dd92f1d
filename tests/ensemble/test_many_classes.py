"""Many classes divide the work into smaller pieces, which changes no result."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
from support.bits import same_bits

from dask_dml.callbacks import FitStarted
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression

RNG = np.random.default_rng(0)
X = RNG.normal(size=(400, 3))
Y = RNG.integers(5, size=400)


def make_booster():
    return HistGradientBoostingClassifier(max_iter=2, max_leaf_nodes=70, min_samples_leaf=1)


@pytest.mark.parametrize(
    ("model", "convert"), [(make_booster(), da.from_array), (RandomForestClassifier(2), np.asarray)]
)
def test_classes_shorten_the_blocks(model, convert, monkeypatch):
    expected = model.fit(X, Y)._ensemble
    monkeypatch.setattr("dask_dml.ensemble._binning._MAX_BLOCK_PREDICTIONS", 500)
    events = []
    model.set_params(callbacks=[events.append]).fit(convert(X), convert(Y))
    assert [event.run.n_blocks for event in events if isinstance(event, FitStarted)] == [4]
    assert same_bits(model._ensemble, expected)


def test_the_room_for_histograms_changes_no_tree(monkeypatch):
    expected = make_booster().fit(X, Y)._ensemble
    monkeypatch.setattr("dask_dml.ensemble._solver.MAX_HISTOGRAM_BYTES", 50_000)
    monkeypatch.setattr("dask_dml.ensemble._booster._SMALL_POOL_BYTES", 2_000_000)
    assert same_bits(make_booster().fit(X, Y)._ensemble, expected)


@pytest.mark.parametrize("model", [make_booster(), LogisticRegression()])
def test_batches_change_no_prediction(model, monkeypatch):
    expected = model.fit(X, Y).predict_proba(X)
    monkeypatch.setattr("dask_dml._utils.batches._BATCH_PREDICTIONS", 700)
    np.testing.assert_allclose(model.predict_proba(X), expected, rtol=1e-12)


def test_an_error_in_a_later_batch_names_the_row_of_the_block(monkeypatch):
    monkeypatch.setattr("dask_dml._utils.batches._BATCH_PREDICTIONS", 700)
    with pytest.raises(DataError, match="row 400 of"):
        LogisticRegression().fit(X, Y).predict(np.vstack([X, np.full(3, np.nan)]))
