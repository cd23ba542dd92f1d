"""One round on a cluster: a query is evaluated on every block, and the results are summed.

Each block is counted exactly once, even if workers fail. `ClusterRound.run` submits a task for each
*shard*, or group of blocks, and collects the results. It reports results, worker deaths and task
failures to `RoundRecovery`, which decides what to retry.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable, Sequence
from concurrent.futures import CancelledError
from concurrent.futures import Future as ThreadFuture
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain, count
from typing import Any, Generic, TypeVar

from distributed import Future, KilledWorker

from dask_dml._data.collections.compute import INLINE_BYTES
from dask_dml._distributed.confidential import ResultLostError
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.dispatcher import Dispatcher
from dask_dml._distributed.fetch import Outcome, start_fetch
from dask_dml._distributed.rpc import RPCResult
from dask_dml._distributed.tasks import Shard, TaskRecord, keep_value
from dask_dml._engine.executor import ChainQuery
from dask_dml._engine.held_chunks import ChunkLostError
from dask_dml._engine.query import Query, ShardResult
from dask_dml._engine.sums import Summable, TreeSum, count_bytes
from dask_dml._faults.client import require_connection
from dask_dml._faults.recovery.retries import (
    Action,
    Attempt,
    AttemptKey,
    RoundRecovery,
    list_blocks,
)
from dask_dml._faults.shortage import Shortage, ShortageTimer
from dask_dml._faults.task_keys import attempt_of, block_of
from dask_dml._utils.compat.distributed import (
    cancel_keys,
    is_connected,
    retry_key,
)
from dask_dml._utils.compat.stdlib import wait
from dask_dml.errors import FitError, NoWorkersError

A = TypeVar("A", bound=Summable)

# A query larger than this is sent in full only after its delta has failed in a task.
_LARGE_QUERY_BYTES = 4_000_000
# Polling intervals for the status of tasks and for the list of workers, in seconds.
_TASKS_S = 0.1
_WORKERS_S = 0.5
# The task that sums large results on the workers is tracked under this dummy `Attempt` key.
_SUM: AttemptKey = (-1, 0)


class RoundWithoutWorkersError(FitError, NoWorkersError):
    """A fit has started, and then no worker could accept a task for too long."""


@dataclass(frozen=True, slots=True)
class AttemptTasks:
    """The futures of an `Attempt`'s results, and the background job that fetches those results."""

    futures: tuple[Future[Any], ...]
    fetch: ThreadFuture[Outcome]

    @property
    def statuses(self) -> set[str | None]:
        """The statuses of the tasks."""
        return {future.status for future in self.futures}


