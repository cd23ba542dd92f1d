"""Messages arrive intact or not at all, whatever the broker, a stranger or a member sends."""

import queue
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from nacl.public import PrivateKey
from support.clinics import SITES
from support.clusters import wait_until
from support.study import make_links, run_links

from dask_dml._tools.study.link import _FRAGMENT_BYTES, _HEADER, Link
from dask_dml.errors import StudyError

SIZES = [0, 10, _FRAGMENT_BYTES, 2 * _FRAGMENT_BYTES + 1]
EXPECTED = [{party: party[0].encode() * size for party in SITES} for size in SIZES]


def talk(link):
    return [link.exchange(messages[link.party], max(SIZES)) for messages in EXPECTED]


def test_a_broker_that_loses_alters_replays_and_invents_packets_changes_nothing():
    keys = {party: PrivateKey.generate() for party in SITES}
    seen = []
    run_links(talk, make_links(keys=keys), forward=lambda _, each: seen.append(each) or [each])
    assert not any(b"nnnnnnnnnn" in packet for packet in seen)
    rng = random.Random(0)

    def forward(subject, packet):
        altered = bytearray(packet)
        altered[rng.randrange(len(packet))] ^= 1
        forged = [bytes(altered), packet[:-1], rng.randbytes(50), b"", *rng.sample(seen, 5)]
        seen.append(packet)
        return forged if rng.random() < 0.05 else [*forged, packet, packet]

    links = make_links(keys=keys)
    assert run_links(talk, links, forward=forward) == dict.fromkeys(SITES, EXPECTED)
    assert all(link.n_dropped for link in links.values())


def test_a_stranger_cannot_take_a_members_place():
    keys = {party: PrivateKey.generate() for party in SITES}
    links = make_links(keys=keys, timeout_s=0.5)
    public = {party: key.public_key for party, key in keys.items()}
    stranger = Link("west", PrivateKey.generate(), public, timeout_s=0.5)
    stranger._key = bytes(public["west"])  # It sends on the member's subjects.
    results = run_links(talk, links | {"west": stranger})
    for party in ("north", "south"):
        assert "'west' has" in str(results[party])
        assert links[party].n_dropped
        assert not links[party].n_exchanges


def test_a_stolen_key_lets_nobody_pose_as_another_site_to_its_owner():
    keys = {party: PrivateKey.generate() for party in ("north", "west")}
    links = make_links(keys=keys, timeout_s=0.5)
    # The thief has the box of greetings, which north's key opens, but not the key of west.
    links["west"]._private_key = keys["north"]
    results = run_links(lambda link: link.exchange(b"secret", 6), links)
    assert all(isinstance(result, StudyError) for result in results.values())
    assert links["north"].n_dropped


@contextmanager
def open_hub():
    """Yield a function that starts a link in a thread, and a list of those that get packets."""
    online = []
    packets = queue.SimpleQueue()

    def deliver():
        for packet in iter(packets.get, None):
            for link in online:
                link.receive(*packet)

    def run(link, twin_s):
        link.meet(lambda *packet: link in online and packets.put(packet), twin_s)
        return talk(link)

    def start(link, twin_s=0.0):
        online.append(link)
        return pool.submit(run, link, twin_s)

    with ThreadPoolExecutor(6) as pool:
        pool.submit(deliver)
        try:
            yield start, online
        finally:
            packets.put(None)


@pytest.mark.parametrize("third_comes_first", [False, True])
def test_a_site_may_restart_before_the_study_begins(third_comes_first):
    keys = {party: PrivateKey.generate() for party in SITES}
    north, south, west = make_links(keys=keys).values()
    lost = make_links(keys=keys, timeout_s=0.5)["south"]
    with open_hub() as (start, online):
        runs = [start(north)]
        start(lost).exception()
        online.remove(lost)
        if third_comes_first:
            runs.append(start(west))
            wait_until(lambda: north.n_exchanges, "north has sent its first message")
        runs += [start(link) for link in (south, west) if link not in online]
        assert [run.result() for run in runs] == [EXPECTED] * 3


def test_a_site_that_is_started_twice_is_told_so_and_disturbs_nobody():
    keys = {party: PrivateKey.generate() for party in SITES}
    north, south, west = make_links(keys=keys).values()
    with open_hub() as (start, _):
        runs = [start(north), start(south)]
        wait_until(lambda: north._thread and south._thread, "both have started")
        with pytest.raises(StudyError, match="'south' is running already"):
            start(make_links(keys=keys)["south"], twin_s=60.0).result()
        runs.append(start(west))
        assert [run.result() for run in runs] == [EXPECTED] * 3


def test_a_site_that_dies_is_named():
    def talk_or_die(link):
        link.exchange(b"", 0)
        if link.party != "west":
            return talk(link)
        link._publish = lambda subject, packet: None
        return None

    results = run_links(talk_or_die, make_links(timeout_s=2.0))
    assert any("'west' has been silent for 2 s" in str(error) for error in results.values())
    assert all("'west' has" in str(results[party]) for party in ("north", "south"))


def test_each_run_has_new_keys_for_its_masks():
    keys = {party: PrivateKey.generate() for party in SITES}

    def get_mask_keys(link):
        link.exchange(b"", 0)  # A site that leaves before any exchange counts as failed.
        return link.mask_keys

    runs = [run_links(get_mask_keys, make_links(keys=keys)) for _ in range(2)]
    uses = Counter(key for run in runs for own in run.values() for key in own.values())
    assert list(uses.values()) == [2] * 6


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_packets", [300, 10_000])
def test_fuzzed_packets_of_a_member_are_ignored_or_name_it(n_packets):
    links = make_links(["north", "west"])
    run_links(lambda link: link.exchange(b"", 0), links)
    north, west = links.values()
    (peer,) = west._peers.values()
    west._publish = north.receive
    rng = random.Random(0)
    numbers = [0, 1, 2, 3, _FRAGMENT_BYTES, 2**32, 2**64 - 1]
    failures = Counter()
    for serial in range(100, 100 + n_packets):
        fields = [rng.randrange(4), rng.randrange(4), *rng.choices(numbers, k=2)]
        plain = _HEADER.pack(serial, *fields) + bytes(rng.choice(numbers[:5]))
        west._send_sealed(peer, plain[: rng.randrange(40)] if rng.random() < 0.1 else plain)
        if north._failure is not None:
            assert isinstance(north._failure, StudyError)
            failures[str(north._failure)] += 1
            north._failure = None
    assert len(failures) >= 4
    assert all("party 'west' sent a malformed message" in text for text in failures)
    (sender,) = north._peers.values()
    assert sum(len(each.content) for each in sender.session.messages.values()) <= _FRAGMENT_BYTES
