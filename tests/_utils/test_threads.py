"""Threads that answer calls keep to cores of their own only where that cannot do harm."""

from __future__ import annotations

import os
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from dask_dml._utils.threads import HelperThreads, pin_to_cores, spin_wait

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="others cannot choose cores")


@pytest.fixture
def everywhere(monkeypatch):
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        pytest.skip("needs two cores")
    monkeypatch.setattr("dask_dml._utils.threads.n_cores", lambda: len(cores))
    return cores


def find_share(*shares):
    """Return the cores of a thread that has answered some calls."""
    with ThreadPoolExecutor(1) as thread:
        for share in shares:
            thread.submit(pin_to_cores, *share).result()
        return thread.submit(os.sched_getaffinity, 0).result()


def test_workers_have_no_core_in_common_and_other_threads_keep_all(everywhere):
    first, second = (find_share((number, 2)) for number in (0, 1))
    assert not first & second
    assert first | second == everywhere == os.sched_getaffinity(0)


def test_cores_are_not_shared_out_among_too_many_workers(everywhere):
    assert find_share((0, 2), (0, len(everywhere) + 1)) == everywhere


def test_cores_are_not_shared_out_under_a_quota(everywhere, monkeypatch):
    monkeypatch.setattr("dask_dml._utils.threads.n_cores", lambda: len(everywhere) - 1)
    assert find_share((0, 2)) == everywhere


def test_staying_awake_ends_by_itself_and_leaves_the_message_unread(everywhere):
    own, other = socket.socketpair()
    with own, other, ThreadPoolExecutor(1) as thread:
        thread.submit(pin_to_cores, 0, 2).result()
        thread.submit(spin_wait, own).result()
        other.sendall(b"call")
        thread.submit(spin_wait, own).result()
        assert own.recv(10) == b"call"


def test_helpers_leave_a_core_to_the_thread_that_they_help(everywhere, monkeypatch):
    both_work, found = threading.Barrier(2, timeout=60), {}

    def note_cores(_):
        both_work.wait()
        found[threading.get_ident()] = os.sched_getaffinity(0)

    monkeypatch.setattr("dask_dml._utils.threads.n_cores", lambda: 2)
    with closing(HelperThreads()) as helpers:
        helpers.run(note_cores, range(2))  # starts a helper
        found.clear()
        helpers.run(note_cores, range(2))
    assert found.pop(threading.get_ident()) == everywhere
    assert [len(cores) for cores in found.values()] == [len(everywhere) - 1]


def test_each_number_is_done_once_and_an_error_of_a_helper_is_raised(everywhere):
    done, both_work, own = [], threading.Barrier(2, timeout=60), threading.get_ident()

    def fail_in_helper(_):
        both_work.wait()
        if threading.get_ident() != own:
            raise MemoryError

    with closing(HelperThreads()) as helpers:
        helpers.run(done.append, range(1_000))
        assert sorted(done) == list(range(1_000))
        with pytest.raises(MemoryError):
            helpers.run(fail_in_helper, range(2))
