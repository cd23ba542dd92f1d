"""Blocks of rows for the runtime, from anything an estimator was given.

A `Source` says how rows are cut into blocks and loads one block at a time. `ArraySource` has its
rows in this process; `DaskSource` has dask arrays, whose blocks may be in a store, on a cluster, or
not computed yet.

The columns may be cut too, into *parts*. The columns of one part in one block of rows are a *column
block*. Column blocks are numbered from left to right and then downwards. If columns are not cut,
each block has one column block, with its own number.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import accumulate, chain, pairwise
from typing import Any, NamedTuple, Protocol, TypeVar

import dask
import dask.array as da
import numpy as np
import scipy.sparse
from dask.core import get_dependencies
from dask.delayed import Delayed, delayed
from dask.optimization import cull
from numpy.typing import NDArray

from dask_dml._data.chunking import FEWEST_PARTS, choose_grid, split_rows
from dask_dml._data.dask_collections import align_row_chunks, delayed_chunks, find_chunk_sizes
from dask_dml._data.dtypes import default_names
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import (
    ColumnBlocks,
    as_csr,
    column_edges,
    csr_rows,
    empty_csr,
    is_csr,
    matrix_nbytes,
)
from dask_dml.errors import DataError

T = TypeVar("T", bound=tuple[Any, ...])

# Blocks that are read while an earlier one is in use.
READ_AHEAD = 2


class RawBlock(NamedTuple):
    """X of shape (n, p), y of shape (n,) and weights of shape (n,) or None, as they were given.

    If columns are cut, only one of the column blocks has y and the weights.
    """

    X: Any
    y: Any
    sample_weight: NDArray[np.generic] | None


# Loads one block; can be pickled and called on the machine that needs the block.
BlockLoader = Callable[[], RawBlock]


@dataclass(frozen=True)  # slots are slow to pickle, and calls send one range for each block
class RowRange:
    """A range of rows in a chunk; None as ``stop`` is the end of the chunk."""

    start: int
    stop: int | None


WHOLE = RowRange(0, None)


class Cut(NamedTuple):
    """A block as a range of rows in a chunk."""

    chunk: int
    rows: RowRange


def slice_rows(values: Any, rows: RowRange) -> Any:
    """Return some rows of X, y or weights without copying their values."""
    if rows == WHOLE:
        return values
    if is_csr(values):
        return csr_rows(values, rows.start, values.shape[0] if rows.stop is None else rows.stop)
    return values[rows.start : rows.stop]


def slice_block(block: RawBlock, rows: RowRange) -> RawBlock:
    """Return some rows of a block without copying their values."""
    return RawBlock(*(None if values is None else slice_rows(values, rows) for values in block))


@dataclass(frozen=True, slots=True)
class PartLoader:
    """Loads a block that is a part of a chunk; parts of one chunk may be read together."""

    whole: BlockLoader
    cut: Cut

    def __call__(self) -> RawBlock:
        return slice_block(self.whole(), self.cut.rows)


def shares_chunk(block: object, other: object) -> bool:
    """Whether two loaders load parts of the same chunk, so that reading it once is enough."""
    return (
        isinstance(block, PartLoader)
        and isinstance(other, PartLoader)
        and block.cut.chunk == other.cut.chunk
    )


def find_continuations(loaders: Sequence[BlockLoader]) -> frozenset[int]:
    """Return the numbers of the blocks that are in the same chunk as the block before them."""
    pairs = enumerate(pairwise(loaders), 1)
    return frozenset(number for number, (other, block) in pairs if shares_chunk(block, other))


@dataclass(frozen=True, slots=True)
class ColumnLayout:
    """The cut of a source's columns into parts, and the owners of columns or rows."""

    edges: tuple[int, ...]  # first column of each part, and the number of all columns
    # The owner of each part, whose workers alone may read it; empty if all workers may.
    owners: tuple[str, ...]
    of_target: int = 0  # number of the part that has the target and the weights
    # The owner of each block of whole rows; empty if rows have no owners.
    block_owners: tuple[str, ...] = ()

    @property
    def n_parts(self) -> int:
        """Number of column blocks in each block."""
        return len(self.owners)

    @property
    def is_owned(self) -> bool:
        """Whether some columns or rows have an owner."""
        return any(self.all_owners)

    @property
    def all_owners(self) -> tuple[str, ...]:
        """Each owner once; an empty name stands for data without an owner."""
        return tuple(dict.fromkeys(self.block_owners or self.owners))

    def owner(self, number: int) -> str:
        """Return the owner of a column block; empty if it has none."""
        if self.block_owners:
            return self.block_owners[self.block(number)]
        return self.owners[number % self.n_parts]

    def block(self, number: int) -> int:
        """Return the block that a column block belongs to."""
        return number // self.n_parts

    def in_block(self, block: int) -> range:
        """Return the numbers of the column blocks in a block."""
        return range(block * self.n_parts, (block + 1) * self.n_parts)


