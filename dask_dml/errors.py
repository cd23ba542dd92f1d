"""The exceptions and warnings of dask_dml.

All exceptions are subclasses of `DaskDMLError`. Most also derive from the built-in exception that
users would already catch for the same mistake::

    DaskDMLError
    ├── DataError (ValueError)            values or shapes that cannot be fitted
    ├── IncompatibleError (ValueError)    incompatible arguments; no data was read
    ├── IngestError (ValueError)          a source that cannot be converted to a dataset
    ├── StoreError                        a Zarr store that cannot be used
    │   ├── StoreExistsError (FileExistsError)
    │   ├── StoreFormatError (ValueError)     missing, incomplete or not written by dask_dml
    │   │   └── StoreVersionError             written in another format version
    │   └── CorruptChunkError (OSError)       a chunk that changed after it was written
    ├── ModelError (OSError)              a pretrained model that cannot be loaded
    ├── ClusterError (RuntimeError)       a cluster that cannot run a fit
    │   ├── NoWorkersError
    │   ├── WorkerPackageError
    │   ├── TransportError                a blocked port, or no message broker
    │   └── PreconditionerLostError       a worker died and its part of the Hessian was lost
    ├── StudyError (RuntimeError)         the sites of a study cannot go on together
    ├── BudgetError (ValueError)          too little is left of a privacy budget
    ├── LedgerError (ValueError)          a privacy ledger that is damaged, or of another budget
    ├── StaleRunError (RuntimeError)      a message from another run
    ├── MessageError (ValueError)         a truncated, corrupt or unrecognized message
    └── FitError (RuntimeError)           a fit that started but could not finish

`DataWarning`, `PerformanceWarning` and `FaultWarning` are subclasses of `UserWarning`.
"""

from __future__ import annotations

import sys
import types
from traceback import walk_tb

import dask

from dask_dml._escapes import escape_controls

__all__ = [
    "BudgetError",
    "ClusterError",
    "CorruptChunkError",
    "DaskDMLError",
    "DataError",
    "DataWarning",
    "FaultWarning",
    "FitError",
    "IncompatibleError",
    "IngestError",
    "LedgerError",
    "MessageError",
    "ModelError",
    "NoWorkersError",
    "PerformanceWarning",
    "PreconditionerLostError",
    "StaleRunError",
    "StoreError",
    "StoreExistsError",
    "StoreFormatError",
    "StoreVersionError",
    "StudyError",
    "TransportError",
    "WorkerPackageError",
]

# A file or message written by another program can have valid checksums and still be malformed.
# These are the exceptions that parsing it may raise.
MALFORMED_CONTENT_ERRORS = (
    ArithmeticError, AttributeError, LookupError, MemoryError, RecursionError, TypeError,
    ValueError,
)  # fmt: skip

# The frames of these packages say nothing about a mistake in the user's input.
_LIBRARIES = ("dask_dml", "dask", "distributed", "sklearn", "joblib", "contextlib", "concurrent")


class DaskDMLError(Exception):
    """Base class of all dask_dml exceptions.

    Examples
    --------
    >>> from dask_dml.errors import DaskDMLError
    >>> from dask_dml.linear_model import Ridge
    >>> try:
    ...     Ridge().fit([[0.0], [1.0]], [0.0, float("nan")])
    ... except DaskDMLError as error:
    ...     print(type(error).__name__)
    DataError
    """

    def __str__(self) -> str:
        return escape_controls(super().__str__())


class _InputError(DaskDMLError):
    """A mistake in the user's data or arguments, which the message alone explains."""

    def _render_traceback_(self) -> object:
        """Format the error for IPython, also if it comes from the user's own ``compute()``."""
        if not dask.config.get("dml.full-tracebacks", False):
            shorten_traceback(self)
        formatter = sys.modules["IPython"].get_ipython().InteractiveTB
        return formatter.structured_traceback(type(self), self, self.__traceback__)


def shorten_traceback(error: ValueError | _InputError) -> None:
    """Keep only the user's own frames, if we or scikit-learn have refused the input."""
    frames = [
        (frame.f_globals.get("__name__", "").partition(".")[0], frame, line)
        for frame, line in walk_tb(error.__traceback__)
    ]
    innermost_package = frames[-1][0] if frames else ""
    # The error remembers this, since it may leave further calls without its innermost frames.
    is_of_sklearn = vars(error).setdefault("_is_of_sklearn", innermost_package == "sklearn")
    if not (is_of_sklearn or isinstance(error, _InputError)):
        return
    kept = None
    for package, frame, line in reversed(frames):
        if package not in _LIBRARIES:
            kept = types.TracebackType(kept, frame, tb_lasti=-1, tb_lineno=line)
    error.__traceback__ = kept
    error.__cause__ = None  # This hides `__context__` too, but does not remove it.


