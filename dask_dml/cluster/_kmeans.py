"""k-means clustering, with the parameters of scikit-learn's `KMeans`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import field, replace
from functools import partial
from numbers import Integral
from typing import Any, ClassVar, Literal, Self, cast

import dask.array as da
import numpy as np
from numpy.typing import DTypeLike, NDArray
from sklearn.base import ClassNamePrefixFeaturesOutMixin, ClusterMixin
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils import check_random_state, check_scalar
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._data.collections.column_sums import ColumnSum
from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.conversion import check_finite, lazy_arrays, refuse_missing
from dask_dml._data.collections.dask_arrays import (
    align_row_chunks,
    has_column_chunks,
    ravel_column,
)
from dask_dml._data.collections.dask_frames import as_predictions
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.inputs.set_output import RowTransformer
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery
from dask_dml._engine.solver import SequentialSolver, Solver
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.param_validation import NotNegative, check_choice, no_effect, with_parameters
from dask_dml._utils.threads import map_row_batches
from dask_dml._utils.typing import Array
from dask_dml.cluster._lloyd import (
    Inertia,
    Lloyd,
    Nearest,
    PartyLloyd,
    compute_squared_distances,
)
from dask_dml.cluster._seeding import Seeding, Splitting, Starts, check_centers
from dask_dml.core._estimator import Estimator, RunParameters
from dask_dml.errors import DataError, IncompatibleError

_MAX_AUTO_INITS = 10
# One run on the subsample for this many samples takes a small part of a fit's time.
_ROWS_PER_INIT = 100_000
# A run's time is proportional to `n_clusters * (n_features + _FIXED_FEATURES)`. Runs that come to
# `_CHEAP_INITS` in this unit take a fraction of a second, and are made for any size of data.
_FIXED_FEATURES = 32
_CHEAP_INITS = 5_000
_PIECE_VALUES = 2**21  # Labels are predicted on several threads, this many values at a time.


@init_accepts_dask_ml_arguments
@with_parameters
class KMeans(
    RunParameters, ClassNamePrefixFeaturesOutMixin, RowTransformer, ClusterMixin, Estimator
):
    """K-means clustering: finds centers that minimize the squared distances to the samples.

    Each iteration makes one pass over the data, which is never gathered in one place. Labels and
    distances are lazy if the input is lazy, and sparse input is never densified.

    With federated data, individual samples never leave their party. The initial centers are
    therefore found by repeatedly splitting clusters. If a block of data has fewer than three
    samples in a cluster, it does not report their sum.

    Parameters
    ----------
    n_clusters : int
    init : {"k-means||", "k-means++", "random"}, callable or array-like of shape (n_clusters, p)
        Initialization method:

        - "k-means||" and "k-means++" both run k-means||, the scalable variant of k-means++. It
          clusters a random subsample, to which it adds samples that are far from the centers.
        - "random" picks the centers at random from a subsample.
        - A callable ``init(sample, n_clusters, random_state)`` must return the centers.
        - An array gives the initial centers.
    n_init : int or "auto"
        Number of times that k-means is run on a subsample, with different seeds. The best result is
        then refined on the full data. "auto" means 1 for "k-means++", as in scikit-learn, and 10
        for "random" or a callable. For "k-means||" it is also 10, but fewer if there are so many
        clusters and features that the runs would take longer than the rest of the fit.
    max_iter : int
        Maximum number of iterations.
    tol : float
        Relative tolerance. The fit has converged when the total squared shift of the centers is at
        most ``tol`` times the mean variance of the features.
    random_state : int, RandomState or None
        Seed for the initialization. None is the same as 0, so fits are deterministic by default.
    algorithm : {"lloyd", "elkan", "full", "auto"}
        Accepted for compatibility with scikit-learn and dask-ml. Lloyd's algorithm is always used.

    Attributes
    ----------
    cluster_centers_ : ndarray of shape (n_clusters, p)
        The centers. They are float32 for float32 input, although sums always use float64.
    labels_ : ndarray, dask Series or dask array of shape (n,)
        Cluster index of each training sample, as returned by `predict`. Labels are not stored in a
        saved model. If they are a Dask collection, they are also left out when the model is
        pickled, since they refer to the training data.
    inertia_ : float
        Weighted sum of the squared distances from the samples to their nearest centers.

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
    algorithm: Literal["lloyd", "elkan", "full", "auto"] = no_effect("lloyd")

    _fitted = ("cluster_centers",)
    _shapes: ClassVar = {"cluster_centers": ("kp",)}
    _fitted_numbers = ("inertia", "n_iter", "n_passes")

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Compute the cluster centers.

        Parameters
        ----------
        X : array-like, sparse matrix, dask array, dask DataFrame, Dataset, path or URL
            Training data of shape (n, p).
        y : None
            Not used; present for compatibility with scikit-learn pipelines.
        sample_weight : array-like, dask array or Series of shape (n,), optional

        Returns
        -------
        self

        Raises
        ------
        DataError
            If there are fewer samples than clusters, or if X has missing or infinite values.
        """
        self._check_arguments()
        rows = open_rows(X, sample_weight=sample_weight)
        with self._open_run(rows) as run:
            summary = run.summarize(DataSummaryQuery(self._target_kind, run.source.feature_names))
            solver = self._make_solver(rows.is_pinned, summary.total)
            state, passes = run.train(solver, run.describe(type(self).__name__), summary)
        self.n_iter_ = state.n_iter
        self.n_passes_ = passes
        # Unless centers were given, Lloyd's algorithm ran second, after the seeding.
        final = state if self._has_given_centers else state.second
        self.cluster_centers_ = final.centers.astype(rows.dtype)
        self.inertia_ = final.value
        self.labels_ = self.predict(X)
        if final.n_filled < self.n_clusters:
            federated_cause = (
                f", or to clusters with fewer than {MIN_GROUP_ROWS} rows in each block"
            )
            warn_at_call_site(
                f"Number of distinct clusters ({final.n_filled}) found smaller than n_clusters "
                f"({self.n_clusters}). Possibly due to duplicate points in X"
                f"{federated_cause if rows.is_pinned else ''}. Ask for fewer clusters",
                ConvergenceWarning,
            )
        return self

    def predict(self, X: Any) -> Any:
        """Return the index of each sample's nearest center, shape (n,); lazy if X is lazy."""
        check_is_fitted(self)
        # If X is split by columns, the distances are summed over its blocks. A block with whole
        # rows takes the shortcut, which does not store the distances to all centers.
        labeler = self._sum_distances(_select_nearest)
        label_whole_rows = partial(
            _predict_labels, centers=self.cluster_centers_, names=labeler.names
        )
        labeler = replace(labeler, shortcut=label_whole_rows)
        return as_predictions(self._map_rows(labeler, X, np.int32))

    def transform(self, X: Any) -> Any:
        """Return the distances to all centers, shape (n, n_clusters); lazy if X is lazy."""
        check_is_fitted(self)
        centers = self.cluster_centers_
        dtype = np.result_type(self._get_input_dtype(X), centers.dtype)
        measure = self._sum_distances(partial(_take_roots, dtype=dtype))
        return self._map_rows(measure, X, dtype, (len(centers),))

    @supervised
    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the negative inertia of X, so that higher is better."""
        rows = self._open_rows(X, sample_weight=sample_weight)
        if not has_column_chunks(rows.container.collection):
            return -float(self._run_query(Inertia(self.cluster_centers_), X, None, sample_weight))

        # With chunks of columns, each distance has to be summed over several blocks.
        nearest = self._sum_distances(partial(np.min, axis=1))
        inertias = cast(da.Array, self._map_rows(nearest, X, np.float64))
        _, weight = rows.without_target().target_and_weight(self)
        if weight is not None:
            # Turn the weights into a validated dask vector with the same chunks as the distances.
            weight = lazy_arrays(y=inertias, sample_weight=weight)["sample_weight"]
            weight = refuse_missing(ravel_column(weight, "sample_weight"), "sample_weight")
            inertias, weight = align_row_chunks(inertias, sample_weight=weight).values()
            inertias = da.multiply(inertias, weight)
        (inertia,) = compute(inertias.sum())
        return -float(inertia)

    def _sum_distances(self, finish: Callable[[Array], NDArray[Any]]) -> ColumnSum:
        """Return a function of rows that applies ``finish`` to their squared center distances.

        A squared distance is a sum over the columns, so it can be added up from blocks of columns.
        """
        return ColumnSum(
            contribution=compute_squared_distances,
            parameters={"centers": self.cluster_centers_},
            names=self._feature_schema.display_names,
            n_sums=len(self.cluster_centers_),
            finish=finish,
        )

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.transformer_tags.preserves_dtype = ["float64", "float32"]
        return tags

    @property
    def _has_given_centers(self) -> bool:
        return not (isinstance(self.init, str) or callable(self.init))

    def _count_inits(self, n_rows: int, n_features: int) -> int:
        """Return how many initializations to try, resolving ``n_init="auto"``."""
        if self.n_init != "auto":
            return int(self.n_init)
        if self.init == "k-means||":
            cost_per_init = self.n_clusters * (n_features + _FIXED_FEATURES)
            n_always_cheap = _CHEAP_INITS // cost_per_init
            n_cheap_beside_fit = n_rows // _ROWS_PER_INIT
            n_affordable = max(n_cheap_beside_fit, n_always_cheap, 1)
            return min(n_affordable, _MAX_AUTO_INITS)
        return 1 if self.init == "k-means++" else _MAX_AUTO_INITS

    @property
    def _n_features_out(self) -> int:
        return len(self.cluster_centers_)

    def _check_arguments(self) -> None:
        super()._check_arguments()
        check_scalar(self.n_clusters, "KMeans(n_clusters=...)", Integral, min_val=1)
        check_scalar(self.max_iter, "KMeans(max_iter=...)", Integral, min_val=1)
        if self.n_init != "auto":
            check_scalar(self.n_init, "KMeans(n_init=...)", Integral, min_val=1)
        if isinstance(self.init, str | None):
            check_choice(self, "init", "k-means||", "k-means++", "random")

    def _make_solver(self, is_pinned: bool, summary: DataSummary) -> Solver[Any]:
        """Return Lloyd's algorithm, preceded by a seeding solver unless the centers are given.

        ``is_pinned`` says that the rows must stay with their parties, so that none can be sampled.
        """
        if summary.n_rows < self.n_clusters:
            raise DataError(
                f"n_samples={summary.n_rows} should be >= n_clusters={self.n_clusters}: give "
                "KMeans more rows, or ask for fewer clusters"
            )
        center_shift_tol = self.tol * float(summary.variance.mean())
        make_lloyd = PartyLloyd if is_pinned else Lloyd
        if self._has_given_centers:
            if self.n_init not in ("auto", 1):
                warn_at_call_site(
                    "Explicit initial center position passed: performing only one init in KMeans "
                    f"instead of n_init={self.n_init}. Leave n_init out",
                    RuntimeWarning,
                )
            centers = check_centers(self.init, self.n_clusters, len(summary.mean))
            return make_lloyd(centers, self.max_iter, center_shift_tol)
        seeding = self._make_seeding(is_pinned, summary)
        return SequentialSolver(
            seeding, lambda seeded: make_lloyd(seeded.centers, self.max_iter, center_shift_tol)
        )

    def _make_seeding(self, is_pinned: bool, summary: DataSummary) -> Solver[Any]:
        """Return the solver that finds the initial centers."""
        if is_pinned and callable(self.init):
            raise IncompatibleError(
                "KMeans(init=<function>) needs a sample of the rows, which must stay with their "
                "parties (owners=): leave init out, or give the initial centers as an array"
            )
        random_state = check_random_state(self.random_state or 0)
        # Half the range leaves room for the counters that the seeding adds to the seed.
        seed = int(random_state.randint(np.iinfo(np.int32).max // 2))
        n_init = self._count_inits(summary.n_rows, len(summary.mean))
        starts = Starts(
            init=self.init,
            n_clusters=self.n_clusters,
            n_init=n_init,
            max_iter=self.max_iter,
            seed=seed,
        )
        return Splitting(starts, summary) if is_pinned else Seeding(starts, summary)


def _predict_labels(X: BlockMatrix, centers: Array, names: Sequence[str]) -> NDArray[np.int32]:
    """Return each row's nearest center. The feature ``names`` are for error messages."""
    batch_rows = _PIECE_VALUES // X.shape[1] if isinstance(X, np.ndarray) else X.shape[0]
    batches = map_row_batches(partial(Nearest, centers=centers), X, max(batch_rows, 1))
    # A missing or infinite value shows in the distances, which are quicker to check than X.
    distance2 = np.concatenate([batch.distance2 for batch in batches])
    check_finite(distance2[:, None], X, names)
    return np.concatenate([batch.labels for batch in batches])


def _select_nearest(distance2: Array) -> NDArray[np.int32]:
    return np.asarray(distance2.argmin(axis=1), np.int32)


def _take_roots(distance2: Array, dtype: DTypeLike) -> Array:
    return np.asarray(np.sqrt(distance2), dtype)
