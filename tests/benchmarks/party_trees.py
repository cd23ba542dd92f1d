"""Boosted trees of two parties with different columns, against those of the pooled table."""

from __future__ import annotations

import logging
import os
import signal
import sys
import tempfile
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import psutil
from distributed import Client, Nanny, Scheduler, SpecCluster
from distributed.comm import tcp
from figures import Figure, Part

sys.path.append(str(Path(__file__).parents[1]))
from support.tree_parties import assert_same_trees

import dask_dml as dml
from dask_dml._distributed.executor import ClusterExecutor
from dask_dml.callbacks import RoundEnded
from dask_dml.datasets import synthetic
from dask_dml.ensemble import HistGradientBoostingClassifier

PARTIES = {"bank": slice(0, 14), "shop": slice(14, 28)}
N_TREES = 100
CHUNK_ROWS = 125_000


class Cost(NamedTuple):
    model: HistGradientBoostingClassifier
    seconds: float
    cpu_s: float  # of all processes
    n_rounds: int
    nbytes: int  # between all processes
    driver_bytes: int  # all that the client and the scheduler have received, also from each other


def write_stores(folder: Path, n_rows: int) -> list[Path]:
    X, y = (values.compute() for values in synthetic.higgs_like(n_rows))
    stores = [folder / f"{party}-{n_rows}.zarr" for party in PARTIES]
    for store, columns, target in zip(stores, PARTIES.values(), (y, None), strict=True):
        ids = np.arange(n_rows)
        dml.write_dataset(store, X[:, columns], target, ids=ids, chunks=(CHUNK_ROWS, -1))
    return stores


@contextmanager
def start_parties() -> Iterator[Client]:
    local = {"host": "127.0.0.1", "dashboard_address": ":0"}
    options = local | {"nthreads": 1, "memory_limit": "1GB", "silence_logs": logging.ERROR}
    workers = {party: {"cls": Nanny, "options": options} for party in PARTIES}
    with (
        SpecCluster(workers, {"cls": Scheduler, "options": local}) as cluster,
        Client(cluster) as client,
    ):
        yield client


def measure_cpu_s() -> float:
    processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def measure_fit(client: Client, dataset: Any, **options: Any) -> Cost:
    round_bytes = []
    received_bytes = []
    run_round = ClusterExecutor.run_round
    read_bytes = tcp.read_bytes_rw

    def count_round(*arguments: Any) -> Any:
        result = run_round(*arguments)
        round_bytes.append(result.nbytes)
        return result

    def count_message(stream: Any, nbytes: int) -> Any:
        received_bytes.append(nbytes)
        return read_bytes(stream, nbytes)

    model = HistGradientBoostingClassifier(
        max_iter=N_TREES, early_stopping=False, runtime=dml.Runtime(client), **options
    )
    with (
        mock.patch.object(ClusterExecutor, "run_round", count_round),
        mock.patch.object(tcp, "read_bytes_rw", count_message),
    ):
        start_s = time.perf_counter()
        start_cpu_s = measure_cpu_s()
        model.fit(dataset)
    return Cost(
        model=model,
        seconds=time.perf_counter() - start_s,
        cpu_s=measure_cpu_s() - start_cpu_s,
        n_rounds=len(round_bytes),
        nbytes=sum(round_bytes),
        driver_bytes=sum(received_bytes),
    )


def bench_party_trees(scale: float) -> Part:
    """Fit on workers of 1 GB: pooled, at the parties, on a quarter of the rows, and with kills."""
    n_rows = int(1_000_000 * scale)
    with (
        tempfile.TemporaryDirectory() as folder,
        warnings.catch_warnings(action="ignore", category=dml.errors.DataWarning),
    ):
        stores, few_stores = (write_stores(Path(folder), n) for n in (n_rows, n_rows // 4))
        with start_parties() as client:
            pids = client.run(os.getpid)
            few = measure_fit(client, dml.open_dataset(few_stores, join="id", owners=[*PARTIES]))
            pooled = measure_fit(client, dml.open_dataset(stores, join="id"))
            dataset = dml.open_dataset(stores, join="id", owners=[*PARTIES])
            owned = measure_fit(client, dataset)
            start_s = time.perf_counter()
            owned.model.predict_proba(dataset).compute()
            predict_s = time.perf_counter() - start_s
            n_died = len(pids.keys() - client.run(os.getpid).keys())
            victims = dict(zip((N_TREES // 2, N_TREES - 10), pids.values(), strict=True))

            def kill(event: Any) -> None:
                if isinstance(event, RoundEnded) and event.round in victims:
                    os.kill(victims.pop(event.round), signal.SIGKILL)

            killed = measure_fit(client, dataset, callbacks=[kill])
    for cost in (owned, killed):
        assert_same_trees(cost.model, pooled.model)

    what = f"{N_TREES} trees of two parties, {n_rows:,} x (14 + 14)"
    times = (
        f"{owned.seconds:.3g} s, and {pooled.seconds:.3g} s pooled; predicting {predict_s:.2g} s"
    )
    traffic = f"{owned.driver_bytes / 1e6:.3g} MB, and {few.driver_bytes / 1e6:.3g} MB"
    return Part(
        [
            Figure(f"{what}, rounds", owned.n_rounds, "", np.inf, f"pooled: {pooled.n_rounds:,}"),
            Figure(
                f"{what}, traffic for each row and tree",
                owned.nbytes / n_rows / N_TREES,
                "bytes",
                np.inf,
                f"{owned.nbytes / 1e6:,.0f} MB in all; pooled: {pooled.nbytes / 1e6:,.0f} MB",
            ),
            Figure(
                f"{what}, CPU over the pooled fit's", owned.cpu_s / pooled.cpu_s, "x", np.inf, times
            ),
            Figure(
                f"{what}, the driver's traffic over that for a quarter of the rows",
                owned.driver_bytes / few.driver_bytes,
                "x",
                1.2,
                traffic,
            ),
            Figure(f"{what}, workers of 1 GB that ran out of memory", n_died, "", 0, ""),
            Figure(
                f"{what}, time if each party's worker is killed once",
                killed.seconds / owned.seconds,
                "x",
                np.inf,
                "the same trees as those of the pooled table",
            ),
        ]
    )


BENCHES = {"party-trees": bench_party_trees}
