"""Threads that answer calls keep to cores of their own only where that cannot do harm."""

from __future__ import annotations

import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from dask_dml.engine.transport.cores import stay_awake, take_share

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="others cannot choose cores")


@pytest.fixture
def everywhere(monkeypatch):
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        pytest.skip("needs two cores")
    monkeypatch.setattr("dask_dml.engine.transport.cores.n_cores", lambda: len(cores))
    return cores


def find_share(*shares, n_threads=1):
    """Return the cores of a thread that has answered some calls."""
    with ThreadPoolExecutor(1) as thread:
        for share in shares:
            thread.submit(take_share, *share, n_threads).result()
        return thread.submit(os.sched_getaffinity, 0).result()


def test_workers_have_no_core_in_common_and_other_threads_keep_all(everywhere):
    first, second = (find_share((number, 2)) for number in (0, 1))
    assert not first & second
    assert first | second == everywhere == os.sched_getaffinity(0)


def test_cores_are_not_shared_out_among_too_many_workers_or_threads(everywhere):
    assert find_share((0, 2), (0, len(everywhere) + 1)) == everywhere
    assert find_share((0, 2), n_threads=2) == everywhere


def test_cores_are_not_shared_out_under_a_quota(everywhere, monkeypatch):
    monkeypatch.setattr("dask_dml.engine.transport.cores.n_cores", lambda: len(everywhere) - 1)
    assert find_share((0, 2)) == everywhere


def test_staying_awake_ends_by_itself_and_leaves_the_message_unread(everywhere):
    own, other = socket.socketpair()
    with own, other, ThreadPoolExecutor(1) as thread:
        thread.submit(take_share, 0, 2, 1).result()
        thread.submit(stay_awake, own).result()
        other.sendall(b"call")
        thread.submit(stay_awake, own).result()
        assert own.recv(10) == b"call"
