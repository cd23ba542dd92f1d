"""Storage formats for features: dense, sparse, or categorical codes.

Dense features are stored as a single Zarr array ``X`` of shape (n, p), with one chunk per block.
In the other two formats, ``X`` is a group of arrays:

- Sparse: ``X/data`` and ``X/indices`` have shape (n_blocks, capacity), and ``X/indptr`` has shape
  (n_blocks, rows + 1). Each block is a CSR matrix that occupies one padded row of these arrays.
- Categorical: ``X/codes`` of shape (n, c) holds the category codes, and ``X/numbers`` of shape
  (n, m) holds the numeric features, if there are any. A block of whole rows has a chunk of each.
  If the columns are split, each chunk is a block, and those of the numbers come first.

The store of a party that has no columns has no ``X`` at all.

Each format is a class that defines how a block is split among these arrays and reassembled.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar

import dask.array as da
import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._data.collections.chunking import MAX_CHUNK_BYTES, BlockGrid, Layout, make_grid
from dask_dml._data.collections.coded_array import CodedArray
from dask_dml._data.collections.dask_arrays import densify
from dask_dml._data.collections.overview import block_sizes
from dask_dml._data.zarr.chunks import (
    ArraySpec,
    Group,
    ZarrArray,
    create_arrays,
    read_arrays,
    read_chunk,
    write_chunk,
)
from dask_dml._math.matrix.categorical import CategoricalBlock, coded_row_nbytes
from dask_dml._math.matrix.operations import Csr, empty_csr, stack_columns, stack_rows
from dask_dml._utils.batches import iter_batches, split_by_lengths
from dask_dml.errors import DataError

Arrays = dict[str, ZarrArray]
BlockId = tuple[int, int]

_INDEX = np.dtype(np.int32)
_REDUCTIONS = ("all", "any", "argmax", "argmin", "max", "mean", "min", "prod", "std", "sum", "var")


@dataclass(frozen=True)
class FeatureFormat:
    """The dense format, which is also the base class of the other formats.

    A format stores the features in one or more Zarr arrays, listed in ``names``. `divide` splits a
    block into one part per array, and each part is stored as the chunk at the block's position.
    """

    dtype: np.dtype[Any]  # type of the values
    storage: ClassVar[str] = "dense"

    @property
    def names(self) -> tuple[str, ...]:
        """Names of the Zarr arrays. `Dataset.sample` is stored in ``sample/<name>``."""
        return ("X",)

    def grid(self, arrays: Arrays, n_rows: int, n_columns: int) -> BlockGrid:
        """Return the block grid that matches the chunks of the arrays."""
        height, width = arrays["X"].chunks
        return BlockGrid.regular(n_rows, n_columns, height, width)

    def array_specs(self, grid: BlockGrid) -> tuple[ArraySpec, ...]:
        """Return the shape, dtype and chunk shape of each array."""
        chunks = grid.row_chunks[0], grid.column_chunks[0]
        return (ArraySpec((grid.n_rows, grid.n_columns), self.dtype, chunks),)

    def create(
        self, group: Group, grid: BlockGrid, vector_dtypes: Mapping[str, np.dtype[Any]]
    ) -> Arrays:
        """Create the arrays of the features, and those with a value for each row, such as y."""
        specs = dict(zip(self.names, self.array_specs(grid), strict=True))
        for name, dtype in vector_dtypes.items():
            specs[name] = ArraySpec((grid.n_rows,), dtype, grid.row_chunks[:1])
        return create_arrays(group, specs)

    def divide(self, block: Any) -> tuple[NDArray[Any], ...]:
        """Split a block of features into one part for each Zarr array in ``names``."""
        return (block,)

    def join(self, parts: Sequence[NDArray[Any]], n_columns: int) -> Any:
        """Reassemble a block from the parts that `divide` returned."""
        return parts[0]

    def write(
        self,
        arrays: Arrays,
        grid: BlockGrid,
        block_id: BlockId,
        block: Any,
        rows: slice | NDArray[np.int64] = slice(0),
    ) -> Any:
        """Write a block, and return ``block[rows]``.

        ``rows`` selects the rows of this block that belong to the dataset's stored random sample.
        """
        for name, part in zip(self.names, self.divide(block), strict=True):
            write_chunk(arrays[name], block_id, part.astype(arrays[name].dtype, copy=False))
        return block[rows]

    def read(self, arrays: Arrays, shape: tuple[int, int], block_id: BlockId) -> Any:
        """Read one block; ``shape`` is the shape of the whole feature matrix."""
        return self.join([read_chunk(arrays[name], block_id) for name in self.names], shape[1])

    def stack_sample(
        self, arrays: Arrays, row_blocks: Sequence[Sequence[Any]]
    ) -> dict[str, NDArray[Any]]:
        """Return the random sample's values for each of the ``arrays``; see `Dataset.sample`.

        ``row_blocks[i][j]`` holds the rows that were sampled from block (i, j).
        """
        sample = stack_rows(list(map(stack_columns, row_blocks)))
        parts = zip(self.names, self.divide(sample), strict=True)
        return {name: part.astype(arrays[name].dtype, copy=False) for name, part in parts}

    def read_sample(self, arrays: Arrays, n_columns: int) -> Any:
        """Read the features of the random sample of rows that is stored with the dataset."""
        parts = read_arrays({name: arrays[f"sample/{name}"] for name in self.names})
        return self.join(list(parts.values()), n_columns)

    def wrap(self, X: da.Array) -> da.Array:
        """Give an array of this format's blocks the class that knows them."""
        return X

    def list_chunks(self, block_id: BlockId) -> list[tuple[str, BlockId]]:
        """Return the arrays that hold a block, each with the index of its chunk."""
        return [(name, block_id) for name in self.names]

    def block_nbytes(self, grid: BlockGrid) -> tuple[int, ...]:
        """Return the in-memory size in bytes of each block of rows, including all its columns."""
        row_nbytes = grid.n_columns * working_type(self.dtype).itemsize
        return tuple(n * row_nbytes for n in grid.row_chunks)

    def count_stored_columns(self, grid: BlockGrid) -> tuple[int, ...]:
        """Return the width of each block as ``chunks`` counts it."""
        return grid.column_chunks

    def column_block_nbytes(self, grid: BlockGrid) -> list[float]:
        """Return the in-memory size in bytes of each block, in row-major order."""
        return block_sizes(grid.column_chunks, self.block_nbytes(grid))

    def manifest(self) -> dict[str, Any]:
        """Return the metadata that `features_of` needs to restore this object from a store."""
        return {}


