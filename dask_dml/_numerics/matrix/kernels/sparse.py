"""Kernels for sums over the stored values of a CSR matrix.

Column indices are cast to unsigned integers, which spares numba's check for negative indices.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._kernels import MAXIMUM, MINIMUM, SUM, SUM_SQUARES
from dask_dml._numerics.matrix.kernels.jit import (
    FLOATS,
    INTEGERS,
    KernelFamily,
    lazy_jit_variants,
    read_only,
    writable,
)
from dask_dml._numerics.matrix.products import complete_gram
from dask_dml._utils.typing import Array


@dataclass(frozen=True, slots=True)
class CsrRows:
    """Rows in canonical CSR format. The methods are documented in `ImplicitRows`."""

    data: NDArray[Any]  # float32 or float64
    indices: NDArray[Any]
    indptr: NDArray[Any]
    n_columns: int

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.indptr) - 1, self.n_columns

    def __getitem__(self, rows: slice) -> Self:
        return replace(self, indptr=self.indptr[rows.start : rows.stop + 1])

    def detect_full_columns(self) -> NDArray[np.bool_]:
        count = np.zeros(self.n_columns, dtype=np.int64)
        self._run(count_rows, count)
        return np.asarray(count == self.shape[0])

    def put_scores(self, shift: Array, coef: Array, constant: Array, scores: Array) -> None:
        self._run(_put_scores, shift, coef, constant, scores)

    def add_gradient(self, shift: Array, residuals: Array, gradient: Array) -> None:
        self._run(_add_gradient, shift, residuals, gradient)

    def start_gram(self) -> Array:
        """Return a (p + 1, p + 1) array of zeros for `add_gram` to accumulate into."""
        return np.zeros((self.n_columns + 1, self.n_columns + 1))

    def add_gram(self, shift: Array, hessians: Array, sums: Array) -> None:
        self._run(_add_gram, shift, hessians, sums)

    def finish_gram(self, sums: Array, shift: Array, center: Array) -> Array:
        return complete_gram(sums, center)

    def add_moments(self, weight: Array, moments: Array, count: NDArray[np.int64]) -> None:
        self._run(add_moments, weight, moments, count)

    def _run(self, family: KernelFamily[...], *arguments: NDArray[Any]) -> None:
        """Call a kernel with the three CSR arrays, and then ``arguments``."""
        kernel = family.variant(self.data.dtype, self.indices.dtype)
        kernel(self.data, self.indices, self.indptr, *arguments)


def csr_kernel(*other_types: Any) -> Callable[[Callable[..., None]], KernelFamily[...]]:
    """Declare a kernel whose first arguments are ``data``, ``indices`` and ``indptr``.

    Its variants are chosen by the dtypes of ``data`` and ``indices``.
    """

    def get_types(
        value_dtype: np.dtype[np.floating], index_dtype: np.dtype[np.integer]
    ) -> tuple[Any, ...]:
        indices = read_only(1, index_dtype)
        return read_only(1, value_dtype), indices, indices, *other_types

    return lazy_jit_variants(get_types, FLOATS, INTEGERS)


@csr_kernel(read_only(1), read_only(2), read_only(1), writable(2))
def _put_scores(
    data: NDArray[np.floating],
    indices: NDArray[np.integer],
    indptr: NDArray[np.integer],
    shift: Array,
    coef: Array,
    constant: Array,
    scores: Array,
) -> None:
    """Write ``X @ coef + constant`` into ``scores``, given the CSR arrays of X.

    ``shift`` is first subtracted from the stored values, unless it is empty.
    """
    n_rows, n_outputs = scores.shape
    is_shifted = len(shift) > 0
    for i in range(n_rows):
        first = indptr[i]
        stop = indptr[i + 1]
        if n_outputs == 1:
            # A single sum can stay in a register.
            score = 0.0
            for at in range(first, stop):
                j = np.uint64(indices[at])
                x = np.float64(data[at])
                if is_shifted:
                    x -= shift[j]
                score += x * coef[j, 0]
            scores[i, 0] = score + constant[0]
            continue
        scores[i] = 0.0
        for at in range(first, stop):
            j = np.uint64(indices[at])
            x = np.float64(data[at])
            if is_shifted:
                x -= shift[j]
            for k in range(n_outputs):
                scores[i, k] += x * coef[j, k]
        for k in range(n_outputs):
            scores[i, k] += constant[k]


@csr_kernel(read_only(1), read_only(2), writable(2))
def _add_gradient(
    data: NDArray[np.floating],
    indices: NDArray[np.integer],
    indptr: NDArray[np.integer],
    shift: Array,
    residuals: Array,
    gradient: Array,
) -> None:
    """Add ``X.T @ residuals`` to ``gradient``, whose last row belongs to the intercept.

    ``shift`` is first subtracted from the stored values, unless it is empty.
    """
    n_rows, n_outputs = residuals.shape
    intercept = len(gradient) - 1
    is_shifted = len(shift) > 0
    for i in range(n_rows):
        residual = residuals[i]
        for at in range(indptr[i], indptr[i + 1]):
            j = np.uint64(indices[at])
            x = np.float64(data[at])
            if is_shifted:
                x -= shift[j]
            if n_outputs == 1:  # Setting up the loop would take longer than its one step.
                gradient[j, 0] += residual[0] * x
                continue
            for k in range(n_outputs):
                gradient[j, k] += residual[k] * x
        for k in range(n_outputs):
            gradient[intercept, k] += residual[k]


@csr_kernel(read_only(1), read_only(1), writable(2))
def _add_gram(
    data: NDArray[np.floating],
    indices: NDArray[np.integer],
    indptr: NDArray[np.integer],
    shift: Array,
    hessians: Array,
    gram: Array,
) -> None:
    """Add the weighted outer products of the rows to the upper triangle of a Gram matrix.

    Column indices are sorted and the column of ones is last, so no write falls below the diagonal.
    ``shift`` is first subtracted from the stored values, unless it is empty.
    """
    intercept = len(gram) - 1
    is_shifted = len(shift) > 0
    for i in range(len(hessians)):
        hessian = hessians[i]
        first = indptr[i]
        stop = indptr[i + 1]
        for at in range(first, stop):
            a = np.uint64(indices[at])
            x = np.float64(data[at])
            if is_shifted:
                x -= shift[a]
            scaled = hessian * x
            gram_row = gram[a]
            for other in range(at, stop):
                b = np.uint64(indices[other])
                y = np.float64(data[other])
                if is_shifted:
                    y -= shift[b]
                gram_row[b] += scaled * y
            gram_row[intercept] += scaled
        gram[intercept, intercept] += hessian


@csr_kernel(writable(1, types.int64))
def count_rows(
    data: NDArray[np.floating],
    indices: NDArray[np.integer],
    indptr: NDArray[np.integer],
    count: NDArray[np.int64],
) -> None:
    """For each column, count how many leading rows all store a value in it.

    The count equals the number of rows only if the column has a value in every row. The loop stops
    early once every column has been missing from some row.
    """
    for i in range(len(indptr) - 1):
        n_full_columns = 0
        for at in range(indptr[i], indptr[i + 1]):
            j = np.uint64(indices[at])
            if count[j] == i:
                count[j] = i + 1
                n_full_columns += 1
        if n_full_columns == 0:
            return


@csr_kernel(read_only(1), writable(2), writable(1, types.int64))
def add_moments(
    data: NDArray[np.floating],
    indices: NDArray[np.integer],
    indptr: NDArray[np.integer],
    weight: Array,
    moments: Array,
    count: NDArray[np.int64],
) -> None:
    """Update each column's ``moments`` and ``count`` with its stored values.

    An empty ``weight`` means all ones. Implicit zeros are left to the caller.
    """
    is_weighted = len(weight) > 0
    for i in range(len(indptr) - 1):
        w = weight[i] if is_weighted else 1.0
        for at in range(indptr[i], indptr[i + 1]):
            j = np.uint64(indices[at])
            x = np.float64(data[at])
            moments[SUM, j] += w * x
            moments[SUM_SQUARES, j] += w * (x * x)
            moments[MINIMUM, j] = min(moments[MINIMUM, j], x)
            moments[MAXIMUM, j] = max(moments[MAXIMUM, j], x)
            count[j] += 1
