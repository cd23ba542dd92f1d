"""When checkpoints are written, on a clock that the tests control."""

from __future__ import annotations

import numpy as np

import dask_dml as dml
from dask_dml._call.monitoring.history import History
from dask_dml._data.zarr import saved_arrays
from dask_dml._engine.checkpoint import Progress
from dask_dml._engine.checkpoint_manager import CheckpointManager
from dask_dml._engine.solvers.line_search import LineState


class Clock:
    """A clock that goes on only when told."""

    def __init__(self):
        self.now_s = 1000.0

    def __call__(self):
        return self.now_s


def keeper(tmp_path, clock, **every):
    fit = {"the estimator": "Ridge"}
    return CheckpointManager(dml.Checkpoint(tmp_path, **every), fit, "run", History(), clock)


def progress(n_rounds, reason=""):
    point = np.array([1.0, 2.0])
    state = LineState(
        point, value=3.0, gap=np.nan, n_iter=n_rounds, reason=reason, direction=point, slope=-1.0
    )
    return Progress(state, n_rounds, 1.0 + n_rounds)


def written(tmp_path, clock, rounds_s, **every):
    """Rounds after which a checkpoint was written, given how long each took."""
    keeping = keeper(tmp_path, clock, **every)
    found = []
    for number, seconds in enumerate(rounds_s, start=1):
        clock.now_s += seconds
        keeping.progress = progress(number)
        keeping.write_if_due()
        if (tmp_path / f"round-{number:06d}").exists():
            found.append(number)
    return found


def test_checkpoints_are_due_by_the_number_of_rounds(tmp_path):
    assert written(tmp_path, Clock(), [1.0] * 10, every_rounds=3) == [3, 6, 9]


def test_checkpoints_are_due_by_seconds(tmp_path):
    assert written(tmp_path, Clock(), [4.0] * 10, every_s=10.0) == [3, 6, 9]


def test_checkpoints_are_due_by_whichever_interval_comes_first(tmp_path):
    seconds = [1.0, 1.0, 1.0, 30.0, 1.0, 1.0, 1.0]
    assert written(tmp_path, Clock(), seconds, every_rounds=3, every_s=20.0) == [3, 4, 7]


def test_checkpoints_are_spaced_by_the_cost_of_writing(tmp_path, monkeypatch):
    """With writing at 1 s, not before 20 s have passed; after the first round at once."""
    clock = Clock()
    save = saved_arrays.save_arrays

    def slow(*arguments, **keywords):
        clock.now_s += 1.0
        save(*arguments, **keywords)

    monkeypatch.setattr("dask_dml._engine.checkpoint_manager.save_arrays", slow)
    assert written(tmp_path, clock, [8.0] * 10) == [1, 4, 7, 10]


def test_the_last_round_is_always_written(tmp_path):
    keeping = keeper(tmp_path, Clock(), every_rounds=50)
    keeping.progress = progress(1)
    keeping.write_if_due()
    assert list(tmp_path.iterdir()) == []
    keeping.progress = progress(2, "converged")
    keeping.write_if_due()
    assert [path.name for path in tmp_path.iterdir()] == ["round-000002"]
