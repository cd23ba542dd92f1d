"""Writes arrays and DataFrames to a Zarr store in blocks, preserving the order of the rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from os import PathLike
from typing import Any, Literal, NamedTuple, cast

import dask
import dask.array as da
import numpy as np
from dask.base import is_dask_collection
from dask.delayed import delayed
from dask.highlevelgraph import HighLevelGraph
from numpy.typing import ArrayLike, NDArray
from scipy.sparse import issparse

from dask_dml._data.collections.chunking import BlockGrid, Layout, ceil_divide, make_grid
from dask_dml._data.collections.coded_array import CodedArray
from dask_dml._data.collections.compute import compute_in_order, compute_tasks, to_parts
from dask_dml._data.collections.conversion import is_frame, lazy_arrays, unwrap_array
from dask_dml._data.collections.coordinates import check_same_rows, read_coordinates
from dask_dml._data.collections.dask_arrays import (
    Sliced,
    flatten_samples,
    refuse_extra_dimensions,
    with_known_chunks,
)
from dask_dml._data.collections.dask_frames import is_dask_frame, open_blocks
from dask_dml._data.collections.indexing import DatasetRows, cut_rows
from dask_dml._data.collections.integer_features import (
    IntegerType,
    choose_integer_type,
    integer_block,
)
from dask_dml._data.collections.raw_columns import RawColumns
from dask_dml._data.values.dtypes import float_type, is_sparse
from dask_dml._data.values.names import default_names
from dask_dml._data.values.plain_values import (
    block_dtype,
    check_numeric,
    dense_block,
    frame_block,
    object_block,
)
from dask_dml._data.zarr.appending import (
    Output,
    check_same_arrays,
    check_same_names,
    check_stays_exact,
    open_output,
    open_with_staged,
    rewriting_error,
)
from dask_dml._data.zarr.atomic_write import staged_write
from dask_dml._data.zarr.chunks import (
    Group,
    ZarrArray,
    check_all_chunks_arrived,
    write_arrays,
    write_chunk,
)
from dask_dml._data.zarr.column_arrays import ColumnArrays
from dask_dml._data.zarr.dataset import Dataset, open_single_dataset
from dask_dml._data.zarr.feature_formats import (
    CategoricalFeatures,
    FeatureFormat,
    NoFeatures,
    SparseFeatures,
    sparse_nbytes,
    working_type,
)
from dask_dml._data.zarr.locations import StoreLocation, is_process_local
from dask_dml._data.zarr.parts import MAX_STORED_CLASSES, VECTORS
from dask_dml._data.zarr.store import mark_complete
from dask_dml._faults.client import cluster_client
from dask_dml._faults.scope import using_cluster
from dask_dml._math.matrix.categorical import coded_row_nbytes
from dask_dml._math.matrix.operations import (
    BlockMatrix,
    as_csr,
    empty_csr,
    row_counts,
)
from dask_dml._math.matrix.sampling import draw_sample
from dask_dml._utils.batches import chunk_edges
from dask_dml._utils.block_progress import follow_blocks
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import index_by_value
from dask_dml.errors import DataError, IncompatibleError

# Each dataset stores a random sample of its rows, by default of at most this many bytes. It is kept
# small because every process that uses the sample reads all of it.
_SAMPLE_BYTES = 16_000_000
# Within that limit, the sample has this many rows, or this many for each column if that is more.
_SAMPLE_ROWS = 10_000
_SAMPLE_ROWS_PER_COLUMN = 40
# The maximum number of distinct labels in y.
MAX_LABELS = 10_000


def write_dataset(
    store: Any,
    X: Any,
    y: Any = None,
    layout: Layout = "horizontal",
    chunks: Any = "auto",
    feature_names: Sequence[str] | None = None,
    sample_weight: Any = None,
    ids: Any = None,
    overwrite: bool = False,
    *,
    append: bool = False,
    target: str | None = None,
    sample_rows: int | Literal["auto"] = "auto",
    seed: int = 0,
    storage_options: Mapping[str, Any] | None = None,
) -> Dataset:
    """Write features and a target to a Zarr store in blocks, preserving the order of the rows.

    Parameters
    ----------
    store : str, Path or zarr store
        A path, an fsspec URL such as ``s3://bucket/name.zarr``, or a zarr store. The dataset cannot
        be opened until it has been written completely.
    X : array-like, sparse matrix, dask array, pandas, dask or polars DataFrame
        Features of shape (n, p). float32, float64 and dense integers are kept, as are the integers
        of a DataFrame that has no other columns and no missing values. float16 becomes float32,
        and other numbers and booleans become float64. NaN is allowed. Sparse matrices and Dask
        arrays of sparse blocks are stored as CSR. Dask collections are computed twice if their
        lengths are unknown or their blocks are sparse, and a DataFrame of integers once more. In
        federated learning, a party that holds only the target passes an array of shape (n, 0).

        Samples of several dimensions, such as images of shape (n, c, h, w), are stored flat, with
        their shape in ``Dataset.sample_shape``. Networks, `Minimizer` and custom models get them
        in that shape. For all other estimators, each value of a sample is a column.
    y : array-like, dask array or Series, optional
        Target of shape (n,). Strings and booleans are stored as indices into the sorted labels.
        In federated learning, leave it out if another party holds the target for these rows. The
        two parties' stores are then joined on `ids`.
    layout : {"horizontal", "vertical", "hybrid"}
        Whether to partition the data by rows, by columns, or both.
    chunks : "auto", (int, int), dict or int
        Number of rows and columns per block. "auto" makes blocks of at most 32 MB, where integers
        count as the float64 that models compute with.
    feature_names : sequence of str, optional
        Defaults to the column names of a DataFrame, or else to x0, x1, ...
    sample_weight : array-like, dask array or Series, optional
        Finite, non-negative weights of shape (n,).
    ids : array-like, dask array or Series, optional
        Integers or strings of shape (n,) that identify the rows. Required if X has no columns.
    overwrite : bool
        Whether to replace an existing dataset. The old one is kept until the new one is
        complete, so X and y may be read from it. Only a dataset that dask_dml wrote is ever
        replaced.
    append : bool
        Whether to add the rows to an existing dataset with a horizontal layout. Only they are
        written. They need its columns, and y, weights and ids if it has these. Numbers of another
        dtype widen that of the dataset. Datasets that are open keep their rows.
    target : str, optional
        The name of y. Defaults to the name of the Series.
    sample_rows : int or "auto"
        Number of rows in the random sample that is stored with the data. "auto" takes 10,000 rows
        or 40 per column, whichever is more, but at most 16 MB.
    seed : int
        Random seed for the sample.
    storage_options : dict, optional
        Filesystem options for a URL, such as ``{"key": ..., "secret": ...}``, as in pandas and
        Dask. They are sent to the workers with the dataset.

    Returns
    -------
    Dataset

    Raises
    ------
    DataError
        If the shapes or values cannot be stored. The message names the argument.
    StoreExistsError
        If ``store`` exists and ``overwrite`` is False, if it holds anything but a dataset that
        dask_dml wrote, if it is inside another store, or if another writer has changed it since
        this call began. The store then has none of these rows.
    StoreError
        If the store denies access or times out.
    IncompatibleError
        If ``chunks`` does not match the ``layout``, if the layout would split sparse rows, if
        ``storage_options`` is given and ``store`` is not a URL, or if it cannot be appended to.

    Notes
    -----
    On a cluster, each block of a Dask collection is written by the worker that computes it. Without
    a cluster, and for in-memory inputs, threads in this process write the blocks.

    Examples
    --------
    >>> import tempfile
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> X, y = np.arange(12.0).reshape(6, 2), [0, 1, 0, 1, 0, 1]
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     dataset = dml.write_dataset(f"{directory}/train.zarr", X, y, chunks=(3, 2))
    ...     dataset.X.chunks, list(dataset.feature_names)
    (((3, 3), (2,)), ['x0', 'x1'])
    """
    output = open_output(store, storage_options, overwrite=overwrite, append=append, layout=layout)
    return write_features(
        output,
        X,
        y,
        layout=layout,
        chunks=chunks,
        feature_names=feature_names,
        sample_weight=sample_weight,
        ids=ids,
        target=target,
        sample_rows=sample_rows,
        seed=seed,
    )


def write_features(
    output: Output,
    X: Any,
    y: Any,
    *,
    layout: Layout,
    chunks: object,
    feature_names: Sequence[str] | None = None,
    sample_weight: object = None,
    ids: object = None,
    target: str | None = None,
    sample_rows: int | Literal["auto"] = "auto",
    seed: int = 0,
) -> Dataset:
    """Do the work of `write_dataset`."""
    _refuse_non_arrays(X)
    if y is None and target is not None:
        raise DataError(f"y is None and target={target!r} names it: pass y, or leave out target")
    earlier = output.earlier
    if earlier is not None and earlier._table.dtypes:
        raise IncompatibleError(
            f"{earlier.url} holds a table from ingest, and write_dataset appends only to arrays: "
            "append the new rows as a table, with ingest(table, store, append=True)"
        )
    if earlier is not None and earlier._raw_columns.encoded:
        raise rewriting_error(earlier, "has categories, which arrays lack")

    check_same_rows(X, y, sample_weight, ids)
    if feature_names is None:
        feature_names = read_coordinates(X)
    matrix, sample_shape = _as_matrix(X)
    rows = read_rows(
        matrix,
        feature_names=feature_names,
        chunks=chunks,
        layout=layout,
        keeps_integers=True,
        y=y,
        sample_weight=sample_weight,
        ids=ids,
    )
    rows = replace(rows, sample_shape=sample_shape)
    if target is not None:
        rows = replace(rows, target_name=target)
    if earlier is not None:
        rows = _match_columns(rows, earlier)
    stored_target = None if y is None else describe_target(rows.columns["y"], rows.is_local)
    return write_rows(
        rows,
        stored_target,
        output,
        layout=layout,
        chunks=chunks,
        sample_rows=sample_rows,
        seed=seed,
    )


def _match_columns(rows: InputRows, earlier: Dataset) -> InputRows:
    """Give appended rows the names and the order of a store's columns, or raise DataError."""
    X = rows.X
    n_columns = X.shape[1]
    is_unnamed = rows.names == default_names(n_columns)
    if is_unnamed and n_columns != earlier.n_columns:
        raise DataError(
            f"X has {format_count(n_columns, 'column')}, and {earlier.url} has "
            f"{earlier.n_columns:,}: append "
            "rows with the same columns"
        )
    if not is_unnamed and rows.names != earlier.feature_names:
        check_same_names(earlier, earlier.feature_names, rows.names)
        positions = index_by_value(rows.names)
        order = [positions[name] for name in earlier.feature_names]
        X = X.rechunk({1: -1}).map_blocks(_take_columns, order, meta=X._meta)
    if earlier.target is not None and rows.target_name not in (None, earlier.target):
        raise DataError(
            f"y is named {rows.target_name!r}, and the target of {earlier.url} is "
            f"{earlier.target!r}: pass that column, or rename this one"
        )
    return replace(rows, X=X, names=earlier.feature_names, target_name=earlier.target)


