"""The eigensolver behind PCA and truncated SVD, which finds the directions of largest variance.

These directions are the leading eigenvectors of the scatter matrix, ``(X - mean).T @ (X - mean)``.
For up to `MAX_GRAM_FEATURES` features, that matrix is computed during the first pass over the data.
With more features it is never formed. Instead, a block Krylov method multiplies it by a few vectors
in each pass.

The eigenvalues of the scatter matrix are the squared singular values, so small singular values lose
half of their significant digits. If any of them are needed, one more pass projects the data onto
the approximate eigenvectors, scaled so that each projected column has unit norm. The Gram matrix of
those columns then gives accurate values, as in the second step of CholeskyQR2.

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
from dask_dml._engine.phases import Phase, TargetResult
from dask_dml._engine.query import Block, Query, evaluate_in_phases
from dask_dml._engine.solver import Solver, State, check_convergence
from dask_dml._engine.sums import SumRecord
from dask_dml._linear_sums.column_blocks import StatisticsPhases
from dask_dml._linear_sums.request import Request
from dask_dml._loss.losses import SquaredLoss
from dask_dml._matrix.operations import ColumnBlocks, take_columns
from dask_dml._utils.typing import Array

MAX_GRAM_FEATURES = 2000
# Eigenvalues below this fraction of the largest one have fewer than eight correct digits.
_MIN_ACCURATE_EIGENVALUE = 1e-8
# The refinement pass divides each eigenvector by its singular value. The divisor is at least this
# fraction of the largest singular value, because smaller values are only rounding error.
_MIN_SINGULAR_VALUE = 1e-7
_ROUNDING = 1e-13
_SCORES_BYTES = 2**25  # memory limit for the projections of one batch of samples


@dataclass(frozen=True, slots=True)
class ProjectedSums(SumRecord):
    """The result of projecting the data onto ``l`` vectors, summed over all samples."""

    products: Array  # the scatter matrix times the vectors, shape (l, p)
    gram: Array  # Gram matrix of the projected data, shape (l, l)


@dataclass(frozen=True, slots=True)
class Projection(Query[ProjectedSums]):
    """Centers the samples with ``mean`` (p,), and projects them onto ``vectors`` (l, p)."""

    vectors: Array
    mean: Array
    columns: NDArray[np.intp] | None = None  # indices of the p features to use; None for all

    reads = frozenset({"X", "sample_weight"})
    what = "rows projected on directions"
    is_aggregate = True

    def __call__(self, block: Block) -> ProjectedSums:
        n_vectors = len(self.vectors)
        n_rows = block.X.shape[0]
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
    """Evaluates a `Projection` on data that is partitioned by columns."""

    def target_phase(self) -> Any:
        return ScoresGram()

    def merge(self, target_sums: Any, column_sums: Sequence[Any]) -> Any:
        return ProjectedSums(np.hstack(column_sums), target_sums)


@dataclass(frozen=True, slots=True)
class ScoresGram(Phase):
    """Computes the Gram matrix of the projected data, when the data is partitioned by columns.

    It also sends the weighted projections to each block of columns. Those blocks multiply them by
    their features, just as they multiply residuals when computing the gradient of a linear model.
    """

    def __call__(self, rows: Block, scores: Array, /) -> TargetResult:
        from dask_dml._matrix.kernels.products import product

        weight = aligned_weight(rows.sample_weight)
        weighted = scores if weight is None else scores * weight[:, None]
        return TargetResult(product(weighted.T, scores), weighted)


@dataclass(frozen=True, kw_only=True)
class EigensolverState(State):
    """State of `Eigensolver`."""

    # The orthonormal Krylov basis, and the scatter matrix times each basis vector; shape (m, p).
    basis: Array
    products: Array
    asked: Array  # vectors to project the data onto in the next pass, shape (l, p)
    vectors: Array  # best approximate eigenvectors in the span of the basis, shape (l, p)
    squares: Array  # their eigenvalues, which are the squared singular values, shape (l,)
    # Why the iteration stopped, or "" while it is still running. After it is set, one more pass may
    # follow to refine the small eigenvalues.
    ending: str = ""


@dataclass(frozen=True, eq=False)
class Eigensolver(Solver[EigensolverState]):
    """Computes the ``n_wanted`` leading eigenvectors of the scatter matrix, plus a few extra."""

    mean: Array  # mean of each feature, shape (p,)
    total: float  # total sum of squares, which is the trace of the matrix
    scale: float  # factor that normalizes weighted sums to a mean sample weight of 1
    # An extra row, shape (p,), that is appended to the centered data. It is zero for PCA. For an
    # uncentered SVD it is ``sqrt(n) * mean``, which turns the scatter matrix into ``X.T @ X``.
    offset: Array
    n_wanted: int
    # Number of vectors to project onto in each pass. If it equals the number of features, the first
    # pass yields the whole scatter matrix.
    n_vectors: int
    max_iter: int
    tol: float
    seed: int
    columns: NDArray[np.intp] | None  # indices of the features to use; None for all

    def start(self) -> EigensolverState:
        n_columns = len(self.mean)
        none = np.empty((0, n_columns))
        empty = np.empty(0)
        if self.n_vectors < n_columns:
            drawn = np.random.default_rng(self.seed).normal(size=(n_columns, self.n_vectors))
            first = np.ascontiguousarray(np.linalg.qr(drawn)[0].T)
        else:
            first = np.eye(n_columns)
        return EigensolverState(basis=none, products=none, asked=first, vectors=none, squares=empty)

    def ask(self, state: EigensolverState) -> Query[ProjectedSums]:
        return Projection(state.asked, self.mean, self.columns)

    def tell(self, state: EigensolverState, query: Any, result: ProjectedSums) -> EigensolverState:
        along = state.asked @ self.offset
        n_iter = state.n_iter + 1
        if state.ending:
            gram = self.scale * result.gram + np.outer(along, along)
            return replace(_refine(state, gram), n_iter=n_iter, reason=state.ending)
        new = self.scale * result.products + np.outer(along, self.offset)
        basis = np.concatenate([state.basis, state.asked])
        products = np.concatenate([state.products, new])
        inner = basis @ products.T
        squares, rotation = np.linalg.eigh(0.5 * (inner + inner.T))
        squares = np.maximum(squares[::-1][: self.n_vectors], 0.0)
        rotation = rotation.T[::-1][: self.n_vectors]
        vectors = rotation @ basis
        largest = squares[0] or 1.0
        wanted = slice(self.n_wanted)
        errors = rotation[wanted] @ products - squares[wanted, None] * vectors[wanted]
        residual = np.linalg.norm(errors, axis=1).max(initial=0.0) / largest
        asked = _extend_basis(new / largest, basis)
        threshold = max(self.tol, _ROUNDING)
        ending = check_convergence(
            residual, threshold, n_iter, self.max_iter, is_exact=not len(asked)
        )
        is_exact = bool((squares[wanted] >= _MIN_ACCURATE_EIGENVALUE * squares[0]).all())
        if ending and not is_exact:
            lengths = np.sqrt(squares)
            asked = vectors / np.maximum(lengths, _MIN_SINGULAR_VALUE * lengths[0])[:, None]
        return EigensolverState(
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


def _refine(state: EigensolverState, gram: Array) -> EigensolverState:
    """Refine the eigenvectors and eigenvalues using the Gram matrix of the scaled projections."""
    lengths = 1.0 / np.linalg.norm(state.asked, axis=1)
    squares, rotation = np.linalg.eigh(gram)
    root = np.sqrt(np.maximum(squares, 0.0))[:, None] * rotation.T * lengths
    _, norms, rotation = np.linalg.svd(root)
    return replace(state, vectors=rotation @ state.vectors, squares=norms**2)


def _extend_basis(vectors: Array, basis: Array) -> Array:
    """Orthonormalize ``vectors`` against ``basis``, and return only the new directions.

    The result is empty if the vectors lie in the span of the basis, up to rounding error.
    """
    if len(basis) == basis.shape[1]:
        return np.empty((0, len(basis)))
    # We orthogonalize twice, because a single Gram-Schmidt pass is inaccurate for vectors that lie
    # almost in the span of the basis.
    for _ in range(2):
        vectors = vectors - (vectors @ basis.T) @ basis
    directions, sizes, _ = scipy.linalg.qr(vectors.T, mode="economic", pivoting=True)
    n_new = int(np.count_nonzero(np.abs(np.diag(sizes)) > _ROUNDING))
    directions = directions[:, :n_new].T
    directions = directions - (directions @ basis.T) @ basis
    return np.ascontiguousarray(directions / np.linalg.norm(directions, axis=1, keepdims=True))
