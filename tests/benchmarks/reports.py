"""The size of a report, and its time beside the fit of the pipeline from raw files."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path

from figures import Figure, Part
from growth import in_turns
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.datasets.orders import orders
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer


def bench_report(scale: float) -> Part:
    """Fit orders in Parquet files, and write the report on as many rows, in this process."""
    n_rows = int(2_000_000 * scale)
    model = make_pipeline(TableVectorizer(), LogisticRegression())
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as name:
        files = Path(name, "orders")
        page = Path(name, "orders.html")
        orders(n_rows).drop(columns="order_id").to_parquet(files)
        table = dml.read_frame(files)
        X = table.drop(columns="returned")
        y = table["returned"]
        model.fit(X, y)  # warms up
        ratio, detail = in_turns(
            lambda: dml.write_report(model, page, X, y), lambda: model.fit(X, y)
        )
        megabytes = page.stat().st_size / 1e6
    what = f"report on {n_rows:,} orders"
    return Part(
        [
            Figure(f"{what}, time over the pipeline's fit from files", ratio, "x", 1.0, detail),
            Figure(f"{what}, size", megabytes, "MB", 5.0, ""),
        ]
    )


BENCHES: dict[str, Callable[[float], Part]] = {"report": bench_report}