def _take_columns(block: Any, order: list[int]) -> object:
    taken = block[:, order]
    return as_csr(taken) if issparse(taken) else taken


def _refuse_non_arrays(X: object) -> None:
    """Raise DataError for the things that are commonly passed in place of an array."""
    if X is None:
        given = "None"
        remedy = "for a party without columns, pass np.empty((n_rows, 0))"
    elif isinstance(X, Dataset):
        given = "a Dataset"
        remedy = "copy it with its method `repartition`, or pass its .X and .y"
    elif isinstance(X, DatasetRows):
        given = "a selection of a dataset's rows"
        remedy = "pass its .X and .y"
    elif isinstance(X, str | PathLike):
        given = "a path"
        remedy = "convert files with dml.ingest, or open a dataset with dml.open_dataset"
    else:
        return
    raise DataError(f"X is {given}, and an array or DataFrame is needed: {remedy}")


def _as_matrix(X: Any) -> tuple[Any, tuple[int, ...] | None]:
    """Return X with flat samples, and their former shape if they had several dimensions."""
    X = unwrap_array(X, "X")
    if isinstance(X, list | tuple):
        X = np.asarray(X)
    if getattr(X, "ndim", 0) <= 2:
        return X, None
    return flatten_samples(X), tuple(map(int, X.shape[1:]))


