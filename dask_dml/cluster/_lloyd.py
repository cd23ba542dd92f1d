"""Lloyd's algorithm for k-means, and the computations that it runs on each block of data.

Each iteration assigns every sample to its nearest center, and then moves every center to the mean
of its samples. Products and sums are computed relative to an origin near the centers, so features
with a large offset, such as timestamps, lose no precision.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._engine.data_summary import aligned_weight
from dask_dml._engine.miscalculation import check_sampled_rows, is_malformed
from dask_dml._engine.query import Block, Query
from dask_dml._engine.solver import Solver, State, check_convergence
from dask_dml._engine.sums import SumRecord
from dask_dml._math.matrix.operations import (
    BlockMatrix,
    as_csr,
    as_dense,
    matrix_nbytes,
    stack_mixed_rows,
    take_rows,
)
from dask_dml._math.matrix.sampling import rank_rows
from dask_dml._utils.arrays import locate_largest, weights_or_ones
from dask_dml._utils.typing import Array
from dask_dml.cluster._nearest_centers import assign_rows, assign_sparse_rows
from dask_dml.errors import DataError

_ROWS = frozenset({"X", "sample_weight"})


def choose_origin(centers: Array) -> Array:
    """Return a reference point to subtract from the data: the feature-wise median of the centers.

    Unlike a mean, the median has no rounding error, so a constant feature becomes exactly zero.
    """
    middle = len(centers) // 2
    return np.array(np.partition(centers, middle, axis=0)[middle], np.float64)


def dense(rows: object) -> Array:
    """Convert a small dense or sparse matrix to a dense float64 array."""
    return np.asarray(as_dense(rows), np.float64)


def _dense_or_csr(X: BlockMatrix) -> Any:
    return X if isinstance(X, np.ndarray) else as_csr(X)


@dataclass(frozen=True, slots=True)
class ClusterSums(SumRecord):
    """Per-cluster sums over the assigned samples, from which the new centers are computed."""

    weight: Array  # total sample weight of each cluster, shape (k,)
    sums: Array  # weighted sums of the samples relative to an origin, shape (k, p)
    inertia: float  # weighted sum of the squared distances to the centers

    def means(self, centers: Array, origin: Array) -> Array:
        """Return the mean of each cluster. An empty cluster keeps its current center."""
        is_empty = self.weight == 0.0
        means = self.sums / np.where(is_empty, 1.0, self.weight)[:, None]
        means += origin
        means[is_empty] = centers[is_empty]
        return means


class Nearest:
    """Assigns each sample of X (n, p) to its nearest center; ties go to the lowest index.

    - ``labels`` (n,): the index of each sample's nearest center.
    - ``distance2`` (n,): the squared distance to that center.
    - ``sums``: the total weight and the weighted sum of each cluster's samples, as `ClusterSums`.
      ``origin`` is subtracted from the samples first, and defaults to ``choose_origin(centers)``.
    """

    def __init__(
        self,
        X: BlockMatrix,
        centers: Array,
        weight: Array | None = None,
        origin: Array | None = None,
    ) -> None:
        n_rows, n_columns = X.shape
        rows = _dense_or_csr(X)
        centers = np.asarray(centers, np.float64)
        if centers.shape[1:] != (n_columns,) or not len(centers):
            raise DataError(
                f"X has {n_columns} columns, but the centers have shape {centers.shape}"
            )
        origin = choose_origin(centers) if origin is None else origin
        self.labels = np.empty(n_rows, np.int32)
        self.distance2 = np.empty(n_rows)
        assign = assign_rows if isinstance(rows, np.ndarray) else assign_sparse_rows
        cluster_weights, sums = assign(
            rows, weight, centers, origin, labels=self.labels, distance2=self.distance2
        )
        inertia = self.distance2 if weight is None else weight * self.distance2
        self.sums = ClusterSums(cluster_weights, sums, float(inertia.sum()))


def compute_squared_distances(X: BlockMatrix, centers: Array) -> Array:
    """Return the squared distance from each sample to each center, shape (n, k)."""
    X = _dense_or_csr(X)
    return np.stack([Nearest(X, center[None]).distance2 for center in centers], axis=1)


@dataclass(frozen=True, slots=True)
class Assignment(Query[ClusterSums]):
    """Assigns all samples to their nearest centers (k, p), and returns the per-cluster sums."""

    centers: Array
    origin: Array

    reads = _ROWS
    what = "rows assigned to centers"

    def __call__(self, block: Block) -> ClusterSums:
        return Nearest(block.X, self.centers, aligned_weight(block.sample_weight), self.origin).sums


@dataclass(frozen=True, slots=True)
class SumsWithInertias(ClusterSums):
    """`ClusterSums` that also include the inertia of each cluster."""

    inertias: Array  # shape (k,)


@dataclass(frozen=True, slots=True)
class PartyAssignment(Assignment):
    """An `Assignment` for federated data, which withholds the sums of very small clusters.

    A sum over a single sample would reveal that sample. If a block has very few samples in a
    cluster, it therefore reports zeros for that cluster. The total inertia still counts them.
    """

    is_aggregate = True

    def __call__(self, block: Block) -> SumsWithInertias:
        weight = aligned_weight(block.sample_weight)
        k = len(self.centers)
        nearest = Nearest(block.X, self.centers, weight, self.origin)
        labels = nearest.labels
        clusters = nearest.sums
        weight = weights_or_ones(weight, len(labels))
        inertias = np.bincount(labels, weight * nearest.distance2, k).astype(np.float64)
        # Sums over very few rows would reveal those rows, so they must not leave the party.
        is_small = np.bincount(labels[weight > 0.0], minlength=k) < MIN_GROUP_ROWS
        clusters.weight[is_small] = 0
        clusters.sums[is_small] = 0
        inertias[is_small] = 0
        return SumsWithInertias(clusters.weight, clusters.sums, clusters.inertia, inertias)


@dataclass(frozen=True, slots=True)
class Inertia(Query[np.float64]):
    """Sums the weighted squared distances from all samples to their nearest centers (k, p)."""

    centers: Array

    reads = _ROWS
    is_aggregate = True

    def __call__(self, block: Block) -> np.float64:
        weight = aligned_weight(block.sample_weight)
        return np.float64(Nearest(block.X, self.centers, weight).sums.inertia)


@dataclass(frozen=True, slots=True)
class SelectedRows:
    """Samples chosen by `SelectDistantRows`. Adding two results keeps the top-ranked samples."""

    n_rows: int  # maximum number of samples to keep
    # The values by which the samples are ranked, in descending order, shape (m,). They are squared
    # distances when selecting the farthest samples, and random numbers when sampling.
    keys: Array
    rows: Any  # the samples as float64, shape (m, p); dense for dense input, and CSR otherwise
    weight: Array  # their sample weights, shape (m,)
    # Sum of the unnormalized sampling probabilities of all samples, whether selected or not.
    total: float

    @property
    def is_malformed(self) -> bool:
        return is_malformed(self.rows)

    def __add__(self, other: Self) -> Self:
        """Merge two selections, keeping the ``n_rows`` rows with the largest keys."""
        # Like NaN, malformed rows spread to the total, where the query's `finish` reports them.
        if self.is_malformed or other.is_malformed:
            return self if self.is_malformed else other
        keys = np.concatenate([self.keys, other.keys])
        best = locate_largest(keys, self.n_rows)
        rows = stack_mixed_rows([self.rows, other.rows])[best]
        weight = np.concatenate([self.weight, other.weight])[best]
        return type(self)(
            n_rows=self.n_rows,
            keys=keys[best],
            rows=rows,
            weight=weight,
            total=self.total + other.total,
        )

    @property
    def nbytes(self) -> int:
        return matrix_nbytes(self.rows) + 2 * self.keys.nbytes


@dataclass(frozen=True, slots=True)
class SelectDistantRows(Query[SelectedRows]):
    """Selects samples that are far from their nearest center.

    - If ``seed`` is None, the ``n_rows`` farthest samples are selected.
    - Otherwise, ``n_rows`` samples are drawn at random, with probability proportional to weight
      times squared distance, or to weight alone if there are no centers.

    Samples with zero weight and samples that coincide with a center are never selected.

    References
    ----------
    Efraimidis & Spirakis 2006. Their method ranks the samples by random keys, so the result does
    not depend on how the data is split into blocks.
    """

    centers: Array  # shape (c, p)
    n_rows: int
    seed: int | None = None
    # The number of rows in each block, used to compute a row's index in the whole dataset.
    row_chunks: tuple[int, ...] = ()

    reads = _ROWS
    what = "rows far from their centers"

    def __call__(self, block: Block) -> SelectedRows:
        X = block.X
        weight = aligned_weight(block.sample_weight)
        weight = weights_or_ones(weight, X.shape[0])
        distance2 = Nearest(X, self.centers).distance2 if len(self.centers) else np.ones(X.shape[0])
        sampling_weight = weight * distance2
        keys = self._compute_keys(distance2, sampling_weight, block.number)
        best = _select_largest(keys, self.n_rows)
        rows = _dense_or_csr(take_rows(X, best)).astype(np.float64)
        return SelectedRows(
            n_rows=self.n_rows,
            keys=keys[best],
            rows=rows,
            weight=weight[best],
            total=float(sampling_weight.sum()),
        )

    def _compute_keys(self, distance2: Array, sampling_weight: Array, block_number: int) -> Array:
        """Return a key for each row. The largest keys are selected, and -inf never is."""
        is_eligible = sampling_weight > 0.0
        if self.seed is None:
            return np.where(is_eligible, distance2, -np.inf)
        first_row = sum(self.row_chunks[:block_number])
        hashes = rank_rows(np.arange(first_row, first_row + len(distance2)), self.seed)
        uniform = (hashes + 0.5) / 2.0**64
        # Ranking by log(uniform) / weight is the same as weighted sampling without replacement.
        keys = np.full(len(distance2), -np.inf)
        np.divide(np.log(uniform), sampling_weight, out=keys, where=is_eligible)
        return keys

    def finish(self, total: SelectedRows) -> SelectedRows:
        check_sampled_rows(total.rows)
        return total


def _select_largest(keys: Array, n: int) -> NDArray[np.intp]:
    """Return the indices of the n largest keys above -inf, largest first and ties in order."""
    n_others = max(len(keys) - n, 0)
    nth_largest = np.partition(keys, n_others)[n_others] if n_others else -np.inf
    candidates = np.flatnonzero((keys >= nth_largest) & (keys > -np.inf))
    return candidates[locate_largest(keys[candidates], n)]


@dataclass(frozen=True, kw_only=True)
class LloydState(State):
    """State of `Lloyd`."""

    centers: Array  # shape (k, p)
    # Why the iteration stopped, or "" while the centers may still move. After it is set, one more
    # pass over the data computes the inertia of the final centers.
    ending: str = ""
    n_filled: int = 0  # number of non-empty clusters in the last assignment
    # If the last pass left some clusters empty, its per-cluster sums are kept here while an extra
    # pass finds samples to move into those clusters.
    pending: ClusterSums


class Lloyd(Solver[LloydState]):
    """Runs Lloyd's algorithm until the centers' total squared shift is <= ``center_shift_tol``."""

    def __init__(self, initial_centers: Array, max_iter: int, center_shift_tol: float) -> None:
        self._initial_centers = initial_centers
        self._max_iter = max_iter
        self._center_shift_tol = center_shift_tol
        # Sums are computed relative to this point. It never changes, so that the same cluster
        # assignment always gives bit-for-bit identical centers.
        self._origin = choose_origin(initial_centers)

    def start(self) -> LloydState:
        no_sums = ClusterSums(weight=np.empty(0), sums=np.empty(0), inertia=0.0)
        return LloydState(centers=self._initial_centers, pending=no_sums)

    def ask(self, state: LloydState) -> Query[Any]:
        if state.is_between:  # The last assignment left some clusters empty.
            n_empty = len(state.centers) - state.n_filled
            return SelectDistantRows(state.centers, n_rows=n_empty)
        return Assignment(state.centers, self._origin)

    def tell(
        self, state: LloydState, query: Query[Any], result: ClusterSums | SelectedRows
    ) -> LloydState:
        """Move the centers, given the clusters' sums or the rows that refill empty clusters."""
        if isinstance(result, SelectedRows):
            sums = _relocate_empty_clusters(state.pending, state.centers, self._origin, result)
            return self._move_centers(state, sums)
        state = replace(state, value=result.inertia, n_filled=int(np.count_nonzero(result.weight)))
        if state.ending:  # This pass only measured the inertia of the final centers.
            return replace(state, reason=state.ending)
        if result.weight.all():
            return self._move_centers(state, result)
        return self._handle_empty(state, result)

    def _handle_empty(self, state: LloydState, sums: ClusterSums) -> LloydState:
        """Keep the sums, so that the next query can find rows for the empty clusters."""
        return replace(state, pending=sums, is_between=True)

    def _move_centers(self, state: LloydState, sums: ClusterSums) -> LloydState:
        """Move each center to its cluster's mean, and check for convergence.

        ``ending`` stops the fit after one more pass, for the inertia; ``reason`` stops it at once.
        """
        centers = sums.means(state.centers, self._origin)
        n_iter = state.n_iter + 1
        center_shift = float(((centers - state.centers) ** 2).sum())
        ending = check_convergence(center_shift, self._center_shift_tol, n_iter, self._max_iter)
        return replace(
            state,
            centers=centers,
            n_iter=n_iter,
            ending=ending,
            # If the centers did not move, their inertia is already known and we can stop now.
            reason=ending if center_shift == 0.0 else "",
            is_between=False,
        )


