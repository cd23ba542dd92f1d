"""Asynchronous fits that only a callback can end."""

from __future__ import annotations

import numpy as np

from dask_dml.callbacks import RoundEnded
from dask_dml.linear_model import SGDRegressor
from dask_dml.optimize import Minimizer

PLANS = {
    "async": {"consistency": "async"},
    "bounded": {"consistency": "bounded", "staleness": 2},
    "peer-to-peer": {"topology": "peer-to-peer"},
    "hybrid": {"topology": "hybrid"},
}


def stop_in_round_2(event):
    if isinstance(event, RoundEnded) and event.round == 2:
        raise InterruptedError("enough")


def make_endless_sgd(n_features, **options):
    return SGDRegressor(max_iter=10**9, tol=None, **options)


def make_endless_minimizer(n_features, **options):
    def slope(theta, X, y):
        return len(X) * theta.sum(), np.full(len(theta), float(len(X)))

    return Minimizer(slope, np.zeros(n_features), solver="sgd", max_iter=10**9, tol=0.0, **options)
