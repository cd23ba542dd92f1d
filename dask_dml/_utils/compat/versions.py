"""Says which library has changed if one of the internals that we rely on is missing."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import PackageNotFoundError, requires, version


@contextmanager
def internals_of(library: str) -> Iterator[None]:
    """Enclose imports and lookups of a library's private names, and explain their failure."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        raise ImportError(
            f"dask_dml relies on an internal that {library} {version(library)} lacks ({error}). "
            f"Install {_read_requirement(library)}, or upgrade dask_dml"
        ) from error


def _read_requirement(library: str) -> str:
    """Return the versions of a library that pyproject.toml allows."""
    with suppress(PackageNotFoundError):  # The package may have been uploaded to a worker.
        for requirement in requires("dask-dml") or ():
            if re.match(rf"{library}[\[<>]", requirement):
                return repr(requirement)
    return f"a version of {library} that dask_dml supports"


def require_attributes(owner: object, *names: str) -> None:
    """Raise AttributeError for a missing attribute, since overriding it would go unnoticed."""
    for name in names:
        getattr(owner, name)
