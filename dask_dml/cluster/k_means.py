"""k-means clustering, with the parameters of scikit-learn's `KMeans`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field
from functools import partial
from numbers import Integral
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray
from sklearn.base import ClassNamePrefixFeaturesOutMixin, ClusterMixin
from sklearn.utils import check_random_state, check_scalar
from sklearn.utils.validation import check_is_fitted

from dask_dml.arrays import Array
from dask_dml.cluster.solving import Assignment, Lloyd, Nearest, Seeding, measure_distances2
from dask_dml.containers import RowTransformer
from dask_dml.data.ingest.rows import as_predictions, check_finite
from dask_dml.engine.solver import InTurn, Solver
from dask_dml.engine.survey import Survey
from dask_dml.errors import DataError
from dask_dml.estimator import Estimator, RunParameters, ask, train
from dask_dml.parameters import NotNegative, check_choice, no_effect, with_parameters


@with_parameters
class KMeans(
    RunParameters, ClassNamePrefixFeaturesOutMixin, RowTransformer, ClusterMixin, Estimator
):
    """Groups rows around centres, so that their squared distances to the nearest one are small.

    Rows are read once in each round, and never brought together. Labels and distances of lazy rows
    are lazy.

    Parameters
    ----------
    n_clusters : int
    init : {"k-means||", "k-means++"} or array-like of shape (n_clusters, p)
        Where centres begin. Both names stand for k-means||, which is k-means++ for many rows: it
        starts on a sample, to which rows far from all others were added.
    n_init : int or "auto"
        Number of starts on that sample, the best of which goes on with all rows; "auto" is 10.
    max_iter : int
        Most rounds in which centres move.
    tol : float
        Centres have converged if their squared moves add up to this times the mean variance of the
        columns, or less.
    random_state : int, RandomState or None
        Seed of the draws; None is 0.

    Attributes
    ----------
    cluster_centers_ : ndarray of shape (n_clusters, p)
    labels_ : array of shape (n,)
        Cluster of each row; lazy for lazy rows, and not kept in a saved model.
    inertia_ : float
        Weighted sum of the squared distances of the rows to their nearest centres.

    References
    ----------
    Lloyd 1982, "Least squares quantization in PCM"; Bahmani et al. 2012, "Scalable k-means++".

    Examples
    --------
    >>> from dask_dml.cluster import KMeans
    >>> model = KMeans(2).fit([[0.0], [1.0], [10.0], [11.0]])
    >>> sorted(model.cluster_centers_.ravel().tolist())
    [0.5, 10.5]
    """

    n_clusters: int = field(default=8, kw_only=False)
    init: Any = "k-means||"
    n_init: int | str = "auto"
    max_iter: int = 300
    tol: NotNegative = 1e-4
    random_state: Any = None
    verbose: Any = no_effect(0)
    copy_x: Any = no_effect(True)
    algorithm: Any = no_effect("lloyd")

    _fitted = ("cluster_centers",)
    _fitted_numbers = ("inertia", "n_iter", "n_passes")

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Find the centres.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Rows of shape (n, p).
        y : None
            Ignored, for scikit-learn's pipelines.
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Returns
        -------
        self

        Raises
        ------
        DataError
            If there are fewer rows than clusters, or values that are missing or infinite.
        """
        state = train(self, self._make_solver, X, None, sample_weight)
        last = state.second if isinstance(self.init, str) else state
        self.cluster_centers_, self.inertia_ = last.centers, last.value
        self.labels_ = self.predict(X)
        return self

    def predict(self, X: Any) -> Any:
        """Return the number of the nearest centre for each row (n,); lazy for lazy rows."""
        check_is_fitted(self)
        find = partial(_find_labels, centers=self.cluster_centers_, names=self._column_names())
        return as_predictions(self._map_rows(find, X, np.int32))

    def transform(self, X: Any) -> Any:
        """Return the distance of each row to each centre (n, n_clusters); lazy for lazy rows."""
        check_is_fitted(self)
        centers, names = self.cluster_centers_, self._column_names()
        find = partial(_measure_distances, centers=centers, names=names)
        return self._map_rows(find, X, np.float64, len(centers))

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the inertia of some rows, times -1."""
        return -ask(self, Assignment(self.cluster_centers_), X, None, sample_weight).inertia

    @property
    def _n_features_out(self) -> int:
        return len(self.cluster_centers_)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        for name in ("n_clusters", "max_iter", "n_init"):
            value = getattr(self, name)
            if not (name == "n_init" and value == "auto"):
                check_scalar(value, f"KMeans({name}=...)", Integral, min_val=1)
        if isinstance(self.init, str | None):
            check_choice(self, "init", "k-means||", "k-means++")

    def _make_solver(self, survey: Survey) -> Solver[Any]:
        if survey.n_rows < self.n_clusters:
            raise DataError(
                f"n_samples={survey.n_rows} should be >= n_clusters={self.n_clusters}: give "
                "KMeans more rows, or ask for fewer clusters"
            )
        least_move2 = self.tol * float(survey.variance.mean())
        if not isinstance(self.init, str):
            centers, shape = np.array(self.init, np.float64), (self.n_clusters, len(survey.mean))
            if centers.shape != shape or not np.isfinite(centers).all():
                raise ValueError(
                    f"KMeans(init=...) must have finite numbers of shape {shape}, a centre for "
                    f"each cluster, got shape {centers.shape}"
                )
            return Lloyd(centers, self.max_iter, least_move2)
        n_starts = 10 if self.n_init == "auto" else int(self.n_init)
        seed = int(check_random_state(self.random_state or 0).randint(np.iinfo(np.int32).max // 2))
        seeding = Seeding(self.n_clusters, survey, n_starts, seed)
        return InTurn(seeding, lambda found: Lloyd(found.centers, self.max_iter, least_move2))


def _find_labels(X: Any, centers: Array, names: Sequence[str]) -> NDArray[np.int32]:
    nearest = Nearest(X, centers)
    check_finite(nearest.distance2[:, None], X, names)
    return nearest.labels


def _measure_distances(X: Any, centers: Array, names: Sequence[str]) -> Array:
    distance2 = measure_distances2(X, centers)
    check_finite(distance2, X, names)
    return np.asarray(np.sqrt(distance2))
