"""Linear models have the optimum of scikit-learn's, and a gap that is never too small."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
import sklearn.linear_model as sk
from scipy.optimize import nnls
from sklearn.base import clone
from sklearn.exceptions import ConvergenceWarning
from sklearn.metrics import mean_poisson_deviance
from support.models import MODELS, make_data
from support.oracles import get_c, translated

import dask_dml as dml
from dask_dml import linear_model
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import (
    GammaRegressor,
    HuberRegressor,
    LinearRegression,
    LinearSVC,
    LinearSVR,
    LogisticRegression,
    PoissonRegressor,
    QuantileRegressor,
    Ridge,
    TweedieRegressor,
)

LOCAL = dml.Runtime(client="local")


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("fit_intercept", [True, False])
@pytest.mark.parametrize("weighted", [True, False])
def test_a_fit_is_scikit_learns(name, fit_intercept, weighted):
    kind = MODELS[name]
    X, y, weight = make_data(kind.target)
    # The values of float32 columns are exact in float64, so both see the same.
    X, weight = (X.astype(np.float32), weight) if weighted else (X, None)
    ours, theirs = (clone(m).set_params(fit_intercept=fit_intercept) for m in kind[:2])
    # Digits that are left: quantile regression is solved by ever less smoothing, and
    # scikit-learn's Huber regression stops early.
    tol, rtol = {"quantile": (1e-10, 1e-6), "huber": (1e-12, 1e-3)}.get(name, (1e-12, 1e-6))
    ours.set_params(tol=tol).fit(X, y, weight)
    theirs.fit(X.astype(np.float64), y, sample_weight=weight)
    value = kind.evaluate(ours, X, y, weight)
    assert value <= kind.evaluate(theirs, X, y, weight) * (1.0 + tol)
    assert ours.history_["objective"].iloc[-1] == pytest.approx(value, rel=1e-12)
    assert 0.0 <= ours.gap_ <= tol
    assert ours.coef_.dtype == np.float64
    assert ours.coef_.shape == theirs.coef_.shape
    np.testing.assert_allclose(ours.coef_, theirs.coef_, rtol=rtol, atol=rtol)
    np.testing.assert_array_equal(ours.coef_ == 0.0, np.abs(theirs.coef_) < 1e-9)
    for method in ("predict", "predict_proba", "predict_log_proba", "decision_function"):
        assert hasattr(ours, method) == hasattr(theirs, method)
        if hasattr(ours, method):
            found, expected = (getattr(m, method)(X) for m in (ours, theirs))
            if method == "decision_function" and found.ndim == 2:
                # The same number added to the scores of all classes changes nothing.
                found, expected = (v - v.mean(axis=1, keepdims=True) for v in (found, expected))
            np.testing.assert_allclose(found, expected, rtol=rtol, atol=rtol)
    expected = theirs.score(X, y, sample_weight=weight)
    assert ours.score(X, y, weight) == pytest.approx(expected, rel=rtol)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_the_gap_bounds_what_is_left_wherever_a_fit_stops(name):
    kind = MODELS[name]
    X, y, weight = make_data(kind.target, seed=1)
    best = kind.evaluate(clone(kind.ours).set_params(tol=1e-13).fit(X, y, weight), X, y, weight)
    gaps = []
    for max_iter in (1, 2, 3, 4, 6, 10):
        model = clone(kind.ours).set_params(tol=1e-13, max_iter=max_iter).fit(X, y, weight)
        value = kind.evaluate(model, X, y, weight)
        if not np.isnan(model.gap_):
            assert (value - best) / value <= model.gap_ + 1e-13
            gaps.append(model.gap_)
    assert gaps


# -- classes -----------------------------------------------------------------------------------


def classification(kind="dense", n_classes=2, n=600, p=5):
    rng = np.random.default_rng(11)
    X = rng.normal(size=(n, p)) + 0.5 * rng.normal(size=p)
    scores = X @ rng.normal(size=(p, n_classes)) + rng.gumbel(size=(n, n_classes))
    if kind == "imbalanced":
        scores[:, 1:] -= np.quantile(scores[:, 1:].max(axis=1) - scores[:, 0], 0.995)
    y = scores.argmax(axis=1)
    if kind == "imbalanced":
        assert 0 < np.mean(y != 0) <= 0.0051
        y[: n_classes - 1] = np.arange(1, n_classes)
    if kind == "badly scaled":
        X *= 10.0 ** np.linspace(-4, 4, p)
    return X, y, rng.exponential(size=n) * (rng.random(n) > 0.1)


def assert_scikit_learns(model, X, y, weight=None):
    """Compare a logistic regression with scikit-learn's, each coefficient in its own units."""
    given = {name: getattr(model, name) for name in ("fit_intercept", "class_weight")}
    given |= translated(C=get_c(model))
    expected = sk.LogisticRegression(**given, solver="newton-cholesky", tol=1e-12, max_iter=1000)
    expected.fit(X, y, sample_weight=weight)
    coef = expected.coef_
    intercept = expected.intercept_
    if len(coef) > 1:
        # The optimum adds up to zero over the classes; the objective is nearly flat across that.
        coef = coef - coef.mean(axis=0)
        intercept = intercept - intercept.mean()
    np.testing.assert_allclose(model.coef_, coef, rtol=1e-6, atol=1e-12)
    atol = 1e-12 * np.abs(coef).max()
    np.testing.assert_allclose(model.intercept_, intercept, rtol=1e-6, atol=atol)
    assert model.gap_ <= 1e-12


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("kind", ["badly scaled", "imbalanced"])
@pytest.mark.parametrize("n_classes", [2, 5])
@pytest.mark.parametrize("solver", ["newton", "lbfgs", "gd"])
def test_every_solver_leads_to_scikit_learns_optimum(solver, n_classes, kind):
    X, y, _ = classification(kind, n_classes)
    model = LogisticRegression(solver=solver, tol=1e-14, max_iter=2000, runtime=LOCAL).fit(X, y)
    assert_scikit_learns(model, X, y)
    assert model.n_iter_ >= 2


