"""What the standard library lacks for programs with several threads.

A worker redirects the warnings and output of some threads, to pass them to a client.
`warnings.catch_warnings` and `contextlib.redirect_stdout` would capture those of all threads.
"""

from __future__ import annotations

import concurrent.futures
import ctypes
import sys
import traceback
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, TextIO

from dask_dml._utils.context import set_within

Receiver = Callable[[str, type[Warning]], object]

_receiver: ContextVar[Receiver | None] = ContextVar("warning_receiver", default=None)


@dataclass(frozen=True)
class _Dispatcher:
    """Replaces `warnings.showwarning`, which it calls for warnings that are not redirected."""

    show: Callable[..., None]

    def __call__(
        self, message: Warning | str, category: type[Warning], *args: object, **kwargs: object
    ) -> None:
        if (receive := _receiver.get()) is None:
            self.show(message, category, *args, **kwargs)
            return
        try:
            category(str(message))  # The receiver will issue the warning in this way.
        except TypeError:
            category = UserWarning
        receive(str(message), category)


def redirect_warnings(receive: Receiver) -> AbstractContextManager[None]:
    """Pass the text and category of this thread's warnings to a function, and do not show them."""
    if not isinstance(warnings.showwarning, _Dispatcher):
        warnings.showwarning = _Dispatcher(warnings.showwarning)
    # Python shows each warning only once in a process, but every client should see it. Any change
    # to the filters makes Python forget which warnings it has shown.
    warnings.filterwarnings("default", category=UserWarning, append=True)
    return set_within(_receiver, receive)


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
    receive: Callable[[str], None] | None  # None once the redirection has ended
    applies: Callable[[], bool]

    def write(self, text: str) -> int:
        receive = self.receive
        if receive is None or not self.applies():
            return self.stream.write(text)
        receive(text)
        return len(text)

    def __getattr__(self, name: str) -> object:
        return getattr(self.stream, name)


@contextmanager
def redirect_stdout(receive: Callable[[str], None], applies: Callable[[], bool]) -> Iterator[None]:
    """Pass printed text to a function, if ``applies()`` holds in the thread that prints it."""
    diverted = _DivertedStdout(sys.stdout, receive, applies)
    sys.stdout = diverted
    try:
        yield
    finally:
        diverted.receive = None
        # Redirections may end in any order, so only those above the last active one are removed.
        while isinstance(sys.stdout, _DivertedStdout) and sys.stdout.receive is None:
            sys.stdout = sys.stdout.stream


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


def raise_in_thread(
    thread_id: int, error: type[BaseException], is_protected: Callable[[set[str]], bool]
) -> bool:
    """Raise an exception in another thread, and return whether this was done.

    The thread is left alone if ``is_protected`` holds for the names of the modules on its stack.
    """
    innermost = sys._current_frames().get(thread_id)
    if innermost is None:
        return False
    frames = (frame for frame, _ in traceback.walk_stack(innermost))
    if is_protected({str(frame.f_globals.get("__name__")) for frame in frames}):
        return False
    set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
    arguments = ctypes.c_ulong(thread_id), ctypes.py_object(error)
    # The thread may have entered a protected module since its stack was examined.
    has_moved_on = sys._current_frames().get(thread_id) is not innermost
    return not has_moved_on and bool(set_exception(*arguments))
