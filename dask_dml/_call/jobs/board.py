"""The job board, a scheduler plugin that keeps each job running on some worker until it is done.

A job is a pickled call, such as a fit. The board starts a `Driver` for it on a worker, and starts
another one elsewhere if that worker leaves. It also holds the job's input data on the cluster, and
keeps the driver's messages, its log and its result. A job therefore depends on neither its client
nor any one worker.

A process drives one job at a time, because a call may use what the whole process shares, such as
NumPy's global generator. Further jobs are queued.

The board removes itself from the scheduler when it has no jobs left.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Any

from dask.typing import Key
from distributed import Scheduler, SchedulerPlugin
from distributed.scheduler import WorkerState

from dask_dml._call.jobs.driver import start_driver
from dask_dml._call.jobs.interruption import stop_tasks
from dask_dml._call.jobs.messages import (
    MAX_LOG_LINES,
    BoardReply,
    CannotDriveError,
    DriverAssignment,
    DriverReport,
    JobOutcome,
    JobSettings,
    JobSummary,
    LogMessage,
    as_log_lines,
)
from dask_dml._call.jobs.replicas import apply_changes, drop_copy
from dask_dml._call.monitoring.dashboard import DashboardPlugin
from dask_dml._faults.policy import Restriction
from dask_dml._faults.python_versions import PYTHON, make_python_error
from dask_dml._faults.recovery.graphs import is_shared, list_unfinished
from dask_dml._faults.scheduler_plugin import FaultMonitor
from dask_dml._faults.task_keys import is_dml_key
from dask_dml._faults.worker_plugins import importer, run_in_background
from dask_dml._utils.compat.distributed import (
    TaskState,
    call_handler,
    dumps,
    get_worker_python,
    loads,
    refresh_handlers,
    run_on_worker,
)
from dask_dml._utils.compat.scheduler import disconnect_client
from dask_dml._utils.job_statuses import CANCELLED, ENDED, LOST, QUEUED, RUNNING
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError, FitError, NoWorkersError, StoreError, WorkerPackageError

# Under this name, the lines are a part of the scheduler's log, as in `Client.get_scheduler_logs`.
logger = logging.getLogger("distributed.scheduler.dml")

NAME = "dml-job-board"
# A worker that has this Dask resource is preferred as the host of drivers.
DRIVER_RESOURCE = "dml-driver"
# The board keeps this many batches of messages for each job. A client that was away for longer
# misses the oldest ones.
_MAX_BATCHES = 10_000
# A job fails once this many workers in a row have left as planned before it had a new state. Its
# own code may close them, or each may live too briefly, and it would start again for ever. A
# rolling restart of a large cluster retires as many, so they must also span this many seconds.
_MAX_FRUITLESS_DEPARTURES = 20
_MIN_FRUITLESS_S = 900.0
# Timeout for starting a driver, in seconds. It is long because the worker's first import is slow.
_START_S = 120.0
# Seconds to wait until the scheduler knows a job's input, which its client may have just persisted.
_INPUT_S = 30.0
# The scheduler notices a worker's death within this many seconds of a broken request to it.
_DEATH_NOTICE_S = 5.0
# Timeout for each step of stopping a cancelled job, in seconds. A driver that is importing modules
# is not interrupted, and can take that long.
_STOP_S = 60.0
# Seconds that a worker gets to close before its nanny kills it.
_KILL_S = 3.0
_POLL_S = 0.05


@dataclass(eq=False)
class _JobState:
    settings: JobSettings
    call: bytes
    status: str = QUEUED
    outcome: JobOutcome | None = None
    started_s: float | None = None
    progressed_s: float | None = None
    superseded_by: str = ""  # the token of the later job that has taken its name
    is_forgotten: bool = False
    has_opened_output: bool = False
    has_reported_end: bool = False  # False if the board has had to end it
    is_waiting: bool = False  # whether it lacks nothing but a worker
    unfit: dict[str, str] = field(default_factory=dict)  # why workers could not start a driver

    # The current attempt.
    attempt: int = 0
    worker: str = ""  # the host of its driver
    client: str = ""  # the ID of the driver's Dask client
    n_reports: int = 0  # the number of the last report that was accepted
    is_departure_planned: bool = False  # of that worker
    has_new_state: bool = False  # see `DriverReport`

    # The copies of the driver's state.
    standby: str = ""  # the worker that should receive it
    holder: str = ""  # the worker that last received it
    standbys: set[str] = field(default_factory=set)  # all workers that ever did
    records: dict[str, bytes] = field(default_factory=dict)  # the scheduler's own copy

    # Cancellation.
    is_cancelled: bool = False
    unfinished_tasks: set[Key] = field(default_factory=set)  # of the driver
    cancelled_tasks: set[Key] = field(default_factory=set)  # those released while they ran
    stuck_workers: set[str] = field(default_factory=set)  # on which the job does not stop
    is_cleaned_up: bool = False  # whether all has been done that can be done

    # What clients can ask for.
    log: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_LOG_LINES))
    batches: deque[bytes] = field(default_factory=lambda: deque(maxlen=_MAX_BATCHES))
    n_batches: int = 0
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def name(self) -> str:
        return self.settings.name

    @property
    def has_ended(self) -> bool:
        return self.status in ENDED

    @property
    def listed_name(self) -> str:
        """The name by which the job is listed and attached, or "" if it no longer has one.

        A job loses its name to a later one. If its model could not be saved, it gets a new name.
        """
        if self.is_forgotten:
            return ""
        if not self.superseded_by:
            return self.name
        if self.outcome is not None and self.outcome.is_unsaved:
            return f"{self.name}-unsaved-{self.settings.token[:6]}"
        return ""

    @property
    def pseudo_client(self) -> str:
        """The name under which the job holds data on the scheduler, as if it were a client."""
        return f"dml-job-{self.settings.token}"

    def set_status(self, status: str, detail: str = "", level: int = logging.INFO) -> None:
        """Change the status, and say so in the job's log and in the scheduler's."""
        self.status = status
        text = f"{status}: {detail}" if detail else status
        self.log.extend(as_log_lines(text))
        logger.log(level, "Job %r of %s %s", self.name, self.settings.owner, text)
        self.notify()

    def warn(self, text: str) -> None:
        """Tell the job's log and the clients that watch it."""
        self.log.extend(as_log_lines(text))
        pickled_message = dumps(LogMessage(__name__, logging.WARNING, text))
        self.post(batch=dumps([pickled_message]))

    def summarize(self) -> JobSummary:
        return JobSummary(
            name=self.listed_name or self.name,
            token=self.settings.token,
            owner=self.settings.owner,
            status=self.status,
            started_s=self.started_s,
            progressed_s=self.progressed_s,
            error="" if self.outcome is None else self.outcome.error,
            output=self.settings.output_url,
        )

    def post(self, batch: bytes) -> None:
        """Keep a batch of messages for the clients."""
        self.batches.append(batch)
        self.n_batches += 1
        self.notify()

    def notify(self) -> None:
        """Wake up everything that is waiting for a change of this job."""
        self.changed.set()
        self.changed = asyncio.Event()

    async def wait_until(
        self, condition: Callable[[], object], limit_s: float | None = None
    ) -> None:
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
        # The workers that have begun to close. If Dask could not retire one, it may call it
        # "running" again for its last moments.
        self._closing: set[str] = set()
        self._jobs: dict[str, _JobState] = {}  # by token, oldest first
        # The jobs that have had a driver and are not cleaned up. A cancelled job keeps its worker
        # until it has stopped, since that may take a restart.
        self._started: set[_JobState] = set()
        self._tasks: set[asyncio.Task[object]] = set()
        handlers = {name: getattr(self, name) for name in dir(self) if name.startswith("dml_job_")}
        scheduler.handlers.update(handlers)
        refresh_handlers(scheduler)

    # -- hooks of the scheduler -------------------------------------------------------------

    async def before_close(self) -> None:
        """Stop supervising when the scheduler closes, and record that its jobs are lost."""
        for task in self._tasks:
            task.cancel()
        for job in self._list_active():
            logger.warning("Job %r is still %s as the scheduler closes", job.name, job.status)
            if job.attempt > 0 and job.settings.pickled_output:
                outcome = JobOutcome(LOST, error="its cluster was closed: submit it again")
                # At the interpreter's exit, there are no new threads. The job then falls silent.
                with suppress(RuntimeError):
                    await asyncio.to_thread(_record_end, job.settings, outcome)

    def log_event(self, topic: str, msg: object) -> None:
        """Note whether a driver's worker leaves as planned, which `remove_worker` is not told.

        Dask logs a worker's change of status with its address as the ``topic``.
        """
        match msg:
            case {"action": "worker-status-change", "status": "closing"}:
                self._closing.add(topic)
            case {"action": "remove-worker", "worker": worker, "expected": is_expected}:
                monitor = self._scheduler.plugins.get(FaultMonitor.name)
                for job in self._list_driven_by(worker):
                    is_planned = is_expected or worker in self._closing
                    if isinstance(monitor, FaultMonitor):
                        is_planned = monitor.is_departure_planned(worker, is_expected=is_planned)
                    job.is_departure_planned = is_planned

    def remove_worker(self, scheduler: Scheduler, worker: str, **kwargs: object) -> None:
        """Notice the loss of a driver's worker."""
        self._closing.discard(worker)
        for job in self._list_driven_by(worker):
            job.worker = ""
            job.notify()
        for job in self._list_active():
            job.unfit.pop(worker, None)  # Its successor may get the same address.

    def update_graph(
        self, scheduler: Scheduler, *, client: str, tasks: list[Key], **kwargs: object
    ) -> None:
        """Note the tasks that a driver submits before it learns of its cancellation."""
        for job in self._started:
            if job.is_cancelled and job.client == client:
                job.unfinished_tasks.update(tasks)

    def transition(
        self, key: Key, start: str, finish: str, *args: object, **kwargs: object
    ) -> None:
        """Collect the tasks that cancelled jobs leave running.

        Dask calls this when a task changes state. A task that is released while "processing" may
        still be running on its worker.
        """
        if start != "processing" or finish != "released":
            return
        if is_dml_key(key):
            return  # A task that is part of a round ends soon anyway.
        for job in self._started:
            if key in job.unfinished_tasks:
                job.cancelled_tasks.add(key)

    def add_client(self, scheduler: Scheduler, client: str) -> None:
        """Keep track of a replaced driver's tasks, if its client reconnects.

        Dask releases them when it is done with the old connection. But a new connection that comes
        before that overwrites the record of them, so they would stay for ever.
        """
        scheduler.clients[client].wants_what.update(self._abandoned.pop(client, ()))

    def _list_active(self) -> list[_JobState]:
        return [job for job in self._jobs.values() if not job.has_ended]

    def _list_driven_by(self, worker: str) -> list[_JobState]:
        return [job for job in self._list_active() if job.worker == worker]

    # -- requests of clients ----------------------------------------------------------------

    async def dml_job_submit(self, token: str, version: str, call: bytes, settings: bytes) -> str:
        """Accept a job and return "", or return the reason why another job is in its way."""
        if version != __version__:
            raise ClusterError(
                f"the scheduler has dask_dml {__version__} and the client has {version}: install "
                "the same version on both"
            )
        if token not in self._jobs:  # A request is repeated if its reply gets lost.
            new = _JobState(loads(settings), call)
            if conflict := self._describe_conflict(new):
                return conflict
            self._enqueue(token, new)
        # The client may release the input once it has the reply, so wait until the job holds it.
        job = self._jobs[token]
        await job.wait_until(lambda: job.pseudo_client in self._scheduler.clients or job.has_ended)
        return ""

    def _enqueue(self, token: str, job: _JobState) -> None:
        """Start supervising a new job, which takes its name from any earlier one."""
        for other in self._jobs.values():
            if other.name == job.name and not other.superseded_by:
                other.superseded_by = token
        self._jobs[token] = job
        job.set_status(QUEUED)
        self._spawn(self._supervise(job), job)

    def _describe_conflict(self, job: _JobState) -> str:
        """Say which active job has the same name or output, or return "" if none has."""
        for other in self._list_active():
            remedy = f"or wait for {other.name!r} or cancel it (dask_dml.attach, dask dml cancel)"
            if other.name == job.name:
                return f"already has a job {job.name!r}: choose another name, {remedy}"
            url = job.settings.output_url
            if url and url == other.settings.output_url:
                return f"already has a job that writes to {url}: choose another output, {remedy}"
        return ""

    async def dml_job_opening(self, token: str, wait_s: float) -> tuple[str, bool] | None:
        """Return a new job's status, and whether it has opened its output.

        If the job gets a driver at once, this waits up to ``wait_s`` seconds for the driver to
        open the output or to fail.
        """
        job = self._jobs.get(token)
        if job is None:
            return None
        await job.wait_until(
            lambda: job.has_opened_output or job.has_ended or job.is_waiting, wait_s
        )
        return job.status, job.has_opened_output

    def dml_job_list(self) -> list[JobSummary]:
        """Return the latest job of each name and those with an unsaved model, oldest first."""
        return [job.summarize() for job in self._jobs.values() if job.listed_name]

    async def dml_job_poll(
        self, token: str, first: int | None, wait_s: float
    ) -> tuple[str, list[bytes], int] | None:
        """Wait up to ``wait_s`` seconds for the end of a job, or for messages from its driver.

        Returns the job's status, the batches of messages from number ``first`` on, and the number
        of the next batch. If ``first`` is None, no messages are wanted.
        """
        job = self._jobs.get(token)
        if job is None:
            return None

        def count_new() -> int:
            if first is None:
                return 0
            # `n_batches` counts all batches so far, but `batches` keeps only the latest.
            return min(job.n_batches - first, len(job.batches))

        await job.wait_until(lambda: job.has_ended or count_new(), wait_s)
        newest_first = list(islice(reversed(job.batches), count_new()))
        return job.status, newest_first[::-1], job.n_batches

    def dml_job_fetch(self, token: str) -> JobOutcome | None:
        """Return the outcome of a job that has ended."""
        job = self._jobs.get(token)
        return None if job is None else job.outcome

    def dml_job_log(self, token: str) -> str | None:
        """Return a job's log."""
        job = self._jobs.get(token)
        return None if job is None else "".join(f"{line}\n" for line in job.log)

    async def dml_job_cancel(self, token: str) -> JobSummary | None:
        """Cancel a job unless it has ended, and wait until all of it has stopped."""
        job = self._jobs.get(token)
        if job is None:
            return None
        self._cancel(job)
        await job.wait_until(lambda: job.is_cleaned_up)
        return job.summarize()

    async def dml_job_withdraw(self, token: str, wait_s: float) -> None:
        """Undo a submission, and wait up to ``wait_s`` seconds for its driver to stop."""
        job = self._jobs.get(token)
        if job is None:
            return
        self._cancel(job)
        # The earlier job of this name gets it back, unless a later one has taken it since.
        for other in self._jobs.values():
            if other.superseded_by == token:
                other.superseded_by = job.superseded_by
        self.dml_job_forget(token)
        await job.wait_until(lambda: job.has_ended, wait_s)

    def dml_job_forget(self, token: str) -> None:
        """Remove a job as soon as it has ended, with the earlier jobs whose name it has taken.

        An earlier job stays if it is still listed because its model is unsaved.
        """
        forgotten_tokens = {token}
        # Going from the newest to the oldest follows a whole chain of jobs with the same name.
        for job in reversed(self._jobs.values()):
            is_hidden = job.superseded_by in forgotten_tokens and not job.listed_name
            if job.settings.token == token or is_hidden:
                forgotten_tokens.add(job.settings.token)
                job.is_forgotten = True
                job.notify()

    # -- reports of drivers -----------------------------------------------------------------

    def dml_job_report(self, pickled: bytes) -> BoardReply | None:
        """Take a driver's `DriverReport`. Returns None if that driver is no longer needed."""
        report: DriverReport = loads(pickled)
        job = self._jobs.get(report.token)
        if job is None or job.has_ended:
            return None
        is_replaced = job.attempt != report.attempt or not job.worker
        if is_replaced:
            return None
        # A driver sends a report again if the reply was lost.
        if report.number > job.n_reports:
            self._accept_report(job, report)
        self._choose_standby(job)
        return BoardReply(job.is_cancelled, job.standby)

    def _accept_report(self, job: _JobState, report: DriverReport) -> None:
        job.n_reports = report.number
        job.client = report.client
        job.holder = report.holder or job.holder
        job.has_opened_output |= report.has_opened_output
        job.has_new_state = report.has_new_state
        job.log.extend(report.log)
        apply_changes(job.records, report.changes)
        if report.has_progressed:
            job.progressed_s = time.time()
        if report.batch:
            job.post(report.batch)
        if report.is_stuck:
            job.stuck_workers.add(job.worker)
        if report.outcome is not None:
            # What the driver has written to an output stands, even if a cancellation was under way.
            is_overruled = job.is_cancelled and not job.has_opened_output
            job.has_reported_end = True
            self._end(job, JobOutcome(CANCELLED) if is_overruled else report.outcome)
        elif job.is_cancelled:
            self._cancel(job)  # This notes the tasks of a client that was unknown so far.
        job.notify()

    # -- choosing workers -------------------------------------------------------------------

    def _rank_workers(self, job: _JobState) -> list[WorkerState]:
        """Return the workers that may host the job's driver or its state, the best one first."""

        def rank(ws: WorkerState) -> tuple[bool, int, str]:
            is_ordinary = DRIVER_RESOURCE not in ws.resources
            return is_ordinary, -ws.memory_limit, ws.address

        def is_allowed(ws: WorkerState) -> bool:
            is_unfit = ws.address in job.unfit or get_worker_python(ws) != PYTHON
            if is_unfit or ws.address in self._closing:
                return False
            return DRIVER_RESOURCE in ws.resources or job.settings.restriction.allows(ws)

        return sorted(filter(is_allowed, self._scheduler.running), key=rank)

    def _choose_standby(self, job: _JobState) -> None:
        """Pick a worker to keep a copy of the driver's state, if possible on another machine."""
        others = [ws for ws in self._rank_workers(job) if ws.address != job.worker]
        has_standby = any(ws.address == job.standby for ws in others)
        driver_worker = self._scheduler.workers.get(job.worker)
        if driver_worker is None or has_standby:
            return
        on_other_machines = [ws for ws in others if ws.host != driver_worker.host]
        candidates = on_other_machines or others
        job.standby = candidates[0].address if candidates else ""
        job.standbys.add(job.standby)  # all so far, whose copies are dropped when the job ends

    def _choose_host(self, job: _JobState) -> str | None:
        """Return the best worker whose process drives no other job, if there is one.

        Failing that, the job may share a process with the jobs that have submitted it, since they
        may be waiting for its result.
        """
        workers = self._scheduler.workers
        hosted = {other for other in self._started if other.worker in workers}
        unrelated = hosted.difference(self._iter_ancestors(job))
        return self._choose_free_worker(job, hosted) or self._choose_free_worker(job, unrelated)

    def _choose_free_worker(self, job: _JobState, rivals: Collection[_JobState]) -> str | None:
        """Return the best worker whose process drives none of the ``rivals``, if there is one."""
        busy_workers = [self._scheduler.workers[rival.worker] for rival in rivals]
        busy_processes = {(ws.host, ws.pid) for ws in busy_workers}
        for ws in self._rank_workers(job):
            if (ws.host, ws.pid) not in busy_processes:
                return str(ws.address)
        return None

    def _iter_ancestors(self, job: _JobState) -> Iterator[_JobState]:
        while (parent := self._jobs.get(job.settings.parent)) is not None:
            yield parent
            job = parent

    def _is_next(self, job: _JobState) -> bool:
        """Whether no older job is about to take a worker."""
        older = takewhile(lambda other: other is not job, self._list_active())
        return not any(other.is_waiting and self._choose_host(other) for other in older)

    async def _wait_for_host(self, job: _JobState) -> str | None:
        """Return the worker that should host the next driver, or None if the job was cancelled.

        There are two time limits: one while the cluster has no suitable worker, and one, only
        before the first attempt, while all suitable workers drive other jobs.
        """
        self._warn_if_no_host(job)
        began_s = time.monotonic()
        last_had_workers_s = began_s
        job.is_waiting = True
        job.notify()
        while not (job.has_ended or job.is_cancelled):
            now_s = time.monotonic()
            worker = self._choose_host(job)
            if worker and self._is_next(job):
                job.is_waiting = False
                return worker
            if not self._rank_workers(job):
                self._check_shortage(job, waited_s=now_s - last_had_workers_s)
            elif job.attempt == 0 and now_s - began_s > job.settings.max_queue_s:
                raise CannotDriveError("every worker drives another job; see dask_dml.jobs()")
            else:
                last_had_workers_s = now_s
            await asyncio.sleep(_POLL_S)
        return None

    def _warn_if_no_host(self, job: _JobState) -> None:
        limit_s = job.settings.policy.wait_for_workers_s
        if not self._rank_workers(job):
            job.warn(f"no worker can host job {job.name!r}. Waiting for at most {limit_s:g} s")
        elif not self._choose_host(job):
            job.warn(f"job {job.name!r} is queued, since every worker drives another job")

    def _check_shortage(self, job: _JobState, waited_s: float) -> None:
        """Raise an error if no worker can start a driver, or the wait for one has been too long."""
        workers = self._scheduler.workers
        pythons = {address: get_worker_python(ws) for address, ws in workers.items()}
        if workers and PYTHON not in pythons.values():
            raise make_python_error(pythons)
        are_all_unfit = workers.keys() <= job.unfit.keys()
        if workers and are_all_unfit:
            worker = next(iter(workers))
            raise WorkerPackageError(
                f"no worker could start the driver of job {job.name!r}; {worker} failed with "
                f"{job.unfit[worker]}. Install dask_dml {__version__} on the workers"
            )
        limit_s = job.settings.policy.wait_for_workers_s
        if waited_s > limit_s:
            restriction = job.settings.restriction
            which = f" that {restriction} allows" if restriction.is_strict else ""
            raise NoWorkersError(
                f"no worker could host the driver of job {job.name!r} for {limit_s:g} s "
                f"(FaultPolicy(wait_for_workers_s=...)): start some{which}, and fit again"
            )

    # -- supervising ------------------------------------------------------------------------

    def _spawn(self, work: Coroutine[Any, Any, object], job: _JobState) -> asyncio.Task[object]:
        """Run a coroutine in the background. An error in it fails the job."""

        def fail(evidence: str) -> None:
            error = ClusterError(f"the scheduler could not run job {job.name!r}: {evidence}")
            self._end(job, JobOutcome.of_error(error))

        task = run_in_background(work, fail)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _supervise(self, job: _JobState) -> None:
        """Run a job to its end, and keep it until it is forgotten or expires."""
        await asyncio.wait([self._spawn(self._run(job), job)])  # `_spawn` handles any error.
        self._started.discard(job)
        job.is_cleaned_up = True
        job.unfinished_tasks.clear()
        job.settings = job.settings._replace(pickled_output=b"")  # It may hold credentials.
        job.notify()
        await job.wait_until(lambda: job.is_forgotten, job.settings.expiry_s)
        del self._jobs[job.settings.token]
        is_installed = self._scheduler.plugins.get(self.name) is self
        if is_installed and not self._jobs:
            self._uninstall()

    def _uninstall(self) -> None:
        self._scheduler.remove_plugin(self.name)
        self._abandoned.clear()
        # The other handlers stay, or Dask would log a traceback for each late request.
        del self._scheduler.handlers["dml_job_submit"]
        refresh_handlers(self._scheduler)

    async def _run(self, job: _JobState) -> None:
        """Drive a job until it ends, and then stop whatever a cancellation has left running."""
        try:
            await self._hold_input(job)
            await self._start_plugins(job)
            await self._keep_driving(job)
        except (ClusterError, FitError) as error:
            self._end(job, JobOutcome.of_error(error))
        client_id = await self._stop_driver(job) if job.is_cancelled else ""
        # If no driver has recorded the end in the output, do so now: stopping the computations
        # takes minutes if a machine is frozen.
        may_have_written_output = job.attempt > 0 and bool(job.settings.pickled_output)
        if may_have_written_output and not job.has_reported_end:
            await asyncio.to_thread(_record_end, job.settings, job.outcome)
        if job.is_cancelled:
            await self._stop_computations(job, client_id)

    async def _hold_input(self, job: _JobState) -> None:
        """Wait until the scheduler knows the job's input, and keep it on the cluster."""
        scheduler = self._scheduler
        settings = job.settings
        # The claim is a task that the client has sent. It arrives only after any upload of the
        # input, which can take minutes from a laptop.
        deadline_s = time.monotonic() + settings.expiry_s + _INPUT_S
        while settings.claim not in scheduler.tasks and time.monotonic() < deadline_s:
            if job.is_cancelled:
                return
            await asyncio.sleep(_POLL_S)

        # With the upload over, the keys of the input get only a short time to appear.
        deadline_s = time.monotonic() + _INPUT_S
        keys = [settings.claim, *settings.keys]
        while unknown := [key for key in keys if key not in scheduler.tasks]:
            if time.monotonic() > deadline_s:
                raise ClusterError(
                    f"the data of job {job.name!r} is no longer on the cluster ({unknown[0]!r} and "
                    f"{len(unknown) - 1} more keys): persist it again"
                )
            await asyncio.sleep(_POLL_S)
        scheduler.client_desires_keys(keys, job.pseudo_client)
        job.notify()

    async def _start_plugins(self, job: _JobState) -> None:
        """Have the dashboard show the job, and the fault monitor watch the workers."""
        scheduler = self._scheduler
        await scheduler.register_scheduler_plugin(DashboardPlugin(), idempotent=True)
        if job.settings.policy.monitor and not job.is_cancelled:
            # The driver's own fits also start the monitor. But the driver's worker may hang between
            # two fits, and the monitor must evict it then too. This watch lasts until `_end`
            # removes the pseudo client.
            await scheduler.register_scheduler_plugin(FaultMonitor(), idempotent=True)
            scheduler.handlers["dml_watch"](
                run=job.pseudo_client,
                client=job.pseudo_client,
                version=__version__,
                demands=dumps((job.settings.policy, Restriction())),
            )

    async def _keep_driving(self, job: _JobState) -> None:
        """Start a driver, and another if its worker leaves, until the job ends or is cancelled."""
        lost_worker = ""
        n_failures = 0
        # When a driver's worker left as planned, for each time since the job last saved a state.
        fruitless_departures_s: list[float] = []
        while (worker := await self._wait_for_host(job)) is not None:
            assignment = self._assign(job, worker, lost_worker)
            starting = self._spawn(self._start_driver(job, worker, assignment), job)
            await job.wait_until(lambda: job.has_ended or job.is_cancelled or not job.worker)
            if job.has_ended or job.is_cancelled:
                return

            # The driver could not start, or its worker is gone.
            starting.cancel()
            if worker in job.unfit:
                reason = f"{worker} could not start a driver ({job.unfit[worker]})"
                job.set_status(QUEUED, reason, logging.WARNING)
                continue
            lost_worker = worker
            self._disconnect_driver(job)
            if job.has_new_state:
                fruitless_departures_s.clear()
            elif job.is_departure_planned:
                fruitless_departures_s.append(time.monotonic())
                _check_for_endless_restarts(job, worker, fruitless_departures_s)

            if job.is_departure_planned:
                job.set_status(QUEUED, f"{worker} has left as planned")
            else:
                n_failures += 1
                _queue_retry(job, worker, n_failures)

    def _assign(self, job: _JobState, worker: str, lost_worker: str) -> DriverAssignment:
        """Begin the job's next attempt."""
        self._started.add(job)
        job.attempt += 1
        job.worker = worker
        job.n_reports = 0
        job.is_departure_planned = False
        job.has_new_state = False
        if job.started_s is None:
            job.started_s = time.time()
            job.progressed_s = job.started_s
        job.set_status(RUNNING, f"on {worker}")
        self._retry_failed_input(job)
        return DriverAssignment(
            settings=job.settings,
            attempt=job.attempt,
            call=job.call,
            lost_worker=lost_worker,
            holder=job.holder if job.holder in self._scheduler.workers else "",
            records=dict(job.records),
        )

    def _retry_failed_input(self, job: _JobState) -> None:
        # While there were no workers, Dask's no-workers-timeout may have failed the input's tasks.
        tasks = self._scheduler.tasks
        inputs = [tasks[key] for key in job.settings.keys if key in tasks]
        if failed := [task.key for task in inputs if task.state == "erred"]:
            self._scheduler.stimulus_retry(failed)

    async def _start_driver(
        self, job: _JobState, worker: str, assignment: DriverAssignment
    ) -> None:
        """Start a driver on a worker. If that fails, mark the worker as unfit for this job."""
        pool = self._scheduler.rpc
        # The package is first imported in a thread, so as not to block the worker's event loop.
        # A driver needs scikit-learn, pandas and Zarr, all of which come with this module.
        await run_on_worker(
            pool, worker, _START_S, importer(modules=["dask_dml._call.jobs.output"])
        )
        if job.is_cancelled:
            self._end(job, JobOutcome(CANCELLED))
            return
        reply = await run_on_worker(pool, worker, _START_S, start_driver, __version__, assignment)
        if isinstance(reply, OSError):
            await asyncio.sleep(_DEATH_NOTICE_S)  # If the worker is dead, this task is cancelled.
        if isinstance(reply, Exception):
            job.unfit[worker] = repr(reply)
            job.worker = ""
            job.notify()

    def _disconnect_driver(self, job: _JobState) -> None:
        """Release the tasks of a replaced driver, whose process may be stopped but connected."""
        client = self._scheduler.clients.get(job.client)
        if client is not None:
            self._abandoned[job.client] = client.wants_what  # for `add_client`
        disconnect_client(self._scheduler, job.client)
        job.client = ""

    def _end(self, job: _JobState, outcome: JobOutcome) -> None:
        """Record a job's outcome, and release everything else that it has on the cluster."""
        if job.has_ended:
            return
        job.outcome = outcome
        job.call = b""
        job.records = {}
        level = logging.WARNING if outcome.error else logging.INFO
        job.set_status(outcome.status, outcome.error, level)
        self._scheduler.remove_client(job.pseudo_client)
        pool = self._scheduler.rpc
        for worker in job.standbys & self._scheduler.workers.keys():
            self._spawn(run_on_worker(pool, worker, _START_S, drop_copy, job.settings.token), job)

    # -- stopping a cancelled job -----------------------------------------------------------

    def _cancel(self, job: _JobState) -> None:
        """Mark a job as cancelled, and note its driver's unfinished tasks for `_run` to stop."""
        if job.has_ended:
            return
        job.is_cancelled = True
        client = self._scheduler.clients.get(job.client)
        if client is not None:
            job.unfinished_tasks.update(task.key for task in list_unfinished(client.wants_what))
        job.notify()

    async def _stop_driver(self, job: _JobState) -> str:
        """End a cancelled job, even if its driver is silent. Return the driver's client ID."""
        await job.wait_until(lambda: job.has_ended or not job.worker, _STOP_S)
        client_id = job.client  # `_disconnect_driver` clears it.
        if not job.has_ended:
            job.stuck_workers.add(job.worker)  # If that is "", `_restart` skips it.
            self._disconnect_driver(job)
            self._end(job, JobOutcome(CANCELLED))
        return client_id

    async def _stop_computations(self, job: _JobState, client_id: str) -> None:
        """Stop the tasks of the driver's client, and restart the workers on which that fails."""
        # Dask releases the driver's tasks when it has noticed that its client is gone.
        deadline_s = time.monotonic() + _DEATH_NOTICE_S
        while client_id in self._scheduler.clients and time.monotonic() < deadline_s:
            await asyncio.sleep(_POLL_S)
        if job.cancelled_tasks:
            job.stuck_workers |= await self._stop_tasks(job.cancelled_tasks)
        await self._restart_stuck_workers(job)

    async def _restart_stuck_workers(self, job: _JobState) -> None:
        """Restart them, and say in the job's outcome where that was not possible."""
        failures = []
        for worker in sorted(job.stuck_workers):
            obstacle = await self._restart(worker, job)
            if obstacle:
                failures.append(
                    f"it still computes on {worker}, in code that cannot be interrupted. That "
                    f"worker was not restarted, since {obstacle}: restart it yourself, or wait"
                )
        if failures:
            job.outcome = JobOutcome(CANCELLED, error="; ".join(failures))
            job.warn(job.outcome.error)
            logger.warning("Job %r was cancelled, but %s", job.name, job.outcome.error)

    async def _stop_tasks(self, keys: Collection[Key]) -> set[str]:
        """Interrupt cancelled tasks, and return the workers on which some are stuck."""
        pool = self._scheduler.rpc
        workers = list(self._scheduler.workers)
        requests = (run_on_worker(pool, worker, _STOP_S, stop_tasks, keys) for worker in workers)
        replies = await asyncio.gather(*requests)
        # A reply says whether all tasks have ended, or is the error of a failed request.
        return {worker for worker, reply in zip(workers, replies, strict=True) if reply is False}

    async def _restart(self, worker: str, job: _JobState) -> str:
        """Restart a worker and return "", or return why that is impossible or would do harm."""
        scheduler = self._scheduler
        ws = scheduler.workers.get(worker)
        if ws is None:
            return ""
        if not ws.nanny:
            return "it has no nanny"
        if others := self._list_driven_by(worker):
            return f"it drives job {others[0].name!r}"
        if is_shared(scheduler, ws):
            return "it has tasks of others"
        # This moves its data to the other workers, if there are any.
        retiring = scheduler.retire_workers([worker], close_workers=False, remove=False)
        await asyncio.wait([self._spawn(retiring, job)], timeout=_STOP_S)
        # A task without a `run_spec` cannot be computed again.
        if any(task.run_spec is None and task.who_has == {ws} for task in ws.has_what):
            return "it has the only copy of scattered data"
        logger.warning("Restarting %s, on which cancelled job %r does not stop", worker, job.name)
        job.warn(f"restarting {worker}, since the job cannot be interrupted there")
        reply = await call_handler(
            scheduler.rpc, ws.nanny, "kill", _STOP_S, timeout=_KILL_S, reason="dml-job-cancelled"
        )
        return f"its nanny failed with {reply!r}" if isinstance(reply, Exception) else ""