@pytest.mark.parametrize("C", [1e-3, 1e4, np.inf])
@pytest.mark.parametrize("n_classes", [2, 3])
def test_penalties_of_any_strength_have_scikit_learns_optimum(n_classes, C):
    X, y, _ = classification(n_classes=n_classes)
    assert_scikit_learns(LogisticRegression(C, tol=1e-14, runtime=LOCAL).fit(X, y), X, y)


@pytest.mark.slow(quick_cases=7)
@pytest.mark.parametrize(
    ("n_classes", "class_weight"),
    [(2, "balanced"), (2, {0: 1.0, 1: 30.0}), (2, {1: 0.2}), (3, "balanced"), (3, {2: 0.25})],
)
@pytest.mark.parametrize("weighted", [False, True])
def test_class_weights_are_scikit_learns(class_weight, n_classes, weighted):
    X, y, weight = classification("dense" if weighted else "imbalanced", n_classes)
    weight = weight if weighted else None
    model = LogisticRegression(class_weight=class_weight, tol=1e-14, runtime=LOCAL)
    assert_scikit_learns(model.fit(X, y, weight), X, y, weight)


def test_log_probabilities_of_surely_wrong_classes_are_finite():
    X = np.array([[-1.0], [1.0], [1e3]])
    for y in ([0, 1, 1], [0, 1, 2]):
        model = LogisticRegression(C=1e6, runtime=LOCAL).fit(X, y)
        assert np.all(np.isfinite(model.predict_log_proba(np.array([[-3e4], [3e4]]))))


@pytest.mark.parametrize(
    "labels", [["no", "yes"], ["n", "y", "z"], [3, 7, 9], [-1.0, 2.0], [False, True]]
)
def test_labels_of_any_kind_come_back(labels):
    X, codes, _ = classification(n_classes=len(labels))
    y = np.array(labels)[codes]
    model = LogisticRegression(runtime=LOCAL).fit(X, y)
    np.testing.assert_array_equal(model.classes_, np.unique(y))
    predicted = model.predict(X)
    assert predicted.dtype == y.dtype
    assert np.mean(predicted == y) > 0.5


def test_a_class_whose_rows_weigh_nothing_is_nearly_never_predicted():
    X, y, _ = classification(n_classes=3)
    model = LogisticRegression(runtime=LOCAL).fit(X, y, sample_weight=(y != 2).astype(float))
    assert model.classes_.tolist() == [0, 1, 2]
    assert model.predict_proba(X)[:, 2].max() < 1e-10
    two = LogisticRegression(runtime=LOCAL).fit(X[y != 2], y[y != 2])
    np.testing.assert_array_equal(model.predict(X), two.predict(X))


