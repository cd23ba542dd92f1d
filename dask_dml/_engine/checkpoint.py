"""Checkpoints: the state of a fit between two rounds, from which a later process can resume it.

A folder or URL has one Zarr store for each checkpoint, such as ``round-000012`` after twelve
rounds. The last two are kept. A checkpoint contains the state of the solver, the history so far,
and a description of the fit: version, estimator, arguments, and digests of the data. It has no
pickle.

A fit that resumes surveys the rows again, compares the descriptions, and asks a query whose answer
the state remembers. It continues only if all bits are equal. This detects rows in another order,
and another target with the same sums.
"""

from __future__ import annotations

import hashlib
import json
import logging
import math
import re
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.zarr.locations import check_options
from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.data_summary import Survey
from dask_dml._engine.fault_events import FaultEvent
from dask_dml._engine.query import Executor, RoundResult
from dask_dml._engine.solver import Solver, StoredState
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.version import __version__
from dask_dml.errors import (
    ODD_CONTENT,
    ClusterError,
    CorruptChunkError,
    DaskDMLError,
    FitError,
    IncompatibleError,
    StoreError,
    StoreExistsError,
    StoreFormatError,
    StoreVersionError,
)

logger = logging.getLogger(__name__)

# If the newest checkpoint is damaged, the one before it is used.
_N_KEPT = 2
# By default, writing may take this share of the time since the last checkpoint.
_COST_SHARE = 0.05
_NAME = re.compile(r"round-(\d{6,})")


@dataclass(frozen=True)
class Checkpoint:
    """Place of a fit's checkpoints, and how often they are written.

    After an interruption, the same call with the same store resumes the fit on any cluster, and
    ends with the same bits as a fit without interruption. Checkpoints stay after the fit has ended,
    so each fit needs a store of its own.

    Parameters
    ----------
    store : str or Path
        Folder or URL (``s3://bucket/checkpoints/2024-12-31``).
    every_rounds : int, optional
        Number of rounds between two checkpoints.
    every_s : float, optional
        Seconds between two checkpoints. With both, the first condition counts. With neither, the
        first round is written, and then as many as fit into 5 % of the time. The last round is
        always written, also if an error or Ctrl-C ends the fit.
    storage_options : dict, optional
        Options of a URL's filesystem, such as credentials; see `dask_dml.write_dataset`.

    Raises
    ------
    TypeError
        If an argument has the wrong type.
    ValueError
        If a number is not positive, the store is empty, or a local folder has ``storage_options``.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> model = LogisticRegression(checkpoint=dml.Checkpoint("checkpoints/monday", every_s=60.0))
    """

    store: str | Path
    every_rounds: int | None = None
    every_s: float | None = None
    storage_options: Mapping[str, Any] | None = field(default=None, hash=False)

    def __post_init__(self) -> None:
        rounds, seconds = self.every_rounds, self.every_s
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
            found = without_secrets(repr(getattr(self, name)))
            raise error(f"Checkpoint({name}=...) must be {expected}, got {found}")

    def __repr__(self) -> str:
        rest = f"every_rounds={self.every_rounds}, every_s={self.every_s}"
        return f"Checkpoint(store={without_secrets(repr(self.store))}, {rest})"


class Progress(NamedTuple):
    """State of a fit after a round."""

    state: Any
    n_rounds: int  # number of complete rounds
    passes: float  # passes over the full data so far


