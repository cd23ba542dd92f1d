from __future__ import annotations

import os
import signal
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import dask
import numpy as np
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


@pytest.fixture(scope="module", autouse=True)
def forgotten_clients() -> Iterator[None]:
    """Let later files compute without a client.

    Dask keeps asking for one after a client was closed inside its own `with` block.
    """
    yield
    dask.config.config.pop("scheduler", None)


@pytest.fixture
def spawned_workers(forked_workers: None) -> Iterator[None]:
    """Start new workers with the present environment variables."""
    with dask.config.set({"distributed.worker.multiprocessing-method": "spawn"}):
        yield


@pytest.fixture
def fill_memory() -> Iterator[Callable[..., object]]:
    """A function after which this process has room for no blocks, or for so many bytes of them."""
    from support.memory import leave_room

    with ExitStack() as patches:
        yield lambda *room_bytes: patches.enter_context(leave_room(*room_bytes))


@pytest.fixture
def flights() -> tuple[np.ndarray, np.ndarray]:
    """1,000 rows of 7 features and text labels that depend on them."""
    rng = np.random.default_rng(7)
    X = rng.normal(size=(1_000, 7)).astype(np.float32)
    return X, np.where(X[:, 0] > 0, "late", "early")


@pytest.fixture(scope="session")
def s3_endpoint() -> Iterator[str]:
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    yield f"http://{host}:{port}"
    server.stop()


@pytest.fixture
def s3(s3_endpoint: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """An empty bucket on an S3 server of this process, as ``s3://bucket``."""
    import boto3
    import s3fs

    for name, value in {
        "AWS_ENDPOINT_URL": s3_endpoint,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "test",
        "AWS_DEFAULT_REGION": "us-east-1",
    }.items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    bucket = f"b{uuid.uuid4().hex}"
    boto3.client("s3").create_bucket(Bucket=bucket)
    return f"s3://{bucket}"


@pytest.fixture(scope="module")  # An idle cluster would slow down all later tests.
def cluster() -> Iterator[object]:
    from distributed import LocalCluster

    with LocalCluster(
        n_workers=2, threads_per_worker=1, processes=True, dashboard_address=":0"
    ) as cluster:
        yield cluster


@pytest.fixture
def client(cluster) -> Iterator[object]:
    from distributed import Client

    with Client(cluster) as client:
        yield client
