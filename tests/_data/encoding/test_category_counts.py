"""Categories are counted in arrays of bounded size, and merged by the hashes of their names."""

from __future__ import annotations

import pickle
import sys
from functools import reduce
from itertools import count
from operator import add

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from dask.sizeof import sizeof
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._data.encoding import summaries
from dask_dml._data.encoding.summaries import SummaryOptions
from dask_dml._data.encoding.summarize import summarize_partition, summarize_table
from dask_dml._data.values import parse_text
from dask_dml._data.values.category_keys import hash_name, hash_names
from dask_dml._data.values.category_names import plain_name, plain_names, respell_names


def as_arrow(names):
    return pa.array(names, pa.large_string())


def make_ids(numbers):
    return pd.DataFrame({"id": "customer-" + pd.Series(numbers).astype("str")})


def merge(parts, targets=None, **options):
    """Summarize each partition by itself, and add the summaries."""
    summaries = [
        summarize_partition(part, i, options=SummaryOptions(**options), y=targets and targets[i])
        for i, part in enumerate(parts)
    ]
    return reduce(add, (each.finish() for each in summaries))


def count_calls(function, *arguments):
    counter = count()
    sys.setprofile(lambda *_: next(counter))
    try:
        function(*arguments)
    finally:
        sys.setprofile(None)
    return next(counter)


@given(st.lists(st.text(max_size=30)))
def test_a_name_has_the_same_key_alone_and_in_an_array(names):
    keys = hash_names(as_arrow(["sliced off", *names])[1:]).tolist()
    assert keys == [*map(hash_name, names)]
    assert len({*keys}) == len({*names})


def test_keys_stay_those_of_saved_models():
    names = ["", "a", "München, Hauptstraße 12", "x" * 200_000]
    assert hash_names(as_arrow(names)).tolist() == [
        16294208416658607535,
        1387786489429541378,
        10796855884273379489,
        14138486519676537404,
    ]


ODD_NAMES = [
    "false",
    " TRUE",
    "a",
    "Berlin\N{NO-BREAK SPACE}",
    "2024-12-31T00:00:00.0",
    "-1.50E+10",
]


@given(st.lists(st.text("019.e-+ \t", max_size=8) | st.sampled_from(ODD_NAMES)))
def test_an_array_is_respelled_like_its_names(names):
    assert plain_names(as_arrow(names)).to_pylist() == [*map(plain_name, names)]
    positions, plain = respell_names(as_arrow(names))
    expected = {j: plain_name(name) for j, name in enumerate(names) if plain_name(name) != name}
    assert dict(zip(positions, plain.to_pylist(), strict=True)) == expected


@pytest.mark.parametrize("n_copies", [1, 20])
def test_no_number_or_time_is_taken_for_a_word(n_copies):
    values = [
        "1,5", "-1.5E-3", "EUR 3", "3kg", "1e3 km", "€3", "-inf", "N/A", " null ", "", "TRUE",
        "2024-01-02T03:04:05Z", "2024-01-02 03:04 UTC", "3-Dec-2024", "Feb 3, 2024 1:30 PM",
        "2 days 01:00:00", "P1DT2H", "PT5M", "P2D", "3d", "1d 2h", "90min", "EUR\n3\n",
    ]  # fmt: skip
    assert parse_text.may_parse(as_arrow(values * n_copies)).all()
    assert not parse_text.may_parse(as_arrow(["68fd1e64", "Berlin", "12A"] * 10 * n_copies)).any()


def test_a_summary_has_a_limit_and_dask_knows_its_size(monkeypatch):
    monkeypatch.setattr(summaries, "CATEGORY_BUDGET_BYTES", 500_000)
    ids = (1e7 ** np.random.default_rng(0).random((6, 30_000))).astype(int)
    parts = [make_ids(each).assign(side=np.where(each % 2, "left", "right")) for each in ids]
    summary = merge(parts, [*ids % 2])
    assert sizeof(summary) == pytest.approx(len(pickle.dumps(summary)), rel=0.1)
    counts = summary.columns["id"].categories
    assert counts.nbytes - counts.evicted_keys.nbytes < 501_000
    assert counts.n_counted + counts.n_uncounted == counts.target.count_labels().sum() == ids.size
    assert counts.n_distinct == pytest.approx(len(np.unique(ids)), rel=0.03)
    assert counts.most_common(10) == pd.concat(parts)["id"].value_counts()[:10].to_dict()
    assert summary.columns["side"].categories.n_uncounted == 0


def test_no_python_runs_for_each_value():
    few, many = (count_calls(summarize_table, make_ids(range(n))) for n in (1_000, 50_000))
    assert many < few + 5_000


def test_a_small_partition_costs_no_merge():
    large = summarize_partition(make_ids(range(600_000)))
    total = large + summarize_partition(make_ids(range(500)), 1)
    assert total.done is large.done is not None
    assert sizeof(total) > sizeof(large)


def test_a_batch_has_the_summary_of_its_partitions():
    big = 2**60
    parts = [
        pd.DataFrame({"n": [1, -(2**31)], "c": pd.Categorical([big, big + 1]), "t": ["a", None]}),
        pd.DataFrame({"n": [2.5, np.nan], "c": pd.Categorical([big + 1, None]), "t": ["b", "a"]}),
        pd.DataFrame({"n": ["3", "x"], "c": pd.Categorical([7, 7]), "t": [np.nan, np.nan]}),
    ]
    batched = reduce(add, map(summarize_partition, parts, count())).finish()
    assert batched.complete == merge(parts).complete == (1, 1, 0)
    assert batched.columns["c"].categories.most_common() == {f"{big + 1}": 2, "7": 2, f"{big}": 1}
    for mine, theirs in zip(batched.columns.values(), merge(parts).columns.values(), strict=True):
        assert (mine.type, mine.n_missing, mine.numbers) == (
            theirs.type,
            theirs.n_missing,
            theirs.numbers,
        )
        assert mine.categories.most_common() == theirs.categories.most_common()


@pytest.mark.parametrize(
    "targets",
    [
        [[1, 1, 1], [0, 0, 0], [2, 0, 1]],
        [[1, 2, 3], [4, 5, 6], [1, 1, 1]],
        [[1e9, 1e9, 1e9 + 1], [1e9 + 0.5, np.nan, 1e9], [1e9 + 7.5, 1e9 + 3, 1e9]],
    ],
)
def test_partitions_may_see_different_kinds_of_target(targets):
    parts = [make_ids([1, 1, 2]), make_ids([2, 3, 1]), make_ids([3, 3, 2])]
    counts = merge(parts, [*np.array(targets)], max_classes=3).columns["id"].categories
    moments = counts.target.compute_moments(None)
    groups = pd.Series(np.ravel(targets)).groupby(pd.concat(parts)["id"].to_numpy())
    names = counts.names.to_pylist()
    np.testing.assert_allclose(moments.mean[:3], groups.mean()[names], rtol=1e-14)
    np.testing.assert_allclose(moments.variance[:3], groups.var(ddof=0)[names], atol=1e-5)
