"""Appending rows gives the dataset that one write of all rows would, and changes nothing stored."""

import errno
import pickle
import shutil
from pathlib import Path

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from distributed import Client
from pandas.testing import assert_frame_equal
from sklearn.metrics import log_loss
from sklearn.pipeline import make_pipeline
from support.commands import call, call_json
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.errors import (
    DataError,
    IncompatibleError,
    IngestError,
    StoreError,
    StoreExistsError,
    StoreFormatError,
)
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import train_test_split
from dask_dml.preprocessing import TableVectorizer

X = np.arange(24.0).reshape(12, 2)


def make_day(day, n_rows=60):
    """Orders in which new shops and labels keep coming, and blanks begin on the third day."""
    rng = np.random.default_rng(day)
    amount = rng.normal(size=n_rows)
    shop = rng.integers(0, 3 + day, n_rows)
    is_late = amount + shop % 2 + rng.normal(size=n_rows) > 0.5
    table = pd.DataFrame(
        {
            "order": [f"o-{day}-{i}" for i in range(n_rows)],
            "at": pd.Timestamp("2026-01-01") + pd.to_timedelta(24 * day + shop, "h"),
            "state": np.where(is_late, "late", "on time"),
            "amount": amount,
            "items": rng.integers(1, 5, n_rows),
            "shop": [f"s{9 - number}" for number in shop],
        }
    )
    if day >= 2:
        table.loc[day, ["at", "items", "shop"]] = None
    return table


def ingest_in_turn(tables, store, *arguments, **options):
    dataset = dml.ingest(tables[0], store, *arguments, **options)
    for table in tables[1:]:
        dataset = dml.ingest(table, store, append=True)
    return dataset


def assert_same_table(found, expected):
    assert_frame_equal(found.to_frame().compute(), expected.to_frame().compute(), check_exact=True)
    assert list(map(str, found.to_frame().dtypes)) == list(map(str, expected.to_frame().dtypes))


def assert_same_dataset(found, expected):
    assert_same_table(found, expected)
    for name in ("categories", "feature_names", "unencoded_columns", "target", "shape"):
        assert getattr(found, name) == getattr(expected, name)
    np.testing.assert_array_equal(found.classes, expected.classes)
    if features := [name for name in found.to_frame() if name in found._raw_columns.names]:
        matrices = [each.select(features).X.compute() for each in (found, expected)]
        np.testing.assert_array_equal(*matrices, strict=True)


def read_files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def days():
    tables = [make_day(day) for day in range(4)]
    tables[3].loc[:9, "state"] = "cancelled"
    return tables


@pytest.fixture(scope="module")
def whole(days):
    return dml.ingest(pd.concat(days), MemoryStore(), "state", ids="order")


@pytest.fixture(scope="module")
def grown(days, tmp_path_factory):
    store = tmp_path_factory.mktemp("grown") / "orders.zarr"
    return ingest_in_turn(days, store, "state", ids="order", chunks=25)


@pytest.fixture
def store(grown, tmp_path):
    """A copy of the grown store, which a test may change."""
    return shutil.copytree(grown.url, tmp_path / "orders.zarr")


def test_appended_rows_bring_new_categories_labels_and_blanks(grown, whole):
    assert_same_dataset(dml.open_dataset(grown.url), whole)
    assert_same_dataset(pickle.loads(pickle.dumps(grown)), whole)  # noqa: S301
    assert grown.categories["shop"][0] is None
    assert grown.grid.row_chunks == (25, 25, 10) * 4


def test_an_append_changes_no_chunk_and_no_open_dataset(store):
    before = read_files(store)
    opened = dml.open_dataset(store)
    appended = dml.ingest(make_day(4), store, append=True)
    after = read_files(store)
    assert [path for path in before if after[path] != before[path]] == [store / "zarr.json"]
    assert (len(opened.to_frame().compute()), appended.n_rows) == (240, 300)
    assert opened.uid != appended.uid


