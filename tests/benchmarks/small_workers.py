"""`ingest`, the default pipeline and predictions on uneven Parquet files, on small workers.

Whether a worker dies depends on the order of its tasks, so each size gets several new clusters.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from dask.utils import parse_bytes
from figures import Figure, Part, say
from numpy.typing import NDArray
from parquet import TARGET, make_clicks, temporary_folder
from stored_tables import count_bytes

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


def run_on_cluster(
    source: Path, partition_size: str | None, memory_limit: str, n_threads: int
) -> Outcome:
    script = Path(__file__).with_name("small_workers_run.py")
    with temporary_folder() as output:
        arguments = [source, output, TARGET, N_TREES, memory_limit, n_threads]
        arguments += [partition_size] if partition_size else []
        report = json.loads(subprocess.check_output([sys.executable, script, *map(str, arguments)]))
        probabilities = pq.read_table(output / "predictions", columns=["click"])["click"]
    say(f"  workers of {memory_limit}: {report}")
    return Outcome(probabilities.to_numpy(), **report)


def bench_small_workers(
    memory_limit: str, n_threads: int, partition_size: str | None, scale: float
) -> Part:
    """Compare several runs on two small workers with one on workers of 8 GB."""
    with temporary_folder() as source:
        write_files(source, scale)
        n_bytes = count_bytes(source)
        run = partial(run_on_cluster, source, partition_size)
        expected = run("8 GB", n_threads=1).probabilities
        outcomes = [run(memory_limit, n_threads) for _ in range(N_RUNS)]
    n_lost = sum(outcome.n_lost for outcome in outcomes)
    peak_bytes = max(outcome.peak_bytes for outcome in outcomes)
    difference = max(float(np.abs(each.probabilities - expected).max()) for each in outcomes)
    name = (
        f"{n_bytes / 1e9:.1f} GB of Parquet on two workers of {memory_limit}, {n_threads} threads"
    )
    steps = f"`ingest`, `tabular_pipeline` with {N_TREES} trees, and predictions; {N_RUNS} runs"
    if partition_size:
        steps += f"; partitions of {partition_size}"
    figures = [
        Figure(f"{name}, workers lost", n_lost, "", 0, steps),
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


BENCHES: dict[str, Callable[[float], Part]] = {
    "workers-1gb": partial(bench_small_workers, "1 GB", 16, None),
    "workers-512mb": partial(bench_small_workers, "512 MB", 4, "16 MB"),
}
