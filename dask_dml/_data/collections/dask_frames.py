"""Convert dask DataFrames to dask arrays, and convert results back to aligned dask DataFrames.

When X and y come from the same dask DataFrame, each partition is computed only once for both. This
matters because some sources, such as a random sample or an unordered SQL query, return different
rows every time.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

import dask.array as da
import numpy as np
from dask.base import tokenize
from dask.delayed import Delayed, delayed
from dask.highlevelgraph import HighLevelGraph
from dask.typing import Graph, Key
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.compute import compute, compute_tasks, snapshot_function
from dask_dml._data.collections.dask_arrays import (
    LazyRows,
    RowArray,
    get_origin,
    has_origin,
    known_lengths,
    select_item,
    with_origin,
    with_whole_samples,
)
from dask_dml._data.values.dtypes import float_type, is_sparse
from dask_dml._data.values.origins import attach_record, get_record
from dask_dml._data.values.plain_values import check_numeric, frame_block, plain_values
from dask_dml._math.matrix.categorical import CodedMatrix, coded_row_nbytes
from dask_dml._math.matrix.operations import BlockMatrix, as_dense, empty_csr, is_csr
from dask_dml._utils.compat.dask_arrays import recast
from dask_dml._utils.lazy_import import get_imported_class
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import dask.dataframe as dd
    import pandas as pd

DaskFrame: TypeAlias = "dd.DataFrame | dd.Series"
DaskCollection: TypeAlias = "da.Array | DaskFrame"
# A function of partitions. A large one is Delayed, so that it is sent to each worker only once.
Converter: TypeAlias = Callable[[Any], Any] | Delayed
# What the user gave. Bags count as files, since they have partitions but no index.
GivenAs: TypeAlias = Literal["frame", "files", "array"]
# This starts the name of a layer in the graph of any array that we compute from a shuffled frame.
SHUFFLED_LAYER = "shuffled-partitions-"


def is_dask_frame(values: object) -> bool:
    """Whether values are a dask DataFrame or Series."""
    classes = (get_imported_class("dask.dataframe", name) for name in ("DataFrame", "Series"))
    return isinstance(values, tuple(classes))


def freeze_frames(*frames: DaskFrame) -> list[Any]:
    """Return equivalent dask frames whose partitioning Dask's optimizer can no longer change.

    Call this before indexing or counting partitions; `dask_dml._utils.compat.dask` explains why.

    Do not use the returned frames to build a result that users may assign to their own frame, as in
    ``frame["prediction"] = result``. Dask would not recognize that the two are aligned.
    """
    from dask_dml._utils.compat.dask import freeze_partitions

    return freeze_partitions(*frames)


def check_partition_sizes(*frames: DaskFrame) -> None:
    """Raise IngestError if dask frames read a file or row group that no worker can hold.

    Call this where all columns of the frames are about to be used.
    """
    from dask_dml._data.collections.partition_size import check_frames_fit

    check_frames_fit(*frames)


def delayed_partitions(frame: DaskFrame) -> list[Delayed]:
    """Return a dask frame's partitions as Delayed objects, with the partitioning fixed first."""
    check_partition_sizes(frame)
    partitions: list[Delayed] = freeze_frames(frame)[0].to_delayed()
    return partitions


def count_rows(frame: DaskFrame) -> tuple[int, ...]:
    """Compute the length of each partition of a dask frame, with the partitioning fixed first."""
    count = delayed(len, pure=False)
    return tuple(compute_tasks([count(part) for part in delayed_partitions(frame)], is_local=False))


def map_partitions(
    function: Callable[[Any], Any],
    frame: DaskFrame,
    lengths: tuple[int, ...] | None = None,
    dataset: BaseDataset | None = None,
) -> Any:
    """Apply a function to each partition of a dask DataFrame, and record the partition lengths.

    They spare a later step the pass that counts the rows. ``lengths`` defaults to those of
    ``frame``; see `get_lengths`. With them, the rows' ``dataset`` is recorded too.
    """
    from dask_dml._utils.compat.dask import guard_assignments, mark_features

    check_partition_sizes(frame)
    meta = function(frame._meta)
    sendable = snapshot_function(function)
    if isinstance(sendable, Delayed):
        # To enforce `meta`, Dask would copy it into every task, with all its categories.
        argument = as_partition_argument(sendable)
        mapped = frame.map_partitions(
            convert_partition, argument, meta=meta, enforce_metadata=False
        )
    else:
        mapped = frame.map_partitions(sendable, meta=meta)
    lengths = lengths or get_lengths(frame)
    return guard_assignments(mapped) if lengths is None else mark_features(mapped, lengths, dataset)


