"""The tracking of a call ends with the call."""

import gc
import weakref
from contextvars import copy_context

import numpy as np

from dask_dml.linear_model import Ridge


def test_a_context_that_outlives_a_fit_does_not_keep_its_callbacks():
    """Dask's asyncio tasks keep the context in which they began, and a callback may hold rows."""
    contexts = []

    def callback(event):
        contexts.append(copy_context())

    Ridge(callbacks=[callback]).fit(np.eye(3), np.arange(3.0))
    reference = weakref.ref(callback)
    del callback
    if reference():
        gc.collect()
    assert contexts
    assert reference() is None
