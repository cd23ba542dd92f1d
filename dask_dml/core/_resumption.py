"""Decides where a fit keeps its state: in checkpoints, in a replica, or nowhere."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from dask_dml._call.monitoring.history import History
from dask_dml._call.runtime.fit_identity import identify_fit
from dask_dml._data.blocks.block_source import Source
from dask_dml._data.models.persistence import Storable
from dask_dml._engine.checkpoint import (
    Checkpoint,
    Replicator,
    StateKeeper,
    as_checkpoint,
    describe_restart,
)
from dask_dml._engine.identity import FitIdentity
from dask_dml._engine.job_context import current_driver
from dask_dml._utils.hashing import hash_value
from dask_dml.errors import IncompatibleError


@dataclass(frozen=True, kw_only=True)
class Resumption:
    """What decides whether and how an interrupted fit of an estimator can resume."""

    estimator: Storable
    checkpoint: Checkpoint | str | Path | None
    has_peers: bool
    fits_targets_in_turn: bool  # whether each column of y gets a fit of its own
    # What affects the result besides the parameters and the blocks, such as a validation set.
    inputs: Mapping[str, object]

    def is_possible(self, source: Source) -> bool:
        """Whether the fit has a single solver state from which it could continue."""
        return not self.has_peers and not self._has_several_fits(source)

    def open_keeper(self, source: Source, history: History) -> StateKeeper | None:
        """Return what saves the state of the fit, or None if nothing does."""
        if self.checkpoint is None:
            return self._open_replica(source, history)
        return self._open_checkpoint(self.checkpoint, source, history)

    def _has_several_fits(self, source: Source) -> bool:
        return self.fits_targets_in_turn and len(_get_target_shape(source)) == 2

    def _open_checkpoint(
        self, location: Checkpoint | str | Path, source: Source, history: History
    ) -> StateKeeper:
        """Open the user's checkpoint location."""
        if self._has_several_fits(source):
            raise IncompatibleError(
                f"{type(self.estimator).__name__}(checkpoint=...) supports only one target, but y "
                f"has shape {_get_target_shape(source)}: leave the checkpoint out, or fit each "
                "column by itself"
            )
        from dask_dml._engine.checkpoint_manager import CheckpointManager  # It imports Zarr.

        driver = current_driver()
        return CheckpointManager(
            as_checkpoint(location),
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
        return Replicator(driver.replicas, self._identify_fit(source), history.run_id, history)

    def _identify_fit(self, source: Source) -> FitIdentity:
        chunks = source.row_chunks
        names = source.feature_names
        sizes = "-".join(map(str, sorted({min(chunks), max(chunks)})))
        layout = {
            "blocks": f"{len(chunks)} of {sizes} rows",
            "columns": f"{len(names)}, {names[0]!r} to {names[-1]!r}, hash {hash_value(names)}",
        }
        return identify_fit(self.estimator, {**layout, **self.inputs})


def _get_target_shape(source: Source) -> tuple[int, ...]:
    return np.shape(getattr(source, "y", ()))
