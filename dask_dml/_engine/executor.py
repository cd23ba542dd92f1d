"""The interface of executors, which run queries and steps on all blocks.

`LocalExecutor` does so in this process, and `ClusterExecutor` on a Dask cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from dask_dml._data.blocks.block_source import Source
from dask_dml._engine.query import A, Block, Query, Step
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._utils.objects import join_reprs
from dask_dml.errors import IncompatibleError

S = TypeVar("S")
T_co = TypeVar("T_co", covariant=True)


@dataclass(frozen=True, slots=True)
class RoundResult(Generic[T_co]):
    """The total of a query over all blocks, and what it cost to compute."""

    total: T_co
    seconds: float  # wall time
    busy_s: dict[str, float]  # compute time of each worker
    nbytes: int  # bytes sent between processes; 0 for a local fit
    faults: tuple[FaultEvent, ...] = ()  # fault events during this round
    passes: float = 1.0  # passes over the full data
    placement: Mapping[int, str] | None = None  # maps block to worker; None for a local fit


class Executor:
    """Runs queries on all blocks of a source. Always call `close`, even after an error.

    This base class delegates every method to an ``inner`` executor, so a subclass that wraps
    another executor only needs to override the methods that it changes.
    """

    source: Source
    slow_link = ""  # describes the network path to the workers if it is slow or closed

    def __init__(self, inner: Executor) -> None:
        self.inner = inner
        self.source = inner.source

    def run_round(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        """Evaluate a query on every block and sum the results.

        ``round`` is the round number for error messages, or -1 outside the training loop.
        """
        return self.inner.run_round(query, round)

    def follow(self, query: Query[A], poll: Callable[[], None]) -> RoundResult[A]:
        """Evaluate a long query like `run_round`, and call ``poll`` in this thread while waiting.

        An exception in ``poll`` or in a shard ends the wait, but not the shards that are running.
        """
        return self.inner.follow(query, poll)

    def has_new_workers(self) -> bool:
        """Whether workers have joined that are ready to be given blocks after the current round."""
        return self.inner.has_new_workers()

    def derive(self, step: Step) -> None:
        """Run a step on every block and cache its result with the block."""
        self.inner.derive(step)

    def chain(self, function: Callable[[S, Block], S], state: S) -> S:
        """Run ``state = function(state, block)`` on each block in order, and return the last state.

        The function receives a copy of the state, so it may modify it in place.
        """
        return self.inner.chain(function, state)

    def open_network(self, transport: str) -> AbstractContextManager[Any]:
        """Open the network for asynchronous training; see `_distributed.topologies.runner`.

        The context manager yields a `NetworkHandle`, or None for a local fit.
        """
        return self.inner.open_network(transport)

    def publish(self, event: FaultEvent) -> None:
        """Log a fault event that the driver detected, and publish it on the cluster."""
        self.inner.publish(event)

    def finish_run(self) -> tuple[str, tuple[FaultEvent, ...]]:
        """Return what was computed twice to check the workers, and the events since the last round.

        Raises `MiscalculationError` if one of the last answers proves wrong.
        """
        return self.inner.finish_run()

    def close(self) -> None:
        """Release blocks, threads and futures."""
        self.inner.close()


def check_aggregate(query: Query[A], source: Source) -> None:
    """Raise an `IncompatibleError` if the data is federated and the query could reveal its rows."""
    if source.columns.is_owned and not query.is_aggregate:
        parties = join_reprs(filter(None, source.columns.all_parties))
        raise IncompatibleError(
            f"the data of {parties} must stay with their parties, and the query "
            f"{query.class_name} ({query.what}) is not declared an aggregate: choose a method "
            "that needs only sums over rows. If this is your own query, and its result holds no "
            "rows and no value for each row, set is_aggregate = True in its class"
        )


class PrecomputedSums(Executor):
    """An executor that saves a pass over the data by reusing sums from the `DataSummary`.

    If the query of round 0 is an instance of ``kind``, the executor returns ``known`` as its total
    without evaluating it. All other queries go to ``inner``.
    """

    def __init__(
        self, inner: Executor, kind: type, known: object, summary: RoundResult[object]
    ) -> None:
        super().__init__(inner)
        self._kind = kind
        self._known = RoundResult(
            total=known, seconds=summary.seconds, busy_s=summary.busy_s, nbytes=0, passes=0.0
        )

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        is_known = round == 0 and isinstance(query, self._kind)
        return self._known if is_known else self.inner.run_round(query, round)


@dataclass(frozen=True, slots=True)
class ChainQuery(Query[Any]):
    """Passes a state through the blocks of one shard, one after another; see `Executor.chain`."""

    function: Callable[[Any, Block], Any]
    state: Any  # state before the shard's first block; on a cluster it may be a future

    is_collective = True  # each block depends on the previous one, so none can be retried alone
    is_kept_on_worker = True

    def evaluate_shard(self, n_blocks: int, blocks: Iterable[Block], worker: str) -> Any:
        # Work on a copy: the worker keeps the input state, and a retry needs it unmodified.
        state = deepcopy(self.state)
        for block in blocks:
            state = self.function(state, block)
        return state
