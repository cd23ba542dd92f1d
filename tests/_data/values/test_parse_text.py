"""Numbers and times in text: the form of a column, found from all of its values."""

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._data.values.parse_text import (
    NumberFormat,
    TextSummary,
    infer_number_format,
    infer_time_format,
    parse_numbers,
    parse_times,
    summarize_text,
)


@pytest.mark.parametrize(
    ("texts", "form", "numbers"),
    [
        (["12", "-3.5", "+4", " .5 ", "1e3"], NumberFormat("."), [12, -3.5, 4, 0.5, 1000]),
        (["1,234.50", "12", "NA"], NumberFormat("."), [1234.5, 12, np.nan]),
        (["1.234,50 €", "€ 3,5"], NumberFormat(",", "€"), [1234.5, 3.5]),
        (["1 234,5", "1\u00a0234\u00a0567"], NumberFormat(","), [1234.5, 1234567]),
        (["\N{MINUS SIGN}12.50", "- 3", "7"], NumberFormat("."), [-12.5, -3, 7]),
        (["00", "07", "23"], NumberFormat("."), [0, 7, 23]),  # hours
        (["12 kg", "7.5kg"], NumberFormat(".", "kg"), [12, 7.5]),
        (["1,234", "999"], NumberFormat(""), [np.nan, 999]),  # or 1.234
    ],
)
def test_numbers_are_read_in_the_form_of_their_column(texts, form, numbers):
    column = pa.array(texts)
    assert infer_number_format(summarize_text(column)) == form
    np.testing.assert_array_equal(parse_numbers(column, form), numbers)


@pytest.mark.parametrize(
    "texts",
    [
        ["01067", "12345"],  # postal codes
        ["110 001", "560 034"],
        ["12A", "7C"],
        ["1.5", "2,25"],
        ["1.2.3"],
        ["unknown", "5"],
        ["1" * 50, "5"],
        ["NA", ""],
        [],
    ],
)
def test_other_text_is_not_taken_for_numbers(texts):
    assert infer_number_format(summarize_text(pa.array(texts, pa.string()))) is None


@pytest.mark.parametrize(
    ("texts", "form", "last"),
    [
        (["2024-02-03", "2024-12-31 23:59:59.5"], "ISO8601", "2024-12-31T23:59:59.5"),
        (["2024-02-03T00:00:00Z", "2024-02-03 01:00+02:00"], "ISO8601", "2024-02-02T23:00"),
        (["1.2.2024", "31.12.2024"], "%d.%m.%Y", "2024-12-31"),
        (["01/02/2024 09:30 AM", "12/31/2024 10:00 PM"], "%m/%d/%Y %I:%M %p", "2024-12-31T22:00"),
        (["01/02/2024", "03/04/2024"], "", None),  # day and month either way round
        (["2024-02-30", "2024-02-03"], None, None),  # there is no 30 February
        (["2024", "2023"], None, None),
    ],
)
def test_times_are_read_in_the_form_of_their_column(texts, form, last):
    column = pa.array(texts)
    assert infer_time_format(summarize_text(column)) == form
    if last is not None:
        assert parse_times(column, form)[-1] == np.datetime64(last)


def test_a_given_decimal_mark_is_the_only_one():
    summary = summarize_text(pa.array(["10,5", "3"]))
    assert infer_number_format(summary, decimals=".") is None
    assert infer_number_format(summary, decimals=",") == NumberFormat(",")
    thousands = summarize_text(pa.array(["1,234"]))
    assert infer_number_format(thousands, decimals=".") == NumberFormat(".")


def test_a_fraction_of_the_values_may_be_non_numeric():
    summary = summarize_text(pa.array(["unknown", *(f"{i}.5" for i in range(99))]))
    assert infer_number_format(summary) is None
    assert infer_number_format(summary, min_fraction=0.95) == NumberFormat(".")


@pytest.mark.slow
@given(st.lists(st.floats(allow_nan=False, allow_infinity=False), min_size=1))
def test_every_python_float_is_parsed_exactly(values):
    column = pa.array([repr(value) for value in values])
    assert infer_number_format(summarize_text(column)) is not None
    np.testing.assert_array_equal(parse_numbers(column, NumberFormat()), values)


@given(
    st.lists(st.sampled_from(["1,5", "1.234,5", "x", "NA", "7", "03/04/2024"])), st.integers(0, 9)
)
def test_text_summaries_of_parts_add_up_to_that_of_the_column(texts, cut):
    column = pa.array(texts, pa.string())
    whole = summarize_text(column)
    merged = summarize_text(column[:cut]) + summarize_text(column[cut:])
    assert (merged.patterns, merged.times) == (whole.patterns, whole.times)
    assert (TextSummary() + whole).patterns == whole.patterns
