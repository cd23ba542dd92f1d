"""A fit that diverges raises, and its advice works. One that ends just above its start does not."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import dask.array as da
import numpy as np
import pytest
from sklearn.exceptions import FitFailedWarning, NotFittedError
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml import core
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError, FitError
from dask_dml.linear_model import SGDClassifier, SGDRegressor
from dask_dml.model_selection import GridSearchCV
from dask_dml.optimize import Minimizer
from dask_dml.preprocessing import StandardScaler

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning"),
]

RNG = np.random.default_rng(0)
X = RNG.normal(size=(2_000, 2))
UNSCALED = X * [10_000, 10] + [50_000, 40]
NOISE = RNG.normal(size=len(X))
Y = X @ [1.0, 1.0] + 0.1 * NOISE
SGD_TASKS = [(SGDRegressor, Y), (SGDClassifier, Y > 0)]


@pytest.mark.parametrize(
    "plan", [{}, {"consistency": "async"}, {"topology": "peer-to-peer"}], ids=str
)
@pytest.mark.parametrize(("cls", "y"), SGD_TASKS, ids=["regressor", "classifier"])
def test_sgd_on_unscaled_features_raises_until_they_are_scaled(cls, y, plan):
    # On several blocks, the default rate of the classifier is limited to a stable one.
    model = cls(learning_rate="invscaling", max_iter=20, runtime=dml.Runtime("local", **plan))
    lazy = da.from_array(UNSCALED, (500, -1))
    with pytest.raises(DataError, match=r"has diverged.*StandardScaler"):
        model.fit(lazy, y)
    with pytest.raises(NotFittedError):
        model.predict(UNSCALED)
    assert make_pipeline(StandardScaler(), model).fit(lazy, y).score(UNSCALED, y) > 0.95


def test_a_smaller_adaptive_rate_cures_the_squared_hinge():
    wide = np.column_stack([X, np.random.default_rng(1).normal(size=(len(X), 20))])[:300]
    y = Y[:300] > 0
    model = SGDClassifier("squared_hinge")
    with pytest.raises(DataError, match=r"has diverged.*'adaptive'"):
        model.fit(wide, y)
    assert model.set_params(learning_rate="adaptive", eta0=1e-3).fit(wide, y).score(wide, y) > 0.9


@pytest.mark.parametrize(("cls", "y"), SGD_TASKS, ids=["regressor", "classifier"])
def test_a_batch_that_diverges_leaves_the_model_as_it_was(cls, y):
    model = cls().fit(X, y)
    coef = model.coef_.copy()
    with pytest.raises(DataError, match="has diverged"):
        model.partial_fit(UNSCALED, NOISE > 0)
    np.testing.assert_array_equal(model.coef_, coef)
    assert model.partial_fit(X, y).score(X, y) > 0.95


def test_a_classifier_raises_at_less_if_a_feature_is_unscaled():
    ages = np.random.default_rng(0).normal([40, 1], [8, 1], size=(700, 2))
    is_working = ages[:, 1] + np.random.default_rng(1).normal(size=700) > 1
    with pytest.raises(DataError, match="Scale the features"):
        SGDClassifier(random_state=0).fit(ages, is_working)


def test_a_regressor_raises_at_less_than_a_classifier():
    rng = np.random.default_rng(0)
    rows = rng.normal(size=(200, 3))
    target = rows @ [1, 2, 3] + rng.normal(size=200)
    scores = []
    for scale in np.linspace(8, 16, 17):
        with suppress(DataError):
            model = SGDRegressor(random_state=0).partial_fit(scale * rows, target)
            scores.append(model.score(scale * rows, target))
    assert 0 < len(scores) < 17
    assert min(scores) > -100


def test_a_stream_that_diverges_slowly_raises():
    model = SGDRegressor(learning_rate="constant", eta0=2.5, batch_size=len(X))
    with pytest.raises(DataError, match="has diverged"):
        [model.partial_fit(X, Y) for _ in range(20)]


def test_a_stream_of_single_rows_with_large_targets_goes_on():
    model = SGDRegressor(eta0=0.1)
    for row in range(200):
        model.partial_fit(X[row : row + 1], 1e5 * Y[row : row + 1])
    assert model.score(X, 1e5 * Y) > 0.95


@pytest.mark.parametrize("n_rows", [30, 2_000])
@pytest.mark.parametrize("loss", ["hinge", "log_loss", "modified_huber"])
def test_pure_noise_is_fitted(loss, n_rows):
    rows = X[:n_rows]
    noise = NOISE[:n_rows]
    assert 0.3 < SGDClassifier(loss).fit(rows, noise > 0).score(rows, noise > 0) < 0.8
    assert abs(SGDRegressor().fit(rows, noise).score(rows, noise)) < 0.3


def test_a_warm_start_may_leave_an_exact_optimum():
    exact = X @ [1.0, 1.0]
    model = SGDRegressor(alpha=0.01).fit(X, exact, coef_init=[1.0, 1.0])
    assert 0.999 < model.score(X, exact) < 1.0


@pytest.mark.filterwarnings("ignore:One or more of the test scores are non-finite")
def test_a_search_counts_a_diverged_candidate_as_a_failed_fit():
    model = SGDRegressor(learning_rate="constant", max_iter=5)
    search = GridSearchCV(model, {"eta0": [5.0, 0.01]}, cv=2)
    with pytest.warns(FitFailedWarning, match="has diverged"):
        search.fit(X, Y)
    assert np.isnan(search.cv_results_["mean_test_score"][0])
    assert search.score(X, Y) > 0.95


@pytest.mark.parametrize("loss", ["squared_error", "absolute_error"])
def test_boosting_raises_until_the_learning_rate_is_lowered(loss):
    model = HistGradientBoostingRegressor(loss, learning_rate=3.0, max_iter=10)
    with pytest.raises(FitError, match=r"has diverged.*learning_rate below 1"):
        model.fit(X, Y)
    assert model.set_params(learning_rate=0.5).fit(X, Y).score(X, Y) > 0.95


def test_the_minimizer_raises_until_the_learning_rate_is_lowered():
    def absolute(theta, X, y):
        errors = X @ theta - y
        return np.abs(errors).sum(), X.T @ np.sign(errors)

    model = Minimizer(absolute, np.zeros(2), solver="sgd", learning_rate=1e5, check_loss=False)
    with pytest.raises(FitError, match=r"has diverged.*learning_rate below"):
        model.fit(X, Y)
    np.testing.assert_allclose(model.set_params(learning_rate=0.1).fit(X, Y).theta_, 1, atol=0.02)


def test_a_network_raises_until_the_learning_rate_is_lowered():
    nn = pytest.importorskip("torch").nn
    from dask_dml.neural_network import TorchRegressor

    model = TorchRegressor(lambda: nn.Linear(2, 1), epochs=2, learning_rate=1e4)
    with pytest.raises(FitError, match=r"has diverged.*lower learning_rate"):
        model.fit(X, Y)
    assert model.set_params(learning_rate=0.05).fit(X, Y).score(X, Y) > 0.95


@dataclass(frozen=True)
class SumErrors(core.Query):
    center: float

    def __call__(self, block):
        errors = self.center - block.X[:, 0]
        return np.array([errors @ errors, errors.sum()]) / len(X)


@dataclass(frozen=True, kw_only=True)
class CenterState(core.State):
    center: float = 0.0


@dataclass
class FixedSteps(core.Solver):
    step: float

    def start(self):
        return CenterState()

    def ask(self, state):
        return SumErrors(state.center)

    def tell(self, state, query, answer):
        value, slope = answer
        n_iter = state.n_iter + 1
        reason = core.check_convergence(abs(slope), 1e-6, n_iter, 30)
        center = state.center - self.step * slope
        return CenterState(center=center, value=value, n_iter=n_iter, reason=reason)


@core.with_parameters
class Custom(core.RunParameters, core.Estimator):
    pass


def test_a_custom_solver_raises_until_its_steps_are_shorter():
    with pytest.raises(FitError, match=r"Custom has diverged.*shorter steps"):
        core.train(Custom(), lambda summary: FixedSteps(3.0), X + 5.0)
    state = core.train(Custom(), lambda summary: FixedSteps(0.5), X + 5.0)
    assert state.center == pytest.approx(X[:, 0].mean() + 5.0)
