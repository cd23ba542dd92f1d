"""Estimators of scikit-learn predict and learn block by block, on every kind of rows."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.base import BaseEstimator
from sklearn.cluster import MiniBatchKMeans
from sklearn.compose import make_column_transformer
from sklearn.decomposition import PCA
from sklearn.ensemble import IsolationForest, RandomForestClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import (
    LinearRegression,
    LogisticRegression,
    PoissonRegressor,
    SGDClassifier,
    SGDRegressor,
)
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder
from support.bits import same_bits
from support.oracles import translated

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing import StandardScaler
from dask_dml.wrappers import Incremental, ParallelPostFit


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(1_000, 4))
    return X, np.where(X @ [1, -1, 0.5, 0] + rng.normal(size=1_000) > 0, "yes", "no")


@pytest.fixture(scope="module")
def frame(rows):
    features = pd.DataFrame(rows[0], np.arange(1_000) + 5, [*"abcd"])
    return features.assign(y=rows[1], n=range(1_000))


def learn(model, X, y, chunks, **options):
    """Call `partial_fit` for each chunk, in order."""
    for first in range(0, len(X), chunks):
        model.partial_fit(X[first : first + chunks], y[first : first + chunks], **options)
    return model


def test_predictions_are_lazy_and_have_the_chunks_of_the_rows(rows):
    X, y = rows
    lazy = da.from_array(X, chunks=(300, 2))
    model = ParallelPostFit(RandomForestClassifier(5, random_state=0)).fit(X, y)
    for method in ("predict", "predict_proba"):
        found = getattr(model, method)(lazy)
        expected = getattr(model.estimator, method)(X)
        assert found.chunks[0] == (300, 300, 300, 100)
        assert (found.shape, found.dtype) == (expected.shape, expected.dtype)
        np.testing.assert_array_equal(found, expected)
    assert model.score(lazy, da.from_array(y, chunks=500)) == model.estimator.score(X, y)
    np.testing.assert_array_equal(model.classes_, ["no", "yes"])
    np.testing.assert_array_equal(model.predict(X), model.estimator.predict(X))


@pytest.mark.slow
def test_outliers_are_scored_lazily(rows):
    X, _ = rows
    forest = IsolationForest(n_estimators=5, random_state=0).fit(X)
    scores = ParallelPostFit(forest).score_samples(da.from_array(X, chunks=(300, 2)))
    assert scores.chunks == ((300, 300, 300, 100),)
    np.testing.assert_array_equal(scores, forest.score_samples(X))


def test_an_estimator_that_is_fitted_already_takes_all_kinds_of_rows(rows, frame, tmp_path):
    X, y = rows
    table = dd.from_pandas(frame, npartitions=4)
    expected = LogisticRegression().fit(frame[[*"abcd"]], y)
    model = ParallelPostFit(expected)
    labels = expected.predict(frame[[*"abcd"]])
    parts = table[(table["n"] < 250) | (table["n"] >= 500)]  # leaves a partition empty
    found = model.predict(parts[[*"abcd"]])
    assert isinstance(found, dd.Series)
    np.testing.assert_array_equal(found, np.r_[labels[:250], labels[500:]])
    assert model.score(table[[*"abcd"]], table["y"]) == expected.score(frame[[*"abcd"]], y)
    plain = ParallelPostFit(LogisticRegression().fit(X, y))
    dataset = dml.write_dataset(tmp_path / "rows.zarr", X, y)
    for same in (dataset, tmp_path / "rows.zarr", da.from_array(scipy.sparse.csr_array(X), 300)):
        np.testing.assert_array_equal(plain.predict(same), labels)
    assert plain.score(dataset) == expected.score(frame[[*"abcd"]], y)


def test_a_frame_comes_out_with_its_index_if_the_estimator_makes_frames(rows, frame):
    X = frame[[*"abcd"]]
    _ = rows
    model = ParallelPostFit(PCA(2)).set_output(transform="pandas").fit(X)
    expected = model.estimator.transform(X)
    found = model.transform(dd.from_pandas(X, npartitions=3))
    assert found.divisions == (5, 339, 672, 1_004)
    pd.testing.assert_frame_equal(found.compute(), expected)
    plain = ParallelPostFit(PCA(2)).set_output(transform="pandas").fit(X.to_numpy())
    found = plain.transform(da.from_array(X.to_numpy(), chunks=(400, 4))).compute()
    pd.testing.assert_frame_equal(found, expected.reset_index(drop=True))


def test_texts_are_rows_too():
    texts = ["good and cheap", "bad and dear", "good", "dear"] * 25
    y = ["+", "-", "+", "-"] * 25
    model = ParallelPostFit(make_pipeline(TfidfVectorizer(), LogisticRegression())).fit(texts, y)
    series = dd.from_pandas(pd.Series(texts), npartitions=3)
    np.testing.assert_array_equal(model.predict(series), y)
    np.testing.assert_array_equal(model.predict(da.from_array(np.array(texts), chunks=30)), y)
    words = ParallelPostFit(TfidfVectorizer().fit(texts)).transform(series)
    assert scipy.sparse.issparse(words._meta)
    assert words.shape[1] == 5


def test_real_rows_give_the_type_of_a_result_if_a_made_up_one_is_rejected(rows):
    def refuse_ones(X):
        if (X == 1).any():
            raise KeyError("no ones")
        return X * 2

    X = rows[0]
    lazy = da.from_array(rows[0], chunks=((0, 300, 700), 4))
    model = ParallelPostFit(FunctionTransformer(refuse_ones).fit(X))
    np.testing.assert_array_equal(model.transform(lazy), 2 * X)
    with pytest.raises(DataError, match=r"no rows.*ParallelPostFit\(transform_meta=...\)"):
        model.transform(lazy[:0])
    model.set_params(transform_meta=X[:1])
    assert model.transform(lazy[:0]).compute().shape == (0, 4)


def test_a_model_of_categories_predicts_several_targets():
    table = pd.DataFrame({"town": ["north", "south", "west"] * 4})
    model = make_pipeline(OneHotEncoder(), LinearRegression())
    model.fit(table, np.arange(24.0).reshape(12, 2) % 6)
    predicted = ParallelPostFit(model).predict(dd.from_pandas(table, npartitions=2))
    np.testing.assert_allclose(predicted.compute(), model.predict(table))


@pytest.mark.parametrize(
    "model",
    [
        GridSearchCV(LogisticRegression(), translated(C=[1.0]), scoring="roc_auc", cv=2),
        GridSearchCV(LogisticRegression(), {}, scoring=["f1", "recall"], refit="recall", cv=2),
        make_pipeline(PCA(), PoissonRegressor()),
    ],
    ids=["one score", "two scores", "deviance"],
)
def test_the_default_score_is_the_estimators_own(rows, model):
    X = rows[0]
    y = (rows[1] == "yes").astype(int)
    wrapped = ParallelPostFit(model).fit(X, y)
    lazy = da.from_array(X, chunks=(400, 4)), da.from_array(y, chunks=400)
    assert wrapped.score(*lazy) == pytest.approx(model.score(X, y))
    assert wrapped.score(X, y) == model.score(X, y)


@pytest.mark.slow
def test_a_model_of_categories_needs_no_example(rows):
    frame = pd.DataFrame({"color": np.where(rows[1] == "yes", "red", "blue"), "n": rows[0][:, 0]})
    encoder = make_column_transformer((OneHotEncoder(), ["color"]), remainder="passthrough")
    for last, y in ((LinearRegression(), rows[0][:, 1]), (LogisticRegression(), rows[1])):
        pipeline = make_pipeline(encoder, last).fit(frame, y)
        found = ParallelPostFit(pipeline).predict(dd.from_pandas(frame, npartitions=3))
        np.testing.assert_array_equal(found, pipeline.predict(frame))


def test_a_missing_method_is_named(rows):
    model = ParallelPostFit(LinearRegression()).fit(rows[0], rows[0][:, 0])
    assert not hasattr(model, "predict_proba")
    with pytest.raises(AttributeError, match=r"LinearRegression.. does not have a 'predict_proba'"):
        _ = model.predict_proba


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("kind", ["arrays", "arrays of unknown length", "frames", "datasets"])
def test_an_estimator_learns_one_block_after_the_other(rows, frame, kind, tmp_path):
    X, y = rows
    given = da.from_array(X, chunks=(250, 2)), da.from_array(y, chunks=250)
    if kind == "arrays of unknown length":
        given = given[0][given[0][:, 0] < np.inf], given[1]
    elif kind == "frames":
        table = dd.from_pandas(frame, npartitions=4)
        given = table[[*"abcd"]], table["y"]
    elif kind == "datasets":
        given = (dml.write_dataset(tmp_path / "rows.zarr", X, y, chunks=250),)
    source = frame[[*"abcd"]] if kind == "frames" else X
    expected = learn(SGDClassifier(random_state=0), source, y, 250, classes=["no", "yes"])
    sgd = SGDClassifier(random_state=0)
    model = Incremental(sgd, shuffle_blocks=False).fit(*given)
    assert same_bits(model.coef_, expected.coef_)
    assert model.t_ == expected.t_
    assert not hasattr(sgd, "coef_")
    expected.partial_fit(X if kind != "frames" else source, y)
    assert same_bits(model.partial_fit(source, y).coef_, expected.coef_)
    assert model.score(*given) == expected.score(source, y)


def test_blocks_come_in_a_random_order_that_a_seed_repeats(rows):
    X = da.from_array(rows[0], chunks=(100, 4))
    y = da.from_array(rows[0][:, 0], chunks=100)
    one, same, other = (
        Incremental(SGDRegressor(random_state=0), random_state=seed).fit(X, y).coef_
        for seed in (1, 1, 2)
    )
    assert same_bits(one, same)
    assert not same_bits(one, other)


def test_weights_and_estimators_without_a_target(rows):
    X, y = rows
    weight = np.arange(1_000.0)
    expected = SGDClassifier(random_state=0).partial_fit(X, y, ["no", "yes"], weight)
    lazy = da.from_array(X, chunks=(1_000, 4))
    found = Incremental(SGDClassifier(random_state=0))
    found.fit(lazy, y, sample_weight=weight, classes=np.unique(da.from_array(y)))
    assert same_bits(found.coef_, expected.coef_)
    groups = Incremental(MiniBatchKMeans(3, random_state=0, n_init=1)).fit(lazy)
    assert groups.predict(lazy).shape == (1_000,)


def test_empty_blocks_teach_nothing(rows):
    X = rows[0]
    y = rows[0][:, 0]
    chunks = 400, 0, 600, 0
    lazy = da.from_array(X, chunks=(chunks, 4)), da.from_array(y, chunks=(chunks,))
    expected = SGDRegressor(random_state=0).partial_fit(X[:400], y[:400])
    expected.partial_fit(X[400:], y[400:])
    found = Incremental(SGDRegressor(random_state=0), shuffle_blocks=False).fit(*lazy)
    assert same_bits(found.coef_, expected.coef_)
    with pytest.raises(DataError, match="at least one row"):
        found.fit(*(each[:0] for each in lazy))


def test_few_blocks_are_read_ahead(rows):
    read = []

    class Counting(SGDRegressor):
        def partial_fit(self, X, y):
            ahead.append(len(read) - len(ahead))
            return super().partial_fit(X, y)

    def note(block):
        read.append(len(block))
        return block

    ahead = []
    X = da.from_array(rows[0], chunks=(20, 4)).map_blocks(note, meta=np.empty((0, 0)))
    Incremental(Counting()).fit(X, da.from_array(rows[0][:, 0], chunks=20))
    assert len(ahead) == 50
    assert max(ahead) <= 4


@pytest.mark.slow
def test_an_incremental_estimator_is_a_step_and_a_candidate(rows, frame):
    X, y = rows
    table = dd.from_pandas(frame, npartitions=4)
    last = Incremental(SGDClassifier(random_state=0), shuffle_blocks=False)
    pipeline = make_pipeline(StandardScaler(), last).fit(table[[*"abcd"]], table["y"])
    scaled = (X - X.mean(axis=0)) / X.std(axis=0)
    expected = learn(SGDClassifier(random_state=0), scaled, y, 250, classes=["no", "yes"])
    np.testing.assert_array_equal(pipeline.predict(table[[*"abcd"]]), expected.predict(scaled))
    grid = {"estimator__alpha": [1e-4, 1e3]}
    search = GridSearchCV(Incremental(SGDClassifier(random_state=0)), grid, cv=2).fit(X, y)
    assert search.best_params_ == {"estimator__alpha": 1e-4}


@pytest.mark.parametrize(
    ("estimator", "advice"),
    [
        (LogisticRegression(), r"sample of the rows with ParallelPostFit\(LogisticRegression"),
        (make_pipeline(PCA(), SGDClassifier()), "wrap its last step alone"),
    ],
)
def test_an_estimator_without_partial_fit_is_refused(rows, estimator, advice):
    with pytest.raises(IncompatibleError, match=f"has no partial_fit.*{advice}"):
        Incremental(estimator).fit(*rows)


def test_a_target_may_have_other_chunks_than_the_frame():
    X = pd.DataFrame({"a": np.linspace(-1.0, 1.0, 200)})
    y = da.from_array(X["a"].to_numpy() > 0.0, chunks=150)
    model = Incremental(SGDClassifier(random_state=0)).fit(dd.from_pandas(X, npartitions=2), y)
    assert model.t_ == 201


class Brightness(BaseEstimator):
    """A model that insists on images of shape (1, 2, 3)."""

    def partial_fit(self, X, y=None):
        self.total_ = getattr(self, "total_", 0.0) + X.sum(axis=0)
        return self

    fit = partial_fit

    def predict(self, X):
        return X[:, 0, 1, 2]


def test_the_wrappers_take_images():
    images = np.arange(60.0).reshape(10, 1, 2, 3)
    lazy = da.from_array(images, chunks=(4, 1, 1, 2))
    for model in (ParallelPostFit(Brightness()), Incremental(Brightness())):
        np.testing.assert_array_equal(model.fit(lazy).total_, images.sum(axis=0))
        np.testing.assert_array_equal(model.predict(lazy).compute(), images[:, 0, 1, 2])