@dataclass(frozen=True)
class SparseFeatures(FeatureFormat):
    """The sparse format, in which each block is a CSR matrix that contains all columns.

    ``values`` holds the number of non-zeros in each block.
    """

    values: tuple[int, ...]
    storage = "sparse"

    @classmethod
    def of_rows(
        cls, dtype: np.dtype[Any], counts: NDArray[np.int64], grid: BlockGrid
    ) -> SparseFeatures:
        """Create the format for the blocks of ``grid``, given the number of non-zeros per row."""
        counts_by_block = split_by_lengths(counts, grid.row_chunks)
        totals = tuple(int(block_counts.sum()) for block_counts in counts_by_block)
        if max(totals) * max(dtype.itemsize, _INDEX.itemsize) > MAX_CHUNK_BYTES:
            raise DataError(
                f"a block has {max(totals):,} values, and at most 2 GB can be compressed: use "
                "smaller chunks"
            )
        return cls(dtype, totals)

    @property
    def names(self) -> tuple[str, ...]:
        return "X/data", "X/indices", "X/indptr"

    def grid(self, arrays: Arrays, n_rows: int, n_columns: int) -> BlockGrid:
        rows_per_block = arrays["X/indptr"].shape[1] - 1
        return BlockGrid.regular(n_rows, n_columns, rows_per_block, n_columns)

    def array_specs(self, grid: BlockGrid) -> tuple[ArraySpec, ...]:
        def one_row_per_block(width: int, dtype: np.dtype[Any]) -> ArraySpec:
            return ArraySpec(shape=(len(grid.row_chunks), width), dtype=dtype, chunks=(1, width))

        capacity = max(1, *self.values)  # the number of non-zeros in the fullest block
        data = one_row_per_block(capacity, self.dtype)
        indices = one_row_per_block(capacity, _INDEX)
        indptr = one_row_per_block(grid.row_chunks[0] + 1, _INDEX)
        return data, indices, indptr

    def divide(self, block: Csr) -> tuple[NDArray[Any], ...]:
        return block.data, block.indices, block.indptr

    def join(self, parts: Sequence[NDArray[Any]], n_columns: int) -> Csr:
        data, indices, indptr = parts
        rows = scipy.sparse.csr_array((data, indices, indptr), shape=(len(indptr) - 1, n_columns))
        rows.has_canonical_format = True
        return rows

    def write(
        self,
        arrays: Arrays,
        grid: BlockGrid,
        block_id: BlockId,
        block: Csr,
        rows: slice | NDArray[np.int64] = slice(0),
    ) -> Csr:
        """Write each CSR array of a block as one padded row, and return the sampled ``rows``."""
        i = block_id[0]
        expected = (grid.row_chunks[i], grid.n_columns)
        expected_nnz = self.values[i]
        if block.shape != expected or block.nnz != expected_nnz:
            raise DataError(
                f"block {i} of X has shape {block.shape} and {block.nnz} values, expected "
                f"{expected} and {expected_nnz}: its task graph produced different blocks "
                "the second time"
            )
        for name, part in zip(self.names, self.divide(block), strict=True):
            # Repeating the last entry of `indptr` amounts to appending empty rows.
            padding = block.nnz if name == "X/indptr" else 0
            chunk = np.full((1, arrays[name].shape[1]), padding, dtype=arrays[name].dtype)
            chunk[0, : len(part)] = part
            write_chunk(arrays[name], block_id, chunk)
        return block[rows]

    def read(self, arrays: Arrays, shape: tuple[int, int], block_id: BlockId) -> Csr:
        """Read one block and strip its padding; ``shape`` is that of the whole matrix."""
        n_rows, n_columns = shape
        data, indices, indptr = (read_chunk(arrays[name], block_id)[0] for name in self.names)
        rows_per_block = len(indptr) - 1
        first_row = block_id[0] * rows_per_block
        height = min(rows_per_block, n_rows - first_row)  # The last block may be shorter.
        indptr = indptr[: height + 1]
        n_values = int(indptr[-1])
        if n_values < len(data):
            # We copy because a view would keep the padding alive in memory.
            data = data[:n_values].copy()
            indices = indices[:n_values].copy()
        return self.join([data, indices, indptr], n_columns)

    def wrap(self, X: da.Array) -> da.Array:
        return _SparseRows(X.dask, X.name, X.chunks, meta=empty_csr(X.shape[1], self.dtype))

    def block_nbytes(self, grid: BlockGrid) -> tuple[int, ...]:
        pairs = zip(self.values, grid.row_chunks, strict=True)
        return tuple(sparse_nbytes(n_values, n_rows, self.dtype) for n_values, n_rows in pairs)

    def manifest(self) -> dict[str, Any]:
        return {"values": list(self.values)}


