"""Compiled loops of ALS: solving for the factors of rows, and selecting the best items."""

from __future__ import annotations

from typing import Any

import numpy as np

from dask_dml._matrix.kernels.jit import borrowing, lazy_jit, read_only, writable
from dask_dml._matrix.kernels.simd import LANES, load, prefetch, splat, store, total

_F32 = np.dtype(np.float32)
_I64 = np.dtype(np.int64)
# The squared preconditioned residual estimates how much further a row's loss can fall. Conjugate
# gradients stop when it is below this fraction both of its initial value and of the loss.
_TOLERANCE = 1e-3
_PREFETCH_DISTANCE = 4
_SCANNED = 64  # Scores are compared with the threshold in runs of this length, using SIMD.


@borrowing
def _dot(a: Any, offset: int, b: Any) -> float:
    sums = splat(0.0)
    for j in range(0, len(b), LANES):
        sums += load(a, offset + j) * load(b, j)
    return total(sums)  # type: ignore[no-any-return]


@borrowing
def _add_scaled(out: Any, factor: float, a: Any, offset: int) -> None:
    factors = splat(factor)
    for j in range(0, len(out), LANES):
        store(out, j, load(out, j) + factors * load(a, offset + j))


@lazy_jit(
    *(read_only(1, _I64), read_only(1, _I64), read_only(1), read_only(1)),
    *(read_only(2, _F32), read_only(1), read_only(1), writable(2, _F32), writable(1)),
)
def solve_rows(
    indptr: Any,
    indices: Any,
    weights: Any,
    targets: Any,
    other: Any,
    diagonal: Any,
    mean_square: Any,
    factors: Any,
    losses: Any,
) -> None:
    """For each row of a CSR matrix, solve ``(diag(diagonal) + sum w v v^T) x = sum t v``.

    The sums run over the row's entries: w and t are an entry's weight and target, and v is the row
    of ``other`` for its column. The width of ``other`` must be a multiple of `LANES`. The method is
    conjugate gradients, preconditioned with ``mean_square``, the column means of ``other**2``.
    ``factors`` receives x. ``losses`` holds each row's loss at zero, and receives that at x.
    """
    k = other.shape[1]
    x = np.empty(k)
    residual = np.empty(k)
    inverse = np.empty(k)
    direction = np.empty(k)
    product = np.empty(k)
    for row in range(len(factors)):
        first = indptr[row]
        stop = indptr[row + 1]
        weight = 0.0
        x[:] = 0.0
        residual[:] = 0.0
        for entry in range(first, stop):
            ahead = indices[min(entry + _PREFETCH_DISTANCE, len(indices) - 1)] * k
            for j in range(0, k, 2 * LANES):
                prefetch(other, ahead + j)
            _add_scaled(residual, targets[entry], other, indices[entry] * k)
            weight += max(weights[entry], 0.0)
        for j in range(k):
            inverse[j] = 1.0 / (diagonal[j] + weight * mean_square[j])
            direction[j] = residual[j] * inverse[j]
        size = initial = _dot(residual, 0, direction)
        for _ in range(k if size > 1e-200 else 0):
            for j in range(k):
                product[j] = diagonal[j] * direction[j]
            for entry in range(first, stop):
                offset = indices[entry] * k
                _add_scaled(product, weights[entry] * _dot(other, offset, direction), other, offset)
            step = size / _dot(product, 0, direction)
            losses[row] -= step * size
            _add_scaled(x, step, direction, 0)
            _add_scaled(residual, -step, product, 0)
            for j in range(k):
                product[j] = residual[j] * inverse[j]
            size, before = _dot(residual, 0, product), size
            if size <= _TOLERANCE * min(initial, losses[row]):
                break
            for j in range(k):
                direction[j] = product[j] + size / before * direction[j]
        for j in range(k):
            factors[row, j] = x[j]


@borrowing
def _replace_worst(scores: Any, items: Any, score: float, item: int) -> None:
    """Replace the root of a heap. The root has the lowest score, and among ties the last item."""
    node = 0
    while 2 * node + 1 < len(scores):
        child = 2 * node + 1
        right = min(child + 1, len(scores) - 1)
        if (scores[right], -items[right]) < (scores[child], -items[child]):
            child = right
        if (score, -item) <= (scores[child], -items[child]):
            break
        scores[node], items[node], node = scores[child], items[child], child
    scores[node] = score
    items[node] = item


@lazy_jit(
    *(read_only(2, _F32), read_only(1, _I64), read_only(1, _I64), read_only(1, _I64)),
    *(writable(2, _F32), writable(2, _I64)),
)
def keep_best(tile: Any, items: Any, indptr: Any, excluded: Any, scores: Any, best: Any) -> None:
    """Merge the scores of some users and ``items`` into each user's heap of best items.

    ``indptr`` and ``excluded`` are a CSR pattern of the items to leave out, with sorted indices.
    """
    for user in range(len(tile)):
        row = tile[user]
        heap = scores[user]
        heap_items = best[user]
        own = excluded[indptr[user] : indptr[user + 1]]
        for first in range(0, len(row), _SCANNED):
            run = row[first : first + _SCANNED]
            threshold = heap[0]
            n_above = np.int32(0)
            for j in range(len(run)):
                n_above = np.int32(n_above + (run[j] > threshold))
            for j in range(len(run) if n_above else 0):
                if run[j] > heap[0]:
                    item = items[first + j]
                    position = np.searchsorted(own, item)
                    if position == len(own) or own[position] != item:
                        _replace_worst(heap, heap_items, run[j], item)