class DataError(_InputError, ValueError):
    """The data cannot be fitted, for example because of NaN, a single class or unequal lengths.

    Examples
    --------
    >>> from dask_dml.errors import DataError
    >>> from dask_dml.linear_model import Ridge
    >>> try:
    ...     Ridge().fit([[0.0], [1.0]], [0.0, float("nan")])
    ... except DataError as error:
    ...     print(error)
    Input y contains NaN in 1 of 2 rows, first at row 1: ...
    """


class IncompatibleError(_InputError, ValueError, NotImplementedError):
    """Two arguments are incompatible, such as a solver and a penalty that it does not support.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.errors import IncompatibleError
    >>> try:
    ...     dml.open_dataset("local.zarr", storage_options={"anon": True})
    ... except IncompatibleError as error:
    ...     print(error)
    storage_options are for URLs such as s3://bucket/name.zarr, ...
    """


class IngestError(_InputError, ValueError):
    """The input to `ingest` is unreadable, truncated or not numeric, so no dataset can be made.

    Examples
    --------
    >>> import tempfile
    >>> import dask_dml as dml
    >>> from dask_dml.errors import IngestError
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     try:
    ...         dml.ingest(f"{folder}/missing.csv", f"{folder}/data.zarr", target="y")
    ...     except IngestError:
    ...         print("cannot read the source")
    cannot read the source
    """


class StoreError(DaskDMLError):
    """A Zarr store cannot be used.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.errors import StoreError
    >>> try:
    ...     dml.open_dataset(42)
    ... except StoreError as error:
    ...     print(error)
    a store is a path, a URL or a zarr store, found int
    """


class StoreExistsError(StoreError, FileExistsError):
    """Writing would overwrite an existing store or other files.

    Examples
    --------
    >>> import tempfile
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> from dask_dml.errors import StoreExistsError
    >>> X, y = np.eye(2), np.array([0, 1])
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     dataset = dml.write_dataset(f"{folder}/data.zarr", X, y)
    ...     try:
    ...         dml.write_dataset(f"{folder}/data.zarr", X, y)
    ...     except StoreExistsError:
    ...         print("pass overwrite=True to replace it")
    pass overwrite=True to replace it
    """


class StoreFormatError(StoreError, ValueError):
    """A store is missing, incomplete, not written by dask_dml, or in another format version.

    Examples
    --------
    >>> import tempfile
    >>> import dask_dml as dml
    >>> from dask_dml.errors import StoreFormatError
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     try:
    ...         dml.open_dataset(f"{folder}/missing.zarr")
    ...     except StoreFormatError as error:
    ...         print(error)
    there is nothing at ...missing.zarr
    """


class StoreVersionError(StoreFormatError):
    """A store was written in a format version that this version of dask_dml cannot read.

    Examples
    --------
    >>> from dask_dml.errors import StoreFormatError, StoreVersionError
    >>> issubclass(StoreVersionError, StoreFormatError)
    True
    """


class CorruptChunkError(StoreError, OSError):
    """A chunk of a store is missing, or has changed since it was written.

    Examples
    --------
    >>> import pathlib
    >>> import tempfile
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> from dask_dml.errors import CorruptChunkError
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     dataset = dml.write_dataset(f"{folder}/data.zarr", np.eye(2), np.array([0, 1]))
    ...     pathlib.Path(folder, "data.zarr/X/c/0/0").unlink()
    ...     try:
    ...         dataset.X.compute()
    ...     except CorruptChunkError:
    ...         print("restore the store from a backup")
    restore the store from a backup
    """


class ModelError(DaskDMLError, OSError):
    """A pretrained model cannot be found, downloaded or read.

    Examples
    --------
    It is an `OSError`, so existing handlers for file and network errors also catch it:

    >>> from dask_dml.errors import ModelError
    >>> issubclass(ModelError, OSError)
    True
    """


class ClusterError(DaskDMLError, RuntimeError):
    """The cluster cannot run a fit.

    Examples
    --------
    Catch it to handle all problems with the cluster in one place:

    >>> from dask_dml.errors import ClusterError, NoWorkersError, TransportError
    >>> issubclass(NoWorkersError, ClusterError), issubclass(TransportError, ClusterError)
    (True, True)
    """


