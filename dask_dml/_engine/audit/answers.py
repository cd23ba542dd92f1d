"""Checksums and comparisons of answers, which may be any objects that a query returns."""

from __future__ import annotations

import math
import pickle
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

import cloudpickle
import numpy as np
from numpy.typing import NDArray

T = TypeVar("T")
Arrays = Sequence[NDArray[Any]]

# Rounding may always change an array by this fraction of its largest value.
_SINGLE_PRECISION_RTOL = 1e-3
_DOUBLE_PRECISION_RTOL = 1e-5
# It may also change it by `_SENSITIVITY_FACTOR` times as much as errors of `_JITTER_ULPS` units in
# the last place of the inputs do.
_JITTER_ULPS = 64
_SENSITIVITY_FACTOR = 10.0


class Digest(NamedTuple):
    """What is kept of an answer."""

    checksum: int
    magnitude: float  # the sum of the absolute values of its finite numbers
    is_finite: bool


def compute_digest(arrays: Arrays) -> Digest:
    """Return the digest of a flattened answer. Any flipped bit of a value changes it."""
    checksum = 0
    magnitude = 0.0
    is_finite = True
    with np.errstate(all="ignore"):
        for array in arrays:
            if array.dtype.char in "gG":  # Extended precision is padded with arbitrary bytes.
                array = array.astype(np.complex128)
            checksum = zlib.crc32(_as_bytes(array), checksum)
            if not _is_numeric(array):
                continue
            total = float(np.abs(array).sum(dtype=np.float64))
            if not math.isfinite(total):
                is_finite = False
                total = float(np.abs(array[np.isfinite(array)]).sum(dtype=np.float64))
            magnitude += total
    return Digest(checksum, magnitude, is_finite)


def _as_bytes(array: NDArray[np.generic]) -> memoryview:
    return np.ascontiguousarray(array).ravel().view(np.uint8).data


def jitter(value: T) -> T:
    """Return a copy with small random errors, like those of rounding, in its float arrays.

    Whole numbers, such as labels, are kept.
    """
    # Pickle finds all arrays in the value, and hands them over as buffers that can be replaced.
    buffers: list[pickle.PickleBuffer] = []
    pickled = cloudpickle.dumps(value, buffer_callback=buffers.append)
    copies = [bytearray(buffer.raw()) for buffer in buffers]
    rng = np.random.default_rng(0)
    for buffer, copied in zip(buffers, copies, strict=True):
        type_code = memoryview(buffer).format[-1]
        if type_code in "fd":  # float32 or float64
            numbers = np.frombuffer(copied, type_code)
            errors = _JITTER_ULPS * np.finfo(type_code).eps * rng.uniform(-1.0, 1.0, len(numbers))
            errors[numbers == np.rint(numbers)] = 0.0
            numbers *= 1.0 + errors
    result: T = pickle.loads(pickled, buffers=copies)  # noqa: S301 - it was made just now
    return result


def estimate_tolerances(arrays: Arrays, jittered: Arrays) -> list[float]:
    """Return how much each array of an answer may differ on a machine that rounds differently.

    No fixed tolerance would do: the gradient of a perfect fit consists of rounding errors alone,
    and the steps of a network amplify them. Source: Vignes 1993 (stochastic arithmetic).

    ``jittered`` is the answer for inputs that have been through `jitter`. If it has another number
    of arrays, all tolerances are infinite.
    """
    if len(arrays) != len(jittered):
        return [math.inf] * len(arrays)
    return [
        _get_base_tolerance(array) + _SENSITIVITY_FACTOR * _measure_distance(array, other)
        for array, other in zip(arrays, jittered, strict=True)
    ]


def reduce_to_totals(
    arrays: Arrays, tolerances: Sequence[float]
) -> tuple[list[NDArray[Any]], list[float]]:
    """Return each array's sum of absolute values, and how much rounding may change each sum."""
    totals = [np.asarray(compute_digest([array]).magnitude) for array in arrays]
    pairs = zip(arrays, tolerances, strict=True)
    return totals, [max(array.size, 1) * tolerance for array, tolerance in pairs]


def are_close(first: Arrays, second: Arrays, tolerances: Sequence[float]) -> bool:
    """Whether two flattened answers differ by no more than rounding can explain."""
    if len(first) != len(second):
        # The tolerances are infinite if rounding alone can change the number of arrays.
        return all(map(math.isinf, tolerances))
    distances = map(_measure_distance, first, second)
    return all(distance <= limit for distance, limit in zip(distances, tolerances, strict=True))


def _get_base_tolerance(array: NDArray[Any]) -> float:
    """Return the change that rounding may always cause: a fraction of the largest value."""
    if not _is_numeric(array):
        return 0.0
    is_single = array.dtype in (np.float16, np.float32, np.complex64)
    largest = float(np.abs(array[np.isfinite(array)]).max(initial=0))
    return largest * (_SINGLE_PRECISION_RTOL if is_single else _DOUBLE_PRECISION_RTOL)


def _measure_distance(first: NDArray[Any], second: NDArray[Any]) -> float:
    """Return the largest absolute difference between the finite values of two arrays.

    It is inf if they are finite in different places. Arrays that cannot be subtracted have the
    distance 0 if they are equal, and inf otherwise.
    """
    can_subtract = first.shape == second.shape and _is_numeric(first) and _is_numeric(second)
    if not can_subtract:
        return 0.0 if np.array_equal(first, second) else math.inf
    is_compared = np.isfinite(first)
    if not np.array_equal(is_compared, np.isfinite(second)):
        return math.inf
    as_floats = 1.0 * first[is_compared]  # A difference of integers could wrap around.
    with np.errstate(over="ignore"):
        return float(np.abs(as_floats - second[is_compared]).max(initial=0.0))


def _is_numeric(array: NDArray[np.generic]) -> bool:
    return array.dtype.kind in "iufc"
