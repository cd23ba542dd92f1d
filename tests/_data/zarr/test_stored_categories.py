"""Categories are stored as codes in every layout, and the dense stores of old remain usable."""

from __future__ import annotations

import pickle

import dask
import numpy as np
import pandas as pd
import pytest
import zarr
from sklearn.linear_model import SGDClassifier
from sklearn.naive_bayes import GaussianNB
from sklearn.pipeline import make_pipeline
from support.old_stores import ingest_in_any_form
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml._data.blocks.block_source import merge_column_blocks
from dask_dml._data.inputs.rows import open_rows
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import matrix_nbytes
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import StandardScaler
from dask_dml.wrappers import Incremental, ParallelPostFit

N = 240
ENCODED = ["arm", "town", "sex"]
LAYOUTS = {"horizontal": (100, -1), "vertical": (-1, 2), "hybrid": (70, 1)}


def make_table():
    rng = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "arm": rng.choice(["a", "b", "c"], N),
            "age": rng.normal(size=N),
            "kg": rng.normal(size=N),
            "town": rng.choice([f"t{i:02}" for i in range(30)], N),
            "cm": rng.normal(size=N),
            "sex": rng.choice(["f", "m"], N),
            "id": np.arange(N),
        }
    )
    return table.assign(ill=rng.logistic(size=N) < table["age"] + (table["arm"] == "a"))


TABLE = make_table()
DUMMIES = pd.get_dummies(TABLE.drop(columns=["id", "ill"]), prefix_sep="=", dtype=float)
PARTS = TABLE[["id", "arm", "age", "kg", "ill"]], TABLE[["id", "town", "cm", "sex"]]


def ingest(table=TABLE, form="categorical", layout="horizontal", store=None):
    options = {form: [name for name in ENCODED if name in table], "chunks": LAYOUTS[layout]}
    target = "ill" if "ill" in table else None
    store = store or MemoryStore()
    return ingest_in_any_form(table, store, target, ids="id", layout=layout, **options)


def join(folder, tables, forms, how, owners=None):
    stores = [folder / f"{i}-{form}.zarr" for i, form in enumerate(forms)]
    for table, form, store in zip(tables, forms, stores, strict=True):
        if not store.exists():
            ingest(table, form, store=store)
    return dml.open_dataset(stores, join=how, owners=owners)


def fit(dataset):
    return LogisticRegression(tol=1e-10).fit(dataset)


@pytest.fixture(scope="module")
def expected():
    return LogisticRegression(tol=1e-10).fit(DUMMIES, TABLE["ill"]).predict_proba(DUMMIES)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_stores_codes_that_zarr_alone_can_read(tmp_path, layout):
    ingest(layout=layout, store=tmp_path / "d.zarr")
    group = zarr.open_group(tmp_path / "d.zarr", mode="r")
    categories = group.attrs["dask_dml"]["features"]["categories"]
    # Earlier versions refuse this format, and would misread blocks of columns.
    assert (group.attrs["dask_dml"]["format"] == 3) == (layout != "horizontal")
    np.testing.assert_array_equal(group["X/numbers"][:], TABLE[["age", "kg", "cm"]])
    for name, codes in zip(ENCODED, group["X/codes"][:].T, strict=True):
        np.testing.assert_array_equal(np.take(categories[name], codes), TABLE[name])


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("layout", ["vertical", "horizontal", "hybrid"])
def test_the_features_act_like_a_dense_array(layout):
    X = pickle.loads(pickle.dumps(ingest(layout=layout).X))  # noqa: S301
    uses = [lambda X: X, lambda X: X[:2], lambda X: X[:, -1], lambda X: X[5:, 2:9], lambda X: X * 2]
    for use in (*uses, lambda X: X == 1, lambda X: X.astype(np.float32)):
        np.testing.assert_array_equal(use(X).compute(), use(DUMMIES.to_numpy()), strict=True)
    np.testing.assert_array_equal(X.rechunk((50, 5)).compute(), DUMMIES)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("first", "second"),
    [("horizontal", "vertical"), ("vertical", "hybrid"), ("hybrid", "horizontal")],
)
def test_a_copy_in_another_layout_gives_the_same_models(first, second, expected):
    dataset = ingest(layout=first).repartition(MemoryStore(), second, LAYOUTS[second])
    np.testing.assert_array_equal(dataset.X.compute(), DUMMIES)
    np.testing.assert_array_equal(dataset.sample.X.toarray(), DUMMIES)
    blocks = dask.compute(*dataset.X.to_delayed().ravel())
    assert dataset.column_block_nbytes == pytest.approx(list(map(matrix_nbytes, blocks)))
    assert isinstance(dataset[np.arange(9)].X.to_delayed()[0, 0].compute(), CategoricalBlock)
    np.testing.assert_allclose(fit(dataset).predict_proba(dataset), expected, atol=1e-6)
    trees = HistGradientBoostingClassifier(max_iter=2).fit(dataset)
    assert trees.is_categorical_.tolist() == [False] * 3 + [True] * 3
    np.testing.assert_array_equal(trees.predict_proba(dataset), trees.predict_proba(TABLE))


