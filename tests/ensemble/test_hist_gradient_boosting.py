"""Boosted trees, beside scikit-learn's."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pandas as pd
import pytest
from sklearn import ensemble as sklearn_ensemble
from sklearn.metrics import log_loss, mean_pinball_loss, mean_squared_error
from sklearn.utils.class_weight import compute_sample_weight

from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor


def draw_rows(n_rows, seed):
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n_rows, 6))
    X[rng.random(n_rows) < 0.2, 2] = np.nan
    return X, np.maximum(X[:, 0], X[:, 1]) + np.where(np.isnan(X[:, 2]), 1.0, 0.0) + np.sin(
        3 * X[:, 3]
    )


@pytest.mark.slow
@pytest.mark.parametrize("n_classes", [2, 3])
def test_classifier_is_as_good_as_scikit_learns(n_classes):
    (X, score), (other_X, other_score) = (draw_rows(4_000, seed) for seed in (0, 1))
    edges = np.quantile(score, np.arange(1, n_classes) / n_classes)
    y = np.searchsorted(edges, score)
    other_y = np.searchsorted(edges, other_score)
    settings = {"max_iter": 30, "early_stopping": False}
    ours = HistGradientBoostingClassifier(**settings).fit(X, y)
    theirs = sklearn_ensemble.HistGradientBoostingClassifier(**settings).fit(X, y)
    loss, reached = (log_loss(other_y, each.predict_proba(other_X)) for each in (theirs, ours))
    assert reached < 1.03 * loss


@pytest.mark.slow
def test_regressor_is_as_good_as_scikit_learns():
    (X, y), (other_X, other_y) = (draw_rows(4_000, seed) for seed in (0, 1))
    ours = HistGradientBoostingRegressor(max_iter=50).fit(X, y)
    theirs = sklearn_ensemble.HistGradientBoostingRegressor(max_iter=50).fit(X, y)
    loss, reached = (mean_squared_error(other_y, each.predict(other_X)) for each in (theirs, ours))
    assert reached < 1.03 * loss


@pytest.mark.slow
@pytest.mark.parametrize("level", [0.5, 0.9])
def test_quantiles_are_as_good_as_scikit_learns(level):
    (X, y), (other_X, other_y) = (draw_rows(4_000, seed) for seed in (0, 1))
    noise = np.random.default_rng(2).exponential(size=(2, 4_000))
    y = y + noise[0]
    other_y = other_y + noise[1]
    settings = {"max_iter": 30, "loss": "quantile", "quantile": level}
    ours = HistGradientBoostingRegressor(**settings).fit(X, y)
    theirs = sklearn_ensemble.HistGradientBoostingRegressor(**settings).fit(X, y)
    loss, reached = (
        mean_pinball_loss(other_y, each.predict(other_X), alpha=level) for each in (theirs, ours)
    )
    assert reached < 1.03 * loss


def test_a_leaf_predicts_the_median_of_its_rows_whatever_the_blocks():
    rng = np.random.default_rng(0)
    group = rng.integers(0, 3, 600)
    weight = rng.integers(1, 4, 600)
    X = group[:, None].astype(float)
    y = 5.0 * group + rng.standard_cauchy(600)
    model = HistGradientBoostingRegressor("absolute_error", max_iter=1, learning_rate=1.0)
    found = model.fit(X, y, weight).predict([[0.0], [1.0], [2.0]])
    medians = [
        np.quantile(np.repeat(y, weight)[np.repeat(group, weight) == k], 0.5, method="inverted_cdf")
        for k in range(3)
    ]
    np.testing.assert_allclose(found, medians, atol=0.002)
    lazy = [da.from_array(values, chunks=70) for values in (X, y, weight)]
    assert model.fit(*lazy).predict([[0.0], [1.0], [2.0]]).tobytes() == found.tobytes()


@pytest.mark.slow
def test_class_weights_are_weights_of_rows():
    X, score = draw_rows(1_000, 0)
    y = np.array(["no", "yes"])[(score > 1.5).astype(int)]
    settings = {"max_iter": 5, "early_stopping": False}
    weighted = HistGradientBoostingClassifier(class_weight={"yes": 3.0}, **settings).fit(X, y)
    plain = HistGradientBoostingClassifier(**settings).fit(X, y, np.where(y == "yes", 3.0, 1.0))
    np.testing.assert_array_equal(weighted.predict_proba(X), plain.predict_proba(X))
    balanced = HistGradientBoostingClassifier(class_weight="balanced", **settings).fit(X, y)
    plain.fit(X, y, compute_sample_weight("balanced", y))
    np.testing.assert_allclose(balanced.predict_proba(X), plain.predict_proba(X))


@pytest.mark.slow
def test_rows_without_weight_do_not_affect_the_trees():
    X = [[1, 0], [1, 0], [1, 0], [0, 1], [0, 1]]
    y = [0, 0, 1, 0, 0]
    for kind in (HistGradientBoostingClassifier, HistGradientBoostingRegressor):
        model = kind(min_samples_leaf=1).fit(X, y, sample_weight=[0, 0, 1, 1, 1])
        assert model.predict([[1, 0]])[0] > 0.5


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["squared_error", "absolute_error"])
@pytest.mark.parametrize("constraints", [[1, 0, -1], {"c": -1, "a": 1}])
def test_predictions_follow_monotonic_constraints(loss, constraints):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(rng.random((800, 3)), columns=list("abc"))
    y = 2.0 * frame.a + np.sin(20.0 * frame.a) - frame.c + np.cos(20.0 * frame.c) + frame.b
    X = frame if isinstance(constraints, dict) else frame.to_numpy()
    model = HistGradientBoostingRegressor(loss, max_iter=20, monotonic_cst=constraints).fit(X, y)
    for column, direction in (("a", 1), ("c", -1)):
        line = pd.DataFrame(0.5, index=range(100), columns=list("abc"))
        line[column] = np.linspace(0.0, 1.0, 100)
        steps = np.diff(model.predict(line if isinstance(constraints, dict) else line.to_numpy()))
        assert (direction * steps >= 0.0).all()
        assert steps.any()


@pytest.mark.slow
def test_columns_of_different_groups_do_not_interact():
    X = np.random.default_rng(0).random((800, 3))
    y = X[:, 0] + X[:, 1] + 5.0 * X[:, 0] * X[:, 1] + X[:, 2]

    def interaction(**settings):
        model = HistGradientBoostingRegressor(max_iter=20, **settings).fit(X, y)
        corners = [[a, b, 0.5] for a, b in ((0.9, 0.9), (0.1, 0.1), (0.9, 0.1), (0.1, 0.9))]
        return model.predict(corners) @ [1.0, 1.0, -1.0, -1.0]

    assert interaction(interaction_cst=[{0, 2}]) == pytest.approx(0.0, abs=1e-9)
    assert interaction(interaction_cst="no_interactions") == pytest.approx(0.0, abs=1e-9)
    assert interaction(interaction_cst="pairwise") > 1.0


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["squared_error", "absolute_error"])
def test_a_warm_start_ends_with_the_same_model_as_one_fit(loss):
    X, y = draw_rows(1_000, 0)
    settings = {"early_stopping": True, "random_state": 3, "subsample": 0.5, "max_features": 0.5}
    whole = HistGradientBoostingRegressor(loss, max_iter=9, **settings).fit(X, y)
    model = HistGradientBoostingRegressor(loss, max_iter=4, warm_start=True, **settings).fit(X, y)
    model.set_params(max_iter=9).fit(X, y)
    assert model.n_iter_ == 9
    assert model.predict(X).tobytes() == whole.predict(X).tobytes()
    np.testing.assert_array_equal(model.validation_score_, whole.validation_score_)
    with pytest.raises(ValueError, match="max_iter=5 must be larger than or equal to n_iter_=9"):
        model.set_params(max_iter=5).fit(X, y)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("is_lazy", [False, True])
def test_x_val_is_used_for_early_stopping_and_not_for_training(is_lazy):
    X, score = draw_rows(1_000, 0)
    y = score > 1.0
    other_X = np.random.default_rng(1).normal(size=(200, 6))
    other_y = np.arange(200) % 2 == 0  # noise, which nothing predicts
    model = HistGradientBoostingClassifier(early_stopping=True, n_iter_no_change=3)
    rows = [da.from_array(values, chunks=300) for values in (X, y)] if is_lazy else [X, y]
    model.fit(*rows, X_val=other_X, y_val=other_y)
    assert model.n_iter_ < 10
    assert model.validation_score_[model.best_iteration_] == pytest.approx(
        -log_loss(other_y, model.predict_proba(other_X))
    )
    plain = HistGradientBoostingClassifier(early_stopping=False, max_iter=model.n_iter_).fit(X, y)
    np.testing.assert_array_equal(model.predict_proba(X), plain.predict_proba(X))


def test_scores_are_empty_without_early_stopping():
    X, y = draw_rows(100, 0)
    model = HistGradientBoostingRegressor(max_iter=3)
    assert len(model.fit(X, y).train_score_) == len(model.validation_score_) == 0
    model.set_params(early_stopping=True, validation_fraction=None).fit(X, y)
    assert len(model.validation_score_) == 0
    expected = -0.5 * mean_squared_error(y, model.predict(X))
    assert model.train_score_[-1] == pytest.approx(expected)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_classes", [2, 3])
def test_stages_are_the_predictions_of_shorter_fits(n_classes):
    X, score = draw_rows(300, 0)
    y = np.digitize(score, [1.0, 2.0][: n_classes - 1])
    model = HistGradientBoostingClassifier(max_iter=4).fit(X, y)
    shorter = HistGradientBoostingClassifier(max_iter=2).fit(X, y)
    for method in ("predict", "predict_proba"):
        stages = list(getattr(model, f"staged_{method}")(X))
        assert len(stages) == 4
        np.testing.assert_array_equal(stages[1], getattr(shorter, method)(X))
        np.testing.assert_array_equal(stages[3], getattr(model, method)(X))


SMALL = np.arange(12.0).reshape(6, 2)


@pytest.mark.parametrize(
    ("settings", "y", "message"),
    [
        ({"loss": "gamma"}, [1, 2, 3, 0, 1, 1], r"loss='gamma'\).* must be positive"),
        ({"loss": "poisson"}, [1, 2, 3, 0, -1, 1], r"loss='poisson'\).* must be at least 0"),
        ({"loss": "poisson"}, [0] * 6, "the weighted mean of y is 0"),
        ({"loss": "quantile"}, range(6), "needs a quantile between 0 and 1"),
        ({"loss": "absolute_error"}, [1e50] * 6, "rescale the target"),
        ({}, [1, 2, 3, 4, 5, np.nan], "contains NaN"),
        ({}, list("abcdef"), "use a classifier"),
        ({"monotonic_cst": [1]}, range(6), "monotonic_cst has shape"),
        ({"monotonic_cst": {"a": 1}}, range(6), "not fitted on data with feature names"),
        ({"interaction_cst": [{0, 9}]}, range(6), "feature indices from 0 to 1"),
        ({"interaction_cst": [0, 1]}, range(6), "a list of groups"),
        ({"scoring": "r3"}, range(6), "must be 'loss', a name from"),
        ({"max_bins": 256}, range(6), "from 2 to 255"),
        ({"early_stopping": True, "validation_fraction": 6}, range(6), "leaves no rows"),
    ],
)
def test_a_regressor_refuses_what_it_cannot_fit(settings, y, message):
    with pytest.raises(ValueError, match=message):
        HistGradientBoostingRegressor(**settings).fit(SMALL, np.array(y))


def test_a_classifier_refuses_what_it_cannot_fit():
    settings = {"min_samples_leaf": 1, "early_stopping": True, "warm_start": True}
    model = HistGradientBoostingClassifier(max_iter=2, **settings)
    with pytest.raises(ValueError, match=r"y_val has the classes \['c'\]"):
        model.fit(SMALL, list("ababab"), X_val=SMALL, y_val=["c"] * 6)
    with pytest.raises(ValueError, match="X_val is provided, but y_val was not"):
        model.fit(SMALL, list("ababab"), X_val=SMALL)
    with pytest.raises(ValueError, match="not supported for multiclass"):
        model.set_params(monotonic_cst=[0, 1]).fit(SMALL, list("abcabc"))
    model.set_params(monotonic_cst=None, early_stopping=False).fit(SMALL, list("ababab"))
    assert model.set_params(max_iter=3).fit(SMALL, list("ababab")).n_iter_ == 3
    with pytest.raises(ValueError, match="continues a model of the classes"):
        model.fit(SMALL, list("ccaacc"))
    with pytest.raises(ValueError, match="X has 1 features"):
        model.fit(SMALL[:, :1], list("ababab"))


def test_a_rare_class_does_not_make_the_fit_diverge():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(20_000, 4))
    y = 2.0 * X[:, 0] + X[:, 1] * X[:, 2] + rng.logistic(size=len(X)) > 9.0
    model = HistGradientBoostingClassifier(max_iter=10, early_stopping=False)
    found = model.fit(X[:10_000], y[:10_000]).predict_proba(X[10_000:])
    assert np.all(np.diff(model.history_["objective"]) < 0.0)
    assert log_loss(y[10_000:], found) < 1.5 * log_loss(y[10_000:], np.full(10_000, y.mean()))


@pytest.mark.parametrize("n_classes", [2, 3])
def test_the_last_stage_has_the_scores_of_the_model(n_classes):
    X, _ = draw_rows(300, 0)
    model = HistGradientBoostingClassifier(max_iter=3).fit(X, np.arange(300) % n_classes)
    *_, last = model.staged_decision_function(X)
    np.testing.assert_allclose(last, model.decision_function(X))


@pytest.mark.slow
def test_a_depth_that_the_default_number_of_leaves_caps_gets_a_warning():
    X = np.random.default_rng(0).uniform(-1, 1, size=(3_000, 2))
    y = np.sin(4 * X[:, 0] + 3 * X[:, 1])
    model = HistGradientBoostingRegressor(max_depth=10, max_iter=2, learning_rate=1.0)
    with pytest.warns(UserWarning, match="stop at 31 leaves.*max_leaf_nodes=None"):
        capped_score = model.fit(X, y).score(X, y)
    model.fit(X[:300], y[:300])  # These rows cannot fill 31 leaves.
    model.set_params(max_depth=5).fit(X, y)
    model.set_params(max_depth=10, max_leaf_nodes=20).fit(X, y)
    assert model.set_params(max_leaf_nodes=None).fit(X, y).score(X, y) > capped_score
