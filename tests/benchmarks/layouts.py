"""Columns in several blocks: what a round sends and takes beside whole rows, and a wide problem."""

from __future__ import annotations

import math
import os
import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dask.array as da
import numpy as np
from costs import PeakMemory
from distributed import Client, wait
from figures import Figure, Part
from growth import seconds_of
from works import cluster

import dask_dml as dml
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.datasets.synthetic import higgs_like
from dask_dml.linear_model import LogisticRegression

N_COLUMNS = 28
# Blocks down and across.
GRIDS = {"horizontal": (8, 1), "vertical": (1, 4), "vertical in row chunks": (8, 4)}
TURNS = 5
WIDE_ROWS = 20_000
WIDE_COLUMNS = 50_000
WIDE_BLOCKS = 8
WIDE_LIMIT_BYTES = 2_000_000_000
NONZERO = 0.02


def bench_layouts(scale: float) -> Part:
    """Compare blocks of whole rows with columns of which each worker has half."""
    n_rows = int(1_000_000 * scale)
    seconds: dict[str, list[float]] = {name: [] for name in GRIDS}
    sent: dict[str, list[float]] = {name: [] for name in GRIDS}
    with cluster() as client:
        X, y = higgs_like(n_rows)
        grids = {name: _held(client, X, y, grid) for name, grid in GRIDS.items()}
        model = LogisticRegression(solver="lbfgs", tol=1e-12)
        for turn in range(TURNS + 1):
            for name, (held, target) in grids.items():
                history = model.fit(held, target).history_
                if turn:
                    seconds[name] += list(history["seconds"])
                    sent[name] += list(history["bytes"])
    figures = []
    needed = 16 * n_rows + 16 * (N_COLUMNS + 1)
    beside = statistics.median(seconds["horizontal"])
    for name, (n_down, n_across) in GRIDS.items():
        if n_across == 1:
            continue
        what = f"logistic, {n_rows:,} x {N_COLUMNS}, {name}, {n_down} x {n_across} blocks"
        nbytes = statistics.median(sent[name])
        own = statistics.median(seconds[name])
        detail = f"{nbytes:,.0f} bytes where scores, residuals and slices have {needed:,}"
        timed = f"{1e3 * own:.3g} ms; {detail}; median of {len(seconds[name])} rounds of lbfgs"
        figures += [
            Figure(f"{what}, bytes a round over those needed", nbytes / needed, "x", 1.2, detail),
            Figure(f"{what}, time a round over horizontal", own / beside, "x", math.inf, timed),
        ]
    return Part(figures)


def _held(client: Client, X: da.Array, y: da.Array, grid: tuple[int, int]) -> tuple[Any, Any]:
    """Put blocks into the workers' memory: half of the rows or half of the columns each."""
    workers = sorted(fetch_workers(client))
    n_down, n_across = grid
    rows = math.ceil(X.shape[0] / n_down)
    columns = math.ceil(X.shape[1] / n_across)
    X = X.rechunk((rows, columns))
    y = y.rechunk(rows)
    if n_across == 1:
        parts = [
            client.persist([X.blocks[i], y.blocks[i]], workers=[workers[i * 2 // n_down]])
            for i in range(n_down)
        ]
        X, y = (da.concatenate(part) for part in zip(*parts, strict=True))
    else:
        halves = [
            client.persist(X.blocks[:, j], workers=[workers[j * 2 // n_across]])
            for j in range(n_across)
        ]
        X = da.concatenate(halves, axis=1)
        y = client.persist(y, workers=workers[:1])
    wait([X, y])
    return X, y


def bench_wide(scale: float) -> Part:
    """Fit more columns than rows, in column blocks of twice the workers' memory."""
    n_rows = int(WIDE_ROWS * scale)
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as folder:
        store = Path(folder) / "wide.zarr"
        with cluster(memory_limit="6GB"):
            _write_wide(store, n_rows)
        with cluster(memory_limit=f"{WIDE_LIMIT_BYTES}B") as client:
            pids = client.run(os.getpid)
            model = LogisticRegression(C=0.01, tol=1e-6)
            with PeakMemory(pids.values()) as watch:
                fit_s = seconds_of(lambda: model.fit(dml.open_dataset(store)))
            is_whole = client.run(os.getpid) == pids
    needed = 16 * n_rows + 16 * (WIDE_COLUMNS + 1)
    history = model.history_
    nbytes = history["bytes"].median()
    round_s = history["seconds"].median()
    name = f"logistic, {n_rows:,} x {WIDE_COLUMNS:,} float32 in {WIDE_BLOCKS} blocks of columns"
    stayed = "no worker" if is_whole else "**a worker**"
    return Part(
        [
            Figure(
                f"{name}, two workers of 2 GB, gap",
                model.gap_,
                "",
                1e-6,
                f"certified; {fit_s:.0f} s, {len(history)} rounds of {round_s:.3g} s by "
                f"{history.attrs['solver']}",
            ),
            Figure(
                f"{name}, a worker's memory over its limit",
                max(watch.peak) / WIDE_LIMIT_BYTES,
                "x",
                1.0,
                f"resident, all of the process, {max(watch.peak) / 1e6:.0f} MB at the peak; "
                f"{stayed} was started anew",
            ),
            Figure(
                f"{name}, bytes a round over those needed",
                nbytes / needed,
                "x",
                1.2,
                f"{nbytes:,.0f} bytes where scores, residuals and slices have {needed:,}; "
                f"the means of the columns add {16 * WIDE_COLUMNS:,}",
            ),
        ]
    )


def _write_wide(store: Path, n_rows: int) -> None:
    """Write independent columns, of which a few tell two classes apart."""
    rng = np.random.default_rng(0)
    coef = rng.normal(size=WIDE_COLUMNS) * (rng.random(WIDE_COLUMNS) < NONZERO)
    columns = WIDE_COLUMNS // WIDE_BLOCKS
    X = da.random.default_rng(1).standard_normal(
        (n_rows, WIDE_COLUMNS), chunks=(max(n_rows // 8, 1), columns), dtype=np.float32
    )
    scores = (X @ coef.astype(np.float32)).compute()
    y = (2.0 * scores / scores.std() + rng.logistic(size=n_rows) > 0.0).astype(np.int64)
    dml.write_dataset(store, X, y, layout="vertical", chunks=(n_rows, columns))


BENCHES: dict[str, Callable[[float], Part]] = {"layouts": bench_layouts, "wide-columns": bench_wide}
