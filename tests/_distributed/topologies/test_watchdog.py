"""A fit may be slow, but it may not wait for ever."""

from __future__ import annotations

import pytest

from dask_dml._distributed.topologies.watchdog import Watchdog
from dask_dml._transport.progress import Sweep, TrainingStatus
from dask_dml.errors import FitError

IDLE = TrainingStatus([], {}, bytes_per_s=0.0, n_blocks=4, steps=0.0, is_computing=False)


@pytest.mark.parametrize(
    ("status", "cause"),
    [
        (None, "the scheduler does not reply"),
        (IDLE, "waiting for each other"),
        (IDLE._replace(n_blocks=3, is_computing=True), "1 of 4 blocks have not started"),
    ],
)
def test_a_stall_is_logged_once_and_then_ends_the_fit(status, cause, caplog):
    watchdog = Watchdog(
        "run", n_blocks=4, wait_for_workers_s=900.0, is_any_task_running=lambda: False
    )
    for now_s in range(0, 901, 20):
        watchdog.check(status, now_s)
    assert caplog.text.count(cause) == 1
    with pytest.raises(FitError, match=f"{cause}.*wait_for_workers_s"):
        watchdog.check(status, 901.0)


@pytest.mark.parametrize(
    "progress",
    [
        {"is_computing": True},
        {"steps": 1.0},
        {"sweeps": [Sweep(0, 1.0, 1.0, 1.0)]},
        {"n_blocks": 0},
    ],
)
def test_progress_restarts_the_deadline(progress, caplog):
    watchdog = Watchdog(
        "run", n_blocks=4, wait_for_workers_s=0.0, is_any_task_running=lambda: False
    )
    watchdog.check(IDLE, 0.0)
    watchdog.check(IDLE._replace(**progress), 1e4)
    watchdog.check(IDLE, 2e4)
    assert not caplog.text


def test_a_running_task_excuses_a_missing_peer_but_no_deadlock(caplog):
    watchdog = Watchdog("run", n_blocks=4, wait_for_workers_s=0.0, is_any_task_running=lambda: True)
    for now_s in range(0, 10_000, 20):
        watchdog.check(IDLE._replace(n_blocks=3), now_s)
    assert not caplog.text
    watchdog.check(IDLE, 1e4)
    with pytest.raises(FitError, match="waiting for each other"):
        watchdog.check(IDLE, 2e4)
