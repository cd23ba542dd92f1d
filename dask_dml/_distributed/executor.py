"""The executor that runs fits on a Dask cluster."""

from __future__ import annotations

import math
import secrets
import statistics
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, TypeVar

from distributed import Client
from distributed.comm import get_address_host

from dask_dml._asynchronous.runner import ClusterNetwork, NetworkHandle
from dask_dml._asynchronous.transport.message import Message, decode_message, encode_message
from dask_dml._asynchronous.transport.nats_broker import open_broker
from dask_dml._compat.distributed import (
    address_of,
    count_running_tasks,
    fetch_removal,
    fetch_workers,
    get_ip,
    shorten_batch_interval,
)
from dask_dml._data.block_source import READ_AHEAD, ArraySource, DaskSource, Source
from dask_dml._data.cache.fit_cache import FitCache
from dask_dml._distributed.audits import ClusterAudits
from dask_dml._distributed.block_manager import BlockManager, Holders, TaskRecord
from dask_dml._distributed.link import Link, measure_link
from dask_dml._distributed.load_balancer import (
    MAX_SHARDS,
    USUAL_ROUNDS,
    WorkerSpeeds,
    assign_blocks,
    count_loads,
    cut_shards,
    limit_capacity,
)
from dask_dml._distributed.retries import straggler_limit_s
from dask_dml._distributed.round import ClusterRound
from dask_dml._distributed.rpc import RPCClient, RPCResult
from dask_dml._distributed.tasks import Shard, TaskSubmitter, new_run_id
from dask_dml._distributed.vertical import VerticalBlockManager
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._engine.audit.receipts import ReceiptRequest
from dask_dml._engine.executor import ChainQuery, Executor, RoundResult, check_aggregate
from dask_dml._engine.job_context import current_driver
from dask_dml._engine.query import Block, Query, Step, list_needed_blocks
from dask_dml._engine.residency import check_state_fits
from dask_dml._engine.sums import Summable, count_bytes
from dask_dml._supervision.claim import claim_cluster
from dask_dml._supervision.fault_events import FaultEvent
from dask_dml._supervision.monitor_client import FaultLog
from dask_dml._supervision.policy import FaultPolicy
from dask_dml._supervision.scope import Scope, current_policy
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError, DaskDMLError

A = TypeVar("A", bound=Summable)
S = TypeVar("S")

# Fraction of a worker's memory that may be used to keep blocks. Dask spills to disk above 0.6.
RESIDENT_FRACTION = 0.5
# Baseline memory of a worker process that has loaded this package and its compiled kernels.
PROCESS_BYTES = 450_000_000
# Reading a partition of a table needs memory for this many copies of it: the file content, the
# dataframe and the encoded features.
COPIES_READ = 3
# If a round has more than `_FEW_SHARDS` tasks whose results together exceed `_LARGE_BYTES`, the
# results are summed on the workers, and only the total is sent to the driver.
_LARGE_BYTES = 4 * 1024 * 1024
_FEW_SHARDS = 2
# RPC results above this size are summed along a narrow tree; see `FAN_OUT_BULKY`.
_BULKY_BYTES = 1024 * 1024
# `ClusterExecutor.chain` splits its sequential pass over the blocks into at least this many rounds.
# More rounds add overhead, while fewer rounds mean more repeated work when a worker is lost.
_CHAIN_ROUNDS = 16
# The timeout of an RPC is based on this many recent rounds. Their duration counts as at most
# `_MAX_USUAL_S` seconds, since the first round of a kind includes loading and compilation.
_RECENT_ROUNDS = 32
_MAX_USUAL_S = 2.0
# Seconds for which the list of workers is cached, as long as the fault monitor reports no events.
_REFRESH_S = 1.0
# Limits the number of tasks when the data is partitioned vertically. Each task sends a gradient of
# n_columns values, and this traffic should stay small compared with the n_rows raw predictions.
# Each worker therefore gets at most n_rows / (_GRADIENT_ROWS * n_columns) tasks per round.
_GRADIENT_ROWS = 5

