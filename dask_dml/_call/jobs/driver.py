"""Runs a job on a worker, for a client that is far away or gone.

The *driver* of a fit runs the solver and sends a query to the workers in every round. Here it lives
in a worker's process, with a Dask client of its own. It is not a task, because Dask would give up
on a task after a few lost workers, and rerun it if its result was lost. Its threads are these:

- One makes the call. It does nothing else, since it may be interrupted at any point.
- One prepares the call, stops it if necessary, and cleans up after it.
- One reports to the `JobBoard`, and learns from the replies whether the job should go on.
- If the job has an output, two more write to it; see `OutputWriter`.

If the worker is lost, the next driver makes the call again, and each fit resumes from its record in
`Replicas` as it would from a checkpoint.
"""

from __future__ import annotations

import gc
import logging
import pickle
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import cache, partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from distributed import Client, Status, Worker

from dask_dml._call.jobs.interruption import stop_thread
from dask_dml._call.jobs.messages import (
    BoardReply,
    CannotDriveError,
    DriverAssignment,
    DriverReport,
    EventMessage,
    JobOutcome,
)
from dask_dml._call.jobs.outbox import Outbox
from dask_dml._call.jobs.pickling import CallResult, ReceivedCall
from dask_dml._call.jobs.replicas import Replicas, SchedulerCopy, StandbyCopy
from dask_dml._engine.job_context import EventForwarder, driven_by
from dask_dml._engine.loop import Event, FitStarted, RoundEnded
from dask_dml._faults.fault_events import FaultEvent, make_fault_event
from dask_dml._utils.compat.distributed import (
    adopt_keys,
    call_scheduler,
    connect_from_worker,
    in_loop,
    is_loop_closed,
    using_client,
)
from dask_dml._utils.job_statuses import CANCELLED, FINISHED
from dask_dml._utils.resources import release_arrow_memory
from dask_dml._utils.threads import start_thread
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError

if TYPE_CHECKING:  # The scheduler imports this module, and should not need scikit-learn.
    from dask_dml._call.jobs.output import Output, OutputWriter

logger = logging.getLogger(__name__)

# The driver reports at the first interval if it has messages, and at the second if it has none.
_REPORT_S = 0.1
_IDLE_S = 0.5
_SEND_S = 60.0


def start_driver(version: str, assignment: DriverAssignment, dask_worker: Worker) -> None:
    """Start a driver in the background. This runs in the worker's event loop."""
    if version != __version__:
        raise ClusterError(f"it has dask_dml {__version__}, not {version}")

    def drive() -> None:
        Driver(dask_worker, assignment).run()
        # Cycles hold the job's data, and an idle worker would not collect them.
        gc.collect()
        release_arrow_memory()

    threading.Thread(target=drive, name="dml-driver-reports", daemon=True).start()


