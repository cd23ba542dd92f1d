"""SHAP values and permutation importance by raw column."""

from __future__ import annotations

import tracemalloc

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.compose
import sklearn.inspection
import sklearn.linear_model
from sklearn.compose import make_column_transformer
from sklearn.cross_decomposition import PLSRegression
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.naive_bayes import GaussianNB
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, PolynomialFeatures
from sklearn.svm import SVC

import dask_dml as dml
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.errors import IncompatibleError
from dask_dml.inspection import permutation_importance, shap_values
from dask_dml.linear_model import LinearRegression, LogisticRegression, Ridge
from dask_dml.preprocessing import StandardScaler, TableVectorizer

N = 600
RNG = np.random.default_rng(0)
# The name of one column continues that of another, as the names of its features do.
X = pd.DataFrame(
    {
        "km": RNG.gamma(2.0, 100.0, N),
        "shop": RNG.choice(["size", "web", "phone"], N),
        "shop.size": RNG.normal(size=N),
        "ordered": pd.Timestamp("2024-01-01") + pd.to_timedelta(RNG.integers(0, 8_760, N), "h"),
        "constant": 1.0,
    },
    index=np.arange(N) * 2,
)
AMOUNT = 0.01 * X["km"] + 2.0 * (X["shop"] == "web") + RNG.normal(size=N)
LATE = np.where(AMOUNT > 3.0, "late", "early")
GRADE = np.digitize(AMOUNT, [2.0, 4.0])
NUMBERS = X[["km", "shop.size"]]


def make_trees(last):
    return make_pipeline(TableVectorizer(for_trees=True), last)


@pytest.fixture(scope="module")
def model():
    return make_pipeline(TableVectorizer(), LogisticRegression()).fit(X, LATE)


def test_a_linear_columns_value_is_its_effect_around_the_mean(model):
    values = shap_values(model, X.assign(extra=0))
    assert list(values) == [*X, "base_value"]
    assert values.index.equals(X.index)
    np.testing.assert_allclose(values.sum(axis=1), model.decision_function(X), atol=1e-5)
    for name in ("km", "shop", "shop.size", "constant"):
        only = X.iloc[[0] * N].assign(**{name: X[name].to_numpy()})
        effect = model.decision_function(only)
        np.testing.assert_allclose(values[name], effect - effect.mean(), atol=1e-5)
    pd.testing.assert_frame_equal(shap_values(model, X[:1], background=X), values[:1])


def test_an_interaction_is_divided_among_its_columns():
    model = make_pipeline(PolynomialFeatures(), LinearRegression())
    values = shap_values(model.fit(NUMBERS, NUMBERS.prod(axis=1)), NUMBERS)
    np.testing.assert_allclose(values["km"], values["shop.size"], atol=1e-5)


@pytest.mark.parametrize("y", [LATE, GRADE], ids=["two classes", "three"])
@pytest.mark.parametrize(
    ("pipeline", "method"),
    [
        (make_trees(HistGradientBoostingClassifier(max_iter=5)), "decision_function"),
        (make_trees(RandomForestClassifier(3, max_depth=3)), "predict_proba"),
        (
            make_pipeline(
                make_column_transformer((OneHotEncoder(), ["shop"]), (StandardScaler(), ["km"])),
                sklearn.linear_model.LogisticRegression(),
            ),
            "decision_function",
        ),
    ],
)
def test_the_values_of_each_class_add_up_to_its_raw_prediction(pipeline, method, y):
    raw = getattr(pipeline.fit(X, y), method)(X)
    raw = np.column_stack([-raw, raw]) if raw.ndim == 1 else raw
    for label, expected in zip(pipeline.classes_, raw.T, strict=True):
        values = shap_values(pipeline, X, target_class=label)
        np.testing.assert_allclose(values.sum(axis=1), expected, atol=1e-5)
        assert not values["constant"].any()


def test_lazy_tables_stores_and_saved_models_give_the_same(model, tmp_path):
    expected = shap_values(model, X).to_numpy()
    frame = dd.from_pandas(X, npartitions=3)
    store = dml.ingest(X.assign(late=LATE), tmp_path / "rows.zarr", target="late")
    dml.save(model, tmp_path / "model.zarr")
    for rows in (dd.concat([frame, frame[frame["km"] < 0]]), store):
        values = shap_values(dml.load_model(tmp_path / "model.zarr"), rows)
        np.testing.assert_allclose(values.compute(), expected, atol=1e-5)


@pytest.mark.parametrize("last", [LogisticRegression(), HistGradientBoostingClassifier(max_iter=3)])
def test_a_model_of_a_store_is_explained_by_its_raw_columns(last, tmp_path):
    table = X[["shop", "km", "shop.size"]].assign(late=LATE)
    store = dml.ingest(table, tmp_path / "rows.zarr", target="late", categorical=["shop"])
    last.fit(store)
    values = shap_values(last, table)
    assert set(values) == {"shop", "km", "shop.size", "base_value"}
    np.testing.assert_allclose(values.sum(axis=1), last.decision_function(table), atol=1e-5)
    np.testing.assert_allclose(shap_values(last, store).compute()[list(values)], values, atol=1e-5)
    importance = permutation_importance(last, store)
    assert set(importance.columns) == {"shop", "km", "shop.size"}
    assert np.sort(importance.importances_mean)[1] > 0.0


def test_arrays_have_default_names():
    rows = NUMBERS.to_numpy()
    model = make_pipeline(StandardScaler(), Ridge()).fit(rows, AMOUNT)
    values = shap_values(model, rows)
    assert list(values) == ["x0", "x1", "base_value"]
    np.testing.assert_allclose(values.sum(axis=1), model.predict(rows))
    lazy = shap_values(model, da.from_array(rows, chunks=(250, 1)))
    np.testing.assert_allclose(lazy.compute(), values)


