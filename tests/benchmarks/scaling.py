"""Measures the scheduler's time for a round of a large fleet; run by run.py.

The scheduler's part of a call and the tree of calls from worker to worker are real. The workers are
servers in one other process that have their sums ready, so that there can be a thousand. Times are
processor times, which other programs on the machine do not change.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import statistics
import time
from collections.abc import Callable
from typing import Any

import dask
import numpy as np
from distributed.core import ConnectionPool, Server
from distributed.protocol.pickle import dumps
from figures import Figure, Part

from dask_dml._distributed.rpc import (
    FAN_OUT,
    RoundRequest,
    RPCResult,
    forward_rpc,
    merge_rpc_results,
)
from dask_dml._loss.losses import LogisticLoss
from dask_dml.linear_model._objective.block_sums import Statistics
from dask_dml.linear_model._objective.request import Request

N_WORKERS = 1_000
N_ROUNDS = 20
N_COLUMNS = 28
# A worker's shard with one block, as the call names it.
_SHARDS_BYTES = 300
PATIENT = {"distributed.comm.timeouts.connect": "600s"}


def run_workers(addresses: Any) -> None:
    """Serve calls as workers do, until the process is ended."""
    sums = Statistics(8, 1.0, np.ones((1, N_COLUMNS + 1)), None)

    async def start(number: int) -> Server:
        async def call(call: tuple[Any, ...]) -> RPCResult:
            called = RoundRequest(*call)
            own = RPCResult([((0, number), sums)], [(server.address, number, 0.0, "")], [])
            below = await forward_rpc(server.rpc, called)
            return (merge_rpc_results([own, *below], called.n_blocks) if below else own).packed

        server = Server({"dml_call": call})
        await server.listen("tcp://127.0.0.1:0")
        return server

    async def serve() -> None:
        servers = [await start(number) for number in range(N_WORKERS)]
        addresses.put([server.address for server in servers])
        await asyncio.Event().wait()

    with dask.config.set(PATIENT):
        asyncio.run(serve())


async def round_times(workers: list[str]) -> list[float]:
    """Call all workers again and again; the scheduler's processor seconds of each round."""
    pool = await ConnectionPool(limit=2 * N_WORKERS, deserialize=False)
    request = Request(LogisticLoss(), np.zeros((1, N_COLUMNS + 1)), np.zeros(N_COLUMNS), 1)
    shards = {worker: bytes(_SHARDS_BYTES) for worker in workers}
    call = RoundRequest(dumps(request), N_WORKERS, 600.0, shards)
    times = []
    for _ in range(N_ROUNDS + 1):
        start_s = time.process_time()
        answers = await forward_rpc(pool, call)
        times.append(time.process_time() - start_s)
        answer = merge_rpc_results(answers, N_WORKERS)
        assert len(answer.done) == N_WORKERS, answer.undone
    await pool.close()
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
            times = asyncio.run(round_times(addresses.get(timeout=300)))
    finally:
        fleet.terminate()
        fleet.join()
    detail = (
        f"processor time of the scheduler's part of a call, {FAN_OUT} workers called by each, "
        f"median of {N_ROUNDS} rounds of {1e3 * min(times):.1f} to {1e3 * max(times):.1f} ms"
    )
    what = f"scheduler time of a round, {N_WORKERS:,} workers"
    return Part([Figure(what, 1e3 * statistics.median(times), "ms", 15.0, detail)])


BENCHES: dict[str, Callable[[float], Part]] = {"rounds": bench_rounds}
