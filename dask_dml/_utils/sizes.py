"""Tell Dask how large a task's result is, so that it can spill it and avoid moving it."""

from __future__ import annotations

import numpy as np
from dask.sizeof import sizeof

_SAMPLED_OBJECTS = 100


class SizedByAttributes:
    """Mixin for results that hold arrays or tables, which Dask would take for some 50 bytes."""

    def __sizeof__(self) -> int:
        return sum(map(_measure_bytes, vars(self).values()))


def _measure_bytes(value: object) -> int:
    if isinstance(value, tuple | list):  # Dask would sample ten items, and miss a single large one.
        return sum(map(_measure_bytes, value))
    if isinstance(value, np.ndarray) and value.dtype == object and value.size:
        # `nbytes` counts only the pointers. The objects' size is estimated from a sample.
        stride = value.size // _SAMPLED_OBJECTS + 1
        sample = value.flat[::stride]
        return value.nbytes + value.size * sum(map(sizeof, sample)) // len(sample)
    # Dask does not know the arrays of Arrow and pandas, which have `nbytes`.
    return int(max(sizeof(value), getattr(value, "nbytes", 0)))
