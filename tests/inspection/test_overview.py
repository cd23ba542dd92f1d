"""The overview of a profile: a row for each column, its bearing on the target, and the hints."""

from __future__ import annotations

import pickle
import re

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LinearRegression

N = 2_000
RNG = np.random.default_rng(0)
KM = RNG.gamma(2.0, 100.0, N)
LATE = 0.01 * KM + RNG.logistic(size=N) > 6.0  # about one row in twenty
DAYS = pd.Timestamp("2024-01-01") + pd.to_timedelta(RNG.integers(0, 300, N), "D")
TABLE = pd.DataFrame(
    {
        "order": [f"A{number}" for number in RNG.permutation(N)],
        "km": KM,
        "shop": RNG.choice(["web", "phone", None], N, p=[0.6, 0.3, 0.1]),
        "ordered": DAYS,
        "refunded": DAYS.where(LATE),
        "fee": 5.0 * LATE + RNG.random(N),
        "year": 2024,
        "blank": None,
        "late": np.where(LATE, "yes", "no"),
    }
)


@pytest.mark.parametrize("kind", ["pandas", "dask", "store"])
def test_each_column_has_a_row_and_hints_name_what_is_no_feature(kind, tmp_path):
    if kind == "store":
        result = dml.profile(dml.ingest(TABLE, tmp_path / "rows.zarr", target="late"))
    else:
        rows = dd.from_pandas(TABLE, npartitions=3) if kind == "dask" else TABLE
        result = dml.profile(rows, target="late")
    overview = result.overview
    assert overview["missing"].to_dict() == TABLE.isna().sum().to_dict()
    assert overview["distinct"].to_dict() == TABLE.nunique().map("{:,}".format).to_dict()
    assert overview["values"]["ordered"] == "2024-01-01 to 2024-10-26"
    leaks, ids, constants = result.hints
    assert set(overview.index[overview["explains"] > 0.5]) == {"refunded", "fee"}
    assert all(name in leaks for name in ("'refunded'", "'fee'"))
    assert ids.endswith(": 'order'.")
    assert constants.endswith(": 'year', 'blank'.")
    page = result._repr_html_()
    assert "rate of late = yes" in page
    assert "<svg" in page
    assert "<script" not in page
    assert "nan" not in repr(result).lower()


@pytest.mark.parametrize("target", ["late", "fee"])
def test_a_store_of_features_is_shown_like_its_table(target, tmp_path):
    table = TABLE[["km", "shop", target]].assign(status=np.where(LATE, "refund", "paid"))
    table["fee" if target == "late" else "late"] = 1.0 * LATE
    options = {"categorical": ["shop", "status"], "chunks": 700}
    store = dml.ingest(table, tmp_path / "rows.zarr", target=target, **options)
    stored = dml.profile(store).overview
    raw = dml.profile(table, target=target).overview.loc[stored.index]
    assert set(stored.index) == set(table) - {target}
    np.testing.assert_allclose(stored["explains"], raw["explains"], atol=0.01)
    assert stored["values"]["status"] == raw["values"]["status"]
    assert dml.profile(store).categories["count"]["status", "refund"] == LATE.sum()


def test_the_target_is_averaged_over_the_bars_of_a_column():
    page = dml.profile(TABLE, target="km")._repr_html_()
    means = TABLE.groupby("shop", dropna=False)["km"].mean()
    assert f"<span>{means['phone']:.0f}</span>" in page
    assert f"{means[np.nan]:.0f} if missing" in page


@pytest.mark.parametrize(
    ("values", "ends", "caption"),
    [
        ([80, *range(200, 1_200), 4983], ("≤ 209", "≥ 1190"), "min 80, max 4983, mean"),
        (list(range(1950, 1960)) * 50, ("1950", "1959"), "min 1950, max 1959, mean 1954.5"),
        (np.repeat([40.701, 40.702, 40.703, 40.704], 9), ("40.701", "40.704"), "min 40.701"),
        (
            pd.date_range("2024-03-05 06:00", periods=20, freq="s"),
            ("2024-03-05 06:00:00", "2024-03-05 06:00:19"),
            "min 2024-03-05 06:00:00, max",
        ),
    ],
)
def test_a_histogram_labels_the_ends_of_its_bars(values, ends, caption):
    page = dml.profile(pd.DataFrame({"x": values}))._repr_html_()
    assert '<div class="ends"><span>{}</span><span>{}</span>'.format(*ends) in page
    assert caption in page


def test_nearly_all_is_not_shown_as_all():
    rows = np.arange(1_000)
    page = dml.profile(pd.DataFrame({"x": np.where(rows < 3, rows, np.nan)}))._repr_html_()
    assert "99.7\xa0%" in page


