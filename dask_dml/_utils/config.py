"""Settings from the ``dml`` section of Dask's configuration."""

from __future__ import annotations

import multiprocessing
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple, Self, TypeVar

import dask
from dask.utils import parse_timedelta

from dask_dml._utils.context import set_within
from dask_dml._utils.paths import is_url

T = TypeVar("T")

# A progress bar appears only for work that takes longer than this many seconds.
DELAY_S = 0.5


class Settings(NamedTuple):
    """The settings of a client, which apply to its fit even if a worker runs that fit."""

    section: Mapping[str, object]  # the ``dml`` section of Dask's configuration
    folder: str  # the working directory
    shows_progress: bool

    @classmethod
    def capture(cls) -> Self:
        """Return the settings of this process."""
        return cls(dask.config.get("dml", {}), str(Path.cwd()), shows_progress_bars())

    def applied(self) -> AbstractContextManager[None]:
        """Use these settings in this thread, instead of those of this process."""
        return set_within(_settings, self)


_settings: ContextVar[Settings | None] = ContextVar("settings", default=None)


def resolve_path(location: str | Path) -> str | Path:
    """Make a relative path refer to the client's working directory; see `Settings`.

    Unless a client's settings have been applied, the location is returned as it is.
    """
    settings = _settings.get()
    if settings is None or is_url(location):
        return location
    return str(Path(settings.folder) / Path(location).expanduser())


def read_setting(name: str, default: str, parse: Callable[[str], T]) -> T:
    """Read a setting such as ``dml.store-wait``.

    ``default`` is used if the setting is missing or null, and also serves as the example in the
    error message. ``parse`` converts the value or raises ValueError, as `dask.utils.parse_bytes`
    does.
    """
    client_settings = _settings.get()
    client_config = None if client_settings is None else {"dml": client_settings.section}
    value = dask.config.get(name, default=None, config=client_config)
    try:
        return parse(default if value is None else value)
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise ValueError(
            f"{name} in Dask's configuration is {value!r}, which cannot be read: write it like "
            f"{default!r}"
        ) from error


def read_store_wait_s() -> float:
    """Return for how long a store that does not respond is asked again."""
    return float(read_setting("dml.store-wait", "40 seconds", parse_timedelta))


def shows_progress_bars() -> bool:
    """Whether progress bars appear by default.

    The Dask setting ``dml.progress`` is True, False or "auto". With "auto", bars appear only in
    terminals and notebooks.
    """
    if (client_settings := _settings.get()) is not None:
        return client_settings.shows_progress
    choice = dask.config.get("dml.progress", "auto")
    if choice == "auto":
        is_child = multiprocessing.parent_process() is not None  # such as joblib's, for n_jobs
        return (sys.stderr.isatty() and not is_child) or is_in_notebook()
    return bool(choice)


def is_in_notebook() -> bool:
    """Whether this process is a Jupyter kernel."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and getattr(ipython.get_ipython(), "kernel", None) is not None
