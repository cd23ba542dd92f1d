"""One test for each internal of `distributed` that `_utils.compat` or a plugin relies on.

A failure here names what a new release has changed, before the slow tests on clusters do.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import sysconfig
import threading
import time
from importlib import import_module
from pathlib import Path

import dask
import numpy as np
import pytest
from dask.base import get_scheduler
from distributed import (
    Client,
    Event,
    Future,
    KilledWorker,
    LocalCluster,
    Nanny,
    Scheduler,
    SchedulerPlugin,
    Status,
    Worker,
    WorkerPlugin,
    default_client,
    secede,
    wait,
)
from distributed.nanny import WorkerProcess
from support.clusters import DEADLINE_S, wait_until

import dask_dml
from dask_dml._utils.compat import distributed as compat

PACKAGE = Path(dask_dml.__file__).parent
PLUGINS = {"scheduler_plugin.py", "replicas.py", "worker_plugins.py", "dashboard.py", "board.py"}
# Ruff gives each import a line of its own.
IMPORTED_MODULE = re.compile(r"^ *(?:from|import) ([\w.]+)", re.MULTILINE)


class Recorder(SchedulerPlugin):
    """Records the arguments of the scheduler's hooks, in order."""

    def __init__(self):
        self.calls = []

    def transition(self, key, start, finish, *args, **kwargs):
        self.calls.append(("transition", key, finish, kwargs))

    def log_event(self, topic, msg):
        self.calls.append(("log_event", topic, msg))

    def remove_worker(self, scheduler, worker, *, stimulus_id, **kwargs):
        self.calls.append(("remove_worker", worker, stimulus_id))

    def events(self, topic):
        return [call[2] for call in self.calls if call[:2] == ("log_event", topic)]


@pytest.fixture(scope="module")
def cluster():
    options = {"processes": False, "dashboard_address": "127.0.0.1:0", "silence_logs": 50}
    with LocalCluster(n_workers=1, threads_per_worker=2, **options) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster) as client:
        yield client


@pytest.fixture
def scheduler(cluster, client):
    return cluster.scheduler


@pytest.fixture
def worker(cluster, client):
    return cluster.workers[0]


@pytest.fixture
def recorder(scheduler):
    recorder = Recorder()
    scheduler.add_plugin(recorder, name="recorder")
    yield recorder
    scheduler.remove_plugin("recorder")


@pytest.fixture
def run(client):
    """Await a coroutine, or call a function, in the cluster's event loop."""

    async def call(work):
        return await work if inspect.isawaitable(work) else work()

    return lambda work: compat.in_loop(client, call(work)).result(DEADLINE_S)


@pytest.fixture
def extra_worker(scheduler, run):
    async def start():
        return await Worker(scheduler.address, nthreads=1, dashboard_address=None)

    worker = run(start())
    yield worker
    run(worker.close())


def test_only_compat_and_the_plugins_import_internal_modules():
    def is_internal(module):
        top, *rest = module.split(".")
        if top == "distributed":
            return rest not in ([], ["comm"], ["system"])
        is_private = any(part.startswith("_") or part == "dask_expr" for part in rest)
        return (top == "dask" and is_private) or module.startswith(("zarr.core", "joblib.parallel"))

    uses = [
        (path.name, module)
        for path in PACKAGE.rglob("*.py")
        if path.parent.name != "compat" and path.name not in PLUGINS
        for module in IMPORTED_MODULE.findall(path.read_text("utf-8"))
        if is_internal(module)
    ]
    assert uses == []


# -- used by compat -------------------------------------------------------------------------------


def test_loop_asyncio_loop(client, worker):
    assert compat.in_loop(client, asyncio.sleep(0, "done")).result(DEADLINE_S) == "done"
    assert compat.in_loop(worker, asyncio.sleep(0, "done")).result(DEADLINE_S) == "done"
    assert not compat.is_loop_closed(worker)


def test_scheduler_handlers_are_called_by_attribute(client, scheduler, worker, run, monkeypatch):
    monkeypatch.setitem(scheduler.handlers, "double", lambda value: [value, value])
    for node in (client, worker):
        assert [*run(compat.call_scheduler(node, "double", value=3))] == [3, 3]


