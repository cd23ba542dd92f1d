"""Executor wrappers that add a local subsample, working sets or preconditioning."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

from dask_dml._engine.data_summary import TARGET, DataSummary, EncodedBlock
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.loop import join_results
from dask_dml._engine.query import Block, Query
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics, sum_block
from dask_dml._engine.solvers.linear_sums.column_blocks import (
    HessianPhases,
    PhaseQuery,
    PreconditionedPhases,
    factor_hessian,
)
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.solvers.linear_sums.spec import Preconditioner, SumSpec
from dask_dml._engine.working_set import get_working_set
from dask_dml._math.loss.losses import Loss
from dask_dml._math.matrix.keyed import KeyedValues
from dask_dml._utils.typing import Array
from dask_dml.errors import PreconditionerLostError


@dataclass(frozen=True, slots=True)
class LocalSample:
    """A subsample of the rows that is held in this process."""

    fraction: float  # size of the subsample as a fraction of all rows
    # Runs queries on the subsample. Its rows are weighted so that sums over the subsample estimate
    # sums over all rows.
    executor: Executor


class SampledSums(Executor):
    """Evaluates requests for a subsample in this process, without involving the workers.

    This applies to a `Request` that asks for the same fraction of the rows as `sample` holds. All
    other queries are passed on to `inner`.
    """

    def __init__(self, inner: Executor, sample: LocalSample) -> None:
        super().__init__(inner)
        self._sample = sample

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        """Answer a request for the subsample in this process, and pass on any other query."""
        if not isinstance(query, Request) or query.share != self._sample.fraction:
            return self.inner.run_round(query, round)
        on_whole_sample = replace(query, share=1.0)
        return replace(self._sample.executor.run_round(on_whole_sample), passes=query.share)


@dataclass(frozen=True, eq=False)
class WorkingSetRequest(Query[tuple[int, float, KeyedValues]]):
    """Returns the number of rows, the loss, and the gradient for the columns of each block."""

    loss: Loss
    theta: Array
    center: KeyedValues
    share: float = 1.0

    reads = frozenset({"kept"})
    label = "gradient"
    is_aggregate = True

    def __call__(self, block: Block) -> tuple[int, float, KeyedValues]:
        own = get_working_set(block)
        assert own is not None
        terms = own.list_terms(self.theta.shape[1])
        theta = self.theta.take(terms, axis=1)
        spec = SumSpec(self.loss, theta, self.center.take(own.keys), order=1, share=self.share)
        sums = sum_block(spec, EncodedBlock(own.X, *block.kept[TARGET]))
        return sums.n_rows, sums.loss, KeyedValues(terms, sums.gradient)


class WorkingSetSums(Executor):
    """Has each block compute its gradient for only its own columns; see `WorkingSet`.

    Centering would give every column a gradient in every block, so it is done here. Only columns
    without any zero are left to the blocks, since their means may dwarf their spread.
    """

    def __init__(self, inner: Executor, summary: DataSummary) -> None:
        super().__init__(inner)
        self._full_columns = np.flatnonzero((summary.lower > 0.0) | (summary.upper < 0.0))

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not isinstance(query, Request) or query.order != 1:
            return self.inner.run_round(query, round)
        block_center = KeyedValues(self._full_columns, query.center[self._full_columns])
        center = query.center.copy()
        center[self._full_columns] = 0.0
        n_columns = len(center)
        is_centered = center.any()  # Then the intercept follows the columns.
        theta = query.theta
        if is_centered:
            theta = theta.copy()
            theta[:, n_columns] -= (theta[:, :n_columns] * center).sum(axis=1)

        request = WorkingSetRequest(query.loss, theta, block_center, query.share)
        result = self.inner.run_round(request, round)
        n_rows, loss, keyed_gradient = result.total
        gradient = keyed_gradient.to_array(theta.shape[1])
        if is_centered:
            gradient[:, :n_columns] -= gradient[:, [n_columns]] * center
        statistics: Any = Statistics(n_rows, loss, gradient, gram=None)
        return replace(result, total=statistics)


class PreconditionedSums(Executor):
    """Computes preconditioned gradients when the columns are split across workers.

    The Hessian of each column block is factorized on the worker that holds it, and never leaves
    that worker. If the worker is lost, the Hessian is recomputed.
    """

    def __init__(self, inner: Executor) -> None:
        super().__init__(inner)
        self._edges = inner.source.columns.edges
        self._parts = getattr(inner, "parts", None)  # only distributed executors have this
        self._digest = ""  # identifies the current preconditioner
        self._intercept_hessian = np.empty(0)
        # The Cholesky factor of each column block's Hessian, in local fits only.
        self._factors: tuple[Array, ...] = ()

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        """Run the query, first factorizing the Hessians if it needs a new or lost preconditioner.

        The result also accounts for the rounds that computed those Hessians. Once the retries are
        used up, the query is run even without its factors, and raises `PreconditionerLostError`.
        """
        if not isinstance(query, Request) or query.preconditioner is None:
            return self.inner.run_round(query, round)
        preconditioner = query.preconditioner
        hessian_rounds = []
        max_hessian_rounds = 1
        if self._parts is not None:  # On a cluster, factors can be lost with their workers.
            max_hessian_rounds += self.inner.policy.retries  # type: ignore[attr-defined]
        while True:
            if not self._has_factors(preconditioner.digest):
                hessian_rounds.append(self._compute_factors(query, preconditioner, round))
                is_lost_again = not self._has_factors(preconditioner.digest)
                if is_lost_again and len(hessian_rounds) < max_hessian_rounds:
                    continue
            try:
                gradient_round = self.inner.run_round(self._with_factors(query), round)
                return join_results([*hessian_rounds, gradient_round])
            except PreconditionerLostError:
                if len(hessian_rounds) >= max_hessian_rounds:
                    raise

    def _with_factors(self, query: Request) -> Query[Any]:
        phases = PreconditionedPhases(
            request=query,
            edges=self._edges,
            n_rows=sum(self.source.row_chunks),
            intercept_hessian=self._intercept_hessian,
            factors=self._factors,
        )
        return PhaseQuery(phases)

    def _has_factors(self, digest: str) -> bool:
        is_available = self._parts is None or self._parts.has_values(digest)
        return self._digest == digest and is_available

    def _compute_factors(
        self, request: Request, preconditioner: Preconditioner, round: int
    ) -> RoundResult[Any]:
        """Compute and factorize the Hessian of every column block.

        A local fit keeps the factors here. On a cluster, they are computed and kept on the workers.
        """
        phases = HessianPhases(request, self._edges)
        query = PhaseQuery(phases, keeps_parts=True, label="preconditioner")
        result = self.inner.run_round(query, round)
        factorizers = [
            partial(
                factor_hessian,
                multiplier=preconditioner.multiplier,
                strength=preconditioner.strength[start:stop],
            )
            for start, stop in pairwise(self._edges)
        ]
        self._digest = preconditioner.digest
        self._intercept_hessian = result.total.intercept_hessian
        if self._parts is None:
            pairs = zip(factorizers, result.total.grams, strict=True)
            self._factors = tuple(factorize(gram) for factorize, gram in pairs)
        else:
            self._parts.reduce_parts(preconditioner.digest, factorizers)
        return result
