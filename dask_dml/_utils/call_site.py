"""Finds the line from which the user has called this package, so that warnings can point to it."""

from __future__ import annotations

import sys
import warnings

# Stack frames in these packages are skipped when looking for the user's call site.
_LIBRARY_PREFIXES = ("dask_dml.", "sklearn.", "joblib.", "contextlib.")


def warn_at_call_site(message: str, category: type[Warning]) -> None:
    """Issue a warning that points to the line from which the user called this package."""
    warnings.warn(message, category, stacklevel=_count_library_frames() + 1)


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
