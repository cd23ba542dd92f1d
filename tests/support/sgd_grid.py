"""Rows in the orders and chunks in which people store them, and what SGD makes of them."""

from __future__ import annotations

import warnings
from functools import cache
from typing import NamedTuple

import dask.array as da
import numpy as np
import scipy.optimize
from scipy.special import expit
from sklearn.metrics import accuracy_score, r2_score

import dask_dml as dml
from dask_dml.linear_model import SGDClassifier, SGDRegressor
from dask_dml.optimize import Minimizer

N_ROWS = 8_000
N_FEATURES = 10
N_CLASSES = 20
ORDERS = ("shuffled", "by target", "by feature", "drifting", "fading weights")
CHUNKS = {
    "one": (N_ROWS,),
    "eight": (N_ROWS // 8,) * 8,
    "unequal": (5_000, 2_000, 600, 300, 90, 9, 1),
    "tiny": (N_ROWS // 200,) * 200,
}
PLANS = {"sync": {}, "server": {"consistency": "async"}, "peers": {"topology": "peer-to-peer"}}
CONVEX = ("SGDRegressor", "SGDClassifier", "Minimizer")
NETWORKS = ("TorchRegressor", "TorchClassifier")
ALPHA, EPOCHS = 1e-4, 10  # the estimators' defaults


class Cell(NamedTuple):
    """How far a fit is behind its oracle, and what it warned of."""

    shortfall: float
    warned: str


@cache
def make_rows(model, order, seed=0):
    """Return X, y and the weights. In the last two orders, effects change along the rows."""
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(N_ROWS, N_FEATURES))
    time = np.linspace(0.0, 1.0, N_ROWS)
    n_outputs = N_CLASSES if model == "TorchClassifier" else 1
    early, change = rng.normal(size=(2, N_FEATURES, n_outputs))
    scores = 0.5 * X @ early
    if order in ("drifting", "fading weights"):
        scores += (time[:, None] - 0.5) * (X @ change + 2.0 * change[0])
    if model in NETWORKS:
        scores += np.abs(X[:, :2]) @ change[:2]
    if model == "TorchClassifier":
        y = (scores + 0.3 * rng.gumbel(size=scores.shape)).argmax(axis=1)
    elif model.endswith("Regressor"):
        y = scores[:, 0] + 0.5 * rng.normal(size=N_ROWS)
    else:
        y = (scores[:, 0] + rng.logistic(size=N_ROWS) > 0.0).astype(int)
    keys = {"by target": y, "by feature": X[:, 0]}
    rows = np.argsort(keys.get(order, time), kind="stable")
    return X[rows], y[rows], 0.01 ** (1.0 - time) if order == "fading weights" else None


def fit(estimator, model, order, chunks, seed):
    """Fit an estimator on lazy rows, and return the messages of its warnings."""
    X, y, weight = make_rows(model, order, seed)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        estimator.fit(da.from_array(X, (CHUNKS[chunks], -1)), y, sample_weight=weight)
    return " ".join(str(each.message) for each in caught)


def log_loss(theta, X, y, sample_weight=1.0):
    scores = X @ theta[:-1] + theta[-1]
    errors = sample_weight * (expit(scores) - y)
    losses = sample_weight * (np.logaddexp(0.0, scores) - y * scores)
    return losses.sum(), np.append(X.T @ errors, errors.sum())


def squared_loss(theta, X, y, sample_weight=1.0):
    errors = X @ theta[:-1] + theta[-1] - y
    weighted = sample_weight * errors
    return weighted @ errors / 2.0, np.append(X.T @ weighted, weighted.sum())


def ridge(theta):
    slopes = np.append(theta[:-1], 0.0)
    return ALPHA * N_ROWS * slopes @ slopes / 2.0, ALPHA * N_ROWS * slopes


def measure_convex(model, order, chunks, plan, seed=0):
    """Fit with default settings, and measure the objective's relative excess over its minimum."""
    X, y, weight = make_rows(model, order, seed)
    loss = squared_loss if model == "SGDRegressor" else log_loss
    start = np.zeros(N_FEATURES + 1)

    def objective(theta):
        parts = loss(theta, X, y, 1.0 if weight is None else weight), ridge(theta)
        return tuple(map(sum, zip(*parts, strict=True)))

    runtime = dml.Runtime("local", **PLANS[plan])
    if model == "Minimizer":
        estimator = Minimizer(log_loss, start, penalty=ridge, solver="sgd", runtime=runtime)
    elif model == "SGDClassifier":
        estimator = SGDClassifier("log_loss", runtime=runtime)
    else:
        estimator = SGDRegressor(runtime=runtime)
    warned = fit(estimator, model, order, chunks, seed)
    is_linear = model != "Minimizer"
    theta = np.append(estimator.coef_, estimator.intercept_) if is_linear else estimator.theta_
    least = scipy.optimize.minimize(objective, start, jac=True).fun
    return Cell(objective(theta)[0] / least - 1.0, warned)


def make_maker(model):
    from torch import nn

    n_outputs = N_CLASSES if model == "TorchClassifier" else 1
    return lambda: nn.Sequential(nn.Linear(N_FEATURES, 64), nn.ReLU(), nn.Linear(64, n_outputs))


def score(model, order, seed, predicted):
    _, y, weight = make_rows(model, order, seed)
    metric = accuracy_score if model == "TorchClassifier" else r2_score
    return metric(y, predicted, sample_weight=weight)


@cache
def score_plain_pytorch(model, order, seed, epochs):
    """Train in one process on shuffled rows, with Adam at a constant learning rate."""
    import torch

    X, y, weight = make_rows(model, order, seed)
    is_classifier = model == "TorchClassifier"
    inputs = torch.tensor(X, dtype=torch.float32)
    targets = torch.tensor(y) if is_classifier else torch.tensor(y[:, None], dtype=torch.float32)
    weights = torch.ones(N_ROWS) if weight is None else torch.tensor(weight, dtype=torch.float32)
    criterion = (torch.nn.CrossEntropyLoss if is_classifier else torch.nn.MSELoss)(reduction="none")
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        module = make_maker(model)()
        optimizer = torch.optim.Adam(module.parameters(), fused=True)
        for _ in range(epochs):
            for rows in torch.randperm(N_ROWS).split(32):
                optimizer.zero_grad()
                losses = criterion(module(inputs[rows]), targets[rows]).ravel()
                (losses * weights[rows]).mean().backward()
                optimizer.step()
    outputs = module(inputs).detach().numpy()
    return score(model, order, seed, outputs.argmax(axis=1) if is_classifier else outputs[:, 0])


def measure_network(model, order, chunks, seed=0, epochs=EPOCHS):
    """Fit with default settings, and measure how far the score is below plain PyTorch's."""
    estimator = getattr(dml.neural_network, model)(
        make_maker(model), epochs=epochs, runtime=dml.Runtime("local")
    )
    warned = fit(estimator, model, order, chunks, seed)
    ours = score(model, order, seed, estimator.predict(make_rows(model, order, seed)[0]))
    return Cell(score_plain_pytorch(model, order, seed, epochs) - ours, warned)