def test_a_single_class_is_refused():
    X, y, _ = classification()
    model = LogisticRegression(runtime=LOCAL)
    with pytest.raises(DataError, match=r"only one class.*\['a'\]"):
        model.fit(X, ["a"] * len(y))
    for class_weight in (None, "balanced"):
        model.set_params(class_weight=class_weight)
        with pytest.raises(DataError, match=r"only one class: found \[1\] of \[0, 1\]"):
            model.fit(X, y, sample_weight=(y == 1).astype(float))
        with pytest.raises(DataError, match="zero in every row"):
            model.fit(X, y, sample_weight=np.zeros(len(y)))
    with pytest.raises(DataError, match="only one class"):
        model.set_params(class_weight={0: 0.0}).fit(X, y)


def test_several_classes_whose_optimum_is_not_unique_have_a_gap():
    # With four classes, a shift of coefficients between two pairs may not change the L1 norm.
    X, y, _ = classification(n_classes=4, p=8)
    assert LogisticRegression(C=10.0, l1_ratio=1.0).fit(X, y).gap_ <= 1e-8


def test_a_warm_start_takes_fewer_rounds_and_leads_to_the_same():
    X, y, _ = classification(n_classes=3)
    model = LogisticRegression(warm_start=True, tol=1e-10, runtime=LOCAL).fit(X, y)
    cold = len(model.history_)
    model.fit(X, y)
    assert len(model.history_) <= 2 < cold
    model.set_params(C=2.0).fit(X, y)
    assert len(model.history_) < cold
    fresh = LogisticRegression(C=2.0, tol=1e-10, runtime=LOCAL).fit(X, y)
    np.testing.assert_allclose(model.coef_, fresh.coef_, rtol=1e-4)
    # Another shape is a cold start, not an error.
    model.fit(X[:, :3], y)
    model.fit(X[:, :3], y == 1)
    assert model.coef_.shape == (1, 3)


@pytest.mark.parametrize("solver", ["newton", "lbfgs", "gd"])
def test_stopping_at_max_iter_is_a_warning(solver):
    X, y, _ = classification("badly scaled")
    with pytest.warns(ConvergenceWarning, match=r"max_iter, 1 iteration,.*raise max_iter"):
        model = LogisticRegression(solver=solver, max_iter=1, tol=1e-12, runtime=LOCAL).fit(X, y)
    assert model.n_iter_ == 1
    assert model.coef_.shape == (1, 5)


# -- least squares -----------------------------------------------------------------------------


def deficient(kind):
    rng = np.random.default_rng(4)
    X = rng.normal(size=(80, 4)) + 2.0
    if kind == "duplicate columns":
        X = np.column_stack([X, X[:, 1], X[:, 1], -2.0 * X[:, 0]])
    elif kind == "constant columns":
        X = np.column_stack([X, np.full(80, 0.1), np.full(80, 1e6), np.zeros(80)])
    elif kind == "fewer rows than columns":
        X = rng.normal(size=(12, 30)) + 1.0
    elif kind == "two rows":
        X = X[:2]
    return X, rng.normal(size=len(X)) + 3.0


