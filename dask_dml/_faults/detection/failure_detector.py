"""The failure detector, which decides which workers are suspect, dead or about to be lost.

`FailureDetector` is a state machine that performs no I/O. The caller reports timestamped
observations and executes the actions that the methods return. With the default `FaultPolicy`:

- Once a heartbeat is overdue, after about 1 s, the scheduler sends an *inquiry* every second: it
  probes the worker directly and via three other workers, and asks the nanny about the process.
- A worker becomes *suspect* when its nanny sees that the process is stopped, when the probes fail,
  or when the phi-accrual detector reaches phi = 8, after about 2.6 s of silence. While a worker is
  importing modules, only the nanny's report counts.
- A worker is *dead* when its nanny reports that the process has exited or has been stopped for
  ``policy.confirm_s``, or when both worker and nanny are unreachable for ``policy.unreachable_s``.
- A suspect *recovers* as soon as it responds again.
- A worker is *drained* when the cloud announces that its machine will be preempted, or when its
  loss is predicted twice in a row and other workers can do its work.
- A worker that is *shared* with the tasks of others is neither drained on a prediction, nor
  declared dead while its process may exist. If it stays silent, it is *vacated* instead.
"""

from __future__ import annotations

import json
import math
import random
from collections import deque
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.special import log_ndtr

from dask_dml._faults.policy import FaultPolicy
from dask_dml._utils.worker_memory import DEFAULT_THRESHOLDS, read_threshold

# Interval between calls to `FailureDetector.tick`, in seconds.
TICK_S = 0.25
# Timeout of a probe, which is a ping sent to a worker whose heartbeat is late, in seconds.
PROBE_S = 1.0
# A worker whose heartbeat is late is checked (see `Inquire`) at most once every `_INQUIRY_S`
# seconds. Each call to `FailureDetector.tick` starts at most `_INQUIRIES_PER_TICK` such checks.
_INQUIRY_S = 1.0
_INQUIRIES_PER_TICK = 5
# Losses are predicted at most once in this many seconds.
_PREDICT_S = 0.5
# Number of other workers that are asked to ping an unresponsive worker.
_INDIRECT_PROBES = 3
# A worker is suspected of having failed if it stays silent for this many standard deviations of its
# heartbeat interval beyond the tolerated time. This corresponds to phi = 8 in `PhiAccrual`.
_DEVIATIONS = 5.612
# Workers that are predicted to fail are drained: their data is moved, and they are retired. At most
# this fraction of the workers is drained at once, though one worker is always allowed.
_DRAINED_FRACTION = 0.25

# Lower bound on the standard deviation of heartbeat intervals, in seconds.
_MINIMUM_SIGMA_S = 0.1
# Number of heartbeat intervals used to estimate their mean and variance, about 8 minutes' worth.
_WINDOW = 1000

# The inputs for predicting the loss of a worker: the fraction of its memory limit that is in use,
# and how much that fraction grows per second.
FEATURES = ("memory_share", "memory_slope")
HORIZON_S = 30.0  # how far ahead losses are predicted
# The predictor has learned with Dask's default thresholds, to which `MemoryGauge` rescales.
KILLED_FRACTION = DEFAULT_THRESHOLDS["terminate"]
# The predictor's inputs are clipped to these values.
_MAX_LEFT_S = 120.0
_MAX_SLOPE = 0.1
# Length of the window over which memory growth is measured, in seconds.
_SLOPE_S = 5.0
# If memory usage drops by this fraction of the limit, the measurement of its growth is restarted.
_RELEASED_FRACTION = 0.05

Array = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Inquire:
    """Ping a worker directly and via other workers, and ask its nanny about the process.

    The caller passes the outcomes to `FailureDetector.record_probe` and `record_process`.
    """

    worker: str
    through: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StateChange:
    """A change in a worker's assessed health, with the evidence that led to it."""

    worker: str
    evidence: str


class Suspect(StateChange):
    """Stop assigning tasks to the worker, and duplicate its running tasks on other workers."""


class Recover(StateChange):
    """Resume assigning tasks to the worker, which is no longer suspect."""


