"""Warnings of the data: each fact once for a call, with its rows."""

from __future__ import annotations

import warnings

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml._utils.call_site import relay_warning, warn_at_call_site
from dask_dml.errors import DataWarning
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
    assert "'amount': a value cannot be read" in message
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
    assert messages.count("'amount'") == messages.count("'day'") == 1


def test_a_warning_in_a_loop_is_shown_once_and_obeys_filters_by_module():
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("default", module=__name__)
        for _ in range(2):
            warn_at_call_site("again", UserWarning)
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("prefix", ["c", "long_name_" * 20])
def test_warnings_of_wide_tables_have_three_lines_with_a_count_and_a_remedy(prefix, tmp_path):
    numbers = pd.DataFrame(np.random.default_rng(0).normal(size=(100, 20))).add_prefix(prefix)
    dirty = numbers.astype(str)
    dirty.iloc[0] = "unknown" * 30
    dirty.to_csv(tmp_path / "dirty.csv", index=False)
    vectorizer = TableVectorizer().fit(numbers)
    with pytest.warns(DataWarning) as caught:  # noqa: PT031
        TableVectorizer().fit((0 * numbers).assign(x=range(100), y=numbers.iloc[:, 0]))
        vectorizer.transform(dirty)
        dml.read_frame(tmp_path / "dirty.csv")
    for warning, remedy in zip(caught, ["encodings=", "give numbers", "dtype="], strict=True):
        message = str(warning.message)
        assert len(message) <= 300
        assert message.count("\n") < 3
        assert message.endswith(" more")
        assert remedy in message


def test_a_long_warning_keeps_its_remedy_and_that_of_another_library_stays_whole():
    message = f"the store {'x' * 1_000} is old: write it again"
    with pytest.warns(UserWarning, match="^the store x.*is old: write it again$") as caught:
        warn_at_call_site(message, UserWarning)
    assert len(str(caught[0].message)) == 300
    with pytest.warns(UserWarning, match=message):
        relay_warning(message, UserWarning)
