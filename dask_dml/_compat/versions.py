"""Says which library has changed if one of the internals that we rely on is missing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version

# The oldest release that pyproject.toml allows, and the newest that the tests have passed with.
TESTED_VERSIONS = {
    "dask": ("2026.3", "2026.11"),
    "distributed": ("2026.3", "2026.11"),
    "joblib": ("1.5", "1.6"),
    "numba": ("0.61", "0.68"),
    "pandas": ("3.0.1", "3.1"),
    "scikit-learn": ("1.9", "1.9"),
    "zarr": ("3.1.6", "3.1"),
}


@contextmanager
def internals_of(library: str) -> Iterator[None]:
    """Enclose imports and lookups of a library's private names, and explain their failure."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        oldest, newest = TESTED_VERSIONS[library]
        raise ImportError(
            f"dask_dml relies on an internal that {library} {version(library)} lacks ({error}). "
            f"It was tested with {library} {oldest} to {newest}.x: install one of those versions, "
            "or upgrade dask_dml"
        ) from error


def require_attributes(owner: object, *names: str) -> None:
    """Raise AttributeError for a missing attribute, since overriding it would go unnoticed."""
    for name in names:
        getattr(owner, name)
