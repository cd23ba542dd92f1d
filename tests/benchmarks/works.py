"""Tasks of the comparison: data, objective, competing programs, and our target for the time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import dask
import numpy as np
from distributed import Client, LocalCluster, wait
from peers import Table, Task
from scipy.special import log1p, logsumexp, xlogy

from dask_dml._math.matrix.operations import stack_rows
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.datasets import synthetic
from dask_dml.datasets.orders import encoded_orders

GAP = 1e-8
Array = np.ndarray[Any, np.dtype[Any]]
Pair = tuple[Any, Any]


@contextmanager
def cluster(memory_limit: str = "6GB", n_workers: int = 2) -> Iterator[Client]:
    """Start workers of one thread each."""
    with (
        LocalCluster(
            n_workers=n_workers,
            threads_per_worker=1,
            memory_limit=memory_limit,
            dashboard_address=":0",
        ) as local,
        Client(local) as client,
    ):
        yield client


def persisted_rows(client: Client, n_rows: int, chunk_rows: int = 250_000) -> Pair:
    """Put rows like those of HIGGS into the workers' memory."""
    pair = client.persist(synthetic.higgs_like(n_rows, chunk_rows=chunk_rows))
    wait(pair)
    return tuple(pair)


@contextmanager
def persisted(pair: Pair) -> Iterator[Pair]:
    """Put half of the data into the memory of each of two workers."""
    with cluster() as client:
        workers = sorted(fetch_workers(client))
        # Without this, the worker that starts first may get all blocks.
        with dask.annotate(workers=lambda key: workers[key[1] % 2]):
            pair = [each.map_blocks(_unchanged) for each in pair]
        pair = client.persist(pair, optimize_graph=False)
        wait(pair)
        yield tuple(pair)


def _unchanged(block: Array) -> Array:
    return block


@contextmanager
def in_this_process(pair: Pair) -> Iterator[Pair]:
    """Hold the data as NumPy arrays, and start no cluster."""
    yield dask.compute(*pair)


@contextmanager
def as_sparse_matrix(pair: Pair) -> Iterator[Pair]:
    """Hold a table of categories as a sparse matrix, and start no cluster."""
    X, y = (part.to_delayed().ravel() for part in pair)
    blocks, targets = dask.compute(list(X), list(y))
    yield stack_rows(blocks).to_csr(), np.concatenate(targets)


class Target(NamedTuple):
    """Upper limit of our time, relative to that of other programs.

    Attributes
    ----------
    ratio : float
    over : str
        Name of the programs in the denominator, for the page.
    peers : tuple of str
        Programs among which the fastest counts; empty for all.
    gap : float
        Relative gap that a program must have reached to count.
    """

    ratio: float
    over: str
    peers: tuple[str, ...] = ()
    gap: float = math.inf


@dataclass(frozen=True)
class Work:
    """A model that we and other programs fit to the same data.

    Attributes
    ----------
    title : str
        Title in the tables, with a place for the number of rows.
    n_rows : int
        Rows at scale 1.
    data : callable
        Function that makes dask arrays of so many rows.
    task : Task
        The objective.
    peers : tuple of str
        Other programs, the fast ones first.
    targets : tuple of Target
    most_passes : float
        Most passes over the data that ours may take.
    placed : callable
        Context manager that puts the data where our fit reads it.
    """

    title: str
    n_rows: int
    data: Callable[[int], Pair]
    task: Task
    peers: tuple[str, ...]
    targets: tuple[Target, ...]
    most_passes: float = math.inf
    placed: Callable[[Pair], AbstractContextManager[Pair]] = field(default=persisted)


def objective(task: Task, X: Any, y: Array, coef: Array, intercept: Array) -> float:
    """scikit-learn's objective in float64, for every program alike.

    Parameters
    ----------
    task : Task
    X : ndarray, sparse matrix or Table of shape (n, p)
    y : ndarray of shape (n,)
    coef : ndarray of shape (p,) or (K, p)
    intercept : ndarray of shape (K,), or a number
    """
    coef, intercept = np.atleast_2d(coef), np.broadcast_to(intercept, len(np.atleast_2d(coef)))
    height = 10_000_000 // coef.shape[1] if isinstance(X, np.ndarray) else 100_000
    total = 0.0
    for start in range(0, len(y), height):
        rows = slice(start, start + height)
        part = X.take(rows).to_csr() if isinstance(X, Table) else X[rows].astype(np.float64)
        scores = part @ coef.T + intercept
        total += float(_LOSSES[task.loss](scores, y[rows]).sum())
    penalty = np.abs(coef).sum() if task.absolute else 0.5 * np.square(coef).sum()
    if task.loss in ("logistic", "multinomial"):
        return float(task.strength * total + penalty)
    if task.loss == "squares":
        return float(total + 2.0 * task.strength * penalty)
    return float(total / len(y) + task.strength * penalty)


