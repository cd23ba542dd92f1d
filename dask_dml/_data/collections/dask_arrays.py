"""Build, align and map dask arrays that have one row per sample and may have unknown length."""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from operator import getitem
from typing import Any, TypeAlias, TypeGuard, cast

import dask.array as da
import numpy as np
from dask.array.dispatch import concatenate_lookup
from dask.base import tokenize
from dask.delayed import delayed
from dask.highlevelgraph import HighLevelGraph
from dask.optimization import cull
from dask.task_spec import Task, TaskRef
from dask.typing import Key
from dask.utils import format_bytes, funcname, key_split
from numpy.typing import DTypeLike, NDArray
from scipy.sparse import hstack, vstack

from dask_dml._data.collections.chunking import BLOCK_BYTES
from dask_dml._data.collections.coded_array import CodedArray, get_group_sizes
from dask_dml._data.collections.compute import (
    compute_tasks,
    current_workers,
    snapshot_function,
    to_parts,
)
from dask_dml._data.values import origins
from dask_dml._faults.scope import using_cluster
from dask_dml._math.matrix.categorical import CodedMatrix, codes_of
from dask_dml._math.matrix.operations import BlockMatrix, as_dense, stack_rows
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.dask_arrays import keep_when_persisting, recast
from dask_dml.errors import DataError, IncompatibleError

# Features, or what a model computes from them: a single block if in memory, and otherwise lazy.
RowArray: TypeAlias = BlockMatrix | da.Array
# Targets or weights that have been converted, and so are neither sparse nor a table.
RowValues: TypeAlias = NDArray[Any] | da.Array

# If the chunks of an on-disk array are smaller than this, one task reads several of them, because
# each task has an overhead of about a millisecond.
_PIECE_BYTES = 2_000_000
_ORIGIN = ("columns", "datasets")  # the attributes of `with_origin`
# An empty layer that marks the graph of a `PartyArray`, and so of every array derived from it.
PARTY_MARK = "dml-federated"
GRIDDED_ADVICE = "put dask_dml.wrappers.Gridded(...) around the whole model or search"


