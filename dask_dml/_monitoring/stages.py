"""Shows what a call such as `fit` is doing, from its first moment.

Reading, learning columns and compiling are stages, and so are the rounds of a fit. Progress bars,
the dashboard and callbacks hear of all of them by the same events.
"""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, ParamSpec, TypeVar
from weakref import WeakSet, ref

from distributed import Client

from dask_dml._base.runtime import Runtime
from dask_dml._distributed.faults.worker_plugins import COMPILING, COMPILING_LOGGER
from dask_dml._distributed.tasks import new_run_id
from dask_dml._engine.loop import FitEnded, Listener, RunSpec, StageStarted
from dask_dml._monitoring.dashboard_client import shown_on_dashboard
from dask_dml._monitoring.history import DONE, History
from dask_dml._monitoring.progress_bar import ProgressBar, default_progress

P = ParamSpec("P")
T = TypeVar("T")

# Clients that hear when their workers compile.
_listening: WeakSet[Client] = WeakSet()


@dataclass(eq=False)
class Call:
    """A call of an estimator's or a transformer's method, and who listens to it."""

    owner: Any
    history: History
    listeners: Sequence[Listener]  # the history is one of them
    size: tuple[int, int, int] = (0, 0, 0)  # rows, columns and blocks, once they are known

    def tell(self, event: Any, *, only_ours: bool = False) -> None:
        """Pass an event on; events from other threads go to listeners of this package alone."""
        for listener in self.listeners:
            if isinstance(listener, History | ProgressBar) or not only_ours:
                listener(event)

    def begin(self, stage: str) -> None:
        """Tell that a stage begins, such as "reading the rows"."""
        self.tell(StageStarted(self.history.estimator, stage))


# Dask's tasks keep the context in which they began, and would keep the rows of a callback with it.
_call: ContextVar[ref[Call] | None] = ContextVar("call", default=None)


@contextmanager
def followed(
    owner: Any, runtime: Runtime | None = None, callbacks: Sequence[Listener] = ()
) -> Iterator[Call]:
    """Show the stages of a call; an inner call of the same owner belongs to it."""
    known = _call.get()
    outer = None if known is None else known()
    if outer is not None and outer.owner is owner:
        yield outer
        return
    history = History(getattr(owner, "__name__", type(owner).__name__), new_run_id())
    call = Call(owner, history, [history, *default_progress(), *callbacks])
    client = (runtime or Runtime()).dashboard_client()
    token = _call.set(ref(call))
    try:
        with _hearing_of_compilation(client, call), shown_on_dashboard(client, history):
            yield call
            if not history.ending:  # there were no rounds
                run = RunSpec(history.run_id, "", "", *call.size, max_iter=0, tol=0.0)
                call.tell(FitEnded(run, DONE, math.nan), only_ours=True)
    finally:
        _call.reset(token)
        for listener in call.listeners:
            if isinstance(listener, ProgressBar):
                listener.close()


def shown(function: Callable[P, T], stage: str) -> Callable[P, T]:
    """Have a function show the stage that it consists of."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        with followed(function) as current:
            current.begin(stage)
            return function(*args, **kwargs)

    return call


@contextmanager
def _hearing_of_compilation(client: Client | None, call: Call) -> Iterator[None]:
    """Tell once if this process or a worker compiles functions, which takes some seconds."""
    logger = logging.getLogger(COMPILING_LOGGER)
    # A bar shows the stage. Otherwise, this process and its workers log one message together.
    is_told = any(isinstance(listener, ProgressBar) for listener in call.listeners)

    def tell(record: logging.LogRecord) -> bool:
        nonlocal is_told
        stage = StageStarted(call.history.estimator, "compiling, once for this kind of fit")
        call.tell(stage, only_ours=True)
        is_news, is_told = not is_told, True
        return is_news

    if client is not None and client not in _listening:
        _listening.add(client)
        warn_once = functools.cache(logger.warning)  # all workers compile at the same time
        client.subscribe_topic(COMPILING, lambda event: warn_once(event[1]))
    logger.addFilter(tell)
    try:
        yield
    finally:
        logger.removeFilter(tell)
