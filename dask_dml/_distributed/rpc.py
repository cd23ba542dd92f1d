"""Evaluation of short rounds by remote procedure call (RPC) instead of Dask tasks.

Dask takes milliseconds to schedule a task and collect its result, which dominates a short round. An
RPC reaches all workers with a single request, which is broadcast along a tree: the scheduler
forwards it to a few workers, and each of them evaluates its own shards, forwards the request to a
few more workers and sums the results. No process talks to more than a few workers, however large
the cluster, and `TreeSum` makes the sum independent of the shape of the tree. Workers on the
driver's machine are contacted directly over blocking sockets, because the overhead of event loops
would also dominate a short round.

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
from concurrent.futures import CancelledError, Future, wait
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
from distributed import Client, Status, Worker

from dask_dml._asynchronous.transport.message import Message
from dask_dml._asynchronous.transport.sockets import TCPClient
from dask_dml._compat.distributed import (
    Serialize,
    call_handler,
    connection_pool,
    dumps,
    in_loop,
    loads,
    task_pool,
)
from dask_dml._data.block_source import RowRange
from dask_dml._distributed.shared_memory import Mailbox
from dask_dml._engine.query import Block, Query, ShardResult, TreeSum, count_bytes, cut_block
from dask_dml.errors import ClusterError

if TYPE_CHECKING:
    from dask_dml._distributed.faults.monitor_client import MonitorClient

logger = logging.getLogger(__name__)

# Rounds that take more seconds than this run as Dask tasks instead of RPCs, because tasks appear in
# the dashboard and can be cancelled.
MAX_ROUND_S = 0.5
# A round also runs as Dask tasks if its request or its result exceeds these sizes.
_MAX_REQUEST_BYTES = 64 * 1024
_MAX_RESULT_BYTES = 1024 * 1024
_SMALL_BYTES = 64 * 1024
# After an RPC fails to evaluate some shard, all rounds run as Dask tasks for this many seconds.
_BACKOFF_S = 1.0
# Seconds added to the timeout of an RPC to allow for the round trip to the workers.
_MARGIN_S = 1.0
# Number of workers to which each worker forwards an RPC. With 8, four hops reach 1,000 workers.
FAN_OUT = 8
# Seconds added to the timeout for each level of the broadcast tree. A worker then times out later
# than its children do, so it still has time to pass on their results.
STEP_S = 0.1


class RoundRequest(NamedTuple):
    """A request to evaluate the shards of one round. Dask delivers it as a plain tuple."""

    query: bytes  # pickled query
    n_blocks: int  # total number of blocks in the dataset
    limit_s: float  # timeout for each worker
    # The workers that the recipient must forward the request to, directly or indirectly, each with
    # its pickled `Shards`. They are ordered by block number, because results for adjacent blocks
    # can be added up along the way, which keeps the replies small.
    subtree: Mapping[str, bytes]
    shards: bytes = b""  # the pickled `Shards` that the recipient evaluates itself


class RPCResult(NamedTuple):
    """One worker's reply to an RPC, merged with the replies of the workers below it in the tree."""

    nodes: Any  # partial sums: a list of (`Node`, value) pairs, possibly serialised
    # (worker, shard number, compute time, BLAS library) for each shard included in the sum.
    done: Sequence[tuple[str, int, float, str]]
    undone: Sequence[tuple[str, str]]  # (worker, reason) for each failure

    @property
    def packed(self) -> RPCResult:
        """The result in serialised form for sending. `merge_rpc_results` accepts both forms."""
        # Pickling is faster for small arrays, but it copies them, so large arrays bypass it.
        is_small = count_bytes([value for _, value in self.nodes]) < _SMALL_BYTES
        return self._replace(nodes=dumps(self.nodes) if is_small else Serialize(self.nodes))

    def to_message(self) -> Message:
        """Convert the result to a `Message`, for sending over a direct connection."""
        buffers: list[Any] = []
        content = dumps(tuple(self), buffer_callback=buffers.append)
        arrays = {str(n): np.frombuffer(buffer, np.uint8) for n, buffer in enumerate(buffers)}
        return Message("answer", {"content": content}, arrays)

    @classmethod
    def from_message(cls, message: Message) -> RPCResult:
        """Rebuild a result from the output of `to_message`."""
        return cls(*loads(message.values["content"], buffers=message.arrays.values()))