def convert_partition(part: object, converter: Callable[[Any], Any]) -> object:
    """Call a function that was passed to ``frame.map_partitions`` as an argument."""
    return converter(part)


def map_paired_partitions(function: Callable[[Any, Any], Any], frame: Any, other: Any) -> Any:
    """Apply a function to the partitions of two dask frames, paired by position and not by index.

    Returns None unless both come from the same source, as only then are they partitioned alike.
    """
    if not (is_dask_frame(frame) and is_dask_frame(other)):
        return None
    from dask_dml._utils.compat.dask import freeze_partitions, share_source

    first, second = freeze_partitions(frame, other)
    if not share_source([first, second]):
        return None
    meta = function(first._meta, second._meta)
    return first.map_partitions(function, second, meta=meta, align_dataframes=False)


def is_transformed(X: Any) -> bool:
    """Whether X is a dask frame that a fitted transformer has returned, and is unchanged since."""
    if not is_dask_frame(X):
        return False
    from dask_dml._utils.compat.dask import Features

    return isinstance(X.expr, Features)


def get_lengths(frame: DaskFrame) -> tuple[int, ...] | None:
    """Return the partition lengths of a transformer's output, if its fit has counted them."""
    return frame.expr.operand("lengths") if is_transformed(frame) else None


def get_dataset(X: Any) -> BaseDataset | None:
    """Return the dataset from which a transformer has computed X, if any."""
    dataset: BaseDataset | None = None
    if isinstance(X, EncodedRows):
        dataset = X.encoding.dataset
    elif has_origin(X):
        _, dataset = get_origin(X)
    elif is_transformed(X):
        dataset = X.expr.operand("dataset")
    return dataset


@dataclass(frozen=True, eq=False)
class FrameEncoding:
    """A dask DataFrame together with the function that converts each partition to an array block.

    - ``converter``: the function that converts a partition. If it is large, pass it as a Delayed
      so that it is sent once rather than with every partition.
    - ``columns``: the names of the resulting features.
    - ``row_nbytes``: the size in bytes of one converted row. It is less than that of a dense row
      if, for example, one-hot features are stored as category codes.
    - ``lengths``: the number of rows in each partition, if known.
    - ``dataset``: the dataset that these rows come from, if any.
    - ``group_sizes``: the ``sizes`` of the blocks if they are `CategoricalBlock` objects.
    - ``meta``: an empty example of a block, or None if the blocks are dense matrices.
    - ``given_as``: what the user passed. Unless that is a frame, we built ``frame`` from it.
    """

    frame: Any
    converter: Converter
    columns: Any
    dtype: DTypeLike
    row_nbytes: float
    lengths: tuple[int, ...] | None = None
    dataset: BaseDataset | None = None
    group_sizes: tuple[int, ...] = ()
    meta: BlockMatrix | None = None
    given_as: GivenAs = "frame"

    def __post_init__(self) -> None:
        # The user's frame may later be changed in place, as by `frame["a"] = ...`.
        object.__setattr__(self, "frame", self.frame.copy())

    @property
    def is_raw(self) -> bool:
        """Whether the partitions are still untransformed."""
        return self.converter is unchanged


def get_meta(table: Any) -> Any:
    """Return an empty pandas table with the dtypes of a lazy one, and any other value as it is."""
    return table._meta if is_dask_frame(table) else table


def unchanged(part: Any) -> Any:
    """Return the argument unchanged; this is the identity converter for partitions."""
    return part


