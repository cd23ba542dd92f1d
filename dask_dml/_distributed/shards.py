"""What a worker does with a shard, which is the group of blocks in one task or RPC."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from distributed import get_worker

from dask_dml._distributed.threads import count_free_threads, map_on_threads, stop_if_abandoned
from dask_dml._engine.held_chunks import BlockRequest, collect_open_states, get_store, stream_blocks
from dask_dml._engine.query import A, Query, ShardResult, StaleBlockError
from dask_dml._engine.sums import TreeSum


class ShardInputs(NamedTuple):
    """All that a worker needs besides the query. Futures in it arrive as their results."""

    n_blocks: int  # of the whole dataset
    by_thread: Sequence[Mapping[int, BlockRequest]]


def evaluate_on_threads(query: Query[A], inputs: ShardInputs) -> ShardResult[A]:
    """Evaluate a query on a shard, and add up the answers as far as `TreeSum` allows."""
    address = get_worker().address
    if query.takes_open_states and (result := _evaluate_open_states(query, inputs)):
        return result
    total: TreeSum[A] = TreeSum(inputs.n_blocks)

    def evaluate(requests: Mapping[int, BlockRequest]) -> ShardResult[A]:
        label = None if query.is_collective else query.label
        with stream_blocks(requests, query.reads, label, stop_if_abandoned) as blocks:
            result = query.evaluate_shard(inputs.n_blocks, blocks, address)
            if query.is_kept_on_worker:  # The result is then the state of a chain.
                return result
            total.update(result.nodes)
        return replace(result, nodes=[])

    results = map_on_threads(evaluate, inputs.by_thread)
    if query.is_kept_on_worker:
        return results[0]
    return ShardResult(
        nodes=total.nodes,
        busy_s=sum(result.busy_s for result in results),
        worker=address,
        blas=max(result.blas for result in results),
        cache_report=get_store(inputs.by_thread[0]).report,
    )


def _evaluate_open_states(query: Query[A], inputs: ShardInputs) -> ShardResult[A] | None:
    """Evaluate all blocks in one call, whose kernel uses the free threads, if they are open."""
    requests = {number: request for part in inputs.by_thread for number, request in part.items()}
    opened = collect_open_states(requests, count_free_threads())
    if opened is None:
        return None
    stop_if_abandoned()
    with stream_blocks(requests, query.reads, query.label, stop_if_abandoned, opened) as blocks:
        result = query.evaluate_shard(inputs.n_blocks, blocks, get_worker().address)
    busy_s = result.busy_s * len(inputs.by_thread)  # as if each of these threads had reported
    return replace(result, busy_s=busy_s, cache_report=get_store(requests).report)


def evaluate_as_task(query: Query[A], inputs: ShardInputs) -> ShardResult[A] | None:
    """Evaluate a shard. Returns None if it has to be repeated in full; see `StaleBlockError`."""
    try:
        return evaluate_on_threads(query, inputs)
    except StaleBlockError:
        return None
