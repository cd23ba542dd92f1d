"""One round on a cluster: every block is evaluated once, whatever happens to the workers.

`ClusterRound.run` submits a task for each shard of blocks and collects the results. It reports
results, deaths and failures to `RoundRecovery`, which decides what is attempted again.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Hashable, Sequence
from concurrent.futures import CancelledError, wait
from concurrent.futures import Future as ThreadFuture
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from distributed import Future, KilledWorker

from dask_dml._data.compute import Shortage
from dask_dml._distributed.block_manager import TaskRecord
from dask_dml._distributed.client import in_loop, require_connection, wait_in_loop
from dask_dml._distributed.retries import (
    Action,
    Attempt,
    AttemptKey,
    RoundRecovery,
    list_blocks,
)
from dask_dml._distributed.rpc import Answer
from dask_dml._distributed.tasks import attempt_of, block_of, keep_value
from dask_dml._engine.query import Query, ShardResult, Summed, TreeSum
from dask_dml.errors import FitError

if TYPE_CHECKING:
    from dask_dml._distributed.executor import ClusterExecutor

A = TypeVar("A", bound=Summed)

# A worker, and the blocks of one of its tasks.
Shard = tuple[str, tuple[int, ...]]

# A larger request is sent to one worker, from which the others fetch it.
_INLINE_BYTES = 64 * 1024
# Seconds between two looks at the tasks, and at the workers.
_TASKS_S = 0.1
_WORKERS_S = 0.5
# Stands among the attempts for the task that adds up large results.
_SUM: AttemptKey = (-1, 0)


@dataclass(frozen=True, slots=True)
class AttemptTasks:
    """The last tasks of an attempt, and the fetch of their results in the client's loop."""

    futures: tuple[Future[Any], ...]
    fetch: ThreadFuture[list[Any]]

    @property
    def statuses(self) -> set[str | None]:
        """The statuses of the tasks."""
        return {future.status for future in self.futures}


