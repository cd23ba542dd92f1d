"""`filter` selects the rows that pandas selects, from any kind of dataset."""

import numpy as np
import pandas as pd
import pytest

import dask_dml as dml
from dask_dml.errors import DataError, IngestError
from dask_dml.linear_model import Ridge

N = np.arange(120)
TABLE = pd.DataFrame(
    {
        "id": N,
        "age": 20 + N % 60,
        "smokes": N % 2 == 0,
        "dose": np.where(N % 5, N / 10, np.nan),
        "arm": pd.Series(["drug", "placebo", None] * 40, dtype="category"),
        "day": pd.Timestamp("2027-01-01") + pd.to_timedelta(N, "D"),
        "ill": N % 4 // 3,
    }
)
FILTERS = {
    "age >= 55 and smokes": [("age", ">=", 55), ("smokes", "==", True)],
    "dose.notna() and arm == 'drug'": [("dose", "not in", [None]), ("arm", "==", "drug")],
    "(age < 30 and dose > 1) or ill == 1": [
        [("age", "<", 30), ("dose", ">", 1)],
        [("ill", "=", 1)],
    ],
    "day >= '2027-03-01' and arm.isna()": [("day", ">=", "2027-03-01"), ("arm", "in", [None])],
}


@pytest.fixture(scope="module", params=["store", "rows", "own columns", "columns"])
def dataset(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("filter")
    options = {"ids": "id", "chunks": 25}
    if request.param == "store":
        return dml.ingest(TABLE, folder / "a", "ill", **options)
    if request.param == "rows":
        dml.ingest(TABLE[:50], folder / "a", "ill", **options)
        dml.ingest(TABLE[50:], folder / "b", "ill", **options)
        return dml.open_dataset([folder / "a", folder / "b"], join="rows", owners=["a", "b"])
    dml.ingest(TABLE[["id", "age", "smokes", "ill"]], folder / "a", "ill", **options)
    dml.ingest(TABLE[["id", "dose", "arm", "day"]][::-1], folder / "b", None, **options)
    owners = ["a", "b"] if request.param == "columns" else None
    return dml.open_dataset([folder / "a", folder / "b"], join="id", owners=owners)


@pytest.mark.parametrize("query", FILTERS)
def test_the_rows_are_those_of_pandas(dataset, query):
    expected = TABLE.query(query, engine="python")
    selected = dataset.filter(FILTERS[query])
    assert selected.ids.compute().tolist() == expected["id"].tolist()
    assert (selected.parties is None) == (dataset.parties is None)


def test_a_model_is_fitted_on_a_filtered_selection(dataset):
    selected = dataset.filter([("age", ">", 30)]).select(["age", "dose"]).filter([("dose", ">", 0)])
    rows = TABLE.query("age > 30 and dose > 0")
    expected = Ridge().fit(rows[["age", "dose"]], rows["ill"])
    np.testing.assert_allclose(Ridge().fit(selected).coef_, expected.coef_, atol=1e-6)


@pytest.mark.parametrize(
    ("filters", "error", "message"),
    [
        ([("years", ">", 1)], DataError, "no column 'years'; choose from 'age'"),
        ([("age", ">", 100)], DataError, "no row of .* meets the filter age > 100"),
        ([("age", ">", "old")], IngestError, "does not suit the column 'age'"),
    ],
)
def test_a_wrong_filter_is_named(dataset, filters, error, message):
    with pytest.raises(error, match=message):
        dataset.filter(filters)
