"""The sites of a study as threads of this process, and a broker that a test can corrupt."""

from __future__ import annotations

import io
import json
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from nacl.public import PrivateKey

from dask_dml._call.runtime.study import running_at
from dask_dml._data.zarr.dataset import open_party_dataset
from dask_dml._tools.study.exit import Exit
from dask_dml._tools.study.link import Link
from dask_dml._tools.study.policy import PERMISSIONS, Policy
from dask_dml._tools.study.site import Site
from dask_dml._transport.nats_broker import LocalBroker
from dask_dml.errors import TransportError
from support.clinics import SITES
from support.requirements import skip_unless_in_ci

TIMEOUT_S = 120.0
ALL_BUT_RESAMPLING = tuple(set(PERMISSIONS) - {"resampling"})


def make_links(parties=SITES, keys=None, timeout_s=TIMEOUT_S) -> dict[str, Link]:
    keys = keys or {party: PrivateKey.generate() for party in parties}
    public = {party: key.public_key for party, key in keys.items()}
    return {party: Link(party, key, public, timeout_s) for party, key in keys.items()}


@contextmanager
def open_broker(links, forward=lambda subject, packet: [packet]):
    """Yield a function that publishes. In place of a packet, those of ``forward`` arrive."""
    recipients = {subject: link for link in links.values() for subject in link.subjects}
    packets = queue.SimpleQueue()

    def deliver():
        for subject, packet in iter(packets.get, None):
            for each in forward(subject, packet) if subject in recipients else ():
                recipients[subject].receive(subject, each)

    thread = threading.Thread(target=deliver)
    thread.start()
    try:
        yield lambda subject, packet: packets.put((subject, packet))
    finally:
        packets.put(None)
        thread.join()


def run_links(function, links, **options) -> dict[str, Any]:
    """Call a function of each link once all have met, and return its result or its exception."""

    def run(link):
        try:
            link.meet(publish)
            return function(link)
        except Exception as error:  # noqa: BLE001
            return error
        finally:
            link.leave(patience_s=1.0)

    with open_broker(links, **options) as publish, ThreadPoolExecutor(len(links)) as pool:
        return dict(zip(links, pool.map(run, links.values()), strict=True))


@dataclass
class Study:
    """Each party's result or exception, its log, and the decrypted messages of each exchange."""

    results: dict[str, Any] = field(default_factory=dict)
    logs: dict[str, list[dict]] = field(default_factory=dict)
    received: list[dict[str, bytes]] = field(default_factory=list)  # by the first party

    def list_results(self) -> list[Any]:
        for result in self.results.values():
            if isinstance(result, Exception):
                raise result
        return list(self.results.values())

    def list_errors(self) -> list[str]:
        assert all(isinstance(result, Exception) for result in self.results.values()), self.results
        return list(map(str, self.results.values()))


def run_study(main, folder, *, allow=ALL_BUT_RESAMPLING, parties=SITES, policies=None, alter=None):
    """Run ``main(ds)`` on the stores of `open_clinics`.

    The last party sends ``alter(message)`` in place of each message.
    """
    study = Study()

    def run(link):
        exchange = link.exchange

        def watched_exchange(message, max_bytes):
            is_altered = alter and link.party == parties[-1] and isinstance(message, bytes)
            messages = exchange(alter(message) if is_altered else message, max_bytes)
            if link.party == parties[0]:
                study.received.append(messages)
            return messages

        link.exchange = watched_exchange
        log = io.StringIO()
        site_exit = Exit(link, (policies or {}).get(link.party, Policy(frozenset(allow))), log)
        try:
            site_exit.agree({})
            site = Site(site_exit, open_party_dataset(link.party, folder / link.party, None))
            with running_at(site):
                return main(site.join())
        finally:
            study.logs[link.party] = list(map(json.loads, log.getvalue().splitlines()))

    study.results = run_links(run, make_links(parties))
    return study


def make_broker() -> LocalBroker:
    """Return a real broker, or skip the test if its program is missing."""
    try:
        return LocalBroker("127.0.0.1")
    except TransportError as error:
        skip_unless_in_ci(str(error))
