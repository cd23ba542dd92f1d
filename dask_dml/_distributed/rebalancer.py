"""Adapts a fit to changes in its cluster between two rounds, and reports those changes."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from dask_dml._distributed.block_recovery import BlockRecovery
from dask_dml._distributed.block_table import BlockTable
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.round import ClusterRound
from dask_dml._distributed.tasks import TaskRecord
from dask_dml._distributed.timings import RoundTimings
from dask_dml._faults.fault_events import FaultEvent
from dask_dml._utils.compat.distributed import fetch_removal, fetch_workers
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import without_keys
from dask_dml._utils.version import __version__

# Seconds for which the list of workers is cached, as long as the fault monitor reports no events.
_REFRESH_S = 1.0
# The fit waits for a new worker for at most this fraction of a round. If rounds are long, a worker
# that starts quickly thus takes part in the very next one.
_WAIT_FRACTION = 0.25


class Rebalancer:
    """Reassigns blocks if workers have left, joined, stopped responding or slowed down."""

    def __init__(
        self, context: ClusterContext, blocks: BlockTable, recovery: BlockRecovery
    ) -> None:
        self._context = context
        self._blocks = blocks
        self._recovery = recovery
        self._placement = blocks.placement
        # Maps each BLAS library seen so far to one of the workers that use it.
        self._blas_users: dict[str, str] = {}
        self._unused: set[str] = set()  # the workers that have joined too late to be peers

    def adapt(
        self, round_: ClusterRound[Any], seconds: float, timings: RoundTimings
    ) -> tuple[FaultEvent, ...]:
        """Adapt after a round that took ``seconds``, and return the events since the previous one.

        If nothing has disturbed the round, its duration is added to ``timings``. The same happens
        if no worker is left, since the blocks then have nowhere to move.
        """
        registry = self._context.workers
        log = self._context.log
        # Read the set of unavailable workers before reading the fault events. In this order, every
        # unavailable worker is sure to have an event that explains why.
        unavailable = self._context.monitor.unavailable
        log.read_monitor()
        current_threads = self._refresh_workers(round_.records)
        if round_.query.excludes_new_workers:
            self._report_unused(current_threads)
        # An unused worker is admitted after all if it has stood in for a lost one.
        current_threads = without_keys(current_threads, self._unused - registry.contributors)
        previous_threads = registry.threads  # `admit` updates this below; a refresh does not.
        unusable = (unavailable | registry.paused).intersection(current_threads)
        is_undisturbed = log.is_empty and self._is_well_placed(
            previous_threads, current_threads, unusable
        )
        if is_undisturbed or not current_threads:
            timings.undisturbed_s.append(seconds)
            return log.take_events(extra_s=0.0, newcomers=registry.newcomers)

        registry.warm_up(current_threads, max_wait_s=_WAIT_FRACTION * seconds)
        incompatible = registry.admit(current_threads)
        arrived = (registry.threads.keys() | incompatible.keys()) - previous_threads.keys()
        gone = [worker for worker in previous_threads if worker not in current_threads]
        # A worker that is not admitted yet is no reason to move blocks.
        is_well_placed = self._is_well_placed(previous_threads, registry.threads, unusable)
        self._placement.unusable = unusable
        # Departures are reported before rebalancing, while we still know each worker's blocks.
        for worker in gone:
            self._report_departure(worker)

        # A worker that is merely paused can still send its blocks to others.
        avoided = unavailable.intersection(current_threads)
        n_moved = 0 if is_well_placed else self._recovery.rebalance(avoided)
        if n_moved and not gone and not arrived:
            self._report_moves(n_moved, unusable)
        for worker in sorted(arrived):
            self._report_arrival(worker, n_moved, incompatible)

        extra_s = _estimate_delay_s(seconds, timings, len(gone), len(previous_threads))
        return log.take_events(extra_s, registry.newcomers)

    def has_new_workers(self) -> bool:
        """During a long round, have new workers get ready, and return whether any of them is."""
        registry = self._context.workers
        registry.warm_up(registry.refresh(_REFRESH_S), max_wait_s=0.0)
        return not registry.refresh(_REFRESH_S).keys() <= registry.threads.keys()

    def _report_unused(self, workers: Iterable[str]) -> None:
        """Note those of the workers that have joined a training which could not take them in."""
        registry = self._context.workers
        self._unused = set(workers) - registry.threads.keys() - registry.contributors
        for worker in sorted(self._unused):
            self._report_joined(worker, "not used for training: peers take in no new workers")

    def _is_well_placed(
        self,
        previous_threads: Mapping[str, int],
        threads: Mapping[str, int],
        unusable: Collection[str],
    ) -> bool:
        has_same_workers = threads == previous_threads and unusable == self._placement.unusable
        return has_same_workers and self._placement.is_balanced()

    def report_latecomers(self) -> None:
        """At the end of a fit, report the workers that have joined but are not admitted yet."""
        for worker in sorted(self._context.workers.newcomers.keys() - self._unused):
            self._report_joined(worker, "given nothing: the fit ended while it was getting ready")

    def compare_blas(self, records: Iterable[TaskRecord]) -> None:
        """Report once if workers use different BLAS libraries, which breaks determinism."""
        was_reported = len(self._blas_users) > 1
        in_this_round = {record.blas: record.worker for record in records if record.blas}
        worker_by_blas = in_this_round | self._blas_users  # Earlier examples are kept.
        self._blas_users = worker_by_blas
        if len(worker_by_blas) > 1 and not was_reported:
            evidence = "; ".join(
                f"{blas} on {worker}" for blas, worker in sorted(worker_by_blas.items())
            )
            action = (
                "none: the last digits of this fit depend on which worker sums which block; start "
                "all workers with the same OPENBLAS_CORETYPE in their environment"
            )
            self._context.log.report("blas-differs", worker="", evidence=evidence, action=action)

    def _refresh_workers(self, records: Iterable[TaskRecord]) -> dict[str, int]:
        """Return the thread count of each worker, from the cached list if it can be trusted."""
        context = self._context
        # If a worker was assigned blocks but returned no result, it may have died without the fault
        # monitor having reported it yet.
        contributors = {record.worker for record in records}
        context.workers.contributors |= contributors
        all_contributed = contributors.issuperset(self._placement.placed.values())
        is_quiet = all_contributed and context.monitor.is_watching and context.log.is_empty
        return context.workers.refresh(max_age_s=_REFRESH_S if is_quiet else 0.0)

    def _report_moves(self, n_moved: int, unusable: Collection[str]) -> None:
        names = ", ".join(sorted(unusable))
        self._context.log.report(
            "blocks-placed",
            worker="",
            evidence=f"workers were silent or paused: {names}" if names else "loads were uneven",
            action=f"{n_moved} moved or recomputed",
        )

    def _report_arrival(self, worker: str, n_moved: int, incompatible: Mapping[str, str]) -> None:
        if worker in incompatible:
            action = f"given nothing: its dask_dml is {incompatible[worker]}, not {__version__}"
        else:
            n_blocks = self._placement.count_blocks(worker)
            action = f"{format_count(n_blocks, 'block')} given to it ({n_moved} moved in all)"
        self._report_joined(worker, action)

    def _report_joined(self, worker: str, action: str) -> None:
        self._context.log.report_worker(
            "worker-joined", worker, "registered with the scheduler", action, recomputed_blocks=0
        )

    def _report_departure(self, worker: str) -> None:
        """Report why a worker is gone, and how many blocks were lost with it."""
        # A retired worker stops running before it is removed, so this must be asked first.
        status = fetch_workers(self._context.client).get(worker, {}).get("status")
        removal = fetch_removal(self._context.client, worker)
        if status == "closing_gracefully" or (removal is not None and removal.is_expected):
            kind = "worker-left"
            evidence = "retired or closed on request"
        else:
            kind = "worker-lost"
            evidence = "no longer among the scheduler's running workers"

        n_lost = 0 if removal is None else len(self._blocks.get_blocks_by_keys(removal.lost))
        n_blocks = self._placement.count_blocks(worker)
        blocks = "block was" if n_blocks == 1 else f"{n_blocks} blocks were"
        action = f"its {blocks} reassigned" if n_blocks else "it had no blocks left"
        action += f"; workers now: {len(self._placement.get_usable_threads())}"
        self._context.log.report_worker(kind, worker, evidence, action, recomputed_blocks=n_lost)


def _estimate_delay_s(round_s: float, timings: RoundTimings, n_gone: int, n_workers: int) -> float:
    """Estimate by how much a round exceeded a usual one, in seconds."""
    if timings.undisturbed_s:
        return max(round_s - statistics.median(timings.undisturbed_s), 0.0)
    # Without earlier timings, we go by the fraction of the workers that are gone.
    return round_s * n_gone / max(n_workers, 1)
