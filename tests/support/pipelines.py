"""Pipelines of all the kinds that can be exported, and awkward tables for them."""

from __future__ import annotations

import warnings

import numpy as np
import pandas as pd
import sklearn.compose
import sklearn.impute
import sklearn.preprocessing
from sklearn.base import clone, is_classifier
from sklearn.pipeline import make_pipeline

from dask_dml import ensemble, linear_model
from dask_dml.cluster import KMeans
from dask_dml.compose import make_column_transformer
from dask_dml.decomposition import PCA
from dask_dml.impute import SimpleImputer
from dask_dml.preprocessing import (
    MinMaxScaler,
    OneHotEncoder,
    OrdinalEncoder,
    RobustScaler,
    StandardScaler,
    TableVectorizer,
    TargetEncoder,
)

HOSTILE = 'a"; DROP TABLE rows; --'
CITIES = ["Köln", "O'Hare", "back\\slash", 'say "hi"', "100%", "東京", "NA", "?"]


def make_table(n_rows, is_new=False):
    """Return a table and a score. New rows have unseen categories, infinity and other years."""
    rng = np.random.default_rng(int(is_new))

    def with_gaps(values):
        return pd.Series(values).mask(rng.random(n_rows) < 0.08)

    def draw_times(first, n_days):
        seconds = rng.integers(-9 * n_days * is_new, n_days * (1 + 9 * is_new), n_rows) * 86_400
        microseconds = (seconds + rng.integers(86_400, size=n_rows)) * 10**6
        return pd.Timestamp(first) + pd.to_timedelta(
            microseconds + rng.integers(10**6, size=n_rows), "us"
        )

    ordered = with_gaps(draw_times("2019-03-01", 1_200)).dt.tz_localize("UTC")
    # Every half hour around two changes of daylight saving time, and a leap day.
    for k, day in enumerate(["2024-03-30", "2023-10-28", "2024-02-28"][: 3 * is_new]):
        ordered[100 * k : 100 * k + 100] = pd.date_range(day, periods=100, freq="30min", tz="UTC")
    took = pd.to_timedelta(rng.integers(10**5, size=n_rows), "s")
    table = pd.DataFrame(
        {
            "amount": with_gaps(rng.lognormal(3.0, 1.5, n_rows)),
            HOSTILE: rng.normal(size=n_rows),
            "single": with_gaps(rng.normal(size=n_rows).astype(np.float32)),
            "stars": rng.integers(1, 6 + is_new, n_rows),
            "is_gift": rng.random(n_rows) < 0.3,
            "city": with_gaps(rng.choice([*CITIES, *["Atlantis"] * is_new], n_rows)),
            "shop": [f"s{k}" for k in (rng.random(n_rows) ** 3 * (300 + 50 * is_new)).astype(int)],
            "zip": pd.Categorical(rng.integers(12 + is_new, size=n_rows) * 111),
            "ordered": ordered.dt.tz_convert("Europe/Berlin"),
            "shipped": (ordered + 3 * took).dt.tz_convert("America/New_York"),
            "seen": draw_times("2024-05-01", 40),
            "born": with_gaps(draw_times("1960-01-01", 400).strftime("%Y-%m-%d")),
            "took": with_gaps(took),
        }
    )
    if is_new:
        table["extreme"] = table["amount"].mask(np.arange(n_rows) % 50 == 0, np.inf)
        table.loc[7::50, "extreme"] = -np.inf
    else:
        table["extreme"] = rng.normal(size=n_rows)
    hours = table["ordered"].dt.hour.fillna(0)
    shops = table["shop"].str[1:].astype(int)
    score = table[HOSTILE] * (table["stars"] - 2) + np.sin(shops) + np.sin(hours / 4)
    score += 2 * (table["city"].isin(CITIES[:3]) & table["is_gift"]) + table["single"].isna()
    score += (
        table["seen"].dt.day / 20 + np.tanh(table["extreme"].fillna(0)) + table["zip"].cat.codes % 2
    )
    return table, score.to_numpy(np.float64)


