"""A block's rows in whatever form they are stored: converted, selected, scored and summed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Protocol, Self, TypeAlias, TypeVar

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._utils.typing import Array

BlockMatrix: TypeAlias = (
    NDArray[np.generic] | scipy.sparse.csr_array | scipy.sparse.csr_matrix | CategoricalBlock
)
Csr = Any  # scipy's sparse arrays and matrices share no base class with data and indices

# Rows whose losses are summed together; with several outputs, fewer. The calls for a sub-block take
# as long as some hundred rows.
SUBBLOCK_ROWS = 16384
# Size of copies that stay in a processor's cache.
_SCRATCH_BYTES = 2 * 1024 * 1024
_MIN_SCRATCH_ROWS = 256


def matrix_nbytes(X: Any) -> int:
    """Count the bytes of a block; scipy's sparse matrices do not tell."""
    is_sparse = scipy.sparse.issparse(X)
    parts = (X.data, X.indices, X.indptr) if is_sparse else (X,)
    return sum(int(part.nbytes) for part in parts)


def longest_row(X: Any) -> int:
    """Return the largest number of values that a row stores; 0 for dense rows."""
    if isinstance(X, np.ndarray):
        return 0
    if isinstance(X, CategoricalBlock):
        return int(X.numbers.shape[1] + X.codes.shape[1])
    return int(row_counts(X.tocsr()).max(initial=0))


def stack_rows(blocks: Sequence[Any]) -> Any:
    """Stack matrices of one form, which stays what it is."""
    if isinstance(blocks[0], CategoricalBlock):
        numbers, codes = ([getattr(X, name) for X in blocks] for name in ("numbers", "codes"))
        return CategoricalBlock(np.concatenate(numbers), np.concatenate(codes), blocks[0].sizes)
    if scipy.sparse.issparse(blocks[0]):
        return scipy.sparse.vstack(blocks, format="csr")
    return np.concatenate(blocks)


def take_rows(X: BlockMatrix, numbers: NDArray[np.intp]) -> BlockMatrix:
    """Select rows by number."""
    # numpy.take is faster than indexing, except that it copies unaligned arrays first.
    if isinstance(X, np.ndarray) and X.flags.aligned:
        return np.take(X, numbers, axis=0)
    return X[numbers]


def take_columns(X: BlockMatrix, columns: NDArray[np.intp]) -> BlockMatrix:
    """Select columns by ascending number."""
    if isinstance(X, CategoricalBlock):
        return X.take_columns(columns)
    if not isinstance(X, np.ndarray):
        return X[:, columns]
    # numpy.take copies unaligned arrays first: a few rows at a time, the copies stay in cache.
    chosen = np.empty((len(X), len(columns)), X.dtype)
    rows = scratch_rows(X.shape[1])
    for start in range(0, len(X), rows):
        part = slice(start, start + rows)
        np.take(X[part], columns, axis=1, out=chosen[part], mode="clip")
    return chosen


def is_csr(values: Any) -> bool:
    """Whether values are a CSR array or matrix."""
    return isinstance(values, scipy.sparse.csr_array | scipy.sparse.csr_matrix)


def as_csr(values: Any, dtype: Any = None) -> Csr:
    """Convert a sparse matrix to canonical CSR: columns sorted, none twice in a row.

    Without a `dtype`, values become float64, unless they are float32.
    """
    dtype = dtype or (np.float32 if values.dtype == np.float32 else np.float64)
    is_ready = isinstance(values, scipy.sparse.csr_array) and values.dtype == dtype
    rows = values if is_ready else scipy.sparse.csr_array(values, dtype=dtype)
    if not rows.has_canonical_format:
        rows = rows.copy()
        rows.sum_duplicates()
    return rows


def csr_rows(X: Csr, start: int, stop: int) -> Csr:
    """Return a slice of the rows that shares its values with X."""
    first, last = X.indptr[start], X.indptr[stop]
    rows = type(X)((stop - start, X.shape[1]), dtype=X.dtype)
    # Set as attributes, since the constructor copies arrays that are small parts of larger ones.
    rows.data, rows.indices = X.data[first:last], X.indices[first:last]
    rows.indptr = X.indptr[start : stop + 1] - first
    rows.has_canonical_format = X.has_canonical_format
    return rows


def row_counts(X: Csr) -> NDArray[np.int64]:
    """Return the number of stored values in each row, shape (n,)."""
    return np.asarray(np.diff(X.indptr), dtype=np.int64)


def empty_csr(n_columns: int, dtype: np.dtype[Any]) -> Csr:
    """Return a CSR array without rows, the ``meta`` of dask arrays with CSR blocks."""
    return scipy.sparse.csr_array((0, n_columns), dtype=dtype)


