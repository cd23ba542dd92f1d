"""What all wires promise, on real sockets and with a real broker."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing

import numpy as np
import psutil
import pytest
from distributed.security import Security
from support.clusters import wait_until
from support.requirements import skip_unless_in_ci
from support.wires import MemoryNetwork

from dask_dml._transport.factory import open_transport
from dask_dml._transport.message import Message, encode_message
from dask_dml._transport.nats_broker import LocalBroker
from dask_dml.errors import IncompatibleError, MessageError, TransportError

HOST = "127.0.0.1"
KEY = b"key of the run"


def echo(message: Message) -> Message:
    return Message("answer", message.values, message.arrays)


@pytest.fixture(scope="module")
def broker() -> Iterator[LocalBroker]:
    try:
        broker = LocalBroker(HOST)
    except TransportError as error:
        skip_unless_in_ci(str(error))
    broker.start()
    yield broker
    broker.stop()


@pytest.fixture(params=["memory", "tcp", "tls", "udp", "mq"])
def open_end(request):
    """Opens a process's end of each wire, and closes all."""
    name = request.param
    options = {"key": KEY}
    network = MemoryNetwork()
    wires = []
    if name == "mq":
        options["url"] = request.getfixturevalue("broker").url
    elif name == "tls":
        name = "tcp"
        options = {"security": Security.temporary()}

    def open_end(handler=echo):
        end = (
            network.open(handler)
            if name == "memory"
            else open_transport(name, HOST, handler, **options)
        )
        wires.append(end)
        return end

    yield open_end
    for wire in wires:
        wire.close()


@pytest.mark.slow(quick_cases=1)
def test_a_call_brings_values_and_arrays_there_and_back(open_end):
    here = open_end()
    there = open_end()
    values = {"step": 3, "rate": 0.1, "name": "é", "of": {"a": (1, 2)}, "none": None}
    arrays = {
        "transposed": np.arange(6.0).reshape(2, 3).T,
        "empty": np.zeros((0, 3), np.float32),
        "scalar": np.array(7),
        "flags": np.array([True, False, True]),
        "long": np.random.default_rng(0).random(400_000),  # longer than a broker's messages
    }
    answer = here.call(there.address, Message("ask", values, arrays), 30.0)
    assert answer.kind == "answer"
    assert answer.values == values
    for name, array in arrays.items():
        np.testing.assert_array_equal(answer.arrays[name], array, strict=True)
    answer.arrays["long"] += 1.0  # the receiver may write


