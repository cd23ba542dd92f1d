"""Assigns blocks to workers, based on the size of each block and the speed of each worker.

Speeds are measured in every round, in bytes of blocks per second per thread. If a worker is so slow
that a speculative copy of its task finishes first, its speed is estimated as if it had finished at
that same moment. The estimate for a worker without blocks rises a little after each round, so that
the worker eventually gets another chance.

Timings of a single short round are too noisy to justify moving blocks. However, a worker that lost
blocks because of a transient delay should get them back. Every move is therefore *reviewed*: speeds
are averaged over a few seconds of short rounds, and the assignment of blocks is checked once more.
"""

from __future__ import annotations

import math
import statistics
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate

from dask_dml._utils.objects import group_by

# Blocks are moved off a worker whose load exceeds its fair share by this factor.
TOLERANCE = 1.05
# A worker's estimated speed is clipped to within this factor of the median.
_MAX_RATIO = 20.0
# The tighter limit that replaces `_MAX_RATIO` in rounds shorter than `UNEVEN_S` seconds, because
# the timings of such rounds are mostly noise.
_MAX_RATIO_SHORT = 2.0
# Factor by which the estimated speed of a worker without blocks grows per round.
_IDLE_SPEED_GROWTH = 1.2
# Blocks are rebalanced if a round of at least `UNEVEN_S` seconds takes this many times as long as
# it would with perfectly balanced loads.
_UNEVEN = 1.4
UNEVEN_S = 0.5
# After blocks have been moved, worker speeds are averaged over this many seconds of short rounds
# (those under `UNEVEN_S`). The load balance is then checked again.
_REVIEW_S = 3.0
# The imbalance that triggers rebalancing when speeds have been averaged over several rounds. It is
# lower than `_UNEVEN`, the threshold for a single round, because averages are less noisy.
_UNEVEN_REVIEWED = 1.12
# The worker speed that is assumed until one has been measured, in bytes per second.
_INITIAL_SPEED = 1e9
# The number of rounds in a typical fit.
USUAL_ROUNDS = 20
# Target duration of a shard, which is the group of blocks that one task evaluates. Half a second
# makes the few milliseconds of overhead per task negligible.
_SHARD_S = 0.5
# Maximum number of tasks for the sake of their duration. More would barely reduce the work that is
# repeated when a worker is lost.
MAX_SHARDS = 4
# Maximum fraction of a worker's memory that the blocks of one task may occupy.
_SHARD_MEMORY = 1 / 16


def assign_blocks(
    block_nbytes: Sequence[float],
    capacity: Mapping[str, float],
    holders: Mapping[int, Collection[str]],
    worth: float = math.inf,
) -> dict[int, str]:
    """Assign each block to a worker so that all workers finish at about the same time.

    Blocks stay where they are unless moving them pays off.

    - ``block_nbytes``: size of each block in bytes.
    - ``capacity``: speed of each worker, in any unit. Bytes are assigned in proportion to it.
    - ``holders``: the workers that already hold each block.
    - ``worth``: how many bytes are worth transferring to take one byte of load off the busiest
      worker, if that worker has a capacity of 1. It equals remaining rounds * network bandwidth /
      evaluation speed. It is positive, and infinite if moving is free.

    Returns a mapping from blocks to workers.
    """
    if not capacity or min(capacity.values()) <= 0.0:
        raise ValueError(
            f"assign_blocks(capacity=...) needs workers of positive speed, got {capacity}"
        )
    assigner = _BlockAssigner(block_nbytes, capacity)
    assigner.keep_held_blocks(holders)
    holders_of_kept = {block: holders[block] for block in assigner.placed}
    assigner.spread_other_blocks()
    return assigner.balance(holders_of_kept, worth)


