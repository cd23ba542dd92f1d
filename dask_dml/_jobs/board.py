"""The job board, a scheduler plugin that keeps each job running on some worker until it is done.

A job is a pickled call, such as a fit. The board starts a `Driver` for it on a worker, and starts
another one elsewhere if that worker is lost. It also holds the job's input data on the cluster, and
keeps the driver's messages and the result until a client collects them. A job therefore depends on
neither its client nor any one worker.

The board removes itself from the scheduler when it has no jobs left.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from distributed import Scheduler, SchedulerPlugin
from distributed.scheduler import WorkerState

from dask_dml._compat.distributed import TaskState, dumps, loads, run_on_worker
from dask_dml._distributed.faults.scheduler_plugin import FaultMonitor
from dask_dml._distributed.faults.worker_plugins import importer, run_in_background
from dask_dml._jobs.driver import (
    CANCELLED,
    ERROR,
    PENDING,
    Assignment,
    Instruction,
    LogMessage,
    drop_replicas,
    pickle_error,
    start_driver,
)
from dask_dml._supervision.policy import FaultPolicy, Restriction
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError, FitError, NoWorkersError, WorkerPackageError

logger = logging.getLogger(__name__)

NAME = "dml-job-board"
# A worker that has this Dask resource is preferred as the host of drivers.
DRIVER_RESOURCE = "dml-driver"
# The board keeps this many batches of messages for each job. A client that was away for longer
# misses the oldest ones.
_MAX_BATCHES = 10_000
# Timeout for starting a driver, in seconds. It is long because the worker's first import is slow.
_START_S = 120.0
# Seconds to wait until the scheduler knows a job's input, which its client may have just persisted.
_INPUT_S = 30.0
# The scheduler notices a worker's death within this many seconds of a broken request to it.
_DEATH_NOTICE_S = 5.0
_POLL_S = 0.05


class JobSettings(NamedTuple):
    """What the board needs to know about a job, besides its call."""

    claim: Any  # the key of the task that keeps the cluster from scaling down; see `claim_cluster`
    keys: Sequence[Any]  # the keys of the data that must stay on the cluster
    policy: FaultPolicy
    restriction: Restriction
    expiry_s: float  # how long a result is kept if nobody collects it


@dataclass(eq=False)
class _Job:
    name: str
    token: str  # distinguishes this job from earlier ones of the same name
    call: bytes
    settings: JobSettings
    status: str = PENDING
    outcome: bytes = b""  # the pickled result or error, once the job has ended
    is_cancelled: bool = False
    # The current attempt: its number, the worker that hosts its driver, the ID of the driver's Dask
    # client, and the number of the last report that was accepted.
    attempt: int = 0
    worker: str = ""
    client: str = ""
    n_reports: int = 0
    # The worker that should receive the driver's state, the worker that last received it, and all
    # workers that ever did.
    standby: str = ""
    holder: str = ""
    standbys: set[str] = field(default_factory=set)
    unfit: dict[str, str] = field(default_factory=dict)  # why workers could not start a driver
    batches: deque[bytes] = field(default_factory=lambda: deque(maxlen=_MAX_BATCHES))
    n_batches: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def owner(self) -> str:
        """The name under which the job holds data on the scheduler, as if it were a client."""
        return f"dml-job-{self.token}"

    def post(self, batch: bytes) -> None:
        """Keep a batch of messages for the clients."""
        self.batches.append(batch)
        self.n_batches += 1
        self.notify()

    def notify(self) -> None:
        """Wake up everything that is waiting for a change of this job."""
        self.changed.set()
        self.changed = asyncio.Event()

    async def wait_until(self, condition: Callable[[], object], limit_s: float | None) -> None:
        """Wait until a condition holds or the time limit has passed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while not condition():
                    await self.changed.wait()


