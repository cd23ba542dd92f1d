"""Where the time of workers went."""

from __future__ import annotations

from dask_dml._call.monitoring.history import WorkerTimes
from dask_dml._engine.executor import RoundResult


def test_workers_compute_wait_for_the_busiest_and_for_messages():
    times = WorkerTimes()
    placement = {0: "a", 1: "a", 2: "b", 3: "a"}
    times.add(RoundResult(None, 4.0, {"a": 1.0, "b": 3.0}, 0, placement=placement))
    times.add(RoundResult(None, 2.0, {"a": 2.0, "b": 1.0, "new": 0.5}, 0))
    times.add(RoundResult(None, 1.0, {"a": 1.0}, 0))  # The others have left, and wait no longer.
    assert times.describe() == {
        "a": {"computing_s": 4.0, "waiting_s": 2.0, "sending_s": 1.0, "blocks": "0-1, 3"},
        "b": {"computing_s": 4.0, "waiting_s": 1.0, "sending_s": 1.0, "blocks": "2"},
        "new": {"computing_s": 0.5, "waiting_s": 1.5, "sending_s": 0.0, "blocks": ""},
    }
