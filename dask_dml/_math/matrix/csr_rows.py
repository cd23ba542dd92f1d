"""Sums over the stored values of a CSR matrix."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Self

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.products import complete_gram
from dask_dml._utils.typing import Array


@dataclass(frozen=True, slots=True)
class CsrRows:
    """Rows in canonical CSR format. The methods are documented in `ImplicitRows`."""

    data: NDArray[np.floating]  # float32 or float64
    indices: NDArray[np.integer]  # int32 or int64, like `indptr`
    indptr: NDArray[np.integer]
    n_columns: int

    @classmethod
    def of(cls, X: scipy.sparse.csr_array) -> Self:
        """Wrap the result of `as_csr`. SciPy allows strided arrays, which have to be copied."""
        index_dtype = np.promote_types(X.indices.dtype, X.indptr.dtype)
        return cls(
            data=np.ascontiguousarray(X.data),
            indices=np.ascontiguousarray(X.indices, index_dtype),
            indptr=np.ascontiguousarray(X.indptr, index_dtype),
            n_columns=X.shape[1],
        )

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.indptr) - 1, self.n_columns

    def __getitem__(self, rows: slice) -> Self:
        return replace(self, indptr=self.indptr[rows.start : rows.stop + 1])

    def detect_full_columns(self) -> NDArray[np.bool_]:
        count = np.zeros(self.n_columns, dtype=np.int64)
        kernels.count_leading_rows(self, count)
        return np.asarray(count == self.shape[0])

    def put_scores(self, shift: Array, coef: Array, constant: Array, scores: Array) -> None:
        kernels.put_csr_scores(self, shift, coef, constant, scores)

    def add_gradient(self, shift: Array, residuals: Array, gradient: Array) -> None:
        kernels.add_csr_gradient(self, shift, residuals, gradient)

    def start_gram(self) -> Array:
        """Return a (p + 1, p + 1) array of zeros for `add_gram` to accumulate into."""
        return np.zeros((self.n_columns + 1, self.n_columns + 1))

    def add_gram(self, shift: Array, hessians: Array, sums: Array) -> None:
        kernels.add_csr_gram(self, shift, hessians, sums)

    def finish_gram(self, sums: Array, shift: Array, center: Array) -> Array:
        return complete_gram(sums, center)

    def add_moments(self, weight: Array, moments: Array, count: NDArray[np.int64]) -> None:
        kernels.add_csr_moments(self, weight, moments, count)
