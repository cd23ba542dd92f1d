"""Runs a job on a worker, for a client that is far away or gone.

The *driver* of a fit is the process that runs the solver and sends a query to the workers in every
round. Here it is a thread in a worker's process, with a Dask client of its own. It is not a task,
because Dask would give up on a task after a few lost workers, and rerun it if its result was lost.

The driver reports to the `JobBoard` on the scheduler, from which the client fetches the events,
warnings and log messages, and in the end the result. The driver also copies the state of its fits
to a second worker, the *standby*. If the driver's worker is lost, the next driver runs the job from
the start, and each fit resumes from that copy as it would from a checkpoint.
"""

from __future__ import annotations

import logging
import pickle
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any, NamedTuple

import cloudpickle
from distributed import Client, Status, Worker

from dask_dml._compat.distributed import (
    adopt_keys,
    call_scheduler,
    connect_from_worker,
    in_loop,
    is_loop_closed,
    run_on_worker,
    using_client,
)
from dask_dml._engine.checkpoint import StaleReplica
from dask_dml._engine.job_context import EventForwarder, current_driver, driven_by
from dask_dml._engine.loop import Event, FitStarted, RoundEnded
from dask_dml._jobs.pickling import ReceivedCall
from dask_dml._supervision.fault_events import FaultEvent
from dask_dml._utils.version import __version__
from dask_dml._utils.warning_redirect import redirect_warnings
from dask_dml.errors import ClusterError

logger = logging.getLogger(__name__)

# The statuses of a job, which are named like those of a Dask future.
PENDING, FINISHED, ERROR, CANCELLED = "pending", "finished", "error", "cancelled"
# The driver sends its messages at this interval, in seconds. If it has none, it reports only every
# `_IDLE_S` seconds, to learn whether it should stop.
_REPORT_S, _IDLE_S = 0.1, 0.5
# Timeout for sending a report or a copy of the state, in seconds.
_SEND_S = 60.0
# Timeout for fetching the state of a lost driver, in seconds. After it, the job starts afresh.
_FETCH_S = 20.0
# Seconds that a finished driver waits for its last copy of the state to arrive.
_LAST_COPY_S = 2.0
# Only the states of this many fits are kept. A search would otherwise keep one for each candidate.
_MAX_STATES = 8
# The name under which a worker keeps its copies of drivers' states, in `Worker.extensions`.
_REPLICAS = "dml-replicas"


class Assignment(NamedTuple):
    """What the job board tells a new driver."""

    name: str
    token: str
    attempt: int
    call: bytes  # see `pickle_call`
    replica_worker: str  # the worker that has the state of the previous driver, if any
    lost_worker: str  # the worker of the previous driver, if any


class Instruction(NamedTuple):
    """The job board's reply to a report."""

    should_stop: bool
    standby: str  # the worker that should keep a copy of the state; empty if there is no other


class EventMessage(NamedTuple):
    """An event for the callback with this index, or for the progress bar with this name."""

    receiver: int | str
    event: Event


class WarningMessage(NamedTuple):
    """A warning that the client should issue."""

    text: str
    category: type[Warning]


class LogMessage(NamedTuple):
    """A record that the client should log."""

    logger: str
    level: int
    text: str


class OutputMessage(NamedTuple):
    """Text that the call has printed, such as the lines of a search's ``verbose``."""

    text: str


Message = EventMessage | WarningMessage | LogMessage | OutputMessage


class CannotDriveError(ClusterError):
    """The call cannot run on a worker. This is known before any of it has run."""


def start_driver(version: str, assignment: Assignment, dask_worker: Worker) -> None:
    """Start a driver in the background. This runs in the worker's event loop."""
    if version != __version__:
        raise ClusterError(f"it has dask_dml {__version__}, not {version}")
    driver = Driver(dask_worker, assignment)
    threading.Thread(target=driver.supervise, name="dml-driver-reports", daemon=True).start()