@pytest.mark.slow
def test_selections_and_splits_cross_the_appends(grown, whole):
    rows = np.random.default_rng(0).permutation(grown.n_rows)[:150]
    assert_same_table(grown[rows], whole[rows])
    condition = [("shop", "==", "s5"), ("at", ">", "2026-01-02")]
    assert_same_table(grown.filter(condition), whole.filter(condition))
    train, test = train_test_split(grown, groups="shop", random_state=0)
    assert train.n_rows + test.n_rows == grown.n_rows


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("layout", "chunks"), [("horizontal", 100), ("vertical", "auto"), ("hybrid", (70, 1))]
)
def test_repartition_joins_the_appends(store, whole, layout, chunks):
    joined = dml.open_dataset(store).repartition(store, layout, chunks, overwrite=True)
    assert_same_dataset(joined, whole)
    assert len(list(store.iterdir())) == 2


@pytest.mark.slow
def test_a_repartition_of_appends_resumes(grown, whole, tmp_path):
    def stop(progress):
        if progress.done_bytes:
            raise KeyboardInterrupt

    arguments = (tmp_path / "copy.zarr", "horizontal", 20)
    with pytest.raises(KeyboardInterrupt):
        grown.repartition(*arguments, callbacks=[stop])
    events = []
    assert_same_dataset(grown.repartition(*arguments, callbacks=[events.append]), whole)
    assert events[0].done_bytes > 0


@pytest.mark.slow
def test_a_pipeline_is_fitted_saved_and_used_on_later_rows(store, whole, tmp_path):
    def fit(dataset):
        return make_pipeline(TableVectorizer(), LogisticRegression(tol=1e-9)).fit(dataset)

    dml.save(fit(store), tmp_path / "model.zarr")
    later = dml.ingest(make_day(9), store, append=True)
    found = dml.load_model(tmp_path / "model.zarr").predict_proba(later).compute()
    np.testing.assert_allclose(found, fit(whole).predict_proba(later).compute(), atol=1e-5)


@pytest.mark.slow
def test_workers_append_and_fit(store, days, client):
    new = make_day(4)
    appended = dml.ingest(dd.from_pandas(new, npartitions=3), store, append=True)
    expected = pd.concat([*days, new], ignore_index=True)
    assert_frame_equal(appended.to_frame().compute(), expected)
    assert LogisticRegression().fit(appended.select(["amount", "shop"])).score(appended) > 0.5


