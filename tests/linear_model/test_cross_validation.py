"""Cross-validated estimators against scikit-learn's, fitted far beyond its default tolerance."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pandas as pd
import pytest
import sklearn.linear_model as sk
from sklearn.model_selection import GroupKFold, KFold, ShuffleSplit, StratifiedKFold
from support.oracles import HAS_ALPHA, get_fitted, translated

import dask_dml as dml
from dask_dml._engine.loop import StageStarted
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegressionCV, RidgeCV
from dask_dml.linear_model._objective import folds

LOCAL = dml.Runtime(client="local")
CS = [1e-3, 0.1, 1.0, 100.0]


def classification(n_classes=2, n=400, p=4, seed=11):
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n, p)) + rng.normal(size=p)
    scores = X @ rng.normal(size=(p, n_classes)) + rng.gumbel(size=(n, n_classes))
    return X, np.array(["b", "a", "d", "c"])[scores.argmax(axis=1)], rng.exponential(size=n)


def theirs(X, y, weight=None, **arguments):
    settings = {"Cs": CS, "cv": 5, "scoring": "accuracy"} | arguments
    return sk.LogisticRegressionCV(
        l1_ratios=(0.0,),
        solver="newton-cholesky",
        tol=1e-12,
        max_iter=1000,
        **translated(**settings, use_legacy_attributes=False),
    ).fit(X, y, sample_weight=weight)


def ours(X, y, weight=None, **arguments):
    settings = {"Cs": CS, "path_tol": 1e-12, "runtime": LOCAL} | arguments
    return LogisticRegressionCV(**settings).fit(X, y, weight)


def centered(coef):
    return coef if len(coef) == 1 else coef - coef.mean(axis=0)


def assert_alike(mine, other, fits=True):
    np.testing.assert_allclose(mine.scores_, other.scores_, rtol=0, atol=1e-6)
    np.testing.assert_allclose(mine.Cs_, get_fitted(other, "Cs_"))
    assert (mine.C_, mine.l1_ratio_) == (pytest.approx(get_fitted(other, "C_")), other.l1_ratio_)
    assert mine.coefs_paths_.shape == other.coefs_paths_.shape
    assert mine.coef_.shape == other.coef_.shape
    np.testing.assert_allclose(centered(mine.coef_), centered(other.coef_), rtol=1e-6, atol=1e-6)
    np.testing.assert_allclose(
        centered(mine.intercept_[:, None]), centered(other.intercept_[:, None]), atol=1e-6
    )
    if fits:
        assert mine.gap_ <= mine.tol


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scoring", "weighted"),
    [("accuracy", False), ("neg_log_loss", True), ("neg_brier_score", True)],
)
@pytest.mark.parametrize("n_classes", [2, 3])
def test_logistic_regression_is_scikit_learns(scoring, n_classes, weighted):
    X, y, weight = classification(n_classes)
    weight = weight if weighted else None
    mine = ours(X, y, weight, scoring=scoring)
    other = theirs(X, y, weight, scoring=scoring)
    assert_alike(mine, other)
    if n_classes == 2:
        np.testing.assert_allclose(mine.coefs_paths_, other.coefs_paths_, rtol=1e-5, atol=1e-6)
    if scoring != "neg_brier_score":  # scikit-learn's own score fails on strings
        assert mine.score(X, y, weight) == pytest.approx(other.score(X, y, sample_weight=weight))


@pytest.mark.slow
@pytest.mark.parametrize("scoring", ["roc_auc", "average_precision", "f1"])
def test_scores_of_two_classes_are_scikit_learns(scoring):
    X, y, weight = classification()
    y = (y == y[0]).astype(int)
    mine = ours(X, y, weight, scoring=scoring)
    other = theirs(X, y, weight, scoring=scoring)
    assert_alike(mine, other)
    assert mine.score(X, y, weight) == pytest.approx(other.score(X, y, sample_weight=weight))
    lazy = (da.from_array(a, chunks=(100, *a.shape[1:])) for a in (X, y, weight))
    assert mine.score(*lazy) == pytest.approx(mine.score(X, y, weight))
    with pytest.raises(IncompatibleError, match=f"'{scoring}'.*is for two classes, and y has 3"):
        LogisticRegressionCV(scoring=scoring).fit(X, np.arange(len(X)) % 3)


@pytest.mark.slow
@pytest.mark.parametrize("scoring", ["roc_auc", "average_precision"])
def test_areas_of_many_rows_are_counted_on_a_grid(scoring, monkeypatch):
    X, y, weight = classification(n=300_000)
    y = y == y[0]
    rows = da.from_array(X, chunks=(50_000, -1)), y, weight
    # The first penalty leaves all predictions close to the intercept.
    model = LogisticRegressionCV(Cs=[1e-12, 1.0], cv=2, scoring=scoring, runtime=LOCAL)
    exact = model.fit(*rows).scores_

    n_values = []
    compute_areas = folds.compute_areas

    def count_values(plan, tables):
        n_values.extend(len(table.values) for table in tables[0].values())
        return compute_areas(plan, tables)

    monkeypatch.setattr(folds, "compute_areas", count_values)
    model.set_params(Cs=[1e-12, 1.0] * 8).fit(*rows)
    np.testing.assert_allclose(model.scores_[..., :2], exact, atol=1e-4)
    assert max(n_values) < len(y) / 10


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    "arguments",
    [
        {"class_weight": "balanced"},
        {"class_weight": {"a": 3.0}, "scoring": "neg_log_loss"},
        {"fit_intercept": False},
        {"refit": False, "scoring": "neg_log_loss"},
        {"Cs": 5, "cv": 3},
        {"Cs": [0.1, np.inf], "scoring": "neg_log_loss"},
        {"cv": KFold(4)},
        {"cv": StratifiedKFold(3, shuffle=True, random_state=0), "scoring": "neg_log_loss"},
    ],
    ids=str,
)
@pytest.mark.filterwarnings(
    "ignore:divide by zero:RuntimeWarning:sklearn.linear_model._logistic"
)  # C_ for alpha=0
def test_arguments_mean_what_they_mean_in_scikit_learn(arguments):
    X, y, weight = classification()
    # Without a refit, the result depends on whether alpha or C is averaged.
    arguments = {"Cs": CS} | arguments
    settings = {"Cs": "deprecated"} | translated(**arguments)
    mine = ours(X, y, weight, **settings)
    other = theirs(X, y, weight, **arguments)
    if HAS_ALPHA and "class_weight" in arguments:
        # Since 1.10, scikit-learn weights the scores by class too, so only the models are the same.
        np.testing.assert_allclose(mine.coefs_paths_, other.coefs_paths_, rtol=1e-5, atol=1e-6)
        return
    assert_alike(mine, other, fits=arguments.get("refit", True))


# With all coefficients zero scikit-learn's saga stops before it has found the intercept.
L1_CS = [0.1, 1.0, 10.0]


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize(
    ("l1_ratios", "scoring", "weighted"),
    [((1.0,), "accuracy", True), ((0.0, 0.4, 1.0), "neg_log_loss", False)],
)
@pytest.mark.parametrize("n_classes", [2, 3])
def test_l1_ratios_are_tried_too(n_classes, l1_ratios, scoring, weighted):
    X, y, weight = classification(n_classes)
    weight = weight if weighted else None
    settings = {"Cs": L1_CS, "cv": 5, "scoring": scoring, "l1_ratios": l1_ratios}
    other = sk.LogisticRegressionCV(
        **translated(**settings, use_legacy_attributes=False),
        solver="saga",
        tol=1e-9,
        max_iter=10_000,
        random_state=0,
    ).fit(X, y, sample_weight=weight)
    mine = ours(X, y, weight, **settings, tol=1e-12)
    assert_alike(mine, other)
    assert mine.scores_.shape == (5, len(l1_ratios), 3)
    np.testing.assert_allclose(
        centered_paths(mine.coefs_paths_), centered_paths(other.coefs_paths_), rtol=1e-5, atol=1e-5
    )


def centered_paths(paths):
    """Intercepts of several classes less their mean, which says nothing."""
    paths = paths.copy()
    if paths.shape[3] > 1:
        paths[..., -1] -= paths[..., -1].mean(axis=3, keepdims=True)
    return paths


@pytest.mark.slow
def test_dropped_coefficients_are_exactly_zero():
    X, y, _ = classification(n=300, p=12)
    settings = {"Cs": [0.02, 0.1], "scoring": "neg_log_loss", "l1_ratios": (1.0,), "cv": 3}
    mine = ours(X, y, fit_intercept=False, tol=1e-12, **settings)
    other = sk.LogisticRegressionCV(
        **translated(**settings, use_legacy_attributes=False),
        solver="newton-cd" if HAS_ALPHA else "liblinear",
        fit_intercept=False,
        tol=1e-10,
        max_iter=10_000,
        random_state=0,
    ).fit(X, y)
    np.testing.assert_allclose(mine.coefs_paths_, other.coefs_paths_, atol=1e-6)
    assert 0.2 < np.mean(mine.coefs_paths_ == 0.0) < 0.8
    np.testing.assert_array_equal(mine.coefs_paths_ == 0.0, np.abs(other.coefs_paths_) < 1e-9)
    np.testing.assert_array_equal(mine.coef_ == 0.0, np.abs(other.coef_) < 1e-9)


@pytest.mark.slow
def test_without_refit_the_choices_are_means_over_folds():
    X, y, _ = classification()
    settings = {"Cs": L1_CS, "l1_ratios": (0.0, 0.4, 1.0), "scoring": "neg_log_loss"}
    mine = ours(X, y, refit=False, **settings)
    best = mine.scores_.swapaxes(1, 2).reshape(5, -1).argmax(axis=1)
    np.testing.assert_allclose(mine.C_, np.mean(np.repeat(L1_CS, 3)[best]))
    assert mine.l1_ratio_ == pytest.approx(np.mean(np.tile([0.0, 0.4, 1.0], 3)[best]))
    paths = mine.coefs_paths_.swapaxes(1, 2).reshape(5, 9, 1, -1)
    chosen = paths[np.arange(5), best].mean(axis=0)
    np.testing.assert_allclose(mine.coef_, chosen[:, :-1], atol=1e-12)
    np.testing.assert_allclose(mine.intercept_, chosen[:, -1], atol=1e-12)


def test_folds_may_be_listed():
    X, y, _ = classification()
    groups = np.arange(len(y)) % 7
    splits = list(GroupKFold(3).split(X, y, groups))
    assert_alike(ours(X, y, cv=splits), theirs(X, y, cv=splits))


@pytest.mark.slow
def test_dask_input_in_any_blocks_gives_the_folds_of_all_rows():
    X, y, weight = classification(3)
    order = np.argsort(y, kind="stable")[::-1]
    X = X[order]
    y = y[order]
    weight = weight[order]
    lazy = [da.from_array(values, chunks=(90, *values.shape[1:])) for values in (X, y, weight)]
    mine = ours(*lazy, scoring="neg_log_loss")
    assert_alike(mine, theirs(X, y, weight, scoring="neg_log_loss"))
    assert mine.score(*lazy) == pytest.approx(mine.score(X, y, weight))


@pytest.mark.slow
def test_passes_and_rounds_are_counted_and_reported():
    X, y, _ = classification(n=2000)
    events = []
    model = ours(X, y, Cs=20, path_tol=1e-6, callbacks=[events.append])
    history = model.history_
    assert model.n_passes_ == 1 + len(history)
    rounds = [event for event in events if not isinstance(event, StageStarted)]
    assert len(rounds) == len(history) + 2
    assert history["passes"].is_monotonic_increasing
    assert np.isfinite(history["objective"]).all()
    # 20 values times 5 folds, of which each by itself takes six or seven rounds.
    assert len(history) <= 10
    absolute = ours(X, y, Cs=20, path_tol=1e-6, l1_ratios=(0.5, 1.0))
    assert absolute.n_passes_ == 1 + len(absolute.history_)
    assert len(absolute.history_) <= 12


def test_too_many_coefficients_are_refused_with_what_would_work():
    X = np.random.default_rng(0).normal(size=(60, 2100))
    y = np.arange(60) % 2
    with pytest.raises(IncompatibleError, match="solver='lbfgs'"):
        ours(X, y)
    with pytest.raises(IncompatibleError, match=r"LogisticRegressionCV.*2101.*l1_ratio=\.\.\."):
        ours(X, y, l1_ratios=(0.0, 1.0))


@pytest.mark.parametrize(
    ("arguments", "error", "match"),
    [
        ({"cv": 1}, ValueError, "at least 2 folds"),
        ({"cv": "five"}, ValueError, "number of folds"),
        ({"cv": [0.1, 0.2]}, ValueError, "pairs of training"),
        ({"cv": np.array([1.0])}, ValueError, "pairs of training"),
        ({"cv": {}}, ValueError, "pairs of training"),
        ({"Cs": 0}, ValueError, "at least 1 value"),
        ({"Cs": [1.0, -1.0]}, ValueError, "must be positive, found -1.0"),
        ({"Cs": []}, ValueError, "list of numbers"),
        ({"scoring": "max_error"}, ValueError, "for all folds in one pass"),
        ({"scoring": pd.NA}, ValueError, "for all folds in one pass"),
        ({"scoring": np.zeros(2)}, ValueError, "for all folds in one pass"),
        ({"l1_ratios": (0.5, 1.5)}, ValueError, r"l1_ratios=.*at most 1, found 1\.5"),
        ({"l1_ratios": (-0.5,)}, ValueError, r"l1_ratios=.*at least 0, found -0\.5"),
        ({"l1_ratios": (np.nan,)}, ValueError, "l1_ratios=.*found nan"),
        ({"l1_ratios": ()}, ValueError, "l1_ratios=.*list of numbers"),
        ({"l1_ratios": 0.5}, ValueError, "l1_ratios=.*list of numbers"),
        ({"path_tol": 0.0}, ValueError, "path_tol"),
        ({"cv": ShuffleSplit(3)}, DataError, "split"),
        ({"cv": 1000}, DataError, "use fewer folds"),
    ],
    ids=str,
)
def test_invalid_arguments_are_refused(arguments, error, match):
    X, y, _ = classification()
    with pytest.raises(error, match=match):
        ours(X, y, **arguments)


def test_listed_folds_are_refused_for_data_that_is_elsewhere():
    X, y, _ = classification()
    with pytest.raises(IncompatibleError, match="row by row"):
        ours(da.from_array(X), da.from_array(y), cv=StratifiedKFold(3, shuffle=True))


def regression(n=300, p=5, seed=2):
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n, p)) * np.logspace(-1, 1, p) + 3.0 * rng.normal(size=p)
    return X, X @ rng.normal(size=p) + 4.0 * rng.normal(size=n) - 50.0, rng.exponential(size=n)


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize(
    ("scoring", "weighted", "fit_intercept"),
    [(None, False, True), ("r2", True, True), ("neg_mean_squared_error", True, False)],
)
@pytest.mark.parametrize("cv", [None, 4])
def test_ridge_is_scikit_learns(cv, scoring, weighted, fit_intercept):
    X, y, weight = regression()
    weight = weight if weighted else None
    settings = {
        "alphas": [1e-3, 10.0, 30.0, 1e5],
        "cv": cv,
        "scoring": scoring,
        "fit_intercept": fit_intercept,
    }
    other = sk.RidgeCV(**settings).fit(X, y, weight)
    mine = RidgeCV(**settings, runtime=LOCAL).fit(X, y, weight)
    assert mine.alpha_ == other.alpha_
    assert mine.best_score_ == pytest.approx(other.best_score_, rel=1e-9)
    np.testing.assert_allclose(mine.coef_, other.coef_, rtol=1e-8, atol=1e-9)
    assert mine.intercept_ == pytest.approx(other.intercept_, rel=1e-8)
    assert mine.gap_ <= 1e-12
    # Survey, sums, scores.
    assert mine.n_passes_ == 3


def test_ridge_takes_dask_input_and_more_columns_than_rows():
    X, y, weight = regression(n=40, p=60)
    other = sk.RidgeCV(alphas=[0.5, 5.0, 50.0]).fit(X, y, weight)
    lazy = [da.from_array(values, chunks=(17, *values.shape[1:])) for values in (X, y, weight)]
    mine = RidgeCV(alphas=[0.5, 5.0, 50.0], runtime=LOCAL).fit(*lazy)
    assert mine.alpha_ == other.alpha_
    assert mine.best_score_ == pytest.approx(other.best_score_, rel=1e-6)
    np.testing.assert_allclose(mine.coef_, other.coef_, rtol=1e-6, atol=1e-6)


def test_ridge_without_penalty_is_allowed_with_folds_but_not_with_leave_one_out():
    X, y, _ = regression()
    settings = {"alphas": [0.0, 1.0], "cv": KFold(5)}
    other = sk.RidgeCV(**settings).fit(X, y)
    mine = RidgeCV(**settings, runtime=LOCAL).fit(X, y)
    assert (mine.alpha_, mine.best_score_) == (other.alpha_, pytest.approx(other.best_score_))
    with pytest.raises(ValueError, match="every value must be positive"):
        RidgeCV(alphas=[0.0, 1.0]).fit(X, y)
    with pytest.raises(ValueError, match="for all folds in one pass"):
        RidgeCV(scoring="max_error").fit(X, y)


def test_a_fold_with_a_constant_target_scores_as_in_scikit_learn():
    X, y, _ = regression()
    y[:75] = 0.25
    settings = {"alphas": [0.1, 30.0], "cv": 4}
    other = sk.RidgeCV(**settings).fit(X, y)
    mine = RidgeCV(**settings, runtime=LOCAL).fit(X, y)
    assert (mine.alpha_, mine.best_score_) == (other.alpha_, pytest.approx(other.best_score_))


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_classes", [2, 3])
@pytest.mark.filterwarnings("ignore:The parameter 'use_legacy_attributes' was dep:FutureWarning")
@pytest.mark.parametrize("is_legacy", [True, False])
def test_attributes_have_the_types_and_shapes_of_scikit_learns(n_classes, is_legacy):
    rng = np.random.default_rng(6)
    X = rng.normal(size=(90, 2))
    y = (X[:, 0] + rng.normal(size=90) > 0.0).astype(int) + (n_classes - 2) * (X[:, 1] > 0.5)
    given = {"Cs": [0.1, 1.0], "l1_ratios": [0.0, 0.5, 1.0], "cv": 2, "scoring": "neg_log_loss"}
    given["use_legacy_attributes"] = is_legacy
    # With some random orders of the rows, saga stops too early.
    options = {"solver": "saga", "max_iter": 10_000, "tol": 1e-8, "random_state": 0}
    theirs = sk.LogisticRegressionCV(**translated(**given), **options).fit(X, y)
    model = LogisticRegressionCV(**given).fit(X, y)
    assert np.shape(model.n_iter_) == np.shape(theirs.n_iter_)
    for name in ("C_", "l1_ratio_", "scores_", "coefs_paths_", "Cs_", "l1_ratios_"):
        found = getattr(model, name)
        expected = get_fitted(theirs, name)
        if isinstance(expected, dict):
            assert list(found) == list(expected)
            found = list(found.values())
            expected = list(expected.values())
        assert np.shape(found) == np.shape(expected)
        np.testing.assert_allclose(found, expected, atol=5e-3)
