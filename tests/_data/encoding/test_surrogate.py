"""The few values of a stand-in keep what is known of a column."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sklearn.base import clone
from sklearn.pipeline import make_pipeline

from dask_dml._data.encoding import summaries
from dask_dml._data.encoding.summarize import summarize_table
from dask_dml._data.encoding.surrogate import SurrogateSample
from dask_dml.impute import SimpleImputer
from dask_dml.preprocessing import (
    MinMaxScaler,
    OneHotEncoder,
    OrdinalEncoder,
    PolynomialFeatures,
    StandardScaler,
)

finite = st.floats(-1e3, 1e3).map(lambda x: round(x, 3))


def surrogate_of(values):
    frame = pd.DataFrame({"x": values})
    parts = dd.from_pandas(frame, npartitions=2)
    return SurrogateSample.of_summary(summarize_table(parts), parts._meta, False)


@pytest.mark.slow
@given(
    values=st.lists(finite | st.just(np.nan), min_size=2, max_size=60).map(np.array),
    repeats=st.sampled_from([1, 7]),
)
def test_moments_follow_from_those_of_the_column(values, repeats):
    # Values that are all different are not counted, and two points stand in for them.
    spread = np.arange(200.0) * repeats
    column = np.append(np.where(np.isnan(values), np.nan, values), spread)
    known = column[~np.isnan(column)]
    found = surrogate_of(column)
    n, mean, variance = found.moments()
    assert n[0] == len(known)
    np.testing.assert_allclose([mean[0], variance[0]], [known.mean(), known.var()], rtol=1e-9)
    assert found["x"].max() == known.max()
    assert found["x"].min() == known.min()


@pytest.mark.slow
@given(values=st.lists(st.sampled_from(["a", "b", "c", None]), min_size=2, max_size=50))
def test_categories_have_their_counts(values):
    found = surrogate_of(pd.Series(values, dtype=object))
    expected = pd.Series(values).value_counts(dropna=False)
    totals = found.totals(0)
    assert found.is_counted.all()
    assert {str(k): v for k, v in totals[totals > 0].items()} == {
        str(k): v for k, v in expected.rename({None: np.nan}).items()
    }


def test_numbers_that_differ_by_rounding_alone_are_constant():
    values = np.nextafter(0.1, 1.0) - np.arange(300) * 1e-17
    found = surrogate_of(np.append(values, np.full(10_000, values[0])))
    assert np.isfinite(found.moments()[2]).all()
    assert found.moments()[1] == pytest.approx(0.1)


def assert_learns_as_in_memory(steps, table):
    rows = clone(steps).fit_transform(dd.from_pandas(table, npartitions=2)).compute()
    rows, expected = (
        each.toarray() if hasattr(each, "toarray") else each
        for each in (rows, steps.fit_transform(table))
    )
    np.testing.assert_allclose(rows, expected, atol=1e-5)


def test_products_of_encoded_text_are_not_taken_from_the_sample():
    words = np.random.default_rng(0).choice([*"abc"], (200, 2))
    steps = make_pipeline(OrdinalEncoder(), PolynomialFeatures(), StandardScaler())
    assert_learns_as_in_memory(steps, pd.DataFrame(words, columns=["a", "b"]))


def test_values_in_single_precision_are_categories_as_they_are():
    table = pd.DataFrame({"x": np.array([0.1, 0.7, np.nan, 0.3, 0.1], np.float32)})
    steps = make_pipeline(SimpleImputer(strategy="median"), MinMaxScaler(), OneHotEncoder())
    assert_learns_as_in_memory(steps, table)


def test_columns_with_too_many_values_are_read_again(monkeypatch):
    monkeypatch.setattr(summaries, "MAX_COUNTED_CATEGORIES", 20)
    table = pd.DataFrame({"x": [*range(300), *[7] * 50, *[9] * 30, np.nan]})
    imputing = make_pipeline(SimpleImputer(strategy="most_frequent"), StandardScaler())
    assert_learns_as_in_memory(imputing, table)
    encoder = OrdinalEncoder(min_frequency=9, handle_unknown="use_encoded_value", unknown_value=2)
    assert_learns_as_in_memory(make_pipeline(encoder, StandardScaler()), table.dropna())


def test_clipped_values_are_read_again():
    table = pd.DataFrame({"x": np.arange(300.0)})
    scaled = StandardScaler().fit_transform(dd.from_pandas(table, npartitions=2))
    clipped = MinMaxScaler(clip=True).fit(pd.DataFrame({"x": [0.0, 1.0]})).transform(scaled)
    assert StandardScaler().fit(clipped).mean_ == pytest.approx(clipped.compute()["x"].mean())
