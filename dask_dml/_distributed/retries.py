"""Decides what happens to the blocks of a worker that died, fell silent or is slow.

A round is cut into shards, which are groups of blocks. One worker attempts each shard.
`RoundRecovery` asks for another attempt by another worker when

- the first worker is suspect, paused or about to be lost;
- the first worker is a straggler: three quarters of the round are done or a worker is idle, and the
  shard has taken 1.5 times the median, plus the time that its blocks need to travel;
- the worker died. `FaultPolicy.retries` limits these attempts.

The first result of a block counts; later ones are dropped. After the round,
`ClusterExecutor._redistribute` gives the blocks of lost workers to others for good.

A block may kill its workers, for example by using too much memory. To find it, a shard is split
after two deaths, and each of its blocks is tried alone on an idle worker. A cluster may also lose
workers for other reasons, so this waits until none has died for a moment. A block is poison if
`FaultPolicy.poison_deaths` workers died under it one after the other, and the last one had nothing
else to do and died while all others lived.

Members that train together need each other, so no block can be tried alone. Only their retries are
limited.

References
----------
Dean & Ghemawat 2004 (backup tasks); the thresholds are those of Spark's speculation.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count, pairwise

from dask_dml._distributed.faults.policy import FaultPolicy

# Share of a round's data after which the tasks of stragglers are repeated.
_QUORUM = 0.75
# A task that is late by less than this is not worth a second one.
_STRAGGLER_S = 0.5
# Pause before a block is tried alone. Workers that die closer together may die of the same cause.
REST_S = 2.0
# Deaths closer together than this count as one: Dask may have moved a task to a worker that had
# just died too.
AT_ONCE_S = 0.25
# A failed task may be reported before the death that explains it. Wait this long for the death.
SETTLE_S = 0.1
# A shard is split after this many deaths, or earlier if fewer make a block poison.
DEATHS_TO_SPLIT = 2

# Number of the shard, and number of the attempt.
AttemptKey = tuple[int, int]


@dataclass(slots=True)
class Attempt:
    """One attempt of a shard, which `worker` has now: Dask may move it."""

    shard: int
    number: int
    blocks: tuple[int, ...]
    worker: str
    started_s: float
    # Kind of the fault event that tells of it, and why it is needed; empty for the first attempt.
    kind: str = ""
    reason: str = ""
    ended_s: float = math.inf

    @property
    def key(self) -> AttemptKey:
        """Shard and number, with which the key of the attempt's task ends."""
        return self.shard, self.number


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop the fit, because blocks are poison or have used up their retries."""

    kind: str  # kind of the fault event
    blocks: tuple[int, ...]
    workers: tuple[str, ...]  # workers that died under a poison block, in order
    reason: str


# An attempt has to be submitted.
Action = Attempt | Stop


@dataclass(slots=True)
class _Shard:
    blocks: tuple[int, ...]
    live: dict[int, Attempt] = field(default_factory=dict)
    n_attempts: int = 0
    n_failed: int = 0
    failure: str = "its worker died"
    rests_until_s: float = -math.inf
    # Whether this is one block, for a worker that has nothing else.
    is_alone: bool = False
    # A worker that died while this shard was all it had.
    proof: str = ""
    # Whether a worker died with this shard and others, so that the cause is unknown.
    is_in_doubt: bool = False


class RoundRecovery:
    """Decides which shards of one round are attempted again, when, and by which worker.

    ``bandwidth`` is in bytes per second at which a block travels to a second worker; infinite if no
    block has to travel. ``is_joint`` says that shards need each other. ``attempts`` has all
    attempts so far.
    """

    def __init__(
        self,
        policy: FaultPolicy,
        block_nbytes: Sequence[float],
        bandwidth: float = math.inf,
        is_joint: bool = False,
    ) -> None:
        self.attempts: dict[AttemptKey, Attempt] = {}
        self._policy = policy
        self._is_joint = is_joint
        self._bandwidth = bandwidth
        self._weights = [max(nbytes, 1.0) for nbytes in block_nbytes]
        # Shards without a result; each block is in at most one.
        self._open: dict[int, _Shard] = {}
        self._numbers = count()
        self._finished: dict[str, list[Attempt]] = {}
        # Workers that died under each block, and the time of each death.
        self._deaths: dict[int, set[str]] = {}
        self._died_s: dict[str, float] = {}

    @property
    def is_complete(self) -> bool:
        """Whether every block has a result."""
        return not self._open

    @property
    def missing(self) -> tuple[int, ...]:
        """Blocks without a result."""
        return tuple(sorted(b for shard in self._open.values() for b in shard.blocks))

    @property
    def live(self) -> dict[AttemptKey, Attempt]:
        """Attempts that are running or queued."""
        return {a.key: a for shard in self._open.values() for a in shard.live.values()}

    def start(self, cut: Iterable[tuple[str, tuple[int, ...]]], now_s: float) -> list[Attempt]:
        """Start the round with one attempt of each shard, a worker with its blocks."""
        attempts = []
        for worker, blocks in cut:
            number = next(self._numbers)
            self._open[number] = _Shard(blocks)
            attempts.append(self._add_attempt(number, worker, now_s))
        return attempts

    def record_result(self, key: AttemptKey, now_s: float) -> tuple[bool, list[AttemptKey]]:
        """Record a result; return whether it counts, and the attempts that it makes useless."""
        shard = self._open.get(key[0])
        if shard is None or key[1] not in shard.live:
            return False, []
        attempt = shard.live.pop(key[1])
        attempt.ended_s = now_s
        self._finished.setdefault(attempt.worker, []).append(attempt)
        del self._open[key[0]]
        return True, [other.key for other in shard.live.values()]

    def record_death(self, worker: str, keys: Collection[AttemptKey], now_s: float) -> None:
        """Record that a worker died of an unknown cause, with the attempts that it had.

        Deaths of workers without any also matter: they show that something else kills workers.
        """
        self._died_s[worker] = now_s
        missing = set(self.missing)
        attempts = [self.attempts[key] for key in keys if key in self.attempts]
        attempts = [attempt for attempt in attempts if missing.issuperset(attempt.blocks)]
        here = {attempt.key for attempt in attempts}
        here |= {key for key, attempt in self.live.items() if attempt.worker == worker}
        for attempt in attempts:
            for block in attempt.blocks:
                self._deaths.setdefault(block, set()).add(worker)
            shard = self._open.get(attempt.shard)
            if shard is not None and shard.is_alone:
                if len(here) == 1:
                    shard.proof = worker
                else:
                    shard.is_in_doubt = True

    def withdraw(self, attempt: Attempt) -> None:
        """Forget an attempt that could not be submitted: it uses up no retry."""
        shard = self._open[attempt.shard]
        del shard.live[attempt.number], self.attempts[attempt.key]
        shard.n_attempts -= 1

    def record_failure(
        self, key: AttemptKey, now_s: float, reason: str = "its worker died"
    ) -> None:
        """Record that an attempt failed for a reason that another attempt may not have."""
        shard = self._open.get(key[0])
        if shard is not None and shard.live.pop(key[1], None) is not None:
            shard.n_failed += 1
            shard.failure = reason
            shard.rests_until_s = max(shard.rests_until_s, now_s + SETTLE_S)

    def plan_attempts(
        self,
        now_s: float,
        threads: Mapping[str, int],
        unable: Collection[str],
        computed: Collection[AttemptKey] = (),
    ) -> list[Action]:
        """Decide which shards are attempted again now.

        - ``threads``: threads of each worker that may be given work, including those that are
          unable.
        - ``unable``: workers that are suspect, paused or about to be lost. They are given work only
          if there are no others.
        - ``computed``: attempts whose result is on its way. A second attempt would not be faster.
        """
        sound = {worker: n for worker, n in threads.items() if worker not in unable}
        loads = _WorkerLoads(sound or threads)
        for attempt in self.live.values():
            is_alone = self._open[attempt.shard].is_alone
            loads.add(attempt.worker, self._weigh(attempt.blocks), is_alone)
        # Median seconds per byte; infinite while nothing is done.
        unit_s = self._median_unit_s(threads)
        is_late = self._weigh(self.missing) <= (1.0 - _QUORUM) * sum(self._weights)
        actions: list[Action] = []
        for number, shard in list(self._open.items()):
            if not shard.live:
                actions += self._retry(number, now_s, loads)
                continue
            weight = self._weigh(shard.blocks)
            at = {attempt.worker for attempt in shard.live.values()}
            reason = ""
            if at <= set(unable):
                reason = f"{', '.join(sorted(at))} is suspect, paused or about to be lost"
            elif len(shard.live) == 1 and not shard.is_alone:
                (last,) = shard.live.values()
                if last.key in computed:
                    continue
                # A worker begins an attempt when it has finished the one before.
                before = self._finished.get(last.worker, [])[-1:]
                taken_s = now_s - max([last.started_s, *(attempt.ended_s for attempt in before)])
                usual_s = unit_s * weight
                # The blocks may have had to travel to the first worker, and would to the second.
                travel_s = 2.0 * weight / self._bandwidth
                limit_s = straggler_limit_s(usual_s, self._policy.speculation_factor) + travel_s
                if taken_s > limit_s and (is_late or loads.n_idle):
                    reason = f"{taken_s:.2f} s where {usual_s:.2f} s are usual"
            if reason and sound and (other := loads.find_least_busy(at)):
                actions.append(self._add_attempt(number, other, now_s, "work-duplicated", reason))
                loads.add(other, weight, shard.is_alone)
        return actions

    def _retry(self, number: int, now_s: float, loads: _WorkerLoads) -> list[Action]:
        """Give a shard that no worker has any more to another one, unless it has to wait.

        If it is poison or out of retries, the fit has to stop. After several deaths it is split.
        """
        shard = self._open[number]
        if shard.is_alone:
            last_death_s = max(self._died_s.values(), default=-math.inf)
            shard.rests_until_s = max(shard.rests_until_s, last_death_s + REST_S)
        if now_s < shard.rests_until_s:
            return []
        deaths = max((self._deaths.get(block, set()) for block in shard.blocks), key=len)
        if (stop := self._find_end(shard, deaths)) is not None:
            shard.rests_until_s = math.inf
            return [stop]
        split_from = max(min(DEATHS_TO_SPLIT, self._policy.poison_deaths - 1), 1)
        if len(deaths) >= split_from and not (shard.is_alone or self._is_joint):
            del self._open[number]
            # Their attempts are numbered on: Dask itself repeats those of number 0.
            for block in shard.blocks:
                self._open[next(self._numbers)] = replace(
                    shard, blocks=(block,), live={}, rests_until_s=now_s + REST_S, is_alone=True
                )
            return []
        if shard.is_alone:
            # If the cause of a death is unknown, suspicious blocks are tried one by one.
            alone = [s for s in self._open.values() if s.is_alone and s.live]
            is_in_doubt = any(s.is_in_doubt for s in (shard, *alone))
            if not loads.n_idle or (alone and is_in_doubt):
                return []
        if not (worker := loads.find_least_busy(())):
            return []
        loads.add(worker, self._weigh(shard.blocks), shard.is_alone)
        reason = f"attempt {shard.n_attempts + 1}: {shard.failure}"
        return [self._add_attempt(number, worker, now_s, "work-resubmitted", reason)]

    def _find_end(self, shard: _Shard, deaths: Collection[str]) -> Stop | None:
        """Say why the fit has to stop, if it has to; a suspicious shard is then tried alone."""
        blocks, n_blocks = shard.blocks, len(self._weights)
        workers = tuple(sorted(deaths, key=self._died_s.__getitem__))
        times_s = [self._died_s[worker] for worker in workers]
        # Workers that died at the same time count once.
        n_deaths = 1 + sum(later - at > AT_ONCE_S for at, later in pairwise(times_s))
        if shard.proof and n_deaths >= self._policy.poison_deaths:
            died_s = self._died_s[shard.proof]
            if sum(abs(at - died_s) < REST_S for at in self._died_s.values()) == 1:
                reason = (
                    f"block {blocks[0]} of {n_blocks} is poison: {len(workers)} workers died under "
                    f"it, one after the other ({', '.join(workers)}), the last while it was tried "
                    "alone. Look at its rows, at the code that makes them, and at the memory that "
                    "takes"
                )
                return Stop("poison-block", blocks, workers, reason)
            shard.is_in_doubt = True
        shard.proof = ""
        if shard.n_failed <= self._policy.retries:
            return None
        reason = (
            f"blocks {list_blocks(blocks)} of {n_blocks} were tried {shard.n_attempts} times and "
            "failed each time, with their workers or for lack of memory "
            f"(FaultPolicy(retries={self._policy.retries}))"
        )
        return Stop("retries-exhausted", blocks, (), reason)

    def _add_attempt(
        self, number: int, worker: str, now_s: float, kind: str = "", reason: str = ""
    ) -> Attempt:
        shard = self._open[number]
        attempt = Attempt(number, shard.n_attempts, shard.blocks, worker, now_s, kind, reason)
        shard.n_attempts += 1
        shard.live[attempt.number] = self.attempts[attempt.key] = attempt
        return attempt

    def _weigh(self, blocks: Iterable[int]) -> float:
        return sum(self._weights[block] for block in blocks)

    def _median_unit_s(self, threads: Mapping[str, int]) -> float:
        """Median seconds that a thread takes for one byte; infinite while nothing is done."""
        times = []
        for worker, attempts in self._finished.items():
            n_threads = threads.get(worker, 1)
            for number, attempt in enumerate(attempts):
                # The attempt waited in the queue until a thread was free.
                is_queued = number >= n_threads
                free_s = attempts[number - n_threads].ended_s if is_queued else -math.inf
                taken_s = attempt.ended_s - max(attempt.started_s, free_s)
                times.append(taken_s / self._weigh(attempt.blocks))
        return statistics.median(times) if times else math.inf


class _WorkerLoads:
    """The work of the round that each worker has."""

    def __init__(self, threads: Mapping[str, int]) -> None:
        self._threads = threads
        # Whether a worker tries a block alone, and its work for each thread.
        self._loads = dict.fromkeys(sorted(threads), (False, 0.0))

    @property
    def n_idle(self) -> int:
        return [*self._loads.values()].count((False, 0.0))

    def find_least_busy(self, excluded: Collection[str]) -> str:
        """Find the worker with the least work; an empty string if all are excluded."""
        others = [worker for worker in self._loads if worker not in excluded]
        return min(others, key=self._loads.__getitem__, default="")

    def add(self, worker: str, weight: float, is_alone: bool) -> None:
        if worker in self._loads:
            was_alone, load = self._loads[worker]
            self._loads[worker] = was_alone or is_alone, load + weight / self._threads[worker]


def straggler_limit_s(usual_s: float, factor: float) -> float:
    """Time after which something that usually takes `usual_s` seconds is late."""
    return max(factor * usual_s, usual_s + _STRAGGLER_S)


def list_blocks(blocks: Sequence[int]) -> str:
    """List the numbers of at most eight blocks."""
    shown = ", ".join(str(block) for block in blocks[:8])
    return shown + (f" and {len(blocks) - 8} more" if len(blocks) > 8 else "")
