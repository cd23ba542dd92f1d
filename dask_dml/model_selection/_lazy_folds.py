"""scikit-learn's unshuffled folds for lazy rows, without their indices."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from numbers import Integral
from typing import Any

import numpy as np
import sklearn.model_selection
from numpy.typing import ArrayLike, NDArray
from sklearn.base import BaseEstimator, is_classifier
from sklearn.model_selection import KFold, StratifiedKFold, check_cv
from sklearn.utils import get_tags

from dask_dml._data.collections.conversion import open_single_target, refuse_missing
from dask_dml._data.collections.indexing import measure_row_chunks, open_column
from dask_dml._data.collections.selection import Cells, Split
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.values.plain_values import plain_values
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import DataError
from dask_dml.linear_model._objective.folds import (
    consecutive_folds,
    deal_to_folds,
    warn_of_rare_class,
)
from dask_dml.model_selection._time_series import TimeSeriesSplit


def resolve_lazy_cv(cv: Any, estimator: BaseEstimator, X: object, y: object, groups: object) -> Any:
    """Return the splits of ``cv`` as selections, or ``cv`` itself if they need row indices."""
    is_number = isinstance(cv, Integral | None)
    is_backtest = type(cv) in (TimeSeriesSplit, sklearn.model_selection.TimeSeriesSplit)
    is_unshuffled = is_backtest or (type(cv) in (KFold, StratifiedKFold) and not cv.shuffle)
    if not (is_number or is_unshuffled) or container_of(X).is_joined:
        return cv
    row_chunks = measure_row_chunks(X)
    if row_chunks is None or get_tags(estimator).input_tags.pairwise:
        return cv
    splitter = check_cv(cv)
    n_folds = splitter.n_splits
    cells = None
    if type(cv) is StratifiedKFold or (is_number and is_classifier(estimator)):
        cells = count_classes(y, row_chunks)
        if cells is None and not is_number:
            raise DataError(
                f"cv={cv!r} needs one column of binary or multiclass labels, but y is missing, "
                "continuous or has several columns: use KFold"
            )
    if groups is not None:
        name = type(splitter).__name__ if cells is None else "StratifiedKFold"
        warn_at_call_site(f"The groups parameter is ignored by {name}", UserWarning)
    if is_backtest:
        has_times = getattr(cv, "time", None) is not None
        return cv._select_by_time(X) if has_times else _split_time_series(cv, row_chunks)
    if cells is None:
        cells = Cells.of_rows(row_chunks)
        edges = consecutive_folds(row_chunks, n_folds)[0].edges
    else:
        edges = deal_to_folds(cells.class_sizes, np.arange(len(cells.classes)), n_folds)
        warn_of_rare_class(cells.class_sizes, n_folds)
    folds = list(range(n_folds))
    return _select_splits(cells, edges, [(folds[:k] + folds[k + 1 :], [k]) for k in folds])


def count_classes(y: object, row_chunks: tuple[int, ...]) -> Cells | None:
    """Count the classes in each chunk, or return None unless y is one column of class labels."""
    y = open_single_target(y)
    if y is None:
        return None
    labels = open_column(y, row_chunks, "y").map(_read_labels)
    is_continuous = y.dtype.kind in "fO" and any(labels.summarize(_has_fractions))
    return None if is_continuous else Cells.of_labels(labels)


def _read_labels(chunk: object) -> object:
    return refuse_missing(plain_values(chunk, "y"), "y")


def _has_fractions(values: NDArray[Any]) -> bool:
    return values.dtype.kind == "f" and bool(np.any(values != np.floor(values)))


def _split_time_series(cv: TimeSeriesSplit, row_chunks: Sequence[int]) -> list[Split]:
    n_rows = sum(row_chunks)
    n_test = n_rows // (cv.n_splits + 1) if cv.test_size is None else cv.test_size
    first_test_row = n_rows - cv.n_splits * n_test
    if n_test < 1 or first_test_row <= cv.gap:
        raise DataError(
            f"Too many splits for {n_rows:,} rows: cv={cv!r} would leave a set empty; lower "
            "n_splits, test_size or gap"
        )
    bounds = []
    for test_start in range(first_test_row, n_rows, n_test):
        train_stop = test_start - cv.gap
        train_start = max(train_stop - (cv.max_train_size or n_rows), 0)
        bounds.append([(train_start, train_stop), (test_start, test_start + n_test)])
    edges = np.union1d([0], bounds)
    runs = [(range(*train), range(*test)) for train, test in edges.searchsorted(bounds)]
    return _select_splits(Cells.of_rows(row_chunks), [edges], runs)


def _select_splits(
    cells: Cells, edges: ArrayLike, runs: Sequence[tuple[Sequence[int], Sequence[int]]]
) -> list[Split]:
    """Select the training runs and the test runs of each split, which all share their counts."""
    sets = cells.select_runs(edges, chain.from_iterable(runs))
    return list(zip(sets[::2], sets[1::2], strict=True))
