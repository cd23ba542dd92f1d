"""Profiles and drift of raw tables, with categories, times, ids and missing values."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest

import dask_dml as dml


def month(number, n_rows=2_000):
    rng = np.random.default_rng(number)
    minutes = pd.to_timedelta(rng.integers(28 * 1_440, size=n_rows), "min")
    return pd.DataFrame(
        {
            "id": np.arange(n_rows) + number * 10_000,
            "key": [f"k{number}-{k}" for k in range(n_rows)],
            "at": pd.Timestamp(2024, number, 1) + minutes,
            "channel": pd.Series(rng.choice(["web", "app", "$x$"], n_rows)).mask(
                rng.random(n_rows) < 0.1
            ),
            "shop": pd.Categorical(rng.zipf(1.3, n_rows) % 500),
            "amount": rng.normal(50.0, 9.0, n_rows),
            "price": [f"{k},50 €" for k in rng.integers(100, size=n_rows)],
        }
    )


OLD, NEW = month(3), month(4)


@pytest.fixture(scope="module")
def old_profile():
    return dml.profile(OLD)


@pytest.mark.slow(quick_cases=1, ci_cases=2)
@pytest.mark.parametrize("n_rows", [1, 30, 2_000])
def test_next_month_alone_is_no_drift(old_profile, n_rows):
    drift = dml.compare(old_profile, month(4, n_rows))
    assert drift.drifted("small") == []
    assert set(drift.columns.index) == set(OLD)


@pytest.mark.slow(quick_cases=3, ci_cases=7)
@pytest.mark.parametrize(
    ("column", "change", "verdict"),
    [
        ("channel", lambda x: x.replace("web", "app"), "large"),
        ("channel", lambda x: x.str.upper(), "large"),
        ("channel", lambda x: None, "large"),
        ("shop", lambda x: x.cat.rename_categories(lambda k: k + 1), "large"),
        ("key", lambda x: x.mask(x.index % 2 == 0), "large"),
        ("at", lambda x: x.dt.floor("D"), "large"),
        ("at", lambda x: x.mask(x.dt.day_of_week >= 5, x - pd.Timedelta(days=2)), "large"),
        ("at", lambda x: x - pd.Timedelta(days=364), "large"),
        ("price", lambda x: "1" + x, "large"),
        ("amount", lambda x: "ask", "type changed"),
    ],
)
def test_a_change_is_found_in_its_column(old_profile, column, change, verdict):
    drift = dml.compare(old_profile, NEW.assign(**{column: change(NEW[column])}))
    assert (drift.drifted("small"), drift.columns["verdict"].iloc[0]) == ([column], verdict)


@pytest.mark.parametrize(
    ("values", "convert"),
    [
        (
            pd.date_range("2024-01-01 09:00", periods=300, tz="Asia/Tokyo"),
            lambda x: x.dt.tz_convert("UTC"),
        ),
        (["WD ", "New"] * 100, lambda x: x.str.strip()),
        ([0.1, 0.2, 0.3] * 100, lambda x: x.astype("float32")),
        (pd.Categorical([1, 2, 3] * 100), lambda x: x.astype(int)),
        (["01234", "90210"] * 100, lambda x: x.astype(int)),
    ],
)
def test_the_same_values_in_another_form_are_no_drift(values, convert):
    column = pd.Series(values, name="x")
    assert dml.compare(column.to_frame(), convert(column).to_frame()).drifted("small") == []


def test_the_stability_index_of_categories_has_its_closed_form():
    old, new = (pd.DataFrame({"c": ["a"] * n + ["b"] * (100 - n)}) for n in (90, 20))
    expected = 0.7 * np.log(0.9 / 0.2) + 0.7 * np.log(0.8 / 0.1)
    assert dml.compare(old, new).columns.loc["c", "stability_index"] == pytest.approx(expected)


@pytest.mark.parametrize("source", ["pandas", "dask", "csv", "parquet"])
@pytest.mark.slow(quick_cases=2)
def test_a_profile_agrees_with_pandas(tmp_path, source):
    table = data = OLD.drop(columns="shop")
    if source == "dask":
        data = dd.from_pandas(table, 3)
    elif source != "pandas":
        getattr(table, f"to_{source}")(data := tmp_path / f"rows.{source}", index=False)
    result = dml.profile(data)
    assert result.columns["kind"].tolist() == ["id", "text", "time", "category", "number", "number"]
    assert result.columns["missing"].tolist() == table.isna().sum().tolist()
    assert result.columns.loc["amount", "mean"] == pytest.approx(table["amount"].mean())
    assert result.columns.loc["channel", "mean":].isna().all()
    counts = result.categories.loc["channel", "count"]
    assert counts.to_dict() == table["channel"].value_counts().to_dict()
    assert result.times.loc["at", "last"] == table["at"].max()
    assert "web" in repr(result)


@pytest.mark.slow
def test_the_plots_show_what_changed(old_profile, tmp_path):
    new = NEW.assign(channel="$x$", at=NEW["at"].dt.floor("D"), amount=np.nan).drop(columns="price")
    figure = dml.compare(old_profile, new).plot()
    titles = {ax.get_title("left") for ax in figure.axes}
    assert titles == {
        "price: only in old",
        *(f"{c}: large drift" for c in ("channel", "at", "amount")),
    }
    for each in (figure, old_profile.plot()):
        each.savefig(tmp_path / "plot.png")
    with pytest.raises(ValueError, match="columns must be some of id, key"):
        old_profile.plot(["nothing"])
