"""What clients, the job board and drivers send each other."""

from __future__ import annotations

import pickle
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, TypedDict

import cloudpickle
from dask.typing import Key

from dask_dml._engine.loop import Event
from dask_dml._faults.policy import FaultPolicy, Restriction
from dask_dml._utils.job_statuses import FAILED, FINISHED
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import ClusterError

# A job's log keeps this many of its latest lines, and this many characters of each.
MAX_LOG_LINES = 5_000
MAX_LINE_LENGTH = 2_000

# New and replaced records by their keys, and None for those that were removed; see `Replicas`.
Changes = Mapping[str, bytes | None]


class CannotDriveError(ClusterError):
    """The call cannot run on a worker. This is known before any of it has run."""


# -- between clients and the board ----------------------------------------------------------------


class JobSettings(NamedTuple):
    """What the board needs to know about a job, besides its call."""

    name: str
    token: str  # identifies the job, since a name can be used again
    owner: str
    parent: str  # the token of the job that has submitted this one, if any
    claim: Key  # the task that keeps the cluster from scaling down; see `claim_cluster`
    keys: Sequence[Key]  # the data that must stay on the cluster
    folders: Sequence[str]  # folders of the client that the driver must see too
    policy: FaultPolicy
    restriction: Restriction
    max_queue_s: float  # how long it may wait at first while all workers drive other jobs
    expiry_s: float  # how long it is kept after it has ended
    max_state_bytes: int  # the limit on the scheduler's copy of its state
    output_url: str  # without secrets; empty if it has no output
    pickled_output: bytes  # its `Output`, which may hold credentials


class JobSummary(TypedDict):
    """A row in the list of jobs. Times are Unix times."""

    name: str
    token: str
    owner: str
    status: str
    started_s: float | None
    progressed_s: float | None
    error: str
    output: str


class JobOutcome(NamedTuple):
    """How a job has ended."""

    status: str
    content: bytes = b""  # the pickled result or error
    error: str = ""  # in one line; also what went wrong after a job has finished or was cancelled

    @property
    def is_success(self) -> bool:
        """Whether the job has finished, and nothing went wrong afterwards."""
        return self.status == FINISHED and not self.error

    @property
    def is_unsaved(self) -> bool:
        """Whether the model is only on the cluster, since it could not be written to the output."""
        return self.status == FINISHED and bool(self.error)

    @classmethod
    def of_error(cls, error: BaseException) -> JobOutcome:
        """Pickle an error with its traceback, in a form that the client can always read."""
        pickled = b""
        with suppress(Exception):  # Objects that cannot be pickled raise all kinds of errors.
            pickled = cloudpickle.dumps(error)
        content = pickle.dumps((pickled, "".join(traceback.format_exception(error))))
        return cls(FAILED, content, summarize_error(error))

    def rebuild_error(self) -> BaseException:
        """Invert `of_error`. An error that cannot be rebuilt becomes a ClusterError."""
        pickled, traceback_text = pickle.loads(self.content)  # noqa: S301 - from our driver
        error: BaseException = ClusterError(self.error)
        with suppress(Exception):
            error = pickle.loads(pickled)  # noqa: S301
        error.__cause__ = DriverTracebackError(f"\n{traceback_text}")
        return error


class DriverTracebackError(Exception):
    """The traceback of an error in a driver, which the client shows as the error's cause."""


def summarize_error(error: BaseException) -> str:
    """Return an error's type and message in one line."""
    words = f"{type(error).__name__}: {error}".split()
    return without_secrets(" ".join(words)[:MAX_LINE_LENGTH])


def as_log_lines(text: str) -> list[str]:
    """Split text into the lines of a job's log, which start with the time in UTC."""
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    return [f"{now} {without_secrets(line[:MAX_LINE_LENGTH])}" for line in text.splitlines()]


# -- between the board and drivers ----------------------------------------------------------------


class DriverAssignment(NamedTuple):
    """What the job board tells a new driver."""

    settings: JobSettings
    attempt: int
    call: bytes  # see `pickle_call`
    lost_worker: str  # the worker of the previous driver, if any
    holder: str  # the worker that has a copy of the previous driver's state, if any
    records: Mapping[str, bytes]  # the scheduler's copy, which may be older


class DriverReport(NamedTuple):
    """What a driver tells the board, several times a second."""

    token: str
    attempt: int
    number: int  # A report is repeated if its reply gets lost, and must count only once.
    client: str  # the ID of the driver's Dask client
    batch: bytes  # a pickled list of pickled messages for the client, or nothing
    log: Sequence[str]
    has_progressed: bool
    has_new_state: bool  # whether this driver has made a record for its successor
    has_opened_output: bool
    holder: str  # the worker that has last received a copy of the state
    changes: Changes  # for the scheduler's copy
    outcome: JobOutcome | None
    is_stuck: bool  # whether the call was cancelled, but still computes


class BoardReply(NamedTuple):
    """The job board's reply to a report."""

    is_cancelled: bool
    standby: str  # the worker that should keep a copy of the state; empty if there is no other


# -- from drivers to clients ----------------------------------------------------------------------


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


ClientMessage = EventMessage | WarningMessage | LogMessage | OutputMessage
