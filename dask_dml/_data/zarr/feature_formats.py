"""Ways to store the features: dense, sparse, or as codes of categories.

Dense features are one array ``X`` (n, p), whose chunks are the blocks of the grid. The other two
keep rows whole, and ``X`` is a group:

- sparse: ``X/data`` and ``X/indices`` (n_blocks, capacity), and ``X/indptr`` (n_blocks, rows + 1).
  Each block is a CSR matrix and one row of these arrays, filled up with zeros;
- categorical: ``X/codes`` (n, c) has the number of each row's category, and ``X/numbers`` (n, m)
  the other features, if there are any.

Each form is a class, which says how a block is divided among the arrays, and joined again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, cast

import dask.array as da
import numpy as np
import scipy.sparse
from dask.utils import M
from numpy.typing import NDArray

from dask_dml._data.chunking import MAX_CHUNK_BYTES, BlockGrid
from dask_dml._data.zarr.store import (
    Group,
    ZarrArray,
    create_array,
    read_chunk,
    read_whole,
    write_chunk,
    write_whole,
)
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import Csr, empty_csr, stack_rows
from dask_dml.errors import DataError

Arrays = dict[str, ZarrArray]
BlockId = tuple[int, int]
Form = tuple[tuple[int, int], np.dtype[Any], tuple[int, int]]

_INDEX = np.dtype(np.int32)
_REDUCTIONS = ("all", "any", "argmax", "argmin", "max", "mean", "min", "prod", "std", "sum", "var")


@dataclass(frozen=True)
class Features:
    """Dense features, and what all forms have in common.

    Each block is divided into parts, one for each array, which are chunks at the block's position.
    """

    dtype: np.dtype[Any]  # type of the values
    storage: ClassVar[str] = "dense"

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the arrays. The sample's arrays have the same names below ``sample/``."""
        return ("X",)

    def grid(self, arrays: Arrays, n_rows: int, n_columns: int) -> BlockGrid:
        """Return the grid by which the arrays are cut."""
        return BlockGrid.regular(n_rows, n_columns, *arrays["X"].chunks)

    def forms(self, grid: BlockGrid) -> tuple[Form, ...]:
        """Return the shape, the type and the chunks of each array."""
        chunks = grid.row_chunks[0], grid.column_chunks[0]
        return (((grid.n_rows, grid.n_columns), self.dtype, chunks),)

    def create(self, group: Group, grid: BlockGrid) -> Arrays:
        """Create the arrays."""
        pairs = zip(self.names, self.forms(grid), strict=True)
        return {name: create_array(group, name, *form) for name, form in pairs}

    def divide(self, block: Any) -> tuple[Any, ...]:
        """Return the part of a block, or of the sampled rows, for each array."""
        return (block,)

    def join(self, parts: Sequence[NDArray[Any]], n_columns: int) -> Any:
        """Return the block that was divided."""
        return parts[0]

    def write(
        self, arrays: Arrays, grid: BlockGrid, block_id: BlockId, block: Any, rows: Any = slice(0)
    ) -> Any:
        """Write a block and return some of its rows, for the sample."""
        for name, part in zip(self.names, self.divide(block), strict=True):
            write_chunk(arrays[name], block_id, part.astype(arrays[name].dtype, copy=False))
        return block[rows]

    def read(self, arrays: Arrays, shape: tuple[int, int], block_id: BlockId) -> Any:
        """Read a block of features of a shape."""
        return self.join([read_chunk(arrays[name], block_id) for name in self.names], shape[1])

    def write_sample(self, group: Group, row_blocks: Sequence[Sequence[Any]]) -> None:
        """Write the sampled rows, given for each block by its row and column of the grid."""
        rows = stack_rows([np.hstack(row) if len(row) > 1 else row[0] for row in row_blocks])
        for name, part in zip(self.names, self.divide(rows), strict=True):
            dtype = cast(ZarrArray, group[name]).dtype
            write_whole(group, f"sample/{name}", part.astype(dtype, copy=False))

    def read_sample(self, arrays: Arrays, n_columns: int) -> Any:
        """Read the sampled rows."""
        return self.join([read_whole(arrays[f"sample/{name}"]) for name in self.names], n_columns)

    def blocks(self, arrays: Arrays, grid: BlockGrid, name: str) -> da.Array:
        """Return a dask array with a given name that reads the blocks."""
        own = {name: arrays[name] for name in self.names}
        array: da.Array = da.map_blocks(
            partial(self.read, own, (grid.n_rows, grid.n_columns)),
            chunks=(grid.row_chunks, grid.column_chunks),
            dtype=self.dtype,
            meta=np.empty((0, 0), dtype=self.dtype),
            name=name,
        )
        return array

    def block_nbytes(self, grid: BlockGrid) -> tuple[int, ...]:
        """Return the bytes in memory of each row of blocks."""
        return tuple(n * grid.n_columns * self.dtype.itemsize for n in grid.row_chunks)

    def manifest(self) -> dict[str, Any]:
        """Return the entries of the manifest from which `features_of` restores this object."""
        return {}


