"""The ranking of a search's candidates on the dashboard."""

from __future__ import annotations

import json
import time
from contextlib import contextmanager
from html import unescape

import dask.array as da
import numpy as np
import pytest
from scipy.stats import loguniform
from sklearn.base import BaseEstimator, RegressorMixin
from sklearn.metrics import make_scorer, max_error
from sklearn.pipeline import make_pipeline

from dask_dml._call.monitoring.dashboard import Board
from dask_dml._utils.html.rendering import render
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.model_selection import (
    GridSearchCV,
    HalvingRandomSearchCV,
    HyperbandSearchCV,
    RandomizedSearchCV,
    cross_val_score,
)
from dask_dml.preprocessing import StandardScaler

pytestmark = [
    pytest.mark.filterwarnings("ignore::sklearn.exceptions.FitFailedWarning"),
    pytest.mark.filterwarnings("ignore:One or more of the:UserWarning"),
]

X = np.random.default_rng(0).normal(size=(900, 3))
Y = X[:, 0] + np.random.default_rng(1).normal(size=900)
METRICS = {"worst": "neg_max_error", "r2": "r2"}
SLOPES = {"slope": [-1.0, -2.0, *np.linspace(0.0, 2.0, 15)]}


class Line(RegressorMixin, BaseEstimator):
    """Predicts a multiple of the first feature, and fails if that is negative."""

    def __init__(self, slope=1.0, note=None, effort=1):
        self.slope = slope
        self.note = note
        self.effort = effort

    def fit(self, X, y):
        if self.slope < 0:
            raise ArithmeticError("a secret\nvalue")
        return self

    def predict(self, X):
        return self.slope * X[:, 0]


class Dashboard:
    """Collects the histories that a scheduler would be sent."""

    def __init__(self):
        self.histories = []

    @contextmanager
    def follow(self, client, history):
        self.histories.append(history)
        try:
            yield
        finally:
            history.end()

    def read(self):
        board = Board()
        for history in self.histories:
            board.record("", json.loads(json.dumps(history.describe(), allow_nan=False)))
        return board.fits(())

    @property
    def ranking(self):
        return self.read()[0]["ranking"]

    @property
    def page(self):
        return " ".join(render("cluster.html", fits=self.read(), now_s=time.time()).split())


@pytest.fixture
def dashboard(monkeypatch):
    dashboard = Dashboard()
    monkeypatch.setattr("dask_dml._call.monitoring.stages.shown_on_dashboard", dashboard.follow)
    return dashboard


def check_ranking(ranking, search, metric="score"):
    results = search.cv_results_
    rows = ranking["rows"]
    assert rows[0]["index"] == search.best_index_
    for row in rows:
        score = results[f"mean_test_{metric}"][row["index"]]
        assert row["score"] == (None if np.isnan(score) else score)
        for other, score in row["other_scores"].items():
            assert row["errors"] or score == results[f"mean_test_{other}"][row["index"]]
        if "n_resources" in results:
            assert row["n_resources"] == results["n_resources"][row["index"]]
    order = [(row["n_resources"] or 0, row["score"]) for row in rows[1:] if not row["errors"]]
    assert order == sorted(order, reverse=True)


def score_twice(model, X, y):
    return {"worst": -max_error(y, model.predict(X)), "r2": model.score(X, y)}


SEARCHES = {
    "grid": GridSearchCV(Line(), SLOPES, scoring=METRICS, refit="r2", cv=10),
    "function": GridSearchCV(Line(), SLOPES, scoring=score_twice, refit="r2", cv=2),
    "in pieces": GridSearchCV(Line(), SLOPES, scoring="r2", refit=False, cv=3, pre_dispatch=4),
    "random": RandomizedSearchCV(
        Line(), SLOPES, n_iter=17, scoring=METRICS, refit="r2", cv=2, random_state=0
    ),
    "halving": HalvingRandomSearchCV(
        Line(), SLOPES, n_candidates=17, min_resources=20, scoring="r2", cv=2, random_state=0
    ),
    "effort": HalvingRandomSearchCV(
        Line(),
        SLOPES,
        n_candidates=17,
        resource="effort",
        max_resources=9,
        scoring="r2",
        cv=2,
        random_state=0,
    ),
    "hyperband": HyperbandSearchCV(Line(), SLOPES, 9, scoring=METRICS, refit="r2", random_state=0),
}


@pytest.mark.slow(quick_cases=2, ci_cases=2)
@pytest.mark.parametrize("kind", SEARCHES)
def test_the_ranking_is_that_of_the_search(kind, dashboard):
    search = SEARCHES[kind].fit(X, Y)
    ranking = dashboard.ranking
    check_ranking(ranking, search, "r2" if search.multimetric_ else "score")
    assert (ranking["metric"], ranking["n_candidates"]) == ("r2", 17)
    n_failed = sum(parameters["slope"] < 0 for parameters in search.cv_results_["params"])
    failed = [row for row in ranking["rows"] if row["errors"]]
    assert len(failed) == ranking["n_failed"] == n_failed > 0
    if kind != "hyperband":  # Its brackets may draw the same values.
        assert len({row["name"] for row in ranking["rows"]}) == 12
    assert ": ArithmeticError<" in dashboard.page
    assert "secret" not in dashboard.page
    assert "The first row is best_params_." in dashboard.page


