"""Present any input of an estimator to the runtime as blocks of rows.

A `Source` defines how the rows are split into blocks and loads one block at a time. `ArraySource`
holds its rows in this process. `DaskSource` holds dask arrays, whose blocks may be in a store, on a
cluster, or not computed yet.

The columns may also be split into ranges, called *parts*, like the column chunks of a dask array.
Each block of rows then consists of one *column block* per part. Column blocks are numbered in
row-major order. If the columns are not split, column block i is simply block i.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import accumulate, chain, pairwise
from operator import methodcaller
from typing import Any, NamedTuple, Protocol, TypeVar

import dask
import dask.array as da
import numpy as np
import scipy.sparse
from dask.core import get_dependencies
from dask.delayed import Delayed, delayed
from dask.optimization import cull
from dask.task_spec import DataNode, Task, TaskRef
from dask.typing import Key
from numpy.typing import NDArray

from dask_dml._data.collections.chunking import MIN_PARTS, choose_grid, split_rows
from dask_dml._data.collections.coded_array import CodedArray, get_group_sizes
from dask_dml._data.collections.compute import compute, compute_tasks, to_parts
from dask_dml._data.collections.dask_arrays import (
    align_row_chunks,
    concatenate_columns,
    known_lengths,
    with_known_chunks,
)
from dask_dml._data.values.masks import fill_masked, undo_filling
from dask_dml._data.values.names import default_names
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import (
    ColumnBlocks,
    as_csr,
    csr_rows,
    empty_csr,
    is_csr,
    matrix_nbytes,
)
from dask_dml._utils.batches import chunk_edges, iter_batches
from dask_dml._utils.objects import without_keys, without_none
from dask_dml._utils.packing import as_layered, merge_layers
from dask_dml.errors import DataError

T = TypeVar("T", bound=tuple[Any, ...])

# Number of blocks to prefetch while an earlier block is in use.
READ_AHEAD = 2


class RawBlock(NamedTuple):
    """A block of unprocessed input: X of shape (n, p), y of shape (n,), and weights (n,) or None.

    If X is also chunked by columns, only one column chunk comes with y and the weights.
    """

    X: Any
    y: Any = None
    sample_weight: NDArray[np.generic] | None = None


# A loader loads one block. It is picklable, so it can run on the machine that needs the block.
BlockLoader = Callable[[], RawBlock]


# We avoid `slots=True` because it slows down pickling, and remote calls pickle one range per block.
@dataclass(frozen=True)
class RowRange:
    """A range of rows in a chunk; ``stop=None`` means the end of the chunk."""

    start: int
    stop: int | None


WHOLE: RowRange = RowRange(0, None)


class ChunkSlice(NamedTuple):
    """Locates a block within a dask array: the index of its chunk, and its rows in that chunk."""

    chunk: int
    rows: RowRange


def slice_rows(values: Any, rows: RowRange) -> Any:
    """Return a range of rows of X, y or the weights without copying the values."""
    if rows == WHOLE:
        return values
    if is_csr(values):
        return csr_rows(values, rows.start, values.shape[0] if rows.stop is None else rows.stop)
    return values[rows.start : rows.stop]


def slice_block(block: RawBlock, rows: RowRange) -> RawBlock:
    """Return a range of rows of a block without copying the values."""
    return RawBlock(*(None if values is None else slice_rows(values, rows) for values in block))


@dataclass(frozen=True, slots=True)
class SliceLoader:
    """Loads a block that is a slice of a chunk. Slices of the same chunk can share one read."""

    whole: BlockLoader
    chunk_slice: ChunkSlice

    def __call__(self) -> RawBlock:
        return slice_block(self.whole(), self.chunk_slice.rows)


def slice_loader(whole: BlockLoader, chunk_slice: ChunkSlice) -> BlockLoader:
    """Return the loader of a block, given that of its chunk."""
    return whole if chunk_slice.rows == WHOLE else SliceLoader(whole, chunk_slice)


def shares_chunk(block: object, other: object) -> bool:
    """Whether two loaders read from the same dask chunk, so that one read can serve both."""
    return (
        isinstance(block, SliceLoader)
        and isinstance(other, SliceLoader)
        and block.chunk_slice.chunk == other.chunk_slice.chunk
    )


@dataclass(frozen=True, slots=True)
class ColumnLayout:
    """How X is split into column ranges (*parts*), and which parties own its columns or rows.

    Each block of rows consists of one *column block* per part, numbered in row-major order.
    """

    # A part is a range of adjacent columns; part j has the columns `edges[j]:edges[j + 1]`.
    edges: tuple[int, ...]
    target_part: int = 0  # index of the column range that is stored together with y and the weights
    # The party whose workers alone may read each column block; empty if all workers may.
    block_parties: tuple[str, ...] = ()

    @property
    def n_parts(self) -> int:
        """Number of ranges into which the columns are split."""
        return len(self.edges) - 1

    @property
    def has_whole_rows(self) -> bool:
        return self.n_parts == 1

    @property
    def is_owned(self) -> bool:
        """Whether any columns or rows belong to a party."""
        return bool(self.block_parties)

    @property
    def has_owned_rows(self) -> bool:
        """Whether parties hold whole rows."""
        return self.is_owned and self.has_whole_rows

    @property
    def target_parties(self) -> tuple[str, ...]:
        """The party that holds the target of each block of rows, which stands for its region."""
        return self.block_parties[self.target_part :: self.n_parts]

    @property
    def all_parties(self) -> tuple[str, ...]:
        """The distinct party names; "" stands for data that belongs to no party."""
        return tuple(dict.fromkeys(self.block_parties or [""]))

    def party(self, number: int) -> str:
        """Return the party that owns the column block with this row-major index, or "" if none."""
        return self.block_parties[number] if self.block_parties else ""

    def block(self, number: int) -> int:
        """Return the index of the row block that contains the column block ``number``."""
        return number // self.n_parts

    def in_block(self, block: int) -> range:
        """Return the row-major indices of the column blocks that make up one row block."""
        return range(block * self.n_parts, (block + 1) * self.n_parts)

    def in_blocks(self, blocks: Iterable[int]) -> list[int]:
        """Like `in_block`, for several row blocks."""
        return [number for block in blocks for number in self.in_block(block)]


class Source(Protocol):
    """Training data that is split into blocks of rows.

    - ``feature_names``: the column names, or x0, x1, ... if the columns are unnamed.
    - ``row_chunks``: the number of rows in each block.
    - ``block_nbytes``: the in-memory size of X in bytes, for each block of rows.
    - ``column_block_nbytes``: the same sizes, broken down by column chunk in row-major order.
    """

    @property
    def feature_names(self) -> Sequence[str]: ...
    @property
    def row_chunks(self) -> tuple[int, ...]: ...
    @property
    def columns(self) -> ColumnLayout: ...
    @property
    def block_nbytes(self) -> tuple[float, ...]: ...
    @property
    def column_block_nbytes(self) -> tuple[float, ...]: ...

    def loaders(self) -> list[BlockLoader]:
        """Return one loader for each block."""


class WholeRows:
    """Mixin with the properties of a `Source` whose rows are all in this process."""

    feature_names: Sequence[str]
    block_nbytes: Any

    @property
    def columns(self) -> ColumnLayout:
        """A `ColumnLayout` with all columns in a single range."""
        return ColumnLayout(edges=(0, len(self.feature_names)))

    @property
    def column_block_nbytes(self) -> tuple[float, ...]:
        nbytes: tuple[float, ...] = self.block_nbytes
        return nbytes


@dataclass(frozen=True, eq=False)
class ArraySource(WholeRows):
    """In-memory data: an array or CSR matrix X, split into blocks according to ``row_chunks``."""

    X: Any
    y: NDArray[np.generic]
    sample_weight: NDArray[np.generic] | None
    feature_names: Sequence[str]
    row_chunks: tuple[int, ...]
    offset: NDArray[np.float64] | None = None  # see `DaskSource`

    @property
    def block_nbytes(self) -> tuple[float, ...]:
        return tuple(float(matrix_nbytes(load().X)) for load in self.loaders())

    def loaders(self) -> list[BlockLoader]:
        """Return one loader per block. The loaders return views, not copies."""
        whole = RawBlock(self.X, self.y, self.sample_weight)
        edges = chunk_edges(self.row_chunks)
        return [
            partial(slice_block, whole, RowRange(start, stop)) for start, stop in pairwise(edges)
        ]


@dataclass(frozen=True, slots=True)
class GraphLoader:
    """Computes one block from its subgraph of a task graph, in the calling process."""

    graph: Mapping[Any, Any]
    keys: tuple[Key, ...]  # the outputs: the tasks whose results are returned
    # The keys that the graph uses but does not compute, and their values or a future of them.
    input_keys: tuple[Key, ...] = ()
    inputs: Any = ()

    def culled(self) -> GraphLoader:
        """Return a loader with only the tasks that its keys need."""
        needed, _ = cull(self.graph, list(self.keys))
        return GraphLoader(dict(needed), self.keys)

    def without(self, shared: GraphLoader) -> GraphLoader:
        """Return a loader that leaves out the tasks of ``shared``.

        Before it can run, its ``inputs`` must be set to the result of ``shared.run_tasks()``.
        """
        unshared = without_keys(self.graph, shared.graph)
        return GraphLoader(unshared, self.keys, input_keys=shared.keys)

    def run_tasks(self) -> Sequence[Any]:
        """Run the graph in this thread, and return the result of each task in ``keys``."""
        pairs = zip(self.input_keys, self.inputs, strict=True)
        input_nodes = {key: DataNode(key, value) for key, value in pairs}
        # A block's tasks are a part of its turn at the gate, and no user's callback expects them.
        return tuple(dask.get({**self.graph, **input_nodes}, list(self.keys), callbacks=()))

    def __call__(self) -> RawBlock:
        return make_raw_block(self.run_tasks())


def fetch_block(parts: Sequence[Delayed]) -> RawBlock:
    """Fetch one block from a cluster."""
    return make_raw_block(compute(*parts))


def load_column_blocks(loaders: Sequence[BlockLoader], target_part: int) -> RawBlock:
    """Load all column chunks of one block of rows, and combine them into a single block.

    Its y and weights are those of the column chunk with the index ``target_part``.
    """
    loaded = [load() for load in loaders]
    return loaded[target_part]._replace(X=ColumnBlocks(tuple(block.X for block in loaded)))


def make_raw_block(values: Sequence[Any]) -> RawBlock:
    """Build a block from (X,), (X, y) or (X, y, sample_weight), with NaN for masked values."""
    return RawBlock(*map(fill_masked, values, RawBlock._fields))


@dataclass(frozen=True, eq=False)
class LoadedChunks:
    """Chunks that have been read already, which take the place of some tasks of a source.

    - ``chunks``: by the key of its task, a `HeldChunk` if ``is_local``, and else a future of one.
    - ``is_kept``: whether a later pass needs them too. Otherwise each is freed as it is taken.
    """

    chunks: dict[Key, Any] = field(default_factory=dict)
    is_local: bool = True
    is_kept: bool = False

    def make_tasks(self) -> dict[Key, Task]:
        """Return tasks that give the same results as the source's own."""
        hand_over = methodcaller("hand_over", self.is_kept)
        return {
            key: Task(key, hand_over, chunk if self.is_local else TaskRef(chunk.key))
            for key, chunk in self.chunks.items()
        }

    @property
    def futures(self) -> dict[Key, Any]:
        """The futures by their own keys."""
        return {} if self.is_local else {future.key: future for future in self.chunks.values()}

    def release(self) -> None:
        """Let the chunks go once the tasks that were made so far have run."""
        for future in self.futures.values():
            future.release()
        self.chunks.clear()


