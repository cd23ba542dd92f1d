"""The dask Series that `predict` returns.

Import this module lazily, because dask.dataframe is slow to load.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import dask.array as da
import dask.dataframe as dd
import numpy as np

from dask_dml._data.collections.dask_arrays import WRAPPER_ADVICE
from dask_dml._utils.compat.dask import guard_assignments


class PredictedSeries(dd.Series):
    """A dask Series of predictions that also supports arithmetic and comparisons with arrays.

    The Series has the index of the input dataframe. Dask cannot compute ``y - series`` if y is an
    array, so such operations use ``rows``, a dask array that holds the same predictions.
    """

    def __init__(self, series: dd.Series, rows: da.Array) -> None:
        super().__init__(guard_assignments(series).expr)
        self._rows = rows

    def __getattr__(self, name: str) -> Any:
        if name == "reshape":  # `TransformedTargetRegressor.predict` expects an array.
            raise AttributeError(f"a lazy Series of predictions has no reshape. {WRAPPER_ADVICE}")
        return super().__getattr__(name)

    def __array_ufunc__(
        self, numpy_ufunc: np.ufunc, method: str, *inputs: Any, **kwargs: Any
    ) -> Any:
        """Apply a ufunc. If an operand is an array, use the predictions as an array too."""
        if not any(map(_is_array, inputs)):
            return super().__array_ufunc__(numpy_ufunc, method, *inputs, **kwargs)
        arrays = [value._rows if isinstance(value, PredictedSeries) else value for value in inputs]
        return getattr(numpy_ufunc, method)(*arrays, **kwargs)


def _is_array(values: object) -> bool:
    return isinstance(values, np.ndarray | da.Array) and values.ndim > 0


def _make_operator(name: str) -> Callable[[PredictedSeries, object], Any]:
    """Return an operator that treats the predictions as an array if the other operand is one."""

    def apply(self: PredictedSeries, other: object) -> Any:
        if _is_array(other):
            return getattr(self._rows, name)(other)
        return getattr(dd.Series, name)(self, other)

    return apply


for _name in ("add", "sub", "mul", "truediv", "radd", "rsub", "rmul", "rtruediv"):
    setattr(PredictedSeries, f"__{_name}__", _make_operator(f"__{_name}__"))
for _name in ("eq", "ne", "lt", "le", "gt", "ge"):
    setattr(PredictedSeries, f"__{_name}__", _make_operator(f"__{_name}__"))