def test_notebooks_are_told_not_to_typeset_dollar_signs(tmp_path):
    table = TABLE[["km", "fee"]].rename(columns={"km": "$25k-$50k"})
    result = dml.profile(table)
    dataset = dml.write_dataset(tmp_path / "rows.zarr", table, KM)
    model = LinearRegression().fit(table, RNG.normal(size=N))
    for shown in (result, dml.compare(result, result), dataset, model, model.summary()):
        page = shown._repr_html_()
        assert "$25k-$50k" in page
        assert page.startswith('<div class="tex2jax_ignore mathjax_ignore"')


def test_distinct_values_from_a_sample_are_a_lower_bound_and_no_rows_are_kept():
    result = dml.profile(np.random.default_rng(1).normal(size=(100_000, 2)), target="x1")
    assert result.overview["distinct"].tolist() == ["65,536+"] * 2
    assert len(pickle.dumps(result)) < 50_000


def test_a_wide_table_stays_short_and_shows_its_leak():
    X = pd.DataFrame(RNG.normal(size=(200, 1_000))).add_prefix("c")
    result = dml.profile(X.assign(y=X["c700"] > 0.0), target="y")
    page = result._repr_html_()
    assert page.count("<tr>") < 40
    assert re.findall("<strong>(.*?)</strong></td>", page)[:2] == ["y", "c700"]
    assert re.findall(r"^(\w+) +number", repr(result), re.MULTILINE)[:2] == ["y", "c700"]
    assert "alone: 'c700'." in result.hints[0]
    assert len(repr(result).splitlines()) < 50


def test_a_target_may_have_thousands_of_classes_or_no_values():
    labels = np.arange(30_000) % 10_000
    table = pd.DataFrame({"x": RNG.normal(size=len(labels)), "y": labels.astype(str), "none": None})
    table["y"] = "class " + table["y"]
    for target in ("y", "none"):
        result = dml.profile(table, target=target)
        assert len(result._repr_html_()) < 20_000
        assert result.hints == ["Constant or empty: 'none'."]


def test_names_and_values_are_escaped():
    evil = "<img src=x onerror=alert(1)>"
    table = pd.DataFrame({evil: ["<script>", "</div>"] * 50, f"{evil}2": ["<script>", "a"] * 50})
    page = dml.profile(table, target=evil)._repr_html_()
    assert "<img" not in page
    assert "<script" not in page
    assert "&lt;script&gt;" in page


def test_a_wrong_target_and_single_rows_of_parties_are_refused(tmp_path):
    for target in ("lat", TABLE["late"]):
        with pytest.raises(DataError, match="target must name a column of data, such as 'order'"):
            dml.profile(TABLE, target=target)
    with pytest.raises(DataError, match="at most 2,000 columns, found 2,001"):
        dml.profile(np.zeros((3, 2_001)), target="x2000")
    stores = [tmp_path / f"{name}.zarr" for name in ("north", "south")]
    for store in stores:
        dml.write_dataset(store, TABLE[["km", "fee"]], LATE)
    dataset = dml.open_dataset(stores, join="rows", owners=["north", "south"])
    with pytest.raises(IncompatibleError, match=r"profile\(target=\.\.\.\) needs values of single"):
        dml.profile(dataset, target="fee")
    with pytest.warns(dml.errors.DataWarning, match="counts in bins"):
        assert "explains" not in dml.profile(dataset).overview


def test_a_rare_class_can_leak_and_a_few_of_many_classes_are_no_leak():
    rows = np.arange(3_000)
    rare = pd.DataFrame({"y": rows < 8, "copy": rows < 8})
    assert "'copy'" in dml.profile(rare, target="y").hints[0]
    many = pd.DataFrame({"y": [f"class {row % 30}" for row in rows], "third": rows % 10})
    assert dml.profile(many, target="y").hints == []


def test_long_integers_are_not_taken_for_constants():
    result = dml.profile(pd.DataFrame({"phone": 2**60 + np.arange(400) % 5}))
    assert not any("Constant" in hint for hint in result.hints)


def test_the_last_time_that_a_database_has_does_not_overflow():
    ends = np.array(["2024-01-01", "9999-12-31T23:59:59.999999"] * 10, "M8[us]")
    overview = dml.profile(pd.DataFrame({"valid_to": ends})).overview
    assert overview.loc["valid_to", "values"].startswith("2024-01-01 to ")


def test_durations_have_a_unit():
    overview = dml.profile(pd.DataFrame({"wait": pd.to_timedelta([1, 2, 3, 4], "min")})).overview
    assert overview.loc["wait", "values"].startswith("seconds: 60 to 240")