@dataclass(frozen=True, eq=False)
class DaskSource:
    """Training data in dask arrays that have identical row chunks.

    If their lengths are unknown, the source has no blocks until `load_source` has read it.

    - ``parts``: X, or several arrays that hold its columns side by side. If X has several column
      chunks, the blocks follow its row chunks. Otherwise, large chunks are split by rows into
      several blocks.
    - ``known_nbytes``: the size of each chunk of X in bytes, in row-major order, if it is known
      without computing X.
    - ``row_nbytes``: the size of a row of X, if its width and dtype do not tell it.
    - ``target_part``: the index of the column chunk that holds y and the weights.
    - ``chunk_parties``: the party that owns each chunk of X, in row-major order; may be empty.
    - ``min_parts``: the number of blocks that `split_rows` aims for; 0 disables splitting.
    - ``offset``: `Rows.offset` with the same row chunks. It is no part of the blocks.
    - ``mixes_all_chunks``: whether every chunk has rows from all over another source, so that
      computing one by itself takes a whole pass over that source.
    - ``max_block_rows``: longer chunks are split even if they have few bytes.
    - ``loaded``: the chunks that `load_source` has read.
    """

    parts: tuple[da.Array, ...]
    y: da.Array
    sample_weight: da.Array | None
    feature_names: Sequence[str]
    known_nbytes: tuple[float, ...] | None = None
    row_nbytes: float | None = None
    target_part: int = 0
    chunk_parties: tuple[str, ...] = ()
    min_parts: int = MIN_PARTS
    offset: da.Array | None = None
    mixes_all_chunks: bool = False
    max_block_rows: float = math.inf
    loaded: LoadedChunks = field(default_factory=LoadedChunks)

    @cached_property
    def columns(self) -> ColumnLayout:
        """How the columns are split, and which parties own the data."""
        widths = [int(width) for part in self.parts for width in part.chunks[1]]
        # A large chunk is split into several blocks, which all belong to the chunk's party.
        slices = self.chunk_slices if self.chunk_parties else []
        block_parties = tuple(self.chunk_parties[each.chunk] for each in slices)
        return ColumnLayout(chunk_edges(widths), self.target_part, block_parties)

    @property
    def _n_parts(self) -> int:
        return sum(part.numblocks[1] for part in self.parts)

    @property
    def row_chunks(self) -> tuple[int, ...]:
        return tuple(chain.from_iterable(self._block_lengths))

    @property
    def column_block_nbytes(self) -> tuple[float, ...]:
        """The bytes of each column block, or of each block if the columns are not split.

        If a chunk is split into several blocks, each gets a share in proportion to its rows.
        """
        if self.columns.n_parts > 1:
            return self._chunk_nbytes  # Column chunks are never split by rows.
        block_nbytes = []
        for chunk_nbytes, block_lengths in zip(
            self._chunk_nbytes, self._block_lengths, strict=True
        ):
            n_chunk_rows = max(sum(block_lengths), 1)
            block_nbytes += [chunk_nbytes * (n_rows / n_chunk_rows) for n_rows in block_lengths]
        return tuple(block_nbytes)

    @property
    def block_nbytes(self) -> tuple[float, ...]:
        """The size of each block of rows, which is the sum over its column blocks."""
        return tuple(map(sum, iter_batches(self.column_block_nbytes, self.columns.n_parts)))

    @property
    def chunk_slices(self) -> list[ChunkSlice]:
        """For each column block (see `ColumnLayout`), its dask chunk and its rows in that chunk."""
        if self._n_parts > 1:
            return [ChunkSlice(chunk, WHOLE) for chunk in range(len(self._chunk_nbytes))]
        chunk_slices = []
        for chunk, lengths in enumerate(self._block_lengths):
            cuts = list(accumulate(lengths[:-1]))
            # The last range is open, so that the only block of a chunk equals `WHOLE`.
            for start, stop in zip([0, *cuts], [*cuts, None], strict=True):
                chunk_slices.append(ChunkSlice(chunk, RowRange(start, stop)))
        return chunk_slices

    @property
    def _chunk_lengths(self) -> list[int]:
        return [int(n) for n in self.parts[0].chunks[0]]

    @cached_property
    def _block_lengths(self) -> list[tuple[int, ...]]:
        """For each row chunk, the number of rows in each of the blocks that it is split into."""
        has_column_chunks = self._n_parts > 1
        is_splitting_disabled = not self.min_parts
        if has_column_chunks or is_splitting_disabled:
            return [(n,) for n in self._chunk_lengths]
        return split_rows(
            self._chunk_lengths, self._chunk_nbytes, self.min_parts, self.max_block_rows
        )

    @cached_property
    def _chunk_nbytes(self) -> tuple[float, ...]:
        """The size of each chunk of X, in row-major order."""
        if self.known_nbytes is not None:
            return self.known_nbytes
        if self.row_nbytes is not None:
            return tuple(n_rows * self.row_nbytes for n_rows in self._chunk_lengths)
        # The outer product of an array's heights and widths counts the values in each chunk.
        by_part = [np.outer(*part.chunks) * _estimate_value_nbytes(part) for part in self.parts]
        return tuple(np.hstack(by_part).ravel().tolist())

    def with_known_nbytes(self) -> DaskSource:
        """Return a source that keeps its sizes if its arrays are replaced by equal ones."""
        return replace(self, known_nbytes=self._chunk_nbytes)

    @property
    def arrays(self) -> tuple[da.Array, ...]:
        """All dask arrays: those that make up X, then y, then the weights if there are any."""
        if self.sample_weight is None:
            return (*self.parts, self.y)
        return (*self.parts, self.y, self.sample_weight)

    def with_arrays(self, arrays: Sequence[da.Array]) -> DaskSource:
        """Return a source with other dask arrays, given in the order of the property `arrays`."""
        n_feature_arrays = len(self.parts)
        y, *optional_weight = arrays[n_feature_arrays:]
        weight = optional_weight[0] if optional_weight else None
        return replace(self, parts=tuple(arrays[:n_feature_arrays]), y=y, sample_weight=weight)

    @property
    def fields(self) -> dict[str, da.Array]:
        """The arrays by name, including the offset. Of several parts, X is the first."""
        given = {"y": self.y, "sample_weight": self.sample_weight, "offset": self.offset}
        return {"X": self.parts[0], **without_none(given)}

    def with_fields(self, fields: Mapping[str, da.Array]) -> DaskSource:
        """Return a source in which some of the `fields` are replaced."""
        per_row: dict[str, Any] = self.fields | dict(fields)
        return replace(self, parts=(per_row.pop("X"), *self.parts[1:]), **per_row)

    @property
    def has_lengths(self) -> bool:
        """Whether the number of rows in each chunk is known."""
        return known_lengths(self.parts[0]) is not None

    def with_lengths(self) -> DaskSource:
        """Count any rows that are unknown, and rechunk the other arrays to match the rows of X.

        Raises DataError if the lengths do not match, or if X is empty.
        """
        fields = self.fields
        sized = dict(zip(fields, with_known_chunks(*fields.values()), strict=True))
        source = self.with_fields(align_row_chunks(**sized))
        shape = sized["X"].shape[0], sum(part.shape[1] for part in self.parts)
        if 0 in shape:
            raise DataError(f"X has shape {shape}: at least one row and one column are needed")
        return source

    def chunks(self) -> list[tuple[Delayed, ...]]:
        """Return a tuple of Delayed for each chunk of X, in row-major order.

        The tuple is ``(X, y)`` or ``(X, y, sample_weight)`` in the column chunk ``target_part``,
        and ``(X,)`` in the other column chunks. Pass the computed values to `make_raw_block`.
        """
        grids = [to_parts(undo_filling(array)) for array in self.arrays]
        feature_grid = np.hstack(grids[: len(self.parts)])
        # y and the weights have a single column chunk, so `ravel` gives one chunk per row chunk.
        targets = zip(*(grid.ravel() for grid in grids[len(self.parts) :]), strict=True)
        return [
            (chunk, *target) if part == self.target_part else (chunk,)
            for grid_row, target in zip(feature_grid, targets, strict=True)
            for part, chunk in enumerate(grid_row)
        ]

    def loaded_chunks(self, is_local: bool) -> list[tuple[Delayed, ...]]:
        """Like `chunks`, but from what is loaded in this process, or else on the cluster."""
        chunks = self.chunks()
        if not self.loaded.chunks or self.loaded.is_local != is_local:
            return chunks
        graph = as_layered(merge_graphs(chunks) | self.loaded.make_tasks())
        (layer,) = graph.layers
        return [tuple(Delayed(part.key, graph, layer=layer) for part in chunk) for chunk in chunks]

    @cached_property
    def is_on_cluster(self) -> bool:
        """Whether any of the arrays depends on data that is persisted on a cluster."""
        return any(needs_cluster(merge_layers([undo_filling(each).dask])) for each in self.arrays)

    def loaders(self) -> list[BlockLoader]:
        """Return one loader per block, which slices a chunk or joins several column chunks."""
        chunk_loaders = self.chunk_loaders()
        if self.columns.has_whole_rows:
            return [slice_loader(chunk_loaders[cut.chunk], cut) for cut in self.chunk_slices]
        by_block = iter_batches(chunk_loaders, self.columns.n_parts)
        return [partial(load_column_blocks, loaders, self.target_part) for loaders in by_block]

    def chunk_loaders(self) -> list[BlockLoader]:
        """Return one loader for each chunk, with only the tasks that the chunk needs."""
        if self.is_on_cluster:
            return [partial(fetch_block, chunk) for chunk in self.chunks()]
        return list(make_graph_loaders(self.loaded_chunks(is_local=True)))


