"""Starts clusters whose workers differ, and kills workers."""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import contextmanager

import dask
from distributed import Nanny, Scheduler, SpecCluster
from distributed.utils import get_mp_context

from dask_dml._utils.compat.distributed import fetch_workers

DEADLINE_S = 60.0


@contextmanager
def cheap_workers():
    """Have new clusters start quickly, and cost little while they are idle.

    Nannies fork their workers from a process that has already imported our modules. All workers
    have the environment variables that this process had when the first one started.
    """
    settings = {
        "distributed.worker.multiprocessing-method": "forkserver",
        # No test reads these measurements, which take two thirds of an idle cluster's CPU time.
        "distributed.worker.profile.enabled": False,
        "distributed.admin.tick.interval": "500ms",
    }
    with dask.config.set(settings):
        # The first call of `get_mp_context` sets a list of Dask's own.
        get_mp_context().set_forkserver_preload(["support.fork_server"])
        yield


def wait_until(condition, what, deadline_s=DEADLINE_S, interval_s=0.02):
    """Wait for a condition that no event signals."""
    pause = threading.Event()
    end_s = time.monotonic() + deadline_s
    while not condition():
        assert time.monotonic() < end_s, f"not within {deadline_s} s: {what}"
        pause.wait(interval_s)


def workers_of(client):
    """Return the addresses of all workers in order."""
    return sorted(fetch_workers(client))


def kill(client, workers):
    """Kill workers by SIGKILL, and wait until the scheduler has noticed."""
    for pid in client.run(os.getpid, workers=workers).values():
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not {*workers} & {*workers_of(client)}, "the scheduler has noticed")


def start_cluster(workers, cls=Nanny):
    """Start workers of one thread each, given the options of each name."""
    return SpecCluster(
        {name: {"cls": cls, "options": {"nthreads": 1, **workers[name]}} for name in workers},
        {"cls": Scheduler, "options": {"host": "127.0.0.1", "dashboard_address": ":0"}},
    )
