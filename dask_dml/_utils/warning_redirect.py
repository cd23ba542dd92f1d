"""Redirects the warnings of one thread, so that a worker can pass them on to a client.

`warnings.catch_warnings` cannot do this, because it captures the warnings of all threads.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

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
        else:
            receive(str(message), category)


@contextmanager
def redirect_warnings(receive: Receiver) -> Iterator[None]:
    """Pass the text and category of this thread's warnings to a function, and do not show them."""
    if not isinstance(warnings.showwarning, _Dispatcher):
        warnings.showwarning = _Dispatcher(warnings.showwarning)
    # Python shows each warning only once in a process, but every client should see it. Any change
    # to the filters makes Python forget which warnings it has shown.
    warnings.filterwarnings("default", category=UserWarning, append=True)
    token = _receiver.set(receive)
    try:
        yield
    finally:
        _receiver.reset(token)
