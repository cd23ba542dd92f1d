"""Sets a context variable for the length of a `with` block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")


@contextmanager
def set_within(variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a context variable a value, and restore the former one afterwards."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