def find_defect(X: Any) -> str:
    """Describe indices or codes by which compiled sums would leave their arrays; "" if valid."""
    if isinstance(X, CategoricalBlock):
        return X.find_defect()
    if X.format != "csr":
        return ""
    (n_rows, n_columns), indptr = X.shape, X.indptr
    if len(indptr) != n_rows + 1 or indptr[0] != 0 or indptr[-1] > min(len(X.data), len(X.indices)):
        return f"row pointers from {indptr[0]} to {indptr[-1]} for {len(X.data)} values"
    if np.any(indptr[1:] < indptr[:-1]):
        return "row pointers that decrease"
    used = X.indices[: indptr[-1]]
    if len(used) and not (used.min() >= 0 and used.max() < n_columns):
        return f"column numbers from {used.min()} to {used.max()}, where 0 to {n_columns - 1} are"
    return ""


@dataclass(frozen=True, eq=False)
class ColumnBlocks:
    """Rows whose columns are split into blocks of shape (n, p_c), from left to right."""

    blocks: tuple[BlockMatrix, ...]

    ndim = 2

    @property
    def shape(self) -> tuple[int, int]:
        return self.blocks[0].shape[0], sum(block.shape[1] for block in self.blocks)

    @property
    def nbytes(self) -> int:
        return sum(matrix_nbytes(block) for block in self.blocks)

    def __getitem__(self, rows: Any) -> Self:
        return type(self)(tuple(block[rows] for block in self.blocks))


def column_edges(widths: Sequence[int]) -> tuple[int, ...]:
    """First columns of blocks with these widths, and the end of the last block."""
    return (0, *accumulate(widths))


# -- sums and scores ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ColumnMoments:
    """Weighted sums of columns and of their squares, and least and largest values; shape (p,)."""

    moment1: Array
    moment2: Array
    lower: Array
    upper: Array

    def __add__(self, other: Self) -> Self:
        return type(self)(
            self.moment1 + other.moment1,
            self.moment2 + other.moment2,
            np.minimum(self.lower, other.lower),
            np.maximum(self.upper, other.upper),
        )

    @property
    def nbytes(self) -> int:
        return 4 * self.moment1.nbytes


def compute_moments(X: BlockMatrix, weight: Array | None) -> ColumnMoments:
    """Compute moments of the columns, zeros included."""
    if isinstance(X, np.ndarray):
        from dask_dml._matrix.kernels.moments import column_moments

        return ColumnMoments(*column_moments(X, weight))
    n_rows, n_columns = X.shape
    moments, count = np.zeros((4, n_columns)), np.zeros(n_columns, np.int64)
    moments[2], moments[3] = np.inf, -np.inf
    for own, part in iterate_parts(implicit_rows(X), SUBBLOCK_ROWS):
        part.add_moments(np.empty(0) if weight is None else weight[own], moments, count)
    has_zeros = count < n_rows
    np.minimum(moments[2], 0.0, out=moments[2], where=has_zeros)
    np.maximum(moments[3], 0.0, out=moments[3], where=has_zeros)
    return ColumnMoments(*moments)


class ImplicitRows(Protocol):
    """Sparse rows, or rows with categories, with compiled sums over their stored values.

    A block never becomes dense: only stored values take time. The score of a row is summed in the
    order of its columns, with the intercept last, and other sums in row order.

    Centring is implicit as well. With columns ``x - c``, scores are ``x w - c w``, gradients are
    ``sum r x - c sum r``, and the Gram matrix is corrected by outer products of c. This loses
    digits only for a column whose mean is large relative to its spread. With m rows and at least
    one zero, the mean is at most ``sqrt(m)`` times the spread. Columns without zeros are centred
    value by value.

    Sums are added to arrays of the caller. `shift` is subtracted from stored values; it has shape
    (p,), or (0,) for none.
    """

    @property
    def shape(self) -> tuple[int, int]: ...

    def __getitem__(self, rows: slice) -> Self:
        """Return consecutive rows, without a copy."""

    def find_full_columns(self) -> NDArray[np.bool_]:
        """Mark the columns with a stored value in every row."""

    def put_scores(self, shift: Array, coef: Array, constant: Array, scores: Array) -> None:
        """Write scores (n, K) for coef (p, K) and constant (K,)."""

    def add_gradient(self, shift: Array, residuals: Array, gradient: Array) -> None:
        """Add residuals (n, K) times rows to a gradient (p + 1, K), whose last row is for ones."""

    def start_gram(self) -> Array:
        """Return zeros, to which `add_gram` adds."""

    def add_gram(self, shift: Array, curvatures: Array, sums: Array) -> None:
        """Add the sums of a Gram matrix of rows with weights (n,)."""

    def finish_gram(self, sums: Array, shift: Array, center: Array) -> Array:
        """Return the Gram matrix of centred columns and a column of ones, shape (p + 1, p + 1).

        The sums, which are overwritten, have the values less the shift. `center` is what is left
        to subtract.
        """

    def add_moments(self, weight: Array, moments: Array, count: NDArray[np.int64]) -> None:
        """Add stored values to the fields of `ColumnMoments`, shape (4, p), and count them.

        The weight has shape (n,), or (0,) for none.
        """


