"""A filter gives exactly the matching rows, and fetches nothing that cannot match."""

import datetime as dt
import operator
from decimal import Decimal

import fsspec
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import write_deltalake
from support.slow_s3 import slow_bucket
from support.tiers import seeds

import dask_dml as dml
from dask_dml.errors import IngestError

NOON = dt.datetime(2027, 1, 1, 12)
TIMES = [NOON + dt.timedelta(microseconds=n) for n in (0, 1_500, 10**11)]
IN_CSV = {
    "day": pa.array([dt.date(2026, 12, 31), dt.date(2027, 1, 1), dt.date(2027, 1, 2)]),
    "month": pa.array([2, 9, 10], pa.int8()),
    "id": pa.array([2**53, 2**53 + 1, 2**53 + 2]),
    "city": pa.array(["L'Aquila", "São Paulo", "z" * 99]),
    "amount": pa.array([-0.5, 0.0, 0.1]),
    "flag": pa.array([False, True, True]),
    "time": pa.array(TIMES),
}
IN_PARQUET = IN_CSV | {
    "single": pa.array([0.1, np.nan, 0.7], pa.float32()),
    "price": pa.array(map(Decimal, ["0.35", "19.99", "20.00"]), pa.decimal128(10, 2)),
    "utc": pa.array(TIMES, pa.timestamp("us", "UTC")),
    "note": pa.array(["", "007", "070"]),
}
OPERATORS = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


def write_parquet(table, folder, by):
    pq.write_to_dataset(table, folder, [by], row_group_size=2)


def write_delta(table, folder, by):
    write_deltalake(folder, table, partition_by=[by], mode="append")


def write_csv(table, folder, by):
    for value, rows in table.to_pandas(types_mapper=pd.ArrowDtype).groupby(by, dropna=False):
        parent = folder / f"{by}={'__HIVE_DEFAULT_PARTITION__' if pd.isna(value) else value}"
        parent.mkdir(exist_ok=True)
        rows.drop(columns=by).to_csv(parent / f"{table['row'][0]}.csv", index=False)


IN_ALL_FORMATS = pytest.mark.parametrize("write", [write_parquet, write_delta, write_csv])


def read(source, *filters):
    return sorted(dml.read_frame(source, filters=list(filters))["row"].compute())


def is_met(row, column, name, operand):
    if name in OPERATORS:
        return row[column] is not None and OPERATORS[name](row[column], operand)
    return (row[column] in operand) == (name == "in")


def as_text(column, name, operand):
    return column, name, str(operand) if name in OPERATORS else operand


@pytest.mark.slow(quick_cases=1, ci_cases=3)
@IN_ALL_FORMATS
@pytest.mark.parametrize("seed", seeds(3, in_soak=20))
def test_random_filters_select_the_rows_that_python_does(tmp_path, write, seed):
    rng = np.random.default_rng(seed)
    columns = IN_CSV if write is write_csv else IN_PARQUET
    by = ["day", "month", "city", "flag"][seed % 4]
    table = pa.table({"row": range(36)})
    for name, values in columns.items():
        positions = pa.array(rng.integers(3, size=36), mask=rng.random(36) < 0.15)
        table = table.append_column(name, values.take(positions))
    for start in range(0, 36, 12):
        write(table.slice(start, 12), tmp_path, by)

    def draw_condition():
        column = str(rng.choice([by, by, *columns]))
        name = str(rng.choice([*OPERATORS, "in", "not in"]))
        values = [value for value in columns[column].to_pylist() if not pd.isna(value)]
        if name in OPERATORS:
            return column, name, values[rng.integers(len(values))]
        return column, name, [value for value in [*values, None] if rng.random() < 0.4]

    for number in range(30):
        sizes = rng.integers(1, 3, size=rng.integers(1, 3))
        filters = [[draw_condition() for _ in range(size)] for size in sizes]
        expected = [
            row["row"]
            for row in table.to_pylist()
            if any(all(is_met(row, *each) for each in conditions) for conditions in filters)
        ]
        if number % 2:
            filters = [[as_text(*each) for each in conditions] for conditions in filters]
        assert read(tmp_path, *filters) == expected, filters


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        (("price", "==", 19.99), [1]),
        (("price", ">", 19.985), [1, 2]),
        (("amount", "in", [0.0]), [1]),
        (("month", ">=", 9.5), [2]),
        (("month", "<", 1000), [0, 1, 2]),
        (("month", "in", np.array([2.5, 9.0])), [1]),
        (("day", ">=", NOON), [2]),
        (("day", "in", [NOON]), []),
        (("day", "in", {np.datetime64("2027-01-01")}), [1]),
        (("time", ">=", dt.date(2027, 1, 2)), [2]),
        (("utc", "<=", "2027-01-01T13:00+01:00"), [0]),
        (("single", ">", 0.1), [0, 2]),  # as in pyarrow
    ],
)
def test_a_value_is_not_rounded_to_its_column(tmp_path, condition, expected):
    table = pa.table({"row": range(3), **IN_PARQUET})
    pq.write_table(table, tmp_path / "a.parquet", row_group_size=1)
    assert read(tmp_path, condition) == expected


