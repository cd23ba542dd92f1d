"""Grows boosted trees with one other program, in a process of its own; started by trees.py.

    python tests/benchmarks/tree_peers.py FOLDER PEER

FOLDER holds X.npy, y.npy, task.json, and test_X.npy, for whose rows PEER.npz gets probabilities.
`peers.answer_fits` has the rest.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from peers import Rows, answer_fits, dask_client, load_on_workers

Predict = Callable[[Any], Any]  # probabilities of class 1


class Trees(NamedTuple):
    """Settings that mean the same in all programs, for two classes."""

    n_trees: int
    n_leaves: int
    categories: tuple[int, ...] = ()  # numbers of the columns with codes
    learning_rate: float = 0.1
    max_bins: int = 255

    @property
    def shortened(self) -> Trees:
        """The same with few trees, to warm up."""
        return self._replace(n_trees=3)


def lightgbm(task: Trees, rows: Rows, is_dask: bool = False, **options: Any) -> Any:
    import lightgbm

    options |= {
        "n_estimators": task.n_trees,
        "num_leaves": task.n_leaves,
        "learning_rate": task.learning_rate,
        "max_bin": task.max_bins,
        "verbose": -1,
    }
    X = rows.X
    y = rows.y
    if is_dask:
        X, y = load_on_workers(dask_client(), rows)
        model = lightgbm.DaskLGBMClassifier(client=dask_client(), **options)
    else:
        model = lightgbm.LGBMClassifier(n_jobs=2, **options)

    def fit() -> Predict:
        fitted = model.fit(X, y, categorical_feature=list(task.categories))
        return fitted.booster_.predict

    return fit


def xgboost(task: Trees, rows: Rows) -> Any:
    from xgboost import DMatrix
    from xgboost.dask import DaskXGBClassifier

    kinds = ["c" if i in task.categories else "q" for i in range(rows.X.shape[1])]
    X, y = load_on_workers(dask_client(), rows)
    model = DaskXGBClassifier(
        n_estimators=task.n_trees,
        max_leaves=task.n_leaves,
        max_depth=0,
        grow_policy="lossguide",
        tree_method="hist",
        learning_rate=task.learning_rate,
        max_bin=task.max_bins,
        feature_types=kinds,
        enable_categorical=True,
    )
    model.client = dask_client()

    def fit() -> Predict:
        booster = model.fit(X, y).get_booster()
        options = {"feature_types": kinds, "enable_categorical": True}
        return lambda others: booster.predict(DMatrix(others, **options))

    return fit


PEERS: dict[str, tuple[Callable[[Trees, Rows], Any], str]] = {
    # By default it chooses a way by a short trial, which on a shared machine often goes wrong.
    "LightGBM, row-wise": (partial(lightgbm, force_row_wise=True), "lightgbm"),
    "LightGBM, column-wise": (partial(lightgbm, force_col_wise=True), "lightgbm"),
    "LightGBM, quantized": (
        partial(lightgbm, force_row_wise=True, use_quantized_grad=True),
        "lightgbm",
    ),
    "lightgbm.dask": (partial(lightgbm, is_dask=True), "lightgbm"),
    "xgboost.dask": (xgboost, "xgboost-cpu"),
}


def main() -> int:
    folder = Path(sys.argv[1])
    peer = sys.argv[2]
    task = Trees(**json.loads((folder / "task.json").read_text()))
    X, y, others = (np.load(folder / f"{name}.npy") for name in ("X", "y", "test_X"))
    fit, package = PEERS[peer]

    def prepare(part: slice) -> Any:
        own = task if part.stop is None else task.shortened
        return fit(own, Rows(X[part], y[part], folder))

    def finish(predict: Predict) -> dict[str, Any]:
        return {"probability": predict(others)}

    answer_fits(folder / f"{peer}.npz", package, prepare, finish)
    return 0


if __name__ == "__main__":
    sys.exit(main())
