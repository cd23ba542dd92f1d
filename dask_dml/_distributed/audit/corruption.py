"""Makes a worker miscalculate, for `Chaos` and for tests."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import dataclass, field, fields, is_dataclass, replace
from typing import Any

import numpy as np
from distributed import Status, Worker

from dask_dml._engine.audit import receipts
from dask_dml._engine.query import Block, Query, ShardResult
from dask_dml._engine.sums import rebuild_sequence

# A function that returns a wrong version of an answer, or sometimes the answer itself.
Spoiler = Callable[[object], object]


class Corruption:
    """Spoils answers with the probability ``rate``."""

    def __init__(self, rate: float, seed: int) -> None:
        self._rate = rate
        self._rng = random.Random(seed)

    def __call__(self, answer: object) -> object:
        return _spoil(answer) if self._rng.random() < self._rate else answer


def _spoil(value: Any) -> object:
    """Return a copy with a wrong number in every float, array of floats and table of integers."""
    if isinstance(value, float | np.floating):
        return 2 * value + 1
    if isinstance(value, np.ndarray):
        # A vector of integers holds labels or indices more often than sums.
        is_integer_table = value.dtype.kind == "i" and value.ndim > 1
        holds_sums = value.dtype.kind == "f" or is_integer_table
        if holds_sums and value.size > 0:
            value = value.copy()
            value.flat[-1] = 2 * value.flat[-1] + 1
        return value
    if type(value) is dict:
        return {key: _spoil(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return rebuild_sequence(value, map(_spoil, value))
    if is_dataclass(value) and not isinstance(value, type):
        value = copy(value)
        for attribute in fields(value):
            object.__setattr__(value, attribute.name, _spoil(getattr(value, attribute.name)))
    return value


@dataclass
class _Fault:
    """How a worker miscalculates, and until when."""

    worker: Worker
    spoil: Spoiler
    deadline_s: float  # on the monotonic clock

    @property
    def is_active(self) -> bool:
        # The address of a closed worker may pass to a new one in the same process.
        return self.worker.status != Status.closed and time.monotonic() <= self.deadline_s


@dataclass(frozen=True)
class _FaultySums:
    """Takes the place of `compute_sums` in a process, which may host several workers."""

    compute_sums: Callable[..., ShardResult[Any]]
    faults: dict[str, _Fault] = field(default_factory=dict)  # by address

    def __call__(
        self, query: Query[Any], n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Any]:
        result = self.compute_sums(query, n_blocks, blocks, worker)
        fault = self.faults.get(worker)
        if fault is None or query.is_collective or not fault.is_active:
            return result
        return replace(result, nodes=[(node, fault.spoil(value)) for node, value in result.nodes])


def start_corruption(spoil: Spoiler, limit_s: float = math.inf, *, dask_worker: Worker) -> None:
    """Pass a worker's answers through ``spoil``, by patching `compute_sums` in its process.

    This lasts for ``limit_s`` seconds, until `end_corruption`, or until the worker is closed.
    """
    current = receipts.compute_sums
    faulty_sums = current if isinstance(current, _FaultySums) else _FaultySums(current)
    faulty_sums.faults[dask_worker.address] = _Fault(dask_worker, spoil, time.monotonic() + limit_s)
    receipts.compute_sums = faulty_sums


def extend_corruption(limit_s: float, dask_worker: Worker) -> None:
    """Let a worker's corruption last for ``limit_s`` more seconds."""
    faulty_sums = receipts.compute_sums
    if isinstance(faulty_sums, _FaultySums) and dask_worker.address in faulty_sums.faults:
        faulty_sums.faults[dask_worker.address].deadline_s = time.monotonic() + limit_s


def end_corruption(dask_worker: Worker) -> None:
    """End a worker's corruption, if any, and remove the patch once no worker needs it."""
    faulty_sums = receipts.compute_sums
    if isinstance(faulty_sums, _FaultySums):
        faulty_sums.faults.pop(dask_worker.address, None)
        if all(fault.worker.status == Status.closed for fault in faulty_sums.faults.values()):
            receipts.compute_sums = faulty_sums.compute_sums