class _BlockAssigner:
    """The state of `assign_blocks`. A worker's *time* is its bytes divided by its capacity."""

    def __init__(self, block_nbytes: Sequence[float], capacity: Mapping[str, float]) -> None:
        self.placed: dict[int, str] = {}
        self._block_nbytes = block_nbytes
        self._capacity = capacity
        self._load_bytes = dict.fromkeys(capacity, 0.0)
        # The time that every worker would take if the load were perfectly balanced.
        self._fair_time = sum(block_nbytes) / sum(capacity.values())

    def keep_held_blocks(self, holders: Mapping[int, Collection[str]]) -> None:
        """Assign each block that a worker already holds to the least busy of its holders."""
        workers = self._capacity.keys()
        blocks = range(len(self._block_nbytes))
        held = [block for block in blocks if not workers.isdisjoint(holders.get(block, ()))]
        # Blocks that few workers hold are assigned first, since they leave the least choice. Blocks
        # that many workers hold can then even out the load.
        for block in sorted(held, key=lambda block: len(holders[block])):
            candidates = [worker for worker in workers if worker in holders[block]]
            time_with_block = partial(self._time, extra_bytes=self._block_nbytes[block])
            self._place(block, min(candidates, key=time_with_block))

    def spread_other_blocks(self) -> None:
        """Give the unassigned blocks to the workers that have less than their fair load."""
        quota = {
            worker: max(self._fair_time * capacity - self._load_bytes[worker], 0.0)
            for worker, capacity in self._capacity.items()
        }
        unassigned = {
            block: nbytes
            for block, nbytes in enumerate(self._block_nbytes)
            if block not in self.placed
        }
        for block, worker in _split_by_quota(unassigned, quota).items():
            self._place(block, worker)

    def balance(self, holders: Mapping[int, Collection[str]], worth: float) -> dict[int, str]:
        """Move blocks off the busiest workers, and return the best assignment on the way.

        A single move may save nothing, for example if two workers are equally busy. We therefore
        simulate a sequence of moves, and keep the step that saves most, net of its transfers.

        ``holders`` lists the workers that already have each block. A block that is not listed has
        to be loaded in any case, so moving it is free. ``worth`` is how many bytes can be
        transferred for the cost of one unit of `_time`.
        """
        busiest = max(self._capacity, key=self._time)
        initial_time = self._time(busiest)
        traffic_bytes = dict.fromkeys(self._capacity, 0.0)
        best = dict(self.placed)
        best_saving = 0.0
        while self._time(busiest) > TOLERANCE * self._fair_time:
            move = self._find_best_move(busiest)
            if move is None:
                break
            block, receiver = move
            nbytes = self._block_nbytes[block]
            self._load_bytes[busiest] -= nbytes
            self._place(block, receiver)
            needs_transfer = block in holders and receiver not in holders[block]
            if needs_transfer:
                traffic_bytes[busiest] += nbytes
                traffic_bytes[receiver] += nbytes

            busiest = max(self._capacity, key=self._time)
            transfer_time = max(traffic_bytes.values()) / worth
            saving = initial_time - self._time(busiest) - transfer_time
            if saving >= best_saving:
                best = dict(self.placed)
                best_saving = saving
        return best

    def _find_best_move(self, busiest: str) -> tuple[int, str] | None:
        """Search for the best block to move off the busiest worker, and for its receiver.

        The best move minimizes the larger of the two workers' times. Returns None if no move helps.
        """
        blocks = [block for block, worker in self.placed.items() if worker == busiest]
        receivers = [worker for worker in self._capacity if worker != busiest]
        best_move = None
        best_time = self._time(busiest) * (1.0 - 1e-9)  # A gain must exceed the rounding error.
        for block in blocks:
            nbytes = self._block_nbytes[block]
            sender_time = self._time(busiest, -nbytes)
            for receiver in receivers:
                time_after = max(sender_time, self._time(receiver, nbytes))
                if time_after < best_time:
                    best_move = (block, receiver)
                    best_time = time_after
        return best_move

    def _time(self, worker: str, extra_bytes: float = 0.0) -> float:
        return (self._load_bytes[worker] + extra_bytes) / self._capacity[worker]

    def _place(self, block: int, worker: str) -> None:
        self.placed[block] = worker
        self._load_bytes[worker] += self._block_nbytes[block]


