"""Convert and check features, targets, weights and ids from any supported container.

These functions are used by `inputs.open_rows` and by the functions that write datasets. Lazy inputs
become dask arrays, with the help of the modules `dask_arrays` and `dask_frames`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from numbers import Real
from typing import Any, cast

import dask.array as da
import numpy as np
import scipy.sparse
from dask.base import is_dask_collection
from dask.delayed import Delayed, delayed
from numpy.typing import NDArray

from dask_dml._data.collections.compute import compute_tasks, to_parts
from dask_dml._data.collections.dask_arrays import (
    GRIDDED_ADVICE,
    LazyRows,
    align_row_chunks,
    as_chunked_array,
    get_origin,
    has_origin,
    is_federated,
    ravel_column,
    with_origin,
)
from dask_dml._data.collections.dask_frames import (
    DaskFrame,
    EncodedRows,
    FramePartitions,
    arrays_from_partitions,
    check_partition_sizes,
    freeze_frames,
    has_partitions,
    is_dask_frame,
    open_blocks,
    partitions_of,
)
from dask_dml._data.collections.row_order import check_row_order
from dask_dml._data.values.cf_encoding import mask_invalid, refuse_undecoded
from dask_dml._data.values.dtypes import float_type, is_sparse
from dask_dml._data.values.masks import fill_masked_chunks, widen_and_fill
from dask_dml._data.values.nested import is_nested
from dask_dml._data.values.plain_values import (
    as_pandas,
    frame_block,
    object_block,
    plain_values,
)
from dask_dml._math.matrix.categorical import CategoricalBlock, CodedMatrix, unwrap_coded_matrix
from dask_dml._math.matrix.operations import BlockMatrix, as_csr, as_dense, is_csr
from dask_dml._utils.compat.dask_arrays import recast
from dask_dml._utils.compat.xarray import is_unread
from dask_dml._utils.lazy_import import get_imported_class
from dask_dml._utils.objects import get_library, without_none
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError


def unwrap_array(values: Any, argument: str) -> Any:
    """Normalize the many supported input types to the few that the rest of this module accepts.

    - An xarray DataArray is replaced by its underlying array.
    - Zarr, HDF5 and other chunked arrays become dask arrays aligned with their chunks.
    - Masked values become missing values.
    - polars data, PyArrow data and dicts become pandas data.

    Everything else is returned unchanged. For inputs that the user must convert first, a DataError
    explains how.
    """
    if hasattr(type(values), "_refuse_reading"):  # a `PrivateTable`
        values._refuse_reading()
    module = get_library(values)
    if module == "xarray":
        return _unwrap_xarray(values, argument)
    if module == "anndata" and not hasattr(values, "astype"):  # Its views of arrays are arrays.
        raise DataError(
            f"{argument} is anndata's {type(values).__name__}: pass the matrix and a column, as in "
            "fit(cells.X, cells.obs['cell_type']). To leave the matrix on disk, open it with "
            "cells = anndata.experimental.read_lazy(path)"
        )
    if module == "polars" and hasattr(values, "collect"):
        raise DataError(f"{argument} is a polars LazyFrame: give {argument}.collect()")
    if isinstance(values, list | tuple) and np.ma.MaskedArray in map(type, values):
        values = np.ma.stack(values)
    if isinstance(values, np.ma.MaskedArray):
        return widen_and_fill(values)
    # Dask could run a further task of federated data on another party's worker.
    if type(values) in (da.Array, LazyRows) and not is_federated(values):
        filled = fill_masked_chunks(values, argument)
        return with_origin(filled, *get_origin(values)) if has_origin(values) else filled
    if is_dask_frame(values):
        return values
    if isinstance(values, EncodedRows) and values.name != values.encoded_name:
        # The array was modified in place, so it can no longer be rebuilt from its source DataFrame.
        modified = recast(values, LazyRows)
        return fill_masked_chunks(modified, argument)
    if isinstance(values, np.ndarray | da.Array):
        return values
    if is_dask_collection(values):
        raise DataError(
            f"{argument} is a dask {type(values).__name__}: make an array or a DataFrame of it, "
            "for example with dask.array.from_delayed or bag.to_dataframe()"
        )
    if all(hasattr(values, name) for name in ("chunks", "shape", "dtype", "__getitem__")):
        refuse_undecoded(values, argument)
        chunked = fill_masked_chunks(as_chunked_array(values, values.chunks), argument)
        return mask_invalid(values, chunked, argument)
    return as_pandas(values)


def _unwrap_xarray(values: Any, argument: str) -> Any:
    """Return the array inside a DataArray. One that is still on disk becomes a dask array."""
    if not hasattr(type(values), "data"):
        raise DataError(
            f"{argument} is an xarray.{type(values).__name__}: {GRIDDED_ADVICE}, or give one "
            f"array of it, or {argument}.to_dask_dataframe()[[...]]"
        )
    refuse_undecoded(values, argument)
    if not isinstance(values.dtype, np.dtype):
        import pandas as pd

        # Dask arrays cannot hold pandas' dtypes, such as those of AnnData's labels.
        return pd.Series(values.copy(deep=False).data)
    if is_unread(values):
        chunks = tuple(values.encoding.get("preferred_chunks", {}).values())
        # We read from a shallow copy, because xarray caches an array once it is read in full.
        return mask_invalid(values, as_chunked_array(values.copy(deep=False), chunks), argument)
    return mask_invalid(values, unwrap_array(values.data, argument), argument)


def unwrap_if_array(values: object, argument: str) -> Any:
    """Like `unwrap_array`, but leave tables and all other values as they are."""
    is_array = isinstance(values, np.ndarray) or hasattr(values, "chunks")
    return unwrap_array(values, argument) if is_array else values


def is_frame(values: object) -> bool:
    """Whether values are a pandas DataFrame."""
    return isinstance(values, get_imported_class("pandas", "DataFrame"))


def is_any_frame(values: object) -> bool:
    """Whether values are a pandas DataFrame, or a dask DataFrame or Series."""
    return is_frame(values) or is_dask_frame(values)


def column_names(X: object) -> list[str] | None:
    """Return the column names following scikit-learn's rules, or None if absent or not strings.

    Raises TypeError if only some names are strings, and DataError if a name is duplicated.
    """
    columns = getattr(X, "columns", None)
    if columns is None:
        return None
    if not columns.is_unique:
        twice = columns[columns.duplicated()].unique().tolist()
        raise DataError(f"columns of X must have unique names, found more than once: {twice}")
    are_text = [isinstance(name, str) for name in columns]
    if any(are_text) and not all(are_text):
        raise TypeError(f"names of columns must all be strings, or none: found {columns.tolist()}")
    return [str(name) for name in columns] if any(are_text) else None


def read_local_features(X: Any) -> Any:
    """Prepare in-memory features for scikit-learn's input validation.

    DataFrames are converted to floats, with NaN for missing values.
    """
    if is_frame(X):
        dtypes = list(X.dtypes)
        return frame_block(X, float_type(dtypes), is_sparse(dtypes))
    if is_csr(X) and X.dtype.kind in "biu":
        return type(X)(as_csr(X))
    if isinstance(X, list | tuple):
        X = np.asarray(X)
    if isinstance(X, np.ndarray) and X.ndim == 2 and X.dtype.kind in "OSU":
        import pandas as pd

        # scikit-learn would silently parse strings such as "1.5", so we call `object_block`, which
        # rejects text. Arrays of mixed types are left to scikit-learn's own validation.
        if pd.api.types.infer_dtype(X.ravel(), skipna=True) != "mixed":
            return object_block(X)
    return X


def check_finite(
    scores: Array, X: BlockMatrix | None = None, names: Sequence[str] = (), first_row: int = 0
) -> None:
    """Raise DataError if the raw predictions ``scores`` contain NaN or infinity.

    ``scores`` has shape (n_samples, n_outputs). Given both X and the ``names`` of its columns, the
    message names those that are not finite in the first affected row. ``first_row`` is the position
    of these rows in their block.
    """
    if np.all(np.isfinite(scores)):
        return
    row = int(np.flatnonzero(~np.isfinite(scores).all(axis=1))[0])
    row_features = np.empty((1, 0)) if X is None else X[row : row + 1]
    row_features = np.asarray(as_dense(row_features))
    non_finite = [repr(names[j]) for j in np.flatnonzero(~np.isfinite(row_features[0])).tolist()]
    if non_finite:
        problem = f"NaN or infinity in {', '.join(non_finite)}"
    else:
        problem = "values too large to predict from"
    raise DataError(
        f"Input X contains {problem}, first at row {first_row + row} of its block: fill in or drop "
        "such values before predict"
    )


def lazy_arrays(**given: object) -> dict[str, da.Array]:
    """Convert features, targets, weights and ids to dask arrays, without computing anything.

    Pass the inputs by keyword, as in ``lazy_arrays(X=X, y=y)``, after calling `unwrap_array` on
    each. X becomes a numeric matrix; a DataError lists any non-numeric columns. Arguments that are
    None are omitted from the result. Arrays made from frames usually have unknown chunk sizes.
    """
    check_row_order(*given.values())
    arrays: dict[str, da.Array] = {}
    frames: dict[str, FramePartitions] = {}
    scalars: dict[str, Real] = {}
    for name, values in given.items():
        if isinstance(values, Real):
            scalars[name] = values
        elif has_partitions(values):
            table = values.encoding if isinstance(values, EncodedRows) else values
            frames[name] = partitions_of(table, name)
        elif isinstance(values, da.Array):
            arrays[name] = _with_plain_blocks(values, name)
        elif values is not None:
            arrays[name] = da.from_array(plain_values(values, name), chunks=-1)
    if frames:
        arrays |= arrays_from_partitions(frames)
    for name, scalar in scalars.items():  # A scalar is broadcast to all rows.
        template = arrays["y"] if "y" in arrays else arrays["ids"]
        converter = partial(np.full_like, fill_value=scalar, dtype=np.float64)
        arrays[name] = template.map_blocks(converter, dtype=np.float64, meta=np.empty(0))
    return arrays


def _with_plain_blocks(array: da.Array, argument: str) -> da.Array:
    """Lazily convert the blocks of an array to the types that the models read.

    In X, objects become numbers, and a `CodedMatrix` is unwrapped to its category codes.
    Non-numeric blocks of any other ``argument``, such as y, go through `plain_values`.
    """
    converter: Callable[..., Any]
    if argument == "X":
        needs_conversion = array.dtype == object  # An object array may still hold numbers.
        converter = object_block
    else:
        needs_conversion = array.dtype.kind not in "biuf"
        converter = partial(plain_values, argument=argument)

    if needs_conversion:
        meta = converter(np.empty((0,) * array.ndim, array.dtype))
        converted: da.Array = array.map_blocks(converter, dtype=meta.dtype, meta=meta)
        placement = getattr(array, "placement", None)  # The results of parties stay with them.
        return converted if placement is None else cast(da.Array, placement.pin(converted))
    if isinstance(array._meta, CodedMatrix):
        meta = np.empty((0, 0), array.dtype)
        array = array.map_blocks(unwrap_coded_matrix, dtype=array.dtype, meta=meta)
    return array


def call_on_partitions(
    function: Callable[..., object], frame: DaskFrame, y: Any, sample_weight: Any = None
) -> list[Delayed]:
    """Return the delayed ``function(partition, number, y=...)`` for each partition of a frame.

    ``function`` may be Delayed, and y may be None. Any ``sample_weight`` is a further keyword.
    Unless these come from elsewhere, each call is fused with the read of its partition, so that no
    raw rows wait in a worker's memory.
    """
    from dask_dml._utils.compat.dask import map_to_delayed, share_source

    given = {"y": y, "sample_weight": sample_weight}
    columns = without_none(given)
    call = partial(_call_on_partition, list(columns))
    if all(is_dask_frame(values) and values.ndim == 1 for values in columns.values()):
        frames = freeze_frames(frame, *columns.values())
        if not columns or share_source(frames):
            check_partition_sizes(*frames)
            return map_to_delayed(call, frames, function=function)

    # A column has another source, so its rows are matched with the partitions by position.
    arrays = lazy_arrays(X=open_blocks(frame), **columns)
    flat = {name: ravel_column(arrays[name], name) for name in columns}
    chunks = map(to_parts, align_row_chunks(arrays["X"], **flat).values())
    task = delayed(call, pure=False)
    return [
        task(*parts, function=function, partition_info={"number": number})
        for number, parts in enumerate(zip(*map(np.ravel, chunks), strict=True))
    ]


def partition_alike(frame: DaskFrame, y: Any, lengths: tuple[int, ...]) -> list[Any]:
    """Return a frame with its partitions fixed, whose ``lengths`` are known, and y in the same."""
    from dask_dml._utils.compat.dask import frame_of_array, share_source

    if is_dask_frame(y) and share_source([frame, y]):
        return freeze_frames(frame, y)
    chunk_template = da.empty(sum(lengths), chunks=(lengths,))
    chunked = align_row_chunks(chunk_template, **lazy_arrays(y=y))["y"]
    return [*freeze_frames(frame), frame_of_array(chunked)]


def _call_on_partition(
    names: Sequence[str],
    part: object,
    *columns: object,
    function: Callable[..., object],
    partition_info: Mapping[str, int],
) -> object:
    plain = dict(zip(names, map(plain_values, columns, names), strict=True))
    return function(part, partition_info["number"], **{"y": None, **plain})


def open_single_target(y: Any) -> Any:
    """Return y with shape (n,) if it is one column of numbers or labels, and otherwise None.

    This is for transformers that can do without a target. A pipeline hands them whatever its last
    step takes, so we leave it to that step to reject an unsuitable y.
    """
    if y is None:
        return None
    try:
        y = unwrap_array(y, "y")
        if is_dask_collection(y):
            plain_values(y._meta, "y")  # only to check the dtype
        else:
            y = plain_values(y, "y")
    except ValueError:  # such as dates, or lists of different lengths
        return None
    if y.ndim == 2 and y.shape[1] == 1:
        return y[y.columns[0]] if is_dask_frame(y) else y[:, 0]
    if y.ndim != 1 or (isinstance(y, np.ndarray) and is_nested(y[:1].tolist())):
        return None
    return y


def refuse_missing(values: Any, argument: str, block_info: Any = None) -> Any:
    """Raise DataError if ``values`` has missing entries, and otherwise return it unchanged.

    ``values`` is a target, predictions, weights or None. Dask arrays are checked lazily, when their
    blocks are computed.
    """
    if values is None:
        return None
    if isinstance(values, da.Array):
        check: Any = refuse_missing
        return values.map_blocks(check, argument, dtype=values.dtype, meta=values._meta)
    if type(values) is np.ndarray and values.dtype.kind in "biuSU":
        return values
    is_float = values.dtype.kind == "f"
    is_missing = np.isnan(values) if is_float else values == None  # noqa: E711 - elementwise
    bad_rows = np.unique(np.nonzero(np.atleast_1d(is_missing))[0])
    if len(bad_rows) == 0:
        return values

    of_block = ""
    first_row = f"{bad_rows[0]}"
    if block_info:  # Dask's map_blocks supplies this argument, with an entry for each input.
        info = block_info[0]
        of_block = f" of block {info['chunk-location'][0]}"
        start, _ = info["array-location"][0]
        is_start_unknown = np.isnan(start)
        first_row = f"{bad_rows[0]} of the block" if is_start_unknown else f"{start + bad_rows[0]}"
    raise DataError(
        f"Input {argument} contains {'NaN' if is_float else 'missing labels'} in "
        f"{len(bad_rows):,} of {len(values):,} rows{of_block}, first at row {first_row}: leave out "
        "these rows, as with table.dropna(subset=[...])"
    )


def compute_known_columns(**given: object) -> dict[str, NDArray[Any]]:
    """Like `compute_columns`, but raise DataError if any value is missing."""
    columns = compute_columns(**given)
    return {name: refuse_missing(values, name) for name, values in columns.items()}


def compute_columns(**given: object) -> dict[str, NDArray[Any]]:
    """Convert targets, predictions or weights to NumPy arrays, and return them by keyword.

    Lazy values are computed together. Arguments that are None are omitted from the result.
    """
    columns = {
        name: unwrap_array(values, name) for name, values in given.items() if values is not None
    }
    check_row_order(*columns.values())

    lazy = {name: values for name, values in columns.items() if is_dask_collection(values)}
    chunks = _compute_row_chunks(lazy_arrays(**lazy)) if lazy else {}
    return {
        name: np.concatenate(chunks[name]) if name in chunks else plain_values(values, name)
        for name, values in columns.items()
    }


def _compute_row_chunks(arrays: Mapping[str, da.Array]) -> dict[str, list[NDArray[Any]]]:
    """Compute arrays together, and return each as a list of chunks of whole rows."""
    whole_rows = [array if array.ndim == 1 else array.rechunk({1: -1}) for array in arrays.values()]
    tasks = [to_parts(array).ravel().tolist() for array in whole_rows]
    return dict(zip(arrays, compute_tasks(tasks, is_local=False), strict=True))


def as_standard(X: object, names: list[str] | None = None) -> Any:
    """Convert X to a type that other libraries accept.

    A `CategoricalBlock` becomes a CSR matrix. A dense array becomes a DataFrame if column ``names``
    are given.
    """
    if isinstance(X, CategoricalBlock):
        return X.to_csr()
    if names is None or not isinstance(X, np.ndarray):
        return X
    import pandas as pd

    return pd.DataFrame(X, columns=names)


def join_blocks(parts: Any, axis: int = 0) -> Any:
    """Concatenate the blocks of an array, given as nested lists with one level per axis."""
    if not isinstance(parts, list):  # a single block
        return parts.tocsr() if hasattr(parts, "tocsr") else as_standard(parts)
    joined_parts = [join_blocks(part, axis + 1) for part in parts]
    if any(map(scipy.sparse.issparse, joined_parts)):
        stack = scipy.sparse.vstack if axis == 0 else scipy.sparse.hstack
        return stack(joined_parts, format="csr")
    if axis > 0 and len(joined_parts) == 1:
        return joined_parts[0]  # Joining the rows will copy it anyway.
    return np.concatenate(joined_parts, axis=axis)
