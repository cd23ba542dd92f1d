"""The method of the decompositions: the directions in which all rows together vary most.

They are the eigenvectors of the scatter matrix, ``(X - mean).T @ (X - mean)``. For up to
`MOST_GRAM_COLUMNS` columns the survey has computed this matrix. Otherwise a block Krylov method
multiplies it by a few vectors in each pass, without ever forming it.

A scatter matrix has the squares of the singular values, so that half of the digits of small ones
are lost. If these are wanted, another pass projects the rows on all directions, each scaled to unit
length. The products of such columns keep their digits, as in the second step of Cholesky QR.

References
----------
Halko, Martinsson & Tropp 2011, "Finding structure with randomness"; Musco & Musco 2015, "Randomized
block Krylov methods"; Yamamoto et al. 2015, "Roundoff error analysis of the CholeskyQR2 algorithm".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._data.block_source import RawBlock, RowRange, slice_block
from dask_dml._engine.data_summary import aligned_weight
from dask_dml._engine.query import Block, Phase, Query, SumRecord, TargetResult, evaluate_in_phases
from dask_dml._engine.solver import Solver, State, check_convergence
from dask_dml._loss.losses import SquaredLoss
from dask_dml._matrix.operations import ColumnBlocks, take_columns
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.column_blocks import StatisticsPhases
from dask_dml.linear_model._objective.request import Request

MOST_GRAM_COLUMNS = 2000
# Eigenvalues below this share of the largest have fewer than eight digits.
_LEAST_EXACT = 1e-8
# Scaled directions are at least this long, relative to the longest: shorter ones are rounding.
_LEAST_LENGTH = 1e-7
_ROUNDING = 1e-13
_SCORES_BYTES = 2**25  # projections of so many rows are in memory together


@dataclass(frozen=True, slots=True)
class ProjectedSums(SumRecord):
    """Sums over the rows of a projection on l vectors."""

    products: Array  # the scatter matrix times the vectors, shape (l, p)
    gram: Array  # products of the projections, shape (l, l)


@dataclass(frozen=True, slots=True)
class Projection(Query[ProjectedSums]):
    """Projects all rows on some vectors (l, p), after their mean (p,) was subtracted."""

    vectors: Array
    mean: Array
    columns: NDArray[np.intp] | None = None  # the p columns of whole rows to use; None for all

    reads = frozenset({"X", "sample_weight"})
    what = "rows projected on directions"
    is_aggregate = True

    def __call__(self, block: Block) -> ProjectedSums:
        n_vectors, n_rows = len(self.vectors), block.X.shape[0]
        total = ProjectedSums(np.zeros(self.vectors.shape), np.zeros((n_vectors, n_vectors)))
        step = _SCORES_BYTES // (8 * n_vectors)
        for start in range(0, n_rows, step):
            rows = RowRange(start, min(start + step, n_rows))
            X, _, weight = slice_block(RawBlock(block.X, None, block.sample_weight), rows)
            X = X if self.columns is None else take_columns(X, self.columns)
            part = Block(block.number, ColumnBlocks((X,)), sample_weight=weight)
            total += evaluate_in_phases(self, part)
        return total

    def phases(self, edges: tuple[int, ...]) -> ProjectionPhases:
        return ProjectionPhases(Request(SquaredLoss(), self.vectors, self.mean, 1), edges)


class ProjectionPhases(StatisticsPhases):
    """Projects rows whose columns are split into blocks."""

    def target_phase(self) -> Any:
        return ScoresGram()

    def merge(self, target_sums: Any, column_sums: Sequence[Any]) -> Any:
        return ProjectedSums(np.hstack(column_sums), target_sums)


@dataclass(frozen=True, slots=True)
class ScoresGram(Phase):
    """Computes the products of the projections, which are also the values of the rows."""

    def __call__(self, rows: Block, scores: Array, /) -> TargetResult:
        from dask_dml._matrix.kernels.products import product

        weight = aligned_weight(rows.sample_weight)
        weighted = scores if weight is None else scores * weight[:, None]
        return TargetResult(product(weighted.T, scores), weighted)


@dataclass(frozen=True, kw_only=True)
class DirectionsState(State):
    """State of `Directions`."""

    # Orthonormal vectors, and the matrix times each, shape (m, p).
    basis: Array
    products: Array
    asked: Array  # vectors of the next query, shape (l, p)
    vectors: Array  # the best directions in the span of the basis, shape (l, p)
    squares: Array  # sums of squares along them, shape (l,)
    ending: str = ""  # why the search has ended; another pass then makes small squares exact


@dataclass(frozen=True, eq=False)
class Directions(Solver[DirectionsState]):
    """Finds the directions with the largest sums of squares, ``n_wanted`` and some more."""

    mean: Array  # of the columns, shape (p,)
    total: float  # sum of squares of all rows
    scale: float  # factor on weighted sums, which makes the mean weight 1
    # A row that is added to those less their mean: zeros, or the mean times the root of their
    # number, which makes up for the mean. Shape (p,).
    offset: Array
    n_wanted: int
    n_vectors: int  # of a query; with all columns, the first query asks for the whole matrix
    max_iter: int
    tol: float
    seed: int
    columns: NDArray[np.intp] | None  # see `Projection`

    def start(self) -> DirectionsState:
        n_columns = len(self.mean)
        none, empty = np.empty((0, n_columns)), np.empty(0)
        if self.n_vectors < n_columns:
            drawn = np.random.default_rng(self.seed).normal(size=(n_columns, self.n_vectors))
            first = np.ascontiguousarray(np.linalg.qr(drawn)[0].T)
        else:
            first = np.eye(n_columns)
        return DirectionsState(basis=none, products=none, asked=first, vectors=none, squares=empty)

    def ask(self, state: DirectionsState) -> Query[ProjectedSums]:
        return Projection(state.asked, self.mean, self.columns)

    def tell(self, state: DirectionsState, query: Any, answer: ProjectedSums) -> DirectionsState:
        along, n_iter = state.asked @ self.offset, state.n_iter + 1
        if state.ending:
            gram = self.scale * answer.gram + np.outer(along, along)
            return replace(_measure(state, gram), n_iter=n_iter, reason=state.ending)
        new = self.scale * answer.products + np.outer(along, self.offset)
        basis = np.concatenate([state.basis, state.asked])
        products = np.concatenate([state.products, new])
        inner = basis @ products.T
        squares, turn = np.linalg.eigh(0.5 * (inner + inner.T))
        squares = np.maximum(squares[::-1][: self.n_vectors], 0.0)
        turn = turn.T[::-1][: self.n_vectors]
        vectors, longest, wanted = turn @ basis, squares[0] or 1.0, slice(self.n_wanted)
        errors = turn[wanted] @ products - squares[wanted, None] * vectors[wanted]
        left = np.linalg.norm(errors, axis=1).max(initial=0.0) / longest
        asked, enough = _find_new(new / longest, basis), max(self.tol, _ROUNDING)
        ending = check_convergence(left, enough, n_iter, self.max_iter, is_exact=not len(asked))
        is_exact = bool((squares[wanted] >= _LEAST_EXACT * squares[0]).all())
        if ending and not is_exact:
            lengths = np.sqrt(squares)
            asked = vectors / np.maximum(lengths, _LEAST_LENGTH * lengths[0])[:, None]
        return DirectionsState(
            value=max(self.total - float(squares[wanted].sum()), 0.0),
            n_iter=n_iter,
            reason=ending if is_exact else "",
            basis=basis,
            products=products,
            asked=asked,
            vectors=vectors,
            squares=squares,
            ending=ending,
        )


def _measure(state: DirectionsState, gram: Array) -> DirectionsState:
    """Find the directions again, given the products of projections that were scaled."""
    lengths = 1.0 / np.linalg.norm(state.asked, axis=1)
    squares, turn = np.linalg.eigh(gram)
    root = np.sqrt(np.maximum(squares, 0.0))[:, None] * turn.T * lengths
    _, norms, turn = np.linalg.svd(root)
    return replace(state, vectors=turn @ state.vectors, squares=norms**2)


def _find_new(vectors: Array, basis: Array) -> Array:
    """Return an orthonormal basis of what vectors add to another one; empty if that is rounding."""
    if len(basis) == basis.shape[1]:
        return np.empty((0, len(basis)))
    for _ in range(2):  # once is not enough if little is left
        vectors = vectors - (vectors @ basis.T) @ basis
    found, sizes, _ = scipy.linalg.qr(vectors.T, mode="economic", pivoting=True)
    n_new = int(np.count_nonzero(np.abs(np.diag(sizes)) > _ROUNDING))
    found = found[:, :n_new].T
    found = found - (found @ basis.T) @ basis
    return np.ascontiguousarray(found / np.linalg.norm(found, axis=1, keepdims=True))
