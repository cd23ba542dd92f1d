"""A whole job on a billion generated rows, on two workers of 1 GB of which one is killed."""

from __future__ import annotations

import math
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import psutil
import pyarrow.dataset
from distributed import Client
from figures import Figure, Part, say
from scipy.special import expit
from sklearn.pipeline import make_pipeline
from works import cluster

import dask_dml as dml
from dask_dml._engine.loop import RoundEnded
from dask_dml._utils.threads import repeating
from dask_dml.linear_model import LogisticRegression
from dask_dml.metrics import evaluate
from dask_dml.model_selection import train_test_split
from dask_dml.preprocessing import StandardScaler

N_ROWS = 1_000_000_000
CHUNK_ROWS = 1_000_000
N_WORKERS = 2
LIMIT_BYTES = 1_000_000_000
# A cached row takes up to 24 bytes, and the killed worker's half of them may be written twice. The
# rest is for the sorted scores and the predictions.
DISK_ROW_BYTES = 50

MEANS = np.array([0.0, 10.0, -3.0, 100.0], np.float32)
SCALES = np.array([1.0, 2.0, 0.5, 20.0], np.float32)
# These refer to the standardized features.
COEFFICIENTS = np.array([1.0, -0.5, 0.25, 0.0])
INTERCEPT = -1.0
# Each estimate has a standard error of less than 3 / sqrt(rows), and may be off by four of them.
TOLERANCE_TIMES_ROOT_ROWS = 12.0


def make_features(block_id: tuple[int, ...]) -> np.ndarray:
    random = np.random.default_rng([0, block_id[0]])
    return MEANS + SCALES * random.standard_normal((CHUNK_ROWS, len(MEANS)), np.float32)


def make_labels(X: np.ndarray, block_id: tuple[int, ...]) -> np.ndarray:
    probabilities = expit((X - MEANS) / SCALES @ COEFFICIENTS + INTERCEPT)
    draws = np.random.default_rng([1, block_id[0]]).random(len(X))
    return (draws < probabilities).astype(np.int8)


def make_rows(n_chunks: int) -> tuple[da.Array, da.Array]:
    """Return lazy features and labels, which are generated again whenever they are read."""
    chunks = ((CHUNK_ROWS,) * n_chunks, (len(MEANS),))
    X = da.map_blocks(make_features, chunks=chunks, meta=np.empty((0, 0), np.float32))
    return X, X.map_blocks(make_labels, drop_axis=1, meta=np.empty(0, np.int8))


@dataclass
class Stage:
    """The duration and the peaks of one stage of the job."""

    name: str
    duration_s: float = 0.0
    worker_bytes: int = 0
    client_bytes: int = 0
    disk_bytes: int = 0

    def describe_peaks(self) -> str:
        return (
            f"peaks: a worker {self.worker_bytes / 1e6:.0f} MB, the client "
            f"{self.client_bytes / 1e6:.0f} MB, disk {self.disk_bytes / 1e9:.1f} GB"
        )


class Meter:
    """Samples the disk and the memory of all processes, including workers that replace others."""

    def __init__(self, client: Client, folder: Path) -> None:
        self.stages: list[Stage] = []
        self.worker_pids: set[int] = set()
        self._nannies = list(client.cluster.workers.values())
        self._folder = folder
        self._free_bytes = shutil.disk_usage(folder).free

    def _sample(self, stage: Stage) -> None:
        for pid in filter(None, (nanny.pid for nanny in self._nannies)):
            self.worker_pids.add(pid)
            with suppress(psutil.NoSuchProcess):
                stage.worker_bytes = max(stage.worker_bytes, psutil.Process(pid).memory_info().rss)
        stage.client_bytes = max(stage.client_bytes, psutil.Process().memory_info().rss)
        # A listing of the folder would miss files that are unlinked but still open.
        used_bytes = self._free_bytes - shutil.disk_usage(self._folder).free
        stage.disk_bytes = max(stage.disk_bytes, used_bytes)

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        stage = Stage(name)
        self._sample(stage)
        self.stages.append(stage)
        start_s = time.perf_counter()
        with repeating(lambda: self._sample(stage), interval_s=0.02, name="meter"):
            yield
        stage.duration_s = time.perf_counter() - start_s
        say(f"  {name}: {stage.duration_s:.0f} s; {stage.describe_peaks()}")


def check_disk(folder: Path, n_rows: int) -> None:
    needed_bytes = DISK_ROW_BYTES * n_rows
    free_bytes = shutil.disk_usage(folder).free
    if free_bytes < needed_bytes:
        raise SystemExit(
            f"{n_rows:,} rows need {needed_bytes / 1e9:.1f} GB of disk, but {folder.parent} has "
            f"{free_bytes / 1e9:.1f} GB free: set TMPDIR to a larger disk, or lower --scale"
        )