def _columns(encoder, scaler, library=make_column_transformer, imputer=SimpleImputer, **options):
    return library(
        (make_pipeline(imputer(strategy="most_frequent"), encoder), ["city", "shop"]),
        (make_pipeline(imputer(add_indicator=True), scaler), ["amount", "single", HOSTILE]),
        (clone(encoder), ["stars"]),
        ("passthrough", ["is_gift"]),
        **options,
    )


FOR_TREES = TableVectorizer(for_trees=True)
ONE_HOT = OneHotEncoder(handle_unknown="infrequent_if_exist", min_frequency=5, drop="first")
ORDINAL = OrdinalEncoder(handle_unknown="use_encoded_value", unknown_value=-1)
PIPELINES = {
    "boosting": [FOR_TREES, ensemble.HistGradientBoostingClassifier(max_iter=100)],
    "logistic": [TableVectorizer(interactions=True), linear_model.LogisticRegression()],
    "columns": [_columns(ONE_HOT, StandardScaler()), linear_model.Ridge()],
    "poisson": [FOR_TREES, ensemble.HistGradientBoostingRegressor("poisson", max_iter=10)],
    "forest": [FOR_TREES, ensemble.RandomForestClassifier(6)],
    "forest-regressor": [_columns(ORDINAL, RobustScaler()), ensemble.RandomForestRegressor(4)],
    "one-hot-trees": [TableVectorizer(), ensemble.HistGradientBoostingClassifier(max_iter=8)],
    "gamma": [TableVectorizer(), linear_model.GammaRegressor()],
    "k-means": [TableVectorizer(max_categories=9), StandardScaler(), KMeans(60, n_init=1)],
    "pca": [TableVectorizer(splines=True), PCA(3, whiten=True)],
    "pca-svm": [
        _columns(TargetEncoder(), MinMaxScaler(clip=True)),
        PCA(4),
        linear_model.LinearSVC(),
    ],
    "sgd": [TableVectorizer(), linear_model.SGDClassifier("modified_huber", max_iter=3, tol=None)],
    "scikit-learn": [
        _columns(
            sklearn.preprocessing.OneHotEncoder(handle_unknown="ignore", sparse_output=False),
            sklearn.preprocessing.StandardScaler(),
            sklearn.compose.make_column_transformer,
            sklearn.impute.SimpleImputer,
        ).set_params(transformer_weights={"passthrough": 0.3}),
        linear_model.Lasso(0.01),
    ],
}
_BINARY = ("boosting", "pca-svm")


def fit_pipeline(name, n_rows):
    table, score = make_table(n_rows)
    model = clone(make_pipeline(*PIPELINES[name]))
    y = np.exp(score / 4)
    if is_classifier(model):
        labels = np.array(["it's low", "mid", 'hi"gh'])[np.digitize(score, [1.0, 3.0])]
        y = score > 2.0 if name in _BINARY else labels
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "the trees get .* one-hot features")
        return model.fit(table, y)


def predict(model, table):
    """Return what an exported model should output."""
    if not hasattr(model, "predict"):
        return [np.asarray(model.transform(table))]
    methods = ["predict", "predict_proba"][: 1 + hasattr(model, "predict_proba")]
    return [np.asarray(getattr(model, method)(table)) for method in methods]


def measure_difference(found, expected):
    """Return the largest difference between two lists of outputs, relative for values above 1.

    It is infinite if a label differs.
    """
    differences = []
    for a, b in zip(found, expected, strict=True):
        assert a.shape == b.shape
        if b.dtype.kind == "f":
            a, b = a[a != b].astype(float), b[a != b]  # Both may have overflowed to infinity.
            differences.append(np.max(np.abs(a - b) / np.maximum(np.abs(b), 1.0), initial=0.0))
        else:
            differences.append(np.inf if (a != b).any() else 0.0)
    return np.max(differences)