Rows = TypeVar("Rows", bound=ImplicitRows)


def implicit_rows(X: Any) -> ImplicitRows:
    """Wrap sparse rows or rows with categories in their compiled sums."""
    if isinstance(X, CategoricalBlock):
        from dask_dml._matrix.kernels.codes import CodedRows

        return CodedRows(X.numbers, X.codes, X.sizes)
    from dask_dml._matrix.kernels.sparse import CsrRows

    rows = as_csr(X)
    return CsrRows(rows.data, rows.indices, rows.indptr, rows.shape[1])


def iterate_parts(rows: Rows, n_rows: int) -> Iterator[tuple[slice, Rows]]:
    """Yield up to `n_rows` rows at a time, and their place."""
    for start in range(0, rows.shape[0], n_rows):
        own = slice(start, min(start + n_rows, rows.shape[0]))
        yield own, rows[own]


def subblock_rows(n_outputs: int) -> int:
    """Number of rows whose losses are summed together, before sub-blocks are added."""
    return max(SUBBLOCK_ROWS // n_outputs, 256)


def split_center(rows: ImplicitRows, center: Array) -> tuple[Array, Array]:
    """Split a center: a shift for stored values, and a center to correct sums by afterwards."""
    if not np.any(center):
        return np.empty(0), np.zeros_like(center)
    full = rows.find_full_columns() & (center != 0.0)
    if not full.any():
        return np.empty(0), center
    return np.where(full, center, 0.0), np.where(full, 0.0, center)


def score_parts(
    rows: Rows, theta: Array, shift: Array, center: Array
) -> Iterator[tuple[slice, Rows, Array]]:
    """Yield sub-blocks of rows: their place, themselves and their scores; see `score_blocks`."""
    n_columns = rows.shape[1]
    coef = np.ascontiguousarray(theta[:, :n_columns].T)
    constant = theta[:, n_columns:].sum(axis=1) - (theta[:, :n_columns] * center).sum(axis=1)
    scores = np.empty((subblock_rows(len(theta)), len(theta)))
    for own, part in iterate_parts(rows, len(scores)):
        found = scores[: own.stop - own.start]
        part.put_scores(shift, coef, constant, found)
        yield own, part, found


def scratch_rows(n_terms: int) -> int:
    """Number of float64 rows that fit into the scratch memory, rounded down to a power of two."""
    rows = _SCRATCH_BYTES // (8 * max(n_terms, 1))
    return max(_MIN_SCRATCH_ROWS, 1 << max(rows.bit_length() - 1, 0))


def design_blocks(X: BlockMatrix, n_terms: int, center: Array | None) -> Iterator[Array]:
    """Yield sub-blocks of the design matrix: centred columns, and perhaps a column of ones.

    They are float64 of shape (m, n_terms), with `n_terms` either p, or p + 1 for the column of ones
    at the end. The caller may change them; the next sub-block overwrites the last.
    """
    n_rows, n_columns = X.shape
    rows = scratch_rows(n_terms)
    scratch = np.empty((min(rows, n_rows), n_terms))
    shift = center if center is not None and np.any(center) else None
    for start in range(0, n_rows, rows):
        stop = min(start + rows, n_rows)
        design = scratch[: stop - start]
        values = X[start:stop]
        design[:, :n_columns] = values.toarray() if hasattr(values, "toarray") else values
        design[:, n_columns:] = 1.0
        if shift is not None:
            design[:, :n_columns] -= shift
        yield design


def score_blocks(X: BlockMatrix, theta: Array, center: Array) -> Iterator[tuple[slice, Array]]:
    """Compute the scores of M models, on one sub-block of rows after the other.

    `theta` has shape (M, q): coefficients of centred columns, and the intercept last if there is
    one. Yields the place of each sub-block, and scores (m, M), which the next sub-block may
    overwrite.
    """
    if not isinstance(X, np.ndarray):
        rows = implicit_rows(X)
        for own, _, scores in score_parts(rows, theta, *split_center(rows, center)):
            yield own, scores
        return
    models, start = np.ascontiguousarray(theta.T), 0
    for design in design_blocks(X, len(models), center):
        yield slice(start, start + len(design)), multiply_rows(design, models)
        start += len(design)


def multiply_rows(rows: Array, matrix: Array) -> Array:
    """Compute ``rows @ matrix``; compiled up to the number of terms from which BLAS is faster."""
    from dask_dml._matrix.kernels.products import GRAM_COLUMNS, product

    # One more for the column of ones.
    if rows.shape[1] > GRAM_COLUMNS + 1:
        return np.asarray(rows @ matrix)
    return product(rows, matrix)
