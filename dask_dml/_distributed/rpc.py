"""Evaluation of short rounds by remote procedure call (RPC) instead of Dask tasks.

Dask takes milliseconds to schedule a task and collect its result, which dominates a short round. An
RPC reaches all workers with a single request, which is broadcast along a tree: the driver sends it
to a few workers, and each of them evaluates its own shards, forwards the request to a few more
workers and sums the results. No process talks to more than a few workers, however large the
cluster, and `TreeSum` makes the sum independent of the shape of the tree. The messages travel over
Dask's own connections, so they are encrypted if the cluster uses TLS.

RPCs are best effort: any shard that an RPC fails to evaluate falls back to a task. If a worker does
not reply in time, the shards of all workers below it in the tree fall back to tasks too.
"""

from __future__ import annotations

import asyncio
import logging
import math
import pickle
import time
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

from distributed import Client, Status, Worker

from dask_dml._compat.distributed import (
    Serialize,
    call_handler,
    connection_pool,
    dumps,
    in_loop,
    is_connected,
    loads,
    task_pool,
)
from dask_dml._compat.stdlib import wait
from dask_dml._distributed.tasks import FAN_OUT, FAN_OUT_BULKY, Shard, split_branches
from dask_dml._engine.audit.receipts import ReceiptRequest, evaluate_with_receipts
from dask_dml._engine.query import Block, Query, ShardResult, cut_block
from dask_dml._engine.sums import TreeSum, count_bytes
from dask_dml._partitions.block_source import RowRange
from dask_dml._partitions.parties.access import granting_access
from dask_dml._partitions.parties.sealed import unseal

logger = logging.getLogger(__name__)

# Rounds that compute for longer run as tasks, which appear in the dashboard and can be cancelled.
MAX_ROUND_S = 0.5
# Rounds with a larger request also run as tasks, because a worker then fetches it only once.
_MAX_REQUEST_BYTES = 1024 * 1024
# A result of at least this size is sent without copying its arrays.
_LARGE_BYTES = 64 * 1024
# After an incomplete RPC, rounds run as tasks for this many seconds.
_BACKOFF_S = 1.0
# Seconds to wait for the workers to remove the handler at the end of a fit.
_CLOSE_S = 0.5
# Seconds added to the timeout for each level of the tree. A worker then waits longer than the
# workers below it, and can still pass on the results that they did deliver.
STEP_S = 0.1


class RoundRequest(NamedTuple):
    """A request to evaluate the shards of one round. Dask delivers it as a plain tuple."""

    query: bytes  # pickled query
    n_blocks: int  # total number of blocks in the dataset
    limit_s: float  # timeout for each worker
    is_bulky: bool  # whether the results are large
    # The workers to which the recipient must forward the request, directly or indirectly, each with
    # its pickled `Shards`. They are ordered by block number, because the results of adjacent blocks
    # can be added up before they are sent; see `TreeSum`.
    subtree: Mapping[str, bytes]
    shards: bytes = b""  # the recipient's own pickled `Shards`
    receipt_request: tuple[Any, ...] | None = None  # a `ReceiptRequest`


@dataclass(frozen=True)
class RPCResult:
    """The combined result of an RPC from a worker and the workers below it."""

    nodes: Sequence[Any]  # partial sums, as nodes of a `TreeSum`
    # (worker, shard number, compute time, BLAS library) for each shard included in the sum.
    done: Sequence[tuple[str, int, float, str]]
    undone: Sequence[tuple[str, str]]  # (worker, reason) for each failure
    receipts: Sequence[tuple[Any, ...]] = ()  # as plain tuples, whose pickles are shorter

    @classmethod
    def failed(cls, worker: str, reason: str) -> RPCResult:
        """Return the result of a worker that has evaluated nothing."""
        return cls(nodes=[], done=[], undone=[(worker, reason)])

    def pack(self) -> object:
        """Return the result in the form in which a handler sends it."""
        # Pickling is faster for small arrays, but it copies them, so large arrays bypass it.
        is_small = count_bytes([value for _, value in self.nodes]) < _LARGE_BYTES
        return dumps(self) if is_small else Serialize(self)


# -- in the driver --------------------------------------------------------------------------------


