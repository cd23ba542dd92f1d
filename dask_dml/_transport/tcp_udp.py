"""The TCP and UDP transports."""

from __future__ import annotations

import errno
import logging
import socket
import ssl
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from dask_dml._transport.message import (
    CONNECT_S,
    MAC_HEADER_BYTES,
    Handler,
    Message,
    MessageAuthenticator,
    Transport,
    decode_message,
    encode_in_pieces,
    encode_message,
)
from dask_dml._utils.serialization import LENGTH
from dask_dml.errors import MessageError, TransportError

logger = logging.getLogger(__name__)

# A client that has not completed the handshake within this many seconds is disconnected.
_HANDSHAKE_S = 5.0
# Number of bytes to read for a datagram or a handshake. It is large enough to consume the whole
# first message even from an unrelated client, which would otherwise get a connection error when we
# close the socket with unread data.
_READ_BYTES = 65_536
# Up to this size, copying a message into one buffer costs less than several system calls.
_MAX_JOINED_BYTES = 65_536
# Delay before accepting connections again after running out of file descriptors, in seconds.
_PAUSE_S = 0.1


def open_port(host: str) -> socket.socket:
    """Return a socket that listens on a free port of this machine."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, 0), family=family)
    except OSError as error:
        raise TransportError(f"no port can be opened on {host!r}: {error}") from error


class TCPTransport(Transport):
    """Exchanges messages over pooled TCP connections with processes that share a secret key.

    The receiver serves each connection with a blocking thread, which has lower latency for short
    messages than an event loop. A connection starts with a handshake in which each side sends a MAC
    to prove that it knows the key.

    - ``server_tls``, ``client_tls``: the cluster's TLS contexts, if it uses TLS.
    - ``dropped``: an attribute that counts the dropped messages by reason.
    """

    def __init__(
        self,
        host: str,
        handler: Handler,
        key: bytes,
        server_tls: ssl.SSLContext | None = None,
        client_tls: ssl.SSLContext | None = None,
    ) -> None:
        self._handler = handler
        self._authenticator = MessageAuthenticator(key)
        self._server_tls = server_tls
        self._client_tls = client_tls
        self._lock = threading.Lock()
        self._is_closed = False
        self._listener = open_port(host)
        self._open = {self._listener}
        # Open connections that are not in use, keyed by the remote address.
        self._idle: defaultdict[str, list[socket.socket]] = defaultdict(list)
        self._connection_errors: dict[str, str] = {}
        self.address = f"{host}|{self._listener.getsockname()[1]}"
        self.dropped: Counter[str] = Counter()
        threading.Thread(target=self._accept, name="dml-tcp", daemon=True).start()

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        """Send a message and return the reply; see `Transport.call`."""
        pieces = encode_in_pieces(message)
        connection = None
        with self._lock:
            if self._idle[to]:
                connection = self._idle[to].pop()
        try:
            if connection is None:
                connection = self._connect(to, timeout_s)
            connection.settimeout(timeout_s)
            _send(connection, pieces)
            reply = _receive(connection)
        except (OSError, EOFError, MessageError) as error:
            logger.info("%s did not answer: %s", to, error)
            if connection is not None:
                self._close_connection(connection)
            return None
        with self._lock:
            self._idle[to].append(connection)
        return reply

    def get_connection_error(self, to: str) -> str:
        """Describe why the last connection attempt failed; see `Transport.get_connection_error`."""
        return self._connection_errors.get(to, "")

    def close(self) -> None:
        """Close all connections."""
        with self._lock:
            self._is_closed = True
            connections = list(self._open)
        for connection in connections:
            self._close_connection(connection)

    def _connect(self, to: str, timeout_s: float) -> socket.socket:
        """Open and authenticate a connection. A failure is kept for `get_connection_error`."""
        host, port, *_ = to.split("|")
        connection = None
        try:
            connection = socket.create_connection((host, int(port)), min(timeout_s, CONNECT_S))
            connection.settimeout(timeout_s)
            if self._client_tls is not None:
                connection = self._client_tls.wrap_socket(connection, server_hostname=host)
            self._shake_hands(connection, to)
        except (OSError, MessageError) as error:
            # The OS accepts connections even for a slow or stopped process, so a timeout during the
            # handshake does not indicate a network problem.
            is_slow = connection is not None and isinstance(error, TimeoutError)
            is_out_of_files = getattr(error, "errno", None) in (errno.EMFILE, errno.ENFILE)
            if not is_slow and not is_out_of_files:
                self._connection_errors[to] = f"port {port} of {host}: {error}"
            if connection is not None:
                connection.close()
            raise
        self._connection_errors.pop(to, None)
        self._track(connection)
        return connection

    def _shake_hands(self, connection: socket.socket, to: str) -> None:
        """Prove that this process knows the key, and check that the server does too."""
        hello = self._authenticator.sign(to, b"")
        connection.sendall(hello)
        answer = connection.recv(MAC_HEADER_BYTES)
        # The server signs its answer for this very greeting; see `_answer_handshake`.
        rejection = self._authenticator.verify(hello.hex(), answer)
        if rejection:
            raise MessageError("the remote process does not belong to this run")

    def _track(self, connection: socket.socket) -> None:
        """Configure an authenticated connection, and track it so that `close` can close it."""
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(None)
        with self._lock:
            self._open.add(connection)
        if self._is_closed:  # `close` ran in the meantime, and may have missed this connection.
            self._close_connection(connection)

    def _close_connection(self, connection: socket.socket) -> None:
        """Close a connection, and wake up the thread that is blocked on it."""
        with self._lock:
            self._open.discard(connection)
        with suppress(OSError):  # the other side may have closed it
            connection.shutdown(socket.SHUT_RDWR)
        connection.close()

    def _accept(self) -> None:
        while not self._is_closed:
            try:
                accepted, _ = self._listener.accept()
                threading.Thread(
                    target=self._serve, args=(accepted,), name="dml-tcp-answer", daemon=True
                ).start()
            except (OSError, RuntimeError) as error:  # no file descriptors or threads are left
                logger.info("%s temporarily cannot accept connections: %s", self.address, error)
                time.sleep(_PAUSE_S)

    def _serve(self, accepted: socket.socket) -> None:
        """Authenticate the client of a new connection, and then serve its requests."""
        try:
            if self._server_tls is not None:
                accepted = self._server_tls.wrap_socket(
                    accepted, server_side=True, do_handshake_on_connect=False
                )
            self._answer_handshake(accepted)
            self._track(accepted)
            while True:
                _send(accepted, encode_in_pieces(self._handler(_receive(accepted))))
        except EOFError:
            pass  # the client closed the connection
        except MessageError as error:
            self.dropped["damaged"] += 1
            logger.warning("%s ended a connection: %s", self.address, error)
        except OSError as error:
            logger.info("a connection to %s ended: %s", self.address, error)
        except Exception:
            logger.exception("the handler of %s failed", self.address)
        finally:
            self._close_connection(accepted)

    def _answer_handshake(self, accepted: socket.socket) -> None:
        """Check that the client knows the key, and prove that this process does too."""
        accepted.settimeout(_HANDSHAKE_S)
        hello = accepted.recv(_READ_BYTES)
        # An empty read only means that the client has closed the connection.
        rejection = self._authenticator.verify(self.address, hello) if hello else ""
        if rejection:
            raise MessageError(f"it begins with {hello[:MAC_HEADER_BYTES]!r}, which is {rejection}")
        # Signing this very greeting makes the answer useless for any other connection.
        accepted.sendall(self._authenticator.sign(hello.hex(), b""))


def _send(connection: socket.socket, pieces: Sequence[Any]) -> None:
    """Send the length of a message, and then its buffers."""
    size = sum(map(len, pieces))
    buffers = [LENGTH.pack(size), *pieces]
    if size <= _MAX_JOINED_BYTES:
        buffers = [b"".join(buffers)]
    for buffer in buffers:
        connection.sendall(buffer)


def _receive(connection: socket.socket) -> Message:
    (size,) = LENGTH.unpack(_receive_bytes(connection, LENGTH.size))
    return decode_message(_receive_bytes(connection, size))


def _receive_bytes(connection: socket.socket, size: int) -> bytearray:
    received = bytearray(size)
    unfilled = memoryview(received)
    while unfilled:
        n_new = connection.recv_into(unfilled)
        if n_new == 0:
            raise EOFError("the connection was closed")
        unfilled = unfilled[n_new:]
    return received


# -- UDP ------------------------------------------------------------------------------------------

# Before each TCP request is handled, at most this many queued UDP datagrams are processed.
_MAX_DATAGRAMS = 4_096
# Requested size of the socket's receive buffer for datagrams. The OS may grant less.
_BUFFER_BYTES = 4_194_304


class UDPTransport(TCPTransport):
    """Sends messages that need no reply as datagrams, which may be lost, and others over TCP.

    Queued datagrams are handled when the next TCP request arrives, just before that request. The
    address contains both the TCP port and the UDP port.
    """

    def __init__(self, host: str, handler: Handler, key: bytes) -> None:
        # No thread listens for datagrams. They wait in the socket until a TCP request arrives.
        super().__init__(host, self._handle_after_datagrams, key)
        self._own_handler = handler
        self._datagram_lock = threading.Lock()
        self._socket = socket.socket(self._listener.family, socket.SOCK_DGRAM)
        with suppress(OSError):  # Linux limits the size silently, but macOS may refuse it.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        self._socket.setblocking(False)
        self._socket.bind((host, 0))
        self._open.add(self._socket)
        self.address += f"|{self._socket.getsockname()[1]}"

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        """Send a request over TCP or, if the timeout is 0, a datagram that gets no reply."""
        if timeout_s > 0.0:
            return super().call(to, message, timeout_s)
        host, _tcp_port, udp_port = to.split("|")
        try:
            datagram = self._authenticator.sign(to, encode_message(message))
            self._socket.sendto(datagram, (host, int(udp_port)))
        except OSError as error:
            self.dropped["not sent"] += 1
            logger.info("a datagram to %s was not sent: %s", to, error)
        return None

    def _handle_after_datagrams(self, message: Message) -> Message:
        """Handle the queued datagrams, and then return the reply to a TCP request."""
        with self._datagram_lock, suppress(OSError):  # raised if the socket is drained or closed
            for _ in range(_MAX_DATAGRAMS):
                try:
                    datagram = self._socket.recv(_READ_BYTES)
                except ConnectionResetError:  # Windows reports an earlier send to a dead peer.
                    continue
                if rejection := self._authenticator.verify(self.address, datagram):
                    self.dropped[rejection] += 1
                else:
                    self._own_handler(decode_message(datagram[MAC_HEADER_BYTES:]))
        return self._own_handler(message)
