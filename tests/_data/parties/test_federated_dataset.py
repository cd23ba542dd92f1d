"""Datasets whose columns belong to several owners, and the workers of each owner."""

from __future__ import annotations

import logging
import pickle

import dask
import numpy as np
import pandas as pd
import pytest
import scipy.sparse

import dask_dml as dml
from dask_dml import ingest, write_dataset
from dask_dml._engine.loop import RoundEnded
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._utils.party_names import party_worker_addresses
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression

N = 60
RNG = np.random.default_rng(5)
IDS = np.array([f"person {i}" for i in RNG.permutation(900)[:N]], object)
X = RNG.normal(size=(N, 9))
Y = np.where(X[:, 0] > 0, "late", "early")
WEIGHT = RNG.uniform(0.5, 2.0, N)
COLUMNS = {"bank": slice(0, 4), "shop": slice(4, 7), "clinic": slice(7, 9)}


def names_of(owner):
    columns = COLUMNS[owner]
    return [f"c{j}" for j in range(columns.start, columns.stop)]


def write(folder, owner, rows=None, y=None, ids=None, **options):
    """The store of an owner, with some rows, in their order."""
    rows = np.arange(N) if rows is None else rows
    options = {"chunks": (20, -1), "feature_names": names_of(owner), **options}
    values = options.pop("X", X[rows][:, COLUMNS[owner]])
    store = folder / f"{owner}.zarr"
    write_dataset(store, values, y, ids=IDS[rows] if ids is None else ids, **options)
    return store


def write_all(folder, rows, **options):
    """The stores of all owners, where the bank has target and weights."""
    at = rows["bank"]
    bank = write(folder, "bank", at, y=Y[at], sample_weight=WEIGHT[at], target="t", **options)
    return [bank, *(write(folder, o, rows[o], **options) for o in ("shop", "clinic"))]


SHUFFLED = {"bank": np.arange(N), "shop": RNG.permutation(N), "clinic": RNG.permutation(N)}
INCOMPLETE = {
    "bank": np.arange(50),
    "shop": RNG.permutation(N)[:45],
    "clinic": np.arange(5, N),
}
CASES = {"whole": dict.fromkeys(COLUMNS, np.arange(N)), "shuffled": SHUFFLED, "some": INCOMPLETE}


@pytest.fixture(scope="module")
def bank(tmp_path_factory):
    return write(tmp_path_factory.mktemp("bank"), "bank", y=Y)


@pytest.fixture(scope="module")
def shuffled(tmp_path_factory):
    return write_all(tmp_path_factory.mktemp("shuffled"), SHUFFLED)


def common(rows):
    """Rows of all, in the order of the bank's."""
    return np.array([r for r in rows["bank"] if all(r in theirs for theirs in rows.values())])


@pytest.mark.slow
@pytest.mark.parametrize("rows", CASES.values(), ids=CASES)
@pytest.mark.parametrize("key", [None, "secret"])
def test_joined_rows_are_those_that_all_parties_have(tmp_path, rows, key):
    joined = dml.open_dataset(write_all(tmp_path, rows), join="id", key=key)
    expected = common(rows)
    np.testing.assert_array_equal(joined.X.compute(), X[expected])
    np.testing.assert_array_equal(joined.y.compute(), Y[expected])
    np.testing.assert_array_equal(joined.sample_weight.compute(), WEIGHT[expected])
    if key is None:
        np.testing.assert_array_equal(joined.ids.compute(), IDS[expected])
    else:
        assert joined.ids is None
    assert (joined.n_rows, joined.n_columns) == joined.X.shape == (len(expected), 9)
    assert joined.feature_names == [f"c{j}" for j in range(9)]
    assert joined.classes.tolist() == ["early", "late"]
    assert joined.target == "t"


@pytest.mark.slow
@pytest.mark.parametrize("rows", CASES.values(), ids=CASES)
def test_all_arrays_have_the_chunks_of_the_grid(tmp_path, rows):
    joined = dml.open_dataset(write_all(tmp_path, rows), join="id")
    down = joined.grid.row_chunks
    across = joined.grid.column_chunks
    assert across == (4, 3, 2)
    assert joined.X.chunks == (down, across)
    assert joined.y.chunks == joined.sample_weight.chunks == joined.ids.chunks == (down,)
    for owner, part in zip(joined.owners, joined.parts, strict=True):
        start, stop = owner.columns
        assert part.chunks == (down, (stop - start,))
        np.testing.assert_array_equal(part.compute(), joined.X[:, start:stop].compute())
    assert max(down) <= 20
    assert joined.layout == "hybrid"
    assert joined.block_nbytes == tuple(n * 9 * 8 for n in down)