def test_an_unknown_handler_replies_none(client, run):
    assert run(compat.call_scheduler(client, "unknown")) is None


def test_rpc_pools_reach_worker_handlers(client, scheduler, worker, run, monkeypatch):
    monkeypatch.setitem(worker.handlers, "fail", lambda: 1 / 0)
    for pool in (compat.connection_pool(client), scheduler.rpc, worker.rpc):
        assert run(compat.call_handler(pool, worker.address, "ping", DEADLINE_S)) == b"pong"
    reply = run(
        compat.call_handler(compat.connection_pool(client), worker.address, "fail", DEADLINE_S)
    )
    assert isinstance(reply, ZeroDivisionError)


def test_get_scheduler_returns_a_method_of_the_client(client):
    assert compat.client_of(get_scheduler()) is client
    assert compat.client_of(get_scheduler(scheduler="threads")) is None


def test_clients_schedulers_and_workers_list_their_instances(client, scheduler, worker):
    for each in (client, scheduler, worker):
        assert each in type(each)._instances


def test_client_status_and_scheduler_address(cluster):
    with Client(cluster, set_as_default=False) as client:
        assert compat.is_connected(client)
        assert compat.address_of(client) == cluster.scheduler_address
    assert not compat.is_connected(client)


def test_client_scheduler_comm_interval(client):
    original_s = client.scheduler_comm.interval
    with compat.shorten_batch_interval(client):
        assert client.scheduler_comm.interval < original_s
    assert client.scheduler_comm.interval == original_s


def test_processes_report_their_python_when_they_connect(client, scheduler, worker):
    python = sysconfig.get_python_version()
    assert compat.get_scheduler_python(client) == python
    assert compat.get_worker_python(scheduler.workers[worker.address]) == python
    assert client.sync(compat.fetch_worker_pythons, client)[worker.address] == python


def test_client_release_key_cancels_a_submitted_task(client):
    future = client.submit(int, key=("pending", 0), resources={"nowhere": 1})
    compat.cancel_keys(client, [("pending", 0)])
    assert future.cancelled()


def test_scheduler_identity(client, scheduler, worker):
    wait_until(lambda: scheduler.workers[worker.address].metrics, "a heartbeat")
    identity = compat.fetch_workers(client)[worker.address]
    assert (identity["status"], identity["nthreads"]) == ("running", 2)
    assert {"name", "host", "resources", "memory_limit"} <= identity.keys()
    assert {"memory", "task_counts"} <= identity["metrics"].keys()
    assert identity["metrics"]["bandwidth"]["total"] > 0
    assert isinstance(scheduler.workers[worker.address], compat.WorkerState)
    assert scheduler.workers[worker.address].identity().keys() == identity.keys()


def test_a_task_counts_as_running_until_it_secedes(client, worker):
    def secede_on_request():
        Event("secede").wait(DEADLINE_S)
        secede()
        Event("end").wait(DEADLINE_S)

    def count():
        client.sync(worker.heartbeat)
        return compat.count_running_tasks(compat.fetch_workers(client)[worker.address])

    future = client.submit(secede_on_request)
    wait_until(lambda: count() == 1, "the task runs")
    Event("secede").set()
    wait_until(lambda: count() == 0, "the task has seceded")
    assert not future.done()
    Event("end").set()
    future.result()


def test_remove_worker_event(client, scheduler, extra_worker, recorder, run):
    address = extra_worker.address
    future = client.submit(int, key="lost", workers=[address])
    wait(future)
    assert compat.fetch_removal(client, address) is None
    assert callable(scheduler.stream_comms[address].abort)
    run(scheduler.remove_worker(address, stimulus_id="evict", expected=True, close=False))
    removal = compat.fetch_removal(client, address)
    assert (removal.is_expected, [*removal.processing], [*removal.lost]) == (True, [], ["lost"])
    # The monitor reads this event, so it must precede the hook.
    (event,) = (each for each in recorder.events("all") if each["action"] == "remove-worker")
    assert event["worker"] == address
    assert {"expected", "processing-tasks"} <= event.keys()
    hook = recorder.calls.index(("remove_worker", address, "evict"))
    assert recorder.calls.index(("log_event", "all", event)) < hook


