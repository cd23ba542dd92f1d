"""A process with another minor version of Python gets no function, since bytecode would crash it.

The processes here only report another version.
"""

import json
from contextlib import ExitStack, contextmanager
from unittest import mock

import dask
import dask.array as da
import pytest
from click.testing import CliRunner
from distributed import Client, Status, Worker
from distributed.versions import get_versions
from support.clusters import wait_until
from support.entry_points import ENTRY_POINTS, call_entry_point
from support.tripwire import Source

import dask_dml as dml
from dask_dml._faults.scheduler_plugin import FaultMonitor
from dask_dml._faults.shortage import ShortageTimer
from dask_dml._tools.cli import main
from dask_dml._utils.compat.distributed import refresh_handlers
from dask_dml.errors import WorkerPackageError
from dask_dml.linear_model import Ridge

X = da.random.default_rng(0).normal(size=(80, 2), chunks=(10, 2))
CALLS = {
    "fit": lambda client: Ridge().fit(X, X[:, 0]),
    "metric": lambda client: dml.metrics.r2_score(X[:, 0], X[:, 1]),
    "submit": lambda client: dml.submit(Ridge(), X, X[:, 0]).result(),
    "chaos": lambda client: dml.chaos.Chaos(client, n_faults=0).__enter__(),
    "jobs": dml.jobs,
}


def open_client():
    return Client(
        n_workers=0,
        threads_per_worker=1,
        processes=False,
        protocol="tcp",
        host="127.0.0.1",
        dashboard_address=":0",
    )


@pytest.fixture
def client():
    with open_client() as client:
        yield client


@contextmanager
def other_python_worker(client):
    """Start a worker that reports Python 3.5, and fail if it is sent any code."""
    receive_code = mock.Mock()

    async def start():
        worker = Worker(client.scheduler.address, nthreads=1, dashboard_address=":0")
        worker.handlers["run"] = receive_code
        worker.handlers["plugin-add"] = receive_code
        worker.handlers["versions"] = report_versions
        refresh_handlers(worker)
        with mock.patch("distributed.worker.get_versions", report_versions):
            return await worker

    worker = client.sync(start)
    try:
        yield worker
    finally:
        client.sync(worker.close)
    receive_code.assert_not_called()
    assert worker.state.transition_counter == 0


def report_versions(packages=None):
    versions = get_versions(packages)
    versions["host"]["python"] = "3.5.1.final.0"
    return versions


class TestAWorkerThatIsThereAlready:
    @pytest.fixture(scope="class")
    @classmethod
    def worker(cls):
        with open_client() as client, other_python_worker(client) as worker:
            yield worker

    @pytest.mark.slow(quick_cases=1)
    @pytest.mark.parametrize("name", ENTRY_POINTS)
    def test_every_entry_point_refuses_it(self, worker, name, tmp_path):
        with pytest.raises(WorkerPackageError, match=rf"{worker.address} has Python 3\.5, but"):
            call_entry_point(name, Source(tmp_path / "source"))
        assert worker.state.transition_counter == 0

    def test_the_doctor_reports_it(self, worker):
        result = CliRunner().invoke(main, ["doctor", "--json"])
        assert result.exit_code == 1
        last_finding = json.loads(result.stdout)["findings"][-1]
        assert f"{worker.address} has Python 3.5" in last_finding["finding"]


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("name", CALLS)
def test_such_a_scheduler_is_refused(client, name):
    scheduler = client.cluster.scheduler
    receive_code = mock.Mock()
    scheduler.handlers["run_function"] = receive_code
    scheduler.handlers["register_scheduler_plugin"] = receive_code
    refresh_handlers(scheduler)
    client.scheduler_comm.comm.remote_info["python"] = (3, 5, 1)
    with pytest.raises(WorkerPackageError, match=r"the scheduler at \S+ has Python 3\.5, but"):
        CALLS[name](client)
    receive_code.assert_not_called()
    assert not scheduler.transition_log


def test_the_workers_are_asked_if_the_scheduler_runs_no_functions():
    with (
        dask.config.set({"distributed.scheduler.blocked-handlers": ["run_function"]}),
        open_client() as client,
        other_python_worker(client),
        pytest.raises(WorkerPackageError, match=r"Python 3\.5"),
    ):
        CALLS["metric"](client)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("monitor", [True, False])
@pytest.mark.parametrize("name", ["fit", "metric"])
def test_a_call_that_waits_for_its_first_worker_refuses_it(client, name, monitor, monkeypatch):
    with ExitStack() as opened, dml.supervise(faults=dml.FaultPolicy(monitor=monitor)):
        worker = other_python_worker(client)
        monkeypatch.setattr(ShortageTimer, "update", lambda *_: opened.enter_context(worker))
        with pytest.raises(WorkerPackageError, match=r"Python 3\.5"):
            CALLS[name](client)


@pytest.mark.slow
def test_a_queued_job_refuses_its_first_worker(client):
    job = dml.submit(Ridge(), X, X[:, 0], name="queued")
    with other_python_worker(client), pytest.raises(WorkerPackageError, match=r"Python 3\.5"):
        job.result()


@pytest.mark.slow
def test_a_worker_that_joins_is_set_aside_while_the_others_go_on(
    client, problem, descent, local, on_round, same_bits
):
    client.cluster.scale(1)
    client.wait_for_workers(1)
    scheduler = client.cluster.scheduler
    data = problem.lazy(problem.X), problem.lazy(problem.two)
    with dask.config.set(scheduler="sync"):
        expected = descent(runtime=local).fit(*data)
    with ExitStack() as opened:
        join = on_round(0, lambda: opened.enter_context(other_python_worker(client)))
        with dml.supervise() as scope:
            same_bits(descent(callbacks=[join]).fit(*data), expected)
            for name in ("fit", "metric", "submit"):
                CALLS[name](client)
            scheduler.plugins[FaultMonitor.name].linger_s = 0.0
        (event,) = scope.faults.query("kind == 'python-differs'").itertuples()
        worker = scheduler.workers[event.worker]
        wait_until(lambda: worker.status == Status.running, "the worker is given back")