def keep_loaded(source: Source) -> Source:
    """Return the source for a pass that leaves its loaded chunks to a later one."""
    if not isinstance(source, DaskSource):
        return source
    return replace(source, loaded=replace(source.loaded, is_kept=True))


def has_csr_blocks(source: Source) -> bool:
    """Whether the blocks of a source are CSR matrices. No block is read to find out."""
    if isinstance(source, DaskSource):
        return is_csr(source.parts[0]._meta)
    view_first_block = source.loaders()[0]
    return is_csr(view_first_block().X)


def needs_scheduler(task: object) -> bool:
    """Whether a task is a future or the barrier of a P2P shuffle, which `dask.get` cannot run."""
    return type(task).__module__.startswith("distributed")


def needs_cluster(graph: Mapping[Key, object]) -> bool:
    """Whether a task graph uses data that a cluster has computed."""
    for task in graph.values():
        if needs_scheduler(task):
            return True
        # A frame built on persisted data depends on keys whose tasks are not in its graph.
        has_all_dependencies = graph.keys() >= getattr(task, "dependencies", frozenset())
        if not has_all_dependencies:
            return True
    return False


def make_graph_loaders(chunks: Sequence[tuple[Delayed, ...]]) -> list[GraphLoader]:
    """Return a loader for each chunk of a source that is not on a cluster."""
    graph = merge_graphs(chunks)
    return [GraphLoader(graph, tuple(value.key for value in chunk)).culled() for chunk in chunks]