class RPCClient:
    """Sends the RPCs of one fit from the driver. The dataset has ``n_blocks`` blocks."""

    def __init__(self, client: Client, monitor: MonitorClient, run_id: str, n_blocks: int) -> None:
        self._client = client
        self._monitor = monitor
        self._run_id = run_id
        self._n_blocks = n_blocks
        self._backoff_until_s = 0.0
        # For each worker on this machine: the connection, the worker's RPC address, and the shared
        # memory (`Mailbox`) through which the worker returns large results.
        self._connections: dict[str, tuple[TCPClient, str, Mailbox]] = {}

    def is_suitable(self, query_nbytes: int, result_nbytes: int, usual_s: float) -> bool:
        """Whether a round can use an RPC: it must be short and small, and all workers healthy.

        ``query_nbytes`` and ``result_nbytes`` are the sizes of the request and of its result.
        ``usual_s`` is the typical duration of this kind of round.
        """
        return (
            usual_s <= MAX_ROUND_S
            and query_nbytes <= _MAX_REQUEST_BYTES
            and result_nbytes <= _MAX_RESULT_BYTES
            and self._monitor.is_watching
            and not self._monitor.unavailable
            and time.monotonic() >= self._backoff_until_s
        )

    def call(
        self,
        query: Query[Any],
        limit_s: float,
        assignments: Sequence[tuple[str, tuple[int, ...]]],
        keys: Sequence[BlockKeys],
        is_direct: bool,
    ) -> RPCResult:
        """Evaluate a query on the shards of every worker, with a timeout of ``limit_s`` seconds.

        - ``assignments``: for each shard, its worker and the numbers of its blocks.
        - ``keys``: the location of each block in its worker's memory.
        - ``is_direct``: whether to contact the workers directly instead of through the scheduler.
        """
        shards: dict[str, list[tuple[int, list[BlockKeys]]]] = {}
        for number, (worker, blocks) in enumerate(assignments):
            shards.setdefault(worker, []).append((number, [keys[block] for block in blocks]))
        subtree = {worker: pickle.dumps(worker_shards) for worker, worker_shards in shards.items()}
        request = RoundRequest(dumps(query), self._n_blocks, limit_s, subtree)
        try:
            if is_direct:
                results = self._call_directly(request, query.is_bulky)
            else:
                results = self._monitor.ask("dml_call", limit_s + _MARGIN_S, call=request)
        except (ClusterError, OSError, CancelledError) as error:
            results = []
            logger.info("run %s: an RPC got no reply: %r", self._run_id, error)
        result = merge_rpc_results((RPCResult(*each) for each in results), self._n_blocks)
        if len(result.done) < len(assignments):
            logger.info("run %s: an RPC was incomplete: %s", self._run_id, list(result.undone))
            self._backoff_until_s = time.monotonic() + _BACKOFF_S
        return result

    def close(self) -> None:
        """Close all direct connections to workers."""
        for worker in [*self._connections]:
            self._disconnect(worker)

    def _call_directly(self, request: RoundRequest, is_bulky: bool) -> list[RPCResult]:
        """Send the request to the workers on this machine over blocking sockets."""
        deadline_s, waiting = time.monotonic() + request.limit_s + STEP_S, {}
        for worker in request.subtree.keys() - self._connections.keys():
            self._connections[worker] = self._connect(worker)
        for number, (worker, shards) in enumerate(request.subtree.items()):
            connection, address, mailbox = self._connections[worker]
            mailbox_address = mailbox.lend() if is_bulky else ""
            values = {
                "call": request._replace(subtree={}, shards=shards),
                "mailbox": mailbox_address,
                "share": (number, len(request.subtree)),
            }
            receive = connection.send(address, Message("call", values), _MARGIN_S)
            waiting[worker] = receive, mailbox if mailbox_address else None
        results = []
        for worker, (receive, lent_mailbox) in waiting.items():
            reply = receive(max(deadline_s - time.monotonic(), STEP_S))
            if reply is None:
                self._disconnect(worker)
                results.append(RPCResult([], [], [(worker, "did not answer in time")]))
            else:
                reply = reply if lent_mailbox is None else lent_mailbox.take(reply)
                results.append(RPCResult.from_message(reply))
        return results

    def _connect(self, worker: str) -> tuple[TCPClient, str, Mailbox]:
        request = call_handler(
            connection_pool(self._client), worker, "dml_open_transport", _MARGIN_S
        )
        reply = in_loop(self._client, request).result()
        if not isinstance(reply, tuple):
            raise ClusterError(f"{worker} did not open an RPC port: {reply!r}")
        address, key = reply
        return TCPClient(key), address, Mailbox()

    def _disconnect(self, worker: str) -> None:
        connection, *_ = self._connections.pop(worker)
        connection.close()


