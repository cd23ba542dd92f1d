"""Large answers of workers on this machine come through shared memory, or else by socket."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import psutil
import pytest

from dask_dml._asynchronous.transport.message import decode, encode
from dask_dml._distributed.rpc import RPCResult
from dask_dml._distributed.shared_memory import Mailbox, MailboxWriter

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not hasattr(os, "memfd_create"),
    reason="others always use the socket",
)


def send(mailbox, value, address=None, size=100_001, sender=None):
    """Return the arrays that the client gets, and the bytes that went by socket."""
    lent = mailbox.lend()
    arrays = [np.full(size, value, np.uint8), np.full(size, value, np.float64)]
    frame = encode(
        (sender or MailboxWriter()).deliver(address or lent, RPCResult(arrays, [], []).to_message())
    )
    received = decode(frame)
    found = RPCResult.from_message(mailbox.take(received) if lent else received).nodes
    assert all(map(np.array_equal, found, arrays))
    assert all(each.flags.aligned and each.flags.writeable for each in found)
    return found, len(frame)


def test_an_answer_is_not_overwritten_while_a_part_of_it_is_in_use():
    mailbox = Mailbox()
    first, nbytes = send(mailbox, 1)
    assert nbytes < 1_000
    part = first[1][5:]
    del first
    assert send(mailbox, 2)[1] > 900_000
    assert (part == 1).all()
    del part
    assert send(mailbox, 3, size=10)[1] < 1_000
    assert send(mailbox, 4)[1] < 1_000


def test_a_worker_answers_into_the_mailbox_that_the_call_names():
    one, other, sender = Mailbox(), Mailbox(), MailboxWriter()
    for value, mailbox in enumerate([one, one, other, one]):
        assert send(mailbox, value, sender=sender)[1] < 1_000


def test_a_mailbox_is_not_lent_again_while_a_late_answer_may_come():
    mailbox = Mailbox()
    assert mailbox.lend()
    assert not mailbox.lend()


def test_a_worker_in_another_container_writes_to_no_other_file(tmp_path):
    other = tmp_path / "other"
    other.write_bytes(b"kept")
    for path in (other, tmp_path / "missing"):
        assert send(Mailbox(), 1, f"{path}|dml-0123")[1] > 900_000
    assert other.read_bytes() == b"kept"


def test_answers_come_by_socket_where_shared_memory_is_refused(monkeypatch):
    def refuse(name):
        raise PermissionError(name)

    monkeypatch.setattr(os, "memfd_create", refuse)
    assert send(Mailbox(), 1)[1] > 900_000


def test_a_mailbox_leaves_no_file_open():
    before = psutil.Process().num_fds()
    send(Mailbox(), 1)
    assert psutil.Process().num_fds() <= before


def test_a_worker_lets_go_of_a_mailbox_when_the_connection_ends():
    mailbox, sender = Mailbox(), MailboxWriter()
    send(mailbox, 1)
    before = psutil.Process().num_fds()
    with ThreadPoolExecutor(1) as connection:
        assert connection.submit(lambda: send(mailbox, 2, sender=sender)[1]).result() < 1_000
    assert psutil.Process().num_fds() <= before