def test_what_cannot_be_explained_is_refused():
    with pytest.raises(IncompatibleError, match="'pca0' of PCA belongs to no single column"):
        shap_values(make_pipeline(PCA(1), Ridge()).fit(NUMBERS, AMOUNT), NUMBERS)
    with pytest.raises(IncompatibleError, match="found GaussianNB"):
        shap_values(GaussianNB().fit(NUMBERS, LATE), NUMBERS)
    with pytest.raises(ValueError, match="classes, 0, 1, 2, found None"):
        shap_values(LogisticRegression().fit(NUMBERS, GRADE), NUMBERS)


@pytest.mark.parametrize("scoring", [None, ["neg_log_loss", "roc_auc"]])
def test_permutation_importance_is_that_of_scikit_learn(model, scoring):
    weight = np.arange(N) % 3 + 1.0
    options = {"scoring": scoring, "n_repeats": 2, "random_state": 0}
    expected = sklearn.inspection.permutation_importance(
        model, X, LATE, sample_weight=weight, **options
    )
    frame = dd.from_pandas(X.assign(late=LATE, weight=weight), npartitions=3)
    for result in (
        permutation_importance(model, X, LATE, sample_weight=weight, **options),
        permutation_importance(
            model, frame.drop(columns="weight"), "late", sample_weight=frame["weight"], **options
        ),
    ):
        pairs = [(result[name], expected[name]) for name in scoring or ()] or [(result, expected)]
        for own, theirs in pairs:
            np.testing.assert_allclose(own.importances, theirs.importances, atol=1e-9)
            assert own.columns == list(X)


def test_permutation_importance_scores_all_rows_that_a_filter_has_left_in_one_partition(model):
    lengths = set()

    def score(model, rows, y):
        lengths.add(len(rows))
        return 0.0

    table = X.assign(late=LATE)
    frame = dd.from_map(lambda stop: table[:stop], [N] + [0] * 39, meta=table[:0])
    permutation_importance(model, frame, "late", scoring=score, n_repeats=1, max_samples=N)
    assert lengths == {N}


def test_permutation_importance_reads_a_large_table_once_and_scores_a_sample(model):
    reads = []
    lengths = set()

    def read(start):
        reads.append(start)
        return X.assign(late=LATE)[start : start + 200]

    def score(model, rows, y):
        lengths.add(len(rows))
        return model.score(rows, y)

    frame = dd.from_map(read, [0, 200, 400], meta=X.assign(late=LATE)[:0])
    permutation_importance(model, frame, "late", scoring=score, n_repeats=1, max_samples=100)
    assert (sorted(reads), lengths) == ([0, 200, 400], {100})


@pytest.mark.parametrize("compose", [sklearn.compose, dml.compose])
def test_features_of_a_column_transformer_go_to_their_own_columns(compose):
    rows = X.assign(shop_web=X["shop.size"], review=X["shop"] + " km")
    steps = compose.make_column_transformer(
        (OneHotEncoder(), ["shop"]),
        (PolynomialFeatures(interaction_only=True), ["shop.size", "constant"]),
        (CountVectorizer(), "review"),
    )
    model = make_pipeline(steps, Ridge(fit_intercept=False)).fit(rows, AMOUNT)
    values = shap_values(model, rows)
    np.testing.assert_allclose(values.sum(axis=1), model.predict(rows), atol=1e-5)
    assert list(values.columns[~values.any()]) == ["km", "ordered", "shop_web"]


@pytest.mark.parametrize(
    ("model", "y"),
    [
        (PLSRegression(1), AMOUNT),
        (SVC(kernel="linear", C=1e-4), GRADE),
        (sklearn.linear_model.Ridge(fit_intercept=False), NUMBERS),
    ],
)
def test_models_that_only_look_linear_are_refused(model, y):
    with pytest.raises(IncompatibleError, match="linear models of one target"):
        shap_values(model.fit(NUMBERS, y), NUMBERS)


def test_a_branch_may_make_both_numbers_and_category_codes():
    columns = dml.compose.make_column_transformer(
        (TableVectorizer(), ["km", "shop"]), (StandardScaler(), ["shop.size"])
    )
    pipeline = make_pipeline(columns, Ridge()).fit(X, AMOUNT)
    assert not isinstance(columns.output_indices_["tablevectorizer"], slice)
    values = shap_values(pipeline, X)
    np.testing.assert_allclose(values.sum(axis=1), pipeline.predict(X), atol=1e-5)


def test_a_linear_model_needs_a_background_for_a_single_row():
    table = pd.DataFrame({"rooms": [1.0, 2.0, 6.0]})
    model = dml.linear_model.LinearRegression().fit(table, 10 * table["rooms"])
    with pytest.raises(dml.errors.DataError, match="pass the training set as background"):
        shap_values(model, table[:1])
    assert shap_values(model, table[:1], background=table)["rooms"].item() == pytest.approx(-20)


@pytest.mark.fresh_process
def test_the_values_of_one_class_take_no_memory_for_the_others():
    rows = np.random.default_rng(0).normal(size=(4_000, 20))
    model = HistGradientBoostingClassifier(max_iter=1, max_leaf_nodes=2)
    model.fit(rows[:1_000], np.arange(1_000) % 50)
    expected = model.shap_values(rows[:5])[:, :, 3]
    tracemalloc.start()
    values = shap_values(model, rows, target_class=3)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 20 * rows.nbytes
    np.testing.assert_allclose(values.iloc[:5, :-1], expected)