class Evict(StateChange):
    """Remove the dead worker from the cluster. The detector has already stopped tracking it."""


class Vacate(StateChange):
    """Move our own work away from the worker, which stays in the cluster as a suspect."""


@dataclass(frozen=True, slots=True)
class Drain(StateChange):
    """Copy the worker's data to other workers and retire it, within `left_s` seconds."""

    left_s: float


Action = Inquire | Suspect | Recover | Evict | Vacate | Drain


@dataclass(slots=True, eq=False)
class _WorkerHealth:
    """The failure detector's record of one worker. All times are read from a `PauseAwareClock`."""

    address: str
    heartbeats: PhiAccrual
    last_sign_s: float  # time at which the worker last sent a heartbeat or answered a direct ping
    n_signs: int = 0  # The first comes with joining, before the worker has finished its imports.
    overdue_at_s: float = math.inf  # time at which the next heartbeat becomes overdue
    inquired_at_s: float = -math.inf  # time of the last `Inquire` action for this worker
    # How many pings have failed since the worker was last heard from. The first field counts pings
    # sent by the scheduler, and the second counts pings relayed through other workers.
    n_failed_direct: int = 0
    n_failed_indirect: int = 0
    n_relays: int = 0  # how many other workers the last `Inquire` asked to ping this worker
    # The process state that the nanny last reported in reply to `Inquire`. It is empty if the nanny
    # has not replied since the worker's last sign of life.
    process: str = ""
    nanny_reply_s: float = -math.inf  # time of the nanny's last reply
    telemetry: tuple[float, ...] | None = None
    n_alarms: int = 0  # number of consecutive predictions that the worker will be lost
    is_draining: bool = False
    is_suspect: bool = False
    suspected_s: float = math.inf
    # This is decided when it becomes suspect, since a task that is cancelled later keeps running.
    is_shared: bool = False
    vacated_s: float = -math.inf


