from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

import dask_dml as dml
from dask_dml.linear_model import LinearRegression, LogisticRegression

LABELS = np.array(["early", "late", "on time"], dtype=object)


@pytest.fixture(scope="session")
def data():
    """Features, labels of two classes, labels of three, a number, ids."""
    rng = np.random.default_rng(0)
    X = pd.DataFrame(rng.normal(size=(600, 4)), columns=list("abcd"))
    score = X.to_numpy() @ [1.0, -2.0, 0.5, 0.0]
    late = np.where(score + rng.logistic(size=600) > 0, "late", "on time")
    three = LABELS[np.digitize(score + rng.normal(size=600), [-1.0, 1.0])]
    return X, late, three, 3.0 + score + rng.normal(size=600), np.arange(1000, 1600)


@pytest.fixture(scope="session")
def stores(data, tmp_path_factory):
    """Datasets and the models fitted on them, by the kind of target."""
    folder = tmp_path_factory.mktemp("stores")
    X, late, three, number, ids = data
    weight = np.random.default_rng(1).uniform(0.5, 2.0, 600)
    dml.write_dataset(folder / "two.zarr", X, late, ids=ids, target="punctual", chunks=150)
    dml.write_dataset(folder / "three.zarr", X, three, chunks=150)
    dml.write_dataset(folder / "number.zarr", X, number, sample_weight=weight, chunks=150)
    for name, model in (
        ("two", LogisticRegression()),
        ("three", LogisticRegression()),
        ("number", LinearRegression()),
    ):
        model.fit(folder / f"{name}.zarr").save(folder / f"{name}-model.zarr")
    return folder
