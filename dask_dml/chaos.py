"""Fault injection: kill, stop, slow down or corrupt workers on a reproducible schedule."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Self

from dask.tokenize import tokenize
from distributed import Client

from dask_dml._distributed.audit.corruption import (
    Corruption,
    end_corruption,
    extend_corruption,
    start_corruption,
)
from dask_dml._faults.python_versions import check_cluster_python
from dask_dml._utils.compat.distributed import fetch_workers, is_connected
from dask_dml._utils.threads import repeating
from dask_dml.errors import ClusterError

__all__ = ["Chaos", "Fault", "Trial", "compare"]

DEFAULT_KINDS = ("kill", "stop", "slow")
KINDS = (*DEFAULT_KINDS, "corrupt")
# Seconds within which a worker must accept a fault.
_INJECT_S = 60.0
# A corruption is renewed at the first interval and lapses after the second, so that it does not
# outlive a process that is killed.
_RENEWAL_S = 5.0
_LEASE_S = 60.0
# A child of the worker runs this program, since a frozen process could not wake itself up.
_PROGRAM = """
import sys, time, psutil
worker = psutil.Process(int(sys.argv[1]))
kind = sys.argv[2]
duration_s = float(sys.argv[3])
time.sleep(0.1)  # lets the worker reply to `Client.run`
if kind == "kill":
    worker.kill()
    sys.exit()
# A slow worker gets to run for 4 ms out of every 40 ms.
stops_s = [duration_s] if kind == "stop" else [0.036] * int(duration_s / 0.04)
for stop_s in stops_s:
    worker.suspend()
    time.sleep(stop_s)
    worker.resume()
    time.sleep(0.004)
"""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault injected by `Chaos`.

    Attributes
    ----------
    at_s : float
        Seconds since the start of the schedule.
    kind : {"kill", "stop", "slow", "corrupt"}
        The kind of fault.
    duration_s : float
        Duration of the fault in seconds, or 0 for a kill. A corruption lasts at least this long.
    worker : str
        Address of the affected worker, or "" if the cluster had no workers at that time.

    Examples
    --------
    >>> from dask_dml.chaos import Fault
    >>> fault = Fault(at_s=1.5, kind="stop", duration_s=2.0, worker="tcp://10.0.0.2:40001")
    >>> print(f"{fault.kind} from {fault.at_s} s to {fault.at_s + fault.duration_s} s")
    stop from 1.5 s to 3.5 s
    """

    at_s: float
    kind: str
    duration_s: float
    worker: str


class _PlannedFault(NamedTuple):
    at_s: float
    kind: str
    duration_s: float
    position: float  # where the victim is in the list of workers at that time, from 0 to 1


def _draw_fault(rng: random.Random, kinds: Collection[str], length_s: float) -> _PlannedFault:
    """Draw a fault that ends within ``length_s`` seconds."""
    return _PlannedFault(
        at_s=rng.uniform(0.0, 0.6) * length_s,
        kind=rng.choice(sorted(kinds)),
        duration_s=rng.uniform(0.1, 0.4) * length_s,
        position=rng.random(),
    )


