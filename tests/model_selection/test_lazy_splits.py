"""Splits and folds of lazy rows, for which the driver holds only counts."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.stats

from dask_dml._partitions.selection import Cells
from dask_dml.errors import DataError
from dask_dml.model_selection import _thresholds, train_test_split

CHUNKS = ((70, 0, 1, 129, 100),)
ROWS = np.arange(300)
LAZY_ROWS = da.from_array(ROWS, CHUNKS)


def test_billions_of_rows_are_split_exactly():
    train, test = train_test_split(da.zeros(5 * 10**9, chunks=10**8), test_size=0.1)
    assert (len(train), len(test)) == (45 * 10**8, 5 * 10**8)


def test_a_chunk_has_the_share_that_it_would_have_of_a_uniform_sample():
    cells = Cells.of_rows([4, 0, 7, 9])
    found = np.bincount([cells.draw([[10]], seed)[0, 0] for seed in range(400)])
    expected = 400 * scipy.stats.hypergeom(20, 4, 10).pmf(range(5))
    assert scipy.stats.chisquare(found, expected).pvalue > 0.01


@pytest.mark.parametrize("rule", ["stratify", "groups"])
@pytest.mark.parametrize("sizes", [{}, {"train_size": 0.4, "test_size": 20}])
def test_sets_have_the_sizes_that_they_have_in_memory(rule, sizes):
    key = ROWS % (5 if rule == "stratify" else 60)
    lazy = train_test_split(LAZY_ROWS, **{rule: da.from_array(key, 110)}, **sizes)
    train, test = da.compute(*lazy)
    expected = train_test_split(ROWS, **{rule: key}, **sizes)
    assert len({*train, *test}) == sum(map(len, lazy))
    for found, rows in zip((train, test), expected, strict=True):
        assert [*pd.Series(key[found]).value_counts()] == [*pd.Series(key[rows]).value_counts()]


def test_groups_that_are_too_many_to_count_stay_together(monkeypatch):
    monkeypatch.setattr(_thresholds, "_MAX_COUNTED_GROUPS", 20)
    groups = LAZY_ROWS % 150
    train, test = da.compute(
        *train_test_split(groups, groups=groups, test_size=0.5, random_state=0)
    )
    assert not {*train} & {*test}
    assert len(test) == 300 - len(train) == pytest.approx(150, abs=40)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_times", [40, 3, 10_000])
@pytest.mark.parametrize("sizes", [{"test_size": 0.3}, {"train_size": 0.05, "test_size": 0.4}])
def test_coarse_histograms_find_the_exact_times(monkeypatch, n_times, sizes):
    times = np.random.default_rng(0).integers(n_times, size=300).astype("M8[s]")
    times[::11] = "NaT"
    frame = dd.from_pandas(pd.DataFrame({"at": times}), npartitions=3)
    expected = [len(part) for part in train_test_split(frame, time="at", **sizes)]
    monkeypatch.setattr(_thresholds, "_CHUNK_QUANTILES", (4, 4))
    assert [len(part) for part in train_test_split(frame, time="at", **sizes)] == expected
    lazy = train_test_split(LAZY_ROWS, time=da.from_array(times, 110), **sizes)
    np.testing.assert_equal(da.compute(*lazy), train_test_split(ROWS, time=times, **sizes))


def test_frames_with_a_number_of_test_rows_stay_aligned():
    frame = dd.from_pandas(pd.DataFrame({"x": ROWS, "y": ROWS % 3}, ROWS * 0), 3, sort=False)
    _, X, _, y = train_test_split(frame[["x"]], frame["y"], stratify=frame["y"], test_size=30)
    test = X.assign(y=y).compute()
    assert [*test["x"] % 3] == [*test["y"]]
    assert [*test["y"].value_counts()] == [10, 10, 10]


def test_labels_that_change_after_the_split_are_refused():
    labels = ROWS % 2
    train, _ = train_test_split(LAZY_ROWS, stratify=LAZY_ROWS.map_blocks(lambda rows: labels[rows]))
    labels[:9] = 0
    with pytest.raises(DataError, match=r"other values.*persist"):
        train.compute()