def as_chunked_array(values: Any, chunks: tuple[int, ...] | None = None) -> da.Array:
    """Wrap an on-disk array as a dask array whose chunks align with the on-disk ``chunks``.

    Each dask chunk spans all columns, unless that would make it larger than `BLOCK_BYTES` even at
    the height of a single on-disk chunk.
    """
    shape: tuple[int, ...] = values.shape
    stored_height, *widths = chunks or (1, *shape[1:])
    row_nbytes = values.dtype.itemsize * math.prod(shape[1:])
    if stored_height * row_nbytes <= BLOCK_BYTES:
        widths = list(shape[1:])
    # A piece is as high as one on-disk chunk. Each task reads a stack of whole pieces.
    piece_nbytes = stored_height * values.dtype.itemsize * math.prod(widths)
    pieces_per_task = max(_PIECE_BYTES // max(piece_nbytes, 1), 1)
    height = min(stored_height * pieces_per_task, shape[0])
    sliced = da.from_array(Sliced(values, values.dtype), chunks=(height, *widths), name=False)
    dtype = object if values.dtype.kind == "T" else values.dtype  # Dask cannot send StringDType.
    array: da.Array = sliced.map_blocks(_load_chunk, dtype, meta=np.empty(0, dtype))
    return array


def _load_chunk(chunk: Any, dtype: DTypeLike) -> NDArray[Any]:
    """Return a chunk as a NumPy array. For a single chunk, Dask passes on the `Sliced` itself."""
    return np.asanyarray(chunk, dtype)


class Sliced:
    """Wraps an array or DataFrame so that Dask can slice it by position.

    Its token is random, which stops Dask from copying or reading the data to hash it.
    """

    def __init__(self, values: Any, dtype: DTypeLike) -> None:
        self.values = getattr(values, "iloc", values)  # A DataFrame is sliced by position.
        self.name = uuid.uuid4().hex
        self.shape = values.shape
        self.dtype = dtype
        self.ndim = len(values.shape)

    def __getitem__(self, rows: object) -> object:
        return self.values[rows]

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> NDArray[Any]:
        values: NDArray[Any] = np.asanyarray(self.values[...], dtype)
        return values

    def __dask_tokenize__(self) -> str:
        return self.name


def is_federated(values: object) -> bool:
    """Whether the values are a `PartyArray`, or a dask array that is derived from one."""
    return isinstance(values, da.Array) and PARTY_MARK in values.dask.layers


def has_column_chunks(X: object) -> TypeGuard[da.Array]:
    """Whether X is a dask array whose samples are spread over several chunks."""
    return isinstance(X, da.Array) and X.npartitions > X.numblocks[0]


def with_whole_samples(X: da.Array) -> da.Array:
    """Return the array chunked along its first axis only.

    Raises IncompatibleError if such chunks would not fit in a worker's memory.
    """
    if not has_column_chunks(X):
        return X
    _check_joined_chunks_fit(X)
    whole: da.Array = X.rechunk(dict.fromkeys(range(1, X.ndim), -1))
    return whole


def _check_joined_chunks_fit(X: da.Array) -> None:
    """Raise IncompatibleError if a worker cannot hold a chunk of whole rows in each thread."""
    nbytes = count_joined_bytes(X)
    if nbytes <= BLOCK_BYTES:
        return
    for worker in current_workers():
        n_at_once = min(worker.n_threads, X.numblocks[0])
        if n_at_once * nbytes > worker.memory.copyable_bytes:
            raise IncompatibleError(
                f"this call needs whole rows, but X is chunked along its columns. Joining them "
                f"makes chunks of {format_bytes(int(nbytes))}, which are too large for the "
                f"{format_bytes(int(worker.memory.limit_bytes))} of {worker.name}: "
                f"{advise_rechunking(nbytes / max(X.chunks[0]))}"
            )


def count_joined_bytes(X: da.Array) -> int:
    """Return the size of the largest chunk of whole samples, or 0 if the shape does not tell it."""
    if np.isnan(X.size) or not isinstance(X._meta, np.ndarray):
        return 0
    sizes = get_group_sizes(X)
    width = math.prod(X.shape[1:]) - sum(sizes) + len(sizes)
    return int(max(X.chunks[0]) * width * X.dtype.itemsize)


def advise_rechunking(row_nbytes: float) -> str:
    """Say how to get chunks of whole rows that fit in memory."""
    n_rows = max(int(BLOCK_BYTES / row_nbytes), 1)
    # The buffers of Dask's default method, P2P, kill workers of 1 GB. Tasks can spill to disk.
    return (
        f"rechunk it into fewer rows, with X.rechunk(({n_rows}, -1), method='tasks') for a Dask "
        "array, such as dask.array.from_zarr(...) or a DataArray's data, or with "
        "X.repartition(..., layout='horizontal') for a dataset"
    )


def refuse_extra_dimensions(X: Any, argument: str = "X") -> None:
    """Raise DataError if X has more than two dimensions, and show how to make a matrix of it."""
    if getattr(X, "ndim", 0) > 2:
        raise DataError(
            f"{argument} must have 2 dimensions, found {X.ndim}: shape {X.shape}. For an xarray "
            f"cube, {GRIDDED_ADVICE}. Or keep the samples in the first dimension and combine the "
            f"others, with {argument}.stack(feature={argument}.dims[1:]) "
            f"for an xarray.DataArray, or else {argument}.reshape(len({argument}), -1)"
        )


def flatten_samples(X: Any) -> Any:
    """Reshape an array of shape (n, ...) to (n, p). A dask array keeps its row chunks."""
    width = math.prod(X.shape[1:])
    if not isinstance(X, da.Array):
        return np.asarray(X).reshape(len(X), width)
    return map_row_blocks(flatten_samples, with_whole_samples(X), X.dtype, (width,))


def densify(X: da.Array) -> da.Array:
    """Lazily expand sparse blocks and category codes."""
    dense: da.Array = X.map_blocks(as_dense, meta=np.empty((0, 0), X.dtype))
    return dense


def ravel_column(values: da.Array, argument: str) -> da.Array:
    """Turn a column of shape (n, 1) into shape (n,), with scikit-learn's warning."""
    if values.ndim == 1:
        return values
    if values.ndim != 2 or values.shape[1] != 1:
        raise DataError(f"{argument} should be a 1d array, got an array of shape {values.shape}")
    # The import is deferred because workers import this module.
    from sklearn.exceptions import DataConversionWarning

    warn_at_call_site(
        f"A column-vector {argument} was passed when a 1d array was expected. Please change its "
        "shape to (n_samples,), for example using ravel().",
        DataConversionWarning,
    )
    column: da.Array = values[:, 0]
    return column


@concatenate_lookup.register(CodedMatrix)
def _concatenate(matrices: Sequence[Any], axis: int = 0) -> object:
    """Concatenate `CodedMatrix` blocks, which are sparse one-hot matrices, for Dask.

    When blocks are stacked vertically, the result keeps their integer category codes, because
    models use the codes instead of the one-hot values.
    """
    blocks = [codes_of(X) for X in matrices]
    if axis == 0 and all(block is not None for block in blocks):
        return CodedMatrix(stack_rows(blocks))
    stack = vstack if axis == 0 else hstack
    return stack(matrices, format="csr")


WRAPPER_ADVICE = (
    "scikit-learn's CalibratedClassifierCV and similar wrappers need their rows in memory: put "
    "dask_dml.wrappers.ParallelPostFit(...) around the whole model, which loads the rows to fit, "
    "and predicts block by block"
)


class LazyRows(da.Array):
    """A dask array of per-row results, such as predictions, whose length is computed on demand.

    Dask does not know how many rows a frame has, so arrays made from a frame have unknown length.
    Two things fail for an ordinary dask array of unknown length, but work with this class:

    - `len`, which scikit-learn's metrics call.
    - Operators such as ``y - predictions``, where the length of y is known. If y has the same
      number of chunks, its chunk sizes are reused and the operation stays lazy.
    """

    __slots__ = ()

    def __len__(self) -> int:
        """Return the number of rows, computing the array if that number is unknown."""
        if np.isnan(self.shape[0]):
            with using_cluster():
                self.compute_chunk_sizes()
        return int(self.shape[0])

    def __array_ufunc__(
        self, numpy_ufunc: np.ufunc, method: str, *inputs: Any, **kwargs: Any
    ) -> object:
        return super().__array_ufunc__(numpy_ufunc, method, *_with_lengths(inputs), **kwargs)


def _with_lengths(operands: Sequence[object]) -> list[object]:
    """Return the operands, with the chunk sizes of `LazyRows` filled in where they are needed."""
    return [
        _infer_lengths(operand, operands) if isinstance(operand, LazyRows) else operand
        for operand in operands
    ]


def _infer_lengths(rows: LazyRows, operands: Sequence[object]) -> da.Array:
    """Fill in the chunk sizes of ``rows``, if it is combined with an array of known length.

    The sizes are copied from that array if it has the same number of chunks, and else computed.
    """
    if known_lengths(rows) is not None:
        return rows
    arrays = [operand for operand in operands if isinstance(operand, da.Array | np.ndarray)]
    # This leaves out arrays that are broadcast, and those whose length is NaN.
    references = [array for array in arrays if array.ndim == rows.ndim and array.shape[0] > 1]
    if not references:
        return rows
    lengths = known_lengths(references[0])
    if lengths and len(lengths) == rows.numblocks[0]:
        return da.Array(rows.dask, rows.name, (lengths, *rows.chunks[1:]), meta=rows._meta)
    with using_cluster():
        rows.compute_chunk_sizes()
    return rows


def _with_inferred_lengths(operator: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Wrap a binary operator of dask arrays so that it first fills in unknown chunk sizes."""

    @wraps(operator)
    def apply(self: LazyRows, other: object) -> object:
        return operator(*_with_lengths([self, other]))

    return apply


# Override the operators so that they fill in unknown chunk sizes first. This includes the reflected
# ones: for `y - predictions`, Python tries a subclass's `__rsub__` first only if it is overridden.
for _name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor"):
    for _operator in (f"__{_name}__", f"__r{_name}__"):
        setattr(LazyRows, _operator, _with_inferred_lengths(getattr(da.Array, _operator)))
for _name in ("eq", "ne", "lt", "le", "gt", "ge"):
    setattr(LazyRows, f"__{_name}__", _with_inferred_lengths(getattr(da.Array, f"__{_name}__")))


def map_row_blocks(
    function: Callable[..., object],
    X: da.Array,
    dtype: DTypeLike,
    row_shape: tuple[int, ...] = (),
    column: da.Array | None = None,
) -> da.Array:
    """Lazily apply a function to blocks of complete rows.

    For n rows, its output has this ``dtype`` and the shape (n, *row_shape). A function that holds a
    large model is sent to each worker only once. If there is a ``column`` with the same row chunks
    as X, the function gets its values as a second argument.
    """
    # `blockwise` takes each argument followed by a letter for each of its axes; "i" is the rows.
    # The function is no array, so it is followed by None.
    input_axes = "ijabcdefgh"[: X.ndim]
    new_axes = dict(zip("klm", row_shape, strict=False))
    output_axes = "i" + "".join(new_axes)
    arguments = [snapshot_function(function), None, X, input_axes]
    if column is not None:
        arguments += [column, "i"]
    mapped: da.Array = da.blockwise(
        _apply_to_single_block,
        output_axes,
        *arguments,
        align_arrays=False,
        new_axes=new_axes,
        concatenate=False,  # Concatenating would expand category codes to dense one-hot columns.
        token=funcname(function).strip("_"),  # The dashboard shows this name.
        dtype=dtype,
        meta=np.empty((0,) * len(output_axes), dtype=dtype),
    )
    if isinstance(X, LazyRows) and known_lengths(X) is None:
        return recast(mapped, LazyRows)
    return mapped


def _apply_to_single_block(
    function: Callable[..., object], block: object, *others: object
) -> object:
    while isinstance(block, list):  # Dask nests the block in one list for each axis but the first.
        (block,) = block
    return function(block, *others)


def with_origin(array: da.Array, columns: Any, dataset: object) -> da.Array:
    """Return a plain dask array that remembers its ``columns`` and ``dataset``, if it has any.

    A pipeline hands its next step nothing but this array, and that step needs the names of the
    features and the dataset's target. The target does not survive a change in place, which may
    reorder the rows, and which gives the array a new name. A `CodedArray` stays one.
    """
    keep_when_persisting(*_ORIGIN, origins.ATTRIBUTE)
    plain = recast(array, da.Array)
    if any(isinstance(name, str) for name in columns[:1]):
        vars(plain)["columns"] = columns
    if dataset is not None:
        vars(plain)["datasets"] = {plain.name: dataset}
    return CodedArray.wrap(plain, get_group_sizes(array))


def get_origin(array: da.Array) -> tuple[Any, Any]:
    """Return the arguments of `with_origin`, which are ``(), None`` for any other array."""
    return vars(array).get("columns", ()), vars(array).get("datasets", {}).get(array.name)


def has_origin(values: object) -> bool:
    """Whether `with_origin` has given the values names or a dataset."""
    return type(values) in (da.Array, CodedArray) and not vars(values).keys().isdisjoint(_ORIGIN)


def known_lengths(rows: object) -> tuple[int, ...] | None:
    """Return the number of rows in each chunk of a dask array, or None if unknown."""
    if not isinstance(rows, da.Array) or np.isnan(rows.shape[0]):
        return None
    lengths: tuple[int, ...] = rows.chunks[0]
    return lengths


def join_chunks(
    parts: Sequence[Any],
    converter: Callable[[Any], object],
    chunks: Sequence[Sequence[float]],
    meta: object,
) -> da.Array:
    """Build a dask array whose chunks are ``converter(part)`` for each Delayed in ``parts``.

    The parts must be in row-major order. We avoid `from_delayed` and `concatenate`, because Dask
    would then count the memory of each part several times and spill to disk needlessly.
    """
    name = f"dml-parts-{uuid.uuid4().hex}"
    indices = np.ndindex(*map(len, chunks))
    tasks: Any = {
        (name, *index): (converter, part.key) for index, part in zip(indices, parts, strict=True)
    }
    return array_of_tasks(name, tasks, parts, chunks, meta=meta)


def array_of_tasks(
    name: str,
    tasks: Mapping[Any, Any],
    sources: Sequence[Any],
    chunks: Sequence[Sequence[float]],
    *,
    meta: object = None,
    dtype: DTypeLike | None = None,
) -> da.Array:
    """Build an array from ``tasks``, which may refer to the Dask collections in ``sources``."""
    graph = HighLevelGraph.from_collections(name, tasks, sources)
    return da.Array(graph, name, chunks, dtype=dtype, meta=meta)


def select_item(
    tasks: Mapping[Key, object],
    name: str,
    keys: Sequence[Key],
    index: int,
    chunks: Sequence[Sequence[float]],
    meta: object,
) -> da.Array:
    """Return an array whose i-th row chunk is ``result[index]``, for the result of ``keys[i]``.

    ``tasks`` is the graph that computes those results, such as tuples (X, y). It becomes a layer
    called ``name``, which the arrays for other ``keys`` or another ``index`` can share.
    """
    item_name = f"{key_split(keys[0])}-{tokenize(keys[0], index)}"
    column_index = (0,) * (len(chunks) - 1)
    item_tasks: dict[Key, Task] = {}
    for number, source_key in enumerate(keys):
        item_key: Key = (item_name, number, *column_index)
        item_tasks[item_key] = Task(item_key, getitem, TaskRef(source_key), index)
    graph = HighLevelGraph({name: tasks, item_name: item_tasks}, {name: set(), item_name: {name}})
    return da.Array(graph, item_name, chunks, meta=meta)


def concatenate_columns(parts: Sequence[da.Array]) -> da.Array:
    """Put matrices side by side. Those without columns affect neither the dtype nor the format."""
    return cast(da.Array, da.concatenate([part for part in parts if part.shape[1]], axis=1))


def align_row_chunks(X: da.Array, **columns: da.Array) -> dict[str, da.Array]:
    """Rechunk the arrays that are passed by keyword to match the row chunks of X.

    Returns all arrays by name, including "X". Unknown chunk sizes are computed, unless they are
    unknown in all arrays and the numbers of chunks agree.
    """
    arrays = {"X": X, **columns}
    are_lengths_unknown = all(np.isnan(array.shape[0]) for array in arrays.values())
    if are_lengths_unknown and all(
        array.numblocks[0] == X.numblocks[0] for array in columns.values()
    ):
        # We assume that the chunks match, as they do if all arrays come from the same DataFrame or
        # were filtered with the same mask.
        return arrays
    X, *sized_columns = with_known_chunks(*arrays.values())
    aligned = {"X": X}
    for name, column in zip(columns, sized_columns, strict=True):
        if column.shape[0] != X.shape[0]:
            raise DataError(
                f"{name} has {column.shape[0]} rows and X has {X.shape[0]}: inconsistent numbers "
                "of samples; give both the same rows"
            )
        unsplit_axes = dict.fromkeys(range(1, column.ndim), -1)
        aligned[name] = column.rechunk({0: X.chunks[0]} | unsplit_axes)
    return aligned


def with_known_chunks(*arrays: da.Array) -> list[da.Array]:
    """Return the arrays with known chunk sizes, computing all unknown sizes in a single pass.

    The input arrays are not modified.
    """
    unknown = [array for array in arrays if np.isnan(array.size)]
    if not unknown:
        return list(arrays)
    shape_of = delayed(np.shape, pure=False)
    tasks = [list(map(shape_of, to_parts(array).ravel())) for array in unknown]
    shapes = compute_tasks(tasks, is_local=False)
    sized = {}
    for array, chunk_shapes in zip(unknown, shapes, strict=True):
        chunks = _chunks_from_shapes(chunk_shapes, array.numblocks)
        sized[array.name] = da.Array(array.dask, array.name, chunks, meta=array._meta)
    return [sized.get(array.name, array) for array in arrays]


def _chunks_from_shapes(
    shapes: Sequence[tuple[int, ...]], numblocks: tuple[int, ...]
) -> tuple[tuple[int, ...], ...]:
    """Return Dask's ``chunks``, given the shape of every chunk in row-major order."""
    ndim = len(numblocks)
    grid = np.array(shapes, dtype=np.int64).reshape(*numblocks, ndim)
    chunks = []
    for axis in range(ndim):
        # We walk along this axis, and stay at the first chunk of all others.
        edge = tuple(slice(None) if other == axis else 0 for other in range(ndim))
        chunks.append(tuple(grid[edge][:, axis].tolist()))
    return tuple(chunks)


def cull_array(array: da.Array) -> da.Array:
    """Drop the tasks that an array does not need. They may hold row positions of other parties."""
    needed, _ = cull(dict(array.dask), array.__dask_keys__())
    return da.Array(needed, array.name, array.chunks, meta=array._meta)
