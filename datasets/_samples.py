"""Synthetic data as dask arrays of any size, with the parameters of scikit-learn's generators.

Each generator first draws the parameters that all samples share, such as the cluster centers, and
returns a function that draws samples. Every task repeats that first step with the same seed, so the
graph contains no data. As in `synthetic`, samples are drawn in segments, so their values do not
depend on the chunking or on the workers.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from datetime import date
from functools import partial, wraps
from numbers import Integral
from typing import Any, NamedTuple

import dask.array as da
import numpy as np
import sklearn.datasets
from numpy.typing import NDArray
from sklearn.utils import check_random_state

from dask_dml._utils.dask_ml_names import accepts_dask_ml_arguments

from .synthetic import Segment, cut_segments, make_lazy_arrays, random_generator

Array = NDArray[np.float64]
Generator = np.random.Generator

_SEGMENT_VALUES = 20_000
_GOLDEN = (math.sqrt(5.0) - 1.0) / 2.0


class _Blueprint(NamedTuple):
    """The recipe for one synthetic dataset.

    - ``shape``: the shape of X.
    - ``draw(rng, rows)``: returns X and y for the given row indices.
    - ``extras``: arrays to return after X and y, such as the cluster centers.
    """

    shape: tuple[int, int]
    draw: Callable[[Generator, NDArray[np.int64]], Segment]
    extras: tuple[Array, ...] = ()


def _in_chunks(prepare: Callable[..., _Blueprint]) -> Callable[..., Any]:
    """Turn a function that prepares a `_Blueprint` into a public generator of dask arrays.

    The generator takes ``random_state`` and ``chunks`` in place of the ``rng`` argument.
    """

    @accepts_dask_ml_arguments
    @wraps(prepare)
    def make(*args: Any, random_state: Any = None, chunks: Any = "auto", **options: Any) -> Any:
        if not isinstance(random_state, Integral):
            random_state = check_random_state(random_state).randint(2**31 - 1)
        seed = int(random_state)
        make_blueprint = partial(_prepare, make, seed=seed, args=args, options=options)
        shape, draw, extras = make_blueprint()
        whole_rows = chunks if isinstance(chunks, tuple | list) else (chunks, -1)
        row_chunks, column_chunks = da.core.normalize_chunks(whole_rows, shape, dtype=np.float64)
        if len(column_chunks) > 1:
            raise ValueError(
                f"{prepare.__name__}(chunks={chunks!r}) splits the {shape[1]} columns, but data "
                "can only be partitioned along the first axis: pass the number of rows per chunk"
            )
        no_rows = draw(random_generator(0), np.arange(0))
        make_chunk = partial(_make_chunk, make_blueprint=make_blueprint, seed=seed)
        return make_lazy_arrays(make_chunk, row_chunks, examples=no_rows) + extras

    _rng, *parameters = inspect.signature(prepare).parameters.values()
    parameters += [
        inspect.Parameter("random_state", inspect.Parameter.KEYWORD_ONLY, default=None),
        inspect.Parameter("chunks", inspect.Parameter.KEYWORD_ONLY, default="auto"),
    ]
    vars(make)["__signature__"] = inspect.Signature(parameters)
    return make


def _prepare(
    make: Callable[..., object], seed: int, args: tuple[object, ...], options: dict[str, object]
) -> _Blueprint:
    """Call the function behind a public generator. Only the latter can be pickled by its name."""
    prepare: Callable[..., _Blueprint] = inspect.unwrap(make)
    return prepare(random_generator(seed, 0), *args, **options)


def _make_chunk(
    start: int, stop: int, make_blueprint: Callable[[], _Blueprint], seed: int
) -> Segment:
    (n_samples, n_features), draw, _ = make_blueprint()
    segment_rows = max(_SEGMENT_VALUES // n_features, 1)

    def make_segment(number: int) -> Segment:
        first = number * segment_rows
        rows = np.arange(first, min(first + segment_rows, n_samples))
        return draw(random_generator(seed, 1, number), rows)

    return cut_segments(make_segment, segment_rows, start, stop)


@_in_chunks
def make_blobs(
    rng: Generator,
    n_samples: Any = 100,
    n_features: int = 2,
    *,
    centers: Any = None,
    cluster_std: Any = 1.0,
    center_box: tuple[float, float] = (-10.0, 10.0),
    shuffle: bool = True,
    return_centers: bool = False,
) -> _Blueprint:
    """Generate isotropic Gaussian blobs for clustering.

    This takes the parameters of `sklearn.datasets.make_blobs`, plus ``chunks``. The generated
    values differ from scikit-learn's.

    Parameters
    ----------
    chunks : int, tuple or "auto"
        Number of rows per chunk, or any Dask chunk specification. It does not affect the values.

    Returns
    -------
    X, y : dask arrays of shape (n, p) and (n,)
        The samples and their cluster labels.
    centers : ndarray of shape (k, p)
        The cluster centers. Only returned if ``return_centers=True``.

    Raises
    ------
    ValueError
        If the arguments are inconsistent, or if `chunks` splits the columns.

    Examples
    --------
    >>> from dask_dml.datasets import make_blobs
    >>> X, y = make_blobs(1_000_000, centers=3, chunks=100_000, random_state=0)
    >>> X.shape, X.numblocks
    ((1000000, 2), (10, 1))
    """
    if np.ndim(n_samples) == 0:
        if centers is None:
            n_centers = 3
        elif np.ndim(centers) == 0:
            n_centers = centers
            centers = None
        else:
            n_centers = len(centers)
        n_samples = _compute_group_sizes(n_samples, np.full(n_centers, 1.0 / n_centers))
    # scikit-learn checks the arguments, and draws the centers.
    *_, centers = sklearn.datasets.make_blobs(
        [1] * len(n_samples),
        n_features,
        centers=centers,
        cluster_std=cluster_std,
        center_box=center_box,
        random_state=int(rng.integers(2**31)),
        return_centers=True,
    )
    spread = np.broadcast_to(np.asarray(cluster_std, float), len(centers))

    def draw(rng: Generator, rows: NDArray[np.int64]) -> Segment:
        y = _choose_groups(rng, rows, np.asarray(n_samples), shuffle)
        return centers[y] + spread[y, None] * rng.standard_normal((len(y), centers.shape[1])), y

    shape = int(np.sum(n_samples)), centers.shape[1]
    return _Blueprint(shape, draw, (centers,) if return_centers else ())


@_in_chunks
def make_classification(
    rng: Generator,
    n_samples: int = 100,
    n_features: int = 20,
    *,
    n_informative: int = 2,
    n_redundant: int = 2,
    n_repeated: int = 0,
    n_classes: int = 2,
    n_clusters_per_class: int = 2,
    weights: Any = None,
    flip_y: float = 0.01,
    class_sep: float = 1.0,
    hypercube: bool = True,
    shift: Any = 0.0,
    scale: Any = 1.0,
    shuffle: bool = True,
) -> _Blueprint:
    """Generate a classification problem with Gaussian clusters at the vertices of a hypercube.

    This takes the parameters of `sklearn.datasets.make_classification`, plus ``chunks``. The
    generated values differ from scikit-learn's. See `make_blobs` for ``chunks`` and for the
    returned arrays.

    References
    ----------
    Guyon 2003, "Design of experiments for the NIPS 2003 variable selection benchmark".

    Examples
    --------
    >>> from dask_dml.datasets import make_classification
    >>> X, y = make_classification(10_000, weights=[0.9], flip_y=0.0, random_state=0)
    >>> int(y.sum().compute())
    1000
    """
    n_clusters = n_classes * n_clusters_per_class
    n_useful = n_informative + n_redundant
    fractions = (
        np.full(n_classes, 1.0 / n_classes) if weights is None else np.asarray(weights, float)
    )
    if len(fractions) == n_classes - 1:
        fractions = np.append(fractions, 1.0 - fractions.sum())
    has_room = n_useful + n_repeated <= n_features and n_clusters <= 2**n_informative
    if len(fractions) != n_classes or not has_room:
        raise ValueError(
            "make_classification needs n_informative + n_redundant + n_repeated <= n_features, "
            "n_classes * n_clusters_per_class <= 2 ** n_informative, and a weight for each class"
        )
    sizes = _compute_group_sizes(
        n_samples, np.tile(fractions / n_clusters_per_class, n_clusters_per_class)
    )

    # Each cluster gets its own corner of the hypercube, drawn as the bits of one int64. Classes
    # take turns, so sorting keeps the corners of a square from forming an XOR problem.
    n_bits = min(n_informative, 62)
    corners = np.sort(rng.choice(2**n_bits, n_clusters, replace=False))[:, None]
    bit_of_feature = np.arange(n_informative) % n_bits
    corner_bits = (corners >> bit_of_feature) & 1
    centers = class_sep * (2.0 * corner_bits - 1.0)
    if not hypercube:
        centers *= rng.random((n_clusters, 1)) * rng.random(n_informative)
    mixing = rng.uniform(-1.0, 1.0, (n_clusters, n_informative, n_informative))
    redundant = rng.uniform(-1.0, 1.0, (n_informative, n_redundant))
    repeated = rng.integers(0, n_useful, n_repeated)
    shift = class_sep * rng.uniform(-1.0, 1.0, n_features) if shift is None else shift
    scale = rng.uniform(1.0, 101.0, n_features) if scale is None else scale
    order = rng.permutation(n_features) if shuffle else np.arange(n_features)

    def draw(rng: Generator, rows: NDArray[np.int64]) -> Segment:
        cluster = _choose_groups(rng, rows, sizes, shuffle)
        X = rng.standard_normal((len(rows), n_features))
        for k, center in enumerate(centers):
            in_cluster = cluster == k
            X[in_cluster, :n_informative] = center + _product(
                X[in_cluster, :n_informative], mixing[k]
            )
        X[:, n_informative:n_useful] = _product(X[:, :n_informative], redundant)
        X[:, n_useful : n_useful + n_repeated] = X[:, repeated]
        is_flipped = rng.random(len(rows)) < flip_y
        y = np.where(is_flipped, rng.integers(0, n_classes, len(rows)), cluster % n_classes)
        return ((X + shift) * scale)[:, order], y

    return _Blueprint((n_samples, n_features), draw)


def make_classification_df(
    n_samples: int = 10_000,
    response_rate: float = 0.5,
    predictability: float = 0.1,
    random_state: Any = None,
    chunks: Any = "auto",
    dates: tuple[date, date] | None = None,
    **options: Any,
) -> tuple[Any, Any]:
    """Generate a binary classification problem as a dask DataFrame, like dask-ml's function.

    Parameters
    ----------
    response_rate, predictability : float
        Fraction of samples in the positive class, and fraction whose label is not random.
    random_state, chunks, **options
        See `make_classification`.
    dates : tuple of (date, date), optional
        If given, add a "date" column with days from the first date up to, but not including, the
        second.

    Returns
    -------
    X, y : dask DataFrame and Series

    Examples
    --------
    >>> from dask_dml.datasets import make_classification_df
    >>> X, y = make_classification_df(1_000, n_features=4, random_state=0)
    >>> list(X.columns)
    ['var0', 'var1', 'var2', 'var3']
    """
    import dask.dataframe as dd

    options |= {"flip_y": 1.0 - predictability, "weights": [1.0 - response_rate, response_rate]}
    X, y = make_classification(n_samples, random_state=random_state, chunks=chunks, **options)
    frame = dd.from_dask_array(X, columns=[f"var{j}" for j in range(X.shape[1])])
    if dates is not None:
        n_days = (dates[1] - dates[0]).days
        # The fractional parts of multiples of the golden ratio spread evenly over [0, 1).
        fractions = (da.arange(n_samples, chunks=X.chunks[:1]) * _GOLDEN) % 1.0
        days = (fractions * n_days).astype("m8[D]")
        when = (np.datetime64(dates[0], "D") + days).astype("M8[s]")
        frame["date"] = dd.from_dask_array(when)
    return frame, dd.from_dask_array(y, columns="target")


@_in_chunks
def make_regression(
    rng: Generator,
    n_samples: int = 100,
    n_features: int = 100,
    *,
    n_informative: int = 10,
    n_targets: int = 1,
    bias: float = 0.0,
    noise: float = 0.0,
    shuffle: bool = True,
    coef: bool = False,
) -> _Blueprint:
    """Generate a regression problem whose targets are linear in some of the features.

    This takes the parameters of `sklearn.datasets.make_regression` except ``effective_rank``, plus
    ``chunks``. The generated values differ from scikit-learn's. See `make_blobs` for ``chunks`` and
    for the returned arrays. With ``coef=True``, the true coefficients are returned too.

    Examples
    --------
    >>> from dask_dml.datasets import make_regression
    >>> X, y, coef = make_regression(1_000, 5, n_informative=2, coef=True, random_state=0)
    >>> int((coef != 0.0).sum())
    2
    """
    order = rng.permutation(n_features) if shuffle else np.arange(n_features)
    columns = order[:n_informative]
    truth = np.zeros((n_features, n_targets))
    truth[columns] = rng.uniform(0.0, 100.0, (len(columns), n_targets))

    def draw(rng: Generator, rows: NDArray[np.int64]) -> Segment:
        X = rng.standard_normal((len(rows), n_features))
        y = _product(X[:, columns], truth[columns]) + bias
        y += noise * rng.standard_normal(y.shape)
        return X, y if n_targets > 1 else y[:, 0]

    coefficients = truth if n_targets > 1 else truth[:, 0]
    extras = (coefficients,) if coef else ()
    return _Blueprint((n_samples, n_features), draw, extras)


@_in_chunks
def make_counts(
    rng: Generator,
    n_samples: int = 1000,
    n_features: int = 100,
    *,
    n_informative: int = 2,
    scale: float = 1.0,
) -> _Blueprint:
    """Generate Poisson counts whose log mean is linear in some of the features.

    Parameters
    ----------
    n_samples, n_features, n_informative : int
        Number of samples, of features, and of features that the counts depend on.
    scale : float
        Coefficients are drawn between -scale and 0.
    random_state : int, RandomState or None
    chunks : int, tuple or "auto"
        See `make_blobs`.

    Returns
    -------
    X, y : dask arrays of shape (n, p) and (n,)

    Examples
    --------
    >>> from dask_dml.datasets import make_counts
    >>> X, y = make_counts(random_state=0)
    >>> int(y.min().compute())
    0
    """
    columns = rng.choice(n_features, n_informative, replace=False)
    coef = -scale * rng.random((n_informative, 1))

    def draw(rng: Generator, rows: NDArray[np.int64]) -> Segment:
        X = rng.standard_normal((len(rows), n_features))
        return X, rng.poisson(np.exp(_product(X[:, columns], coef)[:, 0]))

    return _Blueprint((n_samples, n_features), draw)


def _compute_group_sizes(n_samples: int, fractions: Array) -> NDArray[np.int64]:
    """Convert group fractions to integer group sizes that sum to ``n_samples``."""
    ends = np.round(n_samples * np.append(0.0, np.cumsum(fractions)))
    return np.asarray(np.diff(ends), np.int64)


def _choose_groups(
    rng: Generator, rows: NDArray[np.int64], sizes: NDArray[np.int64], shuffle: bool
) -> NDArray[np.int64]:
    """Assign rows to groups so that, over the whole dataset, the groups have the given sizes."""
    n_samples = int(sizes.sum())
    ends = np.cumsum(sizes)
    if not shuffle:
        return np.searchsorted(ends, rows, side="right")
    # `rows * step % n_samples` permutes the row indices if `step` is coprime to n_samples, so the
    # group sizes stay exact. A step near 0.618 * n_samples (the golden ratio) spreads each group
    # evenly over the rows.
    step = round(_GOLDEN * n_samples) or 1
    while math.gcd(step, n_samples) > 1:
        step += 1
    return rng.permutation(np.searchsorted(ends, rows * step % n_samples, side="right"))


def _product(left: Array, right: Array) -> Array:
    """Multiply two matrices without BLAS, so that the result does not depend on the library."""
    return np.asarray(np.einsum("ij,jk->ik", left, right))