def count_loads(placed: Mapping[int, str], block_nbytes: Sequence[float]) -> dict[str, float]:
    """Return the total bytes assigned to each worker that has at least one block."""
    loads = dict.fromkeys(placed.values(), 0.0)
    for block, worker in placed.items():
        loads[worker] += block_nbytes[block]
    return loads


def limit_capacity(
    capacity: Mapping[str, float], room_bytes: Mapping[str, float], total_bytes: float
) -> dict[str, float]:
    """Lower the speeds in ``capacity`` so that no worker is assigned more than its memory holds.

    Blocks that Dask spills to disk are read back in every round, which costs more than waiting for
    a slow worker. If total memory is insufficient, blocks are assigned in proportion to memory.
    """
    # If the data exceeds the total memory, every worker's room is stretched by this factor.
    overfill_factor = max(total_bytes / sum(room_bytes[worker] for worker in capacity), 1.0)
    # Workers fill up in this order. What a full worker cannot take is shared among the rest.
    unfilled = sorted(capacity, key=lambda worker: room_bytes[worker] / capacity[worker])
    bytes_of_full: dict[str, float] = {}
    while True:
        left_bytes = total_bytes - sum(bytes_of_full.values())
        bytes_per_capacity = left_bytes / sum(capacity[worker] for worker in unfilled)
        tightest = unfilled[0]
        max_bytes = overfill_factor * room_bytes[tightest]
        fits = bytes_per_capacity * capacity[tightest] <= max_bytes
        if fits or len(unfilled) == 1:
            break
        bytes_of_full[tightest] = max_bytes
        unfilled.remove(tightest)
    # A full worker gets the speed at which its proportional share just fills its room.
    lowered = {worker: nbytes / bytes_per_capacity for worker, nbytes in bytes_of_full.items()}
    return {**capacity, **lowered}


def _split_by_quota(nbytes: Mapping[int, float], quota: Mapping[str, float]) -> dict[int, str]:
    """Split blocks among workers so that each gets bytes in proportion to its ``quota``.

    Each worker gets consecutive blocks, because it can then add up their results before sending
    them; see `TreeSum`.
    """
    workers = list(quota)
    boundaries = list(accumulate(quota.values()))
    total_bytes = max(sum(nbytes.values()), 1e-300)  # avoids a division by zero
    quota_per_byte = boundaries[-1] / total_bytes
    placed = {}
    done_bytes = 0.0
    for block, size in nbytes.items():
        # Picture the blocks laid end to end, and that line divided into one interval per worker.
        # Each block goes to the worker whose interval contains the block's midpoint.
        middle = quota_per_byte * (done_bytes + size / 2)
        interval = bisect_left(boundaries, middle)
        placed[block] = workers[min(interval, len(workers) - 1)]
        done_bytes += size
    return placed


def cut_shards(
    placed: Mapping[int, str],
    block_nbytes: Sequence[float],
    per_worker: Mapping[str, int],
) -> list[tuple[str, tuple[int, ...]]]:
    """Split each worker's blocks into shards, which are groups evaluated by one task each.

    The blocks stay in order, and the shards of one worker are similar in size.

    - ``placed``: the worker of each block.
    - ``per_worker``: the maximum number of shards for each worker.
    """
    by_worker = group_by(sorted(placed), lambda block: placed[block])
    shards: list[tuple[str, tuple[int, ...]]] = []
    for worker, blocks in by_worker.items():
        split = split_blocks(blocks, block_nbytes, per_worker[worker])
        shards += [(worker, tuple(shard)) for shard in split]
    return shards


def split_blocks(
    blocks: Collection[int],
    block_nbytes: Sequence[float],
    max_parts: int,
) -> list[list[int]]:
    """Split blocks into consecutive parts of similar size."""
    target_bytes = sum(block_nbytes[block] for block in blocks) / max_parts
    parts: list[list[int]] = [[]]
    done_bytes = 0.0
    for block in sorted(blocks):
        # A block belongs to the part in which its midpoint lies.
        midpoint = done_bytes + block_nbytes[block] / 2
        last_part_end = target_bytes * len(parts)
        if parts[-1] and midpoint > last_part_end:
            parts.append([])
        parts[-1].append(block)
        done_bytes += block_nbytes[block]
    return parts


