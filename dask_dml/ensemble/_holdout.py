"""Validation sets of whole groups, or of the latest rows, which features of X single out."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values.origins import FeatureOrigin
from dask_dml._engine.data_summary import EncodeTarget
from dask_dml._engine.query import Block, Query
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import as_floats, split_row_values
from dask_dml.errors import DataError

# The part of a row. One that is held out for its group or for its time alone is in neither set.
TRAINING, VALIDATION, UNUSED = range(3)
_REMEDY = "Add rows, leave out groups or time, or pass early_stopping=False and a max_iter"


@dataclass(frozen=True)
class Holdout:
    """Validates on the rows in which all of some ``features`` reach their ``cutoffs``."""

    features: list[int]
    cutoffs: list[float]

    @classmethod
    def choose(
        cls, sample: BlockMatrix, origins: Sequence[FeatureOrigin], fraction: float
    ) -> Self | None:
        """Hold out about ``fraction`` of the rows, or return None if no feature says how."""
        features = [j for j, origin in enumerate(origins) if origin.chooses_validation]
        if not features:
            return None
        # Two cuts leave rows unused, so the validation set gets only half of its rows.
        share = fraction if len(features) == 1 else math.sqrt(fraction / 2)
        cutoffs = [_choose_cutoff(as_floats(sample[:, [j]]), share, origins[j]) for j in features]
        return cls(features, cutoffs)

    def __call__(self, X: BlockMatrix) -> NDArray[np.int64]:
        """Return the part of each row."""
        is_held_out = as_floats(X[:, self.features]) >= self.cutoffs
        return np.select([is_held_out.all(axis=1), is_held_out.any(axis=1)], [VALIDATION, UNUSED])


def _choose_cutoff(values: Array, share: float, origin: FeatureOrigin) -> float:
    """Return the value from which on the rows come closest to a share, and leave some below."""
    distinct, counts = np.unique(values[~np.isnan(values)], return_counts=True)
    if len(distinct) < 2:
        raise DataError(
            f"early stopping cannot hold out rows by {origin.columns[0]!r}, since they all fall "
            f"together. {_REMEDY}"
        )
    shares = np.cumsum(counts[::-1])[::-1] / len(values)
    return float(distinct[1 + np.abs(shares[1:] - share).argmin()])


@dataclass(frozen=True, slots=True)
class CountParts(Query[Array]):
    """Counts the rows of each class in each part, shape (3, K). Amounts are one class."""

    encoder: EncodeTarget
    n_classes: int

    reads = frozenset({"y", "sample_weight"})
    is_aggregate = True
    what = "validation rows counted"

    def __call__(self, block: Block) -> Array:
        weight, _, parts = split_row_values(block.sample_weight)
        assert parts is not None
        target, _, _ = self.encoder.encode(block.y, weight)
        labels = target.astype(np.intp) if self.n_classes > 1 else 0
        cells = self.n_classes * parts.astype(np.intp) + labels
        counts = np.bincount(cells, weight > 0.0, 3 * self.n_classes)
        return counts.reshape(3, self.n_classes).astype(np.float64)


def list_unlearned_classes(counts: Array) -> tuple[int, ...]:
    """Return the classes that no training row has, and that would only spoil the validation."""
    is_learned = counts[TRAINING] > 0
    n_needed = min(np.count_nonzero(counts.sum(axis=0)), 2)
    if is_learned.sum() < n_needed or not counts[VALIDATION, is_learned].any():
        raise DataError(
            f"holding out whole groups or the latest rows leaves {counts[TRAINING].sum():,.0f} "
            f"rows for training and {counts[VALIDATION].sum():,.0f} for early stopping, which "
            f"lack the classes or the rows to learn from. {_REMEDY}"
        )
    return tuple(np.flatnonzero(~is_learned).tolist())