@pytest.mark.exhaustive
def test_a_merge_is_appended_by_a_worker_of_many_threads(store, days):
    new = make_day(4, n_rows=5_000)
    left = dd.from_pandas(new.drop(columns="amount"), npartitions=16)
    right = dd.from_pandas(new[["order", "amount"]].iloc[::-1], npartitions=16)
    options = {"threads_per_worker": 16, "memory_limit": "1GB", "dashboard_address": ":0"}
    with Client(n_workers=1, **options):
        table = dml.ingest(left.merge(right, on="order"), store, append=True).to_frame().compute()
    expected = pd.concat([*days, new])
    assert_frame_equal(*(each.set_index("order").sort_index() for each in (table, expected)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_thirty_days_are_like_one_ingest_and_cost_alike(tmp_path, suffix):
    paths = [tmp_path / f"day-{day}.{suffix}" for day in range(30)]
    store = tmp_path / "daily.zarr"
    written_bytes = []
    for day, path in enumerate(paths):
        getattr(make_day(day, 300), f"to_{suffix}")(path, index=False)
        before = read_files(store)
        daily = dml.ingest(path, store, "state", append=day > 0)
        changed = [new for name, new in read_files(store).items() if before.get(name) != new]
        written_bytes.append(sum(map(len, changed)))
    once = dml.ingest(paths, tmp_path / "once.zarr", "state")

    assert_same_dataset(daily, once)
    assert written_bytes[-1] <= 2 * written_bytes[1]
    test = make_day(29, 5_000)
    models = (dml.tabular_pipeline("classifier").fit(each) for each in (daily, once))
    losses = [log_loss(test["state"], model.predict_proba(test)) for model in models]
    assert losses[0] == pytest.approx(losses[1], rel=0.01)


# -- columns that change ---------------------------------------------------------------------------

TIMES = pd.Series(pd.date_range("2026-03-28", periods=2, unit="s"))
WIDENED = {
    "fractions": ([1, 2], [0.5, np.nan]),
    "longer integers": (np.array([1, 2], np.int8), [2**60 + 1, 3]),
    "shorter integers": ([2**60 + 1, 3], np.array([1, 2], np.int8)),
    "doubles": (np.array([0.1, 2], np.float32), [0.1, 1e200]),
    "blank booleans": ([True, False], pd.array([True, None])),
    "finer times": (TIMES, TIMES.dt.as_unit("ns") + pd.Timedelta(1, "ns")),
    "text after blanks": (pd.array([None, None], "str"), ["a", "b"]),
    "times after blanks": (TIMES.where([False, False]), TIMES),
}


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(("first", "second"), WIDENED.values(), ids=WIDENED)
def test_a_dtype_widens_as_in_one_table(first, second):
    tables = [pd.DataFrame({"value": values, "y": [0, 1]}) for values in (first, second, first)]
    whole = dml.ingest(pd.concat(tables), MemoryStore(), "y")
    grown = ingest_in_turn(tables, MemoryStore(), "y")
    assert_same_dataset(grown, whole)
    assert_same_table(grown[::-1], whole[::-1])
    assert_same_dataset(grown.repartition(MemoryStore(), "horizontal"), whole)


CSV_FILES = {
    "blank at first": ["a;b\n1;\n2;\n", "a;b\n1;x\n2;\n", "a;b\n3;\n"],
    "dates after blanks": ["a;b\n1;\n2;\n", "a;b\n1;2026-01-02\n", "a;b\n3;\n"],
    "booleans after blanks": ["a;b\n1;\n2;\n", "a;b\n1;true\n", "a;b\n3;\n"],
    "text that looks like numbers": ["a;b\n1;A7\n", "a;b\n2;007\n3;1.50\n"],
    "days that look like months": ["a;b\n1;31.01.2026\n", "a;b\n2;01.02.2026\n"],
    "days that look like months at first": [
        "a;b\n1;01/02/2026\n2;NA\n",
        "a;b\n1;\n",
        "a;b\n1;12/02/2026\n",
        "a;b\n2;13/02/2026\n",
        "a;b\n2;01/03/2026\n",
    ],
    "many such times": [
        "a;b\n" + "".join(f"1;02/01/2026 10:{minute:02}\n" for minute in range(60)),
        "a;b\n2;02/13/2026 10:00\n",
    ],
    "blanks before such days": ["a;b\n1;\n", "a;b\n1;01/02/2026\n", "a;b\n2;13/02/2026\n"],
    "words after such days": ["a;b\n1;01/02/2026\n", "a;b\n1;x\n2;y\n3;z\n", "a;b\n2;13/02/2026\n"],
    "months first": ["a;b\n1;01/31/2026\n", "a;b\n2;02/01/2026\n"],
    "decimal commas": ["a;b\n1;2,5\n", "a;b\n2;1,250\n"],
    "long ids, then none": ["a;b\n1;123456789012345678\n", "a;b\n2;\n"],
    "blank, then long ids": ["a;b\n2;\n", "a;b\n1;123456789012345678\n"],
    "other order": ["a;b\n1;2\n", "b;a\n3;4\n"],
}


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("texts", CSV_FILES.values(), ids=CSV_FILES)
@pytest.mark.filterwarnings("ignore:.*some columns stay text")
def test_a_csv_file_is_read_like_the_earlier_ones(tmp_path, texts):
    paths = write_files(tmp_path, *texts)
    assert_same_dataset(ingest_in_turn(paths, MemoryStore()), dml.ingest(paths, MemoryStore()))


def write_files(folder, *texts):
    paths = [folder / f"{number}.csv" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text)
    return paths


def test_codes_that_looked_like_numbers_take_text(tmp_path):
    paths = write_files(tmp_path, "zip,x\n94110,1\n,2\n", "zip,x\n02134,3\n", "zip,x\n94110,4\n")
    grown = ingest_in_turn(paths, MemoryStore(), categorical=["zip"])
    assert_same_dataset(grown, dml.ingest(paths, MemoryStore(), categorical=["zip"]))


def test_days_and_months_do_not_change_places(tmp_path):
    paths = write_files(tmp_path, "day,x\n01/13/2026,1\n", "day,x\n14/01/2026,2\n")
    with pytest.raises(IngestError, match=r"'day' has dates like %d/%m/%Y, but %m/%d/%Y"):
        ingest_in_turn(paths, MemoryStore())


@pytest.mark.filterwarnings("ignore:.*some columns stay text")
def test_a_repartition_keeps_dates_that_were_text(tmp_path):
    paths = write_files(tmp_path, "day,x\n01/02/2026,1\n", "day,x\n13/02/2026,2\n")
    for n_before in (1, 2):
        store = tmp_path / f"{n_before}.zarr"
        ingest_in_turn(paths[:n_before], store).repartition(store, "horizontal", overwrite=True)
        days = dml.ingest(paths[1], store, append=True).to_frame()["day"].compute()
        assert days.dt.strftime("%d %b").tolist() == ["01 Feb", *["13 Feb"] * n_before]


def test_dropped_columns_and_marks_of_blanks_are_remembered(tmp_path):
    (path := tmp_path / "day.csv").write_text("secret,level,y\nx,1,0\ny,-99,1\n")
    grown = ingest_in_turn([path] * 3, MemoryStore(), "y", drop=["secret"], na_values=["-99"])
    np.testing.assert_array_equal(grown.X.compute(), [[1.0], [np.nan]] * 3)


@pytest.mark.slow
def test_too_many_categories_become_text():
    names = [f"customer{number}" for number in range(12_000)]
    tables = [pd.DataFrame({"name": part}) for part in (names[:3], names[3:], names[:2])]
    grown = ingest_in_turn(tables, MemoryStore())
    assert grown.unencoded_columns == ["name"]
    assert grown.to_frame()["name"].compute().tolist() == [*names, *names[:2]]


def test_numbers_are_rounded_only_on_request():
    singles = pd.DataFrame({"a": [0.5], "b": [2.0]}, dtype="float32")
    tables = [singles, singles.assign(b=np.nan), singles.assign(a=0.1)]
    assert ingest_in_turn(tables, MemoryStore()).X[-1, 0].compute() == np.float64(0.1)
    assert ingest_in_turn(tables, MemoryStore(), dtype="float32").X.dtype == np.float32


@pytest.mark.parametrize("step", [1, -1])
def test_categories_of_other_dtypes_keep_their_values(step):
    values = [np.array([1000]), np.array([1], np.int8)][::step]
    tables = [pd.DataFrame({"c": pd.Categorical(each)}) for each in values]
    grown = ingest_in_turn([*tables, pd.DataFrame({"c": [70_000]})], MemoryStore())
    assert grown.to_frame()["c"].compute().tolist() == [*np.concatenate(values), 70_000]


def test_categories_do_not_mix_text_and_numbers():
    store = MemoryStore()
    columns = [pd.Categorical([None], ["a", "b"]), pd.Categorical([1, 2])]
    grown = ingest_in_turn([pd.DataFrame({"c": each}) for each in columns], store)
    assert grown.to_frame()["c"].compute().dropna().tolist() == [1, 2]
    with pytest.raises(IngestError, match=r"for 'c', .* do not mix text and numbers"):
        dml.ingest(pd.DataFrame({"c": [3]}), store, append=True, categorical={"c": ["3"]})
    assert dml.open_dataset(store).n_rows == 3


def test_categories_keep_their_order():
    def sizes(values, *dtype):
        return pd.DataFrame({"size": pd.Categorical(values, *dtype) if dtype else values})

    store = MemoryStore()
    tables = [sizes(["L"], ["S", "L"], True), sizes(["S"]), sizes(["M"], ["S", "M", "L"], True)]
    found = ingest_in_turn(tables, store).to_frame().compute()
    assert_frame_equal(found, sizes(["L", "S", "M"], ["S", "M", "L"], True))
    with pytest.raises(IngestError, match=r"'size' has ordered categories .* 'XL' have no place"):
        dml.ingest(sizes(["XL"]), store, append=True)


DAY = make_day(4)
REFUSED = {
    "renamed": (DAY.rename(columns={"shop": "store"}), {}, "lack 'shop' and have 'store' besides"),
    "missing": (DAY.drop(columns="amount"), {}, "lack 'amount'"),
    "no target": (DAY.drop(columns="state"), {}, "lack 'state'"),
    "extra": (DAY.assign(tip=1.0), {}, "have 'tip' besides"),
    "text for numbers": (DAY.assign(amount="high"), {}, "'amount' holds text, but numbers"),
    "numbers for text": (DAY.assign(shop=7), {}, "'shop' holds numbers, but text"),
    "numbers for dates": (DAY.assign(at=7), {}, "'at' holds numbers, but dates"),
    "numbers for labels": (DAY.assign(state=1), {}, "'state' holds numbers, but text"),
    "numbers for ids": (DAY.assign(order=1), {}, "'order' holds numbers, but text"),
    "a zone": (DAY.assign(at=DAY["at"].dt.tz_localize("UTC")), {}, "'at' .* without a zone"),
    "no rows": (DAY[:0], {}, "has no rows"),
    "other target": (DAY, {"target": "items"}, "has target='state'"),
    "other encoding": (DAY, {"categorical": ["items"]}, "keeps its encodings"),
    "other dtype": (DAY, {"dtype": "float32"}, "has dtype='float64'"),
}


@pytest.mark.parametrize(("table", "options", "message"), REFUSED.values(), ids=REFUSED)
def test_other_columns_are_refused_by_name(grown, table, options, message):
    before = read_files(grown.url)
    with pytest.raises(IngestError, match=message):
        dml.ingest(table, grown.url, append=True, **options)
    assert read_files(grown.url) == before


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([2**60 + 1], [0.5]),
        ([0.5], [2**60 + 1]),
        ([0.5], pd.array([2**60 + 1], "int64[pyarrow]")),
        (np.array(["9999-12-31"], "M8[s]"), np.array(["2026-01-01"], "M8[ns]")),
        (np.array(["2026-01-01"], "M8[ns]"), np.array(["9999-12-31"], "M8[s]")),
    ],
)
def test_no_value_is_rounded_to_make_dtypes_agree(first, second):
    store = MemoryStore()
    with pytest.raises(IngestError, match=r"column 'value' has values .* cannot hold"):
        ingest_in_turn([pd.DataFrame({"value": values}) for values in (first, second)], store)
    assert dml.open_dataset(store).n_rows == 1


