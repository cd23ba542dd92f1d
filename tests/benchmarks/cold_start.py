"""What a new process costs: a worker that joins a fit, and the command line's help."""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress

import dask.array as da
from distributed import Client, LocalCluster, wait
from figures import Figure, Part

from dask_dml.callbacks import RoundEnded
from dask_dml.ensemble import HistGradientBoostingClassifier

N_PAIRS = 7
ROUNDS_AROUND_JOIN = 30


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
    """Let a new worker join a boosting fit. Each worker has a core."""
    n_rows = max(int(2_000_000 * scale), 100_000)
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = stack.enter_context(
            LocalCluster(n_workers=1, threads_per_worker=1, dashboard_address=":0", silence_logs=50)
        )
        stack.enter_context(Client(cluster))

        def start_worker() -> None:
            command = [sys.executable, "-m", "dask", "worker", cluster.scheduler_address]
            command += ["--nthreads=1", "--no-nanny", "--no-dashboard"]
            command += ["--local-directory", folder]
            worker = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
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
    "cold-worker": bench_cold_worker,
    "help": bench_help,
}
