"""A fit in this process reads each partition once, even if it must learn lengths and categories."""

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.base import clone
from support.counted_partitions import (
    FITS,
    LENGTHS,
    NUMBERS,
    CountedPartitions,
    boosting,
    numbers,
    with_categories,
)

from dask_dml.errors import DataError, DataWarning
from dask_dml.linear_model import LogisticRegression

ONCE = [1] * len(LENGTHS)


@pytest.fixture
def partitions(tmp_path):
    return CountedPartitions(tmp_path)


@pytest.mark.parametrize("name", FITS)
def test_each_partition_is_read_once(partitions, name):
    model, prepare = FITS[name]
    arguments = prepare(partitions.frame)
    partitions.take_counts()
    clone(model).fit(**arguments)
    assert partitions.take_counts() == ONCE


def test_a_validation_set_is_read_once(partitions):
    validation = numbers(partitions.frame)
    X, y = dask.compute(*validation.values())
    partitions.take_counts()
    boosting(early_stopping=True).fit(X, y, X_val=validation["X"], y_val=validation["y"])
    assert partitions.take_counts() == ONCE


def test_a_merge_is_computed_once(partitions):
    sizes = pd.DataFrame({"city": pd.array(["Rome", "Oslo"], "str"), "size": [2.8, 0.7]})
    merged = partitions.frame.merge(dd.from_pandas(sizes, 2), on="city", broadcast=False)
    LogisticRegression().fit(merged[[*NUMBERS, "size"]], merged["y"])
    assert partitions.take_counts() == ONCE


def test_categories_that_are_found_while_reading_give_the_model_of_known_ones(partitions):
    arguments = with_categories(partitions.frame)
    found = boosting().fit(**arguments)
    known = boosting().fit(**arguments | {"X": arguments["X"].categorize()})
    rows = arguments["X"].compute()
    np.testing.assert_array_equal(found.predict_proba(rows), known.predict_proba(rows))


def test_a_warm_start_finds_new_categories_in_the_same_read(partitions):
    model = boosting(warm_start=True).fit(**with_categories(partitions.frame.partitions[:1]))
    partitions.take_counts()
    with pytest.warns(DataWarning, match=r"new values of \['city'\]"):
        model.set_params(max_iter=3).fit(**with_categories(partitions.frame))
    assert partitions.take_counts() == ONCE


@pytest.mark.parametrize("name", ["linear", "boosting, categories"])
def test_partitions_beyond_memory_wait_on_disk(partitions, fill_memory, name):
    model, prepare = FITS[name]
    arguments = prepare(partitions.frame)
    rows = arguments["X"].compute()
    expected = clone(model).fit(**arguments).predict_proba(rows)
    fill_memory()
    partitions.take_counts()
    np.testing.assert_array_equal(clone(model).fit(**arguments).predict_proba(rows), expected)
    assert partitions.take_counts() == ONCE
    with dask.config.set({"dml.cache.limit": 0}):
        np.testing.assert_array_equal(clone(model).fit(**arguments).predict_proba(rows), expected)


def test_lengths_that_turn_out_wrong_are_refused(partitions):
    frame = partitions.frame
    with pytest.raises(DataError, match=f"y has 3 rows and X has {sum(LENGTHS)}"):
        LogisticRegression().fit(frame[NUMBERS], [0, 1, 0])
    with pytest.raises(DataError, match=r"shape \(0, 2\)"):
        LogisticRegression().fit(**numbers(frame[frame["a"] > 100]))