# -- arrays ----------------------------------------------------------------------------------------


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("convert", [np.asarray, scipy.sparse.csr_array, da.from_array])
def test_arrays_are_appended(convert):
    store = MemoryStore()
    y = np.array(["b", "c"] * 3 + ["a", "longer"] * 3)
    ids = np.arange(12)
    dml.write_dataset(store, convert(X[:6].astype("f4")), y[:6], ids=ids[:6], sample_weight=ids[:6])
    grown = dml.write_dataset(
        store, convert(X[6:] + 0.1), y[6:], ids=ids[6:], sample_weight=ids[6:], append=True
    )
    expected = np.vstack([X[:6], X[6:] + 0.1])
    for dataset in (grown, grown.repartition(MemoryStore(), "horizontal", 5)):
        for found in (dataset.X.compute(), dataset.sample.X):
            np.testing.assert_array_equal(scipy.sparse.csr_array(found).toarray(), expected)
        assert dataset.y.compute().tolist() == dataset.sample.y.tolist() == y.tolist()
        assert dataset.classes.tolist() == ["a", "b", "c", "longer"]
        assert dataset.ids.compute().tolist() == dataset.sample_weight.compute().tolist()


def test_images_are_appended():
    store = MemoryStore()
    images = np.arange(96, dtype=np.uint8).reshape(8, 3, 2, 2)
    dml.write_dataset(store, images[:5], np.zeros(5, int))
    grown = dml.write_dataset(store, images[5:], np.ones(3, int), append=True)
    found = grown.X.reshape(-1, *grown.sample_shape).compute()
    np.testing.assert_array_equal(found, images, strict=True)
    assert grown.classes.tolist() == [0, 1]


