"""Per-block statistics of a table, computed once on the worker that holds the block.

Workers import this module, so it avoids pandas, which would add 65 MB to each of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple, Self

import dask.array as da
import numpy as np
import scipy.sparse
from dask.delayed import Delayed, delayed
from numpy.typing import NDArray

from dask_dml._data.collections.compute import compute_tasks
from dask_dml._data.values.plain_values import dense_block
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import BlockMatrix, is_csr, stack_rows, take_rows
from dask_dml._math.matrix.sampling import choose_rows, draw_sample, rank_rows
from dask_dml._math.matrix.statistics import (
    ColumnStatistics,
    Quantiles,
    column_statistics,
    compute_quantiles,
)
from dask_dml._utils.batches import chunk_edges, iter_batches
from dask_dml._utils.block_progress import follow_blocks
from dask_dml._utils.objects import index_by_value
from dask_dml._utils.packing import in_one_layer
from dask_dml._utils.typing import Array

# `RANKS` holds the quantile levels that are kept for the whole table, in steps of 0.5 %.
# `SHOWN_RANKS` indexes the levels that are displayed: 1, 5, 25, 50, 75, 95 and 99 %.
RANKS = np.linspace(0.0, 1.0, 201)
SHOWN_RANKS = [2, 10, 50, 100, 150, 190, 198]
MEDIAN_RANK = 100
# The levels that are kept for the rare values of a mostly constant column.
_RARE_RANKS = np.linspace(0.0, 1.0, 101)
# Quantiles are estimated from this many random rows of the whole table, and of each block. With
# 99 % probability, the rank error is below 0.6 % for the table and below 1.5 % for a block.
_SAMPLE_ROWS = 2**16
_BLOCK_SAMPLE_ROWS = 2**13
# The whole-table sample is capped at this many values (256 MB), so wide tables get fewer rows.
_SAMPLE_VALUES = 2**25


class StatisticsTable(NamedTuple):
    """Statistics and displayed quantiles (``SHOWN_RANKS``) of each column, over a set of rows."""

    statistics: ColumnStatistics
    quantiles: Array

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        """Join the summaries of different columns."""
        statistics, quantiles = zip(*parts, strict=True)
        return cls(ColumnStatistics.concatenate(statistics), np.concatenate(quantiles, axis=1))


class RowSample(NamedTuple):
    """Random rows of a table: their ascending positions, and their values by chunk of columns."""

    positions: NDArray[np.int64]
    parts: list[BlockMatrix]


@dataclass(frozen=True)
class Columns:
    """The name, statistics and quantiles of each column of a whole table.

    The quantiles are at the levels in ``RANKS``. ``blocks`` holds one `StatisticsTable` per row
    chunk. ``rare_quantiles`` describes the other values of each column that mostly has one value,
    and has no values for the remaining columns.
    """

    names: tuple[str, ...]
    statistics: ColumnStatistics
    quantiles: Quantiles
    rare_quantiles: Quantiles
    blocks: tuple[StatisticsTable, ...]
    sample: RowSample | None = None

    @property
    def summary(self) -> StatisticsTable:
        """The statistics and displayed quantiles of the whole table."""
        return StatisticsTable(self.statistics, self.quantiles.values[SHOWN_RANKS])

    def select(self, names: Sequence[str]) -> Columns:
        """Return the named columns in the given order, without the per-block summaries."""
        index_of = index_by_value(self.names)
        indices = np.array([index_of[name] for name in names], dtype=np.intp)
        return Columns(
            names=tuple(names),
            statistics=self.statistics.take(indices),
            quantiles=self.quantiles.take(indices),
            rare_quantiles=self.rare_quantiles.take(indices),
            blocks=(),
        )


def count_sample_rows(n_columns: int) -> int:
    """Return the size of a sample for quantiles, which has fewer rows if they are wide."""
    return min(max(_SAMPLE_VALUES // n_columns, _BLOCK_SAMPLE_ROWS), _SAMPLE_ROWS)


def summarize(
    values: da.Array, names: Sequence[str], is_local: bool = False, n_kept: int = 0
) -> Columns:
    """Compute the statistics and quantiles of each column of a 2-D dask array, in one pass.

    The result has a sample of up to ``n_kept`` rows, which depend only on the number of rows.
    """
    row_chunks, column_chunks = values.chunks
    drawn = draw_sample(row_chunks, max(count_sample_rows(max(column_chunks)), n_kept))
    starts = chunk_edges(row_chunks)
    positions = np.concatenate(list(map(np.add, drawn, starts)))
    kept = choose_rows(rank_rows(positions), n_kept)
    summarize_later = delayed(summarize_block, nout=2, pure=False)
    # Block (i, j) gives `summaries[i][j]` and `sampled_pieces[j][i]`.
    summaries: list[list[Delayed]] = [[] for _ in row_chunks]
    sampled_pieces: list[list[Delayed]] = [[] for _ in column_chunks]
    for (i, j), block in np.ndenumerate(values.to_delayed()):
        summary, sampled_rows = summarize_later(block, starts[i], len(drawn[i]))
        summaries[i].append(summary)
        sampled_pieces[j].append(sampled_rows)
    pieces = in_one_layer([piece for column in sampled_pieces for piece in column])
    samples = [delayed(stack_rows)(column) for column in iter_batches(pieces, len(row_chunks))]
    sample_quantiles = [delayed(summarize_sample)(sample) for sample in samples]
    kept_rows = [delayed(take_rows)(sample, kept) for sample in samples if n_kept]
    summaries_by_row, quantiles_by_column, kept_parts = compute_tasks(
        [summaries, sample_quantiles, kept_rows],
        is_local,
        follow_blocks("reading the blocks", len(row_chunks)),
    )

    blocks = tuple(StatisticsTable.concatenate(row_summaries) for row_summaries in summaries_by_row)
    first, *others = (block.statistics for block in blocks)
    quantiles, rare_quantiles = zip(*quantiles_by_column, strict=True)
    return Columns(
        names=tuple(names),
        statistics=sum(others, first),
        quantiles=Quantiles.concatenate(quantiles),
        rare_quantiles=Quantiles.concatenate(rare_quantiles),
        blocks=blocks,
        sample=RowSample(positions[kept], kept_parts) if n_kept else None,
    )


def summarize_sample(X: BlockMatrix) -> tuple[Quantiles, Quantiles]:
    """Return the quantiles of all values, and of the rare values of mostly constant columns.

    A column is mostly constant if more than half of its quantiles equal its median, and its rare
    values are all the others. For any other column, the second result holds NaN.
    """
    quantiles = compute_quantiles(X, RANKS)
    medians = quantiles.values[MEDIAN_RANK]
    is_mostly_constant = (quantiles.values == medians).mean(axis=0) > 0.5
    n_rare = np.zeros_like(quantiles.n_values)
    rare_quantiles = np.full((len(_RARE_RANKS), len(medians)), np.nan)
    columns = np.flatnonzero(is_mostly_constant)
    if not len(columns):
        return quantiles, Quantiles(n_rare, rare_quantiles)
    rows: Any = X.to_csr() if isinstance(X, CategoricalBlock) else X
    stored = scipy.sparse.csc_array(rows[:, columns])
    for column, (start, stop) in zip(columns, pairwise(stored.indptr), strict=True):
        nonzeros = stored.data[start:stop]
        rare = _sort_rare_values(nonzeros, medians[column], quantiles.n_values[column])
        if len(rare):
            n_rare[column] = len(rare)
            # Level q is the ceil(q * n)-th smallest value, and level 0 is the smallest.
            quantile_indices = np.ceil(_RARE_RANKS * len(rare)).astype(np.intp) - 1
            rare_quantiles[:, column] = rare[np.maximum(quantile_indices, 0)]
    return quantiles, Quantiles(n_rare, rare_quantiles)


def _sort_rare_values(nonzeros: NDArray[Any], median: float, n_values: int) -> NDArray[Any]:
    """Return a column's values other than NaN and its median. ``n_values`` counts its zeros too."""
    values: NDArray[Any] = nonzeros[~np.isnan(nonzeros)]
    if median != 0.0:  # Then the zeros, which are not stored, are rare values too.
        values = np.append(values, np.zeros(n_values - len(values)))
    rare: NDArray[Any] = np.sort(values[values != median])
    return rare


