"""Small questions about Python objects, which need no library to be imported."""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def get_library(value: object) -> str:
    """Return the top-level package that defines the value's class, such as "polars"."""
    return type(value).__module__.partition(".")[0]


def has_our_base(value: object) -> bool:
    """Whether the value's class belongs to this package, or inherits from one that does."""
    return any(cls.__module__.startswith("dask_dml.") for cls in type(value).__mro__)


def is_estimator(value: object) -> bool:
    """Whether a value is an instance of a class with scikit-learn's `get_params`."""
    return hasattr(type(value), "get_params") and not isinstance(value, type)


def without_none(mapping: Mapping[K, V | None]) -> dict[K, V]:
    """Drop the entries whose value is None."""
    return {key: value for key, value in mapping.items() if value is not None}


def without_keys(mapping: Mapping[K, V], keys: Container[object]) -> dict[K, V]:
    """Drop the entries with these keys. The others keep their order."""
    return {key: value for key, value in mapping.items() if key not in keys}


def index_by_value(values: Iterable[K]) -> dict[K, int]:
    """Map each value to its position, or to its last one if it is repeated."""
    return {value: index for index, value in enumerate(values)}


def group_by(values: Iterable[V], key: Callable[[V], K]) -> dict[K, list[V]]:
    """Collect the values that have the same key, in order. They need not be adjacent."""
    groups: dict[K, list[V]] = {}
    for value in values:
        groups.setdefault(key(value), []).append(value)
    return groups


def shorten_list(values: Sequence[object], max_listed: int = 30) -> str:
    """List the first values for a message, as in ``age, income and 3 more``."""
    listed = ", ".join(map(str, values[:max_listed]))
    n_more = len(values) - max_listed
    return f"{listed} and {n_more} more" if n_more > 0 else listed


def shorten_text(text: str, max_chars: int = 40) -> str:
    """Leave out the middle of a long text. Names differ at their ends, and remedies come last."""
    if len(text) <= max_chars:
        return text
    n_first = max_chars // 3
    n_last = max_chars - n_first - len("...")
    return f"{text[:n_first]}...{text[-n_last:]}"


def list_few(values: Iterable[str], max_chars: int = 80) -> str:
    """Like `shorten_list`, for up to five values that fit in ``max_chars``, but at least one."""
    texts = list(map(shorten_text, values))
    lists = (shorten_list(texts, n_listed) for n_listed in (5, 4, 3, 2))
    return next((text for text in lists if len(text) <= max_chars), shorten_list(texts, 1))


def shorten_reprs(values: Iterable[object], max_chars: int = 80) -> str:
    """Quote the first few values for a message, as in ``'age', 'income' and 3 more``."""
    return list_few(map(repr, values), max_chars)


def join_reprs(values: Iterable[object]) -> str:
    """List values for a message, as in ``'age', 'income'``."""
    return ", ".join(map(repr, values))
