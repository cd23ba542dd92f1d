"""The message broker: a NATS server that people name, or one that a fit starts and stops."""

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
from contextlib import closing, contextmanager
from pathlib import Path

import dask

from dask_dml._asynchronous.transport.sockets import open_port
from dask_dml.errors import WireError

_START_TIMEOUT_S = 20.0
# The shell starts the server again if it dies, and ends it when its standard input is closed, so
# also when this process was killed. The configuration comes by a pipe, as other users can read the
# arguments of a command.
_SCRIPT = """
(
    trap 'kill -KILL $!; wait; exit' TERM
    while :; do printf %s "$DML_BROKER" | "$0" -c /dev/stdin & wait $!; sleep 1 & wait $!; done
) &
read _; kill $!; wait
"""


@contextmanager
def open_broker(host: str) -> Iterator[str]:
    """Yield the URL of the broker that ``dml.mq.url`` names, or of one that runs meanwhile.

    Workers reach a local broker on ``host``, the address of this machine.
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
    """A NATS server on this machine, on a free port. Clients need the token in its URL."""

    def __init__(self, host: str) -> None:
        # Debian has the program in a folder that is not on the path of all users.
        places = [os.environ.get("PATH", ""), str(Path(sys.executable).parent), "/usr/sbin"]
        self._program = shutil.which("nats-server", path=os.pathsep.join(places))
        if self._program is None:
            raise WireError(
                "transport='mq' needs a message broker, and the program nats-server was not found. "
                "Install it (`apt install nats-server`, `brew install nats-server`), or name a "
                "broker that runs, as `dml.mq.url` in Dask's configuration"
            )
        with closing(open_port(host)) as free:
            port = free.getsockname()[1]
        token = secrets.token_hex(16)
        self._address = (host, port)
        place = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._settings = json.dumps({"listen": place, "authorization": {"token": token}})
        self.url = f"nats://{token}@{place}"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", _SCRIPT, str(self._program)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=os.environ | {"DML_BROKER": self._settings},
        )
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while True:
            try:
                socket.create_connection(self._address, 1.0).close()
                return
            except OSError as error:
                if time.monotonic() > deadline_s:
                    self.stop()
                    raise WireError(
                        f"{self._program} did not listen on {self._address} within "
                        f"{_START_TIMEOUT_S:g} s: {error}"
                    ) from error
                time.sleep(0.02)

    def stop(self) -> None:
        """End the server. `start` starts it again at the same URL."""
        if self._process is not None:
            self._process.communicate()
            self._process = None
