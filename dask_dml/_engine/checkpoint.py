"""Checkpoints, which save the state of a fit between rounds so that another process can resume it.

The checkpoint directory or URL holds one Zarr store per checkpoint, such as ``round-000012`` after
twelve rounds. Only the last two are kept. A checkpoint contains the solver state, the history so
far, and a description of the fit: version, estimator, parameters and hashes of the data. Nothing
is pickled.

A fit resumes only if that description equals its own; see `dask_dml._engine.identity`.

A *replica* is the same record, handed to the job that the fit is a part of. It lets the fit survive
the loss of the worker that hosts its driver. The last record that an audit has verified is kept in
memory, in case a later audit fails.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.identity import FitIdentity, describe_differences
from dask_dml._engine.records import RecordStore
from dask_dml._engine.solver import S, Solver
from dask_dml._faults.fault_events import FAULTY, FaultEvent
from dask_dml._storage.zarr.atomic_write import load_arrays, remove_abandoned, save_arrays
from dask_dml._storage.zarr.locations import (
    StoreLocation,
    check_options,
    iter_keys,
    list_names,
    remove,
    resolve_location,
)
from dask_dml._storage.zarr.overwrite import check_checkpoint_folder, check_replaceable
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.config import resolve_path
from dask_dml._utils.hashing import hash_value
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.serialization import Encoded, encode, from_bytes, to_bytes
from dask_dml._utils.version import __version__
from dask_dml.errors import (
    MALFORMED_CONTENT_ERRORS,
    ClusterError,
    CorruptChunkError,
    DaskDMLError,
    FaultWarning,
    FitError,
    IncompatibleError,
    StoreError,
    StoreFormatError,
    StoreVersionError,
)

logger = logging.getLogger(__name__)

# Two checkpoints are kept, so that the older one can be used if the newest is corrupt.
_N_KEPT = 2
# If the user sets no interval, writing checkpoints takes at most this fraction of the fit's time.
_MAX_COST_FRACTION = 0.05
# A replica is updated at most this often, in seconds. Shorter fits are simply repeated.
_REPLICA_S = 3.0
_NAME = re.compile(r"round-(\d{6,})")

# The state of a fit after a round, as plain data; see `StateKeeper._make_record`.
Record = dict[str, Any]


@dataclass(frozen=True)
class Checkpoint:
    """Where and how often a fit writes checkpoints.

    After an interruption, repeat the same call with the same store to resume the fit, on any
    cluster. The result is bit-for-bit identical to that of an uninterrupted fit. Checkpoints are
    not deleted when the fit ends, so each fit needs its own store.

    Parameters
    ----------
    store : str or Path
        Directory or URL (``s3://bucket/checkpoints/2024-12-31``).
    every_rounds : int, optional
        Number of rounds between checkpoints.
    every_s : float, optional
        Seconds between checkpoints. If `every_rounds` is also given, whichever elapses first
        triggers a checkpoint. With neither, a checkpoint is written after the first round, and then
        as often as possible while using at most 5 % of the time. The last completed round is always
        written, even if an error or Ctrl-C ends the fit.
    storage_options : dict, optional
        Filesystem options for a URL, such as credentials; see `dask_dml.write_dataset`.

    Raises
    ------
    TypeError
        If an argument has the wrong type.
    ValueError
        If an interval is not positive, ``store`` is an empty string, or ``storage_options`` is
        given for a local directory.

    Examples
    --------
    >>> import tempfile
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> X, y = [[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     checkpoint = dml.Checkpoint(directory, every_s=60.0)
    ...     first = LogisticRegression(checkpoint=checkpoint).fit(X, y)
    ...     resumed = LogisticRegression(checkpoint=checkpoint).fit(X, y)
    >>> resumed.faults_["kind"].tolist()
    ['checkpoint-resumed']
    """

    store: str | Path
    every_rounds: int | None = None
    every_s: float | None = None
    storage_options: Mapping[str, Any] | None = field(default=None, hash=False)

    def __post_init__(self) -> None:
        rounds = self.every_rounds
        seconds = self.every_s
        self._check("store", isinstance(self.store, str | Path), "a path or a URL", TypeError)
        self._check("store", str(self.store).strip(), "a path or a URL")
        check_options(self.storage_options, self.store, "store")
        if rounds is not None:
            is_integer = isinstance(rounds, int) and not isinstance(rounds, bool)
            self._check("every_rounds", is_integer, "an integer or None", TypeError)
            self._check("every_rounds", rounds >= 1, "at least 1")
        if seconds is not None:
            is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
            self._check("every_s", is_number, "a number or None", TypeError)
            self._check("every_s", 0.0 < seconds < math.inf, "finite and above 0")

    def _check(
        self, name: str, is_valid: object, expected: str, error: type[Exception] = ValueError
    ) -> None:
        if not is_valid:
            actual = without_secrets(repr(getattr(self, name)))
            raise error(f"Checkpoint({name}=...) must be {expected}, got {actual}")

    def __repr__(self) -> str:
        rest = f"every_rounds={self.every_rounds}, every_s={self.every_s}"
        return f"Checkpoint(store={without_secrets(repr(self.store))}, {rest})"


class Progress(NamedTuple):
    """The solver state after a round, with the work done so far."""

    state: Any
    n_rounds: int  # number of completed rounds
    passes: float  # passes over the full data so far


class _WorkerList(Protocol):
    @property
    def addresses(self) -> Sequence[str]: ...


class FitLog(Protocol):
    """The parts of a fit's `History` that are saved with its state."""

    rows: list[dict[str, object]]
    faults: list[dict[str, object]]

    @property
    def workers(self) -> _WorkerList:
        """The workers that have contributed to the fit."""


class StateKeeper:
    """Keeps a fit's last verified state in memory. Subclasses also save checkpoints or replicas.

    The training loop updates ``progress`` after each completed round.

    - ``identity``: the description of the fit, from `identify_fit`.
    - ``log``: the fit's `History`, whose rows are saved with the state and restored on resume.
    """

    is_stored = False  # whether states outlive the call, and so need the hashes of the data

    def __init__(self, identity: FitIdentity, run_id: str, log: FitLog) -> None:
        self.progress: Progress | None = None
        self._identity = identity
        self._summary_hash = ""
        self._run_id = run_id
        self._log = log
        # The saved state to resume from, if any. It is released once the fit has resumed.
        self._loaded: Record | None = None
        self._verified: Record | None = None  # at first, the state that the fit has resumed from
        self._is_rollback = False  # whether it resumes from the state of an earlier attempt
        self._faulty: Collection[str] = ()
        # Whether the saved states are known to be this fit's, so that a rollback may replace them.
        self._owns_saved_states = False
        self._earlier_workers: Sequence[str] = ()  # those that have computed the restored state

    def return_to(self, record: Record | None, faulty: Collection[str]) -> None:
        """Prepare to resume from ``record``, which `roll_back` returned in the previous attempt.

        If it is None, a loaded state is used as usual, unless a ``faulty`` worker has contributed
        to it.
        """
        self._faulty = faulty
        if record is not None:
            self._loaded = None
            self._verified = record
            self._is_rollback = True
            self._owns_saved_states = True

    def mark_verified(self) -> None:
        """Keep a copy of the last round's state to roll back to, since it has passed an audit."""
        if self.progress is None:
            return
        # If the state is not plain data, a rollback goes back to the start.
        with suppress(TypeError, DaskDMLError):
            record = self._make_record(self.progress)
            self._verified = record | {"state": deepcopy(record["state"])}

    def roll_back(self, doubted: Collection[str]) -> Record | None:
        """Return the last verified state, and discard the saved states that came after it.

        The result is None if a ``doubted`` worker has contributed to that state.
        """
        record = self._verified
        if record is not None and _has_work_of(doubted, record):
            record = None
        self.progress = None
        if self._owns_saved_states:
            self._replace_saved_states(record)
        return record

    def _choose_record(self) -> Record | None:
        """Return the state to resume from, unless a faulty worker may have spoiled it.

        That is the last verified state after a rollback, and otherwise the one that was loaded. If
        it is spoiled, all saved states are deleted. Later rollbacks return to the result.
        """
        self._owns_saved_states = True
        record = self._verified if self._is_rollback else self._loaded
        if record is None:
            return None
        if self._is_rollback:
            is_spoiled = record["summary"] != self._summary_hash  # The data summary was wrong.
        else:
            is_spoiled = _has_work_of(self._faulty, record)
        if is_spoiled:
            self._replace_saved_states(None)
            record = None
        self._verified = record
        return record

    def identify_data(self, summary: DataSummary) -> None:
        """Add the hashes of the data to the fit's identity, which a saved state has to match."""
        moments = [summary.feature_moments, summary.target_moments, summary.lower, summary.upper]
        self._summary_hash = hash_value([moments, summary.classes, summary.class_weight])
        if self.is_stored:
            y, weight, *columns = summary.hashes
            self._identity = self._identity | {
                "the hash of X": hash_value([part.digits for part in columns]),
                "the hash of y": y.digits,
                "the hash of sample_weight": weight.digits,
            }

    def restore(self, solver: Solver[S]) -> Progress | None:
        """Restore the solver state and the history, or return None if no state was saved."""
        if (record := self._choose_record()) is None:
            return None
        try:
            # The solver gets a copy, since a rollback may need the record again.
            state = solver.restore(Encoded(*deepcopy(record["state"])))
        except MALFORMED_CONTENT_ERRORS as error:
            self._reject_state(
                f"its state does not have the fields and types of the solver's first ({error!r})"
            )
            return None
        # Imported lazily: every worker imports this module, and pandas would add 65 MB to each.
        import pandas as pd

        self._log.rows[:] = record["history"]
        self._earlier_workers = record["workers"]
        if not self._is_rollback:  # After a rollback, the log already has the earlier faults.
            saved_faults = [{**row, "when": pd.Timestamp(row["when"])} for row in record["faults"]]
            failed_audits = [row for row in self._log.faults if row["kind"] == FAULTY]
            self._log.faults[:] = saved_faults + failed_audits
        return Progress(state, record["n_rounds"], record["passes"])

    def trim_history(self, n_rounds: int) -> int:
        """Drop the restored rounds beyond ``n_rounds``, and return how many remain.

        A parameter server's snapshots and its rounds reach the driver at different times.
        """
        del self._log.rows[n_rounds:]
        return len(self._log.rows)

    def make_resume_event(self, progress: Progress, cost_s: float) -> FaultEvent:
        """Return the event that says that the fit has resumed, and release the loaded state."""
        last_round = progress.n_rounds - 1
        if progress.state.reason:
            action = f"nothing left to do: {progress.state.reason} in round {last_round}"
        else:
            action = f"resumed after round {last_round}"
        if not self._is_rollback:
            event = self._describe_resumption(action, cost_s)
            self._loaded = None
            return replace(event, run=self._run_id)
        return FaultEvent(
            time_s=time.time(),
            kind="state-restored",
            worker="",
            evidence="an audit had verified that state",
            run=self._run_id,
            action=action,
            cost_s=cost_s,
        )

    def write_if_due(self) -> None:
        """Save the state after the last completed round, if it is time to do so."""

    def _replace_saved_states(self, record: Record | None) -> None:
        """Make ``record`` the newest saved state. If it is None, remove all saved states."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        pass

    def _make_record(self, progress: Progress) -> Record:
        return {
            # The state is encoded separately, because only the solver can decode it.
            "state": list(encode(progress.state)),
            "n_rounds": progress.n_rounds,
            "passes": progress.passes,
            "run": self._run_id,
            "identity": self._identity,
            "summary": self._summary_hash,
            "workers": sorted({*self._earlier_workers, *self._log.workers.addresses}),
            "history": list(self._log.rows),
            "faults": [{**row, "when": str(row["when"])} for row in self._log.faults],
        }

    def _reject_state(self, difference: str) -> None:
        """Drop a state that the fit cannot resume from."""
        logger.warning("the fit starts afresh, since %s", difference)
        self._verified = None
        self._replace_saved_states(None)

    def _describe_resumption(self, action: str, cost_s: float) -> FaultEvent:
        raise NotImplementedError


def _has_work_of(workers: Collection[str], record: Record) -> bool:
    return not set(workers).isdisjoint(record["workers"])


class ReplicaStore(RecordStore, Protocol):
    """Keeps records for the successor of a driver; see `dask_dml._jobs.replicas.Replicas`."""

    restart: FaultEvent | None

    def make_state_key(self, token: str) -> str: ...
    def release_state_key(self, key: str) -> None: ...
    def note_new_state(self) -> None: ...
    def remove(self, key: str) -> None: ...


def describe_restart(restart: FaultEvent, action: str, cost_s: float = 0.0) -> FaultEvent:
    """Extend the event of a job's restart by ``action``, which says how a fit went on."""
    action = f"{restart.action}, and {action}"
    return replace(restart, time_s=time.time(), action=action, cost_s=cost_s)


class Replicator(StateKeeper):
    """Keeps the state of a fit whose driver is on a worker, in case that worker is lost."""

    is_stored = True

    def __init__(
        self,
        store: ReplicaStore,
        identity: FitIdentity,
        run_id: str,
        log: FitLog,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(identity, run_id, log)
        self._store = store
        self._clock = clock
        self._key = ""  # until `identify_data` has completed the identity
        self._due_s = clock() + _REPLICA_S

    def identify_data(self, summary: DataSummary) -> None:
        """Complete the fit's identity, and load any state that an earlier driver kept for it."""
        super().identify_data(summary)
        self._key = self._store.make_state_key(hash_value(self._identity))
        if (content := self._store.get(self._key)) is not None:
            self._loaded = from_bytes(content)

    def write_if_due(self) -> None:
        begun_s = self._clock()
        if self.progress is None or begun_s < self._due_s:
            return
        try:
            self._store.put(self._key, to_bytes(self._make_record(self.progress)))
        except (TypeError, DaskDMLError) as error:
            logger.warning("if its driver is lost, this fit will start afresh: %s", error)
            self._due_s = math.inf
            return
        # Wait long enough for copying to take only a small fraction of the time.
        cost_s = self._clock() - begun_s
        self._due_s = self._clock() + max(_REPLICA_S, cost_s / _MAX_COST_FRACTION)

    def roll_back(self, doubted: Collection[str]) -> Record | None:
        record = super().roll_back(doubted)
        if self._key:
            # This lets the next attempt get the same key.
            self._store.release_state_key(self._key)
        return record

    def _replace_saved_states(self, record: Record | None) -> None:
        self._store.remove(self._key)
        if record is not None and self._key:
            self._store.put(self._key, to_bytes(record))

    def _describe_resumption(self, action: str, cost_s: float) -> FaultEvent:
        # The store hands out only the records of an earlier driver, so the job has restarted.
        assert self._store.restart is not None
        return describe_restart(self._store.restart, action, cost_s)


class CheckpointManager(StateKeeper):
    """Writes the checkpoints of a fit, and loads the newest one when an interrupted fit resumes.

    Used as a context manager, it writes a final checkpoint if the fit fails, and adds the
    checkpoint's location to the error message. ``on_write`` is called after each new checkpoint.

    Raises `StoreVersionError` if another version of the package wrote the checkpoint, and
    `StoreError` if the directory or URL is not usable.
    """

    is_stored = True

    def __init__(
        self,
        checkpoint: Checkpoint,
        identity: FitIdentity,
        run_id: str,
        log: FitLog,
        clock: Callable[[], float] = time.monotonic,
        on_write: Callable[[], None] | None = None,
    ) -> None:
        super().__init__(identity, run_id, log)
        self._on_write = on_write
        self._every_rounds = checkpoint.every_rounds
        self._every_s = checkpoint.every_s
        self._clock = clock
        self._folder = resolve_location(resolve_path(checkpoint.store), checkpoint.storage_options)
        check_checkpoint_folder(self._folder)
        self._loaded = self._read_newest()
        for name in self._list_checkpoints():
            self._check_removable(name)
        # `_written_names` has the names of the latest checkpoints that were written successfully.
        # `_n_rounds_written` is the number of rounds that the newest of them covers.
        self._written_names: list[str] = []
        self._n_rounds_written = 0
        if self._loaded is not None:
            self._written_names = [self._loaded["name"]]
            self._n_rounds_written = self._loaded["n_rounds"]
        # The round, time and duration of the last attempt to write a checkpoint.
        self._n_rounds_tried = self._n_rounds_written
        self._last_try_s = clock()
        self._cost_s = 0.0

    # -- resuming ---------------------------------------------------------------------------

    def _list_checkpoints(self) -> list[str]:
        """Return the names of the existing checkpoints, oldest first."""
        names = list_names(self._folder)
        # Sorting by length first keeps the order from round 1,000,000 on.
        return sorted(filter(_NAME.fullmatch, names), key=lambda name: (len(name), name))

    def _read_newest(self) -> Record | None:
        """Load the newest checkpoint that is not corrupt, or return None if there is none.

        The record gets two more keys: its "name", and the "evidence" for the event of the
        resumption.
        """
        damaged: list[str] = []
        for name in reversed(self._list_checkpoints()):
            location = self._folder.at(name)
            try:
                arrays, attributes = load_arrays(location)
            except StoreVersionError as error:
                raise StoreVersionError(f"{error}; or give checkpoint= another location") from error
            except (StoreFormatError, CorruptChunkError) as error:
                logger.warning("skipped a checkpoint: %s", error)
                damaged.append(name)
                continue
            record = self._decode_record(location, arrays, attributes)
            evidence = f"{location.url} of run {record['run']}"
            if damaged:
                evidence += f"; skipped as incomplete: {', '.join(damaged)}"
            return {**record, "name": name, "evidence": evidence}
        return None

    def _decode_record(
        self,
        location: StoreLocation,
        arrays: Mapping[str, NDArray[np.generic]],
        attributes: Mapping[str, object],
    ) -> Record:
        """Return the record in a store, after checking that it is a checkpoint of this version."""
        if attributes.get("kind") != "checkpoint":
            raise StoreFormatError(
                f"{location.url} holds a {attributes.get('kind')!r} and not a checkpoint: give "
                "checkpoint= another location"
            )
        if attributes["version"] != __version__:
            raise StoreVersionError(
                f"the checkpoint {location.url} was written by dask_dml {attributes['version']}, "
                f"and this is {__version__}, whose sums may round differently: resume with "
                "that version, give checkpoint= another location, or remove "
                f"{self._folder.url}"
            )
        try:
            record: Record = from_bytes(arrays["record"].tobytes())
        except MALFORMED_CONTENT_ERRORS as error:
            raise StoreFormatError(
                f"{location.url} does not hold a checkpoint that this version reads: {error!r}. "
                "Give checkpoint= another location"
            ) from error
        return record

    def identify_data(self, summary: DataSummary) -> None:
        """Complete the fit's identity, and raise `IncompatibleError` if the checkpoint differs."""
        super().identify_data(summary)
        self.check_identity({})

    def _describe_resumption(self, action: str, cost_s: float) -> FaultEvent:
        evidence = "" if self._loaded is None else self._loaded["evidence"]
        return FaultEvent(
            time_s=time.time(),
            kind="checkpoint-resumed",
            worker="",
            evidence=evidence,
            action=action,
            cost_s=cost_s,
        )

    def check_identity(self, further_entries: FitIdentity) -> None:
        """Extend the fit's identity, and raise `IncompatibleError` if the checkpoint differs."""
        self._identity = further_entries | self._identity
        if self._loaded is None:
            return
        if difference := describe_differences(self._identity, self._loaded["identity"]):
            self._reject_state(difference)

    def _reject_state(self, difference: str) -> None:
        if self._is_rollback:
            return super()._reject_state(difference)
        raise IncompatibleError(
            f"the checkpoint in {self._folder.url} belongs to another fit: {difference}. Give "
            "checkpoint= another location, or remove this checkpoint if it is no longer needed"
        )

    # -- writing ----------------------------------------------------------------------------

    def write_if_due(self) -> None:
        """Write a checkpoint of the last completed round if one is due or the solver has stopped.

        Raises `StoreError` if the first checkpoint cannot be written. Later failures only warn.
        """
        progress = self.progress
        if progress is not None and (progress.state.reason or self._is_due(progress.n_rounds)):
            self._write()

    def _is_due(self, n_rounds: int) -> bool:
        """Whether `every_rounds` or `every_s` has passed since the last attempt to write.

        If neither is set, checkpoints are spaced so as to take `_MAX_COST_FRACTION` of the time.
        The first is then due at once, since `_cost_s` starts at 0.
        """
        since_s = self._clock() - self._last_try_s
        if self._every_rounds is None and self._every_s is None:
            return self._cost_s <= _MAX_COST_FRACTION * since_s
        n_rounds_since = n_rounds - self._n_rounds_tried
        is_due_by_rounds = self._every_rounds is not None and n_rounds_since >= self._every_rounds
        is_due_by_time = self._every_s is not None and since_s >= self._every_s
        return is_due_by_rounds or is_due_by_time

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            return
        try:
            self._write()
        except StoreError as failure:
            error.add_note(str(failure))
        if self._written_names:
            self._add_resume_hint(error)

    def _add_resume_hint(self, error: BaseException) -> None:
        """Say in the error where the checkpoint is, unless repeating the call would fail again."""
        hint = (
            f"Its state after {self._n_rounds_written} rounds is kept in "
            f"{self._folder.at(self._written_names[-1]).url}: the same call resumes from there, "
            "on any cluster"
        )
        if isinstance(error, FitError | ClusterError | StoreError):
            error.args = (f"{str(error).rstrip('.')}. {hint}", *error.args[1:])
        elif not isinstance(error, DaskDMLError):
            # This is Ctrl-C, or an error of other code, whose message we leave alone.
            error.add_note(hint)

    def _write(self) -> None:
        """Write a checkpoint of the last completed round, unless it has already been written.

        A failure raises `StoreError` if there is no earlier checkpoint, and otherwise only warns.
        """
        progress = self.progress
        begun_s = self._clock()
        if progress is None or progress.n_rounds <= self._n_rounds_written:
            return
        name = _name_checkpoint(progress.n_rounds)
        try:
            self._save(self._make_record(progress))
        except Exception as error:
            failure = (
                f"run {self._run_id} cannot write the checkpoint {name} to {self._folder.url}: "
                f"{type(error).__name__}: {error}"
            )
            if not self._written_names:
                self.progress = None  # prevents a second attempt in `__exit__`
                raise StoreError(failure) from error
            warn_at_call_site(
                f"{failure}. The fit continues; the last checkpoint is that of round "
                f"{self._n_rounds_written - 1}",
                FaultWarning,
            )
        self._n_rounds_tried = progress.n_rounds
        self._last_try_s = self._clock()
        self._cost_s = self._last_try_s - begun_s

    def _replace_saved_states(self, record: Record | None) -> None:
        """Make ``record`` the newest checkpoint. If it is None, remove all checkpoints."""
        n_rounds = 0 if record is None else record["n_rounds"]
        for name in reversed(self._list_checkpoints()):
            if int(name.removeprefix("round-")) > n_rounds:
                self._remove(name)
        self._written_names = [
            name for name in self._list_checkpoints() if name in self._written_names
        ]
        self._n_rounds_written = n_rounds
        self._n_rounds_tried = n_rounds
        if record is not None and _name_checkpoint(n_rounds) not in self._written_names:
            self._save(record)

    def _save(self, record: Record) -> None:
        """Write a checkpoint, and then remove all but the last `_N_KEPT`."""
        name = _name_checkpoint(record["n_rounds"])
        # In object storage, every array costs a request, so we pack everything into a single one.
        content = {"record": np.frombuffer(to_bytes(record), np.uint8)}
        attributes = {"kind": "checkpoint", "version": __version__}
        existing_names = self._list_checkpoints()
        if name in existing_names:
            # An earlier run has left it, and it was skipped on resume because it is corrupt.
            self._remove(name)
        save_arrays(self._folder.at(name), content, attributes, overwrite=True)
        self._written_names = [*self._written_names, name][-_N_KEPT:]
        self._n_rounds_written = record["n_rounds"]
        if self._on_write is not None:
            self._on_write()
        for old in set(existing_names).difference(self._written_names):
            self._remove(old)
        remove_abandoned(self._folder)

    def _check_removable(self, name: str) -> None:
        """Raise `StoreExistsError` if something else has the name of a checkpoint."""
        location = self._folder.at(name)
        if any(iter_keys(location)):  # An interrupted removal can leave empty folders.
            check_replaceable(location, "checkpoint")

    def _remove(self, name: str) -> None:
        self._check_removable(name)
        remove(self._folder.at(name))


def _name_checkpoint(n_rounds: int) -> str:
    return f"round-{n_rounds:06d}"
