"""Evaluation of short rounds by remote procedure call (RPC) instead of Dask tasks.

Dask takes milliseconds to schedule a task and collect its result, which dominates a short round. An
RPC reaches all workers with a single request, which is broadcast along a tree: the driver sends it
to a few workers, and each of them evaluates its own shards, forwards the request to a few more
workers and sums the results. No process talks to more than a few workers, however large the
cluster, and `TreeSum` makes the sum independent of the shape of the tree. The messages travel over
Dask's own connections, so they are encrypted if the cluster uses TLS.

RPCs are best effort: the shards of a worker that fails to answer fall back to tasks. If it does
not reply in time, the shards of all workers below it in the tree fall back to tasks too.
"""

from __future__ import annotations

import asyncio
import logging
import math
import pickle
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from threading import Event
from typing import Any, NamedTuple

from dask.typing import Key
from distributed import Client, Future, Status, Worker

from dask_dml._data.blocks.cache.store import CacheReport
from dask_dml._data.memory.buffer_manager import get_buffer_manager
from dask_dml._distributed.shards import ShardInputs, evaluate_on_threads
from dask_dml._distributed.tasks import FAN_OUT, FAN_OUT_BULKY, keep_value, split_branches
from dask_dml._distributed.threads import call_like_task
from dask_dml._engine.held_chunks import HeldChunk
from dask_dml._engine.query import Query, ShardResult
from dask_dml._engine.sums import TreeSum, count_bytes
from dask_dml._faults.python_versions import tell_workers
from dask_dml._utils.compat.distributed import (
    Serialize,
    call_handler,
    connection_pool,
    dumps,
    in_loop,
    is_connected,
    loads,
    read_result,
    refresh_handlers,
    task_pool,
)
from dask_dml._utils.compat.stdlib import wait
from dask_dml._utils.packing import call_packed, pack_call, unpickle

logger = logging.getLogger(__name__)

# Rounds that compute for longer run as tasks, which appear in the dashboard and can be cancelled.
MAX_ROUND_S = 0.5
# Rounds with a larger request also run as tasks, because a worker then fetches it only once.
MAX_REQUEST_BYTES = 1024 * 1024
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
    # its packed inputs. They are ordered by block number, because the results of adjacent blocks
    # can be added up before they are sent; see `TreeSum`.
    subtree: Mapping[str, bytes]
    inputs: bytes = b""  # the recipient's own; see `pack_inputs`


@dataclass(frozen=True)
class RPCResult:
    """The combined result of an RPC from a worker and the workers below it."""

    nodes: Sequence[Any]  # partial sums, as nodes of a `TreeSum`
    # (worker, compute time, BLAS library, cache report) for each worker included in the sum.
    done: Sequence[tuple[str, float, str, CacheReport | None]]
    undone: Sequence[tuple[str, str]]  # (worker, reason) for each failure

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


def pack_inputs(inputs: ShardInputs) -> bytes:
    """Pickle a worker's inputs as for a task, along with the keys of the results that they need."""
    _, _, packed, futures = pack_call(keep_value, [inputs], Future)
    return pickle.dumps((packed, [future.key for future in futures]))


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

    def is_suitable(self, query_nbytes: int, busy_s: float) -> bool:
        """Whether a round can use an RPC, given its request's size and its usual compute time."""
        is_short = busy_s <= MAX_ROUND_S and query_nbytes <= MAX_REQUEST_BYTES
        return is_short and time.monotonic() >= self._backoff_until_s

    def call(
        self,
        query: Query[Any],
        is_bulky: bool,
        limit_s: float,
        inputs: Mapping[str, bytes],
        is_confidential: bool = False,
    ) -> RPCResult:
        """Evaluate a query on the shards of every worker, with a timeout of ``limit_s`` seconds.

        ``inputs`` has the result of `pack_inputs` for each worker. With ``is_confidential``, each
        worker answers the driver itself.
        """
        request = RoundRequest(
            query=dumps(query),
            n_blocks=self._n_blocks,
            limit_s=limit_s,
            is_bulky=is_bulky,
            subtree=inputs,
        )
        # The driver talks to the first worker of each branch, and `pack_for_rpc` lists its host
        # first. With a single branch, that machine gets each sum once, as the root of the tree.
        n_branches = 1 if self._host in inputs else None
        result = self._broadcast(request, len(inputs) if is_confidential else n_branches)
        if len(result.done) < len(inputs):
            logger.info("run %s: an RPC was incomplete: %s", self._run_id, list(result.undone))
            self._backoff_until_s = time.monotonic() + _BACKOFF_S
        return result

    def _broadcast(self, request: RoundRequest, n_branches: int | None) -> RPCResult:
        """Send a request down the tree of workers, and wait for the sum of their results."""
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
                getattr(dask_worker, "_get_handler_cache", {}).clear()  # as `refresh_handlers`
            runs.discard(run_id)

        if is_connected(self._client):
            request = tell_workers(self._client, stop_serving, _CLOSE_S)
            wait([in_loop(self._client, request)], 2 * _CLOSE_S)


