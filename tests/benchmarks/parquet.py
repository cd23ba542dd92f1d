"""The whole way from Parquet files of raw columns to a saved model and its test AUC."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from pathlib import Path

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
from costs import PeakMemory
from dask.delayed import delayed
from figures import Figure, Part
from growth import seconds_of
from sklearn.metrics import roc_auc_score
from sklearn.pipeline import make_pipeline
from works import cluster

import dask_dml as dml
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer

N_ROWS = 10_000_000
FILE_ROWS = 500_000
LIMIT_BYTES = 1_000_000_000
# Different values of the categorical columns.
LEVELS = {"merchant": 1000, "country": 50, "channel": 8, "size": 5}


def write_orders(path: Path, number: int, n_rows: int) -> None:
    """Write one file of orders in the order of time, with 20 columns and the target `returned`."""
    rng = np.random.default_rng(number)
    orders = {f"x{j}": rng.normal(size=n_rows) for j in range(10)}
    orders |= {f"amount{j}": rng.lognormal(size=n_rows) for j in range(2)}
    for values in orders.values():
        values[rng.random(n_rows) < 0.05] = np.nan
    table = pd.DataFrame(orders)
    for name, n_levels in LEVELS.items():
        levels = np.array([f"{name} {level}" for level in range(n_levels)], dtype=object)
        table[name] = levels[rng.zipf(1.3, n_rows) % n_levels]
    row = np.arange(n_rows) + number * n_rows
    table["order_id"], table["items"] = row, rng.integers(1, 9, n_rows)
    table["is_gift"] = rng.random(n_rows) < 0.3
    table["ordered_at"] = np.datetime64("2023-01-01", "us") + (3_000_000 * row).astype("m8[us]")
    score = table["x0"].fillna(0.0) + 0.5 * np.log(table["amount0"].fillna(1.0)) + table["is_gift"]
    score -= table["channel"] == "channel 1"
    table["returned"] = (score + rng.logistic(size=n_rows) > 1.5).astype(np.int8)
    table.to_parquet(path / f"{number:03}.parquet")


def bench_parquet(scale: float) -> Part:
    """Learn, fit, score and save on two workers of 1 GB; hold out the last tenth of the files."""
    n_files = max(round(scale * N_ROWS / FILE_ROWS), 4)
    n_test = max(n_files // 10, 1)
    memory = f"{LIMIT_BYTES}B"
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as folder:
        path = Path(folder)
        for number in range(n_files):
            write_orders(path, number, FILE_ROWS)
        with cluster(memory_limit=memory) as client:
            orders = dd.read_parquet(str(path))
            train, test = orders.partitions[:-n_test], orders.partitions[-n_test:]
            model = make_pipeline(TableVectorizer(), LogisticRegression())
            # Workers load the package first.
            model.fit(
                orders.partitions[:1].drop(columns="returned"), orders.partitions[:1]["returned"]
            )
            reading_s = seconds_of(
                lambda: dask.compute([delayed(len)(p) for p in orders.to_delayed()])
            )
            auc = []

            def go() -> None:
                model.fit(train.drop(columns="returned"), train["returned"])
                scores = model.predict_proba(test)[:, 1]
                auc.append(roc_auc_score(test["returned"].compute(), scores.compute()))
                dml.save(model, path / "model.zarr")

            with PeakMemory(client.run(os.getpid).values()) as watch:
                whole_s = seconds_of(go)
            fit_s = float(model[1].history_["seconds"].sum())
    name = f"{n_files * FILE_ROWS:,} rows of Parquet to a saved model"
    return Part(
        [
            Figure(
                f"{name}, time over twice the reading and the rounds of the fit",
                whole_s / (2.0 * reading_s + fit_s),
                "x",
                1.0,
                f"{whole_s:.3g} s; reading takes {reading_s:.3g} s and the rounds {fit_s:.3g} s; "
                f"test AUC {auc[0]:.3f}",
            ),
            Figure(
                f"{name}, a worker's memory over its limit",
                max(watch.peak) / LIMIT_BYTES,
                "x",
                1.0,
                f"{max(watch.peak) / 1e6:.0f} MB at the peak",
            ),
        ]
    )


BENCHES: dict[str, Callable[[float], Part]] = {"parquet": bench_parquet}
