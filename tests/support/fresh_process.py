"""A pytest plugin that runs the body of each test marked `fresh_process` in a process of its own.

That is for tests that measure memory, which the threads and caches of earlier tests would change.
The process comes from the fork server of the tests' workers, and gets copies of the arguments.
What fixtures have patched does not reach it.
"""

from __future__ import annotations

import inspect
import warnings
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import cloudpickle
import pytest
from distributed.utils import get_mp_context


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    if not pyfuncitem.get_closest_marker("fresh_process"):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    test = partial(pyfuncitem.obj, **{name: pyfuncitem.funcargs[name] for name in names})
    cloudpickle.register_pickle_by_value(pyfuncitem.module)  # Only pytest can import it.
    try:
        pickled = cloudpickle.dumps((test, warnings.filters))
    finally:
        cloudpickle.unregister_pickle_by_value(pyfuncitem.module)
    with ProcessPoolExecutor(1, mp_context=get_mp_context()) as pool:
        pool.submit(_run, pickled).result()
    return True


def _run(pickled):
    test, filters = cloudpickle.loads(pickled)
    warnings.resetwarnings()
    warnings.filters.extend(filters)
    try:
        test()
    except pytest.fail.Exception as failure:  # Its class cannot be pickled.
        raise AssertionError(str(failure)) from failure