class Source(Protocol):
    """Rows in blocks.

    - ``feature_names``: names of the columns; x0, x1, ... if they have none.
    - ``row_chunks``: rows of each block.
    - ``block_nbytes``, ``column_block_nbytes``: bytes of X in memory, of each block and of each
      column block.
    - ``read_nbytes``: bytes of the largest part of a table that blocks are made of; 0 if they are
      read as they are.
    """

    @property
    def feature_names(self) -> tuple[str, ...]: ...
    @property
    def row_chunks(self) -> tuple[int, ...]: ...
    @property
    def columns(self) -> ColumnLayout: ...
    @property
    def block_nbytes(self) -> tuple[float, ...]: ...
    @property
    def column_block_nbytes(self) -> tuple[float, ...]: ...
    @property
    def read_nbytes(self) -> float: ...

    def loaders(self) -> list[BlockLoader]:
        """Return one loader for each block."""


class WholeRows:
    """The properties of a `Source` that has its rows in this process."""

    feature_names: tuple[str, ...]
    block_nbytes: Any
    read_nbytes = 0.0

    @property
    def columns(self) -> ColumnLayout:
        """Columns are not cut."""
        return ColumnLayout((0, len(self.feature_names)), ("",))

    @property
    def column_block_nbytes(self) -> tuple[float, ...]:
        nbytes: tuple[float, ...] = self.block_nbytes
        return nbytes


@dataclass(frozen=True, eq=False)
class ArraySource(WholeRows):
    """Rows in this process: an array or CSR matrix X, which ``row_chunks`` cuts into blocks."""

    X: Any
    y: NDArray[np.generic]
    sample_weight: NDArray[np.generic] | None
    feature_names: tuple[str, ...]
    row_chunks: tuple[int, ...]

    @property
    def block_nbytes(self) -> tuple[float, ...]:
        return tuple(float(matrix_nbytes(load().X)) for load in self.loaders())

    def loaders(self) -> list[BlockLoader]:
        """Return one loader for each block; they copy nothing."""
        whole = RawBlock(self.X, self.y, self.sample_weight)
        edges = np.cumsum((0, *self.row_chunks)).tolist()
        return [partial(slice_block, whole, RowRange(*own)) for own in pairwise(edges)]


@dataclass(frozen=True, slots=True)
class GraphLoader:
    """Computes one block from its own part of a task graph, in the process that calls it."""

    graph: Mapping[Any, Any]
    keys: tuple[Any, ...]

    def culled(self) -> GraphLoader:
        """Return a loader with only the tasks that its keys need."""
        return GraphLoader(dict(cull(self.graph, [*self.keys])[0]), self.keys)

    def __call__(self) -> RawBlock:
        return make_raw_block(dask.get(self.graph, [*self.keys]))


def fetch_block(parts: Sequence[Delayed]) -> RawBlock:
    """Fetch one block from a cluster."""
    return make_raw_block(dask.compute(*parts))


def load_column_blocks(loaders: Sequence[BlockLoader], of_target: int) -> RawBlock:
    """Load one block from its column blocks."""
    loaded = [load() for load in loaders]
    return loaded[of_target]._replace(X=ColumnBlocks(tuple(each.X for each in loaded)))


