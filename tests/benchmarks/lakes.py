"""What daily files cost, and what a filter fetches from a bucket."""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import fsspec
import pandas as pd
from deltalake import write_deltalake
from figures import Figure, Part
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.datasets import flights
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.preprocessing import TableVectorizer

sys.path.append(str(Path(__file__).resolve().parent.parent))
from support.slow_s3 import slow_bucket

N_PAIRS = 3


def measure_cpu_s(path: Path) -> float:
    start_s = time.process_time()
    table = dml.read_frame(path)
    trees = HistGradientBoostingClassifier(max_iter=20)
    make_pipeline(TableVectorizer(for_trees=True), trees).fit(
        table.drop(columns="late"), table.late
    )
    return time.process_time() - start_s


def compare_daily_files(folder: Path, scale: float) -> Iterator[Figure]:
    n_days = max(int(300 * scale), 5)
    flights.write(folder / "flights", days=n_days)
    rows = dml.read_frame(folder / "flights").compute().sort_values("scheduled")
    for name, write in {"Parquet": pd.DataFrame.to_parquet, "CSV": pd.DataFrame.to_csv}.items():
        one = folder / f"all.{name.lower()}"
        write(rows, one, index=False)
        daily = folder / name
        daily.mkdir()
        for day, of_day in rows.groupby(rows["scheduled"].dt.date):
            write(of_day, daily / f"{day}{one.suffix}", index=False)
        measure_cpu_s(one)  # This imports the modules.
        pairs = [(measure_cpu_s(daily), measure_cpu_s(one)) for _ in range(N_PAIRS)]
        daily_s, one_s = map(statistics.median, zip(*pairs, strict=True))
        yield Figure(
            f"{n_days} daily {name} files over one file, CPU from reading to 20 trees",
            daily_s / one_s,
            unit="x",
            target=2.5,
            detail=f"{daily_s:.2g} s against {one_s:.2g} s for {len(rows):,} flights",
        )


def count_other_days(folder: Path, scale: float) -> Iterator[Figure]:
    days = pd.date_range("2027-01-01", periods=max(int(365 * scale), 5)).date
    rows = pd.DataFrame({"day": days.repeat(100), "amount": 1.0})
    rows.to_parquet(folder / "Hive", partition_cols=["day"])
    write_deltalake(folder / "Delta", rows, partition_by=["day"])
    for name in ("Hive", "Delta"):
        with slow_bucket() as bucket:
            url = f"{bucket.url}/orders"
            fsspec.get_mapper(url).update(fsspec.get_mapper(str(folder / name)))
            bucket.requests.clear()
            assert len(dml.read_frame(url, filters=[("day", "==", days[2])]).compute()) == 100
            lines = [request.line for request in bucket.requests]
        yield Figure(
            f"one day of {len(days)} in a bucket, {name}: requests for files of other days",
            sum(".parquet" in line and str(days[2]) not in line for line in lines),
            unit="requests",
            target=0,
            detail=f"{len(lines)} requests in all",
        )


def bench_lakes(scale: float) -> Part:
    with TemporaryDirectory() as name:
        folder = Path(name)
        return Part([*compare_daily_files(folder, scale), *count_other_days(folder, scale)])


BENCHES = {"lakes": bench_lakes}
