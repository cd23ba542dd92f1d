"""Every linear model, scikit-learn's estimator for it, and the objective that both minimize."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import sklearn.linear_model as sk
import sklearn.svm
from scipy.special import log_softmax, xlogy

from dask_dml.linear_model import (
    ElasticNet,
    ElasticNetCV,
    GammaRegressor,
    HuberRegressor,
    Lasso,
    LassoCV,
    LinearRegression,
    LinearSVC,
    LinearSVR,
    LogisticRegression,
    LogisticRegressionCV,
    PoissonRegressor,
    QuantileRegressor,
    Ridge,
    RidgeCV,
    TweedieRegressor,
)
from support.oracles import get_c, translated


def make_data(target, n=200, p=4, seed=0):
    """Columns, a target of the named kind, and weights."""
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n, p)) + np.linspace(0.0, 2.0, p)
    scores = (X - X.mean(axis=0)) @ rng.uniform(0.2, 0.6, p)
    y = {
        "numbers": lambda: scores + rng.standard_t(3, n) + 5.0,
        "counts": lambda: rng.poisson(np.exp(scores + 0.5)).astype(float),
        "sizes": lambda: rng.gamma(2.0, np.exp(scores)),
        "two": lambda: (scores + rng.logistic(size=n) > 0.3).astype(int),
        "three": lambda: np.digitize(scores + rng.logistic(size=n), [-0.8, 0.8]),
    }[target]()
    return X, y, rng.uniform(0.1, 2.0, n)


# -- objectives: of a model, targets y, scores z and weights s ------------------------------------


def ridge(model, y, z, s):
    alpha = getattr(model, "alpha_", getattr(model, "alpha", 0.0))
    return s @ (y - z) ** 2 + alpha * np.sum(model.coef_**2)


def elastic_net(model, y, z, s):
    alpha = getattr(model, "alpha_", getattr(model, "alpha", None))
    ratio = getattr(model, "l1_ratio_", getattr(model, "l1_ratio", 1.0))
    penalty = ratio * np.abs(model.coef_).sum() + 0.5 * (1.0 - ratio) * np.sum(model.coef_**2)
    return s @ (y - z) ** 2 / (2.0 * s.sum()) + alpha * penalty


def log_loss(model, y, z, s):
    C = get_c(model)
    ratio = getattr(model, "l1_ratio", 0.0)
    scores = np.column_stack([0.0 * z, z]) if z.ndim == 1 else z
    losses = s @ -log_softmax(scores, axis=1)[np.arange(len(y)), y]
    if np.isinf(C):
        return losses
    penalty = ratio * np.abs(model.coef_).sum() + 0.5 * (1.0 - ratio) * np.sum(model.coef_**2)
    return C * losses + penalty


def half_deviance(unit):
    def objective(model, y, z, s):
        return s @ unit(y, z) / s.sum() + 0.5 * model.alpha * np.sum(model.coef_**2)

    return objective


def tweedie(y, z, p=1.5):
    constant = y ** (2.0 - p) / ((1.0 - p) * (2.0 - p))
    return constant - y * np.exp((1.0 - p) * z) / (1.0 - p) + np.exp((2.0 - p) * z) / (2.0 - p)


def huber(model, y, z, s):
    u = np.abs(y - z) / model.scale_
    e = model.epsilon
    losses = model.scale_ * (1.0 + np.where(u <= e, u**2, 2.0 * e * u - e**2))
    return s @ losses + model.alpha * np.sum(model.coef_**2)


def pinball(model, y, z, s):
    left = y - z
    q = model.quantile
    mean = s @ np.maximum(q * left, (q - 1.0) * left) / s.sum()
    return mean + model.alpha * np.abs(model.coef_).sum()


def svm(losses):
    def objective(model, y, z, s):
        # scikit-learn penalizes the intercept too.
        intercept = np.square(model.intercept_ / model.intercept_scaling)
        penalty = 0.5 * (np.sum(model.coef_**2) + np.sum(intercept))
        return model.C * np.sum(s @ losses(model, y, z) ** 2) + penalty

    return objective


def hinge(model, y, z):
    sides = np.where(y[:, None] == model.classes_, 1.0, -1.0)
    return np.maximum(0.0, 1.0 - (sides[:, 1] if z.ndim == 1 else sides) * z)


def tube(model, y, z):
    return np.maximum(0.0, np.abs(y - z) - model.epsilon)


class Model(NamedTuple):
    """An estimator of ours, scikit-learn's for the same optimum, their data and objective."""

    ours: Any
    theirs: Any
    target: str
    objective: Callable[..., float]

    def evaluate(self, fitted, X, y, weight=None):
        """The objective at the coefficients of a fitted estimator of either package."""
        scores = X @ np.atleast_2d(fitted.coef_).T + fitted.intercept_
        scores = scores[:, 0] if scores.shape[1] == 1 else scores
        return self.objective(fitted, y, scores, np.ones(len(y)) if weight is None else weight)


