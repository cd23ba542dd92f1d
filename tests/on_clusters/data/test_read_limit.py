"""The tasks of a worker share its limit on reads."""

from distributed import Client, Future, get_worker

from dask_dml._partitions.read_limit import _call_in_turn
from dask_dml._utils.packing import pack_call


def test_a_read_that_fills_a_worker_leaves_no_room_for_another():
    def has_room():
        return get_worker().plugins["dml-readers-1"].acquire(blocking=False)

    _, _, packed, _ = pack_call(has_room, [], Future)
    options = {"threads_per_worker": 4, "memory_limit": "10GB", "dashboard_address": ":0"}
    with Client(processes=False, n_workers=1, **options) as client:
        reads = [client.submit(_call_in_turn, 1e12, packed, [], pure=False) for _ in range(8)]
        assert not any(client.gather(reads))
