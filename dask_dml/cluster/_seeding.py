"""Initialization of k-means: the best of several runs on a small, weighted set of points.

Normally, the points are a random subsample of the data, to which k-means|| adds samples that are
far from the current centers. Federated data must not be sampled. In that case, the points are the
means of many small clusters, which are obtained by repeatedly splitting larger ones.

References
----------
Arthur & Vassilvitskii 2007, "k-means++"; Bahmani et al. 2012, "Scalable k-means++"; Veach & Guibas
1995, for the multiple importance sampling weights; Lattanzi & Sohler 2019, "A better k-means++
algorithm via local search"; Linde, Buzo & Gray 1980, "An algorithm for vector quantizer design",
for the splitting.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Self

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.query import Query
from dask_dml._engine.solver import CONVERGED, Solver, State
from dask_dml._math import kernels
from dask_dml._math.matrix.csr_rows import CsrRows
from dask_dml._math.matrix.operations import BlockMatrix, stack_mixed_rows
from dask_dml._math.matrix.padding import pad_with_zeros
from dask_dml._utils.arrays import locate_largest
from dask_dml._utils.typing import Array
from dask_dml.cluster._lloyd import (
    Nearest,
    PartyAssignment,
    SelectDistantRows,
    SelectedRows,
    SumsWithInertias,
    choose_origin,
    dense,
)
from dask_dml.errors import DataError

# Number of sampling passes ("draws") that k-means|| makes. The first is an ordinary random sample.
# Later ones favor samples that are far from the centers and from the samples added since.
_N_DRAWS = 3
# The first draw has at most this many rows and bytes, unless the clusters need more rows.
_SAMPLE_ROWS = 10_000
_SAMPLE_BYTES = 64_000_000
_MIN_ROWS_PER_CLUSTER = 20
# Of shorter data it takes one row in so many, so that ten runs on it cost about one on all rows.
_ROWS_PER_DRAWN = 10
_MIN_SAMPLE_ROWS = 2_500
# A k-means run on the subsample ends after this many iterations, or once an iteration leaves more
# than this fraction of the inertia.
_MAX_SAMPLE_ITER = 50
_STALLED_FRACTION = 0.9999
# Federated data is first divided into this many small clusters for each cluster requested.
_POINTS_PER_CENTER = 4
# To split a cluster, we place two new centers on opposite sides of its mean. Their distance from
# the mean is this fraction of the cluster's radius.
_SPLIT_OFFSET = 1e-3


def check_centers(given: Any, n_clusters: int, n_features: int) -> Array:
    """Validate the user's initial centers, and return them as a float64 array."""
    centers = dense(given) if scipy.sparse.issparse(given) else np.array(given, np.float64)
    if centers.shape != (n_clusters, n_features):
        is_count_right = centers.shape[:1] == (n_clusters,)
        what = "features of the data" if is_count_right else "clusters"
        raise ValueError(
            f"The shape of the initial centers {centers.shape} does not match the number of "
            f"{what}: KMeans(init=...) must give an array of shape {n_clusters, n_features}"
        )
    if not np.isfinite(centers).all():
        raise ValueError("KMeans(init=...) must give finite numbers, got NaN or infinity")
    return centers


