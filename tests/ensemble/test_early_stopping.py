"""Early stopping: which trees are kept, and the scores that decide it."""

from __future__ import annotations

import logging
import subprocess
import sys

import dask.array as da
import numpy as np
import pytest
from sklearn.metrics import get_scorer, make_scorer, mean_absolute_error

from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.errors import IncompatibleError

RNG = np.random.default_rng(0)
X = RNG.normal(size=(900, 3))
NUMBER = X[:, 0] + RNG.normal(size=900)
TWO = 1 + (NUMBER > 0.5)
THREE = np.array(["a", "b", "c"])[np.digitize(NUMBER, [-1, 1])]
WEIGHT = RNG.uniform(0.5, 2.0, size=900)


def fit(y, **settings):
    """Fit on the first 600 rows, and validate on the others."""
    kind = HistGradientBoostingRegressor if y is NUMBER else HistGradientBoostingClassifier
    validation = {"X_val": X[600:], "y_val": y[600:], "sample_weight_val": WEIGHT[600:]}
    return kind(**{"max_leaf_nodes": 8} | settings).fit(X[:600], y[:600], **validation)


def test_the_trees_up_to_the_best_iteration_are_kept():
    model = fit(NUMBER, learning_rate=0.3, n_iter_no_change=15)
    best = model.validation_score_.argmax()
    assert model.n_iter_ == model.best_iteration_ == best == len(model.validation_score_) - 16
    shorter = HistGradientBoostingRegressor(max_leaf_nodes=8, learning_rate=0.3, max_iter=best)
    np.testing.assert_array_equal(model.predict(X), shorter.fit(X[:600], NUMBER[:600]).predict(X))
    assert len([*model.staged_predict(X)]) == best


def test_a_warm_start_goes_on_from_the_best_iteration():
    model = fit(NUMBER, learning_rate=0.3, warm_start=True)
    expected = model.predict(X)
    best = model.n_iter_
    model.set_params(early_stopping=False, max_iter=best + 2).fit(X[:600], NUMBER[:600])
    assert model.n_iter_ == best + 2
    np.testing.assert_allclose([*model.staged_predict(X)][best - 1], expected)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(
    ("y", "scoring"),
    [
        (TWO, "roc_auc"),
        (TWO, "average_precision"),
        (TWO, "f1"),
        (TWO, "neg_brier_score"),
        (THREE, "neg_log_loss"),
        (THREE, "roc_auc_ovr"),
        (THREE, "balanced_accuracy"),
        (NUMBER, "r2"),
        (NUMBER, "neg_root_mean_squared_error"),
        (NUMBER, "neg_median_absolute_error"),
        (NUMBER, "explained_variance"),
        (NUMBER, make_scorer(lambda *data, **weights: -mean_absolute_error(*data, **weights))),
        (THREE, lambda model, X, y, sample_weight=None: model.score(X, y, sample_weight)),
    ],
)
def test_scores_are_those_of_scikit_learns_scorers(y, scoring):
    model = fit(y, scoring=scoring, max_iter=4)
    scorer = get_scorer(scoring)
    expected = scorer(model, X[600:], y[600:], sample_weight=WEIGHT[600:])
    assert model.validation_score_[model.n_iter_] == pytest.approx(expected, rel=1e-9)
    assert model.validation_score_[1:].max() == model.validation_score_[model.n_iter_]
    assert model.train_score_[model.n_iter_] == pytest.approx(scorer(model, X[:600], y[:600]))


@pytest.mark.slow
@pytest.mark.parametrize("scoring", ["roc_auc", "neg_log_loss", None])
def test_scores_add_up_over_blocks_that_lack_a_class(scoring, monkeypatch):
    monkeypatch.delattr("dask_dml.metrics._reductions.AllRows.summarize")  # No rows travel.
    order = np.argsort(TWO, kind="stable")
    model = HistGradientBoostingClassifier(max_iter=3, early_stopping=True, scoring=scoring)
    expected = model.fit(X[order], TWO[order]).validation_score_
    model.fit(da.from_array(X[order], chunks=(200, 3)), da.from_array(TWO[order], chunks=200))
    np.testing.assert_allclose(model.validation_score_, expected, rtol=1e-12)


