"""SplitMix64 (Steele et al., 2014), which hashes row numbers and the names of categories."""

from __future__ import annotations

from copy import copy
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

Bits = TypeVar("Bits", int, NDArray[np.uint64])

ALL_BITS = 2**64 - 1
GOLDEN_RATIO = 0x9E3779B97F4A7C15


def scramble(bits: Bits) -> Bits:
    """Apply the generator's output function to one integer of 64 bits, or to an array of them."""
    mixed = copy(bits)
    mixed ^= mixed >> 30
    for factor, shift in ((0xBF58476D1CE4E5B9, 27), (0x94D049BB133111EB, 31)):
        mixed *= factor
        if isinstance(mixed, int):  # Arrays wrap around by themselves.
            mixed &= ALL_BITS
        mixed ^= mixed >> shift
    return mixed
