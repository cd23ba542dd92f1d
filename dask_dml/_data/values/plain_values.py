"""Convert tables and columns of any library to plain NumPy values and blocks of floats.

Models never parse text as numbers: `frame_block` and `plain_values` reject it.
"""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from decimal import Decimal
from numbers import Real
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import scipy.sparse
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.values.dtypes import (
    INEXACT_INTEGER,
    NUMERIC,
    R_MISSING_INTEGER,
    is_numpy_number,
    is_temporal,
    non_numeric_kind,
    type_of,
    value_type,
)
from dask_dml._math.matrix.operations import Csr, as_dense
from dask_dml._utils.compat.pandas import column_arrays
from dask_dml._utils.objects import get_library
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import dask.dataframe as dd

    # This module always imports pandas lazily, because workers import it and pandas takes 65 MB.
    import pandas as pd

_REMEDIES = {
    "text": "encode text with OneHotEncoder, TableVectorizer or ingest(..., categorical=[...])",
    "dates": "extract numbers from dates, such as column.dt.month",
    "durations": "convert durations to numbers with column.dt.total_seconds()",
}
# The results of pandas' `infer_dtype` for which an object array is accepted as class labels. Labels
# of mixed types pass this check, but are rejected later.
_LABELS = ("string", "empty", "mixed", "mixed-integer")


def are_named_rows(values: object) -> bool:
    """Whether ``values`` is a dict or a list of dicts, the format in which services send rows."""
    if isinstance(values, list):
        return bool(values) and all(type(row) is dict for row in values)
    return type(values) is dict


def as_pandas(values: Any) -> Any:
    """Convert polars data, PyArrow data and dicts to pandas; return anything else unchanged."""
    if are_named_rows(values):
        return _frame_from_named_rows(values)
    library = get_library(values)
    if library == "polars":
        return values.to_pandas(use_pyarrow_extension_array=True)
    if library == "pyarrow" and hasattr(values, "to_pandas"):
        import pandas as pd

        return values.to_pandas(types_mapper=pd.ArrowDtype)
    return values


def _frame_from_named_rows(values: dict[str, Any] | list[dict[str, Any]]) -> pd.DataFrame:
    """Build a DataFrame from a dict of scalars, a dict of columns, or a list of rows."""
    import pandas as pd

    is_one_row = type(values) is dict and not any(map(np.ndim, values.values()))
    rows = [values] if is_one_row else values
    frame = pd.DataFrame(rows)
    if len(frame) <= 1:
        return frame
    # pandas turns integers into floats if one is missing, which would change long ids.
    for j, array in enumerate(column_arrays(frame)):
        has_missing = array.dtype == np.float64 and np.isnan(array).any()
        if has_missing and (np.abs(array) >= INEXACT_INTEGER).any():
            frame.isetitem(j, pd.DataFrame(rows, dtype=object).iloc[:, j].array)
    return frame


def check_numeric(frame: pd.DataFrame | dd.DataFrame) -> None:
    """Raise DataError if a pandas or dask DataFrame has columns whose types are not numeric."""
    kinds = ((name, non_numeric_kind(dtype)) for name, dtype in frame.dtypes.items())
    _refuse_columns({name: kind for name, kind in kinds if kind})


def _refuse_columns(non_numeric: dict[Hashable, str]) -> None:
    """Raise a DataError that lists the given non-numeric columns, if there are any."""
    if non_numeric:
        named = ", ".join(f"{name!r} ({kind})" for name, kind in non_numeric.items())
        remedies = dict.fromkeys(
            _REMEDIES[kind] for kind in non_numeric.values() if kind in _REMEDIES
        )
        advice = "; ".join(["encode or drop them", *remedies])
        raise DataError(f"some columns are not numeric: {named}; {advice}")


def frame_block(
    frame: pd.DataFrame, dtype: DTypeLike, is_sparse: bool = False
) -> NDArray[Any] | Csr:
    """Convert a DataFrame of shape (n, p) to one dense or CSR block of floats.

    Raises a DataError that lists any non-numeric columns.
    """
    if not is_sparse and all(map(is_numpy_number, frame.dtypes)):
        return _convert_numpy_columns(frame, dtype)
    columns = [column for _, column in frame.items()]
    types = ((column.name, type_of(column)) for column in columns)
    _refuse_columns(
        {name: type_name for name, type_name in types if type_name not in (*NUMERIC, "")}
    )
    if is_sparse:
        return scipy.sparse.hstack([_sparse_column(c, dtype) for c in columns], format="csr")
    # Columns are written several times as fast if they are contiguous.
    block = np.empty(frame.shape, dtype, order="F")
    for j, column in enumerate(columns):
        block[:, j] = plain_values(_mask_missing_integers(column), "X")
    return np.ascontiguousarray(block)


