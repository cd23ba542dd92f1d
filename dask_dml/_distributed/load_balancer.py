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
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate

from dask_dml._engine.residency import group_reads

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
# Maximum number of tasks per thread in a round. More would barely reduce the work that must be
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
    placed: dict[int, str] = {}
    load = dict.fromkeys(capacity, 0.0)

    def busy(worker: str, more: float = 0.0) -> float:
        return (load[worker] + more) / capacity[worker]

    # Blocks that few workers hold are assigned first, since they leave the least choice. Blocks
    # that many workers hold can then even out the load.
    held = {b for b in range(len(block_nbytes)) if set(holders.get(b, ())) & set(capacity)}
    for block in sorted(held, key=lambda b: (len(holders[b]), b)):
        candidates = [w for w in capacity if w in holders[block]]
        placed[block] = min(candidates, key=lambda w: busy(w, block_nbytes[block]))
        load[placed[block]] += block_nbytes[block]
    fair = sum(block_nbytes) / sum(capacity.values())
    quota = {worker: max(fair * capacity[worker] - load[worker], 0.0) for worker in capacity}
    unassigned = {block: nbytes for block, nbytes in enumerate(block_nbytes) if block not in held}
    for block, worker in _split_by_quota(unassigned, quota).items():
        placed[block] = worker
        load[worker] += block_nbytes[block]

    start = max(map(busy, capacity))
    sent = dict.fromkeys(capacity, 0.0)
    best = dict(placed)
    best_saving = 0.0
    # A single move may save nothing, for example if two workers are equally busy. We therefore
    # simulate a sequence of moves, and keep the assignment from the step that saved the most time.
    while busy(busiest := max(capacity, key=busy)) > TOLERANCE * fair:
        move = _find_best_move(block_nbytes, capacity, placed, load, busiest)
        if move is None:
            break
        block, worker = move
        load[busiest] -= block_nbytes[block]
        load[worker] += block_nbytes[block]
        placed[block] = worker
        if block in held and worker not in holders[block]:
            sent[busiest] += block_nbytes[block]
            sent[worker] += block_nbytes[block]
        saved = start - max(map(busy, capacity)) - max(sent.values()) / worth
        if saved >= best_saving:
            best = dict(placed)
            best_saving = saved
    return best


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
    overfill = max(total_bytes / sum(room_bytes[worker] for worker in capacity), 1.0)
    others = sorted(capacity, key=lambda worker: room_bytes[worker] / capacity[worker])
    full: dict[str, float] = {}  # bytes assigned to each worker that is limited by its memory
    while True:
        left_bytes = total_bytes - sum(full.values())
        bytes_per_capacity = left_bytes / sum(capacity[worker] for worker in others)
        max_bytes = overfill * room_bytes[others[0]]
        if len(others) == 1 or bytes_per_capacity * capacity[others[0]] <= max_bytes:
            return {**capacity, **{w: nbytes / bytes_per_capacity for w, nbytes in full.items()}}
        full[others.pop(0)] = max_bytes


def _split_by_quota(nbytes: Mapping[int, float], quota: Mapping[str, float]) -> dict[int, str]:
    """Split blocks among workers so that each gets bytes in proportion to its ``quota``.

    Each worker gets consecutive blocks, because it can then add up their results before sending
    them; see `TreeSum`.
    """
    workers = list(quota)
    boundaries = list(accumulate(quota.values()))
    scale = boundaries[-1] / max(sum(nbytes.values()), 1e-300)
    placed = {}
    done = 0.0
    for block, size in nbytes.items():
        # Picture the blocks laid end to end, and that line divided into one interval per worker.
        # Each block goes to the worker whose interval contains the block's midpoint.
        middle = scale * (done + size / 2)
        placed[block] = workers[min(bisect_left(boundaries, middle), len(workers) - 1)]
        done += size
    return placed


def _find_best_move(
    block_nbytes: Sequence[float],
    capacity: Mapping[str, float],
    placed: Mapping[int, str],
    load: Mapping[str, float],
    busiest: str,
) -> tuple[int, str] | None:
    """Search for the best block to move off the busiest worker, and for its destination.

    The best move minimizes the larger of the two workers' run times. Returns None if no move helps.
    """
    moves = [(b, w) for b, at in placed.items() if at == busiest for w in capacity if w != busiest]

    def busier(move: tuple[int, str]) -> float:
        block, worker = move
        here = (load[busiest] - block_nbytes[block]) / capacity[busiest]
        return max(here, (load[worker] + block_nbytes[block]) / capacity[worker])

    best = min(moves, key=busier, default=None)
    now = load[busiest] / capacity[busiest] * (1.0 - 1e-9)
    return best if best is not None and busier(best) < now else None


def cut_shards(
    placed: Mapping[int, str],
    block_nbytes: Sequence[float],
    per_worker: Mapping[str, int],
    read_with_previous: Collection[int] = (),
) -> list[tuple[str, tuple[int, ...]]]:
    """Split each worker's blocks into shards, which are groups evaluated by one task each.

    The blocks stay in order, and the shards of one worker are similar in size.

    - ``placed``: the worker of each block.
    - ``per_worker``: the maximum number of shards for each worker.
    - ``read_with_previous``: blocks that are read together with the preceding block, and must
      therefore be in the same shard.
    """
    by_worker: dict[str, list[int]] = {}
    for block in sorted(placed):
        by_worker.setdefault(placed[block], []).append(block)
    shards = []
    for worker, blocks in by_worker.items():
        target = sum(block_nbytes[b] for b in blocks) / per_worker[worker]
        shard: list[int] = []
        done = 0.0
        n_cut = 0
        for group in group_reads(blocks, read_with_previous):
            nbytes = sum(block_nbytes[block] for block in group)
            if shard and done + nbytes / 2 > target * (n_cut + 1):
                shards.append((worker, tuple(shard)))
                shard = []
                n_cut += 1
            shard.extend(group)
            done += nbytes
        shards.append((worker, tuple(shard)))
    return shards


