"""Boosted trees on two workers: how long rounds wait, and the memory of many rows."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest import mock

from costs import PeakMemory
from figures import Figure, Part
from growth import seconds_of
from trees import make_ours
from works import cluster, persisted

from dask_dml._distributed.executor import ClusterExecutor
from dask_dml._engine.loop import RoundEnded
from dask_dml.datasets import synthetic

LIMIT_BYTES = 2_000_000_000
CATEGORIES = tuple(range(23, 28))


def bench_waiting(scale: float) -> Part:
    """Count the rounds of a tree, and their time beyond the computing of the busier worker."""
    n_rows = int(2_000_000 * scale)
    n_trees = 100
    waits_s = list[float]()
    ask = ClusterExecutor.run_round

    def timed(*arguments: Any) -> Any:
        result = ask(*arguments)
        waits_s.append(result.seconds - max(result.busy_s.values()))
        return result

    with persisted(synthetic.tabular(n_rows)) as pair:
        make_ours(3, CATEGORIES).fit(*pair)  # warms up
        with mock.patch.object(ClusterExecutor, "run_round", timed):
            make_ours(n_trees, CATEGORIES).fit(*pair)
    what = f"100 trees of 255 leaves, {n_rows:,} x 28 with categories"
    wait_ms = 1e3 * sum(waits_s) / len(waits_s)
    return Part(
        [
            Figure(f"{what}, rounds of a tree", len(waits_s) / n_trees, "", 20.0, ""),
            Figure(
                f"{what}, a round beyond computing",
                wait_ms,
                "ms",
                8.0,
                "mean, with the time to send histograms",
            ),
        ]
    )


def bench_memory(scale: float) -> Part:
    """Grow trees on rows that are larger than the workers' memory, and kill a worker on the way."""
    n_rows = int(30_000_000 * scale)
    n_trees = 20
    with cluster(memory_limit=f"{LIMIT_BYTES}B") as client, ExitStack() as watching:
        watches: dict[int, PeakMemory] = {}

        def watch_and_kill(event: Any = None) -> None:
            for pid in client.run(os.getpid, on_error="ignore").values():
                if pid not in watches:
                    watches[pid] = watching.enter_context(PeakMemory([pid]))
            if isinstance(event, RoundEnded) and event.round == n_trees // 2:
                os.kill(min(watches), signal.SIGKILL)

        watch_and_kill()
        model = make_ours(n_trees, CATEGORIES).set_params(callbacks=[watch_and_kill])
        fit_s = seconds_of(lambda: model.fit(*synthetic.tabular(n_rows)))
    n_lost = int((model.faults_["kind"] == "worker-lost").sum())
    if (n_lost, len(watches)) != (1, 3):
        raise AssertionError(f"{n_lost} of {len(watches)} workers were lost, and not one of three")
    what = f"{n_trees} trees of 255 leaves, {n_rows:,} x 28, a worker's memory over 2 GB"
    peak = max(watch.peak[0] for watch in watches.values()) / LIMIT_BYTES
    detail = f"{fit_s:.3g} s with making the rows; one of two workers was killed and replaced"
    return Part([Figure(what, peak, "x", 1.0, detail)])


BENCHES: dict[str, Callable[[float], Part]] = {
    "trees-waiting": bench_waiting,
    "trees-memory": bench_memory,
}
