"""Boosted trees on the columns of parties, in one process. The oracle is the joined table."""

from unittest import mock

import numpy as np
import pytest
import scipy.sparse
import zarr
from sklearn.base import clone
from support.tree_parties import COLUMNS, assert_same_trees, join, make_customers, write_stores

import dask_dml as dml
from dask_dml.callbacks import RoundEnded
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
    _party_bins,
)
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.linear_model import LogisticRegression
from dask_dml.metrics import evaluate
from dask_dml.model_selection import cross_val_score, train_test_split

pytestmark = pytest.mark.filterwarnings("ignore:.*discloses the target")

CUSTOMERS = make_customers()
NEW = make_customers(300, seed=1).replace({"plan": {"c": "unseen"}})
TWO = {party: COLUMNS[party] for party in ("bank", "shop")}


def make_model(target, **options):
    kind = HistGradientBoostingRegressor if target == "amount" else HistGradientBoostingClassifier
    return kind(**{"max_iter": 4, "max_leaf_nodes": 12} | options)


def fit_both(stores, model):
    fitted = clone(model).fit(join(stores))
    assert_same_trees(fitted, model.fit(join(stores, has_owners=False)))
    return fitted


def list_matched(table, dataset):
    return table.set_index("id").loc[dataset.ids.compute()]


@pytest.fixture(scope="module")
def stores(tmp_path_factory):
    return write_stores(tmp_path_factory.mktemp("parties"), CUSTOMERS, "label")


@pytest.fixture(scope="module")
def new_stores(tmp_path_factory):
    return write_stores(tmp_path_factory.mktemp("new"), NEW, "label", chunks=100)


@pytest.fixture(scope="module")
def model(stores):
    return fit_both(stores, make_model("label", max_iter=10))


def huber(y, raw):
    return np.clip(raw - y, -1.0, 1.0), np.ones(len(y))


@pytest.mark.parametrize(
    ("target", "weight", "options"),
    [
        ("grade", "weight", {"class_weight": "balanced", "subsample": 0.7}),
        ("amount", None, {"monotonic_cst": {"income": 1, "spent": -1}, "min_samples_leaf": 1}),
        ("amount", "weight", {"loss": "quantile", "quantile": 0.8}),
        ("amount", None, {"loss": huber, "max_features": 0.5, "max_thresholds": 2}),
        ("label", None, {"interaction_cst": "pairwise", "categorical_features": ["age"]}),
        ("label", None, {"early_stopping": True, "scoring": "accuracy", "refit": True}),
    ],
)
def test_the_trees_are_those_of_the_joined_table(tmp_path, target, weight, options):
    fit_both(write_stores(tmp_path, CUSTOMERS, target, TWO, weight), make_model(target, **options))


def test_gradients_of_very_different_sizes_give_the_same_trees(tmp_path):
    table = CUSTOMERS.assign(weight=np.where(CUSTOMERS["id"] % 500, 1.0, 1e7))
    fit_both(write_stores(tmp_path, table, "amount", TWO, "weight"), make_model("amount"))


@pytest.mark.parametrize("at_bank", [[], ["constant"]])
def test_a_party_needs_no_useful_column(tmp_path, at_bank):
    columns = {"bank": at_bank, "shop": COLUMNS["shop"], "clinic": ["other"]}
    stores = write_stores(tmp_path, CUSTOMERS.assign(constant=1.5, other=0.0), "label", columns)
    model = fit_both(stores, make_model("label"))
    assert model.score(join(stores)) == model.score(join(stores, has_owners=False))


def test_regions_find_the_thresholds_of_all_their_rows(tmp_path):
    halves = {"north_": CUSTOMERS[:900], "south_": CUSTOMERS[900:]}
    regions = [write_stores(tmp_path, halves[name], "grade", TWO, prefix=name) for name in halves]
    owned, pooled = (
        dml.open_dataset([join(each, has_owners) for each in regions], join="rows")
        for has_owners in (True, False)
    )
    model = make_model("grade").fit(owned)
    assert_same_trees(model, make_model("grade").fit(pooled))
    np.testing.assert_array_equal(model.predict_proba(owned), model.predict_proba(pooled))


