"""A store keeps the raw table: `to_frame` gives it back, and `TableVectorizer` takes it."""

import json
from decimal import Decimal

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import zarr
from pandas.testing import assert_frame_equal
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import CorruptChunkError, DataError, IncompatibleError, IngestError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression
from dask_dml.metrics import evaluate
from dask_dml.model_selection import GridSearchCV, train_test_split
from dask_dml.preprocessing import TableVectorizer

pytestmark = pytest.mark.filterwarnings("ignore::dask_dml.errors.DataWarning")
N_ROWS = 600


def make_orders(n_rows=N_ROWS, seed=0):
    rng = np.random.default_rng(seed)

    def with_blanks(values, dtype=None):
        return pd.Series(values, dtype=dtype).mask(rng.random(n_rows) < 0.1)

    amount = rng.normal(size=n_rows)
    shop = rng.integers(0, 300, n_rows)
    times = pd.Timestamp("2023-01-01") + pd.to_timedelta(rng.integers(0, 9_000, n_rows), "h")
    words = rng.choice(["late", "fine", "box", "größe", "red", "torn", "gift"], (n_rows, 6))
    return pd.DataFrame(
        {
            "order": [f"o-{seed}-{i}" for i in range(n_rows)],
            "placed": with_blanks(times.tz_localize("UTC").tz_convert("Europe/Berlin")),
            "returned": np.where(amount + shop % 2 + rng.normal(size=n_rows) > 0, "yes", "no"),
            "amount": with_blanks(amount),
            "town": with_blanks(rng.choice(["Ulm", "Kiel", "missing"], n_rows)),
            "shop": [f"s{number}" for number in shop],
            "items": rng.integers(1, 5, n_rows, np.int16),
            "age": with_blanks(rng.integers(18, 80, n_rows), "Int64"),
            "is_gift": rng.random(n_rows) < 0.5,
            "is_member": with_blanks(rng.random(n_rows) < 0.5, "boolean"),
            "size": pd.Categorical(rng.choice(["S", "L"], n_rows), ["S", "M", "L"], ordered=True),
            "card": with_blanks(2**60 + rng.integers(0, 4, n_rows), "Int64"),
            "wait": with_blanks(pd.to_timedelta(rng.integers(0, 99, n_rows), "min")),
            "note": with_blanks(list(map(" ".join, words))),
            "code": rng.choice(["a", "", " "], n_rows),
        }
    )


@pytest.fixture(scope="module")
def orders():
    return make_orders()


@pytest.fixture(scope="module")
def dataset(orders, tmp_path_factory):
    return dml.ingest(orders, tmp_path_factory.mktemp("raw") / "o.zarr", "returned", chunks=250)


def assert_holds(dataset, expected):
    lazy = dataset.to_frame()
    assert_frame_equal(lazy.compute(), expected.reset_index(drop=True), check_exact=True)
    assert list(map(str, lazy.dtypes)) == list(map(str, expected.dtypes))


def test_the_table_comes_back(dataset, orders):
    assert_holds(dml.open_dataset(dataset.url), orders)
    assert dataset.unencoded_columns == ["order", "placed", "wait", "note"]
    assert list(dataset.categories) == ["town", "shop", "size", "code"]


def test_files_come_back_as_read_frame_reads_them(orders, tmp_path):
    orders.to_csv(tmp_path / "o.csv", index=False, sep=";", decimal=",")
    orders.to_parquet(tmp_path / "o.parquet")
    for path in (tmp_path / "o.csv", tmp_path / "o.parquet"):
        stored = dml.ingest(path, MemoryStore(), "returned").to_frame().compute()
        assert_frame_equal(stored, dml.read_frame(path).compute(), check_categorical=False)


def test_a_dask_frame_comes_back_with_its_ids_and_weights(orders):
    table = dd.from_pandas(orders, npartitions=7)
    stored = dml.ingest(table, MemoryStore(), "returned", ids="order", sample_weight="items")
    assert_holds(stored, table.compute())


def test_a_polars_frame_comes_back(orders):
    polars = pytest.importorskip("polars")
    stored = dml.ingest(polars.from_pandas(orders), MemoryStore(), "returned").to_frame().compute()
    assert_frame_equal(stored.astype(orders.dtypes), orders)


