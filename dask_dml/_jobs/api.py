"""Lets clients start and collect jobs."""

from __future__ import annotations

import logging
import math
import os
import pickle
import sys
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, cast

from dask.utils import parse_timedelta
from distributed import Client

from dask_dml._base.runtime import Runtime, get_runtime
from dask_dml._base.supervision import open_scope
from dask_dml._compat.distributed import (
    address_of,
    call_scheduler,
    dumps,
    in_loop,
    is_connected,
    is_reconnecting,
    reconnecting_for,
)
from dask_dml._data.inputs import get_parties
from dask_dml._data.parse_warnings import warn_at_call_site
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._jobs.board import NAME, JobBoard, JobSettings
from dask_dml._jobs.call import Call
from dask_dml._jobs.driver import (
    CANCELLED,
    FINISHED,
    PENDING,
    CannotDriveError,
    EventMessage,
    LogMessage,
    Message,
    OutputMessage,
    WarningMessage,
    unpickle_error,
)
from dask_dml._jobs.pickling import PickledCall, Result, pickle_call, unpickle_result
from dask_dml._monitoring.progress_bar import ProgressBar
from dask_dml._supervision.claim import claim_cluster
from dask_dml._supervision.client import (
    SCHEDULER_ERRORS,
    SilentSchedulerError,
    current_client,
    import_on_scheduler,
    wait_for_reply,
)
from dask_dml._supervision.policy import FaultPolicy
from dask_dml._supervision.scope import current_policy
from dask_dml._utils.config import read_setting
from dask_dml._utils.paths import is_url
from dask_dml._utils.version import __version__
from dask_dml.errors import ClusterError, FitError, IncompatibleError, NoWorkersError

logger = logging.getLogger(__name__)

# Default of ``dml.job-expiry``: how long the cluster keeps a result that nobody has collected.
_EXPIRY = "24h"
# The scheduler answers a request for news within this many seconds, even if there are none.
_POLL_S = 5.0
# Seconds between attempts to reach the scheduler after the connection was lost.
_RETRY_S = 0.5
# Seconds that `cancel` waits for the driver to stop, which includes writing a last checkpoint.
_CANCEL_S = 15.0
# A job travels through the scheduler as one message, and must then fit into one worker's memory.
_MAX_CALL_BYTES = 1_000_000_000


def submit(
    estimator: Any, X: Any, y: Any = None, *, name: str | None = None, **fit_params: Any
) -> Job:
    """Start fitting an estimator on the cluster, and return without waiting for it.

    The fit runs on a worker. It continues if this client disconnects, and moves to another worker
    if its own is lost. Any client of the cluster can collect the model with `attach`.

    Parameters
    ----------
    estimator : estimator, pipeline or search
        It is left unchanged; the job fits a copy. Its `Runtime`, if it has one, names the cluster.
        Otherwise the current client's cluster is used.
    X, y : see the estimator's `fit`
        Persisted data stays on the cluster until the job has ended.
    name : str, optional
        The name by which `attach` finds the job. By default, a unique name is generated.
    **fit_params
        Further arguments for the estimator's `fit`.

    Returns
    -------
    Job

    Raises
    ------
    ClusterError
        If there is no client, if the name is taken, or if the fit cannot run on a worker because
        the estimator cannot be pickled or its checkpoint folder exists only on this machine.
    IncompatibleError
        If the data belongs to several parties, or the runtime keeps the driver in the client.

    Examples
    --------
    >>> import dask.array as da
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import Ridge
    >>> from distributed import Client
    >>> X = da.random.default_rng(0).normal(size=(1_000, 2), chunks=(250, 2))
    >>> with Client(processes=False, dashboard_address=None):
    ...     job = dml.submit(Ridge(alpha=1e-6), X, 3 * X[:, 0], name="nightly")
    ...     model = job.result()
    >>> job.status, round(float(model.coef_[0]), 3)
    ('finished', 3.0)
    """
    if not callable(getattr(estimator, "fit", None)) or isinstance(estimator, type):
        raise TypeError(f"submit(estimator=...) must be an estimator, got {estimator!r}")
    if not (name is None or (isinstance(name, str) and name)):
        raise TypeError(f"submit(name=...) must be a non-empty string or None, got {name!r}")
    runtime = get_runtime(estimator) or Runtime()
    if runtime.stays_in_client:
        raise IncompatibleError(
            f"submit runs the fit on a worker, but the estimator has {runtime}: remove that "
            "runtime, or call fit instead"
        )
    refuse_parties([X], "submit")
    client = require_client(runtime.client, "submit")
    with open_scope(estimator), claim_cluster(client) as claim:
        return start_job(client, Call(_fit, (estimator, X, y), fit_params), claim.key, name)