def test_the_columns_of_a_frame_are_matched_by_name():
    store = MemoryStore()
    frame = pd.DataFrame(X, columns=["a", "b"])
    dml.write_dataset(store, frame)
    dml.write_dataset(store, frame[["b", "a"]], append=True)
    grown = dml.write_dataset(store, X, append=True)
    assert_frame_equal(grown.to_frame().compute(), pd.concat([frame] * 3, ignore_index=True))


def test_svmlight_files_are_appended(tmp_path):
    (tmp_path / "a.svm").write_text("1 1:0.5 3:2\n")
    (tmp_path / "b.svm").write_text("0 1:4\n")
    grown = ingest_in_turn([tmp_path / "a.svm", tmp_path / "b.svm"], MemoryStore())
    assert grown.X.compute().toarray().tolist() == [[0.5, 0, 2], [4, 0, 0]]


def test_the_sample_has_the_same_share_of_each_append():
    store = MemoryStore()
    rows = np.arange(40_000.0)[:, None]
    dml.write_dataset(store, rows[:30_000])
    sample = dml.write_dataset(store, rows[30_000:], append=True).sample
    assert np.bincount(sample.index // 30_000).tolist() == [7_500, 2_500]
    np.testing.assert_array_equal(sample.X[:, 0], sample.index)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"X": X[:, :1]}, "X has 1 column, and .* has 2"),
        ({"X": pd.DataFrame(X, columns=["a", "c"])}, "lack 'b' and have 'c' besides"),
        ({"X": scipy.sparse.csr_array(X)}, "X of the new rows is sparse, but .* dense"),
        ({"X": X.reshape(12, 1, 2)}, r"shape of a sample of the new rows is \(1, 2\)"),
        ({"X": X[:0], "y": []}, "it needs a row"),
        ({"X": np.full((12, 2), 2**60 + 1)}, "would round some integers"),
        ({"y": np.full(12, 2**60 + 1)}, "would round some integers"),
        ({"y": None}, "y of the new rows is absent, but .* numeric"),
        ({"y": ["a"] * 12}, "y of the new rows is text"),
        ({"y": pd.Series(X[:, 0], name="cost")}, "y is named 'cost'"),
        ({"sample_weight": X[:, 0]}, "sample_weight of the new rows is numeric, but .* absent"),
    ],
)
def test_other_arrays_are_refused(changes, message):
    store = MemoryStore()
    dml.write_dataset(store, X, X[:, 0], feature_names=["a", "b"], target="price")
    with pytest.raises(DataError, match=message):
        dml.write_dataset(store, **{"X": X, "y": X[:, 0]} | changes, append=True)
    assert dml.open_dataset(store).n_rows == 12


