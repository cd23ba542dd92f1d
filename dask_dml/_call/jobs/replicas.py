"""The records from which a job's next driver resumes, and their copies on the cluster.

A second worker, the *standby*, gets every change at once. The scheduler gets them less often, and
only up to a size limit; its copy is for the case that all workers leave together.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import Future, wait

from dask.utils import format_bytes
from distributed import Worker

from dask_dml._call.jobs.messages import Changes
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._utils.compat.distributed import in_loop, run_on_worker

logger = logging.getLogger(__name__)

_STATE_PREFIX = "state-"
# Only the states of this many fits are kept. A search would otherwise keep one for each candidate.
_MAX_STATES = 8
# The prefix of the names under which a worker keeps its copies, in `Worker.extensions`.
_EXTENSION = "dml-replicas"
_SEND_S = 60.0
_FETCH_S = 20.0
_LAST_UPDATE_S = 2.0
# After an update of the scheduler's copy, the next one waits in proportion to its size.
_SCHEDULER_BYTES_PER_S = 2_000_000
_MAX_SCHEDULER_PAUSE_S = 15.0


class Replicas:
    """The states of a job's fits and the scores of its searches, in the driver's memory.

    ``restart`` says why this driver is not the job's first, and is None if it is.
    """

    def __init__(self, restart: FaultEvent | None) -> None:
        self.restart = restart
        self.has_new_state = False
        self._lock = threading.Lock()
        self._records: dict[str, bytes] = {}  # oldest first
        self._inherited: set[str] = set()  # the keys of the records from an earlier driver
        self._n_uses: Counter[str] = Counter()  # how many fits have had each token

    def start_from(self, records: Mapping[str, bytes]) -> None:
        """Forget everything but the records of an earlier driver."""
        with self._lock:
            self._records = dict(records)
            self._inherited = set(records)
            self._n_uses.clear()

    def make_state_key(self, token: str) -> str:
        """Return the key under which a fit saves its state. ``token`` is a hash of the fit.

        Fits with the same token are numbered in order, so a restarted job gets the same keys again.
        """
        with self._lock:
            self._n_uses[token] += 1
            return f"{_STATE_PREFIX}{token}-{self._n_uses[token]}"

    def release_state_key(self, key: str) -> None:
        """Undo `make_state_key`, so that a fit that is about to be repeated gets the same key."""
        # A key is "<prefix><token>-<number of uses>".
        token, _, _ = key.removeprefix(_STATE_PREFIX).rpartition("-")
        with self._lock:
            self._n_uses[token] -= 1

    def note_new_state(self) -> None:
        """Note that a fit has written a state elsewhere, from which the next driver can resume."""
        self.has_new_state = True

    def remove(self, key: str) -> None:
        """Remove a record, if it exists."""
        with self._lock:
            self._records.pop(key, None)
            self._inherited.discard(key)

    def get(self, key: str) -> bytes | None:
        """Return a record if an earlier driver has made it.

        Other records are hidden, so that a job that runs the same fit twice computes it twice.
        """
        return self._records.get(key) if key in self._inherited else None

    def put(self, key: str, record: bytes) -> None:
        """Add or replace a record, and drop the oldest state if there are too many."""
        with self._lock:
            self._records.pop(key, None)  # so that the record moves to the end, as the newest
            self._records[key] = record
            self.has_new_state = True
            for old in _list_state_keys(self._records)[:-_MAX_STATES]:
                del self._records[old]

    def snapshot(self) -> dict[str, bytes]:
        """Return the current records, oldest first."""
        with self._lock:
            return dict(self._records)


def _list_state_keys(records: Mapping[str, bytes]) -> list[str]:
    return [key for key in records if key.startswith(_STATE_PREFIX)]


def compute_changes(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> Changes:
    """Map each new or replaced key to its record, and then each removed key to None."""
    # An unchanged record is still the same object, so its bytes need not be compared.
    changed = {key: record for key, record in new.items() if old.get(key) is not record}
    removed = dict.fromkeys(old.keys() - new.keys())
    return changed | removed


def apply_changes(records: dict[str, bytes], changes: Changes) -> None:
    """Update a copy of the records. A replaced record moves to the end, as the newest."""
    for key, record in changes.items():
        records.pop(key, None)
        if record is not None:
            records[key] = record


class SchedulerCopy:
    """Decides which changes go to the scheduler with a driver's reports."""

    def __init__(self, records: Mapping[str, bytes], max_bytes: int) -> None:
        self._sent = records
        self._max_bytes = max_bytes
        self._due_s = 0.0
        self._has_warned = False

    def take_changes(self, replicas: Replicas) -> Changes:
        """Return the changes to send now, which the caller must deliver.

        There are none during the pause after an update, or if the records exceed the size limit.
        """
        if time.monotonic() < self._due_s:
            return {}
        records = replicas.snapshot()
        # Drop the oldest states until the rest fit, but never the latest.
        for key in _list_state_keys(records)[:-1]:
            if _count_bytes(records) > self._max_bytes:
                del records[key]
        if _count_bytes(records) > self._max_bytes:
            self._warn_of_size(_count_bytes(records))
            return {}
        changes = compute_changes(self._sent, records)
        pause_s = min(_count_bytes(changes) / _SCHEDULER_BYTES_PER_S, _MAX_SCHEDULER_PAUSE_S)
        self._sent = records
        self._due_s = time.monotonic() + pause_s
        return changes

    def _warn_of_size(self, state_bytes: int) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the job's state has grown to %s, and the scheduler keeps at most %s "
                "(dml.job-state-bytes). If all workers leave together, the work from here on is "
                "repeated: raise that limit, or use submit(output=...)",
                format_bytes(state_bytes),
                format_bytes(self._max_bytes),
            )