def make_raw_block(values: Sequence[Any]) -> RawBlock:
    """Make a block of X alone, of X and y, or of X, y and weights."""
    return RawBlock(*values, *(None for _ in range(3 - len(values))))


@dataclass(frozen=True, eq=False)
class DaskSource:
    """Rows in dask arrays with the same row chunks.

    ``parts`` are X, or its columns side by side; each chunk of columns makes column blocks of its
    own. If there is only one, large chunks are split into several blocks. ``known_nbytes`` are the
    bytes of X in each chunk, row by row, if they are known without computing it. ``owners`` has the
    owner of each chunk of columns, or is empty, and ``of_target`` is the number of the chunk of
    columns that has y and the weights. ``chunk_owners`` has the owner of each chunk of rows, or is
    empty. See `split_rows` for ``fewest_parts``; with 0, chunks stay whole.
    """

    parts: tuple[da.Array, ...]
    y: da.Array
    sample_weight: da.Array | None
    feature_names: tuple[str, ...]
    known_nbytes: tuple[float, ...] | None = None
    owners: tuple[str, ...] = ()
    of_target: int = 0
    chunk_owners: tuple[str, ...] = ()
    read_nbytes: float = 0.0
    fewest_parts: int = FEWEST_PARTS

    @cached_property
    def columns(self) -> ColumnLayout:
        """The cut of the columns, and the owners."""
        widths = [int(width) for part in self.parts for width in part.chunks[1]]
        owners = self.owners or ("",) * len(widths)
        pairs = zip(self.chunk_owners, self._split, strict=True) if self.chunk_owners else ()
        block_owners = tuple(owner for owner, blocks in pairs for _ in blocks)
        return ColumnLayout(column_edges(widths), owners, self.of_target, block_owners)

    @property
    def row_chunks(self) -> tuple[int, ...]:
        return tuple(chain.from_iterable(self._split))

    @property
    def column_block_nbytes(self) -> tuple[float, ...]:
        if self.columns.n_parts > 1:
            return self._chunk_nbytes
        return tuple(
            nbytes * (n / max(sum(parts), 1))
            for nbytes, parts in zip(self._chunk_nbytes, self._split, strict=True)
            for n in parts
        )

    @property
    def block_nbytes(self) -> tuple[float, ...]:
        nbytes, n_parts = self.column_block_nbytes, self.columns.n_parts
        return tuple(sum(nbytes[at : at + n_parts]) for at in range(0, len(nbytes), n_parts))

    @property
    def cuts(self) -> list[Cut]:
        """The chunk and the rows of each column block."""
        if self.columns.n_parts > 1:
            return [Cut(chunk, WHOLE) for chunk in range(len(self._chunk_nbytes))]
        cuts = []
        for chunk, parts in enumerate(self._split):
            starts = (0, *accumulate(parts[:-1]))
            ranges = zip(starts, (*starts[1:], None), strict=True)
            cuts += [Cut(chunk, RowRange(*rows)) for rows in ranges]
        return cuts

    @property
    def _rows(self) -> list[int]:
        return [int(n) for n in self.parts[0].chunks[0]]

    @cached_property
    def _split(self) -> list[tuple[int, ...]]:
        """Rows of the blocks in each row of chunks."""
        if not self.fewest_parts or sum(part.numblocks[1] for part in self.parts) > 1:
            return [(n,) for n in self._rows]
        return split_rows(self._rows, self._chunk_nbytes, self.fewest_parts)

    @cached_property
    def _chunk_nbytes(self) -> tuple[float, ...]:
        if self.known_nbytes is not None:
            return self.known_nbytes
        by_part = [np.outer(*part.chunks) * _estimate_value_nbytes(part) for part in self.parts]
        return tuple(np.hstack(by_part).ravel().tolist())

    @property
    def arrays(self) -> tuple[da.Array, ...]:
        """The parts of X, then y, then the weights if there are any."""
        return (*self.parts, *(a for a in (self.y, self.sample_weight) if a is not None))

    def chunks(self) -> list[tuple[Delayed, ...]]:
        """Return the chunks of X as Delayed; the target's column blocks also have y and weights."""
        chunks = delayed_chunks(*self.arrays)
        X = np.hstack(chunks[: len(self.parts)])
        # y has one chunk of columns, so its chunks and those of the weights make flat lists.
        targets = zip(*(column.ravel() for column in chunks[len(self.parts) :]), strict=True)
        return [
            (chunk, *target) if number == self.of_target else (chunk,)
            for row, target in zip(X, targets, strict=True)
            for number, chunk in enumerate(row)
        ]

    @property
    def is_on_cluster(self) -> bool:
        """Whether a cluster holds computed data of these arrays."""
        return any(needs_cluster(dict(array.__dask_graph__())) for array in self.arrays)

    def loaders(self) -> list[BlockLoader]:
        whole, columns = self.chunk_loaders(), self.columns
        if columns.n_parts > 1:
            return [
                partial(
                    load_column_blocks,
                    [whole[number] for number in columns.in_block(block)],
                    self.of_target,
                )
                for block in range(len(self._rows))
            ]
        return [
            whole[cut.chunk] if cut.rows == WHOLE else PartLoader(whole[cut.chunk], cut)
            for cut in self.cuts
        ]

    def chunk_loaders(self) -> list[BlockLoader]:
        """Return one loader for each chunk, with only the tasks that the chunk needs."""
        chunks = self.chunks()
        if self.is_on_cluster:
            return [partial(fetch_block, chunk) for chunk in chunks]
        graph = merge_graphs(chunks)
        return [GraphLoader(graph, tuple(part.key for part in chunk)).culled() for chunk in chunks]


