"""Memory that is used again."""

import weakref

import numpy as np

from dask_dml._math.matrix.buffer_pool import BufferPool


def test_memory_is_used_again_only_when_nothing_refers_to_it():
    spare = BufferPool()
    first = spare.empty((3, 50_000), np.int32)
    first[:] = 7
    part = first[1:, 2]
    address = first.ctypes.data
    del first
    second = spare.empty((40_000,), np.float64)
    second[:] = 1.0
    assert (part == 7).all()
    del part
    third = spare.empty((2, 2, 10_000), np.int64)
    assert third.ctypes.data == address
    third[:] = 0
    assert (second == 1.0).all()


def test_eviction_frees_only_the_unused_memory():
    pool = BufferPool()
    used = pool.empty((50_000,), np.int32)
    used[:] = 7
    unused = weakref.ref(pool.empty((50_000,), np.int32).base.base.obj)
    assert unused() is not None
    pool.evict()
    assert unused() is None
    assert (used == 7).all()
