"""Small questions about Python objects, which need no library to be imported."""

from collections.abc import Iterable, Mapping
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def get_library(value: object) -> str:
    """Return the top-level package that defines the value's class, such as "polars"."""
    return type(value).__module__.partition(".")[0]


def has_our_base(value: object) -> bool:
    """Whether the value's class belongs to this package, or inherits from one that does."""
    return any(cls.__module__.startswith("dask_dml.") for cls in type(value).__mro__)


def without_none(mapping: Mapping[K, V | None]) -> dict[K, V]:
    """Drop the entries whose value is None."""
    return {key: value for key, value in mapping.items() if value is not None}


def join_reprs(values: Iterable[object]) -> str:
    """List values for a message, as in ``'age', 'income'``."""
    return ", ".join(map(repr, values))