def test_the_overview_counts_a_column_of_categories_once():
    table = pd.DataFrame({"user": np.arange(3_000).astype(str), "age": 1.0, "ill": True})
    dataset = dml.ingest(table, MemoryStore(), "ill", categorical=["user"])
    assert dataset.overview().advice == ()


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    "model",
    [
        LogisticRegression(),
        HistGradientBoostingClassifier(max_iter=2),
        make_pipeline(StandardScaler(), LogisticRegression()),
    ],
    ids=["linear", "trees", "scaled"],
)
def test_a_model_takes_stores_of_the_other_form(tmp_path, model):
    old = ingest(form="one_hot")
    new = ingest(layout="hybrid")
    joined = join(tmp_path, PARTS, ["categorical"] * 2, "id")
    for training in (old, new, joined):
        from_rows = model.fit(training).predict_proba(TABLE)
        for dataset in (old, new, joined):
            np.testing.assert_allclose(model.predict_proba(dataset), from_rows)


def test_a_model_that_has_only_the_names_of_its_features_takes_a_new_store(expected):
    model = fit(ingest(form="one_hot"))
    del model._raw_columns  # as in version 0.1
    np.testing.assert_allclose(model.predict_proba(ingest()), expected, atol=1e-6)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("forms", [("one_hot", "categorical"), ("categorical", "one_hot")], ids=str)
@pytest.mark.parametrize("how", ["id", "rows"])
def test_old_and_new_stores_of_parties_join(tmp_path, how, forms, expected):
    tables = PARTS if how == "id" else (TABLE[:120], TABLE[120:])
    model = fit(join(tmp_path, tables, forms, how, ["a", "b"]))
    swapped = join(tmp_path, tables, forms[::-1], how, ["a", "b"])
    np.testing.assert_allclose(model.predict_proba(swapped), expected, atol=1e-6)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("tables", [PARTS, (TABLE[["id", "ill"]], TABLE.drop(columns="ill"))])
def test_columns_that_may_be_pooled_are_not_expanded(tmp_path, tables):
    joined = join(tmp_path, tables, ["categorical"] * 2, "id")
    merged = merge_column_blocks(open_rows(joined).source(LogisticRegression()), is_recut=True)
    block = merged.loaders()[0]().X
    np.testing.assert_array_equal(block.toarray(), DUMMIES[joined.feature_names])
    scaled = StandardScaler().fit_transform(joined)
    assert isinstance(scaled.to_delayed()[0, 0].compute(), CategoricalBlock)
    trees = HistGradientBoostingClassifier(max_iter=2)
    pooled = trees.fit(ingest()).predict_proba(TABLE)
    np.testing.assert_allclose(trees.fit(joined).predict_proba(joined), pooled)


@pytest.mark.slow
def test_estimators_of_scikit_learn_get_what_they_can_take():
    dataset = ingest(layout="hybrid")
    theirs = GaussianNB().fit(DUMMIES, TABLE["ill"])
    wrapped = ParallelPostFit(GaussianNB()).fit(dataset)
    np.testing.assert_allclose(wrapped.predict_proba(dataset), theirs.predict_proba(DUMMIES))
    np.testing.assert_allclose(wrapped.predict_proba(TABLE), theirs.predict_proba(DUMMIES))
    np.testing.assert_allclose(Incremental(GaussianNB()).fit(dataset).theta_, theirs.theta_)
    searched = GridSearchCV(GaussianNB(), {}, cv=2).fit(dataset)
    np.testing.assert_allclose(searched.best_estimator_.theta_, theirs.theta_)
    assert Incremental(SGDClassifier()).fit(dataset).coef_.shape == (1, DUMMIES.shape[1])


@pytest.mark.slow
def test_a_report_on_raw_rows_does_not_group_them_by_their_target(tmp_path):
    table = TABLE.assign(ill=TABLE["ill"].map({True: "yes", False: "no"}))
    dml.write_report(fit(ingest(table)), tmp_path / "r.html", table, table["ill"], pos_label="yes")
    assert '["ill = ' not in (tmp_path / "r.html").read_text(encoding="utf-8")
