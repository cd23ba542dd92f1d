"""Read and compare the coordinates of the rows and columns of an xarray DataArray.

Each column's coordinates become one string, so that they can be saved as JSON and compared with
column names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from datetime import date
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from dask_dml._data.collections.compute import compute
from dask_dml._utils.html.formats import format_count
from dask_dml.errors import DataError


def is_data_array(values: object) -> bool:
    """Whether values are an xarray DataArray."""
    return type(values).__module__.startswith("xarray.") and type(values).__name__ == "DataArray"


def read_coordinates(X: Any, argument: str = "X") -> list[str] | None:
    """Return a label for each column of a 2-D DataArray, or None if X has no such coordinates.

    If the columns have an index, a repeated label raises DataError, because nobody could tell if
    its columns were swapped. Without an index, repeated labels give None.
    """
    if not (is_data_array(X) and X.ndim == 2):
        return None
    dimension = X.dims[1]
    if dimension not in X.indexes:
        return _label_unindexed_columns(X, dimension)
    index = X.indexes[dimension]
    labels = _format_levels({name: index.get_level_values(name) for name in index.names})
    if len(set(labels)) < len(labels):
        label, count = Counter(labels).most_common(1)[0]
        raise DataError(
            f"{count} columns of {argument} have the coordinate {label!r} along {dimension!r}, "
            "but each needs its own: correct the repeated or missing coordinates, or pass "
            f"{argument}.data to match columns by position"
        )
    return labels


def _label_unindexed_columns(X: Any, dimension: Hashable) -> list[str] | None:
    """Label the columns by their coordinates, or return None unless these identify them.

    A stacked array can only be stored without its index, which leaves one coordinate per level.
    """
    levels = {
        name: coordinate.data
        for name, coordinate in X.coords.items()
        if coordinate.dims == (dimension,)
    }
    computed = dict(zip(levels, compute(*levels.values()), strict=True))
    labels = _format_levels(computed)
    are_unique = len(set(labels)) == len(labels)
    return labels if labels and are_unique else None


def _format_levels(levels: Mapping[Hashable, ArrayLike]) -> list[str]:
    """Label each column with its value in each level of the index, such as "x=1, y=2"."""
    import pandas as pd

    texts_by_level = []
    for name in sorted(levels, key=str):
        # On a square grid, only the names tell stack(cell=("x", "y")) from stack(cell=("y", "x")).
        prefix = f"{name}=" if len(levels) > 1 else ""
        codes, distinct = pd.factorize(np.asarray(levels[name]), use_na_sentinel=False)
        distinct_texts = np.array(
            [prefix + format_label(value) for value in distinct], dtype=object
        )
        texts_by_level.append(distinct_texts[codes])
    return [", ".join(column_texts) for column_texts in zip(*texts_by_level, strict=True)]


def format_label(value: object) -> str:
    """Format equal values alike, whichever dtype or unit of time a file has given them."""
    import pandas as pd

    if isinstance(value, np.datetime64 | date):
        return pd.Timestamp(value).isoformat().removesuffix("T00:00:00")
    if isinstance(value, np.timedelta64):
        return str(pd.Timedelta(value))
    if isinstance(value, float | np.floating) and value.is_integer():
        return str(int(value))
    if isinstance(value, float) and float(np.float32(value)) == value:
        return str(np.float32(value))  # "0.1" instead of "0.10000000149011612"
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    return str(value)


def check_same_rows(*values: Any) -> None:
    """Raise DataError if DataArrays, whose rows will be paired, label them differently."""
    import pandas as pd

    first_labels: dict[Hashable, pd.Index[Any]] = {}
    for array in filter(is_data_array, values):
        rows = array.dims[:1]
        along_rows = {name for name in array.coords if array[name].dims == rows}
        # Other coordinates count only without an index. A stacked one is compared by its levels.
        names = along_rows.intersection(array.indexes) or along_rows
        for name in names.difference(rows) or names:
            labels = pd.Index(np.ravel(*compute(array[name].data)))
            if not labels.equals(first_labels.setdefault(name, labels)):
                raise DataError(
                    f"the rows of two DataArrays have different coordinates {name!r}: align them, "
                    "as with y.sel(...) or xarray.align(X, y), or pass y.data to pair rows by "
                    "position"
                )


def check_same_coordinates(**arrays: object) -> None:
    """Raise DataError if DataArrays, whose columns will be paired, label them differently."""
    coordinates = {name: read_coordinates(X, name) for name, X in arrays.items()}
    labeled = [(name, labels) for name, labels in coordinates.items() if labels]
    for (reference, expected), (argument, given) in pairwise(labeled):
        compare_labels(given, expected, argument=argument, reference=reference)


def compare_labels(
    given: Sequence[str] | None, expected: Sequence[str] | None, *, argument: str, reference: str
) -> None:
    """Raise DataError if ``argument`` and ``reference`` both label their columns, and differ."""
    if given is None or expected is None or list(given) == list(expected):
        return
    if len(given) != len(expected):
        difference = f"it has {format_count(len(given), 'feature')} instead of {len(expected)}"
    else:
        column = next(j for j, label in enumerate(given) if label != expected[j])
        difference = f"column {column} is {given[column]!r} instead of {expected[column]!r}"
    fault = "are in another order than" if set(given) == set(expected) else "differ from"
    raise DataError(
        f"the column coordinates of {argument} {fault} those of {reference}; {difference}: select "
        f"the same columns in the same order, for example with {argument}.sel(...)"
    )
