"""Calls, by which all workers of a run answer a short query at once, without Dask tasks.

Dask needs milliseconds to schedule and collect a task, which is most of a short round. A call
reaches all workers in one message instead. The scheduler forwards it to a few workers. Each does
its own shards, forwards the call to a few others, and adds up the answers. So nobody talks to more
than a few workers, however large the cluster, and `TreeSum` keeps the bits of the sum independent
of the tree. Workers on this machine are called directly, on connections without event loops, which
would take most of a short round.

A call promises nothing: tasks do what it left undone. If a worker does not answer in time, these
are its shards and those of all workers below it.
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
from distributed.protocol.pickle import dumps, loads
from distributed.protocol.serialize import Serialize

from dask_dml._asynchronous.transport.message import Message
from dask_dml._asynchronous.transport.sockets import TCPCaller
from dask_dml._data.block_source import RowRange
from dask_dml._distributed.client import in_loop
from dask_dml._distributed.shared_memory import Mailbox
from dask_dml._engine.query import Block, Query, ShardResult, TreeSum, count_bytes, cut_block
from dask_dml.errors import ClusterError

if TYPE_CHECKING:
    from dask_dml._distributed.faults.monitor_client import MonitorClient

logger = logging.getLogger(__name__)

# Longer rounds go by tasks, which show in the dashboard and can be cancelled.
LONGEST_S = 0.5
# Larger requests and sums go by tasks, too.
_LARGEST_REQUEST_BYTES = 64 * 1024
_LARGEST_ANSWER_BYTES = 1024 * 1024
_SMALL_BYTES = 64 * 1024
# Seconds without calls after one that left something undone.
_REST_S = 1.0
# Margin added to the time limit of a call, in seconds, for the way to the workers and back.
_MARGIN_S = 1.0
# Number of workers that each worker forwards a call to: 8 reach a thousand workers in four steps.
FAN_OUT = 8
# Seconds added to the time limit for each step of the tree, so that late answers from below arrive.
STEP_S = 0.1


class RoundCall(NamedTuple):
    """A request to do the shards of one round; Dask delivers it as a plain tuple."""

    query: bytes  # pickled query
    n_blocks: int  # number of blocks in the whole sum
    limit_s: float  # time limit of each worker
    # Workers to forward the call to, directly or through others, with their shards: the number and
    # the `BlockKeys` of each, pickled. The workers are in the order of their blocks, since
    # neighbouring blocks add up to fewer nodes.
    below: Mapping[str, bytes]
    shards: bytes = b""  # those of the worker that gets the call


class Answer(NamedTuple):
    """The result of a call from a worker and all workers below it."""

    nodes: Any  # nodes of the sum: a list of `Node` and value, or that list as it is sent
    # Shards that are in the sum, with their computing time and BLAS library.
    done: Sequence[tuple[str, int, float, str]]
    undone: Sequence[tuple[str, str]]  # workers that left something undone

    @property
    def packed(self) -> Answer:
        """The answer as a worker sends it; `add_answers` takes both forms."""
        # Large arrays are sent as they are. Pickling copies them, and is faster for small ones.
        is_small = count_bytes([value for _, value in self.nodes]) < _SMALL_BYTES
        return self._replace(nodes=dumps(self.nodes) if is_small else Serialize(self.nodes))

    def to_message(self) -> Message:
        """Return the answer as it is sent without an event loop."""
        buffers: list[Any] = []
        content = dumps(tuple(self), buffer_callback=buffers.append)
        arrays = {str(n): np.frombuffer(buffer, np.uint8) for n, buffer in enumerate(buffers)}
        return Message("answer", {"content": content}, arrays)

    @classmethod
    def from_message(cls, message: Message) -> Answer:
        """Rebuild an answer from `to_message`."""
        return cls(*loads(message.values["content"], buffers=message.arrays.values()))


class Calls:
    """The calls of one run, whose sums have ``n_blocks`` blocks."""

    def __init__(self, client: Client, monitor: MonitorClient, run_id: str, n_blocks: int) -> None:
        self._client = client
        self._monitor = monitor
        self._run_id = run_id
        self._n_blocks = n_blocks
        self._rests_until_s = 0.0
        # Connections with workers on this machine, the address at which each takes calls, and the
        # mailbox for its answers.
        self._callers: dict[str, tuple[TCPCaller, str, Mailbox]] = {}

    def is_suitable(self, query_nbytes: int, answer_nbytes: int, usual_s: float) -> bool:
        """Whether a round may go by call: it is short and small, and all workers are well.

        The sizes are those of the request and of the sums. ``usual_s`` is the usual duration of
        such a round.
        """
        return (
            usual_s <= LONGEST_S
            and query_nbytes <= _LARGEST_REQUEST_BYTES
            and answer_nbytes <= _LARGEST_ANSWER_BYTES
            and self._monitor.is_watching
            and not self._monitor.unavailable
            and time.monotonic() >= self._rests_until_s
        )

    def call(
        self,
        query: Query[Any],
        limit_s: float,
        cut: Sequence[tuple[str, tuple[int, ...]]],
        keys: Sequence[BlockKeys],
        is_direct: bool,
    ) -> Answer:
        """Have each worker answer a query for its shards, within ``limit_s`` seconds.

        ``cut`` has the worker and the blocks of each shard, and ``keys`` the location of each
        block. A call that ``is_direct`` does not go by way of the scheduler.
        """
        shards: dict[str, list[tuple[int, list[BlockKeys]]]] = {}
        for number, (worker, blocks) in enumerate(cut):
            shards.setdefault(worker, []).append((number, [keys[block] for block in blocks]))
        below = {worker: pickle.dumps(theirs) for worker, theirs in shards.items()}
        call = RoundCall(dumps(query), self._n_blocks, limit_s, below)
        try:
            if is_direct:
                answers = self._call_directly(call, query.is_bulky)
            else:
                answers = self._monitor.ask("dml_call", limit_s + _MARGIN_S, call=call)
        except (ClusterError, OSError, CancelledError) as error:
            answers = []
            logger.info("run %s: a call was not answered: %r", self._run_id, error)
        answer = add_answers((Answer(*each) for each in answers), self._n_blocks)
        if len(answer.done) < len(cut):
            logger.info("run %s: left undone by a call: %s", self._run_id, list(answer.undone))
            self._rests_until_s = time.monotonic() + _REST_S
        return answer

    def close(self) -> None:
        """End the connections with workers."""
        for worker in [*self._callers]:
            self._disconnect(worker)

    def _call_directly(self, call: RoundCall, is_bulky: bool) -> list[Answer]:
        """Call workers on this machine, without event loops."""
        deadline_s, waiting = time.monotonic() + call.limit_s + STEP_S, {}
        for worker in call.below.keys() - self._callers.keys():
            self._callers[worker] = self._connect(worker)
        for number, (worker, shards) in enumerate(call.below.items()):
            caller, address, mailbox = self._callers[worker]
            mailbox_address = mailbox.lend() if is_bulky else ""
            own = {
                "call": call._replace(below={}, shards=shards),
                "mailbox": mailbox_address,
                "share": (number, len(call.below)),
            }
            receive = caller.send(address, Message("call", own), _MARGIN_S)
            waiting[worker] = receive, mailbox if mailbox_address else None
        answers = []
        for worker, (receive, lent_mailbox) in waiting.items():
            answer = receive(max(deadline_s - time.monotonic(), STEP_S))
            if answer is None:
                self._disconnect(worker)
                answers.append(Answer([], [], [(worker, "did not answer in time")]))
            else:
                answer = answer if lent_mailbox is None else lent_mailbox.take(answer)
                answers.append(Answer.from_message(answer))
        return answers

    def _connect(self, worker: str) -> tuple[TCPCaller, str, Mailbox]:
        asking = ask_server(self._client.rpc, worker, "dml_open_wire", _MARGIN_S)
        answer = in_loop(self._client, asking).result()
        if not isinstance(answer, tuple):
            raise ClusterError(f"{worker} opened no port for calls: {answer!r}")
        address, key = answer
        return TCPCaller(key), address, Mailbox()

    def _disconnect(self, worker: str) -> None:
        caller, *_ = self._callers.pop(worker)
        caller.close()


async def forward_call(pool: Callable[[str], Any], call: RoundCall) -> list[Answer]:
    """Forward a call to the workers below, and wait for their answers."""

    async def forward(branch: Sequence[tuple[str, bytes]]) -> Answer:
        (worker, shards), *below = branch
        limit_s = call.limit_s + STEP_S * (1 + math.log(len(branch), FAN_OUT))
        part = call._replace(below=dict(below), shards=shards)
        answer = await ask_server(pool, worker, "dml_call", limit_s, call=part)
        if isinstance(answer, tuple):
            return Answer(*answer)
        reason = "takes no calls" if answer is None else repr(answer)
        return Answer([], [], [(worker, reason)])

    workers = list(call.below.items())
    length = max(math.ceil(len(workers) / FAN_OUT), 1)
    branches = [workers[first : first + length] for first in range(0, len(workers), length)]
    return list(await asyncio.gather(*map(forward, branches)))


async def ask_server(
    pool: Callable[[str], Any], server: str, op: str, limit_s: float, /, **message: Any
) -> Any:
    """Call a handler of a worker or nanny; ``pool`` is the `rpc` of a scheduler or worker.

    Returns the answer; None if the server has no such handler; the exception if the handler raised
    one or did not answer in time.
    """
    try:
        async with asyncio.timeout(limit_s):
            return await getattr(pool(server), op)(**message)
    except Exception as error:  # noqa: BLE001 - the caller says what it means
        return error


def add_answers(answers: Iterable[Answer], n_blocks: int) -> Answer:
    """Add up the sums of several answers."""
    answers = list(answers)
    total: TreeSum[Any] = TreeSum(n_blocks)
    for answer in answers:
        nodes = answer.nodes
        if isinstance(nodes, Serialize):  # from a worker in this process
            nodes = nodes.data
        total.update(loads(nodes) if isinstance(nodes, bytes) else nodes)
    return Answer(
        total.nodes,
        [shard for answer in answers for shard in answer.done],
        [reason for answer in answers for reason in answer.undone],
    )


# -- on the workers -------------------------------------------------------------------------------


class BlockKeys(NamedTuple):
    """Location of a block in a worker's memory, where tasks have put it."""

    number: int
    # Keys of the chunks of X, y and weights, and of what the block keeps; None for none.
    parts: tuple[Hashable | None, ...]
    rows: RowRange  # rows of the chunks that form the block

    def open(self, data: Mapping[Any, Any], reads: Collection[str]) -> Block:
        """Return the block with the parts that are read."""
        named = zip(("X", "y", "sample_weight", "kept"), self.parts, strict=True)
        X, y, sample_weight, kept = (
            None if key is None or name not in reads else data[key] for name, key in named
        )
        return cut_block(self.number, X, y, sample_weight, self.rows, kept)