CLOSE = {"tol": 1e-12, "max_iter": 100_000}
NEWTON = {"solver": "newton-cholesky", **CLOSE}
SAGA = {"solver": "saga", **CLOSE}
L1 = {"l1_ratio": 1.0, "C": 0.1}
MIXED = {"l1_ratio": 0.4, "C": 0.1}
ALPHAS = [0.1, 30.0, 1.0]
CV = {"cv": 3, "alphas": 5}
FOLDS = {"Cs": [0.1, 2.0], "cv": 3, "scoring": "accuracy", "use_legacy_attributes": False}
SQUARED = {"loss": "squared_epsilon_insensitive", "dual": False, **CLOSE}

MODELS = {
    "least squares": Model(LinearRegression(), sk.LinearRegression(tol=1e-14), "numbers", ridge),
    "ridge": Model(Ridge(3.0), sk.Ridge(3.0, solver="svd"), "numbers", ridge),
    "ridge, lbfgs": Model(
        Ridge(3.0, solver="lbfgs"), sk.Ridge(3.0, solver="svd"), "numbers", ridge
    ),
    "ridge, weak": Model(Ridge(1e-9), sk.Ridge(1e-9, solver="svd"), "numbers", ridge),
    "ridge, rows left out": Model(RidgeCV(ALPHAS), sk.RidgeCV(ALPHAS), "numbers", ridge),
    "ridge, folds": Model(RidgeCV(ALPHAS, cv=3), sk.RidgeCV(ALPHAS, cv=3), "numbers", ridge),
    "lasso": Model(Lasso(0.1), sk.Lasso(0.1, **CLOSE), "numbers", elastic_net),
    "lasso, folds": Model(LassoCV(**CV), sk.LassoCV(**CV, **CLOSE), "numbers", elastic_net),
    "elastic net": Model(
        ElasticNet(0.1, l1_ratio=0.4),
        sk.ElasticNet(0.1, l1_ratio=0.4, **CLOSE),
        "numbers",
        elastic_net,
    ),
    "elastic net, folds": Model(
        ElasticNetCV(**CV), sk.ElasticNetCV(**CV, **CLOSE), "numbers", elastic_net
    ),
    "logistic": Model(
        LogisticRegression(C=2.0),
        sk.LogisticRegression(**translated(C=2.0), **NEWTON),
        "two",
        log_loss,
    ),
    "logistic, free": Model(
        LogisticRegression(np.inf),
        sk.LogisticRegression(**translated(C=np.inf), **NEWTON),
        "two",
        log_loss,
    ),
    "logistic, lbfgs": Model(
        LogisticRegression(solver="lbfgs"), sk.LogisticRegression(**NEWTON), "three", log_loss
    ),
    "logistic, l1": Model(
        LogisticRegression(**L1), sk.LogisticRegression(**translated(**L1), **SAGA), "two", log_loss
    ),
    "logistic, folds": Model(
        LogisticRegressionCV(**FOLDS),
        sk.LogisticRegressionCV(**translated(**FOLDS), l1_ratios=(0.0,), **NEWTON),
        "two",
        log_loss,
    ),
    "multinomial": Model(LogisticRegression(), sk.LogisticRegression(**NEWTON), "three", log_loss),
    "multinomial, l1": Model(
        LogisticRegression(**MIXED),
        sk.LogisticRegression(**translated(**MIXED), **SAGA),
        "three",
        log_loss,
    ),
    "poisson": Model(
        PoissonRegressor(alpha=0.1),
        sk.PoissonRegressor(alpha=0.1, **NEWTON),
        "counts",
        half_deviance(lambda y, z: np.exp(z) - y * z + xlogy(y, y) - y),
    ),
    "gamma": Model(
        GammaRegressor(alpha=0.1),
        sk.GammaRegressor(alpha=0.1, **NEWTON),
        "sizes",
        half_deviance(lambda y, z: z + y * np.exp(-z) - np.log(y) - 1.0),
    ),
    "tweedie": Model(
        TweedieRegressor(power=1.5, alpha=0.1),
        sk.TweedieRegressor(power=1.5, alpha=0.1, **NEWTON),
        "counts",
        half_deviance(tweedie),
    ),
    "huber": Model(
        HuberRegressor(), sk.HuberRegressor(tol=1e-9, max_iter=10_000), "numbers", huber
    ),
    "quantile": Model(
        QuantileRegressor(quantile=0.3, alpha=0.01),
        sk.QuantileRegressor(quantile=0.3, alpha=0.01, solver="highs"),
        "numbers",
        pinball,
    ),
    "svc": Model(LinearSVC(), sklearn.svm.LinearSVC(dual=False, **CLOSE), "two", svm(hinge)),
    "svc, three": Model(
        LinearSVC(C=0.1, intercept_scaling=2.0),
        sklearn.svm.LinearSVC(C=0.1, intercept_scaling=2.0, dual=False, **CLOSE),
        "three",
        svm(hinge),
    ),
    "svr": Model(
        LinearSVR(epsilon=0.1),
        sklearn.svm.LinearSVR(epsilon=0.1, **SQUARED),
        "numbers",
        svm(tube),
    ),
}