def _convert_numpy_columns(frame: pd.DataFrame, dtype: DTypeLike) -> NDArray[Any]:
    """Convert columns of NumPy's numbers to floats all at once. R's missing integer becomes NaN."""
    block: NDArray[Any] = np.ascontiguousarray(frame.to_numpy(dtype=dtype))
    for j, column_dtype in enumerate(frame.dtypes):
        if column_dtype.kind == "i" and (block[:, j] == R_MISSING_INTEGER).any():
            # In float32, neighboring integers match too, so we go back to the column itself.
            block = np.require(block, requirements="W")
            block[:, j] = _mask_missing_integers(frame.iloc[:, j])
    return block


def object_block(values: NDArray[Any]) -> NDArray[np.float64]:
    """Convert an array of objects of shape (n, p) to floats by the rules of `frame_block`."""
    import pandas as pd

    block: NDArray[np.float64] = frame_block(pd.DataFrame(values), np.float64)
    return block


def _sparse_column(column: pd.Series[Any], dtype: DTypeLike) -> scipy.sparse.coo_array:
    """Convert a column to a COO array of shape (n, 1)."""
    import pandas as pd

    if isinstance(column.dtype, pd.SparseDtype) and column.dtype.fill_value == 0:
        stored: Any = column.array
        rows = stored.sp_index.indices
        values = stored.sp_values.astype(dtype)
        return scipy.sparse.coo_array((values, (rows, np.zeros_like(rows))), (len(column), 1))
    return scipy.sparse.coo_array(plain_values(column, "X").astype(dtype)[:, None])


def plain_values(values: Any, argument: str) -> NDArray[Any]:
    """Convert a target, weights or ids to an array of booleans, integers, floats or strings.

    Missing numbers become NaN, which makes the array float, and missing strings become None. Raises
    DataError for bytes, dates and other values that no model can predict.
    """
    import pandas as pd

    if isinstance(values, pd.DataFrame):
        columns = [plain_values(column, argument) for _, column in values.items()]
        return np.column_stack(columns)
    if isinstance(values, pd.Series) and argument != "X":
        values = plain_decimals(values)
        if pd.api.types.infer_dtype(values) == "decimal":
            raise DataError(
                f"{argument} holds decimals that a float would round: convert labels or ids "
                "with astype(str), and amounts with astype(float)"
            )
    dtype = value_type(getattr(values, "dtype", None))
    if isinstance(dtype, pd.api.extensions.ExtensionDtype) and not non_numeric_kind(dtype):
        # These are nullable or Arrow numbers.
        column = pd.Series(values).astype(dtype)
        if dtype.kind in "biu" and not column.isna().any():
            return column.to_numpy(dtype=cast(Any, dtype).numpy_dtype)
        return column.to_numpy(dtype=np.float64, na_value=np.nan)
    array = np.asarray(values)
    if array.dtype.kind == "O":
        inferred = pd.api.types.infer_dtype(array.ravel(), skipna=True)
        array = _plain_objects(array, inferred)
        if array.dtype == object and inferred not in _LABELS:
            raise _unusable_values_error(argument, inferred)
    elif array.dtype.kind == "c":
        raise DataError(f"Complex data not supported: {argument} holds {array.dtype} values")
    elif array.dtype.kind == "S":
        raise _unusable_values_error(argument, "bytes")
    elif array.dtype.kind in "mMV":  # durations, dates and records
        raise _unusable_values_error(argument, str(array.dtype))
    return array


def _unusable_values_error(argument: str, type_name: str) -> DataError:
    """Return the error for values that are neither numbers, booleans nor strings."""
    if type_name == "bytes":
        return DataError(
            f"{argument} holds bytes, and numbers, booleans or strings are needed: decode them, "
            f"for example with np.char.decode({argument}.astype(bytes))"
        )
    return DataError(
        f"{argument} holds {type_name} values: numbers, booleans or strings are needed"
    )