def merge_graphs(chunks: Sequence[tuple[Delayed, ...]]) -> dict[Key, Any]:
    """Return a single graph with all tasks that compute the chunks."""
    return merge_layers(value.dask for chunk in chunks for value in chunk)


def get_task_dependencies(graph: Mapping[Any, Any], key: Key) -> Iterable[Key]:
    """Return the keys that a task depends on, whether it is a task object or a legacy tuple."""
    task = graph.get(key)
    if isinstance(task, tuple):
        return get_dependencies(graph, key)
    return getattr(task, "dependencies", ())


def merge_column_blocks(source: DaskSource, is_recut: bool) -> DaskSource:
    """Return a source with the same data in which the columns are not split.

    With ``is_recut``, the rows are also rechunked to a size that spreads well over several workers.
    """
    X = source.parts[0] if len(source.parts) == 1 else concatenate_columns(source.parts)
    X = CodedArray.wrap(X, sum(map(get_group_sizes, source.parts), ()))
    row_chunks = X.chunks[0]
    if is_recut:
        value_nbytes = sum(source.block_nbytes) / max(math.prod(X.shape), 1)
        row_chunks = choose_grid(X.shape[0], X.shape[1], value_nbytes).row_chunks
    X = X.rechunk({0: row_chunks, 1: -1})
    weight = source.sample_weight
    return DaskSource(
        parts=(X,),
        y=source.y.rechunk({0: row_chunks}),
        sample_weight=None if weight is None else weight.rechunk((row_chunks,)),
        feature_names=source.feature_names,
        offset=None if source.offset is None else source.offset.rechunk((row_chunks,)),
    )