def _count_bytes(records: Changes) -> int:
    return sum(len(record) for record in records.values() if record is not None)


class StandbyCopy:
    """The copy of a job's records on another worker. ``holder`` is the worker that has it."""

    def __init__(self, worker: Worker, token: str) -> None:
        self.holder = ""
        self._worker = worker
        self._token = token
        self._sent: Mapping[str, bytes] = {}
        self._sending: Future[None] | None = None

    def fetch(self, holder: str) -> Mapping[str, bytes]:
        """Return the copy that an earlier driver has left, or nothing if it cannot be reached."""
        request = run_on_worker(self._worker.rpc, holder, _FETCH_S, _read_copy, self._token)
        reply = in_loop(self._worker, request).result()
        return {} if isinstance(reply, Exception) else reply

    def update(self, standby: str, replicas: Replicas) -> None:
        """Start sending the standby what it lacks, unless an earlier update is under way."""
        is_sending = self._sending is not None and not self._sending.done()
        if not standby or is_sending:
            return
        records = replicas.snapshot()
        on_standby = self._sent if standby == self.holder else {}
        changes = compute_changes(on_standby, records)
        if changes:
            self._sending = in_loop(self._worker, self._send(standby, changes, records))

    def wait(self) -> None:
        """Wait briefly for an update that is under way."""
        if self._sending is not None:
            wait([self._sending], _LAST_UPDATE_S)

    async def _send(self, standby: str, changes: Changes, records: Mapping[str, bytes]) -> None:
        """Send the ``changes`` that make the standby's copy equal to ``records``."""
        pool = self._worker.rpc
        reply = await run_on_worker(pool, standby, _SEND_S, _update_copy, self._token, changes)
        # Without a holder, the next update ignores `_sent` and sends all records.
        self.holder = "" if isinstance(reply, Exception) else standby
        self._sent = records


def _update_copy(token: str, changes: Changes, dask_worker: Worker) -> None:
    apply_changes(dask_worker.extensions.setdefault(f"{_EXTENSION}-{token}", {}), changes)


def _read_copy(token: str, dask_worker: Worker) -> dict[str, bytes]:
    return dict(dask_worker.extensions.get(f"{_EXTENSION}-{token}", {}))


def drop_copy(token: str, dask_worker: Worker) -> None:
    """Remove a job's records from a worker."""
    dask_worker.extensions.pop(f"{_EXTENSION}-{token}", None)
