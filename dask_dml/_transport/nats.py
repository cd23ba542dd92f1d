"""A transport through a NATS message broker, for processes that cannot connect to each other."""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
import ssl
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

from dask_dml._transport.message import (
    CONNECT_S,
    MAC_HEADER_BYTES,
    Handler,
    Message,
    MessageAuthenticator,
    Transport,
    decode_message,
    encode_message,
)
from dask_dml._utils.batches import iter_batches
from dask_dml._utils.compat.distributed import LoopRunner
from dask_dml._utils.compat.nats import make_client
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.serialization import LENGTH
from dask_dml.errors import TransportError

if TYPE_CHECKING:
    from nats.aio.msg import Msg

logger = logging.getLogger(__name__)

_RECONNECT_S = 0.1
_PING_S = 1
# Maximum timeout of a request while the connection to the broker is down, in seconds.
_LOST_S = 2.0
# Number of threads that handle requests. It is high because most of them wait for other processes.
_THREADS = 32


class BrokerConnection:
    """An outbound connection to a NATS server, which is restored whenever it is lost.

    ``receive`` is called in a thread of its own. ``setting`` says where users have given the URL.
    A broker that is not up yet is awaited for ``patience_s``. The connection counts as lost after
    two unanswered pings, which are ``ping_s`` apart.
    """

    def __init__(
        self,
        url: str,
        subjects: Sequence[str],
        receive: Callable[[Msg], None],
        *,
        tls: ssl.SSLContext | None,
        setting: str,
        patience_s: float = CONNECT_S,
        ping_s: int = _PING_S,
    ) -> None:
        proxy = _get_proxy(url)
        is_proxied = bool(proxy) and url.startswith("wss://")
        try:
            self._client = make_client(proxy if is_proxied else "")
        except ImportError as error:
            raise TransportError(
                "transport='mq' needs the package nats-py: `pip install nats-py`"
            ) from error
        self._deadline: asyncio.Timeout | None = None  # only until the first connection
        self._handle = receive
        self._last_error: Exception | None = None
        self._redacted_url = without_secrets(url)
        self._runner = LoopRunner()
        self._runner.start()
        logging.getLogger("asyncio").addFilter(self._is_worth_logging)
        try:
            self._runner.run_sync(self._connect, url, subjects, tls, patience_s, ping_s)
        except Exception as error:  # noqa: BLE001 - its text may hold a password
            self.close()
            advice = "Check that it runs on a port that is open to all machines"
            if is_proxied:
                advice = f"Check that the proxy {without_secrets(proxy)} (HTTPS_PROXY) may reach it"
            elif proxy:
                advice += ", or use wss:// to go through HTTPS_PROXY"
            raise TransportError(
                f"the message broker at {self._redacted_url} cannot be used: "
                f"{_explain(self._last_error or error)}. {advice}, and check {setting}"
            ) from None
        except BaseException:
            self.close()
            raise

    @property
    def max_payload_bytes(self) -> int:
        return self._client.max_payload

    @property
    def problem(self) -> str:
        """Why the connection is down, or "" if it is up."""
        if self._client.is_connected:
            return ""
        reason = without_secrets(self._last_error or "") or "it does not answer"
        return f"the message broker at {self._redacted_url}: {reason}"

    def publish(self, subject: str, payload: bytes) -> None:
        """Start to send a payload, which may be lost."""
        self.publish_all(subject, [payload])

    def publish_all(self, subject: str, payloads: Iterable[bytes], reply_subject: str = "") -> None:
        """Like `publish`. The payloads are taken one by one, in the connection's thread."""

        async def publish() -> None:
            for payload in payloads:
                await self._client.publish(subject, payload, reply_subject)

        publishing = publish()
        try:
            asyncio.run_coroutine_threadsafe(publishing, self._runner.loop.asyncio_loop)
        except RuntimeError:  # the connection was closed
            publishing.close()

    def close(self) -> None:
        """Send what is buffered, and disconnect."""
        if self._runner.is_started():
            self._runner.run_sync(self._disconnect)
            self._runner.stop()
        logging.getLogger("asyncio").removeFilter(self._is_worth_logging)

    def _is_worth_logging(self, record: logging.LogRecord) -> bool:
        """Hide a warning that nats-py causes whenever a connection with TLS ends."""
        return "eof_received() has no effect" not in str(record.msg)

    async def _receive(self, message: Msg) -> None:
        self._handle(message)

    async def _connect(
        self,
        url: str,
        subjects: Sequence[str],
        tls: ssl.SSLContext | None,
        patience_s: float,
        ping_s: int,
    ) -> None:
        async with asyncio.timeout(patience_s) as self._deadline:
            await self._client.connect(
                url,
                tls=tls,
                reconnect_time_wait=_RECONNECT_S * ping_s,  # type: ignore[arg-type]
                max_reconnect_attempts=-1,
                connect_timeout=2 * ping_s,
                ping_interval=ping_s,
                error_cb=self._note_error,
            )
            self._deadline = None
            for subject in subjects:
                await self._client.subscribe(subject, cb=self._receive)
            # `flush` pings the server and waits for its reply. The first ping may be sent before
            # the subscriptions, so only a second one guarantees that they are active.
            await self._client.flush()
            await self._client.flush()

    async def _disconnect(self) -> None:
        # The client first sends what it has buffered, which fails or hangs if the broker is lost.
        try:
            async with asyncio.timeout(_LOST_S):
                await self._client.close()
        except Exception as error:  # noqa: BLE001 - the type depends on the state of the socket
            await self._note_error(error)

    async def _note_error(self, error: Exception) -> None:
        if self._deadline is not None and not self._deadline.expired():
            if not _may_pass(error):
                self._deadline.reschedule(0.0)
            elif self._last_error is None:
                logger.warning("waiting for the message broker: %s", _explain(error))
        self._last_error = error
        logger.debug("message broker: %s", _explain(error))


