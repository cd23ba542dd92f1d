"""The client's work grows linearly with the partitions, and all threads get blocks."""

import cProfile
import pstats

import dask.array as da
import numpy as np
import pytest
from dask import delayed

from dask_dml._data.collections.compute import add_in_tree, compute_tasks
from dask_dml.callbacks import FitStarted
from dask_dml.ensemble import HistGradientBoostingRegressor


@pytest.mark.parametrize("combine", [list, add_in_tree])
def test_a_task_for_each_chunk_takes_a_linear_number_of_calls(combine):
    def count_calls(n_chunks):
        with cProfile.Profile() as profile:
            tasks = [delayed(len)(chunk) for chunk in da.ones(n_chunks, chunks=1).to_delayed()]
            assert np.sum(compute_tasks([combine(tasks)], is_local=True)) == n_chunks
        return pstats.Stats(profile).total_calls

    count_calls(2)  # imports
    assert count_calls(400) < 11 * count_calls(40)


@pytest.mark.slow
@pytest.mark.parametrize("convert", [np.asarray, da.from_array])
def test_trees_on_two_million_rows_have_a_block_for_each_of_sixteen_threads(convert):
    X = convert(np.random.default_rng(0).random((2_000_000, 2), np.float32))
    events = []
    HistGradientBoostingRegressor(max_iter=1, callbacks=[events.append]).fit(X, X[:, 0])
    assert [event.run.n_blocks for event in events if isinstance(event, FitStarted)] == [16]
