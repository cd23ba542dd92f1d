"""scikit-learn's pairwise distances and kernels, and the silhouette score, for lazy data.

Lazy inputs give a lazy result, which is computed separately for each pair of blocks.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

import dask.array as da
import numpy as np
import sklearn.metrics
from numpy.typing import NDArray
from sklearn.metrics import pairwise
from sklearn.utils import check_random_state

from dask_dml._data.collections.compute import compute_tasks
from dask_dml._data.collections.conversion import lazy_arrays
from dask_dml._data.collections.coordinates import check_same_coordinates, check_same_rows
from dask_dml._data.collections.dask_arrays import (
    align_row_chunks,
    map_row_blocks,
    refuse_extra_dimensions,
    with_known_chunks,
)
from dask_dml._data.inputs.containers import container_of
from dask_dml._data.inputs.rows import open_rows
from dask_dml._math.blas import fork_safe_openmp
from dask_dml._math.matrix.sampling import draw_sample
from dask_dml._utils.batches import chunk_edges
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.dask_ml_names import accepts_dask_ml_arguments
from dask_dml._utils.objects import without_keys
from dask_dml.errors import IncompatibleError
from dask_dml.metrics._docstrings import with_example

if TYPE_CHECKING:
    from dask_dml._math.matrix.operations import BlockMatrix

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
# These metrics need the (co)variances of the whole dataset, which cannot be computed from one
# block. The dict maps each metric to the argument in which the user must pass its (co)variances.
_VARIANCE_ARGUMENTS = {"seuclidean": "V", "mahalanobis": "VI"}
# scikit-learn accepts these precomputed norms only as a speed-up. For lazy data they are ignored,
# and each block computes its own norms.
_PRECOMPUTED_NORMS = ("X_norm_squared", "Y_norm_squared")


def _by_blocks(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a pairwise function of scikit-learn so that it accepts lazy X and Y."""
    signature = inspect.signature(function)

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        options = dict(signature.bind(*args, **kwargs).arguments)
        check_same_coordinates(X=options["X"], Y=options.get("Y"))
        X_rows = open_rows(options.pop("X"), argument="X")
        Y_rows = open_rows(options.pop("Y", None), argument="Y")
        options |= options.pop("kwds", {})  # `bind` nests the function's **kwds.
        if not (X_rows.is_lazy or Y_rows.is_lazy):
            with fork_safe_openmp():
                return function(X_rows.X, Y_rows.X, **options)
        variance_argument = _VARIANCE_ARGUMENTS.get(options.get("metric", ""))
        if variance_argument and variance_argument not in options:
            raise IncompatibleError(
                f"{function.__name__}(metric={options['metric']!r}) needs the variances of the "
                f"whole dataset, but the data is lazy: pass {variance_argument}=..."
            )
        X = None if X_rows.X is None else X_rows.container.to_dask_array()
        Y = X if Y_rows.X is None else Y_rows.container.to_dask_array()
        # Norms that were computed for all rows would not match a block.
        options = without_keys(options, _PRECOMPUTED_NORMS)
        compare = partial(_compare_blocks, function, options)
        meta = np.empty((0, 0))
        return da.blockwise(compare, "ij", X, "ik", Y, "jk", concatenate=False, meta=meta)

    return call


def _compare_blocks(
    function: Callable[..., Any], options: dict[str, Any], X: Any, Y: Any
) -> NDArray[Any]:
    # `blockwise` passes a list of the chunks along the columns, of which there is only one.
    (X,) = X
    (Y,) = Y
    if not (X.shape[0] and Y.shape[0]):  # scikit-learn rejects empty arrays
        return np.empty((X.shape[0], Y.shape[0]))
    # Passing Y=None lets scikit-learn set the distances on the diagonal to exactly 0.
    with fork_safe_openmp():
        return np.asarray(function(X, None if X is Y else Y, **options))


def _with_example(function: Callable[..., Any], output: str) -> Callable[..., Any]:
    inputs = {"X": [[1.0, 0.0], [1.0, 1.0]]}
    return with_example(function, inputs, "{}(X).compute().round(2).tolist()", output)


PAIRWISE_KERNEL_FUNCTIONS = {
    name: _by_blocks(function) for name, function in pairwise.PAIRWISE_KERNEL_FUNCTIONS.items()
}
cosine_similarity = _with_example(PAIRWISE_KERNEL_FUNCTIONS["cosine"], "[[1.0, 0.71], [0.71, 1.0]]")
linear_kernel = _with_example(PAIRWISE_KERNEL_FUNCTIONS["linear"], "[[1.0, 1.0], [1.0, 2.0]]")
polynomial_kernel = _with_example(
    PAIRWISE_KERNEL_FUNCTIONS["polynomial"], "[[3.38, 3.38], [3.38, 8.0]]"
)
rbf_kernel = _with_example(PAIRWISE_KERNEL_FUNCTIONS["rbf"], "[[1.0, 0.61], [0.61, 1.0]]")
sigmoid_kernel = _with_example(PAIRWISE_KERNEL_FUNCTIONS["sigmoid"], "[[0.91, 0.91], [0.91, 0.96]]")
euclidean_distances = _with_example(
    _by_blocks(pairwise.euclidean_distances), "[[0.0, 1.0], [1.0, 0.0]]"
)
pairwise_distances = _with_example(
    _by_blocks(pairwise.pairwise_distances), "[[0.0, 1.0], [1.0, 0.0]]"
)
pairwise_kernels = _with_example(_by_blocks(pairwise.pairwise_kernels), "[[1.0, 1.0], [1.0, 2.0]]")


