"""`Job`, through which a client follows a job on the cluster."""

from __future__ import annotations

import asyncio
import logging
import math
import pickle
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any

from distributed import Client

from dask_dml._call.jobs.closing import ClosingWarning, has_closed
from dask_dml._call.jobs.messages import (
    ClientMessage,
    EventMessage,
    JobOutcome,
    LogMessage,
    OutputMessage,
    WarningMessage,
)
from dask_dml._call.jobs.pickling import CallResult, PickledCall, unpickle_result
from dask_dml._call.monitoring.progress_bar import ProgressBar
from dask_dml._data.zarr.job_folder import read_log, read_stored_job
from dask_dml._data.zarr.locations import StoreLocation, resolve_location
from dask_dml._faults.client import SCHEDULER_ERRORS, SilentSchedulerError, wait_for_reply
from dask_dml._faults.cluster_upkeep import keep_planned_workers
from dask_dml._faults.policy import FaultPolicy
from dask_dml._utils.call_site import relay_warning, warn_at_call_site
from dask_dml._utils.compat.distributed import (
    address_of,
    call_scheduler,
    get_scheduler_id,
    in_loop,
    is_connected,
    is_reconnecting,
    reconnecting_for,
)
from dask_dml._utils.compat.stdlib import wait
from dask_dml._utils.job_statuses import CANCELLED, ENDED, FAILED, FINISHED, LOST, QUEUED
from dask_dml._utils.objects import join_reprs
from dask_dml.errors import ClusterError, FaultWarning, FitError, StoreError

logger = logging.getLogger(__name__)

# The scheduler answers a poll within this many seconds, even if nothing has happened.
_POLL_S = 5.0
# The scheduler's answer may come this many seconds after the caller's timeout.
_REPLY_S = 5.0
# Seconds between attempts to reach the scheduler after the connection was lost.
_RETRY_S = 0.5
# Seconds that an interrupted call waits for its driver to stop and write a last checkpoint.
_INTERRUPT_S = 15.0
# Seconds that `submit` waits for a driver to accept the output.
_REFUSAL_S = 20.0
_MAX_LISTED_JOBS = 10  # in the error for an unknown name


class DisconnectedError(FitError):
    """The client has lost its scheduler while it watched a job."""


class UnknownJobError(ClusterError):
    """The cluster does not have a job, or no longer."""


class LostJobError(UnknownJobError):
    """The scheduler that had a job is gone."""


_GONE_ERRORS = (DisconnectedError, UnknownJobError)


def unknown_job_error(client: Client, name: str, known: Sequence[str] = ()) -> ClusterError:
    """Return the error for a name that is not among the ``known`` jobs of a cluster."""
    others = f" It has {join_reprs(known[-_MAX_LISTED_JOBS:])}." if known else ""
    return UnknownJobError(
        f"the cluster at {address_of(client)} has no job {name!r}.{others} A job is removed when "
        "it expires (dml.job-expiry), when forget() is called, and when the scheduler restarts: "
        "check the name and the address, or submit the job again"
    )