@pytest.mark.slow(quick_cases=15)
@pytest.mark.parametrize("weighted", [False, True])
@pytest.mark.parametrize("fit_intercept", [False, True])
@pytest.mark.parametrize(
    "kind", ["duplicate columns", "constant columns", "fewer rows than columns", "two rows"]
)
def test_least_squares_that_are_not_unique_have_the_smallest_norm(kind, fit_intercept, weighted):
    X, y = deficient(kind)
    weight = np.random.default_rng(0).random(len(y)) + 0.1 if weighted else None
    model = LinearRegression(fit_intercept=fit_intercept, runtime=LOCAL).fit(X, y, weight)
    expected = sk.LinearRegression(fit_intercept=fit_intercept, tol=1e-12).fit(X, y, weight)
    # scikit-learn's centering leaves rounding in constant columns.
    atol = (1e-5 if kind == "constant columns" else 1e-8) * np.abs(expected.coef_).max()
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=atol)
    np.testing.assert_allclose(model.predict(X), expected.predict(X), atol=1e-7)
    if kind == "constant columns" and fit_intercept:
        np.testing.assert_allclose(model.coef_[4:], 0.0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("solver", ["newton", "lbfgs", "gd"])
@pytest.mark.parametrize("noise", [0.0, 1.0])
def test_every_solver_finds_the_least_squares(solver, noise):
    rng = np.random.default_rng(5)
    X = rng.normal(size=(300, 4)) * [1e-2, 1, 1, 1e2] + [0, 5, 0, 0]
    y = X @ [100.0, 1.0, 2.0, 0.01] + 4.0 + noise * rng.normal(size=300)
    for model in (LinearRegression(), Ridge(0.0), Ridge(noise)):
        direct = sk.Ridge(getattr(model, "alpha", 0.0), solver="svd").fit(X, y)
        model.set_params(solver=solver, runtime=LOCAL, max_iter=1000).fit(X, y)
        np.testing.assert_allclose(model.coef_, direct.coef_, rtol=1e-8)
        assert model.intercept_ == pytest.approx(direct.intercept_, rel=1e-8)
        assert noise == 0.0 or model.gap_ <= 1e-8


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize("shape", [(300, 6), (100, 200)])
@pytest.mark.parametrize("fit_intercept", [True, False])
@pytest.mark.parametrize("alpha", [0.0, 0.5])
def test_positive_least_squares_have_the_optimum_of_nnls(shape, fit_intercept, alpha):
    rng = np.random.default_rng(3)
    X = rng.normal(size=shape) + 1.0
    y = X[:, :3] @ [1.0, -2.0, 0.5] + rng.normal(size=len(X))
    model = Ridge(alpha, positive=True, fit_intercept=fit_intercept).fit(X, y)
    if fit_intercept:
        X = X - X.mean(axis=0)
        y = y - y.mean()
    X = np.vstack([X, np.sqrt(alpha) * np.eye(shape[1])])
    y = np.append(y, np.zeros(shape[1]))
    expected, residual = nnls(X, y)
    assert (model.coef_ >= 0.0).all()
    assert np.linalg.norm(X @ model.coef_ - y) == pytest.approx(residual, rel=1e-8, abs=1e-6)
    if alpha:
        np.testing.assert_allclose(model.coef_, expected, atol=1e-6)
        assert model.gap_ <= 1e-8


@pytest.mark.parametrize("name", ["LassoCV", "ElasticNetCV"])
def test_positive_coefficients_change_the_penalties_that_are_tried(name):
    rng = np.random.default_rng(4)
    X = rng.normal(size=(150, 5))
    y = X @ [1.0, -3.0, 0.5, 0.0, 0.0] + rng.normal(size=150)
    arguments = {"positive": True, "alphas": 8, "cv": 3}
    expected = getattr(sk, name)(**arguments, tol=1e-10).fit(X, y)
    model = getattr(linear_model, name)(**arguments).fit(X, y)
    np.testing.assert_allclose(model.alphas_, expected.alphas_, rtol=1e-9)
    assert model.alpha_ == pytest.approx(expected.alpha_)
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=1e-6)


# -- Poisson, gamma and Tweedie regression -----------------------------------------------------


@pytest.mark.parametrize(
    ("power", "link"),
    [(3.0, "auto"), (4.5, "log"), (0.0, "log"), (-1.0, "auto"), (2.0, "identity")],
)
def test_an_objective_that_need_not_be_convex_has_scikit_learns_optimum_and_no_gap(power, link):
    X, y, weight = make_data("sizes", n=300, p=3)
    X = 0.3 * X
    y = 1.0 + y
    given = {"power": power, "link": link, "alpha": 0.1}
    expected = sk.TweedieRegressor(**given, tol=1e-9).fit(X, y, weight)
    model = TweedieRegressor(**given).fit(X, y, weight)
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=1e-5)
    assert model.score(X, y, weight) == pytest.approx(expected.score(X, y, weight), abs=1e-6)
    assert np.isnan(model.gap_)
    assert model.set_params(solver="newton-cholesky").fit(X, y, weight).solver_ == "lbfgs"


@pytest.mark.parametrize("power", [0.0, 1.0, 1.1])
def test_tweedie_powers_have_scikit_learns_optimum(power):
    X, y, weight = make_data("counts")
    model = TweedieRegressor(power=power, alpha=0.0, tol=1e-12).fit(X, y, weight)
    given = {"power": power, "alpha": 0.0, "solver": "newton-cholesky", "tol": 1e-12}
    expected = sk.TweedieRegressor(**given).fit(X, y, weight)
    np.testing.assert_allclose(model.coef_, expected.coef_, rtol=1e-6)
    assert model.gap_ <= 1e-12


