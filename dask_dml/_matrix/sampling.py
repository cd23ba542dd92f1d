"""Random samples of a block's rows. They depend on seeds only, not on the cluster or its faults."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.typing import Array

SAMPLE_SEED = 20151
# Least probability of a row to be drawn for a Gram matrix, relative to the share of rows drawn.
_LEAST_PROBABILITY = 0.5
# Rows that are ranked together, so that they stay in a processor's cache.
_PIECE_ROWS = 8192


def rank_rows(numbers: NDArray[np.integer[Any]], seed: int = 0) -> NDArray[np.uint64]:
    """Give rows random ranks, which depend only on their numbers and the seed (splitmix64).

    The rows of a table with the smallest ranks are a random sample. It is the same whatever blocks
    the rows are in.
    """
    ranks: NDArray[np.uint64] = np.array(numbers, np.uint64, order="C")
    first = np.random.default_rng(seed).integers(0, 2**64, dtype=np.uint64)
    for start in range(0, ranks.size, _PIECE_ROWS):
        part = ranks.reshape(-1)[start : start + _PIECE_ROWS]  # a view
        part *= np.uint64(0x9E3779B97F4A7C15)
        part += first
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
            part ^= part >> np.uint64(shift)
            part *= np.uint64(factor)
        part ^= part >> np.uint64(31)
    return ranks


def count_draws(first: int, n_rows: int, shares: float | Array, seed: int) -> NDArray[np.uint8]:
    """Count how often each row is drawn, from a ``first`` one on.

    ``shares`` are those of the rows that are drawn at least once, at least twice, and so on.
    """
    if np.min(shares) >= 1.0:
        return np.full(n_rows, np.size(shares), np.uint8)
    ranks = rank_rows(np.arange(first, first + n_rows), seed)
    drawn = np.zeros(n_rows, np.uint8)
    for share in np.atleast_1d(shares):
        drawn += ranks < np.uint64(share * 2.0**64)
    return drawn


def choose_rows(ranks: NDArray[np.uint64], n_drawn: int) -> NDArray[np.intp]:
    """Return the positions of the smallest ranks, in order."""
    if len(ranks) <= n_drawn:
        return np.arange(len(ranks))
    return np.sort(np.argpartition(ranks, n_drawn)[:n_drawn])


def draw_sample(row_chunks: Sequence[int], n_drawn: int, seed: int = 0) -> list[NDArray[np.int64]]:
    """Draw ``n_drawn`` rows of a table at random. They are the same whatever its chunks.

    The result has the sorted positions in each chunk, counted from its own first row.
    """
    starts = np.cumsum((0, *row_chunks))
    rows, ranks = np.empty(0, np.int64), np.empty(0, np.uint64)
    for start, stop in pairwise(starts):
        chunk = np.arange(start, stop)
        rows, ranks = np.append(rows, chunk), np.append(ranks, rank_rows(chunk, seed))
        kept = choose_rows(ranks, n_drawn)
        rows, ranks = rows[kept], ranks[kept]
    parts = np.split(rows, np.searchsorted(rows, starts[1:-1]))
    return [part - start for part, start in zip(parts, starts[:-1], strict=True)]


def lower_bound_factor(gram_share: float) -> float:
    """Factor that makes a sampled Gram matrix a lower bound of the whole one.

    A drawn row is weighted by the inverse of its probability. Times the least probability, no row
    counts for more than itself.
    """
    return gram_share if gram_share == 1.0 else _LEAST_PROBABILITY * gram_share


def sample_rows(
    n_rows: int, share: float, seed: int | Sequence[int] = SAMPLE_SEED
) -> NDArray[np.intp]:
    """Draw one row from each of ``ceil(share * n_rows)`` equal strata; return their numbers."""
    n_drawn = math.ceil(share * n_rows)
    edges = np.arange(n_drawn + 1) * n_rows // max(n_drawn, 1)
    within = np.random.default_rng(seed).random(n_drawn)
    return edges[:-1] + (within * np.diff(edges)).astype(np.intp)


def draw_by_curvature(
    generator: np.random.Generator, share: float, curvature: Array, coupling: Array | None
) -> tuple[NDArray[np.intp], Array]:
    """Draw rows for a Gram matrix; return their numbers, and weights that stand for all rows.

    Half of a row's probability is the same for all rows, and half is proportional to its curvature:
    where most rows are predicted confidently, the few others make up the matrix.
    """
    total = curvature.sum(axis=1)
    if coupling is not None:
        total -= (coupling * coupling).sum(axis=1)
    mean = float(total.mean())
    relative = total / mean if mean > 0.0 else np.ones_like(total)
    probability = share * (_LEAST_PROBABILITY + (1.0 - _LEAST_PROBABILITY) * relative)
    probability = np.minimum(probability, 1.0)
    drawn = np.flatnonzero(generator.random(len(total)) < probability)
    return drawn, 1.0 / probability[drawn]
