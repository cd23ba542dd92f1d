"""Datasets written anew in other blocks: the same bits, in little memory, gone on with."""

from __future__ import annotations

import os
import resource
import shutil
import signal
import subprocess
import sys
from itertools import count

import dask
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from hypothesis import given
from hypothesis import strategies as st
from zarr.storage import MemoryStore

from dask_dml import Dataset, ingest, open_dataset, write_dataset
from dask_dml._data.collections.compute import Worker
from dask_dml._data.zarr.rechunk import plan_budget
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.errors import (
    CorruptChunkError,
    DataError,
    IncompatibleError,
    StoreError,
    StoreExistsError,
    StoreFormatError,
)

N = 300
P = 40


def write(store, layout="horizontal", chunks=(60, -1), n=N, p=P, dtype="f4", seed=0) -> Dataset:
    """Rows of bits of all kinds, with labels, weights and ids."""
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n, p)).astype(dtype)
    X.flat[: min(4, X.size)] = [np.nan, np.inf, -0.0, 5e-324][: min(4, X.size)]
    return write_dataset(
        store,
        X,
        rng.choice(["early", "late", "é"], n),
        layout,
        chunks,
        feature_names=[f"column {j}" for j in range(p)],
        sample_weight=rng.random(n),
        ids=[f"row {i}" for i in rng.permutation(n)],
        target="when",
        sample_rows=min(n, 17),
        seed=5,
    )


@pytest.fixture(scope="module")
def by_rows(tmp_path_factory) -> Dataset:
    return write(tmp_path_factory.mktemp("rows") / "a.zarr")


@pytest.fixture(scope="module")
def by_columns(tmp_path_factory) -> Dataset:
    return write(tmp_path_factory.mktemp("columns") / "a.zarr", "vertical", (-1, 4))


def bits(values) -> object:
    if scipy.sparse.issparse(values):
        return [bits(values.data), values.indices.tolist(), values.indptr.tolist(), values.shape]
    values = np.asarray(values)
    return (
        values.dtype.str,
        values.shape,
        values.tolist() if values.dtype == object else values.tobytes(),
    )


def same(found: Dataset, expected: Dataset) -> None:
    for name in ("X", "y", "sample_weight", "ids"):
        array = getattr(found, name)
        other = getattr(expected, name)
        assert (array is None) == (other is None)
        if array is not None:
            assert bits(array.compute()) == bits(other.compute()), name
    for name in ("X", "y", "index", "sample_weight"):
        assert bits(getattr(found.sample, name)) == bits(getattr(expected.sample, name)), name
    for name in ("feature_names", "target", "n_values", "categories", "storage", "n_rows"):
        assert getattr(found, name) == getattr(expected, name), name
    assert bits(found.classes) == bits(expected.classes)
    assert found._rows.schema.manifest["sample"] == expected._rows.schema.manifest["sample"]
    assert found.uid != expected.uid


# Enough for four chunks of 300 rows and 4 columns.
LITTLE_MEMORY = 19_300
GRIDS = st.tuples(st.integers(1, 25), st.integers(1, 12))


@pytest.mark.slow
@given(
    shape=st.tuples(st.integers(1, 12), st.integers(1, 8)),
    chain=st.lists(GRIDS, min_size=2, max_size=4),
    dtype=st.sampled_from(["f4", "f8"]),
    memory_bytes=st.sampled_from([10_000, None]),
)
def test_any_chain_of_repartitions_keeps_the_values_identical(shape, chain, dtype, memory_bytes):
    n, p = shape
    first = write(MemoryStore(), "hybrid", chain[0], n, p, dtype)
    dataset = first
    for chunks in chain[1:]:
        dataset = dataset.repartition(MemoryStore(), "hybrid", chunks, memory_bytes=memory_bytes)
        assert dataset.grid.row_chunks[0] == min(chunks[0], n)
        assert dataset.grid.column_chunks[0] == min(chunks[1], p)
        same(dataset, first)


@pytest.mark.slow
@pytest.mark.parametrize("memory_bytes", [LITTLE_MEMORY, None])
def test_tall_blocks_become_wide_ones_and_back(tmp_path, memory_bytes):
    first = write(tmp_path / "a.zarr", "vertical", (-1, 2))
    second = first.repartition(
        tmp_path / "b.zarr", "horizontal", (10, -1), memory_bytes=memory_bytes
    )
    third = second.repartition(tmp_path / "c.zarr", "vertical", (-1, 3), memory_bytes=memory_bytes)
    assert (second.layout, second.grid.shape, third.grid.shape) == ("horizontal", (30, 1), (1, 14))
    same(second, first)
    same(third, first)
    assert sorted(p.name for p in tmp_path.iterdir()) == ["a.zarr", "b.zarr", "c.zarr"]
    members = {path.name for path in (tmp_path / "b.zarr").iterdir()}
    assert members == {"X", "y", "sample_weight", "ids", "sample", "zarr.json"}


