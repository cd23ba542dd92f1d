"""Warnings about the data. Each is issued once per call, in the user's own process.

Tasks on workers record values that do not match the training data and report them to the client,
which issues a single warning for all partitions.
"""

from __future__ import annotations

import threading
import warnings
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias
from uuid import uuid4

from distributed import Client, get_worker

from dask_dml._escapes import escape_controls
from dask_dml._faults.client import current_client, is_in_task
from dask_dml._utils.call_site import MAX_WARNING_CHARS, get_call_site, given_warnings
from dask_dml._utils.compat.distributed import warn_clients
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import shorten_reprs, shorten_text, without_keys
from dask_dml.errors import DataWarning

# Reports and logs are passed around, so they name only values that this many rows share. A rarer
# one may identify a person.
MIN_NAMED_ROWS = 33
_TOPIC = "dml-unread"
# Maximum number of columns to list in one error.
_MAX_LISTED_COLUMNS = 20
# The room for the names of the columns that a warning does not describe.
_OTHERS_CHARS = 45


# The type of a function that turns the problems found in a table into one warning message per
# column. Its argument has a pair (number of rows, problems by column name) for each partition.
DescribeFindings: TypeAlias = Callable[[Sequence[tuple[int, Mapping[str, Any]]]], Mapping[str, str]]


def warn_of_data(message: str) -> None:
    """Warn at the user's call site. Inside a task, forward the warning to the cluster's clients."""
    _warn(message, get_call_site())


def warn_of_columns(problems: Mapping[str, str], title: str = "") -> None:
    """Issue one warning from ``problems``, which maps column names to messages."""
    _warn_of_columns(problems, title, get_call_site(), given_warnings.get())


def describe_columns(problems: Mapping[str, str], title: str) -> str:
    """Format per-column messages below a title, one line per column."""
    lines = [f"column {name!r}: {problem}" for name, problem in problems.items()]
    n_unlisted = len(lines) - _MAX_LISTED_COLUMNS
    if n_unlisted > 0:
        lines[_MAX_LISTED_COLUMNS:] = [f"and {format_count(n_unlisted, 'more column')}"]
    return "\n".join([title, *lines])


def summarize_columns(problems: Mapping[str, str], title: str) -> str:
    """Like `describe_columns`, but in three lines: describe the first columns, and count others."""
    names = list(problems)
    heading = [title] if title else []
    for n_described in (3, 2, 1):
        lines = [
            f"column {shorten_reprs([name])}: {problems[name]}" for name in names[:n_described]
        ]
        if others := names[n_described:]:
            lines.append(f"see also {shorten_reprs(others, _OTHERS_CHARS)}")
        message = "\n".join(heading + lines)
        n_excess = len(message) - MAX_WARNING_CHARS
        if n_excess <= 0 and len(heading + lines) <= 3:
            return message
    return message.replace(lines[0], shorten_text(lines[0], max(len(lines[0]) - n_excess, 40)))


def describe_unparsed(n_unread: int, n_rows: int, n_values: int, example: str) -> str:
    """Return a message that says how many rows count as missing because they cannot be parsed.

    ``n_values`` is the number of distinct unparsable values, or 0 if that is unknown. ``example``
    is "" if none may be named.
    """
    example = shorten_text(example)
    if n_values == 1:
        problem = f"{example or 'a value'} cannot be read or has two meanings"
    else:
        values = format_count(n_values, "value") if n_values else "values"
        such_as = f" such as {example}" if example else ""
        problem = f"{values}{such_as} cannot be read or have two meanings"
    verb = "counts" if n_unread == 1 else "count"
    return f"{problem.strip()}, so {n_unread:,} of {n_rows:,} rows {verb} as missing"


class PartitionFindings:
    """Collects per-column problems from all partitions of a table, and issues a single warning.

    The warning is issued when every partition has been encoded, or when the table is garbage
    collected. On a worker, this object is unpickled as a proxy that forwards the problems to the
    client as a Dask event. The problems must therefore consist of plain values such as strings.
    """

    def __init__(self, describe: DescribeFindings) -> None:
        self._call_id = uuid4().hex
        self._findings = _Findings(describe)
        _collectors[self._call_id] = self
        # If some partitions are never computed, we warn when this object is garbage collected.
        weakref.finalize(self, self._findings.warn)

    def add(
        self, partition: int, n_partitions: int, n_rows: int, findings: Mapping[str, Any]
    ) -> None:
        """Record the problems found in one partition. A recomputed partition counts only once."""
        self._findings.add(partition, n_partitions, n_rows, findings)

    def __reduce__(self) -> tuple[Callable[..., object], tuple[str, DescribeFindings]]:
        """Pickle only the call's ID and ``describe``, and start listening for workers' reports."""
        _subscribe()
        return _reopen, (self._call_id, self._findings.describe)

    def __dask_tokenize__(self) -> str:
        # The token is constant, so that encoding the same rows twice gives the same task keys and
        # Dask does the work only once.
        return _TOPIC


