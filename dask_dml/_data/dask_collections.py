"""Convert features, targets, weights and ids from any supported container.

This module serves `inputs.open_rows` and the functions that write datasets. Lazy inputs become dask
arrays. All columns taken from one dask DataFrame share a single computation of each partition,
because some sources, such as a random sample or an unordered SQL query, return different rows every
time.
"""

from __future__ import annotations

import math
import sys
import uuid
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial, wraps
from numbers import Real
from operator import itemgetter
from typing import Any, NamedTuple

import dask.array as da
import numpy as np
from dask.array.dispatch import concatenate_lookup
from dask.base import is_dask_collection, tokenize
from dask.delayed import Delayed, delayed
from dask.highlevelgraph import HighLevelGraph
from dask.task_spec import Alias
from dask.utils import funcname
from numpy.typing import NDArray
from scipy.sparse import hstack, vstack

from dask_dml._data.chunking import BLOCK_BYTES
from dask_dml._data.compute import run, sent_once_if_large
from dask_dml._data.dtypes import (
    as_pandas,
    check_numeric,
    float_type,
    frame_block,
    is_sparse,
    object_block,
    plain_values,
)
from dask_dml._matrix.categorical import CodedMatrix, unwrap_coded_matrix
from dask_dml._matrix.operations import empty_csr, is_csr, stack_rows
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

# Estimated bytes per string in a DataFrame, including overhead.
_TEXT_BYTES = 50
# Store chunks smaller than this are read in groups, because each task costs about a millisecond.
_PIECE_BYTES = 2_000_000


def unwrap_array(values: Any, argument: str) -> Any:
    """Normalise the many supported input types to the few that the rest of this module accepts.

    An xarray DataArray is replaced by its underlying array. Zarr, HDF5 and other chunked arrays
    become dask arrays aligned with their chunks, masked values become missing values, and polars
    and PyArrow data becomes pandas data. Everything else is returned unchanged. For inputs that the
    user must convert first, a DataError explains how.
    """
    module = type(values).__module__.partition(".")[0]
    if module == "xarray":
        if not hasattr(type(values), "data"):
            raise DataError(
                f"{argument} is an xarray.{type(values).__name__}: give one array of it, or "
                f"{argument}.to_dask_dataframe()[[...]]"
            )
        if values.chunks is None and not values._in_memory:  # `data` would read the whole file
            chunks = tuple(values.encoding.get("preferred_chunks", {}).values())
            return as_chunked_array(values.copy(deep=False), chunks)  # xarray caches a full read.
        return unwrap_array(values.data, argument)
    if module == "polars" and hasattr(values, "collect"):
        raise DataError(f"{argument} is a polars LazyFrame: give {argument}.collect()")
    if isinstance(values, np.ma.MaskedArray):
        return _fill_masked(values)
    if isinstance(values, da.Array) and isinstance(values._meta, np.ma.MaskedArray):
        dtype = _fill_masked(np.ma.masked_all(1, values.dtype)).dtype
        fill: Any = _fill_masked
        meta = np.empty((0,) * values.ndim, dtype)
        return da.map_blocks(fill, values, dtype=dtype, meta=meta)
    if is_dask_frame(values):
        name, rows = vars(values).get("_transformed", ("", None))
        return rows if name == values._name else values  # In-place changes alter the name.
    if isinstance(values, EncodedRows) and values.name != values.encoded_name:
        # The array was modified in place, so its encoding no longer describes it.
        return LazyRows(values.dask, values.name, values.chunks, meta=values._meta)
    if isinstance(values, np.ndarray | da.Array):
        return values
    if is_dask_collection(values):
        raise DataError(
            f"{argument} is a dask {type(values).__name__}: make an array or a DataFrame of it, "
            "for example with dask.array.from_delayed or bag.to_dataframe()"
        )
    if all(hasattr(values, name) for name in ("chunks", "shape", "dtype", "__getitem__")):
        return as_chunked_array(values, values.chunks)
    return as_pandas(values)