@dataclass(frozen=True)
class InputRows:
    """The data to be written to a dataset, as Dask arrays with known chunk sizes.

    - ``X``: the features, of shape (n, p). Its blocks hold numbers, or are `CategoricalBlock`
      objects if some ``raw_columns`` are categorical.
    - ``columns``: whichever of y, sample_weight and ids were given, by name, and the columns
      that `ingest` keeps apart from the features, by their path in the store.
    - ``target_name``: the name of y, if it has one.
    - ``is_local``: whether the arrays are computed by threads in this process.
    - ``sample_shape``: the shape that a row of X had, if it was flattened.
    - ``raw_columns``: how `ingest` has made the features.
    - ``table``: the manifest's entry from which a `RawTable` is made.
    - ``for_appends``: the manifest's entries on those arguments of `ingest` that appends keep.
    """

    X: da.Array
    names: Sequence[str]
    columns: dict[str, da.Array]
    target_name: str | None
    is_local: bool
    sample_shape: tuple[int, ...] | None = None
    raw_columns: RawColumns = field(default_factory=lambda: RawColumns([]))
    table: dict[str, Any] = field(default_factory=dict)
    for_appends: dict[str, Any] = field(default_factory=dict)


def read_rows(
    X: Any,
    argument: str = "X",
    feature_names: Sequence[str] | None = None,
    chunks: object = "auto",
    layout: Layout = "horizontal",
    *,
    keeps_integers: bool = False,
    **columns: object,
) -> InputRows:
    """Convert X and its accompanying ``columns`` (y, sample_weight, ids) to Dask arrays.

    In-memory features are split according to ``chunks`` and ``layout``, without copying them all at
    once. A Dask collection of unknown length is computed once to count its rows. ``argument`` is
    the name used for X in error messages. Integers become floats unless ``keeps_integers`` is set.

    Raises `DataError` if X is not 2-D, is empty or contains anything but real numbers, or if one of
    the ``columns`` is not 1-D or differs from X in length. Given ids, X may have a width of 0.
    """
    if feature_names is None:
        feature_names = read_coordinates(X, argument)
    X = unwrap_array(X, argument)
    given = {
        name: unwrap_array(values, name) for name, values in columns.items() if values is not None
    }
    is_local = not any(map(is_dask_collection, (X, *given.values())))
    if not (is_dask_collection(X) or is_frame(X) or issparse(X)):
        X = np.asarray(X)

    integer_type = choose_integer_type(X) if keeps_integers else None
    blocks = X if is_dask_collection(X) else _cut_local(X, argument, chunks, layout)
    if integer_type is not None and is_dask_frame(X):
        blocks = open_blocks(X)  # `lazy_arrays` would convert the frame itself to floats
    arrays = lazy_arrays(X=blocks, **given)
    arrays = dict(zip(arrays, with_known_chunks(*arrays.values()), strict=True))
    blocks = arrays.pop("X")

    _check_shape(blocks, argument)
    if blocks.shape[1] == 0 and "ids" not in arrays:
        raise DataError(
            f"{argument} has shape {blocks.shape}: it needs a column. Only a party's store, which "
            "is written with ids=... and joined to others, may have none"
        )
    vectors = {name: _as_vector(column, name, len(blocks)) for name, column in arrays.items()}
    return InputRows(
        X=_convert_blocks(blocks, argument, integer_type, are_frames=is_frame(X)),
        names=_choose_names(feature_names, X, blocks.shape[1]),
        columns=vectors,
        target_name=_get_target_name(given.get("y")),
        is_local=is_local,
    )


