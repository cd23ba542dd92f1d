"""Statistics of the blocks of a table, each computed once, where the block is.

Workers import this module, and do without pandas, which would take 65 MB in each.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import dask.array as da
import numpy as np
from dask.delayed import delayed
from numpy.typing import NDArray

from dask_dml._data.compute import run
from dask_dml._data.io.write_dataset import dense_block
from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import is_csr, stack_rows
from dask_dml._matrix.sampling import choose_rows, draw_sample, rank_rows
from dask_dml._matrix.statistics import (
    ColumnStatistics,
    Quantiles,
    column_statistics,
    find_quantiles,
)
from dask_dml._utils.typing import Array

# Quantiles of all rows that are kept, in steps of half a per cent, and those that tables show.
RANKS = np.linspace(0.0, 1.0, 201)
SHOWN_RANKS = [2, 10, 50, 100, 150, 190, 198]
# Rows in the samples of all data and of one block: their quantiles have rank errors below 0.6 % and
# 1.5 % with 99 % probability.
_SAMPLE_ROWS = 2**16
_BLOCK_SAMPLE_ROWS = 2**13
# Values in the sample of all data, which take up to 256 MB. Wide blocks have fewer rows in it.
_SAMPLE_VALUES = 2**25


class Summary(NamedTuple):
    """Statistics of p columns over some rows, and their quantiles at ``SHOWN_RANKS``."""

    statistics: ColumnStatistics
    quantiles: Array

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        """Join the summaries of different columns."""
        statistics, quantiles = zip(*parts, strict=True)
        return cls(ColumnStatistics.concatenate(statistics), np.concatenate(quantiles, axis=1))


@dataclass(frozen=True)
class Columns:
    """Names and statistics of columns, and their quantiles at ``RANKS``, in all rows.

    ``blocks`` has a summary for each row of blocks.
    """

    names: tuple[str, ...]
    statistics: ColumnStatistics
    quantiles: Quantiles
    blocks: tuple[Summary, ...]

    @property
    def summary(self) -> Summary:
        """Summary of all rows."""
        return Summary(self.statistics, self.quantiles.values[SHOWN_RANKS])

    def select(self, names: Sequence[str]) -> Columns:
        """Return the named columns, in the given order and without their blocks."""
        place = {name: j for j, name in enumerate(self.names)}
        at = np.array([place[name] for name in names], dtype=np.intp)
        quantiles = Quantiles(self.quantiles.n_values[at], self.quantiles.values[:, at])
        return Columns(tuple(names), self.statistics.take(at), quantiles, ())


def summarise(values: da.Array, names: Sequence[str], is_local: bool = False) -> Columns:
    """Summarise columns of shape (n, p), computing each block once."""
    row_chunks, column_chunks = values.chunks
    n_sampled = min(max(_SAMPLE_VALUES // max(column_chunks), _BLOCK_SAMPLE_ROWS), _SAMPLE_ROWS)
    sample = draw_sample(row_chunks, n_sampled)
    starts = np.cumsum((0, *row_chunks)).tolist()
    summarise_later = delayed(summarise_block, nout=2, pure=False)
    parts = [
        [summarise_later(block, start, len(drawn)) for block in row]
        for row, start, drawn in zip(values.to_delayed(), starts, sample, strict=False)
    ]
    summaries = [[summary for summary, _ in row] for row in parts]
    samples = [[sample for _, sample in column] for column in zip(*parts, strict=True)]
    sampled = [delayed(find_quantiles)(delayed(stack_rows)(column), RANKS) for column in samples]
    by_row, by_column = run([summaries, sampled], is_local)
    blocks = tuple(Summary.concatenate(row) for row in by_row)
    first, *others = (block.statistics for block in blocks)
    quantiles = Quantiles(*(np.concatenate(each, axis=-1) for each in zip(*by_column, strict=True)))
    return Columns(tuple(names), sum(others, first), quantiles, blocks)


def summarise_block(X: Any, start: int, n_sampled: int) -> tuple[Summary, Any]:
    """Summarise a block, and return its rows in the sample of all data, which `draw_sample` counts.

    ``start`` is the number of its first row.
    """
    if not (is_csr(X) or isinstance(X, CategoricalBlock)):
        X = dense_block(X)
    ranks = rank_rows(np.arange(start, start + X.shape[0]))
    own = choose_rows(ranks, max(n_sampled, _BLOCK_SAMPLE_ROWS))
    rows = X[own]
    quantiles = find_quantiles(rows, RANKS[SHOWN_RANKS]).values
    return Summary(column_statistics(X), quantiles), rows[choose_rows(ranks[own], n_sampled)]


def count_classes(y: da.Array, classes: Sequence[Any]) -> list[list[int]]:
    """Count the rows of each class in each block."""
    count = delayed(_count_in_block, pure=False)
    found: list[list[int]] = run([count(block, classes) for block in y.to_delayed()], False)
    return found


def _count_in_block(y: NDArray[Any], classes: Sequence[Any]) -> list[int]:
    counter = Counter(y.tolist())
    return [counter[label] for label in classes]
