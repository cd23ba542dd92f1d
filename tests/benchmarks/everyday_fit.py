"""Times warm fits of one library, in a process of its own; started by everyday.py.

    python tests/benchmarks/everyday_fit.py LIBRARY

Each line on stdin is a `Case` as JSON, and is answered by the CPU and wall seconds of one fit.
Needs NumPy and the one library.
"""

from __future__ import annotations

import json
import sys
import time
import warnings
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from typing import NamedTuple

import numpy as np

# The module and class of each model, and the grid of its search.
MODELS = {
    "logistic": ("linear_model", "LogisticRegression", {"C": [0.001, 0.01, 0.1, 1, 10, 100]}),
    "boosting": (
        "ensemble",
        "HistGradientBoostingClassifier",
        {"max_iter": [20], "learning_rate": [0.1, 0.2, 0.3], "max_leaf_nodes": [15, 31]},
    ),
    "k-means": ("cluster", "KMeans", {}),
}
N_COLUMNS = 20
# Shorter fits are repeated, and their mean is reported.
SHORTEST_S = 0.2


class Case(NamedTuple):
    model: str
    n_rows: int
    is_search: bool = False

    def describe(self) -> str:
        work = f"a grid search of {self.model}" if self.is_search else self.model
        return f"{work}, {self.n_rows:,} x {N_COLUMNS}"


@cache
def prepare_fit(library: str, case: Case) -> Callable[[], object]:
    """Return a function that fits, after one call of it."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(case.n_rows, N_COLUMNS))
    y = X[:, 0] * X[:, 1] + X[:, 2] + rng.normal(size=case.n_rows) > 0
    module, name, grid = MODELS[case.model]
    if library == "lightgbm":
        estimator = import_module(library).LGBMClassifier(verbose=-1, n_jobs=0)
    else:
        estimator = getattr(import_module(f"{library}.{module}"), name)(random_state=0)
    if "early_stopping" in estimator.get_params():  # All libraries must grow as many trees.
        estimator.set_params(early_stopping=False)
    if case.is_search:
        estimator = import_module(f"{library}.model_selection").GridSearchCV(estimator, grid, cv=5)
    estimator.fit(X, y)
    return partial(estimator.fit, X, y)


def time_fit(
    fit: Callable[[], object], read_cpu_s: Callable[[], float] = time.process_time
) -> tuple[float, float]:
    """Return the CPU seconds and the wall seconds of one fit."""
    start_cpu_s = read_cpu_s()
    start_s = time.perf_counter()
    n_fits = 0
    while (wall_s := time.perf_counter() - start_s) < SHORTEST_S:
        fit()
        n_fits += 1
    return (read_cpu_s() - start_cpu_s) / n_fits, wall_s / n_fits


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    for line in sys.stdin:
        print(json.dumps(time_fit(prepare_fit(sys.argv[1], Case(*json.loads(line))))), flush=True)
