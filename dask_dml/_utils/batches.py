"""Dividing rows, or any sequence, into consecutive parts."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, Protocol, Self, TypeVar

import numpy as np
from numpy.typing import NDArray

_BATCH_PREDICTIONS = 2**21


class _Sliceable(Protocol):
    def __len__(self) -> int: ...

    def __getitem__(self, part: slice, /) -> Self: ...


S = TypeVar("S", bound=_Sliceable)


def batch_slices(length: int, batch_size: int) -> list[slice]:
    """Cover ``range(length)`` with slices of ``batch_size``. The last one stops at ``length``.

    Unlike scikit-learn's `gen_batches`, this accepts a length of zero.
    """
    return [slice(start, min(start + batch_size, length)) for start in range(0, length, batch_size)]


def iter_batches(items: S, batch_size: int) -> Iterator[S]:
    """Yield ``batch_size`` items at a time. The batches of an array are views."""
    return (items[batch] for batch in batch_slices(len(items), batch_size))


def count_batch_rows(n_outputs: int) -> int:
    """Return how many rows to process at a time, if each needs a float for every output."""
    return max(_BATCH_PREDICTIONS // n_outputs, 1)


def predict_in_batches(
    predict: Callable[[Any, slice], NDArray[Any]], X: Any, n_outputs: int
) -> NDArray[Any]:
    """Join each ``predict(X[batch], batch)``, to keep temporaries of shape (n, outputs) small."""
    n_rows = X.shape[0]
    if n_rows * n_outputs <= _BATCH_PREDICTIONS:
        return predict(X, slice(0, n_rows))
    one_row = predict(X[:1], slice(0, 1))
    result = np.empty((n_rows, *one_row.shape[1:]), one_row.dtype)
    for batch in batch_slices(n_rows, count_batch_rows(n_outputs)):
        result[batch] = predict(X[batch], batch)
    return result


def chunk_edges(lengths: Iterable[int]) -> tuple[int, ...]:
    """Return the boundaries of consecutive chunks, such as (0, 2, 5) for the lengths (2, 3)."""
    return (0, *accumulate(lengths))


def consecutive_slices(lengths: Iterable[int]) -> list[slice]:
    """Return the slices of consecutive chunks, such as 0:2 and 2:5 for the lengths (2, 3)."""
    return [slice(start, stop) for start, stop in pairwise(chunk_edges(lengths))]


def group_neighbors(sizes: Sequence[float], max_size: float) -> Iterator[slice]:
    """Yield slices of consecutive items whose sizes add up to at most ``max_size``.

    An item that is larger than that gets a slice of its own.
    """
    start = 0
    total = 0.0
    for index, size in enumerate(sizes):
        if index > start and total + size > max_size:
            yield slice(start, index)
            start = index
            total = 0.0
        total += size
    yield slice(start, len(sizes))


def even_edges(length: int, n_chunks: int) -> list[int]:
    """Return the boundaries of chunks whose lengths differ by at most one."""
    return [number * length // n_chunks for number in range(n_chunks + 1)]


def split_by_lengths(items: S, lengths: Iterable[int]) -> list[S]:
    """Cut the items into consecutive chunks. The lengths must add up to ``len(items)``."""
    return [items[chunk] for chunk in consecutive_slices(lengths)]
