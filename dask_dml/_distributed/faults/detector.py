"""Decides which workers are suspect, which are dead, and which are about to be lost.

`Membership` is a state machine without input or output of its own. Its caller reports what happened
and when, and carries out the actions that the methods return. With the default `FaultPolicy`:

- When a heartbeat is late, after about 1 s, the scheduler *inquires* once a second: it probes the
  worker directly and through three others, and asks the worker's nanny about the process.
- The worker is *suspect* when its nanny sees the process stopped, when the probes fail, or when its
  silence reaches phi 8 of the phi-accrual detector, after about 2.6 s. If it imports or compiles,
  only the nanny's word counts.
- It is *dead* when its nanny says that the process is gone, or has been stopped for
  ``policy.confirm_s``; or when neither of them could be reached for ``policy.unreachable_s``.
- A suspect *recovers* when it is heard again.
- The worker is *drained* when the cloud announced that it will take the machine away, or when its
  loss was predicted twice in a row.
"""

from __future__ import annotations

import json
import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from importlib.resources import files

import numpy as np
from numpy.typing import NDArray
from scipy.special import log_ndtr

from dask_dml._distributed.faults.policy import FaultPolicy

# Seconds between two calls of `Membership.tick`.
TICK_S = 0.25
# Seconds that a worker has to answer a probe.
PROBE_S = 1.0
# Seconds between two inquiries about a worker, and inquiries per tick about all workers.
_INQUIRY_S = 1.0
_INQUIRIES_PER_TICK = 5
_PREDICT_S = 0.5
# Other workers that probe a silent one.
_INDIRECT_PROBES = 3
# A silence this many standard deviations beyond the acceptable one makes a worker suspect: phi 8.
_DEVIATIONS = 5.612
# Predictions drain at most this share of the workers at a time, or one if there are few.
_DRAINED_SHARE = 0.25

# The standard deviation of heartbeat intervals counts as at least this, in seconds.
_MINIMUM_SIGMA_S = 0.1
# Number of intervals from which mean and variance are estimated: 8 minutes of heartbeats.
_WINDOW = 1000

# Telemetry of a worker: the share of its memory limit that is in use, and its growth per second.
FEATURES = ("memory_share", "memory_slope")
HORIZON_S = 30.0
KILLED_SHARE = 0.95  # distributed.worker.memory.terminate
_PAUSED_SHARE = 0.80  # distributed.worker.memory.pause
_LONGEST_LEFT_S = 120.0
_FASTEST_SLOPE = 0.1
# Seconds over which the growth of memory is measured.
_SLOPE_S = 5.0
# A fall of the memory by this share begins a new measurement of its growth.
_RELEASED_SHARE = 0.05

Array = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Inquire:
    """Ping a worker directly and through other workers, and ask its nanny about the process.

    The caller reports to `Membership.record_probe` and `Membership.record_process`.
    """

    worker: str
    through: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Verdict:
    """A new judgement of a worker, with the observations that led to it."""

    worker: str
    evidence: str


class Suspect(Verdict):
    """Give the worker no more tasks, and let others do its work as well."""


class Recover(Verdict):
    """Give tasks to the worker again: it is no longer suspect."""


class Evict(Verdict):
    """Remove the dead worker from the cluster. It is no longer a member."""


@dataclass(frozen=True, slots=True)
class Drain(Verdict):
    """Copy the worker's data away and retire it, within `left_s` seconds."""

    left_s: float


Action = Inquire | Suspect | Recover | Evict | Drain


@dataclass(slots=True, eq=False)
class _Member:
    """One worker. Its times leave out the pauses of the scheduler itself (see `LocalPause`)."""

    address: str
    detector: PhiAccrual
    last_sign_s: float  # time of the last heartbeat or answer to a direct probe
    late_s: float = math.inf  # time from which the next heartbeat is late
    asked_s: float = -math.inf  # time of the last inquiry
    # Direct probes, and probes through other workers, that failed since the last sign.
    n_failed: int = 0
    n_failed_through: int = 0
    n_through: int = 0  # workers that were asked to probe this one in the last inquiry
    # State of the process in the nanny's last answer to `Inquire`; empty if there was no answer
    # since the last sign.
    process: str = ""
    seen_s: float = -math.inf  # time of the last answer of the nanny
    telemetry: tuple[float, ...] | None = None
    n_predicted: int = 0  # number of predictions in a row that the worker will be lost
    is_draining: bool = False
    is_suspect: bool = False
    suspected_s: float = math.inf