class FailureDetector:
    """Assesses the health of a cluster's workers, following the rules in the module docstring.

    Methods return the actions to execute, in order. Times are in seconds on a monotonic clock.
    Reports about unknown workers are ignored. ``is_starting`` returns whether a worker is still
    importing modules, ``is_replaceable`` whether a set of other workers may do all of its work,
    and ``is_shared`` whether it has tasks that are not ours.
    """

    def __init__(
        self,
        policy: FaultPolicy,
        interval_s: float = 0.5,
        seed: int = 0,
        is_starting: Callable[[str], bool] = lambda worker: False,
        is_replaceable: Callable[[str, Set[str]], bool] = lambda worker, others: bool(others),
        is_shared: Callable[[str], bool] = lambda worker: False,
    ) -> None:
        self._is_starting = is_starting
        self._is_replaceable = is_replaceable
        self._is_shared = is_shared
        self._random = random.Random(seed)  # selects the workers for indirect probes
        self._clock = PauseAwareClock(TICK_S)
        self._workers: dict[str, _WorkerHealth] = {}
        self._last_prediction_s = -math.inf
        # The last time at which all workers were silent at once, which suggests that the scheduler
        # had lost its own network connection. When deciding whether a worker has been unreachable
        # for too long, we only count its silence after this time.
        self._all_silent_at_s = -math.inf
        self.adapt(policy, interval_s)

    def adapt(self, policy: FaultPolicy, interval_s: float) -> None:
        """Update the thresholds and the expected heartbeat interval."""
        self.policy = policy
        self._interval_s = interval_s
        for health in self._workers.values():
            health.heartbeats.interval_s = interval_s
            health.heartbeats.pause_s = policy.pause_s

    @property
    def suspects(self) -> frozenset[str]:
        """The workers that are suspected of having failed, but are not yet declared dead."""
        return frozenset(health.address for health in self._workers.values() if health.is_suspect)

    @property
    def draining(self) -> frozenset[str]:
        """The workers whose data is being moved elsewhere because they are about to be lost."""
        return frozenset(health.address for health in self._workers.values() if health.is_draining)

    # -- reports --------------------------------------------------------------------------------

    def add_worker(self, worker: str, now_s: float) -> None:
        """Start tracking a worker that was just seen alive. A known worker's record is reset."""
        heartbeats = PhiAccrual(self.policy.pause_s, self._interval_s)
        health = _WorkerHealth(worker, heartbeats, self._clock.time_s(now_s))
        self._workers[worker] = health
        self._expect_heartbeat(health, health.last_sign_s)

    def remove_worker(self, worker: str) -> None:
        """Forget a worker that left the cluster, for whatever reason."""
        self._workers.pop(worker, None)

    def record_heartbeat(
        self, worker: str, now_s: float, telemetry: tuple[float, ...] | None = None
    ) -> list[Action]:
        """Record a heartbeat. ``telemetry`` is the worker's memory usage from `MemoryGauge`."""
        health = self._workers.get(worker)
        if health is None:
            return []
        time_s = self._clock.time_s(now_s)
        health.telemetry = telemetry
        self._expect_heartbeat(health, time_s)
        return self._record_alive(health, time_s)

    def record_probe(
        self, worker: str, through: str | None, is_answered: bool, now_s: float
    ) -> list[Action]:
        """Record whether a worker answered a ping.

        ``through`` is the worker that relayed the ping, or None if the scheduler sent it directly.
        """
        health = self._workers.get(worker)
        if health is None:
            return []
        time_s = self._clock.time_s(now_s)
        if is_answered and through is None:
            return self._record_alive(health, time_s)
        if is_answered:  # An answer through another worker is not enough to clear a suspect.
            health.n_failed_indirect = 0
        else:
            self._count_failed_probe(health, time_s, is_direct=through is None)
        return self._check_silence(health, time_s)

    def _count_failed_probe(self, health: _WorkerHealth, time_s: float, is_direct: bool) -> None:
        # A failure means nothing if the worker has responded since the probe was sent, or if the
        # scheduler was blocked in the meantime and may have left the reply unread.
        watched_since_s = max(health.last_sign_s, self._clock.resumed_s)
        if time_s < watched_since_s + PROBE_S:
            return
        if is_direct:
            health.n_failed_direct += 1
        else:
            health.n_failed_indirect += 1

    def record_process(self, worker: str, state: str, now_s: float) -> list[Action]:
        """Record the process state reported by the nanny.

        It is "unknown" if the nanny did not reply, and empty if it cannot be asked.
        """
        health = self._workers.get(worker)
        if health is None:
            return []
        health.process = state
        if state == "gone":
            return self._evict(health, "its nanny reports that the process is gone")
        if state not in ("", "unknown"):
            health.nanny_reply_s = self._clock.time_s(now_s)
        return []

    def record_stop(self, worker: str, stopped_s: float, now_s: float) -> list[Action]:
        """Record a nanny's report that the process has been stopped for ``stopped_s`` seconds."""
        health = self._workers.get(worker)
        if health is None:
            return []
        time_s = self._clock.time_s(now_s)
        health.nanny_reply_s = time_s
        evidence = f"its nanny sees the process stopped for {stopped_s:.1f} s"
        suspicion = self._suspect(health, time_s, evidence)
        if stopped_s < self.policy.confirm_s:
            return suspicion
        if health.is_shared:
            return suspicion + self._vacate(health, time_s, evidence)
        return self._evict(health, evidence)

    def record_notice(self, worker: str, left_s: float, source: str) -> list[Action]:
        """Record a cloud's notice that the worker will be preempted in ``left_s`` seconds."""
        health = self._workers.get(worker)
        if health is None or health.is_draining:
            return []
        health.is_draining = True
        return [Drain(worker, f"preemption notice from {source}, {left_s:.0f} s", left_s)]

    def tick(self, now_s: float) -> list[Action]:
        """Reassess all workers. Call this every `TICK_S`, after recording new observations."""
        time_s = self._clock.tick(now_s)
        if self._are_all_silent(time_s):
            self._all_silent_at_s = time_s
        actions = self._check_late_workers(time_s)
        if time_s >= self._last_prediction_s + max(_PREDICT_S, self._interval_s):
            actions += self._drain_predicted()
            self._last_prediction_s = time_s
        return actions

    def _are_all_silent(self, time_s: float) -> bool:
        """Whether nobody was heard for the time of a heartbeat, a tolerated pause and a probe."""
        signs_s = [health.last_sign_s for health in self._workers.values()]
        cutoff_s = time_s - self._interval_s - self.policy.pause_s - PROBE_S
        return max(signs_s, default=-math.inf) < cutoff_s

    def _check_late_workers(self, time_s: float) -> list[Action]:
        """Inquire about, suspect or evict the workers whose heartbeats are overdue."""
        late = [health for health in self._workers.values() if health.overdue_at_s <= time_s]
        # Only a few inquiries start per tick, so the late workers take turns.
        late.sort(key=lambda health: health.inquired_at_s)
        longest_waiting = late[:_INQUIRIES_PER_TICK]
        to_inquire = [
            health for health in longest_waiting if time_s >= health.inquired_at_s + _INQUIRY_S
        ]
        actions = [self._inquire(health, time_s) for health in to_inquire]
        for health in late:
            if new_suspicion := self._check_silence(health, time_s):
                actions += new_suspicion
            else:
                actions += self._check_unreachable(health, time_s)
        return actions

    # -- verdicts -------------------------------------------------------------------------------

    def _expect_heartbeat(self, health: _WorkerHealth, time_s: float) -> None:
        """Record a heartbeat, and compute when the next one becomes overdue."""
        heartbeats = health.heartbeats
        heartbeats.record_heartbeat(time_s)
        jitter_s = _DEVIATIONS * heartbeats.sigma_s
        # We allow for the usual jitter, up to the tolerated pause.
        margin_s = max(min(jitter_s, heartbeats.pause_s), 0.0)
        # The time until a heartbeat counts as overdue is capped. Otherwise a worker with a history
        # of irregular heartbeats could be silent for a long time before we check on it.
        limit_s = max(self.policy.confirm_s, 2 * self._interval_s)
        health.overdue_at_s = time_s + min(heartbeats.mean_s + margin_s, limit_s)

    def _record_alive(self, health: _WorkerHealth, time_s: float) -> list[Action]:
        """Record a sign of life from the worker, which clears any suspicion."""
        health.last_sign_s = time_s
        health.n_signs += 1
        health.n_failed_direct = 0
        health.n_failed_indirect = 0
        health.process = ""
        if not health.is_suspect:
            return []
        health.is_suspect = False
        # A heartbeat bears the time of its arrival, which may lie just before the suspicion.
        suspect_s = max(time_s - health.suspected_s, 0.0)
        evidence = f"responded again after being suspect for {suspect_s:.1f} s"
        return [Recover(health.address, evidence)]

    def _check_silence(self, health: _WorkerHealth, time_s: float) -> list[Action]:
        """Mark the worker as suspect if its probes have failed or it has been silent too long."""
        silence_s = time_s - health.last_sign_s
        if self._may_be_busy_starting(health, silence_s):
            return []

        tolerated_s = health.heartbeats.silence_s(_DEVIATIONS)
        have_all_routes_failed = (
            health.n_failed_direct >= 1 and health.n_failed_indirect >= health.n_relays
        )
        if health.n_failed_direct >= 2 or have_all_routes_failed:
            evidence = (
                f"{health.n_failed_direct} direct probes failed, and "
                f"{health.n_failed_indirect} through other workers"
            )
        elif silence_s >= tolerated_s:
            evidence = f"phi {health.heartbeats.phi(silence_s):.1f}"
        else:
            return []
        evidence += f", silent for {silence_s:.1f} s"
        if health.process:
            evidence += f", process {health.process}"
        return self._suspect(health, time_s, evidence)

    def _may_be_busy_starting(self, health: _WorkerHealth, silence_s: float) -> bool:
        """Whether importing modules, which takes seconds, may explain a silence."""
        if not self._is_starting(health.address):
            return False
        is_brief = silence_s < self.policy.unreachable_s
        # Dask closes a nanny whose new worker is slow to start, and then it no longer replies.
        is_nanny_closing = health.n_signs <= 1 and health.process == "unknown"
        if not health.process or is_nanny_closing:
            return is_brief
        is_busy = health.process in ("running", "swapping")
        # The task of someone else may keep it busy for hours.
        return is_busy and (is_brief or not self._is_shared(health.address))

    def _suspect(self, health: _WorkerHealth, time_s: float, evidence: str) -> list[Action]:
        if health.is_suspect:
            return []
        health.is_suspect = True
        health.suspected_s = time_s
        health.is_shared = self._is_shared(health.address)
        return [Suspect(health.address, evidence)]

    def _check_unreachable(self, health: _WorkerHealth, time_s: float) -> list[Action]:
        """Evict a suspect if both it and its nanny have been unreachable for too long."""
        # Silence counts only since all workers were last silent at once, because that suggests that
        # the scheduler itself was cut off.
        silence_s = time_s - max(health.last_sign_s, self._all_silent_at_s)
        if not (health.is_suspect and silence_s >= self.policy.unreachable_s):
            return []
        if health.is_shared:
            return self._vacate(health, time_s, f"it has been silent for {silence_s:.1f} s")
        unreached_s = min(silence_s, time_s - health.nanny_reply_s)
        if unreached_s < self.policy.unreachable_s:
            return []
        evidence = f"neither it nor a nanny could be reached for {unreached_s:.1f} s"
        return self._evict(health, evidence)

    def _evict(self, health: _WorkerHealth, evidence: str) -> list[Action]:
        del self._workers[health.address]
        return [Evict(health.address, evidence)]

    def _vacate(self, health: _WorkerHealth, time_s: float, evidence: str) -> list[Action]:
        """Vacate a worker from time to time, since Dask gives it tasks again between our calls."""
        if time_s < health.vacated_s + self.policy.unreachable_s:
            return []
        health.vacated_s = time_s
        return [Vacate(health.address, f"{evidence}, but it has tasks of others")]

    def _inquire(self, health: _WorkerHealth, time_s: float) -> Action:
        """Have a late worker pinged, also by a few relays: other workers that are not suspect."""
        relays = [
            other.address
            for other in self._workers.values()
            if other is not health and not other.is_suspect
        ]
        if len(relays) > _INDIRECT_PROBES:
            relays = self._random.sample(relays, _INDIRECT_PROBES)
        health.n_relays = len(relays)
        health.inquired_at_s = time_s
        return Inquire(health.address, tuple(relays))

    # -- predictions ----------------------------------------------------------------------------

    def _drain_predicted(self) -> list[Action]:
        """Return a `Drain` action for workers that were predicted to fail twice in a row.

        Only a few workers are drained at a time, and only if healthy ones can replace them.
        """
        workers = self._workers.values()
        healthy = [health for health in workers if not (health.is_suspect or health.is_draining)]
        loss_probabilities = self._predict_losses(healthy)
        if not loss_probabilities:
            return []
        max_draining = max(1, int(_DRAINED_FRACTION * len(workers)))
        n_allowed = max_draining - len(self.draining)
        staying = {health.address for health in healthy}
        worst_first = sorted(
            loss_probabilities, key=lambda health: loss_probabilities[health], reverse=True
        )
        actions: list[Action] = []
        for health in worst_first:
            if len(actions) >= n_allowed:
                break
            is_replaceable = self._is_replaceable(health.address, staying - {health.address})
            if not is_replaceable or self._is_shared(health.address):
                continue
            staying.remove(health.address)
            health.is_draining = True
            evidence = (
                f"probability of loss within {HORIZON_S:.0f} s: {loss_probabilities[health]:.3f}"
            )
            actions.append(Drain(health.address, evidence, HORIZON_S))
        return actions

    def _predict_losses(self, workers: Sequence[_WorkerHealth]) -> dict[_WorkerHealth, float]:
        """Return the workers at risk of being lost, each with its predicted probability.

        A worker is at risk once two predictions in a row are high. Only workers with a heartbeat
        since the last prediction are assessed.
        """
        predictor = self.policy.predictor
        assessed = [
            health
            for health in workers
            if health.telemetry is not None and health.heartbeats.last_s > self._last_prediction_s
        ]
        if predictor is None or not assessed:
            return {}
        probabilities = predictor.probabilities(np.array([health.telemetry for health in assessed]))
        at_risk = {}
        for health, probability in zip(assessed, probabilities.tolist(), strict=True):
            is_high = probability >= self.policy.loss_probability
            health.n_alarms = health.n_alarms + 1 if is_high else 0
            if health.n_alarms >= 2:
                at_risk[health] = probability
        return at_risk


