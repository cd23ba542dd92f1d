"""The parameters that scikit-learn 1.10 added: `alpha`, `alphas`, and `l1_ratio` for GLMs."""

import numpy as np
import pytest
import sklearn.linear_model as sk
from sklearn.base import clone
from support.models import make_data
from support.oracles import translated

import dask_dml as dml
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import (
    GammaRegressor,
    LogisticRegression,
    LogisticRegressionCV,
    PoissonRegression,
    PoissonRegressor,
    TweedieRegressor,
)
from dask_dml.model_selection import GridSearchCV

X, Y, _ = make_data("two")


@pytest.mark.parametrize(("alpha", "C"), [(4.0, 0.25), (0, np.inf)])
def test_alpha_is_the_reciprocal_of_c(alpha, C):
    model = LogisticRegression(alpha=alpha, tol=1e-12).fit(X, Y)
    np.testing.assert_array_equal(model.coef_, LogisticRegression(C, tol=1e-12).fit(X, Y).coef_)
    expected = sk.LogisticRegression(**translated(C=C), solver="newton-cholesky", tol=1e-12)
    np.testing.assert_allclose(model.coef_, expected.fit(X, Y).coef_, rtol=1e-5)


@pytest.mark.parametrize(("alphas", "Cs"), [([8.0, 0.5, 0.0], [0.125, 2.0, np.inf]), (3, 3)])
def test_alphas_are_the_reciprocals_of_cs(alphas, Cs):
    model, expected = (
        LogisticRegressionCV(**given, cv=2, scoring="neg_log_loss").fit(X, Y)
        for given in ({"alphas": alphas}, {"Cs": Cs})
    )
    for name in ("coef_", "scores_", "alpha_", "C_", "alphas_", "Cs_"):
        np.testing.assert_array_equal(getattr(model, name), getattr(expected, name))
    assert model.alphas_.tolist() == ([1e4, 1.0, 1e-4] if alphas == 3 else alphas)
    assert model.alpha_ == model.alphas_[model.scores_.mean(axis=0).argmax()]


def test_without_refit_the_best_alphas_are_averaged():
    alphas = np.logspace(2, -2, 9)
    model = LogisticRegressionCV(alphas=alphas, refit=False, scoring="neg_log_loss").fit(X, Y)
    best = alphas[model.scores_[:, 0].argmax(axis=1)]
    assert len(set(best)) > 1
    assert (model.alpha_, model.C_) == pytest.approx((best.mean(), 1.0 / best.mean()))


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (LogisticRegression(C=0.5, alpha=4.0), r"C=0.5, alpha=4.0.*only one"),
        (LogisticRegressionCV(Cs=3, alphas=[1.0]), r"Cs=3, alphas=\[1.0\].*only one"),
        (PoissonRegression(C=2.0, alpha=0.1), r"C=2.0, alpha=0.1.*only one"),
        (PoissonRegressor(l1_ratio=0.5, solver="lbfgs"), r"l1_ratio=0.5, solver='lbfgs'"),
        (TweedieRegressor(power=3, l1_ratio=0.5), r"power=3, link='auto', l1_ratio=0.5"),
    ],
)
def test_conflicting_arguments_are_refused_before_the_data_is_read(model, message):
    with pytest.raises(IncompatibleError, match=message):
        model.fit("missing.zarr")


@pytest.mark.parametrize("alpha", [-1.0, np.inf, "deprecated"])
def test_alpha_must_be_finite_and_non_negative(alpha):
    with pytest.raises(ValueError, match=r"alpha=.*finite number >= 0"):
        LogisticRegression(alpha=alpha).fit(X, Y)


@pytest.mark.parametrize(
    "model", [LogisticRegression(alpha=4.0), LogisticRegressionCV(alphas=[4.0, 2.0], cv=2)]
)
def test_a_clone_of_a_loaded_model_has_the_same_penalty(model, tmp_path):
    model.fit(X, Y).save(tmp_path / "model.zarr")
    refitted = clone(dml.load_model(tmp_path / "model.zarr")).fit(X, Y)
    np.testing.assert_array_equal(refitted.coef_, model.coef_)


def test_a_search_over_alpha_shares_its_passes(monkeypatch):
    options = {"cv": 2, "scoring": "neg_log_loss", "refit": False}
    other = sk.LogisticRegression(solver="newton-cholesky", tol=1e-10)
    expected = GridSearchCV(other, translated(C=[0.01, 2.0]), **options).fit(X, Y)
    monkeypatch.setattr(LogisticRegression, "fit", lambda *_: pytest.fail("a separate fit"))
    search = GridSearchCV(LogisticRegression(), {"alpha": [100.0, 0.5]}, **options).fit(X, Y)
    scores = (each.cv_results_["mean_test_score"] for each in (search, expected))
    np.testing.assert_allclose(*scores, rtol=1e-4)


@pytest.mark.parametrize(
    ("model", "target", "l1_ratio", "n_noise"),
    [
        (PoissonRegressor(), "counts", 0.5, 4),
        (PoissonRegressor(), "counts", 1.0, 150),
        (GammaRegressor(), "sizes", 0.5, 150),
        (GammaRegressor(), "sizes", 1.0, 4),
        (TweedieRegressor(power=1.5), "counts", 0.5, 4),
        (TweedieRegressor(power=1.5), "counts", 1.0, 150),
        (TweedieRegressor(power=0), "numbers", 0.5, 150),
        (TweedieRegressor(power=0), "numbers", 1.0, 4),
    ],
    ids=str,
)
def test_a_glm_minimizes_the_elastic_net_objective(model, target, l1_ratio, n_noise):
    X, y, weight = make_data(target)
    X = np.hstack([X, np.random.default_rng(1).normal(size=(len(X), n_noise))])
    penalty = {"alpha": 0.15, "l1_ratio": l1_ratio, "solver": "newton-cd-gram"}
    model = clone(model).set_params(**penalty, tol=1e-12).fit(X, y, weight)
    # At the optimum, the gradient of the smooth part is a subgradient of the L1 norm.
    mean = model.predict(X)
    coef = model.coef_
    slope = weight * (mean - y) * (mean ** (1.0 - model.power) if model.power else 1.0)
    gradient = X.T @ slope / weight.sum() + 0.15 * (1.0 - l1_ratio) * coef
    is_zero = coef == 0.0
    bound = 0.15 * l1_ratio
    assert 0 < is_zero.sum() < len(coef)
    np.testing.assert_allclose(gradient[~is_zero], -bound * np.sign(coef[~is_zero]), atol=1e-5)
    assert np.abs(gradient[is_zero]).max() <= bound + 1e-5
    other = getattr(sk, type(model).__name__)(tol=1e-10)
    if "l1_ratio" in (names := other.get_params()):
        power = {"power": model.power} if "power" in names else {}
        other.set_params(**penalty, **power).fit(X, y, weight)
        np.testing.assert_allclose(coef, other.coef_, atol=1e-4)
