"""Summaries of partitions, whose merged sum is that of the whole table."""

from __future__ import annotations

from functools import reduce
from itertools import pairwise
from operator import add

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from dask.sizeof import sizeof
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._data.encoding import summaries
from dask_dml._data.encoding.summaries import SummaryOptions
from dask_dml._data.encoding.summarize import summarize_partition, summarize_table
from dask_dml._data.values.parse_text import NumberFormat

N = 400


def summarize_frame(frame, number=0, **options):
    return summarize_partition(frame, number, options=SummaryOptions(**options)).finish()


@pytest.fixture
def table():
    rng = np.random.default_rng(0)
    return pd.DataFrame(
        {
            "number": np.where(rng.random(N) < 0.1, np.nan, rng.normal(50.0, 3.0, N)),
            "level": rng.choice(["a", "b", None], N),
            "time": pd.date_range("1890-01-01", periods=N, freq="99h"),
        }
    )


@pytest.mark.slow
@given(cuts=st.lists(st.integers(0, N), max_size=5))
def test_partitions_add_up_to_the_table(cuts):
    table = pd.DataFrame({"x": np.arange(N) ** 1.5, "c": np.arange(N) % 7 - 3}).astype({"c": "str"})
    edges = [0, *sorted(cuts), N]
    parts = [
        summarize_frame(table.iloc[start:stop], number)
        for number, (start, stop) in enumerate(pairwise(edges))
    ]
    merged = reduce(add, parts)
    whole = summarize_frame(table)
    assert merged.n_rows == N
    assert merged.partitions == tuple(np.diff(edges))
    assert (
        merged.columns["c"].categories.most_common() == whole.columns["c"].categories.most_common()
    )
    mine = merged.columns["x"].numbers
    theirs = whole.columns["x"].numbers
    assert (mine.n_finite, mine.minimum, mine.maximum) == (N, theirs.minimum, theirs.maximum)
    np.testing.assert_allclose([mine.mean, mine.deviation], [theirs.mean, theirs.deviation])
    np.testing.assert_array_equal(np.sort(merged.sampled("x")), table["x"])


def test_a_summary_has_the_statistics_of_pandas(table):
    found = summarize_frame(table).columns
    number, level, time = (found[name] for name in table.columns)
    assert number.n_missing == table["number"].isna().sum()
    assert number.numbers.mean == pytest.approx(table["number"].mean())
    assert number.numbers.deviation == pytest.approx(table["number"].std(ddof=0))
    assert level.categories.most_common() == table["level"].value_counts().to_dict()
    assert time.times.parts["month"] == set(table["time"].dt.month)
    assert time.times.parts["weekday"] == set(table["time"].dt.day_of_week)
    assert time.times.parts["hour"] == set(table["time"].dt.hour)
    assert time.times.parts["year"] == set(table["time"].dt.year)


def test_the_sample_of_a_large_table_is_random_and_the_same_each_time(monkeypatch):
    monkeypatch.setattr(summaries, "_SAMPLE_VALUES", 1)
    monkeypatch.setattr(summaries, "_MIN_SAMPLE_ROWS", 1000)
    table = pd.DataFrame({"x": np.arange(50_000.0)})
    parts = [summarize_frame(table.iloc[i::5], i) for i in range(5)]
    sample = reduce(add, parts).sampled("x")
    assert len(sample) == 1000
    np.testing.assert_array_equal(sample, reduce(add, parts).sampled("x"))
    assert np.median(sample) == pytest.approx(25_000, rel=0.1)


def test_the_sample_is_the_same_for_any_partitions(monkeypatch):
    monkeypatch.setattr(summaries, "_SAMPLE_VALUES", 1)
    monkeypatch.setattr(summaries, "_MIN_SAMPLE_ROWS", 50)
    table = pd.DataFrame({"x": np.arange(1000.0), "text": np.arange(1000).astype(str)})
    whole = summarize_table(table)
    array = da.from_array(table[["x"]].to_numpy(), chunks=(130, 1))
    for other in (dd.from_pandas(table, npartitions=7), dd.from_dask_array(array, columns=["x"])):
        np.testing.assert_array_equal(summarize_table(other).sampled("x"), whole.sampled("x"))
    np.testing.assert_array_equal(whole.sampled("text"), whole.sampled("x"))


def test_numbers_in_text_have_the_moments_of_the_sample(monkeypatch):
    monkeypatch.setattr(summaries, "_SAMPLE_VALUES", 1)
    numbers = np.random.default_rng(0).normal(50.0, 3.0, 20_000)
    table = pd.DataFrame({"x": [f"{number:.4f} €" for number in numbers] + ["n/a"] * 9})
    found = summarize_table(table).numbers("x", NumberFormat(".", "€"))
    assert found.n_finite == 20_000
    assert found.mean == pytest.approx(50.0, abs=0.2)
    assert found.deviation == pytest.approx(3.0, rel=0.05)


def test_only_the_most_frequent_categories_are_counted(monkeypatch):
    monkeypatch.setattr(summaries, "MAX_COUNTED_CATEGORIES", 3)
    names = pd.Series(["a"] * 9 + ["b"] * 8 + ["c"] * 7 + [f"x{i}" for i in range(5)])
    part = summarize_frame(names.to_frame("n"), counted=["n"])
    column = (part + part).columns["n"]
    assert column.categories.most_common() == {"a": 18, "b": 16, "c": 14}
    assert column.categories.n_uncounted == 10


def test_ids_are_integers_that_occur_once():
    table = pd.DataFrame({"id": np.arange(9), "count": [1, 2] * 4 + [3], "x": np.arange(9) + 0.5})
    columns = summarize_frame(table).columns
    assert [columns[name].is_id_like for name in table] == [True, False, False]


def test_dask_knows_the_size_of_a_summary():
    values = np.random.default_rng(0).normal(size=(10_000, 20))
    assert values.nbytes < sizeof(summarize_frame(pd.DataFrame(values))) < 1.2 * values.nbytes
