"""Calls to one simulated worker."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest
from dask.task_spec import TaskRef
from distributed import Status
from distributed.protocol.pickle import dumps

from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._distributed.rpc import RoundRequest, evaluate_own_blocks
from dask_dml._distributed.shards import ShardInputs
from dask_dml._distributed.tasks import keep_value
from dask_dml._engine.data_summary import EncodeTarget
from dask_dml._engine.held_chunks import BlockRequest, ChunkSpec, HeldChunk
from dask_dml._engine.query import Query
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.sums import TreeSum
from dask_dml._math.loss.losses import LogisticLoss
from dask_dml._utils.packing import pack_call

N_BLOCKS = 4
REQUEST = Request(LogisticLoss(), np.full((1, 4), 0.25), np.zeros(3), 2)


class Stuck(Query):
    """A query that goes on until a test releases it."""

    released = threading.Event()
    begun = []  # noqa: RUF012

    def __call__(self, block):
        self.begun.append(block.number)
        self.released.wait()
        return 1.0


@pytest.fixture
def worker():
    rng = np.random.default_rng(0)
    data = {}
    for block in range(N_BLOCKS):
        data["X", block] = rng.normal(size=(10, 3))
        data["y", block] = rng.integers(0, 2, size=10)
    with ThreadPoolExecutor(2) as pool, closing(FitCache(None, is_shared=False)) as cache:
        data["held"] = HeldChunk(ChunkSpec(cache.open(), name="", fields=()), load=None)
        yield SimpleNamespace(
            address="tcp://here",
            id="here",
            memory_manager=SimpleNamespace(memory_limit=None),
            status=Status.running,
            data=data,
            executors={"default": pool},
            state=SimpleNamespace(nthreads=2),
            active_threads={},
            active_threads_lock=threading.Lock(),
        )


def call(shares, query=None, limit_s=60.0):
    def request(block):
        given = {name: TaskRef((name, block)) for name in ("X", "y")}
        return BlockRequest(TaskRef("held"), given=given, steps=[EncodeTarget(np.arange(2))])

    inputs = ShardInputs(N_BLOCKS, [{block: request(block) for block in share} for share in shares])
    _, _, packed, references = pack_call(keep_value, [inputs], TaskRef)
    message = dumps((packed, [reference.key for reference in references]))
    return RoundRequest(dumps(query or REQUEST), N_BLOCKS, limit_s, False, {}, message)


def expected(data, *blocks):
    total = TreeSum(N_BLOCKS)
    for block in blocks:
        total.add(
            (0, block),
            block_statistics(REQUEST, data["X", block], data["y", block], None),
        )
    return total.nodes


THREE_BLOCKS = [[0, 1], [2]]


def answered(worker, *arguments, **options):
    """Return the answer to a call."""
    return asyncio.run(evaluate_own_blocks(worker, call(*arguments, **options)))


def assert_nodes(answer, nodes):
    found = answer.nodes
    assert [node for node, _ in found] == [node for node, _ in nodes]
    for (_, one), (_, other) in zip(found, nodes, strict=True):
        assert one.loss == other.loss
        np.testing.assert_array_equal(one.gradient, other.gradient)
        np.testing.assert_array_equal(one.gram, other.gram)


def test_an_rpc_evaluates_its_shards(worker):
    answer = answered(worker, THREE_BLOCKS)
    assert_nodes(answer, expected(worker.data, 0, 1, 2))
    assert [at for at, *_ in answer.done] == ["tcp://here"]
    assert answer.undone == []


def test_a_shard_whose_blocks_are_missing_is_left_undone(worker):
    del worker.data["y", 2]
    answer = answered(worker, THREE_BLOCKS)
    assert answer.nodes == answer.done == []
    assert "('y', 2)" in answer.undone[0][1]


def test_a_full_worker_leaves_persisted_chunks_to_tasks(worker, fill_memory):
    fill_memory()
    answer = answered(worker, THREE_BLOCKS)
    assert answer.done == []
    assert "do not fit in memory together" in answer.undone[0][1]


def test_a_worker_that_is_paused_does_nothing(worker):
    worker.status = Status.paused
    answer = answered(worker, THREE_BLOCKS)
    assert answer.done == []
    assert answer.undone == [("tcp://here", "is paused")]


def test_shards_that_time_out_are_left_undone(worker):
    shards = [[0, 1], [2], [3]]
    answer = answered(worker, shards, query=Stuck(), limit_s=0.2)
    Stuck.released.set()
    assert answer.done == []
    assert answer.undone == [("tcp://here", "TimeoutError()")]
    worker.executors["default"].shutdown()
    # There are two threads, and each stops after its current block.
    assert sorted(Stuck.begun) == [0, 2]