class ClusterRound(Generic[A]):
    """One round of a run, which asks every block. Call `close` also after an error.

    - ``serial``: counts the rounds of the run, surveys and repetitions included; a part of the
      tasks' keys.
    - ``number``: number of the round in the history, for errors; -1 for the survey and after the
      last round.
    - ``is_large``: whether results are so large that workers add them up before one of them sends
      the sum.
    """

    def __init__(
        self,
        executor: ClusterExecutor,
        query: Query[A],
        serial: int,
        number: int,
        is_large: bool = False,
    ) -> None:
        self.total: TreeSum[A] = TreeSum(len(executor.block_nbytes))  # of the answers
        self.records: list[TaskRecord] = []  # what each task evaluated
        self.nbytes = 0  # bytes that were sent, requests included
        self.answer: Future[Any] | None = None  # if it stays with a worker
        # Workers whose shards were done sooner by others, and the speed that they did not reach.
        self.overtaken: list[tuple[str, float]] = []
        self._executor = executor
        self._query = query
        self._request: Any = query
        self._serial = serial
        self._number = number
        self._is_large = is_large
        # The keys of all attempts begin with this.
        self._key = executor.tasks.key(query.label, serial)
        bandwidth = executor.workers.bandwidth if executor.is_resident else math.inf
        self._recovery = RoundRecovery(
            executor.policy, executor.block_nbytes, bandwidth, is_joint=query.is_joint
        )
        self._tasks: dict[AttemptKey, AttemptTasks] = {}
        # Futures of attempts whose tasks have not all been submitted yet.
        self._submitting: dict[AttemptKey, list[Future[Any]]] = {}
        # Workers of the attempts that are done by a call, without tasks.
        self._called: dict[AttemptKey, str] = {}
        # Attempts whose large results stay with the workers, by their blocks.
        self._stored: dict[tuple[int, ...], AttemptKey] = {}
        self._threads = executor.workers.threads
        self._checked_s = time.monotonic()
        self._waiting_since_s: float | None = None
        self._cause: BaseException | None = None

    def run(self, shards: Sequence[Shard], call: Callable[[], Answer] | None = None) -> None:
        """Evaluate every block once.

        With ``call``, the workers evaluate their shards without tasks, which is faster. Tasks
        evaluate the shards that it leaves out.

        FitError says that a block is poison or was tried too often, or that there were no workers
        for too long.
        """
        executor = self._executor
        require_connection(executor.client)
        attempts: Sequence[Attempt] = self._recovery.start(shards, time.monotonic())
        if call is not None:
            attempts = self._run_by_call(call, attempts)
        is_whole = not executor.blocks.has_column_parts
        if attempts and is_whole and self._query.nbytes > _INLINE_BYTES:
            key, worker = executor.tasks.key("request", self._serial), shards[0][0]
            self._request = executor.tasks.submit(keep_value, self._query, key=key, worker=worker)
        self._carry_out(attempts)
        while not self._recovery.is_complete:
            require_connection(executor.client)
            self._check_workers()
            unable = executor.monitor.unavailable | executor.workers.paused
            computed = {key for key, t in self._tasks.items() if t.statuses == {"finished"}}
            self._carry_out(
                self._recovery.plan_attempts(time.monotonic(), self._threads, unable, computed)
            )
            self._collect_results()
            self._record_deaths()

    def close(self) -> None:
        """Cancel what is still running, as after Ctrl-C: the cluster will be used again."""
        client, live = self._executor.client, self._recovery.live
        self._release([*self._tasks])
        for future in chain.from_iterable(self._submitting.values()):
            future.release()
        # Ctrl-C may have come between submitting a task and keeping its future. An attempt of
        # column parts has several tasks, of which only the last ones may be cancelled.
        if live and client.status == "running" and not self._executor.blocks.has_column_parts:
            client.cancel([Future((*self._key, *key), client) for key in live])

    def find_blocks(self, keys: Collection[Hashable]) -> set[int]:
        """Find the blocks that tasks of this round were to evaluate."""
        attempts = map(self._recovery.attempts.__getitem__, self._find_attempts(keys))
        return {block for attempt in attempts for block in attempt.blocks}

    # -- results ----------------------------------------------------------------------------

    def _run_by_call(
        self, call: Callable[[], Answer], attempts: Sequence[Attempt]
    ) -> list[Attempt]:
        """Have workers evaluate their shards by a call; return the attempts left for tasks."""
        self._called = {attempt.key: attempt.worker for attempt in attempts}
        answer = call()
        now_s = time.monotonic()
        workers = set()
        for worker, shard, busy_s, blas in answer.done:
            self._recovery.record_result((shard, 0), now_s)
            del self._called[shard, 0]
            blocks = self._recovery.attempts[shard, 0].blocks
            self.records.append(TaskRecord(worker, blocks, busy_s, blas))
            workers.add(worker)
        nodes = answer.nodes
        self.total.update(nodes)
        # Each worker has received the request, and has sent at least one sum.
        self.nbytes += len(workers) * self._query.nbytes
        self.nbytes += max(len(workers), len(nodes)) * max(
            (value.nbytes for _, value in nodes), default=0
        )
        return [attempt for attempt in attempts if attempt.key in self._called]

    def _start_fetch(self, futures: Sequence[Future[Any]], stay: bool = False) -> AttemptTasks:
        """Fetch the results of tasks once they are there; those that ``stay`` remain futures."""
        client, workers = self._executor.client, self._executor.workers
        # Large results need not go by way of the scheduler if this process reaches the workers.
        is_direct = (self._query.is_bulky and workers.are_on_this_machine) or None

        async def fetch() -> list[Any]:
            # `gather` alone would leave tasks behind if it were cancelled while it waits.
            while any(future.status in ("pending", "lost") for future in futures):
                await wait_in_loop(client, futures)
            if stay or any(future.status != "finished" for future in futures):
                return [*futures]
            return list(await client.gather(futures, direct=is_direct, asynchronous=True))

        return AttemptTasks(tuple(futures), in_loop(client, fetch()))

    def _collect_results(self) -> None:
        """Take the results that have come, waiting a little for the next one."""
        stored = set(self._stored.values())
        coming = {tasks.fetch: key for key, tasks in self._tasks.items() if key not in stored}
        if not coming:
            time.sleep(_TASKS_S)  # all attempts have to wait for workers
        for fetch in wait(coming, _TASKS_S, "FIRST_COMPLETED").done:
            key = coming[fetch]
            tasks = self._tasks.get(key)
            if tasks is None or tasks.fetch is not fetch:
                continue  # others were quicker
            if "error" in tasks.statuses:
                self._handle_failure(key)
                continue
            results = fetch.result()
            if key == _SUM:
                for stored_key, result in zip(self._stored.values(), results[0], strict=True):
                    self._record_result(stored_key, [result])
            elif self._is_large:
                self._add_on_workers(key)
            else:
                self._record_result(key, results)

    def _record_result(self, key: AttemptKey, results: Sequence[Any]) -> None:
        """Add the results of an attempt, unless others were quicker, and cancel the others."""
        now_s = time.monotonic()
        counts, useless = self._recovery.record_result(key, now_s)
        if counts and self._query.stays:
            # The task's own future is released below.
            self.answer = Future(results[0].key, self._executor.client)
        elif counts:
            blocks = self._recovery.attempts[key].blocks
            read_results = self._executor.blocks.read_results
            nodes, records, nbytes = read_results(blocks, self._query, results)
            self.total.update(nodes)
            self.records += records
            self.nbytes += nbytes
        for attempt in map(self._recovery.attempts.__getitem__, useless):
            if attempt.number == 0:
                size = sum(self._executor.block_nbytes[block] for block in attempt.blocks)
                self.overtaken.append((attempt.worker, size / (now_s - attempt.started_s)))
        self._release([key, *useless])

    def _add_on_workers(self, key: AttemptKey) -> None:
        """Have workers add up the results of all blocks, once they are there, and fetch the sum."""
        # Attempts have the same blocks or none in common. The last one counts: it is a duplicate,
        # and the worker of the first one may be silent.
        attempts = self._recovery.attempts
        self._stored[attempts[key].blocks] = key
        if sum(map(len, self._stored)) < len(self._recovery.missing):
            return
        self._stored = dict(sorted(self._stored.items()))
        add = partial(add_shards, len(self._executor.block_nbytes))
        results = [
            (self._tasks[one].futures[0], attempts[one].worker) for one in self._stored.values()
        ]
        self._tasks[_SUM] = self._start_fetch([self._executor.tasks.add_up(add, results)])

    def _handle_failure(self, key: AttemptKey) -> None:
        """Have a task tried again if its worker died or had too little memory."""
        failed = next(future for future in self._tasks[key].futures if future.status == "error")
        error: BaseException = failed.exception()
        if key == _SUM or not isinstance(error, KilledWorker | MemoryError):
            raise error
        self._release([key])
        self._cause = error
        reason = "its worker ran out of memory"
        if isinstance(error, KilledWorker):
            reason = "its worker died"
            # Dask names this task, or one that makes a block for it.
            self._record_deaths()
            worker = str(error.last_worker.address)
            self._recovery.record_death(worker, [key], time.monotonic())
        self._recovery.record_failure(key, time.monotonic(), reason)

    # -- workers ----------------------------------------------------------------------------

    def _record_deaths(self) -> None:
        """Record the deaths that the monitor has reported, with the attempts that were running."""
        for report in self._executor.log.read_monitor():
            if report.blamed:
                worker = report.event.worker
                running = self._find_attempts(report.processing[: report.threads])
                called = [key for key, at in self._called.items() if at == worker]
                self._recovery.record_death(worker, [*running, *called], time.monotonic())

    def _check_workers(self) -> None:
        """Look from time to time which workers there are, and which attempts each has."""
        now_s = time.monotonic()
        if now_s - self._checked_s < _WORKERS_S:
            return
        self._checked_s = now_s
        executor, blocks, live = self._executor, self._executor.blocks, self._recovery.live
        shortage, unavailable = executor.workers.shortage(), executor.monitor.unavailable
        self._threads = executor.workers.refresh(_WORKERS_S)
        # Dask pauses suspects as well. They come back or are evicted soon: that is no shortage.
        is_paused = shortage is not None and shortage.kind == "workers-paused"
        if shortage is not None and not (is_paused and executor.workers.paused <= unavailable):
            self._wait_for_workers(shortage, now_s)
            return
        self._waiting_since_s = None
        for key, attempt in live.items():
            if blocks.is_stranded(attempt.blocks):
                self._release([key])
                self._recovery.record_failure(key, now_s)
        for worker, keys in executor.client.processing().items():
            for key in self._find_attempts(keys):
                self._recovery.attempts[key].worker = worker
        for attempt in live.values() if unavailable else ():
            # An attempt that waits for the blocks of such a worker counts as being there.
            if at := blocks.find_blocker(attempt.blocks, unavailable):
                attempt.worker = at

    def _wait_for_workers(self, shortage: Shortage, now_s: float) -> None:
        """Report once that the round waits for workers; raise an error after the time limit."""
        limit_s = self._executor.policy.wait_for_workers_s
        if self._waiting_since_s is None:
            self._waiting_since_s = now_s
            action = f"waiting for at most {limit_s:g} s: {shortage.advice}"
            self._executor.log.report(shortage.kind, "", shortage.reason, action)
        elif now_s - self._waiting_since_s > limit_s:
            raise self._make_error(
                f"{shortage.reason}, and it has been so for {limit_s:g} s "
                f"(FaultPolicy(wait_for_workers_s=...)): {shortage.advice}, and fit again",
                self._recovery.missing,
            )

    # -- tasks ------------------------------------------------------------------------------

    def _carry_out(self, actions: Sequence[Action]) -> None:
        for action in actions:
            if isinstance(action, Attempt):
                self._submit(action)
                continue
            worker = action.workers[-1] if action.workers else ""
            error = self._make_error(action.reason, action.blocks, worker)
            self._executor.log.report(action.kind, worker, str(error), "the fit was stopped")
            raise error from self._cause

    def _submit(self, attempt: Attempt) -> None:
        """Submit the tasks of an attempt, unless they would have to wait.

        They would if an owner has no worker. A duplicate would also wait if only unavailable
        workers can provide its blocks.
        """
        executor, blocks = self._executor, self._executor.blocks
        if executor.workers.absent_owners:
            self._recovery.withdraw(attempt)
            return
        if attempt.kind:
            again = self._remake_blocks(attempt)
            if again is None and attempt.kind == "work-duplicated":
                self._recovery.withdraw(attempt)
                return
            action = f"blocks {list_blocks(attempt.blocks)} given to {attempt.worker}"
            executor.log.report(
                attempt.kind, attempt.worker, attempt.reason, action, len(again or ())
            )
        if not blocks.has_column_parts:
            self.nbytes += self._query.nbytes
        # A later attempt gets a request of its own: the worker that holds the shared one may be the
        # one that does not answer.
        sent = self._query if attempt.kind else self._request
        submit_task = partial(self._submit_task, attempt)
        futures = blocks.submit(attempt.blocks, self._query, sent, submit_task)
        stay = self._is_large or self._query.stays
        self._tasks[attempt.key] = self._start_fetch(futures, stay)
        # The last tasks of the attempt keep the others alive.
        del self._submitting[attempt.key]

    def _remake_blocks(self, attempt: Attempt) -> set[int] | None:
        """Have the blocks made again for which a later attempt would wait; return these.

        It does not wait for unavailable workers, nor for stragglers if the blocks can be made
        without them. None if only unavailable workers can provide the blocks.
        """
        blocks, unavailable = self._executor.blocks, self._executor.monitor.unavailable
        stragglers = {
            other.worker
            for other in self._recovery.live.values()
            if other is not attempt and set(attempt.blocks) & set(other.blocks)
        }
        choices = [unavailable | stragglers, unavailable]
        if blocks.has_owned_rows:
            choices.pop()  # an owner's only worker would repeat its own work
        for avoided in dict.fromkeys(choices):
            if blocks.has_owned_rows:
                attempt.worker = blocks.choose_worker(attempt.blocks[0], attempt.worker, avoided)
            again = blocks.remake(attempt.blocks, attempt.worker, avoided)
            if again is not None:
                return again
        return None

    def _submit_task(
        self,
        attempt: Attempt,
        function: Callable[..., Any],
        *arguments: Any,
        name: tuple[int, ...] = (),
        worker: str = "",
        is_owned: bool = False,
        nbytes: int = 0,
    ) -> Future[Any]:
        self.nbytes += nbytes
        key = (*self._key, *attempt.key, *name)
        future = self._executor.tasks.submit(
            function, *arguments, key=key, worker=worker or attempt.worker, is_owned=is_owned
        )
        self._submitting.setdefault(attempt.key, []).append(future)
        return future

    def _release(self, keys: Collection[AttemptKey]) -> None:
        """Release the tasks of attempts now: a traceback that is kept would keep the futures."""
        for key in keys:
            if (tasks := self._tasks.pop(key, None)) is not None:
                tasks.fetch.cancel()
                for future in tasks.futures:
                    future.release()

    def _find_attempts(self, keys: Collection[Hashable]) -> list[AttemptKey]:
        """Find the attempts that tasks belong to, or make blocks for."""
        found, live = [], self._recovery.live
        for key in keys:
            if not isinstance(key, tuple | list):
                continue
            if tuple(key[:2]) == self._key:
                if (attempt := attempt_of(tuple(key))) in self._recovery.attempts:
                    found.append(attempt)
            elif (block := block_of(self._executor.run_id, key)) is not None:
                found += [key for key, attempt in live.items() if block in attempt.blocks]
        return found

    def explain_error(self, error: Exception) -> FitError:
        """Make an error that names the run, the round and the blocks that failed."""
        failed = {
            block
            for key, attempt in self._recovery.live.items()
            if key in self._tasks and self._tasks[key].statuses & {"error", "cancelled"}
            for block in attempt.blocks
        }
        blocks = sorted(failed)
        what = f"{type(error).__name__}: {error}"
        if blocks:
            n_blocks = len(self._executor.block_nbytes)
            what = f"blocks {list_blocks(blocks)} of {n_blocks} failed with {what}"
        if isinstance(error, CancelledError):
            what += (
                ". The cluster was restarted, the client closed, or the data is gone: scattered "
                "data cannot be made again when its worker leaves. Persist it from its source, or "
                "have it held twice: Runtime(faults=FaultPolicy(replicas=2))"
            )
        return self._make_error(what, blocks)

    def _make_error(self, what: str, blocks: Sequence[int], worker: str = "") -> FitError:
        name = f"round {self._number}"
        if self._number < 0:
            name = "the survey" if self._serial == 0 else "the pass after the last round"
        run_id = self._executor.run_id
        message = f"{name} of run {run_id} could not be finished: {what}"
        return FitError(message, run_id, self._number, tuple(blocks), worker or None)


def add_shards(
    n_blocks: int, shards: Sequence[ShardResult[A] | list[ShardResult[A]]]
) -> list[ShardResult[A]]:
    """Add up the results of neighbouring shards; the first of those returned has the whole sum."""
    flat = list(chain.from_iterable(s if isinstance(s, list) else [s] for s in shards))
    total: TreeSum[A] = TreeSum(n_blocks)
    for result in flat:
        total.update(result.nodes)
    first, *others = flat
    return [replace(first, nodes=total.nodes), *(replace(other, nodes=[]) for other in others)]