# Shards of a worker: the number of each, and the location of its blocks.
Shards: TypeAlias = Sequence[tuple[int, Sequence[BlockKeys]]]


class ResidentShards:
    """Does a worker's shards when a run calls, on the threads that run its tasks."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def do(self, call: RoundCall, n_here: int = 0) -> Answer:
        """Do this worker's shards, except those that fail or are not done in time.

        The present thread does ``n_here`` of the parts itself, which saves the time to wake another
        one, but may take longer than the call allows.
        """
        if self._worker.status != Status.running:
            return Answer([], [], [(self._worker.address, f"is {self._worker.status.name}")])
        query, shards = loads(call.query), loads(call.shards)
        # Large answers are added up by as few threads as there are, and not shard by shard.
        n_parts = min(self._worker.state.nthreads if query.is_bulky else len(shards), len(shards))
        parts = [shards[first::n_parts] for first in range(n_parts)]
        work = partial(self._do_shards, call.n_blocks, query)
        pool = self._worker.executors["default"]
        started = {pool.submit(work, part): part for part in parts[n_here:]}
        started |= {_do_now(work, part): part for part in parts[:n_here]}
        wait(started, call.limit_s)
        return self._collect(call.n_blocks, started)

    def _do_shards(self, n_blocks: int, query: Query[Any], shards: Shards) -> ShardResult[Any]:
        data = self._worker.data
        blocks = [each.open(data, query.reads) for _, keys in shards for each in keys]
        return query.answer_shard(n_blocks, blocks, self._worker.address)

    def _collect(self, n_blocks: int, started: Mapping[Future[ShardResult[Any]], Shards]) -> Answer:
        """Add up the answers that are there, and cancel parts that have not begun."""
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
        return Answer(total.nodes, done, undone)


def _do_now(work: Callable[[Shards], ShardResult[Any]], part: Shards) -> Future[ShardResult[Any]]:
    """Do some work in the present thread, like `Executor.submit`."""
    future = Future[ShardResult[Any]]()
    try:
        future.set_result(work(part))
    except Exception as error:  # noqa: BLE001 - it is the result
        future.set_exception(error)
    return future