def _as_vector(column: da.Array, name: str, n_rows: int) -> da.Array:
    """Return y, weights or ids with shape (n_rows,), or raise DataError."""
    if column.ndim == 2 and column.shape[1] == 1:
        column = column[:, 0]
    if column.ndim != 1:
        raise DataError(f"{name} must have 1 dimension, found shape {column.shape}")
    if len(column) != n_rows:
        values = format_count(len(column), "value")
        raise DataError(f"{name} has {values} and X has {format_count(n_rows, 'row')}")
    return column


def _convert_blocks(
    blocks: da.Array, argument: str, integer_type: IntegerType | None, are_frames: bool
) -> da.Array:
    """Lazily convert the blocks of X to what is stored: CSR, dense integers or dense floats."""
    dtype = block_dtype(blocks.dtype, argument)
    meta = np.empty((0, 0), dtype)
    convert: Callable[..., object]
    if issparse(blocks._meta):
        convert = partial(as_csr, dtype=dtype)
        meta = empty_csr(blocks.shape[1], dtype)
    elif integer_type is not None:
        convert = partial(integer_block, dtype=integer_type)
        meta = np.empty((0, 0), integer_type)
    elif are_frames:
        convert = partial(frame_block, dtype=dtype)
    else:
        convert = dense_block
    return cast(da.Array, blocks.map_blocks(convert, dtype=meta.dtype, meta=meta))


def _get_target_name(y: object) -> str | None:
    """Return the name of a Series, or that of the single column of a DataFrame."""
    if isinstance(y, da.Array):  # Its name is that of its tasks.
        return None
    name = y.columns[0] if hasattr(y, "columns") else getattr(y, "name", None)
    return name if isinstance(name, str) else None


def _cut_local(X: Any, argument: str, chunks: object, layout: Layout) -> da.Array:
    """Split in-memory features into the blocks of a Dask array.

    The blocks are slices of X, and may not have the declared dtype until `_convert_blocks`.
    """
    if is_frame(X):
        check_numeric(X)
        dtype = float_type(X.dtypes)
        if is_sparse(X.dtypes):
            X = frame_block(X, dtype, is_sparse=True)
    else:
        if X.dtype == object and X.ndim == 2:
            X = object_block(X)
        dtype = block_dtype(X.dtype, argument)
    _check_shape(X, argument)
    n_rows, n_columns = X.shape
    value_nbytes = float(dtype.itemsize)
    meta = np.empty((0, 0), dtype)
    if issparse(X):
        X = as_csr(X, dtype)
        meta = empty_csr(n_columns, dtype)
        value_nbytes = sparse_nbytes(X.nnz, n_rows, dtype) / max(n_rows * n_columns, 1)
    grid = make_grid(n_rows, n_columns, value_nbytes, chunks=chunks, layout=layout)
    dask_chunks = (grid.row_chunks, grid.column_chunks)
    sliceable = Sliced(X, dtype)
    return cast(
        da.Array, da.from_array(sliceable, dask_chunks, name=False, asarray=False, meta=meta)
    )


def _check_shape(X: Any, argument: str) -> None:
    refuse_extra_dimensions(X, argument)
    if X.ndim != 2:
        raise DataError(f"{argument} must have 2 dimensions, found shape {X.shape}")
    if X.shape[0] == 0:
        raise DataError(f"{argument} has shape {X.shape}: it needs a row")


