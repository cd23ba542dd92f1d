"""Each format spells a date differently, which must not change predictions in silence."""

import json

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from numpy.testing import assert_allclose

from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError, DataWarning
from dask_dml.preprocessing import Categorizer, OneHotEncoder, TableVectorizer, TargetEncoder

ROW = np.arange(120)
Y = ROW % 6 + np.sin(ROW)
DAY = pd.Series(pd.to_datetime(ROW % 6, unit="D", origin="2024"))
TIMES = {
    "naive": DAY,
    "zoned": DAY.dt.tz_localize("Europe/Paris"),
    "objects": DAY.dt.date,
    "durations": DAY - DAY[0],
}


def make_table(column):
    return pd.DataFrame({"at": column, "x": np.cos(ROW)})


def assert_formats_agree(vectorizer, table, folder):
    expected = np.asarray(vectorizer.transform(table))
    table.to_csv(folder / "rows.csv", index=False)
    requests = json.loads(table.astype(object).to_json(orient="records", date_format="iso"))
    for rows in (requests, folder / "rows.csv"):
        assert_allclose(np.asarray(vectorizer.transform(rows)), expected, atol=1e-5)
    assert_allclose(np.asarray(vectorizer.transform(requests[0])), expected[:1], atol=1e-5)


@pytest.mark.parametrize("kind", ["category", "one-hot", "target", "frequency"])
def test_the_vectorizer_refuses_times_as_categories(kind):
    for column in (*TIMES.values(), DAY.dt.to_period("D"), DAY.astype("date32[pyarrow]")):
        for stored in (column, column.astype("category")):
            with pytest.raises(DataError, match=f"'{kind}' in column 'at'.*JSON"):
                TableVectorizer(encodings={"at": kind}).fit(make_table(stored), Y)


@pytest.mark.parametrize("name", TIMES)
def test_a_categorical_of_times_is_encoded_like_its_values(tmp_path, name):
    table = make_table(TIMES[name].mask(ROW == 9).astype("category"))
    vectorizer = TableVectorizer().fit(table)
    assert vectorizer.describe()["became"]["at"] == ("number" if name == "durations" else "date")
    assert_formats_agree(vectorizer, table, tmp_path)


@pytest.mark.parametrize("kind", ["one-hot", "target"])
@pytest.mark.parametrize("column", [DAY, DAY + pd.Timedelta(hours=10)], ids=["days", "hours"])
def test_iso_text_is_one_category_in_every_spelling(tmp_path, kind, column):
    vectorizer = TableVectorizer(encodings={"at": kind}, fold_by=None)
    vectorizer.fit(make_table(column.astype(str)), Y)
    assert_formats_agree(vectorizer, make_table(column), tmp_path)


@pytest.mark.parametrize(
    "estimator",
    [OneHotEncoder(), TargetEncoder(), Categorizer(), HistGradientBoostingRegressor(max_iter=1)],
    ids=str,
)
@pytest.mark.parametrize("name", ["objects", "durations"])
@pytest.mark.slow(quick_cases=2)
def test_estimators_that_accept_times_as_categories_warn(estimator, name):
    table = make_table(TIMES[name].astype("category"))
    for X in (table, dd.from_pandas(table, npartitions=2)):
        with pytest.warns(DataWarning, match="(?s)JSON.*'at'"):
            estimator.fit(X, Y)
