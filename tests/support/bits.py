"""Comparison of results to the last bit, and arrays as they come from the network."""

from __future__ import annotations

import numpy as np


def same_bits(a, b):
    """Whether numbers, arrays, or tuples and records of them have the same bits."""
    if isinstance(a, tuple):
        return len(a) == len(b) and all(map(same_bits, a, b))
    if hasattr(a, "__dataclass_fields__"):
        return all(same_bits(getattr(a, name), getattr(b, name)) for name in a.__dataclass_fields__)
    x = np.asarray(a)
    y = np.asarray(b)
    return x.dtype == y.dtype and x.tobytes() == y.tobytes()


def unaligned(values):
    """A copy whose memory begins one byte beside where the processor expects it."""
    moved = np.frombuffer(b"\0" + values.tobytes(), np.uint8)[1:].view(values.dtype)
    assert not moved.flags.aligned or not moved.size
    return moved.reshape(values.shape)
