"""The kinds of target that an estimator can learn from."""

from __future__ import annotations

from enum import Enum

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dask_dml._data.values.category_names import as_text
from dask_dml._data.values.parse_text import guess_number_format, summarize_text
from dask_dml._data.values.plain_values import plain_values
from dask_dml._utils.arrays import aligned_floats
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError


class TargetKind(Enum):
    """The type of target: class labels, continuous values, or none (unsupervised)."""

    CLASSES = "classes"
    NUMBERS = "numbers"
    NONE = "none"


def count_numbers(y: ArrayLike) -> float:
    """Count the distinct whole numbers of a target: 0 for text or booleans, inf for fractions."""
    values = np.asarray(y)
    if values.dtype.kind not in "iuf":
        return 0
    return np.inf if np.any(np.floor(values) < values) else len(np.unique(values))


def advise_on_text(y: NDArray[np.generic]) -> str:
    """Return the remedy for a regression target that contains strings."""
    if guess_number_format(summarize_text(as_text(y.ravel()))):
        return "write all its values as plain numbers, such as 1234.5, without a unit"
    return (
        "to predict classes, use a classifier such as LogisticRegression, or give a custom model "
        "scikit-learn's ClassifierMixin"
    )


def read_weights(sample_weight: NDArray[np.generic], block: int) -> Array:
    """Return the weights of a block as floats, or raise DataError if any is invalid."""
    try:
        weight = np.asarray(sample_weight, np.float64)
    except (TypeError, ValueError) as error:
        raise DataError(f"sample_weight of block {block} must hold numbers: {error}") from error
    bad = np.flatnonzero(~(np.isfinite(weight) & (weight >= 0.0)))
    if len(bad):
        raise DataError(
            f"sample_weight[{bad[0]}] of block {block} is {weight[bad[0]]}: "
            "weights must be finite and not negative"
        )
    return weight


def check_offset(offset: object, n_rows: int) -> NDArray[np.float64]:
    """Return an offset in memory as floats, or raise DataError unless it has one for each row."""
    values = plain_values(offset, "offset")
    if values.shape != (n_rows,) or values.dtype.kind not in "biuf":
        raise DataError(
            f"offset has shape {values.shape} and dtype {values.dtype}, expected {n_rows} numbers: "
            "give one for each row of X"
        )
    bad = np.flatnonzero(~np.isfinite(values))
    if len(bad):
        raise DataError(
            f"offset is {values[bad[0]]} in {len(bad):,} of {n_rows:,} rows, but must be finite: "
            "leave out these rows, such as those with an exposure of 0"
        )
    return aligned_floats(values)