def test_a_callable_scores_the_rows_that_were_set_aside():
    settings = {"max_iter": 3, "early_stopping": True}
    by_name = HistGradientBoostingRegressor(scoring="r2", **settings).fit(X, NUMBER)
    model = HistGradientBoostingRegressor(scoring=lambda m, X, y: m.score(X, y), **settings)
    np.testing.assert_allclose(model.fit(X, NUMBER).validation_score_, by_name.validation_score_)
    with pytest.raises(IncompatibleError, match=r"scoring.*needs the validation set in memory"):
        model.fit(da.from_array(X), da.from_array(NUMBER))


@pytest.mark.parametrize(
    ("y", "scoring"),
    [(NUMBER, "neg_log_loss"), (NUMBER, "roc_auc"), (NUMBER, "accuracy"), (THREE, "roc_auc")],
)
def test_a_scorer_for_another_kind_of_target_is_refused(y, scoring):
    with pytest.raises(IncompatibleError, match=f"scoring='{scoring}'.*cannot score this model"):
        fit(y, scoring=scoring)


def test_verbose_logs_every_so_many_iterations(caplog):
    caplog.set_level(logging.INFO)  # An earlier test may have left pytest's handler at WARNING.
    model = fit(TWO, max_iter=5, verbose=2, scoring="roc_auc")
    lines = [record.getMessage() for record in caplog.records if record.levelno == logging.INFO]
    assert [line.split()[0] for line in lines] == ["[2/5]", "[4/5]"]
    assert lines[1].endswith(f"validation roc_auc {model.validation_score_[4]:.6g}")


@pytest.mark.slow
def test_verbose_shows_without_any_logging_configuration():
    code = "from dask_dml.ensemble import HistGradientBoostingRegressor as Model\n"
    code += "Model(max_iter=1, verbose=1).fit([[0.0], [1.0]], [0.0, 1.0])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stderr.count("[1/1] training loss 0.125") == 1


def test_an_undefined_validation_score_is_not_replaced_by_the_training_score():
    model = HistGradientBoostingClassifier(max_iter=3, scoring="roc_auc", n_iter_no_change=1)
    with pytest.warns(UserWarning, match="NaN in every iteration"):
        model.fit(X, TWO, X_val=X[TWO == 1], y_val=TWO[TWO == 1])
    assert model.n_iter_ == 3
    assert np.isnan(model.validation_score_).tolist() == [True] * 4


@pytest.mark.parametrize(
    ("score", "problem"), [(np.nan, "NaN in every iteration"), (0.5, "stayed at 0.5 for 3")]
)
def test_a_score_that_cannot_guide_the_fit_gets_a_warning(score, problem):
    with pytest.warns(UserWarning, match=f"scoring=.*{problem}"):
        fit(TWO, scoring=lambda *data, **weights: score, n_iter_no_change=3, max_iter=5)


@pytest.mark.parametrize("scoring", ["neg_max_error", mean_absolute_error, lambda model, X, y: 0.0])
def test_a_scorer_that_cannot_take_its_arguments_is_named(scoring):
    with pytest.raises(IncompatibleError, match=r"scoring=.*is called with .*sample_weight"):
        fit(NUMBER, scoring=scoring)


@pytest.mark.parametrize(
    "wrong", [{"y_val": np.full(900, np.nan)}, {"sample_weight_val": WEIGHT[1:]}]
)
def test_errors_name_the_part_of_the_validation_set(wrong):
    (name,) = wrong
    with pytest.raises(ValueError, match=rf"{name}.*: (Input )?{name.removesuffix('_val')}\b"):
        HistGradientBoostingRegressor().fit(X, NUMBER, **{"X_val": X, "y_val": NUMBER} | wrong)


@pytest.mark.parametrize(
    ("y", "scoring"),
    [(TWO, "roc_auc"), (THREE, "roc_auc_ovr"), (NUMBER, "neg_median_absolute_error")],
)
def test_a_large_validation_set_is_ranked_almost_exactly(y, scoring, monkeypatch):
    exact = fit(y, scoring=scoring, max_iter=2).validation_score_
    monkeypatch.setattr("dask_dml.metrics._ranking._MAX_EXACT_SCORES", 100)
    rounded = fit(y, scoring=scoring, max_iter=2).validation_score_
    assert 0.0 < np.abs(rounded - exact).max() < 1e-4
