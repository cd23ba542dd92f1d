"""The query for a loss and its derivatives."""

from __future__ import annotations

from dataclasses import dataclass

from dask_dml._engine.data_summary import EncodedBlock, EncodedQuery
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics, sum_block
from dask_dml._engine.solvers.linear_sums.column_blocks import StatisticsPhases
from dask_dml._engine.solvers.linear_sums.spec import SumSpec
from dask_dml._engine.sums import count_bytes


@dataclass(frozen=True, slots=True)
class Request(SumSpec, EncodedQuery[Statistics]):
    """Query for the loss and its derivatives at one point, summed over each block's rows."""

    what: str = ""  # description shown in ``history_``

    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> Statistics:
        return sum_block(self, block)

    def finish(self, total: Statistics) -> Statistics:
        return total.with_gram()

    def phases(self, edges: tuple[int, ...]) -> StatisticsPhases:
        return StatisticsPhases(self, edges)

    @property
    def label(self) -> str:
        return "hessian" if self.order == 2 else "gradient"

    @property
    def nbytes(self) -> int:
        return count_bytes((self.theta, self.center, self.columns))

    @property
    def result_nbytes(self) -> int:
        n_values = self.theta.size**2 if self.order == 2 else self.theta.size
        return 8 * n_values
