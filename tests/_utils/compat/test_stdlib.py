"""Waits that a signal ends, and warnings in several threads."""

import itertools
import pickle
import sys
import threading
import warnings
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from dask_dml._utils.compat.stdlib import (
    filtering_warnings,
    ordering_catchers,
    redirect_warnings,
    wait,
)


def wait_until_interrupted(future, n_steps):
    """Raise where Python runs signal handlers; return False if the wait has ended before."""
    steps = itertools.count()

    def interrupt(frame, event, argument):
        if event in ("call", "c_return") and next(steps) == n_steps:
            raise KeyboardInterrupt

    try:
        sys.setprofile(interrupt)
        wait([future], timeout=0.001)
    except (KeyboardInterrupt, RuntimeError):  # The latter comes from a lock that is not held.
        return True
    finally:
        sys.setprofile(None)
    return False


def test_a_future_can_be_completed_wherever_its_wait_was_interrupted():
    for n_steps in itertools.count():
        future = Future()
        if not wait_until_interrupted(future, n_steps):
            break
        loop = threading.Thread(target=future.set_result, args=[None], daemon=True)
        loop.start()
        loop.join(5)
        assert not loop.is_alive(), n_steps
    assert n_steps > 10


def get_state():
    return [*warnings.filters], warnings.showwarning, warnings.catch_warnings


def test_a_filter_holds_only_in_its_thread_and_its_block():
    before = get_state()
    with filtering_warnings("ignore", "un"), ThreadPoolExecutor(1) as pool:
        warnings.warn("unimportant", stacklevel=1)
        with pytest.raises(UserWarning):
            warnings.warn("important", stacklevel=1)
        assert isinstance(pool.submit(warnings.warn, "unimportant").exception(), UserWarning)
        pickle.dumps(warnings.filters[0])
    assert get_state() == before


@pytest.mark.parametrize(
    "make",
    [
        lambda: warnings.catch_warnings(record=True, action="ignore"),
        lambda: filtering_warnings("ignore"),
        lambda: redirect_warnings(print),
    ],
)
def test_blocks_that_end_out_of_order_leave_nothing_behind(make):
    before = get_state()
    with ordering_catchers, ThreadPoolExecutor(1) as pool:
        second = make()
        with make():
            pool.submit(second.__enter__).result()
        pool.submit(second.__exit__, None, None, None).result()
    assert get_state() == before