def test_a_folders_column_has_the_type_that_its_files_store(tmp_path):
    pl.DataFrame({"row": [0, 1], "shop": ["10", "9"]}).write_parquet(tmp_path, partition_by="shop")
    assert read(tmp_path, ("shop", "==", "10")) == [0]
    with pytest.raises(IngestError, match="column 'shop' is text"):
        read(tmp_path, ("shop", "<", "5"))


@IN_ALL_FORMATS
@pytest.mark.parametrize("by", ["text", "row"])
@pytest.mark.parametrize(
    ("values", "name", "operand"),
    [
        (["9", "10", "unknown"], ">=", "9"),
        (["-3", "-7", "none"], "<", "-5"),
        (["2027-1-9", "2027-10-1", "never"], ">=", "2027-1-9"),
        (["2027-01-31T09", "2027-01-31T19", "never"], "<", "2027-01-31 18"),
        (["01-05-2021", "05-06-2022", "07-01-2023"], ">=", "2020-01-01"),
        (["9:00 AM", "8:00 PM", "7:00 AM"], ">", "8:30 AM"),
        (["2027-01-05T10:00+05:00", "2027-01-05T09:00+00:00", "x"], ">", "2027-01-05T07:00+00:00"),
        (["01.02.2027", "02.01.2027", "03.01.2027x"], ">", "01.02.2027"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*some columns stay text")
def test_numbers_and_times_are_not_ordered_as_text(tmp_path, write, by, values, name, operand):
    write(pa.table({"row": range(3), "text": values, "x": range(3)}), tmp_path, by)
    with pytest.raises(IngestError, match="column 'text' is text"):
        read(tmp_path, ("text", name, operand))


def test_text_that_is_spelled_alike_is_ordered(tmp_path):
    times = ["2027-01-30T23:00", "2027-01-31T00:00", None]
    table = pa.table({"row": range(3), "time": times, "hour": ["09", "10", ""]})
    pq.write_table(table, tmp_path / "a.parquet", row_group_size=1)
    assert read(tmp_path, ("time", ">=", "2027-01-31")) == [1]
    assert read(tmp_path, ("time", "<", "2027-02")) == [0, 1]
    assert read(tmp_path, ("time", "<=", "2027-01-30T23:00")) == [0]
    assert read(tmp_path, ("hour", ">", "09")) == [1]
    with pytest.raises(IngestError, match="is text"):  # As text, midnight follows its date.
        read(tmp_path, ("time", "<=", "2027-01-31"))


@pytest.mark.parametrize(
    ("name", "values", "expected"),
    [("in", [np.nan], [1, 2]), ("not in", [np.float32("nan"), 0.5], [3]), ("in", [None], [2])],
)
def test_a_listed_nan_matches_every_missing_value(tmp_path, name, values, expected):
    table = pa.table({"row": range(4), "ratio": [0.5, np.nan, None, 1.5]})
    pq.write_table(table, tmp_path / "a.parquet", row_group_size=1)
    assert read(tmp_path, ("ratio", name, values)) == expected


@pytest.mark.parametrize("dtype", [pl.Categorical, pl.Enum(["north", "south"])])
@pytest.mark.parametrize(("wanted", "expected"), [("south", [1]), (None, [2])])
def test_folders_of_categories_are_selected(tmp_path, dtype, wanted, expected):
    regions = pl.Series("region", ["north", "south", None], dtype)
    pl.DataFrame([regions, pl.Series("row", range(3))]).write_parquet(
        tmp_path, partition_by="region"
    )
    assert read(tmp_path, ("region", "in", [wanted])) == expected


def test_the_names_of_utc_are_one_zone(tmp_path):
    for row, zone in enumerate(["UTC", "+00:00", "Etc/UTC"]):
        times = pa.array([TIMES[row]], pa.timestamp("us", zone))
        pq.write_table(pa.table({"row": [row], "utc": times}), tmp_path / f"{row}.parquet")
    assert str(dml.read_frame(tmp_path)["utc"].dtype) == "datetime64[us, UTC]"
    assert read(tmp_path, ("utc", ">", "2027-01-01 12:00")) == [1, 2]


@pytest.mark.parametrize("kind", ["csv", "parquet"])
@pytest.mark.parametrize("period", ["%Y-%m-%d", "%Y-%m"])
def test_a_folder_that_is_coarser_than_its_stored_column_hides_no_rows(tmp_path, kind, period):
    rows = pd.DataFrame({"row": range(4), "time": pd.date_range("2027-01-31", None, 4, "12h")})
    for name, part in rows.groupby(rows["time"].dt.strftime(period)):
        (tmp_path / f"time={name}").mkdir()
        getattr(part, f"to_{kind}")(tmp_path / f"time={name}" / f"a.{kind}", index=False)
    assert read(tmp_path, ("time", ">", "2027-01-31 06:00")) == [1, 2, 3]
    assert read(tmp_path, ("time", "==", "2027-01-31 12:00")) == [1]


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_a_day_that_has_only_begun_does_not_vouch_for_the_other_folders(tmp_path, kind):
    rows = pd.DataFrame({"row": range(49), "time": pd.date_range("2027-01-30", None, 49, "1h")})
    for day, part in rows.groupby(rows["time"].dt.date):
        (tmp_path / f"time={day}").mkdir()
        getattr(part, f"to_{kind}")(tmp_path / f"time={day}" / f"a.{kind}", index=False)
    assert read(tmp_path, ("time", ">=", "2027-01-30 06:00")) == list(range(6, 49))


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_a_folder_that_repeats_its_stored_column_is_still_skipped(tmp_path, kind):
    other, wanted = (tmp_path / f"day=2027-01-0{day}" / f"a.{kind}" for day in (1, 2))
    for file in (other, wanted):
        file.parent.mkdir()
    other.write_text("unreadable")
    rows = pd.DataFrame({"row": [0, 1], "day": dt.date(2027, 1, 2)})
    getattr(rows, f"to_{kind}")(wanted, index=False)
    assert read(tmp_path, ("day", "==", "2027-01-02")) == [0, 1]


def test_a_decimal_mark_that_only_skipped_files_could_settle_must_be_given(tmp_path):
    write_csv(pa.table({"row": [0, 1], "day": [1, 2], "kg": ["0,5", "1,234"]}), tmp_path, "day")
    filters = [("day", "==", 2)]
    with pytest.raises(IngestError, match=r"decimal mark of .*kg.* decimal=','"):
        dml.read_frame(tmp_path, filters=filters)
    for decimal, expected in {",": 1.234, ".": 1234}.items():
        frame = dml.read_frame(tmp_path, filters=filters, decimal=decimal)
        assert frame["kg"].compute().tolist() == [expected]


def test_a_named_index_can_be_filtered_and_keeps_its_labels(tmp_path):
    rows = pd.DataFrame({"x": range(9)}, pd.RangeIndex(10, 28, 2, name="id"))
    rows.to_parquet(tmp_path / "a.parquet", row_group_size=2)
    frame = dml.read_frame(tmp_path, filters=[("x", "in", [0, 3, 8]), ("id", ">", 10)])
    assert frame["x"].compute().to_dict() == {16: 3, 26: 8}


@IN_ALL_FORMATS
def test_bad_filters_are_named_and_one_without_matches_keeps_the_columns(tmp_path, write):
    write(pa.table({"row": range(3), **IN_CSV}), tmp_path, "day")
    for condition in [
        ("dya", "=", 1),
        ("day", ">", 5),
        ("day", "=", "2027-01"),
        ("city", "in", [5]),
    ]:
        with pytest.raises(IngestError, match=f"filter .* column '{condition[0]}'"):
            dml.read_frame(tmp_path, filters=[condition])
    dtypes = dml.read_frame(tmp_path).dtypes.to_dict()
    for condition in [("day", ">", "2030-01-01"), ("month", "==", 5)]:
        rows = dml.read_frame(tmp_path, filters=[condition]).compute()
        assert (len(rows), rows.dtypes.to_dict()) == (0, dtypes)


@pytest.mark.parametrize(
    "filters",
    ["x>1", ("x", ">", 1), [("x", "~", 1)], [("x", "in", "ab")], [("x", "==", None)], [[]]],
)
def test_a_malformed_filter_is_refused_before_any_file_is_listed(filters):
    with pytest.raises(IngestError, match=r"^filters "):
        dml.read_frame("nowhere", filters=filters)


@pytest.mark.slow(ci_cases=3)
@IN_ALL_FORMATS
def test_the_files_of_other_days_are_not_fetched(tmp_path, write):
    write(pa.table({"row": range(3), **IN_CSV}), tmp_path, "day")
    conditions = [("day", "==", "2027-01-01")]
    if write is write_delta:  # Its log has statistics.
        conditions += [("month", "==", 9), ("amount", "==", 0.0)]
    with slow_bucket() as bucket:
        url = f"{bucket.url}/table"
        fsspec.get_mapper(url).update(fsspec.get_mapper(str(tmp_path)))
        bucket.refuses = lambda line: "2026-12-31" in line or "2027-01-02" in line
        for condition in conditions:
            assert read(url, condition) == [1]


@pytest.mark.slow
def test_other_row_groups_are_not_fetched():
    rows = pd.DataFrame(
        {"row": range(400_000), "day": np.repeat(IN_CSV["day"][:2], [390_000, 10_000])}
    )
    content = rows.to_parquet(row_group_size=10_000)
    with slow_bucket() as bucket:
        url = f"{bucket.url}/a.parquet"
        fsspec.filesystem("s3").pipe(url, content)
        assert (
            bucket.count_bytes(lambda: read(url, ("day", ">=", "2027-01-01"))) < len(content) / 10
        )