class PhiAccrual:
    """The phi-accrual failure detector for the heartbeats of one worker.

    Phi is -log10 of the probability that the next heartbeat arrives even later than now. With
    normally distributed intervals, a threshold of phi = 8 gives one false alarm in 1e8 heartbeats.

    The mean and variance of the intervals are exponentially weighted averages, initialized from the
    nominal interval. Very short intervals are ignored, since they come from heartbeats that arrived
    in a burst. Very long intervals are clipped, so that one long pause cannot inflate the estimates
    enough to hide the next pause.

    References
    ----------
    Hayashibara, Défago, Yared & Katayama 2004, "The phi accrual failure detector".
    """

    def __init__(self, pause_s: float, interval_s: float) -> None:
        self.pause_s = pause_s  # seconds of silence that are tolerated beyond the mean interval
        # The nominal time between heartbeats. The estimated mean is never lower than this.
        self.interval_s = interval_s
        self.last_s = -math.inf  # time of the last heartbeat
        # The statistics of the intervals start from a guess, which counts as one observation.
        self._mean_s = interval_s
        self._variance = (interval_s / 4) ** 2
        self._count = 1

    def record_heartbeat(self, now_s: float) -> None:
        """Update the estimates with a heartbeat."""
        observed_s = now_s - self.last_s
        self.last_s = max(now_s, self.last_s)
        is_first = observed_s == math.inf
        is_in_burst = observed_s < 0.1 * self.interval_s
        if is_first or is_in_burst:
            return
        # The deviation is clipped, so that one long pause cannot hide the next.
        deviation_s = min(observed_s - self._mean_s, self.interval_s + self.pause_s)
        # These are Welford's updates, which become exponential averages once the count is capped.
        self._count = min(self._count + 1, _WINDOW)
        weight = 1.0 / self._count
        self._mean_s += weight * deviation_s
        self._variance = (1.0 - weight) * (self._variance + weight * deviation_s * deviation_s)

    @property
    def mean_s(self) -> float:
        """The expected interval between heartbeats, in seconds."""
        return max(self._mean_s, self.interval_s)

    @property
    def sigma_s(self) -> float:
        """Standard deviation of the intervals."""
        return max(math.sqrt(self._variance), _MINIMUM_SIGMA_S)

    def phi(self, silence_s: float) -> float:
        """Compute phi, which grows from 0 with the time ``silence_s`` since the last heartbeat."""
        deviations = (silence_s - self.mean_s - self.pause_s) / self.sigma_s
        return max(float(-log_ndtr(-deviations)) / math.log(10.0), 0.0)

    def silence_s(self, deviations: float) -> float:
        """Return how long a worker may be silent, with a margin of ``deviations`` times sigma."""
        return self.mean_s + self.pause_s + deviations * self.sigma_s


