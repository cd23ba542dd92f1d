"""Writing of files that are either complete or absent, and names of files and stores to show."""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from os import PathLike
from pathlib import Path
from typing import Any

from dask_dml.errors import IncompatibleError

# Users, with their passwords or tokens. Azure has the name of a container in this place.
_USER = re.compile(r"\b((?!abfs|wasb)[\w+.-]+://)(?:[^/\s]+|[^/@:\s]*:(?!\d+/)[^@\s]+)@")
_QUERY = re.compile(r"(://[^\s?'\"]*\?|\S\?(?=[^\s?]*=)|\S#(?=[\w.-]+=))[^\s'\"<>()]+")


def without_secrets(place: Any) -> str:
    """Show a path, a URL, a store or a text that names some, without passwords and signatures."""
    return _QUERY.sub(r"\1...", _USER.sub(r"\1...@", str(place)))


def refuse_url(path: Any, argument: str) -> None:
    """Raise IncompatibleError if a file of this machine is given as a URL."""
    if re.match(r"[\w+.-]+://", str(path)):
        raise IncompatibleError(
            f"{argument} must be a file on this machine, found the URL {without_secrets(path)}: "
            "give a path, and copy the file afterwards"
        )


@contextmanager
def written_beside(path: str | PathLike[str]) -> Iterator[Path]:
    """Yield a temporary path, and move the file to ``path`` unless the block raises.

    The temporary path has the same suffix, since libraries choose the format by it.
    """
    refuse_url(path, "path")
    target = Path(path).resolve()
    draft = target.with_name(f".{uuid.uuid4().hex[:8]}.{target.name}")
    try:
        yield draft
        draft.replace(target)
    finally:
        draft.unlink(missing_ok=True)
