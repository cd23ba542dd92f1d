"""Runs fits on a Dask cluster."""

from __future__ import annotations

import math
import secrets
import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, TypeVar

from distributed import Client
from distributed.comm.addressing import get_address_host
from distributed.utils import get_ip

from dask_dml._asynchronous.runner import ClusterNetwork
from dask_dml._asynchronous.transport.nats_broker import open_broker
from dask_dml._data.block_source import READ_AHEAD, ArraySource, DaskSource, Source
from dask_dml._distributed.block_manager import Blocks, Holders, TaskRecord
from dask_dml._distributed.client import sending_promptly
from dask_dml._distributed.faults.monitor_client import FaultLog, MonitorClient
from dask_dml._distributed.faults.policy import FaultPolicy
from dask_dml._distributed.load_balancer import (
    MOST_SHARDS,
    USUAL_ROUNDS,
    WorkerSpeeds,
    assign_blocks,
    count_loads,
    cut_shards,
    limit_capacity,
)
from dask_dml._distributed.retries import straggler_limit_s
from dask_dml._distributed.round import ClusterRound, Shard
from dask_dml._distributed.rpc import Answer, Calls
from dask_dml._distributed.tasks import TaskSubmitter, new_run_id
from dask_dml._distributed.vertical import ColumnPartBlocks
from dask_dml._distributed.worker_registry import WorkerRegistry, address_of, claim_cluster
from dask_dml._engine.fault_events import FaultEvent
from dask_dml._engine.query import (
    Block,
    Executor,
    PassedState,
    Query,
    RoundResult,
    Step,
    Stopwatch,
    Summed,
    check_aggregate,
)
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError, DaskDMLError

A = TypeVar("A", bound=Summed)
S = TypeVar("S")

# Share of the workers' memory that blocks may fill. Dask spills to disk above 0.6.
RESIDENT_SHARE = 0.5
# Memory of a worker process with this package and its compiled kernels.
_PROCESS_BYTES = 450_000_000
# Copies of a part of a table while it is read: the file's, the frame's and the encoded one.
_COPIES_READ = 3
# Larger sums than this are added up by workers if there are more than a few of them.
_LARGE_BYTES = 4 * 1024 * 1024
_FEW_SHARDS = 2
# Fewest rounds in which a state passes through all blocks: more cost time, and with fewer of them a
# lost worker costs more.
_CHAIN_ROUNDS = 16
# Seconds for which a list of workers is good while the monitor reports nothing.
_REFRESH_S = 1.0
# Each shard of column parts sends a gradient, besides its scores. So a worker has at most one shard
# for this many rows of the data per column.
_GRADIENT_ROWS = 5


