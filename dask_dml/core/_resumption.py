"""Decides where a fit keeps its state: in checkpoints, in a replica, or nowhere."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from dask_dml._base.persistence import Storable, get_object_state
from dask_dml._data.block_source import Source
from dask_dml._engine.checkpoint import (
    Checkpoint,
    CheckpointManager,
    Replicator,
    StateKeeper,
    describe_restart,
    identify_fit,
)
from dask_dml._engine.job_context import current_driver
from dask_dml._monitoring.history import History
from dask_dml.errors import DaskDMLError, IncompatibleError


@dataclass(frozen=True, kw_only=True)
class Resumption:
    """What decides whether and how an interrupted fit of an estimator can resume."""

    estimator: Storable
    checkpoint: Checkpoint | str | Path | None
    is_synchronous: bool
    fits_targets_in_turn: bool  # whether each column of y gets a fit of its own

    def is_possible(self, source: Source) -> bool:
        """Whether the fit has a single solver state from which it could continue."""
        return self.is_synchronous and not self._has_several_fits(source)

    def open_keeper(self, source: Source, history: History) -> StateKeeper | None:
        """Return what saves the state of the fit, or None if nothing does."""
        if self.checkpoint is None:
            return self._open_replica(source, history)
        return self._open_checkpoint(self.checkpoint, source, history)

    def _has_several_fits(self, source: Source) -> bool:
        return self.fits_targets_in_turn and len(_get_target_shape(source)) == 2

    def _open_checkpoint(
        self, location: Checkpoint | str | Path, source: Source, history: History
    ) -> CheckpointManager:
        """Open the user's checkpoint location."""
        if self._has_several_fits(source):
            raise IncompatibleError(
                f"{type(self.estimator).__name__}(checkpoint=...) supports only one target, but y "
                f"has shape {_get_target_shape(source)}: leave the checkpoint out, or fit each "
                "column by itself"
            )
        driver = current_driver()
        return CheckpointManager(
            location if isinstance(location, Checkpoint) else Checkpoint(location),
            identity=self._identify_fit(source),
            run_id=history.run_id,
            log=history,
            on_write=None if driver is None else driver.replicas.note_new_state,
        )

    def _open_replica(self, source: Source, history: History) -> Replicator | None:
        """If the driver is on a worker, arrange for the fit to survive that worker.

        Returns None if the driver is the client, or if the fit cannot be resumed.
        """
        if (driver := current_driver()) is None:
            return None
        if (restart := driver.replicas.restart) is not None:
            # An earlier driver was lost. Record a fresh start for now: if a replica of the state is
            # found, its history replaces this one.
            event = describe_restart(restart, "started afresh")
            history.add_faults((event,), number=-1)  # before the first round
        if not self.is_possible(source):
            return None
        try:
            return Replicator(driver.replicas, self._identify_fit(source), history.run_id, history)
        except (TypeError, DaskDMLError):  # a parameter is not plain data
            return None

    def _identify_fit(self, source: Source) -> dict[str, object]:
        return identify_fit(
            estimator=type(self.estimator).__name__,
            arguments=self.estimator._plain_params(),
            row_chunks=source.row_chunks,
            feature_names=source.feature_names,
            get_state=get_object_state,
        )


def _get_target_shape(source: Source) -> tuple[int, ...]:
    return np.shape(getattr(source, "y", ()))
