"""Measures the ways to train together: their time on a virtual clock, and their result on workers.

On the virtual clock, rows stay where they are. A unit is the time in which a fast worker computes
the gradient of one block; messages take no time.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dask.array as da
import numpy as np
from figures import Figure, Part
from sklearn.base import clone
from sklearn.metrics import log_loss
from works import cluster, persisted_rows

import dask_dml as dml
from dask_dml.datasets import flights
from dask_dml.linear_model import LogisticRegression, SGDClassifier
from dask_dml.preprocessing import TableVectorizer

sys.path.insert(0, str(Path(__file__).parent.parent))
from support.simulation.executor import Machines

N_BLOCKS = 16
TOL = 1e-8


def time_fit(block_s: tuple[float, ...], **plan: Any) -> float:
    """Fit the flights in the order of their days, so that workers have unlike rows."""
    data = flights.load(0)
    n_rows = len(data.train_y) // N_BLOCKS
    rows = slice(0, n_rows * N_BLOCKS)
    features = np.asarray(TableVectorizer().fit_transform(data.train_X[rows]), np.float32)
    X = da.from_array(features, chunks=(n_rows, -1))
    y = da.from_array(np.asarray(data.train_y)[rows], chunks=n_rows)
    machines = Machines(block_s)
    with machines.run_local_fits():
        runtime = dml.Runtime(client="local", **plan)
        fitted = LogisticRegression(tol=TOL, runtime=runtime).fit(X, y)
    if not fitted.gap_ <= TOL:
        raise AssertionError(f"the gap is {fitted.gap_}")
    return machines.now_s


def bench_asynchronous(scale: float) -> Part:
    """Time to a certified gap, out of step over in step."""
    del scale
    figures = []
    for what, block_s, target in (
        ("one of four workers ten times slower", (1.0, 1.0, 1.0, 10.0), 0.5),
        ("four equal workers", (1.0, 1.0, 1.0, 1.0), 1.0),
    ):
        in_step = time_fit(block_s)
        free = time_fit(block_s, consistency="async")
        figures.append(
            Figure(
                f"time of an asynchronous fit to a certified gap of {TOL:g}, {what}",
                free / in_step,
                "of the synchronous time",
                target,
                f"{free:.0f} and {in_step:.0f} units; flights of 2013, virtual clock",
            )
        )
    return Part(figures)


# All combinations of topology, consistency and wire, with the wires of exact fits and of stochastic
# gradients.
COMBINATIONS: tuple[tuple[dict[str, Any], tuple[str, ...], tuple[str, ...]], ...] = (
    ({"consistency": "sync"}, ("tcp",), ("tcp",)),
    ({"consistency": "bounded", "staleness": 2}, ("tcp", "mq"), ("tcp", "udp", "mq")),
    ({"consistency": "async"}, ("tcp", "mq"), ("tcp", "udp", "mq")),
    ({"topology": "peer-to-peer"}, ("tcp", "mq"), ()),
    ({"topology": "hybrid"}, ("tcp", "mq"), ()),
)
ALPHA = 1e-4


def bench_combinations(scale: float) -> Part:
    """Distance from the optimum after each way to train together, on two workers."""
    n_rows = int(400_000 * scale)
    figures = []
    with cluster() as client:
        X, y = persisted_rows(client, n_rows, n_rows // 16)
        best = LogisticRegression(C=1.0 / (ALPHA * n_rows), tol=1e-12).fit(X, y)

        def objective(model: Any) -> float:
            loss = log_loss(y.compute(), model.predict_proba(X).compute())
            return float(loss + 0.5 * ALPHA * np.sum(model.coef_**2))

        least = objective(best)
        exact = LogisticRegression(C=1.0 / (ALPHA * n_rows), tol=1e-8)
        stochastic = SGDClassifier("log_loss", alpha=ALPHA, average=True, max_iter=20, tol=None)
        for how, exact_wires, stochastic_wires in COMBINATIONS:
            for model, wires, target in (
                (exact, exact_wires, 1e-6),
                (stochastic, stochastic_wires, 1e-3),
            ):
                for wire in wires:
                    runtime = dml.Runtime(client, transport=wire, **how)
                    start_s = time.perf_counter()
                    fitted = clone(model).set_params(runtime=runtime).fit(X, y)
                    seconds = time.perf_counter() - start_s
                    figures.append(
                        Figure(
                            f"{type(model).__name__}, {runtime.plan.name}, {wire}",
                            max(objective(fitted) / least - 1.0, 0.0),
                            "above the optimum",
                            target,
                            f"{seconds:.1f} s; {n_rows:,} x 28 rows on two workers",
                        )
                    )
    return Part(figures)


BENCHES: dict[str, Callable[[float], Part]] = {
    "asynchronous": bench_asynchronous,
    "combinations": bench_combinations,
}
