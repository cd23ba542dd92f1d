"""The tasks in which workers compute an answer again; see `dask_dml._engine.audit`."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future as ThreadFuture
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from distributed import Future

from dask_dml._data.blocks.block_source import BlockLoader
from dask_dml._distributed.block_table import BlockTable
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.fetch import Outcome, start_fetch
from dask_dml._engine.audit.auditor import DRIVER, RerunFunction, RerunRequest
from dask_dml._engine.audit.rerun import Computation, Rerun
from dask_dml._faults.client import require_connection
from dask_dml._utils.compat.stdlib import wait
from dask_dml._utils.stopwatch import Stopwatch

logger = logging.getLogger(__name__)

# Polling intervals for the status of tasks and for the list of workers, in seconds.
_TASKS_S = 0.1
_WORKERS_S = 0.5
# At most this many workers are asked for the same reruns, since reading may be what kills them.
_MAX_WORKERS = 3
# A worker is late after `_LATE_S` seconds plus `_LATE_FACTOR` times as long as the slowest worker
# that has finished. The next one is then asked too.
_LATE_S = 1.0
_LATE_FACTOR = 3.0
# A late worker for which there is no substitute gets this many seconds more.
_PATIENCE_S = 10.0
# Until some worker has finished, none is late before this many seconds, plus `_LATE_FACTOR` times
# the duration of the fit so far. They may all have to import a model's modules.
_FIRST_RESULT_S = 60.0
# Seconds to wait for lost workers to be replaced, if an audit needs them.
_RETURN_S = 20.0
# Seconds that the driver waits for the copy of a block.
_COPY_S = 60.0


class _RerunTask(NamedTuple):
    worker: str
    copy_holders: Collection[str]  # the workers from which it gets copies of blocks
    futures: Sequence[Future[Any]]
    fetch: ThreadFuture[Outcome]
    watch: Stopwatch

    def release(self) -> None:
        self.fetch.cancel()
        for future in self.futures:
            future.release()


@dataclass
class _OpenRequest:
    """A `RerunRequest` in progress. Its workers are asked in turn, until one of them answers."""

    computations: Sequence[Computation]
    untried: list[str]  # the workers that have not been asked yet
    may_fall_back_to_copies: bool
    tasks: list[_RerunTask] = field(default_factory=list)
    failed_readers: list[str] = field(default_factory=list)
    reruns: Sequence[Rerun] = ()

    @classmethod
    def open(cls, request: RerunRequest) -> _OpenRequest:
        return cls(
            computations=[_narrow_steps(computation) for computation in request.computations],
            untried=list(request.workers[:_MAX_WORKERS]),
            may_fall_back_to_copies=request.may_fall_back_to_copies,
        )

    def is_late(self, limit_s: float) -> bool:
        """Whether all tasks have taken longer than the limit, or there are none."""
        return all(task.watch.seconds > limit_s for task in self.tasks)

    def drop(self, task: _RerunTask) -> None:
        self.tasks.remove(task)
        task.release()

    def close(self) -> None:
        """Release all tasks, and make sure that no further worker is asked."""
        self.untried.clear()
        self.failed_readers.clear()
        while self.tasks:
            self.tasks.pop().release()


class AuditTasks:
    """Has workers compute answers again, and never waits for a lost one; see `Workers`."""

    def __init__(self, context: ClusterContext, blocks: BlockTable) -> None:
        self._context = context
        self._blocks = blocks
        self._serial = itertools.count()
        self._fit_watch = Stopwatch()
        self._n_blocks = len(blocks.source.row_chunks)
        # The blocks that no auditor could read, as from a file that only one worker has.
        self.unreadable: set[int] = set()
        self._responsive: set[str] = set()
        self._responsive_by_party: dict[str, list[str]] = {}  # the cache of `list_workers`
        parties = self._blocks.source.columns.all_parties
        self._usual_worker_counts = {
            party: len(context.workers.workers_of(party)) for party in parties
        }

    def list_workers(self, block: int) -> Sequence[str]:
        """Return the workers that may see a block, and were responsive at the last `refresh`."""
        party = self._blocks.source.columns.party(block)
        if party not in self._responsive_by_party:
            allowed = self._context.workers.workers_of(party)
            self._responsive_by_party[party] = sorted(self._responsive.intersection(allowed))
        return self._responsive_by_party[party]

    def await_workers(self, block: int, n_workers: int) -> None:
        """Wait for ``n_workers`` that may hold a block, or for as many as there usually are.

        If the wait times out, or finds more workers than usual, their number becomes the usual one.
        """
        party = self._blocks.source.columns.party(block)
        watch = Stopwatch()
        n_expected = min(n_workers, self._usual_worker_counts[party])
        while len(self.list_workers(block)) < n_expected and watch.seconds < _RETURN_S:
            time.sleep(_TASKS_S)
            self.refresh()
        n_present = len(self.list_workers(block))
        has_shrunk = n_present < n_expected
        has_grown = n_present > self._usual_worker_counts[party]
        if has_shrunk or has_grown:
            self._usual_worker_counts[party] = n_present

    def refresh(self) -> set[str]:
        """Look up and return the workers of all parties that can take a task now."""
        require_connection(self._context.client)
        workers = self._context.workers
        present = set(workers.refresh(_WORKERS_S))
        self._responsive = present - workers.paused - self._context.monitor.unavailable
        self._responsive_by_party = {}  # `list_workers` fills this cache again.
        return self._responsive

    def run(
        self, function: RerunFunction, requests: Sequence[RerunRequest]
    ) -> Sequence[Sequence[Rerun]]:
        """Return the reruns of each request, which are empty if no worker could do them."""
        open_requests = [_OpenRequest.open(request) for request in requests]
        durations_s: list[float] = []
        # If a task is late, another worker is asked too. The limit is generous until the first
        # result shows how long a rerun takes.
        late_after_s = _FIRST_RESULT_S + _LATE_FACTOR * self._fit_watch.seconds
        try:
            while True:
                responsive = self.refresh()
                for request in open_requests:
                    duration_s = self._collect(request, responsive)
                    if duration_s is not None:
                        durations_s.append(duration_s)
                if durations_s:
                    late_after_s = _LATE_S + _LATE_FACTOR * max(durations_s)
                for request in open_requests:
                    self._fall_back_to_copies(request)
                    self._ask_next(function, request, responsive, late_after_s)
                fetches = [task.fetch for request in open_requests for task in request.tasks]
                if not fetches:
                    return [request.reruns for request in open_requests]
                wait(fetches, _TASKS_S, "FIRST_COMPLETED")
        finally:
            for request in open_requests:
                request.close()

    def _collect(self, request: _OpenRequest, responsive: set[str]) -> float | None:
        """If a task has answered a request, store the result and return the task's duration.

        Tasks that have failed, or that depend on an unresponsive worker, are dropped.
        """
        for task in list(request.tasks):
            if not task.fetch.done():
                needed_workers = {task.worker, *task.copy_holders}
                if not needed_workers.issubset(responsive):
                    request.drop(task)
                continue
            outcome = _get_outcome(task.fetch)
            if isinstance(outcome, list):  # The task has succeeded.
                request.reruns = outcome[0]  # Only one future was fetched.
                request.close()
                return task.watch.seconds
            logger.info("%s could not do an audit: %r", task.worker, outcome)
            was_reading_source = not task.copy_holders
            if was_reading_source:
                request.failed_readers.append(task.worker)
            request.drop(task)
        return None

    def _fall_back_to_copies(self, request: _OpenRequest) -> None:
        """If no worker could read the blocks, arrange to ask the same workers with copies."""
        is_exhausted = not (request.untried or request.tasks)
        if is_exhausted and request.failed_readers and request.may_fall_back_to_copies:
            # From now on, these blocks are copied from their workers instead of being read.
            self.unreadable.update(computation.block for computation in request.computations)
            request.untried += request.failed_readers
            request.may_fall_back_to_copies = False

    def _ask_next(
        self,
        function: RerunFunction,
        request: _OpenRequest,
        responsive: set[str],
        late_after_s: float,
    ) -> None:
        """Ask another worker to rerun a request, if all that were asked are late or lost.

        Once nobody is left to ask, late tasks get `_PATIENCE_S` more before the request is closed.
        One without tasks is closed at once, as after the driver has done the reruns itself.
        """
        while request.untried and request.is_late(late_after_s):
            worker = request.untried.pop(0)
            if worker == DRIVER:
                request.reruns = self._run_here(function, request.computations)
            elif worker in responsive:
                request.tasks.append(self._submit(function, request.computations, worker))
        if request.is_late(late_after_s + _PATIENCE_S):
            request.close()

    def _prepare_sources(
        self, computations: Sequence[Computation], get_loader: Callable[[int], BlockLoader | None]
    ) -> dict[int, Any]:
        """Return a loader for each block that auditors can read, and submit copies of the rest."""
        blocks = self._blocks
        sources: dict[int, Any] = {}
        for block in dict.fromkeys(computation.block for computation in computations):
            loader = None if block in self.unreadable else get_loader(block)
            sources[block] = blocks.submit_copy(block) if loader is None else loader
        return sources

    def _submit(
        self, function: RerunFunction, computations: Sequence[Computation], worker: str
    ) -> _RerunTask:
        """Start the computations on a worker, and start fetching their results."""
        context = self._context
        sources = self._prepare_sources(computations, self._blocks.loaders.get_sharing_loader)
        copies = _select_copies(sources)
        future = context.tasks.submit(
            function,
            computations,
            sources,
            self._n_blocks,
            worker,
            key=context.tasks.key("audit", next(self._serial)),
            worker=worker,
            is_owned=True,  # No other worker may run it.
        )
        return _RerunTask(
            worker=worker,
            copy_holders={self._blocks.placed[block] for block in copies},
            futures=[future, *copies.values()],
            fetch=start_fetch(context, [future]),
            watch=Stopwatch(),
        )

    def _fetch_copies(self, sources: dict[int, Any]) -> dict[int, Any]:
        """Return ``sources`` with each future replaced by its block, and release the futures.

        The wait has a timeout, since the workers with the blocks may be lost meanwhile.
        """
        copies = _select_copies(sources)
        if not copies:
            return sources
        fetch = start_fetch(self._context, list(copies.values()))
        try:
            outcome = fetch.result(_COPY_S)
        finally:
            fetch.cancel()
            for future in copies.values():
                future.release()
        if isinstance(outcome, BaseException):
            raise outcome
        return sources | dict(zip(copies, outcome, strict=True))

    def _run_here(
        self, function: RerunFunction, computations: Sequence[Computation]
    ) -> Sequence[Rerun]:
        """Rerun the computations in the driver.

        Returns no reruns if one fails, or if the driver shares a worker's process or may not see
        the data.
        """
        context = self._context
        is_on_worker = context.host in {*context.workers.threads, *context.workers.faulty}
        if is_on_worker or self._blocks.source.columns.is_owned:
            return ()
        try:
            prepared = self._prepare_sources(computations, self._blocks.loaders.get_source_loader)
            sources = self._fetch_copies(prepared)
            reruns = function(computations, sources, self._n_blocks, DRIVER)
        except Exception as error:  # noqa: BLE001 - the source may be out of the driver's reach
            logger.info("the driver could not do an audit: %r", error)
            return ()
        # A function that needs a worker fails here, which must not count as a third opinion.
        return () if any(rerun.has_failed for rerun in reruns) else reruns


def _select_copies(sources: dict[int, Any]) -> dict[int, Future[Any]]:
    return {block: source for block, source in sources.items() if isinstance(source, Future)}


def _narrow_steps(computation: Computation) -> Computation:
    """Drop from a computation's steps whatever concerns other blocks."""
    steps = [step.for_block(computation.block) for step in computation.steps]
    return computation._replace(steps=steps)


def _get_outcome(fetch: ThreadFuture[Outcome]) -> Outcome | None:
    """Return the results or the error of a fetch that has ended, or None if it was cancelled."""
    if fetch.cancelled():
        return None
    error = fetch.exception()
    return fetch.result() if error is None else error