@dataclass(frozen=True)
class CategoricalFeatures(FeatureFormat):
    """Numeric columns, followed by categorical columns that are stored as integer codes.

    ``categories`` maps each categorical column to its ordered list of categories. Models treat
    these columns as if they were one-hot encoded.
    """

    n_numbers: int
    categories: dict[str, list[Any]]
    storage = "categorical"

    @property
    def sizes(self) -> tuple[int, ...]:
        """Number of categories of each column."""
        return tuple(map(len, self.categories.values()))

    @property
    def n_stored(self) -> int:
        """Number of stored columns."""
        return self.n_numbers + len(self.categories)

    @property
    def names(self) -> tuple[str, ...]:
        return ("X/codes", "X/numbers") if self.n_numbers else ("X/codes",)

    def grid(self, arrays: Arrays, n_rows: int, n_columns: int) -> BlockGrid:
        return self._make_grid(n_rows, arrays["X/codes"].chunks[0])

    def _make_grid(self, n_rows: int, height: int) -> BlockGrid:
        n_columns = self.n_numbers + sum(self.sizes)
        return BlockGrid.regular(n_rows, n_columns, height, n_columns)

    def plan_blocks(
        self, n_rows: int, chunks: object, layout: Layout, extra_row_nbytes: float
    ) -> tuple[CategoricalFeatures, BlockGrid]:
        """Return the format and grid for ``chunks``, in which a column of codes counts once."""
        row_nbytes = coded_row_nbytes(self.dtype, self.n_numbers, len(self.sizes))
        stored = make_grid(
            n_rows, self.n_stored, row_nbytes / self.n_stored, chunks, layout, extra_row_nbytes
        )
        width = stored.column_chunks[0]
        features = CategoricalFeatures(self.dtype, self.n_numbers, self.categories)
        if width < self.n_stored:
            features = CategoricalColumns(self.dtype, self.n_numbers, self.categories, width)
        return features, features._make_grid(n_rows, stored.row_chunks[0])

    def array_specs(self, grid: BlockGrid) -> tuple[ArraySpec, ...]:
        def chunked_by_rows(width: int, dtype: np.dtype[Any]) -> ArraySpec:
            return ArraySpec((grid.n_rows, width), dtype, chunks=(grid.row_chunks[0], width))

        # Negating the size makes NumPy choose the smallest signed dtype that holds all codes.
        code_type = np.min_scalar_type(-max(*self.sizes, 1))
        codes = chunked_by_rows(len(self.sizes), code_type)
        numbers = chunked_by_rows(self.n_numbers, self.dtype)
        return (codes, numbers) if self.n_numbers else (codes,)

    def divide(self, block: CategoricalBlock) -> tuple[NDArray[Any], ...]:
        return (block.codes, block.numbers) if self.n_numbers else (block.codes,)

    def join(self, parts: Sequence[NDArray[Any]], n_columns: int) -> CategoricalBlock:
        codes = np.ascontiguousarray(parts[0], dtype=np.int32)
        numbers = parts[1] if self.n_numbers else np.empty((len(codes), 0), dtype=self.dtype)
        return CategoricalBlock(numbers, codes, self.sizes)

    def wrap(self, X: da.Array) -> da.Array:
        return CodedArray.wrap(X, self.sizes)

    def block_nbytes(self, grid: BlockGrid) -> tuple[int, ...]:
        row_bytes = coded_row_nbytes(self.dtype, self.n_numbers, len(self.sizes))
        return tuple(n * row_bytes for n in grid.row_chunks)

    def count_stored_columns(self, grid: BlockGrid) -> tuple[int, ...]:
        return (self.n_stored,)

    def manifest(self) -> dict[str, Any]:
        return {"numbers": self.n_numbers, "categories": self.categories}


