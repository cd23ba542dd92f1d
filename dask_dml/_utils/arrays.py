"""Small operations on NumPy arrays that NumPy has no name for."""

from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dask_dml._utils.typing import Array


def aligned_floats(values: ArrayLike) -> Array:
    """Return contiguous, aligned float64 values. Such values are not copied."""
    return np.require(values, np.float64, ["C", "A"])


def weights_or_ones(weight: NDArray[Any] | None, n_rows: int) -> NDArray[Any]:
    """Return the weights of the rows, where None means that each counts once."""
    return np.ones(n_rows) if weight is None else weight


def take_optional(values: NDArray[Any] | None, rows: slice | NDArray[Any]) -> NDArray[Any] | None:
    """Select rows of an array that may be absent, such as the weights."""
    return None if values is None else values[rows]


def positive_or_one(values: Array) -> Array:
    """Replace what is not positive with 1, to make a division or a logarithm safe."""
    return np.where(values > 0.0, values, 1.0)


def locate_largest(values: NDArray[Any], count: int) -> NDArray[np.intp]:
    """Return the positions of the largest signed values, largest first. Ties keep their order."""
    return np.argsort(-values, kind="stable")[:count]


def mark_run_starts(values: NDArray[Any]) -> NDArray[np.bool_]:
    """Return a mask of the first value in each run of equal values."""
    is_first = np.ones(len(values), bool)
    is_first[1:] = values[1:] != values[:-1]
    return is_first


def squeeze_outputs(raw_prediction: Array) -> Array:
    """Reshape raw predictions from (n, 1) to (n,), leaving (n, K) unchanged for K > 1."""
    return raw_prediction[:, 0] if raw_prediction.shape[1] == 1 else raw_prediction


def shrink(room: NDArray[Any], length: int) -> NDArray[Any]:
    """Free the end of a new vector, of which no view may be used afterwards, and return it."""
    room.resize(length, refcheck=False)
    return room
