"""What reading files costs: CSV beside Parquet, and ten times the rows, columns or files.

`python file_costs.py SOURCE STORE` ingests a folder, and prints its CPU time and memory as JSON.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
from costs import PeakMemory
from figures import Figure, Part
from parquet import (
    N_ROWS,
    PIPELINES,
    TARGET,
    as_csv,
    click_log,
    compare_cpu,
    fit,
    measure_cpu_s,
    measure_median_cpu_s,
    temporary_folder,
)

import dask_dml as dml

FACTOR = 10


class Shape(NamedTuple):
    rows: int  # of one file
    columns: int
    files: int


class Cost(NamedTuple):
    cpu_s: float
    peak_bytes: int


# The smaller table of each pair.
SHAPES = {
    "rows": Shape(rows=2_000_000, columns=20, files=1),
    "columns": Shape(rows=50_000, columns=100, files=1),
    "files": Shape(rows=20_000, columns=20, files=100),
}


def bench_csv(scale: float) -> Part:
    """Fit the linear pipeline in this process, on the same rows as CSV and as Parquet."""
    n_rows = int(scale * N_ROWS)
    fit_linear = partial(fit, PIPELINES["linear"]())
    with click_log(n_rows) as parquet, as_csv(parquet) as csv:
        parquet_s = measure_median_cpu_s(fit_linear, parquet)
        csv_s = measure_median_cpu_s(fit_linear, csv)
    what = f"click log of {n_rows:,} rows, linear, CPU time from CSV over that from Parquet"
    return Part([compare_cpu(what, csv_s, parquet_s, target=1.2)])


def write_table(folder: Path, shape: Shape) -> None:
    """Write Parquet files with row groups of pyarrow's size. A tenth of the columns are text."""
    rng = np.random.default_rng(0)
    categories = [f"category {number}" for number in range(20)]
    for number in range(shape.files):
        columns = {
            f"x{j}": rng.random(shape.rows, np.float32)
            if j % 10
            else pd.Categorical.from_codes(rng.integers(20, size=shape.rows), categories).astype(
                str
            )
            for j in range(shape.columns)
        }
        columns[TARGET] = rng.integers(2, size=shape.rows)
        pd.DataFrame(columns).to_parquet(folder / f"{number:04}.parquet")


def measure_ingest(source: str, store: str) -> Cost:
    with PeakMemory([os.getpid()]) as memory:
        cpu_s = measure_cpu_s(dml.ingest, source, store, TARGET)
    return Cost(cpu_s, *memory.peak)


def measure_in_new_process(shape: Shape) -> Cost:
    with temporary_folder() as source, temporary_folder() as output:
        write_table(source, shape)
        command = [sys.executable, __file__, source, output / "table.zarr"]
        return Cost(*json.loads(subprocess.check_output(command)))


def bench_growth(scale: float) -> Part:
    """Compare `ingest` without a cluster or a limit on memory, on a table and a larger one."""
    figures = []
    for axis, unscaled in SHAPES.items():
        shape = unscaled._replace(rows=int(scale * unscaled.rows))
        small = measure_in_new_process(shape)
        large = measure_in_new_process(shape._replace(**{axis: FACTOR * getattr(shape, axis)}))
        name = (
            f"`ingest` of {shape.files} x {shape.rows:,} x {shape.columns} (files, rows, columns)"
        )
        name += f", {FACTOR} times the {axis}"
        figures.append(compare_cpu(f"{name}, CPU time", large.cpu_s, small.cpu_s, target=12.0))
        memory = Figure(
            what=f"{name}, memory",
            value=large.peak_bytes / small.peak_bytes,
            unit="x",
            target=math.inf if axis == "columns" else 1.0,
            detail=f"{large.peak_bytes / 1e6:.0f} against {small.peak_bytes / 1e6:.0f} MB",
        )
        figures.append(memory)
    return Part(figures)


BENCHES: dict[str, Callable[[float], Part]] = {
    "clicks-csv": bench_csv,
    "files-growth": bench_growth,
}

if __name__ == "__main__":
    print(json.dumps(measure_ingest(*sys.argv[1:])))