class Chaos:
    """A context manager that injects random faults into the workers of a cluster.

    Parameters
    ----------
    client : distributed.Client
        Client of the cluster. The faults affect everyone who uses that cluster.
    seed : int
        The same seed gives the same faults at the same times.
    length_s : float
        Length of the schedule in seconds. All faults but a corruption have ended by then.
    kinds : collection of {"kill", "stop", "slow", "corrupt"}
        Kinds of fault to draw from. A stopped worker is frozen, and a slow worker runs only a tenth
        of the time. A corrupt worker returns wrong answers to synchronous fits until the context is
        left, which they notice only with ``FaultPolicy(audit=...)``. Only one worker is corrupt at
        a time, so that the others can outvote it.
    n_faults : int
        Number of faults in the schedule.
    corrupt_rate : float
        The probability that an answer of a corrupt worker is wrong: 1.0 for a permanent fault, and
        less for an intermittent one, which only ``FaultPolicy(audit=1.0)`` is sure to catch.

    Attributes
    ----------
    faults : list of Fault
        The faults injected so far.

    Raises
    ------
    ClusterError
        On leaving the context, if a worker could not start the process that injects a fault.

    Examples
    --------
    >>> from distributed import Client
    >>> from sklearn.datasets import make_classification
    >>> from dask_dml import Runtime
    >>> from dask_dml.chaos import Chaos
    >>> from dask_dml.linear_model import LogisticRegression
    >>> X, y = make_classification(100_000, random_state=0)  # doctest: +SKIP
    >>> client = Client(n_workers=2, threads_per_worker=1)  # doctest: +SKIP
    >>> with Chaos(client, seed=7, length_s=5.0) as chaos:  # doctest: +SKIP
    ...     while not chaos.is_over:
    ...         model = LogisticRegression(runtime=Runtime(client)).fit(X, y)
    >>> len(chaos.faults)  # doctest: +SKIP
    3
    """

    def __init__(
        self,
        client: Client,
        seed: int = 0,
        length_s: float = 10.0,
        kinds: Collection[str] = DEFAULT_KINDS,
        n_faults: int = 3,
        corrupt_rate: float = 1.0,
    ) -> None:
        if not kinds or not set(kinds) <= set(KINDS):
            raise ValueError(
                f"Chaos(kinds=...) must be some of {', '.join(KINDS)}, got {list(kinds)!r}"
            )
        if not length_s > 0:
            raise ValueError(f"Chaos(length_s=...) must be positive, got {length_s!r}")
        if not 0.0 < corrupt_rate <= 1.0:
            raise ValueError(
                f"Chaos(corrupt_rate=...) must be above 0 and at most 1, got {corrupt_rate!r}"
            )
        self._client = client
        self._corruption = Corruption(corrupt_rate, seed)
        self._corrupt_worker = ""
        rng = random.Random(seed)
        self._plan = sorted(_draw_fault(rng, kinds, length_s) for _ in range(n_faults))
        self._length_s = length_s
        self._problem = ""
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="dml-chaos", daemon=True)
        self.faults: list[Fault] = []

    def __enter__(self) -> Self:
        check_cluster_python(self._client)
        self._start_s = time.monotonic()
        self._thread.start()
        # A corrupt worker recovers when its lease expires, so keep renewing the lease.
        self._renewal = ExitStack()
        self._renewal.enter_context(
            repeating(self._renew_corruption, _RENEWAL_S, "dml-chaos-lease")
        )
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self._ended.set()
        self._thread.join()
        self._renewal.close()
        if self._corrupt_worker and is_connected(self._client):
            self._call_on(self._corrupt_worker, end_corruption)
        if self._problem and error_type is None:
            raise ClusterError(
                f"Chaos cannot inject faults, since {self._problem}: allow the workers to start "
                "subprocesses"
            )

    @property
    def is_over(self) -> bool:
        """Whether the schedule has ended."""
        return not self._thread.is_alive()

    def _run(self) -> None:
        """Inject each fault at its time, and then wait for the end of the schedule."""
        for planned in self._plan:
            is_cancelled = self._wait_until(planned.at_s)
            if is_cancelled:
                return
            self._inject(planned)
            if self._problem:
                return
        self._wait_until(self._length_s)

    def _wait_until(self, at_s: float) -> bool:
        """Wait for a time of the schedule, and return whether the context was left before it."""
        return self._ended.wait(self._start_s + at_s - time.monotonic())

    def _inject(self, planned: _PlannedFault) -> None:
        """Inject and record a fault, or set ``_problem`` if that is impossible."""
        workers = sorted(fetch_workers(self._client))
        # `position` is a random number in [0, 1), drawn before the workers were known.
        worker = workers[int(planned.position * len(workers))] if workers else ""
        if planned.kind == "corrupt":
            if self._corrupt_worker not in workers:  # Only one worker is corrupt at a time.
                self._corrupt(planned, worker)
        else:
            self._kill_or_freeze(planned, worker)

    def _kill_or_freeze(self, planned: _PlannedFault, worker: str) -> None:
        """Kill, stop or slow down ``worker``. The address is empty if there are no workers."""
        duration_s = 0.0 if planned.kind == "kill" else planned.duration_s
        if worker:
            problem = self._call_on(worker, _disturb, planned.kind, duration_s)
            if problem:
                self._problem = f"worker {worker} cannot start a child process ({problem})"
                return
        self.faults.append(Fault(planned.at_s, planned.kind, duration_s, worker))

    def _corrupt(self, planned: _PlannedFault, worker: str) -> None:
        """Make ``worker`` miscalculate. The address is empty if there are no workers."""
        self._corrupt_worker = worker
        if worker:
            self._call_on(worker, start_corruption, self._corruption, _LEASE_S)
        duration_s = self._length_s - planned.at_s
        self.faults.append(Fault(planned.at_s, planned.kind, duration_s, worker))

    def _renew_corruption(self) -> None:
        if self._corrupt_worker and is_connected(self._client):
            self._call_on(self._corrupt_worker, extend_corruption, _LEASE_S)

    def _call_on(self, worker: str, function: Callable[..., object], *arguments: object) -> object:
        """Return the result of a call on a worker, or None if it is gone or frozen."""
        # Going through `sync` gives `Client.run` a timeout.
        run = partial(self._client.run, workers=[worker], on_error="ignore")
        try:
            replies: dict[str, object] = self._client.sync(
                run, function, *arguments, callback_timeout=_INJECT_S
            )
        except TimeoutError:
            return None
        return replies.get(worker)


