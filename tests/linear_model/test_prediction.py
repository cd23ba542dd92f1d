"""Rows whose columns are in several blocks are predicted like whole rows."""

from __future__ import annotations

import dask
import dask.array as da
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from dask.callbacks import Callback

import dask_dml as dml
from dask_dml.errors import DataError
from dask_dml.linear_model import (
    LinearSVC,
    LogisticRegression,
    PoissonRegressor,
    Ridge,
)

LOCAL = dml.Runtime(client="local")
N = 120
P = 7
RNG = np.random.default_rng(9)
X = np.where(RNG.random((N, P)) < 0.6, RNG.normal(size=(N, P)), 0.0)
NOISY = X @ RNG.normal(size=P) + RNG.logistic(size=N)
TWO = np.where(NOISY > 0.0, "late", "early")
THREE = np.digitize(NOISY, [-1.0, 1.0])
COUNT = RNG.poisson(np.exp(0.3 * NOISY)).astype(np.float64)
WEIGHT = RNG.uniform(0.5, 2.0, N)
IDS = np.arange(N) + 3

MODELS = {
    "two classes": (LogisticRegression(runtime=LOCAL), TWO),
    "three classes": (LogisticRegression(runtime=LOCAL), THREE),
    "support vectors": (LinearSVC(runtime=LOCAL), THREE),
    "ridge": (Ridge(runtime=LOCAL), NOISY),
    "counts": (PoissonRegressor(runtime=LOCAL), COUNT),
}
METHODS = ("decision_function", "predict", "predict_proba", "predict_log_proba")


@pytest.fixture(scope="module")
def fitted():
    models = {name: type(m)(**m.get_params()).fit(X, y) for name, (m, y) in MODELS.items()}
    return {name: (model, MODELS[name][1]) for name, model in models.items()}


def as_dense(values, chunks):
    return da.from_array(values, chunks=chunks)


def as_sparse(values, chunks):
    return da.from_array(values, chunks=chunks).map_blocks(
        scipy.sparse.csr_array, meta=scipy.sparse.csr_array((0, 0))
    )


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("storage", [as_dense, as_sparse])
@pytest.mark.parametrize("chunks", [(50, 3), (N, (1, 2, 4)), ((7, 100, 13), 1)], ids=str)
@pytest.mark.parametrize("name", MODELS)
def test_columns_in_chunks_are_predicted_as_whole_rows(fitted, name, chunks, storage):
    model, y = fitted[name]
    lazy = storage(X, chunks)
    for method in METHODS:
        if hasattr(model, method):
            found = getattr(model, method)(lazy)
            expected = getattr(model, method)(X)
            assert isinstance(found, da.Array)
            assert (found.shape, found.dtype) == (expected.shape, expected.dtype)
            assert found.chunks[0] == lazy.chunks[0]
            found = found.compute()
            if expected.dtype.kind == "f":
                np.testing.assert_allclose(found, expected, rtol=1e-12, atol=1e-12)
            else:
                np.testing.assert_array_equal(found, expected)
    for weight in (None, WEIGHT):
        found = float(model.score(lazy, y, weight))
        np.testing.assert_allclose(found, model.score(X, y, weight), rtol=1e-12)


def test_a_single_column_chunk_predicts_exactly_as_its_blocks_do(fitted):
    model, _ = fitted["three classes"]
    found = model.predict_proba(as_dense(X, (50, P))).compute()
    blocks = [model.predict_proba(X[start : start + 50]) for start in range(0, N, 50)]
    np.testing.assert_array_equal(found, np.concatenate(blocks))


class Results(Callback):
    """Records the shapes of all results of tasks."""

    def __init__(self):
        self.shapes = set()

    def _posttask(self, key, result, *_):
        self.shapes.add(getattr(result, "shape", None))


@pytest.mark.parametrize("storage", [as_dense, as_sparse])
def test_only_scores_travel_between_tasks(fitted, storage):
    """No block of X is the result of a task, however Dask fuses the tasks."""
    model, _ = fitted["three classes"]
    rows = da.from_array(X, chunks=(40, P)).map_blocks(np.copy)  # so that there are blocks of rows
    (optimized,) = dask.optimize(model.predict(storage(X, (40, 2))))
    with Results() as results:
        optimized.compute(scheduler="sync", optimize_graph=False)
    assert results.shapes == {(40, 3), (40,), (N,)}
    graph = dict(optimized.__dask_graph__())
    adding = [task for task in graph.values() if len(task.dependencies) > 1]
    assert [len(task.dependencies) for task in adding] == [4, 4, 4]
    with Results() as results:
        rows.compute(scheduler="sync")
    assert (40, P) in results.shapes


DATASETS = {
    "horizontal": ("horizontal", X, (40, P)),
    "vertical": ("vertical", X, (N, 3)),
    "hybrid": ("hybrid", X, (40, 3)),
    "float32": ("hybrid", X.astype(np.float32), (40, 3)),
    "sparse": ("horizontal", scipy.sparse.csr_array(X), (40, P)),
}


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("name", DATASETS)
def test_datasets_of_all_layouts_are_predicted(fitted, tmp_path, name):
    model, y = fitted["two classes"]
    layout, values, chunks = DATASETS[name]
    dml.write_dataset(tmp_path / "d.zarr", values, y, layout=layout, chunks=chunks)
    dataset = dml.open_dataset(tmp_path / "d.zarr")
    found = model.predict_proba(dataset)
    np.testing.assert_allclose(found.compute(), model.predict_proba(values), rtol=1e-12)
    np.testing.assert_array_equal(
        model.predict(tmp_path / "d.zarr").compute(), model.predict(values)
    )
    assert float(model.score(dataset)) == model.score(values, y)


