"""The helper plugins that the fault monitor installs on workers and their nannies."""

from __future__ import annotations

import asyncio
import logging
import operator
import pickle
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict
from importlib import import_module
from threading import Thread
from typing import Any, TypeVar, cast

import dask
import psutil
from distributed import Nanny, NannyPlugin, Scheduler, Status, Worker, WorkerPlugin
from distributed.comm import get_address_host_port

from dask_dml._faults.detection.preemption import PreemptionWatch
from dask_dml._faults.interrupts import guard_worker
from dask_dml._math.kernels import SOURCE_DIGEST
from dask_dml._utils.compat.distributed import (
    call_handler,
    dumps,
    in_loop,
    keep_nanny_running,
    refresh_handlers,
)
from dask_dml._utils.functions import CallOnLoad
from dask_dml._utils.packing import FIRST_IMPORTED, packed_import
from dask_dml._utils.version import __version__

logger = logging.getLogger(__name__)

Plugin = TypeVar("Plugin", bound=WorkerPlugin)

# Interval at which a nanny inspects its worker's process, in seconds.
_INSPECT_S = 0.5
# Grace period for a worker process to exit by itself, in seconds. A stopped process never does.
_KILL_S = 1.0
# Interval at which a worker polls the cloud's metadata service, in seconds.
_NOTICE_S = 2.0
# Timeout for adding or removing a plugin, in seconds. It is long because the first import is slow.
_INSTALL_S = 60.0
_INSTALL_TIMES = 3
_RETRY_S = 3.0
_POLL_S = 0.05
# Maximum number of workers and nannies on which plugins are installed concurrently.
_MAX_CONCURRENT_INSTALLS = 32
# The topic on which workers and nannies tell the fault monitor that a background loop has failed.
FAILURES_TOPIC = "dml-plugin-failures"
# This is source code, since a pickled function could crash a worker with another Python.
_CREATE_GATE = """
try:
    from dask_dml._data.memory.task_gate import WorkerGate
except ImportError:
    from distributed import WorkerPlugin as WorkerGate
gate = WorkerGate()
"""
_PROCESS_STATES = {
    psutil.STATUS_ZOMBIE: "gone",
    psutil.STATUS_DEAD: "gone",
    psutil.STATUS_TRACING_STOP: "traced",
    psutil.STATUS_STOPPED: "stopped",
}


