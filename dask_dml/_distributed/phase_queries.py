"""The three `Phases` as queries of one column block each, which an audit can repeat.

Their blocks carry the numbers of column blocks. In the driver, the results of earlier phases are
futures, which Dask replaces when it runs a task.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from distributed import get_worker

from dask_dml._engine.audit.receipts import ReceiptRequest, compute_answer, write_receipt
from dask_dml._engine.phases import TargetResult
from dask_dml._engine.query import Block, Query, Receipt, Step
from dask_dml._engine.sums import TreeSum
from dask_dml._partitions.parties.region_key import RegionKey
from dask_dml._utils.typing import Array


@dataclass(frozen=True)
class ScoresQuery(Query[Array]):
    """Returns a column block's contribution to the raw predictions."""

    phase: Callable[[Any], Array]

    what = "scores of a column block"

    def __call__(self, block: Block) -> Array:
        return self.phase(block.X)


@dataclass(frozen=True)
class TargetQuery(Query[TargetResult]):
    """Adds up the contributions to the raw predictions, and evaluates the loss."""

    phase: Callable[[Block, Array | None], TargetResult]
    scored: Sequence[Any]  # the results of `evaluate_scores`; empty if `phase` needs no scores
    n_parts: int
    key: RegionKey
    steps: Sequence[Step] = ()  # those that the block has yet to run

    what = "loss, on the column block with the target"

    def __call__(self, block: Block) -> TargetResult:
        # `block` is numbered as a column block, but steps and scores go by blocks of rows.
        row_block_number = block.number // self.n_parts
        row_block = block._replace(number=row_block_number, X=None)
        prepared = row_block.after(self.steps)
        return self.phase(prepared, self._add_scores(row_block_number))

    def _add_scores(self, row_block_number: int) -> Array | None:
        """Sum the scores of a block of rows over all column parts. Returns None without scores."""
        total: TreeSum[Array] = TreeSum(self.n_parts)
        for worker_scores in self.scored:
            partial_sums_by_block = worker_scores.nodes
            for node, scores in partial_sums_by_block.get(row_block_number, ()):
                total.add(node, self.key.unmask(scores))
        has_scores = bool(total.nodes)
        return total.value if has_scores else None


@dataclass(frozen=True)
class SumsQuery(Query[Any]):
    """Returns a column block's sums over its rows, such as the gradient."""

    phase: Callable[[int, Any, Array | None], Any]
    targets: Any  # the result of `evaluate_targets`
    n_parts: int
    key: RegionKey

    what = "sums of a column block"

    def __call__(self, block: Block) -> Any:
        row_block_number = block.number // self.n_parts
        row_values = self.key.unmask(self.targets.row_values[row_block_number])
        return self.phase(row_block_number, block.X, row_values)


class PhaseRunner:
    """Runs the queries of one task, and collects each receipt with its query's class."""

    def __init__(self, n_column_blocks: int, request: ReceiptRequest | None) -> None:
        self.receipts: list[tuple[type, Receipt]] = []
        self._n_column_blocks = n_column_blocks
        self._request = request
        self._worker: str = get_worker().address

    def run(self, query: Query[Any], block: Block) -> Any:
        """Return the answer for a column block, and write a receipt if one is wanted."""
        answer = compute_answer(query, self._n_column_blocks, block, self._worker)
        earlier = [receipt for _, receipt in self.receipts]
        if self._request is not None and self._request.wants(block, answer, earlier):
            self.receipts.append((type(query), write_receipt(answer, block, self._worker)))
        return answer
