"""Columns of every type, read as numbers, levels or times."""

from __future__ import annotations

import datetime as dt
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._data.values.category_names import category_name, plain_name, read_codes
from dask_dml._data.values.dtypes import ANY_FORM, CATEGORY, NUMBER, TIME, kind_of
from dask_dml._data.values.factorized import FactorizedColumn, read_categories
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.parse_text import ISO, NumberFormat
from dask_dml._data.values.times import read_times

ZONES = st.sampled_from([None, dt.UTC, dt.timezone(dt.timedelta(hours=2))])
TIMES = st.datetimes(dt.datetime(1700, 1, 1), dt.datetime(2200, 1, 1), timezones=ZONES)
VALUES = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**40), 2**40),
    st.floats(),
    st.text(max_size=3),
    st.decimals(allow_nan=False, places=2, min_value=-99, max_value=99),
    st.timedeltas(),
    TIMES,
)


@pytest.mark.slow
@given(st.lists(VALUES, max_size=8))
def test_a_list_and_a_series_of_objects_are_read_alike(values):
    column = pd.Series(values, dtype=object)
    np.testing.assert_array_equal(read_floats(values), read_floats(column))
    codes = {"a": 0, "3": 1, "True": 2}
    np.testing.assert_array_equal(
        read_codes(values, codes, 8, 9), FactorizedColumn.of(column).read_codes(codes, 8, 9)
    )
    for zone in (None, "Europe/Berlin"):
        np.testing.assert_array_equal(read_times(values, zone), read_times(column, zone))


@given(st.lists(TIMES, min_size=1, max_size=8))
def test_times_as_text_are_read_like_times(values):
    texts = [value.isoformat() for value in values]
    for zone in (None, "Europe/Berlin"):
        expected = read_times(values, zone)
        np.testing.assert_array_equal(read_times(texts, zone), expected)
        np.testing.assert_array_equal(read_times(pd.Series(texts, dtype="str"), zone), expected)


@pytest.mark.parametrize("dtype", ["int64", "float64", "Int64", "int64[pyarrow]", "object", "str"])
def test_a_category_has_the_same_code_in_every_dtype(dtype):
    column = pd.Series([3, 4, 5]).astype(dtype)
    np.testing.assert_array_equal(
        FactorizedColumn.of(column).read_codes({"3": 0, "4": 1}, 7, 8), [0, 1, 7]
    )


def test_missing_values_and_new_categories_have_codes_of_their_own():
    column = pd.Series(["a", None, "new"])
    np.testing.assert_array_equal(
        FactorizedColumn.of(column).read_codes({"a": 0}, -1, 2), [0, 2, -1]
    )


def test_durations_are_seconds_and_other_text_is_missing():
    np.testing.assert_array_equal(
        read_floats(pd.Series(pd.to_timedelta([1, 2], unit="h"))), [3600, 7200]
    )
    np.testing.assert_array_equal(read_floats(pd.Series(["1.5", "?", None])), [1.5, np.nan, np.nan])
    assert np.isnan(read_floats(pd.Series(pd.date_range("2024", periods=2)))).all()
    assert read_floats([Decimal("0.5"), dt.timedelta(minutes=1)]).tolist() == [0.5, 60.0]


@pytest.mark.parametrize(
    ("names", "form", "numbers"),
    [
        (["1.234", "7.256,05"], NumberFormat(","), [1234, 7256.05]),
        (["1.250 €", "950 €"], NumberFormat(",", "€"), [1250, 950]),
        (["$85,000", "-$950"], NumberFormat(".", "$"), [85000, -950]),
        (["1.234 kg", "0.512 kg"], NumberFormat(".", "kg"), [1.234, 0.512]),
        (["1 234 567,5", "12"], NumberFormat(","), [1234567.5, 12]),
        (["110 001", "560 001"], ANY_FORM, [110001, 560001]),
        (["1A", "40A"], ANY_FORM, [np.nan, np.nan]),
        (["1€50", "2€50"], ANY_FORM, [np.nan, np.nan]),
        (["1.5", "12"], ANY_FORM, [1.5, 12]),
        (["01.02.2024", "A-12"], ANY_FORM, [np.nan, np.nan]),
        (["01067", "True"], ANY_FORM, [1067, 1]),
    ],
)
def test_one_number_in_text_is_read_like_many(names, form, numbers):
    for column in (names, pd.Series(names), pd.Series(names, dtype="category")):
        np.testing.assert_array_equal(read_floats(column, form), numbers)


