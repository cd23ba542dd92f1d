"""The internals of joblib that this package uses."""

from __future__ import annotations

from threading import Thread

from joblib import ParallelBackendBase

from dask_dml._utils.compat.versions import internals_of

with internals_of("joblib"):
    from joblib.parallel import get_active_backend


def active_backend() -> ParallelBackendBase:
    """Return the backend that a new `joblib.Parallel` would use."""
    backend, _n_jobs = get_active_backend()
    return backend


def get_parent_thread(thread: Thread) -> Thread | None:
    """Return the thread that has started one of joblib's threads, or None for any other thread."""
    return getattr(thread, "_parent", None)
