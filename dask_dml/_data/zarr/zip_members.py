"""Pack and unpack the members of a ZIP archive, within memory in proportion to its size.

Deflate shrinks zeros a thousandfold, and nothing tells a forged model of zeros from a real, very
sparse one. So the reader has a limit, and the writer pads the rare archive that would exceed it.
"""

from __future__ import annotations

import io
import math
import struct
import zipfile
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path

# An archive may take this many times its size in memory, and at least `_MIN_LIMIT_BYTES`.
_MAX_INFLATION = 100
_MIN_LIMIT_BYTES = 128 * 2**20
# Roughly what a value in JSON takes once it is a Python object.
_JSON_VALUE_BYTES = 100
# A member's header: signature, compressed size, and lengths of the name and extra field.
_MEMBER_HEADER = struct.Struct("<4s14xI4xHH")
PADDING_MEMBER = ".padding"


class InflationError(Exception):
    """The members of an archive need more memory than its size allows."""


class Unpacker:
    """Unpacks chosen members of an archive into ``files``, where all other members are empty."""

    def __init__(self, content: bytes) -> None:
        self.files: dict[str, bytes] = {}
        self._content = content
        self._limit_bytes = max(_MIN_LIMIT_BYTES, _MAX_INFLATION * len(content))
        self._used_bytes = 0

    def unpack(self, is_needed: Callable[[str], bool]) -> None:
        """Check the sizes of the members with the needed names, and then unpack them."""
        with zipfile.ZipFile(io.BytesIO(self._content)) as archive:
            # Members that are not needed are listed as empty, unless an earlier call unpacked them.
            self.files = dict.fromkeys(archive.namelist(), b"") | self.files
            members = [member for member in archive.infolist() if is_needed(member.filename)]
            for member in members:
                # `zipfile` cannot limit the output of the other methods.
                if member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                    raise zipfile.BadZipFile(f"{member.filename} is neither stored nor deflated")
                self._reserve(member.filename, member.file_size)
            for member in members:
                with archive.open(member) as stream:
                    # Without a size, `read` inflates all there is, whatever the index declares.
                    self._keep(member.filename, stream.read(member.file_size))

    def salvage(self, is_needed: Callable[[str], bool]) -> None:
        """Unpack as much as possible, even without the index that `zipfile` needs.

        We walk from one member's header to the next, and stop at the first damaged one.
        """
        stream = io.BytesIO(self._content)
        while True:
            header = stream.read(_MEMBER_HEADER.size)
            if len(header) < _MEMBER_HEADER.size:
                break
            signature, data_bytes, name_bytes, extra_bytes = _MEMBER_HEADER.unpack(header)
            encoded_name = stream.read(name_bytes)
            if signature != b"PK\x03\x04" or len(encoded_name) < name_bytes:
                break
            name = encoded_name.decode(errors="replace")
            stream.read(extra_bytes)
            deflated = stream.read(data_bytes)
            data = self._inflate(deflated) if is_needed(name) else b""
            self._reserve(name, len(data))
            self._keep(name, data)

    def _inflate(self, deflated: bytes) -> bytes:
        """Inflate a member, but stop one byte past the limit, so that `_reserve` refuses it.

        Damaged data gives b"".
        """
        too_many_bytes = self._limit_bytes - self._used_bytes + 1
        try:
            # A negative window size means raw deflate data without a header, as in ZIP files.
            return zlib.decompressobj(-zlib.MAX_WBITS).decompress(deflated, too_many_bytes)
        except zlib.error:
            return b""

    def _keep(self, name: str, data: bytes) -> None:
        """Add a member to ``files``. For JSON, also reserve the memory that parsing will take."""
        if is_json(name):
            self._reserve(name, _estimate_parsed_bytes(data))
        self.files[name] = data

    def _reserve(self, name: str, n_bytes: int) -> None:
        self._used_bytes += n_bytes
        if self._used_bytes > self._limit_bytes:
            raise InflationError(
                f"its member {name!r} brings it to {self._used_bytes:,} bytes in memory, and an "
                f"archive of {len(self._content):,} bytes may take {self._limit_bytes:,}"
            )


def pack_folder(folder: Path, path: Path) -> None:
    """Write the files in a folder to a ZIP archive.

    `Unpacker` refuses archives that inflate too much, so one that compresses extremely well is
    padded with uncompressed zeros.
    """
    files = sorted(filter(Path.is_file, folder.rglob("*")))
    unpacked_bytes = _estimate_unpacked_bytes(files)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for file in files:
            archive.write(file, file.relative_to(folder))
        packed_bytes = sum(member.compress_size for member in archive.infolist())
        padding_bytes = math.ceil(unpacked_bytes / _MAX_INFLATION) - packed_bytes
        if unpacked_bytes > _MIN_LIMIT_BYTES and padding_bytes > 0:
            archive.writestr(zipfile.ZipInfo(PADDING_MEMBER), bytes(padding_bytes))


def _estimate_unpacked_bytes(files: Iterable[Path]) -> int:
    total_bytes = 0
    for file in files:
        total_bytes += file.stat().st_size
        if is_json(file.name):
            total_bytes += _estimate_parsed_bytes(file.read_bytes())
    return total_bytes


def is_json(name: str) -> bool:
    """Whether a member holds JSON, such as the metadata of an array."""
    return name.endswith((".json", ".zarray", ".zgroup", ".zmetadata"))


def _estimate_parsed_bytes(text: bytes) -> int:
    n_values = text.count(b",") + text.count(b"[") + text.count(b"{")
    return len(text) + _JSON_VALUE_BYTES * n_values
