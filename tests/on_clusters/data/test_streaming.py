"""Data that does not fit in the workers' memory is streamed, a few blocks at a time."""

from __future__ import annotations

import re
import uuid
from collections import Counter

import dask
import numpy as np
import pytest
from distributed import Queue

import dask_dml as dml
from dask_dml._data.blocks.block_source import dask_source
from dask_dml._distributed.executor import ClusterExecutor
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.errors import ClusterError
from dask_dml.linear_model import LogisticRegression, Ridge

pytestmark = pytest.mark.usefixtures("quiet")


@pytest.fixture
def streamed(fill_memory):
    fill_memory()


@pytest.mark.slow
@pytest.mark.usefixtures("streamed", "small_blocks")
@pytest.mark.parametrize("kind", ["lazy", "store"])
def test_the_model_is_identical_to_one_from_memory(
    client, problem, local, same_bits, tmp_path, kind
):
    y = problem.three
    weight = problem.weight
    expected = LogisticRegression(class_weight="balanced", runtime=local)
    expected.fit(problem.X, y, weight)
    model = LogisticRegression(class_weight="balanced")
    if kind == "lazy":
        model.fit(problem.lazy(problem.X), problem.lazy(y), problem.lazy(weight))
    else:
        store = tmp_path / "rows.zarr"
        model.fit(dml.write_dataset(store, problem.X, y, chunks=(128, 6), sample_weight=weight))
    same_bits(model, expected)


@pytest.fixture
def reads(client):
    """Makes rows that say when a block is read, and counts how often each was."""
    queue = Queue(f"reads-{uuid.uuid4()}", client)
    name = queue.name

    def noted(block, block_info=None):
        Queue(name).put(block_info[0]["chunk-location"][0])
        return block

    class Reads:
        def of(self, X):
            return X.map_blocks(noted, dtype=float, meta=np.empty((0, 0)))

        def counts(self):
            return Counter(queue.get(batch=True))

    yield Reads()
    queue.close()


@pytest.mark.usefixtures("streamed", "split", "no_disk")
@pytest.mark.slow
def test_every_pass_reads_a_chunk_of_several_blocks_once(client, problem, reads, local, same_bits):
    X = problem.lazy(problem.X, 250)
    y = problem.lazy(problem.number, 250)
    fitted = Ridge().fit(reads.of(X), y)
    assert reads.counts() == dict.fromkeys(range(4), int(fitted.n_passes_))
    same_bits(fitted, Ridge(runtime=local).fit(X, y))


@pytest.fixture
def half_stays(fill_memory):
    """Workers on which there is room for two of their four chunks."""
    fill_memory(18_000)


@pytest.mark.slow
@pytest.mark.usefixtures("half_stays", "small_blocks", "no_disk")
def test_blocks_that_fit_are_read_once_and_the_model_is_identical(
    client, problem, local, same_bits, reads
):
    X = reads.of(problem.lazy(problem.X))
    y = problem.lazy(problem.two)
    fitted = LogisticRegression(solver="lbfgs").fit(X, y)
    times = Counter(reads.counts().values())
    # Each worker learns that it is full by reading one chunk in vain.
    assert times == {1: 4, fitted.n_passes_: 2, fitted.n_passes_ + 1: 2}
    same_bits(fitted, LogisticRegression(solver="lbfgs", runtime=local).fit(problem.X, problem.two))


@pytest.mark.slow
@pytest.mark.usefixtures("half_stays", "split", "no_disk")
def test_chunks_of_several_blocks_that_fit_are_read_once(client, problem, local, same_bits, reads):
    X = problem.lazy(problem.X)
    y = problem.lazy(problem.two)
    fitted = LogisticRegression(solver="lbfgs").fit(reads.of(X), y)
    assert Counter(reads.counts().values()) == {1: 4, fitted.n_passes_: 2, fitted.n_passes_ + 1: 2}
    same_bits(fitted, LogisticRegression(solver="lbfgs", runtime=local).fit(X, y))


@pytest.mark.usefixtures("half_stays")
def test_what_a_suspect_keeps_is_read_by_others(client, problem):
    source = dask_source(problem.lazy(problem.X), problem.lazy(problem.two), None, None)
    executor = ClusterExecutor(client, source)
    recovery = executor.dispatcher.recovery
    placed = executor.blocks.placed
    suspect, other = fetch_workers(client)
    its = [block for block, worker in placed.items() if worker == suspect]
    assert recovery.get_blocking_worker(its, [suspect]) == suspect
    assert recovery.get_blocking_worker(its, [other]) == ""
    assert len(recovery.recompute(its, other, [suspect])) == 4
    assert recovery.get_blocking_worker(its, [suspect]) == ""
    executor.close()


@pytest.mark.slow
@pytest.mark.usefixtures("streamed")
def test_at_most_three_blocks_are_held_at_a_time(client, problem):
    """Each block says when it is made and when it is let go."""
    queue = Queue(f"alive-{uuid.uuid4()}", client)
    name = queue.name

    def tracked(block, block_info=None):
        import os
        import weakref

        from distributed import get_client

        # The client of this thread's task; the finalizer may run in another.
        here = Queue(name, client=get_client())
        block = block.copy()
        here.put((os.getpid(), 1))
        weakref.finalize(block, here.put, (os.getpid(), -1))
        return block

    X = problem.lazy(problem.X).map_blocks(tracked, dtype=float, meta=np.empty((0, 0)))
    Ridge().fit(X, problem.lazy(problem.number))
    alive = Counter()
    most = Counter()
    for pid, change in queue.get(batch=True):
        alive[pid] += change
        most[pid] = max(most[pid], alive[pid])
    assert len(most) == 2
    # The one in use and two read ahead, and one more between a reader's letting go and its next.
    assert max(most.values()) <= 4
    queue.close()


@pytest.mark.usefixtures("streamed")
def test_persisted_data_is_not_copied_to_disk(client, problem, on_round, tmp_path):
    X, y = client.persist([problem.lazy(problem.X), problem.lazy(problem.two)])
    files = []
    looking = on_round(1, lambda: files.extend(tmp_path.glob("*/*")))
    with dask.config.set({"dml.cache.directory": tmp_path}):
        LogisticRegression(callbacks=[looking]).fit(X, y)
    # Only a block that has moved to another worker is a copy, and so is ours to keep.
    assert len([file for file in files if file.name.startswith("step")]) > 0
    assert not [file for file in files if re.fullmatch(r"chunk-\w+-\d+-X", file.name)]
    client.cancel([X, y])


def test_in_memory_rows_that_do_not_fit_are_refused(client, problem, monkeypatch):
    monkeypatch.setattr("dask_dml._utils.worker_memory.RESIDENT_FRACTION", 1e-6)
    with pytest.raises(ClusterError, match=r"write_dataset.*client='local'"):
        LogisticRegression().fit(problem.X, problem.two)
