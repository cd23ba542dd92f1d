"""Encrypted, reliable exchanges between all sites, through a broker that may lose or forge packets.

In an *exchange*, each site sends a message to every other, and waits for theirs. No site can thus
be more than one exchange ahead. A sender pushes only the first fragment of its message. Receivers
ask for each further one, and ask again for what does not arrive.

Nothing forces a sender to give all sites the same message. Each site therefore keeps a hash of all
that was meant for all, its *view*, which is equal at all sites unless one has cheated.

Each pair of sites gets its secret by triple Diffie-Hellman, as in Marlinspike and Perrin 2016, "The
X3DH key agreement protocol", with a key for this run in place of each prekey.
"""

from __future__ import annotations

import hashlib
import math
import struct
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TypeAlias

from dask_dml._utils.objects import join_reprs
from dask_dml.errors import StudyError

with suppress(ModuleNotFoundError):  # Every module must load without extras.
    from nacl.exceptions import CryptoError
    from nacl.public import Box, PrivateKey, PublicKey
    from nacl.secret import SecretBox

Outgoing: TypeAlias = bytes | Mapping[str, bytes]  # one message for all parties, or one for each

_FRAGMENT_BYTES = 2**18  # A broker takes 1 MB by default.
_FIRST_RETRY_S = 0.25
_MAX_RETRY_S = 4.0
WRONG_THREAD = "a study's dataset works only in the thread that runs main(ds): make the call there"
VIEW_BYTES = 32
# The first byte of a packet.
_GREETING = b"H"
_SESSION = b"S"
_MARKER = b"M"  # which a site sends to itself, to learn how much it has got through to the broker
# The sender's key in the roster, its key for this run, and the recipient's if it has seen that.
_GREETING_FIELDS = struct.Struct("32s32s32s")
_NO_KEY = bytes(32)
# A serial number, the `_Kind`, the exchange, an offset in its message, and that message's length.
_HEADER = struct.Struct("!QBQQQ")


class _Kind(IntEnum):
    FRAGMENT = 0
    REQUEST = 1
    GOODBYE = 2  # Its exchange is the last in which the sender took part.


def derive_key(secret: bytes, purpose: bytes) -> bytes:
    """Return a key that says nothing of the secret, or of the keys for other purposes."""
    return hashlib.blake2b(purpose, key=secret, digest_size=SecretBox.KEY_SIZE).digest()


def malformed(party: str, problem: str) -> StudyError:
    """Return the error for a message that a member has signed, but that makes no sense."""
    return StudyError(f"party {party!r} sent a malformed message ({problem}): ask it why")


@dataclass
class _Incoming:
    n_bytes: int
    content: bytearray = field(default_factory=bytearray)

    @property
    def is_complete(self) -> bool:
        return len(self.content) == self.n_bytes


@dataclass
class _Session:
    """What a site knows of one run of another."""

    secret: bytes = b""
    n_sent: int = 0
    last_serial: int = 0
    messages: dict[int, _Incoming] = field(default_factory=dict)
    last_exchange: int | None = None  # known once it has said goodbye
    # For each exchange in `Link._sent`, the offset of the last fragment, and its number.
    last_fragments: dict[int, tuple[int, int]] = field(default_factory=dict)


@dataclass
class _OtherSite:
    name: str
    key: bytes
    greetings: Box
    session: _Session = field(default_factory=_Session)
    run_keys: set[bytes] = field(default_factory=set)  # those of its sessions so far


