"""A pytest plugin that keeps `make test` short.

`make test` runs the tests that are not marked `slow`. This plugin fails a long test that has no
mark, orders the files, and spares the garbage collector needless work.
"""

from __future__ import annotations

import gc
import time
from collections import Counter

import pytest

# An unmarked test should take about a second. Wall time would depend on how busy the machine is.
MAX_CPU_S = 15.0
# Python 3.11 collects garbage after every 700 new objects. Imports make millions.
OBJECTS_PER_COLLECTION = 50_000


def pytest_configure():
    gc.set_threshold(OBJECTS_PER_COLLECTION)


def pytest_collection_finish():
    gc.freeze()  # Modules and cases stay, and would add a second to each full collection.


def pytest_sessionfinish():
    gc.freeze()  # Both pytest and Python would spend seconds on collections before they exit.


@pytest.hookimpl(trylast=True)  # after `-m` has selected
def pytest_collection_modifyitems(items):
    """Start long files early, so that the processes end together.

    Tests on clusters come last: their threads would slow down the others.
    """
    n_cases = Counter(case.path for case in items)
    long_files = {case.path for case in items if case.get_closest_marker("timeout")}

    def rank(case):
        path = case.path
        return "on_clusters" in path.parts, path not in long_files, -n_cases[path]

    items.sort(key=rank)


START_CPU_S = pytest.StashKey[float]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[START_CPU_S] = time.process_time()  # a test's fixtures count too


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    result = yield
    cpu_s = time.process_time() - item.stash[START_CPU_S]
    if cpu_s > MAX_CPU_S and not item.get_closest_marker("slow"):
        pytest.fail(
            f"this test took {cpu_s:.0f} s of CPU, and the limit is {MAX_CPU_S:.0f} s: make it "
            "faster, or mark it with @pytest.mark.slow",
            pytrace=False,
        )
    return result
