"""A call leaves the client and the workers as they were, also if four threads make it at once."""

from __future__ import annotations

import logging
import signal
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import dask
import pytest
from dask.callbacks import Callback
from distributed import Client
from support import entry_points
from support.clusters import wait_until
from support.entry_points import ENTRY_POINTS, call_entry_point
from support.tripwire import Source

# These tests' own code changes the configuration, patches the noise, or has pandas write files.
UNFIT_FOR_THREADS = ("small data", "read_frame", "ingest", "supervise", "privacy.")
NAMES = [name for name in ENTRY_POINTS if not any(part in name for part in UNFIT_FOR_THREADS)]
SUSPECTS = [
    "preprocessing.OneHotEncoder",
    "preprocessing.SplineTransformer",
    "recommendation.ranking_metrics",
    "model_selection.GridSearchCV of another library",
    "metrics.evaluate",
    "write_report",
]
# The guide lists the filter on this logger, which stays for 30 seconds.
LISTED_LOGGER = "distributed.worker.memory"


def make_describer():
    """Return a local function, since workers cannot import this module."""
    listed = LISTED_LOGGER

    def describe():
        loggers = {**logging.root.manager.loggerDict}
        return {
            "signals": [id(signal.getsignal(each)) for each in (signal.SIGINT, signal.SIGTERM)],
            "warnings": list(map(repr, [*warnings.filters, warnings.showwarning])),
            "log filters": {
                name: len(logger.filters)
                for name, logger in loggers.items()
                if getattr(logger, "filters", None) and name != listed
            },
            "callbacks": len(Callback.active),
            "configuration": repr(dask.config.config),
        }

    return describe


@pytest.fixture(scope="module")
def threaded():
    with Client(n_workers=1, threads_per_worker=4, dashboard_address=":0") as client:
        yield client


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize(
    "name",
    [name if name in SUSPECTS else pytest.param(name, marks=pytest.mark.soak) for name in NAMES],
)
def test_nothing_is_left_behind(threaded, tmp_path, monkeypatch, name):
    def fit_here(model):  # The original sets Dask's configuration, which threads must not do.
        rows = entry_points.TABLE if hasattr(model, "n_factors") else entry_points.ROWS
        target = (
            None
            if hasattr(model, "n_factors")
            else entry_points.TABLE[entry_points.target_of(model)]
        )
        return (
            model.set_params(runtime=entry_points.LOCAL).fit(rows, target).set_params(runtime=None)
        )

    def is_idle():
        monitor = threaded.cluster.scheduler.plugins.get("dml-fault-monitor")
        return monitor is None or not (monitor._runs or len(monitor._helpers._tasks) > 1)

    def is_guarded():
        return hasattr(signal.getsignal(signal.SIGINT), "dml_guards")

    def describe_all():
        wait_until(is_idle, "the monitor has told the workers")
        wait_until(lambda: not any(threaded.run(is_guarded).values()), "the guard has ended")
        return describe(), threaded.run(describe)

    monkeypatch.setattr(entry_points, "fit_here", fit_here)
    describe = make_describer()
    first, *others = (Source(tmp_path / str(number)) for number in range(5))
    call_entry_point(name, first)  # Imports may add filters.
    with Callback():
        before = describe_all()
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(partial(call_entry_point, name), others))
        assert describe_all() == before
