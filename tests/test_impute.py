"""`SimpleImputer` gives scikit-learn's attributes and results for dask data, read once."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.impute
from sklearn.utils.estimator_checks import parametrize_with_checks
from support.tables import assert_same_fit, count_reads, make_visits

from dask_dml.errors import DataError, IncompatibleError
from dask_dml.impute import SimpleImputer

VISITS = make_visits()
NUMBERS = VISITS.drop(columns="country")


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("strategy", ["mean", "median", "most_frequent", "constant"])
def test_numbers_are_filled_as_by_scikit_learn(strategy):
    theirs = sklearn.impute.SimpleImputer(strategy=strategy, add_indicator=True)
    expected = theirs.fit_transform(NUMBERS)
    frame, reads = count_reads(NUMBERS)
    mine = SimpleImputer(strategy=strategy, add_indicator=True)
    found = mine.fit_transform(frame)
    assert sorted(reads) == [0, 1, 2, 3]
    np.testing.assert_allclose(found.compute(), expected)
    assert_same_fit(mine, theirs)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("arguments", [{"strategy": "most_frequent"}, {"strategy": "constant"}])
def test_text_is_filled_as_by_scikit_learn(arguments):
    expected = sklearn.impute.SimpleImputer(**arguments).fit_transform(VISITS)
    frame = dd.from_pandas(VISITS, npartitions=2)
    found = SimpleImputer(**arguments).fit_transform(frame)
    np.testing.assert_array_equal(found.compute(), expected)


def test_columns_without_a_value_are_left_out_or_kept():
    frame = dd.from_pandas(VISITS[["amount"]].assign(none=np.nan), npartitions=2)
    with pytest.warns(UserWarning, match="without any observed values"):
        assert SimpleImputer().fit_transform(frame).compute().shape == (len(VISITS), 1)
    kept = SimpleImputer(keep_empty_features=True).fit_transform(frame)
    assert kept["none"].sum().compute() == 0.0


def test_a_median_is_known_if_the_sample_misses_all_values():
    values = np.full(300_000, np.nan)
    values[[7, 8]] = 5.0
    frame = dd.from_pandas(pd.DataFrame({"x": values}), npartitions=2)
    assert SimpleImputer(strategy="median").fit(frame).statistics_ == [5.0]


def test_arguments_that_need_all_data_are_refused():
    frame = dd.from_pandas(VISITS, npartitions=2)
    with pytest.raises(IncompatibleError, match=r"missing_values=0.*replace"):
        SimpleImputer(missing_values=0).fit(frame[["items"]])
    with pytest.raises(IncompatibleError, match="strategy"):
        SimpleImputer(strategy=np.max).fit(frame[["items"]])
    with pytest.raises(DataError, match=r"'country' \(text\)"):
        SimpleImputer().fit(frame)


@pytest.mark.slow(quick_cases=34)
@parametrize_with_checks([SimpleImputer()])
def test_it_passes_scikit_learns_checks(estimator, check):
    check(estimator)
