"""The helper plugins of the fault monitor on workers and their nannies."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import asdict
from typing import Any

import dask
import psutil
from distributed import Nanny, Scheduler, Status, Worker
from distributed.diagnostics.plugin import NannyPlugin, WorkerPlugin
from distributed.protocol.pickle import dumps

from dask_dml._asynchronous.transport.message import Message
from dask_dml._asynchronous.transport.sockets import TCPWire
from dask_dml._data.compute import FIRST_IMPORTED, make_interrupt_guard
from dask_dml._distributed.faults.preemption import PreemptionWatch
from dask_dml._distributed.rpc import (
    Answer,
    ResidentShards,
    RoundCall,
    add_answers,
    ask_server,
    forward_call,
)
from dask_dml._distributed.shared_memory import Sender
from dask_dml._utils.threads import stay_awake, take_share

logger = logging.getLogger(__name__)

# Seconds between two looks at the worker's process.
_INSPECT_S = 0.5
# Seconds that a process has to end by itself. A stopped one never does.
_KILL_S = 1.0
# Seconds between two requests to the metadata service.
_NOTICE_S = 2.0
# Seconds that a worker or nanny has to take or drop its plugin; the first import takes a while.
_INSTALL_S = 60.0
_INSTALL_TIMES = 3
_RETRY_S = 3.0
_POLL_S = 0.05
# Number of servers that are sent a plugin at the same time.
_AT_ONCE = 32
# Topic on which workers tell that they compile functions, and the logger that says so.
COMPILING, COMPILING_LOGGER = "dml-compiling", "dask_dml._matrix.kernels.jit"
_PROCESS_STATES = {
    psutil.STATUS_ZOMBIE: "gone",
    psutil.STATUS_DEAD: "gone",
    psutil.STATUS_TRACING_STOP: "traced",
    psutil.STATUS_STOPPED: "stopped",
}


class Helpers:
    """The scheduler's side: installs the helper plugins, and calls their handlers.

    The scheduler's own list of plugins is not used: a worker without this package, or with another
    version of it, could then not join the cluster.

    ``equipped`` has the workers and nannies that have their plugin.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        # The plugins of the last fault monitor may still be being removed.
        name = secrets.token_hex(4)
        self._worker_helper = WorkerHelper(f"dml-worker-{name}")
        self._nanny_helper = NannyHelper(f"dml-nanny-{name}")
        self._turn = asyncio.Semaphore(_AT_ONCE)
        self._tasks: set[asyncio.Task[object]] = set()
        self._is_leaving = False
        self.equipped: set[str] = set()

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Run a coroutine in the background; asyncio logs its failure."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def stop(self) -> None:
        """Cancel all background tasks."""
        for task in self._tasks:
            task.cancel()

    async def ask(self, server: str, op: str, limit_s: float, /, **message: Any) -> Any:
        """Call a handler of a worker or nanny; see `ask_server`."""
        return await ask_server(self._scheduler.rpc, server, op, limit_s, **message)

    def install(self, worker: str, nanny: str | None) -> None:
        """Install the plugins on a worker and its nanny, in the background."""
        self.spawn(self._install(worker, worker, "plugin-add", self._worker_helper))
        if nanny:
            self.spawn(self._install(worker, nanny, "plugin_add", self._nanny_helper))

    def remove_all(self) -> None:
        """Remove the plugins. Installations go on, and remove their plugin at the end."""
        self._is_leaving = True
        for server in self.equipped:
            self.spawn(self._remove(server))

    async def _install(
        self, worker: str, server: str, op: str, plugin: WorkerHelper | NannyHelper
    ) -> None:
        workers = self._scheduler.workers
        # A worker that is told to import this package while it still imports its own modules may
        # deadlock, and its nanny would wait for it forever.
        while worker in workers and workers[worker].status == Status.init:
            await asyncio.sleep(_POLL_S)
        for _ in range(_INSTALL_TIMES):
            async with self._turn:
                # Import the package in a thread first. Otherwise unpickling the plugin imports it
                # on the event loop, which blocks for seconds.
                await self.ask(server, "run", _INSTALL_S, **_IMPORT)
                answer = await self.ask(
                    server, op, _INSTALL_S, plugin=dumps(plugin), name=plugin.name
                )
            if worker not in workers:
                return
            if isinstance(answer, dict) and answer.get("status") == "OK":
                self.equipped.add(server)
                if self._is_leaving:
                    await self._remove(server)
                return
            await asyncio.sleep(_RETRY_S)
        logger.warning(
            "%s took no plugin %s (%r): worker %s is watched by heartbeats and probes alone",
            server, plugin.name, answer, worker,
        )  # fmt: skip

    async def _remove(self, server: str) -> None:
        op, plugin = "plugin_remove", self._nanny_helper.name
        if server in self._scheduler.workers:
            op, plugin = "plugin-remove", self._worker_helper.name
        answer = await self.ask(server, op, _INSTALL_S, name=plugin)
        if isinstance(answer, BaseException):
            logger.info("%s could not be told to drop %s: %r", server, plugin, answer)


