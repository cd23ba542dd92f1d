"""Escapes the control characters in all that a command writes, whichever library writes it."""

from __future__ import annotations

import io
import logging
import sys
from collections.abc import Iterable
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from typing import Any, TextIO

from dask_dml._escapes import escape_controls


class _EscapingStream:
    """Stands in for stdout or stderr. Progress bars move the cursor through ``unescaped``."""

    def __init__(self, stream: TextIO) -> None:
        self.unescaped = stream

    def write(self, text: str) -> int:
        self.unescaped.write(escape_controls(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        if name == "buffer":  # Click would write to it directly, for example on Windows.
            raise AttributeError(name)
        return getattr(self.unescaped, name)


def escape_output() -> ExitStack:
    """Escape what any thread prints or logs, until the result is closed. JSON needs no change."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        # On Windows, a redirected stream cannot encode all the names that columns may have.
        sys.stdout.reconfigure(errors="backslashreplace")
    with ExitStack() as redirected:
        for stream, redirect in ((sys.stdout, redirect_stdout), (sys.stderr, redirect_stderr)):
            escaping: Any = _EscapingStream(stream)
            redirected.enter_context(redirect(escaping))
            # Dask makes these handlers when it is imported, and they keep their streams.
            for handler in logging.root.handlers + logging.getLogger("distributed").handlers:
                if isinstance(handler, logging.StreamHandler) and handler.stream is stream:
                    handler.setStream(escaping)
                    redirected.callback(handler.setStream, stream)
        return redirected.pop_all()
