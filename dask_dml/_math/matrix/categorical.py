"""Blocks of numeric and categorical features that store codes instead of a one-hot encoding."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partialmethod
from itertools import pairwise
from typing import Any

import numpy as np
import scipy.sparse
from numpy.typing import DTypeLike, NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.coded_rows import CodedRows
from dask_dml._utils.typing import Array

NO_CATEGORY = kernels.NO_CATEGORY
NO_COLUMN = -1
# For speed, `_reduce_codes` reshapes this many rows into one before taking minima or maxima.
_BUNDLE = 64
_CSR_ARRAYS = ("data", "indices", "indptr")


@dataclass(frozen=True, eq=False)
class CategoricalBlock:
    """A matrix of numeric columns, followed by the one-hot encoding of categorical features.

    Each categorical feature corresponds to a *group* of one-hot columns, but only its integer codes
    are stored. A row has a 1 in the column of its category and 0 in the rest of the group. If the
    category is missing, the whole group is 0. Arithmetic gives dense arrays.
    """

    numbers: NDArray[Any]  # shape (n, m), float32 or float64
    # Each row's code for each of the c categorical features, shape (n, c). A missing category has
    # the code ``NO_CATEGORY``.
    codes: NDArray[np.int32]
    sizes: tuple[int, ...]  # number of categories of each categorical feature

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
        """Index the one-hot encoded matrix.

        Selecting whole rows gives a `CategoricalBlock`, selecting columns gives a CSR array, and an
        integer index gives dense values.
        """
        rows, columns = key if isinstance(key, tuple) else (key, slice(None))
        if isinstance(rows, int | np.integer):
            return self[[rows]].toarray()[0, columns]
        block = self
        takes_all_rows = isinstance(rows, slice) and rows == slice(None)
        if not takes_all_rows:
            block = CategoricalBlock(self.numbers[rows], self.codes[rows], self.sizes)
        return block._index_columns(columns)

    def _index_columns(self, columns: Any) -> Any:
        """Return ``self[:, columns]``, which keeps the codes only for all columns or for none."""
        if isinstance(columns, int | np.integer):
            return self.take_columns(np.array([columns])).toarray()[:, 0]
        if isinstance(columns, slice):
            n_columns = self.shape[1]
            if columns.indices(n_columns) == (0, n_columns, 1):
                return self
            if columns == slice(0, 0):
                # Dask takes this empty slice as the ``meta`` that records the type of the chunks.
                return CategoricalBlock(self.numbers[:, :0], self.codes[:, :0], ())
        return self.to_csr()[:, columns]

    def take_columns(self, columns: NDArray[np.intp]) -> CategoricalBlock:
        """Select columns, given their indices in ascending order.

        If a category's one-hot column is not selected, its rows get the code for a missing value.
        """
        destinations = np.full(self.shape[1], NO_COLUMN)
        destinations[columns] = np.arange(len(columns))
        return self.merge_columns(destinations)

    def merge_columns(self, destinations: NDArray[np.intp]) -> CategoricalBlock:
        """Move each one-hot column j to ``destinations[j]``, by renumbering the category codes.

        A column whose destination is `NO_COLUMN` is dropped. Numeric columns are never merged.
        """
        kept_numeric = np.flatnonzero(destinations[: self.numbers.shape[1]] != NO_COLUMN)
        codes = np.empty(self.codes.shape, np.int32)
        sizes: list[int] = []
        new_offset = len(kept_numeric)
        for group, (start, stop) in enumerate(pairwise([*self.offsets, self.shape[1]])):
            # The extra last entry maps NO_CATEGORY, which is -1, to itself.
            new_columns = np.append(destinations[start:stop], [NO_COLUMN])
            renumbered = np.where(new_columns == NO_COLUMN, NO_CATEGORY, new_columns - new_offset)
            codes[:, group] = renumbered[self.codes[:, group]]
            sizes.append(int(renumbered.max()) + 1)
            new_offset += sizes[-1]
        return CategoricalBlock(np.take(self.numbers, kept_numeric, axis=1), codes, tuple(sizes))

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        return np.asarray(self.toarray(), dtype=dtype)

    def astype(self, dtype: DTypeLike, **options: Any) -> NDArray[Any]:
        """Convert to a dense array of this dtype."""
        return self.toarray().astype(dtype, **options)

    def toarray(self) -> NDArray[Any]:
        """Convert to a dense array."""
        return np.asarray(self.to_csr().toarray())

    def __matmul__(self, coef: Array) -> Array:
        coef = np.ascontiguousarray(coef, np.float64)
        scores = np.empty((len(self), coef.shape[1]))
        rows = CodedRows(self.numbers, self.codes, self.sizes)
        no_shift = np.empty(0)
        rows.put_scores(shift=no_shift, coef=coef, constant=np.zeros(coef.shape[1]), scores=scores)
        return scores

    def to_csr(self) -> Any:
        """Convert to a CSR array."""
        n_rows, n_numbers = self.numbers.shape
        has_category = self.codes != NO_CATEGORY
        is_stored = np.hstack([np.ones((n_rows, n_numbers), dtype=bool), has_category])
        columns = np.empty(is_stored.shape, dtype=np.int32)
        columns[:, :n_numbers] = np.arange(n_numbers)
        columns[:, n_numbers:] = self.codes + self.offsets
        values = np.ones(is_stored.shape, dtype=self.dtype)
        values[:, :n_numbers] = self.numbers
        indptr = np.concatenate([[0], np.cumsum(is_stored.sum(axis=1))])
        if indptr[-1] <= np.iinfo(np.int32).max:  # scikit-learn's SGD takes no wider indices.
            indptr = indptr.astype(np.int32)
        return scipy.sparse.csr_array((values[is_stored], columns[is_stored], indptr), self.shape)

    @property
    def offsets(self) -> NDArray[np.int64]:
        """Index of the first one-hot column of each categorical feature."""
        return np.asarray(self.numbers.shape[1] + np.cumsum((0, *self.sizes))[:-1])

    def describe_defect(self) -> str:
        """Return a message if any category code is out of range, or "" if all codes are valid."""
        if not self.codes.size:
            return ""
        lowest = self._reduce_codes(np.minimum)
        highest = self._reduce_codes(np.maximum)
        for group, size in enumerate(self.sizes):
            is_in_range = lowest[group] >= NO_CATEGORY and highest[group] < size
            if not is_in_range:
                code_range = f"{lowest[group]} to {highest[group]}"
                return f"codes from {code_range} in group {group}, which has {size} categories"
        return ""

    def _reduce_codes(self, extreme: np.ufunc) -> NDArray[np.int32]:
        """Return each feature's lowest or highest code, for `np.minimum` or `np.maximum`."""
        # NumPy reduces a few long rows much faster than many short ones. So join every `_BUNDLE`
        # rows into one, reduce those, and then reduce the result along with the leftover rows.
        n_bundled = len(self) - len(self) % _BUNDLE
        leftover = self.codes[n_bundled:]
        if not n_bundled:
            return np.asarray(extreme.reduce(leftover))
        bundles = self.codes[:n_bundled].reshape(-1, _BUNDLE * len(self.sizes))
        extreme_bundle = extreme.reduce(bundles).reshape(_BUNDLE, -1)
        return np.asarray(extreme.reduce(np.vstack([extreme_bundle, leftover])))


