"""Messages by way of a broker, for processes that cannot reach each other."""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
import ssl
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING

from distributed.utils import LoopRunner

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
)
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import WireError

if TYPE_CHECKING:
    from nats.aio.msg import Msg

logger = logging.getLogger(__name__)

_RECONNECT_S = 0.1
# Seconds between two pings. Without answers to two of them, the connection counts as lost.
_PING_S = 1
# Seconds that a call waits at most if the connection is lost.
_LOST_S = 2.0
# Threads that answer messages. Most of them wait for other processes.
_THREADS = 32


class MQWire(Wire):
    """Sends messages by way of a NATS server, to which each process connects outwards.

    A process listens on a subject of its own, and a call on one below it for the answer. Messages
    that are longer than the broker allows travel in pieces. Others may use the same broker, so each
    piece is marked.

    - ``tls``: used if the broker wants TLS.
    - ``dropped``: number of messages that were dropped, by reason.
    """

    def __init__(
        self, url: str, handler: Handler, key: bytes = b"", tls: ssl.SSLContext | None = None
    ) -> None:
        try:
            from nats.aio.client import Client
        except ImportError as error:
            raise WireError(
                "transport='mq' needs the package nats-py: `pip install 'dask-dml[mq]'`"
            ) from error
        self.address = f"dml.{secrets.token_hex(16)}"
        self.dropped: Counter[str] = Counter()
        self._handler, self._seal = handler, Seal(key)
        self._calls = itertools.count()
        self._answers: dict[str, Future[Message | None]] = {}  # by the subject of the answer
        self._incomplete: dict[str, bytearray] = {}  # pieces of messages that are on their way
        self._pool = ThreadPoolExecutor(_THREADS, thread_name_prefix="dml-mq-answer")
        self._client = Client()
        self._last_error: Exception | None = None
        self._place = without_secrets(url)
        self._runner = LoopRunner()
        self._runner.start()
        try:
            self._runner.run_sync(self._connect, url, tls)
        except Exception as error:
            self.close()
            raise WireError(
                f"the message broker at {self._place} cannot be used: "
                f"{self._last_error or error!r}. Check that it runs at a port that is open to all "
                "workers, and `dml.mq.url` in Dask's configuration"
            ) from error

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        reply = f"{self.address}.{next(self._calls)}"
        answer = self._answers[reply] = Future()
        self._publish(to, message, reply)
        if not self._client.is_connected:
            timeout_s = min(timeout_s, _LOST_S)
        try:
            return answer.result(timeout_s)
        except TimeoutError:
            return None
        finally:
            del self._answers[reply]

    def find_obstacle(self, to: str) -> str:
        if self._client.is_connected:
            return ""
        reason = str(self._last_error or "") or "it does not answer"
        return f"the message broker at {self._place}: {reason}"

    def close(self) -> None:
        if self._runner.is_started():
            self._runner.run_sync(self._client.close)
            self._runner.stop()
        self._pool.shutdown(wait=False, cancel_futures=True)

    async def _connect(self, url: str, tls: ssl.SSLContext | None) -> None:
        async with asyncio.timeout(CONNECT_S):
            await self._client.connect(
                url,
                tls=tls,
                reconnect_time_wait=_RECONNECT_S,  # type: ignore[arg-type]
                max_reconnect_attempts=-1,
                ping_interval=_PING_S,
                error_cb=self._note_error,
            )
            for subject in (self.address, f"{self.address}.*"):
                await self._client.subscribe(subject, cb=self._receive)
            # The client's first ping may overtake its subscriptions, but not the second one.
            await self._client.flush()
            await self._client.flush()

    async def _note_error(self, error: Exception) -> None:
        self._last_error = error
        logger.debug("message broker: %r", error)

    def _publish(self, to: str, message: Message, reply: str = "") -> None:
        publishing = self._publish_pieces(to, encode(message), reply)
        try:
            asyncio.run_coroutine_threadsafe(publishing, self._runner.loop.asyncio_loop)
        except RuntimeError:  # the wire was closed
            publishing.close()

    async def _publish_pieces(self, to: str, frame: bytes, reply: str) -> None:
        """Send a message in pieces, each after the length of the whole."""
        size = self._client.max_payload - MARK_BYTES - LENGTH.size
        for at in range(0, len(frame), size):
            piece = LENGTH.pack(len(frame)) + frame[at : at + size]
            await self._client.publish(to, self._seal.mark(to + reply, piece), reply)

    async def _receive(self, piece: Msg) -> None:
        """Give a message that is complete to the call that waits for it, or to the handler."""
        # The broker itself sends a piece without data if nobody listens where the call went.
        message = self._join(piece) if piece.data else None
        if piece.data and message is None:
            return
        answer = self._answers.get(piece.subject)
        if answer is not None and not answer.done():
            answer.set_result(message)
        elif message is not None and piece.subject == self.address:
            self._pool.submit(self._answer, message, piece.reply)

    def _join(self, piece: Msg) -> Message | None:
        """Add a piece to those before it, and return the message if it was the last one."""
        call = piece.subject + piece.reply
        if fault := self._seal.find_fault(call, piece.data):
            self.dropped[fault] += 1
            return None
        frame = self._incomplete.pop(call, bytearray())
        frame += piece.data[MARK_BYTES + LENGTH.size :]
        if (len(frame),) == LENGTH.unpack_from(piece.data, MARK_BYTES):
            return decode(frame)
        self._incomplete[call] = frame
        return None

    def _answer(self, message: Message, reply: str) -> None:
        try:
            self._publish(reply, self._handler(message))
        except Exception:
            logger.exception("the handler of %s failed at %r", self.address, message.kind)
