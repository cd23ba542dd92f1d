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

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._data.blocks.block_source import RawBlock, RowRange, slice_block
from dask_dml._engine.data_summary import aligned_weight
from dask_dml._engine.phases import Phase, TargetResult
from dask_dml._engine.query import Block, Query, evaluate_in_phases
from dask_dml._engine.solver import Solver, State, check_convergence
from dask_dml._engine.solvers.linear_sums.column_blocks import StatisticsPhases
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.sums import SumRecord
from dask_dml._math.loss.losses import SquaredLoss
from dask_dml._math.matrix.operations import ColumnBlocks, take_columns
from dask_dml._math.matrix.products import product
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

MAX_GRAM_FEATURES = 2000
# Eigenvalues below this fraction of the largest one have fewer than eight correct digits.
_MIN_ACCURATE_EIGENVALUE = 1e-8
# After products in float32, an eigenvalue has fewer than six correct digits if its features cancel
# to less than this fraction of their own squares.
_MIN_ROUGH_EIGENVALUE = 0.05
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
        batch_rows = _SCORES_BYTES // (8 * n_vectors)
        for span in batch_slices(n_rows, batch_rows):
            rows = RowRange(span.start, span.stop)
            X, _, weight = slice_block(RawBlock(block.X, None, block.sample_weight), rows)
            X = X if self.columns is None else take_columns(X, self.columns)
            # Reuse the code for data that is split by columns, with all columns in one part.
            batch = Block(block.number, ColumnBlocks((X,)), sample_weight=weight)
            total += evaluate_in_phases(self, batch)
        return total

    def phases(self, edges: tuple[int, ...]) -> ProjectionPhases:
        """Treat the vectors as coefficients of linear models, whose scores are the projections."""
        return ProjectionPhases(Request(SquaredLoss(), self.vectors, self.mean, order=1), edges)


class ProjectionPhases(StatisticsPhases):
    """Evaluates a `Projection` on data that is partitioned by columns."""

    def target_phase(self) -> ScoresGram:
        return ScoresGram()

    def merge(self, target_sums: Array, column_sums: Sequence[Array]) -> ProjectedSums:
        return ProjectedSums(np.hstack(column_sums), target_sums)


@dataclass(frozen=True, slots=True)
class ScoresGram(Phase):
    """Computes the Gram matrix of the projected data, when the data is partitioned by columns.

    It also sends the weighted projections to each block of columns. Those blocks multiply them by
    their features, just as they multiply residuals when computing the gradient of a linear model.
    """

    def __call__(self, rows: Block, scores: Array, /) -> TargetResult:
        weight = aligned_weight(rows.sample_weight)
        weighted = scores if weight is None else scores * weight[:, None]
        return TargetResult(product(weighted.T, scores), weighted)


@dataclass(frozen=True, kw_only=True)
class EigensolverState(State):
    """State of `Eigensolver`."""

    # The orthonormal Krylov basis, and the scatter matrix times each basis vector; shape (m, p).
    basis: Array
    products: Array
    restricted: Array  # the scatter matrix in the coordinates of the basis, shape (m, m)
    asked: Array  # vectors to project the data onto in the next pass, shape (l, p)
    vectors: Array  # best approximate eigenvectors in the span of the basis, shape (l, p)
    squares: Array  # their eigenvalues, which are the squared singular values, shape (l,)
    # Why the iteration stopped, or "" while it is still running. After it is set, one more pass may
    # follow to refine the small eigenvalues.
    ending: str = ""