def _choose_names(given: Sequence[str] | None, X: object, n_columns: int) -> Sequence[str]:
    """Return validated feature names: the given ones, else the columns of X, else x0, x1, ..."""
    if given is None and hasattr(X, "columns"):
        given = list(map(str, X.columns))
    if given is None or default_names(n_columns) == given:
        return default_names(n_columns)
    names = list(given)
    if len(names) != n_columns:
        raise DataError(
            f"feature_names has {format_count(len(names), 'name')} and X has "
            f"{format_count(n_columns, 'column')}"
        )
    invalid = [name for name in names if not isinstance(name, str)]
    if invalid:
        raise DataError(f"feature_names must be strings, found {invalid[0]!r}")
    if len(set(names)) < n_columns:
        duplicates = sorted({name for name in names if names.count(name) > 1})
        raise DataError(
            f"feature_names must be unique, found more than once: {', '.join(duplicates)}"
        )
    return [str(name) for name in names]


@dataclass(frozen=True)
class StoredTarget:
    """Describes how y is stored: as numbers, or as indices into the sorted ``labels``.

    ``dtype`` is the dtype of the stored numbers or indices.
    """

    dtype: np.dtype[Any]
    labels: NDArray[Any] | None = None

    @classmethod
    def of_labels(cls, labels: NDArray[Any]) -> StoredTarget:
        """Return a `StoredTarget` that stores indices into ``labels``, in the smallest dtype."""
        # A negative number makes NumPy choose a signed dtype.
        return cls(np.min_scalar_type(-max(len(labels), 1)), labels)

    @property
    def is_integer(self) -> bool:
        """Whether y is stored as plain integers, which might be class labels."""
        return self.labels is None and self.dtype.kind in "iu"

    def encode(self, block: Any) -> NDArray[Any]:
        """Convert a block of y to the values that are stored."""
        if self.labels is None:
            return np.asarray(block, dtype=self.dtype)
        import pandas as pd

        return np.asarray(pd.Index(self.labels).get_indexer(block)).astype(self.dtype)


def describe_target(y: da.Array, is_local: bool) -> StoredTarget:
    """Decide how y is stored. If y is not numeric, this computes it to collect its labels.

    Raises `DataError` if labels are missing, have mixed types or are too numerous.
    """
    kind = y.dtype.kind
    if kind == "f":
        return StoredTarget(block_dtype(y.dtype, "y"))
    if kind in "iu":
        return StoredTarget(y.dtype.newbyteorder("="))
    if kind == "b":
        return StoredTarget.of_labels(np.array([False, True]))
    return _describe_labels(y, is_local)


def _describe_labels(y: da.Array, is_local: bool) -> StoredTarget:
    """Decide how to store strings or objects, which may turn out to be booleans or numbers."""
    import pandas as pd

    tasks = [delayed(_distinct_labels)(block, i) for i, block in enumerate(y.to_delayed())]
    labels = pd.unique(np.concatenate(compute_tasks(tasks, is_local)))
    if len(labels) > MAX_LABELS:
        raise DataError(
            f"y has more than {MAX_LABELS:,} distinct labels: is it the column to predict?"
        )
    inferred = pd.api.types.infer_dtype(labels)
    if inferred == "boolean":
        return StoredTarget.of_labels(np.array([False, True]))
    if inferred in ("integer", "floating", "mixed-integer-float"):
        return StoredTarget(np.dtype(np.int64 if inferred == "integer" else np.float64))
    if inferred != "string":
        types = ", ".join(sorted({type(label).__name__ for label in labels}))
        raise DataError(f"y mixes or holds values of type {types}: use only numbers, or only str")
    return StoredTarget.of_labels(np.sort(labels).astype(str if y.dtype.kind == "U" else object))


def _distinct_labels(block: ArrayLike, index: int) -> NDArray[Any]:
    """Return the distinct values in a block of y, but at most ``MAX_LABELS + 1`` of them.

    The one extra value lets the caller detect that there are too many labels.
    """
    import pandas as pd

    values = np.asarray(block, dtype=object)
    missing = np.flatnonzero(pd.isna(values))
    if missing.size:
        raise DataError(
            f"y has {format_count(missing.size, 'missing value')} in block {index}, the first in "
            f"its row {missing[0]}: drop those rows"
        )
    return pd.unique(values)[: MAX_LABELS + 1]


def _distinct_integers(values: NDArray[Any]) -> list[int]:
    """Return the distinct integers in a block of y, but at most ``MAX_STORED_CLASSES + 1``."""
    distinct: list[int] = np.unique(values)[: MAX_STORED_CLASSES + 1].tolist()
    return distinct


def _check_weights(values: NDArray[Any], index: int) -> NDArray[Any]:
    """Convert a block of sample weights to floats, rejecting NaN, infinite and negative values."""
    weights = np.asarray(values, block_dtype(values.dtype, "sample_weight"))
    bad = np.flatnonzero(~(np.isfinite(weights) & (weights >= 0)))
    if bad.size:
        raise DataError(
            f"sample_weight must be finite and not negative, found {weights[bad[0]]} in row "
            f"{bad[0]} of block {index}, and {bad.size - 1} more in that block"
        )
    return weights