def _disturb(kind: str, duration_s: float) -> str:
    """Inject a fault into the current process. Returns why that is impossible, or ""."""
    command = [sys.executable, "-c", _PROGRAM, str(os.getpid()), kind, str(duration_s)]
    try:
        # We discard stderr, because the program fails if the worker has already exited.
        subprocess.Popen(command, start_new_session=True, stderr=subprocess.DEVNULL)
    except OSError as error:
        return repr(error)
    return ""


@dataclass(frozen=True, slots=True)
class Trial:
    """The outcome of running a job repeatedly under one fault schedule; see `compare`.

    Attributes
    ----------
    seed : int
        Seed of the fault schedule.
    seconds : float
        Wall time of the trial.
    n_runs : int
        Number of times that the job ran.
    is_same : bool
        Whether every result was bit-for-bit identical to the result without faults.
    faults : tuple of Fault
        The faults that were injected.

    Examples
    --------
    >>> from dask_dml.chaos import Fault, Trial
    >>> kill = Fault(at_s=1.5, kind="kill", duration_s=0.0, worker="tcp://10.0.0.2:40001")
    >>> trial = Trial(seed=0, seconds=10.9, n_runs=7, is_same=True, faults=(kill,))
    >>> trial.is_same, [fault.kind for fault in trial.faults]
    (True, ['kill'])
    """

    seed: int
    seconds: float
    n_runs: int
    is_same: bool
    faults: tuple[Fault, ...]


def compare(
    job: Callable[[Client], Any],
    client: Client,
    seeds: Iterable[int] = range(5),
    length_s: float = 10.0,
    kinds: Collection[str] = DEFAULT_KINDS,
    corrupt_rate: float = 1.0,
) -> Iterator[Trial]:
    """Check that a job gives the same result with and without faults.

    The job runs once without faults, and then repeatedly under one fault schedule per seed.

    Parameters
    ----------
    job : callable
        Called with the client. It should return arrays, such as ``model.coef_``, rather than an
        estimator, because results are compared with `dask.tokenize.tokenize`.
    client : distributed.Client
        Client of the cluster into which faults are injected.
    seeds : iterable of int
        One seed for each fault schedule.
    length_s, kinds, corrupt_rate
        See `Chaos`.

    Yields
    ------
    Trial
        The outcome for each seed.

    Examples
    --------
    >>> from distributed import Client
    >>> from sklearn.datasets import make_classification
    >>> from dask_dml import Runtime
    >>> from dask_dml.chaos import compare
    >>> from dask_dml.linear_model import LogisticRegression
    >>> def job(client):
    ...     X, y = make_classification(100_000, random_state=0)
    ...     return LogisticRegression(runtime=Runtime(client)).fit(X, y).coef_
    >>> client = Client(n_workers=2, threads_per_worker=1)  # doctest: +SKIP
    >>> [trial.is_same for trial in compare(job, client, seeds=[0], length_s=5.0)]  # doctest: +SKIP
    [True]
    """
    expected_token = tokenize(job(client))
    for seed in seeds:
        start_s = time.monotonic()
        tokens: list[str] = []
        with Chaos(client, seed, length_s, kinds, corrupt_rate=corrupt_rate) as chaos:
            while not tokens or not chaos.is_over:
                tokens.append(tokenize(job(client)))
        seconds = time.monotonic() - start_s
        is_same = set(tokens) == {expected_token}
        yield Trial(seed, seconds, n_runs=len(tokens), is_same=is_same, faults=tuple(chaos.faults))


def __dir__() -> list[str]:
    return __all__