def _get_proxy(url: str) -> str:
    """Return the URL of the proxy that the environment names for a broker, or ""."""
    proxy = getproxies().get("https", "")
    if not proxy or proxy_bypass(urlsplit(url).netloc.rpartition("@")[2]):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _may_pass(error: Exception) -> bool:
    """Whether an error could mean that the broker or the proxy is not up yet."""
    is_unreachable = isinstance(error, OSError) and not isinstance(error, ssl.SSLError)
    return is_unreachable or getattr(error, "status", 0) >= HTTPStatus.INTERNAL_SERVER_ERROR


def _explain(error: Exception) -> str:
    """Describe an error of a connection, without any password."""
    if type(error).__name__ != "ClientHttpProxyError":  # aiohttp is optional.
        return without_secrets(str(error) or repr(error))
    status = getattr(error, "status", None)
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.PROXY_AUTHENTICATION_REQUIRED):
        return (
            "the proxy wants a password, or another: set HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT"
        )
    return f"the proxy answers {status} {getattr(error, 'message', '')}"


class MQTransport(Transport):
    """Sends messages through a NATS server, so that processes only need outbound connections.

    Each process subscribes to its own NATS subject, and receives replies on "<subject>.<call ID>".
    Messages that exceed the broker's payload limit are sent in fragments. The broker may be shared
    with other users, so every fragment is signed with a MAC.

    - ``tls``: the TLS context to use if the broker requires TLS.
    - ``dropped``: an attribute that counts the dropped messages by reason.
    """

    def __init__(
        self, url: str, handler: Handler, key: bytes = b"", tls: ssl.SSLContext | None = None
    ) -> None:
        self.address = f"dml.{secrets.token_hex(16)}"
        self.dropped: Counter[str] = Counter()
        self._handler = handler
        self._authenticator = MessageAuthenticator(key)
        self._calls = itertools.count()
        # The futures of unanswered requests, keyed by the subject on which the reply will arrive.
        self._pending_replies: dict[str, Future[Message | None]] = {}
        self._incomplete: dict[str, bytearray] = {}  # partially received messages
        self._pool = ThreadPoolExecutor(_THREADS, thread_name_prefix="dml-mq-answer")
        self._connection = BrokerConnection(
            url,
            [self.address, f"{self.address}.*"],  # for requests, and for replies
            self._receive,
            tls=tls,
            setting="`dml.mq.url` in Dask's configuration",
        )

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        reply_subject = f"{self.address}.{next(self._calls)}"
        future: Future[Message | None] = Future()
        self._pending_replies[reply_subject] = future
        self._publish(to, message, reply_subject)
        if self._connection.problem:
            timeout_s = min(timeout_s, _LOST_S)
        try:
            return future.result(timeout_s)
        except TimeoutError:
            return None
        finally:
            del self._pending_replies[reply_subject]

    def get_connection_error(self, to: str) -> str:
        return self._connection.problem

    def close(self) -> None:
        self._connection.close()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _publish(self, to: str, message: Message, reply_subject: str = "") -> None:
        """Start sending a message in the transport's event loop, without waiting for it."""
        fragments = self._sign_fragments(to + reply_subject, encode_message(message))
        self._connection.publish_all(to, fragments, reply_subject)

    def _sign_fragments(self, subjects: str, frame: bytes) -> Iterator[bytes]:
        """Cut a message into fragments, each prefixed with the length of the whole message."""
        fragment_bytes = self._connection.max_payload_bytes - MAC_HEADER_BYTES - LENGTH.size
        for piece in iter_batches(frame, fragment_bytes):
            yield self._authenticator.sign(subjects, LENGTH.pack(len(frame)) + piece)

    def _receive(self, fragment: Msg) -> None:
        """Process a fragment, and pass a complete message to the waiting caller or the handler."""
        # An empty fragment is the broker's notice that nobody listens, so the reply is None.
        message: Message | None = None
        if fragment.data:
            message = self._reassemble(fragment)
            if message is None:  # It is incomplete, or was rejected.
                return
        # A reply arrives on the subject of its call, and a request on this transport's address.
        future = self._pending_replies.get(fragment.subject)
        if future is not None and not future.done():
            future.set_result(message)
        elif message is not None and fragment.subject == self.address:
            self._pool.submit(self._reply, message, fragment.reply)

    def _reassemble(self, fragment: Msg) -> Message | None:
        """Append a fragment to its message, and return the message once it is complete.

        Until then the result is None, as it is for a fragment that fails authentication.
        """
        # Together, the two subjects identify the message that the fragment belongs to.
        subjects = fragment.subject + fragment.reply
        if rejection := self._authenticator.verify(subjects, fragment.data):
            self.dropped[rejection] += 1
            return None
        # A fragment holds a signature, the length of the whole message, and a piece of it.
        frame = self._incomplete.pop(subjects, bytearray())
        frame += fragment.data[MAC_HEADER_BYTES + LENGTH.size :]
        (message_bytes,) = LENGTH.unpack_from(fragment.data, MAC_HEADER_BYTES)
        if len(frame) == message_bytes:
            return decode_message(frame)
        self._incomplete[subjects] = frame
        return None

    def _reply(self, message: Message, reply_subject: str) -> None:
        try:
            self._publish(reply_subject, self._handler(message))
        except Exception:
            logger.exception("the handler of %s failed at %r", self.address, message.kind)