def test_long_integers_are_not_rounded():
    table = pd.DataFrame(
        {
            "signed": [-(2**53) - 1, 0],
            "unsigned": np.array([2**64 - 1, 0], np.uint64),
            "short": [2**24 + 1, 0],
            "decimal": [Decimal(10**25 + 1), Decimal(0)],
            "y": [0, 1],
        }
    )
    stored = dml.ingest(table, MemoryStore(), "y", dtype="float32")
    assert_holds(stored, table.astype({"decimal": "str"}))
    assert stored.X.shape == (2, 4)


def test_selections_keep_all_columns(dataset, orders):
    rows = np.random.default_rng(0).permutation(N_ROWS)[:400]
    assert_holds(dataset[rows], orders.iloc[rows])
    columns = ["note", "town", "card"]
    assert_holds(dataset[rows].select(columns), orders.iloc[rows][[*columns, "returned"]])
    assert_holds(dataset.select(["placed"]), orders[["placed", "returned"]])
    for part in train_test_split(dataset, random_state=0):
        names = part.to_frame()["order"].compute()
        assert_holds(part, orders.set_index("order").loc[names].reset_index())


@pytest.mark.parametrize(
    ("layout", "chunks"), [("horizontal", 170), ("vertical", "auto"), ("hybrid", (99, 2))]
)
def test_repartition_keeps_all_columns(dataset, orders, layout, chunks):
    assert_holds(dataset.repartition(MemoryStore(), layout, chunks), orders)


def test_a_split_takes_the_name_of_a_column(dataset):
    train, test = train_test_split(dataset, groups="shop", random_state=0)
    assert set(train.to_frame()["shop"].compute()).isdisjoint(test.to_frame()["shop"].compute())


def test_a_table_of_only_text_is_stored(orders):
    table = orders[["note", "returned"]]
    stored = dml.ingest(table, MemoryStore(), "returned", chunks=250)
    assert_holds(stored[::2], table[::2])
    assert_holds(stored.repartition(MemoryStore(), "horizontal", 400), table)


def test_joined_stores_keep_all_columns(orders, tmp_path):
    # The last store is so short that its notes become categories.
    paths = [tmp_path / name for name in ("a", "b", "c", "d")]
    dml.ingest(orders[:595], paths[0], "returned")
    dml.ingest(orders[595:], paths[1], "returned")
    assert_holds(dml.open_dataset(paths[:2], join="rows")[::-1], orders[::-1])

    left = ["order", "placed", "returned", "town"]
    dml.ingest(orders[left], paths[2], "returned", ids="order")
    dml.ingest(orders[["order", "note", "age"]][::-1], paths[3], ids="order")
    assert_holds(dml.open_dataset(paths[2:], join="id"), orders[[*left, "note", "age"]])
    with pytest.raises(IncompatibleError, match="must stay with their parties"):
        dml.open_dataset(paths[2:], join="id", owners=["bank", "shop"]).to_frame()


@pytest.mark.parametrize("convert", [np.asarray, scipy.sparse.csr_array])
def test_written_arrays_become_a_frame(convert):
    X = np.eye(3)
    frame = dml.write_dataset(MemoryStore(), convert(X), ["a", "b", "a"], chunks=2).to_frame()
    assert list(frame.columns) == ["x0", "x1", "x2", "y"]
    assert frame.compute().to_numpy().tolist() == [[1, 0, 0, "a"], [0, 1, 0, "b"], [0, 0, 1, "a"]]


def test_zarr_alone_reads_dates_and_text(dataset, orders):
    root = zarr.open_group(dataset.url, mode="r")
    manifest = root.attrs["dask_dml"]
    arrays = root[manifest["version"]] if "version" in manifest else root

    def read(name):
        column = arrays[manifest["table"]["paths"][name]]
        codes = column["codes"][:]
        (n_rows,) = column["codes"].chunks
        starts = np.arange(len(codes)) // n_rows * n_rows
        values = pd.Series(column["values"][:][starts + codes].tolist())
        return values.astype(manifest["table"]["dtypes"][name]).mask(codes < 0)

    for name in ("note", "placed", "card"):
        assert read(name).equals(orders[name])
    assert manifest["format"] == 3


