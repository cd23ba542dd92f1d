"""Arrow's types that NumPy lacks: decimals, lists, structs and bytes."""

from __future__ import annotations

import pyarrow as pa


def cast_exactly(
    values: pa.Array | pa.ChunkedArray, dtype: pa.DataType
) -> pa.Array | pa.ChunkedArray:
    """Cast values to a type. A decimal becomes the nearest float."""
    if pa.types.is_decimal(values.type) and pa.types.is_floating(dtype):
        values = values.cast(
            pa.large_string()
        )  # The direct cast turns 19.99 into 19.990000000000002.
    return values.cast(dtype)