@pytest.mark.parametrize(("model", "value"), [(PoissonRegressor(), -1.0), (GammaRegressor(), 0.0)])
def test_a_target_out_of_range_is_named(model, value):
    X, y, _ = make_data("sizes", 100)
    y[42] = value
    blocks = da.from_array(X, chunks=(25, -1)), da.from_array(y, chunks=25)
    with pytest.raises(DataError, match="block 1, row 17"):
        model.set_params(runtime=LOCAL).fit(*blocks)


def test_counts_that_are_all_zero_are_refused():
    with pytest.raises(DataError, match="nothing to fit"):
        PoissonRegressor().fit(np.ones((5, 1)), np.zeros(5))


# -- robust regression -------------------------------------------------------------------------


def test_outliers_are_the_rows_beyond_epsilon_scales():
    X, y, weight = make_data("numbers")
    y[::10] *= 5.0
    model = HuberRegressor().fit(X, y, weight)
    beyond = np.abs(y - model.predict(X)) > model.scale_ * model.epsilon
    assert beyond.any()
    np.testing.assert_array_equal(model.outliers_, beyond)
    blocks = (da.from_array(values, chunks=(60, *values.shape[1:])) for values in (X, y, weight))
    model = HuberRegressor(runtime=LOCAL).fit(*blocks)
    assert isinstance(model.outliers_, da.Array)
    np.testing.assert_array_equal(model.outliers_.compute(), beyond)


def test_a_warm_start_goes_on_from_the_scale_too():
    X, y, _ = make_data("numbers")
    model = HuberRegressor(warm_start=True).fit(X, y)
    first = model.n_passes_
    assert model.fit(X, y).n_passes_ < first
    assert model.gap_ <= 1e-8


@pytest.mark.parametrize("share_exact", [0.7, 1.0])
def test_a_scale_that_falls_to_zero_is_a_warning(share_exact):
    X, y, _ = make_data("numbers", n=400)
    exact = np.arange(len(y)) < share_exact * len(y)
    y[exact] = X[exact] @ np.array([1.0, -2.0, 3.0, 0.5]) + 4.0
    with pytest.warns(ConvergenceWarning, match="scale falls to zero"):
        model = HuberRegressor(alpha=0.0).fit(X, y)
    np.testing.assert_allclose(model.coef_, [1.0, -2.0, 3.0, 0.5], atol=1e-4)
    assert model.scale_ <= 1e-6


@pytest.mark.slow
@pytest.mark.parametrize(("quantile", "alpha"), [(0.5, 0.0), (0.95, 0.01)])
def test_quantiles_of_many_rows_are_sampled_first(quantile, alpha):
    X, y, weight = make_data("numbers", n=3000, p=3)
    kind = MODELS["quantile"]
    arguments = {"quantile": quantile, "alpha": alpha}
    model = QuantileRegressor(**arguments, runtime=LOCAL).fit(X, y, weight)
    expected = sk.QuantileRegressor(**arguments, solver="highs").fit(X, y, weight)
    assert model.gap_ <= 1e-8
    least = kind.evaluate(expected, X, y, weight)
    assert kind.evaluate(model, X, y, weight) <= least * (1.0 + 1e-8)
    assert model.history_["what"].str.contains("% of the rows").any()
    assert model.n_passes_ < 1 + len(model.history_)


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize("kind", ["integers", "repeated rows", "constant target"])
@pytest.mark.parametrize("alpha", [0.0, 0.05])
def test_quantiles_whose_optimum_is_not_unique_have_the_least_objective(kind, alpha):
    X, y, _ = make_data("numbers")
    if kind == "integers":
        X = np.round(X)
        y = np.round(y)
    elif kind == "repeated rows":
        X = np.repeat(X[:50], 4, axis=0)
        y = np.repeat(y[:50], 4)
    else:
        y = np.full(len(y), 7.0)
    arguments = {"quantile": 0.3, "alpha": alpha}
    ours = QuantileRegressor(**arguments).fit(X, y)
    theirs = sk.QuantileRegressor(**arguments, solver="highs").fit(X, y)
    value, least = (MODELS["quantile"].evaluate(model, X, y) for model in (ours, theirs))
    assert value <= least + 1e-8 * np.abs(y).mean()


