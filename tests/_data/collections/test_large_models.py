"""A large model is a task of its own, which Dask fuses with the read of a single partition."""

from __future__ import annotations

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.linear_model
import sklearn.preprocessing
from sklearn.base import clone

from dask_dml._data.collections import compute
from dask_dml.cluster import KMeans
from dask_dml.compose import make_column_transformer
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.feature_extraction.text import TfidfVectorizer
from dask_dml.linear_model import LogisticRegression
from dask_dml.naive_bayes import GaussianNB
from dask_dml.recommendation import ALS
from dask_dml.wrappers import ParallelPostFit

X = pd.DataFrame({"a": np.arange(60) % 7, "b": np.arange(60) % 9})
y = X["a"] > X["b"]
PANDAS_SCALER = sklearn.preprocessing.StandardScaler().set_output(transform="pandas")
CALLS = [
    (HistGradientBoostingClassifier(max_iter=2), "predict_proba"),
    (HistGradientBoostingClassifier(max_iter=2), "shap_values"),
    (RandomForestClassifier(n_estimators=2), "predict_proba"),
    (LogisticRegression(), "predict"),
    (LogisticRegression(), "decision_function"),
    (GaussianNB(), "predict_log_proba"),
    (KMeans(2), "transform"),
    (PCA(1), "transform"),
    (make_column_transformer((PCA(1), ["a", "b"]), ("passthrough", ["a"])), "transform"),
    (ParallelPostFit(sklearn.linear_model.LogisticRegression()), "predict_proba"),
    (ParallelPostFit(PANDAS_SCALER), "transform"),
]


@pytest.fixture(autouse=True)
def every_model_is_large(monkeypatch):
    monkeypatch.setattr(compute, "INLINE_BYTES", 0)


def read_one_file(table, folder):
    table.to_parquet(folder / "table.parquet")
    return dd.read_parquet(folder / "table.parquet")


def assert_computes_to(lazy, expected):
    """Check a lazy result as it is, as a frame, and as the array that Dask makes of that frame."""
    frame = lazy if isinstance(lazy, dd.DataFrame) else lazy.to_frame()
    for form in (lazy, lazy.persist(), frame, frame.to_dask_array()):
        actual = np.asarray(form.compute(), float).reshape(expected.shape)
        np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.parametrize(
    ("model", "method"), CALLS, ids=[f"{type(model).__name__}.{name}" for model, name in CALLS]
)
def test_results_for_one_file_equal_those_in_memory(model, method, tmp_path):
    apply = getattr(clone(model).fit(X, y), method)
    assert_computes_to(apply(read_one_file(X, tmp_path)), apply(X))


def test_a_recommender_scores_one_file(tmp_path):
    model = ALS(user="a", item="b", n_factors=2, max_iter=1).fit(X)
    assert_computes_to(model.predict(read_one_file(X, tmp_path)), model.predict(X))


def test_a_vocabulary_is_applied_to_one_file(tmp_path):
    notes = pd.DataFrame({"note": ["green tea", "black tea"]})
    model = TfidfVectorizer().fit(notes["note"])
    lazy = model.transform(read_one_file(notes, tmp_path)["note"])
    np.testing.assert_allclose(lazy.compute().toarray(), model.transform(notes["note"]).toarray())


def test_a_frame_may_depend_on_a_delayed_value_of_the_user(tmp_path, monkeypatch):
    monkeypatch.setattr(compute, "INLINE_BYTES", np.inf)
    frame = read_one_file(X, tmp_path).map_partitions(np.add, dask.delayed(abs)(-1), meta=X)
    model = GaussianNB().fit(X, y)
    np.testing.assert_allclose(model.predict_proba(frame).compute(), model.predict_proba(X + 1))
