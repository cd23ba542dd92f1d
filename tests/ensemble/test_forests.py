"""Random forests, beside scikit-learn's."""

from __future__ import annotations

import tracemalloc

import dask.array as da
import numpy as np
import pandas as pd
import pytest
from sklearn import ensemble as sklearn_ensemble
from sklearn.metrics import accuracy_score, log_loss, mean_squared_error, r2_score, recall_score
from sklearn.tree import DecisionTreeClassifier, DecisionTreeRegressor
from support.databases import run_onnx

import dask_dml as dml
from dask_dml._call.runtime.runtime import Runtime
from dask_dml.ensemble import RandomForestClassifier, RandomForestRegressor
from dask_dml.ensemble import _bagging as forests
from dask_dml.ensemble._block_state import TreeBlockState
from dask_dml.errors import IncompatibleError


def draw_rows(n_rows, seed, n_classes=None):
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n_rows, 6))
    y = np.maximum(X[:, 0], X[:, 1]) + np.sin(3 * X[:, 3]) + 0.3 * rng.normal(size=n_rows)
    if n_classes is not None:
        y = np.digitize(y, [-0.5, 0.5, 1.5][: n_classes - 1])
    return X, y


def get_bits(model):
    trees = model._ensemble.trees
    return [each.tobytes() for each in vars(trees).values()] + [model.oob_score_]


@pytest.mark.slow
@pytest.mark.parametrize("n_classes", [2, 4])
def test_classifier_is_as_good_as_scikit_learns(n_classes):
    (X, y), (other_X, other_y) = (draw_rows(2_000, seed, n_classes) for seed in (0, 1))
    settings = {"n_estimators": 20, "max_leaf_nodes": 63}
    ours = RandomForestClassifier(**settings).fit(X, y)
    theirs = sklearn_ensemble.RandomForestClassifier(**settings, oob_score=True, random_state=0)
    theirs.fit(X, y)
    found = ours.predict_proba(other_X)
    np.testing.assert_allclose(found.sum(axis=1), 1.0)
    # The loss of so few trees varies by 3 % between seeds, in both libraries.
    assert log_loss(other_y, found) < 1.1 * log_loss(other_y, theirs.predict_proba(other_X))
    assert ours.score(other_X, other_y) > theirs.score(other_X, other_y) - 0.02
    assert ours.oob_score_ == pytest.approx(theirs.oob_score_, abs=0.02)


@pytest.mark.slow
def test_regressor_is_as_good_as_scikit_learns():
    (X, y), (other_X, other_y) = (draw_rows(2_000, seed) for seed in (0, 1))
    settings = {"n_estimators": 20, "max_leaf_nodes": 63}
    ours = RandomForestRegressor(**settings).fit(X, y)
    theirs = sklearn_ensemble.RandomForestRegressor(**settings, oob_score=True, random_state=0)
    theirs.fit(X, y)
    loss, reached = (mean_squared_error(other_y, each.predict(other_X)) for each in (theirs, ours))
    assert reached < 1.04 * loss
    assert ours.oob_score_ == pytest.approx(theirs.oob_score_, abs=0.02)


def test_forest_does_not_depend_on_blocks_and_lost_rows(monkeypatch):
    X, y = draw_rows(1_500, 0)
    settings = {"n_estimators": 5, "max_leaf_nodes": 15, "max_features": 0.5}
    expected = get_bits(RandomForestRegressor(**settings).fit(X, y))
    # All trees grow one after the other, on rows that forget what they have kept.
    monkeypatch.setattr(forests, "_GROWING_BYTES", 1)
    start = TreeBlockState.start

    def start_anew(rows, bins, query):
        TreeBlockState.__init__(rows, rows.samples, rows.layout)
        return start(rows, bins, query)

    monkeypatch.setattr(TreeBlockState, "start", start_anew)
    lazy = (da.from_array(each, chunks=(400, *each.shape[1:])) for each in (X, y))
    found = get_bits(RandomForestRegressor(**settings, runtime=Runtime(client="local")).fit(*lazy))
    assert found[:-1] == expected[:-1]
    assert found[-1] == pytest.approx(expected[-1], rel=1e-12)


@pytest.mark.slow
def test_warm_start_adds_the_trees_of_a_larger_forest():
    X, y = draw_rows(500, 0, 3)
    expected = RandomForestClassifier(8).fit(X, y)
    model = RandomForestClassifier(3, warm_start=True).fit(X, y).set_params(n_estimators=8)
    np.testing.assert_allclose(model.fit(X, y).predict_proba(X), expected.predict_proba(X))
    assert model.oob_score_ == pytest.approx(expected.oob_score_)
    with pytest.raises(IncompatibleError, match="n_estimators=2 must be larger"):
        model.set_params(n_estimators=2).fit(X, y)


