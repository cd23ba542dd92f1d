"""Bins, beside scikit-learn's."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
from sklearn.ensemble._hist_gradient_boosting.binning import _BinMapper
from support.bits import same_bits

from dask_dml._engine.query import Block
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.ensemble import _binning as binning
from dask_dml.ensemble._binning import Binner, SampleRows

N = 20_000
rng = np.random.default_rng(0)
COLUMNS = {
    "few values": rng.integers(0, 200, N) * 0.1,
    "counts": rng.poisson(2.0, N),
    "normal": rng.normal(size=N),
    "skewed": rng.lognormal(sigma=4.0, size=N),
    "mostly zero": np.where(rng.random(N) < 0.9, 0.0, rng.normal(size=N)),
    "ties": np.where(rng.random(N) < 0.5, rng.integers(0, 5, N), rng.normal(2.0, 2.0, N)),
    "rounded": rng.normal(size=N).round(2),
}


def count_mixed(column, bins):
    """Count the pairs of rows with different values in the same bin."""
    values = np.unique(column, return_inverse=True)[1]
    of_bins = np.bincount(bins).astype(float)
    of_values = np.bincount(values).astype(float)
    return (of_bins**2).sum() - (of_values**2).sum()


def learn(X, row_chunks, categories=(), max_bins=255):
    query = SampleRows(row_chunks, categories, 0)
    first = 0
    blocks = []
    for number, n_rows in enumerate(row_chunks):
        blocks.append(query(Block(number, X[first : first + n_rows])))
        first += n_rows
    total = blocks[0]
    for block in blocks[1:]:
        total += block
    return Binner.learn(total, categories, max_bins, [f"x{j}" for j in range(X.shape[1])])


@pytest.mark.parametrize("max_bins", [255, 16])
def test_bins_tell_values_apart_as_well_as_scikit_learns(max_bins):
    X = np.column_stack([*COLUMNS.values()])
    bins = learn(X, (N,), max_bins=max_bins)(X)
    theirs = _BinMapper(max_bins + 1).fit_transform(X)
    for j, (name, column) in enumerate(COLUMNS.items()):
        assert len(np.unique(bins[:, j])) <= max_bins
        own, other = (count_mixed(column, each[:, j]) for each in (bins, theirs))
        assert own <= 1.02 * other, name


def test_a_frequent_value_leaves_the_other_bins_to_the_others():
    X = COLUMNS["mostly zero"][:, None]
    assert len(np.unique(learn(X, (N,))(X))) > 240


def test_bins_do_not_depend_on_blocks_types_and_threads(monkeypatch):
    monkeypatch.setattr(binning, "_SAMPLE_ROWS", 1000)
    X = np.column_stack([*COLUMNS.values()]).astype(np.float32)
    X[::7, 2] = np.nan
    binner = learn(X, (N,), categories=(1,))
    expected = binner(X)
    others = learn(X.astype(np.float64), (7_000, 1, N - 7_001), categories=(1,))
    np.testing.assert_array_equal(others(X.astype(np.float64), n_threads=3), expected)
    assert np.all(expected[::7, 2] == 0)


def test_columns_may_be_cut_into_chunks():
    X = np.column_stack([*COLUMNS.values()])[:2000]
    whole = HistGradientBoostingRegressor(max_iter=5).fit(X, X[:, 2])
    cut = HistGradientBoostingRegressor(max_iter=5)
    cut.fit(da.from_array(X, chunks=(900, 3)), da.from_array(X[:, 2], chunks=900))
    np.testing.assert_allclose(cut.predict(X), whole.predict(X), atol=1e-12)


def test_rows_of_zero_weight_take_no_bins():
    X = np.column_stack([COLUMNS["normal"], COLUMNS["counts"]])
    is_kept = COLUMNS["normal"] > 2.0
    model = HistGradientBoostingRegressor(max_iter=1, categorical_features=[1])
    expected = model.fit(X[is_kept], X[is_kept, 0])._ensemble.binner
    assert same_bits(model.fit(X, X[:, 0], 1.0 * is_kept)._ensemble.binner, expected)