class PauseAwareClock:
    """A clock that stops while the scheduler itself is stalled.

    If the scheduler's event loop is blocked or its machine is suspended, heartbeats and replies go
    unread, and the workers must not be blamed for the silence. `tick` should be called every
    ``tick_s`` seconds. If a call is more than ``slack_s`` late, the excess time is not counted.
    """

    def __init__(self, tick_s: float, slack_s: float = 0.5) -> None:
        self._max_tick_gap_s = tick_s + slack_s
        self._total_stall_s = 0.0
        self._tick_deadline_s = math.inf
        self.resumed_s = -math.inf  # this clock's reading when the scheduler's last stall ended

    def time_s(self, now_s: float) -> float:
        """Return ``now_s`` minus the total time for which the scheduler has been stalled.

        The scheduler counts as stalled from the deadline of a tick until that tick comes.
        """
        if now_s > self._tick_deadline_s:
            self._total_stall_s += now_s - self._tick_deadline_s
            self._tick_deadline_s = now_s  # The next call must not count this time again.
            self.resumed_s = now_s - self._total_stall_s
        return now_s - self._total_stall_s

    def tick(self, now_s: float) -> float:
        """Record that the scheduler is still running at ``now_s``, and return `time_s` for it."""
        time_s = self.time_s(now_s)
        self._tick_deadline_s = now_s + self._max_tick_gap_s
        return time_s


