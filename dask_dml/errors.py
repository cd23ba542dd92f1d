"""The package's own exceptions.

All are subclasses of `DaskDMLError`. Most also derive from the built-in exception that people
already catch for the same mistake::

    DaskDMLError
    ├── DataError (ValueError)            values or shapes that cannot be fitted
    ├── IncompatibleError (ValueError)    arguments that do not go together; no data was read
    ├── IngestError (ValueError)          a source that cannot become a dataset
    ├── StoreError                        a Zarr store that cannot be used
    │   ├── StoreExistsError (FileExistsError)
    │   ├── StoreFormatError (ValueError)     missing, foreign, half-written or of another version
    │   │   └── StoreVersionError             of another version
    │   └── CorruptChunkError (OSError)       a chunk that changed after it was written
    ├── ClusterError (RuntimeError)       a cluster that cannot run a fit
    │   ├── NoWorkersError
    │   ├── WorkerPackageError
    │   ├── WireError                    a port that is blocked, or no message broker
    │   └── PreconditionerLostError       a column block's Hessian was lost with its worker
    ├── StaleRunError (RuntimeError)      a message from another run
    ├── MessageError (ValueError)         a message that is cut, damaged or not ours
    └── FitError (RuntimeError)           a fit that started and could not finish
"""

from __future__ import annotations

__all__ = [
    "ClusterError",
    "CorruptChunkError",
    "DaskDMLError",
    "DataError",
    "FitError",
    "IncompatibleError",
    "IngestError",
    "MessageError",
    "ModelError",
    "NoWorkersError",
    "PreconditionerLostError",
    "StaleRunError",
    "StoreError",
    "StoreExistsError",
    "StoreFormatError",
    "StoreVersionError",
    "WireError",
    "WorkerPackageError",
]

# Exceptions of code that reads content with the right checksums, which another program wrote.
ODD_CONTENT = (
    ArithmeticError, AttributeError, LookupError, MemoryError, RecursionError, TypeError,
    ValueError,
)  # fmt: skip


class DaskDMLError(Exception):
    """Base of all exceptions of dask_dml."""


class DataError(DaskDMLError, ValueError):
    """Values or shapes that cannot be fitted: NaN, one class, mismatched lengths."""


class IncompatibleError(DaskDMLError, ValueError, NotImplementedError):
    """Two arguments that do not go together, such as a solver and a penalty."""


class IngestError(DaskDMLError, ValueError):
    """A source that cannot become a dataset: unreadable, truncated, not numeric."""


class StoreError(DaskDMLError):
    """A Zarr store that cannot be used."""


class StoreExistsError(StoreError, FileExistsError):
    """A store that would be overwritten."""


class StoreFormatError(StoreError, ValueError):
    """A store that is missing, foreign, half-written or of another version."""


class StoreVersionError(StoreFormatError):
    """A store of another version, which this version cannot read."""


class CorruptChunkError(StoreError, OSError):
    """A chunk that changed after it was written."""


class ModelError(DaskDMLError, OSError):
    """A pretrained model that cannot be found, downloaded or read."""


class ClusterError(DaskDMLError, RuntimeError):
    """A cluster that cannot run a fit."""


class NoWorkersError(ClusterError):
    """A cluster without workers, or without workers of an owner."""


class WorkerPackageError(ClusterError):
    """Workers without dask_dml, or with another version of it."""


class WireError(ClusterError):
    """Processes cannot reach each other: a port is blocked, or there is no message broker."""


class PreconditionerLostError(ClusterError):
    """The Hessian of a column block was lost with its worker, and must be computed again."""


class StaleRunError(DaskDMLError, RuntimeError):
    """A message from a run that has ended, or from another run than the receiver's."""


class MessageError(DaskDMLError, ValueError):
    """A message between processes that is cut, damaged, or not from dask_dml."""


class FitError(DaskDMLError, RuntimeError):
    """A fit that started and could not finish.

    Attributes
    ----------
    run : str
        Identifier of the run.
    round : int
        Number of the round that failed, as in ``history_``; -1 for the survey before the first
        round, and for sums after the last one.
    blocks : tuple of int
        Blocks without a result.
    worker : str or None
        Address of the worker that failed, if it is known.
    """

    def __init__(
        self,
        message: str,
        run: str = "",
        round: int = -1,
        blocks: tuple[int, ...] = (),
        worker: str | None = None,
    ) -> None:
        super().__init__(message, run, round, blocks, worker)
        self.run = run
        self.round = round
        self.blocks = blocks
        self.worker = worker

    def __str__(self) -> str:
        return str(self.args[0])


def __dir__() -> list[str]:
    return __all__