class Membership:
    """Judges the workers of a cluster by the rules in this module's docstring.

    Methods return the actions to carry out, in order. Times are seconds of one clock that never
    goes back. Reports about workers that are not members are ignored. `is_starting` tells whether a
    worker imports and compiles.
    """

    def __init__(
        self,
        policy: FaultPolicy,
        interval_s: float = 0.5,
        seed: int = 0,
        is_starting: Callable[[str], bool] = lambda worker: False,
    ) -> None:
        self._is_starting = is_starting
        self._random = random.Random(seed)  # chooses the workers that probe others
        self._clock = LocalPause(TICK_S)
        self._members: dict[str, _Member] = {}
        self._predicted_s = -math.inf
        # The last tick at which no worker had been heard: the scheduler may have been cut off.
        self._cut_off_s = -math.inf
        self.adapt(policy, interval_s)

    def adapt(self, policy: FaultPolicy, interval_s: float) -> None:
        """Change the thresholds and the interval of the heartbeats."""
        self.policy = policy
        self._interval_s = interval_s
        for member in self._members.values():
            member.detector.interval_s = interval_s
            member.detector.pause_s = policy.pause_s

    @property
    def suspects(self) -> frozenset[str]:
        """The workers that are suspect."""
        return frozenset(m.address for m in self._members.values() if m.is_suspect)

    @property
    def draining(self) -> frozenset[str]:
        """The workers that are being drained."""
        return frozenset(m.address for m in self._members.values() if m.is_draining)

    # -- reports --------------------------------------------------------------------------------

    def add_worker(self, worker: str, now_s: float) -> None:
        """Begin to judge a worker that was heard now; one that is known already begins anew."""
        detector = PhiAccrual(self.policy.pause_s, self._interval_s)
        member = _Member(worker, detector, self._clock.time_s(now_s))
        self._members[worker] = member
        self._expect_heartbeat(member, member.last_sign_s)

    def remove_worker(self, worker: str) -> None:
        """Forget a worker that left the cluster, for whatever reason."""
        self._members.pop(worker, None)

    def record_heartbeat(
        self, worker: str, now_s: float, telemetry: tuple[float, ...] | None = None
    ) -> list[Action]:
        """Take a heartbeat with the telemetry for the predictor."""
        member = self._members.get(worker)
        if member is None:
            return []
        time_s = self._clock.time_s(now_s)
        member.telemetry = telemetry
        self._expect_heartbeat(member, time_s)
        return self._record_sign(member, time_s)

    def record_probe(
        self, worker: str, through: str | None, is_answered: bool, now_s: float
    ) -> list[Action]:
        """Take the result of a probe: a direct one if `through` is None, else by that worker."""
        member = self._members.get(worker)
        if member is None:
            return []
        time_s = self._clock.time_s(now_s)
        if is_answered and through is None:
            return self._record_sign(member, time_s)
        if is_answered:
            member.n_failed_through = 0
        # A failure means nothing if the worker was heard since the probe was sent, or if the answer
        # may have waited unread while the scheduler was blocked.
        elif time_s >= max(member.last_sign_s, self._clock.resumed_s) + PROBE_S:
            member.n_failed += through is None
            member.n_failed_through += through is not None
        return self._check_silence(member, time_s)

    def record_process(self, worker: str, state: str, now_s: float) -> list[Action]:
        """Take a nanny's answer: the state of the process, or "unknown" if there is no answer."""
        member = self._members.get(worker)
        if member is None:
            return []
        member.process = state
        if state == "gone":
            return self._evict(member, "its nanny says that the process is gone")
        if state != "unknown":
            member.seen_s = self._clock.time_s(now_s)
        return []

    def record_stop(self, worker: str, stopped_s: float, now_s: float) -> list[Action]:
        """Take a nanny's report that the process has been stopped for some seconds."""
        member = self._members.get(worker)
        if member is None:
            return []
        time_s = member.seen_s = self._clock.time_s(now_s)
        evidence = f"its nanny sees the process stopped for {stopped_s:.1f} s"
        if stopped_s >= self.policy.confirm_s:
            return self._evict(member, evidence)
        return self._suspect(member, time_s, evidence)

    def record_notice(self, worker: str, left_s: float, source: str) -> list[Action]:
        """Take a cloud's notice that the worker's machine goes in `left_s` seconds."""
        member = self._members.get(worker)
        if member is None or member.is_draining:
            return []
        member.is_draining = True
        return [Drain(worker, f"preemption notice of {source}, {left_s:.0f} s", left_s)]

    def tick(self, now_s: float) -> list[Action]:
        """Judge the workers; call this every `TICK_S`, after reporting what has arrived."""
        time_s = self._clock.tick(now_s)
        heard_s = max((m.last_sign_s for m in self._members.values()), default=-math.inf)
        if heard_s < time_s - self._interval_s - self.policy.pause_s - PROBE_S:
            self._cut_off_s = time_s
        late = [member for member in self._members.values() if member.late_s <= time_s]
        late.sort(key=lambda member: member.asked_s)
        actions: list[Action] = [
            self._inquire(member, time_s)
            for member in late[:_INQUIRIES_PER_TICK]
            if time_s >= member.asked_s + _INQUIRY_S
        ]
        for member in late:
            actions += self._check_silence(member, time_s) or self._check_reach(member, time_s)
        if time_s >= self._predicted_s + max(_PREDICT_S, self._interval_s):
            actions += self._drain_predicted()
            self._predicted_s = time_s
        return actions

    # -- verdicts -------------------------------------------------------------------------------

    def _expect_heartbeat(self, member: _Member, time_s: float) -> None:
        """Record a heartbeat, and compute from when on the next one is late."""
        detector = member.detector
        detector.record_heartbeat(time_s)
        margin_s = max(min(_DEVIATIONS * detector.sigma_s, detector.pause_s), 0.0)
        # Heartbeats that were always irregular must not put off the inquiry for long.
        limit_s = max(self.policy.confirm_s, 2 * self._interval_s)
        member.late_s = time_s + min(detector.mean_s + margin_s, limit_s)

    def _record_sign(self, member: _Member, time_s: float) -> list[Action]:
        """Record that the worker was heard, which clears a suspect."""
        member.last_sign_s = time_s
        member.n_failed = member.n_failed_through = 0
        member.process = ""
        if not member.is_suspect:
            return []
        member.is_suspect = False
        evidence = f"heard again, suspect for {time_s - member.suspected_s:.1f} s"
        return [Recover(member.address, evidence)]

    def _check_silence(self, member: _Member, time_s: float) -> list[Action]:
        """Suspect the worker if its silence is long enough."""
        silence_s = time_s - member.last_sign_s
        # A worker that starts may be silent for seconds, while its nanny sees the process run. If
        # there is no nanny, it has as long as one that cannot be reached.
        if self._is_starting(member.address) and (
            member.process in ("running", "swapping")
            or (not member.process and silence_s < self.policy.unreachable_s)
        ):
            return []
        n_failed, n_through = member.n_failed, member.n_failed_through
        if n_failed >= 2 or (n_failed and n_through >= member.n_through):
            evidence = f"{n_failed} direct probes failed, and {n_through} through other workers"
        elif silence_s >= member.detector.silence_s(_DEVIATIONS):
            evidence = f"phi {member.detector.phi(silence_s):.1f}"
        else:
            return []
        evidence += f", silent for {silence_s:.1f} s"
        if member.process:
            evidence += f", process {member.process}"
        return self._suspect(member, time_s, evidence)

    def _suspect(self, member: _Member, time_s: float, evidence: str) -> list[Action]:
        if member.is_suspect:
            return []
        member.is_suspect = True
        member.suspected_s = time_s
        return [Suspect(member.address, evidence)]

    def _check_reach(self, member: _Member, time_s: float) -> list[Action]:
        """Evict a suspect if neither it nor its nanny could be reached for long enough."""
        unreached_s = time_s - max(member.last_sign_s, member.seen_s, self._cut_off_s)
        if not (member.is_suspect and unreached_s >= self.policy.unreachable_s):
            return []
        evidence = f"neither it nor a nanny could be reached for {unreached_s:.1f} s"
        return self._evict(member, evidence)

    def _evict(self, member: _Member, evidence: str) -> list[Action]:
        del self._members[member.address]
        return [Evict(member.address, evidence)]

    def _inquire(self, member: _Member, time_s: float) -> Action:
        others = [m.address for m in self._members.values() if m is not member and not m.is_suspect]
        if len(others) > _INDIRECT_PROBES:
            others = self._random.sample(others, _INDIRECT_PROBES)
        member.n_through = len(others)
        member.asked_s = time_s
        return Inquire(member.address, tuple(others))

    # -- predictions ----------------------------------------------------------------------------

    def _drain_predicted(self) -> list[Action]:
        """Drain workers whose loss was predicted twice in a row, some at a time, but not all."""
        predictor = self.policy.predictor
        members = self._members.values()
        well = [member for member in members if not (member.is_suspect or member.is_draining)]
        judged = [
            member
            for member in well
            if member.telemetry is not None and member.detector.last_s > self._predicted_s
        ]
        if predictor is None or not judged:
            return []
        probabilities = predictor.probabilities(np.array([m.telemetry for m in judged]))
        doomed = []
        for member, probability in zip(judged, probabilities.tolist(), strict=True):
            is_high = probability >= self.policy.loss_probability
            member.n_predicted = member.n_predicted + 1 if is_high else 0
            if member.n_predicted >= 2:
                doomed.append((probability, member))
        doomed.sort(key=lambda pair: -pair[0])
        most = max(1, int(_DRAINED_SHARE * len(self._members))) - len(self.draining)
        actions: list[Action] = []
        for probability, member in doomed[: max(0, min(most, len(well) - 1))]:
            member.is_draining = True
            evidence = f"probability of loss within {HORIZON_S:.0f} s: {probability:.3f}"
            actions.append(Drain(member.address, evidence, HORIZON_S))
        return actions