@accepts_dask_ml_arguments
def pairwise_distances_argmin_min(X: Any, Y: Any, **options: Any) -> tuple[Any, Any]:
    """Find the nearest point in Y for each sample in X.

    Parameters
    ----------
    X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
        Samples, of shape (n, p).
    Y : array-like of shape (m, p)
        Points to search. They are loaded into memory.
    options
        See `sklearn.metrics.pairwise_distances_argmin_min`. Lazy X needs ``axis=1``, the default.

    Returns
    -------
    argmin, distances : arrays of shape (n,)
        Index of the nearest point, and the distance to it. Both are lazy if X is lazy.

    Examples
    --------
    >>> from dask_dml.metrics import pairwise_distances_argmin_min
    >>> argmin, distances = pairwise_distances_argmin_min([[1.0], [9.0]], [[0.0], [10.0]])
    >>> argmin.tolist(), distances.tolist()
    ([0, 1], [1.0, 1.0])
    """
    check_same_coordinates(X=X, Y=Y)
    rows = open_rows(X)
    points = container_of(open_rows(Y, argument="Y").features()).load()
    if not rows.is_lazy:
        with fork_safe_openmp():
            return pairwise.pairwise_distances_argmin_min(rows.X, points, **options)  # type: ignore[no-any-return]
    if options.get("axis", 1) != 1:
        raise IncompatibleError(
            "pairwise_distances_argmin_min(axis=0) needs in-memory data, but X is lazy: "
            "swap X and Y if X is the small one"
        )
    find = partial(_find_nearest, points=points, options=options)
    nearest = map_row_blocks(find, rows.container.to_dask_array(), np.float64, (2,))
    return nearest[:, 0].astype(np.int64), nearest[:, 1]


def _find_nearest(X: BlockMatrix, points: object, options: dict[str, Any]) -> NDArray[np.float64]:
    """Return two columns of floats: the index of each row's nearest point, and its distance."""
    if not X.shape[0]:
        return np.empty((0, 2))
    with fork_safe_openmp():
        return np.column_stack(pairwise.pairwise_distances_argmin_min(X, points, **options))


@ordering_catchers
def silhouette_score(
    X: Any, labels: Any, *, sample_size: int | None = None, random_state: Any = None, **options: Any
) -> float:
    """Compute the mean silhouette coefficient, estimated from a random sample for lazy data.

    The score measures how well the clusters are separated, from -1 (worst) to 1 (best).

    Parameters
    ----------
    X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
        Samples, of shape (n, p).
    labels : array-like, dask array or Series of shape (n,)
        Cluster label of each sample.
    sample_size : int or None
        Number of samples to draw at random. None means 10,000 for lazy data, and all samples
        otherwise. Time and memory grow quadratically with this number.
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
    check_same_rows(X, labels)
    rows = open_rows(X)
    X = rows.X
    labels = open_rows(labels, argument="labels").X
    if rows.container.is_lazy:
        refuse_extra_dimensions(X)
        features = rows.container.features()
        X, labels = _load_sample(features, labels, sample_size or _SAMPLE_ROWS, random_state)
    elif sample_size is not None:
        options |= {"sample_size": sample_size, "random_state": random_state}
    with fork_safe_openmp():
        return float(sklearn.metrics.silhouette_score(X, labels, **options))


def _load_sample(X: da.Array, labels: object, size: int, random_state: object) -> Sequence[Any]:
    """Return random rows of lazy data, and their labels, in memory."""
    lazy_labels = lazy_arrays(labels=labels)
    aligned = align_row_chunks(X, **lazy_labels)
    arrays = with_known_chunks(*aligned.values())
    lengths = arrays[0].chunks[0]
    seed = int(check_random_state(random_state).randint(2**31 - 1))
    drawn_by_chunk = draw_sample(lengths, size, seed)
    starts = chunk_edges(lengths[:-1])
    indices = np.concatenate(
        [drawn + start for drawn, start in zip(drawn_by_chunk, starts, strict=True)]
    )
    return compute_tasks([array[indices] for array in arrays], is_local=False)


def __dir__() -> list[str]:
    return __all__
