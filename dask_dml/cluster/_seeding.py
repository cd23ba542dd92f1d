"""Initial centres: the best of several k-means runs on weighted points that represent the data.

The points are a sample, to which k-means|| adds distant rows. Parties' rows must not be sampled, so
for them the points are the means of many small clusters, which come from splitting larger ones.

References
----------
Bahmani et al. 2012, "Scalable k-means++"; Veach & Guibas 1995 for the weight of a row that several
draws may take; Lattanzi & Sohler 2019, "A better k-means++ algorithm via local search"; Linde, Buzo
& Gray 1980, "An algorithm for vector quantizer design", for the splitting.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
import scipy.sparse
from numpy.typing import NDArray
from sklearn.cluster import kmeans_plusplus

from dask_dml._engine.data_summary import Survey
from dask_dml._engine.query import MIN_GROUP_ROWS, Query
from dask_dml._engine.solver import CONVERGED, Solver, State
from dask_dml._utils.typing import Array
from dask_dml.cluster._lloyd import (
    Nearest,
    PartyAssignment,
    PartySums,
    RowsFarAway,
    TakenRows,
    choose_origin,
    dense,
    measure_distances2,
    stack_mixed_rows,
)
from dask_dml.errors import DataError

_N_DRAWS = 3  # one of all rows, and the others far from all centres and rows drawn before
_SAMPLE_ROWS = 10_000
_SAMPLE_BYTES = 64_000_000
_SWAPS_A_CENTER = 3  # tried in each start
_MAX_MOVES = 50  # of the centres, for each start on the sample
_POINTS_A_CENTER = 4  # small clusters that splitting makes
_NUDGE = 1e-3  # distance of the halves of a split cluster from its mean, relative to its radius


def check_centers(given: Any, n_clusters: int, n_features: int) -> Array:
    """Validate the user's initial centres, and return them as a float64 array."""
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
    """Clusters weighted points several times in this process; see `KMeans` for the fields."""

    init: str | Callable[..., Any]
    n_clusters: int
    n_init: int
    max_iter: int
    seed: int

    def best(self, points: Any, weight: Array) -> Array:
        """Return the centres (k, p) with the least inertia; points are dense or CSR (m, p)."""
        k, (n_points, n_features) = self.n_clusters, points.shape
        if n_points < k:  # all other rows have zero weight
            return np.resize(dense(points), (k, n_features))
        if isinstance(points, np.ndarray) or callable(self.init):
            return self._best(points, weight)
        # Hashed text leaves most features empty, and the centres are zero in those.
        used, centers = np.union1d(points.indices, [0]), np.zeros((k, n_features))
        centers[:, used] = self._best(points[:, used], weight)
        return centers

    def _best(self, points: Any, weight: Array) -> Array:
        best, least = np.empty(0), np.inf
        for start in range(self.n_init):
            centers, inertia = self._start(points, weight, self.seed + start), np.inf
            origin = choose_origin(centers)
            for _ in range(min(_MAX_MOVES, self.max_iter)):
                sums, before = Nearest(points, centers, weight, origin).sums, inertia
                centers, inertia = sums.means(centers, origin), sums.inertia
                if inertia > 0.9999 * before:
                    break
            if inertia < least:
                best, least = centers, inertia
        return best

    def _start(self, points: Any, weight: Array, seed: int) -> Array:
        k, random = self.n_clusters, np.random.RandomState(seed)
        if callable(self.init):
            centers = self.init(points.copy(), k, random_state=random)
            return check_centers(centers, k, points.shape[1])
        if self.init == "random":
            chosen = random.choice(len(weight), k, replace=False, p=weight / weight.sum())
            return dense(points[chosen])
        _, chosen = kmeans_plusplus(_near_zero(points), k, sample_weight=weight, random_state=seed)
        return _swap(points, weight, dense(points[chosen]), seed)


