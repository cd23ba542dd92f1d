"""Tells whether blocks differ more than random samples of the rows would.

Each measure is the fraction of a quantity's variance that lies between the blocks, as in an
analysis of variance. For classes it is Pearson's chi-squared statistic divided by the number of
rows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from dask_dml._data.values.names import select_names
from dask_dml._engine.data_summary import DataSummary, aligned_weight
from dask_dml._engine.query import Block, Query
from dask_dml._engine.sums import SumRecord
from dask_dml._engine.working_set import select_used_columns
from dask_dml._math.matrix.statistics import compute_moments
from dask_dml._utils.typing import Array

# Blocks differ in a quantity if this fraction of its variance, beyond chance, lies between them.
_MAX_FRACTION = 0.1
# The probability that random samples exceed what `_bound_chance` allows for.
_FALSE_ALARMS = 1e-3
# That bound does not hold for rare values, so we also allow for this many rows of a block.
_RARE_ROWS = 4


@dataclass(frozen=True)
class BlockScatter(SumRecord):
    """Weighted sums of the squared distances of the blocks' means from the overall means."""

    features: Array  # shape (p,)
    targets: Array  # shape (T,); empty for classes
    weights: float
    weight_squares: float  # the sum of the squares of all sample weights


@dataclass(frozen=True, eq=False)
class CompareBlocks(Query[BlockScatter]):
    """Computes the `BlockScatter`, given the means of all rows."""

    feature_means: Array
    target_means: Array
    mean_weight: float
    mean_block_rows: float

    what = "differences between blocks"
    is_aggregate = True

    @classmethod
    def from_summary(cls, summary: DataSummary) -> CompareBlocks:
        """Create the query for the data that a summary describes."""
        targets = [] if len(summary.classes) else summary.split_targets()
        return cls(
            feature_means=summary.mean,
            target_means=np.array([target.target_moments.mean for target in targets], np.float64),
            mean_weight=summary.weight / summary.n_rows,
            mean_block_rows=summary.n_rows / np.count_nonzero(summary.row_chunks),
        )

    def __call__(self, block: Block) -> BlockScatter:
        """Return the weighted squared deviations of this block's means from the overall means."""
        n_rows = len(block.y)
        if not n_rows:
            return BlockScatter(
                features=0.0 * self.feature_means,
                targets=0.0 * self.target_means,
                weights=0.0,
                weight_squares=0.0,
            )
        sample_weight = aligned_weight(block.sample_weight)
        moments = compute_moments(select_used_columns(block), sample_weight)
        is_classification = len(self.target_means) == 0
        if is_classification:
            block_target_means = np.empty(0)
        else:
            block_target_means = compute_moments(block.y.reshape(n_rows, -1), sample_weight).mean
        discount = _compute_discount(n_rows, self.mean_block_rows)
        return BlockScatter(
            features=discount * moments.weight * (moments.mean - self.feature_means) ** 2,
            targets=discount * moments.weight * (block_target_means - self.target_means) ** 2,
            weights=discount * n_rows * (moments.weight / n_rows - self.mean_weight) ** 2,
            weight_squares=float(
                n_rows if sample_weight is None else np.square(sample_weight).sum()
            ),
        )


def list_differences(
    summary: DataSummary, scatter: BlockScatter, feature_names: Sequence[str]
) -> list[str]:
    """Name what the blocks differ in: y, sample_weight and the feature that differs most.

    They differ if the scatter between blocks is a larger fraction of the total scatter than
    `_MAX_FRACTION` plus what chance could explain. For the weights, the total is their sum of
    squares around 0. For classes, the fraction is the chi-squared statistic per row.
    """
    n_blocks = int(np.count_nonzero(summary.row_chunks))
    degrees_of_freedom = n_blocks - 1
    n_effective = summary.weight**2 / scatter.weight_squares  # the effective sample size

    def select_most_different(between: Array, total: Array) -> int | None:
        """Return the column with the most scatter between blocks, if that is over the limit."""
        fractions = between / np.where(total > 0.0, total, np.inf)
        chance_bound = _bound_chance(degrees_of_freedom, len(fractions)) + _RARE_ROWS * n_blocks
        limit = _MAX_FRACTION + chance_bound / n_effective
        return int(fractions.argmax()) if fractions.max() > limit else None

    if len(summary.classes):
        chance_bound = _bound_chance(degrees_of_freedom * (len(summary.classes) - 1))
        does_target_differ = (
            _compute_chi_squared(summary) > _MAX_FRACTION * summary.n_rows + chance_bound
        )
    else:
        total_scatter = np.array(
            [target.target_moments.scatter for target in summary.split_targets()]
        )
        does_target_differ = select_most_different(scatter.targets, total_scatter) is not None
    differences = ["y"] if does_target_differ else []

    weight_limit = _MAX_FRACTION + _bound_chance(degrees_of_freedom) / summary.n_rows
    if scatter.weights > weight_limit * scatter.weight_squares:
        differences.append("sample_weight")

    column = select_most_different(scatter.features, np.asarray(summary.feature_moments.scatter))
    if column is not None:
        name = select_names(feature_names, summary.columns)[column]
        differences.append(f"the feature {name!r}")
    return differences


def _compute_chi_squared(summary: DataSummary) -> float:
    """Return Pearson's statistic for the counts of the classes in the blocks.

    Short blocks count less; see `_compute_discount`.

    It uses ``sum((observed - expected)^2 / expected) = sum(observed^2 / expected) - n_rows``, in
    which the classes that a block lacks have no term.
    """
    frequencies = summary.class_rows / summary.n_rows
    mean_block_rows = summary.n_rows / len(summary.class_runs)
    total = 0.0
    for block in summary.class_runs:
        observed = block.rows  # the number of rows of each of the block's classes
        n_rows = observed.sum()
        expected = n_rows * frequencies[np.searchsorted(summary.classes, block.classes)]
        block_statistic = np.sum(observed**2 / expected) - n_rows
        total += _compute_discount(n_rows, mean_block_rows) * block_statistic
    return total


def _compute_discount(n_rows: float, mean_block_rows: float) -> float:
    """Return the factor, at most 1, by which a block's deviation counts.

    A short block, such as the last, counts less, since one rare value would make it look different.
    """
    return min(n_rows / mean_block_rows, 1.0)


def _bound_chance(degrees_of_freedom: int, n_tests: int = 1) -> float:
    """Return a value that any of ``n_tests`` chi-squared variables is unlikely to exceed.

    The probability is at most `_FALSE_ALARMS` (Laurent & Massart 2000, lemma 1).
    """
    level = math.log(n_tests / _FALSE_ALARMS)
    return degrees_of_freedom + 2.0 * math.sqrt(degrees_of_freedom * level) + 2.0 * level
