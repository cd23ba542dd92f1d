"""Fits real tables with another program, under the interpreter that has it.

    python tests/benchmarks/table_peers.py PEER SPLITS_FILE

Prints the test loss and the CPU seconds of each split of each table as JSON.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from real_tables import Split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer

MAX_TREES = 1_000
PATIENCE = 20
VALIDATION_FRACTION = 0.1


class Outcome(NamedTuple):
    loss: float
    cpu_s: float


def measure(fit: Callable[[Split], Any], split: Split) -> Outcome:
    """Time a fit, and judge the model that it returns."""
    with warnings.catch_warnings(action="ignore"):
        start_s = time.process_time()
        model = fit(split)
        cpu_s = time.process_time() - start_s
        return Outcome(split.compute_loss(model), cpu_s)


def measure_peer(
    peer: str, tables: Mapping[str, list[Split]], python: str
) -> dict[str, list[Outcome]]:
    """Run this program under ``python``."""
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as folder:
        pd.to_pickle(tables, f"{folder}/splits")
        outcomes = json.loads(subprocess.check_output([python, __file__, peer, f"{folder}/splits"]))
    return {name: [Outcome(*each) for each in own] for name, own in outcomes.items()}


def hold_out(split: Split, knows_rows: bool) -> Any:
    """Mark the validation rows: the latest ones, whole groups, or any."""
    random = np.random.default_rng(0)
    if not knows_rows:
        return random.random(len(split.y)) < VALIDATION_FRACTION
    if split.time:
        return (split.X[split.time].rank(method="max", pct=True) > 0.8).to_numpy(copy=True)
    groups, names = pd.factorize(split.X[split.groups])
    return random.permutation(len(names))[groups] < 0.2 * len(names)


def fit_lightgbm(split: Split, stops_early: bool, knows_rows: bool = False) -> Any:
    from lightgbm import LGBMClassifier, LGBMRegressor, early_stopping
    from skrub import DropCols, TableVectorizer, ToCategorical

    # LightGBM rejects some characters in names.
    number_columns = FunctionTransformer(lambda X: X.set_axis(range(X.shape[1]), axis=1))
    without_groups = DropCols([split.groups] if knows_rows and split.groups else [])
    vectorizer = TableVectorizer(low_cardinality=ToCategorical())
    encoder = make_pipeline(without_groups, vectorizer, number_columns)
    X = encoder.fit_transform(split.X)
    y = split.y
    trees = (LGBMClassifier if split.has_classes else LGBMRegressor)(verbose=-1, n_jobs=1)
    if not stops_early:
        return make_pipeline(encoder, trees.fit(X, y))
    is_held_out = hold_out(split, knows_rows)
    if split.has_classes:
        is_held_out &= (
            y.isin(y[~is_held_out]).to_numpy() if knows_rows else y.duplicated()
        )  # Each class must be trained on.
    trees.set_params(n_estimators=MAX_TREES).fit(
        X[~is_held_out],
        y[~is_held_out],
        eval_set=[(X[is_held_out], y[is_held_out])],
        callbacks=[early_stopping(PATIENCE, verbose=False)],
    )
    return make_pipeline(encoder, trees)


def fit_catboost(split: Split) -> Any:
    """CatBoost takes no dates, so skrub makes their features. All other text is categories."""
    from catboost import CatBoostClassifier, CatBoostRegressor
    from skrub import TableVectorizer

    names = FunctionTransformer(lambda column: column.astype(object).fillna("").astype(str))
    encoder = TableVectorizer(low_cardinality=names, high_cardinality=names)
    X = encoder.fit_transform(split.X)
    trees = (CatBoostClassifier if split.has_classes else CatBoostRegressor)(
        cat_features=list(X.select_dtypes(exclude="number")),
        verbose=False,
        allow_writing_files=False,
        thread_count=1,
    )
    return make_pipeline(encoder, trees.fit(X, split.y))


PEERS: dict[str, Callable[[Split], Any]] = {
    "skrub with LightGBM's defaults": partial(fit_lightgbm, stops_early=False),
    "skrub with LightGBM": partial(fit_lightgbm, stops_early=True),
    "skrub with LightGBM that knows the rows": partial(
        fit_lightgbm, stops_early=True, knows_rows=True
    ),
    "CatBoost": fit_catboost,
}

if __name__ == "__main__":
    measure_split = partial(measure, PEERS[sys.argv[1]])
    tables = pd.read_pickle(sys.argv[2])  # noqa: S301 - from the benchmark
    print(json.dumps({name: [*map(measure_split, splits)] for name, splits in tables.items()}))