def _check_ids(values: ArrayLike, index: int) -> NDArray[Any]:
    """Return a block of row ids, or raise DataError unless they are all integers or all strings."""
    ids = np.asarray(values)
    if ids.dtype.kind in "iu":
        return ids
    for row, value in enumerate(ids.tolist()):
        if not isinstance(value, str):
            raise DataError(f"ids must be strings, found {value!r} in row {row} of block {index}")
    return ids.astype(object)


class _RowChunk(NamedTuple):
    """The blocks of one row chunk, which may be Delayed."""

    number: int
    blocks: list[object]  # those of X, from left to right
    columns: dict[str, object]  # those of `InputRows.columns`


class _WrittenChunk(NamedTuple):
    """What is kept of a row chunk once it is written."""

    sampled_blocks: list[BlockMatrix]  # the sampled rows of each block of X
    sampled_columns: dict[str, NDArray[Any]]  # the sampled rows of y, sample_weight and ids
    distinct_integers: list[int]  # the distinct values of y; empty unless they are integers


def write_rows(
    rows: InputRows,
    target: StoredTarget | None,
    output: Output,
    *,
    layout: Layout,
    chunks: object,
    sample_rows: int | Literal["auto"] = "auto",
    seed: int = 0,
) -> Dataset:
    """Write the rows to a store, encoding y as ``target`` describes.

    The workers of the current cluster compute and write the blocks, unless ``rows.is_local`` is
    set. See `write_dataset` for the other arguments.
    """
    destination, earlier = output
    location = destination.location
    dtypes = _choose_column_dtypes(rows, target)
    n_earlier = 0
    if earlier is None:
        destination.check_up_to_date(_iter_task_names(rows))
    else:
        _check_appendable(rows, target, earlier)
        n_earlier = earlier.n_rows
        first_chunks = earlier._rows.parts[0].grid.row_chunks
        if isinstance(chunks, str) and chunks == "auto" and len(first_chunks) > 1:
            chunks = first_chunks[0]
    feature_format, grid, value_nbytes = _plan_features(rows, chunks, layout)
    n_sampled = _sample_size(sample_rows, grid, value_nbytes, n_earlier)
    lazy_chunks = _cut_rows(rows, feature_format, grid)
    with staged_write(destination) as zarr_group:
        arrays = feature_format.create(zarr_group, grid, dtypes)
        sampled_by_chunk = draw_sample(grid.row_chunks, n_sampled, seed + n_earlier)
        plan_writes = partial(
            _plan_row_chunk, arrays, grid, feature_format, target, sampled_by_chunk
        )
        written = _write_row_chunks(lazy_chunks, plan_writes, location, rows.is_local)
        check_all_chunks_arrived(arrays, location)

        starts = chunk_edges(grid.row_chunks[:-1])
        sampled_indices = [
            start + positions for start, positions in zip(starts, sampled_by_chunk, strict=True)
        ]
        sample_array_names = _write_sample(
            zarr_group, arrays, feature_format, np.concatenate(sampled_indices), written
        )

        labels = None if target is None else target.labels
        # Sparse data may have far more columns than values.
        omits_names = issparse(rows.X._meta) and rows.names == default_names(grid.n_columns)
        manifest = {
            "layout": layout,
            "n_rows": grid.n_rows,
            "n_columns": grid.n_columns,
            "dtype": str(feature_format.dtype),
            "features": feature_format.manifest(),
            "feature_names": None if omits_names else list(rows.names),
            "target": rows.target_name,
            "labels": None if labels is None else labels.dtype.kind,
            "classes": None if target is None else _list_classes(target, written),
            "sample": {"rows": n_sampled, "seed": seed},
        }
        for entry in ("decimals", "na_values"):
            if value := getattr(rows.raw_columns, entry):
                manifest[entry] = value
        if rows.table:
            manifest["table"] = rows.table
        manifest |= rows.for_appends
        if rows.sample_shape is not None:
            manifest["sample_shape"] = list(rows.sample_shape)
        mark_complete(zarr_group, "dataset", [*arrays, *sample_array_names], manifest)
        # This must neither fail once the rows are there, nor give a store that cannot be opened.
        grown = None if earlier is None else open_with_staged(earlier, zarr_group)
    return open_single_dataset(location) if grown is None else grown


def _iter_task_names(rows: InputRows) -> Iterator[str]:
    """Yield the names of the tasks that make some rows. Those that read a dataset have its ID."""
    graph = HighLevelGraph.merge(*(array.dask for array in (rows.X, *rows.columns.values())))
    yield from {str(key[0] if isinstance(key, tuple) else key) for key in graph}