@pytest.mark.slow(quick_cases=4)
def test_calls_of_several_threads_get_their_own_answers(open_end):
    here = open_end()
    there = open_end()
    found = {}

    def call(number: int) -> None:
        for step in range(20):
            answer = here.call(there.address, Message("ask", {"of": (number, step)}), 30.0)
            found[number, step] = answer.values["of"]

    threads = [threading.Thread(target=call, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == {(number, step): (number, step) for number in range(4) for step in range(20)}


@pytest.mark.slow(quick_cases=4)
def test_a_call_that_is_not_answered_in_time_gives_none(open_end):
    is_over = threading.Event()
    here = open_end()
    hanging = open_end(lambda m: echo(m) if is_over.wait(30) else m)
    gone = open_end()
    gone.close()
    start_s = time.monotonic()
    assert here.call(hanging.address, Message("ask"), 0.2) is None
    assert here.call(gone.address, Message("ask"), 0.2) is None
    assert time.monotonic() - start_s < 5.0
    is_over.set()
    assert here.call(hanging.address, Message("ask"), 30.0).kind == "answer"


@pytest.mark.slow(quick_cases=4)
def test_a_handler_that_fails_is_asked_again(open_end):
    def fail_once(message: Message) -> Message:
        if message.values["is_bad"]:
            raise ArithmeticError("planted")
        return message

    here, there = open_end(), open_end(fail_once)
    assert here.call(there.address, Message("ask", {"is_bad": True}), 0.5) is None
    assert here.call(there.address, Message("ask", {"is_bad": False}), 30.0).kind == "ask"


def test_mq_goes_on_when_the_broker_was_killed_and_started_again(broker):
    here, there = (open_transport("mq", HOST, echo, url=broker.url) for _ in range(2))
    try:
        assert here.call(there.address, Message("ask"), 30.0) is not None
        broker.stop()
        assert here.call(there.address, Message("ask"), 0.2) is None
        broker.start()
        deadline_s = time.monotonic() + 30.0
        while here.call(there.address, Message("ask"), 5.0) is None:
            assert time.monotonic() < deadline_s
    finally:
        here.close()
        there.close()


def test_mq_closes_although_the_broker_never_takes_its_last_messages(broker, monkeypatch):
    before = set(threading.enumerate())
    wire = open_transport("mq", HOST, echo, url=broker.url)
    client = wire._connection._client
    close = client.close

    async def close_and_hang():
        await asyncio.shield(close())
        await asyncio.Event().wait()

    monkeypatch.setattr(client, "close", close_and_hang)
    monkeypatch.setattr("dask_dml._transport.nats._LOST_S", 0.2)
    wire.close()
    assert set(threading.enumerate()) <= before


@pytest.mark.slow
@pytest.mark.usefixtures("broker")
def test_a_broker_whose_supervisor_is_frozen_is_killed(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("dask_dml._transport.nats_broker._STOP_TIMEOUT_S", 2.0)
    frozen = LocalBroker(HOST)
    frozen.start()
    psutil.Process(frozen._process.pid).suspend()
    frozen.stop()

    def is_refused():
        with socket.socket() as connection:
            return connection.connect_ex(frozen._address) != 0

    wait_until(is_refused, "the broker has ended")


def test_ports_brokers_and_settings_that_do_not_work_are_named(monkeypatch):
    for name in ("tcp", "udp"):
        with pytest.raises(TransportError, match=r"port.*192\.0\.2\.1"):
            open_transport(name, "192.0.2.1", echo, key=KEY)
    monkeypatch.setattr("dask_dml._transport.nats.CONNECT_S", 0.5)
    with socket.create_server((HOST, 0)) as silent:
        url = f"nats://secret@{HOST}:{silent.getsockname()[1]}"
        with pytest.raises(TransportError, match="Check that it runs") as error:
            open_transport("mq", HOST, echo, url=url)
    assert "secret" not in str(error.value)
    for name in ("udp", "mq"):
        with pytest.raises(IncompatibleError, match="TLS"):
            open_transport(name, HOST, echo, security=Security.temporary(), url="nats://broker")


def test_bytes_that_are_no_message_end_the_connection_and_are_counted():
    wire = open_transport("tcp", HOST, echo)
    frame = encode_message(Message("ask", {}, {"x": np.ones(3)}))
    try:
        for bad in (b"GET / HTTP/1.1\r\n\r\n", frame[:20] + b"\xff" * (len(frame) - 20)):
            with socket.create_connection((HOST, int(wire.address.split("|")[1]))) as connection:
                connection.sendall(bad)
                connection.settimeout(30)
                assert connection.recv(1) == b""
        assert wire.dropped == {"damaged": 2}
        with pytest.raises(MessageError, match="'names'"):
            wire.call(wire.address, Message("ask", {}, {"names": np.array(["a"])}), 1.0)
    finally:
        wire.close()


@pytest.mark.slow
def test_peers_reach_each_other_while_strangers_hold_connections_open():
    with ExitStack() as stack:
        here, there = (
            stack.enter_context(closing(open_transport("tcp", HOST, echo, key=KEY)))
            for _ in range(2)
        )
        place = HOST, int(there.address.split("|")[1])
        held = [stack.enter_context(socket.create_connection(place, 30)) for _ in range(200)]
        assert held[0].recv(1) == b""  # the first ones are sent away
        assert here.call(there.address, Message("ask"), 30.0).kind == "answer"


@pytest.mark.parametrize("name", ["tcp", "udp", "mq"])
def test_a_process_with_another_key_is_rejected(name, request):
    url = request.getfixturevalue("broker").url if name == "mq" else ""
    heard = []
    with ExitStack() as stack:
        member, stranger = (
            stack.enter_context(closing(open_transport(name, HOST, heard.append, key=key, url=url)))
            for key in (KEY, b"guessed")
        )
        assert stranger.call(member.address, Message("next"), 0.5) is None
        assert member.call(stranger.address, Message("next"), 0.5) is None
        assert sum(member.dropped.values()) == 1
    assert heard == []


def test_a_message_that_a_stranger_replays_is_rejected():
    sent = []
    heard = []

    class Tapped(socket.socket):
        def sendall(self, data, *flags):
            sent.append(bytes(data))
            super().sendall(data, *flags)

    def hear(message: Message) -> Message:
        heard.append(message.kind)
        return message

    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        here, there = (
            stack.enter_context(closing(open_transport("tcp", HOST, hear, key=KEY)))
            for _ in range(2)
        )
        patch.setattr(socket, "socket", Tapped)
        assert here.call(there.address, Message("once"), 30.0) is not None
        place = HOST, int(there.address.split("|")[1])
        with socket.create_connection(place, 30) as stranger:
            stranger.sendall(sent[0])
            assert stranger.recv(1) == b""
    assert heard == ["once"]


@pytest.mark.slow
def test_a_frozen_broker_is_named_and_can_be_ended(broker):
    own = LocalBroker(HOST)
    own.start()
    children = psutil.Process(own._process.pid).children(recursive=True)
    (server,) = (each for each in children if "nats" in each.name())
    wire = open_transport("mq", HOST, echo, key=KEY, url=own.url)
    try:
        server.suspend()
        deadline_s = time.monotonic() + 30.0
        while not wire.get_connection_error(wire.address):
            wire.call(wire.address, Message("ask"), 0.2)
            assert time.monotonic() < deadline_s
        assert "broker at nats://" in wire.get_connection_error(wire.address)
    finally:
        own.stop()
        wire.close()
    assert not server.is_running()