class PartyLloyd(Lloyd):
    """Lloyd's algorithm for federated data, where only per-cluster sums may be shared.

    An empty cluster keeps its center, because moving it onto a sample would reveal that sample.
    """

    def ask(self, state: LloydState) -> Query[Any]:
        return PartyAssignment(state.centers, self._origin)

    def _handle_empty(self, state: LloydState, sums: ClusterSums) -> LloydState:
        return self._move_centers(state, sums)


def _relocate_empty_clusters(
    assigned: ClusterSums, centers: Array, origin: Array, farthest: SelectedRows
) -> ClusterSums:
    """Return new cluster sums in which each empty cluster gets one of the ``farthest`` samples.

    The sample moves out of its current cluster. If that one would become empty, nothing moves.
    """
    weight = assigned.weight.copy()
    sums = assigned.sums.copy()
    empty = np.flatnonzero(weight == 0.0)
    for cluster, row, w in zip(empty, dense(farthest.rows), farthest.weight, strict=False):
        donor = int(((centers - row) ** 2).sum(axis=1).argmin())
        weighted_row = w * (row - origin)
        if weight[donor] > w:
            weight[donor] -= w
            sums[donor] -= weighted_row
            weight[cluster] = w
            sums[cluster] = weighted_row
    return ClusterSums(weight, sums, assigned.inertia)
