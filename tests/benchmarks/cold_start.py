"""What a new machine costs: the first fit, a worker that joins, and code for a baseline CPU."""

from __future__ import annotations

import math
import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

import dask.array as da
from distributed import Client, LocalCluster, wait
from figures import Figure, Part

from dask_dml.callbacks import RoundEnded
from dask_dml.ensemble import HistGradientBoostingClassifier

# Each model's module and constructor, which are the same in scikit-learn.
MODELS = {
    "logistic regression": "linear_model.LogisticRegression()",
    "boosting": "ensemble.HistGradientBoostingClassifier()",
    "a forest of 20 trees": "ensemble.RandomForestClassifier(n_estimators=20, n_jobs=-1)",
    "k-means": "cluster.KMeans()",
}
LARGE_MODELS = {
    "logistic regression": "linear_model.LogisticRegression()",
    "ridge regression": "linear_model.Ridge()",
    "boosting": "ensemble.HistGradientBoostingClassifier(max_iter=20)",
    "k-means": "cluster.KMeans(50, init=X[:50], max_iter=10)",
}
# For each model on its standard input, this prints the seconds of `fit` and `predict`.
FITTER = """
import importlib, sys, time
import numpy as np
library, n_rows, n_columns = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
random = np.random.default_rng(0)
X = random.normal(size=(n_rows, n_columns))
y = (X[:, 0] + X[:, 1] * X[:, 2] + random.normal(size=n_rows) > 0).astype(int)
for line in sys.stdin:
    module = line.partition(".")[0]
    model = eval(line, {module: importlib.import_module(f"{library}.{module}"), "X": X})
    start_s = time.perf_counter()
    model.fit(X, y).predict(X)
    print(time.perf_counter() - start_s, flush=True)
"""
N_PAIRS = 7
ROUNDS_AROUND_JOIN = 30