@pytest.mark.slow
def test_alignment_counts_matched_and_dropped_rows(tmp_path, caplog):
    with caplog.at_level(logging.WARNING, logger="dask_dml"):
        joined = dml.open_dataset(write_all(tmp_path, INCOMPLETE), join="id")
    n = len(common(INCOMPLETE))
    expected = pd.DataFrame(
        {
            "rows": [50, 45, 55],
            "matched": n,
            "dropped": [50 - n, 45 - n, 55 - n],
            "reordered": [False, True, False],
        },
        index=pd.Index(["bank", "shop", "clinic"], name="owner"),
    )
    pd.testing.assert_frame_equal(joined.alignment, expected)
    assert f"{45 - n} of 45 rows of 'shop'" in caplog.text


def test_nothing_is_logged_if_all_rows_match(shuffled, caplog):
    with caplog.at_level(logging.INFO, logger="dask_dml"):
        dml.open_dataset(shuffled, join="id")
    assert caplog.text == ""


def test_stores_with_equal_rows_are_read_directly(tmp_path):
    joined = dml.open_dataset(write_all(tmp_path, CASES["whole"]), join="id")
    for owner, part in zip(joined.owners, joined.parts, strict=True):
        assert part.name == owner.dataset.X.name


@pytest.mark.slow
def test_a_joined_block_is_one_task(shuffled):
    joined = dml.open_dataset(shuffled, join="id")
    for part in joined.parts[1:]:
        layers = {name: len(layer) for name, layer in part.__dask_graph__().layers.items()}
        assert layers.pop(part.name) == 3
        assert list(layers.values()) == [3]  # those of the store


@pytest.mark.slow
def test_rows_are_ordered_as_at_the_party_with_the_target(tmp_path):
    at = SHUFFLED["shop"]
    stores = [
        write(tmp_path, "bank"),
        write(tmp_path, "shop", at, y=Y[at]),
        write(tmp_path, "clinic", SHUFFLED["clinic"]),
    ]
    joined = dml.open_dataset(stores, join="id")
    assert [owner.holds_target for owner in joined.owners] == [False, True, False]
    assert [owner.columns for owner in joined.owners] == [(0, 4), (4, 7), (7, 9)]
    np.testing.assert_array_equal(joined.X.compute(), X[at])
    np.testing.assert_array_equal(joined.y.compute(), Y[at])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "chunks", "expected", "down"),
    [
        ("horizontal", (-1, -1), "vertical", 1),
        ("horizontal", (20, -1), "hybrid", 3),
        ("vertical", (-1, 1), "vertical", 1),
        ("hybrid", (20, 2), "hybrid", 3),
    ],
)
def test_stores_in_every_layout_are_joined(tmp_path, layout, chunks, expected, down):
    stores = write_all(tmp_path, SHUFFLED, layout=layout, chunks=chunks)
    joined = dml.open_dataset(stores, join="id")
    assert joined.layout == expected
    assert joined.grid.shape == (down, 3)
    np.testing.assert_array_equal(joined.X.compute(), X)


def test_row_chunks_follow_the_party_with_the_smallest_blocks(tmp_path):
    bank = write(tmp_path, "bank", y=Y, chunks=(-1, -1))
    shop = write(tmp_path, "shop", chunks=(7, -1))
    joined = dml.open_dataset([bank, shop], join="id")
    assert joined.grid.row_chunks == (7, 7, 7, 7, 7, 7, 6, 6, 6)
    np.testing.assert_array_equal(joined.X.compute(), X[:, :7])


