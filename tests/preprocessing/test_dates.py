"""Calendar features extrapolate only what the training period can identify."""

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.errors import DataWarning
from dask_dml.preprocessing import TableVectorizer

TREND = {"day": "trend"}


def daily(first, last, n_rows=10):
    return pd.DataFrame({"day": pd.date_range(first, last).repeat(n_rows)})


def forecast(table, y, cut_off, **options):
    """Return the errors of the predictions from a cut-off on."""
    past = table["day"] < cut_off
    model = make_pipeline(TableVectorizer(**options), Ridge()).fit(table[past], y[past])
    return model.predict(table[~past]) - y[~past]


@pytest.mark.slow(quick_cases=12)
@pytest.mark.parametrize("options", [{}, {"splines": True}, {"interactions": True}])
@pytest.mark.parametrize(
    "cut_off", ["2021-02-01", "2021-08-01", "2021-08-17", "2022-01-01", "2022-06-10", "2024-01-01"]
)
def test_a_pattern_within_months_makes_no_jump_after_the_cut_off(cut_off, options):
    table = daily("2021-01-01", pd.Timestamp(cut_off) + pd.Timedelta(days=90))
    sales = 100.0 + 20.0 * (table["day"].dt.day <= 7)
    assert abs(forecast(table, sales, cut_off, **options).mean()) < 5.0


@pytest.mark.parametrize("cut_off", ["2024-01-01", "2024-05-20"])
def test_seasons_and_growth_of_several_years_go_on(cut_off):
    table = daily("2021-01-01", "2025-03-01")
    years = (table["day"] - table["day"].min()).dt.days / 365.25
    sales = 10.0 * years + 30.0 * (table["day"].dt.month == 12)
    assert forecast(table, sales, cut_off).abs().max() < 2.0


def test_a_few_odd_days_at_the_end_do_not_become_the_rest_of_their_month():
    table = daily("2021-01-01", "2021-08-31")
    weekend = 50.0 * (table["day"].dt.day_of_week >= 5)
    storm = 40.0 * table["day"].between("2021-08-01", "2021-08-02")
    assert forecast(table, weekend + storm, "2021-08-03").abs().max() < 8.0


def test_a_later_year_follows_the_same_dates_of_the_last_one():
    vectorizer = TableVectorizer().fit(daily("2020-01-01", "2023-03-10"))
    days = pd.to_datetime(["2023-03-20", "2024-03-10", "2024-03-11", "2031-01-01", "2019-12-01"])
    features = np.asarray(vectorizer.transform(pd.DataFrame({"day": days})))
    years = pd.DataFrame(features, columns=vectorizer.get_feature_names_out()).filter(like="year=")
    assert years.idxmax(axis=1).str[-4:].tolist() == ["2022", "2023", "2022", "2023", "2020"]


@pytest.mark.parametrize("last", ["2021-01-20", "2021-07-31", "2022-05-31", "2024-12-31"])
def test_a_trend_within_the_training_period_is_fitted(last):
    table = daily("2021-01-01", last, n_rows=50)
    y = (table["day"] - table["day"].min()).dt.days
    assert make_pipeline(TableVectorizer(), Ridge()).fit(table, y).score(table, y) > 0.999


@pytest.mark.parametrize("cut_off", ["2021-06-15", "2023-07-01"])
def test_the_interval_between_two_dates_counts_after_the_cut_off(cut_off, tmp_path):
    table = daily("2021-01-01", pd.Timestamp(cut_off) + pd.Timedelta(days=60))
    waited = np.random.default_rng(0).integers(0, 30, len(table))
    table.insert(0, "delivered", table["day"] + pd.to_timedelta(waited, "D"))
    encodings = {"delivered": "interval"}
    assert forecast(table, pd.Series(waited), cut_off, encodings=encodings).abs().max() < 0.2
    vectorizer = TableVectorizer(encodings=encodings).fit(table)
    assert "delivered: days after day" in vectorizer.get_feature_names_out()
    dml.save(vectorizer, tmp_path / "saved.zarr")
    later = table[-3:] + pd.Timedelta(days=500)
    loaded = dml.load_model(tmp_path / "saved.zarr")
    np.testing.assert_array_equal(loaded.transform(later), vectorizer.transform(later))


def test_the_period_of_text_covers_rows_that_are_not_sampled(monkeypatch):
    monkeypatch.setattr("dask_dml._data.encoding.summaries._MAX_SAMPLE_ROWS", 50)
    table = daily("2021-01-01", "2021-07-01", n_rows=5)
    text = dd.from_pandas(table.assign(day=table["day"].dt.strftime("%d.%m.%Y")), npartitions=3)
    assert "2021-01-01 to 2021-07-01" in TableVectorizer().fit(text).describe()["reason"]["day"]


def growing(n_days, step_days=1):
    """Return dates, and sales that grow by 1 a day and are higher on two weekdays."""
    days = np.arange(0, n_days, step_days)
    table = pd.DataFrame({"day": pd.Timestamp("2023-02-11") + pd.to_timedelta(days, "D")})
    noise = np.random.default_rng(0).normal(size=len(days))
    return table, pd.Series(days + 20.0 * (days % 7 > 4) + noise)


@pytest.mark.parametrize("splines", [False, True])
@pytest.mark.parametrize(
    ("n_days", "step_days"), [(35, 1), (100, 1), (365, 1), (400, 1), (600, 1), (170, 28), (600, 28)]
)
def test_steady_growth_goes_on_after_any_period(n_days, step_days, splines):
    table, sales = growing(n_days + 30, step_days)
    cut_off = table["day"][0] + pd.Timedelta(days=n_days)
    # The mean of the last month would be off by 30.
    assert forecast(table, sales, cut_off, splines=splines, encodings=TREND).abs().mean() < 15.0


