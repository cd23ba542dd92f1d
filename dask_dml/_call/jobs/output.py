"""A job's output: a folder or URL with its status, its log, its state, and in the end its model.

One driver at a time writes there. The status file serves as a lease, which a submission takes by a
commit. Its driver rewrites it every few seconds, and another submission takes over only once that
has stopped. A driver reads the file before each write, and gives up if it has been superseded. Two
drivers can thus overlap for one write at most. Every write is atomic, and records are named after
the fit that they belong to, so that neither driver can resume from a wrong one.
"""

from __future__ import annotations

import json
import logging
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path

import pandas as pd
from sklearn.base import BaseEstimator
from zarr.buffer.cpu import Buffer

from dask_dml._call.jobs.estimators import (
    check_saved_part,
    collect_functions,
    get_saved_part,
)
from dask_dml._call.jobs.messages import (
    MAX_LOG_LINES,
    DriverAssignment,
    JobOutcome,
    as_log_lines,
    summarize_error,
)
from dask_dml._call.jobs.outbox import Outbox
from dask_dml._call.jobs.pickling import RANDOM_STATE_KEY
from dask_dml._call.jobs.replicas import Replicas, compute_changes
from dask_dml._call.runtime.fit_identity import get_warm_start, identify_fit
from dask_dml._data.models.persistence import load_model, save
from dask_dml._data.zarr.archive import is_archive
from dask_dml._data.zarr.commit import FileRevision
from dask_dml._data.zarr.job_folder import (
    LOG_FILE,
    MODEL_FOLDER,
    SCORES_FILE,
    STATE_FOLDER,
    STATUS_FILE,
    StoredJob,
    describe_this_process,
    has_model,
    is_running,
    read_log,
    read_stored_job,
)
from dask_dml._data.zarr.locations import (
    StoreLocation,
    is_file,
    is_process_local,
    list_names,
    remove,
    resolve_location,
)
from dask_dml._data.zarr.overwrite import SYSTEM_FILE, check_outside_stores
from dask_dml._engine.identity import FitIdentity, describe_differences
from dask_dml._engine.records import ZarrRecords
from dask_dml._faults.fault_events import make_fault_event
from dask_dml._utils.compat.zarr import sync
from dask_dml._utils.config import resolve_path
from dask_dml._utils.csv_text import describe_escapes, format_csv
from dask_dml._utils.job_statuses import CANCELLED, FAILED, FINISHED, RUNNING
from dask_dml._utils.remote_access import list_secrets
from dask_dml._utils.threads import repeating
from dask_dml._utils.version import __version__
from dask_dml.errors import IncompatibleError, StoreError, StoreExistsError, StoreVersionError

logger = logging.getLogger(__name__)

# A driver rewrites the status file at the first interval, and is given up after the second.
_HEARTBEAT_S = 2.0
_LEASE_S = 15.0
# The clocks of two clusters are assumed to differ by less than this.
_CLOCK_SKEW_S = 300.0
_POLL_S = 0.25
# What a driver leaves if it is killed in the middle of a write.
_LEFTOVER = re.compile(r"(job|log|cv_results|\.job\.json|\.model)\.([0-9a-f]{32}\.partial|lock)")
# The names of environment variables whose values are kept out of the log.
_SECRET_VARIABLE = re.compile(r"(SECRET|PASSWORD|TOKEN|_KEY|_KEY_ID|CONNECTION_STRING)$")
_MIN_SECRET_LENGTH = 8


