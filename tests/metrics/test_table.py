"""Every route to a metric gives scikit-learn's value, and one entry of the table opens them all."""

from __future__ import annotations

import pickle
import re
from pathlib import Path

import dask.array as da
import numpy as np
import pytest
import sklearn.linear_model
import sklearn.metrics
from sklearn.model_selection import KFold
from support.clinics import allow_bins

import dask_dml as dml
from dask_dml import metrics
from dask_dml.ensemble import HistGradientBoostingRegressor, RandomForestRegressor
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression, Ridge, RidgeCV, TweedieRegressor
from dask_dml.metrics._reductions import AllRows, LabelCounts
from dask_dml.metrics._table import METRICS
from dask_dml.model_selection import GridSearchCV, cross_validate
from dask_dml.wrappers import ParallelPostFit

pytestmark = [
    allow_bins,
    pytest.mark.filterwarnings("ignore::sklearn.exceptions.UndefinedMetricWarning"),
    pytest.mark.filterwarnings("ignore:(y_pred contains classes|No positive class found)"),
]

N = 60
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(N, 2))
AMOUNT = 10.0 + X[:, 0] + RANDOM.normal(size=N)
TWO = (AMOUNT > 10.0).astype(int)
THREE = np.digitize(AMOUNT, [9.5, 10.5])
ONES = np.ones(N)
WEIGHT = np.where(np.arange(N) < 30, 0.0, RANDOM.uniform(0.5, 2.0, N))  # One party weighs nothing.


def lazy(values):
    return da.from_array(values, chunks=(20, *values.shape[1:]))


def open_parties(folder, y, weight=ONES):
    parts = {"north": slice(30), "south": slice(30, N)}
    for name, rows in parts.items():
        dml.write_dataset(folder / name, X[rows], y[rows], sample_weight=weight[rows])
    return dml.open_dataset([folder / name for name in parts], join="rows", owners=[*parts])


def list_inputs(folder, y, weight):
    """The same features, target and weights in memory, as Dask arrays and at parties."""
    rows = X[: len(y)], y, weight
    inputs = [rows, tuple(map(lazy, rows))]
    if len(y) == N:
        parties = open_parties(folder, y, weight)
        inputs.append((parties, parties.y, parties.sample_weight))
    return inputs


def stop_early(scoring, trained_on, y, weight):
    """Return the validation score of one tree, and the predictions that it is based on."""
    trees = HistGradientBoostingRegressor(max_iter=1, scoring=scoring, early_stopping=True)
    trees.fit(X, trained_on, X_val=X[: len(y)], y_val=y, sample_weight_val=weight)
    return trees.validation_score_[1], trees.predict(X[: len(y)])


# The targets for training and for the test, and the weights of the test.
REGRESSIONS = {
    "constant": (AMOUNT, 2.0 * ONES, ONES),
    "constant and exact": (0.0 * ONES, 0.0 * ONES, ONES),
    "one row": (AMOUNT, AMOUNT[:1], ONES[:1]),
    "zero weights": (AMOUNT, AMOUNT, WEIGHT),
    "large offset": (1e9 + AMOUNT, 1e9 + AMOUNT, ONES),
}


@pytest.mark.slow(ci_cases=5)
@pytest.mark.filterwarnings("ignore:.*is NaN in every iteration")
@pytest.mark.parametrize("case", REGRESSIONS)
def test_every_route_gives_the_r2_of_scikit_learn(case, tmp_path):
    trained_on, y, weight = REGRESSIONS[case]

    def r2(target, predicted, weight=None):
        value = sklearn.metrics.r2_score(target, predicted, sample_weight=weight)
        return pytest.approx(value, rel=1e-5, nan_ok=True)

    model = Ridge().fit(X, trained_on)
    expected = r2(y, model.predict(X[: len(y)]), weight)
    for features, target, weights in list_inputs(tmp_path, y, weight):
        assert metrics.r2_score(target, model.predict(features), sample_weight=weights) == expected
        assert metrics.get_scorer("r2")(model, features, target, sample_weight=weights) == expected
        assert model.score(features, target, weights) == expected
        assert metrics.evaluate(model, features, target, weights).get("r2", np.nan) == expected

    score, predicted = stop_early("r2", trained_on, y, weight)
    assert score == r2(y, predicted, weight)

    if len(y) == N:
        forest = RandomForestRegressor(30, oob_score=True, random_state=0).fit(X, y)
        assert forest.oob_score_ == r2(y, forest.oob_prediction_)


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize("first_fold", [2.0, 1e9 + AMOUNT], ids=["constant", "far away"])
def test_folds_have_the_r2_of_scikit_learn(first_fold):
    y = np.where(np.arange(N) < 30, first_fold, AMOUNT)
    expected = pytest.approx(sklearn.linear_model.RidgeCV([1.0, 2.0], cv=2).fit(X, y).best_score_)
    assert RidgeCV([1.0, 2.0], cv=2).fit(lazy(X), lazy(y)).best_score_ == expected
    assert GridSearchCV(Ridge(), {"alpha": [1.0, 2.0]}, cv=2).fit(X, y).best_score_ == expected


