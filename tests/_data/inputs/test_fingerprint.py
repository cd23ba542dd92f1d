"""The hash of data depends on its values, and not on how they lie in memory."""

from __future__ import annotations

import pickle

import dask.array as da
import dask.bag as db
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
from scipy import sparse

from dask_dml._data.inputs.fingerprint import hash_data


def make_table(n):
    return pd.DataFrame({"km": [0.5, np.nan, 2.0], "city": ["Rome", None, f"Oslo {n}"]})


# Each function returns other data for each number.
INPUTS = {
    "strided": lambda n: np.arange(n, n + 24.0).reshape(4, 6).T[::2],
    "masked": lambda n: da.from_array(np.ma.masked_equal([[1.0], [2.0]], n)),
    "objects": lambda n: make_table(n).to_numpy(),
    "sliced": lambda n: make_table(n)[1:],
    "categories": lambda n: make_table(n).astype("category"),
    "names": lambda n: make_table(0).add_suffix(str(n)),
    "lists": lambda n: pd.DataFrame({"tags": [[0], [n, 3]]}),
    "polars": lambda n: pl.from_pandas(make_table(n)),
    "frame": lambda n: dd.from_pandas(make_table(n), npartitions=2),
    "sparse": lambda n: sparse.csc_array(np.eye(3, k=n)),
    "documents": lambda n: ["a cat", f"{n} dogs"],
    "bag": lambda n: db.from_sequence(["a cat", f"{n} dogs"]),
    "one name": lambda n: da.from_array(np.full((2, 2), n), name="rows"),
}


@pytest.mark.parametrize("make", INPUTS.values(), ids=INPUTS)
def test_equal_data_and_no_other_has_an_equal_hash(make):
    assert hash_data(make(1)) == hash_data(pickle.loads(pickle.dumps(make(1))))  # noqa: S301
    assert hash_data(make(1)) != hash_data(make(2))
    assert hash_data([[0]], [(make(1), 0)]) != hash_data([[0]], [(make(2), 0)])