class PhiAccrual:
    """The phi-accrual failure detector for the heartbeats of one worker.

    Phi is minus the decimal logarithm of the probability that a heartbeat comes even later than
    now. With normally distributed intervals, phi 8 raises one false alarm in 1e8 heartbeats.

    The estimates start from the nominal interval and forget old intervals exponentially. Heartbeats
    that arrive in a burst do not count as short intervals. A gap counts for no more than the
    longest acceptable silence, so that one long pause does not hide the next.

    References
    ----------
    Hayashibara, Défago, Yared & Katayama 2004, "The phi accrual failure detector".
    """

    def __init__(self, pause_s: float, interval_s: float) -> None:
        self.pause_s = pause_s  # acceptable silence in addition to the mean interval
        self.interval_s = interval_s  # nominal interval, and lower bound of the mean
        self.last_s = -math.inf  # time of the last heartbeat
        self._mean_s = interval_s
        self._variance = (interval_s / 4) ** 2
        self._count = 1

    def record_heartbeat(self, now_s: float) -> None:
        """Update the estimates with a heartbeat."""
        interval_s = now_s - self.last_s
        self.last_s = max(now_s, self.last_s)
        if not 0.1 * self.interval_s <= interval_s < math.inf:
            return
        off_s = min(interval_s - self._mean_s, self.interval_s + self.pause_s)
        self._count = min(self._count + 1, _WINDOW)
        share = 1.0 / self._count
        self._mean_s += share * off_s
        self._variance = (1.0 - share) * (self._variance + share * off_s * off_s)

    @property
    def mean_s(self) -> float:
        """Expected interval."""
        return max(self._mean_s, self.interval_s)

    @property
    def sigma_s(self) -> float:
        """Standard deviation of the intervals."""
        return max(math.sqrt(self._variance), _MINIMUM_SIGMA_S)

    def phi(self, silence_s: float) -> float:
        """Compute the suspicion level, from 0 up, after a silence."""
        deviations = (silence_s - self.mean_s - self.pause_s) / self.sigma_s
        return max(float(-log_ndtr(-deviations)) / math.log(10.0), 0.0)

    def silence_s(self, deviations: float) -> float:
        """Compute the silence that exceeds the acceptable one by `deviations` of the intervals."""
        return self.mean_s + self.pause_s + deviations * self.sigma_s