def sparse(store) -> Dataset:
    X = scipy.sparse.random_array((N, P), density=0.1, format="csr", rng=0)
    return write_dataset(store, X, np.arange(N) % 7, chunks=(60, -1), sample_rows=11)


def categorical(store) -> Dataset:
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(
        {
            "carrier": rng.choice(["AA", "UA", "é"], N),
            "tail": rng.integers(0, 40, N).astype(str),
            "hour": rng.normal(size=N),
            "late": rng.integers(0, 2, N),
        }
    )
    options = {"categorical": ["carrier", "tail"], "chunks": (60, -1)}
    return ingest(frame, store, "late", **options)


@pytest.mark.slow
@pytest.mark.parametrize("make", [sparse, categorical])
@pytest.mark.parametrize("rows", [7, 60, 300])
def test_sparse_and_categorical_rows_keep_identical_values(tmp_path, make, rows):
    first = make(tmp_path / "a.zarr")
    for memory_bytes in (10**6, None):
        second = first.repartition(
            tmp_path / "b.zarr", "horizontal", (rows, -1), True, memory_bytes=memory_bytes
        )
        third = second.repartition(tmp_path / "c.zarr", "horizontal", (60, -1), True)
        assert second.grid.row_chunks[0] == rows
        same(second, first)
        same(third, first)
        blocks = dask.compute(*third.X.to_delayed().ravel())
        for block, other in zip(blocks, dask.compute(*first.X.to_delayed().ravel()), strict=True):
            assert type(block) is type(other)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("layout", ["vertical", "hybrid"])
def test_sparse_rows_are_not_split_by_columns(tmp_path, layout):
    first = sparse(tmp_path / "a.zarr")
    with pytest.raises(IncompatibleError, match=f"stay whole, and layout='{layout}' cuts them"):
        first.repartition(tmp_path / "b.zarr", layout)
    assert [path.name for path in tmp_path.iterdir()] == ["a.zarr"]


# -- stopped and gone on with ---------------------------------------------------------------------


class StopError(Exception):
    pass


def stopping_after(n):
    """A listener that ends the call it listens to at its n-th event."""
    events = count(1)

    def listen(_event):
        if next(events) == n:
            raise StopError

    return listen


@pytest.mark.slow
@pytest.mark.parametrize("place", ["folder", "memory"])
def test_a_copy_resumes_wherever_it_was_interrupted(by_columns, tmp_path, place):
    store = MemoryStore() if place == "memory" else tmp_path / "b.zarr"
    arguments = (store, "horizontal", (10, -1))
    keywords = {"memory_bytes": LITTLE_MEMORY}
    n_calls = 0
    while n_calls < 100:
        n_calls += 1
        try:
            second = by_columns.repartition(*arguments, callbacks=[stopping_after(2)], **keywords)
        except StopError:
            with pytest.raises(StoreFormatError):
                open_dataset(store)
        else:
            break
    assert n_calls > 5, "each call did a few parts at most"
    same(second, by_columns)


SCRIPT = """
import os, signal, sys
from dask_dml import open_dataset

number = 4

def kill(event):
    global number
    number -= 1
    if number == 0:
        os.kill(os.getpid(), signal.SIGKILL)

open_dataset(sys.argv[1]).repartition(
    sys.argv[2], "horizontal", (10, -1), memory_bytes=19_300, callbacks=[kill]
)
"""


@pytest.mark.slow
def test_a_copy_resumes_after_sigkill(tmp_path):
    first = write(tmp_path / "a.zarr", "vertical", (-1, 4))
    arguments = [str(tmp_path / "a.zarr"), str(tmp_path / "b.zarr")]
    done = subprocess.run([sys.executable, "-c", SCRIPT, *arguments], check=False)
    assert done.returncode == -signal.SIGKILL
    with pytest.raises(StoreFormatError, match="there is nothing"):
        open_dataset(tmp_path / "b.zarr")
    (draft,) = tmp_path.glob(".b.zarr.*")
    with pytest.raises(StoreFormatError, match="half written"):
        open_dataset(draft)
    events = []
    again = {"memory_bytes": LITTLE_MEMORY, "callbacks": [events.append]}
    second = first.repartition(tmp_path / "b.zarr", "horizontal", (10, -1), **again)
    same(second, first)
    assert events[0].done_bytes > 0
    assert events[-1].done_bytes == events[-1].total_bytes
    assert not list(tmp_path.glob(".b.zarr*"))