class Link:
    """One site's end. Give it the packets for its `subjects` with `receive`, from any thread."""

    def __init__(
        self, party: str, key: PrivateKey, keys: Mapping[str, PublicKey], timeout_s: float
    ) -> None:
        self.party = party
        self.parties = list(keys)
        self.n_exchanges = 0
        self.n_dropped = 0
        self.sent_bytes = 0
        self.view = bytes(VIEW_BYTES)
        self._key = bytes(key.public_key)
        self._private_key = key
        self._run_key = PrivateKey.generate()
        self._own_subject = _name_subject(self._key, sender=self._key)
        self._itself = _OtherSite(party, self._key, Box(key, key.public_key))
        self._n_fragments = 0
        self._last_marker = 0
        self._timeout_s = timeout_s
        self._peers = {
            _name_subject(self._key, sender=bytes(other)): _OtherSite(
                name, bytes(other), Box(key, other)
            )
            for name, other in keys.items()
            if name != party
        }
        self._publish: Callable[[str, bytes], None] = lambda subject, packet: None
        self._thread: threading.Thread | None = None  # the one that takes part in exchanges
        self._changed = threading.Condition()
        self._progress_s = time.monotonic()
        self._sent: dict[int, Mapping[str, bytes]] = {}  # the last two messages
        self._is_waiting = False
        self._max_bytes = 0  # of a message in the current exchange
        self._failure: StudyError | None = None

    @property
    def subjects(self) -> list[str]:
        """The subjects on which the sites send to this one."""
        return [*self._peers, self._own_subject]

    @property
    def mask_keys(self) -> dict[str, bytes]:
        """For each other party, a key that only the two know, and only if their views agree.

        Sites that were told different things may go on to answer different questions. If their
        masks still cancelled, the cheat could tell their answers apart.
        """
        purpose = b"masks" + self.view
        return {
            peer.name: derive_key(peer.session.secret, purpose) for peer in self._peers.values()
        }

    def meet(self, publish: Callable[[str, bytes], None], twin_s: float = 0.0) -> None:
        """Wait until every other site has proved that it is present now.

        First wait ``twin_s`` for another process with this key, whose place this one would take.
        """
        with self._changed:
            self._publish = publish
            for _ in range(math.ceil(twin_s / _FIRST_RETRY_S)):
                self._greet(self._itself)
                if failure := self._changed.wait_for(lambda: self._failure, _FIRST_RETRY_S):
                    raise failure
            self._thread = threading.current_thread()
            for peer in self._peers.values():
                self._greet(peer)
            self._wait(lambda peer: bool(peer.session.secret), self._greet)

    def exchange(self, message: Outgoing, max_bytes: int) -> dict[str, bytes]:
        """Send to all, and return the messages of all parties in the order of the roster."""
        is_for_all = isinstance(message, bytes)
        sent = dict.fromkeys(self.parties, message) if isinstance(message, bytes) else message
        # Two threads could otherwise derive the same masks from the number of the next exchange.
        if threading.current_thread() is not self._thread:
            raise StudyError(WRONG_THREAD)
        with self._changed:
            if self._failure is not None:
                raise self._failure
            self.n_exchanges += 1
            number = self.n_exchanges
            self._is_waiting = True
            self._max_bytes = max_bytes
            self._sent.pop(number - 2, None)
            self._sent[number] = sent
            for peer in self._peers.values():
                self._send_fragment(peer, number, offset=0)
                if number in peer.session.messages:
                    self._request_rest(peer)
            self._wait(self._has_answered, self._request_rest)
            received = {
                p.name: p.session.messages.pop(number).content for p in self._peers.values()
            }
            self._is_waiting = False
            messages = {party: bytes(received.get(party, sent[party])) for party in self.parties}
            for each in messages.values() if is_for_all else ():
                self.view = hashlib.blake2b(each, key=self.view, digest_size=VIEW_BYTES).digest()
        return messages

    def leave(self, patience_s: float) -> None:
        """Say goodbye, and serve requests until the others have too."""
        if not self.n_exchanges:  # They go on waiting, since this site may be started again.
            return
        deadline_s = time.monotonic() + patience_s
        with self._changed:
            met = [peer for peer in self._peers.values() if peer.session.secret]
            have_left = False
            while not have_left and time.monotonic() < deadline_s:
                for peer in met:
                    self._send(peer, _Kind.GOODBYE, self.n_exchanges)
                have_left = self._changed.wait_for(
                    lambda: all(peer.session.last_exchange is not None for peer in met),
                    _FIRST_RETRY_S,
                )

    def _has_answered(self, peer: _OtherSite) -> bool:
        message = peer.session.messages.get(self.n_exchanges)
        return message is not None and message.is_complete

    def _wait(
        self, is_done: Callable[[_OtherSite], bool], remind: Callable[[_OtherSite], None]
    ) -> None:
        self._progress_s = time.monotonic()
        reminded_s = self._progress_s
        while self._failure is None:
            awaited = [peer for peer in self._peers.values() if not is_done(peer)]
            if not awaited:
                return
            now_s = time.monotonic()
            silent_s = now_s - self._progress_s
            self._failure = self._explain_wait([peer.name for peer in awaited], silent_s)
            retry_s = min(max(silent_s / 2, _FIRST_RETRY_S), _MAX_RETRY_S)
            if min(now_s - reminded_s, silent_s) >= retry_s:
                reminded_s = now_s
                for peer in awaited:
                    remind(peer)
            self._changed.wait(_FIRST_RETRY_S)
        raise self._failure

    def _explain_wait(self, awaited: list[str], silent_s: float) -> StudyError | None:
        """Return the reason to stop waiting, if there is one."""
        if silent_s > self._timeout_s:
            return StudyError(
                f"party {join_reprs(awaited)} has been silent for {self._timeout_s:g} s: check "
                "that it runs with the same roster, and that both sites reach the broker, or "
                "raise --timeout. Then start all sites again"
            )
        stopped = [
            peer.name
            for peer in self._peers.values()
            if peer.session.last_exchange is not None
            and peer.session.last_exchange < self.n_exchanges
        ]
        if not stopped:
            return None
        silent = join_reprs(name for name in awaited if name not in stopped)
        return StudyError(
            f"party {join_reprs(stopped)} has stopped, and only its own output says why"
            + (f". Party {silent} has not answered either" if silent else "")
        )

    # -- sending ----------------------------------------------------------------------------

    def _greet(self, peer: _OtherSite, echo: bytes = _NO_KEY) -> None:
        greeting = _GREETING_FIELDS.pack(self._key, bytes(self._run_key.public_key), echo)
        self._send_packet(peer, _GREETING + peer.greetings.encrypt(greeting))

    def _request_rest(self, peer: _OtherSite) -> None:
        message = peer.session.messages.get(self.n_exchanges)
        if message is None:
            self._send(peer, _Kind.REQUEST, self.n_exchanges)
        elif message.n_bytes > max(self._max_bytes, _FRAGMENT_BYTES):
            self._failure = malformed(peer.name, "too long, unless it is at another step")
        elif not message.is_complete:
            self._send(peer, _Kind.REQUEST, self.n_exchanges, offset=len(message.content))

    def _send_fragment(self, peer: _OtherSite, exchange: int, offset: int) -> None:
        """Send a fragment, unless its last copy may still be waiting for a slow uplink."""
        if exchange not in self._sent:
            return
        last_fragments = peer.session.last_fragments
        last_offset, number = last_fragments.get(exchange, (None, 0))
        if offset != last_offset:
            self._progress_s = time.monotonic()
        elif self._last_marker < number:
            self._send_packet(self._itself, _MARKER + self._n_fragments.to_bytes(8))
            return
        self._n_fragments += 1
        last_fragments[exchange] = offset, self._n_fragments
        last_fragments.pop(exchange - 2, None)
        self._send(peer, _Kind.FRAGMENT, exchange, offset, self._sent[exchange][peer.name])

    def _send(
        self, peer: _OtherSite, kind: _Kind, exchange: int, offset: int = 0, message: bytes = b""
    ) -> None:
        peer.session.n_sent += 1
        header = _HEADER.pack(peer.session.n_sent, kind, exchange, offset, len(message))
        self._send_sealed(peer, header + message[offset : offset + _FRAGMENT_BYTES])

    def _send_sealed(self, peer: _OtherSite, plain: bytes) -> None:
        # Each direction has its own key, and PyNaCl draws a random nonce.
        box = SecretBox(derive_key(peer.session.secret, self._key))
        self._send_packet(peer, _SESSION + box.encrypt(plain))

    def _send_packet(self, peer: _OtherSite, packet: bytes) -> None:
        self.sent_bytes += len(packet)
        self._publish(_name_subject(peer.key, sender=self._key), packet)

    # -- receiving --------------------------------------------------------------------------

    def receive(self, subject: str, packet: bytes) -> None:
        """Take in a packet from the broker. One that is not authentic and new is dropped."""
        with self._changed:
            peer = self._itself if subject == self._own_subject else self._peers.get(subject)
            try:
                if peer is not None:
                    self._read(peer, kind=packet[:1], content=packet[1:])
            except CryptoError:
                self.n_dropped += 1
            except StudyError as error:
                self._failure = self._failure or error
            self._changed.notify_all()

    def _read(self, peer: _OtherSite, kind: bytes, content: bytes) -> None:
        if kind == _GREETING:
            self._read_greeting(peer, peer.greetings.decrypt(content))
        elif kind == _MARKER and peer is self._itself:  # A forged one only causes a repetition.
            self._last_marker = int.from_bytes(content[:8])
        elif kind != _SESSION:
            self.n_dropped += 1
        elif peer.session.secret:  # Otherwise the packet is early, and will be requested again.
            box = SecretBox(derive_key(peer.session.secret, peer.key))
            self._read_packet(peer, box.decrypt(content))

    def _read_greeting(self, peer: _OtherSite, greeting: bytes) -> None:
        # A greeting may be from an earlier run, or our own. Only an echo of our new key is fresh.
        if len(greeting) != _GREETING_FIELDS.size or not greeting.startswith(peer.key):
            self.n_dropped += 1
            return
        _, run_key, echo = _GREETING_FIELDS.unpack(greeting)
        own_run_key = bytes(self._run_key.public_key)
        if peer is self._itself:
            self._look_for_twin(run_key, echo)
        elif self._thread is None:
            return  # This site may yet turn out to be a twin.
        elif echo == _NO_KEY:
            self._greet(peer, echo=run_key)
        elif echo == own_run_key and run_key not in peer.run_keys and not self._has_begun:
            # A site that has been restarted takes the place of its earlier run.
            peer.run_keys.add(run_key)
            peer.session = _Session(self._agree_on_secret(peer, run_key))
            self._greet(peer, echo=run_key)

    @property
    def _has_begun(self) -> bool:
        """Whether the first exchange has ended."""
        return self.view != bytes(VIEW_BYTES)

    def _look_for_twin(self, run_key: bytes, echo: bytes) -> None:
        """Read a greeting with our own key. Of two that start together, the lower run key stays."""
        own_run_key = bytes(self._run_key.public_key)
        is_starting = self._thread is None
        if echo == _NO_KEY and (not is_starting or own_run_key < run_key):
            self._greet(self._itself, echo=run_key)
        elif echo == own_run_key != run_key and is_starting:
            raise StudyError(
                f"party {self.party!r} is running already, in another process with this key: use "
                "that one, or stop it first"
            )

    def _agree_on_secret(self, peer: _OtherSite, run_key: bytes) -> bytes:
        """Return a secret that nobody can know without one private key of each kind of a site.

        The thief of our own key in the roster can forge greetings to us, but lacks the other's.
        """
        own_keys = self._private_key, self._run_key
        their_keys = PublicKey(peer.key), PublicKey(run_key)
        crossed = [Box(*pair).shared_key() for pair in zip(own_keys, their_keys[::-1], strict=True)]
        fresh = Box(self._run_key, PublicKey(run_key)).shared_key()
        identities = [self._key + bytes(self._run_key.public_key), peer.key + run_key]
        # Sorting gives both sites the same order.
        return derive_key(fresh, b"".join([*sorted(crossed), *sorted(identities)]))

    def _read_packet(self, peer: _OtherSite, plain: bytes) -> None:
        if len(plain) < _HEADER.size:
            raise malformed(peer.name, "no header")
        serial, kind, exchange, offset, n_bytes = _HEADER.unpack_from(plain)
        if serial <= peer.session.last_serial:
            self.n_dropped += 1
            return
        peer.session.last_serial = serial
        if exchange > self.n_exchanges + 1:
            raise malformed(peer.name, "it is for a later exchange")
        if kind == _Kind.REQUEST:
            self._send_fragment(peer, exchange, offset)
        elif kind == _Kind.GOODBYE:
            peer.session.last_exchange = exchange
        elif kind == _Kind.FRAGMENT:
            fragment = plain[_HEADER.size :]
            if len(fragment) != min(n_bytes - offset, _FRAGMENT_BYTES):
                raise malformed(peer.name, "a fragment has the wrong length")
            self._add_fragment(peer, exchange, offset, n_bytes, fragment)
        else:
            raise malformed(peer.name, "unknown kind")

    def _add_fragment(
        self, peer: _OtherSite, exchange: int, offset: int, n_bytes: int, fragment: bytes
    ) -> None:
        is_awaited = exchange == self.n_exchanges and self._is_waiting
        is_early_push = exchange > self.n_exchanges and offset == 0
        if self._failure is not None or not (is_awaited or is_early_push):
            return
        message = peer.session.messages.setdefault(exchange, _Incoming(n_bytes))
        if n_bytes != message.n_bytes:
            raise malformed(peer.name, "its length has changed")
        if fragment and offset == len(message.content):  # Otherwise it was requested twice.
            message.content += fragment
            if is_awaited:
                self._progress_s = time.monotonic()
                self._request_rest(peer)


def _name_subject(recipient: bytes, sender: bytes) -> str:
    return f"dml.study.{recipient.hex()[:16]}.{sender.hex()[:16]}"