def test_a_store_without_dates_or_text_keeps_the_old_format(orders):
    store = MemoryStore()
    dml.ingest(orders[["amount", "town", "returned"]], store, "returned")
    assert zarr.open_group(store).attrs["dask_dml"]["format"] == 2


def test_damaged_text_is_noticed(orders, tmp_path):
    stored = dml.ingest(orders, tmp_path / "o.zarr", "returned")
    (chunk,) = tmp_path.glob("o.zarr/**/columns/0/values/c/0")
    chunk.write_bytes(chunk.read_bytes()[::-1])
    with pytest.raises(CorruptChunkError, match="columns/0/values"):
        stored.to_frame().compute()


def test_long_texts_make_short_chunks_and_a_small_manifest(tmp_path):
    table = pd.DataFrame({"text": [f"{i} {'word ' * 20_000}" for i in range(400)], "y": 1})
    stored = dml.ingest(table, tmp_path / "t.zarr", "y")
    assert len(stored.grid.row_chunks) > 1
    assert len(json.dumps(zarr.open_group(stored.url).attrs.asdict())) < 2_000


def test_nested_columns_are_named():
    table = pd.DataFrame({"tags": [["a"], []], "x": [1.0, 2.0], "y": [0, 1]})
    with pytest.raises(IngestError, match=r"'tags'.*lists.*drop=\['tags'\]"):
        dml.ingest(table, MemoryStore(), "y")


@pytest.mark.parametrize(
    "use",
    [
        lambda dataset: dataset.X,
        lambda dataset: dataset[:9].X,
        lambda dataset: dataset.sample,
        LogisticRegression().fit,
        HistGradientBoostingClassifier().fit,
        SimpleImputer().fit,
    ],
)
def test_dates_and_text_are_never_ignored(dataset, use):
    with pytest.raises(DataError, match=r"'order', 'placed'.*TableVectorizer.*select"):
        use(dataset)


def test_a_model_takes_selected_columns(dataset):
    selected = dataset.select(["items", "town"])
    model = LogisticRegression().fit(selected)
    assert model.score(dataset) == model.score(selected)


def test_a_profile_has_dates_and_text(dataset, orders):
    assert set(orders) <= {name.split("=")[0] for name in dml.profile(dataset).columns.index}


@pytest.mark.parametrize("for_trees", [False, True])
def test_a_pipeline_treats_a_dataset_like_its_frame(orders, for_trees, tmp_path):
    stored = dml.ingest(orders, tmp_path / "o.zarr", "returned", sample_weight="items", chunks=250)
    last = HistGradientBoostingClassifier(max_iter=3) if for_trees else LogisticRegression(tol=1e-9)
    model = make_pipeline(TableVectorizer(for_trees=for_trees), last)
    X = orders.drop(columns=["returned", "items"])
    y = orders["returned"]
    weights = {f"{step}__sample_weight": orders["items"] for step in model.named_steps}
    expected = clone(model).fit(X, y, **weights)

    model.fit(stored)

    assert_frame_equal(model[0].describe(), expected[0].describe())
    assert "target" in set(model[0].describe()["became"])
    dml.save(model, tmp_path / "model")
    model = dml.load_model(tmp_path / "model")
    for rows in (stored, stored.url, X):
        np.testing.assert_allclose(model.predict_proba(rows), expected.predict_proba(X), atol=1e-5)
    assert isinstance(model.predict(stored), da.Array)
    assert model.score(stored) == pytest.approx(expected.score(X, y, orders["items"]))
    assert evaluate(model, stored)["accuracy"] == pytest.approx(model.score(stored))


def test_a_search_splits_dates_and_text_too(dataset, orders):
    model = make_pipeline(TableVectorizer(), LogisticRegression(tol=1e-9))
    search = GridSearchCV(model, {"logisticregression__C": [0.1, 1]}, cv=2, scoring="neg_log_loss")
    expected = clone(search).fit(orders.drop(columns="returned"), orders["returned"])
    scores = search.fit(dataset).cv_results_["mean_test_score"]
    np.testing.assert_allclose(scores, expected.cv_results_["mean_test_score"], rtol=1e-4)
