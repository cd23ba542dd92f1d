"""Conversion, selection, products and sums for dense, sparse and categorical blocks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol, Self, TypeAlias, TypeVar

import numpy as np
import scipy.sparse
from numpy.typing import DTypeLike, NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.categorical import CategoricalBlock, coded_row_nbytes, expand_codes
from dask_dml._math.matrix.coded_rows import CodedRows
from dask_dml._math.matrix.csr_rows import CsrRows
from dask_dml._math.matrix.moments import column_moments
from dask_dml._math.matrix.products import GRAM_COLUMNS, product
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.lazy_import import get_imported_class
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

BlockMatrix: TypeAlias = (
    NDArray[np.generic] | scipy.sparse.csr_array | scipy.sparse.csr_matrix | CategoricalBlock
)
# A CSR array or matrix. The type is `Any` because the two have no common base class that declares
# ``data`` and ``indices``.
Csr = Any

# Losses are summed in sub-blocks of this many rows, or fewer if there are several outputs. Much
# smaller ones would be slow, since the overhead of each call costs as much as a few hundred rows.
SUBBLOCK_ROWS = 16384
_MIN_SUBBLOCK_ROWS = 256
# Temporary copies of rows are limited to this size, so that they stay in the CPU cache.
_SCRATCH_BYTES = 2 * 1024 * 1024
_MIN_SCRATCH_ROWS = 256


def matrix_nbytes(X: Any) -> int:
    """Return the size of a block in bytes. SciPy's sparse matrices have no ``nbytes`` attribute."""
    is_sparse = scipy.sparse.issparse(X)
    parts = (X.data, X.indices, X.indptr) if is_sparse else (X,)
    return sum(int(part.nbytes) for part in parts)


def is_memory_mapped(X: object) -> bool:
    """Whether a matrix is a memory map, or a view of one."""
    while isinstance(X, np.ndarray) and not isinstance(X, np.memmap):
        X = X.base
    return isinstance(X, np.memmap)


def max_row_nbytes(X: BlockMatrix) -> int:
    """Return the maximum bytes that the values of one row can take, given X's format and width.

    A sparse row is counted as if it were dense.
    """
    if isinstance(X, CategoricalBlock):
        return coded_row_nbytes(X.dtype, X.numbers.shape[1], len(X.sizes))
    return int(X.dtype.itemsize * X.shape[1])


def longest_row(X: BlockMatrix) -> int:
    """Return the maximum number of stored values per row, or 0 for a dense block."""
    if isinstance(X, np.ndarray):
        return 0
    if isinstance(X, CategoricalBlock):
        return int(X.numbers.shape[1] + X.codes.shape[1])
    return int(row_counts(X.tocsr()).max(initial=0))


def stack_rows(blocks: Sequence[Any]) -> Any:
    """Stack matrices of the same format vertically, preserving that format."""
    if isinstance(blocks[0], CategoricalBlock):
        numbers = np.concatenate([block.numbers for block in blocks])
        codes = np.concatenate([block.codes for block in blocks])
        return CategoricalBlock(numbers, codes, blocks[0].sizes)
    if scipy.sparse.issparse(blocks[0]):
        return scipy.sparse.vstack(blocks, format="csr")
    if isinstance(blocks[0], get_imported_class("pandas.api.extensions", "ExtensionArray")):
        import pandas as pd  # NumPy would lose the dtype, and round long integers.

        return pd.concat(map(pd.Series, blocks)).array
    return np.concatenate(blocks)


def stack_columns(blocks: Sequence[Any]) -> Any:
    """Put dense or categorical matrices side by side, with all codes after all numbers."""
    coded = [block for block in blocks if isinstance(block, CategoricalBlock)]
    if not coded:
        return np.hstack(blocks) if len(blocks) > 1 else blocks[0]
    numbers = np.hstack([getattr(block, "numbers", block) for block in blocks])
    sizes = tuple(size for block in coded for size in block.sizes)
    codes = np.hstack([block.codes for block in coded])
    # The kernels need C-contiguous arrays, and the values of a DataFrame are in Fortran order.
    return CategoricalBlock(np.ascontiguousarray(numbers), np.ascontiguousarray(codes), sizes)