class RPCClient:
    """Sends the RPCs of one fit, whose dataset has ``n_blocks`` blocks.

    ``host`` is the worker on which the driver runs, or "" if it runs in the client.
    """

    def __init__(self, client: Client, run_id: str, n_blocks: int, host: str = "") -> None:
        self._client = client
        self._run_id = run_id
        self._n_blocks = n_blocks
        self._host = host
        self._backoff_until_s = 0.0
        # The latest shards and block locations, and each worker's part of them in pickled form.
        self._shards: Sequence[Shard] = ()
        self._keys: Sequence[BlockKeys] = ()
        self._pickled_by_worker: dict[str, bytes] = {}

    def is_suitable(self, query_nbytes: int, busy_s: float) -> bool:
        """Whether a round can use an RPC, given its request's size and its usual compute time."""
        is_short = busy_s <= MAX_ROUND_S and query_nbytes <= _MAX_REQUEST_BYTES
        return is_short and time.monotonic() >= self._backoff_until_s

    def call(
        self,
        query: Query[Any],
        is_bulky: bool,
        limit_s: float,
        shards: Sequence[Shard],
        keys: Sequence[BlockKeys],
        receipt_request: ReceiptRequest | None,
    ) -> RPCResult:
        """Evaluate a query on the shards of every worker, with a timeout of ``limit_s`` seconds.

        ``keys`` gives the location of each block in its worker's memory.
        """
        shards_by_worker = self._pickle_shards(shards, keys)
        request = RoundRequest(
            query=dumps(query),
            n_blocks=self._n_blocks,
            limit_s=limit_s,
            is_bulky=is_bulky,
            subtree=shards_by_worker,
            receipt_request=receipt_request,
        )
        result = self._broadcast(request)
        if len(result.done) < len(shards):
            logger.info("run %s: an RPC was incomplete: %s", self._run_id, list(result.undone))
            self._backoff_until_s = time.monotonic() + _BACKOFF_S
        return result

    def _broadcast(self, request: RoundRequest) -> RPCResult:
        """Send a request down the tree of workers, and wait for the sum of their results."""
        # The driver talks to the first worker of each branch, and `_pickle_shards` lists its host
        # first. With a single branch, that machine gets each sum once, as the root of the tree.
        n_branches = 1 if self._host in request.subtree else None
        pool = connection_pool(self._client)
        future = in_loop(self._client, forward_rpc(pool, request, n_branches))
        try:
            return merge_rpc_results(future.result(), self._n_blocks)
        finally:
            future.cancel()  # ends the request after Ctrl-C

    def close(self) -> None:
        """Undo `serve_rpcs` on all workers, without waiting for any that are unresponsive."""
        run_id = self._run_id

        # This is a local function, so that it is pickled by value for workers without the package.
        def stop_serving(dask_worker: Worker) -> None:
            # `serve_rpcs` keeps the IDs of the runs that it serves on the handler itself.
            runs = getattr(dask_worker.handlers.get("dml_call"), "runs", set[str]())
            if runs == {run_id}:  # No other run needs the handler.
                del dask_worker.handlers["dml_call"]
            runs.discard(run_id)

        async def tell_workers() -> None:
            with suppress(OSError, RuntimeError):  # raised if the cluster is closing
                async with asyncio.timeout(_CLOSE_S):
                    await self._client.run(stop_serving, on_error="ignore")

        if is_connected(self._client):
            wait([in_loop(self._client, tell_workers())], 2 * _CLOSE_S)

    def _pickle_shards(
        self, shards: Sequence[Shard], keys: Sequence[BlockKeys]
    ) -> Mapping[str, bytes]:
        """Return each worker's pickled `Shards`, with the driver's own worker first."""
        if shards is self._shards and keys is self._keys:
            return self._pickled_by_worker
        by_worker: dict[str, list[tuple[int, list[BlockKeys]]]] = {self._host: []}
        for number, (worker, blocks) in enumerate(shards):
            block_keys = [keys[block] for block in blocks]
            by_worker.setdefault(worker, []).append((number, block_keys))
        self._pickled_by_worker = {
            worker: pickle.dumps(assigned) for worker, assigned in by_worker.items() if assigned
        }
        self._shards = shards
        self._keys = keys
        return self._pickled_by_worker


async def forward_rpc(
    pool: Callable[[str], Any], request: RoundRequest, fan_out: int | None = None
) -> list[RPCResult]:
    """Send a request to the first worker of each branch of its subtree, and return the results.

    ``fan_out`` overrides the number of branches at this level only. A worker that does not reply
    gives a failed result, not an exception.
    """
    child_fan_out = FAN_OUT_BULKY if request.is_bulky else FAN_OUT

    async def forward(branch: Sequence[tuple[str, bytes]]) -> RPCResult:
        (worker, shards), *descendants = branch
        # The timeout grows with the depth of the branch, so that a worker outwaits those below it.
        n_levels = 1 + math.log(len(branch), child_fan_out)
        limit_s = request.limit_s + STEP_S * n_levels
        child_request = request._replace(subtree=dict(descendants), shards=shards)
        reply = await call_handler(pool, worker, "dml_call", limit_s, call=child_request)
        result = loads(reply) if isinstance(reply, bytes) else reply
        if isinstance(result, RPCResult):
            return result
        reason = "does not accept RPCs" if reply is None else repr(reply)
        return RPCResult.failed(worker, reason)

    branches = split_branches(list(request.subtree.items()), fan_out or child_fan_out)
    return list(await asyncio.gather(*map(forward, branches)))


