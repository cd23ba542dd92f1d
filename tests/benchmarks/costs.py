"""Measures the parts of a fit: a pass of the kernel, a round, memory, the import, a message."""

from __future__ import annotations

import math
import multiprocessing
import os
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Self

import dask
import numpy as np
import psutil
import sklearn.linear_model
from dask.sizeof import sizeof
from figures import Figure, Part
from scipy.special import expit, log1p
from threadpoolctl import threadpool_limits
from works import cluster, persisted_rows

from dask_dml._data.blocks.block_source import dask_source
from dask_dml._distributed.executor import ClusterExecutor
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._math.loss.losses import LogisticLoss
from dask_dml._transport.factory import open_transport
from dask_dml._transport.message import Message
from dask_dml._transport.nats_broker import open_broker
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.datasets.synthetic import higgs_like
from dask_dml.linear_model import LogisticRegression, SGDClassifier

NUMPY_ROWS = 16_384
KERNEL_TURNS = 7
STEPS_TURNS = 5


def bench_kernel(scale: float) -> Part:
    """One pass of loss and gradient on one thread, beside the same in blocked NumPy."""
    n_rows = int(4_000_000 * scale)
    X, y = dask.compute(*higgs_like(n_rows))
    rng = np.random.default_rng(0)
    coef = 0.1 * rng.standard_normal(X.shape[1])
    request = Request(LogisticLoss(), np.append(coef, 0.1)[np.newaxis], np.zeros(len(coef)), 1)
    # The survey has classes numbered as bytes, whatever the labels are.
    target = y.astype(np.int8)
    passes: dict[str, Callable[[], object]] = {
        "ours": lambda: block_statistics(request, X, target, None),
        "float64": lambda: numpy_pass(X, y, coef, np.float64),
        "float32": lambda: numpy_pass(X, y, coef, np.float32),
    }
    seconds: dict[str, list[float]] = {name: [] for name in passes}
    with threadpool_limits(1):
        for turn in range(KERNEL_TURNS + 1):
            for name, one_pass in passes.items():
                start_s = time.perf_counter()
                one_pass()
                if turn:
                    seconds[name].append(time.perf_counter() - start_s)
    figures = []
    for name, target_ratio in (("float64", 0.5), ("float32", 1.0)):
        ratios = [o / t for o, t in zip(seconds["ours"], seconds[name], strict=True)]
        figures.append(
            Figure(
                f"a pass of the logistic kernel, {n_rows:,} x 28 float32, one thread, time over "
                f"blocked NumPy in {name}",
                statistics.median(ratios),
                "x",
                target_ratio,
                f"{1e3 * statistics.median(seconds['ours']):.0f} ms against "
                f"{1e3 * statistics.median(seconds[name]):.0f} ms; median of {KERNEL_TURNS} turns",
            )
        )
    return Part(figures)


def numpy_pass(X: Any, y: Any, coef: Any, dtype: type[np.floating[Any]]) -> tuple[float, Any]:
    """Loss and gradient in NumPy, blocks of rows at a time."""
    total = 0.0
    gradient = np.zeros(len(coef) + 1)
    w = coef.astype(dtype)
    for start in range(0, len(y), NUMPY_ROWS):
        rows = X[start : start + NUMPY_ROWS].astype(dtype, copy=False)
        label = y[start : start + NUMPY_ROWS].astype(dtype)
        z = rows @ w + dtype(0.1)
        total += float((np.maximum(z, 0) + log1p(np.exp(-np.abs(z))) - label * z).sum())
        residual = expit(z) - label
        gradient[:-1] += residual @ rows
        gradient[-1] += residual.sum()
    return total, gradient