async def forward_rpc(pool: Callable[[str], Any], request: RoundRequest) -> list[RPCResult]:
    """Forward a request to the workers in its subtree and wait for their results."""

    async def forward(branch: Sequence[tuple[str, bytes]]) -> RPCResult:
        (worker, shards), *subtree = branch
        limit_s = request.limit_s + STEP_S * (1 + math.log(len(branch), FAN_OUT))
        child_request = request._replace(subtree=dict(subtree), shards=shards)
        reply = await call_handler(pool, worker, "dml_call", limit_s, call=child_request)
        if isinstance(reply, tuple):
            return RPCResult(*reply)
        reason = "does not accept RPCs" if reply is None else repr(reply)
        return RPCResult([], [], [(worker, reason)])

    workers = list(request.subtree.items())
    length = max(math.ceil(len(workers) / FAN_OUT), 1)
    branches = [workers[first : first + length] for first in range(0, len(workers), length)]
    return list(await asyncio.gather(*map(forward, branches)))


def merge_rpc_results(results: Iterable[RPCResult], n_blocks: int) -> RPCResult:
    """Merge several results into one by adding their partial sums."""
    results = list(results)
    total: TreeSum[Any] = TreeSum(n_blocks)
    for result in results:
        nodes = result.nodes
        if isinstance(nodes, Serialize):  # results from within this process are still wrapped
            nodes = nodes.data
        total.update(loads(nodes) if isinstance(nodes, bytes) else nodes)
    return RPCResult(
        total.nodes,
        [shard for result in results for shard in result.done],
        [reason for result in results for reason in result.undone],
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
        named = zip(("X", "y", "sample_weight", "kept"), self.parts, strict=True)
        X, y, sample_weight, kept = (
            None if key is None or name not in reads else data[key] for name, key in named
        )
        return cut_block(self.number, X, y, sample_weight, self.rows, kept)


# The shards of one worker, as pairs of a shard number and the locations of its blocks.
Shards: TypeAlias = Sequence[tuple[int, Sequence[BlockKeys]]]


class ResidentShards:
    """Evaluates a worker's shards in response to an RPC, using the worker's task thread pool."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def evaluate(self, request: RoundRequest, n_inline: int = 0) -> RPCResult:
        """Evaluate this worker's shards. Shards that fail or time out are left out of the sum.

        The shards are split into batches, and the calling thread runs ``n_inline`` of them itself.
        That avoids the latency of waking another thread, but these batches cannot time out.
        """
        if self._worker.status != Status.running:
            return RPCResult([], [], [(self._worker.address, f"is {self._worker.status.name}")])
        query, shards = loads(request.query), loads(request.shards)
        pool, n_threads = task_pool(self._worker)
        # Every batch allocates its own result. If results are large, we save memory by making one
        # batch per thread instead of one per shard.
        n_batches = min(n_threads if query.is_bulky else len(shards), len(shards))
        batches = [shards[first::n_batches] for first in range(n_batches)]
        work = partial(self._evaluate_shards, request.n_blocks, query)
        started = {pool.submit(work, batch): batch for batch in batches[n_inline:]}
        started |= {_run_inline(work, batch): batch for batch in batches[:n_inline]}
        wait(started, request.limit_s)
        return self._collect(request.n_blocks, started)

    def _evaluate_shards(
        self, n_blocks: int, query: Query[Any], shards: Shards
    ) -> ShardResult[Any]:
        data = self._worker.data
        blocks = [each.open(data, query.reads) for _, keys in shards for each in keys]
        return query.evaluate_shard(n_blocks, blocks, self._worker.address)

    def _collect(
        self, n_blocks: int, started: Mapping[Future[ShardResult[Any]], Shards]
    ) -> RPCResult:
        """Sum the results of the finished batches, and cancel batches that have not started."""
        address, total = self._worker.address, TreeSum[Any](n_blocks)
        done, undone = list[tuple[str, int, float, str]](), list[tuple[str, str]]()
        for future, shards in started.items():
            if future.cancel() or not future.done():
                undone.append((address, repr(TimeoutError())))
            elif error := future.exception():
                undone.append((address, repr(error)))
            else:
                result = future.result()
                total.update(result.nodes)
                busy_s = result.busy_s / len(shards)
                done += [(address, number, busy_s, result.blas) for number, _ in shards]
        return RPCResult(total.nodes, done, undone)


def _run_inline(
    work: Callable[[Shards], ShardResult[Any]], batch: Shards
) -> Future[ShardResult[Any]]:
    """Run ``work`` in the calling thread and return a future, as `Executor.submit` does."""
    future = Future[ShardResult[Any]]()
    try:
        future.set_result(work(batch))
    except Exception as error:  # noqa: BLE001 - the future carries it to the caller
        future.set_exception(error)
    return future
