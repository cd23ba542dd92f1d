"""A column is read rightly if its values decide how, and is otherwise refused with a remedy."""

from decimal import Decimal

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError, DataWarning
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import train_test_split
from dask_dml.preprocessing import TableVectorizer

pytestmark = pytest.mark.filterwarnings("ignore:.*some columns stay text")

N_ROWS = 600
LONG = 400_000_000_000_000_001
SOURCES = ["pandas", "dask", "csv", "store"]


def open_as(source, table, folder):
    if source == "csv":
        table.to_csv(folder / "table.csv", index=False)
        return dml.read_frame(folder / "table.csv")
    if source == "store":
        return dml.ingest(table, MemoryStore())
    return dd.from_pandas(table, npartitions=3) if source == "dask" else table


def spread_dates(first_year, last_year):
    times = pd.date_range(f"{first_year}-01-01", f"{last_year}-12-31", periods=N_ROWS)
    return pd.Series(times.normalize(), name="c")


def encode(column, **options):
    return TableVectorizer(for_trees=True, **options).fit_transform(pd.DataFrame({"c": column}))


def make_model(for_trees):
    last = HistGradientBoostingRegressor(max_iter=40, min_samples_leaf=2) if for_trees else Ridge()
    return make_pipeline(TableVectorizer(for_trees=for_trees), last)


# -- years of two digits --------------------------------------------------------------------------


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("form", ["%d-%b-%y", "%m/%d/%y"])
@pytest.mark.parametrize(
    "years", [(1935, 1999), (1950, 2005), (1969, 2026), (2019, 2026), (2026, 2032), (1995, 2055)]
)
def test_years_of_two_digits_get_the_century_that_they_show(years, form):
    days = spread_dates(*years)
    pd.testing.assert_frame_equal(encode(days.dt.strftime(form)), encode(days))


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_a_saved_model_keeps_its_century(source, tmp_path):
    born = spread_dates(1935, 1999)
    table = open_as(source, born.dt.strftime("%d-%b-%y").to_frame(), tmp_path)
    dml.save(TableVectorizer(for_trees=True).fit(table), tmp_path / "model.zip")
    loaded = dml.load_model(tmp_path / "model.zip")
    for text, year in {"14-Mar-50": 1950, "14-Mar-30": 1930, "14-Mar-03": 2003}.items():
        for rows in ({"c": text}, pd.DataFrame({"c": [text] * 50})):
            assert set(loaded.transform(rows)["c.year"]) == {year}


def test_later_years_of_two_digits_lie_near_the_training_dates():
    fitted = TableVectorizer(for_trees=True).fit(spread_dates(1940, 1965).to_frame())
    assert fitted.transform({"c": "14-Mar-50"})["c.year"].item() == 1950
    fitted.fit(spread_dates(1915, 2025).to_frame())
    with pytest.warns(DataWarning, match="two meanings"):
        assert fitted.transform({"c": "14-Mar-20"})["c.year"].isna().all()


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("years", [(1930, 1965), (2025, 2065), (1926, 2025)])
def test_an_unclear_century_is_refused(years):
    days = spread_dates(*years)
    text = days.dt.strftime("%d-%b-%y")
    with pytest.raises(DataError, match=r"'c': .*two digits.*century.*DateOffset"):
        encode(text)
    parsed = pd.to_datetime(text, format="%d-%b-%y")
    corrected = parsed.mask(parsed.dt.year > years[1], parsed - pd.DateOffset(years=100))
    pd.testing.assert_frame_equal(encode(corrected), encode(days))


def test_a_day_at_the_end_is_not_taken_for_a_year():
    with pytest.raises(DataError, match=r"'c': .*two digits"):
        encode(spread_dates(2023, 2024).dt.strftime("%y/%m/%d"))


@pytest.mark.parametrize("stray", ["31-Dec-49", "01-Jan-70", "31-Dec-99"])
def test_one_stray_date_leaves_recent_ones_alone(stray):
    days = spread_dates(2019, 2026)
    years = encode([*days.dt.strftime("%d-%b-%y"), stray])["c.year"]
    assert years[:-1].tolist() == days.dt.year.tolist()


def test_a_split_by_time_orders_the_centuries():
    table = pd.DataFrame({"c": spread_dates(1950, 2005).dt.strftime("%d-%b-%y")})
    _, test = train_test_split(table, test_size=100, time="c")
    assert sorted(test.index) == list(range(N_ROWS - 100, N_ROWS))