class ClusterExecutor(Executor):
    """Evaluates blocks on a Dask cluster.

    - ``client``: synchronous. The executor waits for workers that are starting.
    - ``run_id``: a part of the keys of all tasks.
    - ``policy``: handling of workers that fall silent, die or leave.
    - ``expected_rounds``: blocks move only if that pays off within them.

    `WorkerRegistry` names the errors if the cluster has no such workers.
    """

    def __init__(
        self,
        client: Client,
        source: Source,
        run_id: str | None = None,
        policy: FaultPolicy | None = None,
        expected_rounds: int = USUAL_ROUNDS,
    ) -> None:
        self.client = client
        self.source = source
        self.run_id = run_id or new_run_id()
        self.policy = policy or FaultPolicy()
        self._columns = source.columns
        self._is_on_cluster = isinstance(source, DaskSource) and source.is_on_cluster
        self.block_nbytes = [max(nbytes, 1.0) for nbytes in source.block_nbytes]
        self._column_block_nbytes = [max(nbytes, 1.0) for nbytes in source.column_block_nbytes]
        # Column blocks of each owner; an empty name stands for data without an owner.
        self._blocks_of: dict[str, list[int]] = {}
        for number in range(len(self._column_block_nbytes)):
            self._blocks_of.setdefault(self._columns.owner(number), []).append(number)
        self._speeds = WorkerSpeeds(self._column_block_nbytes, expected_rounds)
        # Seconds of earlier rounds, and bytes of their last sum, by the label of the query.
        self._rounds_s: dict[str, list[float]] = {}
        self._n_rounds_so_far = 0
        self._answer_nbytes: dict[str, int] = {}
        # For each BLAS library, a worker that uses it.
        self._blas_users: dict[str, str] = {}
        with ExitStack() as opened:
            opened.enter_context(claim_cluster(client))
            owners = list(filter(None, self._blocks_of))
            self.workers = WorkerRegistry(
                client, self.policy.wait_for_workers_s, owners, sum(self.block_nbytes)
            )
            self._unable = self.workers.paused
            self.is_resident = self._fits_in_memory()
            opened.enter_context(sending_promptly(client))
            restriction = self.workers.restriction
            self.monitor = MonitorClient(client, self.policy, self.run_id, restriction)
            opened.callback(self.monitor.close)
            self.log = FaultLog(self.monitor, self.run_id)
            self.tasks = TaskSubmitter(client, restriction, self.run_id)
            self.blocks = (ColumnPartBlocks if self._columns.n_parts > 1 else Blocks)(self)
            opened.callback(self.blocks.release)
            # The blocks, if their columns lie in several places.
            self.parts = self.blocks if isinstance(self.blocks, ColumnPartBlocks) else None
            self._calls = Calls(client, self.monitor, self.run_id, len(self.block_nbytes))
            opened.callback(self._calls.close)
            self.blocks.load()
            self._opened = opened.pop_all()

    def ask(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        """Ask all blocks, add up the answers, and adapt to changes among the workers."""
        watch, kind, placed = Stopwatch(), query.label, dict(self.blocks.placed)
        shards = self._cut_shards(1 if query.is_joint or query.is_bulky else MOST_SHARDS)
        is_large = (
            self.parts is None
            and len(shards) > _FEW_SHARDS
            and (self._answer_nbytes.get(kind) or query.answer_nbytes) > _LARGE_BYTES
        )
        with self._open_round(query, round, is_large) as round_:
            round_.run(shards, self._prepare_call(query, shards))
            busy_s = self._learn_speeds(round_)
            self._compare_blas(round_.records)
            seconds = watch.seconds
            faults = self._redistribute(seconds, kind, round_)
        if self.blocks.placed != placed:
            self._speeds.note_move()
        total = round_.total.value
        self._answer_nbytes[kind] = 0 if query.is_bulky else total.nbytes
        return RoundResult(
            query.finish(total),
            seconds,
            busy_s,
            round_.nbytes,
            faults,
            query.share,
            self.blocks.placed,
        )

    @contextmanager
    def _open_round(
        self, query: Query[A], number: int, is_large: bool = False
    ) -> Iterator[ClusterRound[A]]:
        """Open a round, and explain its errors."""
        check_aggregate(query, self.source)
        round_ = ClusterRound[A](self, query, self._n_rounds_so_far, number, is_large)
        self._n_rounds_so_far += 1
        try:
            yield round_
        except DaskDMLError:
            raise
        except Exception as error:
            raise round_.explain_error(error) from error
        finally:
            round_.close()

    def derive(self, step: Step) -> None:
        self.blocks.derive(step)

    def chain(self, function: Callable[[S, Block], S], state: S) -> S:
        """Pass a state from block to block, in rounds of neighbouring blocks of one worker.

        It travels from worker to worker. The last state of each worker stays, so that Dask repeats
        few blocks if another one is lost.
        """
        passed: Any = state
        kept: dict[str, Any] = {}
        n_blocks, start, number = len(self.block_nbytes), 0, 0
        try:
            while start < n_blocks:
                placed, stop = self.blocks.placed, start + 1
                worker, most = placed[start], start + max(n_blocks // _CHAIN_ROUNDS, 1)
                while stop < min(most, n_blocks) and placed[stop] == worker:
                    stop += 1
                watch = Stopwatch()
                with self._open_round(PassedState(function, passed), number) as round_:
                    round_.run([(worker, tuple(range(start, stop)))])
                    passed = kept[worker] = round_.answer
                    self._redistribute(watch.seconds, "chain", round_)
                start, number = stop, number + 1
            last: S = passed.result()
            return last
        finally:
            for future in kept.values():
                future.release()

    @contextmanager
    def open_network(self, transport: str) -> Iterator[ClusterNetwork]:
        """Open the network of members that train together, one for each thread of the workers."""
        if not self.monitor.is_watching:
            raise ClusterError(
                "a fit out of step needs the fault monitor on the scheduler, which knows its "
                "workers: have the scheduler run dask_dml, with FaultPolicy(monitor=True)"
            )
        phase, key = self._n_rounds_so_far, secrets.token_bytes(32)
        scheduler = get_address_host(address_of(self.client))
        with open_broker(get_ip(scheduler)) if transport == "mq" else nullcontext("") as url:
            yield ClusterNetwork(self.run_id, phase, transport, url, key)

    def publish(self, event: FaultEvent) -> None:
        self.monitor.publish(event)

    def close(self) -> None:
        """Release everything that this run holds on the cluster; data that others hold stays."""
        self._opened.close()

    # -- which worker gets which block ------------------------------------------------------

    def _fits_in_memory(self) -> bool:
        if self._is_on_cluster:
            return True
        room_bytes = self._find_room()
        for owner, blocks in self._blocks_of.items():
            nbytes = sum(self._column_block_nbytes[block] for block in blocks)
            have = sum(room_bytes.get(worker, 0.0) for worker in self.workers.workers_of(owner))
            if nbytes <= have:
                continue
            if isinstance(self.source, ArraySource):
                raise ClusterError(
                    f"X has {nbytes / 1e9:.3g} GB in this process, and blocks may take "
                    f"{have / 1e9:.3g} GB of the workers' memory: write it with "
                    "dask_dml.write_dataset and fit the dataset, which is read in parts, or fit "
                    "here with Runtime(client='local')"
                )
            return False
        return True

    def _find_room(self) -> dict[str, float]:
        """Return each worker's bytes for resident blocks: at least 1, infinite without a limit."""
        # Parts of a table are larger than its blocks, and take more while they are read.
        read_nbytes = 0.0 if self._is_on_cluster else self.source.read_nbytes
        in_use = _PROCESS_BYTES + _COPIES_READ * read_nbytes if read_nbytes else 0.0
        return {
            worker: max(min(RESIDENT_SHARE * limit, limit - in_use), 1.0) if limit else math.inf
            for worker, limit in self.workers.memory_limits().items()
        }

    def memory_for_blocks(self, read_nbytes: float) -> dict[str, float]:
        """Memory of each worker for blocks that stay, if not all blocks can stay.

        `read_nbytes` is the size of the largest read.
        """
        # Blocks that are read ahead exist twice, raw and encoded, and freed memory returns late.
        in_use = 2 * (READ_AHEAD + 1) * read_nbytes
        return {
            worker: max(RESIDENT_SHARE * (limit - _PROCESS_BYTES) - threads * in_use, 0.0)
            for worker, limit in self.workers.memory_limits().items()
            if (threads := self.workers.threads.get(worker))
        }

    def _able(self) -> dict[str, int]:
        """Threads of the workers that are not in `_unable`; if none is left, of all."""
        threads = self.workers.threads
        return {w: n for w, n in threads.items() if w not in self._unable} or threads

    def choose_workers(self, holders: Holders) -> dict[int, str]:
        """Choose a worker for each column block, given the workers that hold it."""
        capacity = self._speeds.capacity(self._able(), self.blocks.placed)
        worth = self._speeds.worth(self._n_rounds_so_far, self.workers.bandwidth)
        room_bytes = self._find_room() if self.is_resident else {}
        placed: dict[int, str] = {}
        for owner, blocks in self._blocks_of.items():
            allowed = self.workers.workers_of(owner) if owner else capacity
            theirs = {worker: capacity.get(worker, 1.0) for worker in allowed}
            if not theirs:
                # The owner's workers are gone for now, and nobody else may have the blocks.
                placed |= {block: self.blocks.placed[block] for block in blocks}
                continue
            nbytes = [self._column_block_nbytes[block] for block in blocks]
            held = {n: holders[block] for n, block in enumerate(blocks) if block in holders}
            found = assign_blocks(nbytes, theirs, held, worth)
            loads = count_loads(found, nbytes)
            if room_bytes.keys() >= theirs.keys() and any(loads[w] > room_bytes[w] for w in loads):
                found = assign_blocks(nbytes, limit_capacity(theirs, room_bytes, sum(nbytes)), held)
            placed |= {blocks[number]: worker for number, worker in found.items()}
        return placed

    def _is_even(self) -> bool:
        """Whether blocks are shared as evenly as pays off."""
        placed = self.blocks.placed
        holders = {block: (worker,) for block, worker in placed.items()}
        is_uneven = self._speeds.is_uneven(self._able(), placed)
        return not is_uneven or self.choose_workers(holders) == placed

    def _cut_shards(self, most_a_thread: int) -> list[Shard]:
        """Cut the blocks of each worker into the shards of the next round.

        If rows are split by columns, a block is in a shard of the worker that has its target.
        """
        columns, placed = self._columns, self.blocks.placed
        limits = self.workers.memory_limits() if self.is_resident else None
        counts = self._speeds.shards(self.workers.threads, placed, most_a_thread, limits)
        if self.parts is not None:
            most = max(sum(self.source.row_chunks) // (_GRADIENT_ROWS * columns.edges[-1]), 1)
            counts = {worker: min(n_shards, most) for worker, n_shards in counts.items()}
        # A worker of two owners has shards of each: if it dies, no other may have both.
        groups = self._blocks_of.values() if self.parts is None else [range(len(self.block_nbytes))]
        shards: list[Shard] = []
        for blocks in groups:
            at = {block: placed[columns.in_block(block)[columns.of_target]] for block in blocks}
            shards += cut_shards(at, self.block_nbytes, counts, self.blocks.read_with_previous)
        return shards

    def _learn_speeds(self, round_: ClusterRound[Any]) -> dict[str, float]:
        """Learn from a round how fast workers are; return the computing time of each."""
        busy_s: dict[str, float] = {}
        done: dict[str, float] = {}
        for record in round_.records:
            worker = record.worker
            busy_s[worker] = busy_s.get(worker, 0.0) + record.busy_s
            nbytes = sum(self._column_block_nbytes[block] for block in record.column_blocks)
            done[worker] = done.get(worker, 0.0) + nbytes
        threads = self.workers.threads
        # A worker that has only evaluated targets has no bytes, and shows no speed.
        measured = {w: nbytes / max(busy_s[w], 1e-9) for w, nbytes in done.items() if nbytes}
        thread_s = {worker: busy / threads.get(worker, 1) for worker, busy in busy_s.items()}
        self._speeds.learn(measured, round_.overtaken, threads, max(thread_s.values(), default=0.0))
        return thread_s

    def _prepare_call(
        self, query: Query[Any], shards: Sequence[Shard]
    ) -> Callable[[], Answer] | None:
        """Prepare a call that runs the round without tasks, if it is short enough for that."""
        times_s = self._rounds_s.get(query.label)
        is_whole = self.is_resident and self.parts is None
        if not times_s or not is_whole or query.is_joint:
            return None
        usual_s, brief = statistics.median_low(times_s[-3:]), query.brief
        if not self._calls.is_suitable(brief.nbytes, self._answer_nbytes[query.label], usual_s):
            return None
        limit_s = straggler_limit_s(usual_s, self.policy.speculation_factor)
        is_direct = self.workers.are_on_this_machine
        return partial(self._calls.call, brief, limit_s, shards, self.blocks.keys(), is_direct)

    def _compare_blas(self, records: Iterable[TaskRecord]) -> None:
        """Report once if workers use different BLAS libraries: last bits of sums then differ."""
        known = self._blas_users
        self._blas_users = {each.blas: each.worker for each in records if each.blas} | known
        if len(self._blas_users) > 1 >= len(known):
            found = "; ".join(f"{blas} on {at}" for blas, at in sorted(self._blas_users.items()))
            action = (
                "none: the last digits of this fit depend on who sums what; start all workers "
                "with the same OPENBLAS_CORETYPE in their environment"
            )
            self.log.report("blas-differs", "", found, action)

    def _redistribute(
        self, seconds: float, kind: str, round_: ClusterRound[Any]
    ) -> tuple[FaultEvent, ...]:
        """Redistribute the blocks if workers left, joined, fell silent or became slow.

        Returns the fault events since the last round.
        """
        earlier = self._rounds_s.setdefault(kind, [])
        # Read this before events: a suspect that is seen here then has its event too.
        unavailable = self.monitor.unavailable
        self.log.read_monitor()
        # If others did the work of a worker, it may be gone, and its event still on the way.
        is_usual = set(self.blocks.placed.values()) <= {each.worker for each in round_.records}
        is_quiet = is_usual and self.monitor.is_watching and self.log.is_empty
        now = self.workers.refresh(_REFRESH_S if is_quiet else 0.0)
        unable = (unavailable | self.workers.paused) & now.keys()
        before = self.workers.threads
        is_calm = now == before and unable == self._unable and self._is_even()
        if not now or (is_calm and self.log.is_empty):
            earlier.append(seconds)
            return self.log.take_events(0.0, self.workers.newcomers)
        misfits = self.workers.admit(now)
        arrived = (self.workers.threads.keys() | misfits.keys()) - before.keys()
        gone = [worker for worker in before if worker not in now]
        self._unable = frozenset(unable)
        # Before blocks are moved, since what their workers took along is not known afterwards.
        for worker in gone:
            self._report_departure(worker, round_)
        n_moved = 0
        if not is_calm:
            # Paused workers can still send their blocks to others, suspects may not be able to.
            n_moved = self.blocks.place(unavailable & now.keys())
        if n_moved and not gone and not arrived:
            names = ", ".join(sorted(unable)) or "none"
            evidence = f"loads were uneven, or workers were silent or paused: {names}"
            self.log.report("blocks-placed", "", evidence, f"{n_moved} moved or made again")
        for worker in sorted(arrived):
            action = f"{self._count_blocks(worker)} blocks given to it ({n_moved} moved in all)"
            if worker in misfits:
                action = f"given nothing: its dask_dml is {misfits[worker]}, not {__version__}"
            self.log.report_worker("worker-joined", worker, "new with the scheduler", action, 0)
        if earlier:
            extra_s = max(seconds - statistics.median(earlier), 0.0)
        else:  # in the first round of its kind, others do the share of those that are gone
            extra_s = seconds * len(gone) / max(len(before), 1)
        return self.log.take_events(extra_s, self.workers.newcomers)

    def _count_blocks(self, worker: str) -> int:
        """Count the blocks of which a worker has at least some columns."""
        placed = self.blocks.placed.items()
        return len({self._columns.block(block) for block, at in placed if at == worker})

    def _report_departure(self, worker: str, round_: ClusterRound[Any]) -> None:
        """Report why a worker is gone, and how many blocks were lost with it."""
        removals = [
            event
            for _, event in self.client.get_events(worker)
            if isinstance(event, Mapping) and event.get("action") == "remove-worker"
        ]
        kind, evidence = "worker-lost", "not among the scheduler's running workers any more"
        lost: set[int] = set()
        if removals:
            if removals[-1]["expected"]:
                kind, evidence = "worker-left", "retired or closed on request"
            if self.is_resident:
                lost = self.blocks.find_blocks(removals[-1]["lost-computed-tasks"])
            else:
                lost = round_.find_blocks(removals[-1]["processing-tasks"])
        n_blocks = self._count_blocks(worker)
        action = f"its {n_blocks} blocks placed anew" if n_blocks else "it had no blocks any more"
        action += f"; workers now: {len(self._able())}"
        self.log.report_worker(kind, worker, evidence, action, len(lost))