def test_growth_beneath_strong_seasons_goes_on_after_15_months():
    table, sales = growing(500)
    sales += 900.0 * table["day"].dt.month.isin([7, 8])
    assert forecast(table, sales, "2024-05-15").abs().mean() < 0.15 * 365


def test_a_short_trend_is_saved_and_levels_off(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._data.encoding.summarize._BATCH_BYTES", 1)
    table, sales = growing(100)
    frame = dd.from_pandas(table.assign(sales=sales), npartitions=3)
    dml.save(
        TableVectorizer(encodings=TREND).fit(frame[["day"]], frame["sales"]),
        tmp_path / "saved.zarr",
    )
    loaded = dml.load_model(tmp_path / "saved.zarr")
    assert loaded.get_feature_names_out()[0] == "day: steady trend"
    later = pd.DataFrame({"day": ["2023-05-25", "2023-06-15", "2024-01-01", "2099-01-01"]})
    with pytest.warns(UserWarning, match="'day': the target's trend .* to 2023-06-21"):
        trend = np.asarray(loaded.transform(later))[:, 0]
    assert trend[0] < trend[1] == trend[2] == trend[3]


@pytest.mark.parametrize("on_mismatch", ["warn", "raise"])
def test_half_a_season_warns_about_the_other_half(on_mismatch):
    table, _ = growing(365)
    temperature = -np.cos(2.0 * np.pi * np.arange(180) / 365)
    vectorizer = TableVectorizer(encodings=TREND, on_mismatch=on_mismatch).fit(
        table[:180], temperature
    )
    vectorizer.transform(table[:210])
    with pytest.warns(UserWarning, match="'day': the target's trend is extrapolated only"):
        vectorizer.transform(dd.from_pandas(table, npartitions=2)).compute()


def test_the_peak_that_ends_a_year_of_growth_does_not_go_on():
    table = daily("2023-01-01", "2024-03-31", n_rows=1)
    sales = 0.3 * np.arange(len(table)) + 40.0 * (table["day"].dt.month == 12)
    assert forecast(table, sales, "2024-01-01", encodings=TREND).abs().mean() < 20.0


def test_a_class_that_becomes_more_frequent_stays_frequent():
    table = daily("2021-01-01", "2021-06-30")
    is_late = np.random.default_rng(0).random(len(table)) < np.linspace(0.1, 0.7, len(table))
    model = make_pipeline(TableVectorizer(encodings=TREND), LogisticRegression())
    model.fit(table, np.where(is_late, "late", "early"))
    assert model.predict_proba(daily("2021-07-01", "2021-07-31"))[:, 1].mean() > 0.65


@pytest.mark.parametrize(
    "days", [np.arange(1_200) // 2, np.random.default_rng(0).exponential(size=1_200).cumsum()]
)
def test_row_numbers_of_sorted_times_are_kept_only_as_floats(days):
    rows = pd.Series(np.arange(1_200))
    table = pd.DataFrame({"row": rows, "gap": rows.mask(rows == 5), "float": rows.astype(float)})
    with pytest.warns(UserWarning, match="an id"):
        vectorizer = TableVectorizer().fit(table.assign(day=pd.to_datetime(days, unit="D")))
    assert vectorizer.describe()["became"].tolist() == ["drop", "drop", "number", "date"]


def test_trees_get_single_days_once_years_can_be_compared_or_on_request():
    table = daily("2021-01-01", "2022-03-31", n_rows=1)
    vectorizer = TableVectorizer(for_trees=True)
    np.testing.assert_array_equal(
        vectorizer.fit_transform(table)["day.day_of_month"], table["day"].dt.day
    )
    assert [*vectorizer.fit_transform(table[:200])] == ["day.month", "day.weekday"]
    vectorizer.set_params(encodings={"day": "calendar"})
    assert [*vectorizer.fit_transform(table[:200])][2:] == ["day.day_of_month", "day.days"]


@pytest.mark.parametrize(
    "spelling",
    ["%B %d, %Y", "%d-%b-%y", "%m/%d/%y", "%d%b%Y", "%A, %dth %B %Y", "%b. %d %Y %I:%M %p"],
)
def test_other_spellings_of_dates_give_the_same_features(spelling):
    table = daily("2019-01-01", "2020-06-30", n_rows=1)
    text = table.assign(day=table["day"].dt.strftime(spelling))
    expected = TableVectorizer(for_trees=True).fit_transform(table)
    vectorizer = TableVectorizer(for_trees=True)
    pd.testing.assert_frame_equal(vectorizer.fit_transform(text), expected)
    one_row = vectorizer.transform(text.iloc[250].to_dict())
    assert one_row.iloc[0].tolist() == expected.iloc[250].tolist()


def test_a_file_keeps_years_of_two_digits_as_text(tmp_path):
    (tmp_path / "a.csv").write_text("born,joined\n26-Oct-55,14 August 2020\n3-May-98,1 May 2021\n")
    with pytest.warns(DataWarning, match="(?s)'born'.*century"):
        table = dml.read_frame(tmp_path / "a.csv").compute()
    assert table["born"].tolist() == ["26-Oct-55", "3-May-98"]
    assert table["joined"].dt.year.tolist() == [2020, 2021]