class Job:
    """A fit that runs on the cluster, independently of any client; see `submit` and `attach`.

    Attributes
    ----------
    name : str
        The name by which `attach` finds the job.
    output : str or None
        The path or URL to which the job writes, without secrets. Once the job has ended, `status`,
        `result` and `logs` work even if the cluster is gone.

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import Ridge
    >>> from distributed import Client
    >>> with Client(processes=False, dashboard_address=None):
    ...     job = dml.submit(Ridge(), [[0.0], [1.0]], [0.0, 1.0], name="trial")
    ...     job.cancel()
    >>> job
    <Job 'trial': cancelled>
    """

    def __init__(
        self,
        client: Client,
        name: str,
        token: str,
        output: StoreLocation | str | None = None,
        call: PickledCall | None = None,
        patience_s: float = FaultPolicy.wait_for_workers_s,
    ) -> None:
        self.name = name
        self.output = output.url if isinstance(output, StoreLocation) else output
        self._store = output
        self._has_opened_output = False
        self._client = client
        self._scheduler_id = get_scheduler_id(client)
        self._cluster = client.cluster  # The client forgets it when it closes.
        self._token = token
        self._call = call  # only the submitting client has it
        self._functions: dict[str, Any] = {}  # for `load_model`, in the submitting client
        self._patience_s = patience_s
        self._status = QUEUED  # as last seen
        self._outcome: JobOutcome | None = None
        self._result = CallResult()
        self._n_batches = 0  # the number of batches of messages that were handled
        self._bars: dict[str, ProgressBar] = {}

    @property
    def status(self) -> str:
        """One of "queued", "running", "finished", "failed", "cancelled" and "lost".

        A job is queued whenever it waits for a worker to drive it, also after it has lost one. It
        is lost if its scheduler is gone, and `result` then says how to resume it.
        """
        if self._status not in ENDED:
            try:
                self._poll(first=None, wait_s=0.0)
            except _GONE_ERRORS as error:
                with suppress(LostJobError):
                    self._adopt_stored_end(error)
        return self._status

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the job, and return the fitted estimator.

        Meanwhile, progress and warnings are shown, and in the client that submitted the job the
        estimator's callbacks are called. Ctrl-C stops the waiting, but not the job. Any client can
        collect the result or the error again, until the job expires or `forget` is called. Only
        the submitting client gets lazy attributes, such as the `labels_` of Dask data.

        If the result is only in the job's `output`, this returns what `load_model` does. That lacks
        `history_`, and for a search it is the ``best_estimator_``.

        Parameters
        ----------
        timeout : float, optional
            Seconds to wait. By default there is no limit.

        Raises
        ------
        TimeoutError
            If the job has not ended within `timeout`.
        concurrent.futures.CancelledError
            If the job was cancelled.
        ClusterError
            If the job is lost with its scheduler.
        FitError
            If the scheduler has been unreachable for five minutes. The job may continue.
        Exception
            Any error of the fit.
        """
        try:
            return self._collect(math.inf if timeout is None else timeout).shared
        except _GONE_ERRORS as error:
            self._adopt_stored_end(error)
        # This imports scikit-learn, for which `dask dml logs` and `cancel` should not wait.
        from dask_dml._data.models.persistence import load_model

        return load_model(self._store, **self._functions)

    def logs(self) -> str:
        """Return the last 5,000 lines of the job's log, each with its time in UTC.

        The log has the changes of status, the stages and faults of the fit, a round every ten
        seconds, warnings, what the job has printed, and the traceback of its error.
        """
        try:
            return str(self._ask_about_job("dml_job_log"))
        except _GONE_ERRORS:
            if self._read_stored_status() is None:
                raise
        return read_log(resolve_location(self._store))

    def cancel(self) -> None:
        """Stop the job, and wait until it no longer computes. A job that has ended is left alone.

        If the job stays in compiled code that cannot be interrupted, its worker is restarted. A
        FaultWarning says so if that is impossible, for example because the worker has no nanny.
        """
        if self._status in ENDED:
            return
        summary = self._ask_about_job("dml_job_cancel")
        self._status = summary["status"]
        if self._status == CANCELLED and summary["error"]:
            text = f"job {self.name!r} was cancelled, but {summary['error']}"
            warn_at_call_site(text, FaultWarning)

    def forget(self) -> None:
        """Remove a job that has ended from the cluster, with its result and its log.

        Earlier jobs of the same name go with it. What it has written to its `output` stays.

        Raises
        ------
        ClusterError
            If the job is queued or running.
        """
        reply = self._ask("dml_job_poll", first=None, wait_s=0.0)
        if reply is None:
            return
        self._status, *_ = reply
        if self._status not in ENDED:
            raise ClusterError(
                f"job {self.name!r} is {self._status}, and only a job that has ended can be "
                "forgotten: call cancel() or result() first"
            )
        self._ask("dml_job_forget")

    def __repr__(self) -> str:
        return f"<Job {self.name!r}: {self._status}>"

    def _raise_if_output_refused(self) -> None:
        """Wait briefly for the driver to open the output, and raise its error if that fails."""
        with self._withdrawn_on_error():
            reply = self._ask_about_job("dml_job_opening", wait_s=_REFUSAL_S)
            self._status, self._has_opened_output = reply
            if self._status == FAILED and not self._has_opened_output:
                self._collect(timeout_s=0.0)  # raises the job's error

    def _read_stored_status(self) -> str | None:
        """Read the job's status from its output; None if it is unknown or may be another job's."""
        if self._store is None:
            return None
        try:
            stored = read_stored_job(resolve_location(self._store))
        except (OSError, StoreError):
            return None
        if stored is None:
            return None
        # Once the driver has accepted the output, it is this job's even under another token.
        is_accepted = self._has_opened_output or self._status == FINISHED
        is_this_job = is_accepted or stored.token == self._token
        if not is_this_job:
            return None
        return LOST if stored.is_lost else stored.status

    def _adopt_stored_end(self, error: Exception) -> None:
        """Take the status from the job's output if that shows an end, or else raise an error."""
        status = self._read_stored_status()
        if status in ENDED:
            self._status = str(status)
        elif status == LOST or self._is_scheduler_gone:
            self._status = LOST
            raise self._make_lost_error() from None
        else:
            raise error

    @property
    def _is_scheduler_gone(self) -> bool:
        """Whether the client's cluster has closed, or another scheduler has taken its address."""
        present_id = get_scheduler_id(self._client)
        is_replaced = bool(present_id and self._scheduler_id) and present_id != self._scheduler_id
        return is_replaced or has_closed(self._cluster)

    def _make_lost_error(self) -> LostJobError:
        source = "its checkpoint, if it has one" if self.output is None else self.output
        return LostJobError(
            f"the scheduler of job {self.name!r} was closed or lost, and the job is lost with it. "
            f"Repeat the call on a running cluster: it resumes from {source}"
        )

    def _keep_workers(self) -> None:
        """If the client owns the cluster, have it replace lost workers and warn of its closing."""
        client = self._client
        request = {"token": self._token, "first": None, "wait_s": _POLL_S}
        if client.cluster is None:
            return
        open_jobs = ClosingWarning.of(client.cluster)
        open_jobs.add(self._token, self.name, self.output)

        async def keep() -> None:
            with keep_planned_workers(client, self._patience_s):
                while is_connected(client) or is_reconnecting(client):
                    try:
                        reply = await call_scheduler(client, "dml_job_poll", **request)
                    except SCHEDULER_ERRORS:
                        await asyncio.sleep(_RETRY_S)
                        continue
                    if reply is None or reply[0] in ENDED:
                        open_jobs.discard(self._token)
                        return

        # This gets an empty context, because the caller's would keep its data alive.
        Context().run(in_loop, client, keep())

    @contextmanager
    def _withdrawn_on_error(self) -> Iterator[None]:
        """Cancel and forget the job on Ctrl-C, SIGTERM or an error, which would end a local fit.

        If only the connection to the scheduler is lost, the job continues.
        """
        with _deferring_termination():
            try:
                yield
            except DisconnectedError:
                raise
            except BaseException as error:
                self._patience_s = 0.0  # Do not keep retrying if the scheduler is unreachable.
                try:
                    self._ask("dml_job_withdraw", wait_s=_INTERRUPT_S)
                except DisconnectedError as failure:
                    error.add_note(str(failure))
                raise

    def _collect(self, timeout_s: float) -> CallResult:
        """Wait for the job, and return its whole result."""
        if self._outcome is None:
            with reconnecting_for(self._client, self._patience_s):
                self._watch(time.monotonic() + timeout_s)
                self._outcome = self._fetch_outcome()
                self._wait_for_client()
        if self._outcome.status == CANCELLED:
            raise CancelledError(f"job {self.name!r} was cancelled")
        if self._outcome.status == FAILED:
            raise self._outcome.rebuild_error()
        # A job can finish with an error, for example if its model could not be saved.
        if self._outcome.error:
            warn_at_call_site(f"job {self.name!r}: {self._outcome.error}", FaultWarning)
        return self._result

    def _fetch_outcome(self) -> JobOutcome:
        """Return how the job has ended. If it has a result, that is unpickled into `_result`."""
        outcome = JobOutcome._make(self._ask_about_job("dml_job_fetch"))
        if outcome.status != FINISHED:
            return outcome
        self._result = unpickle_result(outcome.content, self._client, self._call)
        return outcome._replace(content=b"")

    def _watch(self, deadline_s: float) -> None:
        """Handle the driver's messages until the job has ended."""
        try:
            while True:
                remaining_s = max(deadline_s - time.monotonic(), 0.0)
                wait_s = min(remaining_s, _POLL_S)
                batches, self._n_batches = self._poll(self._n_batches, wait_s, deadline_s)
                for batch in batches:
                    for message in pickle.loads(batch):  # noqa: S301 - from our driver
                        self._handle(pickle.loads(message))  # noqa: S301
                if self._status in ENDED:
                    return
                if time.monotonic() >= deadline_s:
                    raise TimeoutError(f"job {self.name!r} is still {self._status}")
        finally:
            self._close_progress_bars()

    def _close_progress_bars(self) -> None:
        callbacks = () if self._call is None else self._call.callbacks
        for callback in (*self._bars.values(), *callbacks):
            if isinstance(callback, ProgressBar):
                callback.close()

    def _handle(self, message: ClientMessage) -> None:
        """Replay in this process what the driver has reported, warned of, logged or printed."""
        # An event goes to a progress bar by its name, or to a callback by its index.
        match message:
            case EventMessage(str(name), event):
                bar = self._bars.setdefault(name, ProgressBar())
                bar(event)
            case EventMessage(int(index), event) if self._call is not None:
                self._call.callbacks[index](event)
            case WarningMessage(text, category):
                relay_warning(text, category)
            case LogMessage(name, level, text):
                logging.getLogger(name).log(level, "%s", text)
            case OutputMessage(text):
                sys.stdout.write(text)

    def _poll(
        self, first: int | None, wait_s: float, deadline_s: float = math.inf
    ) -> tuple[Sequence[bytes], int]:
        """Update the status. Return the driver's batches of messages, and the next one's number.

        The batches begin at number ``first``. If that is None, there are none.
        """
        reply = self._ask_about_job("dml_job_poll", deadline_s, first=first, wait_s=wait_s)
        self._status, batches, n_batches = reply
        return batches, n_batches

    def _ask_about_job(
        self, handler: str, deadline_s: float = math.inf, **arguments: object
    ) -> Any:
        """Like `_ask`, but raise `UnknownJobError` if the board does not have this job."""
        reply = self._ask(handler, deadline_s, **arguments)
        if reply is None and self._status not in ENDED:
            self._wait_for_client()  # which then knows its new scheduler
            if self._is_scheduler_gone:
                raise self._make_lost_error()
        if reply is None:
            raise unknown_job_error(self._client, self.name)
        return reply

    def _ask(self, handler: str, deadline_s: float = math.inf, **arguments: object) -> Any:
        """Call a handler of the job board, and keep trying while the scheduler is unreachable.

        The reply is None for an unknown job. Raises TimeoutError after the caller's ``deadline_s``,
        and `DisconnectedError` if the scheduler stays unreachable.
        """
        client = self._client
        give_up_s = None
        cause: Exception | None = None
        while is_connected(client) or is_reconnecting(client):
            if is_reconnecting(client) and self._read_stored_status() in ENDED:
                break  # The caller can read the output instead of waiting.
            if has_closed(self._cluster):
                raise self._make_lost_error()
            coroutine = call_scheduler(client, handler, token=self._token, **arguments)
            future = in_loop(client, coroutine)
            self._enforce_deadline(future, deadline_s)
            try:
                wait_for_reply(client, future, max(self._patience_s, FaultPolicy.unreachable_s))
                return future.result()
            except SilentSchedulerError as error:
                cause = error
                break
            except (OSError, CancelledError) as error:
                cause = error
            except RuntimeError as error:
                if is_connected(client):
                    raise
                cause = error  # Dask has just given up reconnecting, and closed its connections.
            finally:
                future.cancel()  # ends the request after Ctrl-C

            if give_up_s is None:
                give_up_s = time.monotonic() + self._patience_s
                logger.warning("the scheduler is unreachable; job %r continues", self.name)
            if time.monotonic() > give_up_s:
                break
            time.sleep(_RETRY_S)
        raise DisconnectedError(
            f"the connection to the scheduler is lost, but job {self.name!r} may continue: connect "
            f"a new Client, and call dask_dml.attach({self.name!r}).result(). If the scheduler "
            "itself is lost, repeat the call, which resumes from its checkpoint or output"
        ) from cause

    def _enforce_deadline(self, future: Future[Any], deadline_s: float) -> None:
        """Raise TimeoutError if the scheduler has not replied by the caller's deadline."""
        left_s = deadline_s + _REPLY_S - time.monotonic()
        if left_s >= self._patience_s:
            return  # `_ask` gives up on a silent scheduler before then.
        if not wait([future], max(left_s, 0.0)).done:
            future.cancel()
            raise TimeoutError(f"the scheduler has not answered about job {self.name!r}")

    def _wait_for_client(self) -> None:
        """Wait until Dask has reconnected, so that the caller can use the cluster again."""
        while is_reconnecting(self._client):
            time.sleep(_RETRY_S)


class _Terminated(KeyboardInterrupt):
    """Raised in the main thread on SIGTERM."""


@contextmanager
def _deferring_termination() -> Iterator[None]:
    """Turn SIGTERM into an exception so that the body can clean up, and then end the process.

    Nothing changes if the program has its own handler, or outside the main thread.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return

    def interrupt(*_: object) -> None:
        raise _Terminated

    signal.signal(signal.SIGTERM, interrupt)
    try:
        try:
            yield
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
    except _Terminated:
        signal.raise_signal(signal.SIGTERM)
        raise  # We get here only as process 1 of a container, which ignores the signal.