@pytest.mark.slow
def test_siblings_draw_features_independently():
    X, y = draw_rows(200, 0)
    settings = {"max_leaf_nodes": 4, "max_depth": 2, "max_features": 1, "bootstrap": False}
    trees = RandomForestRegressor(300, **settings).fit(X, y)._ensemble.trees
    _, left, right = trees.columns[trees.children != np.arange(len(trees.columns))].reshape(-1, 3).T
    # One of six columns is drawn, so that a sixth of the pairs are equal.
    assert 0.1 < np.mean(left == right) < 0.25


@pytest.mark.parametrize(("highest", "expected"), [(1.0, [0.0, 1.0]), (np.nan, [0.0, 0.0])])
def test_thresholds_are_in_the_middle_between_the_rows_of_a_node(highest, expected):
    # The rows of the first group have no values from 50 to 99, where the other group has its own.
    values = np.arange(150.0)
    is_other = (values >= 50.0) & (values < 100.0)
    y = np.where(is_other, 9.0, values >= 100.0)
    X = np.column_stack([is_other, np.where(values >= 100.0, highest * values, values)])
    X[50, 1] = 10.0  # Only the first feature separates the groups, so there is no tie.
    model = RandomForestRegressor(1, bootstrap=False, max_leaf_nodes=3).fit(X, y)
    np.testing.assert_allclose(model.predict([[0.0, 60.0], [0.0, 90.0]]), expected, atol=1e-6)


def test_a_tree_of_all_rows_fits_them_exactly():
    X, y = draw_rows(300, 0, 4)
    model = RandomForestClassifier(1, bootstrap=False, max_leaf_nodes=None).fit(X, y)
    np.testing.assert_array_equal(model.predict(X), y)
    assert np.isnan(model.oob_score_)


@pytest.mark.slow
def test_rows_without_weight_change_nothing():
    X, y = draw_rows(600, 0)
    weight = np.repeat([1.0, 0.0], 300)
    model = RandomForestRegressor(5).fit(X, y, weight)
    expected = model.predict(X)
    other = RandomForestRegressor(5).fit(X, np.where(weight > 0.0, y, 1.0), weight)
    np.testing.assert_allclose(other.predict(X), expected)


def test_weighted_classes_are_found_more_often():
    X, y = draw_rows(2_000, 0)
    y = y > 2.0
    recalls = [
        recall_score(
            y, RandomForestClassifier(10, max_leaf_nodes=8, class_weight=w).fit(X, y).predict(X)
        )
        for w in (None, "balanced")
    ]
    assert recalls[1] > recalls[0] + 0.2


@pytest.mark.fresh_process
def test_few_rows_take_little_memory():
    tracemalloc.start()
    RandomForestRegressor(5).fit([[1.0]], [3.7])
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 2e8


def test_targets_without_information():
    assert RandomForestRegressor(5).fit([[1.0]], [3.7]).predict([[2.0]]) == pytest.approx(3.7)
    X, _ = draw_rows(200, 0)
    model = RandomForestRegressor(5).fit(X, np.full(200, 3.7))
    np.testing.assert_allclose(model.predict(X), 3.7)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"max_features": "all"}, r"max_features=...\) must be an integer"),
        ({"max_samples": -1.5}, r"max_samples=...\) must be an integer"),
        ({"min_samples_leaf": 1.5}, r"min_samples_leaf=...\) must be an integer"),
        ({"oob_score": True, "bootstrap": False}, "only available if bootstrap=True"),
        ({"max_samples": 9, "bootstrap": False}, "needs bootstrap=True"),
    ],
)
def test_wrong_arguments_are_named(arguments, message):
    with pytest.raises(ValueError, match=message):
        RandomForestRegressor(**arguments).fit([[1.0]], [1.0])


@pytest.mark.slow
def test_the_out_of_bag_score_does_not_depend_on_the_mean_of_the_target():
    X = np.random.default_rng(0).normal(size=(1_000, 3))
    near, far = (RandomForestRegressor(10).fit(X, X[:, 0] + mean).oob_score_ for mean in (0, 1.7e9))
    assert far == pytest.approx(near, abs=0.01)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("criterion", ["gini", "entropy", "poisson", "squared_error"])
def test_a_tree_of_all_rows_and_features_is_scikit_learns(criterion):
    is_classifier = criterion in ("gini", "entropy")
    X, y = draw_rows(250, 0, 4 if is_classifier else None)
    y = y if is_classifier else np.exp(y)
    weight = np.random.default_rng(1).uniform(1, 3, 250)
    settings = {"criterion": criterion, "max_leaf_nodes": 9, "min_samples_leaf": 0.05}
    forest = RandomForestClassifier if is_classifier else RandomForestRegressor
    tree = DecisionTreeClassifier if is_classifier else DecisionTreeRegressor
    ours = forest(1, bootstrap=False, max_features=None, **settings).fit(X, y, weight)
    theirs = tree(**settings).fit(X, y, weight)
    method = "predict" + "_proba" * is_classifier
    np.testing.assert_allclose(getattr(ours, method)(X), getattr(theirs, method)(X), atol=1e-9)
    np.testing.assert_allclose(ours.feature_importances_, theirs.feature_importances_, atol=1e-9)
    assert len({*zip(ours.apply(X)[:, 0], theirs.apply(X), strict=True)}) == 9