@dataclass(frozen=True)
class SparseFeatures(Features):
    """CSR blocks of whole rows; ``values`` has the number of values of each block."""

    values: tuple[int, ...]
    storage = "sparse"

    @classmethod
    def of_rows(
        cls, dtype: np.dtype[Any], counts: NDArray[np.int64], grid: BlockGrid
    ) -> SparseFeatures:
        """Plan the blocks of rows with given numbers of values."""
        blocks = np.split(counts, np.cumsum(grid.row_chunks)[:-1])
        values = tuple(int(block.sum()) for block in blocks)
        if max(values) * max(dtype.itemsize, _INDEX.itemsize) > MAX_CHUNK_BYTES:
            raise DataError(
                f"a block has {max(values):,} values, and at most 2 GB can be compressed: use "
                "smaller chunks"
            )
        return cls(dtype, values)

    @property
    def names(self) -> tuple[str, ...]:
        return "X/data", "X/indices", "X/indptr"

    def grid(self, arrays: Arrays, n_rows: int, n_columns: int) -> BlockGrid:
        return BlockGrid.regular(n_rows, n_columns, arrays["X/indptr"].shape[1] - 1, n_columns)

    def forms(self, grid: BlockGrid) -> tuple[Form, ...]:
        capacity = max(1, *self.values)
        widths = (capacity, self.dtype), (capacity, _INDEX), (grid.row_chunks[0] + 1, _INDEX)
        return tuple(((grid.shape[0], width), dtype, (1, width)) for width, dtype in widths)

    def divide(self, block: Any) -> tuple[Any, ...]:
        return block.data, block.indices, block.indptr

    def join(self, parts: Sequence[NDArray[Any]], n_columns: int) -> Csr:
        rows = scipy.sparse.csr_array(tuple(parts), shape=(len(parts[2]) - 1, n_columns))
        rows.has_canonical_format = True
        return rows

    def write(
        self, arrays: Arrays, grid: BlockGrid, block_id: BlockId, block: Any, rows: Any = slice(0)
    ) -> Csr:
        i = block_id[0]
        found, expected = (*block.shape, block.nnz), (grid.row_chunks[i], grid.n_columns)
        if found != (*expected, self.values[i]):
            raise DataError(
                f"block {i} of X has shape {block.shape} and {block.nnz} values, and was said to "
                f"have {expected} and {self.values[i]}: the graph that makes it gives other blocks "
                "the second time"
            )
        for name, part in zip(self.names, self.divide(block), strict=True):
            filler = block.nnz if name == "X/indptr" else 0
            chunk = np.full((1, arrays[name].shape[1]), filler, dtype=arrays[name].dtype)
            chunk[0, : len(part)] = part
            write_chunk(arrays[name], block_id, chunk)
        return block[rows]

    def read(self, arrays: Arrays, shape: tuple[int, int], block_id: BlockId) -> Csr:
        data, indices, indptr = (read_chunk(arrays[n], block_id)[0] for n in self.names)
        most_rows = len(indptr) - 1
        indptr = indptr[: min(most_rows, shape[0] - block_id[0] * most_rows) + 1]
        n_values = int(indptr[-1])
        if n_values < len(data):
            # A slice would keep the filling in memory.
            data, indices = data[:n_values].copy(), indices[:n_values].copy()
        return self.join([data, indices, indptr], shape[1])

    def blocks(self, arrays: Arrays, grid: BlockGrid, name: str) -> da.Array:
        X = super().blocks(arrays, grid, name)
        return _SparseRows(X.dask, X.name, X.chunks, meta=empty_csr(grid.n_columns, self.dtype))

    def block_nbytes(self, grid: BlockGrid) -> tuple[int, ...]:
        pairs = zip(self.values, grid.row_chunks, strict=True)
        return tuple(sparse_nbytes(n_values, n_rows, self.dtype) for n_values, n_rows in pairs)

    def manifest(self) -> dict[str, Any]:
        return {"values": list(self.values)}