# -- arguments ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "arguments", "message"),
    [
        (LogisticRegression, {"C": 0.0}, "C=.*positive"),
        (LogisticRegression, {"C": np.nan}, "C=.*positive"),
        (LogisticRegression, {"C": "1"}, "C=.*positive"),
        (LogisticRegression, {"tol": 0.0}, "tol=.*positive"),
        (LogisticRegression, {"tol": None}, "tol=.*positive"),
        (LogisticRegression, {"max_iter": 0}, "max_iter=.*>= 1"),
        (LogisticRegression, {"max_iter": 2.5}, "max_iter=.*>= 1"),
        (LogisticRegression, {"class_weight": [1.0, 2.0]}, "class_weight=.*dict"),
        (LogisticRegression, {"class_weight": "heavy"}, "class_weight=.*'balanced'"),
        (LogisticRegression, {"class_weight": {0: -1.0}}, r"class_weight=.*>= 0"),
        (LogisticRegression, {"class_weight": {9: 1.0}}, r"class_weight=.*\[9\].*has \[0, 1\]"),
        (LogisticRegression, {"fit_intercept": "no"}, "fit_intercept=.*or False, got 'no'"),
        (LogisticRegression, {"warm_start": None}, "warm_start=.*True or False, got None"),
        (LinearSVC, {"C": np.inf}, "C="),
        (LinearSVC, {"intercept_scaling": -1.0}, "intercept_scaling="),
        (LinearSVR, {"epsilon": -0.1}, "epsilon="),
        (Ridge, {"alpha": -1.0}, r"alpha=.*finite number >= 0"),
        (Ridge, {"alpha": np.inf}, r"alpha=.*finite number >= 0"),
        (Ridge, {"alpha": "1"}, r"alpha=.*finite number >= 0"),
        (HuberRegressor, {"epsilon": 0.9}, "epsilon="),
        (HuberRegressor, {"epsilon": np.inf}, "epsilon="),
        (HuberRegressor, {"alpha": -1.0}, "alpha="),
        (QuantileRegressor, {"quantile": 0.0}, "quantile="),
        (QuantileRegressor, {"quantile": 1.0}, "quantile="),
        (QuantileRegressor, {"alpha": -1.0}, "alpha="),
    ],
)
def test_invalid_arguments_are_refused(make, arguments, message):
    with pytest.raises(ValueError, match=message):
        make(runtime=LOCAL, **arguments).fit([[0.0], [1.0]], [0, 1])


@pytest.mark.parametrize(
    ("make", "arguments", "message"),
    [
        (LogisticRegression, {"solver": "magic"}, "'magic'.*newton, block-newton, lbfgs, gd"),
        (LogisticRegression, {"l1_ratio": 0.5, "solver": "gd"}, r"0.5, solver='gd'.*proximal"),
        (linear_model.Lasso, {"solver": "lbfgs"}, "proximal"),
        (HuberRegressor, {"solver": "lbfgs"}, "scale"),
        (QuantileRegressor, {"solver": "lbfgs"}, "kink"),
        (TweedieRegressor, {"power": 0.5}, "no such distribution"),
        (TweedieRegressor, {"power": 3.0, "solver": "newton"}, "may be non-convex"),
        (TweedieRegressor, {"link": "identity", "power": 1.5, "solver": "gd"}, "be non-convex"),
    ],
)
def test_incompatible_arguments_are_refused_before_data_is_read(make, arguments, message):
    class Unread:
        def __array__(self, *args, **kwargs):
            raise AssertionError("the data was read")

    with pytest.raises(IncompatibleError, match=message):
        make(**arguments).fit(Unread(), Unread())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"runtime": "local"}, r"runtime=.*dask_dml\.Runtime.*got 'local'"),
        ({"callbacks": print}, "callbacks=.*list of functions"),
        ({"callbacks": [3]}, r"callbacks=.*list of functions.*got \[3\]"),
        ({"checkpoint": 3}, "checkpoint=.*path"),
    ],
)
def test_arguments_of_the_wrong_type_are_named(arguments, message):
    with pytest.raises(TypeError, match=message):
        LogisticRegression(**arguments).fit([[0.0], [1.0]], [0, 1])


def test_the_deviance_is_the_sum_over_the_rows():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(200, 3))
    y = rng.poisson(np.exp(X[:, 0]))
    model = PoissonRegressor(alpha=0.0).fit(X, y)
    expected = len(y) * mean_poisson_deviance(y, model.predict(X))
    lazy = da.from_array(X, chunks=(50, 3)), da.from_array(y, chunks=50)
    assert model.get_deviance(X, y) == pytest.approx(expected)
    assert model.get_deviance(*lazy) == pytest.approx(expected)
