"""Measures how fast a fit recovers from lost workers, and what it costs to watch for them."""

from __future__ import annotations

import asyncio
import os
import signal
import statistics
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import psutil
from distributed import Client
from figures import Figure, Part
from fleet import watching_share
from growth import in_turns
from sklearn.pipeline import make_pipeline
from works import cluster, persisted_rows

import dask_dml as dml
from dask_dml._engine.loop import RoundEnded
from dask_dml._transport.rendezvous import Rendezvous
from dask_dml.datasets import synthetic
from dask_dml.linear_model import LogisticRegression, SGDClassifier
from dask_dml.metrics import accuracy_score
from dask_dml.preprocessing import StandardScaler

SIGNALS = {"SIGSTOP": 5.0, "SIGKILL": 1.5}
REPEATS = 5
PAIRS = 9
PAUSE_S = 30.0
FLEET = 1_000
FLEET_S = 20.0


def recovery_s(client: Client, data: Any, name: str) -> float:
    """Seconds from a signal in mid-fit until a round that began after it is complete."""
    sent_s: list[float] = []
    ended_s: list[float] = []

    def strike(pid: int) -> None:
        sent_s.append(time.monotonic())
        os.kill(pid, signal.Signals[name])

    def listen(event: Any) -> None:
        if not isinstance(event, RoundEnded):
            return
        if sent_s:
            ended_s.append(time.monotonic())
        if event.round == 1:
            pid = min(client.run(os.getpid).items())[1]
            threading.Timer(0.05, strike, [pid]).start()

    LogisticRegression(solver="lbfgs", tol=1e-12, callbacks=[listen]).fit(*data)
    # The first round to end had begun before, and may have had all its results.
    return ended_s[1] - sent_s[0]


def bench_recovery(scale: float) -> Part:
    """Stop or kill one of three workers in mid-fit.

    On a tenth of the rows, so that little of the time is spent on computing the lost data again.
    """
    n_rows = int(400_000 * scale)
    figures = []
    for name, target_s in SIGNALS.items():
        times = []
        for _ in range(REPEATS):
            with cluster(n_workers=3) as client:
                data = persisted_rows(client, n_rows)
                LogisticRegression(max_iter=1, solver="lbfgs", tol=0.9).fit(*data)
                times.append(recovery_s(client, data, name))
        detail = (
            f"from the signal until a round begun after it is complete, {n_rows:,} x 28 persisted, "
            f"lost blocks made again; median of {', '.join(f'{t:.2f}' for t in times)} s"
        )
        what = f"{name} of one of three workers"
        figures.append(Figure(what, statistics.median(times), "s", target_s, detail))
    return Part(figures)


def note_updates() -> None:
    """Have this worker note when it takes updates of the parameter server."""
    from dask_dml._distributed.topologies.parameter_server import server

    take = server.ServerState.update
    server.taken_s = []  # type: ignore[attr-defined]

    def note_and_take(state: Any, message: Any) -> bool:
        is_new = take(state, message)
        if is_new:
            server.taken_s.append(time.time())  # type: ignore[attr-defined]
        return is_new

    server.ServerState.update = note_and_take  # type: ignore[method-assign]


def noted_updates() -> list[float]:
    """Return the times that this worker has noted."""
    from dask_dml._distributed.topologies.parameter_server import server

    return getattr(server, "taken_s", [])


def pause_s(client: Client, data: Any, name: str) -> float:
    """Longest time without an update after the parameter server's host got a signal."""
    client.run(note_updates)
    pids = client.run(os.getpid)
    hosts = []
    sent_s = []
    handle = Rendezvous.handle

    def strike() -> None:
        sent_s.append(time.time())
        os.kill(pids[hosts[0]], signal.Signals[name])

    def handle_and_strike(directory: Rendezvous, message: Any) -> Any:
        answer = handle(directory, message)
        if message.kind == "join":
            hosts.append(message.values["worker"])
            if len(hosts) == len(pids):
                threading.Timer(0.5, strike).start()
        return answer

    Rendezvous.handle = handle_and_strike  # type: ignore[method-assign]
    try:
        runtime = dml.Runtime(client, consistency="async")
        SGDClassifier("log_loss", max_iter=100, tol=None, runtime=runtime).fit(*data)
    finally:
        Rendezvous.handle = handle  # type: ignore[method-assign]
    others = [worker for worker in pids if worker != hosts[0]]
    noted = client.run(noted_updates, workers=others, on_error="ignore").values()
    times = sorted(s for each in noted for s in each if s > sent_s[0])
    return float(np.diff([sent_s[0], *times]).max())


