"""Executors around another one: for samples, preconditioners, and wrong workers."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

from dask_dml._engine.fault_events import DISAGREE, FaultEvent
from dask_dml._engine.loop import join_results
from dask_dml._engine.query import Executor, Query, RoundResult
from dask_dml._loss.losses import SquaredLoss
from dask_dml._utils.typing import Array
from dask_dml.errors import DaskDMLError, FitError, PreconditionerLostError
from dask_dml.linear_model._objective.column_blocks import (
    HessianPhases,
    PhaseQuery,
    PreconditionedPhases,
    factor_hessian,
)
from dask_dml.linear_model._objective.problem import Problem, WidthProblem
from dask_dml.linear_model._objective.queries import SumsOfBlocks, add_trimmed, find_disagreeing
from dask_dml.linear_model._objective.request import Preconditioner, Request
from dask_dml.linear_model._solvers.minimize import Comparison

_SHOWN = 8  # at most this many blocks of a worker are named


@dataclass(frozen=True, slots=True)
class KeptSample:
    """A sample of the rows in this process."""

    share: float  # size of the sample over the number of rows
    executor: Executor  # answers for the sample, with weights that scale its sums to all rows


class SampledSums(Executor):
    """Has a sample of the rows in this process, for queries of that share."""

    def __init__(self, inner: Executor, sample: KeptSample) -> None:
        super().__init__(inner)
        self._sample = sample

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not isinstance(query, Request) or query.share != self._sample.share:
            return self.inner.ask(query, round)
        whole = replace(query, share=1.0)
        return replace(self._sample.executor.ask(whole), passes=query.share)


class PreconditionedSums(Executor):
    """Answers requests for preconditioned gradients, if columns lie in several places.

    Each part factorises the Hessian of its own columns, which never leaves its worker. If the
    worker is lost, the Hessian is formed again.
    """

    def __init__(self, inner: Executor) -> None:
        super().__init__(inner)
        self._edges = inner.source.columns.edges
        self._parts = getattr(inner, "parts", None)  # on a cluster
        # Name of the preconditioner, and the factors of each part if this process has them.
        self._name, self._curvature = "", np.empty(0)
        self._factors: tuple[Array, ...] = ()

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not isinstance(query, Request) or query.preconditioner is None:
            return self.inner.ask(query, round)
        own, results = query.preconditioner, []
        n_tries = 1 + (0 if self._parts is None else self.inner.policy.retries)  # type: ignore[attr-defined]
        while True:
            if not self._has_factors(own.digest):
                results.append(self._form(query, own, round))
                if not self._has_factors(own.digest) and len(results) < n_tries:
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
        is_there = self._parts is None or self._parts.has_values(name)
        return self._name == name and is_there

    def _form(self, request: Request, own: Preconditioner, round: int) -> RoundResult[Any]:
        """Form the Hessians of all parts, and factorise them."""
        phases = HessianPhases(request, self._edges)
        query = PhaseQuery(phases, keeps_parts=True, label="preconditioner")
        formed = self.inner.ask(query, round)
        factorise = [
            partial(factor_hessian, multiplier=own.multiplier, strength=own.strength[slice(*part)])
            for part in pairwise(self._edges)
        ]
        self._name, self._curvature = own.digest, formed.total.curvature
        if self._parts is None:
            pairs = zip(factorise, formed.total.grams, strict=True)
            self._factors = tuple(one(gram) for one, gram in pairs)
        else:
            self._parts.reduce_parts(own.digest, factorise)
        return formed


class WorkerComparison(Executor):
    """Answers a `Comparison`, with the evidence against each worker that was not named before.

    An event names each worker whose gradients disagree with most others. Needs whole rows.
    """

    def __init__(self, inner: Executor, problem: Problem, run_id: str) -> None:
        super().__init__(inner)
        # This makes the entries of a gradient comparable. They have a last one for the width of the
        # loss, if that is estimated.
        self._scale = np.append(problem.scale, np.ones(int(isinstance(problem, WidthProblem))))
        self._run_id = run_id
        self._named: set[str] = set()

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not isinstance(query, Comparison):
            return self.inner.ask(query, round)
        result = self._estimate(query.request, round)
        found = [fault.evidence for fault in result.faults if fault.kind == DISAGREE]
        return replace(result, total=found)

    def _estimate(self, request: Request, round: int) -> RoundResult[Any]:
        """Estimate sums by trimmed means over blocks, and report blocks that disagree."""
        found: RoundResult[Any] = self.inner.ask(SumsOfBlocks(request), round)
        sums = found.total
        disagreeing = find_disagreeing(sums, self._scale)
        by_worker: dict[str, list[int]] = {}
        for block in disagreeing.tolist():
            by_worker.setdefault(sums.workers[block], []).append(block)
        new = [
            self._report(worker, blocks)
            for worker, blocks in by_worker.items()
            if worker not in self._named
        ]
        self._named |= by_worker.keys()
        total = add_trimmed(sums, disagreeing, self._scale)
        return replace(found, total=total, faults=(*found.faults, *new))

    def _report(self, worker: str, blocks: Sequence[int]) -> FaultEvent:
        shown = ", ".join(map(str, blocks[:_SHOWN])) + (", ..." if len(blocks) > _SHOWN else "")
        evidence = f"gradients from {worker} (blocks {shown}) disagree with those of most blocks"
        action = "trimmed means leave them out"
        event = FaultEvent(time.time(), DISAGREE, worker, evidence, action, run=self._run_id)
        self.publish(event)
        return event


class TrimmedMean(WorkerComparison):
    """Answers every `Request` by trimmed means over blocks."""

    def ask(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if isinstance(query, Request):
            return self._estimate(query, round)
        return super().ask(query, round)


class NotFiniteError(Exception):
    """The numbers of a fit overflow, by the data or by a faulty worker."""


@contextmanager
def blaming_workers(
    executor: Executor, n_columns: int, otherwise: type[DaskDMLError]
) -> Iterator[None]:
    """Turn a `NotFiniteError` into an error that names faulty workers, or else into another one."""
    try:
        yield
    except NotFiniteError as error:
        check_workers(executor, n_columns)
        raise otherwise(str(error)) from None


def check_workers(executor: Executor, n_columns: int) -> None:
    """Raise a `FitError` that names the workers whose numbers are not finite, if there are any."""
    at_zero = Request(SquaredLoss(), np.zeros((1, n_columns + 1)), np.zeros(n_columns), 1)
    if faulty := executor.ask(SumsOfBlocks(at_zero)).total.spoilt_workers:
        raise FitError(
            f"gradients from {', '.join(faulty)} are not finite, not even where all coefficients "
            "are 0: look at these workers and their memory"
        )
