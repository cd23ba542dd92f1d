"""Records what a process opens, receives, holds and spills, without the package's help.

A record is the file ``<process>.<channel>`` in a shared folder, so it outlives a killed process.
"""

from __future__ import annotations

import gc
import os
import re
import signal
import socket
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FunctionType, ModuleType
from unittest import mock

import cloudpickle
import numpy as np
from distributed import Client, Worker, WorkerPlugin

from dask_dml._data.memory.buffer_manager import get_buffer_manager
from support.commands import call
from support.memory import leave_room

# An imaginary worker of no party, to which Dask copies every result of every task.
ANY_WORKER = "anyone"
CHUNK = re.compile(r"/(?P<party>\w+)\.party\.zarr/.*/c/.*")


class Spy(WorkerPlugin):
    """Watches one process: a worker as its plugin, or any other inside `watching`."""

    def __init__(self, folder, process):
        self.folder = folder
        self.process = process
        self.is_watching = False
        self.has_hook = False

    def record(self, channel, content):
        with Path(self.folder, f"{self.process}.{channel}").open("ab") as file:
            file.write(content)

    @contextmanager
    def watching(self):
        """Record opened chunks, and all bytes from all sockets, whoever's protocol they are in."""

        def recv_into(connection, buffer, *args):
            n_bytes = socket.SocketType.recv_into(connection, buffer, *args)
            self.record("received", memoryview(buffer).cast("B")[:n_bytes])
            return n_bytes

        def recv(connection, *args):
            content = socket.SocketType.recv(connection, *args)
            self.record("received", content)
            return content

        if not self.has_hook:  # Python cannot remove an audit hook.
            sys.addaudithook(self.note_open)
            self.has_hook = True
        with (
            mock.patch.multiple(socket.socket, recv_into=recv_into, recv=recv),
            mock.patch.object(self, "is_watching", True),
        ):
            yield

    def note_open(self, event, arguments):
        if self.is_watching and event == "open" and (chunk := CHUNK.search(str(arguments[0]))):
            self.record("opened", f"{chunk[0]}\n".encode())
            if "/X/" in chunk[0] and Path(self.folder, f"{self.process}.trap").exists():
                os.kill(os.getpid(), signal.SIGKILL)

    def setup(self, worker):
        self.worker = worker
        self.patches = ExitStack()
        self.patches.enter_context(self.watching())
        worker.spy = self

    def transition(self, key, start, finish, **_):
        if finish == "memory":
            value = self.worker.data.fast.d.get(key)
            self.record_held(value)
            # Whether Dask really copies a short-lived result is a matter of timing.
            Spy(self.folder, ANY_WORKER).record("copied", cloudpickle.dumps(value))

    def record_held(self, value):
        self.record("held", b"".join(iter_buffers(value)))


def spill_everything(dask_worker):
    """Record what a worker holds now, move it to disk, and record the files."""
    data = dask_worker.data
    dask_worker.spy.record_held([*data.fast.d.values()])
    for _ in range(len(data.fast)):
        data.evict()
    manager = get_buffer_manager(dask_worker)
    dask_worker.spy.record_held([*manager.entries])
    with leave_room():
        manager.make_room()
    folder = Path(dask_worker.local_directory)
    for path in [*folder.glob("storage/*"), *folder.glob("dml-blocks-*/*")]:
        dask_worker.spy.record("spilled", path.read_bytes())


def iter_buffers(value):
    """Yield the bytes of all arrays inside a value, also those that its pickle would leave out."""
    pending = [value]
    seen = {}
    while pending:
        value = pending.pop()
        if id(value) in seen or isinstance(value, type | ModuleType | Worker | Client):
            continue
        seen[id(value)] = value
        if isinstance(value, bytes | bytearray):
            yield bytes(value)
        elif isinstance(value, np.ndarray) and value.dtype.hasobject:
            pending.extend(value.flat)
        elif isinstance(value, np.ndarray):
            yield value.tobytes()
        elif isinstance(value, FunctionType):
            pending.extend(value.__closure__ or ())
        else:
            pending.extend(gc.get_referents(value))


def run_watched_command(folder, arguments, status):
    """Run `dask dml` in this process, and return what it printed."""
    with Spy(folder, "command").watching():
        return call(*arguments, status=status).stdout