@pytest.mark.parametrize("max_bins", [2, 16, 255])
@pytest.mark.parametrize("as_stored", [np.asarray, scipy.sparse.csr_array])
def test_thresholds_from_counts_are_exact(tmp_path, monkeypatch, max_bins, as_stored):
    monkeypatch.setattr("dask_dml.ensemble._binning._SAMPLE_ROWS", 2000)
    monkeypatch.setattr("dask_dml.ensemble._binning._MIN_SPARSE_SAMPLE_ROWS", 2000)
    rng = np.random.default_rng(max_bins)
    n = 3000
    normal = rng.normal(size=n)
    columns = [
        normal.round(2),
        np.where(rng.random(n) < 0.4, 7.0, normal),
        np.where(rng.random(n) < 0.95, -0.0, normal),
        np.where(rng.random(n) < 0.5, np.nan, 1e9 + rng.integers(900, size=n)),
        rng.zipf(1.3, n).astype(float),
        rng.choice([-np.inf, np.inf, 5e-324, 1e308, np.nan], n),
        np.full(n, np.nan),
        np.where(np.arange(n) < 5, 1.0, 2.0),
    ]
    X = np.column_stack(columns)
    stores = {"bank": tmp_path / "bank.zarr", "shop": tmp_path / "shop.zarr"}
    dml.write_dataset(stores["bank"], normal[:, None], normal, ids=np.arange(n), chunks=(700, -1))
    dml.write_dataset(stores["shop"], as_stored(X), None, ids=np.arange(n))
    model = make_model("amount", max_bins=max_bins, max_iter=2)
    pooled = clone(model).fit(np.column_stack([normal, X]), normal)
    with mock.patch.object(_party_bins, "CountInRanges", wraps=_party_bins.CountInRanges) as query:
        assert_same_trees(model.fit(join(stores)), pooled)
    assert query.call_count <= 16
    np.testing.assert_array_equal(model.predict(join(stores)), pooled.predict(np.c_[normal, X]))


def test_a_split_of_the_stores_stops_early(stores):
    models = []
    for has_owners in (True, False):
        train, test = train_test_split(join(stores, has_owners), random_state=0)
        model = make_model("label", max_iter=30, learning_rate=1.0, n_iter_no_change=2)
        models.append(model.fit(train, X_val=test))
    assert models[0].n_iter_ < 28
    assert_same_trees(*models)


def test_a_fit_resumes_from_its_checkpoint_and_starts_warm(stores, model, tmp_path):
    def interrupt(event):
        if isinstance(event, RoundEnded) and event.round == 4:
            raise KeyboardInterrupt

    resumed = clone(model).set_params(checkpoint=tmp_path, max_iter=7, callbacks=[interrupt])
    with pytest.raises(KeyboardInterrupt):
        resumed.fit(join(stores))
    resumed.set_params(callbacks=()).fit(join(stores))
    assert "resumed" in " ".join(resumed.faults_["kind"])
    resumed.set_params(warm_start=True, checkpoint=None, max_iter=10).fit(join(stores))
    assert_same_trees(resumed, model)


def test_the_disclosure_is_told_once(stores):
    with pytest.warns(DataWarning, match="discloses the target to all of 'bank', 'shop'") as given:
        cross_val_score(make_model("label", max_iter=1), join(stores), cv=2)
    assert len(given) == 1