@dataclass(frozen=True)
class CategoricalColumns(CategoricalFeatures):
    """The categorical format, in blocks of up to ``width`` columns of numbers or of codes."""

    width: int

    @cached_property
    def _number_widths(self) -> list[int]:
        return list(map(len, iter_batches(range(self.n_numbers), self.width)))

    @cached_property
    def _code_sizes(self) -> list[tuple[int, ...]]:
        """The ``sizes`` of each block of codes."""
        return list(map(tuple, iter_batches(self.sizes, self.width)))

    def _make_grid(self, n_rows: int, height: int) -> BlockGrid:
        widths = (*self._number_widths, *map(sum, self._code_sizes))
        return replace(super()._make_grid(n_rows, height), column_chunks=widths)

    def array_specs(self, grid: BlockGrid) -> tuple[ArraySpec, ...]:
        return tuple(
            ArraySpec(spec.shape, spec.dtype, (grid.row_chunks[0], min(self.width, spec.shape[1])))
            for spec in super().array_specs(grid)
        )

    def list_chunks(self, block_id: BlockId) -> list[tuple[str, BlockId]]:
        i, j = block_id
        first_of_codes = len(self._number_widths)
        is_of_numbers = j < first_of_codes
        return [("X/numbers", (i, j)) if is_of_numbers else ("X/codes", (i, j - first_of_codes))]

    def write(
        self,
        arrays: Arrays,
        grid: BlockGrid,
        block_id: BlockId,
        block: Any,
        rows: slice | NDArray[np.int64] = slice(0),
    ) -> Any:
        ((name, index),) = self.list_chunks(block_id)
        values = block if name == "X/numbers" else block.codes
        write_chunk(arrays[name], index, values.astype(arrays[name].dtype, copy=False))
        return block[rows]

    def read(self, arrays: Arrays, shape: tuple[int, int], block_id: BlockId) -> Any:
        ((name, index),) = self.list_chunks(block_id)
        values = read_chunk(arrays[name], index)
        if name == "X/numbers":
            return values
        no_numbers = np.empty((len(values), 0), self.dtype)
        codes = np.ascontiguousarray(values, np.int32)
        return CategoricalBlock(no_numbers, codes, self._code_sizes[index[1]])

    def count_stored_columns(self, grid: BlockGrid) -> tuple[int, ...]:
        return (*self._number_widths, *map(len, self._code_sizes))

    def column_block_nbytes(self, grid: BlockGrid) -> list[float]:
        row_nbytes = [coded_row_nbytes(self.dtype, width, 0) for width in self._number_widths]
        row_nbytes += [coded_row_nbytes(self.dtype, 0, len(sizes)) for sizes in self._code_sizes]
        return block_sizes(row_nbytes, self.block_nbytes(grid))

    def manifest(self) -> dict[str, Any]:
        return super().manifest() | {"width": self.width}