def run_in_background(
    work: Coroutine[Any, Any, object], on_failure: Callable[[str], None]
) -> asyncio.Task[object]:
    """Start a coroutine. If it raises, log the traceback and pass a summary to ``on_failure``."""

    def check(task: asyncio.Task[object]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            name = getattr(work, "__qualname__", "a background task")
            evidence = f"{name} raised {type(error).__name__}: {error}"
            logger.error("%s", evidence, exc_info=error)
            on_failure(evidence)

    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(check)
    return task


def _pickle_gate() -> bytes:
    """Pickle a `WorkerGate`, which is a plugin that does nothing on a worker that lacks it."""
    names: dict[str, object] = {}
    steps = [CallOnLoad(exec, _CREATE_GATE, names), CallOnLoad(operator.getitem, names, "gate")]
    return pickle.dumps(CallOnLoad(operator.getitem, steps, -1))


class Helpers:
    """Runs on the scheduler, installs our worker and nanny plugins, and calls their handlers.

    The plugins are not registered with the scheduler in the usual way, because a worker that lacks
    this package, or has a different version, would then be unable to join the cluster. Only the
    gate is, since a worker that joins needs it before its first task.

    ``equipped`` holds the addresses of the workers and nannies whose plugin is installed.
    ``on_failure`` receives the description of any error in a background task.
    """

    def __init__(self, scheduler: Scheduler, on_failure: Callable[[str], None]) -> None:
        self._scheduler = scheduler
        self._on_failure = on_failure
        # The plugin names get a random suffix, so that they cannot clash with those of a previous
        # fault monitor that is still removing its own plugins.
        suffix = secrets.token_hex(4)
        self._worker_helper = WorkerHelper(f"dml-worker-{suffix}")
        self._nanny_helper = NannyHelper(f"dml-nanny-{suffix}")
        self._install_slots = asyncio.Semaphore(_MAX_CONCURRENT_INSTALLS)
        self._tasks: set[asyncio.Task[object]] = set()
        self._is_leaving = False
        # For each worker, a lock keeps the requests of `guard_interrupts` in order.
        self._guard_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.equipped: set[str] = set()  # the workers and nannies that have our plugin
        self._importing: set[str] = set()  # those that have just been sent it for the first time
        self._gate_name = f"dml-gate-{suffix}"
        self._ungated = set(scheduler.workers)
        scheduler.worker_plugins[self._gate_name] = _pickle_gate()

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Run a coroutine in the background. It is cancelled if `stop` is called."""
        task = run_in_background(work, self._on_failure)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def stop(self) -> None:
        """Cancel all background tasks."""
        for task in self._tasks:
            task.cancel()

    async def call(self, server: str, op: str, limit_s: float, /, **message: Any) -> Any:
        """Call a handler of a worker or nanny; see `call_handler`."""
        return await call_handler(self._scheduler.rpc, server, op, limit_s, **message)

    def install(self, worker: str, nanny: str | None) -> None:
        """Install the plugins on a worker and its nanny, in the background."""
        if worker in self._ungated:
            self._ungated.remove(worker)
            gate = {"plugin": _pickle_gate(), "name": self._gate_name}
            self.spawn(self.call(worker, "plugin-add", _INSTALL_S, **gate))
        # Dask spells the names of these handlers differently on workers and on nannies.
        self.spawn(self._install(worker, worker, "plugin-add", self._worker_helper))
        if nanny:
            self.spawn(self._install(worker, nanny, "plugin_add", self._nanny_helper))

    def guard_interrupts(self, workers: Iterable[str], *, is_on: bool) -> None:
        """Make workers with a nanny ignore Ctrl-C, or heed it again, in the background."""

        async def tell(worker: str) -> None:
            async with self._guard_locks[worker]:
                await guard_worker(self._scheduler.rpc, worker, "monitor", is_on)

        for worker in workers:
            if self._scheduler.workers[worker].nanny:
                self.spawn(tell(worker))

    async def is_importing(self, server: str, limit_s: float) -> bool:
        """Whether a server is alive, but cannot answer while it imports this package.

        That can take long on a fresh VM. The operating system accepts connections meanwhile.
        """
        if server not in self._importing:
            return False
        try:
            connecting = asyncio.open_connection(*get_address_host_port(server))
            _, writer = await asyncio.wait_for(connecting, limit_s)
        except OSError:
            return False
        writer.close()
        return True

    def remove_all(self) -> None:
        """Remove the plugins. Any that are still being installed are removed once that is done."""
        self._is_leaving = True
        for server in self.equipped:
            self.spawn(self._remove(server))
        self._scheduler.worker_plugins.pop(self._gate_name, None)
        for worker in self._scheduler.workers.keys() - self._ungated:
            self.spawn(self.call(worker, "plugin-remove", _INSTALL_S, name=self._gate_name))

    async def _install(
        self, worker: str, server: str, op: str, plugin: WorkerHelper | NannyHelper
    ) -> None:
        """Install a plugin on ``server``, which is either ``worker`` itself or its nanny."""
        workers = self._scheduler.workers
        # Importing this package while the worker is still importing its own modules can deadlock,
        # and the nanny would then wait for the worker forever.
        while worker in workers and workers[worker].status == Status.init:
            await asyncio.sleep(_POLL_S)
        self._importing.add(server)
        for _ in range(_INSTALL_TIMES):
            async with self._install_slots:
                # Unpickling the plugin imports this module on the event loop. A thread would not
                # block the loop, but its imports could collide with those of arriving tasks.
                reply = await self.call(
                    server, op, _INSTALL_S, plugin=dumps(plugin), name=plugin.name
                )
            self._importing.discard(server)
            if worker not in workers:
                return
            if isinstance(reply, dict) and reply.get("status") == "OK":
                self.equipped.add(server)
                if self._is_leaving:  # `remove_all` was called during the installation.
                    await self._remove(server)
                return
            await asyncio.sleep(_RETRY_S)
        logger.warning(
            "%s did not accept plugin %s (%r): worker %s is watched by heartbeats and probes only",
            server,
            plugin.name,
            reply,
            worker,
        )

    async def _remove(self, server: str) -> None:
        """Remove our plugin from a worker or a nanny, which spell the handler differently."""
        if server in self._scheduler.workers:
            op = "plugin-remove"
            plugin_name = self._worker_helper.name
        else:
            op = "plugin_remove"
            plugin_name = self._nanny_helper.name
        reply = await self.call(server, op, _INSTALL_S, name=plugin_name)
        if isinstance(reply, BaseException):
            logger.info("%s could not remove plugin %s: %r", server, plugin_name, reply)


class NannyHelper(NannyPlugin):
    """Inspects and restarts the worker process, and notifies the scheduler if it is stopped.

    Inspecting the process shows whether a silent worker was stopped by a signal or is merely busy.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def setup(self, nanny: Nanny) -> None:
        """Register the handlers and start monitoring the process."""
        self._nanny = nanny
        self._handlers = {"dml_inspect": self.inspect_worker, "dml_restart": self.restart_worker}
        nanny.handlers.update(self._handlers)
        refresh_handlers(nanny)
        self._reporting = run_in_background(self._report_stops(), self._report_failure)

    def teardown(self, nanny: Nanny) -> None:
        """Stop monitoring the process and remove the handlers."""
        self._reporting.cancel()
        # Dask closes a nanny whose new worker is slow to start. The worker may still join and be
        # asked about, and a request without a handler would be logged with a traceback.
        if nanny.status != Status.closing:
            remove_handlers(nanny, self._handlers)

    def _report_failure(self, evidence: str) -> None:
        effect = "a stopped worker process is now detected by its missing heartbeats only"
        failure = {"worker": self._nanny.worker_address, "evidence": evidence, "effect": effect}
        self._nanny.log_event(FAILURES_TOPIC, failure)

    async def _report_stops(self) -> None:
        """While the process is stopped, report twice a second how long it has been stopped.

        If the process has used CPU time since the last check, the duration is reset to zero.
        """
        last_reading = None
        last_active_s = 0.0
        # The nanny sets up its plugins again for each new worker process. If that replaces this
        # instance with another one, the loop ends.
        while self._nanny.plugins.get(self.name) is self:
            await asyncio.sleep(_INSPECT_S)
            pid = self._nanny.pid
            now_s = time.monotonic()
            state, cpu_s = inspect_process(pid)
            has_run = (pid, cpu_s) != last_reading
            if state != "stopped" or has_run:
                last_reading = (pid, cpu_s)
                last_active_s = now_s
                continue
            try:
                await self._nanny.scheduler.dml_stopped(
                    worker=self._nanny.worker_address, stopped_s=now_s - last_active_s
                )
            except OSError as error:
                logger.info("a stopped worker could not be reported to the scheduler: %r", error)

    def inspect_worker(self, worker: str) -> str:
        """Return the state of a worker's process, or "unknown" while it is being replaced."""
        # The nanny holds the previous worker's address until the new one, which has joined the
        # scheduler by then, has finished its imports.
        is_held = self._nanny.worker_address == worker
        if self._is_starting and is_held:
            return "unknown"
        if not (self._is_starting or is_held):
            return "gone"
        state, _ = inspect_process(self._nanny.pid)
        return state

    async def restart_worker(self, worker: str) -> str:
        """Replace the process of a worker, unless that has happened already.

        Returns the address of the new worker, or "" if the nanny is closing.
        """
        if self._nanny.status == Status.closing:
            return ""
        if self._nanny.worker_address == worker:
            if not self._is_starting:
                await self._kill_worker()
            await self._nanny.instantiate()
        return str(self._nanny.worker_address)

    async def _kill_worker(self) -> None:
        """Kill the worker's process, but keep its nanny running."""
        nanny = self._nanny
        keep_nanny_running(nanny)
        # We send SIGKILL before `nanny.kill`, which allows a grace period. If a stopped process
        # resumed during that period, it would find that the scheduler had removed it and would shut
        # down its nanny. That would also kill the replacement worker.
        with suppress(psutil.NoSuchProcess):
            if nanny.pid is not None:
                psutil.Process(nanny.pid).kill()
        await nanny.kill(timeout=_KILL_S, reason="dml-worker-evicted")

    @property
    def _is_starting(self) -> bool:
        return getattr(self._nanny.process, "status", None) == Status.starting


def inspect_process(pid: int | None) -> tuple[str, float]:
    """Return the state of a process and the CPU seconds that it has used.

    The state is one of "running" (which includes idle), "swapping", "stopped" (by a signal),
    "traced" (by a debugger), "gone" and "unknown".
    """
    if pid is None:
        return "gone", 0.0
    try:
        process = psutil.Process(pid)
        status = process.status()
        cpu = process.cpu_times()
    except psutil.NoSuchProcess:
        return "gone", 0.0
    except psutil.AccessDenied:
        return "unknown", 0.0
    state = _PROCESS_STATES.get(status, "running")
    if status == psutil.STATUS_DISK_SLEEP and psutil.swap_memory().used > 0:
        state = "swapping"
    return state, cpu.user + cpu.system


class WorkerHelper(WorkerPlugin):
    """A worker plugin that pings other workers and reports cloud preemption notices.

    The worker's Dask configuration may set ``dml.preemption.provider``, ``dml.preemption.url`` and
    ``dml.preemption.heed-rebalance``; see `PreemptionWatch`.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def setup(self, worker: Worker) -> None:
        """Register the handlers and start polling for preemption notices."""
        self._worker = worker
        self._handlers: dict[str, Callable[..., Any]] = {
            "dml_probe": self.probe,
            "dml_state": self.read_status,
        }
        worker.handlers.update(self._handlers)
        refresh_handlers(worker)
        watch = PreemptionWatch(
            # Dask parses the value "none" of an environment variable as None.
            dask.config.get("dml.preemption.provider", "auto") or "none",
            dask.config.get("dml.preemption.url", None),
            heed_rebalance=bool(dask.config.get("dml.preemption.heed-rebalance", False)),
        )
        self._reporting = run_in_background(self._report_notices(watch), self._report_failure)

    def teardown(self, worker: Worker) -> None:
        """Stop polling and remove the handlers."""
        self._reporting.cancel()
        remove_handlers(worker, self._handlers)

    async def probe(self, address: str, timeout_s: float) -> bool:
        """Ping another worker on behalf of the scheduler."""
        return bool(await call_handler(self._worker.rpc, address, "ping", timeout_s) == b"pong")

    def read_status(self) -> str:
        """Return the worker's own status, which may differ from the scheduler's record."""
        return str(self._worker.status.name)

    def _report_failure(self, evidence: str) -> None:
        effect = "the worker will not be drained before its machine is preempted"
        failure = {"worker": self._worker.address, "evidence": evidence, "effect": effect}
        self._worker.log_event(FAILURES_TOPIC, failure)

    async def _report_notices(self, watch: PreemptionWatch) -> None:
        """Report each preemption notice once it is due, until the scheduler acknowledges it."""
        acknowledged_detail = ""
        while True:
            notice = await watch.poll()
            if notice and notice.is_due(time.time()) and notice.detail != acknowledged_detail:
                report = {"worker": self._worker.address, **asdict(notice)}
                try:
                    if await self._worker.scheduler.dml_notice(**report):
                        acknowledged_detail = notice.detail
                except OSError as error:
                    logger.info(
                        "the notice %s could not be reported to the scheduler: %r", notice, error
                    )
            await asyncio.sleep(_NOTICE_S)


def remove_handlers(
    server: Nanny | Worker | Scheduler, handlers: dict[str, Callable[..., Any]]
) -> None:
    """Remove a plugin's handlers, unless a newer plugin has already replaced them."""
    for name, handler in handlers.items():
        if server.handlers.get(name) == handler:
            del server.handlers[name]
            refresh_handlers(server)


def ensure_plugin(worker: Worker, name: str, make: Callable[[], Plugin]) -> Plugin:
    """Return a plugin that a worker's tasks share, and add it if this task is the first."""

    async def add() -> None:
        if name not in worker.plugins:  # Another thread may have been quicker.
            await worker.plugin_add(make(), name=name)

    if name not in worker.plugins:
        in_loop(worker, add()).result(_INSTALL_S)
    return cast(Plugin, worker.plugins[name])


def importer(
    prepare: Callable[[Worker], None] | None = None,
    modules: Iterable[str] = (),
) -> Callable[..., Coroutine[Any, Any, str]]:
    """Create a function that imports this package on a worker and prepares the worker for fits.

    If the worker has this version of the package, it then imports ``modules`` and calls
    ``prepare``.

    The function is defined locally so that it is pickled by value, and can therefore be sent to
    workers that lack the package.

    Returns a coroutine function that needs no arguments and returns the package version.
    """
    module_names = FIRST_IMPORTED
    further_imports = packed_import(*modules)
    driver_version = __version__
    driver_digest = SOURCE_DIGEST
    pickled_prepare = None if prepare is None else pickle.dumps(prepare)

    def import_modules(imported: Future[None]) -> None:
        if not imported.set_running_or_notify_cancel():
            return
        try:
            for name in module_names:
                import_module(name)
            if import_module("dask_dml").__version__ == driver_version:
                # Two commits can have the same version. The instruction sets may differ.
                if driver_digest != import_module("dask_dml._math.kernels").SOURCE_DIGEST:
                    raise ImportError("its kernels were built from other sources than ours")
                pickle.loads(further_imports)  # noqa: S301  # like any task
        except Exception as error:  # noqa: BLE001 - it is raised on the event loop
            imported.set_exception(error)
        else:
            imported.set_result(None)

    async def import_package(dask_worker: Worker) -> str:
        # The event loop imports `dask.array` when it unpickles tasks. If our thread did so at the
        # same time, one of them could see a half-initialized module, so we do it first.
        with suppress(ImportError):
            import_module("dask.array")
        # No pool will do. Python's delay the worker's exit for longer than its nanny allows, and
        # shutting down one of Dask's takes a lock that a closing worker holds until its tasks end.
        imported: Future[None] = Future()
        Thread(target=import_modules, args=[imported], name="dml-import", daemon=True).start()
        await asyncio.wrap_future(imported)
        installed_version = str(import_module("dask_dml").__version__)
        if pickled_prepare is not None and installed_version == driver_version:
            pickle.loads(pickled_prepare)(dask_worker)  # noqa: S301  # like any task
        return installed_version

    return import_package