def has_varying_rows(X: da.Array) -> bool:
    """Whether the shape of a chunk does not tell its size."""
    return is_csr(X._meta) or isinstance(X._meta, CategoricalBlock)


def _estimate_value_nbytes(part: da.Array) -> float:
    """Estimate the mean bytes per element of an array, which can be below 1 for sparse data."""
    if not has_varying_rows(part):
        return float(part.dtype.itemsize)
    # The number of stored values is unknown until a chunk is computed, so we extrapolate from the
    # first non-empty chunk.
    heights, widths = part.chunks
    first_non_empty = int(np.argmax(np.array(heights) > 0))
    first_chunk = to_parts(part)[first_non_empty][0]
    held = part.dask.get(first_chunk.key)
    if is_csr(held):  # It was persisted in this process, and is not sent to a cluster for this.
        nbytes = matrix_nbytes(held)
    else:
        (nbytes,) = compute_tasks([delayed(matrix_nbytes)(first_chunk)], is_local=False)
    return float(nbytes / (heights[first_non_empty] * widths[0]))


def dask_source(
    X: da.Array | Sequence[da.Array],
    y: da.Array,
    sample_weight: da.Array | None,
    feature_names: Sequence[str] | None,
    offset: da.Array | None = None,
) -> DaskSource:
    """Build a source from dask arrays, rechunking y and the weights to match the rows of X.

    X may be several arrays with identical row chunks, which hold the columns side by side. y has
    shape (n,), or (n, T) for multiple targets. Without ``feature_names``, the columns are named x0,
    x1, ... Raises DataError if the dimensions or lengths do not match. If the length of X is
    unknown, all that concerns lengths is left to `load_source`.
    """
    parts: tuple[da.Array, ...] = (X,) if isinstance(X, da.Array) else tuple(X)
    given = {"y": y, "sample_weight": sample_weight, "offset": offset}
    per_row = without_none(given)
    for name, values in per_row.items():
        is_multi_output = name == "y" and values.ndim == 2
        if values.ndim != 1 and not is_multi_output:
            raise DataError(f"{name} must have 1 dimension, found {values.ndim}: {values.shape}")

    parts = tuple(map(_as_numeric_matrix, parts))
    if any(np.isnan(part.shape[1]) for part in parts):
        parts = tuple(with_known_chunks(*parts))
    if feature_names is None:
        feature_names = default_names(sum(part.shape[1] for part in parts))
    source = DaskSource(parts, y, sample_weight, feature_names, offset=offset)
    return source.with_lengths() if source.has_lengths else source