def needs_cluster(graph: Mapping[Any, Any]) -> bool:
    """Whether a task graph uses data that a cluster has computed."""
    return any(
        type(task).__module__.startswith("distributed")
        # Frames made of such data name its keys, and leave its tasks out of their graphs.
        or not graph.keys() >= getattr(task, "dependencies", frozenset())
        for task in graph.values()
    )


def merge_graphs(chunks: Sequence[tuple[Delayed, ...]]) -> dict[Any, Any]:
    """Return the tasks that make the chunks, by key."""
    # Chunks of an array share its whole graph: merging each graph once saves time.
    graphs = {id(part.dask): part.dask for chunk in chunks for part in chunk}
    return {key: task for graph in graphs.values() for key, task in dict(graph).items()}


def find_dependencies(graph: Mapping[Any, Any], key: Any) -> Iterable[Any]:
    """Return the keys that a task needs; Dask writes tasks as objects or as tuples."""
    task = graph.get(key)
    if isinstance(task, tuple):
        return get_dependencies(graph, key)
    return getattr(task, "dependencies", ())


def merge_column_blocks(source: DaskSource, is_recut: bool) -> DaskSource:
    """Return a source of the same data whose columns are not cut.

    With ``is_recut`` it gets new row chunks, of a size that several workers can share.
    """
    X = source.parts[0] if len(source.parts) == 1 else da.concatenate(source.parts, axis=1)
    rows: Any = X.chunks[0]
    if is_recut:
        value_nbytes = sum(source.block_nbytes) / max(math.prod(X.shape), 1)
        rows = choose_grid(X.shape[0], X.shape[1], value_nbytes).row_chunks
    X = X.rechunk({0: rows, 1: -1})
    weight = source.sample_weight
    return DaskSource(
        (X,),
        source.y.rechunk({0: rows}),
        None if weight is None else weight.rechunk((rows,)),
        source.feature_names,
    )


def _estimate_value_nbytes(part: da.Array) -> float:
    """Return the mean bytes of a value of an array, which for sparse rows may be less than one."""
    if not (is_csr(part._meta) or isinstance(part._meta, CategoricalBlock)):
        return float(part.dtype.itemsize)
    # The number of stored values is unknown before a chunk is computed: the first one with rows
    # stands for all.
    chunk = int(np.argmax(np.array(part.chunks[0]) > 0))
    first = part.to_delayed(optimize_graph=True)[chunk][0]
    nbytes: int = delayed(matrix_nbytes)(first).compute()
    return float(nbytes / (part.chunks[0][chunk] * part.chunks[1][0]))


