"""Costs of the page on the dashboard: the client records, and the scheduler answers."""

from __future__ import annotations

import time
from collections.abc import Callable

from figures import Figure, Part

from dask_dml._call.monitoring.dashboard import Board
from dask_dml._call.monitoring.dashboard_client import pause_after_s
from dask_dml._call.monitoring.history import History
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.loop import RoundEnded, RunSpec
from dask_dml._utils.html.rendering import render

ROUNDS_A_SECOND = 100
# The scheduler answers all its viewers so often.
ANSWERS_A_SECOND = 4


def cpu_s(work: Callable[[], object], times: int) -> float:
    """Return the computing time of one call."""
    started_s = time.process_time()
    for _ in range(times):
        work()
    return (time.process_time() - started_s) / times


def shares(n_workers: int) -> tuple[float, float]:
    """Return the shares of a core that recording and answering take."""
    workers = [f"tcp://10.0.0.{number}:1234" for number in range(n_workers)]
    run = RunSpec("run", "newton", "log", 1000, 10, n_workers, 100, 1e-8)
    history = History(run_id="run", run=run, where="on a cluster")
    placement = dict(enumerate(workers))
    result = RoundResult(None, 0.01, dict.fromkeys(workers, 0.01), 100, placement=placement)
    ended = RoundEnded(run, 0, 1, "gradient", 1.0, 0.1, 0, 2.0, result)
    recording = ROUNDS_A_SECOND * cpu_s(lambda: history(ended), 1000)
    describing_s = cpu_s(lambda: history.describe(len(history.rows) - 20), 20)
    recording += describing_s / pause_after_s(n_workers)
    board = Board()
    board.record("client", history.describe())

    def answer() -> str:
        return render("cluster.html", fits=board.fits(workers), now_s=time.time())

    answer()  # compiles the templates
    answering = ANSWERS_A_SECOND * cpu_s(answer, 20)
    return recording, answering


def bench_dashboard(scale: float) -> Part:
    """Record a hundred rounds a second, and answer ten viewers."""
    del scale
    figures = []
    for n_workers in (20, 1000):
        recording, answering = shares(n_workers)
        on = f"{n_workers:,} workers"
        figures += [
            Figure(
                f"recording {ROUNDS_A_SECOND} rounds a second for the dashboard, {on}",
                100.0 * recording,
                "% of a core",
                1.0,
                "in the client",
            ),
            Figure(
                f"the dashboard's page for ten viewers, {on}",
                100.0 * answering,
                "% of a core",
                10.0,
                "in the scheduler",
            ),
        ]
    return Part(figures)


BENCHES: dict[str, Callable[[float], Part]] = {"dashboard": bench_dashboard}
