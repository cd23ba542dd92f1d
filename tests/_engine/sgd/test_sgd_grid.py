"""SGD gives a good model however the rows are stored, and its parameters are scikit-learn's."""

from __future__ import annotations

from functools import cache

import numpy as np
import pytest
import sklearn.linear_model
from support.hashed import compute_objective, in_blocks
from support.networks import require_torch
from support.sgd_grid import (
    CHUNKS,
    CONVEX,
    NETWORKS,
    ORDERS,
    PLANS,
    measure_convex,
    measure_network,
)

from dask_dml import linear_model

each_order = pytest.mark.parametrize("order", ORDERS)
each_chunking = pytest.mark.parametrize("chunks", CHUNKS)

# Small steps have little noise, so that the two libraries' coefficients can be compared.
SMALL_STEPS = {
    "learning_rate": "constant",
    "eta0": 2e-6,
    "max_iter": 2,
    "tol": None,
    "random_state": 0,
}
# Each entry has a change, and the settings under which it matters.
SHARED_CHANGES = [
    ({"eta0": 2e-7}, {}),
    ({"eta0": 2e-7}, {"learning_rate": "adaptive"}),
    ({"learning_rate": "invscaling"}, {}),
    # scikit-learn's first steps overshoot, which only penalized parameters forget.
    ({"learning_rate": "optimal"}, {"alpha": 10.0, "loss": "huber", "fit_intercept": False}),
    ({"learning_rate": "adaptive"}, {"tol": 10.0, "max_iter": 20}),
    ({"power_t": 0.1}, {"learning_rate": "invscaling"}),
    ({"alpha": 100.0}, {}),
    ({"penalty": None}, {"alpha": 100.0}),
    ({"penalty": "l1"}, {"alpha": 0.05}),
    ({"l1_ratio": 0.9}, {"penalty": "elasticnet", "alpha": 0.05}),
    ({"fit_intercept": False}, {}),
    ({"max_iter": 4}, {}),
    ({"tol": 10.0}, {"max_iter": 10}),
    ({"n_iter_no_change": 2}, {"tol": 10.0, "max_iter": 10}),
    ({"average": True}, {"max_iter": 6}),
    ({"average": 4_000}, {"max_iter": 6}),
    ({"warm_start": True}, {}),
    ({"loss": "huber"}, {}),
    ({"loss": "squared_epsilon_insensitive"}, {}),
    ({"epsilon": 0.5}, {"loss": "huber"}),
]
CLASSIFIER_CHANGES = [
    ({"loss": "log_loss"}, {}),
    ({"loss": "modified_huber"}, {}),
    ({"loss": "squared_hinge"}, {}),
    ({"class_weight": {0: 3.0}}, {}),
    ({"class_weight": "balanced"}, {}),
    ({"eta0": 2e-7}, {"learning_rate": "pa1"}),
    ({"learning_rate": "pa2"}, {}),
]
CHANGES = [
    *(("SGDRegressor", *each) for each in SHARED_CHANGES),
    *(("SGDClassifier", *each) for each in SHARED_CHANGES + CLASSIFIER_CHANGES),
]


@each_order
@each_chunking
@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=3, ci_cases=14)
@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("model", CONVEX)
def test_a_convex_objective_ends_within_two_percent_of_its_minimum(model, order, chunks, plan):
    cell = measure_convex(model, order, chunks, plan)
    # Few blocks leave as much noise in the last steps as scikit-learn's algorithm does.
    may_miss = model == "SGDClassifier" and chunks in ("one", "unequal")
    assert cell.shortfall <= 0.02 or (may_miss and "above the minimum" in cell.warned)
    assert cell.shortfall > 0.018 or not cell.warned


@each_order
@each_chunking
@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize("model", NETWORKS)
def test_a_network_is_as_good_as_with_plain_pytorch(model, order, chunks):
    require_torch()
    cell = measure_network(model, order, chunks)
    assert cell.shortfall <= (0.02 if model == "TorchClassifier" else 0.03)
    assert not cell.warned


@cache
def make_dense(n_features, noise=1.0, n_rows=2_048):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(n_rows, n_features))
    scores = 3.0 * X @ rng.normal(size=n_features) / n_features**0.5
    return X, 1.0 + scores + noise * rng.logistic(size=len(X))


@pytest.mark.each_value
@pytest.mark.slow(quick_cases=2, ci_cases=12)
@pytest.mark.parametrize("n_features", [20, 1_000])
@pytest.mark.parametrize(("name", "change", "settings"), CHANGES, ids=str)
@pytest.mark.filterwarnings("ignore:.*clearly above the minimum")
def test_a_parameter_has_scikit_learns_effect_on_several_blocks(name, change, settings, n_features):
    X, y = make_dense(n_features)
    y = y > 0.0 if name == "SGDClassifier" else y

    def measure_effect(library, *data):
        model = getattr(library, name)(**SMALL_STEPS | settings).fit(*data)
        before = np.append(model.coef_, model.intercept_)
        model.set_params(**change).fit(*data)
        return np.append(model.coef_, model.intercept_) - before

    ours = measure_effect(linear_model, *in_blocks(X, y, 512))
    theirs = measure_effect(sklearn.linear_model, X, y)
    assert np.linalg.norm(ours - theirs) < 0.2 * np.linalg.norm(theirs)


@pytest.mark.slow(quick_cases=1, ci_cases=4)
@pytest.mark.parametrize("loss", ["hinge", "log_loss"])
@pytest.mark.parametrize("noise", [1.0, 0.05])
def test_the_first_steps_do_not_overshoot_on_wide_rows(loss, noise):
    X, y = make_dense(200, noise)
    options = {"loss": loss, "alpha": 1e-3, "random_state": 0}
    ours = linear_model.SGDClassifier(**options).fit(*in_blocks(X, y > 0.0, 256))
    theirs = sklearn.linear_model.SGDClassifier(**options).fit(X, y > 0.0)
    assert compute_objective(ours, X, y) < 1.1 * compute_objective(theirs, X, y)
    assert ours.n_iter_ <= 2 * theirs.n_iter_


@pytest.mark.slow
def test_an_adaptive_rate_stays_while_the_blocks_recover_from_long_steps():
    X, y = make_dense(1_000, n_rows=10_000)
    options = {"learning_rate": "adaptive", "eta0": 0.01, "random_state": 0}
    ours = linear_model.SGDClassifier(**options).fit(*in_blocks(X, y > 0.0, 1_250))
    theirs = sklearn.linear_model.SGDClassifier(**options).fit(X, y > 0.0)
    assert compute_objective(ours, X, y) < 1.03 * compute_objective(theirs, X, y)


def test_the_quiet_first_epoch_does_not_end_a_noisy_fit():
    X, y = make_dense(20)
    model = linear_model.SGDClassifier("modified_huber", random_state=0)
    model.fit(*in_blocks(X, y > 0.0, 256))
    first, *later = model.history_["objective"]
    assert first < min(later[: model.n_iter_no_change])
    assert len(later) > model.n_iter_no_change


def test_the_short_steps_of_the_huber_loss_keep_up_with_scikit_learn():
    X, y = make_dense(200)
    options = {"loss": "huber", "max_iter": 20, "tol": None, "random_state": 0}
    ours = linear_model.SGDRegressor(**options).fit(*in_blocks(X, y, 256))
    theirs = sklearn.linear_model.SGDRegressor(**options).fit(X, y)
    assert ours.score(X, y) > theirs.score(X, y) - 0.05