def _check_appendable(rows: InputRows, target: StoredTarget | None, earlier: Dataset) -> None:
    dtypes = {name: rows.columns[name].dtype for name in VECTORS if name in rows.columns}
    if target is not None:
        dtypes["y"] = target.dtype if target.labels is None else target.labels.dtype
    if "sample_weight" in dtypes:
        dtypes["sample_weight"] = np.dtype(np.float64)
    check_same_arrays(earlier, issparse(rows.X._meta), rows.sample_shape or (), dtypes)
    check_stays_exact("X", earlier._matrix, rows.X, is_local=rows.is_local)
    if earlier.y is not None:
        check_stays_exact("y", earlier.y, rows.columns["y"], is_local=rows.is_local)


def _choose_column_dtypes(rows: InputRows, target: StoredTarget | None) -> dict[str, np.dtype[Any]]:
    """Return the dtypes in which y, sample_weight, ids and further columns are stored."""
    dtypes: dict[str, np.dtype[Any]] = {}
    for path in rows.table.get("paths", {}).values():
        dtypes[f"{path}/codes"] = np.dtype(np.int32)
        dtypes[f"{path}/values"] = rows.columns[path].dtype
    if target is not None:
        dtypes["y"] = target.dtype
    if "sample_weight" in rows.columns:
        dtypes["sample_weight"] = np.dtype(np.float64)
    if "ids" in rows.columns:
        dtypes["ids"] = rows.columns["ids"].dtype.newbyteorder("=")
        if dtypes["ids"].kind not in "iuOUT":
            raise DataError(f"ids must be integers or strings, found {dtypes['ids']}")
    return dtypes


def _write_row_chunks(
    row_chunks: Sequence[_RowChunk],
    plan: Callable[[_RowChunk], list[object]],
    location: StoreLocation,
    is_local: bool,
) -> list[_WrittenChunk]:
    """Write all row chunks, by running the tasks that ``plan`` returns for each."""
    if is_process_local(location.store) and not is_local and cluster_client() is not None:
        # The store lives in this process's memory, so workers would only write to their own
        # copies. We therefore compute each row chunk on the cluster, and write it here.
        results = []
        for chunk in row_chunks:
            with using_cluster():
                blocks, columns = dask.compute(chunk.blocks, chunk.columns)
            computed = _RowChunk(chunk.number, blocks, columns)
            results += compute_tasks([plan(computed)], is_local=True)
    else:
        on_progress = follow_blocks("writing the blocks", len(row_chunks))
        results = compute_in_order([plan(chunk) for chunk in row_chunks], is_local, on_progress)
    return [_WrittenChunk(*fields) for fields in results]


def _list_classes(
    target: StoredTarget, written: Sequence[_WrittenChunk]
) -> Sequence[object] | None:
    """Return the labels of y or its distinct integers, or None if y has no classes."""
    if target.labels is not None:
        labels: list[object] = target.labels.tolist()
        return labels
    if not target.is_integer:
        return None
    integers = {value for chunk in written for value in chunk.distinct_integers}
    return sorted(integers) if len(integers) <= MAX_STORED_CLASSES else None


def _plan_features(
    rows: InputRows, chunks: object, layout: Layout
) -> tuple[FeatureFormat, BlockGrid, float]:
    """Return the storage format of the features, their block grid and the mean bytes per value.

    Sparse features are computed once, to count their non-zeros.
    """
    n_rows, n_columns = rows.X.shape
    dtype = rows.X.dtype
    extra_nbytes = rows.table.get("row_nbytes", 0.0)
    if n_columns == 0:
        grid = make_grid(n_rows, n_columns, 0.0, chunks, layout, extra_nbytes)
        return NoFeatures(dtype), grid, 0.0

    if issparse(rows.X._meta):
        return _plan_sparse_features(rows, chunks, layout)

    if categories := dict(rows.raw_columns.categorical):
        n_numbers = n_columns - sum(map(len, categories.values()))
        coded = CategoricalFeatures(dtype, n_numbers, categories)
        row_nbytes = coded_row_nbytes(dtype, n_numbers, len(categories))
        return *coded.plan_blocks(n_rows, chunks, layout, extra_nbytes), row_nbytes / n_columns

    value_nbytes = working_type(dtype).itemsize
    grid = make_grid(n_rows, n_columns, value_nbytes, chunks, layout, extra_nbytes)
    return FeatureFormat(dtype), grid, value_nbytes


