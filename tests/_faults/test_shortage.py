"""Reasons why a cluster has no worker that can take a task, and the advice that goes with them."""

from __future__ import annotations

import pytest

from dask_dml._faults.fault_events import KINDS
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.shortage import WORKER_WAIT_S, detect_shortage


def worker(status="running", executing=0, memory=300_000_000):
    metrics = {"memory": memory, "task_counts": {"executing": executing}}
    return {"status": status, "memory_limit": 200_000_000, "metrics": metrics}


@pytest.mark.parametrize(
    "workers",
    [
        {"a": worker()},
        {"a": worker("paused"), "b": worker()},
        {"a": worker("paused", executing=1)},
    ],
    ids=["running", "one runs", "paused, with a task to finish"],
)
def test_there_is_no_shortage_if_a_worker_can_take_a_task(workers):
    assert detect_shortage(workers, "tcp://s") is None


def test_a_cluster_without_workers_is_named():
    missing = detect_shortage({}, "tcp://s")
    assert missing is not None
    assert missing.reason == "the cluster at tcp://s has no workers"
    assert missing.kind in KINDS


def test_paused_workers_are_reported_with_the_memory_limit_they_need():
    workers = {"a": worker("paused"), "b": worker("paused", memory=200_000_000)}
    missing = detect_shortage(workers, "tcp://s", data_bytes=200_000_000)
    assert missing is not None
    assert missing.kind in KINDS
    assert "all 2 workers" in missing.reason
    assert "286.10 MiB of 190.73 MiB" in missing.reason
    assert "memory_limit='762.94 MiB'" in missing.advice


def test_datasets_wait_for_workers_as_long_as_fits():
    assert FaultPolicy().wait_for_workers_s == WORKER_WAIT_S
