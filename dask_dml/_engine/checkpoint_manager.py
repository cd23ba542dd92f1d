"""Writes and reads the checkpoints of a fit.

The checkpoint directory or URL holds one Zarr store per checkpoint, such as ``round-000012`` after
twelve rounds. Only the last two are kept. Zarr is slow to import, so only a fit that has a
checkpoint imports this module.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Mapping

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.zarr.atomic_write import remove_drafts
from dask_dml._data.zarr.locations import (
    StoreLocation,
    iter_keys,
    list_names,
    remove,
    resolve_location,
)
from dask_dml._data.zarr.overwrite import check_checkpoint_folder, check_replaceable
from dask_dml._data.zarr.saved_arrays import load_arrays, save_arrays
from dask_dml._engine.checkpoint import (
    MAX_COST_FRACTION,
    Checkpoint,
    FitLog,
    Progress,
    Record,
    StateKeeper,
)
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.identity import FitIdentity, describe_differences
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.config import resolve_path
from dask_dml._utils.serialization import from_bytes, to_bytes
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
_NAME = re.compile(r"round-(\d{6,})")


class CheckpointManager(StateKeeper):
    """Writes the checkpoints of a fit, and loads the newest one when an interrupted fit resumes.

    Used as a context manager, it writes a final checkpoint if the fit fails, and adds the
    checkpoint's location to the error message. ``on_write`` is called after each new checkpoint.

    Raises `StoreVersionError` if another version of the package wrote the checkpoint, and
    `StoreError` if the directory or URL is not usable.
    """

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
        self._has_first_write_failed = False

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
        raise IncompatibleError(
            f"the checkpoint in {self._folder.url} belongs to another fit: {difference}. Give "
            "checkpoint= another location, or remove this checkpoint if it is no longer needed"
        )

    # -- writing ----------------------------------------------------------------------------

    def write_if_due(self) -> None:
        """Write a checkpoint of the last completed round if one is due or the solver has stopped.

        Raises `StoreError` if the first checkpoint cannot be written. Later failures only warn.
        """
        progress = self._get_unwritten()
        if progress is None or not (progress.state.reason or self._is_due(progress.n_rounds)):
            return
        begun_s = self._clock()
        try:
            self._write(progress)
        except StoreError as failure:
            if not self._written_names:
                self._has_first_write_failed = True
                raise
            warn_at_call_site(
                f"{failure}. The fit continues; the last checkpoint is that of round "
                f"{self._n_rounds_written - 1}",
                FaultWarning,
            )
        self._n_rounds_tried = progress.n_rounds
        self._last_try_s = self._clock()
        self._cost_s = self._last_try_s - begun_s

    def _get_unwritten(self) -> Progress | None:
        """Return the state after the last completed round, unless a checkpoint has it."""
        progress = self.progress
        is_new = progress is not None and progress.n_rounds > self._n_rounds_written
        return progress if is_new else None

    def _is_due(self, n_rounds: int) -> bool:
        """Whether `every_rounds` or `every_s` has passed since the last attempt to write.

        If neither is set, checkpoints are spaced so as to take `MAX_COST_FRACTION` of the time.
        The first is then due at once, since `_cost_s` starts at 0.
        """
        since_s = self._clock() - self._last_try_s
        if self._every_rounds is None and self._every_s is None:
            return self._cost_s <= MAX_COST_FRACTION * since_s
        n_rounds_since = n_rounds - self._n_rounds_tried
        is_due_by_rounds = self._every_rounds is not None and n_rounds_since >= self._every_rounds
        is_due_by_time = self._every_s is not None and since_s >= self._every_s
        return is_due_by_rounds or is_due_by_time

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            return
        progress = self._get_unwritten()
        if progress is not None and not self._has_first_write_failed:
            try:
                self._write(progress)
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

    def _write(self, progress: Progress) -> None:
        """Write a checkpoint, or raise a `StoreError` that says why it could not be written."""
        try:
            self._save(self._make_record(progress))
        except Exception as error:
            raise StoreError(
                f"run {self._run_id} cannot write the checkpoint "
                f"{_name_checkpoint(progress.n_rounds)} to {self._folder.url}: "
                f"{type(error).__name__}: {error}"
            ) from error

    def _remove_saved_states(self) -> None:
        for name in reversed(self._list_checkpoints()):
            self._remove(name)
        self._written_names = []
        self._n_rounds_written = 0
        self._n_rounds_tried = 0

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
        remove_drafts(self._folder, _NAME)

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