def _plain_objects(values: NDArray[Any], kind: str) -> NDArray[Any]:
    """Convert an object array to a native dtype if it holds only numbers or booleans.

    Any other array keeps the object dtype, and its missing values become None. ``kind`` is the
    result of pandas' `infer_dtype`.
    """
    import pandas as pd

    is_missing = pd.isna(values)
    if kind in ("boolean", "integer") and not is_missing.any():
        return values.astype(bool if kind == "boolean" else np.int64)
    plain = values.copy()
    plain[is_missing] = None
    if kind in ("string", "empty"):
        return plain
    if all(isinstance(value, Real | Decimal | np.bool_) for value in values[~is_missing]):
        return plain.astype(np.float64)  # None becomes NaN.
    return plain


def plain_column(column: pd.Series[Any]) -> Any:
    """Convert sparse columns, and Arrow floats, dates and durations, to NumPy dtypes.

    Periods become their start times, a categorical of times becomes those times, and R's missing
    integer becomes NaN.
    """
    import pandas as pd

    dtype = value_type(column.dtype)
    if isinstance(column.dtype, pd.CategoricalDtype) and is_temporal(column):
        column = column.astype(dtype)
    if isinstance(column.dtype, pd.SparseDtype):
        return pd.Series(np.asarray(column), column.index)
    if isinstance(dtype, pd.ArrowDtype):
        from pyarrow import types

        if types.is_temporal(dtype.pyarrow_dtype):
            values: Any = column.array
            converted = values.__arrow_array__().to_pandas(date_as_object=False)
            return converted.set_axis(column.index)
        if dtype.kind == "f":  # Arrow does not treat NaN as a missing value.
            plain = column.to_numpy(cast(Any, dtype).numpy_dtype, na_value=np.nan)
            return pd.Series(plain, column.index)
    if isinstance(dtype, pd.PeriodDtype):
        return column.dt.to_timestamp()
    return _mask_missing_integers(column)


def plain_decimals(column: pd.Series[Any]) -> pd.Series[Any]:
    """Convert decimals as `read_frame` does, and return any other column unchanged."""
    import pandas as pd

    if column.dtype.kind != "O" or pd.api.types.infer_dtype(column) != "decimal":
        return column
    values = column.to_numpy(object, na_value=np.nan)
    if isinstance(column.dtype, pd.ArrowDtype):
        is_whole = column.dtype.pyarrow_dtype.scale == 0
    else:
        whole = [value for value in column.dropna() if value.as_tuple().exponent == 0]
        is_whole = len(whole) == column.count()
        if not is_whole and any(abs(value) >= INEXACT_INTEGER for value in whole):
            return column  # A long id must stay exact, whatever shares its partition.
    if not is_whole:
        return pd.Series(values.astype(np.float64), column.index, name=column.name)
    with suppress(OverflowError, TypeError):  # Longer ids stay decimals.
        integers = [int(value) if value == value else None for value in values]
        return pd.Series(
            integers, column.index, "Int64" if column.hasnans else "int64", column.name
        )
    return column


def _mask_missing_integers(column: pd.Series[Any]) -> pd.Series[Any]:
    """Replace R's missing integer with NaN, which turns a column that has one into floats."""
    if not (isinstance(column.dtype, np.dtype) and column.dtype.kind == "i"):
        return column
    is_missing = column.to_numpy() == R_MISSING_INTEGER
    return column.mask(is_missing) if is_missing.any() else column


def as_list(array: Any) -> list[Any]:
    """Convert a short NumPy or pandas array to a list of Python values."""
    if hasattr(array, "__arrow_array__") and array.dtype.kind in "OU" and array.dtype.type is str:
        return list(array.__arrow_array__().to_pylist())  # five times as fast as pandas
    if isinstance(array, np.ndarray):
        values: list[Any] = array.tolist()
        return values
    return [array[i] for i in range(len(array))]


def block_dtype(dtype: np.dtype[Any], argument: str) -> np.dtype[Any]:
    """Return the float dtype to which values of ``dtype`` are converted.

    float32 and float64 are kept, float16 becomes float32, and all other real numbers become
    float64. Any other dtype raises a `DataError`.
    """
    if getattr(dtype, "kind", "O") not in "fbiu":
        raise DataError(
            f"{argument} holds {dtype} values and real numbers are needed: convert it, for example "
            f"with {argument}.astype('float64')"
        )
    return np.dtype(np.float32 if dtype.kind == "f" and dtype.itemsize <= 4 else np.float64)


def dense_block(block: Any) -> NDArray[Any]:
    """Convert a dense or sparse block to a dense array of floats."""
    block = np.asarray(as_dense(block))
    return np.ascontiguousarray(block, dtype=block_dtype(block.dtype, "X"))