def dask_source(
    X: da.Array | Sequence[da.Array],
    y: da.Array,
    sample_weight: da.Array | None,
    feature_names: Sequence[str] | None,
) -> DaskSource:
    """Make a source of dask arrays, whose row chunks become those of X.

    X may be several arrays: the columns side by side, with the same row chunks. y has shape (n,),
    or (n, T) for several targets. Without ``feature_names``, columns are named x0, x1, ...
    DataError refuses dimensions or lengths that do not match.
    """
    parts: tuple[da.Array, ...] = (X,) if isinstance(X, da.Array) else tuple(X)
    columns = {"y": y} if sample_weight is None else {"y": y, "sample_weight": sample_weight}
    for name, column in columns.items():
        if column.ndim != 1 and not (name == "y" and column.ndim == 2):
            raise DataError(f"{name} must have 1 dimension, found {column.ndim}: {column.shape}")
    known = find_chunk_sizes(*map(_check_matrix, parts), *columns.values())
    parts = tuple(known[: len(parts)])
    n_rows, n_columns = parts[0].shape[0], sum(part.shape[1] for part in parts)
    aligned = align_row_chunks(parts[0], **dict(zip(columns, known[len(parts) :], strict=True)))
    names = tuple(default_names(n_columns) if feature_names is None else feature_names)
    if n_rows * n_columns == 0:
        raise DataError(
            f"X has shape {(n_rows, n_columns)}: at least one row and one column are needed"
        )
    return DaskSource(parts, aligned["y"], aligned.get("sample_weight"), names)


def _check_matrix(X: da.Array) -> da.Array:
    """Refuse other arrays than matrices of numbers; convert sparse blocks to CSR."""
    if X.ndim != 2:
        raise DataError(f"X must have 2 dimensions, found {X.ndim}: shape {X.shape}")
    if X.dtype.kind not in "biufO":
        raise DataError(f"X holds {X.dtype} values and real numbers are needed: convert it")
    if scipy.sparse.issparse(X._meta) and not is_csr(X._meta):
        form = partial(as_csr, dtype=X.dtype)
        X = da.map_blocks(form, X, dtype=X.dtype, meta=empty_csr(X.shape[1], X.dtype))
    return X


def read_ahead(
    blocks: Iterable[T | BlockLoader], n_ahead: int = READ_AHEAD
) -> Iterator[T | RawBlock]:
    """Yield blocks, loading two of them while an earlier one is in use.

    So a slow store has two requests at a time, and decoding can use two cores. With ``n_ahead=0``,
    each is loaded when the earlier ones are no longer in use.
    """
    with ThreadPoolExecutor(READ_AHEAD, thread_name_prefix="dml-read-ahead") as readers:
        coming: deque[tuple[list[T | BlockLoader], Future[RawBlock] | None]] = deque()
        for block in blocks:
            if coming and shares_chunk(block, coming[-1][0][-1]):
                coming[-1][0].append(block)
                continue
            reading = None
            if not isinstance(block, tuple):
                while coming and n_ahead == 0:
                    yield from _take_read(*coming.popleft())
                loader = block.whole if isinstance(block, PartLoader) else block
                # In the context of this task, where user code may ask for its worker.
                reading = readers.submit(copy_context().run, loader)
            if len(coming) > READ_AHEAD - 1:
                yield from _take_read(*coming.popleft())
            coming.append(([block], reading))
        while coming:
            yield from _take_read(*coming.popleft())


def _take_read(
    blocks: Iterable[T | BlockLoader], reading: Future[RawBlock] | None
) -> Iterator[T | RawBlock]:
    """Yield the blocks that one read provides."""
    for block in blocks:
        if isinstance(block, tuple):
            yield block
        elif reading is not None:
            rows = block.cut.rows if isinstance(block, PartLoader) else WHOLE
            yield slice_block(reading.result(), rows)
