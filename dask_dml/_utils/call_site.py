"""Finds the line from which the user has called this package, so that warnings can point to it."""

from __future__ import annotations

import re
import sys
import warnings
from contextlib import AbstractContextManager
from contextvars import ContextVar

from dask_dml._escapes import escape_controls
from dask_dml._utils.context import set_within
from dask_dml._utils.objects import shorten_text

# A warning fits on three lines of a screen.
MAX_WARNING_CHARS = 300

# Stack frames in these packages are skipped when looking for the user's call site.
_LIBRARY_PREFIXES = ("dask_dml.", "sklearn.", "joblib.", "contextlib.")

_NAME_OR_NUMBER = re.compile(r"(?P<name>\B'[^']*')|\b\d[\d.,]*(e[-+]?\d+)?")
# The wordings of the warnings that were given, and the names of the columns that they were about.
given_warnings: ContextVar[set[str] | None] = ContextVar("given_warnings", default=None)


def without_repeated_warnings() -> AbstractContextManager[None]:
    """In this context, warn once of each column, and once of what differs only by numbers."""
    outer = given_warnings.get()
    return set_within(given_warnings, set() if outer is None else outer)


def warn_at_call_site(message: str, category: type[Warning]) -> None:
    """Issue a warning that points to the line from which the user called this package."""
    # Our wordings leave room for a few names, but a path or a quoted error can have any length.
    relay_warning(shorten_text(message, MAX_WARNING_CHARS), category)


def relay_warning(message: str, category: type[Warning]) -> None:
    """Like `warn_at_call_site`, but keep the message whole, since it may be another library's."""
    given = given_warnings.get()
    wording = _NAME_OR_NUMBER.sub(r"\g<name>", message)
    if given is not None and wording in given:
        return
    warnings.warn(escape_controls(message), category, stacklevel=_count_library_frames() + 1)
    if given is not None:  # A warning that is raised as an error must be raised each time.
        given.add(wording)


def get_call_site() -> tuple[str, int]:
    """Return the file and line of the user code that called us, possibly via scikit-learn."""
    frame = sys._getframe(_count_library_frames())
    return frame.f_code.co_filename, frame.f_lineno


def _count_library_frames() -> int:
    """Count the stack frames from the caller, inclusive, up to the user's code."""
    frame = sys._getframe(1)
    n_frames = 0
    while frame.f_back is not None:
        module = frame.f_globals.get("__name__", "")
        if not f"{module}.".startswith(_LIBRARY_PREFIXES):
            break
        frame = frame.f_back
        n_frames += 1
    return n_frames