class NannyHelper(NannyPlugin):
    """Reports a stopped worker to the scheduler, and inspects and replaces the process.

    The state of the process tells a stopped worker, which is lost, from a busy one, which is not.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def setup(self, nanny: Nanny) -> None:
        """Add the handlers, and begin to look at the process."""
        self._nanny = nanny
        self._handlers = {"dml_inspect": self.inspect_worker, "dml_restart": self.restart_worker}
        nanny.handlers.update(self._handlers)
        self._reporting = asyncio.get_running_loop().create_task(self._report_stops())

    def teardown(self, nanny: Nanny) -> None:
        """Stop looking, and remove the handlers."""
        self._reporting.cancel()
        _remove_handlers(nanny, self._handlers)

    async def _report_stops(self) -> None:
        """Report twice a second for how long the process has been stopped.

        A process that used the CPU since the last look was stopped for a moment only.
        """
        before, since_s = None, 0.0
        # The plugin is set up anew for each worker of this nanny.
        while self._nanny.plugins.get(self.name) is self:
            await asyncio.sleep(_INSPECT_S)
            pid, now_s = self._nanny.pid, time.monotonic()
            state, cpu_s = inspect_process(pid)
            if state != "stopped" or (pid, cpu_s) != before:
                before, since_s = (pid, cpu_s), now_s
                continue
            try:
                await self._nanny.scheduler.dml_stopped(
                    worker=self._nanny.worker_address, stopped_s=now_s - since_s
                )
            except OSError as error:
                logger.info("the scheduler did not take the report of a stop: %r", error)

    def inspect_worker(self, worker: str) -> str:
        """Return the state of a worker's process; "unknown" while another one starts."""
        if self._is_starting:
            # The nanny has the address of the previous process until the new one is up.
            return "unknown"
        return (
            inspect_process(self._nanny.pid)[0] if self._nanny.worker_address == worker else "gone"
        )

    async def restart_worker(self, worker: str) -> str:
        """Replace the process of a worker, unless that has happened already.

        Returns the address of the new worker.
        """
        nanny = self._nanny
        if nanny.worker_address == worker:
            if not self._is_starting:
                if nanny.status == Status.closing_gracefully:
                    nanny.status = Status.running
                # SIGKILL first: a process that wakes up in the time it has to end finds that the
                # scheduler removed it, and closes its nanny, which then ends the new process.
                with suppress(psutil.NoSuchProcess):
                    if nanny.pid is not None:
                        psutil.Process(nanny.pid).kill()
                await nanny.kill(timeout=_KILL_S, reason="dml-worker-evicted")
            await nanny.instantiate()
        return str(nanny.worker_address)

    @property
    def _is_starting(self) -> bool:
        return getattr(self._nanny.process, "status", None) == Status.starting


def inspect_process(pid: int | None) -> tuple[str, float]:
    """Find out the state of a process, and the CPU seconds that it has used.

    The state is "running", also of idle processes, "swapping", "stopped" by a signal, "traced" by a
    debugger, "gone", or "unknown".
    """
    if pid is None:
        return "gone", 0.0
    try:
        process = psutil.Process(pid)
        status, cpu = process.status(), process.cpu_times()
    except psutil.NoSuchProcess:
        return "gone", 0.0
    except psutil.AccessDenied:
        return "unknown", 0.0
    state = _PROCESS_STATES.get(status, "running")
    if status == psutil.STATUS_DISK_SLEEP and psutil.swap_memory().used > 0:
        state = "swapping"
    return state, cpu.user + cpu.system


