"""Numbers, counts, names and the labels of axes, as people read them."""

from __future__ import annotations

import pytest

from dask_dml._utils.html.axes import Axis
from dask_dml._utils.html.formats import format_count, format_number, format_percent, shorten_names

DAY = 19_787  # 2024-03-05


@pytest.mark.parametrize(
    ("fraction", "text"),
    [
        (0.0, "0"),
        (0.002, "0.2"),
        (0.456, "46"),
        (0.997, "99.7"),
        (1 - 1e-7, "99.99999"),
        (1 - 1e-16, "100"),
        (1.0, "100"),
    ],
)
def test_only_all_is_100_percent_and_only_none_is_0(fraction, text):
    assert format_percent(fraction, 2) == f"{text}\N{NO-BREAK SPACE}%"


def test_years_have_no_comma():
    assert [format_number(value) for value in (1950, 25_000)] == ["1950", "25,000"]


@pytest.mark.parametrize(
    ("count", "noun", "text"),
    [
        (1, "row", "1 row"),
        (1.2, "row", "1 row"),
        (2_000, "more row", "2,000 more rows"),
        (0, "category", "0 categories"),
        (2, "day", "2 days"),
        (3, "class", "3 classes"),
    ],
)
def test_nouns_agree_with_their_counts(count, noun, text):
    assert format_count(count, noun) == text


@pytest.mark.parametrize(
    "pattern",
    [
        "MEDIAN_HOUSEHOLD_INCOME_{}",
        "{}_MEDIAN_HOUSEHOLD_INCOME",
        "CENSUS_TRACT_{}_MEDIAN_HOUSEHOLD_INCOME",
        "x" * 100 + "{}" + "x" * 100,
    ],
)
def test_a_shortened_name_keeps_what_sets_it_apart(pattern):
    years = ["2022", "2023", "2022"]
    labels = shorten_names([pattern.format(year) for year in years], 24)
    assert all(year in label for year, label in zip(years, labels, strict=True))
    assert max(map(len, labels)) <= 24
    assert labels[0] == labels[2]


def test_names_that_differ_in_several_places_or_in_length_stay_distinct():
    names = [f"{'x' * 30}{a}{'x' * 30}{b}{'x' * 30}" for a in "ab" for b in "ab"]
    names += ["x" * length for length in range(20, 60)]
    assert len(set(shorten_names(names, 24))) == len(names)


@pytest.mark.parametrize(
    ("hours", "labels", "caption"),
    [
        ((6, 19), ["06:00", "09:00", "12:00", "15:00", "18:00"], "2024-03-05"),
        ((9, 10), ["09:00", "09:15", "09:30", "09:45", "10:00"], "2024-03-05"),
        ((11, 37), ["12:00", "18:00", "00:00", "06:00", "12:00"], "2024-03-05 to 2024-03-06"),
        ((0, 50), ["2024-03-05", "2024-03-06", "2024-03-07"], ""),
    ],
)
def test_a_short_time_has_labels_of_hours_and_names_its_day(hours, labels, caption):
    axis = Axis.around([DAY + hour / 24 for hour in hours], "date")
    assert list(map(axis.format, axis.spaced_ticks)) == labels
    assert axis.caption == caption