def test_a_comma_that_may_separate_thousands_is_read_only_if_the_column_tells_what_it_is():
    texts = ["5.769", "5,769", "0.769", "5,76", "5.769,00"]
    for column in (texts, pd.Series(texts)):
        for decimal, first in {"": [5.769, np.nan], ".": [5.769, 5769], ",": [5769, 5.769]}.items():
            found = read_floats(column, NumberFormat(decimal))
            np.testing.assert_array_equal(found, [*first, 0.769, 5.76, 5769])


@pytest.mark.parametrize(
    ("text", "form", "day"),
    [
        ("13.08.2024", ISO, "2024-08-13"),
        ("8/13/2024 2:05 PM", ISO, "2024-08-13T14:05"),
        ("03/04/2024", ISO, "NaT"),
        ("20240403", ISO, "NaT"),
        ("2024-04", ISO, "NaT"),
        ("03/04/2024", "%d/%m/%Y", "2024-04-03"),
        ("08/13/2024", "%d/%m/%Y", "NaT"),
        ("2024-08-13", "%d/%m/%Y", "2024-08-13"),
    ],
)
def test_dates_in_text_are_read_if_they_cannot_be_mistaken(text, form, day):
    for column in ([text], pd.Series([text]), pd.Series([text], dtype=object)):
        np.testing.assert_array_equal(read_times(column, None, form), np.array([day], "M8[us]"))


def test_the_other_dates_of_a_column_tell_the_day_from_the_month():
    found = read_times(pd.Series(["03/04/2024", "13/04/2024"]), None)
    assert found.astype("M8[D]").astype(str).tolist() == ["2024-04-03", "2024-04-13"]


def test_times_are_converted_to_the_time_zone():
    times = pd.Series(pd.date_range("2024-07-01 12:00", periods=2, freq="D", tz="UTC"))
    local = read_times(times, "Europe/Berlin")
    np.testing.assert_array_equal(local.astype("M8[h]").astype(int) % 24, [14, 14])


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ([1, 2], NUMBER),
        ([True, False], NUMBER),
        ([1.5, None], NUMBER),
        (pd.Categorical([1, 2]), CATEGORY),
        (["a", "b"], CATEGORY),
        (pd.Series([1, "a"], dtype=object), CATEGORY),
        (pd.Series([Decimal(1)], dtype=object), NUMBER),
        (pd.Series([dt.date(1850, 1, 1)], dtype=object), TIME),
        (pd.to_datetime(["2024-01-01"]), TIME),
        (pd.to_timedelta([1]), NUMBER),
    ],
)
def test_the_type_of_a_column_says_how_it_is_read(values, kind):
    assert kind_of(pd.Series(values)) == kind


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (3, "3"),
        (3.0, "3"),
        (np.float32(0.1), "0.1"),
        (float(np.float32(0.1)), "0.1"),
        (0.1, "0.1"),
        (1e300, str(int(1e300))),
        ("1.10", "1.1"),
        ("01067", "1067"),
        ("1e3", "1000"),
        ("TRUE", "True"),
        ("1.10.2", "1.10.2"),
        ("nan", "nan"),
    ],
)
def test_equal_numbers_have_the_same_category_name(value, name):
    assert plain_name(category_name(value)) == name


@pytest.mark.parametrize("index_type", [pa.int8(), pa.uint32()])
def test_a_dictionary_has_only_the_categories_that_occur(index_type):
    def make_chunk(indices, entries):
        return pa.DictionaryArray.from_arrays(pa.array(indices, index_type), entries)

    chunks = [make_chunk([2, None, 0], ["a", "unused", "b"]), make_chunk([0, 1], [None, "a"])]
    column = pa.chunked_array(chunks).to_pandas(types_mapper=pd.ArrowDtype)
    codes, names = read_categories(column)
    assert (codes.tolist(), names.to_pylist()) == ([1, -1, 0, -1, 0], ["a", "b"])
    assert not len(read_categories(column[:0])[1])
