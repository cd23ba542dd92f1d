"""Warnings of the data: each fact once for a call, with its rows."""

from __future__ import annotations

import warnings

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline

from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import TableVectorizer


@pytest.fixture
def table():
    """Amounts and days as text; every 50th amount and every 60th day cannot be read."""
    rng = np.random.default_rng(0)
    days = pd.Timestamp("2024-01-01") + pd.to_timedelta(rng.integers(0, 300, 600), unit="D")
    table = pd.DataFrame({"amount": rng.gamma(2.0, size=600).round(3).astype(str)})
    table["day"] = days.strftime("%Y-%m-%d")
    table.iloc[::50, 0] = "closed"
    table.iloc[::60, 1] = "soon"
    return table


@pytest.fixture
def fitted(table):
    return TableVectorizer().fit(table.drop(index=[*range(0, 600, 50), *range(0, 600, 60)]))


@pytest.fixture
def heard(recwarn):
    def take():
        found = [str(each.message) for each in recwarn]
        recwarn.clear()
        return found

    return take


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_partitions_are_counted_together(fitted, table, heard):
    lazy = fitted.transform(dd.from_pandas(table, npartitions=10))
    lazy.compute()
    (message,) = heard()
    assert "'amount': 'closed' cannot be read" in message
    assert "12 of 600 rows count as missing; give numbers like" in message
    assert "10 of 600 rows count as missing; give times like" in message
    lazy.compute()  # a second pass is no news
    assert heard() == []


@pytest.mark.filterwarnings("default")
def test_some_partitions_warn_when_the_table_is_dropped(fitted, table, heard):
    lazy = fitted.transform(dd.from_pandas(table, npartitions=10))
    lazy.blocks[:5].compute()
    assert heard() == []
    del lazy
    (message,) = heard()
    assert "6 of 300 rows" in message


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_a_search_warns_of_each_column_once(table, heard):
    model = make_pipeline(TableVectorizer(), LogisticRegression())
    y = np.random.default_rng(1).integers(0, 2, len(table))
    GridSearchCV(model, {"logisticregression__C": [0.1, 1.0]}, cv=3).fit(table, y)
    messages = "\n".join(heard())
    assert messages.count("column 'amount'") == messages.count("column 'day'") == 1


def test_a_warning_in_a_loop_is_shown_once_and_obeys_filters_by_module():
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("default", module=__name__)
        for _ in range(2):
            warn_at_call_site("again", UserWarning)
    assert [warning.filename for warning in caught] == [__file__]