def test_worker_executors_and_state_nthreads(worker):
    pool, n_threads = compat.task_pool(worker)
    assert n_threads == 2
    assert pool.submit(int, "3").result(DEADLINE_S) == 3


def test_warn_topic(worker, recwarn):
    compat.warn_clients(worker, "from a worker", UserWarning)
    wait_until(lambda: any("from a worker" in str(each.message) for each in recwarn), "a warning")


def test_spec_cluster_plan_requested_and_worker_spec(cluster, client, run):
    cluster.worker_spec["planned"] = cluster.worker_spec[0]
    assert run(compat.start_missing_workers(cluster)) == ""
    client.wait_for_workers(2, timeout=DEADLINE_S)
    wait_until(lambda: "planned" in cluster.workers, "the cluster has the worker")
    del cluster.worker_spec["planned"]
    cluster.scale(1)
    wait_until(lambda: len(cluster.workers) == len(client.nthreads()) == 1, "one worker")
    assert dask.config.get("distributed.deploy.lost-worker-timeout")


def test_protocol_pickle_dumps_and_loads():
    assert compat.loads(compat.dumps(lambda: 3))() == 3
    buffers = []
    content = compat.dumps(np.arange(3), buffer_callback=buffers.append)
    assert len(buffers) == 1
    assert compat.loads(content, buffers=buffers).tolist() == [0, 1, 2]


def test_protocol_serialize():
    assert compat.Serialize([1]).data == [1]


def test_loop_runner():
    runner = compat.LoopRunner()
    runner.start()
    assert runner.is_started()
    assert runner.run_sync(asyncio.sleep, 0, "done") == "done"
    assert runner.loop.asyncio_loop.is_running()
    runner.stop()


def test_get_ip():
    assert compat.get_ip("127.0.0.1") == "127.0.0.1"


def test_get_versions():
    packages = compat.get_versions(["dask", "not-installed"])["packages"]
    assert (packages["dask"], packages["not-installed"]) == (dask.__version__, None)
    assert packages["python"].startswith("3.")


# -- used by the plugins --------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name",
    [
        "address",
        "last_seen",
        "memory_limit",
        "metrics",
        "nanny",
        "nthreads",
        "processing",
        "status",
    ],
)
def test_worker_state_attribute(scheduler, worker, name):
    assert hasattr(scheduler.workers[worker.address], name)


@pytest.mark.parametrize(
    "name",
    [
        "annotations", "dependencies", "key", "loose_restrictions", "priority", "run_spec",
        "suspicious", "who_has", "worker_restrictions",
    ],
)  # fmt: skip
def test_task_state_attribute(client, scheduler, name):
    future = client.submit(int, key=name)
    wait(future)
    assert hasattr(scheduler.tasks[name], name)


@pytest.mark.parametrize("name", ["address", "data", "local_directory", "nanny", "security"])
def test_worker_attribute(worker, name):
    assert hasattr(worker, name)


def test_scheduler_allowed_failures(scheduler):
    assert scheduler.allowed_failures == dask.config.get("distributed.scheduler.allowed-failures")


def test_scheduler_clients_and_plugins(client, scheduler, recorder):
    assert client.id in scheduler.clients
    assert scheduler.plugins["recorder"] is recorder


def test_worker_state_last_seen_is_wall_clock_time(scheduler, worker):
    assert scheduler.workers[worker.address].last_seen == pytest.approx(time.time(), abs=DEADLINE_S)


def test_heartbeat_interval():
    from distributed.scheduler import heartbeat_interval

    assert 0 < heartbeat_interval(1) < heartbeat_interval(1000)


def test_transition_hook_names_the_worker(client, worker, recorder):
    client.submit(int, key="done").result()
    (details,) = (c[3] for c in recorder.calls if c[:3] == ("transition", "done", "memory"))
    assert details["worker"] == worker.address


def test_adaptive_target_handler(scheduler):
    assert scheduler.handlers["adaptive_target"] == scheduler.adaptive_target


