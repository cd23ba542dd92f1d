"""Measures exported models on 20,000 new rows, and the prediction of single rows in Python."""

from __future__ import annotations

import math
import statistics
import sys
import time
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from figures import Figure, Part, say
from sklearn.pipeline import make_pipeline

from dask_dml.datasets.orders import orders
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.preprocessing import TableVectorizer

sys.path.append(str(Path(__file__).resolve().parent.parent))
from support import databases, pipelines

N_ROWS = 20_000
N_TRAINING_ROWS = 2_000


def bench_exports(scale: float) -> Part:
    """Run every pipeline of the tests in every runtime."""
    table, _ = pipelines.make_table(max(int(N_ROWS * scale), 300), is_new=True)
    figures = []
    differences = dict[str, list[float]]()
    with ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        folder = Path(stack.enter_context(TemporaryDirectory()))
        server = stack.enter_context(databases.postgresql_server())
        dialects = {
            "duckdb": stack.enter_context(databases.open_duckdb(table)),
            "postgresql": stack.enter_context(databases.open_postgresql(server, table)),
            "sqlite": stack.enter_context(databases.open_sqlite(table)),
        }
        for name in pipelines.PIPELINES:
            say(f"  {name}")
            model = pipelines.fit_pipeline(name, N_TRAINING_ROWS)
            outputs = {
                "ONNX Runtime": databases.run_onnx(model, table, folder),
                "ONNX Runtime in Node": databases.run_node(model, table, folder),
            }
            for dialect, run in dialects.items():
                query = databases.write_query(model, folder, dialect)
                start_s = time.perf_counter()
                outputs[dialect] = databases.split_result(run(query))
                seconds = time.perf_counter() - start_s
                kilobytes = len(query.encode()) / 1e3
                say(f"    {dialect}: {kilobytes:.0f} kB, {seconds:.1f} s")
                if name == "boosting":
                    what = f"100 trees of 31 leaves in {dialect}"
                    figures.append(Figure(f"{what}, query", kilobytes, "kB", 400.0, ""))
                    figures.append(Figure(what, seconds, "s", 5.0, f"{len(table):,} raw rows"))
            expected = pipelines.predict(model, table)
            for runtime, found in outputs.items():
                difference = pipelines.measure_difference(found, expected)
                differences.setdefault(runtime, []).append(float(difference))
    detail = f"the largest of {len(pipelines.PIPELINES)} pipelines on {len(table):,} rows"
    for runtime, each in differences.items():
        largest = math.nan if any(map(math.isnan, each)) else max(each)
        figures.append(Figure(f"{runtime}, difference from Python", largest, "", 1e-9, detail))
    return Part(figures)


def bench_single_rows(scale: float) -> Part:
    """Time `predict` for one raw row."""
    table = orders(5_000).compute().drop(columns="order_id")
    model = make_pipeline(TableVectorizer(for_trees=True), HistGradientBoostingClassifier())
    model.fit(table.drop(columns="returned"), table["returned"])
    figures = []
    for kind, row in {"DataFrame": table.iloc[[5]], "dict": table.iloc[5].to_dict()}.items():
        durations_ms = []
        for _ in range(max(int(1_000 * scale), 10)):
            start_s = time.perf_counter()
            model.predict(row)
            durations_ms.append(1e3 * (time.perf_counter() - start_s))
        what = f"one raw row as a {kind}"
        detail = "17 columns, TableVectorizer and 100 trees"
        figures.append(Figure(what, statistics.median(durations_ms), "ms", math.inf, detail))
    return Part(figures)


BENCHES: dict[str, Callable[[float], Part]] = {
    "exports": bench_exports,
    "single-rows": bench_single_rows,
}
