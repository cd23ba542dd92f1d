"""Every kind of container gives the same rows, whichever way it takes to them."""

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml._data.inputs.containers import RowFunction, container_of
from dask_dml._data.inputs.rows import open_rows
from dask_dml._math.matrix.operations import as_dense
from dask_dml.decomposition import PCA
from dask_dml.errors import DataError

X = np.arange(24.0).reshape(6, 4) ** 2
KINDS = {
    "array": lambda: X,
    "sparse": lambda: scipy.sparse.csr_array(X),
    "table": lambda: pd.DataFrame(X),
    "column chunks": lambda: da.from_array(X, chunks=2),
    "lazy table": lambda: dd.from_pandas(pd.DataFrame(X), npartitions=2),
    "store of integers": lambda: dml.write_dataset(MemoryStore(), X.astype(np.int16), X[:, 0]),
}


def sum_squares(block):
    return (as_dense(block) ** 2).sum(axis=1)


@pytest.mark.parametrize("kind", KINDS)
def test_a_function_gets_whole_rows_of_floats(kind):
    rows = open_rows(KINDS[kind]())
    widths = []
    function = RowFunction(sum_squares, np.float64, (), estimator=None, check_width=widths.append)
    result = container_of(rows.map(function))
    assert result.is_lazy == rows.is_lazy
    np.testing.assert_array_equal(result.load(), sum_squares(X))
    assert widths == [4]


def test_a_lazy_vector_is_refused_with_advice_by_inverse_transform():
    with pytest.raises(DataError, match=r"2 dimensions.*X\[\[i\]\]"):
        PCA(2).fit(X).inverse_transform(da.ones(2))