class WorkerSpeeds:
    """Running estimates of the speed of each worker in a cluster.

    A block is only moved if the time saved in the remaining rounds outweighs the transfer. We
    assume that ``expected_rounds`` rounds remain, or as many as have already run if that is more.
    """

    def __init__(self, block_nbytes: Sequence[float], expected_rounds: int = USUAL_ROUNDS) -> None:
        self._block_nbytes = block_nbytes
        self._expected_rounds = expected_rounds
        self._speed: dict[str, float] = {}
        self._tried: set[str] = set()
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
        typical = self._typical(workers, 0.0)
        late = {worker for worker, _ in overtaken}
        for worker in self._speed.keys() - measured.keys() - late:
            speed = self._speed[worker]
            self._speed[worker] = max(speed, min(speed * _IDLE_SPEED_GROWTH, typical))
        # A worker's first task includes imports and data loading, so its first measured speed is
        # raised to at least the median.
        untried = (measured.keys() | late) - self._tried
        for worker, speed in measured.items():
            self._speed[worker] = max(speed, typical) if worker in untried else speed
        for worker, speed in overtaken:
            if worker not in untried:
                self._speed[worker] = min(self._speed.get(worker, math.inf), speed)
        self._tried |= untried
        self._has_mean_speeds = False
        if busy_s < UNEVEN_S and self._review_in_s < math.inf:
            self._review(measured, busy_s)

    def note_move(self) -> None:
        """Record that blocks were moved, so that the load balance is checked again shortly."""
        # If this move was itself the result of a follow-up check, no further check is scheduled.
        # Otherwise a block that is slow on every worker would be moved forever.
        if not self._has_mean_speeds:
            self._since_move = {}
            self._review_in_s = _REVIEW_S

    def _review(self, measured: Mapping[str, float], busy_s: float) -> None:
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
        typical = self._typical(threads, 1.0)
        is_short = self._busiest_s(threads, placed) < UNEVEN_S and not self._has_mean_speeds
        max_ratio = _MAX_RATIO_SHORT if is_short else _MAX_RATIO
        return {
            worker: n_threads
            * min(max(self._speed.get(worker, typical) / typical, 1.0 / max_ratio), max_ratio)
            for worker, n_threads in threads.items()
        }

    def worth(self, n_rounds_so_far: int, bandwidth: float) -> float:
        """Return how many bytes are worth transferring to take one byte of load off a worker.

        A block is transferred once, at ``bandwidth`` bytes per second, but the time saved by moving
        it recurs in every remaining round. The result is the ``worth`` argument of `assign_blocks`.
        """
        typical = self._typical(self._speed, _INITIAL_SPEED)
        return max(n_rounds_so_far, self._expected_rounds) * bandwidth / typical

    def shards(
        self,
        threads: Mapping[str, int],
        placed: Mapping[int, str],
        max_per_thread: int = MAX_SHARDS,
        memory_bytes: Mapping[str, int] | None = None,
    ) -> dict[str, int]:
        """Choose into how many shards (tasks) to divide each worker's blocks.

        Short rounds use one shard per thread, and longer rounds up to ``max_per_thread``. More are
        used if needed to keep each shard small relative to ``memory_bytes``. This ensures that a
        failed shard can be retried on another worker, which must also hold its own blocks.
        """
        counts = {}
        for worker, load in count_loads(placed, self._block_nbytes).items():
            n_threads = threads.get(worker, 1)
            speed = self._speed.get(worker, math.inf)
            thread_s = load / (speed * n_threads)
            n_shards = n_threads * min(max(round(thread_s / _SHARD_S), 1), max_per_thread)
            limit = (memory_bytes or {}).get(worker, 0)
            n_fitting = math.ceil(load / (_SHARD_MEMORY * limit)) if limit else 1
            counts[worker] = max(n_shards, n_fitting)
        return counts

    def is_uneven(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> bool:
        """Whether rebalancing may pay off, because a worker is overloaded or a fast one is idle."""
        n_blocks = len(self._block_nbytes)
        busiest_s = self._busiest_s(threads, placed)
        if 1 < len(threads) < n_blocks and (busiest_s >= UNEVEN_S or self._has_mean_speeds):
            speed = sum(self._speed.get(worker, 0.0) * n for worker, n in threads.items())
            threshold = _UNEVEN_REVIEWED if self._has_mean_speeds else _UNEVEN
            if busiest_s * speed > threshold * sum(self._block_nbytes):
                return True
        min_speed = self._typical(self._speed, 1.0) / _MAX_RATIO_SHORT
        idle = threads.keys() - set(placed.values())
        return len(threads) <= n_blocks and any(
            self._speed.get(w, math.inf) > min_speed for w in idle
        )

    def _typical(self, workers: Collection[str], default: float) -> float:
        """Return the median speed of the given workers, or ``default`` if none is known."""
        known = [speed for worker, speed in self._speed.items() if worker in workers]
        return statistics.median(known) if known else default

    def _busiest_s(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> float:
        """Estimate the busiest worker's seconds per round, or 0 while speeds are unknown."""
        return max(
            (
                load / (self._speed.get(worker, math.inf) * threads[worker])
                for worker, load in count_loads(placed, self._block_nbytes).items()
                if worker in threads
            ),
            default=0.0,
        )