async def forward_rpc(
    pool: Callable[[str], Any], request: RoundRequest, fan_out: int | None = None
) -> list[RPCResult]:
    """Send a request to the first worker of each branch of its subtree, and return the results.

    ``fan_out`` overrides the number of branches at this level only. A worker that does not reply
    gives a failed result, not an exception.
    """
    child_fan_out = FAN_OUT_BULKY if request.is_bulky else FAN_OUT

    async def forward(branch: Sequence[tuple[str, bytes]]) -> RPCResult:
        (worker, inputs), *descendants = branch
        # The timeout grows with the depth of the branch, so that a worker outwaits those below it.
        n_levels = 1 + math.log(len(branch), child_fan_out)
        limit_s = request.limit_s + STEP_S * n_levels
        child_request = request._replace(subtree=dict(descendants), inputs=inputs)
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
        done=[worker for result in results for worker in result.done],
        undone=[failure for result in results for failure in result.undone],
    )


# -- on the workers -------------------------------------------------------------------------------


def serve_rpcs(worker: Worker, run_id: str) -> None:
    """Make a worker answer RPCs, until all runs that asked for it have called `RPCClient.close`."""

    async def dml_call(call: tuple[Any, ...]) -> object:
        return await handle_rpc(worker, RoundRequest(*call))

    handler = worker.handlers.setdefault("dml_call", dml_call)
    refresh_handlers(worker)
    # The runs are recorded on the handler, where `RPCClient.close` finds them without an import.
    vars(handler).setdefault("runs", set()).add(run_id)


async def handle_rpc(worker: Worker, request: RoundRequest) -> object:
    """Evaluate this worker's shards, and add the results of the workers below it."""
    if not request.subtree:
        return (await evaluate_own_blocks(worker, request)).pack()
    branch_results, local_result = await asyncio.gather(
        forward_rpc(worker.rpc, request), evaluate_own_blocks(worker, request)
    )
    return merge_rpc_results([local_result, *branch_results], request.n_blocks).pack()


def _get_input(worker: Worker, key: Key) -> object:
    value = read_result(worker, key)
    if not isinstance(value, HeldChunk) and get_buffer_manager(worker).is_full():
        # Dask has probably spilled some. Unlike an RPC, tasks need only a few at a time.
        raise MemoryError("the persisted chunks do not fit in memory together")
    return value


async def evaluate_own_blocks(worker: Worker, request: RoundRequest) -> RPCResult:
    """Evaluate a worker's blocks in its task threads, or say why that did not succeed in time."""
    address = worker.address
    if worker.status != Status.running:
        return RPCResult.failed(address, f"is {worker.status.name}")

    def evaluate() -> ShardResult[Any]:
        query: Query[Any] = unpickle(request.query)  # This may import modules, which is slow.
        packed, keys = loads(request.inputs)
        values = [_get_input(worker, key) for key in keys]
        return evaluate_on_threads(query, call_packed(packed, values))

    pool, _ = task_pool(worker)
    abandoned = Event()
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(request.limit_s):
            result = await loop.run_in_executor(pool, call_like_task, worker, abandoned, evaluate)
    except Exception as error:  # noqa: BLE001 - the task that repeats the work reports it
        return RPCResult.failed(address, repr(error))
    finally:
        abandoned.set()
    return RPCResult(
        nodes=result.nodes,
        done=[(address, result.busy_s, result.blas, result.cache_report)],
        undone=[],
    )
