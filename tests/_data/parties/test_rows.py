"""Datasets whose rows are in the stores of several owners."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
import scipy.sparse

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import StandardScaler

RNG = np.random.default_rng(4)
X = RNG.normal(size=(700, 3))
Y = (X @ [1.0, -2.0, 0.5] + RNG.logistic(size=700) > 0).astype(np.int64)
WEIGHT = RNG.uniform(0.5, 2.0, 700)
NAMES = ["age", "income", "rent"]
ORDER = [2, 0, 1]
NORTH = slice(0, 300)
SOUTH = slice(300, 700)


@pytest.fixture
def write(tmp_path):
    """Write the store of an owner, by default that of the south in another order."""

    def write(name="south", rows=SOUTH, columns=ORDER, y=Y, values=X, **options):
        options = {"chunks": (100, -1), "sample_weight": WEIGHT[rows], "target": "late", **options}
        names = options.pop("feature_names", [NAMES[j] for j in columns])
        store = tmp_path / f"{name}.zarr"
        values = values[rows][:, columns]
        dml.write_dataset(store, values, y[rows], feature_names=names, **options)
        return store

    return write


@pytest.fixture
def north(write):
    return write("north", NORTH, [0, 1, 2])


@pytest.mark.slow
@pytest.mark.parametrize("owners", [None, ["north", "south"]])
def test_joined_rows_are_fitted_like_one_dataset(north, write, owners):
    joined = dml.open_dataset([north, write()], join="rows", owners=owners)
    np.testing.assert_array_equal(joined.X.compute(), X)
    np.testing.assert_array_equal(joined.classes, [0, 1])
    fitted = LogisticRegression().fit(joined)
    whole = [da.from_array(each, chunks=(100, *each.shape[1:])) for each in (X, Y, WEIGHT)]
    expected = LogisticRegression().fit(*whole)
    np.testing.assert_array_equal(fitted.coef_, expected.coef_)
    np.testing.assert_array_equal(fitted.feature_names_in_, NAMES)
    np.testing.assert_array_equal(fitted.predict(joined), expected.predict(X))
    assert fitted.score(joined) == pytest.approx(expected.score(X, Y, WEIGHT))


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("options", "match"),
    [
        ({"columns": [0, 1]}, r"'south' lacks 1 of the columns of 'north': 'rent'.*same columns"),
        ({"feature_names": [*NAMES[:2], "tax"]}, "'south' lacks 1 .*'rent'"),
        ({"values": X.astype(np.float32)}, "features .*dense float64 and dense float32: write"),
        ({"values": scipy.sparse.csr_array(X)}, "features .*dense float64 and sparse float64"),
        ({"y": np.where(Y, "a", "b")}, "targets .*'late' with numbers and 'late' with labels"),
        ({"target": "early"}, "targets .*'late' with numbers and 'early' with numbers"),
        ({"sample_weight": None}, "weights .*sample_weight and none: write"),
    ],
)
def test_stores_that_differ_are_refused(north, write, options, match):
    with pytest.raises(DataError, match=match):
        dml.open_dataset([north, write(**options)], join="rows", owners=["north", "south"])


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("stores", "options", "match"),
    [
        (0, {}, "two or more stores"),
        (2, {"owners": ["north", "north"]}, "different names, found 'north' twice"),
        (2, {"key": "secret"}, r"leave out key=.*join='id'"),
    ],
)
def test_arguments_that_do_not_go_together_are_refused(north, stores, options, match):
    with pytest.raises(IncompatibleError, match=match):
        dml.open_dataset([north] * stores, join="rows", **options)


def test_joined_rows_say_why_they_are_no_array(north, write):
    joined = dml.open_dataset([north, write()], join="rows", owners=["north", "south"])
    for use in (np.asarray, list, lambda rows: rows[:, :2], StandardScaler().partial_fit):
        with pytest.raises(IncompatibleError, match=r"'north'.*stores of parties"):
            use(joined)
