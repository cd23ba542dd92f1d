"""Decides which worker gets which block, by the blocks' sizes and the workers' speeds.

A speed is in bytes of blocks per second and thread, and is measured in every round. If other
workers did a worker's shard sooner, its speed is the one that it did not reach. A worker without
blocks is taken to be a little faster after each round, so that it gets another chance.

One short round says little, so it moves no blocks. But a worker that lost blocks for a moment's
delay has to get them back. So a move is reviewed: speeds are averaged over some seconds of short
rounds, and the placement is checked once more.
"""

from __future__ import annotations

import math
import statistics
from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import accumulate

# Blocks move away from a worker whose load exceeds its share by this factor.
TOLERANCE = 1.05
# A worker counts as at most this much slower or faster than the median.
_MOST_RATIO = 20.0
# Limit for rounds shorter than `UNEVEN_S`, whose speeds are mostly chance.
_MOST_RATIO_SHORT = 2.0
# Factor by which the speed of a worker without blocks grows in a round.
_FORGIVEN = 1.2
# Blocks are placed anew after a round that took this much longer than with even loads.
_UNEVEN = 1.4
UNEVEN_S = 0.5
# Seconds of short rounds after which a move is reviewed.
_REVIEW_S = 3.0
# Replaces `_UNEVEN` in a review, as mean speeds vary less.
_UNEVEN_REVIEWED = 1.12
# Speed before the first round, and the number of rounds of a usual fit.
_FIRST_SPEED = 1e9
USUAL_ROUNDS = 20
# A task costs some milliseconds, so shards take about this long. More than 4 shards per thread
# would hardly reduce what has to be done again when a worker is lost.
_SHARD_S = 0.5
MOST_SHARDS = 4
# Largest share of a worker's memory for the blocks of one shard.
_SHARD_MEMORY = 1 / 16


def assign_blocks(
    block_nbytes: Sequence[float],
    capacity: Mapping[str, float],
    holders: Mapping[int, Collection[str]],
    worth: float = math.inf,
) -> dict[int, str]:
    """Choose a worker for every block, so that all take about equally long.

    Blocks stay where they are unless moving them pays off.

    - ``block_nbytes``: bytes of each block.
    - ``capacity``: speed of each worker, in any unit. Workers get bytes in proportion to it.
    - ``holders``: workers that hold a block already.
    - ``worth``: bytes worth sending to make the busiest worker's load one byte smaller, for a
      worker of speed 1: the number of rounds to come times the bytes sent while one byte is
      evaluated. Positive; infinite if moving costs nothing.

    Returns the worker of each block.
    """
    if not capacity or min(capacity.values()) <= 0.0:
        raise ValueError(
            f"assign_blocks(capacity=...) needs workers of positive speed, got {capacity}"
        )
    placed: dict[int, str] = {}
    load = dict.fromkeys(capacity, 0.0)

    def busy(worker: str, more: float = 0.0) -> float:
        return (load[worker] + more) / capacity[worker]

    # Blocks with few holders choose first, and those with many go where there is room.
    held = {b for b in range(len(block_nbytes)) if set(holders.get(b, ())) & set(capacity)}
    for block in sorted(held, key=lambda b: (len(holders[b]), b)):
        candidates = [w for w in capacity if w in holders[block]]
        placed[block] = min(candidates, key=lambda w: busy(w, block_nbytes[block]))
        load[placed[block]] += block_nbytes[block]
    fair = sum(block_nbytes) / sum(capacity.values())
    due = {worker: max(fair * capacity[worker] - load[worker], 0.0) for worker in capacity}
    rest = {block: nbytes for block, nbytes in enumerate(block_nbytes) if block not in held}
    for block, worker in _share_out(rest, due).items():
        placed[block] = worker
        load[worker] += block_nbytes[block]

    start = max(map(busy, capacity))
    sent = dict.fromkeys(capacity, 0.0)
    best, most = dict(placed), 0.0
    # One move alone may save nothing, if two workers are equally busy. So several are tried, and
    # the first ones that together save most are made.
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
        if saved >= most:
            best, most = dict(placed), saved
    return best


def count_loads(placed: Mapping[int, str], block_nbytes: Sequence[float]) -> dict[str, float]:
    """Add up the bytes of the blocks of each worker that has some."""
    loads = dict.fromkeys(placed.values(), 0.0)
    for block, worker in placed.items():
        loads[worker] += block_nbytes[block]
    return loads


def limit_capacity(
    capacity: Mapping[str, float], room_bytes: Mapping[str, float], total_bytes: float
) -> dict[str, float]:
    """Lower the capacity of workers that have no room for their share of all blocks.

    Blocks that Dask spills to disk are read again in every round, which takes longer than to wait
    for a slow worker. If all together lack room, they are filled in proportion to it.
    """
    overfill = max(total_bytes / sum(room_bytes[worker] for worker in capacity), 1.0)
    others = sorted(capacity, key=lambda worker: room_bytes[worker] / capacity[worker])
    full: dict[str, float] = {}  # bytes of the workers that get as much as they have room for
    while True:
        left_bytes = total_bytes - sum(full.values())
        bytes_per_capacity = left_bytes / sum(capacity[worker] for worker in others)
        most_bytes = overfill * room_bytes[others[0]]
        if len(others) == 1 or bytes_per_capacity * capacity[others[0]] <= most_bytes:
            return {**capacity, **{w: nbytes / bytes_per_capacity for w, nbytes in full.items()}}
        full[others.pop(0)] = most_bytes


