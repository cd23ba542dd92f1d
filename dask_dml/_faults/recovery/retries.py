"""Decides when to retry the blocks of a worker that is dead, unresponsive or slow.

A round is divided into shards, which are groups of blocks, and each shard is first attempted by one
worker. `RoundRecovery` schedules another attempt on a different worker when

- the first worker is unresponsive, paused or about to be lost;
- the first worker is a straggler, meaning that the shard has taken 1.5 times the median duration
  plus the time needed to transfer its blocks. This only applies once three quarters of the round
  are done or another worker is idle. If the columns are split, all shards share their workers, so
  the duration is that of the whole round;
- the first worker has died. `FaultPolicy.retries` limits the number of these attempts.

The first result for a block is used, and later ones are discarded. After the round,
`Rebalancer` permanently reassigns the blocks of lost workers.

A *poison block* kills any worker that evaluates it, for example by using too much memory. To
identify such a block, a shard is split once two workers have died on it, and each of its blocks is
retried in isolation on an idle worker, when `PoisonJudge` says so.

If workers die at their memory limit whatever the block, and so do their replacements, no block is
blamed: the workers are too small.

In some queries, such as peer-to-peer training, all shards must run together, so blocks cannot be
isolated. Only the retry limit applies to those queries.

References
----------
Dean & Ghemawat 2004 (backup tasks). The thresholds follow Spark's speculative execution.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, combinations, count

from dask.utils import format_bytes

from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.recovery.poison import REST_S, Death, PoisonJudge
from dask_dml._utils.objects import shorten_list, without_keys
from dask_dml._utils.worker_memory import TINY_WORKER_BYTES, explain_small_workers

# Speculative copies of straggling tasks start once this fraction of a round's data is done.
_QUORUM = 0.75
# A task that is late by fewer seconds than this is not worth a speculative copy.
_STRAGGLER_S = 0.5
# While all copies of a task are held up, the pause before the next grows by about this factor.
_COPY_BACKOFF = 4.0
# Seconds to wait before retrying a failed task. If a worker's death caused the failure, the report
# of that death may arrive slightly later than the failure itself.
SETTLE_S = 0.1
_MAX_LISTED_BLOCKS = 8

# Identifies one `Attempt`: the index of its shard (group of blocks), and the index of the attempt.
AttemptKey = tuple[int, int]


@dataclass(slots=True)
class Attempt:
    """One attempt to evaluate a shard, which is a group of blocks, on a worker.

    ``worker`` is updated if Dask moves the task to another worker.
    """

    shard: int
    number: int
    blocks: tuple[int, ...]
    worker: str
    started_s: float
    # For a retry or speculative copy, the `FaultEvent.kind` under which it is reported and the
    # reason why it was needed. Both fields are empty for a shard's first attempt.
    kind: str = ""
    reason: str = ""
    ended_s: float = math.inf

    @property
    def key(self) -> AttemptKey:
        """The shard and attempt numbers, which form the end of the Dask task key."""
        return self.shard, self.number

    @property
    def is_retry_or_copy(self) -> bool:
        """Whether the attempt was planned during the round, and not at its start."""
        return bool(self.kind)


@dataclass(frozen=True, slots=True)
class Stop:
    """The decision to stop the fit, because further retries are futile."""

    kind: str  # the `FaultEvent.kind` to report, such as "poison-block"
    blocks: tuple[int, ...]
    workers: tuple[str, ...]  # the workers that died, in order; empty if out of retries
    reason: str


# What the caller must do next: submit an attempt, or stop the fit.
Action = Attempt | Stop


@dataclass(slots=True)
class _Shard:
    blocks: tuple[int, ...]
    first_worker: str
    live: dict[int, Attempt] = field(default_factory=dict)
    n_attempts: int = 0
    n_failed: int = 0
    failure: str = "its worker died"
    not_before_s: float = -math.inf
    # Whether this shard is a single block that is suspected of killing workers. Such a block is
    # retried on its own, on an idle worker.
    is_isolated: bool = False

    @property
    def workers(self) -> set[str]:
        return {attempt.worker for attempt in self.live.values()}

    @property
    def next_copy_s(self) -> float:
        """When a further copy may start. Each one loads the blocks again, and may wait as well."""
        *earlier, latest = self.live.values()
        return latest.started_s + _STRAGGLER_S * (_COPY_BACKOFF ** len(earlier) - 1.0)


class RoundRecovery:
    """Decides which shards (groups of blocks) of a round are retried, when, and on which worker.

    - ``bandwidth``: the rate, in bytes per second, at which a block is transferred to a second
      worker, or inf if no transfer is needed.
    - ``is_collective``: whether the shards depend on each other, so that all must run together.
    - ``is_computed_before``: whether the blocks have been through an earlier round.
    - ``has_column_parts``: whether the tasks of one attempt are spread over several workers.

    The attribute ``attempts`` holds every `Attempt` made so far.
    """

    def __init__(
        self,
        policy: FaultPolicy,
        block_nbytes: Sequence[float],
        bandwidth: float = math.inf,
        is_collective: bool = False,
        is_computed_before: bool = False,
        has_column_parts: bool = False,
    ) -> None:
        self.attempts: dict[AttemptKey, Attempt] = {}
        self._policy = policy
        self._is_collective = is_collective
        self._is_computed_before = is_computed_before
        self._has_column_parts = has_column_parts
        self._bandwidth = bandwidth
        self._block_nbytes = [max(nbytes, 1.0) for nbytes in block_nbytes]
        self._n_blocks = len(block_nbytes)
        # Shards that have no result yet. Each block belongs to at most one of them.
        self._open_shards: dict[int, _Shard] = {}
        self._shard_numbers = count()
        self._finished_by_worker: dict[str, list[Attempt]] = {}
        self._judge = PoisonJudge(policy.poison_deaths, is_computed_before)
        # The workers, other than the original ones, that have frozen since the last result.
        self._frozen_replacements: list[str] = []
        self._original_workers = Counter[str]()  # each worker's shards when the round began
        self._out_of_memory: Mapping[str, int] = {}  # the limit of each worker that died at it

    @property
    def is_complete(self) -> bool:
        """Whether every block has a result."""
        return not self._open_shards

    @property
    def missing(self) -> tuple[int, ...]:
        """Blocks without a result."""
        return tuple(
            sorted(block for shard in self._open_shards.values() for block in shard.blocks)
        )

    @property
    def has_isolated(self) -> bool:
        """Whether any block is suspected of killing workers, and so needs an idle worker."""
        return any(shard.is_isolated for shard in self._open_shards.values())

    @property
    def live(self) -> dict[AttemptKey, Attempt]:
        """Attempts that are running or queued."""
        return {
            attempt.key: attempt
            for shard in self._open_shards.values()
            for attempt in shard.live.values()
        }

    def start(self, shards: Iterable[tuple[str, tuple[int, ...]]], now_s: float) -> list[Attempt]:
        """Create the first attempt for each shard, given as a worker and its blocks."""
        attempts = []
        for worker, blocks in shards:
            shard_number = next(self._shard_numbers)
            self._open_shards[shard_number] = _Shard(blocks, first_worker=worker)
            self._original_workers[worker] += 1
            attempts.append(self._add_attempt(shard_number, worker, now_s))
        return attempts

    def record_result(self, key: AttemptKey, now_s: float) -> tuple[bool, list[AttemptKey]]:
        """Record that an attempt has finished.

        Returns whether its result should be used, which is the case only for the first result of
        each shard, and the keys of the shard's other attempts, which can now be cancelled.
        """
        shard_number, attempt_number = key
        shard = self._open_shards.get(shard_number)
        if shard is None or attempt_number not in shard.live:
            return False, []
        attempt = shard.live.pop(attempt_number)
        attempt.ended_s = now_s
        self._frozen_replacements.clear()  # Only freezes with no result between them stop the fit.
        self._finished_by_worker.setdefault(attempt.worker, []).append(attempt)
        del self._open_shards[shard_number]
        if shard.is_isolated:
            self._judge.forget(shard.blocks[0])
        return True, [other.key for other in shard.live.values()]

    def record_death(self, worker: str, keys: Collection[AttemptKey], now_s: float) -> None:
        """Record that a worker died of an unknown cause while running the given attempts.

        This should be called even if the worker was running no attempts. Such a death shows that
        something other than a block is killing workers.
        """
        missing_blocks = set(self.missing)
        attempts = [self.attempts[key] for key in keys if key in self.attempts]
        suspect_attempts = [
            attempt for attempt in attempts if missing_blocks.issuperset(attempt.blocks)
        ]
        suspect_blocks = frozenset(
            block for attempt in suspect_attempts for block in attempt.blocks
        )
        self._judge.record_death(worker, suspect_blocks, now_s)
        self._blame_isolated(worker, suspect_attempts)

    def _blame_isolated(self, worker: str, suspect_attempts: list[Attempt]) -> None:
        """Blame a death on an isolated block, or put it in doubt if the worker had other shards."""
        assigned = [attempt for attempt in self.live.values() if attempt.worker == worker]
        shards_on_worker = {attempt.shard for attempt in suspect_attempts + assigned}
        for attempt in suspect_attempts:
            shard = self._open_shards.get(attempt.shard)
            if shard is not None and shard.is_isolated:
                self._judge.blame_trial(shard.blocks[0], was_alone=len(shards_on_worker) == 1)

    def record_eviction(self, worker: str) -> None:
        """Count the removal of a frozen worker, unless it had a shard when the round began.

        We need a limit of our own, since Dask repeats the tasks of evicted workers without one.
        """
        # Any number of the original workers may freeze at once, as when a rack loses its network.
        if worker not in self._original_workers:
            self._frozen_replacements.append(worker)

    def record_out_of_memory(self, limits_bytes: Mapping[str, int]) -> None:
        """Record all workers that have died at their memory limit so far, with that limit."""
        self._out_of_memory = limits_bytes

    def withdraw(self, attempt: Attempt) -> None:
        """Forget an attempt that could not be submitted, without counting it as a retry."""
        shard = self._open_shards[attempt.shard]
        del shard.live[attempt.number]
        del self.attempts[attempt.key]
        shard.n_attempts -= 1

    def record_failure(
        self, key: AttemptKey, now_s: float, reason: str = "its worker died"
    ) -> None:
        """Record that an attempt failed for a possibly transient reason, so it can be retried."""
        shard_number, attempt_number = key
        shard = self._open_shards.get(shard_number)
        if shard is None or attempt_number not in shard.live:
            return
        del shard.live[attempt_number]
        # Duplicates fail together if the task that loads their block does. So a failure counts only
        # once the pause after the previous one is over.
        is_new_failure = now_s >= shard.not_before_s
        if is_new_failure:
            shard.n_failed += 1
        shard.failure = reason
        shard.not_before_s = max(shard.not_before_s, now_s + SETTLE_S)
        if shard.is_isolated:
            self._judge.hold(shard.blocks[0], now_s)

    def plan_attempts(
        self,
        now_s: float,
        threads: Mapping[str, int],
        unavailable: Collection[str],
        computed: Collection[AttemptKey] = (),
    ) -> list[Action]:
        """Decide which shards to retry or duplicate now.

        - ``threads``: the thread count of each eligible worker, including unavailable ones.
        - ``unavailable``: workers that are unresponsive, paused or about to be lost. They only get
          work if there are no other workers.
        - ``computed``: attempts that have finished and whose result is being fetched. Duplicating
          them would not save time.
        """
        self._judge.record_workers(threads, now_s)
        healthy = without_keys(threads, unavailable)
        if self._are_workers_too_small(healthy):
            return [self._blame_workers()]
        if len(self._frozen_replacements) > self._policy.retries:
            return [self._blame_freezes()]
        return self._plan_retries_and_copies(now_s, threads, healthy, unavailable, computed)

    def _plan_retries_and_copies(
        self,
        now_s: float,
        threads: Mapping[str, int],
        healthy: Mapping[str, int],
        unavailable: Collection[str],
        computed: Collection[AttemptKey],
    ) -> list[Action]:
        """Retry the shards that have no live attempt, and duplicate those that are stuck or late.

        ``healthy`` is ``threads`` without the ``unavailable`` workers; see `plan_attempts`.
        """
        loads = self._count_loads(healthy or threads)
        s_per_byte = self._median_s_per_byte(threads)
        missing_bytes = self._count_bytes(self.missing)
        is_mostly_done = missing_bytes <= (1.0 - _QUORUM) * sum(self._block_nbytes)
        actions: list[Action] = []
        for shard_number, shard in list(self._open_shards.items()):
            if not shard.live:
                actions += self._retry(shard_number, now_s, loads)
                continue
            if not healthy:
                continue
            if all(worker in unavailable for worker in shard.workers):
                if now_s < shard.next_copy_s:
                    continue
                names = ", ".join(sorted(shard.workers))
                reason = f"{names} is suspect, paused or about to be lost"
                actions += self._assign(shard_number, now_s, loads, "work-duplicated", reason)
            elif self._is_held_up_elsewhere(shard, now_s, loads):
                reason = f"{shard.first_worker} is idle, and waits for {min(shard.workers)}"
                actions += self._assign(shard_number, now_s, loads, "work-duplicated", reason)
            else:
                lateness = self._explain_straggling(shard, now_s, s_per_byte, threads, computed)
                if lateness and (is_mostly_done or loads.has_idle):
                    actions += self._assign(shard_number, now_s, loads, "work-duplicated", lateness)
        return actions

    def _count_loads(self, threads: Mapping[str, int]) -> _WorkerLoads:
        loads = _WorkerLoads(threads)
        for attempt in self.live.values():
            is_isolated = self._open_shards[attempt.shard].is_isolated
            loads.add(attempt.worker, self._count_bytes(attempt.blocks), is_isolated)
        return loads

    def _is_held_up_elsewhere(self, shard: _Shard, now_s: float, loads: _WorkerLoads) -> bool:
        """Whether a shard's worker waits for another, while no result tells what time is usual.

        A worker that hangs in a cancelled task of an earlier round looks idle to Dask, and so takes
        tasks from the others. All shards may then depend on it.
        """
        is_waiting_usual = self._is_collective or self._has_column_parts
        if is_waiting_usual or self._finished_by_worker or not self._is_computed_before:
            return False
        if shard.n_attempts > 1 or not loads.is_idle(shard.first_worker):
            return False
        (attempt,) = shard.live.values()
        return now_s - attempt.started_s > straggler_limit_s(0.0, self._policy.speculation_factor)

    def _explain_straggling(
        self,
        shard: _Shard,
        now_s: float,
        s_per_byte: float,
        threads: Mapping[str, int],
        computed: Collection[AttemptKey],
    ) -> str:
        """Say how late a running shard is if it deserves a speculative copy, or else return ""."""
        # Dask may have moved a copy to the worker of its original. It is then replaced, once.
        has_copy = len(shard.workers) > 1 or len(shard.live) > 2
        if has_copy or shard.is_isolated:
            return ""
        if any(attempt.key in computed for attempt in shard.live.values()):
            return ""
        *_, attempt = shard.live.values()

        started_s = attempt.started_s
        if self._has_column_parts:  # Its tasks take turns with those of all other shards.
            usual_s = self._extrapolate_round_s()
        else:
            usual_s = s_per_byte * self.count_thread_bytes(attempt, threads)
            # Time spent queued behind the worker's previous attempt is not counted.
            if finished := self._finished_by_worker.get(attempt.worker):
                started_s = max(started_s, finished[-1].ended_s)
        taken_s = now_s - started_s

        nbytes = self._count_bytes(shard.blocks)
        # We allow for two transfers: one to the first worker and one to the second.
        travel_s = 2.0 * nbytes / self._bandwidth
        limit_s = straggler_limit_s(usual_s, self._policy.speculation_factor) + travel_s
        return f"{taken_s:.2f} s instead of the usual {usual_s:.2f} s" if taken_s > limit_s else ""

    def _assign(
        self, shard_number: int, now_s: float, loads: _WorkerLoads, kind: str, reason: str
    ) -> list[Action]:
        """Start an attempt on the least busy worker that is not running the shard, if any."""
        shard = self._open_shards[shard_number]
        worker = loads.select_least_busy(excluded=shard.workers)
        if not worker:
            return []
        loads.add(worker, self._count_bytes(shard.blocks), shard.is_isolated)
        return [self._add_attempt(shard_number, worker, now_s, kind=kind, reason=reason)]

    def _retry(self, shard_number: int, now_s: float, loads: _WorkerLoads) -> list[Action]:
        """Resubmit a shard that has no running attempt, unless it has to wait.

        Returns a `Stop` if the shard keeps killing workers or is out of retries. If several workers
        have died on the shard, it is split into single blocks to find the one responsible.
        """
        shard = self._open_shards[shard_number]
        if now_s < shard.not_before_s:
            return []
        if shard.is_isolated and self._judge.is_resting(now_s):
            return []

        stop = self._check_poison(shard) or self._check_retries(shard)
        if stop is not None:
            shard.not_before_s = math.inf  # It is never retried.
            return [stop]
        if self._should_split(shard):
            self._split(shard_number, now_s)
            return []

        if shard.is_isolated:
            shards = self._open_shards.values()
            on_trial = [other.blocks[0] for other in shards if other.is_isolated and other.live]
            if not (loads.has_idle and self._judge.start_trial(shard.blocks[0], on_trial, now_s)):
                return []

        reason = f"attempt {shard.n_attempts + 1}: {shard.failure}"
        return self._assign(shard_number, now_s, loads, "work-resubmitted", reason)

    def _should_split(self, shard: _Shard) -> bool:
        """Whether so many workers have died on a shard that its blocks should be tried singly."""
        if shard.is_isolated or self._is_collective:
            return False
        return any(map(self._judge.is_suspect, shard.blocks))

    def _split(self, shard_number: int, now_s: float) -> None:
        """Replace a shard with an isolated shard for each of its blocks."""
        shard = self._open_shards.pop(shard_number)
        # The new shards inherit `n_attempts`, so that their attempts are not numbered from 0.
        # Dask automatically retries attempt 0, and these retries must stay under our control.
        for block in shard.blocks:
            self._judge.hold(block, now_s)
            self._open_shards[next(self._shard_numbers)] = replace(
                shard, blocks=(block,), live={}, not_before_s=now_s + REST_S, is_isolated=True
            )

    def _check_poison(self, shard: _Shard) -> Stop | None:
        """Return a `Stop` if there is enough evidence that the shard's block kills workers.

        The workers are blamed instead if the last ran out of memory and no block has a result.
        """
        block = shard.blocks[0]
        if not (shard.is_isolated and self._judge.convict(block)):
            return None
        workers = tuple(self._judge.list_victims(block))
        reason = (
            f"block {block} of {self._n_blocks} is poison: {len(workers)} workers died one "
            f"after the other while evaluating it ({', '.join(workers)}), even when they ran "
            "nothing else, and the deaths stopped while it was held back. Check its rows, the code "
            "that produces them, and how much memory they need"
        )
        if limit_bytes := self._out_of_memory.get(workers[-1]):
            if not self._finished_by_worker:  # No other block has fared better.
                return self._blame_workers()
            reason += f": the last worker died at its memory limit of {format_bytes(limit_bytes)}"
        return Stop("poison-block", shard.blocks, workers, reason)

    def _list_memory_deaths(self) -> list[Death]:
        deaths = self._judge.deaths.values()
        return [death for death in deaths if death.worker in self._out_of_memory]

    def _are_workers_too_small(self, healthy: Collection[str]) -> bool:
        """Whether workers and their replacements die at their memory limit whatever the block."""
        deaths = self._list_memory_deaths()
        # The original workers alone prove nothing, since earlier work may have filled them up.
        replacement_deaths = [
            death for death in deaths if death.worker not in self._original_workers
        ]
        if not replacement_deaths or len(deaths) < self._policy.poison_deaths:
            return False
        if any(self._judge.has_outlived(worker, deaths[0]) for worker in healthy):
            return False  # That worker may be large enough to finish the round.
        are_replacements_tiny = all(
            self._out_of_memory[death.worker] <= TINY_WORKER_BYTES for death in replacement_deaths
        )
        if are_replacements_tiny:
            return True  # The libraries alone can fill them.
        return self._is_every_block_deadly(replacement_deaths)

    def _is_every_block_deadly(self, replacement_deaths: Sequence[Death]) -> bool:
        """Whether most blocks are missing, and workers die on different ones with no result."""
        futile_deaths = [
            death for death in replacement_deaths if death.worker not in self._finished_by_worker
        ]
        block_sets = [death.keys for death in futile_deaths if death.keys]
        blocks_differ = any(one.isdisjoint(other) for one, other in combinations(block_sets, 2))
        most_are_missing = 2 * len(self.missing) > self._n_blocks
        return blocks_differ and most_are_missing

    def _blame_workers(self) -> Stop:
        """Return a `Stop` that names the workers that ran out of memory as too small."""
        workers = tuple(death.worker for death in self._list_memory_deaths())
        reason = explain_small_workers([self._out_of_memory[worker] for worker in workers])
        return Stop("workers-too-small", self.missing, workers, reason)

    def _blame_freezes(self) -> Stop:
        workers = tuple(self._frozen_replacements)
        reason = (
            f"{len(workers)} new workers froze one after the other, and blocks "
            f"{list_blocks(self.missing)} of {self._n_blocks} still have no result "
            f"(FaultPolicy(retries={self._policy.retries})). Check the code that produces them, "
            "and the workers' logs"
        )
        return Stop("retries-exhausted", self.missing, workers, reason)

    def _check_retries(self, shard: _Shard) -> Stop | None:
        """Return a `Stop` if the shard is out of retries."""
        if shard.n_failed <= self._policy.retries:
            return None
        reason = (
            f"blocks {list_blocks(shard.blocks)} of {self._n_blocks} were tried "
            f"{shard.n_attempts} times and failed each time, "
            "because their workers died or ran out of memory "
            f"(FaultPolicy(retries={self._policy.retries}))"
        )
        return Stop("retries-exhausted", shard.blocks, workers=(), reason=reason)

    def _add_attempt(
        self, shard_number: int, worker: str, now_s: float, kind: str = "", reason: str = ""
    ) -> Attempt:
        shard = self._open_shards[shard_number]
        attempt = Attempt(
            shard=shard_number,
            number=shard.n_attempts,
            blocks=shard.blocks,
            worker=worker,
            started_s=now_s,
            kind=kind,
            reason=reason,
        )
        shard.n_attempts += 1
        shard.live[attempt.number] = attempt
        self.attempts[attempt.key] = attempt
        return attempt

    def _count_bytes(self, blocks: Iterable[int]) -> float:
        return sum(self._block_nbytes[block] for block in blocks)

    def count_thread_bytes(self, attempt: Attempt, threads: Mapping[str, int]) -> float:
        """Count the bytes of an attempt's busiest thread. Shards share a worker's threads."""
        n_shards = self._original_workers[attempt.worker] or 1
        n_threads = max(threads.get(attempt.worker, 1) / n_shards, 1.0)
        nbytes = [self._block_nbytes[block] for block in attempt.blocks]
        blocks_per_thread = math.ceil(len(nbytes) / n_threads)
        return max(*nbytes, blocks_per_thread * sum(nbytes) / len(nbytes))

    def _extrapolate_round_s(self) -> float:
        """Return the round's duration at the pace of its results, or inf until there is one."""
        finished = list(chain.from_iterable(self._finished_by_worker.values()))
        if not finished:
            return math.inf
        first_start_s = min(attempt.started_s for attempt in finished)
        last_end_s = max(attempt.ended_s for attempt in finished)
        finished_bytes = sum(self._count_bytes(attempt.blocks) for attempt in finished)
        return (last_end_s - first_start_s) * sum(self._block_nbytes) / finished_bytes

    def _median_s_per_byte(self, threads: Mapping[str, int]) -> float:
        """Return the median seconds per byte per thread, or inf until a shard has finished."""
        s_per_byte = []
        for worker, attempts in self._finished_by_worker.items():
            n_threads = threads.get(worker, 1)
            for index, attempt in enumerate(attempts):
                # Time in the queue is not counted. The attempts are in the order in which they
                # ended, so this one got its thread from the one `n_threads` places earlier.
                is_queued = index >= n_threads
                thread_free_s = attempts[index - n_threads].ended_s if is_queued else -math.inf
                taken_s = attempt.ended_s - max(attempt.started_s, thread_free_s)
                s_per_byte.append(taken_s / self.count_thread_bytes(attempt, threads))
        return statistics.median(s_per_byte) if s_per_byte else math.inf


