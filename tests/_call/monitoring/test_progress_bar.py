"""Progress bars of fits."""

from __future__ import annotations

import logging
import re
import threading
from contextvars import Context, ContextVar
from functools import partial, partialmethod
from types import SimpleNamespace

import dask
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline
from tqdm import tqdm

from dask_dml._call.monitoring.progress_bar import ProgressBar
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.loop import FitEnded, FitStarted, RoundEnded, RunSpec
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression, SGDClassifier
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import TableVectorizer


@pytest.fixture
def shown(monkeypatch, capsys):
    """Everything that a fit has shown, also in the first moment."""
    monkeypatch.setenv("COLUMNS", "200")  # older versions of tqdm cut the bar at this width
    monkeypatch.setattr("dask_dml._call.monitoring.progress_bar.DELAY_S", 0.0)
    often = partialmethod(tqdm.__init__, mininterval=0, miniters=0)
    monkeypatch.setattr(tqdm, "__init__", often)
    with dask.config.set({"dml.progress": True}):
        yield lambda: capsys.readouterr().err


@pytest.fixture
def rows():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(2_000, 5))
    return X, X[:, 0] + rng.logistic(size=len(X)) > 0


def test_a_bar_goes_towards_the_wanted_gap(shown, rows):
    LogisticRegression().fit(*rows)
    text = shown()
    shares = [int(share) for share in re.findall(r"(\d+)%", text)]
    assert shares == sorted(shares)
    assert shares[-1] == 100
    assert "newton, 2,000 rows" in text
    assert re.search(r"converged, at most \de-\d\d above the optimum", text)


def test_a_refit_fills_the_bar_anew(shown, rows):
    HistGradientBoostingClassifier(max_iter=10, early_stopping=True, refit=True).fit(*rows)
    share_of_round = {int(n): int(s) for s, n in re.findall(r"(\d+)%[^\r]*round (\d+)", shown())}
    assert [share_of_round[number] for number in (5, 10, 15, 20)] == [50, 100, 50, 100]


def test_a_search_that_fits_its_candidates_together_shows_their_rounds(shown, rows):
    GridSearchCV(LogisticRegression(), {"C": [0.1, 1.0]}, cv=3).fit(*rows)
    text = shown()
    assert "0 of 6, round 2" in text
    assert text.count("\n") == 1


def test_a_bar_copes_with_a_tolerance_of_one(shown, rows):
    SGDClassifier(tol=1.0, random_state=0).fit(*rows)
    assert "100%" in shown()


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_epochs_are_counted_without_a_tolerance(shown, rows):
    SGDClassifier(max_iter=4, tol=None).fit(*rows)
    assert {"25%", "50%", "75%", "100%"} <= set(re.findall(r"\d+%", shown()))


def test_warnings_of_the_fit_appear_once_beside_the_bar(shown, rows):
    def warn(event):
        if isinstance(event, RoundEnded) and event.round == 0:
            logging.getLogger("dask_dml._faults.monitor_client").warning("one was lost")
            logging.getLogger("distributed.nanny").warning("Restarting worker")

    LogisticRegression(callbacks=[warn]).fit(*rows)
    text = shown()
    assert text.count("one was lost") == 1
    assert "Restarting" not in text


def test_a_fault_that_another_thread_logs_is_written_in_the_context_of_the_fit(rows, monkeypatch):
    cell = ContextVar("cell", default="that of the client")  # as in ipykernel
    cells = []
    monkeypatch.setattr(tqdm, "write", lambda *_, **__: cells.append(cell.get()))

    def warn(event):
        if isinstance(event, FitStarted):
            log = logging.getLogger("dask_dml._faults.monitor_client").warning
            thread = threading.Thread(target=Context().run, args=(log, "one was lost"))
            thread.start()
            thread.join()

    cell.set("that of the fit")
    LogisticRegression(callbacks=[ProgressBar(), warn]).fit(*rows)
    assert cells == ["that of the fit"]


def test_an_interrupt_while_the_bar_is_drawn_blocks_no_other_thread(shown, rows, monkeypatch):
    def interrupt(*_, **__):
        monkeypatch.setattr(tqdm, "display", display)
        raise KeyboardInterrupt

    def press_stop(event):
        if isinstance(event, FitStarted):
            monkeypatch.setattr(tqdm, "display", interrupt)

    display = tqdm.display
    with pytest.raises(KeyboardInterrupt):
        LogisticRegression(callbacks=[press_stop]).fit(*rows)
    assert ends_in_a_thread(lambda: LogisticRegression().fit(*rows))
    assert ends_in_a_thread(lambda: tqdm.write("the user's own bars work too"))