class _MemoryReading(NamedTuple):
    time_s: float
    fraction: float


class MemoryGauge:
    """Tracks how full one worker's memory is and how fast it is filling, from its heartbeats."""

    def __init__(self) -> None:
        self._readings: deque[_MemoryReading] = deque()
        self._scale = KILLED_FRACTION / read_threshold("terminate")

    def read(self, time_s: float, memory: float, memory_limit: int) -> tuple[float, float]:
        """Record the memory usage in bytes, and return the fraction in use and its slope.

        The slope is the growth per second. Both values are 0 if the worker has no memory limit.
        """
        fraction = self._scale * memory / memory_limit if memory_limit else 0.0
        readings = self._readings
        # After a large drop, the older readings would hide how fast the usage is growing again.
        if readings and fraction < readings[-1].fraction - _RELEASED_FRACTION:
            readings.clear()
        readings.append(_MemoryReading(time_s, fraction))
        while time_s - readings[0].time_s > _SLOPE_S:
            readings.popleft()
        oldest = readings[0]
        elapsed_s = time_s - oldest.time_s
        slope = (fraction - oldest.fraction) / elapsed_s if elapsed_s > 0.0 else 0.0
        return fraction, slope


def time_left_s(X: Array) -> Array:
    """Extrapolate the seconds until each worker is killed for its memory usage, capped at 120.

    Each row of X holds the `FEATURES` of one worker.
    """
    fraction, slope = X.T
    headroom = np.maximum(KILLED_FRACTION - fraction, 0.0)
    # A fraction of 0 means that the worker has no memory limit.
    fills_up = (slope * _MAX_LEFT_S > headroom) & (fraction > 0.0)
    seconds = np.full(len(X), _MAX_LEFT_S)
    seconds[fills_up] = headroom[fills_up] / slope[fills_up]
    return seconds


