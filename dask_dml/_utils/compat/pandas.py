"""The internals of pandas that this package uses, to predict single rows quickly."""

from __future__ import annotations

from typing import Any

from dask_dml._utils.compat.versions import internals_of


def column_arrays(frame: Any) -> list[Any]:
    """Return the NumPy or extension array of each column, which must not be modified.

    The public ways build a Series for each column, which takes longer than predicting a row.
    """
    with internals_of("pandas"):
        return list(frame._iter_column_arrays())