class ClusterRound(Generic[A]):
    """One round of a fit: the evaluation of a query on every block. Always call `close`.

    - ``serial``: a counter that makes the task keys unique. It counts every round of the fit,
      including repeated rounds and the initial pass that summarizes the data.
    - ``number``: the round's number in the training history, used in error messages. It is -1 for
      the initial pass over the data and for any passes after training.
    - ``sums_on_workers``: whether the results are so large that they should be summed on the
      workers, so that only the total is sent to the driver.
    """

    def __init__(
        self,
        context: ClusterContext,
        dispatcher: Dispatcher,
        query: Query[A],
        serial: int,
        number: int,
        sums_on_workers: bool = False,
    ) -> None:
        self.query = query
        self.total: TreeSum[A] = TreeSum(dispatcher.layout.n_blocks)  # sum of the results
        self.records: list[TaskRecord] = []  # what each task evaluated
        self.nbytes = 0  # bytes transferred, including the queries
        # The future of the result, if the query keeps its result on a worker. Otherwise None.
        self.remote_result: Future[Any] | None = None
        # Workers that were so slow that a speculative copy of their task finished first, each with
        # an upper bound on its speed.
        self.overtaken: list[tuple[str, float]] = []
        self._context = context
        self._dispatcher = dispatcher
        # The payload of first attempts: the query or its delta, or a future of it if it is large.
        self._payload: Query[A] | Future[Query[A]] = query
        self._payload_nbytes = 0
        self._serial = serial
        self._round_number = number
        self._sums_on_workers = sums_on_workers
        # Common prefix of the task keys of all attempts.
        self._key_prefix = context.tasks.key(query.label, serial)
        self._has_used_tasks = False
        self._attempt_tasks: dict[AttemptKey, AttemptTasks] = {}
        # While an attempt's tasks are being submitted, this holds the futures created so far, so
        # that `close` can release them if the submission is interrupted.
        self._submitting: dict[AttemptKey, list[Future[Any]]] = {}
        # The workers that each attempt's tasks cannot do without. Its blocks may have moved since.
        self._required_workers: dict[AttemptKey, set[str]] = {}
        # Maps attempts that were sent as a direct call (RPC), not as a Dask task, to their workers.
        self._rpc_workers: dict[AttemptKey, str] = {}
        # Finished attempts whose large results remain on the workers, keyed by their blocks.
        self._left_on_workers: dict[tuple[int, ...], AttemptKey] = {}
        # Every attempt that has been in `_left_on_workers`, even if a later result replaced it.
        self._ever_left_on_workers: set[AttemptKey] = set()
        # The attempts that have lost a chunk, and are repeated with the loaders of their blocks.
        self._given_loaders: set[AttemptKey] = set()
        self._repeats = count(1)
        self._threads = context.workers.threads
        self._workers_checked_s = time.monotonic()
        self._shortage_timer = ShortageTimer(context.policy.wait_for_workers_s, context.log.add)
        self._last_task_error: BaseException | None = None

    @cached_property
    def _recovery(self) -> RoundRecovery:
        """The record of attempts. A round that an RPC completes never needs one."""
        dispatcher = self._dispatcher
        return RoundRecovery(
            self._context.policy,
            dispatcher.layout.block_nbytes,
            dispatcher.placement.takeover_bandwidth,
            is_collective=self.query.is_collective,
            is_computed_before=self._serial > 0,
            has_column_parts=dispatcher.has_column_parts,
        )

    def run(
        self,
        shards: Sequence[Shard],
        rpc: Callable[[], RPCResult] | None = None,
        is_repeated: bool = False,
        poll: Callable[[], None] = lambda: None,
    ) -> None:
        """Evaluate every block once, and call ``poll`` regularly while waiting for tasks.

        If ``rpc`` is given, it is called first. It asks the workers to evaluate their shards by
        remote procedure call, which is faster than Dask tasks. Any shards that return no result
        this way are then submitted as tasks. ``is_repeated`` says that the blocks have seen this
        kind of query before, so that its `Query.delta` should be enough.

        Raises `FitError` if a block keeps killing its workers or runs out of retries, if the
        workers are too small, or if the cluster has no workers for too long.
        """
        started_s = time.monotonic()
        require_connection(self._context.client)
        done_by_rpc = set() if rpc is None else self._run_by_rpc(rpc, shards)
        if len(done_by_rpc) == len(shards):
            return

        self._has_used_tasks = True
        remaining = []
        for attempt in self._recovery.start(shards, started_s):
            if attempt.shard in done_by_rpc:
                self._recovery.record_result(attempt.key, time.monotonic())
            else:
                remaining.append(attempt)
        # If one of these workers has died, its shard may have killed it during the RPC.
        if rpc is not None:
            self._rpc_workers = {attempt.key: attempt.worker for attempt in remaining}

        # Column parts are sent their `Phases` instead.
        if not self._dispatcher.has_column_parts:
            query = self._choose_form(is_repeated, follows_rpc=rpc is not None)
            self._set_payload(query, remaining[0].worker)
        self._execute(remaining)
        self._wait_for_tasks(poll)

    def _choose_form(self, is_repeated: bool, follows_rpc: bool) -> Query[A]:
        """Return the query, or its delta: a short form for blocks that have seen earlier ones."""
        if not is_repeated:
            return self.query
        # The delta may be why the RPC missed a shard, so only a large query is worth another try.
        if follows_rpc and self.query.nbytes <= _LARGE_QUERY_BYTES:
            return self.query
        return self.query.delta

    def _set_payload(self, query: Query[A], worker: str) -> None:
        """Let first attempts evaluate ``query``. If it is large, they fetch it from ``worker``."""
        self._payload = query
        self._payload_nbytes = query.nbytes
        if self._payload_nbytes > INLINE_BYTES and not self._dispatcher.has_owned_rows:
            key = self._context.tasks.key("request", self._serial)
            self._payload = self._context.tasks.submit(keep_value, query, key=key, worker=worker)

    def _wait_for_tasks(self, poll: Callable[[], None]) -> None:
        """Collect results and start retries until every block has a result."""
        context = self._context
        while not self._recovery.is_complete:
            poll()
            require_connection(context.client)
            self._check_workers()
            unavailable = context.monitor.unavailable | context.workers.paused
            computed = {
                key for key, tasks in self._attempt_tasks.items() if tasks.statuses == {"finished"}
            }
            now_s = time.monotonic()
            self._execute(self._recovery.plan_attempts(now_s, self._threads, unavailable, computed))
            if self._sums_on_workers and self._recovery.has_isolated:
                # A worker does not count as idle until its results have been fetched.
                self._fetch_separately()
            self._collect_results()
            self._record_deaths()

    def close(self) -> None:
        """Cancel tasks that are still running, for example after Ctrl-C, to free the cluster."""
        if not self._has_used_tasks:
            return
        client = self._context.client
        live_attempts = self._recovery.live
        self._release(list(self._attempt_tasks))
        for future in chain.from_iterable(self._submitting.values()):
            future.release()
        # Ctrl-C may have struck between submitting a task and storing its future, so we also cancel
        # by key.
        if live_attempts and is_connected(client):
            cancel_keys(
                client, [(*self._key_prefix, *attempt_key) for attempt_key in live_attempts]
            )

    # -- results ----------------------------------------------------------------------------

    def _run_by_rpc(self, rpc: Callable[[], RPCResult], shards: Sequence[Shard]) -> set[int]:
        """Add an RPC's result to the total, and return the numbers of the shards that it covers."""
        result = rpc()
        blocks_by_worker: dict[str, tuple[int, ...]] = {}
        for worker, blocks in shards:
            blocks_by_worker[worker] = blocks_by_worker.get(worker, ()) + blocks
        for worker, busy_s, blas, report in result.done:
            self.records.append(TaskRecord(worker, blocks_by_worker[worker], busy_s, blas, report))
        self.total.update(result.nodes)
        # The traffic is estimated: each worker received the query and sent one sum.
        sum_nbytes = max((count_bytes(value) for _, value in result.nodes), default=0)
        answered = {record.worker for record in self.records}
        self.nbytes += len(answered) * (self.query.delta.nbytes + sum_nbytes)
        return {number for number, (worker, _) in enumerate(shards) if worker in answered}

    def _start_fetch(
        self, futures: Sequence[Future[Any]], keep_remote: bool = False
    ) -> AttemptTasks:
        has_envelope = self._dispatcher.has_owned_rows
        fetch = start_fetch(self._context, futures, keep_remote, has_envelope)
        return AttemptTasks(tuple(futures), fetch)

    def _collect_results(self) -> None:
        """Wait briefly for a result, and process all results that have arrived."""
        # An attempt whose result was left on its worker keeps its tasks, but has been handled.
        key_by_fetch = {
            tasks.fetch: key
            for key, tasks in self._attempt_tasks.items()
            if key not in self._ever_left_on_workers
        }
        if not key_by_fetch:
            time.sleep(_TASKS_S)  # nothing is running, since all shards are waiting for workers
        for fetch in wait(key_by_fetch, _TASKS_S, "FIRST_COMPLETED").done:
            key = key_by_fetch[fetch]
            tasks = self._attempt_tasks.get(key)
            # An earlier outcome of this loop may have released the attempt, as when a copy finished
            # first, or have replaced its fetch; see `_stop_adding`.
            if tasks is None or tasks.fetch is not fetch:
                continue
            self._handle_outcome(key, fetch.result())

    def _handle_outcome(self, key: AttemptKey, outcome: Outcome) -> None:
        """Process the error or the results of an attempt, or of the sum on the workers."""
        if isinstance(outcome, BaseException):
            self._handle_failure(key, outcome)
        elif key == _SUM:
            (shard_results,) = outcome  # see `add_shards`
            summed_keys = self._stop_adding()
            for summed_key, result in zip(summed_keys, shard_results, strict=True):
                self._record_result(summed_key, [result])
        elif self._sums_on_workers:
            self._add_on_workers(key)
        else:
            self._record_result(key, outcome)

    def _record_result(self, key: AttemptKey, results: Sequence[Any]) -> None:
        """Add an attempt's result to the total, and cancel other attempts at the same blocks.

        The result is discarded if another attempt at these blocks has already finished. If the
        blocks could not answer the query's delta, the attempt is submitted again in full.
        """
        needs_full_query = results[0] is None  # A block lacked cached data that the task relied on.
        if needs_full_query:
            self._repeat_in_full(key)
            return
        now_s = time.monotonic()
        is_first, redundant = self._recovery.record_result(key, now_s)
        if is_first:
            self._accept(self._recovery.attempts[key].blocks, results)
        for redundant_key in redundant:
            attempt = self._recovery.attempts[redundant_key]
            if attempt.number == 0:  # A copy has overtaken the original.
                nbytes = self._recovery.count_thread_bytes(attempt, self._threads)
                max_speed = nbytes / (now_s - attempt.started_s)
                self.overtaken.append((attempt.worker, max_speed))
        self._release([key, *redundant])

    def _repeat_in_full(self, key: AttemptKey) -> None:
        self._release([key])
        if key in self._recovery.live:
            self._submit(self._recovery.attempts[key], is_second_try=True)

    def _accept(self, blocks: Sequence[int], results: Sequence[Any]) -> None:
        """Make the results of some blocks a part of the round's result.

        If the query keeps its result on a worker, ``results`` holds a future instead of a value.
        """
        if self.query.is_kept_on_worker:
            # A new future keeps the result alive, since the task's own future will be released.
            self.remote_result = Future(results[0].key, self._context.client)
            return
        nodes, records, nbytes = self._dispatcher.read_results(blocks, self.query, results)
        self.total.update(nodes)
        self.records += records
        self.nbytes += nbytes

    def _add_on_workers(self, key: AttemptKey) -> None:
        """Leave a result on its worker, and start the sum once every block has one."""
        # If two attempts at the same blocks have finished, we keep the later result. It comes from
        # a speculative copy, which means that the original worker may be unresponsive. The blocks
        # of two attempts never overlap partially.
        self._left_on_workers[self._recovery.attempts[key].blocks] = key
        self._ever_left_on_workers.add(key)
        n_stored_blocks = sum(len(blocks) for blocks in self._left_on_workers)
        # Stored blocks count as missing until their sum has arrived.
        if n_stored_blocks >= len(self._recovery.missing):
            self._submit_sum()

    def _submit_sum(self) -> None:
        """Sum the stored results along a tree of workers, and start fetching the total."""
        # The driver's own worker, if any, is the root of the tree, since it needs the total.
        attempts_by_worker: dict[str, list[Attempt]] = {self._context.host: []}
        for blocks in sorted(self._left_on_workers):
            attempt = self._recovery.attempts[self._left_on_workers[blocks]]
            attempts_by_worker.setdefault(attempt.worker, []).append(attempt)

        # `_left_on_workers` is rebuilt in the order in which the sum will list the shards.
        ordered = chain.from_iterable(attempts_by_worker.values())
        self._left_on_workers = {attempt.blocks: attempt.key for attempt in ordered}

        futures_by_worker = [
            (worker, [self._attempt_tasks[attempt.key].futures[0] for attempt in attempts])
            for worker, attempts in attempts_by_worker.items()
            if attempts
        ]
        add = partial(add_shards, self._dispatcher.layout.n_blocks)
        self._release([_SUM])
        self._attempt_tasks[_SUM] = self._start_fetch(
            [self._context.tasks.add_up(add, futures_by_worker)]
        )

    def _stop_adding(self) -> list[AttemptKey]:
        """Stop summing on the workers, and return the attempts whose results were stored there.

        The results of all other attempts are fetched one by one from now on.
        """
        stored = list(self._left_on_workers.values())
        self._left_on_workers = {}
        self._sums_on_workers = False
        self._ever_left_on_workers.clear()
        self._release([_SUM])
        for key, tasks in self._attempt_tasks.items():
            if key not in stored:  # Its fetch would only wait, and leave the result on the worker.
                tasks.fetch.cancel()
                self._attempt_tasks[key] = self._start_fetch(tasks.futures)
        return stored

    def _fetch_separately(self) -> None:
        """Give up summing on the workers, and fetch the results that are waiting there."""
        for key in self._stop_adding():
            self._attempt_tasks[key] = self._start_fetch(self._attempt_tasks[key].futures)

    def _handle_failure(self, key: AttemptKey, error: BaseException) -> None:
        """Arrange a retry if the task's worker died or ran out of memory; otherwise re-raise.

        If the task was the sum of the stored results, these are fetched one by one instead.
        """
        if isinstance(error, ChunkLostError) and self._can_supply_loaders(key):
            self._given_loaders.add(key)
            self._repeat_in_full(key)
            return
        if not isinstance(error, KilledWorker | MemoryError | ResultLostError):
            raise error
        if key == _SUM:
            self._fetch_separately()
            return
        self._release([key])
        self._last_task_error = error
        if isinstance(error, KilledWorker):
            reason = "its worker died"
            self._record_deaths()
            # The attempt is blamed whether the worker ran its task, or one that computes its
            # blocks.
            worker = str(error.last_worker.address)
            self._recovery.record_death(worker, [key], time.monotonic())
        elif isinstance(error, ResultLostError):
            reason = "its result was lost"
        else:
            reason = "its worker ran out of memory"
            self._dispatcher.recovery.remeasure(self._recovery.attempts[key].blocks)
        self._recovery.record_failure(key, time.monotonic(), reason)

    def _can_supply_loaders(self, key: AttemptKey) -> bool:
        """Whether an attempt has not had its blocks' loaders yet, and can be repeated alone."""
        is_peer = self.query.is_collective and not self.query.is_kept_on_worker
        return key != _SUM and key not in self._given_loaders and not is_peer

    # -- workers ----------------------------------------------------------------------------

    def _record_deaths(self) -> None:
        """Record the worker deaths reported by the monitor, with the attempts each was running."""
        for report in self._context.log.read_monitor():
            if report.event.kind == "worker-evicted":
                self._recovery.record_eviction(report.event.worker)
            if report.blamed:
                worker = report.event.worker
                # `processing` is in order of priority, so with n threads its first n tasks were
                # running. We skip tasks that serve no attempt, such as restoring finished blocks.
                attempt_task_keys = [
                    key for key in report.processing if self._get_attempts_by_keys([key])
                ]
                run_as_tasks = self._get_attempts_by_keys(attempt_task_keys[: report.threads])
                run_by_rpc = [key for key, callee in self._rpc_workers.items() if callee == worker]
                self._recovery.record_death(worker, [*run_as_tasks, *run_by_rpc], time.monotonic())
        self._recovery.record_out_of_memory(self._context.monitor.out_of_memory)

    def _check_workers(self) -> None:
        """Periodically refresh the list of workers and the location of each running attempt.

        Raises an error if workers have been lacking for too long.
        """
        now_s = time.monotonic()
        if now_s - self._workers_checked_s < _WORKERS_S:
            return
        self._workers_checked_s = now_s
        workers = self._context.workers
        shortage = workers.shortage()
        unavailable = self._context.monitor.unavailable
        self._threads = workers.refresh(_WORKERS_S)
        if shortage is not None:
            # Workers that the fault monitor suspects of failure also appear as paused. They will
            # soon either recover or be removed, so they are no reason to report a shortage.
            are_only_suspects = shortage.kind == "workers-paused" and workers.paused <= unavailable
            if not are_only_suspects:
                self._time_shortage(shortage)
                return
        # There are workers, but the tasks that compute the blocks may be restricted to others.
        self._time_shortage(self._context.monitor.fetch_shortage())
        self._locate_attempts(unavailable, now_s)

    def _locate_attempts(self, unavailable: Collection[str], now_s: float) -> None:
        """Update the worker of each attempt, since Dask may have moved its tasks.

        An attempt fails if its inputs have lost their worker, and Dask may not move them.
        """
        live = self._recovery.live
        present = self._context.workers.workers_of(party="")
        for attempt_key in live:
            if not self._required_workers[attempt_key].issubset(present):
                self._release([attempt_key])
                self._recovery.record_failure(attempt_key, now_s)
        for worker, task_keys in self._context.client.processing().items():
            for attempt_key in self._get_attempts_by_keys(task_keys):
                self._recovery.attempts[attempt_key].worker = worker
        if not unavailable:
            return
        for attempt in live.values():
            # If an attempt is waiting for data from an unavailable worker, treat it as running on
            # that worker. `RoundRecovery` will then start a speculative copy of it elsewhere.
            blocking_worker = self._dispatcher.recovery.get_blocking_worker(
                attempt.blocks, unavailable
            )
            if blocking_worker:
                attempt.worker = blocking_worker

    def _time_shortage(self, shortage: Shortage | None) -> None:
        """Report once that the round is waiting for workers, and raise an error on timeout."""
        try:
            self._shortage_timer.update(shortage)
        except NoWorkersError as error:
            failure = self._make_error(f"{error}, and fit again", self._recovery.missing)
            raise RoundWithoutWorkersError(*failure.args) from None

    # -- tasks ------------------------------------------------------------------------------

    def _execute(self, actions: Sequence[Action]) -> None:
        """Submit each `Attempt`, and raise a `FitError` at a `Stop`."""
        for action in actions:
            if isinstance(action, Attempt):
                self._submit(action)
                continue
            worker = action.workers[-1] if action.workers else ""
            error = self._make_error(action.reason, action.blocks, worker)
            self._context.log.report(action.kind, worker, str(error), "the fit was stopped")
            raise error from self._last_task_error

    def _submit(self, attempt: Attempt, is_second_try: bool = False) -> None:
        """Submit the tasks of an attempt, or withdraw the attempt if they could not start yet.

        Tasks cannot start while a party has no worker. A speculative copy cannot start either if
        only unavailable workers can provide its blocks. A second try sends the full query to blocks
        that could not use its delta.
        """
        if self._context.workers.absent_parties:
            self._recovery.withdraw(attempt)
            return
        if attempt.is_retry_or_copy:
            recomputed = self._recompute_blocks(attempt)
            if recomputed is None and attempt.kind == "work-duplicated":
                self._recovery.withdraw(attempt)
                return
            self._revive_state()
            self._context.log.report(
                attempt.kind,
                attempt.worker,
                evidence=attempt.reason,
                action=f"blocks {list_blocks(attempt.blocks)} given to {attempt.worker}",
                recomputed_blocks=len(recomputed or ()),
            )
        self._start_tasks(attempt, is_second_try)

    def _start_tasks(self, attempt: Attempt, is_second_try: bool) -> None:
        """Submit the tasks of an attempt, and start fetching their results."""
        dispatcher = self._dispatcher
        # A retry carries its own copy of the query, because the worker that holds the shared copy
        # may be the unresponsive one.
        sends_full_query = attempt.is_retry_or_copy or is_second_try
        if sends_full_query:
            dispatcher.resend_steps(attempt.blocks)
        if attempt.key in self._given_loaders:
            self._recompute_blocks(attempt)  # The loss may have failed a task that moves them.
            dispatcher.send_loaders(attempt.blocks)
        payload = self.query if sends_full_query else self._payload
        if not dispatcher.has_column_parts:
            self.nbytes += self.query.nbytes if sends_full_query else self._payload_nbytes

        # A second try needs a task key of its own.
        repeat = (next(self._repeats),) if is_second_try else ()
        submit_task = partial(self._submit_task, (*attempt.key, *repeat), attempt)
        futures = dispatcher.submit(attempt.blocks, self.query, payload, submit=submit_task)
        self._required_workers[attempt.key] = dispatcher.list_required_workers(attempt.blocks)
        keep_remote = self._sums_on_workers or self.query.is_kept_on_worker
        self._attempt_tasks[attempt.key] = self._start_fetch(futures, keep_remote)
        # Drop our futures of the intermediate tasks. Dask keeps those tasks alive for as long as
        # the final tasks depend on them.
        del self._submitting[attempt.key]

    def _revive_state(self) -> None:
        """In a round of `chain`, have Dask retry the task of the incoming state if it has failed.

        That happens if the state was lost, and more workers died while Dask computed it again.
        """
        state = self.query.state if isinstance(self.query, ChainQuery) else None
        if isinstance(state, Future) and state.status == "error":
            retry_key(self._context.client, state.key)

    def _recompute_blocks(self, attempt: Attempt) -> set[int] | None:
        """Recompute a retry's blocks on its own worker if fetching them could stall it.

        We first try to do without both the unavailable workers and the slow workers that are still
        evaluating these blocks. If that is impossible, we avoid only the unavailable workers.
        Returns the recomputed blocks, or None if only unavailable workers can provide the blocks.
        """
        recovery = self._dispatcher.recovery
        unavailable = self._context.monitor.unavailable
        stragglers = {
            other.worker
            for other in self._recovery.live.values()
            if other is not attempt and set(attempt.blocks) & set(other.blocks)
        }
        avoided = unavailable | stragglers
        if self._dispatcher.has_owned_rows:
            # For data owned by parties, always avoid the slow workers. Otherwise a party's only
            # worker could be asked to run a speculative copy of its own task.
            attempt.worker = recovery.choose_worker(attempt.blocks[0], attempt.worker, avoided)
            return recovery.recompute(attempt.blocks, attempt.worker, avoided)
        recomputed = recovery.recompute(attempt.blocks, attempt.worker, avoided)
        if recomputed is None and avoided != unavailable:
            recomputed = recovery.recompute(attempt.blocks, attempt.worker, unavailable)
        return recomputed

    def _submit_task(
        self,
        numbers: tuple[int, ...],
        attempt: Attempt,
        function: Callable[..., Any],
        *arguments: object,
        name: tuple[int, ...] = (),
        worker: str = "",
        is_owned: bool = False,
        nbytes: int = 0,
    ) -> Future[Any]:
        """Submit one task of an attempt, by default to the attempt's worker.

        ``numbers`` and ``name`` go into the task's key, ``is_owned`` ties it to its worker, and
        ``nbytes`` is the size of the arguments, which counts toward the round's traffic.
        """
        self.nbytes += nbytes
        key = (*self._key_prefix, *numbers, *name)
        future = self._context.tasks.submit(
            function, *arguments, key=key, worker=worker or attempt.worker, is_owned=is_owned
        )
        self._submitting.setdefault(attempt.key, []).append(future)
        return future

    def _release(self, keys: Collection[AttemptKey]) -> None:
        """Release the tasks of attempts explicitly, since a traceback could keep them alive."""
        for key in keys:
            if (tasks := self._attempt_tasks.pop(key, None)) is not None:
                tasks.fetch.cancel()
                for future in tasks.futures:
                    future.release()

    def _get_attempts_by_keys(self, task_keys: Collection[Hashable]) -> list[AttemptKey]:
        """Map Dask task keys to the attempts that they belong to.

        A task that loads or moves a block counts for every running attempt that needs the block.
        """
        attempt_keys = []
        live = self._recovery.live
        for task_key in task_keys:
            if not isinstance(task_key, tuple | list):
                continue
            is_of_this_round = tuple(task_key[: len(self._key_prefix)]) == self._key_prefix
            if is_of_this_round:
                attempt_key = attempt_of(tuple(task_key))
                if attempt_key in self._recovery.attempts:
                    attempt_keys.append(attempt_key)
                continue
            block = block_of(self._context.run_id, task_key)
            if block is not None:
                attempt_keys += [
                    attempt.key for attempt in live.values() if block in attempt.blocks
                ]
        return attempt_keys

    def explain_error(self, error: Exception) -> FitError:
        """Wrap an exception in an error that names the run, the round and the failed blocks."""
        failed: set[int] = set()
        for key, attempt in self._recovery.live.items():
            tasks = self._attempt_tasks.get(key)
            if tasks is not None and tasks.statuses & {"error", "cancelled"}:
                failed.update(attempt.blocks)
        blocks = sorted(failed)
        problem = f"{type(error).__name__}: {error}"
        if blocks:
            n_blocks = self._dispatcher.layout.n_blocks
            problem = f"blocks {list_blocks(blocks)} of {n_blocks} failed with {problem}"
        if isinstance(error, CancelledError):
            problem += (
                ". If the scheduler was lost or restarted, repeat the call, which resumes from its "
                "checkpoint. Otherwise the client was closed, or the data is gone: "
                "scattered data cannot be recomputed when its worker leaves. Persist it from its "
                "source, or replicate it with Runtime(faults=FaultPolicy(replicas=2))"
            )
        return self._make_error(problem, blocks)

    def _make_error(self, problem: str, blocks: Sequence[int], worker: str = "") -> FitError:
        if self._round_number >= 0:
            round_name = f"round {self._round_number}"
        elif self._serial == 0:
            round_name = "the data summary"
        else:
            round_name = "a pass before or after the rounds"
        run_id = self._context.run_id
        message = f"{round_name} of run {run_id} could not be finished: {problem}"
        return FitError(
            message,
            run=run_id,
            round=self._round_number,
            blocks=tuple(blocks),
            worker=worker or None,
        )


def add_shards(
    n_blocks: int, shards: Sequence[ShardResult[A] | list[ShardResult[A] | None] | None]
) -> list[ShardResult[A] | None]:
    """Sum the results of shards (groups of blocks), and of lists that this function has returned.

    Returns one `ShardResult` per shard, so that each shard's timing is preserved. The first of them
    holds the whole sum in ``nodes``, and the others have empty ``nodes``. None stands for a shard
    that has no result, and is kept in its place.
    """
    results: list[ShardResult[A] | None] = []
    for item in shards:
        results.extend(item if isinstance(item, list) else [item])
    answered = {i: result for i, result in enumerate(results) if result is not None}

    total: TreeSum[A] = TreeSum(n_blocks)
    for result in answered.values():
        total.update(result.nodes)

    first = min(answered, default=None)
    for i, result in answered.items():
        results[i] = replace(result, nodes=total.nodes if i == first else [])
    return results