def bench_server(scale: float) -> Part:
    """Stop or kill the first host of a parameter server."""
    n_rows = int(400_000 * scale)
    figures = []
    for name in SIGNALS:
        times = []
        for _ in range(REPEATS):
            with cluster(n_workers=3) as client:
                times.append(pause_s(client, persisted_rows(client, n_rows, n_rows // 12), name))
        detail = f"median of {', '.join(f'{t:.2f}' for t in times)} s, {n_rows:,} x 28 rows"
        what = f"longest pause of updates after {name} of the parameter server's host"
        figures.append(Figure(what, statistics.median(times), "s", 1.0, detail))
    return Part(figures)


def lbfgs(client: Client, is_watched: bool, **options: Any) -> LogisticRegression:
    """A model that is fitted on a cluster, with the fault monitor or without."""
    runtime = dml.Runtime(client, faults=dml.FaultPolicy(monitor=is_watched))
    return LogisticRegression(solver="lbfgs", tol=1e-12, runtime=runtime, **options)


def idle_shares(client: Client, data: Any, is_watched: bool) -> list[float]:
    """Percentages of a core that this process and each worker take while a fit pauses."""
    pids = [os.getpid(), *client.run(os.getpid).values()]
    shares: list[float] = []

    def cpu_s() -> list[float]:
        return [sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids]

    def pause(event: Any) -> None:
        if isinstance(event, RoundEnded) and event.round == 1:
            before_s = cpu_s()
            time.sleep(PAUSE_S)
            shares.extend(100.0 * (a - b) / PAUSE_S for a, b in zip(cpu_s(), before_s, strict=True))

    lbfgs(client, is_watched, callbacks=[pause]).fit(*data)
    return shares


def bench_watching(scale: float) -> Part:
    """Compare fits without faults on two clusters, of which one is watched."""
    n_rows = int(4_000_000 * scale)
    with cluster() as plain, cluster() as watched:
        data, other = (persisted_rows(client, n_rows) for client in (plain, watched))
        # This process has both schedulers, and a fault monitor stays for a while after its fit.
        without = idle_shares(plain, data, False)
        shares = idle_shares(watched, other, True)
        ratio, detail = in_turns(
            lambda: lbfgs(watched, True).fit(*other), lambda: lbfgs(plain, False).fit(*data), PAIRS
        )
    what = "a fit's time with the fault monitor, above that without"
    figures = [Figure(what, 100.0 * (ratio - 1.0), "%", 2.0, detail)]
    for name, share, base in zip(("scheduler", "worker"), shares, without, strict=False):
        what = f"a {name}'s share of a core for the fault monitor, two workers"
        detail = (
            f"processor time while a fit pauses for {PAUSE_S:.0f} s, {share:.2f} % against "
            f"{base:.2f} % without the fault monitor"
        )
        figures.append(Figure(what, share - base, "%", 0.5, detail))
    return Part(figures)


def bench_scheduler(scale: float) -> Part:
    """Measure the fault monitor's share of the scheduler's time in a large fleet."""
    del scale
    runs = [asyncio.run(watching_share(FLEET, FLEET_S)) for _ in range(REPEATS)]
    shares = [100.0 * (share - empty) for share, empty in runs]
    _, empty = runs[-1]
    detail = (
        f"CPU of the plugin's process over its time, with Dask's heartbeats noted; less that of an "
        f"event loop that wakes as often and does nothing, {100.0 * empty:.2f} %; median of "
        f"{', '.join(f'{s:.2f}' for s in shares)}"
    )
    name = f"the fault monitor's share of a core, {FLEET:,} workers"
    return Part([Figure(name, statistics.median(shares), "%", 0.5, detail)])


def call_with_policy(call: Callable[[], object], policy: dml.FaultPolicy) -> None:
    with dml.supervise(faults=policy):
        call()


def bench_supervision(scale: float) -> Part:
    """Compare short calls on lazy rows with the fault monitor and without it."""
    n_rows = int(100_000 * scale)
    X, y = synthetic.higgs_like(n_rows, chunk_rows=n_rows // 8)
    calls = {
        "a scaler": partial(StandardScaler().fit, X),
        "a metric": partial(accuracy_score, y, y),
        "a pipeline": partial(make_pipeline(StandardScaler(), LogisticRegression()).fit, X, y),
    }
    figures = []
    with cluster():
        for name, call in calls.items():
            unwatched = partial(call_with_policy, call, dml.FaultPolicy(monitor=False))
            ratio, detail = in_turns(call, unwatched, turns=21)
            what = f"{name} on {n_rows:,} lazy rows, time over that without the fault monitor"
            figures.append(Figure(what, ratio, "x", 1.1, detail))
    return Part(figures)


BENCHES: dict[str, Callable[[float], Part]] = {
    "recovery": bench_recovery,
    "server": bench_server,
    "watching": bench_watching,
    "supervision": bench_supervision,
    "scheduler": bench_scheduler,
}