def expand(X: Array) -> Array:
    """Turn memory usage and its growth rate into the features of `MemoryPredictor`."""
    fraction, slope = np.clip(X, [0.0, -_MAX_SLOPE], [1.0, _MAX_SLOPE]).T
    beyond_pause = np.maximum(fraction - DEFAULT_THRESHOLDS["pause"], 0.0)
    growing_high = np.maximum(slope, 0.0) * fraction**2
    return np.column_stack([fraction, slope, np.log1p(time_left_s(X)), beyond_pause, growing_high])


@dataclass(frozen=True)
class MemoryPredictor:
    """A logistic regression that predicts the loss of a worker within `HORIZON_S` seconds."""

    coefficients: Sequence[float]  # one per column returned by `expand`
    intercept: float

    def probabilities(self, X: Array) -> Array:
        """Predict each worker's probability of being lost. Each row of X holds its `FEATURES`."""
        scores = expand(X) @ np.array(self.coefficients) + self.intercept
        probabilities: Array = 0.5 * (1.0 + np.tanh(0.5 * scores))  # the logistic function
        return probabilities


@cache
def packaged_predictor() -> MemoryPredictor:
    """Load the pretrained predictor that ships with the package."""
    path = files("dask_dml._faults.detection").joinpath("predictor.json")
    weights = json.loads(path.read_text(encoding="utf-8"))["weights"]
    return MemoryPredictor(**weights)