@pytest.mark.slow
@pytest.mark.parametrize("rows", [SHUFFLED["shop"], INCOMPLETE["shop"], np.arange(N)])
def test_joined_blocks_stay_sparse_or_categorical(tmp_path, rows):
    sparse = scipy.sparse.csr_array(np.where(X > 0.5, X, 0.0)[:, COLUMNS["shop"]])
    frame = pd.DataFrame({"id": IDS, "age": X[:, 7], "ward": list("abc") * (N // 3)})
    stores = [
        write(tmp_path, "bank", y=Y),
        write(tmp_path, "shop", rows, X=sparse[rows]),
        tmp_path / "clinic.zarr",
    ]
    clinic = frame.iloc[rows[::-1]]
    ingest(clinic, stores[2], ids="id", categorical=["ward"], chunks=(20, -1))
    joined = dml.open_dataset(stores, join="id")
    kept = common({"bank": np.arange(N), "shop": rows})
    wards = pd.get_dummies(frame[["age", "ward"]], dtype=float).to_numpy()
    dense = np.hstack([X[:, :4], sparse.toarray(), wards])[kept]
    np.testing.assert_array_equal(joined.parts[1].compute().toarray(), dense[:, 4:7])
    for i, n_rows in enumerate(joined.grid.row_chunks):
        block = joined.parts[1].blocks[i, 0].compute()
        assert isinstance(block, scipy.sparse.csr_array)
        assert block.shape == (n_rows, 3)
        coded = joined.parts[2].blocks[i, 0].compute()
        assert isinstance(coded, CategoricalBlock)
        assert coded.shape == (n_rows, 4)
    np.testing.assert_array_equal(joined.parts[2].compute(), dense[:, 7:])
    np.testing.assert_array_equal(joined.X.compute().toarray(), dense)


@pytest.mark.slow
def test_default_names_are_numbered_over_all_parties(tmp_path):
    unnamed = {"feature_names": None}
    bank = write(tmp_path, "bank", y=Y, **unnamed)
    shop = write(tmp_path, "shop", **unnamed)
    clinic = write(tmp_path, "clinic")
    joined = dml.open_dataset([bank, clinic, shop], join="id")
    assert joined.feature_names == ["x0", "x1", "x2", "x3", "c7", "c8", "x6", "x7", "x8"]


@pytest.mark.slow
def test_parties_are_named_after_their_stores(tmp_path):
    first, second = (write(tmp_path / year, "shop", y=Y) for year in ("2012", "2013"))
    unnamed = write(tmp_path, "bank", feature_names=None)
    joined = dml.open_dataset([first, unnamed], join="id")
    assert [owner.name for owner in joined.owners] == ["shop", "bank"]
    assert not any(owner.is_pinned for owner in joined.owners)
    other = write(tmp_path / "2014", "shop", feature_names=["d", "e", "f"])
    joined = dml.open_dataset([second, other], join="id")
    assert [owner.name for owner in joined.owners] == ["shop", "shop-2"]


def test_named_parties_are_pinned_even_without_a_cluster(shuffled):
    joined = dml.open_dataset(shuffled, join="id", owners=["a", "b", "c"])
    assert [owner.name for owner in joined.owners] == ["a", "b", "c"]
    assert all(owner.is_pinned for owner in joined.owners)
    np.testing.assert_array_equal(joined.X.compute(), X)


@pytest.mark.slow
def test_the_random_key_of_a_join_affects_neither_rows_nor_checkpoints(tmp_path):
    stores = write_all(tmp_path, INCOMPLETE)
    first, second = (dml.open_dataset(stores, join="id", owners=[*COLUMNS]) for _ in range(2))
    assert dask.base.tokenize(first) == dask.base.tokenize(second)
    for joined in (first, second):
        np.testing.assert_array_equal(joined.ids.compute(), IDS[common(INCOMPLETE)])
        np.testing.assert_array_equal(joined.X.compute(), X[common(INCOMPLETE)])

    rounds = []

    def interrupt(event):
        if isinstance(event, RoundEnded):
            rounds.append(event.round)
            if len(rounds) == 4:
                raise KeyboardInterrupt

    model = LogisticRegression(solver="lbfgs", checkpoint=tmp_path / "kept", callbacks=[interrupt])
    with pytest.raises(KeyboardInterrupt):
        model.fit(first)
    model.fit(second)
    assert rounds.count(rounds[0]) == 1
    np.testing.assert_array_equal(model.coef_, LogisticRegression(solver="lbfgs").fit(first).coef_)


@pytest.mark.slow
def test_a_joined_dataset_is_shown_pickled_and_tokenized(tmp_path):
    stores = write_all(tmp_path, INCOMPLETE)
    joined = dml.open_dataset(stores, join="id")
    shown = repr(joined)
    for word in ("'bank', 'shop', 'clinic'", "4 + 3 + 2 columns", "t (2 classes) of 'bank'"):
        assert word in shown
    for word in ("clinic.zarr", "<th>dropped</th>", "<td>4 to 6</td>", "<svg"):
        assert word in joined._repr_html_()
    assert joined.url == ", ".join(map(str, stores))
    again = pickle.loads(pickle.dumps(joined))  # noqa: S301
    np.testing.assert_array_equal(again.X.compute(), joined.X.compute())
    same = dml.open_dataset(stores, join="id")
    hashed = dml.open_dataset(stores, join="id", key="k")
    tokens = [dask.base.tokenize(each) for each in (joined, again, same, hashed)]
    assert tokens[0] == tokens[1] == tokens[2] != tokens[3]
    assert [part.name for part in joined.parts] == [part.name for part in same.parts]


# -- targets ---------------------------------------------------------------------------------------


def test_several_parties_may_have_the_same_target(tmp_path):
    order = SHUFFLED["shop"]
    late = (Y == "late").astype(np.int8)
    bank = write(tmp_path, "bank", y=late)
    shop = write(tmp_path, "shop", order, y=late[order].astype(np.float32))
    joined = dml.open_dataset([bank, shop], join="id")
    assert [owner.holds_target for owner in joined.owners] == [True, False]
    np.testing.assert_array_equal(joined.y.compute(), late)


def test_parties_who_disagree_on_the_target_are_named(tmp_path):
    order = SHUFFLED["shop"]
    other = np.where(np.arange(N) == 50, "early" if Y[50] == "late" else "late", Y)
    bank = write(tmp_path, "bank", y=Y, target="late")
    shop = write(tmp_path, "shop", order, y=other[order], target="delayed")
    message = (
        r"'bank' and 'shop' disagree on the target, 'late' and 'delayed': .* differ in 1 of 3 "
        r"blocks of rows, first in block 2\. Choose which one to use, "
        "target='bank' or target='shop'"
    )
    with pytest.raises(DataError, match=message):
        dml.open_dataset([bank, shop], join="id")
    joined = dml.open_dataset([bank, shop], join="id", target="shop")
    np.testing.assert_array_equal(joined.y.compute(), other[order])
    assert joined.target == "delayed"


def test_targets_of_dropped_rows_may_differ(bank, tmp_path):
    other = np.where(np.arange(N) == 50, "early" if Y[50] == "late" else "late", Y)
    shop = write(tmp_path, "shop", y=other)
    clinic = write(tmp_path, "clinic", np.arange(40))
    joined = dml.open_dataset([bank, shop, clinic], join="id")
    np.testing.assert_array_equal(joined.y.compute(), Y[:40])


def test_weights_come_from_whichever_store_has_them(bank, tmp_path):
    order = SHUFFLED["shop"]
    shop = write(tmp_path, "shop", order, sample_weight=WEIGHT[order])
    joined = dml.open_dataset([bank, shop], join="id")
    np.testing.assert_array_equal(joined.sample_weight.compute(), WEIGHT)
    with pytest.raises(DataError, match="write that of 'bank' with sample_weight"):
        dml.open_dataset([bank, shop], join="id", owners=["bank", "shop"])
    moved = write_all(tmp_path / "moved", SHUFFLED)
    joined = dml.open_dataset(moved, join="id", owners=list(COLUMNS))
    np.testing.assert_array_equal(joined.sample_weight.compute(), WEIGHT)


def test_the_weights_of_several_stores_must_agree(tmp_path):
    bank = write(tmp_path, "bank", y=Y, sample_weight=WEIGHT)
    shop = write(tmp_path, "shop", sample_weight=WEIGHT)
    clinic = write(tmp_path, "clinic", sample_weight=WEIGHT[::-1])
    with pytest.raises(DataError, match=r"different sample weights.*only one of their stores"):
        dml.open_dataset([bank, clinic], join="id")
    for other in (shop, write(tmp_path / "again", "clinic")):
        joined = dml.open_dataset([bank, other], join="id")
        np.testing.assert_array_equal(joined.sample_weight.compute(), WEIGHT)


# -- bad input -------------------------------------------------------------------------------------


def test_a_party_without_ids_is_named(bank, tmp_path):
    shop = tmp_path / "shop.zarr"
    write_dataset(shop, X[:, 4:7], Y)
    with pytest.raises(DataError, match=r"party 'shop' has no ids in .*shop\.zarr.*ids=\.\.\."):
        dml.open_dataset([bank, shop], join="id", target="bank")


def test_ids_of_different_kinds_are_refused_before_they_are_read(bank, tmp_path):
    shop = write(tmp_path, "shop", ids=np.arange(N))
    (chunk,) = (shop / "ids" / "c").glob("0")
    chunk.unlink()
    for key in (None, "secret"):
        with pytest.raises(DataError, match="'bank' are strings, those of 'shop' are integers"):
            dml.open_dataset([bank, shop], join="id", key=key)


def test_an_id_that_a_party_has_twice_is_named(bank, tmp_path):
    shop = write(tmp_path, "shop", ids=[*IDS[:-1], IDS[3]])
    message = f"party 'shop' has 1 ids more than once: '{IDS[3]}' occurs 2 times, in rows 3, 59"
    with pytest.raises(DataError, match=message):
        dml.open_dataset([bank, shop], join="id")
    for hiding in ({"key": "secret"}, {"owners": ["bank", "shop"]}):
        with pytest.raises(DataError, match="the first occurs 2 times, in rows 3, 59") as caught:
            dml.open_dataset([bank, shop], join="id", **hiding)
        assert IDS[3] not in str(caught.value)


def test_stores_without_a_common_id_are_refused(bank, tmp_path):
    shop = write(tmp_path, "shop", np.arange(9), ids=[f"nobody {i}" for i in range(9)])
    with pytest.raises(DataError, match=r"'bank' has 60 ids, 'shop' has 0 of them among 9"):
        dml.open_dataset([bank, shop], join="id")


def test_columns_of_the_same_name_are_refused(tmp_path):
    bank = write(tmp_path, "bank", y=Y, feature_names=["age", "income", "b2", "b3"])
    shop = write(tmp_path, "shop", feature_names=["income", "s1", "age"])
    message = r"parties 'bank' and 'shop' both have a column 'income', 'age': .*feature_names"
    with pytest.raises(DataError, match=message):
        dml.open_dataset([bank, shop], join="id")


def test_a_missing_target_is_refused(bank, tmp_path):
    shop = write(tmp_path, "shop")
    clinic = write(tmp_path, "clinic")
    with pytest.raises(DataError, match=r"target='shop' has no target in .*shop\.zarr, .* with y"):
        dml.open_dataset([shop, clinic], join="id", target="shop")
    with pytest.raises(DataError, match=r"target='shop' has no target in .*shop\.zarr: .*'bank'"):
        dml.open_dataset([bank, shop], join="id", target="shop")
    with pytest.raises(
        IncompatibleError, match=r"target='mill' is not one of the parties: .*'bank'"
    ):
        dml.open_dataset([bank, shop], join="id", target="mill")


@pytest.mark.parametrize(
    ("argument", "value"),
    [("join", "id"), ("key", b"secret"), ("target", "bank")],
)
def test_arguments_for_several_stores_are_refused_with_one(bank, argument, value):
    assert dml.open_dataset(bank).n_rows == N
    with pytest.raises(
        IncompatibleError, match=rf"\({argument}=\.\.\.\) needs the stores of several"
    ):
        dml.open_dataset(bank, **{argument: value})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"join": None}, r"a list needs join='id', .* got join=None"),
        ({"join": "row"}, r"needs join='id', which matches rows by the ids .* join='row'"),
        ({"store": ["a.zarr"]}, r"a list of two or more stores, and 1 were given"),
        ({"store": []}, r"and 0 were given"),
        ({"owners": ["a"]}, r"a name for each of the 2 stores, in their order, found 1 names"),
        ({"owners": "ab"}, r"a name for each of the 2 stores, in their order, found 'ab'"),
        ({"owners": ["a", "a"]}, r"different names, found 'a' twice"),
        ({"owners": ["a", ""]}, r"owners must be names, found ''"),
        ({"owners": ["a", 3]}, r"owners must be names, found 3"),
        (
            {"owners": ["a", "a-b"]},
            r"'a' and 'a-b' cannot be told apart by the names of their",
        ),
    ],
)
def test_arguments_that_do_not_go_together_are_refused_first(arguments, message):
    with pytest.raises(IncompatibleError, match=message):
        dml.open_dataset(**{"store": ["a.zarr", "b.zarr"], "join": "id", **arguments})


