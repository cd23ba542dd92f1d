"""What releases have written opens whole, and takes an append or says how it can."""

import json
import shutil

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from pandas.testing import assert_frame_equal
from support.released_stores import LABELS, PLAIN, ROW, TABLE, X, get_archive

import dask_dml as dml
from dask_dml.errors import IncompatibleError

pytestmark = pytest.mark.parametrize("version", ["0.2", "0.3"])


@pytest.fixture
def folder(version, tmp_path):
    shutil.unpack_archive(get_archive(version), tmp_path)
    return tmp_path


def test_arrays_open_and_grow(folder):
    assert dml.open_dataset(folder / "dense.zarr").y.compute().tolist() == LABELS.tolist()
    dense = dml.write_dataset(
        folder / "dense.zarr", X, LABELS, ids=ROW + 60, sample_weight=ROW, append=True
    )
    sparse = dml.write_dataset(folder / "sparse.zarr", scipy.sparse.csr_array(X), ROW, append=True)
    replaced = dml.write_dataset(folder / "replaced.zarr", X, X[:, 0], append=True)
    for found in (dense.X.compute(), sparse.X.compute().toarray(), replaced.X.compute()):
        np.testing.assert_array_equal(found, np.vstack([X, X]))
    assert dense.y.compute().tolist() == LABELS.tolist() * 2
    assert dense.ids.compute().tolist() == list(range(120))
    assert dense.sample_weight.compute().tolist() == ROW.tolist() * 2


def test_tables_open_and_grow(folder, version):
    tables = {"codes": PLAIN} | ({"one_hot": PLAIN} if version == "0.2" else {"table": TABLE})
    for name, table in tables.items():
        store = folder / f"{name}.zarr"
        assert_frame_equal(dml.read_frame(store).compute().astype(table.dtypes), table)
        new = table.assign(town="Trier")
        if version == "0.2":
            with pytest.raises(IncompatibleError, match=r"store, target='state', overwrite=True"):
                dml.ingest(new, store, append=True)
            dml.ingest(store, store, target="state", overwrite=True)
        found = dml.ingest(new, store, append=True).to_frame().compute()
        assert_frame_equal(found.astype(table.dtypes), pd.concat([table, new], ignore_index=True))


def test_models_predict_as_they_did(folder):
    for name, expected in json.loads((folder / "expected.json").read_text()).items():
        found = dml.load_model(folder / name).predict_proba(PLAIN[["age", "town"]])
        np.testing.assert_allclose(found, expected, rtol=1e-12)
