"""Counts the bytes that pass a far client's link; run by run.py.

The client reaches only the scheduler, through a tunnel with a round trip of 30 ms.
"""

from __future__ import annotations

import pickle
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dask.array as da
from distributed import Client
from figures import Figure, Part, say

sys.path.append(str(Path(__file__).parents[1]))
from support.tunnel import can_unshare, start_far_cluster

from dask_dml.cluster import KMeans
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.linear_model import LogisticRegression
from dask_dml.metrics import evaluate, roc_auc_score
from dask_dml.model_selection import GridSearchCV

N_WORKERS = 4
N_ROWS = 320_000
N_COLUMNS = 28
SPARE_BYTES = 3e6


def list_calls(n_rows: int) -> dict[str, Callable[[], Any]]:
    """Return the calls to measure, by their description."""
    random = da.random.default_rng(0)
    X = random.normal(size=(n_rows, N_COLUMNS), chunks=(10_000, -1)).astype("float32")
    y = X[:, 0] * X[:, 1] + X[:, 2:].sum(axis=1) / 5 > 0
    trees = HistGradientBoostingClassifier(max_iter=10, max_leaf_nodes=255, early_stopping=False)
    search = GridSearchCV(LogisticRegression(), {"C": [0.1, 1.0]}, cv=3)
    return {
        "10 boosted trees of 255 leaves": lambda: trees.fit(X, y),
        "a forest of 3 trees": lambda: RandomForestClassifier(3).fit(X, y),
        "k-means": lambda: KMeans(8, max_iter=20).fit(X),
        "a grid search": lambda: search.fit(X, y),
        "ROC AUC": lambda: roc_auc_score(y, X[:, 2]),
        "evaluate": lambda: evaluate(search, X, y),
    }


def bench_bytes(scale: float) -> Part:
    """Compare the traffic of each call with the size of its result."""
    if not can_unshare():
        say("skipped: this user may not create network namespaces")
        return Part([])
    figures = []
    n_rows = int(N_ROWS * scale)
    with (
        tempfile.TemporaryDirectory(prefix="dml-bench-") as folder,
        start_far_cluster(Path(folder), N_WORKERS) as far,
        Client(far.address),
    ):
        for what, call in list_calls(n_rows).items():
            before = far.n_bytes
            result_bytes = len(pickle.dumps(call()))
            detail = f"the pickled result has {result_bytes / 1e6:.2g} MB; {N_WORKERS} workers"
            title = f"{what}, {n_rows:,} x {N_COLUMNS}, traffic of a far client"
            target = (2 * result_bytes + SPARE_BYTES) / 1e6
            figures.append(Figure(title, (far.n_bytes - before) / 1e6, "MB", target, detail))
    return Part(figures)


BENCHES: dict[str, Callable[[float], Part]] = {"bytes": bench_bytes}
