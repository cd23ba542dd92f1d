"""Makes the buffer manager believe that its process is full, and looks at what it holds."""

from unittest import mock

from distributed import WorkerPlugin

from dask_dml._data.blocks.cache.store import Buffer
from dask_dml._data.memory.buffer_manager import BufferManager, get_buffer_manager


def leave_room(room_bytes=-1):
    """Return a patch under which this process is full once its buffers exceed ``room_bytes``."""
    if room_bytes > 0:
        get_buffer_manager().entries.clear()  # What earlier tests have left would take the room.

    def is_full(manager, needed_bytes=0):
        entries = [reference() for reference in manager.entries.keyrefs()]
        return sum(entry.nbytes for entry in entries if getattr(entry, "values", ())) > room_bytes

    return mock.patch.object(BufferManager, "is_full", is_full)


class LittleRoom(WorkerPlugin):
    """Applies `leave_room` to worker processes, including those that start later."""

    name = "little-room"

    def __init__(self, room_bytes=-1):
        self.room_bytes = room_bytes

    def setup(self, worker):
        self.patch = leave_room(self.room_bytes)
        self.patch.start()

    def teardown(self, worker):
        self.patch.stop()


def list_buffered(dask_worker):
    """Return the fields of chunks that a worker's buffer manager has in memory."""
    entries = [reference() for reference in get_buffer_manager(dask_worker).entries.keyrefs()]
    return [value for entry in entries if type(entry) is Buffer for value in entry.values or ()]