class WorkerSpeeds:
    """Running estimates of the speed of each worker in a cluster.

    A block is only moved if the time saved in the remaining rounds outweighs the transfer. We
    assume that ``expected_rounds`` rounds remain, or as many as have already run if that is more.
    """

    def __init__(self, block_nbytes: Sequence[float], expected_rounds: int = USUAL_ROUNDS) -> None:
        self._block_nbytes = block_nbytes
        self._expected_rounds = expected_rounds
        self._speed: dict[str, float] = {}
        self._warmed_up: set[str] = set()  # the workers that have had their first round
        # Each worker's measured speeds in the short rounds since blocks were last moved.
        self._since_move: dict[str, list[float]] = {}
        # Seconds of short rounds that remain until `_review` averages those speeds.
        self._review_in_s = math.inf
        # Whether the current speeds are such averages. This is true for one round at a time.
        self._has_mean_speeds = False

    def learn(
        self,
        measured: Mapping[str, float],
        overtaken: Sequence[tuple[str, float]],
        workers: Collection[str],
        busy_s: float = math.inf,
    ) -> None:
        """Update the estimates after a round whose busiest worker took ``busy_s`` seconds.

        - ``measured``: the speed of each worker that evaluated blocks.
        - ``overtaken``: workers that were so slow that a speculative copy of their task finished
          first, each with an upper bound on its speed.
        - ``workers``: all current workers.
        """
        # The median is that of the earlier rounds. Without any, it is 0 and raises no speed below.
        median_speed = self._median_speed(workers, default=0.0)
        active = measured.keys() | {worker for worker, _ in overtaken}
        self._raise_idle_speeds(self._speed.keys() - active, median_speed)

        # A worker's first task includes imports and data loading, so its first measured speed is
        # raised to at least the median.
        first_timers = active - self._warmed_up
        for worker, speed in measured.items():
            self._speed[worker] = max(speed, median_speed) if worker in first_timers else speed
        for worker, speed in overtaken:
            if worker not in first_timers:
                self._speed[worker] = min(self._speed.get(worker, math.inf), speed)
        self._warmed_up |= first_timers

        self._has_mean_speeds = False
        is_review_pending = self._review_in_s < math.inf
        if is_review_pending and busy_s < UNEVEN_S:
            self._review(measured, busy_s)

    def _raise_idle_speeds(self, idle: Iterable[str], median_speed: float) -> None:
        """Let idle workers' estimates creep up to the median, so that they get another chance."""
        for worker in idle:
            speed = self._speed[worker]
            if speed < median_speed:
                self._speed[worker] = min(speed * _IDLE_SPEED_GROWTH, median_speed)

    def note_move(self) -> None:
        """Record that blocks were moved, so that the load balance is checked again shortly."""
        # If this move was itself the result of such a review, no further one is scheduled.
        # Otherwise a block that is slow on every worker would be moved forever.
        follows_review = self._has_mean_speeds
        if not follows_review:
            self._since_move = {}
            self._review_in_s = _REVIEW_S

    def _review(self, measured: Mapping[str, float], busy_s: float) -> None:
        """Collect the speeds of a short round, and adopt their means once there are enough."""
        for worker, speed in measured.items():
            self._since_move.setdefault(worker, []).append(speed)
        self._review_in_s -= busy_s
        if self._review_in_s <= 0.0:
            for worker, speeds in self._since_move.items():
                # The first round is skipped because it includes the cost of the move itself.
                self._speed[worker] = statistics.harmonic_mean(speeds[1:] or speeds)
            self._review_in_s = math.inf
            self._has_mean_speeds = True

    def capacity(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> dict[str, float]:
        """Estimate the relative speed of each eligible worker, for `assign_blocks`."""
        median_speed = self._median_speed(threads, default=1.0)
        are_speeds_noisy = self._busiest_s(threads, placed) < UNEVEN_S and not self._has_mean_speeds
        max_ratio = _MAX_RATIO_SHORT if are_speeds_noisy else _MAX_RATIO
        capacity = {}
        for worker, n_threads in threads.items():
            ratio = self._speed.get(worker, median_speed) / median_speed
            clipped_ratio = min(max(ratio, 1.0 / max_ratio), max_ratio)
            capacity[worker] = n_threads * clipped_ratio
        return capacity

    def worth(self, n_rounds_so_far: int, bandwidth: float) -> float:
        """Return how many bytes are worth transferring to take one byte of load off a worker.

        A block is transferred once, at ``bandwidth`` bytes per second, but the time saved by moving
        it recurs in every remaining round. The result is the ``worth`` argument of `assign_blocks`.
        """
        median_speed = self._median_speed(self._speed, _INITIAL_SPEED)
        return max(n_rounds_so_far, self._expected_rounds) * bandwidth / median_speed

    def shards(
        self,
        threads: Mapping[str, int],
        placed: Mapping[int, str],
        max_shards: int,
        memory_bytes: Mapping[str, float],
    ) -> dict[str, int]:
        """Choose into how many shards (tasks) to divide each worker's blocks.

        A worker usually gets one. If it has a single thread, a long round gives it up to
        ``max_shards``, so that less is lost with it. Several threads would run those all at once.
        More are used if needed to keep each shard small relative to ``memory_bytes``, so that a
        failed shard can be retried on another worker, which must also hold its own blocks.
        """
        counts = {}
        for worker, load_bytes in count_loads(placed, self._block_nbytes).items():
            n_for_duration = 1
            if threads.get(worker, 1) == 1:
                busy_s = load_bytes / self._speed.get(worker, math.inf)
                n_for_duration = min(round(busy_s / _SHARD_S), max_shards)
            limit_bytes = memory_bytes.get(worker, math.inf)
            n_for_memory = math.ceil(load_bytes / (_SHARD_MEMORY * limit_bytes))
            counts[worker] = max(n_for_duration, n_for_memory, 1)
        return counts

    def is_uneven(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> bool:
        """Whether rebalancing may pay off, because a worker is overloaded or a fast one is idle."""
        return self._is_any_overloaded(threads, placed) or self._is_any_underused(threads, placed)

    def _is_any_overloaded(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> bool:
        """Whether a round takes much longer than it would with perfectly balanced loads."""
        n_workers = len(threads)
        n_blocks = len(self._block_nbytes)
        can_move_blocks = n_workers > 1 and n_blocks > n_workers
        busiest_s = self._busiest_s(threads, placed)
        # The speeds of short rounds are noisy, unless they are means over several rounds.
        are_speeds_reliable = busiest_s >= UNEVEN_S or self._has_mean_speeds
        if not (can_move_blocks and are_speeds_reliable):
            return False
        total_speed = sum(self._speed.get(worker, 0.0) * n for worker, n in threads.items())
        # The workers could evaluate this much in the same time, if none of them had to wait.
        achievable_bytes = busiest_s * total_speed
        threshold = _UNEVEN_REVIEWED if self._has_mean_speeds else _UNEVEN
        return achievable_bytes > threshold * sum(self._block_nbytes)

    def _is_any_underused(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> bool:
        """Whether there are blocks for all workers, yet one that is not known as slow has none."""
        if len(threads) > len(self._block_nbytes):
            return False
        slow_speed = self._median_speed(self._speed, default=1.0) / _MAX_RATIO_SHORT
        idle = threads.keys() - set(placed.values())
        return any(self._speed.get(worker, math.inf) > slow_speed for worker in idle)

    def _median_speed(self, workers: Collection[str], default: float) -> float:
        """Return the median speed of the given workers, or ``default`` if none is known."""
        speeds = [speed for worker, speed in self._speed.items() if worker in workers]
        return statistics.median(speeds) if speeds else default

    def _busiest_s(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> float:
        """Estimate the busiest worker's seconds per round, or 0 while speeds are unknown."""
        busiest_s = 0.0
        for worker, load_bytes in count_loads(placed, self._block_nbytes).items():
            if worker in threads:
                speed = self._speed.get(worker, math.inf) * threads[worker]
                busiest_s = max(busiest_s, load_bytes / speed)
        return busiest_s
