"""A folder of monthly CSV files to a dataset, beside DuckDB.

`python months.py FOLDER` creates a DuckDB table of the files with two threads, and prints seconds.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from figures import Figure, Part

MONTHS = 12
MONTH_ROWS = 1_650_000  # 180 MB
LIMIT_BYTES = 1_000_000_000


def write_month(path: Path, month: int, n_rows: int) -> None:
    """Write the orders of a month, with dates, codes, text, gaps and numbers."""
    import pyarrow as pa
    import pyarrow.csv

    rng = np.random.default_rng(month)
    at = np.datetime64(f"2024-{month:02}-01", "s") + rng.integers(0, 28 * 86_400, n_rows)
    countries = np.array(["DE", "NL", "FR", "US", "GB", "ES"])
    channels = np.array(["web", "app", "shop", "phone"])
    table = {
        "order": np.arange(n_rows) + month * n_rows,
        "ordered": at,
        "customer": rng.integers(0, 500_000, n_rows),
        "country": countries[rng.integers(0, 6, n_rows)],
        "zip": np.char.zfill(rng.integers(0, 99_999, n_rows).astype(str), 5),
        "quantity": rng.integers(1, 20, n_rows),
        "price": rng.lognormal(3, 1, n_rows).round(2),
        "weight": rng.normal(5, 1, n_rows).round(3),
        "latitude": rng.normal(50, 3, n_rows).round(5),
        "longitude": rng.normal(8, 3, n_rows).round(5),
        "discount": pa.array(rng.integers(0, 30, n_rows) / 100, mask=rng.random(n_rows) < 0.1),
        "channel": channels[rng.integers(0, 4, n_rows)],
        "score": rng.random(n_rows),
        "returned": rng.integers(0, 2, n_rows),
    }
    pa.csv.write_csv(pa.table(table), path / f"{month:02}.csv")


def seconds_of_duckdb(folder: Path) -> float:
    """Create a table of all files with two threads."""
    import duckdb

    files = sorted(map(str, folder.glob("*.csv")))
    with duckdb.connect(str(folder / "orders.duckdb")) as connection:
        connection.execute("SET threads = 2")
        start_s = time.perf_counter()
        connection.execute(
            "CREATE TABLE orders AS SELECT * FROM read_csv(?, union_by_name = true)", [files]
        )
        return time.perf_counter() - start_s


def bench_months(scale: float, python: str) -> Part:
    """Ingest 12 files on two workers of 1 GB, leaving out ids."""
    # DuckDB's interpreter runs this file too, and lacks our package, which these import.
    from costs import PeakMemory
    from growth import seconds_of
    from works import cluster

    import dask_dml as dml

    with tempfile.TemporaryDirectory(prefix="dml-bench-") as name:
        folder = Path(name)
        for month in range(1, MONTHS + 1):
            write_month(folder, month, int(MONTH_ROWS * scale))
        n_bytes = sum(path.stat().st_size for path in folder.glob("*.csv"))
        command = [python, __file__, name]
        theirs_s = float(subprocess.run(command, capture_output=True, text=True, check=True).stdout)

        use = {"categorical": ["country", "channel"], "missing": "keep", "target": "returned"}
        use["drop"] = ["order", "ordered", "customer", "zip"]
        with (
            cluster(memory_limit=f"{LIMIT_BYTES}B") as client,
            PeakMemory(client.run(os.getpid).values()) as watch,
        ):
            ours_s = seconds_of(
                lambda: dml.ingest(str(folder / "*.csv"), folder / "orders.zarr", **use)
            )
    what = f"{MONTHS} CSV files of {n_bytes / 1e9:.1f} GB to a dataset"
    return Part(
        [
            Figure(
                f"{what}, time over that of DuckDB for a table",
                ours_s / theirs_s,
                "x",
                2.5,
                f"{ours_s:.3g} s and {theirs_s:.3g} s, two threads each",
            ),
            Figure(
                f"{what}, a worker's memory over its limit",
                max(watch.peak) / LIMIT_BYTES,
                "x",
                1.0,
                f"{max(watch.peak) / 1e6:.0f} MB at the peak",
            ),
        ]
    )


if __name__ == "__main__":
    print(seconds_of_duckdb(Path(sys.argv[1])))
