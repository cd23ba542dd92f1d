"""The scope in which a computation uses a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from dask_dml._compat.distributed import (
    address_of,
    fetch_workers,
    run_without_waiting,
)
from dask_dml._supervision.claim import submit_keepalive
from dask_dml._supervision.client import (
    cluster_client,
    make_interrupt_guard,
)
from dask_dml._supervision.shortage import WORKER_WAIT_S, detect_shortage, wait_for_workers


@contextmanager
def using_cluster(client: Any = None, limit_s: float = WORKER_WAIT_S) -> Iterator[Any | None]:
    """Wait until a cluster has workers, and mark it as busy inside this context.

    Yields ``client``, which defaults to the current one, or None if Dask computes in this process.
    Raises NoWorkersError if no worker could accept a task within ``limit_s`` seconds.
    """
    client = client or cluster_client()
    if client is None:
        yield None
        return
    keepalive = submit_keepalive(client)
    try:
        address = address_of(client)
        wait_for_workers(client, lambda: detect_shortage(fetch_workers(client), address), limit_s)
        run_without_waiting(client, make_interrupt_guard())
        yield client
    finally:
        keepalive.release()