def _near_zero(points: Any) -> Any:
    """Translate the points towards zero, so that scikit-learn's distances stay accurate."""
    if isinstance(points, np.ndarray):
        return points - points[0]
    is_full = np.bincount(points.indices, minlength=points.shape[1]) == points.shape[0]
    moved = points.copy()
    moved.data -= (dense(points[[0]])[0] * is_full)[points.indices]
    return moved


def _swap(rows: Any, weight: Array, centers: Array, seed: int) -> Array:
    """Local search: swap the least useful centre for a distant row if that lowers the inertia."""
    centers, generator, every = centers.copy(), np.random.default_rng(seed), np.arange(len(weight))
    distance2 = measure_distances2(rows, centers)
    for _ in range(_SWAPS_A_CENTER * len(centers)):
        first = distance2.argmin(axis=1)
        nearest = distance2[every, first]
        chance = weight * nearest
        if not chance.any():
            break
        (row,) = dense(rows[[generator.choice(len(weight), p=chance / chance.sum())]])
        new = Nearest(rows, row[None]).distance2
        distance2[every, first] = np.inf
        second = distance2.min(axis=1)
        distance2[every, first] = nearest
        with_new = np.minimum(nearest, new)
        missed = weight * (np.minimum(second, new) - with_new)
        loss = np.bincount(first, missed, len(centers))
        least = int(loss.argmin())
        if weight @ with_new + loss[least] < chance.sum():
            centers[least], distance2[:, least] = row, new
    return centers


# -- from a sample --------------------------------------------------------------------------------


@dataclass(frozen=True)
class Sample:
    """Dense or CSR rows as plain arrays, which a checkpoint can hold."""

    values: Array  # shape (m, p), or the stored values of CSR rows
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

    centers: Array  # shape (k, p), from the first draw and finally from all; empty at the start
    sample: Sample  # rows of all draws
    # Number of rows and total chance of each draw, shape (d,).
    n_drawn: Array
    totals: Array


