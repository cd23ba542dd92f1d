"""The scratch memory of the blocks."""

import pickle
import weakref

from dask_dml.ensemble import _block_state
from dask_dml.ensemble._block_state import TreeBlockState


def test_blocks_share_a_pool_that_is_freed_with_the_last_of_them(monkeypatch):
    # Other tests may have left blocks in this process.
    monkeypatch.setattr(_block_state, "_pools", type(_block_state._pools)())
    state = TreeBlockState(samples=None, layout=None)
    moved = pickle.loads(pickle.dumps(state))  # noqa: S301
    pool = weakref.ref(state.buffer_pool)
    del state
    assert moved.buffer_pool is pool()
    del moved
    assert pool() is None