class WorkerHelper(WorkerPlugin):
    """Probes other workers, does and forwards calls, and reports notices of preemption.

    The worker's Dask configuration may set ``dml.preemption.provider``, ``dml.preemption.url`` and
    ``dml.preemption.heed-rebalance``; see `PreemptionWatch`.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def setup(self, worker: Worker) -> None:
        """Add the handlers, and begin to ask for notices."""
        self._worker = worker
        self._resident = ResidentShards(worker)
        self._key = secrets.token_bytes(32)
        self._wire: TCPWire | None = None
        self._sender = Sender()
        self._handlers: dict[str, Callable[..., Any]] = {
            "dml_probe": self.probe,
            "dml_state": self.read_status,
            "dml_call": self.do_call,
            "dml_open_wire": self.open_wire,
        }
        worker.handlers.update(self._handlers)
        # Without a nanny, it may be in the client's process.
        self._has_own_process = getattr(worker, "nanny", None) is not None
        if self._has_own_process:
            logging.getLogger(COMPILING_LOGGER).addFilter(self._tell_client)
        watch = PreemptionWatch(
            # Dask reads the word "none" in an environment variable as None.
            dask.config.get("dml.preemption.provider", "auto") or "none",
            dask.config.get("dml.preemption.url", None),
            heed_rebalance=bool(dask.config.get("dml.preemption.heed-rebalance", False)),
        )
        self._reporting = asyncio.get_running_loop().create_task(self._report_notices(watch))

    def teardown(self, worker: Worker) -> None:
        """Stop asking, and remove the handlers."""
        self._reporting.cancel()
        logging.getLogger(COMPILING_LOGGER).removeFilter(self._tell_client)
        _remove_handlers(worker, self._handlers)
        if self._wire is not None:
            self._wire.close()

    def _tell_client(self, record: logging.LogRecord) -> bool:
        """Have the client show a message, which all workers log at the same time."""
        self._worker.log_event(COMPILING, record.getMessage())
        return False

    async def probe(self, address: str, timeout_s: float) -> bool:
        """Ping another worker on behalf of the scheduler."""
        return bool(await ask_server(self._worker.rpc, address, "ping", timeout_s) == b"pong")

    def read_status(self) -> str:
        """Return the worker's own status, which may differ from the scheduler's record."""
        return str(self._worker.status.name)

    async def do_call(self, call: tuple[Any, ...]) -> Answer:
        """Do this worker's shards of a round, and forward the `RoundCall` to the workers below."""
        received = RoundCall(*call)
        own, below = await asyncio.gather(
            asyncio.to_thread(self._resident.do, received), forward_call(self._worker.rpc, received)
        )
        return (add_answers([own, *below], received.n_blocks) if below else own).packed

    def open_wire(self) -> tuple[str, bytes]:
        """Return an address for calls without event loops, on this machine, and its key."""
        if self._wire is None:
            self._wire = TCPWire(
                "127.0.0.1", self._answer_directly, self._key, after_answer=stay_awake
            )
        return self._wire.address, self._key

    def _answer_directly(self, message: Message) -> Message:
        # With more threads, this one may start some. In the client's process it would take its GIL.
        if self._worker.state.nthreads == 1 and self._has_own_process:
            take_share(*message.values["share"])
        answer = self._resident.do(RoundCall(*message.values["call"]), n_here=1)
        return self._sender.deliver(message.values["mailbox"], answer.to_message())

    async def _report_notices(self, watch: PreemptionWatch) -> None:
        """Report each new notice of the cloud, until the scheduler takes it."""
        taken = ""
        while True:
            notice = await watch.poll()
            if notice is not None and notice.detail != taken:
                report = {"worker": self._worker.address, **asdict(notice)}
                try:
                    if await self._worker.scheduler.dml_notice(**report):
                        taken = notice.detail
                except OSError as error:
                    logger.info("the scheduler did not take the notice %s: %r", notice, error)
            await asyncio.sleep(_NOTICE_S)


def _remove_handlers(server: Nanny | Worker, handlers: dict[str, Callable[..., Any]]) -> None:
    """Remove the handlers of a plugin, but not those of a later one."""
    for name, handler in handlers.items():
        if server.handlers.get(name) == handler:
            del server.handlers[name]


def importer() -> Callable[..., Coroutine[Any, Any, str]]:
    """Make a function that imports this package on a worker, and makes it ignore Ctrl-C.

    Being local, the function is pickled with its code, so that it runs on workers that do not have
    the package. It imports in a thread of its own, because a process waits at its end for asyncio's
    own threads, and a nanny does not wait for seconds.

    Returns a coroutine function without arguments, which returns the version of the package.
    """
    ignore_interrupts, names = make_interrupt_guard(), FIRST_IMPORTED

    async def import_package(dask_worker: Any = None) -> str:
        import asyncio
        import importlib
        from contextlib import suppress

        from distributed.threadpoolexecutor import ThreadPoolExecutor

        ignore_interrupts(dask_worker)
        loop = asyncio.get_running_loop()
        thread: Any = ThreadPoolExecutor(1, thread_name_prefix="dml-import")
        try:
            # The event loop probably imports this next, to unpickle a task. If two threads enter a
            # package by different modules, one of them may see a module that is half imported.
            with suppress(ImportError):
                await loop.run_in_executor(thread, importlib.import_module, "dask.array.core")
            first, *_ = [
                await loop.run_in_executor(thread, importlib.import_module, name) for name in names
            ]
        finally:
            thread.shutdown(wait=False)
        return str(first.__version__)

    return import_package


_IMPORT = {"function": dumps(importer()), "args": dumps(())}