# The live `PartitionFindings` objects of this process, by call ID.
_collectors: weakref.WeakValueDictionary[str, PartitionFindings] = weakref.WeakValueDictionary()
# The clients that have already subscribed to the workers' events about data problems.
_subscribed_clients: weakref.WeakSet[Client] = weakref.WeakSet()


class _Findings:
    """The problems that a `PartitionFindings` has collected, and the location for the warning."""

    def __init__(self, describe: DescribeFindings) -> None:
        self._caller = get_call_site()
        self._warned = given_warnings.get()
        self.describe = describe
        # `_parts[n_partitions][partition]` holds (n_rows, findings). The outer key is needed
        # because Dask may partition the same table differently in each computation.
        self._parts: dict[int, dict[int, tuple[int, Mapping[str, Any]]]] = {}
        self._has_warned = False
        self._lock = threading.Lock()

    def add(
        self, partition: int, n_partitions: int, n_rows: int, findings: Mapping[str, Any]
    ) -> None:
        """Record the findings of a partition, and warn once all partitions have reported."""
        with self._lock:
            parts = self._parts.pop(n_partitions, {})
            parts[partition] = n_rows, findings
            # Reinserting keeps the most recently used partitioning last, where `warn` looks for it.
            self._parts[n_partitions] = parts
            is_complete = len(parts) == n_partitions
        if is_complete:
            self.warn()

    def warn(self) -> None:
        """Warn of the problems in the latest computation, unless we have warned already."""
        with self._lock:
            if self._has_warned or not self._parts:
                return
            _, latest_parts = self._parts.popitem()
            problems = self.describe(list(latest_parts.values()))
            # If there are no problems so far, we keep collecting. A call such as `head` may have
            # read only one partition, and a later computation may find problems in the others.
            self._has_warned = bool(problems)
        _warn_of_columns(problems, "", self._caller, self._warned)


class _FindingsProxy:
    """Stands in for `PartitionFindings` on a worker, and forwards problems to the client."""

    def __init__(self, call_id: str, describe: DescribeFindings) -> None:
        self._call_id = call_id
        self._describe = describe

    def add(
        self, partition: int, n_partitions: int, n_rows: int, findings: Mapping[str, Any]
    ) -> None:
        """Send the findings to the client or, outside a worker, warn of them at once."""
        if is_in_task():
            event = self._call_id, partition, n_partitions, n_rows, findings
            get_worker().log_event(_TOPIC, event)
        else:
            warn_of_columns(self._describe([(n_rows, findings)]))


def _reopen(call_id: str, describe: DescribeFindings) -> PartitionFindings | _FindingsProxy:
    """Unpickle a `PartitionFindings`: the original if this process has it, or else a proxy."""
    return _collectors.get(call_id) or _FindingsProxy(call_id, describe)


def _subscribe() -> None:
    """Subscribe the current client to the events in which workers report data problems."""
    client = current_client()
    if client is not None and client not in _subscribed_clients:
        _subscribed_clients.add(client)
        client.subscribe_topic(_TOPIC, _handle_event)


def _handle_event(event: tuple[float, Any]) -> None:
    """Pass a worker's findings on to their call's collector, if that still exists."""
    _timestamp, (call_id, partition, n_partitions, n_rows, findings) = event
    collector = _collectors.get(call_id)
    if collector is not None:
        collector.add(partition, n_partitions, n_rows, findings)


def _warn_of_columns(
    problems: Mapping[str, str], title: str, caller: tuple[str, int], warned: set[str] | None
) -> None:
    """Warn of the columns that are not in ``warned`` yet, and add them. With None, warn of all."""
    if warned is not None:
        problems = without_keys(problems, warned)
        warned.update(problems)
    if problems:
        _warn(summarize_columns(problems, title), caller)


def _warn(message: str, caller: tuple[str, int]) -> None:
    message = shorten_text(escape_controls(message), MAX_WARNING_CHARS)
    if is_in_task():
        warn_clients(get_worker(), message, DataWarning)
    else:
        # `warnings.warn` records every distinct message, which would leak memory in a web service.
        warnings.warn_explicit(message, DataWarning, *caller)