@pytest.mark.slow
def test_a_copy_resumes_after_its_last_block(by_rows, tmp_path, monkeypatch):
    """Killed between sealing the draft and moving it."""

    def fail(*_):
        raise StopError

    with monkeypatch.context() as patch:
        patch.setattr("dask_dml._data.zarr.atomic_write._commit", fail)
        with pytest.raises(StopError):
            by_rows.repartition(tmp_path / "b.zarr", "vertical")
    events = []
    same(by_rows.repartition(tmp_path / "b.zarr", "vertical", callbacks=[events.append]), by_rows)
    assert events == []


def stopped(first, store, *arguments, **keywords):
    with pytest.raises(StopError):
        first.repartition(store, *arguments, callbacks=[stopping_after(2)], **keywords)


@pytest.mark.slow
def test_resuming_with_other_arguments_is_refused_or_starts_over(by_rows, tmp_path):
    stopped(by_rows, tmp_path / "b.zarr", "vertical", (-1, 4))
    with pytest.raises(StoreExistsError, match=r"other arguments.*overwrite=True to start over"):
        by_rows.repartition(tmp_path / "b.zarr", "vertical", (-1, 5))
    same(by_rows.repartition(tmp_path / "b.zarr", "vertical", (-1, 5), overwrite=True), by_rows)
    assert sorted(p.name for p in tmp_path.iterdir()) == ["b.zarr"]


@pytest.mark.slow
@pytest.mark.parametrize("place", ["folder", "memory"])
def test_a_copy_does_not_resume_from_a_source_that_has_changed(tmp_path, place):
    store = MemoryStore() if place == "memory" else tmp_path / "b.zarr"
    stopped(write(tmp_path / "a.zarr"), store, "vertical", (-1, 4))
    shutil.rmtree(tmp_path / "a.zarr")
    changed = write(tmp_path / "a.zarr", seed=1)
    with pytest.raises(StoreExistsError, match="before its source changed"):
        changed.repartition(store, "vertical", (-1, 4))
    same(changed.repartition(store, "vertical", (-1, 4), overwrite=True), changed)


@pytest.mark.slow
def test_an_overwriting_copy_resumes_and_keeps_the_old_store_until_it_ends(by_rows, tmp_path):
    old = write(tmp_path / "b.zarr", seed=1)
    uid = old.uid
    stopped(by_rows, tmp_path / "b.zarr", "vertical", (-1, 4), overwrite=True)
    assert open_dataset(tmp_path / "b.zarr").uid == uid
    events = []
    arguments = (tmp_path / "b.zarr", "vertical", (-1, 4), True)
    second = by_rows.repartition(*arguments, callbacks=[events.append])
    # None where all tasks were done before the first call was stopped; one that began anew has 0.
    assert all(event.done_bytes > 0 for event in events)
    same(second, by_rows)


@pytest.mark.slow
def test_resuming_with_another_memory_budget_keeps_the_written_blocks(by_columns, tmp_path):
    arguments = (tmp_path / "b.zarr", "horizontal", (10, -1))
    with pytest.raises(StopError):
        by_columns.repartition(
            *arguments, callbacks=[stopping_after(14)], memory_bytes=LITTLE_MEMORY
        )
    events = []
    second = by_columns.repartition(*arguments, memory_bytes=10**7, callbacks=[events.append])
    same(second, by_columns)
    assert events[0].done_bytes > 0


# -- on a cluster ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_workers_copy_the_blocks(tmp_path, client):
    first = write(tmp_path / "a.zarr", "vertical", (-1, 4))
    second = first.repartition(tmp_path / "b.zarr", "horizontal", (50, -1))
    same(second, first)
    with pytest.raises(DataError, match="on each of 1 thread of a worker"):
        first.repartition(tmp_path / "c.zarr", "horizontal", memory_bytes=1_000)


@pytest.mark.slow
def test_a_copy_survives_a_killed_worker(by_columns, tmp_path, client):
    pids = list(client.run(os.getpid).values())
    events = []

    def kill(event):
        if not events:
            os.kill(pids[0], signal.SIGKILL)
        events.append(event)

    arguments = {"memory_bytes": LITTLE_MEMORY, "callbacks": [kill]}
    second = by_columns.repartition(tmp_path / "b.zarr", "hybrid", (12, 7), **arguments)
    same(second, by_columns)
    assert len(events) > 2


