"""Measures whether this process can reach a cluster's workers, and how quickly.

An address says nothing about this. Behind an SSH tunnel, the workers of a remote `LocalCluster`
have loopback addresses, and a private address may belong to the next rack or to another continent.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple
from weakref import WeakKeyDictionary

from distributed import Client
from distributed.comm import get_address_host_port

from dask_dml._utils.compat.distributed import (
    call_handler,
    call_scheduler,
    connection_pool,
    fetch_workers,
    in_loop,
    runs_its_workers,
)
from dask_dml._utils.party_names import party_worker_addresses

# A link with a longer round trip is slow. Within a data center, a round trip takes under 2 ms.
_NEAR_S = 0.005
# A port that does not accept a connection within this time is closed.
_CONNECT_S = 0.5
# A worker that accepted the connection gets this long to identify itself, since it may be busy.
_IDENTIFY_S = 10.0
# The numbers of workers that are tried, and of connections to each.
_N_WORKERS = 3
_N_CONNECTIONS = 3
# A measurement is reused for this many seconds, because a laptop may move to another network.
_VALID_S = 300.0


class ClientLink(NamedTuple):
    """The network path from this process to the workers."""

    round_trip_s: float  # infinite if the workers cannot be reached

    @property
    def is_near(self) -> bool:
        """Whether the workers can be reached quickly enough for a message in every round."""
        return self.round_trip_s <= _NEAR_S

    @property
    def is_open(self) -> bool:
        """Whether the workers can be reached at all, other than through the scheduler."""
        return self.round_trip_s < math.inf

    def __str__(self) -> str:
        if not self.is_open:
            return "the client cannot connect to the workers, only to the scheduler"
        return f"a round trip from the client to the workers takes {1e3 * self.round_trip_s:.1f} ms"


# Each client's link to each party, and the time at which it was measured.
_links: WeakKeyDictionary[Client, dict[str, tuple[ClientLink, float]]] = WeakKeyDictionary()


def measure_link(client: Client, party: str = "") -> ClientLink:
    """Return the link to all workers, or to a party's. It counts as closed if there are none."""
    if runs_its_workers(client):
        return ClientLink(round_trip_s=0.0)
    links = _links.setdefault(client, {})
    if party in links:
        link, measured_s = links[party]
        if time.monotonic() - measured_s <= _VALID_S:
            return link
    identities = fetch_workers(client)
    workers = party_worker_addresses(party, identities) if party else list(identities)
    if not workers:
        return ClientLink(round_trip_s=math.inf)
    link = ClientLink(_time_round_trip(client, workers[:_N_WORKERS]))
    links[party] = (link, time.monotonic())
    return link


def _time_round_trip(client: Client, workers: Sequence[str]) -> float:
    """Return the shortest round trip to the workers, or infinity if none of them is reachable."""
    with ThreadPoolExecutor(len(workers)) as pool:
        times_s = dict(zip(workers, pool.map(_time_connection, workers), strict=True))
    reached = [worker for worker in workers if times_s[worker] < math.inf]
    if not reached:
        return math.inf
    is_confirmed = in_loop(client, _identify(client, reached)).result()
    return min(times_s.values()) if is_confirmed else math.inf


def _time_connection(worker: str) -> float:
    """Time the TCP handshake, which the operating system completes even if the worker is busy.

    Returns the best of a few tries, or infinity if the worker cannot be reached.
    """
    if worker.startswith("inproc://"):
        return 0.0
    times_s = []
    for _ in range(_N_CONNECTIONS):
        started_s = time.perf_counter()
        try:
            with socket.create_connection(get_address_host_port(worker), _CONNECT_S):
                times_s.append(time.perf_counter() - started_s)
        except OSError:
            break
        if times_s[-1] <= _NEAR_S:
            break
    return min(times_s, default=math.inf)


async def _identify(client: Client, workers: Sequence[str]) -> bool:
    """Whether any of the addresses leads to the cluster's worker, and not to another program.

    It does if we get the same identity from it directly as through the scheduler.
    """

    async def is_cluster_worker(worker: str) -> bool:
        direct = await call_handler(connection_pool(client), worker, "identity", _IDENTIFY_S)
        if not isinstance(direct, dict):
            return False
        relayed = await call_scheduler(client, "proxy", msg={"op": "identity"}, worker=worker)
        return bool(direct.get("id") == relayed["id"])

    checks = [asyncio.ensure_future(is_cluster_worker(worker)) for worker in workers]
    try:
        for check in asyncio.as_completed(checks, timeout=2 * _IDENTIFY_S):
            if await check:
                return True
    except OSError:  # the worker has just left, or the time is up
        return False
    finally:
        for check in checks:
            check.cancel()
    return False