def test_a_node_draws_more_features_if_its_own_are_constant():
    X = np.eye(40)
    y = np.arange(40)
    model = RandomForestClassifier(1, bootstrap=False, max_features=1)
    with pytest.warns(UserWarning, match="different numbers"):
        assert model.fit(X, y).score(X, y) == 1.0


def test_predictions_stay_within_the_range_of_the_target():
    X, y = draw_rows(500, 0)
    found = RandomForestRegressor(7).fit(X, np.clip(y, 0.1, 0.7)).predict(X)
    assert (found.min(), found.max()) == (pytest.approx(0.1), pytest.approx(0.7))
    assert 0.1 <= found.min() <= found.max() <= 0.7


def test_samples_are_drawn_in_proportion_to_their_weight():
    y = np.arange(1_000) % 2
    for unit in (1e-9, 1e3):
        model = RandomForestRegressor(20).fit(np.zeros((1_000, 1)), y, unit * (1.0 + 8.0 * y))
        assert model.predict([[0.0]]) == pytest.approx(0.9, abs=0.01)
    # A heavy sample is drawn many times, so that few of the others are.
    assert model._ensemble.trees.weights.mean() == pytest.approx(500 * (0.18 + 0.83), rel=0.03)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_classes", [3, 2, None])
def test_out_of_bag_predictions_give_the_out_of_bag_score(n_classes):
    X, y = draw_rows(300, 0, n_classes)
    kind = RandomForestClassifier if n_classes else RandomForestRegressor
    name, metric = (
        ("oob_decision_function_", accuracy_score) if n_classes else ("oob_prediction_", r2_score)
    )
    model = kind(25, max_leaf_nodes=8, oob_score=True).fit(X, y)
    found = getattr(model, name)
    score = model.oob_score_
    assert score == pytest.approx(metric(y, found.argmax(axis=1) if n_classes else found))
    model.set_params(oob_score=metric).fit(da.from_array(X, chunks=(70, 6)), da.from_array(y, 70))
    assert model.oob_score_ == pytest.approx(score)
    np.testing.assert_array_equal(getattr(model, name).compute(), found)
    assert not hasattr(model.set_params(oob_score=False).fit(X, y), name)


@pytest.mark.slow
def test_one_tree_for_all_classes_is_explained_saved_and_exported(tmp_path):
    X, y = draw_rows(400, 0, 4)
    X[:, 2], X[:, 5] = 1.0, np.arange(400) % 7
    model = RandomForestClassifier(5, categorical_features=[5]).fit(X, y)
    expected = model.predict_proba(X)
    assert len(model._ensemble.trees) == 5
    np.testing.assert_allclose(
        model.shap_values(X).sum(axis=1) + model.expected_value_, expected, atol=1e-9
    )
    model.save(tmp_path / "forest")
    np.testing.assert_array_equal(dml.load_model(tmp_path / "forest").predict_proba(X), expected)
    _, found = run_onnx(model, pd.DataFrame(X).add_prefix("x"), tmp_path)
    np.testing.assert_allclose(found, expected, atol=1e-12)


def test_a_warm_start_warns_about_values_outside_its_bins():
    days = pd.DataFrame({"day": np.arange(200.0), "shop": pd.Categorical(["a", "b"] * 100)})
    model = RandomForestRegressor(2, warm_start=True).fit(days[:100], days["day"][:100])
    model.set_params(n_estimators=3).fit(days[1:100:3], days["day"][1:100:3])
    with pytest.warns(UserWarning, match=r"warm_start=True.*\['day'\]"):
        model.set_params(n_estimators=4).fit(days[100:], days["day"][100:])
    other = days[:100].assign(shop=pd.Categorical(["a", "c"] * 50))
    with pytest.warns(UserWarning, match=r"warm_start=True.*\['shop'\]"):
        model.set_params(n_estimators=5).fit(other, other["day"])


def test_out_of_bag_results_of_a_warm_start_on_other_rows_are_refused():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(100, 2))
    y = rng.normal(size=100)
    model = RandomForestRegressor(25, warm_start=True, oob_score=True).fit(X, y)
    model.set_params(n_estimators=27).fit(X, y)
    with pytest.raises(ValueError, match=r"other rows than before.*oob_score=False"):
        model.set_params(n_estimators=30).fit(X[::-1], y[::-1])
    for n_estimators in (30, 31):
        model.set_params(oob_score=False, n_estimators=n_estimators).fit(X[::-1], y[::-1])
        assert np.isnan(model.oob_score_)
    assert model.score(X, y) > 0.5
    assert model.set_params(warm_start=False).fit(X, y).oob_score_ < 0.1
