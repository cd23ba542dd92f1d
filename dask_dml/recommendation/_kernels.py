"""Compiled loops of ALS: solving for the factors of rows, and selecting the best items."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty
from dask_dml._numerics.matrix.kernels.jit import (
    borrowing,
    lazy_jit,
    read_only,
    writable,
)
from dask_dml._numerics.matrix.kernels.simd import LANES, load, prefetch, splat, store, total
from dask_dml._utils.typing import Array

_F32 = np.dtype(np.float32)
_I64 = np.dtype(np.int64)
# The squared preconditioned residual estimates how much further a row's loss can fall. Conjugate
# gradients stop when it is below this fraction both of its initial value and of the loss.
_TOLERANCE = 1e-3
_TINY = 1e-200  # If the initial value is below this, the solution is zero.
_PREFETCH_DISTANCE = 4
_RUN_LENGTH = 64  # Scores are compared with the threshold in runs of this length, using SIMD.


@borrowing
def _dot(a: NDArray[np.floating], offset: int, b: Array) -> float:
    """Return the dot product of ``b`` with the values of ``a`` from a flat index onwards."""
    sums = splat(0.0)
    for j in range(0, len(b), LANES):
        sums += load(a, offset + j) * load(b, j)
    return total(sums)  # type: ignore[no-any-return]


@borrowing
def _add_scaled(out: Array, factor: float, a: NDArray[np.floating], offset: int) -> None:
    """Add ``factor`` times the values of ``a``, from a flat index onwards, to ``out``."""
    factors = splat(factor)
    for j in range(0, len(out), LANES):
        store(out, j, load(out, j) + factors * load(a, offset + j))


@lazy_jit(
    read_only(1, _I64),
    read_only(1, _I64),
    read_only(1),
    read_only(1),
    read_only(2, _F32),
    read_only(1),
    read_only(1),
    writable(2, _F32),
    writable(1),
)
def solve_rows(
    indptr: NDArray[np.int64],
    indices: NDArray[np.int64],
    weights: Array,
    targets: Array,
    other: NDArray[np.float32],
    diagonal: Array,
    mean_square: Array,
    factors: NDArray[np.float32],
    losses: Array,
) -> None:
    """For each row of a CSR matrix, solve ``(diag(diagonal) + sum w v v^T) x = sum t v``.

    The sums run over the row's entries: w and t are an entry's weight and target, and v is the row
    of ``other`` for its column. The width of ``other`` must be a multiple of `LANES`. The method is
    conjugate gradients, preconditioned with ``mean_square``, the column means of ``other**2``.
    ``factors`` receives x. ``losses`` holds each row's loss at zero, and receives that at x.
    """
    k = other.shape[1]
    x = empty(k, np.float64)
    residual = empty(k, np.float64)
    preconditioner = empty(k, np.float64)
    direction = empty(k, np.float64)
    product = empty(k, np.float64)
    preconditioned = empty(k, np.float64)
    for row in range(len(factors)):
        first = indptr[row]
        stop = indptr[row + 1]

        # At x = 0, the residual is the right-hand side.
        total_weight = 0.0
        x[:] = 0.0
        residual[:] = 0.0
        for entry in range(first, stop):
            # Have the CPU load the row of `other` that a later entry will need.
            ahead = indices[min(entry + _PREFETCH_DISTANCE, len(indices) - 1)] * k
            for j in range(0, k, 2 * LANES):  # These float32 values fill a 64-byte cache line.
                prefetch(other, ahead + j)
            _add_scaled(residual, targets[entry], other, indices[entry] * k)
            total_weight += max(weights[entry], 0.0)  # A confidence below 1 gives w < 0.
        for j in range(k):
            preconditioner[j] = 1.0 / (diagonal[j] + total_weight * mean_square[j])
            direction[j] = residual[j] * preconditioner[j]
        norm2 = _dot(residual, 0, direction)
        initial_norm2 = norm2

        max_steps = k if norm2 > _TINY else 0
        for _ in range(max_steps):
            # Multiply the direction by the matrix, which is never formed.
            for j in range(k):
                product[j] = diagonal[j] * direction[j]
            for entry in range(first, stop):
                offset = indices[entry] * k
                _add_scaled(product, weights[entry] * _dot(other, offset, direction), other, offset)

            # Step to the minimum along the direction.
            step = norm2 / _dot(product, 0, direction)
            losses[row] -= step * norm2
            _add_scaled(x, step, direction, 0)
            _add_scaled(residual, -step, product, 0)

            # Stop, or choose the next direction.
            for j in range(k):
                preconditioned[j] = residual[j] * preconditioner[j]
            previous_norm2 = norm2
            norm2 = _dot(residual, 0, preconditioned)
            if norm2 <= _TOLERANCE * min(initial_norm2, losses[row]):
                break
            for j in range(k):
                direction[j] = preconditioned[j] + norm2 / previous_norm2 * direction[j]
        for j in range(k):
            factors[row, j] = x[j]


@borrowing
def _replace_worst(
    scores: NDArray[np.float32], items: NDArray[np.int64], score: float, item: int
) -> None:
    """Replace the root of a min-heap with a new score and item, and sift these down.

    The root is the worst entry: it has the lowest score, and among ties the highest item number.
    """
    node = 0
    while 2 * node + 1 < len(scores):
        child = 2 * node + 1
        right = min(child + 1, len(scores) - 1)  # the left child again, if it is the only one
        if (scores[right], -items[right]) < (scores[child], -items[child]):
            child = right
        if (score, -item) <= (scores[child], -items[child]):
            break
        scores[node] = scores[child]
        items[node] = items[child]
        node = child
    scores[node] = score
    items[node] = item


@lazy_jit(
    read_only(2, _F32),
    read_only(1, _I64),
    read_only(1, _I64),
    read_only(1, _I64),
    writable(2, _F32),
    writable(2, _I64),
)
def keep_best(
    tile: NDArray[np.float32],
    items: NDArray[np.int64],
    indptr: NDArray[np.int64],
    excluded: NDArray[np.int64],
    scores: NDArray[np.float32],
    best: NDArray[np.int64],
) -> None:
    """Merge a tile of new scores into each user's heap of the k best items so far.

    - ``tile`` (users, m): the new scores, for the m item numbers in ``items``.
    - ``indptr``, ``excluded``: a CSR pattern of the items to leave out, with sorted indices.
    - ``scores``, ``best`` (users, k): the scores and items of the heaps, with the worst first.
    """
    for user in range(len(tile)):
        row = tile[user]
        heap = scores[user]
        heap_items = best[user]
        user_excluded = excluded[indptr[user] : indptr[user + 1]]
        for first in range(0, len(row), _RUN_LENGTH):
            run = row[first : first + _RUN_LENGTH]
            threshold = heap[0]
            # Most runs have no better score. This branch-free count finds that out with SIMD.
            n_above = np.int32(0)
            for j in range(len(run)):
                n_above = np.int32(n_above + (run[j] > threshold))
            if n_above == 0:
                continue
            for j in range(len(run)):
                if run[j] > heap[0]:
                    item = items[first + j]
                    position = np.searchsorted(user_excluded, item)
                    is_excluded = position < len(user_excluded) and user_excluded[position] == item
                    if not is_excluded:
                        _replace_worst(heap, heap_items, run[j], item)