def bench_steps(scale: float) -> Part:
    """One epoch of stochastic gradient descent in this process, beside scikit-learn."""
    n_rows = int(4_000_000 * scale)
    X, y = dask.compute(*higgs_like(n_rows))
    classes = {"ours": SGDClassifier, "scikit-learn": sklearn.linear_model.SGDClassifier}
    seconds: dict[str, list[float]] = {name: [] for name in classes}
    objectives = {}
    for turn in range(STEPS_TURNS + 1):
        for name, cls in classes.items():
            model = cls(loss="log_loss", max_iter=1, tol=None, random_state=0)
            start_s = time.perf_counter()
            model.fit(X, y)
            if turn:
                seconds[name].append(time.perf_counter() - start_s)
            scores = X @ model.coef_[0] + model.intercept_[0]
            losses = np.logaddexp(0.0, np.where(y == 1, -scores, scores))
            objectives[name] = losses.mean() + 0.5 * model.alpha * np.sum(model.coef_**2)
    ratios = [o / t for o, t in zip(*seconds.values(), strict=True)]
    ours_s, theirs_s = map(statistics.median, seconds.values())
    what = f"an epoch of SGDClassifier(loss='log_loss'), {n_rows:,} x 28 float32"
    return Part(
        [
            Figure(
                f"{what}, time over scikit-learn",
                statistics.median(ratios),
                "x",
                0.5,
                f"{ours_s:.2g} s against {theirs_s:.2g} s; median of {STEPS_TURNS} turns. Ours "
                "includes the shuffle and the pass for the true loss",
            ),
            Figure(
                f"{what}, objective over scikit-learn's",
                objectives["ours"] / objectives["scikit-learn"],
                "x",
                1.0,
                f"{objectives['ours']:.4f} against {objectives['scikit-learn']:.4f}",
            ),
        ]
    )


