"""The whole way from a click log in Parquet files to a saved model and its predictions.

Times are CPU seconds of all processes, with default parameters and after a warm-up.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import dask.dataframe as dd
import numpy as np
import pandas as pd
import psutil
import pyarrow.csv
import pyarrow.parquet as pq
from costs import PeakMemory
from distributed import Client, Worker
from figures import Figure, Part
from fsspec.implementations.local import LocalFileOpener
from sklearn.metrics import log_loss
from sklearn.pipeline import Pipeline, make_pipeline
from works import cluster

import dask_dml as dml
from dask_dml.callbacks import RoundEnded
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer

sys.path.append(str(Path(__file__).resolve().parent.parent))
from support.clicks import TARGET, make_clicks, write_clicks
from support.clusters import kill, workers_of

N_ROWS = 1_000_000
N_LARGE_ROWS = 10_000_000
N_TEST_ROWS = 200_000
N_WARM_UP_ROWS = 20_000
FILE_ROWS = 100_000
LIMIT_BYTES = 1_000_000_000
TURNS = 3
# The CPU time over the peer's, by the source (Parquet goes without saying) and the pipeline.
PEER_TARGETS = {"": {"linear": 0.3, "trees": 0.6}, " from CSV": {"linear": 0.6}}
PIPELINES: dict[str, Callable[[], Pipeline]] = {
    "linear": lambda: make_pipeline(TableVectorizer(), LogisticRegression()),
    "trees": lambda: make_pipeline(
        TableVectorizer(for_trees=True), HistGradientBoostingClassifier()
    ),
}


@contextmanager
def temporary_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as folder:
        yield Path(folder)


@contextmanager
def click_log(n_rows: int, n_files: int | None = None, seed: int = 0) -> Iterator[Path]:
    """Write a click log to a temporary folder, by default in files of `FILE_ROWS`."""
    with temporary_folder() as folder:
        write_clicks(folder, n_rows, n_files or max(n_rows // FILE_ROWS, 2), seed)
        yield folder


@contextmanager
def as_csv(log: Path) -> Iterator[Path]:
    with temporary_folder() as folder:
        options = pyarrow.csv.WriteOptions(quoting_style="none")
        for path in log.iterdir():
            pyarrow.csv.write_csv(pq.read_table(path), folder / f"{path.stem}.csv", options)
        yield folder


def read_cpu_s() -> float:
    """Return the CPU seconds so far of this process and its descendants, also the dead ones."""
    own = psutil.Process()
    cpu_s = time.process_time() + own.cpu_times().children_user + own.cpu_times().children_system
    for child in own.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = child.cpu_times()
            cpu_s += times.user + times.system + times.children_user + times.children_system
    return cpu_s


def measure_cpu_s(call: Callable[..., object], *arguments: object) -> float:
    started_s = read_cpu_s()
    call(*arguments)
    return read_cpu_s() - started_s


def measure_median_cpu_s(call: Callable[[Path], object], folder: Path) -> float:
    """Return the median of a few turns, which leaves out a cold first one."""
    return statistics.median(measure_cpu_s(call, folder) for _ in range(TURNS))


def fit(model: Pipeline | TableVectorizer, folder: Path) -> None:
    log = dml.read_frame(folder) if any(folder.glob("*.csv")) else dd.read_parquet(folder)
    model.fit(log.drop(columns=TARGET), log[TARGET])


def fit_vectorizer(folder: Path) -> None:
    fit(TableVectorizer(), folder)


def decode(folder: Path) -> None:
    for path in folder.iterdir():
        pq.read_table(path)


def warm_up(kind: str) -> None:
    with click_log(N_WARM_UP_ROWS) as folder:
        fit(PIPELINES[kind](), folder)


def compute_loss(model: Pipeline, folder: Path) -> float:
    test = pd.read_parquet(folder)
    return float(log_loss(test[TARGET], model.predict_proba(test.drop(columns=TARGET))))


def compare_cpu(what: str, cpu_s: float, reference_s: float, target: float) -> Figure:
    detail = f"{cpu_s:.3g} against {reference_s:.3g} CPU seconds"
    return Figure(what, cpu_s / reference_s, "x", target, detail)


def bench_peer(scale: float, python: str) -> Part:
    """Fit the pipelines in this process, beside polars with LightGBM on the same files."""
    n_rows = int(scale * N_ROWS)
    script = Path(__file__).with_name("click_peer.py")
    figures = []
    with (
        click_log(n_rows) as parquet,
        as_csv(parquet) as csv,
        click_log(int(scale * N_TEST_ROWS), seed=1) as test,
    ):
        for suffix, train in {"": parquet, " from CSV": csv}.items():
            peer = json.loads(subprocess.check_output([python, script, train, test, TARGET]))
            for kind, target in PEER_TARGETS[suffix].items():
                warm_up(kind)
                model = PIPELINES[kind]()
                cpu_s = measure_cpu_s(fit, model, train)
                name = f"click log of {n_rows:,} rows, {kind}{suffix}"
                what = f"{name}, CPU time over polars with LightGBM"
                figures.append(compare_cpu(what, cpu_s, peer["cpu_s"], target))
                loss = compute_loss(model, test)
                detail = f"{loss:.4f}; LightGBM has {peer['loss']:.4f}"
                figures.append(Figure(f"{name}, test log loss", loss, "", 0.514, detail))
    return Part(figures)


def compare_with_decoding(table: str, folder: Path, target: float) -> Part:
    what = f"`TableVectorizer.fit` on {table}, CPU time over decoding it with pyarrow"
    fit_s = measure_median_cpu_s(fit_vectorizer, folder)
    return Part([compare_cpu(what, fit_s, measure_median_cpu_s(decode, folder), target)])


def bench_decoding(scale: float) -> Part:
    """Compare learning the columns of a click log with decoding it."""
    n_rows = int(scale * N_ROWS)
    with click_log(n_rows) as folder:
        return compare_with_decoding(f"a click log of {n_rows:,} rows", folder, target=4.0)


def bench_wide(scale: float, n_columns: int = 2000, n_files: int = 4) -> Part:
    """Compare learning many columns with decoding them. A tenth are text, the rest numbers."""
    file_rows = int(scale * 10_000)
    rng = np.random.default_rng(0)
    categories = [f"category {number}" for number in range(20)]
    with temporary_folder() as folder:
        for number in range(n_files):
            columns = {
                f"x{j}": rng.normal(size=file_rows) if j % 10 else rng.choice(categories, file_rows)
                for j in range(n_columns)
            }
            columns[TARGET] = rng.integers(2, size=file_rows)
            pd.DataFrame(columns).to_parquet(folder / f"{number}.parquet")
        table = f"a table of {n_files * file_rows:,} x {n_columns:,}"
        return compare_with_decoding(table, folder, target=5.0)


def bench_small_files(scale: float, file_rows: int = 500) -> Part:
    """Compare learning the columns from many small files and from one."""
    n_files = max(int(scale * 400), 2)
    n_rows = n_files * file_rows
    with click_log(n_rows, n_files=1) as one, click_log(n_rows, n_files) as many:
        one_s = measure_median_cpu_s(fit_vectorizer, one)
        many_s = measure_median_cpu_s(fit_vectorizer, many)
        reading_s = measure_median_cpu_s(lambda folder: dd.read_parquet(folder).compute(), many)
    figure = Figure(
        what=f"`TableVectorizer.fit` on {n_rows:,} rows in {n_files} files, CPU time without "
        "Dask's reading over that for one file",
        value=(many_s - reading_s) / one_s,
        unit="x",
        target=3.0,
        detail=f"{many_s:.3g} against {one_s:.3g} CPU seconds; reading takes {reading_s:.3g}",
    )
    return Part([figure])


def start_counting_reads(client: Client) -> Callable[[], int]:
    """Return a function that tells how many bytes of Parquet the workers have read from now on."""

    def start(dask_worker: Worker) -> None:
        read = LocalFileOpener.read
        dask_worker.reads_bytes = []

        def read_and_count(file: LocalFileOpener, *arguments: int) -> bytes:
            content = read(file, *arguments)
            if file.path.endswith(".parquet"):
                dask_worker.reads_bytes.append(len(content))
            return content

        LocalFileOpener.read = read_and_count

    def add_up(dask_worker: Worker) -> int:
        return sum(getattr(dask_worker, "reads_bytes", ()))

    client.run(start)
    return lambda: sum(client.run(add_up).values())


def write_predictions(model: Pipeline, source: Path, folder: Path) -> None:
    probabilities = model.predict_proba(dd.read_parquet(source).drop(columns=TARGET))
    with dml.supervise():
        probabilities.to_frame(["no_click", "click"]).to_parquet(folder)


def bench_large(kind: str, scale: float) -> Part:
    """Fit, save and predict a log that is larger than two workers of 1 GB."""
    n_rows = int(scale * N_LARGE_ROWS)
    n_few_rows = int(scale * N_ROWS)
    model = PIPELINES[kind]()
    with (
        click_log(n_rows) as large,
        click_log(n_few_rows) as small,
        temporary_folder() as output,
        cluster(memory_limit=f"{LIMIT_BYTES}B") as client,
    ):
        pids = client.run(os.getpid)
        with PeakMemory(pids.values()) as memory:
            fit(model, small)  # A smaller log would be fitted here, and leave the workers cold.
            small_s = measure_cpu_s(fit, model, small)
            count_read_bytes = start_counting_reads(client)
            large_s = measure_cpu_s(fit, model, large)
            n_reads = count_read_bytes() / sum(path.stat().st_size for path in large.iterdir())
            dml.save(model, output / "model.zarr")
            predicting_s = measure_cpu_s(write_predictions, model, large, output / "predictions")
        statuses = client.run(lambda dask_worker: dask_worker.status.name)
    n_lost = sum(statuses.get(worker) != "running" for worker in pids)
    name = f"click log of {n_rows:,} rows to a saved model on two workers of 1 GB, {kind}"
    figures = [
        Figure(
            what=f"{name}, CPU time per row over that of {n_few_rows:,} rows",
            value=(large_s / n_rows) / (small_s / n_few_rows),
            unit="x",
            target=1.5,
            detail=f"{large_s:.0f} and {small_s:.0f} CPU seconds; predictions to Parquet take "
            f"{predicting_s:.0f}",
        ),
        Figure(
            what=f"{name}, reads of the files",
            value=round(n_reads, 1),
            unit="",
            target=3.0,
            detail=f"{n_reads:.2f} times their bytes; each read of a footer adds 64 kB",
        ),
        Figure(f"{name}, workers killed or left paused", n_lost, "", 0, "including predictions"),
        Figure(
            what=f"{name}, a worker's memory over its limit",
            value=max(memory.peak) / LIMIT_BYTES,
            unit="x",
            target=0.95,
            detail=f"{max(memory.peak) / 1e6:.0f} MB at the peak",
        ),
    ]
    return Part(figures)


def fit_with_a_killed_worker(model: Pipeline, folder: Path, client: Client) -> None:
    killed = []

    def kill_once(event: object) -> None:
        if isinstance(event, RoundEnded) and event.round >= 2 and not killed:
            killed.append(workers_of(client)[0])
            kill(client, killed)

    model[-1].set_params(callbacks=[kill_once])
    fit(model, folder)
    assert killed, "the fit ended before a worker was killed"


def bench_identical(kind: str, scale: float) -> Part:
    """Compare the models of small workers, also after a kill, with that of large workers."""
    n_rows = int(scale * N_LARGE_ROWS)
    test = make_clicks(N_WARM_UP_ROWS, seed=1)[0].drop_columns(TARGET).to_pandas()
    in_memory, streamed, recovered = (PIPELINES[kind]() for _ in range(3))
    with click_log(n_rows) as folder:
        with cluster(memory_limit="8GB"):
            fit(in_memory, folder)
        with cluster(memory_limit=f"{LIMIT_BYTES}B") as client:
            fit(streamed, folder)
            fit_with_a_killed_worker(recovered, folder, client)
    expected = in_memory.predict_proba(test)
    figures = [
        Figure(
            what=f"click log of {n_rows:,} rows, {kind}, {how}, difference from workers of 8 GB",
            value=float(np.abs(model.predict_proba(test) - expected).max()),
            unit="",
            target=0.0,
            detail=f"the largest among the probabilities of {len(test):,} test rows",
        )
        for how, model in {"on workers of 1 GB": streamed, "with one killed": recovered}.items()
    ]
    return Part(figures)


BESIDE: dict[str, Callable[[float, str], Part]] = {"clicks": bench_peer}
BENCHES: dict[str, Callable[[float], Part]] = {
    "clicks-decoding": bench_decoding,
    "clicks-files": bench_small_files,
    "wide-table": bench_wide,
    **{f"clicks-large-{kind}": partial(bench_large, kind) for kind in PIPELINES},
    **{f"clicks-identical-{kind}": partial(bench_identical, kind) for kind in PIPELINES},
}
