"""Rows of numbers and categories, stored without indicator columns."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._utils.typing import Array

NO_CATEGORY = -1
# Rows whose codes are compared together.
_BUNDLE = 64


@dataclass(frozen=True, eq=False)
class CategoricalBlock:
    """A matrix of numbers, followed by the one-hot columns of several categorical features.

    Each categorical feature is a group of columns. A row has a 1 in the column of its category and
    0 in the others; a row without a category has only zeros.
    """

    numbers: NDArray[Any]  # shape (n, m), float32 or float64
    codes: NDArray[np.int32]  # category of each row in each group, or ``NO_CATEGORY``, shape (n, c)
    sizes: tuple[int, ...]  # number of categories in each group

    ndim = 2

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.codes), self.numbers.shape[1] + sum(self.sizes)

    @property
    def dtype(self) -> np.dtype[Any]:
        return self.numbers.dtype

    @property
    def nbytes(self) -> int:
        return self.numbers.nbytes + self.codes.nbytes

    def __sizeof__(self) -> int:
        return self.nbytes

    def __len__(self) -> int:
        return len(self.codes)

    def __getitem__(self, key: Any) -> Any:
        rows, columns = key if isinstance(key, tuple) else (key, slice(None))
        if isinstance(rows, int | np.integer):
            return self[[rows]].toarray()[0, columns]
        block = self
        if not (isinstance(rows, slice) and rows == slice(None)):
            block = CategoricalBlock(self.numbers[rows], self.codes[rows], self.sizes)
        n_columns = self.shape[1]
        if isinstance(columns, slice) and columns.indices(n_columns) == (0, n_columns, 1):
            return block
        if columns == slice(0, 0):
            # Dask keeps such a part of a block, to know the type of an array's chunks.
            return CategoricalBlock(block.numbers[:, :0], block.codes[:, :0], ())
        return block.to_csr()[:, columns]

    def take_columns(self, columns: NDArray[np.intp]) -> CategoricalBlock:
        """Select columns by ascending number; a row may lose its category."""
        edges = np.searchsorted(columns, [*self.offsets, self.shape[1]])
        codes = np.full_like(self.codes, NO_CATEGORY)
        for group, offset in enumerate(self.offsets):
            kept = columns[edges[group] : edges[group + 1]] - offset
            # The last entry is that of rows without a category.
            renumbered = np.full(self.sizes[group] + 1, NO_CATEGORY, np.int32)
            renumbered[kept] = np.arange(len(kept))
            codes[:, group] = renumbered[self.codes[:, group]]
        sizes = tuple(np.diff(edges).tolist())
        return CategoricalBlock(np.take(self.numbers, columns[: edges[0]], axis=1), codes, sizes)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        return np.asarray(self.toarray(), dtype=dtype)

    def toarray(self) -> NDArray[Any]:
        """Convert to a dense array."""
        return np.asarray(self.to_csr().toarray())

    def __matmul__(self, coef: Array) -> Array:
        from dask_dml._matrix.kernels.codes import CodedRows

        coef, scores = np.ascontiguousarray(coef, np.float64), np.empty((len(self), coef.shape[1]))
        rows = CodedRows(self.numbers, self.codes, self.sizes)
        rows.put_scores(np.empty(0), coef, np.zeros(coef.shape[1]), scores)
        return scores

    def to_csr(self) -> Any:
        """Convert to a CSR array."""
        n_rows, n_numbers = self.numbers.shape
        is_known = self.codes != NO_CATEGORY
        present = np.hstack([np.ones((n_rows, n_numbers), dtype=bool), is_known])
        columns = np.empty(present.shape, dtype=np.int32)
        columns[:, :n_numbers] = np.arange(n_numbers)
        columns[:, n_numbers:] = self.codes + self.offsets
        values = np.ones(present.shape, dtype=self.dtype)
        values[:, :n_numbers] = self.numbers
        indptr = np.concatenate([[0], np.cumsum(present.sum(axis=1))])
        return scipy.sparse.csr_array((values[present], columns[present], indptr), self.shape)

    @property
    def offsets(self) -> NDArray[np.int64]:
        """First column of each group."""
        return np.asarray(self.numbers.shape[1] + np.cumsum((0, *self.sizes))[:-1])

    def find_defect(self) -> str:
        """Describe codes outside their group; "" if all are valid."""
        if not self.codes.size:
            return ""
        least, most = self._reduce_codes(np.minimum), self._reduce_codes(np.maximum)
        for group, size in enumerate(self.sizes):
            if not (least[group] >= NO_CATEGORY and most[group] < size):
                found = f"{least[group]} to {most[group]}"
                return f"codes from {found} in group {group}, which has {size} categories"
        return ""

    def _reduce_codes(self, extreme: np.ufunc) -> NDArray[np.int32]:
        """Reduce the codes of each group, shape (c,)."""
        # Long rows are much faster to reduce than short ones.
        whole = len(self) - len(self) % _BUNDLE
        found = self.codes[whole:]
        if whole:
            bundles = self.codes[:whole].reshape(-1, _BUNDLE * len(self.sizes))
            found = np.vstack([extreme.reduce(bundles).reshape(_BUNDLE, -1), found])
        return np.asarray(extreme.reduce(found))


class CodedMatrix(scipy.sparse.csr_matrix):  # XGBoost and LightGBM take no sparse arrays
    """A `CategoricalBlock` as a CSR matrix, for other libraries.

    Its values are written out when they are first read, and estimators of this package read the
    codes of the ``block`` instead.
    """

    def __init__(self, values: Any, *args: Any, **options: Any) -> None:
        """Take a block, or what SciPy makes new matrices of."""
        if not isinstance(values, CategoricalBlock):
            super().__init__(values, *args, **options)
            return
        super().__init__(values.shape)
        del self.data, self.indices, self.indptr
        self.block = values

    def __getattr__(self, name: str) -> Any:
        if name not in ("data", "indices", "indptr") or "block" not in vars(self):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        rows = self.block.to_csr()
        self.data, self.indices, self.indptr = rows.data, rows.indices, rows.indptr
        return vars(self)[name]

    def __getitem__(self, key: Any) -> Any:
        """Select rows, which keep their codes, or values."""
        rows, *columns = key if isinstance(key, tuple) else (key,)
        is_whole = columns in ([], [slice(None)])
        if "block" in vars(self) and is_whole and not isinstance(rows, int | np.integer):
            return CodedMatrix(self.block[rows])
        return super().__getitem__(key)


def without_matrix(X: Any) -> Any:
    """Return the block of a `CodedMatrix`, and other rows unchanged."""
    return getattr(X, "block", X)
