"""The method of k-means: queries, and Lloyd's iterations.

Lloyd's method assigns rows to their nearest centres, and moves centres to the means of their rows.
Products and sums are taken relative to an origin among the centres, so that features far from zero,
such as timestamps, lose no precision.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np

from dask_dml._engine.data_summary import aligned_weight
from dask_dml._engine.query import MIN_GROUP_ROWS, Block, Query, SumRecord
from dask_dml._engine.solver import Solver, State, check_convergence
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import as_csr, design_blocks, matrix_nbytes, stack_rows, take_rows
from dask_dml._matrix.sampling import rank_rows
from dask_dml._utils.typing import Array

_ROWS = frozenset({"X", "sample_weight"})


def choose_origin(centers: Array) -> Array:
    """Return the feature-wise median of centres (k, p), which is exact for constant features."""
    middle = len(centers) // 2
    return np.array(np.partition(centers, middle, axis=0)[middle], np.float64)


def dense(rows: Any) -> Array:
    """Return a few rows as a float64 array."""
    return np.asarray(rows if isinstance(rows, np.ndarray) else rows.toarray(), np.float64)


def stack_mixed_rows(parts: Sequence[Any]) -> Any:
    """Stack rows; the result is sparse if any of them are."""
    is_dense = all(isinstance(part, np.ndarray) for part in parts)
    return stack_rows(parts if is_dense else [*map(as_csr, parts)])


def _dense_or_csr(X: Any) -> Any:
    if isinstance(X, np.ndarray):
        return X
    return as_csr(X.to_csr() if isinstance(X, CategoricalBlock) else X)


@dataclass(frozen=True, slots=True)
class ClusterSums(SumRecord):
    """Sums over the rows of each cluster."""

    weight: Array  # shape (k,)
    sums: Array  # weighted sums of the rows minus an origin, shape (k, p)
    inertia: float  # weighted sum of the squared distances to the centres

    def means(self, centers: Array, origin: Array) -> Array:
        """Return the mean of each cluster, or its centre if it has no rows."""
        is_empty = self.weight == 0.0
        means = self.sums / np.where(is_empty, 1.0, self.weight)[:, None]
        means += origin
        means[is_empty] = centers[is_empty]
        return means


class Nearest:
    """Nearest centre of each row of a matrix (n, p), the first one of several.

    ``labels`` has their numbers and ``distance2`` the squared distances, both of shape (n,).
    ``sums`` are relative to the ``origin``, by default that of `choose_origin`.
    """

    def __init__(
        self, X: Any, centers: Array, weight: Array | None = None, origin: Array | None = None
    ) -> None:
        from dask_dml.cluster._kernel import assign_rows, assign_sparse_rows

        X, (n_rows, n_columns) = _dense_or_csr(X), X.shape
        centers = np.asarray(centers, np.float64)
        origin = choose_origin(centers) if origin is None else origin.copy()  # a copy is aligned
        self.labels, self.distance2 = np.empty(n_rows, np.int32), np.empty(n_rows)
        arguments = weight, centers, origin, self.labels, self.distance2
        if isinstance(X, np.ndarray):
            sums = assign_rows(design_blocks(X, n_columns, None), *arguments)
        else:
            sums = assign_sparse_rows(X, *arguments)
        inertia = self.distance2 if weight is None else weight * self.distance2
        self.sums = ClusterSums(*sums, float(inertia.sum()))


def measure_distances2(X: Any, centers: Array) -> Array:
    """Return the squared distance of each row to each centre, shape (n, k)."""
    X = _dense_or_csr(X)
    return np.stack([Nearest(X, center[None]).distance2 for center in centers], axis=1)


@dataclass(frozen=True, slots=True)
class Assignment(Query[ClusterSums]):
    """Assigns all rows to their nearest centres (k, p), and adds them up."""

    centers: Array
    origin: Array

    reads = _ROWS
    what = "rows assigned to centers"

    def __call__(self, block: Block) -> ClusterSums:
        return Nearest(block.X, self.centers, aligned_weight(block.sample_weight), self.origin).sums


@dataclass(frozen=True, slots=True)
class PartySums(ClusterSums):
    """Sums over the rows of each cluster, with the inertia of each."""

    inertias: Array  # shape (k,)


@dataclass(frozen=True, slots=True)
class PartyAssignment(Query[PartySums]):
    """An `Assignment` in which a block withholds the sums of clusters with very few of its rows.

    The sum of a single row is that row. Only the total inertia counts all rows.
    """

    centers: Array
    origin: Array

    reads = _ROWS
    what = "rows assigned to centers"
    is_aggregate = True

    def __call__(self, block: Block) -> PartySums:
        weight, k = aligned_weight(block.sample_weight), len(self.centers)
        nearest = Nearest(block.X, self.centers, weight, self.origin)
        labels, sums = nearest.labels, nearest.sums
        weight = np.ones(len(labels)) if weight is None else weight
        inertias = np.bincount(labels, weight * nearest.distance2, k).astype(np.float64)
        is_small = np.bincount(labels[weight > 0.0], minlength=k) < MIN_GROUP_ROWS
        sums.weight[is_small] = sums.sums[is_small] = inertias[is_small] = 0
        return PartySums(sums.weight, sums.sums, sums.inertia, inertias)


@dataclass(frozen=True, slots=True)
class Inertia(Query[np.float64]):
    """Adds up the weighted squared distances of all rows to their nearest centres (k, p)."""

    centers: Array

    reads = _ROWS
    is_aggregate = True

    def __call__(self, block: Block) -> np.float64:
        weight = aligned_weight(block.sample_weight)
        return np.float64(Nearest(block.X, self.centers, weight).sums.inertia)


@dataclass(frozen=True, slots=True)
class TakenRows:
    """The rows with the largest keys."""

    n_rows: int  # how many are taken
    keys: Array  # shape (m,), descending
    rows: Any  # shape (m, p), float64; CSR unless the blocks are dense
    weight: Array  # shape (m,)
    total: float  # sum of the weights times the distances by which rows were chosen

    def __add__(self, other: Self) -> Self:
        keys = np.concatenate([self.keys, other.keys])
        best = np.argsort(-keys, kind="stable")[: self.n_rows]
        rows = stack_mixed_rows([self.rows, other.rows])[best]
        weight = np.concatenate([self.weight, other.weight])[best]
        return type(self)(self.n_rows, keys[best], rows, weight, self.total + other.total)

    @property
    def nbytes(self) -> int:
        return matrix_nbytes(self.rows) + 2 * self.keys.nbytes


@dataclass(frozen=True, slots=True)
class RowsFarAway(Query[TakenRows]):
    """Finds rows far from their nearest centres: the farthest, or with a ``seed`` random ones.

    The chance of a row is its weight times its squared distance, or its weight if there are no
    centres. Rows without weight, and those on a centre, are never taken.

    References
    ----------
    Efraimidis & Spirakis 2006, whose keys make a draw independent of the blocks.
    """

    centers: Array  # shape (c, p)
    n_rows: int
    seed: int | None = None
    row_chunks: tuple[int, ...] = ()  # rows of each block; a draw depends on the numbers of rows

    reads = _ROWS
    what = "rows far from their centers"

    def __call__(self, block: Block) -> TakenRows:
        X, weight = block.X, aligned_weight(block.sample_weight)
        weight = np.ones(X.shape[0]) if weight is None else weight
        distance2 = Nearest(X, self.centers).distance2 if len(self.centers) else np.ones(X.shape[0])
        chance, keys = weight * distance2, np.full(len(weight), -np.inf)
        if self.seed is None:
            np.copyto(keys, distance2, where=chance > 0.0)
        else:
            first = sum(self.row_chunks[: block.number])
            ranks = rank_rows(np.arange(first, first + len(weight)), self.seed)
            draws = np.log((ranks + 0.5) / 2.0**64)
            np.divide(draws, chance, out=keys, where=chance > 0.0)
        best = np.argsort(-keys, kind="stable")[: self.n_rows]
        best = best[keys[best] > -np.inf]
        rows = _dense_or_csr(take_rows(X, best)).astype(np.float64)
        return TakenRows(self.n_rows, keys[best], rows, weight[best], float(chance.sum()))


@dataclass(frozen=True, kw_only=True)
class LloydState(State):
    """State of `Lloyd`."""

    centers: Array  # shape (k, p)
    # Why centres no longer move; the last assignment then only measures the inertia.
    ending: str = ""
    n_filled: int = 0  # clusters with rows in the last assignment
    pending: ClusterSums  # the last assignment, while empty clusters wait for a row


class Lloyd(Solver[LloydState]):
    """Moves centres (k, p) until their squared moves add up to ``least_move2`` or less."""

    def __init__(self, first: Array, max_iter: int, least_move2: float) -> None:
        self._first, self._max_iter, self._least_move2 = first, max_iter, least_move2
        # The origin is fixed, so that the same assignment gives bit-for-bit identical centres.
        self._origin = choose_origin(first)

    def start(self) -> LloydState:
        none = np.empty(0)
        return LloydState(centers=self._first, pending=ClusterSums(none, none, 0.0))

    def ask(self, state: LloydState) -> Query[Any]:
        if state.is_between:
            return RowsFarAway(state.centers, len(state.centers) - state.n_filled)
        return Assignment(state.centers, self._origin)

    def tell(self, state: LloydState, query: Query[Any], answer: Any) -> LloydState:
        if isinstance(answer, TakenRows):
            return self._move(state, _fill(state.pending, state.centers, self._origin, answer))
        state = replace(state, value=answer.inertia, n_filled=int(np.count_nonzero(answer.weight)))
        if state.ending:
            return replace(state, reason=state.ending)
        if answer.weight.all():
            return self._move(state, answer)
        return self._handle_empty(state, answer)

    def _handle_empty(self, state: LloydState, sums: ClusterSums) -> LloydState:
        return replace(state, pending=sums, is_between=True)

    def _move(self, state: LloydState, sums: ClusterSums) -> LloydState:
        centers, n_iter = sums.means(state.centers, self._origin), state.n_iter + 1
        move2 = float(((centers - state.centers) ** 2).sum())
        ending = check_convergence(move2, self._least_move2, n_iter, self._max_iter)
        return replace(
            state,
            centers=centers,
            n_iter=n_iter,
            ending=ending,
            # The inertia of centres that have not moved is known.
            reason=ending if move2 == 0.0 else "",
            is_between=False,
        )


class PartyLloyd(Lloyd):
    """Lloyd's method on aggregates alone: an empty cluster keeps its centre, and gets no row."""

    def ask(self, state: LloydState) -> Query[Any]:
        return PartyAssignment(state.centers, self._origin)

    def _handle_empty(self, state: LloydState, sums: ClusterSums) -> LloydState:
        return self._move(state, sums)


def _fill(assigned: ClusterSums, centers: Array, origin: Array, farthest: TakenRows) -> ClusterSums:
    """Give each empty cluster one of the farthest rows, and take it from the row's own cluster."""
    weight, sums = assigned.weight.copy(), assigned.sums.copy()
    empty = np.flatnonzero(weight == 0.0)
    for cluster, row, w in zip(empty, dense(farthest.rows), farthest.weight, strict=False):
        own, term = int(((centers - row) ** 2).sum(axis=1).argmin()), w * (row - origin)
        if weight[own] > w:
            weight[own], sums[own] = weight[own] - w, sums[own] - term
            weight[cluster], sums[cluster] = w, term
    return ClusterSums(weight, sums, assigned.inertia)