class LocalPause:
    """A clock that stands still while the scheduler does.

    If the scheduler's event loop is blocked, or its machine sleeps, then heartbeats and answers
    wait unread, and the workers are not to blame for the silence. The clock leaves out the time by
    which a tick is late, beyond a slack.
    """

    def __init__(self, tick_s: float, slack_s: float = 0.5) -> None:
        self._usual_s = tick_s + slack_s
        self._paused_s = 0.0
        self._late_s = math.inf
        self.resumed_s = -math.inf  # end of the last pause on this clock

    def time_s(self, now_s: float) -> float:
        """Convert the caller's time to the time of this clock."""
        if now_s > self._late_s:
            self._paused_s += now_s - self._late_s
            self._late_s = now_s
            self.resumed_s = now_s - self._paused_s
        return now_s - self._paused_s

    def tick(self, now_s: float) -> float:
        """Record a tick; returns its time on this clock."""
        time_s = self.time_s(now_s)
        self._late_s = now_s + self._usual_s
        return time_s


class Gauge:
    """Computes the telemetry of one worker from the memory that its heartbeats tell."""

    def __init__(self) -> None:
        self._shares: deque[tuple[float, float]] = deque()

    def read(self, time_s: float, memory: float, memory_limit: int) -> tuple[float, float]:
        """Return `FEATURES` at a time, from bytes; both are 0 if there is no memory limit."""
        share = memory / memory_limit if memory_limit else 0.0
        if self._shares and share < self._shares[-1][1] - _RELEASED_SHARE:
            self._shares.clear()
        self._shares.append((time_s, share))
        while time_s - self._shares[0][0] > _SLOPE_S:
            self._shares.popleft()
        then_s, then_share = self._shares[0]
        slope = (share - then_share) / (time_s - then_s) if time_s > then_s else 0.0
        return share, slope