@dataclass(frozen=True)
class Starts:
    """Runs k-means ``n_init`` times on weighted points in memory; see `KMeans` for the fields."""

    init: str | Callable[..., Any]
    n_clusters: int
    n_init: int
    max_iter: int
    seed: int
    swaps_per_center: int = 3  # Local search tries this many center replacements per cluster.

    def best(self, points: Any, weight: Array) -> Array:
        """Cluster the points ``n_init`` times, and return the centers with the lowest inertia.

        ``points`` may be dense or CSR. The result has shape (k, p). With fewer than k points, the
        points themselves are repeated as the centers.
        """
        k = self.n_clusters
        n_points, n_features = points.shape
        if n_points < k:  # This happens if fewer than k samples have a positive weight.
            return np.resize(dense(points), (k, n_features))
        if isinstance(points, np.ndarray) or callable(self.init):
            return self._run_starts(points, weight)
        # Skip features that are zero in all points, because the centers are zero there too. With
        # hashed text, this applies to most features.
        used = np.union1d(points.indices, [0])  # At least one feature must remain.
        centers = np.zeros((k, n_features))
        centers[:, used] = self._run_starts(points[:, used], weight)
        return centers

    def _run_starts(self, points: BlockMatrix, weight: Array) -> Array:
        """Run Lloyd's algorithm from ``n_init`` initializations, and return the best centers."""
        best_centers = np.empty(0)
        best_inertia = np.inf
        for attempt in range(self.n_init):
            centers = self._initialize_centers(points, weight, self.seed + attempt)
            centers, inertia = self._run_lloyd(points, weight, centers)
            if inertia < best_inertia:
                best_centers = centers
                best_inertia = inertia
        return best_centers

    def _run_lloyd(self, points: BlockMatrix, weight: Array, centers: Array) -> tuple[Array, float]:
        """Return the improved centers, and the inertia from before their last move."""
        inertia = np.inf
        origin = choose_origin(centers)
        for _ in range(min(_MAX_SAMPLE_ITER, self.max_iter)):
            sums = Nearest(points, centers, weight, origin).sums
            previous_inertia = inertia
            centers = sums.means(centers, origin)
            inertia = sums.inertia
            if inertia > _STALLED_FRACTION * previous_inertia:
                break
        return centers, inertia

    def _initialize_centers(self, points: Any, weight: Array, seed: int) -> Array:
        """Choose centers with the user's function, at random, or by k-means++ and local search."""
        k = self.n_clusters
        random = np.random.RandomState(seed)
        if callable(self.init):
            centers = self.init(points.copy(), k, random_state=random)
            return check_centers(centers, k, points.shape[1])
        if self.init == "random":
            chosen = random.choice(len(weight), k, replace=False, p=weight / weight.sum())
            return dense(points[chosen])
        n_trials = 2 + int(math.log(k))  # for each center, as Arthur & Vassilvitskii have tried
        chosen = np.empty(k, np.int64)
        kernels.choose_seeds(
            Points.of(points),
            weight=np.ascontiguousarray(weight, np.float64),
            trials=random.random_sample((k, n_trials)),
            swaps=random.random_sample(self.swaps_per_center * k),
            centers=chosen,
        )
        return dense(points[chosen])


class Points(NamedTuple):
    """Dense or sparse rows, as the kernel that chooses seeds takes them."""

    rows: Array | CsrRows

    @classmethod
    def of(cls, points: Any) -> Self:
        """Pad dense rows. Move sparse ones close to the origin, for accurate distances."""
        if isinstance(points, np.ndarray):
            return cls(pad_with_zeros(points))
        n_points, n_features = points.shape
        # Only columns that store a value in every row can be shifted without losing sparsity.
        is_full = np.bincount(points.indices, minlength=n_features) == n_points
        (first_point,) = dense(points[[0]])
        moved = points.data - np.where(is_full, first_point, 0.0)[points.indices]
        structure = points.indices.astype(np.int64), points.indptr.astype(np.int64)
        return cls(CsrRows(moved, *structure, n_features))


# -- initialization from a subsample --------------------------------------------------------------


@dataclass(frozen=True)
class StoredRows:
    """Dense or CSR rows, stored as plain arrays so that they can be checkpointed."""

    values: Array  # the dense matrix itself, or the `data` array of a CSR matrix
    indices: NDArray[Any]
    indptr: NDArray[Any]

    @classmethod
    def of(cls, rows: Any) -> Self:
        """Decompose dense or CSR rows into plain arrays."""
        if isinstance(rows, np.ndarray):
            return cls(rows, np.empty(0), np.empty(0))
        return cls(rows.data, rows.indices, rows.indptr)

    def rows(self, n_features: int) -> Any:
        """Rebuild the dense or CSR rows."""
        if self.values.ndim == 2:
            return self.values
        shape = len(self.indptr) - 1, n_features
        return scipy.sparse.csr_array((self.values, self.indices, self.indptr), shape=shape)


@dataclass(frozen=True, kw_only=True)
class SeedingState(State):
    """State of `Seeding`."""

    # This is empty until the first sampling pass, and then holds the centers (k, p) fitted to that
    # subsample. At the end, they are refitted to the samples from all passes.
    centers: Array
    sample: StoredRows  # all samples drawn so far
    # Both arrays have one entry per sampling pass: the number of samples drawn, and the sum of the
    # unnormalized sampling probabilities over the whole dataset.
    n_drawn: Array
    totals: Array


