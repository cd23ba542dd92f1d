"""The driver's side of an asynchronous fit: it starts the peers, follows them, and stops them."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dask_dml._distributed.topologies.membership import SNAPSHOT_TIMEOUT_S, Trainer
from dask_dml._distributed.topologies.rounds import Rounds
from dask_dml._distributed.topologies.runner import LocalNetwork, NetworkHandle, TrainingQuery
from dask_dml._distributed.topologies.watchdog import Watchdog
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._faults.fault_events import PARAMETERS_LOST, TOO_FAR, TOO_LATE, FaultEvent
from dask_dml._transport.message import Message
from dask_dml._transport.progress import MIN_DURATION_S, Sweep, TrainingStatus
from dask_dml._transport.snapshots import RangeLoss
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml._utils.typing import Array
from dask_dml.errors import DaskDMLError, TransportError

# Timeout of the driver's requests to the rendezvous. The next poll makes up for a lost reply.
_REQUEST_S = 2.0
# If callbacks are slower than sweeps, the executor gets a turn this often to recover from faults.
_CALLBACKS_S = 1.0


@dataclass(frozen=True, kw_only=True, eq=False)
class TrainingResult:
    """The outcome of an asynchronous fit. Its fields are those of a `Trainer`'s last message."""

    point: Array  # the final parameters
    objectives: Array  # the objective after each sweep over the data
    passes: float
    reason: str = ""  # `PAUSED`, or why SGD has stopped

    # These fields belong to the Newton-type methods of linear models.
    n_back: int = 0  # number of steps that were too large and had to be rolled back
    n_rounds: int = 0  # exchanges between peers since the membership last changed

    # These fields belong to SGD.
    clock: float = 0.0  # the global step count, which sets the learning rate
    n_changes: Mapping[str, int] = field(default_factory=dict)  # updates from each worker
    n_late: Mapping[str, int] = field(default_factory=dict)  # those discarded as stale
    udp_problem: str = ""  # why updates went over TCP instead


class SnapshotReader(Protocol):
    """The driver's side of a trainer whose parameters travel as snapshots; see `SnapshotStore`."""

    @property
    def wants_all(self) -> bool:
        """Whether it needs snapshots before the last one."""

    def make_start(self) -> Mapping[str, NDArray[np.uint8]]:
        """Return the pieces from which to start, if any."""

    def read(self, pieces: Mapping[str, NDArray[np.uint8]]) -> TrainingResult:
        """Take a new snapshot, and return the result of a fit that ends with it."""


def fit_asynchronously(
    trainer: Trainer,
    executor: Executor,
    transport: str,
    rounds: Rounds,
    reader: SnapshotReader | None = None,
) -> TrainingResult:
    """Train with one peer per shard, and report each sweep over the data as a round.

    The callbacks run in this thread, and the peers do not wait for them. An exception in a callback
    stops the peers, and is raised unchanged.

    If new workers are ready, a trainer that can do so ends with its current sweep, and gives
    `PAUSED` as the reason. The executor then moves blocks to them, and the caller trains on.
    """
    with executor.open_network(transport) as cluster_handle:
        handle = cluster_handle or LocalNetwork().open()  # A local executor gives None.
        reporter = _SweepReporter(handle, rounds, trainer.what)
        snapshots = _SnapshotFetcher(handle, reader)

        def poll() -> None:
            try:
                reporter.poll()
            finally:  # A callback that stops the fit should find its last epoch in the checkpoint.
                if reader is not None and reader.wants_all and reporter.is_answered:
                    with suppress(TransportError):  # The next poll tries again.
                        snapshots.fetch()
            if trainer.can_pause and executor.has_new_workers():
                handle.ask_rendezvous(Message("pause"), _REQUEST_S)

        try:
            reporter.fetch()  # The first request starts the clock of the rendezvous.
            snapshots.send_start()
            training_round = executor.follow(TrainingQuery(trainer, handle.network), poll)
            reporter.fetch()  # collects the sweeps since the last poll
            snapshots.fetch()
        except _CallbackError as wrapper:
            # Raise the callback's error with its own cause, and without the wrapper as context.
            raise wrapper.error from wrapper.error.__cause__
        finally:
            # Neither Dask nor a thread pool can cancel a running task, so the peers must be told.
            handle.ask_rendezvous(Message("stop"), _REQUEST_S)
    message = training_round.total.message
    result = snapshots.latest or TrainingResult(**{**message.values, **message.arrays})
    faults = _list_step_faults(result, training_round.seconds, rounds.run.run_id)
    faults += [_describe_loss(loss, rounds.run.run_id) for loss in snapshots.losses]
    reporter.finish(result, replace(training_round, faults=(*training_round.faults, *faults)))
    return result