def _logistic(scores: Array, y: Array) -> Array:
    z = scores[:, 0]
    return np.maximum(z, 0.0) + log1p(np.exp(-np.abs(z))) - y * z


def _multinomial(scores: Array, y: Array) -> Array:
    return logsumexp(scores, axis=1) - scores[np.arange(len(y)), y.astype(int)]


def _poisson(scores: Array, y: Array) -> Array:
    y = y.astype(np.float64)
    return np.exp(scores[:, 0]) - y * scores[:, 0] + xlogy(y, y) - y


def _gamma(scores: Array, y: Array) -> Array:
    return scores[:, 0] + y * np.exp(-scores[:, 0]) - np.log(y) - 1.0


def _squares(scores: Array, y: Array) -> Array:
    return np.square(scores[:, 0] - y)


_LOSSES = {
    "logistic": _logistic,
    "multinomial": _multinomial,
    "poisson": _poisson,
    "gamma": _gamma,
    "squares": _squares,
    "mean squares": lambda scores, y: 0.5 * _squares(scores, y),
}

_LOGISTIC_PEERS = (
    "scikit-learn-intelex",
    "newton-cholesky",
    "lbfgs",
    "glum",
    "dask-ml",
    "Spark MLlib",
)
_AT_THAT_GAP = "the best peer at a gap of 1e-8"
_AT_ANY_GAP = "the fastest peer at any gap below 1e-4"
_BEST_PEER = "the best peer"

# The condition numbers are chosen by the iterations that scikit-learn's L-BFGS takes at its own
# tolerance: some 40 to 50, and 80 of 1,000 columns.
WORKS = {
    "logistic": Work(
        title="logistic, {:,} x 28 float32, correlated columns, condition 300",
        n_rows=4_000_000,
        data=partial(
            synthetic.wide, n_columns=28, score_std=5.0, condition=300.0, chunk_rows=250_000
        ),
        task=Task("logistic", 1.0),
        peers=_LOGISTIC_PEERS,
        targets=(
            Target(0.08, "newton-cholesky", ("newton-cholesky",)),
            Target(0.12, _AT_THAT_GAP, gap=GAP),
            Target(0.25, _AT_ANY_GAP, gap=1e-4),
        ),
    ),
    "wide": Work(
        title="logistic, {:,} x 1,000, scores of standard deviation 2, correlated columns, "
        "condition 1,000",
        n_rows=200_000,
        data=partial(synthetic.wide, condition=1e3),
        task=Task("logistic", 1.0),
        peers=_LOGISTIC_PEERS,
        targets=(
            Target(0.15, "newton-cholesky", ("newton-cholesky",)),
            Target(0.2, _AT_ANY_GAP, gap=1e-4),
        ),
    ),
    "separable": Work(
        title="logistic, {:,} x 1,000, scores of standard deviation 31, correlated columns, "
        "condition 1,000",
        n_rows=200_000,
        data=partial(synthetic.wide, score_std=31.0, condition=1e3),
        task=Task("logistic", 1.0),
        peers=_LOGISTIC_PEERS,
        targets=(Target(0.3, "newton-cholesky", ("newton-cholesky",)),),
    ),
    "multinomial": Work(
        title="multinomial, {:,} x 100, 10 classes, correlated columns, condition 300",
        n_rows=500_000,
        data=partial(
            synthetic.multinomial, n_columns=100, n_classes=10, condition=300.0, chunk_rows=62_500
        ),
        task=Task("multinomial", 1.0),
        peers=_LOGISTIC_PEERS,
        targets=(Target(0.3, _AT_ANY_GAP, gap=1e-4),),
    ),
    "poisson": Work(
        title="Poisson, {:,} x 30, correlated columns, condition 100",
        n_rows=2_000_000,
        data=partial(synthetic.poisson, n_columns=30, score_std=1.0, condition=100.0),
        task=Task("poisson", 1e-4),
        peers=("glum", "newton-cholesky", "lbfgs", "scikit-learn-intelex", "dask-ml",
               "Spark MLlib"),
        targets=(Target(0.25, "glum", ("glum",)),),
    ),
    "ridge": Work(
        title="ridge, {:,} x 50, independent columns",
        n_rows=4_000_000,
        data=partial(synthetic.linear, n_columns=50),
        task=Task("squares", 1.0),
        peers=("scikit-learn-intelex", "scikit-learn", "glum", "dask-ml", "Spark MLlib"),
        targets=(
            Target(0.15, "scikit-learn", ("scikit-learn",)),
            Target(1.2, "scikit-learn-intelex", ("scikit-learn-intelex",)),
        ),
        most_passes=1.0,
    ),
    "lasso": Work(
        title="lasso, {:,} x 1,000, 50 non-zero, independent columns",
        n_rows=200_000,
        data=partial(
            synthetic.linear, n_columns=1_000, n_informative=50, score_std=2.0, noise_std=2.0,
            chunk_rows=10_000,
        ),
        task=Task("mean squares", 0.02, absolute=True),
        peers=("scikit-learn-intelex", "scikit-learn", "scikit-learn, precompute", "glum",
               "dask-ml", "Spark MLlib"),
        targets=(Target(0.5, _BEST_PEER, gap=1e-4),),
    ),
    "l1-logistic": Work(
        title="L1-logistic, {:,} x 1,000, 50 non-zero, independent columns",
        n_rows=200_000,
        data=partial(synthetic.wide, n_informative=50),
        # liblinear penalizes an intercept, so nobody has one.
        task=Task("logistic", 0.002, absolute=True, fit_intercept=False),
        peers=("liblinear", "saga", "glum", "scikit-learn-intelex", "dask-ml", "Spark MLlib"),
        targets=(Target(0.5, _BEST_PEER, gap=1e-4),),
    ),
    "small": Work(
        title="logistic, NumPy input of {:,} x 28, no cluster, columns like those of HIGGS",
        n_rows=100_000,
        data=synthetic.higgs_like,
        task=Task("logistic", 1.0),
        peers=("lbfgs", "newton-cholesky"),
        targets=(Target(0.5, "lbfgs", ("lbfgs",)),),
        placed=in_this_process,
    ),
}  # fmt: skip