def as_chunked_array(values: Any, chunks: tuple[int, ...] | None = None) -> da.Array:
    """Wrap an on-disk array as a dask array whose chunks align with the store's ``chunks``.

    The columns are split only if one row of store chunks exceeds the target block size.
    """
    shape: tuple[int, ...] = values.shape
    n_rows, *across = chunks or (1, *shape[1:])
    row_nbytes = values.dtype.itemsize * math.prod(shape[1:])
    if n_rows * row_nbytes <= BLOCK_BYTES:
        across = [*shape[1:]]
    piece_nbytes = n_rows * values.dtype.itemsize * math.prod(across)
    n_rows *= max(_PIECE_BYTES // max(piece_nbytes, 1), 1)
    rows, chunks = Sliced(values, values.dtype), (min(n_rows, shape[0]), *across)
    pieces = da.from_array(rows, chunks=chunks, name=False)
    # Dask passes a single-chunk array through without slicing, so we convert chunks explicitly.
    array: da.Array = pieces.map_blocks(
        np.asarray, dtype=values.dtype, meta=np.empty(0, values.dtype)
    )
    return array


class Sliced:
    """A sliceable wrapper whose random token stops Dask from copying or reading data to hash it."""

    def __init__(self, values: Any, dtype: Any) -> None:
        self.values, self.name = getattr(values, "iloc", values), uuid.uuid4().hex
        self.shape, self.dtype, self.ndim = values.shape, dtype, len(values.shape)

    def __getitem__(self, rows: Any) -> Any:
        return self.values[rows]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        return np.asarray(self.values[...], dtype)

    def __dask_tokenize__(self) -> str:
        return self.name


def _fill_masked(values: Any) -> NDArray[Any]:
    """Replace masked values with NaN, or with None in non-numeric arrays."""
    plain: NDArray[Any] = np.ma.getdata(values)
    if np.ma.is_masked(values):
        is_number = plain.dtype.kind in "biuf"
        dtype, missing = (np.float64, np.nan) if is_number else (object, None)
        plain = values.astype(dtype).filled(missing)
    return plain


def ravel_column(values: da.Array, argument: str) -> da.Array:
    """Turn a column of shape (n, 1) into shape (n,), with scikit-learn's warning."""
    if values.ndim == 1:
        return values
    if values.ndim != 2 or values.shape[1] != 1:
        raise DataError(f"{argument} should be a 1d array, got an array of shape {values.shape}")
    # The import is deferred because workers import this module.
    from sklearn.exceptions import DataConversionWarning

    warnings.warn(
        f"A column-vector {argument} was passed when a 1d array was expected. Please change its "
        "shape to (n_samples,), for example using ravel().",
        DataConversionWarning,
        stacklevel=4,
    )
    column: da.Array = values[:, 0]
    return column


def is_dask_frame(values: Any) -> bool:
    """Whether values are a dask DataFrame or Series."""
    frames = sys.modules.get("dask.dataframe")
    return frames is not None and isinstance(values, frames.DataFrame | frames.Series)


def freeze_frames(*frames: Any) -> list[Any]:
    """Freeze the partitioning of dask frames; see `dask_dml._data.partitions`.

    Call this before indexing or counting partitions. Results that users may assign to their own
    frame must be built on the unfrozen frame instead, so that Dask can see that the two are
    aligned.
    """
    from dask_dml._data.partitions import freeze_partitions

    return freeze_partitions(*frames)


def warn_of_order(*given: Any) -> None:
    """Warn if in-memory values are paired by position with a frame whose row order is arbitrary."""
    frames = [
        v.encoding.frame if isinstance(v, EncodedRows) else v for v in given if has_partitions(v)
    ]
    if not frames or all(is_dask_collection(v) or v is None or isinstance(v, Real) for v in given):
        return
    from dask_dml._data.partitions import has_arbitrary_order

    if any(map(has_arbitrary_order, frames)):
        warnings.warn(
            "values in memory are paired by position with a dask frame whose rows were shuffled, "
            "by a merge for example. Their order can differ in each computation, so rows may get "
            "the wrong values: pass lazy columns of the same frame, or persist it first",
            UserWarning,
            stacklevel=4,
        )


def delayed_partitions(frame: Any) -> list[Delayed]:
    """Freeze a dask frame and return its partitions as Delayed objects."""
    partitions: list[Delayed] = freeze_frames(frame)[0].to_delayed()
    return partitions


def count_rows(frame: Any) -> tuple[int, ...]:
    """Compute the number of rows in each partition of a dask frame, after freezing it."""
    count = delayed(len, pure=False)
    return tuple(run([count(part) for part in delayed_partitions(frame)], is_local=False))


def map_partitions(function: Callable[[Any], Any], frame: Any, lengths: Any = None) -> Any:
    """Apply a function to each partition of a dask DataFrame, and record the partition lengths.

    ``lengths`` defaults to the lengths recorded on the input frame. `lazy_arrays` reads them later.
    """
    mapped = frame.map_partitions(function, meta=function(frame._meta))
    mapped._lengths = mapped._name, lengths or _known_partitions(frame)
    return mapped


def _known_partitions(frame: Any) -> tuple[int, ...] | None:
    name, lengths = vars(frame).get("_lengths", ("", None))
    return lengths if name == frame._name else None  # In-place changes alter the name.


def is_frame(values: Any) -> bool:
    """Whether values are a pandas DataFrame."""
    # No DataFrame can exist unless pandas has been imported, so we can skip the slow import.
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(values, pandas.DataFrame)


def column_names(X: Any) -> list[str] | None:
    """Return the column names following scikit-learn's rules, or None if absent or not strings.

    Raises TypeError if only some names are strings, and DataError if a name is duplicated.
    """
    columns = getattr(X, "columns", None)
    if columns is None:
        return None
    if not columns.is_unique:
        twice = columns[columns.duplicated()].unique().tolist()
        raise DataError(f"columns of X must have unique names, found more than once: {twice}")
    are_text = {isinstance(name, str) for name in columns}
    if len(are_text) > 1:
        raise TypeError(f"names of columns must all be strings, or none: found {columns.tolist()}")
    return [*map(str, columns)] if are_text == {True} else None


def read_local_features(X: Any) -> Any:
    """Prepare in-memory features for scikit-learn's input validation.

    DataFrames are converted to floats, with NaN for missing values.
    """
    if is_frame(X):
        dtypes = list(X.dtypes)
        return frame_block(X, float_type(dtypes), is_sparse(dtypes))
    if isinstance(X, list | tuple):
        X = np.asarray(X)
    if isinstance(X, np.ndarray) and X.ndim == 2 and X.dtype.kind in "OSU":
        import pandas as pd

        # scikit-learn would accept numeric-looking strings, but it rejects mixed objects itself.
        if pd.api.types.infer_dtype(X.ravel(), skipna=True) != "mixed":
            return object_block(X)
    return X


@dataclass(frozen=True, eq=False)
class FrameEncoding:
    """A dask DataFrame together with the function that converts its partitions to blocks.

    - ``converter``: that function. If it is large, pass it as a Delayed so that it is sent once
      rather than with every partition.
    - ``columns``: the names of the resulting features.
    - ``row_nbytes``: the size of an encoded row, which can be less than its shape suggests.
    - ``lengths``: the number of rows in each partition, if known.
    - ``surrogate``: a summary or surrogate sample on which a later transformer can be fitted
      without reading the frame again; see `dask_dml._data.columns.stand_ins`.
    - ``dataset``: the dataset that these rows come from, if any.
    - ``has_codes``: whether the blocks are `CategoricalBlock` objects.
    - ``meta``: an empty block, if the blocks are not dense matrices.
    - ``is_of_frame``: False if ``frame`` was built from an array or files that the user passed.
    """

    frame: Any
    converter: Callable[[Any], Any] | Delayed
    columns: Any
    dtype: Any
    row_nbytes: float
    lengths: tuple[int, ...] | None = None
    surrogate: Any = None
    dataset: Any = None
    has_codes: bool = False
    meta: Any = None
    is_of_frame: bool = True

    @property
    def is_raw(self) -> bool:
        """Whether the partitions are still untransformed."""
        return self.converter is unchanged

    @property
    def source(self) -> Any:
        """An empty DataFrame with the columns and dtypes of the result."""
        if self.is_raw:
            return self.frame._meta
        import pandas as pd

        return pd.DataFrame(np.empty((0, len(self.columns)), self.dtype), columns=self.columns)

    @property
    def raw_row_nbytes(self) -> int:
        """Estimated size in bytes of one row of the frame before encoding."""
        dtypes = self.frame._meta.dtypes
        return sum(_TEXT_BYTES if dtype.kind in "OUT" else dtype.itemsize for dtype in dtypes)


def unchanged(part: Any) -> Any:
    """Return the argument unchanged; this is the identity converter for partitions."""
    return part


@concatenate_lookup.register(CodedMatrix)
def _concatenate(matrices: Sequence[Any], axis: int = 0) -> Any:
    """Concatenate sparse blocks for Dask. Stacked rows keep the category codes that models need."""
    blocks = [vars(X).get("block") for X in matrices]
    if axis == 0 and None not in blocks:
        return CodedMatrix(stack_rows(blocks))
    return (hstack if axis else vstack)(matrices, format="csr")


class LazyRows(da.Array):
    """A dask array of per-row results, such as predictions, whose length is computed on demand.

    Dask does not know how many rows a frame has. `len` of a dask frame computes the number, but
    `len` of a dask array of unknown length fails, and scikit-learn's metrics call it. Operators
    such as ``y - predictions`` also fail if Dask knows the length of y. Both work with this class,
    and operators compute nothing if y has the same number of chunks.
    """

    __slots__ = ()

    def __len__(self) -> int:
        """Return the number of rows, computing the array if that number is unknown."""
        if np.isnan(self.shape[0]):
            self.compute_chunk_sizes()
        return int(self.shape[0])

    def __array_ufunc__(self, numpy_ufunc: Any, method: Any, *inputs: Any, **kwargs: Any) -> Any:
        return super().__array_ufunc__(numpy_ufunc, method, *_with_lengths(inputs), **kwargs)


def _with_lengths(operands: Sequence[Any]) -> list[Any]:
    """Infer the unknown chunk sizes of `LazyRows` operands from another operand's chunks."""
    resolved = []
    for rows in operands:
        if isinstance(rows, LazyRows) and known_lengths(rows) is None:
            arrays = (other for other in operands if isinstance(other, da.Array | np.ndarray))
            others = [other for other in arrays if other.ndim == rows.ndim and other.shape[0] > 1]
            lengths = (known_lengths(others[0]) or ()) if others else None
            if lengths and len(lengths) == rows.numblocks[0]:
                chunks = (lengths, *rows.chunks[1:])
                rows = da.Array(rows.dask, rows.name, chunks, meta=rows._meta)
            elif lengths is not None:
                rows.compute_chunk_sizes()
        resolved.append(rows)
    return resolved


def _with_inferred_lengths(operator: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    @wraps(operator)
    def apply(self: LazyRows, other: Any) -> Any:
        return operator(*_with_lengths([self, other]))

    return apply


# For `y - predictions`, Python tries the subclass first, but only if it overrides the operator.
for _name in ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor"):
    for _operator in (f"__{_name}__", f"__r{_name}__"):
        setattr(LazyRows, _operator, _with_inferred_lengths(getattr(da.Array, _operator)))
for _name in ("eq", "ne", "lt", "le", "gt", "ge"):
    setattr(LazyRows, f"__{_name}__", _with_inferred_lengths(getattr(da.Array, f"__{_name}__")))


class EncodedRows(LazyRows):
    """The blocks of a `FrameEncoding`, as a dask array with named columns.

    `lazy_arrays` goes back to the underlying frame, so that a target from the same frame is
    computed together with these blocks. Persisted blocks are used as they are. Other libraries see
    category codes as a sparse one-hot encoding.
    """

    encoding: FrameEncoding
    encoded_name: str
    is_persisted: bool = False
    typed_frame: Any = None  # the same rows as a dask DataFrame, if some columns are integers

    @classmethod
    def of_frame(cls, encoding: FrameEncoding) -> EncodedRows:
        """Encode a frame lazily."""
        blocks = _from_partitions({"X": _partitions_of(encoding, "X")})["X"]
        if encoding.has_codes:
            meta = CodedMatrix((0, blocks.shape[1]), dtype=blocks.dtype)
            blocks = blocks.map_blocks(CodedMatrix, dtype=blocks.dtype, meta=meta)
        rows = cls(blocks.dask, blocks.name, blocks.chunks, meta=blocks._meta)
        rows.encoding, rows.encoded_name = encoding, rows.name
        return rows

    @property
    def columns(self) -> Any:
        """Names of the features."""
        return self.encoding.columns

    @property
    def dataset(self) -> Any:
        """The dataset that these rows come from, if any."""
        return self.encoding.dataset

    def __array__(self, dtype: Any = None, copy: bool | None = None, **options: Any) -> Any:
        values: Any = self.compute()
        return np.asarray(values.toarray() if is_csr(values) else values, dtype)

    def with_lengths(self) -> EncodedRows:
        """Return the rows with known chunk sizes. Counting rows is cheaper than encoding them."""
        encoding = self.encoding
        if self.is_persisted or encoding.lengths is not None:
            return self
        return self.of_frame(replace(encoding, lengths=count_rows(encoding.frame)))

    def to_frame(self, columns: Any = None) -> Any:
        """Return the rows as a dask DataFrame that is aligned with the frame they came from.

        Parameters
        ----------
        columns : sequence, optional
            Column names. The default is the feature names, or 0, 1, ... for probabilities.
        """
        if not has_partitions(unwrap_array(self, "rows")):
            raise DataError(
                "to_frame() cannot align rows that were persisted or changed in place: call it "
                "first, and persist or change the DataFrame"
            )
        frame, columns = self.encoding.frame, [*(self.columns if columns is None else columns)]
        meta = as_frame(frame._meta, lambda part: np.empty((0, len(columns)), self.dtype), columns)
        if self.typed_frame is None:
            result = frame.map_partitions(as_frame, self.encoding.converter, columns, meta=meta)
        else:
            result = self.typed_frame.copy()
            result.columns = columns
        if self.ndim == 2:
            result._transformed = result._name, self  # `unwrap_array` recovers this array from it.
        return result

    def __dask_postpersist__(self) -> Any:
        """Return a function that rebuilds an `EncodedRows` from the persisted blocks."""
        rebuild, arguments = super().__dask_postpersist__()

        def restore(graph: Any, *others: Any, **options: Any) -> EncodedRows:
            blocks = rebuild(graph, *others, **options)
            rows = EncodedRows(blocks.dask, blocks.name, blocks.chunks, meta=blocks._meta)
            rows.encoding, rows.is_persisted = self.encoding, True
            rows.encoded_name = rows.name if self.name == self.encoded_name else ""
            return rows

        return restore, arguments


def as_frame(part: Any, converter: Callable[[Any], Any], columns: Any) -> Any:
    """Convert a partition, and wrap the result in a DataFrame with the partition's index."""
    import pandas as pd

    rows = converter(part)
    rows = rows.toarray() if hasattr(rows, "toarray") else np.asarray(rows)
    return pd.DataFrame(rows, part.index, columns)


def as_predictions(rows: Any, model: Any = None) -> Any:
    """Turn 1-D predictions for a dask frame into an aligned Series; return others unchanged.

    If the classes of ``model`` are strings, the Series gets a string dtype: Dask cannot write a
    column of Python objects to Parquet.
    """
    if not (is_of_frame(rows) and rows.ndim == 1):
        return rows
    from dask_dml._data.predictions import PredictedSeries

    classes = getattr(model, "classes_", ()) if rows.dtype.kind == "O" else ()
    is_text = rows.dtype.kind == "U" or (
        len(classes) > 0 and all(isinstance(c, str) for c in classes)
    )
    frame, dtype = rows.encoding.frame, "str" if is_text else rows.dtype
    meta = _as_series(frame._meta, lambda part: [], dtype)
    series = frame.map_partitions(
        _as_series, rows.encoding.converter, dtype, meta=meta, token="predict"
    )
    return PredictedSeries(series, rows)


def _as_series(part: Any, converter: Callable[[Any], Any], dtype: Any) -> Any:
    import pandas as pd

    return pd.Series(converter(part), part.index, dtype)


def map_rows(
    function: Callable[[Any], Any], X: Any, dtype: Any, width: int | tuple[int, ...] = 0
) -> Any:
    """Apply a function to blocks of complete rows: lazily for a dask array, otherwise eagerly.

    The function must return an array of type ``dtype`` with shape (n,), or (n, width) if ``width``
    is given; a tuple adds several axes. A function that holds a large model is sent to each worker
    once.
    """
    if not isinstance(X, da.Array):
        return function(X)
    widths = width if isinstance(width, tuple) else (width,) * (width > 0)
    axes = dict(zip("klm", widths, strict=False))
    mapped: da.Array = da.blockwise(
        _apply_to_single_block,
        "".join(["i", *axes]),
        sent_once_if_large(function),
        None,
        X,
        "ij",
        new_axes=axes,
        concatenate=False,  # Concatenating would densify a block of category codes.
        token=funcname(function).strip("_"),  # The dashboard shows this name.
        dtype=dtype,
        meta=np.empty((0,) * (1 + len(axes)), dtype=dtype),
    )
    return LazyRows(mapped.dask, mapped.name, mapped.chunks, meta=mapped._meta)


def has_partitions(X: Any) -> bool:
    """Whether X is a dask frame, or is computed lazily from the partitions of one."""
    return is_dask_frame(X) or (isinstance(X, EncodedRows) and not X.is_persisted)


def is_of_frame(X: Any) -> bool:
    """Whether X is a dask frame that the user passed, or the result of transforming one."""
    return is_dask_frame(X) or (has_partitions(X) and X.encoding.is_of_frame)


def map_frame(function: Callable[[Any], Any], X: Any, dtype: Any, columns: Any) -> EncodedRows:
    """Like `map_rows`, but the result can be converted back to an aligned frame.

    X must satisfy `has_partitions`. ``columns`` names the columns of the result; if it is None, the
    result has shape (n,).
    """
    parts = _partitions_of(X.encoding if isinstance(X, EncodedRows) else X, "X")
    encoding = FrameEncoding(
        frame=parts.frame,
        converter=compose_converters(parts.converter, sent_once_if_large(function)),
        columns=[0] if columns is None else columns,
        dtype=np.dtype(dtype),
        row_nbytes=np.dtype(dtype).itemsize * (1 if columns is None else len(columns)),
        lengths=parts.lengths,
        dataset=getattr(X, "dataset", None),
        meta=np.empty(0, dtype) if columns is None else None,
        is_of_frame=is_of_frame(X),
    )
    return EncodedRows.of_frame(encoding)


def compose_converters(first: Any, second: Any) -> Any:
    """Compose two functions, applying ``first`` first. The result is Delayed if either one is."""
    if isinstance(first, Delayed) or isinstance(second, Delayed):
        return delayed(partial, pure=True)(_apply_in_turn, first, second)
    return partial(_apply_in_turn, first, second)


def bind_converter(function: Callable[..., Any], converter: Any) -> Any:
    """Bind ``converter`` as the function's next argument; the result is Delayed if it is."""
    return (delayed(partial, pure=True) if isinstance(converter, Delayed) else partial)(
        function, converter
    )


def _apply_in_turn(first: Callable[[Any], Any], second: Callable[[Any], Any], part: Any) -> Any:
    return second(first(part))


def _apply_to_single_block(function: Callable[[Any], Any], blocks: list[Any]) -> Any:
    (block,) = blocks
    return function(block)


def check_finite(scores: Array, X: Any = None, names: Sequence[str] = ()) -> None:
    """Raise DataError if any scores (n, K) are not finite, naming the responsible columns of X."""
    if np.all(np.isfinite(scores)):
        return
    row = int(np.flatnonzero(~np.isfinite(scores).all(axis=1))[0])
    values = np.empty((1, 0)) if X is None else X[row : row + 1]
    values = np.asarray(values.toarray() if hasattr(values, "toarray") else values)
    non_finite = [
        repr(name) for name, value in zip(names, values[0], strict=True) if not np.isfinite(value)
    ]
    problem = (
        f"NaN or infinity in {', '.join(non_finite)}"
        if non_finite
        else "values too large to predict from"
    )
    raise DataError(
        f"Input X contains {problem}, first at row {row} of its block: fill in or drop such values "
        "before predict"
    )


def known_lengths(rows: Any) -> tuple[int, ...] | None:
    """Return the number of rows in each chunk of a dask array, or None if unknown."""
    is_known = isinstance(rows, da.Array) and not np.isnan(rows.shape[0])
    return rows.chunks[0] if is_known else None


def lazy_arrays(**given: Any) -> dict[str, da.Array]:
    """Convert features and their accompanying columns to dask arrays, without computing anything.

    Pass each value under its argument name, after `unwrap_array`. X holds the features and becomes
    a numeric matrix; a DataError lists any non-numeric columns. Arguments that are None are
    omitted. Arrays made from frames have unknown chunk sizes.
    """
    warn_of_order(*given.values())
    arrays: dict[str, da.Array] = {}
    frames: dict[str, _Partitions] = {}
    scalars: dict[str, Real] = {}
    for name, values in given.items():
        if isinstance(values, Real):
            scalars[name] = values
        elif has_partitions(values):
            table = values.encoding if isinstance(values, EncodedRows) else values
            frames[name] = _partitions_of(table, name)
        elif isinstance(values, da.Array):
            arrays[name] = values
            if isinstance(values._meta, CodedMatrix):
                meta = np.empty((0, 0), values.dtype)
                arrays[name] = values.map_blocks(unwrap_coded_matrix, dtype=values.dtype, meta=meta)
            is_plain = values.dtype != object if name == "X" else values.dtype.kind in "biuf"
            if not is_plain:  # An object array may still hold numbers.
                converter = object_block if name == "X" else partial(plain_values, argument=name)
                meta = converter(np.empty((0,) * values.ndim, values.dtype))
                arrays[name] = values.map_blocks(converter, dtype=meta.dtype, meta=meta)
        elif values is not None:
            arrays[name] = da.from_array(plain_values(values, name), chunks=-1)
    if frames:
        arrays |= _from_partitions(frames)
    for name, scalar in scalars.items():  # A scalar is broadcast to all rows.
        column = arrays["y"] if "y" in arrays else arrays["ids"]
        converter = partial(np.full_like, fill_value=scalar, dtype=np.float64)
        arrays[name] = column.map_blocks(converter, dtype=np.float64, meta=np.empty(0))
    return arrays


class _Partitions(NamedTuple):
    """A dask frame, and the function that converts its partitions to arrays like ``meta``."""

    frame: Any
    converter: Callable[[Any], Any] | Delayed
    meta: Any
    lengths: tuple[int, ...] | None = None


def _partitions_of(frame: Any, name: str) -> _Partitions:
    """Choose the converter for a frame's partitions, which are features if ``name`` is "X"."""
    if isinstance(frame, FrameEncoding):
        dense = np.empty((0, len(frame.columns)), frame.dtype)
        meta = dense if frame.meta is None else frame.meta
        return _Partitions(frame.frame, frame.converter, meta, frame.lengths)
    if name != "X":
        converter = partial(plain_values, argument=name)
        return _Partitions(frame, converter, converter(frame._meta))
    if frame.ndim != 2:
        raise DataError(
            f"Expected 2D array, got 1D array instead: X is the column {frame.name!r}; give a "
            f"frame with that column, frame[[{frame.name!r}]]"
        )
    check_numeric(frame)
    dtypes = list(frame.dtypes)
    dtype, sparse = float_type(dtypes), is_sparse(dtypes)
    meta = empty_csr(len(dtypes), dtype) if sparse else np.empty((0, len(dtypes)), dtype)
    converter = partial(frame_block, dtype=dtype, is_sparse=sparse)
    return _Partitions(frame, converter, meta, _known_partitions(frame))


def _from_partitions(given: dict[str, _Partitions]) -> dict[str, da.Array]:
    """Convert dask DataFrames and Series to arrays that share the computation of their partitions.

    Frames with the same number of partitions are converted together, in one task per partition. A
    partition that several frames depend on is computed only once.
    """
    import dask.dataframe as dd

    from dask_dml._data.partitions import count_partitions, freeze_partitions, share_source

    frames: dict[int, dict[str, _Partitions]] = {}
    frozen = freeze_partitions(*(parts.frame for parts in given.values()))
    is_shared = len(frozen) == 1 or share_source(frozen)
    for (name, parts), frame in zip(given.items(), frozen, strict=True):
        group = 0 if is_shared else count_partitions(frame)
        frames.setdefault(group, {})[name] = parts._replace(frame=frame)
    tasks: dict[Any, Any] = {}
    layer = "partitions-" + tokenize(frames)
    converted = []
    for alike in frames.values():
        first, *others = (parts.frame for parts in alike.values())
        lengths = next((parts.lengths for parts in alike.values() if parts.lengths), None)
        converters: Any = [parts.converter for parts in alike.values()]
        if any(isinstance(converter, Delayed) for converter in converters):
            converters = delayed(converters, pure=True)
        joined = dd.map_partitions(
            _apply_converters,
            first,
            *others,
            converters=converters,
            names=None if lengths is None else [*alike],
            align_dataframes=False,
            enforce_metadata=False,
            meta=first._meta,
        )
        if len(frames) == 1:
            # With several groups, optimising each separately would read the source once per group.
            joined = joined.optimize()
        for key, task in dict(joined.__dask_graph__()).items():
            # `from_delayed` stores aliases under other keys, and fusing would lose them.
            tasks[key] = Alias(key, task.target) if isinstance(task, Alias) else task
        is_known = lengths is not None and len(lengths) == joined.npartitions
        converted.append((alike, joined, lengths if is_known else (np.nan,) * joined.npartitions))
    arrays = {}
    for alike, joined, lengths in converted:
        for number, (name, parts) in enumerate(alike.items()):
            key, across = f"{joined._name}-{name}", (0,) * (parts.meta.ndim - 1)
            own: Any = {
                (key, i, *across): (itemgetter(number), part)
                for i, part in enumerate(joined.__dask_keys__())
            }
            graph = HighLevelGraph({layer: tasks, key: own}, {layer: set(), key: {layer}})
            chunks = (lengths, *((width,) for width in parts.meta.shape[1:]))
            arrays[name] = da.Array(graph, key, chunks, meta=parts.meta)
    return arrays


def _apply_converters(
    *parts: Any, converters: Sequence[Any], names: Sequence[str] | None
) -> list[Any]:
    """Convert one partition of each frame. If ``names`` is given, check that lengths match."""
    if names is not None and len({len(part) for part in parts}) > 1:
        lengths = ", ".join(f"{n} has {len(part)}" for n, part in zip(names, parts, strict=True))
        raise DataError(
            f"partitions have inconsistent numbers of samples: {lengths}; take both from one "
            "frame, or partition them alike"
        )
    return [converter(part) for converter, part in zip(converters, parts, strict=True)]


def delayed_chunks(*arrays: da.Array) -> list[NDArray[Any]]:
    """Return the chunks of each array as an object array of Delayed, shaped like its chunk grid.

    Tasks that several arrays share run only once. Dask's usual per-array optimisation would run
    them once per array, and a non-deterministic source would then return different rows each time.
    """
    layers = [name for array in arrays for name in array.dask.layers]
    shares_none = len(set(layers)) == len(layers)
    return [array.to_delayed(optimize_graph=shares_none) for array in arrays]


def open_blocks(X: Any) -> da.Array:
    """Return lazy input as a dask array with one column chunk; frame partitions stay frames."""
    lengths = known_lengths(X)
    if isinstance(X, da.Array) and X.ndim == 1:  # A 1-D array holds text documents.
        import dask.dataframe as dd

        X = dd.from_dask_array(X)
    if is_dask_frame(X):
        names = X.columns if X.ndim == 2 else [X.name]
        encoding = FrameEncoding(X, unchanged, names, np.dtype(np.float64), 8 * len(names), lengths)
        return EncodedRows.of_frame(encoding)
    whole: da.Array = X if X.numblocks[1] == 1 else X.rechunk({1: -1})
    return whole


def pair_partitions(frame: Any, y: Any) -> list[tuple[Any, Any]]:
    """Pair each partition of a dask DataFrame with its slice of the target, as Delayed objects."""
    if y is None:
        return [(part, None) for part in delayed_partitions(frame)]
    arrays = lazy_arrays(X=open_blocks(frame), y=y)
    arrays = align_row_chunks(arrays["X"], y=ravel_column(arrays["y"], "y"))
    X, y = (chunks.ravel().tolist() for chunks in delayed_chunks(arrays["X"], arrays["y"]))
    return [*zip(X, y, strict=True)]


def join_chunks(
    parts: Sequence[Any], converter: Callable[[Any], Any], chunks: Any, meta: Any
) -> da.Array:
    """Build a dask array whose chunks, in C order, are ``converter`` applied to Delayed parts.

    With `from_delayed` and `concatenate`, Dask would count the memory of each part several times,
    and spill parts to disk even though they fit in memory.
    """
    name = f"dml-parts-{uuid.uuid4().hex}"
    indices = np.ndindex(*map(len, chunks))
    tasks: Any = {
        (name, *index): (converter, part.key) for index, part in zip(indices, parts, strict=True)
    }
    graph = HighLevelGraph.from_collections(name, tasks, dependencies=parts)
    return da.Array(graph, name, chunks, meta=meta)


def align_row_chunks(X: da.Array, **columns: da.Array) -> dict[str, da.Array]:
    """Rechunk the arrays that are passed by keyword to match the row chunks of X."""
    arrays = {"X": X, **columns}
    if all(np.isnan(a.shape[0]) and a.numblocks[0] == X.numblocks[0] for a in arrays.values()):
        return arrays  # They come from the same frame, or were selected by the same mask.
    X, *known = with_known_chunks(*arrays.values())
    aligned = {"X": X}
    for name, column in zip(columns, known, strict=True):
        if column.shape[0] != X.shape[0]:
            raise DataError(
                f"{name} has {column.shape[0]} rows and X has {X.shape[0]}: inconsistent numbers "
                "of samples; give both the same rows"
            )
        whole = dict.fromkeys(range(1, column.ndim), -1)
        aligned[name] = column.rechunk({0: X.chunks[0]} | whole)
    return aligned


def with_known_chunks(*arrays: da.Array) -> list[da.Array]:
    """Return the arrays with known chunk sizes, computing all unknown sizes in a single pass.

    The input arrays are not modified.
    """
    unknown = [array for array in arrays if np.isnan(array.size)]
    if not unknown:
        return list(arrays)
    shape_of = delayed(np.shape, pure=False)
    tasks = [list(map(shape_of, chunks.ravel())) for chunks in delayed_chunks(*unknown)]
    shapes = run(tasks, is_local=False)
    known = {}
    for array, chunk_shapes in zip(unknown, shapes, strict=True):
        grid = np.array(chunk_shapes, dtype=np.int64).reshape(*array.numblocks, array.ndim)
        sizes = (grid[..., axis].swapaxes(0, axis) for axis in range(array.ndim))
        chunks = tuple(tuple(size.reshape(len(size), -1)[:, 0].tolist()) for size in sizes)
        known[array.name] = da.Array(array.dask, array.name, chunks, meta=array._meta)
    return [known.get(array.name, array) for array in arrays]


def refuse_missing(values: Any, argument: str, block_info: Any = None) -> Any:
    """Return a target, predictions or weights unchanged, but raise DataError for missing values.

    None is passed through. Dask arrays are checked lazily, when their blocks are computed.
    """
    if values is None:
        return None
    if isinstance(values, da.Array):
        check: Any = refuse_missing
        return values.map_blocks(check, argument, dtype=values.dtype, meta=values._meta)
    is_float = values.dtype.kind == "f"
    is_missing = np.isnan(values) if is_float else values == None  # noqa: E711 - elementwise
    rows = np.unique(np.nonzero(np.atleast_1d(is_missing))[0])
    if len(rows):
        of_block, first = "", f"{rows[0]}"
        if block_info:  # Dask's map_blocks supplies this argument.
            of_block = f" of block {block_info[0]['chunk-location'][0]}"
            start = block_info[0]["array-location"][0][0]
            first = f"{first} of the block" if np.isnan(start) else f"{start + rows[0]}"
        raise DataError(
            f"Input {argument} contains {'NaN' if is_float else 'missing labels'} in "
            f"{len(rows):,} of {len(values):,} rows{of_block}, first at row {first}: leave out "
            "these rows"
        )
    return values


def compute_known_columns(**given: Any) -> dict[str, NDArray[Any]]:
    """Like `compute_columns`, but raise DataError if any value is missing."""
    return {name: refuse_missing(v, name) for name, v in compute_columns(**given).items()}


def compute_columns(**given: Any) -> dict[str, NDArray[Any]]:
    """Compute targets, scores or weights, each passed under its argument name.

    Lazy values are computed together. Arguments that are None are omitted.
    """
    given = {name: unwrap_array(v, name) for name, v in given.items() if v is not None}
    warn_of_order(*given.values())
    lazy = lazy_arrays(**{name: v for name, v in given.items() if is_dask_collection(v)})
    whole = {name: a if a.ndim == 1 else a.rechunk({1: -1}) for name, a in lazy.items()}
    chunks = [blocks.ravel().tolist() for blocks in delayed_chunks(*whole.values())]
    computed = dict(zip(whole, run(chunks, is_local=False) if chunks else (), strict=True))
    return {
        name: np.concatenate(computed[name]) if name in computed else plain_values(values, name)
        for name, values in given.items()
    }