# The state of a streamed block cannot be sent. Another worker reads the source and replays the
# training so far, at roughly this many bytes of the block per second.
_REBUILD_BANDWIDTH = 5e6


class ClusterExecutor(Executor):
    """Evaluates queries on a Dask cluster.

    - ``client``: a synchronous client. The executor waits for workers that are still starting.
    - ``run_id``: an identifier for this fit, which is included in the key of every task.
    - ``policy``: how to handle workers that stop responding, die or leave.
    - ``expected_rounds``: blocks are only moved if the move pays off within this many rounds.
    - ``cache``: keeps the blocks that do not fit in memory. Without it, they are read again.
    - ``faulty``: the workers that audits of this fit have found faulty so far. If it is None, the
      caller cannot roll back, and nothing is audited.

    See `WorkerRegistry` for the errors raised if the cluster has no suitable workers.
    """

    def __init__(
        self,
        client: Client,
        source: Source,
        run_id: str | None = None,
        policy: FaultPolicy | None = None,
        expected_rounds: int = USUAL_ROUNDS,
        cache: FitCache | None = None,
        faulty: Collection[str] | None = None,
    ) -> None:
        self.cache = cache
        self.client = client
        self.source = source
        self.run_id = run_id or new_run_id()
        self.policy = policy or current_policy()
        self._columns = source.columns
        self._is_on_cluster = isinstance(source, DaskSource) and source.is_on_cluster
        self.block_nbytes = [max(nbytes, 1.0) for nbytes in source.block_nbytes]
        self._column_block_nbytes = [max(nbytes, 1.0) for nbytes in source.column_block_nbytes]
        # Maps each party to the indices of its blocks. Blocks without a party are listed under "".
        self._blocks_of: dict[str, list[int]] = {}
        for number in range(len(self._column_block_nbytes)):
            self._blocks_of.setdefault(self._columns.party(number), []).append(number)
        self._speeds = WorkerSpeeds(self._column_block_nbytes, expected_rounds)
        self.lagging: set[str] = set()  # workers that were overtaken, and have not answered since
        self._evaluated_by: dict[int, str] = {}  # the latest worker of each column block
        # For each kind of query (`Query.label`), we record the durations of its earlier rounds and
        # the size of its latest result.
        self._rounds_s: dict[str, list[float]] = {}
        self._busy_s: dict[str, list[float]] = {}  # compute times of the busiest worker, likewise
        # The latest shards, and the placement and numbers of shards from which they were cut.
        self._shards: list[Shard] = []
        self._cut_from: tuple[dict[int, str], dict[str, int]] = {}, {}
        self._n_rounds_so_far = 0
        self._result_nbytes: dict[str, int] = {}
        # Maps each BLAS library seen so far to one of the workers that use it.
        self._blas_users: dict[str, str] = {}
        with ExitStack() as opened:
            self._scope = opened.enter_context(Scope(self.policy))
            opened.enter_context(
                claim_cluster(client, len(self._column_block_nbytes), self._scope.age_s)
            )
            driver = current_driver()
            self.host = "" if driver is None else driver.address  # the driver's worker, if any
            self._rpc = RPCClient(client, self.run_id, len(self.block_nbytes), self.host)
            opened.callback(self._rpc.close)
            parties = list(filter(None, self._blocks_of))
            self.workers = WorkerRegistry(
                client,
                patience_s=self.policy.wait_for_workers_s,
                parties=parties,
                data_bytes=sum(self.block_nbytes),
                run_id=self.run_id,
                faulty=faulty or (),
            )
            self._unavailable = self.workers.paused
            self.is_resident = self._fits_in_memory()
            opened.enter_context(shorten_batch_interval(client))
            restriction = self.workers.restriction
            self.monitor = self._scope.open_monitor(client, self.run_id, restriction)
            opened.callback(self.monitor.close)
            self.monitor.warn_of_refusal()
            self.log = FaultLog(self.monitor, self.run_id)
            self.tasks = TaskSubmitter(
                client, restriction, self.run_id, avoids_workers=bool(faulty)
            )
            self.blocks = (VerticalBlockManager if self._columns.n_parts > 1 else BlockManager)(
                self
            )
            opened.callback(self.blocks.release)
            # The same object as `blocks` if the data is partitioned vertically, otherwise None.
            self.parts = self.blocks if isinstance(self.blocks, VerticalBlockManager) else None
            self.link = measure_link(client) if driver is None else Link(0.0)
            self.slow_link = "" if self.link.is_near else str(self.link)
            self._audits = ClusterAudits(self, 0.0 if faulty is None else self.policy.audit)
            self.blocks.load()
            self._opened = opened.pop_all()

    def run_round(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        return self._evaluate(query, round, poll=lambda: None)

    def follow(self, query: Query[A], poll: Callable[[], None]) -> RoundResult[A]:
        return self._evaluate(query, round=-1, poll=poll)

    @property
    def takeover_bandwidth(self) -> float:
        """The bytes per second at which a worker can take over the blocks of another."""
        return _REBUILD_BANDWIDTH if self._has_streamed_state else self.workers.bandwidth

    @property
    def _has_streamed_state(self) -> bool:
        return self.source.state_row_bytes > 0 and not self.is_resident

    def _evaluate(self, query: Query[A], round: int, poll: Callable[[], None]) -> RoundResult[A]:
        """Evaluate a query on all blocks, sum the results, and adapt to changes in the cluster."""
        watch = Stopwatch()
        kind = query.label
        placed = dict(self.blocks.placed)
        # Dask lets idle workers steal queued tasks, as it cannot see who has cached their blocks.
        is_cached = self.cache is not None and not self.is_resident
        is_one_per_thread = query.is_collective or query.is_bulky or is_cached
        shards = self._cut_shards(1 if is_one_per_thread else MAX_SHARDS)
        if (needed := list_needed_blocks(query, len(self.block_nbytes))) is not None:
            shards = [(at, own) for at, blocks in shards if (own := _intersect(blocks, needed))]
        nbytes = self._result_nbytes.get(kind) or query.result_nbytes
        is_large = query.is_bulky or nbytes * len(shards) > _LARGE_BYTES
        is_large &= self.parts is None and len(shards) > _FEW_SHARDS
        request = self._audits.request_receipts(query, round, shards)
        rpc = self._prepare_rpc(query, shards, query.is_bulky or nbytes > _BULKY_BYTES, request)
        with self._open_round(query, round, is_large, request) as round_:
            try:
                round_.run(shards, rpc, is_repeated=kind in self._busy_s, poll=poll)
            finally:  # A failed round is audited too.
                self._audits.add(
                    query,
                    round,
                    request,
                    round_.receipts,
                    query_s=watch.seconds,
                    query_bytes=round_.nbytes,
                )
            busy_s = self._update_speeds(round_)
            self._busy_s.setdefault(kind, []).append(max(busy_s.values(), default=0.0))
            self._compare_blas(round_.records)
            seconds = watch.seconds
            faults = self._redistribute(seconds, kind, round_)
        self._scope.record_round(faults, round)
        if self.cache is not None:
            for record in round_.records:
                self.cache.warn_once(record.cache_problem)
        if self.blocks.placed != placed:
            self._speeds.note_move()
        is_verified = self._audits.audit_if_due()
        total = round_.total.value
        self._result_nbytes[kind] = count_bytes(total)
        return RoundResult(
            query.finish(total),
            seconds,
            busy_s,
            round_.nbytes,
            faults,
            query.share,
            self.blocks.placed,
            is_verified,
        )

    @contextmanager
    def _open_round(
        self,
        query: Query[A],
        number: int,
        is_large: bool = False,
        receipt_request: ReceiptRequest | None = None,
    ) -> Iterator[ClusterRound[A]]:
        """Open a round, and wrap unexpected exceptions in a `FitError` that identifies it."""
        check_aggregate(query, self.source)
        round_ = ClusterRound[A](
            self, query, self._n_rounds_so_far, number, is_large, receipt_request
        )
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
        """Pass ``state`` through all blocks in order, calling ``function(state, block)`` on each.

        The pass is split into rounds, each covering consecutive blocks on one worker. The state is
        sent directly from one worker to the next. Each worker keeps the last state that it
        computed, so that Dask only has to repeat a few blocks if a worker is lost.
        """
        passed: Any = state
        latest_states: dict[str, Any] = {}
        n_blocks = len(self.block_nbytes)
        start = 0
        number = 0
        try:
            while start < n_blocks:
                placed = self.blocks.placed
                stop = start + 1
                worker, max_stop = placed[start], start + max(n_blocks // _CHAIN_ROUNDS, 1)
                while stop < min(max_stop, n_blocks) and placed[stop] == worker:
                    stop += 1
                watch = Stopwatch()
                with self._open_round(ChainQuery(function, passed), number) as round_:
                    round_.run([(worker, tuple(range(start, stop)))])
                    passed = latest_states[worker] = round_.remote_result
                    self._redistribute(watch.seconds, "chain", round_)
                start = stop
                number = number + 1
            last: S = passed.result()
            return last
        finally:
            for future in latest_states.values():
                future.release()

    @contextmanager
    def open_network(self, transport: str) -> Iterator[NetworkHandle]:
        """Open a network for asynchronous or peer-to-peer training. Each thread is one peer."""
        if not self.monitor.is_watching:
            raise ClusterError(
                "asynchronous training needs the fault monitor on the scheduler to keep track of "
                "its workers: install dask_dml on the scheduler and use FaultPolicy(monitor=True)"
            )
        phase = self._n_rounds_so_far
        key = secrets.token_bytes(32)
        scheduler = get_address_host(address_of(self.client))
        with open_broker(get_ip(scheduler)) if transport == "mq" else nullcontext("") as url:
            network = ClusterNetwork(
                self.run_id, phase, transport, url, key, self.policy.wait_for_workers_s
            )
            ask_rendezvous = partial(self._ask_rendezvous, phase)
            yield NetworkHandle(network, ask_rendezvous, self._is_any_task_running)

    def _is_any_task_running(self) -> bool:
        return any(map(count_running_tasks, fetch_workers(self.client).values()))

    def _ask_rendezvous(self, phase: int, message: Message, timeout_s: float) -> Message | None:
        request = encode_message(message)
        try:
            reply = self.monitor.call("dml_directory", timeout_s, phase=phase, message=request)
        except (OSError, RuntimeError, CancelledError):
            return None  # If the scheduler is gone, the round raises a better error.
        return decode_message(reply)

    def publish(self, event: FaultEvent) -> None:
        self.monitor.publish(event)

    def finish_audits(self) -> tuple[str, tuple[FaultEvent, ...]]:
        self._audits.audit()
        self.log.read_monitor()
        return self._audits.describe(), self.log.take_events(0.0, self.workers.newcomers)

    def close(self) -> None:
        """Release this run's resources on the cluster. Data referenced elsewhere is unaffected."""
        self._opened.close()

    # -- which worker gets which block ------------------------------------------------------

    def _fits_in_memory(self) -> bool:
        if self._is_on_cluster:
            return True
        room_bytes = self._compute_memory_budgets()
        for party, blocks in self._blocks_of.items():
            nbytes = sum(self._column_block_nbytes[block] for block in blocks)
            available = sum(
                room_bytes.get(worker, 0.0) for worker in self.workers.workers_of(party)
            )
            if nbytes <= available:
                continue
            if isinstance(self.source, ArraySource):
                raise ClusterError(
                    f"X has {nbytes / 1e9:.3g} GB in this process, but only {available / 1e9:.3g} "
                    "GB of the workers' memory is available for blocks: write it with "
                    "dask_dml.write_dataset and fit on the dataset, which is read in parts, or fit "
                    "locally with Runtime(client='local')"
                )
            limits = self.workers.memory_limits().values()
            check_state_fits(self.source, RESIDENT_FRACTION * sum(limits))
            return False
        return True

    def _compute_memory_budgets(self) -> dict[str, float]:
        """Return how many bytes of blocks each worker may keep in memory.

        The value is always at least 1, and is inf for a worker without a memory limit.
        """
        # Reserve memory for reading a partition of a table, which is larger before it is encoded.
        read_nbytes = 0.0 if self._is_on_cluster else self.source.read_nbytes
        in_use = PROCESS_BYTES + COPIES_READ * read_nbytes if read_nbytes else 0.0
        return {
            worker: max(min(RESIDENT_FRACTION * limit, limit - in_use), 1.0) if limit else math.inf
            for worker, limit in self.workers.memory_limits().items()
        }

    def memory_for_blocks(self, read_nbytes: float) -> dict[str, float]:
        """Return how many bytes of blocks each worker may keep, if not all blocks fit in memory.

        Memory is reserved for the remaining blocks, which are read again in every round.
        ``read_nbytes`` is the size of the largest single read.
        """
        # The factor 2 is there because a prefetched block exists in both raw and encoded form, and
        # freed memory is not returned to the system immediately.
        in_use = 2 * (READ_AHEAD + 1) * read_nbytes
        return {
            worker: max(RESIDENT_FRACTION * (limit - PROCESS_BYTES) - threads * in_use, 0.0)
            for worker, limit in self.workers.memory_limits().items()
            if (threads := self.workers.threads.get(worker))
        }

    def _available_threads(self) -> dict[str, int]:
        """Return the thread count of each available worker. If there is none, use all workers."""
        threads = self.workers.threads
        return {w: n for w, n in threads.items() if w not in self._unavailable} or threads

    def choose_workers(self, holders: Holders) -> dict[int, str]:
        """Assign each column block to a worker, preferring the ``holders`` that already have it."""
        threads = self._available_threads()
        if self._has_streamed_state:
            # Memory alone decides, since a state without room is rebuilt in every round.
            limits_bytes = self.workers.memory_limits()
            unlimited_bytes = max([1, *limits_bytes.values()])
            capacity = {w: float(limits_bytes.get(w) or unlimited_bytes) for w in threads}
            worth = math.inf
        else:
            capacity = self._speeds.capacity(threads, self.blocks.placed)
            worth = self._speeds.worth(self._n_rounds_so_far, self.workers.bandwidth)
        room_bytes = self._compute_memory_budgets() if self.is_resident else {}
        placed: dict[int, str] = {}
        for party, blocks in self._blocks_of.items():
            allowed = self.workers.workers_of(party) if party else capacity
            available = {worker: capacity[worker] for worker in allowed if worker in capacity}
            party_capacity = available or dict.fromkeys(allowed, 1.0)
            if not party_capacity:
                # The party has no workers at the moment, and no one else may hold its blocks.
                placed |= {block: self.blocks.placed[block] for block in blocks}
                continue
            nbytes = [self._column_block_nbytes[block] for block in blocks]
            held = {n: holders[block] for n, block in enumerate(blocks) if block in holders}
            assignment = assign_blocks(nbytes, party_capacity, held, worth)
            loads = count_loads(assignment, nbytes)
            if room_bytes.keys() >= party_capacity.keys() and any(
                loads[w] > room_bytes[w] for w in loads
            ):
                assignment = assign_blocks(
                    nbytes, limit_capacity(party_capacity, room_bytes, sum(nbytes)), held
                )
            placed |= {blocks[number]: worker for number, worker in assignment.items()}
        return placed

    def _is_balanced(self) -> bool:
        """Whether the load is balanced well enough that moving blocks would not pay off."""
        placed = self.blocks.placed
        if self._has_streamed_state or not self._speeds.is_uneven(
            self._available_threads(), placed
        ):
            return True
        return self.choose_workers({block: (at,) for block, at in placed.items()}) == placed

    def _cut_shards(self, max_per_thread: int) -> list[Shard]:
        """Divide each worker's blocks into shards, which are groups evaluated by one task each.

        With vertical partitioning, a block of rows is spread over several workers. It then counts
        as belonging to the worker that holds its target values.
        """
        columns = self._columns
        placed = self.blocks.placed
        limits = self.workers.memory_limits() if self.is_resident else None
        counts = self._speeds.shards(self.workers.threads, placed, max_per_thread, limits)
        if self.parts is not None:
            max_shards = max(sum(self.source.row_chunks) // (_GRADIENT_ROWS * columns.edges[-1]), 1)
            counts = {worker: min(n_shards, max_shards) for worker, n_shards in counts.items()}
        if (placed, counts) == self._cut_from:
            return self._shards
        # Blocks of different parties never share a shard, even on the same worker. If that worker
        # died, there might be no other worker that is allowed to hold the data of both parties.
        groups = self._blocks_of.values() if self.parts is None else [range(len(self.block_nbytes))]
        shards: list[Shard] = []
        for blocks in groups:
            at = {block: placed[columns.in_block(block)[columns.target_part]] for block in blocks}
            shards += cut_shards(at, self.block_nbytes, counts, self.blocks.read_with_previous)
        self._shards, self._cut_from = shards, (dict(placed), counts)
        return shards

    def _update_speeds(self, round_: ClusterRound[Any]) -> dict[str, float]:
        """Update the speed estimates, and return each worker's compute seconds per thread."""
        busy_s = defaultdict[str, float](float)
        timed_s = defaultdict[str, float](float)
        timed_bytes = defaultdict[str, float](float)
        for record in round_.records:
            worker = record.worker
            blocks = record.column_blocks
            busy_s[worker] += record.busy_s
            # A task that takes over blocks may have to read them first. Timing it would make each
            # worker that receives blocks look slow, so that they would never stop moving.
            is_takeover = any(self._evaluated_by.get(block, worker) != worker for block in blocks)
            self._evaluated_by |= dict.fromkeys(blocks, worker)
            if not is_takeover:
                timed_s[worker] += record.busy_s
                timed_bytes[worker] += sum(map(self._column_block_nbytes.__getitem__, blocks))
        self.lagging = self.lagging.difference(busy_s).union(at for at, _ in round_.overtaken)
        threads = self.workers.threads
        # Speed is measured in bytes of features per second, so it cannot be measured for a worker
        # that processed only target values.
        measured = {w: n / max(timed_s[w], 1e-9) for w, n in timed_bytes.items() if n}
        thread_s = {worker: busy / threads.get(worker, 1) for worker, busy in busy_s.items()}
        self._speeds.learn(measured, round_.overtaken, threads, max(thread_s.values(), default=0.0))
        return thread_s

    def _prepare_rpc(
        self,
        query: Query[Any],
        shards: Sequence[Shard],
        is_bulky: bool,
        receipt_request: ReceiptRequest | None,
    ) -> Callable[[], RPCResult] | None:
        """Return a function that runs the round by calling the workers instead of using Dask tasks.

        Such remote procedure calls (RPCs) have less overhead. Returns None if the round is not
        suitable for them.
        """
        times_s = self._rounds_s.get(query.label)
        is_whole = self.is_resident and self.parts is None
        is_usable = self.link.is_near and not self.monitor.unavailable
        if not (times_s and is_whole and is_usable) or query.is_collective:
            return None
        delta = query.delta
        busy_s = statistics.median_low(self._busy_s[query.label][-3:])
        if not self._rpc.is_suitable(delta.nbytes, busy_s):
            return None
        # The rounds of one tree differ widely in size, so the limit follows the slowest recent one.
        usual_s = (
            max(times_s[-_RECENT_ROUNDS:]) if is_bulky else statistics.median_low(times_s[-3:])
        )
        limit_s = straggler_limit_s(min(usual_s, _MAX_USUAL_S), self.policy.speculation_factor)
        return partial(
            self._rpc.call, delta, is_bulky, limit_s, shards, self.blocks.keys(), receipt_request
        )

    def _compare_blas(self, records: Iterable[TaskRecord]) -> None:
        """Report once if workers use different BLAS libraries, which breaks determinism."""
        known = self._blas_users
        self._blas_users = {each.blas: each.worker for each in records if each.blas} | known
        if len(self._blas_users) > 1 >= len(known):
            evidence = "; ".join(f"{blas} on {at}" for blas, at in sorted(self._blas_users.items()))
            action = (
                "none: the last digits of this fit depend on which worker sums which block; start "
                "all workers with the same OPENBLAS_CORETYPE in their environment"
            )
            self.log.report("blas-differs", "", evidence, action)

    def _redistribute(
        self, seconds: float, kind: str, round_: ClusterRound[Any]
    ) -> tuple[FaultEvent, ...]:
        """Reassign blocks if workers have left, joined, stopped responding or slowed down.

        Returns the fault events that occurred since the previous round.
        """
        earlier = self._rounds_s.setdefault(kind, [])
        # Read the set of unavailable workers before reading the fault events. In this order, every
        # unavailable worker is sure to have an event that explains why.
        unavailable = self.monitor.unavailable
        self.log.read_monitor()
        # If a worker was assigned blocks but returned no result, it may have died without the fault
        # monitor having reported it yet. In that case the cached list of workers cannot be trusted.
        all_contributed = set(self.blocks.placed.values()) <= {
            each.worker for each in round_.records
        }
        is_quiet = all_contributed and self.monitor.is_watching and self.log.is_empty
        current = self.workers.refresh(_REFRESH_S if is_quiet else 0.0)
        unusable = (unavailable | self.workers.paused) & current.keys()
        before = self.workers.threads
        is_unchanged = current == before and unusable == self._unavailable and self._is_balanced()
        if not current or (is_unchanged and self.log.is_empty):
            earlier.append(seconds)
            return self.log.take_events(0.0, self.workers.newcomers)
        incompatible = self.workers.admit(current)
        arrived = (self.workers.threads.keys() | incompatible.keys()) - before.keys()
        gone = [worker for worker in before if worker not in current]
        self._unavailable = frozenset(unusable)
        # Departures are reported before rebalancing, while we still know each worker's blocks.
        for worker in gone:
            self._report_departure(worker, round_)
        n_moved = 0
        if not is_unchanged:
            # Only workers that the fault monitor marks as unavailable are avoided as sources of
            # blocks. A worker that is merely paused can still send its blocks to others.
            n_moved = self.blocks.rebalance(unavailable & current.keys())
        if n_moved and not gone and not arrived:
            names = ", ".join(sorted(unusable)) or "none"
            evidence = f"loads were uneven, or workers were silent or paused: {names}"
            self.log.report("blocks-placed", "", evidence, f"{n_moved} moved or recomputed")
        for worker in sorted(arrived):
            action = f"{self._count_blocks(worker)} blocks given to it ({n_moved} moved in all)"
            if worker in incompatible:
                action = f"given nothing: its dask_dml is {incompatible[worker]}, not {__version__}"
            self.log.report_worker(
                "worker-joined", worker, "registered with the scheduler", action, 0
            )
        if earlier:
            extra_s = max(seconds - statistics.median(earlier), 0.0)
        else:  # without earlier timings, the delay is estimated from the fraction of workers lost
            extra_s = seconds * len(gone) / max(len(before), 1)
        return self.log.take_events(extra_s, self.workers.newcomers)

    def _count_blocks(self, worker: str) -> int:
        """Count the blocks of rows that are assigned to a worker, wholly or in part."""
        placed = self.blocks.placed.items()
        return len({self._columns.block(block) for block, at in placed if at == worker})

    def _report_departure(self, worker: str, round_: ClusterRound[Any]) -> None:
        """Report why a worker is gone, and how many blocks were lost with it."""
        removal = fetch_removal(self.client, worker)
        kind = "worker-lost"
        evidence = "no longer among the scheduler's running workers"
        lost: set[int] = set()
        if removal is not None:
            if removal.is_expected:
                kind = "worker-left"
                evidence = "retired or closed on request"
            if self.is_resident:
                lost = self.blocks.get_blocks_by_keys(removal.lost)
            else:
                lost = round_.get_blocks_by_keys(removal.processing)
        n_blocks = self._count_blocks(worker)
        action = f"its {n_blocks} blocks were reassigned" if n_blocks else "it had no blocks left"
        action += f"; workers now: {len(self._available_threads())}"
        self.log.report_worker(kind, worker, evidence, action, len(lost))


def _intersect(blocks: Iterable[int], others: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted({*blocks} & {*others}))
