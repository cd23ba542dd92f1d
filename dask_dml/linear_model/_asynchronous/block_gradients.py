"""Gradients of single blocks, which a worker checks before any other can be infected by them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from dask_dml._distributed.topologies.membership import OnBlock, Program
from dask_dml._engine.data_summary import TARGET, EncodedBlock, EncodedQuery
from dask_dml._engine.query import Block, ShardResult
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics, block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.solvers.protocol import Evaluation, EvaluationSpec
from dask_dml._engine.sums import Collected
from dask_dml._engine.working_set import select_used_columns
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError
from dask_dml.linear_model._objective.problem import Problem


@dataclass(frozen=True, slots=True, eq=False)
class BlockEvaluation:
    """Computes the loss of one block and its derivatives, without the penalty."""

    problem: Problem
    ask: EvaluationSpec

    def __call__(self, block: Block) -> Evaluation:
        """Evaluate the loss of one block and its derivatives, without the penalty."""
        request = self.problem.request(self.ask)
        target, weight, _ = block.kept[TARGET]
        X = select_used_columns(block)
        return self.problem.losses(block_statistics(request, X, target, weight))


def evaluate_block(
    problem: Problem, point: Array, *, start: Array, block: int, worker: str
) -> Program[Evaluation]:
    """Return a block's loss and gradient at `point`.

    They may overflow after too long a step, which the caller then takes back. If they are not
    finite at `start` either, no step is to blame, and a `FitError` names the worker.
    """
    evaluation: Evaluation = yield OnBlock(
        block, BlockEvaluation(problem, EvaluationSpec(point, order=1))
    )
    if not _is_finite(evaluation.value, evaluation.gradient):
        at_start = yield OnBlock(block, BlockEvaluation(problem, EvaluationSpec(start, order=1)))
        _check_start(at_start.value, at_start.gradient, worker)
    return evaluation


@dataclass(frozen=True, slots=True)
class StartingGradientsQuery(EncodedQuery[Collected[Statistics]]):
    """Query for each block's loss and gradient at the starting point, which must be finite."""

    request: Request

    what = "starting gradients"
    is_aggregate = True

    def evaluate(self, block: EncodedBlock) -> Collected[Statistics]:
        return Collected([self.request.evaluate(block)])

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Collected[Statistics]]:
        """Evaluate the blocks; raise a `FitError` that names the worker if a sum is not finite."""
        result = EncodedQuery.evaluate_shard(self, n_blocks, blocks, worker)
        for _, gradients in result.nodes:
            for sums in gradients:
                _check_start(sums.loss, sums.gradient, worker)
        return result


def _is_finite(loss: float, gradient: Array) -> bool:
    return bool(np.isfinite(loss) and np.isfinite(gradient).all())


def _check_start(loss: float, gradient: Array, worker: str) -> None:
    if not _is_finite(loss, gradient):
        raise FitError(
            f"the loss or gradient from worker {worker} is NaN or infinite even at the starting "
            "point: check this worker's memory and libraries. If the fit also fails without it, "
            "rescale X, y or sample_weight, because their sums overflow",
            worker=worker,
        )