def stack_mixed_rows(parts: Sequence[BlockMatrix]) -> Any:
    """Stack matrices vertically. The result is sparse if any of them is sparse."""
    is_dense = all(isinstance(part, np.ndarray) for part in parts)
    return stack_rows(parts if is_dense else [as_csr(part) for part in parts])


def take_rows(X: BlockMatrix, indices: NDArray[np.intp]) -> BlockMatrix:
    """Select rows by index."""
    if not isinstance(X, np.ndarray):
        return X[indices]
    # numpy.take is faster than indexing, but would copy all of an unaligned or strided X first.
    if X.flags.aligned and X.flags.c_contiguous:
        return np.take(X, indices, axis=0)
    return np.ascontiguousarray(X[indices])


def take_columns(X: BlockMatrix, columns: NDArray[np.intp]) -> BlockMatrix:
    """Select columns by index. The indices must be in ascending order."""
    if isinstance(X, CategoricalBlock):
        return X.take_columns(columns)
    if not isinstance(X, np.ndarray):
        return X[:, columns]
    # numpy.take copies unaligned arrays first. Working in small batches keeps that copy in cache.
    chosen = np.empty((len(X), len(columns)), X.dtype)
    batch_rows = scratch_rows(X.shape[1])
    for part in batch_slices(len(X), batch_rows):
        # With the default mode, NumPy would write to a buffer first. No index is clipped.
        np.take(X[part], columns, axis=1, out=chosen[part], mode="clip")
    return chosen


def is_csr(values: object) -> bool:
    """Return whether `values` is a CSR array or matrix."""
    return isinstance(values, scipy.sparse.csr_array | scipy.sparse.csr_matrix)


def as_csr(values: Any, dtype: DTypeLike | None = None) -> Csr:
    """Convert a block to canonical CSR format, with sorted indices and no duplicates.

    If `dtype` is not given, float32 is preserved and all other dtypes are converted to float64.
    """
    values = expand_codes(values)
    if dtype is None:
        dtype = np.float32 if values.dtype == np.float32 else np.float64
    rows = values
    if not is_csr(values):
        rows = scipy.sparse.csr_array(values, dtype=dtype)
    elif not isinstance(values, scipy.sparse.csr_array) or values.dtype != dtype:
        # SciPy's `astype` would sort, and more slowly.
        data = values.data.astype(dtype, copy=False)
        rows = scipy.sparse.csr_array((data, values.indices, values.indptr), values.shape)
    return rows if rows.has_canonical_format else _canonicalize(rows)


def _canonicalize(X: Csr) -> Csr:
    """Return a copy with sorted indices and no duplicates."""
    check_structure(X)  # SciPy would follow invalid row pointers, and crash.
    order = np.empty(len(X.indices), np.int64)
    # The order depends only on the indices, so the values may have any dtype.
    structure = replace(CsrRows.of(X), data=np.empty(len(order), np.float32))
    kernels.order_stored_values(structure, order)
    order = order[: X.indptr[-1]]
    arrays = X.data.take(order), X.indices.take(order), X.indptr.copy()
    rows = scipy.sparse.csr_array(arrays, X.shape)
    rows.sum_duplicates()
    return rows


def as_dense(values: Any) -> Any:
    """Convert a sparse or categorical block to an array, and return any other input unchanged."""
    return values.toarray() if hasattr(values, "toarray") else values


def csr_rows(X: Csr, start: int, stop: int) -> Csr:
    """Return the rows from `start` to `stop` as a view that shares its values with X."""
    first_value = X.indptr[start]
    stop_value = X.indptr[stop]
    rows = type(X)((stop - start, X.shape[1]), dtype=X.dtype)
    # We assign the attributes directly, because the constructor copies small views of large arrays.
    rows.data = X.data[first_value:stop_value]
    rows.indices = X.indices[first_value:stop_value]
    rows.indptr = X.indptr[start : stop + 1] - first_value
    rows.has_canonical_format = X.has_canonical_format
    return rows