def test_an_interrupt_while_the_bar_opens_leaves_the_loggers_alone(shown, rows, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(threading.Thread, "start", interrupt)
    with pytest.raises(KeyboardInterrupt):
        LogisticRegression().fit(*rows)
    assert logging.getLogger("dask_dml._faults").handlers == []


def test_an_interrupt_that_arrives_in_a_finalizer_still_ends_the_fit(rows):
    class Garbage:
        def __del__(self):
            raise KeyboardInterrupt

    def press_stop(event):
        if isinstance(event, FitStarted):
            Garbage()

    endless = HistGradientBoostingClassifier(max_iter=30_000, callbacks=[press_stop])
    with pytest.raises(KeyboardInterrupt):
        endless.fit(*rows)


def ends_in_a_thread(function):
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    thread.join(30.0)
    return not thread.is_alive()


def test_a_notice_does_not_wait_for_a_bar_that_is_being_drawn(shown, rows, monkeypatch):
    def display_and_notify(*_, **__):
        monkeypatch.setattr(tqdm, "display", display)
        log = logging.getLogger("dask_dml._faults.monitor_client").warning
        has_ended.append(ends_in_a_thread(partial(log, "one was lost")))

    display = tqdm.display
    has_ended = []

    def begin(event):
        if isinstance(event, FitStarted):
            monkeypatch.setattr(tqdm, "display", display_and_notify)

    LogisticRegression(callbacks=[begin]).fit(*rows)
    assert has_ended == [True]
    assert "one was lost" in shown()


def test_trees_are_counted_and_a_validation_set_may_end_them_early(shown, rows):
    HistGradientBoostingClassifier(max_iter=4, early_stopping=True).fit(*rows)
    text = shown()
    assert {"25%", "50%", "75%", "100%"} <= set(re.findall(r"\d+%", text))
    assert re.search(r"round 2, objective 0\.\d+, 0\.\d+ on the validation set", text)
    assert "all rounds done" in text


def test_a_pipeline_leaves_one_bar_and_a_transformer_its_own(shown, rows):
    make_pipeline(TableVectorizer(), LogisticRegression()).fit(pd.DataFrame(rows[0]), rows[1])
    assert shown().count("\n") == 1
    TableVectorizer().fit(pd.DataFrame(rows[0]))
    assert shown().count("\n") == 1


def test_a_pipeline_shows_its_stages_from_the_first_one_on(shown, rows):
    make_pipeline(TableVectorizer(), LogisticRegression()).fit(pd.DataFrame(rows[0]), rows[1])
    text = shown()
    stages = (
        "learning the columns",
        "TableVectorizer: 100%",
        "reading the rows",
        "newton, 2,000 rows",
    )
    places = [text.index(stage) for stage in stages]
    assert places == sorted(places)


def test_a_fit_that_fails_ends_its_line_and_its_thread(shown, rows):
    with pytest.raises(DataError):
        LogisticRegression().fit(rows[0] * np.nan, rows[1])
    assert shown().endswith("\n")
    for thread in threading.enumerate():
        if thread.name == "dml-progress":
            thread.join(10.0)
            assert not thread.is_alive()


def test_the_time_left_counts_from_where_the_fit_has_started(shown, monkeypatch):
    """Trees of an earlier fit or of a checkpoint took no time."""
    clock = SimpleNamespace(monotonic=partial(next, iter([0.0, 10.0])))
    monkeypatch.setattr("dask_dml._call.monitoring.progress_bar.time", clock)
    run = RunSpec("run", "trees", "", 100, 5, 1, max_iter=100, tol=0.0)
    result = RoundResult(None, 10.0, {"local": 10.0}, 0)
    bar = ProgressBar()
    bar(FitStarted(run, result))
    for number in range(2):
        bar(RoundEnded(run, number, 0, "", 0.5, np.nan, 81 + number, 1.0, result))
    bar(FitEnded(run, "converged", np.nan))
    assert "82%" in (text := shown())
    assert "about 180 s left" in text
