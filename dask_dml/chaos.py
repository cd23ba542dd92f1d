"""Fault injection: kill, stop or slow down workers on a reproducible schedule."""

from __future__ import annotations

import os
import random
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Self

from dask.tokenize import tokenize
from distributed import Client

from dask_dml._data.compute import fetch_workers

__all__ = ["Chaos", "Fault", "Trial", "compare"]

# A shell command for each kind of fault. It first waits for the worker to answer the request.
_COMMANDS = {
    "kill": "sleep 0.1; kill -KILL {pid}",
    "stop": "sleep 0.1; kill -STOP {pid}; sleep {duration_s}; kill -CONT {pid}",
    # Runs for 4 ms in 40 ms.
    "slow": (
        "for _ in $(seq {n_stops}); do "
        "kill -STOP {pid} && sleep 0.036 && kill -CONT {pid} && sleep 0.004 || exit; done"
    ),
}
_SLOW_CYCLE_S = 0.04
KINDS = tuple(_COMMANDS)


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that `Chaos` caused."""

    at_s: float  # time since the start of the schedule
    kind: str  # one of `KINDS`
    duration_s: float  # 0 for a kill
    worker: str  # address; empty if the cluster had no worker at that time


class Chaos:
    """Disturbs the workers of a cluster while the block of a ``with`` statement runs.

    Parameters
    ----------
    client : distributed.Client
        All users of its cluster are affected.
    seed : int
        Equal seeds give equal faults at equal times.
    length_s : float
        All faults are over after this time.
    kinds : collection of {"kill", "stop", "slow"}
        Kinds of fault to draw from. A stopped worker does nothing; a slow one runs a tenth of the
        time.
    n_faults : int

    Attributes
    ----------
    faults : list of Fault
        Faults so far.

    Examples
    --------
    >>> from dask_dml.chaos import Chaos
    >>> with Chaos(client, seed=7) as chaos:  # doctest: +SKIP
    ...     model.fit(X, y)
    >>> chaos.faults  # doctest: +SKIP
    """

    def __init__(
        self,
        client: Client,
        seed: int = 0,
        length_s: float = 10.0,
        kinds: Collection[str] = KINDS,
        n_faults: int = 3,
    ) -> None:
        if not kinds or not set(kinds) <= set(KINDS):
            raise ValueError(
                f"Chaos(kinds=...) must be some of {', '.join(KINDS)}, got {list(kinds)!r}"
            )
        if not length_s > 0:
            raise ValueError(f"Chaos(length_s=...) must be positive, got {length_s!r}")
        self._client = client
        rng = random.Random(seed)
        self._plan = sorted(
            (
                rng.uniform(0.0, 0.6) * length_s,
                rng.choice(sorted(kinds)),
                rng.uniform(0.1, 0.4) * length_s,
                rng.random(),
            )
            for _ in range(n_faults)
        )
        self._length_s = length_s
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="dml-chaos", daemon=True)
        self.faults: list[Fault] = []

    def __enter__(self) -> Self:
        self._start_s = time.monotonic()
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._ended.set()
        self._thread.join()

    @property
    def is_over(self) -> bool:
        """Whether the schedule has ended."""
        return not self._thread.is_alive()

    def _run(self) -> None:
        for at_s, kind, duration_s, position in self._plan:
            if self._ended.wait(self._start_s + at_s - time.monotonic()):
                return
            workers = sorted(fetch_workers(self._client))
            worker = workers[int(position * len(workers))] if workers else ""
            duration_s = 0.0 if kind == "kill" else duration_s
            if worker:
                self._client.run(_disturb, kind, duration_s, workers=[worker], on_error="ignore")
            self.faults.append(Fault(at_s, kind, duration_s, worker))
        self._ended.wait(self._start_s + self._length_s - time.monotonic())


def _disturb(kind: str, duration_s: float) -> None:
    """Disturb this process, from a new process."""
    n_stops = int(duration_s / _SLOW_CYCLE_S)
    command = _COMMANDS[kind].format(pid=os.getpid(), duration_s=duration_s, n_stops=n_stops)
    # The process may have ended before the command does, about which the shell would complain.
    subprocess.Popen(["/bin/sh", "-c", command], start_new_session=True, stderr=subprocess.DEVNULL)


@dataclass(frozen=True, slots=True)
class Trial:
    """A job that was repeated during one schedule of faults."""

    seed: int
    seconds: float
    n_runs: int
    is_same: bool  # whether every run gave the same bits as the undisturbed run
    faults: tuple[Fault, ...]


def compare(
    job: Callable[[Client], Any],
    client: Client,
    seeds: Iterable[int] = range(5),
    length_s: float = 10.0,
    kinds: Collection[str] = KINDS,
) -> Iterator[Trial]:
    """Run a job undisturbed, then during a schedule of faults for each seed.

    Parameters
    ----------
    job : callable
        Called with the client. Return arrays, such as ``model.coef_``, not an estimator: results
        are compared by `dask.tokenize.tokenize`.
    client : distributed.Client
    seeds : iterable of int
    length_s, kinds
        See `Chaos`.

    Yields
    ------
    Trial
    """
    expected = tokenize(job(client))
    for seed in seeds:
        start_s = time.monotonic()
        results: list[str] = []
        with Chaos(client, seed, length_s, kinds) as chaos:
            while not results or not chaos.is_over:
                results.append(tokenize(job(client)))
        seconds, is_same = time.monotonic() - start_s, set(results) == {expected}
        yield Trial(seed, seconds, len(results), is_same, tuple(chaos.faults))


def __dir__() -> list[str]:
    return __all__
