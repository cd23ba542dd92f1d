"""`gap_` is never too small, also for collinear, rare or many columns, or ones far from zero."""

from __future__ import annotations

import warnings
from fractions import Fraction

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LinearRegression as LeastSquares
from sklearn.model_selection import KFold, cross_val_score
from sklearn.preprocessing import OneHotEncoder

from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml.linear_model import (
    ElasticNet,
    ElasticNetCV,
    GammaRegressor,
    Lasso,
    LassoCV,
    LinearRegression,
    LogisticRegression,
    LogisticRegressionCV,
    PoissonRegressor,
    Ridge,
    RidgeCV,
    TweedieRegressor,
)
from dask_dml.preprocessing import TableVectorizer

N_SEARCHED = 40


def odd_columns(rng, n, p):
    """Columns of sizes that are far apart, far from zero, collinear or nearly so; or none of it."""
    X = rng.normal(size=(n, p))
    if rng.random() < 0.4:
        X *= 10.0 ** rng.integers(-6, 7, p)
    if rng.random() < 0.3:
        X += 10.0 ** rng.integers(0, 7)
    if rng.random() < 0.4:
        X[:, 0] = X[:, 1] + rng.choice([0.0, 1e-3, 1e-6, 1e-9]) * X[:, 2]
    return X


def least_ridge(X, y, alpha, fit_intercept):
    """The optimum of ridge regression by QR of columns that are centered and scaled."""
    if fit_intercept:
        X = X - X.mean(axis=0)
        y = y - y.mean()
        X = X - X.mean(axis=0)
        y = y - y.mean()
    rows = np.vstack([X, np.sqrt(alpha) * np.eye(X.shape[1])])
    sizes = np.linalg.norm(rows, axis=0)
    target = np.append(y, np.zeros(X.shape[1]))
    solution = np.linalg.lstsq(rows / sizes, target, rcond=1e-15)[0]
    return np.sum((target - rows / sizes @ solution) ** 2)


@pytest.mark.slow
def test_no_gap_of_least_squares_is_below_the_true_one():
    n_certain = 0
    for seed in range(N_SEARCHED):
        rng = np.random.default_rng(seed)
        n = int(rng.choice([6, 30, 90]))
        p = int(rng.choice([3, 8, 30]))
        X = odd_columns(rng, n, p)
        alpha = float(rng.choice([0.0, 1e-12, 1e-6, 1.0]))
        noise = float(rng.choice([1.0, 1e-3, 1e-6]))
        fit_intercept = bool(rng.random() < 0.7)
        y = (X - X.mean(axis=0)) @ (rng.normal(size=p) / X.std(axis=0)) + noise * rng.normal(size=n)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            model = Ridge(alpha, fit_intercept=fit_intercept).fit(X, y)
        left = y - X @ model.coef_ - model.intercept_
        found = left @ left + alpha * model.coef_ @ model.coef_
        above = found - least_ridge(X, y, alpha, fit_intercept)
        # Residuals are rounded themselves.
        rounding = 1e-15 * np.linalg.norm(np.abs(X) @ np.abs(model.coef_)) + 1e-14 * np.sqrt(y @ y)
        allowed = (model.gap_ + 1e-9) * found + 10.0 * rounding * (np.sqrt(found) + rounding)
        assert caught or above <= allowed, f"seed {seed}"
        n_certain += not caught
    assert n_certain > 0.9 * N_SEARCHED


def test_a_tiny_penalty_counts_if_the_rows_are_fitted_exactly():
    X = np.random.default_rng(42).normal(size=(50, 50))
    y = X @ np.linspace(1.0, 90.0, 50) + 10.0
    alpha = 1e-12
    model = Ridge(alpha).fit(X, y)
    left = y - model.predict(X)
    found = left @ left + alpha * model.coef_ @ model.coef_
    assert found == pytest.approx(least_ridge(X, y, alpha, True), rel=1e-6)
    assert model.gap_ <= 1e-8
    assert model.n_passes_ == 2.0


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("fit_intercept", [True, False])
@pytest.mark.parametrize(
    ("model", "single"),
    [
        (LassoCV(cv=4, alphas=20), Lasso()),
        (ElasticNetCV(cv=4, alphas=20, l1_ratio=0.7), ElasticNet(l1_ratio=0.7)),
    ],
    ids=["lasso", "elastic-net"],
)
def test_the_model_of_a_chosen_penalty_is_that_of_a_single_fit(model, single, fit_intercept):
    X = np.random.default_rng(3).normal(size=(48, 90))
    y = 5.0 + X[:, 0] - 2.0 * X[:, 1]
    model.set_params(fit_intercept=fit_intercept).fit(X, y)
    single.set_params(alpha=model.alpha_, fit_intercept=fit_intercept).fit(X, y)
    np.testing.assert_allclose(model.coef_, single.coef_, atol=1e-6)
    assert model.intercept_ == pytest.approx(single.intercept_, abs=1e-6)


