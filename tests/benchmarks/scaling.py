"""Counts the work that more machines cannot share, and extrapolates the speed-up; run by run.py.

A fit is taken to last as long as its driver and scheduler compute, plus the time for a worker's
traffic, plus its work divided by the threads that the GIL lets run. Latency, stragglers and memory
bandwidth are left out, so a real cluster gains less.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import NamedTuple

from figures import DOCS, Figure, Part, say

OURS = ("trees", "logistic regression", "k-means")
PEERS = ("lightgbm.dask", "xgboost.dask")
WORKER_COUNTS = (2, 8, 32)
N_THREADS = 16
# Small blocks show the overhead, and large ones the work for a row.
SMALL_ROWS = 1_000
LARGE_ROWS = 200_000
LARGE_THREADS = 8
IMAGINED_ROWS = 1e9
LINK_BYTES_PER_S = 10e9 / 8


class Counts(NamedTuple):
    """What `scaling_fit` prints."""

    driver_s: float
    scheduler_s: float
    workers_s: float
    n_tasks: int
    nbytes: int
    n_samples: int
    n_samples_with_gil: int

    @property
    def gil_share(self) -> float:
        return max(self.n_samples_with_gil, 1) / self.n_samples


@cache
def count(python: str, program: str, n_workers: int, n_threads: int, block_rows: int) -> Counts:
    say(f"  {program}, {n_workers} x {n_threads}")
    script = Path(__file__).with_name("scaling_fit.py")
    command = [python, script, program, *map(str, (n_workers, n_threads, block_rows))]
    # Idle OpenMP threads would spin.
    environment = os.environ | {"OMP_WAIT_POLICY": "passive", "OPENBLAS_NUM_THREADS": "1"}
    output = subprocess.check_output(command, env=environment, timeout=900)
    return Counts(**json.loads(output.splitlines()[-1]))


def name_figure(program: str, n_workers: int, n_threads: int) -> str:
    return f"extrapolated speed-up, {program}, {n_workers} workers x {n_threads} threads"


def extrapolate(python: str, program: str, n_workers: int, n_threads: int, scale: float) -> Figure:
    block_rows = int(scale * LARGE_ROWS)
    alone = count(python, program, 1, LARGE_THREADS, block_rows)
    work_s = alone.workers_s * IMAGINED_ROWS / (LARGE_THREADS * block_rows)
    counts = count(python, program, n_workers, n_threads, SMALL_ROWS)
    traffic_s = 2 * counts.nbytes / n_workers / LINK_BYTES_PER_S  # Each byte has two ends.
    n_running = n_workers * min(n_threads, 1 / alone.gil_share)
    fit_s = counts.driver_s + counts.scheduler_s + traffic_s + work_s / n_running
    detail = (
        f"measured: driver {counts.driver_s:.1f} s, scheduler {counts.scheduler_s:.1f} s, "
        f"{counts.n_tasks:,} tasks, {counts.nbytes / 1e6:,.0f} MB; with large blocks, "
        f"{1e6 * work_s / IMAGINED_ROWS:.1f} s for a million rows, "
        f"{100 * alone.gil_share:.0f} % of it with the GIL"
    )
    return Figure(name_figure(program, n_workers, n_threads), work_s / fit_s, "x", math.inf, detail)


def bench_scaling(scale: float, python: str) -> Part:
    """Fit on 2, 8 and 32 real workers."""
    interpreters = dict.fromkeys(OURS, sys.executable) | dict.fromkeys(PEERS, python)
    return Part(
        [
            extrapolate(interpreter, program, n_workers, N_THREADS, scale)
            for program, interpreter in interpreters.items()
            for n_workers in WORKER_COUNTS
            if interpreter
        ]
    )


def bench_worker_sizes(scale: float) -> Part:
    """Divide 64 threads into workers in several ways."""
    return Part(
        [
            extrapolate(sys.executable, "trees", 64 // n_threads, n_threads, scale)
            for n_threads in (2, 4, 8, 16)
        ]
    )


def draw(part: Part) -> None:
    """Plot the figures of `bench_scaling` for the docs."""
    import matplotlib.figure

    values = {figure.what: figure.value for figure in part.figures}
    cores = [N_THREADS * n_workers for n_workers in WORKER_COUNTS]
    picture = matplotlib.figure.Figure(figsize=(6.5, 4), layout="constrained")
    axes = picture.subplots()
    axes.plot(cores, cores, ":", color="gray", label="ideal")
    for program in OURS + PEERS:
        speed_ups = [values.get(name_figure(program, n, N_THREADS)) for n in WORKER_COUNTS]
        axes.loglog(cores, speed_ups, "o-" if program in OURS else "s--", label=program)
    axes.set(
        title="An extrapolation: ten iterations on a billion rows",
        xlabel=f"cores, in workers of {N_THREADS} threads",
        ylabel="speed-up over one core",
    )
    ticks = [2**power for power in range(3, 10)]
    axes.set_xticks(cores, map(str, cores))
    axes.set_yticks(ticks, map(str, ticks))
    axes.minorticks_off()
    axes.legend()
    picture.savefig(DOCS / "images" / "scaling.png", dpi=110)


BENCHES = {"worker-sizes": bench_worker_sizes}
BESIDE = {"scaling": bench_scaling}
