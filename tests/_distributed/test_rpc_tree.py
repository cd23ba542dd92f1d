"""Calls down a tree of simulated workers."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dask_dml._distributed import rpc as calls
from dask_dml._distributed.rpc import (
    STEP_S,
    RoundRequest,
    RPCResult,
    forward_rpc,
    merge_rpc_results,
)
from dask_dml._engine.sums import TreeSum


class Fleet:
    """Workers with one block each, of which some are dead."""

    def __init__(self, values, dead=()):
        self.values = values
        self.dead = set(dead)
        self.below = {}  # the workers below each one that was asked

    def __call__(self, worker):
        return SimpleNamespace(dml_call=partial(self.take, worker))

    async def take(self, worker, call):
        called = RoundRequest(*call)
        assert called.inputs == worker.encode()
        self.below[worker] = set(called.subtree)
        if worker in self.dead:
            raise OSError(f"{worker} is gone")
        block = int(worker)
        own = RPCResult([((0, block), self.values[block])], [(worker, 0.0, "", "")], [])
        below = await forward_rpc(self, called)
        return merge_rpc_results([own, *below], called.n_blocks).pack()

    def answer(self, fan_out):
        n_blocks = len(self.values)
        below = {str(block): b"%d" % block for block in range(n_blocks)}
        call = RoundRequest(b"", n_blocks, 1.0, False, below)
        with mock.patch.object(calls, "FAN_OUT", fan_out):
            answers = asyncio.run(forward_rpc(self, call))
        assert len(answers) <= fan_out
        return merge_rpc_results(answers, n_blocks)


floats = st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=40)


@given(floats, st.integers(2, 9))
def test_the_sum_is_identical_for_every_tree(values, fan_out):
    expected = TreeSum(len(values))
    expected.update(((0, block), value) for block, value in enumerate(values))
    fleet = Fleet(values)
    answer = fleet.answer(fan_out)
    assert answer.nodes == expected.nodes
    assert sorted(fleet.below, key=int) == [str(block) for block in range(len(values))]
    assert sorted(int(worker) for worker, *_ in answer.done) == list(range(len(values)))
    assert list(answer.undone) == []


@given(floats, st.integers(2, 9), st.data())
def test_a_dead_worker_is_missing_with_all_below_it_and_no_others(values, fan_out, data):
    workers = [str(block) for block in range(len(values))]
    dead = data.draw(st.sets(st.sampled_from(workers)))
    fleet = Fleet(values, dead)
    answer = fleet.answer(fan_out)
    lost = dead.union(*(fleet.below.get(worker, ()) for worker in dead))
    done = [worker for worker, *_ in answer.done]
    assert sorted(done, key=int) == [worker for worker in workers if worker not in lost]
    assert {worker for worker, _ in answer.undone} <= dead
    expected = TreeSum(len(values))
    expected.update(((0, int(worker)), values[int(worker)]) for worker in done)
    assert answer.nodes == expected.nodes


async def refuse(**message):
    return None  # as a worker does that has no such handler


async def fail(**message):
    raise ZeroDivisionError("in the handler")


async def hang(**message):
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("handler", "reason"),
    [(refuse, "does not accept RPCs"), (fail, "ZeroDivisionError"), (hang, "TimeoutError")],
)
def test_the_reason_is_told_if_a_worker_does_nothing(handler, reason):
    call = RoundRequest(b"", 1, -STEP_S, False, {"0": b""})
    (answer,) = asyncio.run(forward_rpc(lambda _: SimpleNamespace(dml_call=handler), call))
    assert answer.done == []
    ((worker, found),) = answer.undone
    assert worker == "0"
    assert reason in found