def attach(name: str, client: Client | None = None) -> Job:
    """Return a job that this client or another one has started on the cluster.

    Parameters
    ----------
    name : str
        The name that was given to `submit`, or that an error of `fit` mentions.
    client : distributed.Client, optional
        A client of the job's cluster. The default is the current client.

    Returns
    -------
    Job

    Raises
    ------
    ClusterError
        If there is no client, or the cluster has no such job. A job is removed when its result is
        collected, or 24 hours after it has ended (``dml.job-expiry`` in Dask's configuration).

    Examples
    --------
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import Ridge
    >>> from distributed import Client
    >>> with Client(processes=False, dashboard_address=None):
    ...     job = dml.submit(Ridge(), [[0.0], [1.0]], [0.0, 1.0], name="nightly")
    ...     dml.attach("nightly").result()
    Ridge()
    """
    client = require_client(client, "attach")
    listing = in_loop(client, call_scheduler(client, "dml_job_list"))
    wait_for_reply(client, listing, current_policy().scheduler_silence_s)
    tokens = listing.result() or {}
    if name not in tokens:
        raise _unknown_job_error(client, name, [*tokens])
    return Job(client, name, tokens[name])


def require_client(client: Any, caller: str) -> Client:
    chosen: Client | None = client or current_client()
    if chosen is None:
        raise ClusterError(f"{caller} needs a cluster: create a distributed.Client first")
    return chosen


def _unknown_job_error(client: Client, name: str, known: Sequence[str] = ()) -> ClusterError:
    others = f" It has {', '.join(map(repr, known))}." if known else ""
    return ClusterError(
        f"the cluster at {address_of(client)} has no job {name!r}.{others} A job is removed when "
        "its result is collected, when it is cancelled or expires (dml.job-expiry), and when the "
        "scheduler restarts: check the name and the address, or submit the job again"
    )


