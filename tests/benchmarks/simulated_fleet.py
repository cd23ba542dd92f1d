"""Measures the driver's own time for a round of a large fleet; run by run.py.

The executor's bookkeeping, its RPC and the tree of calls from worker to worker are real. The
scheduler is left out, and the workers are servers in one other process that have their sums ready,
so that there can be a thousand. Times are processor times, which other programs do not change.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import pickle
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import dask
import numpy as np
from distributed.core import ConnectionPool, Server
from distributed.utils import LoopRunner
from figures import Figure, Part

from dask_dml._data.blocks.block_source import ArraySource
from dask_dml._distributed import context
from dask_dml._distributed import executor as execution
from dask_dml._distributed.block_table import BlockData
from dask_dml._distributed.link import ClientLink
from dask_dml._distributed.rpc import (
    RoundRequest,
    RPCResult,
    forward_rpc,
    merge_rpc_results,
)
from dask_dml._distributed.timings import RoundTimings
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._faults.policy import FaultPolicy, Restriction
from dask_dml._math.loss.losses import LogisticLoss

N_WORKERS = 1_000
N_BLOCKS = 10_000
N_ROUNDS = 10
N_COLUMNS = 28
PATIENT = {"distributed.comm.timeouts.connect": "600s"}


def run_workers(addresses: Any) -> None:
    """Serve calls as workers do, until the process is ended."""
    sums = Statistics(8, 1.0, np.ones((1, N_COLUMNS + 1)), None)

    async def start() -> Server:
        async def call(call: tuple[Any, ...]) -> Any:
            called = RoundRequest(*call)
            blocks = pickle.loads(called.inputs)  # noqa: S301 - from the driver
            nodes = [((0, block), sums) for block in blocks]
            own = RPCResult(nodes, [(server.address, 0.01, "", None)], [])
            below = await forward_rpc(server.rpc, called)
            return merge_rpc_results([own, *below], called.n_blocks).pack()

        server = Server({"dml_call": call})
        await server.listen("tcp://127.0.0.1:0")
        return server

    async def serve() -> None:
        servers = [await start() for _ in range(N_WORKERS)]
        addresses.put([server.address for server in servers])
        await asyncio.Event().wait()

    with dask.config.set(PATIENT):
        asyncio.run(serve())


def open_executor(workers: list[str], stack: ExitStack) -> execution.ClusterExecutor:
    """Return an executor whose blocks are on the given workers, without a scheduler."""
    runner = LoopRunner()
    runner.start()
    stack.callback(runner.stop)

    async def open_pool() -> ConnectionPool:
        return await ConnectionPool(limit=2 * N_WORKERS)

    client = SimpleNamespace(loop=runner.loop, rpc=runner.run_sync(open_pool), status="running")
    stack.callback(runner.run_sync, client.rpc.close)
    threads = dict.fromkeys(workers, 1)
    registry = SimpleNamespace(
        threads=threads,
        paused=frozenset(),
        restriction=Restriction(),
        newcomers={},
        modules=set(),
        contributors=set(),
        close=lambda: None,
        faulty=(),
        bandwidth=1e9,
        refresh=lambda max_age_s: dict(threads),
        workers_of=lambda _: workers,
        memory_limits=lambda: dict.fromkeys(workers, 2**35),
    )
    # The padding stands for the keys of the blocks.
    inputs = {
        worker: pickle.dumps(blocks.tolist()).ljust(100 * len(blocks))
        for worker, blocks in zip(workers, np.split(np.arange(N_BLOCKS), N_WORKERS), strict=True)
    }

    class PlacedBlocks(execution.BlockTable):
        def load(self) -> None:
            for block in range(N_BLOCKS):
                self.placed[block] = workers[block * N_WORKERS // N_BLOCKS]
                self.data[block] = BlockData(held=None)

    class PackedInputs(execution.Dispatcher):
        def pack_for_rpc(self, *_: object) -> dict[str, bytes]:
            return inputs

    monitor = SimpleNamespace(
        unavailable=frozenset(),
        is_watching=True,
        take_reports=list,
    )
    stand_ins = {
        "WorkerRegistry": lambda *_, **__: registry,
        "BlockTable": PlacedBlocks,
        "Dispatcher": PackedInputs,
        "claim_cluster": lambda *_: nullcontext(),
        "straggler_limit_s": lambda *_: 600.0,
    }
    stack.enter_context(patch.multiple(execution, **stand_ins))
    stack.enter_context(patch.object(context, "shorten_batch_interval", nullcontext))
    stack.enter_context(patch.object(context, "measure_link", lambda *_: ClientLink(0.0)))
    stack.enter_context(
        patch.object(execution.Scope, "open_monitor", lambda *_: nullcontext(monitor))
    )
    names = tuple(map(str, range(N_COLUMNS)))
    rows = np.zeros((N_BLOCKS, N_COLUMNS)), np.zeros(N_BLOCKS), None
    source = ArraySource(*rows, names, (1,) * N_BLOCKS)
    return execution.ClusterExecutor(client, source, policy=FaultPolicy())


def time_rounds(workers: list[str]) -> list[float]:
    """Ask all workers again and again; return the driver's processor seconds for each round."""
    request = Request(LogisticLoss(), np.zeros((1, N_COLUMNS + 1)), np.zeros(N_COLUMNS), 1)
    times = []
    with ExitStack() as stack:
        executor = open_executor(workers, stack)
        # The first round of a kind would go by tasks.
        executor._timings[request.label] = RoundTimings(undisturbed_s=[0.01], busy_s=[0.01])
        for _ in range(N_ROUNDS + 1):
            start_s = time.process_time()
            result = executor.run_round(request)
            times.append(time.process_time() - start_s)
            assert len(result.busy_s) == N_WORKERS
    return times[1:]  # the first round opens the connections


def bench_rounds(scale: float) -> Part:
    """Rounds of a thousand workers, whatever the scale."""
    del scale
    spawn = multiprocessing.get_context("spawn")
    addresses = spawn.Queue()
    fleet = spawn.Process(target=run_workers, args=(addresses,), daemon=True)
    fleet.start()
    try:
        with dask.config.set(PATIENT):
            times = time_rounds(addresses.get(timeout=300))
    finally:
        fleet.terminate()
        fleet.join()
    detail = (
        "processor time, without fetching the list of workers once a second; "
        f"median of {N_ROUNDS} rounds of {1e3 * min(times):.1f} to {1e3 * max(times):.1f} ms"
    )
    what = (
        f"the driver's time for a round of {N_BLOCKS:,} blocks on {N_WORKERS:,} simulated workers"
    )
    return Part([Figure(what, 1e3 * statistics.median(times), "ms", 20.0, detail)])


BENCHES: dict[str, Callable[[float], Part]] = {"rounds": bench_rounds}