def row_counts(X: Csr) -> NDArray[np.int64]:
    """Return the number of stored values in each row, shape (n,)."""
    return np.asarray(np.diff(X.indptr), dtype=np.int64)


def empty_csr(n_columns: int, dtype: np.dtype[Any]) -> Csr:
    """Return a CSR array with zero rows, for use as the ``meta`` of a dask array of CSR blocks."""
    return scipy.sparse.csr_array((0, n_columns), dtype=dtype)


def check_structure(X: BlockMatrix, name: str = "X") -> None:
    """Raise a `DataError` if a sparse or categorical block has invalid indices."""
    if not isinstance(X, np.ndarray) and (defect := describe_defect(X)):
        form = "matrix of categories" if isinstance(X, CategoricalBlock) else "CSR matrix"
        raise DataError(
            f"{name} is not a valid {form}: it has {defect}. Rebuild it from its source"
        )


def describe_defect(X: Any) -> str:
    """Check a sparse or categorical block for indices or codes that are out of bounds.

    Returns a description of the problem, or "" if there is none.
    """
    if isinstance(X, CategoricalBlock):
        return X.describe_defect()
    if X.format != "csr":
        return ""
    n_rows, n_columns = X.shape
    indptr = X.indptr
    n_stored = min(len(X.data), len(X.indices))
    if len(indptr) != n_rows + 1 or indptr[0] != 0 or indptr[-1] > n_stored:
        return f"row pointers from {indptr[0]} to {indptr[-1]} for {len(X.data)} values"
    if np.any(indptr[1:] < indptr[:-1]):
        return "row pointers that decrease"
    used = X.indices[: indptr[-1]]
    if len(used) and (used.min() < 0 or used.max() >= n_columns):
        return f"column indices from {used.min()} to {used.max()}, expected 0 to {n_columns - 1}"
    return ""


@dataclass(frozen=True, eq=False)
class ColumnBlocks:
    """A matrix that is split by columns into blocks of shape (n, p_c), ordered left to right."""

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


# -- sums and scores ------------------------------------------------------------------------------


class ColumnSums(NamedTuple):
    """Each column's weighted sum, weighted sum of squares, minimum and maximum; shape (p,)."""

    sums: Array
    squares: Array
    minimum: Array
    maximum: Array


def sum_columns(X: BlockMatrix, weight: Array | None) -> ColumnSums:
    """Compute each column's weighted sum, sum of squares, minimum and maximum in one pass.

    For sparse data, the minimum and maximum take the implicit zeros into account.
    """
    if isinstance(X, np.ndarray):
        return ColumnSums(*column_moments(X, weight))

    # Sparse and categorical blocks sum their stored values, and then account for the zeros.
    n_rows, n_columns = X.shape
    moments = np.zeros((4, n_columns))
    result = ColumnSums(*moments)  # views of its rows
    result.minimum[:] = np.inf
    result.maximum[:] = -np.inf
    n_stored = np.zeros(n_columns, np.int64)
    for row_slice, part in iterate_parts(implicit_rows(X), SUBBLOCK_ROWS):
        part.add_moments(np.empty(0) if weight is None else weight[row_slice], moments, n_stored)
    has_zeros = n_stored < n_rows
    np.minimum(result.minimum, 0.0, out=result.minimum, where=has_zeros)
    np.maximum(result.maximum, 0.0, out=result.maximum, where=has_zeros)
    return result


