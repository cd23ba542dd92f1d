"""`TimeSeriesSplit` cuts by a column of times, whatever the order of the rows."""

import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
import sklearn.model_selection
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import GridSearchCV, TimeSeriesSplit, cross_validate
from dask_dml.preprocessing import TableVectorizer

RANDOM = np.random.default_rng(0)
DAYS = RANDOM.permutation(np.arange(100).repeat(3))
X = pd.DataFrame(
    {"day": pd.Timestamp("2026-01-01") + pd.to_timedelta(DAYS, "D"), "x": RANDOM.normal(size=300)}
)
Y = X["x"] + RANDOM.normal(size=300)
MODEL = make_pipeline(TableVectorizer(), Ridge())
WEEKS = TimeSeriesSplit(2, time="day", horizon="14D", gap="7D")


def list_days(splitter, table=X):
    return [
        [(DAYS[rows].min(), DAYS[rows].max(), len(rows)) for rows in split]
        for split in splitter.split(table)
    ]


@pytest.mark.parametrize(
    "table",
    [X, X.astype({"day": str}), pl.from_pandas(X), dd.from_pandas(X, npartitions=3)],
    ids=["pandas", "text", "polars", "Dask"],
)
def test_each_horizon_follows_its_gap(table):
    assert list_days(WEEKS, table) == [[(0, 64, 195), (72, 85, 42)], [(0, 78, 237), (86, 99, 42)]]


def test_times_may_be_numbers_or_missing_and_training_may_be_limited():
    splitter = TimeSeriesSplit(2, time="day", horizon=10, max_train_size=30)
    table = X.assign(day=np.where(DAYS == 95, np.nan, DAYS))
    assert list_days(splitter, table) == [
        [(50, 79, 90), (80, 89, 30)],
        [(60, 89, 90), (90, 99, 27)],
    ]
    assert list_days(TimeSeriesSplit(2, time="day"))[0] == [(0, 33, 102), (34, 66, 99)]
    months = TimeSeriesSplit(2, time="day", horizon=pd.DateOffset(months=1))
    assert [test[:2] for _, test in list_days(months)] == [(41, 68), (69, 99)]


@pytest.mark.parametrize(
    ("times", "horizon", "n_rows"),
    [
        (pd.date_range("2020-01-31", "2023-06-30", freq="ME"), pd.DateOffset(months=3), 3),
        (pd.date_range("2020-01-01", "2023-06-01", freq="MS"), pd.DateOffset(months=3), 3),
        (pd.date_range("2023-01-01", "2023-03-20", tz="America/New_York"), "7D", 7),
    ],
    ids=["month ends", "month starts", "summer time"],
)
def test_horizons_follow_the_calendar(times, horizon, n_rows):
    splits = TimeSeriesSplit(3, time="t", horizon=horizon).split(pd.DataFrame({"t": times}))
    assert [len(test) for _, test in splits] == [n_rows] * 3


@pytest.mark.parametrize(
    ("gap", "last_trained"),
    [
        (pd.DateOffset(months=1), "2023-01-31"),
        (pd.DateOffset(weeks=1), "2023-02-21"),
        (pd.DateOffset(months=1, days=3), "2023-01-28"),
    ],
)
def test_a_gap_ends_where_the_test_month_begins(gap, last_trained):
    days = pd.date_range("2022-10-01", "2023-03-31")
    splitter = TimeSeriesSplit(2, time="t", horizon=pd.DateOffset(months=1), gap=gap)
    _, (train, test) = splitter.split(pd.DataFrame({"t": days}))
    assert (days[train[-1]], days[test[0]]) == (pd.Timestamp(last_trained), pd.Timestamp("2023-03"))


def test_without_a_time_the_folds_are_those_of_scikit_learn():
    theirs = sklearn.model_selection.TimeSeriesSplit(3, gap=5)
    assert list_days(TimeSeriesSplit(3, gap=5)) == list_days(theirs)


@pytest.mark.slow
def test_lazy_rows_stores_searches_and_comparisons_get_the_same_folds(tmp_path):
    expected = sklearn.model_selection.cross_val_score(MODEL, X, Y, cv=list(WEEKS.split(X)))
    lazy = dd.from_pandas(X.assign(y=Y), npartitions=3)
    stored = dml.ingest(lazy, tmp_path / "rows.zarr", "y", dtype="float64")
    for data in [(X, Y), (lazy[list(X)], lazy["y"]), (stored,)]:
        scores = cross_validate(MODEL, *data, cv=WEEKS)["test_score"]
        np.testing.assert_allclose(scores, expected, 1e-4)
        search = GridSearchCV(MODEL, {}, cv=WEEKS).fit(*data)
        assert search.best_score_ == pytest.approx(expected.mean(), 1e-4)
        table = dml.compare_models({"ridge": MODEL}, *data, cv=WEEKS)
        assert table["r2"].iloc[0] == pytest.approx(expected.mean(), 1e-4)


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"horizon": "7D"}, IncompatibleError, "needs time="),
        ({"time": "day", "gap": 7}, IncompatibleError, "like '28D'"),
        ({"time": "day", "horizon": "soon"}, IncompatibleError, "no length of time"),
        ({"time": "day", "horizon": "50D"}, DataError, "no training rows"),
        ({"time": "day", "horizon": "1MS"}, IncompatibleError, "no length of time"),
        ({"time": "day", "gap": pd.DateOffset(months=-1)}, IncompatibleError, "no length of time"),
        ({"time": "month"}, DataError, "needs dates or numbers"),
        ({"time": "date"}, DataError, "no such column"),
    ],
)
def test_what_gives_no_backtest_is_refused(arguments, error, message):
    with pytest.raises(error, match=message):
        list(TimeSeriesSplit(2, **arguments).split(X.assign(month=X["day"].dt.strftime("%Y-%m"))))