class Driver:
    """One attempt to run a job on this worker."""

    def __init__(self, worker: Worker, assignment: Assignment) -> None:
        self.address: str = worker.address
        self.replicas = Replicas(worker, assignment)
        self._worker, self._assignment = worker, assignment
        self._client: Client | None = None
        self._messages: list[bytes] = []
        self._status, self._outcome = PENDING, b""
        self._has_ended, self._should_stop = threading.Event(), threading.Event()

    def send(self, message: Message) -> None:
        """Queue a message for the client."""
        self._messages.append(cloudpickle.dumps(message))

    def forward(self, receiver: int | str, event: Event) -> None:
        """Send an event to the client."""
        self.check_stopped()
        # The totals are left out, because they can be large: histograms or a sample of the rows.
        if isinstance(event, RoundEnded):
            event = replace(event, result=replace(event.result, total=None, placement=None))
        elif isinstance(event, FitStarted):
            summary: Any = event.summary
            event = replace(event, summary=replace(summary, total=None, placement=None))
        self.send(EventMessage(receiver, event))

    def check_stopped(self) -> None:
        """Raise KeyboardInterrupt if the job was cancelled or this driver has been replaced."""
        if self._should_stop.is_set():
            raise KeyboardInterrupt

    # -- the thread that runs the call ------------------------------------------------------

    def _work(self) -> None:
        handler, package_logger = _LogForwarder(self), logging.getLogger("dask_dml")
        package_logger.addHandler(handler)
        try:
            with (
                driven_by(self),
                redirect_warnings(lambda *warning: self.send(WarningMessage(*warning))),
                closing(_OutputForwarder(self)),
                connect_from_worker(self._worker) as client,
                using_client(client),
            ):
                self._client = client
                self._outcome, status = self._run_call(client), FINISHED
        except BaseException as error:  # noqa: BLE001 - the client raises it
            status = CANCELLED if self._should_stop.is_set() else ERROR
            self._outcome = pickle_error(error)
        package_logger.removeHandler(handler)
        self._status = status
        self._has_ended.set()

    def _run_call(self, client: Client) -> bytes:
        self.replicas.fetch()
        while True:
            self.check_stopped()
            call = self._unpickle_call(client)
            adopt_keys(client, call.keys)
            try:
                return call.run()
            except StaleReplica as error:
                logger.warning("the job starts afresh: %s", error)
                self.replicas.clear()

    def _unpickle_call(self, client: Client) -> ReceivedCall:
        try:
            return ReceivedCall(self._assignment.call, client, lambda n: EventForwarder(self, n))
        except (ImportError, AttributeError) as error:
            raise CannotDriveError(
                f"worker {self.address} cannot unpickle the estimator or its data ({error}): "
                "install the module on the workers, or send it with client.upload_file"
            ) from error

    # -- the thread that reports ------------------------------------------------------------

    def supervise(self) -> None:
        """Run the call in another thread, and report to the job board until the call has ended."""
        threading.Thread(target=self._work, name="dml-driver", daemon=True).start()
        number, reported_s = 0, time.monotonic()
        while True:
            has_ended = self._has_ended.wait(_REPORT_S)
            if not (has_ended or self._messages or time.monotonic() - reported_s > _IDLE_S):
                continue
            if has_ended:
                self.replicas.wait()  # The board then removes the copy, so none may follow.
            number, reported_s = number + 1, time.monotonic()
            instruction = self._report(number, has_ended)
            if instruction is None or instruction.should_stop:
                self._stop()
            if instruction is None or has_ended:
                return
            self.replicas.copy_to(instruction.standby)

    def _report(self, number: int, has_ended: bool) -> Instruction | None:
        """Send a report until it arrives. Returns None if this driver is no longer needed."""
        messages = self._messages[:]
        del self._messages[: len(messages)]
        report = {
            "name": self._assignment.name,
            "token": self._assignment.token,
            "attempt": self._assignment.attempt,
            "number": number,
            "client": "" if self._client is None else self._client.id,
            "batch": pickle.dumps(messages) if messages else b"",
            "holder": self.replicas.holder,
            "status": self._status if has_ended else PENDING,
            "outcome": self._outcome if has_ended else b"",
        }
        while not is_loop_closed(self._worker):
            try:
                request = call_scheduler(self._worker, "dml_job_report", **report)
                reply = in_loop(self._worker, request).result(_SEND_S)
            except Exception as error:  # noqa: BLE001 - Dask raises many kinds while it closes
                if self._worker.status in (Status.closing, Status.closed, Status.failed):
                    break
                logger.info("job %r could not report: %r", self._assignment.name, error)
                time.sleep(_IDLE_S)
            else:
                return None if reply is None else Instruction(*reply)
        return None

    def _stop(self) -> None:
        """Make the call fail soon. Closing the client also cancels the call's tasks."""
        if not self._should_stop.is_set():
            self._should_stop.set()
            if self._client is not None:
                self._client.close()


