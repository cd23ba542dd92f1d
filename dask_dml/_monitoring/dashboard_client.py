"""The client's side of the page: it tells the scheduler what is going on."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from distributed import Client

from dask_dml._distributed.client import (
    REFUSALS,
    import_on_scheduler,
    in_loop,
    is_connected,
)
from dask_dml._monitoring.history import History
from dask_dml._utils.version import __version__

logger = logging.getLogger(__name__)

# Seconds between two messages, and what each worker in them adds.
_PAUSE_S, _WORKER_S = 0.2, 1e-3
# Clients whose scheduler has the page.
_with_page: WeakSet[Client] = WeakSet()


@contextmanager
def shown_on_dashboard(client: Client | None, history: History) -> Iterator[None]:
    """Show a fit on the dashboard of the client's cluster while it runs, and afterwards."""
    if client is not None and is_connected(client):
        in_loop(client, _send(client, history))
    try:
        yield
    except BaseException as error:
        history.end(f"ended by {type(error).__name__}")
        raise
    history.end()


def pause_after_s(n_workers: int) -> float:
    """Return the time until the next message; those about a thousand workers are long."""
    return max(_PAUSE_S, _WORKER_S * n_workers)


async def _send(client: Client, history: History) -> None:
    """Send what is new of a fit until it has ended, in the client's event loop."""
    n_sent, is_running = 0, True
    try:
        if client not in _with_page:
            await _add_page(client)
        while is_running and is_connected(client):
            # A fit that has ended by now is sent whole.
            is_running = history.ended_s is None
            message = history.describe(n_sent)
            n_sent += len(message["rounds"]["round"])
            scheduler: Any = client.scheduler
            await scheduler.dml_fit(client=client.id, version=__version__, fit=message)
            if is_running:
                await asyncio.sleep(pause_after_s(len(message["workers"])))
    except REFUSALS as error:
        logger.info("the dashboard shows no fits: %r", error)


async def _add_page(client: Client) -> None:
    # Late, since fits without a cluster need no web server.
    from dask_dml._monitoring.dashboard import NAME, DashboardPlugin

    await import_on_scheduler(client, DashboardPlugin.__module__)
    await client.register_plugin(DashboardPlugin(), name=NAME)
    _with_page.add(client)
