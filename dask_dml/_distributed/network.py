"""The driver's end of the network on which a cluster's workers train asynchronously."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from concurrent.futures import CancelledError
from contextlib import contextmanager, nullcontext

from distributed.comm import get_address_host

from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.topologies.runner import ClusterNetwork, NetworkHandle
from dask_dml._transport.message import Message, decode_message, encode_message
from dask_dml._transport.nats_broker import open_broker
from dask_dml._utils.compat.distributed import (
    address_of,
    count_running_tasks,
    fetch_workers,
    get_ip,
)
from dask_dml.errors import ClusterError

_KEY_BYTES = 32


@contextmanager
def open_cluster_network(
    context: ClusterContext, transport: str, phase: int
) -> Iterator[NetworkHandle]:
    """Open a network in which each thread is one peer. ``phase`` must be unique within the run."""
    if not context.monitor.is_watching:
        raise ClusterError(
            "asynchronous training needs the fault monitor on the scheduler to keep track of "
            "its workers: use FaultPolicy(monitor=True)"
        )

    def call_rendezvous(message: Message, timeout_s: float) -> Message | None:
        request = encode_message(message)
        try:
            reply = context.monitor.call("dml_rendezvous", timeout_s, phase=phase, message=request)
        except (OSError, RuntimeError, CancelledError):
            return None  # If the scheduler is gone, the round raises a better error.
        return decode_message(reply)

    def is_any_task_running() -> bool:
        return any(map(count_running_tasks, fetch_workers(context.client).values()))

    scheduler_host = get_address_host(address_of(context.client))
    broker = open_broker(get_ip(scheduler_host)) if transport == "mq" else nullcontext("")
    with broker as url:
        network = ClusterNetwork(
            run=context.run_id,
            phase=phase,
            transport=transport,
            url=url,
            key=secrets.token_bytes(_KEY_BYTES),
            wait_for_workers_s=context.policy.wait_for_workers_s,
        )
        yield NetworkHandle(network, call_rendezvous, is_any_task_running)
