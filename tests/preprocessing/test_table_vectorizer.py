"""`TableVectorizer`: raw tables in, features for linear models out."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
import scipy.sparse
import sklearn.linear_model
from dask import delayed
from sklearn.base import clone
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.model_selection import GridSearchCV, cross_val_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from sklearn.utils.estimator_checks import parametrize_with_checks

import dask_dml as dml
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LinearRegression, LogisticRegression
from dask_dml.preprocessing import TableVectorizer

N = 2000


def make_orders(n=N, seed=0):
    """Orders with columns of many kinds, and whether they were returned."""
    rng = np.random.default_rng(seed)
    orders = pd.DataFrame(
        {
            "order_id": np.arange(n) + 10_000,
            "merchant": pd.Series(rng.zipf(1.3, n) % 400).map("m{}".format),
            "country": rng.choice(["NL", "DE", None], n),
            "amount": rng.lognormal(3.0, 1.5, n),
            "height": np.where(rng.random(n) < 0.1, np.nan, rng.normal(2.0, 0.3, n)),
            "is_gift": rng.random(n) < 0.2,
            "items": rng.integers(1, 6, n),
            "ordered_at": pd.Timestamp("2023-05-01")
            + pd.to_timedelta(rng.integers(0, 500 * 86_400, n), unit="s"),
            "currency": "EUR",
            "comment": [" ".join(rng.choice(list("abcdefghijk"), 7)) for _ in range(n)],
        }
    )
    score = np.log(orders["amount"]) - 3.0 + (orders["country"] == "NL") + orders["is_gift"]
    return orders, (score + rng.logistic(size=n) > 0.5).astype(int)


@pytest.fixture(scope="module")
def orders():
    return make_orders()


@pytest.fixture(scope="module")
def model(orders):
    return make_pipeline(TableVectorizer(), LogisticRegression()).fit(*orders)


def test_each_column_gets_the_encoding_of_its_type(model):
    found = model[0].describe()
    assert found["became"].to_dict() == {
        "order_id": "drop",
        "merchant": "target",
        "country": "one-hot",
        "amount": "number",
        "height": "number",
        "is_gift": "number",
        "items": "number",
        "ordered_at": "date",
        "currency": "drop",
        "comment": "drop",
    }
    assert "id" in found.loc["order_id", "reason"]
    assert "the same value" in found.loc["currency", "reason"]
    assert "free text" in found.loc["comment", "reason"]
    assert found["features"].sum() == len(model[0].get_feature_names_out())


def test_feature_names_contain_the_column_and_the_category(model):
    names = model[0].get_feature_names_out().tolist()
    for name in (
        "amount", "amount: logarithm", "is_gift", "country=NL", "country=missing", "merchant=m1",
        "merchant=other", "height=missing", "items=3", "ordered_at: month=12",
        "ordered_at: weekday=Monday", "ordered_at: hour=7", "ordered_at: day of month",
    ):  # fmt: skip
        assert name in names
    assert model[1].feature_names_in_.tolist() == names
    assert model[1].coef_.shape == (1, len(names))


def test_the_model_is_that_of_scikit_learns_transformers():
    rng = np.random.default_rng(1)
    table = pd.DataFrame({"x": rng.normal(3, 9, 500), "c": rng.choice(list("abcd"), 500)})
    y = (table["x"] + 5 * (table["c"] == "a") + rng.normal(size=500) > 4).astype(int)
    columns = make_column_transformer((StandardScaler(), ["x"]), (OneHotEncoder(), ["c"]))
    theirs = make_pipeline(columns, sklearn.linear_model.LogisticRegression(tol=1e-9)).fit(table, y)
    mine = make_pipeline(TableVectorizer(), LogisticRegression()).fit(table, y)
    np.testing.assert_allclose(mine.predict_proba(table), theirs.predict_proba(table), atol=1e-5)


def test_later_tables_may_have_other_columns_orders_and_categories(orders, model):
    X = orders[0].iloc[:50]
    expected = model.predict_proba(X)
    other = X[X.columns[::-1]].drop(columns=["currency", "order_id"]).assign(more=1)
    np.testing.assert_array_equal(model.predict_proba(other), expected)
    is_known = np.arange(len(X)) < 5
    new = model.predict_proba(X.assign(merchant=X["merchant"].where(is_known, "never seen")))
    rare = model.predict_proba(X.assign(merchant=X["merchant"].where(is_known)))
    np.testing.assert_array_equal(new, rare)


def test_missing_columns_are_named(orders, model):
    X = orders[0].drop(columns="height").rename(columns={"merchant": "merchants"})
    with pytest.raises(DataError, match=r"'merchant', 'height'; .*'merchant' to 'merchants'"):
        model.predict_proba(X)
    with pytest.raises(DataError, match="'height'"):
        model.predict_proba(dd.from_pandas(X.rename(columns={"merchants": "merchant"})))


def test_a_row_has_the_same_prediction_alone_and_as_a_dict(orders, model):
    X, _ = orders
    expected = model.predict_proba(X)
    for row in range(20):
        np.testing.assert_array_equal(model.predict_proba(X.iloc[[row]]), expected[[row]])
        np.testing.assert_array_equal(model.predict_proba(X.iloc[row].to_dict()), expected[[row]])


def test_the_result_stores_one_hot_features_as_codes(orders):
    X, _ = orders
    vectorizer = TableVectorizer()
    block = vectorizer.fit_transform(X)
    assert isinstance(block, CategoricalBlock)
    assert block.shape[1] > 10 * (block.numbers.shape[1] + block.codes.shape[1]) / 2
    assert isinstance(block[[1, 2]], CategoricalBlock)
    lazy = vectorizer.transform(dd.from_pandas(X, npartitions=3))
    assert isinstance(lazy.to_delayed()[1, 0].compute().block, CategoricalBlock)
    np.testing.assert_array_equal(lazy.compute().toarray(), np.asarray(block))
    assert lazy.columns.tolist() == vectorizer.get_feature_names_out().tolist()


@pytest.mark.slow
@pytest.mark.parametrize("npartitions", [1, 7])
def test_the_model_does_not_depend_on_partitions(orders, model, npartitions):
    X, y = orders
    frame = dd.from_pandas(X.assign(y=y), npartitions=npartitions)
    lazy = make_pipeline(TableVectorizer(), LogisticRegression())
    lazy.fit(frame[[*X]], frame["y"])
    np.testing.assert_allclose(lazy[1].coef_, model[1].coef_, atol=1e-6)
    assert lazy.score(frame[[*X]], frame["y"]) == pytest.approx(model.score(X, y))
    np.testing.assert_allclose(lazy.predict_proba(frame), model.predict_proba(X), atol=1e-6)


def test_persisted_features_keep_their_names_and_are_not_made_again(orders, model):
    X, y = orders
    made = []
    frame = dd.from_pandas(X, npartitions=3).map_partitions(lambda part: made.append(0) or part)
    features = TableVectorizer().fit_transform(frame, y).persist()
    made.clear()
    again = LogisticRegression().fit(features, dd.from_pandas(y, npartitions=3))
    assert made == []
    assert again.feature_names_in_.tolist() == model[1].feature_names_in_.tolist()
    np.testing.assert_allclose(again.coef_, model[1].coef_, atol=1e-6)


def test_each_partition_is_read_once_to_learn_and_once_to_fit():
    read = []
    rng = np.random.default_rng()

    def part(number):  # returns other rows each time
        read.append(number)
        x = rng.normal(size=300)
        # Noisy, since a fit that is too good reads a block again to find what tells the target.
        y = (x + 0.5 * rng.normal(size=300) > 0).astype(int)
        return pd.DataFrame({"x": x, "c": rng.choice(["a", "b"], 300), "y": y})

    meta = pd.DataFrame({"x": [0.0], "c": ["a"], "y": [0]})
    frame = dd.from_map(part, range(4), meta=meta)
    model = make_pipeline(TableVectorizer(), LogisticRegression())
    model.fit(frame[["x", "c"]], frame["y"])
    assert sorted(read) == [0, 0, 1, 1, 2, 2, 3, 3]
    # Rows of X with the targets of others would give 0.5.
    assert model.score(frame[["x", "c"]], frame["y"]) > 0.8


def test_a_target_with_other_partitions_is_refused(orders):
    X, y = orders
    frame = dd.from_pandas(X, npartitions=2)
    target = dd.concat(
        [dd.from_pandas(y[:300], npartitions=1), dd.from_pandas(y[300:], npartitions=1)]
    )
    with pytest.raises(DataError, match=r"X has 1000, y has (300|1700);"):
        make_pipeline(TableVectorizer(), LogisticRegression()).fit(frame, target)


def test_a_column_may_be_text_in_one_partition_and_numbers_in_another():
    parts = [
        pd.DataFrame({"x": pd.Series(np.arange(100) / 7, dtype=object), "c": [1, 2] * 50}),
        pd.DataFrame(
            {"x": [f"{v:.3f}" for v in np.arange(95) / 7] + ["?"] * 5, "c": ["1", "b"] * 50}
        ),
    ]
    frame = dd.from_delayed([delayed(part) for part in parts], meta=parts[0], verify_meta=False)
    found = TableVectorizer().fit(frame)
    described = found.describe()
    assert described["became"].tolist() == ["number", "one-hot"]
    assert "5 non-numeric values" in described.loc["x", "reason"]
    assert found.get_feature_names_out().tolist() == ["x", "x=missing", "c=1", "c=2", "c=b"]
    assert np.isfinite(np.asarray(found.transform(frame))).all()


def test_partitions_may_order_their_columns_differently_but_lack_none():
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"x": rng.normal(size=200), "skewed": rng.lognormal(sigma=3, size=200)})
    parts = [delayed(table), delayed(table[["skewed", "x"]]), delayed(table[["x"]])]
    frame = dd.from_delayed(parts[:2], meta=table, verify_meta=False)
    assert TableVectorizer().fit(frame).get_feature_names_out().tolist() == [
        "x", "skewed", "skewed: logarithm",
    ]  # fmt: skip
    with pytest.raises(DataError, match="partition 1 lacks the columns 'skewed'"):
        TableVectorizer().fit(dd.from_delayed(parts[1:], meta=table, verify_meta=False))


@pytest.mark.parametrize("marks", [10, 90])
def test_marks_of_missing_values_do_not_hide_numbers_and_times(marks):
    days = pd.date_range("2020", periods=300, freq="D").strftime("%Y-%m-%d")
    table = pd.DataFrame({"x": [f"{x / 7:.2f}" for x in range(300)], "t": days})
    table.iloc[:marks] = "n/a"
    found = TableVectorizer().fit(table).describe()
    assert found["became"].tolist() == ["number", "date"]


def test_wide_tables_mark_missing_numbers_where_there_are_most():
    rng = np.random.default_rng(0)
    values = np.where(rng.random((300, 120)) < np.linspace(0.1, 0.6, 120), np.nan, 1.5)
    table = pd.DataFrame(values * rng.normal(size=values.shape)).add_prefix("x")
    names = TableVectorizer().fit(table).get_feature_names_out()
    marked = [name for name in names if name.endswith("=missing")]
    assert len(marked) == 100
    assert "x119=missing" in marked
    assert "x0=missing" not in marked


def test_far_outliers_cost_no_rounds():
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"x": rng.lognormal(sigma=3.0, size=3000), "z": rng.normal(size=3000)})
    y = (np.log(table["x"]) + rng.logistic(size=3000) > 1.0).astype(int)
    model = make_pipeline(TableVectorizer(), LogisticRegression()).fit(table, y)
    assert np.abs(model[0].transform(table).numbers).max() < 10.0
    assert model[1].n_passes_ < 15


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize(
    "form", ["%d.%m.%Y", "%m/%d/%Y", "%d-%m-%Y %H:%M", "%Y/%m/%d %H:%M:%S", "%m/%d/%Y %I:%M %p"]
)
@pytest.mark.parametrize("npartitions", [0, 3])
def test_dates_may_be_text_of_usual_forms(form, npartitions):
    times = pd.Series(pd.date_range("2023-12-05 07:00", periods=400, freq="5h"))
    text = times.dt.strftime(form)
    frames = [pd.DataFrame({"day": each}) for each in (text, pd.to_datetime(text, format=form))]
    if npartitions:
        frames = [dd.from_pandas(frame, npartitions=npartitions) for frame in frames]
    as_text, as_times = (TableVectorizer().fit(frame) for frame in frames)
    names = as_times.get_feature_names_out().tolist()
    assert as_text.get_feature_names_out().tolist() == names
    rows = [{"day": text[7]}, pd.DataFrame({"day": text}), pd.DataFrame({"day": times})]
    expected = as_times.transform(pd.DataFrame({"day": pd.to_datetime(text, format=form)}))
    found = [np.asarray(as_text.transform(each)) for each in rows]
    np.testing.assert_allclose(found[0][0], np.asarray(expected)[7], atol=1e-6)
    np.testing.assert_allclose(found[1], expected, atol=1e-6)
    assert np.isfinite(found[2]).all()


def test_dates_whose_day_may_be_the_month_are_refused_with_advice():
    days = pd.date_range("2024-01-01", periods=12, freq="31D").strftime("%m/01/%Y")
    table = pd.DataFrame({"day": [*days, *days], "amount": np.arange(24.0) ** 2})
    with pytest.raises(
        DataError, match=r"'day': .*order of day and month is ambiguous.*to_datetime"
    ):
        TableVectorizer().fit(table)


@pytest.fixture(scope="module")
def customers():
    """Features of customers with German text, and the encoder of the same table with real types."""
    rng = np.random.default_rng(0)
    days = pd.Series(pd.date_range("2023-12-05", periods=400, freq="D"))
    typed = pd.DataFrame({"day": days, "income": rng.lognormal(7.0, 1.0, 400).round(2)})
    text = pd.DataFrame(
        {"day": days.dt.strftime("%d.%m.%Y"), "income": typed["income"].map(german)}
    )
    return text, typed, TableVectorizer().fit(typed)


def test_warnings_point_to_the_caller_and_are_not_remembered(customers):
    _, typed, fitted = customers
    with pytest.warns(UserWarning, match="'high'") as found:
        fitted.transform(typed.iloc[0].to_dict() | {"income": "high"})
    assert found[0].filename == __file__
    assert not any("'high'" in str(key) for key in globals().get("__warningregistry__", ()))


def german(number):
    return f"{number:,.2f}".translate(str.maketrans(",.", ".,"))


def test_later_rows_may_write_dates_and_numbers_differently(customers):
    text, typed, of_typed = customers
    expected = np.asarray(of_typed.transform(typed))
    for fitted in (of_typed, TableVectorizer().fit(text)):
        for rows in (typed, text, text.iloc[:3], dd.from_pandas(text, npartitions=2)):
            found = np.asarray(fitted.transform(rows))
            np.testing.assert_allclose(found, expected[: len(found)], atol=1e-6)
        found = fitted.transform({"day": "2023-12-05", "income": text["income"][0]})
        np.testing.assert_allclose(found, expected[:1], atol=1e-6)


def test_files_may_write_dates_in_different_forms(customers):
    text, typed, of_typed = customers
    mixed = typed["day"].dt.strftime("%Y-%m-%d").where(typed.index < 100, text["day"])
    fitted = TableVectorizer().fit(dd.from_pandas(typed.assign(day=mixed), npartitions=4))
    assert fitted.get_feature_names_out().tolist() == of_typed.get_feature_names_out().tolist()
    features = np.asarray(fitted.transform(typed))
    np.testing.assert_allclose(features, of_typed.transform(typed), atol=1e-6)


@pytest.mark.parametrize("n_typed", [300, 395])
def test_files_may_write_dates_and_amounts_in_their_own_form(customers, n_typed):
    text, typed, of_typed = customers
    parts = [typed.assign(day=typed["day"].astype(str))[:n_typed], text[n_typed:]]
    frame = dd.from_map(lambda number: parts[number], [0, 1], meta=parts[0])
    fitted = TableVectorizer().fit(frame)
    assert fitted.get_feature_names_out().tolist() == of_typed.get_feature_names_out().tolist()
    assert fitted.describe()["reason"].tolist() == of_typed.describe()["reason"].tolist()
    for rows in (typed, text):
        features = np.asarray(fitted.transform(rows))
        np.testing.assert_allclose(features, of_typed.transform(typed), atol=1e-5)


@pytest.mark.parametrize(
    ("column", "value", "expected"),
    [
        ("day", "03/04/2024", "2023-12-05"),
        ("day", 20240403, ""),
        ("income", "high", r"\d\.\d\d"),
        ("income", "5,769", r"\d\.\d\d"),
        ("day", "20240403", ""),
    ],
)
def test_values_that_cannot_be_read_are_named(customers, column, value, expected):
    _, typed, fitted = customers
    row = typed.iloc[0].to_dict() | {column: value}
    message = f"'{column}': {value!r} .*missing.*{expected}"
    with pytest.raises(DataError, match=message):
        fitted.transform(pd.DataFrame([row] * 20))
    for rows in (row, pd.DataFrame([row, *[typed.iloc[0].to_dict()] * 19])):
        with pytest.warns(UserWarning, match=message):
            found = fitted.transform(rows)
        missing = fitted.transform(row | {column: None})  # says nothing
        np.testing.assert_array_equal(np.asarray(found)[:1], missing)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(
    "write",
    [
        german,
        "{:.2f} €".format,
        "${:,.2f}".format,
        "{:.2f}%".format,
        lambda x: f"{german(x)} EUR",
        lambda x: f"CHF {x:,.2f}".replace(",", "’"),
        lambda x: f"{x:,.2f} €".replace(",", "\u202f").replace(".", ","),
        lambda x: f"{x:.2f}".replace(".", "." if x > 1_000 else ","),
    ],
)
def test_amounts_in_text_are_numbers(customers, write, tmp_path):
    _, typed, _ = customers
    text = typed.assign(income=typed["income"].map(write))
    text.to_csv(tmp_path / "a.csv", index=False)
    for table in (text, dd.from_pandas(text, npartitions=3), tmp_path / "a.csv"):
        fitted = TableVectorizer().fit(table)
        assert fitted.describe().loc["income", "became"] == "number"
        features = np.asarray(fitted.transform(text))
        np.testing.assert_allclose(features, TableVectorizer().fit_transform(typed), atol=1e-5)


@pytest.mark.parametrize(
    "write",
    ["A-{}".format, "#{}".format, "{:05}".format, "{}:30".format, "{}A".format, "110 {:03}".format],
)
def test_codes_in_text_are_no_numbers(write):
    table = pd.DataFrame({"code": [write(i % 40) for i in range(400)]})
    assert TableVectorizer().fit(table).describe()["became"].tolist() == ["one-hot"]


def test_free_text_can_become_hashed_words():
    rng = np.random.default_rng(0)
    words = rng.choice(["fine", "good", "slow", "late", "item", "box", "the", "a"], (600, 6))
    table = pd.DataFrame({"text": [" ".join(row) for row in words], "x": rng.normal(size=600)})
    y = (words == "late").any(axis=1).astype(int)
    hashed = make_pipeline(TableVectorizer(text="hash"), LogisticRegression(C=10)).fit(table, y)
    assert hashed.score(table, y) > 0.95
    assert hashed[0].describe().loc["text", "became"] == "text"


def test_categories_named_other_or_missing_join_the_built_in_ones():
    table = pd.DataFrame({"c": ["other", "missing", None, "a", "b", "rare"] * 10 + ["x", "y"]})
    found = TableVectorizer(min_frequency=5).fit(table)
    names = found.get_feature_names_out().tolist()
    assert names == ["c=a", "c=b", "c=rare", "c=other", "c=missing"]
    codes = found.transform(pd.DataFrame({"c": ["other", "new", "missing", None]})).codes
    assert codes.ravel().tolist() == [3, 3, 4, 4]


def test_a_table_without_features_is_refused_with_reasons():
    with pytest.raises(
        DataError, match="'a': every row has the same value; 'b': no row has a value"
    ):
        TableVectorizer().fit(pd.DataFrame({"a": [1, 1], "b": [None, None]}))
    with pytest.raises(DataError, match="n_samples=1"):
        TableVectorizer().fit(pd.DataFrame({"a": [1]}))
    with pytest.raises(DataError, match="unique names"):
        TableVectorizer().fit(pd.DataFrame([[1, 2], [3, 4]], columns=["a", "a"]))


def test_files_are_tables_whose_columns_have_names(orders, model, tmp_path):
    X, _ = orders
    X.assign(more=1).to_parquet(tmp_path / "orders.parquet")
    found = model.predict_proba(str(tmp_path / "*.parquet"))
    np.testing.assert_allclose(found, model.predict_proba(X), atol=1e-6)
    learned = TableVectorizer().fit(str(tmp_path / "orders.parquet"))
    assert learned.feature_names_in_.tolist() == [*X, "more"]


def test_lazy_sparse_features_are_refused_with_advice():
    with pytest.raises(DataError, match=r"csr_array.*to the model directly"):
        TableVectorizer().fit(da.eye(4, chunks=2).map_blocks(scipy.sparse.csr_array))


def test_datasets_of_arrays_are_tables_too(tmp_path):
    X = np.random.default_rng(0).normal(size=(50, 2))
    dataset = dml.write_dataset(tmp_path / "rows.zarr", X, np.arange(50), chunks=20)
    found = TableVectorizer().fit_transform(dataset)
    np.testing.assert_allclose(found.compute(), TableVectorizer().fit_transform(X), atol=1e-6)


def test_dask_arrays_are_tables_too():
    X = np.random.default_rng(0).normal(size=(500, 2))
    found = TableVectorizer().fit_transform(da.from_array(X, chunks=(200, 2)))
    np.testing.assert_allclose(found.compute(), TableVectorizer().fit_transform(X), atol=1e-6)


@pytest.mark.parametrize("wrong", [{"text": "bag"}, {"min_frequency": 0}, {"max_categories": 1.5}])
def test_wrong_arguments_are_named(wrong):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        TableVectorizer(**wrong).fit(pd.DataFrame({"a": [1, 2]}))


def test_polars_frames_give_the_same_model(orders, model):
    X, y = orders
    table = pl.from_pandas(X)
    same = clone(model).fit(table, pl.Series(y.to_numpy()))
    np.testing.assert_allclose(same[1].coef_, model[1].coef_, atol=1e-9)
    np.testing.assert_allclose(same.predict_proba(table[:3]), model.predict_proba(X[:3]), atol=1e-9)


@pytest.mark.slow
def test_scikit_learns_estimators_and_searches_take_it(orders):
    X = orders[0].iloc[:600]
    y = orders[1].iloc[:600]
    trees = make_pipeline(TableVectorizer(), HistGradientBoostingClassifier(max_iter=5)).fit(X, y)
    assert trees.score(X, y) > 0.6
    own = make_pipeline(TableVectorizer(), LogisticRegression())
    assert np.all(cross_val_score(own, X, y, cv=3) > 0.6)
    search = GridSearchCV(own, {"tablevectorizer__min_frequency": [5, 50]}, cv=2).fit(X, y)
    assert search.best_score_ > 0.6


def test_a_model_summary_names_columns_and_categories(orders):
    X, _ = orders
    model = make_pipeline(TableVectorizer(), LinearRegression()).fit(
        X[["country", "items"]], X["amount"]
    )
    assert "country=NL" in str(model[1].summary())


def test_a_saved_pipeline_takes_raw_rows(orders, model, tmp_path):
    X, y = orders
    dml.save(model, tmp_path / "returns.zarr")
    loaded = dml.load_model(tmp_path / "returns.zarr")
    np.testing.assert_array_equal(loaded.predict_proba(X), model.predict_proba(X))
    pd.testing.assert_frame_equal(loaded[0].describe(), model[0].describe())
    assert loaded.score(X, y) == model.score(X, y)
    assert [name for name, _ in loaded.steps] == [name for name, _ in model.steps]


def test_third_party_steps_are_not_saved(tmp_path):
    foreign = make_pipeline(StandardScaler(), LogisticRegression()).fit([[0.0], [1.0]], [0, 1])
    with pytest.raises(IncompatibleError, match="StandardScaler"):
        dml.save(foreign, tmp_path / "model.zarr")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow(quick_cases=17)
@parametrize_with_checks(
    [TableVectorizer()],
    expected_failed_checks=lambda _: {
        "check_sample_weight_equivalence_on_dense_data": "only the target means are weighted"
    },
)
def test_it_passes_scikit_learns_checks(estimator, check):
    check(estimator)


@pytest.mark.parametrize("read", [str, int])
def test_postal_codes_are_the_same_with_and_without_their_zeros(read):
    """CSV files are often read with the number 1067 in place of "01067"."""
    codes = np.repeat(["01067", "10115", "01099"], 40)
    fitted = TableVectorizer().fit(pd.DataFrame({"code": [*map(read, codes)]}))
    expected = np.asarray(fitted.transform(pd.DataFrame({"code": [*map(read, codes)]})))
    assert len(np.unique(expected, axis=0)) == 3
    for other in (str, int):
        found = np.asarray(fitted.transform(pd.DataFrame({"code": [*map(other, codes)]})))
        np.testing.assert_array_equal(found, expected)
    np.testing.assert_array_equal(fitted.transform({"code": "01067"}), expected[:1])


def test_numbers_stay_numbers_if_later_rows_have_them_as_text():
    table = pd.DataFrame({"price": np.linspace(1.0, 99.0, 300).round(3)})
    fitted = TableVectorizer().fit(table)
    np.testing.assert_allclose(fitted.transform(table.astype(str)), fitted.transform(table))
    texts = pd.DataFrame({"price": [*table["price"].map("{:.3f}".format), "error, see log"]})
    with pytest.warns(UserWarning, match="'price': a value cannot be read"):
        found = np.asarray(TableVectorizer().fit_transform(texts))
    assert np.corrcoef(found[:-1, 0], table["price"])[0, 1] == pytest.approx(1.0)


def test_answers_and_prices_with_three_decimals_are_no_amounts():
    answers = ["1", "2", "3", "4", "5", "1,2", "1,3", "2,3", "2,5", "3,4", "4,5", "1,5"] * 10
    prices = [f"${price:.3f}" for price in np.linspace(3.0, 4.0, len(answers))]
    table = pd.DataFrame({"answers": answers, "prices": prices})
    with pytest.raises(DataError, match=r"'prices': .*the decimal mark is ambiguous"):
        TableVectorizer().fit(table)
    fitted = TableVectorizer(encodings={"prices": "drop"}).fit(table)
    assert fitted.describe()["became"].tolist() == ["one-hot", "drop"]


def test_rows_may_be_what_services_send(orders, model):
    rows = orders[0].iloc[:20]
    expected = model.predict_proba(rows)
    records = rows.to_dict("records")
    for sent in (records, rows.to_dict("list"), pl.from_pandas(rows), rows.convert_dtypes()):
        np.testing.assert_allclose(model.predict_proba(sent), expected, atol=1e-6)
    np.testing.assert_allclose(model.predict_proba(records[:1]), expected[:1], atol=1e-6)


def test_a_column_of_a_file_is_named_by_one_warning(tmp_path):
    cells = [f"{x}.5" for x in range(99)]
    pd.DataFrame({"x": [*cells, "closed"], "n": range(100)}).to_csv(tmp_path / "a.csv")
    with pytest.warns(UserWarning, match="'x': a value cannot be .* 1 of 100 rows") as caught:
        TableVectorizer().fit(tmp_path / "a.csv")
    assert sum("'x'" in str(each.message) for each in caught) == 1


def test_a_model_reads_a_folder_as_its_fit_did(tmp_path):
    """The second file alone does not tell thousands from decimals, or days from months."""
    first = [f"{day}/02/2024;{day}.250,50;{day % 3}" for day in range(1, 29)]
    second = [f"0{day}/03/2024;{day}.250;{day % 3}" for day in range(1, 10)]
    for number, rows in enumerate([first, second]):
        (tmp_path / f"{number}.csv").write_text("\n".join(["day;price;kind", *rows]))
    frame = dml.read_frame(tmp_path)
    fitted = TableVectorizer().fit(frame)
    expected = np.asarray(fitted.transform(frame))
    np.testing.assert_allclose(np.asarray(fitted.transform(tmp_path)), expected)


def test_a_column_without_a_finite_value_is_left_out():
    frame = pd.DataFrame({"a": [np.inf, -np.inf, np.nan], "b": [1.0, 2.0, 3.0]})
    assert "finite" in TableVectorizer().fit(frame).describe().loc["a", "reason"]


def test_hashed_words_take_a_table_without_rows():
    table = pd.DataFrame({"note": [f"parcel number {i} came late" for i in range(300)]})
    fitted = TableVectorizer(text="hash").fit(table)
    assert fitted.transform(table.head(0)).shape == (0, fitted.transform(table).shape[1])


@pytest.mark.parametrize("n_stock", [60, 140])
def test_free_text_among_stock_phrases_is_hashed_or_named_by_a_warning(n_stock):
    notes = ["none"] * n_stock + [f"pump {i} is broken" for i in range(200 - n_stock)]
    table = pd.DataFrame({"note": notes})
    with pytest.warns(UserWarning, match=f"'note': {200 - n_stock} of 200 rows have free text"):
        TableVectorizer().fit(table)
    assert TableVectorizer(text="hash").fit(table).describe().loc["note", "became"] == "text"


def test_unparsable_values_are_reported_even_if_their_column_gets_no_indicator(monkeypatch):
    monkeypatch.setattr("dask_dml._data.encoding.select_encoder._MAX_MISSING_INDICATORS", 0)
    prices = [f"{price:.2f}" for price in np.random.default_rng(0).normal(50, 5, N)]
    table = pd.DataFrame({"price": [*prices, None, *["on request"] * 40]})
    with pytest.warns(UserWarning, match="on request"):
        TableVectorizer().fit(table)