class _SnapshotFetcher:
    """Carries snapshots between the rendezvous and a reader, and learns of lost key ranges."""

    def __init__(self, handle: NetworkHandle, reader: SnapshotReader | None) -> None:
        self.latest: TrainingResult | None = None
        self.losses: list[RangeLoss] = []
        self._handle = handle
        self._reader = reader
        self._known_number = -1

    def send_start(self) -> None:
        if self._reader is not None and (pieces := self._reader.make_start()):
            self._ask(Message("start from", arrays=pieces))

    def fetch(self) -> None:
        reply = self._ask(Message("snapshot", {"known_number": self._known_number}))
        self._known_number = reply.values["number"]
        self.losses = list(map(RangeLoss._make, reply.values["losses"]))
        if self._reader is not None and reply.arrays:
            self.latest = self._reader.read(reply.arrays)

    def _ask(self, message: Message) -> Message:
        reply = self._handle.ask_rendezvous(message, SNAPSHOT_TIMEOUT_S)
        if reply is None:
            raise TransportError(
                "the scheduler, which keeps the snapshots of the parameter server, does not reply: "
                "check its memory and its logs, and fit again"
            )
        return reply


def _describe_loss(loss: RangeLoss, run_id: str) -> FaultEvent:
    return FaultEvent(
        time_s=loss.time_s,
        kind=PARAMETERS_LOST,
        worker="",
        evidence=f"all copies of key range {loss.key_range} were lost",
        action=f"the whole model returned to {loss.restored}",
        cost_s=loss.cost_s,
        run=run_id,
    )


class _CallbackError(DaskDMLError):
    """Carries a callback's exception through the executor, which would blame it on a block."""

    def __init__(self, error: Exception) -> None:
        super().__init__(repr(error))
        self.error = error