# Easier for methods that use gradients alone. The same is asked of them.
_EASIER = {
    "logistic": (
        "logistic, {:,} x 28 float32, columns like those of HIGGS, nearly independent",
        synthetic.higgs_like,
    ),
    "wide": (
        "logistic, {:,} x 1,000, scores of standard deviation 2, independent columns",
        synthetic.wide,
    ),
    "multinomial": (
        "multinomial, {:,} x 100, 10 classes, independent columns",
        partial(synthetic.multinomial, n_columns=100, n_classes=10, chunk_rows=62_500),
    ),
    "poisson": (
        "Poisson, {:,} x 30, independent columns",
        partial(synthetic.poisson, n_columns=30),
    ),
}
WORKS |= {
    f"{name}-independent": replace(WORKS[name], title=title, data=data)
    for name, (title, data) in _EASIER.items()
}

_TABLE = "{:,} orders with 14 numbers and 6 categories of 1,066 categories"
# For each benchmark, the model, the target column and the objective.
_ORDERS = {
    "orders": ("logistic", "returned", Task("logistic", 1.0)),
    "orders-poisson": ("Poisson", "calls", Task("poisson", 1e-4)),
    "orders-gamma": ("gamma", "delivery_days", Task("gamma", 1e-4)),
    "orders-ridge": ("ridge", "delivery_days", Task("squares", 1.0)),
}
WORKS |= {
    name: Work(
        title=f"{model}, {_TABLE}",
        n_rows=8_000_000,
        data=partial(encoded_orders, target=target, chunk_rows=500_000),
        task=task,
        peers=("glum",),
        targets=(Target(0.3, "glum with tabmat", ("glum",)),),
    )
    for name, (model, target, task) in _ORDERS.items()
}
WORKS |= {
    f"sparse-{strength:g}": Work(
        title=f"logistic, C = {strength:g}, sparse matrix of {{:,}} orders x 1,600",
        n_rows=300_000,
        data=partial(encoded_orders, n_merchants=1_520),
        task=Task("logistic", strength),
        peers=("newton-cholesky",),
        targets=(Target(1.0, "newton-cholesky", ("newton-cholesky",)),),
        placed=as_sparse_matrix,
    )
    for strength in (1.0, 10.0, 100.0)
}