class Job:
    """A fit that runs on the cluster, independently of any client; see `submit` and `attach`.

    Attributes
    ----------
    name : str
        The name by which `attach` finds the job.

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
        call: PickledCall | None = None,
        patience_s: float = FaultPolicy.wait_for_workers_s,
    ) -> None:
        self.name = name
        self._client, self._token, self._call, self._patience_s = client, token, call, patience_s
        self._status, self._error = PENDING, b""
        self._result = Result()
        self._n_batches = 0  # the number of batches of messages that were handled
        self._bars: dict[str, ProgressBar] = {}

    @property
    def status(self) -> str:
        """The job's state, as for a Dask future: "pending", "finished", "error" or "cancelled"."""
        return self._poll(None, 0.0)[0] if self._status == PENDING else self._status

    def result(self, timeout: float | None = None) -> Any:
        """Wait for the job, and return the fitted estimator.

        Meanwhile, progress and warnings are shown, and in the client that submitted the job the
        estimator's callbacks are called. Ctrl-C stops the waiting, but not the job. Once the result
        has arrived, the job is removed from the cluster. Only the submitting client gets lazy
        attributes, such as the `labels_` of Dask data.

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
        FitError
            If the scheduler has been unreachable for five minutes. The job continues.
        Exception
            Any error of the fit.
        """
        return self._collect(math.inf if timeout is None else timeout).shared

    def cancel(self) -> None:
        """Stop the job, and remove it from the cluster."""
        if self._status != PENDING:
            return
        self._ask("dml_job_cancel")
        # The driver gets a moment to write a last checkpoint, as a fit does after Ctrl-C.
        self._ask("dml_job_poll", first=None, wait_s=_CANCEL_S)
        self._ask("dml_job_forget")
        self._status = CANCELLED

    def __repr__(self) -> str:
        return f"<Job {self.name!r}: {self._status}>"

    @contextmanager
    def _cancelled_on_error(self) -> Iterator[None]:
        """Let Ctrl-C or an error in a callback end the job, as it would end a fit in the client."""
        try:
            yield
        except _DisconnectedError:
            raise
        except BaseException as error:
            self._patience_s = 0.0
            try:
                self.cancel()
            except _DisconnectedError as failure:
                error.add_note(str(failure))
            raise

    def _collect(self, timeout_s: float) -> Result:
        """Wait for the job, and return its whole result."""
        if self._status == PENDING:
            with reconnecting_for(self._client, self._patience_s):
                status = self._watch(time.monotonic() + timeout_s)
                outcome = self._ask("dml_job_fetch")
                if outcome is None:
                    raise _unknown_job_error(self._client, self.name)
                # If this process cannot unpickle the result, the cluster must keep it for another.
                if status == FINISHED:
                    self._result = unpickle_result(outcome, self._client, self._call)
                self._status, self._error = status, b"" if status == FINISHED else outcome
                with suppress(_DisconnectedError):
                    self._ask("dml_job_forget")
                self._wait_for_client()
        if self._status == CANCELLED:
            raise CancelledError(f"job {self.name!r} was cancelled")
        if self._status != FINISHED:
            raise unpickle_error(self._error)
        return self._result

    def _watch(self, deadline_s: float) -> str:
        """Handle the driver's messages until the job has ended, and return its status."""
        try:
            while True:
                wait_s = min(max(deadline_s - time.monotonic(), 0.0), _POLL_S)
                status, batches, self._n_batches = self._poll(self._n_batches, wait_s)
                for batch in batches:
                    for message in pickle.loads(batch):  # noqa: S301 - from our driver
                        self._handle(pickle.loads(message))  # noqa: S301
                if status != PENDING:
                    return status
                if time.monotonic() >= deadline_s:
                    raise TimeoutError(f"job {self.name!r} is still running")
        finally:
            callbacks = () if self._call is None else self._call.callbacks
            for bar in (*self._bars.values(), *callbacks):
                if isinstance(bar, ProgressBar):
                    bar.close()

    def _handle(self, message: Message) -> None:
        match message:
            case EventMessage(str(name), event):
                self._bars.setdefault(name, ProgressBar())(event)
            case EventMessage(int(index), event) if self._call is not None:
                self._call.callbacks[index](event)
            case WarningMessage(text, category):
                warn_at_call_site(text, category)
            case LogMessage(name, level, text):
                logging.getLogger(name).log(level, "%s", text)
            case OutputMessage(text):
                sys.stdout.write(text)

    def _poll(self, first: int | None, wait_s: float) -> tuple[str, Sequence[bytes], int]:
        reply = self._ask("dml_job_poll", first=first, wait_s=wait_s)
        if reply is None:
            raise _unknown_job_error(self._client, self.name)
        return cast(tuple[str, Sequence[bytes], int], reply)

    def _ask(self, request: str, **message: Any) -> Any:
        """Call a handler of the job board, and keep trying while the scheduler is unreachable."""
        client = self._client
        deadline_s = None
        cause: Exception | None = None
        while is_connected(client) or is_reconnecting(client):
            call = call_scheduler(client, request, name=self.name, token=self._token, **message)
            future = in_loop(client, call)
            try:
                wait_for_reply(client, future, max(self._patience_s, FaultPolicy.unreachable_s))
                return future.result()
            except SilentSchedulerError as error:
                cause = error
                break
            except (OSError, CancelledError) as error:
                cause = error
            finally:
                future.cancel()  # ends the request after Ctrl-C
            if deadline_s is None:
                deadline_s = time.monotonic() + self._patience_s
                logger.warning("the scheduler is unreachable; job %r continues", self.name)
            if time.monotonic() > deadline_s:
                break
            time.sleep(_RETRY_S)
        raise _DisconnectedError(
            f"the connection to the scheduler is lost, but job {self.name!r} continues on the "
            f"cluster. Connect a new Client, and fetch the result with dask_dml.attach("
            f"{self.name!r}).result()"
        ) from cause

    def _wait_for_client(self) -> None:
        """Wait until Dask has reconnected, so that the caller can use the cluster again."""
        while is_reconnecting(self._client):
            time.sleep(_RETRY_S)