def test_new_stores_are_predicted_like_their_raw_rows(model, new_stores, tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._data.collections.chunking.choose_part_bytes", lambda *_: 999)
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    new = join(new_stores)
    rows = list_matched(NEW, new)
    probabilities = loaded.predict_proba(new)
    assert probabilities.chunks[0] == new.grid.row_chunks
    np.testing.assert_array_equal(probabilities, loaded.predict_proba(rows))
    np.testing.assert_array_equal(loaded.predict(new), loaded.predict(rows))
    assert loaded.score(new) == loaded.score(rows, rows["label"])
    expected = evaluate(loaded, rows, "label", pos_label="yes")
    assert evaluate(loaded, new, pos_label="yes") == pytest.approx(expected)


def test_a_forest_of_the_pooled_table_predicts_at_the_parties(stores, new_stores):
    forest = RandomForestClassifier(n_estimators=2, max_depth=4).fit(join(stores, has_owners=False))
    rows = list_matched(NEW, join(new_stores))
    np.testing.assert_array_equal(
        forest.predict_proba(join(new_stores)), forest.predict_proba(rows)
    )


@pytest.mark.parametrize(
    ("parties", "message"),
    [
        (
            ["bank", "shop"],
            "not joined with a store of 'clinic': join the stores of 'bank', 'shop'",
        ),
        (["shop", "bank", "clinic"], "party 'shop' has columns 0 .* in the order of the fit"),
    ],
)
def test_other_parties_than_in_the_fit_are_named(model, new_stores, parties, message):
    with pytest.raises(DataError, match=message):
        model.predict(join({party: new_stores[party] for party in parties}))


@pytest.mark.parametrize("owners", [None, ["bank", "shop"]])
@pytest.mark.parametrize("estimator", [make_model("label"), LogisticRegression()])
def test_swapped_stores_whose_columns_look_alike_are_noticed(tmp_path, estimator, owners):
    X = np.random.default_rng(0).normal(size=(200, 4))
    y = X[:, 0] > X[:, 3]

    def write(first, second, target=None):
        paths = [tmp_path / f"{name}.zarr" for name in (first, second)]
        dml.write_dataset(paths[0], X[:, :2], target, ids=np.arange(200))
        dml.write_dataset(paths[1], X[:, 2:], None, ids=np.arange(200))
        return paths

    def predict(paths):
        return np.asarray(model.predict(dml.open_dataset(paths, join="id", owners=owners)))

    dataset = dml.open_dataset(write("loans_may", "sales_may", y), join="id", owners=owners)
    clone(estimator).fit(dataset).save(tmp_path / "model.zarr")
    model = dml.load_model(tmp_path / "model.zarr")
    for paths in (write("loans_june", "sales_june"), write("first", "second", y)):
        np.testing.assert_array_equal(predict(paths), model.predict(dataset))
        with pytest.raises(DataError, match=r"a store of party '.*in the order of the fit"):
            predict(paths[::-1])
    uploads = write("one", "another")
    with pytest.raises(DataError, match="put these names in their paths, or pass them as owners"):
        model.predict(dml.open_dataset(uploads, join="id"))
    names = list(model.owner_columns_)
    declared = dml.open_dataset(uploads, join="id", owners=names)
    renamed = dml.open_dataset(write(*(f"new/{name}" for name in names)), join="id")
    for new in (declared, renamed):
        np.testing.assert_array_equal(model.predict(new), model.predict(dataset))


@pytest.mark.parametrize(
    ("call", "name"),
    [
        (lambda ds: make_model("label").fit(ds, offset=np.zeros(ds.n_rows)), "offset"),
        (lambda ds: make_model("label", early_stopping=True, scoring=len).fit(ds), "scoring"),
        (lambda ds: RandomForestClassifier().fit(ds), "RandomForestClassifier.*use HistGradient"),
    ],
)
def test_what_needs_rows_is_refused_before_any_is_read(stores, monkeypatch, call, name):
    dataset = join(stores)
    monkeypatch.setattr(dml.Runtime, "executor", None)
    with pytest.raises(IncompatibleError, match=name):
        call(dataset)


def save_slices(model, folder):
    slices = {party: folder / f"{party}.zarr" for party in COLUMNS}
    for party, store in slices.items():
        model.save(store, owner=party)
    return slices


def test_a_slice_has_only_its_own_thresholds_and_all_restore_the_model(model, new_stores, tmp_path):
    slices = save_slices(model, tmp_path)
    binner = model._ensemble.binner
    name_of_edge = np.repeat(model.feature_names_in_[binner.columns], np.diff(binner.starts))
    for party, store in slices.items():
        group = zarr.open_group(store)
        numbers = np.concatenate([array[...].ravel() for _, array in group.arrays()])
        text = str(dict(group.attrs))
        for name, other in ("income", "bank"), ("returns", "shop"), ("pulse", "clinic"):
            edges = binner.edges[(name_of_edge == name) & ~np.isnan(binner.edges)]
            assert set(np.isin(edges, numbers)) == {party == other}
            assert str(edges[0]) not in text
            assert (name in text) == (party == other)
        assert ("east" in text) == ("yes" in text) == (party == "bank")
        alone = dml.load_model(store)
        assert alone._repr_html_()
        with pytest.raises(IncompatibleError, match="cannot be exported"):
            dml.export(alone, tmp_path / "model.onnx")
        assert list(alone.feature_names_in_) == COLUMNS[party]
        with pytest.raises(IncompatibleError, match=f"slice of party '{party}'.*cannot predict"):
            alone.predict(NEW)

    whole = dml.load_model(list(slices.values())[::-1])
    assert_same_trees(whole, model)
    np.testing.assert_array_equal(whole.predict_proba(NEW), model.predict_proba(NEW))
    assert whole.score(join(new_stores)) == model.score(join(new_stores))


def test_a_missing_or_foreign_slice_is_named(model, stores, tmp_path):
    slices = save_slices(model, tmp_path)
    with pytest.raises(IncompatibleError, match=r"slice of party 'shop'.* is missing"):
        dml.load_model([slices["bank"], slices["clinic"]])
    make_model("label", max_iter=1).fit(join(stores)).save(slices["shop"], True, owner="shop")
    with pytest.raises(IncompatibleError, match=r"shop\.zarr hold slices of different fits"):
        dml.load_model(list(slices.values()))