class ImplicitRows(Protocol):
    """A sparse or categorical matrix with compiled kernels that sum over its stored values.

    The block is never densified, so the cost is proportional to the number of stored values. Every
    sum has a fixed order.

    Centering would destroy sparsity, so the sums are corrected afterwards instead. With a center c,
    coefficients w and residuals r, the raw predictions are ``x w - c w`` and the gradients are
    ``sum r x - c sum r``. The Gram matrix is corrected by outer products with c.

    This loses precision only if a column's mean is large relative to its standard deviation. In a
    column of m rows with at least one zero, the mean is at most ``sqrt(m)`` times the standard
    deviation. Columns without zeros have no such bound, so their values are centered one by one.

    The methods accumulate into arrays that the caller provides. `shift` is subtracted from the
    stored values; it has shape (p,), or (0,) for no shift.
    """

    @property
    def shape(self) -> tuple[int, int]: ...

    def __getitem__(self, rows: slice) -> Self:
        """Return consecutive rows, without a copy."""

    def detect_full_columns(self) -> NDArray[np.bool_]:
        """Return a mask of the columns that have a stored value in every row."""

    def put_scores(self, shift: Array, coef: Array, constant: Array, scores: Array) -> None:
        """Write the raw predictions ``X @ coef + constant`` into `scores`.

        The shapes are (p, K) for `coef`, (K,) for `constant` and (n, K) for `scores`.
        """

    def add_gradient(self, shift: Array, residuals: Array, gradient: Array) -> None:
        """Add ``X.T @ residuals`` to `gradient`.

        `residuals` has shape (n, K). `gradient` has shape (p + 1, K), with the intercept in the
        last row.
        """

    def start_gram(self) -> Array:
        """Return a zero-filled accumulator for `add_gram`."""

    def add_gram(self, shift: Array, hessians: Array, sums: Array) -> None:
        """Add the outer products of the rows, weighted by `hessians` (n,), to the accumulator."""

    def finish_gram(self, sums: Array, shift: Array, center: Array) -> Array:
        """Return the Gram matrix of the centered columns and a column of ones, (p + 1, p + 1).

        The columns are centered by ``shift + center`` in total. `add_gram` has already subtracted
        `shift` while accumulating `sums`, and this method subtracts `center`. It may overwrite
        `sums`.
        """

    def add_moments(self, weight: Array, moments: Array, count: NDArray[np.int64]) -> None:
        """Update per-column statistics with the stored values of these rows.

        `count` accumulates the number of stored values in each column. The four rows of `moments`,
        shape (4, p), accumulate the sum, sum of squares, minimum and maximum. `weight` has shape
        (n,), or (0,) if the rows are unweighted.
        """


RowsT = TypeVar("RowsT", bound=ImplicitRows)


def implicit_rows(X: BlockMatrix) -> ImplicitRows:
    """Wrap a sparse or categorical block in the matching implementation of `ImplicitRows`."""
    if isinstance(X, CategoricalBlock):
        return CodedRows(X.numbers, X.codes, X.sizes)
    return CsrRows.of(as_csr(X))


def iterate_parts(rows: RowsT, n_rows: int) -> Iterator[tuple[slice, RowsT]]:
    """Split a matrix into batches of at most `n_rows` rows, and yield (row slice, batch) pairs."""
    for row_slice in batch_slices(rows.shape[0], n_rows):
        yield row_slice, rows[row_slice]


