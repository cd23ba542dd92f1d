"""Histograms that list only their occupied cells: those of forests, and most of sparse data."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.miscalculation import MISCALCULATED
from dask_dml._engine.sums import Payload
from dask_dml._math import kernels

CELL_BYTES = 24  # at most
WRONG_HISTOGRAMS = f"the histograms of a node do not match its bins, so {MISCALCULATED}"


@dataclass(frozen=True, slots=True)
class SparseHistograms(Payload):
    """The occupied cells of some nodes' histograms; see `_math/kernels/trees/cells.h`."""

    cells: NDArray[np.int64]
    starts: NDArray[np.int64]  # Node i has `cells[starts[i] : starts[i + 1]]`; empty for no cells.
    count_bits: int

    def __add__(self, other: Self) -> Self:
        # Empty `starts` stand for zero.
        if not len(self.starts):
            return other
        if not len(other.starts):
            return self
        # The kernel must not read corrupt histograms. Like NaN, they spread to the sum.
        if self.is_malformed or other.is_malformed:
            return self if self.is_malformed else other
        cells = np.empty((len(self.cells) + len(other.cells), self.cells.shape[1]), np.int64)
        starts = np.empty_like(self.starts)
        kernels.add_sparse_histograms(self, other, self.count_bits, cells=cells, starts=starts)
        return type(self)(cells[: starts[-1]], starts, self.count_bits)

    @property
    def is_malformed(self) -> bool:
        """Whether ``starts`` is corrupt: it must run from 0 to ``len(cells)`` and never fall."""
        starts = self.starts
        if not len(starts):
            return len(self.cells) > 0
        spans_cells = starts[0] == 0 and starts[-1] == len(self.cells)
        return not spans_cells or bool(np.count_nonzero(starts[1:] < starts[:-1]))

    def fits(self, n_nodes: int, n_bins: int) -> bool:
        """Whether there are so many nodes, whose keys ascend and are all below ``n_bins``."""
        if len(self.starts) != n_nodes + 1:
            return False
        keys = self.cells[:, 0] >> self.count_bits
        descents = np.flatnonzero(keys[1:] <= keys[:-1]) + 1
        is_in_range = keys.min(initial=0) >= 0 and keys.max(initial=0) < n_bins
        return bool(is_in_range and np.isin(descents, self.starts).all())

    @property
    def zero(self) -> Self:
        """Empty histograms; this declares that the order of additions is free (see `TreeSum`)."""
        return type(self)(np.empty((0, 0), np.int64), np.empty(0, np.int64), self.count_bits)
