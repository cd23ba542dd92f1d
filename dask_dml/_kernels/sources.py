"""The sources of the compiled modules. setup.py runs this file too, so it imports no package."""

import zlib
from pathlib import Path

FOLDER = Path(__file__).parent


def digest_sources() -> int:
    """Return a checksum of the C++ sources and of their interface."""
    paths = [path for path in FOLDER.rglob("*") if path.suffix in (".cpp", ".h", ".pyi")]
    digest = 0
    for path in sorted(paths, key=Path.as_posix):
        digest = zlib.crc32(path.read_bytes().replace(b"\r\n", b"\n"), digest)
    return digest