def fit_with_kill(client: Client, X: da.Array, y: da.Array) -> LogisticRegression:
    """Fit a model, and kill a worker after the first round."""
    victims: list[int] = []

    def kill_once(event: object) -> None:
        if isinstance(event, RoundEnded) and not victims:
            victims.append(min(client.run(os.getpid).values()))
            os.kill(victims[0], signal.SIGKILL)

    model = LogisticRegression(callbacks=[kill_once]).fit(X, y)
    if "worker-lost" not in set(model.faults_["kind"]):
        raise AssertionError("the fit ended before it had lost a worker")
    return model.set_params(callbacks=())


def compare_coefficients(scaler: StandardScaler, model: LogisticRegression, n_rows: int) -> Figure:
    """Compare the fitted model with the one that generated the labels, in the latter's units."""
    slopes = model.coef_[0] / scaler.scale_
    fitted = np.append(slopes * SCALES, model.intercept_ + slopes @ (MEANS - scaler.mean_))
    true = np.append(COEFFICIENTS, INTERCEPT)
    return Figure(
        "largest error of a coefficient or the intercept",
        float(np.abs(fitted - true).max()),
        "",
        TOLERANCE_TIMES_ROOT_ROWS / math.sqrt(n_rows),
        f"fitted {fitted.round(5).tolist()}; the rows were generated with {true.tolist()}",
    )


def run_job(client: Client, meter: Meter, n_chunks: int, output: Path) -> list[Figure]:
    """Run the stages, and return the figures that show whether their results are right."""
    X, y = make_rows(n_chunks)
    n_test = len(y) // 10
    with meter.stage("stratified split"):
        X_train, X_test, y_train, y_test = train_test_split(
            X, y, test_size=0.1, stratify=y, random_state=0
        )
    with meter.stage("scaler"):
        scaler = StandardScaler().fit(X_train)
    with meter.stage("logistic regression, while a worker is killed"):
        model = fit_with_kill(client, scaler.transform(X_train), y_train)
    pipeline = make_pipeline(scaler, model)
    with meter.stage("`evaluate` on the test set"):
        metrics = evaluate(pipeline, X_test, y_test)
    with meter.stage("its predictions to Parquet"), dml.supervise():
        predictions = dd.from_dask_array(pipeline.predict_proba(X_test)[:, 1:], ["probability"])
        predictions.to_parquet(output, write_index=False)

    n_written = pyarrow.dataset.dataset(output).count_rows()
    n_wrong = max(abs(n_rows - n_test) for n_rows in (n_written, metrics["n_rows"]))
    counts = f"{n_written:,} rows in Parquet and {metrics['n_rows']:,} evaluated, of {n_test:,}"
    return [
        compare_coefficients(scaler, model, len(y) - n_test),
        Figure("ROC AUC", metrics["roc_auc"], "", math.inf, f"log loss {metrics['log_loss']:.4f}"),
        Figure("test rows lost or repeated", n_wrong, "", 0.0, counts),
    ]


def list_costs(meter: Meter, n_rows: int) -> list[Figure]:
    """Return the figures of time, memory, disk and deaths."""
    stages = meter.stages
    job = f"the whole job, {n_rows:,} x {len(MEANS)} float32 on two workers of 1 GB"
    total_s = sum(stage.duration_s for stage in stages)
    worker_gb = max(stage.worker_bytes for stage in stages) / 1e9
    client_gb = max(stage.client_bytes for stage in stages) / 1e9
    disk_gb = max(stage.disk_bytes for stage in stages) / 1e9
    n_unplanned = len(meter.worker_pids) - N_WORKERS - 1
    return [
        Figure(job, total_s / 60, "min", math.inf, "including the time to generate the rows"),
        *(
            Figure(stage.name, stage.duration_s / 60, "min", math.inf, stage.describe_peaks())
            for stage in stages
        ),
        Figure("peak memory of a worker", worker_gb, "GB", LIMIT_BYTES / 1e9, "resident"),
        Figure("peak memory of the client", client_gb, "GB", math.inf, "with the scheduler"),
        Figure("peak disk", disk_gb, "GB", math.inf, "the largest drop in free space"),
        Figure("unplanned deaths of workers", n_unplanned, "", 0.0, "one was killed on purpose"),
    ]


def bench_billion(scale: float) -> Part:
    """Split, scale, fit, evaluate and predict rows that take eight times the workers' memory."""
    n_chunks = max(round(scale * N_ROWS / CHUNK_ROWS), N_WORKERS)
    n_rows = n_chunks * CHUNK_ROWS
    with tempfile.TemporaryDirectory(prefix="dml-bench-") as name:
        folder = Path(name)
        check_disk(folder, n_rows)
        with (
            dask.config.set({"temporary-directory": name}),
            cluster(memory_limit=f"{LIMIT_BYTES}B", n_workers=N_WORKERS) as client,
        ):
            meter = Meter(client, folder)
            results = run_job(client, meter, n_chunks, output=folder / "predictions")
    return Part(list_costs(meter, n_rows) + results)


BENCHES: dict[str, Callable[[float], Part]] = {"billion": bench_billion}