class Seeding(Solver[SeedingState]):
    """Finds initial centres on a sample.

    For k-means||, each further draw takes two rows per cluster, favouring those far from all
    centres. The drawn rows are then clustered with importance weights.
    """

    def __init__(self, starts: Starts, survey: Survey) -> None:
        self._starts, self._row_chunks = starts, survey.row_chunks
        self._n_features = len(survey.mean)
        # A stored value of a sparse row comes with its index.
        row_nbytes = 8 * min(2 * survey.longest_row or self._n_features, self._n_features)
        self._n_sample = max(min(_SAMPLE_ROWS, _SAMPLE_BYTES // row_nbytes), 20 * starts.n_clusters)

    def start(self) -> SeedingState:
        none = np.empty((0, self._n_features))
        return SeedingState(
            centers=none, sample=Sample.of(none), n_drawn=np.empty(0, np.intp), totals=np.empty(0)
        )

    def ask(self, state: SeedingState) -> Query[TakenRows]:
        n_draws = len(state.n_drawn)
        n_rows = 2 * self._starts.n_clusters if n_draws else self._n_sample
        seed = self._starts.seed + n_draws
        return RowsFarAway(self._seeds(state, n_draws), n_rows, seed, self._row_chunks)

    def tell(self, state: SeedingState, query: Query[TakenRows], answer: TakenRows) -> SeedingState:
        rows = stack_mixed_rows([state.sample.rows(self._n_features), answer.rows])
        n_new, starts = len(answer.keys), self._starts
        state = replace(
            state,
            sample=Sample.of(rows),
            n_drawn=np.append(state.n_drawn, n_new),
            totals=np.append(state.totals, answer.total),
        )
        n_draws, has_all = len(state.n_drawn), n_new < answer.n_rows
        if n_draws == 1:
            weight = answer.weight if has_all else np.ones(n_new)
            if has_all or starts.init not in ("k-means||", "k-means++"):
                return replace(state, centers=starts.best(rows, weight), reason=CONVERGED)
            return replace(state, centers=replace(starts, n_init=1).best(rows, weight))
        if n_draws < _N_DRAWS and not has_all:
            return replace(state, value=answer.total)
        centers = starts.best(rows, self._weights(state))
        return replace(state, value=answer.total, centers=centers, reason=CONVERGED)

    def _seeds(self, state: SeedingState, n_draws: int) -> Array:
        """Return the centres of the first draw, and the rows of the others, up to some draw."""
        start, stop = state.n_drawn[:1].sum(), state.n_drawn[:n_draws].sum()
        rows = state.sample.rows(self._n_features)
        return np.concatenate([state.centers, dense(rows[start:stop])])

    def _weights(self, state: SeedingState) -> Array:
        """Return importance weights: the inverse of each row's probability of being drawn."""
        rows = state.sample.rows(self._n_features)
        chance = np.full(rows.shape[0], state.n_drawn[0] / state.totals[0])
        for draw in range(1, len(state.n_drawn)):
            if state.totals[draw] > 0.0:
                distance2 = Nearest(rows, self._seeds(state, draw)).distance2
                chance += state.n_drawn[draw] * distance2 / state.totals[draw]
        return np.asarray(1.0 / chance)


# -- from aggregates ------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class SplittingState(State):
    """State of `Splitting`."""

    centers: Array  # of the small clusters, shape (m, p); finally the initial centres (k, p)
    n_rounds: int = 0


class Splitting(Solver[SplittingState]):
    """Finds initial centres from sums over clusters alone.

    It begins with one cluster. Each round moves centres to their means, and every other round
    splits the clusters with the most inertia in two, in a random direction.
    """

    def __init__(self, starts: Starts, survey: Survey) -> None:
        self._starts, self._spread = starts, np.sqrt(survey.variance)
        self._origin = np.clip(survey.mean, survey.lower, survey.upper)
        # Blocks withhold the sums of clusters that are too small.
        n_visible = survey.n_rows // (4 * MIN_GROUP_ROWS * len(survey.row_chunks))
        k = starts.n_clusters
        self._n_points = max(min(_POINTS_A_CENTER * k, n_visible), k)
        self._n_rounds = 2 * math.ceil(math.log2(self._n_points)) + 3

    def start(self) -> SplittingState:
        return SplittingState(centers=self._origin[None])

    def ask(self, state: SplittingState) -> Query[PartySums]:
        return PartyAssignment(state.centers, self._origin)

    def tell(
        self, state: SplittingState, query: Query[PartySums], answer: PartySums
    ) -> SplittingState:
        is_filled = answer.weight > 0.0
        if not is_filled.any():
            raise DataError(
                f"no block has {MIN_GROUP_ROWS} rows in one cluster, and sums over fewer must stay "
                "with their owners: ask KMeans for fewer clusters, or write larger chunks"
            )
        means, weight = answer.means(state.centers, self._origin), answer.weight
        scatter = answer.inertias - weight * ((means - state.centers) ** 2).sum(axis=1)
        means, weight, scatter = means[is_filled], weight[is_filled], scatter[is_filled]
        state = replace(state, centers=means, value=answer.inertia, n_rounds=state.n_rounds + 1)
        if state.n_rounds == self._n_rounds:
            return replace(state, centers=self._starts.best(means, weight), reason=CONVERGED)
        if state.n_rounds % 2 == 0:
            return state
        split = np.argsort(-scatter, kind="stable")[: self._n_points - len(means)]
        split = split[scatter[split] > 0.0]
        random = np.random.default_rng([self._starts.seed, state.n_rounds])
        nudge = self._spread * random.normal(size=(len(split), len(self._spread)))
        length2 = np.maximum((nudge**2).sum(axis=1), np.finfo(np.float64).eps ** 4)
        nudge *= _NUDGE * np.sqrt(scatter[split] / weight[split] / length2)[:, None]
        halves = means[split] + nudge
        means[split] -= nudge
        return replace(state, centers=np.concatenate([means, halves]))
