from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import dask
import pytest
from distributed import Scheduler, Status
from hypothesis import HealthCheck, settings
from support.clusters import cheap_workers

# These need other programs, and run only when their folder is named: see `make test-deployments`.
collect_ignore = ["deployments"]

# No deadlines, since machines are busy at times; the same examples each time, so that a failure
# comes from a change.
settings.register_profile(
    "project",
    max_examples=25,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("project")

# The tests may run on a cloud VM, whose metadata service they must not contact. Workers and
# programs that tests start inherit the variable.
os.environ["DASK_DML__PREEMPTION__PROVIDER"] = "none"
dask.config.set({"dml.preemption.provider": "none"})

# The fork server and other programs that tests start need to find `support`.
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parent)])
)


@pytest.fixture(scope="session", autouse=True)
def heard_interrupts() -> None:
    """Let Ctrl-C reach the programs that tests start.

    A shell that runs the tests in the background has them ignore the signal, and their children
    inherit that.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def patient_clusters() -> Iterator[None]:
    """Let a LocalCluster keep the nannies of killed workers.

    By default it closes the nanny of a lost worker after 15 seconds if that worker is away at that
    moment, even if it was back in between and the next test has killed it again.
    """
    with dask.config.set({"distributed.deploy.lost-worker-timeout": "1 hour"}):
        yield


@pytest.fixture(scope="session", autouse=True)
def forked_workers() -> Iterator[None]:
    with cheap_workers():
        yield


@pytest.fixture(scope="module", autouse=True)
def closed_clusters() -> Iterator[None]:
    """Fail a file that leaves a cluster running: later tests would measure its time and memory."""
    earlier = {scheduler.id for scheduler in Scheduler._instances}
    yield
    running = {each.id for each in Scheduler._instances if each.status == Status.running}
    assert running <= earlier, "a test of this file has not closed its cluster"


@pytest.fixture
def spawned_workers(forked_workers: None) -> Iterator[None]:
    """Start new workers with the present environment variables."""
    with dask.config.set({"distributed.worker.multiprocessing-method": "spawn"}):
        yield
