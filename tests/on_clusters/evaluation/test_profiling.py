"""Profiles made on a cluster."""

from __future__ import annotations

import dask
import dask.array as da
import numpy as np
import pandas as pd

import dask_dml as dml


def test_a_profile_is_the_one_made_in_this_process(client, tmp_path):
    X = np.random.default_rng(0).normal(size=(1_000, 5)).astype(np.float32)
    X[:250, 0] += 2.0
    y = np.where(X[:, 1] > 0, "late", "on time")
    ds = dml.write_dataset(tmp_path / "d.zarr", X, y, layout="hybrid", chunks=(250, 2))
    found = dml.profile(ds)
    with dask.config.set(scheduler="threads"):
        here = dml.profile(ds)
    for name in ("blocks", "class_counts", "outliers"):
        pd.testing.assert_frame_equal(getattr(found, name), getattr(here, name), check_exact=True)
    exact = ["count", "missing", "infinite", "mean", "variance", "min", "max"]
    pd.testing.assert_frame_equal(found.columns[exact], here.columns[exact], check_exact=True)
    assert (dml.compare(here, found).columns["verdict"] == "none").all()


def test_data_that_workers_hold_is_profiled_there(client):
    X = da.random.default_rng(0).normal(size=(4_000, 3), chunks=(1_000, 3)).persist()
    found = dml.profile(X)
    np.testing.assert_allclose(found.columns["mean"], X.mean(axis=0).compute(), rtol=1e-12)
    assert set(found.blocks.index.get_level_values("block")) == {0, 1, 2, 3}