@dataclass(frozen=True)
class NoFeatures(FeatureFormat):
    """The format of a party that has no columns. Its blocks are empty, and are not stored."""

    @property
    def names(self) -> tuple[str, ...]:
        return ()

    def grid(self, arrays: Arrays, n_rows: int, n_columns: int) -> BlockGrid:
        vector = next(array for name, array in arrays.items() if not name.startswith("sample/"))
        return BlockGrid.without_columns(n_rows, vector.chunks[0])

    def array_specs(self, grid: BlockGrid) -> tuple[ArraySpec, ...]:
        return ()

    def divide(self, block: Any) -> tuple[NDArray[Any], ...]:
        return ()

    def read_sample(self, arrays: Arrays, n_columns: int) -> NDArray[Any]:
        return np.empty((arrays["sample/index"].shape[0], 0), self.dtype)


def features_of(manifest: dict[str, Any]) -> FeatureFormat:
    """Return the storage format of a dataset's features, given the metadata of its store."""
    entries = manifest["features"]
    dtype = np.dtype(manifest["dtype"])
    if manifest["n_columns"] == 0:
        return NoFeatures(dtype)
    if "width" in entries:
        categories = dict(entries["categories"])
        return CategoricalColumns(dtype, entries["numbers"], categories, entries["width"])
    if "categories" in entries:
        return CategoricalFeatures(dtype, entries["numbers"], dict(entries["categories"]))
    if "values" in entries:
        return SparseFeatures(dtype, tuple(entries["values"]))
    return FeatureFormat(dtype)


def working_type(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the dtype in which models compute with stored values, which sets a block's size."""
    return np.dtype(np.float64) if dtype.kind in "iu" else dtype


def sparse_nbytes(n_values: int, n_rows: int, dtype: np.dtype[Any]) -> int:
    """Return the in-memory size of a CSR matrix, in bytes."""
    return n_values * (dtype.itemsize + _INDEX.itemsize) + (n_rows + 1) * _INDEX.itemsize


class _SparseRows(da.Array):
    """A dask array of CSR blocks that supports reductions such as `sum`.

    Dask can only reduce dense blocks, so each block is converted to a dense array first.
    """

    __slots__ = ()

    def __getattribute__(self, name: str) -> Any:
        """Take reductions, such as `sum`, from a dense version: Dask cannot reduce CSR blocks."""
        if name in _REDUCTIONS:
            return getattr(densify(self), name)
        return super().__getattribute__(name)
