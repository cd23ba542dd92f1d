"""Passes callbacks to the computations of one context, and not through Dask's global set."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial

import dask.callbacks
import dask.local

from dask_dml._utils.compat.stdlib import Replacement, ordering_catchers
from dask_dml._utils.compat.versions import internals_of, require_attributes
from dask_dml._utils.context import set_within
from dask_dml._utils.forks import freed_after_fork

with internals_of("dask"):
    require_attributes(dask.local, "local_callbacks")

# The functions that Dask's local scheduler calls; see `dask.callbacks.Callback`.
Callback = tuple[Callable[..., None] | None, ...]

_passed: ContextVar[frozenset[Callback]] = ContextVar("passed_callbacks", default=frozenset())
# A computation takes the global callbacks away, and puts them back at its end. If two did so at
# once, the one that found none could end last.
_holding_global = freed_after_fork(threading.Lock())


@contextmanager
def _choose_callbacks(
    choose: Callable[..., AbstractContextManager[Iterable[Callback]]],
    given: Iterable[Callback] | None = None,
) -> Iterator[Iterable[Callback]]:
    with ExitStack() as stack:
        if given is None:
            if _holding_global.acquire(blocking=False):
                stack.callback(_holding_global.release)
                given = [*stack.enter_context(choose()), *_passed.get()]
            else:
                given = [*dask.callbacks.Callback.active, *_passed.get()]
        yield given


choosing_callbacks = Replacement(
    dask.local, "local_callbacks", lambda choose: partial(_choose_callbacks, choose)
)


@contextmanager
def passing_callback(callback: Callback) -> Iterator[None]:
    """Pass a callback to each graph that this context computes with a local scheduler."""
    with choosing_callbacks, ordering_catchers, set_within(_passed, _passed.get() | {callback}):
        yield
