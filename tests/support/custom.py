"""A custom model that asks one query, and data for custom losses and recommenders."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from dask_dml import core


@dataclass(frozen=True)
class Call(core.Query):
    function: Any
    arguments: Any = ()
    blocks: Any = None

    def __call__(self, block):
        return self.function(block, *self.arguments)

    def needed_blocks(self):
        return self.blocks


@dataclass(frozen=True, kw_only=True)
class Answered(core.State):
    total: Any = None


@dataclass
class Repeat(core.Solver):
    query: Call
    n_rounds: int

    def start(self):
        return Answered()

    def ask(self, state):
        return self.query

    def tell(self, state, query, answer):
        n_iter = state.n_iter + 1
        return Answered(total=answer, n_iter=n_iter, reason="done" * (n_iter == self.n_rounds))


@core.with_parameters
class OneQuery(core.RunParameters, core.Estimator):
    """Sums ``function(block, *arguments)`` over the blocks, ``max_iter`` times."""

    function: Any = None
    arguments: Any = ()
    blocks: Any = None
    max_iter: int = 1

    def fit(self, X, y=None, sample_weight=None):
        solver = Repeat(Call(self.function, self.arguments, self.blocks), self.max_iter)
        self.total_ = core.train(self, lambda summary: solver, X, y, sample_weight).total
        return self


def weibull(theta, X, y):
    """The negative log-likelihood of right-censored times; y holds the time and the event."""
    time, event = y.T
    shape = np.exp(theta[-1])
    z = shape * (np.log(time) - X @ theta[:-1])
    hazard = np.exp(z)
    gradient = np.append(shape * X.T @ (event - hazard), (z * (hazard - event) - event).sum())
    return (hazard - event * (theta[-1] + z - np.log(time))).sum(), gradient


def make_survival(n_rows):
    rng = np.random.default_rng(0)
    X = np.column_stack([np.ones(n_rows), rng.normal(size=(n_rows, 3))])
    time = np.exp(X @ [1.0, 0.5, -0.3, 0.0]) * rng.weibull(1.5, n_rows)
    end = rng.exponential(6.0, n_rows)
    return X, np.column_stack([np.minimum(time, end), time < end])


def make_interactions(n_rows=3_000, n_users=120, n_items=90):
    """Users of three groups, who mostly choose the items of their group and rate them higher."""
    rng = np.random.default_rng(0)
    users = rng.integers(n_users, size=n_rows)
    groups = np.where(rng.random(n_rows) < 0.85, users, rng.integers(3, size=n_rows)) % 3
    items = 3 * rng.integers(n_items // 3, size=n_rows) + groups
    value = 2.0 + 1.5 * (groups == users % 3) + items % 2 + 0.2 * rng.random(n_rows)
    return pd.DataFrame({"user": [f"u{n:03}" for n in users], "item": items, "value": value})