def test_scheduler_subscribe_topic(client, scheduler, run):
    received = threading.Event()
    client.subscribe_topic("topic", lambda _: received.set())
    run(lambda: scheduler.subscribe_topic("topic", client.id))
    run(lambda: scheduler.log_event(["other", "topic"], {}))
    assert received.wait(DEADLINE_S)
    run(lambda: scheduler.unsubscribe_topic("topic", client.id))


def test_handle_worker_status_change_and_unrunnable(client, scheduler, worker, recorder, run):
    state = scheduler.workers[worker.address]
    run(lambda: scheduler.handle_worker_status_change("paused", state, "test"))
    try:
        assert state.status == Status.paused
        assert state not in scheduler.running
        future = client.submit(int, workers=["gone"], allow_other_workers=True, key="stranded")
        wait_until(lambda: "stranded" in {task.key for task in scheduler.unrunnable}, "stranded")
    finally:
        run(lambda: scheduler.handle_worker_status_change("running", state, "test"))
    stranded = {task.key: "processing" for task in scheduler.unrunnable if task.loose_restrictions}
    run(lambda: scheduler.transitions(stranded, "test"))
    assert future.result(DEADLINE_S) == 0
    event = recorder.events(worker.address)[0]
    assert (event["action"], event["status"]) == ("worker-status-change", "paused")


def test_retire_workers_returns_the_addresses(scheduler, extra_worker, run):
    address = extra_worker.address
    assert address in run(
        scheduler.retire_workers(workers=[address], close_workers=False, remove=True)
    )


@pytest.mark.parametrize(
    ("prefix", "source"),
    [
        ("nanny-close", Nanny),
        ("check-worker-ttl", Scheduler.check_worker_ttl),
        ("handle-worker-cleanup", Scheduler.handle_worker),
        ("worker-send-comm", Scheduler.worker_send),
        ("send-all-comm", Scheduler.send_all),
    ],
)
def test_stimulus_id_of_a_removal(prefix, source):
    assert f'"{prefix}' in inspect.getsource(source)


def test_active_memory_manager_policies(scheduler):
    from distributed.active_memory_manager import ReduceReplicas, Suggestion

    manager = scheduler.extensions["amm"]
    assert isinstance(manager.policies, set)
    (policy,) = (each for each in manager.policies if isinstance(each, ReduceReplicas))
    assert policy.manager is manager
    assert Suggestion._fields == ("op", "ts", "candidates")


def test_worker_handlers_run_plugin_add_and_plugin_remove(scheduler, worker, run):
    def ask(op, **message):
        return run(compat.call_handler(scheduler.rpc, worker.address, op, DEADLINE_S, **message))

    assert ask("run", function=compat.dumps(int), args=compat.dumps(()))["status"] == "OK"
    assert ask("plugin-add", plugin=compat.dumps(WorkerPlugin()), name="new")["status"] == "OK"
    assert "new" in worker.plugins
    ask("plugin-remove", name="new")
    assert "new" not in worker.plugins


def test_nanny_handlers_and_attributes(scheduler, run, tmp_path):
    async def inspect_nanny():
        nanny = Nanny(scheduler.address, local_directory=str(tmp_path))  # It starts no process.
        try:
            assert {"run", "plugin_add", "plugin_remove"} <= nanny.handlers.keys()
            for name in ("pid", "plugins", "process", "scheduler", "status", "worker_address"):
                assert hasattr(nanny, name), name
        finally:
            await nanny.close()

    run(inspect_nanny())
    assert {"timeout", "reason"} <= inspect.signature(Nanny.kill).parameters.keys()
    assert inspect.iscoroutinefunction(Nanny.instantiate)


def test_run_on_worker(scheduler, worker, run):
    def name(prefix, dask_worker):
        return prefix + dask_worker.address

    reply = run(compat.run_on_worker(worker.rpc, worker.address, DEADLINE_S, name, "at "))
    assert reply == f"at {worker.address}"