@dataclass(frozen=True)
class CategoricalFeatures(Features):
    """Numbers, followed by columns of categories that are stored as codes.

    ``levels`` are the categories of each column, in order. Models see an indicator column for each.
    """

    n_numbers: int
    levels: dict[str, list[Any]]
    storage = "categorical"

    @property
    def sizes(self) -> tuple[int, ...]:
        """Number of categories of each column."""
        return tuple(map(len, self.levels.values()))

    @property
    def names(self) -> tuple[str, ...]:
        return ("X/codes", "X/numbers") if self.n_numbers else ("X/codes",)

    def grid(self, arrays: Arrays, n_rows: int, n_columns: int) -> BlockGrid:
        return BlockGrid.regular(n_rows, n_columns, arrays["X/codes"].chunks[0], n_columns)

    def forms(self, grid: BlockGrid) -> tuple[Form, ...]:
        codes = len(self.sizes), np.min_scalar_type(-max(self.sizes))
        widths = (codes, (self.n_numbers, self.dtype))[: len(self.names)]
        rows = grid.row_chunks[0]
        return tuple(((grid.n_rows, width), dtype, (rows, width)) for width, dtype in widths)

    def divide(self, block: Any) -> tuple[Any, ...]:
        return (block.codes, block.numbers) if self.n_numbers else (block.codes,)

    def join(self, parts: Sequence[NDArray[Any]], n_columns: int) -> CategoricalBlock:
        codes = np.ascontiguousarray(parts[0], dtype=np.int32)
        numbers = parts[1] if self.n_numbers else np.empty((len(codes), 0), dtype=self.dtype)
        return CategoricalBlock(numbers, codes, self.sizes)

    def read_sample(self, arrays: Arrays, n_columns: int) -> Csr:
        return super().read_sample(arrays, n_columns).to_csr()

    def block_nbytes(self, grid: BlockGrid) -> tuple[int, ...]:
        row_bytes = self.n_numbers * self.dtype.itemsize + len(self.sizes) * _INDEX.itemsize
        return tuple(n * row_bytes for n in grid.row_chunks)

    def manifest(self) -> dict[str, Any]:
        return {"numbers": self.n_numbers, "categories": self.levels}


def features_of(manifest: dict[str, Any]) -> Features:
    """Return how a dataset's features are stored, by its manifest."""
    entries = manifest["features"]
    dtype = np.dtype(manifest["dtype"])
    if "categories" in entries:
        return CategoricalFeatures(dtype, entries["numbers"], dict(entries["categories"]))
    if "values" in entries:
        return SparseFeatures(dtype, tuple(entries["values"]))
    return Features(dtype)


def sparse_nbytes(n_values: int, n_rows: int, dtype: np.dtype[Any]) -> int:
    """Return the bytes in memory of sparse rows."""
    return n_values * (dtype.itemsize + _INDEX.itemsize) + (n_rows + 1) * _INDEX.itemsize


class _SparseRows(da.Array):
    """An array of CSR blocks. Dask cannot reduce these, so sums and the like make them dense."""

    __slots__ = ()

    def __getattribute__(self, name: str) -> Any:
        if name in _REDUCTIONS:
            meta = np.empty((0, 0), self.dtype)
            return getattr(self.map_blocks(M.toarray, dtype=self.dtype, meta=meta), name)
        return super().__getattribute__(name)