class EncodedRows(LazyRows):
    """A dask array with named columns, computed from the partitions of a dask DataFrame.

    ``encoding`` holds that DataFrame and the function that converts its partitions. Unless the
    array is persisted, `lazy_arrays` rebuilds it from the DataFrame, so that features and a target
    from the same DataFrame are computed together. Categorical features are stored as integer codes,
    but appear to other libraries as a sparse one-hot matrix.
    """

    encoding: FrameEncoding
    encoded_name: str
    is_persisted: bool = False

    @classmethod
    def of_frame(cls, encoding: FrameEncoding) -> EncodedRows:
        """Build the array by lazily converting each partition of ``encoding.frame``."""
        blocks = arrays_from_partitions({"X": partitions_of(encoding, "X")})["X"]
        if encoding.group_sizes:
            meta = CodedMatrix((0, blocks.shape[1]), dtype=blocks.dtype)
            blocks = blocks.map_blocks(CodedMatrix, dtype=blocks.dtype, meta=meta)
        rows = recast(blocks, cls)
        rows.encoding = encoding
        rows.encoded_name = rows.name  # A change in place renames the array, which reveals it.
        return rows

    @property
    def columns(self) -> Any:
        """Names of the features."""
        return self.encoding.columns

    def as_result_of(self, given_as: GivenAs) -> da.Array:
        """Record what the user gave. Dense results for an array become a plain dask array."""
        encoding = self.encoding
        if given_as == "array" and isinstance(self._meta, np.ndarray):
            return with_origin(self, encoding.columns, encoding.dataset)
        self.encoding = replace(encoding, given_as=given_as)
        return self

    @property
    def is_rebuildable(self) -> bool:
        """Whether `of_frame` would give these rows again: they are not persisted or modified."""
        return not self.is_persisted and self.name == self.encoded_name

    def __array__(
        self, dtype: DTypeLike | None = None, copy: bool | None = None, **options: object
    ) -> NDArray[Any]:
        (values,) = compute(self)
        return np.asarray(values.toarray() if is_csr(values) else values, dtype)

    def with_lengths(self) -> EncodedRows:
        """Return an equivalent array with known chunk sizes. A persisted one is left as it is.

        The rows are counted in the source DataFrame, which is cheaper than computing the array.
        """
        encoding = self.encoding
        if self.is_persisted or encoding.lengths is not None:
            return self
        return self.of_frame(replace(encoding, lengths=count_rows(encoding.frame)))

    def to_frame(self, columns: Iterable[Hashable] | None = None) -> dd.DataFrame:
        """Return the rows as a dask DataFrame that is aligned with the frame they came from.

        Parameters
        ----------
        columns : sequence, optional
            Column names. The default is the feature names, or 0, 1, ... for probabilities.
        """
        from dask_dml._utils.compat.dask import mark_features

        if not self.is_rebuildable:
            raise DataError(
                "to_frame() cannot align rows that were persisted or changed in place: call it "
                "first, assign its columns to your table, and persist or change that"
            )
        frame = self.encoding.frame
        columns = list(self.columns if columns is None else columns)
        meta = as_frame(frame._meta, lambda part: np.empty((0, len(columns)), self.dtype), columns)
        converter = as_partition_argument(self.encoding.converter)
        mapped = frame.map_partitions(as_frame, converter, columns, meta=meta)
        result: dd.DataFrame = mark_features(mapped, self.encoding.lengths, self.encoding.dataset)
        return result

    def __dask_postpersist__(self) -> tuple[Callable[..., EncodedRows], tuple[object, ...]]:
        """Return a function that rebuilds an `EncodedRows` from the persisted blocks."""
        rebuild, arguments = super().__dask_postpersist__()

        def restore(graph: Graph, *others: object, **options: object) -> EncodedRows:
            blocks = rebuild(graph, *others, **options)
            rows = recast(blocks, EncodedRows)
            rows.encoding = self.encoding
            rows.is_persisted = True
            attach_record(rows, get_record(self))
            # An array counts as modified in place if its two names differ, which we preserve.
            is_modified = self.name != self.encoded_name
            rows.encoded_name = "" if is_modified else rows.name
            return rows

        return restore, arguments


def as_frame(
    part: pd.DataFrame, converter: Callable[[pd.DataFrame], BlockMatrix], columns: list[Hashable]
) -> pd.DataFrame:
    """Convert a partition, and wrap the result in a DataFrame with the partition's index."""
    import pandas as pd

    rows = np.asarray(as_dense(converter(part)))
    return pd.DataFrame(rows, part.index, columns, copy=False)