@dataclass(order=True, slots=True)
class _Load:
    """A worker's outstanding work. An isolated block outweighs any number of bytes."""

    has_isolated: bool = False
    bytes_per_thread: float = 0.0


class _WorkerLoads:
    """The amount of outstanding work on each worker in the current round."""

    def __init__(self, threads: Mapping[str, int]) -> None:
        self._threads = threads
        self._loads = {worker: _Load() for worker in sorted(threads)}

    @property
    def has_idle(self) -> bool:
        return any(map(self.is_idle, self._loads))

    def is_idle(self, worker: str) -> bool:
        return worker in self._loads and self._loads[worker].bytes_per_thread == 0.0

    def select_least_busy(self, excluded: Collection[str]) -> str:
        """Return the worker with the least work, or "" if all workers are excluded."""
        others = [worker for worker in self._loads if worker not in excluded]
        return min(others, key=self._loads.__getitem__, default="")

    def add(self, worker: str, nbytes: float, is_isolated: bool) -> None:
        if worker in self._loads:
            load = self._loads[worker]
            load.has_isolated |= is_isolated
            load.bytes_per_thread += nbytes / self._threads[worker]


def straggler_limit_s(usual_s: float, factor: float) -> float:
    """Return the time after which a task that usually takes ``usual_s`` counts as a straggler."""
    return max(factor * usual_s, usual_s + _STRAGGLER_S)


def list_blocks(blocks: Sequence[int]) -> str:
    """Format block numbers for a message, showing at most eight of them."""
    return shorten_list(blocks, _MAX_LISTED_BLOCKS)
