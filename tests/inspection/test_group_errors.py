"""The error analysis lists the groups in which a model is wrong, and no others."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
from sklearn.pipeline import make_pipeline
from support.tiers import soak

from dask_dml.inspection._evaluation_pass import run_test_pass
from dask_dml.linear_model import LogisticRegression, PoissonRegressor, QuantileRegressor
from dask_dml.preprocessing import TableVectorizer


class GivenProbability(ClassifierMixin, BaseEstimator):
    classes_ = np.array([0, 1])

    def predict_proba(self, X):
        return np.column_stack([1.0 - X["given"], X["given"]])

    def predict(self, X):
        return (X["given"].to_numpy() > 0.5).astype(int)


class GivenValue(RegressorMixin, BaseEstimator):
    def __init__(self, loss, quantile=None):
        self.loss = loss
        self.quantile = quantile

    def predict(self, X):
        return X["given"].to_numpy()


def list_errors(model, X, y, weight=None):
    return [row[0] for row in run_test_pass(model, X, y, weight).results["groups"]["worst"]]


def draw(kind, rng, rate, factor):
    """Return a model, its predictions, targets with ``factor`` times the events, and weights."""
    n = len(rate)
    true_rate = rate * factor
    is_event = rng.random(n) < true_rate
    weight = rng.lognormal(0.0, 1.0, n)
    if kind == "binary":
        return GivenProbability(), rate, is_event, None
    if kind == "weighted":
        return GivenProbability(), rate, is_event, weight
    if kind == "confident":
        is_flipped = rng.random(n) < 0.2
        return GivenProbability(), np.abs(is_flipped - rate), is_event ^ is_flipped, None
    if kind in ("poisson", "squared_error"):
        return GivenValue(kind), rate, rng.poisson(true_rate), None
    if kind == "exposure":
        return GivenValue("poisson"), rate, rng.poisson(true_rate * weight) / weight, weight
    if kind == "overdispersed":
        return GivenValue("poisson"), rate, rng.negative_binomial(true_rate / 3, 0.25), None
    if kind == "claims":
        return GivenValue("tweedie"), 900 * rate, rng.gamma(rng.poisson(true_rate), 900.0), None
    if kind == "gamma":
        return GivenValue("gamma"), rate, rng.gamma(0.5, 2 * true_rate), None
    if kind == "quantile of counts":
        given = stats.poisson.ppf(0.9, rate) + rng.normal(0.0, 0.01, n)
        return GivenValue("quantile", 0.9), given, rng.poisson(true_rate), None
    assert kind == "quantile"
    y = weight + rng.exponential(size=n) + np.log(factor)
    return GivenValue("quantile", 1.0 - rate.mean()), weight - np.log(rate.mean()), y, None


KINDS = [
    "binary", "poisson", "quantile", "weighted", "confident", "squared_error", "exposure",
    "overdispersed", "claims", "gamma", "quantile of counts",
]  # fmt: skip


def errors_of_correct_model(kind, seed, mean_rate, n=5_000):
    rng = np.random.default_rng(seed)
    shop = rng.integers(40, size=n)
    rate = mean_rate * rng.lognormal(-0.5, 1.0, 40)[shop] * rng.uniform(0.5, 1.5, n)
    model, given, y, weight = draw(kind, rng, np.minimum(rate, 0.99), 1.0)
    X = pd.DataFrame({"shop": pd.Categorical(shop), "day": rng.integers(7, size=n), "given": given})
    return list_errors(model, X, y, weight)


def errors_of_wrong_model(kind, seed, mean_rate, factor=2.0, n_expected=50):
    rng = np.random.default_rng(seed)
    shop = np.repeat(np.arange(4), round(n_expected / mean_rate))
    rate = mean_rate * rng.uniform(0.9, 1.1, len(shop))
    model, given, y, weight = draw(kind, rng, rate, np.where(shop == 0, factor, 1.0))
    return list_errors(model, pd.DataFrame({"shop": shop, "given": given}), y, weight)


@pytest.mark.parametrize("kind", KINDS)
def test_only_wrong_groups_are_listed(kind):
    assert errors_of_correct_model(kind, 0, 0.001) == []
    assert errors_of_wrong_model(kind, 0, 0.5, n_expected=500) == ["shop = 0"]


@pytest.mark.parametrize("n_events", [0, 1, 2, 3])
@pytest.mark.parametrize("weight", [None, 0.01, 1_000.0])
def test_rare_events_are_judged_by_the_binomial_distribution(n_events, weight):
    X = pd.DataFrame({"shop": np.repeat([0, 1], 100), "given": 0.0003})
    weights = None if weight is None else np.full(200, weight)
    errors = list_errors(GivenProbability(), X, np.arange(200) < n_events, weights)
    assert bool(errors) == (stats.binom.sf(n_events - 1, 100, 0.0003) < stats.norm.sf(4.0))


@pytest.mark.parametrize("kind", KINDS[:3])
@pytest.mark.parametrize("factor", [0.0, 2.0])
def test_an_error_in_a_group_with_50_expected_events_is_listed(kind, factor):
    assert errors_of_wrong_model(kind, 1, 0.05, max(factor, 1e-9)) == ["shop = 0"]


@pytest.mark.parametrize("unit", [0.001, 1.0, 100.0])
@pytest.mark.parametrize("kind", ["mostly zero", "counts"])
def test_ties_with_a_quantile_do_not_depend_on_the_unit(kind, unit):
    rng = np.random.default_rng(0)
    shop = np.arange(3_000) % 3
    if kind == "counts":
        y = rng.poisson(2.0, len(shop))
        medians = np.array([3.0, 1.9, 2.1])
    else:
        y = np.where(rng.random(len(shop)) < 0.7, 0.0, rng.uniform(0.0, 0.3, len(shop)))
        medians = np.array([0.45, -0.001, 0.001])
    X = pd.DataFrame({"shop": shop, "given": unit * rng.normal(medians[shop], 1e-5)})
    assert list_errors(GivenValue("quantile", 0.5), X, unit * y) == ["shop = 0"]


def errors_of_fitted_model(kind, seed, mean_rate, n_train=20_000, n_test=5_000):
    rng = np.random.default_rng(seed)
    n = n_train + n_test
    shop = rng.integers(12, size=n)
    X = pd.DataFrame({"shop": pd.Categorical(shop), "x": rng.normal(size=n)})
    score = rng.normal(0.0, 0.7, 12)[shop] + 0.3 * X["x"].to_numpy()
    if kind == "binary":
        last = LogisticRegression()
        y = score + rng.logistic(size=n) > np.log(1.0 / mean_rate - 1.0)
    elif kind == "poisson":
        last = PoissonRegressor(alpha=1.0 / n_train)
        y = rng.poisson(mean_rate * np.exp(score))
    else:
        last = QuantileRegressor(quantile=1.0 - max(mean_rate, 0.01), alpha=0.0, tol=1e-4)
        y = score + rng.normal(size=n)
    y[0] = 1  # A fit needs at least one event.
    model = make_pipeline(TableVectorizer(), last).fit(X[:n_train], y[:n_train])
    return list_errors(model, X[n_train:], y[n_train:])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("errors_of", "kind"),
    [(errors_of_correct_model, kind) for kind in KINDS]
    + [(errors_of_fitted_model, kind) for kind in KINDS[:3]],
)
@pytest.mark.parametrize("n_models", [20, soak(200)])
def test_few_correct_models_get_a_false_alarm(errors_of, kind, n_models, record_property):
    rates = np.geomspace(1e-4, 0.5, n_models)
    n_blamed = sum(bool(errors_of(kind, seed, rate)) for seed, rate in enumerate(rates))
    record_property("n_blamed", n_blamed)
    assert n_blamed <= 0.05 * n_models


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS[:3])
@pytest.mark.parametrize("n_models", [20, soak(200)])
def test_most_planted_errors_are_listed(kind, n_models, record_property):
    rates = np.geomspace(1e-3, 0.5, n_models)
    errors = [errors_of_wrong_model(kind, seed, rate) for seed, rate in enumerate(rates)]
    n_listed = sum("shop = 0" in each for each in errors)
    record_property("n_listed", n_listed)
    assert n_listed >= 0.9 * n_models
