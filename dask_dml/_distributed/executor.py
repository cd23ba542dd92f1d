"""The executor that runs fits on a Dask cluster."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from typing import Any, TypeVar

from distributed import Client, Future

from dask_dml._data.blocks.block_source import Source
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._distributed.block_table import BlockTable
from dask_dml._distributed.context import get_driver_host, open_context
from dask_dml._distributed.dispatcher import Dispatcher
from dask_dml._distributed.load_balancer import MAX_SHARDS, USUAL_ROUNDS
from dask_dml._distributed.network import open_cluster_network
from dask_dml._distributed.placement import BlockLayout, BlockPlacement
from dask_dml._distributed.rebalancer import Rebalancer
from dask_dml._distributed.round import ClusterRound
from dask_dml._distributed.rpc import MAX_REQUEST_BYTES, RPCClient, RPCResult, serve_rpcs
from dask_dml._distributed.tasks import Shard, new_run_id
from dask_dml._distributed.timings import RoundTimings
from dask_dml._distributed.topologies.runner import NetworkHandle
from dask_dml._distributed.vertical_partitions import VerticalDispatcher
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._engine.executor import ChainQuery, Executor, RoundResult, check_aggregate
from dask_dml._engine.query import Block, Query, Step, list_needed_blocks
from dask_dml._engine.sums import Summable, count_bytes
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.recovery.retries import straggler_limit_s
from dask_dml._faults.scope import Scope, current_policy
from dask_dml._faults.worker_demand import claim_cluster
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.errors import DaskDMLError

A = TypeVar("A", bound=Summable)
S = TypeVar("S")

# If a round has more than `_FEW_SHARDS` tasks whose results together exceed `_LARGE_BYTES`, the
# results are summed on the workers, and only the total is sent to the driver.
_LARGE_BYTES = 4 * 1024 * 1024
_FEW_SHARDS = 2
# RPC results above this size are summed along a narrow tree; see `FAN_OUT_BULKY`.
_BULKY_BYTES = 1024 * 1024
# `ClusterExecutor.chain` splits its sequential pass over the blocks into at least this many rounds.
# More rounds add overhead, while fewer rounds mean more repeated work when a worker is lost.
_CHAIN_ROUNDS = 16


class ClusterExecutor(Executor):
    """Turns queries into rounds on a Dask cluster.

    - ``client``: a synchronous client. The executor waits for workers that are still starting.
    - ``run_id``: an identifier for this fit, which is included in the key of every task.
    - ``policy``: how to handle workers that stop responding, die or leave.
    - ``expected_rounds``: blocks are only moved if the move pays off within this many rounds.
    - ``cache``: keeps the blocks that do not fit in memory. Without it, they are read again.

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
    ) -> None:
        run_id = run_id or new_run_id()
        policy = policy or current_policy()
        layout = BlockLayout(source)
        self.source = source
        self.policy = policy
        self._n_blocks = layout.n_blocks
        self._n_rounds_so_far = 0
        self._are_blocks_moving = False
        self._timings = defaultdict[str, RoundTimings](RoundTimings)  # by `Query.label`
        with ExitStack() as opened:
            self.scope = opened.enter_context(Scope(policy))
            n_column_blocks = len(layout.column_block_nbytes)
            opened.enter_context(claim_cluster(client, n_column_blocks, self.scope.age_s))
            self._rpc = RPCClient(client, run_id, layout.n_blocks, get_driver_host())
            opened.callback(self._rpc.close)
            workers = WorkerRegistry(
                client,
                patience_s=policy.wait_for_workers_s,
                parties=[party for party in layout.blocks_by_party if party],
                data_bytes=sum(layout.block_nbytes),
                prepare=partial(serve_rpcs, run_id=run_id),
            )
            opened.callback(workers.close)
            if cache is None:
                own_cache = FitCache(client, is_shared=False, is_single_pass=True)
                cache = opened.enter_context(closing(own_cache))

            context = opened.enter_context(
                open_context(client, run_id, self.scope, workers, source.columns.all_parties)
            )
            self.context = context
            self.slow_link = "" if context.link.is_near else str(context.link)

            self.placement = BlockPlacement(layout, workers, expected_rounds)
            self.blocks = BlockTable(context, source, self.placement, cache)
            opened.callback(self.blocks.release)
            # Solvers use this to keep values on the workers of vertically partitioned data.
            self.parts = (
                VerticalDispatcher(context, self.blocks) if layout.has_column_parts else None
            )
            self.dispatcher = self.parts or Dispatcher(context, self.blocks)
            self._rebalancer = Rebalancer(context, self.blocks, self.dispatcher.recovery)
            self.blocks.load()
            self._opened = opened.pop_all()

    def run_round(self, query: Query[A], round: int = -1) -> RoundResult[A]:
        return self._evaluate(query, round, poll=lambda: None)

    def follow(self, query: Query[A], poll: Callable[[], None]) -> RoundResult[A]:
        return self._evaluate(query, round_number=-1, poll=poll)

    def has_new_workers(self) -> bool:
        return self._rebalancer.has_new_workers()

    def derive(self, step: Step) -> None:
        self.dispatcher.derive(step)

    def chain(self, function: Callable[[S, Block], S], state: S) -> S:
        """Pass ``state`` through all blocks in order, calling ``function(state, block)`` on each.

        The pass is split into rounds, each covering consecutive blocks on one worker. The state is
        sent directly from one worker to the next. Each worker keeps the last state that it
        computed, so that Dask only has to repeat a few blocks if a worker is lost.
        """
        current_state: Any = state  # a future, from the second round on
        state_by_worker: dict[str, Future[S]] = {}
        try:
            for number, (worker, blocks) in enumerate(self._cut_chain()):
                watch = Stopwatch()
                with self._open_round(ChainQuery(function, current_state), number) as round_:
                    round_.run([(worker, blocks)])
                    current_state = round_.remote_result
                    state_by_worker[worker] = current_state
                    self._rebalancer.adapt(round_, watch.seconds, self._timings["chain"])
            final_state: S = current_state.result()
            return final_state
        finally:
            for future in state_by_worker.values():
                future.release()

    def open_network(self, transport: str) -> AbstractContextManager[NetworkHandle]:
        return open_cluster_network(self.context, transport, phase=self._n_rounds_so_far)

    def publish(self, event: FaultEvent) -> None:
        self.context.monitor.publish(event)

    def finish_run(self) -> tuple[str, tuple[FaultEvent, ...]]:
        self.context.log.read_monitor()
        self._rebalancer.report_latecomers()
        faults = self.context.log.take_events(extra_s=0.0, newcomers=())
        return "none", faults

    def close(self) -> None:
        """Release this run's resources on the cluster. Data referenced elsewhere is unaffected."""
        self._opened.close()

    def _evaluate(
        self, query: Query[A], round_number: int, poll: Callable[[], None]
    ) -> RoundResult[A]:
        """Evaluate a query on all blocks, sum the results, and adapt to changes in the cluster."""
        watch = Stopwatch()
        timings = self._timings[query.label]
        placed_before = dict(self.placement.placed)
        shards = self._choose_shards(query)
        sums_on_workers = self._should_sum_on_workers(query, len(shards))
        rpc = self._prepare_rpc(query, shards)

        with self._open_round(query, round_number, sums_on_workers) as cluster_round:
            cluster_round.run(shards, rpc, is_repeated=bool(timings.busy_s), poll=poll)
            self.dispatcher.record_round(cluster_round.records)
            busy_s_by_worker = self.placement.update_speeds(
                cluster_round.records, cluster_round.overtaken
            )
            if query.is_collective:
                self.placement.level_speeds(cluster_round.records)
            timings.busy_s.append(max(busy_s_by_worker.values(), default=0.0))
            self._rebalancer.compare_blas(cluster_round.records)
            seconds = watch.seconds
            faults = self._rebalancer.adapt(cluster_round, seconds, timings)

        self.scope.record_round(faults, round_number)
        self._are_blocks_moving = self.placement.placed != placed_before
        if self._are_blocks_moving:
            self.placement.note_move()

        total = cluster_round.total.value
        timings.result_nbytes = count_bytes(total)
        return RoundResult(
            total=query.finish(total),
            seconds=seconds,
            busy_s=busy_s_by_worker,
            nbytes=cluster_round.nbytes,
            faults=faults,
            passes=query.share,
            placement=self.placement.placed,
        )

    @contextmanager
    def _open_round(
        self,
        query: Query[A],
        number: int,
        sums_on_workers: bool = False,
    ) -> Iterator[ClusterRound[A]]:
        """Open a round, and wrap unexpected exceptions in a `FitError` that identifies it."""
        check_aggregate(query, self.source)
        self.context.workers.modules.add(type(query).__module__)
        round_ = ClusterRound(
            self.context,
            self.dispatcher,
            query,
            serial=self._n_rounds_so_far,
            number=number,
            sums_on_workers=sums_on_workers,
        )
        self._n_rounds_so_far += 1
        self.placement.note_round()
        try:
            yield round_
        except DaskDMLError:
            raise
        except Exception as error:
            raise round_.explain_error(error) from error
        finally:
            round_.close()

    def _choose_shards(self, query: Query[A]) -> list[Shard]:
        """Return the shards of a round, without the blocks that its query does not need."""
        # Idle workers steal tasks that queue. Dask cannot see that the blocks would come from a
        # disk, without their states, or that the thief has yet to import our modules.
        must_not_queue = bool(self.blocks.cache.reports or self.context.workers.newcomers)
        # The shards of a collective query must all run at once, and each shard of a bulky one has a
        # large result of its own.
        needs_few = query.is_collective or query.is_bulky or must_not_queue
        shards = self.placement.get_shards(
            max_shards=1 if needs_few else MAX_SHARDS,
            is_collective=query.is_collective,
        )

        needed = list_needed_blocks(query, self._n_blocks)
        if needed is None:  # The query needs all blocks.
            return shards
        needed_set = set(needed)
        needed_shards = []
        for worker, blocks in shards:
            if needed_here := needed_set.intersection(blocks):
                needed_shards.append((worker, tuple(sorted(needed_here))))
        return needed_shards

    def _cut_chain(self) -> Iterator[Shard]:
        """Yield runs of consecutive blocks that share a worker, one for each round of `chain`.

        This is lazy, because blocks may move to other workers between two rounds.
        """
        max_length = max(self._n_blocks // _CHAIN_ROUNDS, 1)
        start = 0
        while start < self._n_blocks:
            worker = self.placement.placed[start]
            max_stop = min(start + max_length, self._n_blocks)
            stop = start + 1
            while stop < max_stop and self.placement.placed[stop] == worker:
                stop += 1
            yield worker, tuple(range(start, stop))
            start = stop

    def _estimate_result_nbytes(self, query: Query[A]) -> int:
        return self._timings[query.label].result_nbytes or query.result_nbytes

    def _should_sum_on_workers(self, query: Query[A], n_shards: int) -> bool:
        """Whether the shards' results are so large that the driver should get only their total."""
        if self.dispatcher.has_owned_rows:
            return False
        if self.dispatcher.has_column_parts or n_shards <= _FEW_SHARDS:
            return False
        return query.is_bulky or self._estimate_result_nbytes(query) * n_shards > _LARGE_BYTES

    def _prepare_rpc(
        self, query: Query[A], shards: Sequence[Shard]
    ) -> Callable[[], RPCResult] | None:
        """Return a function that runs the round by calling the workers instead of using Dask tasks.

        Such remote procedure calls (RPCs) have less overhead. Returns None if the round is not
        suitable for them.
        """
        timings = self._timings[query.label]
        can_choose_timeout = bool(timings.undisturbed_s)
        if query.is_collective or not can_choose_timeout:
            return None
        if self._are_blocks_moving:  # Only a task can wait for its blocks to arrive.
            return None
        are_workers_reachable = self.context.link.is_near and not self.context.monitor.unavailable
        if self.dispatcher.has_column_parts or not are_workers_reachable:
            return None
        delta_query = query.delta
        if not self._rpc.is_suitable(delta_query.nbytes, timings.estimate_busy_s()):
            return None
        inputs = self.dispatcher.pack_for_rpc(shards, query)
        if max(map(len, inputs.values())) > MAX_REQUEST_BYTES:
            return None

        is_bulky = query.is_bulky or self._estimate_result_nbytes(query) > _BULKY_BYTES
        usual_s = timings.estimate_duration_s(is_bulky)
        limit_s = straggler_limit_s(usual_s, self.policy.speculation_factor)
        return partial(
            self._rpc.call,
            delta_query,
            is_bulky=is_bulky,
            is_confidential=self.dispatcher.has_owned_rows,
            limit_s=limit_s,
            inputs=inputs,
        )