@pytest.mark.slow
@pytest.mark.parametrize("name", ["alpha", "ridge__alpha"])
def test_joint_fits_and_resumed_searches_have_the_same_ranking(name, dashboard, tmp_path):
    model = Ridge() if name == "alpha" else make_pipeline(StandardScaler(), Ridge())
    search = RandomizedSearchCV(
        model, {name: loguniform(1, 1e3)}, scoring=METRICS, refit="r2", cv=3, random_state=0
    )
    search.set_params(checkpoint=tmp_path)
    rankings = []
    for _ in range(2):
        search.fit(da.from_array(X, chunks=(300, -1)), da.from_array(Y, chunks=300))
        check_ranking(dashboard.ranking, search, "r2")
        rankings.append(dashboard.ranking)
    assert rankings[0] == rankings[1]


@pytest.mark.parametrize("search", [GridSearchCV, HyperbandSearchCV])
def test_the_choice_of_a_function_comes_first(search, dashboard):
    options = {"max_iter": 9, "random_state": 0} if search is HyperbandSearchCV else {"cv": 2}
    slopes = {"slope": np.linspace(0.0, 2.0, 12)}
    check = search(Line(), slopes, refit=lambda results: 1, **options).fit(X, Y)
    check_ranking(dashboard.ranking, check)
    assert "which the function in refit has chosen" in dashboard.page


def test_a_search_that_chooses_nothing_says_so(dashboard):
    search = GridSearchCV(Line(), {"slope": [0, 1]}, scoring=METRICS, refit="r2", cv=2).fit(X, Y)
    search.set_params(refit=False).fit(X, Y)
    assert dashboard.ranking["metric"] == "worst"
    assert "the search chooses none" in dashboard.page
    assert "best_params_" not in dashboard.page


def test_a_running_search_has_a_provisional_order(dashboard):
    pages = []
    rankings = []

    def look(model, X, y):
        pages.append(dashboard.page)
        rankings.append(dashboard.ranking)
        return model.slope

    GridSearchCV(Line(), {"slope": [1, 2, 3]}, scoring=look, cv=2).fit(X, Y)
    assert [(row["name"], row["n_finished"]) for row in rankings[3]["rows"]] == [
        ("slope=1", 2),
        ("slope=2", 1),
    ]
    for text in ("This order is provisional", "1 of 2 folds done", "finished fold: 1 candidate."):
        assert text in pages[3]
    assert "provisional" not in dashboard.page


def test_candidates_that_look_alike_have_their_own_rows_and_names(dashboard):
    notes = [f"{'<b>$x$' * 16}{number}{'y' * 103}" for number in range(2)]
    GridSearchCV(Line(), {"slope": [1.00001, 1.00002], "note": notes}, cv=2).fit(X, Y)
    assert len({row["name"] for row in dashboard.ranking["rows"]}) == 4
    assert "<b>$x" not in dashboard.page
    assert f"note={notes[1]!r}, slope=1.00002" in unescape(dashboard.page)


@pytest.mark.filterwarnings("ignore:Scoring failed")
@pytest.mark.parametrize(
    ("slopes", "options", "error"),
    [
        ([-1, -2], {}, ValueError),
        ([-1, -2], {"error_score": 0}, ValueError),
        ([1, 2], {"scoring": "accuracy"}, DataError),
    ],
)
def test_it_says_when_every_candidate_fails(slopes, options, error, dashboard):
    with pytest.raises(error):
        GridSearchCV(Line(), {"slope": slopes}, cv=2, **options).fit(X, Y)
    assert len(dashboard.ranking["rows"]) == 2
    assert "Every candidate has failed." in dashboard.page


@pytest.mark.parametrize(
    ("model", "scoring", "name"),
    [
        (Line(), None, "Line.score"),
        (make_pipeline(LogisticRegression()), None, "accuracy"),
        (Line(), make_scorer(max_error, greater_is_better=False), "neg_max_error"),
    ],
)
def test_the_metric_has_a_name(model, scoring, name, dashboard):
    GridSearchCV(model, {}, scoring=scoring, cv=2, refit=False).fit(X, (Y > 0).astype(int))
    assert f"the mean of <b>{name}</b>" in dashboard.page


def test_nested_cross_validation_shows_its_latest_search(dashboard):
    cross_val_score(GridSearchCV(Line(), {"slope": [0, 1]}, cv=2), X, Y, cv=2)
    assert "Candidates of its latest search: 2" in dashboard.page