def _record_end(settings: JobSettings, outcome: JobOutcome | None) -> None:
    """Write to a job's output how it has ended, since it had no driver to do so."""
    try:
        loads(settings.pickled_output).record_end(settings.token, outcome)
    except (ImportError, OSError, StoreError) as error:
        logger.warning("The scheduler cannot update %s: %s", settings.output_url, error)


def _queue_retry(job: _JobState, lost_worker: str, n_failures: int) -> None:
    """Queue a job whose driver was lost, or raise a `FitError` if it has no retries left."""
    retries = job.settings.policy.retries
    if n_failures > retries:
        raise FitError(
            f"the driver of job {job.name!r} was lost {n_failures} times, last on {lost_worker} "
            f"(FaultPolicy(retries={retries})). Check the workers' logs. If these end without an "
            "error, they were probably killed for their memory (OOMKilled on Kubernetes): use "
            f"smaller partitions, or add a larger worker with --resources {DRIVER_RESOURCE}=1",
            worker=lost_worker,
        )
    job.set_status(QUEUED, f"{lost_worker} was lost; retry {n_failures} of {retries}")


def _check_for_endless_restarts(job: _JobState, worker: str, departures_s: Sequence[float]) -> None:
    """Raise a `FitError` if workers keep leaving before the job has anything to resume from."""
    span_s = departures_s[-1] - departures_s[0]
    if len(departures_s) >= _MAX_FRUITLESS_DEPARTURES and span_s >= _MIN_FRUITLESS_S:
        raise FitError(
            f"{len(departures_s)} workers in a row have left before job {job.name!r} had a new "
            f"state to resume from, last {worker}. Check that its code does not close its "
            "worker, or give the workers a longer lifetime",
            worker=worker,
        )