def bench_round(scale: float) -> Part:
    """Overhead of a round beyond computing, and balance of the work."""
    n_rows = int(4_000_000 * scale)
    figures = []
    for n_blocks, target_ms in ((4, 6.0), (16, 20.0)):
        overhead = []
        balance = []
        with cluster() as client:
            X, y = persisted_rows(client, n_rows, n_rows // n_blocks)
            for _ in range(4):
                history = LogisticRegression(solver="lbfgs", tol=1e-12).fit(X, y).history_
                overhead += list(1e3 * (history["seconds"] - history["busy_s"]))
                balance += list(history["balance"])
            executor = ClusterExecutor(client, dask_source(X, y, None, None))
            placed = Counter(executor.blocks.placed.values())
            executor.close()
            n_workers = len(fetch_workers(client))
        name = f"a round over {n_blocks} blocks of {n_rows // n_blocks:,} x 28 on two workers"
        figures += [
            Figure(
                f"{name}, beyond the slowest worker's computing",
                statistics.median(overhead),
                "ms",
                target_ms,
                f"median of {len(overhead)} rounds, 90 % below {np.quantile(overhead, 0.9):.1f} ms",
            ),
            Figure(
                f"{name}, blocks of the busiest worker over the mean",
                max(placed.values()) * n_workers / placed.total(),
                "x",
                1.1,
                f"its computing time over the mean: median {statistics.median(balance):.2f}",
            ),
        ]
    return Part(figures)


class PeakMemory(threading.Thread):
    """Samples the resident bytes of processes while its block runs, and keeps the largest."""

    def __init__(self, pids: Iterable[int]) -> None:
        super().__init__(daemon=True)
        self._processes = [psutil.Process(pid) for pid in pids]
        self._over = threading.Event()
        self.first = self.peak = [process.memory_info().rss for process in self._processes]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._over.set()
        self.join()

    def run(self) -> None:
        while not self._over.wait(0.01):
            try:
                now = [process.memory_info().rss for process in self._processes]
            except psutil.NoSuchProcess:
                return
            self.peak = [max(pair) for pair in zip(self.peak, now, strict=True)]


def bench_memory(scale: float) -> Part:
    """Resident memory of the client and of the workers while fitting."""
    n_rows = int(12_000_000 * scale)
    with cluster(memory_limit="8GB") as client:
        X, y = persisted_rows(client, n_rows, min(250_000, n_rows // 8))
        # Memory that making the data has left behind is not the fit's.
        client.run(_trim_memory)
        holds = client.run(_held_bytes)
        pids = client.run(os.getpid)
        with PeakMemory([os.getpid(), *pids.values()]) as watch:
            LogisticRegression().fit(X, y)
    worker = max(peak / holds[address] for address, peak in zip(pids, watch.peak[1:], strict=True))
    return Part(
        [
            Figure(
                f"client's memory above idle, {n_rows:,} x 28 float32",
                (watch.peak[0] - watch.first[0]) / 1e6,
                "MB",
                300.0,
                f"resident, {watch.first[0] / 1e6:.0f} MB before and {watch.peak[0] / 1e6:.0f} MB "
                "at the peak",
            ),
            Figure(
                "a worker's memory over the data it holds",
                worker,
                "x",
                1.5,
                f"resident, all of the process, {max(watch.peak[1:]) / 1e6:.0f} MB at the peak for "
                f"{max(holds.values()) / 1e6:.0f} MB of data",
            ),
        ]
    )


def _held_bytes(dask_worker: Any) -> int:
    return sum(map(sizeof, dask_worker.data.values()))


def _trim_memory() -> int:
    import ctypes

    return ctypes.CDLL("libc.so.6").malloc_trim(0)


def bench_import(scale: float) -> Part:
    """Import time above what it is built on, in pairs of fresh processes."""
    del scale

    def seconds(code: str) -> float:
        probe = f"import time; s = time.perf_counter(); {code}; print(time.perf_counter() - s)"
        done = subprocess.run(
            [sys.executable, "-c", probe], capture_output=True, text=True, check=True
        )
        return float(done.stdout)

    base = "import dask.array, distributed, sklearn"
    # With the estimators: the package alone loads next to nothing. Zarr comes with the first store.
    whole = f"{base}, dask_dml, dask_dml.linear_model"
    seconds(whole)
    pairs = [(seconds(whole), seconds(base)) for _ in range(7)]
    extra = statistics.median(ours - theirs for ours, theirs in pairs)
    what = (
        "`import dask_dml, dask_dml.linear_model` above `import dask.array, distributed, sklearn`"
    )
    detail = f"median of 7 pairs; {statistics.median(b for _, b in pairs):.2f} s below it"
    return Part([Figure(what, extra, "s", 0.3, detail)])


def bench_wires(scale: float) -> Part:
    """Push an array to another process and pull one back, on each wire."""
    n_calls = int(2_000 * scale)
    figures = []
    with open_broker("127.0.0.1") as url:
        for transport, target_us in (("tcp", 150.0), ("mq", math.inf)):
            here, there = multiprocessing.get_context("spawn").Pipe()
            server = multiprocessing.get_context("spawn").Process(
                target=_add_pushes, args=(transport, url, there)
            )
            server.start()
            wire = open_transport(transport, "127.0.0.1", lambda message: message, url=url)
            address = here.recv()
            times_us = []
            for step in range(n_calls):
                start_s = time.perf_counter()
                push = Message("push", {"step": step}, {"gradient": np.ones(1_000)})
                assert wire.call(address, push, 10.0) is not None
                times_us.append(1e6 * (time.perf_counter() - start_s))
            wire.close()
            here.send("end")
            server.join()
            low, median, high = np.quantile(times_us, [0.1, 0.5, 0.9])
            figures.append(
                Figure(
                    f"push and pull of 1,000 float64 between processes, transport={transport!r}",
                    float(median),
                    "us",
                    target_us,
                    f"median of {n_calls:,} calls, 80 % from {low:.0f} to {high:.0f} us",
                )
            )
    return Part(figures)


def _add_pushes(transport: str, url: str, pipe: Any) -> None:
    total = np.zeros(1_000)

    def add(message: Message) -> Message:
        np.add(total, message.arrays["gradient"], out=total)
        return Message("pull", {}, {"total": total})

    wire = open_transport(transport, "127.0.0.1", add, url=url)
    pipe.send(wire.address)
    pipe.recv()
    wire.close()


BENCHES: dict[str, Callable[[float], Part]] = {
    "kernel": bench_kernel,
    "steps": bench_steps,
    "round": bench_round,
    "memory": bench_memory,
    "import": bench_import,
    "wires": bench_wires,
}
