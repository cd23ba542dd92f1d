"""Settings from the ``dml`` section of Dask's configuration."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TypeVar

import dask

T = TypeVar("T")

# A progress bar appears only for work that takes longer than this many seconds.
DELAY_S = 0.5


def read_setting(name: str, default: str, parse: Callable[[str], T]) -> T:
    """Read a setting such as ``dml.store-wait``.

    ``default`` is used if the setting is missing or null, and also serves as the example in the
    error message. ``parse`` converts the value or raises ValueError, as `dask.utils.parse_bytes`
    does.
    """
    value = dask.config.get(name, None)
    try:
        return parse(default if value is None else value)
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise ValueError(
            f"{name} in Dask's configuration is {value!r}, which cannot be read: write it like "
            f"{default!r}"
        ) from error


def shows_progress_bars() -> bool:
    """Whether progress bars appear by default.

    The Dask setting ``dml.progress`` is True, False or "auto". With "auto", bars appear only in
    terminals and notebooks.
    """
    setting = dask.config.get("dml.progress", "auto")
    return bool(sys.stderr.isatty() or is_in_notebook() if setting == "auto" else setting)


def is_in_notebook() -> bool:
    """Whether this process is a Jupyter kernel."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and getattr(ipython.get_ipython(), "kernel", None) is not None
