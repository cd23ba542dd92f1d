"""The parties of a study, their keys, and their broker."""

from __future__ import annotations

import os
import re
import ssl
import stat
import tomllib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from dask_dml.errors import StudyError

with suppress(ModuleNotFoundError):  # Every module must load without extras.
    from nacl.encoding import HexEncoder
    from nacl.public import PrivateKey, PublicKey

_NAME = re.compile(r"\w[\w-]{0,63}")
_KEY = re.compile(r"[0-9a-fA-F]{64}")
_LOOPBACK = ("127.0.0.1", "::1", "localhost")


@dataclass(frozen=True)
class Roster:
    """The broker, the file of its certificate authority, and each party's public key."""

    broker: str
    ca: Path | None
    keys: dict[str, PublicKey]

    def make_tls_context(self) -> ssl.SSLContext | None:
        """Require TLS, unless the broker is on this machine and the roster does not ask for it."""
        address = urlsplit(self.broker)
        if address.scheme == "nats" and address.hostname in _LOOPBACK and self.ca is None:
            return None
        return ssl.create_default_context(cafile=self.ca)

    def check_member(self, party: str, key: PrivateKey) -> None:
        """Raise StudyError unless the key is that of the party."""
        if party not in self.keys:
            raise StudyError(f"party {party!r} is not in the roster: use one of {list(self.keys)}")
        if key.public_key != self.keys[party]:
            raise StudyError(
                f"this is not the key of party {party!r}, since its public key is "
                f"{bytes(key.public_key).hex()}: give that party's key file, or correct the roster"
            )


def check_name(party: str) -> None:
    """Raise StudyError unless a party's name suits a file."""
    if not _NAME.fullmatch(party):
        raise StudyError(f"{party!r} cannot name a party: use letters, digits, '-' and '_'")


def read_roster(path: Path) -> Roster:
    """Read a roster, in which ``ca`` is relative to the file's folder."""
    try:
        content = tomllib.loads(path.read_text("utf-8"))
    except ValueError as error:
        raise StudyError(f"the roster {path} is not valid TOML: {error}") from error
    match {"ca": "", **content}:
        case {"broker": str(broker), "ca": str(ca), "parties": dict(parties), **rest} if not rest:
            pass
        case _:
            raise StudyError(
                f"the roster {path} has {list(content)}: give it broker, optionally ca, and then a "
                "table [parties] of names and public keys"
            )
    for party, key in parties.items():
        check_name(party)
        if not (isinstance(key, str) and _KEY.fullmatch(key)):
            raise StudyError(
                f"the key of {party!r} in {path} is not 64 hexadecimal digits: copy what `dask dml "
                "study keygen` has printed"
            )
    keys = {party: PublicKey(bytes.fromhex(key)) for party, key in parties.items()}
    if len(set(keys.values())) < max(len(keys), 2):
        raise StudyError(f"the roster {path} needs two or more parties, each with a key of its own")
    return Roster(broker, (path.parent / ca).resolve() if ca else None, keys)


def write_key(path: Path) -> str:
    """Write a new private key that only its owner can read, and return the public key."""
    key = PrivateKey.generate()
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode=0o600)
    except FileExistsError:
        raise StudyError(f"{path} exists: keep using it, or remove it first") from None
    with os.fdopen(descriptor, "wb") as file:
        file.write(key.encode(HexEncoder) + b"\n")
    return bytes(key.public_key).hex()


def read_key(path: Path) -> PrivateKey:
    """Read a private key, and refuse one that others may have read."""
    if os.name == "posix" and path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise StudyError(f"other users have access to the key {path}: run `chmod 600 {path}`")
    text = path.read_text("latin-1").strip()
    if not _KEY.fullmatch(text):
        raise StudyError(f"{path} is not a key: give the file that `dask dml study keygen` wrote")
    return PrivateKey(bytes.fromhex(text))