def _as_numeric_matrix(X: da.Array) -> da.Array:
    """Check that X is a numeric matrix, and convert sparse blocks to CSR."""
    if X.ndim != 2:
        raise DataError(f"X must have 2 dimensions, found {X.ndim}: shape {X.shape}")
    if X.dtype.kind not in "biufO":
        raise DataError(f"X holds {X.dtype} values and real numbers are needed: convert it")
    if scipy.sparse.issparse(X._meta) and not is_csr(X._meta):
        to_csr = partial(as_csr, dtype=X.dtype)
        X = da.map_blocks(to_csr, X, dtype=X.dtype, meta=empty_csr(X.shape[1], X.dtype))
    return X


def read_ahead(
    blocks: Iterable[T | BlockLoader], n_ahead: int = READ_AHEAD
) -> Iterator[T | RawBlock]:
    """Yield blocks in order, prefetching ``n_ahead`` chunks while the current one is in use.

    Each item of ``blocks`` is a loader, or a tuple that is already loaded and is yielded as is.
    Prefetching keeps requests in flight to a slow store and lets decoding use more cores. With
    ``n_ahead=0``, this thread loads a chunk, once the earlier blocks are no longer in use.
    """
    max_pending = max(n_ahead, 1)
    # Each entry has the blocks of one chunk, and the read of that chunk unless it is loaded.
    pending: deque[tuple[list[T | BlockLoader], BlockLoader | None]] = deque()

    def hand_out(n_kept: int) -> Iterator[T | RawBlock]:
        """Yield the blocks of the oldest pending chunks, until at most ``n_kept`` chunks remain."""
        while len(pending) > n_kept:
            yield from _iter_loaded(*pending.popleft())

    with ThreadPoolExecutor(max_pending, thread_name_prefix="dml-read-ahead") as readers:
        same_chunk: list[T | BlockLoader] = []  # the blocks of the latest entry
        for block in blocks:
            if same_chunk and shares_chunk(block, same_chunk[-1]):
                same_chunk.append(block)  # This list is already in `pending`.
                continue
            same_chunk = [block]
            reading: BlockLoader | None = None
            if not isinstance(block, tuple):
                loader = block.whole if isinstance(block, SliceLoader) else block
                # The loader runs in this task's context because user code may call `get_worker`.
                reading = readers.submit(copy_context().run, loader).result if n_ahead else loader
            yield from hand_out(n_kept=max_pending - 1)  # makes room for this chunk
            pending.append((same_chunk, reading))
        yield from hand_out(n_kept=0)


def _iter_loaded(
    blocks: Iterable[T | BlockLoader], reading: BlockLoader | None
) -> Iterator[T | RawBlock]:
    """Yield the data of the blocks that make up one chunk.

    Either the blocks are tuples, which already hold their data, and ``reading`` is None. Or they
    are loaders, and each gets its rows from ``reading``, which returns the whole chunk.
    """
    chunk = None if reading is None else reading()
    for block in blocks:
        if isinstance(block, tuple):
            yield block
        elif chunk is not None:
            rows = block.chunk_slice.rows if isinstance(block, SliceLoader) else WHOLE
            yield slice_block(chunk, rows)