def as_predictions(rows: RowArray, model: object = None) -> RowArray | dd.Series:
    """Convert 1-D predictions for a dask frame to a Series that is aligned with that frame.

    All other predictions are returned unchanged. If the classes of ``model`` are strings, the
    Series gets a string dtype, because Dask cannot write a column of Python objects to Parquet.
    """
    if not (isinstance(rows, EncodedRows) and is_of_frame(rows) and rows.ndim == 1):
        return rows
    from dask_dml._data.collections.predictions import PredictedSeries

    frame = rows.encoding.frame
    dtype = "str" if _predicts_text(model, rows.dtype) else rows.dtype
    meta = _as_series(frame._meta, lambda part: [], dtype)  # an empty Series
    converter = as_partition_argument(rows.encoding.converter)
    series = frame.map_partitions(_as_series, converter, dtype, meta=meta, token="predict")
    return PredictedSeries(series, rows)


def _predicts_text(model: object, dtype: np.dtype[Any]) -> bool:
    """Whether a model's predictions, which have this dtype, are strings."""
    if dtype.kind == "O":
        classes = getattr(model, "classes_", ())
        return len(classes) > 0 and all(isinstance(label, str) for label in classes)
    return dtype.kind == "U"


def _as_series(
    part: pd.DataFrame, converter: Callable[[pd.DataFrame], object], dtype: Any
) -> pd.Series[Any]:
    import pandas as pd

    return pd.Series(converter(part), part.index, dtype)


def has_partitions(X: object) -> bool:
    """Whether X is a dask frame, or is computed lazily from the partitions of one."""
    return is_dask_frame(X) or (isinstance(X, EncodedRows) and not X.is_persisted)


def get_given_as(X: object) -> GivenAs:
    """Return what the user gave, for lazy rows or the output of a transformer."""
    if isinstance(X, EncodedRows):
        return X.encoding.given_as
    if is_dask_frame(X):
        return "frame" if get_dataset(X) is None else "array"
    return "array" if hasattr(X, "chunks") else "files"


def is_of_frame(X: object) -> bool:
    """Whether X is a dask frame that the user passed, or the result of transforming one."""
    return has_partitions(X) and get_given_as(X) == "frame"


def map_frame(
    function: Callable[[BlockMatrix], object],
    X: DaskCollection,
    dtype: DTypeLike,
    columns: Any,
    group_sizes: tuple[int, ...] = (),
    is_sparse: bool = False,
) -> da.Array:
    """Apply a function lazily to the numeric block of each partition of X.

    X must be a dask frame or be computed from one; see `has_partitions`. Unlike the result of
    `map_row_blocks`, this result can be converted back to an aligned frame. ``columns`` names the
    columns of the result; if it is None, the result has shape (n,). It has ``group_sizes`` if the
    function returns category codes, and ``is_sparse`` if it returns CSR matrices.
    """
    parts = partitions_of(X.encoding if isinstance(X, EncodedRows) else X, "X")
    names = [0] if columns is None else columns
    encoding = FrameEncoding(
        frame=parts.frame,
        converter=compose_converters(parts.converter, snapshot_function(function)),
        columns=names,
        dtype=np.dtype(dtype),
        row_nbytes=coded_row_nbytes(dtype, len(names) - sum(group_sizes), len(group_sizes)),
        lengths=parts.lengths,
        dataset=get_dataset(X),
        group_sizes=group_sizes,
        meta=np.empty(0, dtype) if columns is None else None,
    )
    if is_sparse:
        encoding = replace(encoding, meta=empty_csr(len(names), np.dtype(dtype)))
    return EncodedRows.of_frame(encoding).as_result_of(get_given_as(X))


def compose_converters(first: Converter, second: Converter) -> Converter:
    """Return the function ``x -> second(first(x))``, as a Delayed if either function is Delayed."""
    return bind_converter(_apply_in_turn, first, second)


def bind_converter(function: Callable[..., Any], *converters: Converter) -> Converter:
    """Return ``partial(function, *converters)``, as a Delayed if any converter is a Delayed."""
    if any(isinstance(converter, Delayed) for converter in converters):
        bound: Delayed = delayed(partial, pure=True)(function, *converters)
        return bound
    return partial(function, *converters)


