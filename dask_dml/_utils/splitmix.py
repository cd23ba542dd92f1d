"""SplitMix64 (Steele et al., 2014), which mixes the hashes of rows."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray


def scramble(bits: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Apply the generator's output function to each integer. Products wrap around."""
    mixed = bits.copy()
    mixed ^= mixed >> 30
    for factor, shift in ((0xBF58476D1CE4E5B9, 27), (0x94D049BB133111EB, 31)):
        mixed *= factor
        mixed ^= mixed >> shift
    return mixed
