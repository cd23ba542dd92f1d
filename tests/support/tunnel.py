"""A cluster that a client reaches only through a slow tunnel to the scheduler, as with `ssh -L`.

The cluster runs in a network namespace of its own, so its workers have loopback addresses that lead
nowhere for the client. The tunnel delays and counts the bytes, and can be cut.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from support.clusters import cheap_workers

DELAY_S = 0.015  # in each direction
START_S = 120.0


def can_unshare() -> bool:
    """Whether this process may create a network namespace."""
    command = ["unshare", "--net", "ip", "link", "set", "lo", "up"]
    with suppress(OSError):
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    return False


class Tunnel:
    """Relays connections. ``n_bytes`` counts the traffic in both directions."""

    def __init__(self, connect, delay_s=0.0):
        self.n_bytes = 0
        self.is_cut = False
        self._connect = connect
        self._delay_s = delay_s
        self._writers = set()

    async def relay(self, reader, writer):
        with suppress(OSError):
            if not self.is_cut:
                far_reader, far_writer = await self._connect()
                await asyncio.gather(
                    self._carry(reader, far_writer), self._carry(far_reader, writer)
                )
        writer.close()

    async def _carry(self, reader, writer):
        self._writers.add(writer)
        loop = asyncio.get_running_loop()
        due_s = 0.0

        def deliver(action, *arguments):
            nonlocal due_s
            due_s = max(loop.time() + self._delay_s, due_s + 1e-6)  # keeps the order
            loop.call_at(due_s, lambda: writer.is_closing() or action(*arguments))

        try:
            while data := await reader.read(2**20):
                self.n_bytes += len(data)
                deliver(writer.write, data)
        finally:
            deliver(writer.close)
            self._writers.discard(writer)

    def drop_connections(self):
        for writer in self._writers:
            writer.transport.abort()


class FarCluster:
    """The client's end of the tunnel. Clients connect to ``address``."""

    def __init__(self, socket_path: Path):
        self._tunnel = Tunnel(lambda: asyncio.open_unix_connection(socket_path), DELAY_S)
        port = socket.create_server(("127.0.0.1", 0))
        self.address = f"tcp://127.0.0.1:{port.getsockname()[1]}"
        self._loop = asyncio.new_event_loop()
        self._server = self._loop.run_until_complete(
            asyncio.start_server(self._tunnel.relay, sock=port)
        )
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    @property
    def n_bytes(self) -> int:
        """The bytes that have passed the tunnel so far."""
        return self._tunnel.n_bytes

    def cut(self) -> None:
        """Break all connections, and refuse new ones until `restore` is called."""
        self._tunnel.is_cut = True
        self._loop.call_soon_threadsafe(self._tunnel.drop_connections)

    def restore(self) -> None:
        self._tunnel.is_cut = False

    def close(self) -> None:
        self.cut()
        self._loop.call_soon_threadsafe(self._server.close)
        self._loop.call_soon_threadsafe(self._loop.call_later, 0.1, self._loop.stop)


@contextmanager
def start_far_cluster(folder: Path, n_workers: int):
    """Start a cluster of single-threaded workers with nannies, and yield a `FarCluster`."""
    path = folder / "tunnel"
    command = ["unshare", "--net", sys.executable, "-m", __name__, str(path), str(n_workers)]
    environment = os.environ | {"DASK_TEMPORARY_DIRECTORY": str(folder)}
    tests = Path(__file__).parents[1]
    with subprocess.Popen(command, cwd=tests, env=environment, start_new_session=True) as server:
        far = FarCluster(path)
        try:
            deadline_s = time.monotonic() + START_S
            while not path.exists():
                assert time.monotonic() < deadline_s, "the cluster did not start"
                with suppress(subprocess.TimeoutExpired):
                    raise AssertionError(f"the cluster ended with status {server.wait(0.1)}")
            yield far
        finally:
            far.close()
            os.killpg(server.pid, signal.SIGKILL)


async def serve(path: str, n_workers: int) -> None:
    from distributed import LocalCluster

    options = {"threads_per_worker": 1, "dashboard_address": ":0", "silence_logs": 50}
    async with LocalCluster(n_workers=n_workers, asynchronous=True, **options) as cluster:
        tunnel = Tunnel(lambda: asyncio.open_connection("127.0.0.1", cluster.scheduler.port))
        await (await asyncio.start_unix_server(tunnel.relay, path)).serve_forever()


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with cheap_workers():
        asyncio.run(serve(sys.argv[1], int(sys.argv[2])))
