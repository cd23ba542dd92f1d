"""Messages over TCP and UDP."""

from __future__ import annotations

import errno
import logging
import socket
import ssl
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from dask_dml._asynchronous.transport.message import (
    CONNECT_S,
    LENGTH,
    MARK_BYTES,
    Handler,
    Message,
    Seal,
    Wire,
    decode,
    encode,
    encode_in_pieces,
)
from dask_dml.errors import MessageError, WireError

logger = logging.getLogger(__name__)

# A stranger who has not greeted after this time is sent away.
_GREETING_S = 5.0
# Bytes that are read at once: a datagram, or what a stranger sends first. If some of that were left
# unread, the end of the connection would be an error at the other side.
_AT_ONCE = 65_536
# Pause before the next connection is accepted if the process has no file descriptors left.
_PAUSE_S = 0.1


def open_port(host: str) -> socket.socket:
    """Listen on a free port of this machine."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, 0), family=family)
    except OSError as error:
        raise WireError(f"no port can be opened on {host!r}: {error}") from error


class TCPCaller:
    """Keeps connections to processes that know a key, and sends them messages.

    A thread of the receiver waits on each. That takes less time for a short message than an event
    loop does. A connection begins with a mark of each side, which proves that it knows the key.

    ``tls`` is the cluster's own for clients.
    """

    def __init__(self, key: bytes, tls: ssl.SSLContext | None = None) -> None:
        self._seal, self._client_tls = Seal(key), tls
        self._lock = threading.Lock()
        self._is_closed = False
        self._open: set[socket.socket] = set()
        self._idle: defaultdict[str, list[socket.socket]] = defaultdict(list)  # by address
        self._obstacles: dict[str, str] = {}

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        """Send a message and return the answer; see `Wire`."""
        return self.send(to, message, timeout_s)(timeout_s)

    def send(
        self, to: str, message: Message, timeout_s: float
    ) -> Callable[[float], Message | None]:
        """Send a message, and return a function that waits some seconds for the answer."""
        pieces, connection = encode_in_pieces(message), None
        with self._lock:
            if self._idle[to]:
                connection = self._idle[to].pop()
        try:
            connection = connection or self._connect(to, timeout_s)
            connection.settimeout(timeout_s)
            _send(connection, pieces)
        except (OSError, MessageError) as error:
            self._give_up(to, connection, error)
            return lambda _: None
        return partial(self._wait, to, connection)

    def _wait(self, to: str, connection: socket.socket, timeout_s: float) -> Message | None:
        try:
            connection.settimeout(timeout_s)
            answer = _receive(connection)
        except (OSError, EOFError, MessageError) as error:
            self._give_up(to, connection, error)
            return None
        with self._lock:
            self._idle[to].append(connection)
        return answer

    def _give_up(self, to: str, connection: socket.socket | None, error: Exception) -> None:
        logger.info("%s did not answer: %s", to, error)
        if connection is not None:
            self._end(connection)

    def find_obstacle(self, to: str) -> str:
        """Say what has kept the last call from leaving; see `Wire`."""
        return self._obstacles.get(to, "")

    def close(self) -> None:
        """End all connections."""
        with self._lock:
            self._is_closed = True
            connections = [*self._open]
        for connection in connections:
            self._end(connection)

    def _connect(self, to: str, timeout_s: float) -> socket.socket:
        host, port, *_ = to.split("|")
        opened = None
        try:
            opened = socket.create_connection((host, int(port)), min(timeout_s, CONNECT_S))
            opened.settimeout(timeout_s)
            if self._client_tls is not None:
                opened = self._client_tls.wrap_socket(opened, server_hostname=host)
            hello = self._seal.mark(to, b"")
            opened.sendall(hello)
            if self._seal.find_fault(hello.hex(), opened.recv(MARK_BYTES)):
                raise MessageError("the process there is not of this run")
        except (OSError, MessageError) as error:
            # The system takes connections for a process that is slow, or stands still.
            is_slow = opened is not None and isinstance(error, TimeoutError)
            if not is_slow and getattr(error, "errno", None) not in (errno.EMFILE, errno.ENFILE):
                self._obstacles[to] = f"port {port} of {host}: {error}"
            if opened is not None:
                opened.close()
            raise
        self._obstacles.pop(to, None)
        self._keep(opened)
        return opened

    def _keep(self, connection: socket.socket) -> None:
        """Note a connection of the run, so that `close` ends it."""
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(None)
        with self._lock:
            self._open.add(connection)
        if self._is_closed:
            self._end(connection)

    def _end(self, connection: socket.socket) -> None:
        """Close a connection, and wake the thread that waits on it."""
        with self._lock:
            self._open.discard(connection)
        with suppress(OSError):  # the other side may have closed it
            connection.shutdown(socket.SHUT_RDWR)
        connection.close()


class TCPWire(TCPCaller, Wire):
    """Answers the messages of others, besides sending them some, with TLS where the cluster has it.

    - ``server_tls``, ``client_tls``: the cluster's own.
    - ``after_answer``: called with the connection, before its thread waits for the next message.
    - ``dropped``: number of messages that were dropped, by reason.
    """

    def __init__(
        self,
        host: str,
        handler: Handler,
        key: bytes,
        server_tls: ssl.SSLContext | None = None,
        client_tls: ssl.SSLContext | None = None,
        after_answer: Callable[[socket.socket], None] = lambda _: None,
    ) -> None:
        super().__init__(key, client_tls)
        self._handler, self._server_tls, self._after_answer = handler, server_tls, after_answer
        self._listener = open_port(host)
        self._open.add(self._listener)
        self.address = f"{host}|{self._listener.getsockname()[1]}"
        self.dropped: Counter[str] = Counter()
        threading.Thread(target=self._accept, name="dml-tcp", daemon=True).start()

    def _accept(self) -> None:
        while not self._is_closed:
            try:
                accepted, _ = self._listener.accept()
                threading.Thread(
                    target=self._answer, args=(accepted,), name="dml-tcp-answer", daemon=True
                ).start()
            except (OSError, RuntimeError) as error:  # no file descriptors or threads are left
                logger.info("%s accepts no connections for now: %s", self.address, error)
                time.sleep(_PAUSE_S)

    def _answer(self, accepted: socket.socket) -> None:
        """Answer the messages of one connection, if its other side belongs to the run."""
        try:
            if self._server_tls is not None:
                accepted = self._server_tls.wrap_socket(
                    accepted, server_side=True, do_handshake_on_connect=False
                )
            accepted.settimeout(_GREETING_S)
            hello = accepted.recv(_AT_ONCE)
            if hello and (fault := self._seal.find_fault(self.address, hello)):
                raise MessageError(f"it begins with {hello[:MARK_BYTES]!r}, which is {fault}")
            accepted.sendall(self._seal.mark(hello.hex(), b""))
            self._keep(accepted)
            while True:
                _send(accepted, encode_in_pieces(self._handler(_receive(accepted))))
                self._after_answer(accepted)
        except EOFError:
            pass  # the other side has closed
        except MessageError as error:
            self.dropped["damaged"] += 1
            logger.warning("%s ended a connection: %s", self.address, error)
        except OSError as error:
            logger.info("a connection to %s ended: %s", self.address, error)
        finally:
            self._end(accepted)


def _send(connection: socket.socket, pieces: Sequence[Any]) -> None:
    size = sum(map(len, pieces))
    pieces = LENGTH.pack(size), *pieces
    for piece in pieces if size > _AT_ONCE else [b"".join(pieces)]:
        connection.sendall(piece)


def _receive(connection: socket.socket) -> Message:
    (size,) = LENGTH.unpack(_receive_bytes(connection, LENGTH.size))
    return decode(_receive_bytes(connection, size))


def _receive_bytes(connection: socket.socket, size: int) -> bytearray:
    received = bytearray(size)
    left = memoryview(received)
    while left:
        if not (n_new := connection.recv_into(left)):
            raise EOFError("the connection was closed")
        left = left[n_new:]
    return received


# -- UDP ------------------------------------------------------------------------------------------

# Datagrams that are handled at a time.
_MOST = 4_096
# Datagrams that have arrived wait in a buffer of this size; the system may allow less.
_BUFFER_BYTES = 4_194_304


class UDPWire(TCPWire):
    """Sends messages that need no answer in datagrams, which may be lost; others go by TCP.

    A datagram is handled when the next call arrives, and before it. An address has a port for each.
    """

    def __init__(self, host: str, handler: Handler, key: bytes) -> None:
        super().__init__(host, self._take_datagrams_and_answer, key)
        self._own_handler = handler
        self._taking = threading.Lock()
        self._socket = socket.socket(self._listener.family, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        self._socket.setblocking(False)
        self._socket.bind((host, 0))
        self._open.add(self._socket)
        self.address += f"|{self._socket.getsockname()[1]}"

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        if timeout_s > 0.0:
            return super().call(to, message, timeout_s)
        host, _, port = to.split("|")
        try:
            self._socket.sendto(self._seal.mark(to, encode(message)), (host, int(port)))
        except OSError as error:
            self.dropped["not sent"] += 1
            logger.info("a datagram to %s was not sent: %s", to, error)
        return None

    def _take_datagrams_and_answer(self, message: Message) -> Message:
        with self._taking, suppress(OSError):  # there are no more, or the wire was closed
            for _ in range(_MOST):
                datagram = self._socket.recv(_AT_ONCE)
                if fault := self._seal.find_fault(self.address, datagram):
                    self.dropped[fault] += 1
                else:
                    self._own_handler(decode(datagram[MARK_BYTES:]))
        return self._own_handler(message)
