"""The default vectorizer learns from words and numbered ids, and leaves amounts alone."""

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import TableVectorizer

N_ROWS = 4_000
N_TRAIN = 3_000
LATIN = np.array([f"w{number}" for number in range(200)])
HAN = np.array([chr(0x4E00 + number % 20) + chr(0x4F00 + number // 20) for number in range(200)])


def make_texts(words=LATIN, separator=" "):
    rng = np.random.default_rng(0)
    used = rng.integers(len(words), size=(N_ROWS, 4))
    X = pd.DataFrame({"c": map(separator.join, words[used]), "x": rng.normal(size=N_ROWS)})
    return X, rng.normal(size=len(words))[used].sum(axis=1) + rng.normal(0, 0.5, N_ROWS)


def make_ids(first=1_000, step=1):
    rng = np.random.default_rng(0)
    ids = rng.integers(300, size=N_ROWS)
    X = pd.DataFrame({"c": first + step * ids, "x": rng.normal(size=N_ROWS)})
    return X, rng.normal(0, 2, size=300)[ids] + rng.normal(0, 0.5, N_ROWS)


TABLES = {
    "words": make_texts,
    "chinese": lambda: make_texts(HAN, separator=""),
    "ids": make_ids,
    "long ids": lambda: make_ids(first=2**53, step=2),
}
BOTH_KINDS = pytest.mark.parametrize("make", [make_texts, make_ids])


def fit_ridge(X, y, **options):
    return make_pipeline(TableVectorizer(**options), Ridge()).fit(X, y)


def get_kind(X, y, **options):
    return TableVectorizer(**options).fit(X, y).describe().loc["c", "became"]


@pytest.mark.parametrize("table", TABLES)
def test_new_rows_are_predicted_alike_in_every_form(table, tmp_path):
    X, y = TABLES[table]()
    model = fit_ridge(X[:N_TRAIN], y[:N_TRAIN])
    new = X[N_TRAIN:]
    assert model.score(new, y[N_TRAIN:]) > 0.6
    dml.save(model, tmp_path / "model.zip")
    loaded = dml.load_model(tmp_path / "model.zip")
    new.to_csv(tmp_path / "new.csv", index=False)
    expected = model.predict(new)
    for rows in (new.astype({"c": str}), tmp_path / "new.csv", new.to_dict("records")[0]):
        predicted = np.asarray(loaded.predict(rows))
        np.testing.assert_allclose(predicted, expected[: len(predicted)], atol=1e-5)


@BOTH_KINDS
def test_the_features_depend_on_neither_partitions_nor_the_named_kind(make, monkeypatch):
    X, y = make()
    expected = TableVectorizer(for_trees=True).fit_transform(X, y)
    named = TableVectorizer(for_trees=True, encodings={"c": get_kind(X, y)})
    pd.testing.assert_frame_equal(named.fit_transform(X, y), expected)
    monkeypatch.setattr("dask_dml._data.encoding.summarize._BATCH_BYTES", 0)
    monkeypatch.setattr("dask_dml._data.encoding.words._BATCH_BYTES", 5_000)
    lazy = dd.from_pandas(X.assign(y=y), npartitions=3)
    features = TableVectorizer(for_trees=True).fit_transform(lazy[["c", "x"]], lazy["y"])
    np.testing.assert_allclose(features.compute(), expected, atol=1e-5)


@pytest.mark.parametrize(("separator", "encodings"), [(" ", None), ("-", {"c": "words"})])
def test_texts_that_outgrow_the_memory_still_give_their_words(monkeypatch, separator, encodings):
    X, y = make_texts(separator=separator)
    vectorizer = TableVectorizer(encodings=encodings)
    expected = vectorizer.fit_transform(X, y)
    monkeypatch.setattr("dask_dml._data.encoding.summaries.CATEGORY_BUDGET_BYTES", 100_000)
    np.testing.assert_allclose(vectorizer.fit_transform(X, y), expected, atol=1e-5)


@pytest.mark.parametrize(("make", "kind"), [(make_texts, "words"), (make_ids, "number+target")])
@pytest.mark.filterwarnings("ignore::dask_dml.errors.DataWarning")
def test_copies_do_not_leak_a_random_target(make, kind):
    X, y = make()
    X = pd.concat([X] * 3)
    noise = np.tile(np.random.default_rng(1).permutation(y), 3)
    assert get_kind(X, noise) != kind
    vectorizer = TableVectorizer(encodings={"c": kind}).set_output(transform="pandas")
    means = vectorizer.fit_transform(X, noise).filter(regex="mean of words$|^c: target mean$")
    assert np.corrcoef(means.iloc[:, -1], noise)[0, 1] < 0.06
    with pytest.raises(DataError, match="column 'c', which needs a y"):
        get_kind(X, None, encodings={"c": kind})


@BOTH_KINDS
def test_the_means_follow_the_weights(make):
    X, y = make()
    weight = np.tile([1.0, 1e-3], N_ROWS // 2)
    misleading = np.where(weight == 1.0, y, -y)
    vectorizer = TableVectorizer(for_trees=True).fit(X, misleading, sample_weight=weight)
    means = vectorizer.transform(X).filter(like="weighted")
    assert np.corrcoef(means.iloc[:, 0], y)[0, 1] > 0.8
    with pytest.warns(DataWarning, match="'c': its target means ignore the weights"):
        make_pipeline(TableVectorizer(), Ridge()).fit(X, y, ridge__sample_weight=weight)


@pytest.mark.filterwarnings("ignore:TableVectorizer does not use")
def test_the_options_overrule_both_kinds():
    X, y = make_texts()
    assert get_kind(X, None) == get_kind(X, y, text="drop") == "drop"
    assert get_kind(X, y, high_cardinality="one-hot") == "drop"
    assert get_kind(X, y, text="hash") == "text"
    for options in ({"high_cardinality": "one-hot"}, {"encodings": {"c": "number"}}):
        assert get_kind(*make_ids(), **options) == "number"


def test_copied_texts_give_their_words_without_a_warning():
    X, y = make_texts()
    assert get_kind(pd.concat([X, X]), np.tile(y, 2)) == "words"


def test_variants_of_one_text_and_numbered_days_are_warned_of():
    X, y = make_texts(np.array([f"w{number}" for number in range(5_000)]))
    variants = pd.concat([X.assign(c=X["c"] + f" line{number}") for number in range(3)])
    with pytest.warns(DataWarning, match="'c': rows that share a rare word"):
        get_kind(variants, np.tile(y, 3))
    X, y = make_ids()
    order = np.argsort(X["c"])
    with pytest.warns(DataWarning, match="'c': .* like times"):
        get_kind(X.iloc[order], y[order])


def test_unsorted_numbered_days_are_warned_of_in_the_forecast():
    X, y = make_ids()
    with pytest.warns(DataWarning, match="'c'.* follow those of training"):
        fit_ridge(X, y).predict(X.assign(c=X["c"] + 300))


@pytest.mark.parametrize("new_id", [-(10**8), 10**8])
def test_an_id_from_another_range_is_not_extrapolated(tmp_path, new_id):
    X, y = make_ids()
    y += X["c"] / 300
    model = fit_ridge(X, y)
    new = X[:50].assign(c=[new_id, *X["c"][1:50]])
    assert y.quantile(0.25) < model.predict(new)[0] < y.quantile(0.75)
    dml.save(model, tmp_path / "model.zip")
    np.testing.assert_array_equal(
        dml.load_model(tmp_path / "model.zip").predict(new), model.predict(new)
    )
    dml.export(model, tmp_path / "model.sql", dialect="sqlite", table="rows", check=new)


def test_a_target_of_lists_is_not_used():
    X, y = make_ids()
    assert get_kind(X, pd.Series([[value] for value in y])) == "number"


def test_only_plain_digits_can_be_ids():
    X, y = make_ids()
    assert get_kind(X.astype({"c": str}), y) == "number+target"
    for values in (X["c"].map("${:,}".format), pd.to_timedelta(X["c"], "s")):
        assert get_kind(X.assign(c=values), y) == "number"
        with pytest.raises(DataError, match="'c', but it needs plain whole numbers"):
            get_kind(X.assign(c=values), y, encodings={"c": "number+target"})


@BOTH_KINDS
def test_a_log_of_one_day_gets_the_same_kinds(make):
    X, y = make()
    times = pd.date_range("2027-01-04", periods=N_ROWS, freq="20s")
    assert get_kind(X.assign(at=times), y) == get_kind(X, y)


def test_words_that_add_nothing_to_the_whole_string_are_left_out():
    X, y = make_ids()
    X["c"] = [f"w{number % 20} of v{number // 20}" for number in X["c"]]
    assert get_kind(X, y) == "target"


@pytest.mark.parametrize("noise", [0.0, 0.2, 3.0])
def test_amounts_with_smooth_effects_or_steps_stay_numbers(noise):
    rng = np.random.default_rng(0)
    for amount in (rng.integers(900, size=8_000), rng.lognormal(4, 1.5, 8_000).astype(int)):
        X = pd.DataFrame({"c": amount, "x": rng.normal(size=8_000)})
        for effect in (np.log1p(amount), np.sin(amount / 40), amount > 100, amount == 0):
            assert get_kind(X, effect + rng.normal(0, noise, 8_000)) == "number"


def test_odd_texts_get_finite_features():
    X, y = make_texts()
    odd = [None, "", " ?! ", "never seen", "W1, w2! " * 125_000, "w2\u3000«w1»"]
    X.loc[:2, "c"] = [None, "", odd[4]]
    vectorizer = TableVectorizer(for_trees=True).fit(X[["c"]], y)
    features = vectorizer.transform(pd.DataFrame({"c": odd})).to_numpy()
    assert not features[:4].any()
    assert features[4].all()
    assert features[4].tolist() == features[5].tolist()


def test_each_of_fifty_classes_gets_a_feature():
    X, _ = make_texts(LATIN[:50])
    assert TableVectorizer().fit_transform(X[["c"]], X["c"].str.split().str[0]).shape[1] == 50


def test_ids_may_be_floats_unless_these_round_them():
    X, y = make_ids()
    X.loc[0, "c"] = np.nan
    model = fit_ridge(X, y)
    assert model.score(X[1:].astype({"c": int}), y[1:]) == model.score(X[1:], y[1:]) > 0.9
    X, y = make_ids(first=2**53)
    with pytest.raises(DataError, match="'c': ids are too long for floats"):
        fit_ridge(X, y, on_mismatch="raise").predict(X.astype(float))


@pytest.mark.slow
@pytest.mark.parametrize("for_trees", [False, True])
@pytest.mark.parametrize("dialect", [None, "duckdb", "sqlite"])
def test_numbered_ids_are_exported(tmp_path, dialect, for_trees):
    X, y = make_ids(first=10**9)
    last = HistGradientBoostingRegressor(max_iter=5) if for_trees else Ridge()
    model = make_pipeline(TableVectorizer(for_trees=for_trees), last).fit(X, y)
    assert model[0].describe().loc["c", "became"] == "number+target"
    rows = pd.DataFrame({"c": [*X["c"][:50], 10**9 - 1, np.nan], "x": 0.0})
    options = {"dialect": dialect, "table": "t"} if dialect else {}
    dml.export(model, tmp_path / ("m.sql" if dialect else "m.onnx"), check=rows, **options)


@pytest.mark.parametrize(("table", "remedy"), [("words", "text='drop'"), ("long ids", "'number'")])
def test_an_export_names_what_would_work(tmp_path, table, remedy):
    with pytest.raises(IncompatibleError, match=f"column 'c'.*{remedy}"):
        dml.export(fit_ridge(*TABLES[table]()), tmp_path / "m.onnx")


def test_product_codes_are_categories_without_a_warning(tmp_path):
    codes = [*map(str, range(85_000, 85_097)), "85123A", "85099B", "POST"] * 20
    pd.DataFrame({"c": codes}).to_csv(tmp_path / "lines.csv", index=False)
    assert get_kind(dml.read_frame(tmp_path), None) == "one-hot"


@pytest.mark.parametrize("n_stores", [40, 200])
def test_a_few_dozen_numbered_stores_are_ids_but_a_smooth_count_is_not(n_stores):
    rng = np.random.default_rng(0)
    X = pd.DataFrame({"c": rng.integers(n_stores, size=4_000), "x": rng.normal(size=4_000)})
    noise = rng.normal(0, 0.3, len(X))
    assert get_kind(X, rng.normal(size=n_stores)[X["c"]] + noise) == "number+target"
    assert get_kind(X, X["c"] / n_stores + noise) == "number"


def make_tickets(n_teams):
    rng = np.random.default_rng(0)
    team = rng.integers(n_teams, size=3_000)
    subjects = [f"t{t} w{rng.integers(300)} w{rng.integers(300)}" for t in team]
    return pd.DataFrame({"c": subjects}), team.astype(str)


def test_each_of_many_classes_gets_the_means_of_words_or_fit_warns():
    assert len(TableVectorizer().fit(*make_tickets(30)).get_feature_names_out()) == 30
    with pytest.warns(DataWarning, match="only the 100 most frequent classes"):
        TableVectorizer().fit(*make_tickets(101))
