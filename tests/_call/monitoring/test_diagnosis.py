"""`diagnose` names what was wrong with a fit, and nothing after a fit without trouble.

The fits run on four simulated workers, which take a second for each of their blocks.
"""

from __future__ import annotations

from functools import partial

import dask.array as da
import numpy as np
import pytest
from support.simulation.executor import Machines
from support.tiers import soak

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression, SGDClassifier, SGDRegressor

TROUBLES = {
    "uneven load": Machines((1.0, 1.0, 1.0, 3.0), spread=0.05),
    "messages": Machines(message_s=5.0, spread=0.05),
    "lost workers": Machines(killed_s=60.0, spread=0.05),
}


def fit(machines, seed, make_model=LogisticRegression, consistency="sync"):
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(2_000, 5))
    y = X @ rng.normal(size=5) + rng.logistic(size=len(X)) > 0.0
    machines.seed = seed
    with machines.run_local_fits():
        model = make_model(runtime=dml.Runtime(client="local", consistency=consistency))
        return model.fit(da.from_array(X, chunks=(250, -1)), da.from_array(y, chunks=250))


def diagnose(*settings):
    return fit(*settings).diagnose()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("trouble", TROUBLES)
def test_planted_troubles_are_named_first(trouble):
    found = [diagnose(TROUBLES[trouble], seed) for seed in range(20)]
    assert sum(bool(each) and each[0].cause == trouble for each in found) >= 19
    assert str(found[0]).startswith(trouble)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("n_fits", [4, soak(20)])
def test_stale_updates_are_named(n_fits):
    descent = partial(SGDClassifier, "log_loss", max_iter=10, tol=None)
    slow = Machines((1.0, 1.0, 1.0, 30.0), spread=0.05)
    even = Machines(spread=0.05)
    found = [diagnose(slow, seed, descent, "async") for seed in range(n_fits)]
    assert sum(bool(each) and each[0].cause == "late changes" for each in found) >= 0.95 * n_fits
    assert "host:3 is much slower" in str(found[0])
    assert not any(diagnose(even, seed, descent, "async") for seed in range(n_fits))


def test_a_lost_worker_is_named_even_if_it_has_cost_no_time():
    model = LogisticRegression().fit([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1])
    model.faults_ = model.faults_.reindex([0]).assign(kind="worker-lost", worker="w1", cost_s=0.0)
    assert str(model.diagnose()).startswith("lost workers: repeating the work of w1 was not timed")


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("seed", range(20))
def test_stochastic_steps_that_are_too_long_are_named(seed):
    X = np.eye(2)[[0, 1] * 500]
    y = [0, 1] * 500
    model = SGDClassifier("log_loss", learning_rate="constant", eta0=1e2, max_iter=3, tol=None)
    rng = np.random.default_rng(seed)
    noisy = X + rng.normal(size=X.shape)
    assert [finding.cause for finding in model.fit(noisy, y).diagnose()] == [
        "steps that are too long"
    ]
    assert not model.set_params(eta0=1e-2).fit(noisy, y).diagnose()


def test_a_regressor_whose_steps_are_too_long_raises():
    X = np.random.default_rng(0).normal(size=(200, 2)) * [1.0, 1e6]
    with pytest.raises(DataError, match=r"has diverged.* Scale the features"):
        SGDRegressor().fit(X, X[:, 0])


def test_advice_names_only_ways_to_train_that_the_estimator_has():
    linear = fit(TROUBLES["uneven load"], 0)
    trees = HistGradientBoostingClassifier(max_iter=1).fit([[0.0], [1.0]], [0, 1])
    trees.history_ = linear.history_
    trees.faults_ = linear.faults_
    assert "or do not wait for the slowest: Runtime(consistency='async')" in str(linear.diagnose())
    assert str(trees.diagnose()).endswith("which can be moved to other workers.")


@pytest.mark.slow
def test_fits_without_trouble_have_no_findings():
    assert not any(diagnose(Machines(spread=0.05, message_s=0.1), seed) for seed in range(20))