@dataclass(frozen=True)
class Output:
    """Where a job writes, and the description of its estimator."""

    location: StoreLocation
    parameters: FitIdentity
    secrets: Sequence[str] = field(repr=False)

    @classmethod
    def prepare(
        cls,
        url: str | Path,
        storage_options: Mapping[str, object] | None,
        estimator: BaseEstimator,
    ) -> Output:
        """Check the arguments of `submit`, and return the output.

        Only a local folder is inspected here, since access to a URL may be limited to the workers.
        """
        if not (isinstance(url, str | Path) and str(url).strip()):
            raise TypeError(f"submit(output=...) must be a path, a URL or None, got {url!r}")
        location = resolve_location(resolve_path(url), storage_options)
        if is_archive(url) or is_process_local(location.store):
            raise IncompatibleError(
                f"a job cannot write to {location.url}: its output must be a folder that all "
                "workers can reach, and neither a .zip file nor in one process's memory"
            )
        try:
            check_saved_part(estimator)
        except IncompatibleError as error:
            raise IncompatibleError(
                f"submit(output=...) saves the model, but {error}. Without output, the model stays "
                "on the cluster"
            ) from None
        secrets = list_secrets(str(url), storage_options or {})
        identity = identify_fit(estimator, {"its warm start": get_warm_start(estimator)})
        output = cls(location, identity, secrets)
        if location.folder is not None and os.access(location.folder, os.R_OK):
            output.inspect()
        return output

    def inspect(self) -> StoredJob | None:
        """Return this job's status file, or None if the job can start anew.

        Raises a `StoreError` if the location holds another job or other data.
        """
        if is_file(self.location):
            raise self.refusal("is a file")
        # The listing comes first, since another driver may create the status file meanwhile.
        names = list_names(self.location)
        stored = read_stored_job(self.location)
        if stored is None:
            self._check_unused(names)
            return None
        if stored.status in (FAILED, CANCELLED) and not self._has_work():
            return None  # A mistake in the call should not use up its output.
        self._check_same_job(stored)
        return stored

    def _check_unused(self, names: Iterable[str]) -> None:
        """Refuse a location inside a store, or one whose entries (``names``) include other data."""
        check_outside_stores(self.location)
        for name in names:
            if not (_LEFTOVER.fullmatch(name) or SYSTEM_FILE.fullmatch(name)):
                raise self.refusal(f"holds other data ({name})")

    def _check_same_job(self, stored: StoredJob) -> None:
        url = self.location.url
        if stored.version != __version__:
            raise StoreVersionError(
                f"output {url} holds job {stored.name!r} of dask_dml {stored.version}, and this is "
                f"{__version__}: continue it with that version, or choose another output"
            )
        if difference := describe_differences(self.parameters, stored.parameters):
            raise self.refusal(f"holds another job, {stored.name!r} ({difference})")

    def _has_work(self) -> bool:
        """Whether the output holds a model, or any state besides that of the random generator."""
        keys = list_names(self.location.at(STATE_FOLDER))
        return has_model(self.location) or any(RANDOM_STATE_KEY not in key for key in keys)

    def refusal(self, obstacle: str) -> StoreExistsError:
        """Return the error for a location that belongs to someone else."""
        return StoreExistsError(
            f"output {self.location.url} {obstacle}, so it is left alone: choose another output, "
            "or delete this one if nobody needs it. If it has a finished job, "
            "dask_dml.load_model(output) loads that job's model"
        )

    def redact(self, text: str) -> str:
        """Remove the output's credentials from a text, and those in this process's environment."""
        secrets = list(self.secrets)
        for name, value in os.environ.items():
            if _SECRET_VARIABLE.search(name) and len(value) >= _MIN_SECRET_LENGTH:
                secrets.append(value)
        # The longest go first, since one secret may contain another.
        for secret in sorted(secrets, key=len, reverse=True):
            text = text.replace(secret, "...")
        return text

    def write_status(self, job: StoredJob) -> None:
        """Write the status file, with the current time."""
        _write_file(self.location, STATUS_FILE, self._format_status(job))

    def commit_status(self, job: StoredJob, status_file: FileRevision) -> None:
        """Like `write_status`, unless another submission has written since the file was found."""
        if self.location.folder is not None:
            self.location.folder.mkdir(parents=True, exist_ok=True)
        if not status_file.commit_bytes(self._format_status(job).encode()):
            raise self.refusal("has just been taken by another job")

    def _format_status(self, job: StoredJob) -> str:
        job = replace(job, updated_s=time.time(), error=self.redact(job.error))
        return json.dumps(asdict(job), indent=2)

    def record_end(self, token: str, outcome: JobOutcome) -> None:
        """Write how a submission has ended, unless the output is no longer its own."""
        stored = read_stored_job(self.location)
        if stored is None or stored.token != token or stored.status == FINISHED:
            return
        # For those who only read the storage, a job whose model is missing there has failed.
        status = FAILED if outcome.is_unsaved else outcome.status
        self.write_status(replace(stored, status=status, error=outcome.error))
        (line,) = as_log_lines(f"{status}: {outcome.error}" if outcome.error else status)
        _write_file(self.location, LOG_FILE, f"{read_log(self.location)}{self.redact(line)}\n")

    def create_writer(
        self, assignment: DriverAssignment, replicas: Replicas, outbox: Outbox
    ) -> OutputWriter:
        """Return the object through which a driver uses this output."""
        return OutputWriter(self, assignment, replicas, outbox)


def _write_file(location: StoreLocation, name: str, text: str) -> None:
    sync(location.store.set(name, Buffer.from_bytes(text.encode(errors="replace"))))


