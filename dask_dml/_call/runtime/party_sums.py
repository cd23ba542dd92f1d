"""Passes over rows that parties hold, for calls that would otherwise use a plain Dask graph."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar

import numpy as np

from dask_dml._call.runtime.runtime import default_runtime, get_runtime
from dask_dml._data.blocks.block_source import Source
from dask_dml._data.blocks.parties.access import naming_party
from dask_dml._distributed.tasks import new_run_id
from dask_dml._engine.executor import Executor
from dask_dml._engine.query import EVERYTHING, Block, Query, Step
from dask_dml._math.matrix.grid_counts import GridCounts
from dask_dml._math.matrix.operations import BlockMatrix, Csr
from dask_dml._math.matrix.statistics import (
    ColumnStatistics,
    column_statistics,
    compute_quantiles,
)
from dask_dml._utils.typing import Array

T = TypeVar("T")
SelectMatrix = Callable[[Block], BlockMatrix]
_FEATURES = attrgetter("X")
KEPT = "party-value"  # the key in `Block.kept` of what `PartySums.keep` computes
_CENTER_ROWS = 101  # A center need only be near the median.


@dataclass(frozen=True)
class _Sum(Query[Any]):
    function: Callable[[Block], object]
    block_parties: Sequence[str]
    reads: frozenset[str] = EVERYTHING

    is_aggregate = True
    label = "party-sums"

    def __call__(self, block: Block) -> object:
        with naming_party(self.block_parties[block.number]):
            return self.function(block)

    @property
    def class_name(self) -> str:
        function: Any = self.function
        while isinstance(function, partial):
            function = function.func
        return str(function.__name__).strip("_")


class SumByParty(_Sum):
    """Keeps the sums of the parties apart."""

    is_aggregate = True

    def __call__(self, block: Block) -> dict[str, object]:
        return {self.block_parties[block.number]: super().__call__(block)}


@dataclass(frozen=True)
class _Keep(Step):
    function: Callable[[Block], object]
    block_parties: Sequence[str]

    name = KEPT

    def __call__(self, block: Block) -> object:
        with naming_party(self.block_parties[block.number]):
            return self.function(block)


@dataclass(frozen=True)
class PartySums:
    """Adds up functions of the parties' blocks in this process, as the results of a `Query`.

    The functions must return only what the table "What the parties learn" lists.
    """

    executor: Executor
    reads: frozenset[str] = EVERYTHING  # the fields of a block that the sums need

    def keep(self, function: Callable[[Block], object]) -> None:
        """Keep a value with each block at its party, as ``block.kept[KEPT]`` for later sums."""
        self.executor.derive(_Keep(function, self.executor.source.columns.block_parties))

    def by_party(self, function: Callable[[Block], T]) -> dict[str, T]:
        """Return each party's sum."""
        query = SumByParty(function, self.executor.source.columns.block_parties, self.reads)
        return dict(self.executor.run_round(query).total)

    def total(self, function: Callable[[Block], T]) -> T:
        """Return the sum of all parties."""
        query = _Sum(function, self.executor.source.columns.block_parties, self.reads)
        total: T = self.executor.run_round(query).total
        return total

    def describe_columns(self, select: SelectMatrix = _FEATURES) -> ColumnStatistics:
        """Return the statistics of the columns that ``select`` takes from a block."""
        return self.total(partial(describe_columns, select))

    def make_sample(
        self, statistics: ColumnStatistics, max_rows: int, select: SelectMatrix = _FEATURES
    ) -> Csr:
        """Make up rows with the distribution of each column, given the statistics of all parties.

        The values are counted on a grid around 0, and then on one that is fine near the medians.
        """

        def count_around(centers: Array, n_rows: int) -> Csr:
            counts = self.total(partial(_count_on_grid, select, centers))
            return counts.make_sample(centers, statistics, n_rows)

        rough = count_around(np.zeros(len(statistics.mean)), _CENTER_ROWS)
        (medians,) = compute_quantiles(rough, np.array([0.5])).values
        return count_around(np.where(np.isfinite(medians), medians, 0.0), max_rows)


def describe_columns(select: SelectMatrix, block: Block) -> ColumnStatistics:
    """Return the statistics of one block."""
    return column_statistics(select(block))


def _count_on_grid(select: SelectMatrix, centers: Array, block: Block) -> GridCounts:
    return GridCounts.of(select(block), centers)


@contextmanager
def open_party_sums(source: Source, estimator: object = None) -> Iterator[PartySums]:
    """Keep the blocks loaded at their parties, with the estimator's `Runtime` if it has one."""
    runtime = get_runtime(estimator) or default_runtime()
    with closing(runtime.executor(source, new_run_id(), expected_rounds=1)) as executor:
        yield PartySums(executor)