class _DisconnectedError(FitError):
    """The client has lost its scheduler while it watched a job."""


# -- starting a job -------------------------------------------------------------------------------


def _fit(estimator: Any, X: Any, y: Any, **fit_params: Any) -> tuple[Any, None]:
    estimator.fit(X, y, **fit_params)
    return estimator, None


def start_job(client: Client, call: Call, claim: Any, name: str | None) -> Job:
    """Check that a call can run on a worker, and give it to the job board.

    ``claim`` is the key of the task that keeps the cluster from scaling down; see `claim_cluster`.
    """
    pickled = _pickle(call)
    policy = call.policy
    workers = WorkerRegistry(client, policy.wait_for_workers_s)
    for checkpoint in pickled.checkpoints:
        _check_shared(client, getattr(checkpoint, "store", checkpoint), [*workers.threads])
    token = uuid.uuid4().hex
    name = name or f"{type(call.args[0]).__name__}-{token[:8]}"
    expiry_s = read_setting("dml.job-expiry", _EXPIRY, parse_timedelta)
    settings = dumps(JobSettings(claim, pickled.keys, policy, workers.restriction, expiry_s))
    job = Job(client, name, token, pickled._replace(content=b""), policy.wait_for_workers_s)
    accepted = None
    with job._cancelled_on_error():
        try:
            import_on_scheduler(client, JobBoard.__module__)
            # The board may remove itself between two requests, if its last job has just ended.
            while accepted is None:
                client.register_plugin(JobBoard(), name=NAME)
                message = {"version": __version__, "call": pickled.content, "settings": settings}
                accepted = job._ask("dml_job_submit", **message)
        except (OSError, _DisconnectedError, NoWorkersError, SilentSchedulerError):
            raise
        except SCHEDULER_ERRORS as error:
            raise CannotDriveError(
                f"the scheduler at {address_of(client)} does not accept jobs ({error!r}): install "
                f"dask_dml {__version__} on it"
            ) from error
    if accepted != token:
        raise ClusterError(
            f"the cluster at {address_of(client)} already has a job {name!r}: choose another name, "
            f"or collect or cancel that job with dask_dml.attach({name!r})"
        )
    return job


def _pickle(call: Call) -> PickledCall:
    try:
        pickled = pickle_call(call, [*call.args[1:], *call.kwargs.values()])
    except IncompatibleError:
        raise
    except Exception as error:  # Objects that cannot be pickled raise all kinds of errors.
        raise CannotDriveError(
            f"the estimator or its data cannot be pickled ({error}): remove locks, open files and "
            "connections from its parameters, and turn generators into lists"
        ) from error
    if len(pickled.content) > _MAX_CALL_BYTES:
        raise CannotDriveError(
            f"the data in this process takes {len(pickled.content) / 1e9:.2g} GB, too much to send "
            "to one worker: write it to Parquet or Zarr where the workers can read it"
        )
    return pickled


def _check_shared(client: Client, store: Any, workers: Sequence[str]) -> None:
    """Raise an error if a checkpoint folder is one that the workers do not see."""
    if not isinstance(store, str | Path) or is_url(store):
        return
    folder = Path(store).expanduser().absolute()
    existing = next(each for each in (folder, *folder.parents) if each.is_dir())
    try:
        with NamedTemporaryFile(prefix=".dml-", dir=existing) as marker:
            seen = client.run(os.path.exists, marker.name, workers=[*workers], on_error="ignore")
    except OSError:
        return  # The fit will report that it cannot write its checkpoint.
    if blind := [worker for worker, exists in seen.items() if not exists]:
        raise CannotDriveError(
            f"checkpoint={str(store)!r} is a folder of this machine, which worker {blind[0]} does "
            "not see: use a URL such as s3://..., or a shared file system"
        )


def refuse_parties(data: Sequence[Any], what: str) -> None:
    if any(map(get_parties, data)):
        raise IncompatibleError(
            f"{what} puts the driver on a worker, where it would see the sums of all parties: "
            "call fit with the default driver, which stays in the client for such data"
        )
