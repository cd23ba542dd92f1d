"""Derivatives, blocks and tables of extreme sizes."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
from sklearn import ensemble as sklearn_ensemble
from sklearn.exceptions import NotFittedError
from support.bits import same_bits

from dask_dml._math import kernels
from dask_dml.ensemble import HistGradientBoostingRegressor, RandomForestRegressor
from dask_dml.ensemble._binning import BinLayout
from dask_dml.ensemble._block_state import BlockArrays, DenseBins, Partition
from dask_dml.ensemble._booster import BoostingSolver
from dask_dml.ensemble._gradients import BoostingSums, GradientStore
from dask_dml.ensemble._quantization import GradientStats, ScaleRule, choose_histogram_dtype
from dask_dml.errors import DataError, IncompatibleError

RNG = np.random.default_rng(0)
X = RNG.normal(size=(3_000, 3))
Y = np.maximum(X[:, 0], X[:, 1]) + 0.3 * RNG.normal(size=3_000)


def make_sums(stats):
    magnitudes = np.zeros((2, kernels.N_EXPONENTS), np.int64)
    return BoostingSums(np.zeros(2), np.ones(2), np.array(stats)[:, None], magnitudes)


def choose_scales(sums):
    return sums.choose_scales(ScaleRule(31, min_hessian_leaf=0.0, has_relative_hessian=False))


@pytest.mark.parametrize("n_large", [0, 1, 600, 20_000])
@pytest.mark.parametrize("large_curvature", [7.0, 3e4])
def test_packed_histograms_do_not_overflow(n_large, large_curvature):
    n_rows = 20_000
    is_whole = large_curvature == 7.0
    derivatives = np.full((n_rows, 2), [-0.01, 1.0 if is_whole else 0.3], np.float32)
    derivatives[:n_large] = -5e6, large_curvature
    sizes = np.abs(derivatives.astype(float))
    stats = GradientStats(*sizes.max(axis=0), *sizes.sum(axis=0), float(not is_whole), 0.0)
    scales = choose_scales(make_sums(stats))
    memory = derivatives.view(np.int32).ravel()
    bins = np.zeros((n_rows, 1), np.uint8)
    kernels.quantize_gradients(memory[None], 0, 0, scales)
    order = np.arange(n_rows, dtype=np.int32)
    spans = np.array([[[0, n_rows], [n_rows, n_rows]]])
    block = BlockArrays(Partition(order[None], spans), memory[None], DenseBins(bins), None)
    layout = BinLayout(1, np.array([0, 1]), np.array([0]), np.zeros(1, np.uint8))
    sums = np.zeros((1, 3, 1), np.int32)
    kernels.build_histograms([block], layout, scales, np.zeros((1, 2), np.int64), sums)
    found = sums[0, :2, 0] / scales.item()[:2]
    np.testing.assert_allclose(found, [-sizes[:, 0].sum(), sizes[:, 1].sum()], rtol=1e-3)
    assert sums[0, 2, 0] == n_rows


@pytest.mark.slow
def test_one_absurd_target_does_not_spoil_the_other_rows():
    y = Y[:2_000].copy()
    y[7] = 1e8
    settings = {"n_estimators": 20, "min_samples_leaf": 5}
    ours = RandomForestRegressor(**settings).fit(X[:2_000], y)
    theirs = sklearn_ensemble.RandomForestRegressor(**settings, random_state=0).fit(X[:2_000], y)
    error, reached = (np.median(np.abs(m.predict(X[2_000:]) - Y[2_000:])) for m in (theirs, ours))
    assert reached < 1.1 * error


def test_values_beyond_float32_are_refused():
    y = np.where(np.arange(3_000) == 7, 1e40, Y)
    for model in (RandomForestRegressor(3), HistGradientBoostingRegressor(max_iter=3)):
        with pytest.raises(DataError, match=r"^y.* sample_weight .*has values that are too large"):
            model.fit(X, y)


def test_a_block_with_other_columns_than_it_said_is_refused():
    model = HistGradientBoostingRegressor(max_iter=3).fit(X, Y)
    lazy = da.from_array(X, chunks=(1_000, 3))
    wrong = lazy.map_blocks(lambda block: block[:, :1], chunks=lazy.chunks, meta=X[:0])
    with pytest.raises(DataError, match="a block of X has 1 column, not 3"):
        model.predict(wrong).compute()


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["squared_error", "absolute_error"])
def test_one_heavy_row_does_not_drown_the_others(loss):
    weight = np.append(1e9, np.ones(1_999))
    model = HistGradientBoostingRegressor(loss, max_iter=60)
    plain, heavy = (
        model.fit(X[:2_000], Y[:2_000], w).score(X[2_000:], Y[2_000:]) for w in (None, weight)
    )
    assert heavy > plain - 0.02
    forest = RandomForestRegressor(10, bootstrap=False, max_features=2)
    assert forest.fit(X[:2_000], Y[:2_000], weight).score(X[2_000:], Y[2_000:]) > plain - 0.05
    with pytest.warns(UserWarning, match="sample_weight is so uneven"):
        forest.set_params(bootstrap=True).fit(X[:2_000], Y[:2_000], weight)


@pytest.mark.slow
def test_coarse_maxima_select_the_scale_of_the_exact_ones():
    rng = np.random.default_rng(0)
    nothing = np.empty(0, np.bool_)
    store = GradientStore(0, np.empty(0), nothing, None, nothing, np.empty((1, 0), np.int32), None)
    near_limits = (1.0 - 2.0 ** -rng.uniform(1, 26, (500, 2))) * 2.0 ** rng.integers(
        -9, 20, (500, 2)
    )
    for maxima in np.vstack([near_limits, np.ceil(near_limits)]).astype(np.float32).astype(float):
        totals = maxima * 10 ** rng.uniform(0, 7, 2)
        stats = GradientStats(*maxima, *totals, maxima[1] % 1.0, 0.0)
        coarse = make_sums(stats)
        kernels.summarize_gradients(store._replace(sums=coarse))
        assert choose_scales(coarse) == choose_scales(make_sums(stats))
        mantissas = [int(each * 2**24) for each in np.frexp(coarse.gradient_stats[:2, 0])[0]]
        assert all("01" not in f"{mantissa:b}" for mantissa in mantissas)


def test_boosting_resolves_the_other_targets_beside_a_huge_one():
    y = np.append(1e9, Y[1:2_000])
    settings = {"learning_rate": 0.5, "min_samples_leaf": 1, "max_iter": 80}
    models = HistGradientBoostingRegressor, sklearn_ensemble.HistGradientBoostingRegressor
    ours, theirs = (kind(**settings).fit(X[:2_000], y).predict(X[2_000:]) for kind in models)
    assert np.median(np.abs(ours - Y[2_000:])) < 1.2 * np.median(np.abs(theirs - Y[2_000:]))


def test_large_histograms_are_built_in_several_requests(monkeypatch):
    models = RandomForestRegressor(2), HistGradientBoostingRegressor(max_iter=2)
    expected = tuple(model.fit(X[:300], Y[:300])._ensemble for model in models)
    monkeypatch.setattr("dask_dml.ensemble._solver.MAX_HISTOGRAM_BYTES", 10_000)
    assert same_bits(tuple(model.fit(X[:300], Y[:300])._ensemble for model in models), expected)
    monkeypatch.setattr("dask_dml.ensemble._booster._SMALL_POOL_BYTES", 0)
    monkeypatch.setattr("dask_dml.ensemble._booster.reclaim_memory", lambda _: 10_000)
    with pytest.raises(IncompatibleError, match="lower max_leaf_nodes or max_bins"):
        models[1].fit(X[:300], Y[:300])


def test_a_fit_that_fails_leaves_the_model_as_it_was():
    model = HistGradientBoostingRegressor(max_iter=3)
    too_large = np.where(np.arange(3_000) == 7, 1e40, Y)
    with pytest.raises(DataError):
        model.fit(X, too_large)
    with pytest.raises(NotFittedError):
        model.predict(X)
    expected = model.fit(X, Y).predict(X)
    with pytest.raises(DataError):
        model.fit(X[:, :2], too_large)
    np.testing.assert_array_equal(model.predict(X), expected)


def test_trees_without_rows_have_no_part_in_the_expected_value():
    model = RandomForestRegressor(5).fit(X[:2], [0.0, 1.0])  # some trees have drawn neither row
    assert model.expected_value_ == pytest.approx(model.predict(X[:2]).mean())


@pytest.mark.slow
def test_counts_do_not_overflow_at_ten_billion_rows(monkeypatch):
    """Every row is counted ten million times, which leaves the splits and leaf values unchanged."""
    settings = {"max_iter": 3, "max_leaf_nodes": 4, "min_samples_leaf": 1, "early_stopping": False}
    rows = X[:1_000], Y[:1_000]
    expected = HistGradientBoostingRegressor(**settings).fit(*rows).predict(X)
    find = BoostingSolver._find_best_splits
    dtype = choose_histogram_dtype(10**10)
    monkeypatch.setattr(
        "dask_dml.ensemble._solver._can_grow_locally", lambda _: False
    )  # as for so many rows
    monkeypatch.setattr("dask_dml.ensemble._booster.choose_histogram_dtype", lambda _: dtype)
    monkeypatch.setattr(
        BoostingSolver, "_find_best_splits", lambda *args: find(*args[:2], args[2] * 10**7)
    )
    found = HistGradientBoostingRegressor(**settings).fit(*rows).predict(X)
    np.testing.assert_allclose(found, expected, atol=1e-3)
