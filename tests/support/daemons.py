"""Runs servers, and ends every process that they have started."""

from __future__ import annotations

import os
import socket
import subprocess
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest

MARK = "DML_TEST_PROCESS"
_STOP_S = 20.0


def pick_free_ports(n_ports: int) -> list[int]:
    with ExitStack() as opened:
        servers = [
            opened.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(n_ports)
        ]
        return [server.getsockname()[1] for server in servers]


@contextmanager
def run_daemon(
    command: Sequence[str | Path], log: Path, environment: Mapping[str, str] | None = None
) -> Iterator[None]:
    with log.open("w") as output:
        process = subprocess.Popen(
            command,
            cwd=log.parent,
            env={**os.environ, **(environment or {})},
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        yield
    finally:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_S)
        process.kill()
        process.wait()


@contextmanager
def marking_processes() -> Iterator[None]:
    """Mark the processes that start in this context, and kill those that are left at its end.

    The mark is an environment variable, because batch jobs detach themselves from their parents.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(MARK, uuid.uuid4().hex)
        try:
            yield
        finally:
            for process in _list_marked():
                with suppress(psutil.NoSuchProcess):
                    process.kill()


def list_listening_hosts() -> set[str]:
    """Return the IP addresses on which the marked processes accept connections."""
    pids = {process.pid for process in _list_marked()}
    return {
        connection.laddr.ip
        for connection in psutil.net_connections("tcp")
        if connection.pid in pids and connection.status == psutil.CONN_LISTEN
    }


def _list_marked() -> list[psutil.Process]:
    return [
        process
        for process in psutil.process_iter(["environ"])
        if (process.info["environ"] or {}).get(MARK) == os.environ[MARK]
    ]