@contextmanager
def open_fitter(
    library: str, shape: tuple[int, int], **variables: str
) -> Iterator[Callable[[str], float]]:
    """Start a process, and yield a function that times a model in it."""
    with subprocess.Popen(
        [sys.executable, "-P", "-W", "ignore", "-c", FITTER, library, *map(str, shape)],
        env=os.environ | variables,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def time_fit(model: str) -> float:
            print(model, file=process.stdin, flush=True)
            return float(process.stdout.readline())

        yield time_fit


def bench_cold_start(scale: float) -> Part:
    """Time the first fit of a new process, with an empty cache and with a full one."""
    shape = max(int(20_000 * scale), 100), 10
    figures = []
    for name, model in MODELS.items():
        with tempfile.TemporaryDirectory() as cache:
            with open_fitter("dask_dml", shape, NUMBA_CACHE_DIR=cache) as time_fit:
                cold_s = time_fit(model)
            with open_fitter("dask_dml", shape, NUMBA_CACHE_DIR=cache) as time_fit:
                cached_s = time_fit(model)
                second_s = time_fit(model)
        with open_fitter("sklearn", shape) as time_fit:
            peer_s = time_fit(model)
        what = (
            f"{name}, {shape[0]:,} x 10, first fit and predict on a new machine, over scikit-learn"
        )
        detail = (
            f"{cold_s:.2g} s against {peer_s:.2g} s; {cached_s:.2g} s with cached kernels, and "
            f"{second_s:.2g} s for a second fit"
        )
        figures.append(Figure(what, cold_s / peer_s, "x", math.inf, detail))
    return Part(figures)


def bench_baseline_cpu(scale: float) -> Part:
    """Compare code for the CPU of the documented image with code for this very CPU."""
    shape = max(int(500_000 * scale), 100), 50
    cpu = "x86-64-v3" if platform.machine() == "x86_64" else "generic"
    figures = []
    with (
        open_fitter("dask_dml", shape) as time_native,
        open_fitter("dask_dml", shape, NUMBA_CPU_NAME=cpu, NUMBA_CPU_FEATURES="") as time_baseline,
    ):
        for name, model in LARGE_MODELS.items():
            _warm_up, *ratios = (
                time_baseline(model) / time_native(model) for _ in range(N_PAIRS + 1)
            )
            what = f"{name}, {shape[0]:,} x 50, time when compiled for {cpu}, over this CPU"
            detail = f"{N_PAIRS} ratios from {min(ratios):.2f} to {max(ratios):.2f}"
            figures.append(Figure(what, statistics.median(ratios), "x", math.inf, detail))
    return Part(figures)


class EnoughRoundsError(Exception):
    """Ends an endless fit."""


class JoinWatch:
    """A callback that starts a worker, and times whole rounds, with all that lies between them."""

    def __init__(self, start_worker: Callable[[], None]) -> None:
        self._start_worker = start_worker
        self._ended_s = time.perf_counter()
        self.before_s: list[float] = []
        self.meanwhile_s: list[float] = []
        self.after_s: list[float] = []  # from the first round in which the worker has blocks

    def __call__(self, event: object) -> None:
        if not isinstance(event, RoundEnded):
            return
        round_s = time.perf_counter() - self._ended_s
        if len(self.before_s) < ROUNDS_AROUND_JOIN:
            self.before_s.append(round_s)
            if len(self.before_s) == ROUNDS_AROUND_JOIN:
                self._start_worker()
        elif self.after_s or len(event.result.busy_s) > 1:
            self.after_s.append(round_s)
        else:
            self.meanwhile_s.append(round_s)
        if len(self.after_s) == ROUNDS_AROUND_JOIN:
            raise EnoughRoundsError
        self._ended_s = time.perf_counter()


def bench_cold_worker(scale: float) -> Part:
    """Let a worker with an empty cache join a boosting fit. Each worker has a core."""
    n_rows = max(int(2_000_000 * scale), 100_000)
    with ExitStack() as stack:
        cache = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = stack.enter_context(
            LocalCluster(n_workers=1, threads_per_worker=1, dashboard_address=":0", silence_logs=50)
        )
        stack.enter_context(Client(cluster))

        def start_worker() -> None:
            command = [sys.executable, "-m", "dask", "worker", cluster.scheduler_address]
            command += ["--nthreads=1", "--no-nanny", "--no-dashboard", "--local-directory", cache]
            environment = os.environ | {"NUMBA_CACHE_DIR": cache}
            worker = stack.enter_context(
                subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL)
            )
            stack.callback(worker.kill)

        X = da.random.default_rng(0).normal(size=(n_rows, 20), chunks=(n_rows // 8, 20)).persist()
        y = (X[:, 0] + X[:, 1] * X[:, 2] > 0).persist()
        wait([X, y])
        watch = JoinWatch(start_worker)
        model = HistGradientBoostingClassifier(
            max_iter=100_000, learning_rate=0.01, early_stopping=False, callbacks=[watch]
        )
        with suppress(EnoughRoundsError):
            model.fit(X, y)
    usual_s = statistics.median(watch.before_s)
    longest_s = max(watch.meanwhile_s + watch.after_s)
    what = f"boosting, {n_rows:,} x 20, longest round as a new machine joins, over the usual one"
    detail = (
        f"{longest_s:.2g} s against {usual_s:.2g} s, including the move of its blocks, which it "
        f"got after {sum(watch.meanwhile_s):.0f} s"
    )
    return Part([Figure(what, longest_s / usual_s, "x", 3.0, detail)])


def bench_help(scale: float) -> Part:
    """Compare the time of our help with that of Dask's own."""

    def time_help(*command: str) -> float:
        start_s = time.perf_counter()
        subprocess.run(
            [sys.executable, "-m", "dask", *command, "--help"], capture_output=True, check=True
        )
        return time.perf_counter() - start_s

    ratio = statistics.median(time_help("dml") / time_help() for _ in range(N_PAIRS))
    return Part([Figure("`dask dml --help` over `dask --help`", ratio, "x", 1.5, "")])


BENCHES = {
    "cold-start": bench_cold_start,
    "cold-worker": bench_cold_worker,
    "baseline-cpu": bench_baseline_cpu,
    "help": bench_help,
}
