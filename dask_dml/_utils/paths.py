"""Write files atomically, and redact secrets from paths and URLs before displaying them."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from os import PathLike
from pathlib import Path
from typing import Any

from dask_dml.errors import IncompatibleError

# This matches the user name and password or token in a URL. Azure URLs are excluded because they
# have the container name in that position.
_USER = re.compile(r"\b((?!abfs|wasb)[\w+.-]+://)(?:[^/\s]+|[^/@:\s]*:(?!\d+/)[^@\s]+)@")
_QUERY = re.compile(r"(://[^\s?'\"]*\?|\S\?(?=[^\s?]*=)|\S#(?=[\w.-]+=))[^\s'\"<>()]+")


def without_secrets(location: Any) -> str:
    """Return a path, URL, store or message as text, with passwords and signatures redacted."""
    return _QUERY.sub(r"\1...", _USER.sub(r"\1...@", str(location)))


def refuse_url(path: Any, argument: str) -> None:
    """Raise IncompatibleError if a URL is given where a local path is required."""
    if re.match(r"[\w+.-]+://", str(path)):
        raise IncompatibleError(
            f"{argument} must be a file on this machine, found the URL {without_secrets(path)}: "
            "give a path, and copy the file afterwards"
        )


@contextmanager
def atomic_path(path: str | PathLike[str]) -> Iterator[Path]:
    """Yield a temporary path, and move that file to ``path`` if no exception is raised.

    The temporary path keeps the suffix, because libraries use it to choose the file format.
    """
    refuse_url(path, "path")
    target = Path(path).resolve()
    temporary = target.with_name(f".{uuid.uuid4().hex[:8]}.{target.name}")
    try:
        yield temporary
        temporary.replace(target)
    finally:
        temporary.unlink(missing_ok=True)