# -- stores ----------------------------------------------------------------------------------------


def test_a_store_that_cannot_grow_says_what_to_do(grown, tmp_path):
    with pytest.raises(StoreFormatError, match=r"nothing at .* without append=True"):
        dml.ingest(DAY, tmp_path / "absent.zarr", append=True)
    with pytest.raises(IncompatibleError, match="Each party appends to its own store"):
        dml.ingest(DAY, [grown.url, grown.url], append=True)
    with pytest.raises(IncompatibleError, match=r"append=True keeps .* overwrite=True"):
        dml.ingest(DAY, grown.url, append=True, overwrite=True)
    with pytest.raises(IncompatibleError, match=r"ingest\(table, store, append=True\)"):
        dml.write_dataset(grown.url, X, append=True)
    dml.write_dataset(store := MemoryStore(), X, layout="vertical")
    with pytest.raises(IncompatibleError, match=r"repartition\(store, 'horizontal'"):
        dml.write_dataset(store, X, append=True)
    assert list(tmp_path.iterdir()) == []


def test_a_full_disk_leaves_the_earlier_rows(store, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    before = read_files(store)
    monkeypatch.setattr("zarr.Array.__setitem__", fail)
    with pytest.raises(StoreError, match=r"No space left .* left as it was"):
        dml.ingest(DAY, store, append=True)
    assert read_files(store) == before


def test_lost_appends_are_noticed(store):
    shutil.rmtree(next(store.glob("version-*")))
    with pytest.raises(StoreFormatError, match=r"appended rows in version-\w+ are missing"):
        dml.open_dataset(store)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    "rewrite",
    [
        lambda old, store: dml.write_dataset(store, old.X[::2] + 1.0, overwrite=True),
        lambda old, store: dml.write_dataset(store, old.X.persist(), overwrite=True),
        lambda old, store: dml.ingest(old.to_frame().dropna(), store, overwrite=True),
        lambda old, store: dml.ingest(old[::2], store, overwrite=True),
        lambda old, store: old.repartition(store, "horizontal", overwrite=True),
    ],
)
def test_a_store_is_not_rewritten_from_before_its_last_append(tmp_path, rewrite):
    store = tmp_path / "d.zarr"
    old = dml.write_dataset(store, X)
    for n_rows in (24, 36):
        new = dml.write_dataset(store, X, append=True)
        with pytest.raises(StoreExistsError, match=r"appended .* since it was opened"):
            rewrite(old, store)
        assert dml.open_dataset(store).n_rows == n_rows
        old = new
    assert rewrite(old, store).uid != old.uid