# -- the order of day and month -------------------------------------------------------------------


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("step", ["MS", "QS", "YS"])
@pytest.mark.parametrize("form", ["%d/%m/%Y", "%m/%d/%Y", "%m/%d/%y"])
def test_first_days_of_months_are_read_in_either_order(form, step):
    months = pd.Series(pd.date_range("2018-01-01", "2023-12-01", freq=step).repeat(5))
    pd.testing.assert_frame_equal(encode(months.dt.strftime(form)), encode(months))


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_a_request_has_the_order_of_the_training_dates(source, tmp_path):
    months = pd.date_range("2018-01-01", periods=72, freq="MS").repeat(5).strftime("%m/%d/%Y")
    table = open_as(source, pd.DataFrame({"c": months}), tmp_path)
    fitted = TableVectorizer(for_trees=True).fit(table)
    assert fitted.transform({"c": "03/01/2024"})["c.month"].item() == 3


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    "times",
    [
        pd.date_range("2024-01-01", periods=12, freq="MS").repeat(20),
        pd.date_range("2024-03-01", periods=250, freq="h"),
        pd.date_range("2024-03-01", periods=8),
    ],
    ids=["months of one year", "hours of some days", "a short table"],
)
def test_dates_that_fit_both_orders_are_refused(times, source, tmp_path):
    form = "%d/%m/%Y %H:%M"
    table = pd.DataFrame({"c": times.strftime(form), "x": np.arange(len(times)) / 7})
    opened = open_as(source, table, tmp_path)
    with pytest.raises(DataError, match=r"(?s)encodings={'c': 'drop'}.*'c': .*to_datetime"):
        TableVectorizer().fit(opened)
    assert "c" in dml.profile(opened).overview.index
    for kind, became in {"drop": "drop", "category": "one-hot"}.items():
        fitted = TableVectorizer(encodings={"c": kind}, high_cardinality="one-hot").fit(opened)
        assert fitted.describe().loc["c", "became"] == became
    pd.testing.assert_frame_equal(encode(pd.to_datetime(table["c"], format=form)), encode(times))


def test_some_rows_in_the_other_order_are_refused_unless_they_are_a_typo():
    days = spread_dates(2020, 2024)
    text = days.dt.strftime("%d/%m/%Y")
    with pytest.raises(DataError, match="'c': its dates have mixed"):
        encode(text.mask(text.index < 30, days.dt.strftime("%m/%d/%Y")))
    with pytest.warns(DataWarning, match="1 of 600 rows counts as missing"):
        assert encode(text.mask(text.index == 0, "01/31/2020"))["c.year"].count() == N_ROWS - 1


def test_dates_among_other_text_are_read_on_request():
    days = spread_dates(2020, 2024).dt.strftime("%m/%d/%Y")
    text = days.mask(days.index % 10 == 0, "before " + days)
    with pytest.raises(DataError, match="'date' or 'number' counts the rest as missing"):
        encode(text)
    with pytest.warns(DataWarning, match="60 of 600 rows count as missing"):
        assert encode(text, encodings={"c": "date"})["c.year"].count() == 540


def test_versions_are_categories():
    versions = [f"2.{minor}.{patch}" for minor in range(1, 5) for patch in range(25)]
    assert encode(versions * 5)["c"].nunique() == 100


# -- amounts --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "write",
    ["${:.3f}".format, "{:.3f} lbs".format, lambda x: f"({x:.3f})" if x < 3 else f"{x:.3f}"],
    ids=["ambiguous point", "unknown unit", "brackets"],
)
def test_amounts_that_cannot_be_read_are_not_dropped_as_ids(write):
    amounts = pd.Series(np.linspace(1, 9, N_ROWS).round(3))
    text = amounts.map(write)
    with pytest.raises(DataError, match=r"'c': its numbers .*to_numeric"):
        encode(text)
    corrected = pd.to_numeric(text.str.replace(r"[^\d.]", "", regex=True))
    pd.testing.assert_frame_equal(encode(corrected), encode(amounts))


@pytest.mark.parametrize("form", ["2024-03-{:02}", "{}.25"])
def test_one_stray_value_in_a_short_table_counts_as_missing(form):
    with pytest.warns(DataWarning, match="1 of 8 rows counts as missing"):
        features = encode([*map(form.format, range(1, 8)), "closed"])
    assert features.iloc[:, 0].count() == 7