CLASSIFICATIONS = {
    "absent class": (THREE, THREE.clip(0, 1), ONES),
    "no positives": (TWO, 0 * TWO, ONES),
    "zero weights": (TWO, TWO, WEIGHT),
}


@pytest.mark.slow(quick_cases=1, ci_cases=3)
@pytest.mark.parametrize("case", CLASSIFICATIONS)
def test_every_route_gives_a_classifier_the_scores_of_scikit_learn(case, tmp_path):
    trained_on, y, weight = CLASSIFICATIONS[case]
    model = LogisticRegression().fit(X, trained_on)
    names = ["f1", "roc_auc", "average_precision"] if trained_on is TWO else ["f1_macro"]
    for features, target, weights in list_inputs(tmp_path, y, weight):
        evaluated = metrics.evaluate(model, features, target, weights)
        assert model.score(features, target, weights) == pytest.approx(evaluated["accuracy"])
        for name in ["accuracy", "balanced_accuracy", *names]:
            value = sklearn.metrics.get_scorer(name)(model, X, y, sample_weight=weight)
            expected = pytest.approx(value, rel=1e-4, nan_ok=True)  # Parties round binned weights.
            scorer = metrics.get_scorer(name)
            assert scorer(model, features, target, sample_weight=weights) == expected
            assert evaluated.get(name.removesuffix("_macro"), np.nan) == expected


@pytest.mark.slow
@pytest.mark.parametrize("power", [1.0, 0.0, 1.5, 2.0])
def test_the_explained_deviance_adds_up_over_blocks(power, tmp_path):
    y = np.where(np.arange(N) < 40, float(power == 2.0), AMOUNT)  # A block may have the mean 0.
    model = TweedieRegressor(power=power).fit(X, AMOUNT)
    d2 = sklearn.metrics.d2_tweedie_score(y, model.predict(X), sample_weight=WEIGHT, power=power)
    for rows in list_inputs(tmp_path, y, WEIGHT):
        assert model.score(*rows) == pytest.approx(d2)
    assert model.score(lazy(X), lazy(0.1 * ONES)) == 0.0


@pytest.mark.parametrize("convert", [np.asarray, lazy])
@pytest.mark.parametrize("invalid", [-1.0, 0.0, np.nan, np.inf])
def test_the_explained_deviance_refuses_invalid_predictions(convert, invalid):
    predicted = np.append(AMOUNT[:-1], invalid)
    with pytest.raises(ValueError, match=r"strictly positive|NaN|infinity"):
        metrics.d2_tweedie_score(convert(AMOUNT), convert(predicted), power=1)


@pytest.mark.filterwarnings("ignore:invalid value encountered")
@pytest.mark.parametrize("model_type", [TweedieRegressor, sklearn.linear_model.TweedieRegressor])
def test_a_model_with_invalid_predictions_scores_nan(model_type):
    model = model_type(power=1, link="identity").fit(X, 10.0 + AMOUNT)
    model.intercept_ = -100.0
    assert np.isnan(model.score(X, AMOUNT))


def test_weights_that_are_all_zero_are_refused(tmp_path):
    model = Ridge().fit(X, AMOUNT)
    for rows in list_inputs(tmp_path, AMOUNT, 0.0 * ONES):
        with pytest.raises(ValueError, match="non-zero"):
            model.score(*rows)