@dataclass(frozen=True, eq=False)
class Eigensolver(Solver[EigensolverState]):
    """Computes the leading eigenvectors of the scatter matrix."""

    mean: Array  # mean of each feature, shape (p,)
    total: float  # total sum of squares, which is the trace of the matrix
    scale: float  # factor that normalizes weighted sums to a mean sample weight of 1
    # An extra row, shape (p,), that is appended to the centered data. It is zero for PCA. For an
    # uncentered SVD it is ``sqrt(n) * mean``, which turns the scatter matrix into ``X.T @ X``.
    offset: Array
    n_accurate: int  # The solver goes on until this many leading eigenvalues are accurate.
    # Number of vectors to project onto in each pass. If it equals the number of features, the first
    # pass yields the whole scatter matrix.
    n_vectors: int
    max_iter: int
    tol: float
    seed: int
    columns: NDArray[np.intp] | None  # indices of the features to use; None for all
    # The diagonal of the scatter matrix, if its products were rounded to float32.
    rough_squares: Array | None = None

    def start(self) -> EigensolverState:
        n_columns = len(self.mean)
        no_vectors = np.empty((0, n_columns))
        if self.n_vectors < n_columns:
            drawn = np.random.default_rng(self.seed).normal(size=(n_columns, self.n_vectors))
            first_vectors = np.ascontiguousarray(np.linalg.qr(drawn)[0].T)
        else:
            first_vectors = np.eye(n_columns)
        return EigensolverState(
            basis=no_vectors,
            products=no_vectors,
            restricted=np.empty((0, 0)),
            asked=first_vectors,
            vectors=no_vectors,
            squares=np.empty(0),
        )

    def ask(self, state: EigensolverState) -> Query[ProjectedSums]:
        return Projection(state.asked, self.mean, self.columns)

    def tell(
        self, state: EigensolverState, query: Query[ProjectedSums], result: ProjectedSums
    ) -> EigensolverState:
        """Take a Krylov step or, once those have ended, refine the small eigenvalues.

        Setting ``state.ending`` ends only the Krylov steps, so that one refinement pass can follow.
        Setting ``state.reason`` stops the fit.
        """
        state = replace(state, n_iter=state.n_iter + 1)
        # The workers' sums are of centered data. `offset` acts as one more row, which undoes the
        # centering for TruncatedSVD, and is zero for PCA.
        projected_offset = state.asked @ self.offset
        is_refinement_pass = bool(state.ending)
        if is_refinement_pass:
            gram = self.scale * result.gram + np.outer(projected_offset, projected_offset)
            return replace(_refine(state, gram), reason=state.ending)

        products = self.scale * result.products + np.outer(projected_offset, self.offset)
        state = self._iterate(state, products)
        if not state.ending:
            return state
        smallest_accurate = _MIN_ACCURATE_EIGENVALUE * state.squares[0]
        is_accurate = state.squares >= smallest_accurate
        if self.rough_squares is not None:
            squares_of_features = state.vectors**2 @ self.rough_squares
            is_accurate &= state.squares >= _MIN_ROUGH_EIGENVALUE * squares_of_features
        if is_accurate[: self.n_accurate].all():
            return replace(state, reason=state.ending)

        # One more pass refines the small eigenvalues, with projections of about unit norm.
        singular_values = np.sqrt(state.squares)
        divisors = np.maximum(singular_values, _MIN_SINGULAR_VALUE * singular_values[0])
        return replace(state, asked=state.vectors / divisors[:, None])

    def _iterate(self, state: EigensolverState, new_products: Array) -> EigensolverState:
        """Add `state.asked` to the basis, given its products with the scatter matrix.

        The best eigenvectors in the span of the basis are those of the matrix restricted to that
        span (the Rayleigh-Ritz method).
        """
        basis = np.concatenate([state.basis, state.asked])
        products = np.concatenate([state.products, new_products])
        coordinates = new_products @ basis.T
        restricted = _append_rows(state.restricted, coordinates)
        eigenvalues, eigenvectors = np.linalg.eigh(restricted)
        # Keep the largest eigenvalues, which are the squared singular values of the data.
        squares = np.maximum(eigenvalues[::-1][: self.n_vectors], 0.0)
        rotation = eigenvectors.T[::-1][: self.n_vectors]
        vectors = rotation @ basis

        largest = squares[0] or 1.0
        wanted = slice(self.n_accurate)
        residuals = rotation[wanted] @ products - squares[wanted, None] * vectors[wanted]
        relative_residual = np.linalg.norm(residuals, axis=1).max(initial=0.0) / largest
        # The division makes the threshold for rounding errors independent of the data's scale.
        new_directions = _extend_basis(new_products / largest, basis, coordinates / largest)
        ending = check_convergence(
            left=relative_residual,
            enough=max(self.tol, _ROUNDING),
            n_iter=state.n_iter,
            max_iter=self.max_iter,
            is_exact=not len(new_directions),
        )
        unexplained_scatter = max(self.total - float(squares[wanted].sum()), 0.0)
        return replace(
            state,
            value=unexplained_scatter,
            basis=basis,
            products=products,
            restricted=restricted,
            asked=new_directions,
            vectors=vectors,
            squares=squares,
            ending=ending,
        )


def _append_rows(symmetric: Array, rows: Array) -> Array:
    """Enlarge a symmetric matrix, given the last rows of the result."""
    borders, corner = np.hsplit(rows, [len(symmetric)])
    return np.block([[symmetric, borders.T], [borders, 0.5 * (corner + corner.T)]])


def _refine(state: EigensolverState, gram: Array) -> EigensolverState:
    """Refine the eigenvectors and eigenvalues using the Gram matrix of the scaled projections."""
    # These are the numbers by which `tell` has divided the unit eigenvectors.
    divisors = 1.0 / np.linalg.norm(state.asked, axis=1)
    eigenvalues, eigenvectors = np.linalg.eigh(gram)
    # ``root.T @ root`` is the Gram matrix of the unscaled projections. Decomposing `root` instead
    # of that product keeps the digits of the small singular values.
    root = np.sqrt(np.maximum(eigenvalues, 0.0))[:, None] * eigenvectors.T * divisors
    _, singular_values, rotation = np.linalg.svd(root)
    return replace(state, vectors=rotation @ state.vectors, squares=singular_values**2)


def _extend_basis(vectors: Array, basis: Array, coordinates: Array) -> Array:
    """Orthonormalize vectors against ``basis``, given their coordinates in it.

    The result has only the new directions, and so none if the vectors lie in the span of the basis.
    """
    is_basis_complete = len(basis) == basis.shape[1]
    if is_basis_complete:
        return np.empty((0, len(basis)))
    # We orthogonalize twice, because a single Gram-Schmidt pass is inaccurate for vectors that lie
    # almost in the span of the basis.
    vectors = vectors - coordinates @ basis
    vectors -= (vectors @ basis.T) @ basis
    directions, triangle, _ = scipy.linalg.qr(vectors.T, mode="economic", pivoting=True)
    n_new = int(np.count_nonzero(np.abs(np.diag(triangle)) > _ROUNDING))
    directions = directions[:, :n_new].T
    # Normalizing a short remainder magnifies its rounding error, so orthogonalize once more.
    directions = directions - (directions @ basis.T) @ basis
    return np.ascontiguousarray(directions / np.linalg.norm(directions, axis=1, keepdims=True))
