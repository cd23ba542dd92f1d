"""The three ways to shuffle give the same equal blocks, each a fair sample of the stored rows."""

from __future__ import annotations

from collections import Counter
from contextlib import closing

import dask
import dask.array as da
import numpy as np
import pytest
import scipy.sparse
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.base import clone

import dask_dml as dml
from dask_dml._data.blocks.block_source import ArraySource, dask_source, make_raw_block
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.shuffle.by_tasks import shuffle_by_tasks
from dask_dml._data.blocks.shuffle.in_memory import shuffle_in_memory
from dask_dml._data.blocks.shuffle.plan import ShufflePlan, count_shuffled_blocks
from dask_dml._data.blocks.shuffle.through_cache import shuffle_through_cache
from dask_dml._math.matrix.operations import as_dense
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import SGDRegressor


def make_sources(chunks, is_sparse=False):
    """Return the same rows in memory and as dask arrays. Each value is the number of its row."""
    y = np.arange(sum(chunks), dtype=float)
    X = np.column_stack([y, y])
    lazy = da.from_array(X, (tuple(chunks), -1))
    if is_sparse:
        X = scipy.sparse.csr_array(X)
        lazy = lazy.map_blocks(scipy.sparse.csr_array)
    columns = da.from_array(y, (tuple(chunks),))
    return ArraySource(X, y, y, ("a", "b"), (len(y),)), dask_source(lazy, columns, columns, None)


@pytest.mark.slow
@settings(max_examples=15, deadline=None)
@given(
    chunks=st.lists(st.integers(0, 90), min_size=1, max_size=6).filter(any),
    n_blocks=st.sampled_from([1, 2, 7, 35]),
    n_machines=st.integers(1, 3),
    is_sparse=st.booleans(),
)
def test_all_shuffle_methods_give_the_same_blocks_with_every_row_once(
    chunks, n_blocks, n_machines, is_sparse
):
    in_memory, lazy = make_sources(chunks, is_sparse)
    plan = ShufflePlan(sum(chunks), min(n_blocks, sum(chunks)), seed=3)
    expected = [load() for load in shuffle_in_memory(in_memory, plan).loaders()]
    assert sorted(np.concatenate([block.y for block in expected])) == list(in_memory.y)
    assert tuple(len(block.y) for block in expected) == plan.row_chunks
    (computed,) = dask.compute(shuffle_by_tasks(lazy, plan).chunks(), scheduler="sync")
    with closing(FitCache(None, is_shared=True)) as cache:
        cached = [
            load() for load in shuffle_through_cache(lazy, plan, cache.open(), n_machines).loaders()
        ]
    for blocks in (expected, map(make_raw_block, computed), cached):
        for block, other in zip(blocks, expected, strict=True):
            for values in (as_dense(block.X)[:, 1], block.y, block.sample_weight):
                np.testing.assert_array_equal(values, other.y)


@pytest.mark.parametrize("period", [2, 8, 16, 40_000])
def test_every_block_is_a_stratified_sample_of_the_stored_order(period):
    blocks = ShufflePlan(40_000, 8, seed=0).assign(0, 40_000)
    is_marked = np.arange(40_000) % period < period / 2
    np.testing.assert_allclose(np.bincount(blocks, is_marked) / 5_000, 0.5, atol=0.03)
    assert not np.array_equal(blocks, ShufflePlan(40_000, 8, seed=1).assign(0, 40_000))


@pytest.mark.parametrize(
    ("chunks", "n_blocks"),
    [((40,) * 200, 8), ((900, 900, 200), 3), ((3_990, 0, 10), 1), ((500, 200, 300), 2)],
)
def test_small_chunks_are_merged_and_large_ones_are_not_split(chunks, n_blocks):
    assert count_shuffled_blocks(make_sources(chunks)[1]) == n_blocks


def test_the_number_of_tasks_does_not_grow_with_the_square_of_the_blocks():
    shuffled = shuffle_by_tasks(make_sources((100,) * 100)[1], ShufflePlan(10_000, 100, seed=0))
    assert len(shuffled.y.dask) < 100**2 / 3


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize("limit", ["auto", "20 kB"])
def test_data_beyond_memory_is_read_once_and_gives_the_same_model(limit, fill_memory, tmp_path):
    reads = Counter()

    def read(block, block_id=None):
        reads[block_id] += 1
        return block

    X = np.random.default_rng(0).normal(size=(2_000, 5))
    lazy = da.from_array(X, (100, -1)).map_blocks(read, meta=X[:0])
    model = SGDRegressor(max_iter=3, tol=None, runtime=dml.Runtime("local"))
    expected = model.fit(lazy, X[:, 0]).coef_
    reads.clear()
    fill_memory(10_000)
    with dask.config.set({"dml.cache.directory": str(tmp_path), "dml.cache.limit": limit}):
        if limit == "auto":
            model.fit(lazy, X[:, 0])
            assert set(reads.values()) == {1}
        else:
            with pytest.raises(
                IncompatibleError, match=r"needs about 109\.38 kiB.*dml\.cache\.limit"
            ):
                clone(model).fit(lazy, X[:, 0])
            assert max(reads.values()) <= 4
            with dask.config.set({"dml.cache.limit": "109.38 kiB"}):
                model.fit(lazy, X[:, 0])
    np.testing.assert_array_equal(model.coef_, expected)
    assert not [*tmp_path.iterdir()]


def test_an_error_names_the_stored_block_and_row_and_not_the_shuffled_ones():
    X = np.ones((400, 2))
    X[317, 1] = np.nan
    with pytest.raises(DataError, match=r"NaN in block 3, column 1.*first at row 17"):
        SGDRegressor().fit(da.from_array(X, (100, -1)), np.ones(400))


def test_a_chunk_with_fewer_rows_than_it_declares_is_an_error():
    X = da.ones((400, 2), chunks=(100, -1)).map_blocks(lambda block: block[1:], dtype=float)
    with pytest.raises(DataError, match="X has 99"):
        SGDRegressor().fit(X, np.ones(400))
