"""Checkpoints, which save the state of a fit between rounds so that another process can resume it.

A checkpoint contains the solver state, the history so far, and a description of the fit: version,
estimator, parameters and hashes of the data. Nothing is pickled. `checkpoint_manager` stores it.

A fit resumes only if that description equals its own; see `dask_dml._engine.identity`.

A *replica* is the same record, handed to the job that the fit is a part of. It lets the fit survive
the loss of the worker that hosts its driver.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple, Protocol, Self

from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.identity import FitIdentity
from dask_dml._engine.solver import S, Solver
from dask_dml._faults.fault_events import FAULTY, FaultEvent
from dask_dml._utils.hashing import hash_value
from dask_dml._utils.paths import check_options, without_secrets
from dask_dml._utils.serialization import Encoded, encode, from_bytes, to_bytes
from dask_dml.errors import (
    MALFORMED_CONTENT_ERRORS,
    DaskDMLError,
)

logger = logging.getLogger(__name__)

# If the user sets no interval, writing checkpoints takes at most this fraction of the fit's time.
MAX_COST_FRACTION = 0.05
# A replica is updated at most this often, in seconds. Shorter fits are simply repeated.
_REPLICA_S = 3.0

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


def as_checkpoint(checkpoint: Checkpoint | str | Path) -> Checkpoint:
    """Return the settings that a ``checkpoint`` parameter stands for."""
    return checkpoint if isinstance(checkpoint, Checkpoint) else Checkpoint(checkpoint)


class Progress(NamedTuple):
    """The solver state after a round, with the work done so far."""

    state: Any
    n_rounds: int  # number of completed rounds
    passes: float  # passes over the full data so far


class FitLog(Protocol):
    """The parts of a fit's `History` that are saved with its state."""

    rows: list[dict[str, object]]
    faults: list[dict[str, object]]


class StateKeeper:
    """Saves the state of a fit, as checkpoints or as replicas, and restores it.

    The training loop updates ``progress`` after each completed round.

    - ``identity``: the description of the fit, from `identify_fit`.
    - ``log``: the fit's `History`, whose rows are saved with the state and restored on resume.
    """

    def __init__(self, identity: FitIdentity, run_id: str, log: FitLog) -> None:
        self.progress: Progress | None = None
        self._identity = identity
        self._run_id = run_id
        self._log = log
        # The saved state to resume from, if any. It is released once the fit has resumed.
        self._loaded: Record | None = None
        self._owns_saved_states = False  # whether they are known to be this fit's

    def identify_data(self, summary: DataSummary) -> None:
        """Add the hashes of the data to the fit's identity, which a saved state has to match."""
        y, weight, *columns = summary.hashes
        self._identity = self._identity | {
            "the hash of X": hash_value([part.digits for part in columns]),
            "the hash of y": y.digits,
            "the hash of sample_weight": weight.digits,
        }

    def check_identity(self, further_entries: FitIdentity) -> None:
        """Raise `IncompatibleError` if the user's checkpoint belongs to another fit."""

    def restore(self, solver: Solver[S]) -> Progress | None:
        """Restore the solver state and the history, or return None if no state was saved."""
        self._owns_saved_states = True
        # An earlier call may have saved the wrong answers of a worker that this one has caught.
        if any(row["kind"] == FAULTY for row in self._log.faults):
            self._remove_saved_states()
            self._loaded = None
        if (record := self._loaded) is None:
            return None
        try:
            state = solver.restore(Encoded(*record["state"]))
        except MALFORMED_CONTENT_ERRORS as error:
            self._reject_state(
                f"its state does not have the fields and types of the solver's first ({error!r})"
            )
            return None
        # Imported lazily: every worker imports this module, and pandas would add 65 MB to each.
        import pandas as pd

        self._log.rows[:] = record["history"]
        self._log.faults[:] = [
            {**row, "when": pd.Timestamp(row["when"])} for row in record["faults"]
        ]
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
        event = self._describe_resumption(action, cost_s)
        self._loaded = None
        return replace(event, run=self._run_id)

    def discard_states(self) -> None:
        """Forget the fit's progress, and remove its saved states, which cannot be trusted."""
        self.progress = None
        if self._owns_saved_states:
            self._remove_saved_states()

    def write_if_due(self) -> None:
        """Save the state after the last completed round, if it is time to do so."""
        raise NotImplementedError

    def _remove_saved_states(self) -> None:
        raise NotImplementedError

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
            "history": list(self._log.rows),
            "faults": [{**row, "when": str(row["when"])} for row in self._log.faults],
        }

    def _reject_state(self, difference: str) -> None:
        """Drop a state that the fit cannot resume from."""
        logger.warning("the fit starts afresh, since %s", difference)
        self._remove_saved_states()

    def _describe_resumption(self, action: str, cost_s: float) -> FaultEvent:
        raise NotImplementedError


class RecordStore(Protocol):
    """Keeps records for a later attempt at the same work."""

    def get(self, key: str) -> bytes | None:
        """Return a record, or None if there is no valid one."""

    def put(self, key: str, record: bytes) -> None:
        """Add or replace a record."""


class ReplicaStore(RecordStore, Protocol):
    """Keeps records for the successor of a driver; see `dask_dml._call.jobs.replicas.Replicas`."""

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

    def __init__(
        self,
        store: ReplicaStore,
        identity: FitIdentity,
        run_id: str,
        log: FitLog,
    ) -> None:
        super().__init__(identity, run_id, log)
        self._store = store
        self._key = ""  # until `identify_data` has completed the identity
        self._due_s = time.monotonic() + _REPLICA_S

    def identify_data(self, summary: DataSummary) -> None:
        """Complete the fit's identity, and load any state that an earlier driver kept for it."""
        super().identify_data(summary)
        self._key = self._store.make_state_key(hash_value(self._identity))
        if (content := self._store.get(self._key)) is not None:
            self._loaded = from_bytes(content)

    def write_if_due(self) -> None:
        begun_s = time.monotonic()
        if self.progress is None or begun_s < self._due_s:
            return
        try:
            self._store.put(self._key, to_bytes(self._make_record(self.progress)))
        except (TypeError, DaskDMLError) as error:
            logger.warning("if its driver is lost, this fit will start afresh: %s", error)
            self._due_s = math.inf
            return
        # Wait long enough for copying to take only a small fraction of the time.
        cost_s = time.monotonic() - begun_s
        self._due_s = time.monotonic() + max(_REPLICA_S, cost_s / MAX_COST_FRACTION)

    def discard_states(self) -> None:
        super().discard_states()
        if self._key:  # The next attempt must get the key that a successor would look for.
            self._store.release_state_key(self._key)

    def _remove_saved_states(self) -> None:
        self._store.remove(self._key)

    def _describe_resumption(self, action: str, cost_s: float) -> FaultEvent:
        # The store hands out only the records of an earlier driver, so the job has restarted.
        assert self._store.restart is not None
        return describe_restart(self._store.restart, action, cost_s)
