"""Counts what one fit costs each process of a cluster, and prints it as JSON (Linux only).

    python scaling_fit.py PROGRAM N_WORKERS N_THREADS ROWS_PER_THREAD

All figures are CPU seconds, tasks or bytes, so there may be far more workers than cores. The peers'
interpreter runs this file too, and lacks dask_dml.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import json
import logging
import multiprocessing
import signal
import subprocess
import sys
import tempfile
import time
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import dask
import dask.array as da
import numpy as np
from distributed import Client, Scheduler, Worker

N_COLUMNS = 40
N_ITERATIONS = 10
NO_HOUSEKEEPING = {
    "distributed.worker.profile.enabled": False,
    "distributed.admin.tick.interval": "500ms",
    "distributed.admin.system-monitor.interval": "5s",
}
# SIGPROF goes to a thread that is using a core. The handler counts whether it holds the GIL.
GIL_COUNTER = """
#include <signal.h>
int PyGILState_Check(void);
_Atomic long counts[2];
static void count(int number) { counts[PyGILState_Check()]++; }
void install(void) { signal(SIGPROF, count); }
"""


def ignore_wall_time() -> None:
    """Keep an overloaded machine from causing speculation, rebalancing and rounds by tasks."""
    from dask_dml._distributed import load_balancer, rpc
    from dask_dml._faults.recovery import retries

    rpc.MAX_ROUND_S = 1e3
    retries._STRAGGLER_S = 1e3
    load_balancer._SHARD_S = 1e3
    load_balancer.UNEVEN_S = 1e3


def make_model(program: str) -> Any:
    """Return a model. Ours have imported their modules, which the forked workers inherit."""
    if program == "lightgbm.dask":
        from lightgbm import DaskLGBMClassifier

        return DaskLGBMClassifier(n_estimators=N_ITERATIONS, verbose=-1)
    if program == "xgboost.dask":
        from xgboost.dask import DaskXGBClassifier

        return DaskXGBClassifier(
            n_estimators=N_ITERATIONS, max_leaves=31, max_depth=0, grow_policy="lossguide"
        )
    from dask_dml import Runtime, cluster, ensemble, linear_model

    ignore_wall_time()
    model = {
        "trees": ensemble.HistGradientBoostingClassifier(early_stopping=False),
        "logistic regression": linear_model.LogisticRegression(),
        "k-means": cluster.KMeans(16, n_init=1, random_state=0),
    }[program]
    model.set_params(max_iter=N_ITERATIONS).fit(*make_data(2, 1000))
    return model.set_params(runtime=Runtime(driver="client"))


def make_data(n_blocks: int, block_rows: int) -> tuple[da.Array, da.Array]:
    shape = n_blocks * block_rows, N_COLUMNS
    X = da.random.default_rng(0).standard_normal(shape, chunks=(block_rows, -1), dtype=np.float32)
    return X, X.map_blocks(make_labels, drop_axis=1, dtype=np.int8)


def make_labels(X: np.ndarray) -> np.ndarray:
    return (X.sum(axis=1) / 4 + X[:, 0] * X[:, 1] > 0).astype(np.int8)


def serve(kind: type, **options: object) -> None:
    async def run() -> None:
        async with kind(host="127.0.0.1", dashboard_address=":0", **options) as server:
            await server.finished()

    asyncio.run(run())


@contextmanager
def open_cluster(folder: str, n_workers: int, n_threads: int) -> Iterator[Client]:
    meeting = {"scheduler_file": f"{folder}/scheduler.json"}
    worker = {"kind": Worker, "nthreads": n_threads, "memory_limit": 0, "local_directory": folder}
    roles = [*[worker] * n_workers, {"kind": Scheduler, "port": 0, "dashboard": False}]
    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=serve, kwargs=role | meeting, daemon=True) for role in roles]
    gc.freeze()  # A collection would copy the pages that the processes share.
    for process in processes:
        process.start()
    try:
        with Client(timeout=300, **meeting) as client:
            client.wait_for_workers(n_workers)
            yield client
    finally:
        for process in processes:
            process.kill()
            process.join()


def count_loopback_bytes() -> int:
    """Count all local traffic, since the peers close their own connections when they finish."""
    return int(Path("/sys/class/net/lo/statistics/tx_bytes").read_text())


def start_gil_counter(library: str) -> None:
    ctypes.CDLL(library).install()
    signal.setitimer(signal.ITIMER_PROF, 0.004, 0.004)


def read_gil_counter(library: str) -> list[int]:
    return list((ctypes.c_long * 2).in_dll(ctypes.CDLL(library), "counts"))


def read_counters(client: Client, library: str) -> Counter[str]:
    released, held = np.sum(list(client.run(read_gil_counter, library).values()), axis=0).tolist()
    return Counter(
        driver_s=time.process_time(),
        scheduler_s=client.run_on_scheduler(time.process_time),
        workers_s=sum(client.run(time.process_time).values()),
        n_tasks=client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.n_tasks),
        nbytes=count_loopback_bytes(),
        n_samples=released + held,
        n_samples_with_gil=held,
    )


def measure(program: str, n_workers: int, n_threads: int, block_rows: int) -> Counter[str]:
    model = make_model(program)
    with (
        tempfile.TemporaryDirectory(prefix="dml-bench-") as folder,
        open_cluster(folder, n_workers, n_threads) as client,
    ):
        library = f"{folder}/gil.so"
        command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library]
        subprocess.run(command, input=GIL_COUNTER, text=True, check=True)
        if n_workers == 1:  # Signals would interrupt the calls between the peers' workers.
            client.run(start_gil_counter, library)
        X, y = make_data(n_workers * n_threads, block_rows)
        before = read_counters(client, library)
        model.fit(X, y)
        used = read_counters(client, library)
    used.subtract(before)
    return used


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    with dask.config.set(NO_HOUSEKEEPING), warnings.catch_warnings(action="ignore"):
        counts = measure(sys.argv[1], *map(int, sys.argv[2:]))
    sys.stdout.write(f"\n{json.dumps(counts)}\n")
