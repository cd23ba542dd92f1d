"""A fit in this process reads its source once, and gives the same model with little memory."""

import mmap
import re
import weakref

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.base import clone
from support.counted_reads import N_CHUNKS, CountedRows, damage_three, list_cache_files

from dask_dml._data.blocks.cache.store import BlockStore
from dask_dml._distributed.cached_data import cache_data
from dask_dml.callbacks import FitStarted, RoundEnded
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
)
from dask_dml.errors import IncompatibleError, PerformanceWarning
from dask_dml.linear_model import LogisticRegression, SGDClassifier
from dask_dml.model_selection import GridSearchCV
from dask_dml.naive_bayes import GaussianNB

MODELS = [
    LogisticRegression(),
    SGDClassifier(loss="log_loss", max_iter=3, tol=None, random_state=0),
    HistGradientBoostingClassifier(max_iter=3, early_stopping=True),
    HistGradientBoostingRegressor(max_iter=3, loss="absolute_error"),
    RandomForestClassifier(n_estimators=3),
    KMeans(3, random_state=0),
    PCA(2),
    GaussianNB(),
]


@pytest.fixture
def rows(tmp_path):
    return CountedRows(tmp_path)


@pytest.fixture
def folder(tmp_path):
    with dask.config.set({"dml.cache.directory": tmp_path / "cache"}):
        yield tmp_path / "cache"


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    """Let even the states of these few rows go to disk, and be opened one by one."""
    monkeypatch.setattr("dask_dml._data.blocks.cache.paging._MIN_PAGED_BYTES", 1)
    monkeypatch.setattr("dask_dml.ensemble._block_state.BATCH_BYTES", 1)


def apply(model, X):
    method = next(m for m in ("predict_proba", "transform", "predict") if hasattr(model, m))
    return getattr(model, method)(X)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("model", MODELS, ids=lambda model: type(model).__name__)
def test_the_source_is_read_once_and_the_model_is_the_same(model, rows, folder, fill_memory):
    expected = clone(model).fit(rows.X, rows.y)
    assert rows.take_counts() == [1] * N_CHUNKS
    assert not folder.exists()
    fill_memory()
    fitted = clone(model).fit(rows.X, rows.y)
    assert rows.take_counts() == [1] * N_CHUNKS
    assert not list(folder.iterdir())
    np.testing.assert_array_equal(apply(fitted, rows.sample), apply(expected, rows.sample))


@pytest.mark.slow
def test_trees_on_sparse_blocks_with_weights_and_offsets_are_the_same(rows, fill_memory):
    X = rows.X.clip(0).map_blocks(scipy.sparse.csr_array)
    options = {"sample_weight": abs(rows.X[:, 2]), "offset": rows.X[:, 3]}
    expected = HistGradientBoostingRegressor(max_iter=3).fit(X, rows.y, **options)
    fill_memory()
    fitted = clone(expected).fit(X, rows.y, **options)
    np.testing.assert_array_equal(fitted.feature_importances_, expected.feature_importances_)


