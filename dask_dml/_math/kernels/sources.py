"""The sources of the compiled modules. The build runs this file too, so it imports no package."""

import re
import zlib
from pathlib import Path

FOLDER = Path(__file__).parent

# This leaves out what editors and file managers make, such as ".#view.h" and "view copy.h".
_SOURCE = re.compile(r"(\w+/)*\w+\.(cpp|h|pyi)")


def list_sources() -> list[Path]:
    """Return the C++ files and their interface, in the same order on every platform."""
    names = (path.relative_to(FOLDER).as_posix() for path in FOLDER.rglob("*"))
    return [FOLDER / name for name in sorted(filter(_SOURCE.fullmatch, names))]


def digest_sources() -> int:
    """Return a checksum of the sources, whatever their line endings."""
    digest = 0
    for path in list_sources():
        digest = zlib.crc32(path.read_bytes().replace(b"\r\n", b"\n"), digest)
    return digest
