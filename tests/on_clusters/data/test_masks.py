"""Masked chunks that are already on a cluster."""

import gc

import dask.array as da
import numpy as np
import pytest
from distributed import futures_of

from dask_dml._data.inputs.rows import open_rows
from dask_dml.errors import DataError
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import cross_val_score

VALUES = np.random.default_rng(0).uniform(size=(60, 4))


@pytest.mark.slow
@pytest.mark.parametrize("chunks", [(30, 4), (60, 2)])
def test_masked_values_of_persisted_chunks_are_missing(client, chunks):
    plain = da.from_array(VALUES, chunks)
    X = plain.map_blocks(np.ma.masked_greater, 0.9, meta=plain._meta).persist()
    with pytest.raises(DataError, match="NaN"):
        Ridge(solver="lbfgs").fit(X, VALUES[:, 0])
    with pytest.raises(DataError, match="NaN"):
        cross_val_score(Ridge(), X, VALUES[:, 0], cv=2, error_score="raise")
    del X
    gc.collect()  # The tracebacks refer to the data.


def test_a_fit_keeps_no_filled_copy_of_persisted_chunks(client):
    X = da.ones((60, 4), chunks=30).persist()
    chunks = open_rows(X, VALUES[:, 0]).source(Ridge()).chunks()
    assert {chunk[0].key for chunk in chunks} == {future.key for future in futures_of(X)}
