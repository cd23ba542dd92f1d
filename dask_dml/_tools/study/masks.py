"""Secure aggregation by pairwise masks on fixed-point numbers.

All numbers of an exchange are the digits of one long integer. For each pair of parties, one adds a
random integer of that length, and the other subtracts it. Each *share* is then uniformly random,
and only the sum of all shares means anything.

See Bonawitz et al. 2017, "Practical secure aggregation for privacy-preserving machine learning",
section 4.0.1. There is no recovery of dropouts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from io import BytesIO
from itertools import repeat
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml.errors import DataError

with suppress(ModuleNotFoundError):  # Every module must load without extras.
    from nacl.utils import randombytes_deterministic

# A float has 128 bits on each side of the point, so that no column needs a scale.
_FLOAT_BYTES = 32
_ONE = 2**128
_FLOAT_BIAS = 2 ** (8 * _FLOAT_BYTES - 1)
MAX_FLOAT = 2.0**112  # This leaves room for the sum of 32,768 parties.
# An integer gets one more byte, so that a sum which overflows cannot carry into its neighbor.
_HIGH_BIAS = 2**7
_CARRY_BYTES = 2  # that the sum of all parties' slices may have more than one slice
# These highest bytes of a sum are 0 if the masks have cancelled.
_CHECK_BYTES = 8


def is_in_range(values: NDArray[Any]) -> bool:
    """Whether numbers can be masked. Any integer can."""
    return values.dtype.kind == "i" or bool(np.all(np.abs(values) < MAX_FLOAT))


class ShareFormat:
    """Shares of arrays of floats and signed integers, with the shapes and dtypes of ``like``."""

    def __init__(self, like: Sequence[NDArray[Any]]) -> None:
        self._like = like
        # Digits must not be negative, so each is stored with a bias. A sum must have it only once.
        zeros = b"".join(_encode(np.zeros(1, array.dtype)) * array.size for array in like)
        self._bias = _to_integer(zeros)
        self.n_bytes = len(zeros) + _CHECK_BYTES

    def mask(
        self, arrays: Sequence[NDArray[Any]], added: Iterable[bytes], subtracted: Iterable[bytes]
    ) -> bytes:
        """Return a share, given the seeds of its masks. A seed must never be used again."""
        if not all(map(is_in_range, arrays)):
            raise DataError(
                f"a sum is NaN, infinite or above {MAX_FLOAT:.0e}, and so cannot be masked: look "
                "for such values in the stores, or rescale their largest columns"
            )
        plain = _to_integer(b"".join(map(_encode, arrays))) - self._bias
        return self._wrap(plain + self._draw(added) - self._draw(subtracted))

    def add(
        self, shares: Iterable[bytes], starts: Iterable[int] | None = None
    ) -> list[NDArray[Any]] | None:
        """Return the sums of the arrays, or None if masks do not cancel or integers overflow.

        In place of shares, these may be the results of `add_slices`, and where each slice starts.
        """
        terms = zip(shares, repeat(0) if starts is None else starts, strict=False)
        total = self._wrap(sum((_to_integer(each) << 8 * at for each, at in terms), self._bias))
        if any(total[-_CHECK_BYTES:]):
            return None
        digits = BytesIO(total)
        try:
            return [_decode(digits, like) for like in self._like]
        except OverflowError:
            return None

    def _draw(self, seeds: Iterable[bytes]) -> int:
        return sum(_to_integer(randombytes_deterministic(self.n_bytes, seed)) for seed in seeds)

    def _wrap(self, integer: int) -> bytes:
        return (integer & ((1 << 8 * self.n_bytes) - 1)).to_bytes(self.n_bytes, "little")


def add_slices(slices: Sequence[bytes]) -> bytes:
    """Add up the same slice of all shares, with its carry."""
    return sum(map(_to_integer, slices)).to_bytes(count_total_bytes(len(slices[0])), "little")


def count_total_bytes(slice_bytes: int) -> int:
    """Return the length of a result of `add_slices`."""
    return slice_bytes + _CARRY_BYTES


def _to_integer(content: bytes) -> int:
    return int.from_bytes(content, "little")


def _widen(integer: np.dtype[Any]) -> np.dtype[Any]:
    return np.dtype([("low", integer.newbyteorder("<")), ("high", "u1")])


def _encode(values: NDArray[Any]) -> bytes:
    if values.dtype.kind == "i":
        wide = np.empty(values.size, _widen(values.dtype))
        wide["low"] = values.ravel()
        wide["high"] = _HIGH_BIAS - (values.ravel() < 0)
        return wide.tobytes()
    scaled = values.ravel().astype(np.float64) * float(_ONE)
    digits = (int(value) + _FLOAT_BIAS for value in scaled.tolist())
    return b"".join(digit.to_bytes(_FLOAT_BYTES, "little") for digit in digits)


def _decode(digits: BytesIO, like: NDArray[Any]) -> NDArray[Any]:
    if like.dtype.kind == "i":
        dtype = _widen(like.dtype)
        wide = np.frombuffer(digits.read(like.size * dtype.itemsize), dtype)
        if np.any(wide["high"] != _HIGH_BIAS - (wide["low"] < 0)):
            raise OverflowError
        return wide["low"].astype(like.dtype).reshape(like.shape)
    values = [(_to_integer(digits.read(_FLOAT_BYTES)) - _FLOAT_BIAS) / _ONE for _ in like.flat]
    return np.array(values, like.dtype).reshape(like.shape)
