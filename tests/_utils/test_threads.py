"""Helper threads share the work of the thread that calls them."""

import threading
from contextlib import closing

import pytest

from dask_dml._utils.threads import HelperThreads


def test_each_number_is_done_once_and_an_error_of_a_helper_is_raised(monkeypatch):
    monkeypatch.setattr("dask_dml._utils.threads.n_cores", lambda: 2)
    done = []
    both_work = threading.Barrier(2, timeout=60)
    own = threading.get_ident()

    def fail_in_helper(_):
        both_work.wait()
        if threading.get_ident() != own:
            raise MemoryError

    with closing(HelperThreads()) as helpers:
        helpers.run(done.append, range(1_000))
        assert sorted(done) == list(range(1_000))
        with pytest.raises(MemoryError):
            helpers.run(fail_in_helper, range(2))