def _operate_densely(block: CategoricalBlock, operator: str, *others: object) -> object:
    return getattr(block.toarray(), operator)(*others)


# Dask applies the operators of a dataset's `X` to its blocks.
_ARITHMETIC = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow")
_REFLECTED = tuple(f"r{name}" for name in _ARITHMETIC)
for _name in (*_ARITHMETIC, *_REFLECTED, "neg", "abs", "eq", "ne", "lt", "le", "gt", "ge"):
    setattr(CategoricalBlock, f"__{_name}__", partialmethod(_operate_densely, f"__{_name}__"))


class CodedMatrix(scipy.sparse.csr_matrix):  # XGBoost and LightGBM do not accept `csr_array`.
    """A `CategoricalBlock` presented as a CSR matrix, for use by other libraries.

    The CSR arrays are built lazily, on first access. Estimators in this package never trigger that,
    because they read the codes with `codes_of`.
    """

    def __init__(self, values: Any, *args: Any, **options: Any) -> None:
        """Wrap a `CategoricalBlock`, or pass any other arguments on to SciPy's constructor."""
        if not isinstance(values, CategoricalBlock):
            super().__init__(values, *args, **options)
            return
        super().__init__(values.shape)
        del self.data, self.indices, self.indptr  # `__getattr__` builds them on first use.
        self.block = values

    def __getattr__(self, name: str) -> Any:
        """Build the three CSR arrays from the codes when one of them is first read."""
        if name not in _CSR_ARRAYS or "block" not in vars(self):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        rows = self.block.to_csr()
        for array in _CSR_ARRAYS:
            vars(self).setdefault(array, getattr(rows, array))  # One may have been assigned.
        return vars(self)[name]

    def __getitem__(self, key: Any) -> Any:
        """Index the matrix. Selecting whole rows returns a `CodedMatrix` that keeps the codes."""
        rows, *columns = key if isinstance(key, tuple) else (key,)
        takes_all_columns = all(isinstance(part, slice) and part == slice(None) for part in columns)
        is_single_row = isinstance(rows, int | np.integer)
        block = codes_of(self) if takes_all_columns and not is_single_row else None
        return super().__getitem__(key) if block is None else CodedMatrix(block[rows])


def codes_of(X: object) -> CategoricalBlock | None:
    """Return the `CategoricalBlock` that a `CodedMatrix` stands for, or None if there is none.

    There is none if SciPy has built the matrix from CSR arrays, or if it was changed in place.
    """
    if not isinstance(X, CodedMatrix) or "block" not in vars(X):
        return None
    block = X.block
    if X.shape != block.shape:
        return None
    if vars(X).keys().isdisjoint(_CSR_ARRAYS):
        return block
    # Whoever has read the arrays may have written to them, which only a comparison can tell.
    original = block.to_csr()
    is_unchanged = all(
        np.array_equal(getattr(X, array), getattr(original, array), equal_nan=True)
        for array in _CSR_ARRAYS
    )
    return block if is_unchanged else None


def expand_codes(X: Any) -> Any:
    """Convert a `CategoricalBlock` to CSR, and return any other input unchanged."""
    return X.to_csr() if isinstance(X, CategoricalBlock) else X


def empty_codes(n_columns: int, sizes: tuple[int, ...], dtype: DTypeLike) -> CategoricalBlock:
    """Return a block with zero rows, whose ``n_columns`` include the one-hot columns."""
    numbers = np.empty((0, n_columns - sum(sizes)), dtype)
    return CategoricalBlock(numbers, np.empty((0, len(sizes)), np.int32), sizes)


def coded_row_nbytes(dtype: DTypeLike, n_numbers: int, n_groups: int) -> int:
    """Return the bytes per row of a `CategoricalBlock`.

    It has ``n_numbers`` numeric features of this dtype, and ``n_groups`` categorical features.
    """
    return n_numbers * np.dtype(dtype).itemsize + n_groups * np.dtype(np.int32).itemsize


def unwrap_coded_matrix(X: Any) -> Any:
    """Return the `CategoricalBlock` inside a `CodedMatrix`, or any other input unchanged."""
    block = codes_of(X)
    return X if block is None else block
