"""`TableVectorizer` encodes columns of many categories, and drops only those that are ids."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from sklearn.metrics import log_loss
from sklearn.pipeline import make_pipeline
from support.clicks import make_clicks
from support.tables import count_reads

import dask_dml as dml
from dask_dml._data.encoding import high_cardinality, summaries, summarize
from dask_dml._data.encoding.credibility import Credibility
from dask_dml._data.values import factorized
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.preprocessing import TableVectorizer, TargetEncoder

SPELLINGS = {
    "short": lambda ids: ids.map("C{}".format),
    "long": lambda ids: ids.map(("https://example.org/" + "x" * 80 + "/{}").format),
    "street": lambda ids: ids.map("{} Upper Main Street".format),
    "postcode": lambda ids: ids.map("{:05}".format),
    "digits": lambda ids: (ids + 2**60).astype("str"),
    "cast": lambda ids: (ids + 2**60).astype("category"),
}


def make_orders(spelling="short", n_rows=6_000, n_customers=600):
    """The customer explains 9 of the 11 parts of the variance of the amount."""
    rng = np.random.default_rng(0)
    ids = pd.Series(rng.integers(n_customers, size=n_rows))
    X = pd.DataFrame({"customer": SPELLINGS[spelling](ids), "x": rng.normal(size=n_rows)})
    return X, 3 * rng.normal(size=n_customers)[ids] + X["x"] + rng.normal(size=n_rows)


def make_model(for_trees):
    last = HistGradientBoostingRegressor(max_iter=30) if for_trees else Ridge()
    return make_pipeline(TableVectorizer(for_trees=for_trees), last)


@pytest.mark.slow(quick_cases=1, ci_cases=4)
@pytest.mark.parametrize("for_trees", [False, True])
@pytest.mark.parametrize("spelling", [*SPELLINGS])
def test_repeated_ids_are_target_encoded_and_saved(spelling, for_trees, tmp_path):
    X, y = make_orders(spelling)
    model = make_model(for_trees).fit(X[:5000], y[:5000])
    assert model.score(X[5000:], y[5000:]) > 0.85
    assert model[0].describe().loc["customer", "became"] == "target"
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    expected = model.predict(X)
    np.testing.assert_array_equal(loaded.predict(X), expected)
    np.testing.assert_allclose(loaded.predict(X[:5]), expected[:5], rtol=1e-6)


def test_the_means_are_those_of_a_target_encoder(monkeypatch):
    estimate = Credibility(4.0, is_significant=True, do_rows_agree=False, n_compared=600)
    monkeypatch.setattr(high_cardinality, "estimate_credibility", lambda *_: estimate)
    X, y = make_orders()
    classes = pd.cut(y, [-99, -2, 2, 99], labels=["a", "b", "c"]).astype(str)
    for target, n_features in ((y, 1), (y > 0, 1), (classes, 3)):
        mine = TableVectorizer(for_trees=True).fit(X[:2000], target[:2000]).transform(X)
        theirs = sklearn.preprocessing.TargetEncoder(smooth=4.0)
        expected = theirs.fit(X[["customer"]][:2000], target[:2000]).transform(X[["customer"]])
        np.testing.assert_allclose(mine.iloc[:, :n_features], expected, atol=1e-5)


@pytest.mark.filterwarnings("ignore:(?s).*rows of a category are identical")
@pytest.mark.parametrize("columns", [["customer", "x"], ["customer"]])
def test_fit_transform_hides_a_rows_own_target_but_not_the_others(columns):
    X, y = make_orders()
    noise = np.random.default_rng(1).normal(size=len(X))
    frame, reads = count_reads(X.assign(y=y, noise=noise))
    vectorizer = TableVectorizer()
    hidden = vectorizer.fit_transform(frame[columns], frame["noise"])
    assert len(reads) == (4 if "x" in columns else 8)
    assert abs(np.corrcoef(hidden.compute().iloc[:, 0], noise)[0, 1]) < 0.06
    assert np.corrcoef(vectorizer.transform(X).numbers[:, 0], noise)[0, 1] > 0.25
    features = TableVectorizer(for_trees=True).fit_transform(X[columns], y)
    assert np.corrcoef(features["customer.target_mean"], y)[0, 1] > 0.85


@pytest.mark.parametrize("batch_bytes", [1, 2**24])
def test_folds_depend_on_neither_partitions_nor_order(batch_bytes, monkeypatch):
    monkeypatch.setattr(summarize, "_BATCH_BYTES", batch_bytes)
    X, y = make_orders("cast")
    expected = TableVectorizer(for_trees=True).fit_transform(X, y > 0)
    frame = dd.from_pandas(X.assign(y=y > 0).sort_values("y"), npartitions=7, sort=False)
    features = TableVectorizer(for_trees=True).fit_transform(frame[[*X]], frame["y"])
    np.testing.assert_array_equal(features.compute().sort_index(), expected)


@pytest.fixture
def n_factorized_rows(monkeypatch):
    n_factorized_rows = []
    encode_names = factorized.encode_text

    def count_and_encode(text):
        n_factorized_rows.append(len(text))
        return encode_names(text)

    monkeypatch.setattr(factorized, "encode_text", count_and_encode)
    return n_factorized_rows


@pytest.mark.parametrize("encoder", [TableVectorizer(fold_by=None), TargetEncoder()])
def test_text_is_factorized_once_in_a_fit_with_random_folds(encoder, n_factorized_rows):
    frame = pd.DataFrame({"shop": ["north", "south", "west"] * 20, "y": [0, 1] * 30})
    lazy = dd.from_pandas(frame, npartitions=2)
    encoder.fit(lazy[["shop"]], lazy["y"])
    assert sum(n_factorized_rows) == len(frame)


@pytest.mark.parametrize("for_trees", [False, True])
def test_text_is_factorized_once_in_each_pass(for_trees, n_factorized_rows):
    X, y = make_orders()
    X["shop"] = np.resize(["north", "south", "west"], len(X))
    frame = dd.from_pandas(X.assign(y=y), npartitions=2)
    features = TableVectorizer(for_trees=for_trees).fit_transform(frame[[*X]], frame["y"])
    assert sum(n_factorized_rows) == 2 * len(X)  # two columns
    features.compute()
    assert sum(n_factorized_rows) == 4 * len(X)


def test_rows_that_change_their_fold_between_reads_are_refused():
    X, y = make_orders()
    frame = dd.from_pandas(X.assign(y=y), npartitions=2)
    sampled = frame.map_partitions(lambda part: part.sample(frac=0.9))
    TableVectorizer().fit_transform(sampled[[*X]], sampled["y"]).compute()
    noisy = frame.map_partitions(lambda p: p.assign(x=np.random.default_rng().random(len(p))))
    with pytest.raises(DataError, match="would leak the target"):
        make_model(for_trees=False).fit(noisy[[*X]], noisy["y"])


@pytest.mark.parametrize("y", [None, np.zeros((6_000, 2)), np.zeros(6_000, "M8[s]")])
def test_without_a_single_target_categories_become_their_frequency(y):
    X, _ = make_orders()
    features = TableVectorizer(for_trees=True).fit_transform(X, y)
    expected = X.groupby("customer").transform("size")
    np.testing.assert_array_equal(features["customer.frequency"], expected)


def test_only_nearly_unique_text_is_an_id(monkeypatch):
    monkeypatch.setattr(summaries, "CATEGORY_BUDGET_BYTES", 1)
    number = pd.Series(range(40_000))
    text = number.map("id-{}".format)
    twice = (number % 20_000).map("id-{}".format)
    X = pd.DataFrame(
        {"id": text, "cast": text.astype("category"), "twice": twice, "n": number // 2}
    )
    with pytest.warns(UserWarning, match="'id': left out, an id"):
        described = TableVectorizer().fit(X).describe()
    assert described["became"].tolist() == ["drop", "frequency", "frequency", "number"]
    assert "counts are estimates" in described.loc["twice", "reason"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # A fit that is this good is suspicious, too.
@pytest.mark.parametrize("for_trees", [False, True])
def test_a_model_survives_new_orders_whose_lines_share_a_label(for_trees):
    rng = np.random.default_rng(0)
    order = np.arange(16_000) // 10
    size = rng.normal(size=1_600)
    X = pd.DataFrame({"order": pd.Categorical(order), "x": rng.normal(size[order], 0.1)})
    y = (2 * size + rng.logistic(size=1_600))[order] > 0
    last = HistGradientBoostingClassifier() if for_trees else LogisticRegression()
    model = make_pipeline(TableVectorizer(for_trees=for_trees), last)
    without = log_loss(
        y[12_000:], model.fit(X[["x"]][:12_000], y[:12_000]).predict_proba(X[12_000:])
    )
    with pytest.warns(UserWarning, match="'order': nearly all rows of a category have the same"):
        model.fit(X[:12_000], y[:12_000])
    assert log_loss(y[12_000:], model.predict_proba(X[12_000:])) < 1.1 * without


def test_trees_keep_what_target_means_cannot_tell_or_say_so():
    X, y = make_orders(n_rows=12_000, n_customers=300)
    vectorizer = TableVectorizer(for_trees=True)
    assert vectorizer.fit(X, y + 1.7e9).transform(X)["customer.target_mean"].nunique() == 300
    many_classes = pd.qcut(y, 120).astype("str")
    assert vectorizer.fit_transform(X, many_classes)["customer"].nunique() > 290
    assert "no more than chance" in vectorizer.fit(X, X["x"]).describe()["reason"]["customer"]


def test_a_missing_id_does_not_round_the_others_in_a_list_of_dicts():
    X, y = make_orders("cast")
    vectorizer = TableVectorizer().fit(X, y)
    rows = [{"customer": 2**60 + 1, "x": 0.0}, {"customer": None, "x": 0.0}]
    expected = vectorizer.transform(rows[0]).toarray()
    np.testing.assert_array_equal(vectorizer.transform(rows).toarray()[:1], expected)


def test_frequent_categories_keep_their_names():
    X, y = make_orders()
    X.loc[::5, "customer"] = "guest"
    vectorizer = TableVectorizer().fit(X, y)
    assert {"customer=guest", "customer: target mean"} <= {*vectorizer.get_feature_names_out()}
    assert "estimate" not in vectorizer.describe().loc["customer", "reason"]


@pytest.mark.parametrize("n_rows", [3, 500])
def test_postcodes_may_lose_their_leading_zeros(n_rows):
    X, y = make_orders("postcode")
    vectorizer = TableVectorizer().fit(X, y)
    expected = vectorizer.transform(X[:n_rows]).toarray()
    for dtype in (int, float):
        features = vectorizer.transform(X[:n_rows].astype({"customer": dtype}))
        np.testing.assert_array_equal(features.toarray(), expected)


@pytest.mark.slow
@pytest.mark.parametrize("for_trees", [False, True])
def test_target_means_are_exported_or_refused_by_name(for_trees, tmp_path, monkeypatch):
    duckdb = pytest.importorskip("duckdb")
    X, y = make_orders()
    X.loc[::5, "customer"] = "guest"
    X.loc[::17, "customer"] = None
    model = make_model(for_trees).fit(X[:2000], y[:2000])
    dml.export(model, tmp_path / "model.sql", dialect="duckdb", table="orders")
    with duckdb.connect() as database:
        scores = database.register("orders", X).sql((tmp_path / "model.sql").read_text()).df()
    np.testing.assert_allclose(scores["prediction"], model.predict(X), atol=1e-5)
    monkeypatch.setattr(high_cardinality, "MAX_EXPORTED_CATEGORIES", 100)
    with pytest.raises(IncompatibleError, match=r"column 'customer' .* too large to export"):
        dml.export(model.fit(X, y), tmp_path / "model.onnx")


@pytest.mark.pairwise
@pytest.mark.slow
@pytest.mark.parametrize("order", ["time", "id"])
@pytest.mark.parametrize("ids", ["400", "8000", "zipf", "sessions"])
@pytest.mark.parametrize("for_trees", [False, True])
def test_an_id_without_effect_does_no_harm(for_trees, ids, order):
    rng = np.random.default_rng(0)
    n_rows = 60_000
    time = np.arange(n_rows) / n_rows
    numbers = {
        "400": rng.integers(400, size=n_rows),
        "8000": rng.integers(8_000, size=n_rows),
        "zipf": (1e5 ** rng.random(n_rows)).astype(int),
        "sessions": np.arange(n_rows) // 20,
    }
    table = pd.DataFrame({"id": map("u{}".format, numbers[ids]), "time": time})
    table["x"] = rng.normal(size=n_rows)
    table["y"] = table["x"] + time + rng.logistic(size=n_rows) > 1.5
    train = dd.from_pandas(table[:40_000].sort_values(order), npartitions=8, sort=False)
    test = table[40_000:]
    losses = []
    for columns in (["x", "time"], ["x", "time", "id"]):
        last = HistGradientBoostingClassifier() if for_trees else LogisticRegression()
        model = make_pipeline(TableVectorizer(for_trees=for_trees), last)
        model.fit(train[columns], train["y"])
        losses.append(log_loss(test["y"], model.predict_proba(test)))
    # Sessions do tell the time, so trees get their means. Like any weak feature, these move the
    # loss about as much as another order of the rows does.
    is_seen_by_trees = for_trees and ids == "sessions"
    assert losses[1] < (1.005 if is_seen_by_trees else 1.0005) * losses[0]


def test_ids_that_were_all_rare_or_missing_in_training_are_no_mismatch():
    table = make_clicks(20_000)[0].to_pandas()
    X = table[["I1", "C12", "C19", "C26"]]
    vectorizer = TableVectorizer(for_trees=True, on_mismatch="raise").fit(X, table["label"])
    assert len(vectorizer.transform(X)) == len(X)