def summarize_block(X: Any, start: int, n_sampled: int) -> tuple[StatisticsTable, Any]:
    """Return a block's column statistics, and a random sample of ``n_sampled`` of its rows.

    The samples of all blocks are combined to estimate the quantiles of the whole table.
    ``start`` is the index of the block's first row in that table.
    """
    if not (is_csr(X) or isinstance(X, CategoricalBlock)):
        X = dense_block(X)
    random_keys = rank_rows(np.arange(start, start + X.shape[0]))
    # The block's own quantiles may use more rows than it contributes to the table's sample.
    for_block = choose_rows(random_keys, max(n_sampled, _BLOCK_SAMPLE_ROWS))
    sampled_rows = X[for_block]
    quantiles = compute_quantiles(sampled_rows, RANKS[SHOWN_RANKS]).values
    for_table = choose_rows(random_keys[for_block], n_sampled)
    return StatisticsTable(column_statistics(X), quantiles), sampled_rows[for_table]


def count_classes(
    y: da.Array, classes: Sequence[Hashable], positions: NDArray[np.int64]
) -> tuple[list[list[int]], NDArray[Any]]:
    """Count the rows of each class in each block, and take the labels at ascending positions."""
    starts = chunk_edges(y.chunks[0])
    by_block = np.split(positions, np.searchsorted(positions, starts[1:-1]))
    read = delayed(_count_and_take, pure=False)
    blocks = zip(y.to_delayed(), map(np.subtract, by_block, starts), strict=True)
    results = compute_tasks([read(block, classes, rows) for block, rows in blocks], is_local=False)
    counts, labels = zip(*results, strict=True)
    return list(counts), np.concatenate(labels)


def _count_and_take(
    y: NDArray[Any], classes: Sequence[Hashable], rows: NDArray[np.int64]
) -> tuple[list[int], NDArray[Any]]:
    return count_in_block(y, classes), y[rows]


def count_in_block(y: NDArray[Any], classes: Sequence[Hashable]) -> list[int]:
    """Count the rows of each class in one block."""
    counter = Counter(y.tolist())
    return [counter[label] for label in classes]
