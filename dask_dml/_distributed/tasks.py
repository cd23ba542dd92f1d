"""Submits tasks to the workers that a fit may use.

A task's function and arguments travel as bytes that only the worker unpacks, since the scheduler
may not have this package; see `dask_dml._data.compute`. Futures among the arguments are sent apart,
since Dask has to know them: the task depends on them.

The key of a task is ("dml-NAME-RUN", numbers ...). A task that evaluates blocks has the numbers of
its round, its shard and its attempt. If columns are in several parts, an attempt has several tasks,
with two more numbers each.
"""

from __future__ import annotations

import io
import itertools
import operator
import pickle
import uuid
from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeVar

import cloudpickle
import dask
from dask.delayed import Delayed
from dask.task_spec import Task
from distributed import Client, Future, futures_of

from dask_dml._data.compute import packed_function, packed_tasks
from dask_dml._distributed.faults.policy import Restriction

T = TypeVar("T")

Key = tuple[str | int, ...]

_PREFIX = "dml-"
# Kinds of the tasks that make, send or move one block.
_BLOCK_TASKS = ("dml-load", "dml-made", "dml-send", "dml-cut", "dml-move", "dml-target")
# Number of large results that a task adds up.
_SUMMANDS = 8


def new_run_id() -> str:
    """Make a unique identifier of a run."""
    return uuid.uuid4().hex[:12]


def is_ours(key: Hashable) -> bool:
    """Whether a key has this package's prefix: tasks of fits, and chunks of datasets."""
    return isinstance(key, tuple) and isinstance(key[0], str) and key[0].startswith(_PREFIX)


def kind_of(key: Any) -> str:
    """Return the kind of a fit's task: its name without the run."""
    return str(key[0]).rpartition("-")[0]


def attempt_of(key: Any) -> tuple[int, int] | None:
    """Return shard and attempt of a task that evaluates blocks; None for other tasks."""
    return (int(key[2]), int(key[3])) if is_ours(key) and len(key) >= 4 else None


def block_of(run_id: str, key: Sequence[Any]) -> int | None:
    """Return the block that a task of a run makes, sends or moves; None for other tasks."""
    is_of_run = str(key[0]).endswith(f"-{run_id}")
    return int(key[1]) if is_of_run and kind_of(key) in _BLOCK_TASKS else None


def keep_value(value: T) -> T:
    """Return the argument: the task that keeps a value on a worker."""
    return value


class _Packer(cloudpickle.Pickler):
    """Pickles everything except futures, which get numbers."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=pickle.HIGHEST_PROTOCOL)
        self.futures: dict[Hashable, tuple[int, Future[Any]]] = {}

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, Future):
            return None
        return self.futures.setdefault(value.key, (len(self.futures), value))[0]


class _Unpacker(pickle.Unpickler):
    """Replaces the numbers of futures by their values."""

    def __init__(self, packed: bytes, values: Sequence[Any]) -> None:
        super().__init__(io.BytesIO(packed))
        self._values = values

    def persistent_load(self, number: int) -> Any:
        return self._values[number]


def call_packed(packed: bytes, values: Sequence[Any]) -> Any:
    """Call a packed function on a worker, with the values of the futures in its arguments."""
    function, arguments = _Unpacker(packed, values).load()
    return function(*arguments)


_CALL_PACKED = packed_function(call_packed)


class TaskSubmitter:
    """Submits the tasks of one run."""

    def __init__(self, client: Client, restriction: Restriction, run_id: str) -> None:
        self.is_restricted = restriction.is_strict  # whether only some workers may be used
        self._client = client
        self._run_id = run_id
        self._resources = dict(restriction.resources)
        self._n_sums = itertools.count()

    def key(self, name: str, *numbers: int) -> Key:
        """Make the key of a task of this run."""
        return (f"{_PREFIX}{name}-{self._run_id}", *numbers)

    def submit(
        self,
        function: Callable[..., T],
        *arguments: Any,
        key: Hashable,
        worker: str,
        is_owned: bool = False,
    ) -> Future[T]:
        """Submit a task to a worker; its arguments may contain futures.

        Another worker may run the task if this one cannot, unless the fit is restricted to some
        workers or the task is owned: it then needs columns that only their owner's workers may
        have.
        """
        file = io.BytesIO()
        packer = _Packer(file)
        packer.dump((function, arguments))
        futures = [future for _, future in packer.futures.values()]
        opened = Task(None, pickle.loads, _CALL_PACKED)
        with self._restrict(worker, is_owned):
            future: Future[T] = self._client.submit(
                operator.call, opened, file.getvalue(), futures, key=key, pure=False
            )
        return future

    def add_up(
        self, add: Callable[[Sequence[Any]], Any], results: Sequence[tuple[Future[Any], str]]
    ) -> Future[Any]:
        """Add up results by tasks, a few at a time; each result comes with its worker."""
        while True:
            sums = []
            for start in range(0, len(results), _SUMMANDS):
                futures, workers = zip(*results[start : start + _SUMMANDS], strict=True)
                key = self.key("sum", next(self._n_sums))
                sums.append((self.submit(add, futures, key=key, worker=workers[0]), workers[0]))
            if len(sums) == 1:
                return sums[0][0]
            results = sums

    def persist(
        self, parts: Sequence[Delayed], worker: str, is_owned: bool = False
    ) -> list[Future[Any]]:
        """Compute delayed values on a worker and keep them there; see `submit`."""
        with self._restrict(worker, is_owned):
            return list(futures_of(self._client.persist(packed_tasks(parts))))

    def _restrict(self, worker: str, is_owned: bool) -> AbstractContextManager[None]:
        """Replace the annotations of the caller, which hold for the fit as a whole."""
        return dask.annotate(
            workers=[worker],
            allow_other_workers=not (is_owned or self.is_restricted),
            resources=self._resources,
        )
