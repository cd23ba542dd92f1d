"""Executor wrappers that add a local subsample, preconditioning, or faulty-worker detection."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

from dask_dml._engine.loop import join_results
from dask_dml._engine.query import Executor, Query, RoundResult
from dask_dml._engine.solver import NotFiniteError
from dask_dml._loss.losses import SquaredLoss
from dask_dml._supervision.fault_events import DISAGREE, FaultEvent
from dask_dml._utils.typing import Array
from dask_dml.errors import DaskDMLError, FitError, PreconditionerLostError
from dask_dml.linear_model._objective.column_blocks import (
    HessianPhases,
    PhaseQuery,
    PreconditionedPhases,
    factor_hessian,
)
from dask_dml.linear_model._objective.problem import Problem, WidthProblem
from dask_dml.linear_model._objective.queries import (
    PerBlockQuery,
    add_trimmed,
    detect_disagreeing_blocks,
)
from dask_dml.linear_model._objective.request import Preconditioner, Request
from dask_dml.linear_model._solvers.minimize import Comparison

_MAX_LISTED_BLOCKS = 8  # a message lists at most this many blocks per worker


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

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not isinstance(query, Request) or query.share != self._sample.fraction:
            return self.inner.ask(query, round)
        whole = replace(query, share=1.0)
        return replace(self._sample.executor.ask(whole), passes=query.share)


class PreconditionedSums(Executor):
    """Computes preconditioned gradients when the columns are split across workers.

    The Hessian of each column block is factorised on the worker that holds it, and never leaves
    that worker. If the worker is lost, the Hessian is recomputed.
    """

    def __init__(self, inner: Executor) -> None:
        super().__init__(inner)
        self._edges = inner.source.columns.edges
        self._parts = getattr(inner, "parts", None)  # only distributed executors have this
        # - `_name` is the hash of the current preconditioner.
        # - `_curvature` is the loss's second derivative with respect to each intercept.
        # - `_factors` holds the Cholesky factor of each column block's Hessian, in local fits only.
        self._name, self._curvature = "", np.empty(0)
        self._factors: tuple[Array, ...] = ()

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not isinstance(query, Request) or query.preconditioner is None:
            return self.inner.ask(query, round)
        preconditioner, results = query.preconditioner, []
        n_tries = 1 + (0 if self._parts is None else self.inner.policy.retries)  # type: ignore[attr-defined]
        while True:
            if not self._has_factors(preconditioner.digest):
                results.append(self._compute_factors(query, preconditioner, round))
                if not self._has_factors(preconditioner.digest) and len(results) < n_tries:
                    continue
            phases = PreconditionedPhases(
                query,
                self._edges,
                sum(self.source.row_chunks),
                self._curvature,
                self._factors,
            )
            try:
                return join_results([*results, self.inner.ask(PhaseQuery(phases), round)])
            except PreconditionerLostError:
                if len(results) >= n_tries:
                    raise

    def _has_factors(self, name: str) -> bool:
        is_available = self._parts is None or self._parts.has_values(name)
        return self._name == name and is_available

    def _compute_factors(
        self, request: Request, preconditioner: Preconditioner, round: int
    ) -> RoundResult[Any]:
        """Compute and factorise the Hessian of every column block."""
        phases = HessianPhases(request, self._edges)
        query = PhaseQuery(phases, keeps_parts=True, label="preconditioner")
        formed = self.inner.ask(query, round)
        factorise = [
            partial(
                factor_hessian,
                multiplier=preconditioner.multiplier,
                strength=preconditioner.strength[slice(*part)],
            )
            for part in pairwise(self._edges)
        ]
        self._name, self._curvature = preconditioner.digest, formed.total.intercept_hessian
        if self._parts is None:
            pairs = zip(factorise, formed.total.grams, strict=True)
            self._factors = tuple(one(gram) for one, gram in pairs)
        else:
            self._parts.reduce_parts(preconditioner.digest, factorise)
        return formed


class WorkerComparison(Executor):
    """Detects faulty workers by comparing the gradients of all blocks.

    A `Comparison` query returns one message for each worker whose gradients disagree with the
    majority, and publishes a fault event for it. Each worker is reported only once. The data must
    be partitioned by rows only.
    """

    def __init__(self, inner: Executor, problem: Problem, run_id: str) -> None:
        super().__init__(inner)
        # Dividing a gradient by this scale makes its entries comparable. A `WidthProblem` also fits
        # the scale of the Huber loss, so its gradients have one extra entry.
        self._scale = np.append(problem.scale, np.ones(int(isinstance(problem, WidthProblem))))
        self._run_id = run_id
        self._reported: set[str] = set()

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not isinstance(query, Comparison):
            return self.inner.ask(query, round)
        result = self._estimate(query.request, round)
        evidence = [fault.evidence for fault in result.faults if fault.kind == DISAGREE]
        return replace(result, total=evidence)

    def _estimate(self, request: Request, round: int) -> RoundResult[Any]:
        """Estimate the sums by trimmed means over blocks, and report the blocks that disagree."""
        result: RoundResult[Any] = self.inner.ask(PerBlockQuery(request), round)
        sums = result.total
        disagreeing = detect_disagreeing_blocks(sums, self._scale)
        by_worker: dict[str, list[int]] = {}
        for block in disagreeing.tolist():
            by_worker.setdefault(sums.workers[block], []).append(block)
        events = [
            self._report(worker, blocks)
            for worker, blocks in by_worker.items()
            if worker not in self._reported
        ]
        self._reported |= by_worker.keys()
        total = add_trimmed(sums, disagreeing, self._scale)
        return replace(result, total=total, faults=(*result.faults, *events))

    def _report(self, worker: str, blocks: Sequence[int]) -> FaultEvent:
        shown = ", ".join(map(str, blocks[:_MAX_LISTED_BLOCKS])) + (
            ", ..." if len(blocks) > _MAX_LISTED_BLOCKS else ""
        )
        evidence = f"gradients from {worker} (blocks {shown}) disagree with those of most blocks"
        action = "excluded them from the trimmed mean"
        event = FaultEvent(time.time(), DISAGREE, worker, evidence, action, run=self._run_id)
        self.publish(event)
        return event


class TrimmedMean(WorkerComparison):
    """Combines the blocks' results by a trimmed mean, not a sum, to tolerate faulty workers."""

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if isinstance(query, Request):
            return self._estimate(query, round)
        return super().ask(query, round)


@contextmanager
def blaming_workers(
    executor: Executor, n_columns: int, otherwise: type[DaskDMLError]
) -> Iterator[None]:
    """Convert a `NotFiniteError` into a `FitError` that names the faulty workers.

    If no worker is at fault, an error of type `otherwise` is raised with the original message.
    """
    try:
        yield
    except NotFiniteError as error:
        check_workers(executor, n_columns)
        raise otherwise(str(error)) from None


def check_workers(executor: Executor, n_columns: int) -> None:
    """Raise a `FitError` that names any workers that return non-finite gradients."""
    at_zero = Request(SquaredLoss(), np.zeros((1, n_columns + 1)), np.zeros(n_columns), 1)
    if faulty := executor.ask(PerBlockQuery(at_zero)).total.non_finite_workers:
        raise FitError(
            f"gradients from {', '.join(faulty)} are not finite, even when all coefficients "
            "are 0: check these workers and their memory"
        )