def as_partition_argument(
    converter: Converter,
) -> Converter:
    """Prepare a function, which may be Delayed, to be an argument of ``frame.map_partitions``.

    Dask files the last task of a Delayed argument under a new key without renaming the task, and
    then cannot fuse it in ``frame.to_dask_array()``. We append a task in the form of a tuple, which
    has no key of its own.
    """
    if not isinstance(converter, Delayed):
        return converter
    key = f"converter-{tokenize(converter.key)}"
    dependency: Any = converter  # Delayed does not match the annotations of `from_collections`.
    graph = HighLevelGraph.from_collections(key, {key: (unchanged, converter.key)}, [dependency])
    return Delayed(key, graph)


def _apply_in_turn(
    first: Callable[[Any], Any], second: Callable[[Any], Any], part: object
) -> object:
    return second(first(part))


class FramePartitions(NamedTuple):
    """A dask frame, and the function that converts its partitions to arrays like ``meta``."""

    frame: DaskFrame
    converter: Converter
    meta: BlockMatrix
    lengths: tuple[int, ...] | None = None


def partitions_of(frame: Any, name: str) -> FramePartitions:
    """Pair a dask frame with a function that converts its partitions to arrays.

    ``name`` is the argument that the frame was passed as. "X" is converted to a matrix of floats,
    and anything else is treated as a target, weights or ids. ``frame`` may also be a
    `FrameEncoding`, which brings its own function.
    """
    if isinstance(frame, FrameEncoding):
        dense = np.empty((0, len(frame.columns)), frame.dtype)
        meta = dense if frame.meta is None else frame.meta
        return FramePartitions(frame.frame, frame.converter, meta, frame.lengths)
    if name != "X":
        converter = partial(plain_values, argument=name)
        return FramePartitions(frame, converter, converter(frame._meta))
    refuse_series(frame)
    check_numeric(frame)
    dtypes = list(frame.dtypes)
    dtype = float_type(dtypes)
    sparse = is_sparse(dtypes)
    meta = empty_csr(len(dtypes), dtype) if sparse else np.empty((0, len(dtypes)), dtype)
    converter = partial(frame_block, dtype=dtype, is_sparse=sparse)
    return FramePartitions(frame, converter, meta, get_lengths(frame))


def refuse_series(X: DaskFrame) -> None:
    """Raise DataError if the features are a single column, and not a table."""
    if X.ndim != 2:
        raise DataError(
            f"Expected 2D array, got 1D array instead: X is the column {X.name!r}; give a frame "
            f"with that column, frame[[{X.name!r}]]"
        )


def arrays_from_partitions(given: dict[str, FramePartitions]) -> dict[str, da.Array]:
    """Convert dask DataFrames and Series to arrays that share the computation of their partitions.

    Frames with the same number of partitions are converted together, in one task per partition. A
    partition that several frames depend on is computed only once.
    """
    from dask_dml._utils.compat.dask import extract_tasks, has_arbitrary_order

    groups = _group_by_partitioning(given)
    is_shuffled = any(has_arbitrary_order(each.frame, lambda _: False) for each in given.values())
    layer_name = (SHUFFLED_LAYER if is_shuffled else "partitions-") + tokenize(groups)
    tasks: dict[Key, Any] = {}
    # Each task converts one partition of all frames in a group, and returns a list of blocks.
    converted_keys = []
    for group in groups:
        converted = _convert_together(group)
        if len(groups) == 1:
            # If several groups were optimized separately, each would read their common source.
            converted = converted.optimize()
        tasks |= extract_tasks(converted)
        converted_keys.append(converted.__dask_keys__())

    arrays: dict[str, da.Array] = {}
    for group, keys in zip(groups, converted_keys, strict=True):
        arrays |= _split_into_arrays(group, keys, layer_name, tasks)
    return arrays