class CheckpointKeeper:
    """Writes the checkpoints of a run, and reads the newest one of an interrupted run.

    As a context manager it writes a last checkpoint if an error ends the fit, and adds to the error
    message where it is. The rows of ``log``, a `History`, are written to checkpoints, and replaced
    by those of an earlier checkpoint. `describe_fit` makes ``identity``. The loop sets ``progress``
    after each complete round.

    IncompatibleError says that the checkpoint belongs to another estimator, other arguments, blocks
    or columns. StoreVersionError says that another version wrote it. StoreError says that the
    folder or URL cannot be used.
    """

    def __init__(
        self,
        checkpoint: Checkpoint,
        identity: dict[str, Any],
        run_id: str,
        log: Any,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        from dask_dml._data.zarr.locations import find_place

        self.progress: Progress | None = None
        self._every_rounds, self._every_s = checkpoint.every_rounds, checkpoint.every_s
        self._identity, self._run_id, self._log, self._clock = identity, run_id, log, clock
        self._place = find_place(checkpoint.store, checkpoint.storage_options)
        # The record of the checkpoint from which the fit goes on, until it does.
        self._found = self._read_newest()
        # Names of the last complete checkpoints, and the number of rounds in the newest one.
        self._complete, self._written = list[str](), 0
        if self._found is not None:
            self._complete, self._written = [self._found["name"]], self._found["n_rounds"]
            self._compare(identity)
        # The round after which writing was last tried, the time then, and how long it took.
        self._tried, self._tried_s, self._cost_s = self._written, clock(), 0.0

    # -- resuming ---------------------------------------------------------------------------

    def _names(self) -> list[str]:
        """List the checkpoints, the newest one last."""
        from dask_dml._data.zarr.locations import METADATA_FILES, list_names

        names = list_names(self._place)
        if not set(names).isdisjoint(METADATA_FILES):
            raise StoreExistsError(
                f"checkpoint={self._place.url!r} is a Zarr store itself, but checkpoints are "
                "stores in a folder: give them a folder of their own"
            )
        return sorted(filter(_NAME.fullmatch, names), key=lambda name: (len(name), name))

    def _read_newest(self) -> dict[str, Any] | None:
        """Return the record of the newest checkpoint that is not damaged."""
        from dask_dml._data.zarr.atomic_write import load_arrays

        damaged: list[str] = []
        for name in reversed(self._names()):
            place = self._place.at(name)
            try:
                arrays, attributes = load_arrays(place)
            except StoreVersionError as error:
                raise StoreVersionError(f"{error}; or give checkpoint= another place") from error
            except (StoreFormatError, CorruptChunkError) as error:
                logger.warning("passed over a checkpoint: %s", error)
                damaged.append(name)
                continue
            if attributes.get("kind") != "checkpoint":
                raise StoreFormatError(
                    f"{place.url} holds a {attributes.get('kind')!r} and not a checkpoint: give "
                    "checkpoint= another place"
                )
            if attributes["version"] != __version__:
                raise StoreVersionError(
                    f"the checkpoint {place.url} was written by dask_dml {attributes['version']}, "
                    f"and this is {__version__}, whose sums may have other bits: go on with that "
                    f"version, give checkpoint= another place, or remove {self._place.url}"
                )
            record: dict[str, Any] = json.loads(arrays["record"].tobytes())
            numbers = record["numbers"]
            sizes = [np.dtype(dtype).itemsize * math.prod(shape) for _, dtype, shape in numbers]
            parts = np.split(arrays["numbers"], np.cumsum(sizes)[:-1])
            record["arrays"] = {
                name.removeprefix("state/"): values.copy().view(dtype).reshape(shape)
                for (name, dtype, shape), values in zip(numbers, parts, strict=True)
            }
            evidence = f"{place.url} of run {record['run']}"
            if damaged:
                evidence += f"; passed over, since incomplete: {', '.join(damaged)}"
            return {**record, "name": name, "evidence": evidence}
        return None

    def check_data(self, survey: Survey) -> None:
        """Compare the surveyed data with the checkpoint's, or raise an `IncompatibleError`."""
        data = {
            "rows": survey.n_rows,
            "sum of the weights": survey.weight,
            "sums of the columns": _digest(survey.moment1),
            "sums of squares of the columns": _digest(survey.moment2),
            "bounds of the columns": _digest(survey.lower, survey.upper),
            "classes": f"{len(survey.classes)}, {_digest(survey.classes.tolist())}",
            "rows and weights of the classes": _digest(survey.class_rows, survey.class_weight),
            "sum of the target": survey.target_moment1,
            "sum of squares of the target": survey.target_moment2,
        }
        self._compare(data)
        self._identity = {**self._identity, **data}

    def _compare(self, here: Mapping[str, Any]) -> None:
        there = here if self._found is None else self._found["identity"]
        differing = [name for name, value in here.items() if there.get(name) != value]
        if not differing:
            return
        difference = "; ".join(
            f"{name} is {there.get(name)!r} there and {here[name]!r} here" for name in differing[:5]
        )
        if all(name.startswith("sum") for name in differing):
            difference += " (sums of the same data may differ in the last bits between CPU types)"
        raise self._refuse(difference)

    def _refuse(self, difference: str) -> IncompatibleError:
        return IncompatibleError(
            f"the checkpoint in {self._place.url} belongs to another fit: {difference}. Give "
            "checkpoint= another place, or remove this checkpoint if nobody needs it"
        )

    def restore(self, solver: Solver[Any]) -> Progress | None:
        """Return the state in the checkpoint, or None if there is no checkpoint."""
        if (found := self._found) is None:
            return None
        # Imported here because workers import this file, and pandas would take 65 MB in each.
        import pandas as pd

        self._log.rows[:] = found["history"]
        self._log.faults[:] = [
            {**row, "when": pd.Timestamp(row["when"])} for row in found["faults"]
        ]
        try:
            state = solver.restore(StoredState(found["arrays"], found["reasons"]))
        except ODD_CONTENT as error:
            raise self._refuse("its state is that of another version of dask_dml") from error
        return Progress(state, found["n_rounds"], found["passes"])

    def recognise_rows(
        self,
        solver: Solver[Any],
        executor: Executor,
        survey: RoundResult[Survey],
        progress: Progress,
    ) -> tuple[RoundResult[Survey], float]:
        """Refuse other rows than the checkpoint's, and add the event of resuming to the survey.

        Also returns the passes that this took.
        """
        state, last_round = progress.state, progress.n_rounds - 1
        passes, cost_s, faults = 0.0, survey.seconds, survey.faults
        if (query := solver.recall(state)) is not None:
            result = executor.ask(query, last_round)
            with single_threaded_blas():
                difference = solver.find_difference(state, result.total)
            if difference:
                raise self._refuse(
                    f"{difference}. The sums of the columns agree, so rows, targets or weights are "
                    "in another order"
                )
            passes, cost_s, faults = result.passes, cost_s + result.seconds, faults + result.faults
        evidence = "" if self._found is None else self._found["evidence"]
        self._found = None  # frees its arrays
        action = f"went on after round {last_round}"
        if state.reason:
            action = f"nothing left to do: {state.reason} in round {last_round}"
        event = FaultEvent(
            time.time(), "checkpoint-resumed", "", evidence, action, cost_s, run=self._run_id
        )
        executor.publish(event)
        return replace(survey, faults=(*faults, event)), passes

    # -- writing ----------------------------------------------------------------------------

    def write_if_due(self) -> None:
        """Write the last complete round, if a checkpoint is due or the solver has stopped.

        StoreError says that the first checkpoint cannot be written. Later failures are warnings.
        """
        progress = self.progress
        if progress is not None and (progress.state.reason or self._is_due(progress.n_rounds)):
            self._write()

    def _is_due(self, n_rounds: int) -> bool:
        since_s = self._clock() - self._tried_s
        if self._every_rounds is None and self._every_s is None:
            return self._cost_s <= _COST_SHARE * since_s
        by_rounds = self._every_rounds is not None and n_rounds - self._tried >= self._every_rounds
        return by_rounds or (self._every_s is not None and since_s >= self._every_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            return
        try:
            self._write()
        except StoreError as failure:
            error.add_note(str(failure))
        is_interrupted = isinstance(error, FitError | ClusterError | StoreError)
        if not self._complete or (isinstance(error, DaskDMLError) and not is_interrupted):
            return
        hint = (
            f"Its state after {self._written} rounds is kept in "
            f"{self._place.at(self._complete[-1]).url}: the same call goes on from there, on any "
            "cluster"
        )
        if is_interrupted:
            error.args = (f"{str(error).rstrip('.')}. {hint}", *error.args[1:])
        else:
            error.add_note(hint)

    def _write(self) -> None:
        """Write the last complete round, if it is new."""
        progress, begun_s = self.progress, self._clock()
        if progress is None or progress.n_rounds <= self._written:
            return
        name = f"round-{progress.n_rounds:06d}"
        try:
            self._save(name, progress)
        except Exception as error:
            failure = (
                f"run {self._run_id} cannot write the checkpoint {name} to {self._place.url}: "
                f"{type(error).__name__}: {error}"
            )
            if not self._complete:
                self.progress = None  # it is not tried again when the fit ends
                raise StoreError(failure) from error
            warnings.warn(
                f"{failure}. The fit goes on; the last checkpoint is that of round "
                f"{self._written - 1}",
                RuntimeWarning,
                stacklevel=2,
            )
        self._tried, self._tried_s = progress.n_rounds, self._clock()
        self._cost_s = self._tried_s - begun_s

    def _save(self, name: str, progress: Progress) -> None:
        from dask_dml._data.zarr.atomic_write import remove_stopped, save_arrays
        from dask_dml._data.zarr.locations import remove

        arrays, texts = StoredState.of(progress.state)
        record = {
            "numbers": [[f"state/{name}", a.dtype.str, a.shape] for name, a in arrays.items()],
            "reasons": texts,
            "n_rounds": progress.n_rounds,
            "passes": progress.passes,
            "run": self._run_id,
            "identity": self._identity,
            "history": self._log.rows,
            "faults": [{**row, "when": str(row["when"])} for row in self._log.faults],
        }
        text = json.dumps(record, default=np.generic.item)
        # Every object in a bucket costs a request, so there are only two arrays: the bytes of all
        # numbers, and everything else as JSON. Unlike attributes, arrays are checked for flipped
        # bytes.
        content = {
            "numbers": np.frombuffer(b"".join(a.tobytes() for a in arrays.values()), np.uint8),
            "record": np.frombuffer(text.encode(), dtype=np.uint8),
        }
        attributes = {"kind": "checkpoint", "version": __version__}
        earlier = self._names()
        if name in earlier:  # a damaged one
            remove(self._place.at(name))
        save_arrays(self._place.at(name), content, attributes, overwrite=True)
        self._complete = [*self._complete, name][-_N_KEPT:]
        self._written = progress.n_rounds
        for old in set(earlier).difference(self._complete):
            remove(self._place.at(old))
        remove_stopped(self._place)


def describe_fit(
    estimator: str,
    arguments: Mapping[str, Any],
    row_chunks: Sequence[int],
    feature_names: Sequence[str],
) -> dict[str, Any]:
    """Describe everything that determines a fit and is known before any data is read.

    ``estimator`` is the name of the class, and ``arguments`` are those that affect the result.
    Returns JSON values, with keys for error messages.
    """
    chunks = np.asarray(row_chunks, dtype=np.int64)
    size = f"{chunks.min()}" if chunks.min() == chunks.max() else f"{chunks.min()}-{chunks.max()}"
    names = list(feature_names)
    return {
        "estimator": estimator,
        **{f"argument {name!r}": value for name, value in arguments.items()},
        "blocks": f"{len(chunks)} of {size} rows, {_digest(chunks)}",
        "columns": f"{len(names)}, {names[0]!r} to {names[-1]!r}, {_digest(names)}",
    }


def _digest(*values: NDArray[Any] | list[Any]) -> str:
    digest = hashlib.blake2b(digest_size=8)
    for value in values:
        if isinstance(value, np.ndarray):
            digest.update(value.tobytes())
        else:
            digest.update(json.dumps(value, default=str).encode())
    return f"digest {digest.hexdigest()}"
