"""The client side of the dashboard page, which sends the progress of fits to the scheduler."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

from distributed import Client

from dask_dml._call.monitoring.history import History
from dask_dml._faults.client import SCHEDULER_ERRORS, import_on_scheduler
from dask_dml._utils.compat.distributed import call_scheduler, in_loop, is_connected
from dask_dml._utils.version import __version__

logger = logging.getLogger(__name__)

# Updates are sent every `max(_PAUSE_S, _WORKER_S * n_workers)` seconds.
_PAUSE_S = 0.2
_WORKER_S = 1e-3
# These clients have already registered the dashboard plugin on their scheduler.
_with_page: WeakSet[Client] = WeakSet()


@contextmanager
def shown_on_dashboard(client: Client | None, history: History) -> Iterator[None]:
    """Publish a fit on the cluster's dashboard, where it stays visible after it ends."""
    if client is not None and is_connected(client):
        in_loop(client, _send(client, history))
    try:
        yield
    except BaseException as error:
        history.end(f"ended by {type(error).__name__}")
        raise
    history.end()


def pause_after_s(n_workers: int) -> float:
    """Return the seconds to wait between updates.

    Updates grow with the number of workers, so they are sent less often on large clusters.
    """
    return max(_PAUSE_S, _WORKER_S * n_workers)


async def _send(client: Client, history: History) -> None:
    """Send incremental updates until the fit ends. This runs in the client's event loop."""
    n_rounds_sent = 0
    is_running = True
    try:
        if client not in _with_page:
            await _add_page(client)
        while is_running and is_connected(client):
            # Check this before taking the snapshot, so that the last update includes the fit's end.
            is_running = history.ended_s is None
            message = history.describe(n_rounds_sent)
            n_rounds_sent += len(message["rounds"]["round"])
            await call_scheduler(
                client, "dml_fit", client=client.id, version=__version__, fit=message
            )
            if is_running:
                await asyncio.sleep(pause_after_s(len(message["workers"])))
    except SCHEDULER_ERRORS as error:
        logger.info("the dashboard shows no fits: %r", error)


async def _add_page(client: Client) -> None:
    # Imported lazily, because local fits do not need the web server code.
    from dask_dml._call.monitoring.dashboard import DashboardPlugin

    await import_on_scheduler(client, DashboardPlugin.__module__)
    await client.register_plugin(DashboardPlugin())
    _with_page.add(client)
