"""`Minimizer` finds SciPy's optimum in every topology, and catches faulty losses at once."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pandas as pd
import pytest
import scipy.optimize
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from support.custom import make_survival, weibull

import dask_dml as dml
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.optimize import Minimizer
from dask_dml.preprocessing import TableVectorizer

X, Y = make_survival(2_000)
START = np.zeros(5)


def find_lowest(X, y):
    options = {"ftol": 1e-15}
    return scipy.optimize.minimize(weibull, START, (X, y), "L-BFGS-B", True, options=options).fun


def squared(theta, X, y):
    errors = X @ theta - y
    return (errors**2).sum() / 2, X.T @ errors


@pytest.mark.parametrize("n_rows", [2_000, pytest.param(200_000, marks=pytest.mark.slow)])
def test_lbfgs_reaches_scipys_optimum_in_25_rounds(n_rows):
    X, y = make_survival(n_rows)
    model = Minimizer(weibull, START).fit(da.from_array(X, (n_rows // 7, -1)), y)
    assert model.loss_ * n_rows == pytest.approx(find_lowest(X, y), rel=1e-8)
    assert len(model.history_) <= 25


@pytest.mark.parametrize(
    "plan",
    [{}, {"topology": "peer-to-peer"}, {"topology": "hybrid"}, {"consistency": "async"}],
    ids=str,
)
@pytest.mark.slow(quick_cases=2)
def test_sgd_gets_close_in_every_topology(plan):
    model = Minimizer(weibull, START, solver="sgd", runtime=dml.Runtime("local", **plan))
    model.fit(da.from_array(X, ((900, 0, 1, 1_099), -1)), Y)
    assert weibull(model.theta_, X, Y)[0] == pytest.approx(find_lowest(X, Y), rel=2e-3)
    assert len(model.history_) == model.n_iter_


def test_theta_and_samples_may_have_any_shape_and_y_is_optional():
    def distance(theta, X, y):
        assert y is None
        theta -= X.mean(axis=0)  # Modifying theta is harmless.
        return len(X) * (theta**2).sum() + ((X - X.mean(axis=0)) ** 2).sum(), 2 * len(X) * theta

    images = X.reshape(-1, 2, 2)
    found = Minimizer(distance, np.zeros((2, 2))).fit(images).theta_
    np.testing.assert_allclose(found, images.mean(axis=0), atol=1e-6)


def test_encoded_tables_arrive_as_sparse_matrices():
    table = pd.DataFrame({"shop": ["a", "b", "c", "a"] * 50})
    y = table["shop"].map({"a": 1.0, "b": 2.0, "c": 4.0})
    model = make_pipeline(TableVectorizer(), Minimizer(squared, np.zeros(3))).fit(table, y)
    np.testing.assert_allclose(model[-1].theta_, [1.0, 2.0, 4.0], atol=1e-6)


@pytest.mark.parametrize(
    ("solver", "shift", "tol"), [("lbfgs", 2.0, 1e-7), ("lbfgs", 500.0, 1e-7), ("sgd", 2.0, 5e-3)]
)
@pytest.mark.slow(quick_cases=1)
def test_badly_scaled_features_do_not_stop_a_solver_early(solver, shift, tol):
    scaled = (X + np.array([0.0, 0.0, 0.0, shift])) * [1.0, 1e-2, 1.0, 2e4]
    model = Minimizer(weibull, START, solver=solver).fit(scaled, Y)
    assert weibull(model.theta_, scaled, Y)[0] == pytest.approx(find_lowest(X, Y), rel=tol)


@pytest.mark.slow
def test_sgd_gives_each_row_the_same_weight_in_blocks_of_any_size():
    y = np.repeat([0.0, 1.0], [900, 100])
    model = Minimizer(squared, [0.0], solver="sgd", batch_size=10, local_steps=4)
    assert model.fit(da.ones((1_000, 1), chunks=((900, 100), 1)), y).theta_ == pytest.approx(
        0.1, 0.1
    )


@pytest.mark.parametrize("start", [np.zeros(4), np.arange(4.0)])
def test_a_perfect_fit_in_single_precision_converges(start):
    def single(theta, X, y):
        return squared(theta.astype(np.float32), X, y)

    features = X.astype(np.float32)
    model = Minimizer(single, start).fit(features, features @ np.arange(4, dtype=np.float32))
    np.testing.assert_allclose(model.theta_, np.arange(4), atol=1e-5)


@pytest.mark.parametrize(
    ("spoil", "match"),
    [
        (lambda loss, gradient, n, theta: (loss / n, gradient / n), "sums and not means"),
        (lambda loss, gradient, n, theta: (loss + 9.0, gradient), "does not add up"),
        (lambda loss, gradient, n, theta: (np.nan, gradient), "NaN or infinite at the start"),
        (lambda loss, gradient, n, theta: (loss, gradient[:, None]), r"shape \(5, 1\)"),
        (lambda loss, gradient, n, theta: (np.ones(n), gradient), "its sum over the rows"),
        (lambda loss, gradient, n, theta: loss, "the pair"),
        (lambda loss, gradient, n, theta: (loss, gradient * [1, 1, 2, 1, 1]), "entry 2 of theta"),
        (lambda loss, gradient, n, theta: (loss + 9 * n * theta @ theta, gradient), "finite diff"),
    ],
)
def test_a_faulty_loss_is_refused_with_the_remedy(spoil, match):
    def loss(theta, X, y):
        return spoil(*weibull(theta, X, y), len(X), theta)

    with pytest.raises(IncompatibleError, match=match):
        Minimizer(loss, START).fit(X, Y)


def test_a_loss_with_kinks_can_skip_the_check():
    def absolute(theta, X, y):
        return np.abs(theta - X).sum(), np.where(theta >= X, 1.0, -1.0).sum(axis=0)

    counts = np.random.default_rng(0).poisson(2.0, (1_000, 1))
    with pytest.raises(IncompatibleError, match="check_loss=False"):
        Minimizer(absolute, [0.0]).fit(counts)
    model = Minimizer(absolute, [0.0], solver="sgd", check_loss=False).fit(counts)
    assert model.theta_ == pytest.approx([2.0], abs=0.02)


def test_fits_that_do_not_converge_say_so():
    with pytest.warns(ConvergenceWarning, match="raise max_iter"):
        Minimizer(weibull, START, max_iter=2).fit(X, Y)
    with pytest.raises(FitError, match="learning_rate below 1e"):
        Minimizer(weibull, START, solver="sgd", learning_rate=1e3).fit(X, Y)
    with pytest.raises(IncompatibleError, match="use solver='sgd'"):
        Minimizer(weibull, START, runtime=dml.Runtime(consistency="async")).fit("no such data")


@pytest.mark.parametrize("solver", ["lbfgs", "sgd"])
@pytest.mark.slow(quick_cases=1)
def test_an_interrupted_fit_resumes_to_an_identical_result_and_is_saved(solver, tmp_path):
    def interrupt(event):
        if getattr(event, "round", -1) == 3:
            raise KeyboardInterrupt

    model = Minimizer(weibull, START, solver=solver, checkpoint=tmp_path / "kept")
    with pytest.raises(KeyboardInterrupt):
        model.set_params(callbacks=[interrupt]).fit(X, Y)
    model.set_params(callbacks=()).fit(X, Y).save(tmp_path / "model")
    assert "checkpoint-resumed" in set(model.faults_["kind"])
    expected = Minimizer(weibull, START, solver=solver).fit(X, Y).theta_
    np.testing.assert_array_equal(dml.load_model(tmp_path / "model").theta_, expected)


@pytest.mark.parametrize("chunks", [(3_000, *[100] * 10), (*[100] * 30, 1_000), (0, 1, 3, 3_996)])
@pytest.mark.parametrize("shuffle", [True, False])
@pytest.mark.filterwarnings("ignore:.*the blocks differ")
@pytest.mark.slow(quick_cases=3)
def test_sgd_weighs_rows_equally_although_each_block_reaches_its_own_optimum(chunks, shuffle):
    y = np.repeat([0.0, 1.0], [3_000, 1_000])
    ones = da.ones((4_000, 1), chunks=(chunks, 1))
    model = Minimizer(squared, [0.0], solver="sgd", shuffle=shuffle).fit(ones, y)
    assert model.theta_ == pytest.approx(0.25, abs=0.03)


def test_a_loss_that_explodes_but_stays_finite_is_an_error():
    features = np.random.default_rng(0).normal(size=(200, 1))
    with pytest.raises(FitError, match="has diverged"):
        Minimizer(squared, [0.0], solver="sgd", learning_rate=1e3).fit(features, features[:, 0])


def weighted(theta, X, y, sample_weight=1.0):
    errors = X @ theta - y
    return (sample_weight * errors**2).sum() / 2, X.T @ (sample_weight * errors)


def ridge(theta):
    return 150.0 * theta @ theta, 300.0 * theta


@pytest.mark.parametrize(("solver", "tol"), [("lbfgs", 1e-5), ("sgd", 0.02)])
@pytest.mark.parametrize("n_chunk_rows", [2_000, 100])
@pytest.mark.slow(quick_cases=2)
def test_weights_and_a_penalty_give_ridge_regression_in_any_chunks(solver, tol, n_chunk_rows):
    target = np.log(Y[:, 0]) * np.linspace(-1.0, 2.0, len(X))
    weight = np.linspace(-1.0, 3.0, len(X)).clip(0.0)  # The first blocks have none.
    model = Minimizer(weighted, np.zeros(4), penalty=ridge, solver=solver)
    model.fit(da.from_array(X, (n_chunk_rows, -1)), target, sample_weight=weight)
    expected = Ridge(alpha=300.0, fit_intercept=False).fit(X, target, weight).coef_
    np.testing.assert_allclose(model.theta_, expected, atol=tol)
    total = weighted(model.theta_, X, target, weight)[0] + ridge(model.theta_)[0]
    assert model.loss_ == pytest.approx(total / weight.sum())


@pytest.mark.parametrize(
    ("arguments", "match"),
    [
        ({"loss": squared}, r"takes only \(theta, X, y\).*sample_weight"),
        ({"loss": lambda theta, X, y, **_: squared(theta, X, y)}, "if sample_weight is doubled"),
        ({"penalty": lambda theta: theta @ theta}, "penalty function returned float64"),
        ({"penalty": lambda theta: (theta**2, 2 * theta)}, "penalty of shape"),
        ({"penalty": lambda theta: (theta @ theta, theta)}, "differences of its penalty"),
        ({"penalty": lambda theta: (np.log(theta).sum(), 1 / theta)}, "penalty.*infinite at start"),
    ],
)
def test_faulty_weights_and_penalties_are_named(arguments, match):
    model = Minimizer(**{"loss": weighted, "start": np.zeros(4)} | arguments)
    with pytest.raises(IncompatibleError, match=match):
        model.fit(X, Y[:, 0], sample_weight=np.ones(len(X)))


@pytest.mark.parametrize("alpha", [1e3, 0.1])
def test_a_penalty_inside_the_loss_is_found_although_it_vanishes_at_the_start(alpha):
    def penalized(theta, X, y):
        value, gradient = squared(theta, X, y)
        return value + alpha * theta @ theta / 2, gradient + alpha * theta

    with pytest.raises(IncompatibleError, match=r"does not add up.*penalty="):
        Minimizer(penalized, np.zeros(4)).fit(X, Y[:, 0])


@pytest.mark.parametrize("solver", ["lbfgs", "sgd"])
@pytest.mark.parametrize(
    "loss",
    [
        lambda theta, X, y: (np.sum(X @ theta), X.sum(axis=0)),
        lambda theta, X, y: tuple(-each for each in squared(theta, X, y)),
        lambda theta, X, y: (
            -len(X) * np.log1p(theta @ theta),
            -2 * len(X) * theta / (1 + theta @ theta),
        ),
    ],
    ids=["linear", "negated", "logarithmic"],
)
def test_a_loss_without_a_lower_bound_is_an_error(loss, solver):
    with pytest.raises((IncompatibleError, FitError), match=r"loss.*lower bound"):
        Minimizer(loss, np.ones(4), solver=solver, max_iter=30).fit(X, Y[:, 0])


def test_sgd_that_ends_far_from_the_minimum_says_so():
    target = X @ np.arange(4.0) + np.log(Y[:, 0])
    with pytest.warns(ConvergenceWarning, match="clearly above the minimum.*start=theta_"):
        Minimizer(squared, np.zeros(4), solver="sgd", learning_rate=1e-9).fit(X, target)
    best = Minimizer(squared, np.zeros(4)).fit(X, target).theta_
    model = Minimizer(squared, best, solver="sgd", learning_rate=0.3, batch_size=2, max_iter=1)
    with pytest.warns(ConvergenceWarning, match="at the start. Pass a learning_rate below 0.3"):
        model.fit(X, target)
    np.testing.assert_array_equal(model.theta_, best)


def test_a_constant_in_the_loss_does_not_hide_that_sgd_has_barely_begun():
    def shifted(theta, X, y):
        value, gradient = squared(theta, X, y)
        return value + 1e3 * len(X), gradient

    with pytest.warns(ConvergenceWarning, match="clearly above the minimum"):
        Minimizer(shifted, np.zeros(4), solver="sgd", learning_rate=2e-5).fit(X, X @ np.arange(4.0))
