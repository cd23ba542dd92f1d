"""Reports the progress of a call such as `fit` from the moment it starts.

A call goes through stages, such as reading data, inferring column types and running the training
rounds. Progress bars, the dashboard and user callbacks all receive the same events.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Literal, ParamSpec, TypeVar
from weakref import ref

from distributed import Client

from dask_dml._call.monitoring.dashboard_client import shown_on_dashboard
from dask_dml._call.monitoring.history import DONE, History
from dask_dml._call.monitoring.leaderboard import Leaderboard
from dask_dml._call.monitoring.progress_bar import DefaultBar, ProgressBar
from dask_dml._distributed.tasks import new_run_id
from dask_dml._engine.job_context import EventForwarder, current_driver
from dask_dml._engine.loop import Callback, Event, FitEnded, RunSpec, StageStarted
from dask_dml._faults.client import current_client, is_in_task
from dask_dml._faults.scope import Scope
from dask_dml._utils.block_progress import block_observer
from dask_dml._utils.call_site import without_repeated_warnings
from dask_dml._utils.config import shows_progress_bars
from dask_dml._utils.context import set_within
from dask_dml._utils.pipelines import list_running_steps

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(eq=False)
class TrackedCall:
    """A running call to an estimator or transformer method, and the callbacks that observe it."""

    owner: object
    history: History
    callbacks: Sequence[Callback]  # `history`, any progress bars and the user's callbacks
    bar: DefaultBar | None  # that of the outermost call, if this process shows it
    size: tuple[int, int, int] = (0, 0, 0)  # number of rows, columns and blocks, once known
    candidate: str = ""  # see `call_as_candidate`

    def emit(self, event: Event, *, internal_only: bool = False) -> None:
        """Send an event to the callbacks.

        With ``internal_only``, only the history and progress bars receive the event. Set it when
        calling from another thread, so that user callbacks always run in the caller's thread.
        """
        for callback in self.callbacks:
            is_internal = isinstance(callback, History) or _is_bar(callback)
            if is_internal or not internal_only:
                callback(event)

    def begin(self, stage: str) -> None:
        """Announce the start of a stage, such as "reading the rows"."""
        self.emit(StageStarted(self.history.estimator, stage))

    def end_without_rounds(self) -> None:
        """Send the `FitEnded` event for a call that had no training loop to do so."""
        n_rows, n_columns, n_blocks = self.size
        run = RunSpec(
            run_id=self.history.run_id,
            solver="",
            loss="",
            n_rows=n_rows,
            n_columns=n_columns,
            n_blocks=n_blocks,
            max_iter=0,
            tol=0.0,
        )
        self.emit(FitEnded(run, reason=DONE, gap=math.nan), internal_only=True)


# A weak reference to the call that is being tracked. Dask's asyncio tasks hold on to the context in
# which they started, so a strong reference would keep the callbacks and their data alive.
_current_call: ContextVar[ref[TrackedCall] | None] = ContextVar("call", default=None)


@contextmanager
def track_call(
    owner: object,
    client: Client | Literal["local"] | None = None,
    callbacks: Sequence[Callback] = (),
) -> Iterator[TrackedCall]:
    """Report the progress of a call, such as ``fit``, on the estimator or function ``owner``.

    A nested call on the same ``owner`` is reported as part of the outer call. Any other
    nested call has a history of its own, and shows its rounds on the outer call's bar.
    ``client`` has the same meaning as in `Runtime`.
    """
    outer = _get_running_call()
    if outer is not None and outer.owner is owner:
        yield outer
        return

    call = _start_call(owner, callbacks, outer)
    client = _get_dashboard_client(client)
    try:
        with set_within(_current_call, ref(call)), shown_on_dashboard(client, call.history):
            yield call
            if not call.history.ending:
                call.end_without_rounds()
    finally:
        for callback in call.callbacks:
            if isinstance(callback, ProgressBar):
                callback.close()


def _get_running_call() -> TrackedCall | None:
    reference = _current_call.get()
    call = None if reference is None else reference()
    return call if call is not None and call.history.ended_s is None else None


def report_stage(stage: str, n_done: int = 0, n_total: int = 0) -> None:
    """Say how far the innermost call has come, if any is being tracked."""
    if (call := _get_running_call()) is not None:
        call.emit(StageStarted(call.history.estimator, stage, n_done, n_total), internal_only=True)


def report_step(step: int, resource: str, n_resources: int) -> None:
    """Say which step of successive halving a search begins, and its budget."""
    if (call := _get_running_call()) is not None and call.history.leaderboard is not None:
        call.history.leaderboard.begin_step(step, resource, n_resources)


def call_as_candidate(candidate: str, function: Callable[[], T]) -> T:
    """Call a function, whose fits the dashboard is to show as those of a search's candidate."""
    search = _get_running_call()
    if search is None:
        return function()
    labeled = replace(search, candidate=candidate)
    with set_within(_current_call, ref(labeled)):
        return function()


@contextmanager
def track_fits(owner: object, leaderboard: Leaderboard | None = None) -> Iterator[None]:
    """Track a call that fits many models, such as a search. They give each warning only once."""
    with track_call(owner) as call, without_repeated_warnings():
        call.history.leaderboard = leaderboard
        call.begin("reading the rows")
        yield


def _start_call(
    owner: object, user_callbacks: Sequence[Callback], outer: TrackedCall | None
) -> TrackedCall:
    name = getattr(owner, "__name__", type(owner).__name__)
    history = History(estimator=name, run_id=new_run_id())
    driver = current_driver()
    callbacks: list[Callback] = [history]
    bar = None
    if outer is not None:
        history.outer_id = outer.history.outer_id or outer.history.run_id
        history.candidate = outer.candidate or outer.history.candidate
        bar = outer.bar
        if bar is not None:
            callbacks.append(bar.show_inner_round)
    elif shows_progress_bars():
        if driver is None:
            # The steps of a pipeline take turns on one line, on which the last one stays.
            is_early_step = any(step is not owner for step in list_running_steps()[-1:])
            bar = DefaultBar(stays=not is_early_step)
            callbacks.append(bar)
        else:  # The bar is in the client.
            callbacks.append(EventForwarder(driver, history.run_id))
    callbacks += user_callbacks
    if driver is not None:
        history.driver = "worker"
        callbacks.append(driver.record_progress)
    return TrackedCall(owner, history, callbacks, bar)


def with_progress(stage: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorate a function so that it runs in one scope, and shows its progress from ``stage``."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            with Scope(), track_call(function) as current, set_within(block_observer, report_stage):
                current.begin(stage)
                return function(*args, **kwargs)

        return call

    return decorate


def _is_bar(callback: Callback) -> bool:
    """Whether a callback is a progress bar, or forwards to the default one of a job's client."""
    # A default bar is addressed by its run ID, and a user's callback by a number.
    is_forwarded = isinstance(callback, EventForwarder) and isinstance(callback.receiver, str)
    return is_forwarded or isinstance(callback, ProgressBar)


def _get_dashboard_client(client: Client | Literal["local"] | None) -> Client | None:
    """Return the client whose dashboard should show a call, or None.

    Calls inside Dask tasks are not shown, because there may be thousands of them.
    """
    if is_in_task():
        return None
    client = current_client() if client is None else client
    return client if isinstance(client, Client) and not client.asynchronous else None