@pytest.fixture(scope="module")
def owned(tmp_path_factory):
    """Three owners with float32 numbers, sparse rows and categories, each in another order."""
    folder = tmp_path_factory.mktemp("owned")
    rows = RNG.permutation(N)
    table = pd.DataFrame({"a": RNG.normal(size=N), "g": RNG.choice(["x", "y", "z"], N), "id": IDS})
    dml.write_dataset(folder / "bank.zarr", X.astype(np.float32), ids=IDS, chunks=(50, -1), y=None)
    dml.write_dataset(
        folder / "shop.zarr", scipy.sparse.csr_array(X[rows]), TWO[rows], ids=IDS[rows],
        sample_weight=WEIGHT[rows], chunks=(50, -1),
    )  # fmt: skip
    dml.ingest(table, folder / "clinic.zarr", ids="id", categorical=["g"])
    return dml.open_dataset(
        [folder / f"{name}.zarr" for name in ("bank", "shop", "clinic")], join="id"
    )


@pytest.mark.slow
def test_federated_rows_of_all_storages_are_predicted(owned):
    assert [owner.dataset.storage for owner in owned.owners] == ["dense", "sparse", "categorical"]
    joined = np.hstack([_dense(part) for part in owned.parts])
    y = owned.y.compute()
    weight = owned.sample_weight.compute()
    model = LogisticRegression(runtime=LOCAL).fit(owned)
    found = model.predict_proba(owned)
    assert isinstance(found, da.Array)
    frame = pd.DataFrame(joined, columns=model.feature_names_in_)
    expected = model.predict_proba(frame)
    np.testing.assert_allclose(found.compute(), expected, rtol=1e-12)
    np.testing.assert_allclose(float(model.score(owned)), model.score(frame, y, weight), rtol=1e-12)


def _dense(part):
    blocks = [block.compute() for block in part.to_delayed().ravel()]
    return np.vstack([b if isinstance(b, np.ndarray) else b.toarray() for b in blocks])


def test_other_columns_than_those_of_the_fit_are_refused(owned, fitted, tmp_path):
    model = LogisticRegression(runtime=LOCAL).fit(owned)
    with pytest.raises(DataError, match=r"X has 7 features, but LogisticRegression is expecting"):
        model.predict(as_dense(X, (50, 3)))
    with pytest.raises(DataError, match=r"X has \d+ features, but Ridge is expecting 7 features"):
        fitted["ridge"][0].predict(owned)
    names = list(owned.feature_names)
    named = dml.write_dataset(
        tmp_path / "d.zarr",
        RNG.normal(size=(4, len(names))),
        np.arange(4),
        feature_names=[*names[:-1], "other"],
    )
    with pytest.raises(DataError, match=f"column {len(names) - 1} of .* is 'other', and that of"):
        model.predict(named)


def test_parties_in_another_order_than_that_of_the_fit_are_refused(tmp_path):
    for owner, start in (("bank", 0), ("shop", 3)):
        y = TWO if owner == "bank" else None
        dml.write_dataset(tmp_path / f"{owner}.zarr", X[:, start : start + 3], y, ids=IDS)
    stores = [tmp_path / "bank.zarr", tmp_path / "shop.zarr"]
    model = LogisticRegression(runtime=LOCAL).fit(dml.open_dataset(stores, join="id"))
    with pytest.raises(DataError, match=r"'shop' has columns 0 to 2 of .*, and had 3 to 5 in the"):
        model.predict(dml.open_dataset(stores[::-1], join="id"))
    # Stores of other names are of owners that the fit does not know.
    for store in stores:
        store.rename(store.with_name(f"new-{store.name}"))
    renamed = [store.with_name(f"new-{store.name}") for store in stores]
    found = model.predict(dml.open_dataset(renamed, join="id"))
    np.testing.assert_array_equal(found.compute(), model.predict(X[:, :6]))


@pytest.mark.parametrize("storage", [as_dense, as_sparse])
def test_errors_name_the_row_and_the_columns_of_values_that_are_not_finite(fitted, storage):
    model, _ = fitted["two classes"]
    for bad in (np.nan, np.inf):
        values = X.copy()
        values[57, 4] = bad
        with pytest.raises(DataError, match=r"in 'x4', first at row 7 of its block: fill"):
            model.predict(storage(values, (50, 3))).compute()
        with pytest.raises(DataError, match=r"first at row 7 of its block: fill in"):
            model.predict(storage(values, (50, P))).compute()


def test_errors_name_the_row_of_scores_that_overflow():
    model = Ridge(runtime=LOCAL).fit(X, NOISY)
    model.coef_ = np.ones(P)
    values = np.zeros((4, P))
    values[2, [0, 6]] = 1.5e308
    with pytest.raises(DataError, match=r"first at row 2 of its block: fill in"):
        model.predict(as_dense(values, (4, 3))).compute()


def test_rows_of_unknown_number_are_predicted(fitted):
    model, _ = fitted["ridge"]
    lazy = as_dense(X, ((1, 100, 19), (6, 1)))
    some = lazy[lazy[:, 0] > 0.0]
    assert np.isnan(some.shape[0])
    np.testing.assert_allclose(
        model.predict(some).compute(), model.predict(X[X[:, 0] > 0.0]), rtol=1e-12
    )


@pytest.mark.parametrize("chunks", [None, (40, P)])
def test_a_prediction_that_overflows_does_not_score_well(fitted, chunks):
    model, _ = fitted["counts"]
    with_outlier = X.copy()
    with_outlier[0] = 1e5 * model.coef_
    rows = with_outlier if chunks is None else da.from_array(with_outlier, chunks)
    with np.errstate(all="ignore"), dask.config.set(scheduler="sync"):
        assert np.isnan(model.score(rows, COUNT))
