"""`ingest`, the default pipeline and predictions on uneven Parquet files, on small workers.

Whether a worker dies depends on the order of its tasks, so each size gets several new clusters.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from costs import PeakMemory
from dask.utils import parse_bytes
from distributed import Client
from figures import Figure, Part, say
from numpy.typing import NDArray
from parquet import TARGET, make_clicks, measure_cpu_s, temporary_folder
from stored_tables import count_bytes

import dask_dml as dml

N_RUNS = 5
N_TREES = 5
GROUP_ROWS = 1_000_000
FILE_ROWS = (
    3_000, 20_000, 100_000, 250_000, 500_000, 800_000, 1_000_000, 1_050_000, 1_100_000, 1_100_000,
    1_100_000,
)  # fmt: skip
N_FLOATS = 33
# Four counts, and ids with 24 to 10 million possible values.
CLICK_COLUMNS = [TARGET, "I1", "I2", "I3", "I4", "C6", "C7", "C24", "C3"]


@dataclass(frozen=True)
class Outcome:
    probabilities: NDArray[np.float64]
    n_lost: int
    peak_bytes: int


def write_files(folder: Path, scale: float) -> None:
    for number, n_rows in enumerate(int(scale * each) for each in FILE_ROWS):
        rng = np.random.default_rng(number)
        table = make_clicks(n_rows, number)[0].select(CLICK_COLUMNS)
        for j in range(N_FLOATS):
            table = table.append_column(f"x{j}", pa.array(rng.normal(size=n_rows)))
        pq.write_table(table, folder / f"{number:02}.parquet", row_group_size=GROUP_ROWS)


def run_steps(source: Path, output: Path, partition_size: str | None, n_trees: int | None) -> None:
    table = dml.read_frame(source, partition_size=partition_size)
    features = table.drop(columns=TARGET)
    dml.ingest(table, output / "table.zarr", TARGET)
    limits = {"max_iter": n_trees} if n_trees else {}
    model = dml.tabular_pipeline("classifier", **limits).fit(features, table[TARGET])
    say(f"  {model[-1].n_iter_} trees")
    probabilities = model.predict_proba(features).to_frame(["no_click", "click"])
    probabilities.to_parquet(output / "predictions")


def run_on_cluster(steps: Callable[..., None], memory_limit: str, n_threads: int) -> Outcome:
    options = {"threads_per_worker": n_threads, "memory_limit": memory_limit}
    with (
        temporary_folder() as output,
        Client(n_workers=2, dashboard_address=":0", **options) as client,
    ):
        pids = set(client.run(os.getpid).values())
        with PeakMemory(pids) as memory:
            cpu_s = measure_cpu_s(steps, output)
        n_lost = len(pids - set(client.run(os.getpid).values()))
        probabilities = pq.read_table(output / "predictions", columns=["click"])["click"]
    peak_bytes = max(memory.peak)
    say(f"  {memory_limit}: {n_lost} lost, {peak_bytes / 1e6:.0f} MB, {cpu_s:.0f} CPU seconds")
    return Outcome(probabilities.to_numpy(), n_lost, peak_bytes)


def bench_small_workers(
    scale: float,
    memory_limit: str,
    n_threads: int,
    partition_size: str | None = None,
    n_trees: int | None = N_TREES,
    n_runs: int = N_RUNS,
) -> Part:
    """Compare several runs on two small workers with one on workers of 8 GB."""
    with temporary_folder() as source:
        write_files(source, scale)
        n_bytes = count_bytes(source)
        steps = partial(run_steps, source, partition_size=partition_size, n_trees=n_trees)
        expected = run_on_cluster(steps, "8 GB", n_threads=1).probabilities
        outcomes = [run_on_cluster(steps, memory_limit, n_threads) for _ in range(n_runs)]
    n_lost = sum(outcome.n_lost for outcome in outcomes)
    peak_bytes = max(outcome.peak_bytes for outcome in outcomes)
    difference = max(float(np.abs(each.probabilities - expected).max()) for each in outcomes)
    pipeline = f"{n_trees} trees" if n_trees else "default pipeline"
    workers = f"two workers of {memory_limit}, {n_threads} threads"
    name = f"{n_bytes / 1e9:.1f} GB of Parquet on {workers}, {pipeline}"
    method = f"`ingest`, `tabular_pipeline` and predictions; runs: {n_runs}"
    if partition_size:
        method += f"; partitions of {partition_size}"
    figures = [
        Figure(f"{name}, workers lost", n_lost, "", 0, method),
        Figure(
            what=f"{name}, a worker's memory over its limit",
            value=peak_bytes / parse_bytes(memory_limit),
            unit="x",
            target=0.95,
            detail=f"{peak_bytes / 1e6:.0f} MB at the peak",
        ),
        Figure(
            what=f"{name}, difference from workers of 8 GB",
            value=difference,
            unit="",
            target=0.0,
            detail=f"the largest among the probabilities of {len(expected):,} rows",
        ),
    ]
    return Part(figures)


_ON_1_GB = partial(bench_small_workers, memory_limit="1 GB", n_threads=16)
BENCHES: dict[str, Callable[[float], Part]] = {
    "workers-1gb": _ON_1_GB,
    "workers-1gb-default": partial(_ON_1_GB, n_trees=None, n_runs=1),
    "workers-512mb": partial(
        bench_small_workers, memory_limit="512 MB", n_threads=4, partition_size="16 MB"
    ),
}