def time_left_s(X: Array) -> Array:
    """Compute the seconds until each worker is killed if its memory grows on, at most 120."""
    share, slope = X.T
    left = np.maximum(KILLED_SHARE - share, 0.0)
    # A share of 0 means that there is no limit.
    grows = (slope * _LONGEST_LEFT_S > left) & (share > 0.0)
    seconds = np.full(len(X), _LONGEST_LEFT_S)
    seconds[grows] = left[grows] / slope[grows]
    return seconds


def expand(X: Array) -> Array:
    """Compute the inputs of the logistic regression, all of them bounded, from `FEATURES`."""
    share, slope = np.clip(X, [0.0, -_FASTEST_SLOPE], [1.0, _FASTEST_SLOPE]).T
    beyond_pause = np.maximum(share - _PAUSED_SHARE, 0.0)
    growing_high = np.maximum(slope, 0.0) * share**2
    return np.column_stack([share, slope, np.log1p(time_left_s(X)), beyond_pause, growing_high])


@dataclass(frozen=True)
class Predictor:
    """A logistic regression for the loss of a worker within the next `HORIZON_S` seconds."""

    coefficients: Sequence[float]  # a weight for each column of `expand`
    intercept: float

    def probabilities(self, X: Array) -> Array:
        """Predict the probability that each worker is lost soon, from its `FEATURES` in a row."""
        scores = expand(X) @ np.array(self.coefficients) + self.intercept
        probabilities: Array = 0.5 * (1.0 + np.tanh(0.5 * scores))
        return probabilities


@cache
def packaged_predictor() -> Predictor:
    """Load the model that comes with the package."""
    text = (
        files("dask_dml._distributed.faults").joinpath("predictor.json").read_text(encoding="utf-8")
    )
    return Predictor(**json.loads(text)["weights"])