class _SweepReporter:
    """Fetches sweeps from the rendezvous, and passes them with their costs to the callbacks.

    The wall time of a sweep is measured. The work of the peers is not aligned with sweeps, so
    compute times and traffic are interpolated from their running totals.
    """

    def __init__(self, handle: NetworkHandle, rounds: Rounds, what: str) -> None:
        self._handle = handle
        self._rounds = rounds
        self._what = what
        self._watchdog = Watchdog(
            rounds.run.run_id,
            n_blocks=rounds.run.n_blocks,
            wait_for_workers_s=handle.network.wait_for_workers_s,
            is_any_task_running=handle.is_any_task_running,
        )
        self._pending: deque[Sweep] = deque()
        self._busy_fractions: dict[str, float] = {}
        self._bytes_per_s = 0.0
        self.is_answered = False  # whether the rendezvous replied to the last request
        self._n_fetched = 0
        n_earlier = rounds.n_earlier_sweeps
        self._last_reported = Sweep(n_earlier - 1, objective=np.nan, passes=n_earlier, ended_s=0.0)
        # These are the totals of the sweeps that have been reported.
        self._reported_s = 0.0
        self._reported_passes = float(n_earlier)
        self._reported_bytes = 0
        self._reported_busy_s: defaultdict[str, float] = defaultdict(float)

    def fetch(self) -> TrainingStatus | None:
        """Queue the new sweeps. Return the status, or None if the rendezvous does not reply."""
        request = Message("status", {"first_sweep": self._n_fetched})
        reply = self._handle.ask_rendezvous(request, _REQUEST_S)
        self.is_answered = reply is not None
        if reply is None:
            return None
        status = TrainingStatus(**reply.values)
        self._n_fetched += len(status.sweeps)
        sweeps = map(Sweep._make, status.sweeps)
        self._pending.extend(
            each for each in sweeps if each.number >= self._rounds.n_earlier_sweeps
        )
        self._busy_fractions = status.busy_fractions
        self._bytes_per_s = status.bytes_per_s
        return status

    def poll(self) -> None:
        """Report the sweeps that have ended since the last call."""
        status = self.fetch()  # also adds the new sweeps to `_pending`
        self._watchdog.check(status, time.monotonic())
        if not self._busy_fractions:  # All workers are gone, and a round needs at least one.
            return
        watch = Stopwatch()
        # Slow callbacks must not keep the executor from handling faults, so the time is limited.
        while self._pending and watch.seconds < _CALLBACKS_S:
            sweep = self._pending.popleft()
            try:
                self._rounds.add_sweep(self._what, sweep, self._take_cost(sweep))
            except Exception as error:  # noqa: BLE001 - `fit_asynchronously` raises it
                raise _CallbackError(error) from None

    def finish(self, result: TrainingResult, training_round: RoundResult[object]) -> None:
        """Report the remaining sweeps. The last one carries the fault events of the training.

        To the executor, the whole training is a single round, whose result is ``training_round``.
        """
        total_s = max(training_round.seconds, MIN_DURATION_S)
        self._busy_fractions = {
            worker: busy_s / total_s for worker, busy_s in training_round.busy_s.items()
        }
        self._bytes_per_s = training_round.nbytes / total_s
        remaining = self._list_remaining(result, total_s)
        for sweep in remaining:
            faults = training_round.faults if sweep is remaining[-1] else ()
            cost = replace(
                self._take_cost(sweep), faults=faults, placement=training_round.placement
            )
            self._rounds.add_sweep(self._what, sweep, cost)

    def _list_remaining(self, result: TrainingResult, total_s: float) -> list[Sweep]:
        """Return the sweeps that heartbeats have brought, followed by estimates of the others.

        The last sweep is always estimated from ``result``, even if a lost peer had got further.
        The estimates share the remaining time and passes equally.
        """
        n_sweeps = len(result.objectives)
        last_number = max(n_sweeps - 1, 0)
        measured = [sweep for sweep in self._pending if sweep.number < last_number]
        previous = measured[-1] if measured else self._last_reported
        numbers = range(min(previous.number + 1, last_number), n_sweeps)
        passes = np.linspace(previous.passes, result.passes, len(numbers) + 1).tolist()
        ends_s = np.linspace(previous.ended_s, total_s, len(numbers) + 1).tolist()
        return measured + [
            Sweep(number, float(result.objectives[number]), passes[step], ends_s[step])
            for step, number in enumerate(numbers, start=1)
        ]

    def _take_cost(self, sweep: Sweep) -> RoundResult[None]:
        """Return the time, passes and traffic of a sweep, and mark them as reported.

        Each is the total at the end of the sweep, minus what has been reported. Traffic and busy
        time are estimated from average rates, which change, so the differences are clipped.
        """
        seconds = max(sweep.ended_s - self._reported_s, 0.0)
        passes = max(sweep.passes - self._reported_passes, 0.0)
        nbytes = max(round(self._bytes_per_s * sweep.ended_s) - self._reported_bytes, 0)
        busy_s = {}
        for worker, busy_fraction in self._busy_fractions.items():
            unreported_s = busy_fraction * sweep.ended_s - self._reported_busy_s[worker]
            busy_s[worker] = min(max(unreported_s, 0.0), seconds)
            self._reported_busy_s[worker] += busy_s[worker]
        self._last_reported = sweep
        self._reported_s += seconds
        self._reported_passes += passes
        self._reported_bytes += nbytes
        return RoundResult(total=None, seconds=seconds, busy_s=busy_s, nbytes=nbytes, passes=passes)


def _list_step_faults(result: TrainingResult, total_s: float, run_id: str) -> list[FaultEvent]:
    """Return fault events for steps that overshot, and for updates that were too stale."""
    events = []
    if result.n_back:
        n_sweeps = len(result.objectives)
        # Each overshoot wastes two sweeps over the data: the one that failed, and one to
        # re-evaluate the previous point.
        wasted_fraction = min(2.0 * result.n_back / n_sweeps, 1.0)
        overshoot = FaultEvent(
            time_s=time.time(),
            kind=TOO_FAR,
            worker="",
            evidence=f"the objective rose in {result.n_back} of {n_sweeps} sweeps over the data",
            action="returned to the previous point and reduced the step size",
            cost_s=wasted_fraction * total_s,
            run=run_id,
        )
        events.append(overshoot)
    for worker, n_late in result.n_late.items():
        n_updates = result.n_changes[worker]
        stale_updates = FaultEvent(
            time_s=time.time(),
            kind=TOO_LATE,
            worker=worker,
            evidence=f"{n_late} of its {n_updates} updates were too stale to be applied",
            action="discarded",
            cost_s=total_s * n_late / n_updates,
            run=run_id,
        )
        events.append(stale_updates)
    return events
