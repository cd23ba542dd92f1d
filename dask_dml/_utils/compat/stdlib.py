"""What the standard library lacks for programs with several threads.

`warnings.catch_warnings` and `contextlib.redirect_stdout` affect all threads. Worse, if two threads
use them at once, the one that ends last restores the other's changes, for good.
"""

from __future__ import annotations

import _thread
import concurrent.futures
import ctypes
import re
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import ContextDecorator, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any, ClassVar, TextIO

from dask_dml._utils.context import set_within
from dask_dml._utils.forks import freed_after_fork

Receiver = Callable[[str, type[Warning]], object]

_REPEAT_S = 0.05

_receiver: ContextVar[Receiver | None] = ContextVar("warning_receiver", default=None)
_printer: ContextVar[Callable[[str], None] | None] = ContextVar("printer", default=None)
# Python shows each warning only once, until it is told that the filters have changed.
_forget_shown_warnings: Callable[[], None] = vars(warnings)["_filters_mutated"]


class Replacement(ContextDecorator):
    """Replaces a module's attribute by ``make(attribute)``, while any thread has entered."""

    def __init__(self, module: ModuleType, name: str, make: Callable[[Any], object]) -> None:
        self._names = vars(module)
        self._name = name
        self._make = make
        self._lock = freed_after_fork(threading.Lock())
        self._n_inside = 0
        self._replacement: object = None

    def __enter__(self) -> None:
        with self._lock:
            self._n_inside += 1
            # Others may also change the attribute at any time.
            if self._names[self._name] is not self._replacement:
                self._original = self._names[self._name]
                self._replacement = self._make(self._original)
                self._names[self._name] = self._replacement

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._n_inside -= 1
            if not self._n_inside and self._names[self._name] is self._replacement:
                self._names[self._name] = self._original


class _OrderedCatcher(warnings.catch_warnings):
    """Restores the filters only after all blocks that began later have done so."""

    _lock = freed_after_fork(threading.RLock())
    _open: ClassVar[list[_OrderedCatcher]] = []
    _has_ended = False

    def __enter__(self) -> Any:
        with self._lock:
            caught = super().__enter__()
            self._open.append(self)
            return caught

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._has_ended = True
            while self._open and self._open[-1]._has_ended:
                super(_OrderedCatcher, self._open.pop()).__exit__(None, None, None)


# pandas, scikit-learn and Dask catch warnings all the time. Our calls enter this, so that those
# of several threads leave no filter behind.
ordering_catchers = Replacement(warnings, "catch_warnings", lambda _: _OrderedCatcher)


def _repeat_interrupt(report: Callable[[Any], object], unraisable: Any) -> None:
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and unraisable.exc_type is KeyboardInterrupt:
        # At once, it would be raised in this hook, and dropped again.
        threading.Timer(_REPEAT_S, _thread.interrupt_main).start()
    else:
        report(unraisable)


# Python drops an interrupt that arrives in a finalizer, or in the callback that Dask gives the
# garbage collector, and the call would go on.
repeating_interrupts = Replacement(
    sys, "unraisablehook", lambda report: partial(_repeat_interrupt, report)
)


class _ThreadPattern(threading.local):
    """The message of a warning filter, which other threads see as one that matches nothing."""

    pattern = "(?!)"
    match: Callable[[str], object] = re.compile(pattern).match

    def __reduce__(self) -> tuple[object, ...]:  # scikit-learn sends the filters to its workers.
        return re.compile, (self.pattern,)


@contextmanager
def filtering_warnings(
    action: str, message: str = "", category: type[Warning] = Warning
) -> Iterator[None]:
    """Like `warnings.filterwarnings`, but only for this thread and this block."""
    pattern = _ThreadPattern()
    pattern.pattern = message  # scikit-learn's `Parallel` builds the filters anew from this.
    pattern.match = re.compile(message).match
    entry = (action, pattern, category, None, 0)
    filters: Any = warnings.filters  # Another thread may put a copy in its place.
    filters.insert(0, entry)
    _forget_shown_warnings()
    try:
        yield
    finally:
        del pattern.pattern, pattern.match
        with suppress(ValueError):  # The filters have been reset.
            filters.remove(entry)


def _dispatch_warning(
    show: Callable[..., None],
    message: Warning | str,
    category: type[Warning],
    *args: object,
    **kwargs: object,
) -> None:
    if (receive := _receiver.get()) is None:
        show(message, category, *args, **kwargs)
        return
    try:
        category(str(message))  # The receiver will issue the warning in this way.
    except TypeError:
        category = UserWarning
    receive(str(message), category)


_dispatching_warnings = Replacement(
    warnings, "showwarning", lambda show: partial(_dispatch_warning, show)
)


@contextmanager
def redirect_warnings(receive: Receiver) -> Iterator[None]:
    """Pass the text and category of this thread's warnings to a function, and do not show them."""
    _forget_shown_warnings()
    with _dispatching_warnings, set_within(_receiver, receive):
        yield


@contextmanager
def showing_warnings(show: Callable[[Warning | str], None]) -> Iterator[None]:
    """Have a function show the warnings of all threads."""
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_, **__: show(message)
        yield


@dataclass(eq=False)
class _DivertedStdout:
    """Stands in for `sys.stdout`; see `redirect_stdout`."""

    stream: TextIO

    def write(self, text: str) -> int:
        if (receive := _printer.get()) is None:
            return self.stream.write(text)
        receive(text)
        return len(text)

    def __getattr__(self, name: str) -> object:
        return getattr(self.stream, name)


_diverting_stdout = Replacement(sys, "stdout", _DivertedStdout)


@contextmanager
def redirect_stdout(receive: Callable[[str], None]) -> Iterator[None]:
    """Pass the text that this thread prints to a function."""
    with _diverting_stdout, set_within(_printer, receive):
        yield


def wait(
    futures: Collection[concurrent.futures.Future[Any]],
    timeout: float | None = None,
    return_when: str = concurrent.futures.ALL_COMPLETED,
) -> concurrent.futures._base.DoneAndNotDoneFutures[Any]:
    """Like `concurrent.futures.wait`, for futures that an event loop completes for one thread.

    If a signal interrupts that function, it can leave a future or its waiter locked. The loop would
    then block for good, and with it the Dask client.
    """
    try:
        return concurrent.futures.wait(futures, timeout, return_when)
    except BaseException:
        for future in futures:
            future._waiters.clear()
            with suppress(RuntimeError):  # This thread does not hold the lock.
                future._condition.release()
        raise


def list_running_modules(thread_id: int) -> set[str]:
    """Return the names of the modules on a thread's stack, which is empty if it has ended."""
    innermost = sys._current_frames().get(thread_id)
    frames = () if innermost is None else traceback.walk_stack(innermost)
    return {str(frame.f_globals.get("__name__")) for frame, _ in frames}


def raise_in_thread(
    thread_id: int, error: type[BaseException], is_protected: Callable[[set[str]], bool]
) -> bool:
    """Raise an exception in another thread, and return whether this was done.

    The thread is left alone if ``is_protected`` holds for the names of the modules on its stack.
    """
    innermost = sys._current_frames().get(thread_id)
    if innermost is None or is_protected(list_running_modules(thread_id)):
        return False
    set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
    arguments = ctypes.c_ulong(thread_id), ctypes.py_object(error)
    # The thread may have entered a protected module since its stack was examined.
    has_moved_on = sys._current_frames().get(thread_id) is not innermost
    return not has_moved_on and bool(set_exception(*arguments))