def _share_out(nbytes: Mapping[int, float], due: Mapping[str, float]) -> dict[int, str]:
    """Give each worker the bytes due to it. Neighbours stay together, as their sums add up."""
    workers, edges = list(due), list(accumulate(due.values()))
    scale = edges[-1] / max(sum(nbytes.values()), 1e-300)
    placed = {}
    done = 0.0
    for block, size in nbytes.items():
        # A block goes to the worker in whose share its middle lies.
        middle = scale * (done + size / 2)
        placed[block] = workers[min(bisect_left(edges, middle), len(workers) - 1)]
        done += size
    return placed


def _find_best_move(
    block_nbytes: Sequence[float],
    capacity: Mapping[str, float],
    placed: Mapping[int, str],
    load: Mapping[str, float],
    busiest: str,
) -> tuple[int, str] | None:
    """Find the move off the busiest worker that makes the busier of the two least busy."""
    moves = [(b, w) for b, at in placed.items() if at == busiest for w in capacity if w != busiest]

    def busier(move: tuple[int, str]) -> float:
        block, worker = move
        here = (load[busiest] - block_nbytes[block]) / capacity[busiest]
        return max(here, (load[worker] + block_nbytes[block]) / capacity[worker])

    best = min(moves, key=busier, default=None)
    now = load[busiest] / capacity[busiest] * (1.0 - 1e-9)
    return best if best is not None and busier(best) < now else None


def choose_resident(
    block_nbytes: Sequence[float],
    placed: Mapping[int, str],
    memory_bytes: Mapping[str, float],
    read_with_previous: Collection[int] = (),
) -> set[int]:
    """Choose the blocks that stay in memory, if there is no room for all.

    They are spread evenly over the blocks of each worker, so that it can evaluate one that stays
    while it reads the next one.

    - ``placed``: worker of each block.
    - ``memory_bytes``: memory of each worker for blocks. Workers that are missing have none.
    - ``read_with_previous``: blocks that are read together with the previous block, and stay with
      it.
    """
    chosen = set()
    for worker, available in memory_bytes.items():
        own = group_reads(
            (block for block, at in placed.items() if at == worker), read_with_previous
        )
        nbytes = [sum(block_nbytes[block] for block in run) for run in own]
        share = min(available / max(sum(nbytes), 1.0), 1.0)
        passed = kept = 0.0
        for run, run_nbytes in zip(own, nbytes, strict=True):
            passed += run_nbytes
            if kept + run_nbytes <= share * passed:
                kept += run_nbytes
                chosen.update(run)
    return chosen


def group_reads(blocks: Iterable[int], read_with_previous: Collection[int]) -> list[list[int]]:
    """Sort blocks, and group those that are read together.

    `read_with_previous` has the blocks that are read together with the previous one.
    """
    found: list[list[int]] = []
    for block in sorted(blocks):
        if block in read_with_previous and found and found[-1][-1] == block - 1:
            found[-1].append(block)
        else:
            found.append([block])
    return found


def cut_shards(
    placed: Mapping[int, str],
    block_nbytes: Sequence[float],
    per_worker: Mapping[str, int],
    read_with_previous: Collection[int] = (),
) -> list[tuple[str, tuple[int, ...]]]:
    """Cut each worker's blocks into shards, which are the units of scheduling.

    Shards have neighbouring blocks in order. Those of one worker have about equal bytes.

    - ``placed``: worker of each block.
    - ``per_worker``: largest number of shards of each worker.
    - ``read_with_previous``: blocks that are read together with the previous block, and are in its
      shard.
    """
    of_worker: dict[str, list[int]] = {}
    for block in sorted(placed):
        of_worker.setdefault(placed[block], []).append(block)
    cut = []
    for worker, blocks in of_worker.items():
        target = sum(block_nbytes[b] for b in blocks) / per_worker[worker]
        shard: list[int] = []
        done = 0.0
        n_cut = 0
        for run in group_reads(blocks, read_with_previous):
            nbytes = sum(block_nbytes[block] for block in run)
            if shard and done + nbytes / 2 > target * (n_cut + 1):
                cut.append((worker, tuple(shard)))
                shard = []
                n_cut += 1
            shard.extend(run)
            done += nbytes
        cut.append((worker, tuple(shard)))
    return cut


