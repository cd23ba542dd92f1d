"""Measures the predictions of large boosted trees. `grids` compares the time of fits."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import dask
from figures import Figure, Part
from growth import in_turns
from sklearn.ensemble import HistGradientBoostingClassifier as SklearnClassifier
from tables import time_of_one_row

from dask_dml.datasets import synthetic
from dask_dml.ensemble import HistGradientBoostingClassifier

N_LEAVES = 255


def make_ours(n_trees: int = 100, categories: Sequence[int] = ()) -> HistGradientBoostingClassifier:
    """Make a model with large trees."""
    return HistGradientBoostingClassifier(
        max_iter=n_trees,
        max_leaf_nodes=N_LEAVES,
        categorical_features=list(categories),
        early_stopping=False,
    )


def bench_predictions(scale: float) -> Part:
    """Compare the time of predictions with scikit-learn's, in this process."""
    n_rows = int(100_000 * scale)
    X, y = dask.compute(*synthetic.tabular(n_rows))
    ours = make_ours().fit(X, y)
    theirs = SklearnClassifier(max_leaf_nodes=N_LEAVES, early_stopping=False).fit(X, y)
    ratio, detail = in_turns(lambda: ours.predict_proba(X), lambda: theirs.predict_proba(X))
    what = f"{n_rows:,} predictions of 100 trees of 255 leaves, time over scikit-learn"
    row = time_of_one_row("predicting one row by 100 trees", ours, X[:1])
    return Part([Figure(what, ratio, "x", 1.0, detail), row])


BENCHES: dict[str, Callable[[float], Part]] = {"trees-predictions": bench_predictions}