class JobBoard(SchedulerPlugin):
    """Runs the jobs of all clients.

    The ``dml_job_*`` methods are registered as scheduler handlers. They return None for an unknown
    job, which is also what Dask replies if the board is not installed.
    """

    name = NAME
    idempotent = True

    async def start(self, scheduler: Scheduler) -> None:
        """Register the handlers."""
        self._scheduler = scheduler
        # For the client of each replaced driver, the tasks that it has not released yet.
        self._abandoned: dict[str, set[TaskState]] = {}
        self._jobs: dict[str, _Job] = {}
        self._tasks: set[asyncio.Task[object]] = set()
        self._handlers = {n: getattr(self, n) for n in dir(self) if n.startswith("dml_job_")}
        scheduler.handlers.update(self._handlers)

    async def before_close(self) -> None:
        """Stop supervising when the scheduler closes."""
        for task in self._tasks:
            task.cancel()

    def remove_worker(self, scheduler: Scheduler, worker: str, **kwargs: Any) -> None:
        """Notice the loss of a driver's worker."""
        for job in self._jobs.values():
            if job.worker == worker:
                job.worker = ""
                job.notify()

    def add_client(self, scheduler: Scheduler, client: str) -> None:
        """Keep track of a replaced driver's tasks, if its client reconnects.

        Dask releases them when it is done with the old connection. But a new connection that comes
        before that overwrites the record of them, so they would stay for ever.
        """
        scheduler.clients[client].wants_what.update(self._abandoned.pop(client, ()))

    # -- requests of clients ----------------------------------------------------------------

    async def dml_job_submit(
        self, name: str, token: str, version: str, call: bytes, settings: bytes
    ) -> str:
        """Accept a job, and return the token of the job that now has this name."""
        if version != __version__:
            raise ClusterError(
                f"the scheduler has dask_dml {__version__} and the client has {version}: install "
                "the same version on both"
            )
        if name in self._jobs:
            return self._jobs[name].token
        job = self._jobs[name] = _Job(name, token, call, loads(settings))
        self._spawn(self._supervise(job), job)
        # The client may release the input as soon as it has the reply.
        clients = self._scheduler.clients
        await job.wait_until(lambda: job.owner in clients or job.status != PENDING, None)
        return token

    def dml_job_list(self) -> dict[str, str]:
        """Return the token of each job, by name."""
        return {name: job.token for name, job in self._jobs.items()}

    async def dml_job_poll(
        self, name: str, token: str, first: int | None, wait_s: float
    ) -> tuple[str, list[bytes], int] | None:
        """Wait up to ``wait_s`` seconds for the end of a job, or for messages from its driver.

        Returns the job's status, the batches of messages from number ``first`` on, and the number
        of the next batch. If ``first`` is None, no messages are wanted.
        """
        if (job := self._get_job(name, token)) is None:
            return None

        def count_new() -> int:
            return 0 if first is None else min(job.n_batches - first, len(job.batches))

        await job.wait_until(lambda: job.status != PENDING or count_new(), wait_s)
        n_new = count_new()
        return job.status, [*islice(reversed(job.batches), n_new)][::-1], job.n_batches

    def dml_job_fetch(self, name: str, token: str) -> bytes | None:
        """Return the pickled result or error of a job that has ended."""
        job = self._get_job(name, token)
        return None if job is None else job.outcome

    def dml_job_cancel(self, name: str, token: str) -> None:
        """Tell a job's driver to stop. The job ends when the driver has done so."""
        if (job := self._get_job(name, token)) is not None:
            job.is_cancelled = True
            job.notify()

    def dml_job_forget(self, name: str, token: str) -> None:
        """Remove a job, whether or not it has ended."""
        if (job := self._get_job(name, token)) is None:
            return
        self._end(job, CANCELLED)
        del self._jobs[name]
        job.notify()
        if not self._jobs and self._scheduler.plugins.get(self.name) is self:
            self._scheduler.remove_plugin(self.name)
            for handler in self._handlers:
                del self._scheduler.handlers[handler]

    def _get_job(self, name: str, token: str) -> _Job | None:
        job = self._jobs.get(name)
        return job if job is not None and job.token == token else None

    # -- reports of drivers -----------------------------------------------------------------

    def dml_job_report(
        self,
        name: str,
        token: str,
        attempt: int,
        number: int,
        client: str,
        batch: bytes,
        holder: str,
        status: str,
        outcome: bytes,
    ) -> Instruction | None:
        """Take a driver's report. Returns None if the driver has been replaced or is not needed.

        A driver repeats a report whose reply got lost, so each ``number`` is accepted only once.
        """
        job = self._get_job(name, token)
        if job is None or job.status != PENDING or job.attempt != attempt or not job.worker:
            return None
        job.client, job.holder = client, holder or job.holder
        if number > job.n_reports and batch:
            job.post(batch)
        job.n_reports = number
        if status != PENDING:
            self._end(job, status, outcome)
        others = [ws.address for ws in self._rank_workers(job) if ws.address != job.worker]
        if job.standby not in others:
            job.standby = others[0] if others else ""
            job.standbys.add(job.standby)
        job.notify()
        return Instruction(job.is_cancelled, job.standby)

    # -- supervising ------------------------------------------------------------------------

    def _spawn(self, work: Any, job: _Job) -> asyncio.Task[object]:
        def fail(evidence: str) -> None:
            error = ClusterError(f"the scheduler could not run job {job.name!r}: {evidence}")
            self._end(job, ERROR, pickle_error(error))

        task = run_in_background(work, fail)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _supervise(self, job: _Job) -> None:
        """Run a job to its end, and remove it if nobody has collected it in time."""
        try:
            await self._hold_input(job)
            await self._keep_driving(job)
        except (ClusterError, FitError) as error:
            self._end(job, ERROR, pickle_error(error))
        await job.wait_until(lambda: self._jobs.get(job.name) is not job, job.settings.expiry_s)
        self.dml_job_forget(job.name, job.token)

    async def _hold_input(self, job: _Job) -> None:
        """Keep the job's input on the cluster, and have the fault monitor watch the workers."""
        scheduler, settings = self._scheduler, job.settings
        # The claim follows any upload of the input, which can take minutes from a laptop.
        deadline_s = time.monotonic() + settings.expiry_s + _INPUT_S
        while settings.claim not in scheduler.tasks and time.monotonic() < deadline_s:
            if job.status != PENDING:
                return
            await asyncio.sleep(_POLL_S)
        deadline_s, keys = time.monotonic() + _INPUT_S, [settings.claim, *settings.keys]
        while unknown := [key for key in keys if key not in scheduler.tasks]:
            if time.monotonic() > deadline_s:
                raise ClusterError(
                    f"the data of job {job.name!r} is no longer on the cluster ({unknown[0]!r} and "
                    f"{len(unknown) - 1} more keys): persist it again"
                )
            await asyncio.sleep(_POLL_S)
        if job.status != PENDING:
            return
        scheduler.client_desires_keys(keys, job.owner)
        job.notify()
        if settings.policy.monitor:
            # The driver's own fits also start the monitor. But the driver's worker may hang between
            # two fits, and the monitor must evict it then too.
            await scheduler.register_scheduler_plugin(FaultMonitor(), idempotent=True)
            demands = dumps((settings.policy, Restriction()))
            scheduler.handlers["dml_watch"](job.owner, job.owner, __version__, demands)

    async def _keep_driving(self, job: _Job) -> None:
        """Start a driver, and a new one whenever its worker is lost, until the job has ended."""
        lost: list[str] = []
        while (worker := await self._wait_for_worker(job)) is not None:
            job.attempt, job.worker, job.n_reports = job.attempt + 1, worker, 0
            previous = lost[-1] if lost else ""
            assignment = Assignment(
                job.name, job.token, job.attempt, job.call, job.holder, previous
            )
            starting = self._spawn(self._start_driver(job, assignment), job)
            await job.wait_until(lambda: job.status != PENDING or not job.worker, None)
            starting.cancel()
            if job.status != PENDING:
                return
            if worker in job.unfit and worker in self._scheduler.workers:
                continue  # No driver ran there, so none was lost.
            lost.append(worker)
            self._disconnect_driver(job)
            if len(lost) > (retries := job.settings.policy.retries):
                raise FitError(
                    f"the driver of job {job.name!r} was lost {len(lost)} times, last on {worker} "
                    f"(FaultPolicy(retries={retries})). Check the workers' logs. If they run out "
                    f"of memory, add a larger one with --resources {DRIVER_RESOURCE}=1",
                    worker=worker,
                )
        self._end(job, CANCELLED)

    async def _wait_for_worker(self, job: _Job) -> str | None:
        """Return the worker that should host the next driver, or None if the job was cancelled."""
        limit_s = job.settings.policy.wait_for_workers_s
        deadline_s = time.monotonic() + limit_s
        if not self._rank_workers(job):
            text = f"no worker can host job {job.name!r}. Waiting for at most {limit_s:g} s"
            job.post(dumps([dumps(LogMessage(logger.name, logging.WARNING, text))]))
        while job.status == PENDING and not job.is_cancelled:
            if ranked := self._rank_workers(job):
                return str(ranked[0].address)
            workers = self._scheduler.workers
            if workers and workers.keys() <= job.unfit.keys():
                worker = next(iter(workers))
                raise WorkerPackageError(
                    f"no worker could start the driver of job {job.name!r}; {worker} failed with "
                    f"{job.unfit[worker]}. Install dask_dml {__version__} on the workers"
                )
            if time.monotonic() > deadline_s:
                raise NoWorkersError(
                    f"no worker could host the driver of job {job.name!r} for {limit_s:g} s "
                    "(FaultPolicy(wait_for_workers_s=...)): start some, and fit again"
                )
            await asyncio.sleep(_POLL_S)
        return None

    def _rank_workers(self, job: _Job) -> list[WorkerState]:
        """Return the workers that may host the job's driver or its state, the best one first."""
        driver = self._scheduler.workers.get(job.worker)
        n_drivers = Counter(each.worker for each in self._jobs.values() if each.status == PENDING)

        def rank(ws: WorkerState) -> tuple[Any, ...]:
            shares_host = driver is not None and ws.host == driver.host
            is_ordinary = DRIVER_RESOURCE not in ws.resources
            return shares_host, is_ordinary, n_drivers[ws.address], -ws.memory_limit, ws.address

        allowed = (
            ws
            for ws in self._scheduler.running
            if ws.address not in job.unfit
            and (DRIVER_RESOURCE in ws.resources or job.settings.restriction.allows(ws))
        )
        return sorted(allowed, key=rank)

    async def _start_driver(self, job: _Job, assignment: Assignment) -> None:
        pool, worker = self._scheduler.rpc, job.worker
        # The package is first imported in a thread, so as not to block the worker's event loop.
        await run_on_worker(pool, worker, _START_S, importer())
        reply = await run_on_worker(pool, worker, _START_S, start_driver, __version__, assignment)
        if isinstance(reply, OSError):
            await asyncio.sleep(_DEATH_NOTICE_S)  # If the worker is dead, this task is cancelled.
        if isinstance(reply, Exception):
            logger.warning("%s could not start a driver for job %r: %r", worker, job.name, reply)
            job.worker, job.unfit[worker] = "", repr(reply)
            job.notify()

    def _disconnect_driver(self, job: _Job) -> None:
        """Release the tasks of a replaced driver, whose process may be stopped but connected."""
        if (client := self._scheduler.clients.get(job.client)) is not None:
            self._abandoned[job.client] = client.wants_what
        if (stream := self._scheduler.client_comms.get(job.client)) is not None:
            stream.abort()
        job.client = ""

    def _end(self, job: _Job, status: str, outcome: bytes = b"") -> None:
        """Record a job's outcome, and release everything else that it has on the cluster."""
        if job.status != PENDING:
            return
        job.status, job.outcome, job.call = status, outcome, b""
        self._scheduler.remove_client(job.owner)
        for worker in job.standbys & self._scheduler.workers.keys():
            drop = run_on_worker(self._scheduler.rpc, worker, _START_S, drop_replicas, job.token)
            self._spawn(drop, job)
        job.notify()