def subblock_rows(n_outputs: int) -> int:
    """Return how many rows to process at a time when evaluating a loss with this many outputs."""
    return max(SUBBLOCK_ROWS // n_outputs, _MIN_SUBBLOCK_ROWS)


def split_center(rows: ImplicitRows, center: Array) -> tuple[Array, Array]:
    """Decide which columns are centered value by value, and which by correcting their sums.

    Returns two vectors, ``(shift, implicit)``, that add up to ``center``:

    - ``shift`` is nonzero only for columns that store a value in every row, and is subtracted from
      those values. It is empty if there is nothing to subtract.
    - ``implicit`` covers the other columns, and is used to correct the sums afterwards.
    """
    if not np.any(center):
        return np.empty(0), np.zeros_like(center)
    is_shifted = rows.detect_full_columns() & (center != 0.0)
    if not is_shifted.any():
        return np.empty(0), center
    return np.where(is_shifted, center, 0.0), np.where(is_shifted, 0.0, center)


def score_parts(
    rows: RowsT, theta: Array, shift: Array, center: Array
) -> Iterator[tuple[slice, RowsT, Array]]:
    """Yield (row slice, rows, raw predictions) for each batch of sparse or categorical rows.

    Each row of ``theta`` is a linear model of the centered columns, with an optional intercept
    last. The centering has two parts: ``shift`` is subtracted from the stored values, and
    ``center`` is folded into the intercept. Each batch overwrites the predictions of the one
    before.
    """
    n_columns = rows.shape[1]
    coef = np.ascontiguousarray(theta[:, :n_columns].T)
    intercept = theta[:, n_columns:].sum(axis=1)  # 0 if theta has no column for it
    constant = intercept - (theta[:, :n_columns] * center).sum(axis=1)
    scores = np.empty((subblock_rows(len(theta)), len(theta)))
    for row_slice, part in iterate_parts(rows, len(scores)):
        part_scores = scores[: row_slice.stop - row_slice.start]
        part.put_scores(shift, coef, constant, part_scores)
        yield row_slice, part, part_scores


def scratch_rows(n_terms: int) -> int:
    """Return how many rows of `n_terms` float64 values to copy at a time, to stay in the cache.

    The result is a power of two.
    """
    rows = _SCRATCH_BYTES // (8 * max(n_terms, 1))
    floor_log2 = max(rows.bit_length() - 1, 0)
    return max(_MIN_SCRATCH_ROWS, 1 << floor_log2)


def design_blocks(
    X: BlockMatrix, n_terms: int, center: Array | None
) -> Iterator[tuple[slice, Array]]:
    """Yield sub-blocks of the design matrix: the centered columns and an optional column of ones.

    Each sub-block comes after its row slice. It is a float64 array of shape (m, n_terms), where
    `n_terms` is p, or p + 1 to append the column of ones. All sub-blocks use the same buffer, so
    the caller may modify one but must not keep it.
    """
    n_rows, n_columns = X.shape
    batch_rows = scratch_rows(n_terms)
    scratch = np.empty((min(batch_rows, n_rows), n_terms))
    shift = center if center is not None and np.any(center) else None
    for span in batch_slices(n_rows, batch_rows):
        values = X[span]
        design = scratch[: values.shape[0]]
        design[:, :n_columns] = as_dense(values)
        design[:, n_columns:] = 1.0
        if shift is not None:
            design[:, :n_columns] -= shift
        yield span, design


def score_blocks(X: BlockMatrix, theta: Array, center: Array) -> Iterator[tuple[slice, Array]]:
    """Compute the raw predictions of M linear models, one batch of rows at a time.

    `theta` has shape (M, q) and holds the coefficients of the centered columns, followed by the
    intercept if there is one. For each batch of m rows, this yields its row slice and its raw
    predictions of shape (m, M). The next iteration may overwrite the predictions.
    """
    if not isinstance(X, np.ndarray):
        rows = implicit_rows(X)
        shift, implicit_center = split_center(rows, center)
        for row_slice, _, scores in score_parts(rows, theta, shift, implicit_center):
            yield row_slice, scores
        return
    coef = np.ascontiguousarray(theta.T)
    for span, design in design_blocks(X, len(coef), center):
        yield span, multiply_rows(design, coef)


def project_centered(
    X: BlockMatrix, vectors: Array, mean: Array, dtype: DTypeLike = np.float64
) -> Array:
    """Return ``(X - mean) @ vectors.T``, by collecting the batches of `score_blocks`."""
    projected = np.empty((X.shape[0], len(vectors)), dtype)
    for span, scores in score_blocks(X, vectors, mean):
        projected[span] = scores
    return projected


def multiply_rows(rows: Array, matrix: Array) -> Array:
    """Compute ``rows @ matrix``, with BLAS for wide inputs and our own kernel for narrow ones."""
    # The limit allows one extra column for the intercept.
    if rows.shape[1] > GRAM_COLUMNS + 1:
        return np.asarray(rows @ matrix)
    return product(rows, matrix)