class OutputWriter:
    """One driver's use of an output. Call `open`, `record_data`, `save_model` and `close`.

    ``lost_lease`` is the error to end the job with, once another driver has taken over.
    """

    def __init__(
        self, output: Output, assignment: DriverAssignment, replicas: Replicas, outbox: Outbox
    ) -> None:
        self.lost_lease: StoreExistsError | None = None
        self.output = output
        self._location = output.location
        self._replicas = replicas
        self._outbox = outbox
        self._records = ZarrRecords(output.location.at(STATE_FOLDER))
        self._written_records: dict[str, bytes] = {}
        self._earlier_log: list[str] = []
        self._written_log = ""
        self._failing: set[str] = set()  # what could not be written at the last attempt
        self._threads = ExitStack()
        self._status_lock = threading.Lock()
        self._has_lease = False
        self._job = StoredJob(
            name=assignment.settings.name,
            owner=assignment.settings.owner,
            status=RUNNING,
            error="",
            updated_s=time.time(),
            version=__version__,
            parameters=output.parameters,
            data_hash="",
            token=assignment.settings.token,
            attempt=assignment.attempt,
            writer=describe_this_process(),
        )

    # -- beginning --------------------------------------------------------------------------

    def open(self, hash_data: Callable[[], str]) -> None:
        """Check that the output is this job's, take its lease, and load the state in it.

        If the output already holds the finished model, it is only checked, and nothing is written.
        """
        with self._explaining_errors():
            status_file = FileRevision.read(self._location.at(STATUS_FILE))
            stored = self.output.inspect()
        is_same_submission = stored is not None and stored.token == self._job.token
        if stored is not None:
            if not is_same_submission:
                self._check_succession(stored, hash_data)
            if stored.status == FINISHED and has_model(self._location):
                self._job = stored
                return
            self._job = replace(self._job, data_hash=stored.data_hash)

        self._take_lease(is_same_submission, status_file)
        self._continue_log()
        self._keep_writing("status", self._send_heartbeat, _HEARTBEAT_S)
        if stored is not None:
            self._load_state(stored)
        self._keep_writing("state", self._write_state, _POLL_S)

    def _take_lease(self, is_same_submission: bool, status_file: FileRevision) -> None:
        if is_same_submission:
            # A job that is already under way should not fail because the disk has filled up.
            self._attempt("status", self._write_status)
        else:
            with self._explaining_errors():
                self.output.commit_status(self._job, status_file)
        self._has_lease = True

    def _continue_log(self) -> None:
        """Keep the log of earlier drivers, and add a line that says why this one runs."""
        restart = self._replicas.restart
        cause = "" if restart is None else f" again, since {restart.worker} has left"
        started = as_log_lines(f"job {self._job.name!r} of {self._job.owner} is running{cause}")
        self._earlier_log = [*read_log(self._location).splitlines(), *started]

    def record_data(self, hash_data: Callable[[], str]) -> None:
        """Write the hash of the data to the status file."""
        earlier_hash = self._job.data_hash
        self._job = replace(self._job, data_hash=hash_data())
        if self._job.data_hash == earlier_hash:
            return
        if earlier_hash:
            logger.warning("the job starts afresh, since its rows or their order have changed")
        with self._explaining_errors():
            self._send_heartbeat()

    def _check_succession(self, stored: StoredJob, hash_data: Callable[[], str]) -> None:
        """Check that the earlier submission ``stored`` has stopped, on the same data."""
        is_recent = time.time() - stored.updated_s < _CLOCK_SKEW_S
        may_be_alive = stored.status == RUNNING and is_recent
        if may_be_alive:
            self._wait_out_lease(stored)
        if stored.data_hash and stored.data_hash != hash_data():
            raise self.output.refusal(
                f"holds job {stored.name!r} on other data (the values, their order or their "
                "chunks differ)"
            )
        self._check_unchanged(stored)  # Another driver may have begun while the data was hashed.

    def _wait_out_lease(self, stored: StoredJob) -> None:
        """Watch the status file for one lease period, in which a live driver would rewrite it.

        The wait ends early if the driver's process is known to be gone.
        """
        deadline_s = time.monotonic() + _LEASE_S
        while time.monotonic() < deadline_s and is_running(stored.writer):
            time.sleep(_POLL_S)
            self._check_unchanged(stored)

    def _check_unchanged(self, stored: StoredJob) -> None:
        """Raise an error if another driver has rewritten the status file since it was read."""
        latest = read_stored_job(self._location)
        if latest is not None and latest != stored:
            raise StoreExistsError(
                f"job {latest.name!r} of {latest.owner} is still writing to output "
                f"{self._location.url} from another cluster: wait for it, cancel it there, or "
                "choose another output"
            )

    def _load_state(self, stored: StoredJob) -> None:
        """Load the records to resume from, and note why the job resumes if no driver was lost."""
        self._written_records = self._records.read_all()
        self._replicas.start_from(self._written_records)
        if self._replicas.restart is None:
            evidence = f"{self._location.url} holds job {stored.name!r}, which was {stored.status}"
            self._replicas.restart = make_fault_event(
                kind="checkpoint-resumed",
                worker="",
                evidence=evidence,
                action="it was submitted again",
            )

    @contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except StoreError:
            raise
        except OSError as error:
            raise StoreError(
                f"the workers cannot write to output {self._location.url} ({error}): check its "
                "permissions and its free space, or choose another output"
            ) from error

    # -- during the fit ---------------------------------------------------------------------

    def _keep_writing(self, what: str, write: Callable[[], None], interval_s: float) -> None:
        # Each has a thread of its own, so that a large state does not hold up the lease.
        attempt = partial(self._attempt, what, write)
        self._threads.enter_context(repeating(attempt, interval_s, name=f"dml-driver-{what}"))

    def _attempt(self, what: str, write: Callable[[], None]) -> None:
        """Write something that the fit can do without, and warn once if that keeps failing."""
        try:
            write()
        except Exception as error:  # noqa: BLE001 - no error may cost the fit or its model
            if what not in self._failing and self.lost_lease is None:
                url = self._location.url
                logger.warning(
                    "the job goes on, but cannot write its %s to %s: %s", what, url, error
                )
            self._failing.add(what)
        else:
            self._failing.discard(what)

    def _check_lease(self) -> None:
        """Raise an error if this driver may no longer write to the output."""
        stored = read_stored_job(self._location)
        if stored is None:
            # Someone has emptied the folder. It is used again, unless it holds other data by now.
            stored = self.output.inspect() or self._job
        is_superseded = stored.token != self._job.token or stored.attempt > self._job.attempt
        is_ended_by_board = stored.attempt == self._job.attempt and stored.status != RUNNING
        if is_superseded or is_ended_by_board:
            self.lost_lease = StoreExistsError(
                f"job {stored.name!r} of {stored.owner} has taken over output "
                f"{self._location.url}, and is {stored.status}: use its result, or choose another "
                "output"
            )
        if self.lost_lease is not None:
            raise self.lost_lease

    def _send_heartbeat(self) -> None:
        with self._status_lock:
            self._check_lease()
            self._write_status()
            self._write_log()

    def _write_status(self) -> None:
        self.output.write_status(self._job)

    def _write_log(self) -> None:
        # The deque is copied at once, since other threads append to it.
        lines = [*self._earlier_log, *self._outbox.lines.copy()]
        text = "".join(f"{line}\n" for line in lines[-MAX_LOG_LINES:])
        if text != self._written_log:
            _write_file(self._location, LOG_FILE, self.output.redact(text))
            self._written_log = text

    def _write_state(self) -> None:
        changes = compute_changes(self._written_records, self._replicas.snapshot())
        for key, record in changes.items():
            self._check_lease()
            if record is None:
                self._records.remove(key)
                del self._written_records[key]
            else:
                self._records.put(key, record)
                self._written_records[key] = record

    # -- ending -----------------------------------------------------------------------------

    def load_model(self, estimator: BaseEstimator) -> BaseEstimator | None:
        """Return the model of ``estimator`` if an earlier driver has written it."""
        if not has_model(self._location):
            return None
        logger.warning("nothing is fitted, since %s has this job's model", self._location.url)
        return load_model(self._location, **collect_functions(estimator))

    def save_model(self, fitted: BaseEstimator) -> str:
        """Write the model and return "", or return the reason why it could not be written."""
        try:
            self._check_lease()
            if hasattr(fitted, "best_estimator_"):
                scores, n_escaped = format_csv(pd.DataFrame(fitted.cv_results_))
                _write_file(self._location, SCORES_FILE, self.output.redact(scores))
                if n_escaped:
                    logger.warning(describe_escapes(n_escaped, SCORES_FILE))
            # What this may overwrite is the half-written model of a driver that was killed.
            save(get_saved_part(fitted), self._location.at(MODEL_FOLDER), overwrite=True)
        except Exception as error:  # noqa: BLE001 - no error may cost the fitted model
            return (
                f"the model could not be written to {self._location.url} "
                f"({summarize_error(error)}), and is only on the cluster: collect it and save it "
                "elsewhere, or remove the cause and submit the job again"
            )
        return ""

    def close(self, outcome: JobOutcome | None) -> None:
        """Write how the job has ended. Without an ``outcome``, another driver continues it."""
        self._threads.close()
        if not self._has_lease:
            return
        # Unless the model is saved, a later driver may resume from the state.
        if outcome is None or not outcome.is_success:
            self._attempt("state", self._write_state)
        if outcome is not None:
            self._attempt("status", partial(self._write_end, outcome))

    def _write_end(self, outcome: JobOutcome) -> None:
        """Write the last log and status. After a success, first remove the state and leftovers."""
        self._check_lease()
        if outcome.is_success:
            leftovers = filter(_LEFTOVER.fullmatch, list_names(self._location))
            for name in (STATE_FOLDER, *leftovers):
                remove(self._location.at(name))
        self._attempt("status", self._send_heartbeat)  # This also writes the log.
        self.output.record_end(self._job.token, outcome)
