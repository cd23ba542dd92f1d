"""A forked process inherits the locks of its parent, but not the threads that would free them."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Any, TypeVar

Lock = TypeVar("Lock")

_IMPORTING_PID = os.getpid()


def is_forked_thread() -> bool:
    """Whether this thread began in a parent process, which had imported the package."""
    return os.getpid() != _IMPORTING_PID and threading.current_thread() is threading.main_thread()


def call_after_fork(function: Callable[[], object]) -> None:
    """Call a function in each child that this process forks from now on."""
    if hasattr(os, "register_at_fork"):  # Windows cannot fork.
        os.register_at_fork(after_in_child=function)


def freed_after_fork(lock: Lock) -> Lock:
    """Return a lock, which is free in forked children. It is kept as long as the process lives."""
    inherited: Any = lock
    call_after_fork(lambda: inherited._at_fork_reinit())  # noqa: PLW0108 - Windows lacks it
    return lock