def _plan_sparse_features(
    rows: InputRows, chunks: object, layout: Layout
) -> tuple[FeatureFormat, BlockGrid, float]:
    """Count the non-zeros of sparse features, and return what `_plan_features` does."""
    if layout != "horizontal":
        raise IncompatibleError(
            f"X is sparse, and layout={layout!r} cuts rows: blocks of sparse rows hold whole "
            "ones. Use layout='horizontal', or dense blocks (X.toarray(), or of a dask array "
            "X.map_blocks(lambda block: block.toarray()))"
        )
    blocks = rows.X.rechunk({1: -1}).to_delayed().ravel()
    tasks = [delayed(row_counts)(block) for block in blocks]
    nonzeros_per_row = np.concatenate(compute_tasks(tasks, rows.is_local))

    n_rows, n_columns = rows.X.shape
    nbytes = sparse_nbytes(int(nonzeros_per_row.sum()), n_rows, rows.X.dtype)
    value_nbytes = nbytes / (n_rows * n_columns)
    grid = make_grid(n_rows, n_columns, value_nbytes, chunks=chunks, layout=layout)
    return SparseFeatures.of_rows(rows.X.dtype, nonzeros_per_row, grid), grid, value_nbytes


def _sample_size(sample_rows: object, grid: BlockGrid, value_nbytes: float, n_earlier: int) -> int:
    """Return how many of the rows go to the stored sample. ``n_earlier`` rows precede them."""
    n_rows = grid.n_rows
    if sample_rows == "auto":
        row_nbytes = max(grid.n_columns * value_nbytes, 1)
        n_fitting = max(1, int(_SAMPLE_BYTES / row_nbytes))
        n_wanted = max(_SAMPLE_ROWS, _SAMPLE_ROWS_PER_COLUMN * grid.n_columns)
        return min(n_rows, ceil_divide(min(n_wanted, n_fitting) * n_rows, n_earlier + n_rows))
    if not isinstance(sample_rows, int | np.integer) or not 1 <= sample_rows <= n_rows:
        raise DataError(f"sample_rows must be 'auto' or from 1 to {n_rows}, found {sample_rows!r}")
    return int(sample_rows)


def _cut_rows(rows: InputRows, features: FeatureFormat, grid: BlockGrid) -> list[_RowChunk]:
    """Rechunk the data to ``grid``, and return the Delayed blocks of each row chunk."""
    X = rows.X
    if isinstance(features, CategoricalFeatures):
        X = CodedArray.wrap(X, features.sizes)
    arrays = {name: cut_rows(column, grid.row_chunks) for name, column in rows.columns.items()}
    arrays["X"] = X.rechunk((grid.row_chunks, grid.column_chunks))
    pieces = {name: to_parts(array) for name, array in arrays.items()}
    return [
        _RowChunk(i, blocks, columns={name: pieces[name][i] for name in rows.columns})
        for i, blocks in enumerate(pieces["X"].tolist())
    ]


def _plan_row_chunk(
    arrays: Mapping[str, ZarrArray],
    grid: BlockGrid,
    feature_format: FeatureFormat,
    target: StoredTarget | None,
    drawn: Sequence[NDArray[np.int64]],
    chunk: _RowChunk,
) -> list[object]:
    """Return tasks that write one row chunk. Their results are the fields of `_WrittenChunk`.

    ``drawn`` has, for each row chunk, the positions of the rows that go into the random sample.
    """
    i, blocks, columns = chunk
    task = partial(delayed, pure=False)
    feature_arrays = {name: arrays[name] for name in feature_format.names}
    # Each write returns the rows that were drawn from its block.
    write = task(feature_format.write)
    sampled_blocks = [
        write(feature_arrays, grid, (i, j), block, rows=drawn[i]) for j, block in enumerate(blocks)
    ]

    distinct_integers = []
    to_store = {}
    if target is not None:
        to_store["y"] = task(target.encode)(columns["y"])
        if target.is_integer:
            distinct_integers = task(_distinct_integers)(to_store["y"])
    if "sample_weight" in columns:
        to_store["sample_weight"] = task(_check_weights)(columns["sample_weight"], i)
    if "ids" in columns:
        to_store["ids"] = task(_check_ids)(columns["ids"], i)
    sampled_columns = {
        name: task(write_chunk)(arrays[name], (i,), column, drawn[i])
        for name, column in to_store.items()
    }
    for path in columns.keys() - to_store.keys():  # These have no sample.
        sampled_columns[path] = task(ColumnArrays.open(arrays, path).write)((i,), columns[path])
    return [sampled_blocks, sampled_columns, distinct_integers]


def _write_sample(
    group: Group,
    arrays: dict[str, ZarrArray],
    features: FeatureFormat,
    row_indices: NDArray[np.int64],
    written: Sequence[_WrittenChunk],
) -> list[str]:
    """Write the dataset's random sample, and return the names of the Zarr arrays that hold it.

    ``row_indices`` holds the indices of the sampled rows in the whole dataset.
    """
    sample = features.stack_sample(arrays, [chunk.sampled_blocks for chunk in written])
    sample["index"] = row_indices
    for name in {"y", "sample_weight"} & written[0].sampled_columns.keys():
        sample[name] = np.concatenate([chunk.sampled_columns[name] for chunk in written])
    by_path = {f"sample/{name}": values for name, values in sample.items()}
    write_arrays(group, by_path)
    return list(by_path)