class WorkerSpeeds:
    """The speeds of a cluster's workers.

    A fit that has had more than ``expected_rounds`` is expected to go on for as many again.
    """

    def __init__(self, block_nbytes: Sequence[float], expected_rounds: int = USUAL_ROUNDS) -> None:
        self._block_nbytes = block_nbytes
        self._expected_rounds = expected_rounds
        self._speed: dict[str, float] = {}
        self._tried: set[str] = set()
        # Speeds in the short rounds since the last move, and the time left until it is reviewed.
        self._since_move: dict[str, list[float]] = {}
        self._review_in_s = math.inf
        self._has_mean_speeds = False  # true only in the round of a review

    def learn(
        self,
        measured: Mapping[str, float],
        overtaken: Sequence[tuple[str, float]],
        workers: Collection[str],
        busy_s: float = math.inf,
    ) -> None:
        """Learn from a round, in which the busiest worker computed for ``busy_s``.

        - ``measured``: speed of each worker that evaluated blocks.
        - ``overtaken``: workers whose shards others did sooner, and the speed that they did not
          reach.
        - ``workers``: all current workers.
        """
        typical = self._typical(workers, 0.0)
        late = {worker for worker, _ in overtaken}
        for worker in self._speed.keys() - measured.keys() - late:
            speed = self._speed[worker]
            self._speed[worker] = max(speed, min(speed * _FORGIVEN, typical))
        # The first task of a process imports modules and loads data, so it does not count as slow.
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
        """Note that blocks were moved, which the next short rounds review."""
        # A move by a review is final: a block that is costly wherever it is would move for ever.
        if not self._has_mean_speeds:
            self._since_move, self._review_in_s = {}, _REVIEW_S

    def _review(self, measured: Mapping[str, float], busy_s: float) -> None:
        for worker, speed in measured.items():
            self._since_move.setdefault(worker, []).append(speed)
        self._review_in_s -= busy_s
        if self._review_in_s <= 0.0:
            for worker, speeds in self._since_move.items():
                # In the first round, the blocks that were moved had to catch up.
                self._speed[worker] = statistics.harmonic_mean(speeds[1:] or speeds)
            self._review_in_s, self._has_mean_speeds = math.inf, True

    def capacity(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> dict[str, float]:
        """Estimate the speed of each worker that may be given blocks, for `assign_blocks`."""
        typical = self._typical(threads, 1.0)
        is_short = self._busiest_s(threads, placed) < UNEVEN_S and not self._has_mean_speeds
        most = _MOST_RATIO_SHORT if is_short else _MOST_RATIO
        return {
            worker: n_threads
            * min(max(self._speed.get(worker, typical) / typical, 1.0 / most), most)
            for worker, n_threads in threads.items()
        }

    def worth(self, n_rounds_so_far: int, bandwidth: float) -> float:
        """Estimate how many bytes are worth moving, for `assign_blocks`."""
        typical = self._typical(self._speed, _FIRST_SPEED)
        return max(n_rounds_so_far, self._expected_rounds) * bandwidth / typical

    def shards(
        self,
        threads: Mapping[str, int],
        placed: Mapping[int, str],
        most: int = MOST_SHARDS,
        memory_bytes: Mapping[str, int] | None = None,
    ) -> dict[str, int]:
        """Choose the number of shards for each worker: long rounds have up to `most` a thread.

        A shard has to fit into the memory of another worker beside the blocks of that one, so there
        are more where they would fill much of the ``memory_bytes``.
        """
        counts = {}
        for worker, load in count_loads(placed, self._block_nbytes).items():
            n_threads = threads.get(worker, 1)
            speed = self._speed.get(worker, math.inf)
            thread_s = load / (speed * n_threads)
            n_shards = n_threads * min(max(round(thread_s / _SHARD_S), 1), most)
            limit = (memory_bytes or {}).get(worker, 0)
            n_fitting = math.ceil(load / (_SHARD_MEMORY * limit)) if limit else 1
            counts[worker] = max(n_shards, n_fitting)
        return counts

    def is_uneven(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> bool:
        """Whether moving blocks may pay off, as a worker is too busy or could help and is idle."""
        n_blocks, busiest_s = len(self._block_nbytes), self._busiest_s(threads, placed)
        if 1 < len(threads) < n_blocks and (busiest_s >= UNEVEN_S or self._has_mean_speeds):
            speed = sum(self._speed.get(worker, 0.0) * n for worker, n in threads.items())
            most = _UNEVEN_REVIEWED if self._has_mean_speeds else _UNEVEN
            if busiest_s * speed > most * sum(self._block_nbytes):
                return True
        least = self._typical(self._speed, 1.0) / _MOST_RATIO_SHORT
        idle = threads.keys() - set(placed.values())
        return len(threads) <= n_blocks and any(self._speed.get(w, math.inf) > least for w in idle)

    def _typical(self, workers: Collection[str], otherwise: float) -> float:
        """Return the median speed of some workers, if any is known."""
        known = [speed for worker, speed in self._speed.items() if worker in workers]
        return statistics.median(known) if known else otherwise

    def _busiest_s(self, threads: Mapping[str, int], placed: Mapping[int, str]) -> float:
        """Seconds that the busiest worker's blocks should take; 0 while speeds are unknown."""
        return max(
            (
                load / (self._speed.get(worker, math.inf) * threads[worker])
                for worker, load in count_loads(placed, self._block_nbytes).items()
                if worker in threads
            ),
            default=0.0,
        )
