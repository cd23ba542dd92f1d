"""Keep integer features, such as ids or pixels, exact in a dataset, and read them as floats."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import dask.array as da
import numpy as np
from dask.delayed import delayed
from numpy.typing import NDArray
from scipy.sparse import issparse

from dask_dml._data.collections.compute import compute_tasks
from dask_dml._data.collections.conversion import is_any_frame, is_frame
from dask_dml._data.collections.dask_frames import delayed_partitions
from dask_dml._data.values.dtypes import R_MISSING_INTEGER
from dask_dml._math.matrix.operations import as_dense
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import pandas as pd

IntegerType = np.dtype[np.integer[Any]]


def choose_integer_type(X: Any) -> IntegerType | None:
    """Return the dtype that holds a matrix of dense integers, or None if X needs floats.

    A Dask DataFrame of integer columns is computed, since its dtypes do not reveal missing values.
    """
    if is_any_frame(X):
        return _choose_for_frame(X) if X.ndim == 2 else None
    if issparse(getattr(X, "_meta", X)):
        return None
    is_integer_matrix = X.dtype.kind in "iu" and X.ndim == 2 and X.shape[1] != 0
    if not is_integer_matrix:
        return None
    native: IntegerType = X.dtype.newbyteorder("=")
    return native


def _choose_for_frame(frame: Any) -> IntegerType | None:
    """Return the integer dtype that holds all values of a pandas or dask DataFrame, or None."""
    import pandas as pd

    dtypes = list(frame.dtypes)
    are_integers = [
        dtype.kind in "iu" and not isinstance(dtype, pd.SparseDtype) for dtype in dtypes
    ]
    if not (dtypes and all(are_integers)):
        return None
    common = np.result_type(*{getattr(dtype, "numpy_dtype", dtype) for dtype in dtypes})
    # NumPy combines uint64 and signed integers into floats.
    dtype: IntegerType = common if common.kind in "iu" else np.dtype(np.int64)
    # The values must be checked too: they may be missing, or too large for int64.
    if is_frame(frame):
        return dtype if _frame_fits(frame, dtype) else None
    check = delayed(_frame_fits, pure=False)
    tasks = [check(part, dtype) for part in delayed_partitions(frame)]
    return dtype if all(compute_tasks(tasks, is_local=False)) else None


def _frame_fits(frame: pd.DataFrame, dtype: IntegerType) -> bool:
    """Whether ``dtype`` holds all values of a frame, and none of them is missing."""
    for column in _list_columns(frame):
        values = column.to_numpy()
        if column.hasnans or not _fits(values, dtype):
            return False
        if values.dtype.kind == "i" and (values == R_MISSING_INTEGER).any():
            return False
    return True


def _list_columns(frame: pd.DataFrame) -> list[pd.Series[Any]]:
    return [column for _, column in frame.items()]


def _fits(values: NDArray[Any], dtype: IntegerType) -> bool:
    """Whether ``dtype`` holds all values. Floats never fit, even if they are whole numbers."""
    if not values.size or np.can_cast(values.dtype, dtype):
        return True
    limits = np.iinfo(dtype)
    is_integer = values.dtype.kind in "iu"
    return is_integer and limits.min <= int(values.min()) and int(values.max()) <= limits.max


def integer_block(block: Any, dtype: IntegerType) -> NDArray[np.integer[Any]]:
    """Convert an array or a DataFrame to ``dtype``; raise DataError if that could change values."""
    if is_frame(block):
        # Converting all columns at once could go through floats.
        parts = [column.to_numpy()[:, None] for column in _list_columns(block)]
    else:
        parts = [np.asarray(as_dense(block))]
    for part in parts:
        if not _fits(part, dtype):
            raise DataError(
                f"X has a block of {part.dtype} values, but declares {dtype}, which cannot hold "
                "them: correct the dtype or meta of the Dask collection"
            )
    return np.ascontiguousarray(np.hstack(parts, dtype=dtype, casting="unsafe"))


def widen_integers(X: da.Array) -> da.Array:
    """Return the features of a dataset as floats, since arithmetic on integers may overflow."""
    if X.dtype.kind not in "iu":
        return X
    # The prefix tells `fill_masked_chunks` that there are no masks.
    floats: da.Array = X.map_blocks(
        np.asarray, np.float64, name=f"dml-floats-{X.name}", meta=np.empty((0, 0), np.float64)
    )
    return floats