class Replicas:
    """The states from which a job's next driver can resume, and their copy on another worker.

    ``holder`` is the worker that has most recently received a copy.
    """

    def __init__(self, worker: Worker, assignment: Assignment) -> None:
        self.holder = ""
        self._worker, self._assignment = worker, assignment
        self._lock = threading.Lock()
        # The states of fits, oldest first, and the scores of a search's finished candidates.
        self._states: dict[str, bytes] = {}
        self._scores: dict[str, bytes] = {}
        self._unsent: set[str] = set()
        self._sending: Future[None] | None = None
        self._n_uses: Counter[str] = Counter()

    @property
    def is_restarted(self) -> bool:
        """Whether this driver has replaced one that was lost."""
        return bool(self._assignment.lost_worker)

    def describe_restart(self, action: str, cost_s: float) -> FaultEvent:
        """Return the event that this driver has taken over, and what it then did."""
        evidence = "the worker that hosted the driver is gone"
        action = f"{self._worker.address} took over, and {action}"
        lost = self._assignment.lost_worker
        return FaultEvent(time.time(), "driver-lost", lost, evidence, action, cost_s)

    def make_key(self, token: str) -> str:
        """Return a key for the next use of ``token``, which is the same in every attempt."""
        with self._lock:
            self._n_uses[token] += 1
            return f"{token}-{self._n_uses[token]}"

    def get(self, key: str) -> bytes | None:
        """Return a state or score that this driver or an earlier one has stored."""
        return self._states.get(key, self._scores.get(key))

    def put_state(self, key: str, state: bytes) -> None:
        """Store the state of a fit, and drop the oldest state if there are too many."""
        with self._lock:
            self._states.pop(key, None)
            self._states = dict([*self._states.items(), (key, state)][-_MAX_STATES:])
            self._unsent.add(key)

    def put_score(self, key: str, score: bytes) -> None:
        """Store the result of one fit of a search."""
        with self._lock:
            self._scores[key] = score
            self._unsent.add(key)

    def clear(self) -> None:
        """Forget everything, so that the job can start afresh."""
        with self._lock:
            self._states, self._scores, self._n_uses = {}, {}, Counter()

    def fetch(self) -> None:
        """Load what the previous driver has stored, if its copy can still be reached."""
        holder, token = self._assignment.replica_worker, self._assignment.token
        if not holder:
            return
        request = run_on_worker(self._worker.rpc, holder, _FETCH_S, _read_replicas, token)
        reply = in_loop(self._worker, request).result()
        if isinstance(reply, Exception):
            logger.warning("the state of the lost driver on %s is gone too: %r", holder, reply)
            return
        with self._lock:
            self._states, self._scores = reply
            self.holder, self._unsent = "", {*self._states, *self._scores}

    def copy_to(self, standby: str) -> None:
        """Start sending the standby what it lacks, unless an earlier copy is still under way."""
        if not standby or (self._sending is not None and not self._sending.done()):
            return
        with self._lock:
            keys = self._unsent if standby == self.holder else {*self._states, *self._scores}
            changed = {key: value for key in keys if (value := self.get(key)) is not None}
            names, self._unsent = ([*self._states], [*self._scores]), set()
        if changed:
            self._sending = in_loop(self._worker, self._send(standby, changed, names))

    def wait(self) -> None:
        """Wait briefly for a copy that is under way."""
        if self._sending is not None:
            wait([self._sending], _LAST_COPY_S)

    async def _send(self, standby: str, changed: dict[str, bytes], names: Any) -> None:
        arguments = _write_replicas, self._assignment.token, changed, names
        reply = await run_on_worker(self._worker.rpc, standby, _SEND_S, *arguments)
        self.holder = "" if isinstance(reply, Exception) else standby


def _write_replicas(
    token: str, changed: Mapping[str, bytes], names: list[list[str]], dask_worker: Worker
) -> None:
    """Update a job's replicas on the standby. ``names`` lists the states and the scores to keep."""
    states, scores = _read_replicas(token, dask_worker)
    known = {**states, **scores, **changed}
    replicas = tuple({key: known[key] for key in keys if key in known} for keys in names)
    dask_worker.extensions[f"{_REPLICAS}-{token}"] = replicas


def _read_replicas(token: str, dask_worker: Worker) -> Any:
    return dask_worker.extensions.get(f"{_REPLICAS}-{token}", ({}, {}))


def drop_replicas(token: str, dask_worker: Worker) -> None:
    """Remove a job's replicas from a worker."""
    dask_worker.extensions.pop(f"{_REPLICAS}-{token}", None)


# -- errors, warnings and log messages ------------------------------------------------------------


class DriverTracebackError(Exception):
    """The traceback of an error in a driver, which the client shows as the error's cause."""


def pickle_error(error: BaseException) -> bytes:
    """Pickle an error with its traceback, in a form that the client can always read."""
    content = b""
    with suppress(Exception):  # Objects that cannot be pickled raise all kinds of errors.
        content = cloudpickle.dumps(error)
    summary = f"{type(error).__name__}: {error}"
    return pickle.dumps((content, summary, "".join(traceback.format_exception(error))))


def unpickle_error(pickled: bytes) -> BaseException:
    """Invert `pickle_error`. An error that cannot be rebuilt becomes a ClusterError."""
    content, summary, text = pickle.loads(pickled)  # noqa: S301 - from our driver
    error: BaseException = ClusterError(summary)
    with suppress(Exception):
        error = pickle.loads(content)  # noqa: S301
    error.__cause__ = DriverTracebackError(f"\n{text}")
    return error


class _LogForwarder(logging.Handler):
    """Sends the client the records that are logged on behalf of one driver."""

    def __init__(self, driver: Driver) -> None:
        super().__init__()
        self._driver = driver

    def emit(self, record: logging.LogRecord) -> None:
        if current_driver() is self._driver:
            self._driver.send(LogMessage(record.name, record.levelno, record.getMessage()))


class _OutputForwarder:
    """Replaces `sys.stdout`, and sends the client what is printed on behalf of one driver."""

    def __init__(self, driver: Driver) -> None:
        self._driver, self._stream, sys.stdout = driver, sys.stdout, self

    def write(self, text: str) -> int:
        if current_driver() is not self._driver:
            return self._stream.write(text)
        self._driver.send(OutputMessage(text))
        return len(text)

    def close(self) -> None:
        # If another driver has wrapped this stream meanwhile, it stays, and passes everything on.
        if sys.stdout is self:
            sys.stdout = self._stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