@pytest.mark.slow
def test_the_states_of_many_small_blocks_need_few_open_files(rows, fill_memory, monkeypatch):
    def map_and_count(store, offset, nbytes):
        pages = map_pages(store, offset, nbytes)
        open_maps.add(pages)
        counts.append(len(open_maps))
        return pages

    open_maps = weakref.WeakSet()
    counts = []
    map_pages = BlockStore.map_pages
    monkeypatch.setattr(BlockStore, "map_pages", map_and_count)
    monkeypatch.setattr("dask_dml.ensemble._block_state.BATCH_BYTES", 2**30)
    monkeypatch.setattr("dask_dml._engine.local_executor.n_cores", lambda: 1)
    X = rows.X.rechunk({0: len(rows.X) // 100})
    fill_memory()
    HistGradientBoostingClassifier(max_iter=1, max_leaf_nodes=3).fit(X, rows.y)
    assert 0 < max(counts) <= 64


def test_large_partial_sums_wait_on_disk(rows, folder, fill_memory, monkeypatch):
    def map_and_note(store, content):
        copies.append(map_copy(store, content))
        return copies[-1]

    copies = []
    map_copy = BlockStore.map_copy
    monkeypatch.setattr(BlockStore, "map_copy", map_and_note)
    monkeypatch.setattr("dask_dml._engine.held_chunks._LARGE_SUM_FRACTION", 0.0)
    monkeypatch.setattr("dask_dml._data.blocks.cache.paging._MIN_FILE_BYTES", 1)
    expected = LogisticRegression().fit(rows.X, rows.y).coef_
    assert not copies
    fill_memory()
    np.testing.assert_array_equal(LogisticRegression().fit(rows.X, rows.y).coef_, expected)
    assert set(map(type, copies)) == {mmap.mmap}
    assert not list(folder.iterdir())


def test_the_diagnosis_says_how_much_memory_would_have_been_enough(rows, fill_memory):
    assert not LogisticRegression().fit(rows.X, rows.y).diagnose()
    fill_memory()
    (finding,) = LogisticRegression().fit(rows.X, rows.y).diagnose()
    assert re.search(r"worked from disk .* about [\d.]+ [MG]iB of memory", finding.evidence)


@pytest.mark.slow
def test_states_stay_in_memory_without_a_disk_until_that_is_full(rows, fill_memory, monkeypatch):
    model = HistGradientBoostingClassifier(max_iter=3)
    expected = model.fit(rows.X, rows.y).feature_importances_
    fill_memory()
    with dask.config.set({"dml.cache.limit": 0}):
        np.testing.assert_array_equal(model.fit(rows.X, rows.y).feature_importances_, expected)
        monkeypatch.setattr("dask_dml._data.blocks.cache.store._LAST_FRACTION", 0.0)
        with pytest.raises(IncompatibleError, match=r"dml.cache.limit is 0.*add workers or memory"):
            model.fit(rows.X, rows.y)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [SGDClassifier("log_loss", alpha=0.1, random_state=0), LogisticRegression()]
)
def test_rounds_on_wide_rows_leave_their_original_columns_on_disk(rows, folder, fill_memory, model):
    def widen(X):
        return scipy.sparse.hstack([scipy.sparse.csr_array((len(X), 5_000)), X], format="csr")

    def remove_features(event):
        if isinstance(event, RoundEnded):
            removed.extend(file.unlink() for file in list_cache_files(folder))

    removed = []
    X = rows.X.map_blocks(widen, chunks=(rows.X.chunks[0], 5_006), meta=widen(rows.sample[:0]))
    expected = clone(model).fit(X, rows.y)
    n_reads = rows.take_counts()
    fill_memory()
    fitted = clone(model).set_params(callbacks=[remove_features]).fit(X, rows.y)
    assert removed
    assert rows.take_counts() == n_reads
    np.testing.assert_array_equal(fitted.coef_, expected.coef_)


def test_damaged_files_are_rebuilt_once(rows, folder, fill_memory):
    def damage(event):
        if isinstance(event, FitStarted):
            damage_three(list_cache_files(folder))

    fill_memory()
    fitted = LogisticRegression(callbacks=[damage]).fit(rows.X, rows.y)
    assert rows.take_counts() == [1, 2, 2, 2]
    np.testing.assert_array_equal(fitted.coef_, LogisticRegression().fit(rows.X, rows.y).coef_)


def test_blocks_beyond_the_limit_are_read_again_with_one_warning(rows, fill_memory):
    fill_memory()
    limited = dask.config.set({"dml.cache.limit": "40 kB"})
    with limited, pytest.warns(PerformanceWarning, match="limit of 40,000 bytes") as warned:
        LogisticRegression().fit(rows.X, rows.y)
    assert len(warned) == 1
    assert rows.take_counts().count(1) == 2


def test_an_interrupted_fit_removes_its_files(rows, folder, fill_memory):
    def interrupt(event):
        if isinstance(event, FitStarted) and list_cache_files(folder):
            raise KeyboardInterrupt

    fill_memory()
    with pytest.raises(KeyboardInterrupt):
        LogisticRegression(callbacks=[interrupt]).fit(rows.X, rows.y)
    assert not list(folder.iterdir())


@pytest.fixture
def no_memory(fill_memory):
    fill_memory()


def search(rows, callback=lambda event: None):
    model = KMeans(2, max_iter=2, n_init=1, callbacks=[callback])
    return GridSearchCV(model, {}, cv=2, error_score="raise").fit(rows.X).best_score_


@pytest.mark.slow
@pytest.mark.usefixtures("no_memory")
def test_a_search_rebuilds_damaged_files_and_removes_all(rows, folder):
    damaged = []

    def damage(event):
        if not damaged:
            damaged.extend(list_cache_files(folder))
            damage_three(damaged)

    expected = search(rows)
    assert rows.take_counts() == [1] * N_CHUNKS
    assert search(rows, damage) == expected
    assert rows.take_counts().count(1) == 1
    assert not list(folder.iterdir())


@pytest.mark.slow
@pytest.mark.usefixtures("no_memory")
def test_a_search_and_its_fits_share_the_limit(rows, folder):
    sizes = []

    def measure(event):
        sizes.append(sum(file.stat().st_size for file in list_cache_files(folder)))

    with dask.config.set({"dml.cache.limit": 0}):
        expected = search(rows)
    assert not folder.exists()
    with dask.config.set({"dml.cache.limit": "40 kB"}), pytest.warns(PerformanceWarning):
        assert search(rows, measure) == expected
    assert 0 < max(sizes) <= 40_000


@pytest.mark.usefixtures("no_memory")
@pytest.mark.parametrize("index", ["day", ["city", "count"]])
@pytest.mark.parametrize("n_rows", [3, 0])
def test_a_cached_frame_keeps_its_types(folder, index, n_rows):
    table = pd.DataFrame(
        {
            "day": pd.date_range("2024-03-30", periods=3, tz="Europe/Rome", unit="s"),
            "city": pd.array(["Rome", None, ""], "string[pyarrow]"),
            "note": ["a", None, "c"],
            "count": pd.array([2**60 + 1, None, 3], "Int64"),
            "size": pd.Categorical(["S", None, "L"], ["S", "M", "L"], ordered=True),
            "band": pd.cut([1, 2, 3], 2),
            "flag": pd.Categorical([True, False, None]),
            "mixed": [1, "1", None],
            7: np.float32([0.1, np.nan, 3]),
        }
    ).set_index(index, drop=False)[:n_rows]
    with dask.config.set({"dataframe.convert-string": False}):
        X = dd.from_map(lambda _: table, [0], meta=table[:0])
        with cache_data(X, X["size"].rename(None)) as (cached, y):
            assert len([*folder.glob("*/*")]) == 2
            pd.testing.assert_frame_equal(cached.compute(), table, check_freq=False)
            pd.testing.assert_series_equal(
                y.compute(), table["size"].rename(None), check_freq=False
            )