def merge_rpc_results(results: Iterable[RPCResult], n_blocks: int) -> RPCResult:
    """Merge several results into one by adding their partial sums."""
    results = list(results)
    total: TreeSum[Any] = TreeSum(n_blocks)
    for result in results:
        total.update(result.nodes)
    return RPCResult(
        nodes=total.nodes,
        done=[shard for result in results for shard in result.done],
        undone=[failure for result in results for failure in result.undone],
        receipts=[receipt for result in results for receipt in result.receipts],
    )


# -- on the workers -------------------------------------------------------------------------------


class BlockKeys(NamedTuple):
    """The Dask keys and row range that locate a block in a worker's memory."""

    number: int
    # Dask keys of X, y, the sample weights and the values cached with the block (`Block.kept`), in
    # that order. A key is None if that value does not exist.
    parts: tuple[Hashable | None, ...]
    rows: RowRange  # the range of rows that the block occupies within these chunks

    def open(self, data: Mapping[Any, Any], reads: Collection[str]) -> Block:
        """Build the block from the worker's ``data``. Fields not named in ``reads`` are None."""

        def read(name: str, key: Hashable | None) -> Any:
            return unseal(data[key]) if key is not None and name in reads else None

        X, y, sample_weight, kept = map(read, ("X", "y", "sample_weight", "kept"), self.parts)
        return cut_block(self.number, X, y, sample_weight, self.rows, kept)


# The shards of one worker, as pairs of a shard number and the locations of its blocks.
Shards: TypeAlias = Sequence[tuple[int, Sequence[BlockKeys]]]


def serve_rpcs(worker: Worker, run_id: str) -> None:
    """Make a worker answer RPCs, until all runs that asked for it have called `RPCClient.close`."""

    async def dml_call(call: tuple[Any, ...]) -> object:
        return await handle_rpc(worker, RoundRequest(*call))

    handler = worker.handlers.setdefault("dml_call", dml_call)
    # The runs are recorded on the handler, where `RPCClient.close` finds them without an import.
    vars(handler).setdefault("runs", set()).add(run_id)


async def handle_rpc(worker: Worker, request: RoundRequest) -> object:
    """Evaluate this worker's shards, and add the results of the workers below it."""
    if not request.subtree:
        return (await evaluate_resident(worker, request)).pack()
    branch_results, local_result = await asyncio.gather(
        forward_rpc(worker.rpc, request), evaluate_resident(worker, request)
    )
    return merge_rpc_results([local_result, *branch_results], request.n_blocks).pack()


async def evaluate_resident(worker: Worker, request: RoundRequest) -> RPCResult:
    """Evaluate a worker's shards in its task threads, and sum those that succeed in time."""
    address = worker.address
    if worker.status != Status.running:
        return RPCResult.failed(address, f"is {worker.status.name}")
    shards: Shards = loads(request.shards)
    receipt_request = ReceiptRequest(*request.receipt_request) if request.receipt_request else None
    pool, n_threads = task_pool(worker)
    # Each batch produces its own partial sums, so large results get only one batch per thread.
    n_batches = min(n_threads, len(shards)) if request.is_bulky else len(shards)
    batches = [shards[first::n_batches] for first in range(n_batches)]

    def evaluate(batch: Shards) -> ShardResult[Any]:
        query: Query[Any] = loads(request.query)  # This may import modules, which takes a while.
        locations = [location for _, shard_locations in batch for location in shard_locations]
        with granting_access(worker):
            blocks = [location.open(worker.data, query.reads) for location in locations]
        return evaluate_with_receipts(query, request.n_blocks, blocks, address, receipt_request)

    loop = asyncio.get_running_loop()
    futures = [loop.run_in_executor(pool, evaluate, batch) for batch in batches]
    await asyncio.wait(futures, timeout=request.limit_s)
    results = [
        _collect_batch(future, batch, address)
        for future, batch in zip(futures, batches, strict=True)
    ]
    return results[0] if len(results) == 1 else merge_rpc_results(results, request.n_blocks)


def _collect_batch(
    future: asyncio.Future[ShardResult[Any]], batch: Shards, worker: str
) -> RPCResult:
    """Return the result of a batch whose time is up, or the reason why it has none."""
    # Cancelling also keeps a batch from starting if it is still queued.
    was_unfinished = future.cancel()
    error = TimeoutError() if was_unfinished else future.exception()
    if error is not None:
        return RPCResult.failed(worker, repr(error))
    result = future.result()
    shard_s = result.busy_s / len(batch)
    return RPCResult(
        nodes=result.nodes,
        done=[(worker, number, shard_s, result.blas) for number, _ in batch],
        undone=[],
        receipts=[tuple(receipt) for receipt in result.receipts],
    )
