"""The message broker: either a user-configured NATS server, or one that runs during the fit."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import dask
import psutil

from dask_dml._transport.tcp_udp import open_port
from dask_dml.errors import TransportError

_START_TIMEOUT_S = 20.0
_STOP_TIMEOUT_S = 10.0
_POLL_S = 0.02
# This program restarts the server if it dies. It kills the server when its own standard input
# closes, so the server cannot outlive this process. The server's configuration contains a secret
# token, so it goes into a private folder; other users could read a command-line argument.
_SUPERVISOR = """
import os, pathlib, signal, subprocess, sys, tempfile, threading
signal.signal(signal.SIGINT, signal.SIG_IGN)
closed = threading.Event()
threading.Thread(target=lambda: (sys.stdin.read(1), closed.set())).start()
with tempfile.TemporaryDirectory() as folder:
    settings = pathlib.Path(folder, "nats.conf")
    settings.write_text(os.environ["DML_BROKER"])
    while not closed.is_set():
        server = subprocess.Popen([sys.argv[1], "-c", settings], stdin=subprocess.DEVNULL)
        while server.poll() is None and not closed.wait(0.2):
            pass
        server.kill()
        server.wait()
        closed.wait(1.0)
"""


@contextmanager
def open_broker(host: str) -> Iterator[str]:
    """Yield the URL in ``dml.mq.url`` if it is set, or else run a local broker and yield its URL.

    ``host`` is the address of this machine, at which workers can reach a local broker.
    """
    if url := dask.config.get("dml.mq.url", None):
        yield url
        return
    broker = LocalBroker(host)
    broker.start()
    try:
        yield broker.url
    finally:
        broker.stop()


class LocalBroker:
    """A NATS server on a free local port. Clients authenticate with the token in `url`."""

    def __init__(self, host: str) -> None:
        # Debian installs the program in /usr/sbin, which is not on every user's PATH.
        directories = [os.environ.get("PATH", ""), str(Path(sys.executable).parent), "/usr/sbin"]
        self._program = shutil.which("nats-server", path=os.pathsep.join(directories))
        if self._program is None:
            raise TransportError(
                "a message broker is needed, and the program nats-server was not found. Install it "
                "(`apt install nats-server`, `brew install nats-server`). For transport='mq', you "
                "can also set `dml.mq.url` in Dask's configuration to the address of a running one"
            )
        with closing(open_port(host)) as free:
            port = free.getsockname()[1]
        token = secrets.token_hex(16)
        self._address = (host, port)
        endpoint = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._settings = json.dumps({"listen": endpoint, "authorization": {"token": token}})
        self.url = f"nats://{token}@{endpoint}"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-c", _SUPERVISOR, str(self._program)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=os.environ | {"DML_BROKER": self._settings},
        )
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while True:
            try:
                socket.create_connection(self._address, timeout=1.0).close()
                return
            except OSError as error:
                if time.monotonic() > deadline_s:
                    self.stop()
                    raise TransportError(
                        f"{self._program} did not listen on {self._address} within "
                        f"{_START_TIMEOUT_S:g} s: {error}"
                    ) from error
                time.sleep(_POLL_S)

    def stop(self) -> None:
        """Stop the server. A later call to `start` restarts it at the same URL."""
        supervisor = self._process
        if supervisor is None:
            return
        try:
            # Any input tells the supervisor to kill the server and exit. Closing the pipe is not
            # enough, since a forked child of this process keeps it open.
            supervisor.communicate(b"\n", _STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            with suppress(psutil.NoSuchProcess):
                for server in psutil.Process(supervisor.pid).children(recursive=True):
                    server.kill()
            supervisor.kill()
            supervisor.wait(_STOP_TIMEOUT_S)
        self._process = None
