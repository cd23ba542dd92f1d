"""Whatever a table holds, `TableVectorizer` makes finite features of it, or refuses it by name."""

from __future__ import annotations

import datetime as dt
import re

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dask_dml.errors import DataError
from dask_dml.impute import SimpleImputer
from dask_dml.preprocessing import OneHotEncoder, StandardScaler, TableVectorizer

TIMES = st.datetimes(dt.datetime(1800, 1, 1), dt.datetime(2200, 1, 1))
KINDS = (
    st.floats(-1e300, 1e300),
    st.sampled_from([1.5, -2.5, np.inf, -np.inf, np.nan]),
    st.floats(width=32, allow_nan=False),
    st.integers(-(2**62), 2**62),
    st.integers(0, 5),
    st.booleans(),
    st.sampled_from(["a", "b", "other", "missing", "3", ""]),
    st.text(max_size=5),
    st.sampled_from(["2024-01-01", "2024-01-02T10:00:00Z", "1.1.2024", "n/a"]),
    st.decimals(allow_nan=False, allow_infinity=False, places=2, min_value=-99, max_value=99),
    st.timedeltas(dt.timedelta(-99), dt.timedelta(99)),
    TIMES,
    TIMES.map(dt.datetime.date),
    TIMES.map(lambda time: time.replace(tzinfo=dt.UTC)),
    st.just([1, 2]),
    st.none(),
)


@st.composite
def columns(draw, n_rows):
    """Draw a column of one or two kinds of values, some of them missing."""
    kinds = st.one_of(*draw(st.lists(st.sampled_from(KINDS), min_size=1, max_size=2)))
    values = draw(st.lists(st.one_of(kinds, kinds, st.none()), min_size=n_rows, max_size=n_rows))
    column = pd.Series(values, dtype=object)
    return column.infer_objects() if draw(st.booleans()) else column


@st.composite
def tables(draw):
    n_rows = draw(st.integers(2, 30))
    found = {f"c{j}": draw(columns(n_rows)) for j in range(draw(st.integers(1, 3)))}
    return pd.DataFrame(found | {"row": np.arange(n_rows) + 0.5})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* cannot be read or has two meanings")
@settings(max_examples=200)
@given(table=tables(), text=st.sampled_from(["drop", "hash"]))
def test_any_table_gives_finite_features(table, text):
    vectorizer = TableVectorizer(min_frequency=1, text=text)
    try:
        vectorizer.fit(table)
    except DataError as error:  # Dates or amounts are mixed with other values.
        refused = re.findall(r"column '(c\d)': its \w+ have mixed", str(error))
        vectorizer.set_params(encodings=dict.fromkeys(refused, "category")).fit(table)
    features = vectorizer.transform(table)
    assert np.isfinite(np.asarray(features)).all()
    assert len(vectorizer.describe()) == table.shape[1]
    assert len(set(vectorizer.get_feature_names_out())) == features.shape[1]
    one_by_one = [vectorizer.transform(table.iloc[[row]]) for row in range(len(table))]
    np.testing.assert_array_equal(np.vstack([np.asarray(row) for row in one_by_one]), features)


@pytest.mark.parametrize(
    "transformer", [StandardScaler(), OneHotEncoder(), SimpleImputer()], ids=str
)
@pytest.mark.parametrize(
    "table", [pd.DataFrame(index=[0, 1]), pd.DataFrame({"a": []}), []], ids=str
)
def test_tables_without_columns_or_rows_are_refused(transformer, table):
    with pytest.raises(DataError, match="no columns or no rows"):
        transformer.fit(table)
