import asyncio

from zarr.storage import MemoryStore

from dask_dml._utils.compat.zarr import sync


def test_sync_runs_every_coroutine_in_the_same_loop():
    async def get_loop():
        return asyncio.get_running_loop()

    assert sync(get_loop()) is sync(get_loop())
    assert sync(MemoryStore().exists("missing")) is False