class NoWorkersError(ClusterError):
    """The cluster has no usable workers or, in a federated fit, none for one of the parties.

    A worker is also unusable if a connection to it is needed and closed.

    Examples
    --------
    >>> from dask_dml.errors import ClusterError, NoWorkersError
    >>> issubclass(NoWorkersError, ClusterError)
    True
    """


class WorkerPackageError(ClusterError):
    """Workers lack this version of dask_dml, or the cluster has another minor version of Python.

    Examples
    --------
    >>> from dask_dml.errors import ClusterError, WorkerPackageError
    >>> issubclass(WorkerPackageError, ClusterError)
    True
    """


class TransportError(ClusterError):
    """Processes cannot reach each other: a port is blocked, or there is no message broker.

    Examples
    --------
    >>> from dask_dml.errors import ClusterError, TransportError
    >>> issubclass(TransportError, ClusterError)
    True
    """


class PreconditionerLostError(ClusterError):
    """A worker that held the Hessian of some columns was lost, so that Hessian must be recomputed.

    Examples
    --------
    >>> from dask_dml.errors import ClusterError, PreconditionerLostError
    >>> issubclass(PreconditionerLostError, ClusterError)
    True
    """


class StudyError(DaskDMLError, RuntimeError):
    """The sites of a study disagree on its terms, or one has failed or is silent.

    Examples
    --------
    >>> from dask_dml.errors import DaskDMLError, StudyError
    >>> issubclass(StudyError, DaskDMLError)
    True
    """


class BudgetError(DaskDMLError, ValueError):
    """A private fit needs more than is left of the table's privacy budget. Nothing was spent.

    Examples
    --------
    >>> from dask_dml.errors import BudgetError
    >>> issubclass(BudgetError, ValueError)
    True
    """


class LedgerError(DaskDMLError, ValueError):
    """The ledger of a `PrivateTable` is damaged, or has another budget or unit. Nothing was spent.

    Examples
    --------
    >>> from dask_dml.errors import LedgerError
    >>> issubclass(LedgerError, ValueError)
    True
    """


class StaleRunError(DaskDMLError, RuntimeError):
    """A process received a message from a fit that has ended, or that it is not taking part in.

    Examples
    --------
    >>> from dask_dml.errors import StaleRunError
    >>> issubclass(StaleRunError, RuntimeError)
    True
    """


class MessageError(DaskDMLError, ValueError):
    """A message between processes is truncated or corrupt, or was not sent by dask_dml.

    Examples
    --------
    >>> from dask_dml.errors import MessageError
    >>> issubclass(MessageError, ValueError)
    True
    """


class FitError(DaskDMLError, RuntimeError):
    """A fit started but could not finish.

    Attributes
    ----------
    run : str
        Identifier of the run.
    round : int
        Index of the round that failed, as in ``history_``. It is -1 if the failure was outside the
        solver's rounds: in the first pass, which summarizes the data, or in a pass after the last
        round.
    blocks : tuple of int
        Indices of the blocks of data that produced no result.
    worker : str or None
        Address of the worker that failed, if known.

    Examples
    --------
    >>> from dask_dml.errors import FitError
    >>> error = FitError("block 4 failed", run="a1b2", round=7, blocks=(4,))
    >>> str(error), error.round, error.blocks
    ('block 4 failed', 7, (4,))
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
        return escape_controls(str(self.args[0]))


class DataWarning(UserWarning):
    """Something about the data may spoil the result, such as unreadable values or a rare class.

    Examples
    --------
    >>> import warnings
    >>> from dask_dml.errors import DataWarning
    >>> with warnings.catch_warnings():
    ...     warnings.simplefilter("error", DataWarning)
    """


class PerformanceWarning(UserWarning):
    """A call needs more time or memory than it should, for example because a cache is full.

    Examples
    --------
    >>> import warnings
    >>> from dask_dml.errors import PerformanceWarning
    >>> with warnings.catch_warnings():
    ...     warnings.simplefilter("ignore", PerformanceWarning)
    """


class FaultWarning(UserWarning):
    """Work is less protected than usual, for example because a checkpoint cannot be written.

    Examples
    --------
    >>> import warnings
    >>> from dask_dml.errors import FaultWarning
    >>> with warnings.catch_warnings():
    ...     warnings.simplefilter("error", FaultWarning)
    """


def __dir__() -> list[str]:
    return __all__