@pytest.mark.slow
def test_a_store_in_memory_is_filled_by_this_process(tmp_path, client):
    first = write(tmp_path / "a.zarr")
    store = MemoryStore()
    first.repartition(store, "vertical", (-1, 4))
    with dask.config.set(scheduler="threads"):
        same(open_dataset(store), first)


@pytest.mark.slow
def test_a_dataset_is_repartitioned_on_an_object_store(tmp_path, s3):
    first = write(tmp_path / "a.zarr", "vertical", (-1, 8))
    stopped(first, f"{s3}/b.zarr", "hybrid", (100, 20))
    second = first.repartition(f"{s3}/b.zarr", "hybrid", (100, 20))
    third = second.repartition(f"{s3}/c.zarr", "horizontal", (70, -1))
    same(second, first)
    same(third, first)


# -- memory ---------------------------------------------------------------------------------------

MB = 1_000_000
HERE = [Worker("this process", 4, MemoryBudget(1_000 * MB))]


@pytest.mark.parametrize(
    ("memory_bytes", "n_tasks"), [(40 * MB, 1), (79 * MB, 1), (80 * MB, 2), (None, 4)]
)
def test_the_memory_budget_limits_the_number_of_threads(memory_bytes, n_tasks):
    found, window_bytes = plan_budget(HERE, True, memory_bytes, 10 * MB)
    assert found == n_tasks
    assert window_bytes >= 10 * MB
    assert (window_bytes + 3 * 10 * MB) * n_tasks <= (memory_bytes or 500 * MB)


def test_the_smallest_worker_sets_the_memory_budget():
    workers = [Worker("a", 2, MemoryBudget(1_000 * MB)), Worker("b", 4, MemoryBudget(2_000 * MB))]
    assert plan_budget(workers, False, None, 10 * MB) == (6, 300 * MB // 4 - 30 * MB)


@pytest.mark.parametrize("memory_bytes", [0, -1, 40 * MB - 1, True, "500MB", 1e9])
def test_an_invalid_memory_budget_is_refused(memory_bytes):
    with pytest.raises(DataError, match="memory_bytes"):
        plan_budget(HERE, True, memory_bytes, 10 * MB)


# -- bad input ------------------------------------------------------------------------------------


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"layout": "diagonal"}, DataError, "layout must be one of"),
        ({"chunks": "large"}, DataError, "chunks must be"),
        ({"chunks": (0, 3)}, DataError, "at least 1"),
        ({"chunks": (3, 3)}, IncompatibleError, "layout='hybrid'"),
        ({"memory_bytes": 1_000}, DataError, "memory_bytes is 1,000"),
    ],
)
def test_bad_arguments_are_named_and_leave_nothing(by_rows, tmp_path, arguments, error, message):
    with pytest.raises(error, match=message):
        by_rows.repartition(tmp_path / "b.zarr", **{"layout": "horizontal", **arguments})
    assert list(tmp_path.iterdir()) == []


def test_an_unwritable_destination_is_an_error(by_rows, tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreError, match="could not be written"):
        by_rows.repartition(tmp_path / "file/b.zarr", "vertical")


def test_a_source_that_disappears_in_the_middle(tmp_path):
    first = write(tmp_path / "a.zarr")

    def remove(_event):
        shutil.rmtree(tmp_path / "a.zarr", ignore_errors=True)

    with pytest.raises(CorruptChunkError, match=r"a.zarr: chunk .* is missing"):
        first.repartition(tmp_path / "b.zarr", "vertical", callbacks=[remove])
    with pytest.raises(StoreFormatError, match="there is nothing"):
        open_dataset(tmp_path / "b.zarr")


@pytest.mark.slow
def test_a_copy_resumes_after_the_disk_was_full(by_rows, tmp_path):
    usual = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, usual[1]))
    try:
        with pytest.raises(StoreError, match="repeat the call to resume"):
            by_rows.repartition(tmp_path / "b.zarr", "vertical", (-1, 20))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, usual)
    same(by_rows.repartition(tmp_path / "b.zarr", "vertical", (-1, 20)), by_rows)


# -- progress -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("shown", [True, False])
def test_the_progress_bar_is_on_stderr_if_enabled(by_rows, tmp_path, capfd, monkeypatch, shown):
    monkeypatch.setattr("dask_dml._data.zarr.rechunk.DELAY_S", 0.0)
    with dask.config.set({"dml.progress": shown}):
        by_rows.repartition(tmp_path / "b.zarr", "vertical")
    captured = capfd.readouterr()
    assert captured.out == ""
    assert ("writing: 100%" in captured.err) == shown
