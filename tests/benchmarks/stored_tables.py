"""Pipelines on a table that was ingested with no further argument, against those on its source."""

from __future__ import annotations

import statistics
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

from figures import Figure, Part
from parquet import (
    N_ROWS,
    PIPELINES,
    TARGET,
    TURNS,
    click_log,
    compare_cpu,
    fit,
    measure_cpu_s,
    temporary_folder,
    warm_up,
)
from real_tables import MAX_ROWS, Split, load_splits
from sklearn.pipeline import Pipeline, make_pipeline

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataWarning
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import TableVectorizer

TABLES = (
    "carData/MplsStops",
    "dslabs/movielens",
    "dslabs/trump_tweets",
    "modeldata/hotel_rates",
    "nycflights13/flights",
    "openintro/seattlepets",
    "lme4/InstEval",
    "modeldata/ames",
    "modeldata/credit_data",
    "modeldata/tate_text",
)
REGRESSORS: dict[str, Callable[[], Pipeline]] = {
    "linear": lambda: make_pipeline(TableVectorizer(), Ridge()),
    "trees": lambda: make_pipeline(
        TableVectorizer(for_trees=True), HistGradientBoostingRegressor()
    ),
}


def compare_pipelines(split: Split, kind: str, store: Path) -> tuple[bool, float]:
    """Return whether `describe` differs between store and frame, and the losses' relative gap."""
    make_model = (PIPELINES if split.has_classes else REGRESSORS)[kind]
    on_frame = make_model()
    on_store = make_model().fit(store)
    ratio = split.compute_loss(on_store) / split.measure_loss(on_frame)
    return not on_store[0].describe().equals(on_frame[0].describe()), abs(ratio - 1)


def bench_real_tables(scale: float) -> Part:
    """Fit linear models and trees on ten real tables, and on their stores."""
    results: dict[str, dict[str, tuple[bool, float]]] = {kind: {} for kind in PIPELINES}
    for name in TABLES:
        split = next(load_splits(name, int(scale * MAX_ROWS)))
        with temporary_folder() as folder, warnings.catch_warnings():
            warnings.simplefilter("ignore", DataWarning)
            store = folder / "table.zarr"
            dml.ingest(split.X.assign(the_target=split.y), store, "the_target")
            for kind, by_table in results.items():
                by_table[name] = compare_pipelines(split, kind, store)
    figures = []
    for kind, by_table in results.items():
        unlike = [name for name, (differs, _) in by_table.items() if differs]
        gap, worst = max((gap, name) for name, (_, gap) in by_table.items())
        what = f"{kind} on {len(TABLES)} real tables, a store against the frame"
        figures += [
            Figure(
                f"{what}, tables with another `describe()`", len(unlike), "", 0, " ".join(unlike)
            ),
            Figure(f"{what}, largest difference in test loss", 100 * gap, "%", 1.0, worst),
        ]
    return Part(figures)


def count_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def bench_clicks(scale: float) -> Part:
    """Fit the pipelines on a click log in a store and in Parquet files, by turns."""
    n_rows = int(scale * N_ROWS)
    what = f"a click log of {n_rows:,} rows in a store"
    with click_log(n_rows) as parquet, temporary_folder() as folder:
        store = folder / "clicks.zarr"
        ingest_s = measure_cpu_s(dml.ingest, parquet, store, TARGET)
        store_bytes = count_bytes(store)
        detail = f"{store_bytes / 1e6:.0f} MB, written in {ingest_s:.3g} CPU seconds"
        ratio = store_bytes / count_bytes(parquet)
        figures = [Figure(f"{what}, size over that of Parquet", ratio, "x", float("inf"), detail)]
        for kind, make_model in PIPELINES.items():
            warm_up(kind)
            calls = partial(make_model().fit, store), partial(fit, make_model(), parquet)
            turns = [list(map(measure_cpu_s, calls)) for _ in range(TURNS)]
            store_s, parquet_s = map(statistics.median, zip(*turns, strict=True))
            name = f"{kind} on {what}, CPU time over that from Parquet"
            figures.append(compare_cpu(name, store_s, parquet_s, target=1.0))
    return Part(figures)


BENCHES: dict[str, Callable[[float], Part]] = {
    "stored-tables": bench_real_tables,
    "stored-clicks": bench_clicks,
}
