from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from dask_dml._transport.message import Message
from dask_dml._transport.tcp_udp import UDPTransport

HOST = "127.0.0.1"
KEY = b"key of the run"


@pytest.fixture
def ends():
    """Two processes of a run, one of another run, and the steps that the second one has heard."""
    heard = []

    def hear(message: Message) -> Message:
        heard.append(message.values["step"])
        return message

    wires = [UDPTransport(HOST, hear, key) for key in (KEY, KEY, b"another run")]
    yield *wires, heard
    for wire in wires:
        wire.close()


def test_datagrams_that_are_cut_forged_replayed_or_foreign_are_dropped_and_counted(ends):
    here, there, foreign, heard = ends
    sent = []
    transmit = here._socket.sendto
    for wire in (here, foreign):
        wire._socket = Mock(wraps=wire._socket, sendto=lambda *datagram: sent.append(datagram))
    for step in range(3):
        here.call(there.address, Message("tell", {"step": step}, {"x": np.ones(9)}), 0.0)
    foreign.call(there.address, Message("tell", {"step": 3}), 0.0)
    here.call(foreign.address, Message("tell", {"step": 4}), 0.0)
    (first, to), (second, _), (third, _), (of_another_run, _), (to_another, _) = sent
    forged = second[:-1] + bytes([second[-1] ^ 1])
    for datagram in (first, third, first, forged, second[:-8], b"cut", of_another_run, to_another):
        transmit(datagram, to)
    transmit(second, to)  # late, but new
    here.call(there.address, Message("tell", {"step": 5}), 30.0)
    assert heard == [0, 2, 1, 5]
    assert there.dropped == {"replayed": 1, "damaged, or of another run": 5}


def test_a_datagram_has_the_arrays_of_when_it_was_sent():
    found = []

    def receive(message: Message) -> Message:
        found.extend(message.arrays.values())
        return message

    here, there = (UDPTransport(HOST, receive, KEY) for _ in range(2))
    x = np.ones(9)
    here.call(there.address, Message("tell", {}, {"x": x}), 0.0)
    x[:] = 2.0
    assert here.call(there.address, Message("ask"), 30.0) is not None
    np.testing.assert_array_equal(found, [np.ones(9)])
    here.close()
    there.close()