def _group_by_partitioning(given: dict[str, FramePartitions]) -> list[dict[str, FramePartitions]]:
    """Freeze the partitions of the frames, and group those that have the same number of them."""
    from dask_dml._utils.compat.dask import count_partitions, freeze_partitions, share_source

    frozen = freeze_partitions(*(parts.frame for parts in given.values()))
    check_partition_sizes(*frozen)
    with_frozen = {
        name: parts._replace(frame=frame)
        for (name, parts), frame in zip(given.items(), frozen, strict=True)
    }
    if len(frozen) == 1 or share_source(frozen):
        return [with_frozen]  # Frames of one source are partitioned alike, so we need not count.
    groups: dict[int, dict[str, FramePartitions]] = {}
    for name, parts in with_frozen.items():
        groups.setdefault(count_partitions(parts.frame), {})[name] = parts
    return list(groups.values())


def _get_common_lengths(group: dict[str, FramePartitions]) -> tuple[int, ...] | None:
    """Return the partition lengths of a group of frames, if any of them knows them."""
    return next((parts.lengths for parts in group.values() if parts.lengths), None)


def _convert_together(group: dict[str, FramePartitions]) -> DaskFrame:
    """Return a dask frame whose "partitions" are lists, with a block for each of the frames."""
    import dask.dataframe as dd

    from dask_dml._utils.compat.dask import UNUSED_META

    frames = [parts.frame for parts in group.values()]
    converters = [parts.converter for parts in group.values()]
    if any(isinstance(converter, Delayed) for converter in converters):
        converters = delayed(converters, pure=True)
    converted: DaskFrame = dd.map_partitions(
        _apply_converters,
        *frames,
        converters=converters,
        # Lengths that one frame knows are used for all, so the tasks must check that they agree.
        names=None if _get_common_lengths(group) is None else list(group),
        align_dataframes=False,
        enforce_metadata=False,
        meta=UNUSED_META,
    )
    return converted


def _split_into_arrays(
    group: dict[str, FramePartitions], keys: Sequence[tuple[str, int]], layer: str, tasks: Graph
) -> dict[str, da.Array]:
    """Return a dask array for each frame of a group that was converted together.

    ``keys`` names one task per partition, whose result is a list with a block for each frame.
    ``tasks`` is their graph, which all arrays share under the name ``layer``.
    """
    lengths: tuple[float, ...] | None = _get_common_lengths(group)
    if lengths is None or len(lengths) != len(keys):
        lengths = (np.nan,) * len(keys)
    arrays = {}
    for position, (argument, parts) in enumerate(group.items()):
        column_chunks = [(width,) for width in parts.meta.shape[1:]]
        chunks = (lengths, *column_chunks)
        arrays[argument] = select_item(tasks, layer, keys, position, chunks=chunks, meta=parts.meta)
    return arrays


def _apply_converters(
    *parts: pd.DataFrame,
    converters: Sequence[Callable[[pd.DataFrame], object]],
    names: Sequence[str] | None,
) -> list[object]:
    """Apply each converter to the partition at the same position in ``parts``.

    If ``names`` is given, raise DataError unless all partitions have the same length.
    """
    if names is not None and len({len(part) for part in parts}) > 1:
        lengths = ", ".join(f"{n} has {len(part)}" for n, part in zip(names, parts, strict=True))
        raise DataError(
            f"partitions have inconsistent numbers of samples: {lengths}; take both from one "
            "frame, or partition them alike"
        )
    return [converter(part) for converter, part in zip(converters, parts, strict=True)]


def open_blocks(X: Any) -> da.Array:
    """Return a lazy input as a dask array in which every block spans all columns.

    If X is a dask frame, the blocks are its unconverted pandas partitions, although the array
    declares float64. The blocks of a 1-D array become pandas Series.
    """
    # These would be lost when an array becomes a Series below.
    lengths = known_lengths(X) or get_lengths(X)
    if isinstance(X, da.Array) and X.ndim == 1:  # A 1-D array holds text documents.
        from dask_dml._utils.compat.dask import frame_of_array

        X = frame_of_array(X)
    if is_dask_frame(X):
        names = X.columns if X.ndim == 2 else [X.name]
        dtype = np.dtype(np.float64)
        encoding = FrameEncoding(
            X,
            converter=unchanged,
            columns=names,
            dtype=dtype,
            row_nbytes=dtype.itemsize * len(names),
            lengths=lengths,
        )
        return EncodedRows.of_frame(encoding)
    return with_whole_samples(X)
