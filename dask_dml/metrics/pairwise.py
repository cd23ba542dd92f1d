"""scikit-learn's distances and kernels between rows, and the silhouette of clusters.

Results for lazy rows are lazy, and computed for each pair of blocks.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import dask.array as da
import numpy as np
import sklearn.metrics
from numpy.typing import NDArray
from sklearn.metrics import pairwise
from sklearn.utils import check_random_state

from dask_dml._data.compute import run
from dask_dml._data.dask_collections import (
    align_row_chunks,
    find_chunk_sizes,
    lazy_arrays,
    map_rows,
)
from dask_dml._data.inputs import open_rows
from dask_dml._matrix.sampling import draw_sample
from dask_dml.errors import IncompatibleError

__all__ = [
    "cosine_similarity",
    "euclidean_distances",
    "linear_kernel",
    "pairwise_distances",
    "pairwise_distances_argmin_min",
    "pairwise_kernels",
    "polynomial_kernel",
    "rbf_kernel",
    "sigmoid_kernel",
    "silhouette_score",
]

_SAMPLE_ROWS = 10_000
# These distances depend on variances of all rows, which a block does not know.
_OF_ALL_ROWS = {"seuclidean": "V", "mahalanobis": "VI"}
# Arguments of scikit-learn that only save time; blocks compute them.
_KNOWN_NORMS = ("X_norm_squared", "Y_norm_squared")


def _by_blocks(function: Callable[..., Any]) -> Callable[..., Any]:
    """Let a function of pairs of rows take lazy ones."""
    signature = inspect.signature(function)

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        options = dict(signature.bind(*args, **kwargs).arguments)
        pair = [open_rows(options.pop(name, None), argument=name) for name in ("X", "Y")]
        if not any(rows.is_lazy for rows in pair):
            return function(*args, **kwargs)
        options |= options.pop("kwds", {})
        needed = _OF_ALL_ROWS.get(options.get("metric", ""))
        if needed and needed not in options:
            raise IncompatibleError(
                f"{function.__name__}(metric={options['metric']!r}) depends on variances of all "
                f"rows, and these are lazy: give {needed}=..."
            )
        X, Y = (None if rows.X is None else _as_lazy(rows.features()) for rows in pair)
        options = {name: value for name, value in options.items() if name not in _KNOWN_NORMS}
        compare, Y = partial(_compare_blocks, function, options), X if Y is None else Y
        meta = np.empty((0, 0))
        return da.blockwise(compare, "ij", X, "ik", Y, "jk", concatenate=False, meta=meta)

    return call


def _as_lazy(rows: Any) -> Any:
    if isinstance(rows, da.Array):
        return rows.rechunk({1: -1})
    return da.from_array(rows, chunks=-1, asarray=False)


def _compare_blocks(function: Callable[..., Any], options: Any, X: Any, Y: Any) -> NDArray[Any]:
    (X,), (Y,) = X, Y
    if not (X.shape[0] and Y.shape[0]):  # scikit-learn refuses blocks without rows
        return np.empty((X.shape[0], Y.shape[0]))
    # Without Y, scikit-learn knows that the distances on the diagonal are 0.
    return np.asarray(function(X, None if X is Y else Y, **options))


PAIRWISE_KERNEL_FUNCTIONS = {
    name: _by_blocks(function) for name, function in pairwise.PAIRWISE_KERNEL_FUNCTIONS.items()
}
cosine_similarity = PAIRWISE_KERNEL_FUNCTIONS["cosine"]
linear_kernel = PAIRWISE_KERNEL_FUNCTIONS["linear"]
polynomial_kernel = PAIRWISE_KERNEL_FUNCTIONS["polynomial"]
rbf_kernel = PAIRWISE_KERNEL_FUNCTIONS["rbf"]
sigmoid_kernel = PAIRWISE_KERNEL_FUNCTIONS["sigmoid"]
euclidean_distances = _by_blocks(pairwise.euclidean_distances)
pairwise_distances = _by_blocks(pairwise.pairwise_distances)
pairwise_kernels = _by_blocks(pairwise.pairwise_kernels)


def pairwise_distances_argmin_min(X: Any, Y: Any, **options: Any) -> tuple[Any, Any]:
    """Find the nearest of some points for each row.

    Parameters
    ----------
    X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
        Rows of shape (n, p).
    Y : array-like of shape (m, p)
        Points, which are kept in memory.
    options
        See `sklearn.metrics.pairwise_distances_argmin_min`. Lazy rows need ``axis=1``, the default.

    Returns
    -------
    argmin, distances : arrays of shape (n,)
        Number of the nearest point, and its distance; lazy for lazy rows.

    Examples
    --------
    >>> from dask_dml.metrics import pairwise_distances_argmin_min
    >>> pairwise_distances_argmin_min([[1.0], [9.0]], [[0.0], [10.0]])
    (array([0, 1]), array([1., 1.]))
    """
    rows, points = open_rows(X), open_rows(Y, argument="Y").features()
    points = run([points], is_local=False)[0] if isinstance(points, da.Array) else points
    if not rows.is_lazy:
        return pairwise.pairwise_distances_argmin_min(rows.X, points, **options)  # type: ignore[no-any-return]
    if options.get("axis", 1) != 1:
        raise IncompatibleError(
            "pairwise_distances_argmin_min(axis=0) needs rows in memory, and these are lazy: "
            "exchange X and Y if the other one is small"
        )
    find = partial(_find_nearest, points=points, options=options)
    found = map_rows(find, rows.features().rechunk({1: -1}), np.float64, 2)
    return found[:, 0].astype(np.int64), found[:, 1]


def _find_nearest(X: Any, points: Any, options: Any) -> NDArray[np.float64]:
    if not X.shape[0]:
        return np.empty((0, 2))
    return np.column_stack(pairwise.pairwise_distances_argmin_min(X, points, **options))


def silhouette_score(
    X: Any, labels: Any, *, sample_size: int | None = None, random_state: Any = None, **options: Any
) -> float:
    """Compute how well clusters are separated, between -1 and 1; for lazy rows from a sample.

    Parameters
    ----------
    X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
        Rows of shape (n, p).
    labels : array-like, dask array or Series of shape (n,)
        Cluster of each row.
    sample_size : int or None
        Rows to draw at random. None is 10,000 for lazy rows, and otherwise all: time and memory
        grow with the square of this number.
    random_state : int, RandomState or None
    options
        See `sklearn.metrics.silhouette_score`.

    References
    ----------
    Rousseeuw 1987, "Silhouettes: a graphical aid to the interpretation and validation of cluster
    analysis".

    Examples
    --------
    >>> from dask_dml.metrics import silhouette_score
    >>> round(silhouette_score([[0.0], [1.0], [10.0], [11.0]], [0, 0, 1, 1]), 2)
    0.9
    """
    rows = open_rows(X)
    if rows.is_lazy:
        given = lazy_arrays(labels=open_rows(labels, argument="labels").X)
        lazy = find_chunk_sizes(*align_row_chunks(X=rows.features(), **given).values())
        lengths = lazy[0].chunks[0]
        seed = int(check_random_state(random_state).randint(2**31 - 1))
        drawn = draw_sample(lengths, sample_size or _SAMPLE_ROWS, seed)
        starts = np.cumsum((0, *lengths[:-1]))
        numbers = np.concatenate([a + b for a, b in zip(drawn, starts, strict=True)])
        X, labels = run([array[numbers] for array in lazy], is_local=False)
    elif sample_size is not None:
        options |= {"sample_size": sample_size, "random_state": random_state}
    return float(sklearn.metrics.silhouette_score(X, labels, **options))


def __dir__() -> list[str]:
    return __all__
