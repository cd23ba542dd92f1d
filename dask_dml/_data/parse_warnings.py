"""Warnings of the data: each fact once for a call, from the process that made the call.

Tasks on workers note what does not match the training data. They tell the client, which warns of
all partitions together.
"""

from __future__ import annotations

import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeAlias
from uuid import uuid4

_TOPIC = "dml-unread"
# Columns that a warning names.
_NAMED = 20
# Frames of these packages are no user's code.
_OURS = ("dask_dml.", "sklearn.", "joblib.")


# Describes what is wrong with each column, given the rows and the findings of each partition.
Judge: TypeAlias = Callable[[Sequence[tuple[int, Mapping[str, Any]]]], Mapping[str, str]]

# The columns that a search or a cross-validation has warned of.
_told: ContextVar[set[str] | None] = ContextVar("told", default=None)


@contextmanager
def warned_once() -> Iterator[None]:
    """Warn once of each column, however many models are fitted meanwhile."""
    token = _told.set(set())
    try:
        yield
    finally:
        _told.reset(token)


def warn_of_data(message: str) -> None:
    """Warn at the line that called this package; a task warns the clients of its cluster."""
    _warn(message, _find_caller())


def warn_of_columns(facts: Mapping[str, str], title: str = "") -> None:
    """Warn of facts about columns, which are sentences by the names of the columns."""
    _warn_of_columns(facts, title, _find_caller(), _told.get())


def describe_columns(facts: Mapping[str, str], title: str) -> str:
    """Write facts about columns below a title, a line for each."""
    lines = [f"column {name!r}: {fact}" for name, fact in facts.items()]
    more = [f"and {len(lines) - _NAMED:,} more columns"] if len(lines) > _NAMED else []
    return "\n".join([*filter(None, [title]), *lines[:_NAMED], *more])


def say_unread(n_unread: int, n_rows: int, n_values: int, example: str) -> str:
    """Say why so many rows count as missing; 0 if the number of values is not known."""
    values = f"{n_values or ''} values such as {example} cannot be read or have two meanings"
    if n_values == 1:
        values = f"{example} cannot be read or has two meanings"
    rows = f"{n_unread:,} of {n_rows:,} rows {'counts' if n_unread == 1 else 'count'} as missing"
    return f"{values.strip()}, so {rows}"


class PartitionFindings:
    """Collects what the partitions of a table find in its columns, and gives one warning.

    It does so when all partitions have been encoded, or when the table is no longer used. On a
    worker, a copy tells the original, so findings are plain values.
    """

    def __init__(self, judge: Judge) -> None:
        self._call, self._findings = uuid4().hex, _Findings(judge)
        _open[self._call] = self
        weakref.finalize(self, self._findings.warn)

    def add(
        self, partition: int, n_partitions: int, n_rows: int, findings: Mapping[str, Any]
    ) -> None:
        """Add what was found in the rows of a partition, which is counted once."""
        self._findings.add(partition, n_partitions, n_rows, findings)

    def __reduce__(self) -> Any:
        _listen()
        return _reopen, (self._call, self._findings.judge)

    def __dask_tokenize__(self) -> str:
        return _TOPIC  # equal rows are encoded once, although each call has its own object


# Tables of this process whose findings are being collected, and the clients that hear of these.
_open: weakref.WeakValueDictionary[str, PartitionFindings] = weakref.WeakValueDictionary()
_listening: weakref.WeakSet[Any] = weakref.WeakSet()


class _Findings:
    """The state of `PartitionFindings`, and the call site that its warning points to."""

    def __init__(self, judge: Judge) -> None:
        self._caller, self._told = _find_caller(), _told.get()
        self.judge = judge
        # By the number of partitions, which may differ from one computation to the next.
        self._parts: dict[int, dict[int, tuple[int, Mapping[str, Any]]]] = {}
        self._is_open, self._lock = True, threading.Lock()

    def add(
        self, partition: int, n_partitions: int, n_rows: int, findings: Mapping[str, Any]
    ) -> None:
        with self._lock:
            parts = self._parts.pop(n_partitions, {})
            parts[partition] = n_rows, findings
            self._parts[n_partitions] = parts  # the latest comes last
            is_complete = len(parts) == n_partitions
        if is_complete:
            self.warn()

    def warn(self) -> None:
        with self._lock:
            if not (self._is_open and self._parts):
                return
            facts = self.judge([*self._parts.popitem()[1].values()])
            self._is_open = not facts  # `head` may have seen only the first partition
        _warn_of_columns(facts, "", self._caller, self._told)


class _Copy:
    """A copy of `PartitionFindings` in another process."""

    def __init__(self, call: str, judge: Judge) -> None:
        self._call, self._judge = call, judge

    def add(
        self, partition: int, n_partitions: int, n_rows: int, findings: Mapping[str, Any]
    ) -> None:
        if (worker := _find_worker()) is None:
            warn_of_columns(self._judge([(n_rows, findings)]))
        else:
            worker.log_event(_TOPIC, (self._call, partition, n_partitions, n_rows, findings))


def _reopen(call: str, judge: Judge) -> PartitionFindings | _Copy:
    return _open.get(call) or _Copy(call, judge)


def _listen() -> None:
    """Have the current client hear what its workers tell."""
    from distributed import default_client

    try:
        client = default_client()
    except ValueError:
        return
    if client not in _listening:
        _listening.add(client)
        client.subscribe_topic(_TOPIC, _hear)


def _hear(event: tuple[float, Any]) -> None:
    call, *part = event[1]
    if (collected := _open.get(call)) is not None:
        collected.add(*part)


def _find_worker() -> Any | None:
    """Return the worker whose task this is, if it is one."""
    # Late, since the first import takes half a second.
    from distributed import get_worker

    try:
        return get_worker()
    except ValueError:
        return None


def _find_caller() -> tuple[str, int]:
    """Return the file and the line that called this package, perhaps by way of scikit-learn."""
    frame = sys._getframe(1)
    while frame.f_back and f"{frame.f_globals.get('__name__', '')}.".startswith(_OURS):
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno


def _warn_of_columns(
    facts: Mapping[str, str], title: str, caller: tuple[str, int], told: set[str] | None
) -> None:
    if told is not None:
        facts = {name: fact for name, fact in facts.items() if name not in told}
        told.update(facts)
    if facts:
        _warn(describe_columns(facts, title), caller)


def _warn(message: str, caller: tuple[str, int]) -> None:
    if (worker := _find_worker()) is None:
        # `warnings.warn` would remember every message, and so fill the memory of a web service.
        warnings.warn_explicit(message, UserWarning, *caller)
        return
    # `distributed.warn` would also warn on the worker, whose output may be the client's.
    from distributed.protocol.pickle import dumps

    worker.log_event("warn", {"message": dumps(message), "category": dumps(UserWarning)})