class Seeding(Solver[SeedingState]):
    """Computes initial centers from a subsample of the data.

    The first pass draws a random subsample. For k-means||, each later pass adds ``2 * n_clusters``
    samples, favoring those that are far from all centers. All the drawn samples are then clustered
    together, with importance weights that correct for this bias.
    """

    def __init__(self, starts: Starts, summary: DataSummary) -> None:
        self._starts = starts
        self._row_chunks = summary.row_chunks
        self._n_features = len(summary.mean)
        n_row_values = self._n_features
        if summary.longest_row:  # It is 0 for dense data.
            # Each stored value of a sparse row counts twice, because it also needs a column index.
            n_row_values = min(2 * summary.longest_row, n_row_values)
        n_wanted = max(summary.n_rows // _ROWS_PER_DRAWN, _MIN_SAMPLE_ROWS)
        max_rows = min(n_wanted, _SAMPLE_ROWS, _SAMPLE_BYTES // (8 * n_row_values))
        self._n_sample = max(max_rows, _MIN_ROWS_PER_CLUSTER * starts.n_clusters)

    def start(self) -> SeedingState:
        no_rows = np.empty((0, self._n_features))
        return SeedingState(
            centers=no_rows,
            sample=StoredRows.of(no_rows),
            n_drawn=np.empty(0, np.intp),
            totals=np.empty(0),
        )

    def ask(self, state: SeedingState) -> Query[SelectedRows]:
        """Ask for a large random subsample first, and for a few distant rows in later passes."""
        n_passes = len(state.n_drawn)
        n_rows = 2 * self._starts.n_clusters if n_passes else self._n_sample
        seed = self._starts.seed + n_passes
        return SelectDistantRows(
            self._reference_points(state, n_passes), n_rows, seed, self._row_chunks
        )

    def tell(
        self, state: SeedingState, query: Query[SelectedRows], result: SelectedRows
    ) -> SeedingState:
        """Add a pass's rows to the sample, and cluster the sample if that pass was the last."""
        rows = stack_mixed_rows([state.sample.rows(self._n_features), result.rows])
        n_new = len(result.keys)
        state = replace(
            state,
            sample=StoredRows.of(rows),
            n_drawn=np.append(state.n_drawn, n_new),
            totals=np.append(state.totals, result.total),
        )
        n_passes = len(state.n_drawn)
        n_requested = result.n_rows
        has_all_rows = n_new < n_requested  # Every eligible row was drawn.
        if n_passes == 1:
            return self._cluster_first_draw(state, rows, result.weight, has_all_rows)
        if n_passes < _N_DRAWS and not has_all_rows:
            return replace(state, value=result.total)
        centers = self._starts.best(rows, self._importance_weights(state))
        return replace(state, value=result.total, centers=centers, reason=CONVERGED)

    def _cluster_first_draw(
        self, state: SeedingState, rows: Any, sample_weight: Array, has_all_rows: bool
    ) -> SeedingState:
        """Fit the final centers if no more passes are needed, and otherwise rough ones."""
        starts = self._starts
        if has_all_rows:
            return replace(state, centers=starts.best(rows, sample_weight), reason=CONVERGED)
        # The subsample was drawn by weight, so its rows must not be weighted again.
        ones = np.ones(len(sample_weight))
        if starts.init in ("k-means||", "k-means++"):
            # Rough centers are enough to tell which samples are far from them.
            rough = replace(starts, n_init=1, swaps_per_center=0)
            return replace(state, centers=rough.best(rows, ones))
        return replace(state, centers=starts.best(rows, ones), reason=CONVERGED)

    def _reference_points(self, state: SeedingState, number: int) -> Array:
        """Return the reference points for sampling pass ``number``, counting from 0.

        That pass favors samples that are far from these points. They are the centers fitted after
        pass 0, followed by the samples drawn in passes 1 to ``number - 1``. Pass 0 has none.
        """
        start = state.n_drawn[:1].sum()  # skips the rows of pass 0, if it has been made
        stop = state.n_drawn[:number].sum()
        rows = state.sample.rows(self._n_features)
        return np.concatenate([state.centers, dense(rows[start:stop])])

    def _importance_weights(self, state: SeedingState) -> Array:
        """Return importance weights: the inverse of each sample's probability of being drawn.

        That probability, per unit of sample weight, is summed over the passes. It is constant in
        the first pass, and proportional to the squared distance in the later ones.
        """
        rows = state.sample.rows(self._n_features)
        probability = np.full(rows.shape[0], state.n_drawn[0] / state.totals[0])
        for number in range(1, len(state.n_drawn)):
            if state.totals[number] > 0.0:
                distance2 = Nearest(rows, self._reference_points(state, number)).distance2
                probability += state.n_drawn[number] * distance2 / state.totals[number]
        return np.asarray(1.0 / probability)


# -- initialization from per-cluster sums, for federated data -------------------------------------


@dataclass(frozen=True, kw_only=True)
class SplittingState(State):
    """State of `Splitting`."""

    # While clusters are being split, this holds their centers, shape (m, p). In the final state, it
    # holds the initial centers for k-means, shape (k, p).
    centers: Array
    n_rounds: int = 0


class Splitting(Solver[SplittingState]):
    """Computes initial centers from per-cluster sums only, without seeing any sample.

    It starts with a single cluster, and every round moves each center to the mean of its cluster.
    In every second round, the clusters with the highest inertia are also split in two along a
    random direction.
    """

    def __init__(self, starts: Starts, summary: DataSummary) -> None:
        self._starts = starts
        self._spread = np.sqrt(summary.variance)
        # Rounding may put a mean outside its feature's range.
        self._origin = np.clip(summary.mean, summary.lower, summary.upper)
        # For privacy, a block does not report a cluster that has very few of its samples. We limit
        # the number of clusters so that the average cluster stays well above that size.
        max_reportable = summary.n_rows // (4 * MIN_GROUP_ROWS * len(summary.row_chunks))
        k = starts.n_clusters
        n_wanted = min(_POINTS_PER_CENTER * k, max_reportable)
        self._n_points = max(n_wanted, k)  # how many small clusters to make, and later merge into k
        # Each doubling takes two rounds. We allow for a spare one, and add a final round.
        n_doublings = math.ceil(math.log2(self._n_points))
        self._n_rounds = 2 * (n_doublings + 1) + 1

    def start(self) -> SplittingState:
        return SplittingState(centers=self._origin[None])

    def ask(self, state: SplittingState) -> PartyAssignment:
        return PartyAssignment(state.centers, self._origin)

    def tell(
        self, state: SplittingState, query: Query[SumsWithInertias], result: SumsWithInertias
    ) -> SplittingState:
        """Move the centers to their means, and drop empty clusters. Odd rounds also split some.

        The last round instead clusters the means, which gives the k initial centers.
        """
        is_filled = result.weight > 0.0
        if not is_filled.any():
            raise DataError(
                f"no block has {MIN_GROUP_ROWS} rows in one cluster, and sums over fewer rows must "
                "stay with their parties (owners=): ask KMeans for fewer clusters, or write "
                "larger chunks"
            )
        all_means = result.means(state.centers, self._origin)
        center_shifts = ((all_means - state.centers) ** 2).sum(axis=1)
        means = all_means[is_filled]
        weight = result.weight[is_filled]
        # This is each cluster's inertia about its mean, and not about its previous center.
        scatter = result.inertias[is_filled] - weight * center_shifts[is_filled]

        state = replace(state, centers=means, value=result.inertia, n_rounds=state.n_rounds + 1)
        is_last_round = state.n_rounds == self._n_rounds
        if is_last_round:
            return replace(state, centers=self._starts.best(means, weight), reason=CONVERGED)
        if state.n_rounds % 2 == 0:
            return state
        return replace(state, centers=self._split_clusters(means, weight, scatter, state.n_rounds))

    def _split_clusters(self, means: Array, weight: Array, scatter: Array, n_rounds: int) -> Array:
        """Return new centers, in which the clusters with the most scatter are split in two.

        Such a cluster's mean is replaced by ``mean - offset`` and ``mean + offset``.
        """
        max_splits = self._n_points - len(means)
        chosen = locate_largest(scatter, max_splits)
        chosen = chosen[scatter[chosen] > 0.0]
        random = np.random.default_rng([self._starts.seed, n_rounds])
        offset = self._spread * random.normal(size=(len(chosen), len(self._spread)))
        # Scale each random direction to a small fraction of its cluster's radius.
        min_length2 = np.finfo(np.float64).eps ** 4  # avoids a division by zero
        length2 = np.maximum((offset**2).sum(axis=1), min_length2)
        radius2 = scatter[chosen] / weight[chosen]
        offset *= _SPLIT_OFFSET * np.sqrt(radius2 / length2)[:, None]
        centers = np.concatenate([means, means[chosen] + offset])
        centers[chosen] -= offset
        return centers