class Driver:
    """One attempt to run a job on this worker."""

    def __init__(self, worker: Worker, assignment: DriverAssignment) -> None:
        self.address: str = worker.address
        self.token = assignment.settings.token
        self.replicas = Replicas(self._describe_restart(assignment.lost_worker))
        self._worker = worker
        self._assignment = assignment
        self._outbox = Outbox()
        self._standby_copy = StandbyCopy(worker, self.token)
        self._scheduler_copy: SchedulerCopy | None = None  # set once the records are loaded
        self._writer: OutputWriter | None = None  # if set, it takes the place of both copies
        self._has_opened_output = False
        self._client_id = ""
        self._has_progressed = False
        self._is_cancelled = False
        self._is_dismissed = False  # whether the job has moved on, or the worker is closing
        self._is_stuck = False
        self._outcome: JobOutcome | None = None

    def _describe_restart(self, lost_worker: str) -> FaultEvent | None:
        if not lost_worker:
            return None
        return make_fault_event(
            kind="driver-lost",
            worker=lost_worker,
            evidence="the worker that hosted the driver is gone",
            action=f"{self.address} took over",
        )

    @property
    def _should_stop(self) -> bool:
        has_lost_lease = self._writer is not None and self._writer.lost_lease is not None
        return self._is_cancelled or self._is_dismissed or has_lost_lease

    # -- the thread that makes the call -----------------------------------------------------

    def record_progress(self, event: Event | None = None) -> None:
        """Note a step of the job. Raises KeyboardInterrupt if the job should stop."""
        self._check_stopped()
        self._has_progressed = True
        if event is not None:
            self._outbox.log_event(event)

    def _check_stopped(self) -> None:
        if self._should_stop:
            raise KeyboardInterrupt

    def forward(self, receiver: int | str, event: Event) -> None:
        """Send an event to the client's callback (by index) or progress bar (by name)."""
        # The totals are left out, because they can be large: histograms or a sample of the rows.
        if isinstance(event, RoundEnded):
            event = replace(event, result=replace(event.result, total=None, placement=None))
        elif isinstance(event, FitStarted):
            summary: Any = event.summary
            event = replace(event, summary=replace(summary, total=None, placement=None))
        self._outbox.send(EventMessage(receiver, event))

    def _call_with_replicas(self, client: Client) -> JobOutcome:
        """Make the call, resuming from the standby's copy of the state or else the scheduler's."""
        assignment = self._assignment
        on_standby = self._standby_copy.fetch(assignment.holder) if assignment.holder else {}
        self.replicas.start_from(on_standby or assignment.records)
        max_bytes = assignment.settings.max_state_bytes
        self._scheduler_copy = SchedulerCopy(assignment.records, max_bytes)
        received = self._unpickle_call(client)
        received.run()
        return JobOutcome(FINISHED, received.pickle_result())

    def _call_with_output(self, writer: OutputWriter, client: Client) -> JobOutcome:
        """Make the call and save its model, unless the output already holds that model."""
        received = self._unpickle_call(client)
        hash_data = cache(received.call.hash_data)
        writer.open(hash_data)
        self._has_opened_output = True
        model = writer.load_model(estimator=received.call.args[0])
        if model is not None:
            received.result = CallResult(model)
            return JobOutcome(FINISHED, received.pickle_result())
        writer.record_data(hash_data)
        received.keep_random_state(self.replicas)  # for a later submission that continues the job
        received.run()
        self._check_stopped()
        error = writer.save_model(received.result.shared)
        return JobOutcome(FINISHED, received.pickle_result(), error)

    def _unpickle_call(self, client: Client) -> ReceivedCall:
        self._check_stopped()
        try:
            call = ReceivedCall(self._assignment.call, client, partial(EventForwarder, self))
        except (ImportError, AttributeError) as error:
            raise CannotDriveError(
                f"worker {self.address} cannot unpickle the estimator or its data ({error}): "
                "install the module on the workers, or send it with client.upload_file"
            ) from error
        adopt_keys(client, call.keys)
        return call

    # -- the thread that supervises the call ------------------------------------------------

    def _work(self) -> None:
        """Run the job to its end, and leave its outcome for the last report."""
        try:
            self._check_folders()
            if pickled := self._assignment.settings.pickled_output:
                output = pickle.loads(pickled)  # noqa: S301 - from the job's client
                self._outcome = self._supervise_with_output(output)
            else:
                self._outcome = self._supervise(self._call_with_replicas)
        except Exception as error:  # noqa: BLE001 - the client raises it
            self._outcome = JobOutcome.of_error(error)

    def _check_folders(self) -> None:
        for folder in self._assignment.settings.folders:
            if not Path(folder).is_dir():
                raise CannotDriveError(
                    f"{folder} is a folder of the client's machine, which worker {self.address} "
                    "does not see: use a URL such as s3://..., or a shared file system"
                )

    def _supervise_with_output(self, output: Output) -> JobOutcome:
        """Run a job that has an output, and record its end there unless it moves elsewhere."""
        writer = output.create_writer(self._assignment, self.replicas, self._outbox)
        self._writer = writer
        outcome = None
        try:
            outcome = self._supervise(partial(self._call_with_output, writer))
        finally:
            is_leaving = self._is_dismissed or self._is_worker_closing
            has_successor = is_leaving and not self._is_cancelled
            writer.close(None if has_successor else outcome)
        # A driver also stops if it loses the lease on its output. That is a failure.
        if outcome.status == CANCELLED and writer.lost_lease is not None:
            return JobOutcome.of_error(writer.lost_lease)
        return outcome._replace(error=output.redact(outcome.error))

    def _supervise(self, function: Callable[[Client], JobOutcome]) -> JobOutcome:
        """Call a function in a thread of its own, until it returns or the job should stop."""
        future_outcome: Future[JobOutcome] = Future()

        def call(client: Client) -> None:
            try:
                future_outcome.set_result(function(client))
            except BaseException as error:  # noqa: BLE001 - the client raises it
                if not self._should_stop:
                    self._outbox.log("".join(traceback.format_exception(error)))
                    future_outcome.set_result(JobOutcome.of_error(error))

        with self._outbox.capturing():
            with connect_from_worker(self._worker) as client, using_client(client):
                self._client_id = client.id
                thread = start_thread(partial(call, client), "dml-driver-call")
                while not self._should_stop:
                    if wait([future_outcome], _REPORT_S).done:
                        return future_outcome.result()
            # Closing the client has cancelled the call's tasks, and ended any wait for them.
            self._is_stuck = not stop_thread(thread)
        return JobOutcome(CANCELLED)

    # -- the thread that reports ------------------------------------------------------------

    def run(self) -> None:
        """Run the job, and report to the board until it has ended or needs this driver no more."""
        with driven_by(self):
            supervisor = start_thread(self._work, "dml-driver")
        for number in count(1):
            self._wait_until_report_is_due(supervisor)
            with driven_by(self):  # A warning about the size of the state belongs in the job's log.
                report = self._make_report(number)
            reply = self._send(report)
            if reply is None or report.outcome is not None:
                break
            self._is_cancelled = reply.is_cancelled
            if self._writer is None:
                self._standby_copy.update(reply.standby, self.replicas)
        self._is_dismissed = True  # This stops the call if it is still running.
        supervisor.join()
        self._release()

    def _wait_until_report_is_due(self, supervisor: threading.Thread) -> None:
        deadline_s = time.monotonic() + _IDLE_S
        while supervisor.is_alive() and time.monotonic() < deadline_s:
            supervisor.join(_REPORT_S)
            if self._outbox.has_messages:
                return

    def _make_report(self, number: int) -> DriverReport:
        # The outcome is read before the outbox, so that the final report misses no message.
        outcome = self._outcome
        if outcome is not None:
            # The board removes that copy after this report, so no update may arrive later.
            self._standby_copy.wait()
        has_progressed = self._has_progressed
        self._has_progressed = False
        # A job that has ended needs no state to resume from.
        scheduler_copy = self._scheduler_copy if outcome is None else None
        lines = self._take_redacted_lines()
        return DriverReport(
            token=self.token,
            attempt=self._assignment.attempt,
            number=number,
            client=self._client_id,
            batch=self._outbox.take_batch(),
            log=lines,
            has_progressed=has_progressed,
            has_new_state=self.replicas.has_new_state,
            has_opened_output=self._has_opened_output,
            holder=self._standby_copy.holder,
            changes={} if scheduler_copy is None else scheduler_copy.take_changes(self.replicas),
            outcome=outcome,
            is_stuck=self._is_stuck,
        )

    def _take_redacted_lines(self) -> list[str]:
        lines = self._outbox.take_lines()
        if lines and self._writer is not None:
            return self._writer.output.redact("\n".join(lines)).splitlines()
        return lines

    def _send(self, report: DriverReport) -> BoardReply | None:
        """Send a report until it arrives. Returns None if this driver is no longer needed."""
        pickled = pickle.dumps(report)
        # A worker that closes can make the call fail, which must not count as the job's failure.
        while not self._is_worker_closing:
            try:
                request = call_scheduler(self._worker, "dml_job_report", pickled=pickled)
                reply = in_loop(self._worker, request).result(_SEND_S)
            except Exception as error:  # noqa: BLE001 - Dask raises many kinds while it closes
                logger.info("job %r could not report: %r", self._assignment.settings.name, error)
                time.sleep(_IDLE_S)
            else:
                return None if reply is None else BoardReply._make(reply)
        return None

    @property
    def _is_worker_closing(self) -> bool:
        closing = (Status.closing, Status.closed, Status.failed)
        return self._worker.status in closing or is_loop_closed(self._worker)

    def _release(self) -> None:
        """Drop what is large, since copies of the job's context can keep this object alive."""
        self._assignment = self._assignment._replace(call=b"", records={})
        self._standby_copy = StandbyCopy(self._worker, self.token)
        self._scheduler_copy = None
        self._writer = None
        self._outcome = None
        self._outbox = Outbox()
        self.replicas.start_from({})