@pytest.mark.parametrize(
    "form", ["10.0.{0}.{0}", "NM_{0:06}.1", "123.456.{0:03}-01", "a{0}@b.org", "{0:03}.1"]
)
def test_unique_codes_are_still_dropped(form):
    table = pd.DataFrame({"c": list(map(form.format, range(200))), "x": np.arange(200) / 7})
    with pytest.warns(DataWarning, match="'c': left out, an id"):
        TableVectorizer().fit(table)


# -- integers that floats round -------------------------------------------------------------------

IDS = {
    "int64": lambda k: LONG + k,
    "negative": lambda k: -LONG - k,
    "uint64": lambda k: k.astype("uint64") + np.uint64(2**64 - 1_000),
    "nullable": lambda k: (LONG + k).astype("Int64").mask(k == 0),
    "text": lambda k: (LONG + k).astype(str),
    "decimals": lambda k: k.map(lambda each: Decimal(10**22 + each)),
    "beside zero": lambda k: (LONG + k) * (k > 0),
    "two ranges": lambda k: LONG * (1 + k // 4) + k,
    "ten digits": lambda k: 4_000_000_001 + k,
    "ten digits beside zero": lambda k: (4_000_000_001 + k) * (k > 0),
}


@pytest.mark.slow(quick_cases=2, ci_cases=6)
@pytest.mark.pairwise
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("for_trees", [False, True])
@pytest.mark.parametrize("kind", IDS)
def test_long_ids_are_told_apart(kind, for_trees, source, tmp_path):
    shop = pd.Series(np.arange(N_ROWS) % 8)
    table = pd.DataFrame({"c": IDS[kind](shop)})
    y = (shop % 2).to_numpy(float)
    model = make_model(for_trees).fit(open_as(source, table, tmp_path), y)
    dml.save(model, tmp_path / "model.zip")
    loaded = dml.load_model(tmp_path / "model.zip")
    np.testing.assert_allclose(loaded.predict(table), y, atol=0.05)
    np.testing.assert_allclose(loaded.predict({"c": table["c"].tolist()[3]}), y[3], atol=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("for_trees", [False, True])
@pytest.mark.parametrize("n_ids", [20, 300, 3_000])
def test_many_long_ids_are_told_apart(n_ids, for_trees):
    rng = np.random.default_rng(0)
    shop = rng.integers(n_ids, size=15 * n_ids)
    table = pd.DataFrame({"c": LONG + shop, "x": rng.normal(size=len(shop))})
    y = rng.normal(size=n_ids)[shop] + rng.normal(0, 0.3, len(shop))
    assert make_model(for_trees).fit(table, y).score(table, y) > 0.8


@pytest.mark.slow
@pytest.mark.parametrize("dialect", [None, "duckdb", "sqlite"])
@pytest.mark.parametrize("kind", ["int64", "ten digits"])
def test_long_ids_are_exported(kind, dialect, tmp_path):
    shop = pd.Series(np.arange(N_ROWS) % 8)
    table = pd.DataFrame({"c": IDS[kind](shop)})
    model = make_model(for_trees=True).fit(table, shop % 2 + 0.5)
    assert model.score(table, shop % 2 + 0.5) > 0.99
    options = {"dialect": dialect, "table": "t"} if dialect else {}
    dml.export(model, tmp_path / ("m.sql" if dialect else "m.onnx"), check=table[:16], **options)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.pairwise
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("for_trees", [False, True])
@pytest.mark.parametrize("step_ns", [10**7, 10**10, 10**14])
def test_nanoseconds_stay_numbers(step_ns, for_trees, source, tmp_path):
    table = pd.DataFrame({"c": 1_700_000_000 * 10**9 + step_ns * np.arange(N_ROWS) + 1})
    y = np.linspace(0, 1, N_ROWS)
    model = make_model(for_trees).fit(open_as(source, table, tmp_path), y)
    assert model[0].describe().loc["c", "became"] == "number"
    assert model.score(table, y) > 0.99


def test_long_ids_of_only_some_partitions_must_become_text():
    parts = [pd.DataFrame({"c": first + np.arange(80) % 8}) for first in (0, LONG)]
    parts[0] = parts[0].astype("int32")
    frame = dd.from_map(lambda j: parts[j], [0, 1], meta=parts[1], enforce_metadata=False)
    with pytest.raises(DataError, match=r"'c': floats cannot tell .*astype\(str\)"):
        TableVectorizer().fit(frame)
    features = TableVectorizer(for_trees=True).fit_transform(frame.astype(str)).compute()
    assert features["c"].nunique() == 16