def test_scheduler_proxy_and_worker_identity(client, worker, run):
    message = {"msg": {"op": "identity"}, "worker": worker.address}
    assert run(compat.call_scheduler(client, "proxy", **message))["id"] == worker.id


def test_client_timeout_limits_reconnecting(client):
    assert "self._timeout" in inspect.getsource(Client._reconnect)
    assert 'self.status = "connecting"' in inspect.getsource(Client._reconnect)
    with compat.reconnecting_for(client, 1e6):
        assert client._timeout == 1e6
    assert client._timeout < 1e6


def test_a_second_client_becomes_current_and_adopts_keys(client, scheduler, worker):
    future = client.submit(abs, -7)
    wait(future)
    with compat.connect_from_worker(worker) as other, compat.using_client(other):
        assert default_client() is other
        assert compat.client_of(get_scheduler()) is other
        assert callable(scheduler.client_comms[other.id].abort)
        adopted = Future(future.key, other)
        compat.adopt_keys(other, [future.key])
        assert adopted.result(DEADLINE_S) == 7
    assert default_client() is client


def test_scheduler_holds_keys_for_a_client_that_never_connected(client, scheduler, run):
    future = client.submit(abs, -8)
    wait(future)
    run(lambda: scheduler.client_desires_keys([future.key], "owner"))
    assert "owner" in {each.client_key for each in scheduler.tasks[future.key].who_wants}
    run(lambda: scheduler.remove_client("owner"))
    assert "owner" not in scheduler.clients


def test_worker_process_status():
    assert "self.status = Status.starting" in inspect.getsource(WorkerProcess.start)


def test_threadpoolexecutor_has_daemon_threads():
    from distributed.threadpoolexecutor import ThreadPoolExecutor

    with ThreadPoolExecutor(1, thread_name_prefix="test") as pool:
        assert pool.submit(threading.current_thread).result(DEADLINE_S).daemon


def test_killed_worker_last_worker(scheduler, worker):
    assert KilledWorker("key", scheduler.workers[worker.address], 1).last_worker.address


def test_system_limits():
    assert import_module("distributed.system").MEMORY_LIMIT > 0
    assert import_module("dask.system").CPU_COUNT > 0


def test_scheduler_http_application(scheduler):
    assert isinstance(scheduler.http_application.applications, list)
    assert callable(scheduler.http_application.add_application)


def test_bokeh_applications_and_template_variables(scheduler):
    from bokeh.application import Application
    from bokeh.server.contexts import ApplicationContext
    from distributed.dashboard.scheduler import template_variables

    (bokeh,) = (app for app in scheduler.http_application.applications if hasattr(app, "app_paths"))
    assert isinstance(bokeh.prefix, str)
    assert type(bokeh._applications["/status"]) is type(ApplicationContext(Application(), url="/"))
    assert template_variables(scheduler)["pages"] is template_variables(scheduler)["pages"]


def test_cancelling_a_shielded_gather_leaves_the_others_alone(client):
    futures = client.map(abs, [-1, -2, -3])
    wait(futures)

    async def cancel_one(n_steps):
        first, second = (
            asyncio.ensure_future(compat.gather_shielded(client, [future], None))
            for future in futures[:2]
        )
        for _ in range(n_steps):
            await asyncio.sleep(0)
        first.cancel()
        return await second + await compat.gather_shielded(client, futures[2:], None)

    for n_steps in range(20):
        assert compat.in_loop(client, cancel_one(n_steps)).result(DEADLINE_S) == [2, 3]


def test_cancelling_a_key_in_the_middle_of_a_graph_keeps_the_clients_other_results(client):
    kept = client.submit(abs, -1)
    first = client.submit(abs, -2)
    last = client.compute(dask.delayed(abs)(dask.delayed(abs)(first)), optimize_graph=False)
    assert last.result() == 2
    compat.cancel_keys(client, [first.key])
    assert client.submit(max, kept, 0).result(timeout=30) == 1


def test_the_scheduler_can_read_what_a_function_returns_on_a_worker(client, scheduler, worker):
    request = compat.run_on_worker(scheduler.rpc, worker.address, DEADLINE_S, lambda: False)
    assert compat.in_loop(client, request).result() is False
