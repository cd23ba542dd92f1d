"""A signal that ends a wait must not block the event loop that completes the future."""

import itertools
import sys
import threading
from concurrent.futures import Future

from dask_dml._compat.stdlib import wait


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
