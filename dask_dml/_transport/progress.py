"""Carries the progress of an asynchronous fit from its peers to its driver.

Such a fit has no rounds, so its progress is counted in *sweeps* over the data. One peer notes them
in its `SweepLog`. All peers regularly send a `Heartbeat` to the `ProgressBoard`, which is a part of
the rendezvous, and the driver polls the board for a `TrainingStatus`.
"""

from __future__ import annotations

import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

from dask_dml._utils.typing import Array

# Heartbeats become rarer on a large cluster, so that the scheduler gets about 100 per second.
_MIN_HEARTBEAT_S = 0.1
_MAX_HEARTBEAT_S = 2.0
_HEARTBEAT_PER_PEER_S = 0.01
# Rates are computed over at least this time, which avoids a division by zero.
MIN_DURATION_S = 1e-9


class Sweep(NamedTuple):
    """A completed sweep over the data. In a message it becomes a plain tuple."""

    number: int  # zero-based
    objective: float
    passes: float  # passes over the full data since training began
    ended_s: float  # by the peer's clock at first; the board converts it to the time of training


class SweepLog:
    """The sweeps that this peer has seen end, and that the driver should hear of."""

    def __init__(self) -> None:
        self.sweeps: list[Sweep] = []

    def update(self, objectives: Sequence[float] | Array, passes: float) -> None:
        """Add a sweep for each new entry of ``objectives``, which covers all sweeps so far.

        Call this only if training continues. The last sweep reaches the driver with the result.
        """
        for number in range(len(self.sweeps), len(objectives)):
            # `passes` is the total so far, to which all sweeps are taken to contribute equally.
            passes_then = passes * (number + 1) / len(objectives)
            sweep = Sweep(number, float(objectives[number]), passes_then, time.perf_counter())
            self.sweeps.append(sweep)


class Heartbeat(NamedTuple):
    """What a peer has done since it started."""

    address: str
    worker: str
    sent_s: float  # by the peer's clock
    steps: float  # evaluations per block
    is_computing: bool  # whether it is evaluating a block now
    busy_s: float
    nbytes: int
    sweeps: Sequence[Sweep]  # only those that the board has not acknowledged


class TrainingStatus(NamedTuple):
    """What the driver learns about a running fit. Rates are means since training began."""

    sweeps: Sequence[Sweep]  # only those that the driver does not have yet
    busy_fractions: dict[str, float]  # for each worker, the fraction of the time spent computing
    bytes_per_s: float
    n_blocks: int  # blocks whose peer has joined
    steps: float  # the sum of `Heartbeat.steps` over the peers
    is_computing: bool  # whether any peer is evaluating a block


class ProgressBoard:
    """Collects the heartbeats of a fit's peers. Training begins when the board is created."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._started_s = now()
        self._sweeps: list[Sweep] = []
        self._next_number = 0
        self._reporter = ""  # the address of the peer whose sweeps the board follows
        self._latest: dict[str, Heartbeat] = {}
        # For each peer, what to add to its clock to get the time since training began.
        self._offsets_s: dict[str, float] = {}

    @property
    def heartbeat_s(self) -> float:
        """The interval at which peers should send heartbeats."""
        interval_s = _HEARTBEAT_PER_PEER_S * len(self._latest)
        return min(max(interval_s, _MIN_HEARTBEAT_S), _MAX_HEARTBEAT_S)

    def record(self, heartbeat: Heartbeat) -> None:
        """Store a heartbeat and the new sweeps in it."""
        elapsed_s = self._now() - self._started_s
        # A peer's first heartbeat fixes the offset between its clock and ours.
        offset_s = self._offsets_s.setdefault(heartbeat.address, elapsed_s - heartbeat.sent_s)
        self._latest[heartbeat.address] = heartbeat
        self._add_sweeps(heartbeat, offset_s)

    def _add_sweeps(self, heartbeat: Heartbeat, offset_s: float) -> None:
        """Keep the sweeps that are next in sequence, so that one that is sent again counts once.

        Their sender becomes the *reporter*. ``offset_s`` converts its clock to training time.
        """
        sweeps = [Sweep._make(fields) for fields in heartbeat.sweeps]
        has_reporter = self._reporter in self._latest  # Lost peers are removed from `_latest`.
        if sweeps and not has_reporter:
            # If the previous reporter was lost, training may have resumed from an earlier sweep.
            # The board then goes back, to wait for the sweep after the new reporter's latest.
            self._next_number = min(self._next_number, sweeps[-1].number + 1)
            self._reporter = heartbeat.address
        for sweep in sweeps:
            if sweep.number == self._next_number:
                self._next_number += 1
                self._reporter = heartbeat.address
                self._sweeps.append(sweep._replace(ended_s=sweep.ended_s + offset_s))

    def remove_worker(self, worker: str) -> None:
        """Forget the peers that ran on a worker that has left."""
        self._latest = {
            address: heartbeat
            for address, heartbeat in self._latest.items()
            if heartbeat.worker != worker
        }

    def get_status(self, first_sweep: int, n_blocks: int) -> TrainingStatus:
        """Return the status of the fit, without the first ``first_sweep`` recorded sweeps."""
        fractions_by_worker = defaultdict(list)
        bytes_per_s = 0.0
        for address, heartbeat in self._latest.items():
            elapsed_s = max(heartbeat.sent_s + self._offsets_s[address], MIN_DURATION_S)
            fractions_by_worker[heartbeat.worker].append(heartbeat.busy_s / elapsed_s)
            bytes_per_s += heartbeat.nbytes / elapsed_s
        return TrainingStatus(
            sweeps=self._sweeps[first_sweep:],
            busy_fractions={
                worker: statistics.fmean(peer_fractions)
                for worker, peer_fractions in fractions_by_worker.items()
            },
            bytes_per_s=bytes_per_s,
            n_blocks=n_blocks,
            steps=sum(heartbeat.steps for heartbeat in self._latest.values()),
            is_computing=any(heartbeat.is_computing for heartbeat in self._latest.values()),
        )
