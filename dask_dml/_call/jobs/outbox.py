"""Collects what a job says: messages for the client that watches it, and the lines of its log."""

from __future__ import annotations

import logging
import math
import pickle
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import cloudpickle

from dask_dml._call.jobs.messages import (
    MAX_LINE_LENGTH,
    MAX_LOG_LINES,
    ClientMessage,
    LogMessage,
    OutputMessage,
    WarningMessage,
    as_log_lines,
)
from dask_dml._engine.job_context import current_driver
from dask_dml._engine.loop import Event, FitEnded, FitStarted, RoundEnded, StageStarted
from dask_dml._utils.compat.stdlib import redirect_stdout, redirect_warnings

T = TypeVar("T")

# The log gets at most one round in this many seconds, so that it can hold a night's work.
_ROUND_INTERVAL_S = 10.0


class Outbox:
    """What a driver has yet to report. Any thread may add to it, and one takes from it."""

    def __init__(self) -> None:
        self.lines: deque[str] = deque(maxlen=MAX_LOG_LINES)  # this driver's part of the log
        self._messages: deque[bytes] = deque()
        self._unsent_lines: deque[str] = deque(maxlen=MAX_LOG_LINES)
        self._open_line = ""  # what has been printed since the last newline
        self._round_logged_s = -math.inf

    @property
    def has_messages(self) -> bool:
        """Whether there is something for the client."""
        return bool(self._messages)

    def send(self, message: ClientMessage) -> None:
        """Queue a message for the client."""
        self._messages.append(cloudpickle.dumps(message))

    def log(self, text: str) -> None:
        """Add lines to the job's log."""
        lines = as_log_lines(text)
        self.lines.extend(lines)
        self._unsent_lines.extend(lines)

    def log_event(self, event: Event) -> None:
        """Add an event of a fit to the job's log."""
        match event:
            case StageStarted(estimator, stage):
                self.log(f"{estimator}: {stage}")
            case FitStarted(run, _, first_round):
                self.log(f"training on {run.n_rows:,} rows, from round {first_round}")
            case RoundEnded():
                for fault in event.result.faults:
                    self.log(f"{fault.kind} {fault.worker}: {fault.evidence}; {fault.action}")
                if time.monotonic() >= self._round_logged_s + _ROUND_INTERVAL_S:
                    self._round_logged_s = time.monotonic()
                    self.log(f"round {event.round}: objective {event.objective:.10g}")
            case FitEnded(_, reason):
                self.log(f"training has ended: {reason}")

    def take_batch(self) -> bytes:
        """Remove the queued messages, and return them as the ``batch`` of a `DriverReport`."""
        messages = _drain(self._messages)
        return pickle.dumps(messages) if messages else b""

    def take_lines(self) -> list[str]:
        """Return the lines that were logged since the last call."""
        return _drain(self._unsent_lines)

    @contextmanager
    def capturing(self) -> Iterator[None]:
        """Collect what the current job prints, logs and warns of, and nothing of other threads."""
        package_logger = logging.getLogger("dask_dml")
        handler = _JobLogHandler(self._add_record)
        package_logger.addHandler(handler)
        try:
            with (
                redirect_warnings(self._add_warning),
                redirect_stdout(self._add_printed),
            ):
                yield
        finally:
            package_logger.removeHandler(handler)
            self.log(self._open_line)

    def _add_warning(self, text: str, category: type[Warning]) -> None:
        self.send(WarningMessage(text, category))
        self.log(f"{category.__name__}: {text}")

    def _add_record(self, record: logging.LogRecord) -> None:
        self.send(LogMessage(record.name, record.levelno, record.getMessage()))
        self.log(record.getMessage())

    def _add_printed(self, text: str) -> None:
        """Send printed text to the client at once, and log the lines that it completes."""
        self.send(OutputMessage(text))
        complete, _, rest = (self._open_line + text).rpartition("\n")
        self._open_line = rest[:MAX_LINE_LENGTH]
        self.log(complete)


def _drain(queue: deque[T]) -> list[T]:
    return [queue.popleft() for _ in range(len(queue))]


class _JobLogHandler(logging.Handler):
    """Passes on the records of the job that has created it."""

    def __init__(self, receive: Callable[[logging.LogRecord], None]) -> None:
        super().__init__()
        self._driver = current_driver()
        self._receive = receive

    def emit(self, record: logging.LogRecord) -> None:
        if current_driver() is self._driver:
            self._receive(record)
