"""Tables of every dtype come back from a store, whether they were written at once or in pieces."""

import datetime as dt
from decimal import Decimal
from itertools import pairwise

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from dateutil import tz
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from pandas.testing import assert_frame_equal
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.linear_model import Ridge

TEXTS = st.sampled_from(["", " ", "missing", "NA", "007", "7", "1.0", "True", "é"]) | st.text(
    st.characters(codec="utf-8"), max_size=6
)
TIMES = st.datetimes(dt.datetime(1950, 1, 1), dt.datetime(2036, 1, 1))
SECONDS = TIMES.map(lambda time: time.replace(microsecond=0))
DURATIONS = st.integers(-(10**8), 10**8).map(lambda seconds: dt.timedelta(seconds=seconds))
R_BLANK = -(2**31)
SINGLES = st.floats(width=32, allow_nan=False)
DOUBLES = st.floats(allow_nan=False)


def integers(name):
    limits = np.iinfo(name.lower().removesuffix("[pyarrow]"))
    extremes = st.integers(limits.min, limits.max).filter(lambda value: value != R_BLANK)
    return st.integers(0, 9) | extremes


def column(values, dtype, returned=None, has_blanks=True, convert=lambda series: series):
    """Describe values, their dtype, and the dtype in which the guide says that they come back."""
    cells = values | st.none() if has_blanks else values
    return cells, lambda drawn: convert(pd.Series(drawn, dtype=dtype)), returned


def in_zone(zone, returned=None):
    def convert(series):
        return series.dt.tz_localize("UTC").dt.tz_convert(zone)

    return column(TIMES, "datetime64[us]", returned, convert=convert)


def categories(values, dtype, is_ordered=False):
    def convert(series):
        listed = pd.Index(series.dropna().unique(), dtype)
        return series.astype(pd.CategoricalDtype(listed, is_ordered))

    return column(values, object if dtype.startswith("int") else dtype, convert=convert)


COLUMNS = {
    **{
        name: column(integers(name), name, has_blanks=False)
        for name in ("int8", "int32", "int64", "uint8", "uint64")
    },
    **{
        name: column(integers(name), name)
        for name in ("Int16", "Int64", "UInt64", "int64[pyarrow]")
    },
    **{name: column(SINGLES, name) for name in ("float32", "Float32", "float[pyarrow]")},
    **{name: column(DOUBLES, name) for name in ("float64", "Float64", "double[pyarrow]")},
    "float16": column(st.floats(width=16), "float16"),
    "bool": column(st.booleans(), "bool", has_blanks=False),
    **{name: column(st.booleans(), name) for name in ("boolean", "bool[pyarrow]")},
    **{name: column(TEXTS, name) for name in ("str", "string", "large_string[pyarrow]")},
    **{f"time in {unit}": column(SECONDS, f"datetime64[{unit}]") for unit in ("s", "ms", "ns")},
    **{f"duration in {unit}": column(DURATIONS, f"timedelta64[{unit}]") for unit in ("s", "ns")},
    "zone": in_zone("Europe/Berlin"),
    "offset": in_zone(dt.timezone(dt.timedelta(hours=2), "CEST")),
    "dateutil's zone": in_zone(tz.gettz("Asia/Tehran"), "datetime64[us, Asia/Tehran]"),
    "dateutil's offset": in_zone(tz.tzoffset("IST", 19_800), "datetime64[us, UTC+05:30]"),
    "text categories": categories(TEXTS, "str"),
    "ordered categories": categories(TEXTS, "str", is_ordered=True),
    "int8 categories": categories(integers("int8"), "int8"),
    "int64 categories": categories(integers("int64"), "int64"),
    "float32 categories": categories(SINGLES, "float32"),
    "float64 categories": categories(st.floats(-9, 9), "float64"),
    "boolean categories": column(st.booleans(), pd.CategoricalDtype([False, True])),
    "sparse": column(DOUBLES, pd.SparseDtype("float64")),
    "string objects": column(TEXTS, object, "str", has_blanks=False),
    "boolean objects": column(st.booleans(), object, "boolean", has_blanks=False),
    "integer objects": column(integers("int32"), object, "Int64", has_blanks=False),
    "date objects": column(TIMES.map(dt.datetime.date), object, "M8[us]", has_blanks=False),
    "decimals": column(st.integers(-999, 999).map(Decimal), object, "float64", has_blanks=False),
    "Arrow's times": column(TIMES, pd.ArrowDtype(pa.timestamp("us")), "datetime64[us]"),
}


@st.composite
def tables(draw, names):
    n_rows = draw(st.integers(1, 14))
    table = {}
    for name in names:
        cells, build, _ = COLUMNS[name]
        table[name] = build(draw(st.lists(cells, min_size=n_rows, max_size=n_rows)))
    return pd.DataFrame(table)


def check_round_trip(table, cuts):
    store = MemoryStore()
    edges = sorted({0, *(cut for cut in cuts if cut < len(table)), len(table)})
    for start, stop in pairwise(edges):
        dataset = dml.ingest(table[start:stop], store, append=start > 0)
    expected = table.astype({name: COLUMNS[name][2] for name in table if COLUMNS[name][2]})
    assert_frame_equal(dataset.to_frame().compute(), expected, check_exact=True)


CUTS = st.sets(st.integers(1, 13), max_size=2)


@pytest.mark.slow
# pandas warns when Hypothesis has it print float16.
@pytest.mark.filterwarnings("ignore:overflow encountered:RuntimeWarning:pandas.io.formats.format")
@settings(max_examples=6, phases=[Phase.generate])  # The next test shrinks, in far less time.
@given(tables(COLUMNS), CUTS)
def test_a_table_of_all_dtypes_comes_back(table, cuts):
    check_round_trip(table, cuts)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", COLUMNS)
@pytest.mark.filterwarnings("ignore:overflow encountered:RuntimeWarning:pandas.io.formats.format")
@settings(max_examples=15)
@given(data=st.data(), cuts=CUTS)
def test_each_dtype_comes_back(name, data, cuts):
    check_round_trip(data.draw(tables(dict.fromkeys([name, "str"]))), cuts)


DOSES = pd.Series([0.1, 0.2, 0.5, None] * 5, dtype="float32", name="dose")


@pytest.mark.parametrize(
    ("doses", "options"),
    [
        (DOSES.astype("category"), {}),
        (DOSES, {"categorical": ["dose"]}),
        (DOSES.astype("float64"), {"categorical": ["dose"]}),
        (DOSES.astype("float64").astype("category"), {}),
    ],
)
def test_categories_of_float32_come_back_and_predict(doses, options):
    table = pd.DataFrame({"dose": doses, "effect": DOSES.fillna(1.0).astype(float)})
    dataset = dml.ingest(table, MemoryStore(), "effect", **options)
    assert_frame_equal(dataset.to_frame().compute(), table, check_exact=True)
    assert Ridge(alpha=1e-6).fit(dataset).score(table, table["effect"]) > 0.999


def test_unknown_categories_of_float32_come_back():
    table = dd.from_pandas(DOSES.to_frame(), npartitions=2).astype("category")
    found = dml.ingest(table, MemoryStore()).to_frame().compute()
    assert_frame_equal(found, DOSES.astype("category").to_frame(), check_exact=True)
