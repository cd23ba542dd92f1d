"""What a worker does with a shard, which is the group of blocks in one task or RPC."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias

from distributed import get_worker

from dask_dml._distributed.streaming import StreamContext
from dask_dml._distributed.threads import map_on_threads, stop_if_abandoned
from dask_dml._engine.audit.receipts import ReceiptRequest, evaluate_with_receipts
from dask_dml._engine.block_stream import BlockStream
from dask_dml._engine.compile_ahead import has_compiler_thread
from dask_dml._engine.query import A, Query, ShardResult, StaleBlockError, Step, cut_block
from dask_dml._engine.sums import TreeSum
from dask_dml._partitions.block_source import BlockLoader
from dask_dml._partitions.cache.fit_cache import get_problem
from dask_dml._utils.resources import release_arrow_memory

# A block in memory, as the arguments of `cut_block` after its number.
BlockParts: TypeAlias = tuple[Any, ...]
# The `Block.kept` of several blocks, by their numbers.
KeptValues: TypeAlias = Mapping[int, Mapping[str, object]]


class ShardInputs(NamedTuple):
    """All that a worker needs besides the query. Futures in it arrive as their results."""

    n_blocks: int  # of the whole dataset
    by_thread: Sequence[Mapping[int, BlockParts | BlockLoader]]
    steps: Mapping[int, Sequence[Step]]  # for each block that has a loader, to run after it
    stream: StreamContext


def evaluate_on_threads(
    query: Query[A], inputs: ShardInputs, receipt_request: ReceiptRequest | None
) -> ShardResult[A]:
    """Evaluate a query on a shard, and add up the answers as far as `TreeSum` allows."""
    address = get_worker().address
    stream = inputs.stream
    states = stream.open_states()
    was_compiling = has_compiler_thread()
    total: TreeSum[A] = TreeSum(inputs.n_blocks)

    def evaluate(given: Mapping[int, BlockParts | BlockLoader]) -> ShardResult[A]:
        sources = {
            number: cut_block(number, *source) if isinstance(source, tuple) else source
            for number, source in given.items()
        }
        blocks = BlockStream(
            sources,
            inputs.steps,
            states,
            n_ahead=stream.n_ahead,
            request_room=stream.request_room,
            before_block=stop_if_abandoned,
        )
        result = evaluate_with_receipts(query, inputs.n_blocks, blocks, address, receipt_request)
        if query.is_kept_on_worker:  # The result is the state of a chain, and not a `ShardResult`.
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
        cache_problem=get_problem(stream.get_store),
        receipts=[receipt for result in results for receipt in result.receipts],
        was_compiling=was_compiling,
    )


def evaluate_as_task(
    query: Query[A], inputs: ShardInputs, receipt_request: ReceiptRequest | None
) -> ShardResult[A] | None:
    """Evaluate a shard. Returns None if it has to be repeated in full; see `StaleBlockError`."""
    try:
        result = evaluate_on_threads(query, inputs, receipt_request)
    except StaleBlockError:
        return None
    may_have_read_files = inputs.stream.get_store is not None or bool(inputs.steps)
    if may_have_read_files:
        release_arrow_memory()
    return result


def apply_step(by_thread: Sequence[Mapping[int, tuple[Step, BlockParts]]]) -> KeptValues:
    """Return the cached values of a shard's blocks after one more step."""

    def apply(given: Mapping[int, tuple[Step, BlockParts]]) -> KeptValues:
        return {
            number: cut_block(number, *parts).after([step]).kept
            for number, (step, parts) in given.items()
        }

    results = map_on_threads(apply, by_thread)
    return {number: kept for result in results for number, kept in result.items()}


def select_kept(kept: KeptValues, blocks: Sequence[int]) -> KeptValues:
    """Return the cached values of some blocks."""
    return {block: kept[block] for block in blocks}
