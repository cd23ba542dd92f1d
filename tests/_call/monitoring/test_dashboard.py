"""The fits that the dashboard shows."""

from __future__ import annotations

import json
import time
from contextlib import contextmanager

import numpy as np
import pytest

from dask_dml._call.monitoring.dashboard import Board
from dask_dml._call.monitoring.history import History
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._utils.html.rendering import render
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.model_selection import GridSearchCV


def describe(run="a", first=0, n_rounds=3, **changed):
    rounds = range(first, first + n_rounds)
    fit = {
        "id": run,
        "outer_id": None,
        "estimator": "LogisticRegression",
        "started_s": 100.0,
        "ended_s": None,
        "is_on_cluster": True,
        "rounds": {"round": list(rounds), "kind": ["gradients"] * n_rounds},
        "workers": {"one": {"blocks": "0-3"}, "two": {"blocks": "4-7"}},
        "faults": [],
    }
    return fit | changed


def event(kind, time_s=110.0, run=""):
    return {"kind": kind, "worker": "two", "time_s": time_s, "run": run}


def test_rounds_of_successive_updates_are_appended():
    board = Board()
    board.record("client", describe())
    board.record("client", describe(first=3))
    (fit,) = board.fits(["one", "two"])
    assert fit["rounds"]["round"] == [0, 1, 2, 3, 4, 5]
    assert board.n_rounds == {"gradients": 6}


def test_the_latest_fits_are_kept_with_a_few_hundred_rounds():
    board = Board()
    for number in range(100):
        board.record("client", describe(str(number), n_rounds=10_000))
        board.note_steps(str(number), "one", 1.0)
    fits = board.fits([])
    assert board.fits([], "95")[4]["rounds"]
    assert [fit["id"] for fit in fits[:2]] == ["99", "98"]
    assert len(fits) == 20
    assert fits[0]["rounds"]["round"][-1] == 9_999
    assert len(json.dumps(fits)) < 500_000


@pytest.mark.parametrize(
    ("kind", "state"),
    [("worker-suspected", "suspect"), ("worker-draining", "draining"), ("worker-lost", "lost")],
)
def test_events_show_before_the_client_tells_of_them(kind, state):
    board = Board()
    board.record("client", describe())
    board.note(event(kind, time_s=50.0))
    board.note(event(kind, run="another"))
    assert board.fits(["one", "two"])[0]["faults"] == []
    board.note(event(kind))
    (fit,) = board.fits(["one", "two"])
    assert [fault["kind"] for fault in fit["faults"]] == [kind]
    assert {name: worker["state"] for name, worker in fit["workers"].items()} == {
        "one": "",
        "two": state,
    }
    board.record("client", describe(first=3, faults=[event(kind)]))
    assert len(board.fits(["one", "two"])[0]["faults"]) == 1


def test_an_event_that_both_the_scheduler_and_the_client_know_is_shown_once():
    # Clocks are finer than a microsecond, and the two copies are matched by their time.
    fault = FaultEvent(time_s=110.0000004, kind="worker-lost", worker="two", evidence="", action="")
    history = History(started_s=100.0)
    history.add_faults((fault,), 0)
    board = Board()
    board.note(fault.as_message())
    board.record("client", history.describe())
    (fit,) = board.fits(["one"])
    assert len(fit["faults"]) == 1


def test_a_worker_that_the_cluster_lacks_is_lost():
    board = Board()
    board.record("client", describe())
    (fit,) = board.fits(["one"])
    assert fit["workers"]["two"]["state"] == "lost"


def test_fits_end_with_their_client():
    board = Board()
    board.record("gone", describe("a"))
    board.record("here", describe("b"))
    board.forget("gone")
    running, ended = board.fits(["one", "two"], "a")
    assert running["ended_s"] is None
    assert (ended["id"], ended["reason"]) == ("a", "left by its client")


def test_replacements_are_shown_before_the_fit_has_heard_of_them():
    board = Board()
    board.record("client", describe())
    board.note(event("worker-joined", time_s=time.time()) | {"worker": "three"})
    (fit,) = board.fits(["three", "four"])
    states = {name: worker["state"] for name, worker in fit["workers"].items()}
    assert states == {"one": "lost", "two": "lost", "three": "new", "four": ""}


def test_the_page_overlays_candidates_and_marks_the_best_iteration_and_faults(monkeypatch):
    board = Board()

    @contextmanager
    def record(client, history):
        board.record("", history.describe())
        yield
        if len(history.rows) > 1:
            lost = FaultEvent(history.rows[1]["time_s"], "worker-lost", "two", "", "")
            history.add_faults((lost,), 1)
        history.end()
        board.record("", history.describe())

    monkeypatch.setattr("dask_dml._call.monitoring.stages.shown_on_dashboard", record)
    X = np.random.default_rng(0).normal(size=(300, 3))
    trees = HistGradientBoostingRegressor(max_iter=30, early_stopping=True)
    search = GridSearchCV(trees, {"learning_rate": [0.5, 0.9]}, cv=2).fit(X, X[:, 0])
    (fit,) = board.fits(["one"])
    assert list(fit["curves"]) == ["#0: learning_rate=0.5", "#1: learning_rate=0.9"]
    page = render("cluster.html", fits=[fit], now_s=time.time())
    assert f"best iteration by validation loss: {search.best_estimator_.best_iteration_}<" in page
    assert "<title>worker lost</title>" in page
    assert "Validation loss of the latest candidates" in page


def test_the_fits_inside_a_search_push_no_other_fit_out():
    board = Board()
    for number in range(19):
        board.record("", History("Ridge", str(number), ended_s=1.0).describe())
    board.record("", History("GridSearchCV", "search").describe())
    for number in range(100):
        inner = History("Ridge", f"inner-{number}", outer_id="search", solver="newton")
        board.record("", inner.describe())
        inner.end()
        board.record("", inner.describe())
    search, *others = board.fits(())
    assert (search["inner"]["id"], len(others)) == ("inner-99", 19)

    for number in range(30):
        board.record("", History("Ridge", f"later-{number}", ended_s=1.0).describe())
    *later, search = board.fits((), "search")
    assert (search["inner"]["id"], later[0]["id"], len(later)) == ("inner-99", "later-29", 19)


def test_the_curve_of_a_pipeline_is_that_of_its_last_step():
    board = Board()
    board.record("", describe("search"))
    step = {"outer_id": "search", "candidate": "#0", "solver": "any", "ranking": None}
    board.record("", describe("pca", started_s=101.0, **step))
    board.record("", describe("model", n_rounds=5, started_s=102.0, **step))
    board.record("", describe("pca", first=3, n_rounds=1, started_s=101.0, ended_s=102.0, **step))
    assert board.fits(())[0]["curves"]["#0"]["round"] == [0, 1, 2, 3, 4]
