"""A fit on a cluster reads each partition once, and survives the loss of what it has read."""

import os
import signal

import dask
import numpy as np
import pytest
from distributed import Client
from sklearn.base import clone
from support.clusters import kill, workers_of
from support.counted_partitions import FITS, LENGTHS, CountedPartitions
from support.memory import LittleRoom

import dask_dml as dml
from dask_dml._distributed.executor import ClusterExecutor

pytestmark = pytest.mark.slow

each_kind = pytest.mark.parametrize("name", ["linear", "boosting, categories"])


def assert_same_as_local(fitted, name, folder):
    model, prepare = FITS[name]
    arguments = prepare(CountedPartitions(folder).frame)
    expected = clone(model).set_params(runtime=dml.Runtime("local")).fit(**arguments)
    rows = arguments["X"].compute()
    np.testing.assert_array_equal(fitted.predict_proba(rows), expected.predict_proba(rows))


@pytest.mark.parametrize("small_bytes", [0, "8 MB"])
@pytest.mark.parametrize("name", ["linear", "linear, y in memory", "sgd", "boosting, categories"])
def test_each_partition_is_read_once(client, tmp_path, name, small_bytes):
    model, prepare = FITS[name]
    partitions = CountedPartitions(tmp_path)
    arguments = prepare(partitions.frame)
    partitions.take_counts()
    with dask.config.set({"dml.small-bytes": small_bytes}):
        fitted = clone(model).fit(**arguments)
    assert partitions.take_counts() == [1] * len(LENGTHS)
    assert_same_as_local(fitted, name, tmp_path)


def test_a_worker_may_die_during_the_first_read(client, tmp_path):
    def die_once(number):
        if number == len(LENGTHS) - 1 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    model, prepare = FITS["boosting, categories"]
    partitions = CountedPartitions(tmp_path, on_read=die_once)
    fitted = clone(model).fit(**prepare(partitions.frame))
    assert (tmp_path / "died").exists()
    assert_same_as_local(fitted, "boosting, categories", tmp_path)


def test_a_worker_may_die_before_the_fit_takes_its_chunks(client, tmp_path, monkeypatch):
    open_executor = ClusterExecutor.__init__

    def kill_and_open(*args, **kwargs):
        kill(client, workers_of(client)[:1])
        open_executor(*args, **kwargs)

    monkeypatch.setattr(ClusterExecutor, "__init__", kill_and_open)
    model, prepare = FITS["linear"]
    fitted = clone(model).fit(**prepare(CountedPartitions(tmp_path).frame))
    assert_same_as_local(fitted, "linear", tmp_path)


@each_kind
def test_partitions_beyond_memory_wait_on_disk(tmp_path, name):
    model, prepare = FITS[name]
    partitions = CountedPartitions(tmp_path)
    with Client(n_workers=1, threads_per_worker=2, dashboard_address=":0") as client:
        client.register_plugin(LittleRoom())
        fitted = clone(model).fit(**prepare(partitions.frame))
        assert partitions.take_counts() == [1] * len(LENGTHS)
        assert_same_as_local(fitted, name, tmp_path)


@each_kind
def test_a_partition_that_leaves_a_full_worker_is_read_at_most_once_more(
    client, tmp_path, fill_memory, name
):
    model, prepare = FITS[name]
    partitions = CountedPartitions(tmp_path)
    fill_memory()
    fitted = clone(model).fit(**prepare(partitions.frame))
    # Timing decides which worker reads a partition first, and so whether it has to move.
    assert set(partitions.take_counts()) <= {1, 2}
    assert_same_as_local(fitted, name, tmp_path)