@pytest.mark.parametrize("key", ["", b"k" * 65, 7])
def test_a_key_that_cannot_be_used_is_refused_first(key):
    with pytest.raises(DataError, match="key must be text or bytes"):
        dml.open_dataset(["a.zarr", "b.zarr"], join="id", key=key)


# -- workers ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "resources", "is_owned"),
    [
        ("w0", {"bank": 2.0}, True),
        ("w0", {"bank": 0}, False),
        ("w0", {"shop": 1}, False),
        ("bank", {}, True),
        ("bank-0", {}, True),
        ("bank_0", {}, True),
        ("bank.example.org", {}, True),
        ("bank/3", {}, True),
        ("banker", {}, False),
        ("bank0", {}, False),
        ("Bank", {}, False),
        ("my-bank", {}, False),
    ],
)
def test_workers_belong_to_a_party_by_resource_or_name(name, resources, is_owned):
    workers = {
        "tcp://a": {"name": name, "resources": resources},
        "tcp://b": {"name": "shop-0"},
    }
    assert party_worker_addresses("bank", workers) == (["tcp://a"] if is_owned else [])


def test_names_do_not_count_if_a_worker_has_the_resource():
    workers = {
        "tcp://a": {"name": "bank-0"},
        "tcp://b": {"name": "w1", "resources": {"bank": 1}},
    }
    assert party_worker_addresses("bank", workers) == ["tcp://b"]