@pytest.mark.slow
def test_l2_and_l1_penalties_are_compared_on_wide_data():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(60, 80)) + 0.3
    y = (X[:, 0] - X[:, 1] + 0.5 * rng.normal(size=60) > 0.0).astype(int)

    def scores(ratios):
        model = LogisticRegressionCV(Cs=[0.3], l1_ratios=ratios, cv=3, path_tol=1e-12)
        return model.set_params(scoring="neg_log_loss").fit(X, y).scores_

    apart = np.concatenate([scores([0.0]), scores([0.5])], axis=1)
    np.testing.assert_allclose(scores([0.0, 0.5]), apart, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("fit_intercept", [True, False])
@pytest.mark.parametrize("n_columns", [60, 6])
def test_without_a_penalty_folds_have_the_solution_of_least_norm(n_columns, fit_intercept):
    rng = np.random.default_rng(1)
    X = rng.normal(size=(40, n_columns)) + 0.3
    X[:, 5] = X[:, 0] + X[:, 1]
    y = 3.0 * X[:, 0] + rng.normal(size=40) / 10
    plain = LeastSquares(fit_intercept=fit_intercept)
    model = RidgeCV(alphas=[0.0], cv=4, fit_intercept=fit_intercept).fit(X, y)
    assert model.best_score_ == pytest.approx(cross_val_score(plain, X, y, cv=KFold(4)).mean())
    np.testing.assert_allclose(model.coef_, plain.fit(X, y).coef_, atol=1e-8)


def all_levels(rng, n):
    """Indicators of all levels of two categories, and a number."""
    region = rng.integers(0, 4, n)
    kind = rng.integers(0, 3, n)
    slope = rng.normal(size=n)
    X = np.column_stack([np.eye(4)[region], np.eye(3)[kind], slope])
    return X, 0.4 * region - 0.3 * kind + 0.3 * slope


@pytest.mark.slow(quick_cases=5)
@pytest.mark.parametrize("fit_intercept", [True, False])
@pytest.mark.parametrize(
    ("model", "draw"),
    [
        (PoissonRegressor(alpha=0.0), lambda z, r: r.poisson(np.exp(z))),
        (GammaRegressor(alpha=0.0), lambda z, r: r.gamma(2.0, np.exp(z))),
        (TweedieRegressor(power=1.5, alpha=0.0), lambda z, r: r.poisson(np.exp(z))),
        (LogisticRegression(C=np.inf), lambda z, r: r.logistic(size=len(z)) < z),
        (LogisticRegression(C=np.inf, solver="lbfgs"), lambda z, r: r.logistic(size=len(z)) < z),
        (LogisticRegression(C=np.inf), lambda z, r: np.digitize(z + r.logistic(size=600), [0, 1])),
        (LogisticRegressionCV(Cs=[np.inf], cv=3), lambda z, r: r.logistic(size=len(z)) < z),
        (LinearRegression(), lambda z, r: z + r.normal(size=len(z))),
    ],
    ids=["poisson", "gamma", "tweedie", "log", "lbfgs", "multinomial", "cv", "least-squares"],
)
def test_one_hot_columns_of_all_categories_are_certified_without_a_penalty(
    model, draw, fit_intercept
):
    rng = np.random.default_rng(0)
    X, scores = all_levels(rng, 600)
    y = draw(scores, rng)
    model.set_params(fit_intercept=fit_intercept).fit(X, y)
    assert model.gap_ <= 1e-8
    objective = model.history_["objective"].iloc[-1]
    if fit_intercept:
        # One level less of each category says the same.
        model.fit(X[:, [1, 2, 3, 5, 6, 7]], y)
        assert model.history_["objective"].iloc[-1] == pytest.approx(objective, rel=2e-8)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("C", [10.0, 1000.0])
@pytest.mark.parametrize("n_classes", [2, 3])
def test_rare_categories_with_a_weak_penalty_take_few_passes(n_classes, C):
    rng = np.random.default_rng(0)
    shop = np.minimum(rng.pareto(1.0, 12_000) * 3, 199).astype(int)
    codes = np.column_stack([shop, shop // 8, rng.integers(0, 7, 12_000)])
    scores = 2.0 * np.sin(shop * 1.7) + 0.3 * codes[:, 2] - 1.0 + rng.logistic(size=12_000)
    y = np.digitize(scores, [0.0, 2.0][: n_classes - 1])
    model = LogisticRegression(C=C).fit(OneHotEncoder().fit_transform(codes), y)
    assert model.gap_ <= 1e-8
    assert model.n_passes_ <= 25.0


def test_a_clipped_step_on_sparse_counts_does_not_shift_all_classes():
    rng = np.random.default_rng(0)
    y = rng.integers(3, size=1500)
    counts = rng.poisson(0.2 + 2 * np.eye(5)[y])
    model = LogisticRegression().fit(scipy.sparse.csr_array(counts), y)
    np.testing.assert_allclose(model.coef_, LogisticRegression().fit(counts, y).coef_, atol=1e-6)


NO_PENALTY = {
    "poisson": (PoissonRegressor(alpha=0.0), lambda z, r: r.poisson(np.exp(z))),
    "gamma": (GammaRegressor(alpha=0.0), lambda z, r: r.gamma(2.0, np.exp(z))),
    "tweedie": (TweedieRegressor(power=1.5, alpha=0.0), lambda z, r: r.poisson(np.exp(z))),
    "log": (LogisticRegression(C=np.inf), lambda z, r: r.logistic(size=len(z)) < z),
    "multinomial": (
        LogisticRegression(C=np.inf),
        lambda z, r: np.digitize(z + r.logistic(size=len(z)), [0, 1]),
    ),
    "least-squares": (LinearRegression(), lambda z, r: z + r.normal(size=len(z))),
}


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize(
    "container", [np.asarray, scipy.sparse.csr_matrix], ids=["dense", "sparse"]
)
@pytest.mark.parametrize("name", NO_PENALTY)
@pytest.mark.parametrize("kind", ["twins", "two pairs", "thrice", "sum", "nearly equal"])
def test_redundant_columns_do_not_spoil_a_fit(kind, name, container):
    rng = np.random.default_rng(3)
    celsius = rng.normal(14.0, 7.0, 1000)
    miles = rng.normal(100.0, 20.0, 1000)
    wind = rng.normal(size=1000)
    repeated = {
        "twins": [1.8 * celsius + 32.0],
        "two pairs": [1.8 * celsius + 32.0, 1.609 * miles],
        "thrice": [celsius, celsius],
        "sum": [celsius + miles + wind],
        "nearly equal": [celsius + 7e-5 * rng.normal(size=1000)],
    }[kind]
    X = np.column_stack([celsius, miles, wind, *repeated]).astype(np.float32)
    model, draw = NO_PENALTY[name]
    y = draw(0.05 * (celsius - 14.0) + 0.5 * wind, rng)
    expected = model.fit(X[:, :3], y).history_["objective"].iloc[-1]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model.fit(container(X), y)
    assert model.history_["objective"].iloc[-1] <= expected * (1.0 + 1e-6)
    assert model.gap_ <= 1e-8 or "'x0', 'x" in str(caught[0].message)


@pytest.mark.parametrize("seed", [47, 48, 99, 108])
def test_digits_that_are_lost_in_float32_are_not_fitted(seed):
    rng = np.random.default_rng(seed)
    celsius = rng.normal(14.0, 7.0, 1000)
    miles = rng.normal(100.0, 20.0, 1000)
    wind = rng.normal(size=1000)
    X = np.column_stack([celsius, miles, wind, celsius + miles + wind]).astype(np.float32)
    rng.normal(size=1000)
    y = rng.poisson(np.exp(0.05 * (celsius - 14.0) + 0.5 * wind))
    model = PoissonRegressor(alpha=0.0)
    expected = model.fit(X[:, :3], y).history_["objective"].iloc[-1]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model.fit(X, y)
    assert model.history_["objective"].iloc[-1] <= expected * (1.0 + 1e-6)
    assert np.abs(model.coef_).max() < 1.0


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("name", NO_PENALTY)
def test_columns_of_a_table_vectorizer_need_no_penalty(name):
    rng = np.random.default_rng(0)
    n = 20_000
    size = rng.lognormal(-0.5, 0.6, n).round(2)
    rooms = rng.integers(1, 8, n)
    table = pd.DataFrame({"size": size, "rooms": rooms, "class": rng.choice(list("abc"), n)})
    rows = TableVectorizer().fit_transform(table)
    # The number of rooms beside an indicator of each.
    numbers = np.column_stack([rows.numbers, rooms / 7.0]).astype(np.float32)
    codes = np.column_stack([rows.codes, rooms - 1]).astype(np.int32)
    block = CategoricalBlock(numbers, codes, (*rows.sizes, 7))
    model, draw = NO_PENALTY[name]
    # Warnings are errors here.
    model.fit(block, draw(0.3 * np.log(size) + 0.1 * rooms, rng))
    assert model.gap_ <= 1e-8


def excess(x, y, model):
    """How far squared errors are above the least ones, relatively, without rounding errors."""
    a = [Fraction(value) for value in x]
    b = [Fraction(value) for value in y]
    mean_a = sum(a) / len(a)
    mean_b = sum(b) / len(b)
    slope = sum((u - mean_a) * (v - mean_b) for u, v in zip(a, b, strict=True))
    slope /= sum((u - mean_a) ** 2 for u in a)
    least = sum((v - mean_b - slope * (u - mean_a)) ** 2 for u, v in zip(a, b, strict=True))
    coef = Fraction(float(model.coef_[0]))
    intercept = Fraction(float(model.intercept_))
    return float(
        sum((v - intercept - coef * u) ** 2 for u, v in zip(a, b, strict=True)) / least - 1
    )


@pytest.mark.slow(quick_cases=12)
@pytest.mark.parametrize("shift", [0.0, 1e6, 1e9, 1e11, 1e12, 1e13, 1e14, 1e15])
@pytest.mark.parametrize("is_target", [False, True])
@pytest.mark.parametrize("model", [LinearRegression(), Ridge(1e-12)], ids=["plain", "ridge"])
def test_the_gap_counts_the_rounding_of_numbers_far_from_zero(shift, is_target, model):
    rng = np.random.default_rng(0)
    x = rng.normal(size=60)
    noise = 0.1 * rng.normal(size=60)
    y = x + noise + (shift if is_target else 0.0)
    x = x + (0.0 if is_target else shift)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model.fit(x[:, None], y)
    assert np.isnan(model.gap_) or excess(x, y, model) <= model.gap_ + 1e-9
    assert bool(caught) == (not model.gap_ <= 1e-8)
    assert not caught or "far from zero" in str(caught[0].message)


@pytest.mark.parametrize("shift", [1e12, 1e13, 1e14])
@pytest.mark.parametrize("model", [Lasso(0.01), ElasticNet(0.01), LinearRegression(positive=True)])
def test_a_target_far_from_zero_is_blamed(model, shift):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(300, 3))
    with pytest.warns(ConvergenceWarning, match="or the target is far from zero"):
        model.fit(X, X @ [0.5, 0.3, 0.0] + rng.normal(size=300) + shift)
    assert not model.gap_ <= 1e-8


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize("size", [1e-165, 1e-20, 1e165])
@pytest.mark.parametrize("name", NO_PENALTY)
def test_the_unit_of_weights_and_targets_does_not_matter(name, size):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(200, 2))
    model, draw = NO_PENALTY[name]
    y = draw(0.5 * x[:, 0], rng)
    expected = model.fit(x, y).coef_
    # Warnings are errors here.
    if name in ("log", "multinomial"):
        assert LogisticRegression().fit(x, y, sample_weight=np.full(200, size)).gap_ <= 1e-8
    model.fit(x, y, sample_weight=np.full(200, size))
    np.testing.assert_allclose(model.coef_, expected, rtol=1e-6)
    assert model.gap_ <= 1e-8
    if name in ("poisson", "gamma", "tweedie") and size < 1.0:
        model.fit(x, y * size)
        np.testing.assert_allclose(model.coef_, expected, rtol=1e-6)
        assert model.gap_ <= 1e-8


@pytest.mark.slow(quick_cases=6)
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("name", NO_PENALTY)
def test_fits_with_three_nearly_collinear_features_stop_early_and_name_them(name, seed):
    rng = np.random.default_rng(seed)
    celsius = rng.normal(14.0, 7.0, 2000)
    wind = rng.normal(size=2000)
    columns = [celsius, 1.8 * celsius + 32.0, celsius + 273.15, wind]
    model, draw = NO_PENALTY[name]
    y = draw(0.1 * (celsius - 14.0) + 0.5 * wind, rng)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model.fit(np.column_stack(columns).astype(np.float32), y)
    assert model.gap_ <= 1e-8 or "'x0', 'x" in str(caught[0].message)
    assert model.n_passes_ <= 40.0


@pytest.mark.slow(quick_cases=5)
@pytest.mark.parametrize("size", [1e-165, 1e-155])
@pytest.mark.parametrize("name", NO_PENALTY)
def test_a_column_whose_squares_vanish_is_named(name, size):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(200, 2))
    model, draw = NO_PENALTY[name]
    y = draw(0.5 * x[:, 0], rng)
    with pytest.warns(ConvergenceWarning, match="'x0' is too small to be squared"):
        model.fit(x * [size, 1.0], y)
    assert np.isnan(model.gap_)
    assert model.fit(x * [1e-150, 1.0], y).gap_ <= 1e-8