def test_a_party_does_not_name_its_amounts_as_labels(tmp_path):
    parties = open_parties(tmp_path, 7_654_300 + np.arange(N))
    model = LogisticRegression().fit(X, TWO)
    constant = Ridge().fit(X, 0.0 * ONES)
    for call in (
        lambda: metrics.get_scorer("f1_macro")(constant, parties),
        lambda: metrics.get_scorer("neg_log_loss")(model, parties),
        lambda: metrics.confusion_matrix(parties.y, model.predict(parties)),
    ):
        with pytest.raises(DataError, match="amounts") as caught:
            call()
        assert "76543" not in str(caught.value)


def test_parties_predict_each_row_once(tmp_path, monkeypatch):
    model = LogisticRegression().fit(X, TWO)
    decide = LogisticRegression.decision_function
    lengths = []

    def decision_function(self, X):
        lengths.append(len(X))
        return decide(self, X)

    monkeypatch.setattr(LogisticRegression, "decision_function", decision_function)
    metrics.evaluate(model, open_parties(tmp_path, TWO))
    assert sum(lengths) == N


@pytest.mark.slow
def test_the_recipe_for_a_new_metric_opens_every_route(tmp_path, monkeypatch):
    page = (Path(__file__).parents[2] / "docs/background/extending.md").read_text("utf-8")
    monkeypatch.setitem(METRICS, "wape", None)  # so that the entry is removed afterwards
    exec(re.search(r"## Adding a metric.*?```python\n(.*?)```", page, re.DOTALL)[1], {})

    def wape(y, predicted, weight=1.0):
        return np.sum(weight * abs(y - predicted)) / np.sum(weight * y)

    model = Ridge().fit(X, AMOUNT)
    expected = pytest.approx(wape(AMOUNT, model.predict(X), WEIGHT))
    scorer = metrics.get_scorer("neg_wape")
    for features, y, weight in list_inputs(tmp_path / "weighted", AMOUNT, WEIGHT):
        assert metrics.wape(y, model.predict(features), sample_weight=weight) == expected
        assert -scorer(model, features, y, sample_weight=weight) == expected
    assert -ParallelPostFit(model, scoring="neg_wape").score(lazy(X), AMOUNT, WEIGHT) == expected

    folds = cross_validate(model, X, AMOUNT, cv=2, scoring=sklearn.metrics.make_scorer(wape))
    for features, y, _ in list_inputs(tmp_path, AMOUNT, ONES):
        results = cross_validate(model, features, y, cv=KFold(2), scoring=["r2", "neg_wape"])
        np.testing.assert_allclose(-results["test_neg_wape"], folds["test_score"])
        search = GridSearchCV(model, {"alpha": [1.0, 1e6]}, cv=KFold(2), scoring="neg_wape")
        assert -search.fit(features, y).best_score_ == pytest.approx(folds["test_score"].mean())
        assert -search.score(features, y) == pytest.approx(wape(AMOUNT, model.predict(X)))

    score, predicted = stop_early("neg_wape", AMOUNT, AMOUNT, WEIGHT)
    assert -score == pytest.approx(wape(AMOUNT, predicted, WEIGHT))


def specificity(y_true, y_pred, sample_weight=None):
    return sklearn.metrics.recall_score(y_true, y_pred, pos_label=0, sample_weight=sample_weight)


def test_parties_take_a_new_metric_of_labels_unless_it_discloses_rows(tmp_path, monkeypatch):
    monkeypatch.setitem(METRICS, "specificity", LabelCounts(specificity, scoring="specificity"))
    model = LogisticRegression().fit(X, TWO)
    expected = pytest.approx(specificity(TWO, model.predict(X)))
    scorer = pickle.loads(pickle.dumps(metrics.get_scorer("specificity")))  # noqa: S301
    for features, y, _ in list_inputs(tmp_path, TWO, ONES):
        assert metrics.specificity(y, model.predict(features)) == expected
        assert scorer(model, features, y) == expected
    METRICS["specificity"] = AllRows(specificity, scoring="specificity")
    with pytest.raises(IncompatibleError, match="needs single rows"):
        metrics.get_scorer("specificity")(model, features)