def test_the_stores_of_parties_grow_and_are_joined(tmp_path):
    stores = [tmp_path / "bank.zarr", tmp_path / "shop.zarr"]
    table = pd.DataFrame({"id": range(12), "a": X[:, 0], "b": list("xyzxyzuvwuvw"), "y": X[:, 1]})
    ingest_in_turn(
        [table[:7][["id", "a", "y"]], table[7:][["id", "a", "y"]]], stores[0], "y", ids="id"
    )
    ingest_in_turn([table[6:][["id", "b"]], table[:6][["id", "b"]]], stores[1], ids="id")
    found = dml.open_dataset(stores, join="id").to_frame().compute()
    assert_frame_equal(found[table.columns], table)


@pytest.mark.slow
def test_the_command_appends(store, tmp_path):
    DAY.to_csv(tmp_path / "day.csv", index=False)
    assert call_json("ingest", tmp_path / "day.csv", store, "--append")["n_rows"] == 300
    DAY.drop(columns="order").to_csv(tmp_path / "day.csv", index=False)
    assert (
        "lack 'order'" in call("ingest", tmp_path / "day.csv", store, "--append", status=1).stderr
    )


@pytest.mark.slow
def test_a_store_in_a_bucket_grows(s3, days, whole):
    assert_same_dataset(ingest_in_turn(days, f"{s3}/orders.zarr", "state", ids="order"), whole)
    assert_frame_equal(dml.read_frame(f"{s3}/orders.zarr").compute(), whole.to_frame().compute())
